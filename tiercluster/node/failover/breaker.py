"""The circuit breaker of one tier: pure, on the caller's monotonic clock.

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

from tiercluster.node.common.failures import COUNTS, FailureKind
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


@dataclass(slots=True)
class _Bucket:
    """The counts of calls and failures in one time slice of the breaker's sliding window.

    Reads and writes are counted separately, indexed by ``is_write``.
    """

    start: float
    calls: list[int] = field(default_factory=lambda: [0, 0])
    failures: list[int] = field(default_factory=lambda: [0, 0])
    first_error_at: float = 0.0


class Breaker:
    """A circuit breaker that stops the use of a tier after too many failures.

    It opens on ``trip_failures`` failures if they are ``trip_rate`` of all calls in ``window_s``.
    It also opens if they come in a row, however far apart, because earlier successes say nothing
    about a tier that has just died.

    Reads and writes are also judged separately: successful writes say nothing about a disk that
    corrupts what is read from it, and successful reads say nothing about a full one.

    The window is counted in BUCKETS steps and may be up to one step shorter, never longer.
    """

    def __init__(self, settings: TierSettings) -> None:
        self._settings = settings
        self._step_s = settings.window_s / BUCKETS
        # The earlier steps of the sliding window, oldest first. `_bucket` is the current step,
        # which ends at `_edge`.
        self._past: deque[_Bucket] = deque()
        self._bucket = _Bucket(float("-inf"))
        self._edge = float("-inf")
        self._in_a_row = [0, 0]  # failures, indexed by is_write
        self._closed = True
        self._half_open_at = 0.0
        # Rises whenever the breaker opens or closes. An asynchronous operation notes it at its
        # start and passes it with its result, so that results from before a change are ignored.
        self.epoch = 0
        self._probes = 0
        # The id of the running probe, which expires at `_probe_until`; None if there is none.
        self._probe: int | None = None
        self._probe_until = 0.0
        self.last_trip: Trip | None = None  # kept after the breaker closes

    def __repr__(self) -> str:
        word = "closed" if self._closed else f"tripped, half-open at {self._half_open_at:.3f}"
        return f"<Breaker {word}, epoch {self.epoch}, last trip {self.last_trip}>"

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
        if now >= self._edge:
            self._begin_bucket(now)
        if epoch is None or epoch == self.epoch:
            self._bucket.calls[is_write] += 1
            self._in_a_row[is_write] = 0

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
        if kind not in COUNTS or not self._closed or (epoch is not None and epoch != self.epoch):
            return False
        if now >= self._edge:
            self._begin_bucket(now)
        self._count_failure(now, is_write)
        self._forget_before(now - self._settings.window_s)
        if not self._is_failing():
            return False
        self._open(now, kind)
        return True

    def _is_failing(self) -> bool:
        enough = self._settings.trip_failures
        rate = self._settings.trip_rate
        failures, calls = self._tally()
        shares = [*zip(failures, calls, strict=True), (sum(failures), sum(calls))]
        by_rate = any(failed >= max(enough, rate * total) for failed, total in shares)
        return by_rate or sum(self._in_a_row) >= enough

    def trip(self, now: float, kind: FailureKind) -> bool:
        """Open the breaker at once, because no operation can succeed, as when the worker is dead.

        Returns:
            False if it was open already.
        """
        if not self._closed:
            return False
        if now >= self._edge:
            self._begin_bucket(now)
        self._count_failure(now, is_write=True)  # read or write does not matter: it opens anyway
        self._open(now, kind)
        return True

    def reset(self, now: float) -> None:
        """Close the breaker, because the map has put the tier back into service.

        The result of a running probe is ignored.
        """
        self._closed = True
        self._begin_epoch()

    def is_probing(self, now: float) -> bool:
        """Return whether a test operation on the failed tier is running, and has not timed out."""
        return self._probe is not None and now < self._probe_until

    def try_probe(self, now: float) -> int | None:
        """Start a probe, and return its id for `probe_result`; None if none may start now."""
        if self._closed or now < self._half_open_at or self.is_probing(now):
            return None
        self._probes += 1
        self._probe = self._probes
        # An unanswered probe expires, so that it cannot block the next one for ever.
        self._probe_until = now + max(self._settings.cooldown_s, self._settings.deadline_s)
        return self._probe

    def probe_wait_s(self, now: float) -> float:
        """Seconds until the breaker is half-open; until then `try_probe` returns None."""
        return 0.0 if self._closed else max(0.0, self._half_open_at - now)

    def probe_result(self, probe_id: int, ok: bool, now: float) -> None:
        """Record the result of a probe; ignored unless ``probe_id`` is the last one issued."""
        if probe_id != self._probe:
            return
        self._probe = None
        if not ok:
            self._half_open_at = now + self._settings.cooldown_s

    def _open(self, now: float, kind: FailureKind) -> None:
        failures, calls = self._tally()
        first_error_at = next(b.first_error_at for b in self._window() if any(b.failures))
        self.last_trip = Trip(now, kind, sum(failures), sum(calls), first_error_at)
        self._closed = False
        self._half_open_at = now + self._settings.cooldown_s
        self._begin_epoch()

    def _begin_epoch(self) -> None:
        self.epoch += 1
        self._probe = None
        self._in_a_row = [0, 0]
        self._past.clear()
        self._bucket = _Bucket(float("-inf"))
        self._edge = float("-inf")

    def _begin_bucket(self, now: float) -> None:
        self._past.append(self._bucket)
        self._bucket = _Bucket(now)
        self._edge = now + self._step_s
        self._forget_before(now - self._settings.window_s)

    def _forget_before(self, oldest: float) -> None:
        # By start time: a bucket is dropped before its oldest call leaves the window.
        while self._past and self._past[0].start <= oldest:
            self._past.popleft()

    def _count_failure(self, now: float, is_write: bool) -> None:
        bucket = self._bucket
        if not any(bucket.failures):
            bucket.first_error_at = now
        bucket.calls[is_write] += 1
        bucket.failures[is_write] += 1
        self._in_a_row[is_write] += 1

    def _window(self) -> list[_Bucket]:
        return [*self._past, self._bucket]

    def _tally(self) -> tuple[list[int], list[int]]:
        """Return the failures and the calls in the window, each as [reads, writes]."""
        window = self._window()
        failures = [sum(b.failures[kind] for b in window) for kind in (False, True)]
        calls = [sum(b.calls[kind] for b in window) for kind in (False, True)]
        return failures, calls
