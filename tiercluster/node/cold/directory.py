"""Locks the cold tier's directory, and checks that it is on the right disk and node.

The node's data directory has a *record* of the disk that holds the store. It names the disk's mount
point, its mount *source*, and a random *label* that is also saved in the store.

Once a disk has been mounted there, a file in the node's data directory says which store belongs
there. From then on a process opens only that store, or a new disk. Using anything else would
outdate the values on the missing disk, and the bare mount point may be on the disk of Raft's log.

A store on a disk of its own has a *label*: a random name, which is kept both in the store and in
that record.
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

IDENTITY_FILE = "store"
MAGIC = 0x31_45_52_4F_54_53  # "STORE1"
IDENTITY = struct.Struct("=QQQ")  # magic, store, session
LOCK_TIMEOUT_S = 2.0  # for a killed node's cold process to exit
LOCK_RETRY_S = 0.01
BLOCKS_SUFFIX = ".blocks"
LOG_SUFFIXES = (BLOCKS_SUFFIX, ".new", ".probe")
LEDGER_FILE = "ledger.db"  # also the prefix of the database's auxiliary files
OLD_STORE = "cold.db"  # the SQLite file of the previous store format
SET_ASIDE_INFIX = ".corrupt-"
MOUNT_RECORD_FILE = "cold.mounted"  # in the data directory; see `_MountedDisk`
LABEL_FILE = "label"  # the file with a random name for the store on a disk of its own
LABEL_BYTES = 16
EMPTY_DIR = "/kubernetes.io~empty-dir/"  # such a source ends with its pod, so waiting is no use
NODE_ID_FILE = "member"  # the file with the id of the node whose store this is
MAX_MEMBER_BYTES = 128  # the most bytes that are read from that file

Inode = tuple[int, int]  # device and inode


class ForeignDisk(OSError):
    """The disk is another node's, so this one must not change anything on it."""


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
        store_path = Path(directory).absolute()
        data_path = Path(data) if data else store_path.parent

        # Change nothing before we know that this is the right disk.
        _check_disk_is_mounted(store_path, data_path)
        separate_disk = _find_separate_disk(store_path, data_path)
        check_formats(directory)  # raises if this release cannot read the files
        check_member(directory, node)  # raises if the disk belongs to another node

        os.makedirs(directory, exist_ok=True)
        path = os.path.join(directory, IDENTITY_FILE)
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            # The lock protects against this:
            # 1. The cold process of an earlier run hangs in a call to the disk.
            # 2. We create files, which reuse the names of its files.
            # 3. It wakes up, and truncates or deletes them.
            _lock(self._fd, path)

            record_formats(directory)
            recorded_owner = check_member(directory, node)  # again, now that we hold the lock
            if recorded_owner is None and node:  # claim the directory, if our id is known
                replace_file(os.path.join(directory, NODE_ID_FILE), f"{node}\n".encode())
            if separate_disk is not None:
                _record_disk(separate_disk, store_path, data_path)
            self._inodes = self._read_inodes()  # to notice later if the directory is replaced
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        os.close(self._fd)

    def check(self) -> None:
        """Raise FileNotFoundError if the directory was unmounted, moved away or emptied."""
        if self._read_inodes() != self._inodes:
            raise gone(f"{self._directory} was unmounted, moved or emptied while in use")

    def _read_inodes(self) -> tuple[Inode, Inode]:
        directory = os.stat(self._directory)
        file = os.stat(os.path.join(self._directory, IDENTITY_FILE))
        return (directory.st_dev, directory.st_ino), (file.st_dev, file.st_ino)

    def read_identity(self) -> tuple[int, int]:
        """Read the store's id and its session id, past the page cache; zeros if it is new."""
        drop_cached(self._fd)
        data = os.pread(self._fd, IDENTITY.size, 0)
        if not data:
            return 0, 0

        if len(data) == IDENTITY.size:
            magic, store, session = IDENTITY.unpack(data)
            if magic == MAGIC:
                return store, session
        raise Damaged(f"{IDENTITY_FILE} is corrupt")

    def has_identity(self, store: int, session: int) -> bool:
        """Return whether the identity file names this store and session, and repair it if damaged.

        Only a well-formed file with another session's id shows that this is another store, or an
        older copy of it. Anything else is damage to these few bytes, which says nothing about the
        values, so the file is rewritten.

        Raises:
            Damaged: The file is still damaged after it was rewritten.
        """
        with suppress(Damaged):
            found_store, found_session = self.read_identity()
            if found_session not in (0, session):
                return False
            if (found_store, found_session) == (store, session):
                return True

        self.write_identity(store, session)
        return self.read_identity() == (store, session)

    def write_identity(self, store: int, session: int) -> None:
        """Write the store and session ids durably."""
        write_all(self._fd, IDENTITY.pack(MAGIC, store, session), 0)
        sync_file(self._fd)


