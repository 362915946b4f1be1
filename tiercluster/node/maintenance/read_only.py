"""Watches a cold tier that takes no writes: do its reads work, and when does it write again?

    read-only --a test read succeeded--> proven --a probe wrote--> as before
       \\--it failed--> failed over

Hot and warm are in memory and never become read-only.
"""

from __future__ import annotations

from collections.abc import Callable

from tiercluster.node.cold_messages import ColdCommand, ColdDone, ColdProbe, ColdRead
from tiercluster.node.entries.cold_queue import Answered, ColdQueue, Finish
from tiercluster.node.entries.store import EntryStore
from tiercluster.node.failover.recovery import Recovery
from tiercluster.node.failures import Failure, FailureKind
from tiercluster.node.settings import NodeSettings
from tiercluster.node.tiers.entry import COLD


class ReadOnlyProber:
    def __init__(
        self, store: EntryStore, queue: ColdQueue, recovery: Recovery, settings: NodeSettings
    ) -> None:
        self._store = store
        self._queue = queue
        self._recovery = recovery
        self._deadline_s = settings.cold.deadline_s
        self._interval_s = settings.recovery.probe_interval_s
        self._is_proven = False
        self._is_asking = False
        self._probe_at: float | None = None  # None: nothing to watch

    def tick(self, now: float) -> None:
        tier_health = self._store.tier_health.tiers[COLD]
        if not tier_health.is_read_only or not tier_health.is_readable:
            self._probe_at = None
            return
        if self._probe_at is None:
            self._is_proven, self._probe_at = False, now + self._interval_s
        if self._is_asking:
            return
        if not self._is_proven:
            self._ask(lambda token: ColdRead(token, ()), self._read, now)
        elif now >= self._probe_at:
            self._probe_at = now + self._interval_s
            self._ask(lambda token: ColdProbe(token, is_routine=True), self._probed, now)

    def _ask(self, command: Callable[[int], ColdCommand], finish: Finish, now: float) -> None:
        self._is_asking = True
        self._queue.serve(command, finish, now, self._deadline_s)

    def _read(self, outcome: Answered, now: float) -> None:
        self._is_asking = False
        failure = outcome if isinstance(outcome, Failure) else None
        is_busy = failure is not None and failure.kind is FailureKind.SHED
        if self._probe_at is None or is_busy:
            return
        self._is_proven = True
        self._recovery.reads_are_proven(COLD, failure, now)

    def _probed(self, outcome: Answered, now: float) -> None:
        self._is_asking = False
        if isinstance(outcome, ColdDone) and self._probe_at is not None:
            self._recovery.write_succeeded(COLD)
