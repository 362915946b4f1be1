"""Repacks entries shortly before a full disk evicts their blocks.

    oldest block ... hand ... due ......................... newest block <-- warm <--.
                       '-- still the key's entry, and read since it was packed -----'

This turns the disk's FIFO order into CLOCK. As long as the disk is not crowded, all live entries
are repacked, and writes wait for that: dead bytes leave before live ones.
"""

from __future__ import annotations

from functools import partial

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.node.failures import Failure
from tiercluster.node.tiers.blocks import MOST_ENTRIES, Record, record_of
from tiercluster.node.tiers.entry import COLD

from .block_writer import BlockWriter
from .cold_queue import BATCH_BYTES, PATIENCE_S, ColdQueue, Parts
from .store import EntryStore
from .tiering import Tiering

STEP_ENTRIES, STEP_BLOCKS = 256, 4096  # one step ends at either, or at BATCH_BYTES
# The share of entries written to a crowded disk that may be second chances. Without a limit, a disk
# whose entries were all read would be rewritten completely to make room for one more.
MOST_KEPT_SHARE = 0.8
MOST_CREDIT = 100_000  # entries

_Wanted = list[tuple[int, int]]  # serial and ordinal


class SecondChance:
    """One step is under way at a time. ``kept`` counts entries on a crowded disk, ``compacted``
    the others. ``is_stopped``: a shutdown needs the disk for the entries in memory."""

    def __init__(
        self, store: EntryStore, tiering: Tiering, queue: ColdQueue, writer: BlockWriter
    ) -> None:
        self._store = store
        self._disk = store.packed.disk
        self._tiering = tiering
        self._queue = queue
        self._writer = writer
        self._is_reading = self.is_stopped = False
        self._credit, self._credited = 0.0, 0
        self.kept = self.compacted = 0

    @property
    def is_needed(self) -> bool:
        return self._disk.waits_for_hand and COLD in self._store.tier_health.writable

    def tick(self, now: float) -> None:
        disk = self._disk
        if disk.due_bytes <= 0 or self._is_reading or COLD not in self._store.tier_health.writable:
            return
        written, self._credited = self._writer.written - self._credited, self._writer.written
        self._credit = min(self._credit + MOST_KEPT_SHARE * written, MOST_CREDIT)
        if disk.is_crowded and (self._credit <= 0 or self.is_stopped or self._tiering.is_full):
            return
        wanted, end, size_bytes = self._due()
        if not wanted:
            disk.pass_to(end)
            return
        take = partial(self._arrived, wanted, end)
        serials, ordinals = zip(*wanted, strict=True)
        self._is_reading = self._queue.read(
            serials, ordinals, take, now, now + PATIENCE_S, size_bytes
        )

    def _due(self) -> tuple[_Wanted, int, int]:
        """The entries to keep in the next blocks, the serial after these, and their size."""
        disk, wanted, size_bytes = self._disk, _Wanted(), 0
        serial, left, is_crowded = disk.hand, disk.due_bytes, disk.is_crowded
        end = min(disk.end - self._writer.blocks_under_way, serial + STEP_BLOCKS)
        while serial < end and left > 0 and len(wanted) < STEP_ENTRIES and size_bytes < BATCH_BYTES:
            row = serial - disk.first
            if bits := disk.live[row] & (disk.read[row] if is_crowded else -1):
                wanted += [(serial, at) for at in range(bits.bit_length()) if bits >> at & 1]
                size_bytes += disk.raw_kib[row] * 1024
            serial, left = serial + 1, left - disk.stored[row]
        return wanted, serial, size_bytes

    def _arrived(self, wanted: _Wanted, end: int, read: Parts | Failure, now: float) -> None:
        store, disk, self._is_reading = self._store, self._disk, False
        if isinstance(read, Failure) or COLD not in store.tier_health.writable:
            return
        is_crowded = disk.is_crowded
        for (serial, ordinal), record in zip(wanted, map(record_of, read), strict=True):
            # It may have been evicted, written or cleared meanwhile.
            if serial >= disk.oldest and disk.live[serial - disk.first] >> ordinal & 1:
                if record is None:
                    store.lose(None, "unreadable")
                else:
                    self._keep(record, serial, ordinal, is_crowded, now)
                disk.release(serial - disk.first, 1 << ordinal)
        disk.pass_to(end)
        self._tiering.make_room(now)

    def _keep(
        self, record: Record, serial: int, ordinal: int, is_crowded: bool, now: float
    ) -> None:
        store, slot = self._store, slot_of(record.key)
        address, expires = store.packed.index.find(record.key, slot) or (0, 0.0)
        if store.packed.locate(address)[1] != serial or address % MOST_ENTRIES != ordinal:
            return
        store.packed.forget(record.key, slot)
        is_expired = expires <= store.expired_before(slot, now)
        if is_expired or store.is_cleared(record.key, slot, record.version):
            return
        self._tiering.move(record, slot, expires, now, None if is_crowded else (COLD,))
        self.kept, self.compacted = self.kept + is_crowded, self.compacted + (not is_crowded)
        self._credit -= is_crowded
