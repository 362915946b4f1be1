"""All decisions of the shard thread: ``step(event, now) -> effects``.

`RequestPipeline` takes data requests to the `ShardEngine`, `Heartbeats` deals with other members,
and `Startup` with the cold store of an earlier process. The core reads no clock and sends nothing,
so the simulation runs it unchanged."""

from __future__ import annotations

from collections import Counter
from typing import Protocol

from tiercluster.cluster.protocol.messages import (
    KINDS,
    Confirmed,
    Fields,
    Kind,
    Paced,
    Ping,
    Pong,
    Recovered,
    Replicate,
    Reply,
    Request,
    Route,
    Status,
)
from tiercluster.node.cold_messages import ColdAnswer, ColdCommand, ColdFailed, ColdOpen, ColdOpened
from tiercluster.node.effects import Effect, LinkPeers, Origin, ToClient, ToCold, ToControl, ToPeer
from tiercluster.node.membership.heartbeats import Heartbeats, Pulse
from tiercluster.node.membership.serving_lease import LeaseState, ServingLease
from tiercluster.node.membership.slots import SlotOwnership
from tiercluster.node.messages import (
    AdminAnswer,
    AdminRequested,
    ColdReady,
    ConsensusReport,
    HandOver,
    RunProbe,
    ServingChanged,
    ShardOrder,
    ShardReport,
    ShardTurn,
    StopServing,
    UseMap,
    Withhold,
)
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import MapState, Tier, TierMap

from . import events
from .engine import ShardEngine
from .events import Event, NotSent
from .replies import Replies
from .requests import DATA, Gate, HotReads, RequestPipeline, keys_of
from .status import StatusReports

STATS_PERIOD_S = 1.0
TICK_S = 0.01  # while the shard has work under way
TIDY_S = 0.25  # otherwise, for expiries
LONG_TURN_S = 2 * TICK_S  # the most that one turn counts towards a deadline of the disk
_GET = Kind.GET


