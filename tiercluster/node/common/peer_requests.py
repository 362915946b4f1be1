"""Sends requests to other nodes, limits their number and size, and enforces their deadlines."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from tiercluster.cluster.protocol.messages import Fields, Kind, Reply

from .effects import Outbox, ToItself, ToPeer
from .jobs import Counters, Job

MAX_PENDING_REQUESTS = 64  # requests in progress
MAX_PENDING_BYTES = 16 * 2**20  # of values in transit

Finish = Callable[[Reply | None, float], None]


@dataclass(slots=True)
class _Pending:
    """A request that has been sent, and has not been answered yet."""

    finish: Finish
    deadline: float
    body_bytes: int
    node: str


class PeerRequests(Job):
    """Tracks this node's outstanding requests to cluster nodes, with limits and deadlines.

    Args:
        node: This node's id. It can be asked for keys like any other node.
    """

    def __init__(self, node: str, deadline_s: float, outbox: Outbox) -> None:
        self._node = node
        self._deadline_s = deadline_s
        self._outbox = outbox
        self._pending: dict[int, _Pending] = {}
        self._pending_bytes = 0
        self._last_request_id = 0
        self.failures = 0
        self.refused = 0
        self._disk_wait_ends_at = -inf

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
        """Send a request to a node.

        The callback ``finish`` is called exactly once: with the reply, or with None if the peer
        failed or was late. For an answer that may need a disk, ``min_timeout_s`` extends the usual
        deadline.

        Returns:
            False if too much is in progress. Then ``finish`` is not called.
        """
        if (
            len(self._pending) >= MAX_PENDING_REQUESTS
            or self._pending_bytes + len(body) > MAX_PENDING_BYTES
        ):
            self.refused += 1
            return False

        request_id = self._last_request_id + 1
        self._last_request_id = request_id
        deadline = now + max(self._deadline_s, min_timeout_s)
        self._pending[request_id] = _Pending(finish, deadline, len(body), node)
        self._pending_bytes += len(body)

        # The event loop sends whatever is in the outbox.
        if node == self._node:
            self._outbox.append(ToItself(kind, fields, request_id))
        else:
            self._outbox.append(ToPeer(node, kind, fields, body, request_id))
        return True

    @property
    def is_busy(self) -> bool:
        return bool(self._pending)

    def finish(self, request_id: int, reply: Reply | None, now: float) -> None:
        """Give a request its reply, or None for a failure. An unknown request id is ignored."""
        request = self._pending.pop(request_id, None)
        if request is None:
            return

        self._pending_bytes -= request.body_bytes
        if reply is None:
            self.failures += 1
        request.finish(reply, now)

    def note_waiting(self, request_id: int, now: float) -> None:
        """Restart a request's timeout, because the peer says that it waits for a working disk."""
        request = self._pending.get(request_id)
        if request is not None:
            self._disk_wait_ends_at = now + self._deadline_s
            request.deadline = max(request.deadline, self._disk_wait_ends_at)

    def waits_for_disk(self, now: float) -> bool:
        """Return whether a peer has just said that a request waits for its disk."""
        return now < self._disk_wait_ends_at

    def give_up(self, is_gone: Callable[[str], bool], now: float) -> None:
        """Fail the outstanding requests to each node for which ``is_gone`` returns True."""
        abandoned_ids = [
            request_id for request_id, request in self._pending.items() if is_gone(request.node)
        ]
        for request_id in abandoned_ids:
            self.finish(request_id, None, now)

    def counters(self) -> Counters:
        return ("peer_failures", self.failures), ("peer_requests_refused", self.refused)

    def tick(self, now: float) -> None:
        """Fail the requests whose deadline has passed."""
        overdue_ids = [
            request_id for request_id, request in self._pending.items() if request.deadline <= now
        ]
        for request_id in overdue_ids:
            self.finish(request_id, reply=None, now=now)
