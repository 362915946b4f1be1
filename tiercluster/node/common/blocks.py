"""Blocks: a few entries packed together and compressed as one. Warm keeps them in memory, cold on
disk.

    checksum (8 bytes) | method (1) | number of entries (1), where each ends, the entries

The method says whether the rest is compressed, and seeds the checksum. An entry is its head
(version, flags, length of the key), its key and its value.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from struct import Struct
from struct import error as StructError
from typing import NamedTuple, TypeVar

import zstandard
from xxhash import xxh3_64_digest

from .failures import Failure, FailureKind

LEVEL = 1
MIN_SAVING = 8  # a block that shrinks by less than 1 / MIN_SAVING is not worth decompressing
MAX_ENTRIES = 64  # so that an ordinal fits in 6 bits
_HEAD = Struct("<QBH")
_HEAD_BYTES = _HEAD.size
_COUNT = Struct("<B")
_ENDS = tuple(Struct(f"<{count}I") for count in range(MAX_ENTRIES + 1))
_STORED, _PACKED = b"\0", b"\1"
_CHECK_BYTES = 8
_MAX_UNPACKED_BYTES = 9 * 2**20  # of an unpacked block: one value of full size, and small ones
_new = tuple.__new__  # half the time of a named tuple's own constructor

Buffer = bytes | memoryview
_Data = TypeVar("_Data", bytes, memoryview)


class Record(NamedTuple):
    """What a block holds of an entry. Its expiry is in the index."""

    key: bytes
    version: int
    flags: int
    value: bytes


class Packer:
    """Packs and unpacks blocks. One per thread: zstandard's objects cannot be shared."""

    __slots__ = ("_packer", "_unpacker")

    def __init__(self) -> None:
        self._packer = zstandard.ZstdCompressor(level=LEVEL)
        self._unpacker = zstandard.ZstdDecompressor()

    def pack(self, records: Sequence[Record]) -> bytes:
        """The block of 1 to MAX_ENTRIES records."""
        plain = _joined(records)
        packed: bytes = self._packer.compress(plain)
        if len(packed) < len(plain) - len(plain) // MIN_SAVING:
            return b"".join((xxh3_64_digest(packed, 1), _PACKED, packed))
        return b"".join((xxh3_64_digest(plain, 0), _STORED, plain))

    def unpack(self, block: _Data) -> _Data | bytes | Failure:
        """The entries of a block, for `record_at`."""
        if not is_intact(block):
            return Failure(FailureKind.CORRUPT, "a block does not match its checksum")
        rest = block[_CHECK_BYTES + 1 :]
        if block[_CHECK_BYTES : _CHECK_BYTES + 1] == _STORED:
            return rest
        try:
            if zstandard.frame_content_size(rest) > _MAX_UNPACKED_BYTES:
                return Failure(FailureKind.CORRUPT, "a compressed block of impossible size")
            plain: bytes = self._unpacker.decompress(rest)
        except zstandard.ZstdError as error:
            return Failure(FailureKind.CORRUPT, f"zstd: {error}")
        return plain

    def cut(
        self, blocks: Iterable[Buffer | None], ordinals: Iterable[int], heads: bool = False
    ) -> tuple[Buffer | None, ...]:
        """Extract one entry per block by ordinal, for `record_of`; None if it is missing or the
        block is damaged. ``heads``: without its value. Once the ordinals run out, return the block
        itself. Nothing is copied."""
        excerpts: list[Buffer | None] = []
        unpacked: Buffer | None = None
        plain: Buffer | Failure = b""
        for block, ordinal in zip_longest(blocks, ordinals):
            if block is None or ordinal is None:
                excerpts.append(block)
                continue
            if block is not unpacked:  # neighbours are often read together
                unpacked, plain = block, self.unpack(memoryview(block))
            entry = None if isinstance(plain, Failure) else _entry_at(plain, ordinal)
            excerpts.append(
                entry[: _HEAD_BYTES + _HEAD.unpack_from(entry)[2]] if heads and entry else entry
            )
        return tuple(excerpts)


def head_block(records: Sequence[Record]) -> bytes:
    """An uncompressed block of these records without their values. It ends with the last key."""
    plain = _joined([(key, version, flags, b"") for key, version, flags, _ in records])
    return b"".join((xxh3_64_digest(plain, 0), _STORED, plain))


def is_intact(block: Buffer) -> bool:
    """Whether the block matches its checksum."""
    head, rest = bytes(block[: _CHECK_BYTES + 1]), memoryview(block)[_CHECK_BYTES + 1 :]
    return xxh3_64_digest(rest, head[_CHECK_BYTES:] == _PACKED) == head[:_CHECK_BYTES]


def _joined(records: Sequence[tuple[bytes, int, int, bytes]]) -> bytes:
    chunks: list[bytes] = []
    ends: list[int] = []
    end = 0
    for key, version, flags, value in records:
        chunks += _HEAD.pack(version, flags, len(key)), key, value
        end += _HEAD_BYTES + len(key) + len(value)
        ends.append(end)
    return b"".join((_COUNT.pack(len(ends)), _ENDS[len(ends)].pack(*ends), *chunks))


def _entry_at(plain: Buffer, ordinal: int) -> memoryview | None:
    if not plain or ordinal >= plain[0]:
        return None
    first = 1 + 4 * plain[0]
    try:
        if ordinal:
            start, end = _ENDS[2].unpack_from(plain, 4 * ordinal - 3)
        else:
            start, end = 0, *_ENDS[1].unpack_from(plain, 1)
    except StructError:
        return None
    return memoryview(plain)[first + start : first + end]


def record_of(entry: Buffer | None) -> Record | None:
    """Decode an entry extracted from its block; None if it is missing or invalid."""
    if entry is None or len(entry) < _HEAD_BYTES:
        return None
    version, flags, key_size = _HEAD.unpack_from(entry)
    value_at = _HEAD_BYTES + key_size
    key, value = bytes(entry[_HEAD_BYTES:value_at]), bytes(entry[value_at:])
    return _new(Record, (key, version, flags, value))


def record_at(plain: Buffer, ordinal: int) -> Record | None:
    """The entry with this ordinal, from 0; None if the block has fewer."""
    return record_of(_entry_at(plain, ordinal))
