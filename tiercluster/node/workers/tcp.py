"""Plain TCP connections: accepting, reading, writing, and limits.

They are driven by the poller of the shard's loop. Each connection's `Speaker` implements its
protocol. The connections with work to do wait in one line, and a turn serves as many as TURN_S
allows.
"""

from __future__ import annotations

import contextlib
import select
import socket
import ssl
import time
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import structlog
import zmq

from tiercluster.addresses import join, resolve
from tiercluster.cluster.net.sockets import Socket, is_readable
from tiercluster.node.output import Output

BACKLOG = 512
ACCEPTS = 16  # connections accepted in one turn
READ_BYTES = 127 * 1024  # of one client in one turn; glibc would map a buffer of 128 KiB
TURN_S = 0.004  # after this much of a turn, the port begins no more work
MAX_HELD_BYTES = 256 * 2**20  # of requests, batches and unsent answers, of all clients together
FAIR_BYTES = 2**18  # a client that holds less is never dropped for the others
SLOW_S = 30.0  # time for a client to read an answer, or to authenticate
CHORES_S = 1.0
_WAITS = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

log = structlog.get_logger("tiercluster.clients")


class Speaker(Protocol):
    """The node's side of one connection."""

    output: Output

    @property
    def held_bytes(self) -> int:
        """The memory taken by requests and unfinished answers."""

    @property
    def is_idle(self) -> bool:
        """More may be read."""

    @property
    def is_cut(self) -> bool:
        """There is more to do once there is time, and room in the output; `go` does it."""

    @property
    def is_over(self) -> bool:
        """Hang up when everything is sent."""

    @property
    def is_known(self) -> bool:
        """The client has identified itself, so it may stay idle."""

    def hear(self, data: bytes) -> None:
        """Begin the requests that are complete now."""

    def hear_end(self) -> None:
        """The client will send no more."""

    def take_output(self) -> bytes:
        """The next bytes of the output."""

    def go(self) -> None: ...

    def hung_up(self) -> None: ...


class TcpClient:
    """``events``: the events polled for; ``held``: the bytes buffered for the client at the last
    count; ``moved_at``: when it connected or, once authenticated, last accepted output."""

    __slots__ = (
        "address",
        "events",
        "held",
        "home",
        "is_gone",
        "moved_at",
        "socket",
        "speaker",
        "unsent",
    )

    speaker: Speaker

    def __init__(
        self, home: TcpClients, connection: socket.socket, address: str, now: float
    ) -> None:
        self.home = home
        self.socket = connection
        self.address = address
        self.unsent: bytes | memoryview = b""  # taken from the output
        self.events = READ
        self.held = 0
        self.moved_at = now
        self.is_gone = False

    @property
    def unsent_bytes(self) -> int:
        return len(self.unsent) + self.speaker.output.size_bytes

    def is_calm(self) -> bool:
        """Nothing is buffered for the client, and its socket is polled for input."""
        speaker = self.speaker
        is_holding = self.held or self.unsent or speaker.output.size_bytes or speaker.held_bytes
        return not is_holding and self.events == READ and speaker.is_idle

    def read(self) -> bool:
        """Begin the requests that have arrived; False: the connection is broken."""
        try:
            data = self.socket.recv(READ_BYTES)
        except _WAITS:
            return True
        except OSError:
            return False
        if data:
            self.speaker.hear(data)
        else:
            self.speaker.hear_end()
        return True

    def send(self, now: float) -> bool:
        """Send the next part of the output; False if the client has hung up."""
        output = self.unsent or self.speaker.take_output()
        if not output:
            return True
        try:
            sent = self.socket.send(output)
        except _WAITS:
            sent = 0
        except OSError:
            return False
        self.unsent = memoryview(output)[sent:] if sent < len(output) else b""
        if sent and self.speaker.is_known:
            self.moved_at = now
        return True


