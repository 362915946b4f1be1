"""Reading the entries of a database, and changing them in a `Transaction`. Raises as `Database`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import starmap
from math import inf
from typing import Any, Final, TypeVar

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
from tiercluster.values.keys import TAGS_MARK
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_NAMESPACE_BYTES, MAX_VALUE_BYTES
from tiercluster.values.serialization import (
    COST,
    COST_SHIFT,
    COSTS_S,
    ENCODING,
    PERSISTENT,
    RAW,
    head_of,
    is_claim,
    unseal,
)

from . import value_files
from .database import Database
from .rows import Damaged, Head, read_head

T = TypeVar("T")

QUERY_KEYS: Final = 128  # in one statement
ROW_BYTES: Final = 100  # an entry's overhead besides its key and its body
RECORDS_SHARE: Final = 50  # see `Transaction._release_attachments`
MIN_COMPRESSED_BYTES: Final = 512
# After so many failures in a row, a transaction tries to compress only one value in so many.
COMPRESSION_TRIES: Final = 4
COMPRESSION_RETRY: Final = 32
# An attachment's position is its entry's minus this, so that rows of similar size share pages.
ATTACHED: Final = 2**56
DRAWS: Final = 8  # distinct random values for `gain_of`; with few, a batch changes few index pages
REPORT_S: Final = 2.0  # how long a process may delay recording its hits
MAX_UNREPORTED: Final = 10_000  # entries with unrecorded hits

ANY_KIND: Final = "is_claim IN (0, 1)"  # without this, a search by key would not use the index
LIVE_IN_RANGE: Final = "FROM entries WHERE key >= ? AND key < ? AND ifnull(expires > ?, TRUE)"
_EXPIRES: Final = "nullif(?, 9e999)"  # NULL for infinity
_INSERT: Final = f"INSERT INTO entries VALUES (?, ?, ?, {_EXPIRES}, nullif(?, 0), ?, ?)"
_AFTER_ALL: Final = b"\xff" * (MAX_NAMESPACE_BYTES + MAX_KEY_BYTES + 2)

_log = logging.getLogger("tiercluster")


def end_of(prefix: bytes) -> bytes:
    """Return a bound that is above all keys with this prefix, and below all later ones."""
    return prefix + _AFTER_ALL


def is_internal(key: bytes, mark: bytes = b"\0") -> bool:
    """Return whether the key is in an internal namespace that begins with ``mark``."""
    return key.startswith(mark, 1) and key[0] >= len(mark)


# --- reading --------------------------------------------------------------------------------------


def _rows(database: Database, columns: str, keys: Sequence[bytes]) -> Iterator[Any]:
    for start in range(0, len(keys), QUERY_KEYS):
        some = list(map(bytearray, keys[start : start + QUERY_KEYS]))  # see `_row`
        marks = "?" + ",?" * (len(some) - 1)
        statement = f"SELECT {columns} FROM entries WHERE {ANY_KIND} AND key IN ({marks})"
        yield from database.query(statement, some)


def heads(database: Database, keys: Sequence[bytes]) -> dict[bytes, Head]:
    """Return the metadata of these keys' entries, including entries that have expired."""
    return {key: read_head(key, head) for key, head in _rows(database, "key, head", keys)}


def heads_where(database: Database, condition: str, *parameters: object) -> list[Head]:
    rows = database.query(f"SELECT key, head FROM entries WHERE {condition}", parameters)
    return list(starmap(read_head, rows))


def values(database: Database, keys: Sequence[bytes]) -> dict[bytes, tuple[Head, bytes | None]]:
    """Return the live entries of these keys, and count a hit of each. A damaged value is None."""
    found = {}
    now = database.now()
    hits = database.hits
    report_at = now + REPORT_S
    for key, packed, body in _rows(database, "key, head, body", keys):
        head = read_head(key, packed)
        if head.expires <= now:
            if head.expires > database.state.time:
                report_at = now  # a commit records the time, which no restart then turns back
            continue
        found[key] = head, _value(database, head, body)
        hits[head.position] = hits.get(head.position, 0) + 1
    database.report_at = min(database.report_at, report_at if len(hits) < MAX_UNREPORTED else now)
    return found


