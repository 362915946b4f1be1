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
    """Data on the disk is corrupt."""


def stored_bytes(blocks: Sequence[Block]) -> int:
    """The size of these blocks on disk."""
    return sum(HEADER.size + len(content) for _, content in blocks)


def seal(blocks: Sequence[Block], seed: int) -> bytes:
    """The blocks in their on-disk format. Each store has its own ``seed``, so blocks left by an
    earlier store fail their checksum."""
    parts = []
    for number, content in blocks:
        total = _checksum(number, content, seed)
        parts += [HEADER.pack(MAGIC, len(content), number, total), content]
    return b"".join(parts)


def unseal(stored: Buffer, number: int, seed: int) -> Buffer:
    """The content of block ``number``; Damaged if it is corrupt."""
    if len(stored) < HEADER.size:
        raise Damaged("truncated")
    magic, length, found, total = HEADER.unpack_from(stored)
    if magic != MAGIC or found != number or length != len(stored) - HEADER.size:
        raise Damaged("its header does not match")
    content = stored[HEADER.size :]
    if _checksum(number, content, seed) != total:
        raise Damaged("its checksum does not match")
    return content


def _checksum(number: int, content: Buffer, seed: int) -> int:
    return xxhash.xxh3_64_intdigest(content, (seed ^ number) % 2**64)


class Segment:
    """The numbers and offsets of the blocks in one file: eight bytes of memory per block."""

    __slots__ = ("_deltas", "_offsets", "end", "first", "serial")

    def __init__(
        self,
        serial: int,
        first: int = NOWHERE,
        end: int = 0,
        deltas: bytes = b"",
        offsets: bytes = b"",
    ) -> None:
        self.serial = serial  # of the file
        self.first = first  # number of the first block
        self.end = end  # where the next block goes
        self._deltas = array("I", deltas)  # block numbers, relative to the first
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
        """The deltas and offsets, from which the segment can be rebuilt."""
        return self._deltas, self._offsets

    def fits(self, number: int, size: int) -> bool:
        """Whether this block number and size fit the table's four-byte columns."""
        return self.end + size <= MAX_SEGMENT_BYTES and (not self or number - self.first < 2**32)

    def add(self, blocks: Sequence[Block]) -> None:
        """Record blocks that were written consecutively, starting at ``end``."""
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
