"""Where a node hears of new maps while its own Raft worker is out, and how it stops."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import ANY

import pytest

from tests.harness.voters import with_voters_ready
from tests.unit.node.control.coordinator_world import (
    LEADS,
    LOST,
    SETTINGS,
    CoordinatorUnderTest,
    join,
    vote_out,
)
from tiercluster.node.common.messages import (
    ConsensusReport,
    HandOver,
    PingReceived,
    ShardStats,
    ShardStopped,
    StopServing,
    TierStats,
    UseMap,
    Withhold,
)
from tiercluster.node.control.actions import (
    Action,
    Finish,
    StopRequested,
    SubscribeToPeer,
    Unsubscribe,
    UseVoters,
)
from tiercluster.node.control.handovers import HAND_OVER_S
from tiercluster.node.control.quorum import QuorumStatus
from tiercluster.node.control.stopping import MAX_ELECTION_S, SILENT_SHARD_S
from tiercluster.node.store.progress import Progress
from tiercluster.tiermap import (
    Barrier,
    ChangeVoters,
    Drain,
    Drained,
    HandedOver,
    MapState,
    NodeJoined,
    NodeStopped,
    ReportUnreachable,
    Restore,
    Tier,
    apply,
)
from tiercluster.tiermap.raft import Applied, Healed, LeaderStatus, Sick, Stalled


def test_the_shard_gets_every_map_and_the_state_of_the_consensus() -> None:
    world = CoordinatorUnderTest("n2")
    assert world.of(UseMap)[-1].state == world.state
    world.tell(Sick("the disk of DATA/raft is full"))
    known = world.of(ConsensusReport)[-1]
    assert (known.voting, known.note) == (False, "the disk of DATA/raft is full")
    world.tell(Healed())
    assert world.of(ConsensusReport)[-1].voting


def test_while_its_raft_worker_is_out_a_node_follows_the_others() -> None:
    world = CoordinatorUnderTest("n2")
    world.other_actions.clear()
    world.tell(Sick("the disk of DATA/raft is full"))
    assert world.other_actions == [SubscribeToPeer(world.state)]
    behind, known = world.state, world.state.map.version
    world.commit(Barrier(id="b", by="n2"))
    world.commit(join("n3"))
    assert world.node.state.map.version > known
    world.tell(Applied(behind))  # of the Raft worker, which lags behind the feed
    assert world.node.state == world.state
    world.tell(Healed())
    assert world.other_actions[1:] == [Unsubscribe()]


def test_the_quorum_of_the_feed_is_ignored_once_the_raft_worker_is_back() -> None:
    """The Raft worker reports only changes, and the feed's last report may be late."""
    world = CoordinatorUnderTest("n2")
    world.tell(Sick("the disk of DATA/raft is full"))
    world.tell(LeaderStatus("n2", False, True, 5))
    world.tell(LeaderStatus(None, False, False, 0))  # the feed has lost its member
    assert not world.of(ConsensusReport)[-1].quorum
    world.tell(Healed())
    assert world.of(ConsensusReport)[-1].quorum
    world.tell(LeaderStatus(None, False, False, 0))
    assert world.of(ConsensusReport)[-1].quorum


def test_a_quorum_is_first_hand_only_if_the_node_s_own_raft_worker_reports_it() -> None:
    world = CoordinatorUnderTest("n2")
    assert world.of(ConsensusReport)[-1].is_first_hand
    world.tell(Sick("etcd cannot be used"))
    world.tell(LeaderStatus("etcd", False, True, 0))  # from the feed
    known = world.of(ConsensusReport)[-1]
    assert (known.quorum, known.is_first_hand) == (True, False)
    world.tell(Healed())
    assert world.of(ConsensusReport)[-1].is_first_hand


def hear_of_newer(world: CoordinatorUnderTest) -> None:
    version = world.state.map.version + 1
    world.tell(PingReceived("n2", "n2-t#1", world.now, version, "", False))


