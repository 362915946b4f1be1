"""The folders of a local cache on disk: their lock, their free space, and the processes using them.

    DIRECTORY/tiercluster-UID/     see `LocalDirectory`
        lock        held during each change
        users/      a `Marker` for each process that has the database open
        store/
            formats, cache.db, cache.db-wal, cache.db-shm
            synced      see `Database`
            reserve     deleted on a full disk, because even an eviction needs space in the log
            files/      the large values
        damaged/    the last store that was found damaged, without its large values

Everything here may raise OSError.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import Final

from tiercluster.common.files import OpenFile, sync_directory
from tiercluster.common.formats import record_formats
from tiercluster.common.links import cut_off, is_hard_link, ways_out
from tiercluster.errors import Unavailable
from tiercluster.operations.local_directory import OLD_COPIES, TAGS, LocalDirectory
from tiercluster.platforms import file_locks
from tiercluster.platforms.cgroups import read_memory_limit
from tiercluster.platforms.files import allocate
from tiercluster.platforms.machines import is_in_memory
from tiercluster.values.headroom import RESERVE_BYTES as MEMORY_RESERVE_BYTES

from .markers import (
    MARKER_EXPIRY_S,
    PROCESS_MARKER_GLOB,
    HeartbeatMarker,
    Marker,
    ProcessIdentity,
    has_heartbeat_expired,
    is_marker_held,
)

STORE_FOLDER: Final = "store"
DAMAGED_FOLDER: Final = "damaged"
DATABASE_FILE: Final = "cache.db"
RESERVE_FILE: Final = "reserve"

# The reserve file has a base size, plus 1/32 of the database's size up to a limit.
BASE_RESERVE_BYTES: Final = 2**19
EXTRA_RESERVE_DIVISOR: Final = 32
MAX_EXTRA_RESERVE_BYTES: Final = 8 * 2**20
MIN_HEADROOM_BYTES: Final = 2 * 2**20  # the least space that the cache tries to leave free
MEMORY_LIMIT_DIVISOR: Final = 4  # a cache on a tmpfs takes at most a quarter of the memory limit
UNKNOWN_FREE_BYTES: Final = 2**60  # assumed if a file system does not report its size

_log = logging.getLogger("tiercluster")


class LockBusy(Exception):
    """Another process is changing the cache, so the caller should try again shortly."""


class CacheFolders:
    """The opened directory of a local cache. Its paths are valid for as long as this object exists.

    Attributes:
        store: The folder with the database.
        files: The folder with the files of large values.
    """

    def __init__(self, directory: LocalDirectory) -> None:
        """Open the directory, creating it if needed. Raise Unavailable if it is not usable."""
        foreign_cache_notice = directory.foreign_cache_warning()
        if foreign_cache_notice:
            _log.warning("the local cache starts empty: %s", foreign_cache_notice)

        directory.prepare()
        self.directory = directory.open_pinned()
        self._root = self.directory.path
        self.store = self._root / STORE_FOLDER
        self.files = self.store / "files"
        self._process_markers = self._root / "users"
        self._lock_file: OpenFile | None = None  # It is opened at the first change.
        self._is_locked = False
        self._identity = ProcessIdentity.for_this_process(self._root)
        self._is_tmpfs = is_in_memory(self._root)

        self._remove_links()

    def run_locked[T](self, function: Callable[[], T]) -> T:
        """Call a function under the directory's write lock, and return its result.

        The lock is reentrant. If another process holds it, `LockBusy` is raised at once.
        """
        if self._is_locked:
            return function()

        # If a cleaner has removed the lock file, other processes use a new one.
        if self._lock_file is None or self._lock_file.stat().st_nlink == 0:
            self._lock_file = OpenFile(self._root / "lock")

        descriptor = self._lock_file.descriptor
        release = file_locks.releaser(descriptor)
        try:
            if not file_locks.try_exclusive(descriptor):
                raise LockBusy
            self._is_locked = True
            return function()
        finally:
            # Python runs no signal handler before this call, so Ctrl-C cannot leave the lock held.
            self._is_locked = False
            release()

    # --- links ----------------------------------------------------------------------------------

    def _remove_links(self) -> None:
        """Remove symbolic links from the cache's directory, and replace hard links by copies.

        A restored archive or a copy may have brought them, and writes must not reach files outside.
        """
        # No link is ever followed in these folders.
        skipped_folders = [self.files, self._root / OLD_COPIES, self._root / DAMAGED_FOLDER]

        for path in ways_out(self._root, skipped_folders):
            if not is_hard_link(path):
                cut_off(path)

        # Hard links are replaced under the lock, so look for them again once we have it.
        def replace_hard_links() -> None:
            for path in self._find_replaceable_hard_links(skipped_folders):
                cut_off(path)

        if self._find_replaceable_hard_links(skipped_folders):
            # The lock file is hard-linked too, so the other cache cannot change while we copy.
            self.run_locked(replace_hard_links)

    def _find_replaceable_hard_links(self, skipped_folders: list[Path]) -> list[Path]:
        """Return the hard-linked files of the database, unless some process has it open."""
        hard_links = list(ways_out(self.store, skipped_folders))

        # Leave the files alone while they are in use: those processes would go on with the old
        # ones. The links must then have been made by copying this cache after it was opened.
        if hard_links and self.count_processes() > 0:
            return []
        return hard_links

    # --- processes ------------------------------------------------------------------------------

    def register_process(self) -> Marker:
        """Create a marker file that shows that this process has the cache open, and return it.

        Raises:
            Unavailable: Another host may have the cache open. SQLite's write-ahead log works only
                between processes that share the memory and the locks of one kernel.
        """
        self._process_markers.mkdir(exist_ok=True)
        path = self._process_markers / self._identity.file_name
        marker = Marker(path) if self._identity.has_private_disk else HeartbeatMarker(path)

        # Look for other hosts only now that our own marker exists. If two hosts arrive at once, at
        # least one of them then sees the other.
        try:
            self.count_processes()  # This raises if it finds another host.
        except BaseException:
            marker.remove()
            raise
        return marker

    def count_processes(self) -> int:
        """Count the processes that have the cache open, and remove the markers of dead processes.

        Raises:
            Unavailable: A process on another host may have the cache open.
        """
        count = 0
        for path in self._process_markers.glob(PROCESS_MARKER_GLOB):
            owner = ProcessIdentity.from_file_name(path.name)
            if owner.folder == self._identity.folder:
                # The owner shares our file locks, so its lock tells whether it is still alive.
                if is_marker_held(path):
                    count += 1
            elif self._is_foreign_marker_stale(path, owner):
                path.unlink(missing_ok=True)
            else:
                raise Unavailable(
                    f"{self.directory.parent} is in use on the host {owner.host}, and a local "
                    "cache serves one machine: choose a directory on a local disk, or run a "
                    "cluster. If no program uses it any more, wait "
                    f"{MARKER_EXPIRY_S / 60:.0f} minutes, or remove {self.directory.name}/users"
                )
        return count

    def _is_foreign_marker_stale(self, path: Path, owner: ProcessIdentity) -> bool:
        """Return whether a marker from another host, boot or folder is merely left over."""
        if self._identity.can_rule_out(owner):
            return True

        # Only the markers on possibly shared disks have a heartbeat.
        return not owner.has_private_disk and has_heartbeat_expired(path)

    # --- the store as a whole -------------------------------------------------------------------

    def create_store(self, write_database: Callable[[Path], None]) -> None:
        """Atomically create the folder for the cache's database and files, unless it exists.

        ``write_database`` is called with a temporary folder, which is then renamed. The caller must
        hold the directory's lock.
        """
        if self.store.exists():
            return

        new_store = self.store.with_suffix(".new")
        shutil.rmtree(new_store, ignore_errors=True)  # A crash may have left it behind.
        (new_store / self.files.name).mkdir(parents=True)

        # These files tell tools such as backup programs and Git to skip the directory.
        for file_name, text in TAGS.items():
            with suppress(FileExistsError), open(self._root / file_name, "x") as file:
                file.write(text)

        write_database(new_store)
        record_formats(new_store, ("embedded", "parts", "values"))
        new_store.rename(self.store)
        sync_directory(self._root)
        self.refill_reserve(database_bytes=0)

    def quarantine_store(self, error: Exception) -> None:
        """Move a damaged database out of the way, so that the cache starts empty, and warn.

        Only the latest damaged database is kept. The caller must hold the directory's lock.
        """
        destination = self._root / DAMAGED_FOLDER
        shutil.rmtree(destination, ignore_errors=True)
        shutil.move(self.store, destination)  # `rename` fails for a folder in a container's image.
        sync_directory(self._root)

        _log.warning(
            "the local cache is damaged (%s), so it was replaced with an empty one; its database "
            "was moved to %s, which you can remove",
            str(error),
            self.directory.name / DAMAGED_FOLDER,
        )

        # The large values take much space, and are useless without their database.
        shutil.rmtree(destination / self.files.name, ignore_errors=True)

    # --- free space -----------------------------------------------------------------------------

    def refill_reserve(self, database_bytes: int | None = None) -> None:
        """Resize the filler file that is deleted on a full disk, so that eviction can still write.

        Args:
            database_bytes: The size that the database file will have after SQLite's next
                checkpoint. The reserve also covers that growth. Pass None if no process has the
                database open: the reserve may then take all the space that is left.
        """
        with suppress(OSError), FileIO(self.store / RESERVE_FILE, "a") as reserve:
            current_bytes = reserve.tell()
            new_bytes = self._choose_reserve_size(current_bytes, database_bytes)

            if new_bytes < current_bytes:
                reserve.truncate(new_bytes)
            elif new_bytes > current_bytes:
                is_allocated = allocate(reserve.fileno(), 0, new_bytes)
                if not is_allocated:  # The file system cannot preallocate, so write zeros.
                    reserve.write(bytes(new_bytes - current_bytes))

    def _choose_reserve_size(self, current_bytes: int, database_bytes: int | None) -> int:
        """Return the size that the reserve file should have, as far as the free space allows."""
        database_file_bytes = (self.store / DATABASE_FILE).stat().st_size
        extra_bytes = min(database_file_bytes // EXTRA_RESERVE_DIVISOR, MAX_EXTRA_RESERVE_BYTES)
        wanted_bytes = BASE_RESERVE_BYTES + extra_bytes
        available_bytes = self.free_bytes()

        if database_bytes is not None:
            # The database is in use. Cover its growth at the next checkpoint, but leave some space
            # for ordinary writes.
            wanted_bytes += max(database_bytes - database_file_bytes, 0)
            available_bytes = max(available_bytes - MIN_HEADROOM_BYTES // 2, 0)

        return min(wanted_bytes, current_bytes + available_bytes)

    def release_reserve(self) -> None:
        """Free disk space without a transaction: delete the reserve file and any damaged store."""
        shutil.rmtree(self._root / DAMAGED_FOLDER, ignore_errors=True)
        (self.store / RESERVE_FILE).unlink(missing_ok=True)

    def free_bytes(self) -> int:
        """Return the space left for the cache. On a tmpfs, that depends on the memory limit."""
        disk_bytes = free_disk_bytes(self.store)
        memory = read_memory_limit() if self._is_tmpfs else None
        if memory is None:
            return disk_bytes

        usable_memory_bytes = max(memory.free_bytes - MEMORY_RESERVE_BYTES, 0)
        return min(disk_bytes, usable_memory_bytes)

    def cap_to_memory_limit(self, size_bytes: int) -> int:
        """Return the cache's size, reduced to its share of the memory limit if it is on a tmpfs.

        The kernel cannot reclaim the files of a tmpfs when the program needs more memory.
        """
        memory = read_memory_limit() if self._is_tmpfs else None
        if memory is None:
            return size_bytes
        return min(size_bytes, memory.limit_bytes // MEMORY_LIMIT_DIVISOR)

    def require_free_space(self, size_bytes: int) -> None:
        """Raise OSError if writing this many bytes would leave no space for an eviction."""
        if self.free_bytes() < size_bytes + BASE_RESERVE_BYTES // 2:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def remove_dead_process_markers(directory: LocalDirectory) -> None:
    """Remove the files by which processes that have since ended marked the cache as in use.

    This cleans up after worker processes, even if this program has not opened the cache itself.
    """
    with suppress(OSError, LockBusy):
        if os.listdir(directory.name / "users"):
            CacheFolders(directory).count_processes()  # Counting removes the stale markers.


def free_disk_bytes(folder: Path) -> int:
    """Return the space left on the folder's disk, or a huge number if that is unknown."""
    usage = shutil.disk_usage(folder)
    return usage.free if usage.total else UNKNOWN_FREE_BYTES
