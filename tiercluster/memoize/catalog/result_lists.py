"""Lists the stored results of one cached function, from their records in the catalog."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import replace

from tiercluster.operations.steps import Procedure
from tiercluster.procedures import scans
from tiercluster.procedures.scans import OnKeys, ignore_keys
from tiercluster.values.keys import (
    decode_text,
)

from .catalog import Catalog
from .entries import code_version_in, in_batches, read_records, read_synthetic_records
from .kept import read_kept_changes
from .records import (
    NO_VERSION,
    Record,
)
from .reports import CachedResult, compressed_size
from .stored import StoredRecord, StoredResult, cost_in, filter_stored, peek_stored_results
from .versions import current_versions


def list_results(
    catalog: Catalog, current_version: str | None = None, *, on_keys: OnKeys = ignore_keys
) -> Procedure[list[CachedResult]]:
    """Describe a function's stored results, newest first.

    Args:
        catalog: The function's catalog.
        current_version: The version of the function's code, if the caller knows it.
        on_keys: Called with the number of keys in each step, to show progress.
    """
    # Read all records of the function, and find those whose results still exist.
    catalog_keys = yield from scans.all_keys(catalog.catalog_api, catalog.keys.prefix)
    records_prefix = catalog.catalog_api.space.starting_with(catalog.keys.records_prefix)
    record_keys = [key for key in catalog_keys if key.startswith(records_prefix)]

    # A batched function may have stored results, but no records at all. So begin with one made-up
    # record for each code version that has such results.
    all_records = yield from read_synthetic_records(catalog_keys)

    stored_records: list[StoredRecord] = []
    for batch in in_batches(record_keys):
        records = yield from read_records(batch)
        all_records += records
        stored_records += yield from filter_stored(catalog.api, records)
        on_keys(len(batch))

    # Most results of a batched function have no record, and must be found by their keys.
    is_batched = any(record.is_item_result for record in all_records)
    if is_batched:
        stored_records += yield from _make_up_missing_records(
            catalog, all_records, stored_records, on_keys
        )

    current = current_versions(all_records, current_version)
    kept = yield from read_kept_changes(catalog)
    kept_versions = kept.versions_kept_for(current)

    results = []
    for stored in sorted(stored_records, key=lambda stored: stored.record.stored_at, reverse=True):
        result = _describe_for_user(stored, current | kept_versions)
        if kept and result.is_current:
            changes = kept.find_after(stored.record.version, stored.record.stored_at)
            names = tuple(kept.name_of(change, catalog) for change in changes)
            result = replace(result, kept_across=names)
        results.append(result)
    return results


def _describe_for_user(stored: StoredRecord, current_code_versions: Container[str]) -> CachedResult:
    record = stored.record
    return CachedResult(
        key=decode_text(record.key),
        arguments=record.arguments,
        size_bytes=record.size_bytes,
        age_s=record.age_s,
        cost_s=record.cost_s,
        is_current=record.version in current_code_versions,
        used_network_without_ttl=record.used_network_without_ttl,
        compressed_bytes=compressed_size(record.size_bytes, stored.saved_bytes),
    )


def _make_up_missing_records(
    catalog: Catalog,
    all_records: Sequence[Record],
    stored_records: Sequence[StoredRecord],
    on_keys: OnKeys,
) -> Procedure[list[StoredRecord]]:
    """Make up records for those results of a batched function that have none.

    Args:
        catalog: The function's catalog.
        all_records: All records of the function.
        stored_records: The records whose results still exist.
        on_keys: Called with the number of keys in each step, to show progress.
    """
    oldest_first = sorted(all_records, key=lambda record: record.stored_at)
    newest_by_version = {record.version: record for record in oldest_first}

    recorded_keys = {catalog.api.space.encode_key(record.key) for record, _ in stored_records}
    default_key_prefix = catalog.result_prefix + "{"  # the hash of the arguments follows
    all_keys = yield from scans.all_keys(catalog.api, default_key_prefix)
    unrecorded_keys = [key for key in all_keys if key not in recorded_keys]

    made_up_records: list[StoredRecord] = []
    for batch in in_batches(unrecorded_keys):
        results = yield from peek_stored_results(catalog.api, batch)
        made_up_records += _copy_records_for(results, newest_by_version, catalog.api.space.prefix)
        on_keys(len(batch))
    return made_up_records


def _copy_records_for(
    results: Sequence[StoredResult], newest_by_version: Mapping[str, Record], key_prefix: bytes
) -> list[StoredRecord]:
    """Give each valid result a copy of the newest record of the same code version.

    The copy has the result's own key, and also its own size and cost if those are known.
    """
    records = []
    for result in results:
        version = code_version_in(result.encoded_key) or NO_VERSION
        newest = newest_by_version.get(version)
        if newest is None or result.is_invalidated:
            continue

        record = replace(
            newest,
            key=result.encoded_key.removeprefix(key_prefix),
            arguments="",
            size_bytes=result.size_bytes or newest.size_bytes,
            cost_s=cost_in(result.header) or newest.cost_s,
        )
        records.append(StoredRecord(record, result.saved_bytes))
    return records
