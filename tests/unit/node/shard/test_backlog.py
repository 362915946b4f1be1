"""Bulk requests wait for their turn, in order and within a limit; nothing else does."""

from __future__ import annotations

from collections.abc import Container

import pytest

from tiercluster.cluster.protocol.messages import Get, Kind, Request, Store
from tiercluster.node import memory_budget
from tiercluster.node.shard.backlog import BULK_BYTES, BULK_KEYS, TURN_S, Backlog


def get(rid: int, keys: int = BULK_KEYS + 1, kind: Kind = Kind.GET) -> Request:
    return Request(kind, rid, 1, 0, b"client-1", False, Get((b"\0k",) * keys))


def store(rid: int, size: int) -> Request:
    fields = Store(0, (b"\0k",), (size,), b"\0", (None,))
    return Request(Kind.STORE, rid, 1, 0, b"client-1", False, fields, bytes(size))


def backlog_of(served: list[int], clogged: Container[bytes] = ()) -> Backlog:
    """Each request takes two thirds of a turn. One that is shed is noted with a minus."""
    return Backlog(
        lambda _, asked, now: served.append(asked.rid),
        lambda: len(served) * TURN_S / 1.5,
        clogged.__contains__,
        lambda _, asked: served.append(-asked.rid),
    )


def test_small_requests_and_those_of_members_never_wait() -> None:
    for request in (get(1, BULK_KEYS), store(2, BULK_BYTES), get(3, kind=Kind.REPLICA_GET)):
        assert not backlog_of([]).queue_if_bulk(b"a", request)


def test_bulk_requests_are_served_in_order_a_few_in_a_turn_and_once_for_a_connection() -> None:
    served: list[int] = []
    waiting = backlog_of(served)
    for identity, rid in ((b"a", 1), (b"a", 2), (b"a", 1), (b"a", 3), (b"b", 1)):
        assert waiting.queue_if_bulk(identity, get(rid))
    waiting.serve_some()
    assert served == [1, 2]
    waiting.serve_some()
    assert served == [1, 2, 3, 1]
    assert not waiting.bulk_requests


def test_above_the_limit_a_bulk_request_is_not_deferred(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Making room for a large one could mean serving thousands in one turn."""
    monkeypatch.setattr(memory_budget, "MAX_BACKLOG_BYTES", 5 * BULK_BYTES)
    served: list[int] = []
    waiting = backlog_of(served)
    taken = [waiting.queue_if_bulk(b"a", store(rid, 2 * BULK_BYTES)) for rid in (1, 2, 3, 1)]
    assert (taken, served) == ([True, True, False, True], [])


def test_reads_wait_while_their_connection_is_clogged() -> None:
    served, clogged = list[int](), {b"a"}
    waiting = backlog_of(served, clogged)
    assert waiting.defer_if_client_is_behind(b"a", get(1, 1))
    assert waiting.queue_if_bulk(b"a", get(2))
    assert not waiting.defer_if_client_is_behind(b"a", store(3, 1))
    assert not waiting.defer_if_client_is_behind(b"b", get(4, 1))
    waiting.serve_some()
    assert served == []
    clogged.clear()
    waiting.serve_some()
    assert served == [1, 2]
    assert not waiting.held_reads


def test_above_the_limit_reads_of_a_clogged_connection_are_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(memory_budget, "MAX_DELAYED_READ_BYTES", 1000)
    served: list[int] = []
    waiting = backlog_of(served, {b"a"})
    assert all(waiting.defer_if_client_is_behind(b"a", get(rid, 1)) for rid in (1, 2, 3))
    assert served == [-2, -3]
