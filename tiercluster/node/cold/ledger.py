"""The ledger on disk: an SQLite database with the persistent entries and the list of parts.

An entry has a narrow row, from which the next process builds its index, and a block with its key
and value (`common/blocks.py`), which has a checksum. The key also stands in front of the block,
with a checksum of its own: SQLite reads a row only up to the last column that is asked for. Each
commit is synced before it is answered. The write-ahead log lets one thread read blocks while
another waits for that.

A full ledger evicts its rows in the order of their ranks (`operations/ranking.py`).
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

from tiercluster.common.files import sync_directory, write_all
from tiercluster.errors import SerializationError
from tiercluster.node.common.blocks import KEY_AT, Packer, Record, preamble_for
from tiercluster.node.store.ledger.batches import (
    CHECKED_BYTES,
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

from .directory import LEDGER, NAME, remove_ledger
from .disk import Damaged

# Process ids to remember: this many starts in a row may crash before writing a header.
MAX_PROCESSES = 64
LOADED_ROWS = 4096  # a load ends after the slot that reaches so many
REMOVED_ROWS = 4096  # the most rows that a commit may remove, beyond the number that it adds
REMOVED_BYTES = 32 * 2**20  # the same limit in bytes
BULK_ROWS = 64  # in one statement; SQLite before 3.32 takes only 999 values
ROW_BYTES = 80  # an entry's overhead in the database file
LOG_BYTES = 4 * 2**20  # the write-ahead log is reused from this size on,
LOG_SHARE = 64  # or from 1 / LOG_SHARE of the ledger's limit if that is less
SHRINK_BYTES = 8 * 2**20  # the file shrinks by this much in one step,
SHRINK_SHARE = 128  # or by 1 / SHRINK_SHARE of the ledger's limit if that is less
MIN_SHRINK_PAGES = 16
# Up to 1 / SLACK_SHARE of a step may stay free in the file, so most commits need no second sync.
SLACK_SHARE = 8

_Columns = tuple[bytes, bytes, bytes]  # of the table of blocks: head, key and block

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
_STATE = "SELECT last_commit, last_row, clock, written, header, processes FROM state"
_IN_SLOT = f"id BETWEEN :slot << {ROW_BITS} AND (:slot << {ROW_BITS}) + {ROW_MASK}"
_IS_UNCHECKED = "checked_in < (SELECT began_in FROM gaps WHERE slot = :slot)"


class LedgerTables:
    """The SQL operations on the ledger.

    They run on one connection in autocommit mode, and may raise `sqlite3.Error`.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._run = connection.execute
        self._packer = Packer()
        self._rows_left = self._bytes_left = 0  # how much the current commit may still remove

    def create(self) -> None:
        self._connection.executescript(_SCHEMA)

    @property
    def last_commit(self) -> int:
        return self._number("SELECT max(last_commit) FROM state")

    @property
    def page_bytes(self) -> int:
        return self._number("PRAGMA page_size")

    @property
    def free_pages(self) -> int:
        return self._number("PRAGMA freelist_count")

    @property
    def size_bytes(self) -> int:
        """The size of the pages in use, beyond those of an empty ledger."""
        pages = self._number("PRAGMA page_count") - self.free_pages
        return max(0, pages - _EMPTY_PAGES) * self.page_bytes

    def _number(self, query: str) -> int:
        return int(self._run(query).fetchall()[0][0] or 0)

    def open(self, process: str, is_complete: Callable[[bytes], bool]) -> FoundLedger:
        """Record that this process has opened the database, and return a summary of its content.

        The records of parts that a crash left incomplete are deleted.

        Args:
            process: The unique id of the node's process.
            is_complete: Tells whether a part's file is intact. It is called for each unsynced file.
        """
        with self._connection:
            self._run("BEGIN")
            ((commit, last_row, clock, written, header, earlier),) = self._run(_STATE)
            processes = [*dict.fromkeys([*earlier.split(), process])]
            del processes[1 : 1 - MAX_PROCESSES]  # the map names the first until a later one joins
            self._run("UPDATE state SET processes = ?", (" ".join(processes),))
            unsynced = self._run("SELECT name, part FROM parts WHERE NOT is_synced").fetchall()
            torn = [(name,) for name, part in unsynced if not is_complete(part)]
            self._connection.executemany("DELETE FROM parts WHERE name = ?", torn)
            self._run("UPDATE parts SET is_synced = 1 WHERE NOT is_synced")
        parts = in_pages(self._run("SELECT part, cost, hits, priority, stamp, lease FROM parts"))
        return FoundLedger(
            commit=commit,
            last_row=last_row,
            size_bytes=self.size_bytes,
            header=header,
            processes=processes,
            parts=parts,
            ranking=(clock, written),
            lowest=self._lowest,
        )

    @property
    def _lowest(self) -> Rank:
        query = "SELECT stamp, priority FROM entries ORDER BY stamp, priority LIMIT 1"
        return next(map(Rank._make, self._run(query).fetchall()), LAST)

    @property
    def _newest_token(self) -> float:
        """The eviction priority of the most recently used tag token in the database.

        A tag token is an entry that holds the current version of an invalidation tag.
        """
        query = "SELECT max(priority) FROM entries WHERE stamp = 0"
        return max(self._number(query), TOKEN_PRIORITY)

    # --- reading ----------------------------------------------------------------------------------

    def block(self, id: int, heads: bool = False) -> bytes | None:
        """Return the encoded key and value of the entry with this id, or None if it is absent.

        With ``heads``, only the key and the metadata are read.
        """
        query = f"SELECT {'head, key' if heads else 'block'} FROM blocks WHERE number = ?"
        rows = self._run(query, (id & ROW_MASK,)).fetchall()
        match rows:
            case [(bytes(block),)]:
                return block
            case [(bytes(head), bytes(key))]:
                return head[:KEY_AT] + key + head[KEY_AT:]
        return None

    def load(self, slots: Iterable[int]) -> list[SlotRows]:
        """Read the index records of these slots in order, until about LOADED_ROWS are read.

        At least the first slot is read. The caller must ask again for the slots that are left.
        """
        query = f"""
            SELECT word, (hash << {ROW_BITS}) | (id & {ROW_MASK}),
                CASE WHEN {_IS_UNCHECKED} THEN -9e999 ELSE expires END, size
            FROM entries WHERE {_IN_SLOT} ORDER BY word, id"""
        large = f"SELECT id, version FROM entries WHERE {_IN_SLOT} AND version"
        of_worths = f"""
            SELECT ((id & {ROW_MASK}) << {WORTH_BITS}) | (worth & 65535)
            FROM entries WHERE {_IN_SLOT} ORDER BY id"""
        loaded = []
        total = 0
        for slot in slots:
            found = self._run(query, {"slot": slot}).fetchall()
            # A key may have two rows, of which a change would end only one:
            # 1. A namespace is cleared. Its rows leave the index at once, and the disk by degrees.
            # 2. One of its keys is stored again, and the process ends before the old row is gone.
            rows = {(row[0], row[1] >> ROW_BITS): row for row in found}.values()
            older = set(found).difference(rows) if len(rows) < len(found) else ()
            replaced = [slot << ROW_BITS | row[1] & ROW_MASK for row in older]
            typed = zip("qqdB", zip(*rows))  # noqa: B905
            columns = [array(code, items).tobytes() for code, items in typed]
            versions = dict(self._run(large, {"slot": slot})) if rows else {}
            worths = array("q", chain(*self._run(of_worths, {"slot": slot})) if rows else ())
            loaded.append(SlotRows(slot, columns, versions, replaced, worths.tobytes()))
            if (total := total + len(rows)) >= LOADED_ROWS:
                break
        return loaded

    # --- writing ----------------------------------------------------------------------------------

    def commit(self, commit: Commit) -> Committed:
        """Apply a commit atomically.

        Rows are removed before new ones are added, so that a ledger on a full file system can reuse
        their pages.
        """
        blocks = [self._columns(Record(*put[-4:])) for put in commit.puts]
        new_bytes = sum(map(_bytes_of, blocks))
        self._rows_left = min(REMOVED_ROWS, commit.max_rows) + len(blocks)
        self._bytes_left = REMOVED_BYTES + new_bytes
        with self._connection:
            self._run("BEGIN")
            if not commit.is_retry:
                self._run("DELETE FROM removed WHERE true")  # writes nothing if it is empty
            newest_token = self._newest_token
            puts = _with_numbered_tokens(commit.puts, newest_token)
            self._change(commit)
            self._rank(commit, newest_token)
            self._sweep(commit)
            clock = self._evict(commit, puts, commit.max_bytes - new_bytes)
            self._add(puts, blocks, commit)
            self._record_parts(commit)
            self._advance(commit, puts, clock)
        ((first,),) = self._run("SELECT min(expires) FROM entries WHERE expires < 9e999")
        return Committed(
            evicted=self._removed(is_evicted=True),
            swept=self._removed(is_evicted=False),
            gaps=[slot for (slot,) in self._run("SELECT slot FROM gaps")],
            earliest=inf if first is None else first,
            size_bytes=self.size_bytes,
            lowest=self._lowest,
            clock=clock,
        )

    def delete_ahead(self, ids: Sequence[int], commit: Commit) -> None:
        """Carry out some of a commit's deletes before it, in a transaction of their own.

        A row that the commit replaces stays, or a crash would leave its key without any value.
        """
        key_hashes = {put.key_hash for put in commit.puts}
        some = ", ".join(f"{id:d}" for id in ids)
        with self._connection:
            self._run("BEGIN")
            rows = self._run(f"SELECT id, word FROM entries WHERE id IN ({some})").fetchall()
            self._delete([id for id, key_hash in rows if key_hash not in key_hashes])

    def _columns(self, record: Record) -> _Columns:
        """Encode an entry as the values of the SQL columns ``head``, ``key`` and ``block``.

        The head is the entry's metadata with a checksum, which also covers the key. The block is
        the whole entry with its value.
        """
        preamble = preamble_for(record)
        head = preamble[:KEY_AT] + preamble[KEY_AT + len(record.key) :]
        return head, record.key, self._packer.pack([record])

    def _removed(self, *, is_evicted: bool) -> Removed:
        """Return the rows that were removed since the node last received the result of a commit.

        With ``is_evicted`` these are the rows evicted for space, otherwise the expired or outdated
        rows.
        """
        # A row that is here again must stay in the shard's index:
        # 1. A commit stores x, but takes too long. The next one evicts x, and stores it again.
        # 2. If the shard forgot the row, a delete of x would leave it for the next process to find.
        query = """
            SELECT id, word, key FROM removed
            WHERE is_evicted = ? AND NOT EXISTS (SELECT 1 FROM entries WHERE id = removed.id)"""
        return self._run(query, (is_evicted,)).fetchall()

    def _change(self, commit: Commit) -> None:
        number = commit.number
        expiries = commit.expiries
        self._insert("gaps", [(slot, number) for slot in commit.gaps])
        self._delete([id for id, expires in expiries.items() if expires is None])
        self._connection.executemany(
            "UPDATE entries SET expires = ?, checked_in = ? WHERE id = ?",
            [(expires, number, id) for id, expires in expiries.items() if expires is not None],
        )

    def _rank(self, commit: Commit, newest_token: float) -> None:
        """Update the eviction order of the stored rows for this commit.

        Rows that were read get their new priorities. Tag tokens that have long been unused lose
        their priority, and rows that are no longer recent lose their protection from eviction.
        """
        self._connection.executemany(
            "UPDATE entries SET worth = ?, priority = ? WHERE id = ?",
            [
                (worth, newest_token if priority == TOKEN_PRIORITY else priority, id)
                for id, (worth, priority) in commit.read.items()
            ],
        )
        unused = "UPDATE entries SET priority = 0 WHERE stamp = 0 AND priority BETWEEN ? AND ?"
        self._run(unused, (TOKEN_PRIORITY, newest_token - commit.kept_tokens - 1))
        newcomers = """
            UPDATE entries SET stamp = 0 WHERE id IN (
                SELECT id FROM entries WHERE stamp > 0 AND stamp < ? ORDER BY stamp LIMIT ?
            )"""
        self._run(newcomers, (commit.oldest_newcomer, commit.max_rows + len(commit.puts)))

    def _add(self, puts: list[Put], blocks: list[_Columns], commit: Commit) -> None:
        rows = []
        for put, block in zip(puts, blocks, strict=True):
            version = put.version if len(put.value) >= CHECKED_BYTES else 0
            stamp = put.stamp if put.stamp >= commit.oldest_newcomer else 0
            rank = put.worth, stamp, put.priority
            rows.append((*put[:5], version, commit.number, *rank, _bytes_of(block)))
        self._insert("entries", rows)
        numbered = zip(puts, blocks, strict=True)
        self._insert("blocks", [(put.id & ROW_MASK, *block) for put, block in numbered])

    def _record_parts(self, commit: Commit) -> None:
        for name, part in commit.parts.items():
            if part is None:
                self._run("DELETE FROM parts WHERE name = ?", (name,))
            else:
                row = name, *part[0], part[1]
                self._run("INSERT OR REPLACE INTO parts VALUES (?, ?, ?, ?, ?, ?, ?, ?)", row)

    def _advance(self, commit: Commit, puts: list[Put], clock: float) -> None:
        numbers = commit.number, max([put.id & ROW_MASK for put in puts], default=0)
        self._run("UPDATE state SET last_commit = ?, last_row = max(last_row, ?)", numbers)
        self._run("UPDATE state SET clock = ?, written = ?", (clock, commit.ranking[1]))
        if commit.header:
            self._run("UPDATE state SET header = ?, processes = ?", (commit.header, commit.process))

    def _sweep(self, commit: Commit) -> None:
        """Remove rows that can never be read again."""
        expired = "WHERE expires < 9e999 AND expires <= :before"
        self._remove(expired, before=commit.expired_before)
        spared = set(commit.spared)
        withheld_bytes = 0
        if commit.max_swept_bytes is not None:
            withheld_bytes = max(self._bytes_left - commit.max_swept_bytes, 0)
        self._bytes_left -= withheld_bytes
        for (slot,) in self._run("SELECT slot FROM gaps").fetchall():
            if slot not in spared and self._may_remove:
                self._remove(f"WHERE {_IN_SLOT} AND {_IS_UNCHECKED}", slot=slot)
                if self._may_remove:
                    self._run("DELETE FROM gaps WHERE slot = ?", (slot,))
        self._bytes_left += withheld_bytes

    def _evict(self, commit: Commit, puts: list[Put], max_bytes: int) -> float:
        """Evict the lowest-ranked rows until the database fits in ``max_bytes``.

        Eviction stops early if a large value, which is stored in separate files, ranks lower than
        the next row. The result is the new aging clock: the base priority for entries that are used
        from now on, which rises as entries are evicted.
        """
        if commit.yielding:
            ids = ", ".join(f"{id:d}" for id in commit.yielding)
            self._remove(f"WHERE id IN ({ids})", self._bytes_left)
        clock, _, newest = commit.ranking
        values = [put.priority for put in puts if put.priority < TOKEN_PRIORITY]
        newcomer = max(values, default=newest)
        stamp, priority = commit.evicts_below
        lower = "WHERE (stamp, priority) <= (:stamp, :priority) ORDER BY stamp, priority"
        while (excess := self.size_bytes - max(0, max_bytes)) > 0:
            if not (ranks := self._remove(lower, excess, stamp=stamp, priority=priority)):
                break
            clock = max(clock, min(max(rank.priority for rank in ranks), newcomer))
        return clock

    @property
    def _may_remove(self) -> bool:
        return min(self._rows_left, self._bytes_left) > 0

    def _remove(self, which: str, most: float = inf, **values: float) -> list[Rank]:
        """Remove the rows that an SQL clause selects, within the commit's limits.

        A finite ``most`` makes this an eviction, which stops after so many bytes and records the
        rows' keys.

        Returns:
            The ranks of the removed rows.
        """
        is_eviction = most < inf
        key = f"(SELECT key FROM blocks WHERE number = id & {ROW_MASK})" if is_eviction else "x''"
        query = f"SELECT id, word, {key}, bytes, stamp, priority FROM entries {which}"
        removed = []
        ranks = []
        with closing(self._run(query, values)) as rows:
            while most > 0 and self._may_remove and (row := rows.fetchone()):
                id, key_hash, row_key, size_bytes, *rank = row
                removed.append(
                    (id, key_hash, row_key if type(row_key) is bytes else b"", is_eviction)
                )
                ranks.append(Rank(*rank))
                most -= size_bytes
                self._bytes_left -= size_bytes
                self._rows_left -= 1
        self._delete([row[0] for row in removed])
        self._insert("removed", removed)
        return ranks

    def _delete(self, ids: Sequence[int]) -> None:
        self._in_bulk("DELETE FROM entries WHERE id IN ({})", [(id,) for id in ids])
        self._in_bulk("DELETE FROM blocks WHERE number IN ({})", [(id & ROW_MASK,) for id in ids])

    def _insert(self, table: str, rows: Sequence[tuple[object, ...]]) -> None:
        self._in_bulk(f"INSERT OR REPLACE INTO {table} VALUES {{}}", rows)

    def _in_bulk(self, statement: str, rows: Sequence[tuple[object, ...]]) -> None:
        """Run a statement for many rows at a time, with their placeholders in its braces.

        `executemany` would release the GIL for each row, and wait for it behind the reading thread.
        """
        marks = f"({', '.join('?' * len(rows[0]))})" if rows else ""
        for at in range(0, end := len(rows) - len(rows) % BULK_ROWS, BULK_ROWS):
            values = [*chain.from_iterable(rows[at : at + BULK_ROWS])]
            self._run(statement.format(", ".join([marks] * BULK_ROWS)), values)
        for row in rows[end:]:  # each length would be another statement to prepare and to keep
            self._run(statement.format(marks), row)


