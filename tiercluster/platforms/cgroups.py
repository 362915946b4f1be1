"""The memory limit of this process's container, from its Linux control group (cgroup v1 or v2).

The kernel kills a process when its group, or any group above that, runs out of memory. Limits
apply to all processes of a group together. Swap is ignored, as most containers have none.

``memory.high`` (systemd's ``MemoryHigh=``) counts as a limit too. Above it, the kernel does not
kill a process, but slows it almost to a halt.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from .clocks import read_uptime

# Version 1 reports "no limit" as a number just below 2**63, which depends on the page size.
_UNLIMITED_BYTES: Final = 2**62
# In memory.stat of version 1: the lowest limit of the group and those above it. ECS sets a task's
# limit on a group that its containers cannot see.
_INHERITED_LIMIT: Final = "hierarchical_memory_limit"
UNLIMITED_FOR_S: Final = 5.0  # how long `read_memory_if_limited` believes that there is no limit

_unlimited_until = [0.0]  # by `read_uptime`


@dataclass(frozen=True, slots=True)
class MemoryLimit:
    """How much memory this process and the others in its container may use, and do use.

    Attributes:
        limit_bytes: The lowest limit of this process's group and the groups above it.
        used_bytes: What the group with that limit uses and the kernel cannot reclaim: the memory
            of its processes, and their files on a tmpfs. The page cache is not included.
        free_bytes: How much more can be used before any limit is reached. This is less than the
            difference of the other two if neighbors have nearly filled a group further up.
    """

    limit_bytes: int
    used_bytes: int
    free_bytes: int


@dataclass(frozen=True, slots=True)
class _Version:
    """Where a version of cgroups reports a group's memory."""

    mount_point: str
    limit_files: tuple[str, ...]
    unreclaimable_counters: tuple[str, ...]  # in memory.stat; they include the groups below


_V1: Final = _Version(
    mount_point="sys/fs/cgroup/memory",
    limit_files=("memory.limit_in_bytes",),
    unreclaimable_counters=("total_rss", "total_shmem"),
)
_V2: Final = _Version(
    mount_point="sys/fs/cgroup",
    limit_files=("memory.max", "memory.high"),
    unreclaimable_counters=("anon", "shmem"),
)


def read_memory_limit(root: Path = Path("/")) -> MemoryLimit | None:
    """Return this process's memory limit and the current use, or None if it has no limit.

    This reads a few small files, which takes a fraction of a millisecond. It never raises.

    Args:
        root: The directory that contains ``proc`` and ``sys``.
    """
    # A group's counters can lag far behind, but it uses at least what this process or a group
    # below it does.
    used_bytes = _own_anonymous_bytes(root)
    limits = []
    for folder, version in _own_groups(root):
        counters = _read_counters(folder / "memory.stat")
        reported_bytes = sum(counters.get(name, 0) for name in version.unreclaimable_counters)
        used_bytes = max(used_bytes, reported_bytes)

        limit_bytes = _read_limit(folder, version, counters)
        if limit_bytes is not None:
            limits.append(MemoryLimit(limit_bytes, used_bytes, max(limit_bytes - used_bytes, 0)))
    if not limits:
        return None

    lowest = min(limits, key=lambda limit: (limit.limit_bytes, limit.free_bytes))
    return MemoryLimit(
        limit_bytes=lowest.limit_bytes,
        used_bytes=lowest.used_bytes,
        free_bytes=min(limit.free_bytes for limit in limits),
    )


def read_memory_if_limited() -> MemoryLimit | None:
    """Like `read_memory_limit`, but at almost no cost in a process that has no limit."""
    now = read_uptime()
    if now < _unlimited_until[0]:
        return None

    memory = read_memory_limit()
    if memory is None:
        _unlimited_until[0] = now + UNLIMITED_FOR_S
    return memory


def _own_groups(root: Path) -> Iterator[tuple[Path, _Version]]:
    """Yield the folders of this process's memory group and of the groups above it.

    Some may not exist: a container often has its own group mounted in place of the topmost one.
    """
    for line in _read_text(root / "proc/self/cgroup").splitlines():
        # A line is "ID:CONTROLLERS:PATH". Version 2 of cgroups lists no controllers.
        _id, _, rest = line.partition(":")
        controllers, _, group = rest.partition(":")
        if not controllers:
            version = _V2
        elif "memory" in controllers.split(","):
            version = _V1
        else:
            continue

        own_group = Path(group.lstrip("/"))
        for level in (own_group, *own_group.parents):
            yield root / version.mount_point / level, version


def _read_limit(folder: Path, version: _Version, counters: dict[str, int]) -> int | None:
    """Return the lowest limit that a group's files name, or None if they name none."""
    texts = (_read_text(folder / name).strip() for name in version.limit_files)
    limits = [int(text) for text in texts if text.isdecimal()]
    limits.append(counters.get(_INHERITED_LIMIT, _UNLIMITED_BYTES))
    lowest = min(limits)
    return lowest if lowest < _UNLIMITED_BYTES else None


def _read_counters(file: Path) -> dict[str, int]:
    """Parse lines such as ``total_rss 4096``."""
    pairs = (line.partition(" ") for line in _read_text(file).splitlines())
    return {name: int(amount) for name, _, amount in pairs if amount.isdecimal()}


def _own_anonymous_bytes(root: Path) -> int:
    """Return the resident memory of this process that no file backs; 0 if that is unknown."""
    match = re.search(r"^RssAnon:\s*(\d+) kB", _read_text(root / "proc/self/status"), re.MULTILINE)
    return int(match[1]) * 1024 if match else 0


def _read_text(file: Path) -> str:
    """Return a file's text, which is empty if the file cannot be read."""
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
