"""STORE, DELETE, TOUCH and INCR."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.cluster.wire import (
    OK,
    UNSTORED,
    Counter,
    Delete,
    Flags,
    Incr,
    Mode,
    Pressure,
    Refusal,
    Status,
    Store,
    Stored,
    Touch,
)
from tiercluster.cluster.wire.codec import values_of
from tiercluster.node.changes import Batch, Replication
from tiercluster.node.effects import Answered, Effects, Origin
from tiercluster.node.tiers.blocks import Record
from tiercluster.node.tiers.entry import COLD, NEVER
from tiercluster.node.write_names import NO_NAME, name_of

from .lookup import NOT_NOW, Looking, Lookup, Outcome, until_of
from .placement import Placer
from .sight import GONE, Found, Keys, Unknown
from .store import EntryStore
from .tiering import Tiering

NOT_STORED = 0  # in place of a version
ROOM_EACH = 128  # keys of one STORE between two checks of the tiers' limits
INT64 = range(-(2**63), 2**63)
COUNTER_FLAGS = 0  # used by integers only (cluster/serialization.py)
_SET = int(Mode.SET)
_INTEGER = re.compile(rb"-?[0-9]{1,19}")

_OVERFLOW = Status.BAD_REQUEST, Refusal("the counter would overflow 64 bits"), b""
_NOT_KEPT = Status.RETRY, Refusal("the counter cannot be stored now"), b""
# Not RETRY: the client would wait for a tier that does not come back within its deadline.
_NO_TIER = Status.SHED, Refusal("no tier is left to store the counter"), b""
_DISK_BEHIND = Status.RETRY, Refusal("a disk is too far behind its writers"), b""
_UNREAD = Found(0, 0, 0.0, b"", GONE)  # the entry exists, but its content is unknown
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


Change = Callable[[list[Found | None], float], Answered | None]
_OnDisk = list[tuple[int, bytes, int]]  # values that only cold took: index, key and slot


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
        self._next_version = store.directory.next_version
        self.stored = self.not_stored = self.deleted = 0

    def counters(self) -> tuple[tuple[str, int], ...]:
        return (
            ("stored", self.stored), ("not_stored", self.not_stored), ("deleted", self.deleted),
        )  # fmt: skip

    def _change(
        self, keys: Keys, change: Change, origin: Origin, now: float, *, heads: bool = True,
        is_blind: bool = False,
    ) -> Answered | None:  # fmt: skip
        """Apply a change that depends on the current entries. It is refused if one is unknown; with
        ``is_blind``, only if it is unknown whether there is one."""

        def act(outcomes: list[Outcome], now: float) -> Answered | None:
            found = [_UNREAD if isinstance(one, Unknown) else one for one in outcomes]
            unread = [key for key, one in zip(keys, found, strict=True) if one is _UNREAD]
            if unread and (not is_blind or GONE in [self._store.place_of(*k, now) for k in unread]):
                return NOT_NOW
            return change(found, now)

        return self._lookup.look(Looking(keys, act, origin, until_of(origin, now), heads), now)

    def _remove(
        self, key: bytes, slot: int, was_there: bool = False, name: bytes = NO_NAME
    ) -> None:
        """Remove the key everywhere. A change that finds a key absent does so, too: its tier may be
        out and come back, or a replica may still have what this node has evicted."""
        self._fire(key, slot)
        self._store.forget(key, slot)
        if self._replication.is_on:
            self._replication.drop(slot, key, was_there, name)

    def _fire(self, key: bytes, slot: int) -> None:
        """Invalidate the key in the near caches."""
        if self._store.invalidation.count:
            self._store.invalidation.fire(key, slot)

    def _name(self, origin: Origin, now: float) -> bytes:
        return name_of(origin, now) if self._replication.is_on else NO_NAME

    # --- STORE ----------------------------------------------------------------------------------

    def store(
        self, asked: Store, slots: Sequence[int], body: bytes, origin: Origin, now: float
    ) -> Answered | None:
        is_behind = self._tiering.was_full or self._replication.is_pressed
        if (
            is_behind
            and (self._tiering.pressure | self._replication.pressure(slots)) & Pressure.FULL
        ):
            return _DISK_BEHIND
        if asked.mode == _SET:
            if len(slots) == 1 and (version := self._set(asked, slots[0], body, origin, now)):
                if not (self._tiering.make_room(now) or is_behind):
                    return OK, Stored((version,)), b""
                return self._answer([version], NOT_STORED, slots, [], _stored, origin, now)
            return self._store_all(asked, slots, body, origin, None, now)

        def change(found: list[Found | None], now: float) -> Answered | None:
            return self._store_all(asked, slots, body, origin, found, now)

        return self._change(list(zip(asked.keys, slots, strict=True)), change, origin, now)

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

    def _store_all(
        self, asked: Store, slots: Sequence[int], body: bytes, origin: Origin,
        found: list[Found | None] | None, now: float,
    ) -> Answered | None:  # fmt: skip
        """``found``: the current entries, for a conditional write."""
        name, count, failed = self._name(origin, now), len(slots), UNSTORED if found else NOT_STORED
        values, versions, on_disk = values_of(body, asked.sizes), [NOT_STORED] * count, _OnDisk()
        expiries = [expires_at(ttl, now) for ttl in asked.ttls] * (count // len(asked.ttls))
        for start in range(0, count, ROOM_EACH):
            part = slice(start, start + ROOM_EACH)
            if start:
                self._tiering.make_room(now)
            if found is None and self._placer.takes_in_hot(some := values[part]):
                versions[part] = new = self._store.directory.next_versions(len(some))
                keys, flags = asked.keys[part], asked.flags[part]
                self._set_all(Batch(slots[part], keys, new, flags, expiries[part], some), name)
                continue
            for at in range(count)[part]:
                key, slot = asked.keys[at], slots[at]
                if found is None or _is_allowed(asked, at, found[at]):
                    if asked.keeps_ttl and found and (old := found[at]):
                        expiries[at] = old.expires
                    record = Record(key, self._next_version(), asked.flags[at], values[at])
                    place = self._put(record, slot, expiries[at], name, now)
                    versions[at] = failed if place == GONE else record.version
                    on_disk += [(at, key, slot)] * (place == COLD)
                    continue
                self.not_stored += 1
                if found[at] is None:
                    self._remove(key, slot)
        return self._answer(versions, failed, slots, on_disk, _stored, origin, now)

    def _set_all(self, batch: Batch, name: bytes) -> None:
        self._placer.put_all_in_hot(batch)
        self.stored += len(batch.keys)
        if self._replication.is_on:
            self._replication.put_all(batch, name)

    def _put(self, record: Record, slot: int, expires: float, name: bytes, now: float) -> int:
        """Store and replicate a value; return its place. If it has none, the old one is gone."""
        place = self._placer.put_own(record, slot, expires, now)
        if place == GONE:
            self.not_stored += 1
            self._remove(record.key, slot)
            return GONE
        self.stored += 1
        if self._replication.is_on:
            key, version, flags, value = record
            self._replication.put(slot, key, version, flags, expires, value, name)
        return place

    def _answer(
        self, versions: list[int], failed: int, slots: Sequence[int], on_disk: _OnDisk,
        answer: Callable[[list[int]], Answered], origin: Origin, now: float,
    ) -> Answered | None:  # fmt: skip
        """Hold back the answer, and so the client's next write, until the disks have caught up. A
        value that only cold took has ``failed`` if the disk goes out before it has it."""
        store, tiering, replication = self._store, self._tiering, self._replication
        newest = store.packed.numbers.last

        def is_blocked() -> bool:
            if tiering.is_full or (on_disk and store.packed.leaving.first <= newest):
                return True
            return bool(replication.pressure(slots) & Pressure.BEHIND)

        def result() -> Answered:
            for at, key, slot in on_disk if COLD not in store.tier_health.writable else ():
                if store.place_of(key, slot, now) == GONE and not replication.can_keep(slot, False):
                    versions[at] = failed
            return answer(versions)

        tiering.make_room(now)
        if max(versions, default=0) <= 0 or not is_blocked():
            return result()
        tiering.backpressure.wait(
            is_blocked, lambda: self._effects.answer(origin, result()), origin.deadline, now
        )
        return None

    # --- DELETE, TOUCH --------------------------------------------------------------------------

    def delete(
        self, asked: Delete, slots: Sequence[int], origin: Origin, now: float
    ) -> Answered | None:
        """Delete the keys; with a version, only entries of that version."""
        keys, name = list(zip(asked.keys, slots, strict=True)), self._name(origin, now)

        def change(found: list[Found | None], now: float) -> Answered:
            deleted: dict[bytes, bool] = {}
            for (key, slot), one in zip(keys, found, strict=True):
                if one is not None and asked.version not in (None, one.version):
                    self._fire(key, slot)
                elif key not in deleted:
                    deleted[key] = one is not None
                    self._remove(key, slot, one is not None, name)
            self.deleted += sum(deleted.values())
            return OK, Flags(tuple([deleted.pop(key, False) for key in asked.keys])), b""

        return self._change(keys, change, origin, now, is_blind=asked.version is None)

    def touch(
        self, asked: Touch, slots: Sequence[int], origin: Origin, now: float
    ) -> Answered | None:
        keys = list(zip(asked.keys, slots, strict=True))

        def change(found: list[Found | None], now: float) -> Answered:
            ttls = asked.ttls or (asked.ttl,) * len(keys)
            for (key, slot), one, ttl in zip(keys, found, ttls, strict=True):
                expires = expires_at(ttl, now)
                if one is None or expires <= now:
                    self._remove(key, slot)
                    continue
                self._fire(key, slot)
                self._store.retime(key, slot, expires)
                if self._replication.is_on:
                    self._replication.touch(slot, key, one.version, expires)
            return OK, Flags(tuple([one is not None for one in found])), b""

        return self._change(keys, change, origin, now)

    # --- INCR -----------------------------------------------------------------------------------

    def incr(self, asked: Incr, origin: Origin, now: float) -> Answered | None:
        slot = slot_of(asked.key)

        def change(found: list[Found | None], now: float) -> Answered | None:
            return self._incr(asked, slot, found[0], origin, now)

        return self._change([(asked.key, slot)], change, origin, now, heads=False)

    def _incr(
        self, asked: Incr, slot: int, found: Found | None, origin: Origin, now: float
    ) -> Answered | None:
        if found is not None:
            if found.flags != COUNTER_FLAGS or not _INTEGER.fullmatch(found.value):
                return OK, Counter(True, False, 0, found.version), b""
            self._store.directory.hit(asked.key, slot)
            total, expires = int(found.value) + asked.delta, found.expires
        elif asked.initial is not None:
            total, expires = asked.initial + asked.delta, expires_at(asked.ttl, now)
        else:
            self._remove(asked.key, slot)
            return _ABSENT
        if total not in INT64:
            return _OVERFLOW
        if asked.most is not None and total > asked.most:
            return OK, Counter(True, True, total, NOT_STORED), b""

        def answer(versions: list[int]) -> Answered:
            if versions[0]:
                return OK, Counter(True, True, total, versions[0]), b""
            return _NO_TIER if self._store.tier_health.is_emergency else _NOT_KEPT

        record = Record(asked.key, self._next_version(), COUNTER_FLAGS, b"%d" % total)
        place = self._put(record, slot, expires, self._name(origin, now), now)
        versions = [NOT_STORED if place == GONE else record.version]
        on_disk = [(0, asked.key, slot)] * (place == COLD)
        return self._answer(versions, NOT_STORED, (slot,), on_disk, answer, origin, now)


def _stored(versions: list[int]) -> Answered:
    return OK, Stored(tuple(versions)), b""


def _is_allowed(asked: Store, index: int, found: Found | None) -> bool:
    match asked.mode:
        case Mode.ADD:
            return found is None
        case Mode.REPLACE:
            return found is not None
        case _:
            return found is not None and found.version == asked.versions[index]
