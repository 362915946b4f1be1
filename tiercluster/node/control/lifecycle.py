"""Decides when a node's process joins the cluster, becomes ready, stops serving and exits.

Each join gets a new id, called an incarnation, which is recorded in the tier map (the cluster's
shared state). The shard is the node's thread that serves requests.

The process has a unique id, and each join makes it a new incarnation ``process_id#n``:

    OUTSIDE --caught up with the map, NodeJoined applied--> JOINED --the shard serves--> ready
    JOINED --DOWN in the map, or replaced by another incarnation--> OUTSIDE, n + 1
    any --LEFT: an operator removed it--> REMOVED --restored--> OUTSIDE, n + 1

A clean stop is announced with NodeStopping, and then goes one of two ways:

    others stay --its keys are handed over, or no progress for HAND_OVER_S--> the shard stops
        --NodeStopped applied, or EXIT_TIMEOUT_S over--> Finish
    the cluster stops --> the shard saves, NodeSaved --all have, and are DOWN--> dismissed, Finish

A handover does not time out while it waits for a member whose disk is drained and has no stand-in.
That member makes no progress until an operator restores the disk, and this node may have the only
copies meanwhile. Both the drain and the stop are planned work, which must not lose entries.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Sequence
from enum import StrEnum

from tiercluster.node.common.messages import (
    ColdReady,
    Dismiss,
    HandOver,
    MissedChangesFound,
    ShardTurn,
    StopServing,
    StoreClosed,
)
from tiercluster.node.common.proposals import RESEND_INTERVAL_S, Proposal
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    AdminState,
    Event,
    MapState,
    Member,
    NodeJoined,
    NodeSaved,
    NodeState,
    NodeStopped,
    NodeStopping,
    ReasonCode,
    Tier,
    TierMap,
    TierRef,
    members_that_must_sync,
    process_of,
)

from .actions import Action, BecomeReady, Finish, TellShard, log
from .handovers import HandoverDeadline

REJOIN_PAUSE_S = 1.0  # between two joins of one process
# A node may fail this often within FAILURE_WINDOW_S, and still rejoin at once.
TOLERATED_FAILURES = 2
FAILURE_WINDOW_S = 300.0
READY_TIMEOUT_S = 2.0  # after joining, announce readiness by then even if the shard does not serve
# The longest wait for a disk that loses nothing by opening after the join.
MISSED_CHANGES_WAIT_S = 5.0
LOG_INTERVAL_S = 10.0  # between two log lines about a wait
MAX_ELECTION_S = 5.0  # without a quorum for this long, a stop no longer waits for one
SILENT_SHARD_S = 30.0  # a stopping shard that reports no turn for this long counts as hung
EXIT_TIMEOUT_S = 1.0  # how long an exiting process waits for NodeStopped to be committed
OTHER_STOPS_WAIT_S = 0.3  # delay of a handover, in case other members are about to be stopped too
LINGER_S = 0.3  # delay of the exit after a cluster stop, so that all members get the last map
ORDERED_LINGER_S = 1.0  # the same after an operator's command, which waits for that map too
SUBJECT = "membership"  # of this module's proposals
REMOVED = (
    "{node} was permanently {why} from this cluster: run `tiercluster node restore {node}` to let "
    "it rejoin, or empty its directories and start it with another --id"
)
NO_DISK = (
    "{disk} is drained, so this node may hold the only replicas: run `tiercluster tier restore "
    "{disk}`, or send a second signal to stop now and lose them"
)
REPLACED = (
    "{node} was treated as permanently lost when the voters were recovered, and another "
    "{node} is now running at {address}: empty {data} and start this node with --join and "
    "another --id"
)
SUPERSEDED = (
    "{voters} have started another cluster with this name, without this node's history. If that "
    "was intended, empty {data} and restart this node to join them"
)


class JoinStage(StrEnum):
    """Whether this process is a member. The module docstring shows the transitions."""

    OUTSIDE = "outside"
    JOINED = "joined"
    REMOVED = "removed"


class Lifecycle:
    """Decides when this process joins the cluster, becomes ready, stops serving and exits.

    ``process_id`` is unique to this process. Failures of the shard are counted in ``counters``.

    Attributes:
        weight: The weight to join with. `RoomCheck` may reset it to the member's old weight.
        cold: The cold store's report from startup; None until it arrives.
        missed_changes: Takes the place of that report, for a ledger whose disk has not opened.
        wait_for_disk_until: How long the join waits for a cold process that is starting or opening.
        stop_orders: The stop orders sent to the shard so far, kept in case one is lost.
        is_signalled: Whether this process itself was asked to stop, rather than through the map.
    """

    def __init__(
        self,
        settings: NodeSettings,
        process_id: str,
        counters: Counter[str],
        now: float,
        hash_secret: bytes = b"",
    ) -> None:
        self._settings = settings
        self._hash_secret = hash_secret
        self._process_id = process_id
        self._counters = counters
        self._map = TierMap()
        self._started_at = now
        self._next_log_at = 0.0

        # Joining. `_join_number` is the n of the incarnation ``process_id#n``, and only rises.
        self.stage = JoinStage.OUTSIDE
        self.weight = settings.weight
        self.is_ready = False
        self._join_number = 1
        self._joined_at: float | None = None
        self._is_offering_disk = False  # whether a join that offers a saved disk is in flight

        # A join waits for the pause after the previous join, and for a flapping node's backoff.
        self._rejoin_at = 0.0
        self._backoff_until = 0.0
        self._last_failure: Event | None = None  # for which the backoff was set

        # Waiting for the disk. The timeouts count from when this node caught up with the map.
        self.cold: ColdReady | None = None
        self.missed_changes: MissedChangesFound | None = None
        self.wait_for_disk_until = now
        self._caught_up_at = now
        self._has_logged_missing_disk = False

        # The shard's last periodic report.
        self._shard_report = ShardTurn(now, frozenset())
        self._shard_reported_at: float | None = None

        # Stopping.
        self.deadline: HandoverDeadline | None = None  # set once the node is asked to stop
        self.stop_orders: list[StopServing | Dismiss] = []
        self.is_signalled = False
        self._stop_requested_at = 0.0
        self._wait_for_other_stops_until = 0.0
        self._last_needed_at = 0.0  # by a cluster that is stopping
        self._store_closed: StoreClosed | None = None
        # When a silent shard counts as hung. None until the shard is told to stop, or has ended.
        self._shard_stop_deadline: float | None = None
        # When to exit even without a committed `NodeStopped`. None until the shard has ended.
        self._exit_deadline: float | None = None
        self._is_finished = False

        # Being rejected by the cluster. A node is *abandoned* if the voters were replaced by force,
        # without this node, since its last join.
        self._is_abandoned = False
        self._has_handled_removal = False
        self._keeps_running_if_removed = settings.has_vote
        self._exit_error: str | None = None

    @property
    def incarnation(self) -> str:
        """The id of this process's current or next membership. Each join has a new id."""
        return f"{self._process_id}#{self._join_number}"

    @property
    def is_stopping(self) -> bool:
        """Whether a stop has begun. The node may still be serving, during its handover."""
        return self.deadline is not None or self._shard_stop_deadline is not None

    @property
    def is_active_member(self) -> bool:
        """Whether this process is a member whose shard has not been told to stop serving."""
        return self.stage is JoinStage.JOINED and self._shard_stop_deadline is None

    def extend_timeouts(self, seconds: float) -> None:
        """Extend the timeouts by a time in which the control worker did not run.

        Otherwise a suspended machine would give up entries as soon as it woke.
        """
        self.wait_for_disk_until += seconds
        self._caught_up_at += seconds
        self._stop_requested_at += seconds
        self._wait_for_other_stops_until += seconds
        self._last_needed_at += seconds

        if self._shard_stop_deadline is not None:
            self._shard_stop_deadline += seconds
        if self._exit_deadline is not None:
            self._exit_deadline += seconds

    # --- joining --------------------------------------------------------------------------------

    def use_map(
        self,
        tier_map: TierMap,
        now: float,
        is_caught_up: bool = True,
        has_lost_split_brain: bool = False,
    ) -> list[Action]:
        """Update this process's membership from a new map, and begin to stop if the map says so.

        Args:
            tier_map: The new map.
            now: Monotonic seconds.
            is_caught_up: Whether this node has confirmed, since its start, that its map is current.
            has_lost_split_brain: Whether another member has told this node that the voters were
                replaced by force without it.
        """
        old_map = self._map
        self._map = tier_map
        actions = self._update_stage(tier_map, now)
        me = self._own_member

        # Find out whether the voters were replaced by force without this node. Usually another
        # member says so. But old voters that still have a quorum among themselves may learn of it
        # only from a map, whose `recovery_version` is the version of the replacement.
        shows_forced_recovery = is_caught_up and 0 < old_map.version < tier_map.recovery_version
        if me is None and (has_lost_split_brain or shows_forced_recovery):
            self._is_abandoned = True

        is_marked_stopping = me is not None and me.stopping
        # `stop.ordered` is the map version in which an operator stopped the whole cluster.
        is_cluster_stop_ordered = is_caught_up and tier_map.stop.ordered > old_map.version
        if is_marked_stopping or is_cluster_stop_ordered:
            actions += self.stop(now)

        # Whenever another member begins to stop too, wait again: the whole cluster may be stopping.
        if me is not None and me.stopping:
            newly_stopping = _stopping_incarnations(tier_map) - _stopping_incarnations(old_map)
            if newly_stopping:
                self._wait_for_other_stops_until = now + self._other_stops_wait_s(me, tier_map)
        return actions

    def _other_stops_wait_s(self, me: Member, tier_map: TierMap) -> float:
        """Return the seconds that a stopping node waits to see whether others are stopping too.

        If the whole cluster stops, each node saves its entries instead of handing them over.
        """
        # Without replicas, the others would have to take all our values, and may not have the room.
        if tier_map.copies == 1 or not _keeps_quorum(tier_map):
            return self._settings.stop_together_s

        # All members on a machine get the same signal. If one of them has not announced its stop,
        # the announcement was probably lost, so allow time for it to be repeated.
        same_machine = [member for member in tier_map.serving if member.machine == me.machine]
        if not all(member.stopping for member in same_machine):
            return RESEND_INTERVAL_S + OTHER_STOPS_WAIT_S
        return OTHER_STOPS_WAIT_S

    @property
    def _own_member(self) -> Member | None:
        """This process's member record in the tier map; None unless it is a live member."""
        if self.stage is not JoinStage.JOINED:
            return None
        return self._map.member(self._settings.id)

    def _update_stage(self, tier_map: TierMap, now: float) -> list[Action]:
        """Work out from the tier map whether this process has joined, is outside, or was removed.

        If its membership has ended, choose a new incarnation id for the next join.
        """
        old_stage = self.stage
        me = tier_map.member(self._settings.id)
        is_removed = me is not None and me.state is NodeState.LEFT
        lists_our_incarnation = me is not None and me.incarnation == self.incarnation
        is_up = me is not None and me.state is NodeState.UP and not self._was_declared_stopped(me)

        if is_removed:
            self.stage = JoinStage.REMOVED
        elif lists_our_incarnation and is_up:
            self.stage = JoinStage.JOINED
        elif lists_our_incarnation or old_stage is not JoinStage.OUTSIDE:
            # The membership has ended, or a removed node has been restored.
            self.stage = JoinStage.OUTSIDE
            self._join_number += 1

        if self.stage is old_stage:
            return []
        return self._on_stage_changed(tier_map, now)

    def _was_declared_stopped(self, me: Member) -> bool:
        """Return whether the map declared the cluster stopped while this process kept running.

        That is the effect of `AwaitDisks`. The process then has to join again.
        """
        joined_before_stop = me.since_version < self._map.stop.since
        return joined_before_stop and not me.stopping and not self.is_stopping

    def _on_stage_changed(self, tier_map: TierMap, now: float) -> list[Action]:
        """Reset the state that belongs to the previous join stage, and log the new stage."""
        me = tier_map.member(self._settings.id)
        self._is_offering_disk = False
        self._last_needed_at = now
        self._keeps_running_if_removed = me is not None and me.votes
        self._has_handled_removal = False

        if self.stage is JoinStage.JOINED:
            self._joined_at = now
            self._rejoin_at = now + REJOIN_PAUSE_S
            self._is_abandoned = False
            level = "info"
        else:
            self._joined_at = None
            level = "warning"

        line = log(
            level,
            f"membership_{self.stage}",
            incarnation=self.incarnation,
            map_version=tier_map.version,
            reason=me.reason if me is not None else "",
        )
        return [line]

    def proposals(
        self, state: MapState, is_caught_up: bool, now: float, wall: float, may_join: bool = True
    ) -> tuple[list[Proposal], list[Action]]:
        """Return the join or stop command that is due, if any, and the accompanying actions.

        A node that was removed or replaced also begins its exit here. ``may_join`` is False while
        a check in another component delays the join.
        """
        actions: list[Action] = []
        if is_caught_up:
            actions += self._exit_if_rejected(state.map, now)
        else:
            self._caught_up_at = now  # The waits for the disk do not begin yet.

        me = self._own_member
        has_shard_ended = self._exit_deadline is not None
        proposal = None
        if has_shard_ended:
            proposal = self._leave_proposal()
        elif self.is_stopping and me is not None:
            proposal = self._stop_proposal(me)
        elif is_caught_up and may_join and self._is_ready_to_join(now):
            proposal, log_lines = self._try_to_join(state, now, wall)
            actions += log_lines

        if proposal is None:
            return [], actions
        return [proposal], actions

    def _exit_if_rejected(self, tier_map: TierMap, now: float) -> list[Action]:
        """Begin to exit if the map shows that this node was removed, or replaced by another."""
        if self.stage is JoinStage.REMOVED and not self._has_handled_removal:
            return self._handle_removal(tier_map, now)
        if self.stage is JoinStage.OUTSIDE and self._is_abandoned:
            return self._exit_if_replaced(tier_map, now)
        return []

    def _try_to_join(
        self, state: MapState, now: float, wall: float
    ) -> tuple[Proposal | None, list[Action]]:
        """Return the proposal to join (None if this node has to wait longer), and any log lines."""
        log_lines = self._back_off_if_flapping(state.events, now, wall)

        if self._should_wait_for_missing_disk(now):
            return None, log_lines + self._log_wait_for_disk(now)
        if now < max(self._rejoin_at, self._backoff_until):
            return None, log_lines

        proposal = self._join_proposal(state.map)
        return proposal, log_lines + self._log_missing_disk(now)

    def _should_wait_for_missing_disk(self, now: float) -> bool:
        """Return whether to delay joining, because the cluster needs a disk that failed to open.

        The disk may simply not be mounted yet. Without this wait:

        1. All machines boot, and their nodes start a second before the disks are mounted.
        2. The nodes join without their disks, and the cluster resumes.
        3. The disks open. Any key may have changed by now, so all their entries are discarded.
        """
        has_disk_failed = self.cold is not None and self.cold.failure is not None
        if not has_disk_failed or self._has_run_through_stop:
            return False

        has_timed_out = now >= self._caught_up_at + self._disk_wait_s
        return not has_timed_out and _needs_disk_of(self._settings.id, self._map)

    @property
    def _disk_wait_s(self) -> float:
        """How many seconds this node waits for its missing disk before it joins without it.

        Normally that is as long as the cluster waits for a late member. It is shorter if this node
        records the changes that the disk misses. Those keep the disk's persistent values valid,
        provided that this node joins before the other members stop waiting for it.
        """
        if self.missed_changes is None or not self._crashed_incarnation:
            return self._settings.start_wait_s
        if self.missed_changes.has_marker:
            return self._settings.start_wait_s / 2
        return 0.0

    def _log_wait_for_disk(self, now: float) -> list[Action]:
        """Tell the operator periodically that this node is waiting for its disk."""
        if now < self._next_log_at:
            return []
        self._next_log_at = now + LOG_INTERVAL_S

        remaining_s = self._caught_up_at + self._disk_wait_s - now
        line = log(
            "warning",
            "waits_for_disk",
            left_s=round(remaining_s),
            effect="this node waits for its disk before it joins, to keep the values on that disk",
            remedy="check that the disk is mounted and readable",
        )
        return [line]

    def _log_missing_disk(self, now: float) -> list[Action]:
        """Log once that this node joins without its disk, which did not open in time."""
        has_waited_without_success = self.cold is None and self._disk_wait_s > 0
        if not has_waited_without_success or self._has_logged_missing_disk:
            return []
        self._has_logged_missing_disk = True

        after_s = round(now - self._started_at, 1)
        reason = "the disk did not open in time, so the values on it may be discarded"
        return [log("error", "joins_without_disk", after_s=after_s, because=reason)]

    def _back_off_if_flapping(
        self, events: Iterable[Event], now: float, wall: float
    ) -> list[Action]:
        """Delay the next join if the cluster's event log shows that this node keeps failing.

        The delay is set once for each failure, on the monotonic clock, so that a wrong wall clock
        cannot prolong it.
        """
        failures = failures_of(self._settings.id, events)
        if not failures or failures[-1] == self._last_failure:
            return []
        self._last_failure = failures[-1]

        delay_s = rejoin_delay_s(failures, wall, self._settings.detector.rejoin_max_s)
        self._backoff_until = now + delay_s
        if delay_s == 0:
            return []

        reason = "this node failed several times recently"
        return [log("warning", "waits_to_join", seconds=round(delay_s, 1), because=reason)]

    def _is_ready_to_join(self, now: float) -> bool:
        """Return whether this node should join, and knows what its disk contains.

        The join says whether the disk has valid entries, so joining earlier could discard them.
        """
        if self.stage is not JoinStage.OUTSIDE:
            return False

        # A stopping node does not join, unless it has already proposed a join that offers its
        # saved disk. If that join took effect only after the store was closed, the cluster would
        # resume without this disk.
        must_complete_join = self._is_offering_disk and self._shard_stop_deadline is None
        if self.is_stopping and not must_complete_join:
            return False

        # If this process kept running through a cluster stop, its shard must first see that stop,
        # and report which entries it has kept.
        has_shard_seen_stop = self._shard_report.version >= self._map.stop.since
        if self._has_run_through_stop and not has_shard_seen_stop:
            return False

        has_disk_reported = self.cold is not None
        return has_disk_reported or self._has_disk_timed_out(now)

    def _has_disk_timed_out(self, now: float) -> bool:
        """Return whether this node has waited long enough for its disk to open."""
        timeout_s = self._settings.cold_open_s
        if self._settings.id in self._map.awaited:  # A stopped cluster is waiting for this node.
            timeout_s = max(timeout_s, self._settings.start_wait_s)
        deadline = max(self._caught_up_at + timeout_s, self.wait_for_disk_until)

        # Wait less if the join can offer the disk's values anyway. After a crash it can, from the
        # record of the changes that the disk has missed, so the disk may open after the join.
        if self._crashed_incarnation:
            short_timeout_s = max(MISSED_CHANGES_WAIT_S, self._disk_wait_s)
            deadline = min(deadline, self._caught_up_at + short_timeout_s)

        # Count only the time until the last report of the shard, the thread that serves requests.
        # If it has been silent since, it may be busy loading the disk's index.
        waited_until = self._shard_reported_at or now
        return waited_until > deadline

    @property
    def _has_run_through_stop(self) -> bool:
        """Whether this process kept running, with its entries, while the cluster is stopped."""
        me = self._map.member(self._settings.id)
        has_our_data = me is not None and process_of(me.saved_incarnation) == self._process_id
        return has_our_data and self._map.is_stopped

    def _join_proposal(self, tier_map: TierMap) -> Proposal:
        """Build the proposal that makes this process a member of the cluster."""
        settings = self._settings

        # Naming the membership to be replaced keeps a delayed join from displacing a later one.
        me = tier_map.member(settings.id)
        replaced_incarnation = me.incarnation if me is not None else ""

        # Offer the data on the disk, whether it was saved cleanly or has survived a crash.
        offered_incarnation = self.saved_incarnation or self._crashed_incarnation
        self._is_offering_disk = bool(offered_incarnation)
        has_crashed = self._is_offering_disk and not self.saved_incarnation

        # Some fields matter only while the cluster is being founded.
        has_voters = bool(tier_map.raft_voters)
        raft_address = settings.raft_address if has_voters or not settings.joins_through else ""
        initial_voters = () if has_voters else settings.voters
        hash_secret = b"" if tier_map.cluster_id else self._hash_secret

        command = NodeJoined(
            id="",
            by=settings.id,
            node=settings.id,
            cluster=settings.cluster,
            address=settings.address,
            raft=raft_address,
            weight=self.weight,
            expected=replaced_incarnation,
            incarnation=self.incarnation,
            saved_incarnation=offered_incarnation,
            has_crashed=has_crashed,
            complete_version=self._shard_report.complete_version,
            max_unavailable=settings.max_unavailable,
            replicas=settings.replicas,
            voters=initial_voters,
            host=settings.host,
            zone=settings.zone,
            hash_secret=hash_secret,
            declines_vote=not settings.vote,
        )
        return Proposal(SUBJECT, ("join", self.incarnation, replaced_incarnation), command)

    @property
    def saved_incarnation(self) -> str:
        """The id of the earlier membership whose data this node still has in full.

        It is empty, as in `NodeJoined`, if there is none.
        """
        me = self._map.member(self._settings.id)
        if me is None:
            return ""
        if self._has_run_through_stop:
            return (
                me.saved_incarnation
            )  # This process has kept its entries while the cluster was stopped.

        # The disk must have been closed cleanly, and not have been reset in the tier map since.
        disk = self.cold
        if disk is None or not disk.keepable:
            return ""
        was_reset = disk.generation != me.tier(Tier.COLD).generation
        return "" if was_reset else disk.incarnation

    @property
    def _crashed_incarnation(self) -> str:
        """The id of the crashed membership whose persistent values are on this node's disk.

        It is empty, as in `NodeJoined`, unless the cluster is stopped and still trusts the values.
        """
        me = self._map.member(self._settings.id)
        if me is None or not self._map.is_stopped:
            return ""

        # If the disk has not opened, the record of the changes that it missed describes it instead.
        has_disk_opened = self.cold is not None and not self.cold.failure
        disk = self.cold if has_disk_opened else self.missed_changes
        if disk is None or disk.ledger_map is None:
            return ""

        # The disk's ledger must not have missed a write, and must have been used by the process
        # that the map names in `saved_incarnation`.
        is_trusted = not self._map.invalidates_ledger(me.id, earlier=disk.ledger_map)
        is_expected_disk = process_of(me.saved_incarnation) in disk.processes
        return me.saved_incarnation if is_trusted and is_expected_disk else ""

    def _handle_removal(self, tier_map: TierMap, now: float) -> list[Action]:
        """Log that an operator has removed this node, and stop it unless the cluster needs it.

        A voter keeps running, because Raft counts it. So does the last node on etcd, as no other
        could accept a `node restore`. Call this only after catching up: a later map may have
        restored the node.
        """
        self._has_handled_removal = True
        is_last_node_on_etcd = tier_map.is_on_etcd and not tier_map.present
        if is_last_node_on_etcd:
            self._keeps_running_if_removed = True

        me = tier_map.member(self._settings.id)
        reason = me.reason if me is not None and me.reason else "removed"
        message = REMOVED.format(node=self._settings.id, why=reason)
        line = log("error", "removed", remedy=message)
        if self._keeps_running_if_removed:
            return [line]

        # The stop continues even if the node is restored meanwhile, and must end with an error.
        self._exit_error = message
        return [line, *self.stop(now)]

    def exit_as_superseded(self, voters: str, now: float) -> list[Action]:
        """Exit because ``voters`` have founded a new cluster in place of this node's.

        The node does not join that cluster by itself: only an operator knows whether the old one is
        still wanted.
        """
        message = SUPERSEDED.format(voters=voters, data=self._settings.data)
        return self.exit_with_error(message, now)

    def _exit_if_replaced(self, tier_map: TierMap, now: float) -> list[Action]:
        """Exit if a process at another address is UP under this node's id.

        Otherwise the two processes would keep displacing each other in the map.
        """
        member = tier_map.member(self._settings.id)
        if member is None or member.state is not NodeState.UP:
            return []
        if member.address == self._settings.address:
            return []

        message = REPLACED.format(node=member.id, address=member.address, data=self._settings.data)
        return self.exit_with_error(message, now)

    @property
    def is_rejected(self) -> bool:
        """Whether the node is exiting because the cluster rejects it, and so must not serve."""
        return self._exit_error is not None

    def exit_with_error(self, message: str, now: float, event: str = "superseded") -> list[Action]:
        """Stop serving at once, and exit with an error. Only the first call has any effect.

        Args:
            message: Tells the operator what is wrong and what to do.
            now: Monotonic seconds.
            event: The event name under which the message is logged.
        """
        if self._exit_error is not None:
            return []

        self._exit_error = message
        return [log("critical", event, remedy=message), *self.stop(now)]

    def become_ready(self, is_caught_up: bool, is_serving: bool, now: float) -> list[Action]:
        """Announce, once, that the start has succeeded.

        Whoever started the node waits for this: systemd, the supervisor of a machine's shards, or a
        reader of the "ready" line on stdout.

        The node must have joined and caught up. If it does not serve yet, the announcement waits
        until it does, but at most READY_TIMEOUT_S from the join.
        """
        if self.is_ready or self._joined_at is None or not is_caught_up:
            return []
        has_timed_out = now - self._joined_at > READY_TIMEOUT_S
        if not is_serving and not has_timed_out:
            return []

        self.is_ready = True
        after_s = round(now - self._started_at, 3)
        return [BecomeReady(), log("info", "ready", serving=is_serving, after_s=after_s)]

    # --- stopping -------------------------------------------------------------------------------

    def stop(self, now: float) -> list[Action]:
        """Begin a clean stop, which first hands this node's keys over. Further calls do nothing."""
        if self.is_stopping:
            return []
        self.deadline = HandoverDeadline(now)
        self._next_log_at = now + LOG_INTERVAL_S
        self._stop_requested_at = now
        return [TellShard(HandOver()), log("info", "asked_to_stop")]

    def advance_handover(
        self, tier_map: TierMap, has_keys_to_hand_over: bool, quorum_lost_s: float, now: float
    ) -> list[Action]:
        """Tell the shard to stop serving, once other members have copied this node's entries.

        The wait also ends if it makes no progress for too long, or if the quorum is gone.
        """
        deadline = self.deadline
        is_shard_stopping = self._shard_stop_deadline is not None
        if deadline is None or is_shard_stopping:
            return []

        can_commit = quorum_lost_s <= MAX_ELECTION_S
        if can_commit and not self.may_leave(now):
            return []

        is_in_running_cluster = self.stage is JoinStage.JOINED and not tier_map.is_stopped
        if not (has_keys_to_hand_over and is_in_running_cluster):
            return self._stop_serving(now)

        # A member whose disk is drained makes no progress until an operator restores the disk. That
        # is planned work, so the handover does not time out meanwhile.
        missing_slots = {node: count for node, count in deadline.missing_slots.items() if count > 0}
        drained_disks = self._find_drained_disks(tier_map, missing_slots)
        if drained_disks:
            deadline.postpone(now)

        if can_commit and now < deadline.expires_at:
            return self._log_wait_for_copies(missing_slots, drained_disks, now)
        return self._log_failed_handover(missing_slots, can_commit) + self._stop_serving(now)

    def _log_wait_for_copies(
        self, missing_slots: dict[str, int], drained_disks: list[TierRef], now: float
    ) -> list[Action]:
        """Tell the operator periodically which members are still copying entries."""
        if now < self._next_log_at:
            return []
        self._next_log_at = now + LOG_INTERVAL_S

        if drained_disks:
            remedy = NO_DISK.format(disk=drained_disks[0])
            return [log("warning", "waits_for_copies", slots=missing_slots, remedy=remedy)]
        return [log("info", "waits_for_copies", slots=missing_slots)]

    def _log_failed_handover(self, missing_slots: dict[str, int], can_commit: bool) -> list[Action]:
        """Warn that this node stops although other members have not copied all its entries."""
        line = log(
            "warning",
            "others_lack_copies",
            slots=missing_slots,
            quorum=can_commit,
            effect="this node stops before other nodes have copied all of its entries, so some "
            "entries may be lost",
        )
        lines: list[Action] = [line]
        uncopied_parts = self._shard_report.sole_parts
        if uncopied_parts:
            line = log(
                "warning",
                "others_may_lack_parts",
                parts=uncopied_parts,
                effect="some large values may have no copy on another node, so they may be lost",
            )
            lines.append(line)
        return lines

    def _stop_serving(self, now: float) -> list[Action]:
        """Order the shard to stop serving, and start the timeout for its end."""
        grace_s = self._settings.stop_grace_s
        order = StopServing(grace_s)
        self.stop_orders.append(order)
        self._shard_stop_deadline = now + SILENT_SHARD_S
        return [TellShard(order), log("info", "stopping", grace_s=grace_s)]

    def may_leave(self, now: float) -> bool:
        """Return whether this node is stopping, and may now give up its keys."""
        if not self.is_stopping:
            return False

        # The map must show the stop first, unless committing that takes longer than an election.
        me = self._own_member
        is_stop_unannounced = me is not None and not me.stopping
        if self._is_offering_disk or is_stop_unannounced:
            return now > self._stop_requested_at + MAX_ELECTION_S

        if me is None or self._map.is_stopped:
            return True

        # Other members get time to announce their stops. If all of them stop, each saves its own
        # entries instead of handing them over.
        return now >= self._wait_for_other_stops_until

    def _stop_proposal(self, me: Member) -> Proposal | None:
        """Return the next command of a clean stop, if one is due.

        `NodeStopping` comes first. In a cluster stop, `NodeSaved` follows once the store is closed.
        """
        is_shard_stopping = self._shard_stop_deadline is not None
        if not me.stopping and not is_shard_stopping:
            announcement = NodeStopping(id="", by=me.id, node=me.id, incarnation=me.incarnation)
            return Proposal(SUBJECT, key=("stop", me.incarnation), command=announcement)

        store = self._store_closed
        if store is None or not self._map.is_stopped:
            return None
        if self._map.stop.report_of(me):
            return None  # The map already records what this node has saved.

        report = NodeSaved(
            id="",
            by=me.id,
            node=me.id,
            incarnation=me.incarnation,
            entries=store.entries,
            lost=store.lost,
            complete_version=store.complete_version,
            is_replicated=store.is_replicated,
        )
        return Proposal(SUBJECT, key=("saved", me.incarnation), command=report)

    def on_store_closed(self, closed: StoreClosed, has_quorum: bool, now: float) -> list[Action]:
        """Record that the shard has closed its store; log how many entries were saved and lost."""
        self._store_closed = closed
        self._last_needed_at = now

        lost_count = self._count_lost_entries(closed, has_quorum)
        with_cluster = self._map.is_stopped
        lines: list[Action] = [
            log("info", "saved", entries=closed.entries, lost=lost_count, with_cluster=with_cluster)
        ]
        if lost_count > 0:
            effect = (
                "these entries may be lost unless another node has a copy; some may only be "
                "statistics"
            )
            lines.append(log("warning", "entries_not_saved", entries=lost_count, effect=effect))
        return lines

    def _count_lost_entries(self, closed: StoreClosed, has_quorum: bool) -> int:
        """Return how many of this node's entries are lost by its stop.

        None are lost if it has handed them over to other members. Entries that were saved to disk
        count as lost too, if the cluster will not use that disk again.
        """
        me = self._map.member(self._settings.id)
        if me is None or me.process != self._process_id or me.handed_over:
            return 0

        if self._map.is_stopped:
            # A stopped cluster waits only for the disks that the map records in
            # `saved_incarnation`.
            is_disk_discarded = not me.saved_incarnation
        else:
            # The cluster goes on, and other nodes take over this node's keys.
            is_disk_discarded = has_quorum or not me.serves

        if is_disk_discarded:
            return closed.lost + closed.entries
        return closed.lost

    def dismiss_shard(
        self, silent_members: Container[str], quorum_lost_s: float, now: float
    ) -> list[Action]:
        """When the whole cluster stops, let the shard end once all members have saved their data.

        Until then the other members may need this node's vote, or its copy of the map.

        Args:
            silent_members: The ids of the members whose pings have stopped.
            quorum_lost_s: For how long this node has been without a quorum.
            now: Monotonic seconds.
        """
        tier_map = self._map
        is_already_dismissed = Dismiss() in self.stop_orders
        if self._store_closed is None or not tier_map.is_stopped or is_already_dismissed:
            return []

        is_stopped_by_command = bool(tier_map.stop.ordered) and not self.is_signalled
        if is_stopped_by_command and self._settings.stay_after_stop:
            return []  # A supervisor would restart the process, whatever its exit code.

        me = self._own_member
        if me is not None and me.stopping:
            # Keep running while a live member is saving. For silent members, wait only
            # `linger_s`, because it may be impossible to mark them DOWN.
            linger_s = MAX_ELECTION_S
            if _is_live_member_saving(tier_map, silent_members):
                self._last_needed_at = now
        else:
            linger_s = _linger_after_stop_s(tier_map)

        can_commit = quorum_lost_s <= MAX_ELECTION_S
        if can_commit and now < self._last_needed_at + linger_s:
            return []

        self.stop_orders.append(Dismiss())
        return [TellShard(Dismiss())]

    def _find_drained_disks(
        self, tier_map: TierMap, members_missing_copies: Container[str]
    ) -> list[TierRef]:
        """Return the drained disks that keep other members from taking this stopping node's data.

        The list is empty if this node has no readable disk itself.
        """
        me = tier_map.member(self._settings.id)
        if me is None or not me.tier(Tier.COLD).is_readable:
            return []

        other_members = [member for member in tier_map.serving if member is not me]
        drained_disks = []
        for member in members_that_must_sync(other_members):
            is_drained = member.tier(Tier.COLD).admin is AdminState.OUT
            if is_drained and member.id in members_missing_copies:
                drained_disks.append(TierRef(member.id, Tier.COLD))
        return drained_disks

    def record_shard_report(self, turn: ShardTurn, now: float) -> None:
        """Record that the shard is alive, so that a long save is not mistaken for a hang."""
        self._shard_reported_at = now
        self._shard_report = turn
        if self._shard_stop_deadline is not None:
            self._shard_stop_deadline = now + SILENT_SHARD_S

    def on_shard_stopped(self, error: str | None, now: float) -> list[Action]:
        """Start the exit after the shard has ended.

        An end that was not ordered, or not clean, counts as a failure.
        """
        actions: list[Action] = []
        was_ordered_to_stop = self._shard_stop_deadline is not None
        if error is not None or not was_ordered_to_stop:
            reason = "stopped" if error is None else error
            line = log(
                "critical",
                "shard_ended",
                reason=reason,
                effect="the thread that serves requests has ended unexpectedly, so this node exits",
                remedy="start the node again, and report this as a bug",
            )
            actions.append(line)
            self._shard_stop_deadline = now
            self._counters["shard_failures"] += 1

        if self._exit_deadline is None:
            self._exit_deadline = now + EXIT_TIMEOUT_S
        return actions

    def _leave_proposal(self) -> Proposal | None:
        """Propose `NodeStopped`, so that the others need not wait for the failure detector.

        Call this once the shard has stopped. Return None if this process is no longer a member.
        """
        if self.stage is not JoinStage.JOINED:
            return None

        node = self._settings.id
        command = NodeStopped(id="", by=node, node=node, incarnation=self.incarnation)
        return Proposal(SUBJECT, key=("leave", self.incarnation), command=command)

    def finish(self, now: float) -> list[Action]:
        """End a stopping process, once its shard has ended and the map shows that it has left.

        Both waits have a timeout.
        """
        if self._shard_stop_deadline is None or self._is_finished:
            return []

        if self._exit_deadline is None:  # The shard is still running.
            if now >= self._shard_stop_deadline:
                return self.on_shard_stopped("it is hung, and may have saved nothing", now)
            return []

        has_left = self.stage is not JoinStage.JOINED
        if not has_left and now < self._exit_deadline:
            return []

        self._is_finished = True
        has_shard_failed = self._counters["shard_failures"] > 0
        return [
            log("info", "stopped", told_the_cluster=has_left),
            Finish(ok=not has_shard_failed, refusal=self._exit_error or ""),
        ]


