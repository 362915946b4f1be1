"""The record of one result in the catalog (`catalog.py`).

A node reads records too, to find those whose results have gone (`node/store/ledger/orphans.py`).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import cache, partial
from typing import Annotated, Any, Final, TypeVar

from tiercluster.common import codec
from tiercluster.common.codec import Range, Size, Unsigned
from tiercluster.operations.selectors import KeyPattern
from tiercluster.values.keys import MAX_USER_NAMESPACE_BYTES
from tiercluster.values.limits import MAX_KEY_BYTES
from tiercluster.values.serialization import COSTLY_S, unseal

T = TypeVar("T")

# Hashes that are stored per version and per result; explanations cannot name any others.
MAX_SYMBOLS: Final = 1000
MAX_LABEL_CHARS: Final = 200
MAX_ENTRY_BYTES: Final = 2**20
MAX_ENTRY_ITEMS: Final = 3 * MAX_SYMBOLS + 24  # CBOR items in an entry; a symbol takes three
KEPT_S: Final = 7 * 24 * 3600.0  # how long the record of a costly result outlives it
BRIEFLY_KEPT_S: Final = 600.0  # the same for a cheap one, of which there may be millions

_Seconds = Annotated[float, Range(0, 2**40)]
Label = Annotated[str, Size(4 * MAX_LABEL_CHARS)]  # in UTF-8
Digests = tuple[tuple[Label, Annotated[bytes, Size(4)]], ...]


@dataclass(frozen=True, slots=True)
class Record:
    """Metadata about one cached result, for listings and for explanations of misses.

    Attributes:
        version: The version of the function's code; empty for a custom key.
        arguments: A preview of the arguments.
        stored_at: The Unix time of the write.
        cost_s: The time that the result took to compute.
        tokens: The encoded random values that the result's tags had at the write. Invalidating a
            tag changes its value.
        inputs: The truncated hashes of the call's arguments and external inputs, by name.
        busy_s: The time that the run would take on an idle machine; None if it mostly waited.
        pattern: Matches all keys of the function's key template, if `clear` goes by that.
    """

    namespace: Annotated[bytes, Size(MAX_USER_NAMESPACE_BYTES)]
    function: Annotated[str, Size(MAX_KEY_BYTES - len(":{"))]  # `prune` scans with this ending
    key: Annotated[bytes, Size(MAX_KEY_BYTES, least=1)]
    version: Annotated[str, Size(16)]
    arguments: Label
    size_bytes: Unsigned
    stored_at: _Seconds
    cost_s: _Seconds
    ttl_s: float | None
    tokens: Annotated[bytes, Size(1024), unseal]
    inputs: Digests
    busy_s: _Seconds | None = None
    pattern: KeyPattern | None = None

    @property
    def age_s(self) -> float:
        return max(time.time() - self.stored_at, 0.0)

    @property
    def kept_s(self) -> float:
        """How long the record outlives its result, so that a miss can be explained."""
        return KEPT_S if self.cost_s >= COSTLY_S else BRIEFLY_KEPT_S


# Records that were written before ``busy_s`` lack it.
_form_of: Callable[[type], codec.Form] = cache(partial(codec.record, omits_defaults=True))
_STORED_AT = [field.name for field in fields(Record)].index("stored_at")


def claimed_time(data: bytes | None) -> float:
    """Return the Unix time of writing from a result's serialized metadata; 0 if it has none.

    The other fields are not validated, which saves time.
    """
    try:
        stored_at = _plain(data)[_STORED_AT]
    except (ValueError, TypeError, IndexError):
        return 0.0
    return stored_at if type(stored_at) is float and stored_at > 0 else 0.0


def _plain(data: bytes | None) -> Any:
    if data and len(data) <= MAX_ENTRY_ITEMS:  # too short to have too many items
        return codec.parse(data)
    return codec.loads(data or b"", MAX_ENTRY_BYTES, MAX_ENTRY_ITEMS)


def unpacked(kind: type[T], data: bytes | None) -> T | None:
    """Parse a catalog entry as a ``kind``; None if it is missing or invalid.

    The catalog holds metadata about cached functions and their results, for listings and
    explanations.
    """
    try:
        entry: T = _form_of(kind).unpack(_plain(data))
    except ValueError:  # a mark, from another release, or forged
        return None
    return entry
