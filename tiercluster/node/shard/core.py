"""All decisions of the shard thread: ``step(event, now) -> effects``.

An event goes to the component that it concerns: a data request to `Requests`, a ping to
`Heartbeats`, a peer's request or the disk's answer to the components of `ShardEngine`. Whatever
they want done, they put into the one outbox, which is drained at the end of the step. The core
reads no clock and sends nothing, so the simulation runs it unchanged.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from math import inf
from typing import Protocol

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
    ColdCommand,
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
    LinkPeers,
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
    Dismiss,
    HandOver,
    LendDisk,
    RunProbe,
    ServingChanged,
    ShardOrder,
    ShardReport,
    ShardTurn,
    StopServing,
    UseCredentials,
    UseMap,
    Withhold,
)
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.maintenance.restart import OPEN_REQUEST_ID
from tiercluster.node.peers.membership.heartbeats import Heartbeats, HeartbeatSchedule
from tiercluster.node.peers.membership.serving_lease import LeaseState, ServingLease
from tiercluster.node.peers.membership.slots import SlotOwnership
from tiercluster.node.settings import NodeSettings
from tiercluster.node.store.background import work_of
from tiercluster.node.store.slot_states import status_of_slot
from tiercluster.tiermap import TierMap

from . import events
from .engine import ShardEngine
from .events import Event, NotSent
from .map_steps import MapSteps
from .requests import DATA, Replies, RequestGate, Requests, keys_of
from .status import StatusReports
from .subscribers import Subscribers

STATS_PERIOD_S = 1.0
TICK_S = 0.01  # while the shard has work under way
# The interval for expiring old state, which also applies while the shard is idle.
TIDY_S = 0.25
# The interval for other background work while a node with clients needs only brief ticks.
FULL_TICK_S = 0.1
ADMIN_TIMEOUT_S = 10.0  # by then the caller of an admin request has given up
MAX_ADMIN_REQUESTS = 256  # waiting at one time

_GET = Kind.GET
_STORE = Kind.STORE
_OF_BACKGROUND_WORK = Kind.INSPECT, Kind.PEEK, Kind.RETIRE  # members send these, too


class ShardCore:
    """The state machine of a node's request-serving thread: it turns events into I/O to perform.

    In all methods, ``now`` is in monotonic seconds.
    """

    def __init__(self, settings: NodeSettings, process_id: str, now: float) -> None:
        self._settings = settings
        detector = settings.detector
        self.engine = engine = ShardEngine(settings, process_id, now)
        self._outbox = outbox = engine.outbox
        self.view = view = engine.view
        self._lease = lease = ServingLease(detector)
        self._ownership = ownership = SlotOwnership(settings.id, process_id)
        self._sender = engine.sender
        self._jobs = engine.jobs
        self._background = engine.background
        self._gate = gate = RequestGate(view, ownership, lease)
        self.reports = StatusReports(settings, process_id, view, now)
        self._replies = replies = Replies(view, outbox, engine.background)
        self._subscribers = Subscribers(view, replies)
        self._heartbeats = Heartbeats(
            settings, view, outbox, lease, ownership, engine.sender, engine.replica_state, now
        )
        self._requests = Requests(engine, gate, replies, self.reports)
        self.map_steps = MapSteps(
            engine=engine,
            ownership=ownership,
            heartbeats=self._heartbeats,
            subscribers=self._subscribers,
            update_gate=self._update_gate,
        )
        self._pending_admin = PendingAdmin()
        self._last_moment = now
        self._stall_s = detector.longest_gap_s
        self._beats = HeartbeatSchedule(detector, now)
        self._next_stats = self._next_tidy = self._next_notice = self._ticked_at = 0.0
        self._reported_serving: tuple[bool, str] | None = None
        self._reported_turn: object = None
        self._full_tick_at = 0.0
        self._is_dismissed = False
        self.has_work = False  # this turn has left something to do at its end
        # Whether this loop iteration has received something that background work may be waiting
        # for.
        self._is_continued = False
        self._is_working = False  # whether the shard was at work at the end of the last turn
        self.due = 0.0  # the latest time for the next turn

    @property
    def is_stopped(self) -> bool:
        """Whether a requested stop is complete.

        In a stop of the whole cluster, this node goes on passing maps and proposals to others until
        it is dismissed.
        """
        return self.engine.shutdown.is_over and (self._is_dismissed or not self.view.map.is_stopped)

    def step(self, event: events.Event, now: float) -> list[Effect]:
        """Handle one event. Its effects must be carried out in order, before the next event."""
        gap_s = now - self._last_moment
        self._last_moment = now
        if gap_s > self._stall_s:
            self._was_suspended(gap_s, now)
        if type(event) is events.Requested:
            self._request(event.identity, event.request, now, event.has_room)
        elif type(event) is events.TurnEnded:
            if now >= self.due or self.has_work:
                self._end_turn(now, event)
        elif type(event) is events.TurnBegan:
            self.engine.wall.adjust(event.wall, now - event.age_s, now)
        elif type(event) is events.PeerReplied:
            self.has_work = True
            self._peer_replied(event.node, event.reply, now)
        else:
            self.has_work = self._is_continued = True
            self._handle(event, now)
        return self._drain(now)

    def _drain(self, now: float) -> list[Effect]:
        """Empty the outbox and return its effects, with disk reads batched."""
        engine = self.engine
        outbox = self._outbox
        if engine.cold_queue.waiting:
            engine.cold_queue.flush(now)
        effects = []
        for effect in outbox:  # which grows meanwhile
            if isinstance(effect, Effect):
                effects.append(effect)
            else:
                self._requests.complete(effect, now)
        outbox.clear()
        return effects

    # --- time -------------------------------------------------------------------------------------

    def _was_suspended(self, gap_s: float, now: float) -> None:
        """Extend timeouts after a pause of this process, so as not to blame the disk or peers."""
        self._sender.stalled(now)
        self._jobs.held_up(gap_s - self._stall_s)

    def _end_turn(self, now: float, turn: events.TurnEnded) -> None:
        """End an iteration of the event loop: run due timers, flush writes, and schedule the next.

        Answers from the disk or from peers let background work continue at once.
        """
        self.has_work = False
        is_due = now >= self.due or (self._is_working and turn.is_answered and self._is_continued)
        self._is_continued = False
        if is_due and not turn.is_long:
            self._tick(now)
        if self._heartbeats.has_news:  # the grantors wait to hear that a new ring is applied
            self._heartbeats.send_news(now, self._is_fully_synced(now))
        self._sender.flush(now)
        ledger_writer = self.engine.ledger_writer
        if self.engine.store.ledger_index.is_used and (now >= self.due or ledger_writer.is_urgent):
            ledger_writer.tick(now)
        works_from = self.engine.works_from
        self._is_working = now >= works_from
        is_busy = self._is_working or self._sender.is_busy or self._replies.deferred
        self.due = self._ticked_at + TICK_S if is_busy else min(self._beats.due, works_from)
        if (is_due and turn.is_long) or (self._is_working and self._jobs.is_ready(now)):
            self.due = now

    def _tick(self, now: float) -> None:
        """Run everything that is due: pings, expiries, reports, the shard's background work."""
        self._ticked_at = now
        if now >= self._beats.due:
            self._beats.beat(now)
            self._heartbeats.ping_due(now, self._beats.due, self._is_fully_synced(now))
            self.engine.replica_reads.use_timeout_multiplier(self._lease.timeout_multiplier)
            self._report_turn(now)
            if now >= self._ownership.agreed_at:
                self.engine.replica_state.dedup_window.owners_agreed(now)
            self._report_serving(now)
            # In a stop of the whole cluster the leases end too, but the map says why.
            is_planned = self.view.map.is_stopped and self.engine.shutdown.is_begun
            self._subscribers.push_quorum(self._lease.has_lost_quorum(now) and not is_planned, now)
        if now >= self._next_stats:
            self._next_stats = now + STATS_PERIOD_S
            self._count_caps()
            stats = self.reports.counted(self.engine.stats(now))
            self._outbox.append(ToControl(replace(stats, usage=self.engine.usage(now))))
        if self._replies.deferred and now >= self._next_notice:
            self._next_notice = now + RECEIVING_S
            if now < self._lease.held_until and self.engine.is_worth_waiting_for(now):
                self._replies.tell_waiting(now)
        is_untidy = now >= self._next_tidy
        if is_untidy:
            self._next_tidy = now + TIDY_S
            self._requests.expire(now)
            self._subscribers.expire(now)
            self._pending_admin.expire(now)
        is_recent = now < self._full_tick_at + FULL_TICK_S and not is_untidy
        if not is_untidy and self.engine.works_from == inf:
            self._sender.tick(now)
        elif is_recent and self._background.has_clients(now) and self._jobs.allows_brief_tick:
            self._jobs.tick_briefly(now)
        else:
            self._full_tick_at = now
            self._jobs.tick(now)

    def _count_caps(self) -> None:
        """Copy into the reported counters how often a limit has been reached."""
        self.reports.counters |= Counter(
            writes_forgotten=self._requests.retries.forgotten,
            subscribers_refused=self._subscribers.refused,
        )

    # --- requests ---------------------------------------------------------------------------------

    def is_deferred(self, identity: bytes, rid: int) -> bool:
        """Return whether the answer to this request waits, such as for a disk or a replica."""
        return (identity, rid) in self._replies.deferred

    def pause_disk_reads(self, *, is_paused: bool) -> None:
        """Stop or resume reading entries from the disk, for as long as answers have no room."""
        self.engine.cold_queue.pause_reads(is_paused=is_paused)
        self.has_work = True

    def _request(self, identity: bytes, request: Request, now: float, has_room: bool) -> None:
        kind = request.kind
        deadline = request.deadline_ms / 1000
        is_data = kind in DATA
        keys = keys_of(request) if is_data else ()
        origin = Origin(identity, request.rid, kind, deadline, None, keys, self.view.version)
        if is_data:
            if request.client != NO_CLIENT:  # the members' background work goes on while all idle
                self._beats.note_request(now)
            if now >= self._background.waits_until and kind not in _OF_BACKGROUND_WORK:
                self._background.note_request(now, work_of(len(request.body), checks=len(keys)))
                origin.counted_at = now
            self._requests.serve(origin, request, now, has_room)
        else:
            self._serve_other(origin, request, now)
        # A GET, or a SET without replicas, usually leads to nothing but its answer. Then nothing is
        # left to do at the end of the turn.
        is_simple = kind is _GET or (kind is _STORE and not self._sender.is_on)
        is_answered = len(self._outbox) == 1 and type(self._outbox[0]) is ToClient
        may_have_claimed = origin.claims and self._sender.is_busy
        if not (is_simple and is_answered) or may_have_claimed or self.engine.tiering.was_full:
            self.has_work = True

    def _serve_other(self, origin: Origin, request: Request, now: float) -> None:
        match KINDS[request.kind].handler:
            case Handler.ENGINE:
                if answer := self.engine.handle(request, origin, now):
                    self._replies.send(origin, *answer, now)
                elif _is_patient(request.fields):
                    self._replies.defer(origin, now)
            case Handler.HEARTBEATS:
                self._answer_peer(origin, request, now)
            case Handler.SUBSCRIBERS:
                self._subscribers.subscribe(origin, request, now)
            case Handler.CONTROL:
                self._pass_to_control(origin, request, now)
            case _ if isinstance(request.fields, StatusQuery):
                status = self._answer_status_query(request.fields, now)
                self._replies.send(origin, Status.OK, status, b"", now)
            case _:
                self._replies.send(origin, *self.reports.answer(request), b"", now)

    def _answer_status_query(self, query: StatusQuery, now: float) -> Result:
        """Return the status of one slot, a brief status of this node, or its full status."""
        if query.slot is not None:
            return encode_slot_status(status_of_slot(self.engine.store, query.slot))
        if query.brief:
            return self.reports.brief()
        return self.status(now)

    def _answer_peer(self, origin: Origin, request: Request, now: float) -> None:
        match request.fields:
            case Ping() as ping:
                self._replies.send(
                    origin, Status.OK, self._heartbeats.answer_ping(ping, now), b"", now
                )
                if ping.asks:
                    self._heartbeats.ping_back(ping.node, now, self._is_fully_synced(now))
                self._beats.join(now)
                self.due = min(self.due, self._beats.due)
            case ClusterInfo() as theirs:
                self._heartbeats.info_received(theirs)
                self._replies.send(origin, Status.OK, self._heartbeats.info(now), b"", now)

    def _pass_to_control(self, origin: Origin, request: Request, now: float) -> None:
        request_id = self._pending_admin.begin(origin, now)
        if request_id:
            self._outbox.append(ToControl(AdminRequested(request_id, request)))
        else:
            text = "too many admin requests are waiting"
            self._replies.refuse(origin, Status.SHED, text, now)

    # --- all other events -------------------------------------------------------------------------

    def _handle(self, event: events.Event, now: float) -> None:
        match event:
            case ColdStarted():
                self.engine.startup.process_started(self._settings.cold_open_s, now)
            case ColdSpace(size_bytes):
                self.engine.store.note_space(size_bytes)
            case ColdOpening(size_bytes):
                self.engine.startup.marker_found(size_bytes, now)
            case ColdOpened() | ColdFailed() if event.request_id == OPEN_REQUEST_ID:
                self.engine.startup.store_opened(event, now)
                self.engine.startup.adopt_or_wipe(self._ownership, now)
            case ColdDied() if self.engine.startup.is_opening:
                self.engine.startup.process_died(event, now)
            case _ if isinstance(event, ColdAnswer):
                self.engine.cold_answer(event, now)
            case events.ChannelArrived(number, descriptor):
                self.engine.parts.connected(number, descriptor, now)
            case events.NotSent(effect):
                self._not_sent(effect, now)
            case events.Intercepted(identity, rid, kind, status, fields):
                self._replies.send(Origin(identity, rid, kind), status, fields, b"", now)
            case events.Started(boot_id, is_cold_starting, missed_changes):
                self.engine.wall.boot_id = boot_id
                if missed_changes:
                    self.engine.startup.use_missed_changes(missed_changes)
                self.engine.startup.begin()
                if is_cold_starting:
                    self.engine.startup.await_process(now)
            case _:
                assert isinstance(event, ShardOrder)
                self._handle_order(event, now)

    def _peer_replied(self, node: str, reply: Reply, now: float) -> None:
        match reply.fields:
            case Pong() as pong:
                self._heartbeats.pong_received(node, pong, reply.clock_ms, now)
            case ClusterInfo() as theirs:
                self._heartbeats.info_received(theirs, node)
            case Confirmed() as confirmed:
                # Each write is confirmed. During a repair, a tick for each would slow them all.
                self._is_continued |= self._sender.is_pressed
                self._sender.confirmed(node, confirmed, now)
            case Refusal() if reply.status is Status.WAITING:
                self.engine.peers.note_waiting(reply.rid, now)
            case _:
                if reply.body or reply.kind is Kind.RECEIVING:
                    self._sender.contact.note_transfer(node, now)
                self._is_continued = True
                self.engine.peers.finish(reply.rid, reply, now)

    def _not_sent(self, effect: Effect, now: float) -> None:
        match effect:
            case ToClient(_, reply) if reply.kind in KINDS:
                self.reports.count("answers_dropped")
            case ToClient():
                self.reports.count("pushes_dropped")
            case ToControl():
                self.reports.count("reports_dropped")
            case ToPeer(node, Kind.PEER_PING):
                self._heartbeats.ping_not_sent(node)
            case ToPeer(node, _, Replicate(seq=seq)):
                self._sender.not_sent(node, seq, now)
            case ToPeer(request_id=request_id):
                self.engine.peers.finish(request_id, None, now)
            case ToCold(command):
                self.reports.count("cold_shed")
                self.engine.cold_queue.not_sent(command, now)
                if isinstance(command, ColdOpen) and command.request_id == OPEN_REQUEST_ID:
                    self.engine.startup.process_died(ColdDied("it could not be started"), now)

    def _handle_order(self, order: ShardOrder, now: float) -> None:
        match order:
            case UseMap(state) if state.map.version >= self.view.version:
                self.map_steps.apply(state, now)
            case Withhold(nodes, ready, timeout_multiplier):
                self._heartbeats.withhold(nodes, may_grant=ready)
                self._heartbeats.set_timeout_multiplier(timeout_multiplier)
                self._report_turn(now)
                self._update_gate()
            case UseCredentials(admitted):
                self._subscribers.keep_only(admitted)
                self.engine.parts.keep_only(admitted, now)
            case RunProbe(tier):
                self.engine.probes.probe(tier, now)
            case AdminAnswer(request_id, status, fields):
                origin = self._pending_admin.end(request_id)
                if origin is not None:
                    self._replies.send(origin, status, fields, b"", now)
            case ConsensusReport():
                self.reports.leader_status = order
                self._lease.use_quorum(order.quorum, now)
            case LendDisk(max_bytes):
                self.engine.parts.room.lend(max_bytes)
            case HandOver():
                self._heartbeats.hand_over()
                self._heartbeats.ping_all(now, self._is_fully_synced(now))
            case StopServing(grace_s):
                self._stop(grace_s, now)
            case Dismiss():
                self._is_dismissed = True

    def _stop(self, grace_s: float, now: float) -> None:
        """Stop serving, and begin to save the entries."""
        self._heartbeats.leave()
        self.engine.seal()
        self._update_gate()
        self.engine.begin_stop(now, grace_s)
        self._heartbeats.ping_all(now, self._is_fully_synced(now))

    # --- whether this node serves -----------------------------------------------------------------

    def _update_gate(self) -> None:
        """Start or stop admitting data requests, according to whether this node may serve."""
        may_serve = self._heartbeats.may_grant and bool(self._ownership.incarnation)
        self._gate.open = may_serve and not (
            self.engine.store.is_sealed or self.view.map.is_stopped
        )

    def _is_fully_synced(self, now: float) -> bool:
        """Return whether to report that this node has all entries of its slots.

        A member that is still syncing becomes an owner on that report. So it also waits until it
        has seen replicated writes for long enough to recognize their retries.
        """
        dedup_window = self.engine.replica_state.dedup_window
        agreed_at = self._ownership.agreed_at
        is_backfilling = self.view.me is not None and self.view.me.is_backfilling
        return self.engine.is_fully_synced and (
            not is_backfilling or now >= dedup_window.ready_at(agreed_at)
        )

    def serving_state(self, now: float) -> tuple[bool, str]:
        """Whether this node serves, and the reason in words."""
        me = self.view.me
        if self.view.map.is_stopped:
            if self.engine.startup.is_late:
                directory = self._settings.cold_directory
                return False, f"waiting for its disk, as {directory} does not open"
            return False, self.view.map.why_stopped
        if self._gate.open and me is not None and not me.serves:
            what = "syncing: receiving the keys that it will own" if me.backfilling else "drained"
            return False, what
        if not self._gate.open:
            return False, "stopping" if self.engine.store.is_sealed else self._awaited()
        match self._lease.state(now):
            case LeaseState.WAITING:
                return False, "waiting for heartbeats from its peers"
            case LeaseState.MINORITY:
                return False, "it is in a minority"
            case LeaseState.HELD:
                handoff_s = self._ownership.handoff_s(now)
                if handoff_s is None:
                    return True, "lease held"
                if handoff_s < HANDOFF_STUCK_S:
                    return True, "lease held, in handoff"
                return True, "lease held, but its handoff is stuck"

    def _serving_report(self, now: float) -> ServingChanged:
        is_in_minority = self._gate.open and self._lease.state(now) is LeaseState.MINORITY
        return ServingChanged(
            *self.serving_state(now),
            map_version=self.view.version,
            is_in_minority=is_in_minority,
            awaits_disk=self.view.map.is_stopped and self.engine.startup.is_late,
            handoff_s=self._ownership.handoff_s(now),
        )

    def status(self, now: float) -> Result:
        """Return the answer to a STATUS request."""
        stats = self.engine.stats(now)
        too_far = self._heartbeats.too_far()
        return self.reports.report(stats, self._serving_report(now), too_far, now)

    def _awaited(self) -> str:
        """Return the status text that says what a node that has not joined yet is waiting for."""
        if source := self._settings.joins_through or self._settings.map:
            return f"waiting for the tier map, from {source}"
        others = ", ".join(node for node, _ in self._settings.peers)
        return f"waiting for the other voters: {others}" if others else "reading the tier map"

    def _report_serving(self, now: float) -> None:
        """Tell the control worker if this node's serving state, or its reason, has changed."""
        serving = self.serving_state(now)
        if self._reported_serving != serving:
            self._reported_serving = serving
            self._outbox.append(ToControl(self._serving_report(now)))

    def _unreachable(self, now: float) -> frozenset[str]:
        """Return the members that have been silent for longer than the failure timeout."""
        after_s = self._settings.detector.down_after_s * self._lease.timeout_multiplier
        return self._sender.unreachable(now, after_s)

    def _report_turn(self, now: float) -> None:
        """Tell the control worker that the shard runs, and the state of its replication."""
        withheld = self._heartbeats.reportable(now)
        version = self.view.version
        fully_synced = self._is_fully_synced(now)
        unreachable = self._unreachable(now)
        is_full = self.engine.receiver.waits_for_room
        sole_parts = self.engine.parts.sole_parts + self.engine.reconciler.lacking
        has_ledger = self.engine.store.ledger_index.is_used
        ledger_to_void = self.engine.ledger_writer.version_to_void
        health = self.engine.tier_health
        writes_to_disk = COLD in health.writable
        is_read_only = health.tiers[COLD].is_read_only
        visits = self.engine.visits.wanted
        replication = withheld, version, fully_synced, unreachable
        disk = has_ledger, ledger_to_void, writes_to_disk, is_read_only
        gist = replication, visits, is_full, sole_parts > 0, disk
        is_news = gist != self._reported_turn
        self._reported_turn = gist
        multiplier = self._lease.timeout_multiplier
        turn = ShardTurn(
            at=now,
            withheld=withheld,
            version=version,
            fully_synced=fully_synced,
            unreachable=unreachable,
            is_news=is_news,
            is_full=is_full,
            timeout_multiplier=multiplier,
            sole_parts=sole_parts,
            has_ledger=has_ledger,
            ledger_to_void=ledger_to_void,
            writes_to_disk=writes_to_disk,
            is_read_only=is_read_only,
            last_copies=tuple(self.engine.losses.last_copies()),
            visits=visits,
            progress=self._background.progress.steps,
            keeps_last_copies=self.engine.keeps_last_copies,
        )
        has_suspended = (
            bool(self.engine.store.ledger_index.suspended) or self.engine.returns.has_passed_over
        )
        self._heartbeats.report(turn, has_suspended=has_suspended)
        if self.engine.store.is_sealed:
            turn = replace(turn, complete_in=self.engine.shutdown.holding.complete_in)
        if lost := self.engine.store.missing.lost:
            turn = replace(turn, lost=tuple(lost.items()))
        self._outbox.append(ToControl(turn))


