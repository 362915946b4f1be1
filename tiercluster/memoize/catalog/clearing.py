"""Deletes all results of a cached function or a namespace, and their records in the catalog."""

from __future__ import annotations

import re
from collections.abc import Container, Sequence

from tiercluster.calls import scans
from tiercluster.calls.api import Api
from tiercluster.calls.scans import OnKeys, ignore_keys
from tiercluster.operations.operations import (
    DeleteOp,
)
from tiercluster.operations.selectors import KeyPattern
from tiercluster.operations.steps import Procedure
from tiercluster.values.keys import (
    CATALOG,
    own_tag_of,
    scope_prefix,
)

from .call_tags import CallTags
from .catalog import Catalog
from .entries import api_for, code_version_in, read_records
from .records import (
    Record,
)


def delete_namespace(api: Api, on_keys: OnKeys = ignore_keys) -> Procedure[int]:
    """Delete a namespace's keys and then its catalog entries. Return the number of keys."""
    count = yield from scans.delete_prefix(api, "", on_keys)
    yield from scans.delete_prefix(api_for(api, CATALOG), scope_prefix(api.space.name), on_keys)
    return count


def clear_results(catalog: Catalog, on_keys: OnKeys = ignore_keys) -> Procedure[int]:
    """Delete a function's results and records, and return the number of results.

    Raises:
        Unavailable: The function may have custom keys, and an outage hides some entries.
    """
    count = yield from _clear_custom_keys(catalog, on_keys)
    default_key_prefix = catalog.result_prefix + "{"  # the hash of the arguments follows
    count += yield from scans.delete_prefix(catalog.api, default_key_prefix, on_keys)

    # The cached functions that have called this one have results that depend on the deleted ones.
    yield from CallTags.of_function(catalog.result_prefix).invalidate(catalog.api, calls=None)

    # If a script's project was renamed, results may remain under the old name. The script uses them
    # only while it finds its token, which proves that they are its own. So delete the tokens.
    is_in_script = "@" in catalog.result_prefix  # as in "function@location:"
    if is_in_script:
        yield from scans.delete_selected(catalog.catalog_api, catalog.copy_tokens_prefix)

    yield from catalog.clear(on_keys)
    return count


def _clear_custom_keys(catalog: Catalog, on_keys: OnKeys) -> Procedure[int]:
    """Delete a function's results that were stored with ``key=``, and return their number.

    Such custom keys have no common prefix, and the function's code is not available here. But each
    result has a record in the catalog, which tells its key. So this scans those records.
    """
    deleted_count = 0
    versions_with_default_keys = set[str]()
    key_patterns = set[KeyPattern | None]()

    scan = scans.KeyScan(catalog.catalog_api, catalog.keys.records_prefix, match=None, limit=None)
    while not scan.is_done:
        page = yield from scan.encoded_keys()
        records = yield from _read_possibly_custom_records(page, versions_with_default_keys)
        # Only a result with a default key has a code version. Skip its other records from now on.
        versions_with_default_keys.update(record.version for record in records if record.version)

        # Keys from a template such as "user:{id}" are deleted at the end, by their pattern. Keys
        # from a key function have no pattern (None), and are deleted now, one by one.
        custom_records = [record for record in records if record.has_custom_key]
        key_patterns.update(record.pattern for record in custom_records)
        deleted_count += yield from _delete_results_without_pattern(
            catalog, custom_records, on_keys
        )

    # During an outage, the scan may have missed records, and their results would survive. That
    # cannot happen with default keys, which the caller deletes by their common prefix.
    has_only_default_keys = bool(versions_with_default_keys) and not key_patterns
    if not has_only_default_keys:
        yield from catalog.api.store.check_listable()  # raises during an outage

    for pattern in key_patterns:
        deleted_count += yield from _delete_results_matching(catalog, pattern, on_keys)
    return deleted_count


def _read_possibly_custom_records(
    record_keys: Sequence[bytes], versions_with_default_keys: Container[str | None]
) -> Procedure[list[Record]]:
    """Read these records, except those that certainly describe results with default keys.

    Only a result with a default key has a code version. So once one record has shown a version,
    all further keys with that version are default keys.
    """
    keys = [key for key in record_keys if code_version_in(key) not in versions_with_default_keys]
    return read_records(keys)


def _delete_results_without_pattern(
    catalog: Catalog, records: Sequence[Record], on_keys: OnKeys
) -> Procedure[int]:
    """Delete the results that no key pattern matches, and return their number.

    Invalidating their tag would neither count these results nor free their space.
    """
    result_keys = [record.key for record in records if record.pattern is None]
    if not result_keys:
        return 0
    delete = DeleteOp(catalog.api.space.encode_keys(result_keys))
    yield delete
    on_keys(len(result_keys))
    return sum(delete.found)


def _delete_results_matching(
    catalog: Catalog, pattern: KeyPattern | None, on_keys: OnKeys
) -> Procedure[int]:
    """Delete the results whose keys match a pattern, and return their number.

    None stands for the results of a key function. No pattern can find those, so they are
    invalidated through a tag that they all carry, and are not counted.
    """
    if pattern is None:
        function_name = re.split("[@:]", catalog.result_prefix)[0]
        yield from catalog.api.tags.invalidate(own_tag_of(function_name))
        return 0
    if not pattern.is_valid:
        return 0

    selector = pattern.selector(catalog.api.space)
    return (yield from scans.delete_selected(catalog.api, selector, on_keys))
