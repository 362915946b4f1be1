"""The cold store: a log of blocks in a directory, with every disk error returned as a Failure.

A clean close leaves a marker, and the next open restores everything. Without one the log starts
empty, and only a ledger is kept, with the parts. A damaged marker is set aside as
``clean.corrupt-N``; a damaged ledger is removed.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from tiercluster.common.clock import monotonic
from tiercluster.common.files import write_all
from tiercluster.node.common.blocks import Buffer, is_intact
from tiercluster.node.common.failures import Failure, FailureKind, from_oserror
from tiercluster.node.store.ledger.batches import Commit, Committed, FoundLedger, SlotRows
from tiercluster.node.store.tiers.injected_faults import Faults
from tiercluster.platforms.files import drop_cached, sync_file

from .directory import (
    LEDGER,
    ColdDirectory,
    gone,
    remove_files,
    remove_ledger,
    remove_log,
    remove_marker,
    set_aside,
)
from .disk import Damaged, Flusher, Operations
from .ledger import LedgerFile
from .log import Block, BlockLog, Segment, check_files, stored_bytes
from .marker import MARKER_NAME, CleanClose, read_marker, write_marker

PROBE = "block.probe"
PROBE_BYTES = bytes(range(256)) * 16

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Opened:
    """What the store has found on its disk when it was opened.

    Attributes:
        marker: The incarnation and generation of the last clean close, if any.
        index: The node's index, as saved by that close.
        note: Describes a damaged file that was set aside.
    """

    marker: tuple[str, int] | None = None
    index: bytes = b""
    note: str = ""
    ledger: FoundLedger | None = None


class ColdStore:
    """The disk tier's storage: a log of blocks, and a ledger for the persistent entries.

    Both are in one directory. Disk errors are returned as a `Failure`, never raised.

    One thread uses it. A second may call `commit` and `load`, but not during `open`, `close` or
    `probe`.

    Args:
        data: The node's data directory, if that is not the parent of ``directory``.
        node: The node's id.
        operations: Lists the store's I/O, so that other threads can watch it.
    """

    def __init__(
        self,
        directory: str,
        faults: Faults,
        data: str = "",
        node: str = "",
        operations: Operations | None = None,
    ) -> None:
        self._operations = operations or Operations()
        self._node = node
        self._path = directory
        self._data = data
        self._faults = faults
        self._directory: ColdDirectory | None = None
        self._identity = (0, 0)
        self._log: BlockLog | None = None  # kept after a close, for reopening
        self._ledger: LedgerFile | None = None
        self._was_marker_unreadable = False
        self.flusher = Flusher(self._operations)
        self.probed_s = 0.0  # how long the last probe took to write and to read

    @property
    def oldest(self) -> int:
        """The lowest stored block number; 0 if the store is empty."""
        return self._log.oldest if self._log else 0

    @property
    def size_bytes(self) -> int:
        return self._log.size_bytes if self._log else 0

    @property
    def marker_bytes(self) -> int:
        """The size of the clean-shutdown marker file, which holds the saved index; 0 if absent."""
        return _size_of(os.path.join(self._path, MARKER_NAME))

    @property
    def has_ledger(self) -> bool:
        """Whether the ledger exists on the disk.

        If an I/O error prevents the check this is True, because False could get files deleted.
        """
        try:
            return os.path.getsize(os.path.join(self._path, LEDGER)) > 0
        except OSError as error:
            return not isinstance(error, FileNotFoundError | NotADirectoryError)

    # --- open and close -------------------------------------------------------------------------

    def open(self, *, wipe: bool, process: str = "") -> Opened | Failure:
        """Open the store, and consume its clean-shutdown marker. ``wipe`` deletes all data."""
        self.release()
        self._log = None
        result = self._io(lambda: self._open(wipe, process), writes=True)
        if isinstance(result, Failure):
            self.release()
        return result

    def _open(self, wipe: bool, process: str) -> Opened:
        self._directory = directory = ColdDirectory(self._path, self._data, self._node)
        last, note = (None, "") if wipe else self._last_close(directory)
        ledger = None
        try:
            if not wipe and self.has_ledger:
                self._ledger = _twice(partial(LedgerFile, self._path))
                ledger = _twice(partial(self._ledger.open, process))
        except Damaged as damage:
            self._remove_ledger()
            note = f"{note}; {damage}".removeprefix("; ")
        if last is None:
            self._start_empty(directory)
            return Opened(note=note, ledger=ledger)
        # A marker is good for one start. The disk is never told of a write or a delete; only the
        # node's index knows which entries are still valid. If the marker stayed good:
        # 1. A node stops cleanly. Its index, in the marker, says that key k is in block 7.
        # 2. It starts again, and k is overwritten in memory.
        # 3. It crashes, and so writes no new marker.
        # 4. It starts once more, restores the index of step 1, and serves the old value of k.
        # So the marker is removed durably before anything is served. `_start` also writes a new
        # session, which that marker would not match.
        remove_marker(self._path)
        self._start(directory, last.store, last.segments)
        return Opened(last.marker, last.index, note, ledger)

    def _last_close(self, directory: ColdDirectory) -> tuple[CleanClose | None, str]:
        """Return the state saved by the last clean close if intact, and a note on any damage."""
        try:
            last = self._read_marker(directory)
            if last is None:
                return None, ""
            if directory.read_identity() != (last.store, last.session):
                raise Damaged("the marker belongs to another store")
            check_files(self._path, last.segments)
        except Damaged as damage:
            return None, f"{set_aside(self._path, MARKER_NAME)}: {damage}"
        return last, ""

    def _read_marker(self, directory: ColdDirectory) -> CleanClose | None:
        """Read the marker of the last clean close, if there is one.

        A second I/O error on an otherwise readable disk means a bad sector, and raises `Damaged`.
        """
        try:
            return read_marker(self._path)
        except OSError as error:
            if error.errno == errno.EIO:
                directory.read_identity()
                if self._was_marker_unreadable:
                    raise Damaged(f"the marker cannot be read: {error}") from error
                self._was_marker_unreadable = True
            raise

    def _start_empty(self, directory: ColdDirectory) -> None:
        self._log = None
        (remove_log if self._ledger else remove_files)(self._path)
        self._start(directory, _random(), ())

    def _start(self, directory: ColdDirectory, store: int, segments: Sequence[Segment]) -> None:
        self._identity = store, _random()
        directory.write_identity(*self._identity)
        with suppress(OSError):  # of a store that is no more
            self.flusher.check()
        self._log = BlockLog(self._path, store, self._faults, segments, self.flusher)

    def close(self, marker: tuple[str, int] | None = None, index: bytes = b"") -> Failure | None:
        """Flush and close the store. No file is open afterwards, even after a failure.

        With a ``marker``, a restart may trust the stored data, and gets ``index`` back. On a full
        file system the oldest blocks are evicted to make room for the marker.
        """
        failure = self._caught(lambda: self._flush(marker, index)) if self._directory else None
        self.release()
        self.flusher.wait()
        return failure

    def _flush(self, marker: tuple[str, int] | None, index: bytes) -> None:
        directory, log = self._opened()
        directory.check()
        log.finish()  # first: after a power cut, a marker must not name blocks that were lost
        while marker is not None:
            segments = tuple(segment for segment in log.segments if segment)
            try:
                write_marker(self._path, CleanClose(*self._identity, marker, segments, index))
                return
            except OSError as error:
                if from_oserror(error).kind is not FailureKind.NO_SPACE or not segments:
                    raise
            lacking = len(index) - _size_of(os.path.join(self._path, f"{MARKER_NAME}.new"))
            log.append((), max(0, log.size_bytes - max(1, lacking)))
            if not log.size_bytes:
                raise OSError(errno.ENOSPC, "no room for the marker beside any block")

    def release(self) -> None:
        """Close all files without flushing the log. Only closing SQLite may wait for the disk."""
        self.close_ledger()
        if self._log is not None:
            self._log.close()
        if self._directory is not None:
            self._directory.close()
            self._directory = None

    # --- blocks ---------------------------------------------------------------------------------

    def write(self, blocks: Sequence[Block], capacity_bytes: int) -> Failure | None:
        """Append all of these blocks to the log, or none. Return the failure, if any."""
        size = stored_bytes(blocks)
        if size > capacity_bytes:
            text = f"{size} bytes at once, for a store of {capacity_bytes}"
            return Failure(FailureKind.TOO_LARGE, text)
        return self._io(lambda: self._opened()[1].append(blocks, capacity_bytes), writes=True)

    def drop_before(self, number: int) -> Failure | None:
        return self._io(lambda: self._opened()[1].drop_before(number), writes=True)

    def read(
        self, numbers: Sequence[int], heads: bool = False
    ) -> tuple[tuple[Buffer | None, ...], Failure | None] | Failure:
        """Read blocks of the log, and for negative numbers, rows of the ledger.

        Args:
            numbers: What to read. If empty, test the disk by reading the store's identity.
            heads: Only keys and metadata are needed.

        Returns:
            The blocks, with None for a missing or damaged one, and the first damaged one's failure.
            Only a Failure if the whole disk is unreadable.
        """

        def read() -> tuple[list[Buffer | None], str]:
            if not numbers:
                self._check_identity()
            # A bad sector loses only its block; an unreadable disk fails the command.
            in_log = [number for number in numbers if number >= 0]
            blocks, damage = self._opened()[1].read(in_log, self._check_identity, heads)
            if len(in_log) == len(numbers):
                return blocks, damage
            found = dict(zip(in_log, blocks, strict=True))
            for number in set(numbers).difference(in_log):
                try:
                    found[number] = self._read_row(-number, heads)
                except Damaged as error:
                    damage = damage or str(error)
            return [*map(found.get, numbers)], damage

        found = self._io(read, writes=False)
        if isinstance(found, Failure):
            return found
        blocks, damage = found
        return tuple(blocks), Failure(FailureKind.CORRUPT, damage) if damage else None

    def _check_identity(self) -> None:
        directory, _ = self._opened()
        if directory.read_identity() != self._identity:
            raise Damaged("the store was replaced")

    # --- the ledger -----------------------------------------------------------------------------

    def commit(self, commit: Commit, faults: Faults) -> Committed | Failure:
        """Write a batch of changes to the ledger, in one transaction.

        The argument ``faults`` is the fault injector of the calling thread.
        """

        def write() -> Committed:
            faults.before_io(writes=True)
            if commit.is_new and self._ledger is None:
                self._ledger = LedgerFile(self._path, is_new=True)
            ledger = self._opened_ledger()
            with suppress(Damaged):  # see `_twice`
                return ledger.commit(commit)
            return ledger.commit(commit._replace(is_retry=True))

        return self._caught(write)

    def load(self, slots: Sequence[int], faults: Faults) -> list[SlotRows] | Failure:
        def read() -> list[SlotRows]:
            faults.before_io(writes=False)
            return _twice(partial(self._opened_ledger().load, slots))

        return self._caught(read)

    def _read_row(self, id: int, heads: bool) -> Buffer | None:
        block = _twice(partial(self._ledger.block, id, heads)) if self._ledger else None
        if block is not None and not is_intact(self._faults.after_read(block), heads):
            raise Damaged("an entry of the ledger is corrupt")
        return block

    def _opened_ledger(self) -> LedgerFile:
        if self._ledger is None:
            raise Damaged("the ledger is missing")
        return self._ledger

    def close_ledger(self) -> None:
        """Close the ledger. The reading thread must do so before a commit that replaces it."""
        ledger, self._ledger = self._ledger, None
        if ledger is not None:
            ledger.close()

    def _remove_ledger(self) -> None:
        self.close_ledger()
        remove_ledger(self._path)

    def _reopen_ledger(self, commits: range) -> None:
        """Reopen the ledger, or delete it if it is not the expected one.

        It is kept only if it is intact, and the number of its last commit is in ``commits``.
        """
        with suppress(Damaged):
            if commits and self.has_ledger:
                self._ledger = _twice(partial(LedgerFile, self._path))
        if self._ledger is None or self._ledger.last_commit not in commits:
            self._remove_ledger()

    # --- health ---------------------------------------------------------------------------------

    def check(self) -> Failure | None:
        """Return a GONE failure if the open directory was unmounted or moved, or else None."""
        return self._caught(self._directory.check) if self._directory else None

    def check_ledger(self) -> Failure | None:
        """Return a CORRUPT failure if a file of the open SQLite database was deleted, else None.

        Reads would not notice that, because they use descriptors that are already open.
        """
        failure = self._caught(self._ledger.check) if self._ledger else None
        return failure if failure and failure.kind is FailureKind.CORRUPT else None

    def check_open(self) -> Failure | None:
        """Return a GONE failure if the store is closed, or its directory was unmounted or moved."""
        return self._caught(lambda: self._opened()[0].check())

    def probe(self, commits: range = range(0)) -> Failure | None:
        """Write, sync, read back, verify and delete a test block.

        A store that is closed, or whose directory was replaced, is reopened first, but never on an
        empty mount point. Its ledger is then deleted unless the number of the last commit is in
        ``commits``.

        The duration is stored in `probed_s`. It excludes the opening and the sync, so that it can
        be compared with the durations and deadlines of reads and writes, which wait for neither.
        """
        self.probed_s = 0.0
        return self._caught(lambda: self._probe(commits))

    def _probe(self, commits: range) -> None:
        self._timed(lambda: self._faults.before_io(writes=True))
        self._ensure_open(commits)
        self._write_and_read(_sync_now)

    def probe_in_use(self) -> Failure | None:
        """Test an open store's disk: verify its identity file, then write and read a test block.

        The test does not wait for the block to be synced.

        As with any write, a failed sync is reported by the next write or probe.
        """
        return self._io(self._probe_in_use, writes=True)

    def _probe_in_use(self) -> None:
        self._check_identity()
        self._write_and_read(self._sync_later)

    def _sync_later(self, fd: int) -> None:
        try:
            self.flusher.check()
        finally:
            if self.flusher.is_idle:
                self.flusher.add(fd, 0, len(PROBE_BYTES), is_last=True)

    def _write_and_read(self, sync: Callable[[int], None]) -> None:
        path = os.path.join(self._path, PROBE)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            self._timed(lambda: write_all(fd, PROBE_BYTES, 0))
            sync(fd)
            found = self._timed(lambda: os.pread(fd, len(PROBE_BYTES), 0))
            if self._faults.after_read(found) != PROBE_BYTES:
                raise Damaged("the probe block is corrupt")
        finally:
            os.close(fd)
            os.unlink(path)

    def _timed(self, work: Callable[[], T]) -> T:
        started = monotonic()
        result = work()
        self.probed_s += monotonic() - started
        return result

    def _ensure_open(self, commits: range) -> None:
        if self._directory is not None and self.check() is None:
            return
        # On a disk of --cold-dir the store has a directory of its own, which a new disk lacks.
        parent = os.path.dirname(self._path)
        disk = self._path if self._data in ("", parent) else parent
        if not os.path.isdir(disk):
            raise gone(f"{disk} is missing")
        self._reopen(commits)

    def _reopen(self, commits: range) -> None:
        """Reopen the directory, keeping the log only if it is the same store, as after a remount.

        The ledger is deleted unless the number of its last commit is in ``commits``.
        """
        self.release()
        self._directory = directory = ColdDirectory(self._path, self._data, self._node)
        try:
            self._reopen_ledger(commits)
            if self._log is not None and self._is_same(directory):
                remove_marker(self._path)
            else:
                self._start_empty(directory)
        except BaseException:
            self.release()
            raise

    def _is_same(self, directory: ColdDirectory) -> bool:
        try:
            return directory.read_identity() == self._identity
        except Damaged:
            return False

    # --- errors become failures -----------------------------------------------------------------

    def _opened(self) -> tuple[ColdDirectory, BlockLog]:
        if self._directory is None or self._log is None:
            raise gone(f"{self._path} is closed")
        return self._directory, self._log

    def _io(self, work: Callable[[], T], *, writes: bool) -> T | Failure:
        def with_faults() -> T:
            self._faults.before_io(writes=writes)
            return work()

        return self._caught(with_faults)

    def _caught(self, work: Callable[[], T]) -> T | Failure:
        try:
            with self._operations.running():
                return work()
        except Damaged as damage:
            return Failure(FailureKind.CORRUPT, str(damage))
        except OSError as error:
            return from_oserror(error)


def _twice(work: Callable[[], T]) -> T:
    """Run a database operation, and retry it once if it reports corruption.

    SQLite reports even a single failed read as corruption, and a corrupt database is deleted.
    """
    with suppress(Damaged):
        return work()
    return work()


def _sync_now(fd: int) -> None:
    """Sync a file and drop it from the page cache, so that the next read comes from the disk."""
    sync_file(fd)
    drop_cached(fd)


def _size_of(path: str) -> int:
    try:
        return os.path.getsize(path)
    except OSError:
        return 0


def _random() -> int:
    return int.from_bytes(os.urandom(8), "little")
