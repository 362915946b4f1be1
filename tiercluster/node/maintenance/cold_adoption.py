"""Takes over the cold store of a clean stop at the next start; any other store is wiped."""

from __future__ import annotations

from collections.abc import Callable

from tiercluster.node.cold_messages import ColdOpen, ColdOpened
from tiercluster.node.entries.cold_queue import Answered, ColdQueue
from tiercluster.node.entries.store import EntryStore
from tiercluster.node.failures import Failure
from tiercluster.node.tiers.entry import COLD

from .saved_index import restore


class ColdAdoption:
    def __init__(self, store: EntryStore, queue: ColdQueue) -> None:
        self._store = store
        self._queue = queue

    def adopt(
        self, opened: ColdOpened, is_mine: Callable[[int], bool], now: float, wall_offset_s: float
    ) -> None:
        """Restore the index of the entries on disk, except those in other nodes' slots. Call this
        before anything is stored."""
        if restore(self._store, opened.index, is_mine, wall_offset_s):
            self._close_if_drained(now)
        else:
            self.wipe(now)

    def wipe(self, now: float) -> None:
        if self._store.count(COLD):
            self._store.abandon(COLD)
        self._queue.serve(lambda token: ColdOpen(token, wipe=True), self._wiped, now)

    def _wiped(self, outcome: Answered, now: float) -> None:
        if isinstance(outcome, Failure):
            self._store.tier_health.failed(COLD, outcome, now, is_write=True)
        self._close_if_drained(now)

    def _close_if_drained(self, now: float) -> None:
        """Close the tier if an operator had drained it before this start: its disk may be removed,
        as if this process had drained it."""
        if self._store.tier_health.is_drained(COLD):
            self._store.tier_health.close(COLD)
            self._queue.close_store(now)
