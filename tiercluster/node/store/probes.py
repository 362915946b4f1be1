"""Probes: write, read back, verify and delete an entry through a tier's own path.

`Probes` decide whether a tier that is out may return, `RoutineProbes` whether one in use has
failed, and `ReadOnlyProber` whether a disk that took no writes takes them again.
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
from tiercluster.node.store.entries.cold_queue import SYNC_S, ColdQueue, ColdResult, Finish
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

_LATE = Failure(FailureKind.TIMEOUT, "the probe missed the deadline of an operation")
_STILL_SLOW = Failure(FailureKind.TIMEOUT, "the disk is slow, and has yet to pass a speed test")
_BUSY = Failure(FailureKind.SHED, "the cold worker's inbox was full")
_WRONG = Failure(FailureKind.CORRUPT, "the probe read back different data")

PAUSE_S = 0.1  # between the probes of a tier in doubt

_HAVE_STRATEGY = TRIPS_AT_ONCE | {FailureKind.NO_SPACE, FailureKind.READ_ONLY}


@dataclass(kw_only=True, eq=False, repr=False)
class Probes:
    """Runs the health probes of tiers that the control worker or an operator requests.

        requested --its breaker is closed--> under way --> Probed
                  --half-open, none is under way--> under way, counted by the breaker --> Probed
                  --half-open, one is under way--> the result of that one is the answer
                  --open, or a drain is closing the tier--> ProbeDenied: not now

    ``before_probe`` and ``found_empty``: see `Startup`.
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
        tier_index = TierIndex(TIERS.index(tier))
        local = self.store.tier_health.tiers[tier_index]
        breaker = local.breaker
        if local.is_closing:  # a probe would open its files again, and might hang there
            self.outbox.control(ProbeDenied(tier, CLOSING_S))
            return
        if breaker.is_probing(now):
            return
        probe_id = breaker.try_probe(now)
        if probe_id is not None or breaker.allows(now):
            self._begin(tier_index, probe_id, now)
        else:
            self.outbox.control(ProbeDenied(tier, breaker.probe_wait_s(now)))

    def _begin(self, tier_index: TierIndex, probe_id: int | None, now: float) -> None:
        """Start a probe of a tier. Its breaker gives the ``probe_id``; None if that is closed."""
        if tier_index == COLD:
            self.before_probe()
            self.cold_queue.submit(
                partial(ColdProbe, commits=self.ledger_writer.commits_on_disk),
                lambda outcome, at: self._cold_probed(probe_id, outcome, at),
                now,
                self._deadline_s + SYNC_S,
            )
        else:
            self._end(tier_index, probe_id, probe_memory(self.store, tier_index), 0.0, now)

    def _cold_probed(self, probe_id: int | None, outcome: ColdResult, now: float) -> None:
        match outcome:
            case ColdDone(_, took_s, is_empty, has_ledger):
                is_emptied = self._note_losses(is_empty, has_ledger)
                failure = self._failure_of_speed(took_s)
                if failure is None:
                    self.recovery.write_succeeded(COLD)
                self._end(COLD, probe_id, failure, took_s, now, is_emptied)
            case Failure():
                log = self.store.log
                budget = self.store.budget
                if outcome.kind is FailureKind.NO_SPACE and log.has_leftovers:
                    trim(self.store, self.cold_queue, budget.log_bytes, now)
                self._end(COLD, probe_id, outcome, self._deadline_s, now)
            case _:
                self._end(COLD, probe_id, _BUSY, 0.0, now)

    def _failure_of_speed(self, took_s: float) -> Failure | None:
        """Return a failure if a disk has answered a probe correctly, but is too slow to return."""
        if took_s > self._deadline_s:
            return _LATE
        is_out = not self.store.tier_health.tiers[COLD].is_readable
        return _STILL_SLOW if is_out and self.slow_disk.must_stay_out else None

    def _note_losses(self, is_empty: bool, has_ledger: bool) -> bool:
        """Forget the data that a probe found missing after a disk swap or a disk process restart.

        Returns:
            Whether all of the tier's data is gone.
        """
        has_lost_log = is_empty and self.store.budget.log_bytes > 0
        had_ledger = any(self.ledger_writer.commits_on_disk)
        has_lost_index = is_empty and self.found_empty(has_ledger)
        if has_ledger:
            if has_lost_log:
                self.store.abandon_log()
            return False
        if is_emptied := has_lost_index or has_lost_log or had_ledger:
            self.store.abandon(COLD)
        return is_emptied

    def _end(
        self,
        tier_index: TierIndex,
        probe_id: int | None,
        failure: Failure | None,
        took_s: float,
        now: float,
        is_emptied: bool = False,
    ) -> None:
        local = self.store.tier_health.tiers[tier_index]
        if failure is not None and failure.counts:
            local.doubt()
        if probe_id is not None:
            local.breaker.probe_result(probe_id, failure is None, now)
        if tier_index == COLD and local.closed_generation is not None:
            # The probe has opened the store of a drained tier, whose disk may be removed.
            self.cold_queue.close_store(now)
        self.outbox.control(Probed(TIERS[tier_index], failure, took_s, is_emptied))


