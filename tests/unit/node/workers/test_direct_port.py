"""What one read from a connection of the direct port may cause."""

from __future__ import annotations

import select
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest

from tests.harness.direct_node import soon
from tiercluster.cluster.protocol.framing import FrameReader, joined
from tiercluster.cluster.protocol.messages import Role
from tiercluster.common.clock import monotonic
from tiercluster.node import memory_budget
from tiercluster.node.access import backpressure
from tiercluster.node.access.backpressure import UnreadAnswers
from tiercluster.node.workers.direct_port import DirectPort
from tiercluster.node.workers.poller import Poller

MIB = 2**20


class DirectPortUnderTest:
    """A request is a number: the size of its answer."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._poller = stack.enter_context(closing(Poller()))
        self.counters = Counter[str]()
        self.port = DirectPort(
            self._poller, self._serve, 9, self.counters, UnreadAnswers({}, Mock())
        )
        stack.callback(self.port.close)
        self._address = "127.0.0.1", self.port.listen("127.0.0.1:1", 0)
        self.served: list[int] = []

    def _serve(self, identity: bytes, frames: list[bytes], role: Role) -> None:
        self.served.append(int(frames[0]))
        self.port.reply(identity, [b"answer", bytes(self.served[-1])])

    def ask(self, *sizes: int) -> socket.socket:
        connection = self._stack.enter_context(socket.create_connection(self._address))
        connection.sendall(b"".join(joined([b"%d" % size]) for size in sizes))
        return connection

    def turns(self, count: int) -> None:
        for _ in range(count):
            self.port.turn(self._poller.wait(0.001), monotonic())


@pytest.fixture
def world() -> Iterator[DirectPortUnderTest]:
    with ExitStack() as stack:
        yield DirectPortUnderTest(stack)


def test_requests_wait_until_the_answers_before_them_are_read(world: DirectPortUnderTest) -> None:
    connection, reader, answers = world.ask(*[MIB] * 40), FrameReader(), 0
    world.turns(50)
    assert 0 < len(world.served) < 20  # the system's buffers take a few
    while answers < 40:
        world.turns(1)
        while select.select([connection], [], [], 0)[0]:
            answers += len(reader.feed(connection.recv(MIB)))


def test_requests_behind_unread_answers_are_served_after_a_hang_up(
    world: DirectPortUnderTest,
) -> None:
    with world.ask(*[MIB] * 40):
        world.turns(50)
        assert len(world.served) < 40
    soon(lambda: world.turns(1) or not len(world.port))
    assert len(world.served) == 40


def test_connections_take_turns_when_time_is_short(
    world: DirectPortUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backpressure, "PORT_TURN_S", 0.0)
    world.ask(*[1] * 100)
    world.ask(2)
    world.turns(20)
    assert 2 in world.served
    assert len(world.served) <= 20


def test_the_connection_that_holds_most_memory_is_dropped(
    world: DirectPortUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_budget, "MAX_DIRECT_PORT_BYTES", 50 * MIB)
    world.ask(45 * MIB)
    world.turns(20)
    modest, left = world.ask(20 * MIB), 20 * MIB
    world.turns(20)
    assert world.counters["direct_clients_dropped_memory"] == 1
    while left > 0:
        world.turns(1)
        left -= len(data := modest.recv(MIB))
        assert data
