"""Reads and writes the files of large values, which have a checksum for each 1 MiB piece.

Each file holds one part of a value. It is immutable, and lies on a node's disk or in a local
cache. Its layout is:

    the part's bytes | a checksum for each piece | `Part.pack` | the length of that

The bytes come first, so that the arrays in a mapped file are aligned. A checksum is the XXH3-64 of
its piece, seeded with the part's description and the piece's position. It is verified each time the
piece is read or mapped, so a file that a power cut has torn is found to be damaged. Only a process
that has just verified the same pages, still in memory and unchanged, does not do it again.

A mapped page that the kernel cannot supply ends the process with SIGBUS. So a file has all its
blocks before it is mapped, is never truncated once it is complete, and leaves only by being
unlinked, which keeps its mappings valid. Everything here raises OSError.
"""

from __future__ import annotations

import _thread
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice

from xxhash import xxh3_64, xxh3_64_digest, xxh3_64_intdigest

from tiercluster.common.clock import monotonic
from tiercluster.common.file_stamps import Stamp, is_settled, stamp_of, touch
from tiercluster.common.files import write_all
from tiercluster.common.recent import Recent
from tiercluster.platforms.files import allocate
from tiercluster.platforms.memory import map_file, uncleared
from tiercluster.platforms.portable import system
from tiercluster.values.pieces import Piece, view_of

from .parts import Part, pieces

CHECKSUM_BYTES = 8
LENGTH_BYTES = 2
# Linux may cache a write of 2 MiB as one huge page, which is mapped in a tenth of the time.
PIECES_PER_WRITE = 2
# But a virtual machine may have given its free huge pages back to its host, and a write into those
# takes 15 times as long. A small file is quickly mapped anyway, so it gets shorter writes.
MAX_SMALL_FILE_BYTES = 8 * 2**20
SMALL_FILE_WRITE_BYTES = 2**18
MAX_BUFFERS_PER_WRITE = 1024  # the limit of pwritev
READ_BYTES = 2**20
MIN_TWO_THREADS_BYTES = 8 * 2**20  # a smaller file is verified before a new thread is of use
# How long a verification is trusted; later, another process may have reloaded the pages from disk.
VERIFIED_S = 60.0
MAX_VERIFIED = 1024  # files that are remembered
_EXPIRED = 0.0  # a monotonic time that is always in the past

# For each recently verified file, the monotonic time until which the verification is trusted.
_verified_until: Recent[tuple[Part, Stamp], float] = Recent(MAX_VERIFIED)


class DamagedFile(OSError):
    """The file is not the expected one, or its contents are corrupt or unreadable."""


def file_bytes(part: Part) -> int:
    """Return the size on disk of a large value's part, with its checksums and trailer."""
    checksums_bytes = CHECKSUM_BYTES * len(pieces(0, part.size_bytes))
    return part.size_bytes + checksums_bytes + len(part.pack()) + LENGTH_BYTES


