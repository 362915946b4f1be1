"""Passes events to the components that decide which tier map commands this node proposes.

The coordinator holds the last applied map, the shard's reports and the state of the consensus. At
every event and tick it compares the three and returns the actions needed. No action is remembered
as done: whatever the map does not show is proposed again, so a lost proposal does no harm.

Each question is answered by one module, which returns the `Proposal`s that it wants committed:

    quorum              is there a leader, and has this node caught up with it?
    identity            is this node's cluster the one that the other members expect?
    room_check          do the valuable entries fit the disks with this node's weight?
    lifecycle           does this process join (`joining`), stop (`stopping`) or exit?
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
from .admin_requests import AdminRequests, force_recovery
from .autopilot import Autopilot
from .disk_placement import DiskPlacement
from .failure_detector import FailureDetector
from .handovers import ForcedDrains, HandoverDeadline
from .identity import Identity
from .lifecycle import Lifecycle
from .loss_reports import LossReports
from .quorum import NextVoters, QuorumStatus, split_brain_proposals
from .rebalance import Rebalancer
from .replica_health import ReplicaHealth
from .resumption import Resumption
from .room_check import RoomCheck, RoomStage

TICK_S = 0.02  # between ticks while anything is pending
IDLE_TICK_S = 0.15  # between ticks otherwise
# If the control loop pauses for longer than this, the excess does not count toward timeouts.
MAX_NORMAL_PAUSE_S = 2 * IDLE_TICK_S
SKIP_CHECKS_S = 2.0  # on a healthy node, ticks skip most checks for this long, or until an event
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
        self._state = MapState()  # The last applied state. The version of its map never falls.
        self.counters: Counter[str] = Counter()

        # The components that decide about this node's membership.
        self._quorum = QuorumStatus(
            process_id,
            join=settings.joins_through,
            now=now,
            seed=settings.join,
            is_on_etcd=bool(settings.map),
        )
        self._lifecycle = Lifecycle(settings, process_id, self.counters, now, hash_secret)
        self._identity = Identity(settings, process_id, saved.map, now)
        self._room = RoomCheck(settings, room)
        self._resumption = Resumption(settings)
        self._next_voters = NextVoters(settings.id)
        self._autopilot = Autopilot(settings)

        # The components that decide about failures, and about where data is stored.
        self._tiers = TierFailover(settings.id, settings.recovery)
        self._detector = FailureDetector(settings.detector, settings.id)
        self._replicas = ReplicaHealth(settings.id)
        self._placement = DiskPlacement()
        self._losses = LossReports(settings.id)
        self._rebalance = Rebalancer(settings.id)
        self._forced_drains = ForcedDrains()

        # Commands that wait for their outcome.
        self._proposer = Proposer(new_id)
        self._admin = AdminRequests()

        # The latest reports from the shard and from other members.
        self._shard_report = ShardTurn(now, frozenset())
        self._serving = ServingChanged(serving=False, reason="starting", map_version=0)
        self._stats: ShardStats | None = None
        self._copy_progress: dict[str, int] = {}  # a rising counter for each member
        self._last_mismatched_version: int | None = None  # at which a peer had a different map

        # While the node is idle, ticks come only every IDLE_TICK_S, and may skip most checks.
        self._is_idle = False
        self._skip_checks_until: float | None = None
        self._last_ran_at = now

        # What the shard was last told, so that only changes are sent. None forces a resend.
        self._sent_lease_order: Withhold | None = None
        self._sent_report: ConsensusReport | None = None

        # The actions collected for the result of the next `handle` or `tick`.
        self._actions: list[Action] = []
        if saved.map.members:
            self._adopt_state(saved, now)

    # --- state ----------------------------------------------------------------------------------

    @property
    def state(self) -> MapState:
        return self._state

    @property
    def is_stopping(self) -> bool:
        return self._lifecycle.stopping.is_stopping

    @property
    def weight(self) -> float:
        """The weight with which this node joins, which determines its share of the keys."""
        return self._lifecycle.joining.weight

    def view(self) -> NodeView:
        """Return a snapshot of this node's state for the HTTP port."""
        return NodeView(
            node=self._settings.id,
            ready=self._quorum.is_caught_up and self._lifecycle.is_joined,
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
        """Return what `tiercluster status` shows about this node's part in the consensus.

        The report also carries two warnings: about tiers that only an operator can bring back, and
        about members at whose address a different cluster answers.
        """
        report = self._quorum.report(map_mismatches=self.counters["digest_mismatches"])
        why_cannot_vote = self._next_voters.obstacle(self._state.map) or self._autopilot.obstacle
        tiers_awaiting_operator = self._tiers.prober.latched
        members_with_taken_address = self._identity.strangers

        # Usually there is nothing to add, and `replace` is too slow to call at every tick.
        if not (why_cannot_vote or tiers_awaiting_operator or members_with_taken_address):
            return report

        return replace(
            report,
            note=why_cannot_vote or report.note,
            cannot_vote_yet=bool(why_cannot_vote),
            latched=tiers_awaiting_operator,
            strangers=members_with_taken_address,
        )

    # --- events ---------------------------------------------------------------------------------

    def handle(self, event: ControlEvent, now: float, wall: float) -> list[Action]:
        """Pass an event to the components that need it, and return the resulting actions."""
        self._extend_timeouts_after_pause(now)

        # Pings and the shard's periodic reports are frequent, so they are only recorded.
        if isinstance(event, PingReceived):
            self._on_ping(event)
            return self._take_actions()
        if isinstance(event, ShardTurn):
            self._on_shard_report(event, now)
            return self._take_actions()

        # Any other event may need a reaction, so it is followed by a run of all checks.
        self._stop_skipping_checks()
        if isinstance(event, TierTripped | RecoveryAttempted | DrainDone | ServingChanged):
            self._actions.append(_make_log_line(event))
        self._dispatch(event, now)
        return self.tick(now, wall)

    def _on_shard_report(self, report: ShardTurn, now: float) -> None:
        """Pass on a periodic report from the shard, this node's thread that serves requests.

        The report says how far the node has got with copying entries, and which members it cannot
        reach. Its arrival also shows that the shard is not hung.
        """
        self._shard_report = report
        if report.is_news:  # It differs from the previous report.
            self._stop_skipping_checks()

        stalled_s = self._detector.record_shard_report(report)
        self._log_stall(stalled_s, worker="shard")

        node = self._settings.id
        self._replicas.record_shard_report(report)
        self._lifecycle.record_shard_report(report, now)
        self._rebalance.record_sync_state(
            node, self._lifecycle.joining.incarnation, report.version, report.fully_synced
        )
        self._record_copy_progress(node, report, now)

        # A node that is not voting gets its maps from a peer. Name the unreachable members, so that
        # it switches to another peer if its current one is among them.
        if not self._quorum.is_voting:
            self._actions += [Suspect(member_id) for member_id in sorted(report.unreachable)]

    def _stop_skipping_checks(self) -> None:
        """Make the next tick run all checks, even if this node has been idle."""
        self._skip_checks_until = None

    def _dispatch(self, event: ControlEvent, now: float) -> None:
        """Pass an event to the component that is responsible for it."""
        match event:
            # Events from the consensus and from other members.
            case Applied(state):
                if are_different_clusters(state.map.cluster_id, self._state.map.cluster_id):
                    self._actions += self._lifecycle.exit_as_superseded("the voters", now)
                else:
                    self._adopt_state(state, now)
            case Superseded(voters):
                self._actions += self._lifecycle.exit_as_superseded(", ".join(voters), now)
            case ClusterHeard():
                is_voting = self._quorum.is_voting
                self._actions += self._identity.on_cluster_info(event, self._state.map, is_voting)
            case BarrierDone():
                # Both of these components request barriers.
                self._actions += self._identity.on_barrier_done(event, self._state.map)
                self._actions += self._quorum.handle(event, self._state, now)
            case StatusesHeard():
                self._check_disk_room(event, now)
            case LearnerStatus():
                self._next_voters.learner_status = event

            # Events about this node's tiers.
            case TierTripped():
                self._tiers.on_breaker_opened(event, now)
            case RecoveryAttempted():
                result = "done" if event.ok else "not_done"
                self.counters[f"{event.strategy}_{result}"] += 1
            case Probed():
                self._tiers.record_probe_result(event, now, self._jitter())
                self._send_answers(self._admin.answer_probe_requests(event))
            case ProbeDenied():
                self._tiers.postpone_probe(event, now)
                self._send_answers(self._admin.reschedule_denied_probe(event, now))
            case DrainDone():
                self._tiers.drained(event)
            case ShardStats():
                self._warn_about_dropped_entries(event)
                self._warn_about_slow_disk(event)
                self._stats = event
                self._tiers.stats(event, now)

            # Events about this node's start and stop.
            case ColdAwaited(until):
                self._lifecycle.joining.wait_for_disk_until = until
            case ColdReady():
                self._lifecycle.joining.disk_report = event
                self._identity.map_of_disk_values = event.values_map
            case MissedChangesFound():
                self._lifecycle.joining.missed_changes = event
            case ServingChanged():
                self._serving = event
            case StoreClosed():
                self._shard_report = replace(
                    self._shard_report, lost=event.losses, has_ledger=event.has_ledger
                )
                self._actions += self._lifecycle.stopping.on_store_closed(
                    event, self._quorum.has_quorum, now
                )
            case ShardStopped(error):
                self._actions += self._lifecycle.stopping.on_shard_stopped(error, now)
            case StopRequested():
                self._warn_about_last_copies()
                self._lifecycle.stopping.is_signalled = True
                self._actions += self._lifecycle.stopping.stop(now)

            case AdminRequested():
                self._on_admin_request(event, now)
            case _:
                self._actions += self._quorum.handle(event, self._state, now)

    def _check_disk_room(self, event: StatusesHeard, now: float) -> None:
        """Check that the members' disks have room if this node takes its share of the keys.

        If not, a new node exits, and an existing member keeps its previous share (weight).
        """
        self._actions += self._room.judge_weight(event.statuses, self._state.map)
        self._lifecycle.joining.weight = self._room.weight

        refusal = self._room.refusal
        if refusal is not None:
            self._actions += self._lifecycle.exit_with_error(refusal, now, event="join_refused")

    def _adopt_state(self, state: MapState, now: float, is_forced_by_us: bool = False) -> None:
        """Adopt the state that results from a committed command, and react to its tier map.

        ``is_forced_by_us`` is True if this process made the map, by replacing lost voters by force.
        """
        old_map = self._state.map
        if state.map.version < old_map.version:
            # Our Raft worker is replaying its log, and a peer has sent us newer maps meanwhile.
            return

        self._state = state

        # Pass the outcomes of this node's committed commands to the components that proposed them,
        # to the log, and to waiting operators.
        for decision in self._proposer.pop_decided(state, now):
            self._tiers.record_outcome(decision.command, decision.outcome)
            self._losses.record_outcome(decision.command, now)
            self._log(
                "info",
                "decided",
                subject=decision.subject,
                outcome=decision.outcome.code,
                reason=decision.outcome.reason,
                version=decision.outcome.version,
            )
        self._send_answers(self._admin.answer_decided_commands(state))

        self._actions.append(TellShard(UseMap(state)))
        if state.map.version == old_map.version:
            return  # The command has not changed the map.

        self._identity.use_map(state.map)

        new_map = state.map
        have_voters_changed = new_map.voters_since != old_map.voters_since

        # Start or stop voting in Raft. The map decides who votes: it overrides this node's command
        # line, and its files on disk.
        should_vote = self._settings.id in new_map.voter_ids
        are_voters_known = bool(new_map.voter_ids)
        has_wrong_role = are_voters_known and should_vote != self._quorum.is_voter
        if have_voters_changed or has_wrong_role:
            self._quorum.use_role(should_vote)

        # The Raft worker must also hear of new addresses, and of a change that is being prepared.
        have_addresses_changed = new_map.raft_voters != old_map.raft_voters
        is_pending_change_different = new_map.voter_change.since != old_map.voter_change.since
        if have_voters_changed or have_addresses_changed or is_pending_change_different:
            self._actions.append(UseVoters(state, is_forced_by_us=is_forced_by_us))

        # Update whether this process is a member of the cluster.
        was_joined = self._lifecycle.is_joined
        self._actions += self._lifecycle.use_map(
            new_map,
            now,
            is_caught_up=self._quorum.is_caught_up,
            were_voters_replaced_without_us=self._quorum.missed_recovery_version is not None,
        )

        # The commit of this node's own join proves that there is a quorum.
        is_joined = self._lifecycle.is_joined
        if is_joined and not was_joined:
            self._quorum.note_commit(now)

    def _warn_about_dropped_entries(self, stats: ShardStats) -> None:
        """Warn the operator that entries are being dropped as too large, or as damaged.

        To spare the log, warn at the first entry, and then each time that their number doubles.
        """
        previous_counts = self._shard_counters
        for name, count in stats.counters:
            if name not in REMEDIES:
                continue

            previous_count = previous_counts.get(name, 0)
            has_reached_next_power_of_two = count.bit_length() > previous_count.bit_length()
            if has_reached_next_power_of_two:
                self._log("warning", name, entries=count, remedy=REMEDIES[name])

    @property
    def _shard_counters(self) -> dict[str, int]:
        """The counters in the shard's latest statistics, by name."""
        if self._stats is None:
            return {}
        return dict(self._stats.counters)

    @property
    def _slow_disk(self) -> SlowDiskReport | None:
        return self._stats.slow_disk if self._stats else None

    def _warn_about_slow_disk(self, stats: ShardStats) -> None:
        """Warn that the disk is slow, and again if the decision to keep it in service changes."""
        report = stats.slow_disk
        if report is None:
            return
        reason_to_keep_disk = report.stays_because

        previous_report = self._slow_disk
        if previous_report is not None and previous_report.stays_because == reason_to_keep_disk:
            return  # We have given this warning already.

        will_be_taken_out = reason_to_keep_disk is None
        self._log(
            "warning",
            "tier_slow",
            tier=Tier.COLD,
            goes=will_be_taken_out,
            stays_because=reason_to_keep_disk or "",
            evidence=dict(evidence_of_slowness(report)),
            remedy="check the disk with `iostat -x 1` and `dmesg`, and replace it if it is failing",
        )

    def _warn_about_last_copies(self) -> None:
        """Warn the operator if this node is told to stop while it has the only copies of values.

        A drain could be refused, but a signal cannot. A node that is the only member, or stops with
        its whole cluster, comes back with its disk and loses nothing.
        """
        last_copies = self._shard_counters.get("last_copies", 0)
        if last_copies == 0 or self.is_stopping:
            return

        if self._rebalance.has_to_hand_over(self._state.map):
            effect = (
                "values for which no other node has room are cache misses until this node is back"
            )
            self._log("warning", "stops_with_last_copies", values=last_copies, effect=effect)

    def _record_copy_progress(
        self, node: str, report: ShardTurn | PingReceived, now: float
    ) -> None:
        """Record what a member has yet to copy to others; if it made progress, extend timeouts."""
        self._rebalance.uncopied_parts[node] = report.sole_parts
        self._rebalance.keeps_last_copies[node] = report.keeps_last_copies

        has_made_progress = report.progress > self._copy_progress.get(node, 0)
        self._copy_progress[node] = report.progress
        if has_made_progress:
            self._replicas.note_progress(now)
            for deadline in self._handover_deadlines():
                deadline.postpone(now)

    def _handover_deadlines(self) -> list[HandoverDeadline]:
        """Return the deadlines of this node's stop and of its drains, if those are under way."""
        deadlines = (self._lifecycle.stopping.deadline, self._forced_drains.deadline)
        return [deadline for deadline in deadlines if deadline is not None]

    def _on_ping(self, ping: PingReceived) -> None:
        """Record what another member's ping says: that it is alive, its progress and its map."""
        our_map = self._state.map
        has_quorum = self._quorum.has_quorum
        self._quorum.record_peer_version(ping.map_version, ping.node)

        # Record how far the member has got with copying entries.
        self._rebalance.record_sync_state(
            ping.node,
            ping.incarnation,
            ping.map_version,
            is_fully_synced=ping.fully_synced,
            is_leaving=ping.leaving,
        )
        for deadline in self._handover_deadlines():
            deadline.missing_slots[ping.node] = ping.lacking
        self._record_copy_progress(ping.node, ping, ping.at)

        self._resumption.ping_received(ping, has_quorum)

        # A member that stays behind our map is soon treated as dead, but only while there is a
        # quorum. Without one, nobody can be marked DOWN, and we may need leases from that member.
        is_member_behind = has_quorum and ping.map_version < our_map.version
        self._detector.ping_received(ping, is_member_behind)

        # An idle node skips most periodic checks, but must react to a newer map or an exit.
        is_member_ahead = ping.map_version > our_map.version
        if is_member_ahead or ping.leaving:
            self._stop_skipping_checks()

        if ping.map_version == our_map.version and ping.digest != our_map.digest:
            self._report_map_mismatch(ping)

    def _report_map_mismatch(self, ping: PingReceived) -> None:
        """Count and log, once per version, that a peer has a different map of the same version.

        That should never happen: a version must identify exactly one map.
        """
        if self._last_mismatched_version == ping.map_version:
            return
        self._last_mismatched_version = ping.map_version

        self.counters["digest_mismatches"] += 1
        self._log(
            "critical",
            "maps_differ_at_one_version",
            peer=ping.node,
            version=ping.map_version,
            mine=self._state.map.digest,
            theirs=ping.digest,
            effect="this node and its peer disagree about the state of the cluster",
            remedy="save the logs and the raft directories of all nodes, and report this as a bug",
        )

    def _on_admin_request(self, event: AdminRequested, now: float) -> None:
        """Handle a request from an operator, or from a member that has no vote of its own."""
        next_step = self._admin.begin(event, self._state, now)
        match next_step:
            case Tier():
                self._actions.append(TellShard(RunProbe(next_step)))
            case RecoverVoters():
                self._force_voter_recovery(event.request_id, next_step, now)
            case AdminAnswer():
                self._send_answers([next_step])
            case None:
                pass  # The command was queued, and the next tick proposes it.

    def _force_voter_recovery(self, request_id: int, command: RecoverVoters, now: float) -> None:
        """Replace lost Raft voters by force at an operator's request; adopt the new tier map."""
        answer, new_state = force_recovery(
            request_id,
            command,
            self._state,
            node=self._settings.id,
            quorum_lost_s=self._quorum.quorum_lost_s(now),
        )
        self._send_answers([answer])

        has_succeeded = new_state is not self._state
        if has_succeeded:
            self._log(
                "critical",
                "voters_recovered",
                by=command.by,
                kept=command.survivors,
                effect="`tiercluster voter recover` has made this node the only voter",
                remedy="add voters again with `tiercluster voter add`",
            )
            self._adopt_state(new_state, now, is_forced_by_us=True)

    def _send_answers(self, answers: list[AdminAnswer]) -> None:
        self._actions += [TellShard(answer) for answer in answers]

    def resend_essential_orders(self) -> None:
        """Resend all orders that the shard must not miss, after its full inbox has dropped one."""
        # Forgetting what was sent makes the next tick send these two again.
        self._sent_lease_order = None
        self._sent_report = None

        self._actions.append(TellShard(UseMap(self._state)))
        self._actions += [TellShard(order) for order in self._lifecycle.stopping.stop_orders]

    # --- decisions ------------------------------------------------------------------------------

    def tick(self, now: float, wall: float) -> list[Action]:
        """Compare what this node knows with the tier map, and return all actions that are due.

        Call it after new events, and `pause_s` seconds after the last call.
        """
        # The checks up to `_update_shard` run at every tick, even on an idle node.
        self._extend_timeouts_after_pause(now)

        # The failure detector also notices if this worker has stalled.
        stalled_s = self._detector.tick(now, self._state.map, self._proposer.reports_in_flight)
        self._log_stall(stalled_s, worker="control")

        self._actions += self._quorum.subscribe_if_behind(self._state, now)

        # Stop the node if its data directory has proved to be foreign or outdated.
        self._actions += self._identity.tick(self._state.map, self._quorum.is_caught_up, now)
        if self._identity.refusal is not None:
            self._actions += self._lifecycle.exit_with_error(self._identity.refusal, now)

        self._advance_clean_stop(now)
        self._update_shard()

        # While all is well, the remaining checks run only now and then, to save CPU.
        may_skip_checks = self._skip_checks_until is not None and now < self._skip_checks_until
        if may_skip_checks and self._detector.is_idle:
            return self._take_actions()

        # Find the changes to the map that this node wants.
        self._quorum.compare_voters(self._state.map, now)
        proposals = self._collect_proposals(now, wall)
        is_busy = bool(proposals) or self.is_stopping or self._may_cluster_be_stopped

        # To save CPU, an idle node sleeps longer between two ticks.
        self._is_idle = self._lifecycle.is_ready and self._detector.is_idle and not is_busy

        # If its storage and operators need no attention either, the ticks skip most checks.
        if self._is_idle and self._is_storage_quiet() and self._admin.is_idle:
            self._skip_checks_until = now + SKIP_CHECKS_S
        else:
            self._skip_checks_until = None

        self._propose(proposals, now, wall)
        self._log_finished_failovers(now)

        # Propose the commands of pending admin requests, and answer those that have timed out.
        quorum_lost_s = self._quorum.quorum_lost_s(now)
        frames, answers = self._admin.tick(quorum_lost_s, now, self._quorum.raft_problem)
        self._actions += [ProposeFrame(frame) for frame in frames]
        self._send_answers(answers)

        # Request barriers until this node has caught up.
        barrier_id = self._quorum.next_barrier_id(now)
        if barrier_id is not None:
            self._actions.append(AskBarrier(barrier_id))

        # Advance this process's start and exit.
        self._actions += self._lifecycle.become_ready(
            is_caught_up=self._quorum.is_caught_up, is_serving=self._serving.serving, now=now
        )
        self._actions += self._lifecycle.finish(now)
        return self._take_actions()

    @property
    def _may_cluster_be_stopped(self) -> bool:
        """Whether the map shows the cluster as stopped, or may have failed to record a stop."""
        return self._state.map.is_stopped or self._resumption.is_in_doubt

    def _collect_proposals(self, now: float, wall: float) -> list[Proposal]:
        """Ask each component which changes to the tier map it currently wants."""
        # Changes about this node's own storage.
        disk_reports = self._disk_reports(now)
        proposals = self._check_own_tiers(now)
        proposals += disk_reports
        if self._lifecycle.is_active_member:
            proposals += self._tiers.ledger_proposals(self._shard_report, self._state.map)
            proposals += self._tiers.slow_disk_proposals(self._slow_disk)

        # Changes that restart a stopped cluster, or keep a running one healthy. An outdated map
        # would lead to wrong proposals.
        if self._quorum.is_caught_up:
            proposals += self._resumption_proposals(now)
            self._actions += self._room.begin(self._state.map)  # Checks disk sizes before a join.
            if self._lifecycle.is_active_member and not self._may_cluster_be_stopped:
                proposals += self._running_cluster_proposals(now)

        # Repairs of the map's history, after a split brain or a restored backup.
        for conflict in (self._quorum.split_brain, self._identity.rollback):
            proposals += split_brain_proposals(self._settings.id, conflict, self._state.map)

        # This node's own join or stop.
        may_join = (
            self._identity.allows_join(self._state.map, now)
            and not self._resumption.must_delay_join
            and self._room.stage is RoomStage.PASSED
        )
        join_or_stop, actions = self._lifecycle.proposals(
            self._state, self._quorum.is_caught_up, now, wall, may_join=may_join
        )
        self._actions += actions

        # When the whole cluster stops, this node exits as soon as its own stop is committed. Any
        # pending reports about its disk would be lost, so the stop waits for them.
        is_stopping_with_cluster = self.is_stopping and self._state.map.is_stopped
        if is_stopping_with_cluster and disk_reports:
            return proposals
        return proposals + join_or_stop

    def _disk_reports(self, now: float) -> list[Proposal]:
        """Return the proposals about this node's disk that must not be lost with this process."""
        # A stopping node reports its losses at once, as if the pause between reports were over.
        reporting_time = inf if self.is_stopping else now
        reports = self._losses.proposals(self._shard_report, reporting_time)

        # The cluster's first persistent write may have come just before the stop. Unless the map
        # records it, the next start does not know that this disk has values worth waiting for.
        has_stopped_serving = self._lifecycle.is_joined and not self._lifecycle.is_active_member
        if has_stopped_serving:
            reports += self._tiers.first_ledger_proposals(self._shard_report, self._state.map)
        return reports

    def _check_own_tiers(self, now: float) -> list[Proposal]:
        """Return proposals about this node's failed or recovered tiers, and start any due tests."""
        is_active_member = self._lifecycle.is_active_member
        me = self._state.map.member(self._settings.id) if is_active_member else None

        # Find out which tiers have failed or recovered, and which are due for a test (a probe).
        jitter = self._jitter()
        self._tiers.sync_with_map(me, now, jitter)
        tiers_to_probe, proposals = self._tiers.tick(now, jitter)

        # Start the probes, including those that an operator is waiting for.
        tiers_to_probe += self._admin.pop_probes_to_retry(now)
        for tier in dict.fromkeys(tiers_to_probe):  # without duplicates, in order
            self._actions.append(TellShard(RunProbe(tier)))
        return proposals

    def _running_cluster_proposals(self, now: float) -> list[Proposal]:
        """Return the proposals that need a running cluster, and a current map."""
        tier_map = self._state.map

        # Report failed members and replicas.
        proposals = list(self._detector.proposals)
        proposals += self._replication_proposals(now)

        # Move keys to members that have joined, or away from this node if it is leaving.
        proposals += self._rebalance.proposals(tier_map)
        may_leave = self._lifecycle.stopping.may_leave(now)
        proposals += self._rebalance.hand_over_proposals(tier_map, is_stopping=may_leave)

        # Change the Raft voters.
        proposals += self._next_voters.proposals(tier_map, self._quorum.is_voting)
        why_cannot_vote = self._next_voters.obstacle(tier_map)
        proposals += self._autopilot.proposals(tier_map, why_cannot_vote, now)
        return proposals

    def _replication_proposals(self, now: float) -> list[Proposal]:
        """Return the proposals that keep the map's record of replicas and of this disk accurate."""
        tier_map = self._state.map
        if not self._quorum.has_quorum:
            self._replicas.record_missing_quorum(now)

        # Report the replicas that have stopped or resumed answering.
        others_are_synced = self._rebalance.are_serving_members_synced(tier_map)
        timeout_multiplier = self._detector.timeout_multiplier
        incarnation = self._lifecycle.joining.incarnation
        proposals = self._replicas.proposals(
            tier_map, incarnation, now, timeout_multiplier, others_are_synced
        )

        me = tier_map.member(self._settings.id)
        if me is None:
            return proposals

        # Report whether this node's disk still counts as a copy of its entries.
        has_all_copies = self._replicas.has_all_copies(me, tier_map)
        proposals += self._placement.proposals(
            tier_map, me, self._shard_report, has_all_copies, now
        )

        # Give up on moving the data off a tier, if the operator has forced that and it has stalled.
        proposals += self._forced_drains.proposals(me, tier_map.version, now)
        return proposals

    def _extend_timeouts_after_pause(self, now: float) -> None:
        """Extend the timeouts by the time in which the control worker did not run.

        The machine may have been suspended. Then the shard, the disk and other members on the
        machine could not work either, and giving up on them would lose entries needlessly.
        """
        paused_s = now - self._last_ran_at - MAX_NORMAL_PAUSE_S
        self._last_ran_at = now
        if paused_s <= 0:
            return

        self._lifecycle.extend_timeouts(paused_s)
        self._resumption.extend_timeouts(paused_s)
        self._quorum.extend_timeouts(paused_s)
        for deadline in self._handover_deadlines():
            deadline.expires_at += paused_s

    def _resumption_proposals(self, now: float) -> list[Proposal]:
        """Return the proposals that bring a cluster back after all its nodes stopped or crashed.

        After a crash the map still shows the cluster as running, so it is first marked as stopped.
        A stopped cluster resumes once its members are back.
        """
        tier_map = self._state.map
        joining = self._lifecycle.joining
        timeout_multiplier = self._detector.timeout_multiplier

        # Step 1: detect that the cluster has stopped. One clue is the id of the run that last saved
        # this node's disk. That id is unknown (None) until the disk is open.
        is_disk_open = joining.disk_report is not None
        disk_saved_by = joining.saved_incarnation if is_disk_open else None
        proposals = self._resumption.detect_unrecorded_stop(
            tier_map, joining.incarnation, disk_saved_by, timeout_multiplier, now
        )
        if not self._lifecycle.is_joined:
            return proposals

        # Step 2: once this node has rejoined, see whether the cluster can resume.
        if not self.is_stopping:
            resume_proposals, log_lines = self._resumption.resume(tier_map, timeout_multiplier, now)
            proposals += resume_proposals
            self._actions += log_lines

        # Report dead members too. The cluster could not resume while the map shows one as UP.
        if tier_map.is_stopped:
            proposals += self._detector.proposals
        return proposals

    def _is_storage_quiet(self) -> bool:
        """Return whether this node's tiers are healthy, and no keys are moving to other members."""
        tier_map = self._state.map
        me = tier_map.member(self._settings.id)
        is_being_drained = me is not None and me.is_draining_all_tiers
        are_keys_moving = tier_map.is_rebalancing or is_being_drained
        return not are_keys_moving and self._tiers.are_all_healthy

    @property
    def is_behind(self) -> bool:
        """Whether a member's ping has shown a newer map than this node has."""
        return self._quorum.is_behind(self._state.map.version)

    def pause_s(self, now: float) -> float:
        """Return the seconds until the next tick is due, if no event arrives."""
        if not self._is_idle:
            return TICK_S

        until_member_times_out_s = max(0.0, self._detector.next_silence() - now)
        return min(until_member_times_out_s, IDLE_TICK_S)

    def _take_actions(self) -> list[Action]:
        """Return the collected actions, and start a new list."""
        actions = self._actions
        self._actions = []
        return actions

    def _log_stall(self, stalled_s: float, worker: str) -> None:
        """Count and log the stall of a worker; 0 seconds means that there was none."""
        if stalled_s:
            self.counters["stalls"] += 1
            self._log(
                "warning",
                "stalled",
                worker=worker,
                seconds=round(stalled_s, 3),
                effect="this node paused for a while, so requests may have waited",
                remedy="if this repeats, check whether the machine is short of CPU or memory",
            )

    def _advance_clean_stop(self, now: float) -> None:
        """On a stopping node, tell the thread that serves requests (the shard) what to do next."""
        if not self.is_stopping:
            return
        stopping = self._lifecycle.stopping
        tier_map = self._state.map
        quorum_lost_s = self._quorum.quorum_lost_s(now)

        # The shard stops serving once other members have taken over its keys.
        has_keys_to_hand_over = self._rebalance.has_to_hand_over(tier_map)
        self._actions += stopping.advance_handover(
            tier_map, has_keys_to_hand_over, quorum_lost_s, now
        )

        # If the whole cluster stops, the shard ends only when no other member needs it any more.
        silent_members = self._detector.withheld
        self._actions += stopping.dismiss_shard(silent_members, quorum_lost_s, now)

    def _update_shard(self) -> None:
        """Tell the shard, the thread that answers pings and requests, what has changed.

        The shard must know which members get no more leases. So call this before proposing to
        report a member as unreachable.
        """
        # A lease lets a member serve for a short time. This node grants none at all unless it is an
        # accepted, up-to-date member of the cluster itself.
        is_member = self._quorum.is_caught_up and self._lifecycle.is_joined
        were_voters_replaced_without_us = self._quorum.missed_recovery_version is not None
        is_excluded = were_voters_replaced_without_us or self._lifecycle.is_rejected
        may_grant_leases = is_member and not is_excluded

        lease_order = Withhold(
            nodes=self._detector.withheld,
            ready=may_grant_leases,
            timeout_multiplier=self._detector.timeout_multiplier,
        )
        if lease_order != self._sent_lease_order:
            self._sent_lease_order = lease_order
            self._actions.append(TellShard(lease_order))

        # The shard needs this report to answer requests for this node's status.
        consensus_report = self._consensus_report()
        if consensus_report != self._sent_report:
            self._sent_report = consensus_report
            self._actions.append(TellShard(consensus_report))

    def _propose(self, proposals: list[Proposal], now: float, wall: float) -> None:
        """Send the wanted commands that are due, and log each one the first time."""
        for command, is_new in self._proposer.commands_to_send(proposals, now, wall):
            self._actions.append(ProposeFrame(encode_command(command)))
            if is_new:
                name = type(command).__name__
                self._log("info", "proposed", command=name, **facts_of(command))

    def _log_finished_failovers(self, now: float) -> None:
        """Count and log the tier failovers that have succeeded or failed since the last tick."""
        for failover in self._tiers.pop_finished_failovers(self._state.map, now):
            has_succeeded = failover.verdict.ok
            if has_succeeded:
                self.counters["failovers_done"] += 1
                level = "info"
            else:
                self.counters["failovers_not_done"] += 1
                level = "error"

            self._log(
                level,
                "recovery_attempted",
                ref=str(failover.ref),
                ok=has_succeeded,
                reason=failover.verdict.reason,
                took_s=round(failover.took_s, 3),
            )

    def _log(self, level: str, event: str, **facts: object) -> None:
        self._actions.append(log(level, event, **facts))


def _make_log_line(report: TierTripped | RecoveryAttempted | DrainDone | ServingChanged) -> Log:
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
                effect="the tier has failed, and requests avoid it until it works again",
                remedy="run `tiercluster doctor` for advice on this kind of failure",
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
        case DrainDone(tiers, moved, left_behind):
            level = "warning" if left_behind else "info"
            tier_names = ", ".join(tiers)
            return log(level, "drain_done", tiers=tier_names, moved=moved, left_behind=left_behind)
        case ServingChanged(serving, reason, version):
            return log(
                "info", "serving_changed", serving=serving, reason=reason, map_version=version
            )
