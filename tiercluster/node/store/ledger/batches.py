"""Defines the messages with which a shard writes and loads its ledger.

A batch may have thousands of rows, so it is one string of CBOR inside its message. A row's *id* is
``slot << ROW_BITS | number``, and no number is used twice. Times are on the ledger's own clock,
which the header relates to the wall clock.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import NamedTuple

import cbor2

from .pace import BYTES_PER_ROW, MAX_ROWS

ROW_BITS = 40
ROW_MASK = (1 << ROW_BITS) - 1
MANIFEST_BIT = 8  # of a row's number, above the bits for its size (`ledger_table.py`)
WORTH_BITS = 17  # below a row's number, in `worths.py`
PAGE_PARTS = 1024

Removed = Sequence[tuple[int, int, bytes]]  # the id, the key hash and the key of each row
PartRow = tuple[bytes, float, int, float, int, float]  # see `PartTable.row_of`
PartPages = Sequence[bytes]  # see `in_pages`


def in_pages(rows: Iterator[PartRow]) -> PartPages:
    """Encode and compress the records of parts, a page at a time.

    This saves memory, because a starting node holds several copies of all records.
    """
    pages = []
    for first_row in rows:
        page = [first_row, *islice(rows, PAGE_PARTS - 1)]
        pages.append(zlib.compress(cbor2.dumps(page), zlib.Z_BEST_SPEED))
    return pages


def rows_in(pages: PartPages) -> Iterable[PartRow]:
    """Decode the records that `in_pages` has compressed, one page at a time."""
    return chain.from_iterable(cbor2.loads(zlib.decompress(page)) for page in pages)


class Put(NamedTuple):
    """A row to insert into the ledger.

    Attributes:
        key_hash: The hash by which the index sorts the key (`key_hashes.py`).
        check: Further bits of the key's hash.
        size: The size class (`packed_index.py`).
        worth: See `worths.py`.
        stamp: With ``priority``, the row's eviction rank (`ranking.py`).
    """

    id: int
    key_hash: int
    check: int
    size: int
    expires: float
    worth: int
    stamp: int
    priority: float
    key: bytes
    version: int
    flags: int
    value: bytes


class Commit(NamedTuple):
    """A batch of changes to the ledger, for one transaction.

    It may repeat the changes of an earlier commit whose outcome is unknown.

    Attributes:
        number: Higher than that of any earlier commit.
        is_new: Replace whatever ledger the disk has.
        header: What the next process needs to adopt the rows; empty to keep the last header.
        process: The token of the node's process.
        gaps: The slots in which the node may have missed writes. Their existing rows become hidden.
        expiries: By id, a new expiry, which also unhides the row; None deletes the row.
        parts: By file name, the part and whether its file is synced; None if it has gone.
        read: By id, the new usage statistics (`worths.py`) and eviction priority of each row that
            was read since the last commit.
        protected_slots: Slots whose hidden rows must stay.
        expired_before: Rows that expired by then may be removed.
        max_bytes: Rows are evicted to stay within this size.
        evicts_below: Only rows below this `Rank` are evicted. It is the rank of the next part to
            go.
        oldest_newcomer: Rows with a lower write stamp lose the protection from eviction that recent
            writes have.
        ranking: The ``clock``, ``written`` and ``newest`` of the `Ranking`.
        kept_tokens: An unused tag token may be evicted once this many newer ones have been written.
        max_rows: The most rows to change in each way in one transaction, beyond those added.
        is_retry: The last commit was not answered, so the result must name its removals, too.
        shrinks: Afterwards, give all free pages and the write-ahead log back to the file system.
        max_swept_bytes: The most bytes of hidden rows to remove; None for as many as a commit
            can.
        rows_to_evict_first: The ids of rows to evict whatever their ranks, before any others.
        removals: The most rows and bytes to evict or sweep, beyond those added (`pace.py`).
    """

    number: int
    is_new: bool
    header: bytes
    process: str
    gaps: Sequence[int]
    puts: Sequence[Put]
    expiries: Mapping[int, float | None]
    parts: Mapping[str, tuple[PartRow, bool] | None]
    read: Mapping[int, tuple[int, float]]
    protected_slots: Sequence[int]
    expired_before: float
    max_bytes: int
    evicts_below: Sequence[float]
    oldest_newcomer: int
    ranking: tuple[float, int, float]
    kept_tokens: int
    max_rows: int
    is_retry: bool = False
    shrinks: bool = False
    max_swept_bytes: int | None = None
    rows_to_evict_first: Sequence[int] = ()
    removals: tuple[int, int] = MAX_ROWS, MAX_ROWS * BYTES_PER_ROW

    def encode(self) -> tuple[bytes, tuple[bytes, ...]]:
        """Return the CBOR, and beside it the values of the new rows, so that none is copied."""
        rows_without_values = [put[:-1] for put in self.puts]  # the value is the last field
        data = cbor2.dumps((self._replace(puts=()), rows_without_values))
        return data, tuple(put.value for put in self.puts)

    @classmethod
    def decode(cls, data: bytes, values: Sequence[bytes | memoryview]) -> Commit:
        """Reverse `encode`. Values that are views stay views."""
        fields, rows = cbor2.loads(data)
        puts = [Put._make((*row, value)) for row, value in zip(rows, values, strict=True)]
        return cls(*fields)._replace(puts=puts)


class Committed(NamedTuple):
    """The result of a `Commit`: the rows that it has removed, and the state afterwards.

    One commit removes only a limited number of rows.

    Attributes:
        swept: The rows that were removed as expired or hidden.
        gaps: The slots that may still have hidden rows.
        earliest: The first expiry of any row.
        lowest: The `Rank` of the next row to evict.
        clock: The clock of the `Ranking` after the evictions.
    """

    evicted: Removed
    swept: Removed
    gaps: Sequence[int]
    earliest: float
    size_bytes: int
    lowest: Sequence[float]
    clock: float


class SlotRows(NamedTuple):
    """The index of one slot's persistent entries, as loaded from the disk.

    Attributes:
        columns: The bytes of the arrays of a `packed_index.Leaf`.
        versions: The bytes of an array with a version for each row in ``worths``; 0 if unknown.
        replaced: The ids of the rows that are left out because their keys have newer rows.
        worths: The bytes of the slot's array in `RowWorths`.
    """

    slot: int
    columns: Sequence[bytes]
    versions: bytes
    replaced: Sequence[int]
    worths: bytes


class FoundLedger(NamedTuple):
    """A summary of the ledger that was found on the disk at startup.

    Attributes:
        commit: The number of the last commit.
        last_row: The highest number that a row has had.
        processes: The ids of the process that wrote the header, and of those that have opened the
            ledger since.
        parts: The recorded parts whose files are complete.
        ranking: The ``clock`` and ``written`` of the `Ranking`.
        lowest: The eviction `Rank` of the next row to evict.
    """

    commit: int
    last_row: int
    size_bytes: int
    header: bytes
    processes: Sequence[str]
    parts: PartPages
    ranking: tuple[float, int]
    lowest: Sequence[float]
