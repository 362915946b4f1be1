"""All decisions of the shard thread, without its sockets: requests, pings, orders, cold answers.

`ShardCore` holds the cores (`engine`, `gate`, `slots`, `serving_lease`) and connects them to the
outside: `RequestPipeline` handles data requests, `Heartbeats` the other members, `Replies` outgoing
messages, and `Startup` the cold store of an earlier process. It reads no clock and opens nothing,
so the simulation runs it unchanged."""

from __future__ import annotations

from tiercluster.cluster.wire import (
    KINDS,
    Confirmed,
    Kind,
    Paced,
    Ping,
    Pong,
    Reply,
    Request,
    Route,
    Status,
)
from tiercluster.node.cold_messages import ColdAnswer
from tiercluster.node.effects import Origin
from tiercluster.node.messages import (
    AdminAnswer,
    AdminAsked,
    LeaderKnown,
    RunProbe,
    ShardOrder,
    ShardTurn,
    StopServing,
    UseMap,
    Withhold,
)
from tiercluster.node.near_cache.invalidation_table import InvalidationTable
from tiercluster.node.near_cache.requests import first_subscription
from tiercluster.node.outbound import Outbound
from tiercluster.node.ownership.serving_lease import Lease, LeaseState
from tiercluster.node.ownership.slots import SlotOwnership
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import MapState, TierMap

from .engine import ShardEngine
from .gate import DATA, Gate
from .heartbeats import Heartbeats
from .hot_reads import HotReads
from .pending_admin import PendingAdmin
from .pipeline import NO_ROOM, RequestPipeline, keys_of
from .pulse import Pulse
from .replies import Replies
from .serving import Serving
from .startup import Startup
from .status import StatusReports

STATS_PERIOD_S = 1.0
TICK_S = 0.01  # while the shard has work under way
TIDY_S = 0.25  # otherwise, for expiries
LONG_TURN_S = 2 * TICK_S  # the most that one turn counts towards a deadline of the disk


