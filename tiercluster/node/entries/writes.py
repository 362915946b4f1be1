"""STORE, DELETE, TOUCH and INCR."""

from __future__ import annotations

import re
from collections.abc import Sequence

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.cluster.wire import (
    OK,
    UNSTORED,
    Counter,
    Delete,
    Flags,
    Incr,
    Mode,
    Refusal,
    Status,
    Store,
    Stored,
    Touch,
)
from tiercluster.cluster.wire.codec import values_of
from tiercluster.node.changes import Batch, Replication
from tiercluster.node.effects import Answered, Effects, Origin
from tiercluster.node.tiers.entry import HOT, NEVER
from tiercluster.node.write_names import NO_NAME, name_of

from .lookup import Lookup
from .placement import NOT_STORED, Placer
from .sight import Found
from .store import EntryStore
from .tiering import Tiering

ROOM_EACH = 128  # keys of one STORE between two checks of the tiers' limits
INT64 = range(-(2**63), 2**63)
COUNTER_FLAGS = 0  # used by integers only (cluster/serialization.py)
_SET = int(Mode.SET)
_INTEGER = re.compile(rb"-?[0-9]{1,19}")

_OVERFLOW = Status.BAD_REQUEST, Refusal("the counter would overflow 64 bits"), b""
_NOT_KEPT = Status.RETRY, Refusal("the counter cannot be stored now"), b""
# Not RETRY: the client would wait for a tier that does not come back within its deadline.
_NO_TIER = Status.SHED, Refusal("no tier is left to store the counter"), b""
_ABSENT = OK, Counter(False, True, 0, 0), b""


def expires_at(ttl: float | None, now: float) -> float:
    """When an entry with this ``ttl`` in seconds expires; at once if it is not above 0."""
    if ttl is None:
        return NEVER
    return now + ttl if ttl > 0 else now


def integer_of(value: bytes) -> int | None:
    """The integer in a counter's value; None for any other value."""
    if not _INTEGER.fullmatch(value):
        return None
    return int(value) if int(value) in INT64 else None


class _Storing:
    """A STORE that may wait for the disk. ``failed``: the version reported for a key that no tier
    takes."""

    __slots__ = ("failed", "origin", "versions", "waiting")

    def __init__(self, origin: Origin, count: int, failed: int) -> None:
        self.origin = origin
        self.failed = failed
        self.versions = [NOT_STORED] * count
        self.waiting = 0

    def answer(self) -> Answered:
        return OK, Stored(tuple(self.versions)), b""


