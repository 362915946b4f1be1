"""Drains a storage tier of this node: moves its entries elsewhere, and then stops using the tier.

Entries of the hot and warm tiers, in memory, move down to the cold tier, on disk (an *evacuation*).
Those of the cold tier survive only as copies on other members. Entries that are given up are
reported as left behind.

    DRAINING in the map --> moving --> waiting for other copies --> closing --> closed, DrainDone

Any entry that is not moved needs such a copy. So a drain waits until all other serving members are
fully synced, or until the map says that a forced one has given up (`control/handovers.py`). A
draining disk is excluded, so by then the next members have taken its copies (`tiermap/drains.py`).
If all tiers are drained, the node's handover does that waiting (`control/rebalance.py`).

Two members must not rely on each other's copies, so drains take turns: each waits for earlier
drains and for leaving members. During its turn, this node no longer reports itself as fully synced.

A failed tier may also have the only copies, and may recover. Its drain waits in the same way, but
for at most OUTAGE_S, or a dead disk could never be replaced.

A closed tier is neither read nor written until the map shows another generation, or shows the tier
in service with the same one: then the drain was cancelled just as it ended. DrainDone is repeated
until the map shows the tier out, so a lost proposal does no harm. A tier that the map has drained
without this node, while it was DOWN, is closed in the same way.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial

from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.cold_messages import ColdClose, ColdKill, ColdOpen
from tiercluster.node.common.effects import Outbox
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import DrainDone
from tiercluster.node.common.tasks import Done, Steps, Task
from tiercluster.node.common.tier_index import COLD, HOT, TIER_INDEXES, WARM, TierIndex
from tiercluster.node.peers.replication.backfill import OUTAGE_S
from tiercluster.node.peers.replication.reconciler import Reconciler
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.store.background import BackgroundBudget, estimate_work_s
from tiercluster.node.store.entries.block_writer import BlockWriter
from tiercluster.node.store.entries.cold_queue import ColdQueue, ColdResult
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.parts.replicator import Replicator
from tiercluster.tiermap import (
    TIERS,
    AdminState,
    DrainMode,
    disks_awaited_by_drain,
    members_that_must_sync,
)

REPORT_AGAIN_S = 2.0
# Delay after a handover: each drained tier makes a new map, which would slow the new owners.
AFTER_HAND_OVER_S = 1.0
ENTRIES_REMOVED_PER_TICK = 2000  # entries removed from a closed hot tier per tick

_NOT_CARRIED_OUT = FailureKind.TIMEOUT, FailureKind.SHED


@dataclass(slots=True)
class _Drain:
    """The progress of one tier's drain.

    Attributes:
        tier_index: The tier, as an index into TIERS.
        generation: The generation of the tier that is being drained.
        evacuation: Moves the entries; None for cold.
    """

    tier_index: TierIndex
    generation: int
    evacuation: Evacuation | None
    began_at: float
    readable_at: float  # when the tier was last readable, or the drain began
    result: DrainDone | None = None  # set when the tier begins to close
    task: Task = field(default_factory=Task)


@dataclass(kw_only=True, eq=False, repr=False)
class Drains(Job):
    """Carries out, in the shard, the drains that the map orders for this node's tiers."""

    view: MapView
    store: EntryStore
    tiering: Tiering
    block_writer: BlockWriter
    cold_queue: ColdQueue
    sender: ReplicationSender
    part_replicator: Replicator
    reconciler: Reconciler
    outbox: Outbox
    background: BackgroundBudget

    def __post_init__(self) -> None:
        self._tier_health = self.store.tier_health
        self._throttle = self.background.throttle()
        self._is_moving = False  # whether the last step has moved entries
        self._drains: dict[TierIndex, _Drain] = {}
        self._entries_in_closed_tiers = 0  # the number of entries that tiers still held when closed
        # The part of `_loss_count` that predates the drains, or that they have already reported.
        # None without a drain.
        self._losses_accounted_for: int | None = None
        self._is_opening = False
        self._is_emptying_closed_tier = False  # whether a closed tier still has entries to remove

    @property
    def is_busy(self) -> bool:
        return bool(self._drains or self._is_emptying_closed_tier)

    def is_ready(self, now: float) -> bool:
        """Whether a drain can take a step now, so that the shard should not sleep."""
        return self._is_moving and self._throttle.allows(now)

    def update(self, now: float) -> None:
        """Begin the drains that the tier map asks for, and drop those that it has ended."""
        # Note how many entries had been lost when draining began. A drain reports later losses.
        me = self.view.me
        records = me.tiers if me is not None else ()
        is_any_tier_draining = any(record.admin is AdminState.DRAINING for record in records)
        if not is_any_tier_draining:
            self._losses_accounted_for = None
        elif self._losses_accounted_for is None:  # Draining has just begun.
            self._losses_accounted_for = self._loss_count

        may_drain = not self._are_entries_still_needed
        for tier_index, tier in zip(TIER_INDEXES, self._tier_health.tiers, strict=True):
            record = tier.record
            if may_drain and record is not None and record.admin is AdminState.DRAINING:
                self._begin_drain(tier_index, record.generation, now)
            else:
                self._drains.pop(tier_index, None)

    @property
    def _are_entries_still_needed(self) -> bool:
        """Whether no drain may run now, because this node still needs its entries.

        That is so while the map describes an earlier process of this node, before a fully drained
        node has handed over its slots, and during a stop.
        """
        me = self.view.me
        awaits_handover = me is not None and me.is_draining_all_tiers
        is_stopping = self.view.map.is_stopped or self.store.is_frozen_for_shutdown
        return self.view.is_of_predecessor or awaits_handover or is_stopping

    def _begin_drain(self, tier_index: TierIndex, generation: int, now: float) -> None:
        """Begin to drain a tier, unless that drain is already running.

        A tier gets a new ``generation`` whenever it is emptied, and each needs its own drain.
        """
        previous = self._drains.get(tier_index)
        if previous is not None and previous.generation == generation:
            return

        # The previous drain may have finished without its report reaching the tier map. Count its
        # lost entries as unreported again, so that the new drain's report includes them.
        unreported_result = previous.result if previous is not None else None
        if unreported_result is not None and self._losses_accounted_for is not None:
            self._losses_accounted_for -= unreported_result.left_behind

        evacuation: Evacuation | None
        if tier_index == HOT:
            evacuation = HotEvacuation(self.store, self.tiering)
        elif tier_index == WARM:
            evacuation = WarmEvacuation(self.store, self.block_writer)
        else:
            evacuation = None  # The cold tier relies on replicas.

        drain = _Drain(
            tier_index=tier_index,
            generation=generation,
            evacuation=evacuation,
            began_at=now,
            readable_at=now,
        )
        self._drains[tier_index] = drain
        drain.task.start(self._run(drain), now)

    @property
    def _loss_count(self) -> int:
        """How many entries and parts this node has lost to failures, outside drained tiers.

        Values that other members have evicted to make room for this node's copies count, too. Any
        increase during a drain is reported to the operator as left behind.
        """
        removal_counts = self.store.removed_counts
        lost_entries = removal_counts["unreadable"] + removal_counts["tier_lost"]
        lost_rows = self.store.ledger_index.counts["lost_in_handover"]

        part_counts = self.store.parts.counts
        lost_parts = part_counts["parts_lost"] + part_counts["large_values_displaced"]

        return lost_entries + lost_rows + lost_parts - self._entries_in_closed_tiers

    def extend_timeouts(self, seconds: float) -> None:
        """Extend the wait for an unreadable tier by a time in which the shard did not run.

        Otherwise a suspended machine could give up the tier's entries as soon as it woke.
        """
        for drain in self._drains.values():
            drain.readable_at += seconds

    def tick(self, now: float) -> None:
        """Advance all drains by one step, and look after the tiers that are already drained."""
        self._is_moving = False
        for drain in list(self._drains.values()):
            if self._tier_health.tiers[drain.tier_index].is_readable:
                drain.readable_at = now
            drain.task.tick(now)

        # A drained tier is closed, and its remaining entries are removed, a batch at a time.
        self._is_emptying_closed_tier = False
        for tier_index, tier in zip(TIER_INDEXES, self._tier_health.tiers, strict=True):
            is_open = tier.drained_generation is None
            if is_open:
                # The cluster may have declared the tier drained while this node was down.
                if self._tier_health.is_drained(tier_index) and not self.view.is_of_predecessor:
                    self._close_tier(tier_index, lambda outcome, at: None, now)
                continue

            is_empty = self._remove_closed_entries(tier_index)
            if is_empty:
                self._reopen_if_cancelled(tier_index, now)
            else:
                self._is_emptying_closed_tier = True

    def _run(self, drain: _Drain) -> Steps[None]:
        """Move a tier's entries elsewhere, close the tier, and tell the cluster that it is done."""
        task = drain.task
        while True:
            yield [task.next_tick]
            self._move(drain, task.now)
            if not self._has_finished_moving(drain):
                continue

            # Wait until the entries and the parts of large values are safe. That is pointless once
            # a forced drain has timed out, or the tier has long been unreadable.
            are_entries_safe = self._are_entries_safe(drain)
            is_all_safe = are_entries_safe and self._are_parts_moved(drain)
            is_tier_dead = task.now > drain.readable_at + OUTAGE_S
            if not (is_all_safe or is_tier_dead or self._has_timed_out(drain)):
                continue

            # If the whole node is drained, other members have just taken over its slots. Closing a
            # tier changes the tier map, which would slow them down, so wait a moment.
            me = self.view.me
            is_handed_over = me is not None and me.handed_over and not self._has_timed_out(drain)
            if not is_handed_over or task.now >= drain.began_at + AFTER_HAND_OVER_S:
                break

        is_replicated = are_entries_safe and self._is_replicated_disk(drain.tier_index)
        drain.result = self._count_result(drain, has_other_copies=is_handed_over or is_replicated)
        yield [partial(self._close_tier, drain.tier_index)]

        # The control worker proposes `Drained`. Repeat the report until the map ends this drain.
        while True:
            self.outbox.control(drain.result)
            report_again_at = task.now + REPORT_AGAIN_S
            while task.now < report_again_at:
                yield [task.next_tick]

    def _move(self, drain: _Drain, now: float) -> None:
        """Move the next batch of entries from a memory tier down to the next tier.

        The batch is limited in size, and charged to the budget for background work, so that
        requests are still served.
        """
        evacuation = drain.evacuation  # None for the disk, which has no tier below it
        if evacuation is None or self._has_finished_moving(drain) or not self._throttle.allows(now):
            return

        if evacuation.moved:  # Show the operator that the drain is making progress.
            remaining_count = self.store.count(drain.tier_index)
            self.background.progress.advance(("tier", drain.tier_index), remaining_count)

        if drain.tier_index == WARM:
            # The disk writes finish later, so charge for the planned amount, not the actual one.
            step_bytes = self._throttle.batch_limits(now).size_bytes
            evacuation.step(step_bytes, now)
            self._throttle.spend(estimate_work_s(step_bytes), now)
            return

        # Move as many entries out of the hot tier as the throttle allows, and charge for them.
        step_limit = self._throttle.batch_limits(now)
        hot = self.store.hot.policy
        bytes_before = hot.size_bytes
        count_before = hot.count

        # The step is limited both in bytes and in entries, so convert the entries to bytes.
        mean_entry_bytes = bytes_before // count_before if count_before else step_limit.size_bytes
        max_bytes = min(step_limit.size_bytes, step_limit.entries * mean_entry_bytes)
        evacuation.step(max_bytes, now)

        moved_bytes = bytes_before - hot.size_bytes
        moved_count = count_before - hot.count
        self._throttle.spend(estimate_work_s(moved_bytes, checks=moved_count), now)
        self._is_moving = moved_count > 0

    def _has_finished_moving(self, drain: _Drain) -> bool:
        """Return whether the tier has nothing more to move down, or is unreadable now."""
        is_readable = self._tier_health.tiers[drain.tier_index].is_draining
        return drain.evacuation is None or drain.evacuation.is_done or not is_readable

    # --- closing ----------------------------------------------------------------------------------

    @property
    def may_drop_entries(self) -> bool:
        """Whether a drain may discard entries at any moment.

        This node must then not report itself as fully synced, or other members would rely on its
        copies.
        """
        return any(
            drain.result is None and self._needs_copies(drain) and self._is_next_in_line(drain)
            for drain in self._drains.values()
        )

    def _needs_copies(self, drain: _Drain) -> bool:
        """Return whether the tier has entries that other members must have before it can close.

        This is False while entries are still being moved, after a handover, and without replicas.
        """
        me = self.view.me
        if me is None or not me.can_hold_entries or not self._has_replicas:
            return False
        if me.is_backfilling:
            # Its disk may have the entries from before a restart, which nobody has copied since.
            return drain.tier_index == COLD

        has_entries_left = self.store.count(drain.tier_index) > 0
        return has_entries_left and self._has_finished_moving(drain)

    @property
    def _has_replicas(self) -> bool:
        """Whether other members store this node's data too, as replicas or to replace its disk."""
        return self.view.map.copies > 1 or self.view.node in self.view.map.excluded_disks

    def _is_next_in_line(self, drain: _Drain) -> bool:
        """Return whether it is this drain's turn: no other member is leaving or draining first."""
        # Drains must finish one at a time. Otherwise:
        # 1. A and B have the only copies of a value, and both disks are drained.
        # 2. Each sees that the other has all its entries, and closes its disk.
        # 3. The value is lost.
        me = self.view.me
        assert me is not None
        # Drains are ordered by the map version in which they began, and then by the member's id.
        our_position = (me.tiers[drain.tier_index].since_version, me.id)

        for member in self.view.map.serving:
            if member is me:
                continue

            is_leaving = (
                member.is_draining_all_tiers or member.id in self.sender.contact.handing_over
            )
            has_earlier_drain = any(
                (tier.since_version, member.id) < our_position
                for tier in member.tiers
                if tier.admin is AdminState.DRAINING
            )
            if is_leaving or has_earlier_drain:
                return False

        return True

    def _are_others_synced(self, drain: _Drain) -> bool:
        """Return whether the other members have all their copies, so that a tier may close."""
        view = self.view
        is_owner = view.me is not None and view.me.serves
        if is_owner and not self.sender.has_replicas:
            return False

        others = [member for member in view.map.serving if member is not view.me]
        has_any_missed_our_writes = any(view.node in member.out_of_sync for member in others)
        if has_any_missed_our_writes:
            return False

        # Each other member must have reported that it has all its entries. A report counts only if
        # it was made under the current tier map, and there must be at least one.
        synced_version_by_member = self.sender.contact.fully_synced_version
        synced_versions = {
            synced_version_by_member.get(member.id) for member in members_that_must_sync(others)
        }
        if synced_versions != {view.version}:
            return False

        # No other member may be about to give up its copies.
        return self._is_next_in_line(drain)

    def _are_parts_moved(self, drain: _Drain) -> bool:
        """Return whether the drain need not wait for parts of large values to be copied.

        A drain of the disk waits until the parts are on members that stay. It abandons those that
        no member accepts only if there are no replicas or no other live members.
        """
        if drain.tier_index != COLD:
            return True  # Parts are stored only on disk.
        if self.part_replicator.pending:
            return False

        could_be_accepted_later = self._has_replicas and bool(self.view.others_up)
        return not (self.part_replicator.stranded_count and could_be_accepted_later)

    def _has_timed_out(self, drain: _Drain) -> bool:
        """Return whether the tier map says that a forced drain has run out of time."""
        record = self._tier_health.tiers[drain.tier_index].record
        return record is not None and record.drain_mode is DrainMode.GIVEN_UP

    def _is_replicated_disk(self, tier_index: TierIndex) -> bool:
        """Return whether a tier is the disk, and none of its entries was kept from the replicas."""
        if tier_index != COLD or not self.sender.has_replicas:
            return False
        return not self.store.completeness.slots_with_unshared_entries

    def _are_entries_safe(self, drain: _Drain) -> bool:
        """Return whether the drain need not wait for other members to get copies of its entries."""
        # Even a member whose slots are complete may be missing a persistent value that it evicted.
        if drain.tier_index == COLD and self.reconciler.rows_to_copy:
            return False
        if not self._needs_copies(drain):
            return True

        me = self.view.me
        assert me is not None
        if drain.tier_index == COLD and disks_awaited_by_drain(self.view.map, me):
            return False
        return self._are_others_synced(drain)

    def _count_result(self, drain: _Drain, *, has_other_copies: bool) -> DrainDone:
        """Count what a finished drain has moved, and what it leaves behind.

        Entries that are still in the tier count as moved if other members have copies of them.
        """
        moved = drain.evacuation.moved if drain.evacuation is not None else 0
        left_behind = 0

        if has_other_copies:
            moved += self.store.count(drain.tier_index)
        else:
            left_behind += self.store.count(drain.tier_index)

        if drain.tier_index == COLD:
            # Large values are stored as separate files, their parts, which are copied separately.
            uncopied_part_count = self.part_replicator.sole_parts
            moved += len(self.store.parts) - uncopied_part_count
            left_behind += uncopied_part_count

        left_behind += self._take_unreported_losses(drain)
        return DrainDone((TIERS[drain.tier_index],), moved, left_behind)

    def _take_unreported_losses(self, drain: _Drain) -> int:
        """Return how much was lost during the drains and not yet reported, and mark it as reported.

        If the disk is still being drained, the losses are left for that drain to report.
        """
        disk_drain = self._drains.get(COLD)
        if disk_drain is not None and disk_drain is not drain and disk_drain.result is None:
            return 0
        if self._losses_accounted_for is None:
            return 0

        unreported_count = self._loss_count - self._losses_accounted_for
        self._losses_accounted_for = self._loss_count
        return unreported_count

    def _close_tier(self, tier_index: TierIndex, on_closed: Done, now: float) -> None:
        """Discard a tier's entries and stop using it. Then call ``on_closed``."""
        self._entries_in_closed_tiers += self.store.count(tier_index)
        self.store.abandon(tier_index)
        self._tier_health.close(tier_index)
        self.store.note_tier_changes()
        if tier_index != COLD:
            on_closed(None, now)
            return

        # Wipe the store, so that no old entries come back if the disk is put in again. Then close
        # it, so that the operator can remove the disk. A cold process that hangs is killed.
        def finish_or_kill(outcome: ColdResult, now: float) -> None:
            if isinstance(outcome, Failure) and outcome.kind in _NOT_CARRIED_OUT:
                self.cold_queue.submit(ColdKill, on_closed, now)
            else:
                on_closed(outcome, now)

        self.cold_queue.submit(partial(ColdOpen, wipe=True), _ignore, now)
        self.cold_queue.submit(ColdClose, finish_or_kill, now)

    def _reopen_if_cancelled(self, tier_index: TierIndex, now: float) -> None:
        """Put a closed tier back into use, empty, if its drain was cancelled just as it ended."""
        if not self._tier_health.is_drain_cancelled(tier_index):
            return

        if tier_index != COLD:
            self._tier_health.reopen(tier_index)
        elif not self._is_opening:
            # The store on disk must be opened first, which takes a request to the cold process.
            self._is_opening = True
            self.cold_queue.submit(partial(ColdOpen, wipe=True), self._finish_reopening, now)

    def _finish_reopening(self, outcome: ColdResult, now: float) -> None:
        """Finish reopening the cold tier, and trip its breaker if the store did not open."""
        self._is_opening = False
        if not self._tier_health.is_drain_cancelled(COLD):
            return  # another drain has begun meanwhile
        self._tier_health.reopen(COLD)
        if isinstance(outcome, Failure):
            self._tier_health.trip(COLD, outcome, now)

    def _remove_closed_entries(self, tier_index: TierIndex) -> bool:
        """Remove a batch of a closed tier's entries, and return True if none are left.

        Only the hot tier needs this. Removing all its entries at once would stall the shard.
        """
        if tier_index != HOT:
            return True

        hot_entries = self.store.hot.policy
        for _ in range(ENTRIES_REMOVED_PER_TICK):
            if hot_entries.count == 0:
                return True
            key = hot_entries.keys[hot_entries.victim()]
            self.store.hot_index.remove(key, slot_of(key))

        return False


