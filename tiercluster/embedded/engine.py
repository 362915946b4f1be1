"""A process's use of one directory: its threads take turns, wait for others, and recover.

A read takes no lock between processes. A change takes the directory's lock for its transaction, and
waits for the disk after that. Every failure ends here, as one of:

    BUSY      another process has a lock: try again, until the deadline
    FULL      evict, and try again
    DAMAGED   open it anew; if it is still damaged, set it aside and begin with an empty store
    FAILED    open it anew; then raise Unavailable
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
from math import inf
from pathlib import Path
from typing import Final, TypeVar, assert_never
from weakref import WeakValueDictionary

from tiercluster.common.clock import awake_time, monotonic
from tiercluster.errors import TierclusterError, Unavailable
from tiercluster.operations.interface import Overloaded
from tiercluster.operations.local_directory import LocalDirectory
from tiercluster.platforms.portable import system

from . import eviction, value_files
from .database import Database, create_database
from .directory import Folders, Locked, Marker, forget_dead_users
from .entries import MAX_UNREPORTED, Transaction
from .rows import Damaged

T = TypeVar("T")

MIN_POLL_S: Final = 0.0001  # between two tries for a lock
MAX_POLL_S: Final = 0.002
# Fail at once if an earlier call has waited this share of our timeout in vain.
SAME_WAIT_SHARE: Final = 0.9
VAIN_EVICTION_S: Final = 60.0  # between two evictions that give a full disk no room
MIN_SWEEP_PAUSE_S: Final = 1.0
SWEEP_PAUSE_FACTOR: Final = 200  # the pause after a sweep, in multiples of its duration
MAX_TRIES: Final = 4  # of one piece of work, not counting waits

# SQLite's messages may quote damaged text, and a forged checksum lets anything reach a decoder.
_ERRORS = Locked, Damaged, OSError, sqlite3.Error, UnicodeDecodeError, struct.error


class Blocked(Overloaded):
    """Another process has held a lock for as long as the caller would wait."""


class DiskFull(Overloaded):
    """The disk has no room for a change. Reads go on."""


class Failure(Enum):
    """The kinds of database errors, by remedy: wait, evict, replace the database, or reopen it."""

    BUSY = auto()
    FULL = auto()
    DAMAGED = auto()
    FAILED = auto()


_FAILURES = {
    sqlite3.SQLITE_BUSY: Failure.BUSY,
    sqlite3.SQLITE_PROTOCOL: Failure.BUSY,
    sqlite3.SQLITE_FULL: Failure.FULL,
    sqlite3.SQLITE_IOERR_SHMSIZE: Failure.FULL,
    sqlite3.SQLITE_IOERR_WRITE: Failure.FULL,  # SQLite reports an exceeded quota this way
    sqlite3.SQLITE_IOERR_SHORT_READ: Failure.DAMAGED,
    sqlite3.SQLITE_IOERR: Failure.FAILED,
    sqlite3.SQLITE_CANTOPEN: Failure.FAILED,
    sqlite3.SQLITE_PERM: Failure.FAILED,
    sqlite3.SQLITE_READONLY_DIRECTORY: Failure.FAILED,
}


def raise_if_interruption(error: BaseException) -> None:
    """Re-raise a TimeoutError from the program's own signal handler: it is no disk error."""
    if isinstance(error, TimeoutError) and error.errno is None:
        raise error


def failure_of(error: BaseException) -> Failure:
    raise_if_interruption(error)
    if isinstance(error, Locked):
        return Failure.BUSY
    if isinstance(error, OSError):
        return Failure.FULL if error.errno in (errno.ENOSPC, errno.EDQUOT) else Failure.FAILED
    code = getattr(error, "sqlite_errorcode", 0)  # its lowest byte is the general kind
    return _FAILURES.get(code) or _FAILURES.get(code & 0xFF, Failure.DAMAGED)


