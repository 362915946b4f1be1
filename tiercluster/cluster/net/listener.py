"""Binds a node's ZeroMQ socket to its port, changes its key, and tracks its connections.

ZeroMQ accepts connections until the process has no descriptors left, and cannot close a single one.
So they are counted through the socket's monitor, and closed by the system.
"""

from __future__ import annotations

import contextlib
import errno
import socket as os_socket
import time
from collections.abc import Container, Iterator
from enum import Enum, auto
from itertools import islice

import zmq

from tiercluster.common.addresses import join, resolve, versions
from tiercluster.common.clock import monotonic
from tiercluster.platforms.socket_owners import is_from_own_user

from .sockets import Socket, attach_monitor, is_readable, monitor_events

REBIND_PAUSE_S = 0.002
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
        self._resolved_address: str | None = None
        self._endpoint: str | None = None  # while it is bound
        self._must_rebind = False

    def bind(self) -> None:
        """Bind the port; zmq.ZMQError if it is not available."""
        if self._resolved_address is None:
            self._resolved_address = _resolve_for_binding(self._address)

        self._socket.ipv6 = self._resolved_address.startswith("[")
        self._socket.bind(f"tcp://{self._resolved_address}")
        self._endpoint = self._socket.getsockopt_string(zmq.LAST_ENDPOINT)
        self._must_rebind = False

    def rotate_key(self, public: bytes, secret: bytes) -> None:
        """Use this key pair from now on. Clients must reconnect with the new public key."""
        self._socket.curve_publickey = public
        self._socket.curve_secretkey = secret
        if self._endpoint is not None:
            self._socket.unbind(self._endpoint)
            self._endpoint = None
            self._must_rebind = True

        # The new key takes effect when the port is bound again. ZeroMQ releases the port in its
        # own thread, so the first attempts may fail.
        deadline = monotonic() + REBIND_S
        self.rebind_if_needed()
        while self._must_rebind and monotonic() < deadline:
            time.sleep(REBIND_PAUSE_S)
            self.rebind_if_needed()

    def rebind_if_needed(self) -> None:
        """Bind the port again if that has failed in `rotate_key`. Call this periodically."""
        if self._must_rebind:
            with contextlib.suppress(zmq.ZMQError):
                self.bind()


def _resolve_for_binding(address: str) -> str:
    """Resolve the address to bind, because ZeroMQ would always pick a name's IPv4 address."""
    if len(versions(address)) == 1:  # there is no choice between IPv4 and IPv6
        return address

    try:
        _, socket_address = resolve(address)
    except OSError as error:
        raise zmq.ZMQError(errno.ENODEV, str(error)) from error
    host, port = socket_address[:2]
    return join(host, port)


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

    def add(self, fd: int) -> tuple[int, ...]:
        """Add a connection, and return the connections to close: the oldest ones over the limit."""
        self.discard(fd)  # the descriptor may have belonged to an earlier connection
        self._open[fd] = None

        excess_count = max(0, len(self._open) - self._limit - self._surplus)
        return self._over_limit()[:excess_count]

    def discard(self, fd: int) -> None:
        self._open.pop(fd, None)
        self.keys.pop(fd, None)

    def hand_over(self, old: int, new: int) -> None:
        """Give the connection ``new`` the rank of ``old`` in arrival order, and forget ``old``.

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
        return frozenset(self._over_limit())

    def _over_limit(self) -> tuple[int, ...]:
        return tuple(islice(self._open, self._limit, None))


class Author(Enum):
    """Who has sent a message to a port that serves only this process's user."""

    OWN_USER = auto()
    OTHER_USER = auto()
    UNKNOWN = auto()  # Hang up: a client of our own user connects again, and is then recognized.


class Authors:
    """Remembers whose connection each descriptor of a private port is.

    A message names only the descriptor on which it arrived, and descriptors are reused:

    1. Another user sends a request and hangs up. The request waits in ZeroMQ's queue.
    2. Our own user connects, and gets the same descriptor.
    3. The request is read, and seems to come from our own user.

    So once a connection that was not our user's has ended, its descriptor stays in doubt until the
    queue has been empty.
    """

    def __init__(self) -> None:
        self._by_descriptor: dict[int, Author] = {}  # of its latest connection, open or not
        self.in_doubt: set[int] = set()

    def of(self, fd: int) -> Author:
        if fd in self.in_doubt:
            return Author.UNKNOWN
        return self._by_descriptor.get(fd, Author.UNKNOWN)

    def opened(self, fd: int) -> None:
        self._by_descriptor[fd] = Author.UNKNOWN

    def identified(self, fd: int, *, is_own_user: bool) -> None:
        self._by_descriptor[fd] = Author.OWN_USER if is_own_user else Author.OTHER_USER

    def closed(self, fd: int) -> None:
        if self._by_descriptor.get(fd) is not Author.OWN_USER:
            self.in_doubt.add(fd)


