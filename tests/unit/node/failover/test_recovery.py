"""Each strategy of the recovery table, carried out by a shard, does what its row says."""

from __future__ import annotations

import pytest

from tests.unit.node.fake_replica import OTHER
from tests.unit.node.shard_world import NOISE, ShardUnderTest, counter, inject, key, only, put
from tests.unit.node.shard_world import settings as node_settings
from tiercluster.cluster.protocol.messages import Get, Incr, Status
from tiercluster.node.common.cold_messages import ColdProbe, ColdWrite
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.messages import RecoveryAttempted, TierTripped
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.failover.recovery import SHRINK_QUIET_S
from tiercluster.node.failover.recovery_table import SHRINK_LIMIT
from tiercluster.node.settings import MiB
from tiercluster.tiermap import TIERS, Health, Tier

K = FailureKind


def told(world: ShardUnderTest) -> list[tuple[str, bool]]:
    reports = world.reported(RecoveryAttempted)
    return [(r.strategy, r.ok) for r in reports if isinstance(r, RecoveryAttempted)]


def trips(world: ShardUnderTest) -> list[FailureKind]:
    return [r.kind for r in world.reported(TierTripped) if isinstance(r, TierTripped)]


def set_(world: ShardUnderTest, name: str | int, value: bytes = b"v") -> int:
    """The request's id: the answer may come later."""
    return world.send(put(key(name), value), value)


def is_stored(world: ShardUnderTest, rid: int) -> bool:
    return bool(world.answers[rid][1].versions[0])  # type: ignore[union-attr]


def written(world: ShardUnderTest) -> int:
    """Messages that asked the disk to write something."""
    return sum(isinstance(command, ColdWrite) for command in world.cold.log)


# --- REALLOCATE ---------------------------------------------------------------------------------


def cold_with(count: int) -> ShardUnderTest:
    world = only(Tier.COLD, config=node_settings(cold=2 * MiB))
    for number in range(count):
        world.store(number, NOISE[number : number + 10_000])
    return world


def cold_stats(world: ShardUnderTest) -> tuple[int, int, str]:
    stats = world.shard.stats(world.now).tiers[COLD]
    return stats.bytes, stats.capacity_bytes, stats.note


def test_a_full_disk_gives_up_a_tenth_and_the_write_is_tried_again() -> None:
    world = cold_with(50)
    held, full, _ = cold_stats(world)
    world.cold.failing = K.NO_SPACE
    rid = set_(world, "k", b"new")
    world.cold.failing = None
    world.tick(0.02)
    assert is_stored(world, rid)
    assert world.get("k") == b"new"
    now_held, capacity, note = cold_stats(world)
    assert 0.85 * held < capacity < 0.95 * held < full
    assert now_held <= capacity
    assert note == "shrunk"
    assert told(world) == [("reallocate", True)]
    assert not trips(world)


def test_a_disk_that_stays_full_fails_over() -> None:
    world = cold_with(50)
    world.cold.failing = K.NO_SPACE
    rid = set_(world, "k")
    world.tick(0.02, 10)
    assert counter(world, "reallocations") == SHRINK_LIMIT
    assert trips(world) == [K.NO_SPACE]
    assert told(world)[0] == ("reallocate", False)
    assert not is_stored(world, rid)


def test_a_disk_that_is_full_before_it_holds_anything_is_left_to_the_breaker() -> None:
    world = only(Tier.HOT, Tier.COLD)
    world.cold.failing = K.NO_SPACE
    for number in range(60):
        set_(world, number, NOISE[number : number + 30_000])
        world.tick(0.02)
    (tripped,) = world.reported(TierTripped)
    assert isinstance(tripped, TierTripped)
    assert (tripped.kind, dict(tripped.evidence)["failures"]) == (K.NO_SPACE, 15)
    assert counter(world, "reallocations") == 0


