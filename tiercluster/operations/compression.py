"""The format of a compressed value, and the rule for which values are worth compressing.

A value is cut into *frames* of 256 KiB, which are compressed independently with Zstandard:

    header    the flags and the size of the original value
    frames    for each frame: its stored length in 4 bytes, and then its stored bytes
    index     the stored length of each frame again, for readers that seek

A frame that does not shrink is stored as it is, and is recognized by its length. A frame of small
numbers or of floats is compressed as `byte_planes`, and begins with a marker for its kind. An entry
holds all three sections. For a value in files, the manifest holds the header, and the files the
rest.

Older clients report a frame of floats as damaged. So a writer must ask for such frames, with
``splits_floats``, and does so only for values whose readers treat damage as a miss.

The reasons are in docs/design/large-values.md#compression.
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections.abc import Sequence
from functools import cache
from itertools import accumulate
from struct import Struct
from typing import Final, NamedTuple

from zstandard import (
    COMPRESSOBJ_FLUSH_BLOCK,
    ZstdCompressionParameters,
    ZstdCompressor,
    ZstdDecompressor,
    ZstdError,
    frame_content_size,
)

from tiercluster.errors import SerializationError
from tiercluster.platforms.memory import copy_without_gil
from tiercluster.platforms.proc import usable_cores
from tiercluster.values.encodings import COMPRESSED, ENVELOPE, MANIFEST
from tiercluster.values.envelopes import COMPRESSION_HEADER
from tiercluster.values.pieces import Buffer, Deferred, Piece, view_of

from . import byte_planes

FRAME_BYTES: Final = 2**18  # before compression; the last frame of a value may be shorter
LENGTH: Final = Struct(">I")
HEADER_BYTES: Final = COMPRESSION_HEADER.size

LEVEL: Final = 1
MIN_VALUE_BYTES: Final = 32 * 2**10  # a smaller value crosses a network in a few packets anyway
MAX_STORED_SHARE: Final = 7 / 8  # data that stays larger than this is not worth decompressing
MIN_FLOATS_SHARE: Final = 3 / 4  # data that shrinks below this has repetitions, which planes break
MAX_HELPERS: Final = 4  # threads for one value
MIN_THREAD_BYTES: Final = 2**17  # less is done sooner than it is handed to another thread

MIN_SAMPLE_BYTES: Final = 4096
FLOATS_SAMPLE_BYTES: Final = 2**14  # in a shorter one, the code tables of 8 planes weigh too much
SAMPLE_DIVISOR: Final = 4096  # above the minimum, a sample is this fraction (1 / n) of the value
BYTES_PER_SAMPLE: Final = 2**19
MIN_SAMPLES: Final = 3
MAX_SAMPLES: Final = 32
DEFERRED_SAMPLE_STEP: Final = 8  # a deferred piece must be encoded, so only every n-th is sampled

_MIN_BYTES_PER_FRAME = 2 * LENGTH.size + 1  # its length, one byte, and its item in the index
_PLANES_MARKER = b"P"  # Zstandard's own output never begins with this
_FLOATS_MARKER = b"F"  # nor with this
_MAX_WINDOW_BYTES = FRAME_BYTES  # the most memory that a frame may ask Zstandard for
_DAMAGED_MESSAGE = (
    "the stored value is damaged (it cannot be decompressed): delete or overwrite its key"
)


class Damaged(SerializationError):
    """A compressed value is malformed, or does not have the size that it declares."""

    def __init__(self, message: str = _DAMAGED_MESSAGE) -> None:
        super().__init__(message)


class Header(NamedTuple):
    """The encoding and the size that a compressed value has once it is decompressed."""

    flags: int
    size_bytes: int

    @property
    def frame_count(self) -> int:
        return -(-self.size_bytes // FRAME_BYTES)

    @property
    def index_bytes(self) -> int:
        return self.frame_count * LENGTH.size

    def fits(self, stored_bytes: int) -> bool:
        """Return whether frames and an index of this total size could hold such a value."""
        is_nested = self.flags in (COMPRESSED, ENVELOPE, MANIFEST)
        return not is_nested and 0 < self.frame_count * _MIN_BYTES_PER_FRAME <= stored_bytes

    def pack(self) -> bytes:
        return COMPRESSION_HEADER.pack(*self)


def read_header(data: Buffer) -> Header:
    """Parse the header at the start of ``data``. Raise `Damaged` only if it is cut off."""
    if len(data) < HEADER_BYTES:
        raise Damaged
    return Header._make(COMPRESSION_HEADER.unpack_from(data))


class Index:
    """Tells where a compressed value's frames are. Offsets count from the first frame.

    Args:
        index: The value's index.
        frames_bytes: The size of all its frames, which the index must add up to.

    Raises:
        Damaged: The index does not add up.
    """

    def __init__(self, index: Buffer, frames_bytes: int) -> None:
        sizes = (LENGTH.size + length for (length,) in LENGTH.iter_unpack(index))
        self._offsets = list(accumulate(sizes, initial=0))
        if self._offsets[-1] != frames_bytes:
            raise Damaged

    def locate(self, start: int, end: int) -> range:
        """Return the stored bytes of the frames that hold a range of the original value.

        Raises:
            Damaged: The frames would be larger than the bytes that they hold.
        """
        first_frame = start // FRAME_BYTES
        end_frame = -(-end // FRAME_BYTES)
        stored = range(self._offsets[first_frame], self._offsets[end_frame])
        if len(stored) > (end_frame - first_frame) * (LENGTH.size + FRAME_BYTES):
            raise Damaged
        return stored


# --- frames ---------------------------------------------------------------------------------------


class _Contexts(threading.local):
    """Zstandard's objects, which are slow to create, and which threads cannot share."""

    def __init__(self) -> None:
        self.compressor = ZstdCompressor(level=LEVEL)
        # Planes of floats repeat only by chance. Hardly looking for that is faster, and better.
        floats = ZstdCompressionParameters.from_level(
            LEVEL, source_size=FRAME_BYTES, min_match=7, hash_log=6
        )
        self.floats_compressor = ZstdCompressor(compression_params=floats)
        self.decompressor = ZstdDecompressor(max_window_size=_MAX_WINDOW_BYTES)


