"""Requests to other nodes, limited in number and size, and with deadlines."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from tiercluster.cluster.protocol.messages import Fields, Kind, Reply

from .effects import Outbox, ToItself, ToPeer
from .jobs import Counters, Job

MAX_ASKED = 64  # requests in progress
MAX_BYTES = 16 * 2**20  # of values in transit

Finish = Callable[[Reply | None, float], None]


@dataclass(slots=True)
class _Pending:
    finish: Finish
    due: float
    size: int
    node: str


class PeerRequests(Job):
    """Tracks this node's outstanding requests to cluster members, with limits and deadlines.

    Args:
        node: This node's id. It can be asked for keys like any other member.
    """

    def __init__(self, node: str, deadline_s: float, outbox: Outbox) -> None:
        self._node = node
        self._deadline_s = deadline_s
        self._outbox = outbox
        self._asked: dict[int, _Pending] = {}
        self._bytes = 0
        self._request_id = 0
        self.failures = self.refused = 0
        self._waits_until = -inf

    def send(
        self,
        node: str,
        kind: Kind,
        fields: Fields,
        body: bytes,
        finish: Finish,
        now: float,
        min_timeout_s: float = 0.0,
    ) -> bool:
        """Send a request to a member.

        The callback ``finish`` is called exactly once: with the reply, or with None if the peer
        failed or was late. For an answer that may need a disk, ``min_timeout_s`` extends the usual
        deadline.

        Returns:
            False if too much is in progress. Then ``finish`` is not called.
        """
        if len(self._asked) >= MAX_ASKED or self._bytes + len(body) > MAX_BYTES:
            self.refused += 1
            return False
        self._request_id += 1
        due = now + max(self._deadline_s, min_timeout_s)
        self._asked[self._request_id] = _Pending(finish, due, len(body), node)
        self._bytes += len(body)
        if node == self._node:
            self._outbox.append(ToItself(kind, fields, self._request_id))
        else:
            self._outbox.append(ToPeer(node, kind, fields, body, self._request_id))
        return True

    @property
    def is_busy(self) -> bool:
        return bool(self._asked)

    def finish(self, request_id: int, reply: Reply | None, now: float) -> None:
        """Give a request its reply, or None for a failure. An unknown request id is ignored."""
        asked = self._asked.pop(request_id, None)
        if asked is None:
            return
        self._bytes -= asked.size
        if reply is None:
            self.failures += 1
        asked.finish(reply, now)

    def note_waiting(self, request_id: int, now: float) -> None:
        """Restart a request's timeout, because the peer says that it waits for a working disk."""
        if asked := self._asked.get(request_id):
            self._waits_until = now + self._deadline_s
            asked.due = max(asked.due, self._waits_until)

    def waits_for_disk(self, now: float) -> bool:
        """Return whether a peer has just said that a request waits for its disk."""
        return now < self._waits_until

    def give_up(self, is_gone: Callable[[str], bool], now: float) -> None:
        """Fail the outstanding requests to each node for which ``is_gone`` returns True."""
        gone = [request_id for request_id, asked in self._asked.items() if is_gone(asked.node)]
        for request_id in gone:
            self.finish(request_id, None, now)

    def counters(self) -> Counters:
        return ("peer_failures", self.failures), ("peer_requests_refused", self.refused)

    def tick(self, now: float) -> None:
        late = [request_id for request_id, asked in self._asked.items() if asked.due <= now]
        for request_id in late:
            self.finish(request_id, None, now)
