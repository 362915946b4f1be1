"""Requests about locks: malformed ones, and those to an owner that could not serve."""

from __future__ import annotations

import pytest

from tests.unit.node.core_world import CoreWorld
from tests.unit.node.shard_world import World
from tiercluster.cluster.protocol.messages import (
    IN_DOUBT,
    LOCK_GRACE_S,
    Delete,
    Flags,
    Peek,
    Peeked,
    Status,
    Store,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.node.peers.locks import TIMEOUT_S, is_lock
from tiercluster.values.keys import Space

from .locks_world import KEYS


def test_names_of_locks_are_distinguished_from_keys() -> None:
    assert all(map(is_lock, KEYS))
    assert is_lock(Space(b"users").locks().prefix + b"m123")
    assert not is_lock(Space(b"").encode_key("\0lock:a"))
    assert not is_lock(Space(b"users").encode_key("x"))


def test_a_request_takes_one_lock_and_needs_a_ttl() -> None:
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
    world.now += TIMEOUT_S
    assert world.ask(Delete((KEYS[0],), 5)) == Flags((False,))
    seen = world.ask(Peek((KEYS[0],)))
    assert isinstance(seen, Peeked)
    assert seen.versions == (IN_DOUBT,)  # none has answered


def test_a_request_about_locks_and_keys_at_once_is_refused() -> None:
    world = World()
    for asked in (Delete((KEYS[0], b"\0data")), Peek((KEYS[0], b"\0data"))):
        assert world.answers[world.send(asked)][0] is Status.BAD_REQUEST


def serve(world: CoreWorld, seconds: float) -> None:
    for _ in range(round(seconds * 10)):
        world.pass_by(0.1)
        world.granted()


@pytest.mark.parametrize("how", ["frozen", "cut off"])
def test_time_in_which_no_lock_can_be_put_back_does_not_end_the_doubt(how: str) -> None:
    world = CoreWorld()
    key = next(key for key in KEYS if Router(world.map).owner_of(key) == "n1")
    serve(world, 2.0)
    for seconds in [LOCK_GRACE_S] if how == "frozen" else [0.1] * round(LOCK_GRACE_S * 10):
        world.pass_by(seconds)
    seen = []
    for rid, seconds in enumerate((1.0, TIMEOUT_S + 1, LOCK_GRACE_S - TIMEOUT_S - 3), 1):
        serve(world, seconds)
        seen.append(world.ask(rid, Peek((key,))).fields)
    assert [one.versions for one in seen[1:] if isinstance(one, Peeked)] == [(IN_DOUBT,), (0,)]
