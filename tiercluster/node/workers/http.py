"""The HTTP port: `/` for people, `/metrics` for Prometheus, `/healthz` and `/readyz` for checks."""

from __future__ import annotations

import io
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import structlog
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.registry import Collector

from tiercluster import __version__
from tiercluster.addresses import join, resolve
from tiercluster.node.control.node_view import NodeView
from tiercluster.node.control.slowness import WORK
from tiercluster.node.health.findings import IDLE, Kind
from tiercluster.node.refill_status import WAITS, RefillStatus
from tiercluster.node.security.keys import NodeKeys
from tiercluster.tiermap import TIERS, NodeState, TierRef, TierState

from .member_reports import MemberReports
from .page import StatusPage

View = Callable[[], NodeView]
REQUEST_TIMEOUT_S = 5.0  # for a whole request to arrive, and for its answer to be read
MAX_HEAD_BYTES = 32 * 1024
_END_OF_HEAD = re.compile(rb"\n\r?\n")
MAX_PATH = 1024
MAX_CONNECTIONS = 64
MAX_VERSION_CHARS = 18
REFUSED = "http_clients_refused"
# The page loads its own files and asks its own node, and nothing else.
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'; require-trusted-types-for 'script'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}

log = structlog.get_logger("tiercluster.http")


class _NodeCollector(Collector):
    """Turns the current view into metrics at each scrape; keeps no state of its own."""

    def __init__(self, view: View, own: Counter[str]) -> None:
        self._view = view
        self._own = own

    def collect(self) -> Iterator[Metric]:
        view = self._view()
        yield _findings(view)
        yield from _map_metrics(view)
        if view.stats is not None:
            yield from _tier_metrics(view)
            yield from _levels(dict(view.stats.counters))
            yield from _counters(view, self._own)


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"tiercluster_{name}", text, value=value)


def _findings(view: NodeView) -> Metric:
    found = GaugeMetricFamily(
        "tiercluster_finding",
        "1 for each thing that is wrong, as far as this node knows",
        labels=("kind", "subject", "level"),
    )
    for labels in dict.fromkeys((f.kind, f.subject, f.level.name.lower()) for f in view.findings()):
        found.add_metric(labels, 1)
    return found


def _map_metrics(view: NodeView) -> Iterator[Metric]:
    info = GaugeMetricFamily(
        "tiercluster_info", "1: the node behind this port", labels=("node", "cluster", "program")
    )
    info.add_metric((view.node, view.map.cluster, __version__), 1)
    yield info
    yield _gauge("map_version", "Version of the tier map this node has applied", view.map.version)
    yield _gauge("quorum", "Whether this node sees a quorum of voters", view.leader_status.quorum)
    yield _gauge("leader", "Whether this node leads", view.leader_status.leader == view.node)
    yield _gauge("serving", "Whether this node answers data requests", view.serving)
    state = GaugeMetricFamily(
        "tiercluster_tier_state", "1 for the state each tier is in", labels=("ref", "state")
    )
    for member, record in ((m, record) for m in view.map.present for record in m.tiers):
        for word in TierState:
            ref = str(TierRef(member.id, record.tier))
            state.add_metric((ref, str(word)), record.state is word)
    yield state
    nodes = GaugeMetricFamily(
        "tiercluster_node_state", "1 for the state each node is in", labels=("node", "state")
    )
    for member in view.map.present:
        for node_word in NodeState:
            nodes.add_metric((member.id, str(node_word)), member.state is node_word)
    yield nodes


_TIER_GAUGES = (("entries", "Entries held"), ("bytes", "Bytes held, overhead included"),
                ("capacity_bytes", "Limit in bytes"))  # fmt: skip
_TIER_COUNTERS = (
    ("hits", "Reads answered by this tier"),
    ("misses", "Reads that missed this tier"),
)


def _tier_metrics(view: NodeView) -> Iterator[Metric]:
    assert view.stats is not None
    rows = list(zip(TIERS, view.stats.tiers, strict=True))
    for name, text in _TIER_GAUGES:
        gauge = GaugeMetricFamily(f"tiercluster_tier_{name}", text, labels=("tier",))
        for tier, stats in rows:
            gauge.add_metric((str(tier),), getattr(stats, name))
        yield gauge
    for name, text in _TIER_COUNTERS:
        counter = CounterMetricFamily(f"tiercluster_tier_{name}", text, labels=("tier",))
        for tier, stats in rows:
            counter.add_metric((str(tier),), getattr(stats, name))
        yield counter
    pace = GaugeMetricFamily(
        "tiercluster_tier_p95_seconds",
        "95th percentile of the time an operation took in the store, over the last seconds",
        labels=("tier", "work"),
    )
    for tier, paces in zip(TIERS, view.stats.paces, strict=True):
        for work, measured in zip(WORK, paces, strict=True):
            if measured.operations:
                pace.add_metric((str(tier), work), measured.p95_s)
    yield pace
    note = GaugeMetricFamily(
        "tiercluster_tier_remedied",
        "1 while a tier is read-only or shrunk",
        labels=("tier", "note"),
    )
    for tier, stats in rows:
        if stats.note:
            note.add_metric((str(tier), stats.note), 1)
    yield note
    breaker = GaugeMetricFamily(
        "tiercluster_breaker", "1 for the state each breaker is in", labels=("tier", "state")
    )
    for tier, word in zip(TIERS, view.stats.breakers, strict=True):
        breaker.add_metric((str(tier), word), 1)
    yield breaker


# Among a shard's counters, but they fall as well as rise.
_LEVELS = {"slots_to_fill", "prefix_marks", *(f"refill_waits_for_{reason}" for reason in WAITS)}


