"""Real clients and a real node with keys: they talk over TLS, and over ZeroMQ when that fails."""

from __future__ import annotations

import asyncio
import os
import select
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import zmq

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.options import preferring_entries
from tests.harness.ports import free_ports
from tests.harness.process import WAIT_TIMEOUT_S
from tests.integration.both_clients import Blocking
from tiercluster import AsyncClient
from tiercluster.client.admin import Admin
from tiercluster.cluster.net import direct, link
from tiercluster.cluster.net.curve_keys import load_client_keys
from tiercluster.cluster.net.link import Link
from tiercluster.cluster.protocol.codec import decode_reply, decode_request, encode_request
from tiercluster.cluster.protocol.framing import Ticket
from tiercluster.cluster.protocol.messages import Hello, Kind, Request, Welcome
from tiercluster.cluster.session import attempt, members, session
from tiercluster.errors import Unauthorized
from tiercluster.tiermap import Drain, Tier

SECRET = b"a value that nobody on the way may read"


class Cluster(ClusterUnderTest):
    def __init__(self, directory: Path) -> None:
        [self.direct_port] = free_ports(1)
        self.web = directory / "keys" / "clients" / "web"
        super().__init__(
            directory,
            nodes=1,
            sizes={"hot": "256MiB"},
            flags=[f"--direct=127.0.0.1:{self.direct_port}"],
            env={"TIERCLUSTER_CREDENTIALS": str(directory / "keys")},
        )
        assert self.cli("keygen", "--out", str(directory / "keys"), "--client", "web").code == 0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("direct")) as made:
        yield made


@pytest.fixture(params=["threads", "asyncio"])
def client(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[Any]:
    options: dict[str, Any] = {
        "credentials": cluster.web,
        "serializer": "bytes",
        "timeout": WAIT_TIMEOUT_S,
    }
    if request.param == "threads":
        with cluster.client(**options) as made:
            yield made
    else:
        with (
            closing(asyncio.new_event_loop()) as loop,
            Blocking(loop, AsyncClient(cluster.addresses, **options)) as made,
        ):
            yield made


@pytest.fixture
def over_zeromq(monkeypatch: pytest.MonkeyPatch) -> list[Kind]:
    """The requests that take ZeroMQ, but for subscriptions. A busy host is no reason for one."""
    kinds: list[Kind] = []
    send = Link.send

    def noted(self: Link, frames: list[bytes]) -> bool:
        kinds.extend({decode_request(frames).kind} - {Kind.SUBSCRIBE})
        return send(self, frames)

    monkeypatch.setattr(Link, "send", noted)
    monkeypatch.setattr(direct, "DOUBT_S", 2.0)
    return kinds


def until_direct(call: Any, over_zeromq: list[Kind]) -> None:
    def is_direct() -> bool:
        over_zeromq.clear()
        call()
        return not over_zeromq

    wait_until(is_direct, "calls take the direct connection")


class Middlebox(threading.Thread):
    """Forwards one connection and keeps what it has ``seen``. With ``is_forgetful`` it forwards no
    more, and tells nobody."""

    def __init__(self, to: int) -> None:
        super().__init__(daemon=True)
        self._to = to
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.seen = b""
        self.is_forgetful = False

    def run(self) -> None:
        with self.listener.accept()[0] as near, socket.socket() as far:
            far.connect(("127.0.0.1", self._to))
            while True:
                source = select.select([near, far], [], [])[0][0]
                try:
                    if not (data := source.recv(2**16)):
                        return
                except ConnectionError:
                    return
                self.seen += data
                if not self.is_forgetful:
                    (far if source is near else near).sendall(data)


def divert(monkeypatch: pytest.MonkeyPatch, port: int) -> None:
    def diverted(*args: Any, **options: Any) -> direct.DirectEndpoint | None:
        offer = direct.offer_in(*args, **options)
        return offer and offer._replace(port=port)

    monkeypatch.setattr(members, "offer_in", diverted)


def test_values_of_every_size_take_the_direct_connection(
    client: Any, over_zeromq: list[Kind], monkeypatch: pytest.MonkeyPatch
) -> None:
    """No timer helps: only the socket can say that it has room for more."""
    for module, timer in (
        (attempt, "MAX_SILENCE_S"),
        (members, "RENEW_S"),
        (session, "RENEW_S"),
        (session, "EVENTS_LOST_S"),
    ):
        monkeypatch.setattr(module, timer, 3600.0)

    def with_little_room(connection: socket.socket, *rest: Any) -> direct.Direct:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2**16)
        return direct.Direct(connection, *rest)

    monkeypatch.setattr(link, "Direct", with_little_room)
    until_direct(lambda: client.get("k"), over_zeromq)
    values = {f"k{size}": os.urandom(size) for size in (1, 2**10, 2**16, 2**20, 2**23 - 100)}
    preferring_entries(client)
    for key, value in values.items():
        assert client.set(key, value)
        assert client.get(key) == value
    assert client.get_many(values) == values
    assert (over_zeromq, client.stats().retries) == ([], 0)


