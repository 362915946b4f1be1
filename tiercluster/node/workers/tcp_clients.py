"""Plain TCP connections: accepting, reading, writing, and limits.

They are driven by the poller of the shard's loop. Each connection's `Speaker` implements its
protocol.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Protocol

import structlog

from tiercluster.addresses import join, resolve

from .poller import READ, WRITE, Poller

BACKLOG = 512
ACCEPTS = 16  # connections accepted in one turn
READ_BYTES = 127 * 1024  # of one client in one turn; glibc would map a buffer of 128 KiB
MAX_UNSENT_BYTES = 2**20  # of answers; above it, nothing more is read from the client
MAX_HELD_BYTES = 256 * 2**20  # of incomplete requests and unsent answers, of all clients together
FAIR_BYTES = 2**20  # a client that holds less is never dropped for the others
SLOW_S = 30.0  # time for a client to read an answer, or to authenticate
CHORES_S = 1.0
_WAITS = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

log = structlog.get_logger("tiercluster.clients")


class Speaker(Protocol):
    """The node's side of one connection."""

    @property
    def held_bytes(self) -> int:
        """The bytes buffered for an incomplete request."""

    @property
    def is_idle(self) -> bool:
        """More may be read."""

    @property
    def is_cut(self) -> bool:
        """There is more to do once the output is taken; `go` does it."""

    @property
    def is_over(self) -> bool:
        """Hang up when everything is sent."""

    @property
    def is_known(self) -> bool:
        """The client has identified itself, so it may stay idle."""

    def hear(self, data: bytes) -> None:
        """Begin the requests that are complete now."""

    def take_output(self) -> bytes:
        """The answers that can be sent."""

    def go(self) -> None: ...

    def hung_up(self) -> None: ...


class TcpClient:
    """``events``: the events polled for; ``held``: the bytes buffered for the client at the last
    count; ``moved_at``: when it connected or, once authenticated, last accepted output."""

    __slots__ = ("address", "events", "held", "home", "is_gone", "moved_at", "socket", "speaker",
                 "unsent")  # fmt: skip

    speaker: Speaker

    def __init__(
        self, home: TcpClients, connection: socket.socket, address: str, now: float
    ) -> None:
        self.home = home
        self.socket = connection
        self.address = address
        self.unsent = bytearray()
        self.events = READ
        self.held = 0
        self.moved_at = now
        self.is_gone = False

    @property
    def is_calm(self) -> bool:
        """Nothing is buffered for the client, and its socket is polled for input."""
        speaker = self.speaker
        return (
            not self.unsent
            and not self.held
            and self.events == READ
            and speaker.is_idle
            and not speaker.held_bytes
        )

    def read(self) -> bool:
        """Begin the requests that have arrived; False: the client has hung up."""
        try:
            data = self.socket.recv(READ_BYTES)
        except _WAITS:
            return True
        except OSError:
            return False
        if data:
            self.speaker.hear(data)
        return bool(data)

    def send(self, now: float) -> bool:
        """Send as much output as the socket accepts; False if the client has hung up."""
        unsent = self.unsent
        output: bytes | bytearray = self.speaker.take_output()
        if unsent:
            unsent += output
            output = unsent
        if not output:
            return True
        try:
            sent = self.socket.send(output)
        except _WAITS:
            sent = 0
        except OSError:
            return False
        if output is unsent:
            del unsent[:sent]
        elif sent < len(output):
            unsent += output[sent:]
        if sent and self.speaker.is_known:
            self.moved_at = now
        return True


