"""A merged read: every key gets the answer that it would get alone, or is left out; none waits."""

from __future__ import annotations

from tests.unit.node.shard_world import ShardUnderTest, fill, key, noise, settings
from tiercluster.cluster.protocol.messages import LEFT_OUT, MISS, Get, Status, Values
from tiercluster.node.settings import MiB
from tiercluster.tiermap import Tier


def read(world: ShardUnderTest, names: list[str | int]) -> tuple[Values, bytes]:
    """The answer, which is there although no disk and no other node answers."""
    world.hold_cold = world.hold_peers = True
    rid = world.send(Get(tuple(map(key, names)), at_once=True))
    status, values, body = world.answers[rid]
    assert status is Status.OK
    assert isinstance(values, Values)
    assert not world.cold_waiting
    assert not world.peers_waiting
    return values, body


def test_values_in_memory_are_answered_and_those_on_disk_left_out() -> None:
    world = ShardUnderTest(settings(hot=MiB, warm=MiB, cold=16 * MiB))
    fill(world, 150)
    world.tick(times=20)
    places = {number: world.place(number) for number in range(150)}
    hot, warm, cold = (
        next(number for number, place in places.items() if place == wanted)
        for wanted in ("hot", "warm", "cold")
    )
    values, body = read(world, [cold, hot, "absent", warm])
    assert values.sizes == (LEFT_OUT, len(noise(hot)), MISS, len(noise(warm)))
    assert body == noise(hot) + noise(warm)


def test_with_nothing_in_memory_everything_is_left_out() -> None:
    """Hot has restarted empty, and a replica has the lost entries."""
    world = ShardUnderTest()
    world.store("k", b"v")
    world.fail(Tier.HOT)
    values, body = read(world, ["k"])
    assert (values.sizes, body) == ((LEFT_OUT,), b"")
    world.hold_peers = False
    assert world.get("k") == b"v"
