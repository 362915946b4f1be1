"""A store's directory: its lock, its identity, its files, and whether it is still there.

Once a disk has been mounted there, a file in the node's data directory says which store belongs
there. From then on a process opens only that store, or a new disk. Using anything else would
outdate the values on the missing disk, and the bare mount point may be on the disk of Raft's log.
"""

from __future__ import annotations

import errno
import os
import re
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tiercluster.common.clock import awake_time
from tiercluster.common.files import replace_file, sync_directory, write_all
from tiercluster.common.formats import check_formats, record_formats
from tiercluster.operations.parts import SUFFIX
from tiercluster.platforms import file_locks
from tiercluster.platforms.files import drop_cached, sync_file
from tiercluster.platforms.proc import path_in_file_system

from .disk import Damaged
from .marker import MARKER_NAME

NAME = "store"
MAGIC = 0x31_45_52_4F_54_53  # "STORE1"
IDENTITY = struct.Struct("=QQQ")  # magic, store, session
LOCK_TIMEOUT_S = 2.0  # for a killed node's cold process to exit
OF_LOG = (".blocks", ".new", ".probe")
LEDGER = "ledger.db"  # also the prefix of the database's auxiliary files
OLD_STORE = "cold.db"  # the SQLite file of the previous store format
ASIDE = ".corrupt-"
MOUNTED = "cold.mounted"  # in the data directory; see `_Disk`
LABEL = "label"  # the file with a random name for the store on a disk of its own
LABEL_BYTES = 16
EMPTY_DIR = "/kubernetes.io~empty-dir/"  # such a source ends with its pod, so waiting is no use
MEMBER = "member"  # the file with the id of the member whose store this is
MAX_MEMBER_BYTES = 128  # the most bytes that are read from that file

Inode = tuple[int, int]  # device and inode


class ForeignDisk(OSError):
    """The disk is another member's, so this one must not change anything on it."""


class ColdDirectory:
    """The cold store's open directory, locked for this process. All methods may raise OSError."""

    def __init__(self, directory: str, data: str = "", node: str = "") -> None:
        """Open and lock the directory, creating it unless its disk is missing.

        Args:
            directory: The store's directory.
            data: The node's data directory, if that is not the parent.
            node: The node's id.
        """
        self._directory = directory
        absolute = Path(directory).absolute()
        home = Path(data) if data else absolute.parent
        disk = _check_disk(absolute, home)
        check_formats(directory)  # the disk may come from another node
        check_member(directory, node)
        os.makedirs(directory, exist_ok=True)
        path = os.path.join(directory, NAME)
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            # Without the lock:
            # 1. The cold process hangs in a call to the disk, and its node is killed.
            # 2. The node starts again. Its new cold process empties the store, and numbers its
            #    segment files from 1 again.
            # 3. The disk answers. The old process finishes its command, and truncates or deletes
            #    files by their names, which are now those of its successor.
            _lock(self._fd, path)
            record_formats(directory)
            if check_member(directory, node) != node:
                replace_file(os.path.join(directory, MEMBER), f"{node}\n".encode())
            if disk:
                _record_disk(disk, absolute, home)
            self._inodes = self._inodes_now()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        os.close(self._fd)

    def check(self) -> None:
        """Raise FileNotFoundError if the directory was unmounted, moved away or emptied."""
        if self._inodes_now() != self._inodes:
            raise gone(f"{self._directory} is not the directory that was opened")

    def _inodes_now(self) -> tuple[Inode, Inode]:
        directory = os.stat(self._directory)
        file = os.stat(os.path.join(self._directory, NAME))
        return (directory.st_dev, directory.st_ino), (file.st_dev, file.st_ino)

    def read_identity(self) -> tuple[int, int]:
        """Read the store's id and its session id, past the page cache; zeros if it is new."""
        drop_cached(self._fd)
        data = os.pread(self._fd, IDENTITY.size, 0)
        if not data:
            return 0, 0
        if len(data) < IDENTITY.size or IDENTITY.unpack(data)[0] != MAGIC:
            raise Damaged(f"{NAME} is corrupt")
        _, store, session = IDENTITY.unpack(data)
        return store, session

    def write_identity(self, store: int, session: int) -> None:
        """Write the store and session ids durably."""
        write_all(self._fd, IDENTITY.pack(MAGIC, store, session), 0)
        sync_file(self._fd)


def check_member(directory: str | Path, node: str) -> str:
    """Return the id of the node that owns this directory; empty if that is missing or damaged.

    Raises:
        ForeignDisk: It is the id of another member.
    """
    try:
        with open(os.path.join(directory, MEMBER), "rb") as file:
            found = re.fullmatch(rb"([\w.-]+)\n", file.read(MAX_MEMBER_BYTES))
    except (FileNotFoundError, NotADirectoryError):
        return ""
    member = found[1].decode() if found else ""
    if member not in ("", node):
        raise ForeignDisk(
            f"{directory} holds the values of {member}, and was left as it is: give {node} its own "
            f"disk, or empty that directory if {member} no longer needs them"
        )
    return member


def _lock(fd: int, path: str) -> None:
    until = awake_time() + LOCK_TIMEOUT_S
    while True:
        try:
            file_locks.take(fd, file_locks.EXCLUSIVE)
            return
        except BlockingIOError:
            if awake_time() > until:
                raise OSError(errno.ETIMEDOUT, f"another process still uses {path}") from None
        time.sleep(0.01)


