"""A call whose node goes down, restarts or forgets."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tiercluster.cluster.protocol.messages import MapUpdate, Mode, Refusal, Status
from tiercluster.cluster.protocol.routing import Router
from tiercluster.operations.operations import DeleteOp, GetOp, StoreOp
from tiercluster.tiermap import TIERS, TierMap, TierRecord

from .attempt_world import KEYS, AttemptUnderTest, assert_unknown, incr, map_of, owner_of, world_of


def test_a_node_that_is_down_in_the_map_is_replaced_by_a_new_request_elsewhere() -> None:
    world = world_of(incr())
    ((node, rid, _, _),) = world.step()
    world.router = Router(map_of(node, version=11))
    ((new, new_rid, is_retry, _),) = world.step(0.1)
    assert new == owner_of(KEYS[0], node)
    assert new_rid != rid
    assert not is_retry


def restarted(version: int = 11, *, keeps_cold: bool) -> TierMap:
    """All members have restarted."""
    tier_map = map_of(version=version, incarnation="b")
    if keeps_cold:
        return tier_map
    bumped = tuple(TierRecord(tier, generation=2) for tier in TIERS)
    return replace(tier_map, members=tuple(replace(m, tiers=bumped) for m in tier_map.members))


@pytest.mark.parametrize(
    ("operation", "keeps_cold"),
    [(incr(), False), (GetOp(KEYS[:1]), True), (DeleteOp(KEYS[:1]), True)],
)
def test_a_node_that_restarted_gets_a_new_request(operation: Any, keeps_cold: bool) -> None:
    world = world_of(operation)
    ((node, rid, _, _),) = world.step()
    world.router = Router(restarted(keeps_cold=keeps_cold))
    ((again, new_rid, is_retry, _),) = world.step(0.1)
    assert (again, is_retry) == (node, False)
    assert new_rid != rid


@pytest.mark.parametrize("is_seen_down", [False, True])
def test_an_incr_that_a_clean_restart_may_have_kept_is_not_counted_twice(
    is_seen_down: bool,
) -> None:
    """The node applied the INCR, stopped cleanly before its answer left, and started with all that
    its cold tier held: a new process knows no ids of the old one."""
    world = world_of(incr())
    world.step()
    if is_seen_down:
        world.router = Router(map_of("n1", "n2", "n3", version=11))
        assert world.step(0.1) == []
    world.router = Router(restarted(12, keeps_cold=True))
    assert world.step(0.3) == []
    assert_unknown(world)


def test_a_restart_is_noticed_though_the_new_process_refused_the_retry_first() -> None:
    world = world_of(incr())
    ((node, _, _, subcall),) = world.step()
    world.epochs[node] = 2
    assert len(world.step(0.1)) == 1
    world.answer(subcall, Status.RETRY, Refusal("starting"))
    ((_, _, is_retry, again),) = world.step(0.2)
    assert not is_retry
    world.answer(again, Status.STALE_MAP, MapUpdate(0, b""))
    world.router = Router(restarted(keeps_cold=True))
    assert world.step(0.3) == []
    assert_unknown(world)


def refused_after_a_repeat(by_another_connection: bool) -> AttemptUnderTest:
    world = world_of(incr())
    world.router = Router(replace(map_of(), replicas=2))
    world.attempt.operation.router = world.router
    [(node, _, _, subcall)] = world.step()
    world.epochs[node] += by_another_connection
    [(_, _, is_retry, _)] = world.step(0.0 if by_another_connection else 0.4)
    assert is_retry
    world.answer(subcall, Status.RETRY, Refusal("not serving"))
    return world


def test_a_write_that_a_dead_process_may_have_applied_is_named_to_its_replica() -> None:
    """The new one refused the repeated request; nobody has called the node down meanwhile."""
    world = refused_after_a_repeat(by_another_connection=True)
    [(_, rid, is_retry, again)] = world.step(world.now + 0.1)
    assert (rid, is_retry, again.prior) == (2, False, 1)


def test_a_refusal_on_the_same_connection_means_not_applied() -> None:
    world = refused_after_a_repeat(by_another_connection=False)
    [(_, _, _, again)] = world.step(world.now + 0.1)
    assert again.prior == 0


def test_a_retry_that_came_too_late_does_not_say_that_nothing_was_applied() -> None:
    """The node forgets the id of a write at the deadline it was sent with, which is early by the
    way of an answer. A retry past it is refused; the INCR before it may have been applied."""
    world = world_of(incr())
    ((node, _, _, subcall),) = world.step()
    world.epochs[node] = 2
    ((_, _, is_retry, _),) = world.step(0.5)
    assert is_retry
    world.answer(subcall, Status.DEADLINE, Refusal("late"))
    assert world.step(0.6) == []
    assert_unknown(world)


def test_a_store_whose_retry_came_too_late_is_not_stored_again() -> None:
    world = world_of(StoreOp(Mode.SET, KEYS[:1], [b"v"], b"\1", None))
    ((node, _, _, subcall),) = world.step()
    world.epochs[node] = 2
    world.step(0.5)
    world.answer(subcall, Status.DEADLINE, Refusal("late"))
    assert world.step(0.6) == []
    assert_unknown(world)


def test_a_write_waits_for_the_node_that_may_have_applied_it_while_it_lives() -> None:
    """The slots moved, but the asked node is UP: only its answer says whether it was applied."""
    writing, reading = world_of(incr()), world_of(GetOp(KEYS[:1]))
    for world, moves_on in ((writing, False), (reading, True)):
        ((node, _, _, _),) = world.step()
        tier_map = map_of(version=11)
        heavy = tuple(replace(m, weight=1e-3) if m.id == node else m for m in tier_map.members)
        world.router = Router(replace(tier_map, members=heavy))
        assert world.router.owner_of(KEYS[0]) != node
        assert bool(world.step(0.01)) is moves_on
