"""The shard's links to the other members: DEALER sockets for all requests between nodes.

`tune` sets up these sockets and the client port alike. libzmq 4.3.5 ends the process ("Assertion
failed: !_io_error") if a connection is lost while its queue of received messages is full, and a
heartbeat falls due or was received before the queue is read. So that queue is long, and only the
connecting side sends heartbeats. They also tell the other side after how much silence it may
consider the connection lost.

A large message can take longer than a lease lasts, and ZeroMQ's heartbeats mistake it for silence.
So a member's main connection has rare heartbeats, and the kernel ends it when its bytes are not
acknowledged. Pings take a second connection with quick heartbeats. Only the grantors and a few more
members get one, or an idle member's work would grow with the cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf

import zmq

from tiercluster.cluster.net.dialer import Dialer, Open, Way
from tiercluster.cluster.net.sockets import CONNECT_TIMEOUT_MS, NOBLOCK, is_readable, receive_frames
from tiercluster.cluster.protocol.codec import decode_reply, encode_request
from tiercluster.cluster.protocol.messages import (
    MAX_BODY_BYTES,
    MAX_HEADER_BYTES,
    Fields,
    Kind,
    NoteReads,
    OtherProtocol,
    Reply,
    Request,
    Status,
    WireError,
)
from tiercluster.common.clock import monotonic
from tiercluster.common.codec import other_protocol
from tiercluster.node.access.security import KeyPair, NodeKeys
from tiercluster.node.peers.membership.timeout_multiplier import MANY
from tiercluster.tiermap import TierMap, first_member_of, process_of

from .poller import Poller

log = logging.getLogger(__name__)

SEND_MESSAGES = 256  # per connection; above it a send fails
RECEIVE_MESSAGES = 10_000  # per connection; above it the sender waits
KEEPALIVE_S = 15  # idle time before TCP checks that the peer is alive
HEARTBEAT_MS = 500  # of ZeroMQ, in addition to our own pings
HEARTBEAT_TIMEOUT_MS = 1000
SILENT_MS = 5000  # after which the other side may close the connection
RARE_HEARTBEAT_MS = 30_000
UNACKNOWLEDGED_MS = 2000  # until the kernel ends a connection with rare heartbeats (Linux)
EMPTY_REQUEST_S = 1.0  # between two on a main connection that carries no pings
HANDSHAKE_MS = 3000  # even a member that is too far away must connect, so that `doctor` can say so
BACKLOG = 512
RECONNECT_MS = 50
RECONNECT_MAX_MS = 500
_PING = Kind.PEER_PING
_MISDIRECTED = Status.MISDIRECTED


@dataclass(slots=True)
class _Link:
    address: str
    dialer: Dialer
    kept_alive_at: float = -inf


class PeerLinks:
    """The connections to all other members whose keys are accepted.

    They are opened and closed as the map and the keys change. ``on_reply`` is called with a
    member's id and its reply, and ``on_bad_reply`` for each malformed reply.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        poller: Poller,
        node: str,
        keys: NodeKeys | None,
        on_reply: Callable[[str, Reply], None],
        on_bad_reply: Callable[[], None],
    ) -> None:
        self._context = context
        self._poller = poller
        self._node = node
        self._keys = keys
        self._map = TierMap()
        self._links: dict[str, _Link] = {}  # by member, the main connection
        self._ping_links: dict[str, _Link] = {}  # by member, if it has a second one
        self._incarnations: dict[str, str] = {}  # by member
        self._other_protocols: dict[str, int] = {}  # by member, the version that was logged
        self.receivers: dict[object, Callable[[], bool]] = {}  # by socket; see `_receive`
        self._on_reply = on_reply
        self._on_bad_reply = on_bad_reply

    def use_map(self, tier_map: TierMap) -> None:
        self._map = tier_map
        wanted = self._addresses()
        kept = [node for node in self._links if node in wanted]
        quick = {*tier_map.grantors, *list(dict.fromkeys([*kept, *wanted]))[:MANY]}
        pinged = {node: address for node, address in wanted.items() if node in quick}
        _keep_only(self._links, wanted)
        _keep_only(self._ping_links, pinged)
        before = self._incarnations
        now = {m.id: m.incarnation for m in tier_map.members}
        was = before.get(self._node, "")
        mine = now.get(self._node, "")
        is_back = was != mine and process_of(was) == process_of(mine)  # perhaps from a partition
        self._incarnations = now
        for node, address in wanted.items():
            if node not in self._links:
                self._links[node] = self._connect(node, address, is_quick=False)
            elif is_back or before[node] != now[node]:
                # Writes wait for it from now on, and ZeroMQ may not try for RECONNECT_MAX_MS.
                self._renew(node)
            if node in pinged and node not in self._ping_links:
                self._ping_links[node] = self._connect(node, address, is_quick=True)

    def use_keys(self, keys: NodeKeys | None) -> None:
        """Use these keys from now on; an old connection is closed once its successor works."""
        self._keys = keys
        for node in self._links:
            self._renew(node)
        self.use_map(self._map)

    def _addresses(self) -> dict[str, str]:
        """Return the addresses of the members to connect to, by their ids.

        A revoked node is left out by its name. It still presents the cluster's key, but must get no
        more entries.
        """
        others = {m.id: m.address for m in self._map.members if m.id != self._node}
        if self._keys is None:
            return others
        known = dict(self._keys.nodes)
        return {n: at for n, at in others.items() if n in known or first_member_of(n) in known}

    def _connect(self, node: str, address: str, is_quick: bool) -> _Link:
        def opened(socket: zmq.Socket[bytes]) -> None:
            self.receivers[socket] = partial(self._receive, node, socket)
            self._poller.register(socket, zmq.POLLIN)

        dialer = Dialer(self._opener(is_quick), address, self._server_keys(), opened, self._closing)
        return _Link(address, dialer)

    def _renew(self, node: str) -> None:
        self._links[node].kept_alive_at = -inf
        self._links[node].dialer.renew(self._opener(is_quick=False), self._server_keys())
        if link := self._ping_links.get(node):
            link.dialer.renew(self._opener(is_quick=True), self._server_keys())

    def _opener(self, is_quick: bool) -> Open:
        pair = self._keys.own if self._keys else None
        return partial(_dealer, self._context, pair, is_quick)

    def _server_keys(self) -> tuple[bytes | None, ...]:
        """Return the public keys that another node may present."""
        return self._keys.servers if self._keys else (None,)

    def _closing(self, socket: zmq.Socket[bytes]) -> None:
        del self.receivers[socket]
        self._poller.unregister(socket)

    def send(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes = b""
    ) -> bool:
        """Send a request to a member; return False, without queuing it, if it cannot be sent."""
        link = self._links.get(node)
        if link is None:
            return False
        request = Request.to_peer((node, self._map.founded), kind, rid, version, fields, body)
        self._poller.used.update(link.dialer.sockets)
        if kind is _PING and node in self._ping_links:
            # No pings without the main connection: their answers would have us take back a replica
            # that our writes cannot reach, again and again.
            if not self._keep_alive(node, version):
                return False
            link = self._ping_links[node]
            self._poller.used.update(link.dialer.sockets)
        return link.dialer.send(encode_request(request))

    def _keep_alive(self, node: str, version: int) -> bool:
        """Send an empty request on the main connection if one is due; False if that fails.

        The kernel notices a dead connection only if it carries something. And the member treats a
        connection as a stranger's until its first request.
        """
        link = self._links[node]
        now = monotonic()
        if now >= link.kept_alive_at + EMPTY_REQUEST_S:
            if not self.send(node, Kind.NOTE_READS, 0, version, NoteReads(self._node, (), ())):
                return False
            link.kept_alive_at = now
        return True

    def _receive(self, node: str, socket: zmq.Socket[bytes]) -> bool:
        """Read one reply from a member and pass it to ``on_reply``; return whether more wait."""
        # Handling a reply may lead to a send, and that to a new connection: this one is closed.
        if not socket.closed and (reply := self._read(node, socket)) is not None:
            self._on_reply(node, reply)
        if not socket.closed and is_readable(socket):
            return True
        self._poller.used.discard(socket)  # its descriptor signals again
        return False

    def _read(self, node: str, socket: zmq.Socket[bytes]) -> Reply | None:
        """Return the next reply from a member, or None if there is none or it is invalid.

        If another node has answered, the member counts as silent, and its address is dialled anew.
        """
        try:
            reply = decode_reply(receive_frames(socket, NOBLOCK))
            if reply.status is not _MISDIRECTED:
                return reply
        except zmq.Again:
            pass
        except OtherProtocol as error:
            self._log_other_protocol(node, error.version)
            self._on_bad_reply()
        except WireError:
            self._on_bad_reply()
        else:
            self._links[node].dialer.reconnect()
            if link := self._ping_links.get(node):
                link.dialer.reconnect()
        return None

    def _log_other_protocol(self, node: str, version: int) -> None:
        """Log that a member speaks another protocol version, once for each member and version."""
        if self._other_protocols.get(node) != version:
            self._other_protocols[node] = version
            log.error("no link: %s", other_protocol(node, version, "this node"))

    def close(self) -> None:
        _keep_only(self._links, {})
        _keep_only(self._ping_links, {})


