"""The HTTP port: `/` for people, `/metrics` for Prometheus, `/healthz` and `/readyz` for checks.

Each request gets a thread of its own, which only reads the node's view. What is answered is decided
in `node/monitoring/page/`.
"""

from __future__ import annotations

import io
import math
import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from typing import Any, NamedTuple, TypeVar

import structlog
import zmq
from prometheus_client.exposition import CONTENT_TYPE_LATEST

from tiercluster.cluster.net.link import Link, wait_for
from tiercluster.cluster.net.sockets import Context, new_context
from tiercluster.cluster.protocol.codec import encode_request
from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    Fields,
    Kind,
    Request,
    Result,
    StatusQuery,
    UsageQuery,
)
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.cluster.protocol.usage import NodeUsage, decode_usage
from tiercluster.common.addresses import join, resolve
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.node.access.security import NodeKeys
from tiercluster.node.monitoring.node_view import NodeView
from tiercluster.node.monitoring.page.document import (
    Changes,
    PageState,
    since_version,
    snapshot,
    usage_document,
)
from tiercluster.node.monitoring.page.monitoring import OWN_ONLY, liveness, metrics_text, readiness
from tiercluster.node.monitoring.page.round_robin import RoundRobin
from tiercluster.tiermap import NodeState, TierMap

GetView = Callable[[], NodeView]
METRICS = CONTENT_TYPE_LATEST
TEXT = "text/plain; charset=utf-8"
Response = tuple[int, bytes, str]  # status, body and its type
REQUEST_TIMEOUT_S = 5.0  # for a whole request to arrive, and for its answer to be read
MAX_HEAD_BYTES = 32 * 1024
_END_OF_HEAD = re.compile(rb"\n\r?\n")
MAX_PATH = 1024
MAX_CONNECTIONS = 64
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


class HttpPort(ThreadingHTTPServer):
    """An HTTP server that runs in its own threads until it is stopped.

    It limits the number of connections served at once, and closes any further one.

    Args:
        address: Where to listen, as HOST:PORT.
        handler: Returns the request handler's class, given the port's counters.
        tidy: Called with the monotonic time several times a second, for housekeeping.

    Raises:
        OSError: The address cannot be bound.
    """

    daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(
        self,
        address: str,
        handler: Callable[[Counter[str]], type[BaseHTTPRequestHandler]],
        tidy: Callable[[float], None] = lambda now: None,
    ) -> None:
        self._tidy = tidy
        self._places = threading.BoundedSemaphore(MAX_CONNECTIONS)
        self._counters = Counter({REFUSED: 0})
        self.address_family, where = resolve(address)
        super().__init__(where, handler(self._counters))
        self._thread = threading.Thread(
            target=self.serve_forever, kwargs={"poll_interval": 0.2}, daemon=True
        )

    @property
    def address(self) -> str:
        host, port = self.server_address[:2]
        return join(str(host), int(port))

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self.shutdown()
        self.server_close()

    def service_actions(self) -> None:
        self._tidy(monotonic())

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
        """Log a handler's exception in one line, unless it only means that the client is gone."""
        error = sys.exception()
        if not isinstance(error, OSError):
            log.error("http_failed", error=repr(error))


class HttpServer(HttpPort):
    """The HTTP port of one member, with its dashboard, metrics and health checks.

    ``is_alive`` returns whether no worker hangs. Anybody can read this port, so it hides the names
    of namespaces while any application has restricted rights, unless ``shows_names`` is set.
    """

    def __init__(
        self,
        address: str,
        view: GetView,
        keys: NodeKeys | None = None,
        is_alive: Callable[[], bool] = lambda: True,
        shows_names: bool = False,
    ) -> None:
        self._page = page = StatusPage(view, MemberReports(view().node, keys))
        self._shows_names = shows_names
        if keys is not None:
            self.use_keys(keys)
        super().__init__(
            address,
            lambda counters: make_handler(view, page, counters, is_alive),
            page.close_if_idle,
        )

    def use_keys(self, keys: NodeKeys) -> None:
        self._page.hides_names = bool(keys.restrictions) and not self._shows_names
        self._page.use_keys(keys)

    def stop(self) -> None:
        super().stop()
        self._page.close()


def make_handler(
    view: GetView,
    page: StatusPage,
    counters: Counter[str],
    is_alive: Callable[[], bool] = lambda: True,
) -> type[BaseHTTPRequestHandler]:
    """Return the request handler's class for a member's HTTP port."""
    scraping = threading.Lock()  # each thread that computes takes time from the shard's

    def respond(path: str, query: str) -> Response:
        match path:
            case "/metrics":
                with scraping:
                    shown = _without_names(view()) if page.hides_names else view()
                    return 200, metrics_text(shown, counters, query != OWN_ONLY), METRICS
            case "/healthz":
                return *liveness(is_alive()), TEXT
            case "/readyz":
                return *readiness(view()), TEXT
            case "/cluster.json":
                return 200, page.document(since_version(query)), "application/json"
            case "/usage.json":
                return 200, page.usage(), "application/json"
            case "/functions.json":
                return 200, page.functions(), "application/json"
            case _ if path in page.files:
                return 200, page.files[path].body, page.files[path].kind
            case _:
                return 404, b"try /, /metrics, /healthz or /readyz\n", TEXT

    return handler_of(respond, counters)


