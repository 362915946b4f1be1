"""Checks which cached results still exist and are valid, without reading their values.

To *peek* at an entry is to fetch only its size and its header (``head``), which lists its tags.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from itertools import compress
from typing import NamedTuple

from tiercluster.errors import SerializationError
from tiercluster.operations.operations import (
    PeekOp,
    Use,
)
from tiercluster.operations.parts import Sizes, manifest_in, value_sizes
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.values.envelopes import TOKEN_BYTES, Tokens, is_claim, unseal
from tiercluster.values.limits import MAX_COST_S

from .entries import read_entries
from .records import (
    Record,
)


class StoredResult(NamedTuple):
    """What the entry of a result tells about it, without its record.

    Attributes:
        size_bytes: The size of the value; 0 if the store cannot tell.
        saved_bytes: How much smaller compression has made the value.
        header: The start of the entry, with its metadata; empty if it has none.
        is_invalidated: Whether one of its tags was invalidated, or its header is damaged.
    """

    encoded_key: bytes
    size_bytes: int
    saved_bytes: int
    header: bytes
    is_invalidated: bool


class StoredRecord(NamedTuple):
    """The record of a result that exists, and how much smaller compression has made the result."""

    record: Record
    saved_bytes: int


def cost_in(header: bytes) -> float | None:
    """Return the computing time in the header of a result; None if it has no plausible one."""
    try:
        cost_s = unseal(header).metadata.cost_s
    except SerializationError:
        return None
    return cost_s if 0 < cost_s <= MAX_COST_S else None


def _parse_tag_token(encoded_key: bytes, data: bytes | None) -> bytes | None:
    return data if data and len(data) == TOKEN_BYTES else None


def filter_stored(api: Api, records: Sequence[Record]) -> Procedure[list[StoredRecord]]:
    """Return the records whose results still exist and have valid tags. No value is read."""
    if not records:
        return []

    result_keys = [api.space.encode_key(record.key) for record in records]
    peek, has_result = yield from peek_results(api, result_keys)

    # ``record.tokens`` has the format of a header, with the result's tags as they were stored.
    recorded_headers = [record.tokens for record in compress(records, has_result)]
    invalidated = yield from find_invalidated(api, recorded_headers)

    entries = zip(records, peek.heads, peek.sizes, has_result, strict=True)
    return [
        StoredRecord(record, value_sizes(header, entry_bytes).saved_bytes)
        for record, header, entry_bytes, exists in entries
        if exists and record.tokens not in invalidated
    ]


def peek_stored_results(api: Api, encoded_keys: Sequence[bytes]) -> Procedure[list[StoredResult]]:
    """Return the size and header of each complete result under these keys, without its value."""
    if not encoded_keys:
        return []
    peek, has_result = yield from peek_results(api, encoded_keys)

    # A header lists the result's tags, and so shows whether the result has been invalidated.
    headers = compress(peek.heads, has_result)
    invalidated = yield from find_invalidated(api, headers)

    results = []
    entries = zip(encoded_keys, peek.heads, peek.sizes, strict=True)
    for key, header, entry_bytes in compress(entries, has_result):
        is_invalidated = header in invalidated
        if is_invalidated:
            sizes = Sizes(value_bytes=0, stored_bytes=0)
        else:
            sizes = value_sizes(header, entry_bytes)
        results.append(
            StoredResult(key, sizes.value_bytes, sizes.saved_bytes, header, is_invalidated)
        )
    return results


def find_invalidated(api: Api, headers: Iterable[bytes]) -> Procedure[set[bytes]]:
    """Return those headers of stored values that are damaged, or have an invalidated tag.

    A header lists the value's tags, each with the random token that the tag had when the value was
    stored. Invalidating a tag changes its token.
    """
    headers_by_tokens = defaultdict[Tokens, list[bytes]](list)
    damaged_headers = set()
    nonempty_headers = set(headers) - {b""}  # A value without a header has no tags.
    for header in nonempty_headers:
        try:
            stored_tokens = unseal(header).metadata.tokens
        except SerializationError:
            damaged_headers.add(header)
        else:
            headers_by_tokens[stored_tokens].append(header)

    all_tags = {tag for stored_tokens in headers_by_tokens for tag, _ in stored_tokens}
    tags = list(all_tags)
    token_keys = api.tags.encode_keys(tags)
    tokens = yield from read_entries(token_keys, _parse_tag_token)
    current_tokens = {tag: tokens[key] for tag, key in zip(tags, token_keys, strict=True)}

    outdated_headers: set[bytes] = set()
    for stored_tokens, their_headers in headers_by_tokens.items():
        if any(token != current_tokens[tag] for tag, token in stored_tokens):
            outdated_headers.update(their_headers)
    return damaged_headers | outdated_headers


def peek_results(api: Api, encoded_keys: Sequence[bytes]) -> Procedure[tuple[PeekOp, list[bool]]]:
    """Check which keys hold a complete result, reading only the header of each value.

    Returns:
        The finished operation, and for each key whether it has a complete result.
    """
    peek = PeekOp(encoded_keys, with_heads=True)
    yield peek
    incomplete_keys = yield from _find_keys_with_missing_parts(api, peek)

    has_result = []
    entries = zip(peek.keys, peek.versions, peek.heads, peek.flags, strict=True)
    for key, version, header, flags in entries:
        exists = version > 0
        is_being_computed = header and is_claim(header, flags)  # a claim, not yet a result
        has_result.append(exists and not is_being_computed and key not in incomplete_keys)
    return peek, has_result


def _find_keys_with_missing_parts(api: Api, peek: PeekOp) -> Procedure[Container[bytes]]:
    """Return those keys of a finished peek whose values have been partly evicted.

    A large value is stored in separate parts, and its key holds only a manifest that lists them.
    """
    manifests = {}
    for key, header, flags in zip(peek.keys, peek.heads, peek.flags, strict=True):
        manifest = manifest_in(header, flags) if header else None
        if manifest:
            manifests[key] = manifest

    if not manifests:
        return ()
    return (yield from api.store.incomplete(peek, manifests, Use.NONE))
