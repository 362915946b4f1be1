"""Plain TCP connections on the poller of the shard's loop: accepting, reading and writing.

Each connection has a `ConnectionProtocol`, which turns its input into output. Those with work to do
wait in one line, and a turn serves as many as its time slice allows. The limits are in
`node/backpressure.py`.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Mapping

import structlog

from tiercluster.addresses import join, resolve
from tiercluster.node.backpressure import (
    Connection,
    ConnectionLimits,
    ConnectionProtocol,
    TimeSlice,
)

from .poller import READ, WRITE, Poller

BACKLOG = 512
ACCEPTS = 16  # connections accepted in one turn
READ_BYTES = 127 * 1024  # of one client in one turn; glibc would map a buffer of 128 KiB
CHORES_S = 1.0
_WAITS = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

log = structlog.get_logger("tiercluster.clients")


class TcpClient(Connection):
    """One connection with its socket. ``events``: those that it is polled for."""

    __slots__ = ("address", "events", "is_closed", "port", "socket")

    def __init__(self, port: TcpPort, connection: socket.socket, address: str, now: float) -> None:
        super().__init__(now)
        self.port = port
        self.socket = connection
        self.address = address
        self.events = READ
        self.is_closed = False

    def is_idle(self) -> bool:
        """Nothing is buffered for the client, and its socket is polled for input."""
        if self.counted_bytes or self.unsent or self.events != READ:
            return False
        protocol = self.protocol
        return protocol.wants_input and not (protocol.output.size_bytes or protocol.held_bytes)

    def read(self) -> bool:
        """Start the requests that have arrived; False: the connection is broken."""
        try:
            data = self.socket.recv(READ_BYTES)
        except _WAITS:
            return True
        except OSError:
            return False
        if data:
            self.protocol.data_received(data)
        else:
            self.protocol.eof_received()
        return True

    def send(self, now: float) -> bool:
        """Send the next part of the output; False if the client has hung up."""
        output = self.unsent or self.protocol.take_output()
        if not output:
            return True
        try:
            sent = self.socket.send(output)
        except _WAITS:
            sent = 0
        except OSError:
            return False
        self.sent(output, sent, now)
        return True


class TcpPort:
    """A listening socket and its connections. ``make_protocol`` makes the protocol of a new one."""

    def __init__(
        self,
        name: str,
        poller: Poller,
        time_slice: TimeSlice,
        limit: int,
        make_protocol: Callable[[TcpClient], ConnectionProtocol],
        counters: Counter[str],
        refusal: bytes = b"",
    ) -> None:
        """``limit``: the maximum number of connections; further clients are sent ``refusal`` and
        closed. ``name`` is the prefix of log events and counters."""
        self._name = name
        self._limit = limit
        self._make_protocol = make_protocol
        self._counters = counters
        self._refusal = refusal
        self._poller = poller
        self._clients = ConnectionLimits[TcpClient](self._drop_for)
        self._line: dict[TcpClient, int] = {}  # those with work to do, and their events
        self._time_slice = time_slice
        self._chores_at = 0.0
        self._listener: socket.socket | None = None
        self._is_accept_paused = False  # until the next chores
        self.tls: ssl.SSLContext | None = None  # for new connections
        self._now = 0.0
        self.due = 0.0  # when the next turn is needed, if nothing arrives

    def __len__(self) -> int:
        """How many are connected."""
        return len(self._clients)

    def listen(self, address: str, port: int | None = None) -> int:
        """Listen, and return the port. ``port`` overrides the one in ``address``; 0 picks a free
        one. OSError if it cannot be bound."""
        self._listener = _listener(address, port)
        self._poller.watch(self._listener.fileno(), READ, self)
        return int(self._listener.getsockname()[1])

    # --- turns ----------------------------------------------------------------------------------

    def turn(self, ready: Mapping[object, int], now: float) -> int:
        """Handle new input and due timers. Return how many of the ready sockets were served."""
        self._now, served, line = now, 0, self._line
        for client, events in ready.items():
            if type(client) is TcpClient and client.port is self:
                served += 1
                line[client] = events
        if line:
            self._time_slice.renew()
            for client in tuple(line):
                self._serve(client, line.pop(client))
                if not line or not self._time_slice.has_time():
                    break
        if self in ready:
            served += 1
            self._accept()
        if now >= self._chores_at:
            self._do_chores(now)
        self.due = 0.0 if line else self._chores_at
        return served

    def _serve(self, client: TcpClient, events: int) -> None:
        if client.is_closed:
            return
        if client.protocol.is_paused:
            client.protocol.resume()
        elif events & client.events & READ and client.protocol.wants_input and not client.read():
            self._drop(client)
        self.flush(client)

    def _do_chores(self, now: float) -> None:
        self._chores_at = now + CHORES_S
        self._clients.drop_slow(now)
        if self._is_accept_paused:
            assert self._listener is not None
            self._is_accept_paused = False
            self._poller.watch(self._listener.fileno(), READ, self)

    # --- connections ----------------------------------------------------------------------------

    def _accept(self) -> None:
        assert self._listener is not None
        for _ in range(ACCEPTS):
            try:
                connection, where = self._listener.accept()
            except BlockingIOError:
                return
            except OSError as error:  # most likely out of file descriptors
                log.warning(f"{self._name}_client_not_accepted", error=str(error))
                self._poller.watch(self._listener.fileno(), 0, None)
                self._is_accept_paused = True
                return
            if len(self._clients) >= self._limit:
                self._counters[f"{self._name}_clients_refused"] += 1
                with contextlib.suppress(OSError):
                    connection.send(self._refusal)
                connection.close()
                continue
            connection.setblocking(False)
            self._open(connection, join(*where[:2]))

    def _open(self, connection: socket.socket, address: str) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if self.tls is not None:
            try:
                connection = self.tls.wrap_socket(
                    connection, server_side=True, do_handshake_on_connect=False
                )
            except OSError:  # it has hung up already
                connection.close()
                return
        client = TcpClient(self, connection, address, self._now)
        client.protocol = self._make_protocol(client)
        self._clients.add(client)
        self._poller.watch(connection.fileno(), client.events, client)

    def flush(self, client: TcpClient) -> None:
        """Send the answers, and decide what to wait for."""
        if client.is_closed:
            return
        if not client.send(self._now):
            self._drop(client)
            return
        if client.is_idle():
            return
        protocol, has_room = client.protocol, not client.protocol.output.is_full
        if protocol.is_finished and not client.unsent_bytes:
            self._drop(client)
            return
        if protocol.is_paused and has_room and not client.unsent:
            self._line.setdefault(client, 0)
            self.due = 0.0
        self._watch(client, has_room and protocol.wants_input)
        self._clients.count_memory(client)

    def _watch(self, client: TcpClient, may_read: bool) -> None:
        wanted = READ * may_read | WRITE * bool(client.unsent_bytes)
        if wanted != client.events:
            client.events = wanted
            self._poller.watch(client.socket.fileno(), wanted, client)

    def _drop_for(self, client: TcpClient, reason: str) -> None:
        self._counters[f"{self._name}_clients_dropped"] += 1
        self._counters[f"{self._name}_clients_dropped_{reason}"] += 1
        log.warning(
            f"{self._name}_client_dropped",
            address=client.address,
            reason=reason,
            held_bytes=client.counted_bytes,
        )
        self._drop(client)

    def _drop(self, client: TcpClient) -> None:
        if client.is_closed:
            return
        client.is_closed = True
        client.protocol.connection_lost()
        self._clients.remove(client)
        self._poller.watch(client.socket.fileno(), 0, None)
        client.socket.close()

    def close(self) -> None:
        for client in self._clients:
            self._drop(client)
        if self._listener is not None:
            self._poller.watch(self._listener.fileno(), 0, None)
            self._listener.close()
            self._listener = None


def _listener(address: str, port: int | None) -> socket.socket:
    family, where = resolve(address)
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(where if port is None else (where[0], port, *where[2:]))
        listener.listen(BACKLOG)
        listener.setblocking(False)
    except OSError:
        listener.close()
        raise
    return listener
