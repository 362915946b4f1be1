"""The client port: the ZeroMQ socket on which clients and other members send their requests.

A connection's *identity* is its ZeroMQ routing id, followed by its public key if it has one. A
*private* node has no keys, and accepts only processes of its own user.

The port knows each connection's credential, and counts the bytes that ZeroMQ buffers for it. The
limits are in `node/access/backpressure.py`.
"""

from __future__ import annotations

import ctypes
import os
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import structlog
import zmq
from zmq.auth.thread import ThreadAuthenticator

from tiercluster.cluster.net.curve_keys import KEY_CHARACTERS
from tiercluster.cluster.net.link import HANDSHAKE_MS
from tiercluster.cluster.net.listener import Author, Connections, Listener, source_of
from tiercluster.cluster.net.sockets import NOBLOCK, Context, is_readable, send_frames, user_of
from tiercluster.cluster.protocol.codec import encode_reply
from tiercluster.cluster.protocol.messages import TRUSTED, Kind, Refusal, Reply, Status
from tiercluster.common.clock import monotonic
from tiercluster.node.access.backpressure import (
    MIN_COUNTED_BYTES,
    Receipt,
    UnreadAnswers,
    UnreadRequests,
)
from tiercluster.node.access.check import ANYBODY, Credential
from tiercluster.node.access.security import KeyPair, NodeKeys, find_new_application, load_node_keys
from tiercluster.node.access.shares import holding_more
from tiercluster.node.settings import NodeSettings
from tiercluster.platforms.traffic import traffic_of

from .direct_port import ID_BYTES
from .peer_links import SEND_MESSAGES, tune
from .poller import Poller
from .resources import REMEDY, client_connection_table

MAX_FRAMES = 3  # of a request: identity, header, body
DISCARDED_AT_ONCE = 256  # frames of a message that has more
FULL_WARNING_INTERVAL_S = 60.0  # between two warnings that there is no room for connections
UNKNOWN_KEY_WARNING_INTERVAL_S = 10.0
ADMISSION_S = 2.0  # how long a new application's handshake waits for the node to accept its key
STUCK_S = 5.0  # a connection that has sent nothing for so long is not merely slow
SPARE_SOCKETS = 4096  # up to so many connections are remembered even if they have closed
_UNKNOWN_APPLICATION = -1  # stands for the connections that have not sent a request yet
_SEND_MORE = int(zmq.SNDMORE) | NOBLOCK
# The answer to whatever another user sends to a private node. It reveals nothing of the node.
_FOR_OTHER_USERS = Reply(
    Kind.HELLO,
    rid=0,
    map_version=0,
    clock_ms=0,
    status=Status.FORBIDDEN,
    fields=Refusal(
        "it serves only the user who started it. Start a node of your own on another port, or ask "
        "that user to restart it with --credentials and to give you a token"
    ),
)

