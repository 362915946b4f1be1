"""Keys change on both sides of a connection and messages go on arriving."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
import zmq

from tests.harness.ports import free_ports
from tiercluster.cluster.net.dialer import Dialer, Way
from tiercluster.cluster.net.listener import Listener
from tiercluster.common.names import NAMES

Pair = tuple[bytes, bytes]
WAIT_TIMEOUT_S = 120.0


class DialerAndServer:
    """A CURVE server (without ZAP, so it accepts every key) and a dialer to it."""

    def __init__(self) -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.ours: Pair = zmq.curve_keypair()
        self.server = self.context.socket(zmq.ROUTER)
        self.server.curve_server = True
        self.shown: list[Pair] = [zmq.curve_keypair(), zmq.curve_keypair()]
        self.server.curve_publickey, self.server.curve_secretkey = self.shown[0]
        (port,) = free_ports(1)
        self.address = f"127.0.0.1:{port}"
        self.listener = Listener(self.server, self.address)
        self.listener.bind()
        self.open: set[zmq.Socket[bytes]] = set()

    def dealer(self, way: Way) -> zmq.Socket[bytes]:
        socket = self.context.socket(zmq.DEALER)
        socket.immediate, socket.reconnect_ivl = True, 20
        socket.curve_publickey, socket.curve_secretkey = self.ours
        assert way.server is not None
        socket.curve_serverkey = way.server
        socket.connect(f"tcp://{way.endpoint}")
        return socket

    def dialer(self, *keys: bytes) -> Dialer:
        return Dialer(self.dealer, self.address, keys, self.open.add, self.open.discard)

    def arrives(self, dialer: Dialer, text: bytes) -> bool:
        """Resend until it arrives: a dying connection loses its messages, as it does for Raft."""
        until = time.monotonic() + WAIT_TIMEOUT_S
        while time.monotonic() < until:
            dialer.send([text])
            if self.server.poll(20):
                return self.server.recv_multipart()[-1] == text
        return False


@pytest.fixture
def world() -> Iterator[DialerAndServer]:
    world = DialerAndServer()
    yield world
    world.context.destroy(0)


def test_the_dialer_finds_the_key_that_the_peer_presents(world: DialerAndServer) -> None:
    (first, _), (second, _) = world.shown
    dialer = world.dialer(second, first)
    assert world.arrives(dialer, b"by the second of its keys")
    dialer.close()
    assert not world.open


def test_the_dialer_reconnects_when_the_peer_presents_its_next_key(world: DialerAndServer) -> None:
    (first, _), (second, secret) = world.shown
    dialer = world.dialer(first, second)
    assert world.arrives(dialer, b"one")
    world.listener.rotate_key(second, secret)
    assert world.arrives(dialer, b"two")


def test_a_connection_is_closed_only_once_its_successor_works(world: DialerAndServer) -> None:
    (first, _), (second, _) = world.shown
    dialer = world.dialer(first)
    assert world.arrives(dialer, b"one")
    dialer.renew(lambda way: world.dealer(way._replace(server=second)), (first,))  # never connects
    for _ in range(20):
        assert world.arrives(dialer, b"still")


def test_a_connection_is_closed_at_once_when_the_key_of_its_peer_is_revoked(
    world: DialerAndServer,
) -> None:
    (first, _), (second, _) = world.shown
    dialer = world.dialer(first)
    assert world.arrives(dialer, b"one")
    dialer.renew(world.dealer, (second,))
    assert not dialer.send([b"two"])
    assert len(world.open) == 1


def test_after_a_renewal_the_new_key_is_the_one_that_is_seen(world: DialerAndServer) -> None:
    (first, _), _ = world.shown
    dialer = world.dialer(first)
    assert world.arrives(dialer, b"one")
    opened = set(world.open)
    world.ours = zmq.curve_keypair()
    dialer.renew(world.dealer, (first,))
    until = time.monotonic() + WAIT_TIMEOUT_S
    while len(dialer.sockets) > 1 and time.monotonic() < until:
        assert world.arrives(dialer, b"two")
    assert len(dialer.sockets) == 1
    assert world.open - opened


def test_the_dialer_follows_a_name_to_its_new_address(
    world: DialerAndServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The connection to the old place is lost; nothing answers there any more."""
    leads_to = ["127.0.0.1:1"]
    monkeypatch.setattr(NAMES, "endpoints", lambda _: tuple(leads_to))
    (first, _), _ = world.shown
    dialer = world.dialer(first)
    assert not dialer.send([b"nobody is there"])
    leads_to[:] = [world.address]
    assert world.arrives(dialer, b"found")
