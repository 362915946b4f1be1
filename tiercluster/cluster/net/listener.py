"""The server's side of a ZeroMQ socket: its port and key, and a limit on its connections.

ZeroMQ accepts connections until the process has no descriptors left, and cannot close a single one.
So they are counted through the socket's monitor, and closed by the system.
"""

from __future__ import annotations

import contextlib
import errno
import socket as os_socket
import time
from collections.abc import Container, Iterator
from itertools import islice

import zmq

from tiercluster.common.addresses import join, resolve, versions
from tiercluster.common.clock import monotonic

from .sockets import Socket, attach_monitor, monitor_events

AGAIN_S = 0.002
REBIND_S = 0.1  # ZeroMQ releases the port a little later, in its own thread
_WATCHED = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED


class Listener:
    """A server socket's bound port and its replaceable CURVE key. Not thread-safe.

    A bound socket uses a new key only from its next bind on. So the port is released and bound
    again: connections are lost, and made again within tenths of a second.
    """

    def __init__(self, socket: Socket, address: str) -> None:
        self._socket = socket
        self._address = address
        self._resolved = ""  # the resolved address, once known
        self._endpoint: str | None = None  # while it is bound
        self._must_rebind = False

    def bind(self) -> None:
        """Bind the port; zmq.ZMQError if it is not available."""
        self._resolved = self._resolved or _resolved(self._address)
        self._socket.ipv6 = self._resolved.startswith("[")
        self._socket.bind(f"tcp://{self._resolved}")
        self._endpoint = self._socket.getsockopt_string(zmq.LAST_ENDPOINT)
        self._must_rebind = False

    def show(self, public: bytes, secret: bytes) -> None:
        """Use this key pair from now on. Clients must reconnect with the new public key."""
        self._socket.curve_publickey = public
        self._socket.curve_secretkey = secret
        if self._endpoint is not None:
            self._socket.unbind(self._endpoint)
            self._endpoint = None
            self._must_rebind = True
        until = monotonic() + REBIND_S
        self.mend()
        while self._must_rebind and monotonic() < until:
            time.sleep(AGAIN_S)
            self.mend()

    def mend(self) -> None:
        """Bind the port again if that failed after a key change (`show`). Call it periodically."""
        if self._must_rebind:
            with contextlib.suppress(zmq.ZMQError):
                self.bind()


def _resolved(address: str) -> str:
    """Resolve the address to bind, because ZeroMQ would always pick a name's IPv4 address."""
    if len(versions(address)) == 1:
        return address
    try:
        _, where = resolve(address)
    except OSError as error:
        raise zmq.ZMQError(errno.ENODEV, str(error)) from error
    return join(where[0], where[1])


class ConnectionTable:
    """The descriptors of a socket's open connections, oldest first, with a limit on their number.

    Up to ``limit`` connections are served. ``surplus`` more are accepted, only to be told that the
    node is full.

    Attributes:
        keys: The peer's public key by descriptor, known once the peer has sent a message.
    """

    def __init__(self, limit: int, surplus: int = 0) -> None:
        self._limit = limit
        self._surplus = surplus
        self._open: dict[int, None] = {}
        self.keys: dict[int, bytes] = {}

    def __len__(self) -> int:
        return len(self._open)

    def __iter__(self) -> Iterator[int]:
        return iter(self._open)

    def accepted(self, fd: int) -> tuple[int, ...]:
        """Add a connection. Returns the connections to close: the oldest ones over the limit."""
        self.gone(fd)
        self._open[fd] = None
        return self._beyond()[: max(0, len(self._open) - self._limit - self._surplus)]

    def gone(self, fd: int) -> None:
        self._open.pop(fd, None)
        self.keys.pop(fd, None)

    def hand_over(self, old: int, new: int) -> None:
        """Give the connection ``new`` the place of ``old`` in arrival order, and forget ``old``.

        Both are file descriptors. Only the first ``limit`` connections in that order are served.
        """
        del self._open[new]
        self._open = {new if fd == old else fd: None for fd in self._open}
        self.keys.pop(old, None)

    def clear(self) -> None:
        self._open.clear()
        self.keys.clear()

    def without_room(self) -> frozenset[int]:
        """Return the connections that are over the limit, and not served until others close."""
        return frozenset(self._beyond())

    def _beyond(self) -> tuple[int, ...]:
        return tuple(islice(self._open, self._limit, None))


class Connections:
    """Tracks and limits the connections of one socket. Only the socket's thread may use it.

    Attributes:
        keys: The peer's public key by descriptor. The socket's owner fills it in as it reads
            messages.
        hung_up: The number of connections that were closed to enforce the limit.
        without_room: The descriptors of the connections over the limit.
    """

    def __init__(self, socket: Socket, table: ConnectionTable) -> None:
        """Attach a monitor to the socket, which must not be bound yet."""
        self._socket = socket
        self._table = table
        self.keys = table.keys
        self.hung_up = 0
        self.without_room: frozenset[int] = frozenset()
        self.monitor: Socket = socket.context.socket(zmq.PAIR)
        attach_monitor(socket, self.monitor, _WATCHED)

    def __len__(self) -> int:
        return len(self._table)

    def __iter__(self) -> Iterator[int]:
        return iter(self._table)

    def read_monitor(self) -> None:
        """Record opened and closed connections, and close the excess ones."""
        for event, fd in monitor_events(self.monitor):
            if event == zmq.EVENT_CLOSED:
                # The port was released (`Listener.show`). That ends all its connections, and the
                # monitor reports none of them.
                self._table.clear()
            elif event == zmq.EVENT_DISCONNECTED:
                self._table.gone(fd)
            else:
                for surplus in self._table.accepted(fd):
                    self._table.gone(surplus)
                    self.hung_up += 1
                    self.shut(surplus)
        self.without_room = self._table.without_room()

    def keep_only(self, keys: Container[bytes]) -> None:
        """Close all connections that are not known to use one of these public keys.

        That includes connections that have sent nothing yet. Their peers reconnect if they are
        still authorized.
        """
        self.read_monitor()
        for fd in self._table:
            if self.keys.get(fd, b"") not in keys:
                self.shut(fd)

    def displace(self, old: int, new: int) -> None:
        """Close the connection ``old``, so that ``new``, which was over the limit, is served."""
        self._table.hand_over(old, new)
        self.without_room = self._table.without_room()
        self.hung_up += 1
        self.shut(old)

    def shut(self, fd: int) -> None:
        """Close the connection with this descriptor.

        ZeroMQ cannot close a single connection, so the kernel shuts it down, and ZeroMQ's thread
        sees the end of the stream.

        The descriptor may have been reused by now. Anything but a connection to this port is left
        alone; the peer of a newer connection to this port connects again.
        """
        port = self._socket.getsockopt_string(zmq.LAST_ENDPOINT).rpartition(":")[2]
        with contextlib.suppress(OSError, ValueError):  # it may be closed already, or unknown (-1)
            connection = os_socket.socket(fileno=fd)
            try:
                is_tcp = isinstance(connection.getpeername(), tuple)
                if is_tcp and str(connection.getsockname()[1]) == port:
                    connection.shutdown(os_socket.SHUT_RDWR)
            finally:
                connection.detach()  # ZeroMQ closes the descriptor

    def close(self) -> None:
        self.monitor.close(0)


def source_of(frame: zmq.Frame) -> int:
    """Return the descriptor of the connection that delivered the frame; -1 if there is none."""
    try:
        return int(frame.get(zmq.SRCFD))
    except zmq.ZMQError:
        return -1
