"""The eviction policy of hot: its bookkeeping, and the entries that it keeps."""

from __future__ import annotations

import random
import tracemalloc
from functools import lru_cache
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tiercluster.node.store.tiers.eviction import (
    BULKY_BYTES,
    GHOST_SHARE,
    MORE_POSITIONS,
    Ghosts,
    S3Fifo,
)

ROOM_BYTES = 8_000_000
WAYS = "written", "read", "promoted", "claimed"


def evict(policy: S3Fifo) -> bytes:
    row = policy.victim()
    key = policy.keys[row]
    policy.remove(row)
    return key


def misses_over_lru(names: list[int], capacity: int, cost: int = 1) -> float:
    policy, lru, misses = S3Fifo(), lru_cache(capacity)(len), 0
    rows: dict[bytes, int] = {}
    for key in (b"%d" % name for name in names):
        lru(key)
        if key in rows:
            policy.hit(rows[key])
            continue
        misses += 1
        if policy.count >= capacity:
            del rows[evict(policy)]
        rows[key] = policy.add(key, cost)
    return misses / lru.cache_info().misses


@pytest.mark.slow
@settings(max_examples=100)
@given(steps=st.lists(st.tuples(st.sampled_from("aahrdv"), st.integers(0, 9)), max_size=80))
def test_the_policy_holds_the_entries_that_were_added_and_not_removed(
    steps: list[tuple[str, int]],
) -> None:
    policy = S3Fifo()
    rows: dict[bytes, int] = {}
    costs: dict[bytes, int] = {}
    for verb, name in steps:
        key = b"%d" % name
        if verb == "a" and key not in rows:
            costs[key] = BULKY_BYTES - 7 + name
            rows[key] = policy.add(key, costs[key], skips_probation=name % 3 == 0)
        elif verb == "h" and key in rows:
            policy.hit(rows[key])
        elif verb == "r" and key in rows:
            policy.resize(rows[key], 5)
            costs[key] += 5
        elif verb == "d" and key in rows:
            policy.remove(rows.pop(key))
        elif verb == "v" and rows:
            del rows[evict(policy)]
        assert policy.count == len(rows)
        assert policy.size_bytes == sum(costs[key] for key in rows)
        assert sorted(policy.hottest_first()) == sorted(rows)
        assert [policy.keys[row] for row in rows.values()] == list(rows)
    assert sorted(evict(policy) for _ in rows) == sorted(rows)
    assert policy.victim() == 0
    # An error in these sums would show only as a worse hit ratio.
    assert not any(policy._queue_bytes + policy._lengths)  # noqa: SLF001


def test_entries_that_are_read_often_outlive_those_that_are_not() -> None:
    policy = S3Fifo()
    loved = [policy.add(b"loved %d" % n, 1) for n in range(5)]
    for number in range(200):
        policy.add(b"%d" % number, 1)
        for row in loved:
            policy.hit(row)
        if policy.count > 20:
            assert not evict(policy).startswith(b"loved")


def test_a_scan_does_not_evict_entries_that_were_read() -> None:
    working_set = [n % 50 for n in range(500)]
    assert misses_over_lru(working_set + list(range(1000, 3000)) + working_set, 100) < 1


def stream(policy: S3Fifo, cost: int, laps: int, way: str = "written") -> None:
    """Pass new entries through a tier of ROOM_BYTES, enough to fill it ``laps`` times."""
    first_cost = 300 if way == "claimed" else cost
    for number in range(laps * ROOM_BYTES // cost):
        row = policy.add(b"%d %d" % (cost, number), first_cost, skips_probation=way == "promoted")
        policy.resize(row, cost - first_cost)
        if way == "read":
            policy.hit(row)
        while policy.size_bytes > ROOM_BYTES:
            evict(policy)


@pytest.mark.parametrize("way", WAYS)
def test_a_stream_of_bulky_entries_takes_only_the_room_that_small_ones_leave(way: str) -> None:
    policy = S3Fifo()
    unread = {b"unread %d" % number for number in range(400)}
    for key in unread:
        policy.add(key, 5000)
    stream(policy, 250_000, 20, way)
    assert unread < set(policy.hottest_first())
    assert policy.size_bytes == ROOM_BYTES


@pytest.mark.parametrize("way", WAYS)
def test_unused_entries_soon_give_way_to_bulky_ones_that_are_little_larger(way: str) -> None:
    policy = S3Fifo()
    stream(policy, 100_000, 1)
    stream(policy, 200_000, 4, way)
    assert policy.count == ROOM_BYTES // 200_000


def test_one_ancient_entry_does_not_make_all_small_ones_look_old() -> None:
    policy = S3Fifo()
    policy.add(b"ancient", 100, skips_probation=True)
    stream(policy, 100_000, 50)
    stream(policy, 1_000_000, 1)
    assert policy.count > 50


def test_bulky_entries_alone_are_ranked_like_small_ones() -> None:
    chance = random.Random(0)
    names = [int(chance.expovariate(0.02)) for _ in range(1000)]
    assert misses_over_lru(names, 30, 2 * BULKY_BYTES) == misses_over_lru(names, 30)


def test_a_key_that_comes_back_soon_is_spared_probation() -> None:
    policy = S3Fifo()
    for number in range(20):
        policy.add(b"%d" % number, 1)
    again = evict(policy)
    policy.add(again, 1)
    policy.add(b"newer", 1)
    assert evict(policy) != again
    assert next(policy.hottest_first()) == again


@pytest.mark.slow_after_first
@pytest.mark.parametrize("pause", [30, 80, 120])
def test_the_policy_keeps_up_with_lru_where_only_recency_counts(pause: int) -> None:
    chance = random.Random(pause)
    names: list[int] = []
    for newest in range(10_000):
        names.append(newest)
        names.extend(max(0, newest - int(chance.expovariate(3 / pause))) for _ in range(2))
    assert misses_over_lru(names, 100) < 1.05


def test_ghosts_and_rows_are_no_more_than_the_entries() -> None:
    policy = S3Fifo()
    for number in range(2000):
        policy.add(b"%d" % number, 1)
        if policy.count > 100:
            evict(policy)
    assert policy._ghosts[0].count <= 100 * GHOST_SHARE  # noqa: SLF001 - only memory shows it
    assert len(policy.keys) <= 100 + MORE_POSITIONS


def test_ghosts_survive_the_growth_of_their_table_which_rehashes_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ghosts, keys = Ghosts(), [b"%d" % number for number in range(100)]
    for key in keys:
        ghosts.remember(key, 500)
    monkeypatch.setattr(Ghosts, "_insert", put := Mock())
    ghosts.remember(b"one more", 1000)
    assert put.call_count == 1
    assert all(map(ghosts.pop, keys))
    assert not any(map(ghosts.pop, keys))


def test_the_ghosts_of_many_entries_shrink_when_few_are_left() -> None:
    tracemalloc.start()
    try:
        ghosts = Ghosts()
        for most in (10_000, 100):
            for number in range(20):
                ghosts.remember(b"%d of %d" % (number, most), most)
            assert (tracemalloc.get_traced_memory()[0] > 50_000) == (most > 100)
    finally:
        tracemalloc.stop()
    assert ghosts.pop(b"19 of 100")