class ShardCore:
    """One node's data path. ``now`` is in monotonic seconds."""

    def __init__(self, settings: NodeSettings, token: str, now: float) -> None:
        self._settings = settings
        detector = settings.detector
        self._outbox = outbox = list[Effect]()
        self._engine = engine = ShardEngine(settings, token, now)
        self.view = view = engine.view
        self._lease = lease = ServingLease(detector, is_voter=not settings.follows)
        self._ownership = ownership = SlotOwnership(settings.id, token, detector.down_after_s)
        self._sender = engine.sender
        self._gate = gate = Gate(view, ownership, lease, settings.on_quorum_loss)
        self.reports = StatusReports(settings, token, view, now)
        self._replies = Replies(view, outbox)
        self._heartbeats = Heartbeats(
            settings, view, outbox, lease, ownership, self._sender, engine.replica_state
        )
        self._serving = Serving(settings, engine, outbox, gate, lease, ownership, self._heartbeats)
        self._pipeline = RequestPipeline(engine, gate, lease, self._replies, self.reports, outbox)
        self._hot = HotReads(engine, gate, self._replies)
        self._startup = Startup(engine, ownership, outbox)
        self._pending_admin = PendingAdmin()
        self._last_moment = now
        self._stall_s = detector.stall_s
        self._pulse = Pulse(detector, now)
        self._next_stats = self._next_tidy = self._ticked_at = 0.0
        self._has_new_ring = False
        self.has_work = False  # more than reads from hot happened in this turn, so it needs its end
        self._is_working = False  # whether the shard was at work at the end of the last turn
        self.due = 0.0  # the latest time for the next turn

    @property
    def is_stopped(self) -> bool:
        """True once a requested stop is complete."""
        return self._heartbeats.is_leaving and self._engine.is_stopped

    @property
    def unsaved(self) -> int:
        """How many entries the stop could not save or hand over."""
        return self._engine.unsaved

    def step(self, event: events.Event, now: float) -> list[Effect]:
        """Handle one event. Its effects must be carried out in order, before the next event."""
        gap_s, self._last_moment = now - self._last_moment, now
        if gap_s > LONG_TURN_S:
            self._was_suspended(gap_s, now)
        if type(event) is events.Requested:
            self._request(event.identity, event.request, now, event.has_room)
        elif type(event) is events.TurnEnded:
            if now >= self.due or self.has_work:
                self._end_turn(now, event.is_answered)
        elif type(event) is events.TurnBegan:
            self._engine.use_wall(event.wall - now)
        else:
            self.has_work = True
            self._handle(event, now)
        effects = self._outbox.copy()
        self._outbox.clear()
        return effects

    # --- time -----------------------------------------------------------------------------------

    def _was_suspended(self, gap_s: float, now: float) -> None:
        """This process was paused for ``gap_s``: do not blame the disk or peers for the silence."""
        self._engine.held_up(gap_s - LONG_TURN_S)
        if gap_s > self._stall_s:
            self._lease.stalled(now)
            self._sender.stalled(now)
            self._engine.locks.table.held_up(now - gap_s, now)

    def _end_turn(self, now: float, is_answered: bool) -> None:
        """Answers may let background work continue; requests alone leave little to do."""
        self.has_work = False
        if now >= self.due or (is_answered and self._is_working):
            self._tick(now)
        else:
            self._flush(now)
        self._is_working = self._engine.is_working
        is_busy = self._is_working or self._sender.is_busy
        self.due = self._ticked_at + TICK_S if is_busy else self._pulse.due
        if self._is_working and self._engine.is_ready(now):
            self.due = now

    def _tick(self, now: float) -> None:
        """Run everything that is due: pings, expiries, reports, the shard's background work."""
        if not self._gate.takes_writes(now):
            self._engine.locks.table.held_up(self._ticked_at, now)
        self._ticked_at = now
        if now >= self._pulse.due:
            self._pulse.beat(now)
            self._heartbeats.ping_due(now, self._pulse.due, self._engine.is_whole)
            self._check_replication(now)
            self._ownership.tick(now)
            if self._ownership.is_settled:
                self._engine.locks.table.settled(now)
            self._serving.tell(now)
        if now >= self._next_stats:
            self._next_stats = now + STATS_PERIOD_S
            self._count_caps()
            stats = self.reports.counted(self._engine.stats())
            self._outbox.append(ToControl(stats))
            self._heartbeats.send_latencies(stats)
        is_untidy = now >= self._next_tidy
        if is_untidy:
            self._next_tidy = now + TIDY_S
            self._pipeline.expire(now)
            self._replies.subscribers.expire(now)
            self._pending_admin.expire(now)
        if is_untidy or self._engine.is_working:
            self._engine.tick(now)
        else:
            self._sender.tick(now)
        self._flush(now)

    def _count_caps(self) -> None:
        near = self._engine.invalidations
        self.reports.counters |= Counter(
            writes_forgotten=self._pipeline.forgotten,
            subscribers_refused=self._replies.subscribers.refused,
            near_clients_refused=near.refused,
            near_caches_emptied=near.emptied,
        )

    def _flush(self, now: float) -> None:
        """Send the writes of this turn to the replicas, one message to each. If the ring changed,
        confirm it to the other members; one ping covers all maps of the turn."""
        if self._has_new_ring:
            self._has_new_ring = False
            self._heartbeats.ping_all(now, self._engine.is_whole)
        self._sender.flush(now)
        self._pipeline.carry_out(now)

    def _check_replication(self, now: float) -> None:
        state = self._lease.state(now)
        if state is LeaseState.HELD:
            self._pipeline.resume(now)
        elif state is LeaseState.MINORITY and self._settings.on_quorum_loss == "serve":
            self._engine.suspend(self._serving.unreachable(now))
        self._serving.tell_turn(now)

    # --- requests -------------------------------------------------------------------------------

    def _request(self, identity: bytes, request: Request, now: float, has_room: bool) -> None:
        is_get = request.kind is _GET
        if is_get and has_room and self._hot.answer(identity, request, now):
            self._pulse.hurried_at = now
            return
        is_data = request.kind in DATA
        origin = Origin(
            identity,
            request.rid,
            request.kind,
            request.deadline_ms / 1000,
            None,
            keys_of(request) if is_data else (),
            None,
            self.view.version,
        )
        if is_data:
            self._pulse.hurried_at = now
            self._pipeline.serve(origin, request, now, has_room)
            if is_get and self._engine.is_still:
                return
        else:
            self._serve_other(origin, request, now, has_room)
        self.has_work = True

    def _serve_other(self, origin: Origin, request: Request, now: float, has_room: bool) -> None:
        match KINDS[request.kind].route:
            case Route.ENGINE:
                answer = self._engine.handle(request, origin, now)
                if answer is not None:
                    self._replies.send(origin, *answer, now)
                self._pipeline.carry_out(now)
            case Route.HEARTBEATS:
                self._hear_peer(origin, request, now)
            case Route.SUBSCRIBERS:
                self._replies.subscribe(origin, request, now)
            case Route.NEAR_CACHE if request.kind is Kind.NEAR_LEASE:
                self._pipeline.renew_near(origin, request, now)
            case Route.NEAR_CACHE:
                self._pipeline.serve_watched(origin, request, now, has_room)
            case Route.CONTROL:
                self._ask_control(origin, request, now)
            case _ if request.kind is Kind.STATUS:
                report = self.reports.report(self._engine.stats(), self._serving.report(now), now)
                self._replies.send(origin, Status.OK, report, b"", now)
            case _:
                self._replies.send(origin, *self.reports.answer(request), b"", now)

    def _hear_peer(self, origin: Origin, request: Request, now: float) -> None:
        match request.fields:
            case Ping() as ping:
                self._replies.send(
                    origin, Status.OK, self._heartbeats.answer_ping(ping, now), b"", now
                )
                self._pulse.join(now)
                self.due = min(self.due, self._pulse.due)
            case Recovered() as told:
                self._heartbeats.compare_history(told)
                self._replies.send(origin, Status.OK, self._heartbeats.history(), b"", now)
            case Paced() as paced:
                self._replies.send(origin, *self._heartbeats.latency_received(paced), b"", now)

    def _ask_control(self, origin: Origin, request: Request, now: float) -> None:
        token = self._pending_admin.begin(origin, now)
        if token:
            self._outbox.append(ToControl(AdminRequested(token, request)))
        else:
            text = "too many admin requests are waiting"
            self._replies.refuse(origin, Status.SHED, text, now)

    # --- all other events -----------------------------------------------------------------------

    def _handle(self, event: events.Event, now: float) -> None:
        match event:
            case events.PeerReplied():
                self._peer_replied(event.node, event.reply, now)
            case _ if isinstance(event, ColdAnswer):
                if self._startup.takes(event, now):
                    self._startup.decide(now)
                else:
                    self._engine.cold_answer(event, now)
                self._pipeline.carry_out(now)
            case events.NotSent(effect):
                self._not_sent(effect, now)
            case events.Intercepted(identity, rid, kind, status, fields):
                self._replies.say(identity, rid, kind, status, fields, b"", now)
            case events.Revoked(identity):
                self._replies.subscribers.drop(identity)
            case events.Started():
                self._startup.ask()
            case _:
                assert isinstance(event, ShardOrder)
                self._obey(event, now)

    def _peer_replied(self, node: str, reply: Reply, now: float) -> None:
        match reply.fields:
            case Pong() as pong:
                self._heartbeats.pong_received(node, pong, reply.clock_ms, now)
                return
            case Recovered() as told:
                self._heartbeats.compare_history(told)
            case Confirmed() as confirmed:
                self._sender.confirmed(node, confirmed, now)
            case _:
                self._engine.peer_answer(reply.rid, reply, now)
        self._pipeline.carry_out(now)

    def _not_sent(self, effect: Effect, now: float) -> None:
        match effect:
            case ToClient(_, reply) if reply.kind not in (Kind.MAP_PUSH, Kind.INVALIDATE):
                self.reports.count("answers_dropped")
            case ToClient():
                self.reports.count("pushes_dropped")
            case ToControl():
                self.reports.count("reports_dropped")
            case ToPeer(node, Kind.PEER_PING):
                self._heartbeats.ping_not_sent(node)
            case ToPeer(node, _, Replicate(seq=seq)):
                self._sender.not_sent(node, seq, now)
            case ToPeer(token=token):
                self._engine.peer_answer(token, None, now)
            case ToCold(command):
                self.reports.count("cold_shed")
                self._engine.cold_shed(command, now)
        self._pipeline.carry_out(now)

    def _obey(self, order: ShardOrder, now: float) -> None:
        match order:
            case UseMap(state) if state.map.version >= self.view.version:
                self._use_map(state, now)
            case Withhold(nodes, ready, patience):
                self._heartbeats.withheld, self._heartbeats.may_grant = nodes, ready
                self._heartbeats.set_patience(patience)
                self._serving.tell_turn(now)
                self._serving.open_gate()
            case RunProbe(tier):
                self._engine.probe(tier, now)
                self._pipeline.carry_out(now)
            case AdminAnswer(token, status, fields):
                origin = self._pending_admin.end(token)
                if origin is not None:
                    self._replies.send(origin, status, fields, b"", now)
            case ConsensusReport():
                self.reports.leader_status = order
                self._lease.use_quorum(order.quorum)
            case HandOver():
                self._heartbeats.hands_over = True
            case StopServing(grace_s, is_last):
                self._stop(grace_s, is_last, now)

    def _stop(self, grace_s: float, is_last: bool, now: float) -> None:
        self._heartbeats.is_leaving = True
        self._serving.open_gate()  # shuts it, so no lock is granted after the report
        self._engine.locks.table.stop(now)
        self._heartbeats.broadcast(Kind.LOCKS_REPORT, self._engine.locks.table.report(now))
        self._engine.begin_stop(now, grace_s, is_last)
        self._heartbeats.ping_all(now, self._engine.is_whole)

    def _use_map(self, state: MapState, now: float) -> None:
        """Tiers, members, slots; then everything that follows from a change of slots."""
        old, new = self.view.map, state.map
        self._outbox.append(LinkPeers(new))
        self._engine.use_map(state, now)
        self._heartbeats.update_members(now)
        changed = self._ownership.use_map(new, now)
        self._engine.use_ownership(self._ownership.incarnation, changed, now)
        if changed:
            self._engine.invalidations.drop_all()
            if self._engine.locks.table.use_map(self._ownership, now):
                self._heartbeats.broadcast(Kind.LOCKS_REPORT, self._engine.locks.table.report(now))
        for node, report in self._engine.locks.table.to_pass_on():
            self._outbox.append(ToPeer(node, Kind.LOCKS_REPORT, report, b"", 0))
        self._serving.open_gate()
        self._startup.decide(now)
        self._pipeline.carry_out(now)
        if new.version != old.version:
            self._replies.push(now)
            self._has_new_ring |= new.ring_version != old.ring_version