class Engine:
    """Runs work on a local cache's database, with locking, retries and recovery.

    All clients and threads of a process that use the directory share one engine. It opens the store
    on demand. ``wait_s`` is always how long to wait for another process.

    Attributes:
        connections: A token for each open connection; see `leave`.
        store_id: The id of the database that was opened last.
    """

    def __init__(self, parent: Path) -> None:
        self.connections = set[object]()
        self.store_id = b""
        self._directory = LocalDirectory(parent)
        self._mutex = threading.RLock()
        self._is_working = False
        self._pid = os.getpid()
        self._folders: Folders | None = None
        self._marker: Marker | None = None
        self._database: Database | None = None
        self._vain_wait = -1, 0.0  # the commit that the store has stayed at, and for how long
        self._evicted_in_vain_at = -inf

    def read(self, work: Callable[[Database], T], wait_s: float) -> T:
        """Call ``work`` with the open database. After a failure, it may be called again."""
        wait: _Wait | None = None
        failures: list[Failure] = []
        while True:
            with self._mutex:
                if self._is_working:
                    raise Overloaded("a signal handler or a finalizer has interrupted another call")
                try:
                    self._is_working = True
                    return self._attempt(work, failures)
                except TierclusterError:  # some are OSErrors
                    raise
                except _ERRORS as error:
                    if (failure := failure_of(error)) is not Failure.BUSY:
                        self._recover(failure, error, failures)
                        continue
                    wait = wait or _Wait(wait_s)
                    self._check_patience(wait)
                finally:
                    self._is_working = False
            wait.pause()

    def locked(self, work: Callable[[Database], T], wait_s: float) -> T:
        """Call ``work`` like `read`, under the lock that keeps other processes from writing."""
        return self.read(lambda database: database.folders.locked(partial(work, database)), wait_s)

    def write(self, change: Callable[[Transaction], T], wait_s: float, size_bytes: int = 0) -> T:
        """Commit a change, sync it to disk if necessary, and evict if that is due.

        ``size_bytes`` estimates what the change adds, in case room must be made on a full disk.
        """
        commit = partial(self._commit, change, wait_s)
        result, done = self.with_room(commit, size_bytes, wait_s)
        try:
            if done.needs_sync:
                done.database.sync()
                self.locked(lambda database: database.note_synced(done.state), wait_s)
        except TierclusterError:
            raise
        except OSError as error:
            raise self.public_error(error) from error
        finally:
            _remove_files(done)
        if eviction.is_due(done.database):
            with suppress(TierclusterError):  # the next write continues the eviction
                self.sweep_if_due(wait_s)
                room_bytes = self.read(eviction.capacity, wait_s)
                self.with_room(partial(self.evict, room_bytes, wait_s), 0, wait_s)
                self.read(Database.keep_reserve, wait_s)
        return result

    def write_unsynced(self, change: Callable[[Transaction], T], wait_s: float) -> T:
        """Commit a change that a power cut may undo."""
        result, done = self._commit(change, wait_s)
        _remove_files(done)
        return result

    def _commit(self, change: Callable[[Transaction], T], wait_s: float) -> tuple[T, Transaction]:
        def commit(database: Database) -> tuple[T, Transaction]:
            if database.is_log_too_long and not database.shrink():
                # Pause the writers, or overlapping readers would keep the log from ever shrinking.
                raise Locked
            transaction = Transaction(database)
            return transaction.run(change), transaction

        return self.locked(commit, wait_s)

    def report_hits(self, *, at_once: bool = False) -> None:
        """Write this process's buffered hit counts to the database, where they delay eviction.

        This happens only when due, or with ``at_once``, and never waits for another process.
        """
        database = self._database
        if database and (database.hits if at_once else database.report_at <= database.now()):
            try:
                self.write_unsynced(lambda _: None, 0.0)
            except TierclusterError:
                database.report_at = inf
                if len(database.hits) >= MAX_UNREPORTED:
                    database.hits = {}

    # --- room -----------------------------------------------------------------------------------

    def evict(self, room_bytes: int, wait_s: float) -> None:
        """Evict entries, in short transactions, until the cache takes at most ``room_bytes``."""
        step = partial(eviction.step, room_bytes)
        while self.in_turns(step, wait_s):
            pass

    def in_turns(self, step: Callable[[Transaction], T], wait_s: float) -> T:
        """Commit one step of a long job, without an fsync, and return the step's result.

        After a slow step, sleep briefly so that other processes can take the write lock.
        """
        began = awake_time()
        if self.read(lambda database: database.is_disk_tight, wait_s):
            self.shrink(wait_s)
        result = self.write_unsynced(step, wait_s)
        if awake_time() - began > 2 * MAX_POLL_S:
            time.sleep(MAX_POLL_S)
        return result

    def with_room(self, work: Callable[[], T], size_bytes: int, wait_s: float) -> T:
        """Call ``work``. If the disk is full, evict to free ``size_bytes``, and call it again.

        If that does not help, another program takes the space that we free, or the evicted files
        are still mapped. Evicting for each write would then empty the cache, so the next such
        eviction waits for VAIN_EVICTION_S.
        """
        try:
            return work()
        except DiskFull:
            if awake_time() < self._evicted_in_vain_at + VAIN_EVICTION_S:
                raise
        self._evicted_in_vain_at = awake_time()
        self.read(lambda database: database.folders.use_reserve(), wait_s)
        self.sweep(wait_s)
        self.shrink(wait_s)
        self.evict(self.read(partial(eviction.room_on_full_disk, size_bytes), wait_s), wait_s)
        self.shrink(wait_s)
        result = work()
        self._evicted_in_vain_at = -inf
        self.read(Database.keep_reserve, wait_s)
        return result

    def shrink(self, wait_s: float) -> None:
        with suppress(Overloaded):  # a later checkpoint does it
            self.locked(Database.shrink, wait_s)

    def sweep(self, wait_s: float) -> None:
        self.read(eviction.sweep, wait_s)

    def sweep_if_due(self, wait_s: float) -> None:
        if self.read(lambda database: database.now() < database.state.sweep_at, wait_s):
            return
        began = awake_time()
        self.sweep(wait_s)
        pause_s = max(SWEEP_PAUSE_FACTOR * (awake_time() - began), MIN_SWEEP_PAUSE_S)

        def postpone(change: Transaction) -> None:
            change.state.sweep_at = change.now + min(pause_s, eviction.TIDY_S)

        with suppress(Overloaded):
            self.write_unsynced(postpone, 0.0)

    # --- failures -------------------------------------------------------------------------------

    def _attempt(self, work: Callable[[Database], T], failures: list[Failure]) -> T:
        database = self._database
        # While this process was suspended, another host may have taken its marker for abandoned.
        has_lapsed = self._marker is not None and self._marker.valid_until < monotonic()
        if database is None or has_lapsed or self._pid != os.getpid() or not database.is_current():
            database = None
            self._close()
        if Failure.DAMAGED not in failures:
            return work(database or self._open())
        # The second look is under the lock. The first may have met another process that was
        # replacing the store, and only one must set it aside.
        folders = self._enter()

        def confirm() -> T:
            try:
                return work(self._database or self._open())
            except _ERRORS as error:
                if failure_of(error) is Failure.DAMAGED:
                    self._close_database()
                    folders.set_aside(error)
                raise

        return folders.locked(confirm)

    def _recover(self, failure: Failure, error: Exception, failures: list[Failure]) -> None:
        """Prepare a retry after a database error, or raise the error if no retry is left.

        On a full disk this frees the reserved space, and otherwise closes the database for
        reopening. ``failure`` is the error's kind, and is appended to the call's ``failures``.
        """
        is_repeated = failure in failures
        failures.append(failure)
        match failure:
            case Failure.FULL:
                if self._folders is not None:
                    with suppress(OSError):
                        self._folders.use_reserve()
                is_final = is_repeated or self._database is not None
            case Failure.FAILED:
                self._close()
                is_final = is_repeated
            case Failure.DAMAGED | Failure.BUSY:
                self._close()
                is_final = len(failures) >= MAX_TRIES
            case _:
                assert_never(failure)
        if is_final:
            raise self.public_error(error) from error

    def public_error(self, error: Exception) -> Unavailable:
        why = getattr(error, "strerror", None) or error
        if failure_of(error) is Failure.FULL:
            return DiskFull(
                f"cannot write to {self._directory.name}: {why}; if its disk is full, free some "
                "space, or remove that directory to empty the cache"
            )
        return Unavailable(f"cannot use the local cache in {self._directory.name}: {why}")

    def _check_patience(self, wait: _Wait) -> None:
        """Raise `Blocked` if another process has held the lock for too long without a commit.

        If an earlier call has already waited about as long at the same commit, raise at once.
        """
        commit = 0
        if self._database is not None:
            with suppress(*_ERRORS):
                commit = self._database.read_state().commit
        still_s = wait.note_commit(commit)
        vain_commit, vain_s = self._vain_wait
        if commit != vain_commit or vain_s < SAME_WAIT_SHARE * wait.seconds:
            if still_s < wait.seconds:
                return
            self._vain_wait = commit, still_s
        raise Blocked(
            f"another process has locked {self._directory.name} and makes no progress; if it was "
            "stopped with Ctrl-Z, resume or end it"
        )

    # --- opening and closing --------------------------------------------------------------------

    def _enter(self) -> Folders:
        if self._folders is None or self._marker is None:
            self._folders = Folders(self._directory)
            self._marker = self._folders.enter()
        return self._folders

    def _open(self) -> Database:
        folders = self._enter()
        if not folders.store.exists():
            folders.locked(partial(folders.create_store, create_database))
        self._database = Database(folders)
        self.store_id = self._database.state.id
        if self._vain_wait[0] != self._database.state.commit:
            self._vain_wait = -1, 0.0
        return self._database

    def close(self) -> None:
        """Close the store until the next use."""
        with self._mutex:
            if not self._is_working:
                with suppress(OSError):
                    if self._database is not None and self._database.is_current():
                        self.report_hits(at_once=True)
                self._close()

    def leave(self, token: object, *, may_wait: bool) -> None:
        """Forget a connection, and close the store if that was the last one.

        A finalizer must not wait, since its thread may hold any lock. It need not either: whoever
        has the mutex is closing the store, or has a new connection that will leave later.
        """
        self.connections.discard(token)
        if self.connections:
            return
        if may_wait:
            self.close()
        elif self._mutex.acquire(blocking=False):
            try:
                self.close()
            finally:
                self._mutex.release()

    def _close_database(self) -> None:
        database = self._database
        self._database = None
        if database is not None:
            database.close()

    def _close(self) -> None:
        was_open = self._database is not None
        folders = self._folders  # a finalizer may enter this method again at any line
        marker = self._marker
        self._close_database()
        if folders and marker and self._pid == os.getpid():
            marker.remove()
            with suppress(OSError):  # the markers of killed workers would keep other hosts out
                if not folders.count_users() and was_open:
                    folders.keep_reserve()
        self._marker = None
        self._folders = None
        self._pid = os.getpid()


