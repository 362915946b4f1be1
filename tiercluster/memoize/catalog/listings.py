"""Lists the cached functions by scanning the catalog, which has a record about each result.

    scan the catalog --> read one record of each version --> peek at the results
                         (it names the function)             (are they there, and how large?)

The key of a record gives the key of its result, once the function's name is known. Further records
are read only for what neither tells: a custom key, a size that the store does not know, and which
of several versions is the newest. The item results of a batched function may have no records, so
their keys are scanned instead. See docs/design/calls.md#the-catalog.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final

from tiercluster.operations.steps import Procedure
from tiercluster.procedures import scans
from tiercluster.procedures.api import Api
from tiercluster.procedures.scans import OnKeys, ignore_keys
from tiercluster.values.keys import CATALOG, decode_text, encode_text, scope_prefix
from tiercluster.values.result_keys import ResultKey

from .catalog import Catalog
from .entries import (
    Uncached,
    api_for,
    code_version_in,
    in_batches,
    parse_uncached,
    read_entries,
    read_records,
    read_synthetic_records,
)
from .entry_keys import (
    KEPT_CHANGES,
    KEPT_LINKS,
    UNCACHED_REASON,
    function_prefix_of,
    version_of_entry,
)
from .kept import KeptChanges, read_kept_changes
from .records import NO_VERSION, Record, unverified_stored_at
from .reports import FunctionStats, compressed_size, without_hash
from .stored import StoredRecord, filter_stored, peek_stored_results
from .versions import current_versions

# Keys that are collected and then sorted by function, since a cluster's scan mixes functions.
MAX_BUFFERED_KEYS: Final = 20_000
MIN_SKIPPED_KEYS: Final = 200  # A scan can skip only a few functions, so it chooses large ones.


class ListedFunction:
    """What a listing has found out about one function so far.

    Attributes:
        name: The function's full name; empty until a valid entry has been read.
        api: The `Api` for the function's namespace, once the name is known.
        catalog_prefix: The start of the encoded keys of its catalog entries.
    """

    def __init__(self, api: Api, catalog_prefix: bytes) -> None:
        """Start collecting facts about the function whose catalog keys have this prefix."""
        self.name = ""  # unknown until one of its entries has been read
        self.api = api
        self.catalog_prefix = catalog_prefix

        # The catalog has a record for each result, an entry for each version of the function's
        # code, and one entry that says why a call last ran without the cache.
        self._records_prefix = catalog_prefix + b"r"
        self._versions_prefix = catalog_prefix + b"v"
        self._uncached_key = catalog_prefix + UNCACHED_REASON.encode()

        # What the entries that were read so far have shown.
        self._has_records = False
        self._has_kept_changes = False
        self._last_uncached_call: Uncached | None = None

        # What they have shown about the versions of the code.
        self._newest_records: dict[str, Record] = {}  # by version
        self._seen_versions: set[str] = set()  # including those whose entries are invalid
        self._default_key_versions: set[str] = set()  # those without ``key=``
        self._batched_versions: set[str] = set()  # those that were also decorated with `batched`

        # The totals of the stored results.
        self._result_count = 0
        self._bytes_by_version = Counter[str]()
        self._saved_bytes = 0  # by compression

    @property
    def namespace(self) -> str:
        return decode_text(self.api.space.name)

    @property
    def catalog(self) -> Catalog:
        return Catalog(self.api, f"{self.name}:")

    @property
    def current_versions(self) -> frozenset[str]:
        """The function's current code versions. Valid after `Listing.find_current_versions`."""
        return current_versions(self._newest_records.values())

    @property
    def is_empty(self) -> bool:
        """Whether only its code versions' entries are left. Valid after `count_item_results`."""
        return not (self._has_records or self._result_count or self._last_uncached_call)

    @property
    def typical_bytes(self) -> int:
        """The size of one of the function's results."""
        return max((record.size_bytes for record in self._newest_records.values()), default=0)

    @property
    def newest_version(self) -> str | None:
        """The code version of the newest result whose record has been read so far.

        None if there is no such result, or if a call has run without the cache since it was stored.
        """
        if not self._newest_records:
            return None
        newest = max(self._newest_records.values(), key=lambda record: record.stored_at)
        if self._last_uncached_call and self._last_uncached_call.noted_at >= newest.stored_at:
            return None
        return newest.version

    @property
    def other_versions(self) -> set[str]:
        """The function's code versions, except the version that so far seems to be the newest.

        Not all records have been read, so any of these may still turn out to have a newer result.
        """
        return self._seen_versions - {self.newest_version}

    def identify(self, catalog_keys: Sequence[bytes]) -> Procedure[dict[str, list[bytes]]]:
        """Learn the function's name and the versions of its code, from some of its catalog keys.

        The keys do not contain the readable name, so some entries have to be read, but as few as
        possible. Return the keys of the records, grouped by code version.
        """
        # A function that has only ever run without the cache has no records, only this entry.
        if self._uncached_key in catalog_keys:
            entries = yield from read_entries([self._uncached_key], parse_uncached)
            entry = entries[self._uncached_key]
            if entry is not None:
                self._last_uncached_call = entry
                self._learn_name(entry)

        for name in (KEPT_CHANGES, KEPT_LINKS):
            self._has_kept_changes |= self.catalog_prefix + name.encode() in catalog_keys

        keys_by_version = self._group_record_keys_by_version(catalog_keys)
        self._seen_versions.update(keys_by_version)

        # Read a record of each version, for the function's name and whether it has used ``key=``.
        unread_versions = keys_by_version.keys() - self._default_key_versions
        first_keys = [keys_by_version[version][0] for version in unread_versions]
        yield from self._read_records(first_keys)

        # A version of a batched function may have stored results, but no records. Only the entry
        # for the version itself shows that, and the results must be found by their keys.
        version_keys = _keys_starting_with(self._versions_prefix, catalog_keys)
        known_versions = self._default_key_versions
        unknown_keys = [key for key in version_keys if version_of_entry(key) not in known_versions]
        for synthetic_record in (yield from read_synthetic_records(unknown_keys)):
            self._learn_name(synthetic_record)
            self._seen_versions.add(synthetic_record.version)
            self._default_key_versions.add(synthetic_record.version)
            self._batched_versions.add(synthetic_record.version)
            self._newest_records.setdefault(synthetic_record.version, synthetic_record)

        # Keep reading for the function's name, if the records so far were deleted or damaged.
        for batch in in_batches(catalog_keys):
            if self.name:
                break
            yield from self._read_records(batch)  # sets `name` if one of them is valid
        return keys_by_version

    def count_results(self, catalog_keys: Sequence[bytes]) -> Procedure[None]:
        """Add the number and size of the results behind these catalog keys to the totals.

        A record outlives its result, so this has to check which results still exist.
        """
        keys_by_version = yield from self.identify(catalog_keys)
        for version, record_keys in keys_by_version.items():
            # The cheapest way to count depends on how the version was decorated. That is decided
            # for each batch, since reading records may be what first reveals it.
            for batch in in_batches(record_keys):
                if version in self._batched_versions:
                    break  # Most of its results have no record; `count_item_results` counts them.
                if version in self._default_key_versions:
                    yield from self._count_default_key_results(version, batch)
                else:  # With ``key=``, only the records tell the keys of the results.
                    records = yield from self._read_records(batch)
                    stored_records = yield from filter_stored(self.api, records)
                    self._add_to_totals(stored_records)

    def count_item_results(self) -> Procedure[None]:
        """Count the item results of a batched function by their keys, as most have no record.

        Call this after all calls of `count_results`.
        """
        if not self._batched_versions:
            return

        default_key_prefix = self.name + ":{"  # the hash of the arguments follows
        scan = scans.KeyScan(self.api, default_key_prefix, match=None, limit=None)
        while not scan.is_done:
            page = yield from scan.encoded_keys()
            item_results = yield from peek_stored_results(self.api, page)
            for item_result in item_results:
                version = code_version_in(item_result.encoded_key)
                if version in self._batched_versions and not item_result.is_invalidated:
                    self._result_count += 1
                    self._bytes_by_version[version] += item_result.size_bytes or self.typical_bytes
                    self._saved_bytes += item_result.saved_bytes

    def find_newest_records(
        self, catalog_keys: Sequence[bytes], versions: Collection[str]
    ) -> Procedure[None]:
        """Find and remember the record of the newest result of each of these code versions."""
        for version, record_keys in self._group_record_keys_by_version(catalog_keys).items():
            if version in versions:
                yield from self._read_newest_record(version, record_keys)

    def _read_newest_record(self, version: str, record_keys: Sequence[bytes]) -> Procedure[None]:
        """Read and remember the newest of one code version's records."""
        # Parsing only the times is much quicker than validating all the records.
        times = yield from read_entries(record_keys, lambda _, data: unverified_stored_at(data))
        newest_key = max(times, key=lambda key: times[key])
        records = yield from self._read_records([newest_key])

        is_damaged_or_misplaced = not records or records[0].version != version
        if is_damaged_or_misplaced:
            keys_with_time = [key for key in record_keys if times[key] > 0]
            yield from self._read_records(keys_with_time)  # this remembers the newest

    def read_stats(self) -> Procedure[FunctionStats]:
        """Combine the totals that have been counted with the function's stored hit counters."""
        counters = yield from self.catalog.read_hit_counters()
        total_bytes = self._bytes_by_version.total()

        kept = KeptChanges()
        if self._has_kept_changes:
            kept = yield from read_kept_changes(self.catalog)
        usable_versions = self.current_versions | kept.versions_kept_for(self.current_versions)
        earlier_versions = self._bytes_by_version.keys() - usable_versions

        return FunctionStats(
            namespace=self.namespace,
            name=self.name,
            results=self._result_count,
            size_bytes=total_bytes,
            earlier_bytes=sum(self._bytes_by_version[version] for version in earlier_versions),
            hits=counters.hits,
            saved_s=counters.saved_s,
            uncached=self._why_running_uncached(),
            used_network_without_ttl=self._newest_result_used_network_without_ttl(),
            compressed_bytes=compressed_size(total_bytes, self._saved_bytes),
            kept_across=tuple(kept.name_of(change, self.catalog) for change in kept.changes),
        )

    def _why_running_uncached(self) -> str:
        """Return why a call last ran without the cache; "" if none has since the newest result."""
        if self._last_uncached_call and self.newest_version is None:
            return self._last_uncached_call.why
        return ""

    def _newest_result_used_network_without_ttl(self) -> bool:
        version = self.newest_version
        return version is not None and self._newest_records[version].used_network_without_ttl

    def _group_record_keys_by_version(self, sorted_keys: Sequence[bytes]) -> dict[str, list[bytes]]:
        """Select the keys of records, and group them by the code version that they contain."""
        groups = defaultdict[str, list[bytes]](list)
        for key in _keys_starting_with(self._records_prefix + b"{", sorted_keys):
            parsed = ResultKey.parse(key)
            if parsed is not None and parsed.prefix == self._records_prefix:
                groups[parsed.version.decode()].append(key)
            else:  # The result has a custom key, which contains no version.
                groups[NO_VERSION].append(key)
        return groups

    def _learn_name(self, entry: Record | Uncached) -> None:
        if not self.name:
            self.name = entry.function
            self.api = api_for(self.api, entry.namespace)

    def _read_records(self, record_keys: Sequence[bytes]) -> Procedure[list[Record]]:
        """Return the valid records under these keys, and update what is known of the function."""
        records = yield from read_records(record_keys)
        for record in records:
            self._remember_record(record)
        return records

    def _remember_record(self, record: Record) -> None:
        """Take the function's name from a record, and note what it shows about its code version."""
        self._learn_name(record)
        self._has_records = True

        newest = self._newest_records.get(record.version)
        if newest is None or record.stored_at >= newest.stored_at:
            self._newest_records[record.version] = record

        # How a version's results are counted depends on whether it has default keys, and whether it
        # is batched. Decide that only once, so that no result is counted in two ways.
        is_classified = record.version in self._default_key_versions
        if not is_classified and self._has_default_key(record):
            self._default_key_versions.add(record.version)
            if record.is_item_result:  # one item's result, from a batched function
                self._batched_versions.add(record.version)

    def _has_default_key(self, record: Record) -> bool:
        """Return whether the key of a record's result is a default key of this function."""
        if record.has_custom_key:
            return False
        parsed = ResultKey.parse(record.key)
        return parsed is not None and parsed.prefix == encode_text(f"{self.name}:")

    def _count_default_key_results(
        self, version: str, record_keys: Sequence[bytes]
    ) -> Procedure[None]:
        """Add the number and size of results to the totals, mostly without reading their records.

        This is for a function without ``key=``. The key of each of its results differs from the key
        of the record only in the prefix, so the results can be looked up directly.
        """
        prefix = self.api.space.starting_with(f"{self.name}:")
        result_keys = [prefix + key.removeprefix(self._records_prefix) for key in record_keys]
        results = yield from peek_stored_results(self.api, result_keys)

        keys_of_unknown_size = []
        for result in results:
            if result.is_invalidated:
                continue
            if result.size_bytes:
                self._result_count += 1
                self._bytes_by_version[version] += result.size_bytes
                self._saved_bytes += result.saved_bytes
            else:
                record_key = self._records_prefix + result.encoded_key.removeprefix(prefix)
                keys_of_unknown_size.append(record_key)

        # Where the store does not know a result's size, its record does.
        records = yield from self._read_records(keys_of_unknown_size)
        self._add_to_totals([StoredRecord(record, saved_bytes=0) for record in records])

    def _add_to_totals(self, stored_records: Sequence[StoredRecord]) -> None:
        for record, saved_bytes in stored_records:
            if record.version in self._batched_versions:  # `count_item_results` finds its result
                continue
            self._result_count += 1
            self._bytes_by_version[record.version] += record.size_bytes
            self._saved_bytes += saved_bytes


