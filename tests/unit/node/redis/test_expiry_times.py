"""Absolute expiry times come back as they were set, however time passes between clock readings."""

from __future__ import annotations

from itertools import cycle
from unittest.mock import Mock

import pytest

from tests.unit.node.redis_world import RedisWorld
from tests.unit.node.shard_world import key, only
from tiercluster.cluster.protocol.codec import decode_request, encode_request
from tiercluster.cluster.protocol.messages import Mode, Peek, Peeked, Request, Store, Touch
from tiercluster.cluster.session.operations import build_request, kind_of
from tiercluster.node.access.backpressure import UnreadAnswers
from tiercluster.node.shard.loop import ShardLoop
from tiercluster.store.operations import PeekOp, StoreOp, TouchOp, UnixTime
from tiercluster.tiermap import Tier

AT_MS = 4_102_444_800_123


class BusyHost(RedisWorld):
    """After a calm start, some milliseconds pass before each reading of either clock."""

    def __init__(self) -> None:
        super().__init__()
        self.offset_s, self._stalls_s = 1_800_000_000.0, cycle([0.0])
        self.server.wall_clock, self.is_slow = self._wall, True
        self._loop = ShardLoop(
            self.core.core,
            lambda event, now: self.core.step(event),
            Mock(worker_messages=list),
            UnreadAnswers({}, Mock()),
            self._clock,
            self._wall,
        )
        self._loop.turn(True, (), None)
        self._stalls_s = cycle([0.003, 0.0, 0.0071, 0.0012, 0.0, 0.02, 0.0049])

    def _clock(self) -> float:
        self.core.now += next(self._stalls_s)
        return self.core.now

    def _wall(self) -> float:
        return self._clock() + self.offset_s

    def play(self, command: str) -> object:
        self.send(command)
        while self.waiting:
            self._loop.turn(True, (), None)
            self.finish()
        (answer,) = self.answers()
        return answer


@pytest.mark.parametrize(
    "command",
    [
        "PEXPIREAT k {}",
        "PEXPIREAT k {} NX",
        "SET k w PXAT {}",
        "SET k w XX PXAT {}",
        "SET k w GET PXAT {}",
        "GETEX k PXAT {}",
    ],
)
def test_an_expiry_time_is_returned_exactly_on_a_busy_host(command: str) -> None:
    host = BusyHost()
    host.play("SET k v")
    host.play(command.format(AT_MS))
    assert {host.play("PEXPIRETIME k") for _ in range(7)} == {AT_MS}
    host.play("APPEND k x")
    assert host.play("PEXPIRETIME k") == AT_MS


@pytest.mark.parametrize("jump_s", [3600.0, -3600.0])
def test_an_expiry_time_counts_by_a_wall_clock_that_was_set_before(jump_s: float) -> None:
    host = BusyHost()
    host.offset_s += jump_s
    host.play(f"SET k v EXAT {round(host.server.wall) + 100}")
    assert host.play("TTL k") in (99, 100)


def test_an_expiry_time_is_exact_although_the_disk_takes_its_time() -> None:
    world = only(Tier.COLD)
    world.store("k", bytes(10_000))
    world.tick(times=10)
    assert world.place("k") == "cold"
    for fields in (Touch((key("k"),), AT_MS / 1000, is_at=True), Peek((key("k"),), is_at=True)):
        world.hold_cold = True
        rid = world.send(fields)
        assert rid not in world.answers
        world.hold_cold = False
        world.tick(0.02)
    peeked = world.answers[rid][1]
    assert isinstance(peeked, Peeked)
    assert round(1000 * (peeked.ttls[0] or 0)) == AT_MS


def test_an_expiry_time_travels_to_another_owner_as_it_is() -> None:
    keys, at = (key("k"),), UnixTime(AT_MS / 1000)
    for operation, expected in (
        (
            StoreOp(Mode.SET, keys, (b"",), b"\0", at),
            Store(Mode.SET, keys, (0,), b"\0", (at,), is_at=True),
        ),
        (TouchOp(keys, at), Touch(keys, at, is_at=True)),
        (PeekOp(keys, is_at=True), Peek(keys, is_at=True)),
    ):
        request = Request(
            kind_of(operation), 1, 1, 0, bytes(8), False, *build_request(operation, (0,))
        )
        assert decode_request(encode_request(request)).fields == expected
