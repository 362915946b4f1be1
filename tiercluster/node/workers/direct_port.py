"""The direct port, on which our own clients send requests over TCP instead of through ZeroMQ.

A request costs half as much here, because no other thread is involved. Clients that cannot reach
the port fall back to ZeroMQ. With keys it has TLS, and trust comes from the client port:

    client port (CURVE)    the greeting is answered with a `Ticket`: port, fingerprint, token
    direct port (TLS)      the client checks the fingerprint, and only then sends the token;
                           the connection has the role of the key that the token stands for

The channels for parts (`cluster/large/channels.py`) arrive here, too, and are passed on unread.

The connections are on the poller of the shard's loop. Those with work to do wait in one queue, and
a turn serves as many as its time slice allows. With keys, *strangers*, which have not authenticated
yet, have a separate queue, the *lobby*, which gets a fixed share of the time. The limits are in
`node/access/backpressure.py`.

A connection outlives its client: however that hangs up, the requests that have arrived are carried
out first. Only `DirectPort._drop` throws them away.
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

from .poller import READ, WRITE, Poller

ID_BYTES = 8  # of a connection; those of ZeroMQ have 5
BACKLOG = 512
ACCEPTS = 16  # connections accepted in one turn
READS = 8  # of one client in one turn, while a large body arrives; else one
SENDS = 2  # of one client in one turn
CHORES_S = 1.0

Serve = Callable[[bytes, list[bytes], Credential], None]

log = structlog.get_logger("tiercluster.clients")


class DirectPort:
    """A plain TCP or TLS port on which clients send requests without going through ZeroMQ.

    ``serve`` is called with a connection's identity, a request's frames, and its sender. Of at most
    ``limit`` connections, the oldest stranger is disconnected when a new client needs room.

    Attributes:
        on_arriving: Called periodically with a connection's identity while a long request arrives.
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
    ) -> None:
        self.serve = serve
        self.on_arriving: Callable[[bytes], None] = lambda identity: None
        self._counters = counters
        self._limit = limit
        self._places = Counter[int]()  # by application: the connections that have shown a token
        self._poller = poller
        self._answers = answers
        self._clients = ConnectionLimits[TcpClient](self._drop_for, answers, memory)
        # The queue of connections with work to do, oldest first, each with its ready events.
        self._line: dict[TcpClient, int] = {}
        self._unauthenticated = UnauthenticatedConnections[TcpClient]() if keys else None
        # The queue of unauthenticated connections with work to do. None stands for the listener.
        self._lobby: dict[TcpClient | None, None] = {}
        self.time_slice = TimeSlice(monotonic)
        self._chores_at = 0.0
        self._listener: socket.socket | None = None
        self._is_accept_paused = False  # until the next chores
        self.tls: ssl.SSLContext | None = None  # for new connections
        # Gets the number of a channel's ticket, and its socket, which is closed here afterwards.
        self.on_channel: Callable[[bytes, int], None] | None = None
        self._now = 0.0
        self.due = 0.0  # when the next turn is needed, if nothing arrives
        self._connections: dict[bytes, TcpClient] = {}  # by identity
        self.numbers = itertools.count(1)  # of its connections
        self.server_key: KeyPair | None = None  # None: there are no keys
        self._credentials: Mapping[bytes, Credential] = {}
        self._tokens = Tokens()
        self._identity = self._fingerprint = b""  # empty: there is no certificate
        if keys is not None:
            self.use_keys(keys)

    # --- keys -------------------------------------------------------------------------------------

    def use_keys(self, keys: NodeKeys) -> None:
        """Apply reloaded security keys, and disconnect clients that were revoked or changed role.

        A new cluster key also invalidates everything issued under the old one: the certificate, the
        tokens, and their connections.
        """
        self._credentials = keys.credentials
        is_new = keys.server != self.server_key
        for client in self._clients:
            before = client.sender
            after = self._credentials.get(client.key)
            if is_new or (before and before.role) is not (after and after.role):
                self._drop(client)
            else:
                client.sender = after
        if is_new:
            self.server_key = keys.server
            self._tokens = Tokens()
            self._renew_certificate()

    def _renew_certificate(self) -> None:
        from .certificate import new_certificate  # noqa: PLC0415 - cryptography is slow to import

        try:
            self._identity, self._fingerprint = new_certificate()
            self.tls = server_context(self._identity)
        except OSError as error:
            self._fingerprint = b""
            effect = "clients use ZeroMQ, which is slower"
            log.error("direct_certificate_not_made", error=str(error), effect=effect)

    def ticket(self, key: bytes, port: int) -> Ticket | None:
        """Issue a ticket for this port to a client authenticated with public key ``key``.

        The ticket has the port's number, the fingerprint of its TLS certificate, and an access
        token.

        Return None if the port has no certificate.
        """
        fingerprint = self._fingerprint
        return Ticket(port, fingerprint, self._tokens.issue(key)) if fingerprint else None

    def channel_offer(self, port: int) -> ChannelOffer:
        """Return what a client needs to open extra connections that carry parts of large values.

        The offer is empty if the node has keys but no TLS certificate.
        """
        if self.server_key and not self._fingerprint:
            return ChannelOffer()
        return ChannelOffer(port, os.urandom(32), self._fingerprint, self._identity)

    def admit(self, client: TcpClient, token: bytes) -> tuple[bytes, Credential | None]:
        """Return a token's public key and its credential, which is None if it is refused."""
        key = self._tokens.key_of(token)
        sender = self._credentials.get(key)
        self._counters["direct_tokens_accepted" if sender else "direct_tokens_refused"] += 1
        if sender is None:
            return key, None
        if not may_take(self._places, sender.application, self._limit):
            self._counters["direct_clients_refused"] += 1
            return key, None
        client.application = sender.application
        self._places[sender.application] += 1
        return key, sender

    # --- connections ------------------------------------------------------------------------------

    def reply(self, identity: bytes, frames: list[bytes]) -> bool:
        """Send an answer on a connection, and return False if the client has disconnected."""
        client = self._connections.get(identity)
        if client is None:
            return False
        client.output.add(pieces(frames))
        if not client.is_serving:
            self._flush(client)
        return True

    def is_clogged(self, identity: bytes) -> bool:
        """Return whether to delay a connection's reads, because too many answers are unsent."""
        client = self._connections.get(identity)
        if client is None:
            return False
        return client.unsent_bytes > CLOGGED_BYTES or self._answers.is_crowded(client.application)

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
        self._listener = _listener(address, port)
        self._watch_listener(READ)
        return int(self._listener.getsockname()[1])

    # --- turns ----------------------------------------------------------------------------------

    def turn(self, ready: Mapping[object, int], now: float) -> None:
        """Handle new input and due timers."""
        self._now = now
        line = self._line
        for client, events in ready.items():
            if type(client) is TcpClient:
                if self._unauthenticated is None or client.is_identified:
                    line[client] = events
                elif not client.is_closed:
                    self._watch(client, may_read=False)
                    self._lobby[client] = None
        if line:
            self.time_slice.renew()
            for client in tuple(line):
                self._serve(client, line.pop(client))
                if not line or not self.time_slice.has_time():
                    break
        if self in ready:
            if self._unauthenticated is None:
                self._accept(ACCEPTS)
            else:
                self._watch_listener(0)
                self._lobby[None] = None
        if now >= self._chores_at:
            self._do_chores(now)
        due = self._serve_lobby(now) if self._lobby else self._chores_at
        self.due = 0.0 if line else due

    def _serve_lobby(self, now: float) -> float:
        """Serve unauthenticated clients while their time budget lasts; return when to continue.

        Queued clients are not polled. The budget is CPU time, so that a busy host does not use it
        up.
        """
        lobby = self._lobby
        unauthenticated = self._unauthenticated
        assert unauthenticated is not None
        while lobby and now >= unauthenticated.due:
            client = next(iter(lobby))
            began = time.thread_time()
            del lobby[client]
            if client is None:
                self._watch_listener(READ)
                self._accept(1)
            elif unauthenticated.may_read(client):
                self._watch(client, may_read=True)
                self._serve(client, READ)
                if client.is_identified:
                    unauthenticated.remove(client)
            else:
                self._drop_for(client, "unknown")
            unauthenticated.spend(time.thread_time() - began, now)
        return min(unauthenticated.due, self._chores_at) if lobby else self._chores_at

    def _serve(self, client: TcpClient, events: int) -> None:
        if client.is_closed:
            return
        if client.is_paused:
            client.resume()
        if events & client.events & READ and client.may_read():
            if client.is_new and not self._is_for_us(client):
                return
            client.read()
        self._flush(client)

    def _is_for_us(self, client: TcpClient) -> bool:
        """Return whether a new connection carries requests, judging by its first bytes.

        One that carries a part of a large value is passed to `on_channel` instead.
        """
        assert self.on_channel is not None
        try:
            first = client.socket.recv(PREAMBLE_BYTES, socket.MSG_PEEK)
            if first.startswith(MAGIC):
                client.socket.recv(PREAMBLE_BYTES)
        except BlockingIOError:
            return False
        except OSError:
            first = b""
        client.is_new = False
        if first.startswith(MAGIC):
            self.on_channel(first.removeprefix(MAGIC), client.socket.fileno())
            self._drop(client)
        return not client.is_closed

    def _do_chores(self, now: float) -> None:
        self._chores_at = now + CHORES_S
        self._clients.drop_slow(now)
        if self._is_accept_paused:
            self._is_accept_paused = False
            self._watch_listener(READ)

    # --- connections ----------------------------------------------------------------------------

    def _watch_listener(self, events: int) -> None:
        if self._listener is not None:
            self._poller.watch(self._listener.fileno(), events, self)

    def _accept(self, most: int) -> None:
        assert self._listener is not None
        for _ in range(most):
            try:
                connection, where = self._listener.accept()
            except BlockingIOError:
                return
            except OSError as error:  # most likely out of file descriptors
                log.warning("direct_client_not_accepted", error=str(error))
                self._watch_listener(0)
                self._is_accept_paused = True
                return
            self._make_room()
            if len(self._clients) >= self._limit:
                self._counters["direct_clients_refused"] += 1
                connection.close()
                continue
            connection.setblocking(False)  # noqa: FBT003 - positional only
            self._open(connection, join(*where[:2]))

    def _make_room(self) -> None:
        unauthenticated = self._unauthenticated
        oldest = unauthenticated.oldest if unauthenticated is not None else None
        if (
            unauthenticated
            and oldest
            and (unauthenticated.is_full or len(self._clients) >= self._limit)
        ):
            self._drop_for(oldest, "unknown")

    def _open(self, connection: socket.socket, address: str) -> None:
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            client = TcpClient(self, connection, address, self._now)
        except OSError:  # it has hung up already
            connection.close()
            return
        self._connections[client.identity] = client
        self._clients.add(client)
        if self._unauthenticated is not None:
            self._unauthenticated.add(client)
        self._poller.watch(connection.fileno(), client.events, client)

    def _flush(self, client: TcpClient) -> None:
        """Send a client's pending answers, and update the events for which it is polled."""
        if client.is_closed:
            return
        client.send(self._now)
        if client.is_idle():
            return
        has_room = not client.output.is_full
        if client.stream.is_over and client.wants_input:
            client.eof_received()
        if client.is_finished and not client.unsent_bytes:
            self._drop(client)
            return
        if client.is_paused and has_room and not client.unsent:
            self._line.setdefault(client, 0)
            self.due = 0.0
        self._watch(client, client.may_read())
        self._clients.count_memory(client)

    def _watch(self, client: TcpClient, may_read: bool) -> None:
        wanted = (READ if may_read else 0) | (WRITE if client.unsent_bytes else 0)
        if wanted != client.events:
            client.events = wanted
            self._poller.watch(client.socket.fileno(), wanted, client)

    def _drop_for(self, client: TcpClient, reason: str) -> None:
        self._counters["direct_clients_dropped"] += 1
        self._counters[f"direct_clients_dropped_{reason}"] += 1
        if self._unauthenticated is None or client.is_identified:  # strangers are only counted
            log.warning(
                "direct_client_dropped",
                address=client.address,
                reason=reason,
                held_bytes=client.counted_bytes,
            )
        self._drop(client)

    def _drop(self, client: TcpClient) -> None:
        """Close a connection at once, discarding its pending requests and answers."""
        if client.is_closed:
            return
        client.is_closed = True
        client.connection_lost()
        del self._connections[client.identity]
        if client.key and client.sender is not None:
            self._places[client.application] -= 1
        self._clients.remove(client)
        if self._unauthenticated is not None:
            self._unauthenticated.remove(client)
            self._lobby.pop(client, None)
        self._poller.watch(client.socket.fileno(), 0, None)
        client.socket.close()

    def close(self) -> None:
        for client in self._clients:
            self._drop(client)
        self._watch_listener(0)
        if self._listener is not None:
            self._listener.close()
            self._listener = None


