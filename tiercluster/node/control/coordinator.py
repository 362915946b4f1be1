"""The control plane's decisions on one node: events in, actions out. Pure and level-triggered.

It holds the last applied map, the shard's reports and the state of the consensus. At every event
and tick it compares them and returns the actions needed. No action is remembered as done: whatever
the map does not show is proposed again, so a lost proposal does no harm.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from tiercluster.node.messages import (
    AdminAnswer,
    AdminRequested,
    ColdReady,
    ConsensusReport,
    DrainDone,
    PeerLatency,
    PingReceived,
    Probed,
    ProbeDenied,
    RecoveryAttempted,
    RunProbe,
    ServingChanged,
    ShardStats,
    ShardStopped,
    ShardTurn,
    TierTripped,
    UseMap,
    Withhold,
)
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    MapState,
    RecoverVoters,
    Tier,
    TierMap,
    are_strangers,
    encode_command,
)
from tiercluster.tiermap.raft import Applied, Reached, Superseded

from .actions import (
    Action,
    AskBarrier,
    ControlEvent,
    Log,
    ProposeFrame,
    StopRequested,
    TellShard,
    UseVoters,
    decided,
)
from .admin_requests import AdminRequests, recover
from .lifecycle import JoinStage, Lifecycle, Membership
from .node_view import NodeView
from .peer_health import PeerHealth
from .proposals import Proposal, Proposer, facts_of
from .quorum import NextVoters, QuorumStatus
from .replica_health import Rebalancer, ReplicaHealth
from .slow_tiers import SlowTiers
from .tier_failover import TierFailover

TICK_S = 0.02  # between ticks while anything is pending
CALM_S = 0.15  # between ticks otherwise
REST_S = 2.0  # when all is well, only peers are watched for this long, unless an event arrives


class Coordinator:
    """``token`` is unique to this process, ``new_id`` returns unique command ids, ``jitter`` random
    numbers from 0 to 1. Times in seconds: ``now`` is monotonic, ``wall`` the wall clock."""

    def __init__(
        self,
        settings: NodeSettings,
        token: str,
        new_id: Callable[[], str],
        jitter: Callable[[], float],
        now: float,
    ) -> None:
        self._settings = settings
        self._jitter = jitter
        self._state = MapState()
        self._consensus = QuorumStatus(token, settings.follows, now, settings.join)
        self._membership = Membership(settings, token)
        self.counters: Counter[str] = Counter()
        self._lifecycle = Lifecycle(settings, self._membership, self.counters, now)
        self._tiers = TierFailover(settings.id, settings.recovery)
        self._slow = SlowTiers(settings)
        self._peers = PeerHealth(settings)
        self._copies = ReplicaHealth(settings.id)
        self._rebalance = Rebalancer(settings.id)
        self._next_voters = NextVoters(settings.id)
        self._proposals = Proposer(new_id)
        self._admin = AdminRequests()
        self._serving = ServingChanged(False, "starting", 0)
        self._is_calm = False
        self._rests_until = 0.0
        self._told_withhold: Withhold | None = None
        self._told_status: ConsensusReport | None = None
        self._stats: ShardStats | None = None
        self._actions: list[Action] = []

    # --- state ----------------------------------------------------------------------------------

    @property
    def state(self) -> MapState:
        return self._state

    @property
    def is_stopping(self) -> bool:
        return self._lifecycle.is_stopping

    def view(self) -> NodeView:
        """The state that the HTTP port shows."""
        return NodeView(
            node=self._settings.id,
            ready=self._consensus.is_caught_up and self._membership.stage is JoinStage.JOINED,
            serving=self._serving.serving,
            serving_reason=self._serving.reason,
            map=self._state.map,
            leader_status=self._known(),
            stats=self._stats,
            counters=(*sorted(self.counters.items()), *self._consensus.counters()),
            events=self._state.events,
            is_alone=self._serving.is_alone,
            settings=self._settings,
        )

    def _known(self) -> ConsensusReport:
        known = self._consensus.known(self.counters["digest_mismatches"])
        note = self._next_voters.lack(self._state.map) or known.note
        return replace(known, note=note, latched=self._tiers.prober.latched)

    # --- events ---------------------------------------------------------------------------------

    def handle(self, event: ControlEvent, now: float, wall: float) -> list[Action]:
        """The actions that follow from one event."""
        if isinstance(event, PingReceived):  # frequent, and needs no action at once
            self._peer_heard(event)
            return self._take_actions()
        if not isinstance(event, ShardTurn) or event.is_news:
            self._rests_until = 0.0
        if isinstance(event, ShardTurn):
            self._stalled(self._peers.shard_turned(event), "shard")
            self._copies.shard_turned(event)
            self._lifecycle.shard_turned(now)
            mine = self._membership.incarnation
            self._rebalance.heard(self._settings.id, mine, event.version, event.whole)
            return self._take_actions()
        if isinstance(event, PeerLatency):
            self._slow.peer(event, now)
            return self._take_actions()
        if isinstance(event, TierTripped | RecoveryAttempted | DrainDone | ServingChanged):
            self._actions.append(log_line(event))
        match event:
            case Applied(state) if are_strangers(state.map.founded, self._state.map.founded):
                self._actions += self._lifecycle.superseded("the voters", now)
            case Superseded(voters):
                self._actions += self._lifecycle.superseded(", ".join(voters), now)
            case Applied(state):
                self._applied(state, now)
            case Reached():
                self._next_voters.reached = event
            case TierTripped():
                self._tiers.tripped(event, now)
            case RecoveryAttempted():
                self.counters[f"{event.strategy}_{'done' if event.ok else 'not_done'}"] += 1
            case Probed():
                too_slow = self._slow.too_slow(event.tier, event.took_s)
                self._tiers.probed(event, now, self._jitter(), too_slow)
                self._answer(self._admin.probed(event))
            case ProbeDenied():
                self._tiers.denied(event, now)
                self._answer(self._admin.denied(event, now))
            case AdminRequested():
                self._asked(event, now)
            case DrainDone():
                self._tiers.drained(event)
            case ColdReady():
                self._lifecycle.cold = event
            case ShardStats():
                self._stats = event
                self._tiers.stats(event, now)
                self._slow.mine(event.paces, self._membership.incarnation, now)
            case ServingChanged():
                self._serving = event
            case ShardStopped(reason):
                self._actions += self._lifecycle.shard_stopped(reason, now)
            case StopRequested():
                self._actions += self._lifecycle.stop(now)
            case _:
                self._actions += self._consensus.handle(event, self._state, now)
        return self.tick(now, wall)

    def _applied(self, state: MapState, now: float, is_ours: bool = False) -> None:
        if state.map.version < self._state.map.version:
            return  # from a Raft worker that is healing: the feed is ahead of it
        before, self._state = self._state.map, state
        stage = self._membership.stage
        settled = self._proposals.applied(state, now)
        for wish in settled:
            self._tiers.settled(wish.command, wish.outcome)
            if ejected := self._slow.settled(wish.command, wish.outcome):
                self._tiers.ejected(*ejected, now)
            self._decided(
                "info",
                "decided",
                subject=wish.subject,
                outcome=wish.outcome.code,
                reason=wish.outcome.reason,
                version=wish.outcome.version,
            )
        self._answer(self._admin.applied(state))
        self._actions.append(TellShard(UseMap(state)))
        if state.map.version == before.version:
            return
        self._use_voters(before, state, is_ours)
        self._membership.use_map(state.map, now)
        if self._membership.stage is not stage:
            self._actions += self._lifecycle.stage_changed(state.map, now)

    def _use_voters(self, before: TierMap, state: MapState, is_ours: bool) -> None:
        """The map says who votes and where, whatever this node's flags or its disk say."""
        new = state.map
        has_vote = self._settings.id in dict(new.raft_voters)
        is_next = new.voters_since != before.voters_since
        if is_next or (new.raft_voters and has_vote != self._consensus.is_voter):
            self._consensus.use_role(has_vote)
        is_asked = new.voter_change.since != before.voter_change.since
        if is_next or is_asked or new.raft_voters != before.raft_voters:
            self._actions.append(UseVoters(state, is_ours))

    def _peer_heard(self, heard: PingReceived) -> None:
        self._consensus.heard_of(heard.map_version, heard.node)
        self._rebalance.heard(
            heard.node, heard.incarnation, heard.map_version, heard.whole, heard.leaving
        )
        self._lifecycle.heard(heard)
        if heard.map_version > self._state.map.version:
            self._rests_until = 0.0
        if self._peers.heard(heard, self._state.map, self._consensus.has_quorum):
            self.counters["digest_mismatches"] += 1
            self._decided(
                "critical",
                "maps_differ_at_one_version",
                peer=heard.node,
                version=heard.map_version,
                mine=self._state.map.digest,
                theirs=heard.digest,
            )

    def _asked(self, asked: AdminRequested, now: float) -> None:
        answer = self._admin.asked(asked, self._state, now)
        if isinstance(answer, Tier):
            self._actions.append(TellShard(RunProbe(answer)))
        elif isinstance(answer, RecoverVoters):
            self._recover(asked.token, answer, now)
        elif answer is not None:
            self._answer([answer])

    def _recover(self, token: int, command: RecoverVoters, now: float) -> None:
        lost_s = self._consensus.quorum_lost_s(now)
        answer, state = recover(token, command, self._state, self._settings.id, lost_s)
        self._answer([answer])
        if state is not self._state:
            self._decided("critical", "voters_recovered", by=command.by, kept=command.survivors)
            self._applied(state, now, is_ours=True)

    def _answer(self, answers: list[AdminAnswer]) -> None:
        self._actions += [TellShard(answer) for answer in answers]

    def order_lost(self) -> None:
        """The shard's inbox was full: send again what it must not miss."""
        self._told_withhold = self._told_status = None
        self._actions.append(TellShard(UseMap(self._state)))
        if self._lifecycle.stop_order is not None:
            self._actions.append(TellShard(self._lifecycle.stop_order))

    # --- decisions ------------------------------------------------------------------------------

    def tick(self, now: float, wall: float) -> list[Action]:
        """All actions due now. Call it after new events, and `pause_s` after the last call."""
        self._watch_peers(now)
        self._actions += self._consensus.follow(self._state, now)
        self._hand_over(now)
        self._tell_shard()
        if now < self._rests_until and self._peers.is_at_ease:
            return self._take_actions()
        self._consensus.compare_voters(self._state.map, now)
        jitter = self._jitter()
        map_, takes_part = self._state.map, self._lifecycle.takes_part
        self._find_slow(now)
        me = map_.member(self._settings.id) if takes_part else None
        self._tiers.use_member(me, now, jitter)
        probes, desires = self._tiers.tick(now, jitter)
        if takes_part:
            desires += [d for d in self._slow.desires(map_) if not self._tiers.is_known(d.subject)]
        probes += self._admin.probes_due(now)
        self._actions += [TellShard(RunProbe(tier)) for tier in dict.fromkeys(probes)]
        is_caught_up, incarnation = self._consensus.is_caught_up, self._membership.incarnation
        if takes_part and is_caught_up:
            desires += self._peers.desires(incarnation)
            have_all = self._rebalance.serving_have_all(map_)
            if not self._consensus.has_quorum:
                self._copies.without_quorum(now)
            desires += self._copies.desires(map_, incarnation, now, self._peers.patience, have_all)
            desires += self._rebalance.desires(map_)
            desires += self._rebalance.going_desires(map_, self.is_stopping)
            desires += self._next_voters.desires(map_, self._consensus.is_voting)
        desires += self._consensus.desires(self._settings.id, map_)
        self._lifecycle.is_given_up |= bool(self._consensus.overruled_in)
        own_desires, actions = self._lifecycle.desires(self._state, is_caught_up, now, wall)
        desires += own_desires
        self._actions += actions
        self._note_calm(bool(desires) or self.is_stopping, now)
        self._propose(desires, now, wall)
        self._end_attempts(now)
        self._tick_admin(now)
        self._ask_barrier(now)
        self._actions += self._lifecycle.become_ready(is_caught_up, self._serving.serving, now)
        self._actions += self._lifecycle.finish(now)
        return self._take_actions()

    def _note_calm(self, is_busy: bool, now: float) -> None:
        self._is_calm = self._lifecycle.is_ready and self._peers.is_at_ease and not is_busy
        me = self._state.map.member(self._settings.id)
        is_placed = not self._state.map.old_ring and not (me is not None and me.is_going)
        is_resting = is_placed and self._is_calm and self._tiers.is_well and self._admin.is_idle
        self._rests_until = now + REST_S if is_resting else 0.0

    def pause_s(self, now: float) -> float:
        """Seconds until the next tick is due if no event arrives."""
        if not self._is_calm:
            return TICK_S
        return min(max(0.0, self._peers.next_silence() - now), CALM_S)

    def _take_actions(self) -> list[Action]:
        actions, self._actions = self._actions, []
        return actions

    def _watch_peers(self, now: float) -> None:
        stalled_s = self._peers.tick(now, self._state.map, self._proposals.unsettled_reports)
        self._stalled(stalled_s, "control")

    def _stalled(self, stalled_s: float, worker: str) -> None:
        if stalled_s:
            self.counters["stalls"] += 1
            self._decided("warning", "stalled", worker=worker, seconds=round(stalled_s, 3))

    def _hand_over(self, now: float) -> None:
        if self.is_stopping:
            others_lack = self._rebalance.has_to_hand_over(self._state.map)
            others_stay = self._rebalance.others_stay(self._state.map)
            lost_s = self._consensus.quorum_lost_s(now)
            self._actions += self._lifecycle.hand_over(
                self._state.map, others_lack, others_stay, lost_s, now
            )

    def _tell_shard(self) -> None:
        """Call this before proposing: a member must get no more grants once it is reported."""
        is_ready = self._consensus.is_caught_up and self._membership.stage is JoinStage.JOINED
        is_ready &= not self._consensus.overruled_in
        withhold = Withhold(self._peers.withheld, is_ready, self._peers.patience)
        if withhold != self._told_withhold:
            self._told_withhold = withhold
            self._actions.append(TellShard(withhold))
        leader_status = self._known()
        if leader_status != self._told_status:
            self._told_status = leader_status
            self._actions.append(TellShard(leader_status))

    def _find_slow(self, now: float) -> None:
        for found in self._slow.tick(self._state.map, now):
            facts = dict(found.slow.evidence)
            self._decided(
                "warning",
                "tier_slow",
                tier=found.slow.tier,
                goes=not found.refusal,
                stays_because=found.refusal,
                evidence=facts,
            )
        self.counters["slow_tiers"] = self._slow.found
        self.counters["slow_tiers_kept"] = self._slow.refused

    def _propose(self, desires: list[Proposal], now: float, wall: float) -> None:
        for command, is_new in self._proposals.want(desires, now, wall):
            self._actions.append(ProposeFrame(encode_command(command)))
            if is_new:
                name = type(command).__name__
                self._decided("info", "proposed", command=name, **facts_of(command))

    def _end_attempts(self, now: float) -> None:
        for ended in self._tiers.ended(self._state.map, now):
            ok = ended.verdict.ok
            self.counters["failovers_done" if ok else "failovers_not_done"] += 1
            self._decided(
                "info" if ok else "error",
                "recovery_attempted",
                ref=str(ended.ref),
                ok=ok,
                reason=ended.verdict.reason,
                took_s=round(ended.took_s, 3),
            )

    def _tick_admin(self, now: float) -> None:
        frames, answers = self._admin.tick(
            self._consensus.quorum_lost_s(now), now, self._consensus.sick
        )
        self._actions += [ProposeFrame(frame) for frame in frames]
        self._answer(answers)

    def _ask_barrier(self, now: float) -> None:
        if token := self._consensus.barrier_wanted(now):
            self._actions.append(AskBarrier(token))

    def _decided(self, level: str, event: str, **facts: object) -> None:
        self._actions.append(decided(level, event, **facts))


# --- Log lines ------------------------------------------------------------------------------------
# Log lines for the shard's reports.


def log_line(report: TierTripped | RecoveryAttempted | DrainDone | ServingChanged) -> Log:
    match report:
        case TierTripped():
            level, event = "warning", "tier_tripped"
            facts: dict[str, object] = {
                "tier": report.tier,
                "kind": report.kind,
                "generation": report.generation,
                "evidence": dict(report.evidence),
            }
        case RecoveryAttempted():
            level, event = "info" if report.ok else "error", "recovery_attempted"
            facts = {
                "tier": report.tier,
                "strategy": report.strategy,
                "kind": report.kind,
                "ok": report.ok,
                "evidence": dict(report.evidence),
            }
        case DrainDone():
            level, event = "warning" if report.left_behind else "info", "drain_done"
            facts = {
                "tiers": ", ".join(report.tiers),
                "moved": report.moved,
                "left_behind": report.left_behind,
            }
        case ServingChanged():
            level, event = "info", "serving_changed"
            facts = {
                "serving": report.serving,
                "reason": report.reason,
                "map_version": report.map_version,
            }
    return Log(level, event, tuple(facts.items()))
