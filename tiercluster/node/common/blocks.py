"""Packs a few cache entries into one compressed block, for the warm tier and for the disk.

A large entry has a block of its own, which begins with a *preamble*: a small block that has only
the entry's key and metadata. A reader that needs no values verifies only the preamble.

    checksum (8 bytes) | method (1) | number of entries (1) | end of each entry (4) | the entries

The method says whether the rest is compressed, and seeds the checksum. An entry consists of a
header (version, flags, length of the key), the key and the value.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from struct import Struct
from struct import error as StructError
from typing import NamedTuple

import zstandard
from xxhash import xxh3_64_digest

from tiercluster.values.envelopes import MAX_HEAD_BYTES, head_of

from .failures import Failure, FailureKind

LEVEL = 1
REPEATS_LEVEL = -1  # finds repeats, but gives frequent bytes no shorter codes
SAMPLED_BYTES = 64 * 2**10  # a larger block is sampled to choose between the two levels
SAMPLE_STEP = 31  # a prime, so that the sample meets each byte of an array's items
MIN_SAVING = 8  # a block that shrinks by less than 1 / MIN_SAVING is not worth decompressing
MAX_ENTRIES = 64  # so that an ordinal fits in 6 bits
LARGE_BYTES = 12 * 2**10  # an entry above this size gets a preamble
MAX_PREAMBLE_BYTES = 2304  # enough for the longest key and the longest head
_HEAD = Struct("<QBH")
_HEAD_BYTES = _HEAD.size
_COUNT = Struct("<B")
_END_OFFSETS = tuple(Struct(f"<{count}I") for count in range(MAX_ENTRIES + 1))
_ONE_OFFSET = _END_OFFSETS[1]
_TWO_OFFSETS = _END_OFFSETS[2]
_COUNT_BYTES = _COUNT.size
_OFFSET_BYTES = _ONE_OFFSET.size
_UNCOMPRESSED = b"\0"
_COMPRESSED = b"\1"
_PREAMBLE = b"\2"
# A block's checksum is seeded with the number of its method.
_UNCOMPRESSED_SEED = _UNCOMPRESSED[0]
_COMPRESSED_SEED = _COMPRESSED[0]
_PREAMBLE_SEED = _PREAMBLE[0]
_CHECKSUM_BYTES = 8
_PAYLOAD_OFFSET = _CHECKSUM_BYTES + 1
_PREAMBLE_START = Struct(f"<{_CHECKSUM_BYTES}xcBI")  # method, number of entries, size of the entry
KEY_OFFSET = _PREAMBLE_START.size + _HEAD_BYTES  # in a preamble
_MAX_UNPACKED_BYTES = 9 * 2**20  # of an unpacked block: one value of full size, and small ones
_new = tuple.__new__  # half the time of a named tuple's own constructor

Buffer = bytes | memoryview


class Record(NamedTuple):
    """A cache entry as it is stored in a block. Its expiry is kept separately, in the index."""

    key: bytes
    version: int
    flags: int
    value: bytes


class Packer:
    """Packs and unpacks blocks. One per thread: zstandard's objects cannot be shared."""

    __slots__ = ("_compressor", "_decompressor", "_fast_compressor")

    def __init__(self) -> None:
        self._compressor = zstandard.ZstdCompressor(level=LEVEL)
        self._fast_compressor = zstandard.ZstdCompressor(level=REPEATS_LEVEL)
        self._decompressor = zstandard.ZstdDecompressor()

    def pack(self, records: Sequence[Record]) -> bytes:
        """Pack 1 to MAX_ENTRIES records into a block, compressed if that saves enough.

        The format is: preamble | checksum | compression method | entries. Only a block with one
        large entry has a preamble. It repeats the key and metadata, so that they can be read on
        their own.
        """
        serialized = _serialize_entries(records)
        is_one_large_entry = len(records) == 1 and len(serialized) > LARGE_BYTES
        preamble = preamble_for(records[0]) if is_one_large_entry else b""

        # Noisy data, such as floats, is slow to compress (2 ms for each MB) and hardly shrinks. So
        # test a sample of a large block first, and use a faster setting if the sample does not
        # shrink.
        compressor = self._compressor
        if len(serialized) > SAMPLED_BYTES:
            sample = serialized[::SAMPLE_STEP]
            if _compress_if_worthwhile(sample, compressor) is None:
                compressor = self._fast_compressor

        compressed = _compress_if_worthwhile(serialized, compressor)
        if compressed is None:
            checksum = xxh3_64_digest(serialized, _UNCOMPRESSED_SEED)
            return b"".join((preamble, checksum, _UNCOMPRESSED, serialized))

        checksum = xxh3_64_digest(compressed, _COMPRESSED_SEED)
        return b"".join((preamble, checksum, _COMPRESSED, compressed))

    def unpack[DataT: (bytes, memoryview)](
        self, block: DataT, metadata_only: bool = False
    ) -> DataT | bytes | Failure:
        """Verify and decompress a block, and return its serialized entries, or a `Failure`.

        The format is: preamble | checksum | compression method | entries. The preamble is an
        optional, uncompressed copy of a large entry's key and metadata. With ``metadata_only``,
        that is enough.

        Returns:
            The entries, for `record_at`; or a Failure if the block is corrupt.
        """
        if not is_intact(block, metadata_only):
            return Failure(FailureKind.CORRUPT, "a block does not match its checksum")

        preamble_end = preamble_bytes(block)  # 0 if there is none
        if metadata_only and preamble_end:
            # Return the preamble's content, which follows its own checksum and method.
            return block[_PAYLOAD_OFFSET:preamble_end]

        method_start = preamble_end + _CHECKSUM_BYTES
        payload_start = preamble_end + _PAYLOAD_OFFSET
        method = block[method_start:payload_start]
        payload = block[payload_start:]
        if method == _UNCOMPRESSED:
            return payload

        try:
            if zstandard.frame_content_size(payload) > _MAX_UNPACKED_BYTES:
                return Failure(FailureKind.CORRUPT, "a compressed block of impossible size")
            plain: bytes = self._decompressor.decompress(payload)
        except zstandard.ZstdError as error:
            return Failure(FailureKind.CORRUPT, f"zstd: {error}")
        return plain

    def cut(
        self, blocks: Iterable[Buffer | None], ordinals: Iterable[int], metadata_only: bool = False
    ) -> tuple[Buffer | None, ...]:
        """Extract one entry from each block.

        For example, blocks (A, B) with ordinals (2, 0) give entry 2 of A, and entry 0 of B.

        Args:
            blocks: The packed blocks, with None for a missing one.
            ordinals: The wanted entry's position in each block. If there are fewer ordinals than
                blocks, the remaining blocks are returned as they are.
            metadata_only: Whether to cut off each entry's value, and keep only its metadata.

        Returns:
            Views of the encoded entries, with None where one is missing or its block is damaged.
        """
        results: list[Buffer | None] = []
        previous_block: Buffer | None = None
        unpacked: Buffer | Failure = b""

        for block, ordinal in zip_longest(blocks, ordinals):
            if block is None or ordinal is None:
                results.append(block)  # It is missing, or is wanted whole.
                continue

            # Entries of one block are often read together, so unpack the block only once.
            if block is not previous_block:
                previous_block = block
                unpacked = self.unpack(memoryview(block), metadata_only)

            entry = None if isinstance(unpacked, Failure) else _entry_at(unpacked, ordinal)
            if metadata_only and entry:
                entry = _without_value(entry)
            results.append(entry)

        return tuple(results)


