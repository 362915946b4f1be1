"""Encrypts the direct TCP connection between a client and a node with TLS, at both ends.

OpenSSL works on buffers here, not on the socket as in `ssl.SSLSocket`. That one takes three system
calls for every 16 KiB, and a single read goes on for as long as the peer sends records without
data, such as key updates.
"""

from __future__ import annotations

import _socket
import hashlib
import os
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import TYPE_CHECKING, Any

from tiercluster.platforms.sockets import AT_ONCE

from .stream import READ_BYTES, TcpStream

if TYPE_CHECKING:  # the disk process needs TLS, but not the protocol, which is slow to import
    from tiercluster.cluster.protocol.framing import Body

CURVE = "prime256v1"  # of the key exchange
RECORD_BYTES = 16 * 1024  # TLS encrypts at most this much in one piece
FEED_BYTES = 2 * RECORD_BYTES  # given to OpenSSL at once: its buffers never shrink
SEND_BYTES = 7 * RECORD_BYTES  # encrypted for one system call; see READ_BYTES
MAX_UNSENT_BYTES = 2 * SEND_BYTES  # includes TLS control messages, which a peer can provoke


def fingerprint_of(certificate: bytes) -> bytes:
    """Return the SHA-256 of a DER-encoded certificate."""
    return hashlib.sha256(certificate).digest()


def check_pinned(tls: ssl.SSLObject | ssl.SSLSocket, fingerprint: bytes) -> None:
    """Raise OSError unless the peer has presented the certificate with this fingerprint.

    Even with CERT_NONE, the handshake has proved that the peer holds the certificate's key.
    """
    if fingerprint_of(tls.getpeercert(binary_form=True) or b"") != fingerprint:
        raise ConnectionAbortedError("not the certificate that was announced")


class TlsStream(TcpStream):
    """The server side of a TLS stream, on which `receive` also performs the handshake.

    No call leaves readable data inside OpenSSL, so it is enough to poll the socket.
    """

    __slots__ = ("_incoming", "_outgoing", "_tls", "_unreported_bytes", "_unsent")
    _feed_bytes = FEED_BYTES

    def __init__(self, connection: _socket.socket, context: ssl.SSLContext) -> None:
        super().__init__(connection)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(self._incoming, self._outgoing, is_server)
        self._unsent: bytes | memoryview = b""  # ciphertext that the socket has not accepted yet
        self._unreported_bytes = 0  # of plaintext that is encrypted, but not yet reported as sent

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent)

    def receive(self, body: Body | None, flags: int = AT_ONCE, most: int = READ_BYTES) -> bytes:
        """Read from the socket once, and return the plaintext that did not go into ``body``.

        Args:
            body: The buffer of a large message that is partly received, if any. It is filled first.
            flags: The flags for `socket.recv`. By default the call does not block.
            most: The maximum number of encrypted bytes to read.
        """
        ciphertext = self.socket.recv(most, flags)
        if not ciphertext:
            self.is_over = True

        plaintext: list[bytes] = []
        try:
            # OpenSSL's buffers never shrink, so it gets only a limited amount at a time.
            if len(ciphertext) <= self._feed_bytes:
                self._decrypt(ciphertext, body, plaintext)
            else:
                view = memoryview(ciphertext)
                for offset in range(0, len(ciphertext), self._feed_bytes):
                    self._decrypt(view[offset : offset + self._feed_bytes], body, plaintext)
        finally:
            if self._outgoing.pending:  # a handshake message or an alert
                # Even if the peer has hung up, the caller should get what the peer has sent.
                with suppress(BrokenPipeError, ConnectionResetError):
                    self._send_control_messages()
        return b"".join(plaintext)

    def _decrypt(
        self, ciphertext: bytes | memoryview, body: Body | None, plaintext: list[bytes]
    ) -> None:
        """Decrypt bytes into ``body`` until that is full, and append the rest to ``plaintext``."""
        if self.is_over:
            return

        incoming = self._incoming
        tls = self._tls
        incoming.write(ciphertext)
        # If the body ends in the middle of a TLS record, OpenSSL keeps the rest of the record's
        # plaintext. That must be read even if no ciphertext is left in `incoming`.
        has_leftover = False
        try:
            if body is not None and body.missing:
                self._decrypt_into(body)
                has_leftover = tls.pending() > 0

            while (has_leftover or incoming.pending) and not self.is_over:
                record = tls.read(RECORD_BYTES)
                plaintext.append(record)
                self.is_over = not record  # An empty read means that the peer has closed TLS.
                has_leftover = False
        except ssl.SSLWantReadError:  # the last record is not complete
            pass

    def _decrypt_into(self, body: Body) -> None:
        """Decrypt pending records straight into the buffer of a large message, until it is full."""
        while body.missing and self._incoming.pending and not self.is_over:
            with body.free() as free:  # or the traceback of an error would keep it
                # With a buffer it returns a number, whatever its annotation says.
                count: int = self._tls.read(body.missing, free)  # type: ignore[assignment]
            body.missing -= count
            self.is_over = not count

    def send(self, data: bytes | memoryview) -> int:
        """Encrypt and send without blocking, and return how many plaintext bytes were sent.

        Bytes count as sent only when the socket has accepted all their TLS records. If the socket
        fills up halfway, the caller therefore passes the same bytes again. That next call does not
        encrypt them a second time, but sends the rest of their ciphertext and then counts them.
        """
        sent_bytes = 0
        size_bytes = len(data)
        while sent_bytes < size_bytes:
            is_earlier_batch_pending = self._unreported_bytes or self._unsent
            if not is_earlier_batch_pending:
                # Hot path: a short message is encrypted whole, without creating a view.
                remaining = memoryview(data)[sent_bytes:] if sent_bytes else data
                self._encrypt(remaining)

            if self._unsent and not self._flush():  # The socket is full.
                break

            # The whole batch has been sent, so count its plaintext.
            sent_bytes += self._unreported_bytes
            self._unreported_bytes = 0
        return sent_bytes

    def _encrypt(self, data: bytes | memoryview) -> None:
        """Encrypt up to SEND_BYTES from the start of ``data``, and keep them for `_flush`."""
        if len(data) <= RECORD_BYTES:
            self._unreported_bytes = self._tls.write(data)
            self._unsent = self._outgoing.read()
            return

        # One record at a time, because OpenSSL's output buffer never shrinks.
        view = memoryview(data)[:SEND_BYTES]
        records = []
        while self._unreported_bytes < len(view):
            offset = self._unreported_bytes
            self._unreported_bytes += self._tls.write(view[offset : offset + RECORD_BYTES])
            records.append(self._outgoing.read())
        self._unsent = b"".join(records)

    def _send_control_messages(self) -> None:
        """Send the messages of TLS itself: those of the handshake, or an alert."""
        self._unsent = bytes(self._unsent) + self._outgoing.read()
        if not self._flush() and len(self._unsent) > MAX_UNSENT_BYTES:
            raise ConnectionAbortedError("the peer is not reading")

    def _flush(self) -> bool:
        """Write buffered ciphertext to the socket, and return whether all of it was sent."""
        unsent = self._unsent
        sent = TcpStream.send(self, unsent)
        self._unsent = memoryview(unsent)[sent:] if sent < len(unsent) else b""
        return sent == len(unsent)


