"""Messages on a direct connection: the sizes of header and body, then both.

ZeroMQ has a framing of its own; this one is for the connections without it. With keys they have
TLS, and the client sends the token of its `Ticket` before the first message.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from io import BytesIO

from tiercluster.platforms.memory import keep_pages_for_copy, uncleared

from .messages import MAX_BODY_BYTES, MAX_HEADER_BYTES, WireError

LARGE_BYTES = 64 * 1024  # a body of this size is not worth copying
BEGUN_BYTES = 8 * 1024  # a large body's buffer is allocated once this much of it has arrived
TOKEN_BYTES = 72

_SIZES = struct.Struct("<II")
_PREFIX = _SIZES.size
_TICKET = struct.Struct(f"<H32s{TOKEN_BYTES}s")


@dataclass(frozen=True, slots=True)
class Ticket:
    """The credentials for a direct connection with TLS.

    A ticket is sent as the body of a Welcome. Clients that do not support tickets ignore it.

    Attributes:
        port: The member's direct port.
        fingerprint: The SHA-256 of the certificate at that port.
        token: Authenticates the client in place of its CURVE key.
    """

    port: int
    fingerprint: bytes
    token: bytes = field(repr=False)

    def encode(self) -> bytes:
        return _TICKET.pack(self.port, self.fingerprint, self.token)

    @classmethod
    def decode(cls, body: bytes) -> Ticket | None:
        """Parse the body of a Welcome; return None if it is not a ticket."""
        return cls(*_TICKET.unpack(body)) if len(body) == _TICKET.size else None


def joined(frames: list[bytes]) -> bytes:
    """Encode a message as one byte string: the two sizes, the header and the body."""
    if len(frames) == 1:
        return _SIZES.pack(len(frames[0]), 0) + frames[0]
    header, body = frames
    return b"".join((_SIZES.pack(len(header), len(body)), header, body))


def pieces(frames: list[bytes]) -> tuple[bytes, ...]:
    """Like `joined`, but the body is not copied."""
    if len(frames) == 1:
        return (joined(frames),)
    header, body = frames
    return _SIZES.pack(len(header), len(body)) + header, body


class Body:
    """A large message body that is being received straight into its final `bytes` object.

    The receiver writes into `free`, and subtracts the number of bytes from ``missing``.
    """

    __slots__ = ("_buffer", "header", "missing", "size")

    def __init__(self, header: bytes, size: int) -> None:
        self.header = header
        self.size = self.missing = size
        keep_pages_for_copy(size)  # decoding makes one
        # Unlike a bytearray, a BytesIO gives its memory away without a copy, once no view is left.
        self._buffer = BytesIO(uncleared(bytes, size))

    def free(self) -> memoryview:
        """Return a view of the unfilled end of the buffer. The caller must not keep the view."""
        return self._buffer.getbuffer()[self.size - self.missing :]

    def fill(self, data: bytes | memoryview) -> memoryview:
        """Copy as much of ``data`` as the body still lacks, and return the surplus."""
        count = min(len(data), self.missing)
        view = memoryview(data)
        self.free()[:count] = view[:count]
        self.missing -= count
        return view[count:]

    def frames(self) -> list[bytes]:
        return [self.header, self._buffer.getvalue()]


class FrameReader:
    """Splits a byte stream into messages, buffering at most one incomplete message.

    While ``body`` is set, the caller may receive straight into it, and `feed` only the bytes that
    follow the body.
    """

    __slots__ = ("_kept", "_needed", "body")

    def __init__(self) -> None:
        self._kept = bytearray()
        self._needed = _PREFIX  # bytes to keep before anything more can be done
        self.body: Body | None = None

    @property
    def held_bytes(self) -> int:
        body = self.body
        return len(self._kept) if body is None else len(body.header) + body.size

    @property
    def begun_bytes(self) -> int:
        """How much of the incomplete message has arrived."""
        return self.held_bytes - (self.body.missing if self.body else 0)

    def feed(self, data: bytes) -> list[list[bytes]]:
        """Consume received bytes, and return the frames of each message that is now complete.

        Raises:
            WireError: A size exceeds its limit. The connection is then unusable.
        """
        if (body := self.body) is not None:
            rest = body.fill(data)
            if body.missing:
                return []
            self.body = None
            return [body.frames(), *self._split(rest)]
        if self._kept:
            self._kept += data
            if len(self._kept) < self._needed:
                return []
            kept, self._kept = self._kept, bytearray()
            return self._split(memoryview(kept))
        if len(data) > _PREFIX:  # usually exactly one small message
            header, body = _SIZES.unpack_from(data)
            middle = _PREFIX + header
            if middle + body == len(data) <= MAX_HEADER_BYTES and header:
                return [[data[_PREFIX:middle], data[middle:]] if body else [data[_PREFIX:]]]
        return self._split(data)

    def _split(self, data: bytes | memoryview) -> list[list[bytes]]:
        messages: list[list[bytes]] = []
        at = 0
        size = len(data)
        needed = _PREFIX
        while size - at >= _PREFIX:
            header, body = _SIZES.unpack_from(data, at)
            if not 0 < header <= MAX_HEADER_BYTES or body > MAX_BODY_BYTES:
                raise WireError("a frame exceeds the size limit")
            start = at + _PREFIX
            needed = _PREFIX + header + body
            middle = start + header
            if size - at < needed:
                if body >= LARGE_BYTES:
                    needed = _PREFIX + header + BEGUN_BYTES
                if size - at >= needed:
                    self.body = Body(bytes(data[start:middle]), body)
                    self.body.fill(memoryview(data)[middle:])
                    return messages
                break
            at += needed
            head = bytes(data[start:middle])
            messages.append([head, bytes(data[middle:at])] if body else [head])
            needed = _PREFIX
        if at < size:
            self._kept += data[at:] if at else data
            self._needed = needed
        return messages
