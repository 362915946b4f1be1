"""A disk that limps, and the cold process's timing of its disk, as in `node/cold/timing.py`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from tiercluster.node.cold.timing import (
    BRIEF,
    PERIOD_S,
    SAMPLE_S,
    TEST_READS,
    TEST_WRITES,
)
from tiercluster.node.common.cold_messages import (
    ColdAnswer,
    ColdDelayed,
    ColdFailed,
    ColdSpeedTested,
    DiskTiming,
)
from tiercluster.node.common.failures import Failure

from .channel_model import Thread, run_thread
from .loop import Loop
from .network import Host

if TYPE_CHECKING:
    from .cold_model import ColdModel

# Values are tiny here, so a healthy disk reports its work as if it had been done at these rates.
ORDINARY_BYTES_PER_S = 125e6
ORDINARY_OPERATIONS_PER_S = 3000
PIECE_SCALE = 1000  # on a limping disk, a piece of 500 bytes stands for one of 500 KB
STEP_S = 0.05  # how often an operation that waits for a limping disk checks whether it has healed


@dataclass(slots=True)
class Limp:
    """The fault of a disk that is slow, but makes no errors.

    Attributes:
        speed: The disk's share of the ordinary rates. It serves its operations in order.
        sync_s: How much longer each sync takes. Other operations do not wait for it.
        free_at: When the queue of operations will be empty.
    """

    speed: float = 1.0
    sync_s: float = 0.0
    free_at: float = 0.0

    def __str__(self) -> str:
        return f"{self.speed:.1%} of its speed, syncs of {self.sync_s} s"

    def enqueue(self, size_bytes: float, now: float) -> float:
        """Queue one operation, and return the time at which it ends."""
        ordinary_s = 1 / ORDINARY_OPERATIONS_PER_S + size_bytes / ORDINARY_BYTES_PER_S
        self.free_at = max(self.free_at, now) + ordinary_s / self.speed
        return self.free_at


@dataclass(frozen=True, slots=True)
class _Traffic:
    """The totals of a disk's work, for all programs."""

    operations: int
    moved_bytes: float


