"""The log: blocks appended to segment files; the oldest files are deleted to make room.

    a stored block:  checksum of its start | length | number | checksum | content

The first checksum is for those who read only the start of a large block, where its front is.

A block exists only if it is in the in-memory table. So a failed or short write leaves nothing
behind; its bytes are cut off, or else the next write overwrites them.
"""

from __future__ import annotations

import os
import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import takewhile
from operator import attrgetter

import xxhash

from tiercluster.common.files import write_all
from tiercluster.node.common.blocks import LARGE_BYTES, MAX_PREAMBLE_BYTES, Buffer, preamble_bytes
from tiercluster.node.store.tiers.injected_faults import Faults
from tiercluster.platforms.files import read_cached

from .disk import Damaged, Flusher

SUFFIX = ".blocks"
SEGMENTS = 64  # approximate number in a full store
MIN_SEGMENT_BYTES = 64 * 2**10
MAX_SEGMENT_BYTES = 64 * 2**20
MAX_OPEN = 256  # the most segment files that are kept open
SYNC_BYTES = 2**20  # bytes per flush; on a slow disk, a write waits for about this much
HEADER = struct.Struct("=IIQQ")  # checksum of the start, length, number, checksum
START_BYTES = HEADER.size + MAX_PREAMBLE_BYTES  # read when only key and metadata are needed
MAX_OFFSET = 2**32 - 1  # a segment's table has four bytes for it
NOWHERE = 2**64  # above every number

Block = tuple[int, Buffer]  # number and content


def stored_bytes(blocks: Sequence[Block]) -> int:
    """Return the size of these blocks on disk, with their headers."""
    return sum(HEADER.size + len(content) for _, content in blocks)


def _with_headers(blocks: Sequence[Block], seed: int) -> bytes:
    """Encode the blocks in their on-disk format.

    Each store has its own ``seed``, so blocks left by an earlier store fail their checksums.
    """
    chunks: list[Buffer] = []
    for number, content in blocks:
        start = _start_checksum(number, content, seed)
        total = _checksum(number, content, seed)
        chunks += [HEADER.pack(start, len(content), number, total), content]
    return b"".join(chunks)


def _content_of(stored: Buffer, number: int, size: int, seed: int) -> Buffer:
    """Verify a stored block of ``size`` bytes, or its first START_BYTES, and return the content.

    Raises:
        Damaged: The block is corrupt, or has another number.
    """
    start, length, found, total = HEADER.unpack_from(stored)
    if found != number or length != size - HEADER.size:
        raise Damaged("its header does not match")
    content = memoryview(stored)[HEADER.size :]
    if _start_checksum(number, content, seed) != start:
        raise Damaged("the checksum of its start does not match")
    if len(stored) == size and _checksum(number, content, seed) != total:
        raise Damaged("its checksum does not match")
    return content


def _start_checksum(number: int, content: Buffer, seed: int) -> int:
    return _checksum(number, memoryview(content)[:MAX_PREAMBLE_BYTES], seed) % 2**32


def _checksum(number: int, content: Buffer, seed: int) -> int:
    return xxhash.xxh3_64_intdigest(content, (seed ^ number) % 2**64)


class Segment:
    """The in-memory index of one log file: each block's number and offset, in eight bytes."""

    __slots__ = ("_deltas", "_offsets", "end", "first", "serial")

    def __init__(
        self,
        serial: int,
        first: int = NOWHERE,
        end: int = 0,
        deltas: bytes = b"",
        offsets: bytes = b"",
    ) -> None:
        self.serial = serial  # the sequence number in the file's name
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
        """The arrays of relative block numbers and file offsets, from which this can be rebuilt."""
        return self._deltas, self._offsets

    def fits(self, number: int, size: int) -> bool:
        """Whether this block number and size fit the table's four-byte columns."""
        return self.end + size <= MAX_OFFSET and (not self or number - self.first < 2**32)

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
        deltas = self._deltas
        offsets = self._offsets
        delta = number - self.first
        at = bisect_left(deltas, delta)
        if at == len(deltas) or deltas[at] != delta:
            return None
        after = offsets[at + 1] if at + 1 < len(offsets) else self.end
        return offsets[at], after - offsets[at]


Located = tuple[Segment, int, int]  # segment, offset and size
_first = attrgetter("first")


def path_of(directory: str, segment: Segment) -> str:
    return os.path.join(directory, f"{segment.serial:012d}{SUFFIX}")


def check_files(directory: str, segments: Sequence[Segment]) -> None:
    """Raise `Damaged` if a segment's file is missing or shorter than the table says."""
    for segment in segments:
        path = path_of(directory, segment)
        if not os.path.exists(path) or os.stat(path).st_size < segment.end:
            raise Damaged(f"{path} is missing or truncated")


