"""Decides when this process joins the cluster, and which data on its disk it offers to keep.

Each join makes the process a new incarnation. A join *offers* the disk by naming the incarnation
that wrote it (``saved_incarnation``). After a crash, only the disk's ledger, its database of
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
        self._hash_secret = hash_secret  # for the cluster to use, if this node founds it
        self.process_id = process_id
        self.map = TierMap()
        self._started_at = now
        self._next_log_at = 0.0

        # This process's membership. It joins again if the cluster has declared it dead.
        self.stage = JoinStage.OUTSIDE
        self.weight = settings.weight  # determines its share of the keys
        self._join_number = 1
        self.joined_at: float | None = None
        self.is_offering_disk = False  # whether a pending join asks to keep the disk's entries

        # A join waits for a short pause after the previous one, and longer after repeated failures.
        self._rejoin_at = 0.0
        self._backoff_until = 0.0
        self._last_failure: Event | None = None

        # A join also waits until the disk has opened, and has reported what it contains.
        self.disk_report: ColdReady | None = None
        self.missed_changes: MissedChangesFound | None = None  # writes that a failed disk lacks
        self.wait_for_disk_until = now
        self._disk_wait_began_at = now
        self._has_logged_missing_disk = False

        # The last periodic report of the thread that serves requests.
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
        self._disk_wait_began_at = now

    def extend_timeouts(self, seconds: float) -> None:
        """Extend the waits for the disk by a time in which the control worker did not run."""
        self.wait_for_disk_until += seconds
        self._disk_wait_began_at += seconds

    # --- membership -----------------------------------------------------------------------------

    def use_map(self, tier_map: TierMap, now: float, *, is_stopping: bool) -> list[Action]:
        """Work out from a new tier map whether this process has joined, is outside, or was removed.

        Each join has its own id, the incarnation. An id cannot be used again once its membership
        has ended.
        """
        self.map = tier_map
        me = tier_map.member(self._settings.id)
        old_stage = self.stage
        self.stage = self._stage_shown_by(me, is_stopping)

        # We may be outside again after a join: marked DOWN, replaced by another process, or
        # restored after a removal. The next join then needs a new incarnation.
        is_our_join_recorded = me is not None and me.incarnation == self.incarnation
        was_joined_or_removed = old_stage is not JoinStage.OUTSIDE
        if self.stage is JoinStage.OUTSIDE and (is_our_join_recorded or was_joined_or_removed):
            self._join_number += 1  # `incarnation` is derived from this number.

        if self.stage is old_stage:
            return []

        # Record and log that this process has joined, has lost its membership, or was removed.
        self.is_offering_disk = False  # No join is pending any more.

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

    def _stage_shown_by(self, me: Member | None, is_stopping: bool) -> JoinStage:
        """Return whether this node's record in the tier map shows this process as a member."""
        if me is None:
            return JoinStage.OUTSIDE
        if me.state is NodeState.LEFT:
            return JoinStage.REMOVED

        is_up = me.state is NodeState.UP and me.incarnation == self.incarnation
        if is_up and not self._was_declared_stopped(me, is_stopping):
            return JoinStage.JOINED
        return JoinStage.OUTSIDE

    def _was_declared_stopped(self, me: Member, is_stopping: bool) -> bool:
        """Return whether the map declared the cluster stopped while this process kept running.

        That is the effect of `AwaitDisks`. The process then has to join again.
        """
        joined_before_stop = me.since_version < self.map.stop.since
        return joined_before_stop and not me.stopping and not is_stopping

    # --- when to join ---------------------------------------------------------------------------

    def is_ready_to_join(self, now: float) -> bool:
        """Return whether this node is outside the cluster, and knows which entries it still has.

        A join must say which entries the node has kept. Any others are discarded.
        """
        if self.stage is not JoinStage.OUTSIDE:
            return False

        # If the cluster was stopped but this process kept running, its entries are still in memory.
        # Wait until the thread that owns them (the shard) has seen the stop, and reported on them.
        stop_version = self.map.stop.since
        has_shard_seen_stop = self.shard_report.version >= stop_version
        if self._has_run_through_stop and not has_shard_seen_stop:
            return False

        return self.disk_report is not None or self._has_disk_timed_out(now)

    def _has_disk_timed_out(self, now: float) -> bool:
        """Return whether this node has waited for its disk to open for so long that it gives up."""
        # Time spent loading the disk's index must not count as waiting. The thread that loads it
        # sends no reports meanwhile, so measure the wait only up to that thread's last report.
        waited_until = self._shard_reported_at or now

        # Wait longer if the cluster is stopped, and is waiting for this node anyway.
        timeout_s = self._settings.cold_open_s
        if self._settings.id in self.map.awaited:
            timeout_s = max(timeout_s, self._settings.start_wait_s)
        normal_deadline = max(self._disk_wait_began_at + timeout_s, self.wait_for_disk_until)
        if waited_until > normal_deadline:
            return True

        # Normally, joining without the disk discards its values. But after a crash, we may have a
        # record of the writes that the disk has missed. Its values then stay valid even if it
        # opens after the join, so we can give up sooner.
        can_keep_values_of_late_disk = bool(self._crashed_incarnation)
        if not can_keep_values_of_late_disk:
            return False
        short_timeout_s = max(MISSED_CHANGES_WAIT_S, self._disk_wait_s)
        return waited_until > self._disk_wait_began_at + short_timeout_s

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

        has_timed_out = now >= self._disk_wait_began_at + self._disk_wait_s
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

        remaining_s = self._disk_wait_began_at + self._disk_wait_s - now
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
        """Delay the next join if the cluster's event log shows that this node keeps failing."""
        # Set the delay only once for each failure, so that a wrong wall clock cannot prolong it.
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

        # Each join has an id, the incarnation. Name the one that this join replaces, so that the
        # command is rejected if it arrives after a later join.
        me = tier_map.member(settings.id)
        replaced_incarnation = me.incarnation if me is not None else ""

        # Ask to keep the entries on the disk, by naming the incarnation that wrote them. It has
        # either saved them in a clean stop, or crashed.
        disk_written_by = self.saved_incarnation or self._crashed_incarnation
        self.is_offering_disk = bool(disk_written_by)
        has_crashed = bool(disk_written_by) and not self.saved_incarnation

        # The node that founds the cluster also supplies its voters and its secret.
        initial_voters = () if tier_map.raft_voters else settings.voters
        hash_secret = b"" if tier_map.cluster_id else self._hash_secret

        # A node that joins an existing cluster must not become the first voter.
        joins_existing_cluster = bool(settings.joins_through)
        if joins_existing_cluster and not tier_map.raft_voters:
            raft_address = ""
        else:
            raft_address = settings.raft_address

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
            saved_incarnation=disk_written_by,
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
        """The id of this node's earlier run whose entries it still has in full; empty if none."""
        me = self.map.member(self._settings.id)
        if me is None:
            return ""

        # If the cluster was stopped but this process kept running, its entries are still in memory.
        if self._has_run_through_stop:
            return me.saved_incarnation

        # Otherwise they must have been saved to the disk, and not have been invalidated since.
        report = self.disk_report
        if report is None or not report.keepable:  # Only a clean stop leaves a keepable disk.
            return ""
        was_invalidated = report.generation != me.disk.generation
        return "" if was_invalidated else report.incarnation

    @property
    def _crashed_incarnation(self) -> str:
        """The id of this node's crashed run, if the persistent values that it left are still valid.

        They can be valid only while the whole cluster is stopped. Otherwise the result is empty.
        """
        me = self.map.member(self._settings.id)
        if me is None or not self.map.is_stopped:
            return ""

        # After a crash, only the database of persistent values (the ledger) is left on the disk.
        # Until the disk opens, our record of its missed writes has the same facts about the ledger.
        has_disk_opened = self.disk_report is not None and not self.disk_report.failure
        report: ColdReady | MissedChangesFound | None
        report = self.disk_report if has_disk_opened else self.missed_changes
        if report is None or report.ledger_map is None:
            return ""
        if self.map.invalidates_ledger(me.id, earlier=report.ledger_map):
            return ""  # The ledger may have missed writes.

        # The ledger must also be from the very run that the stopped cluster is waiting for.
        awaited_incarnation = me.saved_incarnation
        if process_of(awaited_incarnation) not in report.processes:
            return ""
        return awaited_incarnation


