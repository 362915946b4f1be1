"""GET and PEEK."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from itertools import accumulate, compress

from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    MAX_READ_BYTES,
    MISS,
    OK,
    UNSTORED,
    Count,
    Counter,
    Delete,
    DeletePrefix,
    Flags,
    Get,
    Incr,
    Mode,
    Page,
    Peek,
    Peeked,
    Pressure,
    Refusal,
    Scan,
    Status,
    Store,
    Stored,
    Touch,
    Values,
)
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.changes import NO_NAME, Batch, Replication, name_of
from tiercluster.node.effects import Answer, Origin, Outbox
from tiercluster.node.tiers.blocks import Record
from tiercluster.node.tiers.entry import COLD, GONE, HOT, NEVER, REMOTE, Entry
from tiercluster.node.tiers.eviction import MOST_FREQ

from .clears import MOST_MARKS, Mark
from .lookup import MOST_ROUNDS, NOT_NOW, Lookup, Outcome, Query, until_of
from .packed_index import TAG_BITS, WORD_BITS, words_of
from .store import LATER, EntryStore, Found, Keys, Unknown
from .sweep import Purge
from .tiering import Tiering
from .walk import END, PAGE, Listing, Walk

_NOTHING = Found(0, 0, NEVER, b"", 0)


class Gathering:
    """The values of a GET that are known so far."""

    __slots__ = ("chunks", "entries", "flags", "meta", "sizes")

    def __init__(self, meta: bool, sizes: list[int], flags: list[int], chunks: list[bytes]) -> None:
        self.meta = meta
        self.sizes, self.flags, self.chunks = sizes, flags, chunks
        self.entries: dict[int, Found] = {}

    def fill(self, index: int, found: Found) -> None:
        self.sizes[index] = len(found.value)
        self.flags[index] = found.flags
        self.chunks[index] = found.value
        if self.meta:
            self.entries[index] = found

    def answer(self, now: float, most_bytes: int) -> Answer:
        """Values beyond ``most_bytes``, which is at least the largest value, are left out."""
        for index, total in enumerate(accumulate(map(len, self.chunks))):
            if total > most_bytes and self.sizes[index] > 0:
                self.sizes[index], self.chunks[index] = LEFT_OUT, b""
        body = b"".join(self.chunks)
        sizes, flags = tuple(self.sizes), bytes(self.flags)
        if not self.meta:
            return OK, Values(sizes, flags), body
        found = [self.entries.get(i, _NOTHING) for i in range(len(sizes))]
        versions, places = tuple(one.version for one in found), bytes(one.place for one in found)
        ttls = tuple(seconds_left(one.expires, now) for one in found)
        return OK, Values(sizes, flags, versions, ttls, places), body


def seconds_left(expires: float, now: float) -> float | None:
    """The remaining time to live; None if the entry never expires."""
    return None if expires == NEVER else max(expires - now, 0.0)


class ReadVerbs:
    """``hits`` are counted by place; ``misses`` are keys answered without a value."""

    def __init__(self, store: EntryStore, tiering: Tiering, lookup: Lookup) -> None:
        self._store = store
        self._tiering = tiering
        self._lookup = lookup
        self.hits = [0, 0, 0, 0]
        self.misses = self._cold_bytes = 0

    def count(self) -> tuple[int, int]:
        """Keys read so far, and how many were found."""
        hits = sum(self.hits)
        return hits + self.misses, hits

    def counters(self) -> tuple[tuple[str, int], ...]:
        return (
            ("remote_hits", self.hits[REMOTE]),
            ("misses", self.misses),
            ("cold_bytes_read", self._cold_bytes),
        )

    def in_hot(self, key: bytes, slot: int, now: float) -> Entry | None:
        """The key's entry if hot has it, counted as a hit like those of `get`."""
        store, hot = self._store, self._store.hot
        row = store.directory.rows[slot].get(key)
        if row is None or hot.faults.is_on:
            return None
        entry = hot.entry(row)
        if not store.is_visible(entry, slot, now):
            return None
        hot.policy.hit(row)
        self.hits[HOT] += 1
        store.tier_health.succeeded(HOT, now)
        return entry

    def get(self, asked: Get, slots: Sequence[int], origin: Origin, now: float) -> Answer | None:
        """Answer a GET, with a fast path for values in hot; None if some must be waited for."""
        store, count = self._store, len(asked.keys)
        if asked.meta or store.hot.faults.is_on or store.clears.may_hide(asked.keys):
            gathering = Gathering(asked.meta, [MISS] * count, [0] * count, [b""] * count)
            return self._gather(gathering, asked, slots, range(count), origin, now)
        directory, live = store.directory, store.tier_health.live[HOT]
        rows, floors, hot = directory.rows, directory.floors, store.hot
        stamps, expires, freq = hot.stamps, hot.expires, hot.policy.freq
        flags: list[int] = []
        chunks: list[bytes] = []
        holes: list[int] = []  # indices of keys that are not in hot
        is_doubtful = bool(store.packed.index.count or store.completeness.incomplete)
        for key, slot in zip(asked.keys, slots, strict=True):
            row = rows[slot].get(key)
            if row is not None:
                born, generation = stamps[row]
                if generation == live and expires[row] > now and born >= floors[slot]:
                    if freq[row] < MOST_FREQ:  # S3Fifo.hit, inlined
                        freq[row] += 1
                    flags.append(hot.flags[row])
                    chunks.append(hot.values[row])
                    continue
                is_doubtful = True  # hot may be out, and a replica may have the entry
            holes.append(len(chunks))
            flags.append(0)
            chunks.append(b"")
        sizes = list(map(len, chunks))
        for index in holes:
            sizes[index] = MISS
        if hits := count - len(holes):
            self.hits[HOT] += hits
            store.tier_health.succeeded(HOT, now)
        # A miss counts as -1.
        if not (holes and is_doubtful) and sum(sizes) + count <= MAX_READ_BYTES:
            self.misses += len(holes)
            body = chunks[0] if count == 1 else b"".join(chunks)
            return OK, Values(tuple(sizes), bytes(flags)), body
        gathering = Gathering(False, sizes, flags, chunks)
        return self._gather(gathering, asked, slots, holes, origin, now)

    def _gather(
        self,
        gathering: Gathering,
        asked: Get,
        slots: Sequence[int],
        holes: Sequence[int],
        origin: Origin,
        now: float,
    ) -> Answer | None:
        """Look up the keys at these indices, then answer the whole request. Those that are not read
        within half of its time, or for ``at_once`` without a wait, are left out."""
        wanted = [(asked.keys[index], slots[index]) for index in holes]
        retention = self._tiering.retention

        def answer(found: list[Outcome], now: float) -> Answer:
            if not asked.at_once and found.count(LATER) == len(slots) > 0:
                return NOT_NOW
            for index, (key, slot), one in zip(holes, wanted, found, strict=True):
                if one is LATER:
                    gathering.sizes[index] = LEFT_OUT
                    continue
                if not isinstance(one, Found):
                    self.misses += 1
                    retention.note_miss(key)
                    continue
                self.hits[one.place] += 1
                if one.place == COLD:
                    self._cold_bytes += len(one.value)
                gathering.fill(index, one)
                if one.place == HOT:
                    self._store.directory.hit(key, slot)
                elif retention.note_hit(key, one):
                    self._tiering.promote(key, slot, one, now)
            return gathering.answer(now, MAX_READ_BYTES)

        until, rounds = (now + until_of(origin, now)) / 2, 0 if asked.at_once else MOST_ROUNDS
        query = Query(wanted, answer, origin, until, rounds=rounds, most_bytes=MAX_READ_BYTES)
        return self._lookup.run(query, now)

    def peek(self, asked: Peek, slots: Sequence[int], origin: Origin, now: float) -> Answer | None:
        def answer(outcomes: list[Outcome], now: float) -> Answer:
            if LATER in outcomes:
                return NOT_NOW
            found = [one if isinstance(one, Found) else _NOTHING for one in outcomes]
            versions, flags = tuple(one.version for one in found), bytes(one.flags for one in found)
            ttls = tuple(seconds_left(one.expires, now) for one in found)
            return OK, Peeked(versions, ttls, flags), b""

        keys = list(zip(asked.keys, slots, strict=True))
        return self._lookup.run(Query(keys, answer, origin, until_of(origin, now), True), now)


