"""A node's connections to the other members, over which it sends all its requests to them.

Each member has a *main* connection, and some have a second one for pings, which large messages
cannot hold up.

Each connection is a ZeroMQ DEALER socket. `tune` sets up these sockets and the client port alike.
libzmq 4.3.5 ends the process ("Assertion failed: !_io_error") if a connection is lost while its
queue of received messages is full, and a heartbeat falls due or was received before the queue is
read. So that queue is long, and only the connecting side sends heartbeats. They also tell the other
side after how much silence it may consider the connection lost.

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
from tiercluster.node.peers.membership.timeout_multiplier import MAX_SMALL_CLUSTER_PEERS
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
        self._on_reply = on_reply
        self._on_bad_reply = on_bad_reply

        # These are keyed by the other member's id.
        self._links: dict[str, _Link] = {}  # the main connection
        self._ping_links: dict[str, _Link] = {}  # a second connection, only for pings
        self._incarnations: dict[str, str] = {}  # changes each time the member joins
        self._logged_protocols: dict[str, int] = {}  # a mismatched version that we have logged

        # For each socket, the function that the event loop calls when the socket is readable.
        self.receivers: dict[object, Callable[[], bool]] = {}

    def use_map(self, tier_map: TierMap) -> None:
        """Open, renew and close connections so that they match the members of a new tier map.

        Each member gets a main connection, and some get a second one for pings.
        """
        self._map = tier_map
        addresses = self._member_addresses()

        # The grantors and a limited number of other members get a connection for pings. Members
        # that are already connected come first, so that the choice stays stable.
        connected_nodes = [node for node in self._links if node in addresses]
        new_nodes = [node for node in addresses if node not in self._links]
        candidates = connected_nodes + new_nodes
        chosen_nodes = {*self._map.lease_grantors, *candidates[:MAX_SMALL_CLUSTER_PEERS]}
        ping_addresses = {
            node: address for node, address in addresses.items() if node in chosen_nodes
        }

        _keep_only(self._links, addresses)
        _keep_only(self._ping_links, ping_addresses)

        incarnations = {member.id: member.incarnation for member in tier_map.members}
        nodes_to_reconnect = self._nodes_to_reconnect(incarnations)
        self._incarnations = incarnations

        for node, address in addresses.items():
            if node not in self._links:
                self._links[node] = self._connect(node, address, for_pings=False)
            elif node in nodes_to_reconnect:
                self._renew(node)

            if node in ping_addresses and node not in self._ping_links:
                self._ping_links[node] = self._connect(node, address, for_pings=True)

    def _nodes_to_reconnect(self, new_incarnations: dict[str, str]) -> set[str]:
        """Return the members whose connection may be dead, because they or this node have rejoined.

        A member gets a new incarnation whenever it rejoins the cluster, as after a restart. Writes
        depend on these connections, so they must not wait for ZeroMQ's own next attempt.
        """
        old_incarnations = self._incarnations
        own_old_incarnation = old_incarnations.get(self._node, "")
        own_new_incarnation = new_incarnations.get(self._node, "")
        if _has_rejoined(own_old_incarnation, own_new_incarnation):
            return set(self._links)
        return {node for node in self._links if old_incarnations[node] != new_incarnations[node]}

    def use_keys(self, keys: NodeKeys | None) -> None:
        """Use these keys from now on; an old connection is closed once its successor works."""
        self._keys = keys
        for node in self._links:
            self._renew(node)
        self.use_map(self._map)

    def _member_addresses(self) -> dict[str, str]:
        """Return the addresses of the members to connect to, by their ids.

        A member whose key was revoked is left out, because it must not receive any more entries. A
        connection to it would still succeed, since all members accept connections with one shared
        key.
        """
        other_members = [member for member in self._map.members if member.id != self._node]
        if self._keys is None:
            return {member.id: member.address for member in other_members}

        # A key is named after its node, and serves all that node's shards: n1.3 has the key of n1.
        key_names = {name for name, _ in self._keys.nodes}
        return {
            member.id: member.address
            for member in other_members
            if member.id in key_names or first_member_of(member.id) in key_names
        }

    def _connect(self, node: str, address: str, for_pings: bool) -> _Link:
        """Start to connect to a member, and have the poller watch for its replies."""

        def on_socket_opened(socket: zmq.Socket[bytes]) -> None:
            self.receivers[socket] = partial(self._receive, node, socket)
            self._poller.register(socket, zmq.POLLIN)

        # A dialer opens a new socket whenever it reconnects, and reports that through the
        # callbacks.
        dialer = Dialer(
            self._make_opener(for_pings),
            address,
            self._server_keys(),
            on_socket_opened,
            self._on_socket_closing,
        )
        return _Link(address, dialer)

    def _renew(self, node: str) -> None:
        """Replace the connections to a member with new ones, which use the current keys."""
        main_link = self._links[node]
        main_link.kept_alive_at = -inf
        main_link.dialer.renew(self._make_opener(for_pings=False), self._server_keys())

        ping_link = self._ping_links.get(node)
        if ping_link is not None:
            ping_link.dialer.renew(self._make_opener(for_pings=True), self._server_keys())

    def _make_opener(self, for_pings: bool) -> Open:
        """Return a function that opens a socket to a member with this node's current keys."""
        pair = self._keys.own if self._keys else None
        return partial(_open_dealer, self._context, pair, for_pings)

    def _server_keys(self) -> tuple[bytes | None, ...]:
        """Return the public keys that another node may present."""
        return self._keys.servers if self._keys else (None,)

    def _on_socket_closing(self, socket: zmq.Socket[bytes]) -> None:
        del self.receivers[socket]
        self._poller.unregister(socket)

    def send(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes = b""
    ) -> bool:
        """Send a request to a member; return False, without queuing it, if it cannot be sent.

        ``rid`` is the request's id, and ``version`` is this node's version of the tier map. Pings
        take a second connection if the member has one, so that large messages cannot delay them.
        """
        link = self._links.get(node)
        if link is None:
            return False

        request = Request.to_peer((node, self._map.cluster_id), kind, rid, version, fields, body)
        # A send may hide new input on a socket from the poller.
        self._poller.sockets_to_recheck.update(link.dialer.sockets)

        if kind is _PING and node in self._ping_links:
            # Do not ping while the main connection is down. An answered ping would make the member
            # look healthy, although writes cannot reach it.
            if not self._keep_alive(node, version):
                return False
            link = self._ping_links[node]
            self._poller.sockets_to_recheck.update(link.dialer.sockets)

        return link.dialer.send(encode_request(request))

    def _keep_alive(self, node: str, version: int) -> bool:
        """Send an empty request on the main connection if one is due; return False if that fails.

        The kernel notices a dead connection only if it carries traffic. Also, the member treats a
        connection as unauthenticated until its first request.
        """
        link = self._links[node]
        now = monotonic()
        if now < link.kept_alive_at + EMPTY_REQUEST_S:
            return True

        empty_request = NoteReads(self._node, (), ())
        is_sent = self.send(node, Kind.NOTE_READS, rid=0, version=version, fields=empty_request)
        if is_sent:
            link.kept_alive_at = now
        return is_sent

    def _receive(self, node: str, socket: zmq.Socket[bytes]) -> bool:
        """Read one reply from a member and pass it to ``on_reply``; return whether more wait."""
        if not socket.closed:
            reply = self._read_reply(node, socket)
            if reply is not None:
                self._on_reply(node, reply)

        # Handling a reply may send a request, which may reconnect and close this socket.
        if not socket.closed and is_readable(socket):
            return True

        # The socket is empty, so the poller need not check it again until new input arrives.
        self._poller.sockets_to_recheck.discard(socket)
        return False

    def _read_reply(self, node: str, socket: zmq.Socket[bytes]) -> Reply | None:
        """Return the next reply from a member, or None if there is none or it is invalid."""
        try:
            reply = decode_reply(receive_frames(socket, NOBLOCK))
        except zmq.Again:
            return None
        except OtherProtocol as error:
            # Log this only once for each member and protocol version.
            if self._logged_protocols.get(node) != error.version:
                self._logged_protocols[node] = error.version
                log.error(
                    "cannot connect to another node: %s",
                    other_protocol(node, error.version, "this node"),
                )
            self._on_bad_reply()
            return None
        except WireError:
            self._on_bad_reply()
            return None

        if reply.status is _MISDIRECTED:
            # A different node has answered at the member's address. Ignore it, and dial again.
            self._links[node].dialer.reconnect()
            if node in self._ping_links:
                self._ping_links[node].dialer.reconnect()
            return None

        return reply

    def close(self) -> None:
        _keep_only(self._links, {})
        _keep_only(self._ping_links, {})


