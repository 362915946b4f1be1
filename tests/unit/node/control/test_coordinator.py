"""The coordinator against the real state machine: it proposes until the map agrees."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.control.coordinator_world import SETTINGS, CoordinatorUnderTest, join, vote_out
from tiercluster.node.common.messages import (
    ColdReady,
    ConsensusReport,
    PingReceived,
    ServingChanged,
    Withhold,
)
from tiercluster.node.control.actions import AskBarrier, BecomeReady, ProposeFrame, TellShard
from tiercluster.node.control.coordinator import IDLE_TICK_S, TICK_S, Coordinator
from tiercluster.node.control.failure_detector import LEASE_MARGIN_S
from tiercluster.tiermap import (
    Health,
    MapState,
    NodeJoined,
    NodeState,
    RemoveNode,
    ReportReachable,
    ReportUnreachable,
    TierFailed,
    apply,
)
from tiercluster.tiermap.raft import BarrierDone, RaftCounters


def test_a_node_joins_after_catching_up_and_is_ready_when_its_shard_serves() -> None:
    world = CoordinatorUnderTest()
    assert [c.incarnation for c in world.of(NodeJoined)] == ["t#1"]
    assert world.of(Withhold)[-1] == Withhold(frozenset(), ready=True)
    assert not world.of(BecomeReady)
    world.tell(ServingChanged(True, "lease held", 1))
    assert world.of(BecomeReady)
    assert world.node.view().ready


def test_a_node_neither_joins_nor_grants_until_a_barrier_succeeds() -> None:
    node = Coordinator(SETTINGS, "t", lambda: "id", lambda: 0.5, 0.0)
    asked = []
    for step in range(1, 5):
        actions = node.tick(step * 0.05, 0.0)
        asked += [a.barrier_id for a in actions if isinstance(a, AskBarrier)]
        actions += node.handle(BarrierDone(asked[-1], False), step * 0.05, 0.0)
        actions += node.handle(BarrierDone("of another", True), step * 0.05, 0.0)
        asked += [a.barrier_id for a in actions if isinstance(a, AskBarrier)]
        assert not any(isinstance(a, ProposeFrame) for a in actions)
        assert TellShard(Withhold(frozenset(), True)) not in actions
    assert len(set(asked)) > 1


@pytest.mark.parametrize("caught_up_at", [0.1, 10.0])
def test_a_node_waits_a_limited_time_for_its_cold_store_before_it_joins(
    caught_up_at: float,
) -> None:
    """Nor for too short a time, where a busy host has taken long to get so far."""
    node = Coordinator(SETTINGS, "t", lambda: "id", lambda: 0.5, 0.0)
    actions = [*node.tick(0.0, 0.0), *node.tick(caught_up_at, 0.0)]
    asked = [action.barrier_id for action in actions if isinstance(action, AskBarrier)]
    actions = node.handle(BarrierDone(asked[-1], True), caught_up_at, 0.0)
    for tenths in range(1, 26):
        actions += node.tick(caught_up_at + tenths / 10, 0.0)
    assert not any(isinstance(a, ProposeFrame) for a in actions)
    for tenths in range(26, 36):
        actions += node.tick(caught_up_at + tenths / 10, 0.0)
    assert any(isinstance(a, ProposeFrame) for a in actions)


@pytest.mark.parametrize(
    ("cold", "keeps"),
    [
        (ColdReady(True, "n1-t#2", 1, None), False),
        (ColdReady(True, "n1-t#1", 1, None), True),
        (ColdReady(True, "other", 1, None), False),
        (ColdReady(True, "n1-t#1", 2, None), False),
        (ColdReady(False, "n1-t#1", 1, None), False),
    ],
)
def test_cold_data_is_kept_only_of_the_last_incarnation_and_generation(
    cold: ColdReady, keeps: bool
) -> None:
    world = CoordinatorUnderTest(state=apply(MapState(), join("n1")), cold=cold)
    (joined,) = world.of(NodeJoined)
    assert joined.expected == "n1-t#1"
    assert world.tier().generation == (1 if keeps else 2)


def test_a_node_that_is_voted_out_rejoins_as_a_new_empty_incarnation() -> None:
    world = CoordinatorUnderTest("n2", "n3", cold=ColdReady(True, "s#1", 1, None))
    world.run(2)
    vote_out(world, "t#1")
    world.run(0.1)
    joins = world.of(NodeJoined)
    assert [(j.incarnation, j.expected) for j in joins] == [("t#1", ""), ("t#2", "t#1")]
    member = world.state.map.member("n1")
    assert member is not None
    assert member.state is NodeState.UP


def test_a_node_rejoins_at_most_once_a_second() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    for number in range(1, 4):
        vote_out(world, f"t#{number}")
        world.run(0.6)
        assert len(world.of(NodeJoined)) == number
        world.run(0.6)
        assert len(world.of(NodeJoined)) == number + 1


def test_a_removed_node_stays_out_until_it_is_restarted() -> None:
    world = CoordinatorUnderTest("n2")
    world.commit(RemoveNode(id="x", by="op", node="n1", force=True))
    world.run(5)
    assert len(world.of(NodeJoined)) == 1
    assert not world.node.view().ready


def test_a_proposal_that_is_lost_is_made_again_under_its_id() -> None:
    world = CoordinatorUnderTest("n2")
    world.commits = False
    world.trip()
    world.run(1)
    failed = world.of(TierFailed)
    assert 3 <= len(failed) <= 5
    assert len({c.id for c in failed}) == 1
    world.commits = True
    world.run(0.5)
    assert world.tier().health is Health.DOWN
    assert len(world.logged("proposed")) == 2, "one line for a decision, not for each try"


def test_h15_a_proposal_that_is_applied_late_and_twice_counts_once() -> None:
    """Only applied state counts, not the consensus's reports about a proposal."""
    world = CoordinatorUnderTest("n2", "n3")
    world.commits = False
    world.trip()
    world.run(1)
    first, *copies = world.of(TierFailed)
    before = world.state.map.version
    world.commit(first)
    assert world.tier().health is Health.DOWN
    for copy in copies:
        world.commit(copy)
    assert world.state.map.version == before + 1
    world.run(1)
    assert len(world.of(TierFailed)) == 1 + len(copies)


