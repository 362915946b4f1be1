"""How long a change of replicas waits for the maps to rest."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tiercluster.node.control.replica_health import LONGEST_RESTS, ReplicaHealth
from tiercluster.node.membership.patience import MANY
from tiercluster.node.messages import ShardTurn
from tiercluster.tiermap import CopiesApart, Member, TierMap

from .coordinator_world import World, join

REST_S = 0.5
N2, NOBODY = frozenset({"n2"}), frozenset[str]()


def map_of(others: int, version: int = 1) -> TierMap:
    members = tuple(Member(f"n{i}", "a:1", incarnation="i") for i in range(1, others + 2))
    return TierMap(version=version, members=members, replicas=2)


def replaced_after_s(
    others: int,
    ours: Callable[[float], int],
    theirs: Callable[[float], int],
    is_lagging: bool,
    rest_s: float = REST_S,
) -> float:
    """n2 is unreachable from time 0 on. ``ours``, ``theirs``: the map versions at each time."""
    health = ReplicaHealth("n1")
    for now in (step / 4 for step in range(-40, 400)):
        out = N2 if now >= 0 else NOBODY
        lagging = out if is_lagging else NOBODY
        health.shard_turned(ShardTurn(now, NOBODY, ours(now), True, out, lagging=lagging))
        health.note_map("n2", theirs(now), now)
        if health.proposals(map_of(others, ours(now)), "i", now, rest_s):
            return now
    raise AssertionError("never")


def changing_until(until_s: float, first: int = 1000) -> Callable[[float], int]:
    return lambda now: first + int(4 * min(now, until_s))


def at(version: int) -> Callable[[float], int]:
    return lambda now: version


@pytest.mark.parametrize(
    ("others", "patience", "maps_until_s", "due_s"),
    [
        (MANY, 8, 99, 0),
        (MANY + 1, 1, -5, 0.5),
        (MANY + 1, 1, 0, 0.5),
        (MANY + 1, 1, 2, 2.5),
        (MANY + 1, 4, 2, 4),
        (MANY + 1, 1, 99, 4),
        (MANY + 1, 8, 99, 32),
    ],
)
def test_a_silent_replica_waits_for_the_map_to_rest_only_among_many_and_not_for_ever(
    others: int, patience: float, maps_until_s: int, due_s: float
) -> None:
    ours = changing_until(maps_until_s)
    assert replaced_after_s(others, ours, at(1), False, REST_S * patience) == due_s


@pytest.mark.parametrize(
    ("ours", "theirs", "due_s"),
    [
        pytest.param(at(9), at(5), 0, id="it stays behind"),
        pytest.param(at(9000), changing_until(2), 2 + REST_S, id="it catches up"),
        pytest.param(at(9000), changing_until(99), LONGEST_RESTS * REST_S, id="it never has"),
        pytest.param(changing_until(2), at(5), 2 + REST_S, id="we have new maps"),
        pytest.param(at(5), at(9), LONGEST_RESTS * REST_S, id="we are behind"),
    ],
)
def test_a_lagging_replica_waits_while_its_map_or_ours_changes(
    ours: Callable[[float], int], theirs: Callable[[float], int], due_s: float
) -> None:
    assert replaced_after_s(2, ours, theirs, True) == due_s


def test_a_replica_that_caught_up_in_between_is_given_the_whole_time_again() -> None:
    health, many = ReplicaHealth("n1"), map_of(MANY + 1)
    for now, out in (0.0, N2), (0.25, NOBODY), (60.0, N2):
        health.shard_turned(ShardTurn(now, NOBODY, 1, True, out))
        assert not health.proposals(many, "i", now, REST_S)


def test_the_coordinator_does_not_rest_past_the_end_of_the_wait() -> None:
    world = World("n2", "n3")
    world.run(3)
    world.is_shard_silent = True
    world.commit(join("n3", 2, "n3-t#1"))
    for step in range(12):
        assert step > 9 or not world.of(CopiesApart)
        version = world.state.map.version
        world.tell(ShardTurn(world.now, NOBODY, version, True, N2, step == 0, lagging=N2))
        world.run(0.05)
    assert [command.node for command in world.of(CopiesApart)] == ["n2"]


def test_a_node_that_was_frozen_replaces_no_replica_on_a_report_from_before() -> None:
    world = World("n2", "n3")
    world.run(3)
    world.is_shard_silent = True
    world.commit(join("n3", 2, "n3-t#1"))
    version = world.state.map.version
    world.tell(ShardTurn(world.now, NOBODY, version, True, N2, True, lagging=N2))
    world.tick()
    world.now += 0.6
    world.tick()
    assert not world.of(CopiesApart)