# --- Pending admin --------------------------------------------------------------------------------
# Admin requests that wait for a decision of the control worker, and their callers.

LONGEST_S = 10.0  # by then the caller has given up
MOST = 256  # requests waiting at one time


class PendingAdmin:
    def __init__(self) -> None:
        self._waiting: dict[int, tuple[float, Origin]] = {}  # oldest first
        self._last = 0

    def begin(self, origin: Origin, now: float) -> int:
        """Add a request and return its token; 0 if too many are waiting."""
        if len(self._waiting) >= MOST:
            return 0
        self._last += 1
        self._waiting[self._last] = now, origin
        return self._last

    def end(self, token: int) -> Origin | None:
        """Remove a request and return its origin; None if it has expired."""
        return self._waiting.pop(token, (0.0, None))[1]

    def expire(self, now: float) -> None:
        """Drop old requests: a full inbox may have lost the request or its answer."""
        while self._waiting:
            token = next(iter(self._waiting))
            if now < self._waiting[token][0] + LONGEST_S:
                return
            del self._waiting[token]


# --- Serving --------------------------------------------------------------------------------------
# Whether this node serves, and if not, what it waits for.


class Serving:
    """Opens and shuts the gate, and reports every change to the control worker."""

    def __init__(
        self,
        settings: NodeSettings,
        engine: ShardEngine,
        outbox: list[Effect],
        gate: Gate,
        lease: ServingLease,
        ownership: SlotOwnership,
        heartbeats: Heartbeats,
    ) -> None:
        self._settings = settings
        self._outbox = outbox
        self._gate = gate
        self._lease = lease
        self._ownership = ownership
        self._heartbeats = heartbeats
        self._engine = engine
        self._view = engine.view
        self._told: tuple[bool, str] | None = None
        self._told_turn: object = None

    def open_gate(self) -> None:
        """Open the gate if this node may serve, else shut it."""
        may_serve = self._heartbeats.may_grant and bool(self._ownership.incarnation)
        self._gate.open = may_serve and not self._heartbeats.is_leaving

    def state(self, now: float) -> tuple[bool, str]:
        """Whether this node serves, and the reason in words."""
        me = self._view.me
        if self._gate.open and me is not None and not me.serves:
            what = "syncing: receiving the keys that it will own" if me.filling else "drained"
            return False, what
        if not self._gate.open:
            return False, "stopping" if self._heartbeats.is_leaving else self._awaited()
        state = self._lease.state(now)
        settling = "" if self._ownership.is_settled else ", settling"
        return state is not LeaseState.WAITING, f"lease {state.value}{settling}"

    def report(self, now: float) -> ServingChanged:
        is_alone = self._gate.open and self._lease.state(now) is LeaseState.MINORITY
        return ServingChanged(*self.state(now), self._view.version, is_alone)

    def _awaited(self) -> str:
        """The reason for waiting, until this node is in the map and has the newest version."""
        if source := self._settings.follows or self._settings.map:
            return f"waiting for the tier map, from {source}"
        others = ", ".join(node for node, _ in self._settings.peers)
        return f"waiting for the other voters: {others}" if others else "reading the tier map"

    def tell(self, now: float) -> None:
        """Tell the control worker if the state has changed."""
        serving = self.state(now)
        if self._told != serving:
            self._told = serving
            self._outbox.append(ToControl(self.report(now)))

    def unreachable(self, now: float) -> frozenset[str]:
        """The members that this node has waited for long enough."""
        after_s = self._settings.detector.down_after_s * self._lease.patience
        return self._engine.sender.unreachable(now, after_s)

    def tell_turn(self, now: float) -> None:
        """Tell the control worker that the shard runs, and the state of its replication."""
        facts = (
            self._heartbeats.withheld,
            self._view.version,
            self._engine.is_whole,
            self.unreachable(now),
        )
        is_full = self._engine.waits_for_room
        is_news, self._told_turn = (facts, is_full) != self._told_turn, (facts, is_full)
        self._outbox.append(ToControl(ShardTurn(now, *facts, is_news, is_full)))


