"""Moves blocks from memory to the disk: one message at a time, the oldest blocks first.

A block stays readable in memory until it is on disk, and remains there if the write fails.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import partial
from itertools import chain

from tiercluster.node.common.cold_messages import ColdTrim, ColdWritten
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.store.tables.log_table import HEADER_BYTES
from tiercluster.node.store.tiers.cold import DUE_SHARE
from tiercluster.node.store.tiers.warm import Blocks

from .cold_queue import ColdQueue, ColdResult, Finish
from .entry_store import EntryStore

MESSAGE_BYTES = 2**20  # one block may be larger
PAUSE_S = 0.02  # after a failure

_Chosen = list[tuple[int, bytes, Blocks]]  # number and content of each block, and where it is


class BlockWriter(Job):
    """Writes blocks to the log on the disk, and shrinks that log when its space is needed.

    Attributes:
        written: Counts the entries written to disk.
        bytes_written: The size of their blocks.
    """

    def __init__(self, store: EntryStore, queue: ColdQueue) -> None:
        self._store = store
        self._packed = store.packed
        self._log = store.log
        self._budget = store.budget
        self._queue = queue
        self.blocks_under_way = 0
        self._pause_until = 0.0
        self._is_trimming = False
        self.written = self.bytes_written = 0

    def counters(self) -> Counters:
        return ("written_to_disk", self.written), ("cold_bytes_written", self.bytes_written)

    @property
    def is_busy(self) -> bool:
        return bool(self.blocks_under_way or self._packed.leaving.size_bytes)

    @property
    def _is_too_large(self) -> bool:
        """Whether the disk log is above its target size, or contains only discarded blocks."""
        if not self._budget.log_bytes:
            return self._log.has_leftovers
        return self._budget.log_bytes > self._budget.log_target

    def write(self, excess_bytes: int, now: float) -> None:
        """Start writing a batch of blocks from memory to the disk.

        The batch takes the blocks that go straight to disk, and then up to about ``excess_bytes``
        of the warm tier's oldest blocks.

        Does nothing while another write is in flight.
        """
        is_open = self._store.is_disk_writable
        self._budget.borrow()
        is_busy = self.blocks_under_way or now < self._pause_until
        if is_busy or not is_open or self._log.waits_for_clock_hand:
            return
        chosen: _Chosen = []
        size = 0
        most = min(MESSAGE_BYTES, self._budget.log_room // DUE_SHARE)
        for candidate in chain(self._leaving(), self._of_warm(excess_bytes)):
            chosen.append(candidate)
            size += len(candidate[1])
            if size >= most:
                break
        self._budget.note_write(size)
        if chosen and not self._log.waits_for_clock_hand:
            self.blocks_under_way = len(chosen)
            first = self._log.reserve(len(chosen))
            blocks = tuple(enumerate([data for _, data, _ in chosen], first))
            # The limit may be less than this one write: a disk that held one small block was full,
            # so its limit sank to less than that block. If the write were refused for it, no write
            # would ever succeed, and only one that does lets the limit rise again. So the write
            # takes the place of all else, and the disk itself says whether it has the room.
            capacity = max(self._budget.log_room, size + HEADER_BYTES * len(blocks))
            self._queue.write(blocks, capacity, partial(self._finish, chosen, first, capacity), now)

    def make_way_for_files(self, now: float) -> None:
        """Shrink the disk log if large values or persistent entries need its space.

        A write to the log would do that too, but none may come. Only the oldest segment file is
        deleted, and only after the entries that are to stay have been rewritten.
        """
        if not self._is_too_large or self._log.waits_for_clock_hand or self._is_trimming:
            return
        if self._store.is_disk_writable and now >= self._pause_until:
            self._trim(max(self._budget.log_bytes - 1, 0), now)

    def give_way(self, now: float) -> None:
        """Shrink the log if the tier is too large for its file system, even while out of service.

        This does not wait for live entries to be moved, since there may be no space for them.
        """
        if self._is_too_large and not self._is_trimming and now >= self._pause_until:
            self._trim(
                max(self._budget.log_target, self._budget.log_bytes - self._budget.excess_bytes),
                now,
            )

    def drop_dead_files(self, done: Finish, now: float) -> bool:
        """Have the oldest files of the log deleted, up to the first live entry."""
        written = range(self._log.oldest, self._log.end - self.blocks_under_way)
        before = next(
            (serial for serial in written if self._log.live[serial - self._log.first]), written.stop
        )
        trim(self._store, self._queue, sys.maxsize, now, done, before)
        return True

    def _trim(self, max_bytes: int, now: float) -> None:
        def finish(answer: ColdResult, now: float) -> None:
            self._is_trimming = False
            if not isinstance(answer, ColdWritten):
                self._pause_until = now + PAUSE_S

        self._is_trimming = True
        trim(self._store, self._queue, min(max_bytes, self._budget.log_bytes), now, finish)

    def _leaving(self) -> Iterator[tuple[int, bytes, Blocks]]:
        leaving = self._packed.leaving
        leaving.seal()
        for number, block in leaving.by_number.items():
            yield number, block.data, leaving

    def _of_warm(self, excess_bytes: int) -> Iterator[tuple[int, bytes, Blocks]]:
        warm = self._packed.warm.blocks
        if excess_bytes > 0 and warm.by_number and not warm.by_number[warm.first].data:
            warm.seal()  # large values have come since it was opened
        for number, block in warm.by_number.items():
            if excess_bytes <= 0:
                break
            if block.data:  # else it is open
                excess_bytes -= len(block.data)
                yield number, block.data, warm

    def _finish(
        self, chosen: _Chosen, first: int, capacity: int, answer: ColdResult, now: float
    ) -> None:
        store = self._store
        self.blocks_under_way = 0
        self._budget.note_write(0)
        if not isinstance(answer, ColdWritten):
            self._pause_until = now + PAUSE_S
        if first < self._log.oldest:
            return  # the store has been emptied since
        # A write that is too late takes its room all the same:
        # 1. The host is busy. A write misses its deadline, is carried out, and is sent again.
        # 2. The store has these blocks twice, so it is full sooner than the hand expects.
        # 3. It evicts blocks that the hand has not reached, with all that is alive in them.
        is_late = isinstance(answer, Failure) and answer.kind is FailureKind.TIMEOUT
        if is_late or isinstance(answer, ColdWritten):
            for serial, (_, data, _) in enumerate(chosen, first):
                self._log.occupy(serial, len(data))
        if not isinstance(answer, ColdWritten):
            return
        for serial, (number, data, blocks) in enumerate(chosen, first):
            self.bytes_written += len(data)
            if number in blocks.by_number:
                self._log.add(number, serial, block := blocks.remove(number))
                self.written += block.live.bit_count()
        gone = self._log.evict(answer.oldest)
        self._budget.note_log(answer.size_bytes)
        # If there was room, this must be another disk.
        if answer.size_bytes < min(capacity, self._budget.log_room) // 2:
            store.lose(None, "tier_lost", gone)
        else:
            store.note_evicted(gone, now)


def trim(
    store: EntryStore,
    queue: ColdQueue,
    max_bytes: int,
    now: float,
    then: Finish | None = None,
    before: int = 0,
) -> None:
    """Have the disk process evict its log down to ``max_bytes``, even while out of service.

    Log files that hold only blocks numbered below ``before`` are deleted too. The callback ``then``
    gets the process's answer.
    """
    log = store.log
    budget = store.budget
    end = log.end

    def finish(answer: ColdResult, now: float) -> None:
        if isinstance(answer, ColdWritten) and budget.log_bytes:  # else it was emptied since
            gone = log.evict(answer.oldest or end)
            budget.note_log(answer.size_bytes)
            store.note_evicted(gone, now)
        elif isinstance(answer, ColdWritten):
            log.note_leftovers(are_left=bool(answer.oldest))
        if then is not None:
            then(answer, now)

    queue.submit(lambda request_id: ColdTrim(request_id, max_bytes, before), finish, now)