class _Wait:
    """One call's wait for a lock. Its timer restarts whenever another process commits."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._commit = -1
        self._since = 0.0
        self._pause_s = MIN_POLL_S

    def note_commit(self, commit: int) -> float:
        """Record the newest commit number, and return for how many seconds it has not changed."""
        if commit != self._commit:
            self._commit = commit
            self._since = awake_time()
        return awake_time() - self._since

    def pause(self) -> None:
        time.sleep(self._pause_s)
        self._pause_s = min(2 * self._pause_s, MAX_POLL_S)


def _remove_files(done: Transaction) -> None:
    for manifest in done.ended_files:
        value_files.remove(done.database.folders, manifest)


# --- the engines of this process ------------------------------------------------------------------

_engines = WeakValueDictionary[Path, Engine]()
_forking: list[Engine] = []
_registry = threading.RLock()


def engine_of(parent: Path) -> Engine:
    with _registry:
        return _engines.get(parent) or _engines.setdefault(parent, Engine(parent))


@atexit.register
def _close_all() -> None:
    with _registry:
        engines = list(_engines.values())
    for engine in engines:
        engine.close()
        forget_dead_users(engine._directory)


def _before_fork() -> None:
    """Close all stores: in a child, SQLite would believe that it has the parent's locks."""
    _registry.acquire()
    for engine in list(_engines.values()):
        engine._mutex.acquire()
        _forking.append(engine)
        engine.close()


def _after_fork() -> None:
    """Release the locks. In the child, too, they belong to the thread that has forked."""
    while _forking:
        _forking.pop()._mutex.release()
    _registry.release()


system.register_at_fork(
    before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork
)
