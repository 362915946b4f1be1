"""Which member a follower stays with, and how far it trusts that member."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import cbor2
import pytest

from tiercluster.cluster.protocol.codec import decode_reply, decode_request, encode_reply
from tiercluster.cluster.protocol.messages import (
    Decided,
    Kind,
    MapUpdate,
    Propose,
    Reply,
    Report,
    Result,
    Status,
)
from tiercluster.codec import PROTOCOL
from tiercluster.node.control.following import SILENCE_S
from tiercluster.node.workers import map_follower
from tiercluster.node.workers.map_follower import MapFollower
from tiercluster.tiermap import (
    Barrier,
    MapState,
    Member,
    NodeState,
    OutcomeCode,
    ReportUnreachable,
    TierMap,
    diff,
    encode_command,
    encode_delta,
    encode_map,
)
from tiercluster.tiermap.raft import Applied, BarrierDone, LeaderStatus, Superseded

MEMBERS = (Member("n1", "127.0.0.1:1"), Member("n2", "127.0.0.1:2"), Member("n3", "127.0.0.1:3"))
OURS = TierMap("c", 50, 9, MEMBERS, founded="n1#1")
NEWER = replace(OURS, version=51)
FOREIGN = replace(OURS, version=80, founded="z#1")


class World:
    """n1, whose Raft worker is out, with its messages in and out; no thread, no network."""

    def __init__(self) -> None:
        self.told: list[Any] = []
        self.sent: list[list[bytes]] = []
        self.follower = MapFollower("n1", "", self.told.append, state=MapState(OURS))
        self.now = 100.0
        self.connect()

    def connect(self) -> None:
        self.follower._connect(self.now)
        assert self.follower._link is not None
        self.follower._link.close()
        self.follower._link = self  # type: ignore[assignment]
        self.arrived: list[list[bytes]] = []
        self.told.clear()

    address = "127.0.0.1:2"  # as a link

    def close(self) -> None:
        pass

    def send(self, frames: list[bytes]) -> bool:
        self.sent.append(frames)
        return True

    def receive(self, now: float) -> Reply | None:
        return decode_reply(self.arrived.pop(0)) if self.arrived else None

    def hear(self, kind: Kind, *said: Result) -> None:
        self.arrived += [encode_reply(Reply(kind, 1, 0, 0, Status.OK, one)) for one in said]
        self.follower._receive(self, self.now)  # type: ignore[arg-type]

    def hear_map(self, tier_map: TierMap) -> None:
        self.hear(Kind.SUBSCRIBE, MapUpdate(0, encode_map(tier_map)))

    def hear_status(self, **said: object) -> None:
        self.hear(Kind.STATUS, Report(cbor2.dumps({"leader": "n3", **said})))

    @property
    def stays(self) -> bool:
        """Whether the message shows that its sender is worth following."""
        return self.follower._upstream.leave_at != self.now + SILENCE_S

    def proposes(self) -> bool:
        before = len(self.sent)
        self.follower._send_proposal(encode_command(Barrier(id="barrier:t", by="n1")))
        kinds = [decode_request(frames).kind for frames in self.sent[before:]]
        return kinds == [Kind.PROPOSE]


@pytest.fixture
def world() -> Iterator[World]:
    world = World()
    yield world
    world.follower._context.destroy(0)


def test_it_stays_with_a_voter_that_has_a_quorum(world: World) -> None:
    world.hear_map(NEWER)
    assert world.told == [Applied(MapState(NEWER))]
    world.hear_status(quorum=True, voting=True)
    assert world.told[1:] == [LeaderStatus("n3", False, True, 0)]
    assert world.stays
    assert world.proposes()


@pytest.mark.parametrize("hears_quorum", [False, True])
def test_it_leaves_a_member_that_may_not_know_what_is_decided(
    world: World, hears_quorum: bool
) -> None:
    """One in a minority keeps its old map, and two that do not vote may follow each other."""
    world.hear_map(OURS)
    world.hear_status(quorum=False, hears_quorum=hears_quorum)
    assert not world.stays
    assert world.told == [LeaderStatus("n3", False, False, 0)]


def test_it_leaves_a_member_of_another_cluster_and_believes_nothing_of_it(world: World) -> None:
    world.hear_map(FOREIGN)
    world.hear_status(quorum=True, voting=True)
    assert world.told == []
    assert not world.stays
    assert not world.proposes()


def test_it_leaves_a_member_that_has_no_map(world: World) -> None:
    world.hear_map(TierMap())
    world.hear_status(quorum=True, voting=True)
    assert not world.stays


def test_it_asks_everybody_to_whom_one_name_leads(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first of them may be this node itself, which has no map yet."""
    leads_to = ("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3")
    monkeypatch.setattr(map_follower.NAMES, "endpoints", lambda _: leads_to)
    follower, asked = MapFollower("n4", "cluster:7701", lambda _: None), list[str]()
    for now in range(3):
        follower._connect(now)
        assert follower._link is not None
        asked.append(follower._link.address)
    follower._hang_up()
    follower._context.term()
    assert asked == list(leads_to)


