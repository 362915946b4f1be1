"""A sick tier is left alone until the map brings it back."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import ShardUnderTest, alone, inject, only
from tiercluster.node.common.cold_messages import NO_REQUEST_ID, ColdDone, ColdFailed, ColdProbe
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.messages import DrainDone, Probed, ProbeDenied, TierTripped
from tiercluster.node.common.tier_index import COLD, HOT
from tiercluster.node.failover.tier_health import ERRORS_QUIET_S
from tiercluster.node.store.probes import SYNC_ALLOWANCE_S
from tiercluster.tiermap import TIERS, AdminState, Tier


def trip_hot(world: ShardUnderTest) -> None:
    world.store("k", b"v")
    inject(world, Tier.HOT)
    for _ in range(6):
        assert world.get("k") is None
    inject(world, Tier.HOT, "")
    assert [r.tier for r in world.reported(TierTripped)] == [Tier.HOT]


def test_a_tripped_tier_is_left_alone_until_the_map_brings_it_back() -> None:
    world = alone()
    trip_hot(world)
    assert world.get("k") is None
    world.store("n", b"v")
    assert world.place("n") == "warm"
    world.use_map()
    assert world.get("k") is None
    world.recover(Tier.HOT)
    world.store("m", b"v")
    assert world.place("m") == "hot"
    assert world.get("k") is None, "its generation went up"


def test_a_recovered_tier_serves_its_entries_unless_they_were_overwritten_meanwhile() -> None:
    world = alone()
    world.store("other", b"v")
    trip_hot(world)
    world.fail(Tier.HOT)
    world.store("k", b"new")
    world.recover(Tier.HOT, keep=True)
    assert (world.get("other"), world.get("k")) == (b"v", b"new")


def test_a_refused_failure_does_not_bring_the_tier_back() -> None:
    world = alone()
    trip_hot(world)
    world.set_tier(Tier.HOT, suspect=True)
    assert world.get("k") is None
    world.set_tier(Tier.HOT, suspect=False)
    assert world.get("k") == b"v"


def test_a_drain_after_the_trip_does_not_bring_the_tier_back() -> None:
    world = alone()
    trip_hot(world)
    world.set_tier(Tier.HOT, admin=AdminState.DRAINING)
    assert world.get("k") is None
    assert [r.tiers for r in world.reported(DrainDone)] == []
    world.tick()
    assert [r.tiers for r in world.reported(DrainDone)] == [(Tier.HOT,)]


def test_a_damaged_block_in_warm_is_a_miss() -> None:
    world = only(Tier.WARM)
    world.store("k", b"a" * 10_000)
    (block,) = world.shard.store.warm.blocks.by_number.values()
    block.data = block.data[:-1] + b"x"
    assert world.get("k") is None
    assert world.store("k", b"new")
    assert world.get("k") == b"new"


@pytest.mark.parametrize("tier", [Tier.HOT, Tier.WARM])
@pytest.mark.parametrize(
    ("kind", "failure"),
    [
        ("eio", FailureKind.IO_ERROR),
        ("corrupt", FailureKind.CORRUPT),
        ("hang", FailureKind.TIMEOUT),
        ("enospc", FailureKind.NO_SPACE),
    ],
)
def test_a_probe_of_a_memory_tier_goes_through_its_faults(
    tier: Tier, kind: str, failure: FailureKind
) -> None:
    world = ShardUnderTest()
    inject(world, tier, kind)
    world.shard.probes.probe(tier, world.now)
    inject(world, tier, "")
    world.shard.probes.probe(tier, world.now)
    world.run()
    first, second = world.reported(Probed)
    assert isinstance(first, Probed)
    assert isinstance(second, Probed)
    assert first.failure is not None
    assert first.failure.kind is failure
    assert second.failure is None


def test_a_probe_of_cold_ends_also_when_nobody_answers() -> None:
    world = ShardUnderTest()
    world.shard.probes.probe(Tier.COLD, world.now)
    world.run()
    world.cold.silent = True
    world.shard.probes.probe(Tier.COLD, world.now)
    world.run()
    world.tick(0.3 + SYNC_ALLOWANCE_S)
    first, second = world.reported(Probed)
    assert first.failure is None  # type: ignore[union-attr]
    assert second.failure.kind is FailureKind.TIMEOUT  # type: ignore[union-attr]


@pytest.mark.parametrize(("took_s", "failure"), [(0.24, None), (0.26, FailureKind.TIMEOUT)])
def test_a_probe_may_wait_for_its_sync_but_writes_and_reads_within_their_deadline(
    took_s: float, failure: FailureKind | None
) -> None:
    world = ShardUnderTest()
    world.hold_cold = True
    probe(world)
    world.tick(SYNC_ALLOWANCE_S)
    world.shard.cold_answer(ColdDone(world.cold_waiting[0].request_id, took_s), world.now)
    world.run()
    (probed,) = world.reported(Probed)
    assert (probed.failure and probed.failure.kind) == failure


def test_a_disk_that_corrupts_reads_trips_although_it_takes_all_writes() -> None:
    world = only(Tier.COLD)
    for number in range(100):
        world.store(number, b"v")
    world.cold.failing = FailureKind.CORRUPT
    for number in range(15):
        assert world.reported(TierTripped) == []
        world.store(f"new {number}", b"v")
        assert world.get(number) is None
    (tripped,) = world.reported(TierTripped)
    assert tripped.tier is Tier.COLD  # type: ignore[union-attr]
    assert tripped.kind is FailureKind.CORRUPT  # type: ignore[union-attr]


# --- half-open ----------------------------------------------------------------------------------


def trip_cold(world: ShardUnderTest) -> None:
    gone = ColdFailed(NO_REQUEST_ID, Failure(FailureKind.GONE, "unmounted"), 0.0)
    world.shard.cold_answer(gone, world.now)
    world.run()
    assert [r.tier for r in world.reported(TierTripped)] == [Tier.COLD]


def probe(world: ShardUnderTest, tier: Tier = Tier.COLD) -> None:
    world.shard.probes.probe(tier, world.now)
    world.run()


def breaker(world: ShardUnderTest, tier: Tier = Tier.COLD) -> str:
    return world.shard.stats(world.now).breakers[TIERS.index(tier)]


def sent(world: ShardUnderTest) -> int:
    """Probes that reached the cold worker or wait for it."""
    everything = [*world.cold.log, *world.cold_waiting]
    return sum(isinstance(command, ColdProbe) for command in everything)


def test_an_open_breaker_lets_no_probe_through_and_says_for_how_long() -> None:
    world = ShardUnderTest()
    trip_cold(world)
    world.tick(0.4)
    probe(world)
    assert sent(world) == 0
    assert not world.reported(Probed)
    (denied,) = world.reported(ProbeDenied)
    assert denied.wait_s == pytest.approx(0.6)  # type: ignore[union-attr]
    assert breaker(world) == "open"


def test_a_half_open_breaker_lets_one_probe_through_for_all_requests() -> None:
    world = ShardUnderTest()
    trip_cold(world)
    world.hold_cold = True
    world.tick(1.0)
    for _ in range(3):
        probe(world)
    assert (sent(world), breaker(world)) == (1, "half_open")
    world.hold_cold = False
    world.run()
    assert [r.failure for r in world.reported(Probed)] == [None]  # type: ignore[union-attr]
    assert not world.reported(ProbeDenied)
    probe(world)
    assert sent(world) == 2


def test_a_breaker_stays_half_open_through_all_probes_until_the_map_closes_it() -> None:
    world = ShardUnderTest()
    trip_cold(world)
    world.fail(Tier.COLD)
    world.tick(1.0)
    for _ in range(3):
        probe(world)
        world.tick(0.5)
        assert breaker(world) == "half_open"
        assert not world.shard.tier_health.tiers[2].is_readable
    assert len(world.reported(Probed)) == 3
    world.recover(Tier.COLD)
    assert breaker(world) == "closed"


@pytest.mark.parametrize("tier", [Tier.HOT, Tier.COLD])
def test_a_failed_probe_opens_the_breaker_for_another_cooldown(tier: Tier) -> None:
    world = alone()
    trip_cold(world) if tier is Tier.COLD else trip_hot(world)
    world.tick(1.0)
    if tier is Tier.COLD:
        world.cold.failing = FailureKind.IO_ERROR
        probe(world, tier)
        world.cold.failing = None
    else:
        inject(world, tier)
        probe(world, tier)
        inject(world, tier, "")
    # Type: ignore[union-attr].
    assert [r.failure is None for r in world.reported(Probed)] == [False]
    world.tick(0.9)
    assert breaker(world, tier) == "open"
    probe(world, tier)
    assert len(world.reported(ProbeDenied)) == 1
    world.tick(0.2)
    probe(world, tier)
    assert world.reported(Probed)[-1].failure is None  # type: ignore[union-attr]


def test_an_unanswered_probe_does_not_block_the_next() -> None:
    world = ShardUnderTest()
    trip_cold(world)
    world.cold.silent = True
    world.tick(1.0)
    for _ in range(3):
        probe(world)
        world.tick(0.3 + SYNC_ALLOWANCE_S)
        world.tick(1.1)
    failures = [r.failure.kind for r in world.reported(Probed)]  # type: ignore[union-attr]
    assert failures == [FailureKind.TIMEOUT] * 3


def test_a_tier_that_is_down_in_the_map_and_not_tripped_here_is_probed_at_once() -> None:
    world = only(Tier.HOT)
    for tier in TIERS:
        probe(world, tier)
    assert [(r.tier, r.failure) for r in world.reported(Probed)] == [  # type: ignore[union-attr]
        (tier, None) for tier in TIERS
    ]
    assert world.shard.stats(world.now).breakers == ("closed",) * 3


def errors(world: ShardUnderTest, place: int) -> int:
    return world.shard.stats(world.now).tiers[place].errors


def test_errors_that_are_too_rare_for_the_breaker_are_reported_until_they_end() -> None:
    world = alone()
    world.store("k", b"v")
    inject(world, Tier.HOT, rate=0.05)
    misses = [world.get("k") for _ in range(100)].count(None)
    assert world.reported(TierTripped) == []
    assert errors(world, HOT) == misses > 3
    inject(world, Tier.HOT, "")
    world.tick(ERRORS_QUIET_S - 1)
    assert errors(world, HOT) == misses
    world.tick(2)
    assert errors(world, HOT) == 0


@pytest.mark.parametrize(
    ("kind", "count"),
    [(FailureKind.IO_ERROR, 3), (FailureKind.CORRUPT, 3), (FailureKind.TIMEOUT, 0)],
)
def test_a_busy_disk_has_no_errors_but_a_faulty_one_has(kind: FailureKind, count: int) -> None:
    world = alone()
    for _ in range(3):
        world.shard.tier_health.failed(COLD, Failure(kind), world.now)
        world.shard.tier_health.succeeded(COLD, world.now)
    assert errors(world, COLD) == count


def test_a_tier_that_has_recovered_leaves_its_errors_behind() -> None:
    world = alone()
    trip_hot(world)
    world.recover(Tier.HOT)
    assert errors(world, HOT) == 0


def test_the_errors_of_an_idle_tier_are_found_by_its_probes() -> None:
    world = alone()
    inject(world, Tier.HOT, rate=0.1)
    world.tick(5, times=60)
    assert world.reported(TierTripped) == []
    assert errors(world, HOT) >= 3
