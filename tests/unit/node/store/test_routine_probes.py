"""A tier in use that fails is found out without traffic, and one that works is left alone."""

from __future__ import annotations

from math import inf

import pytest

from tests.unit.node.fake_cold import is_routine
from tests.unit.node.shard_world import ShardUnderTest, inject, noise, only
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.messages import TierTripped
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.failover.disk_activity import LAST_COPY_FACTOR, MAX_SILENCE_S
from tiercluster.node.settings import RecoverySettings
from tiercluster.node.store.probes import PAUSE_S
from tiercluster.tiermap import TIERS, AdminState, Tier

EACH_S = RecoverySettings().routine_probe_s
K = FailureKind


def idle(world: ShardUnderTest, seconds: float) -> None:
    world.tick(PAUSE_S * 1.01, round(seconds / PAUSE_S))


def trips(world: ShardUnderTest) -> list[tuple[Tier, FailureKind]]:
    return [(r.tier, r.kind) for r in world.reports if isinstance(r, TierTripped)]


def probes(world: ShardUnderTest) -> int:
    return sum(map(is_routine, world.cold.log))


def test_a_tier_that_works_is_probed_once_in_each_interval() -> None:
    world = ShardUnderTest()
    idle(world, 3.5 * EACH_S)
    assert (probes(world), trips(world)) == (3, [])
    assert world.shard.work_due_at == inf
    assert world.shard.store.entry_count == 0


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", [K.IO_ERROR, K.CORRUPT, K.NO_SPACE, K.GONE, K.TIMEOUT])
def test_a_disk_that_fails_while_nobody_uses_it_fails_over(kind: FailureKind) -> None:
    world = ShardUnderTest()
    world.cold.failing, world.cold.silent = kind, kind is K.TIMEOUT
    idle(world, EACH_S + (LAST_COPY_FACTOR * MAX_SILENCE_S if kind is K.TIMEOUT else 7))
    assert trips(world) == [(Tier.COLD, kind)]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("tier", [Tier.HOT, Tier.WARM])
@pytest.mark.parametrize("kind", ["eio", "corrupt", "hang", "enospc"])
def test_a_memory_tier_that_fails_while_nobody_uses_it_fails_over(tier: Tier, kind: str) -> None:
    world = ShardUnderTest()
    inject(world, tier, kind)
    idle(world, EACH_S + 2)
    assert [tripped for tripped, _ in trips(world)] == [tier]


def with_failed_read() -> ShardUnderTest:
    world = only(Tier.COLD)
    world.store("k", noise(1))
    world.cold.failing = K.IO_ERROR
    assert world.get("k") is None
    return world


def test_one_failed_read_starts_probes_which_count_up_to_trip_failures() -> None:
    world = with_failed_read()
    idle(world, 2)
    assert (probes(world), trips(world)) == (14, [(Tier.COLD, K.IO_ERROR)])


def test_after_a_hiccup_two_probes_end_the_doubt() -> None:
    world = with_failed_read()
    world.cold.failing = None
    idle(world, 5)
    assert (probes(world), trips(world)) == (2, [])


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "is_out"), [(0.4, False), (0.6, True)])
def test_probes_are_held_to_the_rate_of_the_breaker(rate: float, is_out: bool) -> None:
    world = ShardUnderTest()
    inject(world, Tier.WARM, "corrupt", rate)
    idle(world, 6 * EACH_S)
    assert bool(trips(world)) is is_out


def test_a_failed_probe_of_an_operator_starts_routine_probes() -> None:
    world = ShardUnderTest()
    world.cold.failing = K.IO_ERROR
    world.shard.probes.probe(Tier.COLD, world.now)
    idle(world, 2)
    assert trips(world) == [(Tier.COLD, K.IO_ERROR)]


def test_a_disk_that_is_read_only_goes_on_serving_until_it_fails_altogether() -> None:
    world = only(Tier.COLD)
    world.store("k", noise(1))
    world.cold.failing = K.READ_ONLY
    idle(world, 3 * EACH_S)
    assert (world.shard.stats(world.now).tiers[COLD].note, trips(world)) == ("read-only", [])
    assert world.get("k") == noise(1)
    world.cold.failing = K.IO_ERROR
    idle(world, EACH_S + 2)
    assert trips(world) == [(Tier.COLD, K.IO_ERROR)]


def test_a_store_that_did_not_open_is_out_again_as_soon_as_its_node_has_joined() -> None:
    world = ShardUnderTest()
    world.cold.closed = True
    world.shard.tier_health.trip(COLD, Failure(K.GONE), world.now)
    world.set_tier(Tier.COLD, generation=2)
    idle(world, 3 * PAUSE_S)
    assert trips(world) == [(Tier.COLD, K.GONE)] * 2


def test_a_tier_that_is_out_is_left_to_the_prober() -> None:
    world = ShardUnderTest()
    for tier in TIERS:
        world.set_tier(tier, admin=AdminState.OUT)
    idle(world, 2 * EACH_S)
    assert (probes(world), trips(world)) == (0, [])


def test_the_store_that_a_stop_has_closed_is_not_probed() -> None:
    world = ShardUnderTest()
    world.shard.begin_stop(world.now, 1.0)
    idle(world, 2 * EACH_S)
    assert world.shard.shutdown.is_over
    assert (probes(world), trips(world)) == (0, [])
