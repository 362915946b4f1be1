"""The direct port with keys: who gets in, for how long, and what a stranger can cost."""

from __future__ import annotations

import select
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

import pytest

from tests.harness.direct_node import ADMIN, APPLICATION, GREETING, KEYS, N1, OTHER, WEB, Node, soon
from tiercluster.cluster.net.direct import Direct, DirectEndpoint, offer_in
from tiercluster.cluster.protocol.framing import Ticket, joined
from tiercluster.cluster.protocol.messages import Role, Welcome
from tiercluster.node.access import backpressure
from tiercluster.node.access.backpressure import (
    MAX_UNAUTHENTICATED_READS,
    MIN_STEP_S,
    PORT_TURN_S,
    UNAUTHENTICATED_SHARE,
)
from tiercluster.node.access.security import KeyPair
from tiercluster.node.workers import certificate


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


@pytest.fixture
def node(stack: ExitStack) -> Node:
    return stack.enter_context(closing(Node(KEYS)))


def ticket_of(node: Node, key: bytes = WEB) -> Ticket:
    ticket = node.offer(key).ticket
    assert ticket is not None
    return ticket


def gets_in(node: Node, ticket: Ticket) -> bool:
    return node.greeted(DirectEndpoint("here", node.number, ticket)).is_ready


def works(node: Node, direct: Direct) -> bool:
    return direct.send([b"ping"]) and node.answers(direct, 1) == [[b"ping"]]


def stranger(stack: ExitStack, node: Node) -> socket.socket:
    connection = stack.enter_context(socket.create_connection(("127.0.0.1", node.number), 5))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def is_hung_up_on(node: Node, connection: socket.socket) -> bool:
    node.turn()
    with suppress(ConnectionError):
        return bool(select.select([connection], [], [], 0)[0]) and not connection.recv(9999)
    return True


# --- who gets in ----------------------------------------------------------------------------------


def test_an_application_leaves_a_place_for_another(stack: ExitStack) -> None:
    keys = replace(KEYS, clients={WEB: APPLICATION, OTHER: replace(APPLICATION, name="other")})
    node = stack.enter_context(closing(Node(keys, limit=3)))

    def connect(key: bytes) -> Direct:
        return node.greeted(node.offer(key))

    connections = [connect(key) for key in (WEB, WEB, WEB, OTHER)]
    assert [connection.is_ready for connection in connections] == [True, True, False, True]
    connections[0].socket.close()
    connections[3].socket.close()
    soon(lambda: node.turn() or len(node.port) == 1)
    assert connect(WEB).is_ready


def test_a_connection_has_the_role_of_the_key_that_got_the_token(node: Node) -> None:
    for key in (WEB, ADMIN, N1):
        node.ready(key)
    assert node.roles == [Role.CLIENT, Role.ADMIN, Role.NODE]


def test_a_token_cannot_be_made_up_moved_to_another_key_or_brought_from_another_node(
    node: Node, stack: ExitStack
) -> None:
    ticket, foreign = ticket_of(node), ticket_of(stack.enter_context(closing(Node(KEYS))))
    for token in (WEB + bytes(32), ticket.token.replace(WEB, ADMIN), foreign.token):
        assert not gets_in(node, replace(ticket, token=token))
    assert (node.roles, node.counters["direct_tokens_refused"]) == ([], 3)


def test_a_valid_token_without_tls_is_not_served(node: Node, stack: ExitStack) -> None:
    connection = stranger(stack, node)
    connection.sendall(ticket_of(node).token + joined(GREETING))
    soon(lambda: is_hung_up_on(node, connection))
    assert node.roles == []


def test_the_holder_of_another_certificate_never_gets_the_token(
    node: Node, stack: ExitStack
) -> None:
    impostor = stack.enter_context(closing(Node(KEYS)))
    direct = impostor.greeted(node.offer()._replace(port=impostor.number))
    assert direct.is_broken
    direct.socket.close()
    soon(lambda: impostor.turn() or not len(impostor.port))
    assert not [name for name in impostor.counters if "tokens" in name]


def test_a_client_with_keys_takes_no_offer_of_plain_tcp(node: Node) -> None:
    welcome, ticket = Welcome("n1", "here#2", b"", direct_port=7), ticket_of(node)
    assert offer_in(welcome, b"", has_keys=True) is None
    assert offer_in(welcome, ticket.encode(), has_keys=True) == node.offer()


def test_an_offer_does_not_show_its_token(node: Node) -> None:
    assert WEB.decode() not in repr(node.offer())


def test_a_node_that_cannot_make_a_certificate_offers_nothing_and_serves_nobody(
    stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificate, "new_certificate", lambda: open("/no/dev/fd"))  # noqa: SIM115
    node = stack.enter_context(closing(Node(KEYS)))
    assert node.offer().ticket is None
    connection = stranger(stack, node)
    connection.sendall(joined(GREETING) * 9)
    soon(lambda: is_hung_up_on(node, connection))
    assert node.roles == []


