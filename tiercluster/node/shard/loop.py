"""Shares the time of the thread that serves a node's requests among all of its inputs.

Each turn of the loop handles its inputs in this order, each for a limited time:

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
    KINDS_WITH_SENDER,
    AccessCheck,
    Credential,
    bind,
    without_denied_claims,
)
from tiercluster.node.common.cold_messages import ColdAnswer
from tiercluster.node.common.messages import ShardOrder
from tiercluster.node.memory_budget import AMPLE, MemoryBudget

from .backlog import TURN_S, Backlog, QueuedRequestId
from .core import ShardCore
from .events import Event, Intercepted, PeerReplied, Requested, Started, TurnBegan, TurnEnded
from .reservations import POLL_INTERVAL_S, Reservations

REQUEST_TURN = 64  # the most requests that one turn reads from the client port
REPLY_TURN = 100  # the most replies that one turn reads from each peer
CHORES_S = 0.1  # between two rounds of the network layer's housekeeping
UNREAD_POLL_S = 0.002  # while reads wait for their client: ZeroMQ does not say when it has read
_NO_TEXT = Refusal("")
_TOO_MANY_UNREAD = Refusal(
    "the node refused this read, because too many reads are waiting for clients that are not "
    "reading their responses"
)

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
        unread: Tracks the answers that were sent, but that their clients have not read yet.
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
        self._core = core
        self._view = core.view
        self._step = step
        self._shell = shell
        self._unread_answers = unread
        self._clock = clock
        self._wall_clock = wall_clock
        self._access = AccessCheck() if access is None else access

        # The backlog postpones some requests, and the reservations limit large writes' memory.
        self._backlog = Backlog(
            serve=self._serve_deferred,
            clock=clock,
            is_clogged=shell.is_clogged,
            shed=self._shed_read,
            memory=memory,
        )
        self._reservations = Reservations(
            limit_bytes=memory.reserved_bytes,
            answer=self._answer_request_for_room,
            is_unanswered=self._is_unanswered,
        )

        # A turn is one iteration of the event loop.
        self._are_disk_reads_paused = False
        self._serve_bulk_until = 0.0  # later in this turn, bulk requests go to the backlog
        self._is_client_port_behind = False  # the last turn had no time to read all requests
        self._has_postponed_timers = False  # the last turn was long, and the core's timers are due
        self._next_chores_at = 0.0

    def start(
        self, boot_id: str, *, is_cold_starting: bool = False, missed_changes: bytes = b""
    ) -> None:
        """Tell the core that the process has started. `Started` describes the arguments."""
        self._send_wall_time(self._clock())
        self._step(Started(boot_id, is_cold_starting, missed_changes), self._clock())

    def pause_s(self, ports_due: float) -> float:
        """Return how many seconds the event loop may wait for input; negative if work is overdue.

        ``ports_due`` is the monotonic time at which the network ports next need to be served.
        """
        if self._backlog.bulk_requests:
            return 0.0

        pause_s = min(self._core.next_turn_at, ports_due) - self._clock()

        # No socket wakes the loop when a client reads its answers or memory becomes free.
        if self._backlog.held_reads or self._are_disk_reads_paused:
            return min(pause_s, UNREAD_POLL_S)
        if self._reservations.waiting:
            return min(pause_s, POLL_INTERVAL_S)
        return pause_s

    def turn(self, has_messages: bool, peers: Sequence[Receive], clients: Receive | None) -> None:
        """Run one iteration of the event loop: handle messages, replies, requests and timers.

        Args:
            has_messages: The other workers have sent something.
            peers: A reader for each link to a peer on which something has arrived.
            clients: The reader of the client port, if something has arrived there.
        """
        # Hot path: a lone request gets a whole turn, so the steps are not split into methods.
        core = self._core
        backlog = self._backlog
        started_at = self._clock()

        # Decide for how long bulk (very large) requests are served as they are read. After that,
        # they go to the backlog, so that small requests can overtake them. A loop that is behind
        # postpones them all. Otherwise:
        # 1. Twenty connections each send a bulk request. Then a ping arrives.
        # 2. Each turn serves one bulk request, and has no time left to read further.
        # 3. The ping waits for all twenty.
        is_behind = (
            backlog.bulk_requests or self._is_client_port_behind or self._has_postponed_timers
        )
        self._serve_bulk_until = 0.0 if is_behind else started_at + TURN_S

        # Notice what clients have read, and pause the disk's reads while too much is left. Delaying
        # new reads is not enough: hundreds may be waiting for the disk already.
        if self._unread_answers.size_bytes or self._are_disk_reads_paused:
            self._unread_answers.recount(started_at)
            should_pause = self._unread_answers.is_full
            if should_pause != self._are_disk_reads_paused:
                self._are_disk_reads_paused = should_pause
                core.pause_disk_reads(is_paused=should_pause)

        # The chores are the network layer's housekeeping. They cannot use the core's timer, which
        # under full load always falls due and is reset before the next turn begins.
        are_chores_due = started_at >= self._next_chores_at
        if has_messages or are_chores_due or started_at >= core.next_turn_at:
            # The core gets the wall-clock time, and then the messages of the node's other workers.
            self._send_wall_time(started_at)
            for message in self._shell.worker_messages():
                self._step(message, self._clock())

        # Replies come before requests, because they end work and requests begin more.
        for peer in peers:
            self._read_messages(peer, REPLY_TURN, started_at + TURN_S)
        if clients is None:
            self._is_client_port_behind = False
        else:
            deadline = self._clock() + TURN_S
            self._is_client_port_behind = self._read_messages(clients, REQUEST_TURN, deadline)

        # The chores come after the complete requests were read. Only then can they tell that a long
        # request is still arriving.
        if are_chores_due:
            self._next_chores_at = started_at + CHORES_S
            self._shell.do_chores(started_at)
        self._shell.serve_tcp(started_at)
        if (backlog.bulk_requests or backlog.held_reads) and not self._has_postponed_timers:
            backlog.serve_some()

        # After a long turn, new requests may be waiting. So postpone the core's timers to the next
        # turn, but never twice in a row.
        now = self._clock()
        should_postpone_timers = now - started_at > TURN_S and not self._has_postponed_timers
        if core.has_work or now >= core.next_turn_at:
            has_received_answers = has_messages or bool(peers)
            self._step(TurnEnded(has_received_answers, should_postpone_timers), now)
        self._has_postponed_timers = should_postpone_timers and now >= core.next_turn_at

        if self._reservations.waiting:
            self._reservations.tick(now)

    def _send_wall_time(self, earlier_reading: float) -> None:
        """Read the wall clock for the core, which keeps track of its offset to the monotonic clock.

        The wall clock is read between two readings of the monotonic clock, which limit the error.
        """
        wall_time = self._wall_clock()
        now = self._clock()
        self._step(TurnBegan(wall_time, age_s=now - earlier_reading), now)

    def _read_messages(self, receive: Receive, limit: int, deadline: float) -> bool:
        """Read up to ``limit`` messages. Return True if time ran out while more may be waiting."""
        for _ in range(limit):
            if not receive():
                break
            if self._clock() >= deadline:
                return True
        return False

    # --- what the shell has received --------------------------------------------------------------

    def reply_received(self, node: str, reply: Reply) -> None:
        """Give the core another node's reply to a request of this node."""
        self._step(PeerReplied(node, reply), self._clock())

    def frames_received(
        self,
        identity: bytes,
        frames: list[bytes],
        sender: Credential = ANYBODY,
        is_within_connection_limit: bool = True,
    ) -> None:
        """Decode and handle a request from the connection ``identity``, unless it is malformed."""
        try:
            request = decode_request(frames)
        except WireError as error:
            # The request's id and kind are not known, so the reply has dummy values for them.
            self._core.reports.count("bad_requests")
            refusal = Intercepted(
                identity=identity,
                rid=0,
                kind=Kind.HELLO,
                status=Status.BAD_REQUEST,
                fields=Refusal(str(error)),
            )
            self._step(refusal, self._clock())
        else:
            self.request_received(identity, request, sender, is_within_connection_limit)

    def frames_arriving(self, identity: bytes) -> None:
        """Tell a client or a peer that more of its long request has arrived.

        The client cannot see that for itself, because a tunnel may buffer megabytes.
        """
        now = self._clock()
        self._reservations.note_arriving(now)
        self._step(Intercepted(identity, 0, Kind.RECEIVING, Status.OK, Ack()), now)

    def request_received(
        self,
        identity: bytes,
        request: Request,
        sender: Credential = ANYBODY,
        is_within_connection_limit: bool = True,
    ) -> None:
        """Handle a request from the connection ``identity`` now, or else postpone or refuse it."""
        now = self._clock()

        # Refuse a request that is meant for another node that had this address before. The core
        # never sees it, so no handler needs to think of it. Serving it would break the leases:
        # 1. All nodes crash, and n2 comes back at the address that n3 had.
        # 2. Until n3 has joined again, the map still has it there. So pings to n3 reach n2.
        # 3. n2 would grant n1 a lease on two links, and one grantor would count as two.
        # 4. n2 would also grant itself a lease, and then wait forever to hear from itself.
        # Hot path: the first comparison spares most requests the call.
        if request.to != self._view.as_recipient and self._view.is_someone_else(request.to):
            self._core.reports.count_refused(Status.MISDIRECTED)
            reason = Refusal(f"another node, {self._view.node}, now answers at its address")
            misdirected = Intercepted(
                identity, request.rid, request.kind, Status.MISDIRECTED, reason
            )
            self._step(misdirected, now)
            return

        if request.kind in sender.checked:  # This kind of request needs a check of rights.
            refusal = self._access.refusal(sender, request.kind, request.fields)
            if refusal is not None:
                status, fields = refusal
                self._core.reports.count("forbidden")
                self._step(Intercepted(identity, request.rid, request.kind, status, fields), now)
                return
            if request.kind in KINDS_WITH_SENDER:
                request = bind(sender, request)  # Later checks need to know the sender.
            else:  # A read may reserve (claim) missing keys, but only if it may write them.
                request = without_denied_claims(sender, request)

        # Before a client sends a large write, it may ask this node to reserve memory for it.
        large_write = request.slow
        if large_write:
            if large_write.asked_bytes:  # This request only asks, and has no body.
                self._reservations.ask(identity, request, now)
                return
            self._reservations.note_write(identity, request, now)

        # Postpone a large request if the loop is short of time, or a read if its client is slow.
        is_out_of_time = now >= self._serve_bulk_until
        may_have_to_wait = (
            is_out_of_time or self._unread_answers.size_bytes or self._backlog.held_reads
        )
        if may_have_to_wait and is_within_connection_limit:
            backlog = self._backlog
            may_have_slow_clients = self._unread_answers.size_bytes or backlog.held_reads
            if may_have_slow_clients and backlog.defer_if_client_is_behind(identity, request):
                return
            if is_out_of_time and backlog.queue_if_bulk(identity, request):
                return

        self._step(Requested(identity, request, is_within_connection_limit), now)

    # --- callbacks of the backlog and the reservations --------------------------------------------

    def _serve_deferred(self, identity: bytes, request: Request, now: float) -> None:
        self._step(Requested(identity, request), now)

    def _shed_read(self, identity: bytes, request: Request) -> None:
        """Refuse a read because too many are already waiting for slow clients."""
        self._core.reports.count_refused(Status.SHED)
        refusal = Intercepted(identity, request.rid, request.kind, Status.SHED, _TOO_MANY_UNREAD)
        self._step(refusal, self._clock())

    def _answer_request_for_room(
        self, identity: bytes, rid: int, kind: Kind, status: Status
    ) -> None:
        """Tell a client to send its large write (PROCEED), or to ask for memory again (SHED)."""
        if status is Status.SHED:
            self._core.reports.count("writes_delayed_for_memory")
        self._step(Intercepted(identity, rid, kind, status, _NO_TEXT), self._clock())

    def _is_unanswered(self, identity: bytes, client: bytes, rid: int) -> bool:
        """Return whether a write is still in the backlog, or waits for a disk or a replica."""
        is_queued = QueuedRequestId(identity, client, rid) in self._backlog.bulk_requests
        return is_queued or self._core.is_deferred(identity, rid)