def test_a_shrunk_tier_has_its_limit_back_after_a_quiet_time() -> None:
    world = cold_with(50)
    _, full, _ = cold_stats(world)
    world.cold.failing = K.NO_SPACE
    set_(world, "k")
    world.cold.failing = None
    world.tick(0.02)
    world.tick(SHRINK_QUIET_S - 1)
    assert cold_stats(world)[1] < full
    world.tick(2)
    assert cold_stats(world)[1:] == (full, "")


def test_a_limit_that_has_sunk_below_one_value_loses_no_write_and_comes_back() -> None:
    world = cold_with(1)
    _, full, _ = cold_stats(world)
    world.cold.failing = K.NO_SPACE
    rid = set_(world, "large", NOISE[:50_000])
    world.cold.failing = None
    world.tick(0.02)
    assert cold_stats(world)[1] < 50_000
    assert is_stored(world, rid)
    assert world.get("large") == NOISE[:50_000]
    world.tick(SHRINK_QUIET_S + 1)
    assert cold_stats(world)[1:] == (full, "")


def test_a_shrunk_tier_has_its_limit_back_when_the_map_brings_it_back() -> None:
    world = cold_with(50)
    _, full, _ = cold_stats(world)
    world.cold.failing = K.NO_SPACE
    set_(world, "k")
    world.tick(0.02, 10)
    world.cold.failing = None
    world.use_map()
    assert cold_stats(world)[1] < full
    world.fail(Tier.COLD)
    assert cold_stats(world)[1] < full
    world.recover(Tier.COLD)
    assert cold_stats(world)[1:] == (full, "")


@pytest.mark.parametrize("tier", [Tier.HOT, Tier.WARM])
def test_a_memory_tier_without_space_evicts_and_stores_within_one_request(
    tier: Tier,
) -> None:
    world = only(tier)
    for number in range(20):
        world.store(number, NOISE[number : number + 10_000])
    place = TIERS.index(tier)
    inject(world, tier, "enospc", 0.5)
    world.store("j", b"v")
    assert world.store("k", b"new")
    assert world.get("k") == b"new"
    assert world.shard.stats(world.now).tiers[place].note == "shrunk"
    assert ("reallocate", True) in told(world)


# --- DEGRADE ------------------------------------------------------------------------------------


def read_only() -> ShardUnderTest:
    world = ShardUnderTest(is_alone=True)
    for above in (Tier.HOT, Tier.WARM):
        world.fail(above)
    world.store("k", b"v")
    world.cold.failing = K.READ_ONLY
    rid = set_(world, "new")
    assert not is_stored(world, rid)
    return world


def test_a_read_only_tier_is_read_and_takes_nothing_new_and_does_not_trip() -> None:
    world = read_only()
    for number in range(50):
        assert not is_stored(world, set_(world, number)), "at once"
    world.tick(0.02, 10)
    assert written(world) == 2, "k, and the one that found out"
    assert world.get("k") == b"v"
    assert not trips(world)
    assert told(world) == [("degrade", True)]
    assert world.shard.stats(world.now).tiers[COLD].note == "read-only"
    assert world.shard.stats(world.now).breakers[COLD] == "closed"
    assert counter(world, "degradations") == 1


def test_writes_under_way_when_a_tier_became_read_only_do_not_trip_it() -> None:
    world = only(Tier.COLD)
    world.store("k", b"v")
    world.hold_cold = True
    for number in range(16):
        set_(world, number)
    world.cold.failing, world.hold_cold = K.READ_ONLY, False
    world.run()
    world.tick(0.02, 5)
    assert not trips(world)
    assert world.get("k") == b"v"


def test_entries_stay_in_memory_while_cold_is_read_only() -> None:
    world = read_only()
    world.recover(Tier.HOT)
    for number in range(60):
        assert is_stored(world, set_(world, number, NOISE[number : number + 30_000]))
    world.tick(0.02, 5)
    assert written(world) == 2
    assert world.get(59)


