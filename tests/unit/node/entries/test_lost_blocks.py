"""Entries lost with a tier are fetched from a replica, and no others."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import World, fill, key, noise
from tiercluster.cluster.wire import Get
from tiercluster.node.entries.lost_blocks import REMEMBERED_S
from tiercluster.tiermap import TIERS, Tier


def asked(world: World, number: int | str) -> bool:
    """Whether a replica is asked for this key."""
    world.hold_peers = True
    world.send(Get((key(number),)))
    is_asked = bool(world.peers_waiting)
    world.hold_peers = False
    world.run()
    return is_asked


@pytest.mark.parametrize("tier", TIERS)
def test_a_tier_that_fails_takes_nothing_with_it_that_replicas_have(tier: Tier) -> None:
    world = World()
    fill(world, 120)
    world.fail(tier)
    assert all(world.get(number) == noise(number) for number in range(120))
    world.recover(tier)
    assert all(world.get(number) == noise(number) for number in range(120))


def test_a_key_that_was_never_there_is_asked_of_nobody() -> None:
    world = World()
    fill(world, 100)
    world.fail(Tier.COLD)
    assert asked(world, 0)
    assert not asked(world, "never there")


def test_what_was_written_or_deleted_during_the_outage_is_not_asked_for() -> None:
    world = World()
    fill(world, 100)
    world.fail(Tier.COLD)
    world.store(0, b"new")
    world.delete(1)
    assert not asked(world, 0)
    assert not asked(world, 1)
    world.recover(Tier.COLD, keep=True)
    assert (world.get(0), world.get(1)) == (b"new", None)


def test_a_replica_that_is_dead_means_a_miss_and_another_try_later() -> None:
    world = World()
    fill(world, 100)
    world.fail(Tier.COLD)
    world.peer.is_dead = True
    assert world.get(0) is None
    world.peer.is_dead = False
    assert world.get(0) == noise(0)


def test_a_value_from_a_replica_comes_up_at_once() -> None:
    world = World()
    fill(world, 100)
    world.fail(Tier.COLD)
    assert world.place(0) == "remote"
    assert world.get(0) == noise(0)
    assert world.place(0) == "hot"


def test_what_the_tiers_lost_long_ago_is_not_asked_for_any_more() -> None:
    world = World()
    fill(world, 100)
    world.fail(Tier.COLD)
    world.recover(Tier.COLD)
    assert world.place(0) == "remote"
    world.now += REMEMBERED_S + 1
    world.tick(0.02, 600)
    assert world.place(0) is None
    assert world.get(99) == noise(99)


def test_a_disk_that_was_replaced_by_an_empty_one_is_noticed_by_the_next_write() -> None:
    world = World()
    fill(world, 100)
    world.cold.blocks.clear()
    for number in range(200, 240):
        world.store(number, noise(number))
    assert world.place(0) == "remote"
    assert all(world.get(number) == noise(number) for number in range(60))
