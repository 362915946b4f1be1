"""Keeps each ledger row's size, compute time and hit count, packed into one number: its worth.

A *packed row* is an integer with the row's number in its high bits, then flags, and then its worth.
Its band is the compute time that it saves per byte, on a logarithmic scale.

A row's eviction priority is derived from its worth, and is stored only on the disk. In memory, each
row is one integer:

    number of the row (40 bits) | lacks a copy (1) | size (8) | class of its cost (3) | hits (5)

The last 16 bits are the worth, which means the same on every node. Each row's version is kept in
a parallel array, so that a backfill can compare rows without reading them.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import cache

from tiercluster.node.common.blocks import Record
from tiercluster.node.store.tables.packed_index import BYTES_BY_SIZE_CLASS, size_class_of
from tiercluster.operations.ranking import (
    MAX_HITS,
    VERY_COSTLY_S,
    Amount,
    Ranking,
    Tally,
    band_of,
    gain_of,
    is_valuable,
)
from tiercluster.values.encodings import COST, COST_SHIFT, COSTS_S
from tiercluster.values.envelopes import is_manifest
from tiercluster.values.keys import is_token

from .batches import MANIFEST_BIT, ROW_BITS, ROW_MASK, WORTH_BITS

ROW_BYTES = 18  # includes the arrays' spare capacity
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
    has_dependents = is_token(key) or is_manifest(value, flags)
    cost_class = (COST if has_dependents else flags & COST) >> COST_SHIFT
    return with_hits(
        size_class_of(len(key) + len(value)) << _SIZE_SHIFT | cost_class << _HITS_BITS, hits
    )


def with_hits(worth: int, hits: int) -> int:
    """Return the packed worth with its hit count replaced."""
    return worth & ~MAX_HITS | min(hits, MAX_HITS)


def hits_of_worth(worth: int) -> int:
    return worth & MAX_HITS


@cache
def bytes_of_worth(worth: int) -> int:
    return round(BYTES_BY_SIZE_CLASS[worth >> _SIZE_SHIFT])


@cache
def band_of_worth(worth: int) -> int:
    """Return the band of a row with this worth."""
    return band_of(_cost_per_byte_of(worth), hits_of_worth(worth))


def gain_of_worth(worth: int, key_hash: int) -> float:
    """Return the eviction priority that an entry gets on each use, above the current baseline.

    Args:
        worth: The row's worth.
        key_hash: The hash of its key, which serves as the random draw.
    """
    return gain_of(
        _cost_per_byte_of(worth), hits_of_worth(worth), (key_hash & _DRAW_MASK) / _DRAW_MASK
    )


@cache
def _cost_per_byte_of(worth: int) -> float:
    """Return the row's computing cost in seconds per byte."""
    return _compute_time_s_of(worth) / bytes_of_worth(worth)


@cache
def _compute_time_s_of(worth: int) -> float:
    """Return how long the entry took to compute, as far as its cost class tells."""
    return COSTS_S[(worth >> _HITS_BITS) & _COST_MASK]


class SlotTally:
    """Counts a set of rows and their bytes, by slot."""

    def __init__(self) -> None:
        self.count = 0
        self._counts = Counter[int]()
        self._bytes = Counter[int]()

    def add(self, slot: int, worth: int, count: int) -> None:
        """Add ``count`` entries of this packed worth to a slot; a negative count removes them."""
        self.count += count
        self._counts[slot] += count
        self._bytes[slot] += count * bytes_of_worth(worth)

    def has_any(self, slot: int) -> bool:
        return self._counts[slot] > 0

    def of(self, slots: Iterable[int]) -> Amount:
        """Return the number of entries in these slots, and their bytes."""
        if not self.count:
            return Amount(0, 0)

        counted_slots = self._counts.keys() & slots
        count = sum([self._counts[slot] for slot in counted_slots])
        size_bytes = sum([self._bytes[slot] for slot in counted_slots])
        return Amount(count, size_bytes)


