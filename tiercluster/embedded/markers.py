"""Marker files, which show other processes that a local cache or one of its files is in use.

Each process that has the cache open keeps a marker in the folder ``users``. A large value has a
marker while it is being written. Everything here may raise OSError.
"""

from __future__ import annotations

import errno
import os
import re
import stat
import threading
import time
from contextlib import closing, suppress
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

from xxhash import xxh3_64_hexdigest

from tiercluster.common.clock import monotonic
from tiercluster.common.files import OpenFile
from tiercluster.common.threads import new_thread
from tiercluster.platforms import file_locks
from tiercluster.platforms.clocks import boot_id
from tiercluster.platforms.machines import host_name, is_own_disk, machine_id

MAX_LOCK_ATTEMPTS: Final = 1000
LOCK_RETRY_INTERVAL_S: Final = 0.005
MARKER_RENEWAL_S: Final = 30.0
MARKER_EXPIRY_S: Final = 15 * 60.0  # also covers the difference between the clocks of two hosts

# The values of `ProcessIdentity.disk`.
_PRIVATE_DISK: Final = "own"
_POSSIBLY_SHARED_DISK: Final = "unknown"


class Marker:
    """An empty, locked file that shows work in progress. The lock ends if the process dies.

    Attributes:
        valid_until: The time on the monotonic clock until which others surely respect the marker.
    """

    valid_until = inf

    def __init__(self, path: Path) -> None:
        """Create and lock the file."""
        self.path = path

        # Until the file is locked, another process may take it for abandoned and remove it.
        for _ in range(MAX_LOCK_ATTEMPTS):
            self._file = OpenFile(path)
            is_locked = file_locks.try_exclusive(self._file.descriptor)
            if is_locked and self._file.is_in_place:
                return

            self._file.close()
            time.sleep(LOCK_RETRY_INTERVAL_S)

        raise BlockingIOError(
            errno.EAGAIN, "another process keeps locking or removing a file that this one creates"
        )

    def remove(self) -> None:
        self._file.close()
        with suppress(OSError):
            self.path.unlink()


class HeartbeatMarker(Marker):
    """A marker for a disk that other hosts may share. They cannot see its lock, but only its age.

    A thread keeps the file's modification time recent, even while the program is idle.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.valid_until = monotonic() + MARKER_EXPIRY_S / 2

        # Releasing this lock stops the thread. Unlike an Event, it is safe to use in a finalizer.
        self._stop_signal = threading.Lock()
        self._stop_signal.acquire()

        self._thread = new_thread("tiercluster-marker", self._renew_until_stopped)
        with suppress(RuntimeError):  # Without a thread, the engine replaces the marker in time.
            self._thread.start()

    def _renew_until_stopped(self) -> None:
        while not self._stop_signal.acquire(timeout=MARKER_RENEWAL_S):
            now = monotonic()
            with suppress(OSError):
                os.utime(self.path)
                self.valid_until = now + MARKER_EXPIRY_S / 2

    def remove(self) -> None:
        # This fails if it runs twice, if the thread never started, or in the thread itself.
        with suppress(RuntimeError):
            self._stop_signal.release()
            self._thread.join(timeout=1.0)  # Python warns of a fork while other threads exist.
        super().remove()


def has_heartbeat_expired(path: Path) -> bool:
    """Return whether a process on another host has stopped renewing the marker at this path."""
    # Shared file systems cache a file's times. Changing an attribute makes them ask the server.
    with suppress(OSError):
        path.chmod(0o600)

    try:
        age_s = time.time() - path.lstat().st_mtime
    except FileNotFoundError:
        return True
    return age_s > MARKER_EXPIRY_S


def is_marker_held(path: Path) -> bool:
    """Return whether a live process holds a `Marker` at this path. Remove an abandoned marker."""
    with suppress(FileNotFoundError):
        if not stat.S_ISREG(path.lstat().st_mode):
            return False

        with closing(OpenFile(path, os.O_RDONLY)) as file:
            # Treat the marker as held unless we can lock it and it is still the file at this path.
            # If it has been replaced since we opened it, we would remove a live process's marker.
            have_lock = file_locks.try_exclusive(file.descriptor)
            if not have_lock or not file.is_in_place:
                return True

            with suppress(PermissionError):
                path.unlink()
                return False

        # Windows may refuse to remove an open file, so try again now that it is closed.
        with suppress(PermissionError):
            path.unlink()
    return False


class ProcessIdentity(NamedTuple):
    """Identifies a process that has the cache open. The fields form its marker's file name.

    Attributes:
        host: The host name, for error messages.
        machine: A hash of the host name and the machine's id.
        boot: A hash that changes whenever the machine restarts.
        mount: A hash of the boot and the mounted file system. Processes with the same mount share
            their file locks and their cached pages.
        folder: A hash of the mount and the inode of the cache's folder.
        disk: Tells whether another machine can have mounted the file system; see
            `has_private_disk`.
        random: Tells apart the processes that agree in all other fields.
    """

    host: str
    machine: str
    boot: str
    mount: str
    folder: str
    disk: str
    random: str

    @classmethod
    def for_this_process(cls, folder: Path) -> ProcessIdentity:
        """Describe the current process, as a user of the cache in ``folder``."""
        host = re.sub(r"[^A-Za-z0-9-]", "-", host_name())[:64]  # safe to use in a file name
        machine = _hash_values(host, machine_id())
        boot = _hash_values(boot_id() or machine)
        folder_stat = folder.stat()
        mount = _hash_values(boot, folder_stat.st_dev)

        return cls(
            host=host,
            machine=machine,
            boot=boot,
            mount=mount,
            folder=_hash_values(mount, folder_stat.st_ino),
            disk=_PRIVATE_DISK if is_own_disk(folder) else _POSSIBLY_SHARED_DISK,
            random=os.urandom(8).hex(),
        )

    @classmethod
    def from_file_name(cls, file_name: str) -> ProcessIdentity:
        """Parse the name of a marker, which must match `PROCESS_MARKER_GLOB`."""
        return cls._make(file_name.split(".", maxsplit=len(cls._fields) - 1))

    @property
    def file_name(self) -> str:
        """The name of the process's marker."""
        return ".".join(self)

    @property
    def has_private_disk(self) -> bool:
        """Whether no other machine can have mounted the file system that holds the cache."""
        return self.disk == _PRIVATE_DISK

    def can_rule_out(self, other: ProcessIdentity) -> bool:
        """Return whether ``other`` certainly is not using this process's cache.

        ``other`` has left a marker in our cache that names a different folder. It may be using the
        cache from another host, over a shared disk. Or its marker may just be left over.
        """
        has_machine_restarted = self.machine == other.machine and self.boot != other.boot

        # In both of these cases, the marker must have been copied or moved here with the cache.
        is_same_file_system = self.mount == other.mount
        is_neither_disk_shared = self.has_private_disk and other.has_private_disk

        return has_machine_restarted or is_same_file_system or is_neither_disk_shared


PROCESS_MARKER_GLOB: Final = ".".join(["*"] * len(ProcessIdentity._fields))


def _hash_values(*values: object) -> str:
    return xxh3_64_hexdigest(repr(values).encode())