class ShardCore:
    """One node's data path. ``now`` is monotonic, ``wall`` the wall clock, both in seconds."""

    def __init__(self, settings: NodeSettings, token: str, outbound: Outbound, now: float) -> None:
        self._settings = settings
        self._outbound = outbound
        detector = settings.detector
        self._watches = InvalidationTable(first_subscription(token))
        self._shard = ShardEngine(settings, token, self._watches)
        self._lease = Lease(detector, is_voter=not settings.follows)
        self._ownership = SlotOwnership(settings.id, token, detector.down_after_s)
        self._streams = self._shard.streams
        self._gate = Gate(self._ownership, self._lease, settings.on_quorum_loss)
        self.reports = StatusReports(settings, token, now)
        self.replies = Replies(outbound, self.reports)
        self._heartbeats = Heartbeats(
            settings, outbound, self._lease, self._ownership, self._streams
        )
        self._serving = Serving(
            settings, outbound, self._gate, self._lease, self._ownership, self._heartbeats
        )
        self._data = RequestPipeline(self._shard, self._gate, self._lease, self._watches,
        self._heartbeats,
                              self.replies, self.reports, outbound)  # fmt: skip
        self._hot = HotReads(self._shard, self._gate, self.replies)
        self._cold_start = Startup(settings.id, token, self._shard, self._ownership, outbound)
        self._map = TierMap()
        self._pending_admin = PendingAdmin()
        self._last_moment = now
        self._stall_s = detector.stall_s
        self._pulse = Pulse(detector, now)
        self._next_stats = self._next_tidy = self._ticked_at = 0.0
        self._has_new_ring = False
        self._is_stirred = False  # whether more happened in this turn than reads from hot
        self._is_working = False  # whether the shard was at work at the end of the last turn
        self.due = 0.0  # the latest time for the next turn
        self._told_turn: tuple[frozenset[str], int, bool, frozenset[str]] = (
            frozenset(), -1, False, frozenset(),
        )  # fmt: skip

    @property
    def is_stopped(self) -> bool:
        """True once a requested stop is complete."""
        return self._heartbeats.is_leaving and self._shard.is_stopped

    def start(self) -> None:
        """Open the cold store. Whether its rows can be kept is decided once the map is known."""
        self._cold_start.ask()

    # --- time -----------------------------------------------------------------------------------

    def turn(self, now: float, wall: float) -> None:
        """Begin a turn of the loop."""
        self._shard.use_wall(wall - now)
        self._notice_stop(now)

    def _notice_stop(self, now: float) -> None:
        """Detect that this process was suspended, between two turns or within one. Called for every
        input, before the silence of other nodes, or of the disk, is held against them."""
        gap_s, self._last_moment = now - self._last_moment, now
        if gap_s > LONG_TURN_S:
            self._shard.held_up(gap_s - LONG_TURN_S)
        if gap_s > self._stall_s:
            self._lease.stalled(now)
            self._streams.stalled(now)

    def end_turn(self, now: float, is_answered: bool) -> None:
        """End a turn of the loop. ``is_answered``: answers arrived in it, so background work may
        continue; requests alone leave little to do, and so do confirmations of replicas. Reads that
        were answered at once leave nothing."""
        if now < self.due and not self._is_stirred:
            return
        self._is_stirred = False
        if now >= self.due or (is_answered and self._is_working):
            self.tick(now)
        else:
            self.flush(now)
        self._is_working = self._shard.is_working
        is_busy = self._is_working or self._streams.is_busy
        self.due = self._ticked_at + TICK_S if is_busy else self._pulse.due

    def tick(self, now: float) -> None:
        """Run everything that is due: pings, expiries, reports, the shard's background work."""
        self._notice_stop(now)
        self._ticked_at = now
        if now >= self._pulse.due:
            self._pulse.beat(now)
            self._heartbeats.ping_due(now, self._pulse.due, self._shard.replica_state.is_whole)
            self._watch_copies(now)
            self._ownership.tick(now)
            if self._ownership.is_settled:
                self._shard.leases.table.settled(now)
            self._serving.tell(now)
        if now >= self._next_stats:
            self._next_stats = now + STATS_PERIOD_S
            stats = self.reports.counted(self._shard.stats())
            self._outbound.tell_control(stats)
            self._heartbeats.tell_paces(stats)
        is_untidy = now >= self._next_tidy
        if is_untidy:
            self._next_tidy = now + TIDY_S
            self._data.expire(now)
            self.replies.subscribers.expire(now)
            self._pending_admin.expire(now)
        if is_untidy or self._shard.is_working:
            self._shard.tick(now)
        else:
            self._streams.tick(now)
        self.flush(now)

    def flush(self, now: float) -> None:
        """Send the writes of this turn to the replicas, one message to each. The other members
        wait for a ping that confirms new owners; one does for all maps of the turn."""
        if self._has_new_ring:
            self._has_new_ring = False
            self._heartbeats.ping_all(now, self._shard.replica_state.is_whole)
        self._streams.flush(now)
        self._data.carry_out(now)

    def _watch_copies(self, now: float) -> None:
        state = self._lease.state(now)
        if state is LeaseState.HELD:
            self._data.take_up(now)
        elif state is LeaseState.MINORITY and self._settings.on_quorum_loss == "serve":
            self._streams.let_go()
        self._tell_turn(now)

    def _tell_turn(self, now: float) -> None:
        after_s = self._settings.detector.down_after_s * self._lease.patience
        told, self._told_turn = self._told_turn, (
            self._heartbeats.withheld, self._map.version, self._shard.replica_state.is_whole,
            self._streams.unreachable(now, after_s),
        )  # fmt: skip
        is_news = told != self._told_turn
        self._outbound.tell_control(ShardTurn(now, *self._told_turn, is_news))

    # --- requests -------------------------------------------------------------------------------

    def request(self, identity: bytes, request: Request, now: float, has_room: bool = True) -> None:
        """Handle a request of a client or a peer. If its connection is over the limit (``has_room``
        False), it can get the map but no data."""
        self._notice_stop(now)
        if request.kind is Kind.GET and has_room and self._hot.answer(identity, request, now):
            self._pulse.hurried_at = now
            return
        is_data = request.kind in DATA
        origin = Origin(identity, request.rid, request.kind, request.deadline_ms / 1000, None,
                        keys_of(request) if is_data else (), None,
                        self._gate.map_version)  # fmt: skip
        if is_data:
            self._pulse.hurried_at = now
            self._data.serve(origin, request, now, has_room)
            if request.kind is Kind.GET and self._shard.is_still:
                return
        elif request.kind is Kind.WATCH_GET and not has_room:
            self.replies.refuse(origin, Status.SHED, NO_ROOM, now)
        elif request.kind is Kind.WATCH_GET:
            self._data.serve_watched(origin, request, now)
        else:
            self._serve_other(origin, request, now)
        self._is_stirred = True

    def _serve_other(self, origin: Origin, request: Request, now: float) -> None:
        match KINDS[request.kind].route:
            case Route.HEARTBEATS:
                self._hear_peer(origin, request, now)
            case Route.SUBSCRIBERS:
                self.replies.subscribe(origin, request, now)
            case Route.NEAR_CACHE:
                self._data.renew_near(origin, request, now)
            case Route.CONTROL:
                self._ask_control(origin, request, now)
            case Route.REPLICA:
                self._data.replicate(origin, request, now)
            case Route.ENGINE:
                answer = self._shard.handle(request, origin, now)
                if answer is not None:
                    self.replies.send(origin, *answer, now)
                self._data.carry_out(now)
            case _ if request.kind is Kind.STATUS:
                report = self.reports.report(self._shard.stats(), *self._serving.state(now), now)
                self.replies.send(origin, Status.OK, report, b"", now)
            case _:
                self.replies.send(origin, *self.reports.answer(request), b"", now)

    def _hear_peer(self, origin: Origin, request: Request, now: float) -> None:
        match request.fields:
            case Ping() as ping:
                self.replies.send(origin, Status.OK, self._heartbeats.pinged(ping, now), b"", now)
                self._pulse.join(now)
                self.due = min(self.due, self._pulse.due)
            case Paced() as paced:
                self.replies.send(origin, *self._heartbeats.paced(paced), b"", now)

    def _ask_control(self, origin: Origin, request: Request, now: float) -> None:
        token = self._pending_admin.begin(origin, now)
        if token:
            self._outbound.tell_control(AdminAsked(token, request))
        else:
            text = "too many admin requests are waiting"
            self.replies.refuse(origin, Status.SHED, text, now)

    # --- answers of peers, orders, cold answers -------------------------------------------------

    def peer_reply(self, node: str, reply: Reply, now: float) -> None:
        """Handle a peer's answer to a ping, a replication message or a cold operation."""
        self._notice_stop(now)
        self._is_stirred = True
        match reply.fields:
            case Pong() as pong:
                self._heartbeats.ponged(node, pong, reply.clock_ms, now)
                return
            case Confirmed() as confirmed:
                self._streams.confirmed(node, confirmed, now)
            case _:
                self._shard.peer_answer(reply.rid, reply, now)
        self._data.carry_out(now)

    def obey(self, order: ShardOrder, now: float, wall: float) -> None:
        """Carry out one order of the control worker."""
        self._notice_stop(now)
        self._is_stirred = True
        match order:
            case UseMap(state):
                self._use_map(state, now, wall)
            case Withhold(nodes, ready, patience):
                self._heartbeats.withheld, self._heartbeats.grants = nodes, ready
                self._heartbeats.be_patient(patience)
                self._tell_turn(now)
                self._serving.open_gate()
            case RunProbe(tier):
                self._shard.probe(tier, now)
                self._data.carry_out(now)
            case AdminAnswer(token, status, fields):
                origin = self._pending_admin.end(token)
                if origin is not None:
                    self.replies.send(origin, status, fields, b"", now)
            case LeaderKnown():
                self.reports.leader_status = order
                self._lease.use_quorum(order.quorum)
            case StopServing(grace_s):
                self._stop(grace_s, now)

    def _stop(self, grace_s: float, now: float) -> None:
        self._heartbeats.is_leaving = True
        self._serving.open_gate()  # shuts it, so no lease is granted after the farewell
        self._heartbeats.tell_all(Kind.LOCKS_TELL, self._shard.leases.farewell(now, is_last=True))
        self._shard.begin_stop(now, grace_s)
        self._heartbeats.ping_all(now, self._shard.replica_state.is_whole)

    def _use_map(self, state: MapState, now: float, wall: float) -> None:
        old, new = self._map, state.map
        if new.version < old.version:
            return
        self._map = self.reports.use_state(state, now)
        self.replies.use_map(new)
        self._data.use_map(new)
        self._serving.use_map(new)
        self._cold_start.use_map(new)
        self._outbound.link_peers(new)
        self._heartbeats.use_map(new, now)
        changed = self._ownership.use_map(new, now)
        self._shard.use_map(state, now)
        self._shard.use_incarnation(new, self._ownership.incarnation, changed, now)
        if changed:
            self._watches.drop_all()
            if self._shard.leases.use_map(new, self._ownership):
                told = self._shard.leases.farewell(now, is_last=False)
                self._heartbeats.tell_all(Kind.LOCKS_TELL, told)
        self._serving.open_gate()
        self._cold_start.decide(now, wall)
        self._data.carry_out(now)
        if new.version != old.version:
            self.replies.push(old, now)
            self._has_new_ring |= new.ring_version != old.ring_version

    def cold_answered(self, answer: ColdAnswer, now: float, wall: float) -> None:
        """Handle one answer of the cold worker."""
        self._notice_stop(now)
        self._is_stirred = True
        if self._cold_start.takes(answer, now):
            self._cold_start.decide(now, wall)
        else:
            self._shard.cold_answer(answer, now)
        self._data.carry_out(now)
