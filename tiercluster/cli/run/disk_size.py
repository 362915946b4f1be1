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
LAST_START, FREE_SPACE = "last start", "free space"  # the origins of a size

log = structlog.get_logger("tiercluster.node")


def choose(settings: NodeSettings) -> tuple[NodeSettings, str]:
    """The settings with that size, and its origin."""
    disks = _disks(settings)
    recorded = _recorded(settings.data, len(disks))
    total_bytes = (recorded or _by_free_space(disks)) * len(disks)
    cold = replace(settings.cold, capacity_bytes=total_bytes)
    return replace(settings, cold=cold), LAST_START if recorded else FREE_SPACE


def default_weight(settings: NodeSettings) -> float:
    """Return the size of the cold tier in GiB, rounded to three digits."""
    return min(float(f"{settings.cold.capacity_bytes / UNITS['GiB']:.3g}"), MAX_WEIGHT)


def log_choice(settings: NodeSettings, origin: str) -> None:
    """Tell the operator the size, if it has come from `choose`."""
    size_bytes = settings.cold.capacity_bytes
    said = {"size": short_size(size_bytes), "by": origin, "remedy": "--cold sets another size"}
    if origin == FREE_SPACE and size_bytes == MIN_DISK_BYTES * len(_disks(settings)):
        log.warning("cold_size_chosen", note="the minimum, because little space is free", **said)
    elif origin in (FREE_SPACE, LAST_START):
        log.info("cold_size_chosen", **said)


def record(settings: NodeSettings) -> None:
    """Keep the size for the next start. OSError if the data directory is unusable, or in use."""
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
    """The bytes for each disk; 0 if the record is missing or damaged."""
    with suppress(OSError, ValueError), (data / RECORD).open("rb") as file:
        each_bytes = int(file.read(MAX_RECORD_BYTES))
        check_tier_size(each_bytes * disks)
        return each_bytes
    return 0


def _by_free_space(disks: tuple[Path, ...]) -> int:
    """The bytes for each disk. All get the same, so the smallest decides. Directories on one file
    system divide its space, and one that has failed does not count."""
    free_bytes = dict[int, int]()
    sharers = Counter[int]()
    for disk in disks:
        with suppress(OSError):
            existing = next(p for p in (disk, *disk.absolute().parents) if p.exists())
            device = existing.stat().st_dev
            free_bytes[device] = shutil.disk_usage(existing).free
            sharers[device] += 1
    return default_disk_bytes(min((free_bytes[d] // sharers[d] for d in sharers), default=0))
