"""Counts this node's entries and bytes by namespace, in small steps, for the usage report.

The indexes of the entries outside the hot tier have only hashes of keys and approximate sizes. They
are sorted by hash, and divided into leaves. `Requested` says what a waiting caller needs
from a count.

- In the hot tier, it looks at every key.
- In a packed index, it sums all sizes. If the index is large, it checks only a sample of the
  entries for being alive.
- For large values, it uses the table of parts.
- An index has only a hash of each namespace, so it reads one entry to learn the namespace's name.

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
from math import ceil, inf
from typing import NamedTuple

from tiercluster.cluster.large.placement import slot_of_part
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.cluster.protocol.usage import MAX_NAMESPACES, MAX_REPORTED_KEYS, NodeUsage, Usage
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.cold_messages import DEFAULT_READ_TIMEOUT_S
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.tier_index import COLD, GONE, TIER_INDEXES
from tiercluster.node.failover.tier_health import NOT_LIVE
from tiercluster.node.store.entries.block_reads import BlockReads, Reading
from tiercluster.node.store.entries.entry_store import EntryStore, Fetched, NeedsFetch
from tiercluster.node.store.ledger.batches import ROW_BITS
from tiercluster.node.store.ledger.ledger_table import address_of_row
from tiercluster.node.store.parts.part_table import LargeValue
from tiercluster.node.store.tables.key_hashes import IN_NAMESPACE_BITS, SHARED_PREFIXES
from tiercluster.node.store.tables.packed_index import BYTES_BY_SIZE_CLASS, Leaf, PackedIndex
from tiercluster.values.keys import is_internal, namespace_of

SAMPLE_ENTRIES = 50_000  # of the index; a smaller one is counted in full
MAX_TRACKED_NAMESPACES = 2048  # namespaces; then the smaller half loses its names
MAX_NAMED = 2 * MAX_NAMESPACES  # some turn out to be the tags or locks of others
# Among still more, only those with 1 / MIN_NAMED_DIVISOR of the bytes are named.
MIN_NAMED_DIVISOR = 1000

# Work is measured in microseconds, as estimated from the number of things looked at.
WORK_PER_TURN_US = 2000  # in one turn
KEY_COST_US = 1
ENTRY_COST_US = 5
SUMMING_COST_US = 0.06
BATCH_KEYS = 1000  # keys that are looked at together
HURRIED_PAUSE_S = 0.008  # between two steps while a caller waits for the count
PAUSE_S = 0.1  # between two steps otherwise
MIN_COUNT_INTERVAL_S = 10.0  # at least, between two counts that nobody has asked for
PERIOD_S_PER_WORK_US = 200e-6  # and so that they take half a percent of the time
STABLE_AFTER_S = 2.0  # from a change of the owned slots to the next count

WAITING_FOR_DISK = inf
Steps = Generator[float]  # yields the microseconds of each step, or WAITING_FOR_DISK


class Requested(IntEnum):
    """What a count of stored entries should find: nothing, totals, or also the largest values.

    The totals are the entries and bytes of each namespace.
    """

    NOTHING = 0
    TOTALS = 1
    LARGEST_VALUES = 2


class _StoreState(NamedTuple):
    """A summary of the store. While it stays the same, a new count would give the same result."""

    version: int
    entry_count: int
    prefix_delete_count: int
    is_loading: bool
    incomplete_slot_count: int
    tier_liveness: tuple[object, ...]


class Census(Job):
    """Counts the node's entries by namespace: on request, and periodically if they have changed.

    Attributes:
        largest_values: The keys and sizes of the largest values, from the last count with
            `Requested.LARGEST_VALUES`.
    """

    def __init__(self, store: EntryStore, reads: BlockReads) -> None:
        self._store = store
        self._reads = reads
        self._owned_slots = b""  # Only these are counted. If they change, the counting starts over.

        # The count that is under way, if any, and the next one.
        self._count: _Count | None = None
        self._next_step_at = 0.0
        self._requested = Requested.NOTHING  # what a waiting caller needs from the next count
        self._next_routine_count_at = 0.0  # when to count although nobody has asked

        # The last finished count.
        self._result: NodeUsage | None = None
        self.largest_values: tuple[tuple[bytes, int], ...] = ()  # their keys and sizes
        self._names: dict[int, bytes] = {}  # namespaces by hash, kept to save disk reads
        self._counted_at = 0.0
        self._counted_state: _StoreState | None = self._store_state  # to detect later changes

    @property
    def is_busy(self) -> bool:
        """Whether a caller is waiting for a count, which is either queued or in progress."""
        if self._requested:
            return True
        return self._count is not None and self._count.requested is not Requested.NOTHING

    @property
    def _store_state(self) -> _StoreState:
        """A comparable value that changes whenever a recount would give a different result.

        Expired entries change the value with a short delay.
        """
        store = self._store
        return _StoreState(
            version=store.version,
            entry_count=store.entry_count,
            prefix_delete_count=store.tombstones.count,
            is_loading=store.is_loading,
            incomplete_slot_count=len(store.completeness.incomplete),
            tier_liveness=tuple(store.tier_health.live),
        )

    def recount(self, requested: Requested) -> None:
        """Have the node's entries counted by namespace again, as soon as possible.

        A count in progress may have missed the caller's latest writes, so it is abandoned, unless
        another caller waits for it.
        """
        self._requested = max(self._requested, requested)
        if self._count is not None and self._count.requested is Requested.NOTHING:
            self._count = None

    def report(self, now: float) -> NodeUsage:
        """Return the entries and bytes of each namespace, as last counted on this node.

        The report is empty if there is no count yet, or the node owns other slots by now.
        """
        if self._result is None or self._owned_slots != self._store.owned:
            return NodeUsage(is_counting=self.is_busy)

        is_up_to_date = self._counted_state == self._store_state
        age_s = 0.0 if is_up_to_date else now - self._counted_at
        return replace(self._result, age_s=age_s, is_counting=self.is_busy)

    def tick(self, now: float) -> None:
        """Begin a count if one is due, and advance the count in progress by one step."""
        # If this node owns other slots now, discard the last result and the count in progress.
        if self._owned_slots != self._store.owned:
            self._owned_slots = self._store.owned
            self._next_routine_count_at = now + STABLE_AFTER_S
            if self._count is not None:
                # If a caller was waiting for that count, it gets a new one.
                self._requested = max(self._requested, self._count.requested)

            self._count = None
            self._result = None
            self.largest_values = ()

        if self._count is None and self._is_count_due(now):
            # The new count fulfils the pending request, if there is one.
            self._count = _Count(
                store=self._store,
                reads=self._reads,
                names=self._names,
                requested=self._requested,
                store_state=self._store_state,
                now=now,
            )
            self._requested = Requested.NOTHING
            self._next_step_at = min(self._next_step_at, now + HURRIED_PAUSE_S)

        count = self._count
        if count is None or now < self._next_step_at:
            return

        is_caller_waiting = count.requested is not Requested.NOTHING
        pause_s = HURRIED_PAUSE_S if is_caller_waiting else PAUSE_S
        self._next_step_at = now + pause_s

        is_finished = count.step(now)
        if is_finished:
            self._finish(count)

    def _is_count_due(self, now: float) -> bool:
        """Return whether a caller has asked for a count, or the last one is old and outdated."""
        if self._store.is_loading:
            return False
        if self._requested is not Requested.NOTHING:
            return True
        if now < self._next_routine_count_at:
            return False
        return self._result is None or self._counted_state != self._store_state

    def _finish(self, count: _Count) -> None:
        """Keep the results of a finished count, and schedule the next routine count."""
        self._count = None
        self._result = count.result()
        self._names = count.names
        self._counted_at = count.began_at
        self._counted_state = count.store_state
        if count.requested is Requested.LARGEST_VALUES:
            self.largest_values = count.largest_values

        # The more work a count takes, the less often it is repeated.
        period_s = max(MIN_COUNT_INTERVAL_S, count.work_us * PERIOD_S_PER_WORK_US)
        self._next_routine_count_at = count.began_at + period_s


class _NameSource(NamedTuple):
    """An entry that can be read to learn the name of its namespace."""

    size_class: int
    location: NeedsFetch


@dataclass(slots=True)
class _Totals:
    """The running totals of one namespace, while the node's entries are being counted.

    Below the hot tier, the index has only a hash of the namespace's name. So ``name_source`` keeps
    the size class and the location of the smallest such entry, which is read to learn the name.
    """

    entries: int = 0
    size_bytes: float = 0.0
    largest_bytes: float = 0.0
    name: bytes | None = None
    name_source: _NameSource | None = None

    def add(self, entries: int, size_bytes: float, largest_bytes: float) -> None:
        self.entries += entries
        self.size_bytes += size_bytes
        self.largest_bytes = max(self.largest_bytes, largest_bytes)

    def usage(self) -> Usage:
        return Usage(self.name, self.entries, round(self.size_bytes), round(self.largest_bytes))


class _SizedValue(NamedTuple):
    """A value that may be among the node's largest, which the usage report lists.

    For a value in the warm tier or on disk, ``key`` is empty until it is read, and the size is an
    estimate. Candidates are compared as tuples, so the unused fields cannot be None.
    """

    size_bytes: float
    key: bytes = b""
    location: NeedsFetch = NeedsFetch(0, 0)


class _Count:
    """One pass over the store that counts its entries, run in small steps.

    The store keeps changing between steps, so no step keeps a position in anything that may move.

    Attributes:
        names: The names of namespaces, by their hash in the index.
        requested: What the caller wants from this count.
        store_state: `Census._store_state` when the count began; None if the count must be repeated.
        work_us: The work done so far, in estimated microseconds.
        largest_values: The keys and sizes of the largest values, once the count has finished.
    """

    def __init__(
        self,
        store: EntryStore,
        reads: BlockReads,
        names: dict[int, bytes],
        requested: Requested,
        store_state: _StoreState,
        now: float,
    ) -> None:
        """Prepare one pass over the store. ``names`` has the namespaces known so far, by hash."""
        self._store = store
        self._packed = store.packed
        self._reads = reads
        self.names = names
        self.requested = requested
        self.store_state: _StoreState | None = store_state
        self.began_at = now
        self._now = now
        self.work_us = 0.0

        # Count the slots that this node owns, without the internal namespaces that all users share.
        self._slots = [slot for slot in range(SLOTS) if store.owned[slot]]
        self._ignored_hashes = {store.hashes.namespace_hash(prefix) for prefix in SHARED_PREFIXES}
        self._may_be_incomplete = _may_miss_entries(store, self._slots)

        # If there are many entries, only a sample of them is checked.
        indexed_count = store.packed.index.count + store.ledger_index.count
        self._entries_per_sample = max(1, ceil(indexed_count / SAMPLE_ENTRIES))
        self._is_sampled = self._entries_per_sample > 1

        self._totals: dict[int, _Totals] = {}  # by the hash of the namespace
        self._unnamed_totals = _Totals()  # of the namespaces that are too small to be listed

        # A value joins the heap of the largest values if it exceeds `_size_to_beat`. If nobody has
        # asked for those, the infinite threshold keeps the heap empty.
        self._largest_so_far: list[_SizedValue] = []
        self._size_to_beat = -1.0 if requested is Requested.LARGEST_VALUES else inf
        self.largest_values: tuple[tuple[bytes, int], ...] = ()

        self._steps = self._all_steps()

    def step(self, now: float) -> bool:
        """Continue the count for about WORK_PER_TURN_US, and return whether it has finished."""
        self._now = now
        work_limit_us = self.work_us + WORK_PER_TURN_US

        for work_us in self._steps:
            if work_us == WAITING_FOR_DISK:
                return False

            self.work_us += work_us
            if self.work_us >= work_limit_us:
                return False

        return True

    def _all_steps(self) -> Steps:
        """Run the complete count, yielding the estimated microseconds of work after each step."""
        # Count the entries in memory, those in compressed blocks, and the persistent ones.
        ledger_index = self._store.ledger_index
        for slot in self._slots:
            yield from self._count_hot(slot)
            yield from self._count_packed(slot, self._packed.index)
            if ledger_index.count:
                yield from self._count_packed(slot, ledger_index.index)

        # Count the large values, which are files. They may change between steps, so copy the list.
        large_values = list(self._store.parts.values.values())
        for value in large_values:
            yield from self._count_parts(value)

        # The indexes have only hashes, so names and keys must be read from the entries themselves.
        yield from self._read_namespace_names()
        if self.requested is Requested.LARGEST_VALUES:
            yield from self._read_largest_keys()

    # --- sums -------------------------------------------------------------------------------------

    def _totals_for_hash(self, namespace_hash: int) -> _Totals:
        """Return the running totals of a namespace, creating them at the first use."""
        if namespace_hash in self._ignored_hashes:
            return _Totals()  # Whatever the caller adds to these is thrown away.

        if namespace_hash not in self._totals:
            if len(self._totals) >= MAX_TRACKED_NAMESPACES:
                # To limit memory, lump the smaller half of the namespaces together. The result is
                # then inexact, because one of those may appear again, and start from zero.
                self._is_sampled = True
                self._merge_all_but_largest(MAX_TRACKED_NAMESPACES // 2)
            self._totals[namespace_hash] = _Totals(name=self.names.get(namespace_hash))

        return self._totals[namespace_hash]

    def _totals_for_key(self, key: bytes) -> _Totals:
        """Return the running totals of a key's namespace, and record the namespace's name."""
        totals = self._totals_for_hash(self._store.hashes.namespace_hash(key))
        totals.name = namespace_of(key)
        return totals

    def _merge_all_but_largest(self, max_count: int, min_bytes: float = 0.0) -> None:
        """Keep separate totals for at most ``max_count`` namespaces of at least ``min_bytes``.

        The smaller namespaces are merged into one total without a name.
        """
        all_totals = self._totals
        largest_first = sorted(all_totals, key=lambda hashed: -all_totals[hashed].size_bytes)

        self._totals = {}
        for namespace_hash in largest_first:
            totals = all_totals[namespace_hash]
            if len(self._totals) < max_count and totals.size_bytes >= min_bytes:
                self._totals[namespace_hash] = totals
            else:
                self._unnamed_totals.add(totals.entries, totals.size_bytes, totals.largest_bytes)

    def _keep_if_among_largest(self, candidate: _SizedValue) -> None:
        """Remember a value if it is among the MAX_REPORTED_KEYS largest that were seen so far."""
        if candidate.size_bytes > self._size_to_beat:
            heappush(self._largest_so_far, candidate)
            if len(self._largest_so_far) > MAX_REPORTED_KEYS:
                self._size_to_beat = heappop(self._largest_so_far).size_bytes

    def result(self) -> NodeUsage:
        """Return the usage of the largest namespaces, followed by the sum of all the others."""
        # Several totals may have the same name. Those without a name are collected under None.
        usage_by_name: dict[bytes | None, Usage] = {None: self._unnamed_totals.usage()}
        for totals in self._totals.values():
            usage_so_far = usage_by_name.get(totals.name, Usage(totals.name))
            usage_by_name[totals.name] = usage_so_far + totals.usage()

        unnamed_usage = usage_by_name.pop(None)
        largest_first = sorted(usage_by_name.values(), key=lambda usage: -usage.size_bytes)
        listed_usages = largest_first[:MAX_NAMESPACES]
        remaining_usage = sum(largest_first[MAX_NAMESPACES:], start=unnamed_usage)

        return NodeUsage(
            is_sampled=self._is_sampled,
            is_lacking=self._may_be_incomplete,
            held=(*listed_usages, remaining_usage),
        )

    # --- entries whose keys are in memory ---------------------------------------------------------

    def _count_hot(self, slot: int) -> Steps:
        """Count a slot's entries in the hot tier, yielding the work done after each batch."""
        store = self._store
        for keys in _in_batches(list(store.hot_index.positions[slot])):
            # Look up the size of each value. A position of 0 means expired or invalidated.
            positions = store.visible_positions(keys, [slot] * len(keys), self._now)
            values = store.hot.values
            value_bytes_by_key = {
                key: len(values[position])
                for key, position in zip(keys, positions, strict=True)
                if position
            }

            namespace_count = self._add_hot_entries(value_bytes_by_key)
            yield KEY_COST_US * len(keys) + ENTRY_COST_US * namespace_count

    def _add_hot_entries(self, value_bytes_by_key: dict[bytes, int]) -> int:
        """Add entries to the totals of their namespaces, and return the number of namespaces."""
        sizes_by_namespace = defaultdict[bytes, list[int]](list)
        for key, value_bytes in value_bytes_by_key.items():
            # Hot path: an encoded key begins with a length byte and its namespace.
            namespace_prefix = key[: 1 + key[0]]
            sizes_by_namespace[namespace_prefix].append(len(key) + value_bytes)

        for namespace_prefix, sizes in sizes_by_namespace.items():
            totals = self._totals_for_key(namespace_prefix)
            totals.add(entries=len(sizes), size_bytes=sum(sizes), largest_bytes=max(sizes))

        # Look for values that are among the largest so far.
        for key, value_bytes in value_bytes_by_key.items():
            if value_bytes > self._size_to_beat and not is_internal(key):
                self._keep_if_among_largest(_SizedValue(value_bytes, key))
        return len(sizes_by_namespace)

    def _count_parts(self, value: LargeValue) -> Steps:
        """Add a large value to its namespace's totals, and yield the microseconds that took.

        A large value is split into parts, which are spread over the nodes. Each node adds only the
        parts that it owns, so that the sum over all nodes counts each part once.
        """
        store = self._store
        stored_parts = [held_part.part for held_part in value.parts if held_part.is_stored]

        is_live = bool(stored_parts) and value not in store.parts.dead_values
        if is_live and not store.is_out_of_service(COLD):
            owned_bytes = sum(
                part.size_bytes for part in stored_parts if store.owned[slot_of_part(part)]
            )
            # The value is at least this large. The node that has its last part gets the exact size.
            value_bytes = max(part.offset + part.size_bytes for part in stored_parts)

            totals = self._totals_for_key(value.key)
            totals.add(entries=0, size_bytes=owned_bytes, largest_bytes=value_bytes)
            self._keep_if_among_largest(_SizedValue(value_bytes, value.key))

        fixed_work_us = 3 * ENTRY_COST_US  # A large value takes as long as three small entries.
        yield fixed_work_us + KEY_COST_US * len(stored_parts)

    # --- packed entries ---------------------------------------------------------------------------

    def _count_packed(self, slot: int, index: PackedIndex) -> Steps:
        """Count a slot's entries in an index, one small section (a leaf) at a time.

        Checking every entry would take too long. So each leaf is divided into ranges, and only one
        entry of each range is checked. This yields the estimated microseconds of each leaf.
        """
        # Small namespaces get extra ranges of their own, up to this many for the slot.
        extra_ranges_left = SAMPLE_ENTRIES // len(self._slots)

        for leaf in list(index.leaves.get(slot, [])):
            ranges, extra_ranges_left = self._split_leaf(leaf, extra_ranges_left)
            for start, end in ranges:
                self._count_range(index, slot, leaf, start, end)

            examined_count = 0
            if self.requested is Requested.LARGEST_VALUES:
                examined_count = self._search_for_largest(index, slot, leaf)

            sampling_us = ENTRY_COST_US * (1 + len(ranges))
            searching_us = KEY_COST_US * examined_count
            summing_us = SUMMING_COST_US * len(leaf.key_hashes)
            yield sampling_us + searching_us + summing_us

    def _split_leaf(self, leaf: Leaf, extra_ranges: int) -> tuple[list[tuple[int, int]], int]:
        """Divide a section (a leaf) of the index into ranges, to sample one entry from each.

        The ranges normally have equal lengths. A tiny namespace might then never be sampled. So a
        range ends early where a new namespace begins, but at most ``extra_ranges`` times.

        Returns:
            The (start, end) of each range, and how many of the extra ranges are left.
        """
        # A key hash's high bits identify its namespace. The hashes are sorted, so the entries of
        # each namespace are neighbours.
        key_hashes = leaf.key_hashes
        ranges = []
        start = 0

        while start < len(key_hashes):
            end = min(start + self._entries_per_sample, len(key_hashes))
            first_namespace = key_hashes[start] >> IN_NAMESPACE_BITS
            last_namespace = key_hashes[end - 1] >> IN_NAMESPACE_BITS
            if extra_ranges and first_namespace != last_namespace:
                # End the range at the first entry that is not in the first namespace.
                lowest_hash_of_next_namespace = (first_namespace + 1) << IN_NAMESPACE_BITS
                end = bisect_left(key_hashes, lowest_hash_of_next_namespace, start, end)
                extra_ranges -= 1

            ranges.append((start, end))
            start = end

        return ranges, extra_ranges

    def _count_range(self, index: PackedIndex, slot: int, leaf: Leaf, start: int, end: int) -> None:
        """Add a range of neighbouring entries of the index to the totals of their namespace.

        To save time, only one entry of the range is checked. If that sample is live, all entries of
        the range are counted, and are credited to the sample's namespace.
        """
        # Pick the sample at random. A key's hash serves as the random number.
        key_hashes = leaf.key_hashes
        entry_count = end - start
        sample_position = start + key_hashes[start] % entry_count
        address = self._address_if_counted(index, slot, leaf, sample_position)
        if address is None:
            return

        # A key hash's high bits identify its namespace, and the hashes are sorted.
        first_namespace = key_hashes[start] >> IN_NAMESPACE_BITS
        last_namespace = key_hashes[end - 1] >> IN_NAMESPACE_BITS
        sample_namespace = key_hashes[sample_position] >> IN_NAMESPACE_BITS
        totals = self._totals_for_hash(sample_namespace)

        # The index has each entry's size class, which is a rounded size. Use those of the whole
        # range if it is all in one namespace, since a sample would miss the rare large entries.
        if first_namespace == last_namespace:
            size_classes = leaf.sizes[start:end]
        else:
            size_classes = leaf.sizes[sample_position : sample_position + 1]

        # Hot path: `map` converts the size classes to bytes without a Python loop.
        measured_bytes = sum(map(BYTES_BY_SIZE_CLASS.__getitem__, size_classes))
        estimated_bytes = measured_bytes * entry_count / len(size_classes)
        largest_bytes = BYTES_BY_SIZE_CLASS[max(size_classes)]
        totals.add(entry_count, estimated_bytes, largest_bytes)

        # The index lacks the namespace's name, so an entry must be read later to learn it. Choose
        # the entry that is the cheapest to read.
        if totals.name is None:
            size_class = leaf.sizes[sample_position]
            if totals.name_source is None or size_class < totals.name_source.size_class:
                totals.name_source = _NameSource(size_class, NeedsFetch(slot, address))

    def _search_for_largest(self, index: PackedIndex, slot: int, leaf: Leaf) -> int:
        """Search one section (a leaf) of an index for values that are among the largest so far.

        Return how many entries had to be examined, as a measure of the work done.
        """
        # The index has only rounded sizes (size classes). Find the first that is large enough.
        min_size_class = bisect_right(BYTES_BY_SIZE_CLASS, self._size_to_beat)
        if max(leaf.sizes, default=0) < min_size_class:
            return 0

        large_positions = [
            position
            for position, size_class in enumerate(leaf.sizes)
            if size_class >= min_size_class
        ]
        for position in large_positions:
            size_bytes = BYTES_BY_SIZE_CLASS[leaf.sizes[position]]
            if size_bytes <= self._size_to_beat:
                continue  # Larger values have been found meanwhile.

            address = self._address_if_counted(index, slot, leaf, position)
            if address is not None:
                self._keep_if_among_largest(
                    _SizedValue(size_bytes, location=NeedsFetch(slot, address))
                )

        return len(large_positions)

    def _address_if_counted(
        self, index: PackedIndex, slot: int, leaf: Leaf, position: int
    ) -> int | None:
        """Return where an entry of the index is stored, or None if it must not be counted."""
        expires_at = leaf.expiries[position] + index.shift_s  # converted to this process's clock
        if expires_at <= self._now:
            return None

        namespace_hash = leaf.key_hashes[position] >> IN_NAMESPACE_BITS
        if namespace_hash in self._ignored_hashes:
            return None  # It is an internal entry.

        address = index.address(leaf.locations[position])
        is_persistent = index is not self._packed.index
        if is_persistent:
            # This index stores the number of a database row where the other stores an address.
            # Rows are numbered within each slot, so a row's id combines the two numbers.
            row_number = address
            row_id = slot << ROW_BITS | row_number
            if self._store.ledger_index.has_hot_copy(row_id):
                return None  # It is counted with the entries in memory.
            address = address_of_row(row_id)

        tier_index, _block_number, _block_bytes = self._store.locate(address)
        if tier_index == GONE or self._store.is_out_of_service(tier_index):
            return None  # It cannot be read.
        return address

    # --- what has to be read ----------------------------------------------------------------------

    def _read_namespace_names(self) -> Steps:
        """Learn the names of the namespaces that are known only by their hashes.

        Each key begins with its namespace's name, so reading one entry of each is enough.
        """
        if len(self._totals) > MAX_NAMED:
            # Stop listing the namespaces that hold only a tiny share of the bytes. With very many
            # of them, sampling would pick different ones in each count. Each would cost a disk read
            # for its name, and add a series to the metrics.
            all_totals = (self._unnamed_totals, *self._totals.values())
            total_bytes = sum(totals.size_bytes for totals in all_totals)
            self._merge_all_but_largest(MAX_NAMED, min_bytes=total_bytes / MIN_NAMED_DIVISOR)

        locations_to_read = {
            namespace_hash: totals.name_source.location
            for namespace_hash, totals in self._totals.items()
            if totals.name is None and totals.name_source is not None
        }
        records = yield from self._read(list(locations_to_read.values()), metadata_only=True)

        for namespace_hash, location in locations_to_read.items():
            record = records[location.address]
            if isinstance(record, Record):
                self._totals[namespace_hash].name = namespace_of(record.key)
            else:
                self.store_state = None  # The read has failed. This makes the count be repeated.

        # Remember the names, so that the next count need not read them again.
        self.names = {
            namespace_hash: totals.name
            for namespace_hash, totals in self._totals.items()
            if totals.name is not None
        }

    def _read_largest_keys(self) -> Steps:
        """Find out the keys and exact sizes of the largest values, and set `largest_values`.

        Values outside the hot tier must be read for that. They are read one at a time, to leave the
        disk to clients. This yields the estimated microseconds of each step.
        """
        sizes_by_key: dict[bytes, int] = {}
        for value in sorted(self._largest_so_far):
            if value.key:  # The key is known already.
                sizes_by_key[value.key] = round(value.size_bytes)
                continue

            records = yield from self._read([value.location], metadata_only=False)
            record = records[value.location.address]
            if isinstance(record, Record):  # Otherwise the read has failed.
                value_bytes = len(record.value)
                sizes_by_key[record.key] = max(value_bytes, sizes_by_key.get(record.key, 0))
                yield KEY_COST_US * value_bytes / 1024  # A KiB takes about as long as a key.

        self.largest_values = tuple(
            (key, size) for key, size in sizes_by_key.items() if not is_internal(key)
        )

    def _read(
        self, locations: list[NeedsFetch], metadata_only: bool
    ) -> Generator[float, None, Fetched]:
        """Read entries from the warm tier or the disk, and return them by address.

        With ``metadata_only``, only their keys and metadata are needed.
        """
        records: Fetched = {}
        finished_at: list[float] = []  # The callback appends the time when the reads have ended.
        reading = Reading(
            locations=locations,
            fetched=records,
            on_done=finished_at.append,
            until=self._now + DEFAULT_READ_TIMEOUT_S,
            metadata_only=metadata_only,
        )
        self._reads.start(reading, self._now)

        while not finished_at:
            yield WAITING_FOR_DISK
        return records


def _may_miss_entries(store: EntryStore, slots: Sequence[int]) -> bool:
    """Return whether a count of these slots would miss entries that are absent or unreadable."""
    if store.is_loading or any(store.completeness.may_be_missing_entries(slot) for slot in slots):
        return True

    liveness = zip(TIER_INDEXES, store.tier_health.live, strict=True)
    failed_tiers = [tier_index for tier_index, live in liveness if live == NOT_LIVE]
    return any(store.count(tier_index) > 0 for tier_index in failed_tiers)


def _in_batches(keys: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    return (keys[start : start + BATCH_KEYS] for start in range(0, len(keys), BATCH_KEYS))