def test_a_silent_member_is_reported_after_its_grants_were_stopped() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.silent = {"n2"}
    world.orders.clear()
    world.commits = False
    world.run(0.7)
    assert Withhold(frozenset({"n2"}), ready=True) in world.orders
    assert {(c.node, c.by_incarnation) for c in world.of(ReportUnreachable)} == {("n2", "t#1")}


def test_grants_resume_only_when_the_outcome_of_a_report_is_known() -> None:
    world = CoordinatorUnderTest("n2", "n3", "n4")
    world.silent, world.commits = {"n2"}, False
    world.run(0.7)
    (report, *_) = world.of(ReportUnreachable)
    world.silent = set()
    world.run(3)
    assert world.of(Withhold)[-1].nodes == {"n2"}
    assert {c.id for c in world.of(ReportUnreachable)} == {report.id}
    assert not world.of(ReportReachable)
    world.commits = True
    world.run(1)
    assert world.of(ReportReachable)
    assert world.of(Withhold)[-1].nodes == set()
    world.commit(report)
    member = world.state.map.member("n2")
    assert member is not None
    assert member.unreachable_by == (), "a late copy of the report took effect"


def test_different_maps_of_one_version_are_logged_as_critical_and_counted() -> None:
    world = CoordinatorUnderTest("n2")
    version = world.state.map.version
    for _ in range(5):
        world.tell(PingReceived("n2", "n2-t#1", world.now, version, "other", False))
    assert len(world.logged("maps_differ_at_one_version")) == 1
    assert dict(world.node.view().counters)["digest_mismatches"] == 1
    world.run(0.05)
    assert world.of(ConsensusReport)[-1].digest_mismatches == 1
    world.tell(RaftCounters(digest_mismatches=2))
    assert world.of(ConsensusReport)[-1].digest_mismatches == 3


def test_a_node_rejoins_when_another_process_takes_its_id() -> None:
    world = CoordinatorUnderTest("n2")
    world.commit(replace(join("n1", 7, expected="t#1"), id="intruder"))
    world.run(2)
    assert [j.incarnation for j in world.of(NodeJoined)] == ["t#1", "t#2"]


def test_an_idle_coordinator_sleeps_until_the_next_possible_silence() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.run(5.0)
    assert world.node.pause_s(world.now) == IDLE_TICK_S
    world.silent = {"n2", "n3"}
    world.run(0.4)
    pause_s = world.node.pause_s(world.now)
    assert pause_s == pytest.approx(SETTINGS.detector.down_after_s - LEASE_MARGIN_S - 0.4)
    assert not world.withheld
    world.now += pause_s + 0.001
    world.tick()
    assert world.withheld == {"n2", "n3"}
    assert world.node.pause_s(world.now) == TICK_S


def test_the_coordinator_ticks_often_while_a_proposal_is_in_flight() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.run(5.0)
    world.commits = False
    world.trip()
    assert world.node.pause_s(world.now) == TICK_S
