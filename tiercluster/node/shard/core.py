"""The state machine of the shard (the thread that serves requests), which dispatches each event.

The shard is the thread that serves a node's requests. A node may serve only while it holds a
lease, which its peers renew through heartbeats.

It takes one event at a time, such as a request or a timer, and returns the messages to send:
``step(event, now) -> effects``.

A data request goes to `Requests`, a ping to `Heartbeats`, and a peer's request or the disk's answer
to the components of `ShardEngine`. Whatever they want done, they put into the one outbox, which is
drained at the end of the step. The core reads no clock and sends nothing, so the simulation runs it
unchanged.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from math import inf
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import (
    KINDS,
    NO_CLIENT,
    ClusterInfo,
    Confirmed,
    Fields,
    Handler,
    Kind,
    MovePart,
    Ping,
    Pong,
    Refusal,
    ReplicaGet,
    Replicate,
    Reply,
    Request,
    Result,
    Status,
    StatusQuery,
)
from tiercluster.cluster.protocol.node_status import HANDOFF_STUCK_S, encode_slot_status
from tiercluster.cluster.protocol.round_trip import RECEIVING_S
from tiercluster.node.common.cold_messages import (
    ColdAnswer,
    ColdDied,
    ColdFailed,
    ColdOpen,
    ColdOpened,
    ColdOpening,
    ColdSpace,
    ColdStarted,
)
from tiercluster.node.common.effects import (
    Effect,
    Origin,
    ToClient,
    ToCold,
    ToControl,
    ToPeer,
)
from tiercluster.node.common.messages import (
    AdminAnswer,
    AdminRequested,
    ConsensusReport,
    ControlHung,
    Dismiss,
    HandOver,
    LendDisk,
    RunProbe,
    ServingChanged,
    ShardOrder,
    ShardTurn,
    StopServing,
    UseCredentials,
    UseMap,
    Withhold,
)
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.maintenance.restart import OPEN_REQUEST_ID
from tiercluster.node.peers.membership.heartbeat_schedule import HeartbeatSchedule
from tiercluster.node.peers.membership.heartbeats import Heartbeats
from tiercluster.node.peers.membership.serving_lease import LeaseState, ServingLease
from tiercluster.node.peers.membership.slots import SlotOwnership
from tiercluster.node.settings import NodeSettings
from tiercluster.node.store.background import estimate_work_s
from tiercluster.node.store.slot_states import status_of_slot

from . import events
from .engine import ShardEngine
from .events import Event
from .map_steps import MapSteps
from .pending_admin import PendingAdmin
from .requests import DATA_KINDS, Replies, RequestGate, Requests, keys_of
from .status import StatusReports
from .subscribers import Subscribers

STATS_PERIOD_S = 1.0
TICK_S = 0.01  # between two ticks while the shard has work under way
# The interval for expiring old state, which also applies while the shard is idle.
TIDY_INTERVAL_S = 0.25
# The interval for other background work while a node with clients needs only brief ticks.
FULL_TICK_S = 0.1

# Hot path: a module's constant is faster to look up than an enum's member.
_GET = Kind.GET
_SIMPLE_WRITES = (Kind.STORE, Kind.INCR)
# Nodes send these requests as part of their background work, so they do not count as client load.
_BACKGROUND_KINDS = Kind.INSPECT, Kind.PEEK, Kind.RETIRE


class ServingState(NamedTuple):
    """Whether a node serves data requests, and the reason in words for an operator."""

    is_serving: bool
    reason: str


class ShardCore:
    """Turns the events of the thread that serves requests into the I/O to perform.

    Attributes:
        has_work: This turn has left something to do at its end, such as writes to replicate.
        next_turn_at: The latest time at which the event loop must run another turn.
    """

    def __init__(self, settings: NodeSettings, process_id: str, now: float) -> None:
        self._settings = settings
        self.engine = ShardEngine(settings, process_id, now)
        self.view = self.engine.view

        # Hot path: these shortcuts save an attribute lookup for each request.
        self._outbox = self.engine.outbox
        self._sender = self.engine.sender
        self._jobs = self.engine.jobs
        self._background = self.engine.background

        # The components that deal with leases and clients are built around those of the engine.
        engine = self.engine
        self._lease = ServingLease(settings.detector)
        self._ownership = SlotOwnership(settings.id, process_id)
        self._heartbeat_schedule = HeartbeatSchedule(settings.detector, now)
        self._heartbeats = Heartbeats(
            settings=settings,
            view=self.view,
            outbox=self._outbox,
            lease=self._lease,
            ownership=self._ownership,
            sender=engine.sender,
            replica_state=engine.replica_state,
            now=now,
        )

        self.reports = StatusReports(settings, process_id, self.view, now)
        self._gate = RequestGate(self.view, self._ownership, self._lease)
        self._replies = Replies(self.view, self._outbox, engine.background)
        self._requests = Requests(engine, self._gate, self._replies, self.reports)
        self._subscribers = Subscribers(self.view, self._replies)
        self._pending_admin = PendingAdmin()

        self.map_steps = MapSteps(
            engine=engine,
            ownership=self._ownership,
            heartbeats=self._heartbeats,
            subscribers=self._subscribers,
            update_gate=self._update_gate,
        )

        # A turn is one iteration of the event loop.
        self.has_work = False  # whether anything is left to do at the end of this turn
        self.next_turn_at = 0.0
        self._had_background_work = False  # at the end of the previous turn
        self._has_input_for_jobs = False  # whether this turn has brought a message for a job
        self._may_exit = False  # when the whole cluster stops, this node waits to be dismissed

        # A longer gap between two events means that the process was paused.
        self._last_event_at = now
        self._longest_normal_gap_s = settings.detector.longest_gap_s

        # The timers of the periodic work.
        self._last_tick_at = 0.0
        self._last_full_tick_at = 0.0
        self._next_stats_at = 0.0
        self._next_tidy_at = 0.0
        self._next_waiting_notice_at = 0.0

        # What the control worker was last told, so that a change can be recognized.
        self._reported_serving: ServingState | None = None
        self._last_actionable_fields: object = None

    @property
    def is_stopped(self) -> bool:
        """Whether a requested stop is complete.

        In a stop of the whole cluster, this node goes on passing maps and proposals to others until
        it is dismissed.
        """
        return self.engine.shutdown.is_over and (self._may_exit or not self.view.map.is_stopped)

    def step(self, event: Event, now: float) -> list[Effect]:
        """Handle one event, and return its effects, such as messages to send.

        The effects must be carried out in order, before the next event. A "turn" is one iteration
        of the event loop, and may handle many requests between its beginning and its end.
        """
        idle_s = now - self._last_event_at
        self._last_event_at = now
        if idle_s > self._longest_normal_gap_s:
            # The process was paused. Extend the timeouts, so as not to blame the disk or the peers.
            self._sender.stalled(now)
            self._jobs.extend_timeouts(idle_s - self._longest_normal_gap_s)

        # Hot path: the frequent events are told by their exact type, which is faster than `match`.
        if type(event) is events.Requested:
            self._handle_request(
                event.identity, event.request, now, event.is_within_connection_limit
            )
        elif type(event) is events.TurnEnded:
            if now >= self.next_turn_at or self.has_work:
                self._end_turn(event, now)
        elif type(event) is events.TurnBegan:
            self.engine.wall.adjust(event.wall, now - event.age_s, now)
        elif type(event) is events.PeerReplied:
            self.has_work = True
            self._handle_peer_reply(event.node, event.reply, now)
        else:
            self.has_work = True
            self._has_input_for_jobs = True
            self._handle_other_event(event, now)

        # The disk reads that this step has queued are sent together.
        cold_queue = self.engine.cold_queue
        if cold_queue.waiting:
            cold_queue.flush(now)

        # Empty the outbox. Besides I/O, it has items for the shard itself, such as the answer to a
        # request that had to wait. Those are handled here, and may append further items.
        outbox = self._outbox
        effects = []
        for item in outbox:
            if isinstance(item, Effect):
                effects.append(item)
            else:
                self._requests.complete(item, now)
        outbox.clear()
        return effects

    # --- time -------------------------------------------------------------------------------------

    def _end_turn(self, turn: events.TurnEnded, now: float) -> None:
        """End a turn (one iteration of the event loop): do the pending work, and plan the next.

        A tick is one run of the timers and the background jobs.
        """
        self.has_work = False

        # 1. Tick if that is due, or if a job was waiting for an answer that has just arrived.
        has_job_got_answer = turn.is_answered and self._has_input_for_jobs
        self._has_input_for_jobs = False
        is_tick_due = now >= self.next_turn_at or (self._had_background_work and has_job_got_answer)
        if is_tick_due and not turn.is_long:  # After a long turn, waiting requests come first.
            self._tick(now)

        # 2. Send what this turn has gathered: urgent pings, and the writes to replicate.
        if self._heartbeats.are_extra_pings_due:
            self._heartbeats.send_extra_pings(now, self._is_fully_synced(now))
        self._sender.flush(now)

        # 3. Commit the changes of persistent entries to the disk, if that is due.
        engine = self.engine
        has_ledger = engine.store.ledger_index.is_used
        if has_ledger and (now >= self.next_turn_at or engine.ledger_writer.is_urgent):
            engine.ledger_writer.tick(now)

        # 4. Decide for how long the loop may sleep.
        work_due_at = engine.work_due_at
        has_background_work = now >= work_due_at
        self._had_background_work = has_background_work
        was_tick_skipped = is_tick_due and turn.is_long
        if was_tick_skipped or (has_background_work and self._jobs.is_ready(now)):
            self.next_turn_at = now
        elif has_background_work or self._sender.is_busy or self._replies.deferred:
            # A job, a replicated write or a request is waiting, so keep checking its timers.
            self.next_turn_at = self._last_tick_at + TICK_S
        else:  # The shard is idle.
            self.next_turn_at = min(self._heartbeat_schedule.due, work_due_at)

    def _tick(self, now: float) -> None:
        """Run everything that is due: pings, reports, expiries, and the background work."""
        self._last_tick_at = now

        if now >= self._heartbeat_schedule.due:
            self._send_heartbeat(now)

        # Send the shard's counters and its usage by namespace to the control worker.
        if now >= self._next_stats_at:
            self._next_stats_at = now + STATS_PERIOD_S
            # These two only rise, so the union of the counters takes their current values.
            self.reports.counters |= Counter(
                writes_forgotten=self._requests.retries.forgotten,
                subscribers_refused=self._subscribers.refused,
            )
            stats = self.reports.add_counters_to(self.engine.stats(now))
            stats = replace(stats, usage=self.engine.usage(now))
            self._outbox.append(ToControl(stats))

        # If requests are waiting for work that makes progress, tell their clients not to time out.
        if self._replies.deferred and now >= self._next_waiting_notice_at:
            self._next_waiting_notice_at = now + RECEIVING_S
            if now < self._lease.held_until and self.engine.is_worth_waiting_for(now):
                self._replies.notify_waiting_senders(now)

        is_tidy_due = now >= self._next_tidy_at
        if is_tidy_due:
            self._next_tidy_at = now + TIDY_INTERVAL_S
            self._requests.expire(now)
            self._subscribers.expire(now)
            self._pending_admin.expire(now)

        self._run_jobs(now, must_run_all=is_tidy_due)

    def _send_heartbeat(self, now: float) -> None:
        """Ping the peers that are due, and pass on what has changed since the last heartbeat."""
        schedule = self._heartbeat_schedule
        schedule.beat(now)
        self._heartbeats.ping_due(now, schedule.due, self._is_fully_synced(now))

        self.engine.replica_reads.use_timeout_multiplier(self._lease.timeout_multiplier)
        self._report_turn(now)

        # Tell the handling of retried writes once the slots' previous owners have stopped. Until
        # then, one of those nodes could apply a write without our knowledge.
        if now >= self._ownership.old_owners_stopped_at:
            self.engine.replica_state.dedup_window.note_old_owners_stopped(now)

        self._report_serving(now)

        # Tell the clients if the quorum is lost. A planned stop of the cluster does not count.
        is_planned_stop = self.view.map.is_stopped and self.engine.shutdown.is_begun
        has_lost_quorum = self._lease.has_lost_quorum(now) and not is_planned_stop
        self._subscribers.push_quorum(has_lost_quorum, now)

    def _run_jobs(self, now: float, *, must_run_all: bool) -> None:
        """Advance the background jobs, but only as many as necessary, since clients wait meanwhile.

        A full tick runs all jobs. A brief tick runs only those that check deadlines or restore
        missing copies. The caller sets ``must_run_all`` now and then, so that even idle jobs can
        check their timers.
        """
        if not must_run_all and self.engine.work_due_at == inf:  # No job has anything to do.
            self._sender.tick(now)  # Lost replication messages must still be resent.
            return

        is_full_tick_due = must_run_all or now >= self._last_full_tick_at + FULL_TICK_S
        should_spare_clients = not is_full_tick_due and self._background.has_clients(now)
        if should_spare_clients and self._jobs.allows_brief_tick:
            self._jobs.tick_briefly(now)
        else:
            self._last_full_tick_at = now
            self._jobs.tick(now)

    # --- requests ---------------------------------------------------------------------------------

    def is_deferred(self, identity: bytes, rid: int) -> bool:
        """Return whether the answer to this request waits, such as for a disk or a replica."""
        return (identity, rid) in self._replies.deferred

    def pause_disk_reads(self, *, is_paused: bool) -> None:
        """Stop or resume reading entries from the disk, for as long as answers have no room."""
        self.engine.cold_queue.pause_reads(is_paused=is_paused)
        self.has_work = True

    def _handle_request(
        self, identity: bytes, request: Request, now: float, is_within_connection_limit: bool
    ) -> None:
        """Serve a request, and note whether it leaves work for the end of this loop iteration.

        ``identity`` identifies the connection on which the request has arrived.
        """
        kind = request.kind
        is_data_request = kind in DATA_KINDS  # a read or a write of entries
        keys = keys_of(request) if is_data_request else ()
        deadline = request.deadline_ms / 1000
        # The origin says where to send the answer.
        # Hot path: keyword arguments would be slower.
        origin = Origin(identity, request.rid, kind, deadline, None, keys, self.view.version)

        if not is_data_request:
            self._serve_non_data_request(origin, request, now)
            self.has_work = True
            return

        # While there are clients, heartbeats are more frequent, and background work gives way.
        if request.client != NO_CLIENT:
            self._heartbeat_schedule.note_request(now)
        if now >= self._background.clients_busy_until and kind not in _BACKGROUND_KINDS:
            work_s = estimate_work_s(len(request.body), checks=len(keys))
            self._background.note_request(now, work_s)
            origin.counted_at = now

        self._requests.serve(origin, request, now, is_within_connection_limit)

        # Skip the work at the end of the turn if possible. A GET, or a write without replicas,
        # usually has no effect besides its answer.
        is_simple = kind is _GET or (kind in _SIMPLE_WRITES and not self._sender.has_replicas)
        outbox = self._outbox
        has_only_answered = is_simple and len(outbox) == 1 and type(outbox[0]) is ToClient
        # But a GET may reserve (claim) missing keys for its client to compute. A claim is stored
        # like a write, and must be sent to the replicas.
        may_have_claims_to_send = origin.claims and self._sender.is_busy
        if not has_only_answered or may_have_claims_to_send or self.engine.tiering.was_full:
            self.has_work = True

    def _serve_non_data_request(self, origin: Origin, request: Request, now: float) -> None:
        """Pass a request that needs no lease, such as a peer's or an operator's, to its handler."""
        match KINDS[request.kind].handler:
            case Handler.ENGINE:  # replication, large values and upkeep
                answer = self.engine.handle(request, origin, now)
                if answer is not None:
                    self._replies.send(origin, *answer, now)
                elif _sender_waits_for_slow_disk(request.fields):
                    self._replies.defer(origin, now)
            case Handler.HEARTBEATS:
                self._answer_heartbeat(origin, request, now)
            case Handler.SUBSCRIBERS:
                self._subscribers.subscribe(origin, request, now)
            case Handler.CONTROL:
                self._pass_to_control(origin, request, now)
            case _:
                self._answer_query(origin, request, now)

    def _answer_query(self, origin: Origin, request: Request, now: float) -> None:
        """Answer a handshake, or a query for this node's status or the cluster's events."""
        query = request.fields
        status = Status.OK
        result: Result
        if not isinstance(query, StatusQuery):
            status, result = self.reports.answer(request)
        elif query.slot is not None:
            result = encode_slot_status(status_of_slot(self.engine.store, query.slot))
        elif query.brief:
            result = self.reports.brief()
        else:
            result = self.status(now)
        self._replies.send(origin, status, result, b"", now)

    def _answer_heartbeat(self, origin: Origin, request: Request, now: float) -> None:
        """Answer a peer's ping, or its question about which cluster this node belongs to."""
        match request.fields:
            case Ping() as ping:
                pong = self._heartbeats.answer_ping(ping, now)
                self._replies.send(origin, Status.OK, pong, b"", now)
                if ping.wants_ping_back:
                    self._heartbeats.ping_back(ping.node, now, self._is_fully_synced(now))

                # We are awake anyway, so send our own pings now if they are due soon.
                self._heartbeat_schedule.join(now)
                self.next_turn_at = min(self.next_turn_at, self._heartbeat_schedule.due)

            case ClusterInfo() as peer_info:
                self._heartbeats.cluster_info.receive(peer_info)
                self._replies.send(
                    origin, Status.OK, self._heartbeats.cluster_info.describe(now), b"", now
                )

    def _pass_to_control(self, origin: Origin, request: Request, now: float) -> None:
        """Forward an admin request to the control worker, or refuse it if too many are waiting."""
        request_id = self._pending_admin.add(origin, now)
        if request_id is None:
            self._replies.refuse(origin, Status.SHED, "too many admin requests are waiting", now)
        else:
            self._outbox.append(ToControl(AdminRequested(request_id, request)))

    # --- all other events -------------------------------------------------------------------------

    def _handle_other_event(self, event: Event, now: float) -> None:
        """Handle an event from the cold process, the network layer or the control worker."""
        match event:
            case _ if isinstance(event, ColdAnswer):
                self._handle_disk_message(event, now)
            case events.ChannelArrived(ticket_number, descriptor):
                self.engine.parts.connected(ticket_number, descriptor, now)
            case events.NotSent(effect):
                self._handle_unsent(effect, now)
            case events.Intercepted(identity, rid, kind, status, fields):
                self._replies.send(Origin(identity, rid, kind), status, fields, b"", now)
            case events.Started():
                self._start(event, now)
            case _:
                assert isinstance(event, ShardOrder)
                self._handle_order(event, now)

    def _start(self, started: events.Started, now: float) -> None:
        """Begin to open the disk, as the first thing after the process has started."""
        startup = self.engine.startup
        self.engine.wall.boot_id = started.boot_id
        if started.missed_changes:
            startup.use_missed_changes(started.missed_changes)

        startup.begin()
        if started.is_cold_starting:
            startup.await_process(now)

    def _handle_disk_message(self, message: ColdAnswer, now: float) -> None:
        """Handle a message from the cold process, the subprocess that does the disk's I/O.

        Messages about opening the disk go to `Startup`. The rest answer reads and writes.
        """
        startup = self.engine.startup
        match message:
            case ColdStarted():
                startup.process_started(self._settings.cold_open_s, now)
            case ColdSpace(size_bytes):
                self.engine.store.note_space(size_bytes)
            case ColdOpening(size_bytes):
                startup.marker_found(size_bytes, now)
            case ColdOpened() | ColdFailed() if message.request_id == OPEN_REQUEST_ID:
                startup.store_opened(message, now)
                startup.adopt_or_wipe(self._ownership, now)
            case ColdDied() if startup.is_opening:
                startup.process_died(message, now)
            case _:
                self.engine.cold_answer(message, now)

    def _handle_peer_reply(self, node: str, reply: Reply, now: float) -> None:
        """Give another node's reply to the component that has sent the request."""
        match reply.fields:
            case Pong() as pong:
                self._heartbeats.pong_received(node, pong, reply.clock_ms, now)
            case ClusterInfo() as peer_info:
                self._heartbeats.cluster_info.receive(peer_info, node)
            case Confirmed() as confirmation:
                # Wake the background jobs only if a replica is behind. Confirmations arrive for
                # every write, and running the jobs after each would slow all writes down.
                if self._sender.is_any_replica_behind:
                    self._has_input_for_jobs = True
                self._sender.confirmed(node, confirmation, now)
            case Refusal() if reply.status is Status.WAITING:
                self.engine.peers.note_waiting(reply.rid, now)
            case _:
                # Data that is still flowing shows that the node is busy, and not unreachable.
                if reply.body or reply.kind is Kind.RECEIVING:
                    self._sender.contact.note_transfer(node, now)
                self._has_input_for_jobs = True
                self.engine.peers.finish(reply.rid, reply, now)

    def _handle_unsent(self, effect: Effect, now: float) -> None:
        """Count a message that could not be sent, or tell the component that waits for a reply."""
        match effect:
            case ToClient(reply=reply) if reply.kind in KINDS:  # only requests are in KINDS
                self.reports.count("answers_dropped")
            case ToClient():
                self.reports.count("pushes_dropped")
            case ToControl():
                self.reports.count("reports_dropped")
            case ToPeer(node=node, kind=Kind.PEER_PING):
                self._heartbeats.ping_not_sent(node)
            case ToPeer(node=node, fields=Replicate(seq=sequence_number)):
                self._sender.not_sent(node, sequence_number, now)
            case ToPeer(request_id=request_id):
                self.engine.peers.finish(request_id, None, now)
            case ToCold(command=command):
                self.reports.count("cold_shed")
                self.engine.cold_queue.not_sent(command, now)
                if isinstance(command, ColdOpen) and command.request_id == OPEN_REQUEST_ID:
                    self.engine.startup.process_died(ColdDied("it could not be started"), now)

    def _handle_order(self, order: ShardOrder, now: float) -> None:
        """Carry out an order of the control worker. An outdated map is ignored."""
        match order:
            case UseMap(state) if state.map.version >= self.view.version:
                self.map_steps.apply(state, now)
            case Withhold():  # leases from members that seem dead
                self._withhold_leases(order, now)
            case UseCredentials(admitted):
                self._subscribers.keep_only(admitted)
                self.engine.parts.keep_only(admitted, now)
            case RunProbe(tier):
                self.engine.probes.probe(tier, now)
            case AdminAnswer(request_id, status, fields):
                origin = self._pending_admin.pop(request_id)
                if origin is not None:
                    self._replies.send(origin, status, fields, b"", now)
            case ConsensusReport():
                self.reports.leader_status = order
                self._lease.use_quorum(order.quorum, now)
            case LendDisk(max_bytes):  # The disk tier may use more space for a while.
                self.engine.parts.room.allow_growth_to(max_bytes)
            case ControlHung(is_hung):
                self._heartbeats.note_control(is_hung=is_hung)
                self._update_gate()
            case HandOver():  # This node is about to stop.
                self._heartbeats.hand_over()
                self._heartbeats.ping_all(now, self._is_fully_synced(now))
            case StopServing(grace_s):
                self._stop(grace_s, now)
            case Dismiss():
                self._may_exit = True

    def _withhold_leases(self, order: Withhold, now: float) -> None:
        """Stop granting leases to the nodes that the order names, and report that at once."""
        self._heartbeats.withhold(order.nodes, may_grant=order.ready)
        self._heartbeats.set_timeout_multiplier(order.timeout_multiplier)
        self._report_turn(now)
        self._update_gate()

    def _stop(self, grace_s: float, now: float) -> None:
        """Stop serving, begin to save the entries, and tell the peers."""
        self._heartbeats.leave()
        self.engine.freeze()
        self._update_gate()
        self.engine.begin_stop(now, grace_s)
        self._heartbeats.ping_all(now, self._is_fully_synced(now))

    # --- whether this node serves -----------------------------------------------------------------

    def _update_gate(self) -> None:
        """Start or stop admitting data requests, according to whether this node may serve."""
        has_joined = self._heartbeats.may_grant and bool(self._ownership.incarnation)
        is_stopping = self.engine.store.is_frozen_for_shutdown or self.view.map.is_stopped
        self._gate.open = has_joined and not is_stopping and not self._heartbeats.is_control_hung

    def _is_fully_synced(self, now: float) -> bool:
        """Return whether to report that this node has all entries of its slots.

        A node that is still backfilling becomes an owner on that report. So it also waits until it
        has seen replicated writes for long enough to recognize their retries.
        """
        if not self.engine.is_fully_synced:
            return False

        me = self.view.me
        if me is None or not me.is_backfilling:
            return True

        dedup_window = self.engine.replica_state.dedup_window
        return now >= dedup_window.ready_at(self._ownership.old_owners_stopped_at)

    def serving_state(self, now: float) -> ServingState:
        """Return whether this node serves data requests, and the reason in words."""
        obstacle = self._why_not_serving(now)
        if obstacle is not None:
            return ServingState(is_serving=False, reason=obstacle)

        # In a handoff, the node waits for the previous owners of its new slots to stop serving.
        handoff_s = self._ownership.handoff_s(now)
        if handoff_s is None:
            reason = "lease held"
        elif handoff_s < HANDOFF_STUCK_S:
            reason = "lease held, taking over keys"
        else:
            reason = "lease held, but it is stuck taking over keys"
        return ServingState(is_serving=True, reason=reason)

    def _why_not_serving(self, now: float) -> str | None:
        """Return what keeps this node from serving, in words; None if it does serve."""
        if self.view.map.is_stopped:
            if self.engine.startup.is_late:
                return (
                    f"waiting for its disk, because {self._settings.cold_directory} cannot be "
                    "opened"
                )
            return self.view.map.why_stopped

        if self._heartbeats.is_control_hung:
            return "its control thread hangs"
        if not self._gate.open:
            return (
                "stopping" if self.engine.store.is_frozen_for_shutdown else self._why_not_joined()
            )

        me = self.view.me
        if me is not None and not me.serves:
            return "syncing: receiving the keys that it will own" if me.backfilling else "drained"

        match self._lease.state(now):
            case LeaseState.WAITING:
                return "waiting for heartbeats from its peers"
            case LeaseState.MINORITY:
                return "it can reach only a minority of the nodes"
            case LeaseState.HELD:
                return None

    def _why_not_joined(self) -> str:
        """Return the status text that says what a node that has not joined yet is waiting for."""
        map_source = self._settings.joins_through or self._settings.map
        if map_source:
            return f"waiting for the tier map, from {map_source}"

        other_voters = ", ".join(node for node, _ in self._settings.peers)
        if other_voters:
            return f"waiting for the other voters: {other_voters}"
        return "reading the tier map"

    # --- reports ----------------------------------------------------------------------------------

    def status(self, now: float) -> Result:
        """Return the answer to a STATUS request."""
        stats = self.engine.stats(now)
        distant_peers = self._heartbeats.slow_round_trips_ms()
        return self.reports.report(stats, self._build_serving_report(now), distant_peers, now)

    def _report_serving(self, now: float) -> None:
        """Tell the control worker if this node's serving state, or its reason, has changed."""
        state = self.serving_state(now)
        if state != self._reported_serving:
            self._reported_serving = state
            self._outbox.append(ToControl(self._build_serving_report(now)))

    def _build_serving_report(self, now: float) -> ServingChanged:
        """Describe whether this node serves, for the control worker and for status queries."""
        is_in_minority = self._gate.open and self._lease.state(now) is LeaseState.MINORITY
        state = self.serving_state(now)
        return ServingChanged(
            serving=state.is_serving,
            reason=state.reason,
            map_version=self.view.version,
            is_in_minority=is_in_minority,
            awaits_disk=self.view.map.is_stopped and self.engine.startup.is_late,
            handoff_s=self._ownership.handoff_s(now),
        )

    def _report_turn(self, now: float) -> None:
        """Send the periodic report that tells the control worker how the shard is doing.

        The control worker is the thread that manages this node's membership. The report covers
        replication and the disk, and also shows that the shard is alive.
        """
        engine = self.engine
        timeout_multiplier = self._lease.timeout_multiplier
        unreachable_after_s = self._settings.detector.down_after_s * timeout_multiplier

        report = ShardTurn(
            at=now,
            withheld=self._heartbeats.reportable_members(now),  # members that get no lease from us
            version=self.view.version,
            fully_synced=self._is_fully_synced(now),
            unreachable=self._sender.unreachable(now, unreachable_after_s),
            is_full=engine.backfill_requests.waits_for_room,
            timeout_multiplier=timeout_multiplier,
            sole_parts=engine.parts.sole_parts + engine.reconciler.rows_to_copy,  # without a copy
            has_ledger=engine.store.ledger_index.is_used,
            ledger_to_invalidate=engine.ledger_writer.version_to_invalidate,
            writes_to_disk=COLD in engine.tier_health.writable,
            is_read_only=engine.tier_health.tiers[COLD].is_read_only,
            guest_slots=engine.guest_slots.wanted_guest_slots,
            last_copies=tuple(engine.losses.last_copies()),
            progress=self._background.progress.steps,
            keeps_last_copies=engine.keeps_last_copies,
        )

        # Flag the report as news if anything has changed on which the control worker must act.
        actionable_fields = _actionable_fields_of(report)
        report = replace(report, is_news=actionable_fields != self._last_actionable_fields)
        self._last_actionable_fields = actionable_fields

        # Update what this node's pings tell the peers about its progress and its entries.
        # The peers must know if we have entries that they may lack, but that we cannot offer yet.
        has_hidden_entries = bool(engine.store.ledger_index.suspended_slots)
        has_suspended = has_hidden_entries or engine.returns.has_skipped_entries
        self._heartbeats.report(report, has_suspended=has_suspended)

        # Add two facts that only the control worker needs: whether this node, if it is stopping,
        # had all its entries, and how many entries it has lost for each cause.
        if engine.store.is_frozen_for_shutdown:
            report = replace(report, complete_version=engine.shutdown.snapshot.complete_version)
        losses_by_cause = engine.store.missing.lost
        if losses_by_cause:
            report = replace(report, lost=tuple(losses_by_cause.items()))
        self._outbox.append(ToControl(report))


def _actionable_fields_of(report: ShardTurn) -> object:
    """Return the fields of a report that the control worker must hear about when they change.

    The result is only ever compared with that of the previous report.
    """
    # The number of values that only this node has changes often. Only whether it is 0 matters.
    has_sole_parts = report.sole_parts > 0
    return (
        report.withheld,
        report.version,
        report.fully_synced,
        report.unreachable,
        report.guest_slots,
        report.is_full,
        has_sole_parts,
        report.has_ledger,
        report.ledger_to_invalidate,
        report.writes_to_disk,
        report.is_read_only,
    )


def _sender_waits_for_slow_disk(request: Fields) -> bool:
    """Return whether the sender of a request that needs no lease would wait for a slow disk."""
    if isinstance(request, MovePart):
        return request.is_patient
    return isinstance(request, ReplicaGet)