# Asks the node to accept the new application with this public key. It must not block.
Admit = Callable[[bytes], None]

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
        admit: Admit | None = None,
    ) -> None:
        """Create the socket. ``keys`` has the security keys, or is None to run without any."""
        self._poller = poller
        self._counters = counters
        self._sockets = OpenSockets()  # tells whether a client is still connected
        self._is_discarding = False  # whether the rest of an oversized message is still to be read
        self._last_caller = b"", b""  # the identity and the public key of the last request's sender
        self._next_full_warning_at = 0.0

        # Who may use the port. A private node serves only the user who started it.
        self._is_private = keys is None and settings.is_private
        self._has_restrictions = bool(keys and keys.restrictions)  # some keys have limited rights
        self._server_key = keys.server if keys else None

        if keys or self._is_private:
            _randomize_routing_ids()
        self.socket = _open_router(context, self._server_key)
        self.listener = Listener(self.socket, settings.listen)
        self.connections = Connections(
            self.socket, client_connection_table(), is_private=self._is_private
        )

        # Track how much memory each connection's answers and requests take.
        self._identities: dict[int, bytes] = {}  # each client's identity, by file descriptor
        self.unread_answers = UnreadAnswers(
            self._identities, self._drop, self._application_of, _is_sending, settings.memory
        )
        self._unread_requests = UnreadRequests(
            self.connections, self._identities, _received_bytes, self._drop, settings.memory
        )

        # With keys, a thread checks the key of each new connection.
        self._authorizer: KeyAuthorizer | None = None
        self._authenticator: ThreadAuthenticator | None = None
        if keys and settings.credentials:
            self._authorizer = KeyAuthorizer(keys, settings.credentials, settings.key_name, admit)
            self._authenticator = self._authorizer.start_authenticator(context)

        poller.register(self.socket)
        poller.register(self.connections.monitor)

    def use_keys(self, keys: NodeKeys) -> None:
        """Apply reloaded security keys, and disconnect clients that were revoked or changed role.

        Disconnecting those clients ensures that no pushed message or late answer reaches them.
        """
        assert self._authorizer is not None
        old_credentials = self._authorizer.credentials
        new_credentials = keys.credentials
        self._authorizer.use_keys(keys)
        self._has_restrictions = bool(keys.restrictions)

        unchanged_keys = {
            key
            for key in old_credentials.keys() & new_credentials.keys()
            if new_credentials[key].role is old_credentials[key].role
        }
        is_any_revoked_or_changed = len(unchanged_keys) < len(old_credentials)
        if is_any_revoked_or_changed:
            self.connections.keep_only(unchanged_keys)

        if keys.server != self._server_key:  # The cluster's own key has been rotated.
            self._server_key = keys.server
            self.listener.rotate_key(keys.server.public, keys.server.secret)

    def close(self) -> None:
        self.connections.close()
        self.socket.close(0)
        if self._authenticator is not None:
            self._authenticator.stop()

    # --- requests ---------------------------------------------------------------------------------

    def receive(self) -> bool:
        """Read one request and pass it to `on_request`; return whether more input is waiting.

        A malicious message may have millions of frames, and ZeroMQ delivers no other message until
        all of them are read. So only the first few frames are passed on (to be refused), and later
        calls discard the rest in batches.
        """
        router = self.socket
        try:
            if self._is_discarding:
                self._discard_frames()
            else:
                # A frame's `more` says that its message has further frames.
                frames = [router.recv(NOBLOCK, copy=False)]
                while frames[-1].more and len(frames) <= MAX_FRAMES:
                    frames.append(router.recv(NOBLOCK, copy=False))
                self._is_discarding = frames[-1].more
                self._dispatch(frames)
        except zmq.Again:  # The poller reported a change of the socket's state, not a message.
            pass

        if self._is_private:
            # The system reuses file descriptors, so a queued message may seem to come from a newer
            # connection. Trust a reused descriptor again once no such message can be left.
            self.connections.end_doubts()
        if is_readable(router):
            return True

        # The socket is empty, so the poller need not check it again until new input arrives.
        self._poller.sockets_to_recheck.discard(router)
        return False

    def _discard_frames(self) -> None:
        """Read and discard the next batch of frames of a message that has too many."""
        for _ in range(DISCARDED_AT_ONCE):
            self._is_discarding = self.socket.recv(NOBLOCK, copy=False).more
            if not self._is_discarding:
                return

    def _dispatch(self, message: list[zmq.Frame]) -> None:
        """Identify a request's sender by its connection's verified key, and call `on_request`."""
        # Hot path: this runs for each request, so its steps are not in helper methods.
        descriptor = source_of(message[-1])  # of the connection on which the request came
        if self._authorizer:
            key = user_of(message[-1])
            sender = self._authorizer.credentials.get(key)
        else:
            key = b""
            sender = ANYBODY

        if sender is None:
            # The key was revoked while the request was queued: hang up without an answer. A client
            # that has a new key reconnects with it and retries; the authenticator refuses others.
            self._counters["forbidden"] += 1
            self.connections.shut(descriptor)
            return

        # Refuse two kinds of connections that we cannot serve safely:
        # - One without a known descriptor, as with the old ZMTP 1.0. We could never close it.
        # - One whose routing id has the length of the direct port's ids. Its answers would be sent
        #   to that port by mistake.
        routing_id = message[0].bytes
        if descriptor < 0 or len(routing_id) == ID_BYTES:
            self._counters["bad_requests"] += 1
            self.connections.shut(descriptor)
            return

        identity = routing_id + key
        if identity in self._unread_requests.dropped:
            return  # We have disconnected this client, and this request was still queued.

        # A private node serves only its own user. `_sockets` lets `send` check later that the
        # client which has asked is still the one that is connected.
        if self._is_private:
            author = self.connections.author_of(descriptor)
            if author is not Author.OWN_USER:
                self._turn_away(author, routing_id, descriptor)
                return
            self._sockets.note(identity, descriptor)

        if key:
            self._sockets.note(identity, descriptor)
            if descriptor in self.connections.without_room:  # It is over the port's limit.
                self._make_room_for(descriptor, sender)

        # Record who uses this connection, and pass the request on without its routing id.
        frames = [frame.bytes for frame in message[1:]]
        self._unread_requests.read(descriptor, frames)
        self._identities[descriptor] = identity
        self.connections.keys[descriptor] = key
        self._last_caller = identity, key

        is_within_limit = descriptor not in self.connections.without_room
        self.on_request(identity, frames, sender, is_within_limit)

    def _turn_away(self, author: Author, routing_id: bytes, descriptor: int) -> None:
        """Refuse a request that a private node has received from somebody other than its user."""
        if author is Author.UNKNOWN:
            self.connections.shut(descriptor)
            return

        self._counters["forbidden"] += 1
        with suppress(zmq.ZMQError):  # The client has hung up, or does not read its answers.
            send_frames(self.socket, [routing_id, *encode_reply(_FOR_OTHER_USERS)])

    def _application_of(self, identity: bytes) -> int:
        """Return the id of the client application that a connection or public key belongs to.

        Return _UNKNOWN_APPLICATION for an unknown key, and TRUSTED if the node runs without keys.
        """
        if self._authorizer is None:
            return TRUSTED

        public_key = identity[-KEY_CHARACTERS:]  # An identity ends with its connection's key.
        sender = self._authorizer.credentials.get(public_key)
        if sender is None:
            return _UNKNOWN_APPLICATION
        return sender.application

    def key_of(self, identity: bytes) -> bytes:
        """Return the verified public key of the connection whose request is being served.

        The result is empty for any other connection, and if the node runs without keys.
        """
        caller, key = self._last_caller
        return key if identity == caller else b""

    # --- answers ----------------------------------------------------------------------------------

    def send(
        self, identity: bytes, frames: list[bytes], now: float, trailer: list[bytes] | None = None
    ) -> bool:
        """Send an answer without blocking, and return False if there is no room to queue it.

        The size of a large answer is counted until it has left ZeroMQ's queue, to limit the memory
        that a slow client can take. An answer to a disconnected client is dropped, and returns
        True.

        Args:
            identity: The client's routing id, followed by its public key if it has one.
            frames: The encoded answer.
            now: The monotonic time.
            trailer: A small message to send after an encrypted answer. ZeroMQ reports the answer as
                sent once it has made an encrypted copy, so the trailer is tracked instead.
        """
        # If some clients may not read everything, never answer a closed connection. Otherwise:
        # 1. A client asks for a value, and disconnects.
        # 2. A client without the right to read it connects with the same routing id.
        # 3. It gets the value.
        is_access_limited = self._has_restrictions or self._is_private
        if is_access_limited and not self._sockets.is_open(identity):
            return True

        routing_id = identity[:-KEY_CHARACTERS] if self._authorizer else identity
        self._poller.sockets_to_recheck.add(self.socket)  # A send may hide new input from the poll.
        size = sum(map(len, frames))
        try:
            if size < MIN_COUNTED_BYTES:
                send_frames(self.socket, [routing_id, *frames])
                return True
            if not self.unread_answers.has_room_for(identity, size):
                return False

            # A receipt reports when ZeroMQ has sent this message and all earlier ones.
            receipt = None
            if self.unread_answers.needs_receipt(identity, size):
                receipt = self._send_with_receipt(routing_id, frames)
                if trailer is not None:
                    receipt = self._send_with_receipt(routing_id, trailer)
            else:
                send_frames(self.socket, [routing_id, *frames])
            self.unread_answers.sent(identity, size, receipt, now)
        except zmq.Again:
            return False
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:  # EHOSTUNREACH: the client has hung up.
                raise
        return True

    def _send_with_receipt(self, routing_id: bytes, frames: list[bytes]) -> Receipt:
        """Send a message without copying its body; the receipt tells when ZeroMQ releases it."""
        for frame in (routing_id, *frames[:-1]):
            self.socket.send(frame, _SEND_MORE)
        return self.socket.send(frames[-1], NOBLOCK, copy=False, track=True)

    # --- connections ------------------------------------------------------------------------------

    def count_connections(self, now: float) -> None:
        """Update the count of open connections. Call this when their monitor is readable."""
        connections = self.connections
        connections.read_monitor()
        connections.end_doubts()
        self._poller.sockets_to_recheck.add(self.socket)
        self._counters["hung_up"] = connections.hung_up

        if connections.without_room and now >= self._next_full_warning_at:
            self._next_full_warning_at = now + FULL_WARNING_INTERVAL_S
            log.warning("connections_full", connections=len(connections), remedy=REMEDY)

    def _make_room_for(self, descriptor: int, sender: Credential) -> None:
        """On a full port, let a new connection take the place of a busier application's connection.

        The application with the most connections loses its oldest one, provided that it has more
        than the application of the new connection. This is decided only once, at the new
        connection's first request, which shows the application that it belongs to.
        """
        connections = self.connections
        is_first_request = descriptor not in connections.keys
        if not is_first_request:
            return

        # Group the connections that are within the port's limit by application, oldest first.
        descriptors: dict[int, list[int]] = {}
        for other in connections:
            if other not in connections.without_room:
                application = self._application_of(connections.keys.get(other, b""))
                descriptors.setdefault(application, []).append(other)
        descriptors.pop(TRUSTED, None)  # The links between nodes are never displaced.
        connection_counts = {application: len(fds) for application, fds in descriptors.items()}

        busier_applications = holding_more(connection_counts, sender.application)
        if busier_applications:
            busiest = busier_applications[0]
            oldest_descriptor = descriptors[busiest][0]
            connections.displace(old=oldest_descriptor, new=descriptor)

    def count_unread_requests(self, now: float) -> list[bytes]:
        """Measure the requests that ZeroMQ is buffering, to enforce the limits on their memory.

        Returns:
            The identities of the connections on which a long request is arriving.
        """
        unread = self._unread_requests
        arriving_identities = unread.recount(now)
        if not arriving_identities and not unread.dropped:
            return []
        if is_readable(self.socket):  # The buffered bytes may belong to complete requests.
            return []

        # The socket is empty, so every request of the dropped connections has been discarded.
        unread.dropped.clear()
        return arriving_identities

    def _drop(self, descriptor: int, reason: str, held_bytes: int) -> None:
        """Disconnect a client whose buffered messages take too much memory, and log why."""
        self._counters[f"clients_dropped_{reason}"] += 1
        log.warning(
            "client_dropped",
            reason=reason,
            held_bytes=held_bytes,
            effect="a client was disconnected, because its messages took up too much memory on "
            "this node",
        )
        self.connections.shut(descriptor)


