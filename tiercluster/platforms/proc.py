"""What Linux tells in /proc and /sys about this process."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

OWN_PROCESS = Path("/proc/self")  # its links lead to open files even after these were moved
MOUNTS = OWN_PROCESS / "mountinfo"


def is_thread_runnable(thread_id: int) -> bool:
    """Return whether a thread of this process is computing or waiting for a CPU.

    ``thread_id`` is its native id. The result is False if the system does not tell.
    """
    try:
        status = (OWN_PROCESS / "task" / str(thread_id) / "stat").read_bytes()
    except OSError:
        return False
    after_name = status.rpartition(b")")[2]  # the line is "PID (NAME) STATE ..."
    return after_name.split()[:1] == [b"R"]


def file_system_type(path: Path) -> str:
    """Return the type of the path's file system, such as "ext4", or "" if it is not listed.

    Raises:
        OSError: The system does not list its mounts.
    """
    if sys.platform == "win32":
        if os.path.realpath(path).startswith(os.sep * 2):  # also for a share with a drive letter
            return "cifs"
        raise OSError("Windows lists no mounts")
    mounts = MOUNTS.read_text(errors="replace").splitlines()
    device = path.stat().st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    real = f"{os.path.realpath(path)}/"
    by_folder = {"": ""}  # a subvolume of btrfs has a device number that is not listed
    for words in map(str.split, mounts):
        if "-" in words[5:]:
            kind = words[words.index("-") + 1]
            if words[2] == number:
                return kind
            by_folder[words[4].rstrip("/") + "/"] = kind
    return by_folder[max(filter(real.startswith, by_folder), key=len)]


def path_in_file_system(path: Path) -> str:
    """Return a directory's path from the root of its file system, through links and bind mounts.

    The result is "/" if the system does not list its mounts.
    """
    try:
        mounts = [line.split(b" ") for line in MOUNTS.read_bytes().split(b"\n") if line]
    except (FileNotFoundError, PermissionError):
        return "/"
    real = Path(os.path.realpath(path))
    sources = {_unescaped(words[4]): _unescaped(words[3]) for words in mounts}  # the last is on top
    points = (point for point in (real, *real.parents) if point in sources)
    return next((str(sources[point] / real.relative_to(point)) for point in points), "/")


def _unescaped(word: bytes) -> Path:
    """Decode a path in the list of mounts, which has octal codes in place of white space."""
    return Path(os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), word)))


def has_open(paths: Iterable[Path]) -> bool:
    """Return whether this process has all these files open; True if the system does not tell."""
    if sys.platform == "win32":
        return True
    missing = {(status.st_dev, status.st_ino) for status in map(os.stat, paths)}
    try:
        descriptors = os.listdir(OWN_PROCESS / "fd")
    except FileNotFoundError:
        return True
    for descriptor in reversed(descriptors):
        with suppress(OSError):
            status = os.fstat(int(descriptor))
            missing.discard((status.st_dev, status.st_ino))
        if not missing:
            return True
    return False


def usable_cores(root: Path = Path("/")) -> int:
    """Return the number of cores that this process can use, given its affinity and CPU quotas."""
    affinity = getattr(os, "sched_getaffinity", None)
    cores = len(affinity(0)) if affinity else os.cpu_count() or 1
    return max(1, min([cores, *_quotas(root)]))


def _quotas(root: Path) -> Iterator[int]:
    """Yield the CPU quota, in whole cores, of this process's cgroup and its ancestors (v1, v2)."""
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