class WriteVerbs:
    def __init__(
        self,
        store: EntryStore,
        tiering: Tiering,
        placer: Placer,
        lookup: Lookup,
        effects: Effects,
        replication: Replication,
    ) -> None:
        self._store = store
        self._tiering = tiering
        self._placer = placer
        self._lookup = lookup
        self._effects = effects
        self._replication = replication
        self.stored = self.not_stored = self.deleted = 0

    def counters(self) -> tuple[tuple[str, int], ...]:
        return (
            ("stored", self.stored), ("not_stored", self.not_stored), ("deleted", self.deleted),
        )  # fmt: skip

    # --- STORE ----------------------------------------------------------------------------------

    def store(
        self, asked: Store, slots: Sequence[int], body: bytes, origin: Origin, now: float
    ) -> Answered | None:
        if asked.mode == _SET:
            if len(slots) == 1 and (version := self._set(asked, slots[0], body, origin, now)):
                return self._answered(version, origin, now)
            return self._store_all(asked, slots, body, origin, None, now)

        def change(found: list[Found | None], now: float) -> Answered | None:
            return self._store_all(asked, slots, body, origin, found, now)

        return self._lookup.change(list(zip(asked.keys, slots, strict=True)), change, origin, now)

    def _set(self, asked: Store, slot: int, value: bytes, origin: Origin, now: float) -> int:
        """The fast path of most writes: one key, into hot. Return the version stored; 0, with
        nothing changed, if it needs `_store_all`."""
        key, flags, expires = asked.keys[0], asked.flags[0], expires_at(asked.ttls[0], now)
        version = self._placer.put_in_hot(key, slot, value, flags, expires)
        if version:
            self.stored += 1
            if self._replication.is_on:
                name = name_of(origin, now)
                self._replication.put(slot, key, version, flags, expires, value, name)
        return version

    def _answered(self, version: int, origin: Origin, now: float) -> Answered | None:
        if not self._tiering.make_room(now):
            return OK, Stored((version,)), b""
        storing = _Storing(origin, 1, NOT_STORED)
        storing.versions[0] = version
        self._wait_for_room(storing, now)
        return None

    def _store_all(
        self, asked: Store, slots: Sequence[int], body: bytes, origin: Origin,
        found: list[Found | None] | None, now: float,
    ) -> Answered | None:  # fmt: skip
        """``found``: the current entries, for a conditional write."""
        storing = _Storing(origin, len(asked.keys), NOT_STORED if found is None else UNSTORED)
        name, count = self._name(origin, now), len(slots)
        values = values_of(body, asked.sizes)
        expiries = [expires_at(ttl, now) for ttl in asked.ttls] * (count // len(asked.ttls))
        for start in range(0, count, ROOM_EACH):
            part = slice(start, start + ROOM_EACH)
            if start:
                self._tiering.make_room(now)
            if found is None and self._placer.takes_in_hot(some := values[part]):
                storing.versions[part] = versions = self._store.directory.next_versions(len(some))
                keys, flags = asked.keys[part], asked.flags[part]
                self._set_all(Batch(slots[part], keys, versions, flags, expiries[part], some), name)
                continue
            for at in range(count)[part]:
                if found is None or _is_allowed(asked, at, found[at]):
                    self._store_one(storing, at, asked.keys[at], slots[at], values[at],
                                    asked.flags[at], expiries[at], name, now)  # fmt: skip
                else:
                    self.not_stored += 1
        if self._tiering.make_room(now) and max(storing.versions, default=0) > 0:
            self._wait_for_room(storing, now)
        return None if storing.waiting else storing.answer()

    def _set_all(self, batch: Batch, name: bytes) -> None:
        self._placer.put_all_in_hot(batch)
        self.stored += len(batch.keys)
        if self._replication.is_on:
            self._replication.put_all(batch, name)

    def _wait_for_room(self, storing: _Storing, now: float) -> None:
        """Hold back the answer, and so the client's next write, until the disk has caught up."""

        def go_on(now: float) -> None:
            self._one_less(storing)

        storing.waiting += 1
        self._tiering.backpressure.wait(go_on, storing.origin.deadline, now)

    def _one_less(self, storing: _Storing) -> None:
        storing.waiting -= 1
        if not storing.waiting:
            self._effects.answer(storing.origin, storing.answer())

    def _name(self, origin: Origin, now: float) -> bytes:
        return name_of(origin, now) if self._replication.is_on else NO_NAME

    def _store_one(self, storing: _Storing, index: int, key: bytes, slot: int, value: bytes,
                   flags: int, expires: float, name: bytes, now: float) -> None:  # fmt: skip
        def done(version: int, is_replaced: bool, now: float) -> None:
            storing.versions[index] = version or storing.failed
            self._count(version)
            self._copy_late(slot, key, version, flags, expires, value, name, is_replaced)
            self._one_less(storing)

        deadline = storing.origin.deadline
        version = self._placer.put(key, slot, value, flags, expires, now, done, deadline)
        if version is None:
            storing.waiting += 1
            return
        storing.versions[index] = version or storing.failed
        self._count(version)
        self._copy(slot, key, version, flags, expires, value, name)

    def _copy(self, slot: int, key: bytes, version: int, flags: int, expires: float, value: bytes,
              name: bytes) -> None:  # fmt: skip
        """Replicate a write. A failed one is sent as a drop, as the old value is gone."""
        if not self._replication.is_on:
            return
        if version:
            self._replication.put(slot, key, version, flags, expires, value, name)
        else:
            self._replication.drop(slot, key)

    def _copy_late(self, slot: int, key: bytes, version: int, flags: int, expires: float,
                   value: bytes, name: bytes, is_replaced: bool) -> None:  # fmt: skip
        """Replicate a write that waited for the disk. If a later write replaced it, the replicas
        already have that one, unless it is waiting too: then they must drop their older value."""
        if not is_replaced:
            self._copy(slot, key, version, flags, expires, value, name)
        elif key in self._store.writing and self._replication.is_on:
            self._replication.drop(slot, key)

    def _count(self, version: int) -> None:
        if version == NOT_STORED:
            self.not_stored += 1
        else:
            self.stored += 1

    # --- DELETE, TOUCH --------------------------------------------------------------------------

    def delete(
        self, asked: Delete, slots: Sequence[int], origin: Origin, now: float
    ) -> Answered | None:
        """Delete the keys; with a version, only entries of that version."""
        keys, name = list(zip(asked.keys, slots, strict=True)), self._name(origin, now)

        def change(found: list[Found | None], now: float) -> Answered:
            deleted: dict[bytes, bool] = {}
            for (key, slot), one in zip(keys, found, strict=True):
                if key not in deleted:
                    deleted[key] = self._delete(key, slot, asked.version, one, name)
            first = [deleted.pop(key, False) for key in asked.keys]
            return OK, Flags(tuple(first)), b""

        return self._lookup.change(keys, change, origin, now, is_blind=asked.version is None)

    def _delete(
        self, key: bytes, slot: int, version: int | None, found: Found | None, name: bytes
    ) -> bool:
        self._fire(key, slot)
        if version is not None and found is not None and found.version != version:
            return False
        # Even if it is invisible: its tier may come back with its contents.
        self._store.forget(key, slot)
        if self._replication.is_on:
            # Even without an entry here: a replica may still have one that this node evicted.
            self._replication.drop(slot, key, found is not None, name)
        self.deleted += found is not None
        return found is not None

    def touch(
        self, asked: Touch, slots: Sequence[int], origin: Origin, now: float
    ) -> Answered | None:
        keys, expires = list(zip(asked.keys, slots, strict=True)), expires_at(asked.ttl, now)

        def change(found: list[Found | None], now: float) -> Answered:
            for (key, slot), one in zip(keys, found, strict=True):
                if one is not None:
                    self._touch(key, slot, one, expires, now)
            return OK, Flags(tuple([one is not None for one in found])), b""

        return self._lookup.change(keys, change, origin, now)

    def _touch(self, key: bytes, slot: int, found: Found, expires: float, now: float) -> None:
        self._fire(key, slot)
        touched = found._replace(expires=expires)
        if found.place == HOT and self._store.directory.get(key, slot) is not None:
            self._store.directory.retime(key, slot, expires)
        elif not self._tiering.promote(key, slot, touched, now):
            self._store.packed.retime(key, slot, found.version, expires)
        if self._replication.is_on:
            self._replication.touch(slot, key, found.version, expires)

    def _fire(self, key: bytes, slot: int) -> None:
        """Invalidate the key in the near caches."""
        if self._store.invalidation.count:
            self._store.invalidation.fire(key, slot)

    # --- INCR -----------------------------------------------------------------------------------

    def incr(self, asked: Incr, origin: Origin, now: float) -> Answered | None:
        slot = slot_of(asked.key)

        def change(found: list[Found | None], now: float) -> Answered | None:
            return self._incr(asked, slot, found[0], origin, now)

        return self._lookup.change([(asked.key, slot)], change, origin, now)

    def _incr(
        self, asked: Incr, slot: int, found: Found | None, origin: Origin, now: float
    ) -> Answered | None:
        if found is None:
            if asked.initial is None:
                return _ABSENT
            total = asked.initial + asked.delta
            return self._put_counter(asked, slot, total, expires_at(asked.ttl, now), origin, now)
        if found.flags != COUNTER_FLAGS or not _INTEGER.fullmatch(found.value):
            return OK, Counter(True, False, 0, found.version), b""
        self._store.directory.hit(asked.key, slot)
        total = int(found.value) + asked.delta
        return self._put_counter(asked, slot, total, found.expires, origin, now)

    def _put_counter(
        self, asked: Incr, slot: int, total: int, expires: float, origin: Origin, now: float
    ) -> Answered | None:
        if total not in INT64:
            return _OVERFLOW
        key, value, deadline = asked.key, b"%d" % total, origin.deadline
        name = self._name(origin, now)

        def done(version: int, is_replaced: bool, now: float) -> None:
            self._copy_late(slot, key, version, COUNTER_FLAGS, expires, value, name, is_replaced)
            self._effects.answer(origin, self._counted(total, version))

        version = self._placer.put(key, slot, value, COUNTER_FLAGS, expires, now, done, deadline)
        if version is None:
            return None
        self._copy(slot, key, version, COUNTER_FLAGS, expires, value, name)
        self._tiering.make_room(now)
        return self._counted(total, version)

    def _counted(self, total: int, version: int) -> Answered:
        if version:
            return OK, Counter(True, True, total, version), b""
        return _NO_TIER if self._store.tier_health.is_emergency else _NOT_KEPT


def _is_allowed(asked: Store, index: int, found: Found | None) -> bool:
    match asked.mode:
        case Mode.ADD:
            return found is None
        case Mode.REPLACE:
            return found is not None
        case _:
            return found is not None and found.version == asked.versions[index]