def _randomize_routing_ids() -> None:
    """Seed the C library's rand(), so that clients cannot predict ZeroMQ's routing ids.

    ZeroMQ counts its routing ids up from an unseeded rand(), and aborts the process if a client has
    already chosen the next one.
    """
    ctypes.CDLL(None).srand(int.from_bytes(os.urandom(4), signed=True))


def _open_router(context: Context, server_key: KeyPair | None) -> zmq.Socket[bytes]:
    """Create and configure the port's ROUTER socket, without binding it."""
    router = context.socket(zmq.ROUTER)
    tune(router, server_key)

    # ZeroMQ learns that messages have left a queue only in steps of half its length. So a queue
    # of SEND_MESSAGES would drop answers of a client that waits for just over half as many.
    router.sndhwm = 2 * SEND_MESSAGES
    router.handshake_ivl = HANDSHAKE_MS  # Clients may be far away.
    router.router_mandatory = True  # Raise if a queue is full, instead of dropping the answer.
    router.copy_threshold = 0
    return router


def _received_bytes(descriptor: int) -> int:
    return traffic_of(descriptor).received_bytes


def _is_sending(descriptor: int) -> bool:
    return traffic_of(descriptor).stuck_s < STUCK_S


# --- access control -------------------------------------------------------------------------------


