"""The life of a node's process: joining, rejoining, readiness, stopping and exit. Pure.

The process has a unique id, and each join makes it a new incarnation ``process_id#n``:

    OUTSIDE --caught up with the map, NodeJoined applied--> JOINED --the shard serves--> ready
    JOINED --DOWN in the map, or replaced by another incarnation--> OUTSIDE, n + 1
    any --LEFT: an operator removed it--> REMOVED --restored--> OUTSIDE, n + 1

A clean stop is announced with NodeStopping, and then goes one of two ways:

    others stay --its keys are handed over, or no progress for HAND_OVER_S--> the shard stops
        --NodeStopped applied, or STOPPED_S over--> Finish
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
from tiercluster.node.common.proposals import AGAIN_S, Proposal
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
    process_of,
    relied_on,
)

from .actions import Action, BecomeReady, Finish, TellShard, log
from .handovers import HandoverDeadline

REJOIN_PAUSE_S = 1.0  # between two joins of one process
FREE_LOSSES = 2  # a node may be lost this often within LATELY_S, and still rejoin at once
LATELY_S = 300.0
READY_TIMEOUT_S = 2.0  # after joining, announce readiness by then even if the shard does not serve
MISSED_CHANGES_WAIT_S = (
    5.0  # the longest wait for a disk that loses nothing by opening after the join
)
LOG_EACH_S = 10.0  # between two log lines about a wait
ELECTION_S = 5.0  # without a quorum for this long, a stop no longer waits for one
SILENT_SHARD_S = 30.0  # a stopping shard that reports no turn for this long counts as hung
STOPPED_S = 1.0  # how long an exiting process waits for NodeStopped to be committed
GATHER_S = 0.3  # delay of a handover, in case other members are about to be stopped too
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
    "{node} was abandoned when the voters were recovered, and another {node} is now running at "
    "{address}: empty {data} and start this node with --join and another --id"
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
        awaits_cold_until: How long the join waits for a cold process that is starting or opening.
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
        # The n of the incarnation ``process_id#n``. It only rises.
        self._joins = 1
        self.stage = JoinStage.OUTSIDE
        self.weight = settings.weight
        # A join waits for both: the pause after the last join, and the delay of a flapping node.
        self._rejoin_at = self._held_down_until = 0.0
        # The last failure of this node for which a delay before rejoining was set.
        self._last_loss: Event | None = None
        self._counters = counters
        self.cold: ColdReady | None = None
        self.missed_changes: MissedChangesFound | None = None
        self.awaits_cold_until = now
        self._has_given_up_cold = False
        # `_behind_at` is when this node was last not caught up. Waits for the disk count from it.
        self._started_at = self._behind_at = now
        self._turned_at: float | None = None  # the shard's last turn
        # The shard's last periodic report.
        self._turn = ShardTurn(now, frozenset())
        self._joined_at: float | None = None
        self.is_ready = False
        # Whether the voters were replaced by force, without this node, since its last join.
        self._is_abandoned = False
        self.deadline: HandoverDeadline | None = None  # set once the node is asked to stop
        self._log_at = 0.0
        self.stop_orders: list[StopServing | Dismiss] = []
        self._map = TierMap()
        # When the stop was requested; until when the handover waits for other members to announce
        # their stops; and when a stopping cluster last needed this node.
        self._asked_at = self._gathers_until = self._needed_at = 0.0
        self._is_joining = False  # a join that offers a saved disk is in flight
        self.is_signalled = False
        self._closed: StoreClosed | None = None
        # When a silent shard counts as hung. None until the shard is told to stop, or has ended.
        self._stop_by: float | None = None
        # When to exit even without a committed `NodeStopped`. None until the shard has ended.
        self._leave_by: float | None = None
        self._is_finished = False
        self._refusal = ""  # the advice that was logged for the current removal
        self._exit_error = ""  # the error to exit with, if the cluster rejects this node
        self._stays = settings.has_vote  # whether the process keeps running after a removal

    @property
    def incarnation(self) -> str:
        """The id of this process's current or next membership. Each join has a new id."""
        return f"{self._process_id}#{self._joins}"

    @property
    def is_stopping(self) -> bool:
        """Whether a stop has begun. The node may still be serving, during its handover."""
        return self.deadline is not None or self._stop_by is not None

    @property
    def takes_part(self) -> bool:
        """Whether this process is a member whose shard has not been told to stop serving."""
        return self.stage is JoinStage.JOINED and self._stop_by is None

    def held_up(self, seconds: float) -> None:
        """Extend the timeouts by a time in which the control worker did not run.

        Otherwise a suspended machine would give up entries as soon as it woke.
        """
        self.awaits_cold_until += seconds
        self._behind_at += seconds
        self._asked_at += seconds
        self._gathers_until += seconds
        self._needed_at += seconds
        if self._stop_by is not None:
            self._stop_by += seconds
        if self._leave_by is not None:
            self._leave_by += seconds

    # --- joining --------------------------------------------------------------------------------

    def use_map(
        self,
        tier_map: TierMap,
        now: float,
        is_caught_up: bool = True,
        has_lost_split_brain: bool = False,
    ) -> list[Action]:
        """Update the join stage from a new map, and begin to stop if the map orders it.

        Whenever another member starts stopping too, the handover is delayed again, in case the
        entire cluster is being stopped. ``has_lost_split_brain`` says that a member has told this
        node of a forced reconfiguration that it missed.
        """
        old, self._map = self._map, tier_map
        actions = self._use_stage(tier_map, now)
        me = self._me
        # Two abandoned voters have a quorum, and catch up with their old log. One may then learn of
        # the forced reconfiguration from a map alone, without a `SplitBrainLost`.
        shows_recovery = is_caught_up and tier_map.recovered_in > old.version > 0
        self._is_abandoned |= me is None and (has_lost_split_brain or shows_recovery)
        if (me and me.stopping) or (is_caught_up and tier_map.stop.ordered > old.version):
            actions += self.stop(now)
        if me and me.stopping and _stopping(tier_map) - _stopping(old):
            self._gathers_until = now + self._gather_s(me, tier_map)
        return actions

    def _gather_s(self, me: Member, tier_map: TierMap) -> float:
        """Return the seconds that a stopping node waits to see whether others are stopping too.

        If the whole cluster stops, each node saves its entries instead of handing them over.
        """
        # Without replicas the others would have to hold all our values, and may lack the room.
        if tier_map.copies == 1 or not _keeps_quorum(tier_map):
            return self._settings.stop_together_s
        # The members of a machine get the same signal, so a missing announcement was probably lost.
        if any(m.machine == me.machine and not m.stopping for m in tier_map.serving):
            return AGAIN_S + GATHER_S
        return GATHER_S

    @property
    def _me(self) -> Member | None:
        """This process's member record in the tier map; None unless it is a live member."""
        return self._map.member(self._settings.id) if self.stage is JoinStage.JOINED else None

    def _use_stage(self, tier_map: TierMap, now: float) -> list[Action]:
        """Work out from the tier map whether this process has joined, is outside, or was removed.

        If its membership has ended, choose a new incarnation id for the next join.
        """
        before = self.stage
        me = tier_map.member(self._settings.id)
        is_ours = me is not None and me.incarnation == self.incarnation
        if me is not None and me.state is NodeState.LEFT:
            self.stage = JoinStage.REMOVED
        elif (
            me is not None
            and is_ours
            and me.state is NodeState.UP
            and not self._was_declared_stopped(me)
        ):
            self.stage = JoinStage.JOINED
        elif is_ours or before is not JoinStage.OUTSIDE:
            self.stage = JoinStage.OUTSIDE
            self._joins += 1
        return [] if self.stage is before else self._stage_changed(tier_map, now)

    def _was_declared_stopped(self, me: Member) -> bool:
        """Return whether the map declared the cluster stopped while this process kept running.

        That is the effect of `AwaitDisks`. The process then has to join again.
        """
        return me.since_version < self._map.stop.since and not (me.stopping or self.is_stopping)

    def _stage_changed(self, tier_map: TierMap, now: float) -> list[Action]:
        """Reset the state that belongs to the previous join stage, and log the new stage."""
        stage = self.stage
        self._is_joining = False
        self._joined_at = now if stage is JoinStage.JOINED else None
        self._needed_at = now
        if stage is JoinStage.JOINED:
            self._is_abandoned = False
            self._rejoin_at = now + REJOIN_PAUSE_S
        level = "info" if stage is JoinStage.JOINED else "warning"
        me = tier_map.member(self._settings.id)
        why = me.reason if me else ""
        self._stays = me is not None and me.votes
        self._refusal = ""
        return [
            log(
                level,
                f"membership_{stage}",
                incarnation=self.incarnation,
                map_version=tier_map.version,
                reason=why,
            )
        ]

    def proposals(
        self, state: MapState, is_caught_up: bool, now: float, wall: float, may_join: bool = True
    ) -> tuple[list[Proposal], list[Action]]:
        """Return the join or stop command that is due, if any, and the accompanying actions.

        A node that was removed or replaced also begins its exit here. ``may_join`` is False while
        `Identity` or `Resumption` holds the join back.
        """
        proposal = None
        actions = list[Action]()
        if not is_caught_up:
            self._behind_at = now
        elif self.stage is JoinStage.REMOVED and not self._refusal:
            actions += self._removed(state.map, now)
        elif self._is_abandoned and self.stage is JoinStage.OUTSIDE:
            actions += self._end_if_replaced(state.map, now)
        if self._leave_by is not None:
            proposal = self._leave_proposal()
        elif self.is_stopping and self._me is not None:
            proposal = self._stop_proposal(self._me)
        elif is_caught_up and may_join and self._may_join(now):
            actions += self._hold_down(state.events, now, wall)
            if self._waits_for_missing_disk(now):
                actions += self._log_wait_for_disk(now)
            elif now >= max(self._rejoin_at, self._held_down_until):
                proposal = self._join_proposal(state.map)
                actions += self._log_missing_disk(now)
        return [proposal] if proposal is not None else [], actions

    def _waits_for_missing_disk(self, now: float) -> bool:
        """Return whether to delay joining, because the cluster needs a disk that failed to open.

        The disk may not be mounted yet.
        """
        # 1. All machines boot, and their nodes start a second before the disks are mounted.
        # 2. They join without their disks, and the cluster resumes.
        # 3. The disks open. Any key may have changed by now, so all their entries are given up.
        has_failed = self.cold is not None and self.cold.failure is not None
        is_in_time = now < self._behind_at + self._disk_wait_s
        is_missing = has_failed and not self._runs_through_stop
        return is_missing and is_in_time and _needs_disk_of(self._settings.id, self._map)

    @property
    def _disk_wait_s(self) -> float:
        """How long a missing disk is awaited: without missed changes, as long as a late member.

        Missed changes keep its ledger valid if this node joins before the others stop waiting for
        it.
        """
        if not (self.missed_changes and self._ledger_of):
            return self._settings.start_wait_s
        return self._settings.start_wait_s / 2 if self.missed_changes.has_marker else 0.0

    def _log_wait_for_disk(self, now: float) -> list[Action]:
        if now < self._log_at:
            return []
        self._log_at = now + LOG_EACH_S
        left_s = self._behind_at + self._disk_wait_s - now
        return [log("warning", "waits_for_disk", left_s=round(left_s))]

    def _log_missing_disk(self, now: float) -> list[Action]:
        """Log once that this node joins without its disk, which did not open in time."""
        if self.cold is not None or not self._disk_wait_s or self._has_given_up_cold:
            return []
        self._has_given_up_cold = True
        after_s = round(now - self._started_at, 1)
        because = "the disk did not open in time, so what it holds may be discarded"
        return [log("error", "joins_without_disk", after_s=after_s, because=because)]

    def _hold_down(self, events: Iterable[Event], now: float, wall: float) -> list[Action]:
        """Delay the next join of a node that keeps failing (`hold_down_s`).

        The delay is set once for each loss, on the monotonic clock, so that a wrong wall clock
        cannot prolong it.
        """
        losses = losses_of(self._settings.id, events)
        if not losses or losses[-1] == self._last_loss:
            return []
        wait_s = hold_down_s(losses, wall, self._settings.detector.rejoin_max_s)
        self._last_loss = losses[-1]
        self._held_down_until = now + wait_s
        if not wait_s:
            return []
        because = "it failed several times recently"
        return [log("warning", "waits_to_join", seconds=round(wait_s, 1), because=because)]

    def _may_join(self, now: float) -> bool:
        """Return whether this node should join, and has waited long enough for its disk to open.

        The join says whether the disk has valid entries, so joining earlier could discard them.
        """
        # A join in flight is completed even during a stop. If it took effect after the store was
        # closed, the cluster would resume without this disk.
        is_wanted = not self.is_stopping or (self._is_joining and self._stop_by is None)
        is_outside = self.stage is JoinStage.OUTSIDE and is_wanted
        timeout_s = self._settings.cold_open_s
        if self._settings.id in self._map.awaited:
            timeout_s = max(timeout_s, self._settings.start_wait_s)
        # The timeout is measured by the shard's turns: a silent shard may be unpacking the index.
        until = max(self._behind_at + timeout_s, self.awaits_cold_until)
        if self._ledger_of:
            until = min(until, self._behind_at + max(MISSED_CHANGES_WAIT_S, self._disk_wait_s))
        knows_cold = self.cold is not None or (self._turned_at or now) > until
        # The shard of a process that runs on must first say what it has sealed.
        is_sealing = self._runs_through_stop and self._turn.version < self._map.stop.since
        return is_outside and knows_cold and not is_sealing

    @property
    def _runs_through_stop(self) -> bool:
        """Whether this process kept running, with its entries, while the cluster is stopped."""
        me = self._map.member(self._settings.id)
        is_mine = me is not None and process_of(me.disk_of) == self._process_id
        return is_mine and self._map.is_stopped

    def _join_proposal(self, tier_map: TierMap) -> Proposal:
        """Build the `NodeJoined` proposal.

        It names the incarnation that it replaces, so that a delayed join cannot displace a later
        one.
        """
        me = tier_map.member(self._settings.id)
        settings = self._settings
        expected = me.incarnation if me is not None else ""
        self._is_joining = bool(self.disk_of or self._ledger_of)
        command = NodeJoined(
            id="",
            by=settings.id,
            node=settings.id,
            cluster=settings.cluster,
            address=settings.address,
            raft=""
            if settings.joins_through and not tier_map.raft_voters
            else settings.raft_address,
            weight=self.weight,
            expected=expected,
            incarnation=self.incarnation,
            disk_of=self.disk_of or self._ledger_of,
            has_crashed=not self.disk_of and bool(self._ledger_of),
            complete_in=self._turn.complete_in,
            max_unavailable=settings.max_unavailable,
            replicas=settings.replicas,
            voters=() if tier_map.raft_voters else settings.voters,
            host=settings.host,
            zone=settings.zone,
            hash_secret=b"" if tier_map.founded else self._hash_secret,
            declines_vote=not settings.vote,
        )
        return Proposal(SUBJECT, ("join", self.incarnation, expected), command)

    @property
    def disk_of(self) -> str:
        """The id of the earlier membership whose data this node still has at its join, or "".

        Normally that incarnation closed the disk cleanly, and the disk must not have been reset in
        the tier map since. It may also be an incarnation of this process, which kept its entries
        while the cluster was declared stopped.
        """
        cold = self.cold
        me = self._map.member(self._settings.id)
        if me is not None and self._runs_through_stop:
            return me.disk_of
        if me is None or cold is None or not cold.keepable:
            return ""
        return cold.incarnation if cold.generation == me.tier(Tier.COLD).generation else ""

    @property
    def _ledger_of(self) -> str:
        """The crashed incarnation whose persistent values are on this node's disk, or "".

        It is empty unless the cluster is stopped and still regards those values as valid.
        """
        cold = self.cold if self.cold and not self.cold.failure else self.missed_changes
        me = self._map.member(self._settings.id)
        if me is None or cold is None or cold.ledger_map is None or not self._map.is_stopped:
            return ""
        is_void = self._map.voids_ledger(me.id, cold.ledger_map)
        return me.disk_of if process_of(me.disk_of) in cold.processes and not is_void else ""

    def _removed(self, tier_map: TierMap, now: float) -> list[Action]:
        """Log that an operator has removed this node, and stop it unless the cluster needs it.

        A voter keeps running, because Raft counts it. So does the last node on etcd, as no other
        could accept a `node restore`. Call this only after catching up: a later map may have
        restored the node.
        """
        self._stays |= tier_map.is_on_etcd and not tier_map.present
        me = tier_map.member(self._settings.id)
        why = me.reason if me else ""
        self._refusal = REMOVED.format(node=self._settings.id, why=why or "removed")
        removed = log("error", "removed", remedy=self._refusal)
        if self._stays:
            return [removed]
        # The stop continues even if the node is restored meanwhile, and must end with an error.
        self._exit_error = self._refusal
        return [removed, *self.stop(now)]

    def superseded(self, voters: str, now: float) -> list[Action]:
        """Exit because ``voters`` have founded a new cluster in place of this node's.

        The node does not join that cluster by itself: only an operator knows whether the old one is
        still wanted.
        """
        return self.end(SUPERSEDED.format(voters=voters, data=self._settings.data), now)

    def _end_if_replaced(self, tier_map: TierMap, now: float) -> list[Action]:
        """Exit if a process at another address is UP under this node's id.

        Otherwise the two would keep taking each other's place in the map.
        """
        settings = self._settings
        me = tier_map.member(self._settings.id)
        if me is None or me.state is not NodeState.UP or me.address == settings.address:
            return []
        return self.end(REPLACED.format(node=me.id, address=me.address, data=settings.data), now)

    @property
    def is_superseded(self) -> bool:
        """Whether the node is exiting because the cluster rejects it, and so must not serve."""
        return bool(self._exit_error)

    def end(self, remedy: str, now: float, event: str = "superseded") -> list[Action]:
        """Stop serving at once, and exit with an error. Only the first call has any effect.

        Args:
            remedy: The error message, which tells the operator what is wrong and what to do.
            now: Monotonic seconds.
            event: The event name under which the message is logged.
        """
        if self._exit_error:
            return []
        self._exit_error = remedy
        return [log("critical", event, remedy=self._exit_error), *self.stop(now)]

    def become_ready(self, is_caught_up: bool, is_serving: bool, now: float) -> list[Action]:
        """Announce, once, that the start has succeeded.

        Whoever started the node waits for this: systemd, the supervisor of a machine's shards, or a
        reader of the "ready" line on stdout.

        The node must have joined and caught up. If it does not serve yet, the announcement waits
        until it does, but at most READY_TIMEOUT_S from the join.
        """
        if self.is_ready or self._joined_at is None or not is_caught_up:
            return []
        if not is_serving and now - self._joined_at <= READY_TIMEOUT_S:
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
        self._log_at = now + LOG_EACH_S
        self._asked_at = now
        return [TellShard(HandOver()), log("info", "asked_to_stop")]

    def hand_over(
        self, tier_map: TierMap, others_lack: bool, quorum_lost_s: float, now: float
    ) -> list[Action]:
        """Tell the shard to stop serving once the handover is complete, unnecessary or hopeless.

        ``others_lack`` says that this node still has keys to hand over. The wait ends after
        HAND_OVER_S without progress, or ELECTION_S without a quorum.
        """
        if self.deadline is None or self._stop_by is not None:
            return []
        actions: list[Action] = []
        can_commit = quorum_lost_s <= ELECTION_S
        if can_commit and not self.may_leave(now):
            return []
        if others_lack and self.stage is JoinStage.JOINED and not tier_map.is_stopped:
            slots = {node: count for node, count in self.deadline.lacking.items() if count}
            if disks := self._drained_disks(tier_map, slots):
                self.deadline.postpone(now)
            if can_commit and now < self.deadline.at:
                if now < self._log_at:
                    return []
                self._log_at = now + LOG_EACH_S
                if disks:
                    remedy = NO_DISK.format(disk=disks[0])
                    return [log("warning", "waits_for_copies", slots=slots, remedy=remedy)]
                return [log("info", "waits_for_copies", slots=slots)]
            actions.append(log("warning", "others_lack_copies", slots=slots, quorum=can_commit))
            if parts := self._turn.sole_parts:
                actions.append(log("warning", "others_may_lack_parts", parts=parts))
        grace_s = self._settings.stop_grace_s
        self._stop_by = now + SILENT_SHARD_S
        self.stop_orders.append(order := StopServing(grace_s))
        return [*actions, TellShard(order), log("info", "stopping", grace_s=grace_s)]

    def may_leave(self, now: float) -> bool:
        """Whether a stopping node may give up its slots.

        The map must show the stop, and other members must have had time to announce theirs: if all
        stop, each saves its entries instead. An uncommitted announcement is awaited for ELECTION_S.
        """
        me = self._me
        if not self.is_stopping:
            return False
        if self._is_joining or (me is not None and not me.stopping):
            return now > self._asked_at + ELECTION_S
        return me is None or self._map.is_stopped or now >= self._gathers_until

    def _stop_proposal(self, me: Member) -> Proposal | None:
        """Return the next command of a clean stop, if one is due.

        `NodeStopping` comes first. In a cluster stop, `NodeSaved` follows once the store is closed.
        """
        node = me.id
        mine = me.incarnation
        closed = self._closed
        if not me.stopping and self._stop_by is None:
            stopping = NodeStopping(id="", by=node, node=node, incarnation=mine)
            return Proposal(SUBJECT, ("stop", mine), stopping)
        if closed is None or not self._map.is_stopped or self._map.stop.report_of(me):
            return None
        saved = NodeSaved(
            id="",
            by=node,
            node=node,
            incarnation=mine,
            entries=closed.entries,
            lost=closed.lost,
            complete_in=closed.complete_in,
            is_replicated=closed.is_replicated,
        )
        return Proposal(SUBJECT, ("saved", mine), saved)

    def store_closed(self, closed: StoreClosed, has_quorum: bool, now: float) -> list[Action]:
        """Record that the shard has closed its store, and log how many entries were saved and lost.

        After a handover nothing counts as lost. If the cluster goes on without a handover, the
        saved entries count as lost too, because other nodes take over their keys.
        """
        self._closed = closed
        self._needed_at = now
        me = self._map.member(self._settings.id)
        tier_map = self._map
        lost = closed.lost
        is_ours = me is not None and me.process == self._process_id
        if me is None or me.handed_over or not is_ours:
            lost = 0
        elif not me.disk_of if tier_map.is_stopped else (has_quorum or not me.serves):
            lost += closed.entries
        actions: list[Action] = [
            log(
                "info", "saved", entries=closed.entries, lost=lost, with_cluster=tier_map.is_stopped
            )
        ]
        if lost:
            effect = "those that no other node has may be lost; some may be mere statistics"
            actions.append(log("warning", "entries_not_saved", entries=lost, effect=effect))
        return actions

    def dismiss(self, silent: Container[str], quorum_lost_s: float, now: float) -> list[Action]:
        """In a cluster stop, let the shard end once all members have saved their entries.

        Until then the other members may need this node's vote, or its copy of the map. Members that
        are ``silent`` or reported get only ELECTION_S, since it may be impossible to mark them
        DOWN.
        """
        tier_map = self._map
        me = self._me
        if self._closed is None or not tier_map.is_stopped or Dismiss() in self.stop_orders:
            return []
        if self._settings.stay_after_stop and tier_map.stop.ordered and not self.is_signalled:
            return []  # a supervisor would restart the process, whatever its exit code
        linger_s = LINGER_S if len(tier_map.members) > 1 else 0.0
        wait_s = ORDERED_LINGER_S if tier_map.stop.ordered else linger_s
        if me is not None and me.stopping:
            busy = (m for m in tier_map.up if m.stopping and not tier_map.stop.report_of(m))
            wait_s = ELECTION_S
            if any(m.id not in silent and not m.unreachable_by for m in busy):
                self._needed_at = now
        if now < self._needed_at + wait_s and quorum_lost_s <= ELECTION_S:
            return []
        self.stop_orders.append(Dismiss())
        return [TellShard(Dismiss())]

    def _drained_disks(self, tier_map: TierMap, lacking: Container[str]) -> list[TierRef]:
        """Return the drained disks that keep other members from taking this stopping node's data.

        The list is empty if this node has no readable disk itself.

        ``lacking`` has the ids of the members that still miss copies.
        """
        me = tier_map.member(self._settings.id)
        if me is None or not me.tier(Tier.COLD).is_readable:
            return []
        return [
            TierRef(member.id, Tier.COLD)
            for member in relied_on([m for m in tier_map.serving if m is not me])
            if member.id in lacking and member.tier(Tier.COLD).admin is AdminState.OUT
        ]

    def shard_turned(self, turn: ShardTurn, now: float) -> None:
        """Record that the shard is alive, so that a long save is not mistaken for a hang."""
        self._turned_at = now
        self._turn = turn
        if self._stop_by is not None:
            self._stop_by = now + SILENT_SHARD_S

    def shard_stopped(self, error: str | None, now: float) -> list[Action]:
        """Start the exit after the shard has ended.

        An end that was not ordered, or not clean, counts as a failure.
        """
        actions: list[Action] = []
        if self._stop_by is None or error is not None:
            reason = "stopped" if error is None else error
            actions.append(log("critical", "shard_ended", reason=reason))
            self._stop_by = now
            self._counters["shard_failures"] += 1
        if self._leave_by is None:
            self._leave_by = now + STOPPED_S
        return actions

    def _leave_proposal(self) -> Proposal | None:
        """Propose `NodeStopped`, so that the others need not wait for the failure detector.

        Call this once the shard has stopped. Return None if this process is no longer a member.
        """
        if self.stage is not JoinStage.JOINED:
            return None
        node = self._settings.id
        mine = self.incarnation
        command = NodeStopped(id="", by=node, node=node, incarnation=mine)
        return Proposal(SUBJECT, ("leave", mine), command)

    def finish(self, now: float) -> list[Action]:
        """End the process once the map shows that it has left, or STOPPED_S after the shard ended.

        A stopping shard that hangs is treated as ended.
        """
        if self._stop_by is None or self._is_finished:
            return []
        if self._leave_by is None:
            is_late = now >= self._stop_by
            return (
                self.shard_stopped("it is hung, and may have saved nothing", now) if is_late else []
            )
        has_left = self.stage is not JoinStage.JOINED
        if not has_left and now < self._leave_by:
            return []
        self._is_finished = True
        ok = not self._counters["shard_failures"]
        return [log("info", "stopped", told_the_cluster=has_left), Finish(ok, self._exit_error)]


