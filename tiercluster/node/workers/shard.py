"""The shard worker: the thread that owns the node's client socket and everything behind it.

Each turn of its loop handles the control worker's orders, answers of the cold process and of peers,
waiting requests, and then whatever is due. `core` decides; this is its shell.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from typing import Any

import structlog
import zmq

from tiercluster.cluster.net.listener import Connections, Listener, hang_up, source_of
from tiercluster.cluster.net.sockets import NOBLOCK, is_readable, user_of
from tiercluster.cluster.protocol.codec import decode_request, encode_reply
from tiercluster.cluster.protocol.messages import (
    KINDS,
    Fields,
    Kind,
    NodeFault,
    Refusal,
    Reply,
    Request,
    Role,
    Status,
    WireError,
)
from tiercluster.node.inbox import Inbox
from tiercluster.node.messages import (
    CutOff,
    ShardOrder,
    ShardReport,
    ShardStopped,
    UseKeys,
    UseRedisSecrets,
)
from tiercluster.node.node_faults import NodeFaults
from tiercluster.node.resources import REMEDY, client_places, tcp_places
from tiercluster.node.security import NodeKeys
from tiercluster.node.settings import NodeSettings
from tiercluster.node.shard.backlog import TURN_S, Backlog
from tiercluster.node.shard.core import ShardCore, drive
from tiercluster.node.shard.events import (
    Event,
    Intercepted,
    Requested,
    Revoked,
    Started,
    TurnBegan,
    TurnEnded,
)
from tiercluster.tiermap import TierMap

from .cold import ColdProcess
from .direct_port import ID_BYTES, DirectPort
from .peer_links import PeerLinks, tune
from .permissions import Access, Strangers
from .poller import Poller
from .redis_port import RedisSockets
from .unread_answers import CLOGGED_BYTES, UnreadAnswers
from .unread_requests import UnreadRequests

REQUEST_TURN = 64  # requests handled before timers and inboxes are checked again
MOST_FRAMES = 3  # of a request: identity, header, body
REPLY_TURN = 100  # replies read from one link before the others get their turn
ORDERS_LIMIT = 10_000
COLD_PATIENCE_S = 1.0  # for the cold process to end with the node
FULL_EACH_S = 60.0  # between two warnings that there is no room for connections
LOOK_AT_ALL_S = 0.1  # between checks of all ZeroMQ sockets, used or not
LOOK_AT_UNREAD_S = 0.002  # while reads wait for their client: ZeroMQ does not say when it has read
_NODE = Role.NODE
_UNREAD = Refusal("too many reads wait for clients that do not read their answers")

log = structlog.get_logger("tiercluster.shard")


class ShardWorker:
    """One node's data path. ``tell_control`` only enqueues."""

    def __init__(
        self,
        settings: NodeSettings,
        token: str,
        tell_control: Callable[[ShardReport | CutOff], object],
        keys: NodeKeys | None = None,
    ) -> None:
        self._tell_control = tell_control
        self.orders: Inbox[ShardOrder] = Inbox(ORDERS_LIMIT)
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._poller = Poller()
        self._cold = ColdProcess(settings.data / "cold", self._poller)
        self.tell_cold = self._cold.tell
        self._router = self._context.socket(zmq.ROUTER)
        self._port = Listener(self._router, settings.listen)
        tune(self._router, keys.server if keys else None)
        self._router.routing_id = settings.id.encode()  # see PeerLinks
        self._connections = Connections(
            self._router, client_places(bool(settings.redis) + (keys is None))
        )
        self._address, self._redis_address = settings.listen, settings.redis
        self._direct_port = 0
        self._has_rest = False  # frames of a refused message are still to be read
        self._look_at_all_at = 0.0
        self._full_said_at = -FULL_EACH_S
        self._shown = keys.server if keys else None
        self._access = (
            Access(keys, Strangers(settings.keys, settings.id)) if keys and settings.keys else None
        )
        self._authenticator = self._access.guard(self._context) if self._access else None
        self._peers = PeerLinks(
            self._context,
            self._poller,
            settings.id,
            keys,
            on_bad_reply=lambda: self._core.reports.count("bad_replies"),
        )
        self._core = ShardCore(settings, token, time.monotonic())
        self._unread = UnreadAnswers(self._router, self._core.reports.counters)
        self._queued = UnreadRequests(
            self._connections, self._unread.identities, self._core.reports.counters
        )
        self._backlog = Backlog(self.request, time.monotonic, self._is_clogged, self._shed)
        self._bulk_until = 0.0  # later in this turn, bulk requests go to the backlog
        self._redis = (
            RedisSockets(
                settings,
                self._context,
                self._poller,
                self.request,
                keys,
                self._core.reports.counters,
                tcp_places(),
            )
            if settings.redis
            else None
        )
        self._direct = (
            DirectPort(self._poller, self._serve, tcp_places(), self._core.reports.counters)
            if keys is None
            else None
        )
        self._faults = NodeFaults(settings.allow_faults, tell_control)
        self._thread = threading.Thread(target=self._run, name="shard", daemon=True)

    def bind(self) -> None:
        """Bind the ports; zmq.ZMQError or OSError if that fails."""
        self._port.bind()
        if self._direct is not None:
            self._direct_port = self._direct.tcp.listen(self._address, 0)
            self._core.reports.direct_port = self._direct_port
        if self._redis is not None:
            self._redis.tcp.listen(self._redis_address)

    def start(self) -> None:
        self._thread.start()

    def join(self, timeout_s: float) -> None:
        self._thread.join(timeout_s)

    # --- the loop -------------------------------------------------------------------------------

    def _run(self) -> None:
        reason = "stopped"
        try:
            self._loop()
        except Exception as error:
            reason = f"{type(error).__name__}: {error}"
            log.critical("shard worker ended", error=reason, exc_info=error)
        finally:
            self._connections.close()
            if self._redis is not None:
                self._redis.close()
            if self._direct is not None:
                self._direct.tcp.close()
            self._peers.close()
            self._router.close(0)
            if self._authenticator is not None:
                self._authenticator.stop()
            self._context.term()
            self._cold.close(COLD_PATIENCE_S)
            self._tell_control(ShardStopped(reason))

    def _loop(self) -> None:
        core = self._core
        for readable in (self._router, self.orders, self._connections.monitor):
            self._poller.register(readable, zmq.POLLIN)
        redis, waiting, held = self._redis, self._backlog.waiting, self._backlog.held
        direct = self._direct.tcp if self._direct is not None else None
        drive(core, self, TurnBegan(time.time()), time.monotonic())
        drive(core, self, Started(), time.monotonic())
        while not core.is_stopped:
            redis_due = redis.due if redis is not None else math.inf
            due = min(core.due, redis_due, direct.due if direct is not None else math.inf)
            wait_s = 0.0 if waiting else due - time.monotonic()
            ready = self._poller.wait(min(wait_s, LOOK_AT_UNREAD_S) if held else wait_s)
            now, requests, kinds = time.monotonic(), 0, set(map(type, ready))
            self._bulk_until = 0.0 if waiting else now + TURN_S
            if self._unread.size_bytes:
                self._unread.look(now)
            if now >= core.due or now >= self._look_at_all_at or int in kinds:
                self._hear_workers(ready, now)
            if zmq.Socket in kinds:
                requests = self._hear_sockets(ready, now)
            if direct is not None and (requests < len(ready) or now >= direct.due):
                requests += direct.turn(ready, now)
            if redis is not None and (requests < len(ready) or now >= redis_due):
                requests += redis.turn(ready, time.monotonic())
            if waiting or held:
                self._backlog.serve_some()
            now = time.monotonic()
            if core.has_work or now >= core.due:
                drive(core, self, TurnEnded(len(ready) > requests), now)
        if core.unsaved:
            effect = "those that no other node has are lost"
            log.warning("entries_not_saved", entries=core.unsaved, effect=effect)

    def _hear_workers(self, ready: dict[Any, int], now: float) -> None:
        """Handle the control worker, the cold process, and the shell's own timers."""
        drive(self._core, self, TurnBegan(time.time()), now)
        if self.orders.fileno() in ready:
            self._poller.has_used_zmq = True
            for order in self.orders.drain():
                self._obey(order)
        if self._cold.fileno() in ready:
            for answer in self._cold.drain():
                drive(self._core, self, answer, time.monotonic())
        self._port.mend()
        if now >= self._look_at_all_at:  # rebinding a port also uses its socket
            self._look_at_all_at, self._poller.has_used_zmq = now + LOOK_AT_ALL_S, True
            if self._queued.dropped and not is_readable(self._router):
                self._queued.dropped.clear()
            self._queued.look(now)
        self._faults.tick(now)

    def _hear_sockets(self, ready: dict[Any, int], now: float) -> int:
        """Handle ZeroMQ's sockets. Return 1 if the request socket was ready, else 0."""
        until = now + TURN_S
        for socket in ready:
            if self._peers.owns(socket):
                self._read_peer(socket, until)
        if self._connections.monitor in ready:
            self._count_connections(now)
        if self._router not in ready:
            return 0
        self._serve_requests()
        return 1

    def _count_connections(self, now: float) -> None:
        self._connections.read_monitor()
        # Clients over the limit must not get in through the direct port.
        self._core.reports.direct_port = 0 if self._connections.without_room else self._direct_port
        self._core.reports.counters["hung_up"] = self._connections.hung_up
        if self._connections.without_room and now >= self._full_said_at + FULL_EACH_S:
            self._full_said_at = now
            log.warning("connections_full", connections=len(self._connections), remedy=REMEDY)

    def _obey(self, order: ShardOrder) -> None:
        match order:
            case UseKeys(keys):
                self._use_keys(keys)
            case UseRedisSecrets(secrets):
                assert self._redis is not None
                self._redis.use_secrets(secrets)
            case _:
                drive(self._core, self, order, time.monotonic())

    def _use_keys(self, keys: NodeKeys) -> None:
        assert self._access is not None
        self._access.use_keys(keys)
        self._peers.use_keys(keys)
        if self._redis is not None:
            self._redis.use_keys(keys)
        if keys.server != self._shown:
            self._shown = keys.server
            self._port.show(keys.server.public, keys.server.secret)

    def _serve_requests(self) -> None:
        until = time.monotonic() + TURN_S
        for count in range(REQUEST_TURN):
            if count and not is_readable(self._router):
                self._poller.used.discard(self._router)  # its descriptor signals again
                return
            if count and time.monotonic() >= until:
                return
            try:
                self._serve_next(until)
            except zmq.Again:  # only its state has changed
                continue

    def _serve_next(self, until: float) -> None:
        """A message may have millions of frames, and ZeroMQ gives no other before its last. So one
        with too many is refused for its first frames, and the rest are thrown away in slices."""
        if not self._has_rest:
            parts = [self._router.recv(NOBLOCK, copy=False)]
            while parts[-1].more and len(parts) <= MOST_FRAMES:
                parts.append(self._router.recv(NOBLOCK, copy=False))
            self._has_rest = parts[-1].more
            self._serve_known(parts)
        while self._has_rest and time.monotonic() < until:
            self._has_rest = self._router.recv(NOBLOCK, copy=False).more

    def _serve_known(self, parts: list[zmq.Frame]) -> None:
        """Serve a request by its connection's metadata: the verified key and the source."""
        source = source_of(parts[-1])
        role = self._access.role(user_of(parts[-1])) if self._access else _NODE
        if role is None:
            self._turn_away(parts)
        elif source < 0 or len(parts[0]) == ID_BYTES:
            # A connection in ZMTP 1.0 has no known source, so it could never be closed. And a
            # client may choose an identity whose answers would go to the direct port.
            self._core.reports.count("bad_requests")
            hang_up(parts[-1])
        elif parts[0].bytes not in self._queued.dropped:
            identity, *frames = [part.bytes for part in parts]
            self._queued.read(source, frames)
            self._unread.identities[source] = identity
            self._serve(identity, frames, role, source not in self._connections.without_room)

    def _turn_away(self, parts: list[zmq.Frame]) -> None:
        """The key of this connection was revoked: hang up without an answer. A client that has a
        new key reconnects with it and asks again; ZAP refuses any other."""
        self._core.reports.count("forbidden")
        drive(self._core, self, Revoked(parts[0].bytes), time.monotonic())
        hang_up(parts[-1])

    def _serve(
        self, identity: bytes, frames: list[bytes], role: Role = _NODE, has_room: bool = True
    ) -> None:
        now = time.monotonic()
        try:
            request = decode_request(frames)
        except WireError as error:
            self._core.reports.count("bad_requests")
            refused = Intercepted(identity, 0, Kind.HELLO, Status.BAD_REQUEST, Refusal(str(error)))
            drive(self._core, self, refused, now)
            return
        event: Event
        if role is not _NODE and role < KINDS[request.kind].role:
            self._core.reports.count("forbidden")
            why = Refusal(f"{request.kind.name} is not allowed for {role.name.lower()} keys")
            event = Intercepted(identity, request.rid, request.kind, Status.FORBIDDEN, why)
        elif type(request.fields) is NodeFault:
            answer = self._faults.answer(request.fields, now)
            event = Intercepted(identity, request.rid, request.kind, *answer)
        elif self._faults.drops(request.kind, now) or (
            has_room and self._defers(identity, request, now)
        ):
            return
        else:
            event = Requested(identity, request, has_room)
        drive(self._core, self, event, now)

    def _defers(self, identity: bytes, request: Request, now: float) -> bool:
        backlog = self._backlog
        if (self._unread.size_bytes or backlog.held) and backlog.holds(identity, request):
            return True
        return now >= self._bulk_until and backlog.takes(identity, request)

    def _is_clogged(self, identity: bytes) -> bool:
        if len(identity) == ID_BYTES and self._direct is not None:
            return self._direct.unread_bytes(identity) > CLOGGED_BYTES
        return self._unread.is_clogged(identity)

    def _shed(self, identity: bytes, request: Request) -> None:
        self._core.reports.count_refused(Status.SHED)
        refused = Intercepted(identity, request.rid, request.kind, Status.SHED, _UNREAD)
        drive(self._core, self, refused, time.monotonic())

    def request(self, identity: bytes, request: Request, now: float) -> None:
        """Serve a request from the backlog or the Redis port."""
        drive(self._core, self, Requested(identity, request), now)

    def _read_peer(self, socket: zmq.Socket[bytes], until: float) -> None:
        for _ in range(REPLY_TURN):
            replied, now = self._peers.receive(socket), time.monotonic()
            if replied is not None and not self._faults.is_cut_off(now):
                drive(self._core, self, replied, now)
            # Handling a reply may have led to a send, and that to a new connection.
            if socket.closed or not is_readable(socket):
                self._poller.used.discard(socket)  # its descriptor signals again
                return
            if now >= until:
                return

    # --- the core's effects ---------------------------------------------------------------------

    def reply(self, identity: bytes, reply: Reply) -> bool:
        if not identity:  # the Redis port; ZeroMQ identities are never empty
            return self._redis is not None and self._redis.port.reply_received(reply)
        if len(identity) == ID_BYTES:
            return self._direct is not None and self._direct.reply(identity, encode_reply(reply))
        self._poller.used.add(self._router)
        return self._unread.send(identity, encode_reply(reply), reply.clock_ms / 1000)

    def tell_control(self, report: ShardReport) -> object:
        return self._tell_control(report)

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        if self._faults.is_cut_off(time.monotonic()):
            return True  # dropped silently, as in a real partition
        self._poller.used.update(self._peers.sockets_to(node))
        return self._peers.send(node, kind, rid, version, fields, body)

    def link_peers(self, tier_map: TierMap) -> None:
        self._poller.has_used_zmq = True
        self._peers.use_map(tier_map)
        if self._redis is not None:
            self._redis.port.use_map(tier_map)