@pytest.mark.parametrize("data", [b"", b"\x82\x01", cbor2.dumps([1]), cbor2.dumps(7)])
def test_an_invalid_status_is_ignored(world: World, data: bytes) -> None:
    world.hear_map(OURS)
    world.hear(Kind.STATUS, Report(data))
    assert world.told == []
    assert not world.stays


def test_a_member_of_another_version_is_named_and_left(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    world.arrived.append([cbor2.dumps([PROTOCOL + 1, "whatever"])])
    world.follower._receive(world, world.now)  # type: ignore[arg-type]
    assert "speaks protocol 2, this node 1: upgrade this node" in caplog.text
    assert not world.stays


def test_cut_off_from_the_member_that_it_follows_it_hears_and_says_nothing(world: World) -> None:
    world.hear_map(OURS)
    world.told.clear()
    sent = len(world.sent)
    world.follower.cut_off(float("inf"))
    world.hear_status(quorum=True, voting=True)
    world.follower._renew(world.now)
    assert (world.told, world.sent[sent:]) == ([], [])
    world.follower.cut_off(0.0)
    world.hear_status(quorum=True, voting=True)
    assert world.stays


def test_what_became_of_a_report_is_told_after_the_map_that_it_made(world: World) -> None:
    """A node that knew its report was decided but still saw the member UP would grant again."""
    out = replace(NEWER, members=(*MEMBERS[:2], replace(MEMBERS[2], state=NodeState.DOWN)))
    world.hear_map(OURS)
    world.told.clear()
    report = ReportUnreachable(id="r1", by="n1", node="n3", incarnation="n3#1")
    world.follower._send_proposal(encode_command(report))
    rid = decode_request(world.sent[-1]).rid
    world.follower._pass_on(world.follower._waiting[rid])  # again, under the same id
    again = decode_request(world.sent[-1]).rid
    assert again != rid
    decided = Decided(OutcomeCode.DONE, "recorded", NEWER.version)
    for asked in (rid, again):
        world.arrived.append(encode_reply(Reply(Kind.PROPOSE, asked, 0, 0, Status.OK, decided)))
    world.follower._receive(world, world.now)  # type: ignore[arg-type]
    assert world.told == []
    world.hear_map(out)
    assert [t.state.map for t in world.told] == [out, out]
    assert [[o.command_id for o in t.state.outcomes] for t in world.told] == [[], ["r1"]]


def test_an_operators_barrier_has_an_outcome_and_its_own_is_done(world: World) -> None:
    """`tiercluster voter` waits by one for the new voters, through whichever member it reaches."""
    world.hear_map(OURS)
    world.told.clear()
    for id_ in ("cli-1", "barrier:t"):
        world.follower._send_proposal(encode_command(Barrier(id=id_, by="n1")))
        rid = decode_request(world.sent[-1]).rid
        decided = Decided(OutcomeCode.NOOP, "", OURS.version)
        world.arrived.append(encode_reply(Reply(Kind.PROPOSE, rid, 0, 0, Status.OK, decided)))
        world.follower._receive(world, world.now)  # type: ignore[arg-type]
    applied, done = world.told
    assert [o.command_id for o in applied.state.outcomes] == ["cli-1"]
    assert done == BarrierDone("t", ok=True)


def test_a_report_about_the_member_that_it_follows_goes_to_the_next(world: World) -> None:
    world.hear_map(OURS)
    world.hear_status(id="n2", quorum=True, voting=True)
    report = encode_command(ReportUnreachable(id="r1", by="n1", node="n2", incarnation="n2#1"))
    world.follower._send_proposal(report)
    assert world.follower._upstream.leave_at < 0
    world.connect()
    world.sent.clear()
    for _ in range(2):
        world.hear_map(OURS)
    assert [decode_request(frames).fields for frames in world.sent] == [Propose(report)]


@pytest.mark.parametrize(("base", "asks_again"), [(49, False), (50, False), (51, True)])
def test_only_a_gap_makes_it_ask_again_at_once(world: World, base: int, asks_again: bool) -> None:
    world.hear_map(OURS)
    world.follower._renew(world.now)
    change = diff(replace(OURS, version=base), replace(OURS, version=base + 1))
    world.hear(Kind.MAP_PUSH, MapUpdate(base, encode_delta(change)))
    assert (world.follower._renewed < world.now) is asks_again


def test_a_proposal_is_not_repeated_while_the_member_has_it(world: World) -> None:
    world.hear_map(OURS)
    assert world.proposes()
    assert not world.proposes()
    world.follower._expire(float("inf"))
    assert world.proposes()


@pytest.mark.parametrize("base", [0, OURS.version], ids=["map", "change"])
def test_it_says_when_most_voters_belong_to_another_cluster(world: World, base: int) -> None:
    voters = tuple(replace(member, raft="r:1") for member in MEMBERS)
    world.follower._followed.use_map(replace(OURS, members=voters))
    change = encode_delta(diff(replace(FOREIGN, version=base), FOREIGN))
    update = MapUpdate(base, change if base else encode_map(FOREIGN))
    for address, told in (("127.0.0.1:2", []), ("127.0.0.1:3", [Superseded(("n2", "n3"))])):
        world.address = address
        world.told.clear()
        world.hear(Kind.SUBSCRIBE, update)
        assert world.told == told
