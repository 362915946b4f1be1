"""Client tracking: the keys that each client caches, and its invalidations."""

from __future__ import annotations

import pytest

from tiercluster.cluster.protocol.messages import (
    MISS,
    Get,
    Invalidated,
    Kind,
    NearGrant,
    Reply,
    Status,
    Watched,
)
from tiercluster.cluster.protocol.serialization import ENVELOPE, RAW
from tiercluster.node.redis import tracking
from tiercluster.node.redis.tracking import Tracker

A, B = b"\0a", b"\0b"
EVERYTHING = None


class World:
    def __init__(self) -> None:
        self.told: list[tuple[int, object]] = []
        self.tracker = Tracker(self._tell)
        self.tracker.granted(NearGrant(1, 0, 400), 0.0)

    def _tell(self, number: int, push: tracking.Push) -> None:
        kind, names = push.items
        assert kind == b"invalidate"
        self.told.append((number, names))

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
        self.tracker.begin(number, (key,))
        fields = Watched((size,), bytes((flags,)), (5,), (ttl,), subscription, 0)
        self.tracker.end(number, Get((key,)), Reply(Kind.GET, 1, 1, 0, Status.OK, fields), 0.0)

    def write(self, *keys: bytes) -> None:
        self.tracker.changed(Invalidated(1, 1, keys, False))


def test_each_keeper_of_a_key_is_told_once() -> None:
    world = World()
    world.read(1, A)
    world.read(2, A)
    world.read(2, B)
    world.write(A)
    world.write(A)
    assert sorted(world.told) == [(1, [b"a"]), (2, [b"a"])]


def test_a_change_between_the_question_and_the_answer_is_told() -> None:
    world = World()
    world.tracker.begin(1, (A,))
    world.write(A)
    assert world.told == [(1, [b"a"])]


@pytest.mark.parametrize(
    "read", [{"size": MISS}, {"flags": ENVELOPE}, {"subscription": 0}, {"subscription": 2}]
)
def test_what_nobody_tells_of_may_not_be_kept(read: dict[str, int]) -> None:
    world = World()
    world.read(1, A, **read)
    assert world.told == [(1, [b"a"])]


def test_a_value_is_taken_back_when_its_time_is_over() -> None:
    world = World()
    world.read(1, A, ttl=0.1)
    assert world.tracker.due == pytest.approx(0.1)
    world.tracker.expire(0.09)
    assert world.told == []
    world.tracker.expire(0.1)
    assert world.told == [(1, [b"a"])]


@pytest.mark.parametrize("grant", [NearGrant(1, 0, 0), NearGrant(2, 0, 400)])
def test_nothing_is_kept_when_the_lease_ends(grant: NearGrant) -> None:
    """Another node may own the keys then."""
    world = World()
    world.read(1, A)
    world.tracker.granted(NearGrant(1, 3, 400), 1.0)
    assert world.told == []
    world.tracker.granted(grant, 2.0)
    assert world.told == [(1, EVERYTHING)]


def test_all_is_forgotten_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracking, "MAX_KEPT", 1)
    world = World()
    world.read(1, A)
    world.read(2, B)
    assert world.told == [(1, EVERYTHING)]
    world.write(B)
    assert world.told[1:] == [(2, [b"b"])]
    assert world.tracker.emptied == 1


def test_values_that_expire_together_are_taken_back_over_several_turns() -> None:
    world = World()
    for number in range(tracking.EXPIRED_A_TURN + 1):
        world.read(1, b"\0%d" % number, ttl=0.1)
    world.tracker.expire(0.1)
    assert len(world.told) == tracking.EXPIRED_A_TURN
    assert world.tracker.due <= 0.1
    world.tracker.expire(0.1)
    assert len(world.told) == tracking.EXPIRED_A_TURN + 1


def test_each_key_has_a_message_of_its_own() -> None:
    world = World()
    world.tracker.refuse(1, (A, B))
    assert world.told == [(1, [b"a"]), (1, [b"b"])]
