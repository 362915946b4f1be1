"""A restricted application chooses the routing id of another connection to the client port."""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from ctypes import CDLL
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import zmq

from tests.harness.cluster import wait_until
from tests.harness.direct_node import APPLICATION, soon
from tiercluster.cluster.net.listener import ConnectionTable
from tiercluster.cluster.net.sockets import Socket, send_frames
from tiercluster.node.access.rights import Rights
from tiercluster.node.access.security import KeyPair, NodeKeys
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers import client_port
from tiercluster.node.workers.peer_links import SEND_MESSAGES, tune
from tiercluster.node.workers.poller import Poller

SERVER, WEB, CI = (KeyPair(*zmq.curve_keypair()) for _ in range(3))
CLIENTS = {
    WEB.public: APPLICATION,
    CI.public: replace(APPLICATION, name="ci", rights=Rights(("ci",))),
}
ROUTING_ID = slice(5)  # of an identity


class PortWithClients:
    def __init__(self, stack: ExitStack) -> None:
        self._stack, self._context = stack, stack.enter_context(zmq.Context())
        settings, poller = NodeSettings(credentials=Path()), stack.enter_context(closing(Poller()))
        keys = NodeKeys(SERVER, SERVER, (), (), CLIENTS, frozenset())
        self.port = client_port.ClientPort(settings, self._context, poller, keys, Counter())
        stack.callback(self.port.close)
        self._number = self.port.socket.bind_to_random_port("tcp://127.0.0.1")

    def connect(self, pair: KeyPair, routing_id: bytes = b"") -> Socket:
        client: Socket = self._stack.enter_context(self._context.socket(zmq.DEALER))
        tune(client, pair, SERVER.public)
        client.rcvtimeo = 120_000
        if routing_id:
            client.routing_id = routing_id
        client.connect(f"tcp://127.0.0.1:{self._number}")
        return client

    def identity_of(self, client: Socket) -> bytes:
        seen: list[bytes] = []
        self.port.on_request = lambda identity, *_: seen.append(identity)
        client.send(b"request")
        assert self.port.socket.poll(120_000)
        self.port.receive()
        return seen[0]

    def reaches(self, routing_id: bytes) -> bool:
        self.port.socket.poll(0)
        try:
            send_frames(self.port.socket, [routing_id, b"probe"])
        except zmq.ZMQError:
            return False
        return True

    def take_over(self, routing_id: bytes) -> Socket:
        """ZeroMQ ignores a connection that comes before it has released the id."""
        while True:
            client = self.connect(CI, routing_id)
            self.identity_of(self.connect(CI))
            if self.reaches(routing_id) and client.poll(1000):
                client.recv()
                return client
            client.close()


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


@pytest.mark.parametrize("speaks", [False, True])
def test_the_next_holder_of_a_routing_id_gets_no_late_answer(
    stack: ExitStack, speaks: bool
) -> None:
    world = PortWithClients(stack)
    with world.connect(WEB) as web:
        world.port.send(identity := world.identity_of(web), [b"answer"], 0.0)
        assert web.recv() == b"answer"
    wait_until(lambda: not world.reaches(identity[ROUTING_ID]), "it has closed")
    ci = world.take_over(identity[ROUTING_ID])
    if speaks:
        world.identity_of(ci)
    assert world.port.send(identity, [b"secret"], 0.0)
    assert world.reaches(identity[ROUTING_ID])
    assert ci.recv() == b"probe"


@pytest.mark.parametrize("speaks", [False, True])
def test_at_a_full_port_the_application_with_most_connections_gives_way(
    stack: ExitStack, monkeypatch: pytest.MonkeyPatch, speaks: bool
) -> None:
    monkeypatch.setattr(
        client_port, "client_connection_table", lambda: ConnectionTable(3, surplus=9)
    )
    world = PortWithClients(stack)
    connections = world.port.connections

    def connect(pair: KeyPair) -> Socket:
        before, client = set(connections), world.connect(pair)
        soon(lambda: world.port.count_connections(0.0) or set(connections) - before)
        return client

    def has_room(client: Socket) -> bool:
        world.port.on_request = served = Mock()
        client.send(b"request")
        assert world.port.socket.poll(120_000)
        world.port.receive()
        return bool(served.call_args.args[3])

    own = [connect(CI) for _ in range(4)]
    if speaks:
        assert list(map(has_room, own)) == [True, True, True, False]
    assert has_room(connect(WEB))
    assert connections.hung_up == 1


@pytest.mark.parametrize("taken", [100, 127, 255])
def test_the_queue_of_a_connection_takes_all_its_answers_however_many_went_before(
    stack: ExitStack, taken: int
) -> None:
    router = PortWithClients(stack).port.socket
    router.bind("inproc://port")  # so the client reads from the port's own queue
    client = stack.enter_context(router.context.socket(zmq.DEALER))
    client.rcvhwm, client.routing_id = 1, b"client"
    client.connect("inproc://port")
    for count in taken, SEND_MESSAGES:
        router.poll(0)
        for _ in range(count):
            send_frames(router, [b"client", b"answer"])
        assert [client.recv() for _ in range(count)] == [b"answer"] * count


def test_routing_ids_differ_between_processes(stack: ExitStack) -> None:
    def first_id() -> bytes:
        CDLL(None).srand(1)  # as in a new process
        world = PortWithClients(stack)
        return world.identity_of(world.connect(WEB))

    assert first_id() != first_id()


def test_only_closed_connections_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_port, "SPARE_SOCKETS", 4)
    sources = client_port.OpenSockets()
    with socket.socket() as lasting:
        sources.note(b"lasting", lasting.fileno())
        for number in range(20):
            with socket.socket() as brief:
                sources.note(b"%d" % number, brief.fileno())
        sources.note(b"19", lasting.fileno())  # a queued request, whose descriptor was reused
        assert len(sources) <= 6
        assert list(filter(sources.is_open, sources)) == [b"lasting"]
