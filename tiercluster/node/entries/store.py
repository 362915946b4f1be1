"""Everything this node holds: hot entries in the directory, all others packed into blocks."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.node.changes import Invalidation
from tiercluster.node.failover.tier_health import TierHealth
from tiercluster.node.failures import Failure, FailureKind
from tiercluster.node.settings import NodeSettings
from tiercluster.node.tiers.blocks import Record
from tiercluster.node.tiers.entry import COLD, HOT, REMOTE, Entry
from tiercluster.node.tiers.hot import HotTier

from .directory import BUCKET_SHIFT, Directory
from .packed import PackedEntries
from .sight import NOTHING, UNREADABLE, Below, Found, Seen, Sight


class EntryStore:
    """Invariant: a lookup finds a key's newest value or nothing. A key is either in the directory,
    packed, or being written to disk because no memory tier accepts it (``writing`` holds its
    version until then)."""

    def __init__(
        self, settings: NodeSettings, tier_health: TierHealth, invalidation: Invalidation
    ) -> None:
        self.tier_health = tier_health
        self.invalidation = invalidation  # notified of every write before its value can be read
        self.hot = HotTier(settings.hot)
        self.directory = Directory(self.hot)
        self.packed = PackedEntries(settings, tier_health)
        self.writing: dict[bytes, int] = {}

    # --- finding --------------------------------------------------------------------------------

    def find(self, key: bytes, slot: int, now: float, seen: Seen = NOTHING) -> Sight:
        """The key's entry, if it may be read. See `PackedEntries.find`."""
        entry = self.directory.get(key, slot)
        if entry is None:
            if key in self.writing:
                return UNREADABLE
            return self.packed.find(key, slot, now, seen) if self.packed.indexes else None
        if not self.is_visible(entry, slot, now):
            return self._lost(entry, slot, now, seen)
        value = self.hot.read(entry)
        if isinstance(value, Failure):
            if value.kind is FailureKind.CORRUPT:
                self.forget(key, slot)
            self.tier_health.failed(HOT, value, now)
            return None if value.kind is FailureKind.CORRUPT else UNREADABLE
        self.tier_health.succeeded(HOT, now)
        return Found(entry.version, entry.flags, entry.expires, value, HOT)

    def _lost(self, entry: Entry, slot: int, now: float, seen: Seen) -> Sight:
        """Fall back to a replica for an entry that is unreadable because hot is out or was
        reset."""
        if entry.expires <= now or not self.directory.is_above_floor(entry, slot):
            return None
        address = -entry.version  # cannot collide with a real address
        if address not in seen:
            return Below(entry.key, slot, address, REMOTE)
        record = seen[address]
        if not isinstance(record, Record) or record.expires <= now:
            return None
        return Found(record.version, record.flags, record.expires, record.value, REMOTE)

    def is_visible(self, entry: Entry, slot: int, now: float) -> bool:
        """Whether an entry of the directory may be read: alive, kept, and hot in service."""
        return (
            entry.expires > now
            and entry.generation == self.tier_health.live[HOT]
            and entry.born >= self.directory.floors[slot]
        )

    def is_garbage(self, entry: Entry, slot: int, now: float) -> bool:
        """Whether the entry has expired or is below its slot's floor."""
        return entry.expires <= now or not self.directory.is_above_floor(entry, slot)

    def is_lost(self, entry: Entry) -> bool:
        """Whether the entry belongs to an earlier generation of hot."""
        return entry.generation != self.tier_health.generation(HOT)

    def clean(self, entry: Entry, slot: int, now: float) -> bool:
        """Remove the entry if this node can never read it again; return whether it was removed.
        Replicas may still have an entry that hot has lost."""
        is_garbage, is_lost = self.is_garbage(entry, slot, now), self.is_lost(entry)
        if is_garbage or is_lost:
            self.directory.remove(entry.key, slot)
            if not is_garbage:
                self.packed.lose(entry.key, slot, now)
        return is_garbage or is_lost

    # --- changes --------------------------------------------------------------------------------

    def set_incarnation(
        self, ring_version: int, floors: Sequence[int], era: int, owned: bytes
    ) -> None:
        self.directory.set_incarnation(ring_version, owned)
        self.set_floors(floors, era)

    def set_floors(self, floors: Sequence[int], era: int) -> None:
        hidden = self.directory.set_floors(floors, era)
        if hidden:
            self.packed.forget_slots(hidden)

    def forget(self, key: bytes, slot: int) -> bool:
        """Remove the key from all tiers; False if it was not there."""
        was_hot = self.directory.remove(key, slot)
        was_written = self.writing.pop(key, None) is not None
        return self.packed.forget(key, slot) or was_hot or was_written

    def forget_writing(self, prefix: bytes, slots: Collection[int]) -> None:
        """Forget the values with this prefix that wait for the disk, in these slots."""
        for key in [key for key in self.writing if key.startswith(prefix)]:
            if slot_of(key) in slots:
                del self.writing[key]

    def put_hot(self, record: Record, slot: int, proven: bool = False) -> Failure | None:
        """Store an entry, whose key is not in the directory, in hot."""
        entry = Entry(*record, self.directory.era, self.tier_health.generation(HOT))
        row = self.hot.store(entry, proven)
        if isinstance(row, Failure):
            return row
        self.directory.buckets[slot >> BUCKET_SHIFT][record.key] = row
        return None

    @property
    def held(self) -> int:
        """The estimated entry count. The index overcounts, as it outlives evicted blocks."""
        warm, on_disk = self.packed.warm.blocks, self.packed.entries(COLD)
        if warm.live:
            on_disk = min(on_disk, self.packed.disk.size_bytes * warm.live // warm.size_bytes)
        return self.directory.count + warm.live + on_disk

    def count(self, place: int) -> int:
        """How many entries a tier has."""
        return self.directory.count if place == HOT else self.packed.entries(place)
