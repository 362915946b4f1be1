"""The Raft log of this member: an append-only file that can tell a torn write from damage.

    record = magic, length, crc32, durable, index, term, command

``durable`` is the length of the file that was known to be on disk when the record was written. A
power cut can only damage bytes beyond it. So a bad record is a torn tail and is truncated, unless a
later valid record shows that its offset was durable. Then it is corruption, and the member refuses
to start. It also refuses if the log would end below the commit index in the vote file.

Entries are written at once and made durable by ``sync`` (one fdatasync for all of them), which the
Raft worker calls before it acknowledges or counts them. Trims and other rewrites go to a new file
that is fsynced and renamed. After any disk error, every operation raises.

Term and vote are in a small file of their own, which is durable before any vote is answered. It
also holds the commit index, as a hint written about once a second. With it, a restarted member
applies committed entries before it has found a leader.

`Journal` implements the journal interface of pysyncobj, hence the camelCase.
"""

from __future__ import annotations

import logging
import os
import struct
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from pathlib import Path
from typing import overload

from pysyncobj.journal import Journal as JournalInterface

from tiercluster.common.files import sync_directory, write_all
from tiercluster.platforms.files import sync_data, sync_file

from .files import (
    REJOIN,
    DamagedError,
    JournalError,
    cannot_write,
    read_file,
    refill_reserve,
    replace_durably,
    seal_record,
    unseal_record,
    with_reserve,
)

log = logging.getLogger(__name__)

Entry = tuple[bytes, int, int]  # command, index, term

MAGIC = b"tcE1"
MAX_RECORD_BYTES = 2**20
MAX_BYTES = 2**32  # trimmed at 20,000 entries of at most 256 KiB, mostly a few hundred bytes
_HEAD = struct.Struct("<4sII")  # magic, then length and crc32 of the rest
_KEY = struct.Struct("<QQQ")  # durable, index, term
VOTE_MAGIC = b"tcV1"
MAX_VOTE_BYTES = 4096


@dataclass(frozen=True, slots=True)
class Vote:
    """The content of the vote file: the Raft term, whom we voted for in it, and the commit index.

    The commit index is written about once a second, and so may lag. It lets a restarted member
    apply committed entries before it has found a leader.
    """

    term: int = 0
    voted_for: str | None = None
    commit: int = 1


