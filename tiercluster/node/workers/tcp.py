"""The direct port's connections on the poller of the shard's loop: accepting, reading and writing.

Each connection has a `ConnectionProtocol`, which turns its input into output. Those with work to do
wait in one queue, and a turn serves as many as its time slice allows. *Strangers*, which have not
authenticated yet, may have a separate queue, the *lobby*, which gets a fixed share of the time.
The limits are in `node/access/backpressure.py`.

A connection outlives its client: however that hangs up, the requests that have arrived are carried
out first. Only `TcpPort.drop` throws them away.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import time
from collections import Counter
from collections.abc import Callable, Mapping

import structlog

from tiercluster.cluster.large.tickets import MAGIC, PREAMBLE_BYTES
from tiercluster.cluster.net.stream import READ_BYTES, Stream
from tiercluster.cluster.net.tls import TlsStream
from tiercluster.common.addresses import join, resolve
from tiercluster.node.access.backpressure import (
    STRANGER_READ_BYTES,
    Connection,
    ConnectionLimits,
    ConnectionProtocol,
    Strangers,
    TimeSlice,
)

from .poller import READ, WRITE, Poller

BACKLOG = 512
ACCEPTS = 16  # connections accepted in one turn
READS = 8  # of one client in one turn, while a large body arrives; else one
SENDS = 2  # of one client in one turn
CHORES_S = 1.0

log = structlog.get_logger("tiercluster.clients")


class TcpClient(Connection):
    """One client's connection, with its socket.

    Attributes:
        events: The events for which the socket is polled.
        is_broken: Whether the socket has failed, so that answers are thrown away.
        is_new: Whether its first bytes are still to come. They show whether the connection carries
            requests, or transfers a part of a large value.
    """

    __slots__ = (
        "address",
        "events",
        "is_broken",
        "is_closed",
        "is_new",
        "socket",
        "stream",
    )

    def __init__(self, port: TcpPort, connection: socket.socket, address: str, now: float) -> None:
        super().__init__(now)
        self.socket = connection
        self.stream = Stream(connection) if port.tls is None else TlsStream(connection, port.tls)
        self.address = address
        self.events = READ
        self.is_new = port.on_channel is not None
        self.is_broken = self.is_closed = False

    def is_idle(self) -> bool:
        """Return whether nothing is buffered for the client, and its socket awaits input."""
        if self.counted_bytes or self.unsent or self.events != READ or self.stream.is_over:
            return False
        protocol = self.protocol
        return protocol.wants_input and not (protocol.output.size_bytes or protocol.held_bytes)

    def may_read(self) -> bool:
        """Return whether the connection is open, and has room for more requests and answers."""
        if self.stream.is_over or self.is_closed:
            return False
        return self.protocol.wants_input and not self.protocol.output.is_full

    def read(self) -> None:
        """Read what has arrived on the socket, and pass it to the connection's protocol."""
        protocol = self.protocol
        stream = self.stream
        is_cheap = type(stream) is Stream or protocol.is_identified
        for _ in range(READS):
            try:
                most = READ_BYTES if is_cheap else STRANGER_READ_BYTES
                data = stream.receive(protocol.body, most=most)
            except BlockingIOError:
                break
            except OSError:
                stream.is_over = True
                self._break()
                break
            if data or protocol.body is not None:
                protocol.data_received(data)
            if protocol.body is None or not protocol.wants_input or stream.is_over:
                break

    def send(self, now: float) -> None:
        """Send the next chunk of the output."""
        protocol = self.protocol
        for _ in range(SENDS):
            output = self.unsent or protocol.output.take()
            if not output:
                break
            try:
                count = len(output) if self.is_broken else self.stream.send(output)
            except OSError:
                count = len(output)
                self._break()
            self.sent(output, count, now)
            if self.unsent or not protocol.output.size_bytes:
                break

    def _break(self) -> None:
        """Shut down a failed socket. Input that the kernel has received can still be read."""
        self.is_broken = True
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)


