"""Keeps the ledger, the SQLite database of a node's persistent entries and of its parts.

Rows are evicted by *rank*, a pair of a *stamp* (0 unless recently written) and a priority.

An entry has a narrow row, from which the next process builds its index, and a block with its key
and value (`common/blocks.py`), which has a checksum. The key also stands in front of the block,
with a checksum of its own, because SQLite reads a row only up to the last column that is asked for.
Each commit is synced before it is answered. The write-ahead log lets one thread read blocks while
another waits for that.

The table ``gaps`` lists the slots in which the node may have missed writes. Their older rows are
hidden, unless they have been confirmed since. A row's key hash is in the column ``word``.

A full ledger evicts its rows in ascending order of their rank, (stamp, priority); see
`operations/ranking.py`. Only recently written rows have a stamp above 0, so they go last. A *tag
token* is the entry that holds the current version of a tag. Tokens have priorities from
TOKEN_PRIORITY upwards, in the order of their use.
"""

from __future__ import annotations

import errno
import os
import sqlite3
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import chain, count
from math import inf
from struct import Struct
from typing import NamedTuple

from tiercluster.common.files import sync_directory, write_all
from tiercluster.errors import SerializationError
from tiercluster.node.common.blocks import KEY_OFFSET, Packer, Record, preamble_for
from tiercluster.node.store.ledger.batches import (
    ROW_BITS,
    ROW_MASK,
    WORTH_BITS,
    Commit,
    Committed,
    FoundLedger,
    Put,
    Removed,
    SlotRows,
    in_pages,
)
from tiercluster.operations.part_files import DamagedFile, PartFile
from tiercluster.operations.parts import bytes_of, pieces, read_part
from tiercluster.operations.ranking import LAST, TOKEN_PRIORITY, Rank
from tiercluster.platforms.files import drop_cached, sync_file

from .directory import IDENTITY_FILE, LEDGER_FILE, remove_ledger
from .disk import Damaged

# Process ids to remember: this many starts in a row may crash before writing a header.
MAX_PROCESSES = 64
# No write-ahead log holds this many commits, so a counter that is further ahead is itself damaged.
MAX_LOST_COMMITS = 2**30
LOADED_ROWS = 4096  # a load ends after the slot that reaches so many
BULK_ROWS = 64  # in one statement; SQLite before 3.32 takes only 999 values
ROW_BYTES = 80  # an entry's overhead in the database file
LOG_BYTES = 4 * 2**20  # the write-ahead log is reused from this size on,
LOG_SHARE = 64  # or from 1 / LOG_SHARE of the ledger's limit if that is less
SHRINK_BYTES = 8 * 2**20  # the file shrinks by this much in one step,
SHRINK_SHARE = 128  # or by 1 / SHRINK_SHARE of the ledger's limit if that is less
MIN_SHRINK_PAGES = 16
# Up to 1 / SLACK_SHARE of a step may stay free in the file, so most commits need no second sync.
SLACK_SHARE = 8
RESERVE_BYTES = 128 * 1024  # for SQLite's shared memory file, and the first commits in its log

_RESERVE_SUFFIX = "-reserve"
_WORTH_MASK = 0xFFFF  # the bits of a row's worth that the node keeps in memory
_INDEX_TYPECODES = "qqdB"  # of the index's arrays: key hash, check and row number, expiry, size
_PRIMARY_CODE_MASK = 0xFF  # turns an extended result code of SQLite into its primary code
_COUNTER = Struct("<Q")
_SCHEMA = """
BEGIN;
CREATE TABLE state (last_commit, last_row, clock, written, header, processes);
INSERT INTO state VALUES (0, 0, 0.0, 0, x'', '');
CREATE TABLE entries (
    id INTEGER PRIMARY KEY, word, hash, size, expires, version, checked_in,
    worth, stamp, priority, bytes
);
CREATE INDEX by_rank ON entries (stamp, priority);
CREATE INDEX by_expiry ON entries (expires) WHERE expires < 9e999;
CREATE TABLE blocks (number INTEGER PRIMARY KEY, head, key, block);
CREATE TABLE removed (id INTEGER PRIMARY KEY, word, key, is_evicted);
CREATE TABLE gaps (slot INTEGER PRIMARY KEY, began_in);
CREATE TABLE parts (name PRIMARY KEY, part, cost, hits, priority, stamp, lease, is_synced)
    WITHOUT ROWID;
COMMIT;
"""
_EMPTY_PAGES = 10  # the roots of those tables and indexes, the schema, and a pointer map
_SELECT_STATE = "SELECT last_commit, last_row, clock, written, header, processes FROM state"
_IN_SLOT = f"id BETWEEN :slot << {ROW_BITS} AND (:slot << {ROW_BITS}) + {ROW_MASK}"
_IS_UNCONFIRMED = "checked_in < (SELECT began_in FROM gaps WHERE slot = :slot)"
_KEY_OF_ROW = f"(SELECT key FROM blocks WHERE number = id & {ROW_MASK})"
_EMPTY_BLOB = "x''"
# For loading a slot. A hidden row is reported as long expired.
_SLOT_INDEX = f"""
    SELECT word, (hash << {ROW_BITS}) | (id & {ROW_MASK}),
        CASE WHEN {_IS_UNCONFIRMED} THEN -9e999 ELSE expires END, size
    FROM entries WHERE {_IN_SLOT} ORDER BY word, id"""
