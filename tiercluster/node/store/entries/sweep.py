"""Removes what can never be read again, in the background and a little at a time.

`ExpirySweep` removes what has expired or lost its slot, `Purge` what a prefix delete has hidden.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from tiercluster.cluster.protocol.messages import TRUSTED
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.tier_index import HOT
from tiercluster.node.store.tables.key_hashes import namespace_of
from tiercluster.node.store.tiers.hot import tidy_crowded
from tiercluster.operations.key_slots import slots_with
from tiercluster.operations.selectors import prefix_of

from .clears import MAX_TOMBSTONES, Tombstone
from .entry_store import OUT, EntryStore
from .packed import NO_BLOCK
from .walk import END, Listing, Walk

MIN_PAUSE_S = 0.005  # between two slots
PAUSE_AN_ENTRY_S = 50e-6  # checking an entry takes about a hundredth of this
SWEPT_KEYS = 2000  # of one slot at a time
LATEST_S = 0.25  # a late tick catches up on no more than this
ENTRIES_PER_S = 125_000  # of the index; about 2 % of the time
LEAF_COST = 25  # looking at a leaf costs as much as scanning this many index entries
REMOVAL_COST = 10  # and so does removing an index entry
TIDY_S = 0.1  # between two looks at the sizes of all slots
REST_STEPS = 10  # between two rounds of the index

STEP_ENTRIES = 2000  # released in one turn
PURGED_KEYS = 256  # in a page, of which one turn may have several
AGAIN_S = 30.0  # between two walks for a tombstone whose entries could not all be read


class ExpirySweep(Job):
    """Removes expired and invisible entries that no request touches.

    It takes at most a few percent of the shard's time, however many entries there are.
    """

    def __init__(self, store: EntryStore) -> None:
        self._store = store
        self._slot = -1
        self._unswept = list[bytes]()
        self._due = self._index_due = self._now = 0.0
        self._tidy_at = 0.0
        self._pruning = self._prune()
        self.swept = 0

    def tick(self, now: float) -> None:
        """Remove expired entries from the next few sections of the hot tier and of the index."""
        self._due = max(self._due, now - LATEST_S)
        self._now = now
        if now >= self._tidy_at:
            self._tidy_at = now + TIDY_S
            tidy_crowded(self._store.directory.positions, self._store.hashes.hash_of, now)
        while now >= self._due:
            self._due += max(MIN_PAUSE_S, self.sweep_slot(now) * PAUSE_AN_ENTRY_S)
        self._index_due = max(self._index_due, now - LATEST_S)
        while now >= self._index_due:
            self._index_due += (self._release() or next(self._pruning)) / ENTRIES_PER_S

    def counters(self) -> Counters:
        return (("swept", self.swept),)

    def sweep_slot(self, now: float) -> int:
        """Remove dead hot-tier entries in the next slot. Return the number of keys checked.

        A large slot takes several calls.
        """
        store = self._store
        if not self._unswept:
            self._slot = (self._slot + 1) % SLOTS
        slot = self._slot
        positions = store.directory.positions[slot]
        self._unswept = self._unswept or list(positions)
        if not self._unswept:
            return 0
        keys, self._unswept[-SWEPT_KEYS:] = self._unswept[-SWEPT_KEYS:], ()
        generation = store.tier_health.generation(HOT)
        current = store.current_positions(keys, [slot] * len(keys), now, generation)
        for key, position in zip(keys, current, strict=True):
            if not position and key in positions and store.clean(key, slot, now):
                self.swept += 1
        return len(keys)

    def _release(self) -> int:
        """Free the space of some entries of discarded slots, by marking them as dead.

        The result is the work done, in units of scanning one index record; 0 if there was none.
        """
        packed = self._store.packed
        if not packed.unreleased:
            return 0
        leaf = packed.unreleased.popleft()
        for location in leaf.locations:
            packed.release(packed.index.address(location))
        return LEAF_COST + 2 * len(leaf.key_hashes)

    def _prune(self) -> Iterator[int]:
        """Remove expired and dead records from the index in an endless loop, a section at a time.

        The generator yields the cost of each step, so that the caller can pace it. Only sections
        with an expired record are read, or all if blocks were dropped since the last round.
        """
        packed = self._store.packed
        index = self._store.packed.index
        oldest = 0
        while True:
            log = self._store.log
            dropped_from = packed.take_dropped_from()
            has_lost = dropped_from != NO_BLOCK or log.oldest != oldest
            oldest = log.oldest
            for slot in list(index.leaves):
                for leaf in index.leaves.get(slot, [])[:]:
                    before = self._store.expired_before(slot, self._now)
                    cost = 0
                    is_due = has_lost or leaf.earliest + index.shift_s <= before
                    if is_due and leaf in index.leaves.get(slot, ()):
                        end = min(dropped_from, packed.numbers.last + 1)
                        sure = range(log.lowest or packed.warm.blocks.first, end)
                        spares = slot in self._store.unchecked
                        gone = index.prune(slot, leaf, before, sure, packed.is_dead, spares)
                        self.swept += sum(map(packed.release, gone))
                        cost = len(leaf.key_hashes) + REMOVAL_COST * len(gone)
                    yield LEAF_COST + cost
            # Rest for a second, in steps: the log cannot shrink until `_release` has had its turn.
            yield from [ENTRIES_PER_S // REST_STEPS] * REST_STEPS


_Scope = tuple[bytes, int]  # a namespace, and the number of slots that a prefix in it spans


@dataclass(slots=True)
class _Job:
    tombstones: list[Tombstone]
    slots: list[int]
    position: int = 0
    unread: set[int] = field(default_factory=set)  # slots


class Purge(Job):
    """Removes the entries that prefix deletes have hidden, and then the tombstones (marks).

        mark --a walk of its namespace begins--> counted --nothing was left unread--> gone
                            ^-------- later, or when marks are scarce --'

    One walk serves all marks that its namespace had when it began. Namespaces take turns, a page
    each. Marks of a single slot have walks of their own, or they would pile up behind a long one.

    Attributes:
        waiting: Callbacks that are called with the time after the next page.
    """

    def __init__(self, store: EntryStore, walk: Walk) -> None:
        self._store = store
        self._walk = walk
        self._jobs: dict[_Scope, _Job] = {}  # the next one first
        self._is_reading = False
        self.waiting: list[Callable[[float], None]] = []

    @property
    def is_busy(self) -> bool:
        return bool(self._jobs) and not (self._is_reading or self._store.is_loading)

    def is_ready(self, now: float) -> bool:
        return self.is_busy

    def clear(
        self, selector: bytes, slots: Sequence[int], version: int, now: float, by: int = TRUSTED
    ) -> Tombstone:
        """Delete the selected entries in these slots, up to this version, at once.

        ``by`` is the application that has asked this node for the delete.
        """
        index = self._store.packed.index
        ledger = self._store.ledger_index
        prefix = prefix_of(selector)
        key_hashes = self._store.hashes.hash_range_of(prefix)
        is_whole = selector == namespace_of(prefix) and self._store.trusts_hashes
        covered = bytearray(SLOTS)
        cut = []
        for slot in slots:
            covered[slot] = 1
            if is_whole and slot in index.leaves:
                cut += index.cut(slot, key_hashes)
        ledger_cut = ledger.clear(selector, slots, is_whole) if ledger.is_used else []
        tombstone = Tombstone(selector, covered, version, cut, ledger_cut, application=by)
        self._store.clears.add(tombstone)
        if repeated := set(self._store.clears.repeated_by(tombstone)):
            self._store.clears.remove(repeated)
        self._store.note_cleared(selector, slots, version)
        self._begin(now)
        return tombstone

    @property
    def _discards(self) -> bool:
        """Whether marks are scarce, and the unreadable entries that keep them have other copies."""
        return self._store.is_redundant and self._store.clears.weight >= MAX_TOMBSTONES // 2

    def _begin(self, now: float) -> None:
        due: dict[_Scope, list[Tombstone]] = {}
        discards = self._discards
        for tombstone in self._store.clears:
            if tombstone.due <= now or discards:
                scope = namespace_of(tombstone.prefix), len(slots_with(tombstone.prefix))
                if scope not in self._jobs:
                    due.setdefault(scope, []).append(tombstone)
        for scope, tombstones in due.items():
            covered = zip(*{bytes(tombstone.slots) for tombstone in tombstones}, strict=True)
            self._jobs[scope] = _Job(tombstones, [s for s, of in enumerate(covered) if any(of)])

    def tick(self, now: float) -> None:
        """Purge one page of entries in the next namespace."""
        if not self._jobs:
            self._begin(now)
        if self._store.is_loading:
            self._notify(now)
        if not self.is_busy:
            return
        scope = next(iter(self._jobs))
        job = self._jobs[scope] = self._jobs.pop(scope)
        if tombstone := next(
            (tombstone for tombstone in job.tombstones if tombstone.cut or tombstone.ledger_cut),
            None,
        ):
            tombstone.note_released(self._release(tombstone, now))
            self._notify(now)
            return
        self._is_reading = True
        prefix = job.tombstones[0].prefix if len(job.tombstones) == 1 else scope[0]
        # With the copied rows, because a copy may leave hot while the page is read.
        listing = Listing(prefix, job.slots, job.position, most=PURGED_KEYS, with_copied=True)
        self._walk.read(listing, partial(self._remove, scope, listing), now)

    def _release(self, tombstone: Tombstone, now: float) -> int:
        """Free a batch of a deleted namespace's entries, and return how many were still live."""
        packed = self._store.packed
        index = self._store.packed.index
        count = released = 0
        while tombstone.ledger_cut and released < STEP_ENTRIES:
            released += len(tombstone.ledger_cut[-1].leaf.key_hashes)
            count += self._store.ledger_index.release(tombstone.ledger_cut.pop(), now)
        while tombstone.cut and released < STEP_ENTRIES:
            leaf = tombstone.cut.pop()
            released += len(leaf.key_hashes)
            for location, expires in zip(leaf.locations, leaf.expiries, strict=True):
                if packed.release(index.address(location)) and expires + index.shift_s > now:
                    count += 1
        return count

    def _remove(self, scope: _Scope, listing: Listing, now: float) -> None:
        store = self._store
        job = self._jobs[scope]
        for slot, entry in listing.hot:
            if store.is_cleared(entry.key, slot, entry.version):
                store.clean(entry.key, slot, now)
        for slot, address in listing.below:
            record = listing.fetched[address]
            if isinstance(record, Record):
                tombstone = store.clears.hiding(record.key, slot, record.version)
                if tombstone and store.is_at(record.key, slot, address):
                    tombstone.note_removed(record.key)
                    store.parts.note_deleted(record.key)
                    store.packed.forget(record.key, slot)
                    store.ledger_index.forget(record.key, slot)
            elif record is OUT and self._discards:  # a dead disk must not stop prefix deletes
                store.discard(slot, address)
            else:
                job.unread.add(slot)
        if listing.unloaded and self._discards:
            store.give_up_unloaded(listing.unloaded)
        else:
            job.unread.update(listing.unloaded)
        job.position = listing.end
        self._is_reading = False
        if listing.end == END:
            del self._jobs[scope]
            for tombstone in job.tombstones:
                tombstone.end_scan(now + AGAIN_S)
            store.clears.remove(
                {
                    tombstone
                    for tombstone in job.tombstones
                    if job.unread.isdisjoint(slots_with(tombstone.prefix))
                }
            )
            self._begin(now)
        self._notify(now)

    def _notify(self, now: float) -> None:
        waiting, self.waiting = self.waiting, []
        for then in waiting:
            then(now)
