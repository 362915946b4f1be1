"""Paces large reads and writes, so that the disk's own queue stays short.

The kernel would take all of it at once, and a small read or a sync would wait behind it for
seconds. So written data is flushed one range at a time (`Flusher`), and only a few large reads are
at the disk together (`FairSemaphore`). ScyllaDB's I/O scheduler keeps its queue for the same
reason.

Disk errors are raised as OSError.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

from tiercluster.platforms.files import sync_file, write_back

UNSYNCED_LIMIT = 32 * 2**20  # writes block while more bytes than this wait to be flushed
MAX_READS = 3  # of pieces, at the disk together: one at work, and the next ones ready


class Damaged(Exception):
    """Data on the disk is corrupt."""


@dataclass(frozen=True, slots=True, eq=False)
class DiskOperation:
    """One piece of I/O that a thread is carrying out.

    Attributes:
        thread_id: The thread's native id.
        is_bulk: It is a single read, write or flush of bulk data, and not a whole command.
    """

    thread_id: int
    is_bulk: bool


class Operations:
    """The I/O that the threads of the cold process have under way. Any thread may use it."""

    def __init__(self) -> None:
        self._under_way: set[DiskOperation] = set()
        self._has_begun = threading.Event()

    @contextmanager
    def running(self, *, is_bulk: bool = False) -> Iterator[None]:
        """List the calling thread's I/O for as long as the block runs."""
        operation = DiskOperation(threading.get_native_id(), is_bulk)
        self._under_way.add(operation)
        if not self._has_begun.is_set():
            self._has_begun.set()
        try:
            yield
        finally:
            self._under_way.remove(operation)

    def under_way(self) -> set[DiskOperation]:
        return self._under_way.copy()

    def wait_for_any(self, timeout_s: float | None = None) -> bool:
        """Wait until an operation is under way, or return False after the timeout.

        Only one thread may wait.
        """
        self._has_begun.clear()
        return bool(self._under_way) or self._has_begun.wait(timeout_s)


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

    def __init__(self, operations: Operations | None = None) -> None:
        self.flushes = 0
        self._operations = operations or Operations()
        self._thread = ThreadPoolExecutor(1, "flusher")
        self._changed = threading.Condition()
        self._waiting: deque[_Extent] = deque()
        self._queued_bytes = 0  # in total, including those that are already flushed
        self._flushed_bytes = 0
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
        """Queue a newly written range of a file, for a background thread to flush to the disk.

        To keep a writer from running ahead of the disk, this blocks until at most UNSYNCED_LIMIT
        bytes are left to flush. ``is_last`` says that the file is complete, and must be synced.
        """
        with self._changed:
            # Duplicate the descriptor, because the caller may close its own before the flush.
            # The thread would then report a false disk error, or flush an unrelated file.
            self._waiting.append(_Extent(os.dup(fd), start, size, is_last))
            self._queued_bytes += size
            if not self._is_running:
                self._thread.submit(self._run)
                self._is_running = True

            # Both counters are running totals since the start.
            must_be_flushed_bytes = self._queued_bytes - UNSYNCED_LIMIT
            self._changed.wait_for(lambda: self._flushed_bytes >= must_be_flushed_bytes)

    def finish(self) -> None:
        """Wait until everything is on disk."""
        self.wait()
        self.check()

    def wait(self) -> None:
        """Wait until all queued flushes have ended and their files are closed. Ignore errors."""
        with self._changed:
            self._changed.wait_for(lambda: not self._is_running)

    def _run(self) -> None:
        """Flush the queued ranges of files (extents) to the disk, until the queue is empty."""
        while True:
            with self._changed:
                if not self._waiting:
                    self._is_running = False
                    self._changed.notify_all()
                    return
                extent = self._waiting.popleft()

            with self._operations.running(is_bulk=True):  # lets other threads see this I/O
                error = _flush(extent)

            with self._changed:
                if self._error is None:  # keep the first error
                    self._error = error
                self._flushed_bytes += extent.size
                self.flushes += 1
                self._changed.notify_all()  # Writers may be waiting for the queue to shrink.


class FairSemaphore:
    """A semaphore for MAX_READS holders that serves its waiters in order, as Python's does not.

    Attributes:
        ended: Counts the holders that have released the semaphore.
    """

    def __init__(self) -> None:
        self.ended = 0
        self._lock = threading.Lock()
        self._queue: list[threading.Event] = []  # the holders first

    @property
    def is_full(self) -> bool:
        return len(self._queue) >= MAX_READS

    @contextmanager
    def wait_in_line(self) -> Iterator[threading.Event]:
        """Join the semaphore's queue, and yield an event that is set when it is the caller's turn.

        Leaving the ``with`` block gives up the turn, or the place in the queue.
        """
        has_turn = threading.Event()
        with self._lock:
            self._queue.append(has_turn)
            self._wake_first_waiters()
        try:
            yield has_turn
        finally:
            with self._lock:
                if has_turn.is_set():
                    self.ended += 1  # Other threads watch this count, to see that the queue moves.
                self._queue.remove(has_turn)
                self._wake_first_waiters()

    def _wake_first_waiters(self) -> None:
        for admitted in self._queue[:MAX_READS]:
            admitted.set()


def _flush(extent: _Extent) -> OSError | None:
    """Flush a range of a file to the disk and close its descriptor; return the error, if any."""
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
