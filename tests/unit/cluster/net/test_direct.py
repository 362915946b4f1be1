"""A direct connection: whom it trusts, and how it ends when the member does not keep up."""

from __future__ import annotations

import select
import socket
from collections import Counter
from collections.abc import Iterator

import pytest

from tests.harness.cluster import wait_until
from tiercluster.cluster.net.link import GREETING_S, MAX_SEND_BYTES, Direct, connect_direct
from tiercluster.cluster.protocol.codec import encode_reply, encode_request
from tiercluster.cluster.protocol.messages import Hello, Kind, Reply, Request, Status, Welcome
from tiercluster.node.backpressure import SLOW_S
from tiercluster.node.workers.direct_port import DirectPort
from tiercluster.node.workers.poller import Poller

CLIENT = b"client-1"
NOW = 100.0
GREETING = encode_request(Request(Kind.HELLO, 0, 0, 0, CLIENT, False, Hello()))


class Node:
    """Answers a greeting as the process ``here``, and everything else with its own frames."""

    def __init__(self) -> None:
        self.counters: Counter[str] = Counter()
        self.poller = Poller()
        self.port = DirectPort(self.poller, self._serve, 10, self.counters)
        self.number = self.port.tcp.listen("127.0.0.1:1", 0)

    def _serve(self, identity: bytes, frames: list[bytes]) -> None:
        if frames == GREETING:
            welcome = Welcome("n1", "here#2", b"")
            frames = encode_reply(Reply(Kind.HELLO, 0, 1, 1, Status.OK, welcome))
        assert self.port.reply(identity, frames)

    def turn(self) -> None:
        self.port.tcp.turn(self.poller.wait(0), NOW)

    def connect(self, process: str) -> Direct:
        return Direct(connect_direct("127.0.0.1:1", self.number), process, CLIENT, NOW)


@pytest.fixture
def node() -> Iterator[Node]:
    made = Node()
    yield made
    made.port.tcp.close()
    made.poller.close()


def greeted(node: Node, direct: Direct) -> bool:
    node.turn()
    direct.greet(NOW)
    return direct.is_ready or direct.is_broken


def ready(node: Node) -> Direct:
    direct = node.connect("here")
    wait_until(lambda: greeted(node, direct), "greeted")
    assert direct.is_ready
    return direct


def test_another_process_at_the_same_address_gets_no_request(node: Node) -> None:
    direct = node.connect("an earlier one")
    wait_until(lambda: greeted(node, direct), "greeted")
    assert direct.is_broken
    assert not direct.is_ready


def test_a_peer_that_does_not_answer_the_greeting_is_given_up(node: Node) -> None:
    direct = node.connect("here")
    direct.greet(NOW + GREETING_S - 0.1)
    assert not direct.is_broken
    direct.greet(NOW + GREETING_S + 0.1)
    assert direct.is_broken


def test_a_peer_that_speaks_another_protocol_is_hung_up_on(node: Node) -> None:
    with socket.create_connection(("127.0.0.1", node.number), 2) as browser:
        browser.sendall(b"POST / HTTP/1.1\r\n\r\n")

        def is_over() -> bool:
            node.turn()
            return bool(select.select([browser], [], [], 0)[0]) and not browser.recv(1)

        wait_until(is_over, "the end")


def test_a_silent_connection_gives_its_place_up(node: Node) -> None:
    client = ready(node)
    with socket.create_connection(("127.0.0.1", node.number), 2) as silent:
        wait_until(lambda: node.turn() is None and len(node.port.tcp) == 2, "accepted")
        node.port.tcp.turn({}, NOW + SLOW_S + 1.0)
        assert silent.recv(1) == b""
    assert len(node.port.tcp) == 1
    assert client.send([b"still there"])


def test_a_message_of_any_size_below_the_limit_arrives_whole(node: Node) -> None:
    direct = ready(node)
    asked = [b"head", b"x" * (MAX_SEND_BYTES - 20)]
    assert direct.send(asked)
    answers: list[list[bytes]] = []

    def has_come() -> bool:
        node.turn()
        if frames := direct.frames(waits=False):
            answers.append(frames)
        return bool(answers)

    wait_until(has_come, "the answer")
    assert answers == [asked]


def test_a_larger_message_is_left_to_zeromq(node: Node) -> None:
    direct = ready(node)
    assert not direct.send([b"head", b"x" * MAX_SEND_BYTES])
    assert direct.is_ready


def test_a_member_that_reads_nothing_never_blocks_a_caller_for_long(node: Node) -> None:
    """A message that it cannot take goes over ZeroMQ. A partly sent message ends the connection,
    because the rest cannot follow."""
    direct = ready(node)
    for _ in range(1000):
        if not direct.send([b"head", b"x" * 200_000]):
            return
    raise AssertionError("the kernel takes everything")


def test_an_answer_sent_before_the_end_of_the_connection_still_counts(node: Node) -> None:
    direct = ready(node)
    assert direct.send([b"one"])

    def is_answered() -> bool:
        node.turn()
        return bool(select.select([direct.socket], [], [], 0)[0])

    wait_until(is_answered, "the answer")
    node.port.tcp.close()
    assert direct.frames() == [b"one"]
    wait_until(lambda: direct.frames(waits=False) is None and direct.is_broken, "the end")
