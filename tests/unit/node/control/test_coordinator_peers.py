"""How the coordinator reacts to the pings of other members, and to its own stalls."""

from __future__ import annotations

from tests.unit.node.control.coordinator_world import SETTINGS, CoordinatorUnderTest
from tiercluster.node.common.messages import (
    PingReceived,
    ShardStopped,
    ShardTurn,
    Withhold,
    may_wait,
)
from tiercluster.node.control.failure_detector import TIMEOUTS_UNTIL_LOST
from tiercluster.tiermap import NodeState, ReasonCode, ReportUnreachable


def heard(world: CoordinatorUnderTest, *, leaving: bool) -> PingReceived:
    tier_map = world.state.map
    return PingReceived("n2", "n2-t#1", world.now, tier_map.version, tier_map.digest, leaving)


def test_a_member_that_says_goodbye_is_down_at_once() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.tell(heard(world, leaving=True))
    world.silent = {"n2"}
    world.run(0.1)
    member = world.state.map.member("n2")
    assert member is not None
    assert (member.state, member.reason_code) == (NodeState.DOWN, ReasonCode.STOPPED)


def test_only_routine_reports_let_the_control_worker_sleep() -> None:
    world, turn = CoordinatorUnderTest("n2"), (0.0, frozenset[str]())
    assert all(map(may_wait, [heard(world, leaving=False), ShardTurn(*turn, is_news=False)]))
    assert not any(map(may_wait, [heard(world, leaving=True), ShardTurn(*turn), ShardStopped("")]))


def test_a_stall_of_either_worker_is_logged_and_counted() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.now += 3.0
    world.run(0.05)
    assert {line["worker"] for line in world.logged("stalled")} == {"shard", "control"}
    assert world.node.counters["stalls"] == 2


def test_a_silent_member_is_called_lost_only_after_a_much_longer_silence() -> None:
    world = CoordinatorUnderTest("n2", "n3", "n4")
    world.silent = {"n2"}
    world.run(TIMEOUTS_UNTIL_LOST * SETTINGS.detector.down_after_s - 0.1)
    assert [report.lost for report in world.of(ReportUnreachable)] == [False]
    world.run(0.3)
    assert [report.lost for report in world.of(ReportUnreachable)] == [False, True]


def test_the_shard_learns_of_the_timeout_multiplier_that_a_busy_host_needs() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    for _ in range(5):
        world.now += 1.0
        world.run(0.05)
    assert world.of(Withhold)[-1].timeout_multiplier > 1.0
