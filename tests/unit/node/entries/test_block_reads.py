"""A value that no local tier holds is read from a replica, unless it may be stale."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import MiB, World, fill, key, noise, only, settings
from tiercluster.cluster.routing.ring import slot_of
from tiercluster.cluster.wire import Get, Values
from tiercluster.tiermap import Tier

COUNT = 60  # twice what hot takes


@pytest.fixture
def world() -> World:
    """Hot is full, and nothing is below it: the first keys are lost."""
    made = only(Tier.HOT, config=settings(hot=MiB), is_alone=False)
    fill(made, COUNT)
    assert made.place(0) == made.place(1) == "remote"
    return made


def lose(world: World, number: int) -> None:
    """Hot drops it, as if it were full of others."""
    shard, slot = world.shard, slot_of(key(number))
    entry = shard._store.directory.get(key(number), slot)
    assert entry is not None
    assert not shard._tiering.demote(entry, slot, world.now)


def test_all_keys_of_one_read_are_found(world: World) -> None:
    values, body = world.answers[world.send(Get((key(0), key(1)), False))][1:]
    assert isinstance(values, Values)
    assert body == noise(0) + noise(1)


def test_what_a_replica_said_of_a_value_is_not_taken_for_a_later_one(world: World) -> None:
    was = world.peer.rows[key(0)]
    world.hold_peers = True
    read = world.send(Get((key(0),), False))
    world.store(0, b"new")
    lose(world, 0)
    now, world.peer.rows[key(0)] = world.peer.rows[key(0)], was  # it answered before the write
    world.release_peers()
    world.peer.rows[key(0)] = now
    world.hold_peers = False
    world.tick()
    assert world.answers[read][2] in (b"", b"new")
    assert world.get(0) == b"new"


def test_nothing_is_taken_from_a_replica_that_may_lack_the_last_write(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(type(world.shard.sender), "is_behind", lambda self, key: True)
        assert world.get(0) is None
    assert world.get(0) == noise(0)


def test_nor_from_one_that_has_it_when_its_answer_arrives(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer may predate the write."""
    world.hold_peers = True
    with monkeypatch.context() as patch:
        patch.setattr(type(world.shard.sender), "is_behind", lambda self, key: True)
        read = world.send(Get((key(0),), False))
    world.release_peers()
    world.tick()
    assert world.answers[read][2] == b""