def followed(world: CoordinatorUnderTest) -> list[Action]:
    return [a for a in world.other_actions if isinstance(a, SubscribeToPeer | Unsubscribe)]


def test_a_voter_cut_off_from_the_leader_follows_a_member_with_a_newer_map() -> None:
    """n1 and n3 do not reach each other, and n3 leads: n2 reports maps that n1 never gets."""
    world = CoordinatorUnderTest("n2", "n3")
    world.tell(LOST)
    hear_of_newer(world)
    world.run(0.4)
    assert followed(world) == [], "an election may bring it"
    world.run(0.3)
    assert followed(world) == [SubscribeToPeer(world.state, "n2:1")]
    assert not world.of(ConsensusReport)[-1].voting, "nobody should follow this node"
    world.tell(LeaderStatus("n3", False, True, 0))  # of the feed
    assert world.of(ConsensusReport)[-1].quorum
    world.run(5)
    world.tell(LEADS)
    assert followed(world)[1:] == [Unsubscribe()]
    assert world.of(ConsensusReport)[-1].voting


def test_a_node_that_has_a_quorum_or_hears_of_nothing_newer_follows_nobody() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    hear_of_newer(world)  # on its way to us, too
    world.run(3)
    assert followed(world) == []
    world = CoordinatorUnderTest("n2", "n3")
    world.tell(LOST)  # we are in a minority, and so is the member that we hear
    world.run(3)
    assert followed(world) == []


def test_a_node_long_without_a_quorum_asks_known_members_for_a_newer_map() -> None:
    """The others now vote without it. They came back under new names, so it hears none of them."""
    world = CoordinatorUnderTest("n2", "n3")
    world.silent = {"n2", "n3"}
    world.tell(LOST)
    world.run(4)
    assert followed(world) == []
    world.run(2)
    assert followed(world) == [SubscribeToPeer(world.state, "n3:1")]
    assert world.of(ConsensusReport)[-1].voting, "it is in a minority, as far as anybody knows"
    world.tell(LeaderStatus("n3", False, True, 0))  # of the feed
    world.run(0.1)
    assert not world.of(ConsensusReport)[-1].voting


def test_a_voter_whose_raft_worker_hangs_follows_another_member_at_once() -> None:
    """It was the leader, so nobody has a newer map until its own proposals get out."""
    world = CoordinatorUnderTest("n2", "n3")
    world.tell(Stalled(True))
    assert not world.of(ConsensusReport)[-1].quorum
    assert [type(action) for action in followed(world)] == [SubscribeToPeer]
    world.tell(LeaderStatus("n3", False, True, 0))  # of the feed
    assert world.of(ConsensusReport)[-1].quorum
    world.run(2)
    world.tell(Stalled(False))
    assert followed(world)[1:] == [Unsubscribe()]
    assert world.of(ConsensusReport)[-1].quorum


def test_a_raft_worker_that_resumes_gets_the_proposals_even_before_it_has_a_quorum() -> None:
    """The member that this node follows may be stalled too, and follow this node in turn."""
    world = CoordinatorUnderTest("n2", "n3")
    world.tell(LOST)
    world.tell(Stalled(True))
    world.run(2)
    world.tell(Stalled(False))
    assert [type(action) for action in followed(world)] == [SubscribeToPeer, Unsubscribe]


def test_a_raft_worker_that_resumes_but_is_cut_off_stays_with_the_other_member() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.tell(LOST)
    world.tell(Stalled(True))
    hear_of_newer(world)
    world.run(1)
    world.tell(Stalled(False))
    assert [type(action) for action in followed(world)] == [SubscribeToPeer]


def test_a_raft_worker_that_goes_out_while_it_is_left_behind_is_waited_for() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.tell(LOST)
    hear_of_newer(world)
    world.run(1)
    world.tell(Sick("the disk of DATA/raft is full"))
    world.run(1)
    assert Unsubscribe() not in followed(world)
    world.tell(LEADS)
    world.tell(Healed())
    assert followed(world)[-1] == Unsubscribe()


