"""Bulk writes and reads take their own way through hot, and give what single ones would."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from tests.unit.node.shard_world import World, key
from tiercluster.cluster.routing.ring import SLOTS, slots_of
from tiercluster.cluster.wire import Mode, Store, Stored
from tiercluster.node.entries.writes import ROOM_EACH
from tiercluster.node.tiers.hot import NO_ROW
from tiercluster.tiermap import Tier

Write = tuple[int, bytes, int, float | None]  # name, value, flags, TTL
TTLS = st.sampled_from([None, 0.0, 5.0, 50.0])


def store_all(world: World, writes: list[Write]) -> list[int]:
    names, values, flags, ttls = zip(*writes, strict=True)
    asked = Store(Mode.SET, tuple(map(key, names)), tuple(map(len, values)), bytes(flags), ttls)
    stored = world.ask(asked, b"".join(values))
    assert isinstance(stored, Stored)
    return list(stored.versions)


def test_a_bulk_write_of_several_parts_equals_its_single_writes() -> None:
    """Keys come twice, within a part and across parts. One value is too large for hot."""
    writes: list[Write] = [
        (number % 100, b"%d" % number * (number % 7), number % 5, (None, 5.0, 50.0)[number % 3])
        for number in range(2 * ROOM_EACH + 30)
    ]
    writes[-1] = 1000, bytes(100_000), 1, None
    bulk, single = World(), World()
    versions = [
        single.store(name, value, flags=flags, ttl=ttl) for name, value, flags, ttl in writes
    ]
    assert store_all(bulk, writes) == versions
    for name in {name for name, *_ in writes}:
        assert bulk.get_meta(name, meta=True) == single.get_meta(name, meta=True)
    assert bulk.shard._store.hot.size_bytes == single.shard._store.hot.size_bytes


def test_a_bulk_write_replaces_values_below_hot() -> None:
    world = World()
    world.fail(Tier.HOT)
    store_all(world, [(name, b"old", 1, None) for name in range(3)])
    world.recover(Tier.HOT)
    store_all(world, [(name, b"new", 1, None) for name in range(3)])
    assert world.shard._store.packed.count == 0


@given(
    st.lists(
        st.tuples(st.integers(0, 5), TTLS) | st.sampled_from(["era", "lose hot"]), max_size=12
    ),
    st.lists(st.integers(0, 6), max_size=4),
    st.lists(st.integers(0, 6), max_size=2),
    st.booleans(),
)
def test_visible_rows_are_those_of_visible_entries(
    steps: list[tuple[int, float | None] | str], names: list[int], hidden: list[int], is_out: bool
) -> None:
    world = World()
    store, floors = world.shard._store, [1] * SLOTS
    for step in [*((name, None) for name in range(6)), *steps]:
        if isinstance(step, tuple):
            world.store(step[0], b"v", ttl=step[1])
        elif step == "era":
            store.set_floors(floors, store.directory.era + 1)
        else:
            world.fail(Tier.HOT)
            world.recover(Tier.HOT)
    for slot in slots_of(list(map(key, hidden))):
        floors[slot] = 2
    store.set_floors(floors, store.directory.era)
    if is_out:
        world.fail(Tier.HOT)
    keys, now = list(map(key, names)), world.now + 10.0
    slots = slots_of(keys)
    rows = store.directory.rows_of(keys, slots)
    assert store.visible_rows(rows, slots, now) == [
        row if row and store.is_visible(store.hot.entry(row), slot, now) else NO_ROW
        for row, slot in zip(rows, slots, strict=True)
    ]
