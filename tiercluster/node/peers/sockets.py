"""How every ZeroMQ socket of a node is set up: queues, heartbeats, size limits, keys.

libzmq 4.3.5 ends the process ("Assertion failed: !_io_error") if a connection is lost while its
queue of received messages is full, and a heartbeat falls due or was received before the queue is
read. So that queue is long, and only the connecting side sends heartbeats. They also tell the other
side after how much silence it may consider the connection lost.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import zmq

from tiercluster.cluster.wire import MAX_BODY_BYTES, MAX_HEADER_BYTES
from tiercluster.node.security.keys import NodeKeys
from tiercluster.tiermap.raft import Way

SEND_MESSAGES = 256  # per connection; above it a send fails
RECEIVE_MESSAGES = 10_000  # per connection; above it the sender waits
KEEPALIVE_S = 15  # idle time before TCP checks that the peer is alive
HEARTBEAT_MS = 500  # of ZeroMQ, in addition to our own pings
HEARTBEAT_TIMEOUT_MS = 1000
SILENT_MS = 5000  # after which the other side may close the connection
HANDSHAKE_MS = 1000
BACKLOG = 512
RECONNECT_MS, RECONNECT_MAX_MS = 50, 500


@dataclass(frozen=True, slots=True)
class Curve:
    """The key pair (Z85) of a socket. ``servers`` are the cluster's public keys; every node must
    present one of them. A server socket has the cluster's key pair, all others the node's own."""

    public: bytes
    secret: bytes = field(repr=False)
    servers: tuple[bytes, ...]


def server_curve(keys: NodeKeys | None) -> Curve | None:
    """The keys that this node presents to clients and nodes that connect to it."""
    server = keys.server if keys else None
    return Curve(server.public, server.secret, (server.public,)) if server else None


def own_curve(keys: NodeKeys | None) -> Curve | None:
    """The keys with which this node connects to others."""
    return Curve(keys.own.public, keys.own.secret, keys.servers) if keys else None


def servers_of(curve: Curve | None) -> tuple[bytes | None, ...]:
    """The public keys that another node may present."""
    return curve.servers if curve else (None,)


def tune(socket: zmq.Socket[bytes], curve: Curve | None, server: bytes | None = None) -> None:
    """Limit everything that can grow, and set up CURVE if there are keys. ``server``: the key that
    the peer must present, None for a server socket."""
    socket.linger = 0
    socket.sndhwm, socket.rcvhwm = SEND_MESSAGES, RECEIVE_MESSAGES
    socket.maxmsgsize = max(MAX_BODY_BYTES, MAX_HEADER_BYTES)
    socket.tcp_keepalive, socket.tcp_keepalive_idle = 1, KEEPALIVE_S
    socket.handshake_ivl = HANDSHAKE_MS
    socket.backlog = BACKLOG
    if curve is None:
        return
    socket.curve_publickey = curve.public
    socket.curve_secretkey = curve.secret
    if server is None:
        socket.curve_server = True
    else:
        socket.curve_serverkey = server


def dealer(
    context: zmq.Context[zmq.Socket[bytes]], curve: Curve | None, way: Way
) -> zmq.Socket[bytes]:
    """A socket that connects to a node. Sends fail while it is disconnected, because a message must
    not be delivered late."""
    socket = context.socket(zmq.DEALER)
    tune(socket, curve, way.server)
    socket.ipv6 = way.endpoint.startswith("[")
    socket.rcvhwm = 0  # only replies to our requests arrive
    socket.heartbeat_ivl = HEARTBEAT_MS
    socket.heartbeat_timeout, socket.heartbeat_ttl = HEARTBEAT_TIMEOUT_MS, SILENT_MS
    socket.immediate = True
    socket.reconnect_ivl, socket.reconnect_ivl_max = RECONNECT_MS, RECONNECT_MAX_MS
    socket.connect(f"tcp://{way.endpoint}")
    return socket
