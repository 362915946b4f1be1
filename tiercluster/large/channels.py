"""A channel: a TCP connection that carries the bytes of one transfer to or from a disk process.

    caller --MovePart over ZeroMQ--> shard    decides, and answers with a `ChannelTicket`
    caller --MAGIC, number--> direct port     the shard passes the socket to its cold process
    caller <--TLS, if the node has keys-->    the caller checks the certificate's fingerprint
    caller --secret-->  <--MAGIC--            the channel is open
    the bytes, in either direction; after a write <--MAGIC--, once all are in the file

A ticket opens one channel, within a few seconds. Only its number travels in the clear. The disk
process reports a failure by hanging up. Channels block, and raise OSError.
"""

from __future__ import annotations

import hmac
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from tiercluster.common.addresses import split

from .tickets import MAGIC, ChannelTicket

if TYPE_CHECKING:
    from ssl import SSLContext

MAX_OPENING_S = 1.0  # for each step; a firewall that drops packets costs this long
SEND_BYTES = 2**18  # within one timeout
_NO_LINGER = struct.pack("ii", 1, 0)


class NotOpened(OSError):
    """The direct port cannot be reached, or whatever listens there has not accepted the ticket."""


class Channel:
    """One end of a channel. ``moved_bytes`` counts what it has sent and received."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self.moved_bytes = 0

    def send(self, data: bytes | memoryview) -> None:
        for at in range(0, len(data), SEND_BYTES):
            self._socket.sendall(some := data[at : at + SEND_BYTES])
            self.moved_bytes += len(some)

    def receive(self, into: memoryview) -> None:
        """Fill the buffer."""
        at, size_bytes, receive = 0, len(into), self._socket.recv_into
        while at < size_bytes:
            if not (count := receive(into[at:], size_bytes - at)):
                raise ConnectionResetError("the other side has hung up")
            at += count
        self.moved_bytes += size_bytes

    def expect(self, expected: bytes = MAGIC) -> None:
        """Receive exactly these bytes."""
        self.receive(found := memoryview(bytearray(len(expected))))
        if not hmac.compare_digest(found, expected):
            raise ConnectionAbortedError("the other side has sent something unexpected")

    def accept(self, tls: SSLContext | None, secret: bytes, idle_s: float) -> None:
        """Open the disk process's end. ``idle_s``: the timeout of each wait for the other side."""
        self._socket.settimeout(idle_s)
        if tls is not None:
            self._socket = secure = tls.wrap_socket(self._socket, True, False)
            secure.do_handshake()
        self.expect(secret)
        self.send(MAGIC)

    def present(self, ticket: ChannelTicket, idle_s: float) -> None:
        """Open the caller's end."""
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.send(MAGIC + ticket.number)
        if ticket.fingerprint:
            # Not earlier: `ssl` is slow to import, and gevent must be able to patch it first.
            from tiercluster.cluster.net.tls import check_pinned, client_context  # noqa: PLC0415

            self._socket = secure = client_context().wrap_socket(self._socket)
            check_pinned(secure, ticket.fingerprint)
        self.send(ticket.secret)
        self.expect()
        self._socket.settimeout(idle_s)
        self.moved_bytes = 0

    def interrupt(self) -> None:
        """Make both ends fail. Another thread may call this, until `close`."""
        with suppress(OSError):
            # `SSLSocket.shutdown` would first turn the encryption off for the thread that sends.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def discard_unsent(self) -> None:
        """Make `close` reset the connection. Otherwise the system would go on sending what it has
        buffered, which may be megabytes. Any thread may call this, until `close`."""
        with suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)

    def close(self) -> None:
        self._socket.close()


@contextmanager
def connect(address: str, ticket: ChannelTicket, idle_s: float) -> Iterator[Channel]:
    """A channel to the member with this client address, or `NotOpened`."""
    channel = None
    try:
        try:
            where = split(address)[0], ticket.port
            channel = Channel(socket.create_connection(where, min(idle_s, MAX_OPENING_S)))
            channel.present(ticket, idle_s)
        except (OSError, UnicodeError) as error:  # the latter for a host name that cannot exist
            raise NotOpened(str(error)) from error
        yield channel
    finally:
        if channel is not None:
            channel.close()
