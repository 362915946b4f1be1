"""A plain TCP connection to a member, which carries the same messages as ZeroMQ but is faster.

    greeting --the expected process answers--> ready --error, EOF or silence--> broken

No other thread is involved in a direct call, which halves its cost. The ZeroMQ connection is still
required: it detects a silent peer, carries pushed messages, and takes any request that fails here
(with the same id, so that it is applied once). With keys it also brings the `Ticket` for TLS.
"""

from __future__ import annotations

import _socket
import socket
import weakref
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from tiercluster.cluster.protocol.codec import decode_reply, encode_request
from tiercluster.cluster.protocol.framing import LARGE_BYTES, FrameReader, Ticket, joined, pieces
from tiercluster.cluster.protocol.messages import (
    Hello,
    Kind,
    Request,
    Welcome,
    WireError,
)
from tiercluster.cluster.protocol.round_trip import RECEIVING_S
from tiercluster.common.clock import monotonic
from tiercluster.platforms.sockets import AT_ONCE, start_connecting, tcp_socket
from tiercluster.tiermap import process_of

from .stream import TcpStream

QUICK_WAIT_MS = 5  # how long the fast path waits on one socket before the session polls all
GREETING_S = 3.0  # the timeout of each step of the handshake
MAX_UNSENT_BYTES = 128 * 2**20  # the limit on large requests waiting for room in the socket
# A firewall may forget an idle connection without telling either end. ZeroMQ's is never idle.
# So after DOUBT_S without an answer the member is greeted again, and requests take ZeroMQ until
# anything arrives. That includes the first repetition of a request (`attempt.SILENCE_S`).
DOUBT_S = 0.1
SILENT_S = 3.0  # after this long without an answer, the connection counts as broken

_BLOCKING = 0  # the flags of a `recv` that waits

ConnectDirect = Callable[[str, int], _socket.socket]


class DirectEndpoint(NamedTuple):
    """The port and credentials at which a node accepts TCP connections that bypass ZeroMQ.

    Attributes:
        process: The id of the process that must answer at ``port``.
        ticket: The credentials for TLS; None for plain TCP.
    """

    process: str
    port: int
    ticket: Ticket | None = None


def offer_in(welcome: Welcome, body: bytes, *, has_keys: bool) -> DirectEndpoint | None:
    """Return the TCP port that a node's greeting offers for bypassing ZeroMQ, or None.

    A client with encryption keys accepts only an offer with TLS.
    """
    process = process_of(welcome.incarnation)
    if has_keys:
        ticket = Ticket.decode(body)
        if ticket is None:
            return None
        return DirectEndpoint(process, ticket.port, ticket)

    if not welcome.direct_port:
        return None
    return DirectEndpoint(process, welcome.direct_port)


