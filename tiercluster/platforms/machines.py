"""Which machine this is, and which disks are its own."""

from __future__ import annotations

import os
import platform
import sys
from contextlib import suppress
from pathlib import Path

from .proc import file_system_type

# One kernel at a time can have these mounted.
_OWN_FILE_SYSTEMS = frozenset(
    {"ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "tmpfs", "overlay", "ntfs3"}
)


def machine_id() -> str:
    """Return the id of this installation, which outlasts a restart; empty if it has none."""
    with suppress(OSError):
        return Path("/etc/machine-id").read_text(errors="replace").strip()
    return ""


def is_own_disk(folder: Path) -> bool:
    """Return True only if the folder's file system is surely not mounted from another machine."""
    with suppress(OSError):
        return file_system_type(folder) in _OWN_FILE_SYSTEMS
    with suppress(OSError):  # on macOS and Windows, the volume that the system has its users on
        return folder.stat().st_dev == os.stat(os.environ.get("SYSTEMDRIVE", "") + "/Users").st_dev
    return False


def is_in_memory(folder: Path) -> bool:
    """Return whether the folder is on a tmpfs, whose files count against a memory limit."""
    with suppress(OSError):
        return file_system_type(folder) == "tmpfs"
    return False


def may_hide_writes(path: Path, status: os.stat_result) -> bool:
    """Return whether the file system of this file may leave its status unchanged after a write.

    On a tmpfs, a write through a memory map may not set the file's times. FAT and exFAT keep no
    time of the last change, but only a time of modification, which programs can set back.
    """
    if sys.platform == "win32":  # NTFS has finer times than FAT's 10 milliseconds.
        return status.st_ctime_ns == status.st_mtime_ns and status.st_mtime_ns % 10**7 == 0
    with suppress(OSError):
        return file_system_type(path) in ("tmpfs", "vfat", "exfat", "msdos")
    return False


def host_name() -> str:
    """Return the machine's name. On Windows, `platform.node` would run a program or query WMI."""
    return os.environ.get("COMPUTERNAME", "") if sys.platform == "win32" else platform.node()


def system_and_processor() -> str:
    """Return the kind of operating system and of processor, such as "darwin arm64"."""
    if sys.platform == "win32":
        return f"win32 {sys.winver}"  # such as "3.14-arm64"; `platform.machine` would query WMI
    return f"{sys.platform} {platform.machine()}"


def core_counts() -> str:
    """Return how many cores this process may use and how many there are, such as "2 of 8"."""
    get_affinity = getattr(os, "sched_getaffinity", None)  # only on Linux
    total = os.cpu_count()
    usable = len(get_affinity(0)) if get_affinity else total
    return f"{usable} of {total}"
