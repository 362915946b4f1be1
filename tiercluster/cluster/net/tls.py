"""TLS on a TCP connection, for both ends of the direct connection.

OpenSSL works on buffers here, not on the socket as in `ssl.SSLSocket`. That one takes three system
calls for every 16 KiB, and a single read goes on for as long as the peer sends records without
data, such as key updates.
"""

from __future__ import annotations

import _socket
import hashlib
import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import TYPE_CHECKING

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

    __slots__ = ("_encrypted", "_incoming", "_outgoing", "_tls", "_unsent")
    _feed_bytes = FEED_BYTES

    def __init__(self, connection: _socket.socket, context: ssl.SSLContext) -> None:
        super().__init__(connection)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(self._incoming, self._outgoing, is_server)
        self._unsent: bytes | memoryview = b""  # ciphertext that the socket has not accepted yet
        self._encrypted = 0  # how many plaintext bytes are encrypted, but not yet reported as sent

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent)

    def receive(self, body: Body | None, flags: int = AT_ONCE, most: int = READ_BYTES) -> bytes:
        data = self.socket.recv(most, flags)
        self.is_over = self.is_over or not data
        rest: list[bytes] = []
        try:
            if len(data) <= self._feed_bytes:
                self._decrypt(data, body, rest)
            else:
                view = memoryview(data)
                for at in range(0, len(data), self._feed_bytes):
                    self._decrypt(view[at : at + self._feed_bytes], body, rest)
        finally:
            if self._outgoing.pending:
                # Still deliver what the peer has sent.
                with suppress(BrokenPipeError, ConnectionResetError):
                    self._send_own()
        return b"".join(rest)

    def _decrypt(self, data: bytes | memoryview, body: Body | None, rest: list[bytes]) -> None:
        if self.is_over:
            return
        incoming = self._incoming
        tls = self._tls
        has_begun = False
        incoming.write(data)
        try:
            if body is not None and body.missing:
                self._fill(body)
                has_begun = bool(tls.pending())  # the body has ended within a record
            while (has_begun or incoming.pending) and not self.is_over:
                rest.append(piece := tls.read(RECORD_BYTES))
                self.is_over = not piece
                has_begun = False
        except ssl.SSLWantReadError:  # the last record is not complete
            pass

    def _fill(self, body: Body) -> None:
        while body.missing and self._incoming.pending and not self.is_over:
            with body.free() as free:  # or the traceback of an error would keep it
                # With a buffer it returns a number, whatever its annotation says.
                count: int = self._tls.read(body.missing, free)  # type: ignore[assignment]
            body.missing -= count
            self.is_over = not count

    def send(self, data: bytes | memoryview) -> int:
        """Encrypt and send without blocking, and return how many plaintext bytes were sent.

        Bytes count as sent only when the socket has accepted all their TLS records. So nothing
        stays buffered here unless the caller knows that it has more to send.
        """
        taken = 0
        size = len(data)
        while taken < size:
            if not self._encrypted and not self._unsent:
                self._encrypt(memoryview(data)[taken:] if taken else data)
            if self._unsent and not self._flush():
                break
            taken = taken + self._encrypted
            self._encrypted = 0
        return taken

    def _encrypt(self, data: bytes | memoryview) -> None:
        if len(data) <= RECORD_BYTES:
            self._encrypted = self._tls.write(data)
            self._unsent = self._outgoing.read()
            return
        view = memoryview(data)[:SEND_BYTES]
        records = []
        while self._encrypted < len(view):
            at = self._encrypted
            self._encrypted += self._tls.write(view[at : at + RECORD_BYTES])
            records.append(self._outgoing.read())
        self._unsent = b"".join(records)

    def _send_own(self) -> None:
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
        if self._unsent and not self._flush():
            return False
        if self._tls.version() is None and not self._shake_hands():
            return False
        check_pinned(self._tls, self._fingerprint)
        return True

    def _shake_hands(self) -> bool:
        """Advance the TLS handshake without blocking, and return whether it is complete."""
        with suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()
        if self._outgoing.pending:  # our first message
            self._send_own()
            return False
        with suppress(BlockingIOError, ssl.SSLWantReadError):
            if not self._incoming.write(self.socket.recv(FEED_BYTES, AT_ONCE)):
                raise ConnectionResetError
            self._tls.do_handshake()
            self._send_own()
            return True
        return False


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
    with _as_file(identity) as public, _as_file(identity) as secret:
        context.load_cert_chain(public, secret)
    return context


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """Yield the path of a pipe with this short content, as `ssl` loads keys only from files."""
    reading, writing = os.pipe()
    try:
        with open(writing, "wb") as pipe:
            pipe.write(content)
        yield f"/dev/fd/{reading}"
    finally:
        os.close(reading)