_contexts = _Contexts()


def pack_frame(data: Buffer, *, samples_first: bool = False, splits_floats: bool = False) -> bytes:
    """Return a frame as it is stored: its length, and its bytes, compressed if that saves enough.

    Args:
        data: The original bytes.
        samples_first: Try the usual compression on a sample, and on the frame only if that wins.
        splits_floats: Also consider compressing the frame as floats.
    """
    view = memoryview(data)
    compressed = None
    if samples_first:
        share = _stored_share(view[:MIN_SAMPLE_BYTES])
    else:
        compressed = _compress(data)
        share = len(compressed) / len(data)

    may_be_floats = splits_floats and share > MIN_FLOATS_SHARE
    if may_be_floats and _floats_share(view[:FLOATS_SAMPLE_BYTES]) < min(share, MAX_STORED_SHARE):
        compressed = _compress_floats(data)
    elif samples_first and share < MAX_STORED_SHARE:
        compressed = _compress(data)

    stored = data
    if compressed is not None and len(compressed) < MAX_STORED_SHARE * len(data):
        stored = compressed
    return b"".join((LENGTH.pack(len(stored)), stored))


def needed_usual_compression(frame: bytes, original_bytes: int) -> bool:
    """Return False if `pack_frame` has left a frame as it was, or has compressed it as floats."""
    return len(frame) <= original_bytes and not frame.startswith(_FLOATS_MARKER, LENGTH.size)


def _compress(data: Buffer) -> bytes:
    planes = byte_planes.split(data)
    if planes is None:
        return _contexts.compressor.compress(data)
    return _PLANES_MARKER + _contexts.compressor.compress(planes)


def _compress_floats(data: Buffer) -> bytes | None:
    """Compress each byte plane into a block of its own, which gives it its own Huffman code."""
    planes = byte_planes.split_floats(data)
    if planes is None:
        return None

    stream = _contexts.floats_compressor.compressobj(size=len(data))
    pieces = [_FLOATS_MARKER]
    for plane in planes:
        pieces.append(stream.compress(plane))
        pieces.append(stream.flush(COMPRESSOBJ_FLUSH_BLOCK))
    pieces.append(stream.flush())
    return b"".join(pieces)


