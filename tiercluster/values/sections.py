"""A value in sections, so that its arrays are neither copied to be sent nor to be read.

    length | padding | the value without its arrays | length | padding | an array | ...

A length has 8 bytes, and each section starts at a multiple of `ALIGNMENT`. The first section uses
the others once each, in their order: so no two arrays share memory, and none is made twice.
"""

from __future__ import annotations

import ctypes
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Protocol, TypeVar

from .pieces import Buffer as Buffer
from .pieces import Piece

ALIGNMENT: Final = 64  # as in .npy and Arrow
MIN_ALIGNMENT: Final = 16  # enough for any element's address, and what `bytearray` provides
_LENGTH = struct.Struct(">Q")

P = TypeVar("P", bound=Piece)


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


def join(sections: Iterable[Sequence[P]]) -> list[P | bytes]:
    """Return the buffers of a whole value: each section, preceded by its length and padding."""
    joined: list[P | bytes] = []
    end = 0
    for buffers in sections:
        size = sum(map(len, buffers))
        start = _start_after(end)
        joined += (_LENGTH.pack(size).ljust(start - end, b"\0"), *filter(len, buffers))
        end = start + size
    return joined


def split(data: Buffer) -> Iterator[memoryview]:
    """Yield a writable view of each length-prefixed section of a serialized value.

    A section is copied only if it is read-only or misaligned in ``data``.

    Raises:
        ValueError: The caller takes more sections than there are.
    """
    whole = memoryview(data)
    for start, end in spans(whole):
        section = whole[start:end]
        yield section if _is_usable(section) else memoryview(bytearray(section))


def spans(data: Sliceable) -> Iterator[tuple[int, int]]:
    """Yield the start and end offset of each length-prefixed section of a serialized value.

    Asking for more sections than there are raises ValueError.
    """
    end = 0
    while (start := _start_after(end)) <= len(data):
        end = start + _LENGTH.unpack(data[end : end + _LENGTH.size])[0]
        if end > len(data):
            break
        yield start, end
    raise ValueError("the value is cut off")


def _start_after(end: int) -> int:
    return end + _LENGTH.size + -(end + _LENGTH.size) % ALIGNMENT


def _is_usable(section: memoryview) -> bool:
    if section.readonly or not section:
        return False
    return ctypes.addressof(ctypes.c_char.from_buffer(section)) % MIN_ALIGNMENT == 0
