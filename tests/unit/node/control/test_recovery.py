"""One node recovers the voters by its own word, and the others learn of it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.cluster.protocol.messages import Status
from tiercluster.node.common.messages import (
    AdminAnswer,
    ConsensusReport,
    SplitBrainDetected,
    SplitBrainLost,
    Withhold,
)
from tiercluster.node.control.actions import SubscribeToPeer, Unsubscribe, UseVoters
from tiercluster.node.control.coordinator import SKIP_CHECKS_S
from tiercluster.node.control.quorum import LONG_QUORUM_LOSS_S, VOTER_MISMATCH_GRACE_S
from tiercluster.tiermap import RecoverVoters, ResolveSplitBrain, apply
from tiercluster.tiermap.raft import Applied, RaftCounters

from .coordinator_world import LOST, CoordinatorUnderTest, ask


def recovery(world: CoordinatorUnderTest, node: str) -> RecoverVoters:
    command = RecoverVoters(
        id="r", by="op", node=node, raft="r:1", known_version=world.state.map.version
    )
    return replace(command, survivors=("n1", "n2"))


@pytest.mark.parametrize(
    ("node", "lost_s", "status"),
    [
        ("n1", LONG_QUORUM_LOSS_S + 0.1, Status.OK),
        ("n1", LONG_QUORUM_LOSS_S - 0.1, Status.REFUSED),
        ("n2", LONG_QUORUM_LOSS_S + 0.1, Status.REFUSED),
    ],
)
def test_a_node_makes_itself_the_only_voter_once_its_quorum_is_long_gone(
    node: str, lost_s: float, status: Status
) -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.commits = False
    world.tell(LOST)
    world.run(lost_s)
    ask(world, recovery(world, node))
    world.run(1)
    assert [answer.status for answer in world.of(AdminAnswer)] == [status]
    assert (UseVoters(world.node.state, is_forced_by_us=True) in world.other_actions) == (
        status is Status.OK
    )
    assert not world.of(RecoverVoters), "no log may commit it later"


def test_a_node_that_hears_of_a_recovery_serves_nothing_until_it_has_that_map() -> None:
    """Even though its Raft worker has a quorum: the lost voters have come back."""
    world = CoordinatorUnderTest("n2", "n3")
    world.other_actions.clear()
    after = apply(world.state, recovery(world, "n2"))
    for _ in range(2):
        world.tell(SplitBrainLost("n2:1", after.map.version))
    assert world.other_actions == [SubscribeToPeer(world.state, "n2:1", replaces_current=True)]
    assert not world.of(Withhold)[-1].ready
    world.state = after
    world.tell(Applied(after))
    assert world.other_actions[1:] == [UseVoters(after), Unsubscribe()]
    assert world.of(Withhold)[-1].ready


def test_a_node_that_detects_a_split_brain_resolves_it_once_and_joins_again() -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.commit(recovery(world, "n1"))
    before = world.state.map
    for _ in range(2):
        world.tell(SplitBrainDetected(before.recovery_version, before.version + 50))
        world.run(2)
    assert len(world.of(ResolveSplitBrain)) == 1
    assert world.state.map.recovery_version > before.version + 50
    assert [m.incarnation for m in world.state.map.serving] == ["t#2"]


@pytest.mark.parametrize(("behind", "voters"), [(0, ("n1", "n2")), (1, ("n1",))])
def test_a_raft_worker_that_goes_on_counting_other_voters_than_the_map_is_reported(
    behind: int, voters: tuple[str, ...]
) -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.commit(recovery(world, "n1"))
    group = world.state.map.voters_since
    world.tell(RaftCounters(group=group - behind, voters=voters))
    world.run(VOTER_MISMATCH_GRACE_S - 0.5)
    assert not world.of(ConsensusReport)[-1].other_voters
    world.run(1 + SKIP_CHECKS_S)
    assert world.of(ConsensusReport)[-1].other_voters.startswith(", ".join(voters))
    world.tell(RaftCounters(group=group, voters=("n1",)))
    world.run(SKIP_CHECKS_S + 0.5)
    assert not world.of(ConsensusReport)[-1].other_voters
