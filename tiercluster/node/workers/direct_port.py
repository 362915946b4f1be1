"""The direct port, on which our own clients send requests over TCP instead of through ZeroMQ.

With security keys, a connection uses TLS, and authenticates with an access *token* at its start.

A request costs half as much here, because no other thread is involved. Clients that cannot reach
the port fall back to ZeroMQ. With keys it has TLS, and trust comes from the client port:

    client port (CURVE)    the greeting is answered with a `Ticket`: port, fingerprint, token
    direct port (TLS)      the client checks the fingerprint, and only then sends the token;
                           the connection has the role of the key that the token stands for

The channels for parts (`cluster/large/channels.py`) arrive here, too, and are passed on unread.

The connections are on the poller of the shard's loop. Those with work to do wait in one queue, and
a turn serves as many as its time slice allows. With keys, connections that have not authenticated
yet wait in a separate queue, which gets a fixed share of the time. The limits are in
`node/access/backpressure.py`.

When a client hangs up, in whatever way, the requests that have already arrived are still carried
out. Only `DirectPort._drop` discards them.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
import ssl
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping

import structlog

from tiercluster.cluster.large.tickets import MAGIC, PREAMBLE_BYTES
from tiercluster.cluster.net.stream import READ_BYTES, TcpStream
from tiercluster.cluster.net.tls import TlsStream, server_context
from tiercluster.cluster.protocol.framing import TOKEN_BYTES, Body, FrameReader, Ticket, pieces
from tiercluster.cluster.protocol.messages import WireError
from tiercluster.cluster.protocol.round_trip import RECEIVING_S
from tiercluster.common.addresses import join, resolve
from tiercluster.common.clock import monotonic
from tiercluster.node.access.backpressure import (
    CLOGGED_BYTES,
    UNAUTHENTICATED_READ_BYTES,
    Connection,
    ConnectionLimits,
    TimeSlice,
    UnauthenticatedConnections,
    UnreadAnswers,
)
from tiercluster.node.access.check import ANYBODY, Credential
from tiercluster.node.access.security import KeyPair, NodeKeys, Tokens
from tiercluster.node.access.shares import may_take
from tiercluster.node.memory_budget import AMPLE, MemoryBudget
from tiercluster.node.store.parts.service import ChannelOffer
from tiercluster.platforms.socket_owners import is_from_own_user

from .poller import READ, WRITE, Poller

ID_BYTES = 8  # the length of a connection's identity; ZeroMQ's routing ids have 5 bytes
BACKLOG = 512
ACCEPTS_PER_TURN = 16
READS_PER_TURN = 8  # for one client while a large body arrives; otherwise there is one read
SENDS_PER_TURN = 2  # for one client
HOUSEKEEPING_INTERVAL_S = 1.0
AT_ONCE = 0.0  # a time that has always passed
NO_EVENTS = 0

Serve = Callable[[bytes, list[bytes], Credential], None]

log = structlog.get_logger("tiercluster.clients")


class DirectPort:
    """A plain TCP or TLS port on which clients send requests without going through ZeroMQ.

    ``serve`` is called with a connection's identity, a request's frames, and its sender. At most
    ``limit`` connections are open; a new client displaces the oldest unauthenticated one. With
    ``is_private``, the connections of other users are closed at once.

    Attributes:
        on_arriving: Called periodically with a connection's identity while a long request arrives.
        on_channel: Called for a connection that transfers a part of a large value, with the number
            of its ticket and its descriptor. The port closes that descriptor afterwards.
        due: When `turn` must be called next, even if nothing arrives.
        tls: The TLS context for new connections; None for plain TCP.
        server_key: The cluster's key pair; None if the node runs without keys.
    """

    def __init__(
        self,
        poller: Poller,
        serve: Serve,
        limit: int,
        counters: Counter[str],
        answers: UnreadAnswers,
        keys: NodeKeys | None = None,
        memory: MemoryBudget = AMPLE,
        is_private: bool = False,
    ) -> None:
        """Set up the port, which passes each request to ``serve``. Call `listen` to open it."""
        self.serve = serve
        self._poller = poller
        self._counters = counters
        self._answers = answers  # counts the memory of unsent answers
        self._is_private = is_private  # whether only this process's own user may connect

        # Optional callbacks: while a long request is arriving, and for a large value's connection.
        self.on_arriving: Callable[[bytes], None] = lambda identity: None
        self.on_channel: Callable[[bytes, int], None] | None = None

        # The open connections, and their limits.
        self._listener: socket.socket | None = None
        self._is_accept_paused = False  # after an error, until the next call of `_do_housekeeping`
        self._limit = limit  # on the number of connections
        self._clients = ConnectionLimits[TcpClient](self._drop_and_report, answers, memory)
        self._unauthenticated = UnauthenticatedConnections[TcpClient]() if keys else None
        self._connections: dict[bytes, TcpClient] = {}  # by identity
        self._connection_counts = Counter[int]()  # authenticated connections, by application
        self.connection_ids = itertools.count(1)

        # The connections with work to do, oldest first. Unauthenticated ones wait in a queue of
        # their own, in which the key None stands for the listening socket.
        self._ready_clients: dict[TcpClient, int] = {}  # with their poll events
        self._unauthenticated_queue: dict[TcpClient | None, None] = {}
        self.time_slice = TimeSlice(monotonic)
        self._now = 0.0
        self._next_housekeeping_at = 0.0
        self.due = 0.0  # when the event loop must next call `turn`

        # Encryption and authentication. `use_keys` fills these in.
        self.tls: ssl.SSLContext | None = None
        self.server_key: KeyPair | None = None
        self._credentials: Mapping[bytes, Credential] = {}
        self._tokens = Tokens()
        self._certificate_pem = self._fingerprint = b""
        if keys is not None:
            self.use_keys(keys)

    # --- keys -------------------------------------------------------------------------------------

    def use_keys(self, keys: NodeKeys) -> None:
        """Apply reloaded security keys, and disconnect clients that were revoked or changed role.

        A new cluster key also invalidates everything issued under the old one: the certificate, the
        tokens, and their connections.
        """
        self._credentials = keys.credentials
        is_new_cluster_key = keys.server != self.server_key

        for client in self._clients:  # `client.sender` is the credential that it has shown.
            new_credential = self._credentials.get(client.key)
            old_role = client.sender.role if client.sender else None
            new_role = new_credential.role if new_credential else None
            if is_new_cluster_key or new_role is not old_role:
                self._drop(client)
            else:
                client.sender = new_credential

        if is_new_cluster_key:
            self.server_key = keys.server
            self._tokens = Tokens()
            self._renew_certificate()

    def _renew_certificate(self) -> None:
        """Create a new TLS certificate. If that fails, clients are no longer offered this port."""
        from .certificate import new_certificate  # noqa: PLC0415 - cryptography is slow to import

        try:
            self._certificate_pem, self._fingerprint = new_certificate()
            self.tls = server_context(self._certificate_pem)
        except OSError as error:
            self._fingerprint = b""
            effect = "clients use ZeroMQ, which is slower"
            log.error("direct_certificate_not_made", error=str(error), effect=effect)

    def ticket(self, key: bytes, port: int) -> Ticket | None:
        """Issue a ticket for this port to a client authenticated with public key ``key``.

        The ticket has the port's number, the fingerprint of its TLS certificate, and an access
        token. Return None if the port has no certificate.
        """
        if not self._fingerprint:
            return None
        return Ticket(port, self._fingerprint, self._tokens.issue(key))

    def channel_offer(self, port: int) -> ChannelOffer:
        """Return what a client needs to open extra connections that carry parts of large values.

        The offer is empty if the node has keys but no TLS certificate.
        """
        if self.server_key and not self._fingerprint:
            return ChannelOffer()
        return ChannelOffer(port, os.urandom(32), self._fingerprint, self._certificate_pem)

    def admit(self, client: TcpClient, token: bytes) -> tuple[bytes, Credential | None]:
        """Authenticate a new connection by its access token.

        Returns:
            The public key that the token was issued to, and that key's credential. The credential
            is None if the token is invalid, or its application has too many connections.
        """
        key = self._tokens.key_of(token)
        sender = self._credentials.get(key)
        if sender is None:
            self._counters["direct_tokens_refused"] += 1
            return key, None
        self._counters["direct_tokens_accepted"] += 1

        if not may_take(self._connection_counts, sender.application, self._limit):
            self._counters["direct_clients_refused"] += 1
            return key, None

        client.application = sender.application
        self._connection_counts[sender.application] += 1
        return key, sender

    # --- connections ------------------------------------------------------------------------------

    def reply(self, identity: bytes, frames: list[bytes]) -> bool:
        """Send an answer on a connection, and return False if the client has disconnected."""
        client = self._connections.get(identity)
        if client is None:
            return False
        client.output.add(pieces(frames))
        if not client.is_collecting_answers:
            self._flush(client)
        return True

    def is_clogged(self, identity: bytes) -> bool:
        """Return whether to delay a connection's reads, because too many answers are unsent."""
        client = self._connections.get(identity)
        if client is None:
            return False
        return client.unsent_bytes > CLOGGED_BYTES or self._answers.has_used_up_share(
            client.application
        )

    def __len__(self) -> int:
        """Return the number of open connections."""
        return len(self._clients)

    def listen(self, address: str, port: int | None = None) -> int:
        """Listen on an address, and return the number of the port.

        Args:
            address: HOST:PORT.
            port: Overrides the port in ``address``; 0 picks a free one.

        Raises:
            OSError: The address cannot be bound.
        """
        self._listener = _open_listener(address, port)
        self._watch_listener(READ)
        bound_port: int = self._listener.getsockname()[1]
        return bound_port

    # --- turns ----------------------------------------------------------------------------------

    def turn(self, ready: Mapping[object, int], now: float) -> None:
        """Do this port's share of one iteration of the event loop: serve and accept clients.

        Afterwards, ``self.due`` says when to call this again if nothing arrives.

        Args:
            ready: The poller's events by source, which include sources other than this port's.
            now: The monotonic time.
        """
        self._now = now

        # Queue the clients that are ready. (Hot path, so the loops are not in helper methods.)
        queue = self._ready_clients
        for source, events in ready.items():
            if type(source) is not TcpClient:
                continue
            if self._unauthenticated is None or source.is_authenticated:
                queue[source] = events
            elif not source.is_closed:
                # This queue gets limited time, so that strangers cannot slow the other clients.
                self._watch(source, may_read=False)  # Stop polling it while it is queued.
                self._unauthenticated_queue[source] = None

        # Serve the queue. Clients that do not fit into the time slice wait for the next turn.
        if queue:
            self.time_slice.renew()
            for client in tuple(queue):
                self._serve(client, queue.pop(client))
                if not queue or not self.time_slice.has_time():
                    break

        if self in ready:  # The poller reports the listening socket as this port.
            # Accept new connections now or, with keys, in the time for unauthenticated clients.
            if self._unauthenticated is None:
                self._accept(ACCEPTS_PER_TURN)
            else:
                self._watch_listener(NO_EVENTS)
                self._unauthenticated_queue[None] = None

        if now >= self._next_housekeeping_at:
            self._do_housekeeping(now)

        next_turn_at = self._next_housekeeping_at
        if self._unauthenticated_queue:
            next_turn_at = self._serve_unauthenticated(now)
        self.due = AT_ONCE if queue else next_turn_at

    def _serve_unauthenticated(self, now: float) -> float:
        """Serve the clients that have not authenticated yet, and return when to continue.

        Anybody can open such connections, so together they get only a small share of the CPU. The
        more CPU time one step takes, the later the next step is due.
        """
        queue = self._unauthenticated_queue
        unauthenticated = self._unauthenticated
        assert unauthenticated is not None

        while queue and now >= unauthenticated.due:
            cpu_time_before = time.thread_time()  # Unlike the clock, this ignores other processes.
            oldest_client = next(iter(queue))
            del queue[oldest_client]

            if oldest_client is None:  # None stands for the listening socket.
                self._watch_listener(READ)  # Poll it again, now that it has left the queue.
                self._accept(max_connections=1)
            elif not unauthenticated.may_read(oldest_client):  # It has had too many reads.
                self._drop_and_report(oldest_client, reason="unknown")
            else:
                self._watch(oldest_client, may_read=True)
                self._serve(oldest_client, READ)
                if oldest_client.is_authenticated:
                    unauthenticated.remove(oldest_client)

            unauthenticated.spend(time.thread_time() - cpu_time_before, now)

        if queue:
            return min(unauthenticated.due, self._next_housekeeping_at)
        return self._next_housekeeping_at

    def _serve(self, client: TcpClient, events: int) -> None:
        """Start a client's waiting requests, read its new ones, and send its answers."""
        if client.is_closed:
            return
        if client.has_waiting_requests:
            client.start_requests()

        is_readable = events & client.events & READ  # reported by the poller, and still wanted
        if is_readable and client.may_read():
            if client.awaits_first_bytes and not self._route_new_connection(client):
                return  # Nothing has arrived, or the connection is not one for requests.
            client.read()

        self._flush(client)

    def _route_new_connection(self, client: TcpClient) -> bool:
        """Peek at a new connection's first bytes, and return whether to read requests from it.

        Clients also use this port for channels: extra connections that carry the bytes of large
        values. A channel begins with the number of its ticket, and is handed to `on_channel`.
        """
        assert self.on_channel is not None
        try:
            ticket_number = _read_channel_preamble(client.socket)
        except BlockingIOError:  # Nothing has arrived yet.
            return False
        except OSError:  # The ordinary read will deal with the broken socket.
            ticket_number = None

        client.awaits_first_bytes = False
        if ticket_number is not None:
            self.on_channel(ticket_number, client.socket.fileno())
            self._drop(client)  # The callback has passed on a copy of the descriptor.
        return not client.is_closed

    def _do_housekeeping(self, now: float) -> None:
        """Disconnect clients that are too slow, and accept connections again after an error."""
        self._next_housekeeping_at = now + HOUSEKEEPING_INTERVAL_S
        self._clients.drop_slow(now)
        if self._is_accept_paused:
            self._is_accept_paused = False
            self._watch_listener(READ)

    # --- connections ----------------------------------------------------------------------------

    def _watch_listener(self, events: int) -> None:
        """Poll the listening socket for these events; NO_EVENTS stops polling it."""
        if self._listener is not None:
            self._poller.watch(self._listener.fileno(), events, self)

    def _accept(self, max_connections: int) -> None:
        """Accept waiting connections, and close at once those for which there is no room."""
        assert self._listener is not None
        for _ in range(max_connections):
            try:
                connection, peer_address = self._listener.accept()
            except BlockingIOError:
                return
            except OSError as error:  # most likely out of file descriptors
                log.warning(
                    "direct_client_not_accepted",
                    error=str(error),
                    remedy="check the limit on open files (LimitNOFILE= or `ulimit -n`)",
                )
                self._watch_listener(NO_EVENTS)  # Stop accepting for a while, instead of spinning.
                self._is_accept_paused = True
                return

            if self._try_to_admit(connection):
                connection.setblocking(False)  # noqa: FBT003 - positional only
                host, port = peer_address[:2]
                self._add_client(connection, join(host, port))
            else:
                connection.close()

    def _try_to_admit(self, connection: socket.socket) -> bool:
        """Return whether to keep a new connection, making room if needed. Count a refusal."""
        if self._is_private and not is_from_own_user(connection):
            self._counters["forbidden"] += 1
            return False

        # Drop the oldest unauthenticated connection, if the new one would exceed a limit.
        unauthenticated = self._unauthenticated
        if unauthenticated:
            oldest = unauthenticated.oldest
            is_at_limit = unauthenticated.is_full or len(self._clients) >= self._limit
            if oldest and is_at_limit:
                self._drop_and_report(oldest, reason="unknown")

        if len(self._clients) >= self._limit:
            self._counters["direct_clients_refused"] += 1
            return False
        return True

    def _add_client(self, connection: socket.socket, address: str) -> None:
        """Set up a connection that was just accepted, and start polling it."""
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            client = TcpClient(self, connection, address, self._now)
        except OSError:  # The client has hung up already.
            connection.close()
            return

        self._connections[client.identity] = client
        self._clients.add(client)
        if self._unauthenticated is not None:
            self._unauthenticated.add(client)
        self._poller.watch(connection.fileno(), client.events, client)

    def _flush(self, client: TcpClient) -> None:
        """Send a client's pending answers, and then decide what its connection does next.

        The connection is closed if it is finished, or queued if it can start more requests. Its
        poll events and its memory count are brought up to date.
        """
        if client.is_closed:
            return
        client.send(self._now)
        if client.is_idle():
            return  # Nothing is pending, so none of the steps below applies.

        has_output_room = not client.output.is_full
        if client.stream.is_over and client.wants_input:  # The client has hung up.
            client.eof_received()
        if client.should_close and not client.unsent_bytes:
            self._drop(client)
            return

        # Requests that were held back have already been read, so no socket event will announce
        # them. Queue the client here, once its answers have room again.
        if client.has_waiting_requests and has_output_room and not client.unsent:
            self._ready_clients.setdefault(client, NO_EVENTS)
            self.due = AT_ONCE

        self._watch(client, client.may_read())
        self._clients.count_memory(client)

    def _watch(self, client: TcpClient, may_read: bool) -> None:
        """Poll a client for reading if ``may_read``, and for writing if it has unsent answers."""
        events = READ if may_read else 0
        if client.unsent_bytes:
            events |= WRITE

        if events != client.events:
            client.events = events
            self._poller.watch(client.socket.fileno(), events, client)

    def _drop_and_report(self, client: TcpClient, reason: str) -> None:
        """Disconnect a client that has exceeded a limit, and record why."""
        self._counters["direct_clients_dropped"] += 1
        self._counters[f"direct_clients_dropped_{reason}"] += 1

        # Anybody can open an unauthenticated connection, so those are counted but not logged.
        if self._unauthenticated is None or client.is_authenticated:
            log.warning(
                "direct_client_dropped",
                address=client.address,
                reason=reason,
                held_bytes=client.counted_bytes,
                effect="a client was disconnected, because it exceeded one of this node's limits",
            )
        self._drop(client)

    def _drop(self, client: TcpClient) -> None:
        """Close a connection at once, discarding its pending requests and answers."""
        if client.is_closed:
            return
        client.is_closed = True
        client.connection_lost()

        del self._connections[client.identity]
        # Only the clients with a valid access token were added to their application's count.
        was_admitted_by_token = client.key and client.sender is not None
        if was_admitted_by_token:
            self._connection_counts[client.application] -= 1
        self._clients.remove(client)
        if self._unauthenticated is not None:
            self._unauthenticated.remove(client)
            self._unauthenticated_queue.pop(client, None)

        self._poller.watch(client.socket.fileno(), NO_EVENTS, data=None)
        client.socket.close()

    def close(self) -> None:
        """Disconnect all clients, and stop listening."""
        for client in self._clients:
            self._drop(client)
        self._watch_listener(NO_EVENTS)
        if self._listener is not None:
            self._listener.close()
            self._listener = None