class PinnedStream(TlsStream):
    """The client side of a TLS stream, which trusts only the certificate with ``fingerprint``.

    Authorities and host names are ignored. Send nothing before `open` has returned True.
    """

    __slots__ = ("_fingerprint",)
    _feed_bytes = READ_BYTES  # a client has few connections

    def __init__(self, connection: _socket.socket, fingerprint: bytes) -> None:
        super().__init__(connection, client_context())
        self._fingerprint = fingerprint

    def open(self) -> bool:
        """Advance the handshake, and return True once the peer has shown the right certificate."""
        if self._unsent and not self._flush():
            return False
        if self._tls.version() is None and not self._advance_handshake():
            return False
        check_pinned(self._tls, self._fingerprint)
        return True

    def _advance_handshake(self) -> bool:
        """Advance the TLS handshake without blocking, and return whether it is complete."""
        with suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()
        if self._outgoing.pending:  # our first message
            self._send_control_messages()
            return False

        # Either exception means that the server's answer has not fully arrived yet.
        with suppress(BlockingIOError, ssl.SSLWantReadError):
            answer = self.socket.recv(FEED_BYTES, AT_ONCE)
            if not answer:
                raise ConnectionResetError
            self._incoming.write(answer)
            self._tls.do_handshake()
            self._send_control_messages()
            return True
        return False


def _clearing_error_queue(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method of a TLS socket, so that its failure leaves no error in OpenSSL's queue."""

    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return method(*args, **kwargs)
        except OSError:
            # Python has no function that clears the queue, but does so for each new connection.
            client_context().wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO())
            raise

    return call


class IsolatedSocket(ssl.SSLSocket):
    """A TLS socket whose failure cannot break the thread's other TLS connections.

    OpenSSL has one queue of errors for each thread, and Python leaves the error of a failed system
    call in it (https://github.com/python/cpython/issues/148594). With a plain `ssl.SSLSocket`:

    1. A node hangs up on one of our connections, and a call on that socket raises OSError.
    2. The thread reads from a healthy connection, ours or the user's, that has no data yet.
    3. OpenSSL finds the old error in the queue, and so that read fails too, instead of waiting.
    """

    # All other methods that use the connection call one of these.
    do_handshake = _clearing_error_queue(ssl.SSLSocket.do_handshake)
    read = _clearing_error_queue(ssl.SSLSocket.read)
    send = _clearing_error_queue(ssl.SSLSocket.send)


def restrict(context: ssl.SSLContext) -> ssl.SSLContext:
    """Limit the context to TLS 1.3 and one curve, and return it.

    With OpenSSL's defaults, an unauthenticated peer could ask for a costlier key exchange.
    """
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_ecdh_curve(CURVE)
    return context


@cache
def client_context() -> ssl.SSLContext:
    """Return a TLS context that accepts any certificate. The caller must use `check_pinned`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.sslsocket_class = IsolatedSocket
    return restrict(context)


def server_context(identity: bytes) -> ssl.SSLContext:
    """Create the TLS context for a node's direct port.

    Args:
        identity: A certificate and its private key, in PEM.

    Raises:
        OSError: The process is out of file descriptors, or there is no /dev/fd.
    """
    context = restrict(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    context.num_tickets = 0  # no session is ever resumed
    context.sslsocket_class = IsolatedSocket
    with _as_file(identity) as public, _as_file(identity) as secret:
        context.load_cert_chain(public, secret)
    return context


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """Yield the path of a pipe with this short content, as `ssl` loads keys only from files."""
    read_fd, write_fd = os.pipe()
    try:
        with open(write_fd, "wb") as pipe:
            pipe.write(content)
        yield f"/dev/fd/{read_fd}"
    finally:
        os.close(read_fd)