class OpenSockets(OrderedDict[bytes, tuple[int, int | None]]):
    """Tells whether the TCP socket behind a ZeroMQ connection's identity is still open.

    It maps each identity to the descriptor and inode of the socket that brought its first request.

    ZeroMQ closes a socket before it releases its routing id, and the monitor reports that too late.
    Closed sockets are remembered for a while, because their queued requests may name a descriptor
    that has been reused.
    """

    def note(self, identity: bytes, descriptor: int) -> None:
        """Remember which socket a client uses, and gradually forget the sockets that have closed.

        The inode is stored with the descriptor, because the system reuses descriptors.
        """
        if identity in self:
            return
        self[identity] = descriptor, _inode_of(descriptor)
        if len(self) <= SPARE_SOCKETS:
            return

        # The table is large, so check its two oldest entries. Checking two for each new entry keeps
        # the share of closed sockets at about a half or less.
        for _ in range(2):
            oldest_identity = next(iter(self))
            if self.is_open(oldest_identity):
                self.move_to_end(oldest_identity)
            else:
                del self[oldest_identity]

    def is_open(self, identity: bytes) -> bool:
        """Return whether the identity's descriptor still refers to its original socket."""
        descriptor, inode = self.get(identity, (-1, None))
        return inode is not None and inode == _inode_of(descriptor)