# --- new keys -------------------------------------------------------------------------------------


def test_a_revoked_key_loses_its_connections_and_its_token_and_others_keep_theirs(
    node: Node,
) -> None:
    web, other, ticket = node.ready(WEB), node.ready(OTHER), ticket_of(node, WEB)
    node.port.use_keys(replace(KEYS, clients={OTHER: APPLICATION}))
    assert not works(node, web)
    assert not gets_in(node, ticket)
    assert works(node, other)


def test_a_key_that_gets_a_lower_role_does_not_keep_the_higher_one(node: Node) -> None:
    admin, ticket = node.ready(ADMIN), ticket_of(node, ADMIN)
    node.port.use_keys(replace(KEYS, clients={ADMIN: APPLICATION}, admins=frozenset()))
    assert not works(node, admin)
    assert gets_in(node, ticket)
    assert node.roles == [Role.ADMIN, Role.CLIENT]


def test_a_new_key_of_the_cluster_ends_the_certificate_the_tokens_and_the_connections(
    node: Node,
) -> None:
    direct, old = node.ready(), ticket_of(node)
    node.port.use_keys(replace(KEYS, server=KeyPair(b"t" * 40, b"")))
    new = ticket_of(node)
    assert not works(node, direct)
    assert not gets_in(node, replace(new, token=old.token))
    assert not gets_in(node, replace(new, fingerprint=old.fingerprint))
    assert gets_in(node, new)


# --- strangers ------------------------------------------------------------------------------------


@pytest.mark.parametrize(("most", "connected"), [(4, 4 + 1), (99, 10)])
def test_strangers_give_way_to_a_client_and_never_take_its_place(
    node: Node, stack: ExitStack, monkeypatch: pytest.MonkeyPatch, most: int, connected: int
) -> None:
    monkeypatch.setattr(backpressure, "MAX_UNAUTHENTICATED", most)
    early = node.ready()
    for _ in range(20):
        stranger(stack, node)
    soon(lambda: node.turn() or node.counters["direct_clients_dropped_unknown"] == 21 - connected)
    assert len(node.port) == connected
    assert works(node, node.ready())
    assert works(node, early)


def test_strangers_wait_once_their_time_is_spent_and_clients_do_not(
    stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each step then costs MIN_STEP_S, even if a garbage collection falls into it.
    monkeypatch.setattr("time.thread_time", lambda: 0.0)
    node = stack.enter_context(closing(Node(KEYS, limit=999)))
    direct = node.ready()
    for _ in range(100):
        stranger(stack, node)
    node.turn(after_s=1.0)
    for _ in range(100):
        node.turn(after_s=0.0)
    accepted = len(node.port)
    assert accepted <= 2 + PORT_TURN_S / MIN_STEP_S
    assert node.poller.wait(0) == {}  # the shard sleeps
    assert node.port.due > node.now
    assert direct.send([b"ping"])
    soon(lambda: node.turn(after_s=0.0) or direct.frames(waits=False))
    for _ in range(100):
        node.turn(after_s=0.001)
    assert accepted < len(node.port) <= accepted + 1 + 0.1 * UNAUTHENTICATED_SHARE / MIN_STEP_S


def test_a_stranger_that_trickles_its_handshake_is_hung_up_on(node: Node, stack: ExitStack) -> None:
    connection = stranger(stack, node)
    connection.sendall(b"\x16\x03\x01\x10\x00")  # a record of 4 KiB begins
    for _ in range(MAX_UNAUTHENTICATED_READS + 2):
        with suppress(ConnectionError):
            connection.sendall(b"\x01")
        node.turn(after_s=0.1)
    soon(lambda: node.turn(after_s=0.0) or node.counters["direct_clients_dropped_unknown"])


def test_an_older_version_of_tls_is_refused(node: Node, stack: ExitStack) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    old = context.wrap_socket(stranger(stack, node), do_handshake_on_connect=False)
    stack.enter_context(old).setblocking(False)

    def has_shaken_hands() -> bool:
        node.turn()
        with suppress(ssl.SSLWantReadError):
            return old.do_handshake() is None
        return False

    with pytest.raises(ssl.SSLError, match="PROTOCOL_VERSION"):
        soon(has_shaken_hands)


@pytest.mark.skipif(shutil.which("openssl") is None, reason="it is the client")
@pytest.mark.parametrize(("group", "is_allowed"), [("P-256", True), ("P-521", False)])
def test_a_stranger_cannot_ask_for_a_costly_key_exchange(
    node: Node, group: str, is_allowed: bool
) -> None:
    command = ["openssl", "s_client", "-connect", f"127.0.0.1:{node.number}", "-groups", group]
    null, pipe = subprocess.DEVNULL, subprocess.PIPE
    with subprocess.Popen(command, stdin=null, stdout=pipe, stderr=null, text=True) as client:
        soon(lambda: node.turn() or node.poller.wait(0.01) is None or client.poll() is not None)
        assert ("BEGIN CERTIFICATE" in client.communicate()[0]) is is_allowed
