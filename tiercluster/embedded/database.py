"""One SQLite connection, with the guards that keep it from serving a value that has been replaced.

| what happens | SQLite alone | the guard |
| --- | --- | --- |
| a power cut | undoes the last commits | `sync` before a removal is acknowledged |
| the log is damaged | drops its end in silence | ``synced`` names a commit that must exist |
| the program copies the folder | loses its locks | `pin` holds them a second time |
| the folder is removed | goes on with the old files | `is_current` before each use |

Everything here raises `Damaged`, OSError and the errors of sqlite3.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from io import FileIO
from os.path import samestat
from pathlib import Path
from sqlite3 import Connection  # not `connect`, whose mock in a user's test would look like damage
from typing import Any, Final

from xxhash import xxh3_64_intdigest
from zstandard import ZstdCompressor, ZstdDecompressor

from tiercluster.common.clock import monotonic, unix_time
from tiercluster.common.files import OpenFile, replace_file
from tiercluster.common.formats import check_formats
from tiercluster.platforms.clocks import boot_id
from tiercluster.platforms.files import sync_data
from tiercluster.platforms.proc import has_open
from tiercluster.platforms.range_locks import NEEDS_PINS, pin

from .directory import NAME, STORE, Folders, free_bytes
from .rows import ID_BYTES, SCHEMA, UNKNOWN_BOOT, Damaged, State, checked, read_state, with_checksum

PAGE_BYTES: Final = 4096
CACHED_BYTES: Final = 64 * 2**20  # SQLite's page cache, in each process
# The default size is a share of the free space, within these bounds.
FREE_SHARE: Final = 4
MIN_DEFAULT_BYTES: Final = 256 * 2**20
MAX_DEFAULT_BYTES: Final = 16 * 2**30
# The log grows to a share of the cache's size. A longer one needs fewer checkpoints, each of which
# writes pages all over a large index. A short one is reused sooner, which is quicker than growing.
LOG_SHARE: Final = 32
LONGEST_LOG_SHARE: Final = 8  # if readers make the log exceed 1/8 of the cache, writers wait
SHORT_LOG_BYTES: Final = 4 * 2**20
MIN_LOG_BYTES: Final = 2**17
MAX_LOG_BYTES: Final = 128 * 2**20
TIGHT_BYTES: Final = 16 * 2**20  # with less free space, each change looks whether it has room

# By the ending of a file's name, the byte on which a lock tells SQLite that the file is in use.
# https://www.sqlite.org/walformat.html#locking_matrix
_IN_USE_BYTES = {"": 2**30 + 2, "-shm": 128} if NEEDS_PINS else {}
_SETTINGS = f"""
    PRAGMA trusted_schema = OFF; PRAGMA cell_size_check = ON; PRAGMA secure_delete = OFF;
    PRAGMA synchronous = NORMAL; PRAGMA checkpoint_fullfsync = ON; PRAGMA temp_store = MEMORY;
    PRAGMA mmap_size = 0; PRAGMA cache_size = {CACHED_BYTES // PAGE_BYTES};
    PRAGMA max_page_count = {2**32 - 2};  -- a damaged page number above it reads as a full disk
"""


class Database:
    """An open SQLite database of a local cache, for one thread at a time.

    Attributes:
        state: The global counters, as this process has last read or written them.
        hits: The read counts that no transaction has recorded yet, by the entry's position.
        report_at: The store's time at which those counts get a transaction of their own.
        log_bytes: The size of the write-ahead log that triggers a checkpoint.
        is_disk_tight: Less than TIGHT_BYTES were free at the last `fit_log`.
        is_log_too_long: The log exceeded its share of the cache at the last `is_current`.
    """

    def __init__(self, folders: Folders) -> None:
        self.folders = folders
        self.hits: dict[int, int] = {}
        self.compressor = ZstdCompressor(level=1)
        self.decompressor = ZstdDecompressor()
        self._boot = _boot()
        self._path = folders.directory.name / STORE / NAME
        self._log_path = f"{self._path}-wal"
        self._index_path = f"{self._path}-shm"
        self.log_bytes = 0
        self.is_disk_tight = False
        self.is_log_too_long = False
        with ExitStack() as opened:
            self._open(opened)
            self._opened = opened.pop_all()
        self.report_at = float("inf")

    def _open(self, opened: ExitStack) -> None:
        store = self.folders.store
        check_formats(store)
        if not {NAME, "synced"}.issubset(os.listdir(store)):
            raise Damaged("a file is missing")
        self._mark = opened.enter_context(FileIO(store / "synced", "r+"))
        synced = self.synced_commit()  # before the state, which others may advance meanwhile
        # Close these last, since closing a file drops SQLite's locks on it.
        pinned = opened.enter_context(ExitStack())
        self.sql = opened.enter_context(closing(_connect(self._path)))
        self.sql.executescript(_SETTINGS)
        if self.query("PRAGMA journal_mode") != [(b"wal",)]:
            raise Damaged("it has no log")
        _check_opened(store / NAME, store / f"{NAME}-wal", store / f"{NAME}-shm")
        for ending, offset in _IN_USE_BYTES.items():
            file = pinned.enter_context(FileIO(store / f"{NAME}{ending}", "r+"))
            opened.enter_context(pin(file.fileno(), offset))
        self._log = OpenFile(store / f"{NAME}-wal", os.O_RDWR)  # `sync` may outlast `close`
        self._log_status = self._log.stat()
        self._index_status = os.stat(store / f"{NAME}-shm")
        if self.query("SELECT sql FROM sqlite_master") != [(text,) for text in SCHEMA]:
            raise Damaged("it has other tables")  # so a planted view or trigger never runs
        if self.read_state().commit < synced:
            raise Damaged("it has lost changes that were on disk, or was copied during a write")
        self.fit_log()

    def close(self) -> None:
        """Close the connection. If it was the last, SQLite checkpoints the log and syncs."""
        with suppress(OSError, sqlite3.Error):
            self._opened.close()

    def is_current(self) -> bool:
        """Return whether the open database files are still those in the cache's directory.

        They are not if the cache was removed, moved, or replaced because of damage.
        """
        try:
            status = os.stat(self._log_path)
            index_status = os.stat(self._index_path)
        except FileNotFoundError:
            return False
        self.is_log_too_long = status.st_size > self.state.limit_bytes // LONGEST_LOG_SHARE
        return samestat(status, self._log_status) and samestat(index_status, self._index_status)

    def query(self, statement: str, parameters: Sequence[object] = ()) -> list[Any]:
        """Run an SQL statement, and return all its rows.

        They are fetched at once, because an open cursor would make later reads see old values.
        """
        return self.sql.execute(statement, parameters).fetchall()

    # --- the state ------------------------------------------------------------------------------

    def read_state(self) -> State:
        """Read the database's global counters into ``state``, and advance their clock to now."""
        [(packed,)] = self.query("SELECT max(packed) FROM state")
        state = read_state(packed)
        clocks = self._boot, monotonic(), unix_time()
        state.time = state.time_at(*clocks)
        state.boot, state.uptime, state.unix_time = clocks
        self.state = state
        return state

    def now(self) -> float:
        """Return the store's own time in seconds, which never goes back, even across reboots."""
        return self.state.time + (monotonic() - self.state.uptime)

    def used_bytes(self) -> int:
        """Return the disk space of the database's pages and of the large values' files."""
        return self._paged_bytes() + self.state.file_bytes

    def _paged_bytes(self) -> int:
        [(pages,)] = self.query("PRAGMA page_count")
        return int(pages) * PAGE_BYTES

    def keep_reserve(self) -> None:
        self.folders.keep_reserve(self._paged_bytes())

    # --- the log --------------------------------------------------------------------------------

    def sync(self) -> None:
        """Wait until all commits so far are on disk. This needs no lock of any kind."""
        sync_data(self._log.descriptor)

    def synced_commit(self) -> int:
        """Return the number of the last commit that is known to be on disk."""
        self._mark.seek(0)
        return int.from_bytes(checked(self._mark.read(PAGE_BYTES)))

    def note_synced(self, state: State) -> None:
        """Record that the commit with this state is on disk. This needs the directory's lock."""
        if state.id == self.state.id and state.commit > self.synced_commit():
            self._mark.seek(0)
            self._mark.write(_mark_of(state.commit))

    def fit_log(self) -> None:
        """Set the size at which SQLite checkpoints its write-ahead log.

        It depends on the cache's size limit, the database's size, and the free disk space.
        """
        left_bytes = self.folders.free_bytes()
        self.is_disk_tight = left_bytes < TIGHT_BYTES
        size_bytes = min(
            self.folders.limit_to_memory(self.state.limit_bytes) // LOG_SHARE,
            max(self._paged_bytes(), SHORT_LOG_BYTES),
            max(left_bytes // FREE_SHARE, MIN_LOG_BYTES),
            MAX_LOG_BYTES,
        )
        if size_bytes != self.log_bytes:
            self.query(f"PRAGMA wal_autocheckpoint = {size_bytes // PAGE_BYTES}")
            self.query(f"PRAGMA journal_size_limit = {size_bytes * 5 // 4}")
            self.log_bytes = size_bytes

    def shrink(self) -> bool:
        """Checkpoint and truncate SQLite's write-ahead log; return False if a reader blocks it.

        This needs the directory's lock: before SQLite 3.51.3, a checkpoint beside a write could
        corrupt the database.
        """
        [(is_busy, _, _)] = self.query("PRAGMA wal_checkpoint(TRUNCATE)")
        return not is_busy


def create_database(folder: Path) -> None:
    """Write the files of an empty database."""
    share_bytes = free_bytes(folder) // FREE_SHARE
    limit_bytes = min(max(share_bytes, MIN_DEFAULT_BYTES), MAX_DEFAULT_BYTES)
    state = State(os.urandom(ID_BYTES), limit_bytes, _boot(), monotonic(), unix_time())
    (folder / NAME).touch()
    with closing(_connect(folder / NAME)) as sql:
        _check_opened(folder / NAME)
        sql.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
        sql.executescript(f"PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = FULL")
        sql.executescript(b";".join(SCHEMA).decode())
        sql.execute("INSERT INTO state VALUES (?)", (state.pack(),))
        sql.executescript("PRAGMA journal_mode = WAL")
    with FileIO(folder / NAME, "r+") as file:
        sync_data(file.fileno())
    replace_file(folder / "synced", _mark_of(0))


def _connect(path: Path) -> Connection:
    """Open an existing file. The connection never waits for a lock."""
    uri = f"{path.as_uri()}?mode=rw"
    sql = Connection(uri, timeout=0, isolation_level=None, check_same_thread=False, uri=True)
    sql.text_factory = bytes
    return sql


def _check_opened(*paths: Path) -> None:
    """Raise FileNotFoundError unless SQLite has opened exactly these files.

    SQLite resolves links, so it opens files by their ordinary path, where another user may have
    substituted different files.
    """
    if not has_open(paths):
        raise FileNotFoundError("it was replaced while it was being opened")


def _mark_of(commit: int) -> bytes:
    return with_checksum(commit.to_bytes(8))


def _boot() -> int:
    name = boot_id()
    return xxh3_64_intdigest(name.encode()) if name else UNKNOWN_BOOT
