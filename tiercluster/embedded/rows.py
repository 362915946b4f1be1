"""The format of a local cache's SQLite database: its tables, entry headers and global state.

SQLite does not notice a changed byte, so everything that an answer depends on has a checksum. The
table ``ranks`` has none, because it only decides the order of eviction.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from struct import Struct
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64_digest

# - An entry's position is the number of bytes written before it, so new rows are always appended.
# - Eviction priorities are in a separate table, `ranks`, so that counting a hit does not rewrite
#   the value. An entry without a rank is not meant to be evicted.
# - A claim stands in for a result that is being computed. The index keeps claims together,
#   so that a batch of claims changes only a few pages.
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
UNKNOWN_BOOT: Final = 0  # stored instead of a hash if the system does not identify its boots
CLOCK_JITTER_S: Final = 1.0  # how far two clocks may drift apart although neither was set

_HEADER_FORMAT = Struct("<qqdBIQq?")  # the fields of `EntryHeader` up to `has_attachment`
_VALUE_PREFIX_OFFSET = CHECKSUM_BYTES + _HEADER_FORMAT.size
_STATE_FORMAT = Struct(f"<{ID_BYTES}sqQddd8q4d")  # the fields of `CacheState`


class CorruptionError(Exception):
    """Stored data is not what was written. If it is the database's structure, no entry is safe."""


def add_checksum(data: bytes, key: bytes = b"") -> bytes:
    """Put a checksum in front of the data. It also covers ``key``, which is stored elsewhere."""
    return xxh3_64_digest(key + data) + data


def verify_and_strip_checksum(stored: Any, key: Any = b"") -> bytes:
    """Return the data that was passed to `add_checksum`, or raise `CorruptionError`."""
    # Damage can even change the type of a column.
    if type(stored) is bytes and type(key) is bytes:
        data = stored[CHECKSUM_BYTES:]
        if xxh3_64_digest(key + data) == stored[:CHECKSUM_BYTES]:
            return data
    raise CorruptionError("a checksum does not match")


class EntryHeader(NamedTuple):
    """The metadata of an entry: everything but its value. It is stored in the column ``head``.

    Attributes:
        position: The id of the row, which grows with the number of bytes ever written.
        expires_at: The time of expiry, on the cache's clock (`CacheState.time`). It is infinite if
            the entry never expires.
        size_bytes: The size of the value. If the stored body is shorter, it is compressed.
        file_bytes: The disk space that the files of a large value take.
        has_attachment: Whether a second entry, such as a catalog record, was stored with this one.
        value_prefix: The start of the value, which holds its tags and its manifest; see `head_of`.
    """

    position: int
    version: int
    expires_at: float
    flags: int
    size_bytes: int
    body_checksum: int
    file_bytes: int
    has_attachment: bool
    value_prefix: bytes
    key: bytes

    def pack(self) -> bytes:
        """Serialize the header. The key has its own column, so only the checksum covers it."""
        fixed_size_fields = _HEADER_FORMAT.pack(*self[:-2])
        return add_checksum(fixed_size_fields + self.value_prefix, self.key)


# Hot path: given a tuple of the fields, this takes a third of the time of the constructor.
new_header: Callable[[tuple[Any, ...]], EntryHeader] = partial(tuple.__new__, EntryHeader)


def parse_header(key: Any, stored: Any) -> EntryHeader:
    """Parse the result of `EntryHeader.pack`. Raise `CorruptionError` if its checksum is wrong."""
    fields = _HEADER_FORMAT.unpack_from(verify_and_strip_checksum(stored, key))
    return new_header((*fields, stored[_VALUE_PREFIX_OFFSET:], key))


@dataclass(slots=True, eq=False, repr=False)
class CacheState:
    """The global counters and clocks of a local cache: one row, which each transaction rewrites.

    The fields are stored in this order.

    Attributes:
        id: A random identifier, which is new for each database.
        limit_bytes: The ``size`` of the cache.
        boot: A hash that identifies the machine's boot at the last commit.
        uptime: The machine's monotonic clock at the last commit.
        unix_time: The machine's wall clock at the last commit.
        time: The cache's own clock at the last commit, in seconds. It never goes back.
        commit_number: The number of the last commit.
        last_removal_commit: The last commit that removed a value. A power cut must not undo it.
        last_version: The highest version that was given to an entry.
        written_bytes: The total size of all entries that were ever stored.
        file_bytes: The disk space that the files of the present entries take.
        tag_token_count: How many tag tokens were ever stored. A token is the internal entry that
            keeps the values with its tag valid.
        last_old_position: Entries after this position count as new, and are evicted last.
        written_bytes_at_size_check: ``written_bytes`` when the cache's size was last checked.
        size_checked_at: The time of that check.
        next_sweep_at: When to look again for files that belong to no entry.
        base_priority: The base of new eviction priorities. It rises with each eviction, like the
            clock of the GreedyDual algorithm.
        newest_priority: The eviction priority of the value that was written last.
    """

    id: bytes
    limit_bytes: int
    boot: int
    uptime: float
    unix_time: float
    time: float = 0.0
    commit_number: int = 0
    last_removal_commit: int = 0
    last_version: int = 0
    written_bytes: int = 0
    file_bytes: int = 0
    tag_token_count: int = 0
    last_old_position: int = 0
    written_bytes_at_size_check: int = 0
    size_checked_at: float = 0.0
    next_sweep_at: float = 0.0
    base_priority: float = 0.0
    newest_priority: float = 0.0

    def advance_clock(self, boot: int, uptime: float, unix_time: float) -> None:
        """Advance the cache's own clock, given new readings of the machine's clocks.

        The wall clock is used only if the machine may have restarted, which resets its uptime. Time
        never goes back, so setting the wall clock back revives no value and prolongs no lock.
        """
        uptime_elapsed_s = max(uptime - self.uptime, 0.0)
        wall_elapsed_s = max(unix_time - self.unix_time, 0.0)

        # Without a boot id, the only sign of a restart is that the wall clock has run ahead.
        may_have_restarted = boot != self.boot or (
            boot == UNKNOWN_BOOT and wall_elapsed_s > uptime_elapsed_s + CLOCK_JITTER_S
        )
        self.time += wall_elapsed_s if may_have_restarted else uptime_elapsed_s

        self.boot = boot
        self.uptime = uptime
        self.unix_time = unix_time

    def pack(self) -> bytes:
        """Serialize the state, with a checksum."""
        return add_checksum(_STATE_FORMAT.pack(*_get_state_fields(self)))


_get_state_fields = attrgetter(*CacheState.__annotations__)  # much faster than `astuple`


def parse_state(stored: Any) -> CacheState:
    """Parse the result of `CacheState.pack`. Raise `CorruptionError` if its checksum is wrong."""
    fields = _STATE_FORMAT.unpack(verify_and_strip_checksum(stored))
    return CacheState(*fields)
