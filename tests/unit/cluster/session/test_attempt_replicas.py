"""One call with replicas: what a retry tells the next owner, and when the outcome is unknown."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tiercluster.cluster.protocol.messages import (
    PRIOR_S,
    Count,
    Counter,
    Mode,
    Refusal,
    Status,
    Stored,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.attempt import Attempt, Subcall
from tiercluster.cluster.session.operations import DeletePrefixOp
from tiercluster.operations.operations import DeleteOp, GetOp, OnceStoreOp, StoreOp
from tiercluster.tiermap import NodeState, TierMap

from .attempt_world import KEYS, AttemptUnderTest, assert_unknown, incr, map_of, owner_of

KEY = KEYS[0]


def copied(*down: str, version: int = 10) -> TierMap:
    return replace(map_of(*down, version=version), replicas=2)


def store(mode: Mode = Mode.SET, count: int = 1) -> StoreOp:
    kind = StoreOp if mode is Mode.SET else OnceStoreOp
    return kind(mode, KEYS[:count], [b"v"] * count, bytes(count), None)


def world_of(operation: Any, deadline: float = 60.0) -> AttemptUnderTest:
    return AttemptUnderTest(Attempt(operation, 0.0, deadline, lambda: 1.0), copied())


def asked(world: AttemptUnderTest, now: float | None = None) -> Subcall:
    ((_, _, _, subcall),) = world.step(now)
    return subcall


def go_down(world: AttemptUnderTest, *nodes: str, version: int = 11) -> None:
    world.router = Router(copied(*nodes, version=version))


def test_the_request_to_the_next_owner_names_the_prior_one() -> None:
    world = world_of(incr())
    first = asked(world)
    assert (first.prior, first.node) == (0, owner_of(KEY))
    rid = first.rid
    go_down(world, owner_of(KEY))
    second = asked(world, 0.5)
    assert second.prior == rid
    assert second.rid != rid
    assert second.node == owner_of(KEY, owner_of(KEY))
    world.answer(second, Status.OK, Counter(True, True, 1, 1))
    assert world.attempt.is_done


def test_without_replicas_an_incr_names_its_prior_as_its_key_may_have_been_moving() -> None:
    world = AttemptUnderTest(Attempt(incr(), 0.0, 60.0, lambda: 1.0), map_of())
    rid = asked(world).rid
    world.router = Router(map_of(owner_of(KEY), version=11))
    assert asked(world, 0.5).prior == rid


def test_reads_and_bulk_deletes_name_no_prior_request() -> None:
    for operation in (GetOp(KEYS[:1]), DeleteOp(KEYS[:10])):
        world = world_of(operation)
        nodes = {node for node, *_ in world.step()}
        go_down(world, *nodes - {"n3"}, version=11)
        assert {subcall.prior for *_, subcall in world.step(0.5)} <= {0}


@pytest.mark.parametrize("status", [Status.RETRY, Status.SHED, Status.STALE_MAP])
def test_a_request_that_the_next_owner_refuses_keeps_its_prior(
    status: Status,
) -> None:
    world = world_of(incr())
    rid = asked(world).rid
    go_down(world, owner_of(KEY))
    world.answer(asked(world, 0.5), status, Refusal("not now"))
    assert asked(world, 1.0).prior == rid


@pytest.mark.parametrize("operation", [incr(), store(Mode.ADD)])
def test_the_outcome_is_unknown_after_two_nodes_went_down(operation: Any) -> None:
    world = world_of(operation)
    first = owner_of(KEY)
    asked(world)
    go_down(world, first)
    asked(world, 0.5)
    go_down(world, first, owner_of(KEY, first), version=12)
    assert world.step(1.0) == []
    assert_unknown(world)


def test_each_piece_of_a_batch_of_sets_names_the_request_that_had_its_keys() -> None:
    world = world_of(store(count=10))
    rid, subset = next((a.rid, a.subset) for node, *_, a in world.step() if node == "n1")
    go_down(world, "n1")
    named = {index: subcall.prior for *_, subcall in world.step(0.5) for index in subcall.subset}
    assert len(subset) > 1
    assert named == dict.fromkeys(subset, rid)


def test_a_set_of_unknown_outcome_is_tried_once_more_and_names_its_prior() -> None:
    world = world_of(store())
    first = asked(world)
    rid = first.rid
    world.answer(first, Status.UNKNOWN_OUTCOME, Refusal("forgotten"))
    second = asked(world, 0.5)
    assert second.prior == rid
    world.answer(second, Status.UNKNOWN_OUTCOME, Refusal("in other words"))
    assert_unknown(world)


def test_a_set_of_unknown_outcome_gets_its_second_try_at_each_node() -> None:
    world = world_of(store())
    world.answer(asked(world), Status.UNKNOWN_OUTCOME, Refusal("forgotten"))
    go_down(world, owner_of(KEY))
    world.answer(asked(world, 0.3), Status.UNKNOWN_OUTCOME, Refusal("forgotten"))
    world.answer(asked(world, 0.6), Status.OK, Stored((1,)))
    assert world.attempt.error is None


def test_a_set_names_the_first_request_that_may_have_been_applied_and_its_time() -> None:
    world = world_of(store())
    first = owner_of(KEY)
    world.answer(asked(world), Status.RETRY, Refusal("not now"))
    rid = asked(world, 0.2).rid
    go_down(world, first)
    asked(world, 0.5)
    go_down(world, first, owner_of(KEY, first), version=12)
    last = asked(world, 1.0)
    assert (last.prior, last.began) == (rid, 0.2)
    world.answer(last, Status.OK, Stored((1,)))
    assert world.attempt.is_done


def test_a_moved_write_goes_to_the_new_owner_and_names_its_prior() -> None:
    world = world_of(incr())
    first = asked(world)
    rid = first.rid
    world.answer(first, Status.MOVED, Refusal("moved"))
    go_down(world, owner_of(KEY))
    second = asked(world, 0.5)
    assert (second.prior, second.node) == (rid, owner_of(KEY, owner_of(KEY)))
    world.answer(second, Status.MOVED, Refusal("moved"))
    assert_unknown(world)


def test_a_clear_of_one_node_that_has_moved_is_asked_there_again() -> None:
    operation = DeletePrefixOp("n1", b"\0k", 0)
    world = world_of(operation)
    world.answer(asked(world), Status.MOVED, Refusal("moved"))
    again = asked(world, 0.5)
    assert again.node == "n1"
    world.answer(again, Status.OK, Count(0, -1))
    assert operation.count.count == 0


def test_a_clear_does_not_wait_for_a_node_that_has_stopped_serving() -> None:
    operation = DeletePrefixOp("n1", b"\0k", 0)
    operation.ring_version = 10
    world = world_of(operation)
    world.answer(asked(world), Status.RETRY, Refusal("stopping"))
    world.router = Router(copied("n1", version=9))
    world.step(0.0)
    assert not world.attempt.is_done, "that map is older than the caller's"
    world.router = Router(copied("n1", version=11))
    assert world.step(0.5) == []
    assert "n1 is no longer serving keys" in str(world.attempt.error)


def test_an_unknown_outcome_fails_an_incr_and_retries_a_set() -> None:
    for operation, is_told in ((incr(), True), (store(), False)):
        world = world_of(operation)
        asked(world)
        go_down(world, owner_of(KEY))
        world.answer(asked(world, 0.5), Status.UNKNOWN_OUTCOME, Refusal("too new"))
        assert (world.attempt.error is not None) == is_told
        assert is_told or asked(world, 1.0).prior


@pytest.mark.parametrize("operation", [incr(), store(Mode.ADD), store()])
def test_only_repeatable_writes_are_rerouted_long_after_they_began(operation: Any) -> None:
    """A node that has kept the key for longer than RETRY_PERIOD_S applies an unknown write."""
    world = world_of(operation)
    asked(world)
    go_down(world, owner_of(KEY))
    sent = world.step(PRIOR_S + 0.1)
    if operation.is_repeatable:
        assert sent
    else:
        assert sent == []
        assert_unknown(world)


def test_the_prior_request_is_named_also_if_only_two_nodes_are_left() -> None:
    world = world_of(incr())
    rid, before = asked(world).rid, copied(version=11)
    members = (
        replace(m, state=NodeState.LEFT) if m.id == owner_of(KEY) else m for m in before.members
    )
    world.router = Router(replace(before, members=tuple(members)))
    assert world.router.tier_map.copies == 1
    assert asked(world, 0.5).prior == rid


@pytest.mark.parametrize("is_asked", [True, False])
def test_after_a_shrink_to_two_a_set_is_named_only_if_its_node_has_left(is_asked: bool) -> None:
    world, owner = world_of(store()), owner_of(KEY)
    rid, before = asked(world).rid, copied(owner, version=11)
    left = owner if is_asked else owner_of(KEY, owner)
    members = (replace(m, state=NodeState.LEFT) if m.id == left else m for m in before.members)
    world.router = Router(replace(before, members=tuple(members)))
    assert asked(world, 0.5).prior == (rid if is_asked else 0)
