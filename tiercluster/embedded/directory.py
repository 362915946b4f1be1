"""The folders of an embedded store, and the processes that use them.

    DIRECTORY/tiercluster-UID/     see `LocalDirectory`
        lock        held during each change
        users/      a `Marker` for each process that has the database open
        store/
            formats, cache.db, cache.db-wal, cache.db-shm
            synced      see `Database`
            reserve     given up on a full disk, because even a delete needs room in the log
            files/      the large values
        damaged/    the last store that was set aside, without its files

Everything here raises OSError.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import shutil
import stat
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from io import FileIO
from math import inf
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from filelock import lock_descriptor
from xxhash import xxh3_64_hexdigest

from tiercluster.common.clock import monotonic
from tiercluster.common.files import OpenFile, sync_directory
from tiercluster.common.formats import record_formats
from tiercluster.common.links import cut_off, is_hard_link, ways_out
from tiercluster.errors import Unavailable
from tiercluster.operations.local_directory import COPIES, TAGS, LocalDirectory
from tiercluster.platforms.cgroups import read_memory_limit
from tiercluster.platforms.clocks import boot_id
from tiercluster.platforms.files import allocate
from tiercluster.platforms.machines import host_name, is_in_memory, is_own_disk, machine_id
from tiercluster.values.headroom import RESERVE_BYTES as MEMORY_RESERVE_BYTES

T = TypeVar("T")

# The reserve has a least size, and grows by a share of the database, up to a limit.
RESERVE_BYTES: Final = 2**19
RESERVE_SHARE: Final = 32
MAX_RESERVE_BYTES: Final = 8 * 2**20
MIN_SPARE_BYTES: Final = 2 * 2**20  # the least that an eviction on a full disk frees
MARKER_TRIES: Final = 1000
MARKER_PAUSE_S: Final = 0.005
MARKER_RENEWAL_S: Final = 30.0
MARKER_EXPIRY_S: Final = 15 * 60.0  # also covers the difference between the clocks of two hosts
MEMORY_SHARE: Final = 4  # a cache on a tmpfs takes at most a quarter of the memory limit
NAME: Final = "cache.db"
STORE: Final = "store"
DAMAGED: Final = "damaged"

_log = logging.getLogger("tiercluster")


class Locked(Exception):
    """Another process is changing the store."""


class Marker:
    """An empty, locked file that shows work in progress. The lock ends if the process dies.

    Attributes:
        valid_until: The time on the monotonic clock until which others surely respect the marker.
    """

    valid_until = inf

    def __init__(self, path: Path) -> None:
        self.path = path
        for _ in range(MARKER_TRIES):  # until it is locked, others may take it for abandoned
            self._file = OpenFile(path)
            if lock_descriptor(self._file.descriptor, blocking=False) and self._file.is_in_place:
                return
            self._file.close()
            time.sleep(MARKER_PAUSE_S)
        raise BlockingIOError(errno.EAGAIN, "another process keeps a new file locked")

    def remove(self) -> None:
        self._file.close()
        with suppress(OSError):
            self.path.unlink()


class RenewedMarker(Marker):
    """A marker for a disk that other hosts may share. They cannot see its lock, but only its age.

    A thread keeps the file's modification time recent, even while the program is idle.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.valid_until = monotonic() + MARKER_EXPIRY_S / 2
        self._in_use = threading.Lock()  # unlike an Event, it is safe to release in a finalizer
        self._in_use.acquire()
        self._thread = threading.Thread(target=self._renew, name="tiercluster-marker", daemon=True)
        with suppress(RuntimeError):  # without a thread, the engine replaces the marker in time
            self._thread.start()

    def _renew(self) -> None:
        while not self._in_use.acquire(timeout=MARKER_RENEWAL_S):
            now = monotonic()
            with suppress(OSError):
                os.utime(self.path)
                self.valid_until = now + MARKER_EXPIRY_S / 2

    def remove(self) -> None:
        with suppress(RuntimeError):  # removed twice, never started, or in the thread itself
            self._in_use.release()
            self._thread.join(timeout=1.0)  # Python warns of a fork while other threads exist
        super().remove()


def _has_expired(marker: Path) -> bool:
    """Return whether a process on another host has ceased to renew its marker."""
    # Shared file systems cache a file's times. Changing an attribute makes them ask the server.
    with suppress(OSError):
        marker.chmod(0o600)

    try:
        return time.time() - marker.lstat().st_mtime > MARKER_EXPIRY_S
    except FileNotFoundError:
        return True


