"""A lock on one byte of a file, which conflicts with SQLite's locks but is not lost like them.

A POSIX lock ends when its process closes any descriptor of the file, as `shutil.copy` does. That of
an open file description (OFD) does not, and neither do the locks of Windows.
"""

from __future__ import annotations

import os
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

if sys.platform != "win32":
    import fcntl

NEEDS_PINS = sys.platform != "win32"

# F_OFD_SETLK, which Python lacks if it was built with older headers.
_SET_ON_LINUX = 37
_SET_ON_MACOS = 90


@contextmanager
def pin(fd: int, offset: int) -> Iterator[None]:
    """Hold a shared lock on the file's byte at ``offset`` for a ``with`` block.

    The lock belongs to the open file description, so closing another descriptor of the file does
    not end it. If the system cannot take such a lock, the block runs without it.
    """
    pid = os.getpid()
    _set_lock(fd, offset, is_held=True)
    try:
        yield
    finally:
        if pid == os.getpid():  # the child of a fork would end the lock of its parent
            _set_lock(fd, offset, is_held=False)


def _set_lock(fd: int, offset: int, *, is_held: bool) -> None:
    if sys.platform != "win32":
        kind = fcntl.F_RDLCK if is_held else fcntl.F_UNLCK
        with suppress(OSError):
            if sys.platform == "darwin":
                fcntl.fcntl(fd, _SET_ON_MACOS, struct.pack("qqihh", offset, 1, 0, kind, 0))
            else:
                fcntl.fcntl(fd, _SET_ON_LINUX, struct.pack("hhqqi4x", kind, 0, offset, 1, 0))
