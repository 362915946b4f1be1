"""Keeps the store within its size and its disk, in short steps, by `operations/ranking.py`.

Sizes are those on disk: the pages of the database, its log, and the files of large values.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from tiercluster.operations.ranking import (
    HUGE_SHARE,
    NEWCOMERS_SHARE,
    TOKEN_PRIORITY,
    WORTH_FACTOR,
    gain_of,
    kept_tokens,
)
from tiercluster.values.keys import LOCKS_MARK

from . import value_files
from .database import PAGE_BYTES, Database
from .directory import MIN_SPARE_BYTES, RESERVE_BYTES
from .entries import ROW_BYTES, Transaction, heads_where
from .rows import Head, read_head

MIN_SIZE_BYTES: Final = 4 * 2**20  # of a cache
STEP_ENTRIES: Final = 1000  # the most entries that one transaction removes
STEP_BYTES: Final = 16 * 2**20  # the most bytes of database values that one transaction removes
MIN_EVICTED_BYTES: Final = 2**15  # rows share their pages, so a few would often free none
STEP_SETTLED: Final = 10_000  # the most entries that one transaction marks as no longer recent
WRITE_FACTOR: Final = 12  # how many times its usual size a change may take in the log
TIDY_S: Final = 60.0  # between two searches for expired entries, if little is written
MAX_UNCHECKED_BYTES: Final = 2**20  # the most that is written between two checks of the size
# The cache leaves a share of the space that it could take on its disk, up to a limit.
SPARE_SHARE: Final = 10
MAX_SPARE_BYTES: Final = 256 * 2**20
LOGS_OF_OVERHEAD: Final = 3  # for the log, its reserve, and what is written before the next check
CHECKS_A_LOG: Final = 4  # how often, at least, the size is checked while the log fills


def is_due(database: Database) -> bool:
    """Return whether to check the cache's size for eviction, after enough writes or enough time."""
    state = database.state
    unchecked_bytes = min(database.log_bytes // CHECKS_A_LOG, MAX_UNCHECKED_BYTES)
    has_grown = state.position - state.tidied > unchecked_bytes
    return has_grown or state.time > state.tidied_at + TIDY_S


def capacity(database: Database, written_bytes: int = 0) -> int:
    """Return how many bytes the entries may take, given the size limit and the free disk space.

    ``written_bytes`` is what an unfinished upload has already put on the disk.

    On a disk that is nearly full, the cache only ceases to grow. If it shrank until there is space,
    another program that fills the disk, or a snapshot that keeps deleted files, would empty it.
    """
    state = database.read_state()
    used_bytes = database.used_bytes()
    disk_bytes = used_bytes + written_bytes + database.folders.free_bytes()
    database.fit_log()
    earlier_bytes = used_bytes - (state.position - state.tidied)
    spare_bytes = min(max(disk_bytes // SPARE_SHARE, MIN_SPARE_BYTES), MAX_SPARE_BYTES)
    on_disk = max(disk_bytes - spare_bytes, earlier_bytes, MIN_SIZE_BYTES)
    limit_bytes = database.folders.limit_to_memory(state.limit_bytes)
    return min(on_disk, limit_bytes - LOGS_OF_OVERHEAD * database.log_bytes - RESERVE_BYTES)


def room_on_full_disk(size_bytes: int, database: Database) -> int:
    """Return the size to evict down to, after the disk has refused a write of ``size_bytes``.

    If even evicting everything would not be enough, return the present size.
    """
    database.fit_log()
    used_bytes = database.used_bytes()
    needed_bytes = size_bytes + MIN_SPARE_BYTES
    left_bytes = database.folders.free_bytes()
    if left_bytes < needed_bytes:  # else a quota is exceeded, and the free space means nothing
        needed_bytes -= min(left_bytes, size_bytes)
    return used_bytes - needed_bytes if needed_bytes < used_bytes else used_bytes


def is_worth_it(database: Database, size_bytes: int, cost_s: float, room_bytes: int) -> bool:
    """Return whether a value that need not be cached justifies the evictions it would cause.

    It does if it fits anyway, or takes at most 1 / HUGE_SHARE of the cache. A larger value must not
    displace entries that save far more computing time per byte.
    """
    excess_bytes = database.used_bytes() + size_bytes - room_bytes
    if excess_bytes <= 0 or HUGE_SHARE * size_bytes <= database.state.limit_bytes:
        return True
    highest = database.state.clock + WORTH_FACTOR * gain_of(cost_s / size_bytes, 0, 0.5)
    [(dearer_bytes,)] = database.query(
        "SELECT total(bytes) FROM ranks WHERE priority > ? AND position NOT IN"
        " (SELECT position FROM entries WHERE expires <= ?)",
        (highest, database.now()),
    )
    return bool(dearer_bytes + size_bytes <= room_bytes)


def step(room_bytes: int, change: Transaction) -> bool:
    """Delete one batch of expired entries, or else evict live ones; True if more work remains.

    Live entries are evicted only while the cache takes more than ``room_bytes`` on disk.
    """
    database = change.database
    if not _settle(change):
        return True
    excess_bytes = database.used_bytes() - room_bytes
    expired = heads_where(database, "expires <= ? LIMIT ?", change.now, STEP_ENTRIES)
    remove_some(change, expired)
    if excess_bytes > 0:
        wanted_bytes = max(excess_bytes, MIN_EVICTED_BYTES)
        if expired or remove_some(change, _victims(change, wanted_bytes)):
            return True
    change.state.tidied = change.state.position
    change.state.tidied_at = change.now
    return False


def remove_some(change: Transaction, heads: Iterable[Head]) -> list[Head]:
    """Delete the first of these entries, as many as suit one short transaction; return those."""
    removed = []
    database = change.database
    affordable_bytes = database.folders.free_bytes() // WRITE_FACTOR
    left_bytes = min(STEP_BYTES, database.log_bytes, affordable_bytes)
    for head in heads:
        change.remove(head)
        removed.append(head)
        left_bytes -= PAGE_BYTES + head.size_bytes  # what it usually adds to the log
        if left_bytes <= 0:
            break
    return removed


def _settle(change: Transaction) -> bool:
    """Mark a batch of entries as no longer recently written, so that they are evicted normally.

    Recently written entries are evicted last. Return False if more remain to be marked.
    """
    state = change.state
    disk_bytes = change.database.used_bytes() + change.database.folders.free_bytes()
    share_bytes = min(state.limit_bytes, disk_bytes) // NEWCOMERS_SHARE
    last = state.position - share_bytes
    if last <= state.settled:
        return True
    beyond = change.database.query(
        "SELECT position FROM ranks WHERE position > ? AND position < ? LIMIT 1 OFFSET ?",
        (state.settled, last, STEP_SETTLED),
    )
    reached = max(beyond[0][0], state.settled + STEP_SETTLED) if beyond else last
    statement = "UPDATE ranks SET is_new = 0 WHERE position > ? AND position <= ?"
    change.database.query(statement, (state.settled, reached))
    state.settled = reached
    return not beyond


def _victims(change: Transaction, wanted_bytes: int) -> Iterator[Head]:
    """Yield the entries to evict next, until they add up to ``wanted_bytes``.

    They come from the first non-empty class of: unused tag tokens, older entries by priority,
    recent entries by age, and anything but locks.
    """
    state = change.state
    unused = TOKEN_PRIORITY + state.tokens - kept_tokens(state.limit_bytes)
    ranked = "FROM ranks CROSS JOIN entries USING (position) WHERE pinned_until <= ?1 AND"
    classes = (
        (f"{ranked} NOT is_new AND priority BETWEEN {TOKEN_PRIORITY} AND ?2", unused),
        (f"{ranked} NOT is_new AND priority < ?2 ORDER BY priority", TOKEN_PRIORITY),
        (f"{ranked} is_new AND position > ?2 ORDER BY position", state.settled),
        ("FROM entries LEFT JOIN ranks USING (position) WHERE instr(key, ?2) != 2", LOCKS_MARK),
    )
    columns = f"key, head, ifnull(priority + 0.0, 0), ifnull(bytes + 0, {ROW_BYTES})"
    most = min(wanted_bytes // ROW_BYTES + 1, STEP_ENTRIES)
    for source, bound in classes:
        statement = f"SELECT {columns} {source} LIMIT ?3"
        if rows := change.database.query(statement, (change.now, bound, most)):
            break
    for key, packed, priority, size_bytes in rows:
        if priority < TOKEN_PRIORITY:
            state.clock = max(state.clock, min(priority, state.newest))
        yield read_head(key, packed)
        wanted_bytes -= size_bytes
        if wanted_bytes <= 0:
            return


def sweep(database: Database) -> None:
    """Remove the files that have no entry, which a process has left when it was killed."""

    def known() -> set[bytes]:
        rows = database.query("SELECT file_id FROM entries WHERE file_id IS NOT NULL")
        return {id for (id,) in rows}

    database.folders.files.mkdir(exist_ok=True)
    if suspects := value_files.unmarked(database.folders, known()):
        stored = known()  # again: a writer stores its entry, and only then removes its marker
        database.sync()  # or a power cut could bring back a costly entry without its file
        for path in [path for path, id in suspects.items() if id not in stored]:
            with suppress(OSError):
                path.unlink()
