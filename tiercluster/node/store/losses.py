"""Finds out whether lost rows (persistent entries) and parts (files) survive on another node.

A row is a persistent entry, and a part is a file of a large value. Both are only *unreachable*,
not lost, while a node that may have them is away.

    an unreadable row              --a backfill of its slot has not brought it back--> lost
    a row evicted for a repair     --no slots are moving, and its owner lacks it-----> lost
    a part                         --no node has it, and its value is not dead-------> lost
    a slot whose rows are unknown  --no holder has it, and no absent node may--------> may be lost

While a node or a disk that may have a row or part is away, the value is only *unreachable*. An
absent node that may have the last copies of a slot is marked in the map (`LastCopies`), because
this process may not live to see it return. The marked node then reports itself whether it has kept
its rows. `control/loss_reports.py` turns the losses into events. See
docs/design/failover.md#losses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from tiercluster.cluster.protocol.messages import PartState
from tiercluster.cluster.protocol.routing import ring_of
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.tasks import Steps, Task
from tiercluster.node.store.background import Throttle, estimate_work_s
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.parts.collector import Entry
from tiercluster.node.store.parts.files import PartFiles
from tiercluster.node.store.parts.service import PartService
from tiercluster.operations.parts import Part, manifest_in
from tiercluster.tiermap import (
    AdminState,
    LastCopies,
    Loss,
    Member,
    Tier,
    TierMap,
    Whereabouts,
    has_working_disk,
)

PAUSE_S = 2.0  # between two passes
PAUSE_FACTOR = 10  # times the length of a pass, if that is longer
ITEMS_PER_REQUEST = 128  # parts or keys that are asked about at once
ROWS_PER_TURN = 2048  # looked at in one turn, and the rest of their slot

_STATES_WITHOUT_PART = PartState.ABSENT, PartState.NO_DISK, PartState.ENDED


@dataclass(kw_only=True, eq=False, repr=False)
class Losses(Job):
    """Repeatedly checks whether the copies that this node has lost exist on any other node."""

    view: MapView
    store: EntryStore
    files: PartFiles
    parts: PartService
    throttle: Throttle

    def __post_init__(self) -> None:
        self._missing = self.store.missing
        self._completeness = self.store.completeness
        self._task = Task()
        self._next_pass_at = 0.0
        self._unreachable_count = 0  # values, as of the last pass
        self._lost_ids: set[bytes] = set()  # of the large values that this pass has counted
        self._absence_reports: dict[str, LastCopies] = {}  # the newest report about each node

    def counters(self) -> Counters:
        lost = self._missing.lost
        return (
            ("costly_values_lost", lost.total() - lost[Loss.UNACCOUNTED]),
            ("values_unreachable", self._unreachable_count),
        )

    @property
    def is_busy(self) -> bool:
        return not self._task.is_idle

    def tick(self, now: float) -> None:
        """Continue checking whether the values lost here survive elsewhere, or start a new pass."""
        missing = self._missing
        if self._completeness.unaccounted:  # slots whose rows no running node could supply
            self._report_unaccounted_slots()
        if missing.slots and self._is_drained:  # the drain of a disk reports its own losses
            missing.forget_slots(missing.slots)

        is_anything_missing = missing.slots or missing.evicted or missing.parts
        if not self._task.is_idle:
            self._task.tick(now)
        elif not is_anything_missing:
            self._unreachable_count = 0
            missing.reset_ordinary_evictions()
            self._next_pass_at = now + PAUSE_S
        elif now >= self._next_pass_at:
            self._task.start(self._run_pass(now), now)

    @property
    def _is_running(self) -> bool:
        view = self.view
        return bool(view.incarnation) and not (
            view.map.is_stopped or self.store.is_frozen_for_shutdown
        )

    @property
    def _is_drained(self) -> bool:
        me = self.view.me
        return me is not None and me.tier(Tier.COLD).admin is not AdminState.IN

    @property
    def _is_anybody_away(self) -> bool:
        return any(_is_away(member) for member in self.view.map.present)

    @property
    def _may_have_rows(self) -> bool:
        """Whether the cluster may have persistent entries, and any disk to keep them on."""
        tier_map = self.view.map
        disks = (member.tier(Tier.COLD) for member in tier_map.present)
        return tier_map.has_ledgers and any(disk.admin is not AdminState.OUT for disk in disks)

    def _run_pass(self, began_at: float) -> Steps[None]:
        """Check once for each missing row and part whether another node still has it.

        A value that no running node has is only *unreachable*, not lost, while some node is away.
        """
        missing = self._missing
        self._lost_ids.clear()

        unreachable_count = yield from self._check_rows()
        unreachable_count += yield from self._check_in_pages(
            list(missing.evicted), self._check_evicted_keys
        )
        unreachable_count += yield from self._check_in_pages(list(missing.parts), self._check_parts)
        self._unreachable_count = unreachable_count if self._is_anybody_away else 0

        duration_s = self._task.now - began_at
        self._next_pass_at = self._task.now + max(PAUSE_S, PAUSE_FACTOR * duration_s)

    def _pause_after_work(self, work_s: float) -> Steps[None]:
        """Charge this much work to the background budget, and wait until more is allowed."""
        self.throttle.spend(work_s, self._task.now)
        yield [self._task.next_tick]
        yield from self._task.until(lambda: self.throttle.allows(self._task.now))

    def _check_in_pages[T](
        self, items: list[T], check_page: Callable[[list[T]], Steps[set[bytes]]]
    ) -> Steps[int]:
        """Check possibly lost items in batches, and count those that are only unreachable for now.

        The function ``check_page`` checks one batch, and returns the keys or ids of such items.
        """
        unreachable = set[bytes]()
        for start in range(0, len(items), ITEMS_PER_REQUEST):
            if not self._is_running:
                break
            page = items[start : start + ITEMS_PER_REQUEST]
            unreachable |= yield from check_page(page)
            yield from self._pause_after_work(estimate_work_s(entries=len(page)))
        return len(unreachable)

    # --- slots ------------------------------------------------------------------------------------

    def _report_unaccounted_slots(self) -> None:
        """Report the slots whose persistent entries no running node could supply.

        If an absent node may still have such a slot on its disk, that node is reported as AWAY, so
        that the cluster waits for its data. Otherwise the slot counts as lost.
        """
        ledger = self.store.ledger_index
        slots = self._completeness.unaccounted.difference(ledger.restoring_slots)
        self._completeness.clear_unaccounted(slots)
        if not (slots and self._may_have_rows):
            return

        # This node itself may have the data. If a slot moved away while this disk was out of
        # service, its rows are still on the disk, where they are hidden (suspended).
        suspended_slots = slots.intersection(ledger.suspended_slots)
        slots_on_own_disk = suspended_slots - set(self.store.kept_slots)
        if slots_on_own_disk:
            own_id = self.view.node
            self._absence_reports[own_id] = self._make_report(own_id, Whereabouts.AWAY)

        # Report the absent nodes that would store the other slots. A slot without any is lost.
        other_slots = slots - slots_on_own_disk
        holders_per_slot = list(_absent_holders(self.view.map, other_slots))
        absent_members = {node for holders in holders_per_slot for node in holders}
        for node in sorted(absent_members):
            self._absence_reports[node] = self._make_report(node, Whereabouts.AWAY)

        lost_slot_count = sum(1 for holders in holders_per_slot if not holders)
        if lost_slot_count:
            self._missing.lost[Loss.UNACCOUNTED] += lost_slot_count

    def last_copies(self) -> Iterator[LastCopies]:
        """Yield this node's reports on disks that may have the only copies of some values.

        While such a disk is absent, the other nodes report it as AWAY, and the tier map records
        that. When its node returns, that node reports whether the copies are BACK or GONE.
        """
        yield from self._absence_reports.values()

        me = self.view.me
        if me is None or not me.keeps_last_copies:
            return  # the cluster is not waiting for this node's disk
        if not (me.can_hold_entries and self._is_running):
            return

        has_lost_rows = self._may_have_rows and not self.store.ledger_index.has_kept_rows
        if has_lost_rows:
            yield self._make_report(me.id, Whereabouts.GONE)
            return

        # The copies are back once this node has made its rows readable, and has passed them on.
        has_hidden_rows = self.store.ledger_index.suspended_slots
        if not (_is_away(me) or me.guest_slots or has_hidden_rows):
            yield self._make_report(me.id, Whereabouts.BACK)

    def _make_report(self, node: str, whereabouts: Whereabouts) -> LastCopies:
        view = self.view
        return LastCopies(
            id="", by=view.node, node=node, whereabouts=whereabouts, known_version=view.version
        )

    # --- rows -------------------------------------------------------------------------------------

    def _check_rows(self) -> Steps[int]:
        """Count the missing rows as lost, if copying their slots has not brought them back.

        Returns:
            The number of entries that are only unreachable, because an absent node may have them.
        """
        missing = self._missing
        unreachable_count = 0
        rows_since_pause = 0
        for slot in list(missing.slots):
            # The slot may have been removed during a pause, or its rows may still be on their way.
            if slot not in missing.slots or not self._is_backfilled(slot):
                continue

            counts_by_cause, examined_rows = missing.rows_in(slot, self._task.now)
            if counts_by_cause and self._is_anybody_away:
                unreachable_count += counts_by_cause.total()
            else:
                missing.count_lost_rows(slot, counts_by_cause)

            rows_since_pause += examined_rows
            if rows_since_pause >= ROWS_PER_TURN:
                yield from self._pause_after_work(estimate_work_s(checks=rows_since_pause))
                rows_since_pause = 0
        return unreachable_count

    def _is_backfilled(self, slot: int) -> bool:
        """Return whether this node has received all rows of the slot that other nodes have."""
        is_complete = slot not in self._completeness.incomplete
        has_all_rows = is_complete and not self.store.ledger_index.unpersisted_keys
        return has_all_rows and self._is_running and self.files.is_readable

    def _check_evicted_keys(self, keys: list[bytes]) -> Steps[set[bytes]]:
        """Ask the owners for keys that this node had to evict, and count the absent ones as lost.

        Returns:
            The keys for which no owner gave a definite answer.
        """
        # Postpone the check while slots are moving. A copy on a peer proves nothing then, because
        # the peer may give up the slot when the move ends.
        tier_map = self.view.map
        is_rebalancing = bool(tier_map.old_ring)
        is_any_member_moving = any(
            member.is_backfilling or member.is_leaving for member in tier_map.up
        )
        if is_rebalancing or is_any_member_moving:
            return set()

        expiries_by_key = self._missing.evicted
        entries = yield from self.parts.collector.inspect(keys, without_values=True)
        for key, entry in entries.items():
            expires = expiries_by_key.pop(key)
            if entry is None and expires > self._task.now:
                self._missing.count_loss(Loss.EVICTED)
        return set(keys).difference(entries)

    # --- parts ------------------------------------------------------------------------------------

    def _check_parts(self, parts: list[Part]) -> Steps[set[bytes]]:
        """Ask the other nodes for parts that this node has lost, and count the values now lost.

        Returns:
            The ids of the large values for which the answer is still unknown.
        """
        missing_parts = self._missing.parts
        collector = self.parts.collector

        # First ask the nodes that should have each part, and then all others.
        placement = self.files.placement
        questions = [(node, part) for part in parts for node in placement.members(part)]
        states = yield from self.parts.replicator.find(questions, placement)
        stored_elsewhere = {
            part for (_, part), state in states.items() if state == PartState.STORED
        }
        not_found = [part for part in parts if part not in stored_elsewhere]
        found_nowhere = yield from collector.find_parts_on_no_node(not_found, _STATES_WITHOUT_PART)

        # A part that no node has is a loss only if its value was not overwritten or deleted. So
        # ask the keys' owners for their current entries.
        entries = yield from collector.inspect(part.key for part in not_found)
        for part in parts:
            if part in stored_elsewhere:
                # If that copy turns out to be missing too, its node will run this same check.
                del missing_parts[part]
            elif part.key not in entries:
                continue  # the key's owner gave no definite answer
            elif self._is_no_longer_needed(part, entries[part.key]):
                del missing_parts[part]
            elif part in found_nowhere:
                cause = missing_parts.pop(part)
                if part.id not in self._lost_ids:  # count each value at most once in a pass
                    self._lost_ids.add(part.id)
                    self._missing.count_loss(cause)
                    collector.mark_dead(part.id, "large_values_lost")

        return {part.id for part in parts if part in missing_parts}

    def _is_no_longer_needed(self, part: Part, entry: Entry) -> bool:
        """Return whether a missing part need not be reported as a loss, given its key's entry.

        That is so if its large value was overwritten or deleted, or is already known to be gone.
        """
        if self._missing.parts[part] is Loss.EVICTED:
            return False  # the value is dead only because of this eviction

        manifest = manifest_in(entry.value, entry.flags) if entry else None
        was_replaced_or_deleted = manifest is None or manifest.id != part.id
        return was_replaced_or_deleted or self.store.parts.is_dead(part.id)


def _absent_holders(tier_map: TierMap, slots: Iterable[int]) -> Iterator[set[str]]:
    """Yield for each slot the absent nodes that would hold it if they were back."""
    ring = ring_of(tier_map)
    absent = {member.id for member in tier_map.present if member.may_keep_last_copies}
    staying = {member.id for member in tier_map.serving if has_working_disk(member)} - absent

    # For each absent node, the holders of all slots if that node alone returned.
    holders_if_back = {
        node: ring.best(frozenset({node, *staying}), tier_map.copies) for node in absent
    }
    for slot in slots:
        yield {node for node in absent if node in holders_if_back[node][slot]}


def _is_away(member: Member) -> bool:
    """Whether the node may have values that cannot be read now."""
    if member.tier(Tier.COLD).admin is AdminState.OUT:
        return False
    return bool(member.out_of_sync) or not (member.serves and has_working_disk(member))
