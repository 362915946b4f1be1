"""The retention policy of a full disk, where each new entry evicts another.

Until the disk is full, everything is kept. Then `admission` and `second_chance` take over.
"""

from __future__ import annotations

from tiercluster.node.tiers.admission import AdmissionFilter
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
        return self.admission.history.size_bytes if self.admission else 0

    def tick(self) -> None:
        disk, is_open = self._packed.disk, COLD in self._store.tier_health.writable
        if disk.live_bytes <= disk.capacity * ROOMY_SHARE or not is_open:
            self.admission = None
        elif disk.is_crowded and disk.is_full:
            room_bytes = disk.capacity + self._packed.warm.capacity
            entries = room_bytes * disk.count // disk.live_bytes + 1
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
        was_read = self._packed.mark(found.address)
        if self.admission is None:
            return was_read
        self.admission.note_read(key, is_miss=False)
        if 0 < self._packed.locate(found.address)[1] < self._packed.disk.hand:
            return True  # the hand has passed its block, which is about to be evicted
        hot_entries = self._store.hot.capacity / (len(found.value) + OVERHEAD_BYTES)
        return was_read and self._promotion.note_reread(key, found.place, hot_entries)
