"""Counts this node's entries by namespace, a little at a time, from what the store has.

    hot:    every key
    packed: the index entries, in which those of a namespace are neighbours. In a large index
            only a sample is checked for being alive
    parts:  their table, which knows the key of each large value
    names:  an index entry has only a hash of its namespace, so one entry of each is read

Writes do no bookkeeping for it. Only owned slots are counted, so the nodes' figures add up to one
copy of each entry. The reasons are in docs/design/storage.md#usage.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from heapq import heappop, heappush
from itertools import compress, count
from math import ceil, inf
from typing import NamedTuple

from tiercluster.cluster.large.placement import slot_of_part
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.cluster.protocol.usage import MAX_NAMESPACES, MAX_REPORTED_KEYS, NodeUsage, Usage
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.cold_messages import TIMEOUT_S
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.tier_index import COLD, GONE, TIER_INDEXES
from tiercluster.node.failover.tier_health import NOT_LIVE
from tiercluster.node.store.entries.block_reads import BlockReads, Reading
from tiercluster.node.store.entries.entry_store import EntryStore, Fetched, NeedsFetch
from tiercluster.node.store.ledger.batches import ROW_BITS
from tiercluster.node.store.ledger.ledger_table import address_of
from tiercluster.node.store.parts.part_table import LargeValue
from tiercluster.node.store.tables.key_hashes import SHARED, TAG_BITS
from tiercluster.node.store.tables.packed_index import SIZES, Leaf, PackedIndex
from tiercluster.values.keys import is_internal, namespace_of

SAMPLE_ENTRIES = 50_000  # of the index; a smaller one is counted in full
MAX_TALLIED = 2048  # namespaces; then the smaller half loses its names
MAX_NAMED = 2 * MAX_NAMESPACES  # some turn out to be the tags or locks of others
NAMED_SHARE = 1000  # among still more, only those with 1 / NAMED_SHARE of the bytes are named

# Work is measured in microseconds, as estimated from the number of things looked at.
STEP_US = 2000  # in one turn
KEY_US = 1
ENTRY_US = 5
SUMMED_US = 0.06
PIECE = 1000  # keys that are looked at together
HURRIED_PAUSE_S = 0.008  # between two steps while a caller waits for the count
PAUSE_S = 0.1  # between two steps otherwise
PERIOD_S = 10.0  # at least, between two counts that nobody has asked for
PERIOD_A_US_S = 200e-6  # and so that they take half a percent of the time
STABLE_AFTER_S = 2.0  # from a change of the owned slots to the next count

Steps = Generator[float, None, None]  # yields its work; inf while it waits for the disk


class Wish(IntEnum):
    """What a count of stored entries should find: nothing, totals, or also the largest values.

    The totals are the entries and bytes of each namespace.
    """

    NOTHING = 0
    FIGURES = 1
    KEYS = 2


class Census(Job):
    """Counts the node's entries by namespace: on request, and periodically if they have changed.

    Attributes:
        big: The keys and sizes of the largest values, from the last count with `Wish.KEYS`.
    """

    def __init__(self, store: EntryStore, reads: BlockReads) -> None:
        self._store = store
        self._reads = reads
        self._owned = b""  # the owned slots, for which `_count` and `_result` are valid
        self._count: _Count | None = None  # under way
        self._wish = Wish.NOTHING  # for the next count
        self._step_at = 0.0  # the earliest time for the next step of `_count`
        self._due = 0.0  # the earliest time for the next routine count
        self._names: dict[int, bytes] = {}  # namespaces by hash, kept to save disk reads
        self._result: NodeUsage | None = None
        self._counted_at = 0.0
        self._counted_state = self._state
        self.big: tuple[tuple[bytes, int], ...] = ()

    @property
    def is_busy(self) -> bool:
        return bool(self._wish or (self._count and self._count.wish))

    @property
    def _state(self) -> object:
        """A comparable value that changes whenever a recount would give a different result.

        Expired entries change the value with a short delay.
        """
        store = self._store
        changes = store.version, store.held, store.clears.count
        return (
            changes,
            store.is_loading,
            len(store.completeness.incomplete),
            *store.tier_health.live,
        )

    def recount(self, wish: Wish) -> None:
        """Have the node's entries counted by namespace again, as soon as possible.

        A count in progress may have missed the caller's latest writes, so it is abandoned, unless
        another caller waits for it.
        """
        self._wish = max(self._wish, wish)
        if self._count and not self._count.wish:
            self._count = None

    def report(self, now: float) -> NodeUsage:
        """Return the entries and bytes of each namespace, as last counted on this node.

        The report is empty if there is no count yet, or the node owns other slots by now.
        """
        if self._result is None or self._owned != self._store.owned:
            return NodeUsage(is_counting=self.is_busy)
        age_s = 0.0 if self._counted_state == self._state else now - self._counted_at
        return replace(self._result, age_s=age_s, is_counting=self.is_busy)

    def _follow_slots(self, now: float) -> None:
        if self._owned != self._store.owned:
            self._owned = self._store.owned
            self._due = now + STABLE_AFTER_S
            self._wish = max(self._wish, self._count.wish if self._count else Wish.NOTHING)
            self._count = None
            self._result = None
            self.big = ()

    def tick(self, now: float) -> None:
        self._follow_slots(now)
        may_begin = self._count is None and not self._store.is_loading
        if may_begin and (self._wish or (now >= self._due and self._is_outdated)):
            sources = self._store, self._reads
            self._count = _Count(*sources, self._names, self._wish, self._state, now)
            self._wish = Wish.NOTHING
            self._step_at = min(self._step_at, now + HURRIED_PAUSE_S)
        if self._count and now >= self._step_at:
            self._step_at = now + (HURRIED_PAUSE_S if self._count.wish else PAUSE_S)
            if self._count.step(now):
                self._finish(self._count)

    @property
    def _is_outdated(self) -> bool:
        return self._result is None or self._counted_state != self._state

    def _finish(self, done: _Count) -> None:
        self._result = done.result()
        self._names = done.names
        self._count = None
        self._counted_at = done.began
        self._counted_state = done.state
        self._due = done.began + max(PERIOD_S, done.work_us * PERIOD_A_US_S)
        if done.wish is Wish.KEYS:
            self.big = done.big


@dataclass(slots=True)
class _Sum:
    """The running totals of one namespace, while the node's entries are being counted.

    Below the hot tier, the index has only a hash of the namespace's name. So ``example`` keeps the
    size class and the location of the smallest such entry, which is read to learn the name.
    """

    entries: int = 0
    size_bytes: float = 0.0
    largest_bytes: float = 0.0
    name: bytes | None = None
    example: tuple[int, NeedsFetch] | None = None

    def add(self, entries: int, size_bytes: float, largest_bytes: float) -> None:
        self.entries += entries
        self.size_bytes += size_bytes
        self.largest_bytes = max(self.largest_bytes, largest_bytes)

    def usage(self) -> Usage:
        sizes = round(self.size_bytes), round(self.largest_bytes)
        return Usage(self.name, self.entries, *sizes)


class _Candidate(NamedTuple):
    """A value that may be among the node's largest, which the usage report lists.

    For a value in the warm tier or on disk, ``key`` is empty until it is read, and the size is an
    estimate.
    """

    size_bytes: float
    key: bytes = b""
    packed: NeedsFetch = NeedsFetch(0, 0)


class _Count:
    """One pass over the store that counts its entries, run in small steps.

    The store keeps changing between steps, so no step keeps a position in anything that may move.

    Attributes:
        names: The names of namespaces, by their hash in the index.
        wish: What the caller wants from this count.
        state: `Census._state` when the count began; None if the count must be repeated.
        work_us: The work done so far, in estimated microseconds.
        big: The keys and sizes of the largest values, once the count has finished.
    """

    def __init__(
        self,
        store: EntryStore,
        reads: BlockReads,
        names: dict[int, bytes],
        wish: Wish,
        state: object,
        now: float,
    ) -> None:
        self._store = store
        self._packed = store.packed
        # The leases of writers and the catalog of cached functions are nobody's entries.
        self._uncounted = set(map(store.hashes.namespace_hash, SHARED))
        self._reads = reads
        self.names = names
        self.wish = wish
        self.state = state
        self.began = self._now = now
        self.work_us = 0.0
        self.big: tuple[tuple[bytes, int], ...] = ()
        self._slots = list(compress(range(SLOTS), store.owned))
        out = [
            tier_index
            for tier_index, live in zip(TIER_INDEXES, store.tier_health.live, strict=True)
            if live == NOT_LIVE
        ]
        is_complete = not any(map(store.completeness.may_lack, self._slots))
        self._is_lacking = not is_complete or store.is_loading or any(map(store.count, out))
        indexed = store.packed.index.count + store.ledger_index.count
        self._stride = ceil(indexed / SAMPLE_ENTRIES) or 1
        self._is_sampled = self._stride > 1
        self._sums: dict[int, _Sum] = {}  # by the hash of the namespace
        self._other = _Sum()
        self._candidates: list[_Candidate] = []  # a heap
        self._big_bytes = -1.0 if wish is Wish.KEYS else inf  # what a candidate has to exceed
        self._steps = self._all_steps()

    def step(self, now: float) -> bool:
        """Do about STEP_US microseconds of work, and return whether the count has finished."""
        self._now = now
        until_us = self.work_us + STEP_US
        for work_us in self._steps:
            self.work_us += work_us if work_us < inf else 0
            if work_us == inf or self.work_us >= until_us:
                return False
        return True

    def _all_steps(self) -> Steps:
        for slot in self._slots:
            yield from self._count_hot(slot)
            yield from self._count_packed(slot, self._packed.index)
            if self._store.ledger_index.count:
                yield from self._count_packed(slot, self._store.ledger_index.index)
        # Not the OrderedDict's own view, which takes ten times as long.
        for value in list(self._store.parts.values.values()):
            yield from self._count_parts(value)
        yield from self._find_names()
        if self.wish is Wish.KEYS:
            yield from self._find_big_keys()

    # --- sums -------------------------------------------------------------------------------------

    def _sum(self, hashed: int) -> _Sum:
        if hashed in self._uncounted:
            return _Sum()
        if hashed not in self._sums:
            if len(self._sums) >= MAX_TALLIED:
                self._is_sampled = True  # a dropped namespace that appears again restarts at zero
                self._keep_largest(MAX_TALLIED // 2)
            self._sums[hashed] = _Sum(name=self.names.get(hashed))
        return self._sums[hashed]

    def _sum_of(self, key: bytes) -> _Sum:
        found = self._sum(self._store.hashes.namespace_hash(key))
        found.name = namespace_of(key)
        return found

    def _keep_largest(self, most: int, min_bytes: float = 0.0) -> None:
        ranked = sorted(self._sums.items(), key=lambda pair: -pair[1].size_bytes)
        self._sums = {
            hashed: totals for hashed, totals in ranked[:most] if totals.size_bytes >= min_bytes
        }
        for _, totals in ranked[len(self._sums) :]:
            self._other.add(totals.entries, totals.size_bytes, totals.largest_bytes)

    def _note_big(self, candidate: _Candidate) -> None:
        if candidate.size_bytes > self._big_bytes:
            heappush(self._candidates, candidate)
            if len(self._candidates) > MAX_REPORTED_KEYS:
                self._big_bytes = heappop(self._candidates).size_bytes

    def result(self) -> NodeUsage:
        by_name: dict[bytes | None, Usage] = {None: self._other.usage()}
        for totals in self._sums.values():
            by_name[totals.name] = by_name.get(totals.name, Usage(totals.name)) + totals.usage()
        other = by_name.pop(None)
        ranked = sorted(by_name.values(), key=lambda usage: -usage.size_bytes)
        held = *ranked[:MAX_NAMESPACES], sum(ranked[MAX_NAMESPACES:], other)
        return NodeUsage(is_sampled=self._is_sampled, is_lacking=self._is_lacking, held=held)

    # --- entries whose keys are in memory ---------------------------------------------------------

    def _count_hot(self, slot: int) -> Steps:
        store = self._store
        for keys in _pieces(list(store.directory.positions[slot])):
            sizes = defaultdict[bytes, list[int]](list)
            values = store.hot.values
            positions = store.visible_positions(keys, [slot] * len(keys), self._now)
            held = zip(keys, positions, strict=True)
            found = [(len(values[position]), key) for key, position in held if position]
            for size_bytes, key in found:
                sizes[key[: 1 + key[0]]].append(size_bytes + len(key))
            for prefix, entry_sizes in sizes.items():
                self._sum_of(prefix).add(len(entry_sizes), sum(entry_sizes), max(entry_sizes))
            for size_bytes, key in found:
                if size_bytes > self._big_bytes and not is_internal(key):
                    self._note_big(_Candidate(size_bytes, key))
            yield KEY_US * len(keys) + ENTRY_US * len(sizes)

    def _count_parts(self, value: LargeValue) -> Steps:
        """Add the sizes of a large value's parts to its namespace's totals.

        Only parts in slots that this node owns are added. A part's offset gives a lower bound on
        the value's size, so the node that has the last part knows the exact size.
        """
        store = self._store
        stored = [held.part for held in value.parts if held.is_stored]
        if stored and value not in store.parts.ended and not store.is_out(COLD):
            mine = [part.size_bytes for part in stored if store.owned[slot_of_part(part)]]
            size_bytes = max(part.offset + part.size_bytes for part in stored)
            self._sum_of(value.key).add(0, sum(mine), size_bytes)
            self._note_big(_Candidate(size_bytes, value.key))
        yield 3 * ENTRY_US + KEY_US * len(stored)

    # --- packed entries ---------------------------------------------------------------------------

    def _count_packed(self, slot: int, index: PackedIndex) -> Steps:
        cuts = SAMPLE_ENTRIES // len(self._slots)
        for leaf in index.leaves.get(slot, [])[:]:
            stretches, cuts = self._stretches(leaf, cuts)
            for start, end in stretches:
                self._count_stretch(index, slot, leaf, start, end)
            larger = self._find_candidates(index, slot, leaf) if self.wish is Wish.KEYS else 0
            yield (
                ENTRY_US * (1 + len(stretches)) + KEY_US * larger + SUMMED_US * len(leaf.key_hashes)
            )

    def _stretches(self, leaf: Leaf, cuts: int) -> tuple[list[tuple[int, int]], int]:
        """Divide one section (leaf) of the key index into ranges, to sample one record from each.

        Up to ``cuts`` ranges are ended early at a namespace boundary, so that even the smallest
        namespace gets ranges of its own.

        Returns:
            The (start, end) of each range, and the number of cuts that are left.
        """
        key_hashes = leaf.key_hashes
        start = 0
        stretches = []
        while start < len(key_hashes):
            end = min(start + self._stride, len(key_hashes))
            hashed = key_hashes[start] >> TAG_BITS
            if cuts and hashed != key_hashes[end - 1] >> TAG_BITS:
                end = bisect_left(key_hashes, hashed + 1 << TAG_BITS, start, end)
                cuts = cuts - 1
            stretches.append((start, end))
            start = end
        return stretches, cuts

    def _count_stretch(
        self, index: PackedIndex, slot: int, leaf: Leaf, start: int, end: int
    ) -> None:
        """Add a range of key index records to the namespace totals, checking only one of them.

        That sample decides whether the entries count as live and, if the range spans namespaces,
        which one they belong to. Sizes are summed where possible: a sample would miss the few
        entries that may take most of the room.
        """
        key_hashes = leaf.key_hashes
        count = end - start
        at = start + key_hashes[start] % count  # pseudo-random: an index word ends in a key's hash
        if not (address := self._address_of(index, slot, leaf, at)):
            return
        is_mixed = key_hashes[start] >> TAG_BITS != key_hashes[end - 1] >> TAG_BITS
        sizes = leaf.sizes[at : at + 1] if is_mixed else leaf.sizes[start:end]
        found = self._sum(key_hashes[at] >> TAG_BITS)
        size_bytes = sum(map(SIZES.__getitem__, sizes)) * count / len(sizes)
        found.add(count, size_bytes, SIZES[max(sizes)])
        if found.name is None and (found.example is None or leaf.sizes[at] < found.example[0]):
            found.example = leaf.sizes[at], NeedsFetch(slot, address)

    def _find_candidates(self, index: PackedIndex, slot: int, leaf: Leaf) -> int:
        """Search one section (leaf) of the key index for values that may be among the largest.

        Return how many index records had to be examined, as a measure of the work done.
        """
        least = bisect_right(SIZES, self._big_bytes)
        if max(leaf.sizes, default=0) < least:
            return 0
        larger = list(compress(count(), map(least.__le__, leaf.sizes)))
        for at in larger:
            size_bytes = SIZES[leaf.sizes[at]]
            if size_bytes > self._big_bytes and (
                address := self._address_of(index, slot, leaf, at)
            ):
                self._note_big(_Candidate(size_bytes, packed=NeedsFetch(slot, address)))
        return len(larger)

    def _address_of(self, index: PackedIndex, slot: int, leaf: Leaf, at: int) -> int:
        """Return the storage address of the entry at one position of the index; 0 to skip it.

        Entries that are expired or unreadable, upload leases, catalog records, and entries that are
        also in hot are not counted.
        """
        if (
            leaf.expiries[at] + index.shift_s <= self._now
            or leaf.key_hashes[at] >> TAG_BITS in self._uncounted
        ):
            return 0
        address = index.address(leaf.locations[at])
        if index is not self._packed.index:
            if self._store.ledger_index.is_copied(id := slot << ROW_BITS | address):
                return 0
            address = address_of(id)
        tier_index = self._store.locate(address)[0]
        return 0 if tier_index == GONE or self._store.is_out(tier_index) else address

    # --- what has to be read ----------------------------------------------------------------------

    def _find_names(self) -> Steps:
        if len(self._sums) > MAX_NAMED:
            # With very many small namespaces, sampling would pick different ones in each count.
            # Each would cost a disk read for its name, and add a series to the metrics.
            total = sum([totals.size_bytes for totals in (self._other, *self._sums.values())])
            self._keep_largest(MAX_NAMED, total / NAMED_SHARE)
        unnamed = {hashed: totals for hashed, totals in self._sums.items() if totals.name is None}
        wanted = {hashed: totals.example[1] for hashed, totals in unnamed.items() if totals.example}
        fetched = yield from self._read([*wanted.values()], heads=True)
        for hashed, below in wanted.items():
            if isinstance(record := fetched[below.address], Record):
                self._sums[hashed].name = namespace_of(record.key)
            else:
                self.state = None  # so the next count is not left out
        self.names = {h: totals.name for h, totals in self._sums.items() if totals.name is not None}

    def _find_big_keys(self) -> Steps:
        """Read the keys of the largest values, one at a time so as to leave the disk to clients."""
        sizes: dict[bytes, int] = {}
        for size_bytes, key, below in sorted(self._candidates):
            if key:
                sizes[key] = round(size_bytes)
                continue
            record = (yield from self._read([below], heads=False))[below.address]
            if isinstance(record, Record):
                sizes[record.key] = max(len(record.value), sizes.get(record.key, 0))
                yield KEY_US * len(record.value) / 1024
        self.big = tuple(pair for pair in sizes.items() if not is_internal(pair[0]))

    def _read(self, wanted: list[NeedsFetch], heads: bool) -> Generator[float, None, Fetched]:
        fetched: Fetched = {}
        ended: list[float] = []
        reading = Reading(wanted, fetched, ended.append, self._now + TIMEOUT_S, heads)
        self._reads.start(reading, self._now)
        while not ended:
            yield inf
        return fetched


def _pieces(items: Sequence[bytes], size: int = PIECE) -> Iterator[Sequence[bytes]]:
    return (items[at : at + size] for at in range(0, len(items), size))
