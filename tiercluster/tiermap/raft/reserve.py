"""Space that is kept for the Raft files, on a disk that the cold tier or other programs may fill.

The file ``reserve`` only takes up room. A write that finds the disk full gets a part of it and is
tried again at once. The file grows back when there is space, so the cold tier is what yields.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tiercluster.files import write_all

NAME = "reserve"
RESERVE_BYTES = 4 * 2**20  # some hundreds of decisions, even if another program takes all it can
BLOCK_BYTES = 4096  # given up at first; twice as much after each try that fails
GROWTH_BYTES = 2**16  # taken at a time


def with_reserve(directory: Path, write: Callable[[], None]) -> None:
    """Call ``write`` until it finds room. It raises its OSError once the reserve is used up."""
    size_bytes = BLOCK_BYTES
    while True:
        try:
            return write()
        except OSError as error:
            is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            if not is_full or not _give_up(directory / NAME, size_bytes):
                raise
        size_bytes *= 2


def _give_up(path: Path, size_bytes: int) -> bool:
    try:
        held = path.stat().st_size
        os.truncate(path, max(0, held - size_bytes))
    except OSError:
        return False
    return held > 0


def refill_reserve(directory: Path) -> None:
    """Take what the reserve lacks, as far as the disk has it."""
    with suppress(OSError):
        fd = os.open(directory / NAME, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            for at in range(os.fstat(fd).st_size, RESERVE_BYTES, GROWTH_BYTES):
                _allocate(fd, at, min(GROWTH_BYTES, RESERVE_BYTES - at))
        finally:
            os.close(fd)


def _allocate(fd: int, at: int, size_bytes: int) -> None:
    if hasattr(os, "posix_fallocate"):  # not on macOS
        os.posix_fallocate(fd, at, size_bytes)
    else:
        write_all(fd, bytes(size_bytes), at)