# --- Writes ---------------------------------------------------------------------------------------
# STORE, DELETE, TOUCH and INCR.

NOT_STORED = 0  # in place of a version
ROOM_EACH = 128  # keys of one STORE between two checks of the tiers' limits
INT64 = range(-(2**63), 2**63)
COUNTER_FLAGS = 0  # used by integers only (cluster/protocol/serialization.py)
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


Change = Callable[[list[Found | None], float], Answer | None]
_OnDisk = list[tuple[int, bytes, int]]  # values that only cold took: index, key and slot


class WriteVerbs:
    def __init__(
        self,
        store: EntryStore,
        tiering: Tiering,
        lookup: Lookup,
        outbox: Outbox,
        replication: Replication,
    ) -> None:
        self._store = store
        self._tiering = tiering
        self._lookup = lookup
        self._outbox = outbox
        self._replication = replication
        self._next_version = store.directory.next_version
        self.stored = self.not_stored = self.deleted = 0

    def counters(self) -> tuple[tuple[str, int], ...]:
        return (
            ("stored", self.stored),
            ("not_stored", self.not_stored),
            ("deleted", self.deleted),
        )

    def _change(
        self,
        keys: Keys,
        change: Change,
        origin: Origin,
        now: float,
        *,
        heads: bool = True,
        is_blind: bool = False,
    ) -> Answer | None:
        """Apply a change that depends on the current entries. It is refused if one is unknown; with
        ``is_blind``, only if it is unknown whether there is one."""

        def act(outcomes: list[Outcome], now: float) -> Answer | None:
            found = [_UNREAD if isinstance(one, Unknown) else one for one in outcomes]
            unread = [key for key, one in zip(keys, found, strict=True) if one is _UNREAD]
            if unread and (not is_blind or GONE in [self._store.place_of(*k, now) for k in unread]):
                return NOT_NOW
            return change(found, now)

        return self._lookup.run(Query(keys, act, origin, until_of(origin, now), heads), now)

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
    ) -> Answer | None:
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

        def change(found: list[Found | None], now: float) -> Answer | None:
            return self._store_all(asked, slots, body, origin, found, now)

        return self._change(list(zip(asked.keys, slots, strict=True)), change, origin, now)

    def _set(self, asked: Store, slot: int, value: bytes, origin: Origin, now: float) -> int:
        """The fast path of most writes: one key, into hot. Return the version stored; 0, with
        nothing changed, if it needs `_store_all`."""
        key, flags, expires = asked.keys[0], asked.flags[0], expires_at(asked.ttls[0], now)
        version = self._tiering.put_in_hot(key, slot, value, flags, expires)
        if version:
            self.stored += 1
            if self._replication.is_on:
                name = name_of(origin, now)
                self._replication.put(slot, key, version, flags, expires, value, name)
        return version

    def _store_all(
        self,
        asked: Store,
        slots: Sequence[int],
        body: bytes,
        origin: Origin,
        found: list[Found | None] | None,
        now: float,
    ) -> Answer | None:
        """``found``: the current entries, for a conditional write."""
        name, count, failed = self._name(origin, now), len(slots), UNSTORED if found else NOT_STORED
        values, versions, on_disk = values_of(body, asked.sizes), [NOT_STORED] * count, _OnDisk()
        expiries = [expires_at(ttl, now) for ttl in asked.ttls] * (count // len(asked.ttls))
        for start in range(0, count, ROOM_EACH):
            part = slice(start, start + ROOM_EACH)
            if start:
                self._tiering.make_room(now)
            if found is None and self._tiering.takes_in_hot(some := values[part]):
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
        self._tiering.put_all_in_hot(batch)
        self.stored += len(batch.keys)
        if self._replication.is_on:
            self._replication.put_all(batch, name)

    def _put(self, record: Record, slot: int, expires: float, name: bytes, now: float) -> int:
        """Store and replicate a value; return its place. If it has none, the old one is gone."""
        place = self._tiering.place_own(record, slot, expires, now)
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
        self,
        versions: list[int],
        failed: int,
        slots: Sequence[int],
        on_disk: _OnDisk,
        answer: Callable[[list[int]], Answer],
        origin: Origin,
        now: float,
    ) -> Answer | None:
        """Hold back the answer, and so the client's next write, until the disks have caught up. A
        value that only cold took has ``failed`` if the disk goes out before it has it."""
        store, tiering, replication = self._store, self._tiering, self._replication
        newest = store.packed.numbers.last

        def is_blocked() -> bool:
            if tiering.is_full or (on_disk and store.packed.leaving.first <= newest):
                return True
            return bool(replication.pressure(slots) & Pressure.BEHIND)

        def result() -> Answer:
            for at, key, slot in on_disk if COLD not in store.tier_health.writable else ():
                if store.place_of(key, slot, now) == GONE and not replication.can_keep(slot, False):
                    versions[at] = failed
            return answer(versions)

        tiering.make_room(now)
        if max(versions, default=0) <= 0 or not is_blocked():
            return result()
        tiering.backpressure.wait(
            is_blocked, lambda: self._outbox.answer(origin, result()), origin.deadline, now
        )
        return None

    # --- DELETE, TOUCH --------------------------------------------------------------------------

    def delete(
        self, asked: Delete, slots: Sequence[int], origin: Origin, now: float
    ) -> Answer | None:
        """Delete the keys; with a version, only entries of that version."""
        keys, name = list(zip(asked.keys, slots, strict=True)), self._name(origin, now)

        def change(found: list[Found | None], now: float) -> Answer:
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
    ) -> Answer | None:
        keys = list(zip(asked.keys, slots, strict=True))

        def change(found: list[Found | None], now: float) -> Answer:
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

    def incr(self, asked: Incr, origin: Origin, now: float) -> Answer | None:
        slot = slot_of(asked.key)

        def change(found: list[Found | None], now: float) -> Answer | None:
            return self._incr(asked, slot, found[0], origin, now)

        return self._change([(asked.key, slot)], change, origin, now, heads=False)

    def _incr(
        self, asked: Incr, slot: int, found: Found | None, origin: Origin, now: float
    ) -> Answer | None:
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

        def answer(versions: list[int]) -> Answer:
            if versions[0]:
                return OK, Counter(True, True, total, versions[0]), b""
            return _NO_TIER if self._store.tier_health.is_emergency else _NOT_KEPT

        record = Record(asked.key, self._next_version(), COUNTER_FLAGS, b"%d" % total)
        place = self._put(record, slot, expires, self._name(origin, now), now)
        versions = [NOT_STORED if place == GONE else record.version]
        on_disk = [(0, asked.key, slot)] * (place == COLD)
        return self._answer(versions, NOT_STORED, (slot,), on_disk, answer, origin, now)