class Direct:
    """A TCP connection to one member, which bypasses ZeroMQ's threads.

    Attributes:
        is_ready: The handshake has succeeded, and the connection has not broken since.
        is_broken: The connection has failed for good, and must be closed.
        is_used: The connection was ready at some time, so requests may have been sent on it.
        is_watched: The poller has been told to wait until the socket is writable; see `is_writing`.
    """

    def __init__(
        self, connecting: _socket.socket, offer: DirectEndpoint, client: bytes, now: float
    ) -> None:
        self.socket = connecting
        weakref.finalize(self, connecting.close).atexit = False
        self.offer = offer
        self._stream = _create_stream(connecting, offer.ticket)
        self.is_ready = False
        self.is_broken = False
        self.is_used = False
        self.is_watched = False

        # Sending.
        self._unsent: deque[bytes | memoryview] = deque()
        self._unsent_bytes = 0

        # Receiving.
        self._reader = FrameReader()
        self._arrived: deque[list[bytes]] = deque()
        self._partial_reply_since = now  # when an incomplete reply was first seen
        self._partial_reply_bytes = 0  # how much of that reply had arrived at the last check

        # Detecting a dead connection.
        self._is_awaiting_reply = False  # a request was sent, and nothing has arrived since
        self._is_suspect = False  # silent for DOUBT_S, so requests take ZeroMQ for now
        self._silent_since: float | None = None

        # The handshake: the token from the ticket, if there is one, and then a HELLO.
        self._hello = joined(encode_request(Request.plain(Kind.HELLO, 0, client, Hello())))
        token = offer.ticket.token if offer.ticket else b""
        self._unsent_greeting = token + self._hello
        self._handshake_progress_at = now
        self.greet(now)

    def _mark_broken(self) -> None:
        self.is_ready = False
        self.is_broken = True
        self._unsent.clear()

    # --- the greeting -----------------------------------------------------------------------------

    def greet(self, now: float, slack_s: float = 0.0) -> None:
        """Advance the handshake without blocking.

        The connection is marked as broken if no step succeeds for GREETING_S, plus ``slack_s`` for
        a distant node. There is no limit on the whole handshake, because a client advances it only
        during its calls.
        """
        # The handshake has advanced if the greeting gets queued, or if the socket starts or stops
        # having bytes to write.
        state_before = self._unsent_greeting, self.is_writing
        try:
            self._advance_handshake()
        except OSError:
            self._mark_broken()

        has_advanced = state_before != (self._unsent_greeting, self.is_writing)
        has_timed_out = now > self._handshake_progress_at + GREETING_S + slack_s
        if has_advanced:
            self._handshake_progress_at = now
        elif has_timed_out and not self.is_ready:
            self._mark_broken()

    def _advance_handshake(self) -> None:
        """Take the next step of the handshake: start TLS, send the greeting, or read its answer."""
        if self._unsent_greeting:
            # The greeting contains our token, so send it only once the peer is authenticated.
            is_stream_open = self._stream.open()
            if is_stream_open:
                greeting = self._unsent_greeting
                self._unsent_greeting = b""
                self._enqueue(greeting)
            return

        if self._unsent:
            self._flush()
            return

        answer = self.frames(waits=False)
        if answer:
            is_right_peer = self._is_expected_process(answer)
            self.is_ready = is_right_peer
            self.is_used = is_right_peer
            self.is_broken = not is_right_peer

    def _is_expected_process(self, frames: list[bytes]) -> bool:
        """Whether the reply comes from the process that offered this port, not some other one."""
        try:
            fields = decode_reply(frames).fields
        except WireError:
            return False
        return isinstance(fields, Welcome) and process_of(fields.incarnation) == self.offer.process

    # --- requests ---------------------------------------------------------------------------------

    @property
    def is_writing(self) -> bool:
        """Whether bytes wait for room in the socket."""
        return bool(self._unsent) or self._stream.has_unsent

    def send(self, frames: list[bytes]) -> bool:
        """Send as much of a message as the socket takes now, and leave the rest to `proceed`.

        A large body is not copied, so it must not change.

        Returns:
            False if the message must go over ZeroMQ instead. A small message never queues here
            behind others.
        """
        is_large = len(frames[-1]) >= LARGE_BYTES
        max_queued_bytes = MAX_UNSENT_BYTES if is_large else 0
        if self._is_suspect or self._unsent_bytes > max_queued_bytes:
            return False

        self._is_awaiting_reply = True
        if is_large:
            self._enqueue(*pieces(frames))
            return not self.is_broken

        data = joined(frames)
        try:
            sent_bytes = self._stream.send(data)
            if sent_bytes < len(data):
                self._enqueue(data[sent_bytes:])
        except OSError:
            self._mark_broken()
        return not self.is_broken

    def begin_wait(self, now: float) -> None:
        """Start timing the member's silence, if an answer is expected and no timer is running."""
        if self._silent_since is None and (self._is_awaiting_reply or self._unsent):
            self._silent_since = now

    def proceed(self, now: float, slack_s: float = 0.0) -> None:
        """Send more queued bytes, and probe or give up a connection that has stayed silent.

        ``slack_s`` lengthens the tolerated silence for a distant node.
        """
        if self._unsent and self._flush():
            # The socket has accepted bytes, so the connection is alive.
            self._is_awaiting_reply = True
            self._is_suspect = False
            self._silent_since = now
            return

        if self._silent_since is None:
            return
        if now >= self._silent_since + SILENT_S + slack_s:
            self._mark_broken()
        elif now >= self._silent_since + DOUBT_S + slack_s and not self._is_suspect:
            # Probe the connection with a HELLO. Requests go over ZeroMQ until anything arrives.
            self._is_suspect = True
            self._enqueue(self._hello)

    def _enqueue(self, *chunks: bytes) -> None:
        self._unsent += chunks
        self._unsent_bytes += sum(map(len, chunks))
        self._flush()

    def _flush(self) -> bool:
        """Write queued bytes to the socket, and return whether it has accepted any."""
        unsent = self._unsent
        unsent_bytes_before = self._unsent_bytes
        try:
            while unsent:
                sent_bytes = self._stream.send(unsent[0])
                self._unsent_bytes -= sent_bytes
                if sent_bytes < len(unsent[0]):
                    unsent[0] = memoryview(unsent[0])[sent_bytes:]
                    break
                unsent.popleft()
        except OSError:
            self._mark_broken()
        return self._unsent_bytes < unsent_bytes_before

    # --- replies ----------------------------------------------------------------------------------

    def has_progressed(self, now: float) -> bool:
        """Whether more of a long reply has arrived since the last call."""
        previous_bytes = self._partial_reply_bytes
        current_bytes = self._reader.begun_bytes
        self._partial_reply_bytes = current_bytes
        if previous_bytes == 0:
            self._partial_reply_since = now

        if current_bytes in (0, previous_bytes):  # no reply is under way, or it has not grown
            return False
        return now >= self._partial_reply_since + RECEIVING_S

    def frames(self, waits: bool = True) -> list[bytes] | None:
        """Receive the next message, or return None if none is complete.

        With ``waits``, this blocks for about QUICK_WAIT_MS, unless a request is only partly sent.
        """
        arrived = self._arrived
        reader = self._reader
        stop_blocking_at = None
        recv_flags = _BLOCKING if waits and not self._unsent else AT_ONCE

        while not arrived:
            try:
                messages = reader.feed(self._stream.receive(reader.body, recv_flags))
                if self._stream.is_over:
                    raise ConnectionResetError
            except BlockingIOError:
                return None
            except OSError, WireError:
                self._mark_broken()
                return None

            # Any bytes prove that the connection is alive.
            self._is_awaiting_reply = False
            self._is_suspect = False
            self._silent_since = None
            if len(messages) == 1:  # the usual case needs no queue
                return messages[0]
            arrived.extend(messages)

            # A long message on a slow network must not outlast the call's deadline.
            # So stop blocking once it has been arriving for QUICK_WAIT_MS.
            if recv_flags == _BLOCKING:
                if stop_blocking_at is None:
                    stop_blocking_at = monotonic() + QUICK_WAIT_MS / 1000
                if monotonic() >= stop_blocking_at:
                    recv_flags = AT_ONCE

        return arrived.popleft()


def _create_stream(connection: _socket.socket, ticket: Ticket | None) -> TcpStream:
    """Wrap the socket in a TLS stream if there is a ticket, and otherwise in a plain stream."""
    if ticket is None:
        return TcpStream(connection)
    # Imported late: `ssl` is slow to import, and gevent must be able to patch it first.
    from .tls import PinnedStream  # noqa: PLC0415

    return PinnedStream(connection, ticket.fingerprint)


def connect_direct(endpoint: str, port: int) -> _socket.socket:
    """Start connecting to another port of ``endpoint``'s host. OSError if out of descriptors."""
    host = endpoint.rpartition(":")[0].strip("[]")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    connection = tcp_socket(family)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    start_connecting(connection, (host, port), QUICK_WAIT_MS)
    return connection
