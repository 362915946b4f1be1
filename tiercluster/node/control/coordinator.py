"""The control plane's decisions on one node: events in, actions out. Pure and level-triggered.

The coordinator holds the last applied map, the shard's reports and the state of the consensus. At
every event and tick it compares the three and returns the actions needed. No action is remembered
as done: whatever the map does not show is proposed again, so a lost proposal does no harm.

Each question is answered by one module, which returns the `Proposal`s that it wants committed:

    quorum              is there a leader, and has this node caught up with it?
    identity            is this node's cluster the one that the other members expect?
    room_check          do the costly values fit the disks with this node's weight?
    lifecycle           does this process join, stop or exit?
    resumption          does a stopped cluster serve again?
    failure_detector    which members are silent?
    replica_health      is this node backfilled, and which of its replicas must be replaced?
    disk_placement      does this node's disk count as a copy?
    autopilot           does this node become one of three voters?
    rebalance           may keys move to their next owners?
    tier_failover       which of this node's tiers go out, and which come back (`prober`)?
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from math import inf

from tiercluster.node.common.messages import (
    AdminAnswer,
    AdminRequested,
    ClusterHeard,
    ColdAwaited,
    ColdReady,
    ConsensusReport,
    DrainDone,
    MissedChangesFound,
    PingReceived,
    Probed,
    ProbeDenied,
    RecoveryAttempted,
    RunProbe,
    ServingChanged,
    ShardStats,
    ShardStopped,
    ShardTurn,
    SlowDiskReport,
    StoreClosed,
    TierTripped,
    UseMap,
    Withhold,
)
from tiercluster.node.common.proposals import Proposal, Proposer, facts_of
from tiercluster.node.failover.tier_failover import TierFailover, evidence_of_slowness
from tiercluster.node.monitoring.node_view import NodeView
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    NO_STATE,
    MapState,
    RecoverVoters,
    Tier,
    TierMap,
    are_different_clusters,
    encode_command,
)
from tiercluster.tiermap.raft import Applied, BarrierDone, LearnerStatus, Superseded

from .actions import (
    Action,
    AskBarrier,
    ControlEvent,
    Log,
    ProposeFrame,
    StatusesHeard,
    StopRequested,
    Suspect,
    TellShard,
    UseVoters,
    log,
)
from .admin_requests import AdminRequests, recover
from .autopilot import Autopilot
from .disk_placement import DiskPlacement
from .failure_detector import FailureDetector
from .handovers import ForcedDrains, HandoverDeadline
from .identity import Identity
from .lifecycle import JoinStage, Lifecycle
from .loss_reports import LossReports
from .quorum import NextVoters, QuorumStatus, split_brain_proposals
from .rebalance import Rebalancer
from .replica_health import ReplicaHealth
from .resumption import Resumption
from .room_check import RoomCheck, RoomStage

TICK_S = 0.02  # between ticks while anything is pending
CALM_S = 0.15  # between ticks otherwise
# If the control loop pauses for longer than this, the excess does not count toward timeouts.
LONG_TURN_S = 2 * CALM_S
REST_S = 2.0  # on a healthy node, ticks skip most checks for this long, or until an event
REMEDIES = {  # of the counters whose growth is logged
    "dropped_too_large": "increase --cold, or reduce --shards",
    "rows_damaged": "check the disk; values that no other node has are lost",
    "parts_lost": "check the disk; large values that no other node has are lost",
}


class Coordinator:
    """Routes events to the control plane's components, and collects their proposals and actions.

    In all methods ``now`` is the monotonic clock and ``wall`` the wall clock, in seconds.

    Args:
        process_id: A string unique to this process.
        new_id: Returns a unique command id.
        jitter: Returns a random number from 0 to 1.
        saved: The map that the node starts with (`identity.plan_start`).
        room: DUE to check, before joining, that the disks have room for this node's weight. The
            caller must then carry out `AskStatuses`.
    """

    def __init__(
        self,
        settings: NodeSettings,
        process_id: str,
        new_id: Callable[[], str],
        jitter: Callable[[], float],
        now: float,
        saved: MapState = NO_STATE,
        hash_secret: bytes = b"",
        room: RoomStage = RoomStage.PASSED,
    ) -> None:
        self._settings = settings
        self._jitter = jitter
        # The last applied state. The version of its map never falls.
        self._state = MapState()
        self._quorum = QuorumStatus(
            process_id, settings.joins_through, now, settings.join, is_on_etcd=bool(settings.map)
        )
        self.counters: Counter[str] = Counter()
        self._lifecycle = Lifecycle(settings, process_id, self.counters, now, hash_secret)
        self._identity = Identity(settings, process_id, saved.map, now)
        self._room = RoomCheck(settings, room)
        self._resumption = Resumption(settings)
        # The shard's last periodic report.
        self._turn = ShardTurn(now, frozenset())
        self._tiers = TierFailover(settings.id, settings.recovery)
        self._detector = FailureDetector(settings.detector, settings.id)
        self._replicas = ReplicaHealth(settings.id)
        self._placement = DiskPlacement()
        self._losses = LossReports(settings.id)
        self._rebalance = Rebalancer(settings.id)
        self._forced_drains = ForcedDrains()
        # By member, its last reported counter of copying progress.
        self._progress: dict[str, int] = {}
        self._next_voters = NextVoters(settings.id)
        self._autopilot = Autopilot(settings)
        self._proposer = Proposer(new_id)
        self._admin = AdminRequests()
        self._serving = ServingChanged(serving=False, reason="starting", map_version=0)
        # Whether nothing is pending, so that ticks come only every CALM_S.
        self._is_calm = False
        # Until when ticks skip most checks. An event that may need an action resets it to 0.
        self._rests_until = 0.0
        self._ran_at = now
        # What the shard was last told, so that only changes are sent. None forces a resend.
        self._sent_withhold: Withhold | None = None
        self._sent_report: ConsensusReport | None = None
        self._differed_at = -1  # the last version at which a peer had another map
        self._stats: ShardStats | None = None
        # The actions collected for the result of the next `handle` or `tick`.
        self._actions: list[Action] = []
        if saved.map.members:
            self._applied(saved, now)

    # --- state ----------------------------------------------------------------------------------

    @property
    def state(self) -> MapState:
        return self._state

    @property
    def is_stopping(self) -> bool:
        return self._lifecycle.is_stopping

    @property
    def weight(self) -> float:
        """The weight with which this node joins, which determines its share of the keys."""
        return self._lifecycle.weight

    def view(self) -> NodeView:
        """Return a snapshot of this node's state for the HTTP port."""
        return NodeView(
            node=self._settings.id,
            ready=self._quorum.is_caught_up and self._lifecycle.stage is JoinStage.JOINED,
            serving=self._serving.serving,
            serving_reason=self._serving.reason,
            awaits_disk=self._serving.awaits_disk,
            map=self._state.map,
            leader_status=self._consensus_report(),
            stats=self._stats,
            counters=(*sorted(self.counters.items()), *self._quorum.counters()),
            events=self._state.events,
            is_in_minority=self._serving.is_in_minority,
            handoff_s=self._serving.handoff_s,
            settings=self._settings,
        )

    def _consensus_report(self) -> ConsensusReport:
        """Return the control plane's part of this node's status.

        It covers the quorum, the tiers that stay out until an operator restores them, and nodes of
        other clusters at members' addresses.
        """
        report = self._quorum.report(self.counters["digest_mismatches"])
        obstacle = self._next_voters.obstacle(self._state.map) or self._autopilot.obstacle
        latched = self._tiers.prober.latched
        strangers = self._identity.strangers
        if not (obstacle or latched or strangers):  # `replace` is slow
            return report
        return replace(
            report,
            note=obstacle or report.note,
            cannot_vote_yet=bool(obstacle),
            latched=latched,
            strangers=strangers,
        )

    # --- events ---------------------------------------------------------------------------------

    def handle(self, event: ControlEvent, now: float, wall: float) -> list[Action]:
        """Pass an event to the components that need it, and return the resulting actions.

        Pings, shard turns and peers' latencies are frequent, so they are only recorded. Any other
        event is followed by a `tick`.
        """
        self._discount_pause(now)
        if isinstance(event, PingReceived):  # frequent, and needs no action at once
            self._ping_received(event)
            return self._take_actions()
        if not isinstance(event, ShardTurn) or event.is_news:
            self._rests_until = 0.0
        if isinstance(event, ShardTurn):
            self._stalled(self._detector.shard_turned(event), "shard")
            self._turn = event
            self._replicas.shard_turned(event)
            self._lifecycle.shard_turned(event, now)
            mine = self._lifecycle.incarnation
            self._rebalance.note(self._settings.id, mine, event.version, event.fully_synced)
            self._note_copying(self._settings.id, event, now)
            if not self._quorum.is_voting:
                self._actions += map(Suspect, sorted(event.unreachable))
            return self._take_actions()
        if isinstance(event, TierTripped | RecoveryAttempted | DrainDone | ServingChanged):
            self._actions.append(_log_line(event))
        match event:
            case Applied(state) if are_different_clusters(
                state.map.founded, self._state.map.founded
            ):
                self._actions += self._lifecycle.superseded("the voters", now)
            case Superseded(voters):
                self._actions += self._lifecycle.superseded(", ".join(voters), now)
            case Applied(state):
                self._applied(state, now)
            case ClusterHeard():
                is_voting = self._quorum.is_voting
                self._actions += self._identity.heard(event, self._state.map, is_voting)
            case BarrierDone():
                self._barrier_done(event, now)
            case StatusesHeard():
                self._judge_room(event, now)
            case LearnerStatus():
                self._next_voters.reached = event
            case TierTripped():
                self._tiers.tripped(event, now)
            case RecoveryAttempted():
                self.counters[f"{event.strategy}_{'done' if event.ok else 'not_done'}"] += 1
            case Probed():
                self._tiers.probed(event, now, self._jitter())
                self._answer(self._admin.probed(event))
            case ProbeDenied():
                self._tiers.denied(event, now)
                self._answer(self._admin.denied(event, now))
            case AdminRequested():
                self._admin_requested(event, now)
            case DrainDone():
                self._tiers.drained(event)
            case ColdAwaited(until):
                self._lifecycle.awaits_cold_until = until
            case ColdReady():
                self._lifecycle.cold = event
            case MissedChangesFound():
                self._lifecycle.missed_changes = event
            case ShardStats():
                self._log_dropped(event)
                self._log_slow_disk(event)
                self._stats = event
                self._tiers.stats(event, now)
            case ServingChanged():
                self._serving = event
            case StoreClosed():
                self._turn = replace(self._turn, lost=event.losses)
                self._actions += self._lifecycle.store_closed(event, self._quorum.has_quorum, now)
            case ShardStopped(error):
                self._actions += self._lifecycle.shard_stopped(error, now)
            case StopRequested():
                self._log_last_copies()
                self._lifecycle.is_signalled = True
                self._actions += self._lifecycle.stop(now)
            case _:
                self._actions += self._quorum.handle(event, self._state, now)
        return self.tick(now, wall)

    def _judge_room(self, heard: StatusesHeard, now: float) -> None:
        """Check that the members' disks have room if this node takes its share of the keys.

        If not, a new node exits, and an existing member keeps its previous share (weight).
        """
        self._actions += self._room.judge(heard.statuses, self._state.map)
        self._lifecycle.weight = self._room.weight
        if self._room.stage is RoomStage.REFUSED:
            self._actions += self._lifecycle.end(self._room.refusal, now, "join_refused")

    def _barrier_done(self, done: BarrierDone, now: float) -> None:
        """Pass on the result of a barrier: a no-op commit that proves the tier map to be current.

        Both `Identity` and `QuorumStatus` request barriers, so both get the result.
        """
        self._actions += self._identity.barrier_done(done, self._state.map)
        self._actions += self._quorum.handle(done, self._state, now)

    def _applied(self, state: MapState, now: float, is_ours: bool = False) -> None:
        """Adopt a newly committed tier map, pass it to the shard, and react to its changes.

        The components and operators whose commands were decided get their results. For ``is_ours``,
        see `UseVoters`.
        """
        if state.map.version < self._state.map.version:
            return  # a recovering Raft worker replays maps that the feed has delivered
        before = self._state.map
        self._state = state
        for decision in self._proposer.applied(state, now):
            self._tiers.decided(decision.command, decision.outcome)
            self._losses.decided(decision.command, now)
            self._log(
                "info",
                "decided",
                subject=decision.subject,
                outcome=decision.outcome.code,
                reason=decision.outcome.reason,
                version=decision.outcome.version,
            )
        self._answer(self._admin.applied(state))
        self._actions.append(TellShard(UseMap(state)))
        if state.map.version == before.version:
            return
        self._identity.use_map(state.map)
        self._use_voters(before, state, is_ours)
        lifecycle = self._lifecycle
        quorum = self._quorum
        was_joined = lifecycle.stage is JoinStage.JOINED
        has_lost_split_brain = bool(quorum.lost_split_brain_in)
        self._actions += lifecycle.use_map(
            state.map, now, quorum.is_caught_up, has_lost_split_brain
        )
        if lifecycle.stage is JoinStage.JOINED and not was_joined:
            quorum.note_commit(now)

    def _use_voters(self, before: TierMap, state: MapState, is_ours: bool) -> None:
        """Start or stop voting if the map has changed the voters.

        The map decides who votes, and overrides this node's flags and its Raft directory.
        """
        new = state.map
        has_vote = self._settings.id in dict(new.raft_voters)
        is_next = new.voters_since != before.voters_since
        if is_next or (new.raft_voters and has_vote != self._quorum.is_voter):
            self._quorum.use_role(has_vote)
        is_asked = new.voter_change.since != before.voter_change.since
        if is_next or is_asked or new.raft_voters != before.raft_voters:
            self._actions.append(UseVoters(state, is_ours))

    def _log_dropped(self, stats: ShardStats) -> None:
        """Warn the operator that entries are being dropped as too large, or as damaged.

        To spare the log, warn at the first entry, and then each time that their number doubles.
        """
        before = dict(self._stats.counters if self._stats else ())
        for name, count in stats.counters:
            if name in REMEDIES and count.bit_length() > before.get(name, 0).bit_length():
                self._log("warning", name, entries=count, remedy=REMEDIES[name])

    @property
    def _slow_disk(self) -> SlowDiskReport | None:
        return self._stats.slow_disk if self._stats else None

    def _log_slow_disk(self, stats: ShardStats) -> None:
        """Warn the operator when the disk turns out to be slow, and when its fate changes."""
        report = stats.slow_disk
        before = self._slow_disk
        if report is None or (before is not None and before.stays_because == report.stays_because):
            return
        self._log(
            "warning",
            "tier_slow",
            tier=Tier.COLD,
            goes=report.stays_because is None,
            stays_because=report.stays_because or "",
            evidence=dict(evidence_of_slowness(report)),
        )

    def _log_last_copies(self) -> None:
        """Warn the operator if this node is told to stop while it has the only copies of values.

        A drain could be refused, but a signal cannot. A node that is the only member, or stops with
        its whole cluster, comes back with its disk and loses nothing.
        """
        count = dict(self._stats.counters if self._stats else ()).get("last_copies", 0)
        if count and not self.is_stopping and self._rebalance.has_to_hand_over(self._state.map):
            effect = "those for which no other node has room miss until this one is back"
            self._log("warning", "stops_with_last_copies", values=count, effect=effect)

    def _note_copying(self, node: str, report: ShardTurn | PingReceived, now: float) -> None:
        """Record what a member has yet to copy to others; if it made progress, extend timeouts."""
        self._rebalance.sole_parts[node] = report.sole_parts
        self._rebalance.keeps_last_copies[node] = report.keeps_last_copies
        if report.progress > self._progress.get(node, 0):
            self._replicas.note_progress(now)
            for deadline in self._handover_deadlines():
                deadline.postpone(now)
        self._progress[node] = report.progress

    def _handover_deadlines(self) -> list[HandoverDeadline]:
        """Return the deadlines of this node's stop and of its drains, if those are under way."""
        return list(filter(None, (self._lifecycle.deadline, self._forced_drains.deadline)))

    def _ping_received(self, ping: PingReceived) -> None:
        """Pass a member's ping to all components that track members; compare its map with ours."""
        mine = self._state.map
        self._quorum.peer_has(ping.map_version, ping.node)
        self._rebalance.note(
            ping.node, ping.incarnation, ping.map_version, ping.fully_synced, ping.leaving
        )
        for deadline in self._handover_deadlines():
            deadline.lacking[ping.node] = ping.lacking
        self._note_copying(ping.node, ping, ping.at)
        self._resumption.ping_received(ping, self._quorum.has_quorum)
        # Without a quorum no member counts as behind: it could not be marked DOWN, and this node
        # may need its grants.
        is_behind = self._quorum.has_quorum and ping.map_version < mine.version
        self._detector.ping_received(ping, is_behind)
        if ping.map_version > mine.version or ping.leaving:
            self._rests_until = 0.0
        if ping.map_version == mine.version and ping.digest != mine.digest:
            self._maps_differ(ping)

    def _maps_differ(self, ping: PingReceived) -> None:
        """Count and log, once per version, that a peer has a different map of the same version.

        That violates invariant I7.
        """
        if self._differed_at == ping.map_version:
            return
        self._differed_at = ping.map_version
        self.counters["digest_mismatches"] += 1
        self._log(
            "critical",
            "maps_differ_at_one_version",
            peer=ping.node,
            version=ping.map_version,
            mine=self._state.map.digest,
            theirs=ping.digest,
        )

    def _admin_requested(self, asked: AdminRequested, now: float) -> None:
        """Handle a request from an operator or from a member without a vote.

        Start a probe, force a reconfiguration, or answer at once. `_tick_admin` proposes any
        command that needs a commit.
        """
        answer = self._admin.begin(asked, self._state, now)
        if isinstance(answer, Tier):
            self._actions.append(TellShard(RunProbe(answer)))
        elif isinstance(answer, RecoverVoters):
            self._recover(asked.request_id, answer, now)
        elif answer is not None:
            self._answer([answer])

    def _recover(self, request_id: int, command: RecoverVoters, now: float) -> None:
        """Replace lost Raft voters by force at an operator's request; adopt the new tier map."""
        lost_s = self._quorum.quorum_lost_s(now)
        answer, state = recover(request_id, command, self._state, self._settings.id, lost_s)
        self._answer([answer])
        if state is not self._state:
            self._log("critical", "voters_recovered", by=command.by, kept=command.survivors)
            self._applied(state, now, is_ours=True)

    def _answer(self, answers: list[AdminAnswer]) -> None:
        self._actions += [TellShard(answer) for answer in answers]

    def order_lost(self) -> None:
        """Resend all orders that the shard must not miss, after its full inbox has dropped one."""
        self._sent_withhold = self._sent_report = None
        self._actions.append(TellShard(UseMap(self._state)))
        self._actions += map(TellShard, self._lifecycle.stop_orders)

    # --- decisions ------------------------------------------------------------------------------

    def tick(self, now: float, wall: float) -> list[Action]:
        """Compare what this node knows with the map, and return all actions that are due.

        Call it after new events, and `pause_s` after the last call. Proposals about other members
        and about replicas require that this node has joined and caught up, because an old map would
        lead to wrong ones.
        """
        self._discount_pause(now)
        self._watch_peers(now)
        self._actions += self._quorum.subscribe_if_behind(self._state, now)
        self._check_identity(now)
        self._hand_over(now)
        self._update_shard()
        if now < self._rests_until and self._detector.is_idle:
            return self._take_actions()
        self._quorum.compare_voters(self._state.map, now)
        jitter = self._jitter()
        map_ = self._state.map
        takes_part = self._lifecycle.takes_part
        me = map_.member(self._settings.id) if takes_part else None
        self._tiers.use_member(me, now, jitter)
        probes, proposals = self._tiers.tick(now, jitter)
        losses = self._losses.proposals(self._turn, inf if self.is_stopping else now)
        proposals += losses
        if takes_part:
            proposals += self._tiers.ledger_proposals(self._turn, map_)
            proposals += self._tiers.slow_disk_proposals(self._slow_disk)
        probes += self._admin.probes_due(now)
        self._actions += [TellShard(RunProbe(tier)) for tier in dict.fromkeys(probes)]
        is_caught_up = self._quorum.is_caught_up
        incarnation = self._lifecycle.incarnation
        if is_caught_up:
            proposals += self._resumption_proposals(now)
            self._actions += self._room.begin(map_)
        if takes_part and is_caught_up and not (map_.is_stopped or self._resumption.is_in_doubt):
            proposals += self._detector.proposals
            have_all = self._rebalance.serving_have_all(map_)
            if not self._quorum.has_quorum:
                self._replicas.without_quorum(now)
            proposals += self._replicas.proposals(
                map_, incarnation, now, self._detector.timeout_multiplier, have_all
            )
            if me is not None:
                has_all = self._replicas.has_all(me, map_)
                proposals += self._placement.proposals(map_, me, self._turn, has_all, now)
                proposals += self._forced_drains.proposals(me, map_.version, now)
            proposals += self._rebalance.proposals(map_)
            proposals += self._rebalance.hand_over_proposals(map_, self._lifecycle.may_leave(now))
            proposals += self._next_voters.proposals(map_, self._quorum.is_voting)
            proposals += self._autopilot.proposals(map_, self._next_voters.obstacle(map_), now)
        for split_brain in (self._quorum.split_brain, self._identity.rollback):
            proposals += split_brain_proposals(self._settings.id, split_brain, map_)
        may_join = self._identity.allows_join(map_, now) and not self._resumption.holds_join
        may_join = may_join and self._room.stage is RoomStage.PASSED
        own_proposals, actions = self._lifecycle.proposals(
            self._state, is_caught_up, now, wall, may_join
        )
        if not (losses and self.is_stopping and map_.is_stopped):  # else the exit would drop them
            proposals += own_proposals
        self._actions += actions
        is_starting = map_.is_stopped or self._resumption.is_in_doubt
        self._choose_tick_rate(bool(proposals) or self.is_stopping or is_starting, now)
        self._propose(proposals, now, wall)
        self._end_attempts(now)
        self._tick_admin(now)
        self._ask_barrier(now)
        self._actions += self._lifecycle.become_ready(is_caught_up, self._serving.serving, now)
        self._actions += self._lifecycle.finish(now)
        return self._take_actions()

    def _discount_pause(self, now: float) -> None:
        """Extend the timeouts by the time in which the control worker did not run.

        The machine may have been suspended. Then the shard, the disk and other members on the
        machine could not work either, and giving up on them would lose entries needlessly.
        """
        paused_s = now - self._ran_at - LONG_TURN_S
        self._ran_at = now
        if paused_s > 0:
            self._lifecycle.held_up(paused_s)
            self._resumption.held_up(paused_s)
            self._quorum.held_up(paused_s)
            for deadline in self._handover_deadlines():
                deadline.at += paused_s

    def _resumption_proposals(self, now: float) -> list[Proposal]:
        """Return the proposals that record a crash of the cluster, or resume a stopped cluster.

        Silent members are reported during a stop, too: a dead member that stayed UP would keep the
        cluster from resuming.
        """
        lifecycle = self._lifecycle
        map_ = self._state.map
        timeout_multiplier = self._detector.timeout_multiplier
        disk_of = None if lifecycle.cold is None else lifecycle.disk_of
        proposals = self._resumption.listen(
            map_, lifecycle.incarnation, disk_of, timeout_multiplier, now
        )
        if lifecycle.stage is not JoinStage.JOINED:
            return proposals
        if not self.is_stopping:
            resume, actions = self._resumption.resume(map_, timeout_multiplier, now)
            proposals += resume
            self._actions += actions
        return proposals + (self._detector.proposals if map_.is_stopped else [])

    def _choose_tick_rate(self, is_busy: bool, now: float) -> None:
        """Slow down the ticks of an idle node, to save CPU.

        With nothing pending, ticks come less often (CALM_S). If the tiers are also healthy and no
        keys are moving, ticks skip most checks (REST_S).
        """
        self._is_calm = self._lifecycle.is_ready and self._detector.is_idle and not is_busy
        me = self._state.map.member(self._settings.id)
        is_placed = not self._state.map.old_ring and not (me is not None and me.is_going)
        is_resting = is_placed and self._is_calm and self._tiers.is_well and self._admin.is_idle
        self._rests_until = now + REST_S if is_resting else 0.0

    @property
    def is_behind(self) -> bool:
        """Whether a member's ping has shown a newer map than this node has."""
        return self._quorum.is_behind(self._state.map.version)

    def pause_s(self, now: float) -> float:
        """Seconds until the next tick is due if no event arrives."""
        if not self._is_calm:
            return TICK_S
        return min(max(0.0, self._detector.next_silence() - now), CALM_S)

    def _take_actions(self) -> list[Action]:
        """Return the collected actions, and start a new list."""
        actions, self._actions = self._actions, []
        return actions

    def _watch_peers(self, now: float) -> None:
        """Run the failure detector, which also notices if this worker has stalled."""
        stalled_s = self._detector.tick(now, self._state.map, self._proposer.reports_in_flight)
        self._stalled(stalled_s, "control")

    def _stalled(self, stalled_s: float, worker: str) -> None:
        """Count and log the stall of a worker; 0 seconds means that there was none."""
        if stalled_s:
            self.counters["stalls"] += 1
            self._log("warning", "stalled", worker=worker, seconds=round(stalled_s, 3))

    def _check_identity(self, now: float) -> None:
        """Stop the node if its data directory has proved to be foreign or outdated."""
        self._actions += self._identity.tick(self._state.map, self._quorum.is_caught_up, now)
        if self._identity.refusal:
            self._actions += self._lifecycle.end(self._identity.refusal, now)

    def _hand_over(self, now: float) -> None:
        """Advance a clean stop: tell the shard when to stop serving, and when to end."""
        if self.is_stopping:
            others_lack = self._rebalance.has_to_hand_over(self._state.map)
            lost_s = self._quorum.quorum_lost_s(now)
            self._actions += self._lifecycle.hand_over(self._state.map, others_lack, lost_s, now)
            self._actions += self._lifecycle.dismiss(self._detector.withheld, lost_s, now)

    def _update_shard(self) -> None:
        """Send the shard thread any change in this node's readiness or view of the cluster.

        That includes the consensus status, and the members that must get no more leases. Call this
        before proposing commands: a member must get no lease once it is reported as unreachable.
        """
        is_ready = self._quorum.is_caught_up and self._lifecycle.stage is JoinStage.JOINED
        is_ready &= not (self._quorum.lost_split_brain_in or self._lifecycle.is_superseded)
        withhold = Withhold(self._detector.withheld, is_ready, self._detector.timeout_multiplier)
        if withhold != self._sent_withhold:
            self._sent_withhold = withhold
            self._actions.append(TellShard(withhold))
        leader_status = self._consensus_report()
        if leader_status != self._sent_report:
            self._sent_report = leader_status
            self._actions.append(TellShard(leader_status))

    def _propose(self, proposals: list[Proposal], now: float, wall: float) -> None:
        """Send the wanted commands that are due, and log each one the first time."""
        for command, is_new in self._proposer.due(proposals, now, wall):
            self._actions.append(ProposeFrame(encode_command(command)))
            if is_new:
                name = type(command).__name__
                self._log("info", "proposed", command=name, **facts_of(command))

    def _end_attempts(self, now: float) -> None:
        """Count and log the tier failovers that have succeeded or failed since the last tick."""
        for ended in self._tiers.ended(self._state.map, now):
            ok = ended.verdict.ok
            self.counters["failovers_done" if ok else "failovers_not_done"] += 1
            self._log(
                "info" if ok else "error",
                "recovery_attempted",
                ref=str(ended.ref),
                ok=ok,
                reason=ended.verdict.reason,
                took_s=round(ended.took_s, 3),
            )

    def _tick_admin(self, now: float) -> None:
        """Propose the commands of pending admin requests, and answer those that have timed out."""
        frames, answers = self._admin.tick(self._quorum.quorum_lost_s(now), now, self._quorum.fault)
        self._actions += [ProposeFrame(frame) for frame in frames]
        self._answer(answers)

    def _ask_barrier(self, now: float) -> None:
        """Request a no-op commit if one is due, until one proves that the tier map is current."""
        if barrier_id := self._quorum.barrier_wanted(now):
            self._actions.append(AskBarrier(barrier_id))

    def _log(self, level: str, event: str, **facts: object) -> None:
        self._actions.append(log(level, event, **facts))


def _log_line(report: TierTripped | RecoveryAttempted | DrainDone | ServingChanged) -> Log:
    """Turn a report from the shard into a log line."""
    match report:
        case TierTripped(tier, generation, kind, evidence):
            return log(
                "warning",
                "tier_tripped",
                tier=tier,
                kind=kind,
                generation=generation,
                evidence=dict(evidence),
            )
        case RecoveryAttempted(tier, strategy, failure, ok, evidence):
            return log(
                "info" if ok else "error",
                "recovery_attempted",
                tier=tier,
                strategy=strategy,
                kind=failure,
                ok=ok,
                evidence=dict(evidence),
            )
        case DrainDone(tiers, moved, left):
            level = "warning" if left else "info"
            return log(level, "drain_done", tiers=", ".join(tiers), moved=moved, left_behind=left)
        case ServingChanged(serving, reason, version):
            return log(
                "info", "serving_changed", serving=serving, reason=reason, map_version=version
            )