def _keep_only(links: dict[str, _Link], addresses: dict[str, str]) -> None:
    """Close and remove the links of members that are not in ``addresses``, or have moved."""
    for node in list(links):
        if addresses.get(node) != links[node].address:
            links.pop(node).dialer.close()


def tune(socket: zmq.Socket[bytes], pair: KeyPair | None, server: bytes | None = None) -> None:
    """Set a ZeroMQ socket's limits on queues and sizes, and enable CURVE if there are keys.

    Args:
        socket: A socket that is not bound or connected yet.
        pair: This side's keys; None for no encryption.
        server: The public key that the peer must present; None for a server socket.
    """
    socket.linger = 0
    socket.sndhwm = SEND_MESSAGES
    socket.rcvhwm = RECEIVE_MESSAGES
    socket.maxmsgsize = max(MAX_BODY_BYTES, MAX_HEADER_BYTES)
    socket.tcp_keepalive = 1
    socket.tcp_keepalive_idle = KEEPALIVE_S
    socket.handshake_ivl = HANDSHAKE_MS
    socket.backlog = BACKLOG
    if pair is None:
        return
    socket.curve_publickey = pair.public
    socket.curve_secretkey = pair.secret
    if server is None:
        socket.curve_server = True
    else:
        socket.curve_serverkey = server


