"""Defragmenting replaces the objects of the entries, and changes nothing that can be seen."""

from __future__ import annotations

import random
import sys

import pytest

from tests.unit.node.shard_world import MiB, ShardUnderTest, key, settings
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.store.entries.defrag import MIN_UNCOPIED_BYTES, defragment

BYTES_BY_SIZE_CLASS = 0, 1, 100, 479, 480, 3000, 50_000


def small_world() -> ShardUnderTest:
    return ShardUnderTest(is_alone=True)


@pytest.mark.slow
def test_requests_between_the_steps_find_what_they_would_have_found() -> None:
    plain, moved, rng = small_world(), small_world(), random.Random(1)
    for name in range(200):
        assert moved.store(name, b"first") == plain.store(name, b"first")
    for _ in range(4):
        for _ in defragment(moved.shard.store):
            name, value, verb = (
                rng.randrange(600),
                rng.randbytes(rng.choice(BYTES_BY_SIZE_CLASS)),
                rng.random(),
            )
            if verb < 0.6:
                assert moved.store(name, value) == plain.store(name, value)
            elif verb < 0.7:
                assert moved.delete(name) == plain.delete(name)
            else:
                assert (moved.get(name), moved.place(name)) == (plain.get(name), plain.place(name))
    ranks = [list(world.shard.store.hot.policy.hottest_first()) for world in (plain, moved)]
    assert ranks[0] == ranks[1]
    assert {moved.place(name) for name in range(600)} == {"hot", "warm", "cold", None}


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_change_in_the_middle_of_a_slot_is_not_undone(is_deleted: bool) -> None:
    world, names = small_world(), [f"{{one slot}}{number}" for number in range(100)]
    for name in names:
        world.store(name, b"old")
    steps = defragment(world.shard.store)
    next(steps)
    for name in names:
        assert world.delete(name) if is_deleted else world.store(name, b"new")
    list(steps)
    assert {world.get(name) for name in names} == {None if is_deleted else b"new"}


def test_no_old_object_of_an_entry_stays_behind_unless_its_value_is_large() -> None:
    world = ShardUnderTest(settings(hot=2 * MiB), is_alone=True)
    for number in range(1100):  # Python has only one object for each number up to 1024
        world.store(number, b"filler")
    sizes = {"small": 100, "medium": 3000, "large": MIN_UNCOPIED_BYTES}
    for name, size in sizes.items():
        world.store(name, bytes(size))
    hot, directory = world.shard.store.hot, world.shard.store.hot_index
    rows = [directory.positions[slot_of(key(name))][key(name)] for name in sizes]
    old = [*rows, *(hot.policy.keys[row] for row in rows), *(hot.values[row] for row in rows)]
    del rows
    list(defragment(world.shard.store))
    old.append(object())
    *counts, of_large, of_unused = map(sys.getrefcount, old)
    assert set(counts) == {of_unused}
    assert of_large == of_unused + 1


def test_the_blocks_of_warm_are_moved() -> None:
    world = small_world()
    for number in range(100):
        world.store(number, random.Random(number).randbytes(20_000))
    blocks = world.shard.store.warm.blocks.by_number.values()
    before = [(block, block.data) for block in blocks if block.data]
    list(defragment(world.shard.store))
    assert before
    assert all(block.data == data and block.data is not data for block, data in before)


def test_the_tables_of_keys_that_have_left_become_small() -> None:
    store = small_world().shard.store
    keys = [key(number) for number in range(2000)]
    store.hot_index.positions[5].update(dict.fromkeys(keys, 0))
    for stored_key in keys:
        store.packed.index.put(stored_key, 5, 1, 0.0)
    for stored_key in keys:
        store.packed.index.remove(stored_key, 5)
        del store.hot_index.positions[5][stored_key]
    list(defragment(store))
    (leaf,) = store.packed.index.leaves[5]
    assert (
        max(map(sys.getsizeof, (store.hot_index.positions[5], leaf.key_hashes, leaf.expiries)))
        < 300
    )
