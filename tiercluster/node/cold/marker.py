"""The clean-shutdown marker: a file with the indexes that a restart needs to reuse the log.

head | facts | incarnation | for each segment: its head, deltas, offsets | index
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from dataclasses import dataclass

import xxhash

from tiercluster.common.files import replace_file

from .disk import Damaged
from .log import Segment

MARKER_NAME = "clean"
# The number is also that of the index's format (`maintenance/saved_index.py`).
MARKER_MAGIC = 0x38_4E_41_45_4C_43  # "CLEAN8"; does not match with a different byte order
HEADER_FORMAT = struct.Struct("=QQQQ")  # magic, checksum of the rest, table size, index size
STORE_FIELDS = struct.Struct("=QQQHI")  # store, session, generation, bytes of incarnation, segments
SEGMENT_FORMAT = struct.Struct("=QQQI")  # serial, first number, end, blocks
COLUMN_BYTES = 4


@dataclass(frozen=True, slots=True)
class CleanClose:
    """The saved state of a cleanly closed store.

    Attributes:
        store: Identifies the store.
        session: Changes each time the store is opened.
    """

    store: int
    session: int
    marker: tuple[str, int]  # incarnation and generation
    segments: tuple[Segment, ...]
    index: bytes


def write_marker(directory: str, clean: CleanClose) -> None:
    """Write the file atomically and durably. OSError if the disk fails."""
    table = _pack_table(clean)
    head = HEADER_FORMAT.pack(
        MARKER_MAGIC, checksum(table, clean.index), len(table), len(clean.index)
    )
    replace_file(os.path.join(directory, MARKER_NAME), head, table, clean.index, mode=0o600)


def read_marker(directory: str) -> CleanClose | None:
    """Return the state saved by the last close, or None if that close was not clean.

    The file has a header, a table of the log's files, and the node's index of entries.

    Raises:
        Damaged: The marker is corrupt.
    """
    try:
        file = open(os.path.join(directory, MARKER_NAME), "rb", buffering=0)  # noqa: SIM115
    except FileNotFoundError:
        return None
    with file:
        file_bytes = os.fstat(file.fileno()).st_size
        head = file.read(HEADER_FORMAT.size)
        if len(head) < HEADER_FORMAT.size:
            raise Damaged("the marker is truncated")

        magic, expected_checksum, table_bytes, index_bytes = HEADER_FORMAT.unpack(head)
        expected_file_bytes = HEADER_FORMAT.size + table_bytes + index_bytes
        if magic != MARKER_MAGIC or file_bytes != expected_file_bytes:
            raise Damaged("the marker is malformed")
        table = _read_up_to(file.fileno(), table_bytes)
        index = _read_up_to(file.fileno(), index_bytes)

    if checksum(table, index) != expected_checksum:
        raise Damaged("the marker is corrupt: its checksum does not match")
    try:
        return _unpack_table(table, index)
    except (struct.error, ValueError) as error:
        raise Damaged(f"the marker is malformed: {error}") from error


def _read_up_to(fd: int, size_bytes: int) -> bytes:
    """Read ``size_bytes`` from a file, or fewer if the file ends first."""
    chunks = []
    remaining_bytes = size_bytes
    while remaining_bytes > 0:
        chunk = os.read(fd, remaining_bytes)
        if not chunk:
            break
        chunks.append(chunk)
        remaining_bytes -= len(chunk)
    return b"".join(chunks)  # a single chunk is returned without a copy


def checksum(table: bytes, index: bytes) -> int:
    """Return the checksum of everything after the marker's header."""
    hasher = xxhash.xxh3_64(table)
    hasher.update(index)
    return hasher.intdigest()


def _pack_table(clean: CleanClose) -> bytes:
    """Encode the marker's table: who has closed which store, and where each block of the log is."""
    incarnation, generation = clean.marker
    encoded_incarnation = incarnation.encode()
    store_fields = STORE_FIELDS.pack(
        clean.store, clean.session, generation, len(encoded_incarnation), len(clean.segments)
    )
    chunks = [store_fields, encoded_incarnation]

    # Each file of the log (a segment) gets a header, and the arrays that locate its blocks.
    for segment in clean.segments:
        chunks.append(SEGMENT_FORMAT.pack(segment.serial, segment.first, segment.end, len(segment)))
        chunks += [column.tobytes() for column in segment.columns]
    return b"".join(chunks)


def _unpack_table(table: bytes, index: bytes) -> CleanClose:
    """Decode the output of `_pack_table`, and combine it with the node's saved index."""
    store, session, generation, incarnation_bytes, segment_count = STORE_FIELDS.unpack_from(table)
    segments_offset = STORE_FIELDS.size + incarnation_bytes
    incarnation = table[STORE_FIELDS.size : segments_offset].decode()
    segments = tuple(_unpack_segments(table, segments_offset, segment_count))
    return CleanClose(store, session, (incarnation, generation), segments, index)


def _unpack_segments(table: bytes, offset: int, count: int) -> Iterator[Segment]:
    """Decode ``count`` descriptions of the log's files (segments), from ``offset`` on.

    Each has a fixed header, followed by two arrays: its blocks' numbers, and their offsets.
    """
    for _ in range(count):
        serial, first_number, end, block_count = SEGMENT_FORMAT.unpack_from(table, offset)
        offset += SEGMENT_FORMAT.size

        column_bytes = COLUMN_BYTES * block_count
        number_deltas = table[offset : offset + column_bytes]
        offset += column_bytes
        block_offsets = table[offset : offset + column_bytes]
        offset += column_bytes

        yield Segment(serial, first_number, end, number_deltas, block_offsets)
