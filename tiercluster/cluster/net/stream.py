"""Reads and writes the bytes of an unencrypted TCP connection. `tls` adds encryption to this."""

from __future__ import annotations

import _socket
import errno
from typing import TYPE_CHECKING

from tiercluster.platforms.sockets import AT_ONCE, NO_SIGNAL

if TYPE_CHECKING:  # the disk process needs TLS, but not the protocol, which is slow to import
    from tiercluster.cluster.protocol.framing import Body

READ_BYTES = 127 * 1024  # glibc maps and unmaps a buffer of 128 KiB, which takes 25 us
_SEND_FLAGS = AT_ONCE | NO_SIGNAL
_RETRY_LATER_ERRNOS = {errno.EAGAIN, errno.EWOULDBLOCK, errno.ENOTCONN}


class TcpStream:
    """An unencrypted TCP byte stream. All methods raise OSError if the connection is broken.

    Attributes:
        is_over: Whether the peer has closed its sending side.
    """

    __slots__ = ("is_over", "socket")

    def __init__(self, connection: _socket.socket) -> None:
        self.socket = connection
        self.is_over = False

    @property
    def has_unsent(self) -> bool:
        """Whether bytes wait here for room in the socket."""
        return False

    def open(self) -> bool:
        """Advance the handshake of the side that connects; True once it is complete."""
        return True

    def receive(self, body: Body | None, flags: int = AT_ONCE, most: int = READ_BYTES) -> bytes:
        """Read from the socket once, and return the bytes that did not go into ``body``.

        Args:
            body: The buffer of a partly received large message, which is filled first; or None.
            flags: The flags for `socket.recv`.
            most: The most bytes to read if there is no ``body``.

        Raises:
            BlockingIOError: Nothing has arrived.
        """
        if body is None:
            data = self.socket.recv(most, flags)
            self.is_over = not data
            return data

        received_bytes = self.socket.recv_into(body.free(), 0, flags)
        body.missing -= received_bytes
        self.is_over = not received_bytes
        return b""

    def send(self, data: bytes | memoryview) -> int:
        """Send without blocking, and return how many bytes the socket has accepted.

        The next call must begin with the remaining bytes.
        """
        try:
            return self.socket.send(data, _SEND_FLAGS)
        except OSError as error:
            if error.errno in _RETRY_LATER_ERRNOS:
                return 0
            raise
