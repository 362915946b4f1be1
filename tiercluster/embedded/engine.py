"""Gives a process access to a local cache's database, with locking, retries and recovery.

A read takes no lock between processes. A write takes the directory's lock for its transaction, and
waits for the disk after releasing the lock. Every database error ends here, as one of four kinds:

    BUSY      another process holds a lock: try again until the timeout
    FULL      the disk is full: evict, and try again
    DAMAGED   reopen the database; if it is still damaged, move it aside and start an empty one
    FAILED    reopen the database; if it fails again, raise Unavailable
"""

from __future__ import annotations

import atexit
import errno
import os
import sqlite3
import struct
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from itertools import batched
from math import inf
from pathlib import Path
from typing import Final, NamedTuple, assert_never
from weakref import WeakValueDictionary

from tiercluster.common.clock import awake_time, monotonic
from tiercluster.errors import TierclusterError, Unavailable
from tiercluster.operations.interface import Overloaded
from tiercluster.operations.local_directory import LocalDirectory
from tiercluster.platforms.portable import system

from . import copy_entries, eviction, value_files
from .background_sync import BackgroundSync
from .copy_entries import CopyUsage, FindCopies
from .database import Database, create_database
from .directory import MIN_HEADROOM_BYTES, CacheFolders, LockBusy, remove_dead_process_markers
from .entries import MAX_PENDING_HITS
from .markers import Marker
from .rows import CorruptionError
from .transaction import Transaction

MIN_POLL_INTERVAL_S: Final = 0.0001  # between two attempts to take a lock
MAX_POLL_INTERVAL_S: Final = 0.002
# A call fails at once if an earlier call has waited this share of its timeout for the same holder.
EQUIVALENT_WAIT_SHARE: Final = 0.9
FUTILE_EVICTION_COOLDOWN_S: Final = 60.0  # after an eviction that did not help on a full disk
MIN_SWEEP_INTERVAL_S: Final = 1.0
SWEEP_INTERVAL_FACTOR: Final = 200  # the pause after a sweep, in multiples of its duration
MAX_ATTEMPTS: Final = 4  # of one call, not counting the waits for a lock

_DATABASE_ERRORS = (
    LockBusy,
    CorruptionError,
    OSError,
    sqlite3.Error,
    UnicodeDecodeError,  # SQLite's messages may quote damaged text.
    struct.error,  # A forged checksum lets any bytes reach a parser.
)


class LockTimeout(Overloaded):
    """Another process has held a lock for as long as the caller was willing to wait."""


class DiskFull(Overloaded):
    """The disk has no space for a write. Reads still work."""


class FailureKind(Enum):
    """The kinds of database errors, by remedy: wait, evict, replace the database, or reopen it."""

    BUSY = auto()
    FULL = auto()
    DAMAGED = auto()
    FAILED = auto()


_FAILURE_BY_SQLITE_CODE = {
    sqlite3.SQLITE_BUSY: FailureKind.BUSY,
    sqlite3.SQLITE_PROTOCOL: FailureKind.BUSY,
    sqlite3.SQLITE_FULL: FailureKind.FULL,
    sqlite3.SQLITE_IOERR_SHMSIZE: FailureKind.FULL,
    sqlite3.SQLITE_IOERR_WRITE: FailureKind.FULL,  # SQLite reports an exceeded quota this way
    sqlite3.SQLITE_IOERR_SHORT_READ: FailureKind.DAMAGED,
    sqlite3.SQLITE_IOERR: FailureKind.FAILED,
    sqlite3.SQLITE_CANTOPEN: FailureKind.FAILED,
    sqlite3.SQLITE_PERM: FailureKind.FAILED,
    sqlite3.SQLITE_READONLY_DIRECTORY: FailureKind.FAILED,
}


def reraise_if_from_signal_handler(error: BaseException) -> None:
    """Re-raise a TimeoutError from the program's own signal handler, which is not a disk error."""
    if isinstance(error, TimeoutError) and error.errno is None:
        raise error