class TcpClients:
    """``greet`` makes the speaker for a new connection."""

    def __init__(
        self,
        name: str,
        poller: Poller,
        limit: int,
        greet: Callable[[TcpClient], Speaker],
        counters: Counter[str],
        full: bytes = b"",
    ) -> None:
        """``limit``: the maximum number of connections; further clients are sent ``full`` and
        closed. ``name`` is the prefix of log events and counters."""
        self._name = name
        self._limit = limit
        self._greet = greet
        self._counters = counters
        self._full = full
        self._poller = poller
        self._clients: dict[TcpClient, None] = {}
        self._line: dict[TcpClient, int] = {}  # those with work to do, and their events
        self._until = 0.0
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
        self.now, served, line = now, 0, self._line
        for client, events in ready.items():
            if type(client) is TcpClient and client.home is self:
                served += 1
                line[client] = events
        if line:
            self.renew_time()
            for client in tuple(line):
                self._serve(client, line.pop(client))
                if not line or not self.has_time():
                    break
        if self in ready:
            served += 1
            self._accept()
        if now >= self._chores_at:
            self._do_chores(now)
        self.due = 0.0 if line else self._chores_at
        return served

    def renew_time(self) -> None:
        self._until = time.monotonic() + TURN_S

    def has_time(self) -> bool:
        """Whether more work may begin in this turn."""
        return time.monotonic() < self._until

    def _serve(self, client: TcpClient, events: int) -> None:
        if client.is_gone:
            return
        if client.speaker.is_cut:
            client.speaker.go()
        elif events & client.events & READ and client.speaker.is_idle and not client.read():
            self._drop(client)
        self.flush(client)

    def _do_chores(self, now: float) -> None:
        self._chores_at = now + CHORES_S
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
                self._counters[f"{self._name}_clients_refused"] += 1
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
        if client.is_calm():
            return
        speaker, has_room = client.speaker, not client.speaker.output.is_full
        if speaker.is_over and not client.unsent_bytes:
            self._drop(client)
            return
        if speaker.is_cut and has_room and not client.unsent:
            self._line.setdefault(client, 0)
            self.due = 0.0
        self._watch(client, has_room and speaker.is_idle)
        self._weigh(client)

    def _watch(self, client: TcpClient, may_read: bool) -> None:
        wanted = READ * may_read | WRITE * bool(client.unsent_bytes)
        if wanted != client.events:
            client.events = wanted
            self._poller.watch(client.socket.fileno(), wanted, client)

    def _weigh(self, client: TcpClient) -> None:
        """While all clients together hold too much, drop the one that holds most; first those
        that have not identified themselves."""
        held = client.speaker.held_bytes + client.unsent_bytes
        self._held += held - client.held
        client.held = held
        while self._held > MAX_HELD_BYTES and client.held > FAIR_BYTES and not client.is_gone:
            large = (other for other in self._clients if other.held > FAIR_BYTES)
            worst = max(large, key=lambda other: (not other.speaker.is_known, other.held))
            self._drop_for(worst, "memory")

    def _drop_slow(self, now: float) -> None:
        """Drop clients that do not read their answers or do not authenticate."""
        for client in tuple(self._clients):
            if not client.unsent_bytes and client.speaker.is_known:
                client.moved_at = now
            elif now > client.moved_at + SLOW_S:
                self._drop_for(client, "not_reading" if client.speaker.is_known else "unknown")

    def _drop_for(self, client: TcpClient, reason: str) -> None:
        self._counters[f"{self._name}_clients_dropped"] += 1
        self._counters[f"{self._name}_clients_dropped_{reason}"] += 1
        log.warning(
            f"{self._name}_client_dropped",
            address=client.address,
            reason=reason,
            held_bytes=client.held,
        )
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
        # The client and its speaker may refer to each other, so do not wait for the collector.
        client.unsent, client.speaker.output = b"", Output()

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


# --- Poller ---------------------------------------------------------------------------------------
# The poller of the shard's loop: ZeroMQ sockets, descriptors, and plain TCP clients.
#
# ZeroMQ's own poller checks each socket twice per turn, which takes a dozen system calls. A ZeroMQ
# socket's descriptor only signals messages that arrive after the socket was last used. So this
# poller checks only the sockets used since the last wait: a turn costs the same with a hundred
# members as with three.

READ, WRITE = int(zmq.POLLIN), int(zmq.POLLOUT)
_MASKS = {READ: select.POLLIN, WRITE: select.POLLOUT, READ | WRITE: select.POLLIN | select.POLLOUT}
_EVENTS = {mask: events for events, mask in _MASKS.items()}


class Poller(zmq.Poller):
    """After using a ZeroMQ socket that was not ready in this turn, add it to ``used``, or set
    ``has_used_zmq`` to have all checked. Otherwise an answer may wait until the next timer. A
    socket that was just found unreadable may be removed from ``used``."""

    def __init__(self) -> None:
        super().__init__()
        # Not `selectors`, which would double the cost of a wait. macOS has no epoll.
        has_epoll = hasattr(select, "epoll")
        self._poll: Any = select.epoll() if has_epoll else select.poll()
        self._second = 1 if has_epoll else 1000  # in the unit of its timeout
        self._watched: dict[int, tuple[object, int]] = {}  # by descriptor: data and events
        self._of_zmq: dict[Socket, int] = {}
        self.used: set[Socket] = set()
        self.has_used_zmq = True

    def register(self, socket: object, flags: int = zmq.POLLIN) -> None:
        """Watch a ZeroMQ socket or a descriptor, or change what it is watched for."""
        if isinstance(socket, zmq.Socket):
            descriptor = self._of_zmq[socket] = socket.fileno()
            self.used.add(socket)
        else:
            descriptor = socket if isinstance(socket, int) else socket.fileno()  # type: ignore[attr-defined]
            socket = descriptor
        self.watch(descriptor, int(flags), socket)

    def unregister(self, socket: object) -> None:
        descriptor = self._of_zmq.pop(socket) if isinstance(socket, zmq.Socket) else socket
        self.watch(descriptor, 0, None)  # type: ignore[arg-type]

    def watch(self, descriptor: int, events: int, data: object) -> None:
        """Watch a descriptor for these events; 0 stops watching it."""
        if events:
            change = self._poll.modify if descriptor in self._watched else self._poll.register
            change(descriptor, _MASKS[events])
            self._watched[descriptor] = data, events
        elif self._watched.pop(descriptor, None) is not None:
            with contextlib.suppress(OSError):  # it is closed already
                self._poll.unregister(descriptor)

    def wait(self, seconds: float) -> dict[Any, int]:
        """The ready sources and their events: ZeroMQ sockets, descriptors, and the ``data`` of
        everything else. Empty on a timeout. A ZeroMQ socket is also ready if only its state has
        changed: reading it tells, and costs less than asking first."""
        ready: dict[Any, int] = {}
        of_zmq, used = self._of_zmq, self.used
        if used or self.has_used_zmq:
            for one in of_zmq if self.has_used_zmq else used:
                if one in of_zmq and is_readable(one):
                    ready[one] = READ
            used.clear()
            used.update(ready)
            self.has_used_zmq = False
        timeout = 0 if ready or seconds < 0 else seconds * self._second
        for descriptor, mask in self._poll.poll(timeout):
            data, wanted = self._watched[descriptor]
            ready[data] = _EVENTS.get(mask, wanted)  # an error ends whatever was waited for
            if data in of_zmq:
                used.add(data)
        return ready

    def close(self) -> None:
        self._watched.clear()
        if hasattr(self._poll, "close"):
            self._poll.close()
