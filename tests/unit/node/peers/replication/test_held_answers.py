"""Which answers wait for the replicas, and their fate when a peer goes away."""

from __future__ import annotations

from dataclasses import replace

from tests.unit.node.maps import map_of
from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.routing import ring_of, slot_of
from tiercluster.node.peers.replication.stream import QUERY_S
from tiercluster.tiermap import NodeState

from .sender_world import ALL, N1, N2, N3, SenderUnderTest


def test_an_answer_waits_for_every_message_before_it_and_for_no_later_one() -> None:
    world = SenderUnderTest(map_of(1, N1, N2, N3, replicas=3))
    name = world.key_to("n2", "n3")
    world.put(name)
    world.hold(name)
    first = world.flush()
    world.put(name)
    second = world.flush()
    assert {node for node, _ in first} == {"n2", "n3"}
    world.confirm(first[0])
    assert world.released() == []
    world.confirm(first[1])
    assert world.released() == [(1, True)]
    assert world.must_wait(name)
    for message in second:
        world.confirm(message)
    assert not world.streams.is_busy


def test_only_reads_of_unconfirmed_keys_wait() -> None:
    world = SenderUnderTest()
    name, other = world.key_to("n2"), world.key_to("n2", number=1)
    world.put(name)
    assert world.must_wait(name)
    assert world.must_wait(other, name)
    assert not world.must_wait(other)
    assert world.must_wait()  # about all keys


def test_answers_held_for_a_replica_are_released_when_it_is_down() -> None:
    world = SenderUnderTest()
    name = world.key_to("n2")
    world.put(name)
    world.flush()
    world.hold(name)
    world.use(map_of(2, N1, replace(N2, state=NodeState.DOWN), N3))
    assert world.released() == [(1, True)]
    assert not world.streams.is_busy


def test_a_held_answer_is_given_up_when_its_key_moves() -> None:
    only_two = map_of(1, N1, N2, replace(N3, state=NodeState.DOWN))
    world = SenderUnderTest(only_two)
    name = next(
        k
        for k in (key(f"k{i}") for i in range(1000))
        if world.table[slot_of(k)] == ("n1", "n2")
        and ring_of(ALL).preference(slot_of(k))[0] == "n3"
    )
    stays = world.key_to("n2")
    world.put(name)
    world.hold(name)
    world.put(stays)
    world.hold(stays, rid=2)
    world.hold(rid=3)
    world.flush()
    world.use(map_of(2, N1, N2, replace(N3, incarnation="i3b")))
    assert world.released()[:2] == [(1, False), (3, False)]
    assert not world.must_wait(name)
    again = dict(world.resend(QUERY_S * 1.1)).get("n2")
    assert again is None or name not in again.keys


def test_a_new_incarnation_gives_up_all_held_answers() -> None:
    world = SenderUnderTest()
    name = world.key_to("n2")
    world.put(name)
    world.hold(name)
    world.use(map_of(2, replace(N1, incarnation="i1b"), N2, N3))
    assert world.released() == [(1, False)]
    assert not world.streams.is_busy
    assert world.tick(1.0) == []
