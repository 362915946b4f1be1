"""Decides when this process joins the cluster, and which data on its disk it offers to keep.

Each join makes the process a new *incarnation*. A join *offers* the disk by naming the incarnation
that wrote it (``saved_incarnation``). After a crash, only the disk's *ledger*, its database of
persistent entries, can be offered.

The process has a unique id, and each join makes it a new incarnation ``process_id#n``:

    OUTSIDE --caught up with the map, NodeJoined applied--> JOINED
    JOINED --DOWN in the map, or replaced by another incarnation--> OUTSIDE, n + 1
    any --LEFT: an operator removed it--> REMOVED --restored--> OUTSIDE, n + 1

A join without an offer discards the disk's entries, so the node first waits for its disk to open.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum

from tiercluster.node.common.messages import (
    ColdReady,
    MissedChangesFound,
    ShardTurn,
)
from tiercluster.node.common.proposals import Proposal
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    Event,
    MapState,
    Member,
    NodeJoined,
    NodeState,
    ReasonCode,
    Tier,
    TierMap,
    process_of,
)

from .actions import Action, log

REJOIN_PAUSE_S = 1.0  # between two joins of one process
# A node may fail this often within FAILURE_WINDOW_S, and still rejoin at once.
TOLERATED_FAILURES = 2
FAILURE_WINDOW_S = 300.0
# The longest wait for a disk that loses nothing by opening after the join.
MISSED_CHANGES_WAIT_S = 5.0
LOG_INTERVAL_S = 10.0  # between two log lines about a wait

SUBJECT = "membership"  # of the proposals to join and to stop


class JoinStage(StrEnum):
    """Whether this process is a member. The module docstring shows the transitions."""

    OUTSIDE = "outside"
    JOINED = "joined"
    REMOVED = "removed"


class Joining:
    """Tracks whether this process is a member, and proposes its join when that is due.

    Attributes:
        map: The last tier map.
        weight: The weight to join with. `RoomCheck` may reset it to the member's old weight.
        joined_at: When the current incarnation joined; None unless the stage is JOINED.
        is_offering_disk: Whether a join that offers a saved disk is in flight.
        disk_report: The cold store's report from startup; None until it arrives.
        missed_changes: Takes the place of that report, for a ledger whose disk has not opened.
        wait_for_disk_until: How long the join waits for a cold process that is starting or opening.
        shard_report: The shard's last periodic report.
    """

    def __init__(
        self, settings: NodeSettings, process_id: str, now: float, hash_secret: bytes
    ) -> None:
        self._settings = settings
        self._hash_secret = hash_secret
        self.process_id = process_id
        self.map = TierMap()
        self._started_at = now
        self._next_log_at = 0.0

        self.stage = JoinStage.OUTSIDE
        self.weight = settings.weight
        self._join_number = 1  # the n of the incarnation ``process_id#n``; only rises
        self.joined_at: float | None = None
        self.is_offering_disk = False

        # A join waits for the pause after the previous join, and for a flapping node's backoff.
        self._rejoin_at = 0.0
        self._backoff_until = 0.0
        self._last_failure: Event | None = None  # for which the backoff was set

        # Waiting for the disk. The timeouts count from when this node caught up with the map.
        self.disk_report: ColdReady | None = None
        self.missed_changes: MissedChangesFound | None = None
        self.wait_for_disk_until = now
        self._caught_up_at = now
        self._has_logged_missing_disk = False

        self.shard_report = ShardTurn(now, frozenset())
        self._shard_reported_at: float | None = None

    @property
    def incarnation(self) -> str:
        """This process's current incarnation or, while it is not a member, its next one."""
        return f"{self.process_id}#{self._join_number}"

    @property
    def member(self) -> Member | None:
        """This process's member record in the tier map; None unless it is a live member."""
        if self.stage is not JoinStage.JOINED:
            return None
        return self.map.member(self._settings.id)

    def record_shard_report(self, report: ShardTurn, now: float) -> None:
        self._shard_reported_at = now
        self.shard_report = report

    def restart_disk_timeouts(self, now: float) -> None:
        """Keep the waits for the disk from running out before this node has a current map."""
        self._caught_up_at = now

    def extend_timeouts(self, seconds: float) -> None:
        """Extend the waits for the disk by a time in which the control worker did not run."""
        self.wait_for_disk_until += seconds
        self._caught_up_at += seconds

    # --- membership -----------------------------------------------------------------------------

    def use_map(self, tier_map: TierMap, now: float, *, is_stopping: bool) -> list[Action]:
        """Work out from a new tier map whether this process has joined, is outside, or was removed.

        If its membership has ended, choose a new incarnation id for the next join.
        """
        self.map = tier_map
        old_stage = self.stage
        me = tier_map.member(self._settings.id)
        is_removed = me is not None and me.state is NodeState.LEFT
        lists_our_incarnation = me is not None and me.incarnation == self.incarnation
        is_up = (
            me is not None
            and me.state is NodeState.UP
            and not self._was_declared_stopped(me, is_stopping)
        )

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

    def _was_declared_stopped(self, me: Member, is_stopping: bool) -> bool:
        """Return whether the map declared the cluster stopped while this process kept running.

        That is the effect of `AwaitDisks`. The process then has to join again.
        """
        joined_before_stop = me.since_version < self.map.stop.since
        return joined_before_stop and not me.stopping and not is_stopping

    def _on_stage_changed(self, tier_map: TierMap, now: float) -> list[Action]:
        """Reset the state that belongs to the previous join stage, and log the new stage."""
        me = tier_map.member(self._settings.id)
        self.is_offering_disk = False

        if self.stage is JoinStage.JOINED:
            self.joined_at = now
            self._rejoin_at = now + REJOIN_PAUSE_S
            level = "info"
        else:
            self.joined_at = None
            level = "warning"

        line = log(
            level,
            f"membership_{self.stage}",
            incarnation=self.incarnation,
            map_version=tier_map.version,
            reason=me.reason if me is not None else "",
        )
        return [line]

    # --- when to join ---------------------------------------------------------------------------

    def is_ready_to_join(self, now: float) -> bool:
        """Return whether this node is outside the cluster, and knows what its disk contains.

        The join says whether the disk has valid entries, so joining earlier could discard them.
        """
        if self.stage is not JoinStage.OUTSIDE:
            return False

        # If this process kept running through a cluster stop, its shard must first see that stop,
        # and report which entries it has kept.
        has_shard_seen_stop = self.shard_report.version >= self.map.stop.since
        if self._has_run_through_stop and not has_shard_seen_stop:
            return False

        has_disk_reported = self.disk_report is not None
        return has_disk_reported or self._has_disk_timed_out(now)

    def _has_disk_timed_out(self, now: float) -> bool:
        """Return whether this node has waited long enough for its disk to open."""
        timeout_s = self._settings.cold_open_s
        if self._settings.id in self.map.awaited:  # A stopped cluster is waiting for this node.
            timeout_s = max(timeout_s, self._settings.start_wait_s)
        deadline = max(self._caught_up_at + timeout_s, self.wait_for_disk_until)

        # After a crash, the record of the changes that the disk has missed is enough to offer its
        # values. The disk may then open after the join, so wait less.
        if self._crashed_incarnation:
            short_timeout_s = max(MISSED_CHANGES_WAIT_S, self._disk_wait_s)
            deadline = min(deadline, self._caught_up_at + short_timeout_s)

        # Count only the time until the shard's last report. If the shard has been silent since, it
        # may be busy loading the disk's index.
        waited_until = self._shard_reported_at or now
        return waited_until > deadline

    def try_to_join(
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
        has_disk_failed = self.disk_report is not None and self.disk_report.failure is not None
        if not has_disk_failed or self._has_run_through_stop:
            return False

        has_timed_out = now >= self._caught_up_at + self._disk_wait_s
        return not has_timed_out and _needs_disk_of(self._settings.id, self.map)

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
        has_waited_without_success = self.disk_report is None and self._disk_wait_s > 0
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

    # --- what to offer --------------------------------------------------------------------------

    def _join_proposal(self, tier_map: TierMap) -> Proposal:
        """Build the proposal that makes this process a member of the cluster."""
        settings = self._settings

        # Naming the incarnation to be replaced keeps a delayed join from displacing a later one.
        me = tier_map.member(settings.id)
        replaced_incarnation = me.incarnation if me is not None else ""

        # Offer the data on the disk, whether it was saved cleanly or has survived a crash.
        offered_incarnation = self.saved_incarnation or self._crashed_incarnation
        self.is_offering_disk = bool(offered_incarnation)
        has_crashed = self.is_offering_disk and not self.saved_incarnation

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
            complete_version=self.shard_report.complete_version,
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
    def _has_run_through_stop(self) -> bool:
        """Whether this process kept running, with its entries, while the cluster is stopped."""
        me = self.map.member(self._settings.id)
        has_our_data = me is not None and process_of(me.saved_incarnation) == self.process_id
        return has_our_data and self.map.is_stopped

    @property
    def saved_incarnation(self) -> str:
        """The earlier incarnation whose data this node still has in full; empty if none."""
        me = self.map.member(self._settings.id)
        if me is None:
            return ""
        # The cluster was stopped, but this process kept its entries.
        if self._has_run_through_stop:
            return me.saved_incarnation

        # The disk must have been closed cleanly, and not have been reset in the tier map since.
        disk = self.disk_report
        if disk is None or not disk.keepable:
            return ""
        was_reset = disk.generation != me.tier(Tier.COLD).generation
        return "" if was_reset else disk.incarnation

    @property
    def _crashed_incarnation(self) -> str:
        """The crashed incarnation whose persistent values are on this node's disk.

        It is empty unless the cluster is stopped and still trusts those values.
        """
        me = self.map.member(self._settings.id)
        if me is None or not self.map.is_stopped:
            return ""

        # If the disk has not opened, the record of the changes that it missed describes it instead.
        has_disk_opened = self.disk_report is not None and not self.disk_report.failure
        disk = self.disk_report if has_disk_opened else self.missed_changes
        if disk is None or disk.ledger_map is None:
            return ""

        # The disk's ledger must not have missed a write, and must have been used by the process
        # that the map names in `saved_incarnation`.
        is_trusted = not self.map.invalidates_ledger(me.id, earlier=disk.ledger_map)
        is_expected_disk = process_of(me.saved_incarnation) in disk.processes
        return me.saved_incarnation if is_trusted and is_expected_disk else ""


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