# Release 0.1.0 stored 0 in place of the version of a value below 8 KiB.
_SLOT_VERSIONS = f"SELECT version FROM entries WHERE {_IN_SLOT} ORDER BY id"
_SLOT_WORTHS = f"""
    SELECT ((id & {ROW_MASK}) << {WORTH_BITS}) | (worth & {_WORTH_MASK})
    FROM entries WHERE {_IN_SLOT} ORDER BY id"""

_IndexRow = tuple[int, int, float, int]  # a result of _SLOT_INDEX
_RowToRemove = tuple[int, int, bytes, Rank]  # id, key hash, key, rank


class _Columns(NamedTuple):
    """An entry as it is stored in the table ``blocks``.

    Attributes:
        head: The entry's metadata with a checksum, which also covers the key.
        block: The whole entry with its value.
    """

    head: bytes
    key: bytes
    block: bytes


class LedgerTables:
    """The SQL operations on the ledger.

    They run on one connection in autocommit mode, and may raise `sqlite3.Error`.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._run = connection.execute
        self._packer = Packer()

        # How much the current commit may still remove.
        self._removable_rows = 0
        self._removable_bytes = 0

    def create(self) -> None:
        self._connection.executescript(_SCHEMA)

    @property
    def last_commit(self) -> int:
        return self._query_int("SELECT max(last_commit) FROM state")

    @property
    def page_bytes(self) -> int:
        return self._query_int("PRAGMA page_size")

    @property
    def free_pages(self) -> int:
        return self._query_int("PRAGMA freelist_count")

    @property
    def size_bytes(self) -> int:
        """The size of the pages in use, beyond those of an empty ledger."""
        pages = self._query_int("PRAGMA page_count") - self.free_pages
        return max(0, pages - _EMPTY_PAGES) * self.page_bytes

    def _query_int(self, query: str) -> int:
        """Run a query that selects one number, and return it. NULL counts as 0."""
        first_row = self._run(query).fetchall()[0]
        return int(first_row[0] or 0)

    def open(self, process: str, is_complete: Callable[[bytes], bool]) -> FoundLedger:
        """Open the database at a node's start, and return what earlier processes have left in it.

        This process is added to the list of those that have used the database. If a crash left the
        file of a large value incomplete, the record of that file (a "part") is deleted.

        Args:
            process: The unique id of the node's process.
            is_complete: Tells whether a part's file is intact. It is called for each unsynced file.
        """
        with self._connection:
            self._run("BEGIN")
            (state,) = self._run(_SELECT_STATE)
            last_commit, last_row, base_priority, written_bytes, header, earlier_processes = state

            # If there are too many processes, drop the oldest, except for the very first: the tier
            # map names that one until a later process has joined the cluster.
            processes = list(dict.fromkeys([*earlier_processes.split(), process]))
            excess_count = len(processes) - MAX_PROCESSES
            if excess_count > 0:
                del processes[1 : 1 + excess_count]
            self._run("UPDATE state SET processes = ?", (" ".join(processes),))

            # Check the parts that were not synced yet, and delete the records of damaged ones.
            unsynced = self._run("SELECT name, part FROM parts WHERE NOT is_synced").fetchall()
            incomplete = [(name,) for name, part in unsynced if not is_complete(part)]
            self._connection.executemany("DELETE FROM parts WHERE name = ?", incomplete)
            self._run("UPDATE parts SET is_synced = 1 WHERE NOT is_synced")

        part_rows = self._run("SELECT part, cost, hits, priority, stamp, lease FROM parts")
        part_pages = in_pages(part_rows)  # compressed, because there may be very many
        return FoundLedger(
            commit=last_commit,
            last_row=last_row,
            size_bytes=self.size_bytes,
            header=header,
            processes=processes,
            parts=part_pages,
            ranking=(base_priority, written_bytes),
            lowest=self._lowest_rank,
        )

    @property
    def _lowest_rank(self) -> Rank:
        """The rank of the row that would be evicted next; LAST if the ledger is empty."""
        query = "SELECT stamp, priority FROM entries ORDER BY stamp, priority LIMIT 1"
        rows = self._run(query).fetchall()
        if not rows:
            return LAST
        stamp, priority = rows[0]
        return Rank(stamp, priority)

    @property
    def _newest_tag_priority(self) -> float:
        """The eviction priority of the tag token that was used last."""
        query = "SELECT max(priority) FROM entries WHERE stamp = 0"
        return max(self._query_int(query), TOKEN_PRIORITY)

    # --- reading ----------------------------------------------------------------------------------

    def block(self, id: int, metadata_only: bool = False) -> bytes | None:
        """Return the encoded key and value of the entry with this id, or None if it is absent.

        With ``metadata_only``, the value is left out, which avoids reading a large column.
        """
        columns = "head, key" if metadata_only else "block"
        query = f"SELECT {columns} FROM blocks WHERE number = ?"
        row_number = id & ROW_MASK  # The id's higher bits are the slot.
        rows = self._run(query, (row_number,)).fetchall()

        # The patterns check the types too, because a damaged database may return anything.
        match rows:
            case [(bytes(block),)]:
                return block
            case [(bytes(metadata), bytes(key))]:
                # The metadata is stored without the key, so put the key back in its place.
                return metadata[:KEY_OFFSET] + key + metadata[KEY_OFFSET:]
        return None

    def load(self, slots: Iterable[int]) -> list[SlotRows]:
        """Read the index records of these slots in order, until about LOADED_ROWS are read.

        At least the first slot is read. The caller must ask again for the remaining slots.
        """
        loaded_slots = []
        total_rows = 0
        for slot in slots:
            slot_rows, row_count = self._load_slot(slot)
            loaded_slots.append(slot_rows)
            total_rows += row_count
            if total_rows >= LOADED_ROWS:
                break
        return loaded_slots

    def _load_slot(self, slot: int) -> tuple[SlotRows, int]:
        """Read one slot's share of the in-memory index, which a starting node has to rebuild.

        Returns:
            The slot's rows as packed arrays, without keys or values; and the number of its keys.
        """
        parameters = {"slot": slot}
        all_rows = self._run(_SLOT_INDEX, parameters).fetchall()
        current_rows, replaced_ids = _drop_replaced_rows(slot, all_rows)  # one row for each key

        versions = b""
        worths = b""
        if current_rows:
            versions = self._query_packed_ints(_SLOT_VERSIONS, parameters)
            # A row's "worth" is its computing cost and its number of hits, in one integer.
            worths = self._query_packed_ints(_SLOT_WORTHS, parameters)

        slot_rows = SlotRows(
            slot=slot,
            columns=_pack_columns(current_rows),
            versions=versions,
            replaced=replaced_ids,
            worths=worths,
        )
        return slot_rows, len(current_rows)

    def _query_packed_ints(self, query: str, parameters: dict[str, int]) -> bytes:
        """Run a query that selects one column of integers, and return them as an array's bytes."""
        rows = self._run(query, parameters)
        return array("q", chain.from_iterable(rows)).tobytes()

    # --- writing ----------------------------------------------------------------------------------

    def commit(self, commit: Commit) -> Committed:
        """Apply a batch of changes in one transaction, and return which rows it has removed.

        Old rows are removed before the new ones are added, so that a database on a full disk can
        reuse their space.
        """
        blocks = [self._encode_columns(put) for put in commit.puts]
        new_bytes = sum(_stored_bytes(block) for block in blocks)

        # Limit what the commit may remove, so that it stays quick. Making room for its new rows is
        # always allowed.
        max_removed_rows, max_removed_bytes = commit.removals
        self._removable_rows = min(max_removed_rows, commit.max_rows) + len(commit.puts)
        self._removable_bytes = max_removed_bytes + new_bytes

        with self._connection:
            self._run("BEGIN")
            # A retry keeps the list of removed rows, because the node has not received it yet.
            if not commit.is_retry:
                self._run("DELETE FROM removed WHERE true")  # writes nothing if it is empty

            # The entries that store the versions of tags are evicted in the order of their use.
            newest_tag_priority = self._newest_tag_priority
            puts = _with_tag_priorities(commit.puts, newest_tag_priority)

            # Record the slots in which the node may have missed writes. Their rows stay hidden
            # until a later commit confirms them, by updating their `checked_in`.
            self._insert("gaps", [(slot, commit.number) for slot in commit.gaps])

            # Update the existing rows.
            self._apply_deletes_and_expiries(commit)
            self._update_eviction_order(commit, newest_tag_priority)

            # Make room. 9e999 is SQLite's infinity, the expiry of a row that never expires.
            self._remove_rows(
                "WHERE expires < 9e999 AND expires <= :before", before=commit.expired_before
            )
            self._remove_unconfirmed_rows(commit)
            base_priority = self._evict(commit, puts, max_bytes=commit.max_bytes - new_bytes)

            # Add the new rows.
            self._insert_entries(puts, blocks, commit)
            self._record_parts(commit)

            # Store the counters, and any new header, from which the next process will continue.
            highest_row_number = max([put.id & ROW_MASK for put in puts], default=0)
            self._run(
                "UPDATE state SET last_commit = ?, last_row = max(last_row, ?)",
                (commit.number, highest_row_number),
            )
            _, written, _ = commit.ranking
            self._run("UPDATE state SET clock = ?, written = ?", (base_priority, written))
            if commit.header:
                self._run(
                    "UPDATE state SET header = ?, processes = ?", (commit.header, commit.process)
                )

        # Tell the node which rows were removed, and the new state.
        ((earliest_expiry,),) = self._run("SELECT min(expires) FROM entries WHERE expires < 9e999")
        return Committed(
            evicted=self._fetch_removed(is_evicted=True),
            swept=self._fetch_removed(is_evicted=False),
            gaps=[slot for (slot,) in self._run("SELECT slot FROM gaps")],
            earliest=inf if earliest_expiry is None else earliest_expiry,
            size_bytes=self.size_bytes,
            lowest=self._lowest_rank,
            clock=base_priority,
        )

    def delete_ahead(self, ids: Sequence[int], commit: Commit) -> None:
        """Carry out some of a commit's deletes before it, in a transaction of their own.

        A row whose key the commit writes again is not deleted yet. Otherwise a crash in between
        would leave the key without any value.
        """
        rewritten_key_hashes = {put.key_hash for put in commit.puts}
        id_list = ", ".join(f"{id:d}" for id in ids)
        with self._connection:
            self._run("BEGIN")
            rows = self._run(f"SELECT id, word FROM entries WHERE id IN ({id_list})").fetchall()
            self._delete([id for id, key_hash in rows if key_hash not in rewritten_key_hashes])

    def _encode_columns(self, put: Put) -> _Columns:
        """Encode a new entry for the table ``blocks``."""
        record = Record(put.key, put.version, put.flags, put.value)
        preamble = preamble_for(record)
        preamble_without_key = preamble[:KEY_OFFSET] + preamble[KEY_OFFSET + len(record.key) :]
        return _Columns(preamble_without_key, record.key, self._packer.pack([record]))

    def _fetch_removed(self, *, is_evicted: bool) -> Removed:
        """Return the rows that were removed since the node last received the result of a commit.

        With ``is_evicted`` these are the rows evicted for space, otherwise the expired or outdated
        rows.
        """
        # Leave out the rows that have been stored again since. Otherwise:
        # 1. A commit stores x, but takes too long. The next one evicts x, and stores it again.
        # 2. The shard hears of the eviction, and drops x from its index.
        # 3. A delete of x then leaves the row on the disk, for the next process to find.
        query = """
            SELECT id, word, key FROM removed
            WHERE is_evicted = ? AND NOT EXISTS (SELECT 1 FROM entries WHERE id = removed.id)"""
        return self._run(query, (is_evicted,)).fetchall()

    def _apply_deletes_and_expiries(self, commit: Commit) -> None:
        """Delete the rows that the commit deletes, and store the new expiry times of others."""
        deleted_ids = []
        new_expiries = []
        for id, expires in commit.expiries.items():
            if expires is None:  # None stands for a delete.
                deleted_ids.append(id)
            else:
                new_expiries.append((expires, commit.number, id))

        self._delete(deleted_ids)

        # `checked_in` is the number of the last commit in which the row was known to be current.
        self._connection.executemany(
            "UPDATE entries SET expires = ?, checked_in = ? WHERE id = ?", new_expiries
        )

    def _update_eviction_order(self, commit: Commit, newest_tag_priority: float) -> None:
        """Move the rows that were read up in the eviction order, and rows that have aged down."""
        # Store the new usage statistics and eviction priority of each row that was read.
        updates = []
        for id, (worth, priority) in commit.read.items():
            is_tag = priority == TOKEN_PRIORITY  # It then ranks like the most recently used tag.
            new_priority = newest_tag_priority if is_tag else priority
            updates.append((worth, new_priority, id))
        self._connection.executemany(
            "UPDATE entries SET worth = ?, priority = ? WHERE id = ?", updates
        )

        # Give the lowest eviction priority to the tag tokens that have long been unused.
        highest_unused_priority = newest_tag_priority - commit.kept_tokens - 1
        self._run(
            "UPDATE entries SET priority = 0 WHERE stamp = 0 AND priority BETWEEN ? AND ?",
            (TOKEN_PRIORITY, highest_unused_priority),
        )

        # Clear the stamps of rows that are no longer recent. A stamp protects from eviction.
        clear_old_stamps = """
            UPDATE entries SET stamp = 0 WHERE id IN (
                SELECT id FROM entries WHERE stamp > 0 AND stamp < ? ORDER BY stamp LIMIT ?
            )"""
        # One large value can make very many rows old, so this has the same limit as evictions.
        self._run(clear_old_stamps, (commit.oldest_newcomer, self._removable_rows))

    def _insert_entries(self, puts: list[Put], blocks: list[_Columns], commit: Commit) -> None:
        """Insert each new entry into two tables: its metadata, and its key and value.

        The table ``entries`` has only the metadata, so that a restart can read it quickly.
        """
        oldest_protected_stamp = commit.oldest_newcomer
        entry_rows = []
        block_rows = []
        for put, block in zip(puts, blocks, strict=True):
            # Rows with a stamp above 0 are evicted last. Only a recent write deserves that
            # protection, so any other is stored with stamp 0.
            is_recent_write = put.stamp >= oldest_protected_stamp
            stamp = put.stamp if is_recent_write else 0
            entry_rows.append(
                (
                    put.id,
                    put.key_hash,
                    put.check,
                    put.size,
                    put.expires,
                    put.version,
                    commit.number,
                    put.worth,
                    stamp,
                    put.priority,
                    _stored_bytes(block),
                )
            )
            row_number = put.id & ROW_MASK  # The id's higher bits are the slot.
            block_rows.append((row_number, block.head, block.key, block.block))

        self._insert("entries", entry_rows)
        self._insert("blocks", block_rows)

    def _record_parts(self, commit: Commit) -> None:
        """Add, update or delete the records of the parts that a commit names."""
        for name, change in commit.parts.items():
            if change is None:
                self._run("DELETE FROM parts WHERE name = ?", (name,))
            else:
                part_row, is_synced = change
                values = (name, *part_row, is_synced)
                self._run("INSERT OR REPLACE INTO parts VALUES (?, ?, ?, ?, ?, ?, ?, ?)", values)

    def _remove_unconfirmed_rows(self, commit: Commit) -> None:
        """Remove the rows that may be outdated, because the node has missed writes to their slot.

        The table ``gaps`` lists those slots. Rows that have since been confirmed as current stay.
        One commit may remove only so much, so the work may take several commits.
        """
        protected_slots = set(commit.protected_slots)
        slots_with_gaps = [slot for (slot,) in self._run("SELECT slot FROM gaps")]

        with self._removing_at_most(commit.max_swept_bytes):
            for slot in slots_with_gaps:
                if not self._may_remove:
                    break
                if slot in protected_slots:
                    continue

                self._remove_rows(f"WHERE {_IN_SLOT} AND {_IS_UNCONFIRMED}", slot=slot)
                if self._may_remove:  # The limit was not reached, so the slot is finished.
                    self._run("DELETE FROM gaps WHERE slot = ?", (slot,))

    @contextmanager
    def _removing_at_most(self, max_bytes: int | None) -> Iterator[None]:
        """Let the block use only ``max_bytes`` of what the commit may remove; None for all."""
        reserved_bytes = 0
        if max_bytes is not None:
            reserved_bytes = max(self._removable_bytes - max_bytes, 0)

        self._removable_bytes -= reserved_bytes
        yield
        self._removable_bytes += reserved_bytes

    def _evict(self, commit: Commit, puts: list[Put], max_bytes: int) -> float:
        """Evict rows until the database fits in ``max_bytes``, and return the new base priority.

        An entry's priority is the base priority at its last use, plus a bonus for being expensive.
        Evictions raise the base, so entries that are never read again fall behind newer ones.
        """
        if commit.rows_to_evict_first:
            id_list = ", ".join(f"{id:d}" for id in commit.rows_to_evict_first)
            self._remove_rows(f"WHERE id IN ({id_list})", evict_bytes=self._removable_bytes)

        # Evict the least valuable rows, but none that ranks above `up_to`. That is the rank of the
        # least valuable large value, whose files are on the same disk, and should go first.
        up_to = Rank(*commit.evicts_below)
        # A rank is the pair (stamp, priority). The stamp is 0 except for recent writes, which go
        # last.
        lowest_first = "WHERE (stamp, priority) <= (:stamp, :priority) ORDER BY stamp, priority"
        evicted_ranks: list[Rank] = []
        while True:
            excess_bytes = self.size_bytes - max(0, max_bytes)
            if excess_bytes <= 0:
                break

            ranks = self._remove_rows(
                lowest_first, evict_bytes=excess_bytes, stamp=up_to.stamp, priority=up_to.priority
            )
            if not ranks:  # No row ranks low enough, or this commit has removed as much as it may.
                break
            evicted_ranks += ranks

        return _next_base_priority(commit, puts, evicted_ranks)

    @property
    def _may_remove(self) -> bool:
        """Whether the current commit's limits allow the removal of another row."""
        return self._removable_rows > 0 and self._removable_bytes > 0

    def _remove_rows(
        self, clause: str, evict_bytes: int | None = None, **parameters: float
    ) -> list[Rank]:
        """Remove the rows that an SQL clause selects, and return their ranks in the eviction order.

        A commit may remove only so many rows and bytes, so some selected rows may stay. The removed
        rows are listed in the table ``removed``, to be reported to the node.

        Args:
            clause: A WHERE clause on the table ``entries``.
            evict_bytes: For an eviction, how many bytes to free. None to remove all selected rows.
            parameters: The values for the clause's placeholders.
        """
        is_eviction = evict_bytes is not None
        key_column = _KEY_OF_ROW if is_eviction else _EMPTY_BLOB  # Only evictions report keys.
        columns = f"id, word AS key_hash, {key_column}, bytes, stamp, priority"
        query = f"SELECT {columns} FROM entries {clause}"

        bytes_to_free = inf if evict_bytes is None else evict_bytes
        with closing(self._run(query, parameters)) as cursor:
            rows = self._take_removable(cursor, bytes_to_free)

        self._delete([id for id, _, _, _ in rows])
        self._insert("removed", [(id, key_hash, key, is_eviction) for id, key_hash, key, _ in rows])
        return [rank for _, _, _, rank in rows]

    def _take_removable(self, cursor: sqlite3.Cursor, bytes_to_free: float) -> list[_RowToRemove]:
        """Fetch rows until they add up to ``bytes_to_free``, or the commit may remove no more."""
        rows = []
        while bytes_to_free > 0 and self._may_remove:
            columns = cursor.fetchone()
            if columns is None:
                break
            id, key_hash, key, size_bytes, stamp, priority = columns
            if type(key) is not bytes:  # The row's key is missing or damaged.
                key = b""
            rows.append((id, key_hash, key, Rank(stamp, priority)))

            bytes_to_free -= size_bytes
            self._removable_bytes -= size_bytes
            self._removable_rows -= 1
        return rows

    def _delete(self, ids: Sequence[int]) -> None:
        self._execute_in_bulk("DELETE FROM entries WHERE id IN ({})", [(id,) for id in ids])
        self._execute_in_bulk(
            "DELETE FROM blocks WHERE number IN ({})", [(id & ROW_MASK,) for id in ids]
        )

    def _insert(self, table: str, rows: Sequence[tuple[object, ...]]) -> None:
        self._execute_in_bulk(f"INSERT OR REPLACE INTO {table} VALUES {{}}", rows)

    def _execute_in_bulk(self, statement: str, rows: Sequence[tuple[object, ...]]) -> None:
        """Run an SQL statement for many rows, with BULK_ROWS rows in each call to SQLite.

        The statement's ``{}`` becomes a list of placeholders, such as ``(?, ?), (?, ?)``. This is
        faster than `executemany`, which gives up the GIL for each row and must wait to get it back.
        """
        if not rows:
            return
        question_marks = ", ".join("?" * len(rows[0]))
        row_placeholder = f"({question_marks})"

        full_batches_end = len(rows) - len(rows) % BULK_ROWS
        for start in range(0, full_batches_end, BULK_ROWS):
            placeholders = ", ".join([row_placeholder] * BULK_ROWS)
            values = list(chain.from_iterable(rows[start : start + BULK_ROWS]))
            self._run(statement.format(placeholders), values)

        # The rest go one by one, since each batch size would be another statement to prepare.
        for row in rows[full_batches_end:]:
            self._run(statement.format(row_placeholder), row)