class Journal(JournalInterface):  # type: ignore[misc]
    """One member's Raft log, term, vote and commit hint on disk.

    Args:
        directory: The member's Raft directory.
        fsync: Whether to make writes durable.
        rewrite: First copy the log to a new, synced file, which proves that the disk works again
            after an error.

    Raises:
        JournalError: The files cannot be used, or cannot be trusted (DamagedError).
    """

    def __init__(self, directory: Path, fsync: bool = True, rewrite: bool = False) -> None:
        self._path = directory / "journal"
        self._vote_path = directory / "vote"
        self._fsync = fsync
        self._broken: JournalError | None = None
        self._fd = -1
        self._vote, data = self._read_files()
        self._hint_is_dirty = False
        self._entries, self._starts, self._end = _scan(self._path, data)
        self._check_cut(len(data))
        self._durable = self._end
        try:
            self._open()
            if rewrite:
                self._rewrite(self._entries)
        except BaseException:
            self.abandon()
            raise

    def _read_files(self) -> tuple[Vote, bytes]:
        vote = read_vote(self._vote_path)
        data = read_file(self._path, MAX_BYTES)
        if vote is None and data is not None:
            raise DamagedError(
                f"{self._path} has no vote file beside it: it may have voted already; {REJOIN}"
            )
        if data is None and vote is not None and vote != Vote():
            raise DamagedError(f"{self._path} is missing, its vote file is there; {REJOIN}")
        if data is None:
            # The vote first: a journal without a vote is refused, an empty vote alone is not.
            write_vote(self._vote_path, Vote(), self._fsync)
            replace_durably(self._path, b"", self._fsync)
        return vote or Vote(), data or b""

    def _check_cut(self, size: int) -> None:
        last = self._entries[-1][1] if self._entries else 1
        if self._vote.commit > last:
            raise DamagedError(
                f"{self._path} ends at entry {last}, but entry {self._vote.commit} was committed; "
                f"{REJOIN}"
            )
        if self._end < size:
            log.warning("%s: truncating a torn tail of %d bytes", self._path, size - self._end)

    def _open(self) -> None:
        try:
            self._fd = os.open(self._path, os.O_RDWR | os.O_CLOEXEC)
            if os.fstat(self._fd).st_size != self._end:
                os.ftruncate(self._fd, self._end)
                self._datasync()
        except OSError as error:
            raise self._mark_broken(error) from error

    # --- entries ------------------------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        self.extend(((command, idx, term),))

    def extend(self, entries: Iterable[Entry]) -> None:
        """Append in one write; durable only after ``sync``."""
        added = [(bytes(command), index, term) for command, index, term in entries]
        records = [_record(entry, self._durable) for entry in added]
        self._write(b"".join(records))
        for entry, record in zip(added, records, strict=True):
            self._entries.append(entry)
            self._starts.append(self._end)
            self._end += len(record)

    def sync(self) -> None:
        """Make all added entries durable."""
        self._raise_if_broken()
        if self._durable < self._end:
            try:
                self._datasync()
            except OSError as error:
                raise self._mark_broken(error) from error
            self._durable = self._end

    def replace(self, entries: Sequence[Entry]) -> None:
        """Replace the whole Raft log atomically: after a crash it has these entries or the old."""
        self._raise_if_broken()
        self._rewrite(entries)

    def clear(self) -> None:
        self.replace(())

    def deleteEntriesTo(self, entryTo: int) -> None:
        self.replace(self._entries[entryTo:])

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Truncate the Raft log durably, so that new entries cannot mix with the old ones."""
        self._raise_if_broken()
        if entryFrom >= len(self._entries):
            return
        end = self._starts[entryFrom]
        try:
            os.ftruncate(self._fd, end)
            self._datasync()
        except OSError as error:
            raise self._mark_broken(error) from error
        self._durable = self._end = end
        del self._entries[entryFrom:], self._starts[entryFrom:]

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def first_index(self) -> int:
        return self._entries[0][1]

    @property
    def last_index(self) -> int:
        return self._entries[-1][1]

    @property
    def last_term(self) -> int:
        return self._entries[-1][2]

    def term_at(self, index: int) -> int:
        """Return the term of the entry with this index, which must be in the Raft log."""
        return self._entries[index - self.first_index][2]

    def is_synced(self) -> bool:
        return self._durable == self._end

    # --- term, vote, commit hint ----------------------------------------------------------------

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Store term and vote, durably, so that the vote may be sent."""
        self._store_vote(replace(self._vote, term=term, voted_for=votedForNodeId))

    def getCurrentTerm(self) -> int:
        return self._vote.term

    def getVotedForNodeId(self) -> str | None:
        return self._vote.voted_for

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        if raftCommitIndex != self._vote.commit:
            self._vote = replace(self._vote, commit=raftCommitIndex)
            self._hint_is_dirty = True

    def getRaftCommitIndex(self) -> int:
        return self._vote.commit

    def onOneSecondTimer(self) -> None:
        self._store_hint()
        if self._fsync:
            refill_reserve(self._path.parent)

    def _store_hint(self) -> None:
        if self._hint_is_dirty:
            self.sync()  # the hint must not be durable before the entries that it refers to
            self._store_vote(self._vote)

    def _store_vote(self, vote: Vote) -> None:
        self._raise_if_broken()
        try:
            write_vote(self._vote_path, vote, self._fsync)
        except JournalError as error:
            self._broken = error
            raise
        self._vote = vote
        self._hint_is_dirty = False

    def close(self) -> None:
        """Flush, unless the disk has failed, and close."""
        try:
            if self._broken is None:
                self._store_hint()
                self.sync()
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Close without flushing, as a crash does."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    # --- the file -------------------------------------------------------------------------------

    def _write(self, data: bytes) -> None:
        self._raise_if_broken()
        try:
            with_reserve(self._path.parent, lambda: write_all(self._fd, data, self._end))
        except OSError as error:
            raise self._mark_broken(error) from error

    def _rewrite(self, entries: Sequence[Entry]) -> None:
        kept = list(entries)
        sizes = [_HEAD.size + _KEY.size + len(entry[0]) for entry in kept]
        end = sum(sizes)
        beside = self._path.with_name("journal.new")
        try:
            fd = os.open(beside, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            try:
                # The whole file is durable before the rename, so each record may say so.
                data = b"".join(_record(entry, end) for entry in kept)
                with_reserve(self._path.parent, lambda: write_all(fd, data, 0))
                if self._fsync:
                    sync_file(fd)
                    # A snapshot that was just renamed must not be lost along with the old entries.
                    sync_directory(self._path.parent)
                os.rename(beside, self._path)
                if self._fsync:
                    sync_directory(self._path.parent)
            except BaseException:
                os.close(fd)
                raise
        except OSError as error:
            raise self._mark_broken(error) from error
        os.close(self._fd)
        self._fd = fd
        self._end = end
        self._durable = end
        self._entries = kept
        self._starts = list(accumulate(sizes, initial=0))[:-1]

    def _datasync(self) -> None:
        if self._fsync:
            sync_data(self._fd)

    def _raise_if_broken(self) -> None:
        if self._broken is not None:
            raise self._broken

    def _mark_broken(self, error: OSError) -> JournalError:
        # After a failed fsync, the content of the page cache is undefined: this file is not used
        # again until it has been read and rewritten.
        self._broken = cannot_write(self._path, error)
        return self._broken


def _record(entry: Entry, durable: int) -> bytes:
    command, index, term = entry
    body = _KEY.pack(durable, index, term) + command
    if len(body) > MAX_RECORD_BYTES:
        raise ValueError(f"a log entry of {len(command)} bytes; the limit is {MAX_RECORD_BYTES}")
    return _HEAD.pack(MAGIC, len(body), zlib.crc32(body)) + body


def _record_at(data: bytes, at: int) -> tuple[int, Entry, int] | None:
    """Parse the record at offset ``at`` of the Raft log file; return None if it is invalid.

    Returns:
        How many bytes of the file had been synced when the record was written, the log entry,
        and the offset of the record's end.
    """
    body_at = at + _HEAD.size
    if body_at + _KEY.size > len(data):
        return None
    magic, length, crc = _HEAD.unpack_from(data, at)
    end = body_at + length
    if magic != MAGIC or not _KEY.size <= length <= MAX_RECORD_BYTES or end > len(data):
        return None
    body = data[body_at:end]
    if zlib.crc32(body) != crc:
        return None
    durable, index, term = _KEY.unpack_from(body)
    return durable, (body[_KEY.size :], index, term), end


def _scan(path: Path, data: bytes) -> tuple[list[Entry], list[int], int]:
    """Parse the Raft log into its valid entries, their start offsets, and the offset of their end.

    Raises:
        DamagedError: The log is damaged before its tail.
    """
    entries: list[Entry] = []
    starts: list[int] = []
    at = 0
    while at < len(data):
        record = _record_at(data, at)
        if record is None:
            _refuse_if_durable(path, data, at)
            break
        _, entry, end = record
        if entries and entry[1] != entries[-1][1] + 1:
            raise DamagedError(
                f"{path}: entry {entry[1]} follows entry {entries[-1][1]} at byte {at}; {REJOIN}"
            )
        entries.append(entry)
        starts.append(at)
        at = end
    return entries, starts, at


def _refuse_if_durable(path: Path, data: bytes, bad: int) -> None:
    """Raise DamagedError if a later record shows that the bad record had been synced to disk."""
    at = data.find(MAGIC, bad + 1)
    while at != -1:
        record = _record_at(data, at)
        if record is not None and record[0] > bad:
            raise DamagedError(
                f"{path} is corrupt at byte {bad}, in the middle of acknowledged entries; {REJOIN}"
            )
        at = data.find(MAGIC, at + 1)


def read_vote(path: Path) -> Vote | None:
    """Read the vote file; return None if it is missing, and raise DamagedError if it is corrupt."""
    data = read_file(path, MAX_VOTE_BYTES)
    return None if data is None else unseal_record(Vote, path, VOTE_MAGIC, data, MAX_VOTE_BYTES)


def write_vote(path: Path, vote: Vote, fsync: bool) -> None:
    """Replace the vote file durably; raise JournalError on failure."""
    replace_durably(path, seal_record(VOTE_MAGIC, vote), fsync)
