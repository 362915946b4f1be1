"""Changes the entries in a local cache's SQLite database, in transactions.

A *claim* is an entry that reads as a miss, and stands in for a result that is being computed.

Everything here may raise `CorruptionError`, OSError and the errors of sqlite3.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, compress, repeat
from math import inf
from operator import add, attrgetter
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64_intdigest

from tiercluster.operations.operations import Attachment
from tiercluster.operations.parts import Manifest, manifest_in
from tiercluster.operations.ranking import (
    BASE_COST,
    MAX_HITS,
    TOKEN_PRIORITY,
    counted_bytes,
    gain_of,
)
from tiercluster.values.encodings import (
    COST,
    COST_SHIFT,
    COSTS_S,
    ENCODING,
    ENVELOPE,
    PERSISTENT,
    RAW,
)
from tiercluster.values.envelopes import find_manifests, head_of, is_claim, unseal

from . import value_files
from .database import MAX_KNOWN_HEADERS, Database
from .directory import BASE_RESERVE_BYTES
from .entries import decode_body, is_internal_key, is_tag_token_key, read_headers
from .rows import CorruptionError, EntryHeader, new_header

_Row = tuple[object, ...]  # the parameters of an INSERT

ROW_OVERHEAD_BYTES: Final = 100  # what an entry takes besides its key and its body
MIN_BYTES_TO_COMPRESS: Final = 2048  # a smaller value takes little space beside its key and record
# After this many incompressible values in a row, a transaction only tries a sample of the rest.
MAX_COMPRESSION_FAILURES: Final = 4
COMPRESSION_SAMPLE_INTERVAL: Final = 32
# An attachment's position is its entry's minus this offset, so rows of similar size share pages.
ATTACHMENT_OFFSET: Final = 2**56
# Attachments that outlive their large entries take about 1/50 of the space of such entries.
ATTACHMENT_SPACE_DIVISOR: Final = 50
# Priorities get a random jitter. With few distinct values, a batch changes few pages of the index.
JITTER_STEPS: Final = 8
_EXPIRY_OR_NULL: Final = "nullif(?, 9e999)"  # infinity is stored as NULL
_INSERT_ENTRY: Final = (
    f"INSERT INTO entries VALUES (?, ?, ?, {_EXPIRY_OR_NULL}, nullif(?, 0), ?, ?)"
)


class NewEntries(NamedTuple):
    """Entries to store. Each field is a list with an item for each entry.

    Attributes:
        values: The encoded values. That of a large value is the manifest that lists its files.
        flags: Each value's encoding, persistence and approximate cost.
        expiries: The times of expiry, on the cache's clock.
        attachments: A small bookkeeping entry to store together with each entry. May be empty.
    """

    keys: Sequence[bytes]
    values: Sequence[bytes]
    flags: Sequence[int]
    expiries: Sequence[float]
    attachments: Sequence[Attachment] = ()

    @classmethod
    def single(cls, key: bytes, value: bytes, flags: int, expires_at: float) -> NewEntries:
        return cls((key,), (value,), (flags,), (expires_at,))

    def select(self, is_selected: Sequence[bool]) -> NewEntries:
        if all(is_selected):
            return self
        columns: list[Any] = [list(compress(column, is_selected)) for column in self]
        return NewEntries(*columns)


class Transaction:
    """A set of changes that take effect together. The caller must hold the directory's lock.

    Insertions and removals are collected, and written at the end with one statement for each kind.
    Reads within the transaction therefore do not see them, and a key must be changed only once.

    New entries are handled column by column, mostly with `map` and `zip`. For a batch, that takes
    half the time of a loop over its entries.

    Attributes:
        state: The cache's global state, which is saved with the commit.
        now: The time on the cache's clock when the transaction began.
        needs_sync: Whether the commit must be on disk before it is acknowledged.
        obsolete_files: The large values whose files should be deleted after the commit.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self.needs_sync = False
        self.obsolete_files: list[Manifest] = []
        self._removed_by_position: dict[int, EntryHeader] = {}
        self._removed_ranks: list[tuple[int]] = []
        self._new_entry_rows: list[Iterable[_Row]] = []
        self._new_row_bytes = 0  # roughly what those rows take in the database
        self._new_claims: dict[bytes, EntryHeader] = {}
        self._new_rank_rows: list[_Row] = []
        self._uncompressed_streak = 0  # how many values in a row were stored uncompressed

    def run[T](self, make_changes: Callable[[Transaction], T]) -> T:
        """Call ``make_changes`` with this transaction, commit, and return the function's result."""
        database = self.database

        # The connection's own context manager commits or rolls back. It is written in C, so a
        # KeyboardInterrupt cannot skip that and leave the transaction open.
        with database.sql as sql:
            sql.execute("BEGIN IMMEDIATE")
            state = database.read_state()
            self.state = state
            self.now = state.time

            # Take over the headers that this process knows, unless another has committed since.
            # They go back only after the commit, so a transaction that fails forgets them.
            known, database.known_headers = database.known_headers, {}
            are_current = database.known_at_commit == state.commit_number
            self._known_headers = known if are_current and len(known) <= MAX_KNOWN_HEADERS else {}
            state.commit_number += 1

            # Versions follow the wall clock, so that a new database never reuses the versions of a
            # lost one. Callers may still hold those for a compare-and-set.
            unix_microseconds = int(state.unix_time * 1e6)
            state.last_version = max(state.last_version, unix_microseconds)

            database.flush_hits_at = inf
            if database.pending_hits:
                self._write_pending_hits()

            result = make_changes(self)
            self._write_collected_changes()
            sql.execute("UPDATE state SET packed = ?", (bytearray(self.state.pack()),))

        self._known_headers.update(self._new_claims)
        database.known_at_commit = self.state.commit_number
        database.known_headers = self._known_headers

        # Ask for an fsync if any removal is not on disk yet, even an earlier commit's. Otherwise:
        # 1. Another process evicts a key's value, or deletes it and is killed before its sync.
        # 2. We write or delete that key. It has no entry, so we seem to remove nothing.
        # 3. A power cut undoes both commits, and the old value is back.
        if not database.is_synced(self.state.last_removal_commit):
            self.needs_sync = True
        return result

    def find_unexpired(self, keys: Sequence[bytes]) -> dict[bytes, EntryHeader]:
        """Return the headers of these keys' unexpired entries, and remove the expired entries."""
        known = self._known_headers
        headers = {key: header for key in keys if (header := known.get(key))}
        if len(headers) < len(keys):
            headers |= read_headers(self.database, [key for key in keys if key not in known])

        now = self.now
        for header in [header for header in headers.values() if header.expires_at <= now]:
            self.remove(header)
            del headers[header.key]
        return headers

    def read_value(self, header: EntryHeader) -> bytes | None:
        """Return an entry's value. If the value is damaged, remove the entry and return None."""
        # With max(), there is a result (NULL) even if damage has made the row disappear.
        [(body,)] = self.database.query(
            "SELECT max(body) FROM entries WHERE position = ?", (header.position,)
        )

        value = decode_body(self.database, header, body)
        if value is None:
            self.remove(header)
        return value

    def expiry_time(self, ttl_s: float | None) -> float:
        """Return when an entry with this TTL expires if it is stored now."""
        return inf if ttl_s is None else self.now + ttl_s

    def remove(self, header: EntryHeader, *, by_version: bool = False) -> None:
        """Remove an entry. The files of a large value are deleted after the commit.

        Args:
            header: The entry's header.
            by_version: Whether the caller named the entry's exact version, as in a compare-and-set.
        """
        if header.position in self._removed_by_position:
            return
        self._removed_by_position[header.position] = header

        # When its owner removes a claim, that invalidates nothing, so a power cut may undo it.
        is_claim_entry = is_claim(header.value_prefix, header.flags)
        is_releasing_claim = by_version and is_claim_entry
        if not is_releasing_claim:
            self._make_removal_durable(header.key)

        if is_claim_entry:
            self._known_headers.pop(header.key, None)
        else:  # A claim has no rank.
            self._removed_ranks.append((header.position,))

        if header.file_bytes:
            manifest = manifest_in(header.value_prefix, header.flags)
            if manifest is not None:
                self.state.file_bytes -= header.file_bytes
                self.obsolete_files.append(manifest)

    def _make_removal_durable(self, key: bytes) -> None:
        """Require an fsync of this commit if it removes a user's value or invalidates a tag.

        It does no harm if a power cut brings back other internal entries, such as locks.
        """
        if not is_internal_key(key) or is_tag_token_key(key):
            self.state.last_removal_commit = self.state.commit_number

    def set_expiry(self, header: EntryHeader, expires_at: float) -> None:
        """Change the time at which an entry expires."""
        if expires_at < header.expires_at:
            # Like a delete, an earlier expiry must not be undone by a power cut.
            self._make_removal_durable(header.key)
        if header.flags & PERSISTENT:
            self.needs_sync = True

        self._known_headers.pop(header.key, None)
        changed_header = header._replace(expires_at=expires_at)
        self.database.query(
            f"UPDATE entries SET expires = {_EXPIRY_OR_NULL}, head = ? WHERE position = ?",
            (expires_at, changed_header.pack(), header.position),
        )

    def pin(self, header: EntryHeader, until: float) -> None:
        """Protect an entry from eviction until the given time."""
        self.database.query(
            "UPDATE ranks SET pinned_until = ? WHERE position = ?", (until, header.position)
        )

    def add(self, entries: NewEntries, cost_s: float = 0.0) -> Sequence[int]:
        """Store new values, and return their versions. The caller must have removed old entries.

        ``cost_s`` is how long each took to compute, if known more exactly than from its flags.
        """
        if max(entries.flags, default=0) >= PERSISTENT:  # That is the highest bit.
            self.needs_sync = True

        all_versions = self._next_versions(len(entries.keys))
        entries, versions = self._drop_expired(entries, all_versions)
        if not versions:
            return all_versions

        keys, values, flags, expiries, attachments = entries
        file_ids, file_sizes = self._count_files(entries)
        bodies = values
        if max(map(len, values)) >= MIN_BYTES_TO_COMPRESS:
            bodies = [self._compress_if_worthwhile(value) for value in values]
        disk_sizes = list(map(add, self._count_rows(keys, bodies), file_sizes))

        # Hot path: these are the fields of `EntryHeader`, as columns.
        fields = zip(
            self._allocate_positions(disk_sizes),
            versions,
            expiries,
            flags,
            map(len, values),
            map(xxh3_64_intdigest, bodies),
            file_sizes,
            repeat(bool(attachments)),
            map(head_of, values, flags),
            keys,
        )
        headers = list(map(new_header, fields))
        self._insert(keys, _build_entry_rows(headers, bodies, file_ids))
        self._add_eviction_ranks(headers, disk_sizes, cost_s)

        if attachments:
            for header, attachment in zip(headers, attachments, strict=True):
                self._add_attachment(header, attachment)
        return all_versions

    def add_claims(self, entries: NewEntries) -> Sequence[int]:
        """Store the claims of results that are being computed, and return their versions.

        They get no rank for eviction, because they must stay until those results are ready.
        """
        all_versions = self._next_versions(len(entries.keys))
        entries, versions = self._drop_expired(entries, all_versions)
        if not versions:
            return all_versions

        keys, claims, _, expiries, _ = entries

        # Hot path: these are the fields of `EntryHeader`, as columns.
        fields = zip(
            self._allocate_positions(self._count_rows(keys, claims)),
            versions,
            expiries,
            repeat(ENVELOPE),
            map(len, claims),
            map(xxh3_64_intdigest, claims),
            repeat(0),  # A claim has neither files
            [False] * len(keys),  # nor an attachment.
            claims,
            keys,
        )
        headers = list(map(new_header, fields))
        self._insert(keys, _build_entry_rows(headers, claims, are_claims=True))
        self._new_claims.update(zip(keys, headers, strict=True))
        return all_versions

    def add_copy(self, key: bytes, value: bytes) -> None:
        """Store the entry of a copy of a cluster's value. ``value`` describes the copy's file.

        A copy must not affect which other entries are evicted. So it ranks below all of them, and
        its file does not count as written, which would end the protection of recent entries.
        """
        [file_id], [file_bytes] = self._count_files(NewEntries.single(key, value, ENVELOPE, inf))
        [row_bytes] = self._count_rows([key], [value])
        [position] = self._allocate_positions([row_bytes])
        [version] = self._next_versions(1)
        header = EntryHeader(
            position=position,
            version=version,
            expires_at=inf,
            flags=ENVELOPE,
            size_bytes=len(value),
            body_checksum=xxh3_64_intdigest(value),
            file_bytes=file_bytes,
            has_attachment=False,
            value_prefix=head_of(value, ENVELOPE),
            key=key,
        )
        self._insert([key], _build_entry_rows([header], [value], [file_id]))

        priority = -1 / position  # negative, and the lowest for the oldest copy
        cost_per_byte = 0
        is_new = 0
        rank_row = (position, priority, cost_per_byte, row_bytes + file_bytes, is_new)
        self._new_rank_rows.append(rank_row)

    def _insert(self, keys: Iterable[bytes], rows: Iterable[_Row]) -> None:
        """Collect the rows of new entries, whose keys are then no longer known to be absent."""
        self._new_entry_rows.append(rows)
        for key in self._known_headers.keys() & keys:
            del self._known_headers[key]

    def _next_versions(self, count: int) -> range:
        first = self.state.last_version + 1
        self.state.last_version += count
        return range(first, first + count)

    def _drop_expired(
        self, entries: NewEntries, versions: Sequence[int]
    ) -> tuple[NewEntries, Sequence[int]]:
        """Leave out the new entries that nobody could ever read, and give up their files."""
        if min(entries.expiries, default=inf) > self.now:
            return entries, versions

        is_readable = [expires_at > self.now for expires_at in entries.expiries]
        expired = entries.select([not is_kept for is_kept in is_readable])
        self.obsolete_files += filter(None, map(manifest_in, expired.values, expired.flags))
        return entries.select(is_readable), list(compress(versions, is_readable))

    def _count_files(self, entries: NewEntries) -> tuple[list[bytes | int], list[int]]:
        """Add the files of new large values to the cache's size.

        Returns:
            The id and the disk space of each entry's files. Both are 0 if it has none.
        """
        entry_count = len(entries.keys)
        file_ids: list[bytes | int] = [0] * entry_count
        file_sizes = [0] * entry_count

        for index in find_manifests(entries.values, entries.flags):
            manifest = manifest_in(entries.values[index], entries.flags[index])
            if manifest is not None:
                file_ids[index] = manifest.id
                file_sizes[index] = value_files.total_size(self.database.folders, manifest)
                self.state.file_bytes += file_sizes[index]
        return file_ids, file_sizes

    def _count_rows(self, keys: Sequence[bytes], bodies: Sequence[bytes]) -> list[int]:
        """Estimate the sizes of new rows, and add them to the space that the commit needs."""
        # A key is stored in the table and in the index.
        row_sizes = [
            ROW_OVERHEAD_BYTES + 2 * len(key) + len(body)
            for key, body in zip(keys, bodies, strict=True)
        ]
        self._new_row_bytes += sum(row_sizes)
        return row_sizes

    def _allocate_positions(self, disk_sizes: Sequence[int]) -> list[int]:
        """Count the bytes of new entries as written, and return the entries' row ids.

        An id is the number of the entry's first byte, among all bytes ever written, from 1. So it
        also tells how recent the entry is.
        """
        state = self.state
        *positions, next_position = accumulate(disk_sizes, initial=state.written_bytes + 1)
        state.written_bytes = next_position - 1

        # The most recently written bytes are evicted last. A huge value counts as smaller than it
        # is, or it would lose that protection at the very next write.
        largest_bytes = max(disk_sizes)
        if counted_bytes(largest_bytes, state.limit_bytes) < largest_bytes:
            for index, size_bytes in enumerate(disk_sizes):
                positions[index] += size_bytes - counted_bytes(size_bytes, state.limit_bytes)
        return positions

    def _add_attachment(self, owner: EntryHeader, attachment: Attachment) -> None:
        """Store a small bookkeeping entry that belongs to the new entry ``owner``.

        The attachment gets no eviction priority, so it stays for as long as its owner does.
        """
        header = EntryHeader(
            position=owner.position - ATTACHMENT_OFFSET,
            version=owner.version,
            expires_at=self.expiry_time(attachment.ttl),
            flags=RAW | (owner.flags & ~ENCODING),  # raw bytes, with the owner's other flags
            size_bytes=len(attachment.value),
            body_checksum=xxh3_64_intdigest(attachment.value),
            file_bytes=0,
            has_attachment=False,
            value_prefix=b"",
            key=attachment.key,
        )
        self._insert([attachment.key], _build_entry_rows([header], [attachment.value]))
        self.state.written_bytes += sum(self._count_rows([attachment.key], [attachment.value]))

    def _compress_if_worthwhile(self, value: bytes) -> bytes:
        """Return the value compressed, or unchanged if compression would save too little."""
        if len(value) < MIN_BYTES_TO_COMPRESS:
            return value

        # The values of a batch tend to be alike, so after several failures only a sample is tried.
        self._uncompressed_streak += 1
        has_failed_often = self._uncompressed_streak > MAX_COMPRESSION_FAILURES
        is_sampled = self._uncompressed_streak % COMPRESSION_SAMPLE_INTERVAL == 0
        if has_failed_often and not is_sampled:
            return value

        compressed = value_files.try_compress(self.database.compressor, value)
        if compressed is None:
            return value

        self._uncompressed_streak = 0
        return compressed

    # --- eviction priorities, which `operations/ranking.py` explains ------------------------------

    def _add_eviction_ranks(
        self, headers: Sequence[EntryHeader], disk_sizes: Sequence[int], cost_s: float
    ) -> None:
        """Give new entries their places in the eviction order. The lowest priority goes first.

        A value's priority grows with its computing time per byte. Besides ordinary values, there
        are tokens, each of which keeps one tag's values valid.
        """
        state = self.state
        for header, disk_bytes in zip(headers, disk_sizes, strict=True):
            key = header.key
            is_internal = is_internal_key(key)
            if is_internal and is_tag_token_key(key):
                self._add_rank_of_token(header, disk_bytes)
                continue

            # Take the computing time from the most exact source. A large value records it itself.
            computing_time_s = cost_s
            if header.file_bytes:
                computing_time_s = unseal(header.value_prefix).metadata.cost_s
            if not computing_time_s:
                computing_time_s = COSTS_S[(header.flags & COST) >> COST_SHIFT]

            # Without jitter, values of equal cost would be evicted oldest first, and a loop over
            # slightly more values than the cache holds would never get a hit.
            jitter = xxh3_64_intdigest(key, header.version) % JITTER_STEPS / JITTER_STEPS
            cost_per_byte = computing_time_s / disk_bytes
            priority = state.base_priority + gain_of(cost_per_byte, hits=0, draw=jitter)
            if not is_internal:
                state.newest_priority = priority

            is_new = 1  # New entries are evicted last, whatever their priority.
            rank_row = (header.position, priority, cost_per_byte + BASE_COST, disk_bytes, is_new)
            self._new_rank_rows.append(rank_row)

    def _add_rank_of_token(self, header: EntryHeader, disk_bytes: int) -> None:
        """Rank a tag's token above all values, since evicting it invalidates those with the tag."""
        self.state.tag_token_count += 1
        priority = TOKEN_PRIORITY + self.state.tag_token_count
        cost_per_byte = 0
        is_new = 0  # A token needs no further protection from eviction.
        self._new_rank_rows.append((header.position, priority, cost_per_byte, disk_bytes, is_new))

    def _write_pending_hits(self) -> None:
        """Save the hits that were counted in memory, which raises their entries' priorities.

        A value's new priority grows with its hits and its cost. The token of a tag gets the
        priority of the newest token.
        """
        database = self.database
        statement = f"""
            UPDATE ranks
            SET hits = min(hits + ?, {MAX_HITS}),
                priority = CASE
                    WHEN priority >= {TOKEN_PRIORITY} THEN {TOKEN_PRIORITY} + ?
                    ELSE ? + (1 + min(hits + ?, {MAX_HITS})) * cost
                END
            WHERE position = ?
        """
        state = self.state
        parameters = [
            (new_hits, state.tag_token_count, state.base_priority, new_hits, position)
            for position, new_hits in sorted(database.pending_hits.items())
        ]
        database.sql.executemany(statement, parameters)
        database.pending_hits.clear()

    def _make_attachments_evictable(self, owners: Sequence[EntryHeader]) -> None:
        """Give an eviction priority to the attachments of the entries that are being removed.

        An attachment is a small record about a cached function's result. It outlives the result for
        a while, so that it can explain why a later call misses. The smaller it is compared to the
        result, the longer it stays.
        """
        # The attachment ranks above its owner by a bonus, which grows with the ratio of the sizes.
        # `priority`, `cost` and `bytes` are the owner's. `key` and `body` are the attachment's.
        attachment_bytes = f"({ROW_OVERHEAD_BYTES} + 2 * length(key) + length(body))"
        bonus = f"cost * (0.5 + 1.0 * bytes / {attachment_bytes} / {ATTACHMENT_SPACE_DIVISOR})"
        statement = f"""
            INSERT INTO ranks (position, priority, cost, bytes, is_new)
            SELECT :attachment, max(priority, :base_priority) + {bonus}, cost, {attachment_bytes}, 0
            FROM ranks, entries
            WHERE ranks.position = :owner AND entries.position = :attachment
        """
        parameters = [
            {
                "owner": owner.position,
                "attachment": owner.position - ATTACHMENT_OFFSET,
                "base_priority": self.state.base_priority,
            }
            for owner in owners
        ]
        self.database.sql.executemany(statement, parameters)

    # --- writing --------------------------------------------------------------------------------

    def _write_collected_changes(self) -> None:
        """Run the SQL statements for the removals and insertions that were collected."""
        database = self.database

        # The new rows must not take the last free space, which an eviction needs. A successful
        # commit would not prove that they fit:
        # 1. Another program fills the disk.
        # 2. The rows fit into the write-ahead log, whose file is reused.
        # 3. The next checkpoint must grow the database by them, and fails. So does any eviction.
        # The reserve file covers that growth for a small transaction, which is therefore checked
        # only if the disk is known to be nearly full.
        is_large = self._new_row_bytes > BASE_RESERVE_BYTES // 2
        if self._new_entry_rows and (is_large or database.is_disk_nearly_full):
            database.folders.require_free_space(self._new_row_bytes if is_large else 0)

        if self._removed_by_position:
            removed = self._removed_by_position
            statement = "DELETE FROM entries WHERE position = ?"
            if database.sql.executemany(statement, zip(removed)).rowcount != len(removed):
                raise CorruptionError("an entry is missing from its table")

            owners = [header for header in removed.values() if header.has_attachment]
            if owners:
                self._make_attachments_evictable(owners)  # This reads the ranks that go next.
            database.sql.executemany("DELETE FROM ranks WHERE position = ?", self._removed_ranks)

        if self._new_entry_rows:
            database.sql.executemany(_INSERT_ENTRY, chain.from_iterable(self._new_entry_rows))
        if self._new_rank_rows:
            database.sql.executemany(
                "INSERT INTO ranks (position, priority, cost, bytes, is_new)"
                " VALUES (?, ?, ?, ?, ?)",
                self._new_rank_rows,
            )


def remove_damaged(keys: Sequence[bytes], transaction: Transaction) -> None:
    """Remove the entries of these keys, unless an intact value has been stored in the meantime."""
    for header in transaction.find_unexpired(keys).values():
        transaction.read_value(header)  # This removes the entry if its value is damaged.


def _build_entry_rows(
    headers: Sequence[EntryHeader],
    bodies: Sequence[bytes],
    file_ids: Sequence[bytes | int] = (),
    *,
    are_claims: bool = False,
) -> Iterator[_Row]:
    """Return the column values with which to insert each of these entries into ``entries``."""
    # Hot path: the rows avoid bytes, bool and None where they can. sqlite3 looks for an adapter for
    # those types, which takes longer than a copy into a bytearray.
    return zip(
        map(attrgetter("position"), headers),
        repeat(1 if are_claims else 0),
        map(bytearray, map(attrgetter("key"), headers)),
        map(attrgetter("expires_at"), headers),
        file_ids or repeat(0),  # The INSERT statement turns 0 into NULL.
        map(bytearray, map(EntryHeader.pack, headers)),
        map(bytearray, bodies),
    )