def _value(database: Database, head: Head, body: object) -> bytes | None:
    """Return the value in a stored body, or None if it is damaged.

    The entry's key and head are intact, so changes still find it, and the database stays in use.
    """
    if type(body) is bytes and xxh3_64_intdigest(body) == head.body_checksum:
        if len(body) == head.size_bytes:
            return body
        size_bytes = min(head.size_bytes, MAX_VALUE_BYTES)
        return value_files.expanded(database.decompressor, body, size_bytes)
    warn_of_miss("it does not match its checksum")
    return None


@lru_cache(maxsize=16)
def warn_of_miss(why: str) -> None:
    """Log that a value cannot be read, once for each reason."""
    _log.warning("a value in the local cache counts as a miss, because %s", why)


def verify(after: bytes, database: Database) -> dict[bytes, bool]:
    """Return whether each value is intact, for one batch of the keys that sort after ``after``."""
    condition = "is_claim = 0 AND key > ? ORDER BY key LIMIT ?"
    statement = f"SELECT key, head, body FROM entries WHERE {condition}"
    is_intact = {}
    for key, packed, body in database.query(statement, (after, QUERY_KEYS)):
        is_intact[key] = _value(database, read_head(key, packed), body) is not None
        if key <= after:
            raise Damaged("its keys are out of order")
    return is_intact


def keys_between(database: Database, first: bytes, before: bytes, most: int) -> list[bytes]:
    """Return the first live keys in a range, from the index alone."""
    rows = database.query(
        f"SELECT CAST(key AS BLOB) {LIVE_IN_RANGE} AND {ANY_KIND} ORDER BY key LIMIT ?",
        (first, before, database.now(), most),
    )
    keys = [key or b"" for (key,) in rows]
    if keys and (keys[0] < first or keys != sorted(keys)):
        raise Damaged("its keys are out of order")
    return keys


def check_absence(database: Database, key: bytes) -> None:
    """Raise `Damaged` if a corrupt index could be the reason why this key was not found."""
    # 1. A key in the index is damaged, and leads the search for another key astray.
    # 2. A delete of that other key finds nothing, and is acknowledged.
    # 3. The page gets more keys, searches take another way, and the deleted value is found.
    # A search that was led astray ends beside the damaged key, so its two neighbours are verified.
    heads_where(database, "(is_claim, key) >= (0, ?) ORDER BY is_claim, key LIMIT 1", key)
    heads_where(database, "(is_claim, key) < (0, ?) ORDER BY is_claim DESC, key DESC LIMIT 1", key)


# --- changing -------------------------------------------------------------------------------------