def _needs_disk_of(node: str, tier_map: TierMap) -> bool:
    """Return whether a stopped cluster may have persistent values on this member's disk alone.

    That is so if the disk worked until the stop, and not all other members are back with saved
    replicas.
    """
    me = tier_map.member(node)
    if me is None or node not in tier_map.awaited or not tier_map.has_ledgers:
        return False
    others = [m for m in tier_map.members if m.id in tier_map.stop.served and m is not me]
    are_back = all(tier_map.is_back(m) and m.disk_of and not m.has_crashed for m in others)
    has_replicas = tier_map.copies > 1 and bool(others) and are_back
    cold = me.tier(Tier.COLD)
    return me.is_placed and cold.is_usable and not cold.suspect and not has_replicas


def _stopping(tier_map: TierMap) -> set[str]:
    """Return the incarnations that have announced a stop."""
    return {m.incarnation for m in tier_map.members if m.stopping}


def _keeps_quorum(tier_map: TierMap) -> bool:
    """Whether the map can still change after all stopping members have exited."""
    staying = sum(m.votes and not m.stopping for m in tier_map.up)
    return tier_map.is_on_etcd or 2 * staying > len(tier_map.raft_voters or tier_map.voters)


def hold_down_s(losses: Sequence[Event], wall: float, longest_s: float) -> float:
    """How much longer a node has to wait before it rejoins, from 0 to ``longest_s``.

    The wait doubles with each recent loss beyond FREE_LOSSES, because each return costs all members
    work. The losses carry the wall times of other machines, so the result is an estimate.
    """
    last = losses[-1].time
    present = max(wall, last)  # our clock may be behind
    recent = sum(abs(present - loss.time) < LATELY_S for loss in losses)
    if recent <= FREE_LOSSES:
        return 0.0
    total_s = min(2.0 ** (recent - FREE_LOSSES - 1), longest_s)
    return max(0.0, total_s - (present - last))


def losses_of(node: str, events: Iterable[Event]) -> list[Event]:
    """Return the events in which the node crashed or was voted out, oldest first.

    `hold_down_s` counts these *losses* to delay the joins of a flapping node. A clean stop is no
    loss.
    """
    return [event for event in events if event.ref == node and _is_loss(event)]


def _is_loss(event: Event) -> bool:
    """Whether a member was marked DOWN, or restarted before its crash was noticed."""
    was_up = event.from_state == NodeState.UP
    is_planned = event.reason_code is ReasonCode.STOPPED or event.to_state == NodeState.LEFT
    return was_up and not is_planned