class TcpClients:
    """``greet`` makes the speaker for a new connection."""

    def __init__(
        self, name: str, poller: Poller, limit: int, greet: Callable[[TcpClient], Speaker],
        counters: Counter[str], full: bytes = b"",
    ) -> None:  # fmt: skip
        """``limit``: the maximum number of connections; further clients are sent ``full`` and
        closed. ``name`` is the prefix of log events and counters."""
        self._name = name
        self._limit = limit
        self._greet = greet
        self._counters = counters
        self._full = full
        self._poller = poller
        self._clients: dict[TcpClient, None] = {}
        self._again: set[TcpClient] = set()  # with more to do, though nothing has arrived
        self._held = 0
        self._chores_at = 0.0
        self._listener: socket.socket | None = None
        self._is_crowded = False  # accepting is paused until the next _do_chores
        self.tls: ssl.SSLContext | None = None  # for new connections
        self.now = 0.0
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
        self.now, served = now, 0
        if now >= self.due:
            self._go_on()
        for client, events in ready.items():
            if type(client) is TcpClient and client.home is self:
                served += 1
                if events & READ and not client.is_gone and not client.read():
                    self._drop(client)
                else:
                    self.flush(client)
        if self in ready:
            served += 1
            self._accept()
        if now >= self._chores_at:
            self._do_chores(now)
        return served

    def _go_on(self) -> None:
        again, self._again, self.due = self._again, set(), self._chores_at
        for client in again:
            if not client.is_gone:
                client.speaker.go()
                self.flush(client)

    def _do_chores(self, now: float) -> None:
        self._chores_at = now + CHORES_S
        self.due = 0.0 if self._again else self._chores_at
        self._drop_slow(now)
        if self._is_crowded:
            assert self._listener is not None
            self._is_crowded = False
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
                self._is_crowded = True
                return
            if len(self._clients) >= self._limit:
                with contextlib.suppress(OSError):
                    connection.send(self._full)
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
        client = TcpClient(self, connection, address, self.now)
        client.speaker = self._greet(client)
        self._clients[client] = None
        self._poller.watch(connection.fileno(), client.events, client)

    def flush(self, client: TcpClient) -> None:
        """Send the answers, and decide what to wait for."""
        if client.is_gone:
            return
        if not client.send(self.now):
            self._drop(client)
            return
        if client.is_calm:
            return
        speaker, may_read = client.speaker, len(client.unsent) <= MAX_UNSENT_BYTES
        if speaker.is_over and not client.unsent:
            self._drop(client)
            return
        if speaker.is_cut and may_read:
            self._again.add(client)
            self.due = 0.0
        self._watch(client, may_read and speaker.is_idle)
        self._weigh(client)

    def _watch(self, client: TcpClient, may_read: bool) -> None:
        wanted = READ * may_read | WRITE * bool(client.unsent)
        if wanted != client.events:
            client.events = wanted
            self._poller.watch(client.socket.fileno(), wanted, client)

    def _weigh(self, client: TcpClient) -> None:
        """Drop a client with large buffers if the total of all clients is over the limit."""
        held = client.speaker.held_bytes + len(client.unsent)
        self._held += held - client.held
        client.held = held
        if self._held > MAX_HELD_BYTES and held > FAIR_BYTES:
            self._drop_for(client, held_bytes=held)

    def _drop_slow(self, now: float) -> None:
        """Drop clients that do not read their answers or do not authenticate."""
        for client in tuple(self._clients):
            is_known = client.speaker.is_known
            if now > client.moved_at + SLOW_S and (client.unsent or not is_known):
                self._drop_for(client, known=is_known, unsent_bytes=len(client.unsent))

    def _drop_for(self, client: TcpClient, **reason: object) -> None:
        self._counters[f"{self._name}_clients_dropped"] += 1
        log.warning(f"{self._name}_client_dropped", address=client.address, **reason)
        self._drop(client)

    def _drop(self, client: TcpClient) -> None:
        """Hang up. Requests in progress still run to completion."""
        if client.is_gone:
            return
        client.is_gone = True
        client.speaker.hung_up()
        del self._clients[client]
        self._held -= client.held
        self._poller.watch(client.socket.fileno(), 0, None)
        client.socket.close()

    def close(self) -> None:
        for client in tuple(self._clients):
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