class Transaction:
    """Changes that take effect together. It needs the directory's lock.

    The changes are collected, and written at the end with one statement for each kind. So reads do
    not see them, and a key must be changed only once.

    Attributes:
        now: The store's time.
        needs_sync: The change must be on disk before it is acknowledged.
        ended_files: The large values to remove after the commit.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self.needs_sync = False
        self.ended_files: list[Manifest] = []
        self._removed: dict[int, Head] = {}
        self._rows: list[tuple[object, ...]] = []
        self._ranks: list[tuple[object, ...]] = []
        self._uncompressed = 0  # consecutive values that were stored uncompressed

    def run(self, change: Callable[[Transaction], T]) -> T:
        database = self.database
        with database.sql as sql:  # its exit is C code, which no KeyboardInterrupt can skip
            sql.execute("BEGIN IMMEDIATE")
            self.state = state = database.read_state()
            self.now = state.time
            state.commit += 1
            # Versions thereby also exceed those of a lost database, on which callers have claims.
            state.version = max(state.version, int(state.unix_time * 1e6))
            self._count_hits()
            result = change(self)
            self._write()
            sql.execute("UPDATE state SET packed = ?", (state.pack(),))
        # An earlier removal counts, too:
        # 1. Another process evicts a key's value, or deletes it and is killed before its sync.
        # 2. We write or delete that key. It has no entry, so we seem to remove nothing.
        # 3. A power cut undoes both commits, and the old value is back.
        self.needs_sync |= state.last_removal > database.synced_commit()
        return result

    def live(self, keys: Sequence[bytes]) -> dict[bytes, Head]:
        """Return the metadata of these keys' unexpired entries, and delete the expired entries."""
        found = heads(self.database, keys)
        for head in [head for head in found.values() if head.expires <= self.now]:
            self.remove(found.pop(head.key))
        return found

    def intact_value(self, head: Head) -> bytes | None:
        """Return an entry's value. If that is damaged, remove the entry and return None."""
        statement = "SELECT max(body) FROM entries WHERE position = ?"
        [(body,)] = self.database.query(statement, (head.position,))
        if (value := _value(self.database, head, body)) is None:
            self.remove(head)
        return value

    def expiry(self, ttl_s: float | None) -> float:
        return inf if ttl_s is None else self.now + ttl_s

    def remove(self, head: Head, *, ends_claim: bool = False) -> None:
        """Remove an entry.

        Args:
            head: The entry.
            ends_claim: The caller has named the entry's version. If the entry is a claim (a
                placeholder for a result), its removal is then no invalidation, and needs no sync.
        """
        if head.position in self._removed:
            return
        self._removed[head.position] = head
        if not (ends_claim and is_claim(head.front, head.flags)):
            self._note_removal(head.key)
        if head.file_bytes and (manifest := manifest_in(head.front, head.flags)):
            self.state.file_bytes -= head.file_bytes
            self.ended_files.append(manifest)

    def _note_removal(self, key: bytes) -> None:
        """Require an fsync of this commit if it removes a user's value or invalidates a tag.

        A power cut may harmlessly bring back locks and catalog entries.
        """
        if not is_internal(key) or is_internal(key, TAGS_MARK):
            self.state.last_removal = self.state.commit

    def retime(self, head: Head, expires: float) -> None:
        """Change the time at which an entry expires."""
        if expires < head.expires:
            self._note_removal(head.key)
        self.needs_sync |= bool(head.flags & PERSISTENT)
        self.database.query(
            f"UPDATE entries SET expires = {_EXPIRES}, head = ? WHERE position = ?",
            (expires, head._replace(expires=expires).pack(), head.position),
        )

    def pin(self, head: Head, until: float) -> None:
        """Protect an entry from eviction until this time.

        A caller is computing a new result, and can store it only if this entry's version still
        exists.
        """
        statement = "UPDATE ranks SET pinned_until = ? WHERE position = ?"
        self.database.query(statement, (until, head.position))

    def add(
        self,
        key: bytes,
        value: bytes,
        flags: int,
        expires: float,
        attached: Attachment | None = None,
        cost_s: float = 0.0,
    ) -> int:
        """Store an entry, and return its version.

        The caller must have removed any earlier entries under the key and under the attachment's
        key. ``cost_s`` is the value's computing time, as in `StoreOp`.
        """
        state = self.state
        state.version += 1
        if flags & PERSISTENT:
            self.needs_sync = True
        front = head_of(value, flags)
        manifest = manifest_in(front, flags) if front else None
        if expires <= self.now:
            self.ended_files += filter(None, [manifest])
            return state.version
        file_bytes = value_files.size_of(self.database.folders, manifest) if manifest else 0
        body = value if len(value) < MIN_COMPRESSED_BYTES else self._compressed(value)
        size_bytes = ROW_BYTES + 2 * len(key) + len(body) + file_bytes
        state.file_bytes += file_bytes
        state.position += size_bytes
        position = state.position - counted_bytes(size_bytes, state.limit_bytes) + 1
        facts = position, state.version, expires, flags, len(value), xxh3_64_intdigest(body)
        head = Head(*facts, file_bytes, attached is not None, front, key)
        self._rows.append(_row(head, body, manifest.id if manifest else 0))
        self._rank(head, size_bytes, cost_s)
        if attached is not None:
            self._attach(head, attached)
        return state.version

    def _attach(self, owner: Head, attached: Attachment) -> None:
        key, value, ttl_s = attached
        position = owner.position - ATTACHED
        expires = self.expiry(ttl_s)
        flags = RAW | (owner.flags & ~ENCODING)
        facts = position, owner.version, expires, flags, len(value), xxh3_64_intdigest(value)
        head = Head(*facts, 0, False, b"", key)  # noqa: FBT003 - keywords would slow each miss
        self._rows.append(_row(head, value, 0))
        self.state.position += ROW_BYTES + 2 * len(key) + len(value)

    def _compressed(self, value: bytes) -> bytes:
        """Return the value, compressed if that pays.

        The values of a batch tend to be alike, so after several failures only a few are tried.
        """
        self._uncompressed += 1
        if self._uncompressed > COMPRESSION_TRIES and self._uncompressed % COMPRESSION_RETRY:
            return value
        body = value_files.compressed(self.database.compressor, value)
        if body is None:
            return value
        self._uncompressed = 0
        return body

    # --- ranks: see `operations/ranking.py` -----------------------------------------------------

    def _rank(self, head: Head, size_bytes: int, cost_s: float) -> None:
        state = self.state
        if is_claim(head.front, head.flags):
            return
        if is_internal(head.key, TAGS_MARK):
            state.tokens += 1
            self._ranks.append((head.position, TOKEN_PRIORITY + state.tokens, 0, size_bytes, 0))
            return
        if head.file_bytes:
            cost_s = unseal(head.front).metadata.cost_s
        cost = (cost_s or COSTS_S[(head.flags & COST) >> COST_SHIFT]) / size_bytes
        draw = xxh3_64_intdigest(head.key, head.version) % DRAWS / DRAWS
        priority = state.clock + gain_of(cost, 0, draw)
        if not is_internal(head.key):
            state.newest = priority
        self._ranks.append((head.position, priority, cost + BASE_COST, size_bytes, 1))

    def _count_hits(self) -> None:
        database = self.database
        database.report_at = inf
        if not database.hits:
            return
        counted = f"min(hits + ?2, {MAX_HITS})"
        database.sql.executemany(
            f"UPDATE ranks SET hits = {counted}, priority = CASE WHEN priority >= {TOKEN_PRIORITY}"
            f" THEN {TOKEN_PRIORITY} + ?3 ELSE ?4 + (1 + {counted}) * cost END WHERE position = ?1",
            [(*hit, self.state.tokens, self.state.clock) for hit in sorted(database.hits.items())],
        )
        database.hits.clear()

    def _write(self) -> None:
        sql = self.database.sql
        if self._rows and self.database.is_disk_tight:
            self.database.folders.check_space(0)
        if positions := [(position,) for position in self._removed]:
            deleted = sql.executemany("DELETE FROM entries WHERE position = ?", positions)
            if deleted.rowcount != len(positions):
                raise Damaged("an entry is not in its place")
            self._release_attachments()
            sql.executemany("DELETE FROM ranks WHERE position = ?", positions)
        if self._rows:
            sql.executemany(_INSERT, self._rows)
        if self._ranks:
            sql.executemany("INSERT INTO ranks VALUES (?, ?, ?, ?, ?, 0, 0)", self._ranks)

    def _release_attachments(self) -> None:
        """Make the bookkeeping records that were stored with the removed entries evictable.

        Such a record (attachment) has no eviction priority while its entry exists. It outlasts a
        cached function's result for a while, so that it can explain why a later call misses. The
        smaller it is beside the result, the longer it stays: such records then take about
        1 / RECORDS_SHARE of the room that large results take.
        """
        owners = [head for head in self._removed.values() if head.has_attachment]
        if owners:
            size = f"({ROW_BYTES} + 2 * length(key) + length(body))"
            gain = f"cost * (0.5 + 1.0 * bytes / {size} / {RECORDS_SHARE})"
            self.database.sql.executemany(
                f"INSERT INTO ranks SELECT ?3, max(priority, ?2) + {gain}, cost,"
                f" {size}, 0, 0, 0 FROM ranks, entries"
                " WHERE ranks.position = ?1 AND entries.position = ?3",
                [(head.position, self.state.clock, head.position - ATTACHED) for head in owners],
            )


def remove_damaged(keys: Sequence[bytes], change: Transaction) -> None:
    """Remove those of these entries whose values are still damaged, and not rewritten meanwhile."""
    for head in change.live(keys).values():
        change.intact_value(head)


def _row(head: Head, body: bytes, file_id: bytes | int) -> tuple[object, ...]:
    """Return the column values with which to insert one entry into the database.

    They avoid bytes and None, for which sqlite3 would look for an adapter. That takes longer than a
    copy into a bytearray.
    """
    packed = bytearray(head.pack())
    kind = 1 if head.front and is_claim(head.front, head.flags) else 0
    return head.position, kind, bytearray(head.key), head.expires, file_id, packed, bytearray(body)
