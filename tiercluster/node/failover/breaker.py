"""The circuit breaker that stops the use of one storage tier after too many failures.

It counts calls and failures in a sliding window of time buckets. The tier is in use while
the breaker is closed.

    CLOSED --k failures at the failure rate, within the window: of its reads, writes or both--> OPEN
    CLOSED --k failures in a row, adding the streaks of reads and writes--> OPEN
    OPEN --cooldown over--> HALF_OPEN
    HALF_OPEN --the one probe succeeded--> HALF_OPEN, the next probe may go
    HALF_OPEN --the one probe failed--> OPEN
    HALF_OPEN --the probe was never answered for a cooldown--> HALF_OPEN, another probe may go
    any --reset (the map brought the tier back)--> CLOSED
    any --trip (its worker died)--> OPEN

Unless it is CLOSED, only probes may use the tier, one at a time. Probes do not close it: after
enough successes (`failover/tier_failover.py`) the map brings the tier back. While it is CLOSED, any
number of probes may run. Each trip and each close begins a new ``epoch``; results of operations
that began in another epoch are ignored.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum
from math import inf
from typing import NamedTuple

from tiercluster.node.common.failures import COUNTED_KINDS, FailureKind
from tiercluster.node.settings import TierSettings

BUCKETS = 10  # steps in a window


class BreakerState(StrEnum):
    """Whether a tier may be used (CLOSED), not at all (OPEN), or by probes only (HALF_OPEN)."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half_open"


@dataclass(frozen=True, slots=True)
class Trip:
    """The evidence on which a breaker opened.

    Attributes:
        at: When it opened, in monotonic seconds.
        kind: The kind of the last failure.
        failures: The failed operations in the sliding window at that time.
        calls: All operations in that window.
        first_error_at: The time of the window's first failure.
    """

    at: float
    kind: FailureKind
    failures: int
    calls: int
    first_error_at: float


class _Counts(NamedTuple):
    """How many operations there were, and how many of them failed."""

    calls: int
    failures: int


@dataclass(slots=True)
class _Bucket:
    """The counts of calls and failures in one time slice of the breaker's sliding window.

    The lists are [reads, writes]. They are indexed by ``is_write``, which is fast enough to be done
    for every request.
    """

    start: float
    calls: list[int] = field(default_factory=lambda: [0, 0])
    failures: list[int] = field(default_factory=lambda: [0, 0])
    first_error_at: float | None = None