class TcpPort:
    """Accepts TCP connections, and serves them in turns without blocking."""

    def __init__(
        self,
        poller: Poller,
        time_slice: TimeSlice,
        limit: int,
        make_protocol: Callable[[TcpClient], ConnectionProtocol],
        counters: Counter[str],
        strangers: Strangers[TcpClient] | None,
    ) -> None:
        """Create a port that does not listen yet.

        Args:
            poller: The poller with which its sockets are registered.
            time_slice: Limits the time of one turn.
            limit: The maximum number of connections.
            make_protocol: Creates the protocol for a new connection.
            counters: Where refused and dropped clients are counted.
            strangers: If given, the limits for unauthenticated clients. The oldest of those is
                disconnected when a new client needs room.
        """
        self._limit = limit
        self._make_protocol = make_protocol
        self._counters = counters
        self._poller = poller
        self._clients = ConnectionLimits[TcpClient](self._drop_for)
        # The queue of connections with work to do, oldest first, each with its ready events.
        self._line: dict[TcpClient, int] = {}
        self._strangers = strangers
        # The queue of unauthenticated connections with work to do. None stands for the listener.
        self._lobby: dict[TcpClient | None, None] = {}
        self._time_slice = time_slice
        self._chores_at = 0.0
        self._listener: socket.socket | None = None
        self._is_accept_paused = False  # until the next chores
        self.tls: ssl.SSLContext | None = None  # for new connections
        # Gets the number of a channel's ticket, and its socket, which is closed here afterwards.
        self.on_channel: Callable[[bytes, int], None] | None = None
        self._now = 0.0
        self.due = 0.0  # when the next turn is needed, if nothing arrives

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
                if self._strangers is None or client.protocol.is_identified:
                    line[client] = events
                elif not client.is_closed:
                    self._watch(client, may_read=False)
                    self._lobby[client] = None
        if line:
            self._time_slice.renew()
            for client in tuple(line):
                self._serve(client, line.pop(client))
                if not line or not self._time_slice.has_time():
                    break
        if self in ready:
            if self._strangers is None:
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
        strangers = self._strangers
        assert strangers is not None
        while lobby and now >= strangers.due:
            client = next(iter(lobby))
            began = time.thread_time()
            del lobby[client]
            if client is None:
                self._watch_listener(READ)
                self._accept(1)
            elif strangers.may_read(client):
                self._watch(client, may_read=True)
                self._serve(client, READ)
                if client.protocol.is_identified:
                    strangers.remove(client)
            else:
                self._drop_for(client, "unknown")
            strangers.spend(time.thread_time() - began, now)
        return min(strangers.due, self._chores_at) if lobby else self._chores_at

    def _serve(self, client: TcpClient, events: int) -> None:
        if client.is_closed:
            return
        if client.protocol.is_paused:
            client.protocol.resume()
        if events & client.events & READ and client.may_read():
            if client.is_new and not self._is_for_us(client):
                return
            client.read()
        self.flush(client)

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
            self.drop(client)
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
        strangers = self._strangers
        oldest = strangers.oldest if strangers is not None else None
        if strangers and oldest and (strangers.is_full or len(self._clients) >= self._limit):
            self._drop_for(oldest, "unknown")

    def _open(self, connection: socket.socket, address: str) -> None:
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            client = TcpClient(self, connection, address, self._now)
        except OSError:  # it has hung up already
            connection.close()
            return
        client.protocol = self._make_protocol(client)
        self._clients.add(client)
        if self._strangers is not None:
            self._strangers.add(client)
        self._poller.watch(connection.fileno(), client.events, client)

    def flush(self, client: TcpClient) -> None:
        """Send a client's pending answers, and update the events for which it is polled."""
        if client.is_closed:
            return
        client.send(self._now)
        if client.is_idle():
            return
        protocol = client.protocol
        has_room = not client.protocol.output.is_full
        if client.stream.is_over and protocol.wants_input:
            protocol.eof_received()
        if protocol.is_finished and not client.unsent_bytes:
            self.drop(client)
            return
        if protocol.is_paused and has_room and not client.unsent:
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
        if self._strangers is None or client.protocol.is_identified:  # strangers are only counted
            log.warning(
                "direct_client_dropped",
                address=client.address,
                reason=reason,
                held_bytes=client.counted_bytes,
            )
        self.drop(client)

    def drop(self, client: TcpClient) -> None:
        """Close a connection at once, discarding its pending requests and answers."""
        if client.is_closed:
            return
        client.is_closed = True
        client.protocol.connection_lost()
        self._clients.remove(client)
        if self._strangers is not None:
            self._strangers.remove(client)
            self._lobby.pop(client, None)
        self._poller.watch(client.socket.fileno(), 0, None)
        client.socket.close()

    def close(self) -> None:
        for client in self._clients:
            self.drop(client)
        self._watch_listener(0)
        if self._listener is not None:
            self._listener.close()
            self._listener = None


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
