"""The client port: the ZeroMQ socket on which clients and other members send their requests.

It knows each connection's credential, and counts what ZeroMQ holds for it. The limits are in
`node/access/backpressure.py`. A connection's *identity* is its routing id, and then its key if it
has one.
"""

from __future__ import annotations

import ctypes
import os
from collections import Counter, OrderedDict
from collections.abc import Callable
from pathlib import Path

import structlog
import zmq
from zmq.auth.thread import ThreadAuthenticator

from tiercluster.cluster.net.curve_keys import KEY_CHARACTERS
from tiercluster.cluster.net.link import HANDSHAKE_MS
from tiercluster.cluster.net.listener import Connections, Listener, source_of
from tiercluster.cluster.net.sockets import NOBLOCK, Context, is_readable, send_frames, user_of
from tiercluster.cluster.protocol.messages import TRUSTED
from tiercluster.common.clock import monotonic
from tiercluster.node.access.backpressure import SMALL_BYTES, Receipt, UnreadAnswers, UnreadRequests
from tiercluster.node.access.check import ANYBODY, Credential
from tiercluster.node.access.security import NodeKeys, load_node_keys
from tiercluster.node.access.shares import holding_more
from tiercluster.node.settings import NodeSettings
from tiercluster.platforms.traffic import traffic_of

from .direct_port import ID_BYTES
from .peer_links import SEND_MESSAGES, tune
from .poller import Poller
from .resources import REMEDY, client_connection_table

MAX_FRAMES = 3  # of a request: identity, header, body
DISCARDED_AT_ONCE = 256  # frames of a message that has more
FULL_LOG_S = 60.0  # between two warnings that there is no room for connections
UNKNOWN_KEY_LOG_S = 10.0
STUCK_S = 5.0  # a connection that has sent nothing for so long is not merely slow
SPARE_SOCKETS = 4096  # up to so many connections are remembered even if they have closed
_SILENT = -1  # in place of an application: the connections that have sent no request
_MORE = int(zmq.SNDMORE) | NOBLOCK

log = structlog.get_logger("tiercluster.clients")


