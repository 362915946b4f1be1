"""How a block is stored, and the table that finds blocks in one segment file. No I/O."""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections.abc import Sequence

import xxhash

from tiercluster.node.tiers.blocks import Buffer

Block = tuple[int, bytes]  # number and content

MAGIC = 0x434F4C44
HEADER = struct.Struct("=IIQQ")  # magic, length, number, checksum
MAX_SEGMENT_BYTES = 2**32 - 1  # offsets take four bytes
NOWHERE = 2**64  # above every number


class Damaged(Exception):
    """Something on the disk is not what was written there."""


def stored_bytes(blocks: Sequence[Block]) -> int:
    """What these blocks take on the disk."""
    return sum(HEADER.size + len(content) for _, content in blocks)


def seal(blocks: Sequence[Block], seed: int) -> bytes:
    """The blocks as they are stored. The ``seed`` is another one for each store, so that no block
    of an earlier store can be taken for one of this."""
    parts = []
    for number, content in blocks:
        total = _checksum(number, content, seed)
        parts += [HEADER.pack(MAGIC, len(content), number, total), content]
    return b"".join(parts)


def unseal(stored: Buffer, number: int, seed: int) -> Buffer:
    """The content of the block ``number``; Damaged if this is not what was written."""
    if len(stored) < HEADER.size:
        raise Damaged("cut off")
    magic, length, found, total = HEADER.unpack_from(stored)
    if magic != MAGIC or found != number or length != len(stored) - HEADER.size:
        raise Damaged("not where it was written")
    content = stored[HEADER.size :]
    if _checksum(number, content, seed) != total:
        raise Damaged("not what was written: its checksum does not match")
    return content


def _checksum(number: int, content: Buffer, seed: int) -> int:
    return xxhash.xxh3_64_intdigest(content, (seed ^ number) % 2**64)


class Segment:
    """Which blocks are in one file, and where: eight bytes of memory a block."""

    __slots__ = ("_deltas", "_offsets", "end", "first", "serial")

    def __init__(self, serial: int, first: int = NOWHERE, end: int = 0,
                 deltas: bytes = b"", offsets: bytes = b"") -> None:  # fmt: skip
        self.serial = serial  # of the file
        self.first = first  # number of the first block
        self.end = end  # where the next block goes
        self._deltas = array("I", deltas)  # numbers, counted from the first
        self._offsets = array("I", offsets)
        if len(self._deltas) != len(self._offsets):
            raise Damaged("a table whose columns differ in length")

    def __len__(self) -> int:
        return len(self._deltas)

    @property
    def last(self) -> int:
        """The number of the newest block."""
        return self.first + self._deltas[-1]

    @property
    def columns(self) -> tuple[array[int], array[int]]:
        """What a new Segment needs to be the same."""
        return self._deltas, self._offsets

    def fits(self, number: int, size: int) -> bool:
        """Whether four bytes are enough to tell where these would be."""
        return self.end + size <= MAX_SEGMENT_BYTES and (not self or number - self.first < 2**32)

    def add(self, blocks: Sequence[Block]) -> None:
        """The blocks are stored, one after the other from ``end`` on."""
        if not self:
            self.first = blocks[0][0]
        for number, content in blocks:
            self._deltas.append(number - self.first)
            self._offsets.append(self.end)
            self.end += HEADER.size + len(content)

    def find(self, number: int) -> tuple[int, int] | None:
        """Offset and size of a block as it is stored; None if it is not here."""
        deltas, offsets, delta = self._deltas, self._offsets, number - self.first
        at = bisect_left(deltas, delta)
        if at == len(deltas) or deltas[at] != delta:
            return None
        after = offsets[at + 1] if at + 1 < len(offsets) else self.end
        return offsets[at], after - offsets[at]
