"""SCAN and DELETE_PREFIX, in bounded steps.

    cursor 0 --> packed entries, block by block --> the directory, bucket by bucket --> END

A bucket with very many entries is listed in parts, by a hash of the keys.

A key that exists throughout the scan is listed, possibly twice if it moves. A key added or removed
meanwhile may or may not be listed. Entries that only a replica has are not listed.

DELETE_PREFIX goes through the buckets first. A bucket's keys disappear at once, even on disk
(`clears`). If the prefix covers only part of a namespace, the blocks are then read to count them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from xxhash import xxh3_64_intdigest

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.cluster.wire import (
    MAX_SCAN_PAGE,
    Count,
    DeletePrefix,
    Page,
    Refusal,
    Scan,
    Status,
)
from tiercluster.node.changes import Replication
from tiercluster.node.effects import Answered, Effects, Origin
from tiercluster.node.tiers.entry import Entry

from .block_walk import BlockWalk, WalkStep
from .directory import BUCKETS, Directory, slots_in
from .store import EntryStore

END = -1
ENTRIES_A_CALL = 2000  # checked in the directory; a call always completes the bucket that it began
LOOKS_AN_ENTRY = 10  # checking a key for the prefix costs a tenth of deleting it
PARTS = 64
_BLOCKS = BUCKETS * PARTS + 1  # cursors from here on are blocks; lower ones are buckets and parts

_NO_CURSOR = Status.BAD_REQUEST, Refusal("no such cursor"), b""


def _part_of(key: bytes) -> int:
    return xxh3_64_intdigest(key) % PARTS


def starting_with(directory: Directory, prefix: bytes, bucket: int) -> list[Entry]:
    """The entries of a bucket whose keys have this prefix."""
    return list(directory.entries(bucket, prefix)) if 0 <= bucket < BUCKETS else []


class ScanVerbs:
    """Covers only slots that this node owns; other owners report their own."""

    def __init__(
        self, store: EntryStore, walk: BlockWalk, replication: Replication, effects: Effects
    ) -> None:
        self._store = store
        self._walk = walk
        self._replication = replication
        self._effects = effects

    # --- SCAN -----------------------------------------------------------------------------------

    def scan(self, asked: Scan, origin: Origin, now: float) -> Answered | None:
        """Return a page of at least one bucket, or some blocks; it may be longer than ``limit``."""
        cursor = asked.cursor
        if 0 < cursor < _BLOCKS:
            return self._scan_hot(asked, cursor - 1, now)
        if not 0 <= cursor <= _BLOCKS + self._store.packed.numbers.last:
            return _NO_CURSOR
        first = cursor - _BLOCKS if cursor else 0

        def page(step: WalkStep, now: float) -> Answered:
            keys = self._listed(step, asked.prefix, now)
            if step.after:
                return Status.OK, Page(tuple(keys), step.after + _BLOCKS), b""
            return self._scan_hot(asked, 0, now, keys)

        return self._read(first, page, origin, now)

    def _listed(self, step: WalkStep, prefix: bytes, now: float) -> list[bytes]:
        packed, owned = self._store.packed, self._store.directory.owned
        keys = []
        for address, record in step.records:
            if record.key.startswith(prefix) and record.key:
                slot = slot_of(record.key)
                if owned[slot] and packed.is_alive(record, slot, address, now):
                    keys.append(record.key)
        return keys

    def _scan_hot(
        self, asked: Scan, cursor: int, now: float, keys: Iterable[bytes] = ()
    ) -> Answered:
        """``cursor``: the bucket number, plus 256 for each completed part."""
        limit = min(max(asked.limit, 1), MAX_SCAN_PAGE)
        found, budget = list(keys), ENTRIES_A_CALL
        directory, is_visible = self._store.directory, self._store.is_visible
        while cursor < BUCKETS * PARTS and budget > 0 and len(found) < limit:
            part, bucket = divmod(cursor, BUCKETS)
            size = len(directory.buckets[bucket])
            is_whole = part == 0 and size <= ENTRIES_A_CALL
            budget -= size + 1
            for entry in starting_with(directory, asked.prefix, bucket):
                slot = slot_of(entry.key)
                if (is_whole or _part_of(entry.key) == part) and directory.owned[slot]:
                    found += [entry.key] * is_visible(entry, slot, now)
            is_done = is_whole or part + 1 == PARTS
            if is_done and bucket + 1 == BUCKETS:
                return Status.OK, Page(tuple(found), END), b""
            cursor = bucket + 1 if is_done else cursor + BUCKETS
        return Status.OK, Page(tuple(found), cursor + 1), b""

    def _read(
        self, first: int, answer: Callable[[WalkStep, float], Answered], origin: Origin, now: float
    ) -> Answered | None:
        """Answer from the next few blocks, starting at ``first``."""

        def arrived(step: WalkStep, now: float) -> None:
            self._effects.answer(origin, answer(step, now))

        step = self._walk.step(first, arrived, now)
        return answer(step, now) if step is not None else None

    # --- DELETE_PREFIX --------------------------------------------------------------------------

    def delete_prefix(self, asked: DeletePrefix, origin: Origin, now: float) -> Answered | None:
        """Delete by prefix, in whole buckets, with one message to each replica. Entries that could
        not be read are deleted too, but not counted."""
        if not 0 <= asked.cursor <= BUCKETS + self._store.packed.numbers.last:
            return _NO_CURSOR
        if asked.cursor >= BUCKETS:
            return self._count_packed(asked, asked.cursor - BUCKETS, origin, now)
        count, bucket, budget = 0, asked.cursor, ENTRIES_A_CALL
        while bucket < BUCKETS and budget > 0:
            size = len(self._store.directory.buckets[bucket])
            found = self._delete_bucket(asked.prefix, bucket, now)
            budget -= 1 + size // LOOKS_AN_ENTRY + found
            count, bucket = count + found, bucket + 1
        self._replication.clear(asked.prefix, tuple(range(asked.cursor, bucket)))
        if bucket == BUCKETS and asked.prefix not in self._store.packed.clears:
            bucket = END
        return Status.OK, Count(count, bucket), b""

    def _delete_bucket(self, prefix: bytes, bucket: int, now: float) -> int:
        """Delete the matching keys that this node owns in the bucket; return the known count."""
        store, count = self._store, 0
        owned = store.directory.owned
        for entry in starting_with(store.directory, prefix, bucket):
            slot = slot_of(entry.key)
            if owned[slot]:
                count += store.is_visible(entry, slot, now)
                store.directory.remove(entry.key, slot)
        slots = [slot for slot in slots_in(bucket) if owned[slot]]
        store.forget_writing(prefix, slots)
        if store.invalidation.count:
            store.invalidation.fire_bucket(bucket, prefix)
        return count + store.packed.forget_prefix(prefix, slots)

    def _count_packed(
        self, asked: DeletePrefix, first: int, origin: Origin, now: float
    ) -> Answered | None:
        """Count the entries hidden by this prefix's marks, and remove them from the index."""
        packed = self._store.packed

        def count(step: WalkStep, now: float) -> Answered:
            found = 0
            for address, record in step.records:
                if record.key.startswith(asked.prefix):
                    slot = slot_of(record.key)
                    if packed.is_hidden(record, slot, address):
                        found += packed.expiry(record, address) > now
                        packed.forget(record.key, slot)
            after = step.after + BUCKETS if step.after else END
            return Status.OK, Count(found, after), b""

        return self._read(first, count, origin, now)
