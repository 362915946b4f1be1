"""Measures how much room the file system leaves the store, so that it can evict in time."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from .directory import IDENTITY_FILE

CHANGE_SHARE = 16  # a change of the free space by 1 / CHANGE_SHARE causes a new measurement
PAUSE_FACTOR = 20  # times the CPU time of a measurement, before the next
# The pause between the measurements that failed probes cause. Each one evicts, and another program
# may take all that is freed.
FULL_EVERY_S = 30.0

_SQLITE_LOG_SUFFIXES = "-wal", "-shm"  # the store cannot use their space for values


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
        self._next_forced_at = 0.0  # when `note_full` may next cause a measurement

    def poll(self) -> None:
        """Start a background measurement if the free space has changed by over 1 / CHANGE_SHARE.

        A measurement reads the whole directory, so it is rare while there is much space.
        """
        if self._thread is not None and self._thread.is_alive():
            return

        with suppress(OSError, RuntimeError):  # the disk is failing, or no thread can be started
            free_bytes = self._read_free_bytes()
            last_bytes = self._free_bytes
            if last_bytes is None or abs(free_bytes - last_bytes) > last_bytes // CHANGE_SHARE:
                self._thread = threading.Thread(target=self._measure, name="gauge", daemon=True)
                self._thread.start()

    def note_full(self, now: float) -> None:
        """Have the next `poll` measure, at most every FULL_EVERY_S, since a probe found no space.

        The free space alone can hide that the sum has fallen:

        1. The disk is full, so the tier evicts.
        2. Another program takes what was freed, before the next `poll`.
        3. The free space is zero, as before. The tier would stay out, and never evict again.
        """
        if now >= self._next_forced_at:
            self._next_forced_at = now + FULL_EVERY_S
            self._free_bytes = None

    def _measure(self) -> None:
        """Report how large the store could grow: its files' size plus the disk's free space.

        This reads the whole directory, so it runs in a thread of its own.
        """
        # If the store's identity file is missing, its disk is not mounted. The figures would then
        # describe another disk, so check for the file both before and after measuring.
        identity_path = os.path.join(self._directory, IDENTITY_FILE)
        was_mounted = os.path.exists(identity_path)

        with suppress(OSError):
            free_before = self._read_free_bytes()
            used_bytes = sum(self._file_sizes())
            free_after = self._read_free_bytes()
            if was_mounted and os.path.exists(identity_path):
                self._free_bytes = free_after
                # Files come and go meanwhile. Prefer the higher figure, because one that is too
                # low would cause evictions, which cannot be undone.
                self._report(used_bytes + max(free_before, free_after))

        # Limit the CPU time spent on measuring: no new measurement starts until this thread ends.
        cpu_time_used_s = time.thread_time()
        time.sleep(PAUSE_FACTOR * cpu_time_used_s)

    def _read_free_bytes(self) -> int:
        file_system = os.statvfs(self._directory)
        if not file_system.f_blocks:
            raise OSError("the file system does not report its size")
        return file_system.f_bavail * file_system.f_frsize

    def _file_sizes(self) -> Iterator[int]:
        """Yield the size of each of the store's files, except SQLite's logs."""
        with os.scandir(self._directory) as files:
            for file in files:
                if not file.name.endswith(_SQLITE_LOG_SUFFIXES):
                    with suppress(FileNotFoundError):
                        yield file.stat().st_size
