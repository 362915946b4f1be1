"""How much a disk has read and written, by the kernel's counters."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import NamedTuple

if sys.platform != "win32":
    import resource

SECTOR_BYTES = 512  # Linux counts in this unit, whatever the disk's own is


class DiskTraffic(NamedTuple):
    """Running totals: the number of reads, and the bytes that were read or written."""

    reads: int
    moved_bytes: int


def disk_traffic(directory: str) -> DiskTraffic:
    """Return the totals of the disk under a directory, for all programs.

    Where the system has none, as for ZFS or an overlay file system, they are this process's own.
    The page cache adds nothing to either.
    """
    if sys.platform == "win32":
        return DiskTraffic(0, 0)
    with suppress(OSError, ValueError):
        device = os.stat(directory).st_dev
        with open(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat", "rb") as file:
            reads, _, read_sectors, _, _, _, written_sectors, *_ = map(int, file.read().split())
        return DiskTraffic(reads, (read_sectors + written_sectors) * SECTOR_BYTES)
    used = resource.getrusage(resource.RUSAGE_SELF)
    if sys.platform == "linux":
        return DiskTraffic(0, (used.ru_inblock + used.ru_oublock) * SECTOR_BYTES)
    return DiskTraffic(used.ru_inblock, 0)  # other systems count operations
