"""Keeps the in-memory table of this node's parts, the files of large values.

Values are evicted by *priority*, the lowest first. The recently written values go last; only they
have a *stamp*, which is their position in the order of writes.

    reserved --its file is created--> being written --all bytes are there--> stored --> removed

The table alone says which files count. Their space is charged from the reservation on. It is free
at the removal, because the cold process unlinks files before it creates later ones.

The table also keeps the order in which large values are evicted. They are ranked together with the
rows of the ledger (`operations/ranking.py`).
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain, repeat, takewhile
from math import inf
from operator import attrgetter

from xxhash import xxh32_intdigest

from tiercluster.cluster.protocol.messages import TRUSTED
from tiercluster.common.recent import Recent
from tiercluster.node.store.ledger.batches import PartPages, PartRow, in_pages, rows_in
from tiercluster.node.store.tiers.cold import DiskBudget
from tiercluster.operations.part_files import file_bytes
from tiercluster.operations.parts import Part, bytes_of, manifest_in, read_part
from tiercluster.operations.ranking import (
    LAST,
    VERY_COSTLY_S,
    Amount,
    Rank,
    Tally,
    band_of,
    gain_of,
    is_valuable,
)
from tiercluster.values.keys import scope_of
from tiercluster.values.limits import MAX_COST_S

ROW_BYTES = 1200  # of memory for a part and its value
# A part counts as at least this share of a piece, so that the disk's size limits the table's.
MIN_SIZE_DIVISOR = 8
UPLOAD_GRACE_S = 5.0  # an unfinished value is not evicted for this long after its last write
MAX_TOMBSTONES = 4096
SORT_BATCH_VALUES = 2048  # at once, by `parts_by_priority`
SORTED_VALUES_PER_PAUSE = 4

_NEVER = -inf  # one object for all parts
_NOT_SENT = 0  # in `PartTable.uncommitted_parts`: no commit has included the change yet


@dataclass(slots=True, eq=False)
class LargeValue:
    """A large value of which this node stores parts. Times are monotonic seconds.

    Attributes:
        key: The encoded key of its manifest.
        namespace: The user's namespace to which the key belongs.
        cost: The seconds that each of its bytes took to compute.
        parts: Those that are here, in the order of their numbers.
        size_bytes: The room that its parts take here.
        under_replicated_bytes: The room of its parts that have too few copies.
        stamp: Its position in the order of writes while it counts as recent, and then 0. With
            ``priority`` this forms its eviction `Rank`.
        is_finished: Its upload is over: the writer no longer holds an upload lease.
        lease_s: The length of the lease that came with its parts; 0 once that has ended.
        previous: The id of the large value that this one replaces under the same key, if any.
        sampled: How many of all its parts the collector has looked for.
        writer: The application that last wrote to it here.
        was_evicted: A node has evicted its parts, so their absence is no loss.
    """

    id: bytes
    key: bytes
    cost: float
    namespace: bytes | None = None
    parts: list[HeldPart] = field(default_factory=list)
    size_bytes: int = 0
    under_replicated_bytes: int = 0
    hits: int = 0
    stamp: int = 0
    priority: float = 0.0
    read_at: float = -inf
    is_finished: bool = False
    lease_s: float = 0.0
    previous: bytes | None = None
    sampled: int = 0
    writer: int = TRUSTED
    was_evicted: bool = False

    @property
    def rank(self) -> Rank:
        return Rank(self.stamp, self.priority)

    @property
    def is_recent(self) -> bool:
        """Whether the value was written so recently that it is evicted after all older ones."""
        return self.stamp != 0

    @property
    def band(self) -> int:
        return band_of(self.cost, self.hits)

    @property
    def is_valuable(self) -> bool:
        return is_valuable(self.band)

    @property
    def gain(self) -> float:
        """The eviction priority that the value gets on each use, relative to the current baseline.

        It grows with the value's computing cost and its hits.
        """
        return gain_of(self.cost, self.hits, xxh32_intdigest(self.id) / 2**32)

    def is_being_written(self, now: float) -> bool:
        return not self.is_finished and any(
            held_part.is_active(now, UPLOAD_GRACE_S) for held_part in self.parts
        )

    def note_use(self, now: float) -> None:
        """Record that a reader is at work, so that the files stay for a while if the value dies."""
        self.read_at = now

    def note_writer(self, application: int) -> None:
        """Record which application writes the value, unless it is a node that copies it."""
        if application != TRUSTED:
            self.writer = application

    def next_sample(self, count: int) -> range:
        """Return the positions of the next parts that the collector is to look for."""
        self.sampled += count
        return range(self.sampled - count, self.sampled)

    def index_of(self, number: int) -> int:
        """Return the position in ``parts`` at which the part with this number is, or belongs."""
        return bisect_left(self.parts, number, key=lambda held_part: held_part.part.number)

    def has_part(self, number: int) -> bool:
        return self.index_of(number) < self.index_of(number + 1)

    def find_part(self, number: int) -> HeldPart | None:
        return self.parts[self.index_of(number)] if self.has_part(number) else None


@dataclass(slots=True, eq=False)
class HeldPart:
    """The state of one part of a large value on this node.

    Attributes:
        written_at: When the last write began or ended.
        written: The number of bytes that are in the file.
        writes: The number of writes under way.
        is_under_replicated: The part had too few copies when the replicator last looked.
    """

    part: Part
    written_at: float
    has_file: bool = False
    written: int = 0
    writes: int = 0
    is_under_replicated: bool = False

    @property
    def is_stored(self) -> bool:
        return self.written == self.part.size_bytes

    @property
    def is_being_created(self) -> bool:
        """Whether the write that creates its file is under way."""
        return self.writes > 0 and not self.has_file

    def is_active(self, now: float, within_s: float) -> bool:
        return self.writes > 0 or now < self.written_at + within_s

    def note_writer(self, now: float) -> None:
        """Record a sign of the part's writer."""
        self.written_at = now

    def begin_write(self) -> None:
        self.writes += 1

    def end_write(self, now: float, *, has_succeeded: bool) -> None:
        self.writes -= 1
        self.written_at = now
        self.has_file |= has_succeeded


