"""Writes blocks of entries from memory to the log on the disk, the oldest first.

A full log evicts its oldest blocks. The rescue scan scans those blocks beforehand, and rescues the
entries that should stay.

A block stays readable in memory until it is on disk, and remains there if the write fails.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import partial
from itertools import chain
from typing import NamedTuple

from tiercluster.node.common.cold_messages import ColdTrim, ColdWritten
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.store.tables.log_table import HEADER_BYTES
from tiercluster.node.store.tiers.cold import EVICTION_ZONE_DIVISOR
from tiercluster.node.store.tiers.warm import Blocks

from .cold_queue import ColdQueue, ColdResult, Finish
from .entry_store import EntryStore

MESSAGE_BYTES = 2**20  # one block may be larger
RETRY_PAUSE_S = 0.02  # after a failure


class _BlockToWrite(NamedTuple):
    """A block that has been chosen for the disk, and the collection in memory that holds it."""

    number: int
    data: bytes
    source: Blocks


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
        return bool(self.blocks_under_way or self._packed.queued_for_disk.size_bytes)

    @property
    def _is_too_large(self) -> bool:
        """Whether the disk log is above its target size, or contains only discarded blocks."""
        if not self._budget.log_bytes:
            return self._log.has_discarded_blocks
        return self._budget.log_bytes > self._budget.log_target

    def write(self, excess_bytes: int, now: float) -> None:
        """Start writing a batch of blocks from memory to the disk, if the disk is ready for one.

        ``excess_bytes`` is how far the warm tier is above its capacity. A write to a full disk
        evicts the oldest blocks, so it may have to wait until a scan has rescued their live
        entries, and the persistent ones among them have their rows.
        """
        self._budget.grow_to_fit()  # use temporary extra capacity, if any has been granted
        is_writing = self.blocks_under_way > 0
        is_paused = now < self._pause_until
        if is_writing or is_paused or not self._store.is_disk_writable:
            return
        if self._log.waits_for_rescue_scan:
            return

        # Choose the blocks for one write: first the queued ones, then the warm tier's oldest.
        max_bytes = min(MESSAGE_BYTES, self._budget.log_limit_bytes // EVICTION_ZONE_DIVISOR)
        batch = []
        size_bytes = 0
        for block in chain(self._queued_blocks(), self._oldest_warm_blocks(excess_bytes)):
            batch.append(block)
            size_bytes += len(block.data)
            if size_bytes >= max_bytes:
                break

        self._budget.note_write(size_bytes)
        # Check again, because a large write evicts more blocks, so the scan must be further ahead.
        if not batch or self._log.waits_for_rescue_scan:
            return
        if self._store.log_waits_for_ledger(now):
            return

        # Give the blocks the log's next serial numbers, and have the disk write them.
        self.blocks_under_way = len(batch)
        first_serial = self._log.reserve(len(batch))
        data_with_serials = tuple(enumerate([block.data for block in batch], first_serial))

        # A full disk may have lowered the log's limit below the size of this write. Try the write
        # anyway, because only a successful write lets the limit rise again.
        capacity = max(self._budget.log_limit_bytes, size_bytes + HEADER_BYTES * len(batch))
        on_answer = partial(self._finish_write, batch, first_serial, capacity)
        self._queue.write(data_with_serials, capacity, on_answer, now)

    def shrink_log_for_other_data(self, now: float) -> None:
        """Shrink the log if parts or ledger rows need its space.

        A write to the log would do that too, but none may come. Only the oldest segment file is
        deleted, and only after the entries that are to stay have been rewritten.
        """
        if not self._is_too_large or self._log.waits_for_rescue_scan or self._is_trimming:
            return
        if self._store.log_waits_for_ledger(now):
            return
        if self._store.is_disk_writable and now >= self._pause_until:
            # Asking for one byte less deletes exactly the oldest segment file.
            self._start_trim(max(self._budget.log_bytes - 1, 0), now)

    def shrink_log_to_fit(self, now: float) -> None:
        """Shrink the log if the tier is too large for its file system, even while out of service.

        This does not wait for live entries to be moved, since there may be no space for them.
        """
        if self._is_too_large and not self._is_trimming and now >= self._pause_until:
            budget = self._budget
            max_bytes = max(budget.log_target, budget.log_bytes - budget.excess_bytes)
            self._start_trim(max_bytes, now)

    def drop_dead_files(self, done: Finish, now: float) -> bool:
        """Have the oldest files of the log deleted, up to the first live entry."""
        log = self._log
        written_serials = range(log.oldest_serial, log.end - self.blocks_under_way)
        live_serials = (
            serial for serial in written_serials if log.live_masks[serial - log.first_serial]
        )
        first_live_serial = next(live_serials, written_serials.stop)
        trim(self._store, self._queue, sys.maxsize, now, then=done, before=first_live_serial)
        return True

    def _start_trim(self, max_bytes: int, now: float) -> None:
        """Ask the cold process to shrink the log to ``max_bytes``, and pause if that fails."""

        def finish(answer: ColdResult, now: float) -> None:
            self._is_trimming = False
            if not isinstance(answer, ColdWritten):
                self._pause_until = now + RETRY_PAUSE_S

        self._is_trimming = True
        trim(self._store, self._queue, min(max_bytes, self._budget.log_bytes), now, finish)

    def _queued_blocks(self) -> Iterator[_BlockToWrite]:
        """Yield the blocks that bypass the warm tier and go straight to the disk."""
        queued_for_disk = self._packed.queued_for_disk
        queued_for_disk.seal()
        for number, block in queued_for_disk.by_number.items():
            yield _BlockToWrite(number, block.data, queued_for_disk)

    def _oldest_warm_blocks(self, excess_bytes: int) -> Iterator[_BlockToWrite]:
        """Yield the warm tier's oldest compressed blocks, until they add up to ``excess_bytes``."""
        warm = self._packed.warm.blocks
        # A block gets its compressed `data` when it is full. If even the oldest block is not full,
        # as happens when only large values have followed it, compress that block now.
        if excess_bytes > 0 and warm.by_number and not warm.by_number[warm.first].data:
            warm.seal()

        for number, block in warm.by_number.items():
            if excess_bytes <= 0:
                break
            if block.data:
                excess_bytes -= len(block.data)
                yield _BlockToWrite(number, block.data, warm)

    def _finish_write(
        self,
        batch: list[_BlockToWrite],
        first_serial: int,
        capacity: int,
        answer: ColdResult,
        now: float,
    ) -> None:
        """Handle the disk's answer to a write of blocks. If it has failed, they stay in memory.

        The blocks were written under consecutive serial numbers, beginning with ``first_serial``.
        """
        self.blocks_under_way = 0
        self._budget.note_write(0)  # no write is under way any more
        # If the log was emptied after the write was sent, it has moved on past these serials.
        was_store_emptied = first_serial < self._log.oldest_serial

        if not isinstance(answer, ColdWritten):
            self._pause_until = now + RETRY_PAUSE_S

            # A write that has timed out may still be carried out, so count its space too. If not:
            # 1. The retry puts the same blocks on the disk a second time.
            # 2. The disk fills up sooner than we expect.
            # 3. It evicts old blocks before their live entries have been rescued.
            has_timed_out = isinstance(answer, Failure) and answer.kind is FailureKind.TIMEOUT
            if has_timed_out and not was_store_emptied:
                self._count_disk_space(batch, first_serial)
            return
        if was_store_emptied:
            return

        # Remove the written blocks from memory, and enter them in the table of the disk log.
        offset = self._log.written_bytes  # before this batch
        self._count_disk_space(batch, first_serial)
        for serial, (number, data, source) in enumerate(batch, first_serial):
            self.bytes_written += len(data)
            if number in source.by_number:  # otherwise it was discarded during the write
                block = source.remove(number)
                self._log.add(number, serial, block)
                self._packed.waiting.note_written(number, offset)
                self.written += block.live.bit_count()

        # Account for the old blocks that the disk no longer has.
        removed_count = self._packed.evict_from_log(answer.oldest)
        self._budget.note_log(answer.size_bytes)

        # A disk with this much room had no reason to evict, so it must have been replaced.
        is_half_empty = answer.size_bytes < min(capacity, self._budget.log_limit_bytes) // 2
        if is_half_empty:
            self._store.record_loss(None, "tier_lost", removed_count)
        else:
            self._store.note_evicted(removed_count, now)

    def _count_disk_space(self, batch: list[_BlockToWrite], first_serial: int) -> None:
        for serial, block in enumerate(batch, first_serial):
            self._log.occupy(serial, len(block.data))


