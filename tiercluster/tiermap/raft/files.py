"""Reads and writes Raft's files so that they survive a power cut, or a disk that fills up.

A small file is sealed: ``magic, crc32, body``. Errors of the operating system become JournalError,
which takes this member out of voting and has no other effect.

The cold tier or other programs may fill the disk, so the file ``reserve`` only takes up room. A
write that finds the disk full gets a part of it and is tried again at once. The file grows back
when there is space, so the cold tier is what yields.
"""

from __future__ import annotations

import errno
import os
import struct
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tiercluster.common.codec import dumps, from_plain, loads, to_plain
from tiercluster.common.files import replace_file, write_all
from tiercluster.platforms import file_locks
from tiercluster.platforms.files import allocate

RESERVE_FILE = "reserve"
RESERVE_BYTES = 4 * 2**20  # some hundreds of decisions, even if another program takes all it can
BLOCK_BYTES = 4096  # given up at first; twice as much after each try that fails
GROWTH_BYTES = 2**16  # taken at a time
REJOIN = (
    "this member refuses to vote. Stop it, move its raft directory away and start it again: it "
    "rejoins without a vote until it has caught up"
)
_SEAL = struct.Struct("<4sI")


class JournalError(Exception):
    """The member's own files cannot be trusted or written: it must not vote or acknowledge."""


class DamagedError(JournalError):
    """The files on disk are damaged or contradictory; only an operator can decide what to do."""


def cannot_write(path: Path, error: OSError) -> JournalError:
    return JournalError(f"cannot write {path}: {error.strerror or error}")


def replace_durably(path: Path, data: bytes, fsync: bool = True) -> None:
    """Replace the file with ``data``, fully or not at all; JournalError if it cannot be written."""
    try:
        with_reserve(path.parent, lambda: replace_file(path, data, mode=0o600, fsync=fsync))
    except OSError as error:
        raise cannot_write(path, error) from error


def seal(magic: bytes, body: bytes) -> bytes:
    """Put a magic number and a checksum before the body."""
    return _SEAL.pack(magic, zlib.crc32(body)) + body


def unseal(path: Path, magic: bytes, data: bytes) -> bytes:
    """Verify a file's magic number and checksum, and return its body.

    Raises:
        DamagedError: The file is of another kind, or corrupt.
    """
    if len(data) < _SEAL.size or not data.startswith(magic):
        raise DamagedError(f"{path} is damaged, or is not the expected kind of Raft file; {REJOIN}")

    _, checksum = _SEAL.unpack_from(data)
    body = data[_SEAL.size :]
    if zlib.crc32(body) != checksum:
        raise DamagedError(f"{path} is corrupt (checksum); {REJOIN}")
    return body


def seal_record(magic: bytes, record: object) -> bytes:
    """Serialize a dataclass, preceded by a magic number and a checksum."""
    return seal(magic, dumps(to_plain(record)))


def unseal_record[T](cls: type[T], path: Path, magic: bytes, data: bytes, max_bytes: int) -> T:
    """Verify a file's checksum and decode it as ``cls``; raise DamagedError if it is invalid."""
    try:
        return from_plain(cls, loads(unseal(path, magic, data), max_bytes))
    except ValueError as error:
        raise DamagedError(f"{path}: {error}; {REJOIN}") from error


def read_file(path: Path, max_bytes: int) -> bytes | None:
    """Return the file's bytes, or None if the file does not exist.

    Raises:
        JournalError: The file is unreadable, or larger than ``max_bytes``.
    """
    try:
        size = path.stat().st_size
        if size > max_bytes:
            raise JournalError(f"{path} has {size} bytes; the limit is {max_bytes}; {REJOIN}")
        return path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise JournalError(f"cannot read {path}: {error.strerror or error}") from error


def with_reserve(directory: Path, write: Callable[[], None]) -> None:
    """Call ``write``. While the disk is full, free some reserved space and try again.

    The space is held by a dummy file in the directory, which is shrunk in growing steps.

    Raises:
        OSError: The write failed for another reason, or the reserve is used up.
    """
    bytes_to_free = BLOCK_BYTES
    while True:
        try:
            return write()
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            has_freed_space = _shrink_file(directory / RESERVE_FILE, bytes_to_free)
            if not has_freed_space:
                raise
        bytes_to_free *= 2


def largest_reserve(data: Path) -> Path:
    """Return the Raft directory in ``data`` with the largest reserve file, or else ``data``."""
    reserve_files = list(data.glob(f"raft*/{RESERVE_FILE}"))
    if not reserve_files:
        return data
    return max(reserve_files, key=lambda file: file.stat().st_size).parent


def _shrink_file(path: Path, bytes_to_free: int) -> bool:
    """Cut bytes off the end of a file, and return whether that has freed any space."""
    try:
        size_bytes = path.stat().st_size
        os.truncate(path, max(0, size_bytes - bytes_to_free))
    except OSError:
        return False
    return size_bytes > 0


def refill_reserve(directory: Path) -> None:
    """Grow the reserve file back to RESERVE_BYTES, as far as the disk has room."""
    with suppress(OSError):
        fd = os.open(directory / RESERVE_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            for offset in range(os.fstat(fd).st_size, RESERVE_BYTES, GROWTH_BYTES):
                _allocate(fd, offset, min(GROWTH_BYTES, RESERVE_BYTES - offset))
        finally:
            os.close(fd)


def _allocate(fd: int, offset: int, size_bytes: int) -> None:
    """Take up disk space in a file, by writing zeros if the file system has no faster way."""
    if not allocate(fd, offset, size_bytes):
        write_all(fd, bytes(size_bytes), offset)


def lock_directory(path: Path) -> int:
    """Create the directory, and lock it against other processes.

    Returns:
        A file descriptor. The lock lasts until it is closed or the process ends.

    Raises:
        BlockingIOError: Another process holds the lock.
        OSError: The directory cannot be used.
    """
    path.mkdir(parents=True, exist_ok=True)

    descriptor = os.open(path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        file_locks.take(descriptor, file_locks.EXCLUSIVE)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
