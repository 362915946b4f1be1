"""The transport between Raft members: one ZeroMQ socket receives, and one for each peer sends.

With keys, every connection uses CURVE, only the peers' keys are accepted, and the sender of a
message is the peer whose key the connection has proven. Without keys, the connection's routing id
names the sender, and a private node listens only to its own user. Frames are limited in size before
they are read, and passed on as bytes.

A ROUTER cannot be the receiver: if two connections have the same name, it refuses one or hands the
name over. After a handover, libzmq 4.3.5 never reads the older connection again, misses its end if
data was still unread, and keeps its descriptor and 33 KiB until the socket is closed.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
from collections.abc import Callable
from ipaddress import ip_address

import zmq
from zmq.utils import z85

from tiercluster.cluster.net.dialer import Dialer, Open, Way
from tiercluster.cluster.net.listener import (
    Author,
    Connections,
    ConnectionTable,
    Listener,
    source_of,
)
from tiercluster.common.addresses import is_wildcard, split, versions
from tiercluster.common.clock import monotonic
from tiercluster.tiermap.raft.files import JournalError
from tiercluster.tiermap.raft.settings import MAX_MESSAGE_BYTES, RaftKeys, RaftSettings

from .default_ports import blame_direct_port
from .peer_links import dial

log = logging.getLogger(__name__)

MAX_QUEUED = 1000  # messages to or from one peer; more are lost, which Raft tolerates
MAX_DRAINED = 2000  # messages in one go, so that a flood does not stop the ticks
# After a partition, TCP takes long to give up its connections; heartbeats find the dead ones.
HEARTBEAT_MS = 1000
HEARTBEAT_TIMEOUT_MS = 1500
HANDSHAKE_MS = 1000
MAX_UNREAD = 10_000  # messages of one peer
MAX_UNREAD_BYTES = 64 * 1024
# Enough for five reconnecting voters, plus unknown peers during their handshake.
MAX_CONNECTIONS = 256
ZAP_VERSION = b"1.0"
ZAP_OK = b"200"
ZAP_DENIED = b"400"
USER_WARNING_INTERVAL_S = 60.0
ADVERTISED_S = 10.0  # for so long after its hello, a peer is expected at the address in that hello


class ZmqWire:
    """The ZeroMQ sockets over which a Raft worker exchanges messages with its peers.

    One thread owns them. Other threads may only call `wake`, and read ``idle_until``.

    Attributes:
        idle_until: When the last wait for messages ended; during a wait, when it times out.

    Raises:
        JournalError: The Raft address cannot be bound.
    """

    def __init__(self, settings: RaftSettings) -> None:
        """Listen on this node's Raft address, and start to connect to each peer."""
        self.deliver: Callable[[str, bytes], None] = lambda sender, data: None  # set by the owner
        self.idle_until = -math.inf  # lets a watchdog tell waiting from hanging
        self._node_id = settings.node_id

        # Who may connect: the peers' keys or, on a private node, only the user who started it.
        self._keys = settings.keys
        self._peer_by_key = _index_peers_by_key(settings.keys)
        self._is_private = settings.is_private
        self._next_user_warning_at = -math.inf
        self.denied = 0  # counts the connections with unknown keys

        # Where the peers can be reached, by id.
        self._peers = dict(settings.peers)
        self._other_addresses: tuple[tuple[str, str], ...] = ()  # further addresses to try
        self._advertised: dict[str, str] = {}  # the address that each peer last announced
        self._advertised_at: dict[str, float] = {}
        self._learner: str | None = None  # a peer that is about to become a voter

        # Other threads interrupt `poll` by writing to this pipe.
        self._wake_read_fd, self._wake_write_fd = os.pipe()
        os.set_blocking(self._wake_read_fd, False)
        os.set_blocking(self._wake_write_fd, False)

        self._context = zmq.Context()
        try:
            self._auth_socket = self._open_auth_socket() if settings.keys else None
            self._listener = self._open_listener()
            self._connections = Connections(
                self._listener, ConnectionTable(MAX_CONNECTIONS), is_private=settings.is_private
            )
            self._binding = Listener(self._listener, settings.raft_address)
            self._binding.bind()
            self._dialers = {
                peer: Dialer(self._make_opener(), address, self._keys_of(peer))
                for peer, address in settings.peers
            }
        except zmq.ZMQError as error:
            self.close()
            problem = f"cannot listen on {settings.raft_address}: {error}"
            if error.errno == zmq.EADDRINUSE:
                cause = blame_direct_port(settings.raft_address, "--raft")
                problem += f"; {cause}" if cause else ""
            raise JournalError(problem) from error

        self._poller = zmq.Poller()
        for source in (
            self._listener,
            self._auth_socket,
            self._wake_read_fd,
            self._connections.monitor,
        ):
            if source is not None:
                self._poller.register(source, zmq.POLLIN)

    def send(self, peer: str, data: bytes) -> bool:
        return self._dialers[peer].send([data])

    def reconnect(self, peer: str) -> None:
        """Resolve a peer's address again, because its messages have reached another node."""
        # Prefer the address that the peer has recently announced. If two peers both just cycled
        # through each other's addresses, they might never be right at the same time.
        advertised_at = self._advertised_at.get(peer, -math.inf)
        is_recent = monotonic() < advertised_at + ADVERTISED_S
        preferred_address = self._advertised[peer] if is_recent else None
        self._dialers[peer].reconnect(preferred=preferred_address)

    def on_advertised(self, peer: str, address: str) -> None:
        """Add the address that a peer has announced to those at which it is dialled."""
        self._advertised_at[peer] = monotonic()
        if self._advertised.get(peer) != address:
            self._advertised[peer] = address
            self._update_addresses(peer)

    def use_addresses(self, addresses: tuple[tuple[str, str], ...]) -> None:
        """Set further addresses at which to dial the peers, as pairs of an id and an address."""
        if addresses != self._other_addresses:
            self._other_addresses = addresses
            for peer in self._peers:
                self._update_addresses(peer)

    def use_learner(self, node: str, address: str) -> None:
        """Connect to the learner, a node that tests the network before it becomes a Raft voter.

        The connection to the previous learner is closed. ``node`` is empty if there is no new one.
        """
        is_already_connected = node == self._learner and address == self._peers[node]
        if is_already_connected:
            return

        if self._learner is not None:
            del self._peers[self._learner]
            self._dialers.pop(self._learner).close()
            self._learner = None

        is_new_peer = bool(node) and node not in self._peers
        if is_new_peer and _is_address(address):
            self._learner = node
            self._peers[node] = address
            self._dialers[node] = Dialer(self._make_opener(), address, self._keys_of(node))

    def _update_addresses(self, peer: str) -> None:
        """Connect to a peer at all its known addresses, because any of them may be outdated.

        They come from the settings, the tier map, and the peer's own handshake messages.
        """
        candidates = [address for node, address in self._other_addresses if node == peer]
        candidates.append(self._advertised.get(peer, ""))
        valid_addresses = [address for address in candidates if _is_address(address)]
        self._dialers[peer].use_addresses((self._peers[peer], *valid_addresses))

    def use_keys(self, keys: RaftKeys) -> None:
        """Accept exactly the keys of these peers from now on, and present our new key."""
        old_keys = self._keys
        self._keys = keys
        self._peer_by_key = _index_peers_by_key(keys)

        if old_keys is not None and old_keys.public != keys.public:
            self._binding.rotate_key(keys.public, keys.secret)

        for peer, dialer in self._dialers.items():
            dialer.renew(self._make_opener(), self._keys_of(peer))

    def poll(self, timeout_s: float) -> None:
        """Wait for at most ``timeout_s``, and deliver the messages that have arrived."""
        self._binding.rebind_if_needed()  # A change of keys may have left the port unbound.

        # `idle_until` tells a watchdog that this thread is waiting, and does not hang.
        self.idle_until = monotonic() + timeout_s
        ready = self._poller.poll(max(0, math.ceil(timeout_s * 1000)))
        self.idle_until = monotonic()

        for source, _ in ready:
            if source == self._wake_read_fd:
                self._clear_wake_ups()
            elif self._auth_socket is not None and source is self._auth_socket:
                self._authenticate(self._auth_socket)
            elif source is self._connections.monitor:
                self._connections.read_monitor()  # A peer has connected or disconnected.
            else:
                self._deliver_messages()

        # The system reuses file descriptors, so a queued message may seem to come from a newer
        # connection. Trust a reused descriptor again once no such message can be left.
        self._connections.end_doubts()

    def wake(self) -> None:
        """Make ``poll`` return; from any thread."""
        with contextlib.suppress(BlockingIOError, OSError):  # awake already, or closed
            os.write(self._wake_write_fd, b"w")

    def close(self) -> None:
        """Close all sockets, discarding unsent messages, and close the wake-up pipe."""
        self._context.destroy(linger=0)
        os.close(self._wake_read_fd)

        # Invalidate the descriptor first, so that a later `wake` cannot write to a reused one.
        write_fd = self._wake_write_fd
        self._wake_write_fd = -1
        os.close(write_fd)

    # --- sockets ----------------------------------------------------------------------------------

    def _open_auth_socket(self) -> zmq.Socket[bytes]:
        """Open the socket on which ZeroMQ asks whether to accept a key (the ZAP protocol)."""
        # This socket must exist before the listener: without it ZeroMQ accepts every key.
        zap = self._context.socket(zmq.REP)
        zap.linger = 0
        zap.bind("inproc://zeromq.zap.01")
        return zap

    def _open_listener(self) -> zmq.Socket[bytes]:
        """Create the socket that receives all peers' messages, without binding it."""
        listener = self._new_socket(zmq.DEALER, self._keys)
        listener.handshake_ivl = HANDSHAKE_MS
        # Losing a connection whose queue is full aborts the process (`node/workers/peer_links.py`).
        listener.rcvhwm = MAX_UNREAD
        if self._keys:
            listener.curve_server = True
            listener.zap_domain = b"raft"
        return listener

    def _keys_of(self, peer: str) -> tuple[bytes | None, ...]:
        """Return the public keys that this peer may present, or ``(None,)`` without encryption."""
        if self._keys is None:
            return (None,)
        return tuple(key for node, key in self._keys.peers if node == peer)

    def _make_opener(self) -> Open:
        """Return a function that opens a socket for sending to a peer, with the current keys."""
        keys = self._keys

        def open_dialer(target: Way) -> zmq.Socket[bytes]:
            """Open a socket that only sends, and start to connect it to the peer."""
            dialer = self._new_socket(zmq.DEALER, keys)
            dialer.rcvhwm = 1  # Nothing is received here: answers arrive at our listening socket.
            dialer.maxmsgsize = MAX_UNREAD_BYTES
            dialer.heartbeat_ivl = HEARTBEAT_MS
            dialer.heartbeat_timeout = HEARTBEAT_TIMEOUT_MS

            if target.server is not None:  # the public key that the peer must present
                dialer.curve_serverkey = target.server
            else:  # Without keys, the peer recognizes this node by its routing id.
                dialer.routing_id = self._node_id.encode()
            return dial(dialer, target)

        return open_dialer

    def _new_socket(self, kind: int, keys: RaftKeys | None) -> zmq.Socket[bytes]:
        """Create a socket with the transport's limits, and with this node's key pair if any."""
        socket = self._context.socket(kind)
        socket.linger = 0
        socket.sndhwm = socket.rcvhwm = MAX_QUEUED
        socket.maxmsgsize = MAX_MESSAGE_BYTES
        if keys:
            socket.curve_publickey = keys.public
            socket.curve_secretkey = keys.secret
        return socket

    # --- receiving --------------------------------------------------------------------------------

    def _deliver_messages(self) -> None:
        """Pass a limited number of received messages to ``deliver``, if they come from peers."""
        for _ in range(MAX_DRAINED):
            try:
                frames = self._listener.recv_multipart(zmq.NOBLOCK, copy=False)
            except zmq.Again:
                return

            descriptor = source_of(frames[-1])  # of the connection on which the message came
            if self._is_private and not self._admit_own_user(descriptor):
                continue

            sender = self._identify_sender(frames)
            if sender is not None and sender in self._peers:
                self.deliver(sender, frames[0].bytes)
            elif self._keys:  # The sender's key was revoked, or its message is malformed.
                self._connections.shut(descriptor)

    def _admit_own_user(self, descriptor: int) -> bool:
        """Return whether the message just received is from the OS user that runs this node.

        A node without security keys trusts only that user, and hangs up on anybody else.
        """
        author = self._connections.author_of(descriptor)
        if author is Author.OWN_USER:
            return True

        self._connections.shut(descriptor)
        if author is Author.OTHER_USER and monotonic() >= self._next_user_warning_at:
            self._next_user_warning_at = monotonic() + USER_WARNING_INTERVAL_S
            log.warning(
                "refused a Raft connection from another user of this machine: start all nodes as "
                "the same user, or give them --credentials"
            )
        return False

    def _identify_sender(self, frames: list[zmq.Frame]) -> str | None:
        """Return the id of the peer that sent a message; None if it is unknown or malformed.

        With keys, the connection has proven that id. Without keys, the id is only a claim.
        """
        if len(frames) != 1:
            return None
        frame = frames[0]

        try:
            if not self._keys:
                return str(frame.get("Identity"))  # the connection's routing id
            public_key = str(frame.get("User-Id")).encode()  # as set by `_authenticate`
        except zmq.ZMQError, UnicodeDecodeError:
            return None
        return self._peer_by_key.get(public_key)

    def _authenticate(self, zap: zmq.Socket[bytes]) -> None:
        """Answer ZeroMQ's question whether to accept a connection: only peers' keys are accepted.

        The format of the request and the reply is that of ZAP (ZeroMQ's RFC 27).
        """
        request = zap.recv_multipart()
        version, request_id, _domain, _address, _identity, mechanism, *credentials = request
        has_key = mechanism == b"CURVE" and credentials
        key = z85.encode(credentials[0]) if has_key else b""

        if version == ZAP_VERSION and key in self._peer_by_key:
            status = ZAP_OK
            user_id = key
        else:
            self.denied += 1
            log.warning(
                "refused a Raft connection from an unknown key: if you have added a voter, copy "
                "its public key to nodes/ID.key in this node's credentials directory, and send "
                "this node SIGHUP"
            )
            status = ZAP_DENIED
            user_id = b""

        status_text = metadata = b""
        zap.send_multipart([ZAP_VERSION, request_id, status, status_text, user_id, metadata])

    def _clear_wake_ups(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while os.read(self._wake_read_fd, 4096):
                pass


def _is_address(text: str) -> bool:
    """Return whether the text is a HOST:PORT to which ZeroMQ can connect without raising."""
    try:
        host, _ = split(text)
        is_ip_literal = len(versions(text)) == 1  # A host name could be IPv4 or IPv6.
        if is_ip_literal:
            ip_address(host)  # Raises ValueError if the address is malformed.
    except ValueError:
        return False

    has_ipv6_zone = "%" in host
    return not is_wildcard(host) and not has_ipv6_zone


def _index_peers_by_key(keys: RaftKeys | None) -> dict[bytes, str]:
    if keys is None:
        return {}
    return {key: node for node, key in keys.peers}
