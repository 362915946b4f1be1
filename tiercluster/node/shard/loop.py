"""A turn of the shard's thread: what is handled in which order, and for how long.

    1. the control worker's orders, and the answers of the cold process
    2. the replies of peers            up to REPLY_TURN from each, for TURN_S together
    3. requests on the client port     up to REQUEST_TURN, for TURN_S
    4. the direct port                 for its own time slice
    5. the backlog                     for TURN_S
    6. the core's timers, and what it has gathered to send
    7. the writes that wait for memory

Replies come before requests because they end work, and requests begin more. Each step has a budget,
so that no client holds up the pings by which this node keeps its serving lease. For the same
reason a turn longer than TURN_S leaves the timers and their background work to the next one,
in which bulk requests wait.

Pure; `node/workers/shard.py` has the thread and the sockets, and the simulated worlds run the same
turns.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from tiercluster.cluster.protocol.codec import decode_request
from tiercluster.cluster.protocol.messages import (
    Ack,
    Kind,
    Refusal,
    Reply,
    Request,
    Status,
    WireError,
)
from tiercluster.node.access.backpressure import UnreadAnswers
from tiercluster.node.access.check import (
    ANYBODY,
    BOUND,
    AccessCheck,
    Credential,
    bind,
    without_denied_claims,
)
from tiercluster.node.common.cold_messages import ColdAnswer
from tiercluster.node.common.messages import ShardOrder
from tiercluster.node.memory_budget import AMPLE, MemoryBudget

from .backlog import TURN_S, Backlog
from .core import ShardCore
from .events import Event, Intercepted, PeerReplied, Requested, Started, TurnBegan, TurnEnded
from .reservations import POLL_S, Reservations

REQUEST_TURN = 64
REPLY_TURN = 100
CHORES_S = 0.1
UNREAD_POLL_S = 0.002  # while reads wait for their client: ZeroMQ does not say when it has read
_NO_TEXT = Refusal("")
_UNREAD = Refusal("too many reads are waiting for clients that are not reading their responses")

# Reads one message from a socket, and gives it to the loop. False: no other is waiting there.
Receive = Callable[[], bool]


class ShardShell(Protocol):
    """The sockets and queues of the thread. All methods return at once."""

    def worker_messages(self) -> Iterable[ShardOrder | ColdAnswer]:
        """Return all messages that the control worker and the cold process have sent."""

    def serve_tcp(self, now: float) -> None:
        """Serve pending requests on the direct TCP port, for a limited time."""

    def do_chores(self, now: float) -> None:
        """Do the periodic housekeeping of the I/O layer. This is called about every CHORES_S."""

    def is_clogged(self, identity: bytes) -> bool:
        """Whether this connection has too many unread answers."""


class ShardLoop:
    """The event loop of the request-serving thread, which shares its time among all inputs.

    Args:
        step: Gives ``core`` an event, and carries out the effects.
        clock: The monotonic clock. Each event gets its own reading, as a turn may be long.
    """

    def __init__(
        self,
        core: ShardCore,
        step: Callable[[Event, float], None],
        shell: ShardShell,
        unread: UnreadAnswers,
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
        access: AccessCheck | None = None,
        memory: MemoryBudget = AMPLE,
    ) -> None:
        self._access = access or AccessCheck()
        self._core = core
        self._view = core.view
        self._step = step
        self._shell = shell
        self._unread = unread
        self._clock = clock
        self._wall_clock = wall_clock
        self._backlog = Backlog(self._serve_deferred, clock, shell.is_clogged, self._shed, memory)
        self._reservations = Reservations(
            memory.reserved_bytes, answer=self._answer_about_room, is_unanswered=self._is_unanswered
        )
        self._are_disk_reads_paused = False
        self._bulk_until = 0.0  # later in this turn, bulk requests go to the backlog
        self._is_behind = False  # the client port ran out of time in the last turn
        self._is_tick_pending = False  # the last turn was long, and the core's timers are due
        self._chores_at = 0.0

    def start(
        self, boot_id: str, *, is_cold_starting: bool = False, missed_changes: bytes = b""
    ) -> None:
        self._tell_time(self._clock())
        self._step(Started(boot_id, is_cold_starting, missed_changes), self._clock())

    def pause_s(self, ports_due: float) -> float:
        """Return how many seconds the event loop may wait for input; negative if work is overdue.

        ``ports_due`` is the monotonic time at which the network ports next need to be served.
        """
        if self._backlog.waiting:
            return 0.0
        pause_s = min(self._core.due, ports_due) - self._clock()
        if self._backlog.held or self._are_disk_reads_paused:
            return min(pause_s, UNREAD_POLL_S)
        return min(pause_s, POLL_S) if self._reservations.waiting else pause_s

    def turn(self, has_messages: bool, peers: Sequence[Receive], clients: Receive | None) -> None:
        """Run one iteration of the event loop: handle messages, replies, requests and timers.

        Args:
            has_messages: The other workers have sent something.
            peers: A reader for each link to a peer on which something has arrived.
            clients: The reader of the client port, if something has arrived there.
        """
        core = self._core
        backlog = self._backlog
        now = self._clock()
        # Without `_is_behind` no backlog would form:
        # 1. Twenty connections each send a bulk request. Then a ping arrives.
        # 2. A turn serves the first request, as it has time. After that it has none to read more.
        # 3. So does every later turn, and the ping waits for all twenty.
        has_no_time = backlog.waiting or self._is_behind or self._is_tick_pending
        self._bulk_until = 0.0 if has_no_time else now + TURN_S
        if self._unread.size_bytes or self._are_disk_reads_paused:
            self._count_unread_answers(now)
        # The chores have their own timer: on a saturated shard the core's falls due in the middle
        # of a turn, and is set anew at its end.
        if has_messages or now >= core.due or now >= self._chores_at:
            self._begin_turn(now)
        for peer in peers:
            self._receive(peer, REPLY_TURN, now + TURN_S)
        self._is_behind = clients is not None and self._receive(
            clients, REQUEST_TURN, self._clock() + TURN_S
        )
        # Only once the complete requests are read can the chores tell that a long one is arriving.
        if now >= self._chores_at:
            self._chores_at = now + CHORES_S
            self._shell.do_chores(now)
        self._shell.serve_tcp(now)
        if (backlog.waiting or backlog.held) and not self._is_tick_pending:
            backlog.serve_some()
        began, now = now, self._clock()
        is_long = now - began > TURN_S and not self._is_tick_pending
        if core.has_work or now >= core.due:
            self._step(TurnEnded(has_messages or bool(peers), is_long), now)
        self._is_tick_pending = is_long and now >= core.due
        if self._reservations.waiting:
            self._reservations.tick(now)

    def _count_unread_answers(self, now: float) -> None:
        """Notice what clients have read, and pause the disk's reads while too much is left.

        Delaying new reads is not enough: hundreds may be waiting for the disk already.
        """
        self._unread.recount(now)
        if self._unread.is_full != self._are_disk_reads_paused:
            self._are_disk_reads_paused = self._unread.is_full
            self._core.pause_disk_reads(is_paused=self._are_disk_reads_paused)

    def _begin_turn(self, now: float) -> None:
        self._tell_time(now)
        for message in self._shell.worker_messages():
            self._step(message, self._clock())

    def _tell_time(self, before: float) -> None:
        wall = self._wall_clock()
        now = self._clock()
        self._step(TurnBegan(wall, now - before), now)

    def _receive(self, receive: Receive, most: int, until: float) -> bool:
        """Read up to ``most`` messages. Return True if time ran out while more may be waiting."""
        for _ in range(most):
            if not receive():
                break
            if self._clock() >= until:
                return True
        return False

    # --- what the shell has received --------------------------------------------------------------

    def reply_received(self, node: str, reply: Reply) -> None:
        self._step(PeerReplied(node, reply), self._clock())

    def frames_received(
        self,
        identity: bytes,
        frames: list[bytes],
        sender: Credential = ANYBODY,
        has_room: bool = True,
    ) -> None:
        """Decode a request and handle it, or refuse it if it is malformed.

        See `Requested` for ``identity`` and ``has_room``.
        """
        try:
            request = decode_request(frames)
        except WireError as error:
            self._core.reports.count("bad_requests")
            refused = Intercepted(identity, 0, Kind.HELLO, Status.BAD_REQUEST, Refusal(str(error)))
            self._step(refused, self._clock())
        else:
            self.request_received(identity, request, sender, has_room)

    def frames_arriving(self, identity: bytes) -> None:
        """Tell a client or a peer that more of its long request has arrived.

        The client cannot see that for itself, because a tunnel may buffer megabytes.
        """
        now = self._clock()
        self._reservations.note_arriving(now)
        self._step(Intercepted(identity, 0, Kind.RECEIVING, Status.OK, Ack()), now)

    def request_received(
        self, identity: bytes, request: Request, sender: Credential = ANYBODY, has_room: bool = True
    ) -> None:
        """Check the recipient and the sender's rights; then defer the request or handle it."""
        now = self._clock()
        # The comparison spares most requests the call.
        if request.to != self._view.as_recipient and self._view.is_someone_else(request.to):
            self._refuse_misdirected(identity, request, now)
            return
        if (kind := request.kind) in sender.checked:
            if refusal := self._access.refusal(sender, kind, request.fields):
                self._core.reports.count("forbidden")
                self._step(Intercepted(identity, request.rid, kind, *refusal), now)
                return
            if kind in BOUND:
                request = bind(sender, request)
            else:
                request = without_denied_claims(sender, request)
        if request.slow:
            if request.slow.asked_bytes:
                self._reservations.ask(identity, request, now)
                return
            self._reservations.note_write(identity, request, now)
        is_late = now >= self._bulk_until
        may_wait = is_late or self._unread.size_bytes or self._backlog.held
        if may_wait and has_room and self._defer(identity, request, is_late):
            return
        self._step(Requested(identity, request, has_room), now)

    def _refuse_misdirected(self, identity: bytes, request: Request, now: float) -> None:
        """Refuse a request that is meant for the node which had this address before.

        The core never sees such a request, so no handler needs to think of it.
        """
        # 1. All nodes crash, and n2 comes back at the address that n3 had.
        # 2. Until n3 has joined again, the map still has it there. So pings to n3 reach n2.
        # 3. n2 would grant n1 a lease on two links, and one member would count as two.
        # 4. n2 would also grant itself a lease, and then wait for ever to hear from its holder.
        self._core.reports.count_refused(Status.MISDIRECTED)
        refusal = Refusal(f"another node, {self._view.node}, now answers at its address")
        self._step(
            Intercepted(identity, request.rid, request.kind, Status.MISDIRECTED, refusal), now
        )

    def _defer(self, identity: bytes, request: Request, is_late: bool) -> bool:
        """Queue a bulk request, or a slow client's read, for later if it should not run now.

        A bulk request is queued only if ``is_late``: this loop iteration has no time left for it.
        Return False if the caller has to serve the request at once.
        """
        backlog = self._backlog
        if (self._unread.size_bytes or backlog.held) and backlog.holds(identity, request):
            return True
        return is_late and backlog.takes(identity, request)

    def _serve_deferred(self, identity: bytes, request: Request, now: float) -> None:
        self._step(Requested(identity, request), now)

    def _answer_about_room(self, identity: bytes, rid: int, kind: Kind, status: Status) -> None:
        if status is Status.SHED:
            self._core.reports.count("writes_delayed_for_memory")
        self._step(Intercepted(identity, rid, kind, status, _NO_TEXT), self._clock())

    def _is_unanswered(self, identity: bytes, client: bytes, rid: int) -> bool:
        is_queued = (identity, client, rid) in self._backlog.waiting
        return is_queued or self._core.is_deferred(identity, rid)

    def _shed(self, identity: bytes, request: Request) -> None:
        self._core.reports.count_refused(Status.SHED)
        refused = Intercepted(identity, request.rid, request.kind, Status.SHED, _UNREAD)
        self._step(refused, self._clock())
