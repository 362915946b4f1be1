"""Probes of the tiers that are in use, so that one fails over however little traffic it has.

    trusted --routine_probe_s later--> a probe --it succeeded--> trusted
    trusted --an operation or a probe failed--> doubted: one probe after the other
    doubted --less than trip_rate of them have failed--> trusted
    doubted --trip_failures of them have failed--> the breaker opens

That is the breaker's rule, but they are counted apart from it: probes that succeed must not hide
reads that fail. A full or read-only disk gets the same remedy as after a write (`recovery_table`).
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from tiercluster.node.cold_messages import ColdProbe
from tiercluster.node.entries.cold_queue import Answered, ColdQueue
from tiercluster.node.entries.store import EntryStore
from tiercluster.node.failover.recovery import Recovery, Trial
from tiercluster.node.failover.recovery_table import TRIPS_AT_ONCE, Strategy
from tiercluster.node.failures import Failure, FailureKind
from tiercluster.node.settings import NodeSettings
from tiercluster.node.tiers.entry import COLD

from .probe import probe_memory, trim

PAUSE_S = 0.1  # between the probes of a tier in doubt

_HAVE_STRATEGY = TRIPS_AT_ONCE | {FailureKind.NO_SPACE, FailureKind.READ_ONLY}


@dataclass(slots=True)
class _Watch:
    """One tier, from when it was last trusted. The failure that raised the doubt counts as the
    first probe."""

    due: float
    probes: int = 0
    failures: int = 0
    is_asking: bool = False


class RoutineProbes:
    def __init__(
        self,
        store: EntryStore,
        queue: ColdQueue,
        recovery: Recovery,
        settings: NodeSettings,
    ) -> None:
        self._store = store
        self._tier_health = store.tier_health
        self._queue = queue
        self._recovery = recovery
        self._limits = settings.hot, settings.warm, settings.cold
        self._interval_s = settings.recovery.routine_probe_s
        self._watches: dict[int, _Watch] = {}  # by place, of the tiers in use
        self.is_idle = True  # no tier was in doubt at the last tick

    def stop(self) -> None:
        """Forget the probes under way."""
        self._watches.clear()

    def tick(self, now: float) -> None:
        for place, tier in enumerate(self._tier_health.tiers):
            is_doubted, tier.is_doubted = tier.is_doubted, False
            if not tier.is_readable:
                self._watches.pop(place, None)
                continue
            watch = self._watches.get(place) or self._trust(place, now)
            if is_doubted and not watch.failures:
                watch.probes, watch.failures, watch.due = 1, 1, now + PAUSE_S
            if now >= watch.due and not watch.is_asking:
                self._begin(place, watch, now)
        self.is_idle = not any(watch.failures for watch in self._watches.values())

    def _trust(self, place: int, now: float) -> _Watch:
        self._watches[place] = watch = _Watch(now + self._interval_s)
        return watch

    def _begin(self, place: int, watch: _Watch, now: float) -> None:
        watch.is_asking, end = True, partial(self._end, place, watch)
        if place == COLD:
            probe = partial(ColdProbe, is_routine=True)
            self._queue.serve(probe, end, now, self._limits[COLD].deadline_s)
        else:
            end(probe_memory(self._store, place), now)

    def _end(self, place: int, watch: _Watch, outcome: Answered | None, now: float) -> None:
        tier, limits = self._tier_health.tiers[place], self._limits[place]
        if self._watches.get(place) is not watch or not tier.is_readable:
            return
        watch.is_asking, watch.due = False, now + PAUSE_S
        watch.probes += 1
        if not isinstance(outcome, Failure):
            self._recovery.succeeded(place, True, now)
        elif self._is_evidence(place, outcome, now):
            watch.failures += 1
            if watch.failures >= max(limits.trip_failures, limits.trip_rate * watch.probes):
                detail = f"{outcome.detail}; {watch.failures} of {watch.probes} probes failed"
                self._tier_health.is_dead_now(place, Failure(outcome.kind, detail), now)
        if watch.failures < limits.trip_rate * watch.probes:
            self._trust(place, now)

    def _is_evidence(self, place: int, failure: Failure, now: float) -> bool:
        """Apply the remedy, if there is one; return whether the failure counts against the tier."""
        if failure.kind in _HAVE_STRATEGY:
            strategy = self._recovery.failed(place, failure, now, Trial(is_write=True))
            if place == COLD and strategy is Strategy.REALLOCATE:  # no write may come to do it
                trim(self._store, self._queue, self._store.packed.disk.capacity, now)
        is_degraded = self._tier_health.tiers[place].is_read_only
        return failure.counts and not (failure.kind is FailureKind.READ_ONLY and is_degraded)
