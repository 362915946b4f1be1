"""A session: which replies complete a call for the map, and the deadline that a request carries."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast
from unittest import mock

import pytest

from tiercluster.cluster.net.sockets import new_context
from tiercluster.cluster.protocol.codec import encode_reply
from tiercluster.cluster.protocol.messages import (
    Kind,
    MapUpdate,
    Refusal,
    Reply,
    Request,
    Status,
    Welcome,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.operations import MapOp
from tiercluster.cluster.session.outages import PROBE_EVERY_S
from tiercluster.cluster.session.session import Session
from tiercluster.errors import NoQuorum, Unavailable
from tiercluster.operations.operations import Incr, IncrOp
from tiercluster.tiermap import Member, TierMap, encode_map

from .fake_connection import FakeConnection

MEMBERS = (Member("n1", "a:1", incarnation="x#1"),)
OLD, NEW = TierMap("c", 5, 5, MEMBERS), TierMap("c", 6, 5, MEMBERS)


def connected(router: Router, *links: FakeConnection) -> Session:
    session = Session(cast(Any, None), [link.address for link in links], None, router)
    session.members.links = {link.address: cast(Any, link) for link in links}
    return session


def deliver(session: Session, link: FakeConnection, reply: Reply, now: float) -> None:
    link.arrive(encode_reply(reply))
    session.pump(now)


def sent(link: FakeConnection, kind: Kind) -> list[Request]:
    return [request for request in link.sent if request.kind is kind]


def incr() -> IncrOp:
    return IncrOp(Incr(b"\0k", 1, None, None))


def test_a_reply_to_an_earlier_request_does_not_complete_a_map_call() -> None:
    """The member may have applied a newer map since it answered."""
    link = FakeConnection("n1", "a:1")
    session = connected(Router(OLD), link)
    link.offset_ms = None
    session.members.maintain(cast(Any, link), 9.0)
    link.offset_ms = 0.0
    attempt = session.begin(MapOp(), 10.0, 15.0)
    greeted, asked = link.sent
    assert (greeted.kind, asked.kind) == (Kind.HELLO, Kind.SUBSCRIBE)

    late = Welcome("n1", "x#1", encode_map(OLD))
    deliver(session, link, Reply(Kind.HELLO, greeted.rid, 5, 0, Status.OK, late), 10.1)
    assert not attempt.is_done
    answer = Reply(Kind.SUBSCRIBE, asked.rid, 6, 0, Status.OK, MapUpdate(0, encode_map(NEW)))
    deliver(session, link, answer, 10.2)
    assert attempt.is_done
    router = attempt.operation.router
    assert router is not None
    assert router.version == 6
    session.end(attempt)


def test_a_member_that_had_no_map_when_it_was_greeted_is_greeted_again() -> None:
    """A cluster is recreated at its old addresses. Its members listen before they have agreed on
    their first map, whose version is far below the one that this client knows."""
    link = FakeConnection("n1", "a:1")
    session = connected(Router(OLD), link)
    link.offset_ms = None
    session.pump(9.0)
    link.offset_ms = 0.0

    def welcome(tier_map: TierMap, now: float) -> None:
        rid, fields = sent(link, Kind.HELLO)[-1].rid, Welcome("n1", "z#1", encode_map(tier_map))
        deliver(session, link, Reply(Kind.HELLO, rid, tier_map.version, 0, Status.OK, fields), now)

    welcome(TierMap(), 9.1)
    session.pump(9.5)
    recreated = TierMap("c", 1, 1, MEMBERS, cluster_id="z#1")
    welcome(recreated, 9.6)
    assert session.feed.router is not None
    assert session.feed.router.tier_map == recreated
    session.pump(10.5)
    assert len(sent(link, Kind.HELLO)) == 2


@pytest.mark.parametrize(
    ("joined", "answering", "is_taken"),
    [
        ("new#1", "new#1", True),
        ("earlier#1", "new", False),  # it is still reading its log
        (MEMBERS[0].incarnation, MEMBERS[0].incarnation, False),  # it lags
    ],
)
def test_an_older_map_is_taken_only_from_a_new_process_that_has_joined_it(
    joined: str, answering: str, is_taken: bool
) -> None:
    """The only node was put back from a copy of its directory."""
    link, n1 = FakeConnection("n1", "a:1"), MEMBERS[0]
    session = connected(Router(replace(OLD, members=(n1,))), link)
    older = replace(OLD, version=2, members=(replace(n1, incarnation=joined),))
    deliver(session, link, Reply(Kind.GET, 99, 2, 0, Status.RETRY, Refusal("behind")), 9.0)
    welcome = Welcome("n1", answering, encode_map(older))
    rid = sent(link, Kind.HELLO)[-1].rid
    deliver(session, link, Reply(Kind.HELLO, rid, 2, 0, Status.OK, welcome), 9.1)
    assert session.feed.version == (2 if is_taken else OLD.version)


def test_a_retry_keeps_the_deadline_of_the_request_that_it_repeats() -> None:
    """A client that was stopped for two seconds reads an answer late and takes the node's clock to
    be two seconds behind. The node forgets the write at that early deadline; a retry that told the
    true one would be counted again."""
    link = FakeConnection("n1", "a:1")
    session = connected(Router(OLD), link)
    link.offset_ms = -2000.0
    attempt = session.begin(incr(), 10.0, 15.0)
    link.offset_ms, link.epoch = 0.0, 2
    session.pump(13.5)
    first, retry = sent(link, Kind.INCR)
    assert (first.rid, retry.rid, retry.retry) == (first.rid, first.rid, True)
    assert retry.deadline_ms == first.deadline_ms == 13_000
    session.end(attempt)


def test_a_call_that_was_given_up_before_it_was_sent_is_not_sent() -> None:
    """Its task was cancelled in the very turn of the loop in which it began."""
    link = FakeConnection("n1", "a:1")
    session = connected(Router(OLD), link)
    session.pump(10.0)  # the next pump steps only the calls that are new
    link.sent.clear()
    session.end(session.begin(incr(), 10.0, 11.0, pumps=False))
    session.pump(10.01)
    assert not link.sent


@pytest.mark.parametrize("status", [Status.RETRY, Status.FENCED])
def test_while_a_member_refuses_calls_the_others_are_asked_for_the_map(status: Status) -> None:
    """It is cut off from them, so its own map stays the one in which it owns the key."""
    members = tuple(Member(f"n{i}", f"a:{i}", incarnation="x#1") for i in (1, 2, 3))
    router = Router(TierMap("c", 5, 5, members))
    links = {member.id: FakeConnection(member.id, member.address) for member in members}
    owner = links.pop(router.owner_of(b"\0k") or "")
    session = connected(router, owner, *links.values())  # it follows the map at the first
    for now, asked in ((10.0, 1), (10.01, 1), (11.0, 2)):
        attempt = session.begin(incr(), now, 15.0)
        refusal = Reply(Kind.INCR, owner.sent[-1].rid, 5, 0, status, Refusal("no quorum"))
        deliver(session, owner, refusal, now)
        session.end(attempt)
        kinds = [request.kind for link in links.values() for request in link.sent]
        assert kinds == [Kind.SUBSCRIBE] * asked


def test_no_call_inherits_the_turn_to_wait_for_an_absent_member() -> None:
    """Python gives the address of a call that has ended to a later one."""
    link = FakeConnection("n1", "a:1")
    link.is_up = link.is_ready = False
    session = connected(Router(OLD), link)

    def waits(now: float) -> bool:
        attempt = session.begin(incr(), now, now + 1.0)
        session.end(attempt)
        return not attempt.is_done

    in_vain = session.begin(incr(), 10.0, 11.0)
    session.pump(11.0)
    session.end(in_vain)
    assert [waits(11.0 + PROBE_EVERY_S) for _ in range(20)] == [True] + [False] * 19


def of_large_hosts(zones: str) -> Router:
    """Three hosts of twelve shards each, in these zones."""
    members = (
        Member(f"n{host}.{port}", f"127.0.0.{host}:{port}", host=f"h{host}", zone=zone)
        for host, zone in enumerate(zones, 1)
        for port in range(10, 22)
    )
    return Router(TierMap("c", 5, 5, tuple(members)))


@pytest.mark.parametrize("zones", ["abc", "aaa"])
def test_the_search_for_a_live_member_reaches_all_hosts_and_the_seeds(zones: str) -> None:
    """A whole host may be dead, or the whole cluster may be back at other addresses."""
    context = new_context()
    session = Session(context, ("127.0.0.4:10",), None, of_large_hosts(zones))
    with mock.patch("zmq.Socket.connect"):
        session.members.open_more()
    hosts = {link.address.partition(":")[0] for link in session.members}
    session.members.close()
    context.term()
    assert hosts == {"127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.4"}


@pytest.mark.parametrize(("is_lost", "hosts"), [(False, set()), (True, {"n2", "n3"})])
def test_a_client_that_follows_a_minority_asks_the_other_hosts_for_the_map(
    is_lost: bool, hosts: set[str]
) -> None:
    """Its map stays the old one, although the majority may have taken its keys over."""
    router = of_large_hosts("abc")
    followed, *others = (FakeConnection(m.id, m.address) for m in router.members)
    session = connected(router, followed, *others)
    update = MapUpdate(0, encode_map(router.tier_map), is_lost)
    for now in (10.0, 20.0, 30.0):
        session.pump(now)
        rid = sent(followed, Kind.SUBSCRIBE)[-1].rid
        deliver(session, followed, Reply(Kind.SUBSCRIBE, rid, 5, 0, Status.OK, update), now)
    assert {link.node[:2] for link in others if link.sent} - {"n1"} == hosts


def owner_and_other() -> tuple[Session, FakeConnection, FakeConnection]:
    members = tuple(Member(f"n{i}", f"a:{i}", incarnation="x#1") for i in (1, 2))
    router = Router(TierMap("c", 5, 5, members))
    links = {member.id: FakeConnection(member.id, member.address) for member in members}
    owner = links.pop(router.owner_of(b"\0k") or "")
    (other,) = links.values()
    return connected(router, other, owner), owner, other


def tell_of_quorum(session: Session, link: FakeConnection, is_lost: bool, now: float) -> None:
    update = MapUpdate(0, b"", is_lost)
    deliver(session, link, Reply(Kind.MAP_PUSH, 0, 5, 0, Status.OK, update), now)


def error_at(session: Session, now: float) -> Exception | None:
    attempt = session.begin(incr(), now, now + 1.0)
    session.pump(now + 1.0)
    session.end(attempt)
    return attempt.error


@pytest.mark.parametrize("is_connected", [False, True], ids=["dead", "frozen"])
def test_a_call_that_waits_for_an_owner_in_vain_is_told_of_a_lost_quorum(
    is_connected: bool,
) -> None:
    session, owner, other = owner_and_other()
    owner.is_up = owner.is_ready = is_connected
    tell_of_quorum(session, other, True, 10.0)
    for now in (10.0, 20.0, 20.1):  # at last, calls for a dead owner fail without waiting
        error = error_at(session, now)
        assert isinstance(error, NoQuorum)
        assert f"quorum is lost: {other.node} cannot reach a majority" in str(error)
    tell_of_quorum(session, other, False, 30.0)
    assert not isinstance(error_at(session, 30.0), NoQuorum)


@pytest.mark.parametrize(
    ("status", "kind"), [(Status.FENCED, NoQuorum), (Status.RETRY, Unavailable)]
)
def test_a_refused_call_is_retried_and_ends_with_the_reason_of_its_owner(
    status: Status, kind: type[Exception]
) -> None:
    session, owner, other = owner_and_other()
    tell_of_quorum(session, other, status is Status.RETRY, 10.0)
    attempt = session.begin(incr(), 10.0, 11.0)
    rid = sent(owner, Kind.INCR)[-1].rid
    deliver(session, owner, Reply(Kind.INCR, rid, 5, 0, status, Refusal("not now")), 10.0)
    assert not attempt.is_done
    session.pump(11.0)
    assert type(attempt.error) is kind
