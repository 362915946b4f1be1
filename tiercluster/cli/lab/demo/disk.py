"""Disks that the demo can really break.

The disk below one node's cold tier is mounted in the demo's own mount namespace: no other process
sees it, and the kernel removes it when the demo's last process ends. As root, it is an ext4 file
system on a loop device. Breaking it shuts the file system down, as ext4 itself does when its medium
fails, and every access is an I/O error. Without root, if the kernel allows user namespaces, it is a
tmpfs that is unmounted. If neither works, the fault is injected into the tier's own I/O path.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from tiercluster.platforms.mounts import HAS_MOUNT_NAMESPACES, enter_mount_namespace, shut_down_ext4

_SIZE = "256M"
SBIN = ":/usr/sbin:/sbin"


class Disk(Protocol):
    """The disk below the cold tier. ``how`` describes what breaking it does."""

    how: str

    def break_(self) -> None: ...

    def heal(self) -> None: ...

    def close(self) -> None: ...


class FileSystem:
    """An ext4 file system on a loop device; healing replaces the disk with a new one."""

    how = "its ext4 file system was shut down, as in a disk failure (a new one will replace it)"

    def __init__(self, mount_point: Path, images: Path) -> None:
        self._mount_point = mount_point
        self._images = images
        self._number = 0
        self._mount_new()

    def _mount_new(self) -> None:
        self._number += 1
        image = self._images / f"disk{self._number}.img"
        _run(["truncate", "-s", _SIZE, str(image)])
        _run(["mkfs.ext4", "-q", str(image)])
        _run(["mount", "-o", "loop", str(image), str(self._mount_point)])

    def break_(self) -> None:
        shut_down_ext4(self._mount_point)

    def heal(self) -> None:
        self.close()
        self._mount_new()

    def close(self) -> None:
        _run(["umount", "--lazy", str(self._mount_point)])


class MemoryDisk:
    """A tmpfs. Breaking unmounts it, healing mounts a new, empty one."""

    how = "its disk (a tmpfs) was unmounted while the node was running (a new one will replace it)"

    def __init__(self, where: Path) -> None:
        self._mount_point = where
        self.heal()

    def break_(self) -> None:
        _run(["umount", "--lazy", str(self._mount_point)])

    def heal(self) -> None:
        _run(["mount", "-t", "tmpfs", "-o", f"size={_SIZE}", "tmpfs", str(self._mount_point)])

    def close(self) -> None:
        if os.path.ismount(self._mount_point):
            self.break_()


class Injected:
    """A simulated disk failure, for machines that allow no mounts: the node injects I/O errors."""

    how = "I/O errors are injected into the tier's I/O path"

    def __init__(self, inject: Callable[[], None], clear: Callable[[], None]) -> None:
        self.break_ = inject
        self.heal = clear

    def close(self) -> None:
        """There is nothing to unmount."""


def real_disk(where: Path, images: Path) -> Disk | None:
    """Mount the most realistic breakable disk that this machine allows.

    Call this before starting threads: the kernel gives user namespaces only to single-threaded
    processes.

    Args:
        where: The mount point.
        images: The directory for disk images.

    Returns:
        The disk, or None if the machine allows no mounts.
    """
    if not HAS_MOUNT_NAMESPACES:
        return None
    where.mkdir(parents=True, exist_ok=True)
    for make in (_mount_ext4, _mount_tmpfs):
        try:
            return make(where, images)
        except OSError, subprocess.CalledProcessError:
            continue
    return None


def _mount_ext4(where: Path, images: Path) -> Disk:
    if os.geteuid() != 0 or shutil.which("mkfs.ext4", path=_search_path()) is None:
        raise PermissionError("mounting ext4 needs root and mkfs.ext4")
    _isolate_mounts()
    return FileSystem(where, images)


def _mount_tmpfs(where: Path, images: Path) -> Disk:
    _isolate_mounts()
    return MemoryDisk(where)


def _isolate_mounts() -> None:
    enter_mount_namespace()
    # Otherwise mounts made here would appear in the parent's namespace, too.
    _run(["mount", "--make-rprivate", "/"])


def _run(command: list[str]) -> None:
    subprocess.run(
        command, check=True, capture_output=True, env=os.environ | {"PATH": _search_path()}
    )


def _search_path() -> str:
    return os.environ.get("PATH", os.defpath) + SBIN
