"""Evicts entries, in short transactions, to keep a local cache within its size limit and its disk.

Sizes are those on disk: the pages of the database, its write-ahead log, and the files of large
values. `operations/ranking.py` explains the order of eviction.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, Final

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
from .directory import BASE_RESERVE_BYTES, MIN_HEADROOM_BYTES
from .entries import select_headers
from .rows import EntryHeader, parse_header
from .transaction import ROW_OVERHEAD_BYTES, Transaction

MIN_CACHE_BYTES: Final = 4 * 2**20
# The pages that the database needs even for a single value. If that value left no room for them,
# an eviction would remove all other entries, and then the value itself.
MIN_DATABASE_BYTES: Final = 2**16
MIN_EVICTED_BYTES: Final = 2**15  # rows share their pages, so a few rows would often free none

# The limits of one transaction.
MAX_BATCH_ENTRIES: Final = 1000  # entries removed
MAX_BATCH_BYTES: Final = 16 * 2**20  # bytes of values removed from the database
MAX_AGED_ENTRIES: Final = 10_000  # entries marked as no longer new
WORST_LOG_GROWTH_FACTOR: Final = 12  # how many times its usual size a change may take in the log

# The cache's size is checked as soon as one of these limits is reached.
MAX_CHECK_INTERVAL_S: Final = 60.0
MAX_UNCHECKED_BYTES: Final = 2**20
MIN_CHECKS_PER_LOG: Final = 4  # while the write-ahead log fills up once

# The cache leaves free a tenth of the space that it could take on its disk, up to a limit.
HEADROOM_DIVISOR: Final = 10
MAX_HEADROOM_BYTES: Final = 256 * 2**20
# In multiples of the log's size: the log, its reserve, and what is written before the next check.
LOG_OVERHEAD_FACTOR: Final = 3

_UNPINNED: Final = "FROM ranks CROSS JOIN entries USING (position) WHERE pinned_until <= :now"
# The groups of entries to evict. A group is used only if all groups before it are empty.
_EVICTION_GROUPS: Final = (
    # The copies of a cluster's values, the oldest first. Only they have negative priorities.
    f"{_UNPINNED} AND NOT is_new AND priority < 0 ORDER BY priority",
    # The tokens of tags that have not been used for a long time.
    f"{_UNPINNED} AND NOT is_new AND priority BETWEEN {TOKEN_PRIORITY} AND :max_unused_token",
    # Older values, the lowest priority first.
    f"{_UNPINNED} AND NOT is_new AND priority < :min_token ORDER BY priority",
    # Recently written values, the oldest first.
    f"{_UNPINNED} AND is_new AND position > :last_old_position ORDER BY position",
    # Anything but locks. The namespace starts at the second byte of a key.
    "FROM entries LEFT JOIN ranks USING (position) WHERE instr(key, :locks_namespace) != 2",
)


def is_size_check_due(database: Database) -> bool:
    """Return whether enough was written, or enough time has passed, to check the cache's size."""
    state = database.state
    unchecked_bytes = state.written_bytes - state.written_bytes_at_size_check
    max_unchecked_bytes = min(database.log_limit_bytes // MIN_CHECKS_PER_LOG, MAX_UNCHECKED_BYTES)
    if unchecked_bytes > max_unchecked_bytes:
        return True
    return state.time > state.size_checked_at + MAX_CHECK_INTERVAL_S


def compute_capacity(database: Database, uploaded_bytes: int = 0) -> int:
    """Return how many bytes the entries may take, given the size limit and the free disk space.

    ``uploaded_bytes`` is what an unfinished upload has already put on the disk.
    """
    state = database.read_state()
    used_bytes = database.used_bytes()
    available_bytes = used_bytes + uploaded_bytes + database.folders.free_bytes()
    database.adjust_log_limit()

    # Leave some of the disk to other programs.
    headroom_bytes = max(available_bytes // HEADROOM_DIVISOR, MIN_HEADROOM_BYTES)
    headroom_bytes = min(headroom_bytes, MAX_HEADROOM_BYTES)

    # On a nearly full disk, the cache stops growing but does not shrink. Otherwise another program
    # that fills the disk, or a snapshot that keeps deleted files, would empty the cache.
    unchecked_bytes = state.written_bytes - state.written_bytes_at_size_check
    size_at_last_check = max(used_bytes - unchecked_bytes, database.allowed_bytes)
    allowed_by_disk = max(available_bytes - headroom_bytes, size_at_last_check, MIN_CACHE_BYTES)

    limit_bytes = database.folders.cap_to_memory_limit(state.limit_bytes)
    return min(allowed_by_disk, limit_bytes - overhead_bytes(database))


def overhead_bytes(database: Database) -> int:
    """Return how much of the size limit is set aside for the write-ahead log and reserve file."""
    return LOG_OVERHEAD_FACTOR * database.log_limit_bytes + BASE_RESERVE_BYTES


def compute_target_on_full_disk(database: Database, write_bytes: int) -> int:
    """Return the size to evict down to, after the disk has refused a write of ``write_bytes``."""
    database.adjust_log_limit()
    used_bytes = database.used_bytes()
    free_bytes = database.folders.free_bytes()
    bytes_to_free = write_bytes + MIN_HEADROOM_BYTES

    # Part of the write fits into the free space. But if the disk claims to have enough space, a
    # quota must have refused the write, and the free space means nothing.
    if free_bytes < bytes_to_free:
        bytes_to_free -= min(free_bytes, write_bytes)

    if bytes_to_free >= used_bytes:
        return used_bytes  # Even evicting everything would not be enough, so evict nothing.
    return used_bytes - bytes_to_free


def is_worth_storing(
    database: Database, *, size_bytes: int, cost_s: float, capacity_bytes: int
) -> bool:
    """Return whether a value that need not be cached justifies the evictions it would cause.

    A huge value must not displace entries that save far more computing time per byte.

    Args:
        database: The cache's database.
        size_bytes: The space that the value would add.
        cost_s: How long the value took to compute.
        capacity_bytes: How much space all entries together may take.
    """
    fits_without_eviction = database.used_bytes() + size_bytes <= capacity_bytes
    is_huge = HUGE_SHARE * size_bytes > database.state.limit_bytes  # over an eighth of the cache
    if fits_without_eviction or not is_huge:
        return True

    # Add up the unexpired entries whose eviction priority is far above the new value's.
    average_jitter = 0.5  # A real priority includes a random number between 0 and 1.
    priority_gain = gain_of(cost_s / size_bytes, hits=0, draw=average_jitter)
    priority_threshold = database.state.base_priority + WORTH_FACTOR * priority_gain
    [(more_valuable_bytes,)] = database.query(
        "SELECT total(bytes) FROM ranks WHERE priority > ? AND position NOT IN"
        " (SELECT position FROM entries WHERE expires <= ?)",
        (priority_threshold, database.now()),
    )
    return bool(more_valuable_bytes + size_bytes <= capacity_bytes)


def evict_batch(transaction: Transaction, target_bytes: int) -> bool:
    """Do one short step towards a cache of ``target_bytes``. Return whether to call this again.

    A batch of expired entries is deleted even if the cache is small enough. Other entries are
    evicted only if none has expired, and the cache is too large.
    """
    # The order of eviction depends on which entries are still new, so update that first.
    has_more_to_age = _age_new_entries(transaction)
    if has_more_to_age:
        return True

    database = transaction.database
    excess_bytes = database.used_bytes() - target_bytes
    expired = select_headers(database, "expires <= ? LIMIT ?", transaction.now, MAX_BATCH_ENTRIES)
    remove_batch(transaction, expired)

    if excess_bytes > 0:
        if expired:
            return True  # The next step will see how much space that has freed.
        victims = _choose_victims(transaction, max(excess_bytes, MIN_EVICTED_BYTES))
        evicted = remove_batch(transaction, victims)
        if evicted:
            return True

    # The cache is small enough, or nothing is left to evict. Record that its size was checked.
    state = transaction.state
    state.written_bytes_at_size_check = state.written_bytes
    state.size_checked_at = transaction.now
    return False


def remove_batch(transaction: Transaction, headers: Iterable[EntryHeader]) -> list[EntryHeader]:
    """Remove as many of these entries as suit one short transaction, and return those removed."""
    # Even a removal takes space in the write-ahead log, which must fit on the disk.
    database = transaction.database
    affordable_bytes = database.folders.free_bytes() // WORST_LOG_GROWTH_FACTOR
    log_budget_bytes = min(MAX_BATCH_BYTES, database.log_limit_bytes, affordable_bytes)

    removed = []
    for header in headers:
        transaction.remove(header)
        removed.append(header)

        log_budget_bytes -= PAGE_BYTES + header.size_bytes  # what a removal usually adds to the log
        if log_budget_bytes <= 0:
            break
    return removed


def _age_new_entries(transaction: Transaction) -> bool:
    """Clear the flag ``is_new`` of a batch of entries. Return whether more entries are due.

    New entries are evicted last. An entry stops being new once a fixed share of the cache's size
    has been written after it. An entry's position is the number of bytes written before it.
    """
    state = transaction.state
    database = transaction.database
    available_bytes = database.used_bytes() + database.folders.free_bytes()
    protected_bytes = min(state.limit_bytes, available_bytes) // NEWCOMERS_SHARE

    start = state.last_old_position
    end = state.written_bytes - protected_bytes
    if end <= start:
        return False

    # If the range has too many entries for one transaction, stop at the first entry over the limit.
    rows_over_limit = database.query(
        "SELECT position FROM ranks WHERE position > ? AND position < ? LIMIT 1 OFFSET ?",
        (start, end, MAX_AGED_ENTRIES),
    )
    if rows_over_limit:
        [(position,)] = rows_over_limit
        # Each entry takes at least one byte, so a lower position can only come from a corrupt row.
        end = max(position, start + MAX_AGED_ENTRIES)

    database.query("UPDATE ranks SET is_new = 0 WHERE position > ? AND position <= ?", (start, end))
    state.last_old_position = end
    return bool(rows_over_limit)


def _choose_victims(transaction: Transaction, bytes_to_free: int) -> Iterator[EntryHeader]:
    """Yield the entries to evict next, until their sizes add up to ``bytes_to_free``.

    Each evicted value also raises the cache's ``base_priority``, from which the priorities of new
    and newly read values start. Values that are no longer read thus fall behind (GreedyDual).
    """
    state = transaction.state
    max_count = min(bytes_to_free // ROW_OVERHEAD_BYTES + 1, MAX_BATCH_ENTRIES)

    for key, packed_header, priority, size_bytes in _query_candidates(transaction, max_count):
        is_tag_token = priority >= TOKEN_PRIORITY
        if not is_tag_token:
            # Without the cap, new cheap values would inherit the priority of a costly victim.
            capped_priority = min(priority, state.newest_priority)
            state.base_priority = max(state.base_priority, capped_priority)

        yield parse_header(key, packed_header)
        bytes_to_free -= size_bytes
        if bytes_to_free <= 0:
            return


def _query_candidates(transaction: Transaction, max_count: int) -> list[Any]:
    """Return the key, packed header, priority and size of the entries that should go first."""
    state = transaction.state

    # The priorities of tag tokens count up from TOKEN_PRIORITY, in the order of their last use.
    newest_token_priority = TOKEN_PRIORITY + state.tag_token_count
    parameters = {
        "now": transaction.now,
        "min_token": TOKEN_PRIORITY,
        "max_unused_token": newest_token_priority - kept_tokens(state.limit_bytes),
        "last_old_position": state.last_old_position,
        "locks_namespace": LOCKS_MARK,
        "max_count": max_count,
    }

    # Priorities and sizes have no checksum, and may be missing, so they are coerced to numbers.
    columns = f"key, head, ifnull(priority + 0.0, 0), ifnull(bytes + 0, {ROW_OVERHEAD_BYTES})"
    for group in _EVICTION_GROUPS:
        rows = transaction.database.query(f"SELECT {columns} {group} LIMIT :max_count", parameters)
        if rows:
            return rows
    return []


def sweep_orphaned_files(database: Database) -> None:
    """Delete the files of large values that have no entry, as a killed process may leave behind."""
    database.folders.files.mkdir(exist_ok=True)
    candidates = value_files.find_possible_orphans(database.folders, _read_file_ids(database))
    if not candidates:
        return

    # Read the ids again, to spare the files of an upload that has finished since the first read.
    ids_in_use = _read_file_ids(database)

    # Without this sync, a power cut could bring back a removed entry whose file we have deleted.
    database.sync()

    for path, value_id in candidates.items():
        if value_id not in ids_in_use:
            with suppress(OSError):
                path.unlink()


def _read_file_ids(database: Database) -> set[bytes]:
    """Return the ids of all large values that have an entry."""
    rows = database.query("SELECT file_id FROM entries WHERE file_id IS NOT NULL")
    return {file_id for (file_id,) in rows}