# --- Startup --------------------------------------------------------------------------------------
# The entries that a clean stop left in cold: adopted if known to be fresh, else wiped.

OPEN_TOKEN = 0  # of the first ColdOpen; the engine's own tokens begin at 1


class Startup:
    """Opens the cold store and decides whether to keep its entries."""

    def __init__(self, engine: ShardEngine, ownership: SlotOwnership, outbox: list[Effect]) -> None:
        self._view = engine.view
        self._engine = engine
        self._ownership = ownership
        self._outbox = outbox
        self._opened: ColdOpened | None = None

    def ask(self) -> None:
        """Open the cold store, which returns its marker and saved index."""
        self._outbox.append(ToCold(ColdOpen(OPEN_TOKEN, wipe=False)))

    def takes(self, answer: ColdAnswer, now: float) -> bool:
        """Handle the answer to `ask`; False if ``answer`` belongs to another command."""
        if isinstance(answer, ColdOpened) and answer.token == OPEN_TOKEN:
            self._opened = answer
            self._engine.adopt_locks(answer, now)
            incarnation, generation = answer.marker or ("", 0)
            keepable = answer.marker is not None
            self._outbox.append(ToControl(ColdReady(keepable, incarnation, generation, None)))
        elif isinstance(answer, ColdFailed) and answer.token == OPEN_TOKEN:
            self._outbox.append(ToControl(ColdReady(False, "", 0, answer.failure)))
            self._engine.cold_is_missing(answer.failure, now)
        else:
            return False
        return True

    def decide(self, now: float) -> None:
        """Adopt or wipe the entries, once this incarnation is in the map. They are adopted if this
        node's previous process left them and the map still has their generation."""
        opened, me = self._opened, self._view.me
        if opened is None or me is None or me.incarnation != self._ownership.incarnation:
            return
        self._opened = None
        # The generation alone proves nothing: a new cluster starts with the same numbers.
        if opened.marker == (self._view.predecessor, me.tier(Tier.COLD).generation):
            self._engine.adopt_cold(opened, self._ownership.is_mine, now)
        else:
            self._engine.wipe_cold(now)


# --- Driver ---------------------------------------------------------------------------------------
# Steps a `ShardCore` and carries out its effects, for the shard thread and the simulation.


class Outbound(Protocol):
    """The shell's connections. All methods return at once; False: the message was not taken."""

    def reply(self, identity: bytes, reply: Reply) -> bool: ...

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool: ...

    def link_peers(self, tier_map: TierMap) -> None: ...

    def tell_cold(self, command: ColdCommand) -> bool: ...

    def tell_control(self, report: ShardReport) -> object: ...


def drive(core: ShardCore, outbound: Outbound, event: Event, now: float) -> None:
    """Give the core an event, and carry out the effects in order. A rejected effect is fed back as
    `NotSent`, and any resulting effects are queued last."""
    effects = core.step(event, now)
    for effect in effects:
        is_taken = True
        if type(effect) is ToClient:
            is_taken = outbound.reply(effect.identity, effect.reply)
        elif type(effect) is ToPeer:
            is_taken = outbound.send_peer(
                effect.node,
                effect.kind,
                effect.token,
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
