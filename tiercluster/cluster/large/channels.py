"""Channels: TCP connections that carry the parts of large values to or from a node's disk process.

    caller --MovePart over ZeroMQ--> shard    decides, and answers with a `ChannelTicket`
    caller --MAGIC, number--> direct port     the shard passes the socket to its cold process
    caller <--TLS, if the node has keys-->    the caller checks the certificate's fingerprint
    caller --secret-->  <--MAGIC--            the channel is open
    a write:  --a length and that many bytes, repeatedly-->  <--MAGIC-- once all are in the file
    a read:   <--PIECE, 1 MiB-- for each piece
    <--NOTICE-- now and then, while bytes arrive or the transfer waits for a working disk

A ticket allows one transfer, within a few seconds. Only its number travels in the clear. The disk
process reports a failure by hanging up. Channels block, and raise OSError. A writer that learns the
size of its part only at the end asks for more than it needs, and then sends a length of zero.

After a complete transfer, both ends keep the channel. If the next MovePart names it, the second and
third steps are skipped. The new secret is still sent, so a request that was repeated or delayed can
never put the bytes of another part on the channel. A writing client sends its bytes right behind
that secret, and reads the first MAGIC later.
"""

from __future__ import annotations

import hmac
import math
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from tiercluster.cluster.protocol.round_trip import RECEIVING_S
from tiercluster.common.addresses import split
from tiercluster.common.clock import monotonic
from tiercluster.platforms.sockets import corked, has_room

from .tickets import MAGIC, ChannelTicket

if TYPE_CHECKING:
    from ssl import SSLContext

MAX_OPENING_S = 1.0  # per handshake step; a firewall that drops packets costs this long
MIN_WAIT_S = 0.05  # for an answer that is overdue, because this process may have been paused
SEND_BYTES = 2**18  # the most bytes passed to one `socket.send`
# A sign of life. A writer cannot see for itself that its bytes are arriving, because socket buffers
# may hold megabytes.
NOTICE = b"\0"
PIECE = b"\1"  # ends the notices before a piece
MAX_NOTICES = 4096  # the most notices that one system call reads
_LENGTH = struct.Struct(">I")
_NO_LINGER = struct.pack("ii", 1, 0)


class NotOpened(OSError):
    """A node's TCP port for bulk transfers is unreachable, or has rejected our one-time ticket."""


class Timeouts(NamedTuple):
    """How long the other end of a channel may stay silent before the transfer fails.

    Attributes:
        idle_s: The silence that is always tolerated.
        longest_s: A slow link also stalls now and then, so a silence may last as long as the
            channel has been moving bytes, up to this limit.
        slack_s: Added to every timeout, for a distant member; see `RoundTrip`.
    """

    idle_s: float
    longest_s: float = 0.0
    slack_s: float = 0.0

    @property
    def opening_s(self) -> float:
        """The timeout of each step of the handshake. After it, the bytes take a slow detour."""
        return min(max(self.idle_s, self.longest_s), MAX_OPENING_S) + self.slack_s


# With these, `Channel` gives up as soon as the socket times out, as it must during a handshake.
_NO_EXTENSION = Timeouts(idle_s=0.0)