class ClientPort:
    """The ZeroMQ socket on which this node receives requests. Only the shard's thread uses it.

    Attributes:
        on_request: Called with a connection's identity, the request's frames, the sender's
            credential, and whether the connection is within the limit. Set it before `receive`.
    """

    on_request: Callable[[bytes, list[bytes], Credential, bool], None]

    def __init__(
        self,
        settings: NodeSettings,
        context: Context,
        poller: Poller,
        keys: NodeKeys | None,
        counters: Counter[str],
    ) -> None:
        self._poller = poller
        self._counters = counters
        if keys:
            # ZeroMQ counts its routing ids up from an unseeded rand(), and ends the process if a
            # client has chosen the next one.
            ctypes.CDLL(None).srand(int.from_bytes(os.urandom(4), signed=True))
        self._sockets = OpenSockets()
        self._has_restrictions = bool(keys and keys.restrictions)
        self.socket = router = context.socket(zmq.ROUTER)
        self._server_key = keys.server if keys else None
        tune(router, self._server_key)
        # ZeroMQ learns that messages have left a queue only in steps of half its length. So a queue
        # of SEND_MESSAGES would drop answers of a client that waits for just over half as many.
        router.sndhwm = 2 * SEND_MESSAGES
        router.handshake_ivl = HANDSHAKE_MS  # clients may be far away
        router.router_mandatory = True  # else it drops an answer to a full queue in silence
        router.copy_threshold = 0
        self.listener = Listener(router, settings.listen)
        self.connections = Connections(router, client_connection_table())
        self._identities: dict[int, bytes] = {}  # by descriptor, so that old ones are replaced
        self.unread_answers = UnreadAnswers(
            self._identities, self._drop, self._application_of, _is_sending, settings.memory
        )
        self._unread_requests = UnreadRequests(
            self.connections, self._identities, _received_bytes, self._drop, settings.memory
        )
        self._is_discarding = False  # frames of a refused message are still to be read
        self._caller = b"", b""  # the identity and the key of the last request
        self._log_full_at = 0.0
        self._access = (
            KeyAuthorizer(keys, settings.credentials, settings.key_name)
            if keys and settings.credentials
            else None
        )
        self._authenticator = self._access.guard(context) if self._access else None
        poller.register(router)
        poller.register(self.connections.monitor)

    def use_keys(self, keys: NodeKeys) -> None:
        """Apply reloaded security keys, and disconnect clients that were revoked or changed role.

        Thus no pushed message and no late answer reaches those clients.
        """
        assert self._access is not None
        before = self._access.credentials
        after = keys.credentials
        self._access.use_keys(keys)
        self._has_restrictions = bool(keys.restrictions)
        kept = {key for key in before.keys() & after.keys() if after[key].role is before[key].role}
        if len(kept) < len(before):
            self.connections.keep_only(kept)
        if keys.server != self._server_key:
            self._server_key = keys.server
            self.listener.show(keys.server.public, keys.server.secret)

    def close(self) -> None:
        self.connections.close()
        self.socket.close(0)
        if self._authenticator is not None:
            self._authenticator.stop()

    # --- requests ---------------------------------------------------------------------------------

    def receive(self) -> bool:
        """Read one request and pass it to `on_request`; return whether more input is waiting.

        A message may have millions of frames, and ZeroMQ gives no other before its last. So one
        with too many is refused for its first frames, and the rest are thrown away in slices.
        """
        router = self.socket
        try:
            if self._is_discarding:
                self._discard_some()
            else:
                message = [router.recv(NOBLOCK, copy=False)]
                while message[-1].more and len(message) <= MAX_FRAMES:
                    message.append(router.recv(NOBLOCK, copy=False))
                self._is_discarding = message[-1].more
                self._pass_on(message)
        except zmq.Again:  # only its state has changed
            pass
        if is_readable(router):
            return True
        self._poller.used.discard(router)  # its descriptor signals again
        return False

    def _discard_some(self) -> None:
        for _ in range(DISCARDED_AT_ONCE):
            self._is_discarding = self.socket.recv(NOBLOCK, copy=False).more
            if not self._is_discarding:
                return

    def _pass_on(self, message: list[zmq.Frame]) -> None:
        """Identify a request's sender by its connection's verified key, and call `on_request`."""
        source = source_of(message[-1])
        key = user_of(message[-1]) if self._access else b""
        sender = self._access.credentials.get(key) if self._access else ANYBODY
        if sender is None:
            # The key was revoked while the request was queued: hang up without an answer. A client
            # that has a new key reconnects with it and asks again; ZAP refuses any other.
            self._counters["forbidden"] += 1
            self.connections.shut(source)
        elif source < 0 or len(message[0]) == ID_BYTES:
            # A connection in ZMTP 1.0 has no known source, so it could never be closed. And a
            # client may choose an identity whose answers would go to the direct port.
            self._counters["bad_requests"] += 1
            self.connections.shut(source)
        elif (identity := message[0].bytes + key) not in self._unread_requests.dropped:
            frames = [frame.bytes for frame in message[1:]]
            if key:
                self._sockets.note(identity, source)
                if source in self.connections.without_room:
                    self._find_room(source, sender)
            self._unread_requests.read(source, frames)
            self._identities[source] = identity
            self.connections.keys[source] = key
            self._caller = identity, key
            self.on_request(identity, frames, sender, source not in self.connections.without_room)

    def _application_of(self, identity: bytes) -> int:
        """Return the id of the client application that a connection or public key belongs to.

        The result is _SILENT for an unknown key, and TRUSTED if the node runs without keys.
        """
        if self._access is None:
            return TRUSTED
        sender = self._access.credentials.get(identity[-KEY_CHARACTERS:])
        return _SILENT if sender is None else sender.application

    def key_of(self, identity: bytes) -> bytes:
        """Return the verified public key of the connection whose request is being served.

        The result is empty for any other connection, and if the node runs without keys.
        """
        caller, key = self._caller
        return key if identity == caller else b""

    # --- answers ----------------------------------------------------------------------------------

    def send(
        self, identity: bytes, frames: list[bytes], now: float, trailer: list[bytes] | None = None
    ) -> bool:
        """Send an answer without blocking, and return False if there is no room to queue it.

        An answer to a client that has disconnected is dropped, and counts as sent.

        With encryption, ZeroMQ reports an answer as sent once it has made an encrypted copy, which
        stays in memory until the client has read it. A ``trailer`` is a small message that follows
        a large answer and is tracked in its place, so that the copy is counted too.
        """
        # A routing id alone does not say who gets the answer:
        # 1. A client waits for the disk, and disconnects.
        # 2. A restricted application connects, chooses that routing id, and sends nothing.
        # 3. It would get the value from the disk.
        if self._has_restrictions and not self._sockets.is_open(identity):
            return True
        routing_id = identity[:-KEY_CHARACTERS] if self._access else identity
        self._poller.used.add(self.socket)
        size = sum(map(len, frames))
        unread = self.unread_answers
        try:
            if size < SMALL_BYTES:
                send_frames(self.socket, [routing_id, *frames])
            elif not unread.has_room_for(identity, size):
                return False
            elif unread.needs_receipt(identity, size):
                if trailer is not None:
                    self._send_with_receipt(routing_id, frames)  # which does not copy the body
                    frames = trailer
                unread.sent(identity, size, self._send_with_receipt(routing_id, frames), now)
            else:
                send_frames(self.socket, [routing_id, *frames])
                unread.sent(identity, size, None, now)
        except zmq.Again:
            return False
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:  # the client has hung up
                raise
        return True

    def _send_with_receipt(self, routing_id: bytes, frames: list[bytes]) -> Receipt:
        for frame in (routing_id, *frames[:-1]):
            self.socket.send(frame, _MORE)
        return self.socket.send(frames[-1], NOBLOCK, copy=False, track=True)

    # --- connections ------------------------------------------------------------------------------

    def count_connections(self, now: float) -> None:
        """Update the count of open connections. Call this when their monitor is readable."""
        connections = self.connections
        connections.read_monitor()
        self._counters["hung_up"] = connections.hung_up
        if connections.without_room and now >= self._log_full_at:
            self._log_full_at = now + FULL_LOG_S
            log.warning("connections_full", connections=len(connections), remedy=REMEDY)

    def _find_room(self, source: int, sender: Credential) -> None:
        """Admit a connection over the limit, if another application has more connections.

        It displaces the oldest connection of the application with the most. This happens at its
        first request, because its own application is unknown before.
        """
        connections = self.connections
        if source in connections.keys:
            return
        places = [fd for fd in connections if fd not in connections.without_room]
        holders = [self._application_of(connections.keys.get(fd, b"")) for fd in places]
        held = Counter(holders)
        del held[TRUSTED]  # the links between nodes never give way
        if larger := holding_more(held, sender.application):
            connections.displace(places[holders.index(larger[0])], source)

    def count_unread_requests(self, now: float) -> list[bytes]:
        """Measure the requests that ZeroMQ is buffering, to enforce the limits on their memory.

        Returns:
            The identities of the connections on which a long request is arriving.
        """
        unread = self._unread_requests
        growing = unread.recount(now)
        if not (growing or unread.dropped) or is_readable(self.socket):
            return []
        unread.dropped.clear()  # all their requests are thrown away
        return growing

    def _drop(self, descriptor: int, reason: str, held_bytes: int) -> None:
        self._counters[f"clients_dropped_{reason}"] += 1
        log.warning("client_dropped", reason=reason, held_bytes=held_bytes)
        self.connections.shut(descriptor)