def test_a_voter_that_never_had_a_map_asks_the_member_that_it_was_given() -> None:
    """Its disk is new, and the voters in its settings now vote with other members."""
    seeded, unseeded = (QuorumStatus("t", "", 0.0, seed) for seed in ("cluster:7701", ""))
    for now in (1.0, 5.1):  # a new cluster may take that long
        assert seeded.subscribe_if_behind(MapState(), now) == []
    assert SubscribeToPeer(MapState(), "cluster:7701") in seeded.subscribe_if_behind(
        MapState(), 5.7
    )
    assert [unseeded.subscribe_if_behind(MapState(), now) for now in (1.0, 5.1, 5.7, 60.0)] == [
        []
    ] * 4


def take_vote_of_n3(world: CoordinatorUnderTest) -> None:
    asked = apply(world.state, ChangeVoters(id="c", by="operator", node="n3"))
    world.state = with_voters_ready(asked)
    world.tell(Applied(world.state))


def test_a_node_can_follow_a_member_again_after_the_voters_changed() -> None:
    """It stops following to take part with the next voters, and does not hear their leader."""
    world = CoordinatorUnderTest("n2", "n3")
    world.tell(LOST)
    hear_of_newer(world)
    world.run(1)
    take_vote_of_n3(world)
    assert world.of(UseVoters)[-1] == UseVoters(world.state)
    hear_of_newer(world)
    world.run(1)
    assert followed(world)[1:] == [SubscribeToPeer(world.state, "n2:1")]


def test_a_sick_raft_worker_is_forgotten_when_the_voters_change() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.tell(Sick("the voters have changed; this node votes once it has caught up"))
    take_vote_of_n3(world)
    assert world.of(ConsensusReport)[-1].voting
    world.tell(LOST)
    hear_of_newer(world)
    world.run(1)
    assert followed(world)[-1] == SubscribeToPeer(world.state, "n2:1")


def test_lost_orders_are_sent_to_the_shard_again() -> None:
    world = CoordinatorUnderTest("n2")
    world.orders.clear()
    world.node.resend_essential_orders()
    world.run(0.05)
    assert {type(o) for o in world.orders} == {UseMap, Withhold, ConsensusReport}


def test_a_clean_stop_tells_the_cluster_after_the_shard_has_stopped() -> None:
    world = CoordinatorUnderTest("n2")
    world.fully_synced = {"n2"}
    world.tell(StopRequested())
    world.run(SETTINGS.stop_together_s + 0.1)
    assert world.of(StopServing)
    world.run(0.2)
    assert not world.of(NodeStopped)
    world.tell(ShardStopped())
    world.run(0.1)
    assert world.of(NodeStopped)
    assert [f.ok for f in world.of(Finish)] == [True]
    assert len(world.of(NodeJoined)) == 1, "it joined again while it stopped"


def test_a_stopping_node_reports_nobody_and_does_not_rejoin() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.run(2)
    world.tell(StopRequested())
    world.silent = {"n2"}
    world.run(1)
    assert not world.of(ReportUnreachable)
    vote_out(world, "t#1")
    world.run(2)
    assert len(world.of(NodeJoined)) == 1


def test_a_stop_finishes_without_a_quorum() -> None:
    world = CoordinatorUnderTest("n2")
    world.tell(LOST)
    world.commits = False
    world.tell(StopRequested())
    world.run(MAX_ELECTION_S + 0.1)
    world.tell(ShardStopped())
    world.run(0.9)
    assert not world.of(Finish)
    world.run(0.3)
    assert [f.ok for f in world.of(Finish)] == [True]


