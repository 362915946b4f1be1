"""What a probe of the cold tier does about the disk that it finds."""

from __future__ import annotations

from tests.unit.node.shard_world import ShardUnderTest, counter, fill, noise, only
from tiercluster.node.common.messages import Probed, TierTripped
from tiercluster.node.settings import RecoverySettings
from tiercluster.tiermap import Tier

ENTRIES = 100


def with_entries_on_disk() -> ShardUnderTest:
    world = only(Tier.COLD)
    fill(world, ENTRIES)
    return world


def probe(world: ShardUnderTest, times: int = 1) -> Probed:
    """One each second; the result of the last."""
    for _ in range(times):
        world.now += 1.0
        world.shard.probes.probe(Tier.COLD, world.now)
        world.run()
    return [report for report in world.reports if isinstance(report, Probed)][-1]


def kept(world: ShardUnderTest) -> int:
    return sum(world.get(number) == noise(number) for number in range(ENTRIES))


def test_a_tier_in_use_makes_room_on_a_full_disk_without_waiting_for_a_write() -> None:
    world = with_entries_on_disk()
    world.cold.room_bytes = world.cold.size_bytes
    world.tick(0.25, 4 * int(RecoverySettings().routine_probe_s) + 8)
    assert not world.reported(TierTripped)
    assert 85 <= kept(world) == ENTRIES - counter(world, "tier_lost") <= 90


def leave_room(world: ShardUnderTest, size_bytes: float) -> None:
    """Other programs fill the file system, and the cold process measures that."""
    world.cold.room_bytes = size_bytes
    world.shard.store.note_space(int(size_bytes))
    world.shard.jobs.tick(world.now)
    world.run()


def test_a_tier_that_is_out_keeps_everything_while_its_file_system_reports_space() -> None:
    world = with_entries_on_disk()
    world.fail(Tier.COLD)
    world.cold.room_bytes = 0
    assert probe(world, 60).failure
    world.cold.room_bytes = 2**30
    assert not probe(world).failure
    world.recover(Tier.COLD, keep=True)
    assert kept(world) == ENTRIES


def test_a_full_disk_that_is_out_makes_room_and_that_counts_as_a_loss() -> None:
    world = with_entries_on_disk()
    world.fail(Tier.COLD)
    leave_room(world, 0.75 * world.cold.size_bytes)
    assert not probe(world).failure
    world.recover(Tier.COLD, keep=True)
    assert world.shard.store.completeness.incomplete
    assert 65 <= kept(world) == ENTRIES - counter(world, "tier_lost") < 75


def test_a_disk_in_service_follows_its_file_system_before_a_write_fails() -> None:
    world = with_entries_on_disk()
    leave_room(world, world.cold.size_bytes)
    assert 90 <= kept(world) == ENTRIES - counter(world, "evicted") < 95
    fill(world, ENTRIES)
    assert (counter(world, "reallocations"), counter(world, "tier_lost")) == (0, 0)
    assert world.shard.stats(world.now).tiers[-1].note == "shrunk"
    leave_room(world, 2 * world.cold.size_bytes)
    assert world.shard.stats(world.now).tiers[-1].note == ""


def test_a_probe_without_space_frees_blocks_whose_entries_were_given_up_before() -> None:
    world = with_entries_on_disk()
    world.fail(Tier.COLD)
    world.recover(Tier.COLD, keep=False)
    world.fail(Tier.COLD)
    world.cold.room_bytes = 0.75 * world.cold.size_bytes
    assert not probe(world, 2).failure


def test_a_disk_that_comes_back_empty_leaves_its_slots_incomplete() -> None:
    world = with_entries_on_disk()
    world.fail(Tier.COLD)
    assert not probe(world).is_emptied
    world.cold.blocks.clear()
    assert probe(world).is_emptied
    world.recover(Tier.COLD, keep=True)
    assert world.shard.store.completeness.incomplete
    assert counter(world, "tier_lost") == ENTRIES
