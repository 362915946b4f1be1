"""Repacks entries that have been read, shortly before a full disk evicts their blocks.

    oldest block ... hand ... horizon ..................... newest block <-- warm <--.
                       '-- marked as read, and still the key's entry --------------'

This turns the disk's FIFO order into CLOCK. An entry that is not repacked in time becomes a miss.
"""

from __future__ import annotations

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.node.tiers.blocks import Record
from tiercluster.node.tiers.entry import COLD

from .block_reads import BlockReads, Results
from .block_writer import BlockWriter
from .sight import Below, Found
from .store import EntryStore
from .tiering import Tiering

STEP_ENTRIES, STEP_BYTES, STEP_BLOCKS = 128, 2**20, 1024  # one step ends at any of these
# The share of entries written to disk that may be second chances. Without a limit, a disk whose
# entries were all read would be rewritten completely to make room for one more.
MOST_KEPT_SHARE = 0.8
MOST_CREDIT = 100_000  # entries


class SecondChance:
    """One step is under way at a time. ``kept`` counts entries."""

    def __init__(
        self, store: EntryStore, tiering: Tiering, reads: BlockReads, writer: BlockWriter
    ) -> None:
        self._store = store
        self._disk = store.packed.disk
        self._tiering = tiering
        self._reads = reads
        self._writer = writer
        self._is_reading = self._is_stopped = False
        self._credit, self._credited = 0.0, 0
        self.kept = 0

    def tick(self, now: float) -> None:
        if self._disk.due_bytes <= 0 or self._is_reading or not self._may_write:
            return
        written, self._credited = self._writer.written - self._credited, self._writer.written
        self._credit = min(self._credit + MOST_KEPT_SHARE * written, MOST_CREDIT)
        if self._credit > 0 and not self._tiering.is_full and (due := self._advance()):
            self._is_reading = True
            if not self._reads.ask([Below(b"", 0, at, COLD) for at in due], self._arrived, now):
                self._is_reading = False

    def stop(self) -> None:
        """Stop for a shutdown, which needs the disk's bandwidth to save the entries in memory."""
        self._is_stopped = True

    @property
    def _may_write(self) -> bool:
        return not self._is_stopped and COLD in self._store.tier_health.writable

    def _advance(self) -> list[int]:
        """Advance the hand through the blocks that are due; return their marked addresses."""
        disk, marks = self._disk, self._store.packed.marks
        oldest = max(disk.first, disk.oldest)
        blocks_a_byte = (disk.newest + 1 - oldest) / disk.size_bytes
        disk.hand = max(disk.hand, oldest)
        step = min(int(STEP_BYTES * blocks_a_byte) + 1, STEP_BLOCKS)
        end = min(oldest + disk.due_bytes * blocks_a_byte, disk.hand + step)
        due: list[int] = []
        while disk.hand < end and len(due) < STEP_ENTRIES:
            due += marks.in_block(disk.hand)
            disk.hand += 1
        return due

    def _arrived(self, results: Results, now: float) -> None:
        self._is_reading = False
        for address, record in results.items():
            if isinstance(record, Record) and record.key and self._may_write:
                self._keep(record, address, now)
        self._tiering.make_room(now)

    def _keep(self, record: Record, address: int, now: float) -> None:
        """Repack an entry. Look it up again first: it may have been written, touched or cleared."""
        key, slot, packed = record.key, slot_of(record.key), self._store.packed
        found = packed.find(key, slot, now, {address: record})
        if not isinstance(found, Found) or found.address != address:
            return
        packed.forget(key, slot)
        self.kept += self._tiering.pack(found.record(key), slot, now)
        self._credit -= 1
