"""The types with which a key's owner passes a write on to its replicas.

The replicas get a `Batch`, with an idempotency key by which the next owner recognizes a retry.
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
BY_KEY = 0x40  # flag: a SET whose idempotency key several cache keys may share
MAX_MS = 2**32 - 1

_INCR = Kind.INCR
_IDEMPOTENCY_KEY = Struct(f">{CLIENT_ID_BYTES}sQI")
_COUNTED = COUNTED << 56
_BY_KEY = BY_KEY << 56


def idempotency_key_of(origin: Origin, now: float) -> bytes:
    """Return the idempotency key that is replicated with this write.

    All attempts of a SET use the id of the first request, however the keys are split among owners.
    Other writes get an idempotency key only if they are never split.
    """
    if origin.prior or (len(origin.keys) > 1 and origin.kind is Kind.STORE):
        rid = (origin.prior or origin.rid) | _BY_KEY
    elif len(origin.keys) == 1:
        rid = origin.rid | (_COUNTED if origin.kind is _INCR else 0)
    else:
        return NO_IDEMPOTENCY_KEY
    left_ms = min(max(int((origin.kept_until - now) * 1000), 0), MAX_MS)
    return (
        _IDEMPOTENCY_KEY.pack(origin.client, rid, left_ms) if origin.client else NO_IDEMPOTENCY_KEY
    )


def read_idempotency_key(idempotency_key: bytes) -> tuple[bytes, int, float, bool]:
    """Decode the client, the request id, the seconds left, and whether the write was an INCR."""
    client, rid, left_ms = _IDEMPOTENCY_KEY.unpack(idempotency_key)
    return client, rid & ~_COUNTED, left_ms / 1000, bool(rid & _COUNTED)


def sets_in(message: Replicate) -> Iterator[SetKeys]:
    """Yield the keys that each multi-key or retried SET in a replication message has stored.

    The replica remembers them, so that it can deduplicate a retry key by key (flag BY_KEY).
    """
    end = 0
    for (idempotency_key,), run in groupby(
        iter_unpack(f"{IDEMPOTENCY_KEY_BYTES}s", message.idempotency_keys)
    ):
        client, rid, left_ms = _IDEMPOTENCY_KEY.unpack(idempotency_key)
        start, end = end, end + len(list(run))
        if rid & _BY_KEY:
            keys = message.keys[start:end]
            versions = message.versions[start:end]
            yield SetKeys(client, rid ^ _BY_KEY, left_ms / 1000, keys, versions)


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
        key, version, flags, value = record
        return Batch((slot,), (key,), (version,), (flags,), (expires,), (value,))

    def split(self, most: int) -> Sequence[Batch]:
        """Split this batch into batches of at most ``most`` entries, in order."""
        if len(self.keys) <= most:
            return (self,)
        starts = range(0, len(self.keys), most)
        return [Batch._make([column[at : at + most] for column in self]) for at in starts]

    def select(self, indices: Sequence[int]) -> Batch:
        return Batch._make([[column[at] for at in indices] for column in self])


class Replication(Protocol):
    """Sends changes to the replicas.

    Expiries are in monotonic seconds. An idempotency key identifies a write, so that any node
    recognizes its retry.
    """

    @property
    def is_on(self) -> bool: ...  # some node has replicas of our slots

    def put_all(self, batch: Batch, idempotency_key: bytes) -> None: ...

    def drop(
        self,
        slot: int,
        key: bytes,
        was_there: bool = False,
        idempotency_key: bytes = NO_IDEMPOTENCY_KEY,
    ) -> None: ...

    def touch(self, slot: int, key: bytes, version: int, expires: float) -> None: ...

    def clear(self, prefix: bytes, slots: Sequence[int], version: int) -> None: ...
    # Whether a replica can store an entry that this node cannot.
    def can_keep(self, slot: int, needs_disk: bool) -> bool: ...
    @property
    def is_pressed(self) -> bool: ...  # some replica holds up writes
    # The combined `Pressure` flags of these slots' replicas.
    def pressure(self, slots: Sequence[int]) -> int: ...
