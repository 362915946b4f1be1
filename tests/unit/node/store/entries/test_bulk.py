"""A bulk write takes its own path into hot, and has the effect of its single writes."""

from __future__ import annotations

from tests.unit.node.shard_world import ShardUnderTest, key
from tiercluster.cluster.protocol.messages import Mode, Store, Stored
from tiercluster.node.store.entries.verbs import KEYS_PER_ROOM_CHECK
from tiercluster.tiermap import Tier

Write = tuple[int, bytes, int, float | None]  # name, value, flags, TTL


def store_all(world: ShardUnderTest, writes: list[Write]) -> list[int]:
    names, values, flags, ttls = zip(*writes, strict=True)
    asked = Store(Mode.SET, tuple(map(key, names)), tuple(map(len, values)), bytes(flags), ttls)
    stored = world.ask(asked, b"".join(values))
    assert isinstance(stored, Stored)
    return list(stored.versions)


def test_a_bulk_write_of_several_parts_equals_its_single_writes() -> None:
    """Keys come twice, within a part and across parts. One value is too large for hot."""
    writes: list[Write] = [
        (number % 100, b"%d" % number * (number % 7), number % 5, (None, 5.0, 50.0)[number % 3])
        for number in range(2 * KEYS_PER_ROOM_CHECK + 30)
    ]
    writes[-1] = 1000, bytes(100_000), 1, None
    bulk, single = ShardUnderTest(), ShardUnderTest()
    versions = [
        single.store(name, value, flags=flags, ttl=ttl) for name, value, flags, ttl in writes
    ]
    assert store_all(bulk, writes) == versions
    for name in {name for name, *_ in writes}:
        assert bulk.get_meta(name, meta=True) == single.get_meta(name, meta=True)
    assert bulk.shard.store.hot.size_bytes == single.shard.store.hot.size_bytes


def test_a_bulk_write_replaces_values_below_hot() -> None:
    world = ShardUnderTest()
    world.fail(Tier.HOT)
    store_all(world, [(name, b"old", 1, None) for name in range(3)])
    world.recover(Tier.HOT)
    store_all(world, [(name, b"new", 1, None) for name in range(3)])
    assert world.shard.store.packed.index.count == 0
