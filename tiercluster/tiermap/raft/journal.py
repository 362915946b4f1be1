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
from typing import NamedTuple, overload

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

# The command, its index and its term. pysyncobj and the codec both need a plain tuple.
Entry = tuple[bytes, int, int]

MAGIC = b"tcE1"
MAX_RECORD_BYTES = 2**20
MAX_BYTES = 2**32  # trimmed at 20,000 entries of at most 256 KiB, mostly a few hundred bytes
_HEAD = struct.Struct("<4sII")  # magic, then length and crc32 of the rest
_METADATA = struct.Struct("<QQQ")  # durable, index, term
VOTE_MAGIC = b"tcV1"
MAX_VOTE_BYTES = 4096


def index_of(entry: Entry) -> int:
    _, index, _ = entry
    return index


def term_of(entry: Entry) -> int:
    _, _, term = entry
    return term


class _ParsedRecord(NamedTuple):
    """One record of the log file."""

    entry: Entry
    durable_bytes: int  # how much of the file had been synced when the record was written
    end_offset: int


class _ParsedLog(NamedTuple):
    """The valid part of a log file."""

    entries: list[Entry]
    record_offsets: list[int]  # where each entry's record starts
    end_offset: int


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
        """Open the log in a directory, or create it. With ``rewrite``, also write it out anew."""
        self._path = directory / "journal"
        self._vote_path = directory / "vote"
        self._fsync = fsync
        self._broken: JournalError | None = None  # the disk error that ended this journal's use
        self._fd = -1

        # A second file has the member's term and vote, and the last commit index that was saved.
        self._vote, data = self._read_or_create_files()
        self._has_unsaved_commit_index = False

        # Load all entries into memory.
        parsed = _scan(self._path, data)
        self._entries = parsed.entries
        self._record_offsets = parsed.record_offsets
        self._end = parsed.end_offset  # The next record is written at this offset.
        self._durable = parsed.end_offset  # The file is synced up to this offset.
        self._check_end_of_log(file_bytes=len(data))

        try:
            self._open()
            if rewrite:
                self._rewrite(self._entries)
        except BaseException:
            self.abandon()
            raise

    def _read_or_create_files(self) -> tuple[Vote, bytes]:
        """Return the stored vote and the log file's content, creating both files for a new member.

        Raises:
            DamagedError: One of the two files has been lost.
        """
        vote = read_vote(self._vote_path)
        data = read_file(self._path, MAX_BYTES)

        if data is not None:
            if vote is None:
                raise DamagedError(
                    f"{self._path} exists, but the file that records this member's votes in Raft "
                    f"elections is missing; {REJOIN}"
                )
            return vote, data

        if vote is not None and vote != Vote():
            raise DamagedError(
                f"the Raft log {self._path} is missing, although the vote file beside it shows "
                f"that this member has run before; {REJOIN}"
            )

        # This is a new member. Write the vote file first: if we crash before the log is written,
        # the check above accepts an empty vote without a log.
        write_vote(self._vote_path, Vote(), self._fsync)
        replace_durably(self._path, b"", self._fsync)
        return Vote(), b""

    def _check_end_of_log(self, file_bytes: int) -> None:
        """Raise DamagedError if committed entries are missing, and warn of a half-written tail."""
        last_index = self.last_index if self._entries else 1  # Every log begins with entry 1.
        if self._vote.commit > last_index:  # The vote file also records what was committed.
            raise DamagedError(
                f"{self._path} ends at entry {last_index}, but entry {self._vote.commit} was "
                f"committed; {REJOIN}"
            )

        torn_bytes = file_bytes - self._end
        if torn_bytes > 0:
            log.warning(
                "%s ends with an incomplete write, which is normal after a crash; removing those "
                "%d bytes",
                self._path,
                torn_bytes,
            )

    def _open(self) -> None:
        """Open the log file for writing, and cut off anything after the last valid record."""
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
        """Append entries to the log in one write. They are durable only after `sync`."""
        new_entries = [(bytes(command), index, term) for command, index, term in entries]
        records = [_record(entry, self._durable) for entry in new_entries]
        self._write(b"".join(records))

        for entry, record in zip(new_entries, records, strict=True):
            self._entries.append(entry)
            self._record_offsets.append(self._end)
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
        """Remove the entries before this position in the list (not this log index)."""
        self.replace(self._entries[entryTo:])

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Remove the entries from this position in the list (not this log index) to the end.

        The file is synced at once, so that new entries cannot mix with the old ones after a crash.
        """
        self._raise_if_broken()
        if entryFrom >= len(self._entries):
            return

        new_end = self._record_offsets[entryFrom]
        try:
            os.ftruncate(self._fd, new_end)
            self._datasync()
        except OSError as error:
            raise self._mark_broken(error) from error

        self._end = new_end
        self._durable = new_end
        del self._entries[entryFrom:]
        del self._record_offsets[entryFrom:]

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
        return index_of(self._entries[0])

    @property
    def last_index(self) -> int:
        return index_of(self._entries[-1])

    @property
    def last_term(self) -> int:
        return term_of(self._entries[-1])

    def term_at(self, index: int) -> int:
        """Return the term of the entry with this index, which must be in the Raft log."""
        return term_of(self._entries[index - self.first_index])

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
            self._has_unsaved_commit_index = True

    def getRaftCommitIndex(self) -> int:
        return self._vote.commit

    def onOneSecondTimer(self) -> None:
        self._store_hint()
        if self._fsync:
            refill_reserve(self._path.parent)

    def _store_hint(self) -> None:
        """Write the commit index to the vote file, if it has changed."""
        if self._has_unsaved_commit_index:
            self.sync()  # the hint must not be durable before the entries that it refers to
            self._store_vote(self._vote)

    def _store_vote(self, vote: Vote) -> None:
        """Replace the vote file. If that fails, this journal refuses all further operations."""
        self._raise_if_broken()
        try:
            write_vote(self._vote_path, vote, self._fsync)
        except JournalError as error:
            self._broken = error
            raise
        self._vote = vote
        self._has_unsaved_commit_index = False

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
        """Write bytes at the end of the log file, using the reserved space if the disk is full."""
        self._raise_if_broken()
        if not data:  # Every heartbeat of the leader is an append without entries.
            return

        try:
            with_reserve(self._path.parent, lambda: write_all(self._fd, data, self._end))
        except OSError as error:
            raise self._mark_broken(error) from error

    def _rewrite(self, entries: Sequence[Entry]) -> None:
        """Atomically replace the log file with one that has these entries, and switch to it."""
        new_entries = list(entries)
        record_sizes = [_HEAD.size + _METADATA.size + len(command) for command, _, _ in new_entries]
        file_bytes = sum(record_sizes)

        # Each record notes how much of the file is known to be on disk. Here that is all of it,
        # because the file is synced before it replaces the old one.
        data = b"".join(_record(entry, durable_bytes=file_bytes) for entry in new_entries)
        try:
            new_fd = self._replace_file(data)
        except OSError as error:
            raise self._mark_broken(error) from error

        os.close(self._fd)
        self._fd = new_fd
        self._end = file_bytes
        self._durable = file_bytes
        self._entries = new_entries
        self._record_offsets = list(accumulate(record_sizes, initial=0))[:-1]

    def _replace_file(self, data: bytes) -> int:
        """Write a new log file, rename it over the old one, and return its open descriptor."""
        directory = self._path.parent
        new_path = directory / "journal.new"
        fd = os.open(new_path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            with_reserve(directory, lambda: write_all(fd, data, 0))
            if self._fsync:
                sync_file(fd)
                # A snapshot that was just renamed must not be lost along with the old entries.
                sync_directory(directory)

            os.rename(new_path, self._path)
            if self._fsync:
                sync_directory(directory)
        except BaseException:
            os.close(fd)
            raise
        return fd

    def _datasync(self) -> None:
        if self._fsync:
            sync_data(self._fd)

    def _raise_if_broken(self) -> None:
        if self._broken is not None:
            raise self._broken

    def _mark_broken(self, error: OSError) -> JournalError:
        """Make all further operations fail because of this disk error, and return their error."""
        # After a failed fsync, the content of the page cache is undefined: this file is not used
        # again until it has been read and rewritten.
        self._broken = cannot_write(self._path, error)
        return self._broken


def _record(entry: Entry, durable_bytes: int) -> bytes:
    """Encode an entry for the log file, of which ``durable_bytes`` are known to be on disk."""
    command, index, term = entry
    body = _METADATA.pack(durable_bytes, index, term) + command
    if len(body) > MAX_RECORD_BYTES:
        raise ValueError(
            f"cannot write a log entry of {len(command)} bytes; the limit is {MAX_RECORD_BYTES}"
        )
    return _HEAD.pack(MAGIC, len(body), zlib.crc32(body)) + body


def _parse_record(data: bytes, offset: int) -> _ParsedRecord | None:
    """Parse the record at this offset of the Raft log file; return None if it is invalid."""
    body_offset = offset + _HEAD.size
    if body_offset + _METADATA.size > len(data):
        return None

    magic, body_bytes, checksum = _HEAD.unpack_from(data, offset)
    end_offset = body_offset + body_bytes
    is_size_valid = _METADATA.size <= body_bytes <= MAX_RECORD_BYTES and end_offset <= len(data)
    if magic != MAGIC or not is_size_valid:
        return None

    body = data[body_offset:end_offset]
    if zlib.crc32(body) != checksum:
        return None

    durable_bytes, index, term = _METADATA.unpack_from(body)
    command = body[_METADATA.size :]
    return _ParsedRecord((command, index, term), durable_bytes, end_offset)


def _scan(path: Path, data: bytes) -> _ParsedLog:
    """Parse a Raft log file up to its end, or up to a half-written tail.

    Raises:
        DamagedError: The log is damaged before its tail.
    """
    entries: list[Entry] = []
    record_offsets: list[int] = []
    offset = 0
    while offset < len(data):
        record = _parse_record(data, offset)
        if record is None:
            # A crash may leave a half-written tail. But data that was synced must be valid.
            _raise_if_synced(path, data, offset)
            break

        if entries:
            index = index_of(record.entry)
            previous_index = index_of(entries[-1])
            if index != previous_index + 1:
                raise DamagedError(
                    f"{path}: entry {index} follows entry {previous_index} at byte {offset}; "
                    f"{REJOIN}"
                )

        entries.append(record.entry)
        record_offsets.append(offset)
        offset = record.end_offset
    return _ParsedLog(entries, record_offsets, end_offset=offset)


def _raise_if_synced(path: Path, data: bytes, bad_offset: int) -> None:
    """Raise DamagedError if a later record shows that an invalid record had been synced to disk.

    A power cut cannot damage synced bytes, so that would be corruption and not a half-written tail.
    """
    offset = data.find(MAGIC, bad_offset + 1)
    while offset != -1:
        record = _parse_record(data, offset)
        if record is not None and record.durable_bytes > bad_offset:
            raise DamagedError(
                f"{path} is corrupt at byte {bad_offset}, in the middle of acknowledged entries; "
                f"{REJOIN}"
            )
        offset = data.find(MAGIC, offset + 1)


def read_vote(path: Path) -> Vote | None:
    """Read the vote file; return None if it is missing, and raise DamagedError if it is corrupt."""
    data = read_file(path, MAX_VOTE_BYTES)
    return None if data is None else unseal_record(Vote, path, VOTE_MAGIC, data, MAX_VOTE_BYTES)


def write_vote(path: Path, vote: Vote, fsync: bool) -> None:
    """Replace the vote file durably; raise JournalError on failure."""
    replace_durably(path, seal_record(VOTE_MAGIC, vote), fsync)
