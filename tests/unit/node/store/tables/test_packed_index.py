"""The index of packed entries: its size, which tier pays for it, and that it shrinks again."""

from __future__ import annotations

import tracemalloc
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.node.shard_world import ShardUnderTest, fill, key, noise, only, settings
from tiercluster.cluster.protocol.messages import Delete, Store
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.blocks import MAX_ENTRIES
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries.tiering import FREE_INDEX_BYTES
from tiercluster.node.store.tables import packed_index
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES, KeyHashes
from tiercluster.node.store.tables.log_table import LogTable
from tiercluster.node.store.tables.packed_index import ADDRESS_BITS, INDEX_ENTRY_BYTES, PackedIndex
from tiercluster.node.store.tiers.cold import DiskBudget
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.node.store.tiers.warm import Block, Numbers
from tiercluster.tiermap import Tier
from tiercluster.values.keys import namespaced_key

BLOCKS = 2**ADDRESS_BITS // MAX_ENTRIES  # then addresses wrap around

HASHES = KeyHashes()


@pytest.mark.parametrize("base", [0, BLOCKS - 4, 3 * BLOCKS])
def test_pruning_keeps_the_rows_of_the_blocks_that_are_left(base: int) -> None:
    index = PackedIndex(numbers := Numbers(), HASHES)
    numbers.last = base + 10
    for at in range(10):
        index.put(key(at), 5, (base + at) * MAX_ENTRIES + 63, 1.0 if at == 9 else NEVER)
    (leaf,) = index.leaves[5]
    index.prune(5, leaf, 2.0, range(base + 6, base + 11), lambda at: at >> 6 != base + 2)
    assert [at for at in range(10) if index.find(key(at), 5)] == [2, 6, 7, 8]
    assert index.find(key(6), 5) == ((base + 6) * MAX_ENTRIES + 63, NEVER)
    assert index.count == 4


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("ppprc"), st.integers(0, 2), st.integers(0, 20))))
def test_the_index_is_a_dict_whose_namespaces_can_be_cut(steps: list[tuple[str, int, int]]) -> None:
    index, model = PackedIndex(numbers := Numbers(), HASHES), dict[bytes, tuple[int, float]]()
    numbers.last = len(steps) + 1
    with patch.object(packed_index, "MAX_LEAF_ENTRIES", 3):
        for address, (verb, namespace, number) in enumerate(steps, 1):
            name = namespaced_key(b"%d" % namespace, b"%d" % number)
            if verb == "p":
                index.put(name, 0, address, address / 2)
                model[name] = address, address / 2
            elif verb == "r":
                assert index.remove(name, 0) == model.pop(name, (0,))[0]
            else:
                index.cut(0, HASHES.hash_range_of(name[:2]))
                model = {other: row for other, row in model.items() if other[:2] != name[:2]}
    assert {name: index.find(name, 0) for name in model} == model
    assert list(index.entries(0, ALL_KEY_HASHES)) == sorted(
        (HASHES.hash_of(n), *row) for n, row in model.items()
    )
    assert index.count == len(model)


@pytest.mark.slow
def test_an_entry_of_a_kibibyte_on_disk_takes_at_most_36_bytes_of_memory() -> None:
    index = PackedIndex(numbers := Numbers(), HASHES)
    log = LogTable(DiskBudget(2**30))
    block, count = Block(), 40_000
    block.count, block.live = 8, 255
    keys = [key(at) for at in range(count)]
    tracemalloc.start()
    for at, name in enumerate(keys):
        if at % 8 == 0:
            log.add(numbers.next(), log.reserve(1), block)
        index.put(name, at % 16, numbers.last * MAX_ENTRIES + at % 8, NEVER)
    size_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert size_bytes / count <= 36
    assert index.size_bytes + log.table_bytes == pytest.approx(size_bytes, rel=0.1)


@pytest.mark.parametrize(("index_mib", "excess_mib"), [(0.5, 0), (1.2, 0), (2.0, 0.5)])
def test_the_index_takes_its_room_from_the_tiers(index_mib: float, excess_mib: float) -> None:
    world = ShardUnderTest()  # a MiB of hot, and one of warm
    store = world.shard.store
    store.packed.index.count = int(FREE_INDEX_BYTES + index_mib * MiB) // INDEX_ENTRY_BYTES
    world.tick()
    fill(world, 100)
    held_mib = (store.hot.size_bytes + store.warm.size_bytes) / MiB
    assert 1.7 < held_mib + index_mib - excess_mib <= 2
    excess = dict(world.shard.counters())["index_excess_bytes"]
    assert excess / MiB == pytest.approx(excess_mib, abs=0.05)
    assert all(world.get(number) == noise(number) for number in range(100))


@pytest.mark.parametrize("tiers", [(Tier.WARM, Tier.COLD), (Tier.WARM,)])
def test_the_index_forgets_entries_that_no_tier_has_any_more(tiers: tuple[Tier, ...]) -> None:
    world = only(*tiers, config=settings(cold=MiB))
    fill(world, 200)
    world.tick(0.25, times=SLOTS // 10)
    there = sum(world.get(number) is not None for number in range(200))
    assert 30 < there == world.shard.store.packed.index.count < 100


def test_a_namespace_without_entries_takes_no_memory() -> None:
    world = only(Tier.WARM)
    keys = tuple(b"\3%03dkey" % number for number in range(100))
    world.ask(Store(0, keys, (0,) * 100, bytes(100), (None,)))
    packed = world.shard.store.packed
    assert packed.index.count == 100
    world.ask(Delete(keys))
    world.tick(0.25, times=2)
    assert (packed.index.count, packed.warm.size_bytes) == (0, 0)


@pytest.mark.slow
def test_a_node_at_rest_leaves_its_index_alone() -> None:
    world = ShardUnderTest()
    fill(world, 300)
    world.tick(0.25, times=12)
    with patch.object(PackedIndex, "prune") as prune:
        world.tick(0.25, times=12)
    prune.assert_not_called()


@given(st.sets(st.integers(0, 200)), st.integers(0, 200))
def test_a_search_picks_the_entries_with_a_bit_and_those_of_a_namespace(
    numbers: set[int], skipped: int
) -> None:
    newest, hashes = Numbers(), KeyHashes()
    newest.last = 1000
    index = PackedIndex(newest, hashes)
    with patch.object(packed_index, "MAX_LEAF_ENTRIES", 8):
        for number in numbers:
            index.put(namespaced_key(b"n%d" % (number % 3), b"%d" % number), 0, number, NEVER)
    rest = list(index.entries(0, ALL_KEY_HASHES))[skipped % (len(numbers) + 1) :]
    key_hashes = ALL_KEY_HASHES[rest[0][0] :] if rest else range(0)
    namespace = hashes.hash_range_of(namespaced_key(b"n1", b""))

    found = [
        (pick.searched, list(pick.entries)) for pick in index.pick(0, key_hashes, 4, namespace)
    ]
    assert sum(searched for searched, _ in found) == len(rest)
    picked = [entry for _, entries in found for entry in entries]
    assert picked == [entry for entry in rest if entry[1] & 4 or entry[1] % 3 == 1]