def _levels(counters: dict[str, int]) -> Iterator[Metric]:
    refill = RefillStatus.of(counters)
    yield _gauge("slots_to_fill", "Slots that lack entries on this node", refill.slots)
    waits = GaugeMetricFamily(
        "tiercluster_refill_waits", "1 for what the copying waits for", labels=("reason",)
    )
    for reason in WAITS:
        waits.add_metric((reason,), refill.waits_for == reason)
    yield waits
    marks = counters.get("prefix_marks", 0)
    yield _gauge("prefix_marks", "Deleted prefixes whose entries are not yet removed", marks)


def _counters(view: NodeView, own: Counter[str]) -> Iterator[Metric]:
    assert view.stats is not None
    events = CounterMetricFamily(
        "tiercluster_node_events", "What happened on this node, by kind", labels=("kind",)
    )
    for name, value in (*view.stats.counters, *view.counters, *own.items()):
        if name not in _LEVELS:
            events.add_metric((name,), value)
    yield events


def _handler(
    view: View,
    page: StatusPage,
    counters: Counter[str],
    is_alive: Callable[[], bool] = lambda: True,
) -> type[BaseHTTPRequestHandler]:
    registry = CollectorRegistry()
    registry.register(_NodeCollector(view, counters))
    scraping = threading.Lock()  # each thread that computes takes time from the shard's

    def metrics() -> bytes:
        with scraping:
            return generate_latest(registry)

    class Handler(BaseHTTPRequestHandler):
        timeout = REQUEST_TIMEOUT_S
        server_version = "tiercluster"
        sys_version = ""

        def handle(self) -> None:
            """Only a head that has arrived in time and is short reaches the parser."""
            try:
                head = self._read_head()
            except TimeoutError:
                self._refuse(b"408 Request Timeout")
                return
            if len(head) > MAX_HEAD_BYTES:
                self._refuse(b"431 Request Header Fields Too Large")
                return
            self.rfile.close()
            self.rfile = io.BytesIO(head)
            self.connection.settimeout(REQUEST_TIMEOUT_S)
            super().handle()

        def _read_head(self) -> bytearray:
            head, until = bytearray(), time.monotonic() + REQUEST_TIMEOUT_S
            while len(head) <= MAX_HEAD_BYTES:
                if (left_s := until - time.monotonic()) <= 0:
                    raise TimeoutError
                self.connection.settimeout(left_s)
                data = self.rfile.read1(2 * MAX_HEAD_BYTES)
                head += data
                if not data or _END_OF_HEAD.search(head[-len(data) - 2 :]):
                    break
            return head

        def _refuse(self, status: bytes) -> None:
            counters[REFUSED] += 1
            self.wfile.write(b"HTTP/1.0 %b\r\nContent-Length: 0\r\n\r\n" % status)

        def do_GET(self) -> None:
            path, _, query = self.path[:MAX_PATH].partition("?")
            match path:
                case "/metrics":
                    self._say(200, metrics(), CONTENT_TYPE_LATEST)
                case "/healthz":
                    ok = is_alive()
                    self._say(200 if ok else 503, b"alive\n" if ok else b"a worker hangs\n")
                case "/readyz":
                    self._say(*_readiness(view()))
                case "/cluster.json":
                    self._say(200, page.document(_since(query)), "application/json")
                case _ if path in page.files:
                    self._say(200, page.files[path].body, page.files[path].kind)
                case _:
                    self._say(404, b"try /, /metrics, /healthz or /readyz\n")

        def _say(self, status: int, body: bytes, kind: str = "text/plain; charset=utf-8") -> None:
            self.send_response(status)
            self.send_header("Content-Type", kind)
            self.send_header("Content-Length", str(len(body)))
            for name, value in HEADERS.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            """Log nothing: scrapes are not worth a line each."""

    return Handler


def _readiness(view: NodeView) -> tuple[int, bytes]:
    """Only whether this node answers for keys: a sick tier must not take the others with it."""
    for one in view.findings():
        if one.subject == view.node and (one.kind in IDLE or one.kind is Kind.NODE_DOWN):
            return 503, f"{one.text}\n".encode()
    return 200, f"{view.serving_reason}\n".encode()


def _since(query: str) -> int:
    """The version in ``since=VERSION``; 0 for anything else."""
    version = query.removeprefix("since=")[:MAX_VERSION_CHARS]
    return int(version) if version.isascii() and version.isdigit() else 0


class _Server(ThreadingHTTPServer):
    """Limits the number of connections served at once, and closes any further one."""

    daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(
        self, address: str, view: View, page: StatusPage, is_alive: Callable[[], bool]
    ) -> None:
        self._page = page
        self._places = threading.BoundedSemaphore(MAX_CONNECTIONS)
        self._counters = Counter({REFUSED: 0})
        self.address_family, where = resolve(address)
        super().__init__(where, _handler(view, page, self._counters, is_alive))

    def service_actions(self) -> None:
        self._page.rest(time.monotonic())

    def process_request(self, request: Any, client_address: Any) -> None:
        if self._places.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self._counters[REFUSED] += 1
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._places.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """A client that hangs up before its answer is not worth a traceback."""
        error = sys.exception()
        if not isinstance(error, OSError):
            log.error("http_failed", error=repr(error))


class HttpServer:
    """Serves until stopped; each request gets a thread of its own that only reads the view."""

    def __init__(
        self,
        address: str,
        view: View,
        keys: NodeKeys | None = None,
        is_alive: Callable[[], bool] = lambda: True,
    ) -> None:
        self._page = StatusPage(view, MemberReports(view().node, keys))
        self.use_keys = self._page.use_keys
        self._server = _Server(address, view, self._page, is_alive)
        self._thread = threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.2}, daemon=True
        )

    @property
    def address(self) -> str:
        host, port = self._server.server_address[:2]
        return join(str(host), int(port))

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._page.close()