def disk_bytes_of(part: Part) -> int:
    """Return the bytes of disk space that a part is charged."""
    return max(file_bytes(part), bytes_of(1) // MIN_SIZE_DIVISOR)


@lru_cache
def _interned(namespace: bytes | None) -> bytes | None:
    """Return one shared object for equal namespaces, to save memory."""
    return namespace


class Total:
    """A running count of values and of their bytes."""

    amount = Amount()

    def add(self, count: int, size_bytes: int) -> None:
        """Add ``count`` values of this size each, unless the size is 0."""
        if size_bytes:
            values, total_bytes = self.amount
            self.amount = Amount(values + count, total_bytes + count * size_bytes)


class PartTotals:
    """Running totals of the disk space that the parts of large values take.

    Attributes:
        by_band: The space, by the values' bands.
        bytes_by_namespace: The same, by namespace.
        dead_values: The dead values whose files are not removed yet.
        valuable_values: The space of the valuable values that are still live.
        at_risk: The room of those values' parts that have too few copies.
        largest: The largest value, as far as is known from the sizes at each change.
    """

    def __init__(self) -> None:
        self.by_band = Tally()
        self.bytes_by_namespace = Counter[bytes | None]()
        self.dead_values: dict[LargeValue, None] = {}
        self.valuable_values = Total()
        self.at_risk = Total()
        self.largest: LargeValue | None = None

    def add(self, value: LargeValue, size_bytes: int) -> None:
        """Add a new part's size to its value and the totals; negative for a removed part."""
        with self.changing(value):
            value.size_bytes += size_bytes
        self.bytes_by_namespace[value.namespace] += size_bytes
        if not self.bytes_by_namespace[value.namespace]:
            del self.bytes_by_namespace[value.namespace]
        if self.largest is None or value.size_bytes > self.largest.size_bytes:
            self.largest = value

    @contextmanager
    def changing(self, value: LargeValue) -> Iterator[None]:
        """Keep the totals right while the block changes the value's sizes or hits, or kills it."""
        self._count_value(value, -1)
        yield
        self._count_value(value, 1)

    def _count_value(self, value: LargeValue, count: int) -> None:
        """Add a value to the totals if ``count`` is 1, or take it out of them if it is -1."""
        if not value.size_bytes:
            return

        band = value.band  # the computing time saved per byte, on a logarithmic scale
        self.by_band.add(band, count * value.size_bytes)

        if is_valuable(band) and value not in self.dead_values:
            self.valuable_values.add(count, value.size_bytes)
            self.at_risk.add(count, value.under_replicated_bytes)
            compute_time_s = value.cost * value.size_bytes  # the cost is in seconds per byte
            if compute_time_s >= VERY_COSTLY_S:
                self.by_band.very_costly[band] += count


class SavedParts:
    """The decoded records of the parts that an earlier process left on the disk.

    Decoding is slow, so it is done before the node joins the cluster. `PartTable.restore` then
    adopts the collections as they are; `PartTable` documents them.

    Args:
        pages: The parts; None if the disk has never had one.
        ledger_pages: The parts that the ledger lists.

    Attributes:
        parts_to_correct_in_ledger: The parts that are in only one of those two lists.
        had_parts: Whether the disk has ever had a part, so that it may have stray files.
        clock: A lower bound on the earlier process's `Ranking.clock`.
        written: A lower bound on its `Ranking.written`.
    """

    def __init__(self, pages: PartPages | None, ledger_pages: PartPages = ()) -> None:
        """Rebuild the table of parts from the records that an earlier process has saved.

        Args:
            pages: The saved records, or None if the disk has never had a part.
            ledger_pages: The ledger's own list of the parts, which may be outdated.
        """
        self.had_parts = pages is not None

        # Two counters of the eviction policy, which `_add_part` estimates from the records.
        self.clock = 0.0  # the base priority for new values
        self.written = 0  # the total of all bytes ever written

        self.values: dict[bytes, LargeValue] = {}
        self.held_parts: dict[Part, HeldPart] = {}
        self.totals = PartTotals()
        for row in rows_in(pages or ()):
            self._add_part(row)

        self.parts_to_correct_in_ledger: list[Part] = []
        if pages is not ledger_pages:
            self.parts_to_correct_in_ledger = self._find_differences(ledger_pages)

        # Build the table's queues and lookups. The dicts with None values are ordered sets.
        values = self.values.values()
        self.unverified = dict.fromkeys(self.held_parts.values())  # their replicas are unchecked
        self.unfinished_uploads = {value: None for value in values if value.lease_s}
        self.newest_id_by_key = {value.key: value.id for value in values}
        in_order_of_writes = sorted(values, key=attrgetter("stamp"))
        self.recently_written = dict.fromkeys(in_order_of_writes)

    def _find_differences(self, ledger_pages: PartPages) -> list[Part]:
        """Return the parts that are either saved here or listed in the ledger, but not both."""
        only_saved = self.held_parts.copy()
        only_in_ledger = []
        for packed_part, *_ in rows_in(ledger_pages):
            part = read_part(packed_part)
            if only_saved.pop(part, None) is None:
                only_in_ledger.append(part)
        return [*only_in_ledger, *only_saved]

    def _add_part(self, row: PartRow) -> None:
        """Add a part from its saved record, and create its value if this is its first part."""
        packed_part, cost, hits, priority, stamp, lease_s = row
        part = read_part(packed_part)

        value = self.values.get(part.id)
        if value is None:
            namespace = _interned(scope_of(part.key))
            value = LargeValue(part.id, part.key, cost, namespace, hits=hits)
            self.values[part.id] = value
        value.priority = priority
        value.lease_s = max(value.lease_s, lease_s)
        value.stamp = max(value.stamp, stamp)  # its position in the order of writes

        held_part = HeldPart(part, written_at=_NEVER, has_file=True, written=part.size_bytes)
        value.parts.insert(value.index_of(part.number), held_part)
        self.held_parts[part] = held_part
        self.totals.add(value, disk_bytes_of(part))

        # The eviction policy's two counters were not saved, so work out lower bounds for them:
        # - The value's priority was computed as `clock` plus the value's own gain.
        # - Its stamp is the number of bytes that had been `written` before the value.
        self.clock = max(self.clock, priority - value.gain)
        self.written = max(self.written, stamp + value.size_bytes)


class PartTable:
    """The in-memory table of the parts on this node's disk.

    Attributes:
        values: By id.
        arriving: The parts that are not stored yet.
        unverified: The stored parts whose other copies the replicator has yet to look for.
        extra_copies: The parts that are or were extra copies, in the order of eviction.
        unfinished_uploads: The values whose writers may still be at work.
        uploads_with_stored_manifest: The unfinished values whose manifests have passed this node
            under the current ring.
        deleted: The values whose keys were deleted here since the collector last checked them.
        dead_values: The dead values, whose files stay until their last readers finish or the space
            is needed.
        files_to_unlink: The names of the files that the cold process has yet to be told to remove.
        uncommitted_parts: The parts whose changes the ledger lacks, each with the number of the
            commit that writes the change, or 0. Empty if there is no ledger.
        unsynced: The stored parts that a power cut may tear, the oldest first. Empty if there is no
            ledger.
        are_reads_failing: A read has failed or hung since the last successful transfer.
        needs_listing: The disk may have other files than the table, or lack some.
        change_count: Counts the parts that have come or gone; 0 if this disk has never had one.
    """

    def __init__(self, budget: DiskBudget) -> None:
        self._budget = budget
        self._ranking = budget.ranking
        self.change_count = 0
        self.are_reads_failing = False
        self.counts = Counter[str]()
        self._dead_ids = OrderedDict[bytes, None]()
        self._evicted_ids = Recent[bytes, bool](MAX_TOMBSTONES)
        self._on_removal: Callable[[HeldPart], None] = lambda held_part: None
        self.held_parts: dict[Part, HeldPart] = {}
        self.clear()

    def watch_removals(self, on_removal: Callable[[HeldPart], None]) -> None:
        """Have ``on_removal`` called with each part that leaves the table."""
        self._on_removal = on_removal

    def clear(self) -> None:
        """Forget all parts: the disk has been emptied, or is no longer trusted."""
        while self.held_parts:
            _, held_part = self.held_parts.popitem()
            self._on_removal(held_part)
        self._adopt(SavedParts(None))
        self.needs_listing = self.change_count > 0

    def _adopt(self, saved: SavedParts) -> None:
        """Replace the table's contents with the parts that an earlier process has saved."""
        self.values = saved.values
        self.held_parts = saved.held_parts
        self._newest_id_by_key = saved.newest_id_by_key

        # Parts and values that wait for some work. The dicts with None values are ordered sets.
        self.arriving: dict[HeldPart, None] = {}  # still being written
        self.unverified = saved.unverified  # their replicas have yet to be checked
        self.extra_copies = OrderedDict[HeldPart, None]()  # stored in place of an absent node
        self.unfinished_uploads = saved.unfinished_uploads
        self.uploads_with_stored_manifest: set[LargeValue] = set()
        self.deleted_values: dict[LargeValue, None] = {}  # probably garbage
        self.dead_values = saved.totals.dead_values  # certainly garbage
        self.files_to_unlink: list[str] = []

        # The state of the list of parts that is saved in the node's database.
        self.uncommitted_parts: dict[Part, int] = {}
        self.unsynced: dict[HeldPart, None] = {}
        self._is_recorded = False
        self._parts_to_correct_in_ledger = saved.parts_to_correct_in_ledger

        # The eviction order: first a heap of (priority, id), whose priorities may be outdated, and
        # then the recently written values, the oldest first.
        self._recently_written = saved.recently_written
        self._heap: list[tuple[float, bytes]] = []

        # Totals of disk space.
        self._totals = saved.totals
        self.valuable_values = saved.totals.valuable_values
        self.at_risk = saved.totals.at_risk
        self.bytes_by_namespace = saved.totals.bytes_by_namespace
        self._ranking.use_parts(saved.totals.by_band)
        self._report_sizes()

    def __len__(self) -> int:
        return len(self.held_parts)

    def __contains__(self, held_part: HeldPart) -> bool:
        """Return whether this exact object is in the table, not a newer one for the same file."""
        return self.held_parts.get(held_part.part) is held_part

    @property
    def size_bytes(self) -> int:
        """The memory that this table uses."""
        return len(self.held_parts) * ROW_BYTES

    @property
    def room_bytes(self) -> int:
        """The disk space that the parts use."""
        return self._totals.by_band.total

    def parts_by_priority(self) -> Iterator[HeldPart | None]:
        """Yield all parts, those of the values that are most worth keeping first.

        Sorting all at once would stall the node. So the generator sorts in batches, and yields None
        items in proportion to that work, which lets the caller pause.
        """
        values = list(self.values.values())
        by_priority = attrgetter("priority")

        sorted_batches = []
        for start in range(0, len(values), SORT_BATCH_VALUES):
            batch = sorted(values[start : start + SORT_BATCH_VALUES], key=by_priority, reverse=True)
            sorted_batches.append(batch)
            yield from repeat(None, len(batch) // SORTED_VALUES_PER_PAUSE)

        for value in heapq.merge(*sorted_batches, key=by_priority, reverse=True):
            yield from list(value.parts)  # a copy, as parts may be removed while the caller pauses

    def is_dead(self, id: bytes) -> bool:
        """Return whether the value with this id is known to be deleted, replaced or lost."""
        return id in self._dead_ids

    def is_unreadable(self, key: bytes) -> bool:
        """Return whether the key has a file here, which the disk cannot deliver at present."""
        return self.are_reads_failing and key in self._newest_id_by_key

    def value_for(self, part: Part, cost: float, hits: int = 0, lease_s: float = 0.0) -> LargeValue:
        """Return the record of the part's value, or a new record that `reserve` will add."""
        known_value = self.values.get(part.id)
        if known_value is not None:
            return known_value

        value = LargeValue(
            id=part.id,
            key=part.key,
            cost=cost,
            namespace=_interned(scope_of(part.key)),
            hits=hits,
            lease_s=lease_s,
            previous=self._newest_id_by_key.get(part.key),
            was_evicted=bool(self._evicted_ids.get(part.id)),
        )
        self._update_priority(value)
        return value

    # --- changes ----------------------------------------------------------------------------------

    def reserve(self, value: LargeValue, part: Part, now: float) -> HeldPart:
        """Add a part that is about to be written, and charge its space to the disk."""
        if value.id not in self.values:
            self.values[value.id] = value
            self._newest_id_by_key[value.key] = value.id
        if not value.is_finished:
            self.unfinished_uploads[value] = None

        held_part = HeldPart(part, written_at=now)
        self.held_parts[part] = held_part
        self.arriving[held_part] = None
        value.parts.insert(value.index_of(part.number), held_part)
        self._change_size(value, disk_bytes_of(part))
        self._make_newest(value, disk_bytes_of(part))
        return held_part

    def _make_newest(self, value: LargeValue, added_bytes: int) -> None:
        """Make the value the most recently written one, which protects it from eviction."""
        value.stamp = self._ranking.stamp(added_bytes, value.size_bytes, self._budget.limit)
        self._budget.note_recent_value(value.stamp, value.size_bytes)
        self._recently_written.pop(value, None)
        self._recently_written[value] = None

    def shorten(self, held_part: HeldPart, size_bytes: int) -> None:
        """Shrink an arriving part that has turned out shorter than announced, and free the rest."""
        reserved = held_part.part
        held_part.part = reserved._replace(size_bytes=size_bytes)
        del self.held_parts[reserved]
        self.held_parts[held_part.part] = held_part

        value = self.values[reserved.id]
        change_bytes = disk_bytes_of(held_part.part) - disk_bytes_of(reserved)
        self._change_size(value, change_bytes)
        self._make_newest(value, change_bytes)

        # A short first part is the whole value. Its compute time is the same, but is spread over
        # fewer bytes, so the cost per byte rises.
        if reserved.number == 0:
            with self._totals.changing(value):
                value.cost = min(value.cost * reserved.size_bytes / size_bytes, MAX_COST_S)
            self._update_priority(value)

    def note_written(self, held_part: HeldPart, end: int) -> None:
        """Record that the part's file has all bytes up to the offset ``end``."""
        held_part.written = max(held_part.written, end)
        has_just_completed = held_part.is_stored and held_part in self.arriving
        if not has_just_completed:
            return

        del self.arriving[held_part]
        self.unverified[held_part] = None
        if self._is_recorded:
            self.uncommitted_parts[held_part.part] = _NOT_SENT
            self.unsynced[held_part] = None

    def mark_unverified(self, parts: Iterable[HeldPart]) -> None:
        """Have the replicator look for the other copies of those parts that are stored."""
        self.unverified |= {
            held_part: None for held_part in parts if held_part.is_stored and held_part in self
        }

    def note_finished(self, value: LargeValue) -> None:
        """Record that the value's writer no longer has an upload lease."""
        value.is_finished = True
        self.unfinished_uploads.pop(value, None)
        self.uploads_with_stored_manifest.discard(value)
        self.end_lease(value)

    def end_lease(self, value: LargeValue) -> None:
        """End the lease that came with the value's parts, also for the next process."""
        if value.lease_s and self._is_recorded:
            self.uncommitted_parts |= {held_part.part: _NOT_SENT for held_part in value.parts}
        value.lease_s = 0.0

    def note_entries(
        self, keys: Iterable[bytes], flags: Iterable[int], datas: Iterable[bytes]
    ) -> None:
        """Look among entries that are being stored for the manifests of unfinished values."""
        manifests = map(manifest_in, datas, flags)
        for key, manifest in zip(keys, manifests, strict=True):
            value = self.values.get(manifest.id) if manifest else None
            if value and value.key == key and not value.is_finished:
                self.uploads_with_stored_manifest.add(value)

    def note_deleted(self, key: bytes) -> None:
        """Have the garbage collector check the deleted key's large value next, if it had one."""
        value_id = self._newest_id_by_key.get(key)
        if value_id:
            self.deleted_values[self.values[value_id]] = None

    def note_read(self, value: LargeValue, now: float) -> None:
        """Count a client's read of the value on this node."""
        value.read_at = now
        self.counts["hits"] += 1
        self.note_hits(value, value.hits + 1)

    def note_hits(self, value: LargeValue, hits: int) -> None:
        """Raise the value's hit count to ``hits``, which may come from another node, and rerank."""
        if hits > value.hits:
            with self._totals.changing(value):
                value.hits = hits
            self._update_priority(value)

    def note_copies(self, held_part: HeldPart, *, is_under_replicated: bool) -> None:
        """Record whether the part has too few copies."""
        if held_part.is_under_replicated == is_under_replicated:
            return

        held_part.is_under_replicated = is_under_replicated
        value = self.values[held_part.part.id]
        with self._totals.changing(value):
            if is_under_replicated:
                value.under_replicated_bytes += disk_bytes_of(held_part.part)
            else:
                value.under_replicated_bytes -= disk_bytes_of(held_part.part)

    def note_evicted(self, value: LargeValue) -> None:
        """Record that a node has evicted the value, also for a part that comes back here later."""
        value.was_evicted = True
        self._evicted_ids.put(value.id, value=True)

    def mark_dead(self, id: bytes) -> None:
        """Mark a value as dead, so that its parts are refused from now on."""
        self._dead_ids[id] = None
        if len(self._dead_ids) > MAX_TOMBSTONES:
            self._dead_ids.popitem(last=False)  # forget the oldest

        value = self.values.get(id)
        if value is not None:
            with self._totals.changing(value):
                self.dead_values[value] = None

    def remove_value(self, value: LargeValue) -> None:
        for held_part in list(value.parts):
            self.remove(held_part)

    def remove(self, held_part: HeldPart) -> None:
        """Remove the part if it is still here, free its space, and queue its file's deletion."""
        if held_part not in self:
            return
        part = held_part.part
        value = self.values[part.id]

        # Take the part out of the table and all of its queues.
        self.note_copies(held_part, is_under_replicated=False)
        del self.held_parts[part]
        del value.parts[value.index_of(part.number)]
        self.arriving.pop(held_part, None)
        self.unverified.pop(held_part, None)
        self.extra_copies.pop(held_part, None)
        self.unsynced.pop(held_part, None)

        # Queue the removal for the ledger's list of parts, and the file for deletion.
        if self._is_recorded and held_part.is_stored:
            self.uncommitted_parts[part] = _NOT_SENT
        self._on_removal(held_part)
        self.files_to_unlink.append(part.name)

        self._change_size(value, -disk_bytes_of(part))
        if value.parts:
            return

        # That was the value's last part on this node, so remove all traces of the value.
        del self.values[value.id]
        self.uploads_with_stored_manifest.discard(value)
        self.unfinished_uploads.pop(value, None)
        self.deleted_values.pop(value, None)
        self.dead_values.pop(value, None)
        self._recently_written.pop(value, None)
        if self._newest_id_by_key.get(value.key) == value.id:
            del self._newest_id_by_key[value.key]

        # Removed values stay in the eviction heap, so rebuild it once they are the majority.
        if len(self._heap) > 2 * len(self.values):
            older_values = (other for other in self.values.values() if not other.is_recent)
            self._heap = [(other.priority, other.id) for other in older_values]
            heapq.heapify(self._heap)

    def _change_size(self, value: LargeValue, size_bytes: int) -> None:
        """Account for a new part of the value, or for a removed one if the size is negative."""
        self.change_count += 1
        self._totals.add(value, size_bytes)
        self._report_sizes()

    def _report_sizes(self) -> None:
        """Tell the disk budget the total size of all parts, and that of the largest value."""
        largest = self._totals.largest
        largest_bytes = largest.size_bytes if largest else 0
        self._budget.note_parts(self._totals.by_band.total, largest_bytes)

    # --- the files --------------------------------------------------------------------------------

    def note_reads(self, *, are_failing: bool) -> None:
        self.are_reads_failing = are_failing

    def request_listing(self) -> None:
        """Record that the disk may have other files than the table, or lack some."""
        self.needs_listing = True

    def begin_listing(self) -> None:
        self.needs_listing = False

    def take_files_to_unlink(self) -> list[str]:
        """Return and forget the names of the files that are to be removed."""
        names, self.files_to_unlink = self.files_to_unlink, []
        return names

    # --- eviction ---------------------------------------------------------------------------------

    def _update_priority(self, value: LargeValue) -> None:
        value.priority = self._ranking.clock + value.gain

    def lower_priorities(self, values: Iterable[LargeValue], priority: float) -> None:
        """Lower these values' eviction priorities, after a value of this ``priority`` was evicted.

        `Ranking.age` ages all values instead. But an eviction for one namespace's quota must not
        devalue the other namespaces.
        """
        decrease = max(priority - self._ranking.clock, 0.0)
        for value in values:
            value.priority -= decrease

    def lowest_rank(self, now: float) -> Rank:
        """Return the eviction rank of the large value that would be evicted next; LAST if none.

        Values that are still being uploaded are not considered.
        """
        victims = self.choose_victims(1, now, spares_uploads=True) if self.values else ()
        return victims[0].rank if victims else LAST

    def choose_victims(
        self,
        size_bytes: int,
        now: float,
        spares_uploads: bool = False,
        incoming_value: LargeValue | None = None,
        more_bytes: int = 0,
    ) -> list[LargeValue]:
        """Choose the large values to evict, in order to free ``size_bytes``.

        Args:
            size_bytes: The space to free.
            now: The monotonic time.
            spares_uploads: Do not choose values that are being written.
            incoming_value: The value that needs the space, which is never chosen.
            more_bytes: The bytes that it is about to add.

        Returns:
            Enough values to free the space, or else all that may be evicted.
        """
        # Move the values that no longer count as recently written into the eviction heap. The bytes
        # that are about to be written age the earlier values further.
        new_bytes = max(more_bytes, self._budget.requested_bytes)
        oldest_recent_stamp = max(self._ranking.oldest_newcomer(self._budget.limit, new_bytes), 1)
        aged_values = list(
            takewhile(lambda value: value.stamp < oldest_recent_stamp, self._recently_written)
        )
        for value in aged_values:
            del self._recently_written[value]
            value.stamp = 0
            heapq.heappush(self._heap, (value.priority, value.id))

        # Older values go first, by priority, and recently written ones only after them.
        victims: dict[LargeValue, None] = {}
        popped_values: dict[bytes, LargeValue] = {}
        freed_bytes = 0
        for value in chain(self._pop_by_priority(popped_values), self._recently_written):
            is_spared = value is incoming_value or (spares_uploads and value.is_being_written(now))
            if is_spared or value in victims:
                continue
            victims[value] = None
            freed_bytes += value.size_bytes
            if freed_bytes >= size_bytes:
                break

        # The caller may not evict them after all, so put all values back into the heap.
        for value in popped_values.values():
            heapq.heappush(self._heap, (value.priority, value.id))
        return list(victims)

    def _pop_by_priority(self, popped_values: dict[bytes, LargeValue]) -> Iterator[LargeValue]:
        """Take values off the eviction heap, and yield them, the lowest priority first.

        Each value is also added to ``popped_values``, so that the caller can put it back.
        """
        while self._heap:
            priority_in_heap, value_id = heapq.heappop(self._heap)
            value = self.values.get(value_id)
            if value is None:  # it was removed
                continue
            if value.is_recent:  # it was written to again, and so no longer belongs in the heap
                continue

            if priority_in_heap < value.priority:  # reads have raised it since it was pushed
                heapq.heappush(self._heap, (value.priority, value_id))
            else:
                popped_values[value_id] = value
                yield value

    # --- the ledger's record of the parts ---------------------------------------------------------

    def begin_records(self) -> None:
        """Queue all parts for the first commit of a new ledger, and track their changes."""
        self._is_recorded = True
        self.uncommitted_parts = {}
        self.queue_for_ledger(
            part for part, held_part in self.held_parts.items() if held_part.is_stored
        )

    def resume_records(self) -> None:
        """Queue the parts in which an adopted ledger differs from the table, and track changes."""
        self._is_recorded = True
        self.queue_for_ledger(self._parts_to_correct_in_ledger)
        self._parts_to_correct_in_ledger = []

    def parts_with_unsettled_records(self) -> list[Part]:
        """Return the parts whose records in the ledger may differ from those of `saved`."""
        dead_parts = [held_part for value in self.dead_values for held_part in value.parts]
        return [
            *self.uncommitted_parts,
            *(held_part.part for held_part in (*self.unsynced, *dead_parts)),
        ]

    def queue_for_ledger(self, parts: Iterable[Part]) -> None:
        """Queue these parts for the ledger's next commit, and sync the files that exist."""
        for part in parts:
            self.uncommitted_parts[part] = _NOT_SENT
            if part in self.held_parts:
                self.unsynced[self.held_parts[part]] = None

    def records_for_commit(self, commit: int) -> dict[str, tuple[PartRow, bool] | None]:
        """Return the changes of parts to write in this commit, and mark them as sent.

        Returns:
            By file name, the part's record and whether its file is synced; None for a removed part.
        """
        self.uncommitted_parts = dict.fromkeys(self.uncommitted_parts, commit)

        records = dict.fromkeys([part.name for part in self.uncommitted_parts])
        for part in self.uncommitted_parts:
            held_part = self.held_parts.get(part)
            if held_part and held_part.is_stored:
                is_synced = held_part not in self.unsynced
                records[held_part.part.name] = self.row_of(held_part), is_synced
        return records

    def note_records_committed(self, commit: int) -> None:
        """Forget the changes of parts that this commit has made durable."""
        self.uncommitted_parts = {
            part: sent_in for part, sent_in in self.uncommitted_parts.items() if sent_in != commit
        }

    def note_synced(self, held_part: HeldPart) -> None:
        """Record that the part's file was flushed to the disk, and queue that for the ledger."""
        if held_part in self.unsynced:
            del self.unsynced[held_part]
            self.uncommitted_parts[held_part.part] = _NOT_SENT

    def row_of(self, held_part: HeldPart) -> PartRow:
        """Return what is saved of a part for a restart: `Part.pack`, its rank and its lease."""
        value = self.values[held_part.part.id]
        return (
            held_part.part.pack(),
            value.cost,
            value.hits,
            value.priority,
            value.stamp,
            value.lease_s,
        )

    # --- a restart --------------------------------------------------------------------------------

    def saved(self) -> PartPages | None:
        """Return the rows to save for a restart (`SavedParts`); None if there never was a part.

        A value whose manifest is saved along with it needs no lease in the next process.
        """
        if not self.change_count:
            return None
        return in_pages(self._rows_to_save())

    def _rows_to_save(self) -> Iterator[PartRow]:
        """Yield the record of each complete part of a live value."""
        for value in self.values.values():
            if value in self.dead_values:
                continue

            # Once its manifest is stored, a value no longer needs the protection of a lease.
            lease_s = 0.0 if value in self.uploads_with_stored_manifest else value.lease_s
            for held_part in value.parts:
                if held_part.is_stored:
                    yield (
                        held_part.part.pack(),
                        value.cost,
                        value.hits,
                        value.priority,
                        value.stamp,
                        lease_s,
                    )

    def restore(self, saved: SavedParts) -> None:
        """Replace the table's content with the parts that an earlier process left.

        Parts never change, so it does not matter what this node has missed meanwhile: the collector
        removes those whose values are dead.
        """
        self._adopt(saved)
        self._dead_ids.clear()
        self.needs_listing = saved.had_parts
        self.change_count = len(saved.held_parts) + 1 if saved.had_parts else 0
        self._ranking.resume(saved.clock, saved.written)
