"""The autopilots of all members against the real state machine."""

from __future__ import annotations

from dataclasses import replace
from itertools import count, groupby

import pytest

from tests.harness.voters import with_voters_ready
from tiercluster.cluster.protocol.node_status import NodeStatus
from tiercluster.node.control.autopilot import MAX_BACKOFF_FACTOR, Autopilot
from tiercluster.node.monitoring.health.findings import findings
from tiercluster.node.monitoring.health.view import View
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    AbandonStep,
    ChangeVoters,
    Command,
    MapState,
    Member,
    NodeState,
    OfferVote,
    RecoverVoters,
    TierMap,
    apply,
)

STABLE_S = NodeSettings().stable_s
OBSTACLE = "cannot vote yet: no Raft link"


class Cluster:
    """``places``: ZONE/HOST of n1, n2 and so on. ``walled_in``: their Raft ports are blocked."""

    def __init__(self, places: str = "/a /b /c", voters: int = 1, ids: str = "") -> None:
        names = ids.split() or [f"n{i + 1}" for i in range(len(places.split()))]
        members = []
        for i, (node, place) in enumerate(zip(names, places.split(), strict=True)):
            zone, host = place.split("/")
            raft = f"{node}:2" if i < voters else ""
            members.append(Member(node, f"{node}:1", raft, incarnation=node, host=host, zone=zone))
        self.state = MapState(TierMap("c", 7, 7, tuple(members), voters_since=1))
        self.pilots = {n: Autopilot(NodeSettings(id=n, raft=f"{n}:2")) for n in names}
        self.walled_in: set[str] = set()
        self.now, self._ids = 0.0, count()
        self.offers: list[float] = []
        self._counts = [voters]

    @property
    def voters(self) -> str:
        return " ".join(m.id for m in self.state.map.voters)

    @property
    def counts(self) -> list[int]:
        """The numbers of voters that there have been."""
        return [number for number, _ in groupby(self._counts)]

    def commit(self, command: Command) -> None:
        self.state = apply(self.state, replace(command, id=str(next(self._ids))))

    def change(self, node: str, **fields: object) -> None:
        tier_map = self.state.map
        members = (replace(m, **fields) if m.id == node else m for m in tier_map.members)  # type: ignore[arg-type]
        self.state = MapState(replace(tier_map, members=tuple(members)))

    def run(self, seconds: float, until_voters: int = 0) -> None:
        end = self.now + seconds
        while self.now < end and self._counts[-1] != until_voters:
            self.now += 0.5
            self.state = with_voters_ready(self.state, but=self.walled_in)
            self._counts.append(len(self.state.map.voters))
            for member in self.state.map.up:
                obstacle = OBSTACLE if member.id in self.walled_in else None
                for proposal in self.pilots[member.id].proposals(
                    self.state.map, obstacle, self.now
                ):
                    self.offers += [self.now] * isinstance(proposal.command, OfferVote)
                    self.commit(proposal.command)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("cluster", "voters"),
    [
        (Cluster(), "n1 n2 n3"),
        (Cluster(voters=2), "n1 n2 n3"),
        (Cluster("/ / /"), "n1 n2 n3"),
        (Cluster("/a /b /c /d /e"), "n1 n2 n3"),
        (Cluster("/a /a /b /b /c"), "n1 n3 n5"),
        (Cluster("x/a x/b y/c y/d z/e"), "n1 n3 n5"),
        (Cluster("/a /b"), "n1"),
        (Cluster("/a /a /a"), "n1"),
        (Cluster("/a /b /b"), "n1"),
        (Cluster("/a /b /c /d", voters=3), "n1 n2 n3"),
    ],
)
def test_three_machines_get_three_voters_and_fewer_get_none(cluster: Cluster, voters: str) -> None:
    cluster.run(3 * STABLE_S)
    assert cluster.voters == voters
    assert not cluster.state.map.voter_change.since


def test_only_the_first_shard_of_a_machine_gets_a_vote() -> None:
    cluster = Cluster("/a /b /b /c", ids="n1 n2 n2.1 n3")
    cluster.change("n2", state=NodeState.DOWN)
    cluster.run(3 * STABLE_S)
    assert cluster.counts == [1]


def test_a_member_that_keeps_restarting_gets_no_vote_and_nor_does_the_other() -> None:
    cluster = Cluster()
    for start in range(10):
        cluster.change("n3", incarnation=f"n3#{start}")
        cluster.run(STABLE_S - 1)
    assert cluster.counts == [1]