def _compress_if_worthwhile(plain: bytes, compressor: zstandard.ZstdCompressor) -> bytes | None:
    """Compress some bytes; return None if that saves too little to be worth decompressing."""
    compressed = compressor.compress(plain)
    max_bytes = len(plain) - len(plain) // MIN_SAVING
    return compressed if len(compressed) < max_bytes else None


def preamble_for(record: Record) -> bytes:
    """Encode a preamble: the entry's key, at offset KEY_OFFSET, and its metadata."""
    key, version, flags, value = record
    plain = _serialize_entries([(key, version, flags, head_of(value, flags))])
    return b"".join((xxh3_64_digest(plain, _PREAMBLE_SEED), _PREAMBLE, plain))


def preamble_bytes(block: Buffer) -> int:
    """Return the size of the block's preamble; 0 if it has none."""
    if len(block) < _PREAMBLE_START.size:
        return 0
    method, _, entry_bytes = _PREAMBLE_START.unpack_from(block)
    return _PREAMBLE_START.size + entry_bytes if method == _PREAMBLE else 0


def read_bytes(size_bytes: int, metadata_only: bool) -> int:
    """Estimate how many bytes are read from a block of this size."""
    return min(size_bytes, LARGE_BYTES) if metadata_only else size_bytes


def is_intact(block: Buffer, metadata_only: bool = False) -> bool:
    """Return whether the block matches its checksums. For metadata, its preamble is enough."""
    view = memoryview(block)
    preamble_end = preamble_bytes(block)
    if preamble_end == 0:
        return _matches_checksum(view)

    if not _matches_checksum(view[:preamble_end]):
        return False
    return metadata_only or _matches_checksum(view[preamble_end:])