def check_member(directory: str | Path, node: str) -> str | None:
    """Return the id of the node that owns this directory; None if that is missing or damaged.

    Raises:
        ForeignDisk: The owner is not ``node``.
    """
    try:
        with open(os.path.join(directory, NODE_ID_FILE), "rb") as file:
            match = re.fullmatch(rb"(?P<id>[\w.-]+)\n", file.read(MAX_MEMBER_BYTES))
    except FileNotFoundError, NotADirectoryError:
        return None
    if match is None:
        return None

    owner = match["id"].decode()
    if owner != node:
        raise ForeignDisk(
            f"{directory} holds the values of {owner}, and was left as it is: give {node} its own "
            f"disk, or empty that directory if {owner} no longer needs them"
        )
    return owner


def has_values(directory: Path) -> bool:
    """Return whether a store's directory has files that may hold values."""
    try:
        names = os.listdir(directory)
    except FileNotFoundError, NotADirectoryError:
        return False
    return any(name == LEDGER_FILE or name.endswith((SUFFIX, BLOCKS_SUFFIX)) for name in names)


def _lock(fd: int, path: str) -> None:
    """Lock a file exclusively, waiting up to LOCK_TIMEOUT_S for another process to release it."""
    deadline = awake_time() + LOCK_TIMEOUT_S
    while True:
        try:
            file_locks.take(fd, file_locks.EXCLUSIVE)
            return
        except BlockingIOError:
            if awake_time() > deadline:
                raise OSError(errno.ETIMEDOUT, f"another process still uses {path}") from None
        time.sleep(LOCK_RETRY_S)


class _MountedDisk(NamedTuple):
    """A store's own disk: it is mounted at or above the store, but not above the data directory.

    Attributes:
        mount_point: Where the disk is mounted.
        source: The path of that directory within its file system; "/" unless it is bound or linked.
        label: The content of the store's file LABEL_FILE.

    An empty ``source`` or ``label`` is unknown.
    """

    mount_point: Path
    source: str
    label: bytes

    @classmethod
    def at(cls, mount_point: Path, directory: Path) -> _MountedDisk:
        """Describe what is mounted at ``mount_point`` now."""
        return cls(mount_point, path_in_file_system(mount_point), _read_label(directory))

    @classmethod
    def recorded_in(cls, data: Path) -> _MountedDisk | None:
        """Read from the node's data directory which disk the store was last on, or return None."""
        try:
            record = (data / MOUNT_RECORD_FILE).read_bytes()
        except FileNotFoundError:
            return None

        # The record is "MOUNT_POINT\0SOURCE\0LABEL". The later fields may be missing.
        mount_point, _, rest = record.partition(b"\0")
        source, _, rest = rest.partition(b"\0")
        label, _, _ = rest.partition(b"\0")
        if not mount_point:  # The default is left out of the record.
            mount_point = b"cold"
        return cls(data / os.fsdecode(mount_point), os.fsdecode(source), label)

    def record_in(self, data: Path) -> None:
        """Record this disk in a node's data directory. The default mount point is left out."""
        mount_point = b"" if self.mount_point == data / "cold" else os.fsencode(self.mount_point)
        replace_file(
            data / MOUNT_RECORD_FILE,
            b"\0".join((mount_point, os.fsencode(self.source), self.label)),
        )


def _check_disk_is_mounted(store_path: Path, data_path: Path) -> None:
    """Raise `FileNotFoundError` if the store had a disk of its own, and that disk is missing.

    The node would otherwise write to the bare mount point. The node's data directory remembers
    which disk the store was last on. A new disk in its place is accepted too.
    """
    previous_disk = _MountedDisk.recorded_in(data_path)
    if previous_disk is None:
        return
    if not store_path.is_relative_to(previous_disk.mount_point):
        return  # The store has been moved to another path since.
    if _is_same_or_new_disk(previous_disk, store_path):
        return

    problem = "is not mounted"
    if is_mounted(str(previous_disk.mount_point)):
        problem += ", and another directory is in its place"
    raise gone(
        f"its disk {problem}; to run without that disk, remove {data_path / MOUNT_RECORD_FILE}"
    )


def _find_separate_disk(store_path: Path, data_path: Path) -> _MountedDisk | None:
    """Return the store's own disk, or None if it shares a disk with the node's data directory."""
    # Look for the nearest mount point that does not also contain the data directory.
    for path in (store_path, *store_path.parents):
        if not data_path.is_relative_to(path) and is_mounted(str(path)):
            return _MountedDisk.at(path, store_path)
    return None


def _is_same_or_new_disk(previous: _MountedDisk, store_path: Path) -> bool:
    """Return whether the store's ``previous`` disk is mounted, or a new disk in its place.

    The result is False if the disk is missing, or has the data of another store.
    """
    if not is_mounted(str(previous.mount_point)):
        return False
    current = _MountedDisk.at(previous.mount_point, store_path)
    has_values = any((store_path / name).exists() for name in (LEDGER_FILE, MARKER_NAME))

    # A label is a random name that each store writes to its disk.
    if previous.label and current.label:
        if current.label == previous.label:
            return True
        if has_values:
            return False  # The values belong to another store.

    return _is_real_disk(current, previous, has_values=has_values)


