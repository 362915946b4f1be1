"""Probes the health of a storage tier, by writing a test entry and reading it back.

A failed tier's circuit breaker allows a trial probe now and then, whose success lets the tier
return to service.

`Probes` decides whether a tier that is out of service may return. `RoutineProbes` decides whether a
tier in use has failed, and `ReadOnlyProber` whether a read-only disk takes writes again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf

from tiercluster.node.common.blocks import Packer, Record, record_at
from tiercluster.node.common.cold_messages import ColdCommand, ColdDone, ColdProbe, ColdRead
from tiercluster.node.common.effects import Outbox
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.messages import Probed, ProbeDenied
from tiercluster.node.common.tier_index import COLD, HOT, TIER_INDEXES, TierIndex
from tiercluster.node.failover.recovery import FailedOperation, Recovery
from tiercluster.node.failover.recovery_table import TRIPS_AT_ONCE, Strategy
from tiercluster.node.settings import NodeSettings
from tiercluster.node.store.entries.block_writer import trim
from tiercluster.node.store.entries.cold_queue import (
    SYNC_ALLOWANCE_S,
    ColdQueue,
    ColdResult,
    Finish,
)
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.ledger.writer import LedgerWriter
from tiercluster.node.store.slow_disk import SlowDisk
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.node.store.tiers.hot import HotTier
from tiercluster.node.store.tiers.warm import WarmTier
from tiercluster.tiermap import TIERS, Tier

PROBE_KEY = b"\xfeprobe"  # no wire key begins like this
PROBE_VALUE = bytes(range(256)) * 4
CLOSING_S = 1.0  # until a probe is tried again, of a tier that a drain is closing

_LATE = Failure(
    FailureKind.TIMEOUT,
    "the disk's health check took longer than the setting cold.deadline_s allows",
)
_STILL_SLOW = Failure(FailureKind.TIMEOUT, "the disk is slow, and has yet to pass a speed test")
_BUSY = Failure(FailureKind.SHED, "the cold worker's inbox was full")
_WRONG_DATA = Failure(FailureKind.CORRUPT, "the probe read back different data")

PAUSE_S = 0.1  # between the probes of a tier in doubt

_FAILURES_WITH_RECOVERY = TRIPS_AT_ONCE | {FailureKind.NO_SPACE, FailureKind.READ_ONLY}


@dataclass(kw_only=True, eq=False, repr=False)
class Probes:
    """Runs the health probes of tiers that the control worker or an operator requests.

        requested --its breaker is closed--> under way --> Probed
                  --half-open, none is under way--> under way, counted by the breaker --> Probed
                  --half-open, one is under way--> the result of that one is the answer
                  --open, or a drain is closing the tier--> ProbeDenied: not now

    ``before_probe`` and ``found_empty`` are callbacks of `Startup`, which documents them.
    """

    store: EntryStore
    cold_queue: ColdQueue
    recovery: Recovery
    settings: NodeSettings
    outbox: Outbox
    ledger_writer: LedgerWriter
    slow_disk: SlowDisk
    before_probe: Callable[[], None]
    found_empty: Callable[[bool], bool]

    def __post_init__(self) -> None:
        self._deadline_s = self.settings.cold.deadline_s

    def probe(self, tier: Tier, now: float) -> None:
        """Probe a tier if its circuit breaker allows that now, or else report when to ask again."""
        tier_index = TierIndex(TIERS.index(tier))
        tier_health = self.store.tier_health.tiers[tier_index]
        if tier_health.is_closing:
            # A probe would open the tier's files again, and might hang there.
            self.outbox.control(ProbeDenied(tier, CLOSING_S))
            return

        breaker = tier_health.breaker
        if breaker.is_probing(now):  # the result of that probe will answer this request too
            return

        # A tier in service may always be probed. A failed tier gets a trial probe now and then.
        probe_id = breaker.try_probe(now)
        is_trial_granted = probe_id is not None
        if not is_trial_granted and not breaker.allows(now):
            self.outbox.control(ProbeDenied(tier, breaker.probe_wait_s(now)))
            return

        if tier_index != COLD:
            failure = probe_memory(self.store, tier_index)
            self._finish_probe(tier_index, probe_id, failure, took_s=0.0, now=now)
            return

        self.before_probe()
        command = partial(ColdProbe, commits=self.ledger_writer.commits_on_disk)
        on_result = partial(self._handle_cold_result, probe_id)
        self.cold_queue.submit(command, on_result, now, self._deadline_s + SYNC_ALLOWANCE_S)

    def _handle_cold_result(self, probe_id: int | None, outcome: ColdResult, now: float) -> None:
        """Finish a probe of the disk, now that the disk process has answered.

        ``probe_id`` identifies the probe to the tier's circuit breaker, if that is waiting for it.
        """
        if isinstance(outcome, Failure):
            # If the disk is full, deleting the files of discarded blocks may help.
            if outcome.kind is FailureKind.NO_SPACE and self.store.log.has_discarded_blocks:
                trim(self.store, self.cold_queue, self.store.budget.log_bytes, now)
            self._finish_probe(COLD, probe_id, outcome, took_s=self._deadline_s, now=now)
            return
        if not isinstance(outcome, ColdDone):  # no real result, so the probe has to be repeated
            self._finish_probe(COLD, probe_id, _BUSY, took_s=0.0, now=now)
            return

        # The disk works, but it may have been replaced or wiped. Compare what the probe has found
        # with what this node believes to be there. After a restart, that includes saved entries
        # that have not been loaded yet, which `found_empty` gives up.
        has_lost_log = outcome.is_empty and self.store.budget.log_bytes > 0
        expected_a_ledger = any(self.ledger_writer.commits_on_disk)  # (0, 0) without a ledger
        has_lost_saved_entries = outcome.is_empty and self.found_empty(outcome.has_ledger)

        is_emptied = False
        if outcome.has_ledger:  # The persistent entries have survived, so at most the log is gone.
            if has_lost_log:
                self.store.abandon_log()
        elif has_lost_saved_entries or has_lost_log or expected_a_ledger:
            self.store.abandon(COLD)
            is_emptied = True

        # It may also be too slow to return.
        is_out = not self.store.tier_health.tiers[COLD].is_readable
        if outcome.took_s > self._deadline_s:
            failure = _LATE
        elif is_out and self.slow_disk.must_stay_out:
            failure = _STILL_SLOW
        else:
            failure = None
            self.recovery.write_succeeded(COLD)
        self._finish_probe(COLD, probe_id, failure, outcome.took_s, now, is_emptied=is_emptied)

    def _finish_probe(
        self,
        tier_index: TierIndex,
        probe_id: int | None,
        failure: Failure | None,
        took_s: float,
        now: float,
        is_emptied: bool = False,
    ) -> None:
        """Report a probe's result to the tier's circuit breaker and to the control worker.

        ``failure`` is None on success. ``probe_id`` is None unless the breaker has granted this
        probe to a failed tier. ``is_emptied`` says that the probe has found the tier's data gone.
        """
        health = self.store.tier_health.tiers[tier_index]
        if failure is not None and failure.counts:
            health.request_probe()  # the tier is suspect, so the routine probes must speed up
        if probe_id is not None:
            has_succeeded = failure is None
            health.breaker.probe_result(probe_id, has_succeeded, now)

        is_drained = health.drained_generation is not None
        if tier_index == COLD and is_drained:
            # The probe has opened the tier's files. Close them, so that the disk can be removed.
            self.cold_queue.close_store(now)

        self.outbox.control(Probed(TIERS[tier_index], failure, took_s, is_emptied))


@dataclass(slots=True)
class _ProbeHistory:
    """The schedule and results of a tier's health probes since it was last considered healthy.

    A failed operation that makes the tier suspect counts as the first failed probe.
    """

    next_probe_at: float
    probes: int = 0
    failures: int = 0
    is_probing: bool = False


@dataclass(kw_only=True, eq=False, repr=False)
class RoutineProbes(Job):
    """Probes the tiers in use, so that a faulty tier fails over however little traffic it has.

    A healthy tier is probed every ``routine_probe_s``. After a failed operation or probe, probes
    follow in quick succession. The tier is healthy again once the share of failures is below
    ``trip_rate``. If ``trip_failures`` of them fail before that, its circuit breaker opens.

    The breaker applies the same rule to requests, but probes are counted separately: probes that
    succeed must not hide reads that fail. A probe that finds the disk full or read-only starts the
    same recovery as a failed write would (`recovery_table`).
    """

    store: EntryStore
    cold_queue: ColdQueue
    recovery: Recovery
    settings: NodeSettings

    def __post_init__(self) -> None:
        self._tier_health = self.store.tier_health
        self._limits = self.settings.hot, self.settings.warm, self.settings.cold
        self._interval_s = self.settings.recovery.routine_probe_s
        self._histories: dict[TierIndex, _ProbeHistory] = {}  # of the tiers in use
        self._has_failed_probes = False  # about some tier, at the last tick

    @property
    def is_busy(self) -> bool:
        return self._has_failed_probes

    def stop(self) -> None:
        """Reset the probing of all tiers, so that the results of running probes are ignored."""
        self._histories.clear()

    def tick(self, now: float) -> None:
        """Start a probe of each tier in service whose next probe is due."""
        for tier_index, tier in zip(TIER_INDEXES, self._tier_health.tiers, strict=True):
            has_operation_failed = tier.take_probe_request()
            if not tier.is_readable:
                self._histories.pop(tier_index, None)
                continue

            history = self._histories.get(tier_index)
            if history is None:
                history = self._reset_history(tier_index, now)

            # A failed request makes a healthy tier suspect. Count it as the first failed probe.
            if has_operation_failed and not history.failures:
                history.probes = 1
                history.failures = 1
                history.next_probe_at = now + PAUSE_S
            if now >= history.next_probe_at and not history.is_probing:
                self._start_probe(tier_index, history, now)

        self._has_failed_probes = any(history.failures for history in self._histories.values())

    def _reset_history(self, tier_index: TierIndex, now: float) -> _ProbeHistory:
        """Consider a tier healthy: forget its failed probes, and schedule the next routine one."""
        history = _ProbeHistory(next_probe_at=now + self._interval_s)
        self._histories[tier_index] = history
        return history

    def _start_probe(self, tier_index: TierIndex, history: _ProbeHistory, now: float) -> None:
        """Probe a tier. The disk answers later, and a tier in memory at once."""
        history.is_probing = True
        on_result = partial(self._finish_probe, tier_index, history)
        if tier_index == COLD:
            command = partial(ColdProbe, is_routine=True)
            self.cold_queue.submit(command, on_result, now, inf)
        else:
            on_result(probe_memory(self.store, tier_index), now)

    def _finish_probe(
        self, tier_index: TierIndex, history: _ProbeHistory, outcome: ColdResult | None, now: float
    ) -> None:
        """Count a probe's result in the tier's recent history, and schedule the next probe.

        Probes follow each other quickly until the share of failures is low enough again.
        """
        tier = self._tier_health.tiers[tier_index]
        limits = self._limits[tier_index]
        is_outdated = self._histories.get(tier_index) is not history  # it was reset meanwhile
        if is_outdated or not tier.is_readable:
            return

        history.is_probing = False
        history.next_probe_at = now + PAUSE_S
        history.probes += 1

        if isinstance(outcome, Failure):
            # A full or read-only disk starts the same recovery as after a failed write, such as
            # shrinking the tier (REALLOCATE).
            if outcome.kind in _FAILURES_WITH_RECOVERY:
                strategy = self.recovery.failed(
                    tier_index, outcome, now, FailedOperation(is_write=True)
                )
                if tier_index == COLD and strategy is Strategy.REALLOCATE:
                    # Usually the next write shrinks the log, but an idle node may never have one.
                    trim(self.store, self.cold_queue, self.store.budget.log_limit_bytes, now)

            # Count the failure, and take the tier out of service if too many probes have failed.
            is_expected = tier.is_read_only and outcome.kind is FailureKind.READ_ONLY
            if outcome.counts and not is_expected:
                tier.count_error(outcome, now)
                history.failures += 1
                max_failures = max(limits.trip_failures, limits.trip_rate * history.probes)
                if history.failures >= max_failures:
                    summary = f"{history.failures} of {history.probes} probes failed"
                    detail = f"{outcome.detail}; {summary}"
                    self._tier_health.trip(tier_index, Failure(outcome.kind, detail), now)
        else:
            self.recovery.succeeded(tier_index, is_write=True, now=now)

        is_healthy = history.failures < limits.trip_rate * history.probes
        if is_healthy:
            self._reset_history(tier_index, now)


class ReadOnlyProber(Job):
    """Tests whether a read-only cold tier can still be read, and when it takes writes again.

    It first makes one test read, and the tier fails over if that fails. Otherwise it tries a test
    write every ``probe_interval_s``. The first that succeeds ends the read-only mode.

    Hot and warm are in memory and never become read-only.
    """

    def __init__(
        self, store: EntryStore, queue: ColdQueue, recovery: Recovery, settings: NodeSettings
    ) -> None:
        self._store = store
        self._queue = queue
        self._recovery = recovery
        self._interval_s = settings.recovery.probe_interval_s
        self._was_read_tested = False
        self._is_waiting = False
        self._probe_at: float | None = None  # None: the tier is not read-only

    def tick(self, now: float) -> None:
        """While the disk is read-only, test it with one read, and then with regular writes."""
        health = self._store.tier_health.tiers[COLD]
        if not health.is_read_only or not health.is_readable:
            self._probe_at = None
            return

        if self._probe_at is None:  # the disk has just become read-only
            self._was_read_tested = False
            self._probe_at = now + self._interval_s
        if self._is_waiting:
            return

        if not self._was_read_tested:
            self._submit(lambda request_id: ColdRead(request_id, ()), self._handle_test_read, now)
        elif now >= self._probe_at:
            self._probe_at = now + self._interval_s
            self._submit(partial(ColdProbe, is_routine=True), self._handle_test_write, now)

    def _submit(self, command: Callable[[int], ColdCommand], finish: Finish, now: float) -> None:
        self._is_waiting = True
        self._queue.submit(command, finish, now, inf)

    def _handle_test_read(self, outcome: ColdResult, now: float) -> None:
        """Report whether the disk can be read. If it was only busy, the test is repeated."""
        self._is_waiting = False
        failure = outcome if isinstance(outcome, Failure) else None
        is_busy = failure is not None and failure.kind is FailureKind.SHED
        if self._probe_at is None or is_busy:
            return
        self._was_read_tested = True
        self._recovery.handle_test_read(COLD, failure, now)

    def _handle_test_write(self, outcome: ColdResult, now: float) -> None:
        """End the read-only mode if the test write has succeeded."""
        self._is_waiting = False
        if isinstance(outcome, ColdDone) and self._probe_at is not None:
            self._recovery.write_succeeded(COLD)


def probe_memory(store: EntryStore, tier_index: TierIndex) -> Failure | None:
    """Write and read back a test entry in the hot or warm tier. Return the failure, if any."""
    if tier_index == HOT:
        return _probe_hot(store.hot)
    return _probe_warm(store.warm, store.packed.packer)


def _probe_hot(tier: HotTier) -> Failure | None:
    """Store a test entry in the hot tier, and read it back. Return the failure, if any."""
    failure = tier.check_write((PROBE_VALUE,))
    if failure:
        return failure

    position = tier.put(
        position=0,
        key=PROBE_KEY,
        version=1,
        flags=0,
        expires=NEVER,
        value=PROBE_VALUE,
        stamp=(0, 0),
    )
    value = tier.read(tier.entry(position))
    tier.drop(position)

    if isinstance(value, Failure):
        return value
    return None if value == PROBE_VALUE else _WRONG_DATA


def _probe_warm(tier: WarmTier, packer: Packer) -> Failure | None:
    """Compress and decompress a test entry as the warm tier does. Return the failure, if any."""
    record = Record(PROBE_KEY, version=1, flags=0, value=PROBE_VALUE)
    failure = tier.faults.on_write()
    block = packer.pack([record])
    if failure is None:
        failure = tier.faults.on_read()
    if failure is not None:
        return failure

    unpacked = packer.unpack(block)
    if isinstance(unpacked, Failure):
        return unpacked
    return None if record_at(unpacked, 0) == record else _WRONG_DATA
