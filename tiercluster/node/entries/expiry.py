"""The sweep: removes entries and index rows that can never be read again, a few at a time."""

from __future__ import annotations

from collections.abc import Iterator

from tiercluster.cluster.routing.ring import SLOTS
from tiercluster.node.tiers.crowded import look_after
from tiercluster.node.tiers.entry import HOT

from .packed import NO_BLOCK
from .packed_index import word_of
from .store import EntryStore

SHORTEST_PAUSE_S = 0.005  # between two slots
PAUSE_AN_ENTRY_S = 50e-6  # checking an entry takes about a hundredth of this
SWEPT_KEYS = 2000  # of one slot at a time
LATEST_S = 0.25  # a late tick catches up on no more than this
ROWS_PER_S = 125_000  # of the index; about 2 % of the time
PART_ROWS, DEAD_ROWS = 25, 10  # the cost of looking at a part and of removing a row, in rows


class ExpirySweep:
    """Takes no more than a few percent of the shard's time, however many entries there are."""

    def __init__(self, store: EntryStore) -> None:
        self._store = store
        self._slot, self._unswept = -1, list[bytes]()
        self._due = self._index_due = self._now = 0.0
        self._pruning = self._prune()
        self.swept = 0

    def tick(self, now: float) -> None:
        """Sweep the slots of hot, and the parts of the index, that are due."""
        self._due, self._now = max(self._due, now - LATEST_S), now
        if now >= self._due:
            look_after(self._store.directory.rows, word_of, now)
        while now >= self._due:
            self._due += max(SHORTEST_PAUSE_S, self.sweep_slot(now) * PAUSE_AN_ENTRY_S)
        self._index_due = max(self._index_due, now - LATEST_S)
        while now >= self._index_due:
            self._index_due += (self._release() or next(self._pruning)) / ROWS_PER_S

    def sweep_slot(self, now: float) -> int:
        """Sweep the next slot of hot, or a part of a large one; return how many keys that were."""
        store = self._store
        slot = self._slot = (self._slot + (not self._unswept)) % SLOTS
        hot, rows = store.hot, store.directory.rows[slot]
        self._unswept = self._unswept or list(rows)
        keys, self._unswept[-SWEPT_KEYS:] = self._unswept[-SWEPT_KEYS:], ()
        generation, floor = store.tier_health.generation(HOT), store.directory.floors[slot]
        doubtful = [
            hot.entry(row)
            for row in filter(None, map(rows.get, keys))
            if hot.expires[row] <= now
            or hot.stamps[row][0] < floor
            or hot.stamps[row][1] != generation
        ]
        for entry in doubtful:
            self.swept += store.clean(entry, slot, now)
        return len(keys)

    def _release(self) -> int:
        """Release some rows of slots that were forgotten; return the cost."""
        packed = self._store.packed
        if not packed.unreleased:
            return 0
        part = packed.unreleased.popleft()
        for location in part.locations:
            packed.release(packed.index.address(location))
        return PART_ROWS + 2 * len(part.words)

    def _prune(self) -> Iterator[int]:
        """Go round the index for ever, and yield the cost of each part. Only parts with an expired
        row are read, or all if blocks have gone since the last round began."""
        packed, index, oldest = self._store.packed, self._store.packed.index, 0
        while True:
            disk, dropped_from, packed.dropped_from = packed.disk, packed.dropped_from, NO_BLOCK
            has_lost, oldest = dropped_from != NO_BLOCK or disk.oldest != oldest, disk.oldest
            for slot in list(index.parts):
                for part in index.parts.get(slot, [])[:]:
                    before, rows = self._store.expired_before(slot, self._now), 0
                    is_due = has_lost or part.earliest + index.shift_s <= before
                    if is_due and part in index.parts.get(slot, ()):
                        end = min(dropped_from, packed.numbers.last + 1)
                        sure = range(disk.lowest or packed.warm.blocks.first, end)
                        gone = index.prune(slot, part, before, sure, packed.is_dead)
                        self.swept += sum(map(packed.release, gone))
                        rows = len(part.words) + DEAD_ROWS * len(gone)
                    yield PART_ROWS + rows
            yield ROWS_PER_S
