"""Times the disk: how long it keeps the real work waiting, and how it does in a speed test.

A speed test does not count as real work. `failover/disk_speed.py` explains what the node makes of
these figures.
"""

from __future__ import annotations

import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from functools import cache
from typing import NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.common.files import write_all
from tiercluster.node.common.cold_messages import ColdDelayed, DiskTiming
from tiercluster.node.store.tiers.injected_faults import Faults
from tiercluster.platforms.disks import disk_traffic
from tiercluster.platforms.files import drop_cached, stop_readahead, sync_file, write_back
from tiercluster.platforms.proc import is_thread_runnable

from .disk import Operations

SAMPLE_S = 0.025  # an operation that is quicker than this never counts as waiting
PERIOD_S = 1.0  # covered by one report

# The sizes of a speed test's steps. The first write is small, because a large one would keep a
# crawling disk silent for so long that it counted as hung.
KiB = 2**10
TEST_WRITES = (128 * KiB, 384 * KiB, 512 * KiB)
TEST_READS = (256 * KiB,) * 4


class Effort(NamedTuple):
    """How often a speed test repeats its writing and its reading, and for how long at most."""

    rounds: int
    limit_s: float


BRIEF = Effort(rounds=1, limit_s=1.0)
SUSTAINED = Effort(rounds=32, limit_s=2.0)


class DelayReporter:
    """Sends a `ColdDelayed` after each PERIOD_S in which the disk has kept some operation waiting.

    It samples the operations instead of timing them. The time of an operation includes its
    computing, and any time in which the process got no CPU, so an overloaded host would seem to
    have a slow disk. A sample counts only if an operation has lasted since the previous sample,
    and its thread is blocked.

    Args:
        send: Takes the reports. It is called from the reporter's own thread.
    """

    def __init__(
        self, directory: str, operations: Operations, send: Callable[[ColdDelayed], None]
    ) -> None:
        self._directory = directory
        self._operations = operations
        self._send = send
        threading.Thread(target=self._run, name="delays", daemon=True).start()

    def _run(self) -> None:
        """Sample the disk whenever it has work, and report each period in which work waited."""
        while True:
            self._operations.wait_for_any()
            traffic_before = disk_traffic(self._directory)
            waited_s = self._sample_one_period()
            if waited_s > 0:
                traffic = disk_traffic(self._directory).since(traffic_before)
                timing = DiskTiming(waited_s, traffic.operations, traffic.moved_bytes)
                self._send(ColdDelayed(timing))

    def _sample_one_period(self) -> float:
        """Return for how much of the next PERIOD_S this process was waiting for the disk.

        The period is sampled in short intervals. An interval counts as waiting if some disk
        operation has lasted through all of it.
        """
        ends_at = monotonic() + PERIOD_S
        waited_s = 0.0
        while monotonic() < ends_at and self._operations.wait_for_any(ends_at - monotonic()):
            operations_before = self._operations.under_way()
            time.sleep(SAMPLE_S)
            lasting_operations = operations_before & self._operations.under_way()

            # A thread that is runnable is computing or waiting for a CPU, not for the disk.
            if any(not is_thread_runnable(operation.thread_id) for operation in lasting_operations):
                waited_s += SAMPLE_S
        return waited_s


def run_speed_test(
    directory: str, faults: Faults, effort: Effort = BRIEF
) -> tuple[DiskTiming, DiskTiming]:
    """Write and sync 1 MiB, as for a large value, and read it back.

    Further rounds use the same 1 MiB of the file, so that the test never needs more space.

    Returns:
        The timing of the writing, and that of the reading.

    Raises:
        OSError: The disk has failed, or is full.
    """
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        writes = _write_in_steps(file.fileno(), effort.rounds, faults)
        writing = _time_steps(directory, writes, effort.limit_s)
        reads = _read_in_steps(file.fileno(), effort.rounds, faults)
        reading = _time_steps(directory, reads, effort.limit_s)
    return writing, reading


def _time_steps(directory: str, steps: Iterator[int], limit_s: float) -> DiskTiming:
    """Run the steps of a speed test, and measure their time and the disk's traffic.

    Each step does some I/O, and yields how many bytes it has moved. The test ends after
    ``limit_s``.
    """
    traffic_before = disk_traffic(directory)
    started_at = monotonic()
    moved_bytes = 0
    for step_bytes in steps:
        moved_bytes += step_bytes
        if monotonic() - started_at > limit_s:
            break

    took_s = monotonic() - started_at
    traffic = disk_traffic(directory).since(traffic_before)
    # Some file systems, such as tmpfs and NFS, do not count their traffic.
    return DiskTiming(took_s, traffic.operations, max(traffic.moved_bytes, moved_bytes))


def _write_in_steps(fd: int, rounds: int, faults: Faults) -> Iterator[int]:
    """Write and sync the speed test's file ``rounds`` times, yielding the bytes of each write."""
    for _ in range(rounds):
        offset = 0
        for size_bytes in TEST_WRITES:
            faults.before_io(writes=True)
            write_all(fd, _noise()[:size_bytes], offset)
            write_back(fd, offset, size_bytes)
            offset += size_bytes
            yield size_bytes
        sync_file(fd)


def _read_in_steps(fd: int, rounds: int, faults: Faults) -> Iterator[int]:
    """Read the speed test's file ``rounds`` times from the disk, yielding each read's size."""
    stop_readahead(fd)
    for _ in range(rounds):
        drop_cached(fd)
        offset = 0
        for size_bytes in TEST_READS:
            faults.before_io(writes=False)
            yield len(os.pread(fd, size_bytes, offset))
            offset += size_bytes


@cache
def _noise() -> memoryview:
    """Return bytes that no file system can compress."""
    return memoryview(os.urandom(max(TEST_WRITES)))