def _dealer(
    context: zmq.Context[zmq.Socket[bytes]], pair: KeyPair | None, is_quick: bool, way: Way
) -> zmq.Socket[bytes]:
    """Create a ZeroMQ DEALER socket, and start to connect it to a node.

    ``pair`` has our own keys, and ``way`` has the node's address and public key. ``is_quick``
    selects frequent heartbeats, which detect a dead connection sooner.

    Sends fail while it is disconnected, because a message must not be delivered late.
    """
    socket = context.socket(zmq.DEALER)
    tune(socket, pair, way.server)
    socket.rcvhwm = 0  # only replies to our requests arrive
    if is_quick:
        socket.heartbeat_ivl = HEARTBEAT_MS
        socket.heartbeat_timeout = HEARTBEAT_TIMEOUT_MS
        socket.heartbeat_ttl = SILENT_MS
    else:
        socket.heartbeat_ivl = RARE_HEARTBEAT_MS
        socket.tcp_maxrt = UNACKNOWLEDGED_MS
        socket.heartbeat_timeout = SILENT_MS
        socket.heartbeat_ttl = RARE_HEARTBEAT_MS + SILENT_MS
    return dial(socket, way)


def dial(socket: zmq.Socket[bytes], way: Way) -> zmq.Socket[bytes]:
    """Start to connect the socket to a node, and return it. It reconnects by itself."""
    socket.ipv6 = way.endpoint.startswith("[")
    socket.immediate = True  # do not queue for a disconnected peer
    socket.connect_timeout = CONNECT_TIMEOUT_MS
    socket.reconnect_ivl = RECONNECT_MS
    socket.reconnect_ivl_max = RECONNECT_MAX_MS
    socket.connect(f"tcp://{way.endpoint}")
    return socket
