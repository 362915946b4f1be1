"""Lays out a value and its arrays as aligned sections, so that the arrays need not be copied.

    length | padding | the value without its arrays | length | padding | an array | ...

A length has 8 bytes, and each section starts at a multiple of `ALIGNMENT`. The first section refers
to each of the others once, in order. So no two arrays share memory, and none is decoded twice.
"""

from __future__ import annotations

import ctypes
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Protocol

from .pieces import Buffer as Buffer
from .pieces import Piece

ALIGNMENT: Final = 64  # as in .npy and Arrow
MIN_ALIGNMENT: Final = 16  # enough for any element's address, and what `bytearray` provides
_LENGTH = struct.Struct(">Q")


class Sliceable(Protocol):
    """A source of bytes that supports ``len`` and slicing, and may read each slice on demand."""

    def __len__(self) -> int: ...

    def __getitem__(self, span: slice, /) -> Buffer: ...


class Section:
    """A part of a value that is stored outside of its CBOR, and read back as a `memoryview`."""

    def buffers(self) -> Sequence[Piece]:
        """Return the section's bytes, without copying them where possible.

        Raises TypeError or ValueError if the section cannot be stored.
        """
        raise NotImplementedError


def join[P: Piece](sections: Iterable[Sequence[P]]) -> list[P | bytes]:
    """Return the buffers of a whole value: each section, preceded by its length and padding.

    Args:
        sections: The buffers of each section. They are passed on without being copied.
    """
    output: list[P | bytes] = []
    previous_end = 0
    for buffers in sections:
        size_bytes = sum(map(len, buffers))
        start = _next_section_start(previous_end)
        header = _LENGTH.pack(size_bytes).ljust(start - previous_end, b"\0")

        output.append(header)
        output.extend([buffer for buffer in buffers if len(buffer) > 0])
        previous_end = start + size_bytes
    return output


def split(data: Buffer) -> Iterator[memoryview]:
    """Yield a writable view of each length-prefixed section of a serialized value.

    A section is copied only if it is read-only or misaligned in ``data``.

    Raises:
        ValueError: The caller asks for more sections than there are.
    """
    view = memoryview(data)
    for start, end in spans(view):
        section = view[start:end]
        if _is_writable_and_aligned(section):
            yield section
        else:
            yield memoryview(bytearray(section))


def spans(data: Sliceable) -> Iterator[tuple[int, int]]:
    """Yield the start and end offset of each length-prefixed section of a serialized value.

    The caller is expected to know how many sections there are.

    Raises:
        ValueError: The caller asks for more sections than there are.
    """
    previous_end = 0
    while True:
        start = _next_section_start(previous_end)
        if start > len(data):
            break

        (size_bytes,) = _LENGTH.unpack(data[previous_end : previous_end + _LENGTH.size])
        end = start + size_bytes
        if end > len(data):
            break

        yield start, end
        previous_end = end

    raise ValueError("the value is cut off")


def _next_section_start(previous_end: int) -> int:
    """Return the first aligned offset that leaves room for a length after the previous section."""
    length_end = previous_end + _LENGTH.size
    padding_bytes = -length_end % ALIGNMENT
    return length_end + padding_bytes


def _is_writable_and_aligned(section: memoryview) -> bool:
    if section.readonly or len(section) == 0:  # ctypes cannot take the address of either.
        return False
    address = ctypes.addressof(ctypes.c_char.from_buffer(section))
    return address % MIN_ALIGNMENT == 0