def classify_error(error: BaseException) -> FailureKind:
    """Return which kind of failure an error shows. An unknown error counts as damage."""
    reraise_if_from_signal_handler(error)

    if isinstance(error, LockBusy):
        return FailureKind.BUSY
    if isinstance(error, OSError):
        is_out_of_space = error.errno in (errno.ENOSPC, errno.EDQUOT)
        return FailureKind.FULL if is_out_of_space else FailureKind.FAILED

    # The lowest byte of SQLite's extended error code is the more general primary code.
    extended_code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_OK)
    primary_code = extended_code & 0xFF
    if extended_code in _FAILURE_BY_SQLITE_CODE:
        return _FAILURE_BY_SQLITE_CODE[extended_code]
    return _FAILURE_BY_SQLITE_CODE.get(primary_code, FailureKind.DAMAGED)


class _Stall(NamedTuple):
    """A wait for a lock that timed out: the database stayed at one commit for so many seconds."""

    commit_number: int
    duration_s: float


class Engine:
    """Runs functions on a local cache's database, with locking, retries and recovery.

    All clients and threads of a process that use the same directory share one engine. It opens the
    database on demand. ``timeout_s`` is always how long to wait for another process that holds a
    lock and makes no progress.

    Attributes:
        store_id: The id of the database that was opened last. It is empty before the first use.
        background_sync: The writes that have not waited for the disk, but must reach it soon.
    """

    def __init__(self, parent: Path) -> None:
        self.store_id = b""
        self.background_sync = BackgroundSync()
        self._directory = LocalDirectory(parent)
        self._connection_tokens: set[object] = set()
        self._mutex = threading.RLock()
        self._is_call_running = False

        # These belong to the process that has opened the database.
        self._pid = os.getpid()
        self._folders: CacheFolders | None = None
        self._marker: Marker | None = None
        self._database: Database | None = None

        self._last_stall: _Stall | None = None
        self._futile_eviction_at: float | None = None

    def run[T](self, function: Callable[[Database], T], timeout_s: float) -> T:
        """Call a function with the open database, and return its result.

        After a database error, this waits or recovers, and then calls the function again. Only one
        thread of the process uses the database at a time.
        """
        lock_wait: _LockWait | None = None
        earlier_failures: list[FailureKind] = []

        while True:
            with self._mutex:
                # The mutex is reentrant, so it does not keep out code that interrupts this thread.
                if self._is_call_running:
                    raise Overloaded(
                        "the cache cannot be used from a signal handler or a finalizer that "
                        "interrupted another cache call"
                    )

                try:
                    self._is_call_running = True
                    return self._run_once(function, earlier_failures)
                except TierclusterError:
                    raise  # Some of these are also OSErrors, but they are meant for the caller.
                except _DATABASE_ERRORS as error:
                    failure = classify_error(error)
                    if failure is not FailureKind.BUSY:
                        self._recover_or_raise(error, failure, earlier_failures)
                        earlier_failures.append(failure)
                        continue

                    if lock_wait is None:
                        lock_wait = _LockWait(timeout_s)
                    self._raise_if_lock_is_stuck(lock_wait)
                finally:
                    self._is_call_running = False

            # Another process holds a lock. Wait without the mutex, so that other threads can read.
            lock_wait.sleep()

    def run_locked[T](self, function: Callable[[Database], T], timeout_s: float) -> T:
        """Call a function like `run`, under the lock that keeps other processes from writing."""

        def call_under_lock(database: Database) -> T:
            return database.folders.run_locked(partial(function, database))

        return self.run(call_under_lock, timeout_s)

    def folders(self, timeout_s: float) -> CacheFolders:
        """Return the cache's folders, without checking that they are still in place.

        That suffices to open a file that a read has just named, since no name is used twice.
        """
        return self._folders or self.run(lambda database: database.folders, timeout_s)

    # --- writing --------------------------------------------------------------------------------

    def write[T](
        self, make_changes: Callable[[Transaction], T], timeout_s: float, *, size_bytes: int = 0
    ) -> T:
        """Commit a transaction, sync it to disk if necessary, and evict if that is due.

        Args:
            make_changes: Is called with the transaction. Its result is returned.
            timeout_s: How long to wait for another process's lock.
            size_bytes: About how much the changes add, in case space must be freed on a full disk.
        """
        commit = partial(self._commit, make_changes, timeout_s)
        result, transaction = self.retry_if_disk_full(commit, timeout_s, needed_bytes=size_bytes)

        try:
            if transaction.needs_sync:
                self._sync(transaction, timeout_s)
        finally:
            _remove_obsolete_files(transaction)

        if eviction.is_size_check_due(transaction.database):
            with suppress(TierclusterError):  # The write has succeeded. The next one will evict.
                self._enforce_size_limit(timeout_s)
        return result

    def write_without_sync[T](
        self, make_changes: Callable[[Transaction], T], timeout_s: float
    ) -> T:
        """Commit a transaction that a power cut may undo. This never evicts."""
        result, transaction = self._commit(make_changes, timeout_s)
        _remove_obsolete_files(transaction)
        return result

    def _commit[T](
        self, make_changes: Callable[[Transaction], T], timeout_s: float
    ) -> tuple[T, Transaction]:
        """Run ``make_changes`` in a transaction. Return its result and the finished transaction."""

        def run_transaction(database: Database) -> tuple[T, Transaction]:
            if database.is_log_oversized and not database.truncate_log():
                # Make writers wait, or overlapping readers would let the log grow without end.
                raise LockBusy

            database.allocate_log_index()
            transaction = Transaction(database)
            result = transaction.run(make_changes)
            if transaction.needs_sync:
                database.extend_log()
            return result, transaction

        return self.run_locked(run_transaction, timeout_s)

    def _sync(self, transaction: Transaction, timeout_s: float) -> None:
        """Wait until a committed transaction is on disk, and record that it is."""
        state = transaction.state
        try:
            transaction.database.sync()
            self.run_locked(lambda database: database.record_synced_commit(state), timeout_s)
        except TierclusterError:
            raise  # Some of these are also OSErrors, but they need no translation.
        except OSError as error:
            raise self.to_public_error(error) from error

    def flush_hits(self, *, force: bool = False) -> None:
        """Save the hit counts that this process keeps in memory, so that they delay eviction.

        Unless ``force`` is set, this does nothing until a flush is due. It never waits for a lock.
        """
        database = self._database
        if database is None:
            return

        if force:
            if not database.pending_hits:
                return
        elif database.flush_hits_at > database.now():
            return  # No flush is due yet.

        try:
            # Every transaction saves the pending hits, so an empty one is enough.
            self.write_without_sync(lambda _transaction: None, timeout_s=0.0)
        except TierclusterError:
            # A later read schedules another attempt. Drop the counts if they take too much memory.
            database.flush_hits_at = inf
            if len(database.pending_hits) >= MAX_PENDING_HITS:
                database.pending_hits = {}

    # --- freeing space --------------------------------------------------------------------------

    def _enforce_size_limit(self, timeout_s: float) -> None:
        """Delete orphaned files and expired entries, and evict until the cache fits its limit."""
        self.sweep_orphaned_files_if_due(timeout_s)
        capacity_bytes = self.run(eviction.compute_capacity, timeout_s)
        self.retry_if_disk_full(lambda: self.evict(capacity_bytes, timeout_s), timeout_s)
        self.run(lambda database: database.allow_size(0), timeout_s)
        self.run(Database.refill_reserve, timeout_s)

    def evict(self, target_bytes: int, timeout_s: float) -> None:
        """Evict entries, in short transactions, until the cache takes at most ``target_bytes``."""
        evict_batch = partial(eviction.evict_batch, target_bytes=target_bytes)
        has_more_work = True
        while has_more_work:
            has_more_work = self.commit_job_step(evict_batch, timeout_s)

    def commit_job_step[T](self, step: Callable[[Transaction], T], timeout_s: float) -> T:
        """Commit one step of a long job, such as an eviction, and return the step's result.

        The commit is not synced to disk.
        """
        started_at = awake_time()
        if self.run(lambda database: database.is_disk_nearly_full, timeout_s):
            self.try_truncate_log(timeout_s)
        result = self.write_without_sync(step, timeout_s)

        # Other processes poll for the write lock. After a slow step, give them time to take it.
        duration_s = awake_time() - started_at
        if duration_s > 2 * MAX_POLL_INTERVAL_S:
            time.sleep(MAX_POLL_INTERVAL_S)
        return result

    def retry_if_disk_full[T](
        self, write: Callable[[], T], timeout_s: float, *, needed_bytes: int = 0
    ) -> T:
        """Call ``write``. If the disk is full, free ``needed_bytes``, and call it once more.

        Evicting may not help: another program may take the space that we free, or the evicted files
        may still be mapped. Evicting for every write would then empty the cache, so a futile
        eviction is followed by a cooldown, in which `DiskFull` is simply raised.
        """
        try:
            return write()
        except DiskFull:
            if self._is_in_eviction_cooldown():
                raise

        # Start the cooldown now, in case the lines below raise, and cancel it if they succeed.
        self._futile_eviction_at = awake_time()
        self._free_disk_space(needed_bytes, timeout_s)
        result = write()
        self._futile_eviction_at = None

        self.run(Database.refill_reserve, timeout_s)
        return result

    def _is_in_eviction_cooldown(self) -> bool:
        """Return whether an eviction has recently failed to make space on a full disk."""
        evicted_at = self._futile_eviction_at
        return evicted_at is not None and awake_time() < evicted_at + FUTILE_EVICTION_COOLDOWN_S

    def _free_disk_space(self, needed_bytes: int, timeout_s: float) -> None:
        """Make space on a full disk for a write of ``needed_bytes``."""
        # Evicting needs some space itself, so first free what can go without a transaction.
        self.run(lambda database: database.folders.release_reserve(), timeout_s)
        removed_copies = self.remove_copies(copy_entries.find_all, timeout_s)
        self.sweep_orphaned_files(timeout_s)
        self.try_truncate_log(timeout_s)
        if removed_copies.size_bytes >= needed_bytes + MIN_HEADROOM_BYTES:
            return

        needed_bytes = max(needed_bytes - removed_copies.size_bytes, 0)
        compute_target = partial(eviction.compute_target_on_full_disk, write_bytes=needed_bytes)
        target_bytes = self.run(compute_target, timeout_s)
        self.evict(target_bytes, timeout_s)

        # The database file shrinks only at a checkpoint.
        self.try_truncate_log(timeout_s)

    def remove_copies(self, find: FindCopies, timeout_s: float) -> CopyUsage:
        """Remove the copies of a cluster's values that ``find`` returns, even on a full disk."""
        copies = self.run(partial(copy_entries.remove_files, find), timeout_s)
        for batch in batched(copies, eviction.MAX_BATCH_ENTRIES, strict=False):
            self.write_without_sync(partial(copy_entries.remove_entries, batch), timeout_s)
        return CopyUsage.of(copies)

    def remove_unused_copies(self, timeout_s: float) -> None:
        """Remove the copies of a cluster's values that nobody has used for a week."""
        self.remove_copies(copy_entries.find_unused, timeout_s)
        with suppress(Overloaded):  # At worst, the next search comes early.
            self.run_locked(copy_entries.note_search_for_unused, timeout_s=0.0)

    def try_truncate_log(self, timeout_s: float) -> None:
        """Checkpoint and truncate SQLite's write-ahead log, unless another process prevents it."""
        with suppress(Overloaded):  # A later checkpoint will do it.
            self.run_locked(Database.truncate_log, timeout_s)

    def sweep_orphaned_files(self, timeout_s: float) -> None:
        """Delete the files of large values that belong to no entry."""
        self.run(eviction.sweep_orphaned_files, timeout_s)

    def sweep_orphaned_files_if_due(self, timeout_s: float) -> None:
        """Delete unused copies, and files that have no entry, unless that was done recently."""
        if self.run(lambda database: database.now() < database.state.next_sweep_at, timeout_s):
            return

        started_at = awake_time()
        with suppress(Overloaded):  # The next sweep tries again.
            self.remove_unused_copies(timeout_s=0.0)
        self.sweep_orphaned_files(timeout_s)
        duration_s = awake_time() - started_at

        # The longer a sweep takes, the rarer it is, so that sweeps take a tiny share of the time.
        interval_s = max(SWEEP_INTERVAL_FACTOR * duration_s, MIN_SWEEP_INTERVAL_S)
        interval_s = min(interval_s, eviction.MAX_CHECK_INTERVAL_S)

        def schedule_next_sweep(transaction: Transaction) -> None:
            transaction.state.next_sweep_at = transaction.now + interval_s

        with suppress(Overloaded):  # At worst, the next sweep comes early.
            self.write_without_sync(schedule_next_sweep, timeout_s=0.0)

    # --- failures -------------------------------------------------------------------------------

    def _run_once[T](
        self, function: Callable[[Database], T], earlier_failures: list[FailureKind]
    ) -> T:
        """Call a function with the database, which is first opened or reopened if necessary."""
        database = self._database

        # While this process was suspended, another host may have taken over the directory.
        has_marker_expired = self._marker is not None and self._marker.valid_until < monotonic()
        if (
            database is None
            or has_marker_expired
            or self._pid != os.getpid()  # A forked child must not use its parent's connection.
            or not database.is_current()  # The files were removed or replaced.
        ):
            database = None
            self._close_and_unregister()

        if FailureKind.DAMAGED in earlier_failures:
            return self._run_or_quarantine(function)
        return function(database or self._open_database())

    def _run_or_quarantine[T](self, function: Callable[[Database], T]) -> T:
        """Retry a function that has found the database damaged. If it still is, move it aside.

        The retry holds the write lock, for two reasons. The first attempt may merely have met
        another process that was replacing the database. And only one process must move it.
        """
        folders = self._open_folders()

        def retry() -> T:
            try:
                return function(self._database or self._open_database())
            except _DATABASE_ERRORS as error:
                if classify_error(error) is FailureKind.DAMAGED:
                    self._close_database()
                    folders.quarantine_store(error)
                raise

        return folders.run_locked(retry)

    def _recover_or_raise(
        self, error: Exception, failure: FailureKind, earlier_failures: list[FailureKind]
    ) -> None:
        """Prepare to retry a call after a database error, or raise if a retry would not help.

        Args:
            error: The error.
            failure: The kind of the error.
            earlier_failures: How the call's earlier attempts have failed.
        """
        is_repeated = failure in earlier_failures
        attempt_count = len(earlier_failures) + 1

        match failure:
            case FailureKind.FULL:
                if self._folders is not None:
                    with suppress(OSError):
                        self._folders.release_reserve()
                # If the database is open, let the error reach the caller, which can evict entries.
                # If not, the space that was just released may be enough to open it.
                should_retry = not is_repeated and self._database is None
            case FailureKind.FAILED:
                self._close_and_unregister()  # The retry reopens the database.
                should_retry = not is_repeated
            case FailureKind.DAMAGED | FailureKind.BUSY:
                self._close_and_unregister()
                should_retry = attempt_count < MAX_ATTEMPTS
            case _:
                assert_never(failure)

        if not should_retry:
            raise self.to_public_error(error) from error

    def to_public_error(self, error: Exception) -> Unavailable:
        """Translate an error of the disk or of SQLite into the error that the user should see."""
        reason = getattr(error, "strerror", None) or error
        if classify_error(error) is FailureKind.FULL:
            return DiskFull(
                f"cannot write to {self._directory.name}: {reason}; if its disk is full, free some "
                "space, or remove that directory to empty the cache"
            )
        return Unavailable(f"cannot use the local cache in {self._directory.name}: {reason}")

    def _raise_if_lock_is_stuck(self, wait: _LockWait) -> None:
        """Raise `LockTimeout` if another process has held the lock too long without a commit.

        If an earlier call has already timed out at the same commit, this raises at once. A stopped
        process thus costs one timeout in all, and not one for each call.
        """
        commit_number = self._read_commit_number()
        stalled_s = wait.seconds_without_progress(commit_number)

        last_stall = self._last_stall
        has_timed_out_before = (
            last_stall is not None
            and last_stall.commit_number == commit_number
            and last_stall.duration_s >= EQUIVALENT_WAIT_SHARE * wait.timeout_s
        )
        if not has_timed_out_before:
            if stalled_s < wait.timeout_s:
                return  # The caller should keep waiting.
            self._last_stall = _Stall(commit_number, stalled_s)  # Later calls need not wait.

        raise LockTimeout(
            f"another process has locked {self._directory.name} and makes no progress; if it was "
            "stopped with Ctrl-Z, resume or end it"
        )

    def _read_commit_number(self) -> int:
        """Return the number of the latest commit, or 0 if the database is closed or unreadable."""
        if self._database is not None:
            with suppress(*_DATABASE_ERRORS):
                return self._database.read_state().commit_number
        return 0

    # --- opening and closing --------------------------------------------------------------------

    def _open_folders(self) -> CacheFolders:
        """Open the cache's directory and register this process there, unless that is done."""
        if self._folders is None or self._marker is None:
            self._folders = CacheFolders(self._directory)
            self._marker = self._folders.register_process()
        return self._folders

    def _open_database(self) -> Database:
        """Open the database, creating an empty one if there is none."""
        folders = self._open_folders()
        if not folders.store.exists():
            folders.run_locked(lambda: folders.create_store(create_database))

        database = Database(folders)
        self._database = database
        self.store_id = database.state.id

        stall = self._last_stall
        if stall is not None and stall.commit_number != database.state.commit_number:
            self._last_stall = None  # The process that was stuck has moved on.
        return database

    def connect(self) -> object:
        """Register a new connection, and return a token to pass to `disconnect`."""
        token = object()
        self._connection_tokens.add(token)
        return token

    def disconnect(self, token: object, *, may_block: bool) -> None:
        """Unregister a connection, and close the database if that was the last one.

        A finalizer must pass ``may_block=False``, because its thread may be holding any lock.
        """
        self._connection_tokens.discard(token)
        if self._connection_tokens:
            return

        # If another thread has the mutex, skipping the close is safe: that thread is either closing
        # the database, or has a new connection that will disconnect later.
        if may_block:
            self.close()
        elif self._mutex.acquire(blocking=False):
            try:
                self.close()
            finally:
                self._mutex.release()

    def close(self) -> None:
        """Save the pending hit counts and writes, and close the database until its next use."""
        with self._mutex:
            if self._is_call_running:
                return  # A signal handler or a finalizer has interrupted a call in this thread.

            self.background_sync.finish()
            with suppress(OSError):
                if self._database is not None and self._database.is_current():
                    self.flush_hits(force=True)
            self._close_and_unregister()

    def _close_database(self) -> None:
        database = self._database
        self._database = None
        if database is not None:
            database.close()

    def _close_and_unregister(self) -> None:
        """Close the database, and remove the marker that shows that this process is using it."""
        # Work on local copies, because a finalizer may enter this method again at any line.
        was_open = self._database is not None
        folders = self._folders
        marker = self._marker
        self._close_database()

        # A forked child must leave its parent's marker alone.
        if folders is not None and marker is not None and self._pid == os.getpid():
            marker.remove()
            with suppress(OSError):
                # Counting also removes the markers of killed workers, which keep other hosts out.
                # The last process to leave reserves disk space with which to reopen the database.
                is_last_process = folders.count_processes() == 0
                if is_last_process and was_open:
                    folders.refill_reserve()

        self._marker = None
        self._folders = None
        self._pid = os.getpid()