def _is_patient(fields: Fields) -> bool:
    """Return whether the sender of a request that needs no lease would wait for a late disk."""
    return isinstance(fields, ReplicaGet) or (isinstance(fields, MovePart) and fields.is_patient)


class PendingAdmin:
    """Admin requests that wait for a decision of the control worker, and their callers."""

    def __init__(self) -> None:
        self._waiting: dict[int, tuple[float, Origin]] = {}  # oldest first
        self._last = 0

    def begin(self, origin: Origin, now: float) -> int:
        """Add a request and return its request id; 0 if too many are waiting."""
        if len(self._waiting) >= MAX_ADMIN_REQUESTS:
            return 0
        self._last += 1
        self._waiting[self._last] = now, origin
        return self._last

    def end(self, request_id: int) -> Origin | None:
        """Remove a request and return its origin; None if it has expired."""
        return self._waiting.pop(request_id, (0.0, None))[1]

    def expire(self, now: float) -> None:
        """Drop old requests: a full inbox may have lost the request or its answer."""
        while self._waiting:
            request_id = next(iter(self._waiting))
            if now < self._waiting[request_id][0] + ADMIN_TIMEOUT_S:
                return
            del self._waiting[request_id]


# --- the shell ------------------------------------------------------------------------------------


class Outbound(Protocol):
    """The connections over which the shard sends to clients, peers and this node's other workers.

    No method blocks. A result of False means that the message could not be queued.
    """

    def reply(self, identity: bytes, reply: Reply) -> bool: ...

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool: ...

    def link_peers(self, tier_map: TierMap) -> None: ...

    def tell_cold(self, command: ColdCommand) -> bool: ...

    def tell_control(self, report: ShardReport) -> object: ...


def drive(core: ShardCore, outbound: Outbound, event: Event, now: float) -> None:
    """Give the core an event, and carry out the effects in order.

    A rejected effect is fed back as `NotSent`, and any resulting effects are queued last.
    """
    effects = core.step(event, now)
    for effect in effects:
        is_taken = True
        if type(effect) is ToClient:
            is_taken = outbound.reply(effect.identity, effect.reply)
        elif type(effect) is ToPeer:
            is_taken = outbound.send_peer(
                effect.node,
                effect.kind,
                effect.request_id,
                core.view.version,
                effect.fields,
                effect.body,
            )
        elif type(effect) is ToCold:
            is_taken = outbound.tell_cold(effect.command)
        elif type(effect) is ToControl:
            is_taken = outbound.tell_control(effect.report) is not False
        elif type(effect) is LinkPeers:
            outbound.link_peers(effect.tier_map)
        if not is_taken:
            effects += core.step(NotSent(effect), now)
