"""Syncing files, allocating their space, and the page cache. All of it raises OSError."""

from __future__ import annotations

import ctypes
import errno
import os
import sys
from contextlib import suppress

if sys.platform != "win32":
    import fcntl

# The flags for opening a file only to sync it.
SYNC_FLAGS = os.O_RDWR if sys.platform == "win32" else os.O_RDONLY
SYNCS_FOLDERS = sys.platform != "win32"  # NTFS journals the names by itself

# Where any user can write, and files outlast a restart.
LASTING_TEMP = os.path.expanduser("~/AppData/Local/Temp") if sys.platform == "win32" else "/var/tmp"

_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)  # by a file system
_WAIT_WRITE_WAIT = 7  # SYNC_FILE_RANGE_WAIT_BEFORE, _WRITE and _WAIT_AFTER


def sync_file(fd: int) -> None:
    """Wait until the file, or the names in the directory, would survive a power failure."""
    os.fsync(fd)
    # On macOS, fsync leaves the data in the drive's cache.
    if sys.platform != "win32" and hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise


def sync_data(fd: int) -> None:
    """Sync a file like `sync_file`, but without its timestamps, which can save a write."""
    if sys.platform == "linux":
        os.fdatasync(fd)
    else:
        sync_file(fd)


def allocate(fd: int, start: int, size: int) -> bool:
    """Allocate disk space for this range of a file. False if the system cannot do that."""
    if sys.platform != "linux":
        return False
    try:
        os.posix_fallocate(fd, start, size)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        return False
    return True


def write_back(fd: int, start: int, size: int) -> None:
    """Write a range of a file from the page cache to the drive, and wait for that.

    The data is sure to survive a power failure only after `sync_file`.
    """
    sync_file_range = getattr(ctypes.CDLL(None, use_errno=True), "sync_file_range", None)
    if sync_file_range is not None:
        if sync_file_range(fd, ctypes.c_int64(start), ctypes.c_int64(size), _WAIT_WRITE_WAIT) == 0:
            return
        error_code = ctypes.get_errno()
        if error_code != errno.ENOSYS:
            raise OSError(error_code, os.strerror(error_code))

    # This system cannot write back a range, so sync the whole file.
    os.fsync(fd)


def drop_cached(fd: int) -> None:
    """Drop this synced file from the page cache, so that the next read hits the disk."""
    if sys.platform == "linux":
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def stop_readahead(fd: int) -> None:
    """Have reads of this open file fetch only what they ask for."""
    if sys.platform == "linux":
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)


def read_cached(fd: int, start: int, size: int) -> memoryview | None:
    """Return a range of a file if it is in the page cache; else start readahead and return None."""
    if sys.platform != "linux":
        return None
    if hasattr(os, "RWF_NOWAIT"):  # missing if Python was built for an old glibc, as conda's is
        buffer = bytearray(size)
        try:
            if os.preadv(fd, (buffer,), start, os.RWF_NOWAIT) == size:
                return memoryview(buffer)
        except BlockingIOError:
            pass
    os.posix_fadvise(fd, start, size, os.POSIX_FADV_WILLNEED)
    return None


def open_for_writing() -> set[tuple[int, int]]:
    """Return the device and inode of each file that this process has open for writing only.

    Windows does not list open files, so there these are only the files of `logging`'s handlers.
    """
    file_ids: set[tuple[int, int]] = set()
    if sys.platform == "win32":
        handler_references = getattr(sys.modules.get("logging"), "_handlerList", ())
        for weak_reference in list(handler_references):
            with suppress(AttributeError, OSError, TypeError, ValueError):  # It has no open file.
                status = os.fstat(weak_reference().stream.fileno())
                file_ids.add((status.st_dev, status.st_ino))
        return file_ids

    try:
        descriptors = [int(name) for name in os.listdir("/dev/fd")]
    except OSError:
        return file_ids

    for descriptor in descriptors:
        with suppress(OSError):  # The descriptor may have been closed since it was listed.
            if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_WRONLY:
                status = os.fstat(descriptor)
                file_ids.add((status.st_dev, status.st_ino))
    return file_ids


def is_null_device(status: os.stat_result) -> bool:
    """Return whether a character device is `os.devnull`. Windows does not tell, so False."""
    return sys.platform != "win32" and status.st_rdev == os.stat(os.devnull).st_rdev
