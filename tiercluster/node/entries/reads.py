"""GET and PEEK."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

from tiercluster.cluster.wire import (
    LEFT_OUT,
    MAX_BODY_BYTES,
    MAX_VALUE_BYTES,
    MISS,
    Get,
    Peek,
    Peeked,
    Status,
    Values,
)
from tiercluster.node.effects import Answered, Effects, Origin
from tiercluster.node.tiers.entry import COLD, HOT, NEVER, REMOTE, Entry
from tiercluster.node.tiers.eviction import MOST_FREQ

from .directory import BUCKET_SHIFT
from .lookup import Lookup
from .read_sample import ReadSample
from .sight import Found
from .store import EntryStore
from .tiering import Tiering

_SAFE_KEYS = MAX_BODY_BYTES // MAX_VALUE_BYTES  # this many values always fit into one body


class _Gathering:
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

    def answer(self, now: float) -> Answered:
        if len(self.sizes) > _SAFE_KEYS:
            self._trim()
        body = b"".join(self.chunks)
        if not self.meta:
            return Status.OK, Values(tuple(self.sizes), bytes(self.flags)), body
        nothing = Found(0, 0, NEVER, b"", 0)
        found = [self.entries.get(i, nothing) for i in range(len(self.sizes))]
        return (
            Status.OK,
            Values(
                tuple(self.sizes),
                bytes(self.flags),
                tuple(one.version for one in found),
                tuple(seconds_left(one.expires, now) for one in found),
                bytes([one.place for one in found]),
            ),
            body,
        )

    def _trim(self) -> None:
        """Leave out the values that do not fit into one body."""
        for index, total in enumerate(accumulate(map(len, self.chunks))):
            if total > MAX_BODY_BYTES and self.sizes[index] > 0:
                self.sizes[index] = LEFT_OUT
                self.chunks[index] = b""


def seconds_left(expires: float, now: float) -> float | None:
    """The remaining time to live; None if the entry never expires."""
    return None if expires == NEVER else max(expires - now, 0.0)


class ReadVerbs:
    """``hits`` are counted by place; ``misses`` are keys answered without a value."""

    def __init__(
        self, store: EntryStore, tiering: Tiering, lookup: Lookup, effects: Effects
    ) -> None:
        self._store = store
        self._tiering = tiering
        self._lookup = lookup
        self._effects = effects
        self.hits = [0, 0, 0, 0]
        self.misses = self._cold_bytes = 0
        self.sample = ReadSample(lambda: (*self.hits, self.misses), lambda: store.held)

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
        row = store.directory.buckets[slot >> BUCKET_SHIFT].get(key)
        if row is None or hot.faults.is_on:
            return None
        entry = hot.entry(row)
        if not store.is_visible(entry, slot, now):
            return None
        if self.sample.is_on:
            self.sample.note((key,), now)
        hot.policy.hit(row)
        self.hits[HOT] += 1
        store.tier_health.succeeded(HOT, now)
        return entry

    def get(self, asked: Get, slots: Sequence[int], origin: Origin, now: float) -> Answered | None:
        """Answer a GET, with a fast path for values in hot; None if some must be waited for."""
        store, count = self._store, len(asked.keys)
        if self.sample.is_on:
            self.sample.note(asked.keys, now)
        if asked.meta or store.hot.faults.is_on:
            gathering = _Gathering(asked.meta, [MISS] * count, [0] * count, [b""] * count)
            return self._gather(gathering, asked.keys, slots, range(count), origin, now)
        directory, live = store.directory, store.tier_health.live[HOT]
        buckets, floors, hot = directory.buckets, directory.floors, store.hot
        stamps, expires, freq = hot.stamps, hot.expires, hot.policy.freq
        flags: list[int] = []
        chunks: list[bytes] = []
        holes: list[int] = []  # indices of keys that are not in hot
        is_lost = False
        for key, slot in zip(asked.keys, slots, strict=True):
            row = buckets[slot >> BUCKET_SHIFT].get(key)
            if row is not None:
                born, generation = stamps[row]
                if generation == live and expires[row] > now and born >= floors[slot]:
                    if freq[row] < MOST_FREQ:  # S3Fifo.hit, inlined
                        freq[row] += 1
                    flags.append(hot.flags[row])
                    chunks.append(hot.values[row])
                    continue
                is_lost = True  # hot may be out, and a replica may have the entry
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
        is_all = not holes or not (is_lost or store.packed.indexes or store.writing)
        if is_all and sum(sizes) + count <= MAX_BODY_BYTES:
            self.misses += len(holes)
            body = chunks[0] if count == 1 else b"".join(chunks)
            return Status.OK, Values(tuple(sizes), bytes(flags)), body
        gathering = _Gathering(False, sizes, flags, chunks)
        return self._gather(gathering, asked.keys, slots, holes, origin, now)

    def _gather(
        self, gathering: _Gathering, keys: Sequence[bytes], slots: Sequence[int],
        holes: Sequence[int], origin: Origin, now: float,
    ) -> Answered | None:  # fmt: skip
        """Look up the keys at these indices, then answer the whole request."""
        self.sample.go_on()  # a new sample is useless while all reads hit hot
        wanted = [(keys[index], slots[index]) for index in holes]
        retention = self._tiering.retention

        def answer(found: list[Found | None], now: float) -> Answered:
            for index, (key, slot), one in zip(holes, wanted, found, strict=True):
                if one is None:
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
            return gathering.answer(now)

        return self._lookup.read(wanted, answer, origin, now)

    def peek(
        self, asked: Peek, slots: Sequence[int], origin: Origin, now: float
    ) -> Answered | None:
        def answer(found: list[Found | None], now: float) -> Answered:
            return (
                Status.OK,
                Peeked(
                    tuple(one.version if one else 0 for one in found),
                    tuple(seconds_left(one.expires, now) if one else None for one in found),
                    bytes([one.flags if one else 0 for one in found]),
                ),
                b"",
            )

        return self._lookup.read(list(zip(asked.keys, slots, strict=True)), answer, origin, now)