def test_a_shard_that_hangs_while_stopping_makes_the_stop_unclean() -> None:
    world = CoordinatorUnderTest()
    world.tell(StopRequested())
    world.run(SILENT_SHARD_S + 1.0)
    world.is_shard_silent = True
    world.run(SILENT_SHARD_S - 1.0)
    assert not world.of(Finish)
    world.run(1.5)
    assert [f.ok for f in world.of(Finish)] == [False]
    assert world.logged("shard_ended")


def test_an_order_to_stop_that_was_lost_is_sent_again() -> None:
    world = CoordinatorUnderTest()
    world.tell(StopRequested())
    world.orders.clear()
    world.node.resend_essential_orders()
    world.run(0.05)
    assert world.of(StopServing) == [StopServing(SETTINGS.stop_grace_s)]


@pytest.mark.parametrize(("others", "logged"), [((), []), (("n2", "n3"), [7])])
def test_a_node_that_leaves_its_cluster_with_last_copies_logs_it(
    others: tuple[str, ...], logged: list[int]
) -> None:
    world = CoordinatorUnderTest()
    for node in others:
        world.commit(join(node))
    tiers = (TierStats(0, 0, 0, 0, 0),) * 3
    world.tell(ShardStats(tiers, (("last_copies", 7),), ("closed",) * 3))
    world.tell(StopRequested())
    assert [facts["values"] for facts in world.logged("stops_with_last_copies")] == logged


def stopping_while_n2_lacks(*counts: int) -> CoordinatorUnderTest:
    """n2 reports each of these numbers of slots for two fifths of HAND_OVER_S."""
    world = CoordinatorUnderTest()
    for node in ("n2", "n3"):
        world.commit(join(node))
        world.others.append(node)
    world.tell(StopRequested())
    progress = Progress()
    for count in counts:
        progress.advance("slots", count)
        world.progress["n3"] = progress.steps
        world.lacking["n2"] = count
        world.run(0.4 * HAND_OVER_S)
    return world


@pytest.mark.slow
@pytest.mark.parametrize("left", [0, 10])
def test_a_hand_over_waits_for_parts_while_they_become_fewer(left: int) -> None:
    world = stopping_while_n2_lacks()
    world.fully_synced = {"n2", "n3"}
    for world.sole_parts in (40, 30, 20, 10):
        world.progress["n1"] = 40 - world.sole_parts
        world.run(0.4 * HAND_OVER_S)
    assert world.of(HandedOver) == world.of(StopServing) == []
    world.sole_parts = left
    world.run(0.7 * HAND_OVER_S)
    assert world.of(StopServing)
    assert bool(world.of(HandedOver)) is (not left)
    assert world.logged("others_may_lack_parts") == (
        [{"parts": left, "effect": ANY}] if left else []
    )


@pytest.mark.slow
def test_a_hand_over_goes_on_while_the_others_complete_slots() -> None:
    world = stopping_while_n2_lacks(300, 200, 100, 100)
    assert not world.of(StopServing)
    assert world.logged("waits_for_copies")[-1] == {"slots": {"n2": 100}}
    world.run(0.25 * HAND_OVER_S)
    assert world.of(StopServing) == [StopServing(SETTINGS.stop_grace_s)]
    assert world.logged("others_lack_copies") == [
        {"slots": {"n2": 100}, "quorum": True, "effect": ANY}
    ]


def test_a_node_that_has_just_joined_hands_over_before_it_is_told_of_the_quorum() -> None:
    world = CoordinatorUnderTest(leads=LOST, cold=None)
    world.commits = False
    world.run(2 * MAX_ELECTION_S)
    world.commits = True
    world.commit(replace(join("n1"), incarnation="t#1"))
    for node in ("n2", "n3"):
        world.commit(join(node))
        world.others.append(node)
    world.tell(StopRequested())
    world.run(0.5 * MAX_ELECTION_S)
    assert not world.of(StopServing)
    world.run(MAX_ELECTION_S)
    assert world.logged("others_lack_copies") == [{"slots": {}, "quorum": False, "effect": ANY}]


