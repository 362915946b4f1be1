"""When a node's control plane is done with a tripped tier, and what it tells the map meanwhile."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.control.coordinator_world import SETTINGS, CoordinatorUnderTest
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.messages import DrainDone, Probed, RunProbe, TierTripped
from tiercluster.node.failover.tier_failover import TierFailover
from tiercluster.tiermap import (
    TIERS,
    Drain,
    Health,
    Member,
    Restore,
    Tier,
    TierFailed,
    TierRecovered,
    TierRecovering,
)

from .trips import AFTER_A_TRIP, DOWN, ME


def with_cold(**changes: object) -> Member:
    return replace(ME, tiers=(*ME.tiers[:2], replace(ME.tier(Tier.COLD), **changes)))


def tripped() -> TierFailover:
    tiers = TierFailover("n1", SETTINGS.recovery)
    tiers.sync_with_map(ME, 0.0, 0.5)
    tiers.on_breaker_opened(TierTripped(Tier.COLD, 1, FailureKind.IO_ERROR, (), 0.75), 1.0)
    return tiers


@pytest.mark.parametrize(("maps", "is_back"), AFTER_A_TRIP)
def test_a_trip_is_over_once_the_map_has_brought_the_tier_back(
    maps: list[dict[str, object]], is_back: bool
) -> None:
    tiers = tripped()
    for changes in maps:
        tiers.sync_with_map(with_cold(**changes), 2.0, 0.5)
    assert tiers.is_tripped(Tier.COLD) is not is_back


def test_the_failover_is_idle_only_for_a_member_whose_tiers_all_work() -> None:
    tiers = TierFailover("n1", SETTINGS.recovery)
    for member in (None, ME, with_cold(**DOWN), with_cold(suspect=True)):
        tiers.sync_with_map(member, 0.0, 0.5)
        assert tiers.are_all_healthy is (member is ME)
    assert not tripped().are_all_healthy


def test_two_tiers_that_trip_together_are_both_proposed_with_their_evidence() -> None:
    tiers = tripped()
    tiers.on_breaker_opened(TierTripped(Tier.WARM, 1, FailureKind.CORRUPT, (), 0.5), 1.0)
    _, desires = tiers.tick(1.0, 0.5)
    assert {proposal.subject: dict(proposal.command.evidence) for proposal in desires} == {
        "n1/cold": {"kind": "io_error", "to_trip_ms": 250.0},
        "n1/warm": {"kind": "corrupt", "to_trip_ms": 500.0},
    }


def test_a_tier_that_works_again_is_recovering_before_it_is_up() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.trip()
    world.answer_probes(5)
    assert [type(command) for command in world.proposed[1:]] == [
        TierFailed,
        TierRecovering,
        TierRecovered,
    ]


def test_a_restored_tier_that_fails_its_probe_is_down_with_the_cause() -> None:
    """`doctor` takes its advice from this evidence."""
    world = CoordinatorUnderTest("n2", "n3")
    world.trip()
    world.commit(Restore(id="r", by="op", node="n1", tiers=(Tier.COLD,)))
    world.answer_probes(2, Failure(FailureKind.GONE, "unmounted"))
    assert world.tier().health is Health.DOWN
    assert dict(world.tier().evidence) == {"probe": "gone: unmounted"}


def test_all_tiers_that_are_out_are_probed() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    for tier in (Tier.WARM, Tier.COLD):
        world.trip(tier)
    world.run(1.5)
    assert {probe.tier for probe in world.of(RunProbe)} == {Tier.WARM, Tier.COLD}


def restored() -> CoordinatorUnderTest:
    world = CoordinatorUnderTest("n2", "n3")
    world.commit(Drain(id="d", by="op", node="n1", tiers=TIERS))
    world.tell(DrainDone(TIERS, 0, 0))
    world.run(0.5)
    world.commit(Restore(id="r", by="op", node="n1", tiers=TIERS))
    return world


def answer_memory_probes(world: CoordinatorUnderTest, seconds: float) -> None:
    """Leave the disk's probes unanswered meanwhile."""
    of_disk = [RunProbe(Tier.COLD)] if RunProbe(Tier.COLD) in world.orders else []
    for _ in range(round(seconds / 0.05)):
        world.orders = [order for order in world.orders if order not in of_disk]
        world.answer_probes(0.05)


@pytest.mark.parametrize("opening_s", [0.0, 0.3, 2.5])
def test_a_restored_member_gets_all_its_tiers_back_in_one_map(opening_s: float) -> None:
    """Each map costs every shard several passes over all slots, while requests wait."""
    world = restored()
    version = world.state.map.version
    answer_memory_probes(world, opening_s)
    world.tell(Probed(Tier.COLD, None, 0.001))
    world.answer_probes(2)
    records = map(world.tier, TIERS)
    assert {(record.health, record.since_version) for record in records} == {
        (Health.UP, version + 1)
    }
    assert len(world.of(TierRecovered)) == 1


@pytest.mark.parametrize(("failure", "seconds"), [(Failure(FailureKind.GONE), 1.5), (None, 3.5)])
def test_a_disk_that_fails_or_hangs_does_not_keep_restored_memory_out(
    failure: Failure | None, seconds: float
) -> None:
    world = restored()
    if failure:
        world.tell(Probed(Tier.COLD, failure, 0.001))
    answer_memory_probes(world, seconds)
    assert [world.tier(tier).health for tier in TIERS] == [Health.UP, Health.UP, Health.DOWN]


def test_tiers_that_return_together_keep_their_entries_separately() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.trip(Tier.WARM, FailureKind.CORRUPT)
    world.trip(Tier.COLD)
    world.commit(Restore(id="r", by="op", node="n1", tiers=TIERS))
    before = [world.tier(tier).generation for tier in TIERS]
    world.answer_probes(5)
    assert len(world.of(TierRecovered)) == 1
    assert [world.tier(tier).generation for tier in TIERS] == [before[0], before[1] + 1, before[2]]