def test_an_application_may_do_no_more_there_than_its_key_allows(
    cluster: Cluster, over_zeromq: list[Kind]
) -> None:
    with Admin([cluster.addresses], credentials=cluster.web) as admin:

        def drain() -> None:
            with pytest.raises(Unauthorized, match="this requires admin credentials, not client"):
                admin.propose(Drain(id="d", by="web", time=0.0, node="n1", tiers=(Tier.HOT,)))

        until_direct(drain, over_zeromq)


@pytest.mark.alone  # a reply that takes 0.1 s causes another retry
def test_nothing_can_be_read_on_the_way_and_a_forgotten_connection_fails_no_call(
    cluster: Cluster, client: Any, over_zeromq: list[Kind], monkeypatch: pytest.MonkeyPatch
) -> None:
    box = Middlebox(cluster.direct_port)
    with box.listener:
        box.start()
        divert(monkeypatch, box.listener.getsockname()[1])
        until_direct(lambda: client.set("secret", SECRET), over_zeromq)
        assert load_client_keys(cluster.web).public not in box.seen  # a token begins with it
        assert SECRET not in box.seen
        monkeypatch.setattr(direct, "DOUBT_S", 0.1)
        client.delete("count")
        box.is_forgetful = True
        assert [client.incr("count", initial=0) for _ in range(30)] == list(range(1, 31))
        assert client.stats().retries == 1


def test_calls_take_zeromq_while_the_port_does_not_answer(
    client: Any, over_zeromq: list[Kind], monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as mute:
        divert(monkeypatch, mute.getsockname()[1])
        assert client.set("k", b"v")
        assert client.get("k") == b"v"
    assert client.get("k") == b"v"
    assert over_zeromq[-2:] == [Kind.GET, Kind.GET]


def test_a_client_that_knows_no_tickets_sees_the_greeting_that_it_always_saw(
    cluster: Cluster,
) -> None:
    keys = load_client_keys(cluster.web)
    with ExitStack() as stack:
        dealer = stack.enter_context(stack.enter_context(zmq.Context()).socket(zmq.DEALER))
        dealer.curve_publickey, dealer.curve_secretkey = keys.public, keys.secret
        dealer.curve_serverkey, dealer.rcvtimeo = keys.server, int(WAIT_TIMEOUT_S * 1000)
        dealer.connect(f"tcp://{cluster.addresses}")
        hello = Request(Kind.HELLO, 1, 0, 0, bytes(8), False, Hello())
        dealer.send_multipart(encode_request(hello))
        reply = decode_reply(dealer.recv_multipart())
    assert isinstance(reply.fields, Welcome)
    assert reply.fields.direct_port == 0
    ticket = Ticket.decode(reply.body)
    assert ticket is not None
    assert ticket.port == cluster.direct_port


@pytest.mark.slow
def test_after_a_rotation_calls_return_to_the_direct_connection(
    tmp_path: Path, over_zeromq: list[Kind]
) -> None:
    with Cluster(tmp_path) as cluster, cluster.client(credentials=cluster.web) as client:

        def rotate(step: str) -> None:
            before = cluster.log("n1").count("keys_renewed")
            assert cluster.cli("keygen", "--out", f"{tmp_path}/keys", "--rotate", step).code == 0
            cluster.processes["n1"].send(signal.SIGHUP)
            wait_until(lambda: cluster.log("n1").count("keys_renewed") > before, "it reloads")

        until_direct(lambda: client.set("k", 1), over_zeromq)
        for step in ("start", "switch", "finish"):
            rotate(step)
        wait_until(lambda: client.get("k") == 1 and Kind.HELLO in over_zeromq, "it reconnects")
        until_direct(lambda: client.get("k"), over_zeromq)
