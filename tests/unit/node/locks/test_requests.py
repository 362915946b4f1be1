"""Requests about locks that are malformed."""

from __future__ import annotations

from tests.unit.node.locks.locks_world import KEYS
from tests.unit.node.shard_world import World
from tiercluster.cluster.keys import Space
from tiercluster.cluster.wire import IN_DOUBT, Delete, Flags, Peek, Peeked, Status, Store
from tiercluster.node.locks.lock_table import PATIENCE_S
from tiercluster.node.locks.requests import is_lock


def test_names_of_leases_are_told_from_keys() -> None:
    assert all(map(is_lock, KEYS))
    assert is_lock(Space(b"users").locks().prefix + b"m123")
    assert not is_lock(Space(b"").wire("\0lock:a"))
    assert not is_lock(Space(b"users").wire("x"))


def test_one_lease_a_request_with_a_time_to_live() -> None:
    world = World()
    bad = (
        Store(1, tuple(KEYS[:2]), (0, 0), b"\0\0", (1.0,)),
        Store(1, (KEYS[0],), (0,), b"\0", (None,)),
        Store(0, (KEYS[0],), (0,), b"\0", (1.0,)),
        Store(1, (KEYS[0],), (3,), b"\0", (1.0,)),
        Store(2, (KEYS[0],), (0,), b"\0", (1.0,)),
        Store(2, tuple(KEYS[:2]), (17, 17), b"\0\0", (1.0,)),
    )
    for asked in bad:
        assert world.answers[world.send(asked)][0] is Status.BAD_REQUEST
    assert world.answers[world.send(Peek((KEYS[0],)))][0] is Status.RETRY  # members are asked
    world.now += PATIENCE_S
    assert world.ask(Delete((KEYS[0],), 5)) == Flags((False,))
    seen = world.ask(Peek((KEYS[0],)))
    assert isinstance(seen, Peeked)
    assert seen.versions == (IN_DOUBT,)  # none has answered


def test_a_request_about_locks_and_keys_at_once_is_refused() -> None:
    world = World()
    for asked in (Delete((KEYS[0], b"\0data")), Peek((KEYS[0], b"\0data"))):
        assert world.answers[world.send(asked)][0] is Status.BAD_REQUEST
