"""Tells a busy disk from a hung one, from the reports of the process that does the disk's I/O.

    WORKING --no sign of life for MAX_DISK_SILENCE_S--> SILENT --none for MAX_SILENCE_S--> HUNG
       ^--------------a sign of life------------'                          ^
       '--------------one operation has taken MAX_OPERATION_S--------------------'

Callers wait for a WORKING disk, however late it is, and go around a SILENT one. They also go around
an idle disk on which an operation is stuck. Only a HUNG disk is taken out of service. Going around
a disk early and failing it late follows CockroachDB's failover of its write-ahead log.

The answer to a command is not a sign of life, since it may come from the page cache.
"""

from __future__ import annotations

from tiercluster.node.common.cold_messages import MAX_DISK_SILENCE_S, ColdActivity
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.rates import RecentRate

from .disk_speed import SLOWEST_BYTES_PER_S, SLOWEST_OPERATIONS_PER_S

MAX_SILENCE_S = 5.0
MAX_OPERATION_S = 30.0
LAST_COPY_FACTOR = 4  # lengthens both of those for a disk that no other can stand in for

IDLE_BYTES_PER_S = 2**17  # a spinning disk moves more than this even in its smallest writes
WINDOW_S = 2.0  # over which the rates are averaged
SATURATED_SHARE = 0.75  # of the time, in which work waits for the disk


class DiskActivity:
    """What a node knows of its disk's recent work. Times are monotonic seconds.

    Attributes:
        heard_at: The last sign of life, or when the disk was given work after a time without any.
    """

    def __init__(self, view: MapView) -> None:
        self._view = view
        self.heard_at = 0.0
        self._last_busy_at = 0.0  # the last report that showed more than IDLE_BYTES_PER_S
        self._reported_longest_s = 0.0  # the age of the oldest operation in the last report

        self._read_rate = RecentRate(WINDOW_S)
        self._byte_rate = RecentRate(WINDOW_S)
        self._waiting_share = RecentRate(WINDOW_S)

    def note_report(self, report: ColdActivity, now: float) -> None:
        """Record a report of the disk's recent work, which is also a sign of life."""
        self.heard_at = now
        self._reported_longest_s = report.longest_s
        if report.moved_bytes > IDLE_BYTES_PER_S * report.took_s:
            self._last_busy_at = now

        waited_s = report.took_s if report.is_awaited else 0.0
        self._read_rate.add(report.reads, now)
        self._byte_rate.add(report.moved_bytes, now)
        self._waiting_share.add(waited_s, now)

    def note_first_command(self, now: float) -> None:
        """Start anew, because the disk is given work after a time without any."""
        self.heard_at = now
        self.forget()

    def extend_timeouts(self, seconds: float) -> None:
        """Do not count as silence a time in which this process did not run."""
        self.heard_at += seconds

    def forget(self) -> None:
        """Discard the last report, because the operations that it speaks of are over."""
        self._reported_longest_s = 0.0

    @property
    def has_last_copies(self) -> bool:
        """Whether this disk may have values that no other working disk has."""
        return self._view.map.relies_on_disk(self._view.node)

    @property
    def _timeout_factor(self) -> int:
        return LAST_COPY_FACTOR if self.has_last_copies else 1

    @property
    def longest_s(self) -> float:
        """How long one operation may take while the disk shows signs of life."""
        return MAX_OPERATION_S * self._timeout_factor

    def detect_hang(self, silent_s: float, oldest_s: float) -> Failure | None:
        """Return why the disk counts as hung, or None if it does not.

        Args:
            silent_s: For how long commands have waited without a sign of life.
            oldest_s: The age of the oldest command that should take only a few operations.
        """
        oldest_s = max(oldest_s, self._reported_longest_s)
        if silent_s < MAX_SILENCE_S and oldest_s < MAX_OPERATION_S:
            return None

        # A disk with the only copies of some values gets longer limits. Finding out whether it has
        # such copies is slow, so that is done only after one of the usual limits is reached.
        timeout_factor = self._timeout_factor

        if silent_s >= MAX_SILENCE_S * timeout_factor:
            detail = f"the disk has completed nothing for {silent_s:.0f} s"
            return Failure(FailureKind.TIMEOUT, detail)

        if oldest_s >= MAX_OPERATION_S * timeout_factor:
            detail = f"an operation on the disk has not ended after {oldest_s:.0f} s"
            return Failure(FailureKind.TIMEOUT, detail)
        return None

    def is_loaded(self, now: float) -> bool:
        """Return whether the disk does so much work, for any program, that delays are expected."""
        # Each load is a fraction of what the slowest acceptable disk can do.
        operation_load = self._read_rate.at(now) / SLOWEST_OPERATIONS_PER_S
        transfer_load = self._byte_rate.at(now) / SLOWEST_BYTES_PER_S
        return operation_load + transfer_load >= 1

    def is_idle(self, now: float) -> bool:
        """Return whether the disk has lately done so little that no queue can explain a delay."""
        return now >= self._last_busy_at + MAX_DISK_SILENCE_S

    def stuck_s(self, oldest_s: float, now: float) -> float:
        """Return for how long an operation has waited for an idle disk, as on a frozen filesystem.

        ``oldest_s`` is the age of the oldest read or write of blocks.
        """
        oldest_s = max(oldest_s, self._reported_longest_s)
        return oldest_s if oldest_s >= MAX_DISK_SILENCE_S and self.is_idle(now) else 0.0

    def _is_saturated(self, now: float) -> bool:
        """Return whether the disk is heavily loaded, and work waits for it most of the time."""
        return self.is_loaded(now) and self._waiting_share.at(now) >= SATURATED_SHARE

    def queue_s(self, size_bytes: int, now: float) -> float:
        """Return how long a saturated disk takes for so many bytes; 0 for any other disk."""
        if not self._is_saturated(now):
            return 0.0
        bytes_per_s = max(self._byte_rate.at(now), 1.0)
        return size_bytes / bytes_per_s

    def counters(self, now: float) -> tuple[tuple[str, int], ...]:
        return (
            ("disk_saturated", int(self._is_saturated(now))),
            ("disk_bytes_per_second", round(self._byte_rate.at(now))),
        )