def _is_live_member_saving(tier_map: TierMap, silent_members: Container[str]) -> bool:
    """Return whether a responsive member of a stopping cluster has yet to save its entries."""
    for member in tier_map.up:
        is_saving = member.stopping and not tier_map.stop.report_of(member)
        is_responsive = member.id not in silent_members and not member.unreachable_by
        if is_saving and is_responsive:
            return True
    return False


def _linger_after_stop_s(tier_map: TierMap) -> float:
    """Return how long to keep running after a cluster stop, so that others can get the last map."""
    if tier_map.stop.ordered:
        return ORDERED_LINGER_S
    if len(tier_map.members) > 1:
        return LINGER_S
    return 0.0


def _needs_disk_of(node: str, tier_map: TierMap) -> bool:
    """Return whether a stopped cluster may have persistent values on this member's disk alone.

    That is so if the disk worked until the stop, and not all other members are back with saved
    replicas.
    """
    me = tier_map.member(node)
    if me is None or node not in tier_map.awaited or not tier_map.has_ledgers:
        return False

    disk = me.tier(Tier.COLD)
    was_disk_working = me.disk_counts_as_copy and disk.is_usable and not disk.suspect

    other_members = [
        member
        for member in tier_map.members
        if member.id in tier_map.stop.served and member is not me
    ]
    are_others_back_with_data = all(
        tier_map.is_back(member) and member.saved_incarnation and not member.has_crashed
        for member in other_members
    )
    has_replicas = tier_map.copies > 1 and bool(other_members) and are_others_back_with_data
    return was_disk_working and not has_replicas