class _LockWait:
    """One call's wait for a lock. Its timer restarts whenever another process commits."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._commit_number: int | None = None
        self._last_progress_at = 0.0
        self._poll_interval_s = MIN_POLL_INTERVAL_S

    def seconds_without_progress(self, commit_number: int) -> float:
        """Record the latest commit number, and return for how many seconds it has not changed."""
        if commit_number != self._commit_number:
            self._commit_number = commit_number
            self._last_progress_at = awake_time()
        return awake_time() - self._last_progress_at

    def sleep(self) -> None:
        """Sleep until the next attempt, with exponential backoff."""
        time.sleep(self._poll_interval_s)
        self._poll_interval_s = min(2 * self._poll_interval_s, MAX_POLL_INTERVAL_S)


def _remove_obsolete_files(transaction: Transaction) -> None:
    """Delete the files of the large values that a committed transaction has removed."""
    for manifest in transaction.obsolete_files:
        value_files.remove(transaction.database.folders, manifest)


# --- the engines of this process ------------------------------------------------------------------

_engines = WeakValueDictionary[Path, Engine]()
_engines_lock = threading.RLock()
_engines_locked_for_fork: list[Engine] = []


def get_engine(parent: Path) -> Engine:
    """Return this process's engine for the cache in a directory, creating it on first use."""
    with _engines_lock:
        engine = _engines.get(parent)
        if engine is None:
            # The lock is reentrant, so a signal handler may have added an engine in the meantime.
            engine = _engines.setdefault(parent, Engine(parent))
        return engine


@atexit.register
def _close_all_engines() -> None:
    """Close all databases at exit, and clean up after worker processes that did not."""
    with _engines_lock:
        engines = list(_engines.values())

    for engine in engines:
        engine.close()
        remove_dead_process_markers(engine._directory)


def _before_fork() -> None:
    """Close all databases, and keep other threads from reopening them until the fork is over.

    In the child, an open SQLite connection would believe that it holds the parent's locks.
    """
    _engines_lock.acquire()
    for engine in list(_engines.values()):
        engine._mutex.acquire()
        _engines_locked_for_fork.append(engine)
        engine.close()


def _after_fork() -> None:
    """Release the locks of `_before_fork`. In the child, too, the forking thread owns them."""
    while _engines_locked_for_fork:
        engine = _engines_locked_for_fork.pop()
        engine._mutex.release()
    _engines_lock.release()


system.register_at_fork(
    before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork
)
