"""A store's directory: its lock, its identity, its files, and whether it is still there.

Once a disk has been mounted there, an empty file beside the directory says so. From then on no
process opens the bare mount point, which is on the disk of the Raft journal.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import xxhash

from tiercluster.files import sync_directory, write_all

from .blocks import Damaged, Segment
from .disk import forget

NAME = "store"
MAGIC = 0x31_45_52_4F_54_53  # "STORE1"
IDENTITY = struct.Struct("=QQQ")  # magic, store, session
LOCK_PATIENCE_S = 2.0  # for a killed node's cold process to exit
OURS = (".blocks", ".new", ".probe")
OLD_STORE = "cold.db"  # the SQLite file of the previous store format
ASIDE = ".corrupt-"
MOUNTED = ".mounted"  # after the directory's own name

Inode = tuple[int, int]  # device and inode


class ColdDirectory:
    """An open directory, locked for this process. All methods raise OSError."""

    def __init__(self, directory: str) -> None:
        """Creates the directory if there is none, unless its disk is missing."""
        self._directory = directory
        _check_mount(directory)
        os.makedirs(directory, exist_ok=True)
        path = os.path.join(directory, NAME)
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            _lock(self._fd, path)
            self._inodes = self._look()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        os.close(self._fd)

    def check(self) -> None:
        """FileNotFoundError if the directory is no longer the one that was opened: unmounted, moved
        away or emptied."""
        if self._look() != self._inodes:
            raise gone(f"{self._directory} is not the directory that was opened")

    def _look(self) -> tuple[Inode, Inode]:
        directory, file = os.stat(self._directory), os.stat(os.path.join(self._directory, NAME))
        return (directory.st_dev, directory.st_ino), (file.st_dev, file.st_ino)

    # --- which store this is --------------------------------------------------------------------

    def identity(self) -> tuple[int, int]:
        """Store and session ids, read past the page cache; zeros for a new directory."""
        forget(self._fd)
        data = os.pread(self._fd, IDENTITY.size, 0)
        if not data:
            return 0, 0
        if len(data) < IDENTITY.size or IDENTITY.unpack(data)[0] != MAGIC:
            raise Damaged(f"{NAME} is corrupt")
        _, store, session = IDENTITY.unpack(data)
        return store, session

    def name(self, store: int, session: int) -> None:
        """Write the store and session ids durably."""
        write_all(self._fd, IDENTITY.pack(MAGIC, store, session), 0)
        os.fsync(self._fd)


def _lock(fd: int, path: str) -> None:
    until = time.monotonic() + LOCK_PATIENCE_S
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        except BlockingIOError:
            if time.monotonic() > until:
                raise OSError(errno.EBUSY, f"another process still uses {path}") from None
        time.sleep(0.01)


def _check_mount(directory: str) -> None:
    """Remember a disk that is mounted there; FileNotFoundError if one was, and is not now."""
    note = os.path.abspath(directory) + MOUNTED
    was_mounted, is_now = os.path.exists(note), is_mounted(directory)
    if was_mounted and not is_now:
        raise gone(f"its disk is not mounted; to do without one, remove {note}")
    if is_now and not was_mounted:
        os.close(os.open(note, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))
        sync_directory(os.path.dirname(note))


def is_mounted(directory: str) -> bool:
    """Whether the directory exists, and is on another file system than its parent."""
    parent = os.path.dirname(os.path.abspath(directory))
    try:
        return os.stat(directory).st_dev != os.stat(parent).st_dev
    except FileNotFoundError:
        return False


def gone(text: str) -> OSError:
    return FileNotFoundError(errno.ENOENT, text)


def remove_marker(directory: str) -> None:
    """Remove the marker durably, so that it cannot reappear after a crash."""
    _unlink(directory, lambda name: name == MARKER_NAME)
    sync_directory(directory)


def remove_files(directory: str) -> None:
    """Remove all of a store's files except its identity, the marker first."""
    remove_marker(directory)
    _unlink(directory, lambda name: name.endswith(OURS) or _is_old(name))


