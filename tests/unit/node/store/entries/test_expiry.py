"""The sweep of expired entries."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import ShardUnderTest, fill, key, noise, only
from tiercluster.cluster.protocol.messages import DeletePrefix, Touch
from tiercluster.node.store.entries.sweep import ExpirySweep
from tiercluster.node.store.entries.verbs import NO_NEXT_CURSOR
from tiercluster.tiermap import Tier


def test_expired_entries_are_swept() -> None:
    world = ShardUnderTest()
    world.store("k", b"v", ttl=1.0)
    world.now += 0.999
    assert world.get("k") == b"v"
    world.now += 0.001
    assert world.get("k") is None
    world.tick(0.02, 300)
    assert world.shard.store.hot_index.count == 0


def test_blocks_whose_entries_have_all_expired_are_never_written() -> None:
    world = only(Tier.WARM, Tier.COLD)
    world.hold_cold = True
    for number in range(25):
        world.store(number, noise(number), ttl=1.0)
    world.tick(0.25, times=10)
    fill(world, 8)
    world.tick(times=2)
    assert world.cold_waiting == type(world.cold_waiting)()


def test_a_late_tick_catches_up_on_the_sweep_but_not_all_at_once() -> None:
    world = ShardUnderTest()
    for number in range(500):
        world.store(number, b"v", ttl=1.0)
    world.tick(2.0)
    swept = world.shard.sweep.swept
    assert 0 < swept < 100
    world.tick(0.1, 60)
    assert world.shard.sweep.swept == 500


def test_a_large_slot_is_swept_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiercluster.node.store.entries.sweep.KEYS_PER_SWEEP", 4)
    world = ShardUnderTest()
    for number in range(10):
        world.store(f"{{tag}}{number}", b"v", ttl=1.0)
    sizes = [world.shard.sweep.sweep_slot(world.now + 2) for _ in range(1100)]
    assert [size for size in sizes if size] == [4, 4, 2]
    assert world.shard.sweep.swept == 10


def touched_in_warm(later: int) -> ShardUnderTest:
    """Only "kept" is alive, by a touch. ``later`` entries followed it."""
    world = only(Tier.WARM, Tier.COLD)
    world.store("kept", b"v", ttl=1.0)
    for number in range(later):
        world.store(number, noise(number), ttl=1.0)
    world.ask(Touch((key("kept"),), 99.0))
    world.now += 2
    return world


@pytest.mark.parametrize("later", [0, 20], ids=["open block", "sealed block"])
def test_a_touched_entry_outlives_the_expiry_of_its_block(later: int) -> None:
    world = touched_in_warm(later)
    world.shard.store.warm.blocks.seal()
    fill(world, 60)
    world.tick(times=2)
    assert world.place("kept") == "cold"


def test_a_touched_entry_counts_when_its_prefix_is_deleted() -> None:
    world = touched_in_warm(0)
    steps = [world.ask(DeletePrefix(key("ke"), 0))]
    while steps[-1].cursor != NO_NEXT_CURSOR:
        steps.append(world.ask(DeletePrefix(key("ke"), steps[-1].cursor)))
    assert sum(step.count for step in steps) == 1


def test_the_rest_between_two_rounds_does_not_keep_the_room_of_forgotten_slots() -> None:
    world = ShardUnderTest()
    for number in range(200):
        world.store(number, noise(number))
    packed, now = world.shard.store.packed, world.now
    sweep = ExpirySweep(world.shard.store)
    sweep.tick(now)
    assert world.shard.store.budget.live_log_bytes
    packed.forget_slots(list(packed.index.leaves))
    sweep.tick(now + 0.2)
    assert not world.shard.store.budget.live_log_bytes
