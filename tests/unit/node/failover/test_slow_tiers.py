"""How the tier map and the control worker treat a disk that its shard has found to be slow."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.control.coordinator_world import CoordinatorUnderTest, join
from tiercluster.cluster.protocol.messages import Slowness
from tiercluster.node.common.messages import ShardStats, SlowDiskReport, TierStats
from tiercluster.tiermap import (
    Drain,
    Health,
    MapState,
    NodeStopped,
    OutcomeCode,
    Tier,
    TierFailed,
    TierRecovered,
    TierRef,
    apply,
    outcome_of,
    refusal_of_slow,
)

FAR_SLOWER = SlowDiskReport(
    stays_because=None, slowness=Slowness(3.141, 2.0), peers_slowness=Slowness(0.2, 0.1)
)


def cluster(*nodes: str) -> MapState:
    state = MapState()
    for node in nodes:
        state = apply(state, join(node))
    return backfilled(state)


def backfilled(state: MapState) -> MapState:
    members = tuple(replace(member, backfilling=False) for member in state.map.members)
    return replace(state, map=replace(state.map, members=members))


# --- in the state machine -----------------------------------------------------------------------


def slow_command(state: MapState, node: str, number: int = 1) -> TierFailed:
    member = state.map.member(node)
    assert member is not None
    generation = member.tier(Tier.COLD).generation
    return TierFailed(
        id=f"slow-{node}-{number}",
        by=node,
        ref=TierRef(node, Tier.COLD),
        generation=generation,
        reason="slow: for several seconds",
        is_slow=True,
    )


def code(state: MapState, command: TierFailed) -> OutcomeCode:
    outcome = outcome_of(state, command.id)
    assert outcome is not None
    return outcome.code


def test_only_one_slow_tier_of_a_class_is_taken_out() -> None:
    nodes = [f"n{i}" for i in range(1, 10)]
    state = cluster(*nodes)
    first, second = slow_command(state, "n1"), slow_command(state, "n2")
    state = apply(apply(state, first), second)
    assert (code(state, first), code(state, second)) == (OutcomeCode.DONE, OutcomeCode.REFUSED)
    n2 = state.map.member("n2")
    assert n2 is not None
    assert n2.tier(Tier.COLD).state == "UP"
    assert not n2.tier(Tier.COLD).suspect  # it works, and goes on
    assert state.map.version == 10


def test_a_slow_tier_stays_while_another_is_out_for_any_reason() -> None:
    drained = Drain(id="d", by="op", node="n2", tiers=(Tier.COLD,))
    stopped = NodeStopped(id="s", by="n2", node="n2", incarnation="n2-t#1")
    for reason in (drained, stopped):
        state = apply(cluster("n1", "n2", "n3", "n4"), reason)
        command = slow_command(state, "n1")
        assert code(apply(state, command), command) is OutcomeCode.REFUSED


@pytest.mark.parametrize("lack", ["still copying its replicas", "failing"])
def test_a_slow_tier_stays_while_another_is_up_but_cannot_stand_in(lack: str) -> None:
    tier_map = cluster("n1", "n2", "n3", "n4").map
    *others, last = tier_map.members
    cold = replace(last.tier(Tier.COLD), suspect=lack == "failing")
    last = replace(last, backfilling=lack != "failing", tiers=(*last.tiers[:2], cold))
    refusal = refusal_of_slow(replace(tier_map, members=(*others, last)), TierRef("n1", Tier.COLD))
    assert refusal is not None
    assert refusal.startswith(f"n4/cold is {lack}")


def test_a_slow_tier_stays_where_fewer_than_two_would_be_left() -> None:
    for nodes in (("n1",), ("n1", "n2")):
        state = cluster(*nodes)
        command = slow_command(state, "n1")
        assert code(apply(state, command), command) is OutcomeCode.REFUSED
    state = cluster("n1", "n2", "n3")
    command = slow_command(state, "n1")
    assert code(apply(state, command), command) is OutcomeCode.DONE


# --- in the coordinator -------------------------------------------------------------------------


def report_for(world: CoordinatorUnderTest, report: SlowDiskReport, seconds: int) -> None:
    """Have the shard repeat its report once a second."""
    tiers = (TierStats(0, 0, 1, 0, 0),) * 3
    for _ in range(seconds):
        world.tell(ShardStats(tiers, (), ("closed",) * 3, slow_disk=report))
        world.run(1.0)


def report_recovery(world: CoordinatorUnderTest) -> None:
    world.tell(ShardStats((TierStats(0, 0, 1, 0, 0),) * 3, (), ("closed",) * 3))
    world.answer_probes(8)


def test_a_slow_disk_is_taken_out_with_the_figures_and_keeps_its_data() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    report_for(world, FAR_SLOWER, seconds=2)
    assert world.tier().is_slow
    assert dict(world.tier().evidence) == {
        "write_slowness": 3.14,
        "read_slowness": 2.0,
        "peers_write_slowness": 0.2,
        "peers_read_slowness": 0.1,
    }
    assert len(world.of(TierFailed)) == 1
    (line,) = world.logged("tier_slow")
    assert line["goes"] is True

    report_recovery(world)
    assert (world.tier().health, world.tier().generation) == (Health.UP, 1)
    assert world.of(TierRecovered)[-1].keep


def test_a_slow_disk_keeps_its_data_although_its_node_never_saw_the_outcome() -> None:
    """If the Raft log is on the slow disk too, the map comes from a peer, without outcomes."""
    world = CoordinatorUnderTest("n2", "n3")
    world.commit(slow_command(world.state, "n1"))
    world.run(1.0)
    assert world.tier().is_slow

    report_recovery(world)
    assert (world.tier().health, world.tier().generation) == (Health.UP, 1)


def test_a_slow_disk_that_must_stay_is_logged_once_for_each_reason_and_not_proposed() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    report_for(world, SlowDiskReport("n3/cold is already out"), seconds=3)
    report_for(world, SlowDiskReport("slowness.eject is off"), seconds=3)
    assert not world.of(TierFailed)
    reasons = [line["stays_because"] for line in world.logged("tier_slow")]
    assert reasons == ["n3/cold is already out", "slowness.eject is off"]


def test_a_tripped_tier_is_not_also_proposed_as_slow() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.commits = False
    world.trip()
    report_for(world, FAR_SLOWER, seconds=3)
    assert {c.reason for c in world.of(TierFailed)} == {"io_error"}