def _received_bytes(descriptor: int) -> int:
    return traffic_of(descriptor).received_bytes


def _is_sending(descriptor: int) -> bool:
    return traffic_of(descriptor).stuck_s < STUCK_S


# --- access control -------------------------------------------------------------------------------


class OpenSockets(OrderedDict[bytes, tuple[int, int | None]]):
    """Tells whether the TCP socket behind a ZeroMQ connection's identity is still open.

    It maps each identity to the descriptor and inode of the socket that brought its first request.

    ZeroMQ closes a socket before it releases its routing id; the monitor is read too late to tell.
    Closed ones stay for a while, because their queued requests may name a reused descriptor.
    """

    def note(self, identity: bytes, descriptor: int) -> None:
        if identity in self:
            return
        self[identity] = descriptor, _inode_of(descriptor)
        # Two are examined for each new one, so at most about half of a longer table are closed.
        for _ in range(2 if len(self) > SPARE_SOCKETS else 0):
            if self.is_open(oldest := next(iter(self))):
                self.move_to_end(oldest)
            else:
                del self[oldest]

    def is_open(self, identity: bytes) -> bool:
        descriptor, inode = self.get(identity, (-1, None))
        return inode is not None and inode == _inode_of(descriptor)


def _inode_of(descriptor: int) -> int | None:
    try:
        return os.fstat(descriptor).st_ino
    except OSError:
        return None


class KeyAuthorizer:
    """Maps public keys to credentials, and makes ZeroMQ's authenticator admit only those keys.

    A node without keys (loopback, or --insecure) has no `KeyAuthorizer`, and everybody may do
    everything.

    Args:
        directory: The directory with this node's credentials.
        node: The name of this node's key there.
    """

    def __init__(self, keys: NodeKeys, directory: Path, node: str) -> None:
        self.credentials = keys.credentials
        self._directory = directory
        self._node = node
        self._log_at = 0.0

    def use_keys(self, keys: NodeKeys) -> None:
        """Accept exactly these keys from now on.

        This is one assignment, so the authenticator's thread never sees half of it.
        """
        self.credentials = keys.credentials

    def callback(self, domain: str, key: bytes) -> bool:
        """Return whether to admit a new connection's key. ZeroMQ's authenticator calls this."""
        is_known = key in self.credentials
        if not is_known:
            self._log_unknown(key)
        return is_known

    def guard(self, context: Context) -> ThreadAuthenticator:
        """Start and return the thread that authenticates this context's CURVE connections."""
        authenticator = ThreadAuthenticator(context)
        authenticator.start()
        authenticator.configure_curve_callback(domain="*", credentials_provider=self)
        return authenticator

    def _log_unknown(self, key: bytes) -> None:
        """Log an unknown key, but rarely enough not to flood the log."""
        if (now := monotonic()) < self._log_at:
            return
        self._log_at = now + UNKNOWN_KEY_LOG_S
        whose = self._whose(key)
        missing = (
            "" if whose else f"if you trust it, copy its .key file into {self._directory}, then "
        )
        log.warning(
            "key_not_known",
            whose=whose or "somebody",
            key=key.decode(),
            remedy=f"{missing}kill -HUP {os.getpid()}",
        )

    def _whose(self, key: bytes) -> str:
        """Return the node with this key, if the key was added to the directory since the last load.

        Otherwise return "".
        """
        try:
            known = load_node_keys(self._directory, self._node).nodes
        except ValueError:
            return ""
        return next((node for node, public in known if public == key), "")
