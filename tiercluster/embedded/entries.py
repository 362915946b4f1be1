"""Reads the entries in a local cache's SQLite database.

Everything here may raise `CorruptionError`, OSError and the errors of sqlite3.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import cache, lru_cache
from typing import Any, Final

from xxhash import xxh3_64_intdigest

from tiercluster.operations.parts import manifest_in
from tiercluster.values.keys import TAGS_MARK
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_NAMESPACE_BYTES, MAX_VALUE_BYTES

from . import value_files
from .database import Database
from .rows import CorruptionError, EntryHeader, parse_header

MAX_KEYS_PER_QUERY: Final = 128
HIT_FLUSH_DELAY_S: Final = 2.0  # how long a process may keep hit counts in memory
MAX_PENDING_HITS: Final = 10_000  # for how many entries it may do so

# A damaged file is deleted, and is then found missing. With one reason, it is reported only once.
LOST_FILE_REASON: Final = "its file is missing or damaged"

# This is always true, but without it a search by key would not use the index (is_claim, key).
USE_KEY_INDEX: Final = "is_claim IN (0, 1)"
_UNEXPIRED_IN_RANGE: Final = "key >= ? AND key < ? AND ifnull(expires > ?, TRUE)"
_NEIGHBOURS: Final = """
    SELECT * FROM (SELECT key, head FROM entries WHERE (is_claim, key) >= (0, :key)
        ORDER BY is_claim, key LIMIT 1)
    UNION ALL
    SELECT * FROM (SELECT key, head FROM entries WHERE (is_claim, key) < (0, :key)
        ORDER BY is_claim DESC, key DESC LIMIT 1)
"""
_ABOVE_ALL_KEYS: Final = b"\xff" * (MAX_NAMESPACE_BYTES + MAX_KEY_BYTES + 2)

_log = logging.getLogger("tiercluster")


# --- keys -----------------------------------------------------------------------------------------
# An encoded key consists of one byte with the length of its namespace, the namespace, and the rest.


def prefix_upper_bound(prefix: bytes) -> bytes:
    """Return a bound that sorts after all keys with this prefix, and before all later keys."""
    return prefix + _ABOVE_ALL_KEYS


def key_successor(key: bytes) -> bytes:
    """Return the lowest possible key that sorts after this key."""
    return key + b"\0"


def is_internal_key(key: bytes) -> bool:
    """Return whether the key belongs to the cache itself, like that of a lock or a tag."""
    return key.startswith(b"\0", 1) and key[0] > 0


def is_tag_token_key(key: bytes) -> bool:
    """Return whether the key is that of the internal entry which keeps a tag's values valid."""
    return key.startswith(TAGS_MARK, 1) and key[0] >= len(TAGS_MARK)


# --- reading --------------------------------------------------------------------------------------


def _select_by_keys(database: Database, columns: str, keys: Sequence[bytes]) -> list[Any]:
    """Return these columns of each entry that has one of the keys."""
    rows = []
    for start in range(0, len(keys), MAX_KEYS_PER_QUERY):
        # Hot path: sqlite3 binds a bytearray faster than bytes.
        batch = list(map(bytearray, keys[start : start + MAX_KEYS_PER_QUERY]))
        rows += database.query(_query_by_keys(columns, len(batch)), batch)
    return rows


@cache
def _query_by_keys(columns: str, key_count: int) -> str:
    placeholders = ",".join("?" * key_count)
    # Hot path: unlike `USE_KEY_INDEX`, the join builds no temporary table.
    return f"""
        SELECT {columns} FROM (VALUES (0), (1)) AS kinds CROSS JOIN entries
        WHERE is_claim = kinds.column1 AND key IN ({placeholders})
    """


def read_headers(database: Database, keys: Sequence[bytes]) -> dict[bytes, EntryHeader]:
    """Return the headers of these keys' entries, including entries that have expired."""
    rows = _select_by_keys(database, "key, head", keys)
    return {key: parse_header(key, packed_header) for key, packed_header in rows}


def select_headers(database: Database, condition: str, *parameters: object) -> list[EntryHeader]:
    """Return the headers of the entries that meet an SQL condition."""
    rows = database.query(f"SELECT key, head FROM entries WHERE {condition}", parameters)
    return [parse_header(key, packed_header) for key, packed_header in rows]


def read_values(
    database: Database, keys: Sequence[bytes]
) -> dict[bytes, tuple[EntryHeader, bytes | None]]:
    """Return the header and the value of each key that has an unexpired entry.

    The value is None if it is damaged. Each entry gets a hit, which is counted in memory and
    written to the database later.
    """
    results = {}
    now = database.now()
    pending_hits = database.pending_hits
    flush_at = now + HIT_FLUSH_DELAY_S

    rows = _select_by_keys(database, "key, head, body", keys)
    if len(rows) < len(keys):
        database.note_absent(keys, found_keys=[row[0] for row in rows])

    for key, packed_header, body in rows:
        header = parse_header(key, packed_header)
        if header.expires_at <= now:
            if header.expires_at > database.state.time:
                # The entry expired after the last commit. A flush saves the current time, so that
                # a restart with the clock set back cannot revive the entry.
                flush_at = now
            continue

        results[key] = header, decode_body(database, header, body)
        pending_hits[header.position] = pending_hits.get(header.position, 0) + 1

    if len(pending_hits) >= MAX_PENDING_HITS:
        flush_at = now
    database.flush_hits_at = min(database.flush_hits_at, flush_at)
    return results


