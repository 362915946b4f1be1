"""The record of a cached result: the catalog entry that describes it.

Each result has a record, with one exception. For a quick item result of a batched function, writing
the record would take a good part of the time that a hit saves. So a large batch of such item
results stores records for only a *sample* of them; see `is_sampled`. The other item results are
found by their keys, which name the function and its version. The sample may be invalidated or
evicted before those item results, so the entry of their `CodeVersion` names the function, too.

A store finds a record's result by the positions of three fields (`operations/record_subjects.py`).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import cache, partial
from typing import Annotated, Any, Final

from tiercluster.common import codec
from tiercluster.common.codec import Range, Size, Unsigned
from tiercluster.operations.record_subjects import retention_s_for
from tiercluster.operations.selectors import KeyPattern
from tiercluster.values.encodings import RAW
from tiercluster.values.envelopes import Metadata, in_envelope, unseal
from tiercluster.values.keys import MAX_USER_NAMESPACE_BYTES
from tiercluster.values.limits import MAX_KEY_BYTES

# Hashes that are stored per version and per result; explanations cannot name any others.
MAX_SYMBOLS: Final = 1000
MAX_LABEL_CHARS: Final = 200
MAX_ENTRY_BYTES: Final = 2**20
MAX_ENTRY_ITEMS: Final = 3 * MAX_SYMBOLS + 24  # CBOR items in an entry; a symbol takes three
NO_VERSION: Final = ""  # the code version of a result with a custom key
NO_TOKENS: Final = in_envelope(b"", RAW, Metadata())  # the `Record.tokens` of a result without tags

# Each item result gets a record if its batch is no larger than this, or if it took this long.
MAX_UNSAMPLED_ITEM_RESULTS: Final = 32
QUICK_ITEM_RESULT_S: Final = 0.001
SAMPLE_ITEM_RESULTS: Final = 8  # get a record in any other batch, if it is a call's first


_Seconds = Annotated[float, Range(0, 2**40)]
Label = Annotated[str, Size(4 * MAX_LABEL_CHARS)]  # in UTF-8
FunctionName = Annotated[str, Size(MAX_KEY_BYTES - len(":{"))]  # `prune` scans with this ending
Digests = tuple[tuple[Label, Annotated[bytes, Size(4)]], ...]


@dataclass(frozen=True, slots=True)
class Record:
    """Metadata about one cached result, for listings and for explanations of misses.

    Attributes:
        version: The version of the function's code, or `NO_VERSION`.
        arguments: A preview of the arguments.
        stored_at: The Unix time of the write.
        cost_s: The time that the result took to compute.
        tokens: The encoded random values that the result's tags had at the write. Invalidating a
            tag changes its value.
        inputs: The truncated hashes of the call's arguments and external inputs, by name.
        busy_s: The time that the run would take on an idle machine; None if it mostly waited.
        pattern: Matches all keys of the function's key template, if `clear` goes by that.
        batch_size: The number of items in the run, if the result is an item result of a batched
            function.
        used_network_without_ttl: Whether the result holds the answer of a server, for ever.
    """

    namespace: Annotated[bytes, Size(MAX_USER_NAMESPACE_BYTES)]
    function: FunctionName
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
    batch_size: Unsigned | None = None
    used_network_without_ttl: bool = False

    @property
    def has_custom_key(self) -> bool:
        return self.version == NO_VERSION

    @property
    def is_item_result(self) -> bool:
        """Whether the function is batched, so that it may have results without a record."""
        return self.batch_size is not None

    @property
    def is_sample(self) -> bool:
        """Whether other item results of the same batch were stored without a record."""
        return is_sampled(self.version, self.batch_size, self.cost_s)

    @property
    def age_s(self) -> float:
        return max(time.time() - self.stored_at, 0.0)

    @property
    def retention_s(self) -> float:
        """How long the record outlives its result, so that a miss can be explained."""
        return retention_s_for(self.cost_s)


@dataclass(frozen=True, slots=True)
class UnrecordedItemResults:
    """Describes a code version's item results without records, in the fields of `Record`."""

    function: FunctionName
    size_bytes: Unsigned
    stored_at: _Seconds
    used_network_without_ttl: bool


@dataclass(frozen=True, slots=True)
class CodeVersion:
    """One version of a function's code.

    Attributes:
        digests: The short hashes of its code and globals, by label.
        item_results: Set if the version has stored item results without records.
    """

    digests: Digests
    item_results: UnrecordedItemResults | None = None


def is_sampled(version: str, batch_size: int | None, cost_s: float) -> bool:
    """Return whether at most `SAMPLE_ITEM_RESULTS` of a run's results get a record.

    Args:
        version: The version of the function's code. Results with custom keys have none, and always
            get records, because nothing else tells which function they belong to.
        batch_size: The number of items in the run; None if the function is not batched.
        cost_s: The run time per item.
    """
    if version == NO_VERSION or batch_size is None:
        return False
    return batch_size > MAX_UNSAMPLED_ITEM_RESULTS and cost_s < QUICK_ITEM_RESULT_S


# A record leaves out its last fields if they have their defaults.
_form_of: Callable[[type], codec.Form] = cache(partial(codec.record, omits_defaults=True))
_STORED_AT_INDEX = [field.name for field in fields(Record)].index("stored_at")


def unverified_stored_at(data: bytes | None) -> float:
    """Return the `Record.stored_at` in a serialized record; 0 if it has none.

    The other fields are not validated, which saves time.
    """
    try:
        stored_at = _decode_cbor(data)[_STORED_AT_INDEX]
    except ValueError, TypeError, IndexError:
        return 0.0
    return stored_at if type(stored_at) is float and stored_at > 0 else 0.0


def parse_entry[T](entry_type: type[T], data: bytes | None) -> T | None:
    """Parse and validate a catalog entry; None if it is missing or invalid."""
    try:
        entry: T = _form_of(entry_type).unpack(_decode_cbor(data))
    except ValueError:  # a tombstone, an entry from another release, or a forged one
        return None
    return entry


def _decode_cbor(data: bytes | None) -> Any:
    if data and len(data) <= MAX_ENTRY_ITEMS:  # too short to have too many items
        return codec.parse(data)
    return codec.loads(data or b"", MAX_ENTRY_BYTES, MAX_ENTRY_ITEMS)
