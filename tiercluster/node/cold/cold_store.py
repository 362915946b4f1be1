"""Opens, reads, writes and probes the cold tier's files: the block log and the ledger.

A clean close writes a marker file with the log's index, without which the next process starts
with an empty log.

Every disk error is returned as a `Failure`. After a clean close, the next open restores everything.
Without a marker the log starts empty, and only the ledger and the parts are kept. A damaged marker
is set aside as ``clean.corrupt-N``, and a damaged ledger is removed.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.common.files import write_all
from tiercluster.node.common.blocks import Buffer, is_intact
from tiercluster.node.common.failures import Failure, FailureKind, from_oserror
from tiercluster.node.store.ledger.batches import Commit, Committed, FoundLedger, SlotRows
from tiercluster.node.store.tiers.injected_faults import Faults
from tiercluster.platforms.files import drop_cached, sync_file

from .directory import (
    LEDGER_FILE,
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

PROBE_FILE = "block.probe"
PROBE_BYTES = bytes(range(256)) * 16


@dataclass(frozen=True, slots=True)
class Opened:
    """What the store has found on its disk when it was opened.

    Attributes:
        marker: The incarnation and generation of the last clean close, if any.
        index: The node's index, as saved by that close.
        note: Describes any damaged files that were set aside or removed.
    """

    marker: tuple[str, int] | None = None
    index: bytes = b""
    note: str | None = None
    ledger: FoundLedger | None = None


class _OpenFiles(NamedTuple):
    directory: ColdDirectory
    log: BlockLog


class ColdStore:
    """The cold tier's directory. Disk errors are returned as a `Failure`, never raised.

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
        """Set up a store in ``directory``, without touching the disk until `open` is called."""
        self._node = node
        self._path = directory
        self._data_directory = data
        self._faults = faults  # simulated disk errors, for testing
        self._operations = operations or Operations()  # the disk I/O that is under way

        # These are set when the store is opened.
        self._directory: ColdDirectory | None = None
        self._identity = (0, 0)  # two random ids: one of the store, and one of this opening of it
        self._log: BlockLog | None = None  # kept after a close, for reopening
        self._ledger: LedgerFile | None = None

        self._was_marker_unreadable = False  # the clean-shutdown marker has had an I/O error
        self._may_open = True
        self.flusher = Flusher(self._operations)
        self.probed_s = 0.0  # how long the last test of the disk took to write and to read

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
            return os.path.getsize(os.path.join(self._path, LEDGER_FILE)) > 0
        except OSError as error:
            return not isinstance(error, FileNotFoundError | NotADirectoryError)

    # --- open and close -------------------------------------------------------------------------

    def open(self, *, wipe: bool, process: str = "") -> Opened | Failure:
        """Open the store, and consume its clean-shutdown marker. ``wipe`` deletes all data."""
        self.release()
        self._log = None
        result = self._run_with_faults(lambda: self._open(wipe, process), writes=True)
        if isinstance(result, Failure):
            self.release()
        return result

    def _open(self, wipe: bool, process: str) -> Opened:
        """Lock the directory, and restore the data that has survived. ``wipe`` deletes it instead.

        The ledger, a database, survives a crash. The block log can be used again only after a clean
        shutdown, which leaves a marker file with the log's index.
        """
        directory = self._open_directory()
        if wipe:
            self._start_empty(directory)
            return Opened()

        last_close, marker_damage = self._read_last_close(directory)
        ledger, ledger_damage = self._open_existing_ledger(process)
        damages = [damage for damage in (marker_damage, ledger_damage) if damage is not None]
        note = "; ".join(damages) if damages else None

        if last_close is None:  # The shutdown was not clean, so start a new log.
            self._start_empty(directory)
            return Opened(note=note, ledger=ledger)

        # Remove the marker before serving anything, because its index will soon be outdated:
        # 1. The node overwrites or deletes some keys, and then crashes.
        # 2. The next process would find the old marker, and serve the old values.
        # As a second safeguard, each opening ("session") gets a new id, which the marker lacks.
        remove_marker(self._path)
        self._start_session(directory, last_close.store, last_close.segments)
        return Opened(marker=last_close.marker, index=last_close.index, note=note, ledger=ledger)

    def _open_directory(self) -> ColdDirectory:
        if not self._may_open:
            raise gone(f"the values in {self._path} do not belong to this tier map")
        self._directory = ColdDirectory(self._path, self._data_directory, self._node)
        return self._directory

    def forbid_opening(self) -> None:
        """Make each later open or probe of this closed store fail, as either could empty it."""
        self._may_open = False

    def _open_existing_ledger(self, process: str) -> tuple[FoundLedger | None, str | None]:
        """Open the ledger's database if there is one. A damaged database is removed.

        Returns:
            The ledger's summary, or None; and a description of any damage, or None.
        """
        if not self.has_ledger:
            return None, None

        try:
            self._ledger = _retry_once_if_damaged(partial(LedgerFile, self._path))
            summary = _retry_once_if_damaged(partial(self._ledger.open, process))
        except Damaged as damage:
            self._remove_ledger()
            return None, str(damage)
        return summary, None

    def _read_last_close(self, directory: ColdDirectory) -> tuple[CleanClose | None, str | None]:
        """Read the marker file that a clean shutdown leaves. A damaged marker is renamed.

        Returns:
            The file's content, or None; and a description of any damage, or None.
        """
        try:
            last_close = self._read_marker(directory)
            if last_close is None:
                return None, None
            if not directory.has_identity(last_close.store, last_close.session):
                raise Damaged("the marker file belongs to another cold tier")
            check_files(self._path, last_close.segments)  # the log's files, which the marker lists
        except Damaged as damage:
            new_name = set_aside(self._path, MARKER_NAME)
            return None, f"{new_name}: {damage}"
        return last_close, None

    def _read_marker(self, directory: ColdDirectory) -> CleanClose | None:
        """Read the marker of the last clean close, if there is one.

        One I/O error is raised as it is. A second one, on a disk that is otherwise readable, means
        a bad sector, and raises `Damaged`.
        """
        try:
            return read_marker(self._path)
        except OSError as error:
            if error.errno == errno.EIO:
                directory.read_identity()  # raises if the whole disk is unreadable
                if self._was_marker_unreadable:
                    raise Damaged(f"the marker file cannot be read: {error}") from error
                self._was_marker_unreadable = True
            raise

    def _start_empty(self, directory: ColdDirectory) -> None:
        """Delete the log and begin a new store. Without a ledger, the parts are deleted too."""
        self._log = None
        if self._ledger:
            remove_log(self._path)
        else:
            remove_files(self._path)
        self._start_session(directory, _random_id(), segments=())

    def _start_session(
        self, directory: ColdDirectory, store_id: int, segments: Sequence[Segment]
    ) -> None:
        """Record a new session id on the disk, and open the log with these segments."""
        session_id = _random_id()
        self._identity = store_id, session_id
        directory.write_identity(store_id, session_id)

        with suppress(OSError):  # discard any flush error that is left from an earlier session
            self.flusher.check()
        self._log = BlockLog(self._path, store_id, self._faults, segments, self.flusher)

    def close(self, marker: tuple[str, int] | None = None, index: bytes = b"") -> Failure | None:
        """Flush and close the store. No file is open afterwards, even after a failure.

        With a ``marker``, a restart may trust the stored data, and gets ``index`` back. On a full
        file system the oldest blocks are evicted to make room for the marker.
        """
        failure = None
        if self._directory is not None:
            failure = self._catch_failures(lambda: self._flush_and_write_marker(marker, index))
        if failure is None and self._ledger is not None:
            self.close_ledger()
            self._catch_failures(partial(LedgerFile.reserve_room, self._path))
        self.release()
        self.flusher.wait()
        return failure

    def _flush_and_write_marker(self, closed_by: tuple[str, int] | None, index: bytes) -> None:
        """Flush the log, and write the marker file that tells the next start of a clean shutdown.

        If the disk is full, the oldest blocks are evicted until the file fits.

        Args:
            closed_by: Identifies the node's process and the tier's data, as (incarnation,
                generation). None to flush only.
            index: The node's encoded index of entries, which is saved in the file.
        """
        directory, log = self._require_open()
        directory.check()  # raises if the disk has been unmounted
        log.finish()  # Flush first, so that a power cut cannot lose blocks that the marker lists.
        if closed_by is None:
            return

        store_id, session_id = self._identity
        while True:
            # List the log's files (segments) anew for each attempt, as some may have been evicted.
            segments = tuple(segment for segment in log.segments if len(segment) > 0)
            clean_close = CleanClose(store_id, session_id, closed_by, segments, index)
            try:
                write_marker(self._path, clean_close)
                return
            except OSError as error:
                is_disk_full = from_oserror(error).kind is FailureKind.NO_SPACE
                if not is_disk_full or not segments:
                    raise

            # Evict the oldest blocks, to free as much as the half-written marker file still needs.
            written_bytes = _size_of(os.path.join(self._path, f"{MARKER_NAME}.new"))
            missing_bytes = max(1, len(index) - written_bytes)
            # Appending no blocks only evicts down to the given capacity.
            log.append((), capacity_bytes=max(0, log.size_bytes - missing_bytes))
            if log.size_bytes == 0:
                raise OSError(
                    errno.ENOSPC, "no room for the marker file, even after evicting all blocks"
                )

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
        size_bytes = stored_bytes(blocks)
        if size_bytes > capacity_bytes:
            text = f"{size_bytes} bytes at once, for a store of {capacity_bytes}"
            return Failure(FailureKind.TOO_LARGE, text)
        return self._run_with_faults(
            lambda: self._require_open().log.append(blocks, capacity_bytes), writes=True
        )

    def drop_before(self, number: int) -> Failure | None:
        """Delete the log's files that hold only blocks below this number; return any failure."""
        return self._run_with_faults(
            lambda: self._require_open().log.drop_before(number), writes=True
        )

    def read(
        self, numbers: Sequence[int], metadata_only: bool = False
    ) -> tuple[tuple[Buffer | None, ...], Failure | None] | Failure:
        """Read blocks of the log, and for negative numbers, rows of the ledger.

        Args:
            numbers: What to read. If empty, test the disk by reading the store's identity.
            metadata_only: Only keys and metadata are needed.

        Returns:
            The blocks, with None for a missing or damaged one, and the first damaged one's failure.
            Only a Failure if the whole disk is unreadable.
        """
        result = self._run_with_faults(lambda: self._read(numbers, metadata_only), writes=False)
        if isinstance(result, Failure):
            return result

        blocks, first_damage = result
        failure = None if first_damage is None else Failure(FailureKind.CORRUPT, first_damage)
        return tuple(blocks), failure

    def _read(
        self, numbers: Sequence[int], metadata_only: bool
    ) -> tuple[list[Buffer | None], str | None]:
        """Read a mix of blocks from the log and rows from the ledger.

        Args:
            numbers: What to read. For example, 7 is block 7 of the log, and -7 is row 7 of the
                ledger. A read of no numbers tests that the disk works.
            metadata_only: Whether only the key and the metadata of a large entry are needed.

        Returns:
            The data in the order of ``numbers``, with None for anything missing or damaged; and a
            description of the first damage, or None.
        """
        if not numbers:
            self._check_identity()  # This reads a small file from the disk.

        # After an I/O error, the log calls `check_disk` to tell a bad sector from a dead disk.
        block_numbers = [number for number in numbers if number >= 0]
        log = self._require_open().log
        blocks, first_damage = log.read(
            block_numbers, check_disk=self._check_identity, metadata_only=metadata_only
        )
        if len(block_numbers) == len(numbers):  # No rows of the ledger are wanted.
            return blocks, first_damage

        data_by_number = dict(zip(block_numbers, blocks, strict=True))
        row_numbers = {number for number in numbers if number < 0}
        for number in row_numbers:
            try:
                data_by_number[number] = self._read_row(id=-number, metadata_only=metadata_only)
            except Damaged as error:
                if first_damage is None:
                    first_damage = str(error)
        return [data_by_number.get(number) for number in numbers], first_damage

    def _check_identity(self) -> None:
        """Read the identity file from the disk, and raise `Damaged` if it is not this store's."""
        directory = self._require_open().directory
        if not directory.has_identity(*self._identity):
            raise Damaged("the store was replaced")

    # --- the ledger -----------------------------------------------------------------------------

    def commit(self, commit: Commit, faults: Faults) -> Committed | Failure:
        """Write a batch of changes to the ledger in one transaction, or return the failure.

        The first commit creates the database. ``faults`` simulates disk errors, for testing.
        """

        def write() -> Committed:
            faults.before_io(writes=True)
            if commit.is_new and self._ledger is None:
                self._ledger = LedgerFile(self._path, is_new=True)
            ledger = self._require_ledger()

            # SQLite reports even a single failed read as corruption, so try a second time.
            with suppress(Damaged):
                return ledger.commit(commit)
            return ledger.commit(commit._replace(is_retry=True))

        return self._catch_failures(write)

    def load(self, slots: Sequence[int], faults: Faults) -> list[SlotRows] | Failure:
        """Read the index records of the first few of these slots from the ledger."""

        def read() -> list[SlotRows]:
            faults.before_io(writes=False)
            return _retry_once_if_damaged(partial(self._require_ledger().load, slots))

        return self._catch_failures(read)

    def _read_row(self, id: int, metadata_only: bool) -> Buffer | None:
        """Return an entry of the ledger, or None if it is absent; `Damaged` if it is corrupt."""
        if self._ledger is None:
            return None

        block = _retry_once_if_damaged(partial(self._ledger.block, id, metadata_only))
        if block is not None and not is_intact(self._faults.after_read(block), metadata_only):
            raise Damaged("an entry in the database of persistent entries is corrupt")
        return block

    def _require_ledger(self) -> LedgerFile:
        if self._ledger is None:
            raise Damaged("the database of persistent entries is missing")
        return self._ledger

    def close_ledger(self) -> None:
        """Close the ledger. The reading thread must do so before a commit that replaces it."""
        ledger, self._ledger = self._ledger, None
        if ledger is not None:
            ledger.close()

    def _remove_ledger(self) -> None:
        self.close_ledger()
        remove_ledger(self._path)

    # --- health ---------------------------------------------------------------------------------

    def check(self) -> Failure | None:
        """Return a GONE failure if the open directory was unmounted or moved, or else None."""
        if self._directory is None:
            return None
        return self._catch_failures(self._directory.check)

    def check_ledger(self) -> Failure | None:
        """Return a CORRUPT failure if a file of the open ledger was deleted, or else None.

        Reads would not notice that, because they use descriptors that are already open.
        """
        if self._ledger is None:
            return None

        failure = self._catch_failures(self._ledger.check)
        if failure is not None and failure.kind is FailureKind.CORRUPT:
            return failure
        return None

    def check_open(self) -> Failure | None:
        """Return a GONE failure if the store is closed, or its directory was unmounted or moved."""
        return self._catch_failures(lambda: self._require_open().directory.check())

    def probe(self, commits: range = range(0)) -> Failure | None:
        """Write, sync, read back, verify and delete a test block.

        A store that is closed, or whose directory was replaced, is reopened first, but never on an
        empty mount point. Its ledger is then deleted unless the number of the last commit is in
        ``commits``.

        The duration is stored in `probed_s`. It excludes the opening and the sync, so that it can
        be compared with the durations and deadlines of reads and writes, which wait for neither.
        """
        self.probed_s = 0.0
        return self._catch_failures(lambda: self._probe(commits))

    def _probe(self, commits: range) -> None:
        self._add_to_probe_time(lambda: self._faults.before_io(writes=True))
        self._ensure_open(commits)
        self._write_and_read_probe(_sync_now)

    def probe_in_use(self) -> Failure | None:
        """Test an open store's disk: verify its identity file, then write and read a test block.

        The test does not wait for the block to be synced.

        As with any write, a failed sync is reported by the next write or probe.
        """
        return self._run_with_faults(self._probe_in_use, writes=True)

    def _probe_in_use(self) -> None:
        self._check_identity()
        self._write_and_read_probe(self._sync_later)

    def _sync_later(self, fd: int) -> None:
        """Raise any error of an earlier flush, and queue this file if the flusher is idle."""
        try:
            self.flusher.check()
        finally:
            if self.flusher.is_idle:
                self.flusher.add(fd, 0, len(PROBE_BYTES), is_last=True)

    def _write_and_read_probe(self, sync: Callable[[int], None]) -> None:
        """Write a test file, call ``sync`` on it, and raise `Damaged` if it reads back changed."""
        path = os.path.join(self._path, PROBE_FILE)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            self._add_to_probe_time(lambda: write_all(fd, PROBE_BYTES, 0))
            sync(fd)
            read_back = self._add_to_probe_time(lambda: os.pread(fd, len(PROBE_BYTES), 0))
            if self._faults.after_read(read_back) != PROBE_BYTES:  # A test may simulate corruption.
                raise Damaged("the probe block is corrupt")
        finally:
            os.close(fd)
            os.unlink(path)

    def _add_to_probe_time[T](self, work: Callable[[], T]) -> T:
        started = monotonic()
        result = work()
        self.probed_s += monotonic() - started
        return result

    def _ensure_open(self, expected_commits: range) -> None:
        """Reopen the store if it is closed, or if its disk was swapped while it was open.

        Args:
            expected_commits: The numbers that the ledger's last commit may have. A ledger that ends
                with another commit is not the node's current one, and is deleted.

        Raises:
            OSError: The disk is missing.
        """
        if self._is_open_on_original_disk():
            return

        # Normally the store's directory must exist. But on a separate disk (--cold-dir), the store
        # is in a subdirectory, which a new disk does not have yet.
        parent = os.path.dirname(self._path)
        is_in_data_directory = self._data_directory in ("", parent)
        required_directory = self._path if is_in_data_directory else parent
        if not os.path.isdir(required_directory):
            raise gone(f"{required_directory} is missing")

        self.release()
        directory = self._open_directory()
        try:
            # The ledger is kept only if it is intact, and ends with an expected commit.
            with suppress(Damaged):
                if expected_commits and self.has_ledger:
                    self._ledger = _retry_once_if_damaged(partial(LedgerFile, self._path))
            if self._ledger is None or self._ledger.last_commit not in expected_commits:
                self._remove_ledger()

            # The log is kept if the same disk has come back, as after a remount.
            if self._log is not None and self._is_same_store(directory):
                remove_marker(self._path)  # An open store must not look cleanly shut down.
            else:
                self._start_empty(directory)
        except BaseException:
            self.release()
            raise

    def _is_open_on_original_disk(self) -> bool:
        """Return whether the store is open, and its directory still has our identity file.

        Without that check, a probe would pass a replaced disk, which then fails once it is in use.
        """
        directory = self._directory
        if directory is None or self.check() is not None:
            return False
        try:
            return directory.has_identity(*self._identity)
        except Damaged:
            return False

    def _is_same_store(self, directory: ColdDirectory) -> bool:
        try:
            return directory.read_identity() == self._identity
        except Damaged:
            return False

    # --- errors become failures -----------------------------------------------------------------

    def _require_open(self) -> _OpenFiles:
        """Return the directory and the log, or raise FileNotFoundError if the store is closed."""
        if self._directory is None or self._log is None:
            raise gone(f"{self._path} is closed")
        return _OpenFiles(self._directory, self._log)

    def _run_with_faults[T](self, work: Callable[[], T], *, writes: bool) -> T | Failure:
        """Apply any injected fault, run ``work``, and return its result or its `Failure`."""

        def with_faults() -> T:
            self._faults.before_io(writes=writes)
            return work()

        return self._catch_failures(with_faults)

    def _catch_failures[T](self, work: Callable[[], T]) -> T | Failure:
        """Run disk I/O, and return its result, or a `Failure` instead of raising a disk error."""
        try:
            with self._operations.running():
                return work()
        except Damaged as damage:
            return Failure(FailureKind.CORRUPT, str(damage))
        except OSError as error:
            return from_oserror(error)


def _retry_once_if_damaged[T](work: Callable[[], T]) -> T:
    """Run an operation on the ledger, and retry it once if it reports corruption.

    SQLite reports even a single failed read as corruption, and a corrupt ledger is deleted.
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


def _random_id() -> int:
    return int.from_bytes(os.urandom(8), "little")
