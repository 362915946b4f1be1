"""Which answers wait for the replicas, and their fate when a peer goes away."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.maps import map_of
from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.routing import ring_of, slot_of
from tiercluster.node.replication.stream import RESEND_S
from tiercluster.tiermap import NodeState

from .sender_world import ALL, N1, N2, N3, World


def test_an_answer_waits_for_every_message_before_it_and_for_no_later_one() -> None:
    world = World(map_of(1, N1, N2, N3, replicas=3))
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
    world = World()
    name, other = world.key_to("n2"), world.key_to("n2", number=1)
    world.put(name)
    assert world.must_wait(name)
    assert world.must_wait(other, name)
    assert not world.must_wait(other)
    assert world.must_wait()  # about all keys


def test_answers_held_for_a_replica_are_released_when_it_is_down() -> None:
    world = World()
    name = world.key_to("n2")
    world.put(name)
    world.flush()
    world.hold(name)
    world.use(map_of(2, N1, replace(N2, state=NodeState.DOWN), N3))
    assert world.released() == [(1, True)]
    assert not world.streams.is_busy


def test_a_held_answer_is_given_up_when_its_key_moves() -> None:
    only_two = map_of(1, N1, N2, replace(N3, state=NodeState.DOWN))
    world = World(only_two)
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
    again = dict(world.tick(RESEND_S * 1.1)).get("n2")
    assert again is None or name not in again.keys


def test_a_new_incarnation_gives_up_all_held_answers() -> None:
    world = World()
    name = world.key_to("n2")
    world.put(name)
    world.hold(name)
    world.use(map_of(2, replace(N1, incarnation="i1b"), N2, N3))
    assert world.released() == [(1, False)]
    assert not world.streams.is_busy
    assert world.tick(1.0) == []


def test_suspending_releases_answers_and_resuming_first_announces_the_gap() -> None:
    world = World()
    name, other = world.key_to("n2"), world.key_to("n3")
    world.put(name)
    world.hold(name)
    world.streams.suspend(("n2", "n3"))
    assert world.released() == [(1, True)]
    world.put(name)
    assert not world.must_wait(name)
    assert world.tick(5.0) == []
    world.streams.resume(world.now)
    messages = world.flush()
    assert {(node, m.resync, m.seq, m.keys) for node, m in messages} == {
        ("n2", True, 1, ()),
        ("n3", True, 1, ()),
    }
    # The peers lack the values that it answered with meanwhile: a read of those must not be lost
    # either.
    assert world.must_wait(other)
    for message in messages:
        world.confirm(message)
    assert not world.must_wait(other)
    world.put(name)
    assert [m.seq for _, m in world.flush()] == [2]


def test_an_answer_from_a_minority_that_is_still_held_waits_for_the_peer_that_missed_it() -> None:
    world = World()
    name = world.key_to("n2")
    world.streams.suspend({"n3"})
    world.put(name)
    world.hold(name)
    (write,) = world.flush()
    world.streams.resume(world.now)
    (gap,) = world.flush()
    world.confirm(write)
    assert world.released() == []
    world.confirm(gap)
    assert world.released() == [(1, True)]


def test_in_a_minority_a_replica_that_answers_still_gets_every_write() -> None:
    world = World()
    near, far = world.key_to("n2"), world.key_to("n3")
    world.streams.suspend({"n3"})
    world.put(near)
    world.put(far)
    assert (world.must_wait(near), world.must_wait(far)) == (True, False)
    assert [(node, m.resync, m.keys) for node, m in world.flush()] == [("n2", False, (near,))]
    world.streams.resume_to("n3", "a later process", world.now)
    assert world.flush() == []
    world.streams.resume_to("n3", N3.incarnation, world.now)
    assert [(node, m.resync) for node, m in world.flush()] == [("n3", True)]


@pytest.mark.parametrize("is_gone_meanwhile", [True, False])
def test_a_peer_that_lacks_writes_is_told_even_if_nothing_is_written(
    is_gone_meanwhile: bool,
) -> None:
    world = World()
    world.streams.suspend(("n2", "n3"))
    if is_gone_meanwhile:
        # n3 takes no part for a while; it is the same incarnation.
        world.use(map_of(2, N1, N2, replace(N3, out_of_sync=("n1",))))
        world.use(map_of(3, N1, N2, N3))
    world.streams.resume(world.now)
    assert {node: m.resync for node, m in world.flush()} == {"n2": True, "n3": True}


def test_suspending_or_resuming_twice_announces_one_gap() -> None:
    world = World()
    world.streams.resume(world.now)
    assert world.flush() == []
    world.streams.suspend(("n2", "n3"))
    world.streams.suspend(("n2", "n3"))
    world.streams.resume(world.now)
    world.streams.resume(world.now)
    assert [m.seq for _, m in world.flush()] == [1, 1]