def _stored(versions: list[int]) -> Answer:
    return OK, Stored(tuple(versions)), b""


def _is_allowed(asked: Store, index: int, found: Found | None) -> bool:
    match asked.mode:
        case Mode.ADD:
            return found is None
        case Mode.REPLACE:
            return found is not None
        case _:
            return found is not None and found.version == asked.versions[index]


# --- Scans ----------------------------------------------------------------------------------------
# SCAN and DELETE_PREFIX, for the slots that this node owns.

LAST = -1  # in place of the next cursor

_NO_CURSOR = Status.BAD_REQUEST, Refusal("no such cursor"), b""
_MANY_MARKS = Status.RETRY, Refusal("too many prefix deletes are under way"), b""


class ScanVerbs:
    def __init__(
        self,
        store: EntryStore,
        walk: Walk,
        purge: Purge,
        replication: Replication,
        outbox: Outbox,
    ) -> None:
        self._store = store
        self._walk = walk
        self._purge = purge
        self._replication = replication
        self._outbox = outbox
        self._counting: dict[int, Mark] = {}  # the newest marks, by version

    def _owned(self) -> list[int]:
        return list(compress(range(SLOTS), self._store.directory.owned))

    def scan(self, asked: Scan, origin: Origin, now: float) -> Answer | None:
        """A page of keys; it may be longer than ``limit``, or empty. A cursor is a position without
        the namespace: ``slot << 24 | hash``."""
        if not 0 <= asked.cursor < SLOTS << TAG_BITS:
            return _NO_CURSOR
        slot, tag = divmod(asked.cursor, 1 << TAG_BITS)
        owned = self._store.directory.owned

        def listed(page: tuple[list[bytes], int] | None, now: float) -> None:
            if page is None or owned != self._store.directory.owned:
                self._outbox.answer(origin, NOT_NOW)
                return
            keys, end = page
            if asked.to_delete:
                # A key that is read from a near cache rounds unused here, and may be evicted. The
                # page lacks it then, so no delete follows that would recall the copy.
                covered = range(slot, min((end >> WORD_BITS) + 1, SLOTS))
                self._store.invalidation.fire_prefix(asked.prefix, covered)
            after = end >> WORD_BITS << TAG_BITS | end % (1 << TAG_BITS)
            self._outbox.answer(origin, (OK, Page(tuple(keys), LAST if end == END else after), b""))

        first = slot << WORD_BITS | words_of(asked.prefix)[tag]
        listing = Listing(asked.prefix, self._owned(), first, enough=min(max(asked.limit, 1), PAGE))
        # A replica may still have what was evicted here, and would serve it after a failover.
        everywhere = asked.to_delete and self._store.left["evicted"] > 0
        self._walk.keys(listing, listed, now, everywhere)
        return None

    def delete_prefix(self, asked: DeletePrefix, origin: Origin, now: float) -> Answer | None:
        """With cursor 0, delete the keys here and on the replicas. With the cursor that this
        returns, count them, a page at a time. Entries that cannot be read are not counted."""
        if asked.cursor:
            return self._count(asked.cursor, origin, now) if asked.cursor > 0 else _NO_CURSOR
        store, slots = self._store, self._owned()
        if store.clears.count >= MOST_MARKS or self._replication.pressure(slots) & Pressure.MARKS:
            return _MANY_MARKS
        version = store.directory.next_version()
        self._counting[version] = self._purge.clear(asked.prefix, slots, version, now)
        if len(self._counting) > 2 * MOST_MARKS:
            del self._counting[next(iter(self._counting))]
        store.invalidation.fire_prefix(asked.prefix, slots)
        self._replication.clear(asked.prefix, slots, version)
        return OK, Count(0, version), b""

    def _count(self, version: int, origin: Origin, now: float) -> Answer | None:
        mark = self._counting.get(version)
        if mark is None:
            return OK, Count(0, LAST), b""

        def answer(now: float) -> None:
            count, mark.count = mark.count, 0
            self._outbox.answer(
                origin, (OK, Count(count, LAST if mark.is_counted else version), b"")
            )

        if mark.is_counted:
            answer(now)
        else:
            self._purge.waiting.append(answer)
            self._purge.tick(now)
        return None
