"""A node says that it can vote only while that is so."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.node.common.messages import ConsensusReport
from tiercluster.tiermap import ChangeVoters, MapState, VoterReady, apply
from tiercluster.tiermap.raft import ConsensusEvent, Healed, LearnerStatus, Sick, Stalled

from .coordinator_world import LEADS, LOST, CoordinatorUnderTest, join


def said(world: CoordinatorUnderTest) -> list[bool]:
    return [command.is_ready for command in world.of(VoterReady)]


@pytest.mark.parametrize(
    ("out", "back"), [(Sick("full"), Healed()), (Stalled(True), Stalled(False)), (LOST, LEADS)]
)
def test_a_voter_is_ready_while_its_raft_worker_works(
    out: ConsensusEvent[MapState], back: ConsensusEvent[MapState]
) -> None:
    world = CoordinatorUnderTest("n2", "n3")
    world.tell(out)
    world.commit(ChangeVoters(id="c", by="operator", node="n3"))
    assert said(world) == []
    world.tell(back)
    world.tell(out)
    assert said(world) == [True, False]


def test_a_voter_says_that_it_is_ready_only_after_the_learner() -> None:
    world = CoordinatorUnderTest()
    world.commit(join("n2"))
    world.commit(ChangeVoters(id="c", by="operator", node="n2", raft="n2:2"))
    assert said(world) == []
    since = world.state.map.version
    world.commit(VoterReady(id="r", by="n2", node="n2", incarnation="n2-t#1", since=since))
    assert [m.id for m in world.state.map.voters] == ["n1", "n2"]


def test_a_learner_is_ready_once_its_links_would_give_it_a_majority() -> None:
    voters = tuple((node, f"{node}:2") for node in ("n2", "n3", "n4"))
    world = CoordinatorUnderTest(
        "n3", "n4", state=apply(MapState(), replace(join("n2"), voters=voters))
    )
    world.commit(ChangeVoters(id="c", by="operator", node="n1", raft="n1:2"))
    since = world.state.map.version
    for reached, note in (
        (LearnerStatus(since - 1, ("n2", "n3")), "no Raft link between n1:2 and n2, n3, n4"),
        (LearnerStatus(since, problem="cannot listen"), "cannot listen"),
        (LearnerStatus(since, ("n2",)), "no Raft link between n1:2 and n3, n4"),
    ):
        world.tell(reached)
        assert (said(world), world.of(ConsensusReport)[-1].note) == ([], f"cannot vote yet: {note}")
    world.tell(LearnerStatus(since, ("n2", "n3")))
    assert said(world) == [True]
