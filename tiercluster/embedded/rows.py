"""What the database holds: its tables, the head of an entry, and the state of the whole.

SQLite does not notice a changed byte, so all that an answer depends on has a checksum. Ranks have
none, as they only decide the order of eviction.
"""

from __future__ import annotations

from dataclasses import dataclass
from operator import attrgetter
from struct import Struct
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64_digest

# An entry's position counts the bytes that were written before it, so new rows are appended. Ranks
# are apart, or counting a hit would rewrite a value. An entry without a rank is not to be evicted.
# Claims are together in the index, so that a batch of them changes a few pages, and not one each.
SCHEMA: Final = (
    b"CREATE TABLE state (packed BLOB)",
    b"CREATE TABLE entries (position INTEGER PRIMARY KEY, is_claim INT, key BLOB, expires REAL,"
    b" file_id BLOB, head BLOB, body BLOB)",
    b"CREATE INDEX by_key ON entries (is_claim, key, expires)",
    b"CREATE INDEX by_expiry ON entries (expires) WHERE expires IS NOT NULL",
    b"CREATE INDEX by_file ON entries (file_id) WHERE file_id IS NOT NULL",
    b"CREATE TABLE ranks (position INTEGER PRIMARY KEY, priority REAL, cost REAL, bytes INT,"
    b" is_new INT, hits INT DEFAULT 0, pinned_until REAL DEFAULT 0)",
    b"CREATE INDEX by_priority ON ranks (priority) WHERE NOT is_new",
)
CHECKSUM_BYTES: Final = 8
ID_BYTES: Final = 16
UNKNOWN_BOOT: Final = 0
CLOCK_JITTER_S: Final = 1.0  # by which two clocks may differ although neither was set

_HEAD = Struct("<qqdBIQq?")
_FRONT_AT = CHECKSUM_BYTES + _HEAD.size
_STATE = Struct(f"<{ID_BYTES}sqQddd8q4d")
_new = tuple.__new__  # half the time of a named tuple's own constructor


class Damaged(Exception):
    """The database's structure is not what was written, so none of its entries can be trusted."""


def with_checksum(data: bytes, key: bytes = b"") -> bytes:
    return xxh3_64_digest(key + data) + data


def checked(stored: Any, key: Any = b"") -> bytes:
    """Verify and strip the checksum in front of stored bytes, or raise `Damaged`.

    The types are checked too, because damage can change the type of a column.
    """
    if type(stored) is bytes and type(key) is bytes:
        data = stored[CHECKSUM_BYTES:]
        if xxh3_64_digest(key + data) == stored[:CHECKSUM_BYTES]:
            return data
    raise Damaged("a checksum does not match")


class Head(NamedTuple):
    """The metadata of an entry: everything but its value.

    Attributes:
        position: The row's id, which grows with the bytes ever written.
        expires: The store's time (`State.time_at`) of the expiry; infinite for never.
        size_bytes: The size of the value. A stored body that is shorter is compressed.
        file_bytes: The disk space of a large value's files.
        has_attachment: A second entry, such as a catalog record, was stored with this entry.
        front: The start of the value that holds its tags and its manifest; see `head_of`.
    """

    position: int
    version: int
    expires: float
    flags: int
    size_bytes: int
    body_checksum: int
    file_bytes: int
    has_attachment: bool
    front: bytes
    key: bytes

    def pack(self) -> bytes:
        return with_checksum(_HEAD.pack(*self[:-2]) + self.front, self.key)


def read_head(key: Any, stored: Any) -> Head:
    """Verify the checksum of an entry's stored metadata and parse it, or raise `Damaged`."""
    return _new(Head, (*_HEAD.unpack_from(checked(stored, key)), stored[_FRONT_AT:], key))


@dataclass(slots=True, eq=False, repr=False)
class State:
    """The global counters and clocks of a local cache: one row, which each transaction rewrites.

    Attributes:
        id: Random, and new for each database.
        limit_bytes: The ``size`` of the cache.
        boot, uptime, unix_time: The machine's boot and clocks at the last commit.
        time: The store's own time then, in seconds. It never goes back.
        commit: The number of the last commit.
        last_removal: The last commit that has removed a value, which a power cut must not undo.
        version: The highest version that was given to an entry.
        position: The bytes of all entries that were ever stored.
        file_bytes: The disk space of the files of the present entries.
        tokens: How many tags have got a token.
        settled: Entries up to this position are no longer protected as recently written.
        tidied: The position at which the size was last checked.
        tidied_at: The time of that check.
        sweep_at: When to look again for files that have no entry.
        clock, newest: The base of new eviction priorities, which rises with evictions, and the
        priority of the value that was written last.
    """

    id: bytes
    limit_bytes: int
    boot: int
    uptime: float
    unix_time: float
    time: float = 0.0
    commit: int = 0
    last_removal: int = 0
    version: int = 0
    position: int = 0
    file_bytes: int = 0
    tokens: int = 0
    settled: int = 0
    tidied: int = 0
    tidied_at: float = 0.0
    sweep_at: float = 0.0
    clock: float = 0.0
    newest: float = 0.0

    def time_at(self, boot: int, uptime: float, unix_time: float) -> float:
        """Return the store's time for these readings of the machine's clocks.

        The wall clock counts only if the machine may have restarted, and only forwards. So setting
        it back revives no value, and prolongs no lock.
        """
        passed_s = max(uptime - self.uptime, 0.0)
        by_wall_s = max(unix_time - self.unix_time, 0.0)
        if boot != self.boot or (boot == UNKNOWN_BOOT and by_wall_s > passed_s + CLOCK_JITTER_S):
            passed_s = by_wall_s
        return self.time + passed_s

    def pack(self) -> bytes:
        return with_checksum(_STATE.pack(*_fields_of(self)))


_fields_of = attrgetter(*State.__annotations__)


def read_state(stored: Any) -> State:
    """Verify the checksum of the cache's stored counters and parse them, or raise `Damaged`."""
    return State(*_STATE.unpack(checked(stored)))