class BlockLog:
    """An append-only log of numbered blocks, stored in segment files in ``directory``.

    All methods but `find` raise OSError if the disk is faulty.
    """

    def __init__(
        self,
        directory: str,
        seed: int,
        faults: Faults,
        segments: Sequence[Segment] = (),
        flusher: Flusher | None = None,
    ) -> None:
        self._directory = directory
        self._seed = seed
        self._faults = faults
        self.segments = list(segments)  # oldest first
        self._by_number = sorted(segments, key=_first)  # excludes an empty segment
        self._firsts = list(map(_first, self._by_number))
        self._highest = max((segment.last for segment in segments), default=-1)
        self._size = sum(segment.end for segment in segments)
        self._serial = segments[-1].serial + 1 if segments else 1
        self._open: dict[int, int] = {}  # descriptors by serial, oldest first
        self._flusher = flusher or Flusher()
        self._ended = 0  # files with lower serials take no more blocks
        self._unsynced = 0  # bytes at the end of the newest segment

    @property
    def size_bytes(self) -> int:
        """The size of all blocks on disk."""
        return self._size

    @property
    def oldest(self) -> int:
        """The lowest stored block number; 0 if the log is empty."""
        return self._by_number[0].first if self._by_number else 0

    # --- writing --------------------------------------------------------------------------------

    def append(self, blocks: Sequence[Block], capacity_bytes: int) -> None:
        """Store all blocks or none, first evicting the oldest segments to fit the capacity.

        Blocks that are already stored, because they were resent after a late answer, are skipped.

        Raises:
            Damaged: A number belongs to a different block.
            ValueError: The numbers do not ascend, or the blocks alone exceed the capacity.
        """
        size = stored_bytes(blocks)
        if size > capacity_bytes:
            raise ValueError(f"{size} bytes at once, for a store of {capacity_bytes}")
        _check_order(blocks)
        blocks = [block for block in blocks if not self._is_stored(*block)]
        size = stored_bytes(blocks)
        self._flusher.check()
        self._evict(capacity_bytes - size)
        if blocks:
            segment = self._segment_for(blocks, size, capacity_bytes)
            self._write(segment, _with_headers(blocks, self._seed))
            is_new = not segment
            segment.add(blocks)
            if is_new:
                at = bisect_right(self._firsts, segment.first)
                self._by_number.insert(at, segment)
                self._firsts.insert(at, segment.first)
            self._highest = max(self._highest, segment.last)
            self._size += size
            self._unsynced += size
            if self._unsynced >= SYNC_BYTES:
                self._sync(segment, is_last=False)

    def _write(self, segment: Segment, data: bytes) -> None:
        fd = self._fd(segment)
        try:
            write_all(fd, data, segment.end)
        except OSError:
            # What was written must give its room back:
            # 1. A large write evicts all blocks, fills the disk, and fails. The tier goes out.
            # 2. Its bytes are in no table, so no trim removes them.
            # 3. No probe finds room, and the tier never returns.
            with suppress(OSError):
                os.ftruncate(fd, segment.end)
            raise

    def _is_stored(self, number: int, content: Buffer) -> bool:
        location = self.find(number)
        if location is not None and self._read(number, location) != content:
            raise Damaged(f"block {number} already exists with different content")
        return location is not None

    def drop_before(self, number: int) -> None:
        """Delete the oldest files, as long as they hold only blocks below this number.

        The next block begins a new file, so that a later call can delete all present blocks.
        """
        dropped = takewhile(lambda segment: segment and segment.last < number, self.segments)
        self._evict(self._size - sum(segment.end for segment in dropped))
        self._ended = self._serial

    def _evict(self, room_bytes: int) -> None:
        while self._size > room_bytes:
            oldest = self.segments[0]
            self._close(oldest.serial)
            try:
                os.unlink(self.path(oldest))
            except FileNotFoundError:
                os.stat(self._directory)  # raises if the whole directory is gone
            self._size -= oldest.end
            del self.segments[0]
            self._by_number.remove(oldest)
            self._firsts.remove(oldest.first)
        self._unsynced = min(self._unsynced, self._size)

    def _segment_for(self, blocks: Sequence[Block], size: int, capacity_bytes: int) -> Segment:
        """Return the newest segment, or start a new one if it is full or has higher numbers."""
        first = blocks[0][0]
        last = blocks[-1][0]
        full = min(max(capacity_bytes // SEGMENTS, MIN_SEGMENT_BYTES), MAX_SEGMENT_BYTES)
        if self.segments:
            newest = self.segments[-1]
            has_room = newest.end + size <= full and newest.fits(last, size)
            if not newest or (has_room and newest.last < first and newest.serial >= self._ended):
                return newest
            self._sync(newest, is_last=True)
        segment = Segment(self._serial)
        fd = os.open(self.path(segment), os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        self._keep_open(segment.serial, fd)
        self._serial += 1
        self.segments.append(segment)
        return segment

    def _sync(self, newest: Segment, *, is_last: bool) -> None:
        start = newest.end - self._unsynced
        self._flusher.add(self._fd(newest), start, self._unsynced, is_last=is_last)
        self._unsynced = 0

    def finish(self) -> None:
        """Wait until everything is on the disk."""
        if self.segments:
            self._sync(self.segments[-1], is_last=True)
        self._flusher.finish()

    # --- reading --------------------------------------------------------------------------------

    def read(
        self,
        numbers: Sequence[int],
        check_disk: Callable[[], object] = lambda: None,
        heads: bool = False,
    ) -> tuple[list[Buffer | None], str]:
        """Read blocks by number.

        Args:
            numbers: The blocks to read.
            check_disk: Called after an I/O error. It raises if the whole disk is unreadable.
            heads: Of a large entry's block, read only the start, which has the key and metadata.

        Returns:
            The blocks, with None for a missing or damaged one; and the first damaged one's error.
        """
        locations = [self.find(number) for number in numbers]
        cached = (
            [self._read_cached(location, heads) for location in locations]
            if len(numbers) > 1
            else [None] * len(numbers)
        )
        found: list[Buffer | None] = []
        damage = ""
        for number, location, stored in zip(numbers, locations, cached, strict=True):
            try:
                found.append(self._read(number, location, stored, heads) if location else None)
            except (Damaged, OSError) as error:
                if isinstance(error, OSError):
                    check_disk()
                found.append(None)
                damage = damage or f"block {number}: {error}"
        return found, damage

    def find(self, number: int) -> Located | None:
        """Return the segment, offset and size of a block, or None if it is not in the log."""
        if number > self._highest:
            return None
        # The first segment tried nearly always has it. But blocks that arrived late are in their
        # own segment, whose range overlaps another's.
        for at in range(bisect_right(self._firsts, number) - 1, -1, -1):
            segment = self._by_number[at]
            if location := segment.find(number):
                return segment, *location
        return None

    def _read_cached(self, location: Located | None, heads: bool) -> Buffer | None:
        """Return a stored block if it is in the page cache, and otherwise start its readahead.

        This way the disk fetches all blocks of one command concurrently.
        """
        if location is None:
            return None
        segment, start, size = location
        try:
            return read_cached(self._fd(segment), start, _wanted(size, heads))
        except OSError:
            return None  # the real read reports the error

    def _read(
        self, number: int, location: Located, stored: Buffer | None = None, heads: bool = False
    ) -> Buffer:
        segment, start, size = location
        wanted = _wanted(size, heads)
        if stored is None:
            try:
                stored = os.pread(self._fd(segment), wanted, start)
            except FileNotFoundError:
                raise Damaged(f"{self.path(segment)} is not there") from None
        if len(stored) != wanted:
            raise Damaged("truncated")
        content = _content_of(self._faults.after_read(stored), number, size, self._seed)
        if wanted < size and not preamble_bytes(content):  # a block of several entries
            return self._read(number, location)
        return content

    # --- files ----------------------------------------------------------------------------------

    def path(self, segment: Segment) -> str:
        return path_of(self._directory, segment)

    def _fd(self, segment: Segment) -> int:
        fd = self._open.get(segment.serial)
        if fd is None:
            fd = os.open(self.path(segment), os.O_RDWR | os.O_CLOEXEC)
            self._keep_open(segment.serial, fd)
        return fd

    def _keep_open(self, serial: int, fd: int) -> None:
        if len(self._open) >= MAX_OPEN:
            self._close(next(iter(self._open)))
        self._open[serial] = fd

    def _close(self, serial: int) -> None:
        fd = self._open.pop(serial, None)
        if fd is not None:
            os.close(fd)

    def close(self) -> None:
        """Close the files; the data on disk stays usable."""
        for serial in tuple(self._open):
            self._close(serial)


def _wanted(size: int, heads: bool) -> int:
    """Return how many bytes of a block to read: with ``heads``, only the start of a large one."""
    return START_BYTES if heads and size > LARGE_BYTES else size


def _check_order(blocks: Sequence[Block]) -> None:
    last = -1
    for number, _ in blocks:
        if not last < number < 2**64:
            raise ValueError(f"block {number} after {last}: numbers must grow")
        last = number
