"""Reads entries from compressed blocks, a portion at a time, so that other requests can run too.

A `Reading` tracks one request's progress through the entries that it needs, and collects the
results by each entry's address, which combines its block with its position in that block.

A request's reads end early if the disk fails, its time is up, or too much is buffered. The entries
that are left are then READ_FAILED or TRY_LATER, never absent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from tiercluster.node.common.blocks import MAX_ENTRIES, Record, read_bytes, record_of
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.tier_index import GONE
from tiercluster.node.memory_budget import MAX_DISK_READ_BYTES
from tiercluster.values.envelopes import head_of

from .cold_queue import BATCH_BYTES, MAX_BATCH_ENTRIES, QUEUE_FULL, ColdQueue, Excerpts
from .entry_store import (
    READ_FAILED,
    TIER_OUT_OF_SERVICE,
    TRY_LATER,
    EntryStore,
    Fetched,
    NeedsFetch,
    Unknown,
)

MAX_WAITING = 100_000  # entries with a pending read
ENTRIES_PER_TURN = 256  # entries that are read in one turn
BYTES_PER_TURN = 4 * 2**20  # the unpacked size of their blocks
SMALL_PORTION_BYTES = 2**16  # in its place while memory is short; one entry may be larger


@dataclass(slots=True, eq=False)
class Reading:
    """The state of one request's reads from packed blocks.

    Attributes:
        locations: The entries to read.
        fetched: Receives the results, by address.
        on_done: Called with the time when the reads have ended.
        until: No further portion starts after this time.
        metadata_only: Keep only the metadata of each value; see `head_of`.
        max_bytes: No further portion starts once the results are this large.
        is_urgent: The reads go ahead of others that wait for the disk.
    """

    locations: Sequence[NeedsFetch]
    fetched: Fetched
    on_done: Callable[[float], None]
    until: float
    metadata_only: bool = False
    max_bytes: int = MAX_DISK_READ_BYTES
    is_urgent: bool = False
    started_count: int = 0  # how many of the wanted entries have been requested
    pending_count: int = 0  # how many of those still wait for the disk
    held_bytes: int = 0
    is_failed: bool = False


_Batch = dict[NeedsFetch, int]  # with their blocks' serials
_Readers = list[tuple[Reading, NeedsFetch]]


class BlockReads(Job):
    """Reads packed entries from memory and disk. Concurrent reads of an entry share one disk read.

    Attributes:
        shed: Counts the entries that were not read for lack of room or time.
    """

    def __init__(self, store: EntryStore, queue: ColdQueue) -> None:
        self._store = store
        self._queue = queue
        # The addresses that the disk is reading, each with the other requests that wait for it.
        # Reads of only the metadata are kept apart, because their results lack the values.
        self._value_reads: dict[int, _Readers] = {}
        self._metadata_reads: dict[int, _Readers] = {}

        self.ready: deque[Reading] = deque()  # the requests whose next portion waits for a turn
        self._waiting = 0  # the number of entries that all unfinished requests want
        self._held_bytes = 0  # the size of the values that those requests have read so far
        self.shed = 0

    def start(self, reading: Reading, now: float) -> None:
        """Begin to read the entries. ``reading.on_done`` may be called before this returns."""
        self._waiting += len(reading.locations)
        if self._waiting > MAX_WAITING:
            self._finish(reading, now)
        else:
            self._read_portion(reading, now)

    @property
    def is_busy(self) -> bool:
        return bool(self.ready)

    def is_ready(self, now: float) -> bool:
        return self.is_busy

    def counters(self) -> Counters:
        return (("cold_reads_shed", self.shed),)

    def tick(self, now: float) -> None:
        if self.ready:
            self._read_portion(self.ready.popleft(), now)

    @property
    def _has_memory(self) -> bool:
        """Whether there is room for more values, both here and among the unsent answers."""
        is_within_budget = self._held_bytes < self._store.memory.disk_read_bytes
        return is_within_budget and not self._queue.are_reads_paused

    def _read_portion(self, reading: Reading, now: float) -> None:
        """Start reading the next portion of a request's entries.

        Entries in memory are unpacked at once. Those on the disk are requested in batches, unless
        the disk is already reading them for another request.
        """
        store = self._store
        running_reads = self._running_reads_like(reading)

        # When memory is short, a request still gets its first portion, but only a small one:
        # hundreds of requests may each hold a portion while they wait for the disk.
        if self._has_memory or reading.metadata_only:
            max_portion_bytes = min(BYTES_PER_TURN, reading.max_bytes)
        else:
            max_portion_bytes = min(SMALL_PORTION_BYTES, reading.max_bytes)

        portion_bytes = 0
        batch: _Batch = {}
        batch_bytes = 0

        # A request goes on or finishes as soon as its `pending_count` drops to 0, and a read can
        # end at once. Hold one extra count, so that this cannot happen in the middle of the loop.
        reading.pending_count += 1
        start = reading.started_count
        for location in reading.locations[start : start + ENTRIES_PER_TURN]:
            slot, address = location
            reading.started_count += 1
            tier_index, disk_serial, block_bytes = store.locate(address)
            size_bytes = read_bytes(block_bytes, reading.metadata_only)
            portion_bytes += size_bytes

            if tier_index == GONE:
                reading.fetched[address] = None
            elif store.is_out_of_service(tier_index):
                reading.fetched[address] = TIER_OUT_OF_SERVICE
            elif not disk_serial:  # the block is in memory
                record = store.unpack(slot, address, tier_index, now, reading.metadata_only)
                self._store_result(reading, location, record)
            elif address in running_reads:  # wait for the result of another request's read
                reading.pending_count += 1
                running_reads[address].append((reading, location))
            else:
                batch[location] = disk_serial
                batch_bytes += size_bytes

            is_batch_full = len(batch) >= MAX_BATCH_ENTRIES or batch_bytes >= BATCH_BYTES
            if is_batch_full:
                self._read_from_disk(reading, batch, batch_bytes, now)
                batch = {}
                batch_bytes = 0
            if portion_bytes >= max_portion_bytes:
                break

        if batch:
            self._read_from_disk(reading, batch, batch_bytes, now)
        self._count_finished(reading, 1, now, waits_for_next_turn=True)  # give up the extra count

    def _running_reads_like(self, reading: Reading) -> dict[int, _Readers]:
        """Return the running disk reads whose results this request could use, by address."""
        return self._metadata_reads if reading.metadata_only else self._value_reads

    def _read_from_disk(self, reading: Reading, batch: _Batch, size_bytes: int, now: float) -> None:
        """Queue a batch of one request's entries for the disk, and let other requests share them.

        ``batch`` maps each entry to the serial number of the disk block that contains it.
        """
        reading.pending_count += len(batch)

        # Announce the read. Another request that needs one of its entries then adds itself to
        # `other_readers`, instead of reading that entry a second time.
        other_readers: _Readers = []
        running_reads = self._running_reads_like(reading)
        for location in batch:
            running_reads[location.address] = other_readers

        positions_in_blocks = [location.address % MAX_ENTRIES for location in batch]
        deliver = partial(self._handle_disk_result, reading, batch, other_readers)
        is_queued = self._queue.read(
            serials=list(batch.values()),
            ordinals=positions_in_blocks,
            deliver=deliver,
            now=now,
            until=reading.until,
            size_bytes=size_bytes,
            metadata_only=reading.metadata_only,
            is_urgent=reading.is_urgent,
        )
        if not is_queued:
            deliver(QUEUE_FULL, now)

    def _handle_disk_result(
        self,
        reading: Reading,
        batch: _Batch,
        other_readers: _Readers,
        answer: Excerpts | Failure,
        now: float,
    ) -> None:
        """Pass the disk's answer for a batch to its request, and to those that share the read."""
        results = self._results_for_entries(answer, entry_count=len(batch))
        running_reads = self._running_reads_like(reading)
        for location, result in zip(batch, results, strict=True):
            del running_reads[location.address]
            self._store_result(reading, location, result)
            if result is None:  # the entry is damaged, or has been removed meanwhile
                self._store.discard(location.slot, location.address)

        for other_reading, location in other_readers:
            self._store_result(other_reading, location, reading.fetched[location.address])

        # Now that all results are stored, let the requests continue.
        self._count_finished(reading, len(batch), now)
        for other_reading, _ in other_readers:
            self._count_finished(other_reading, 1, now)

    def _results_for_entries(
        self, answer: Excerpts | Failure, entry_count: int
    ) -> list[Record | Unknown | None]:
        """Return each entry's record, None if it is gone, or the reason why it was not read."""
        if not isinstance(answer, Failure):
            return list(map(record_of, answer))

        if answer.kind is FailureKind.SHED:  # skipped, because the disk is overloaded
            self.shed += entry_count
            return [TRY_LATER] * entry_count
        if answer.kind is FailureKind.CORRUPT:
            return [None] * entry_count
        return [READ_FAILED] * entry_count

    def _store_result(
        self, reading: Reading, location: NeedsFetch, result: Record | Unknown | None
    ) -> None:
        """Add one entry's result to a request, and count the memory that its value takes."""
        if isinstance(result, Record) and result.value:
            if reading.metadata_only:
                result = result._replace(value=head_of(result.value, result.flags))
            reading.held_bytes += len(result.value)
            self._held_bytes += len(result.value)

        reading.is_failed |= result is READ_FAILED  # a failing disk delays a request only once
        reading.fetched[location.address] = result

    def _count_finished(
        self, reading: Reading, count: int, now: float, waits_for_next_turn: bool = False
    ) -> None:
        """Record the end of ``count`` reads of a request, and go on if no others are pending.

        A request reads its entries in portions. With ``waits_for_next_turn``, the next portion is
        left for a later turn of the event loop.
        """
        reading.pending_count -= count
        if reading.pending_count:
            return

        is_complete = reading.started_count == len(reading.locations)
        must_give_up = reading.is_failed or now >= reading.until
        if is_complete or must_give_up or not self._has_room_for_next_portion(reading):
            self._finish(reading, now)
        elif waits_for_next_turn:
            self.ready.append(reading)
        else:
            self._read_portion(reading, now)

    def _has_room_for_next_portion(self, reading: Reading) -> bool:
        """Return whether the limits on memory allow the request to read more entries."""
        if reading.metadata_only:
            return True
        return reading.held_bytes < reading.max_bytes and self._has_memory

    def _finish(self, reading: Reading, now: float) -> None:
        """End a request's reads, and call its callback.

        If the request has ended early, each entry that was not read gets a result that says why.
        """
        unread_addresses = [
            location.address for location in reading.locations[reading.started_count :]
        ]
        unread_result = READ_FAILED if reading.is_failed else TRY_LATER
        reading.fetched.update(dict.fromkeys(unread_addresses, unread_result))
        # Count those entries as shed (skipped under load), unless the request itself was full.
        has_reached_own_limit = reading.held_bytes >= reading.max_bytes
        if unread_addresses and not has_reached_own_limit:
            self.shed += len(unread_addresses)

        self._waiting -= len(reading.locations)
        self._held_bytes -= reading.held_bytes
        reading.on_done(now)
