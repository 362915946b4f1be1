"""File systems that fill up and lose power, in a mount namespace of this process's own.

Nothing mounted here is seen by the rest of the machine, and the kernel takes it away when the test
run and the processes it started have ended, however they ended. Root only.
"""

from __future__ import annotations

import ctypes
import os
import struct
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from tiercluster.tiermap.raft.files import RESERVE_FILE

CLONE_NEWNS = 0x00020000
EXT4_SHUTDOWN = 0x8004587D  # _IOR('X', 125, __u32)
NO_FLUSH = 2  # what a power cut leaves: nothing that was not synced


@cache
def own_mounts() -> None:
    """Move this thread, and what it starts, into a mount namespace of its own."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS) != 0:
        raise OSError(ctypes.get_errno(), "unshare")
    _run("mount", "--make-rprivate", "/")


def mount_tmpfs(where: Path, size: str) -> None:
    own_mounts()
    where.mkdir(parents=True, exist_ok=True)
    _run("mount", "--types=tmpfs", f"--options=size={size}", "tmpfs", str(where))


def fill(directory: Path) -> Path:
    """Write a file until the file system is full, and return its path."""
    filler = directory / "filler"
    with filler.open("wb", buffering=0) as f:
        size = 2**20
        while size:
            try:
                f.write(b"\0" * size)
            except OSError:
                size //= 4
    return filler


def fill_journal_disk(directory: Path) -> Path:
    """Like `fill`, but the journal's reserve is used up too, as after hundreds of decisions."""
    os.truncate(directory / RESERVE_FILE, 0)
    return fill(directory)


class Ext4Disk:
    """An ext4 file system on a loop device, whose power can be cut."""

    def __init__(
        self, image: Path, where: Path, size: str = "256M", block_bytes: int | None = None
    ) -> None:
        own_mounts()
        self.image = image
        self.where = where
        where.mkdir(parents=True, exist_ok=True)
        _run("truncate", "-s", size, str(image))
        block_options = [] if block_bytes is None else ["-b", str(block_bytes)]
        _run("mkfs.ext4", "-q", *block_options, str(image))
        self.plug_in()

    def plug_in(self) -> None:
        _run("mount", "-o", "loop", str(self.image), str(self.where))

    def cut_power(self) -> None:
        """Make every further access fail, and lose what was not synced."""
        import fcntl  # which Windows lacks

        handle = os.open(self.where, os.O_RDONLY)
        try:
            fcntl.ioctl(handle, EXT4_SHUTDOWN, struct.pack("I", NO_FLUSH))
        finally:
            os.close(handle)

    def unplug(self) -> None:
        _run("umount", str(self.where))

    def try_to_unplug(self) -> bool:
        """Unplug the disk, or return False if it is busy.

        A process that is being killed keeps the disk busy for a moment after it has vanished from
        /proc, so only the attempt can tell.
        """
        try:
            self.unplug()
        except subprocess.CalledProcessError:
            return False
        return True

    def reattach(self) -> None:
        """Bring the disk back as another device, while files may still be open on the old one."""
        copy = self.image.with_suffix(".copy")
        _run("umount", "--lazy", str(self.where))
        _run("cp", "--sparse=always", str(self.image), str(copy))
        copy.replace(self.image)
        self.plug_in()


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True)


@contextmanager
def new_place() -> Iterator[Path]:
    """Create a temporary directory that all users may enter."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        os.chmod(name, 0o755)
        yield Path(name).resolve()
