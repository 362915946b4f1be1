"""A Raft member with a node's settings and driver, while it is cut off and when it is back."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import permutations
from pathlib import Path

import pytest

from .raft_world import RaftWorld


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RaftWorld]:
    world = RaftWorld(0, tmp_path, monkeypatch)
    _run(world, 3)
    yield world
    world.close()


def _run(world: RaftWorld, seconds: float) -> None:
    end = world.clock.now + seconds
    while world.clock.now < end:
        for sender, receiver in permutations(world.names, 2):
            world.tick(sender)
            while world.deliver(sender, receiver):
                pass
        world.clock.now += 0.1


def _leader(world: RaftWorld) -> str:
    (leader,) = (name for name, member in world.members.items() if member.consensus.is_leader)
    return leader


def _cut_off_the_leader(world: RaftWorld) -> str:
    leader = _leader(world)
    world.cut.update(frozenset((leader, other)) for other in world.names)
    return leader


def test_h14_a_leader_that_is_cut_off_steps_down_within_a_second(world: RaftWorld) -> None:
    consensus = world.members[_cut_off_the_leader(world)].consensus
    _run(world, 1)

    assert not consensus.is_leader
    assert not consensus.has_quorum(world.clock.now)


def test_h16_the_node_is_told_of_a_state_that_came_as_a_snapshot(world: RaftWorld) -> None:
    absent = _cut_off_the_leader(world)
    _run(world, 3)
    for command in "xyz":
        world.propose(_leader(world), command)
    _run(world, 0.5)
    world.members[_leader(world)].consensus.forceLogCompaction()
    _run(world, 0.1)
    world.cut.clear()
    _run(world, 2)

    assert world.driven[absent]._told == ("x", "y", "z")
