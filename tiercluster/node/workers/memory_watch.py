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

# The memory of the hot and warm tiers without fragmentation, as a multiple of their capacity.
TIER_OVERHEAD_FACTOR = 1.15
SLACK_BYTES = 4 * 2**20  # for what a node allocates after its start, whatever it holds
CHECK_INTERVAL_S = 0.25
SLICE_S = 0.001  # of work in one turn
MAX_SLICE_S = 0.004  # the same, after the shard has had a long turn
REST_S = 0.002  # between two slices
PAUSE_S = 10.0  # between two tries
PAUSE_FACTOR = 100  # after defragmenting: so many times as long as that took
# The pauses end early if the number of entries in hot changes by more than both of these.
LARGE_CHANGE_SHARE = 1 / 16
LARGE_CHANGE_ENTRIES = 1000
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
        """Work out how large the process may grow before memory is reclaimed."""
        self._store = store
        self._resident_bytes = resident  # returns the process's current size
        self._trim_heap = trim  # returns free pages to the system, in short steps
        self._clock = clock

        # The limit is the process's size now, while it is empty, plus what full tiers will take.
        tiers_bytes = store.hot.capacity + store.warm.capacity
        self._limit_bytes = resident() + SLACK_BYTES + int(TIER_OVERHEAD_FACTOR * tiers_bytes)

        self.due = clock()  # when the event loop must next call `turn`
        self._next_trim_at = self.due
        self._next_defragment_at = self.due
        self._remaining_steps: Iterator[None] | None = None  # of the attempt that is under way
        self._defragment_time_s = 0.0  # spent on the current defragmentation
        self._entries_at_last_attempt = 0  # in the hot tier

    def turn(self) -> None:
        """Check the process's memory, or continue to reclaim some, for about a millisecond.

        The work is a generator of short steps, so that requests are served in between. Afterwards,
        ``self.due`` says when to call this again.
        """
        now = self._clock()

        # A busy event loop calls late, and so gets longer slices.
        delay_s = max(0.0, now - self.due)
        slice_ends_at = now + min(SLICE_S + delay_s / 2, MAX_SLICE_S)

        if self._remaining_steps is None:
            self._remaining_steps = self._reclaim_if_needed(now)

        for _ in self._remaining_steps:  # Each iteration does one short step.
            step_ended_at = self._clock()
            if step_ended_at >= slice_ends_at:  # Continue in a later call.
                self._defragment_time_s = self._defragment_time_s + step_ended_at - now
                self.due = step_ended_at + REST_S
                return

        self._remaining_steps = None  # The attempt is complete, or none was needed.
        self.due = now + CHECK_INTERVAL_S

    def _reclaim_if_needed(self, now: float) -> Iterator[None]:
        """Give memory back to the system if the process is too large, yielding after each step.

        Trimming returns the heap's free pages. Defragmenting moves entries together to free more
        pages, and costs more. After either has run, it is not repeated until a pause has passed.
        """
        # If the hot tier has far more or fewer entries than at the last attempt, entries of another
        # size have replaced the old ones. That fragments the heap anew, so end both pauses early.
        old_count = self._entries_at_last_attempt
        change = abs(self._store.hot_index.count - old_count)
        if change > max(LARGE_CHANGE_SHARE * old_count, LARGE_CHANGE_ENTRIES):
            self._next_trim_at = now
            self._next_defragment_at = now

        if now < self._next_trim_at:
            return
        if self._resident_bytes() <= self._limit_bytes:
            return

        self._entries_at_last_attempt = self._store.hot_index.count
        max_heap_bytes = MAX_HEAP_FACTOR * self._limit_bytes  # A larger heap is not trimmed here.
        yield from self._trim_heap(max_heap_bytes)
        if now >= self._next_defragment_at:
            yield from self._defragment()
        self._next_trim_at = self._clock() + PAUSE_S

    def _defragment(self) -> Iterator[None]:
        """Defragment in rounds, until the process is small enough or a round frees too little."""
        self._defragment_time_s = 0.0
        previous_bytes = math.inf
        while True:
            size_bytes = self._resident_bytes()
            is_shrinking = size_bytes < previous_bytes - MIN_GAIN_BYTES  # true in the first round
            if size_bytes <= self._limit_bytes or not is_shrinking:
                break

            previous_bytes = size_bytes
            yield from defragment(self._store)
            yield from self._trim_heap(MAX_HEAP_FACTOR * self._limit_bytes)

        # Pause in proportion to the time spent, to keep the overall cost low.
        self._next_defragment_at = self._clock() + PAUSE_FACTOR * self._defragment_time_s
