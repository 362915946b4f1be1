"""Strangers at a Redis port with a password, in the test's own thread and on its clock."""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from tests.harness.direct_node import soon
from tiercluster.cluster.net.sockets import new_context
from tiercluster.node import backpressure
from tiercluster.node.backpressure import LEAST_STEP_S, MAX_STRANGER_READS, PORT_TURN_S
from tiercluster.node.security import RedisSecrets
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.poller import Poller
from tiercluster.node.workers.redis_port import RedisSockets

PLACES = 60


class Port:
    def __init__(self, stack: ExitStack) -> None:
        self._stack, self._poller = stack, stack.enter_context(closing(Poller()))
        settings = NodeSettings(redis="127.0.0.1:6379", redis_secrets=Path("unread"))
        context = stack.enter_context(new_context())
        sockets = RedisSockets(settings, context, self._poller, print, None, Counter(), PLACES)
        stack.enter_context(closing(sockets)).use_secrets(RedisSecrets(b"secret"))
        self.tcp, self._now = sockets.tcp, 100.0
        self._number = self.tcp.listen("127.0.0.1:1", 0)

    def turn(self, after_s: float = 0.01) -> None:
        self._now += after_s
        self.tcp.turn(self._poller.wait(0), self._now)

    def connect(self) -> socket.socket:
        return self._stack.enter_context(socket.create_connection(("127.0.0.1", self._number)))

    def ask(self, client: socket.socket, line: bytes, after_s: float = 0.01) -> bytes:
        answers: list[bytes] = []

        def is_answered() -> bool:
            self.turn(after_s)
            with suppress(BlockingIOError):
                answers.append(client.recv(1000, socket.MSG_DONTWAIT))
            return bool(answers)

        client.sendall(line + b"\r\n")
        soon(is_answered)
        return answers[0].strip()


@pytest.fixture
def port() -> Iterator[Port]:
    with ExitStack() as stack:
        yield Port(stack)


def test_strangers_wait_once_their_time_is_spent_and_clients_do_not(port: Port) -> None:
    assert port.ask(client := port.connect(), b"AUTH secret") == b"+OK"
    for _ in range(50):
        port.connect()
        port.turn(after_s=0.0)
    assert len(port.tcp) <= 2 + PORT_TURN_S / LEAST_STEP_S
    assert port.ask(client, b"PING", after_s=0.0) == b"+PONG"


def test_idle_strangers_give_way_to_a_client_and_never_take_its_place(port: Port) -> None:
    assert port.ask(early := port.connect(), b"AUTH secret") == b"+OK"
    for _ in range(PLACES):
        port.connect()
    assert port.ask(port.connect(), b"AUTH secret") == b"+OK"
    assert port.ask(early, b"PING") == b"+PONG"


def test_a_client_may_be_slow_to_give_the_password_and_may_give_it_again(
    port: Port, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backpressure, "MAX_STRANGERS", 1)
    client = port.connect()
    port.connect()
    for _ in range(MAX_STRANGER_READS + 1):
        assert port.ask(client, b"PING").startswith(b"-NOAUTH")
    for _ in range(2):
        assert port.ask(client, b"AUTH secret") == b"+OK"
        port.connect()
        assert port.ask(client, b"RESET") == b"+RESET"