def is_marked(path: Path) -> bool:
    """Return whether a live process holds a `Marker` at this path. Remove an abandoned marker."""
    # Only whoever has locked the file that is at the path may remove it. Otherwise:
    # 1. We find a new marker before it is locked, and take it for abandoned.
    # 2. Its process notices that, and makes another at the same path.
    # 3. We remove that one, and the work that it stands for is unprotected.
    with suppress(FileNotFoundError):
        if not stat.S_ISREG(path.lstat().st_mode):
            return False
        with closing(OpenFile(path, os.O_RDONLY)) as file:
            if not lock_descriptor(file.descriptor, blocking=False) or not file.is_in_place:
                return True
            with suppress(PermissionError):  # Windows may refuse while the file is open
                path.unlink()
                return False
        with suppress(PermissionError):
            path.unlink()
    return False


class User(NamedTuple):
    """Identifies a process that has the store open. The fields form its marker's file name.

    Attributes:
        mount: A hash of the boot and the mounted file system. Processes with the same mount share
            their file locks and their cached pages.
        view: A hash of the mount and the folder's inode.
        disk: "own" if no other machine can have mounted that file system, else "unknown".
    """

    host: str
    machine: str
    boot: str
    mount: str
    view: str
    disk: str
    random: str

    @classmethod
    def here(cls, folder: Path) -> User:
        host = re.sub(r"[^A-Za-z0-9-]", "-", host_name())[:64]
        machine = _hashed(host, machine_id())
        boot = _hashed(boot_id() or machine)
        status = folder.stat()
        mount = _hashed(boot, status.st_dev)
        view = _hashed(mount, status.st_ino)
        disk = "own" if is_own_disk(folder) else "unknown"
        return cls(host, machine, boot, mount, view, disk, os.urandom(8).hex())

    def has_outlived(self, other: User) -> bool:
        """Return whether the marker file of ``other``, from another folder or boot, is stale.

        Each process that opens the cache creates such a file to show that the cache is in use. The
        file is certainly stale if it was copied or moved here, or if its machine has restarted.
        """
        has_restarted = self.machine == other.machine and self.boot != other.boot
        return has_restarted or self.mount == other.mount or self.disk == other.disk == "own"


def _hashed(*facts: object) -> str:
    return xxh3_64_hexdigest(repr(facts).encode())


