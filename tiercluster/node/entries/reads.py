"""GET and PEEK."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

from tiercluster.cluster.wire import LEFT_OUT, MAX_READ_BYTES, MISS, OK, Get, Peek, Peeked, Values
from tiercluster.node.effects import Answered, Origin
from tiercluster.node.tiers.entry import COLD, HOT, NEVER, REMOTE, Entry
from tiercluster.node.tiers.eviction import MOST_FREQ

from .lookup import LOOKS, NOT_NOW, Looking, Lookup, Outcome, until_of
from .sight import LATER, Found
from .store import EntryStore
from .tiering import Tiering

_NOTHING = Found(0, 0, NEVER, b"", 0)


class Gathering:
    """The values of a GET that are known so far."""

    __slots__ = ("chunks", "entries", "flags", "meta", "sizes")

    def __init__(self, meta: bool, sizes: list[int], flags: list[int],
                 chunks: list[bytes]) -> None:  # fmt: skip
        self.meta = meta
        self.sizes, self.flags, self.chunks = sizes, flags, chunks
        self.entries: dict[int, Found] = {}

    def fill(self, index: int, found: Found) -> None:
        self.sizes[index] = len(found.value)
        self.flags[index] = found.flags
        self.chunks[index] = found.value
        if self.meta:
            self.entries[index] = found

    def answer(self, now: float, most_bytes: int) -> Answered:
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

    def get(self, asked: Get, slots: Sequence[int], origin: Origin, now: float) -> Answered | None:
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
        self, gathering: Gathering, asked: Get, slots: Sequence[int], holes: Sequence[int],
        origin: Origin, now: float,
    ) -> Answered | None:  # fmt: skip
        """Look up the keys at these indices, then answer the whole request. Those that are not read
        within half of its time, or for ``at_once`` without a wait, are left out."""
        wanted = [(asked.keys[index], slots[index]) for index in holes]
        retention = self._tiering.retention

        def answer(found: list[Outcome], now: float) -> Answered:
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

        until, looks = (now + until_of(origin, now)) / 2, 0 if asked.at_once else LOOKS
        looking = Looking(wanted, answer, origin, until, looks=looks, most_bytes=MAX_READ_BYTES)
        return self._lookup.look(looking, now)

    def peek(
        self, asked: Peek, slots: Sequence[int], origin: Origin, now: float
    ) -> Answered | None:
        def answer(outcomes: list[Outcome], now: float) -> Answered:
            if LATER in outcomes:
                return NOT_NOW
            found = [one if isinstance(one, Found) else _NOTHING for one in outcomes]
            versions, flags = tuple(one.version for one in found), bytes(one.flags for one in found)
            ttls = tuple(seconds_left(one.expires, now) for one in found)
            return OK, Peeked(versions, ttls, flags), b""

        keys = list(zip(asked.keys, slots, strict=True))
        return self._lookup.look(Looking(keys, answer, origin, until_of(origin, now), True), now)