@dataclass(slots=True)
class _Watch:
    """The schedule and results of a tier's health probes since it was last considered healthy.

    A failed operation that makes the tier suspect counts as the first failed probe.
    """

    due: float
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
        self._watches: dict[TierIndex, _Watch] = {}  # of the tiers in use
        self._has_doubts = False  # about some tier, at the last tick

    @property
    def is_busy(self) -> bool:
        return self._has_doubts

    def stop(self) -> None:
        """Reset the probing of all tiers, so that the results of running probes are ignored."""
        self._watches.clear()

    def tick(self, now: float) -> None:
        for tier_index, tier in zip(TIER_INDEXES, self._tier_health.tiers, strict=True):
            is_doubted = tier.take_doubt()
            if not tier.is_readable:
                self._watches.pop(tier_index, None)
                continue
            watch = self._watches.get(tier_index) or self._trust(tier_index, now)
            if is_doubted and not watch.failures:
                watch.probes = 1
                watch.failures = 1
                watch.due = now + PAUSE_S
            if now >= watch.due and not watch.is_probing:
                self._begin(tier_index, watch, now)
        self._has_doubts = any(watch.failures for watch in self._watches.values())

    def _trust(self, tier_index: TierIndex, now: float) -> _Watch:
        self._watches[tier_index] = watch = _Watch(now + self._interval_s)
        return watch

    def _begin(self, tier_index: TierIndex, watch: _Watch, now: float) -> None:
        watch.is_probing = True
        end = partial(self._end, tier_index, watch)
        if tier_index == COLD:
            probe = partial(ColdProbe, is_routine=True)
            self.cold_queue.submit(probe, end, now, inf)
        else:
            end(probe_memory(self.store, tier_index), now)

    def _end(
        self, tier_index: TierIndex, watch: _Watch, outcome: ColdResult | None, now: float
    ) -> None:
        tier = self._tier_health.tiers[tier_index]
        limits = self._limits[tier_index]
        if self._watches.get(tier_index) is not watch or not tier.is_readable:
            return
        watch.is_probing = False
        watch.due = now + PAUSE_S
        watch.probes += 1
        if not isinstance(outcome, Failure):
            self.recovery.succeeded(tier_index, is_write=True, now=now)
        elif self._is_evidence(tier_index, outcome, now):
            tier.count_error(outcome, now)
            watch.failures += 1
            if watch.failures >= max(limits.trip_failures, limits.trip_rate * watch.probes):
                detail = f"{outcome.detail}; {watch.failures} of {watch.probes} probes failed"
                self._tier_health.trip(tier_index, Failure(outcome.kind, detail), now)
        if watch.failures < limits.trip_rate * watch.probes:
            self._trust(tier_index, now)

    def _is_evidence(self, tier_index: TierIndex, failure: Failure, now: float) -> bool:
        """Handle a failed probe, and return whether it counts toward failing the tier over.

        A full or read-only disk starts the same recovery as after a failed write, such as shrinking
        the tier. A read-only error does not count once the tier is in read-only mode.
        """
        if failure.kind in _HAVE_STRATEGY:
            strategy = self.recovery.failed(
                tier_index, failure, now, FailedOperation(is_write=True)
            )
            if tier_index == COLD and strategy is Strategy.REALLOCATE:  # no write may come to do it
                trim(self.store, self.cold_queue, self.store.budget.log_room, now)
        is_degraded = self._tier_health.tiers[tier_index].is_read_only
        return failure.counts and not (failure.kind is FailureKind.READ_ONLY and is_degraded)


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
        self._is_proven = False
        self._is_waiting = False
        self._probe_at: float | None = None  # None: nothing to watch

    def tick(self, now: float) -> None:
        local = self._store.tier_health.tiers[COLD]
        if not local.is_read_only or not local.is_readable:
            self._probe_at = None
            return
        if self._probe_at is None:
            self._is_proven = False
            self._probe_at = now + self._interval_s
        if self._is_waiting:
            return
        if not self._is_proven:
            self._submit(lambda request_id: ColdRead(request_id, ()), self._read, now)
        elif now >= self._probe_at:
            self._probe_at = now + self._interval_s
            self._submit(partial(ColdProbe, is_routine=True), self._probed, now)

    def _submit(self, command: Callable[[int], ColdCommand], finish: Finish, now: float) -> None:
        self._is_waiting = True
        self._queue.submit(command, finish, now, inf)

    def _read(self, outcome: ColdResult, now: float) -> None:
        self._is_waiting = False
        failure = outcome if isinstance(outcome, Failure) else None
        is_busy = failure is not None and failure.kind is FailureKind.SHED
        if self._probe_at is None or is_busy:
            return
        self._is_proven = True
        self._recovery.reads_are_proven(COLD, failure, now)

    def _probed(self, outcome: ColdResult, now: float) -> None:
        self._is_waiting = False
        if isinstance(outcome, ColdDone) and self._probe_at is not None:
            self._recovery.write_succeeded(COLD)


def probe_memory(store: EntryStore, tier_index: TierIndex) -> Failure | None:
    """Write and read back a test entry in the hot or warm tier. Return the failure, if any."""
    if tier_index == HOT:
        return _probe_hot(store.hot)
    return _probe_warm(store.warm, store.packed.packer)


def _probe_hot(tier: HotTier) -> Failure | None:
    if failure := tier.check_write((PROBE_VALUE,)):
        return failure
    row = tier.put(0, PROBE_KEY, 1, 0, NEVER, PROBE_VALUE, stamp=(0, 0))
    found = tier.read(tier.entry(row))
    tier.drop(row)
    if isinstance(found, Failure):
        return found
    return None if found == PROBE_VALUE else _WRONG


def _probe_warm(tier: WarmTier, packer: Packer) -> Failure | None:
    record = Record(PROBE_KEY, 1, 0, PROBE_VALUE)
    failure = tier.faults.on_write()
    block = packer.pack([record])
    plain = failure or tier.faults.on_read() or packer.unpack(block)
    if isinstance(plain, Failure):
        return plain
    return None if record_at(plain, 0) == record else _WRONG