def _stopping_incarnations(tier_map: TierMap) -> set[str]:
    """Return the incarnations that have announced a stop."""
    return {member.incarnation for member in tier_map.members if member.stopping}


def _keeps_quorum(tier_map: TierMap) -> bool:
    """Return whether the map can still change after all stopping members have exited."""
    if tier_map.is_on_etcd:
        return True

    staying_voters = [member for member in tier_map.up if member.votes and not member.stopping]
    all_voters = tier_map.raft_voters or tier_map.voters
    return len(staying_voters) > len(all_voters) / 2


def rejoin_delay_s(failures: Sequence[Event], wall: float, longest_s: float) -> float:
    """Return how much longer a node has to wait before it rejoins, from 0 to ``longest_s`` seconds.

    The wait doubles with each recent failure beyond TOLERATED_FAILURES, because each return costs
    all members work. The events have the wall times of other machines, so the result is an
    estimate.
    """
    last_failed_at = failures[-1].time
    current_time = max(wall, last_failed_at)  # Our clock may be behind.

    recent = [
        failure for failure in failures if abs(current_time - failure.time) < FAILURE_WINDOW_S
    ]
    excess_failures = len(recent) - TOLERATED_FAILURES
    if excess_failures <= 0:
        return 0.0

    full_delay_s = min(2.0 ** (excess_failures - 1), longest_s)
    elapsed_s = current_time - last_failed_at
    return max(0.0, full_delay_s - elapsed_s)


def failures_of(node: str, events: Iterable[Event]) -> list[Event]:
    """Return the events in which the node crashed or was voted out, oldest first."""
    return [event for event in events if event.ref == node and _is_failure(event)]


def _is_failure(event: Event) -> bool:
    """Whether a member was marked DOWN, or restarted before its crash was noticed."""
    was_up = event.from_state == NodeState.UP
    is_planned = event.reason_code is ReasonCode.STOPPED or event.to_state == NodeState.LEFT
    return was_up and not is_planned
