"""A first join waits until the node is known to have room for its costly values."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.cluster.protocol.node_status import NodeStatus, TierReport
from tiercluster.node.control.actions import AskStatuses, StatusesHeard
from tiercluster.node.control.room_check import MAX_ASKED, RoomCheck, RoomStage
from tiercluster.node.settings import MiB
from tiercluster.tiermap import Member, NodeJoined, TierMap

from .coordinator_world import SETTINGS, World


def joining(weight: float, costly_mib: int) -> World:
    """A node of 256 MiB joins one of 1,024 MiB, which has the weight 1."""
    world = World("n2", settings=replace(SETTINGS, weight=weight), room=RoomStage.DUE)
    assert (len(world.of(AskStatuses)), world.of(NodeJoined)) == (1, [])
    tiers = (TierReport("cold", capacity_bytes=1024 * MiB),)
    status = NodeStatus(tiers=tiers, counters={"valuable_bytes": costly_mib * MiB})
    world.tell(StatusesHeard({"n2": status}))
    world.run(0.2)
    return world


def remedies(world: World, event: str) -> str:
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
    world = World("n2", room=RoomStage.DUE)
    world.tell(StatusesHeard({}))
    assert world.of(NodeJoined)


@pytest.mark.parametrize("node", ["n1", "n1.1"])
def test_a_known_machine_is_not_checked(node: str) -> None:
    check = RoomCheck(replace(SETTINGS, id=node, shard_of="n1"), RoomStage.DUE)
    assert check.begin(TierMap(members=(Member("n1", "a:1"), Member("n2", "b:1")))) == []
    assert check.stage is RoomStage.PASSED


def test_only_the_heaviest_members_are_asked() -> None:
    members = tuple(Member(f"m{n}", "a:1", weight=1 + n) for n in range(MAX_ASKED + 1))
    asked = RoomCheck(SETTINGS, RoomStage.DUE).begin(TierMap(members=members))
    assert asked == [AskStatuses(members[:0:-1])]
