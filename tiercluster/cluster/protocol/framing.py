"""Frames messages on a direct TCP connection: the sizes of header and body, followed by both.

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
_PREFIX_BYTES = _SIZES.size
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
        self.size = size
        self.missing = size
        keep_pages_for_copy(size)  # Decoding the body will copy it.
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

    __slots__ = ("_buffered", "_needed_bytes", "body")

    def __init__(self) -> None:
        self._buffered = bytearray()
        self._needed_bytes = _PREFIX_BYTES  # bytes to keep before anything more can be done
        self.body: Body | None = None

    @property
    def held_bytes(self) -> int:
        body = self.body
        return len(self._buffered) if body is None else len(body.header) + body.size

    @property
    def begun_bytes(self) -> int:
        """How much of the incomplete message has arrived."""
        return self.held_bytes - (self.body.missing if self.body else 0)

    def feed(self, data: bytes) -> list[list[bytes]]:
        """Consume received bytes, and return the frames of each message that is now complete.

        Raises:
            WireError: A size exceeds its limit. The connection is then unusable.
        """
        body = self.body
        if body is not None:  # The data continues a large body.
            surplus = body.fill(data)
            if body.missing:
                return []
            self.body = None
            return [body.frames(), *self._split(surplus)]

        if self._buffered:  # The data continues a buffered message.
            self._buffered += data
            if len(self._buffered) < self._needed_bytes:
                return []
            buffered, self._buffered = self._buffered, bytearray()
            return self._split(memoryview(buffered))

        # Hot path: the data is usually exactly one small message.
        if len(data) > _PREFIX_BYTES:
            header_bytes, body_bytes = _SIZES.unpack_from(data)
            body_start = _PREFIX_BYTES + header_bytes
            message_bytes = body_start + body_bytes
            # A message of at most MAX_HEADER_BYTES is within the limits for both header and body.
            if header_bytes and message_bytes == len(data) and message_bytes <= MAX_HEADER_BYTES:
                if body_bytes:
                    return [[data[_PREFIX_BYTES:body_start], data[body_start:]]]
                return [[data[_PREFIX_BYTES:]]]
        return self._split(data)

    def _split(self, data: bytes | memoryview) -> list[list[bytes]]:
        """Return the frames of the complete messages in ``data``, and keep the rest for later.

        Each message is laid out as: size of the header | size of the body | header | body.
        """
        messages: list[list[bytes]] = []
        message_start = 0
        data_end = len(data)
        needed_bytes = _PREFIX_BYTES  # of an incomplete message, before it is looked at again

        while message_start + _PREFIX_BYTES <= data_end:
            header_bytes, body_bytes = _SIZES.unpack_from(data, message_start)
            if not 0 < header_bytes <= MAX_HEADER_BYTES or body_bytes > MAX_BODY_BYTES:
                raise WireError("a frame exceeds the size limit")
            header_start = message_start + _PREFIX_BYTES
            body_start = header_start + header_bytes
            message_end = body_start + body_bytes

            if message_end <= data_end:  # The message is complete.
                header = bytes(data[header_start:body_start])
                if body_bytes:
                    messages.append([header, bytes(data[body_start:message_end])])
                else:
                    messages.append([header])
                message_start = message_end
                continue

            if body_bytes < LARGE_BYTES:  # Wait for the whole message.
                needed_bytes = message_end - message_start
                break
            if data_end - body_start < BEGUN_BYTES:  # Wait for the beginning of the large body.
                needed_bytes = _PREFIX_BYTES + header_bytes + BEGUN_BYTES
                break

            # Receive the rest of the large body straight into a buffer of its own.
            self.body = Body(bytes(data[header_start:body_start]), body_bytes)
            self.body.fill(memoryview(data)[body_start:])
            return messages

        if message_start < data_end:
            self._buffered += data[message_start:] if message_start else data
            self._needed_bytes = needed_bytes
        return messages
