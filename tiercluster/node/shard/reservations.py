"""Makes large writes wait in their clients until this node has memory for them.

A client first asks for room, and sends its value only after the answer PROCEED.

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
from typing import NamedTuple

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
POLL_INTERVAL_S = 0.005  # between two looks at the reservations, while requests wait for room


class _RoomRequestId(NamedTuple):
    """Identifies a request for room by its client's id and its own id."""

    client: bytes
    rid: int


class _ArrivedWrite(NamedTuple):
    """Identifies a write by its connection, its client's id and its own id."""

    identity: bytes
    client: bytes
    rid: int


@dataclass(frozen=True, slots=True)
class _Waiter:
    """A request for room.

    Attributes:
        call_began_at: When the client's call began. The oldest call gets room first.
        answer_by: When the client is told to ask again, if it has no room by then.
    """

    identity: bytes
    kind: Kind
    application: int
    size_bytes: int
    call_began_at: float
    answer_by: float


@dataclass(slots=True)
class _Reservation:
    """The room for one write.

    Attributes:
        write: The write, once it has arrived.
    """

    application: int
    size_bytes: int
    granted_at: float
    write: _ArrivedWrite | None = None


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

        self.waiting: dict[_RoomRequestId, _Waiter] = {}
        self._reservations: dict[_RoomRequestId, _Reservation] = {}
        self._bytes_by_application = Counter[int]()  # of all reservations
        self._last_arrival_at = 0.0  # when a large body was last seen arriving
        self._next_overdue_check_at = 0.0

    def ask(self, identity: bytes, request: Request, now: float) -> None:
        """Queue a client's request to reserve memory for a large write. `tick` answers it.

        The client sends the write itself only after it is told to PROCEED.
        """
        assert request.slow is not None
        request_id = _RoomRequestId(request.client, request.rid)
        if request_id in self._reservations:  # a repetition, whose first answer may have been lost
            self._answer(identity, request.rid, request.kind, Status.PROCEED)
            return
        if len(self.waiting) >= MAX_WAITING:
            self._answer(identity, request.rid, request.kind, Status.SHED)
            return

        time_left_s = request.deadline_ms / 1000 - now
        self.waiting[request_id] = _Waiter(
            identity=identity,
            kind=request.kind,
            application=request.sender.application,
            size_bytes=max(request.slow.asked_bytes, LARGE_BYTES),
            call_began_at=now - request.slow.waited_ms / 1000,
            answer_by=now + min(time_left_s * WAIT_SHARE, MAX_WAIT_S),
        )

    def note_arriving(self, now: float) -> None:
        """Record that more of some large body has arrived."""
        self._last_arrival_at = now

    def note_write(self, identity: bytes, request: Request, now: float) -> None:
        """Record that a write has arrived, so that its reservation lasts until it is answered."""
        assert request.slow is not None
        reservation = self._reservations.get(_RoomRequestId(request.client, request.slow.room_of))
        if reservation is not None:
            reservation.write = _ArrivedWrite(identity, request.client, request.rid)
            self.note_arriving(now)

    def tick(self, now: float) -> None:
        """Give the room that has become free to the oldest calls, and answer overdue requests."""
        # Free the room of writes that have been answered, or that no longer seem to be coming.
        for request_id, reservation in list(self._reservations.items()):
            if not self._is_needed(reservation, now):
                del self._reservations[request_id]
                self._bytes_by_application[reservation.application] -= reservation.size_bytes

        # Reserve room for waiting clients while there is any, and tell them to go ahead.
        while self.waiting:
            next_id = self._next_in_line()
            if next_id is None:
                break

            waiter = self.waiting.pop(next_id)
            self._reservations[next_id] = _Reservation(
                application=waiter.application, size_bytes=waiter.size_bytes, granted_at=now
            )
            self._bytes_by_application[waiter.application] += waiter.size_bytes
            self._answer(waiter.identity, next_id.rid, waiter.kind, Status.PROCEED)

        # Tell the clients that have waited long enough to ask for room again.
        if now >= self._next_overdue_check_at:
            self._next_overdue_check_at = now + POLL_INTERVAL_S
            overdue_requests = [
                request_id for request_id, waiter in self.waiting.items() if now >= waiter.answer_by
            ]
            for request_id in overdue_requests:
                waiter = self.waiting.pop(request_id)
                self._answer(waiter.identity, request_id.rid, waiter.kind, Status.SHED)

    def _is_needed(self, reservation: _Reservation, now: float) -> bool:
        """Return whether a reservation's write is being worked on, or may still be on its way."""
        write = reservation.write
        if write is not None:
            return self._is_unanswered(write.identity, write.client, write.rid)

        # The write may be queued behind other large bodies, so any arrival extends its time.
        quiet_s = now - max(reservation.granted_at, self._last_arrival_at)
        return quiet_s < UNUSED_S and now < reservation.granted_at + MAX_UNUSED_S

    def _next_in_line(self) -> _RoomRequestId | None:
        """Return the oldest call whose application may have more room, if there is one."""
        bytes_by_application = self._bytes_by_application
        if bytes_by_application.total() >= self._limit_bytes:
            return None

        applications_at_limit = {
            application
            for application in bytes_by_application
            if not may_take(bytes_by_application, application, self._limit_bytes)
        }
        began_at_by_request = {
            request_id: waiter.call_began_at
            for request_id, waiter in self.waiting.items()
            if waiter.application not in applications_at_limit
        }
        if not began_at_by_request:
            return None
        return min(began_at_by_request, key=lambda request_id: began_at_by_request[request_id])
