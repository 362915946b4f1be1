"""A direct connection: whom it trusts, and how it ends when the member does not keep up."""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.harness.direct_node import KEYS, NOW, Node, soon
from tiercluster.cluster.net import direct as direct_module
from tiercluster.cluster.net.direct import DOUBT_S, GREETING_S, SILENT_S, Direct
from tiercluster.cluster.net.tls import PinnedStream, TlsStream, server_context
from tiercluster.cluster.protocol.framing import LARGE_BYTES, Body
from tiercluster.node.access.backpressure import CLIENT_TIMEOUT_S
from tiercluster.node.workers.certificate import new_certificate

MIB = 2**20


@pytest.fixture(params=[None, KEYS], ids=["plain", "tls"])
def node(request: pytest.FixtureRequest) -> Iterator[Node]:
    with closing(Node(request.param)) as made:
        yield made


def clogged(node: Node) -> tuple[Direct, list[list[bytes]]]:
    """A connection whose socket takes no more, and what it was given."""
    direct, asked = node.ready(), []
    while not direct.is_writing:
        asked.append([b"head", os.urandom(8) * (MIB // 8)])
        assert direct.send(asked[-1])
    return direct, asked


def test_another_process_at_the_same_address_gets_no_request(node: Node) -> None:
    direct = node.greeted(node.offer()._replace(process="an earlier one"))
    assert direct.is_broken
    assert not direct.is_ready


def test_a_peer_that_does_not_answer_the_greeting_is_given_up(node: Node) -> None:
    direct = node.connect(node.offer())
    direct.greet(NOW + GREETING_S - 0.1)
    assert not direct.is_broken
    direct.greet(NOW + GREETING_S + 0.1)
    assert direct.is_broken


def test_a_client_that_seldom_makes_a_call_still_completes_the_greeting(node: Node) -> None:
    direct = node.connect(node.offer())
    for call in range(1, 4):
        soon(lambda: direct.is_ready or node.has_written_to(direct))
        if not direct.is_ready:
            direct.greet(NOW + call * 2 * GREETING_S)
            direct.greet(NOW + call * 2 * GREETING_S + 0.1)
        assert not direct.is_broken
    assert direct.is_ready


def test_a_peer_that_speaks_another_protocol_is_hung_up_on(node: Node) -> None:
    with socket.create_connection(("127.0.0.1", node.number), 2) as browser:
        browser.sendall(b"POST / HTTP/1.1\r\n\r\n")

        def is_over() -> bool:
            node.turn()
            return bool(select.select([browser], [], [], 0)[0]) and not browser.recv(99)

        soon(is_over)


def test_a_silent_connection_gives_its_place_up(node: Node) -> None:
    client = node.ready()
    with socket.create_connection(("127.0.0.1", node.number), 2) as silent:
        soon(lambda: node.turn() is None and len(node.port) == 2)
        node.port.turn({}, node.now + CLIENT_TIMEOUT_S + 1.0)
        assert silent.recv(1) == b""
    assert len(node.port) == 1
    assert client.send([b"still there"])


def test_messages_of_any_size_arrive_whole_and_in_order(node: Node) -> None:
    direct = node.ready()
    sizes = 1, 2**14 - 12, 2**14, LARGE_BYTES - 1, LARGE_BYTES, 200_000, MIB, MIB + 1, 9 * MIB
    asked = [[b"head", os.urandom(size)] for size in sizes]
    assert all(map(direct.send, asked))
    assert node.answers(direct, len(asked)) == asked


def test_a_member_that_reads_nothing_blocks_no_caller_and_gets_it_all_later(node: Node) -> None:
    direct, asked = clogged(node)
    assert direct.frames() is None
    assert node.answers(direct, len(asked)) == asked
    assert not direct.is_writing


def test_a_small_message_is_left_to_zeromq_while_large_ones_wait(node: Node) -> None:
    direct, _ = clogged(node)
    assert not direct.send([b"head"])
    assert direct.is_ready


def test_large_messages_are_left_to_zeromq_once_too_many_wait(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct_module, "MAX_UNSENT_BYTES", 2 * MIB)
    direct, _ = clogged(node)
    assert [direct.send([b"head", bytes(MIB)]) for _ in range(3)] == [True, True, False]


def test_a_silent_connection_is_avoided_and_then_given_up(node: Node) -> None:
    direct = node.ready()
    assert direct.send([b"one"])
    direct.begin_wait(NOW)
    direct.proceed(NOW + DOUBT_S / 2)
    assert direct.send([b"two"])
    direct.proceed(NOW + DOUBT_S)
    assert direct.is_ready
    assert not direct.send([b"three"])
    direct.proceed(NOW + SILENT_S)
    assert direct.is_broken


def test_a_request_without_an_answer_does_not_end_a_connection_that_works(node: Node) -> None:
    direct = node.ready()
    assert direct.send([b"ignore"])
    direct.begin_wait(NOW)
    direct.proceed(NOW + DOUBT_S)
    node.answers(direct, 1)
    direct.proceed(NOW + SILENT_S)
    assert direct.send([b"two"])


def test_an_answer_sent_before_the_end_of_the_connection_still_counts(node: Node) -> None:
    direct = node.ready()
    assert direct.send([b"one"])
    soon(lambda: node.has_written_to(direct))
    node.port.close()
    assert direct.frames() == [b"one"]
    soon(lambda: direct.frames(waits=False) is None and direct.is_broken)


def test_what_follows_a_body_in_the_same_tls_record_is_not_left_behind() -> None:
    (identity, fingerprint), (near, far) = new_certificate(), socket.socketpair()
    with near, far:
        client, server = PinnedStream(near, fingerprint), TlsStream(far, server_context(identity))
        while not client.open():
            server.receive(None)
        assert client.send(b"bodyrest") == 8
        body = Body(b"head", 4)
        assert server.receive(body) == b"rest"
        assert body.frames() == [b"head", b"body"]
