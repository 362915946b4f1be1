"""Locks on whole files, as of flock(2): they end with the last copy of their descriptor."""

from __future__ import annotations

import os
import sys
from pathlib import Path

if sys.platform == "win32":
    from . import windows as fcntl
else:
    import fcntl

SHARED = fcntl.LOCK_SH
EXCLUSIVE = fcntl.LOCK_EX


def take(fd: int, mode: int) -> None:
    """Take the lock without waiting. Raise BlockingIOError if another holder prevents that."""
    fcntl.flock(fd, mode | fcntl.LOCK_NB)


def wait_for(fd: int, mode: int) -> None:
    """Take the lock, however long others hold it."""
    fcntl.flock(fd, mode)


def release(fd: int) -> None:
    """End the lock, also for the children that have inherited it."""
    fcntl.flock(fd, fcntl.LOCK_UN)


def for_folder(folder: Path) -> tuple[Path, int]:
    """Return the path and the flags to open for a lock on a folder. Windows locks only files."""
    if sys.platform == "win32":
        return folder / "folder.lock", os.O_RDWR | os.O_CREAT
    return folder, os.O_RDONLY
