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


def host_name() -> str:
    """Return the machine's name. On Windows, `platform.node` would run a program or query WMI."""
    return os.environ.get("COMPUTERNAME", "") if sys.platform == "win32" else platform.node()
