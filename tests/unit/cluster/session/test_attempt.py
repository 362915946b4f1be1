"""One call as a pure machine: no sockets, and a clock that the tests move."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    MAX_REQUEST_KEYS,
    Flags,
    Kind,
    MapUpdate,
    Mode,
    Refusal,
    Status,
    StatusQuery,
    Stored,
    Values,
)
from tiercluster.cluster.protocol.messages import Counter as Counted
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.attempt import POLL_S, Subcall
from tiercluster.cluster.session.operations import MapOp, NodeOp, kind_of, split
from tiercluster.errors import DeadlineExceeded, ProtocolError, Unavailable
from tiercluster.operations.operations import DeleteOp, GetOp, StoreOp
from tiercluster.values.limits import MAX_VALUE_BYTES

from .attempt_world import KEYS, incr, map_of, owner_of, world_of


def test_each_owner_is_asked_once_for_all_of_its_keys() -> None:
    world = world_of(GetOp(KEYS))
    sent = world.step()
    assert sorted(node for node, *_ in sent) == ["n1", "n2", "n3"]
    for node, _, is_retry, subcall in sent:
        assert not is_retry
        assert {owner_of(KEYS[i]) for i in subcall.subset} == {node}
    assert world.step() == []
    assert not world.attempt.is_done


def test_answers_in_any_order_make_one_result() -> None:
    operation = GetOp(KEYS)
    world = world_of(operation)
    for _, _, _, subcall in reversed(world.step()):
        sizes = tuple(len(KEYS[i]) for i in subcall.subset)
        body = b"".join(KEYS[i] for i in subcall.subset)
        world.answer(subcall, Status.OK, Values(sizes, b"\1" * len(sizes)), body)
    assert world.attempt.is_done
    assert world.attempt.error is None
    assert operation.datas == list(KEYS)


def test_keys_left_out_of_a_reply_are_requested_again() -> None:
    operation = GetOp(KEYS)
    world = world_of(operation)
    rounds = 0
    while not world.attempt.is_done:
        for _, rid, is_retry, subcall in world.step():
            assert (rid, is_retry) == (subcall.rid, False)
            first, *others = subcall.subset
            sizes = (len(KEYS[first]), *[LEFT_OUT] * len(others))
            values = Values(sizes, b"\1" + bytes(len(others)))
            world.answer(subcall, Status.OK, values, KEYS[first])
        rounds += 1
    assert operation.datas == list(KEYS)
    assert bytes(operation.flags) == b"\1" * len(KEYS)
    assert rounds == max(Counter(map(owner_of, KEYS)).values())


def test_an_answer_that_leaves_everything_out_is_a_protocol_error() -> None:
    world = world_of(GetOp(KEYS[:1]))
    ((_, _, _, subcall),) = world.step()
    world.answer(subcall, Status.OK, Values((LEFT_OUT,), b"\0"))
    assert isinstance(world.attempt.error, ProtocolError)


def test_after_silence_the_same_request_goes_to_the_same_node() -> None:
    world = world_of(incr())
    ((node, rid, _, _),) = world.step()
    assert world.step(0.3) == []
    ((again, rid_again, is_retry, _),) = world.step(0.34)
    assert (again, rid_again, is_retry) == (node, rid, True)
    assert world.step(0.5) == []
    assert world.attempt.retries == 1


def test_the_same_request_is_resent_on_a_new_connection() -> None:
    world = world_of(incr())
    ((node, rid, _, _),) = world.step()
    del world.epochs[node]
    assert world.step(0.01) == []
    world.epochs[node] = 2
    ((again, rid_again, is_retry, _),) = world.step(0.02)
    assert (again, rid_again, is_retry) == (node, rid, True)


def test_an_overdue_request_without_a_connection_does_not_keep_the_caller_awake() -> None:
    world = world_of(incr())
    ((node, _, _, _),) = world.step()
    del world.epochs[node]
    assert world.step(0.5) == []
    assert world.attempt.wake_at(world.now) == world.now + POLL_S


@pytest.mark.parametrize("status", [Status.RETRY, Status.SHED, Status.DEADLINE])
def test_a_refused_request_is_sent_again_after_a_backoff(status: Status) -> None:
    world = world_of(incr())
    ((_, rid, _, subcall),) = world.step()
    world.answer(subcall, status, Refusal("busy"))
    assert world.step() == []
    ((_, new_rid, is_retry, _),) = world.step(0.1)
    assert new_rid != rid
    assert not is_retry


def test_a_stale_map_is_planned_again_at_once() -> None:
    world = world_of(DeleteOp(KEYS))
    sent = world.step()
    node, _, _, subcall = sent[0]
    world.router = Router(map_of(node, version=11))
    world.answer(subcall, Status.STALE_MAP, MapUpdate(0, b""))
    again = world.step()
    assert {n for n, *_ in again} == {n for n, *_ in sent} - {node}
    assert sorted(i for _, _, _, a in again for i in a.subset) == sorted(subcall.subset)


def test_a_late_answer_to_a_request_that_was_given_up_changes_nothing() -> None:
    operation = incr()
    world = world_of(operation)
    ((node, _, _, subcall),) = world.step()
    old = copy_of(subcall)
    world.router = Router(map_of(node, version=11))
    world.step(0.1)
    world.answer(old, Status.OK, Counted(True, True, 99, 1))
    assert operation.counter is None


def copy_of(subcall: Subcall) -> Subcall:
    copy = Subcall(subcall.subset)
    copy.node, copy.rid = subcall.node, subcall.rid
    return copy


@pytest.mark.parametrize(
    ("said", "error"),
    [(None, DeadlineExceeded), (Status.RETRY, Unavailable)],
)
def test_the_deadline_ends_the_call_with_the_last_known_reason(
    said: Status | None, error: type[Exception]
) -> None:
    world = world_of(incr())
    ((_, _, _, subcall),) = world.step()
    if said is not None:
        world.answer(subcall, said, Refusal("lease handoff"))
    world.now = 1.0
    assert world.step() == []
    assert isinstance(world.attempt.error, error)


def test_a_late_map_blames_no_node_because_any_member_could_have_sent_it() -> None:
    world = world_of(MapOp())
    assert world.step(1.0) == []
    assert str(world.attempt.error) == "no member responded in time (waited 1 s)"


def test_the_reason_is_told_even_if_a_retry_is_under_way_at_the_deadline() -> None:
    world = world_of(incr())
    ((node, _, _, subcall),) = world.step()
    world.answer(subcall, Status.RETRY, Refusal("lease handoff"))
    assert world.step(0.1)
    world.step(1.0)
    assert isinstance(world.attempt.error, DeadlineExceeded)
    assert str(world.attempt.error).endswith(f"lease handoff; then no response in time from {node}")


@pytest.mark.parametrize(("sent_at", "told"), [(0.1, "after its deadline"), (0.9, "starting")])
def test_a_retry_that_is_late_at_the_last_moment_does_not_hide_the_reason(
    sent_at: float, told: str
) -> None:
    world = world_of(incr())
    ((_, _, _, subcall),) = world.step()
    world.answer(subcall, Status.RETRY, Refusal("starting"))
    ((_, _, _, subcall),) = world.step(sent_at)
    world.answer(subcall, Status.DEADLINE, Refusal(""))
    world.step(1.0)
    assert told in str(world.attempt.error)


def test_a_call_is_unavailable_if_no_member_serves() -> None:
    world = world_of(incr())
    world.router = Router(map_of("n1", "n2", "n3", version=11))
    assert world.step() == []
    world.step(1.0)
    assert isinstance(world.attempt.error, Unavailable)
    assert "no member is serving" in str(world.attempt.error)


def test_an_answer_of_another_length_is_a_protocol_error() -> None:
    world = world_of(DeleteOp(KEYS[:1]))
    ((_, _, _, subcall),) = world.step()
    world.answer(subcall, Status.OK, Flags((True, False)))
    assert isinstance(world.attempt.error, ProtocolError)


def test_an_operation_without_keys_is_done_at_once() -> None:
    assert world_of(GetOp(())).attempt.is_done


EVENTS = st.lists(
    st.tuples(
        st.sampled_from(["ok", "retry", "shed", "stale", "unknown", "lost", "found", "down", "up"]),
        st.integers(0, 5),
        st.floats(0.0, 0.2),
    ),
    max_size=25,
)


@pytest.mark.slow
@given(EVENTS)
@settings(max_examples=150)
def test_no_write_is_applied_twice_by_a_node_that_remembers_ids(events: Any) -> None:
    """Whatever happens, a store is sent to one incarnation of a node under one id until that node
    said that it did not apply it; and the call ends by its deadline."""
    operation = StoreOp(Mode.SET, KEYS, [b"v"] * len(KEYS), b"\1" * len(KEYS), None)
    world = world_of(operation)
    version = 10
    down: set[str] = set()
    open_ids: dict[tuple[int, str], int] = {}  # (key, node): id that may have been applied
    outstanding: list[Subcall] = []
    for what, number, passed in events:
        for node, rid, is_retry, subcall in world.step(world.now + passed):
            for index in subcall.subset:
                known = open_ids.get((index, node))
                assert known is None or (known == rid and is_retry)
                open_ids[index, node] = rid
            outstanding.append(subcall)
        if what in ("down", "up"):
            node = f"n{number % 3 + 1}"
            down ^= {node}
            version += 1
            world.router = Router(map_of(*down, version=version, incarnation=f"v{version}"))
            open_ids.clear()  # new incarnations all round
        elif what in ("lost", "found"):
            node = f"n{number % 3 + 1}"
            world.epochs.pop(node, None)
            if what == "found":
                world.epochs[node] = version * 1000 + len(world.sent)
        elif outstanding and not world.attempt.is_done:
            subcall = outstanding.pop(number % len(outstanding))
            if subcall not in world.attempt.subcalls or subcall.node is None:
                continue
            node = subcall.node
            if what == "ok":
                world.answer(subcall, Status.OK, Stored((1,) * len(subcall.subset)))
                continue
            status = {"retry": Status.RETRY, "shed": Status.SHED, "stale": Status.STALE_MAP}.get(
                what, Status.UNKNOWN_OUTCOME
            )
            fields = MapUpdate(0, b"") if what == "stale" else Refusal("no")
            world.answer(subcall, status, fields)
            for index in subcall.subset:
                open_ids.pop((index, node), None)
    world.step(max(world.now, 1.0))
    assert world.attempt.is_done


@given(st.lists(st.integers(0, 3 * 2**20), min_size=1, max_size=60))
@settings(max_examples=50)
def test_pieces_are_small_enough_and_lose_nothing(sizes: list[int]) -> None:
    class Sized(GetOp):
        def size(self, index: int) -> int:
            return sizes[index]

        def total_size(self) -> int:
            return sum(sizes)

    operation = Sized(tuple(b"\0k%d" % i for i in range(len(sizes))))
    subset = tuple(range(len(sizes)))
    pieces = list(split(operation, subset))
    assert tuple(i for piece in pieces for i in piece) == subset
    assert all(sum(sizes[i] for i in piece) <= MAX_VALUE_BYTES for piece in pieces)


def test_no_piece_has_more_keys_than_a_message() -> None:
    operation = GetOp([b"\0k"] * (2 * MAX_REQUEST_KEYS + 1))
    pieces = list(split(operation, tuple(range(2 * MAX_REQUEST_KEYS + 1))))
    assert [len(piece) for piece in pieces] == [MAX_REQUEST_KEYS, MAX_REQUEST_KEYS, 1]


def test_the_pieces_in_flight_to_one_node_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiercluster.cluster.session.operations.MAX_REQUEST_KEYS", 1)
    monkeypatch.setattr("tiercluster.cluster.session.attempt.MAX_ASKED", 2)
    world = world_of(DeleteOp(KEYS))
    assert Counter(node for node, *_ in world.step()) == {"n1": 2, "n2": 2, "n3": 2}
    assert world.step() == []
    for node, _, _, subcall in world.sent:  # which grows
        world.answer(subcall, Status.OK, Flags((True,)))
        assert [to for to, *_ in world.step()] in ([node], [])
    assert world.attempt.is_done
    assert len(world.sent) == len(KEYS)


def test_kinds_of_operations_are_those_of_their_requests() -> None:
    for operation, kind in ((GetOp(KEYS), Kind.GET), (incr(), Kind.INCR)):
        assert kind_of(operation) is kind


@pytest.mark.parametrize("was_up", [True, False])
def test_a_member_is_given_up_only_if_it_goes_down_after_it_was_asked(was_up: bool) -> None:
    world = world_of(NodeOp(Kind.STATUS, "n1", StatusQuery()))
    world.router = Router(map_of() if was_up else map_of("n1"))
    assert len(world.step()) == 1
    world.router = Router(map_of("n1", version=11, incarnation=""))
    world.step(0.01)
    assert isinstance(world.attempt.error, Unavailable) is was_up
