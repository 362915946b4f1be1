"""A node that is lost again and again waits longer each time before it joins."""

from __future__ import annotations

import pytest

from tests.harness.voters import with_voters_ready
from tests.unit.node.control.coordinator_world import WALL, CoordinatorUnderTest, vote_out
from tiercluster.node.common.messages import ShardStopped
from tiercluster.node.control.actions import BecomeReady, Finish, StopRequested
from tiercluster.node.control.joining import FAILURE_WINDOW_S, failures_of, rejoin_delay_s
from tiercluster.node.control.lifecycle import READY_TIMEOUT_S
from tiercluster.tiermap import (
    ChangeVoters,
    Event,
    NodeJoined,
    ReasonCode,
    RemoveNode,
    ReportUnreachable,
)
from tiercluster.tiermap.raft import Applied

NOW, MAX_S = 1000.0, 20.0


def event(
    ago_s: float = 0.0,
    node: str = "n1",
    change: str = "UP DOWN",
    code: ReasonCode = ReasonCode.UNREACHABLE,
) -> Event:
    before, after = change.split()
    return Event(1, NOW - ago_s, node, before, after, "n2", "", reason_code=code)


def test_the_rejoin_wait_doubles_from_the_third_loss_up_to_its_limit() -> None:
    waits = [rejoin_delay_s([event()] * losses, NOW, MAX_S) for losses in range(1, 9)]
    assert waits == [0, 0, 1, 2, 4, 8, 16, MAX_S]


@pytest.mark.parametrize(("ago_s", "wait_s"), [(0.25, 0.75), (2.0, 0.0), (-0.5, 1.0)])
def test_the_rejoin_wait_counts_from_the_last_loss(ago_s: float, wait_s: float) -> None:
    assert rejoin_delay_s([event(20), event(10), event(ago_s)], NOW, MAX_S) == wait_s


@pytest.mark.parametrize(
    "other",
    [
        event(code=ReasonCode.STOPPED),
        event(change="UP LEFT"),
        event(change="DOWN UP"),
        event(node="n2"),
        event(FAILURE_WINDOW_S),
        event(-3600.0),
    ],
)
def test_only_recent_unplanned_losses_of_this_node_delay_its_rejoin(other: Event) -> None:
    assert rejoin_delay_s(failures_of("n1", [other, event(), event()]), NOW, MAX_S) == 0


def test_old_losses_do_not_count_as_recent_when_the_clock_is_behind() -> None:
    losses = [event(ago_s) for ago_s in (3000, 2000, 1000, 20, 10, 0)]
    assert rejoin_delay_s(losses, NOW - 3600, MAX_S) == 1.0


@pytest.mark.parametrize("ahead_s", [0.0, 3600.0])
def test_a_node_joins_after_its_wait_even_if_its_losses_are_dated_in_its_future(
    ahead_s: float,
) -> None:
    world = CoordinatorUnderTest("n2", "n3")
    for number in range(1, 4):
        world.run(1.2)
        for peer in world.others:
            by = {"id": f"{peer}-{number}", "by": peer, "time": WALL + ahead_s}
            world.commit(ReportUnreachable(**by, node="n1", incarnation=f"t#{number}"))
    world.run(0.9)
    assert len(world.of(NodeJoined)) == 3
    world.run(0.2)
    assert len(world.of(NodeJoined)) == 4
    assert [line["seconds"] for line in world.logged("waits_to_join")] == [1.0]


def test_a_node_that_is_voted_out_before_it_serves_does_not_call_itself_ready() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.commits = False
    vote_out(world, "t#1")
    world.run(READY_TIMEOUT_S + 1)
    assert not world.of(BecomeReady)


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_non_voter_ends_with_an_error_only_if_it_was_removed(is_removed: bool) -> None:
    world = CoordinatorUnderTest("n2")
    world.commit(ChangeVoters(id="no vote", by="op", node="n1"))
    world.state = with_voters_ready(world.state)
    world.tell(Applied(world.state))
    if is_removed:
        world.commit(RemoveNode(id="remove", by="op", node="n1", force=True))
    else:
        world.tell(StopRequested())
    world.tell(ShardStopped())
    world.run(2)
    (finish,) = world.of(Finish)
    assert ("`tiercluster node restore n1`" in finish.refusal) is is_removed
