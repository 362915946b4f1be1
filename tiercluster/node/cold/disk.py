"""Flushes the cold store's written data to disk in a background thread.

Disk errors are raised as OSError.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from tiercluster.platforms.files import sync_file, write_back

UNSYNCED_LIMIT = 32 * 2**20  # writes block while more bytes than this wait to be flushed


class Damaged(Exception):
    """Data on the disk is corrupt."""


@dataclass(frozen=True, slots=True)
class _Extent:
    """A newly written range of a file. Flushing the last one also syncs the file's metadata."""

    fd: int
    start: int
    size: int
    is_last: bool


class Flusher:
    """Flushes appended data to disk in a thread, so that closing the store is quick.

    `check` and `finish` raise the OSError of an earlier flush that failed.

    Attributes:
        flushes: Counts the flushes that have ended.
    """

    def __init__(self) -> None:
        self.flushes = 0
        self._thread = ThreadPoolExecutor(1, "flusher")
        self._changed = threading.Condition()
        self._waiting: deque[_Extent] = deque()
        self._unsynced = 0
        self._error: OSError | None = None
        self._is_running = False

    @property
    def is_idle(self) -> bool:
        return not self._is_running

    def check(self) -> None:
        """Raise the OSError of a background flush that has failed since the last check, if any."""
        with self._changed:
            error, self._error = self._error, None
        if error is not None:
            raise error

    def add(self, fd: int, start: int, size: int, *, is_last: bool) -> None:
        """Queue this range of a file for flushing; blocks while too much is unsynced."""
        with self._changed:
            # The thread gets a descriptor of its own. If it shared the caller's:
            # 1. The log queues a range of a segment.
            # 2. It evicts that segment, or has too many files open, and closes the descriptor.
            # 3. The thread flushes a closed descriptor and reports a disk error where there is
            #    none; or the number is in use again, and it flushes another file.
            self._waiting.append(_Extent(os.dup(fd), start, size, is_last))
            self._unsynced += size
            if not self._is_running:
                self._thread.submit(self._run)
                self._is_running = True
            self._changed.wait_for(lambda: self._unsynced <= UNSYNCED_LIMIT)

    def finish(self) -> None:
        """Wait until everything is on disk."""
        self.wait()
        self.check()

    def wait(self) -> None:
        """Wait until all queued flushes have ended and their files are closed. Ignore errors."""
        with self._changed:
            self._changed.wait_for(lambda: not self._is_running)

    def _run(self) -> None:
        """Flush until the queue is empty."""
        while (extent := self._next()) is not None:
            error = _flush(extent)
            with self._changed:
                self._error = self._error or error
                self._unsynced -= extent.size
                self.flushes += 1
                self._changed.notify_all()

    def _next(self) -> _Extent | None:
        with self._changed:
            if self._waiting:
                return self._waiting.popleft()
            self._is_running = False
            self._changed.notify_all()
            return None


def _flush(extent: _Extent) -> OSError | None:
    try:
        if extent.is_last:
            sync_file(extent.fd)
        else:
            write_back(extent.fd, extent.start, extent.size)
    except OSError as error:
        return error
    finally:
        os.close(extent.fd)
    return None