def _record_trim(store: EntryStore, answer: ColdWritten, end_serial: int, now: float) -> None:
    """Forget the old blocks that the disk has deleted, and count their entries as evicted.

    ``end_serial`` is the serial number that followed the newest block when the trim began.
    """
    if not store.budget.log_bytes:
        # This node has already discarded the whole log. Note whether the disk still has blocks.
        store.log.note_discarded_blocks(are_left=bool(answer.oldest))
        return

    oldest_kept_serial = answer.oldest or end_serial  # 0 means that no block is left
    evicted_count = store.packed.evict_from_log(oldest_kept_serial)
    store.budget.note_log(answer.size_bytes)
    store.note_evicted(evicted_count, now)


def trim(
    store: EntryStore,
    queue: ColdQueue,
    max_bytes: int,
    now: float,
    then: Finish | None = None,
    before: int = 0,
) -> None:
    """Tell the disk process to delete the log's oldest blocks until ``max_bytes`` remain.

    Blocks have rising serial numbers. Any file whose blocks all have serials below ``before`` is
    deleted too. The optional callback ``then`` gets the disk's answer. This works even while the
    disk is out of service.
    """
    end_serial = store.log.end

    def finish(answer: ColdResult, now: float) -> None:
        if isinstance(answer, ColdWritten):
            _record_trim(store, answer, end_serial, now)
        if then is not None:
            then(answer, now)

    queue.submit(lambda request_id: ColdTrim(request_id, max_bytes, before), finish, now)
