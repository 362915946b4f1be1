"""A part as an immutable file: on a node's disk, or in a reader's ``disk_cache``.

    the part's bytes | a checksum for each piece | `Part.pack` | the length of that

The bytes come first, so that the arrays in a mapped file are aligned. A checksum is the XXH3-64 of
its piece, seeded with the part's description and the piece's position. It is verified each time the
piece is read or mapped, so a file that a power cut has torn is found to be damaged. Only a process
that has just verified the same pages, still in memory and unchanged, does not do it again.

A mapped page that the kernel cannot supply ends the process with SIGBUS. So a file has all its
blocks before it is mapped, is never truncated, and leaves only by being unlinked, which keeps its
mappings valid. Everything here raises OSError.
"""

from __future__ import annotations

import _thread
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice, takewhile

from xxhash import xxh3_64, xxh3_64_digest, xxh3_64_intdigest

from tiercluster.common.clock import monotonic
from tiercluster.common.file_stamps import Stamp, is_settled, stamp_of, touch
from tiercluster.common.files import write_all
from tiercluster.common.recent import Recent
from tiercluster.platforms.files import allocate
from tiercluster.platforms.memory import map_file
from tiercluster.platforms.portable import system
from tiercluster.values.pieces import Piece, view_of

from .parts import Part, pieces

CHECKSUM_BYTES = 8
LENGTH_BYTES = 2
# Linux may cache a write of 2 MiB as one huge page, which is mapped in a tenth of the time.
WRITTEN_PIECES = 2
MAX_GATHERED = 1024  # buffers in one system call
READ_BYTES = 2**20
MIN_TWO_THREADS_BYTES = 8 * 2**20  # a smaller file is verified before a new thread is of use
# How long a verification is trusted; later, another process may have reloaded the pages from disk.
VERIFIED_S = 60.0
MAX_VERIFIED = 1024  # files that are remembered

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
        self._pieces = pieces(0, part.size_bytes)

    def allocate(self) -> None:
        """Reserve the space of a new, empty file, and write its trailer.

        Where the system supports it, a full disk is thereby noticed before any byte has been sent.
        """
        size_bytes = file_bytes(self._part)
        description = self._part.pack()
        allocate(self.descriptor, 0, size_bytes)
        trailer = description + len(description).to_bytes(LENGTH_BYTES, "big")
        write_all(self.descriptor, trailer, size_bytes - len(trailer))

    def write(self, start: int, buffers: Iterable[Piece]) -> None:
        """Write the buffers at offset ``start``, with a checksum for each block of 1 MiB.

        The buffers must add up to whole blocks. Only the file's last block may be shorter.
        """
        unwritten = divided(buffers, self._pieces.step)
        while some := list(islice(unwritten, WRITTEN_PIECES)):
            starts = pieces(start, self._part.size_bytes)
            checksums = b"".join(map(self._checksum, starts, some))
            _write_gathered(self.descriptor, list(chain.from_iterable(some)), start)
            write_all(self.descriptor, checksums, self._checksum_at(start))
            start += len(some) * starts.step

    def seal(self) -> None:
        """Make the file read-only: a write in place would change its readers' arrays."""
        system.fchmod(self.descriptor, 0o400)

    def _checksum(self, start: int, piece: list[memoryview]) -> bytes:
        checksum = xxh3_64(seed=self._seed ^ start)
        for view in piece:
            checksum.update(view)
        return checksum.digest()

    def read(self, start: int, piece: memoryview) -> None:
        """Read the block of up to 1 MiB at offset ``start``; `DamagedFile` if it is corrupt.

        The buffer ``piece`` must have exactly the block's size.
        """
        if system.preadv(self.descriptor, (piece,), start) < len(piece):
            raise DamagedFile(f"{self._part.name} was truncated")
        checksum = system.pread(self.descriptor, CHECKSUM_BYTES, self._checksum_at(start))
        self._verify(start, piece, checksum)

    def map(self, is_writable: bool, *, touches: bool = False) -> memoryview:
        """Map the part into memory, and verify its checksums.

        The view stays valid when the file is closed or unlinked, and holds no descriptor.

        Args:
            is_writable: Allow writes to the view. They are private, and never reach the file.
            touches: Record this use in the file's modification time.

        Raises:
            DamagedFile: The file is corrupt, unreadable, or of the wrong size.
        """
        if (status := system.fstat(self.descriptor)).st_size != file_bytes(self._part):
            raise DamagedFile(f"{self._part.name} has the wrong size")
        until = _verified_until.get((self._part, stamp_of(status))) or 0.0
        stamp = stamp_of(status) if is_settled(status) else None
        with suppress(OSError):  # a read-only file system still serves what it has
            stamp = touch(self.descriptor) if touches else stamp
        whole, was_in_memory, is_loaded = map_file(self.descriptor, status.st_size, is_writable)
        if not is_loaded:
            _read_through(self.descriptor, status.st_size)
        if not was_in_memory or monotonic() >= until:
            _verified_until.put((self._part, stamp_of(status)), 0.0)
            self._verify_all(whole)
            until = monotonic() + VERIFIED_S
        if stamp:
            _verified_until.put((self._part, stamp), until)
        return whole[: self._part.size_bytes]

    def _verify_all(self, whole: memoryview) -> None:
        content = whole[: self._part.size_bytes]
        size = self._pieces.step

        def verify(start: int) -> None:
            at = self._checksum_at(start)
            self._verify(start, content[start : start + size], whole[at : at + CHECKSUM_BYTES])

        _from_both_ends(verify, self._pieces)

    def _checksum_at(self, start: int) -> int:
        return self._part.size_bytes + CHECKSUM_BYTES * self._pieces.index(start)

    def _verify(self, start: int, piece: memoryview, checksum: bytes | memoryview) -> None:
        if xxh3_64_digest(piece, self._seed ^ start) != checksum:
            raise DamagedFile(f"{self._part.name} is corrupt")


