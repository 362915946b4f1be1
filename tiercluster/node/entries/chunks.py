"""The chunks of large values that this node holds, by value, so that they can leave together.

Chunks live on disk only, and the index of the disk has no keys, so this table has them. It may also
list chunks that have gone. `Collector` finds out which values have ended.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice

from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.large.chunks import lease_of
from tiercluster.node.tiers.entry import GONE

from .packed import PackedEntries

STEP_CHUNKS = 1024  # removed at one time
CHUNK_ROW_BYTES, VALUE_ROW_BYTES = 250, 700  # of memory in this table
# The table may take this part of the disk's size. Whole chunks need a 4,000th, if incompressible.
TABLE_SHARE, MIN_TABLE_BYTES = 64, 8 * 2**20
DISPLACED = 2  # chunks of other values that may go early for each one of an unfinished value


@dataclass(slots=True, eq=False)
class LargeValue:
    """This node's part of a large value. ``key``: that of its manifest; ``chunks``: their keys, in
    a dict for its order; ``read_at``: when a client last read it here, in monotonic seconds;
    ``sampled``: how many of all its chunks the collector has asked for; ``displaced``: how many
    chunks have made way for it."""

    lease: bytes
    key: bytes
    chunks: dict[bytes, None] = field(default_factory=dict)
    read_at: float = float("-inf")
    sampled: int = 0
    displaced: int = 0


class ChunkTable:
    """``values``: by the key of their lease. ``added``, ``removed`` count chunks."""

    def __init__(self, packed: PackedEntries) -> None:
        self._packed = packed
        self.values: OrderedDict[bytes, LargeValue] = OrderedDict()
        self._chunks: OrderedDict[bytes, LargeValue] = OrderedDict()  # in the order of the disk
        self._unfinished: dict[LargeValue, None] = {}  # as far as is known; the oldest first
        self._leaving: deque[LargeValue] = deque()
        self.added = self.removed = 0
        self._overflowed = 0  # values, since the last `evict`

    def __len__(self) -> int:
        return len(self._chunks)

    @property
    def size_bytes(self) -> int:
        return len(self._chunks) * CHUNK_ROW_BYTES + len(self.values) * VALUE_ROW_BYTES

    def add(self, chunk: bytes, key: bytes) -> None:
        """The chunk with this key, of the value under ``key``, is on its way to the disk."""
        self._strike(chunk)
        self._enter(chunk, key)
        if self.size_bytes > max(self._packed.disk.capacity // TABLE_SHARE, MIN_TABLE_BYTES):
            if not self._leaving:
                self.remove(next(iter(self._chunks.values())))
                self._overflowed += 1
            self.remove_some()

    def _enter(self, chunk: bytes, key: bytes) -> None:
        lease = lease_of(chunk)
        if (value := self.values.get(lease)) is None:
            value = self.values[lease] = LargeValue(lease, key)
            self._unfinished[value] = None
        value.chunks[chunk], self._chunks[chunk] = None, value
        self.added += 1

    def _strike(self, chunk: bytes) -> None:
        if value := self._chunks.pop(chunk, None):
            del value.chunks[chunk]
            if not value.chunks:
                self.remove(value)

    def note_finished(self, value: LargeValue) -> None:
        """Its writer has no lease any more."""
        self._unfinished.pop(value, None)

    def note_read(self, chunk: bytes, now: float) -> None:
        if value := self.values.get(lease_of(chunk)):
            value.read_at = now

    def saved(self) -> list[tuple[bytes, bytes]]:
        """For `of`: the key of each chunk, and that of its value."""
        return [(chunk, value.key) for chunk, value in self._chunks.items()]

    @classmethod
    def of(cls, packed: PackedEntries, saved: Iterable[tuple[bytes, bytes]]) -> ChunkTable:
        table = cls(packed)
        for chunk, key in saved:
            table._enter(chunk, key)
        return table

    def take_over(self, saved: ChunkTable) -> None:
        """Become this table of an earlier process. Its values count as finished, or a full disk
        would evict others for their sake."""
        self.values, self._chunks, self.added = saved.values, saved._chunks, saved.added

    # --- removing ---------------------------------------------------------------------------------

    def remove(self, value: LargeValue) -> None:
        """Let `remove_some` remove the value's chunks, here only."""
        if self.values.get(value.lease) is value:
            del self.values[value.lease]
            self._unfinished.pop(value, None)
            self._leaving += [value] if value.chunks else []

    def remove_some(self) -> None:
        for _ in range(STEP_CHUNKS):
            while self._leaving and not self._leaving[0].chunks:
                self._leaving.popleft()
            if not self._leaving:
                return
            chunk = next(reversed(self._leaving[0].chunks))
            self._strike(chunk)
            self._packed.forget(chunk, slot_of(chunk))
            self.removed += 1

    def evict(self, owned: bytes, may_lack: Callable[[int], bool]) -> int:
        """Remove the values of which the disk gives up a chunk that clients would read here, and
        return how many they are. ``owned``: 1 for each slot that this node owns."""
        # The rest of such a value is of no use, and the disk must know that before it goes on:
        # 1. A backfill has brought the chunks slot by slot, so all values lie mixed on the disk.
        # 2. The disk is full, and evicts its oldest hundredth.
        # 3. Nearly every value lacks a chunk, and the disk is as full as before.
        packed, count = self._packed, 0
        for _ in range(min(len(self._chunks), STEP_CHUNKS)):  # a lost disk has taken all of them
            chunk, value = next(iter(self._chunks.items()))
            slot = slot_of(chunk)
            place, serial = self._locate(chunk)
            if place != GONE and not 0 < serial < packed.disk.hand:
                break
            if owned[slot] and (place != GONE or not may_lack(slot)):
                count += self.values.get(value.lease) is value
                self.remove(value)
            self._strike(chunk)
            packed.forget(chunk, slot)
        if count:
            self.remove_some()
        count, self._overflowed = count + self._overflowed, 0
        return count + self._make_way()

    def _make_way(self) -> bool:
        """Remove the oldest value if one that is still being written is halfway to eviction. Its
        writer would fail, for the sake of values that have had their second chance meanwhile. And a
        disk that is not crowded evicts nothing. But small values may keep it crowded, and a writer
        may be idle for an hour, so it displaces only in proportion to what has been written."""
        disk, unfinished = self._packed.disk, self._unfinished
        if not 0 < len(unfinished) < len(self.values) or self._leaving or not disk.is_crowded:
            return False
        oldest = next(iter(unfinished))
        _, serial = self._locate(next(iter(oldest.chunks)))
        if not (disk.is_full and 0 < 2 * serial < disk.hand + disk.end):
            return False
        written = sum([len(value.chunks) for value in islice(unfinished, STEP_CHUNKS)])
        if oldest.displaced >= DISPLACED * written:
            return False
        victim = next(value for value in self._chunks.values() if value not in unfinished)
        oldest.displaced += len(victim.chunks)
        self.remove(victim)
        self.remove_some()
        return True

    def _locate(self, chunk: bytes) -> tuple[int, int]:
        """Its place, and the serial of its block; 0 if that is not on the disk."""
        row = self._packed.index.find(chunk, slot_of(chunk))
        return self._packed.locate(row[0])[:2] if row else (GONE, 0)
