"""What a memory limit leaves for the buffers, and what a node advises if that is too little."""

from __future__ import annotations

import pytest

from tiercluster.node.memory_budget import (
    AMPLE,
    MIN_BUDGET_BYTES,
    MemoryBudget,
    MemoryShortage,
    MiB,
    plan_budget,
)


def plan(limit_mib: int, hot_mib: int = 64, warm_mib: int = 64, shards: int = 1) -> MemoryBudget:
    return plan_budget(
        limit_mib * MiB, hot_bytes=hot_mib * MiB, warm_bytes=warm_mib * MiB, shards=shards
    )


def test_without_a_limit_or_with_a_generous_one_clients_need_no_reservations() -> None:
    assert plan_budget(None, hot_bytes=MiB, warm_bytes=MiB, shards=1) == plan(4096) == AMPLE
    assert AMPLE.unreserved_bytes is None


def test_the_budget_is_what_the_processes_and_the_tiers_leave() -> None:
    budget = plan(512)
    assert budget.shortage is None
    assert budget.size_bytes // MiB == 259


def test_shards_divide_one_limit() -> None:
    assert plan(1024, shards=4).size_bytes // MiB == 139
    assert plan(1024, shards=5).shortage


@pytest.mark.parametrize(
    ("limit_mib", "hot_mib", "warm_mib", "shards"),
    [(512, 256, 256, 1), (300, 64, 64, 1), (300, 4096, 1, 1), (900, 4, 9000, 4)],
)
def test_either_half_of_the_advice_ends_the_shortage(
    limit_mib: int, hot_mib: int, warm_mib: int, shards: int
) -> None:
    budget = plan(limit_mib, hot_mib, warm_mib, shards)
    shortage = budget.shortage
    assert budget.size_bytes == MIN_BUDGET_BYTES
    assert min(shortage.hot_bytes, shortage.warm_bytes) >= shards * MiB

    smaller_tiers = plan(limit_mib, shortage.hot_bytes // MiB, shortage.warm_bytes // MiB, shards)
    higher_limit = plan(shortage.needed_bytes // MiB, hot_mib, warm_mib, shards)
    assert smaller_tiers.shortage is None
    assert higher_limit.shortage is None


def test_the_advice_names_sizes_only_if_some_would_fit() -> None:
    assert "--hot 121MiB --warm 121MiB" in plan(512, 256, 256).shortage.advice
    assert "--hot" not in plan(200).shortage.advice


def test_a_shortage_survives_its_way_through_the_status() -> None:
    shortage = plan(512, 256, 256).shortage
    assert MemoryShortage.from_counters(shortage.counters()) == shortage
    assert MemoryShortage.from_counters({}) is None
