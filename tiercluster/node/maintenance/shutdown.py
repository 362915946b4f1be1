"""A clean stop: move the entries in memory to cold, then close the store with a marker.

    begin --> sweeping --> moving --all moved, or the grace is over--> settling --> closing --> over

The marker says that the index beside it is valid. Replicas of other nodes' entries are left out:
their owners may still change them, and this node confirms no writes once it begins to close its
store.

Only the last node's disk is used again, so only that node goes on for as long as entries move. Any
other would just keep its keys from their next owners.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto

from tiercluster.cluster.routing.ring import SLOTS
from tiercluster.node.cold_messages import ColdClose
from tiercluster.node.entries.block_writer import BlockWriter
from tiercluster.node.entries.cold_queue import (
    SERVICE_DEADLINE_S,
    SLOWEST_BYTES_PER_S,
    Answered,
    ColdQueue,
)
from tiercluster.node.entries.expiry import ExpirySweep
from tiercluster.node.entries.store import EntryStore
from tiercluster.node.entries.tiering import Tiering
from tiercluster.node.failures import Failure
from tiercluster.node.tiers.entry import COLD

from .evacuation import Evacuation, HotEvacuation, WarmEvacuation
from .saved_index import saved

SWEEP_A_TICK = 128  # slots
STOP_STEP_BYTES = 4 * 2**20  # per tick


class _Phase(Enum):
    SERVING = auto()
    SWEEPING = auto()
    MOVING = auto()
    SETTLING = auto()
    CLOSING = auto()
    OVER = auto()


_SERVING, _CLOSING, _OVER = _Phase.SERVING, _Phase.CLOSING, _Phase.OVER  # asked for in each turn


class Shutdown:
    """``wall_offset_s``: the wall clock minus the monotonic one. ``unsaved``: the entries that the
    next process will lack, if this node owned keys to the end."""

    def __init__(
        self, store: EntryStore, tiering: Tiering, writer: BlockWriter, queue: ColdQueue,
        sweep: ExpirySweep, incarnation: str, saved_locks: Callable[[float, float], bytes],
    ) -> None:  # fmt: skip
        self._store = store
        self._tiering = tiering
        self._writer = writer
        self._queue = queue
        self._sweep = sweep
        self._incarnation = incarnation
        self._saved_locks = saved_locks
        self._phase = _Phase.SERVING
        self._deadline = self._grace_s = 0.0
        self._is_last = False
        self._swept = self._moved = self._left_before = self.unsaved = 0
        self._work: list[Evacuation] = []
        self.wall_offset_s = 0.0

    @property
    def is_begun(self) -> bool:
        return self._phase is not _SERVING

    @property
    def is_over(self) -> bool:
        return self._phase is _OVER

    @property
    def _cold_is_usable(self) -> bool:
        return self._store.tier_health.tiers[COLD].is_usable

    @property
    def is_closing(self) -> bool:
        """Whether the store's content is final, for the next process to take over."""
        return self._phase in (_CLOSING, _OVER)

    def begin(self, now: float, grace_s: float, is_last: bool) -> None:
        if self._phase is _Phase.SERVING:
            self._deadline, self._grace_s, self._is_last = now + grace_s, grace_s, is_last
            self._left_before = self._store.left.total()
            self._phase = _Phase.SWEEPING

    def _is_late(self, now: float) -> bool:
        moved = sum(work.moved for work in self._work)
        if self._is_last and moved > self._moved:
            self._moved, self._deadline = moved, now + self._grace_s
        return now >= self._deadline

    def tick(self, now: float) -> None:
        match self._phase:
            case _Phase.SERVING | _Phase.CLOSING | _Phase.OVER:
                pass
            case _Phase.SWEEPING:
                self._sweep_some(now)
            case _Phase.MOVING:
                self._move_some(now)
            case _Phase.SETTLING:
                is_idle = self._writer.is_idle and self._queue.is_idle
                if is_idle or self._is_late(now) or not self._cold_is_usable:
                    self._close(now)

    def _sweep_some(self, now: float) -> None:
        for _ in range(SWEEP_A_TICK):
            self._sweep.sweep_slot(now)
        self._swept += SWEEP_A_TICK
        if not self._cold_is_usable:
            self._close(now)
        elif self._swept >= SLOTS:
            self._phase = _Phase.MOVING
            self._work = [
                HotEvacuation(self._store, self._tiering),
                WarmEvacuation(self._store, self._writer),
            ]

    def _move_some(self, now: float) -> None:
        for work in self._work:
            work.step(STOP_STEP_BYTES, now)
        is_done = all(work.is_done for work in self._work)
        if is_done or self._is_late(now) or not self._cold_is_usable:
            self._phase = _Phase.SETTLING

    def _close(self, now: float) -> None:
        self._phase = _Phase.CLOSING
        store = self._store
        marker, index = None, b""
        on_disk = store.packed.disk.count
        if any(store.directory.owned):
            self.unsaved = store.held + store.left.total() - self._left_before
        if self._cold_is_usable:  # the index does not know the blocks of a write under way
            marker = (self._incarnation, store.tier_health.generation(COLD))
            index = saved(store, self.wall_offset_s, self._saved_locks(now, self.wall_offset_s))

        def closed(outcome: Answered, now: float) -> None:
            self._phase = _Phase.OVER
            if marker and self._is_last and not isinstance(outcome, Failure):
                self.unsaved = max(0, self.unsaved - on_disk)

        deadline_s = SERVICE_DEADLINE_S + len(index) / SLOWEST_BYTES_PER_S
        self._queue.serve(lambda token: ColdClose(token, marker, index), closed, now, deadline_s)
