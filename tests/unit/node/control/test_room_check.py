"""A join with a new weight waits until the disks are known to have room for the costly values."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.cluster.protocol.node_status import NodeStatus, TierReport
from tiercluster.node.control.actions import AskStatuses, StatusesHeard
from tiercluster.node.control.room_check import MAX_SAMPLED_MACHINES, RoomCheck, RoomStage
from tiercluster.node.settings import MiB
from tiercluster.tiermap import MIN_WEIGHT, MapState, Member, NodeJoined, TierMap

from .coordinator_world import SETTINGS, CoordinatorUnderTest, committed, join


def joining(weight: float, costly_mib: int) -> CoordinatorUnderTest:
    """A node of 256 MiB joins one of 1,024 MiB, which has the weight 1."""
    world = CoordinatorUnderTest(
        "n2", settings=replace(SETTINGS, weight=weight), room=RoomStage.DUE
    )
    assert (len(world.of(AskStatuses)), world.of(NodeJoined)) == (1, [])
    tiers = (TierReport("cold", capacity_bytes=1024 * MiB),)
    status = NodeStatus(tiers=tiers, counters={"valuable_bytes": costly_mib * MiB})
    world.tell(StatusesHeard({"n2": status}))
    world.run(0.2)
    return world


def remedies(world: CoordinatorUnderTest, event: str) -> str:
    return " ".join(str(dict(line.facts)["remedy"]) for line in world.logs if line.event == event)


@pytest.mark.parametrize("costly_mib", [1024, 400], ids=["alone", "with a second newcomer"])
def test_a_node_without_room_is_refused_and_told_its_weight(costly_mib: int) -> None:
    world = joining(1, costly_mib)
    assert world.node.is_stopping
    assert world.of(NodeJoined) == []
    assert "--weight 0.25," in remedies(world, "join_refused")


def test_a_full_cluster_takes_a_node_of_about_that_weight() -> None:
    assert joining(0.252, 1024).of(NodeJoined)


@pytest.mark.parametrize("weight", [0.1, 1])
def test_an_odd_weight_that_loses_nothing_gets_only_a_warning(weight: float) -> None:
    world = joining(weight, 100)
    assert world.of(NodeJoined)
    assert "--weight 0.25," in remedies(world, "weight_out_of_proportion")


def test_silent_members_refuse_nobody() -> None:
    world = CoordinatorUnderTest("n2", room=RoomStage.DUE)
    world.tell(StatusesHeard({}))
    assert world.of(NodeJoined)


@pytest.mark.parametrize("node", ["n1", "n1.1"])
def test_an_unchanged_member_or_its_new_shard_is_not_checked(node: str) -> None:
    check = RoomCheck(replace(SETTINGS, id=node, shard_of="n1"), RoomStage.DUE)
    assert (
        check.begin(TierMap(members=(Member("n1", "a:1", incarnation="a"), Member("n2", "b:1"))))
        == []
    )
    assert check.stage is RoomStage.PASSED


def test_only_the_heaviest_members_are_asked() -> None:
    members = tuple(Member(f"m{n}", "a:1", weight=1 + n) for n in range(MAX_SAMPLED_MACHINES + 1))
    asked = RoomCheck(SETTINGS, RoomStage.DUE).begin(TierMap(members=members))
    assert asked == [AskStatuses(members[:0:-1])]


def returning(
    weight: float, size_mib: int, costly_mib: int, shares: int = 1
) -> CoordinatorUnderTest:
    """One of three members of 256 MiB and the weight 1 returns with this weight and size."""
    cold = replace(SETTINGS.cold, capacity_bytes=size_mib * MiB // shares)
    settings = replace(SETTINGS, weight=weight / shares, cold=cold, shares=shares)
    state = MapState()
    for node in "n1", "n2", "n3":
        state = committed(state, join(node))
    members = tuple(replace(member, backfilling=False) for member in state.map.members)
    state = replace(state, map=replace(state.map, members=members, old_ring=(), replicas=2))
    world = CoordinatorUnderTest(state=state, settings=settings, room=RoomStage.DUE)
    tiers = (TierReport("cold", capacity_bytes=256 * MiB),)
    status = NodeStatus(tiers=tiers, counters={"valuable_bytes": costly_mib * MiB})
    if world.of(AskStatuses):
        world.tell(StatusesHeard({"n2": status, "n3": status}))
    return world


@pytest.mark.parametrize("shares", [1, 4])
@pytest.mark.parametrize(
    ("weight", "size_mib", "costly_mib", "warning"),
    [
        pytest.param(0.03, 256, 200, "weight_kept", id="overfills the others"),
        pytest.param(30, 256, 200, "weight_kept", id="overfills its own"),
        pytest.param(0.03, 256, 100, "weight_out_of_proportion", id="fits"),
        pytest.param(4, 1024, 256, "", id="a full disk is enlarged"),
        pytest.param(1.125, 288, 256, "", id="slightly"),
        pytest.param(0.25, 64, 200, "disks_too_small", id="the old weight would be worse"),
    ],
)
def test_a_member_keeps_its_weight_if_the_new_one_would_overfill_a_disk(
    weight: float, size_mib: int, costly_mib: int, warning: str, shares: int
) -> None:
    world = returning(weight, size_mib, costly_mib, shares)
    assert "".join(line.event for line in world.logs if "remedy" in dict(line.facts)) == warning
    assert world.of(NodeJoined)[0].weight * shares == (1 if warning == "weight_kept" else weight)


@pytest.mark.parametrize(("weight", "shares"), [(1, 4), (MIN_WEIGHT, 1)])
def test_a_change_of_the_number_of_shards_is_not_checked(weight: float, shares: int) -> None:
    assert returning(weight, 256, 256, shares).of(AskStatuses) == []