def _needs_disk_of(node: str, tier_map: TierMap) -> bool:
    """Return whether a restarting cluster could lose values if this node joins without its disk."""
    me = tier_map.member(node)
    is_awaited = node in tier_map.awaited
    has_persistent_values = tier_map.has_ledgers
    if me is None or not is_awaited or not has_persistent_values:
        return False

    was_disk_working = me.disk_counts_as_copy and me.disk.is_usable and not me.disk.suspect
    return was_disk_working and not _are_replicas_back(me, tier_map)


def _are_replicas_back(me: Member, tier_map: TierMap) -> bool:
    """Return whether the other members of a stopped cluster are back with copies of our values."""
    served_until_stop = tier_map.stop.served
    others = [m for m in tier_map.members if m.id in served_until_stop and m is not me]
    if tier_map.copies <= 1 or not others:
        return False  # There are no copies.

    return all(
        tier_map.is_back(member) and member.has_saved_disk and not member.has_crashed
        for member in others
    )


def rejoin_delay_s(failures: Sequence[Event], wall: float, longest_s: float) -> float:
    """Return how much longer a node that keeps failing must wait before it rejoins.

    Each return costs all members work. So the delay doubles with each recent failure beyond
    TOLERATED_FAILURES, up to ``longest_s``. ``wall`` is the current time by the wall clock.
    """
    last_failed_at = failures[-1].time
    # The failures were timed by other machines, whose clocks may be ahead of ours.
    current_time = max(wall, last_failed_at)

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
