"""Disk operations shared by the parts of the store. All raise OSError."""

from __future__ import annotations

import ctypes
import errno
import os
import sys

_WAIT_WRITE_WAIT = 7  # SYNC_FILE_RANGE_WAIT_BEFORE, _WRITE and _WAIT_AFTER


def write_back(fd: int, start: int, size: int) -> None:
    """Wait until just this range of a file is on disk. The file's new size is not durable until an
    fsync."""
    sync = getattr(ctypes.CDLL(None, use_errno=True), "sync_file_range", None)  # Linux
    if sync is None:
        os.fsync(fd)
    elif sync(fd, ctypes.c_int64(start), ctypes.c_int64(size), _WAIT_WRITE_WAIT):
        number = ctypes.get_errno()
        if number != errno.ENOSYS:
            raise OSError(number, os.strerror(number))
        os.fsync(fd)


def forget(fd: int) -> None:
    """Drop this synced file from the page cache, so that the next read hits the disk."""
    if sys.platform == "linux":
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def read_cached(fd: int, start: int, size: int) -> memoryview | None:
    """This range of a file, if it is in the page cache. Otherwise None, and readahead starts."""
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
