"""Which evictions a shortage of disk space has forced."""

from __future__ import annotations

from tests.unit.node.shard_world import alone
from tiercluster.operations.ranking import is_valuable

COSTLY = next(filter(is_valuable, range(256)))


def test_a_shrunk_disk_forces_as_many_bytes_of_evictions_as_it_lacks_from_the_first() -> None:
    """A tier evicts as soon as it has shrunk, before the next tick."""
    store = alone().shard.store
    for _shortage in range(2):
        store.budget.capacity -= 2000
        forced = [store.missing.count_eviction(1000, COSTLY, 0.0) for _ in range(3)]
        assert forced == [True, True, False]
        store.budget.capacity += 2000
        store.note_tier_changes()