def _is_real_disk(current: _MountedDisk, previous: _MountedDisk, *, has_values: bool) -> bool:
    """Return whether a disk is behind a mount point, which in a container is not obvious.

    Docker binds the host's /mnt/ssd even if no disk is mounted there. The mount's source, which
    is its path within its file system, tells the cases apart: it is "/" if a disk is mounted at
    /mnt/ssd, and "/mnt/ssd" if that is only a directory on the root file system.
    """
    if EMPTY_DIR in previous.source:  # A Kubernetes emptyDir is always replaced by a new one.
        return True
    if has_values and not previous.source:  # The source is unknown, but the values show a disk.
        return True

    # Accept the previous source, or a shorter suffix of it. For example, a change from "/mnt/ssd"
    # to "/" shows that a disk has been mounted. The opposite change shows that it is missing.
    return previous.source.endswith(current.source.rstrip("/"))


def _record_disk(disk: _MountedDisk, store_path: Path, data_path: Path) -> None:
    """Save in the node's data directory which disk the store is on, to recognize it next time.

    A disk is recognized by its label, a random name that is saved both on the disk and in the data
    directory. A new or moved store gets a new label, so that no older copy is mistaken for it.
    """
    previous = _MountedDisk.recorded_in(data_path)
    if not disk.label:  # The store is new, or its label is damaged.
        _give_new_label(disk, store_path, data_path)
    elif disk == previous:
        pass  # Nothing has changed.
    elif previous is not None and previous.label in (disk.label, b""):
        # This node's store has moved, or has been recorded without a label so far.
        _give_new_label(disk, store_path, data_path)
    else:
        # The label is unknown. Keep it, because the disk may belong to another node (as after a
        # start with the wrong --data), which would no longer recognize it.
        disk.record_in(data_path)


def _give_new_label(disk: _MountedDisk, store_path: Path, data_path: Path) -> None:
    """Write a new random label to the store's disk, and record it in the data directory."""
    # The label's two copies cannot be written atomically. So first record the disk without a label.
    # After a crash between the writes, the disk is then still recognized by how it is mounted.
    disk._replace(label=b"").record_in(data_path)
    new_label = os.urandom(LABEL_BYTES // 2).hex().encode()
    with suppress(OSError):  # A full disk must still open, or nothing could be evicted from it.
        replace_file(store_path / LABEL_FILE, new_label)
        disk._replace(label=new_label).record_in(data_path)


def _read_label(directory: Path) -> bytes:
    """Return the store's label; empty if it is missing or damaged."""
    try:
        label = (directory / LABEL_FILE).read_bytes()
    except FileNotFoundError, NotADirectoryError:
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
    """Return the error that says that the store's directory or disk is not there."""
    return FileNotFoundError(errno.ENOENT, text)


def remove_marker(directory: str) -> None:
    """Durably delete the clean-shutdown marker file, so that it cannot reappear after a crash."""
    _unlink_matching(directory, lambda name: name == MARKER_NAME)
    sync_directory(directory)


def remove_files(directory: str) -> None:
    """Delete all cached data in a store's directory, beginning with the clean-shutdown marker.

    The files that record the store's identity, its node and its formats are kept.
    """
    remove_log(directory)
    remove_ledger(directory)
    _unlink_matching(directory, lambda name: name.endswith(SUFFIX))


def remove_log(directory: str) -> None:
    """Delete the log's files and the marker that describes them, but keep the ledger and parts."""
    remove_marker(directory)
    _unlink_matching(
        directory, lambda name: name.endswith(LOG_SUFFIXES) or name.startswith(OLD_STORE)
    )


def remove_ledger(directory: str) -> None:
    """Delete the files of the ledger.

    The database goes first, and durably: without its other files it would show an older state.
    """
    database_path = os.path.join(directory, LEDGER_FILE)
    if os.path.exists(database_path):
        os.unlink(database_path)
        sync_directory(directory)
    _unlink_matching(directory, lambda name: name.startswith(LEDGER_FILE))


def set_aside(directory: str, name: str) -> str:
    """Keep a damaged file for inspection under a numbered name, and return that name.

    For example, "clean" becomes "clean.corrupt-1". Files that were set aside earlier are deleted.
    """
    earlier_names = [other for other in _list_names(directory) if SET_ASIDE_INFIX in other]
    highest_number = 0
    for earlier_name in earlier_names:
        _, _, number = earlier_name.rpartition("-")
        if number.isdigit():
            highest_number = max(highest_number, int(number))

    new_name = f"{name}{SET_ASIDE_INFIX}{highest_number + 1}"
    os.replace(os.path.join(directory, name), os.path.join(directory, new_name))
    _unlink_matching(directory, lambda other: other in earlier_names)
    return new_name


def _unlink_matching(directory: str, matches: Callable[[str], bool]) -> None:
    for name in list(_list_names(directory)):
        if matches(name):
            os.unlink(os.path.join(directory, name))


def _list_names(directory: str) -> Iterator[str]:
    with os.scandir(directory) as entries:
        for entry in entries:
            yield entry.name
