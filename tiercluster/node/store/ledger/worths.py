"""The size, computing cost and hits of each persistent entry (row), in 8 bytes of memory.

The entry's eviction priority is derived from these, and is stored only on the disk.

    number of the row (40 bits) | lacks a copy (1) | size (8) | class of its cost (3) | hits (5)

The last 16 bits are the row's *worth*. They mean the same on every node.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import cache

from tiercluster.node.common.blocks import Record
from tiercluster.node.store.tables.packed_index import SIZES, size_of
from tiercluster.operations.ranking import (
    MAX_HITS,
    PRECIOUS_S,
    Amount,
    Ranking,
    Tally,
    band_of,
    gain_of,
    is_valuable,
)
from tiercluster.values.keys import is_token
from tiercluster.values.serialization import COST, COST_SHIFT, COSTS_S, is_manifest

from .batches import MANIFEST_BIT, ROW_BITS, ROW_MASK, WORTH_BITS

ROW_BYTES = 9  # includes the arrays' spare capacity
MAX_WORTH = 0xFFFF

_LACKS_COPY = MAX_WORTH + 1
_IS_MANIFEST = MANIFEST_BIT << WORTH_BITS
_HITS_BITS = MAX_HITS.bit_length()
_COST_MASK = COST >> COST_SHIFT
_SIZE_SHIFT = 8
_DRAW_MASK = 0xFFFF


def worth_of(record: Record, hits: int = 0) -> int:
    """Pack an entry's size class, computing cost class and hit count into 16 bits, its worth.

    Manifests and the tokens of tags get the highest cost, because other values depend on them.
    """
    key, _, flags, value = record
    is_pointer = is_token(key) or is_manifest(value, flags)
    cost = (COST if is_pointer else flags & COST) >> COST_SHIFT
    return with_hits(size_of(len(key) + len(value)) << _SIZE_SHIFT | cost << _HITS_BITS, hits)


def with_hits(worth: int, hits: int) -> int:
    return worth & ~MAX_HITS | min(hits, MAX_HITS)


def hits_in(worth: int) -> int:
    return worth & MAX_HITS


def bytes_in(worth: int) -> int:
    return round(SIZES[worth >> _SIZE_SHIFT])


@cache
def band_in(worth: int) -> int:
    """Return an entry's band, by the computing time that each of its bytes saves.

    The argument is the entry's packed size, cost and hits (`worth_of`).
    """
    return band_of(_cost_in(worth), hits_in(worth))


def gain_in(worth: int, key_hash: int) -> float:
    """Return the eviction priority that an entry gets on each use, above the current baseline.

    Args:
        worth: The row's packed size, cost and hits.
        key_hash: The hash of its key, which serves as the random draw.
    """
    return gain_of(_cost_in(worth), hits_in(worth), (key_hash & _DRAW_MASK) / _DRAW_MASK)


def _cost_in(worth: int) -> float:
    """Return the row's computing cost in seconds per byte."""
    return _seconds_in(worth) / bytes_in(worth)


@cache
def _seconds_in(worth: int) -> float:
    return COSTS_S[(worth >> _HITS_BITS) & _COST_MASK]


class SlotTally:
    """Counts a set of persistent entries and their bytes, by slot."""

    def __init__(self) -> None:
        self.count = 0
        self._counts = Counter[int]()
        self._bytes = Counter[int]()

    def add(self, slot: int, worth: int, count: int) -> None:
        self.count += count
        self._counts[slot] += count
        self._bytes[slot] += count * bytes_in(worth)

    def has_any(self, slot: int) -> bool:
        return self._counts[slot] > 0

    def of(self, slots: Iterable[int]) -> Amount:
        found = self._counts.keys() & slots if self.count else ()
        count = sum(map(self._counts.__getitem__, found))
        return Amount(count, sum(map(self._bytes.__getitem__, found)))


