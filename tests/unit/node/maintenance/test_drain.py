"""A drain moves the data that it can, releases the tier, and reports that."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.shard_world import ShardUnderTest, fill, only
from tiercluster.node.common.cold_messages import ColdClose, ColdOpen
from tiercluster.node.common.messages import DrainDone, Probed, ProbeDenied
from tiercluster.node.failover.disk_activity import LAST_COPY_FACTOR, MAX_SILENCE_S
from tiercluster.node.store.entries.cold_queue import SERVICE_DEADLINE_S
from tiercluster.tiermap import TIERS, AdminState, Health, Tier


@pytest.mark.parametrize("is_alone", [False, True])
def test_a_drained_cold_store_is_emptied_and_closed_before_the_drain_is_reported(
    is_alone: bool,
) -> None:
    world = only(Tier.COLD, is_alone=is_alone)
    world.store("k", b"v")
    world.recover(Tier.HOT)
    world.hold_cold = True
    world.set_tier(Tier.COLD, admin=AdminState.DRAINING)
    world.tick(0.1, 3)
    assert [type(c) for c in world.cold_waiting] == [ColdOpen, ColdClose]
    assert not world.reported(DrainDone)
    world.hold_cold = False
    world.run()
    moved, left = (0, 1) if is_alone else (1, 0)
    assert world.reported(DrainDone) == [DrainDone((Tier.COLD,), moved, left)]
    assert world.cold.closed
    assert world.cold.blocks == {}
    assert world.get("k") == (None if is_alone else b"v")


@pytest.mark.parametrize("admin", [AdminState.DRAINING, AdminState.OUT])
def test_a_store_that_failed_or_was_drained_while_its_node_was_down_is_closed(
    admin: AdminState,
) -> None:
    world = only(Tier.COLD)
    world.store("k", b"v")
    world.fail(Tier.COLD)
    world.set_tier(Tier.COLD, admin=admin)
    world.tick()
    assert (world.cold.closed, world.cold.blocks) == (True, {})
    assert len(world.reported(DrainDone)) == (admin is AdminState.DRAINING)


def test_a_process_that_does_not_close_its_store_is_killed_before_the_drain_ends() -> None:
    world = ShardUnderTest()
    world.hold_cold = True
    world.set_tier(Tier.COLD, admin=AdminState.DRAINING)
    world.tick()
    world.tick(SERVICE_DEADLINE_S)
    assert not world.reported(DrainDone)
    world.cold_waiting.rotate()  # a kill does not wait for its turn
    world.release_cold()
    assert world.cold.closed
    assert world.reported(DrainDone)


@pytest.mark.parametrize("admin", [AdminState.DRAINING, AdminState.OUT])
def test_a_drain_from_before_a_restart_does_not_empty_the_store(admin: AdminState) -> None:
    world = ShardUnderTest()
    me, other = world.map.members
    world.map = replace(world.map, members=(replace(me, incarnation="boot-0#1"), other))
    world.set_tier(Tier.COLD, admin=admin)
    world.tick(0.1, 3)
    assert world.cold.log == []


def test_a_probe_of_a_drained_cold_tier_leaves_its_store_closed() -> None:
    world = ShardUnderTest()
    world.set_tier(Tier.COLD, admin=AdminState.DRAINING)
    world.tick(0.1, 3)
    world.set_tier(Tier.COLD, admin=AdminState.OUT)
    assert world.cold.closed
    world.shard.probes.probe(Tier.COLD, world.now)
    world.run()
    assert [r.failure for r in world.reported(Probed)] == [None]  # type: ignore[union-attr]
    assert world.cold.closed, "the disk cannot be taken out any more"
    world.recover(Tier.COLD)
    world.shard.probes.probe(Tier.COLD, world.now)
    world.run()
    assert not world.cold.closed


def test_a_tier_is_not_probed_while_its_drain_closes_it() -> None:
    world = ShardUnderTest()
    world.hold_cold = True
    world.set_tier(Tier.COLD, admin=AdminState.DRAINING)
    world.tick()
    world.shard.probes.probe(Tier.COLD, world.now)
    world.run()
    assert [type(c) for c in world.cold_waiting] == [ColdOpen, ColdClose]
    assert world.reported(ProbeDenied)


def test_a_node_that_starts_while_its_cold_tier_is_drained_closes_the_store() -> None:
    world = ShardUnderTest()
    world.set_tier(Tier.COLD, admin=AdminState.OUT)
    world.shard.startup.wipe(world.now)
    world.run()
    assert world.cold.closed, "the disk cannot be taken out"
    world.recover(Tier.COLD)
    world.shard.probes.probe(Tier.COLD, world.now)
    world.run()
    world.store("k", b"v")
    for tier in (Tier.HOT, Tier.WARM):
        world.fail(tier)
    world.store("k", b"w")
    assert (world.place("k"), world.get("k")) == ("cold", b"w")


def test_a_finished_drain_is_reported_again_until_the_map_shows_it() -> None:
    world = ShardUnderTest()
    world.set_tier(Tier.HOT, admin=AdminState.DRAINING)
    world.tick(0.1, 45)
    assert len(world.reported(DrainDone)) == 3
    world.set_tier(Tier.HOT, admin=AdminState.OUT)
    world.tick(0.1, 45)
    assert len(world.reported(DrainDone)) == 3


def test_a_drain_onto_a_disk_that_hangs_ends_and_says_what_stayed_behind() -> None:
    world = ShardUnderTest()
    world.fail(Tier.HOT)
    fill(world, 20)
    world.set_tier(Tier.WARM, admin=AdminState.DRAINING)
    world.hold_cold = True
    world.tick(0.3, 60 + round(LAST_COPY_FACTOR * MAX_SILENCE_S / 0.3))
    assert set(world.reported(DrainDone)) == {DrainDone((Tier.WARM,), 0, 20)}


def test_a_drain_that_is_called_off_leaves_the_tier_as_it_was() -> None:
    world = ShardUnderTest()
    fill(world, 20)
    world.set_tier(Tier.HOT, admin=AdminState.DRAINING)
    world.set_tier(Tier.HOT, admin=AdminState.IN)
    world.tick(0.1, 5)
    assert not world.reported(DrainDone)
    assert world.place(0) == "hot"


def test_a_tier_whose_drain_has_ended_is_not_used_even_as_the_last_resort() -> None:
    world = only(Tier.HOT, is_alone=False)
    world.store("before", b"v")
    assert world.place("before") == "hot"
    world.recover(Tier.WARM)
    world.set_tier(Tier.HOT, admin=AdminState.DRAINING)
    world.tick(0.1, 3)
    assert world.reported(DrainDone)
    world.fail(Tier.WARM)
    world.store("after", b"v")
    assert world.place("after") == "remote"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("health", [Health.UP, Health.DOWN])
@pytest.mark.parametrize("tier", [Tier.HOT, Tier.WARM, Tier.COLD])
def test_a_drain_that_is_called_off_after_its_end_here_gives_the_tier_back(
    tier: Tier, health: Health
) -> None:
    """DrainDone is reported, but Restore is committed before Drained: the map shows the tier in
    service with the generation that the drain had closed."""
    world = ShardUnderTest()
    world.store("before", b"v")
    world.set_tier(tier, admin=AdminState.DRAINING, health=health)
    world.tick(0.1, 400)
    assert world.reported(DrainDone)
    world.set_tier(tier, admin=AdminState.IN)
    world.tick(0.1, 5)
    world.set_tier(tier, health=Health.UP)
    assert world.shard.store.tier_health.tiers[TIERS.index(tier)].is_usable
    assert world.store("after", b"w")
    assert world.get("after") == b"w"
