"""Stores a new value in the best tier that takes it, and removes the old value of the key.

    hot -> warm -> cold, when the disk has it -> only on the replicas -> nowhere

The old value is gone from the moment the write is handled, whatever happens to the new one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tiercluster.node.changes import Batch, Replication
from tiercluster.node.failures import Failure
from tiercluster.node.tiers.blocks import Record
from tiercluster.node.tiers.entry import COLD, HOT, WARM

from .block_writer import BlockWriter
from .directory import BUCKET_SHIFT
from .store import EntryStore
from .tiering import Tiering

NOT_STORED = 0

# Arguments: the stored version or NOT_STORED; whether the key was written or deleted meanwhile; the
# time.
Done = Callable[[int, bool, float], None]


class Placer:
    def __init__(
        self, store: EntryStore, tiering: Tiering, writer: BlockWriter, replicas: Replication
    ) -> None:
        self._store = store
        self._tiering = tiering
        self._writer = writer
        self._replicas = replicas

    def put(
        self,
        key: bytes,
        slot: int,
        value: bytes,
        flags: int,
        expires: float,
        now: float,
        done: Done,
        deadline: float = 0.0,
    ) -> int | None:
        """Return the version stored, or NOT_STORED. None: ``done`` is called when the disk has
        answered, or at the deadline (monotonic seconds, 0: none)."""
        in_hot = self.put_in_hot(key, slot, value, flags, expires)
        if in_hot:
            return in_hot
        store = self._store
        if store.invalidation.count:
            store.invalidation.fire(key, slot)
        version = store.directory.next_version()
        store.forget(key, slot)
        record = Record(key, version, flags, expires, value)
        if self._put_in_memory(record, slot, now):
            return version
        if COLD in store.tier_health.writable:
            return self._put_cold(record, slot, now, done, deadline)
        if self._replicas.replica_of(slot):
            store.packed.lose(key, slot, now)
            return version
        return NOT_STORED

    def put_in_hot(self, key: bytes, slot: int, value: bytes, flags: int, expires: float,
                   version: int = 0) -> int:  # fmt: skip
        """The fast path of most writes. Return the version stored (``version``; 0: a new one); 0,
        with nothing changed, if this write needs `put`. A value in hot is replaced in place, which
        keeps the entry's rank."""
        store = self._store
        hot, directory, live = store.hot, store.directory, store.tier_health.live
        if hot.faults.is_on or HOT not in store.tier_health.writable or len(value) > hot.largest:
            return 0
        if store.writing and key in store.writing:
            return 0
        bucket = directory.buckets[slot >> BUCKET_SHIFT]
        row = bucket.get(key)
        if store.invalidation.count:
            store.invalidation.fire(key, slot)
        version = version or directory.next_version()
        stamp = hot.stamp(directory.era, live[HOT])
        if row is not None:
            hot.put(row, key, version, flags, expires, value, stamp)
            return version
        if store.packed.indexes:
            store.packed.forget(key, slot)
        bucket[key] = hot.put(0, key, version, flags, expires, value, stamp)
        return version

    def takes_in_hot(self, values: Sequence[bytes]) -> bool:
        """Whether `put_all_in_hot` may be called with these values."""
        store, hot = self._store, self._store.hot
        is_open = HOT in store.tier_health.writable and not hot.faults.is_on and not store.writing
        return is_open and max(map(len, values)) <= hot.largest

    def put_all_in_hot(self, batch: Batch) -> None:
        """`put_in_hot` for a bulk write."""
        store = self._store
        hot, buckets, packed = store.hot, store.directory.buckets, store.packed
        if store.invalidation.count:
            for key, slot in zip(batch.keys, batch.slots, strict=True):
                store.invalidation.fire(key, slot)
        put, stamp = hot.put, hot.stamp(store.directory.era, store.tier_health.live[HOT])
        for slot, key, version, flags, expires, value in zip(*batch, strict=True):
            bucket = buckets[slot >> BUCKET_SHIFT]
            if row := bucket.get(key):
                put(row, key, version, flags, expires, value, stamp)
                continue
            if packed.indexes:
                packed.forget(key, slot)
            bucket[key] = put(0, key, version, flags, expires, value, stamp)

    def keep(self, key: bytes, slot: int, value: bytes, flags: int, expires: float,
             version: int, now: float) -> None:  # fmt: skip
        """Store a replica of the owner's entry. If neither hot nor warm takes it, this node has
        none: an older version is removed in any case."""
        if self.put_in_hot(key, slot, value, flags, expires, version):
            return
        store = self._store
        old = store.directory.get(key, slot)
        if old is not None and old.version == version and store.is_visible(old, slot, now):
            store.directory.retime(key, slot, expires)
            return
        store.forget(key, slot)
        self._put_in_memory(Record(key, version, flags, expires, value), slot, now)

    def _put_in_memory(self, record: Record, slot: int, now: float) -> bool:
        """Store an entry for an absent key; False if no memory tier accepts it."""
        store, tiering = self._store, self._tiering

        def put_hot() -> Failure | None:
            return store.put_hot(record, slot)

        if HOT in store.tier_health.writable:
            failure = put_hot()
            if failure is None or tiering.try_again(HOT, put_hot, failure, now) is None:
                return True
        return WARM in store.tier_health.writable and tiering.put_warm(record, slot, now)

    def _put_cold(
        self, record: Record, slot: int, now: float, done: Done, deadline: float
    ) -> int | None:
        """Write the value to disk. Until then the key is unreadable, but not absent."""
        store, key, version = self._store, record.key, record.version
        floor, generation = store.directory.floors[slot], store.packed.disk.generation
        if len(record.value) > store.packed.disk.largest:
            return NOT_STORED

        def written(address: int, now: float) -> None:
            if store.writing.get(key) != version:
                done(version, True, now)  # counts as stored, then overwritten
                return
            del store.writing[key]
            is_same = store.packed.disk.generation == generation
            if address and is_same and store.directory.floors[slot] == floor:
                store.packed.name(key, slot, address)
                done(version, False, now)
            else:
                done(NOT_STORED, False, now)

        store.writing[key] = version
        if self._writer.put(record, written, deadline, now):
            return None
        del store.writing[key]
        return NOT_STORED