class PartFile:
    """One open part of a large value, with a checksum for each 1 MiB (piece).

    Each ``start`` argument is the offset in the file at which a piece begins.
    """

    def __init__(self, part: Part, descriptor: int) -> None:
        self._part = part
        self.descriptor = descriptor
        self._seed = xxh3_64_intdigest(part.pack())
        self._piece_offsets = pieces(0, part.size_bytes)

    @property
    def portion_bytes(self) -> int:
        """How many bytes of a piece are best passed to one call of `write_portion`."""
        is_small = self._part.size_bytes <= MAX_SMALL_FILE_BYTES
        return SMALL_FILE_WRITE_BYTES if is_small else self._piece_offsets.step

    def allocate(self) -> None:
        """Reserve the disk space for a new, empty file, and write its trailer.

        Where the system supports it, a full disk is thereby noticed before any byte has been sent.
        """
        allocate(self.descriptor, 0, file_bytes(self._part))
        self._write_trailer()

    def _write_trailer(self) -> None:
        description = self._part.pack()
        trailer = description + len(description).to_bytes(LENGTH_BYTES, "big")
        write_all(self.descriptor, trailer, file_bytes(self._part) - len(trailer))

    def write(self, start: int, buffers: Iterable[Piece]) -> None:
        """Write the buffers at offset ``start``, and store a checksum for each piece of 1 MiB.

        The buffers must add up to whole pieces. Only the file's last piece may be shorter.
        """
        piece_bytes = self._piece_offsets.step
        unwritten_pieces = regroup_buffers(buffers, piece_bytes)

        while batch := list(islice(unwritten_pieces, PIECES_PER_WRITE)):
            offsets = pieces(start, self._part.size_bytes)
            checksums = [
                self._compute_checksum(offset, piece)
                for offset, piece in zip(offsets, batch, strict=False)
            ]
            views = [view for piece in batch for view in piece]

            self._write_content(views, start)
            write_all(self.descriptor, b"".join(checksums), self._checksum_offset(start))
            start += len(batch) * piece_bytes

    def _write_content(self, views: list[memoryview], start: int) -> None:
        if self._part.size_bytes > MAX_SMALL_FILE_BYTES:
            _write_views(self.descriptor, views, start)
            return

        for number, portion in enumerate(regroup_buffers(views, SMALL_FILE_WRITE_BYTES)):
            _write_views(self.descriptor, portion, start + number * SMALL_FILE_WRITE_BYTES)

    def write_portion(self, offset: int, portion: memoryview) -> None:
        """Write some bytes of a piece. The piece is unreadable until `complete_piece`."""
        self._write_content([portion], offset)

    def complete_piece(self, start: int, piece: memoryview) -> None:
        """Store the checksum of a piece, all of whose portions have been written."""
        checksum = self._compute_checksum(start, [piece])
        write_all(self.descriptor, checksum, self._checksum_offset(start))

    def end_early(self, start: int, last_piece: memoryview) -> Part:
        """Turn a partly written file into the complete file of a shorter part.

        Args:
            start: The offset of the piece in which the part ends.
            last_piece: The portions that have been written from there on, which may be none.

        Returns:
            The description of the shorter part.
        """
        part = self._part._replace(size_bytes=start + len(last_piece))
        shorter = PartFile(part, self.descriptor)

        # A checksum covers the part's size, so those of the earlier pieces are computed again.
        piece = memoryview(uncleared(bytearray, min(start, self._piece_offsets.step)))
        checksums = []
        for offset in pieces(0, start):
            self.read(offset, piece)
            checksums.append(shorter._compute_checksum(offset, [piece]))
        if last_piece:
            checksums.append(shorter._compute_checksum(start, [last_piece]))

        write_all(self.descriptor, b"".join(checksums), part.size_bytes)
        shorter._write_trailer()
        os.ftruncate(self.descriptor, file_bytes(part))
        return part

    def seal(self) -> None:
        """Make the file read-only: a write in place would change its readers' arrays."""
        system.fchmod(self.descriptor, 0o400)

    def _compute_checksum(self, start: int, piece: list[memoryview]) -> bytes:
        checksum = xxh3_64(seed=self._seed ^ start)
        for view in piece:
            checksum.update(view)
        return checksum.digest()

    def read(self, start: int, piece: memoryview) -> None:
        """Read the piece at offset ``start`` into a buffer of exactly the piece's size.

        Raises:
            DamagedFile: The file is too short, or the piece does not match its checksum.
        """
        bytes_read = system.preadv(self.descriptor, (piece,), start)
        if bytes_read < len(piece):
            raise DamagedFile(f"{self._part.name} was truncated")

        checksum = system.pread(self.descriptor, CHECKSUM_BYTES, self._checksum_offset(start))
        self._verify_piece(start, piece, checksum)

    def read_all(self) -> bytes:
        """Read the whole part at once, which must not exceed 1 GiB. Raise like `read`."""
        size_bytes = self._part.size_bytes
        content = system.pread(self.descriptor, size_bytes, 0)
        checksums_bytes = CHECKSUM_BYTES * len(self._piece_offsets)
        checksums = system.pread(self.descriptor, checksums_bytes, size_bytes)

        view = memoryview(content)
        for index, start in enumerate(self._piece_offsets):
            checksum = checksums[CHECKSUM_BYTES * index : CHECKSUM_BYTES * (index + 1)]
            self._verify_piece(start, view[start : start + self._piece_offsets.step], checksum)
        return content

    def map(self, is_writable: bool, *, touches: bool = False) -> memoryview:
        """Map the file's data into memory, and verify its checksums unless that was just done.

        A verification is reused for VERIFIED_S, if the file is unchanged and still in memory.
        The view stays valid when the file is closed or unlinked, and holds no descriptor.

        Args:
            is_writable: Allow writes to the view. They are private, and never reach the file.
            touches: Record this use in the file's modification time.

        Raises:
            DamagedFile: The file is corrupt, unreadable, or of the wrong size.
        """
        status = system.fstat(self.descriptor)
        if status.st_size != file_bytes(self._part):
            raise DamagedFile(f"{self._part.name} has the wrong size")

        # Look up any earlier verification by the file's stamp: its inode, size and timestamps.
        # Touching the file changes the stamp, so the outcome is saved below under the new one.
        old_stamp = stamp_of(status)
        trusted_until = _verified_until.get((self._part, old_stamp)) or _EXPIRED
        new_stamp = self._take_reliable_stamp(status, touches=touches)

        mapping, was_in_memory, is_loaded = map_file(self.descriptor, status.st_size, is_writable)
        if not is_loaded:
            _load_pages(self.descriptor, status.st_size)

        # Pages that had to be read from the disk are not the ones that were verified earlier.
        if not was_in_memory or monotonic() >= trusted_until:
            _verified_until.put((self._part, old_stamp), _EXPIRED)  # in case verification fails
            self._verify_all_pieces(mapping)
            trusted_until = monotonic() + VERIFIED_S

        if new_stamp is not None:
            _verified_until.put((self._part, new_stamp), trusted_until)
        return mapping[: self._part.size_bytes]

    def _take_reliable_stamp(self, status: os.stat_result, *, touches: bool) -> Stamp | None:
        """Return the file's inode, size and timestamps, if any later write is sure to change them.

        The result is None if a write within the same clock tick could go unnoticed. With
        ``touches``, the file's modification time is first set to now.
        """
        stamp = stamp_of(status) if is_settled(status) else None
        if touches:
            with suppress(OSError):  # A read-only file system can still serve its files.
                stamp = touch(self.descriptor)
        return stamp

    def _verify_all_pieces(self, mapping: memoryview) -> None:
        """Raise DamagedFile unless each piece of the mapped file matches its checksum."""
        content = mapping[: self._part.size_bytes]
        piece_bytes = self._piece_offsets.step

        def verify(start: int) -> None:
            piece = content[start : start + piece_bytes]
            checksum_offset = self._checksum_offset(start)
            checksum = mapping[checksum_offset : checksum_offset + CHECKSUM_BYTES]
            self._verify_piece(start, piece, checksum)

        _verify_from_both_ends(verify, self._piece_offsets)

    def _checksum_offset(self, start: int) -> int:
        """Return where in the file the checksum of the piece at offset ``start`` is stored."""
        return self._part.size_bytes + CHECKSUM_BYTES * self._piece_offsets.index(start)

    def _verify_piece(self, start: int, piece: memoryview, checksum: bytes | memoryview) -> None:
        if xxh3_64_digest(piece, self._seed ^ start) != checksum:
            raise DamagedFile(f"{self._part.name} is corrupt")


