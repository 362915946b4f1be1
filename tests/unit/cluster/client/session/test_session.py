"""A session: which answers end a look at the map, and the deadline that a request carries."""

from __future__ import annotations

from typing import Any, cast

import pytest

from tiercluster.cluster.client.session.operations import IncrOp, MapOp
from tiercluster.cluster.client.session.session import Session
from tiercluster.cluster.protocol.messages import (
    Incr,
    Kind,
    MapUpdate,
    Refusal,
    Reply,
    Status,
    Welcome,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.tiermap import Member, TierMap, encode_map

from .fake_connection import FakeConnection

MEMBERS = (Member("n1", "a:1", incarnation="x#1"),)
OLD, NEW = TierMap("c", 5, 5, MEMBERS), TierMap("c", 6, 5, MEMBERS)


def test_the_answer_to_an_earlier_question_ends_no_look() -> None:
    """The member may have applied a newer map since it answered."""
    session = Session(cast(Any, None), (), None, Router(OLD))
    link = FakeConnection("n1", "a:1")
    session.members.links["a:1"] = cast(Any, link)
    session.members._greet(cast(Any, link), 9.0)
    attempt = session.begin(MapOp(), 10.0, 15.0)
    greeted, asked = link.sent
    assert (greeted.kind, asked.kind) == (Kind.HELLO, Kind.SUBSCRIBE)

    late = Welcome("n1", "x#1", encode_map(OLD))
    session._dispatch(cast(Any, link), Reply(Kind.HELLO, greeted.rid, 5, 0, Status.OK, late), 10.1)
    assert not attempt.is_done
    answer = Reply(Kind.SUBSCRIBE, asked.rid, 6, 0, Status.OK, MapUpdate(0, encode_map(NEW)))
    session._dispatch(cast(Any, link), answer, 10.2)
    assert attempt.is_done
    router = attempt.operation.router
    assert router is not None
    assert router.version == 6
    session.end(attempt)


def test_a_member_that_had_no_map_when_it_was_greeted_is_greeted_again() -> None:
    """A cluster is recreated at its old addresses. Its members listen before they have agreed on
    their first map, whose version is far below the one that this client knows."""
    session = Session(cast(Any, None), (), None, Router(OLD))
    link = FakeConnection("n1", "a:1")
    members = session.members
    members.links["a:1"] = cast(Any, link)
    members._greet(cast(Any, link), 9.0)

    def welcome(tier_map: TierMap, now: float) -> None:
        asked = [request for request in link.sent if request.kind is Kind.HELLO][-1]
        said = Welcome("n1", "z#1", encode_map(tier_map))
        reply = Reply(Kind.HELLO, asked.rid, tier_map.version, 0, Status.OK, said)
        session._dispatch(cast(Any, link), reply, now)

    welcome(TierMap(), 9.1)
    members.maintain(cast(Any, link), 9.5)
    recreated = TierMap("c", 1, 1, MEMBERS, founded="z#1")
    welcome(recreated, 9.6)
    assert session.feed.router is not None
    assert session.feed.router.tier_map == recreated
    greetings = len(link.sent)
    members.maintain(cast(Any, link), 10.5)
    assert len(link.sent) == greetings


def test_a_retry_is_never_later_than_the_request_that_it_repeats() -> None:
    """A client that was stopped for two seconds reads an answer late and takes the node's clock to
    be two seconds behind. The node forgets the write at that early deadline; a retry that told the
    true one would be counted again."""
    tier_map = TierMap("c", 5, 5, (Member("n1", "a:1", incarnation="x#1"),))
    session = Session(cast(Any, None), (), None, Router(tier_map))
    link = FakeConnection("n1", "a:1")
    session.members.links["a:1"] = session.members.by_node["n1"] = cast(Any, link)
    session.members.routed = session.feed.router
    link.offset_ms = -2000.0
    attempt = session.begin(IncrOp(Incr(b"\0k", 1, None, None)), 10.0, 15.0, pumps=False)
    session._step(10.0)
    link.offset_ms, link.epoch = 0.0, 2
    session.members.has_changed = True
    session._step(13.5)
    first, retry = link.sent
    assert (first.rid, retry.rid, retry.retry) == (first.rid, first.rid, True)
    assert retry.deadline_ms == first.deadline_ms == 13_000
    session.end(attempt)


def test_a_call_that_was_given_up_before_it_was_sent_is_not_sent() -> None:
    """Its task was cancelled in the very turn of the loop in which it began."""
    members = (Member("n1", "a:1", incarnation="x#1"),)
    session = Session(cast(Any, None), (), None, Router(TierMap("c", 5, 5, members)))
    link = FakeConnection("n1", "a:1")
    session.members.links["a:1"] = session.members.by_node["n1"] = cast(Any, link)
    session.members.routed = session.feed.router
    session.members.has_changed, session._step_at = False, 100.0
    attempt = session.begin(IncrOp(Incr(b"\0k", 1, None, None)), 10.0, 11.0, pumps=False)
    session.end(attempt)
    session._step(10.01)
    assert not link.sent


@pytest.mark.parametrize("status", [Status.RETRY, Status.READ_ONLY])
def test_while_a_member_refuses_calls_the_others_are_asked_for_the_map(status: Status) -> None:
    """It is cut off from them, so its own map stays the one in which it owns the key."""
    members = tuple(Member(f"n{i}", f"a:{i}", incarnation="x#1") for i in (1, 2, 3))
    router = Router(TierMap("c", 5, 5, members))
    session = Session(cast(Any, None), (), None, router)
    links = {member.id: FakeConnection(member.id, member.address) for member in members}
    session.members.links = {link.address: cast(Any, link) for link in links.values()}
    owner = links.pop(router.owner_of(b"\0k") or "")
    for now, asked in ((10.0, 1), (10.01, 1), (11.0, 2)):
        attempt = session.begin(IncrOp(Incr(b"\0k", 1, None, None)), now, 15.0, pumps=False)
        session._step(now)
        refusal = Reply(Kind.INCR, owner.sent[-1].rid, 5, 0, status, Refusal("no quorum"))
        session._dispatch(cast(Any, owner), refusal, now)
        session.end(attempt)
        kinds = [request.kind for link in links.values() for request in link.sent]
        assert kinds == [Kind.SUBSCRIBE] * asked
