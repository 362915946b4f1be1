"""Decides when a node returns fragmented memory to the system, and does that in short slices.

    look --above the limit--> trim the heap --still above--> defragment, trim
                                                             ^-- while that helps --'

Neither step helps against a slow disk's buffers, or the arenas that CPython keeps. So the
next try waits until a pause is over, or until hot has a very different number of entries: that
is how a shift of their sizes shows. docs/design/storage.md#memory
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

from tiercluster.node.store.entries.defrag import defragment
from tiercluster.node.store.entries.entry_store import EntryStore

FACTOR = 1.15  # times hot and warm: their memory without fragmentation; the fixed part is measured
SLACK_BYTES = 4 * 2**20  # for what a node allocates after its start, whatever it holds
LOOK_S = 0.25
SLICE_S = 0.001  # of work in one turn
MAX_SLICE_S = 0.004  # the same, after the shard has had a long turn
REST_S = 0.002  # between two slices
PAUSE_S = 10.0  # between two tries
PAUSE_TIMES = 100  # after defragmenting: so many times as long as that took
# The pauses end early if the number of entries in hot changes by more than both of these.
SHIFT_SHARE = 1 / 16
SHIFT_ENTRIES = 1000
GAIN_BYTES = 2 * 2**20  # a round that frees less is the last
# The heap is trimmed here only if its addresses span at most this many times the memory limit.
HEAP_TIMES = 4


class MemoryWatch:
    """Returns fragmented memory to the system when the process outgrows the size of its tiers.

    Call `turn` at the time ``due``, in the thread that owns the store, between two steps of the
    shard's core.

    Args:
        store: The store to defragment.
        resident: Returns the process's resident memory in bytes, or 0 if that is unknown.
        trim: Returns free heap pages to the system in steps, like `heap.return_holes`.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self,
        store: EntryStore,
        resident: Callable[[], int],
        trim: Callable[[int], Iterator[None]],
        clock: Callable[[], float],
    ) -> None:
        self._store = store
        self._resident = resident
        self._trim = trim
        self._clock = clock
        tiers_bytes = store.hot.capacity + store.warm.capacity
        self._limit_bytes = resident() + SLACK_BYTES + int(FACTOR * tiers_bytes)
        self._work: Iterator[None] | None = None
        self._trim_at = self._defragment_at = self.due = clock()
        self._spent_s = 0.0
        self._entries = 0  # in hot, when the last try began

    def turn(self) -> None:
        now = self._clock()
        until = now + min(SLICE_S + max(0.0, now - self.due) / 2, MAX_SLICE_S)
        self._work = self._work or self._look(now)
        for _ in self._work:
            if (ended := self._clock()) >= until:
                self._spent_s = self._spent_s + ended - now
                self.due = ended + REST_S
                return
        self._work = None
        self.due = now + LOOK_S

    def _look(self, now: float) -> Iterator[None]:
        entries = self._store.directory.count
        if abs(entries - self._entries) > max(SHIFT_SHARE * self._entries, SHIFT_ENTRIES):
            self._trim_at = self._defragment_at = now
        if now >= self._trim_at and self._resident() > self._limit_bytes:
            self._entries = entries
            yield from self._trim(HEAP_TIMES * self._limit_bytes)
            if now >= self._defragment_at:
                yield from self._defragment()
            self._trim_at = self._clock() + PAUSE_S

    def _defragment(self) -> Iterator[None]:
        before = math.inf
        self._spent_s = 0.0
        while self._limit_bytes < (size_bytes := self._resident()) < before - GAIN_BYTES:
            before = size_bytes
            yield from defragment(self._store)
            yield from self._trim(HEAP_TIMES * self._limit_bytes)
        self._defragment_at = self._clock() + PAUSE_TIMES * self._spent_s
