"""A listening socket whose key can be changed.

A bound socket uses a new key only from its next bind on. So the port is released and bound again:
connections are lost, and made again within milliseconds.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket as os_socket
import time
from collections.abc import Iterator
from itertools import islice

import zmq

from tiercluster.addresses import join, resolve, versions

from .sockets import event_and_value

AGAIN_S = 0.002
PATIENCE_S = 0.1  # ZeroMQ releases the port a little later, in its own thread


class Listener:
    """Binds a server socket and changes its CURVE key. Not thread-safe."""

    def __init__(self, socket: zmq.Socket[bytes], address: str) -> None:
        self._socket, self._address = socket, address
        self._place = ""  # the resolved address, once known
        self._endpoint: str | None = None  # while it is bound
        self._is_missed = False

    def bind(self) -> None:
        """Bind the port; zmq.ZMQError if it is not available."""
        self._place = self._place or _place_of(self._address)
        self._socket.ipv6 = self._place.startswith("[")
        self._socket.bind(f"tcp://{self._place}")
        self._endpoint = self._socket.getsockopt_string(zmq.LAST_ENDPOINT)
        self._is_missed = False

    def show(self, public: bytes, secret: bytes) -> None:
        """Use this key pair from now on. Clients must reconnect with the new public key."""
        self._socket.curve_publickey, self._socket.curve_secretkey = public, secret
        if self._endpoint is not None:
            self._socket.unbind(self._endpoint)
            self._endpoint, self._is_missed = None, True
        until = time.monotonic() + PATIENCE_S
        self.mend()
        while self._is_missed and time.monotonic() < until:
            time.sleep(AGAIN_S)
            self.mend()

    def mend(self) -> None:
        """Bind the port if `show` could not; call this now and then."""
        if self._is_missed:
            with contextlib.suppress(zmq.ZMQError):
                self.bind()


def _place_of(address: str) -> str:
    """The address to bind. Names are resolved here, as ZeroMQ would always take the IPv4
    address."""
    if len(versions(address)) == 1:
        return address
    try:
        _, where = resolve(address)
    except OSError as error:
        raise zmq.ZMQError(errno.ENODEV, str(error)) from error
    return join(where[0], where[1])


# --- Connections ----------------------------------------------------------------------------------
# Limits a listening socket's connections through its monitor, and closes individual ones.
#
# ZeroMQ offers neither: it accepts connections until the process has no descriptors left.

_WATCHED = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED


class Places:
    """The descriptors of open connections, oldest first. Up to ``limit`` are served; ``surplus``
    more are accepted, only to be told that the node is full."""

    def __init__(self, limit: int, surplus: int = 0) -> None:
        self._limit, self._surplus = limit, surplus
        self._open: dict[int, None] = {}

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

    def without_room(self) -> frozenset[int]:
        """The connections that are over the limit until others close."""
        return frozenset(self._beyond())

    def _beyond(self) -> tuple[int, ...]:
        return tuple(islice(self._open, self._limit, None))


class Connections:
    """The connections of one socket; for its owning thread only. ``hung_up`` counts the connections
    closed by this object; ``without_room`` has the descriptors of those over the limit."""

    def __init__(self, socket: zmq.Socket[bytes], places: Places) -> None:
        """Call this before the socket is bound."""
        self._places = places
        self.hung_up = 0
        self.without_room: frozenset[int] = frozenset()
        name = f"inproc://connections-{os.urandom(8).hex()}"
        socket.monitor(name, _WATCHED)
        self.monitor: zmq.Socket[bytes] = socket.context.socket(zmq.PAIR)
        self.monitor.linger = 0
        self.monitor.rcvhwm = 0  # a full monitor would block the thread that serves all sockets
        self.monitor.connect(name)

    def __len__(self) -> int:
        return len(self._places)

    def __iter__(self) -> Iterator[int]:
        return iter(self._places)

    def read_monitor(self) -> None:
        """Record opened and closed connections, and close the excess ones."""
        while True:
            try:
                event, fd = event_and_value(self.monitor.recv_multipart(zmq.NOBLOCK))
            except zmq.Again:
                break
            if event != zmq.EVENT_ACCEPTED:
                self._places.gone(fd)
                continue
            for surplus in self._places.accepted(fd):
                self._places.gone(surplus)
                self.hung_up += 1
                shut(surplus)
        self.without_room = self._places.without_room()

    def close(self) -> None:
        self.monitor.close(0)


def shut(fd: int) -> None:
    """Close a connection. ZeroMQ cannot do it, so the system shuts it down, and ZeroMQ's thread
    sees the end of the stream. The descriptor may belong to a newer connection by now, whose peer
    then connects again."""
    with contextlib.suppress(OSError, ValueError):  # it may be closed already, or unknown (-1)
        connection = os_socket.socket(fileno=fd)
        try:
            connection.shutdown(os_socket.SHUT_RDWR)
        finally:
            connection.detach()  # ZeroMQ closes the descriptor


def hang_up(frame: zmq.Frame) -> None:
    """Close the connection that this frame came from."""
    shut(source_of(frame))


def source_of(frame: zmq.Frame) -> int:
    """The descriptor of the connection that this frame came from; -1 if there is none."""
    try:
        return int(frame.get(zmq.SRCFD))
    except zmq.ZMQError:
        return -1
