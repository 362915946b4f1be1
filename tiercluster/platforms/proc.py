"""Reads what Linux reports about this process in /proc and /sys: mounts, open files and CPUs."""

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
        # A network share resolves to a UNC path, even if it has a drive letter.
        if os.path.realpath(path).startswith(os.sep * 2):
            return "cifs"
        raise OSError("Windows lists no mounts")

    mount_lines = MOUNTS.read_text(errors="replace").splitlines()
    device = path.stat().st_dev
    device_number = f"{os.major(device)}:{os.minor(device)}"
    real_path = f"{os.path.realpath(path)}/"

    # A line is "ID PARENT DEVICE ROOT MOUNT_POINT OPTIONS... - TYPE ...": see proc(5).
    type_by_mount_point = {}
    for line in mount_lines:
        fields = line.split()
        if "-" not in fields[5:]:
            continue
        _id, _parent, mount_device, _root, mount_point, *_ = fields
        mount_type = fields[fields.index("-") + 1]
        if mount_device == device_number:
            return mount_type
        type_by_mount_point[mount_point.rstrip("/") + "/"] = mount_type

    # The device of a btrfs subvolume is not listed, so use the innermost mount that has the path.
    enclosing = [point for point in type_by_mount_point if real_path.startswith(point)]
    return type_by_mount_point[max(enclosing, key=len)] if enclosing else ""


def path_in_file_system(path: Path) -> str:
    """Return a directory's path from the root of its file system, through links and bind mounts.

    The result is "/" if the system does not list its mounts.
    """
    try:
        mount_lines = MOUNTS.read_bytes().split(b"\n")
    except FileNotFoundError, PermissionError:
        return "/"

    # A later mount at the same point hides the earlier ones.
    source_by_mount_point = {}
    for line in mount_lines:
        if line:
            _id, _parent, _device, source, mount_point, *_ = line.split(b" ")
            source_by_mount_point[_unescaped(mount_point)] = _unescaped(source)

    real_path = Path(os.path.realpath(path))
    for ancestor in (real_path, *real_path.parents):
        if ancestor in source_by_mount_point:
            return str(source_by_mount_point[ancestor] / real_path.relative_to(ancestor))
    return "/"


def _unescaped(word: bytes) -> Path:
    """Decode a path in the list of mounts, which has octal codes in place of white space."""
    return Path(os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), word)))


def has_open(paths: Iterable[Path]) -> bool:
    """Return whether this process has all these files open; True if the system does not tell."""
    if sys.platform == "win32":
        return True

    statuses = [os.stat(path) for path in paths]
    unseen_files = {(status.st_dev, status.st_ino) for status in statuses}
    try:
        descriptors = os.listdir(OWN_PROCESS / "fd")
    except FileNotFoundError:
        return True

    for descriptor in reversed(descriptors):
        with suppress(OSError):  # The descriptor may have been closed since it was listed.
            status = os.fstat(int(descriptor))
            unseen_files.discard((status.st_dev, status.st_ino))
        if not unseen_files:
            return True
    return False


def usable_cores(root: Path = Path("/")) -> int:
    """Return the number of cores that this process can use, given its affinity and CPU quotas."""
    affinity = getattr(os, "sched_getaffinity", None)
    cores = len(affinity(0)) if affinity else os.cpu_count() or 1
    return max(1, min([cores, *_cpu_quotas(root)]))


def _cpu_quotas(root: Path) -> Iterator[int]:
    """Yield the CPU quota, in whole cores, of this process's cgroup and each of its ancestors."""
    for line in _read_words(root / "proc/self/cgroup"):
        # A line is "ID:CONTROLLERS:PATH". Version 2 of cgroups lists no controllers.
        _id, _, rest = line.partition(":")
        controllers, _, group_path = rest.partition(":")
        if not controllers:
            file_names = ["cpu.max"]
        elif "cpu" in controllers.split(","):
            file_names = ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue

        own_group = Path(group_path.lstrip("/"))
        for group in (own_group, *own_group.parents):
            directory = root / "sys/fs/cgroup" / controllers / group
            values = [word for name in file_names for word in _read_words(directory / name)]
            # Without a limit, the quota is "max" or -1.
            if len(values) == 2 and all(value.isdecimal() for value in values):
                quota_us, period_us = values
                yield int(quota_us) // int(period_us)


def _read_words(file: Path) -> list[str]:
    try:
        return file.read_text(errors="replace").split()
    except OSError:
        return []
