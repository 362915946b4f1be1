"""Tells by its status that a file is unchanged, so that its bytes need not be read again."""

from __future__ import annotations

import os
import time
from typing import Final

from tiercluster.platforms.portable import system

TICK_NS: Final = 20_000_000  # two writes within this time may get the same timestamp
COARSE_TICK_NS: Final = 2_000_000_000  # the same where timestamps are whole seconds

Stamp = tuple[int, ...]


def stamp_of(status: os.stat_result) -> Stamp:
    """Return the fields of a file's status that change when the file is written or replaced.

    They include the ctime, which, unlike the mtime, programs cannot set back.
    """
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def is_settled(status: os.stat_result) -> bool:
    """Return whether the file is old enough that any further write will change its timestamps.

    A file that was written just now can change again within the same clock tick, like Git's "racily
    clean" entries.
    """
    age_ns = abs(time.time_ns() - status.st_ctime_ns)
    return age_ns > (TICK_NS if status.st_ctime_ns % 10**9 else COARSE_TICK_NS)


def touch(descriptor: int) -> Stamp | None:
    """Set the file's access and modification times to now.

    A stamp consists of a file's device, inode, size and timestamps. Callers compare stamps to
    detect later writes.

    Returns:
        The new stamp if the file system keeps nanoseconds, since no later write will get the same
        timestamp. Otherwise None.

    Raises:
        OSError: The times cannot be set.
    """
    now_ns = time.time_ns()
    system.utime(descriptor, ns=(now_ns, now_ns))

    status = system.fstat(descriptor)
    return stamp_of(status) if status.st_mtime_ns == now_ns else None
