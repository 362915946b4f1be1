"""Locks on whole files, as of flock(2): they end with the last copy of their descriptor."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial

if sys.platform == "win32":
    from . import windows as fcntl
else:
    import fcntl

SHARED = fcntl.LOCK_SH
EXCLUSIVE = fcntl.LOCK_EX


def take(fd: int, mode: int) -> None:
    """Take the lock without waiting. Raise BlockingIOError if another holder prevents that."""
    fcntl.flock(fd, mode | fcntl.LOCK_NB)


def try_exclusive(fd: int) -> bool:
    """Take the exclusive lock without waiting, and return whether that succeeded."""
    try:
        take(fd, EXCLUSIVE)
    except BlockingIOError:
        return False
    return True


def release(fd: int) -> None:
    """End the lock, also for the children that have inherited it."""
    fcntl.flock(fd, fcntl.LOCK_UN)


def releaser(fd: int) -> Callable[[], None]:
    """Return a function like `release`. On POSIX it runs no Python code, which Ctrl-C could end."""
    return partial(fcntl.flock, fd, fcntl.LOCK_UN)
