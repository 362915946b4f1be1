"""Bulk requests wait for their turn, in order and within a limit; nothing else does."""

from __future__ import annotations

import pytest

from tiercluster.cluster.wire import Get, Kind, Request, Store
from tiercluster.node.shard import backlog
from tiercluster.node.shard.backlog import BULK_BYTES, BULK_KEYS, TURN_S, Backlog


def get(rid: int, keys: int = BULK_KEYS + 1, kind: Kind = Kind.GET) -> Request:
    return Request(kind, rid, 1, 0, b"client-1", False, Get((b"\0k",) * keys))


def store(rid: int, size: int) -> Request:
    fields = Store(0, (b"\0k",), (size,), b"\0", (None,))
    return Request(Kind.STORE, rid, 1, 0, b"client-1", False, fields, bytes(size))


def backlog_of(served: list[int]) -> Backlog:
    """Each request takes two thirds of a turn."""
    return Backlog(
        lambda _, asked, now: served.append(asked.rid), lambda: len(served) * TURN_S / 1.5
    )


def test_small_requests_and_those_of_members_never_wait() -> None:
    for request in (get(1, BULK_KEYS), store(2, BULK_BYTES), get(3, kind=Kind.REPLICA_GET)):
        assert not backlog_of([]).takes(b"a", request)


def test_bulk_requests_are_served_in_order_a_few_in_a_turn_and_once_for_a_connection() -> None:
    served: list[int] = []
    waiting = backlog_of(served)
    for identity, rid in ((b"a", 1), (b"a", 2), (b"a", 1), (b"a", 3), (b"b", 1)):
        assert waiting.takes(identity, get(rid))
    waiting.serve_some()
    assert served == [1, 2]
    waiting.serve_some()
    assert served == [1, 2, 3, 1]
    assert not waiting.waiting


def test_above_the_limit_the_oldest_is_served_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "MOST_BYTES", 5 * BULK_BYTES)
    served: list[int] = []
    waiting = backlog_of(served)
    for rid in range(5):
        assert waiting.takes(b"a", store(rid, 2 * BULK_BYTES))
    assert served == [0, 1, 2]
