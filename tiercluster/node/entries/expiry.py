"""The sweep: removes entries that can never be read again, one bucket at a time."""

from __future__ import annotations

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.node.tiers.entry import HOT

from .directory import BUCKETS, slots_in
from .pruning import IndexPruning
from .store import EntryStore

SHORTEST_PAUSE_S = 0.02  # between two buckets
PAUSE_AN_ENTRY_S = 50e-6  # checking an entry takes about a hundredth of this
LATEST_S = 0.25  # a late tick catches up on no more than this


class ExpirySweep:
    """Takes no more than a few percent of the shard's time, however many entries there are."""

    def __init__(self, store: EntryStore) -> None:
        self._store = store
        self._next = 0
        self._pruning = IndexPruning(store.packed)
        self._due = self._index_due = 0.0
        self.swept = 0

    def tick(self, now: float) -> None:
        """Sweep the buckets, and the parts of the index, that are due."""
        self._due = max(self._due, now - LATEST_S)
        while now >= self._due:
            size = len(self._store.directory.buckets[self._next])
            self._due += max(SHORTEST_PAUSE_S, size * PAUSE_AN_ENTRY_S)
            self.sweep_bucket(now)
        self._index_due = max(self._index_due, now - LATEST_S)
        while now >= self._index_due:
            self._index_due += SHORTEST_PAUSE_S
            self._store.packed.tidy(now)
            self._pruning.step()

    def sweep_bucket(self, now: float) -> None:
        """Sweep the next bucket; BUCKETS calls cover every entry."""
        store, number = self._store, self._next
        self._next = (self._next + 1) % BUCKETS
        hot, directory = store.hot, store.directory
        generation = store.tier_health.generation(HOT)
        floor = max([directory.floors[slot] for slot in slots_in(number)], default=0)
        doubtful = [
            hot.entry(row)
            for row in directory.buckets[number].values()
            if hot.expires[row] <= now
            or hot.stamps[row][0] < floor
            or hot.stamps[row][1] != generation
        ]
        for entry in doubtful:
            self.swept += store.clean(entry, slot_of(entry.key), now)
