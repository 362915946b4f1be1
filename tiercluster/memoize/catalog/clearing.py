"""Deletes all results of a cached function or a namespace, and their records in the catalog."""

from __future__ import annotations

import re
from collections.abc import Sequence

from tiercluster.operations.operations import (
    DeleteOp,
)
from tiercluster.operations.selectors import KeyPattern
from tiercluster.operations.steps import Procedure
from tiercluster.procedures import scans
from tiercluster.procedures.api import Api
from tiercluster.procedures.scans import OnKeys, ignore_keys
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
from .revisions import read_all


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
    # A function that was moved still uses the results under its earlier names.
    count = 0
    prefixes = [catalog.result_prefix]
    for prefix in prefixes:
        under_name = Catalog(catalog.api, prefix)
        count += yield from _clear_under_one_name(under_name, on_keys)
        entries = yield from read_all(under_name.keys)
        prefixes += [each for each in entries.moved_from if each not in prefixes]
    return count


def _clear_under_one_name(catalog: Catalog, on_keys: OnKeys) -> Procedure[int]:
    count = yield from _clear_custom_keys(catalog, on_keys)
    count += yield from scans.delete_default_keys(catalog.api, catalog.result_prefix, on_keys)

    # Invalidate the results that other cached functions have computed by calling this one.
    yield from CallTags.of_function(catalog.result_prefix).invalidate(catalog.api, calls=None)

    # A script may have stored results before its project was renamed, and we do not know the old
    # name. But each copy of the script uses its old results only while its token is in the catalog,
    # so delete the tokens; see `calls.former_names`.
    is_in_script = "@" in catalog.result_prefix  # as in "function@location:"
    if is_in_script:
        yield from scans.delete_selected(catalog.catalog_api, catalog.copy_tokens_prefix)

    yield from catalog.clear(on_keys)
    return count


class _KeyKinds:
    """The kinds of keys that a function's records show. Adding ``key=`` gives it several kinds.

    Attributes:
        default_key_versions: The versions of the code that have stored results without ``key=``.
        template_patterns: A pattern for each key template, such as ``key="user:{id}"``.
        has_key_function: Whether any key came from a function, as in ``key=lambda user: ...``.
    """

    def __init__(self) -> None:
        self.default_key_versions = set[str]()
        self.template_patterns = set[KeyPattern]()
        self.has_key_function = False

    def add(self, records: Sequence[Record]) -> None:
        for record in records:
            if not record.has_custom_key:
                self.default_key_versions.add(record.version)
            elif record.pattern is not None:
                self.template_patterns.add(record.pattern)
            else:
                self.has_key_function = True

    @property
    def are_all_default(self) -> bool:
        """Whether there are default keys, and no others. False if no record was found."""
        has_custom_keys = self.has_key_function or bool(self.template_patterns)
        return bool(self.default_key_versions) and not has_custom_keys


def _clear_custom_keys(catalog: Catalog, on_keys: OnKeys) -> Procedure[int]:
    """Delete a function's results that were stored with ``key=``, and return their number.

    Such custom keys have no common prefix, and the function's code is not available here. But each
    result has a record in the catalog, which tells its key. So this scans those records.
    """
    key_kinds = _KeyKinds()
    deleted_count = 0
    scan = scans.KeyScan(catalog.catalog_api, catalog.keys.records_prefix, match=None, limit=None)
    while not scan.is_done:
        # Only a result with a default key has a code version. So once one record has shown a
        # version, the other records with that version need not be read.
        page = yield from scan.encoded_keys()
        record_keys = [
            key for key in page if code_version_in(key) not in key_kinds.default_key_versions
        ]
        records = yield from read_records(record_keys)
        key_kinds.add(records)

        # A key function can return any key, so its results are deleted one by one. Invalidating
        # their tag would neither count them nor free their space.
        result_keys = [
            record.key for record in records if record.has_custom_key and record.pattern is None
        ]
        if result_keys:
            delete = DeleteOp(catalog.api.space.encode_keys(result_keys))
            yield from catalog.api.remove_copies(delete.keys)
            yield delete
            on_keys(len(result_keys))
            deleted_count += sum(delete.found)

    # During an outage, the scan may have missed records, and their results would survive. Default
    # keys are not affected, because the caller deletes them by their common prefix.
    if not key_kinds.are_all_default:
        yield from catalog.api.store.check_listable()  # raises during an outage

    # All results of a key function carry one tag, even those without a record.
    if key_kinds.has_key_function:
        function_name = re.split("[@:]", catalog.result_prefix)[0]  # from "function@location:"
        yield from catalog.api.tags.invalidate(own_tag_of(function_name))

    for pattern in key_kinds.template_patterns:
        if pattern.is_valid:
            selector = pattern.selector(catalog.api.space)
            deleted_count += yield from scans.delete_selected(catalog.api, selector, on_keys)
    return deleted_count
