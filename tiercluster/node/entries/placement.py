"""Stores a new value in the best tier that takes it, and removes the old value of the key.

    hot -> warm -> cold -> only on the replicas -> nowhere

The old value is gone from the moment the write is handled, whatever happens to the new one.
"""

from __future__ import annotations

from collections.abc import Sequence

from tiercluster.node.changes import Batch, Replication
from tiercluster.node.tiers.blocks import Record
from tiercluster.node.tiers.entry import COLD, HOT, REMOTE, WARM

from .sight import GONE
from .store import EntryStore
from .tiering import Tiering


class Placer:
    def __init__(self, store: EntryStore, tiering: Tiering, replicas: Replication) -> None:
        self._store = store
        self._tiering = tiering
        self._replicas = replicas

    def put(self, record: Record, slot: int, expires: float, now: float) -> int:
        """Store an entry, as its owner or as a replica. Return its place, GONE if it has none."""
        key, version, flags, value = record
        if self.put_in_hot(key, slot, value, flags, expires, version):
            return HOT
        store = self._store
        if store.invalidation.count:
            store.invalidation.fire(key, slot)
        store.forget(key, slot)
        return self._tiering.put(record, slot, expires, now, (HOT, WARM, COLD))

    def put_own(self, record: Record, slot: int, expires: float, now: float) -> int:
        """`put` for a client's write. While the disk is out, the replicas alone may keep it."""
        store, size = self._store, len(record.value)
        place = self.put(record, slot, expires, now)
        if place != GONE or COLD in store.tier_health.writable:
            return place
        needs_disk = size > max(store.hot.largest, store.packed.warm.largest)
        if not self._replicas.can_keep(slot, needs_disk) or (
            needs_disk and size > store.packed.disk.largest
        ):
            return GONE
        store.drop(slot, now)
        return REMOTE

    def keep(self, record: Record, slot: int, expires: float, now: float) -> None:
        """`put` for the copy of an entry that another node has."""
        if self.put(record, slot, expires, now) == GONE:
            self._store.drop(slot, now)

    def put_in_hot(
        self, key: bytes, slot: int, value: bytes, flags: int, expires: float, version: int = 0
    ) -> int:
        """The fast path of most writes. Return the version stored (``version``; 0: a new one); 0,
        with nothing changed, if this write needs `put`. A value in hot is replaced in place, which
        keeps the entry's rank."""
        store = self._store
        hot, directory, live = store.hot, store.directory, store.tier_health.live
        if hot.faults.is_on or HOT not in store.tier_health.writable or len(value) > hot.largest:
            return 0
        rows = directory.rows[slot]
        row = rows.get(key)
        if store.invalidation.count:
            store.invalidation.fire(key, slot)
        version = version or directory.next_version()
        stamp = hot.stamp(directory.era, live[HOT])
        if row is not None:
            hot.put(row, key, version, flags, expires, value, stamp)
            return version
        if store.packed.index.count:
            store.packed.forget(key, slot)
        rows[key] = hot.put(0, key, version, flags, expires, value, stamp)
        return version

    def takes_in_hot(self, values: Sequence[bytes]) -> bool:
        """Whether `put_all_in_hot` may be called with these values."""
        hot = self._store.hot
        is_open = HOT in self._store.tier_health.writable and not hot.faults.is_on
        return is_open and max(map(len, values)) <= hot.largest

    def put_all_in_hot(self, batch: Batch) -> None:
        """`put_in_hot` for a bulk write."""
        store = self._store
        hot, by_slot, packed = store.hot, store.directory.rows, store.packed
        if store.invalidation.count:
            for key, slot in zip(batch.keys, batch.slots, strict=True):
                store.invalidation.fire(key, slot)
        put, stamp = hot.put, hot.stamp(store.directory.era, store.tier_health.live[HOT])
        for slot, key, version, flags, expires, value in zip(*batch, strict=True):
            rows = by_slot[slot]
            if row := rows.get(key):
                put(row, key, version, flags, expires, value, stamp)
                continue
            if packed.index.count:
                packed.forget(key, slot)
            rows[key] = put(0, key, version, flags, expires, value, stamp)
