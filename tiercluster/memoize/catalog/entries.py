"""Parses and reads the entries of the catalog, which describes cached functions and results.

Any writer can store any bytes there. So all entries are read by `read_entries`, and an entry is
treated as missing unless `catalog` could have written it under that key.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated, Final

from tiercluster.common.codec import Size
from tiercluster.operations.operations import (
    GetOp,
)
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import Swallowed
from tiercluster.values.keys import (
    MAX_USER_NAMESPACE_BYTES,
    Space,
    scope_of,
)
from tiercluster.values.result_keys import ResultKey

from .entry_keys import (
    UNCACHED_REASON,
    CatalogKeys,
    catalog_keys_for,
    is_key_of_code_version,
    version_of_entry,
)
from .records import (
    NO_TOKENS,
    CodeVersion,
    FunctionName,
    Label,
    Record,
    UnrecordedItemResults,
    parse_entry,
)

BATCH_SIZE: Final = 1000  # keys that are read at once


@dataclass(frozen=True, slots=True)
class Imports:
    """The user's modules that one call has imported while it ran; see `imports`."""

    modules: tuple[Label, ...]


@dataclass(frozen=True, slots=True)
class Uncached:
    """The latest reason for which a call ran uncached, with the Unix time of that call."""

    namespace: Annotated[bytes, Size(MAX_USER_NAMESPACE_BYTES)]
    function: FunctionName
    why: Label
    noted_at: float


def api_for(api: Api, namespace: bytes) -> Api:
    """Return an `Api` for another namespace that does not queue failed invalidations.

    Invalidations of catalog entries must not take the room of real ones in that queue.
    """
    return Api(api.options, Space(namespace), Swallowed(), api.locks)


def code_version_in(key: bytes) -> str | None:
    """Return the code version in a default key or in the key of its record; None in any other."""
    parsed = ResultKey.parse(key)
    return parsed.version.decode() if parsed else None


def catalog_keys_of(entry: Record | Uncached) -> CatalogKeys:
    return catalog_keys_for(entry.namespace, f"{entry.function}:")


def parse_record(encoded_key: bytes, data: bytes | None) -> Record | None:
    """Parse a record; None if it is invalid or does not belong under this key.

    Nodes check rights by the key. A record that names another namespace than its key does could
    make `prune` delete the results there.
    """
    record = parse_entry(Record, data)
    if record is None or _is_internal_namespace(record.namespace):
        return None
    expected_key = catalog_keys_of(record).record(record.key)
    return record if encoded_key == expected_key else None


def parse_synthetic_record(encoded_key: bytes, data: bytes | None) -> Record | None:
    """Make up a record that stands for all unrecorded results of a batched function.

    A record normally describes one result in listings. To save time, a batched function stores most
    item results without one. Their summary is in the entry for that version of its code instead.

    Args:
        encoded_key: The key of the entry for the code version.
        data: That entry. The result is None if it is invalid, or has no such summary.
    """
    code_version = parse_entry(CodeVersion, data)
    if code_version is None or code_version.item_results is None:
        return None

    namespace = scope_of(encoded_key)
    version = version_of_entry(encoded_key)
    if namespace is None or version is None:
        return None

    # Anyone may have written the entry, so check that it is under the key of the function it names.
    record = _record_standing_for(code_version.item_results, namespace, version)
    expected_key = catalog_keys_of(record).symbols(version)
    return record if encoded_key == expected_key else None


def _record_standing_for(
    item_results: UnrecordedItemResults, namespace: bytes, version: str
) -> Record:
    """Return a record with what a summary of item results tells, and no other fields."""
    return Record(
        namespace=namespace,
        function=item_results.function,
        key=b"",
        version=version,
        arguments="",
        size_bytes=item_results.size_bytes,
        stored_at=item_results.stored_at,
        cost_s=0.0,
        ttl_s=None,
        tokens=NO_TOKENS,
        inputs=(),
        batch_size=0,
        used_network_without_ttl=item_results.used_network_without_ttl,
    )


def parse_uncached(encoded_key: bytes, data: bytes | None) -> Uncached | None:
    """Parse an `Uncached`; None if it is invalid or names another function than its key."""
    entry = parse_entry(Uncached, data)
    if entry is None or _is_internal_namespace(entry.namespace):
        return None
    expected_key = catalog_keys_of(entry).entry(UNCACHED_REASON)
    return entry if encoded_key == expected_key else None


def _is_internal_namespace(namespace: bytes) -> bool:
    return namespace.startswith(b"\0")


def parse_count(encoded_key: bytes, data: bytes | None) -> int:
    """Parse a decimal number of at most 19 characters. Anything else is read as 0."""
    if data and len(data) < 20 and data.removeprefix(b"-").isdigit():
        return int(data)
    return 0


class ShortGetOp(GetOp):
    """A read of several keys that skips the values that do not fit into a single reply."""

    is_short = True


def read_entries[T](
    encoded_keys: Sequence[bytes], parse: Callable[[bytes, bytes | None], T]
) -> Procedure[dict[bytes, T]]:
    """Read entries in batches, and return ``parse(key, data)`` for each key.

    The values may be large, so they are not all requested at once. Each reply has its own timeout,
    and only its parsed form is kept in memory.
    """
    parsed: dict[bytes, T] = {}
    unread_keys = deque(encoded_keys)
    while unread_keys:
        batch_size = min(BATCH_SIZE, len(unread_keys))
        read = ShortGetOp([unread_keys.popleft() for _ in range(batch_size)])
        yield read

        for key, data in zip(read.keys, read.datas, strict=True):
            if key in read.left_out:  # It did not fit into this reply, so ask for it again.
                unread_keys.append(key)
            else:
                parsed[key] = parse(key, data)
    return parsed


def read_entry[T](entry_type: type[T], key: bytes) -> Procedure[T | None]:
    entries = yield from read_entries([key], lambda _, data: parse_entry(entry_type, data))
    return entries[key]


def read_records(encoded_keys: Sequence[bytes]) -> Procedure[list[Record]]:
    """Return the valid records under these keys."""
    records = yield from read_entries(encoded_keys, parse_record)
    return [record for record in records.values() if record is not None]


def read_synthetic_records(catalog_keys: Iterable[bytes]) -> Procedure[list[Record]]:
    """Return a made-up record for each of these code versions with unrecorded item results."""
    version_keys = [key for key in catalog_keys if is_key_of_code_version(key)]
    records = yield from read_entries(version_keys, parse_synthetic_record)
    return [record for record in records.values() if record is not None]


def in_batches[T](items: Sequence[T], size: int | None = None) -> Iterator[Sequence[T]]:
    size = size or BATCH_SIZE
    return (items[start : start + size] for start in range(0, len(items), size))
