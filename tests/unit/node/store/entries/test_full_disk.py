"""The store evicts whole segments. Unless the disk is crowded, nothing in them is alive by then."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.unit.node.cold.store_calls import no_faults
from tests.unit.node.fake_cold import FakeCold
from tests.unit.node.maintenance.restarts import restarted, stop
from tests.unit.node.shard_world import ShardUnderTest, key, noise, put, settings
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.cold.log import BlockLog
from tiercluster.node.common.cold_messages import (
    ColdAnswer,
    ColdCommand,
    ColdFailed,
    ColdWrite,
    ColdWritten,
)
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.settings import MiB

SIZE = 40_000


class SegmentedCold(FakeCold):
    """The real log says what a write evicts. The next ``late`` writes seem to time out."""

    def __init__(self, block_log: BlockLog) -> None:
        super().__init__()
        self.block_log, self.late = block_log, 0

    def do(self, command: ColdCommand) -> ColdAnswer | None:
        if not isinstance(command, ColdWrite):
            return super().do(command)
        self.block_log.append(command.blocks, command.capacity_bytes)
        self.blocks.update(command.blocks)
        self.blocks = {n: block for n, block in self.blocks.items() if n >= self.block_log.oldest}
        if self.late:
            self.late -= 1
            return ColdFailed(command.request_id, Failure(FailureKind.TIMEOUT), 0.0)
        return ColdWritten(command.request_id, self.oldest, self.block_log.size_bytes, 0.001)


@pytest.fixture
def cold(tmp_path: Path) -> Iterator[SegmentedCold]:
    block_log = BlockLog(str(tmp_path), 1, no_faults())
    yield SegmentedCold(block_log)
    block_log.close()


def divided(cold: FakeCold, count: int, shards: int, is_loan_over: bool = False) -> ShardUnderTest:
    """The first shard, on the disk of 128 MiB that the node had. It keeps every fourth value."""
    world = ShardUnderTest(settings(2 * MiB, 2 * MiB, 128 * MiB), is_alone=True)
    world.cold = cold
    for number in range(count):
        world.store(number, noise(number, SIZE))
    stop(world)
    world.config = settings(2 * MiB, 2 * MiB, 128 * MiB // shards)
    world.shard = world.start("boot-2")
    world.shard.store.budget.allow_growth_to(128 * MiB)
    if is_loan_over:
        world.shard.store.budget.allow_growth_to(0)
    world.use_map()
    world.shard.startup.adopt(cold.opened(), range(SLOTS), world.now)
    for number in range(count):
        if number % 4:
            world.delete(number)
    return world


def missing(world: ShardUnderTest, count: int) -> list[int]:
    return [number for number in range(0, count, 4) if world.get(number) is None]


@pytest.mark.slow
@pytest.mark.parametrize(("count", "shards"), [(900, 4), (140, 32)])
def test_a_disk_that_is_divided_among_shards_shrinks_and_keeps_what_is_alive(
    cold: SegmentedCold, count: int, shards: int
) -> None:
    world = divided(cold, count, shards)
    for number in range(count // 3 * 2 // 4 * 4, count, 4):
        world.store(number, noise(number, SIZE))
    world.shard.store.budget.allow_growth_to(0)
    world.tick(0.01, 100)
    stop(world)
    assert cold.block_log.size_bytes <= 128 * MiB // shards
    assert missing(restarted(world), count) == []


def test_a_loan_that_ends_before_the_disk_is_taken_over_costs_no_live_entry(
    cold: SegmentedCold,
) -> None:
    world = divided(cold, 140, 32, is_loan_over=True)
    for number in range(100, 140, 4):
        world.store(number, noise(number, SIZE))
    world.tick(0.01, 100)
    stop(world)
    assert missing(restarted(world), 140) == []


@pytest.mark.slow
def test_writes_that_reach_the_disk_too_late_cost_no_live_entry(cold: SegmentedCold) -> None:
    world = ShardUnderTest(settings(MiB, MiB, 8 * MiB), is_alone=True)
    world.cold = cold
    for number in range(0, 200, 4):
        world.store(number, noise(number, SIZE))
    for number in range(300):
        cold.late += 5 * (number % 50 == 0)
        value = noise(number, SIZE)
        world.send(put(key(f"busy {number % 60}"), value), value)
        world.tick(0.1)
    assert missing(world, 200) == []