class Channel:
    """One end of a TCP connection that carries a part of a large value to or from a node.

    ``moved_bytes`` counts what this end has sent and received. ``name`` is the secret of the latest
    ticket that it has presented. ``has_had_notice`` says that the node has sent a NOTICE since.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self.name = b""
        self.moved_bytes = 0
        self.has_had_notice = False
        self._timeouts = _NO_EXTENSION
        self._opened_at = self._moved_at = monotonic()
        self._next_notice_at = math.inf
        self._chunk_bytes_left = 0  # still to be received of the writer's current chunk
        self._is_acceptance_unread = False  # the node's answer to the latest ticket

    def send(self, data: bytes | memoryview) -> None:
        """Send all the bytes. Signs of life from the other end extend the socket's timeout."""
        unsent = memoryview(data)
        while unsent:
            try:
                sent_bytes = self._socket.send(unsent[:SEND_BYTES])
            except TimeoutError:
                if not (self._read_notices() or self._may_keep_waiting()):
                    raise
            else:
                unsent = unsent[sent_bytes:]
                self.moved_bytes += sent_bytes
                self._moved_at = monotonic()

    def receive(self, into: memoryview) -> None:
        """Fill the buffer. A node also tells the sender now and then that bytes are arriving."""
        filled_bytes = 0
        size_bytes = len(into)
        while filled_bytes < size_bytes:
            received_bytes = self._receive_some(into[filled_bytes:])
            filled_bytes += received_bytes
            self.moved_bytes += received_bytes

            if filled_bytes < size_bytes:
                self._send_notice_if_due()

    def _send_notice_if_due(self) -> None:
        if self._moved_at >= self._next_notice_at:
            self._next_notice_at = self._moved_at + RECEIVING_S
            self._socket.send(NOTICE)

    def send_written(self, data: memoryview) -> None:
        """Send the next bytes of a part to the node that stores it."""
        if data:
            self.send(_LENGTH.pack(len(data)))
            self.send(data)

    def receive_written(self, into: memoryview) -> int:
        """Fill the buffer with the next bytes of an uploaded part, and return how many arrived.

        The writer sends chunks, each preceded by its length. A length of zero ends the part early,
        and is the only case in which the buffer is not filled.
        """
        filled_bytes = 0
        while filled_bytes < len(into):
            if self._chunk_bytes_left == 0:
                self._send_notice_if_due()
                length_field = memoryview(bytearray(_LENGTH.size))
                self.receive(length_field)
                (self._chunk_bytes_left,) = _LENGTH.unpack(length_field)
                if self._chunk_bytes_left == 0:  # The writer has ended the part.
                    break

            # If the chunk is longer than the buffer, the next call receives the rest of it.
            target = into[filled_bytes : filled_bytes + self._chunk_bytes_left]
            self.receive(target)
            filled_bytes += len(target)
            self._chunk_bytes_left -= len(target)
        return filled_bytes

    def send_piece(self, piece: memoryview) -> None:
        """Send the next piece to a reader."""
        with corked(self._socket):
            self.send(PIECE)
            self.send(piece)

    def receive_piece(self, into: memoryview) -> None:
        """Fill the buffer with the next piece, waiting for as long as notices come."""
        self.await_piece()
        self.receive(into)

    def await_piece(self) -> None:
        """Wait for as long as notices come, until the bytes of the next piece begin."""
        marker = memoryview(bytearray(1))
        while self._receive_some(marker) and marker == NOTICE:
            self.has_had_notice = True
        if marker != PIECE:
            raise ConnectionAbortedError("the other side has sent something unexpected")

    def send_notice(self) -> None:
        """Send a NOTICE if that takes no wait. No other thread may use the channel meanwhile."""
        with suppress(OSError):  # the transfer's own thread will find that out
            if has_room(self._socket):
                self._socket.send(NOTICE)

    def _receive_some(self, into: memoryview) -> int:
        """Receive at least one byte into the buffer, and return how many have arrived."""
        while True:
            try:
                received_bytes = self._socket.recv_into(into, len(into))
            except TimeoutError:
                if not self._may_keep_waiting():
                    raise
            else:
                if not received_bytes:
                    raise ConnectionResetError("the other side has hung up")
                self._moved_at = monotonic()
                return received_bytes

    def _may_keep_waiting(self) -> bool:
        """Return whether to keep waiting on this connection although no bytes are moving.

        A silence may last as long as the transfer had been running before it, up to
        `Timeouts.longest_s`, plus an allowance for a distant node.
        """
        tolerated_silence_s = min(self._moved_at - self._opened_at, self._timeouts.longest_s)
        return monotonic() < self._moved_at + tolerated_silence_s + self._timeouts.slack_s

    def _read_notices(self) -> bool:
        """Read any progress notices without blocking, and return whether there were some.

        The other end sends nothing but notices while we still have bytes to send.
        """
        self.await_acceptance()
        timeout_s = self._socket.gettimeout()
        self._socket.settimeout(0.0)
        has_any = False
        try:
            while self._socket.recv(MAX_NOTICES):  # TLS returns them one at a time
                has_any = self.has_had_notice = True
        except OSError:  # no more have come; TLS has an error of its own for that
            pass
        finally:
            self._socket.settimeout(timeout_s)
        return has_any

    def expect(self, expected: bytes = MAGIC) -> None:
        """Receive as many bytes as ``expected`` has, and raise OSError if they differ from it."""
        received = memoryview(bytearray(len(expected)))
        self.receive(received)
        if not hmac.compare_digest(received, expected):
            raise ConnectionAbortedError("the other side has sent something unexpected")

    def store(self, views: Iterable[memoryview], reserved_bytes: int = 0) -> None:
        """Send a part's bytes, and wait until the other side has written them.

        If there are fewer bytes than ``reserved_bytes``, the other side shortens the part.
        """
        sent_bytes = 0
        try:
            with corked(self._socket):  # or each TLS record would wake the other side
                for view in views:
                    self.send_written(view)
                    sent_bytes += len(view)
                if sent_bytes < reserved_bytes:
                    self.send(_LENGTH.pack(0))
        except OSError:
            self.await_acceptance()  # The node may only have closed the channel while it was idle.
            raise

        self.await_acceptance()
        self.await_stored()

    def await_stored(self) -> None:
        """Wait until the other side confirms, with MAGIC, that it has written all that was sent."""
        confirmation = b""
        buffer = memoryview(bytearray(MAX_NOTICES))
        while len(confirmation) < len(MAGIC):
            received_bytes = self._receive_some(buffer)
            confirmation += buffer[:received_bytes]

            # Any number of notices may come before the confirmation.
            if confirmation.startswith(NOTICE):
                self.has_had_notice = True
                confirmation = confirmation.lstrip(NOTICE)

        if confirmation != MAGIC:
            raise ConnectionAbortedError("the other side has sent something unexpected")

    def accept(self, tls: SSLContext | None, secret: bytes, idle_s: float) -> None:
        """Perform the server's side of the handshake: start any TLS, and verify the caller.

        Args:
            tls: The server's TLS context; None for plain TCP, or if TLS has been started before.
            secret: The ticket's secret, which the caller must send.
            idle_s: The timeout of each wait for the caller.

        Raises:
            OSError: The connection has failed, or the secret is wrong.
        """
        self._socket.settimeout(idle_s)
        self._chunk_bytes_left = 0
        self._next_notice_at = math.inf  # send no notices during the handshake

        if tls is not None:
            self._socket = secure = tls.wrap_socket(
                self._socket, server_side=True, do_handshake_on_connect=False
            )
            secure.do_handshake()

        self.expect(secret)
        self.send(MAGIC)
        self._next_notice_at = monotonic() + RECEIVING_S

    def open(self, ticket: ChannelTicket) -> None:
        """Have a new connection passed to the node's disk process, and start any TLS."""
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.send(MAGIC + ticket.number)
        if ticket.fingerprint:
            # Imported late: `ssl` is slow to import, and gevent must be able to patch it first.
            from tiercluster.cluster.net.tls import check_pinned, client_context  # noqa: PLC0415

            self._socket = secure = client_context().wrap_socket(self._socket)
            check_pinned(secure, ticket.fingerprint)

    def present(self, ticket: ChannelTicket, timeouts: Timeouts) -> None:
        """Begin a transfer as the caller, by sending a one-time ticket."""
        self._socket.settimeout(timeouts.opening_s)
        self._timeouts = _NO_EXTENSION
        self.name = ticket.secret
        self.send(ticket.secret)
        self._is_acceptance_unread = True

        self._socket.settimeout(timeouts.idle_s + timeouts.slack_s)
        self._timeouts = timeouts
        self._opened_at = monotonic()
        self.moved_bytes = 0
        self.has_had_notice = False

    def await_acceptance(self) -> None:
        """Wait for the node to accept the ticket that `present` has sent. Later calls do nothing.

        On a reused channel, a writer calls this only after it has begun to send its part. So the
        transfer's timeouts and byte count are saved here, and restored after the handshake.

        Raises:
            NotOpened: The node has not accepted the ticket in time.
        """
        if not self._is_acceptance_unread:
            return
        self._is_acceptance_unread = False

        transfer_timeouts = self._timeouts
        already_sent_bytes = self.moved_bytes

        # The handshake has its own timeout, which has been running since the ticket was sent.
        handshake_deadline = self._opened_at + transfer_timeouts.opening_s
        remaining_s = handshake_deadline - monotonic()
        try:
            self._socket.settimeout(max(remaining_s, MIN_WAIT_S))
            self._timeouts = _NO_EXTENSION
            self.expect(MAGIC)
        except OSError as error:
            self.moved_bytes = 0  # The node has not stored anything that we have sent.
            raise NotOpened(str(error)) from error

        self._socket.settimeout(transfer_timeouts.idle_s + transfer_timeouts.slack_s)
        self._timeouts = transfer_timeouts
        self.moved_bytes = already_sent_bytes  # The received MAGIC is not part of the value.
        if already_sent_bytes == 0:  # The transfer starts now, so do not count the handshake.
            self._opened_at = monotonic()

    def interrupt(self) -> None:
        """Shut the socket down, so that the transfer fails at both ends.

        Another thread may call this, until `close`.
        """
        with suppress(OSError):
            # `SSLSocket.shutdown` would first turn the encryption off for the thread that sends.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def discard_unsent(self) -> None:
        """Make `close` reset the connection and drop the bytes that are still buffered.

        Otherwise the kernel would go on sending them, possibly megabytes. Any thread may call this,
        until `close`.
        """
        with suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)

    def close(self) -> None:
        self._socket.close()

    def __del__(self) -> None:
        self.close()  # a client need not be closed, and a cancelled call abandons its channels


def connect(
    address: str,
    ticket: ChannelTicket,
    timeouts: Timeouts,
    channel: Channel | None = None,
    *,
    will_store: bool = False,
) -> Channel:
    """Begin a transfer with the node at ``address``, on the idle ``channel`` or on a new one.

    ``will_store`` says that `Channel.store` is called next. On an idle channel, that saves a round
    trip, because `store` can find out later whether the ticket was accepted.

    Raises:
        NotOpened: The member is unreachable, or has not accepted the ticket.
    """
    may_send_at_once = will_store and channel is not None
    try:
        if channel is None:
            host, _ = split(address)
            channel = Channel(socket.create_connection((host, ticket.port), timeouts.opening_s))
            channel.open(ticket)
        channel.present(ticket, timeouts)
        if not may_send_at_once:
            channel.await_acceptance()
    except (OSError, UnicodeError) as error:  # UnicodeError: a malformed host name
        if channel is not None:
            channel.close()
        if isinstance(error, NotOpened):
            raise
        raise NotOpened(str(error)) from error
    return channel
