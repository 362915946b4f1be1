"""Answers data requests from a dict, as a node without failing tiers would."""

from __future__ import annotations

import time
from typing import Any

from tiercluster.cluster.client.calls.members import POSITION_BITS
from tiercluster.cluster.protocol.messages import (
    Count,
    Counter,
    DeletePrefix,
    Flags,
    Incr,
    Mode,
    Page,
    Peeked,
    Result,
    Scan,
    Status,
    Store,
    Stored,
    Values,
)
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.cluster.protocol.serialization import INT
from tiercluster.tiermap import TierMap

Answer = tuple[Status, Result, bytes]


class Entry:
    def __init__(self, data: bytes, flags: int, ttl: float | None, version: int) -> None:
        self.data, self.flags, self.version = data, flags, version
        self.expires = None if ttl is None else time.monotonic() + ttl

    @property
    def left(self) -> float | None:
        return None if self.expires is None else self.expires - time.monotonic()


class FakeEntries:
    """One method for each kind of data request."""

    map: TierMap

    def __init__(self) -> None:
        self.entries: dict[bytes, Entry] = {}
        self._counter = 0

    def _live(self, key: bytes) -> Entry | None:
        entry = self.entries.get(key)
        if entry is not None and entry.left is not None and entry.left <= 0:
            del self.entries[key]
            return None
        return entry

    def _store_one(self, key: bytes, data: bytes, flags: int, ttl: float | None) -> int:
        self._counter += 1
        version = (self.map.ring_version << 40) + self._counter
        self.entries[key] = Entry(data, flags, ttl, version)
        return version

    def _get(self, fields: Any, body: bytes) -> Answer:
        found = [self._live(key) for key in fields.keys]
        sizes = tuple(-1 if e is None else len(e.data) for e in found)
        flags = bytes(0 if e is None else e.flags for e in found)
        metas: tuple[Any, ...] = ()
        if fields.meta:
            metas = (
                tuple(0 if e is None else e.version for e in found),
                tuple(None if e is None else e.left for e in found),
                bytes(len(found)),
            )
        datas = b"".join(e.data for e in found if e is not None)
        return Status.OK, Values(sizes, flags, *metas), datas

    def _store(self, fields: Store, body: bytes) -> Answer:
        at, versions = 0, []
        for i, key in enumerate(fields.keys):
            data = body[at : at + fields.sizes[i]]
            at += fields.sizes[i]
            ttl = fields.ttls[i if len(fields.ttls) > 1 else 0]
            old = self._live(key)
            allowed = {
                Mode.SET: True,
                Mode.ADD: old is None,
                Mode.REPLACE: old is not None,
                Mode.CAS: old is not None and old.version == (fields.versions or (0,))[0],
            }[Mode(fields.mode)]
            versions.append(self._store_one(key, data, fields.flags[i], ttl) if allowed else 0)
        return Status.OK, Stored(tuple(versions)), b""

    def _delete(self, fields: Any, body: bytes) -> Answer:
        found = []
        for key in fields.keys:
            entry = self._live(key)
            is_it = entry is not None and fields.version in (None, entry.version)
            found.append(is_it)
            if is_it:
                del self.entries[key]
        return Status.OK, Flags(tuple(found)), b""

    def _incr(self, fields: Incr, body: bytes) -> Answer:
        entry = self._live(fields.key)
        if entry is None:
            if fields.initial is None:
                return Status.OK, Counter(False, True, 0, 0), b""
            value = fields.initial + fields.delta
            version = self._store_one(fields.key, b"%d" % value, INT, fields.ttl)
            return Status.OK, Counter(True, True, value, version), b""
        if entry.flags != INT:
            return Status.OK, Counter(True, False, 0, 0), b""
        value = int(entry.data) + fields.delta
        if fields.most is not None and value > fields.most:
            return Status.OK, Counter(True, True, value, 0), b""
        version = self._store_one(fields.key, b"%d" % value, INT, entry.left)
        return Status.OK, Counter(True, True, value, version), b""

    def _touch(self, fields: Any, body: bytes) -> Answer:
        entries = [self._live(key) for key in fields.keys]
        for entry, ttl in zip(entries, fields.ttls or [fields.ttl] * len(entries), strict=True):
            if entry is not None:
                entry.expires = None if ttl is None else time.monotonic() + ttl
        return Status.OK, Flags(tuple(e is not None for e in entries)), b""

    def _peek(self, fields: Any, body: bytes) -> Answer:
        entries = [self._live(key) for key in fields.keys]
        versions = tuple(0 if e is None else e.version for e in entries)
        left = tuple(None if e is None else e.left for e in entries)
        flags = bytes(0 if e is None else e.flags for e in entries)
        return Status.OK, Peeked(versions, left, flags), b""

    def _starting_with(self, prefix: bytes) -> list[bytes]:
        return [k for k in list(self.entries) if k.startswith(prefix) and self._live(k)]

    def _scan(self, fields: Scan, body: bytes) -> Answer:
        """A quarter of the slots at a time."""
        first = fields.cursor >> POSITION_BITS
        end = first + SLOTS // 4
        keys = [k for k in self._starting_with(fields.prefix) if first <= slot_of(k) < end]
        return Status.OK, Page(tuple(keys), end << POSITION_BITS if end < SLOTS else -1), b""

    def _delete_prefix(self, fields: DeletePrefix, body: bytes) -> Answer:
        """Deletes at once, and tells the count at the second request: its cursor holds it."""
        if fields.cursor:
            return Status.OK, Count(fields.cursor - 1, -1), b""
        keys = self._starting_with(fields.prefix)
        for key in keys:
            del self.entries[key]
        return Status.OK, Count(0, len(keys) + 1), b""
