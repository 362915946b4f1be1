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
HEAD = struct.Struct("=QQQQ")  # magic, checksum of the rest, table size, index size
FACTS = struct.Struct("=QQQHI")  # store, session, generation, bytes of incarnation, segments
SEGMENT = struct.Struct("=QQQI")  # serial, first number, end, blocks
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
    table = _pack(clean)
    head = HEAD.pack(MARKER_MAGIC, checksum(table, clean.index), len(table), len(clean.index))
    replace_file(os.path.join(directory, MARKER_NAME), head, table, clean.index, mode=0o600)


def read_marker(directory: str) -> CleanClose | None:
    """Return the state saved by the last close, or None if that close was not clean.

    Raises:
        Damaged: The marker is corrupt.
    """
    try:
        file = open(os.path.join(directory, MARKER_NAME), "rb", buffering=0)  # noqa: SIM115
    except FileNotFoundError:
        return None
    with file:
        size = os.fstat(file.fileno()).st_size
        head = file.read(HEAD.size)
        if len(head) < HEAD.size:
            raise Damaged("the marker is truncated")
        magic, total, table_bytes, index_bytes = HEAD.unpack(head)
        if magic != MARKER_MAGIC or HEAD.size + table_bytes + index_bytes != size:
            raise Damaged("the marker is malformed")
        table = _read(file.fileno(), table_bytes)
        index = _read(file.fileno(), index_bytes)
    if checksum(table, index) != total:
        raise Damaged("the marker is corrupt: its checksum does not match")
    try:
        return _unpack(table, index)
    except (struct.error, ValueError) as error:
        raise Damaged(f"the marker is malformed: {error}") from error


def _read(fd: int, size: int) -> bytes:
    chunks = []
    while size and (chunk := os.read(fd, size)):
        chunks.append(chunk)
        size -= len(chunk)
    return chunks[0] if len(chunks) == 1 else b"".join(chunks)


def checksum(table: bytes, index: bytes) -> int:
    """Return the checksum of everything after the marker's header."""
    total = xxhash.xxh3_64(table)
    total.update(index)
    return total.intdigest()


def _pack(clean: CleanClose) -> bytes:
    incarnation, generation = clean.marker
    name = incarnation.encode()
    chunks = [FACTS.pack(clean.store, clean.session, generation, len(name), len(clean.segments))]
    chunks.append(name)
    for segment in clean.segments:
        chunks.append(SEGMENT.pack(segment.serial, segment.first, segment.end, len(segment)))
        chunks += [column.tobytes() for column in segment.columns]
    return b"".join(chunks)


def _unpack(table: bytes, index: bytes) -> CleanClose:
    store, session, generation, name_bytes, count = FACTS.unpack_from(table)
    start = FACTS.size + name_bytes
    name = table[FACTS.size : start].decode()
    segments = tuple(_segments(table, start, count))
    return CleanClose(store, session, (name, generation), segments, index)


def _segments(table: bytes, at: int, count: int) -> Iterator[Segment]:
    for _ in range(count):
        serial, first, end, blocks = SEGMENT.unpack_from(table, at)
        at += SEGMENT.size
        middle = at + COLUMN_BYTES * blocks
        after = at + 2 * COLUMN_BYTES * blocks
        yield Segment(serial, first, end, table[at:middle], table[middle:after])
        at = after
