"""A local cache's SQLite connection, with guards against serving a value that has been replaced.

| what happens | SQLite alone | the guard |
| --- | --- | --- |
| a power cut | undoes the last commits | `sync` before a removal is acknowledged |
| the log is damaged | silently drops its end | the file ``synced`` names a commit that must exist |
| the program copies the folder | loses its locks | `pin` holds them a second time |
| the folder is removed | goes on with the old files | `is_current` before each use |

"The log" is SQLite's write-ahead log. Everything here may raise `CorruptionError`, OSError and the
errors of sqlite3.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from io import FileIO
from math import inf
from os.path import samestat
from pathlib import Path
from sqlite3 import Connection  # not `connect`, whose mock in a user's test would look like damage
from typing import Any, Final
from urllib.parse import quote

from xxhash import xxh3_64_intdigest
from zstandard import ZstdCompressor, ZstdDecompressor

from tiercluster.common.clock import monotonic, unix_time
from tiercluster.common.files import OpenFile, replace_file, write_all
from tiercluster.common.formats import check_formats
from tiercluster.platforms.clocks import boot_id
from tiercluster.platforms.files import allocate, sync_data
from tiercluster.platforms.proc import has_open
from tiercluster.platforms.range_locks import NEEDS_PINS, pin

from .directory import DATABASE_FILE, STORE_FOLDER, CacheFolders, free_disk_bytes
from .rows import (
    ID_BYTES,
    SCHEMA,
    UNKNOWN_BOOT,
    CacheState,
    CorruptionError,
    EntryHeader,
    add_checksum,
    parse_state,
    verify_and_strip_checksum,
)

LOG_FILE: Final = f"{DATABASE_FILE}-wal"
LOG_INDEX_FILE: Final = f"{DATABASE_FILE}-shm"
SYNCED_FILE: Final = "synced"  # holds the number of the last commit that is known to be on disk

PAGE_BYTES: Final = 4096
PAGE_CACHE_BYTES: Final = 64 * 2**20  # in each process
MAX_KNOWN_HEADERS: Final = 20_000  # see `Database.known_headers`
NEARLY_FULL_BYTES: Final = 16 * 2**20  # with less free space, each write checks that it has room

# By default, a cache may take a quarter of the free space, within these bounds.
FREE_SPACE_DIVISOR: Final = 4
MIN_DEFAULT_SIZE_BYTES: Final = 256 * 2**20
MAX_DEFAULT_SIZE_BYTES: Final = 16 * 2**30

LOG_SIZE_DIVISOR: Final = 32  # the log normally grows to 1/32 of the cache's size
OVERSIZED_LOG_DIVISOR: Final = 8  # if readers make it exceed 1/8 of the cache's size, writers wait
SMALL_DATABASE_LOG_BYTES: Final = 4 * 2**20
MIN_LOG_BYTES: Final = 2**17
MAX_LOG_BYTES: Final = 128 * 2**20
# SQLite maps the log's index in regions of this size, each for at least this much of the log.
INDEX_REGION_BYTES: Final = 2**15
LOG_BYTES_PER_REGION: Final = 4000 * PAGE_BYTES
MAX_LOG_GROWTH_BYTES: Final = 64 * 2**20  # what one transaction is taken to add to the log
LOG_STEP_BYTES: Final = 2**19  # see `Database.extend_log`

# For each file, the offset of the byte whose lock tells SQLite that the file is in use.
# https://www.sqlite.org/walformat.html#locking_matrix
_IN_USE_LOCK_OFFSETS = {DATABASE_FILE: 2**30 + 2, LOG_INDEX_FILE: 128} if NEEDS_PINS else {}
_SETTINGS = f"""
    PRAGMA trusted_schema = OFF;
    PRAGMA cell_size_check = ON;
    PRAGMA secure_delete = OFF;
    PRAGMA synchronous = NORMAL;
    PRAGMA checkpoint_fullfsync = ON;
    PRAGMA temp_store = MEMORY;
    PRAGMA mmap_size = 0;
    PRAGMA cache_size = {PAGE_CACHE_BYTES // PAGE_BYTES};
    PRAGMA max_page_count = {2**32 - 2};  -- a damaged page number above it reads as a full disk
"""


class Database:
    """An open SQLite database of a local cache, for one thread at a time.

    Attributes:
        state: The cache's global state, as this process last read or wrote it.
        pending_hits: The hit counts that no transaction has saved yet, by the entry's position.
        flush_hits_at: When those counts get a transaction of their own, on the cache's clock.
        known_headers: What the next write need not look up again, by key: the header of a claim
            that this process has stored, or None for a key that it has read and found absent.
        known_at_commit: This process's last commit. A later one makes ``known_headers`` invalid.
        log_limit_bytes: The size of the write-ahead log that triggers a checkpoint.
        allowed_bytes: A size that the next size check accepts even on a nearly full disk.
        is_disk_nearly_full: Whether little space was free at the last `adjust_log_limit`.
        is_log_oversized: Whether the log was far too large at the last `is_current`.
    """

    def __init__(self, folders: CacheFolders) -> None:
        self.folders = folders
        self.pending_hits: dict[int, int] = {}
        self.flush_hits_at = inf
        self.known_headers: dict[bytes, EntryHeader | None] = {}
        self.known_at_commit = 0
        self.log_limit_bytes = 0
        self.allowed_bytes = 0
        self.is_disk_nearly_full = False
        self.is_log_oversized = False
        self.compressor = ZstdCompressor(level=1)
        self.decompressor = ZstdDecompressor()

        self._may_index_have_holes = False
        self._log_index_descriptor: int | None = None
        self._allocated_index_bytes = 0

        self._boot = _hash_boot_id()
        self._synced_commit = 0  # as last read from the file `synced`, where it only grows
        self._path = folders.directory.name / STORE_FOLDER / DATABASE_FILE
        self._log_path = os.fsencode(f"{self._path}-wal")  # encoded once, for `is_current`
        self._log_index_path = os.fsencode(f"{self._path}-shm")

        # If opening fails halfway, the stack closes whatever is already open.
        with ExitStack() as resources:
            self._open(resources)
            self._resources = resources.pop_all()

    def _open(self, resources: ExitStack) -> None:
        """Open the database, and raise `CorruptionError` unless its contents can be trusted."""
        store = self.folders.store
        check_formats(store)
        if not {DATABASE_FILE, SYNCED_FILE}.issubset(os.listdir(store)):
            raise CorruptionError("a file is missing")

        # Read the number of the last synced commit before opening the database. In the other order,
        # a commit by another process in between would look like one that the database has lost.
        self._synced_file = resources.enter_context(FileIO(store / SYNCED_FILE, "r+"))
        synced_commit = self._read_synced_commit()

        # SQLite allocates the log's index by writing one byte in each 4 KiB, and then maps it. With
        # smaller blocks that leaves holes, and touching one on a full disk raises SIGBUS. So check
        # that there is room for the part that SQLite fills at once, and allocate the rest for it.
        has_small_blocks = _has_small_blocks(store)
        if has_small_blocks:
            _require_room_for_index(store)
        self._open_connection(resources)
        self._log_file = OpenFile(store / LOG_FILE, os.O_RDWR)  # `sync` may use it after `close`
        self._log_stat = self._log_file.stat()
        self._log_index_stat = os.stat(store / LOG_INDEX_FILE)

        # Require exactly our schema, so that a view or a trigger planted by an attacker never runs.
        expected_schema = [(statement,) for statement in SCHEMA]
        if self.query("SELECT sql FROM sqlite_master") != expected_schema:
            raise CorruptionError("its database has unexpected tables")
        if self.read_state().commit_number < synced_commit:
            raise CorruptionError(
                "its database has lost changes that had been saved to disk, or was copied while "
                "it was being written"
            )

        self.adjust_log_limit()
        self._may_index_have_holes = has_small_blocks

    def _open_connection(self, resources: ExitStack) -> None:
        """Connect to SQLite, and duplicate the locks by which it marks its files as in use.

        A process loses SQLite's own locks when it closes any descriptor of those files, for example
        after copying the folder. The duplicates survive that.
        """
        store = self.folders.store

        # Close our descriptors after the connection, or closing them would drop its locks.
        closed_last = resources.enter_context(ExitStack())

        self.sql = resources.enter_context(closing(_connect(self._path)))
        self.sql.executescript(_SETTINGS)
        if self.query("PRAGMA journal_mode") != [(b"wal",)]:
            raise CorruptionError("its database has no write-ahead log")
        _verify_opened_files(store / DATABASE_FILE, store / LOG_FILE, store / LOG_INDEX_FILE)

        for file_name, lock_offset in _IN_USE_LOCK_OFFSETS.items():
            file = closed_last.enter_context(FileIO(store / file_name, "r+"))
            resources.enter_context(pin(file.fileno(), lock_offset))
            if file_name == LOG_INDEX_FILE:
                self._log_index_descriptor = file.fileno()

    def close(self) -> None:
        """Close the connection. If it was the last one, SQLite checkpoints the log and syncs."""
        with suppress(OSError, sqlite3.Error):
            self._resources.close()

    def is_current(self) -> bool:
        """Return whether the open database files are still those in the cache's directory.

        They are not if the cache was removed, moved, or replaced because of damage. This also
        updates ``is_log_oversized``, which saves a second system call.
        """
        try:
            log_stat = os.stat(self._log_path)
            index_stat = os.stat(self._log_index_path)
        except FileNotFoundError:
            return False

        self.is_log_oversized = log_stat.st_size > self.state.limit_bytes // OVERSIZED_LOG_DIVISOR
        return samestat(log_stat, self._log_stat) and samestat(index_stat, self._log_index_stat)

    def query(
        self, statement: str, parameters: Sequence[object] | Mapping[str, object] = ()
    ) -> list[Any]:
        """Run an SQL statement, and return all its rows.

        They are fetched at once, because an open cursor would make later reads see old values.
        """
        return self.sql.execute(statement, parameters).fetchall()

    # --- the state ------------------------------------------------------------------------------

    def note_absent(self, keys: Sequence[bytes], found_keys: Iterable[bytes]) -> None:
        """Remember which keys a read outside a transaction has found no row for."""
        if len(self.known_headers) <= MAX_KNOWN_HEADERS:
            self.known_headers.update(dict.fromkeys(set(keys).difference(found_keys)))

    def read_state(self) -> CacheState:
        """Read the cache's global state into ``self.state``, and advance its clock to now."""
        # With max(), there is exactly one result even if the table is damaged.
        [(packed_state,)] = self.query("SELECT max(packed) FROM state")
        state = parse_state(packed_state)
        state.advance_clock(self._boot, monotonic(), unix_time())
        self.state = state
        return state

    def now(self) -> float:
        """Return the cache's own time in seconds, which never goes back, even across reboots."""
        return self.state.time + (monotonic() - self.state.uptime)

    def used_bytes(self) -> int:
        """Return the disk space that the database's pages and the files of large values take."""
        return self._database_bytes() + self.state.file_bytes

    def _database_bytes(self) -> int:
        """Return the size of the database, including pages that are so far only in the log."""
        [(page_count,)] = self.query("PRAGMA page_count")
        return int(page_count) * PAGE_BYTES

    def allow_size(self, size_bytes: int) -> None:
        """Let the cache keep this size through the next size check; 0 ends that."""
        self.allowed_bytes = size_bytes

    def refill_reserve(self) -> None:
        """Resize the file that reserves space for a full disk, to suit the database's size."""
        self.folders.refill_reserve(self._database_bytes())

    # --- the log --------------------------------------------------------------------------------

    def allocate_log_index(self) -> None:
        """Before a write, allocate the log's index where SQLite would leave holes; see `_open`."""
        if not self._may_index_have_holes or self._log_index_descriptor is None:
            return

        growth_bytes = min(self.folders.free_bytes(), MAX_LOG_GROWTH_BYTES)
        region_count = 1 + (self._log_file.stat().st_size + growth_bytes) // LOG_BYTES_PER_REGION
        needed_bytes = region_count * INDEX_REGION_BYTES
        if needed_bytes > self._allocated_index_bytes:
            allocate(self._log_index_descriptor, 0, needed_bytes)
            self._allocated_index_bytes = needed_bytes

    def sync(self) -> None:
        """Wait until all commits so far are on disk. This needs no lock of any kind."""
        sync_data(self._log_file.descriptor)

    def extend_log(self) -> None:
        """Append zeros to a log that has grown, before a `sync`. This needs the directory's lock.

        A sync takes three times as long if the file's size has changed. With the zeros, which
        SQLite ignores and later overwrites, the size changes only once in many syncs.
        """
        size_bytes = self._log_file.stat().st_size
        missing_bytes = -size_bytes % LOG_STEP_BYTES
        max_bytes = min(self.log_limit_bytes, self.state.limit_bytes // LOG_SIZE_DIVISOR)
        is_allowed = size_bytes + missing_bytes <= max_bytes
        if missing_bytes and is_allowed and not self.is_disk_nearly_full:
            with suppress(OSError):  # The commit has succeeded, and does not need the zeros.
                write_all(self._log_file.descriptor, bytes(missing_bytes), size_bytes)

    def is_synced(self, commit_number: int) -> bool:
        """Return whether this commit is known to be on disk. This needs the directory's lock."""
        return commit_number <= self._synced_commit or commit_number <= self._read_synced_commit()

    def _read_synced_commit(self) -> int:
        """Return the number of the last commit that is known to be on disk."""
        self._synced_file.seek(0)
        contents = self._synced_file.read(PAGE_BYTES)
        self._synced_commit = int.from_bytes(verify_and_strip_checksum(contents))
        return self._synced_commit

    def record_synced_commit(self, state: CacheState) -> None:
        """Record that the commit with this state is on disk. This needs the directory's lock."""
        is_same_database = state.id == self.state.id  # It may have been replaced since the commit.
        if is_same_database and not self.is_synced(state.commit_number):
            self._synced_file.seek(0)
            self._synced_file.write(_pack_commit_number(state.commit_number))

    def adjust_log_limit(self) -> None:
        """Choose the size at which SQLite checkpoints its write-ahead log.

        A long log needs fewer checkpoints, each of which writes pages all over a large index. A
        short log is reused sooner, which is faster than growing the file. So the limit grows with
        the database, as far as the cache's size and the free disk space allow.
        """
        free_bytes = self.folders.free_bytes()
        self.is_disk_nearly_full = free_bytes < NEARLY_FULL_BYTES

        cache_limit_bytes = self.folders.cap_to_memory_limit(self.state.limit_bytes)
        wanted_bytes = max(self._database_bytes(), SMALL_DATABASE_LOG_BYTES)
        allowed_by_cache_size = cache_limit_bytes // LOG_SIZE_DIVISOR
        allowed_by_free_space = max(free_bytes // FREE_SPACE_DIVISOR, MIN_LOG_BYTES)
        limit_bytes = min(wanted_bytes, allowed_by_cache_size, allowed_by_free_space, MAX_LOG_BYTES)

        if limit_bytes != self.log_limit_bytes:
            self.query(f"PRAGMA wal_autocheckpoint = {limit_bytes // PAGE_BYTES}")
            # The margin keeps SQLite from truncating the file whenever it is slightly too long.
            self.query(f"PRAGMA journal_size_limit = {limit_bytes * 5 // 4}")
            self.log_limit_bytes = limit_bytes

    def truncate_log(self) -> bool:
        """Checkpoint and truncate SQLite's write-ahead log. Return False if a reader prevents that.

        This needs the directory's lock: before SQLite 3.51.3, a checkpoint that ran at the same
        time as a write could corrupt the database.
        """
        [(is_busy, _, _)] = self.query("PRAGMA wal_checkpoint(TRUNCATE)")
        return not is_busy


def create_database(folder: Path) -> None:
    """Write the files of an empty database into a folder that nobody else uses yet."""
    state = CacheState(
        id=os.urandom(ID_BYTES),
        limit_bytes=_default_size_limit(folder),
        boot=_hash_boot_id(),
        uptime=monotonic(),
        unix_time=unix_time(),
    )

    path = folder / DATABASE_FILE
    path.touch()
    with closing(_connect(path)) as sql:
        _verify_opened_files(path)
        # A half-written folder is never used, so one sync at the end is enough.
        sql.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
        # These two settings take effect only before the first table is created.
        sql.executescript(f"PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = FULL")
        sql.executescript(b";".join(SCHEMA).decode())
        sql.execute("INSERT INTO state VALUES (?)", (state.pack(),))
        sql.executescript("PRAGMA journal_mode = WAL")

    with FileIO(path, "r+") as file:
        sync_data(file.fileno())

    # This file tells later openers which commit the database must have reached. There is none yet.
    replace_file(folder / SYNCED_FILE, _pack_commit_number(0))


def _default_size_limit(folder: Path) -> int:
    """Return the size limit of a new cache: a share of the free space, within fixed bounds."""
    share_bytes = free_disk_bytes(folder) // FREE_SPACE_DIVISOR
    return min(max(share_bytes, MIN_DEFAULT_SIZE_BYTES), MAX_DEFAULT_SIZE_BYTES)


def _has_small_blocks(folder: Path) -> bool:
    """Return whether the blocks of a folder's file system are smaller than SQLite assumes."""
    return 0 < getattr(folder.stat(), "st_blksize", PAGE_BYTES) < PAGE_BYTES


def _require_room_for_index(store: Path) -> None:
    """Raise OSError unless the first region of the log's index has its blocks, or can get them.

    This tries to allocate them in another file, because a quota does not show in the free space.
    """
    with suppress(FileNotFoundError):
        if 512 * (store / LOG_INDEX_FILE).stat().st_blocks >= INDEX_REGION_BYTES:
            return

    trial_path = store / f"trial-{os.getpid()}"
    with FileIO(trial_path, "w") as trial:
        trial_path.unlink()
        allocate(trial.fileno(), 0, 2 * INDEX_REGION_BYTES)


def _connect(path: Path) -> Connection:
    """Open an existing database file. The connection never waits for a lock."""
    # `Path.as_uri` would import `ssl` and `http`, which takes longer than opening the cache.
    absolute_path = "/" + path.as_posix().removeprefix("/")  # on Windows, as in "/C:/cache"
    uri = f"file://{quote(os.fsencode(absolute_path), safe='/:')}?mode=rw"
    sql = Connection(uri, timeout=0, isolation_level=None, check_same_thread=False, uri=True)
    sql.text_factory = bytes
    return sql


def _verify_opened_files(*paths: Path) -> None:
    """Raise FileNotFoundError unless SQLite has opened exactly these files.

    SQLite resolves links, so it opens files by their ordinary path, where another user may have
    substituted different files.
    """
    if not has_open(paths):
        raise FileNotFoundError("its database was replaced while it was being opened")


def _pack_commit_number(commit_number: int) -> bytes:
    return add_checksum(commit_number.to_bytes(8))


def _hash_boot_id() -> int:
    """Return a number that changes whenever the machine restarts, or UNKNOWN_BOOT."""
    boot = boot_id()
    return xxh3_64_intdigest(boot.encode()) if boot else UNKNOWN_BOOT
