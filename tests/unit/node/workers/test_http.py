"""The HTTP port: its paths, and its limits on connections and requests."""

from __future__ import annotations

import contextlib
import select
import socket
import struct
import time
import urllib.error
import urllib.request
from collections.abc import Iterable, Iterator

import pytest

from tests.unit.node.monitoring.page.monitored import Monitored
from tiercluster.node.common.messages import ServingChanged
from tiercluster.node.workers import http
from tiercluster.node.workers.http import MAX_CONNECTIONS, HttpServer


class Scraped(Monitored):
    """A coordinator and the port that shows its view."""

    def __init__(self) -> None:
        super().__init__()
        self.hangs = False
        self.server = HttpServer("127.0.0.1:0", self.node.view, None, lambda: not self.hangs)
        self.server.start()

    def metrics(self) -> str:
        return self.get("/metrics")[1]

    def get(self, path: str) -> tuple[int, str]:
        try:
            with urllib.request.urlopen(f"http://{self.server.address}{path}", timeout=120) as page:
                return page.status, page.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()


@pytest.fixture
def scraped() -> Iterator[Scraped]:
    made = Scraped()
    yield made
    made.server.stop()


def test_a_node_whose_workers_hang_is_not_alive(scraped: Scraped) -> None:
    scraped.hangs = True
    assert scraped.get("/healthz") == (503, "a worker hangs\n")


def test_only_a_serving_node_is_ready(scraped: Scraped) -> None:
    assert scraped.get("/healthz") == (200, "alive\n")
    assert scraped.get("/readyz") == (503, "n1 is not serving keys: starting\n")
    scraped.tell(ServingChanged(True, "lease held", 1))
    assert scraped.get("/readyz")[0] == 503, "it has not caught up yet"
    assert scraped.get("/nothing")[0] == 404


def test_a_connection_over_the_limit_is_closed_and_the_port_recovers(scraped: Scraped) -> None:
    host, _, port = scraped.server.address.rpartition(":")
    with contextlib.ExitStack() as stack:
        for _ in range(MAX_CONNECTIONS):
            stack.enter_context(socket.create_connection((host, int(port)), 120))
        assert any(_is_hung_up(stack, host, int(port)) for _ in range(20))
    until = time.monotonic() + 120
    while time.monotonic() < until:
        with contextlib.suppress(OSError):
            assert scraped.get("/healthz") == (200, "alive\n")
            assert scraped.event("http_clients_refused")
            return
    pytest.fail("no place was given back")


def _is_hung_up(stack: contextlib.ExitStack, host: str, port: int) -> bool:
    connection = stack.enter_context(socket.create_connection((host, port), 120))
    connection.settimeout(0.2)
    try:
        return connection.recv(1) == b""
    except TimeoutError:  # one before it is not accepted yet
        return False


def test_a_client_that_leaves_early_leaves_no_traceback(
    scraped: Scraped, capfd: pytest.CaptureFixture[str]
) -> None:
    host, _, port = scraped.server.address.rpartition(":")
    for _ in range(20):
        with socket.create_connection((host, int(port)), 120) as leaving:
            leaving.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            leaving.sendall(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n" * 20)
    assert scraped.get("/healthz")[0] == 200
    assert "Traceback" not in capfd.readouterr().err


def _answer_to(scraped: Scraped, pieces: Iterable[bytes], pause_s: float = 0.0) -> bytes:
    host, _, port = scraped.server.address.rpartition(":")
    with socket.create_connection((host, int(port)), 120) as client:
        for piece in pieces:
            client.sendall(piece)
            if select.select([client], [], [], pause_s)[0]:
                break
        return client.recv(100)


def test_a_long_head_is_refused_before_it_is_parsed(scraped: Scraped) -> None:
    head = b"GET /healthz HTTP/1.1\r\nX: %b\r\n\r\n" % (b"x" * 40_000)
    assert b" 431 " in _answer_to(scraped, [head])
    assert scraped.event("http_clients_refused") == 1


def test_a_request_that_trickles_in_does_not_keep_its_place(
    scraped: Scraped, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "REQUEST_TIMEOUT_S", 0.1)
    pieces = [b"GET /healthz HTTP/1.1\r\n", *[b"X: y\r\n"] * 50, b"\r\n"]
    assert b" 408 " in _answer_to(scraped, pieces, 0.05)