def _without_names(view: NodeView) -> NodeView:
    if view.stats is None or view.stats.usage is None:
        return view
    return replace(view, stats=replace(view.stats, usage=view.stats.usage.without_names()))


def handler_of(
    respond: Callable[[str, str], Response], counters: Counter[str]
) -> type[BaseHTTPRequestHandler]:
    """Return a request handler's class that answers each GET with ``respond(path, query)``."""

    class Handler(BaseHTTPRequestHandler):
        timeout = REQUEST_TIMEOUT_S
        server_version = "tiercluster"
        sys_version = ""

        def handle(self) -> None:
            """Read the request's headers within limits of time and size, and only then parse it."""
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
            head = bytearray()
            until = monotonic() + REQUEST_TIMEOUT_S
            while len(head) <= MAX_HEAD_BYTES:
                if (left_s := until - monotonic()) <= 0:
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
            status, body, kind = respond(path, query)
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


# --- the status page ------------------------------------------------------------------------------

FRESH_S = 1.0  # a document is cached for this long
USAGE_FRESH_S = 4.0  # and the figures by namespace for this long
FUNCTIONS_FRESH_S = 15.0  # and those of cached functions
IDLE_S = 30.0  # without a reader; then the connections to other members are closed
ANSWER_S = 0.25  # for all members together
CONNECT_S = 1.0  # the same for new connections
KEPT_S = 3.0  # a late member's last answer is shown for this long
MAX_MEMBERS = 100  # that are asked at a time
RESEND_S = 0.02  # between two tries to send
CONTENT_TYPES = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}


T = TypeVar("T")


class File(NamedTuple):
    """A static file of the dashboard. ``kind`` is its content type."""

    kind: str
    body: bytes


class StatusPage:
    """The dashboard's static files and its briefly cached JSON documents. It is thread-safe."""

    def __init__(self, view: Callable[[], NodeView], members: MemberReports) -> None:
        self._view = view
        self._members = members
        self._turns = RoundRobin[NodeStatus](view().node, MAX_MEMBERS)
        self._usage_turns = RoundRobin[NodeUsage](view().node, MAX_MEMBERS)
        self._lock = threading.Lock()
        self._snapshot = PageState()
        self._changes = Changes()
        self.hides_names = False
        self._usage = b""
        self._functions_lock = threading.Lock()
        self._functions = b'{"functions": [], "partial": true}'
        self._functions_at = -math.inf
        self._made_at = self._read_at = self._usage_at = -math.inf
        self.files = {
            f"/{file.name}": File(CONTENT_TYPES[file.name.rpartition(".")[2]], file.read_bytes())
            for file in (files("tiercluster.node.monitoring.page") / "files").iterdir()
        }
        self.files["/"] = self.files["/index.html"]

    def document(self, since: int) -> bytes:
        """Return the cluster's state as JSON, with the changes after map version ``since``."""
        with self._lock:
            self._read_at = monotonic()
            if self._read_at - self._made_at >= FRESH_S:
                self._make()
            made = self._snapshot
        return made.body(since)

    def usage(self) -> bytes:
        """Return the cluster's usage by namespace as JSON."""
        with self._lock:
            self._read_at = monotonic()
            if self._read_at - self._usage_at >= USAGE_FRESH_S:
                view = self._view()
                turns = self._usage_turns
                asked = turns.due(view.map)
                turns.answered(asked, self._members.usages(asked))
                self._usage = usage_document(view, turns.statuses, turns.unasked, self.hides_names)
                self._usage_at = monotonic()
            return self._usage

    def functions(self) -> bytes:
        """Return the statistics of cached functions as JSON, or the last ones if reading fails."""
        if self.hides_names:
            return b'{"functions": [], "partial": false}'
        with self._functions_lock:
            if monotonic() - self._functions_at >= FUNCTIONS_FRESH_S:
                self._functions = self._members.functions(self._view().map) or self._functions
                self._functions_at = monotonic()
            return self._functions

    def _make(self) -> None:
        view = self._view()
        turns = self._turns
        has_keys = self._members.has_keys
        asked = turns.due(view.map)
        turns.answered(asked, self._members.collect(asked))
        self._snapshot = snapshot(
            view, turns.statuses, self._changes, time.time(), has_keys, turns.unasked
        )
        self._changes = self._snapshot.changes
        self._made_at = monotonic()

    def use_keys(self, keys: NodeKeys) -> None:
        """Use these reloaded security keys for the dashboard's queries to other members."""
        with self._lock:
            self._members.use_keys(keys)
            self._usage_at = -math.inf  # it may have names that are hidden now

    def close(self) -> None:
        with self._lock:
            self._members.close()

    def close_if_idle(self, now: float) -> None:
        """Close the connections to other members if nobody has viewed the dashboard for a while."""
        if now - self._read_at > IDLE_S and self._lock.acquire(blocking=False):
            try:
                self._members.close()
            finally:
                self._lock.release()