class RowWorths:
    """Stores each persistent entry's size, computing cost and hits, which decide its eviction.

    These three are packed into one integer, the entry's worth. Their totals are kept in the
    `Ranking`.

    Attributes:
        valuable: The valuable rows, except manifests: a large value's parts are counted instead.
        lacking: The valuable rows that another holder may lack (`peers/replication/reconciler.py`).
    """

    def __init__(self, ranking: Ranking) -> None:
        self._by_band = Tally()
        ranking.use_rows(self._by_band)
        self._slots: dict[int, array[int]] = {}  # each in the order of the numbers
        self.valuable = SlotTally()
        self.lacking = SlotTally()

    def get(self, id: int) -> int:
        """Return the packed size, cost and hits of the entry with this id; 0 if it is absent."""
        rows, at = self._search(id)
        return rows[at] & MAX_WORTH if at >= 0 else 0

    def rows_in(self, slot: int) -> Iterator[tuple[int, int]]:
        """Yield the id and the packed size, cost and hits of a slot's entries, the oldest first."""
        for row in self._slots.get(slot, _NO_ROWS):
            yield slot << ROW_BITS | row >> WORTH_BITS, row & MAX_WORTH

    def _search(self, id: int) -> tuple[array[int], int]:
        rows = self._slots.get(id >> ROW_BITS, _NO_ROWS)
        number = id & ROW_MASK
        at = bisect_left(rows, number << WORTH_BITS)
        return rows, at if at < len(rows) and rows[at] >> WORTH_BITS == number else -1

    # --- changes ----------------------------------------------------------------------------------

    def add(self, id: int, worth: int) -> None:
        """Add a row, whose number must be higher than that of any other."""
        rows = self._slots.get(id >> ROW_BITS)
        if rows is None:
            rows = self._slots[id >> ROW_BITS] = array("Q")
        rows.append((id & ROW_MASK) << WORTH_BITS | worth)
        self._tally(id >> ROW_BITS, rows[-1], 1)

    def load(self, slot: int, column: bytes) -> None:
        """Load the packed sizes, costs and hits of an empty slot from a serialized array."""
        if column:
            self._slots[slot] = rows = array("Q", column)
            for row, count in Counter(map((MAX_WORTH | _IS_MANIFEST).__and__, rows)).items():
                self._tally(slot, row, count)

    def column(self, slot: int) -> bytes:
        """Return what `load` takes."""
        return bytes(self._slots.get(slot, _NO_ROWS))

    def change(self, id: int, worth: int) -> None:
        rows, at = self._search(id)
        self._tally(id >> ROW_BITS, rows[at], -1)
        rows[at] = rows[at] & ~MAX_WORTH | worth
        self._tally(id >> ROW_BITS, rows[at], 1)

    def remove(self, id: int) -> None:
        rows, at = self._search(id)
        if at >= 0:
            self._tally(id >> ROW_BITS, rows.pop(at), -1)

    def _tally(self, slot: int, row: int, count: int) -> None:
        worth = row & MAX_WORTH
        band = band_in(worth)
        self._by_band.add(band, count * bytes_in(worth))
        if is_valuable(band) and not row & _IS_MANIFEST:
            self.valuable.add(slot, worth, count)
            if _seconds_in(worth) >= PRECIOUS_S:
                self._by_band.precious[band] += count
        if row & _LACKS_COPY:
            self.lacking.add(slot, worth, count)

    # --- copies -----------------------------------------------------------------------------------

    def note_copies(self, id: int, is_lacking: bool) -> None:
        """Record whether another replica may lack this entry, if it is costly or often read."""
        rows, at = self._search(id)
        if at < 0:
            return
        if is_lacking:
            self._mark(id >> ROW_BITS, rows, at)
        elif rows[at] & _LACKS_COPY:
            rows[at] ^= _LACKS_COPY
            self.lacking.add(id >> ROW_BITS, rows[at] & MAX_WORTH, -1)

    def doubt_copies(self, slot: int) -> None:
        """Mark a slot's costly or often-read entries as possibly missing on another replica."""
        rows = self._slots.get(slot, _NO_ROWS)
        for at in range(len(rows)):
            self._mark(slot, rows, at)

    def _mark(self, slot: int, rows: array[int], at: int) -> None:
        if not rows[at] & _LACKS_COPY and is_valuable(band_in(rows[at] & MAX_WORTH)):
            rows[at] |= _LACKS_COPY
            self.lacking.add(slot, rows[at] & MAX_WORTH, 1)

    def lacking_in(self, slot: int) -> tuple[list[tuple[int, int]], int]:
        """Return the id and band of a slot's entries that another replica may lack.

        The second result is the number of entries examined, by which the caller paces its work.
        """
        rows = self._slots[slot] if self.lacking.has_any(slot) else _NO_ROWS
        marked = filter(_LACKS_COPY.__and__, rows)
        first = slot << ROW_BITS
        return [(first | row >> WORTH_BITS, band_in(row & MAX_WORTH)) for row in marked], len(rows)


_NO_ROWS = array("Q")
