"""Rewrites the entries that should stay, before a full disk evicts the log's oldest blocks.

While enough of the log is dead, all live entries are rewritten. Otherwise only those that have been
read are, and each rewrite costs one *credit*, which is earned by writing new entries.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.blocks import MAX_ENTRIES, Record, record_of
from tiercluster.node.common.cold_messages import DEFAULT_READ_TIMEOUT_S
from tiercluster.node.common.failures import Failure
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.tier_index import (
    COLD,
)

from .block_writer import BlockWriter
from .cold_queue import BATCH_BYTES, ColdQueue, Excerpts
from .entry_store import EntryStore
from .tiering import Tiering

# A step of `SecondChance` ends at either of these limits, or at BATCH_BYTES.
STEP_ENTRIES = 256
STEP_BLOCKS = 4096
# The share of the writes to a disk full of live entries that may be rewrites. Without a limit, a
# disk whose entries were all read would be rewritten completely to make room for one more.
CREDIT_PER_WRITTEN_ENTRY = 0.8
COMPACTED_BYTES = 64 * 2**20  # that the rescue scan may pass in one step of a compaction
MAX_CREDIT = 100_000  # entries

_Locations = list[tuple[int, int]]  # for each entry, its block's serial and its index in the block


class _ScanStep(NamedTuple):
    """The entries that one step of the rescue scan has chosen to rewrite."""

    locations: _Locations
    end_serial: int  # the block at which the scan continues
    size_bytes: int  # the unpacked size of the blocks that must be read


def _set_bits_of(mask: int) -> list[int]:
    """Return the positions of the bits that are set: [0, 2] for 0b101."""
    return [position for position in range(mask.bit_length()) if (mask >> position) & 1]


class SecondChance(Job):
    """Saves entries from eviction by rewriting them before a full disk drops their old blocks.

        oldest block ... scan ... due ......................... newest block <-- warm <--.
                           '-- still the key's entry, and read since it was packed -----'

    This turns the disk's FIFO order into CLOCK. As long as the disk has room for all live entries,
    all of them are repacked, and writes wait for that: dead bytes leave before live ones.

    One step is under way at a time.

    Attributes:
        kept: Counts the entries repacked while the disk had to evict other live entries.
        compacted: Counts the other repacked entries.
        is_stopped: A shutdown needs the disk for the entries in memory.
    """

    def __init__(
        self, store: EntryStore, tiering: Tiering, queue: ColdQueue, writer: BlockWriter
    ) -> None:
        self._store = store
        self._log = store.log
        self._budget = store.budget
        self._tiering = tiering
        self._queue = queue
        self._writer = writer

        self.is_reading = False  # whether the disk is reading entries that are to be rewritten
        self.is_stopped = False  # set during a shutdown
        self._compacts_until = 0  # a compaction rewrites all blocks below this serial; 0 for none

        # If not all live entries fit on the disk, rewrites are limited to a share of its writes.
        self._allowed_rewrites = 0.0
        self._counted_writes = 0  # the written entries that have been added to that allowance

        # The number of entries rewritten while others had to be evicted, and at other times.
        self.kept = 0
        self.compacted = 0

    @property
    def is_busy(self) -> bool:
        return self._log.waits_for_rescue_scan and self._store.is_disk_writable

    def compact(self, until: int) -> None:
        """Start rewriting the disk log's live entries, so that its old blocks can be deleted.

        This covers the blocks with serials below ``until``. With 0, it stops.
        """
        self._compacts_until = until
        if until and not self.is_reading:
            self._log.rewind()

    def counters(self) -> Counters:
        return ("second_chances", self.kept), ("compacted", self.compacted)

    def stop(self) -> None:
        self.is_stopped = True

    @property
    def is_compacting(self) -> bool:
        return (
            self._log.rescue_scan_serial < self._compacts_until
            and not self._log.must_evict_live_entries
        )

    @property
    def _bytes_to_scan(self) -> int:
        """The bytes of the disk log that should now be scanned for entries to save from eviction.

        A compaction continues only when its last step is on the disk, so that data does not pile up
        in memory.
        """
        is_ready = self.is_compacting and not self._writer.is_busy
        return max(self._log.bytes_due_for_scan, COMPACTED_BYTES if is_ready else 0)

    def tick(self, now: float) -> None:
        """Start reading the next entries that should be rewritten before the disk evicts them.

        A full disk evicts its oldest blocks. A scan runs ahead of that, and saves their entries by
        writing them again.
        """
        self._adjust_disk_space(now)
        if self._bytes_to_scan <= 0 or self.is_reading or not self._store.is_disk_writable:
            return

        # Each entry that has been written earns a fraction of one rewrite. If not all live entries
        # fit on the disk, this keeps rewrites from crowding out new writes.
        newly_written = self._writer.written - self._counted_writes
        self._counted_writes = self._writer.written
        earned_rewrites = CREDIT_PER_WRITTEN_ENTRY * newly_written
        self._allowed_rewrites = min(self._allowed_rewrites + earned_rewrites, MAX_CREDIT)
        if self._log.must_evict_live_entries and not self._may_rewrite_on_full_disk:
            return

        locations, end_serial, size_bytes = self._choose_entries()
        if not locations:  # the scanned blocks have nothing to save
            self._log.advance_rescue_scan(end_serial)
            return

        block_serials, positions_in_blocks = zip(*locations, strict=True)
        self.is_reading = self._queue.read(
            block_serials,
            positions_in_blocks,
            deliver=partial(self._repack_read_entries, locations, end_serial),
            now=now,
            until=now + DEFAULT_READ_TIMEOUT_S,
            size_bytes=size_bytes,
        )

    @property
    def _may_rewrite_on_full_disk(self) -> bool:
        """Whether more rewrites are allowed, and memory has room for their entries."""
        return self._allowed_rewrites > 0 and not self.is_stopped and not self._tiering.is_full

    def _adjust_disk_space(self, now: float) -> None:
        """Shrink the disk's log of compressed blocks, if it has more space than it may use now."""
        budget = self._budget
        is_idle = not self._is_log_changing

        # The tier may be allowed to exceed its configured size for a while. When that ends, it
        # shrinks in small steps. Each step evicts the oldest blocks, so it must wait until the
        # rescue scan has rewritten their live entries.
        budget.grow_to_fit()
        if budget.is_over_allowed_size and is_idle:
            has_scan_caught_up = self._log.bytes_due_for_scan <= 0
            if has_scan_caught_up:
                budget.shrink_toward_configured_size()

        if self._store.is_frozen_for_shutdown:
            return
        if budget.excess_bytes > 0:  # the file system is too full
            self._writer.shrink_log_to_fit(now)
        if is_idle and budget.has_parts_or_rows:  # large and persistent values share the disk
            self._writer.shrink_log_for_other_data(now)

    @property
    def _is_log_changing(self) -> bool:
        """Whether entries of the log are being written, rewritten or freed."""
        has_entries_to_free = bool(self._store.packed.leaves_to_release)
        return self._writer.is_busy or self.is_reading or has_entries_to_free

    def _choose_entries(self) -> _ScanStep:
        """Scan the next old blocks on the disk, and choose the entries to save from eviction."""
        log = self._log
        locations = _Locations()
        size_bytes = 0
        serial = log.rescue_scan_serial
        unscanned_bytes = self._bytes_to_scan
        saves_only_read_entries = log.must_evict_live_entries

        # The blocks that are still being written cannot be read yet.
        end_of_written_blocks = log.end - self._writer.blocks_under_way
        end_serial = min(end_of_written_blocks, serial + STEP_BLOCKS)

        while serial < end_serial and unscanned_bytes > 0:
            is_step_full = len(locations) >= STEP_ENTRIES or size_bytes >= BATCH_BYTES
            if is_step_full:
                break

            # Each of the block's masks has one bit for each of its entries.
            block_position = serial - log.first_serial  # in the log's arrays
            entries_to_save = log.live_masks[block_position]
            if saves_only_read_entries:
                entries_to_save &= log.read_masks[block_position]

            if entries_to_save:
                locations += [(serial, ordinal) for ordinal in _set_bits_of(entries_to_save)]
                size_bytes += log.unpacked_kib[block_position] * 1024
            serial += 1
            unscanned_bytes -= log.disk_bytes[block_position]

        return _ScanStep(locations, end_serial=serial, size_bytes=size_bytes)

    def _repack_read_entries(
        self, locations: _Locations, end_serial: int, answer: Excerpts | Failure, now: float
    ) -> None:
        """Rewrite the old entries that the disk has just read, so that they escape eviction.

        ``locations`` has each entry's block (by serial number) and its position in that block.
        Afterwards the scan continues at the block ``end_serial``.
        """
        store = self._store
        log = self._log
        self.is_reading = False
        if isinstance(answer, Failure) or not store.is_disk_writable:
            return

        must_evict_live_entries = log.must_evict_live_entries
        for (serial, ordinal), record in zip(locations, map(record_of, answer), strict=True):
            # Skip an entry that was evicted, deleted or overwritten while the disk was reading it.
            # Rewriting it would bring the old value back.
            if serial < log.oldest_serial:
                continue
            block_position = serial - log.first_serial
            entry_bit = 1 << ordinal
            if not log.live_masks[block_position] & entry_bit:
                continue

            if record is None:  # the entry is corrupt
                store.record_loss(None, "unreadable")
            else:
                self._repack(record, serial, ordinal, must_evict_live_entries, now)
            log.release(serial - log.first_serial, entry_bit)  # the old copy is dead now

        log.advance_rescue_scan(end_serial)
        self._tiering.make_room(now)

    def _repack(
        self, record: Record, serial: int, ordinal: int, must_evict_live_entries: bool, now: float
    ) -> None:
        """Store an entry from an old disk block again, if it is still the key's current entry.

        The entry was read from position ``ordinal`` of the block ``serial``. If the disk has room
        for all live entries, it goes straight back to the disk. Otherwise it goes to the warm tier.
        """
        store = self._store
        slot = slot_of(record.key)
        index_entry = store.packed.index.find(record.key, slot)
        if index_entry is None:
            return

        address, expires = index_entry
        _, current_serial, _ = store.packed.locate(address)
        is_current_entry = current_serial == serial and address % MAX_ENTRIES == ordinal
        if not is_current_entry:
            return

        store.packed.forget(record.key, slot)
        is_expired = expires <= store.expired_before(slot, now)
        if is_expired or store.is_hidden_by_tombstone(record.key, slot, record.version):
            return

        if must_evict_live_entries:
            self._tiering.move(record, slot, expires, now)
            self.kept += 1
            self._allowed_rewrites -= 1
        else:
            self._tiering.move(record, slot, expires, now, to=(COLD,))
            self.compacted += 1