class Breaker:
    """A circuit breaker that stops the use of a tier after too many failures.

    It opens on ``trip_failures`` failures if they are ``trip_rate`` of all calls in ``window_s``.
    It also opens if they come in a row, however far apart, because earlier successes say nothing
    about a tier that has just died.

    Reads and writes are also counted separately: successful writes say nothing about a disk that
    corrupts what is read from it, and successful reads say nothing about a full one.

    The window is counted in BUCKETS steps and may be up to one step shorter, never longer.
    """

    def __init__(self, settings: TierSettings) -> None:
        self._settings = settings
        self._closed = True
        self._half_open_at = 0.0
        self.last_trip: Trip | None = None  # kept after the breaker closes

        # The epoch rises whenever the breaker opens or closes. An operation notes the epoch at its
        # start, so that its result can be ignored if the breaker has changed meanwhile.
        self.epoch = 0

        # The sliding window consists of the past buckets, oldest first, and the current bucket.
        self._bucket_length_s = settings.window_s / BUCKETS
        self._past_buckets: deque[_Bucket] = deque()
        self._bucket = _Bucket(start=-inf)
        self._bucket_ends_at = -inf
        self._consecutive_failures = [0, 0]  # of reads, and of writes

        # While the breaker is open, only a test operation (a probe) may use the tier.
        self._last_probe_id = 0
        self._running_probe_id: int | None = None
        self._probe_expires_at = 0.0

    def __repr__(self) -> str:
        state = "closed" if self._closed else f"tripped, half-open at {self._half_open_at:.3f}"
        return f"<Breaker {state}, epoch {self.epoch}, last trip {self.last_trip}>"

    def allows(self, now: float) -> bool:
        """Whether work other than a probe may use the tier."""
        return self._closed

    def state(self, now: float) -> BreakerState:
        if self._closed:
            return BreakerState.CLOSED
        return BreakerState.HALF_OPEN if now >= self._half_open_at else BreakerState.OPEN

    def record_success(
        self, now: float, epoch: int | None = None, *, is_write: bool = False
    ) -> None:
        """Count an operation that the tier answered: a hit, a miss or a completed write."""
        # Hot path: this runs for every request, so `is_write` serves directly as a list index.
        if now >= self._bucket_ends_at:
            self._begin_bucket(now)

        if epoch is None or epoch == self.epoch:
            self._bucket.calls[is_write] += 1
            self._consecutive_failures[is_write] = 0

    def record_failure(
        self, now: float, kind: FailureKind, epoch: int | None = None, *, is_write: bool = False
    ) -> bool:
        """Count a failed operation. Overload is not counted, not even as a call.

        Args:
            now: Monotonic seconds.
            kind: The kind of failure.
            epoch: The breaker's `epoch` when the operation began; None for a synchronous one.
            is_write: Whether the operation was a write.

        Returns:
            Whether this failure has opened the breaker.
        """
        is_from_earlier_epoch = epoch is not None and epoch != self.epoch
        if kind not in COUNTED_KINDS or is_from_earlier_epoch or not self._closed:
            return False

        self._count_failure(now, is_write)
        self._drop_old_buckets(now)
        if not self._has_too_many_failures():
            return False

        self._open(now, kind)
        return True

    def _has_too_many_failures(self) -> bool:
        """Return whether the recent failures are enough to open the breaker."""
        min_failures = self._settings.trip_failures
        if sum(self._consecutive_failures) >= min_failures:
            return True

        # Reads and writes are checked separately as well as together, so that successes of one kind
        # cannot hide failures of the other.
        reads = self._count_in_window(is_write=False)
        writes = self._count_in_window(is_write=True)
        total = _Counts(calls=reads.calls + writes.calls, failures=reads.failures + writes.failures)
        return any(
            counts.failures >= max(min_failures, self._settings.trip_rate * counts.calls)
            for counts in (reads, writes, total)
        )

    def trip(self, now: float, kind: FailureKind) -> bool:
        """Open the breaker at once, because no operation can succeed, as when the worker is dead.

        Returns:
            False if it was open already.
        """
        if not self._closed:
            return False

        # Whether this counts as a read or a write does not matter, as the breaker opens anyway.
        self._count_failure(now, is_write=True)
        self._open(now, kind)
        return True

    def reset(self, now: float) -> None:
        """Close the breaker, because the map has put the tier back into service.

        The result of a running probe is ignored.
        """
        self._closed = True
        self._begin_epoch()

    def is_probing(self, now: float) -> bool:
        """Return whether a probe is running, and has not timed out."""
        return self._running_probe_id is not None and now < self._probe_expires_at

    def try_probe(self, now: float) -> int | None:
        """Start a probe, and return its id for `probe_result`; None if none may start now."""
        is_half_open = not self._closed and now >= self._half_open_at
        if not is_half_open or self.is_probing(now):
            return None

        self._last_probe_id += 1
        self._running_probe_id = self._last_probe_id
        # An unanswered probe expires, so that it cannot block the next one forever.
        self._probe_expires_at = now + max(self._settings.cooldown_s, self._settings.deadline_s)
        return self._running_probe_id

    def probe_wait_s(self, now: float) -> float:
        """Seconds until the breaker is half-open; until then `try_probe` returns None."""
        return 0.0 if self._closed else max(0.0, self._half_open_at - now)

    def probe_result(self, probe_id: int, ok: bool, now: float) -> None:
        """Record the result of a probe; ignored unless ``probe_id`` is the last one issued."""
        if probe_id != self._running_probe_id:
            return
        self._running_probe_id = None
        if not ok:
            self._half_open_at = now + self._settings.cooldown_s

    def _open(self, now: float, kind: FailureKind) -> None:
        """Open the breaker, and keep the window's counts as evidence in `last_trip`."""
        buckets = self._buckets_in_window()
        error_times = [
            bucket.first_error_at for bucket in buckets if bucket.first_error_at is not None
        ]
        self.last_trip = Trip(
            at=now,
            kind=kind,
            failures=sum(sum(bucket.failures) for bucket in buckets),
            calls=sum(sum(bucket.calls) for bucket in buckets),
            first_error_at=error_times[0],
        )

        self._closed = False
        self._half_open_at = now + self._settings.cooldown_s
        self._begin_epoch()

    def _begin_epoch(self) -> None:
        """Forget all counts, and ignore the results of operations that are still running."""
        self.epoch += 1
        self._running_probe_id = None
        self._consecutive_failures = [0, 0]
        self._past_buckets.clear()
        self._bucket = _Bucket(start=-inf)
        self._bucket_ends_at = -inf

    def _begin_bucket(self, now: float) -> None:
        """Advance the sliding window by starting a new bucket."""
        self._past_buckets.append(self._bucket)
        self._bucket = _Bucket(start=now)
        self._bucket_ends_at = now + self._bucket_length_s
        self._drop_old_buckets(now)

    def _drop_old_buckets(self, now: float) -> None:
        """Drop each bucket as soon as its beginning is outside the sliding window."""
        window_start = now - self._settings.window_s
        while self._past_buckets and self._past_buckets[0].start <= window_start:
            self._past_buckets.popleft()

    def _count_failure(self, now: float, is_write: bool) -> None:
        """Add a failed read or write to the current bucket of the sliding window."""
        if now >= self._bucket_ends_at:
            self._begin_bucket(now)

        bucket = self._bucket
        if bucket.first_error_at is None:
            bucket.first_error_at = now

        # The counters are lists of [reads, writes].
        index = 1 if is_write else 0
        bucket.calls[index] += 1
        bucket.failures[index] += 1
        self._consecutive_failures[index] += 1

    def _buckets_in_window(self) -> list[_Bucket]:
        return [*self._past_buckets, self._bucket]

    def _count_in_window(self, *, is_write: bool) -> _Counts:
        """Return the counts of either the writes or the reads in the sliding window."""
        index = 1 if is_write else 0
        buckets = self._buckets_in_window()
        return _Counts(
            calls=sum(bucket.calls[index] for bucket in buckets),
            failures=sum(bucket.failures[index] for bucket in buckets),
        )
