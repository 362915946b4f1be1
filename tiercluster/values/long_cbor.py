"""Encodes and decodes long CBOR piece by piece, so that a large value is not in memory twice.

cbor2 would hold the whole result twice, so we let it encode at most MAX_WHOLE_BYTES at a time.
If a container is longer than that, we write the container's header ourselves, and pass its items
to cbor2 in batches. The pieces add up to the very bytes that cbor2 would have written.

Each batch is encoded twice, because a value's size must be known before its first byte is stored.

`ConsumingReader` is the counterpart for decoding.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from itertools import chain
from typing import Any, Final, NoReturn

import cbor2

from tiercluster.platforms.memory import discard_pages

from .headroom import MIN_CHECKED_BYTES, require_memory
from .limits import MAX_VALUE_BYTES
from .pieces import PIECE_BYTES, Deferred, Piece

MAX_WHOLE_BYTES: Final = MAX_VALUE_BYTES
MAX_BATCH_BYTES: Final = 2 * PIECE_BYTES
_MAX_BATCH_GROWTH = 8  # the factor by which a batch may have more items than the one before
_SET_TAG = 258
_INVALID_FIRST_BYTE = 0xFF  # the "break" code, with which no CBOR can begin

Encoders = Mapping[type, Callable[[cbor2.CBOREncoder, Any], None]]


class Major(IntEnum):
    """The major types of CBOR whose header has a length or a tag (RFC 8949, section 3.1)."""

    BYTES = 2
    TEXT = 3
    ARRAY = 4
    MAP = 5
    TAG = 6


@dataclass(frozen=True, slots=True)
class LongString:
    """A placeholder for bytes or a string that is too long to build, and exists only as pieces."""

    major: Major
    pieces: Sequence[Piece]


class _TooLong(ValueError):
    """The data cannot be encoded all at once."""


class _LimitedFile(list[bytes]):
    """Collects what cbor2 writes, and raises `_TooLong` once that exceeds ``room_bytes``."""

    room_bytes = MAX_WHOLE_BYTES

    def writable(self) -> bool:
        return True

    def write(self, data: bytes) -> None:
        self.room_bytes -= len(data)
        if self.room_bytes < 0:
            raise _TooLong
        self.append(data)


class Encoder:
    """Encodes plain data, which may contain a `LongString` wherever a string is allowed.

    Args:
        encoders: cbor2's encoder for each type.
    """

    def __init__(self, encoders: Encoders) -> None:
        self._encoders = {**encoders, LongString: _raise_too_long}
        self._batch_encoders = {**self._encoders, str: _encode_text, bytes: _encode_bytes}

    def encode(self, plain: Any) -> bytes | list[Piece]:
        """Return the CBOR of the data: as bytes if it is short, and otherwise in pieces.

        The data must not change until the pieces have been written.
        """
        # Most values are short, so first try to encode in one go, into a file of limited size.
        file: Any = _LimitedFile()
        try:
            cbor2.dump(plain, file, encoders=self._encoders)
        except _TooLong:
            file.clear()  # Free the partial output before starting again.
            return list(self._encode_in_pieces(plain))

        return b"".join(file)

    def _encode_in_pieces(self, item: Any) -> Iterator[Piece]:
        """Yield the CBOR of an item that is too long to encode at once, as a series of pieces.

        We write the header of a string or a container ourselves, followed by its contents.
        """
        match item:
            case LongString(major, pieces):
                yield _header(major, sum(map(len, pieces)))
                yield from pieces
            case str():
                yield from self._encode_in_pieces(_encode_text_lazily(item))
            case bytes():
                yield _header(Major.BYTES, len(item))
                yield item
            case list() | tuple():
                yield _header(Major.ARRAY, len(item))
                yield from self._encode_in_batches(item)
            case dict():
                yield _header(Major.MAP, len(item))
                keys_and_values = list(chain.from_iterable(item.items()))
                yield from self._encode_in_batches(keys_and_values)
            case set():
                yield _header(Major.TAG, _SET_TAG)
                yield from self._encode_in_pieces(list(item))
            case cbor2.CBORTag():
                yield _header(Major.TAG, item.tag)
                yield from self._encode_in_batches([item.value])
            case _:  # Anything else cannot be split.
                yield cbor2.dumps(item, encoders=self._encoders)

    def _encode_in_batches(self, items: Sequence[Any]) -> Iterator[Piece]:
        """Yield the CBOR of a container's items, as one piece for each batch of items.

        The size of an item is unknown until it is encoded, so the number of items in a batch adapts
        as we go, aiming at PIECE_BYTES.
        """
        start = 0
        batch_size = 1
        while start < len(items):
            end = min(start + batch_size, len(items))
            count = end - start
            cbor_array = self._encode_batch_if_it_fits(items[start:end])

            if cbor_array is None and count > 1:
                # Try again from the same position, with far fewer items.
                batch_size = max(count // 4, 1)
                continue

            if cbor_array is None:
                # This item is too long even by itself, so it has to be split in turn.
                yield from self._encode_in_pieces(items[start])
                batch_size = 1
            else:
                # To save memory, the piece drops these bytes, and encodes them again when written.
                encode_again = partial(self._encode_slice, items, start, end)
                yield Deferred.like(_strip_array_header(cbor_array, count), make=encode_again)

                # Estimate how many items will fill a piece, judging by the size of this batch.
                estimate = batch_size * PIECE_BYTES // len(cbor_array)
                batch_size = max(min(estimate, _MAX_BATCH_GROWTH * batch_size), 1)
            start = end

    def _encode_batch_if_it_fits(self, batch: Sequence[Any]) -> bytes | None:
        """Return the items as a CBOR array, or None if that would exceed MAX_BATCH_BYTES."""
        try:
            return self._encode_batch(batch)
        except _TooLong:
            return None

    def _encode_slice(self, items: Sequence[Any], start: int, end: int) -> memoryview:
        array = self._encode_batch(items[start:end])
        return _strip_array_header(array, count=end - start)

    def _encode_batch(self, batch: Sequence[Any]) -> bytes:
        file: Any = _LimitedFile()
        file.room_bytes = MAX_BATCH_BYTES
        cbor2.dump(batch, file, encoders=self._batch_encoders)
        return b"".join(file)


class ConsumingReader(io.RawIOBase):
    """A file that frees the memory of long CBOR while cbor2 turns it into objects.

    Reading destroys the buffer. It raises `ShortOfMemory` if the objects would not fit.
    """

    def __init__(self, data: memoryview) -> None:
        self._data = data
        self._position = 0
        self._freed_bytes = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True  # or cbor2 would read each item separately

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        return self._position  # cbor2 only seeks when it is done, to return what it has read ahead

    def read(self, size: int = -1, /) -> bytes:
        """Return the next bytes, and free the memory of those that have been read so far."""
        start = self._position
        end = len(self._data) if size < 0 else start + size
        chunk = bytes(self._data[start:end])
        self._position += len(chunk)

        # Freed memory reads as zeros, which are valid CBOR. Make the first byte invalid, and never
        # free it, so that an attempt to decode the buffer again fails.
        if start == 0:
            self._data[0] = _INVALID_FIRST_BYTE

        if self._position - self._freed_bytes >= MIN_CHECKED_BYTES:
            first_to_free = self._freed_bytes + 1  # The +1 spares the invalid first byte.
            discard_pages(self._data[first_to_free : self._position])
            self._freed_bytes = self._position
            require_memory(MIN_CHECKED_BYTES)  # for the objects that will be decoded next
        return chunk


def without_copy(string: str | bytes) -> str | bytes | LongString:
    """Return a `LongString` for a string that cbor2 must not see, as it would copy it twice."""
    if len(string) <= MAX_WHOLE_BYTES:
        return string
    if isinstance(string, str):
        return _encode_text_lazily(string)
    return LongString(Major.BYTES, [string])


def _encode_text_lazily(text: str) -> LongString:
    """Split a long string into pieces that are converted to UTF-8 only when they are written."""

    def encode(start: int) -> bytes:
        return text[start : start + PIECE_BYTES].encode()

    starts = range(0, len(text), PIECE_BYTES)
    pieces = [Deferred(len(encode(start)), partial(encode, start)) for start in starts]
    return LongString(Major.TEXT, pieces)


def _header(major: Major, argument: int) -> bytes:
    file = io.BytesIO()
    cbor2.CBOREncoder(file).encode_length(major, argument)
    return file.getvalue()


def _strip_array_header(array: bytes, count: int) -> memoryview:
    return memoryview(array)[len(_header(Major.ARRAY, count)) :]


def _raise_too_long(encoder: cbor2.CBOREncoder, string: LongString) -> NoReturn:
    raise _TooLong


def _encode_text(encoder: cbor2.CBOREncoder, text: str) -> None:
    """Write a string as CBOR, raising `_TooLong` before copying it if it exceeds a batch."""
    if len(text) > MAX_BATCH_BYTES:
        raise _TooLong

    # Unless a text is ASCII, cbor2 leaves a copy in UTF-8 attached to it for as long as it lives.
    if text.isascii():
        encoder.encode_string(text)
    else:
        data = text.encode()
        encoder.encode_length(Major.TEXT, len(data))
        encoder.write(data)


def _encode_bytes(encoder: cbor2.CBOREncoder, data: bytes) -> None:
    if len(data) > MAX_BATCH_BYTES:
        raise _TooLong
    encoder.encode_bytes(data)
