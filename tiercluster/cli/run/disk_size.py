"""The size of a node's cold tier, if no setting gives one: as at its last start, or by free space.

The free space of a full node is what its own values have left, so measuring again would evict them.
The data directory records the size for each disk, so that a disk that is added brings more room.
"""

from __future__ import annotations

import os
import shutil
from collections import Counter
from contextlib import suppress
from dataclasses import replace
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
    recorded = _recorded(settings.data, len(disks))
    total_bytes = (recorded or _by_free_space(disks)) * len(disks)
    cold = replace(settings.cold, capacity_bytes=total_bytes)
    return replace(settings, cold=cold), LAST_START if recorded else FREE_SPACE


def default_weight(settings: NodeSettings) -> float:
    """Return the size of the cold tier in GiB, rounded to three digits."""
    return min(float(f"{settings.cold.capacity_bytes / UNITS['GiB']:.3g}"), MAX_WEIGHT)


def log_choice(settings: NodeSettings, origin: str) -> None:
    """Log the size of the cold tier, if it was chosen automatically."""
    size_bytes = settings.cold.capacity_bytes
    said = {"size": short_size(size_bytes), "by": origin, "remedy": "--cold sets another size"}
    if origin == FREE_SPACE and size_bytes == MIN_DISK_BYTES * len(_disks(settings)):
        log.warning("cold_size_chosen", note="the minimum, because little space is free", **said)
    elif origin in (FREE_SPACE, LAST_START):
        log.info("cold_size_chosen", **said)


def record(settings: NodeSettings) -> None:
    """Save the size of the cold tier in the data directory, for the next start.

    Raises:
        OSError: The data directory is unusable, or another node is using it.
    """
    disks = len(_disks(settings))
    each_bytes = settings.cold.capacity_bytes // disks
    if _recorded(settings.data, disks) == each_bytes:
        return
    check_formats(settings.data)
    lock = lock_directory(settings.data)
    try:
        replace_file(settings.data / RECORD, b"%d\n" % each_bytes)
    finally:
        os.close(lock)


def _disks(settings: NodeSettings) -> tuple[Path, ...]:
    return settings.cold_dirs or (settings.cold_directory,)


def _recorded(data: Path, disks: int) -> int:
    """Return the bytes per disk that the last start has saved; 0 if missing or damaged."""
    with suppress(OSError, ValueError), (data / RECORD).open("rb") as file:
        each_bytes = int(file.read(MAX_RECORD_BYTES))
        check_tier_size(each_bytes * disks)
        return each_bytes
    return 0


def _by_free_space(disks: tuple[Path, ...]) -> int:
    """Choose the cold tier's bytes per disk from the free space.

    All disks get the same size, so the disk with the least space decides. Directories on the same
    file system divide its space, and a failed disk is ignored.
    """
    free_bytes = dict[int, int]()
    sharers = Counter[int]()
    for disk in disks:
        with suppress(OSError):
            existing = next(p for p in (disk, *disk.absolute().parents) if p.exists())
            device = existing.stat().st_dev
            free_bytes[device] = shutil.disk_usage(existing).free
            sharers[device] += 1
    return default_disk_bytes(min((free_bytes[d] // sharers[d] for d in sharers), default=0))