class LedgerFile:
    """The files of the ledger.

    One thread writes. A second thread may call `block` and `check`.

    A file beside the database has the number of the last commit. It is written after the commit,
    so it can be behind but never ahead. SQLite takes a damaged or missing write-ahead log for a
    short one, and would silently undo acknowledged deletes.

    All methods raise OSError, or `Damaged`.
    """

    def __init__(self, directory: str, *, is_new: bool = False) -> None:
        self._directory = directory
        self._path = os.path.join(directory, LEDGER)
        if is_new:
            remove_ledger(directory)
            os.close(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        with ExitStack() as stack:
            self._counter = os.open(f"{self._path}-commit", os.O_RDWR | os.O_CREAT, 0o600)
            stack.callback(os.close, self._counter)
            with self._translated():
                self._connect(stack, is_new)
            self.close = stack.pop_all().close

    def _connect(self, stack: ExitStack, is_new: bool) -> None:
        self._writing = stack.enter_context(closing(self._connection()))
        self._tables = LedgerTables(self._writing)
        if is_new:
            self._writing.executescript(
                "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL"
            )
            self._tables.create()
            sync_directory(self._directory)
        self._reading = LedgerTables(stack.enter_context(closing(self._connection())))
        self.last_commit = self._reading.last_commit
        if self.last_commit < int.from_bytes(os.pread(self._counter, _COUNTER.size, 0), "little"):
            raise Damaged("the ledger lacks its last commits")
        # After a failed sync, the page cache may show commits that the disk lacks.
        self._writing.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
        self._inodes = self._inodes_now()

    def _connection(self) -> sqlite3.Connection:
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

    def _inodes_now(self) -> set[tuple[int, int]]:
        inodes = set()
        for suffix in "", "-wal", "-shm", "-commit":
            with suppress(FileNotFoundError):  # no other error says that the file has gone
                inodes.add(_inode(self._path + suffix))
        return inodes

    def open(self, process: str) -> FoundLedger:
        with self._translated():
            found = self._tables.open(process, self._is_complete)
        sync_directory(self._directory)
        return found

    def _is_complete(self, packed: bytes) -> bool:
        """Verify and sync a part's file, and return whether it is intact.

        An I/O error counts as intact: it may pass, and otherwise the first read removes the part.
        If it were raised here, a bad sector would fail every start.
        """
        part = read_part(packed)
        buffer = memoryview(bytearray(bytes_of(1)))
        try:
            with open(os.path.join(self._directory, part.name), "rb", 0) as file:
                for start in pieces(0, part.size_bytes):
                    PartFile(part, file.fileno()).read(start, buffer[: part.size_bytes - start])
                sync_file(file.fileno())
        except (DamagedFile, FileNotFoundError):
            return False
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        return True

    def block(self, id: int, heads: bool = False) -> bytes | None:
        with self._translated():
            return self._reading.block(id, heads)

    def load(self, slots: Iterable[int]) -> list[SlotRows]:
        with self._translated():
            return self._tables.load(slots)

    def commit(self, commit: Commit) -> Committed:
        with self._translated():
            log_bytes = min(LOG_BYTES, commit.max_bytes // LOG_SHARE)
            self._writing.executescript(
                f"PRAGMA wal_autocheckpoint = {log_bytes // self._tables.page_bytes + 1};"
                f"PRAGMA journal_size_limit = {2 * log_bytes}"
            )
            deleted = [id for id, expires in commit.expiries.items() if expires is None]
            for at in range(commit.max_rows, len(deleted), commit.max_rows):
                self._limit_log(log_bytes)
                self._tables.delete_ahead(deleted[at : at + commit.max_rows], commit)
            self._limit_log(log_bytes)
            committed = self._tables.commit(commit)
            self._shrink(min(SHRINK_BYTES, commit.max_bytes // SHRINK_SHARE), log_bytes)
            if commit.shrinks:  # `_shrink` has left only a part of one step
                self._writing.executescript("PRAGMA incremental_vacuum")
                self._writing.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        self.last_commit = commit.number
        self.check()
        write_all(self._counter, _COUNTER.pack(commit.number), 0)
        return committed

    def check(self) -> None:
        """Raise `Damaged` if a database file was deleted or replaced since it was opened."""
        if self._inodes_now() != self._inodes:
            os.stat(os.path.join(self._directory, NAME))  # else the whole disk is away
            raise Damaged("a file of the ledger was removed or replaced")

    def _limit_log(self, log_bytes: int) -> None:
        """Checkpoint and restart the write-ahead log if it has grown beyond its limit.

        SQLite itself does so only after a successful transaction, and only if nothing is being read
        at that moment.
        """
        with suppress(FileNotFoundError):  # `commit` finds that out
            if os.stat(f"{self._path}-wal").st_size > 2 * log_bytes:
                self._writing.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()

    def _shrink(self, step_bytes: int, log_bytes: int) -> None:
        """Give the free pages back to the file system, each step in a transaction of its own."""
        # SQLite moves the file's last pages into the free ones, through its log. Within the commit:
        # 1. The file system is nearly full, and a user clears half of the cache.
        # 2. The commit needs as much room in the log as it frees, and fails.
        # 3. So does each later commit, as it repeats the deletes. The disk stays out for good.
        step = max(step_bytes // self._tables.page_bytes, MIN_SHRINK_PAGES)
        for _ in range(step // SLACK_SHARE, self._tables.free_pages, step):
            self._limit_log(log_bytes)
            self._writing.executescript(f"PRAGMA incremental_vacuum({step})")

    @contextmanager
    def _translated(self) -> Iterator[None]:
        """Turn SQLite's errors into OSError or `Damaged`.

        SQLite has no checksums, so damage may also show as a value of the wrong type.
        """
        try:
            yield
        except (sqlite3.Error, TypeError, ValueError, OverflowError, SerializationError) as error:
            code = getattr(error, "sqlite_errorcode", 0)
            if number := _ERRNOS.get(code) or _ERRNOS.get(code & 0xFF):
                raise OSError(number, f"{LEDGER}: {error}") from error
            # SQLite also reports EIO as corruption. If no file can be read, this raises that.
            drop_cached(self._counter)
            os.pread(self._counter, _COUNTER.size, 0)
            raise Damaged(f"{LEDGER}: {error}") from error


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


def _with_numbered_tokens(puts: Sequence[Put], newest_token: float) -> list[Put]:
    """Return the new rows, with consecutive eviction priorities for those that are tag tokens.

    A tag token holds the current version of an invalidation tag. Tokens are not marked as recent
    writes, so that the eviction index lists all of them in the order of their use.
    """
    priorities = count(newest_token + 1)
    return [
        put._replace(stamp=0, priority=next(priorities)) if put.priority == TOKEN_PRIORITY else put
        for put in puts
    ]


def _bytes_of(block: _Columns) -> int:
    """Return the bytes that an entry takes in the database file."""
    return sum(map(len, block)) + ROW_BYTES


def _inode(path: str) -> tuple[int, int]:
    found = os.stat(path)
    return found.st_dev, found.st_ino
