"""What Linux tells in /proc and /sys about this process."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

OWN_PROCESS = Path("/proc/self")  # its links lead to open files even after these were moved
MOUNTS = OWN_PROCESS / "mountinfo"


def file_system_type(path: Path) -> str:
    """The type of the path's file system, or empty. OSError if the system lists no mounts."""
    mounts = MOUNTS.read_text(errors="replace").splitlines()
    device = path.stat().st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    for words in map(str.split, mounts):
        if words[2:3] == [number] and "-" in words:
            return words[words.index("-") + 1]
    return ""


def this_network() -> str:
    """The same in all processes for which 127.0.0.1 is the same; empty if it is not known."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/net')}"
    except OSError:
        return ""


def usable_cores(root: Path = Path("/")) -> int:
    """The cores that this process may run on, or fewer if its control groups have a quota."""
    affinity = getattr(os, "sched_getaffinity", None)
    cores = len(affinity(0)) if affinity else os.cpu_count() or 1
    return max(1, min([cores, *_quotas(root)]))


def _quotas(root: Path) -> Iterator[int]:
    """In whole cores, of each control group from this process's own up, in both versions."""
    for line in _words(root / "proc/self/cgroup"):
        controllers, _, group = line.partition(":")[2].partition(":")
        if controllers and "cpu" not in controllers.split(","):
            continue
        for level in (own := Path(group.lstrip("/")), *own.parents):
            at = root / "sys/fs/cgroup" / controllers / level
            names = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if controllers else ("cpu.max",)
            match [word for name in names for word in _words(at / name)]:
                case [quota, period] if quota.isdecimal() and period.isdecimal():
                    yield int(quota) // int(period)


def _words(file: Path) -> list[str]:
    try:
        return file.read_text(errors="replace").split()
    except OSError:
        return []
