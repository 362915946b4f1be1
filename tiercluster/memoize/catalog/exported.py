"""Reads the records of cached results for an archive, and prepares them for an import."""

from __future__ import annotations

from collections.abc import Sequence

from tiercluster.operations.operations import (
    Attachment,
)
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api

from .catalog import extend_ttl, serialize_entry
from .entries import catalog_keys_of, parse_record, read_entries
from .records import (
    Record,
)
from .stored import find_invalidated


def read_serialized_records(
    api: Api, record_keys: Sequence[bytes]
) -> Procedure[dict[bytes, bytes]]:
    """Read records for an export, and return their stored bytes by the keys of their results.

    A record is the entry that describes a result in listings. It is left out if it is damaged, or
    if a tag of its result has been invalidated.
    """
    entries = yield from read_entries(record_keys, _parse_and_keep_data)
    valid_entries = [entry for entry in entries.values() if entry is not None]

    invalidated = yield from find_invalidated(api, (record.tokens for record, _ in valid_entries))
    return {
        api.space.prefix + record.key: data
        for record, data in valid_entries
        if record.tokens not in invalidated
    }


def _parse_and_keep_data(key: bytes, data: bytes | None) -> tuple[Record, bytes] | None:
    """Return a record with the bytes that it was parsed from; None if it is invalid."""
    record = parse_record(key, data)
    return (record, data) if record and data else None


def attachment_of(record: Record, left_s: float | None) -> Attachment:
    """Serialize the record of a result from an archive, to be stored along with the result.

    The result expires in ``left_s`` seconds, and the record somewhat later.
    """
    key = catalog_keys_of(record).record(record.key)
    return Attachment(key, serialize_entry(record), extend_ttl(left_s, by_s=record.retention_s))