def _is_old(name: str) -> bool:
    return name.startswith(OLD_STORE)


def set_aside(directory: str, name: str) -> str:
    """Rename a damaged file, remove the one set aside before it, and return the new name."""
    earlier = [found for found in _names(directory) if ASIDE in found]
    numbers = [int(n) for found in earlier if (n := found.rpartition("-")[2]).isdigit()]
    aside = f"{name}{ASIDE}{max(numbers, default=0) + 1}"
    os.replace(os.path.join(directory, name), os.path.join(directory, aside))
    _unlink(directory, earlier.__contains__)
    return aside


def _unlink(directory: str, is_one: Callable[[str], bool]) -> None:
    for name in filter(is_one, list(_names(directory))):
        os.unlink(os.path.join(directory, name))


def _names(directory: str) -> Iterator[str]:
    with os.scandir(directory) as entries:
        for entry in entries:
            yield entry.name


# --- Clean ----------------------------------------------------------------------------------------
# The marker of a clean close: a file with the log's table and the node's own index.

MARKER_NAME = "clean"
MARKER_MAGIC = 0x33_4E_41_45_4C_43  # "CLEAN3"; does not match with a different byte order
HEAD = struct.Struct("=QQQQ")  # magic, checksum of the rest, table size, index size
FACTS = struct.Struct("=QQQHI")  # store, session, generation, bytes of incarnation, segments
SEGMENT = struct.Struct("=QQQI")  # serial, first number, end, blocks
COLUMN_BYTES = 4


@dataclass(frozen=True, slots=True)
class CleanClose:
    """The saved state of a cleanly closed store. ``store`` identifies the store; ``session``
    changes each time it is opened."""

    store: int
    session: int
    marker: tuple[str, int]  # incarnation and generation
    segments: tuple[Segment, ...]
    index: bytes


def save(directory: str, clean: CleanClose) -> None:
    """Write the file atomically and durably. OSError if the disk fails."""
    table = _pack(clean)
    head = HEAD.pack(MARKER_MAGIC, checksum(table, clean.index), len(table), len(clean.index))
    path = os.path.join(directory, MARKER_NAME)
    with open(path + ".new", "wb", buffering=0) as file:
        write_all(file.fileno(), head + table, 0)
        write_all(file.fileno(), clean.index, HEAD.size + len(table))
        os.fsync(file.fileno())
    os.replace(path + ".new", path)
    sync_directory(directory)


def load(directory: str) -> CleanClose | None:
    """The state saved by the last close; None if it was unclean, Damaged if it is corrupt."""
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
        table, index = _read(file.fileno(), table_bytes), _read(file.fileno(), index_bytes)
    if checksum(table, index) != total:
        raise Damaged("the marker is corrupt: its checksum does not match")
    try:
        return _unpack(table, index)
    except (struct.error, ValueError) as error:
        raise Damaged(f"the marker is malformed: {error}") from error


def _read(fd: int, size: int) -> bytes:
    parts = []
    while size and (part := os.read(fd, size)):
        parts.append(part)
        size -= len(part)
    return parts[0] if len(parts) == 1 else b"".join(parts)


def checksum(table: bytes, index: bytes) -> int:
    """The checksum of everything after the header."""
    total = xxhash.xxh3_64(table)
    total.update(index)
    return total.intdigest()


def _pack(clean: CleanClose) -> bytes:
    incarnation, generation = clean.marker
    name = incarnation.encode()
    parts = [FACTS.pack(clean.store, clean.session, generation, len(name), len(clean.segments))]
    parts.append(name)
    for segment in clean.segments:
        parts.append(SEGMENT.pack(segment.serial, segment.first, segment.end, len(segment)))
        parts += [column.tobytes() for column in segment.columns]
    return b"".join(parts)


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
        middle, after = at + COLUMN_BYTES * blocks, at + 2 * COLUMN_BYTES * blocks
        yield Segment(serial, first, end, table[at:middle], table[middle:after])
        at = after