def unpack_frame(stored: memoryview, into: memoryview) -> None:
    """Fill ``into`` from the stored bytes of a frame, or raise `Damaged` if they do not fit it."""
    if len(stored) == len(into):
        into[:] = stored
    elif stored[: len(_PLANES_MARKER)] == _PLANES_MARKER:
        _decompress_planes(stored[len(_PLANES_MARKER) :], into)
    elif stored[: len(_FLOATS_MARKER)] == _FLOATS_MARKER:
        _decompress_floats(stored[len(_FLOATS_MARKER) :], into)
    else:
        _decompress(stored, into)


def _decompress_planes(stored: memoryview, into: memoryview) -> None:
    try:
        if not 0 < frame_content_size(stored) <= len(into):  # This much will be allocated.
            raise Damaged
        frame = byte_planes.join(_contexts.decompressor.decompress(stored), len(into))
    except ZstdError, ValueError:
        raise Damaged from None
    copy_without_gil(frame, into)


def _decompress_floats(stored: memoryview, into: memoryview) -> None:
    try:
        if frame_content_size(stored) != len(into):  # This much will be allocated.
            raise Damaged
        planes = _contexts.decompressor.decompress(stored)
    except ZstdError:
        raise Damaged from None
    into[:] = byte_planes.join_floats(planes)


def _decompress(stored: memoryview, into: memoryview) -> None:
    try:
        if frame_content_size(stored) != len(into):
            raise Damaged
        # The buffer limits the output, whatever the frame claims.
        filled_bytes = _contexts.decompressor.stream_reader(stored).readinto(into)
    except ZstdError:
        raise Damaged from None
    if filled_bytes != len(into):
        raise Damaged


# --- what to compress -----------------------------------------------------------------------------


def estimate_stored_bytes(buffers: Sequence[Piece], *, splits_floats: bool = False) -> int | None:
    """Estimate a value's size after compression, from evenly spaced samples.

    Returns:
        None if the value is not worth compressing.
    """
    starts = list(accumulate(map(len, buffers), initial=0))
    size_bytes = starts[-1]
    if size_bytes < MIN_VALUE_BYTES:
        return None

    sample_count = min(max(size_bytes // BYTES_PER_SAMPLE, MIN_SAMPLES), MAX_SAMPLES)
    sample_bytes = min(max(size_bytes // SAMPLE_DIVISOR, MIN_SAMPLE_BYTES), FRAME_BYTES)
    taken_bytes = max(sample_bytes, FLOATS_SAMPLE_BYTES) if splits_floats else sample_bytes
    step_bytes = size_bytes // sample_count

    shares: list[float] = []
    deferred_shares: list[float] = []
    for position in range(step_bytes // 2, size_bytes, step_bytes):
        index = bisect_right(starts, position) - 1
        is_deferred = isinstance(buffers[index], Deferred)
        if is_deferred and len(deferred_shares) % DEFERRED_SAMPLE_STEP:
            share = deferred_shares[-1]
        else:
            offset = position - starts[index]
            sample = memoryview(_take(buffers, index, offset, taken_bytes))
            share = _stored_share(sample[:sample_bytes])
            if splits_floats and share > MIN_FLOATS_SHARE:
                share = min(share, _floats_share(sample))

        shares.append(share)
        if is_deferred:
            deferred_shares.append(share)

    mean_share = sum(shares) / len(shares)
    return int(mean_share * size_bytes) if mean_share < MAX_STORED_SHARE else None


def _take(buffers: Sequence[Piece], index: int, offset: int, size_bytes: int) -> Buffer:
    """Return up to ``size_bytes`` of the buffers, from an offset in the buffer at ``index``."""
    start = view_of(buffers[index])[offset : offset + size_bytes]
    if len(start) == size_bytes:
        return start

    sample = bytearray(start)
    while len(sample) < size_bytes and index + 1 < len(buffers):
        index += 1
        sample += view_of(buffers[index])[: size_bytes - len(sample)]
    return sample


def _stored_share(sample: Buffer) -> float:
    return min(len(_contexts.compressor.compress(sample)) / len(sample), 1.0)


def _floats_share(sample: Buffer) -> float:
    compressed = _compress_floats(sample)
    return 1.0 if compressed is None else len(compressed) / len(sample)


def helper_count(size_bytes: int) -> int:
    """Return how many threads to start for this many original bytes.

    One core is left for the caller, which works too, and also has to send or receive the bytes.
    """
    frame_count = size_bytes // FRAME_BYTES
    return min(frame_count // 2, MAX_HELPERS, max(_cores() - 1, 1))


_cores = cache(usable_cores)