def test_an_abandoned_voter_yields_to_its_successor_however_it_learns_of_the_recovery() -> None:
    world = CoordinatorUnderTest("n2", cold=None)
    successor = apply(world.state, replace(join("n1"), address="elsewhere:7701"))
    recovered = replace(successor.map, version=10_005, recovery_version=10_001)
    world.tell(Applied(replace(successor, map=recovered)))
    assert "another n1 is now running at elsewhere:7701" in str(world.logged("superseded"))


@pytest.mark.slow
def test_slots_gained_and_lost_again_do_not_prolong_a_hand_over() -> None:
    assert stopping_while_n2_lacks(5, 6, 5).logged("others_lack_copies")


def drain_disk(world: CoordinatorUnderTest, node: str) -> None:
    member, cold = world.state.map.member(node), (Tier.COLD,)
    assert member is not None
    world.commit(Drain(id=f"drain {node}", by="op", node=node, tiers=cold, force=True))
    world.commit(Drained(id=node, by=node, node=node, tiers=cold, incarnation=member.incarnation))


@pytest.mark.slow
def test_a_hand_over_waits_for_as_long_as_a_member_that_lacks_copies_has_its_disk_drained() -> None:
    world = stopping_while_n2_lacks(700)
    drain_disk(world, "n2")
    world.run(1.5 * HAND_OVER_S)
    assert "tier restore n2/cold" in str(world.logged("waits_for_copies")[-1])
    world.commit(Restore(id="r", by="op", node="n2", tiers=(Tier.COLD,)))
    world.run(0.9 * HAND_OVER_S)
    assert not world.of(StopServing)
    world.run(0.2 * HAND_OVER_S)
    assert world.logged("others_lack_copies")


@pytest.mark.slow
def test_a_hand_over_does_not_wait_for_a_drained_disk_if_this_node_has_none() -> None:
    world = stopping_while_n2_lacks(700)
    for node in ("n1", "n2"):
        drain_disk(world, node)
    world.run(HAND_OVER_S)
    assert world.logged("others_lack_copies")


def test_a_shard_that_ends_by_itself_ends_the_node_with_an_error() -> None:
    world = CoordinatorUnderTest("n2")
    world.tell(ShardStopped("ZeroDivisionError: division by zero"))
    world.run(0.1)
    assert world.of(NodeStopped)
    assert [f.ok for f in world.of(Finish)] == [False]


def test_the_shard_is_told_of_a_stop_once_and_before_it_stops_serving() -> None:
    world = CoordinatorUnderTest("n2")
    world.fully_synced = {"n2"}
    for _ in range(2):
        world.tell(StopRequested())
    world.run(SETTINGS.stop_together_s + 0.1)
    kinds = [type(order) for order in world.orders if isinstance(order, HandOver | StopServing)]
    assert kinds == [HandOver, StopServing]


NIGHT_S = 8 * 3600.0


def test_a_sleep_while_the_shard_saves_does_not_make_the_shard_hung() -> None:
    world = CoordinatorUnderTest()
    world.tell(StopRequested())
    world.run(1.0)
    assert world.of(StopServing)
    world.now += NIGHT_S
    world.tick()
    assert not world.logged("shard_ended")


@pytest.mark.parametrize("has_quorum", [True, False])
def test_a_sleep_does_not_end_a_hand_over(has_quorum: bool) -> None:
    world = stopping_while_n2_lacks(300)
    if not has_quorum:
        world.tell(LOST)
    world.now += NIGHT_S
    world.run(1.0)
    assert not world.of(StopServing)


def test_a_sleep_does_not_end_the_wait_for_the_disk_before_a_join() -> None:
    world = CoordinatorUnderTest(cold=None)
    world.now += NIGHT_S
    world.run(1.0)
    assert not world.of(NodeJoined)
