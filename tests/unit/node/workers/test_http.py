"""The HTTP port: a node's metrics as a scrape sees them."""

from __future__ import annotations

import contextlib
import select
import socket
import struct
import time
import urllib.error
import urllib.request
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

import pytest

from tests.harness.joins import joined
from tests.unit.node.core_world import CoreWorld
from tiercluster.node.control.coordinator import Coordinator
from tiercluster.node.latency import IDLE, Pace
from tiercluster.node.messages import PingReceived, ServingChanged, ShardStats, TierStats
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers import http
from tiercluster.node.workers.http import MAX_CONNECTIONS, HttpServer
from tiercluster.tiermap import MapState, apply
from tiercluster.tiermap.raft import Applied, RaftCounters


class Scraped:
    """A coordinator and the port that shows its view."""

    def __init__(self) -> None:
        self.node = Coordinator(NodeSettings(), "t", lambda: "id", lambda: 0.5, 0.0)
        first, second = (joined(n, cluster="default", raft=f"{n}:2") for n in ("n1", "n2"))
        self.state = apply(apply(MapState(), first), second)
        self.tell(Applied(self.state))
        self.hangs = False
        self.server = HttpServer("127.0.0.1:0", self.node.view, None, lambda: not self.hangs)
        self.server.start()
        self.count()

    def tell(self, event: object) -> None:
        self.node.handle(event, 0.0, 0.0)  # type: ignore[arg-type]

    def count(self, breaker: str = "closed", **counters: int) -> None:
        breakers = ("closed", "closed", breaker)
        self.tell(ShardStats((TierStats(1, 2, 3, 4, 5),) * 3, tuple(counters.items()), breakers))

    def get(self, path: str) -> tuple[int, str]:
        try:
            with urllib.request.urlopen(f"http://{self.server.address}{path}", timeout=120) as page:
                return page.status, page.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()

    def metric(self, name: str) -> float | None:
        found = {}
        for line in self.get("/metrics")[1].splitlines():
            if not line.startswith("#"):
                series, _, value = line.rpartition(" ")
                found[series] = float(value)
        return found.get(f"tiercluster_{name}")

    def event(self, kind: str) -> float | None:
        return self.metric(f'node_events_total{{kind="{kind}"}}')


@pytest.fixture
def scraped() -> Iterator[Scraped]:
    made = Scraped()
    yield made
    made.server.stop()


def test_the_pace_of_a_tier_is_shown_where_it_was_measured(scraped: Scraped) -> None:
    paces = (IDLE, IDLE, (Pace(0.0125, 40), Pace()))
    scraped.tell(ShardStats((TierStats(1, 2, 3, 4, 5),) * 3, (), ("closed",) * 3, paces))
    assert scraped.metric('tier_p95_seconds{tier="cold",work="reads"}') == 0.0125
    assert scraped.metric('tier_p95_seconds{tier="cold",work="writes"}') is None
    assert scraped.metric('tier_p95_seconds{tier="hot",work="reads"}') is None


def test_what_the_shard_and_the_control_worker_counted_is_shown(scraped: Scraped) -> None:
    assert scraped.event("bad_replies") is None
    scraped.count(bad_replies=3, entries=7)
    assert (scraped.event("bad_replies"), scraped.event("entries")) == (3, 7)
    version = scraped.state.map.version
    scraped.tell(PingReceived("n2", "n2#1", 0.0, version, "other", False))
    assert scraped.event("digest_mismatches") == 1


def test_what_the_auditor_of_copies_found_is_shown_by_the_name_that_alarms_are_set_on(
    scraped: Scraped,
) -> None:
    shard: Any = CoreWorld().core._engine
    scraped.tell(shard.stats())
    assert (scraped.event("copies_audited"), scraped.event("copies_stale")) == (0, 0)
    shard._auditor.checked, shard._auditor.stale = 7, 2
    scraped.tell(shard.stats())
    assert (scraped.event("copies_audited"), scraped.event("copies_stale")) == (7, 2)


@pytest.mark.parametrize("name", ["denied", "refused", "digest_mismatches", "failed_frames"])
def test_what_the_consensus_counted_is_shown_and_rises(scraped: Scraped, name: str) -> None:
    assert scraped.event(f"raft_{name}") is None, "a follower has none to show"
    scraped.tell(RaftCounters())
    assert scraped.event(f"raft_{name}") == 0
    scraped.tell(RaftCounters(**{name: 2}))
    assert scraped.event(f"raft_{name}") == 2


def test_the_state_of_a_breaker_is_shown(scraped: Scraped) -> None:
    scraped.count("half_open")
    assert scraped.metric('breaker{state="half_open",tier="cold"}') == 1
    assert scraped.metric('breaker{state="closed",tier="cold"}') is None


def test_a_node_whose_workers_hang_is_not_alive(scraped: Scraped) -> None:
    scraped.hangs = True
    assert scraped.get("/healthz") == (503, "a worker hangs\n")


def test_only_a_serving_node_is_ready(scraped: Scraped) -> None:
    assert scraped.get("/healthz") == (200, "alive\n")
    assert scraped.get("/readyz") == (503, "n1 serves no keys: starting\n")
    scraped.tell(ServingChanged(True, "lease held", 1))
    assert scraped.get("/readyz")[0] == 503, "it has not caught up yet"
    assert scraped.get("/nothing")[0] == 404


def test_what_is_wrong_is_a_metric_also_before_the_map_says_so(scraped: Scraped) -> None:
    failing = 'finding{kind="tier_failing",level="failure",subject="n1/cold"}'
    assert scraped.metric(failing) is None
    scraped.count("open")
    assert scraped.metric(failing) == 1
    assert 'kind="silent"' not in scraped.get("/metrics")[1], "it has not asked n2"


@pytest.mark.parametrize(("setting", "code"), [("serve", 200), ("fence", 503)])
def test_a_node_in_a_minority_with_a_failing_disk_is_ready_unless_it_answers_nothing(
    scraped: Scraped, setting: str, code: int
) -> None:
    scraped.count("open")
    settings = NodeSettings(on_quorum_loss=setting)
    view = replace(scraped.node.view(), ready=True, serving=True, is_alone=True, settings=settings)
    assert http._readiness(view)[0] == code


def test_one_connection_too_many_is_hung_up_on_and_places_are_given_back(scraped: Scraped) -> None:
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


def test_the_slots_that_lack_copies_are_a_gauge_with_the_reason(scraped: Scraped) -> None:
    assert scraped.metric("slots_to_fill") == 0
    scraped.count(slots_to_fill=7, refill_waits_for_room=1, prefix_marks=2)
    assert "# TYPE tiercluster_slots_to_fill gauge" in scraped.get("/metrics")[1]
    assert (scraped.metric("slots_to_fill"), scraped.event("slots_to_fill")) == (7, None)
    assert scraped.metric('refill_waits{reason="room"}') == 1
    assert scraped.metric('refill_waits{reason="restart"}') == 0
    assert (scraped.metric("prefix_marks"), scraped.event("prefix_marks")) == (2, None)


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
