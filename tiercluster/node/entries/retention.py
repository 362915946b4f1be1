"""The retention policy of a full disk, where each new entry evicts another.

Until the disk is full, everything is kept. Then `admission` and `second_chance` take over.
"""

from __future__ import annotations

from tiercluster.node.tiers.admission import AdmissionFilter
from tiercluster.node.tiers.blocks import MOST_ENTRIES
from tiercluster.node.tiers.entry import COLD, OVERHEAD_BYTES, REMOTE
from tiercluster.node.tiers.eviction import Ghosts

from .sight import Found
from .store import EntryStore

ROOMY_SHARE = 2 / 3  # below this usage, a disk no longer counts as full
RESIZE_FACTOR = 2  # admission restarts when the entry count is off by this factor


class Promotion:
    """Which entries move up while the disk is full. One on disk would leave a dead copy behind, so
    it takes a third read, so soon after the second that hot could have answered it."""

    def __init__(self) -> None:
        self._reread = Ghosts()  # keys on disk that were read again a short while ago

    def note_reread(self, key: bytes, place: int, hot_entries: float) -> bool:
        """Count a read of an entry that was read before; True if it should move up."""
        if place != COLD or self._reread.take(key):
            return True
        self._reread.remember(key, hot_entries)
        return False


class Retention:
    """``admission`` is None while the disk has room, or takes no writes."""

    def __init__(self, store: EntryStore) -> None:
        self._store = store
        self._packed = store.packed
        self._promotion = Promotion()
        self.admission: AdmissionFilter | None = None

    @property
    def size_bytes(self) -> int:
        history = self.admission.history.size_bytes if self.admission else 0
        return history + self._packed.marks.size_bytes

    def tick(self) -> None:
        packed, disk = self._packed, self._packed.disk
        room_bytes, entry_bytes = disk.capacity + packed.warm.capacity, disk.entry_bytes
        # Deleting keys does not shrink the log.
        used_bytes = min(disk.size_bytes, packed.count * entry_bytes)
        if (
            used_bytes <= disk.capacity * ROOMY_SHARE
            or COLD not in self._store.tier_health.writable
        ):
            self.admission = None
        elif disk.due_bytes > 0:
            entries = int(room_bytes / entry_bytes) + 1
            before = self.admission.entries if self.admission else 0
            if not before / RESIZE_FACTOR < entries < before * RESIZE_FACTOR:
                self.admission = AdmissionFilter(entries)

    def note_miss(self, key: bytes) -> None:
        if self.admission is not None:
            self.admission.note_read(key, is_miss=True)

    def note_hit(self, key: bytes, found: Found) -> bool:
        """Count a read below hot; True if the entry should move up.

        It moves on its second read, or at once if only a replica had it. See also `Promotion`.
        """
        if found.place == REMOTE:
            return True
        was_read = self._packed.marks.mark(found.address)
        if self.admission is None:
            return was_read
        self.admission.note_read(key, is_miss=False)
        if found.place == COLD and found.address // MOST_ENTRIES < self._packed.disk.hand:
            return True  # the hand has passed its block, which is about to be evicted
        hot_entries = self._store.hot.capacity / (len(found.value) + OVERHEAD_BYTES)
        return was_read and self._promotion.note_reread(key, found.place, hot_entries)
