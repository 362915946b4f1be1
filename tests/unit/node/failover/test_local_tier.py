"""One tier between its record in the map and its node's own reasons not to use it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.shard_world import alone
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.failover.breaker import Breaker
from tiercluster.node.failover.tier_health import LocalTier
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import AdminState, Tier, TierRecord

from .trips import AFTER_A_TRIP

RECORD = TierRecord(Tier.COLD)


def cold(**local: object) -> LocalTier:
    return LocalTier(Tier.COLD, Breaker(NodeSettings().cold), RECORD, **local)


@pytest.mark.parametrize(("maps", "is_back"), AFTER_A_TRIP)
def test_the_shard_ends_a_trip_by_the_same_rule_as_the_control_plane(
    maps: list[dict[str, object]], is_back: bool
) -> None:
    tier = cold(record_at_trip=RECORD)
    for changes in maps:
        tier.apply_record(replace(RECORD, **changes), 1.0)
    assert tier.is_usable is is_back


@pytest.mark.parametrize("admin", AdminState)
def test_a_tier_is_draining_while_the_map_says_so_and_it_can_be_read(admin: AdminState) -> None:
    for tier in (cold(), cold(record_at_trip=RECORD)):
        tier.apply_record(replace(RECORD, admin=admin), 1.0)
        assert tier.is_draining is (admin is AdminState.DRAINING and not tier.record_at_trip)


def test_a_tier_whose_drain_has_ended_stays_closed_until_its_next_generation() -> None:
    tier = cold(drained_generation=RECORD.generation)
    tier.apply_record(RECORD, 1.0)
    assert not tier.is_readable
    tier.apply_record(replace(RECORD, generation=RECORD.generation + 1), 2.0)
    assert tier.is_readable


def test_a_failure_that_does_not_count_calls_off_no_probe() -> None:
    health = alone().shard.tier_health
    harmless = next(one for kind in FailureKind if not (one := Failure(kind, "")).counts)
    for failure in (Failure(FailureKind.IO_ERROR, ""), harmless):
        health.failed(0, failure, 1.0)
    assert health.tiers[0].needs_probe


@pytest.mark.parametrize("admin", AdminState)
def test_a_drain_that_has_ended_here_is_called_off_if_the_map_has_the_tier_in(
    admin: AdminState,
) -> None:
    health = alone().shard.tier_health
    health.close(0)
    health.tiers[0].apply_record(replace(health.tiers[0].record, admin=admin), 1.0)
    assert health.is_drain_cancelled(0) is (admin is AdminState.IN)
