"""Makes a tier's reads and writes fail or stall on purpose, for the `fault inject` command.

A `FaultPlan` is carried out by `Faults` in the cold process, and by `MemoryFaults` in hot and warm.
"""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Callable
from dataclasses import dataclass

from tiercluster.common.clock import monotonic
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Job

FAULT_KINDS = ("eio", "enospc", "slow", "corrupt", "hang")
MAX_FAULT_MS = 10_000.0  # per I/O
MAX_FAULT_FOR_MS = 300_000.0  # a longer fault has probably been forgotten

_FAILS_AS = {
    "eio": FailureKind.IO_ERROR,
    "enospc": FailureKind.NO_SPACE,
    "slow": FailureKind.TIMEOUT,
    "corrupt": FailureKind.CORRUPT,
    "hang": FailureKind.TIMEOUT,
}


@dataclass(frozen=True, slots=True)
class FaultPlan:
    """The description of one fault to inject.

    Attributes:
        kind: One of FAULT_KINDS.
        ms: The delay, for slow. An operation that hangs does so until the fault ends.
        rate: The share of operations that are affected, from 0 to 1.
        for_ms: How long the fault lasts; 0 means until it is cleared.

    Raises:
        ValueError: A field is out of range.
    """

    kind: str
    ms: float = 0.0
    rate: float = 1.0
    for_ms: float = 0.0

    def __post_init__(self) -> None:
        """Check that all fields are in range."""
        if self.kind not in FAULT_KINDS:
            raise ValueError(f"unknown fault {self.kind!r}: use one of {', '.join(FAULT_KINDS)}")
        if not 0 <= self.ms <= MAX_FAULT_MS:
            raise ValueError(f"the delay of an injected fault must be 0 to {MAX_FAULT_MS:g} ms")
        if not 0 <= self.rate <= 1:
            raise ValueError(
                "the rate of an injected fault (the fraction of operations affected) must be 0 to 1"
            )
        if not 0 <= self.for_ms <= MAX_FAULT_FOR_MS:
            raise ValueError(
                f"the duration of an injected fault must be 0 to {MAX_FAULT_FOR_MS / 1000:g} s"
            )

    def ends_at(self, now: float) -> float:
        """Return when the fault ends if it begins ``now``; inf if it lasts until it is cleared."""
        return now + self.for_ms / 1000 if self.for_ms else math.inf

    def hits(self, count: int) -> bool:
        """Return whether the fault affects the operation with this number, counted from 0.

        The affected operations are evenly spread, and always the same.
        """
        return int((count + 1) * self.rate) > int(count * self.rate)

    @property
    def delay_s(self) -> float:
        """The seconds by which the fault delays each operation that it affects."""
        if self.kind == "hang":
            return math.inf
        return self.ms / 1000 if self.kind == "slow" else 0.0

    @property
    def stall_s(self) -> float:
        """The seconds for which the fault delays the disk's signs of life."""
        return self.delay_s if self.rate == 1 or self.kind == "hang" else 0.0


class Faults:
    """The hook that a store calls before each I/O. ``sleep`` (seconds) delays an operation."""

    def __init__(
        self, sleep: Callable[[float], None], clock: Callable[[], float] = monotonic
    ) -> None:
        self._sleep = sleep
        self._clock = clock
        self._plan: FaultPlan | None = None
        self._ends_at = math.inf
        self._operation_count = 0
        self._is_operation_affected = False

    @property
    def plan(self) -> FaultPlan | None:
        """The plan in force; None once its time is over."""
        if self._plan is not None and self._clock() >= self._ends_at:
            self.use(None)
        return self._plan

    @property
    def stall_s(self) -> float:
        """The `FaultPlan.stall_s` of the plan in force. Any thread may ask for it."""
        plan = self._plan
        return plan.stall_s if plan is not None and self._clock() < self._ends_at else 0.0

    def use(self, plan: FaultPlan | None) -> None:
        """Use this plan from now on; None: no faults."""
        self._plan = plan
        self._ends_at = plan.ends_at(self._clock()) if plan is not None else math.inf
        self._operation_count = 0
        self._is_operation_affected = False

    def follow(self, other: Faults) -> None:
        """Inject the same fault as another injector does, ending at the same time."""
        self.use(other.plan)
        self._ends_at = other._ends_at

    def before_io(self, *, writes: bool) -> None:
        """Apply the injected fault to the next I/O: raise OSError, sleep, or do nothing."""
        plan = self.plan
        if plan is None:
            return

        self._is_operation_affected = plan.hits(self._operation_count)
        self._operation_count += 1
        if not self._is_operation_affected:
            return

        if plan.kind == "eio":
            raise OSError(errno.EIO, os.strerror(errno.EIO) + " (injected)")
        if plan.kind == "enospc" and writes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC) + " (injected)")
        if plan.delay_s:
            self._sleep(plan.delay_s)

    def after_read(self, value: bytes | memoryview) -> bytes | memoryview:
        """Return the bytes that were read, with one byte flipped if a corruption is injected."""
        if self._plan is None or self._plan.kind != "corrupt" or not self._is_operation_affected:
            return value
        if not value:
            return b"\0"
        flipped_byte = value[0] ^ 0xFF
        return bytes((flipped_byte,)) + value[1:]


class MemoryFaults(Job):
    """Decides which operations on a memory tier fail under an injected fault.

    A memory tier must not hold up the shard, so nothing sleeps. An operation whose delay would
    exceed the tier's deadline fails with a timeout, and a shorter delay is ignored.
    """

    __slots__ = ("_operation_count", "_deadline_s", "_ends_at", "_plan", "is_on")

    def __init__(self, deadline_s: float) -> None:
        self._deadline_s = deadline_s
        self.use(None, 0.0)

    def use(self, plan: FaultPlan | None, now: float) -> None:
        """Use this plan from now on; None: no faults."""
        self._plan = plan
        self._ends_at = plan.ends_at(now) if plan is not None else math.inf
        self._operation_count = 0
        self.is_on = plan is not None and not self._is_harmless(plan)

    def tick(self, now: float) -> None:
        """End the faults whose time is over."""
        if now >= self._ends_at:
            self.use(None, now)

    def _is_harmless(self, plan: FaultPlan) -> bool:
        """Return whether the fault is only a delay that is shorter than the tier's deadline."""
        return plan.kind == "slow" and plan.delay_s < self._deadline_s

    def on_read(self) -> Failure | None:
        """Return the injected failure for the next read, or None if the read succeeds."""
        return self._next_failure(ignored_kind="enospc") if self.is_on else None

    def on_write(self) -> Failure | None:
        """Return the injected failure for the next write, or None if the write succeeds."""
        return self._next_failure(ignored_kind="corrupt") if self.is_on else None

    def _next_failure(self, ignored_kind: str) -> Failure | None:
        """Count an operation and return its failure, or None if the fault does not affect it.

        ``ignored_kind`` is the kind of fault that cannot affect this type of operation.
        """
        plan = self._plan
        if plan is None or plan.kind == ignored_kind:
            return None

        is_affected = plan.hits(self._operation_count)
        self._operation_count += 1
        if not is_affected:
            return None
        return Failure(_FAILS_AS[plan.kind], f"{plan.kind} (injected)")
