"""Which member a map subscriber stays with, and how far it trusts that member."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import cbor2
import pytest

from tiercluster.cluster.protocol.messages import (
    Decided,
    Fields,
    Kind,
    MapUpdate,
    Propose,
    Reply,
    Report,
    Result,
    Status,
    Subscribe,
)
from tiercluster.node.control.map_subscription import (
    PROPOSAL_TIMEOUT_S,
    RENEW_INTERVAL_S,
    UPSTREAM_TIMEOUT_S,
    MapSubscriber,
)
from tiercluster.tiermap import (
    Barrier,
    Event,
    MapState,
    Member,
    NodeState,
    OutcomeCode,
    ReportUnreachable,
    TierMap,
    diff,
    encode_command,
    encode_delta,
    encode_event,
    encode_map,
)
from tiercluster.tiermap.raft import Applied, BarrierDone, LeaderStatus, Superseded

MEMBERS = (Member("n1", "127.0.0.1:1"), Member("n2", "127.0.0.1:2"), Member("n3", "127.0.0.1:3"))
OURS = TierMap("c", 50, 9, MEMBERS, cluster_id="n1#1")
NEWER = replace(OURS, version=51)
FOREIGN = replace(OURS, version=80, cluster_id="z#1")


class SubscriptionUnderTest:
    """n1, whose Raft worker is out, and its `MemberLink`."""

    def __init__(self, tier_map: TierMap = OURS, seed: str = "") -> None:
        self.delivered: list[Any] = []
        self.sent: list[tuple[int, Fields]] = []
        self.addresses: list[str | None] = []
        self.foreign: list[str] = []
        self.subscriber = MapSubscriber(
            "n1", seed, "", MapState(tier_map), self, self.delivered.append
        )
        self.now = self.connected_at = 100.0
        self.pass_by(0.0)
        self.now += 1.0

    def resolve(self, address: str) -> tuple[str, ...]:
        return tuple(member.address for member in MEMBERS)

    def connect(self, address: str | None) -> None:
        self.addresses.append(address)
        self.connected_at = self.now

    def send(self, kind: Kind, rid: int, fields: Fields) -> bool:
        self.sent.append((rid, fields))
        return True

    def report_foreign(self, address: str) -> None:
        self.foreign.append(address)

    def pass_by(self, seconds: float) -> None:
        self.now += seconds
        self.subscriber.tick(self.now)

    def receive(self, kind: Kind, fields: Result, rid: int = 0) -> None:
        self.subscriber.replies_received([Reply(kind, rid, 0, 0, Status.OK, fields)], self.now)

    def receive_map(self, tier_map: TierMap) -> None:
        self.receive(Kind.SUBSCRIBE, MapUpdate(0, encode_map(tier_map)))

    def receive_status(self, **status: object) -> None:
        self.receive(Kind.STATUS, Report(cbor2.dumps({"leader": "n3", **status})))

    def stays(self) -> bool:
        """Whether it still follows the member when its first time with it is over."""
        before = len(self.addresses)
        self.pass_by(self.connected_at + UPSTREAM_TIMEOUT_S + 0.1 - self.now)
        return len(self.addresses) == before

    def propose(self, frame: bytes) -> int | None:
        """The request's id, if the proposal was sent."""
        self.sent.clear()
        self.subscriber.propose(frame, self.now)
        return next((rid for rid, fields in self.sent if fields == Propose(frame)), None)

    def proposes(self) -> bool:
        return self.propose(encode_command(Barrier(id="barrier:t", by="n1"))) is not None


@pytest.fixture
def world() -> SubscriptionUnderTest:
    return SubscriptionUnderTest()


def test_a_subscriber_stays_with_a_voter_that_has_a_quorum(world: SubscriptionUnderTest) -> None:
    world.receive_map(NEWER)
    assert world.delivered == [Applied(MapState(NEWER))]
    world.receive_status(quorum=True, voting=True)
    assert world.delivered[1:] == [LeaderStatus("n3", False, True, 0)]
    assert world.stays()
    assert world.proposes()


@pytest.mark.parametrize("hears_quorum", [False, True])
def test_a_subscriber_leaves_a_member_without_a_first_hand_quorum(
    world: SubscriptionUnderTest, hears_quorum: bool
) -> None:
    """One in a minority keeps its old map, and two that do not vote may follow each other."""
    world.receive_map(OURS)
    world.receive_status(quorum=False, hears_quorum=hears_quorum)
    assert world.delivered == [LeaderStatus("n3", False, False, 0)]
    assert not world.stays()


def test_a_subscriber_leaves_a_member_of_another_cluster_and_believes_nothing_of_it(
    world: SubscriptionUnderTest,
) -> None:
    world.receive_map(FOREIGN)
    world.receive_status(quorum=True, voting=True)
    assert world.delivered == []
    assert not world.proposes()
    assert not world.stays()


def test_a_subscriber_leaves_a_member_that_has_no_map(world: SubscriptionUnderTest) -> None:
    world.receive_map(TierMap())
    world.receive_status(quorum=True, voting=True)
    assert not world.stays()


def test_a_subscriber_tries_every_address_of_its_seed() -> None:
    """The first of them may be this node itself, which has no map yet."""
    world = SubscriptionUnderTest(TierMap(), "cluster:7701")
    for _ in range(2):
        world.pass_by(UPSTREAM_TIMEOUT_S + 0.1)
    assert world.addresses == [member.address for member in MEMBERS]


