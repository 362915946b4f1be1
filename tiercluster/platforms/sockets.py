"""Socket helpers for sends and receives that neither block nor raise SIGPIPE, on every system.

Every system obeys AT_ONCE in a receive, but macOS ignores it in a send. So a send that must not
wait needs either a non-blocking socket, or one from `tcp_socket`. Windows has no such flag,
so there a socket never blocks.
"""

from __future__ import annotations

import _socket  # gevent replaces `socket.socket` by one that never waits in the kernel
import errno
import select
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

# Plain numbers: combining the enums of `socket` is slower than a send.
AT_ONCE: int = getattr(_socket, "MSG_DONTWAIT", 0)
NO_SIGNAL: int = getattr(_socket, "MSG_NOSIGNAL", 0)
# As ZeroMQ reports it: on Windows by the C runtime's number, while `errno` has Winsock's.
ZMQ_CONNECTION_RESET = 108 if sys.platform == "win32" else errno.ECONNRESET
_SO_NOSIGPIPE = 0x1022  # of macOS; Python has no name for it


def prevent_sigpipe(connection: _socket.socket) -> None:
    """Make sends to a closed peer raise an error instead of SIGPIPE on macOS.

    Other systems need only the flag NO_SIGNAL in each send.
    """
    if sys.platform == "darwin":
        connection.setsockopt(_socket.SOL_SOCKET, _SO_NOSIGPIPE, 1)


@contextmanager
def corked(connection: _socket.socket) -> Iterator[None]:
    """Have Linux gather the block's sends into full packets.

    If the block raises, the socket stays corked, and the caller must close it.
    """
    if sys.platform == "linux":
        connection.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_CORK, 1)
    yield
    if sys.platform == "linux":
        connection.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_CORK, 0)


def has_room(connection: _socket.socket) -> bool:
    """Return whether a short send would return at once. Always False on Windows."""
    if sys.platform == "win32":
        return False
    poll = select.poll()
    poll.register(connection, select.POLLOUT)
    return bool(poll.poll(0))


def tcp_socket(family: int) -> _socket.socket:
    """Return a TCP socket whose `send` honors MSG_DONTWAIT and MSG_NOSIGNAL, also on macOS."""
    kind = _socket.socket if sys.platform in ("linux", "win32") else _SwitchingSocket
    connection = kind(family, _socket.SOCK_STREAM)
    prevent_sigpipe(connection)
    return connection


def start_connecting(connection: _socket.socket, address: tuple[str, int], wait_ms: int) -> None:
    """Begin to connect, and return at once.

    Args:
        connection: From `tcp_socket`, with its options set: macOS rejects them after a refusal.
        address: An IP address and a port.
        wait_ms: The longest wait of a later receive without AT_ONCE.
    """
    may_block = sys.platform != "win32"  # On Windows, a timeout leaves a socket unusable.
    if may_block:
        seconds, microseconds = divmod(wait_ms * 1000, 10**6)
        timeval = struct.pack("@ll", seconds, microseconds)
        connection.setsockopt(_socket.SOL_SOCKET, _socket.SO_RCVTIMEO, timeval)

    connection.settimeout(0)
    connection.connect_ex(address)
    connection.setblocking(may_block)


class _SwitchingSocket(_socket.socket):
    """A socket that emulates MSG_DONTWAIT for macOS, by becoming non-blocking during the send."""

    __slots__ = ()

    def send(self, data: Any, flags: int = 0, /) -> int:
        timeout_s = self.gettimeout()
        try:
            if flags & AT_ONCE:
                self.setblocking(False)  # noqa: FBT003 - positional-only
            return super().send(data, flags)
        finally:
            self.settimeout(timeout_s)