class MemberReports:
    """Fetches the other members' statistics while somebody views this node's dashboard.

    Only one thread at a time may use it. It holds no sockets before `collect` or after `close`.
    """

    def __init__(self, node: str, keys: NodeKeys | None) -> None:
        self._node = node
        self._keys = keys.for_links if keys else None
        self._client = os.urandom(CLIENT_ID_BYTES)
        self._rid = 0
        self._context: Context | None = None
        self._links: dict[str, Link] = {}  # by member
        self._answers: dict[str, dict[Kind, tuple[float, Result]]] = {}  # by member

    @property
    def has_keys(self) -> bool:
        return self._keys is not None

    def use_keys(self, keys: NodeKeys) -> None:
        """Switch to reloaded security keys, and close the connections made with the old keys."""
        self._keys = keys.for_links
        self.close()

    def close(self) -> None:
        for link in self._links.values():
            link.close()
        self._links = {}
        self._answers = {}
        if self._context is not None:
            self._context.term()
            self._context = None

    def collect(self, tier_map: TierMap) -> dict[str, NodeStatus]:
        """Return the status of each other member that is UP and answers in time, by its id."""
        return self._ask(tier_map, Kind.STATUS, StatusQuery(), decode_status, KEPT_S)

    def usages(self, tier_map: TierMap) -> dict[str, NodeUsage]:
        """Return the usage of each other member that is UP and answers in time, by its id."""
        return self._ask(tier_map, Kind.USAGE, UsageQuery(), decode_usage, 2 * USAGE_FRESH_S)

    def functions(self, tier_map: TierMap) -> bytes | None:
        """Return the statistics of cached functions as JSON, or None if they cannot be read.

        This opens its own connections, so any thread may call it.
        """
        from .functions_page import functions_document  # noqa: PLC0415 - it loads a whole client

        own = [member.address for member in tier_map.members if member.id == self._node]
        return functions_document(own, self._keys) if own else None

    def _ask(
        self,
        tier_map: TierMap,
        kind: Kind,
        fields: Fields,
        decode: Callable[[Result], T],
        kept_s: float,
    ) -> dict[str, T]:
        others = [m for m in tier_map.members if m.state is NodeState.UP and m.id != self._node]
        addresses = {m.id: m.address for m in others[:MAX_MEMBERS]}
        linked = {node: link.address for node, link in self._links.items()}
        timeout_s = ANSWER_S if addresses.items() <= linked.items() else CONNECT_S
        try:
            self._connect(addresses)
        except (zmq.ZMQError, TierclusterError):  # no descriptor is left
            self.close()
        self._gather(kind, fields, tier_map.founded, monotonic() + timeout_s)
        least = monotonic() - kept_s
        decoded = {}
        for member in others:
            at, answer = self._answers.get(member.id, {}).get(kind, (least, Result()))
            if at > least:
                with suppress(TierclusterError):  # a refusal, or malformed
                    decoded[member.id] = decode(answer)
        return decoded

    def _connect(self, addresses: dict[str, str]) -> None:
        """Keep a link to each of these members, at its address, and close all other links."""
        for node, link in list(self._links.items()):
            if addresses.get(node) != link.address:
                self._links.pop(node).close()
                self._answers.pop(node, None)

        for node in addresses.keys() - self._links.keys():
            self._context = self._context or new_context()
            self._links[node] = Link(self._context, addresses[node], self._keys)

    def _gather(self, kind: Kind, fields: Fields, founded: str, until: float) -> None:
        """Ask all members, and collect answers until all have arrived or time is up."""
        self._rid += 1
        unsent = {
            node: Request.plain(kind, self._rid, self._client, fields, to=(node, founded))
            for node in self._links
        }
        waiting = dict(self._links)
        while waiting and (now := monotonic()) < until:
            for node, link in list(waiting.items()):
                link.read_monitor(now)
                if node in unsent and link.send(encode_request(unsent[node])):
                    del unsent[node]
                if self._receive(node, link, now):
                    del waiting[node]
            if waiting:
                # No event signals that a new connection has become writable.
                wait_for(waiting.values(), min(until - now, RESEND_S) if unsent else until - now)

    def _receive(self, node: str, link: Link, now: float) -> bool:
        """Store the replies received from a member; return True if the latest query is answered."""
        try:
            while (reply := link.receive(now)) is not None:
                self._answers.setdefault(node, {})[reply.kind] = now, reply.fields
                if reply.rid == self._rid:
                    return True
        except (ValueError, TierclusterError):  # a malformed reply
            pass
        return False
