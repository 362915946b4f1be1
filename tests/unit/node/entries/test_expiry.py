"""The sweep of expired entries."""

from __future__ import annotations

from tests.unit.node.shard_world import World, fill, noise, only
from tiercluster.tiermap import Tier


def test_expired_entries_are_swept() -> None:
    world = World()
    world.store("k", b"v", ttl=1.0)
    world.now += 0.999
    assert world.get("k") == b"v"
    world.now += 0.001
    assert world.get("k") is None
    world.tick(0.02, 300)
    assert world.shard._store.directory.count == 0


def test_blocks_whose_entries_have_all_expired_are_never_written() -> None:
    world = only(Tier.WARM, Tier.COLD)
    world.hold_cold = True
    for number in range(25):
        world.store(number, noise(number), ttl=1.0)
    world.now += 2
    fill(world, 8)
    world.tick(times=2)
    assert world.cold_waiting == type(world.cold_waiting)()


def test_what_ticks_have_missed_is_swept_by_the_next_but_never_all_at_once() -> None:
    world = World()
    for number in range(500):
        world.store(number, b"v", ttl=1.0)
    world.tick(2.0)
    swept = world.shard._sweep.swept
    assert 0 < swept < 100
    world.tick(0.1, 60)
    assert world.shard._sweep.swept == 500
