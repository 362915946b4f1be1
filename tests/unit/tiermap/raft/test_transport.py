"""The transport between voters over real sockets: the messages that a partition drops."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
import zmq

from tests.harness.ports import free_ports
from tiercluster.cluster.net.sockets import CONNECT_TIMEOUT_MS
from tiercluster.node.workers.raft_transport import ZmqWire
from tiercluster.tiermap.raft import RaftSettings

WAIT_TIMEOUT_S = 120.0


class Pair:
    def __init__(self, directory: Path) -> None:
        ports = free_ports(2)
        addresses = {"n1": f"127.0.0.1:{ports[0]}", "n2": f"127.0.0.1:{ports[1]}"}
        self.heard: dict[str, list[bytes]] = {"n1": [], "n2": []}
        self.wires = {
            node: ZmqWire(
                RaftSettings(
                    node_id=node,
                    raft_address=addresses[node],
                    peers=tuple(item for item in addresses.items() if item[0] != node),
                    directory=directory / node,
                )
            )
            for node in addresses
        }
        for node, wire in self.wires.items():
            wire.deliver = lambda _, data, node=node: self.heard[node].append(data)  # type: ignore[misc]

    def until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline
            for wire in self.wires.values():
                wire.poll(0.01)

    def send(self, source: str, target: str, data: bytes) -> None:
        """Send until it is accepted: the connection may not be up yet."""
        self.until(lambda: self.wires[source].send(target, data))


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    made = Pair(tmp_path)
    yield made
    for wire in made.wires.values():
        wire.close()


def test_an_unanswered_attempt_to_connect_is_begun_anew(tmp_path: Path) -> None:
    """Left to the kernel, the quorum would be back up to a minute after the end of a partition."""
    with patch.object(zmq.Socket, "connect", autospec=True) as connect:
        wires = Pair(tmp_path).wires
    calls = [call.args for call in connect.call_args_list]
    timeouts = {socket.connect_timeout for socket, where in calls if where.startswith("tcp:")}
    for wire in wires.values():
        wire.close()
    assert timeouts == {CONNECT_TIMEOUT_MS}


class Port:
    """The Raft port of n1, whose only peer is n2, which does not run."""

    def __init__(self, directory: Path) -> None:
        self._address = f"127.0.0.1:{free_ports(1)[0]}"
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._sockets: list[zmq.Socket[bytes]] = []
        self.heard: list[tuple[str, bytes]] = []
        self.wire = ZmqWire(RaftSettings("n1", self._address, (("n2", "127.0.0.1:1"),), directory))
        self.wire.deliver = lambda sender, data: self.heard.append((sender, data))

    def connect(self, name: bytes) -> zmq.Socket[bytes]:
        dealer = self._context.socket(zmq.DEALER)
        self._sockets.append(dealer)
        if name:
            dealer.routing_id = name
        dealer.linger = 1000
        dealer.connect(f"tcp://{self._address}")
        return dealer

    def until(self, condition: Callable[[], bool], timeout_s: float = WAIT_TIMEOUT_S) -> bool:
        deadline = time.monotonic() + timeout_s
        while not condition() and time.monotonic() < deadline:
            self.wire.poll(0.01)
        return condition()

    def close(self) -> None:
        for socket in self._sockets:
            socket.close(0)
        self._context.term()
        self.wire.close()


@pytest.fixture
def port(tmp_path: Path) -> Iterator[Port]:
    made = Port(tmp_path)
    yield made
    made.close()


def test_several_connections_of_one_peer_are_all_read_and_closed(port: Port) -> None:
    """A peer reconnects before its old connection is known to be lost, or another connects in its
    name. Neither silences the other, and nothing of either is kept."""
    for _ in range(3):
        dealers = [port.connect(b"n2") for _ in range(2)]
        for dealer in (*dealers, *dealers):
            dealer.send(b"one")
            assert port.until(lambda: port.heard == [("n2", b"one")])
            port.heard.clear()
        for dealer in dealers:
            dealer.send(b"last")
            dealer.close()
        assert port.until(lambda: port.heard == [("n2", b"last")] * 2)
        port.heard.clear()
    # Only memory shows it.
    assert port.until(lambda: len(port.wire._connections) == 0)  # noqa: SLF001


@pytest.mark.parametrize("name", [b"", b"n3", b"\xff"])
def test_a_sender_that_names_no_peer_is_not_heard(port: Port, name: bytes) -> None:
    stranger, peer = port.connect(name), port.connect(b"n2")
    stranger.send(b"mine")
    assert not port.until(lambda: bool(port.heard), 0.2)
    stranger.close()
    peer.send_multipart([b"two", b"frames"])
    peer.send(b"one")
    assert port.until(lambda: bool(port.heard))
    assert port.heard == [("n2", b"one")]
