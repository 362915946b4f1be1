"""Client tracking: the keys that each client caches, and its invalidations."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from tests.unit.node.redis_world import RedisWorld
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    Invalidated,
    Kind,
    NearGrant,
    Reply,
    Status,
    Watched,
)
from tiercluster.node.redis import tracking
from tiercluster.node.redis.lua_compiler import sha1_of
from tiercluster.node.redis.tracking import Tracker
from tiercluster.values.keys import DATABASES
from tiercluster.values.serialization import ENVELOPE, RAW

A, B = b"\0a", b"\0b"
EVERYTHING = None


class World:
    def __init__(self) -> None:
        self.pushed: list[tuple[int, object]] = []
        self.tracker = Tracker(self._push)
        self.tracker.lease_renewed(NearGrant(1, 0, 400), 0.0)

    def _push(self, number: int, push: tracking.Push) -> None:
        kind, names = push.items
        assert kind == b"invalidate"
        self.pushed.append((number, names))

    def read(
        self,
        number: int,
        key: bytes,
        *,
        size: int = 1,
        flags: int = RAW,
        ttl: float | None = None,
        subscription: int = 1,
    ) -> None:
        self.tracker.watch_started(7, number, (key,), 0.0)
        fields = Watched((size,), bytes((flags,)), (5,), (ttl,), subscription, 0)
        self.tracker.watch_answered(Reply(Kind.WATCH_GET, 7, 1, 0, Status.OK, fields), 0.0)

    def write(self, *keys: bytes) -> None:
        self.tracker.keys_changed(Invalidated(1, 1, keys, False))


def test_each_client_that_caches_a_key_gets_one_invalidation() -> None:
    world = World()
    world.read(1, A)
    world.read(2, A)
    world.read(2, B)
    world.write(A)
    world.write(A)
    assert sorted(world.pushed) == [(1, [b"a"]), (2, [b"a"])]


def test_a_key_is_invalidated_only_by_writes_in_its_database() -> None:
    world = World()
    world.read(1, DATABASES[12] + b"a")
    world.write(A)
    assert world.pushed == []
    world.write(DATABASES[12] + b"a")
    assert world.pushed == [(1, [b"a"])]


def test_a_write_during_the_read_invalidates_it() -> None:
    world = World()
    world.tracker.watch_started(7, 1, (A,), 0.0)
    world.write(A)
    assert world.pushed == [(1, [b"a"])]


@pytest.mark.parametrize(
    "read", [{"size": LEFT_OUT}, {"flags": ENVELOPE}, {"subscription": 0}, {"subscription": 2}]
)
def test_a_read_that_cannot_be_watched_is_invalidated_at_once(read: dict[str, int]) -> None:
    world = World()
    world.read(1, A, **read)
    assert world.pushed == [(1, [b"a"])]


def test_a_value_is_invalidated_when_it_expires() -> None:
    world = World()
    world.read(1, A, ttl=0.1)
    assert world.tracker.due == pytest.approx(0.1)
    world.tracker.expire(0.09)
    assert world.pushed == []
    world.tracker.expire(0.1)
    assert world.pushed == [(1, [b"a"])]


def test_the_expiry_of_an_earlier_value_does_not_invalidate_a_later_one() -> None:
    world = World()
    world.read(1, A, ttl=0.1)
    world.write(A)
    world.read(1, A)
    world.tracker.expire(0.2)
    assert world.pushed == [(1, [b"a"])]


def test_a_watch_that_is_not_answered_in_time_invalidates_its_keys() -> None:
    world = World()
    world.tracker.watch_started(7, 1, (A,), 0.0)
    world.tracker.expire(tracking.WATCH_S - 0.01)
    assert world.pushed == []
    world.tracker.expire(tracking.WATCH_S)
    assert world.pushed == [(1, [b"a"])]


@pytest.mark.parametrize("grant", [NearGrant(1, 0, 0), NearGrant(2, 0, 400)])
def test_everything_is_invalidated_when_the_tracking_lease_ends(grant: NearGrant) -> None:
    """Another node may own the keys then."""
    world = World()
    world.read(1, A)
    world.tracker.lease_renewed(NearGrant(1, 3, 400), 1.0)
    assert world.pushed == []
    world.tracker.lease_renewed(grant, 2.0)
    assert world.pushed == [(1, EVERYTHING)]


def test_everything_is_invalidated_when_too_many_keys_are_tracked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tracking, "MAX_TRACKED", 1)
    world = World()
    world.read(1, A)
    world.read(2, B)
    assert world.pushed == [(1, EVERYTHING)]
    world.write(B)
    assert world.pushed[1:] == [(2, [b"b"])]
    assert world.tracker.overflows == 1


def test_values_that_expire_together_are_invalidated_over_several_turns() -> None:
    world = World()
    for number in range(tracking.EXPIRED_PER_TURN + 1):
        world.read(1, b"\0%d" % number, ttl=0.1)
    world.tracker.expire(0.1)
    assert len(world.pushed) == tracking.EXPIRED_PER_TURN
    assert world.tracker.due <= 0.1
    world.tracker.expire(0.1)
    assert len(world.pushed) == tracking.EXPIRED_PER_TURN + 1


def test_each_key_has_a_message_of_its_own() -> None:
    world = World()
    world.tracker.invalidate(1, (A, B))
    assert world.pushed == [(1, [b"a"]), (1, [b"b"])]


READ = "return redis.call('GET', KEYS[1])"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_in_batch", [False, True])
@pytest.mark.parametrize(
    ("command", "is_tracked"),
    [
        *(([name, "a"], True) for name in ("GET", "MGET", "STRLEN", "EXISTS", "TYPE", "PTTL")),
        (["MEMORY", "USAGE", "a"], True),
        (["EVAL_RO", READ, "1", "a"], True),
        (["eval", READ, "1", "a"], True),
        (["EVAL", f"#!lua flags=no-writes\n{READ}", "1", "a"], True),
        (["EVALSHA", sha1_of(READ.encode()).decode(), "1", "a"], True),
        (["SET", "a", "1"], False),
        (["GETDEL", "a"], False),
    ],
)
def test_every_kind_of_read_is_tracked(
    command: list[str], is_tracked: bool, is_in_batch: bool
) -> None:
    world = RedisWorld()
    world.play(["SCRIPT", "LOAD", READ])
    world.play("SET a 1")
    with patch.object(world, "execute", wraps=world.execute) as execute:
        _ = world.batch(command) if is_in_batch else world.play(command)
    read = {key for call in execute.call_args_list for key in tracking.keys_read(call.args[0])}
    assert read == ({A} if is_tracked else set())
