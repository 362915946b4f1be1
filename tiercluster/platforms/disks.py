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
    """Running totals: the numbers of reads and of writes, and the bytes that both have moved."""

    reads: int = 0
    writes: int = 0
    moved_bytes: int = 0

    @property
    def operations(self) -> int:
        return self.reads + self.writes

    def since(self, earlier: DiskTraffic) -> DiskTraffic:
        """Return the traffic since an earlier reading. A remount may have reset the totals."""
        return DiskTraffic(
            reads=max(self.reads - earlier.reads, 0),
            writes=max(self.writes - earlier.writes, 0),
            moved_bytes=max(self.moved_bytes - earlier.moved_bytes, 0),
        )


def disk_traffic(directory: str) -> DiskTraffic:
    """Return the totals of the disk under a directory, for all programs.

    Where the system has none, as for ZFS or an overlay file system, they are this process's own.
    The page cache adds nothing to either.
    """
    if sys.platform == "win32":
        return DiskTraffic()

    with suppress(OSError, ValueError):
        device = os.stat(directory).st_dev
        with open(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat", "rb") as file:
            counters = [int(word) for word in file.read().split()]
        reads, _, read_sectors, _, writes, _, written_sectors, *_ = counters
        return DiskTraffic(reads, writes, (read_sectors + written_sectors) * SECTOR_BYTES)

    process_usage = resource.getrusage(resource.RUSAGE_SELF)
    if sys.platform == "linux":
        return DiskTraffic(
            moved_bytes=(process_usage.ru_inblock + process_usage.ru_oublock) * SECTOR_BYTES
        )
    # Other systems count operations instead of sectors.
    return DiskTraffic(process_usage.ru_inblock, process_usage.ru_oublock)
