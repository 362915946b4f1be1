"""The client port on real sockets: answers that a client has not read, and requests that wait."""

from __future__ import annotations

import os
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import zmq

from tests.harness import zmtp
from tests.harness.cluster import wait_until
from tests.harness.direct_node import APPLICATION
from tiercluster.cluster.net import listener
from tiercluster.node import memory_budget
from tiercluster.node.access.backpressure import CLIENT_TIMEOUT_S, SHORT_TIMEOUT_S
from tiercluster.node.access.security import KeyPair, NodeKeys
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers import client_port
from tiercluster.node.workers.client_port import ClientPort
from tiercluster.node.workers.peer_links import tune
from tiercluster.node.workers.poller import Poller

ANSWER = [b"head", bytes(8 * 2**20)]


class ClientPortUnderTest:
    """A port with one client, which has sent a request."""

    def __init__(self, stack: ExitStack) -> None:
        context, poller = stack.enter_context(zmq.Context()), stack.enter_context(closing(Poller()))
        self.counters = Counter[str]()
        self.port = ClientPort(NodeSettings(), context, poller, None, self.counters)
        stack.callback(self.port.close)
        self.served: list[list[bytes]] = []
        self.port.on_request = lambda identity, frames, role, has_room: self.served.append(frames)
        self.unread, self.router = self.port.unread_answers, self.port.socket
        self.router.sndhwm = 10
        number = self.router.bind_to_random_port("tcp://127.0.0.1")
        self.client: socket.socket = stack.enter_context(zmtp.connect(number, b"c"))
        self.client.settimeout(120)
        self.send([b"request"])
        self.port.receive()
        self.port.count_connections(0.0)
        assert len(self.port.connections) == 1
        self.counters.clear()

    def send(self, frames: list[bytes]) -> None:
        self.client.sendall(zmtp.message(frames))
        assert self.router.poll(120_000)

    def is_empty(self) -> bool:
        self.router.poll(0)
        self.unread.recount(0.0)
        return not self.unread.size_bytes


@pytest.fixture
def connected() -> Iterator[ClientPortUnderTest]:
    with ExitStack() as stack:
        yield ClientPortUnderTest(stack)


@pytest.fixture
def world(connected: ClientPortUnderTest) -> ClientPortUnderTest:
    """The client has been sent five large answers."""
    for _ in range(5):
        assert connected.port.send(b"c", ANSWER, 0.0)
    return connected


def test_a_connection_is_clogged_until_it_has_read(world: ClientPortUnderTest) -> None:
    world.unread.recount(0.0)
    assert world.unread.is_clogged(b"c")
    assert not world.unread.is_clogged(b"other")
    left = 5 * len(zmtp.message(ANSWER))
    while left:
        left -= len(world.client.recv(2**20))
    wait_until(world.is_empty, "all answers have left")
    assert not world.unread.is_clogged(b"c")


@pytest.mark.linux
def test_a_client_to_which_bytes_are_still_leaving_is_only_slow(
    world: ClientPortUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_port, "STUCK_S", 3600.0)
    world.unread.recount(CLIENT_TIMEOUT_S - 1)
    world.unread.recount(2 * CLIENT_TIMEOUT_S)
    assert not world.counters