def _matches_checksum(block: memoryview) -> bool:
    method = int.from_bytes(block[_CHECKSUM_BYTES:_PAYLOAD_OFFSET])
    return xxh3_64_digest(block[_PAYLOAD_OFFSET:], method) == block[:_CHECKSUM_BYTES]


def _without_value(entry: memoryview) -> memoryview:
    """Cut off an encoded entry's value, except for the metadata at the value's beginning."""
    _, flags, key_size = _HEAD.unpack_from(entry)
    value_at = _HEAD_BYTES + key_size
    value_start = bytes(entry[value_at : value_at + MAX_HEAD_BYTES])
    return entry[: value_at + len(head_of(value_start, flags))]


def _serialize_entries(records: Sequence[tuple[bytes, int, int, bytes]]) -> bytes:
    """Encode the uncompressed payload of a block: the count, each entry's end, and the entries."""
    chunks: list[bytes] = []
    end_offsets: list[int] = []
    offset = 0

    for key, version, flags, value in records:
        entry_header = _HEAD.pack(version, flags, len(key))
        chunks += (entry_header, key, value)
        offset += _HEAD_BYTES + len(key) + len(value)
        end_offsets.append(offset)

    count = len(end_offsets)
    return b"".join((_COUNT.pack(count), _END_OFFSETS[count].pack(*end_offsets), *chunks))


def _entry_at(plain: Buffer, ordinal: int) -> memoryview | None:
    """Return the encoded entry at this position in an unpacked block; None if there is none.

    The block's format is: number of entries (1 byte) | end offset of each entry (4 bytes each) |
    the entries. The offsets count from the first entry.
    """
    if not plain:
        return None
    entry_count = plain[0]
    if ordinal >= entry_count:
        return None

    # An entry starts where the previous one ends. (Hot path: this uses precompiled structs.)
    try:
        if ordinal == 0:
            start = 0
            (end,) = _ONE_OFFSET.unpack_from(plain, _COUNT_BYTES)
        else:
            previous_end_position = _COUNT_BYTES + _OFFSET_BYTES * (ordinal - 1)
            start, end = _TWO_OFFSETS.unpack_from(plain, previous_end_position)
    except StructError:  # The block is truncated.
        return None

    first_entry_offset = _COUNT_BYTES + _OFFSET_BYTES * entry_count
    return memoryview(plain)[first_entry_offset + start : first_entry_offset + end]


def record_of(entry: Buffer | None) -> Record | None:
    """Decode an entry extracted from its block; None if it is missing or invalid."""
    if entry is None or len(entry) < _HEAD_BYTES:
        return None

    version, flags, key_size = _HEAD.unpack_from(entry)
    value_at = _HEAD_BYTES + key_size
    key = bytes(entry[_HEAD_BYTES:value_at])
    value = bytes(entry[value_at:])
    # Hot path: `_new` builds the named tuple in half the time of its own constructor.
    return _new(Record, (key, version, flags, value))


def record_at(plain: Buffer, ordinal: int) -> Record | None:
    """Return an unpacked block's entry at this position, from 0; None if the block has fewer."""
    return record_of(_entry_at(plain, ordinal))
