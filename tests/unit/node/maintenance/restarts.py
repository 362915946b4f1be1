"""A clean stop of a shard, and its next start from the same disk."""

from __future__ import annotations

from tests.unit.node.engine_maps import apply_to_tiers
from tests.unit.node.shard_world import ShardUnderTest
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.tiermap import MapState

WALL = 1_000_000.0  # the wall clock is so far ahead of the first process's clock


def stop(world: ShardUnderTest) -> None:
    world.shard.begin_stop(world.now, 5.0)
    world.tick(0.01, 200)
    assert world.shard.shutdown.is_over


def restarted(
    world: ShardUnderTest, wall_offset: float = WALL, boot_id: str = ""
) -> ShardUnderTest:
    """``wall_offset``: the wall clock minus the new process's own."""
    world.shard = world.start("boot-2")
    apply_to_tiers(world.shard, MapState(world.map), world.now)
    wall = world.now + wall_offset
    world.shard.wall.offset_s, world.shard.wall.boot_id = wall - world.now, boot_id
    world.shard.startup.adopt(world.cold.opened(), range(SLOTS), world.now)
    return world