def _inode_of(descriptor: int) -> int | None:
    try:
        return os.fstat(descriptor).st_ino
    except OSError:
        return None


class KeyAuthorizer:
    """Maps public keys to credentials, and makes ZeroMQ's authenticator admit only those keys.

    A node without keys has no `KeyAuthorizer`, and whoever it serves may do everything.

    Args:
        directory: The directory with this node's credentials.
        node: The name of this node's key there.
        admit: Called when an application connects that has been added to the directory since the
            keys were loaded. Without it, such an application is refused.
    """

    def __init__(self, keys: NodeKeys, directory: Path, node: str, admit: Admit | None) -> None:
        self._admit = admit
        self._keys_changed = threading.Condition()
        self.credentials = keys.credentials
        self._directory = directory
        self._node = node
        self._next_warning_at = 0.0

    def use_keys(self, keys: NodeKeys) -> None:
        """Accept exactly these keys from now on.

        This is one assignment, so the authenticator's thread never sees half of it.
        """
        self.credentials = keys.credentials
        with self._keys_changed:
            self._keys_changed.notify_all()

    def callback(self, domain: str, key: bytes) -> bool:
        """Return whether to admit a new connection's key. ZeroMQ's authenticator calls this."""
        if key in self.credentials:
            return True

        try:
            # The key may belong to an application that was added since the keys were loaded.
            is_admitted = self._admit_if_added(key)
        except ValueError as error:
            if self._is_warning_due():
                log.warning("key_not_usable", error=str(error), effect="a client was refused")
            return False

        if not is_admitted and self._is_warning_due():
            owner = self._find_owner_on_disk(key)
            remedy = f"kill -HUP {os.getpid()}"  # makes this process reload its keys
            if not owner:
                owner = "somebody"
                remedy = (
                    f"if you trust its owner, copy the .key file into {self._directory}, "
                    f"then {remedy}"
                )
            log.warning("key_not_known", whose=owner, key=key.decode(), remedy=remedy)
        return is_admitted

    def _admit_if_added(self, key: bytes) -> bool:
        """Have the node accept a key if it is a new application's, and wait until it does.

        Raises:
            ValueError: The application's file cannot be used.
        """
        if self._admit is None:
            return False
        if not find_new_application(self._directory, key, self.credentials):
            return False

        self._admit(key)
        with self._keys_changed:
            return self._keys_changed.wait_for(lambda: key in self.credentials, ADMISSION_S)

    def start_authenticator(self, context: Context) -> ThreadAuthenticator:
        """Start and return the thread that authenticates this context's CURVE connections."""
        authenticator = ThreadAuthenticator(context)
        authenticator.start()
        authenticator.configure_curve_callback(domain="*", credentials_provider=self)
        return authenticator

    def _is_warning_due(self) -> bool:
        """Return True rarely enough that refused clients cannot flood the log."""
        now = monotonic()
        if now < self._next_warning_at:
            return False
        self._next_warning_at = now + UNKNOWN_KEY_WARNING_INTERVAL_S
        return True

    def _find_owner_on_disk(self, key: bytes) -> str | None:
        """Return the node that has this key according to the credentials directory, or None.

        This finds a key that was added to the directory after the keys were last loaded.
        """
        try:
            keys_on_disk = load_node_keys(self._directory, self._node)
        except ValueError:
            return None

        for node, public_key in keys_on_disk.nodes:
            if public_key == key:
                return node
        return None