def _verify_from_both_ends(verify: Callable[[int], None], offsets: range) -> None:
    """Call ``verify`` for each offset. For a large file, a second thread helps from the far end.

    One core cannot read as fast as memory delivers. The caller never waits for the second thread:
    if that thread stops at a damaged piece, the caller reaches the same piece and raises.
    """
    verified_offsets = set[int]()

    def verify_until_threads_meet(ordered_offsets: range) -> None:
        for offset in ordered_offsets:
            if offset in verified_offsets:
                break
            verify(offset)
            verified_offsets.add(offset)

    def verify_backwards() -> None:
        with suppress(DamagedFile):
            verify_until_threads_meet(offsets[::-1])

    size_bytes = len(offsets) * offsets.step
    if size_bytes >= MIN_TWO_THREADS_BYTES:
        with suppress(RuntimeError):  # The process may be out of threads, or exiting.
            # Unlike `Thread.start`, this does not wait until the new thread is running.
            _thread.start_new_thread(verify_backwards, ())

    verify_until_threads_meet(offsets)


def regroup_buffers(buffers: Iterable[Piece], size_bytes: int) -> Iterator[list[memoryview]]:
    """Regroup buffers into lists of views of ``size_bytes`` in total, without copying.

    The last group may be smaller. With a size of 4, the buffers ``abc`` and ``defgh`` become the
    groups ``[abc, d]`` and ``[efgh]``.
    """
    group: list[memoryview] = []
    missing_bytes = size_bytes  # to complete the group

    for buffer in buffers:
        remainder = view_of(buffer)
        while len(remainder) >= missing_bytes:
            group.append(remainder[:missing_bytes])
            yield group
            remainder = remainder[missing_bytes:]
            group = []
            missing_bytes = size_bytes

        if remainder:
            group.append(remainder)
            missing_bytes -= len(remainder)

    if group:
        yield group


def _write_views(descriptor: int, views: list[memoryview], offset: int) -> None:
    """Write the views one after another at ``offset``, with a single system call if possible."""
    bytes_written = system.pwritev(descriptor, views[:MAX_BUFFERS_PER_WRITE], offset)
    if bytes_written < sum(len(view) for view in views):
        remainder = b"".join(views)[bytes_written:]
        write_all(descriptor, remainder, offset + bytes_written)


def _load_pages(descriptor: int, size_bytes: int) -> None:
    """Load the file's pages, so that a bad sector is an error here and not a SIGBUS later."""
    try:
        for offset in range(0, size_bytes, READ_BYTES):
            data = system.pread(descriptor, READ_BYTES, offset)
            if len(data) < min(READ_BYTES, size_bytes - offset):
                raise OSError("it was truncated")
    except OSError as error:
        raise DamagedFile(f"a file cannot be read: {error}") from error