class TcpClient(Connection):
    """One client's connection, which reads its requests and sends its answers.

    Attributes:
        events: The events for which the socket is polled.
        is_broken: Whether the socket has failed, so that answers are thrown away.
        is_new: Whether its first bytes are still to come. They show whether the connection carries
            requests, or transfers a part of a large value.
        sender: The client's credential. With keys, it is None until a valid token has come.
        is_serving: Whether requests are being served now. Their answers are sent together
            afterwards.
        wants_input: Whether more input may be read, because no request is waiting to start.
        is_paused: Whether a received request is held back until `resume` is called, because the
            port has used up its time in this turn, or too much output is unsent.
        is_finished: Whether the connection is to be closed once all output is sent.
    """

    def __init__(
        self, port: DirectPort, connection: socket.socket, address: str, now: float
    ) -> None:
        super().__init__(now)
        self.socket = connection
        self.stream = TcpStream(connection) if port.tls is None else TlsStream(connection, port.tls)
        self.address = address
        self.events = READ
        self.is_new = port.on_channel is not None
        self.is_broken = self.is_closed = False
        self.identity = next(port.numbers).to_bytes(ID_BYTES, "big")
        self._port = port
        self._report_at = 0.0  # 0: no request is incomplete
        self._token = self.key = b""
        self.sender = None if port.server_key else ANYBODY
        self._body: Body | None = None  # the buffer into which a large body is read directly
        self._reader = FrameReader()
        self._waiting: deque[list[bytes]] = deque()  # requests that have been read
        self.is_serving = self.is_finished = self.is_paused = False
        self.wants_input = True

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
        """Read what has arrived on the socket, and start the requests that it completes."""
        stream = self.stream
        is_cheap = type(stream) is TcpStream or self.is_identified
        for _ in range(READS):
            try:
                most = READ_BYTES if is_cheap else UNAUTHENTICATED_READ_BYTES
                data = stream.receive(self._body, most=most)
            except BlockingIOError:
                break
            except OSError:
                stream.is_over = True
                self._break()
                break
            if data or self._body is not None:
                self._data_received(data)
            if self._body is None or not self.wants_input or stream.is_over:
                break

    def send(self, now: float) -> None:
        """Send the next chunk of the output."""
        for _ in range(SENDS):
            output = self.unsent or self.output.take()
            if not output:
                break
            try:
                count = len(output) if self.is_broken else self.stream.send(output)
            except OSError:
                count = len(output)
                self._break()
            self.sent(output, count, now)
            if self.unsent or not self.output.size_bytes:
                break

    def _break(self) -> None:
        """Shut down a failed socket. Input that the kernel has received can still be read."""
        self.is_broken = True
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    def _data_received(self, data: bytes) -> None:
        if self.sender is None:
            data = self._read_token(data)
        reader = self._reader
        try:
            self._waiting += reader.feed(data)
        except WireError:  # not one of our clients
            self.is_finished = True
        self._body = reader.body
        self.resume()
        if self.is_paused:  # an upper bound; `resume` counts exactly once no request waits
            self.held_bytes += len(data) + reader.held_bytes
        elif self.held_bytes:
            self._report_arrival(monotonic())
        else:
            self._report_at = 0.0

    def _report_arrival(self, now: float) -> None:
        if now < self._report_at:
            return
        if self._report_at:
            self.is_serving = True
            self._port.on_arriving(self.identity)
            self.is_serving = False
        self._report_at = now + RECEIVING_S

    def _read_token(self, data: bytes) -> bytes:
        """Read the connection's access token, and return the bytes after it once it is accepted."""
        self._token += data
        if len(self._token) < TOKEN_BYTES:
            return b""
        data, self._token = self._token, b""
        self.key, self.sender = self._port.admit(self, data[:TOKEN_BYTES])
        self.is_identified = self.sender is not None
        self.is_finished = self.sender is None
        return data[TOKEN_BYTES:] if self.is_identified else b""

    def eof_received(self) -> None:
        self.wants_input = False
        self.is_finished = True

    def resume(self) -> None:
        """Start as many waiting requests as possible."""
        waiting = self._waiting
        self.is_serving = True
        while waiting and self.sender is not None and not self.output.is_full:
            self._port.serve(self.identity, waiting.popleft(), self.sender)
            self.is_identified = True
            if waiting and not self._port.time_slice.has_time():
                break
        self.is_serving = False
        if waiting:
            self.is_paused = True
            self.wants_input = False
        else:
            self.is_paused = False
            self.wants_input = not self.is_finished
            self.held_bytes = self._reader.held_bytes

    def connection_lost(self) -> None:
        self._waiting.clear()
        self._reader = FrameReader()
        self._body = None
        self.held_bytes = 0


def _listener(address: str, port: int | None) -> socket.socket:
    family, where = resolve(address)
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(where if port is None else (where[0], port, *where[2:]))
        listener.listen(BACKLOG)
        listener.setblocking(False)  # noqa: FBT003 - positional only
    except OSError:
        listener.close()
        raise
    return listener
