"""Removes expired and deleted entries in the background, a little at a time.

A prefix delete leaves a tombstone, which hides its entries until a walk has gone through the slots
page by page and removed them.

`ExpirySweep` removes the entries that have expired or whose slot has left this node. `Purge`
removes the entries that a prefix delete has hidden.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import TRUSTED
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.tier_index import HOT
from tiercluster.node.store.tables.key_hashes import namespace_of
from tiercluster.node.store.tables.packed_index import Leaf
from tiercluster.node.store.tiers.hot import tidy_large_slots
from tiercluster.operations.key_slots import slots_with
from tiercluster.operations.selectors import prefix_of
from tiercluster.operations.stems import stem_of

from .clears import MAX_TOMBSTONES, Tombstone
from .entry_store import TIER_OUT_OF_SERVICE, EntryStore
from .packed import NO_BLOCK
from .walk import END_OF_SCAN, Listing, Walk

MIN_PAUSE_S = 0.005  # between two slots
PAUSE_PER_ENTRY_S = 50e-6  # checking an entry takes about a hundredth of this
KEYS_PER_SWEEP = 2000  # of one slot at a time
MAX_CATCH_UP_S = 0.25  # a late tick catches up on no more than this
ENTRIES_PER_S = 125_000  # of the index; about 2 % of the time
LEAF_COST = 25  # looking at a leaf costs as much as scanning this many index entries
REMOVAL_COST = 10  # and so does removing an index entry
TIDY_INTERVAL_S = 0.1  # between two looks at the sizes of all slots
STEPS_BETWEEN_ROUNDS = 10  # between two rounds of the index
# Of so many slots in a row, one has its stem filter rebuilt. An odd number gives each slot a turn.
SLOTS_PER_FILTER_REBUILD = 7

STEP_ENTRIES = 2000  # released in one turn
KEYS_PER_PURGE_PAGE = 256  # in a page, of which one turn may have several
RESCAN_INTERVAL_S = 30.0  # between two walks for a tombstone whose entries could not all be read


class ExpirySweep(Job):
    """Removes expired and invisible entries that no request touches.

    It takes at most a few percent of the shard's time, however many entries there are.
    """

    def __init__(self, store: EntryStore) -> None:
        self._store = store
        self._slot = -1
        self._visited_slots = 0
        self._unswept_keys = list[bytes]()
        self._next_sweep_at = 0.0
        self._next_prune_at = 0.0
        self._now = 0.0  # the time of the latest tick
        self._tidy_at = 0.0
        self._pruning = self._prune_index_forever()
        self.swept = 0

    def tick(self, now: float) -> None:
        """Do the cleanup that is due, in the hot tier and in the index of the lower tiers."""
        self._now = now
        if now >= self._tidy_at:  # prepare the slots with very many keys for scans
            self._tidy_at = now + TIDY_INTERVAL_S
            tidy_large_slots(self._store.hot_index.positions, self._store.hashes.hash_of, now)

        # Remove expired entries in steps. The more work a step does, the later the next is due.
        self._next_sweep_at = max(self._next_sweep_at, now - MAX_CATCH_UP_S)
        while now >= self._next_sweep_at:
            checked_count = self.sweep_slot(now)
            self._next_sweep_at += max(MIN_PAUSE_S, checked_count * PAUSE_PER_ENTRY_S)

        # In the index, free the entries of discarded slots first, and then prune.
        self._next_prune_at = max(self._next_prune_at, now - MAX_CATCH_UP_S)
        while now >= self._next_prune_at:
            cost = self._release_discarded_leaf()
            if not cost:
                cost = next(self._pruning)
            self._next_prune_at += cost / ENTRIES_PER_S

    def counters(self) -> Counters:
        return (("swept", self.swept),)

    def sweep_slot(self, now: float) -> int:
        """Remove expired and outdated entries from the next slot of the hot tier.

        Return the number of keys checked. A large slot takes several calls.
        """
        store = self._store
        if not self._unswept_keys:  # go on to the next slot
            self._slot = (self._slot + 1) % SLOTS
            self._unswept_keys = list(store.hot_index.positions[self._slot])

            # Let walks pass over this slot again, if its keys with their stem have gone.
            self._visited_slots += 1
            is_due = self._visited_slots % SLOTS_PER_FILTER_REBUILD == 0
            if is_due and len(self._unswept_keys) <= KEYS_PER_SWEEP:
                store.hot_index.stems.rebuild(self._slot, self._unswept_keys)

            if not self._unswept_keys:
                return 0

        slot = self._slot
        positions = store.hot_index.positions[slot]
        keys = self._unswept_keys[-KEYS_PER_SWEEP:]
        del self._unswept_keys[-KEYS_PER_SWEEP:]
        generation = store.tier_health.generation(HOT)
        valid_positions = store.current_positions(keys, [slot] * len(keys), now, generation)
        for key, position in zip(keys, valid_positions, strict=True):
            # Position 0 means that the entry is invalid, or was removed after the keys were listed.
            is_invalid = not position and key in positions
            if is_invalid:
                was_removed = store.remove_if_invalid(key, slot, now)
                if was_removed:
                    self.swept += 1
        return len(keys)

    def _release_discarded_leaf(self) -> int:
        """Free the space of some entries of discarded slots, by marking them as dead.

        The result is the work done, in units of scanning one index entry; 0 if there was none.
        """
        packed = self._store.packed
        if not packed.leaves_to_release:
            return 0

        leaf = packed.leaves_to_release.popleft()
        for location in leaf.locations:
            packed.release(packed.index.address(location))
        return LEAF_COST + 2 * len(leaf.key_hashes)

    def _prune_index_forever(self) -> Iterator[int]:
        """Go through the index endlessly, and remove the entries that are expired or gone.

        The generator yields the cost of each small step, so that the caller can pace it.
        """
        last_oldest_serial = 0
        while True:
            # If whole blocks were evicted from the disk or dropped from memory since the last
            # round, any part of the index may point to entries that are gone.
            oldest_serial = self._store.log.oldest_serial
            lowest_dropped_block = self._store.packed.take_lowest_dropped_block()
            has_disk_evicted = oldest_serial != last_oldest_serial
            are_blocks_gone = has_disk_evicted or lowest_dropped_block != NO_BLOCK
            last_oldest_serial = oldest_serial
            yield from self._prune_index(lowest_dropped_block, checks_all=are_blocks_gone)

            # Pause for a second, by reporting a second's worth of cost without doing any work.
            # Split that into steps, so that the caller can release the entries of discarded slots
            # in between. That is more urgent, because the disk's log cannot shrink until then.
            for _ in range(STEPS_BETWEEN_ROUNDS):
                yield ENTRIES_PER_S // STEPS_BETWEEN_ROUNDS

    def _prune_index(self, lowest_dropped_block: int, *, checks_all: bool) -> Iterator[int]:
        """Go through the index once, and yield the cost of pruning each small section (leaf).

        Unless ``checks_all`` is set, only the leaves that have an expired entry are pruned.
        """
        index = self._store.packed.index
        # The index may change at every yield, so the loops run over copies.
        for slot in list(index.leaves):
            for leaf in list(index.leaves.get(slot, ())):
                expired_before = self._store.expired_before(slot, self._now)
                earliest_expiry = leaf.earliest + index.shift_s
                needs_pruning = checks_all or earliest_expiry <= expired_before

                cost = LEAF_COST
                if needs_pruning and leaf in index.leaves.get(slot, ()):
                    cost += self._prune_leaf(slot, leaf, expired_before, lowest_dropped_block)
                yield cost

    def _prune_leaf(
        self, slot: int, leaf: Leaf, expired_before: float, lowest_dropped_block: int
    ) -> int:
        """Remove what is expired or gone from one leaf (a small section) of the index.

        Return the cost of that work.
        """
        packed = self._store.packed

        # Checking whether an entry's block is gone is slow, so give the index a range of block
        # numbers that need no check. It begins at the oldest stored block: the first on the disk,
        # or else in the warm tier. It ends before any block that was recently dropped from memory.
        oldest_block = self._store.log.lowest or packed.warm.blocks.first
        next_new_block = packed.block_numbers.last + 1
        existing_blocks = range(oldest_block, min(lowest_dropped_block, next_new_block))

        removed_addresses = packed.index.prune(
            slot,
            leaf,
            expired_before,
            existing_blocks,
            is_dead=packed.is_dead,
            keeps_unchecked=slot in self._store.unchecked,  # its hidden entries may yet be valid
        )
        for address in removed_addresses:
            was_alive = packed.release(address)
            if was_alive:
                self.swept += 1
        return len(leaf.key_hashes) + REMOVAL_COST * len(removed_addresses)


class _Scope(NamedTuple):
    """The tombstones with the same scope are purged by one walk."""

    prefix: bytes  # the stem of the tombstone's prefix, or else its namespace
    slot_count: int  # the number of slots that the tombstone's prefix spans


def _scope_of(prefix: bytes) -> _Scope:
    return _Scope(stem_of(prefix) or namespace_of(prefix), slot_count=len(slots_with(prefix)))


def _slots_covered_by(tombstones: list[Tombstone]) -> list[int]:
    """Return the slots to which any of these tombstones applies."""
    # A tombstone has one flag for each slot, and most tombstones have the same flags.
    distinct_flags = {bytes(tombstone.slots) for tombstone in tombstones}
    flags_by_slot = zip(*distinct_flags, strict=True)
    return [slot for slot, flags in enumerate(flags_by_slot) if any(flags)]


@dataclass(slots=True)
class _PurgeTask:
    """The progress of one walk that removes the entries hidden by some tombstones."""

    tombstones: list[Tombstone]
    slots: list[int]
    position: int = 0  # the scan position of the next page
    unreadable_slots: set[int] = field(default_factory=set)  # some entries could not be read


class Purge(Job):
    """Removes the entries that prefix deletes have hidden, and then their tombstones.

        tombstone --a walk of its namespace begins--> counted --nothing was left unread--> gone
                            ^----- later, or when there are too many tombstones --'

    One walk serves all tombstones that its stem or namespace had when it began. Walks take turns, a
    page each. Tombstones of a single slot have walks of their own, or they would pile up behind a
    long walk. The deletes of persistent entries wait for the disk (`ledger/pace.py`).

    Attributes:
        waiting: Callbacks that are called with the time after the next page.
    """

    def __init__(self, store: EntryStore, walk: Walk) -> None:
        self._store = store
        self._walk = walk
        self._tasks: dict[_Scope, _PurgeTask] = {}  # the next one first
        self._is_reading = False
        self.waiting: list[Callable[[float], None]] = []

    @property
    def is_busy(self) -> bool:
        if not self._tasks or self._is_reading:
            return False
        return not (self._store.is_loading or self._store.ledger_index.has_max_queued_deletes)

    def is_ready(self, now: float) -> bool:
        return self.is_busy

    def clear(
        self, selector: bytes, slots: Sequence[int], version: int, now: float, by: int = TRUSTED
    ) -> Tombstone:
        """Delete all keys that ``selector`` matches in these slots, and return the tombstone.

        A tombstone is a record of the delete. It hides the entries up to ``version`` at once, and
        they are removed in the background. ``by`` is the application that has asked for the delete.
        """
        store = self._store
        prefix = prefix_of(selector)
        covered_slots = bytearray(SLOTS)  # by slot, 1 if the delete applies to it
        for slot in slots:
            covered_slots[slot] = 1

        # A whole namespace can be detached from the indexes at once, without reading its keys.
        is_whole_namespace = selector == namespace_of(prefix) and store.may_delete_by_hash
        detached_leaves: list[Leaf] = []
        if is_whole_namespace:
            # The index is sorted by hash, and the keys of a namespace have adjacent hashes.
            index = store.packed.index
            key_hashes = store.hashes.hash_range_of(prefix)
            for slot in slots:
                if slot in index.leaves:
                    detached_leaves += index.cut(slot, key_hashes)
        ledger = store.ledger_index
        detached_rows = ledger.clear(selector, slots, is_whole_namespace) if ledger.is_used else []

        tombstone = Tombstone(
            selector, covered_slots, version, detached_leaves, detached_rows, application=by
        )
        store.tombstones.add(tombstone)
        # Earlier tombstones that hide nothing beyond the new one are no longer needed.
        superseded = set(store.tombstones.superseded_by(tombstone))
        if superseded:
            store.tombstones.remove(superseded)

        store.note_cleared(selector, slots, version)
        self._start_due_tasks(now)
        return tombstone

    @property
    def _should_discard_unreadable(self) -> bool:
        """Whether tombstones are piling up, and unreadable entries have copies on other nodes."""
        return (
            self._store.is_absent_data_replicated
            and self._store.tombstones.weight >= MAX_TOMBSTONES // 2
        )

    def _start_due_tasks(self, now: float) -> None:
        """Start the scans that remove the entries of prefix deletes.

        Each prefix delete has left a tombstone. Tombstones whose keys lie in the same part of the
        index (their *scope*) share one scan. If a scope's scan is running, new tombstones wait.
        """
        due_by_scope: dict[_Scope, list[Tombstone]] = {}
        are_all_due = self._should_discard_unreadable  # too many tombstones have piled up
        for tombstone in self._store.tombstones:
            if tombstone.due <= now or are_all_due:
                scope = _scope_of(tombstone.prefix)
                if scope not in self._tasks:
                    due_by_scope.setdefault(scope, []).append(tombstone)

        for scope, tombstones in due_by_scope.items():
            self._tasks[scope] = _PurgeTask(tombstones, _slots_covered_by(tombstones))

    def tick(self, now: float) -> None:
        """Do one step of removing the entries that prefix deletes have hidden.

        Each delete has left a tombstone, and each task scans the keys for a group of tombstones.
        """
        if not self._tasks:
            self._start_due_tasks(now)
        if self._store.is_loading:
            self._notify_waiters(now)  # do not keep clients waiting until the ledger has loaded
        if not self.is_busy:
            return

        # Take the first task, and move it to the end of the dict, so that the tasks take turns.
        scope = next(iter(self._tasks))
        task = self._tasks.pop(scope)
        self._tasks[scope] = task

        # Deleting a whole namespace has detached its entries from the indexes. Free those first.
        for tombstone in task.tombstones:
            if tombstone.detached_leaves or tombstone.detached_rows:
                tombstone.note_released(self._release_detached_entries(tombstone, now))
                self._notify_waiters(now)
                return

        # Read the task's next page of keys, to remove those that its tombstones hide.
        self._is_reading = True
        # For several tombstones, scan their common prefix.
        prefix = task.tombstones[0].prefix if len(task.tombstones) == 1 else scope.prefix
        # List the disk's copies of hot entries too, as an entry may leave the hot tier meanwhile.
        listing = Listing(
            prefix,
            task.slots,
            task.position,
            max_entries=KEYS_PER_PURGE_PAGE,
            include_hot_copies=True,
        )
        self._walk.read(listing, partial(self._purge_page, scope, listing), now)

    def _release_detached_entries(self, tombstone: Tombstone, now: float) -> int:
        """Free the space of the next batch of entries from a deleted namespace.

        To be quick, the delete has only detached whole sections (leaves) from the indexes, and left
        them in its tombstone. Return how many of the freed entries were still alive.
        """
        packed = self._store.packed
        index = self._store.packed.index
        live_count = 0
        released_count = 0

        # First the persistent entries. Each needs a delete in the ledger, and the ledger's next
        # commit takes only so many deletes.
        while tombstone.detached_rows and released_count < STEP_ENTRIES:
            rows = tombstone.detached_rows[-1]
            released_count += len(rows.leaf.key_hashes)
            live_count += self._store.ledger_index.release(rows, now, is_paced=True)
            if not rows.is_released:  # the commit is full
                break
            tombstone.detached_rows.pop()

        # Then the entries in compressed blocks.
        while tombstone.detached_leaves and released_count < STEP_ENTRIES:
            leaf = tombstone.detached_leaves.pop()
            released_count += len(leaf.key_hashes)
            for location, expires in zip(leaf.locations, leaf.expiries, strict=True):
                was_alive = packed.release(index.address(location))
                if was_alive and expires + index.shift_s > now:
                    live_count += 1
        return live_count

    def _purge_page(self, scope: _Scope, listing: Listing, now: float) -> None:
        """Remove the entries on one page of a scan that prefix deletes have hidden.

        If a slot's entries could not be read, the slot is noted, so that it is scanned again later.
        """
        store = self._store
        task = self._tasks[scope]

        # The page has entries from the hot tier, and entries that were read from the lower tiers.
        for slot, entry in listing.hot_entries_with_slots():
            if store.is_hidden_by_tombstone(entry.key, slot, entry.version):
                store.remove_if_invalid(entry.key, slot, now)

        for slot, address in listing.lower_tiers:
            record = listing.fetched[address]
            if isinstance(record, Record):
                self._remove_if_hidden(record, slot, address)
            elif record is TIER_OUT_OF_SERVICE and self._should_discard_unreadable:
                # Other nodes have this entry, and a dead disk must not block prefix deletes.
                store.discard(slot, address)
            else:
                task.unreadable_slots.add(slot)

        # After a restart, the ledger's index of some slots may not be loaded yet. The page then
        # lacks their persistent entries, so treat those like the unreadable entries above.
        if listing.unloaded_slots and self._should_discard_unreadable:
            store.discard_unloaded_slots(listing.unloaded_slots)
        else:
            task.unreadable_slots.update(listing.unloaded_slots)

        task.position = listing.end
        self._is_reading = False

        # At the end of the walk, remove its tombstones. Any with unread entries are retried later.
        if listing.end == END_OF_SCAN:
            task = self._tasks.pop(scope)
            finished_tombstones = set()
            for tombstone in task.tombstones:
                tombstone.end_scan(next_at=now + RESCAN_INTERVAL_S)
                if task.unreadable_slots.isdisjoint(slots_with(tombstone.prefix)):
                    finished_tombstones.add(tombstone)

            self._store.tombstones.remove(finished_tombstones)
            self._start_due_tasks(now)

        self._notify_waiters(now)

    def _remove_if_hidden(self, record: Record, slot: int, address: int) -> None:
        """Remove an entry of a lower tier, if a tombstone hides it and it has not been replaced."""
        store = self._store
        tombstone = store.tombstones.tombstone_covering(record.key, slot, record.version)
        if tombstone and store.is_at(record.key, slot, address):
            tombstone.note_removed(record.key)
            store.parts.note_deleted(record.key)
            store.packed.forget(record.key, slot)
            store.ledger_index.forget_paced(record.key, slot)

    def _notify_waiters(self, now: float) -> None:
        """Call each of the callbacks in ``waiting``, once."""
        callbacks, self.waiting = self.waiting, []
        for callback in callbacks:
            callback(now)