@pytest.mark.slow
@pytest.mark.parametrize("node", ["n2", "n3"])
def test_there_are_never_two_voters_while_one_candidate_cannot_vote(node: str) -> None:
    cluster = Cluster()
    cluster.walled_in = {node}
    cluster.run(400 * STABLE_S)
    assert cluster.counts == [1]
    assert (
        MAX_BACKOFF_FACTOR
        <= (cluster.offers[-1] - cluster.offers[-2]) / STABLE_S
        < MAX_BACKOFF_FACTOR + 4
    )
    statuses = {
        n: NodeStatus(note=pilot.obstacle or "", cannot_vote_yet=bool(pilot.obstacle))
        for n, pilot in cluster.pilots.items()
    }
    texts = [finding.text for finding in findings(View(cluster.state.map, statuses))]
    assert any(f"single point of failure; {node} {OBSTACLE}" in text for text in texts)
    cluster.walled_in = set()
    cluster.run((MAX_BACKOFF_FACTOR + 4) * STABLE_S)
    assert cluster.counts == [1, 2, 3]


@pytest.mark.parametrize(("dies", "within_s"), [(True, 2.0), (False, 2 * STABLE_S + 2)])
def test_the_second_vote_is_taken_back_if_no_third_follows(dies: bool, within_s: float) -> None:
    cluster = Cluster()
    cluster.run(3 * STABLE_S, until_voters=2)
    (third,) = (m.id for m in cluster.state.map.members if not m.votes)
    cluster.walled_in = {third}
    if dies:
        cluster.change(third, state=NodeState.DOWN)
    cluster.run(within_s)
    assert cluster.voters == "n1"
    cluster.run(20 * STABLE_S)
    assert cluster.counts == [1, 2, 1]


def test_a_vote_that_an_operator_has_confirmed_is_not_taken_back() -> None:
    cluster = Cluster()
    cluster.run(3 * STABLE_S, until_voters=2)
    second = cluster.state.map.autopilot.second
    cluster.walled_in = {"n2", "n3"} - {second}
    cluster.commit(ChangeVoters(id="", by="op", node=second, raft="a:2"))
    cluster.run(20 * STABLE_S)
    assert cluster.voters == f"n1 {second}"


@pytest.mark.parametrize("after_s", [0, STABLE_S + 0.5, STABLE_S + 1, 3 * STABLE_S])
@pytest.mark.parametrize("node", ["n2", "n3"])
def test_another_member_votes_in_place_of_a_removed_voter(node: str, after_s: float) -> None:
    cluster = Cluster("/a /b /c /d")
    cluster.run(after_s)
    cluster.commit(ChangeVoters(id="", by="op", node=node))
    cluster.run(20 * STABLE_S)
    assert set(cluster.voters.split()) == {"n1", "n2", "n3", "n4"} - {node}


def test_recovered_voters_are_left_to_the_operator() -> None:
    cluster = Cluster(voters=3)
    survivors = ("n1", "n2", "n3")
    cluster.commit(
        RecoverVoters(id="", by="op", node="n1", raft="a:2", known_version=7, survivors=survivors)
    )
    cluster.run(20 * STABLE_S)
    assert cluster.voters == "n1"
    cluster.commit(ChangeVoters(id="", by="op", node="n2", raft="n2:2"))
    cluster.run(3 * STABLE_S)
    assert cluster.voters == "n1 n2 n3"


def test_an_operator_who_adds_the_node_on_trial_gets_a_real_vote_and_then_a_third() -> None:
    cluster = Cluster()
    cluster.run(STABLE_S + 0.5)
    trial = cluster.state.map.voter_change
    cluster.commit(ChangeVoters(id="", by="op", node=trial.learner, raft=trial.raft))
    cluster.commit(AbandonStep(id="", by="n1", since=trial.since))  # late
    cluster.run(STABLE_S - 1)
    assert cluster.voters == f"n1 {trial.learner}"
    cluster.run(STABLE_S)
    assert cluster.voters == "n1 n2 n3"


@pytest.mark.parametrize(
    ("places", "voters"), [("/a /b /c", "n1"), ("x/a y/b x/c x/d", "n1 n3 n4")]
)
def test_a_member_that_declines_gets_no_vote_and_is_not_waited_for(
    places: str, voters: str
) -> None:
    cluster = Cluster(places)
    cluster.change("n2", declines_vote=True)
    cluster.run(20 * STABLE_S)
    assert cluster.voters == voters
    found = findings(View(cluster.state.map, {}))
    assert not any(
        "being added" in finding.text or "replace n4 n2" in finding.advice for finding in found
    )
