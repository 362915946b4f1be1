"""A disk that is divided among more shards while it holds large values."""

from __future__ import annotations

import pytest

from tests.harness.memory_parts import Make, value
from tiercluster.node.common.messages import LendDisk
from tiercluster.node.settings import MiB
from tiercluster.node.store.tables.log_table import LogTable
from tiercluster.node.store.tiers.cold import DiskBudget

from .disk_commands import fail, recover


@pytest.mark.parametrize("dead_bytes", [0, 4 * MiB, 20 * MiB])
@pytest.mark.parametrize("shards", [1, 3])
def test_the_hand_comes_to_rest_in_the_room_that_files_leave(shards: int, dead_bytes: int) -> None:
    budget = DiskBudget(900 * MiB)
    log = LogTable(budget)
    log.occupy(log.reserve(1), 1000)
    budget.capacity //= shards
    budget.live_log_bytes = 1000
    budget.log_bytes = 1000 + dead_bytes
    budget.part_bytes = budget.capacity - budget.log_share()
    assert log.bytes_due_for_scan <= 0


@pytest.mark.slow
def test_a_loan_lasts_until_the_parts_have_moved(make: Make) -> None:
    nodes, keys = make(nodes=2, replicas=1, cold_bytes=MiB), list("abcdef")
    first = nodes.cluster["n1"]
    fail(nodes, "n2")
    first.step(LendDisk(3 * MiB))
    assert all(nodes.set(key, value(1)) for key in keys)
    recover(nodes, "n2")
    first.step(LendDisk(0))
    nodes.wait(0.1)
    assert first.core.engine.store.budget.capacity > 2 * MiB
    assert nodes.set("new", value(2))
    nodes.wait(3)
    assert all(map(nodes.has, keys))
    assert first.core.engine.store.budget.capacity == MiB
