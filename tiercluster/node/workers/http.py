"""The HTTP port: `/` for people, `/metrics` for Prometheus, `/healthz` and `/readyz` for checks.

Each request gets a thread of its own, which only reads the node's view. What is answered is decided
in `node/monitoring/page/`.
"""

from __future__ import annotations

import io
import json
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
from socketserver import TCPServer
from typing import Any, NamedTuple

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
from tiercluster.common.addresses import is_loopback, join, resolve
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
from tiercluster.node.monitoring.quota_events import with_namespace_names
from tiercluster.platforms.socket_owners import is_from_own_user
from tiercluster.tiermap import NodeState, TierMap

from .function_counts import NO_FUNCTIONS, FunctionCounts

GetView = Callable[[], NodeView]
METRICS = CONTENT_TYPE_LATEST
TEXT = "text/plain; charset=utf-8"
JSON = "application/json"
REQUEST_TIMEOUT_S = 5.0  # for a whole request to arrive, and for its answer to be read
MAX_HEAD_BYTES = 32 * 1024
_END_OF_HEAD = re.compile(rb"\n\r?\n")
MAX_PATH_CHARS = 1024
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


class Response(NamedTuple):
    """The answer to an HTTP request."""

    status: int
    body: bytes
    content_type: str


_FOR_OTHER_USERS = Response(
    403,
    b"This node serves only the user who started it. To open its HTTP port to other users, start "
    b"it with --credentials or --insecure.\n",
    TEXT,
)


class HttpPort(ThreadingHTTPServer):
    """An HTTP server that runs in its own threads until it is stopped.

    It limits the number of connections served at once, and closes any further one.

    Args:
        address: Where to listen, as HOST:PORT.
        handler: Returns the request handler's class, given the port's counters.
        housekeeping: Called with the monotonic time several times a second, for housekeeping.
        is_private: Whether the node serves only its own user. This port then does the same, unless
            its address shows that it is meant for other machines.

    Raises:
        OSError: The address cannot be bound.
    """

    daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(
        self,
        address: str,
        handler: Callable[[Counter[str]], type[BaseHTTPRequestHandler]],
        housekeeping: Callable[[float], None] = lambda now: None,
        is_private: bool = False,
    ) -> None:
        self._housekeeping = housekeeping
        self._free_connections = threading.BoundedSemaphore(MAX_CONNECTIONS)
        self._counters = Counter({REFUSED: 0})

        self.address_family, socket_address = resolve(address)
        self._is_private = is_private and is_loopback(socket_address[0])
        super().__init__(socket_address, handler(self._counters))
        self._thread = threading.Thread(
            target=self.serve_forever, kwargs={"poll_interval": 0.2}, daemon=True
        )

    def server_bind(self) -> None:
        """Bind the port without the base class's reverse DNS lookup, which can take very long."""
        TCPServer.server_bind(self)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Answer a connection's request, in the connection's own thread."""
        if self._is_private and not is_from_own_user(request):
            self._counters[REFUSED] += 1
            refusing_handler = handler_of(lambda path, query: _FOR_OTHER_USERS, self._counters)
            refusing_handler(request, client_address, self)
        else:
            super().finish_request(request, client_address)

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
        self._housekeeping(monotonic())

    def process_request(self, request: Any, client_address: Any) -> None:
        """Start a thread for a new connection, or close the connection if too many are open."""
        if self._free_connections.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self._counters[REFUSED] += 1
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free_connections.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log a handler's exception in one line, unless it only means that the client is gone."""
        error = sys.exception()
        if not isinstance(error, OSError):
            log.error(
                "http_failed",
                error=repr(error),
                effect="an HTTP request to this node has failed",
                remedy="please report this as a bug",
            )


