"""The HTTP port: `/` for people, `/metrics` for Prometheus, `/healthz` and `/readyz` for checks."""

from __future__ import annotations

import io
import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from typing import Any, NamedTuple

import structlog
import zmq
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.registry import Collector

from tiercluster import __version__
from tiercluster.addresses import join, resolve
from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.net.link import Link, wait_for
from tiercluster.cluster.net.sockets import Context, new_context
from tiercluster.cluster.protocol.codec import encode_request
from tiercluster.cluster.protocol.messages import CLIENT_ID_BYTES, Kind, Request, StatusQuery
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.node.control.node_view import NodeView
from tiercluster.node.control.slow_tiers import WORK
from tiercluster.node.health.findings import IDLE, FindingKind
from tiercluster.node.health.view import WAITS, RefillStatus
from tiercluster.node.page.document import Changes, PageState, snapshot
from tiercluster.node.security import NodeKeys
from tiercluster.tiermap import TIERS, NodeState, TierMap, TierRef, TierState

from .map_follower import curve_keys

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


_TIER_GAUGES = (
    ("entries", "Entries held"),
    ("bytes", "Bytes held, overhead included"),
    ("capacity_bytes", "Limit in bytes"),
)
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
        if one.subject == view.node and (one.kind in IDLE or one.kind is FindingKind.NODE_DOWN):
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


# --- Page -----------------------------------------------------------------------------------------
# The cluster's status page: its files, and its document, rebuilt at most once a second.

FRESH_S = 1.0  # a document is cached for this long
IDLE_S = 30.0  # without a reader; then the connections to other members are closed
KINDS = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}


class File(NamedTuple):
    kind: str
    body: bytes


class StatusPage:
    """Safe to use from several threads."""

    def __init__(self, view: Callable[[], NodeView], members: MemberReports) -> None:
        self._view = view
        self._members = members
        self._lock = threading.Lock()
        self._snapshot = PageState()
        self._changes = Changes()
        self._made_at = self._read_at = -IDLE_S
        self.files = {
            f"/{file.name}": File(KINDS[file.name.rpartition(".")[2]], file.read_bytes())
            for file in (files("tiercluster.node.page") / "files").iterdir()
        }
        self.files["/"] = self.files["/index.html"]

    def document(self, since: int) -> bytes:
        """The cluster as JSON, with the changes after this version of the map."""
        with self._lock:
            self._read_at = time.monotonic()
            if self._read_at - self._made_at >= FRESH_S:
                self._make()
            made = self._snapshot
        return made.body(since)

    def _make(self) -> None:
        view = self._view()
        said = self._members.ask(view.map)
        self._snapshot = snapshot(view, said, self._changes, time.time(), self._members.has_keys)
        self._changes = self._snapshot.changes
        self._made_at = time.monotonic()

    def use_keys(self, keys: NodeKeys) -> None:
        """Use these newly read keys."""
        with self._lock:
            self._members.use_keys(keys)

    def close(self) -> None:
        with self._lock:
            self._members.close()

    def rest(self, now: float) -> None:
        """Close the connections to other members if nobody has read for a while."""
        if now - self._read_at > IDLE_S and self._lock.acquire(blocking=False):
            try:
                self._members.close()
            finally:
                self._lock.release()


# --- Member reports -------------------------------------------------------------------------------
# Asks the other members for their STATUS, as long as somebody looks at this node's page.

ANSWER_S = 0.25  # for all members together
CONNECTED_S = 1.0  # the same for new connections
KEPT_S = 3.0  # a late member's last answer is shown for this long
MAX_ASKED = 100  # members
AGAIN_S = 0.02  # between two tries to send


class MemberReports:
    """For use by one thread at a time. Holds no sockets before `ask` or after `close`."""

    def __init__(self, node: str, keys: NodeKeys | None) -> None:
        self._node = node
        self._keys = curve_keys(keys) if keys else None
        self._client = os.urandom(CLIENT_ID_BYTES)
        self._rid = 0
        self._context: Context | None = None
        self._links: dict[str, Link] = {}  # by address
        self._heard: dict[str, tuple[float, NodeStatus]] = {}  # by address

    @property
    def has_keys(self) -> bool:
        return self._keys is not None

    def use_keys(self, keys: NodeKeys) -> None:
        """Use these newly read keys."""
        self._keys = curve_keys(keys)
        self.close()

    def close(self) -> None:
        for link in self._links.values():
            link.close()
        self._links, self._heard = {}, {}
        if self._context is not None:
            self._context.term()
            self._context = None

    def ask(self, tier_map: TierMap) -> dict[str, NodeStatus]:
        """The STATUS of each other member that is UP and answers in time, by node."""
        others = [m for m in tier_map.members if m.state is NodeState.UP and m.id != self._node]
        addresses = {m.address for m in others[:MAX_ASKED]}
        patience_s = ANSWER_S if addresses <= self._links.keys() else CONNECTED_S
        try:
            self._connect(addresses)
        except (zmq.ZMQError, TierclusterError):  # no descriptor is left
            self.close()
        self._gather(time.monotonic() + patience_s)
        least = time.monotonic() - KEPT_S
        kept = {where: said for where, (at, said) in self._heard.items() if at > least}
        return {m.id: kept[m.address] for m in others if m.address in kept}

    def _connect(self, addresses: set[str]) -> None:
        for gone in self._links.keys() - addresses:
            self._links.pop(gone).close()
            self._heard.pop(gone, None)
        for new in addresses - self._links.keys():
            self._context = self._context or new_context()
            self._links[new] = Link(self._context, new, self._keys)

    def _gather(self, until: float) -> None:
        """Ask all members, and collect answers until all have arrived or time is up."""
        self._rid += 1
        request = Request(Kind.STATUS, self._rid, 0, 0, self._client, False, StatusQuery())
        frames = encode_request(request)
        unasked, waiting = set(self._links), dict(self._links)
        while waiting and (now := time.monotonic()) < until:
            for address, link in list(waiting.items()):
                link.read_monitor(now)
                if address in unasked and link.send(frames):
                    unasked.discard(address)
                if self._hear(link, now):
                    del waiting[address]
            if waiting:
                # No event signals that a new connection has become writable.
                wait_for(waiting.values(), min(until - now, AGAIN_S) if unasked else until - now)

    def _hear(self, link: Link, now: float) -> bool:
        """Keep the newest answer; True if it answers the latest request."""
        try:
            while (reply := link.receive(now)) is not None:
                self._heard[link.address] = now, decode_status(reply.fields)
                if reply.rid == self._rid:
                    return True
        except (ValueError, TierclusterError):  # a malformed reply
            pass
        return False