class Connections:
    """Tracks and limits the connections of one socket. Only the socket's thread may use it.

    Attributes:
        keys: The peer's public key by descriptor. The socket's owner fills it in as it reads
            messages.
        hung_up: The number of connections that were closed to enforce the limit.
        without_room: The descriptors of the connections over the limit.
        has_unreported_events: `author_of` has read the monitor, so that no poller will report it.
    """

    def __init__(self, socket: Socket, table: ConnectionTable, *, is_private: bool = False) -> None:
        """Attach a monitor to the socket, which must not be bound yet.

        With ``is_private``, the user behind each connection is looked up, for `author_of`.
        """
        self._socket = socket
        self._authors = Authors() if is_private else None
        self._table = table
        self.keys = table.keys
        self.hung_up = 0
        self.has_unreported_events = False
        self.without_room: frozenset[int] = frozenset()
        self.monitor: Socket = socket.context.socket(zmq.PAIR)
        attach_monitor(socket, self.monitor, _WATCHED)

    def __len__(self) -> int:
        return len(self._table)

    def __iter__(self) -> Iterator[int]:
        return iter(self._table)

    def read_monitor(self) -> None:
        """Record opened and closed connections, and close the excess ones."""
        self.has_unreported_events = False

        # On a private port, we look up which system user has opened each connection. There is a
        # race:
        # 1. We read the event that a connection was opened on some descriptor.
        # 2. That connection is closed, and another user's connection gets the same descriptor.
        # 3. Our lookup finds the second user.
        # ZeroMQ reports step 2 before it closes the descriptor. So a lookup is trusted only if no
        # later event concerns its descriptor.
        pending_lookups: dict[int, bool | None] = {}  # whether it is our own user; None if unknown
        for event, fd in monitor_events(self.monitor):
            pending_lookups.pop(fd, None)
            if event == zmq.EVENT_CLOSED:
                # The port was released (`Listener.rotate_key`). That ends all its connections, and
                # the monitor reports none of them.
                self._table.clear()
            elif event == zmq.EVENT_DISCONNECTED:
                self._table.discard(fd)
                if self._authors is not None:
                    self._authors.closed(fd)
            else:  # A connection was accepted.
                self._add(fd)
                if self._authors is not None:
                    self._authors.opened(fd)
                    pending_lookups[fd] = self._is_from_own_user(fd)

        self.without_room = self._table.without_room()

        # All events have been read, so the remaining lookups are valid.
        if self._authors is not None:
            for fd, is_own_user in pending_lookups.items():
                if is_own_user is not None:
                    self._authors.identified(fd, is_own_user=is_own_user)

    def _add(self, fd: int) -> None:
        """Record a new connection, and close others if that is needed to enforce the limit."""
        for excess_fd in self._table.add(fd):
            self._table.discard(excess_fd)
            self.hung_up += 1
            self.shut(excess_fd)

    def _is_from_own_user(self, fd: int) -> bool | None:
        with self._borrowed(fd) as connection:
            return None if connection is None else is_from_own_user(connection)

    def author_of(self, fd: int) -> Author:
        """Return who has sent the message that was just received on this descriptor."""
        assert self._authors is not None
        if is_readable(self.monitor):  # The message's connection may be new.
            self.read_monitor()
            self.has_unreported_events = True
        return self._authors.of(fd)

    def end_doubts(self) -> None:
        """Trust descriptors again if no message of their earlier connections can be left.

        Call this when no received message is waiting for `author_of`. It uses the socket.
        """
        if self._authors is None or not self._authors.in_doubt:
            return

        # Until ZeroMQ has closed a descriptor, it may still deliver that connection's messages.
        finished = {fd for fd in self._authors.in_doubt if fd in self._table or self._is_closed(fd)}
        if not is_readable(self._socket):
            self._authors.in_doubt -= finished

    def _is_closed(self, fd: int) -> bool:
        with self._borrowed(fd) as connection:
            return connection is None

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
        with self._borrowed(fd) as connection, contextlib.suppress(OSError):
            if connection is not None:
                connection.getpeername()  # raises for the listening socket, which must stay open
                connection.shutdown(os_socket.SHUT_RDWR)

    @contextlib.contextmanager
    def _borrowed(self, fd: int) -> Iterator[os_socket.socket | None]:
        """Yield ZeroMQ's descriptor as a socket, or None unless it is a socket on this port."""
        _, _, our_port = self._socket.getsockopt_string(zmq.LAST_ENDPOINT).rpartition(":")
        with contextlib.ExitStack() as cleanup:
            found = None
            with contextlib.suppress(OSError, ValueError):  # it may be closed, or unknown (-1)
                connection = os_socket.socket(fileno=fd)
                cleanup.callback(connection.detach)  # ZeroMQ closes the descriptor
                address = connection.getsockname()
                if isinstance(address, tuple) and str(address[1]) == our_port:
                    found = connection
            yield found

    def close(self) -> None:
        self.monitor.close(0)


def source_of(frame: zmq.Frame) -> int:
    """Return the descriptor of the connection that delivered the frame; -1 if there is none."""
    try:
        return int(frame.get(zmq.SRCFD))
    except zmq.ZMQError:
        return -1
