"""The types with which a key's owner passes a write on to its replicas.

Each write carries an *idempotency key*, which identifies the client's request. If a replica becomes
the owner, it can then recognize a retry instead of applying the write twice.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from struct import Struct, iter_unpack
from typing import NamedTuple, Protocol

from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    IDEMPOTENCY_KEY_BYTES,
    Kind,
    Replicate,
)
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.effects import Origin, SetKeys

# --- Idempotency keys -----------------------------------------------------------------------------
# The id that a write carries to the replicas, so that the next owner recognizes its retry.
#
# client id | flags (1 byte), request id (7) | milliseconds until its deadline (4)

NO_IDEMPOTENCY_KEY = bytes(IDEMPOTENCY_KEY_BYTES)  # for writes whose retries need not be recognized
COUNTED = 0x80  # flag: the write was an INCR
PER_KEY_RETRY_FLAG = 0x40  # flag: a SET whose idempotency key several cache keys may share
MAX_MS = 2**32 - 1

_INCR = Kind.INCR
_IDEMPOTENCY_KEY = Struct(f">{CLIENT_ID_BYTES}sQI")
_REQUEST_ID_BITS = 56  # the flags are above these
_INCR_FLAG = COUNTED << _REQUEST_ID_BITS
_PER_KEY_FLAG = PER_KEY_RETRY_FLAG << _REQUEST_ID_BITS


def idempotency_key_of(origin: Origin, now: float) -> bytes:
    """Return the bytes by which a replica can later recognize a retry of this write.

    A client may retry a write after a replica has become the key's owner. To avoid applying it
    twice, the replica remembers the client's id and the request's id for some time. The result
    encodes these three things, or is NO_IDEMPOTENCY_KEY if retries are not recognized.
    """
    if not origin.client:
        return NO_IDEMPOTENCY_KEY

    # The high bits of the request id tell the replica which kind of write it is. A SET of several
    # keys may be split among the owners differently in each attempt, so it is remembered per key.
    key_count = len(origin.keys)
    if origin.first_attempt_rid:  # the retry of a SET
        flagged_id = origin.first_attempt_rid | _PER_KEY_FLAG
    elif key_count == 1 and origin.kind is _INCR:
        flagged_id = origin.rid | _INCR_FLAG
    elif key_count == 1:
        flagged_id = origin.rid
    elif key_count > 1 and origin.kind is Kind.STORE:
        flagged_id = origin.rid | _PER_KEY_FLAG
    else:
        return NO_IDEMPOTENCY_KEY

    remaining_ms = min(max(int((origin.remembered_until - now) * 1000), 0), MAX_MS)
    return _IDEMPOTENCY_KEY.pack(origin.client, flagged_id, remaining_ms)


def read_idempotency_key(idempotency_key: bytes) -> tuple[bytes, int, float, bool]:
    """Decode the client, the request id, the seconds left, and whether the write was an INCR."""
    client, flagged_id, remaining_ms = _IDEMPOTENCY_KEY.unpack(idempotency_key)
    return (
        client,
        flagged_id & ~_INCR_FLAG,
        remaining_ms / 1000,
        bool(flagged_id & _INCR_FLAG),
    )


def sets_in(message: Replicate) -> Iterator[SetKeys]:
    """Yield what each multi-key or retried SET in a replication message has stored.

    The replica remembers these keys and versions. If it becomes the owner and the client retries
    the SET, it then stores only the keys that are still missing.
    """
    # The message has one idempotency key for each operation. Consecutive operations with the same
    # idempotency key belong to one request, and are at the indexes from `start` to `end`.
    idempotency_keys = iter_unpack(f"{IDEMPOTENCY_KEY_BYTES}s", message.idempotency_keys)
    end = 0
    for (idempotency_key,), operations in groupby(idempotency_keys):
        start = end
        end += len(list(operations))

        client, flagged_id, remaining_ms = _IDEMPOTENCY_KEY.unpack(idempotency_key)
        if flagged_id & _PER_KEY_FLAG:
            request_id = flagged_id & ~_PER_KEY_FLAG  # without the flag
            keys = message.keys[start:end]
            versions = message.versions[start:end]
            yield SetKeys(client, request_id, remaining_ms / 1000, keys, versions)


# --- Changes --------------------------------------------------------------------------------------


class Batch(NamedTuple):
    """The new entries of a write, as columns. Expiries are in monotonic seconds."""

    slots: Sequence[int]
    keys: Sequence[bytes]
    versions: Sequence[int]
    flags: Sequence[int]
    expiries: Sequence[float]
    values: Sequence[bytes]

    @staticmethod
    def of(record: Record, slot: int, expires: float) -> Batch:
        """Return a batch of one entry."""
        key, version, flags, value = record
        return Batch((slot,), (key,), (version,), (flags,), (expires,), (value,))

    def split(self, max_entries: int) -> Sequence[Batch]:
        """Split this batch into batches of at most ``max_entries`` entries, in order."""
        if len(self.keys) <= max_entries:
            return (self,)
        starts = range(0, len(self.keys), max_entries)
        return [
            Batch._make([column[start : start + max_entries] for column in self])
            for start in starts
        ]

    def select(self, indices: Sequence[int]) -> Batch:
        """Return a batch of the entries at these positions."""
        return Batch._make([[column[index] for index in indices] for column in self])


class Replication(Protocol):
    """Sends changes to the replicas.

    Expiries are in monotonic seconds. An idempotency key identifies a write, so that any node
    recognizes its retry.
    """

    @property
    def has_replicas(self) -> bool:
        """Whether some other node has replicas of this node's slots."""

    def put_all(self, batch: Batch, idempotency_key: bytes) -> None:
        """Replicate the new entries of one write."""

    def drop(
        self,
        slot: int,
        key: bytes,
        was_there: bool = False,
        idempotency_key: bytes = NO_IDEMPOTENCY_KEY,
    ) -> None:
        """Replicate the removal of a key."""

    def touch(self, slot: int, key: bytes, version: int, expires: float) -> None:
        """Replicate an entry's new expiry."""

    def clear(self, prefix: bytes, slots: Sequence[int], version: int) -> None:
        """Replicate a prefix delete in these slots."""

    def can_keep(self, slot: int, needs_disk: bool) -> bool:
        """Return whether a replica can store an entry that this node cannot."""

    @property
    def is_any_replica_behind(self) -> bool:
        """Whether some replica is holding up writes."""

    def pressure(self, slots: Sequence[int]) -> int:
        """Return the combined `Pressure` flags of these slots' replicas."""
