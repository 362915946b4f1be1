"""The log on a node's disk: numbered blocks of entries, appended to a series of segment files.

Each block has two checksums. One covers only its start, for readers that need just the key and
metadata of a large entry.

    a stored block:  checksum of its start | length | number | checksum | content

The oldest files are deleted to make room.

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


def _encode_blocks(blocks: Sequence[Block], seed: int) -> bytes:
    """Encode the blocks in their on-disk format.

    Each store has its own ``seed``, so blocks left by an earlier store fail their checksums.
    """
    chunks: list[Buffer] = []
    for number, content in blocks:
        start_checksum = _start_checksum(number, content, seed)
        full_checksum = _checksum(number, content, seed)
        chunks += [HEADER.pack(start_checksum, len(content), number, full_checksum), content]
    return b"".join(chunks)


def _verify_and_unwrap(stored: Buffer, number: int, size_bytes: int, seed: int) -> Buffer:
    """Check a block that was read from the disk, and return its content without the header.

    A reader may fetch only the start of a large block, so the start has a checksum of its own.

    Args:
        stored: The bytes that were read: the whole block, or its start.
        number: The number that the block should have.
        size_bytes: The size of the whole block.
        seed: The store's seed for checksums.

    Raises:
        Damaged: The block is corrupt, or has another number.
    """
    start_checksum, length, stored_number, full_checksum = HEADER.unpack_from(stored)
    if stored_number != number or length != size_bytes - HEADER.size:
        raise Damaged("its header does not match")

    content = memoryview(stored)[HEADER.size :]
    if _start_checksum(number, content, seed) != start_checksum:
        raise Damaged("the checksum of its start does not match")

    is_complete = len(stored) == size_bytes
    if is_complete and _checksum(number, content, seed) != full_checksum:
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
        does_number_fit = len(self) == 0 or number - self.first < 2**32
        return does_number_fit and self.end + size <= MAX_OFFSET

    def add(self, blocks: Sequence[Block]) -> None:
        """Record blocks that were written consecutively, starting at ``end``."""
        if len(self) == 0:
            self.first, _ = blocks[0]
        for number, content in blocks:
            self._deltas.append(number - self.first)
            self._offsets.append(self.end)
            self.end += HEADER.size + len(content)

    def find(self, number: int) -> tuple[int, int] | None:
        """Return the offset and the stored size of a block, or None if it is not in this file."""
        # Block numbers are stored as differences from the segment's first number, to save memory.
        deltas = self._deltas
        offsets = self._offsets
        delta = number - self.first
        index = bisect_left(deltas, delta)
        if index == len(deltas) or deltas[index] != delta:
            return None

        # A block ends where the next one begins.
        is_last = index + 1 == len(offsets)
        block_end = self.end if is_last else offsets[index + 1]
        return offsets[index], block_end - offsets[index]


Located = tuple[Segment, int, int]  # segment, offset and size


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
        """Open the log with its existing ``segments``. ``seed`` goes into each block's checksum."""
        self._directory = directory
        self._seed = seed
        self._faults = faults
        self._flusher = flusher or Flusher()
        self.segments = list(segments)  # oldest first
        self._size_bytes = sum(segment.end for segment in segments)

        # For finding a block: the segments that are not empty, sorted by their first block number.
        self._by_number = sorted(segments, key=lambda segment: segment.first)
        self._first_numbers = [segment.first for segment in self._by_number]
        self._highest_number = max((segment.last for segment in segments), default=-1)

        # Each segment file is named by a serial number.
        self._next_serial = segments[-1].serial + 1 if segments else 1
        self._first_writable_serial = 0  # files with lower serials take no more blocks
        self._open_fds: dict[int, int] = {}  # by serial, oldest first
        self._unsynced_bytes = 0  # at the end of the newest segment

    @property
    def size_bytes(self) -> int:
        """The size of all blocks on disk."""
        return self._size_bytes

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
        total_bytes = stored_bytes(blocks)
        if total_bytes > capacity_bytes:
            raise ValueError(f"{total_bytes} bytes at once, for a store of {capacity_bytes}")

        last = -1
        for number, _ in blocks:
            if not last < number < 2**64:
                raise ValueError(f"block {number} after {last}: numbers must grow")
            last = number

        new_blocks = [
            (number, content) for number, content in blocks if not self._is_stored(number, content)
        ]
        new_bytes = stored_bytes(new_blocks)
        self._flusher.check()  # raises if an earlier background flush has failed
        self._evict(max_bytes=capacity_bytes - new_bytes)
        if not new_blocks:
            return

        segment = self._segment_for(new_blocks, new_bytes, capacity_bytes)
        self._write(segment, _encode_blocks(new_blocks, self._seed))

        # Make the blocks visible to `find`.
        was_empty = len(segment) == 0
        segment.add(new_blocks)
        self._highest_number = max(self._highest_number, segment.last)

        if was_empty:
            position = bisect_right(self._first_numbers, segment.first)
            self._by_number.insert(position, segment)
            self._first_numbers.insert(position, segment.first)

        self._size_bytes += new_bytes
        self._unsynced_bytes += new_bytes
        if self._unsynced_bytes >= SYNC_BYTES:
            self._queue_flush(segment, is_last=False)

    def _write(self, segment: Segment, data: bytes) -> None:
        """Write data at the end of a segment's file. After an error, cut off what was written."""
        fd = self._get_fd(segment)
        try:
            write_all(fd, data, segment.end)
        except OSError:
            # Eviction knows nothing of partly written bytes, and would never free them. They
            # could keep the disk full for good.
            with suppress(OSError):
                os.ftruncate(fd, segment.end)
            raise

    def _is_stored(self, number: int, content: Buffer) -> bool:
        """Return whether this block is already in the log; `Damaged` if its content differs."""
        location = self.find(number)
        if location is None:
            return False
        if self._read(number, location) != content:
            raise Damaged(f"block {number} already exists with different content")
        return True

    def drop_before(self, number: int) -> None:
        """Delete the oldest files, as long as they hold only blocks below this number.

        The next block begins a new file, so that a later call can delete all present blocks.
        """
        dropped_bytes = 0
        for segment in self.segments:
            if len(segment) == 0 or segment.last >= number:
                break
            dropped_bytes += segment.end

        self._evict(max_bytes=self._size_bytes - dropped_bytes)
        self._first_writable_serial = self._next_serial

    def _evict(self, max_bytes: int) -> None:
        """Delete the oldest segment files until the log takes at most ``max_bytes``."""
        while self._size_bytes > max_bytes:
            oldest = self.segments[0]
            self._close_segment(oldest.serial)
            try:
                os.unlink(self.path(oldest))
            except FileNotFoundError:
                os.stat(self._directory)  # raises if the whole directory is gone

            self._size_bytes -= oldest.end  # A segment's `end` is the size of its file.
            del self.segments[0]
            self._by_number.remove(oldest)
            self._first_numbers.remove(oldest.first)
        self._unsynced_bytes = min(self._unsynced_bytes, self._size_bytes)

    def _segment_for(
        self, blocks: Sequence[Block], size_bytes: int, capacity_bytes: int
    ) -> Segment:
        """Return the newest segment if it can take these blocks, and otherwise start a new one."""
        if not self.segments:
            return self._create_segment()
        newest = self.segments[-1]
        if len(newest) == 0:
            return newest

        first_number, _ = blocks[0]
        last_number, _ = blocks[-1]
        # A full log should have about SEGMENTS files.
        max_bytes = min(max(capacity_bytes // SEGMENTS, MIN_SEGMENT_BYTES), MAX_SEGMENT_BYTES)
        is_within_size_limit = newest.end + size_bytes <= max_bytes
        has_room = is_within_size_limit and newest.fits(last_number, size_bytes)
        keeps_numbers_ascending = newest.last < first_number
        is_writable = newest.serial >= self._first_writable_serial  # Older files are finished.
        if has_room and keeps_numbers_ascending and is_writable:
            return newest

        self._queue_flush(newest, is_last=True)
        return self._create_segment()

    def _create_segment(self) -> Segment:
        """Create an empty segment file at the end of the log."""
        segment = Segment(self._next_serial)
        fd = os.open(self.path(segment), os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        self._keep_open(segment.serial, fd)
        self._next_serial += 1
        self.segments.append(segment)
        return segment

    def _queue_flush(self, newest: Segment, *, is_last: bool) -> None:
        start = newest.end - self._unsynced_bytes
        self._flusher.add(self._get_fd(newest), start, self._unsynced_bytes, is_last=is_last)
        self._unsynced_bytes = 0

    def finish(self) -> None:
        """Wait until everything is on the disk."""
        if self.segments:
            self._queue_flush(self.segments[-1], is_last=True)
        self._flusher.finish()

    # --- reading --------------------------------------------------------------------------------

    def read(
        self,
        numbers: Sequence[int],
        check_disk: Callable[[], object] = lambda: None,
        metadata_only: bool = False,
    ) -> tuple[list[Buffer | None], str | None]:
        """Read blocks by number.

        Args:
            numbers: The blocks to read.
            check_disk: Called after an I/O error. It raises if the whole disk is unreadable.
            metadata_only: Of a large entry's block, read only the start, which has the key and
                metadata.

        Returns:
            The blocks, with None for a missing or damaged one; and a description of the first
            damage, or None.
        """
        locations = [self.find(number) for number in numbers]
        cached_blocks: list[Buffer | None] = [None] * len(numbers)
        if len(numbers) > 1:
            # Make the kernel start to fetch the blocks in parallel, without waiting for them.
            cached_blocks = [self._read_cached(location, metadata_only) for location in locations]

        blocks: list[Buffer | None] = []
        first_damage = None
        for number, location, cached in zip(numbers, locations, cached_blocks, strict=True):
            if location is None:
                blocks.append(None)
                continue

            try:
                blocks.append(self._read(number, location, cached, metadata_only))
            except (Damaged, OSError) as error:
                if isinstance(error, OSError):
                    check_disk()
                blocks.append(None)
                if first_damage is None:
                    first_damage = f"block {number}: {error}"
        return blocks, first_damage

    def find(self, number: int) -> Located | None:
        """Return the segment, offset and size of a block, or None if it is not in the log."""
        if number > self._highest_number:
            return None

        # Search backwards from the last segment that starts at or before this number. That one
        # nearly always has the block, but blocks that arrived out of order are in an extra segment.
        candidate_count = bisect_right(self._first_numbers, number)
        for index in reversed(range(candidate_count)):
            segment = self._by_number[index]
            extent = segment.find(number)
            if extent is not None:
                offset, size_bytes = extent
                return segment, offset, size_bytes
        return None

    def _read_cached(self, location: Located | None, metadata_only: bool) -> Buffer | None:
        """Return a stored block if it is in the page cache, and otherwise start its readahead.

        This way the disk fetches all blocks of one command concurrently.
        """
        if location is None:
            return None
        segment, start, size = location
        try:
            return read_cached(self._get_fd(segment), start, _bytes_to_read(size, metadata_only))
        except OSError:
            return None  # the real read reports the error

    def _read(
        self,
        number: int,
        location: Located,
        stored: Buffer | None = None,
        metadata_only: bool = False,
    ) -> Buffer:
        """Read and verify one block, and return its content. Raise `Damaged` if it is corrupt.

        Args:
            number: The block's number.
            location: Its segment file, offset and size.
            stored: Its raw bytes, if the caller has already read them.
            metadata_only: Whether only the entry's key and metadata are needed. A block with one
                large entry repeats those at its start, so the rest need not be read.
        """
        segment, offset, size_bytes = location
        read_bytes = _bytes_to_read(size_bytes, metadata_only)
        if stored is None:
            try:
                stored = os.pread(self._get_fd(segment), read_bytes, offset)
            except FileNotFoundError:
                raise Damaged(f"{self.path(segment)} is not there") from None
        if len(stored) != read_bytes:
            raise Damaged("truncated")

        stored = self._faults.after_read(stored)  # A test may corrupt the bytes here.
        content = _verify_and_unwrap(stored, number, size_bytes, self._seed)
        is_partial_read = read_bytes < size_bytes
        if is_partial_read and not preamble_bytes(content):
            # This block has no metadata at its start, because it holds several entries.
            return self._read(number, location, metadata_only=False)
        return content

    # --- files ----------------------------------------------------------------------------------

    def path(self, segment: Segment) -> str:
        return path_of(self._directory, segment)

    def _get_fd(self, segment: Segment) -> int:
        """Return the descriptor of a segment's file, opening the file if necessary."""
        fd = self._open_fds.get(segment.serial)
        if fd is None:
            fd = os.open(self.path(segment), os.O_RDWR | os.O_CLOEXEC)
            self._keep_open(segment.serial, fd)
        return fd

    def _keep_open(self, serial: int, fd: int) -> None:
        if len(self._open_fds) >= MAX_OPEN:
            longest_open_serial = next(iter(self._open_fds))
            self._close_segment(longest_open_serial)
        self._open_fds[serial] = fd

    def _close_segment(self, serial: int) -> None:
        fd = self._open_fds.pop(serial, None)
        if fd is not None:
            os.close(fd)

    def close(self) -> None:
        """Close the files; the data on disk stays usable."""
        for serial in tuple(self._open_fds):
            self._close_segment(serial)


def _bytes_to_read(size: int, metadata_only: bool) -> int:
    """Return how many bytes of a block to read. A large block's metadata is at its start."""
    return START_BYTES if metadata_only and size > LARGE_BYTES else size
