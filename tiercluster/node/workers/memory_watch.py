"""Decides when a node returns fragmented memory to the system, and does that in short slices.

    check --above the limit--> trim the heap --still above--> defragment, trim
                                                              ^-- while that helps --'

Neither step helps against a slow disk's buffers, or the arenas that CPython keeps. So the next
attempt waits for a pause, or until the number of entries in the hot tier has changed a lot, which
shows that the sizes of the entries have shifted. docs/design/storage.md#memory
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

from tiercluster.node.store.entries.defrag import defragment
from tiercluster.node.store.entries.entry_store import EntryStore

FACTOR = 1.15  # times hot and warm: their memory without fragmentation; the fixed part is measured
SLACK_BYTES = 4 * 2**20  # for what a node allocates after its start, whatever it holds
CHECK_INTERVAL_S = 0.25
SLICE_S = 0.001  # of work in one turn
MAX_SLICE_S = 0.004  # the same, after the shard has had a long turn
REST_S = 0.002  # between two slices
PAUSE_S = 10.0  # between two tries
PAUSE_FACTOR = 100  # after defragmenting: so many times as long as that took
# The pauses end early if the number of entries in hot changes by more than both of these.
SHIFT_SHARE = 1 / 16
SHIFT_ENTRIES = 1000
MIN_GAIN_BYTES = 2 * 2**20  # a round that frees less is the last
# The heap is trimmed here only if its addresses span at most this many times the memory limit.
MAX_HEAP_FACTOR = 4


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
        self._resident_bytes = resident
        self._trim = trim
        self._clock = clock

        tiers_bytes = store.hot.capacity + store.warm.capacity
        self._limit_bytes = resident() + SLACK_BYTES + int(FACTOR * tiers_bytes)

        self._work: Iterator[None] | None = None  # the remaining steps of the current attempt
        self._trim_at = self._defragment_at = self.due = clock()
        self._spent_s = 0.0  # on the current defragmentation
        self._entries_at_last_attempt = 0  # in the hot tier

    def turn(self) -> None:
        """Check the memory or continue to reclaim it for one time slice, and update ``due``."""
        now = self._clock()
        # A late call means that the shard is busy. Take a longer slice, to still make progress.
        delay_s = max(0.0, now - self.due)
        slice_ends_at = now + min(SLICE_S + delay_s / 2, MAX_SLICE_S)

        if self._work is None:
            self._work = self._reclaim_if_needed(now)

        for _ in self._work:  # Each iteration does one short step.
            step_ended_at = self._clock()
            if step_ended_at >= slice_ends_at:
                self._spent_s = self._spent_s + step_ended_at - now
                self.due = step_ended_at + REST_S
                return

        self._work = None
        self.due = now + CHECK_INTERVAL_S

    def _reclaim_if_needed(self, now: float) -> Iterator[None]:
        """Trim the heap and defragment if the process is too large, yielding after each step."""
        # Attempts are normally separated by pauses, which end at `_trim_at` and `_defragment_at`.
        # End them early if the number of entries has changed a lot, because their sizes have too.
        entry_count = self._store.hot_index.count
        count_change = abs(entry_count - self._entries_at_last_attempt)
        max_normal_change = max(SHIFT_SHARE * self._entries_at_last_attempt, SHIFT_ENTRIES)
        if count_change > max_normal_change:
            self._trim_at = self._defragment_at = now

        if now < self._trim_at or self._resident_bytes() <= self._limit_bytes:
            return

        self._entries_at_last_attempt = entry_count
        yield from self._trim(MAX_HEAP_FACTOR * self._limit_bytes)
        if now >= self._defragment_at:
            yield from self._defragment()
        self._trim_at = self._clock() + PAUSE_S

    def _defragment(self) -> Iterator[None]:
        """Defragment in rounds, until the process is small enough or a round frees too little."""
        self._spent_s = 0.0
        previous_bytes = math.inf
        while True:
            size_bytes = self._resident_bytes()
            is_shrinking = size_bytes < previous_bytes - MIN_GAIN_BYTES
            if size_bytes <= self._limit_bytes or not is_shrinking:
                break

            previous_bytes = size_bytes
            yield from defragment(self._store)
            yield from self._trim(MAX_HEAP_FACTOR * self._limit_bytes)

        # Pause in proportion to the time spent, to keep the overall cost low.
        self._defragment_at = self._clock() + PAUSE_FACTOR * self._spent_s
