"""The fast path: every owner is asked before any answer is awaited, and leaving it loses
nothing."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from tiercluster.cluster.protocol.codec import encode_reply
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    Get,
    Kind,
    MapUpdate,
    Mode,
    Refusal,
    Reply,
    Request,
    Status,
    Store,
    Stored,
    Values,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.session import Session
from tiercluster.errors import ProtocolError
from tiercluster.operations.operations import GetOp, Operation, StoreOp
from tiercluster.tiermap import Member, TierMap, encode_map

from .fake_connection import FakeConnection

NODES = ("n1", "n2", "n3")
KEYS = [b"\0key%d" % i for i in range(30)]


def map_of(version: int = 5) -> TierMap:
    members = tuple(Member(node, f"{node}:1", incarnation=f"{node}#1") for node in NODES)
    return TierMap("c", version, 5, members)


def answer(request: Request) -> list[list[bytes]]:
    return [encode_reply(ok(request))]


def ok(request: Request) -> Reply:
    """Each key is its own value; each store makes version 9."""
    fields = request.fields
    said: Any
    body = b""
    match fields:
        case Get():
            said = Values(tuple(map(len, fields.keys)), b"\1" * len(fields.keys))
            body = b"".join(fields.keys)
        case Store():
            said = Stored((9,) * len(fields.keys))
        case _:  # the subscription to map changes
            said = MapUpdate(0, encode_map(map_of()))
    return Reply(request.kind, request.rid, 5, 0, Status.OK, said, body)


class SessionUnderTest:
    def __init__(self) -> None:
        self.log: list[str] = []
        self.router = Router(map_of())
        self.session = Session(cast(Any, None), (), None, self.router)
        members = self.session.members
        self.links = {node: FakeConnection(node, f"{node}:1") for node in NODES}
        for node, link in self.links.items():
            link.log, link.answers = self.log, answer
            members.links[link.address] = members.by_node[node] = cast(Any, link)
        members.routed = self.router
        self.session.pump(10.0)  # subscribes; from now on single calls need no chores
        self.session.pump(10.0)
        self.log.clear()
        for link in self.links.values():
            link.sent.clear()

    def fast(self, operation: Operation, now: float = 10.01) -> Any:
        return self.session.try_fast_path(operation, now, now + 1.0, lambda: now)

    def finish(self, attempt: Any, now: float) -> None:
        """Pump until the call is done."""
        for step in range(400):
            if attempt.is_done:
                break
            self.session.pump(now + step * 0.01)
        self.session.end(attempt)
        assert attempt.is_done

    def sent(self) -> Iterator[tuple[str, Request]]:
        for node, link in self.links.items():
            for request in link.sent:
                if request.kind is not Kind.SUBSCRIBE:
                    yield node, request


def get_all() -> GetOp:
    return GetOp(KEYS)


@pytest.mark.parametrize("keys", [KEYS, KEYS[:1]], ids=["many", "one"])
def test_a_request_names_its_member_and_is_repeated_if_another_refuses(keys: list[bytes]) -> None:
    world, operation = SessionUnderTest(), GetOp(keys)

    def refuse(request: Request) -> list[list[bytes]]:
        reply = Reply(request.kind, request.rid, 5, 0, Status.MISDIRECTED, Refusal("not here"))
        return [encode_reply(reply)]

    for link in world.links.values():
        link.node, link.answers = "another", refuse
    attempt = world.fast(operation)
    for link in world.links.values():
        link.answers = answer
    world.finish(attempt, 10.02)

    assert (attempt.error, operation.datas) == (None, keys)
    assert all(request.to == (node, "") for node, request in world.sent())


def test_all_owners_are_asked_before_an_answer_is_awaited() -> None:
    world, operation = SessionUnderTest(), get_all()
    assert world.fast(operation) is None
    assert sorted(world.log[:3]) == ["ask n1", "ask n2", "ask n3"]
    assert sorted(world.log[3:]) == ["hear n1", "hear n2", "hear n3"]
    assert operation.datas == KEYS
    counts = world.session.counts
    assert (counts.calls, counts.retries) == (1, 0)
    for node, request in world.sent():
        assert isinstance(request.fields, Get)
        assert {world.router.owner_of(key) for key in request.fields.keys} == {node}


def test_keys_of_one_owner_are_one_message() -> None:
    world = SessionUnderTest()
    mine = [key for key in KEYS if world.router.owner_of(key) == "n2"]
    operation = StoreOp(Mode.SET, mine, [b"v"] * len(mine), b"\1" * len(mine), None)
    assert world.fast(operation) is None
    assert world.log == ["ask n2", "hear n2"]
    assert set(operation.versions) == {9}


@pytest.mark.parametrize("node", NODES)
def test_an_answer_that_does_not_come_at_once_is_waited_for(node: str) -> None:
    world, operation = SessionUnderTest(), get_all()
    link = world.links[node]
    link.answers = lambda request: []
    attempt = world.fast(operation)
    assert not attempt.is_done
    (late,) = link.sent
    link.arrive(encode_reply(ok(late)))
    world.finish(attempt, 10.02)
    assert operation.datas == KEYS
    assert len(list(world.sent())) == 3  # nothing was asked twice


def test_time_that_the_path_took_is_part_of_the_call() -> None:
    world = SessionUnderTest()
    world.links["n1"].takes = False
    attempt = world.session.try_fast_path(get_all(), 10.01, 11.01, lambda: 10.91)
    assert attempt is not None
    assert attempt.began == 10.01
    world.session.end(attempt)


@pytest.mark.parametrize("node", NODES)
def test_a_refusal_is_planned_again_and_the_other_parts_are_kept(node: str) -> None:
    world, operation = SessionUnderTest(), get_all()
    link = world.links[node]

    def refuse_once(request: Request) -> list[list[bytes]]:
        link.answers = answer
        refusal = Refusal("lease handoff")
        return [encode_reply(Reply(request.kind, request.rid, 5, 0, Status.RETRY, refusal))]

    link.answers = refuse_once
    attempt = world.fast(operation)
    world.finish(attempt, 10.02)
    assert attempt.error is None
    assert operation.datas == KEYS
    assert [name for name, _ in world.sent()].count(node) == 2
    assert len(list(world.sent())) == 4


def test_a_late_answer_to_an_earlier_call_is_passed_over() -> None:
    world, operation = SessionUnderTest(), get_all()
    stray = Request(Kind.GET, 10_000, 5, 0, b"12345678", False, Get((b"\0other",)))
    world.links["n1"].arrive(encode_reply(ok(stray)))
    attempt = world.fast(operation)
    world.finish(attempt, 10.02)
    assert operation.datas == KEYS
    assert world.session.counts.late_answers == 1


@pytest.mark.parametrize("node", NODES)
def test_a_connection_that_accepts_no_message_is_tried_again(node: str) -> None:
    world, operation = SessionUnderTest(), get_all()
    world.links[node].takes = False
    attempt = world.fast(operation)
    assert not attempt.is_done
    world.links[node].takes = True
    world.finish(attempt, 10.02)
    assert operation.datas == KEYS
    assert len(list(world.sent())) == 3


def test_the_fast_path_is_left_if_an_owner_is_not_connected() -> None:
    world = SessionUnderTest()
    world.links["n3"].offset_ms = None
    world.links["n3"].is_ready = False
    attempt = world.fast(get_all())
    assert attempt is not None
    world.session.end(attempt)


def test_keys_that_a_node_left_out_are_requested_again() -> None:
    world, operation = SessionUnderTest(), get_all()
    link = world.links["n2"]

    def leave_out(request: Request) -> list[list[bytes]]:
        link.answers = answer
        assert isinstance(request.fields, Get)
        first, *others = request.fields.keys
        said = Values((len(first), *[LEFT_OUT] * len(others)), b"\1" + bytes(len(others)))
        return [encode_reply(Reply(request.kind, request.rid, 5, 0, Status.OK, said, first))]

    link.answers = leave_out
    attempt = world.fast(operation)
    world.finish(attempt, 10.02)
    assert operation.datas == KEYS
    assert [node for node, _ in world.sent()].count("n2") == 2
    assert len(list(world.sent())) == 4


def test_a_reply_that_does_not_fit_its_request_is_a_protocol_error() -> None:
    world = SessionUnderTest()
    short = Values((1,), b"\1")
    world.links["n1"].answers = lambda r: [
        encode_reply(Reply(r.kind, r.rid, 5, 0, Status.OK, short, b"x"))
    ]
    with pytest.raises(ProtocolError, match="does not match"):
        world.fast(get_all())
    assert (world.session.counts.calls, world.session.counts.bad_answers) == (1, 1)


def stored(request: Request) -> list[list[bytes]]:
    return [encode_reply(Reply(Kind.STORE, request.rid, 5, 0, Status.OK, Stored((1,) * 30)))]


def test_an_answer_of_another_kind_is_a_protocol_error_on_any_path() -> None:
    world = SessionUnderTest()
    link = world.links["n2"]
    link.answers = stored
    attempt = world.fast(get_all())
    assert isinstance(attempt.error, ProtocolError)
    world.session.end(attempt)

    link.answers = lambda request: []
    attempt = world.fast(get_all(), 10.02)
    late = link.sent[-1]
    link.arrive(*stored(late))
    world.finish(attempt, 10.03)
    assert isinstance(attempt.error, ProtocolError)


def test_an_undecodable_reply_fails_the_call_but_not_the_session() -> None:
    world = SessionUnderTest()
    world.links["n2"].answers = lambda request: [[b"junk", b""]]
    attempt = world.fast(get_all())
    assert isinstance(attempt.error, ProtocolError)
    world.session.end(attempt)
    world.links["n2"].answers = answer
    world.session.pump(10.05)
    operation = get_all()
    assert world.fast(operation, 10.06) is None
    assert operation.datas == KEYS


def test_without_time_to_wait_for_each_owner_the_path_is_not_tried() -> None:
    """Each of three answers may be waited for 5 ms; a call of 20 ms could end too late."""
    world = SessionUnderTest()
    attempt = world.session.try_fast_path(get_all(), 10.01, 10.03, lambda: 10.01)
    assert attempt is not None
    world.session.end(attempt)
    assert SessionUnderTest().session.try_fast_path(get_all(), 10.01, 10.05, lambda: 10.01) is None


def test_a_request_on_a_broken_direct_connection_is_resent_with_its_id() -> None:
    world = SessionUnderTest()
    link = world.links["n1"]
    link.answers = lambda request: [] if not request.retry else answer(request)
    key = next(key for key in KEYS if world.router.owner_of(key) == "n1")
    closed: list[bool] = []
    broken = SimpleNamespace(
        is_broken=True,
        is_ready=False,
        is_used=True,
        frames=lambda: None,
        socket=SimpleNamespace(close=lambda: closed.append(True)),
    )

    def ask(frames: list[bytes]) -> Any:
        link.send(frames)
        if link.direct is None:
            return link
        link.direct.is_broken = True
        return link.direct

    link.direct, link.send_request = broken, ask  # type: ignore[assignment, method-assign]
    operation = GetOp([key])
    world.finish(world.fast(operation), 10.01)
    (_, first), (_, again) = world.sent()
    assert (again.rid, again.retry) == (first.rid, True)
    assert operation.datas == [key]
    assert closed