def test_an_old_value_in_a_read_only_tier_is_not_read_after_a_write_or_a_delete() -> None:
    world = read_only()
    assert not is_stored(world, set_(world, "k", b"new"))
    assert world.get("k") is None
    world.cold.failing = None
    world.tick(1.0, 3)
    assert world.get("k") is None


def test_a_read_only_tier_whose_reads_fail_too_fails_over() -> None:
    world = only(Tier.COLD)
    world.store("k", b"v")
    world.cold.failing, world.cold.unreadable = K.READ_ONLY, True
    set_(world, "new")
    world.tick(0.02)
    assert trips(world) == [K.READ_ONLY]
    assert told(world)[0] == ("degrade", False)


def test_a_probe_that_writes_ends_read_only_mode() -> None:
    world = read_only()
    world.tick(0.1, 20)
    probes = sum(isinstance(c, ColdProbe) for c in world.cold.log)
    assert 2 <= probes <= 5
    assert not is_stored(world, set_(world, "x"))
    world.cold.failing = None
    world.tick(0.1, 10)
    assert is_stored(world, set_(world, "x"))
    assert world.shard.stats(world.now).tiers[COLD].note == ""
    assert told(world) == [("degrade", True)] * 2


def test_a_recovery_in_the_map_ends_read_only_mode() -> None:
    world = read_only()
    world.use_map()
    world.set_tier(Tier.COLD, node=OTHER, suspect=True)
    assert world.shard.stats(world.now).tiers[COLD].note == "read-only"
    world.cold.failing = None
    world.fail(Tier.COLD)
    world.recover(Tier.COLD)
    world.tick(0.05)
    assert is_stored(world, set_(world, "x"))


# --- TIER_FAILOVER ------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [K.GONE, K.DEAD])
def test_one_failure_trips_a_tier_that_is_gone(kind: FailureKind) -> None:
    world = only(Tier.COLD)
    world.store("k", b"v")
    world.cold.failing = kind
    assert world.get("k") is None
    assert trips(world) == [kind]


def test_a_failure_of_a_tier_that_is_out_already_is_not_reported() -> None:
    world = only(Tier.COLD)
    world.hold_cold = True
    set_(world, "k")
    world.fail(Tier.COLD)
    world.cold.failing, world.hold_cold = K.GONE, False
    world.run()
    assert not trips(world)


# --- EMERGENCY ----------------------------------------------------------------------------------


def without_any_tier() -> ShardUnderTest:
    world = ShardUnderTest(is_alone=True)
    world.store("k", b"5")
    world.set_tier(Tier.COLD, node=OTHER, health=Health.DOWN)
    for tier in TIERS:
        world.fail(tier)
    world.tick()
    return world


def test_with_no_tier_left_requests_are_answered_at_once() -> None:
    world = without_any_tier()
    assert world.get("k") is None
    assert not is_stored(world, set_(world, "n"))
    assert world.answers[world.send(Incr(key("n"), 1, 1, None))][0] is Status.SHED
    assert told(world) == [("emergency", True)]
    assert counter(world, "emergencies") == 1


def test_a_read_that_waits_for_the_last_tier_is_answered_when_that_fails() -> None:
    world = only(Tier.COLD)
    world.store("k", b"v")
    world.set_tier(Tier.COLD, node=OTHER, health=Health.DOWN)
    world.hold_cold = True
    read, written = world.send(Get((key("k"),))), set_(world, "n")
    world.shard.tier_health.trip(COLD, Failure(K.GONE), world.now)
    world.tick(0.001)
    assert world.answers[read][1].sizes == (-1,)  # type: ignore[union-attr]
    assert not is_stored(world, written)
    world.hold_cold = False
    world.run()
    assert world.get("n") is None


def test_an_emergency_is_over_when_a_tier_is_back() -> None:
    world = without_any_tier()
    world.recover(Tier.HOT)
    world.tick()
    assert world.store("n", b"v")
    assert world.get("n") == b"v"
    assert len(told(world)) == 2
