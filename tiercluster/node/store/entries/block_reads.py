"""Reads packed entries by address, a portion at a time, so that other requests get their turn.

A request's reads end early if the disk fails, its time is up, or too much is buffered. The entries
that are left are then FAILED or LATER, never absent.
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
from tiercluster.values.serialization import head_of

from .cold_queue import BATCH, BATCH_BYTES, SHED, ColdQueue, Excerpts
from .entry_store import FAILED, LATER, OUT, EntryStore, Fetched, NeedsFetch, Unknown

MAX_WAITING = 100_000  # entries with a pending read
PORTION = 256  # entries that are read in one turn
PORTION_BYTES = 4 * 2**20  # the unpacked size of their blocks
SMALL_PORTION_BYTES = 2**16  # in its place while memory is short; one entry may be larger


@dataclass(slots=True, eq=False)
class Reading:
    """The state of one request's reads from packed blocks.

    Attributes:
        wanted: The entries to read.
        fetched: Receives the results, by address.
        then: Called with the time when the reads have ended.
        until: No further portion starts after this time.
        heads: Keep only the metadata of each value; see `head_of`.
        max_bytes: No further portion starts once the results are this large.
        is_urgent: The reads go ahead of others that wait for the disk.
    """

    wanted: Sequence[NeedsFetch]
    fetched: Fetched
    then: Callable[[float], None]
    until: float
    heads: bool = False
    max_bytes: int = MAX_DISK_READ_BYTES
    is_urgent: bool = False
    begun: int = 0  # how many of the wanted entries have been requested
    waiting: int = 0  # how many of those still wait for the disk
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
        # For values and for heads: an address being read -> other readers of the same batch.
        self._on_disk: tuple[dict[int, _Readers], ...] = {}, {}
        self.ready: deque[Reading] = deque()  # whose next portion waits for a turn
        self._waiting = self._held_bytes = 0
        self.shed = 0

    def start(self, reading: Reading, now: float) -> None:
        """Begin to read the wanted entries. ``reading.then`` may be called before this returns."""
        self._waiting += len(reading.wanted)
        if self._waiting > MAX_WAITING:
            self._end(reading, now)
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
        store = self._store
        on_disk = self._on_disk[reading.heads]
        batch: _Batch = {}
        total = batch_bytes = 0
        # Every request gets a first portion. Hundreds may hold theirs while they wait for the disk.
        portion_bytes = PORTION_BYTES if self._has_memory or reading.heads else SMALL_PORTION_BYTES
        reading.waiting += 1  # until the whole portion is requested
        for below in reading.wanted[reading.begun : reading.begun + PORTION]:
            reading.begun += 1
            tier_index, serial, size_bytes = store.locate(below.address)
            size_bytes = read_bytes(size_bytes, reading.heads)
            total += size_bytes
            if tier_index == GONE or store.is_out(tier_index):
                reading.fetched[below.address] = None if tier_index == GONE else OUT
            elif not serial:
                self._keep(reading, below, store.unpack(*below, tier_index, now, reading.heads))
            elif below.address in on_disk:
                reading.waiting += 1
                on_disk[below.address].append((reading, below))
            else:
                batch[below] = serial
                batch_bytes = batch_bytes + size_bytes
            if len(batch) >= BATCH or batch_bytes >= BATCH_BYTES:
                self._read_from_disk(reading, batch, batch_bytes, now)
                batch = {}
                batch_bytes = 0
            if total >= portion_bytes or total >= reading.max_bytes:
                break
        if batch:
            self._read_from_disk(reading, batch, batch_bytes, now)
        self._done(reading, 1, now, may_continue=False)

    def _read_from_disk(self, reading: Reading, batch: _Batch, size_bytes: int, now: float) -> None:
        reading.waiting += len(batch)
        others: _Readers = []
        addresses = [below.address for below in batch]
        self._on_disk[reading.heads].update(dict.fromkeys(addresses, others))
        deliver = partial(self._arrived, reading, batch, others)
        where = [*batch.values()], [address % MAX_ENTRIES for address in addresses]
        if not self._queue.read(
            *where, deliver, now, reading.until, size_bytes, reading.heads, reading.is_urgent
        ):
            deliver(SHED, now)

    def _arrived(
        self,
        reading: Reading,
        batch: _Batch,
        others: _Readers,
        read: Excerpts | Failure,
        now: float,
    ) -> None:
        results: list[Record | Unknown | None]
        if not isinstance(read, Failure):
            results = list(map(record_of, read))
        elif read.kind is FailureKind.SHED:
            self.shed += len(batch)
            results = [LATER] * len(batch)
        else:
            results = [None if read.kind is FailureKind.CORRUPT else FAILED] * len(batch)
        for below, result in zip(batch, results, strict=True):
            del self._on_disk[reading.heads][below.address]
            self._keep(reading, below, result)
            if result is None:  # damaged, unless it has died meanwhile
                self._store.discard(*below)
        for other, below in others:
            self._keep(other, below, reading.fetched[below.address])
        self._done(reading, len(batch), now)
        for other, _ in others:
            self._done(other, 1, now)

    def _keep(self, reading: Reading, below: NeedsFetch, result: Record | Unknown | None) -> None:
        if isinstance(result, Record) and result.value:
            if reading.heads:
                result = result._replace(value=head_of(result.value, result.flags))
            reading.held_bytes += len(result.value)
            self._held_bytes += len(result.value)
        reading.is_failed |= result is FAILED  # a failing disk delays a request only once
        reading.fetched[below.address] = result

    def _done(self, reading: Reading, count: int, now: float, may_continue: bool = True) -> None:
        reading.waiting -= count
        if reading.waiting:
            return
        has_room = reading.held_bytes < reading.max_bytes and self._has_memory
        is_over = reading.begun == len(reading.wanted) or reading.is_failed or now >= reading.until
        if is_over or not (has_room or reading.heads):
            self._end(reading, now)
        elif may_continue:
            self._read_portion(reading, now)
        else:
            self.ready.append(reading)

    def _end(self, reading: Reading, now: float) -> None:
        left = [below.address for below in reading.wanted[reading.begun :]]
        reading.fetched.update(dict.fromkeys(left, FAILED if reading.is_failed else LATER))
        if left and reading.held_bytes < reading.max_bytes:  # else it has all that it asked for
            self.shed += len(left)
        self._waiting -= len(reading.wanted)
        self._held_bytes -= reading.held_bytes
        reading.then(now)