class _Disk(NamedTuple):
    """A store's own disk: one that is mounted at or above it, and lacks the data directory.

    Attributes:
        point: The mount point.
        source: The path of that directory within its file system; "/" unless it is bound or linked.
        label: The content of the store's file LABEL.

    An empty ``source`` or ``label`` is unknown.
    """

    point: Path
    source: str
    label: bytes

    @classmethod
    def at(cls, point: Path, directory: Path) -> _Disk:
        """Describe what is mounted at ``point`` now."""
        return cls(point, path_in_file_system(point), _read_label(directory))

    @classmethod
    def recorded_in(cls, data: Path) -> _Disk | None:
        try:
            point, source, label, *_ = *(data / MOUNTED).read_bytes().split(b"\0"), b"", b""
        except FileNotFoundError:
            return None
        return cls(data / os.fsdecode(point or b"cold"), os.fsdecode(source), label)

    def record_in(self, data: Path) -> None:
        point = b"" if self.point == data / "cold" else os.fsencode(self.point)
        replace_file(data / MOUNTED, b"\0".join((point, os.fsencode(self.source), self.label)))


def _check_disk(directory: Path, data: Path) -> _Disk | None:
    """Return the store's own disk, if it has one.

    Raises:
        FileNotFoundError: The recorded disk is not there, and neither is a new one.
    """
    was = _Disk.recorded_in(data)
    if was and directory.is_relative_to(was.point) and not _is_there(was, directory):
        why = "is not mounted"
        if is_mounted(str(was.point)):
            why += ", and another directory is in its place"
        raise gone(f"its disk {why}; to run without it, remove {data / MOUNTED}")
    own = (path for path in (directory, *directory.parents) if not data.is_relative_to(path))
    return next((_Disk.at(path, directory) for path in own if is_mounted(str(path))), None)


def _is_there(was: _Disk, directory: Path) -> bool:
    """Whether the recorded disk is mounted, or a new one in its place."""
    if not is_mounted(str(was.point)):
        return False
    found = _Disk.at(was.point, directory)
    has_values = any((directory / name).exists() for name in (LEDGER, MARKER_NAME))
    if was.label and found.label == was.label:
        return True
    if was.label and found.label and has_values:  # another store
        return False
    if EMPTY_DIR in was.source:
        return True
    # A new disk has no label to go by. Nor does a mount point prove that there is a disk:
    # 1. Docker binds the host's /mnt/ssd to DATA/cold. Its source is "/", the root of the disk.
    # 2. The host boots without the disk, and Docker binds the bare directory. DATA/cold is again a
    #    mount point, and empty, but its source is "/mnt/ssd" on the host's own file system.
    # So a source may only stay or get shorter, which it does when a disk is mounted over it.
    return was.source.endswith(found.source.rstrip("/")) or (has_values and not was.source)


def _record_disk(disk: _Disk, directory: Path, data: Path) -> None:
    """Record a disk that is new or has moved, under a label that no copy of its store has."""
    if disk.label and disk == _Disk.recorded_in(data):
        return
    # Two disks cannot be written at once. While the record has no label, the source decides, so
    # that this disk is accepted after a crash or an error at any step.
    disk._replace(label=b"").record_in(data)
    label = os.urandom(LABEL_BYTES // 2).hex().encode()
    with suppress(OSError):  # a full disk must open, or nothing could be evicted from it
        replace_file(directory / LABEL, label)
        disk._replace(label=label).record_in(data)


def _read_label(directory: Path) -> bytes:
    """Return the store's label; empty if it is missing or damaged."""
    try:
        label = (directory / LABEL).read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return b""
    return label if len(label) == LABEL_BYTES and label.isalnum() else b""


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
    """Durably delete the clean-shutdown marker file, so that it cannot reappear after a crash."""
    _unlink(directory, lambda name: name == MARKER_NAME)
    sync_directory(directory)


def remove_files(directory: str) -> None:
    """Delete all cached data in a store's directory, beginning with the clean-shutdown marker.

    The files that record the store's identity, its node and its formats are kept.
    """
    remove_log(directory)
    remove_ledger(directory)
    _unlink(directory, lambda name: name.endswith(SUFFIX))


def remove_log(directory: str) -> None:
    remove_marker(directory)
    _unlink(directory, lambda name: name.endswith(OF_LOG) or name.startswith(OLD_STORE))


def remove_ledger(directory: str) -> None:
    """Delete the files of the ledger.

    The database goes first, and durably: without its other files it would show an older state.
    """
    if os.path.exists(path := os.path.join(directory, LEDGER)):
        os.unlink(path)
        sync_directory(directory)
    _unlink(directory, lambda name: name.startswith(LEDGER))


def set_aside(directory: str, name: str) -> str:
    """Rename a damaged file, remove the one set aside before it, and return the new name."""
    earlier = [found for found in _names(directory) if ASIDE in found]
    numbers = [int(n) for found in earlier if (n := found.rpartition("-")[2]).isdigit()]
    aside = f"{name}{ASIDE}{max(numbers, default=0) + 1}"
    os.replace(os.path.join(directory, name), os.path.join(directory, aside))
    _unlink(directory, earlier.__contains__)
    return aside


def _unlink(directory: str, should_go: Callable[[str], bool]) -> None:
    for name in filter(should_go, list(_names(directory))):
        os.unlink(os.path.join(directory, name))


def _names(directory: str) -> Iterator[str]:
    with os.scandir(directory) as entries:
        for entry in entries:
            yield entry.name