@pytest.mark.parametrize("is_crowded", [True, False])
def test_a_client_that_never_reads_is_hung_up_on(
    world: ClientPortUnderTest, is_crowded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_crowded:
        monkeypatch.setattr(memory_budget, "MAX_ANSWER_BYTES", 2**20)
    else:  # the kernel's clock cannot be moved, and by that the connection has just sent something
        monkeypatch.setattr(client_port, "STUCK_S", 0.0)
    assert world.unread.is_clogged(b"other") is is_crowded
    timeout_s = SHORT_TIMEOUT_S if is_crowded else CLIENT_TIMEOUT_S
    world.unread.recount(timeout_s - 1)
    assert not world.counters
    world.unread.recount(2 * timeout_s)
    assert world.counters == {"clients_dropped_not_reading": 1}
    wait_until(world.is_empty, "its answers are freed")


def test_an_answer_without_room_is_not_lost_in_silence(world: ClientPortUnderTest) -> None:
    assert not all(world.port.send(b"c", [b"small"], 0.0) for _ in range(100))
    assert world.port.send(b"gone", [b"small"], 0.0)


def test_smaller_answers_are_counted_together(world: ClientPortUnderTest) -> None:
    before = world.unread.size_bytes
    for _ in range(2):
        assert world.port.send(b"c", [bytes(300_000)], 0.0)
    assert world.unread.size_bytes == before + 600_000


@pytest.mark.linux
def test_only_unread_requests_count_and_those_of_a_dropped_connection_are_not_served(
    connected: ClientPortUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_budget, "MAX_UNREAD_REQUEST_BYTES", 5000)
    port = connected.port
    connected.send([bytes(6000)])
    port.receive()
    port.count_unread_requests(0.0)
    assert not connected.counters
    connected.send([bytes(6000)])
    port.count_unread_requests(0.0)
    assert connected.counters == {"clients_dropped_memory": 1}
    port.receive()
    assert len(connected.served) == 2
    assert connected.client.recv(1) == b""


def test_a_message_of_too_many_frames_is_thrown_away_in_slices(
    connected: ClientPortUnderTest,
) -> None:
    connected.send([b"x"] * 1000)
    slices = 1
    while connected.port.receive():
        slices += 1
    assert slices > 2
    connected.send([b"next"])
    connected.port.receive()
    assert connected.served[1:] == [[b"x"] * 3, [b"next"]]


@pytest.mark.parametrize("has_spoken", [True, False])
@pytest.mark.parametrize("is_demoted", [True, False])
def test_a_silent_connection_is_closed_when_its_key_loses_its_role(
    has_spoken: bool, is_demoted: bool
) -> None:
    """One that has never spoken may have taken the identity of an earlier connection."""
    server, kept, gone = (KeyPair(*zmq.curve_keypair()) for _ in range(3))
    keys = NodeKeys(server, server, (), (), {kept.public: APPLICATION}, frozenset({gone.public}))
    with zmq.Context() as context, closing(Poller()) as poller, ExitStack() as stack:
        port = ClientPort(
            NodeSettings(credentials=Path("unread")), context, poller, keys, Counter()
        )
        stack.callback(port.close)
        port.on_request = Mock()
        number = port.socket.bind_to_random_port("tcp://127.0.0.1")

        def connect(name: bytes, pair: KeyPair, speaks: bool) -> zmq.Socket[bytes]:
            client = stack.enter_context(context.socket(zmq.DEALER))
            tune(client, pair, server.public)
            client.routing_id, client.reconnect_ivl = name, -1
            client.connect(f"tcp://127.0.0.1:{number}")
            wait_until(lambda: is_connected(name), "it has connected")
            assert client.poll(120_000)
            client.recv()
            port.count_connections(0.0)
            if speaks:
                client.send(b"request")
                assert port.socket.poll(120_000)
                port.receive()
            return client

        def is_connected(name: bytes) -> bool:
            port.socket.poll(0)
            with suppress(zmq.ZMQError):
                port.socket.send_multipart([name, b"push"], zmq.NOBLOCK)
                return True
            return False

        stays, leaves = connect(b"kept", kept, True), connect(b"gone", gone, has_spoken)
        clients = {**keys.clients, gone.public: APPLICATION} if is_demoted else keys.clients
        port.use_keys(replace(keys, clients=clients, admins=frozenset()))
        for name in (b"gone" + gone.public, b"kept" + kept.public):
            port.send(name, [b"late"], 0.0)
        assert stays.poll(120_000)
        assert not leaves.poll(50)


def test_a_revocation_spares_a_socket_that_has_the_descriptor_of_an_earlier_connection(
    connected: ClientPortUnderTest,
) -> None:
    connections = connected.port.connections
    (descriptor,) = connections
    connected.router.unbind(connected.router.getsockopt_string(zmq.LAST_ENDPOINT))

    def is_free() -> bool:
        connected.router.poll(0)
        return not os.path.exists(f"/dev/fd/{descriptor}")

    wait_until(is_free, "the connection has ended")
    with ExitStack() as stack:
        ends = [stack.enter_context(end) for _ in range(20) for end in socket.socketpair()]
        (heir,) = (end for end in ends if end.fileno() == descriptor)
        connections.keep_only(())
        assert heir.send(b"x") == 1
    assert not len(connections)


def test_a_queued_request_is_not_credited_to_the_next_connection_on_its_descriptor(
    connected: ClientPortUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = connected.port
    number = connected.client.getpeername()[1]

    def is_counted(count: int) -> bool:
        port.count_connections(0.0)
        return len(port.connections) == count

    with monkeypatch.context() as patch:
        patch.setattr(listener, "is_from_own_user", lambda connection: False)
        with zmtp.connect(number, b"other") as other_user:
            wait_until(lambda: is_counted(2), "the other user has connected")
            _, descriptor = port.connections
            other_user.sendall(zmtp.message([b"forbidden"]))
            assert connected.router.poll(120_000)
            own_socket = socket.socket()  # now, so that it cannot take that descriptor
            os.dup2(0, spare := other_user.detach())  # hangs up, but frees no descriptor
        wait_until(lambda: is_counted(1), "the other user has left")
        wait_until(lambda: not os.path.exists(f"/dev/fd/{descriptor}"), "its descriptor is free")

    with own_socket:
        own_socket.connect(("127.0.0.1", number))
        wait_until(lambda: is_counted(2), "our own user has connected")
        assert list(port.connections)[-1] == descriptor
        while port.receive():
            pass
    os.close(spare)
    assert connected.served == [[b"request"]]
