"""The index of packed entries: its size, which tier pays for it, and that it shrinks again."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from tests.unit.node.shard_world import World, fill, noise, only, settings
from tiercluster.cluster.routing.ring import SLOTS
from tiercluster.cluster.wire import Delete, Store
from tiercluster.node.entries.lost_blocks import REMEMBERED_S
from tiercluster.node.entries.packed_index import BLOCK_MASK, WORD_BYTES, IndexSize, PackedIndex
from tiercluster.node.entries.tiering import FREE_INDEX_BYTES
from tiercluster.node.settings import MiB
from tiercluster.node.shard.tier_stats import _room
from tiercluster.node.tiers.blocks import MOST_ENTRIES
from tiercluster.tiermap import Tier


@pytest.mark.parametrize("base", [0, BLOCK_MASK - 4, 3 * BLOCK_MASK])
def test_pruning_keeps_the_words_of_the_blocks_that_are_left(base: int) -> None:
    index = PackedIndex(size := IndexSize())
    for tag in range(10):
        index.add(5, tag, (base + tag & BLOCK_MASK) * MOST_ENTRIES + 63)
    index.prune(5, 0, range(base + 2, base + 5), range(base + 8, base + 10))
    assert [tag for tag in range(10) if index.find(5, tag)] == [2, 3, 4, 8, 9]
    assert size == IndexSize(words=5, slots=1)


@pytest.mark.parametrize(("index_mib", "excess_mib"), [(0.5, 0), (1.2, 0), (2.0, 0.75)])
def test_the_index_takes_its_room_from_the_tiers(index_mib: float, excess_mib: float) -> None:
    world = World()  # a MiB of hot, and one of warm
    store = world.shard._store
    store.packed.index_size.words = int(FREE_INDEX_BYTES + index_mib * MiB) // WORD_BYTES
    world.tick()
    fill(world, 100)
    held_mib = (store.hot.size_bytes + store.packed.warm.size_bytes) / MiB
    assert 1.7 < held_mib + index_mib - excess_mib <= 2
    excess = dict(world.shard.stats().counters)["index_excess_bytes"]
    assert excess / MiB == pytest.approx(excess_mib, abs=0.05)
    assert all(world.get(number) == noise(number) for number in range(100))
    hot, warm, _ = _room(store, *world.shard._tiering.room_bytes)  # as a drain's forecast has it
    assert hot == pytest.approx(store.hot.policy.count, abs=1)
    assert 0 <= warm - store.packed.warm.blocks.count < 10


@pytest.mark.parametrize("tiers", [(Tier.WARM, Tier.COLD), (Tier.WARM,)])
def test_the_index_forgets_what_no_tier_has_any_more(tiers: tuple[Tier, ...]) -> None:
    world = only(*tiers, config=settings(cold=MiB))
    fill(world, 200)
    world.tick(REMEMBERED_S)
    world.tick(0.25, times=SLOTS // 10)
    there = sum(world.get(number) is not None for number in range(200))
    assert 30 < there == world.shard._store.packed.count < 100


def test_a_namespace_without_entries_takes_no_memory() -> None:
    world = only(Tier.WARM)
    keys = tuple(b"\3%03dkey" % number for number in range(100))
    world.ask(Store(0, keys, (0,) * 100, bytes(100), (None,)))
    packed = world.shard._store.packed
    assert len(packed.indexes) == 100
    world.ask(Delete(keys))
    world.tick(0.25, times=2)
    assert (packed.indexes, packed.index_size) == ({}, IndexSize())


def test_a_node_at_rest_leaves_its_index_alone() -> None:
    world = World()
    fill(world, 300)
    world.tick(0.25, times=4)
    with patch.object(PackedIndex, "prune") as prune:
        world.tick(0.25, times=4)
    prune.assert_not_called()