class TcpClient(Connection):
    """One client's connection, which reads its requests and sends its answers.

    Attributes:
        events: The events for which the socket is polled.
        is_broken: Whether the socket has failed, so that answers are thrown away.
        awaits_first_bytes: Whether its first bytes are still to come. They show whether the
            connection carries requests, or transfers a part of a large value.
        sender: The client's credential. With keys, it is None until a valid token has come.
        is_collecting_answers: Whether requests are being served now. Their answers are sent
            together afterwards.
        wants_input: Whether more input may be read, because no request is waiting to start.
        has_waiting_requests: Whether a received request is held back until `start_requests` is
            called, because the port has used up its time in this turn, or too much output is
            unsent.
        should_close: Whether the connection is to be closed once all output is sent.
    """

    def __init__(
        self, port: DirectPort, connection: socket.socket, address: str, now: float
    ) -> None:
        """Set up the state of a connection that ``port`` has just accepted."""
        super().__init__(now)
        self._port = port
        self.socket = connection
        self.stream = TcpStream(connection) if port.tls is None else TlsStream(connection, port.tls)
        self.address = address
        self.identity = next(port.connection_ids).to_bytes(ID_BYTES, "big")

        # If the node has security keys, the client must first send an access token.
        self.key = b""  # the client's public key, once its token has arrived
        self._partial_token = b""  # as much of the token as has arrived
        self.sender = None if port.server_key else ANYBODY  # its credential; None until it is known

        # Incoming requests.
        self._reader = FrameReader()
        self._large_body: Body | None = None  # the buffer into which a large body is read directly
        self._requests: deque[list[bytes]] = deque()  # received, but not started yet
        self._next_progress_notice_at: float | None = None  # set while a request is partly received

        self.events = READ  # what the socket is polled for
        self.wants_input = True
        self.awaits_first_bytes = port.on_channel is not None  # They show the connection's purpose.
        self.is_collecting_answers = False  # so as to send several together
        self.has_waiting_requests = False
        self.should_close = False  # once all answers are sent
        self.is_broken = False
        self.is_closed = False

    def is_idle(self) -> bool:
        """Return whether nothing is buffered for the client, and its socket awaits input."""
        if self.counted_bytes or self.unsent or self.events != READ or self.stream.is_over:
            return False
        return self.wants_input and not (self.output.size_bytes or self.held_bytes)

    def may_read(self) -> bool:
        """Return whether the connection is open, and has room for more requests and answers."""
        if self.stream.is_over or self.is_closed:
            return False
        return self.wants_input and not self.output.is_full

    def read(self) -> None:
        """Read what has arrived on the socket, and start the requests that it completes.

        Normally that takes one read. The body of a large request goes straight into a buffer of its
        own, `_large_body`, and gets several reads in a row.
        """
        stream = self.stream
        # Decrypting takes time, so read only a little from a TLS client until it has authenticated.
        may_read_fully = type(stream) is TcpStream or self.is_authenticated
        max_bytes = READ_BYTES if may_read_fully else UNAUTHENTICATED_READ_BYTES

        for _ in range(READS_PER_TURN):
            try:
                data = stream.receive(self._large_body, most=max_bytes)
            except BlockingIOError:
                break
            except OSError:  # The connection has failed, so no more input will come.
                stream.is_over = True
                self._shut_down()
                break

            # `data` is empty if the bytes went into `_large_body`.
            if data or self._large_body is not None:
                self._data_received(data)

            if self._large_body is None:
                break  # Only a large body gets further reads.
            if stream.is_over or not self.wants_input:
                break

    def send(self, now: float) -> None:
        """Send some of the buffered answers. If the socket has failed, discard them instead."""
        for _ in range(SENDS_PER_TURN):
            # If the socket has accepted only a part of the last bytes, send the rest first.
            output = self.unsent or self.output.take()
            if not output:
                break

            # On a failed socket, count the bytes as sent, which discards them.
            try:
                sent_bytes = len(output) if self.is_broken else self.stream.send(output)
            except OSError:
                sent_bytes = len(output)
                self._shut_down()
            self.sent(output, sent_bytes, now)  # This keeps any remainder in `unsent`.

            if self.unsent:
                break  # The socket is full.
            if not self.output.size_bytes:
                break  # Everything has been sent.

    def _shut_down(self) -> None:
        """Shut down a failed socket. Input that the kernel has received can still be read."""
        self.is_broken = True
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    def _data_received(self, data: bytes) -> None:
        """Parse received bytes into requests, and start as many of them as possible."""
        if self.sender is None:  # The client has not authenticated yet.
            data = self._read_token(data)

        reader = self._reader
        try:
            self._requests += reader.feed(data)
        except WireError:  # The peer does not speak our protocol.
            self.should_close = True
        self._large_body = reader.body  # The rest of a large body is read directly into this.
        self.start_requests()

        if self.has_waiting_requests:
            # Some requests could not start yet, and take memory. Count the most that they can take.
            # `start_requests` corrects the count once all of them have started.
            self.held_bytes += len(data) + reader.held_bytes
        elif self.held_bytes:
            # Memory is held although no request waits, so a request is only partly received.
            self._notify_progress_if_due(monotonic())  # keeps its client from timing out
        else:
            self._next_progress_notice_at = None

    def _notify_progress_if_due(self, now: float) -> None:
        """Call the port's `on_arriving` every RECEIVING_S while a long request is arriving."""
        if self._next_progress_notice_at is None:  # The request has only just begun.
            self._next_progress_notice_at = now + RECEIVING_S
            return
        if now < self._next_progress_notice_at:
            return

        # Buffer the callback's reply, instead of sending it in the middle of a read.
        self.is_collecting_answers = True
        self._port.on_arriving(self.identity)
        self.is_collecting_answers = False
        self._next_progress_notice_at = now + RECEIVING_S

    def _read_token(self, data: bytes) -> bytes:
        """Collect and check the access token with which a connection begins.

        Return the bytes that follow the token, or no bytes if it is incomplete or refused.
        """
        self._partial_token += data
        if len(self._partial_token) < TOKEN_BYTES:
            return b""

        token = self._partial_token[:TOKEN_BYTES]
        remainder = self._partial_token[TOKEN_BYTES:]
        self._partial_token = b""

        # `sender` is the client's credential, or None if the token is refused.
        self.key, self.sender = self._port.admit(self, token)
        self.is_authenticated = self.sender is not None
        self.should_close = not self.is_authenticated
        return remainder if self.is_authenticated else b""

    def eof_received(self) -> None:
        """Stop reading, and have the connection closed once its answers are sent."""
        self.wants_input = False
        self.should_close = True

    def start_requests(self) -> None:
        """Pass the received requests to the node, until it has to pause this client.

        A client is paused when too many of its answers are unsent, or when the port has used up its
        time in this iteration of the event loop.
        """
        requests = self._requests
        self.is_collecting_answers = True  # The answers are sent together afterwards.
        # `sender`, the client's credential, is None unless the client has been admitted.
        while requests and self.sender is not None and not self.output.is_full:
            self._port.serve(self.identity, requests.popleft(), self.sender)
            self.is_authenticated = True  # Without security keys, a first request is enough.
            if requests and not self._port.time_slice.has_time():
                break
        self.is_collecting_answers = False

        if requests:  # Read no more until the remaining requests have started.
            self.has_waiting_requests = True
            self.wants_input = False
        else:
            self.has_waiting_requests = False
            self.wants_input = not self.should_close
            self.held_bytes = self._reader.held_bytes  # the memory of a partly received request

    def connection_lost(self) -> None:
        """Discard all buffered input."""
        self._requests.clear()
        self._reader = FrameReader()
        self._large_body = None
        self.held_bytes = 0


def _read_channel_preamble(connection: socket.socket) -> bytes | None:
    """If a connection begins as a channel does, read that preamble and return its ticket number.

    Otherwise return None, and leave the bytes unread.
    """
    preamble = connection.recv(PREAMBLE_BYTES, socket.MSG_PEEK)
    if not preamble.startswith(MAGIC):
        return None
    connection.recv(PREAMBLE_BYTES)  # Consume the bytes that were only peeked at.
    return preamble.removeprefix(MAGIC)


def _open_listener(address: str, port: int | None) -> socket.socket:
    """Return a non-blocking socket that listens on HOST:PORT, or on ``port`` of that host."""
    family, socket_address = resolve(address)
    if port is not None:
        host, _, *ipv6_fields = socket_address
        socket_address = (host, port, *ipv6_fields)

    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(socket_address)
        listener.listen(BACKLOG)
        listener.setblocking(False)  # noqa: FBT003 - positional only
    except OSError:
        listener.close()
        raise
    return listener