class HttpServer(HttpPort):
    """The HTTP port of one member, with its dashboard, metrics and health checks.

    ``is_alive`` returns whether no worker hangs. With credentials, anybody can read this port. So
    it hides the names of namespaces while any application has restricted rights, unless
    ``shows_names`` is set.
    """

    def __init__(
        self,
        address: str,
        view: GetView,
        keys: NodeKeys | None = None,
        is_alive: Callable[[], bool] = lambda: True,
        shows_names: bool = False,
        is_private: bool = False,
    ) -> None:
        """Set up the dashboard and the port. ``view`` returns the node's current state."""
        page = StatusPage(view, MemberReports(view().node, keys))
        self._page = page
        self._shows_names = shows_names
        if keys is not None:
            self.use_keys(keys)

        super().__init__(
            address,
            handler=lambda counters: make_handler(view, page, counters, is_alive),
            housekeeping=page.close_if_idle,
            is_private=is_private,
        )

    def use_keys(self, keys: NodeKeys) -> None:
        """Apply reloaded security keys, whose restrictions decide whether names are hidden."""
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
    # Rendering metrics takes CPU time from the thread that serves requests, so do one at a time.
    metrics_lock = threading.Lock()

    def render_metrics(query: str) -> bytes:
        with metrics_lock:
            node_view = view()
            if page.hides_names:
                node_view = _without_names(node_view)
            with_member_states = query != OWN_ONLY  # A caller may ask for this node's figures only.
            return metrics_text(node_view, counters, with_member_states)

    def respond(path: str, query: str) -> Response:
        """Answer a GET of this path."""
        match path:
            case "/metrics":
                return Response(200, render_metrics(query), METRICS)
            case "/healthz":
                status, body = liveness(is_alive())
                return Response(status, body, TEXT)
            case "/readyz":
                status, body = readiness(view())
                return Response(status, body, TEXT)
            case "/cluster.json":
                return Response(200, page.document(since_version(query)), JSON)
            case "/usage.json":
                return Response(200, page.usage(), JSON)
            case "/functions.json":
                return Response(200, page.functions(), JSON)
            case _ if path in page.files:
                file = page.files[path]
                return Response(200, file.body, file.kind)
            case _:
                return Response(404, b"try /, /metrics, /healthz or /readyz\n", TEXT)

    return handler_of(respond, counters)


def _without_names(view: NodeView) -> NodeView:
    """Return a node's view without the names of namespaces in its usage statistics."""
    if view.stats is None or view.stats.usage is None:
        return view
    return replace(view, stats=replace(view.stats, usage=view.stats.usage.without_names()))


class _BoundedRequestHandler(BaseHTTPRequestHandler):
    """An HTTP request handler that refuses requests whose headers are too slow or too large."""

    server_version = "tiercluster"
    sys_version = ""
    refusal_counters: Counter[str]

    def handle(self) -> None:
        """Read the request's headers within limits of time and size, and only then parse them."""
        try:
            head = self._read_head()
        except TimeoutError:
            self._refuse(b"408 Request Timeout")
            return
        if len(head) > MAX_HEAD_BYTES:
            self._refuse(b"431 Request Header Fields Too Large")
            return

        # Let the base class parse the bytes that were read, instead of reading the socket.
        self.rfile.close()
        self.rfile = io.BytesIO(head)
        self.connection.settimeout(REQUEST_TIMEOUT_S)
        super().handle()

    def _read_head(self) -> bytearray:
        """Read the request line and the headers, but stop once they exceed MAX_HEAD_BYTES.

        Raises:
            TimeoutError: They did not arrive within REQUEST_TIMEOUT_S.
        """
        head = bytearray()
        deadline = monotonic() + REQUEST_TIMEOUT_S
        while len(head) <= MAX_HEAD_BYTES:
            remaining_s = deadline - monotonic()
            if remaining_s <= 0:
                raise TimeoutError
            self.connection.settimeout(remaining_s)

            data = self.rfile.read1(2 * MAX_HEAD_BYTES)  # returns whatever has arrived
            if not data:
                break
            head += data

            # The blank line that ends the headers may begin up to two bytes before this read.
            tail = head[-(len(data) + 2) :]
            if _END_OF_HEAD.search(tail):
                break
        return head

    def _refuse(self, status: bytes) -> None:
        self.refusal_counters[REFUSED] += 1
        self.wfile.write(b"HTTP/1.0 %b\r\nContent-Length: 0\r\n\r\n" % status)

    def _send(self, response: Response) -> None:
        """Write a response to the client, with the port's security headers."""
        self.send_response(response.status)
        self.send_header("Content-Type", response.content_type)
        self.send_header("Content-Length", str(len(response.body)))
        for name, value in HEADERS.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(response.body)

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing: scrapes are not worth a line each."""


def handler_of(
    respond: Callable[[str, str], Response], counters: Counter[str]
) -> type[BaseHTTPRequestHandler]:
    """Return a request handler's class that answers each GET with ``respond(path, query)``."""

    class Handler(_BoundedRequestHandler):
        timeout = REQUEST_TIMEOUT_S
        refusal_counters = counters

        def do_GET(self) -> None:
            path, _, query = self.path[:MAX_PATH_CHARS].partition("?")
            self._send(respond(path, query))

    return Handler


# --- the status page ------------------------------------------------------------------------------

SNAPSHOT_TTL_S = 1.0  # how long the cluster's state is cached
USAGE_TTL_S = 4.0  # how long the usage by namespace is cached
IDLE_S = 30.0  # without a reader; then the connections to other members are closed
ANSWER_S = 0.25  # for all members together
CONNECT_S = 1.0  # the same for new connections
MAX_STATUS_AGE_S = 3.0  # a late member's last answer is shown for this long
MAX_MEMBERS = 100  # that are asked at a time
RESEND_INTERVAL_S = 0.02  # between two tries to send
CONTENT_TYPES = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}