def _from_both_ends(verify: Callable[[int], None], starts: range) -> None:
    """Verify all pieces, with a second thread that works backwards if the file is large.

    One core cannot read as fast as memory delivers. The caller never waits for the second thread:
    if damage stops that thread, the caller reaches the same piece and raises.
    """
    verified = set[int]()

    def until_they_meet(order: range) -> None:
        for start in takewhile(lambda start: start not in verified, order):
            verify(start)
            verified.add(start)

    def from_the_end() -> None:
        with suppress(DamagedFile):
            until_they_meet(starts[::-1])

    if len(starts) * starts.step >= MIN_TWO_THREADS_BYTES:
        with suppress(RuntimeError):  # the process may have no more threads, or is exiting
            _thread.start_new_thread(from_the_end, ())  # `Thread.start` would wait for it
    until_they_meet(starts)


def divided(buffers: Iterable[Piece], size_bytes: int) -> Iterator[list[memoryview]]:
    """Regroup buffers into lists of views of ``size_bytes`` in total, without copying.

    The last list may be smaller.
    """
    group = list[memoryview]()
    room = size_bytes
    for buffer in buffers:
        rest = view_of(buffer)
        while len(rest) >= room:
            yield [*group, rest[:room]]
            group = []
            rest = rest[room:]
            room = size_bytes
        if rest:
            group.append(rest)
            room -= len(rest)
    if group:
        yield group


def _write_gathered(descriptor: int, views: list[memoryview], at: int) -> None:
    written = system.pwritev(descriptor, views[:MAX_GATHERED], at)
    if written < sum(map(len, views)):
        write_all(descriptor, b"".join(views)[written:], at + written)


def _read_through(descriptor: int, size_bytes: int) -> None:
    """Load the file's pages, so that a bad sector is an error here and not a SIGBUS later."""
    try:
        for offset in range(0, size_bytes, READ_BYTES):
            data = system.pread(descriptor, READ_BYTES, offset)
            if len(data) < min(READ_BYTES, size_bytes - offset):
                raise OSError("it was truncated")
    except OSError as error:
        raise DamagedFile(f"a file cannot be read: {error}") from error
