"""Chooses the size of a node's cold (disk) tier when the user has not configured one.

The first start derives the size from the free disk space, and later starts reuse that size.
Measuring again would not count the space that the node's own values occupy, and so would evict
them. The size is recorded per disk, so that adding a disk adds capacity.
"""

from __future__ import annotations

import os
import shutil
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from math import ceil
from pathlib import Path

import structlog

from tiercluster.common.files import replace_file
from tiercluster.common.formats import check_formats
from tiercluster.common.units import UNITS, check_tier_size, short_size
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.resources import MIN_DISK_BYTES, default_disk_bytes
from tiercluster.tiermap import MAX_WEIGHT
from tiercluster.tiermap.raft import lock_directory

RECORD = "disk_size"
MAX_RECORD_BYTES = 64
STORED_FACTOR = 1.25  # a tier that is any fuller evicts values to keep room for new ones
# The origins of a chosen size.
LAST_START = "last start"
FREE_SPACE = "free space"

log = structlog.get_logger("tiercluster.node")


def choose(settings: NodeSettings) -> tuple[NodeSettings, str]:
    """Choose the size of the cold tier, for a node whose settings give none.

    Returns:
        The settings with that size, and the origin of the size: LAST_START or FREE_SPACE.
    """
    disks = _disks(settings)
    bytes_per_disk = _read_recorded_size(settings.data, len(disks))
    origin = LAST_START
    if not bytes_per_disk:
        bytes_per_disk = max(_size_from_free_space(disks), _size_for_stored_values(settings))
        origin = FREE_SPACE

    cold = replace(settings.cold, capacity_bytes=bytes_per_disk * len(disks))
    return replace(settings, cold=cold), origin


def default_weight(settings: NodeSettings) -> float:
    """Return the size of the cold tier in GiB, rounded to three digits."""
    return min(float(f"{settings.cold.capacity_bytes / UNITS['GiB']:.3g}"), MAX_WEIGHT)


def log_choice(settings: NodeSettings, origin: str) -> None:
    """Log the size of the cold tier, if it was chosen automatically."""
    size_bytes = settings.cold.capacity_bytes
    log_fields = {
        "size": short_size(size_bytes),
        "by": origin,
        "remedy": "pass --cold to choose another size",
    }
    if origin == FREE_SPACE and size_bytes == MIN_DISK_BYTES * len(_disks(settings)):
        log.warning(
            "cold_size_chosen", note="the minimum, because little space is free", **log_fields
        )
    elif origin in (FREE_SPACE, LAST_START):
        log.info("cold_size_chosen", **log_fields)


def record(settings: NodeSettings) -> None:
    """Save the size of the cold tier in the data directory, for the next start.

    Raises:
        OSError: The data directory is unusable, or another node is using it.
    """
    disk_count = len(_disks(settings))
    bytes_per_disk = settings.cold.capacity_bytes // disk_count
    if _read_recorded_size(settings.data, disk_count) == bytes_per_disk:
        return
    check_formats(settings.data)
    lock = lock_directory(settings.data)
    try:
        replace_file(settings.data / RECORD, b"%d\n" % bytes_per_disk)
    finally:
        os.close(lock)


def _disks(settings: NodeSettings) -> tuple[Path, ...]:
    return settings.cold_dirs or (settings.cold_directory,)


def _read_recorded_size(data: Path, disks: int) -> int:
    """Return the bytes per disk that the last start has saved; 0 if missing or damaged."""
    with suppress(OSError, ValueError), (data / RECORD).open("rb") as file:
        bytes_per_disk = int(file.read(MAX_RECORD_BYTES))
        check_tier_size(bytes_per_disk * disks)
        return bytes_per_disk
    return 0


def _size_for_stored_values(settings: NodeSettings) -> int:
    """Return the bytes per disk that keep what the node has stored, in case its record is lost."""
    if settings.cold_dirs:
        patterns = (f"{settings.id}/*", f"{settings.id}.[0-9]*/*")
    else:
        patterns = ("cold/*", "shards/*/cold/*")

    most_bytes = 0
    for disk in settings.cold_dirs or (settings.data,):
        with suppress(OSError):
            files = [file for pattern in patterns for file in disk.glob(pattern)]
            most_bytes = max(most_bytes, sum(file.stat().st_size for file in files))
    return ceil(most_bytes * STORED_FACTOR / UNITS["MiB"]) * UNITS["MiB"]


def _size_from_free_space(disks: tuple[Path, ...]) -> int:
    """Choose the cold tier's bytes per disk from the free space.

    All disks get the same size, so the disk with the least space decides. Directories on the same
    file system divide its space, and a failed disk is ignored.
    """
    free_bytes = dict[int, int]()
    directory_counts = Counter[int]()
    for disk in disks:
        with suppress(OSError):
            # The directory may not have been created yet, so use its nearest existing parent.
            existing = next(path for path in (disk, *disk.absolute().parents) if path.exists())
            device = existing.stat().st_dev
            free_bytes[device] = shutil.disk_usage(existing).free
            directory_counts[device] += 1

    free_per_directory = [free_bytes[device] // count for device, count in directory_counts.items()]
    return default_disk_bytes(min(free_per_directory, default=0))
