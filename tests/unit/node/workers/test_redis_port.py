"""Connections to a Redis port with a password, in the test's own thread and on its clock."""

from __future__ import annotations

import socket
import ssl
import struct
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from tests.harness.direct_node import soon
from tiercluster.cluster.net.sockets import new_context
from tiercluster.cluster.net.tls import server_context
from tiercluster.node.access import backpressure
from tiercluster.node.access.backpressure import MAX_STRANGER_READS, MIN_STEP_S, PORT_TURN_S
from tiercluster.node.access.security import RedisSecrets
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.certificate import new_certificate
from tiercluster.node.workers.poller import Poller
from tiercluster.node.workers.redis_port import RedisSockets

PLACES = 60
ECHOED = b"$50000\r\n%b\r\n" % (b"x" * 50_000)
ECHO = b"*2\r\n$4\r\nECHO\r\n" + ECHOED


class Port:
    def __init__(self, stack: ExitStack) -> None:
        self._stack, self._poller = stack, stack.enter_context(closing(Poller()))
        settings = NodeSettings(redis="127.0.0.1:6379", redis_secrets=Path("unread"))
        context = stack.enter_context(new_context())
        sockets = RedisSockets(settings, context, self._poller, print, None, Counter(), PLACES)
        stack.enter_context(closing(sockets)).use_secrets(RedisSecrets(b"secret"))
        self.tcp, self.server, self._now = sockets.tcp, sockets.port.server, 100.0
        self._number = self.tcp.listen("127.0.0.1:1", 0)

    def turn(self, after_s: float = 0.01) -> None:
        self._now += after_s
        self.tcp.turn(self._poller.wait(0), self._now)

    def connect(self) -> socket.socket:
        return self._stack.enter_context(socket.create_connection(("127.0.0.1", self._number)))

    def connect_with_tls(self) -> socket.socket:
        self.tcp.tls = server_context(new_certificate()[0])
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        client = context.wrap_socket(self.connect(), do_handshake_on_connect=False)
        self._stack.enter_context(client).setblocking(False)

        def has_shaken_hands() -> bool:
            self.turn()
            with suppress(ssl.SSLWantReadError):
                client.do_handshake()
            return client.version() is not None

        soon(has_shaken_hands)
        client.setblocking(True)
        return client

    def send_until_stuck(self, client: socket.socket, data: bytes) -> int:
        """How much of it the port takes from a client that reads nothing."""
        sent = refusals = 0
        client.setblocking(False)
        while sent < len(data) and refusals < 500:
            self.turn(after_s=0.005)
            try:
                sent += client.send(memoryview(data)[sent:])
                refusals = 0
            except BlockingIOError:
                refusals += 1
        client.setblocking(True)
        return sent

    def turn_until_all_have_gone(self) -> None:
        def have_gone() -> bool:
            self.turn(after_s=0.001)
            return self.server.commands > 0 and not len(self.tcp)

        soon(have_gone)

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
    assert len(port.tcp) <= 2 + PORT_TURN_S / MIN_STEP_S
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


@pytest.mark.slow
def test_a_pipeline_may_be_sent_whole_before_an_answer_is_read(port: Port) -> None:
    port.ask(client := port.connect(), b"AUTH secret")
    assert port.send_until_stuck(client, ECHO * 1000) == len(ECHO) * 1000
    client.shutdown(socket.SHUT_WR)
    answers, data = bytearray(), b"."
    while data:
        port.turn(after_s=0.0)
        with suppress(BlockingIOError):
            answers += (data := client.recv(2**20, socket.MSG_DONTWAIT))
    assert answers == ECHOED * 1000


def test_a_pipeline_may_take_any_time_to_send(port: Port) -> None:
    port.ask(client := port.connect(), b"AUTH secret")
    port.send_until_stuck(client, ECHO * 400)
    for _ in range(6):
        port.send_until_stuck(client, ECHO * 10)
        port.turn(after_s=backpressure.SLOW_S / 2)
    assert len(port.tcp) == 1


def test_a_pipeline_that_is_too_long_waits_and_is_dropped_in_the_end(
    port: Port, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backpressure, "MAX_AHEAD_BYTES", 2**21)
    monkeypatch.setattr(backpressure, "AHEAD_BYTES", 2**20)
    port.ask(client := port.connect(), b"AUTH secret")
    assert port.send_until_stuck(client, ECHO * 2000) < len(ECHO) * 2000
    assert len(port.tcp) == 1
    port.turn(after_s=backpressure.SLOW_S + 1)
    assert len(port.tcp) == 0


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("resets", [False, True])
def test_commands_that_have_arrived_are_carried_out_after_a_hang_up(
    port: Port, has_tls: bool, resets: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backpressure, "AHEAD_BYTES", 0)
    with port.connect_with_tls() if has_tls else port.connect() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.sendall(b"AUTH secret\r\n" + b"PING\r\n" * 1000 + b"PING")
    port.turn_until_all_have_gone()
    assert port.server.commands == 1001


def test_commands_behind_unread_answers_are_carried_out_after_a_hang_up(port: Port) -> None:
    with port.connect() as client:
        port.ask(client, b"AUTH secret")
        port.send_until_stuck(client, ECHO * 400)
        for _ in range(200):  # until the sockets' buffers are empty
            port.turn(after_s=0.0)
        assert port.server.commands < 400
    port.turn_until_all_have_gone()
    assert port.server.commands == 401
