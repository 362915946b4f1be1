"""Faults injected through a shard: whether they are allowed, what they hit and when they end."""

from __future__ import annotations

from dataclasses import replace

from tests.unit.node.shard_world import ShardUnderTest, alone, inject
from tests.unit.node.shard_world import settings as node_settings
from tiercluster.cluster.protocol.messages import Fault, Status
from tiercluster.node.common.cold_messages import ColdFault
from tiercluster.node.common.messages import TierTripped
from tiercluster.node.shard.engine import ShardEngine
from tiercluster.tiermap import Tier


def test_faults_are_refused_unless_the_node_allows_them() -> None:
    world = ShardUnderTest()
    world.shard = ShardEngine(replace(node_settings(), allow_faults=False), "boot-1")
    rid = world.send(Fault("hot", "eio", 0.0, 1.0))
    assert world.answers[rid][0] is Status.REFUSED


def test_a_fault_of_cold_is_passed_on_and_nonsense_is_refused() -> None:
    world = ShardUnderTest()
    world.ask(Fault("cold", "slow", 20.0, 0.5))
    assert ColdFault("slow", 20.0, 0.5) in world.cold.log
    world.ask(Fault("cold", "slow", 20.0, 0.5, 900.0))
    assert ColdFault("slow", 20.0, 0.5, 900.0) in world.cold.log
    for wrong in (
        Fault("tepid", "eio", 0, 1),
        Fault("hot", "fire", 0, 1),
        Fault("hot", "eio", 0, 2),
        Fault("hot", "eio", 0, 1, 1e9),
    ):
        assert world.answers[world.send(wrong)][0] is Status.BAD_REQUEST


def test_a_fault_in_memory_with_a_duration_ends_by_itself() -> None:
    world = ShardUnderTest()
    world.ask(Fault("hot", "eio", 0.0, 1.0, 500.0))
    hot = world.shard.store.hot.faults
    world.shard.jobs.tick(world.now + 0.4)
    assert hot.is_on
    world.shard.jobs.tick(world.now + 0.5)
    assert not hot.is_on


def test_a_rate_hits_evenly_spread_operations() -> None:
    world = alone()
    world.store("k", b"v")
    inject(world, Tier.HOT, "eio", 0.25)
    assert [world.get("k") for _ in range(8)].count(None) == 2
    assert not world.reported(TierTripped)
