"""The hot tier: entries in memory, as they were received.

An entry is a row in a few columns, not an object: that saves 60 to 90 bytes each, and leaves the
garbage collector nothing to track. `Directory` finds the row of a key.
"""

from __future__ import annotations

from array import array

from tiercluster.node.failures import Failure, FailureKind
from tiercluster.node.settings import TierSettings
from tiercluster.node.tiers.entry import OVERHEAD_BYTES, Entry
from tiercluster.node.tiers.eviction import S3Fifo

from .injected_memory_faults import MemoryFaults
from .warm import LARGEST_SHARE

ROW_BYTES = 70  # stay allocated after an entry is removed
FREE_ROWS = 1024  # this many unused rows are not charged

Stamp = tuple[int, int]
_TOO_LARGE = Failure(FailureKind.TOO_LARGE)


class HotTier:
    """The fields of `Entry` by row. ``policy`` has the keys and hands out the rows. A stamp is
    (born, generation), one pair that many rows share."""

    __slots__ = (
        "_stamp", "capacity", "expires", "faults", "flags", "largest", "policy", "stamps",
        "values", "versions",
    )  # fmt: skip

    def __init__(self, settings: TierSettings) -> None:
        self.capacity = settings.capacity_bytes
        self.largest = settings.capacity_bytes // LARGEST_SHARE
        self.policy = S3Fifo()
        self.faults = MemoryFaults(settings.deadline_s)
        self.values: list[bytes] = []
        self.versions, self.flags, self.expires = array("Q"), bytearray(), array("d")
        self.stamps: list[Stamp] = []
        self._stamp = 0, 0  # the latest

    @property
    def size_bytes(self) -> int:
        return self.policy.size_bytes

    @property
    def spare_bytes(self) -> int:
        """The memory held by unused rows, left over from a time with more entries."""
        return max(0, len(self.values) - self.policy.count - FREE_ROWS) * ROW_BYTES

    def entry(self, row: int) -> Entry:
        born, generation = self.stamps[row]
        return tuple.__new__(Entry, (
            self.policy.keys[row], self.versions[row], self.flags[row], self.expires[row],
            self.values[row], born, generation,
        ))  # fmt: skip

    def store(self, entry: Entry, proven: bool = False) -> int | Failure:
        """Take in an entry; return its row. ``proven``: as in `S3Fifo.add`."""
        if len(entry.value) > self.largest:
            return _TOO_LARGE
        failure = self.faults.on_write() if self.faults.is_on else None
        stamp = self.stamp(entry.born, entry.generation)
        return failure or self.put(0, *entry[:5], stamp, proven)

    def stamp(self, born: int, generation: int) -> Stamp:
        """The pair for new entries, shared with the latest ones if it is theirs."""
        if (born, generation) != self._stamp:
            self._stamp = born, generation
        return self._stamp

    def put(self, row: int, key: bytes, version: int, flags: int, expires: float, value: bytes,
            stamp: Stamp, proven: bool = False) -> int:  # fmt: skip
        """Overwrite the key's row, or fill a new one if ``row`` is 0; return it."""
        values = self.values
        if not row:
            row = self.policy.add(key, len(key) + len(value) + OVERHEAD_BYTES, proven)
            if row >= len(values):
                self._grow(len(self.policy.keys) - len(values))
        elif more_bytes := len(value) - len(values[row]):
            self.policy.resize(row, more_bytes)
        values[row] = value
        self.versions[row], self.flags[row], self.expires[row] = version, flags, expires
        self.stamps[row] = stamp
        return row

    def _grow(self, rows: int) -> None:
        self.values += [b""] * rows
        self.stamps += [self._stamp] * rows
        for column in (self.versions, self.flags, self.expires):
            column.extend([0] * rows)

    def drop(self, row: int) -> None:
        self.values[row] = b""
        self.policy.remove(row)

    def read(self, entry: Entry) -> bytes | Failure:
        return self.faults.on_read() or entry.value
