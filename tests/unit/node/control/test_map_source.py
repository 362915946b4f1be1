"""A voter subscribes to another member while its Raft worker is out, and only then."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.node.control.map_source import Consensus
from tiercluster.tiermap import MapState, Member, TierMap

STATE = MapState(TierMap("c", 7, 3, (Member("n1", "a:1"), Member("n2", "a:2"))))
ALONE = MapState(TierMap("c", 7, 3, (Member("n1", "a:1"),)))


class Source:
    stalled_s = 3.0

    def __init__(self, name: str, log: list[str]) -> None:
        self.name, self.log = name, log

    def start(self) -> None:
        self.log.append(f"{self.name} starts")

    def propose(self, frame: bytes) -> bool:
        self.log.append(f"{self.name} proposes {frame.decode()}")
        return True

    def barrier(self, barrier_id: str) -> None:
        self.log.append(f"{self.name} barrier {barrier_id}")

    def stop(self, timeout_s: float = 2.0) -> None:
        self.log.append(f"{self.name} stops")

    def use_keys(self, keys: object) -> None:
        self.log.append(f"{self.name} uses {keys}")


class NoVote:
    """Every map takes this node's vote."""

    def fits(self, tier_map: TierMap) -> bool:
        return False

    def next(self, state: MapState, had_vote: bool) -> None: ...

    def use_map(self, tier_map: TierMap) -> None: ...

    def use_keys(self, keys: object) -> None: ...


class MapSourceUnderTest:
    def __init__(self, votes: bool = True) -> None:
        self.log: list[str] = []
        self.states: list[MapState] = []
        worker = Source("worker", self.log) if votes else None
        self.consensus = Consensus(worker, self._feed, NoVote(), "n1")
        self.consensus.start()

    def _feed(self, state: MapState, first: str) -> Source:
        self.states.append(state)
        return Source("feed", self.log)


def test_a_voter_proposes_through_its_raft_worker() -> None:
    world = MapSourceUnderTest()
    assert world.consensus.propose(b"x")
    world.consensus.barrier("t")
    world.consensus.stop()
    assert world.log == [
        "worker starts",
        "worker proposes x",
        "worker barrier t",
        "worker stops",
    ]


def test_while_its_raft_worker_is_out_a_voter_follows_from_the_state_it_has() -> None:
    world = MapSourceUnderTest()
    world.consensus.subscribe_to_peer(STATE)
    world.consensus.subscribe_to_peer(STATE)  # told twice
    assert world.consensus.propose(b"x")
    world.consensus.unsubscribe()
    world.consensus.unsubscribe()
    assert world.consensus.propose(b"y")
    assert world.states == [STATE]
    assert world.log == [
        "worker starts",
        "feed starts",
        "feed proposes x",
        "feed stops",
        "worker proposes y",
    ]


def test_before_a_map_names_others_there_is_nobody_to_follow() -> None:
    world = MapSourceUnderTest()
    for state in (MapState(), ALONE):
        world.consensus.subscribe_to_peer(state)
    assert world.log == ["worker starts"]


def test_one_other_member_in_the_map_is_enough_to_follow() -> None:
    world = MapSourceUnderTest()
    world.consensus.subscribe_to_peer(MapState(TierMap(members=STATE.map.members[1:2])))
    assert world.log == ["worker starts", "feed starts"]


def test_a_non_voter_has_no_raft_worker_to_return_to() -> None:
    world = MapSourceUnderTest(votes=False)
    world.consensus.unsubscribe()
    world.consensus.subscribe_to_peer(STATE)
    assert world.consensus.propose(b"x")
    world.consensus.stop()
    assert world.log == ["feed starts", "feed proposes x", "feed stops"]


def test_only_a_voter_has_a_raft_worker_that_can_hang() -> None:
    assert MapSourceUnderTest().consensus.stalled_s == 3.0
    assert MapSourceUnderTest(votes=False).consensus.stalled_s == 0.0


def test_without_a_map_a_voter_follows_only_a_given_address() -> None:
    world = MapSourceUnderTest()
    world.consensus.subscribe_to_peer(MapState())
    assert world.states == []
    world.consensus.subscribe_to_peer(MapState(), "cluster:7701")
    assert world.states == [MapState()]


def test_nobody_waits_for_the_last_raft_worker_when_the_voters_change() -> None:
    waited: list[float] = []
    last = Source("worker", [])
    last.has_vote, last.stop = True, waited.append
    consensus = Consensus(last, lambda *_: Source("feed", []), NoVote(), "n1")
    consensus.use_voters(MapState(TierMap("c", 7, 3, STATE.map.members, voters_since=7)))
    assert waited == [0.0]


class Votes(NoVote):
    """Each new set of voters gets a new Raft worker."""

    def __init__(self, log: list[str], has_vote: bool) -> None:
        self.log, self.has_vote = log, has_vote
        self.had_votes: list[bool] = []

    def fits(self, tier_map: TierMap) -> bool:
        return not tier_map.voters_since

    def next(self, state: MapState, had_vote: bool) -> Source:
        self.had_votes.append(had_vote)
        worker = Source("next", self.log)
        worker.has_vote = self.has_vote
        return worker


@pytest.mark.parametrize("is_forced_by_us", [False, True])
@pytest.mark.parametrize("has_vote", [False, True])
def test_a_non_voter_that_gets_a_raft_worker_subscribes_until_that_may_vote(
    has_vote: bool, is_forced_by_us: bool
) -> None:
    log: list[str] = []
    votes = Votes(log, has_vote)
    consensus = Consensus(None, lambda *_: Source("feed", log), votes, "n1")
    consensus.use_voters(STATE)
    assert log == []
    consensus.use_voters(MapState(replace(STATE.map, voters_since=7)), is_forced_by_us)
    consensus.propose(b"x")
    assert votes.had_votes == [is_forced_by_us]
    assert "next starts" in log
    assert log[-1] == ("next proposes x" if has_vote else "feed proposes x")
