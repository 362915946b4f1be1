"""Messages on a plain TCP connection: the sizes of header and body, then both.

ZeroMQ has a framing of its own; this one is for the connections without it.
"""

from __future__ import annotations

import struct

from .messages import MAX_BODY_BYTES, MAX_HEADER_BYTES, WireError

_SIZES = struct.Struct("<II")
_PREFIX = _SIZES.size


def joined(frames: list[bytes]) -> bytes:
    """A message as one string of bytes."""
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


class FrameReader:
    """Splits a byte stream into messages; keeps at most one incomplete message."""

    __slots__ = ("_kept", "_needed")

    def __init__(self) -> None:
        self._kept = bytearray()
        self._needed = _PREFIX  # bytes of the incomplete message, as far as known

    @property
    def held_bytes(self) -> int:
        return len(self._kept)

    def feed(self, data: bytes) -> list[list[bytes]]:
        """The messages that are complete now, as frames. WireError if a size is above its limit:
        the connection is then unusable."""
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
        at, size, needed = 0, len(data), _PREFIX
        while size - at >= _PREFIX:
            header, body = _SIZES.unpack_from(data, at)
            if not 0 < header <= MAX_HEADER_BYTES or body > MAX_BODY_BYTES:
                raise WireError("a frame exceeds the size limit")
            needed = _PREFIX + header + body
            if size - at < needed:
                break
            start = at + _PREFIX
            middle, at = start + header, at + needed
            head = bytes(data[start:middle])
            messages.append([head, bytes(data[middle:at])] if body else [head])
            needed = _PREFIX
        if at < size:
            self._kept += data[at:] if at else data
            self._needed = needed
        return messages