# Is called with a function, and some of the keys of its catalog entries in sorted order.
Visitor = Callable[[ListedFunction, Sequence[bytes]], Procedure[object]]


class Listing:
    """One listing of the functions in the namespace of ``api``, or in all namespaces.

    Its memory does not grow with the number of results, and only each of its steps has a timeout.

    Attributes:
        is_partial: Whether functions were left out, because there are more than ``max_functions``.
    """

    def __init__(
        self,
        api: Api,
        *,
        everywhere: bool = False,
        on_keys: OnKeys = ignore_keys,
        max_functions: int | None = None,
    ) -> None:
        self.is_partial = False
        self._max_functions = max_functions
        self._api = api
        self._catalog_api = api_for(api, CATALOG)
        self._scan_prefix = "" if everywhere else scope_prefix(api.space.name)
        self._on_keys = on_keys
        self._functions: dict[bytes, ListedFunction] = {}  # by the prefix of their catalog keys

    def names(self) -> Procedure[list[ListedFunction]]:
        """Return the functions with only their names known, skipping most of their records."""
        key_counts = Counter[bytes]()
        scan = self._begin_scan()
        while not scan.is_done:
            page = yield from self._read_page(scan)
            for function, catalog_keys in self._group_by_function(page):
                if not function.name:
                    yield from function.identify(catalog_keys)

                key_counts[function.catalog_prefix] += len(catalog_keys)
                if function.name and key_counts[function.catalog_prefix] >= MIN_SKIPPED_KEYS:
                    scan.skip(function.catalog_prefix)
        return self._named_functions()

    def functions(
        self, visit: Visitor = ListedFunction.identify
    ) -> Procedure[list[ListedFunction]]:
        """Scan the catalog, pass each function's keys to ``visit``, and return the functions.

        A function with many keys is visited several times. One whose name is in no valid entry is
        left out of the returned list.
        """
        scan = self._begin_scan()
        while not scan.is_done:
            # Collect many keys before they are grouped, as a scan mixes the keys of all functions.
            keys: list[bytes] = []
            while not scan.is_done and len(keys) < MAX_BUFFERED_KEYS:
                keys += yield from self._read_page(scan)

            for function, catalog_keys in self._group_by_function(keys):
                yield from visit(function, catalog_keys)
        return self._named_functions()

    def _begin_scan(self) -> scans.KeyScan:
        return scans.KeyScan(self._catalog_api, self._scan_prefix, match=None, limit=None)

    def _read_page(self, scan: scans.KeyScan) -> Procedure[Sequence[bytes]]:
        """Return the next keys of a scan, and report the progress."""
        page = yield from scan.encoded_keys()
        self._on_keys(len(page))
        return page

    def _named_functions(self) -> list[ListedFunction]:
        return [function for function in self._functions.values() if function.name]

    def find_current_versions(self, functions: Collection[ListedFunction]) -> Procedure[None]:
        """Find out which code version of each function has stored the newest result.

        So far, only one record of each version has been read. The version that seems newest usually
        has the most records, so those are read only if another version turns out to have a newer
        one.
        """
        seemingly_older = {function: function.other_versions for function in functions}
        yield from self._find_newest_records(seemingly_older)

        # If one of those has a newer record, the version that seemed newest must be read as well.
        still_unread = {
            function: function.other_versions - seemingly_older[function] for function in functions
        }
        yield from self._find_newest_records(still_unread)

    def stats(self) -> Procedure[list[FunctionStats]]:
        """Return the statistics of all functions, largest first."""
        functions = yield from self.functions(ListedFunction.count_results)
        yield from self.find_current_versions(functions)

        all_stats = []
        for function in functions:
            yield from function.count_item_results()
            if not function.is_empty:
                all_stats.append((yield from function.read_stats()))
        return sorted(all_stats, key=lambda stats: (-stats.size_bytes, stats.name))

    def _find_newest_records(self, versions: Mapping[ListedFunction, set[str]]) -> Procedure[None]:
        """Scan the catalog again for the newest record of each of these versions, if any."""

        def visit(function: ListedFunction, keys: Sequence[bytes]) -> Procedure[None]:
            return function.find_newest_records(keys, versions.get(function, ()))

        if any(versions.values()):
            yield from self.functions(visit)

    def _group_by_function(
        self, catalog_keys: Sequence[bytes]
    ) -> Iterator[tuple[ListedFunction, Sequence[bytes]]]:
        """Yield each function that has entries among these keys, with its keys in sorted order."""
        sorted_keys = sorted(catalog_keys)
        index = 0
        while index < len(sorted_keys):
            prefix = function_prefix_of(sorted_keys[index])
            if prefix is None:  # the entry does not belong to a single function
                index += 1
                continue

            function_keys = _keys_starting_with(prefix, sorted_keys)
            index += len(function_keys)

            if prefix not in self._functions:
                if len(self._functions) == self._max_functions:
                    self.is_partial = True
                    continue
                self._functions[prefix] = ListedFunction(self._api, prefix)
            yield self._functions[prefix], function_keys


def matches_name(full_name: str, name: str) -> bool:
    """Return whether ``name`` matches a full name. It may omit the module and the ``@`` suffix."""
    if name in (full_name, without_hash(full_name)):
        return True
    dotted_name = full_name.partition("@")[0]
    return f".{dotted_name}".endswith(f".{name}")


def _keys_starting_with(prefix: bytes, sorted_keys: Sequence[bytes]) -> Sequence[bytes]:
    next_prefix = prefix[:-1] + bytes([prefix[-1] + 1])
    return sorted_keys[bisect_left(sorted_keys, prefix) : bisect_left(sorted_keys, next_prefix)]