class Folders:
    """The paths in an opened directory. They are valid for as long as this object exists."""

    def __init__(self, directory: LocalDirectory) -> None:
        """Create the directory if need be. Raise Unavailable if it is no place for a cache."""
        if foreign := directory.foreign_cache():
            _log.warning("local() begins with an empty cache: %s", foreign)
        directory.prepare()
        self.directory = directory.held()
        self._top = self.directory.path
        self._lock = str(self._top / "lock")
        self._holder: FileIO | None = None
        self._users = self._top / "users"
        self.store = self._top / STORE
        self.files = self.store / "files"
        self._me = User.here(self._top)
        self._is_in_memory = is_in_memory(self._top)
        self._contain()

    def locked(self, work: Callable[[], T]) -> T:
        """Call ``work`` under the directory's lock. Raise `Locked` if another process holds it."""
        if self._holder is not None and not self._holder.closed:
            return work()
        # The lock ends with the file, which C code closes: no KeyboardInterrupt can skip that.
        with FileIO(self._lock, "a") as file:
            if not lock_descriptor(file.fileno(), blocking=False):
                raise Locked
            self._holder = file
            return work()

    def _contain(self) -> None:
        """Remove symbolic links from the cache's directory, and replace hard links by copies.

        A restored archive or a copy may have brought them, and writes must not reach files outside.

        The folder ``files`` is skipped, since no link is followed there.
        """
        skipped = self.files, self._top / COPIES, self._top / DAMAGED
        for path in ways_out(self._top, skipped):
            if not is_hard_link(path):
                cut_off(path)

        def shared_files() -> list[Path]:
            # A store that is in use has begun without hard links. So this is the origin of a copy,
            # and its users would go on with the files that we replace.
            found = list(ways_out(self.store, skipped))
            return found if found and not self.count_users() else []

        def unshare() -> None:
            for path in shared_files():
                cut_off(path)

        if shared_files():
            self.locked(unshare)  # the origin has the same lock, so it is not changed meanwhile

    # --- users ----------------------------------------------------------------------------------

    def enter(self) -> Marker:
        """Create a marker file that shows that this process has the cache open, and return it.

        Raise Unavailable if another host may have it open, because SQLite's write-ahead log needs
        the shared memory and locks of one kernel. Each host adds its marker before it looks for
        others, so of two that come at once, at most one stays.
        """
        self._users.mkdir(exist_ok=True)
        path = self._users / ".".join(self._me)
        marker = Marker(path) if self._me.disk == "own" else RenewedMarker(path)
        try:
            self.count_users()
        except BaseException:
            marker.remove()
            raise
        return marker

    def count_users(self) -> int:
        """Count the live processes that have the cache open, and remove dead ones' marker files.

        Raise Unavailable if a process on another host may have it open.
        """
        count = 0
        for path in self._users.glob(".".join("*" * len(User._fields))):
            other = User(*path.name.split(".", len(User._fields) - 1))
            if other.view == self._me.view:
                count += 1 if is_marked(path) else 0
            elif self._me.has_outlived(other) or (other.disk != "own" and _has_expired(path)):
                path.unlink(missing_ok=True)
            else:
                raise Unavailable(
                    f"{self.directory.parent} is in use on the host {other.host}, and a local "
                    "cache serves one machine: choose a directory on a local disk, or run a "
                    "cluster. If no program uses it any more, wait "
                    f"{MARKER_EXPIRY_S / 60:.0f} minutes, or remove {self.directory.name}/users"
                )
        return count

    # --- the store as a whole -------------------------------------------------------------------

    def create_store(self, fill: Callable[[Path], None]) -> None:
        """Atomically create the folder for the cache's database and files, unless it exists.

        ``fill`` writes the database into a temporary folder, which is then renamed. The caller must
        hold the directory's lock.
        """
        if self.store.exists():
            return
        new = self.store.with_suffix(".new")
        shutil.rmtree(new, ignore_errors=True)
        (new / self.files.name).mkdir(parents=True)
        for name, text in TAGS.items():
            with suppress(FileExistsError), open(self._top / name, "x") as file:
                file.write(text)
        fill(new)
        record_formats(new, ("embedded", "parts", "values"))
        new.rename(self.store)
        sync_directory(self._top)
        self.keep_reserve(0)

    def set_aside(self, why: object) -> None:
        """Move a damaged store to ``damaged/``, and log a warning. This needs the lock."""
        aside = self._top / DAMAGED
        shutil.rmtree(aside, ignore_errors=True)
        shutil.move(self.store, aside)  # a folder in the image of a container cannot be renamed
        sync_directory(self._top)
        _log.warning(
            "the local cache is damaged (%s), so it begins anew; its database was moved to %s, "
            "which you can remove",
            str(why),
            self.directory.name / DAMAGED,
        )
        shutil.rmtree(aside / self.files.name, ignore_errors=True)

    def keep_reserve(self, paged_bytes: int | None = None) -> None:
        """Resize the filler file that is deleted on a full disk, so that eviction can still write.

        It also covers the database's growth when SQLite first checkpoints its write-ahead log.

        Args:
            paged_bytes: The size of the database after that checkpoint. None if no process uses the
                database, so that the file may take all the space that is left.
        """
        with suppress(OSError), FileIO(self.store / "reserve", "a") as file:
            file_bytes = (self.store / NAME).stat().st_size
            wanted_bytes = RESERVE_BYTES + min(file_bytes // RESERVE_SHARE, MAX_RESERVE_BYTES)
            spare_bytes = self.free_bytes()
            if paged_bytes is not None:
                wanted_bytes += max(paged_bytes - file_bytes, 0)
                spare_bytes = max(spare_bytes - MIN_SPARE_BYTES // 2, 0)
            size_bytes = min(wanted_bytes, file.tell() + spare_bytes)
            if size_bytes < file.tell():
                file.truncate(size_bytes)
            elif size_bytes > file.tell() and not allocate(file.fileno(), 0, size_bytes):
                file.write(bytes(size_bytes - file.tell()))

    def free_bytes(self) -> int:
        """Return the space left for the store. On a tmpfs, that depends on the memory limit."""
        disk_bytes = free_bytes(self.store)
        memory = read_memory_limit() if self._is_in_memory else None
        if memory is None:
            return disk_bytes
        return min(disk_bytes, max(memory.free_bytes - MEMORY_RESERVE_BYTES, 0))

    def limit_to_memory(self, size_bytes: int) -> int:
        """Return the cache's size, reduced to its share of the memory limit if it is on a tmpfs.

        The kernel cannot reclaim the files of a tmpfs when the program needs more memory.
        """
        memory = read_memory_limit() if self._is_in_memory else None
        if memory is None:
            return size_bytes
        return min(size_bytes, memory.limit_bytes // MEMORY_SHARE)

    def check_space(self, size_bytes: int) -> None:
        """Raise OSError if writing so much would leave no room for an eviction."""
        if self.free_bytes() < size_bytes + RESERVE_BYTES // 2:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def use_reserve(self) -> None:
        """Free disk space without a transaction: delete the reserve file and any damaged store."""
        shutil.rmtree(self._top / DAMAGED, ignore_errors=True)
        (self.store / "reserve").unlink(missing_ok=True)


def forget_dead_users(directory: LocalDirectory) -> None:
    """Remove the files by which processes that have since ended marked the cache as in use.

    This cleans up after worker processes, even if this program has not opened the cache itself.
    """
    with suppress(OSError, Locked):
        if os.listdir(directory.name / "users"):
            Folders(directory).count_users()


def free_bytes(folder: Path) -> int:
    """Return the space left on the folder's disk; plenty if its file system does not tell."""
    usage = shutil.disk_usage(folder)
    return usage.free if usage.total else 2**60