def _has_rejoined(old_incarnation: str, new_incarnation: str) -> bool:
    """Return whether a member has joined again without restarting, as after a partition."""
    is_same_process = process_of(old_incarnation) == process_of(new_incarnation)
    return is_same_process and old_incarnation != new_incarnation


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


def _open_dealer(
    context: zmq.Context[zmq.Socket[bytes]], pair: KeyPair | None, for_pings: bool, target: Way
) -> zmq.Socket[bytes]:
    """Create a ZeroMQ DEALER socket, and start to connect it to another node.

    Sends fail while the socket is disconnected, because a message must not be delivered late.

    Args:
        context: The ZeroMQ context.
        pair: This node's keys; None for no encryption.
        for_pings: Whether to send frequent heartbeats, which detect a dead connection sooner.
        target: The other node's address and public key.
    """
    socket = context.socket(zmq.DEALER)
    tune(socket, pair, target.server)
    socket.rcvhwm = 0  # No limit is needed, because only replies to our own requests arrive.

    if for_pings:
        socket.heartbeat_ivl = HEARTBEAT_MS
        socket.heartbeat_timeout = HEARTBEAT_TIMEOUT_MS
        socket.heartbeat_ttl = SILENT_MS
    else:
        # A large message delays heartbeats, so rely on TCP's acknowledgements instead.
        socket.heartbeat_ivl = RARE_HEARTBEAT_MS
        socket.tcp_maxrt = UNACKNOWLEDGED_MS
        socket.heartbeat_timeout = SILENT_MS
        socket.heartbeat_ttl = RARE_HEARTBEAT_MS + SILENT_MS
    return dial(socket, target)


def dial(socket: zmq.Socket[bytes], way: Way) -> zmq.Socket[bytes]:
    """Start to connect the socket to a node, and return it. It reconnects by itself."""
    socket.ipv6 = way.endpoint.startswith("[")
    socket.immediate = True  # do not queue for a disconnected peer
    socket.connect_timeout = CONNECT_TIMEOUT_MS
    socket.reconnect_ivl = RECONNECT_MS
    socket.reconnect_ivl_max = RECONNECT_MAX_MS
    socket.connect(f"tcp://{way.endpoint}")
    return socket