class TimingModel:
    """Reports how long the disk keeps real work waiting, and carries out speed tests.

    It draws no random numbers, so a world whose disks are never suspected takes the same course as
    it would without this model. These disks allow no bursts, so every speed test is a brief one.
    """

    def __init__(
        self, cold: ColdModel, loop: Loop, host: Host, tell: Callable[[ColdAnswer], None]
    ) -> None:
        self._cold = cold
        self._disk = cold.disk
        self._loop = loop
        self._host = host
        self._tell = tell
        self._waiting: set[object] = set()  # a token for each operation that waits for the disk
        self._sampler: Thread[None] | None = None
        self._tester: Thread[None] | None = None
        self._tests: deque[int] = deque()  # request ids; the first test is running

    @property
    def is_testing(self) -> bool:
        return bool(self._tests)

    def die(self) -> None:
        for thread in filter(None, (self._sampler, self._tester)):
            thread.close()
        self._sampler = None
        self._tester = None
        self._tests.clear()
        self._waiting.clear()

    def _start(self, thread: Thread[None]) -> Thread[None]:
        self._loop.after(0.0, run_thread, self._loop, thread, lambda: self._host.is_running)
        return thread

    def _traffic(self) -> _Traffic:
        disk = self._disk
        queued_bytes = disk.done_s(self._loop.now) * ORDINARY_BYTES_PER_S
        return _Traffic(disk.limped_operations, disk.limped_bytes + queued_bytes)

    def _timing(self, waited_s: float, before: _Traffic) -> DiskTiming:
        after = self._traffic()
        return DiskTiming(
            waited_s=waited_s,
            operations=after.operations - before.operations,
            moved_bytes=max(round(after.moved_bytes - before.moved_bytes), 0),
        )

    # --- a limping disk -------------------------------------------------------------------------

    def limp(self, size_bytes: float = 0.0, *, syncs: bool = False) -> Thread[None]:
        """Wait for one operation of a limping disk. If the disk does not limp, return at once."""
        loop = self._loop
        disk = self._disk
        limp = disk.limp
        if limp is None:
            return

        until = limp.enqueue(size_bytes, loop.now)
        if syncs:
            until += limp.sync_s
        while disk.limp is limp and until - loop.now > 1e-6:
            disk.faulty_at = loop.now
            yield min(STEP_S, until - loop.now)

        disk.limped_operations += 1
        disk.limped_bytes += size_bytes

    # --- real work ------------------------------------------------------------------------------

    def watched(self, waits: Thread[None]) -> Thread[None]:
        """Count these waits as one operation that the disk keeps waiting."""
        token = object()
        try:
            for wait_s in waits:
                self._waiting.add(token)
                if wait_s > 0 and self._sampler is None:
                    self._sampler = self._start(self._sample_one_period())
                yield wait_s
        finally:
            self._waiting.discard(token)

    def _sample_one_period(self) -> Thread[None]:
        """Sample the waiting operations for PERIOD_S, and report them as `DelayReporter` does."""
        before = self._traffic()
        waited_s = 0.0
        for _ in range(round(PERIOD_S / SAMPLE_S)):
            earlier = set(self._waiting)
            yield SAMPLE_S
            if not earlier.isdisjoint(self._waiting):
                waited_s += SAMPLE_S

        if waited_s > 0:
            self._disk.kept_waiting_s += waited_s
            self._tell(ColdDelayed(self._timing(waited_s, before)))
        self._sampler = self._start(self._sample_one_period()) if self._waiting else None

    # --- speed tests ----------------------------------------------------------------------------

    def start_speed_test(self, request_id: int, failure: Failure | None) -> None:
        """Queue a speed test for its own thread, or answer with ``failure`` if there is one."""
        if failure is not None:
            self._tell(ColdFailed(request_id, failure, 0.0))
            return
        self._tests.append(request_id)
        if len(self._tests) == 1:
            self._tester = self._start(self._run_speed_tests())

    def _run_speed_tests(self) -> Thread[None]:
        while self._tests:
            yield from self._run_speed_test(self._tests[0])
            self._tests.popleft()
        self._cold.resume()  # a close of the store may have waited

    def _run_speed_test(self, request_id: int) -> Thread[None]:
        began = self._loop.now
        timings = []
        for sizes, writes in (TEST_WRITES, True), (TEST_READS, False):
            outcome = yield from self._time_steps(sizes, writes=writes)
            if isinstance(outcome, Failure):
                self._loop.note(self._host.name, f"fails a speed test: {outcome.kind}")
                self._tell(ColdFailed(request_id, outcome, self._loop.now - began))
                return
            timings.append(outcome)

        writing, reading = timings
        self._loop.note(self._host.name, f"has run a speed test in {self._loop.now - began:.3f} s")
        self._tell(ColdSpeedTested(request_id, writing, reading))

    def _time_steps(self, sizes: Sequence[int], *, writes: bool) -> Thread[DiskTiming | Failure]:
        """Carry out the writing or the reading of a speed test. The last write is synced."""
        loop = self._loop
        began = loop.now
        before = self._traffic()

        for number, size_bytes in enumerate(sizes, start=1):
            yield from self._cold.stall()
            if self._disk.limp is not None:
                yield from self.limp(size_bytes, syncs=writes and number == len(sizes))
                yield self._disk.enqueue(0.0, loop.now)  # behind the work of other programs
            else:
                yield self._disk.enqueue(size_bytes / ORDINARY_BYTES_PER_S, loop.now)

            failure = self._cold.failure(writes=writes)
            failure = failure or self._cold.no_room(self._disk.used_bytes + 1)
            if failure is not None:
                return failure
            if loop.now - began > BRIEF.limit_s:
                break
        return self._timing(loop.now - began, before)