class LedgerFile:
    """The files of the ledger.

    One thread writes. A second thread may call `block` and `check`.

    A file beside the database has the number of the last commit. It is written after the commit,
    so it can be behind but never ahead. SQLite takes a damaged or missing write-ahead log for a
    short one, and would silently undo acknowledged deletes.

    All methods raise OSError, or `Damaged`.
    """

    def __init__(self, directory: str, *, is_new: bool = False) -> None:
        """Open the ledger's database in ``directory``. With ``is_new``, start an empty one."""
        self._directory = directory
        self._path = os.path.join(directory, LEDGER_FILE)
        if is_new:
            remove_ledger(directory)
            os.close(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))

        # The last close left a dummy file to reserve disk space for this moment. Free that space.
        with suppress(FileNotFoundError):
            os.unlink(self._path + _RESERVE_SUFFIX)

        with ExitStack() as stack:  # If a step fails, this closes what is open so far.
            # A separate file has the number of the last commit, which reveals lost commits.
            self._counter_fd = os.open(f"{self._path}-commit", os.O_RDWR | os.O_CREAT, 0o600)
            stack.callback(os.close, self._counter_fd)
            with self._translate_errors():
                self._connect(stack, is_new)

            # All went well, so keep everything open until `self.close()` is called.
            self.close = stack.pop_all().close

    @staticmethod
    def reserve_room(directory: str) -> None:
        """Keep room for reopening a closed ledger, in case other programs fill its disk meanwhile.

        SQLite deletes its auxiliary files when it closes, and cannot even read without them.
        """
        with suppress(OSError):
            fd = os.open(
                os.path.join(directory, LEDGER_FILE + _RESERVE_SUFFIX),
                os.O_WRONLY | os.O_CREAT,
                0o600,
            )
            try:
                write_all(fd, os.urandom(RESERVE_BYTES), 0)  # A file system may compress zeros.
            finally:
                os.close(fd)

    def _connect(self, stack: ExitStack, is_new: bool) -> None:
        """Open one connection for writing and one for reading, and check that no commit is lost."""
        self._write_connection = stack.enter_context(closing(self._open_connection()))
        self._tables = LedgerTables(self._write_connection)
        if is_new:
            self._write_connection.executescript(
                "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL"
            )
            self._tables.create()
            sync_directory(self._directory)

        read_connection = stack.enter_context(closing(self._open_connection()))
        self._read_tables = LedgerTables(read_connection)

        # Check that the database has every commit that the counter file has recorded.
        self.last_commit = self._read_tables.last_commit
        acknowledged_commit = int.from_bytes(os.pread(self._counter_fd, _COUNTER.size, 0), "little")
        lost_commits = acknowledged_commit - self.last_commit
        # An implausibly large difference means that the file is damaged, not the database.
        is_counter_damaged = self.last_commit > 0 and lost_commits > MAX_LOST_COMMITS
        if lost_commits > 0 and not is_counter_damaged:
            raise Damaged("the database of persistent entries lacks its last commits")

        # After a failed sync, the page cache may show commits that are not on the disk. A
        # checkpoint writes them again.
        self._write_connection.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
        self._inodes = self._read_inodes()  # to notice later if a file is deleted or replaced

    def _open_connection(self) -> sqlite3.Connection:
        """Connect to the database in autocommit mode, with every commit synced to the disk."""
        connection = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)
        try:
            connection.executescript(
                "PRAGMA synchronous = FULL; PRAGMA fullfsync = ON; PRAGMA secure_delete = OFF;"
                "PRAGMA temp_store = MEMORY; PRAGMA cell_size_check = ON"
            )
        except sqlite3.Error:
            connection.close()
            raise
        return connection

    def _read_inodes(self) -> set[tuple[int, int]]:
        """Return the device and inode numbers of the ledger's files, to detect a replacement."""
        inodes = set()
        for suffix in "", "-wal", "-shm", "-commit":
            with suppress(FileNotFoundError):  # no other error says that the file has gone
                status = os.stat(self._path + suffix)
                inodes.add((status.st_dev, status.st_ino))
        return inodes

    def open(self, process: str) -> FoundLedger:
        with self._translate_errors():
            summary = self._tables.open(process, self._is_part_intact)
        sync_directory(self._directory)
        return summary

    def _is_part_intact(self, encoded_part: bytes) -> bool:
        """Return whether a file of a large value is complete and undamaged, and sync it if so.

        A crash may have interrupted the writing of the file, so all of its checksums are verified.
        """
        part = read_part(encoded_part)
        buffer = memoryview(bytearray(bytes_of(piece_count=1)))
        try:
            with open(os.path.join(self._directory, part.name), "rb", 0) as file:
                for start in pieces(0, part.size_bytes):  # Each piece has its own checksum.
                    piece = buffer[: part.size_bytes - start]
                    PartFile(part, file.fileno()).read(start, piece)  # raises on a bad checksum
                sync_file(file.fileno())
        except DamagedFile, FileNotFoundError:
            return False
        except OSError as error:
            # Keep the file after an I/O error, or one bad sector would fail every start. If the
            # error is permanent, the first read removes the file.
            if error.errno != errno.EIO:
                raise
        return True

    def block(self, id: int, metadata_only: bool = False) -> bytes | None:
        with self._translate_errors():
            return self._read_tables.block(id, metadata_only)

    def load(self, slots: Iterable[int]) -> list[SlotRows]:
        with self._translate_errors():
            return self._tables.load(slots)

    def commit(self, commit: Commit) -> Committed:
        """Apply a commit durably, while keeping SQLite's write-ahead log and its file small."""
        with self._translate_errors():
            # Have SQLite reuse its write-ahead log once that has reached this size.
            max_log_bytes = min(LOG_BYTES, commit.max_bytes // LOG_SHARE)
            log_pages = max_log_bytes // self._tables.page_bytes + 1
            self._write_connection.executescript(
                f"PRAGMA wal_autocheckpoint = {log_pages};"
                f"PRAGMA journal_size_limit = {2 * max_log_bytes}"
            )

            # Carry out the deletes beyond the first `max_rows` in earlier transactions. One large
            # transaction would need too much room in the write-ahead log.
            deleted_ids = [id for id, expires in commit.expiries.items() if expires is None]
            batch_size = commit.max_rows
            for start in range(batch_size, len(deleted_ids), batch_size):
                self._restart_log_if_too_large(max_log_bytes)
                self._tables.delete_ahead(deleted_ids[start : start + batch_size], commit)

            self._restart_log_if_too_large(max_log_bytes)
            committed = self._tables.commit(commit)

            # Give the free pages back to the file system, each step in a transaction of its own.
            # SQLite moves the file's last pages into the free ones, through its log. If that were
            # part of the commit's own transaction:
            # 1. The file system is nearly full, and a user clears half of the cache.
            # 2. The commit needs as much room in the log as it frees, and fails.
            # 3. So does each later commit, as it repeats the deletes. The disk stays out for good.
            step_bytes = min(SHRINK_BYTES, commit.max_bytes // SHRINK_SHARE)
            step_pages = max(step_bytes // self._tables.page_bytes, MIN_SHRINK_PAGES)
            tolerated_free_pages = step_pages // SLACK_SHARE
            for _ in range(tolerated_free_pages, self._tables.free_pages, step_pages):
                self._restart_log_if_too_large(max_log_bytes)
                self._write_connection.executescript(f"PRAGMA incremental_vacuum({step_pages})")
            if commit.shrinks:  # The node wants every free byte back, including the log's.
                self._write_connection.executescript("PRAGMA incremental_vacuum")
                self._write_connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

        # Also record the commit's number in a separate file, so that a lost commit is noticed.
        self.last_commit = commit.number
        self.check()  # raises if the database's files were deleted meanwhile
        write_all(self._counter_fd, _COUNTER.pack(commit.number), 0)
        return committed

    def check(self) -> None:
        """Raise `Damaged` if a database file was deleted or replaced since it was opened."""
        if self._read_inodes() != self._inodes:
            # Raises if the whole disk is away.
            os.stat(os.path.join(self._directory, IDENTITY_FILE))
            raise Damaged("a file of the database of persistent entries was removed or replaced")

    def _restart_log_if_too_large(self, log_bytes: int) -> None:
        """Checkpoint and restart the write-ahead log if it has grown beyond its limit.

        SQLite itself does so only after a successful transaction, and only if nothing is being read
        at that moment.
        """
        with suppress(FileNotFoundError):  # `commit` finds that out
            if os.stat(f"{self._path}-wal").st_size > 2 * log_bytes:
                self._write_connection.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Turn SQLite's errors into OSError for a failing disk, or `Damaged` for corrupt data.

        SQLite has no checksums, so corrupt data may also show up as a TypeError or the like.
        """
        try:
            yield
        except (sqlite3.Error, TypeError, ValueError, OverflowError, SerializationError) as error:
            sqlite_code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_OK)
            general_code = sqlite_code & _PRIMARY_CODE_MASK  # SQLITE_IOERR for SQLITE_IOERR_READ
            for code in (sqlite_code, general_code):
                if code in _ERRNOS:
                    raise OSError(_ERRNOS[code], f"{LEDGER_FILE}: {error}") from error

            # SQLite also reports a failed read as corruption. To tell the two apart, read another
            # file from the same disk. That raises OSError if the whole disk has failed.
            drop_cached(self._counter_fd)
            os.pread(self._counter_fd, _COUNTER.size, 0)
            raise Damaged(f"{LEDGER_FILE}: {error}") from error


_ERRNOS = {
    sqlite3.SQLITE_FULL: errno.ENOSPC,
    sqlite3.SQLITE_IOERR_SHMSIZE: errno.ENOSPC,
    sqlite3.SQLITE_READONLY: errno.EROFS,
    sqlite3.SQLITE_PERM: errno.EACCES,
    sqlite3.SQLITE_IOERR: errno.EIO,
    sqlite3.SQLITE_CANTOPEN: errno.EIO,
    sqlite3.SQLITE_BUSY: errno.EBUSY,
    sqlite3.SQLITE_PROTOCOL: errno.EBUSY,
}


def _drop_replaced_rows(slot: int, rows: list[_IndexRow]) -> tuple[list[_IndexRow], list[int]]:
    """Keep only the newest row of each key; return those rows, and the ids of the older rows.

    A key can have two rows, and a later change of the key would remove only one of them:

    1. A namespace is cleared. Its rows leave the index at once, and the disk gradually.
    2. One of its keys is stored again, and the process ends before the old row is gone.
    """
    # Hot path: this runs for every row at startup, so it indexes the rows instead of unpacking
    # them. A key is identified by its hash (column 0) and by further hash bits, which are above
    # the row number in column 1. The rows are sorted by age, so the newest one wins.
    newest_by_key = {(row[0], row[1] >> ROW_BITS): row for row in rows}
    newest_rows = list(newest_by_key.values())
    if len(newest_rows) == len(rows):
        return newest_rows, []

    replaced_ids = []
    for _, check_and_number, _, _ in set(rows).difference(newest_rows):
        row_number = check_and_number & ROW_MASK
        replaced_ids.append((slot << ROW_BITS) | row_number)
    return newest_rows, replaced_ids


def _pack_columns(rows: list[_IndexRow]) -> list[bytes]:
    """Transpose rows of the index into the bytes of one array for each column."""
    columns = zip(*rows, strict=False)
    return [
        array(typecode, column).tobytes()
        # `strict` is off because an empty slot has no columns at all.
        for typecode, column in zip(_INDEX_TYPECODES, columns, strict=False)
    ]


def _next_base_priority(commit: Commit, puts: list[Put], evicted_ranks: list[Rank]) -> float:
    """Return the base priority after an eviction: the highest priority of the evicted rows.

    The base never falls. Nor does it rise above the priority of the newest writes, or a new cheap
    value would rank as high as the expensive ones.
    """
    base_priority, _written_bytes, previous_write_priority = commit.ranking
    # Tags are left out, because they have special priorities from TOKEN_PRIORITY upwards.
    write_priorities = [put.priority for put in puts if put.priority < TOKEN_PRIORITY]
    newest_write_priority = max(write_priorities, default=previous_write_priority)
    highest_evicted = max((rank.priority for rank in evicted_ranks), default=-inf)
    return max(base_priority, min(highest_evicted, newest_write_priority))


def _with_tag_priorities(puts: Sequence[Put], newest_tag_priority: float) -> list[Put]:
    """Return the new rows, with consecutive eviction priorities for those that are tag tokens.

    Tokens are not marked as recent writes, so that the eviction index lists all of them in the
    order of their use.
    """
    priorities = count(newest_tag_priority + 1)
    numbered_puts = []
    for put in puts:
        if put.priority == TOKEN_PRIORITY:
            numbered_puts.append(put._replace(stamp=0, priority=next(priorities)))
        else:
            numbered_puts.append(put)
    return numbered_puts


def _stored_bytes(columns: _Columns) -> int:
    """Return the bytes that an entry takes in the database file."""
    return len(columns.head) + len(columns.key) + len(columns.block) + ROW_BYTES