def _ignore(outcome: ColdResult, now: float) -> None:
    """Ignore the result of wiping the disk.

    A failed wipe does no harm: the store is then closed without a clean-shutdown marker, so its
    contents are never trusted.
    """


class HotEvacuation:
    """Moves the hot tier's entries to lower tiers, for a drain or a clean stop.

    The most frequently read entries go first, in case time or room runs out.
    """

    def __init__(self, store: EntryStore, tiering: Tiering) -> None:
        self._store = store
        self._tiering = tiering
        # A snapshot: keys that arrive later stay behind.
        self._remaining_keys: Iterator[bytes] | None = iter(list(store.hot.policy.hottest_first()))
        self.moved = 0

    def step(self, max_bytes: int, now: float) -> None:
        """Demote about ``max_bytes`` of entries, or fewer if the lower tiers are full for now."""
        while self._remaining_keys is not None and max_bytes > 0 and not self._tiering.is_full:
            key = next(self._remaining_keys, None)
            if key is None:
                self._remaining_keys = None
                break

            slot = slot_of(key)
            entry = self._store.hot_index.get(key, slot)
            if not entry:
                continue  # It has left the hot tier since the snapshot was taken.

            max_bytes -= entry.cost
            was_removed = self._store.remove_if_invalid(entry.key, slot, now)
            if not was_removed:
                self.moved += self._tiering.demote(entry, slot, now)

        self._tiering.make_room(now)

    @property
    def is_done(self) -> bool:
        return self._remaining_keys is None


class WarmEvacuation:
    """Empties the warm tier by writing its compressed blocks from memory to the disk."""

    def __init__(self, store: EntryStore, writer: BlockWriter) -> None:
        self._blocks = store.warm.blocks
        self._tier_health = store.tier_health
        self._writer = writer
        self._written_before = writer.written

    @property
    def moved(self) -> int:
        return self._writer.written - self._written_before

    def step(self, max_bytes: int, now: float) -> None:
        """Start to write about ``max_bytes`` of warm's blocks to disk, oldest first."""
        self._blocks.seal()
        self._writer.write(min(self._blocks.size_bytes, max_bytes), now)

    @property
    def is_done(self) -> bool:
        return not self._blocks.size_bytes or COLD not in self._tier_health.writable


# Moves the entries of a memory tier down for a drain or a clean stop. Each `step` begins to move
# about ``max_bytes``, until nothing is left that can be moved (`is_done`).
Evacuation = HotEvacuation | WarmEvacuation
