"""Measures how much room the file system leaves the store, so that it can evict in time."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from .directory import NAME

CHANGE_SHARE = 16  # a change of the free space by 1 / CHANGE_SHARE causes a new measurement
REST_FACTOR = 20  # times the CPU time of a measurement, before the next
# The pause between the measurements that failed probes cause. Each one evicts, and another program
# may take all that is freed.
FULL_EVERY_S = 30.0

_LOGS = "-wal", "-shm"  # SQLite's; the store does not count them, so they are no room for it


class SpaceGauge:
    """Measures the size of the store's files plus the file system's free space.

    The store's own writes do not change that sum, so it stays right until other programs write.

    Args:
        report: Called with the sum in bytes, from a thread.
    """

    def __init__(self, directory: str, report: Callable[[int], None]) -> None:
        self._directory = directory
        self._report = report
        self._thread: threading.Thread | None = None
        self._free_bytes: int | None = None  # at the last measurement
        self._full_due = 0.0  # when `note_full` may next cause a measurement

    def poll(self) -> None:
        """Start a background measurement if the free space has changed by over 1 / CHANGE_SHARE.

        A measurement reads the whole directory, so it is rare while there is much space.
        """
        if self._thread is not None and self._thread.is_alive():
            return
        with suppress(OSError, RuntimeError):  # the disk is sick, or the system has no more threads
            free_bytes = self._free()
            before = self._free_bytes
            if before is None or abs(free_bytes - before) > before // CHANGE_SHARE:
                self._thread = threading.Thread(target=self._measure, name="gauge", daemon=True)
                self._thread.start()

    def note_full(self, now: float) -> None:
        """Have the next `poll` measure, at most every FULL_EVERY_S, since a probe found no space.

        The free space alone can hide that the sum has fallen:

        1. The disk is full, so the tier evicts.
        2. Another program takes what was freed, before the next `poll`.
        3. The free space is zero, as before. The tier would stay out, and never evict again.
        """
        if now >= self._full_due:
            self._full_due = now + FULL_EVERY_S
            self._free_bytes = None

    def _measure(self) -> None:
        identity = os.path.join(self._directory, NAME)
        is_ours = os.path.exists(identity)
        with suppress(OSError):
            before = self._free()
            size_bytes = sum(self._sizes())
            after = self._free()
            # Without that file, this may be the bare mount point, on another disk.
            if is_ours and os.path.exists(identity):
                self._free_bytes = after
                # Files come and go meanwhile. Too low a figure would evict, and that is final.
                self._report(size_bytes + max(before, after))
        time.sleep(REST_FACTOR * time.thread_time())

    def _free(self) -> int:
        found = os.statvfs(self._directory)
        if not found.f_blocks:
            raise OSError("the file system does not tell its size")
        return found.f_bavail * found.f_frsize

    def _sizes(self) -> Iterator[int]:
        with os.scandir(self._directory) as files:
            for file in files:
                with suppress(FileNotFoundError):
                    yield 0 if file.name.endswith(_LOGS) else file.stat().st_size
