"""Takes this node through a clean stop: hands its keys over or saves them, and then exits.

If the rest of the cluster keeps running, the node waits until others have copied its entries (the
handover). If the whole cluster stops, it saves them to its disk.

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
from collections.abc import Container

from tiercluster.node.common.messages import (
    Dismiss,
    HandOver,
    StopServing,
    StoreClosed,
)
from tiercluster.node.common.proposals import RESEND_INTERVAL_S, Proposal
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    AdminState,
    Member,
    NodeSaved,
    NodeStopped,
    NodeStopping,
    Tier,
    TierMap,
    TierRef,
    members_that_must_sync,
)

from .actions import Action, Finish, TellShard, log
from .handovers import HandoverDeadline
from .joining import LOG_INTERVAL_S, SUBJECT, Joining, JoinStage

MAX_ELECTION_S = 5.0  # without a quorum for this long, a stop no longer waits for one
SILENT_SHARD_S = 30.0  # a stopping shard that reports no turn for this long counts as hung
EXIT_TIMEOUT_S = 1.0  # how long an exiting process waits for NodeStopped to be committed
OTHER_STOPS_WAIT_S = 0.3  # delay of a handover, in case other members are about to be stopped too
LINGER_S = 0.3  # delay of the exit after a cluster stop, so that all members get the last map
ORDERED_LINGER_S = 1.0  # the same after an operator's command, which waits for that map too

NO_DISK = (
    "{disk} is drained, so this node may hold the only replicas: run `tiercluster tier restore "
    "{disk}`, or send a second signal to stop now and lose them"
)


class Stopping:
    """Decides when a stopping node hands its keys over, stops serving and exits.

    It reads this process's membership from ``joining``, and counts the shard's failures in
    ``counters``.

    Attributes:
        deadline: When the handover is given up; None until the node is asked to stop.
        stop_orders: The stop orders sent to the shard so far, kept in case one is lost.
        is_signalled: Whether this process itself was asked to stop, rather than through the map.
    """

    def __init__(self, settings: NodeSettings, joining: Joining, counters: Counter[str]) -> None:
        self._settings = settings
        self._joining = joining
        self._counters = counters
        self._next_log_at = 0.0

        # Step 1: the node is asked to stop, and waits for other members to copy its entries.
        self.is_signalled = False  # whether it was asked by a signal, rather than through the map
        self._stop_requested_at = 0.0
        self._wait_for_other_stops_until = 0.0  # in case the whole cluster is being stopped
        self.deadline: HandoverDeadline | None = None

        # Step 2: the thread that serves requests (the shard) is told to stop, and closes its store.
        self.stop_orders: list[StopServing | Dismiss] = []
        self._shard_stop_deadline: float | None = None  # when a silent shard counts as hung
        self._store_closed: StoreClosed | None = None
        self._last_needed_at = 0.0  # when other stopping members last needed this node

        # Step 3: the shard has ended. The process exits once the map shows that it has left.
        self._exit_deadline: float | None = None  # when to exit even if the map does not
        self._is_finished = False

    @property
    def is_stopping(self) -> bool:
        """Whether a stop has begun. The node may still be serving, during its handover."""
        return self.deadline is not None or self._shard_stop_deadline is not None

    @property
    def is_shard_stopping(self) -> bool:
        """Whether the shard has been told to stop serving, or has ended."""
        return self._shard_stop_deadline is not None

    @property
    def has_shard_ended(self) -> bool:
        return self._exit_deadline is not None

    @property
    def _map(self) -> TierMap:
        return self._joining.map

    def extend_timeouts(self, seconds: float) -> None:
        """Extend the timeouts by a time in which the control worker did not run.

        Otherwise a suspended machine would give up entries as soon as it woke.
        """
        self._stop_requested_at += seconds
        self._wait_for_other_stops_until += seconds
        self._last_needed_at += seconds

        if self._shard_stop_deadline is not None:
            self._shard_stop_deadline += seconds
        if self._exit_deadline is not None:
            self._exit_deadline += seconds

    def on_membership_changed(self, now: float) -> None:
        """Restart the time for which this node lingers after a cluster stop."""
        self._last_needed_at = now

    # --- handing over ---------------------------------------------------------------------------

    def stop(self, now: float) -> list[Action]:
        """Begin a clean stop, which first hands this node's keys over. Further calls do nothing."""
        if self.is_stopping:
            return []
        self.deadline = HandoverDeadline(now)
        self._next_log_at = now + LOG_INTERVAL_S
        self._stop_requested_at = now
        return [TellShard(HandOver()), log("info", "asked_to_stop")]

    def wait_for_other_stops(self, old_map: TierMap, now: float) -> None:
        """Delay the handover whenever another member begins to stop too: all may be stopping."""
        me = self._joining.member
        if me is None or not me.stopping:
            return

        newly_stopping = _stopping_incarnations(self._map) - _stopping_incarnations(old_map)
        if newly_stopping:
            self._wait_for_other_stops_until = now + self._other_stops_wait_s(me, self._map)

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

    def may_leave(self, now: float) -> bool:
        """Return whether this node is stopping, and may now give up its keys."""
        if not self.is_stopping:
            return False

        # First the map must record our stop, and any pending join that brings our saved entries.
        me = self._joining.member
        is_stop_unrecorded = me is not None and not me.stopping
        is_join_pending = self._joining.is_offering_disk
        if is_stop_unrecorded or is_join_pending:
            # If that takes longer than an election, there is no quorum, and we go ahead anyway.
            return now > self._stop_requested_at + MAX_ELECTION_S

        if me is None or self._map.is_stopped:
            return True  # There is no handover to wait for.

        # Give the other members time to announce stops of their own. If all of them stop, each
        # saves its entries to its disk instead of handing them over.
        return now >= self._wait_for_other_stops_until

    def stop_proposal(self, me: Member) -> Proposal | None:
        """Return the command, if one is due, that tells the cluster how far our stop has come.

        The node first announces its stop. If the whole cluster is stopping, it later also reports
        how many entries it has saved to its disk.
        """
        if not me.stopping and not self.is_shard_stopping:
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

    def advance_handover(
        self, tier_map: TierMap, has_keys_to_hand_over: bool, quorum_lost_s: float, now: float
    ) -> list[Action]:
        """Keep a stopping node serving until other members have its entries, and then stop it.

        The node stops sooner if the copying stalls, or if the cluster has lost its quorum.
        """
        deadline = self.deadline
        if deadline is None or self.is_shard_stopping:
            return []

        can_commit = quorum_lost_s <= MAX_ELECTION_S
        if can_commit and not self.may_leave(now):
            return []  # The stop is still being announced.

        is_in_running_cluster = self._joining.stage is JoinStage.JOINED and not tier_map.is_stopped
        if not (has_keys_to_hand_over and is_in_running_cluster):
            return self._stop_serving(now)  # The handover is complete, or none is needed.

        # For each member that is still copying, the number of slots that it lacks.
        missing_slots = {node: count for node, count in deadline.missing_slots.items() if count > 0}

        # A member cannot take our entries while an operator has taken its disk out of service. That
        # is planned work, so keep waiting for it.
        drained_disks = self._find_drained_disks(tier_map, missing_slots)
        if drained_disks:
            deadline.postpone(now)

        if can_commit and now < deadline.expires_at:
            return self._log_wait_for_copies(missing_slots, drained_disks, now)
        return self._log_failed_handover(missing_slots, can_commit) + self._stop_serving(now)

    def _find_drained_disks(
        self, tier_map: TierMap, members_missing_copies: Container[str]
    ) -> list[TierRef]:
        """Return the drained disks that keep other members from taking this stopping node's data.

        The list is empty if this node has no readable disk itself.
        """
        me = tier_map.member(self._settings.id)
        if me is None or not me.disk.is_readable:
            return []

        other_members = [member for member in tier_map.serving if member is not me]
        drained_disks = []
        for member in members_that_must_sync(other_members):
            is_drained = member.disk.admin is AdminState.OUT
            if is_drained and member.id in members_missing_copies:
                drained_disks.append(TierRef(member.id, Tier.COLD))
        return drained_disks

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
        uncopied_parts = self._joining.shard_report.sole_parts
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

    # --- ending ---------------------------------------------------------------------------------

    def on_store_closed(self, closed: StoreClosed, has_quorum: bool, now: float) -> list[Action]:
        """Record that this node has closed its store; log how many entries it saved and lost."""
        self._store_closed = closed
        self._last_needed_at = now  # If the whole cluster stops, our wait for the others begins.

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

        ``closed`` says how many entries were saved to the disk, and how many could not be. The
        saved ones are lost too, if the cluster will not use that disk again.
        """
        me = self._map.member(self._settings.id)
        if me is None or me.process != self._joining.process_id:
            return 0  # This process is not a member.
        if me.handed_over:
            return 0  # Other members have its entries.

        if self._map.is_stopped:
            will_disk_be_used = me.has_saved_disk
        elif has_quorum:
            will_disk_be_used = False  # The cluster goes on, and others take over this node's keys.
        else:
            will_disk_be_used = me.serves  # Without a quorum, nobody can take over its keys.

        return closed.lost if will_disk_be_used else closed.lost + closed.entries

    def dismiss_shard(
        self, silent_members: Container[str], quorum_lost_s: float, now: float
    ) -> list[Action]:
        """When the whole cluster stops, end our serving thread (the shard) once nobody needs it.

        This node may have saved its entries before the others have. They then still need its vote,
        and its copy of the map, to record that they have saved theirs.
        """
        tier_map = self._map
        has_saved = self._store_closed is not None
        is_already_dismissed = Dismiss() in self.stop_orders
        if not has_saved or not tier_map.is_stopped or is_already_dismissed:
            return []

        is_stopped_by_command = bool(tier_map.stop.ordered) and not self.is_signalled
        if is_stopped_by_command and self._settings.stay_after_stop:
            return []  # Stay idle: a supervisor would restart the process, whatever its exit code.

        # The map marks all members DOWN together, once the last one has saved its entries.
        me = self._joining.member
        are_others_still_saving = me is not None and me.stopping
        if are_others_still_saving:
            # Wait without limit for the members that answer. It may be impossible to mark silent
            # ones DOWN, so they get only a grace period.
            if _is_live_member_saving(tier_map, silent_members):
                self._last_needed_at = now
            needed_until = self._last_needed_at + MAX_ELECTION_S
        else:
            needed_until = self._last_needed_at + _linger_after_stop_s(tier_map)

        can_commit = quorum_lost_s <= MAX_ELECTION_S  # Without a quorum, waiting would not help.
        if can_commit and now < needed_until:
            return []

        self.stop_orders.append(Dismiss())
        return [TellShard(Dismiss())]

    def note_shard_is_alive(self, now: float) -> None:
        """Restart the shard's timeout, so that a long save is not mistaken for a hang."""
        if self._shard_stop_deadline is not None:
            self._shard_stop_deadline = now + SILENT_SHARD_S

    def on_shard_stopped(self, error: str | None, now: float) -> list[Action]:
        """Start the process's exit, because the thread that serves requests (the shard) has ended.

        It counts as a failure if the shard has ended with an ``error``, or without being told to.
        """
        actions: list[Action] = []
        was_ordered_to_stop = self.is_shard_stopping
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

    def leave_proposal(self) -> Proposal | None:
        """Propose `NodeStopped`, so that the others need not wait for the failure detector.

        Call this once the shard has stopped. Return None if this process is no longer a member.
        """
        if self._joining.stage is not JoinStage.JOINED:
            return None

        node = self._settings.id
        command = NodeStopped(id="", by=node, node=node, incarnation=self._joining.incarnation)
        return Proposal(SUBJECT, key=("leave", self._joining.incarnation), command=command)

    def finish(self, now: float, exit_error: str | None) -> list[Action]:
        """Take the last step of a stop, which ends the process.

        This waits until the thread that serves requests (the shard) has ended, and then until the
        map shows that this node has left. Both waits have a timeout. ``exit_error`` is the message
        to exit with, if the cluster has rejected this node.
        """
        if self._shard_stop_deadline is None:
            return []  # The shard has not been told to stop yet.
        if self._is_finished:
            return []

        # Wait for the shard to end, which sets the deadline for the exit.
        if self._exit_deadline is None:
            if now >= self._shard_stop_deadline:
                return self.on_shard_stopped("it is hung, and may have saved nothing", now)
            return []

        # Wait for the map to show that this node has left.
        has_left = self._joining.stage is not JoinStage.JOINED
        if not has_left and now < self._exit_deadline:
            return []

        self._is_finished = True
        has_shard_failed = self._counters["shard_failures"] > 0
        return [
            log("info", "stopped", told_the_cluster=has_left),
            Finish(ok=not has_shard_failed, refusal=exit_error or ""),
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
