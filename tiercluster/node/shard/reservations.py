"""Makes large writes wait in their clients until this node has memory for them.

ZeroMQ receives whatever is sent to it, so a node cannot slow a writer down by not reading. A node
with a memory limit therefore has its clients ask first, like HTTP's "Expect: 100-continue":

    the write without its body --there is room--> PROCEED --> the whole write --> its answer
              ^                |                     '------- the room is reserved -------'
              '----- SHED <----'--no room for a while

The request without a body is never applied, so it may be repeated or lost. It waits here for only
a part of its timeout, so that room is rarely reserved for a client that has given up.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from tiercluster.cluster.protocol.framing import LARGE_BYTES
from tiercluster.cluster.protocol.messages import Kind, Request, Status
from tiercluster.node.access.shares import may_take

# A request for room is answered after this share of its timeout, or after MAX_WAIT_S. Both are
# shorter than the silence after which a client repeats a request.
WAIT_SHARE = 1 / 4
MAX_WAIT_S = 0.75
# A reservation whose write has not arrived ends after UNUSED_S in which no large body has been
# arriving, as it may be queued behind those. At the latest it ends after MAX_UNUSED_S.
# UNUSED_S is short, because its client may have died, and all other large writes wait meanwhile.
UNUSED_S = 0.4
MAX_UNUSED_S = 30.0
MAX_WAITING = 10_000  # requests for room; further ones are told at once to ask again
POLL_S = 0.005  # between two looks at the reservations, while requests wait for room

_Name = tuple[bytes, int]  # the client's id, and the id of its request for room


@dataclass(frozen=True, slots=True)
class _Waiter:
    """A request for room.

    Attributes:
        since: When the client's call began. The oldest call gets room first.
        until: When the client is told to ask again.
    """

    identity: bytes
    kind: Kind
    application: int
    size_bytes: int
    since: float
    until: float


@dataclass(slots=True)
class _Reservation:
    """The room for one write.

    Attributes:
        write: The connection and the request of the write, once it has arrived.
    """

    application: int
    size_bytes: int
    granted_at: float
    write: tuple[bytes, bytes, int] | None = None


class Reservations:
    """Reserves room for large writes, from before they are sent until they are answered.

    Args:
        limit_bytes: No more room is reserved above this. The last reservation may exceed it, so
            that a large write waits no longer than a small one.
        answer: Answers a request for room, given its connection, its id, its kind and the status.
        is_unanswered: Tells whether a write is still being worked on, given its connection, its
            client's id and its own id.
    """

    def __init__(
        self,
        limit_bytes: int,
        answer: Callable[[bytes, int, Kind, Status], None],
        is_unanswered: Callable[[bytes, bytes, int], bool],
    ) -> None:
        self._limit_bytes = limit_bytes
        self._answer = answer
        self._is_unanswered = is_unanswered
        self._reserved: dict[_Name, _Reservation] = {}
        self._reserved_bytes = Counter[int]()  # by application
        self._arriving_at = 0.0  # when a large body was last seen arriving
        self._overdue_at = 0.0  # when to look for waiters whose time is up
        self.waiting: dict[_Name, _Waiter] = {}

    def ask(self, identity: bytes, request: Request, now: float) -> None:
        """Queue a request for room. `tick` answers it."""
        assert request.slow is not None
        name = request.client, request.rid
        if name in self._reserved:  # a repetition, whose first answer may have been lost
            self._answer(identity, request.rid, request.kind, Status.PROCEED)
            return
        if len(self.waiting) >= MAX_WAITING:
            self._answer(identity, request.rid, request.kind, Status.SHED)
            return

        time_left_s = request.deadline_ms / 1000 - now
        self.waiting[name] = _Waiter(
            identity=identity,
            kind=request.kind,
            application=request.sender.application,
            size_bytes=max(request.slow.asked_bytes, LARGE_BYTES),
            since=now - request.slow.waited_ms / 1000,
            until=now + min(time_left_s * WAIT_SHARE, MAX_WAIT_S),
        )

    def note_arriving(self, now: float) -> None:
        """Record that more of some large body has arrived."""
        self._arriving_at = now

    def note_write(self, identity: bytes, request: Request, now: float) -> None:
        """Record that a write has arrived, so that its reservation lasts until it is answered."""
        assert request.slow is not None
        if reservation := self._reserved.get((request.client, request.slow.room_of)):
            reservation.write = identity, request.client, request.rid
            self.note_arriving(now)

    def tick(self, now: float) -> None:
        """Give the room that has become free to the oldest calls, and answer overdue requests."""
        self._release(now)

        while self.waiting and (name := self._next_in_line()):
            waiter = self.waiting.pop(name)
            self._reserved[name] = _Reservation(waiter.application, waiter.size_bytes, now)
            self._reserved_bytes[waiter.application] += waiter.size_bytes
            self._answer(waiter.identity, name[1], waiter.kind, Status.PROCEED)

        if now >= self._overdue_at:
            self._overdue_at = now + POLL_S
            for name in [name for name, waiter in self.waiting.items() if now >= waiter.until]:
                waiter = self.waiting.pop(name)
                self._answer(waiter.identity, name[1], waiter.kind, Status.SHED)

    def _release(self, now: float) -> None:
        for name, reservation in list(self._reserved.items()):
            if reservation.write is None:
                quiet_s = now - max(reservation.granted_at, self._arriving_at)
                is_needed = quiet_s < UNUSED_S and now < reservation.granted_at + MAX_UNUSED_S
            else:
                is_needed = self._is_unanswered(*reservation.write)
            if not is_needed:
                del self._reserved[name]
                self._reserved_bytes[reservation.application] -= reservation.size_bytes

    def _next_in_line(self) -> _Name | None:
        """Return the oldest call whose application may have more room, if there is one."""
        reserved = self._reserved_bytes
        if reserved.total() >= self._limit_bytes:
            return None
        full = {holder for holder in reserved if not may_take(reserved, holder, self._limit_bytes)}
        names = [name for name, waiter in self.waiting.items() if waiter.application not in full]
        return min(names, key=lambda name: self.waiting[name].since, default=None)
