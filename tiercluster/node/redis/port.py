"""The Redis port without its sockets: manages the connections, and routes their operations.

    execute --> own shard core --OK--> done
                    |  refused, not applied; or applied, and the key moved
                    v
                session ----> the owner, with all retries, as for our own clients

Everything passes the gate of a shard core, this one's or another's: deadline, lease, ownership,
replicas. The session is that of our own client, without a thread: the shard's loop polls it.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import (
    MAX_REQUEST_KEYS,
    OK,
    Fields,
    Invalidated,
    Kind,
    NearGrant,
    NearLease,
    Refusal,
    Reply,
    Request,
    Status,
    WatchGet,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.attempt import Attempt
from tiercluster.cluster.session.operations import (
    KeyIndices,
    build_request,
    fits_one_message,
    kind_of,
    read_reply,
)
from tiercluster.cluster.session.session import Session
from tiercluster.errors import AccessDenied, DeadlineExceeded, ProtocolError, Unavailable
from tiercluster.node.access.backpressure import TimeSlice
from tiercluster.store.operations import Operation
from tiercluster.tiermap import TierMap

from .changes import TransactOp
from .command_queue import CommandQueue, Run
from .resp import Push
from .state import ClientState, ServerState
from .tracking import Tracker, keys_read

CALL_S = 3.0  # per operation; longer than a node's failover
# A write is remembered until its deadline. A single node gets none twice, so it can be short.
LOCAL_S = 1.0
COUNT_S = 1.0  # between two updates of the node's counters
IDENTITY = b""  # of this port's requests at the core; that of a connection is never empty
FIRST_RID = 1 << 40  # above those of the session, which has the same client id
_ONE: KeyIndices = (0,)
_NO_LEASE = NearGrant(0, 0, 0)
_NOT_APPLIED = frozenset(
    {Status.STALE_MAP, Status.RETRY, Status.FENCED, Status.SHED, Status.DEADLINE}
)

Serve = Callable[[bytes, Request, float], None]  # gives this node's core a request at this time


class _Connection(NamedTuple):
    queue: CommandQueue
    flush: Callable[[], None]


class RedisPort:
    """The connections and running commands of the Redis port, without any I/O.

    The worker feeds each connection's input to its `CommandQueue`, and then calls `turn`. It passes
    the shard core's answers for IDENTITY to ``reply_received``.
    """

    def __init__(
        self,
        server: ServerState,
        serve: Serve,
        session: Session,
        clock: Callable[[], float],
        counters: Counter[str],
    ) -> None:
        self.server = server
        server.clock = clock
        server.counters = counters
        self.time_slice = TimeSlice(clock)
        self._tracker = Tracker(self._push)
        self.executor = ClusterExecutor(
            server, serve, session, self._tracker, clock, self.time_slice
        )
        self.reply_received = self.executor.reply_received
        self._connections: dict[int, _Connection] = {}  # by client id
        self._pushed_to: set[int] = set()  # clients with push messages to flush
        self._has_older_runs = False  # some were runnable at the end of the last turn
        self._counted_commands = 0
        self._count_at = 0.0

    def use_map(self, tier_map: TierMap) -> None:
        self.server.router = Router(tier_map)

    def connect(self, address: str, flush: Callable[[], None]) -> CommandQueue:
        """Register a new connection, and return the queue that takes its input.

        Args:
            address: The client's address, for CLIENT LIST.
            flush: Called when `turn` may have added to the connection's output.
        """
        server = self.server
        server.connections += 1
        client = ClientState(
            server.connections, server, address, not server.password, connected_at=server.wall
        )
        queue = CommandQueue(client, self.executor, self._disconnected)
        server.clients[client.id] = client
        self._connections[client.id] = _Connection(queue, flush)
        return queue

    def _disconnected(self, client_id: int) -> None:
        del self._connections[client_id], self.server.clients[client_id]

    @property
    def due(self) -> float:
        """The monotonic time at which `turn` must be called next, even if no input arrives."""
        return 0.0 if self._pushed_to else min(self.executor.due, self._tracker.due)

    def turn(self, now: float, is_session_readable: bool) -> bool:
        """Continue the commands that are ready, and handle the timers that are due.

        Args:
            now: The monotonic time in seconds.
            is_session_readable: Whether input from other nodes waits on the session's sockets.

        Returns:
            Whether the session's sockets may have been used.
        """
        if now >= self._count_at:
            self._count(now)
        is_busy = is_session_readable or not self.executor.is_idle
        if is_busy:
            # A command that this turn's input has started and deferred has had its time.
            is_deferred_now = bool(self.executor.runnable) and not self._has_older_runs
            self.executor.collect(is_session_readable)
            if not is_deferred_now:
                self._continue_runs()
            self._has_older_runs = bool(self.executor.runnable)
        if now >= self._tracker.due:
            self._tracker.expire(now)
            self.executor.renew_tracking_lease()
        while self._pushed_to:
            self._flush(self._pushed_to.pop())
        return is_busy

    def _continue_runs(self) -> None:
        runnable = self.executor.runnable
        self.time_slice.renew()
        while runnable and self.time_slice.has_time():
            run = runnable.popleft()
            run.queue.continue_run(run)
            self._flush(run.queue.client.id)

    def _push(self, client_id: int, push: Push) -> None:
        connection = self._connections.get(client_id)
        if connection and connection.queue.client.is_tracking:
            connection.queue.push(push)
            self._pushed_to.add(client_id)

    def _flush(self, client_id: int) -> None:
        if connection := self._connections.get(client_id):
            connection.flush()

    def _count(self, now: float) -> None:
        """Copy the port's statistics to the node's counters.

        The node's count of commands only rises, although CONFIG RESETSTAT resets the port's.
        """
        self._count_at = now + COUNT_S
        commands = self.server.commands
        self.server.counters["redis_commands"] += max(0, commands - self._counted_commands)
        self._counted_commands = commands
        self.server.counters["redis_caches_emptied"] = self._tracker.overflows


@dataclass(slots=True)
class _LocalCall:
    """A Redis command's operation that this node serves itself, instead of forwarding it.

    ``is_late`` is true if the answer did not come at once, as when it needs the disk or a replica.
    """

    rid: int
    run: Run
    operation: Operation
    subset: KeyIndices
    began: float
    reply: Reply | None = None
    is_late: bool = False


class ClusterExecutor:
    """Runs Redis commands' operations on this node if it owns their keys, or else forwards them."""

    def __init__(
        self,
        server: ServerState,
        serve: Serve,
        session: Session,
        tracker: Tracker,
        clock: Callable[[], float],
        time_slice: TimeSlice,
    ) -> None:
        self._server = server
        self._serve = serve
        self._session = session
        self._tracker = tracker
        self._clock = clock
        self.has_time = time_slice.has_time
        self.runnable: deque[Run] = deque()  # commands that wait only for their turn
        self._last_rid = FIRST_RID
        self._unanswered: dict[int, _LocalCall] = {}  # by request id, oldest first
        self._answered: list[_LocalCall] = []  # late, since the last turn
        self._forwarded: dict[int, Run] = {}  # by the id() of its attempt in the session
        self._has_unsent = False  # an operation was forwarded since the last pump

    @property
    def is_idle(self) -> bool:
        """Whether no operation is in progress, and no command waits to run."""
        return not (self._unanswered or self._forwarded or self._answered or self.runnable)

    @property
    def due(self) -> float:
        """The monotonic time at which pending operations need attention, even without input."""
        if self._answered or self._has_unsent or self.runnable:
            return 0.0
        wake = self._session.wake_at() if self._forwarded else math.inf
        for oldest in self._unanswered.values():
            return min(wake, oldest.began + CALL_S)
        return wake

    def defer(self, run: Run) -> None:
        self.runnable.append(run)

    # --- at this node -----------------------------------------------------------------------------

    def execute(self, operation: Operation, run: Run) -> bool:
        server = self._server
        keys = operation.keys
        if kind_of(operation) in server.credential.checked and self._is_denied(operation, run):
            return True
        subset = _ONE
        router = server.router
        if (operation.node or router.sole_owner(keys)) != server.node:
            return self._forward(operation, run)
        if len(keys) > 1:
            if not fits_one_message(operation):
                return self._forward(operation, run)
            subset = tuple(range(len(keys)))
        kind = kind_of(operation)
        (fields, body) = build_request(operation, subset)
        if run.queue.client.is_tracking:
            self._watch(run.queue.client.id, keys_read(operation))
        # The clock is read for each operation. The time at which the turn began would not do:
        # 1. The turn begins under a valid serving lease, and then the process is paused.
        # 2. The lease ends. Another node takes over the key, and acknowledges a write.
        # 3. A GET of that key arrives here. The process goes on, and reads it in the same turn.
        # 4. By the old time the lease still holds, so the core would answer with the old value.
        now = self._clock()
        self._last_rid = rid = self._last_rid + 1
        call = self._unanswered[rid] = _LocalCall(rid, run, operation, subset, now)
        is_copied = operation.is_write and router.tier_map.may_have_copies
        words = operation.words if isinstance(operation, TransactOp) else None
        self._request(kind, rid, fields, body, now, CALL_S if is_copied else LOCAL_S, words)
        call.is_late = call.reply is None
        return not call.is_late and self._finish(call)

    def _is_denied(self, operation: Operation, run: Run) -> bool:
        """Return whether the Redis port's rights forbid the operation; if so, set ``run.error``.

        The owner cannot check this, because it sees only the credential of this node.
        """
        fields, _ = build_request(operation, tuple(range(len(operation.keys))))
        if refusal := self._server.access.refusal(
            self._server.credential, kind_of(operation), fields
        ):
            self._server.counters["forbidden"] += 1
            run.error = AccessDenied(refusal[1].text)
        return refusal is not None

    def _request(
        self,
        kind: Kind,
        rid: int,
        fields: Fields,
        body: bytes,
        now: float,
        timeout_s: float,
        words: Sequence[bytes] | None = None,
    ) -> None:
        version = self._server.router.version
        deadline_ms = int((now + timeout_s) * 1000)
        is_retry = False  # passed by position, because keywords would slow down every command
        request = Request(
            kind,
            rid,
            version,
            deadline_ms,
            self._session.client,
            is_retry,
            fields,
            body,
            words=words,
        )
        self._serve(IDENTITY, request, now)

    def reply_received(self, reply: Reply) -> bool:
        """Handle a reply or a CLIENT TRACKING message from this node's own request handler.

        Returns:
            False if nothing was waiting for the message.
        """
        call = self._unanswered.pop(reply.rid, None)
        if call is None:
            return self._tracking_message(reply)
        call.reply = reply
        if call.is_late:
            self._answered.append(call)
        return True

    def _finish(self, call: _LocalCall) -> bool:
        """Process this node's own reply to an operation, and forward it if it must be retried.

        Returns:
            Whether the operation has finished, successfully or with ``run.error``.
        """
        run = call.run
        operation = call.operation
        reply = call.reply
        assert reply is not None
        status = reply.status
        if status is OK:
            return self._succeeded(call, reply)
        if status is Status.MOVED or (status is Status.UNKNOWN_OUTCOME and operation.is_set):
            return self._forward(operation, run, prior=call)
        if status in _NOT_APPLIED or (status is Status.UNKNOWN_OUTCOME and operation.is_repeatable):
            return self._forward(operation, run)
        text = reply.fields.text if isinstance(reply.fields, Refusal) else status.name
        run.error = (operation.bad_request if status is Status.BAD_REQUEST else Unavailable)(text)
        return True

    def _succeeded(self, call: _LocalCall, reply: Reply) -> bool:
        run = call.run
        operation = call.operation
        operation.answered_by = self._server.node
        operation.router = self._server.router
        try:
            left_out = read_reply(operation, call.subset, reply)
        except ProtocolError as error:
            run.error = error
            return True
        return not left_out or self._forward(operation, run)

    # --- at other nodes ---------------------------------------------------------------------------

    def _forward(self, operation: Operation, run: Run, prior: _LocalCall | None = None) -> bool:
        """Send an operation to its owner through the client session, which handles retries.

        Args:
            operation: The operation to send.
            run: The command that waits for the operation.
            prior: An earlier call that this node may have applied without acknowledging it.

        Returns:
            Whether the operation has already finished.
        """
        client = run.queue.client
        now = self._clock()
        if client.is_tracking:
            self._tracker.invalidate(client.id, keys_read(operation))
        if operation.node:  # it then ends as soon as a later map has taken that member's keys
            routers = self._server.router, self._session.feed.router
            operation.ring_version = max(
                router.tier_map.ring_version for router in routers if router
            )
        deadline = (now if prior is None else prior.began) + CALL_S  # within the dedup window
        attempt = self._session.begin(operation, now, min(deadline, operation.until), pumps=False)
        # The new owner must learn the id under which the write was tried here:
        # 1. This node applies an INCR, and replicates it.
        # 2. Before the replica has confirmed it, the map makes that replica the owner: MOVED.
        # 3. The session sends the INCR there under a new id, where it would count a second time.
        if prior is not None:
            node = self._server.node
            tier_map = self._server.router.tier_map
            attempt.follow_up(node, tier_map.member(node), prior.rid, prior.began)
        if attempt.is_done:
            self._end(attempt, run)
            return True
        self._forwarded[id(attempt)] = run
        self._has_unsent = True
        return False

    def _end(self, attempt: Attempt, run: Run) -> None:
        self._session.end(attempt)
        run.error = attempt.error
        if run.error is not None:
            attempt.operation.router = self._session.feed.router

    # --- late answers -----------------------------------------------------------------------------

    def collect(self, is_session_readable: bool) -> None:
        """Add the commands whose operations have ended to ``runnable``."""
        answered, self._answered = self._answered, []
        self.runnable += [call.run for call in answered if self._finish(call)]
        now = self._clock()
        self._expire(now)
        is_due = self._has_unsent or (self._forwarded and now >= self._session.wake_at())
        if is_session_readable or is_due:
            self._has_unsent = False
            self._session.pump_or_fail(now)
        for attempt in self._session.pop_finished():
            if run := self._forwarded.pop(id(attempt), None):
                self._end(attempt, run)
                self.runnable.append(run)

    def _expire(self, now: float) -> None:
        """Fail the locally served operations that have timed out, as when a replica is down."""
        while self._unanswered:
            call = next(iter(self._unanswered.values()))
            if now < call.began + CALL_S:
                return
            del self._unanswered[call.rid]
            call.run.error = DeadlineExceeded(f"{self._server.node} did not respond in time")
            self.runnable.append(call.run)

    # --- CLIENT TRACKING --------------------------------------------------------------------------

    def _watch(self, client_id: int, keys: Sequence[bytes]) -> None:
        """Subscribe to changes of the keys that a client with CLIENT TRACKING is about to read.

        If that is impossible, the client is sent invalidations at once, so that it does not keep
        the values cached.
        """
        tracker = self._tracker
        if keys and self._clock() >= tracker.renew_at:
            self.renew_tracking_lease()
        if not (tracker.subscription and 0 < len(keys) <= MAX_REQUEST_KEYS):
            tracker.invalidate(client_id, keys)
            return
        now = self._clock()
        self._last_rid = rid = self._last_rid + 1
        tracker.watch_started(rid, client_id, keys, now)
        watch = WatchGet(tuple(keys), self._session.client, is_peek=True)
        self._request(Kind.WATCH_GET, rid, watch, b"", now, LOCAL_S)

    def renew_tracking_lease(self) -> None:
        lease = NearLease(self._tracker.subscription)
        self._request(Kind.NEAR_LEASE, 0, lease, b"", self._clock(), LOCAL_S)

    def _tracking_message(self, reply: Reply) -> bool:
        fields = reply.fields
        if reply.kind is Kind.NEAR_LEASE:
            grant = fields if isinstance(fields, NearGrant) else _NO_LEASE
            self._tracker.lease_renewed(grant, self._clock())
        elif reply.kind is Kind.WATCH_GET:
            self._tracker.watch_answered(reply, self._clock())
        elif isinstance(fields, Invalidated):
            self._tracker.keys_changed(fields)
        else:
            return False
        return True
