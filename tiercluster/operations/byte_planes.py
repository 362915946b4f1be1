"""Rearranges a frame of numbers by the positions of their bytes, so that it compresses better.

Tables keep counts, years and IDs in 8 bytes each, most of which are always zero. *Plane* n of a
block consists of byte n of each of the block's 8-byte words. A rearranged frame has:

    map       for each plane, and within it for each block: 1 if the plane has any byte but zero
    planes    the planes that the map marks, in the same order
    rest      the bytes after the last whole block

Floats have no such zeros, but their exponents vary little. `split_floats` gathers each of the 8
planes of a whole frame, so that the exponents are not mixed with the noise of the mantissas. That
works for floats of 2, 4 and 8 bytes, at any alignment.

Only a writer needs NumPy, which any process with such data has loaded.
"""

from __future__ import annotations

import re
import sys
from importlib import import_module
from types import ModuleType
from typing import Final

from tiercluster.values.pieces import Buffer

WORD_BYTES: Final = 8
PLANE_BYTES: Final = 1024
BLOCK_BYTES: Final = WORD_BYTES * PLANE_BYTES
MAX_KEPT_SHARE: Final = 3 / 4  # of the planes; with more, the data is not likely to be numbers

_MARKED_BLOCKS = re.compile(b"\1+")


def split(frame: Buffer) -> bytes | None:
    """Return a frame in its rearranged form, which is shorter; None if that would not pay."""
    block_count = len(frame) // BLOCK_BYTES
    numpy = _loaded_numpy()
    if block_count == 0 or numpy is None:
        return None

    words = numpy.frombuffer(frame, numpy.uint64, block_count * PLANE_BYTES)
    used_bits = numpy.bitwise_or.reduce(words.reshape(block_count, PLANE_BYTES), axis=1)
    is_kept = used_bits.view(numpy.uint8).reshape(block_count, WORD_BYTES).T != 0
    if numpy.count_nonzero(is_kept) > MAX_KEPT_SHARE * is_kept.size:
        return None

    blocks = words.view(numpy.uint8).reshape(block_count, PLANE_BYTES, WORD_BYTES)
    planes = numpy.ascontiguousarray(blocks.transpose(2, 0, 1)[is_kept])
    return b"".join((is_kept.tobytes(), planes, frame[block_count * BLOCK_BYTES :]))


def join(rearranged: bytes, size_bytes: int) -> bytearray:
    """Reverse `split` for a frame of this size, raising ValueError for malformed input."""
    block_count, rest_bytes = divmod(size_bytes, BLOCK_BYTES)
    map_bytes = WORD_BYTES * block_count
    planes_bytes = rearranged.count(1, 0, map_bytes) * PLANE_BYTES
    if len(rearranged) != map_bytes + planes_bytes + rest_bytes:
        raise ValueError("the planes of a frame do not match their map")

    frame = bytearray(size_bytes)
    position = map_bytes
    for plane in range(WORD_BYTES):
        marks = rearranged[plane * block_count : (plane + 1) * block_count]
        for run in _MARKED_BLOCKS.finditer(marks):
            end = position + len(run[0]) * PLANE_BYTES
            places = slice(run.start() * BLOCK_BYTES + plane, run.end() * BLOCK_BYTES, WORD_BYTES)
            frame[places] = rearranged[position:end]
            position = end

    frame[block_count * BLOCK_BYTES :] = rearranged[position:]
    return frame


def split_floats(frame: Buffer) -> list[memoryview] | None:
    """Return the 8 planes of a frame, whose lengths may differ by one; None without NumPy."""
    numpy = _loaded_numpy()
    if numpy is None:
        return None

    data = numpy.frombuffer(frame, numpy.uint8)
    return [memoryview(data[plane::WORD_BYTES].copy()) for plane in range(WORD_BYTES)]


def join_floats(planes: bytes) -> Buffer:
    """Return the frame whose planes, from `split_floats`, were concatenated into these bytes."""
    size_bytes = len(planes)

    # The same assignments work on both types, but NumPy's are twice as fast, and release the GIL.
    numpy = _loaded_numpy()
    if numpy is None:
        source = planes
        frame = bytearray(size_bytes)
    else:
        source = numpy.frombuffer(planes, numpy.uint8)
        frame = numpy.empty(size_bytes, numpy.uint8)

    start = 0
    for plane in range(WORD_BYTES):
        end = start + len(range(plane, size_bytes, WORD_BYTES))
        frame[plane::WORD_BYTES] = source[start:end]
        start = end
    return memoryview(frame)


def _loaded_numpy() -> ModuleType | None:
    if sys.modules.get("numpy") is None:
        return None
    return import_module("numpy")  # This waits if another thread is still importing it.
