"""When keys move to a member that has joined, or away from one that stops."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.control.coordinator_world import CoordinatorUnderTest
from tiercluster.node.common.messages import PingReceived
from tiercluster.node.control.actions import StopRequested
from tiercluster.node.control.rebalance import Rebalancer
from tiercluster.node.control.stopping import MAX_ELECTION_S
from tiercluster.tiermap import HandedOver, MapState, Member, TierMap
from tiercluster.tiermap.raft import Applied


@pytest.mark.parametrize(("reported_by", "moves"), [((), True), (("n2",), False)])
def test_keys_do_not_move_to_a_reported_member(reported_by: tuple[str, ...], moves: bool) -> None:
    new = Member("n3", "c:1", backfilling=True, unreachable_by=reported_by)
    members = Member("n1", "a:1"), Member("n2", "b:1"), new
    rebalancer = Rebalancer("n1")
    for member in members:
        rebalancer.record_sync_state(member.id, member.incarnation, 9, is_fully_synced=True)
    tier_map = TierMap("c", 9, 9, members, old_ring=(("n1", 1.0, 0, 0), ("n2", 1.0, 0, 0)))
    assert bool(rebalancer.proposals(tier_map)) is moves


@pytest.mark.parametrize(
    ("fully_synced", "leaving", "out_of_sync", "hands_over"),
    [
        (True, False, (), True),
        (False, False, (), False),
        (True, True, (), False),
        (True, False, ("n1",), False),
    ],
)
def test_a_stopping_node_hands_over_once_all_others_are_fully_synced(
    fully_synced: bool, leaving: bool, out_of_sync: tuple[str, ...], hands_over: bool
) -> None:
    world = CoordinatorUnderTest()
    n2, n3 = (
        Member("n2", "b:1", incarnation="i"),
        Member("n3", "c:1", incarnation="i", out_of_sync=out_of_sync),
    )
    members = (*world.state.map.members, n2, n3)
    tier_map = replace(world.state.map, version=9, members=members)
    world.commits = False
    world.tell(Applied(MapState(tier_map)))
    said = PingReceived("n2", "i", world.now, 9, tier_map.digest, leaving=False, fully_synced=True)
    world.tell(StopRequested())
    until = world.now + MAX_ELECTION_S + 0.1  # its NodeStopping is not committed
    while world.now < until:
        world.now += 0.1
        for node in ("n2", "n3"):
            world.tell(replace(said, node=node, at=world.now, fully_synced=False))
    world.tell(replace(said, at=world.now))
    world.tell(replace(said, node="n3", at=world.now, fully_synced=fully_synced, leaving=leaving))
    world.tick()
    assert bool(world.of(HandedOver)) is hands_over


@pytest.mark.parametrize(("others", "hands_over"), [(("n2", "n3"), True), (("n2",), False)])
def test_an_unplaced_member_is_waited_for_only_if_no_other_is_left(
    others: tuple[str, ...], hands_over: bool
) -> None:
    stopping = Member("n1", "a:1", stopping=True)
    members = [
        Member(node, "b:1", disk_excluded_version=5 if node == "n2" else 0) for node in others
    ]
    rebalancer = Rebalancer("n1")
    for member in members:
        rebalancer.record_sync_state(
            member.id, member.incarnation, 9, is_fully_synced=member.disk_counts_as_copy
        )
    tier_map = TierMap("c", 9, 9, (stopping, *members))
    assert bool(rebalancer.hand_over_proposals(tier_map, is_stopping=True)) is hands_over