@pytest.mark.parametrize("data", [b"", b"\x82\x01", cbor2.dumps([1]), cbor2.dumps(7)])
def test_an_invalid_status_is_ignored(world: SubscriptionUnderTest, data: bytes) -> None:
    world.receive_map(OURS)
    world.receive(Kind.STATUS, Report(data))
    assert world.delivered == []
    assert not world.stays()


def test_the_outcome_of_a_report_is_delivered_after_its_map(world: SubscriptionUnderTest) -> None:
    """A node that knew its report was decided but still saw the member UP would grant again."""
    out = replace(NEWER, members=(*MEMBERS[:2], replace(MEMBERS[2], state=NodeState.DOWN)))
    world.receive_map(OURS)
    report = ReportUnreachable(id="r1", by="n1", node="n3", incarnation="n3#1")
    for _ in range(2):  # each repetition of a command is answered
        rid = world.propose(encode_command(report))
        assert rid is not None
        world.receive(Kind.PROPOSE, Decided(OutcomeCode.DONE, "recorded", NEWER.version), rid)
    assert world.delivered == []
    world.receive_map(out)
    assert [t.state.map for t in world.delivered] == [out, out]
    assert [[o.command_id for o in t.state.outcomes] for t in world.delivered] == [[], ["r1"]]


def test_an_operators_barrier_has_an_outcome_and_its_own_is_done(
    world: SubscriptionUnderTest,
) -> None:
    """`tiercluster voter` waits by one for the new voters, through whichever member it reaches."""
    world.receive_map(OURS)
    world.delivered.clear()
    for id_ in ("cli-1", "barrier:t"):
        rid = world.propose(encode_command(Barrier(id=id_, by="n1")))
        assert rid is not None
        world.receive(Kind.PROPOSE, Decided(OutcomeCode.NOOP, "", OURS.version), rid)
    applied, done = world.delivered
    assert [o.command_id for o in applied.state.outcomes] == ["cli-1"]
    assert done == BarrierDone("t", ok=True)


def test_when_the_member_that_it_follows_is_silent_its_proposals_go_to_the_next(
    world: SubscriptionUnderTest,
) -> None:
    world.receive_map(OURS)
    world.receive_status(id="n2", quorum=True, voting=True)
    report = encode_command(ReportUnreachable(id="r1", by="n1", node="n2", incarnation="n2#1"))
    world.subscriber.suspected("n2", world.now)
    world.propose(report)
    world.pass_by(0.0)
    assert len(world.addresses) == 2
    world.sent.clear()
    for _ in range(2):
        world.receive_map(OURS)
    assert [fields for _, fields in world.sent] == [Propose(report)]


@pytest.mark.parametrize(("base", "asks_again"), [(49, False), (50, False), (51, True)])
def test_only_a_gap_in_the_versions_renews_the_subscription_at_once(
    world: SubscriptionUnderTest, base: int, asks_again: bool
) -> None:
    world.receive_map(OURS)
    world.subscriber.renew_if_due(True, True, world.now)
    change = diff(replace(OURS, version=base), replace(OURS, version=base + 1))
    world.receive(Kind.MAP_PUSH, MapUpdate(base, encode_delta(change)))
    world.subscriber.renew_if_due(True, False, world.now + RENEW_INTERVAL_S / 2)
    assert sum(isinstance(fields, Subscribe) for _, fields in world.sent) == 1 + asks_again


def test_a_proposal_is_not_repeated_while_the_member_has_it(world: SubscriptionUnderTest) -> None:
    world.receive_map(OURS)
    assert world.proposes()
    assert not world.proposes()
    world.receive_status(quorum=True, voting=True)
    world.pass_by(PROPOSAL_TIMEOUT_S + 0.1)
    assert world.proposes()


@pytest.mark.parametrize("base", [0, OURS.version], ids=["map", "change"])
def test_a_subscriber_is_superseded_when_most_voters_are_of_another_cluster(base: int) -> None:
    voters = tuple(replace(member, raft="r:1") for member in MEMBERS)
    world = SubscriptionUnderTest(replace(OURS, members=voters))
    change = encode_delta(diff(replace(FOREIGN, version=base), FOREIGN))
    update = MapUpdate(base, change if base else encode_map(FOREIGN))
    for delivered in ([], [Superseded(("n2", "n3"))]):
        world.delivered.clear()
        for _ in range(2):
            world.receive(Kind.SUBSCRIBE, update)
        assert world.delivered == 2 * delivered
        world.pass_by(UPSTREAM_TIMEOUT_S + 0.1)
    assert world.foreign == world.addresses[:2]


def test_a_cluster_with_another_name_supersedes_nobody() -> None:
    world = SubscriptionUnderTest(
        replace(OURS, members=tuple(replace(member, raft="r:1") for member in MEMBERS))
    )
    for _ in range(2):
        world.receive_map(replace(FOREIGN, cluster="another"))
        world.pass_by(UPSTREAM_TIMEOUT_S + 0.1)
    assert world.foreign == world.addresses[:2]
    assert not any(isinstance(event, Superseded) for event in world.delivered)


def test_a_map_is_never_delivered_without_its_events(world: SubscriptionUnderTest) -> None:
    """A new voter begins its log with the first state that names it."""
    known, new = (
        Event(version, 0.0, "n1", "subscriber", "voter", "", "op") for version in (50, 51)
    )
    events = encode_event(known), encode_event(new)
    world.receive(Kind.SUBSCRIBE, MapUpdate(0, encode_map(NEWER), events=events))
    states = [delivery.state for delivery in world.delivered if isinstance(delivery, Applied)]
    assert states == [MapState(NEWER, (new,))]
