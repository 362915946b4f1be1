"""The direct connection: TCP to a member, alongside the ZeroMQ connection, for the same messages.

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
        return DirectEndpoint(process, ticket.port, ticket) if ticket else None
    return DirectEndpoint(process, welcome.direct_port) if welcome.direct_port else None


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
        self.is_ready = self.is_broken = self.is_used = self.is_watched = False
        self._stream = _stream_of(connecting, offer.ticket)
        self._reader = FrameReader()
        self._arrived: deque[list[bytes]] = deque()
        self._unsent: deque[bytes | memoryview] = deque()
        self._unsent_bytes = 0
        self._is_expecting = False  # a request was sent, and nothing has arrived since
        self._is_in_doubt = False  # silent for DOUBT_S, so requests take ZeroMQ for now
        self._silent_since = 0.0
        self._begun_at = 0.0  # when the incomplete reply was first seen
        self._begun_bytes = 0  # how much of that reply had arrived at the last check
        self._stepped_at = now  # when the greeting last made progress
        request = Request.plain(Kind.HELLO, 0, client, Hello())
        hello = joined(encode_request(request))
        self._hello = hello
        self._greeting = offer.ticket.token + hello if offer.ticket else hello
        self.greet(now)

    def _break(self) -> None:
        self.is_ready = False
        self.is_broken = True
        self._unsent.clear()

    # --- the greeting -----------------------------------------------------------------------------

    def greet(self, now: float, slack_s: float = 0.0) -> None:
        """Advance the handshake without blocking.

        The timeout counts from the last step, because a client takes steps only during its calls.
        """
        before = self._greeting, self.is_writing
        try:
            self._step()
        except OSError:
            self._break()
        if before != (self._greeting, self.is_writing):
            self._stepped_at = now
        elif not self.is_ready and now > self._stepped_at + GREETING_S + slack_s:
            self._break()

    def _step(self) -> None:
        if self._greeting:
            if self._stream.open():  # send the token only once the peer is authenticated
                greeting, self._greeting = self._greeting, b""
                self._enqueue(greeting)
        elif self._unsent:
            self._flush()
        elif frames := self.frames(waits=False):
            self.is_ready = self.is_used = self._is_expected_process(frames)
            self.is_broken = not self.is_ready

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
        if self._is_in_doubt or self._unsent_bytes > (MAX_UNSENT_BYTES if is_large else 0):
            return False
        self._is_expecting = True
        if is_large:
            self._enqueue(*pieces(frames))
            return not self.is_broken
        data = joined(frames)
        try:
            if (sent := self._stream.send(data)) < len(data):
                self._enqueue(data[sent:])
        except OSError:
            self._break()
        return not self.is_broken

    def begin_wait(self, now: float) -> None:
        """Start timing the member's silence, if an answer is expected and no timer is running."""
        if not self._silent_since and (self._is_expecting or self._unsent):
            self._silent_since = now

    def proceed(self, now: float, slack_s: float = 0.0) -> None:
        """Send more queued bytes, and probe or give up a connection that has stayed silent.

        ``slack_s`` lengthens the tolerated silence for a distant node.
        """
        if self._unsent and self._flush():
            self._is_expecting = True
            self._is_in_doubt = False
            self._silent_since = now
        elif self._silent_since and now >= self._silent_since + SILENT_S + slack_s:
            self._break()
        elif (
            self._silent_since
            and now >= self._silent_since + DOUBT_S + slack_s
            and not self._is_in_doubt
        ):
            self._is_in_doubt = True
            self._enqueue(self._hello)

    def _enqueue(self, *more: bytes) -> None:
        self._unsent += more
        self._unsent_bytes += sum(map(len, more))
        self._flush()

    def _flush(self) -> bool:
        """Write queued bytes to the socket, and return whether it has accepted any."""
        unsent = self._unsent
        before = self._unsent_bytes
        try:
            while unsent:
                sent = self._stream.send(unsent[0])
                self._unsent_bytes -= sent
                if sent < len(unsent[0]):
                    unsent[0] = memoryview(unsent[0])[sent:]
                    break
                unsent.popleft()
        except OSError:
            self._break()
        return self._unsent_bytes < before

    # --- replies ----------------------------------------------------------------------------------

    def has_progressed(self, now: float) -> bool:
        """Whether more of a long reply has arrived since the last call."""
        before, self._begun_bytes = self._begun_bytes, self._reader.begun_bytes
        if not before:
            self._begun_at = now
        return self._begun_bytes not in (0, before) and now >= self._begun_at + RECEIVING_S

    def frames(self, waits: bool = True) -> list[bytes] | None:
        """Receive the next message, or return None if none is complete.

        With ``waits``, this blocks for about QUICK_WAIT_MS, unless a request is only partly sent.
        """
        arrived = self._arrived
        reader = self._reader
        until = 0.0
        flags = 0 if waits and not self._unsent else AT_ONCE
        while not arrived:
            try:
                messages = reader.feed(self._stream.receive(reader.body, flags))
                if self._stream.is_over:
                    raise ConnectionResetError
            except BlockingIOError:
                return None
            except (OSError, WireError):
                self._break()
                return None
            self._is_expecting = False
            self._is_in_doubt = False
            self._silent_since = 0.0
            if len(messages) == 1:
                return messages[0]
            arrived.extend(messages)
            if not flags:  # a long message on a slow network must not outlast the call's deadline
                until = until or monotonic() + QUICK_WAIT_MS / 1000
                flags = AT_ONCE if monotonic() >= until else 0
        return arrived.popleft()


def _stream_of(connection: _socket.socket, ticket: Ticket | None) -> TcpStream:
    if ticket is None:
        return TcpStream(connection)
    # Imported late: `ssl` is slow to import, and gevent must be able to patch it first.
    from .tls import PinnedStream  # noqa: PLC0415

    return PinnedStream(connection, ticket.fingerprint)


def connect_direct(endpoint: str, port: int) -> _socket.socket:
    """Start connecting to another port of ``endpoint``'s host. OSError if out of descriptors."""
    host = endpoint.rpartition(":")[0].strip("[]")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    made = tcp_socket(family)
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    start_connecting(made, (host, port), QUICK_WAIT_MS)
    return made