def decode_body(database: Database, header: EntryHeader, body: object) -> bytes | None:
    """Verify and decompress the stored body of an entry. Return None if it is damaged.

    A damaged body costs only this one value. The entry's key and header are intact, so writes and
    deletes still find it, and the database can stay in use.
    """
    if type(body) is not bytes or xxh3_64_intdigest(body) != header.body_checksum:
        warn_of_unreadable_value("it does not match its checksum")
        return None

    if len(body) == header.size_bytes:  # it was stored uncompressed
        return body

    size_bytes = min(header.size_bytes, MAX_VALUE_BYTES)
    return value_files.decompress(database.decompressor, body, size_bytes)


@lru_cache(maxsize=16)
def warn_of_unreadable_value(reason: str) -> None:
    """Log that a value cannot be read, once for each reason."""
    _log.warning("a value in the local cache is treated as a miss, because %s", reason)


def warn_if_file_is_lost(database: Database, value_id: bytes) -> bool:
    """Log that a value's file cannot be used, and return True, unless the value has been removed.

    A delete, an overwrite or an eviction commits first, and then deletes the value's files. So if
    an entry still names the files after one was found missing, the cache has not deleted it.
    """
    is_lost = bool(database.query("SELECT 1 FROM entries WHERE file_id = ?", (value_id,)))
    if is_lost:
        warn_of_unreadable_value(LOST_FILE_REASON)
    return is_lost


def find_lost(
    database: Database, condition: str = "TRUE", *parameters: object
) -> list[EntryHeader]:
    """Return the headers of the users' large values that meet an SQL condition, and lack a file.

    Their entries are not removed: a caller that has missed may be about to replace one by
    compare-and-set, which would then fail.
    """
    lost = []
    for header in select_headers(database, f"file_id IS NOT NULL AND {condition}", *parameters):
        manifest = manifest_in(header.value_prefix, header.flags)
        if manifest is None or is_internal_key(header.key):
            continue
        has_all_files = value_files.has_all_files(database.folders, manifest)
        if not has_all_files and warn_if_file_is_lost(database, manifest.id):
            lost.append(header)
    return lost


def verify_next_batch(database: Database, after_key: bytes) -> dict[bytes, bool]:
    """Verify the values of the next few keys after ``after_key``, in key order.

    Returns:
        For each of those keys, whether its value is intact. It is empty if no keys are left.
    """
    rows = database.query(
        "SELECT key, head, body FROM entries WHERE is_claim = 0 AND key > ? ORDER BY key LIMIT ?",
        (after_key, MAX_KEYS_PER_QUERY),
    )

    is_intact_by_key = {}
    for key, packed_header, body in rows:
        header = parse_header(key, packed_header)
        is_intact_by_key[key] = decode_body(database, header, body) is not None

        # Only a corrupt index returns such a key, which could make the caller loop forever.
        if key <= after_key:
            raise CorruptionError("its keys are out of order")
    return is_intact_by_key


def list_keys(database: Database, start: bytes, end: bytes, *, limit: int) -> list[bytes]:
    """Return the first unexpired keys from ``start`` up to, but not including, ``end``."""
    rows = database.query(
        f"SELECT CAST(key AS BLOB) FROM entries WHERE {_UNEXPIRED_IN_RANGE} AND {USE_KEY_INDEX}"
        " ORDER BY key LIMIT ?",
        (start, end, database.now(), limit),
    )

    # The query reads only the index, which has no checksums. Damage may turn a key into NULL, or
    # put it in the wrong place.
    keys = [key or b"" for (key,) in rows]
    if keys and (keys[0] < start or keys != sorted(keys)):
        raise CorruptionError("its keys are out of order")
    return keys


def count_values(database: Database, prefix: bytes, now: float) -> int:
    """Return how many keys with this prefix have a value that is unexpired at ``now``."""
    [(count,)] = database.query(
        f"SELECT count(*) FROM entries WHERE {_UNEXPIRED_IN_RANGE} AND is_claim = 0",
        (prefix, prefix_upper_bound(prefix), now),
    )
    return int(count)


def verify_index_near(database: Database, key: bytes) -> None:
    """Raise `CorruptionError` if a corrupt index could be the reason why a key was not found.

    Without this check, a deleted value could come back:

    1. A damaged key in the index misdirects the search for another key.
    2. A delete of that other key finds nothing, and is acknowledged.
    3. More keys are added, searches take a different path, and the deleted value is found again.

    A misdirected search ends next to the damaged key. So it is enough to read the headers of the
    two neighbouring entries, which verifies their checksums.
    """
    for neighbour_key, packed_header in database.query(_NEIGHBOURS, {"key": bytearray(key)}):
        parse_header(neighbour_key, packed_header)