class RowWorths:
    """Stores the worth and the version of each row, and keeps their totals in the `Ranking`.

    Attributes:
        count: The number of rows.
        valuable: The valuable rows, except manifests: a large value's parts are counted instead.
        lacking: The valuable rows that another holder may lack (`peers/replication/reconciler.py`).
    """

    def __init__(self, ranking: Ranking) -> None:
        self._by_band = Tally()
        ranking.use_rows(self._by_band)
        self._slots: dict[int, array[int]] = {}  # each in the order of the numbers
        self._versions: dict[int, array[int]] = {}  # by slot, in the same order
        self.count = 0
        self.valuable = SlotTally()
        self.lacking = SlotTally()

    def get(self, id: int) -> int:
        """Return a row's worth; 0 if the row is absent."""
        rows, position = self._search(id)
        return rows[position] & MAX_WORTH if position >= 0 else 0

    def version_of(self, id: int) -> int:
        """Return a row's version; 0 if the row is absent, or its version is not known."""
        _, position = self._search(id)
        return self._versions[id >> ROW_BITS][position] if position >= 0 else 0

    def rows_in(self, slot: int) -> Iterator[tuple[int, int]]:
        """Yield the id and the worth of each row in a slot, the oldest first."""
        for row in self._slots.get(slot, _NO_ROWS):
            yield slot << ROW_BITS | row >> WORTH_BITS, row & MAX_WORTH

    def _search(self, id: int) -> tuple[array[int], int]:
        """Return the array of the row's slot, and the row's position in it (-1 if absent)."""
        rows = self._slots.get(id >> ROW_BITS, _NO_ROWS)
        number = id & ROW_MASK
        position = bisect_left(rows, number << WORTH_BITS)
        if position < len(rows) and rows[position] >> WORTH_BITS == number:
            return rows, position
        return rows, -1

    # --- changes ----------------------------------------------------------------------------------

    def add(self, id: int, worth: int, version: int) -> None:
        """Add a row, whose number must be higher than that of any other."""
        slot = id >> ROW_BITS
        rows = self._slots.get(slot)
        if rows is None:
            rows = self._slots[slot] = array("Q")
            self._versions[slot] = array("q")
        rows.append((id & ROW_MASK) << WORTH_BITS | worth)
        self._versions[slot].append(version)
        self._update_totals(slot, rows[-1], 1)

    def load(self, slot: int, column: bytes, versions: bytes) -> None:
        """Load an empty slot's rows from the two arrays that were saved for it.

        ``column`` has one integer for each row, which packs the row's number, flags and worth.
        ``versions`` has the rows' versions.
        """
        if not column:
            return
        rows = array("Q", column)
        self._slots[slot] = rows
        self._versions[slot] = array("q", versions)

        # Hot path: a restart loads every row. Many rows are equal except for their numbers, so
        # mask the numbers out, and add each group of equal rows to the totals at once.
        without_number = (MAX_WORTH | _IS_MANIFEST).__and__
        for packed_row, count in Counter(map(without_number, rows)).items():
            self._update_totals(slot, packed_row, count)

    def column(self, slot: int) -> bytes:
        """Serialize a slot's array, in the form that `load` takes."""
        return bytes(self._slots.get(slot, _NO_ROWS))

    def version_column(self, slot: int) -> bytes:
        """Serialize a slot's versions, in the form that `load` takes."""
        return bytes(self._versions.get(slot, _NO_ROWS))

    def forget_version(self, id: int) -> None:
        """Make an existing row's version unknown, so that no backfill can unhide the row."""
        _, position = self._search(id)
        self._versions[id >> ROW_BITS][position] = 0

    def change(self, id: int, worth: int) -> None:
        """Replace the worth of an existing row."""
        rows, position = self._search(id)
        self._update_totals(id >> ROW_BITS, rows[position], -1)
        rows[position] = rows[position] & ~MAX_WORTH | worth
        self._update_totals(id >> ROW_BITS, rows[position], 1)

    def remove(self, id: int) -> None:
        """Forget a row, if it is present."""
        rows, position = self._search(id)
        if position >= 0:
            del self._versions[id >> ROW_BITS][position]
            self._update_totals(id >> ROW_BITS, rows.pop(position), -1)

    def _update_totals(self, slot: int, packed_row: int, count: int) -> None:
        """Update all totals for ``count`` rows like ``packed_row``; a negative count removes them.

        Only the row's worth and flags matter here, and its number is ignored.
        """
        worth = packed_row & MAX_WORTH
        is_manifest_row = packed_row & _IS_MANIFEST
        may_lack_replica = packed_row & _LACKS_COPY
        band = band_of_worth(worth)

        self.count += count
        self._by_band.add(band, count * bytes_of_worth(worth))

        # A manifest is only the list of a large value's files. The table of those files already
        # counts that value as valuable, so it must not be counted here a second time.
        if is_valuable(band) and not is_manifest_row:
            self.valuable.add(slot, worth, count)
            compute_time_s = _compute_time_s_of(worth)
            if compute_time_s >= VERY_COSTLY_S:
                self._by_band.very_costly[band] += count

        if may_lack_replica:
            self.lacking.add(slot, worth, count)

    # --- copies -----------------------------------------------------------------------------------

    def note_copies(self, id: int, is_lacking: bool) -> None:
        """Record whether another holder may lack this row, if the row is valuable."""
        rows, position = self._search(id)
        if position < 0:
            return
        if is_lacking:
            self._mark_lacking(id >> ROW_BITS, rows, position)
        elif rows[position] & _LACKS_COPY:
            rows[position] ^= _LACKS_COPY
            self.lacking.add(id >> ROW_BITS, rows[position] & MAX_WORTH, -1)

    def mark_slot_lacking(self, slot: int) -> None:
        """Mark a slot's valuable rows as possibly missing on another holder."""
        rows = self._slots.get(slot, _NO_ROWS)
        for position in range(len(rows)):
            self._mark_lacking(slot, rows, position)

    def _mark_lacking(self, slot: int, rows: array[int], position: int) -> None:
        """Mark a row as possibly missing on another holder, if it is valuable."""
        is_already_marked = rows[position] & _LACKS_COPY
        worth = rows[position] & MAX_WORTH
        if not is_already_marked and is_valuable(band_of_worth(worth)):
            rows[position] |= _LACKS_COPY
            self.lacking.add(slot, worth, 1)

    def lacking_in(self, slot: int) -> tuple[list[tuple[int, int]], int]:
        """Return the slot's rows of which another node may be missing its copy.

        Returns:
            Each such row's id and band (how valuable it is); and the number of rows examined, by
            which the caller paces its work.
        """
        if not self.lacking.has_any(slot):
            return [], 0

        rows = self._slots[slot]
        # Hot path: this scans every row, so the bits are unpacked inline. A row's id is its slot
        # followed by its number. A packed row is its number followed by flags and its worth.
        slot_bits = slot << ROW_BITS
        lacking_rows = [
            (slot_bits | packed_row >> WORTH_BITS, band_of_worth(packed_row & MAX_WORTH))
            for packed_row in rows
            if packed_row & _LACKS_COPY
        ]
        return lacking_rows, len(rows)


def version_column_of(column: bytes, versions_by_id: Mapping[int, int], slot: int) -> bytes:
    """Serialize the versions of the rows in a slot's ``column``, with 0 for the unknown ones."""
    row_ids = (slot << ROW_BITS | row >> WORTH_BITS for row in array("Q", column))
    return array("q", [versions_by_id.get(row_id, 0) for row_id in row_ids]).tobytes()


_NO_ROWS = array("Q")