class File(NamedTuple):
    """A static file of the dashboard. ``kind`` is its content type."""

    kind: str
    body: bytes


class _ReceivedAnswer(NamedTuple):
    received_at: float
    result: Result


def _load_static_files() -> dict[str, File]:
    """Read the dashboard's files from the package, and return them by their URL paths."""
    static_files = {}
    for file in (files("tiercluster.node.monitoring.page") / "files").iterdir():
        _, _, extension = file.name.rpartition(".")
        static_files[f"/{file.name}"] = File(CONTENT_TYPES[extension], file.read_bytes())
    static_files["/"] = static_files["/index.html"]
    return static_files


class StatusPage:
    """The dashboard's static files and its briefly cached JSON documents. It is thread-safe."""

    def __init__(self, view: Callable[[], NodeView], members: MemberReports) -> None:
        """Set up the dashboard. ``view`` gives this node's state; ``members`` asks the others."""
        self._view = view
        self._members = members
        self.files = _load_static_files()
        self.hides_names = False  # whether to leave out the names of namespaces and functions
        self._lock = threading.Lock()
        self._last_viewed_at = -math.inf

        # Three documents are cached, each with the time at which it was built.
        # 1. The cluster's state. In a large cluster, the members are polled in turns.
        self._status_rotation = RoundRobin[NodeStatus](view().node, MAX_MEMBERS)
        self._changes = Changes()  # recent events, already encoded as JSON
        self._snapshot = PageState()
        self._snapshot_at = -math.inf

        # 2. The usage by namespace.
        self._usage_rotation = RoundRobin[NodeUsage](view().node, MAX_MEMBERS)
        self._usage = b""
        self._usage_at = -math.inf

        # 3. The statistics of cached functions.
        self._functions = FunctionCounts(members.functions)

    def document(self, since: int) -> bytes:
        """Return the cluster's state as JSON, with the changes after map version ``since``."""
        with self._lock:
            self._last_viewed_at = monotonic()
            if self._last_viewed_at - self._snapshot_at >= SNAPSHOT_TTL_S:
                self._refresh_snapshot()
            page_state = self._snapshot
        return page_state.body(since)

    def usage(self) -> bytes:
        """Return the cluster's usage by namespace as JSON."""
        with self._lock:
            self._last_viewed_at = monotonic()
            if self._last_viewed_at - self._usage_at >= USAGE_TTL_S:
                # Ask the next batch of members for their usage, and rebuild the cached document.
                view = self._view()
                rotation = self._usage_rotation
                batch = rotation.next_batch(view.map)
                rotation.record_answers(batch, self._members.usages(batch))

                self._usage = usage_document(
                    view, rotation.statuses, rotation.unasked, self.hides_names
                )
                self._usage_at = monotonic()
            return self._usage

    def functions(self) -> bytes:
        """Return the statistics of cached functions as JSON."""
        if self.hides_names:
            return json.dumps(NO_FUNCTIONS).encode()
        return json.dumps(self._functions.latest(self._view())).encode()

    def _refresh_snapshot(self) -> None:
        """Rebuild the dashboard's cached picture of the cluster.

        In a large cluster, each refresh polls only a batch of the members. For the others, their
        last answers are used.
        """
        view = self._view()
        if not self.hides_names:
            view = with_namespace_names(view)

        rotation = self._status_rotation
        batch = rotation.next_batch(view.map)
        rotation.record_answers(batch, self._members.collect(batch))

        has_security_keys = self._members.has_keys
        self._snapshot = snapshot(
            view, rotation.statuses, self._changes, time.time(), has_security_keys, rotation.unasked
        )
        self._changes = self._snapshot.changes  # Keep the encoded events, for reuse next time.
        self._snapshot_at = monotonic()

    def use_keys(self, keys: NodeKeys) -> None:
        """Use these reloaded security keys for the dashboard's queries to other members."""
        with self._lock:
            self._members.use_keys(keys)
            # The cached documents may show names that are hidden now.
            self._usage_at = -math.inf
            self._snapshot_at = -math.inf

    def close(self) -> None:
        with self._lock:
            self._members.close()

    def close_if_idle(self, now: float) -> None:
        """Close the connections to other members if nobody has viewed the dashboard for a while."""
        is_idle = now - self._last_viewed_at > IDLE_S
        if is_idle and self._lock.acquire(blocking=False):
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
        self._client_id = os.urandom(CLIENT_ID_BYTES)
        self._request_id = 0
        self._context: Context | None = None
        self._links: dict[str, Link] = {}  # by member
        self._answers: dict[str, dict[Kind, _ReceivedAnswer]] = {}  # by member

    @property
    def has_keys(self) -> bool:
        return self._keys is not None

    def use_keys(self, keys: NodeKeys) -> None:
        """Switch to reloaded security keys, and close the connections made with the old keys."""
        self._keys = keys.for_links
        self.close()

    def close(self) -> None:
        """Close all connections, and forget the members' answers. The next query reconnects."""
        for link in self._links.values():
            link.close()
        self._links = {}
        self._answers = {}
        if self._context is not None:
            self._context.term()
            self._context = None

    def collect(self, tier_map: TierMap) -> dict[str, NodeStatus]:
        """Return the status of each other member that is UP and answers in time, by its id."""
        return self._ask(tier_map, Kind.STATUS, StatusQuery(), decode_status, MAX_STATUS_AGE_S)

    def usages(self, tier_map: TierMap) -> dict[str, NodeUsage]:
        """Return the usage of each other member that is UP and answers in time, by its id."""
        return self._ask(tier_map, Kind.USAGE, UsageQuery(), decode_usage, 2 * USAGE_TTL_S)

    def functions(self, tier_map: TierMap) -> dict[str, Any] | None:
        """Return the statistics of cached functions, or None if they cannot be read.

        This opens its own connections, so any thread may call it.
        """
        from .functions_page import functions_document  # noqa: PLC0415 - it loads a whole client

        this_member = tier_map.member(self._node)
        if this_member is None:
            return None
        return functions_document([this_member.address], self._keys)

    def _ask[T](
        self,
        tier_map: TierMap,
        kind: Kind,
        fields: Fields,
        decode: Callable[[Result], T],
        max_age_s: float,
    ) -> dict[str, T]:
        """Send a query to the other members that are up, and return their decoded answers by id.

        If a member is late, its previous answer is used, unless that is older than ``max_age_s``.
        """
        members = [
            member
            for member in tier_map.members
            if member.state is NodeState.UP and member.id != self._node
        ]
        addresses = {member.id: member.address for member in members[:MAX_MEMBERS]}

        # Allow more time if a connection has to be opened first.
        is_linked_to_all = all(
            node in self._links and self._links[node].address == address
            for node, address in addresses.items()
        )
        timeout_s = ANSWER_S if is_linked_to_all else CONNECT_S
        try:
            self._update_links(addresses)
        except zmq.ZMQError, TierclusterError:  # out of file descriptors
            self.close()

        self._query_and_store_answers(
            kind, fields, tier_map.cluster_id, deadline=monotonic() + timeout_s
        )

        # Take each member's last answer to this kind of query, unless it is too old or bad.
        cutoff = monotonic() - max_age_s
        decoded = {}
        for member in members:
            answer = self._answers.get(member.id, {}).get(kind)
            if answer is not None and answer.received_at > cutoff:
                with suppress(TierclusterError):  # The answer is a refusal, or is malformed.
                    decoded[member.id] = decode(answer.result)
        return decoded

    def _update_links(self, addresses: dict[str, str]) -> None:
        """Keep a link to each of these members, at its address, and close all other links."""
        for node, link in list(self._links.items()):
            if addresses.get(node) != link.address:
                self._links.pop(node).close()
                self._answers.pop(node, None)

        for node in addresses.keys() - self._links.keys():
            if self._context is None:
                self._context = new_context()
            self._links[node] = Link(self._context, addresses[node], self._keys)

    def _query_and_store_answers(
        self, kind: Kind, fields: Fields, cluster_id: str, deadline: float
    ) -> None:
        """Send a query to all linked members, and store their answers until the deadline.

        ``cluster_id`` identifies the cluster, so that a node of another cluster does not answer.
        """
        self._request_id += 1
        unsent_requests = {
            node: Request.plain(
                kind, self._request_id, self._client_id, fields, to=(node, cluster_id)
            )
            for node in self._links
        }
        unanswered_links = dict(self._links)

        while unanswered_links:
            now = monotonic()
            if now >= deadline:
                return

            for node, link in list(unanswered_links.items()):
                link.read_monitor(now)  # Update whether the link is connected.
                if node in unsent_requests:
                    is_sent = link.send(encode_request(unsent_requests[node]))
                    if is_sent:  # Sending fails until the link is connected.
                        del unsent_requests[node]

                has_answered = self._receive(node, link, now)
                if has_answered:
                    del unanswered_links[node]

            timeout_s = deadline - now
            if unsent_requests:  # No event signals that a new connection has become writable.
                timeout_s = min(timeout_s, RESEND_INTERVAL_S)
            if unanswered_links:
                wait_for(unanswered_links.values(), timeout_s)

    def _receive(self, node: str, link: Link, now: float) -> bool:
        """Store the replies received from a member; return True if the latest query is answered."""
        try:
            while (reply := link.receive(now)) is not None:
                answers_by_kind = self._answers.setdefault(node, {})
                answers_by_kind[reply.kind] = _ReceivedAnswer(now, reply.fields)
                if reply.rid == self._request_id:
                    return True
        except ValueError, TierclusterError:  # a malformed reply
            pass
        return False
