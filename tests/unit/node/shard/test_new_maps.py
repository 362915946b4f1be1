"""A request that waits for peers to apply a new map gets signs of life, for a limited time."""

from __future__ import annotations

from dataclasses import replace

from tests.unit.node.maps import down, map_of
from tests.unit.node.replicas_world import ALL, N1, N2, N3, ShardWithReplicas, key_of, status
from tests.unit.node.shard_world import put
from tiercluster.cluster.protocol.messages import Status
from tiercluster.node.common.map_view import MAP_PROPAGATION_S

STEP_S = 0.1


def old_cluster() -> ShardWithReplicas:
    world = ShardWithReplicas()
    wait(world, MAP_PROPAGATION_S + STEP_S)
    return world


def wait(world: ShardWithReplicas, seconds: float) -> None:
    """Let time pass, while the peers answer pings and confirm no write."""
    for _ in range(round(seconds / STEP_S)):
        world.now += STEP_S
        world.granted()


def test_a_write_gets_signs_of_life_while_its_replica_may_be_applying_the_map() -> None:
    world = old_cluster()
    answer = world.begin(1, put(key_of("n1", "n2"), b"v"), b"v")
    wait(world, 0.5)
    assert world.told_to_wait == ()
    world.use(replace(ALL, version=2))
    wait(world, 1.0)
    assert world.told_to_wait == (1,) * 10
    world.confirm()
    assert status(answer) is Status.OK


def test_they_end_once_the_map_is_too_old_to_explain_the_wait() -> None:
    world = ShardWithReplicas()
    answer = world.begin(1, put(key_of("n1", "n2"), b"v"), b"v")
    wait(world, MAP_PROPAGATION_S + STEP_S)
    told = world.told_to_wait
    wait(world, 1.0)
    assert world.told_to_wait == told != ()
    assert status(answer) is None


def test_the_refusal_of_a_slot_in_handoff_is_a_sign_of_life_while_the_map_is_new() -> None:
    world = old_cluster()
    before = world.map
    world.use(map_of(2, N1, N2, down(N3, 2)))
    world.map, after = before, world.map  # the peers go on confirming the old map
    for rid, seconds in ((1, STEP_S), (2, MAP_PROPAGATION_S)):
        wait(world, seconds)
        world.map = after
        assert status(world.get(rid, key_of("n3", "n1"))) is Status.RETRY
        world.map = before
    assert world.told_to_wait == (1,)
