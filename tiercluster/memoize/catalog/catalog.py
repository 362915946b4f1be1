"""Reads and writes the catalog, which holds metadata about cached functions and their results.

Any entry may be missing, which mostly just leaves a gap in a listing. Only the loss of `Imports`,
or of the entries of `calls/former_names.py`, can turn a hit into a miss.

Any writer can store any bytes here. So all entries are read by `read_entries`, and an entry is
treated as missing unless this module could have written it under that key.

`entry_keys` lists the entries. See docs/design/calls.md#the-catalog.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import compress, islice
from typing import Annotated, Final, NamedTuple, TypeVar

from tiercluster.calls import scans
from tiercluster.calls.api import Api
from tiercluster.calls.failures import Swallowed
from tiercluster.calls.scans import OnKeys, ignore_keys
from tiercluster.common import codec
from tiercluster.common.clock import monotonic
from tiercluster.common.codec import Size
from tiercluster.errors import SerializationError, TierclusterError
from tiercluster.memoize.code.origins import readable_paths
from tiercluster.memoize.symbols import Symbol
from tiercluster.operations.operations import (
    Attachment,
    DeleteOp,
    GetOp,
    Incr,
    IncrOp,
    Mode,
    OnceStoreOp,
    PeekOp,
    StoreOp,
    Use,
)
from tiercluster.operations.parts import Sizes, manifest_in, value_sizes
from tiercluster.operations.record_subjects import LONG_RETENTION_S, SHORT_RETENTION_S
from tiercluster.operations.selectors import KeyPattern
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.values.keys import (
    CATALOG,
    MAX_USER_NAMESPACE_BYTES,
    Key,
    Space,
    decode_text,
    encode_key,
    own_tag_of,
    scope_of,
    scope_prefix,
)
from tiercluster.values.limits import MAX_COST_S, MAX_TTL_S
from tiercluster.values.result_keys import ResultKey, parse_default_key
from tiercluster.values.serialization import (
    COST,
    COSTLY_S,
    ENCODING,
    PERSISTENT,
    RAW,
    RAW_FLAGS,
    TOKEN_BYTES,
    Tokens,
    cost_flags,
    is_claim,
    unseal,
)

from .call_tags import CallTags
from .entry_keys import (
    BYPASS_FORBIDDEN,
    BYPASS_THRESHOLD,
    HIT_COUNT,
    NAME_OWNER,
    TIME_SAVED,
    UNCACHED_REASON,
    CatalogKeys,
    catalog_keys_for,
    copy_tokens_prefix,
    is_key_of_code_version,
    version_of_entry,
)
from .records import (
    MAX_LABEL_CHARS,
    MAX_SYMBOLS,
    NO_TOKENS,
    NO_VERSION,
    CodeVersion,
    Digests,
    FunctionName,
    Label,
    Record,
    UnrecordedRows,
    parse_entry,
)
from .reports import CachedResult, compressed_size, escape_unprintable
from .versions import current_versions

T = TypeVar("T")

MAX_TOMBSTONES: Final = 10_000  # records that `Catalog.clear` replaces with tombstones
MAX_WRITE_S: Final = 2.0  # the longest wait for a write to the catalog, whatever the timeout
REWRITE_INTERVAL_S: Final = 60.0  # a process repeats the same write at most this often
LAST_USE_TTL_S: Final = 400 * 24 * 3600.0  # how long the time of a hit is remembered
BATCH_SIZE: Final = 1000  # keys that are read at once
MAX_INCREMENT: Final = 2**62

_TOMBSTONE = b""  # replaces the record of an invalidated result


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


class BypassLimits(NamedTuple):
    """What earlier processes have learned about running a function without the cache.

    Attributes:
        threshold_s: The time that a process must lose on caching before it bypasses the cache.
        is_forbidden: Whether the function must stay cached in any case.
    """

    threshold_s: float
    is_forbidden: bool


class RelatedRecords(NamedTuple):
    """The records of all results for a call's arguments, and whether the call was invalidated."""

    records: list[Record]
    is_invalidated: bool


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


class HitCounters(NamedTuple):
    """The number of a function's hits in all processes, and the time that they have saved."""

    hits: int
    saved_s: float


class _WriteThrottle:
    """Keeps a process from writing the same content again within `REWRITE_INTERVAL_S`."""

    def __init__(self) -> None:
        self._content: str | None = None
        self._written_at = 0.0

    def allows(self, content: str) -> bool:
        """Return whether to write ``content`` now. If so, it is taken to have been written."""
        now = monotonic()
        if content == self._content and now <= self._written_at + REWRITE_INTERVAL_S:
            return False
        self._content = content
        self._written_at = now
        return True


class Catalog:
    """Reads and writes the catalog entries of the function whose keys begin with ``prefix``.

    A failed write is not reported: it only leaves a gap in the listings.

    Attributes:
        keys: The keys of these catalog entries.
    """

    def __init__(self, api: Api, prefix: str) -> None:
        self._api = api
        self._catalog_api = api_for(api, CATALOG)
        self._result_prefix = prefix
        self.keys = catalog_keys_for(api.space.name, prefix)
        self._version_throttle = _WriteThrottle()
        self._uncached_throttle = _WriteThrottle()

    @property
    def copy_tokens_prefix(self) -> bytes:
        """The start of the keys of the tokens that identify the copies of the function's script."""
        return copy_tokens_prefix(self._api.space.name, self._result_prefix)

    # --- writing ----------------------------------------------------------------------------------

    def attachment_for(self, record: Record) -> Attachment:
        """Serialize a result's record, to be stored by the same request as the result."""
        ttl_s = _extend_ttl(record.ttl_s, by_s=record.retention_s)
        return Attachment(self.keys.record(record.key), serialize_entry(record), ttl_s)

    def add_version(
        self, record: Record, symbols: Mapping[str, bytes], flags: int
    ) -> Procedure[None]:
        """Store the hashes of the code and globals behind a new result, to explain later misses.

        Args:
            record: The metadata of a result that this version of the code has just computed.
            symbols: The hashes of the code and globals, by name.
            flags: The flags of the result's entry. This entry gets the same eviction priority.
        """
        rows = None
        if record.is_sample:
            # Most results of this batch have no records, so listings find them only through this
            # entry. Always write it, with the highest priority, so that it lasts as long as they
            # do.
            rows = UnrecordedRows(
                function=record.function,
                size_bytes=record.size_bytes,
                stored_at=record.stored_at,
                used_network_without_ttl=record.used_network_without_ttl,
            )
            flags |= COST
        elif not symbols or not self._version_throttle.allows(record.version):
            return
            return

        # The entry must outlive the records of all results until the throttle allows another write.
        extra_lifetime_s = record.retention_s + REWRITE_INTERVAL_S

        # The hashes of a version never change, so only new rows are a reason to overwrite it.
        write_class, mode = (OnceStoreOp, Mode.ADD) if rows is None else (StoreOp, Mode.SET)
        write = write_class(
            mode,
            keys=[self.keys.symbols(record.version)],
            datas=[serialize_entry(CodeVersion(shorten_digests(symbols), rows))],
            flags=_raw_flags_with_priority_of(flags),
            ttl=_extend_ttl(record.ttl_s, by_s=extra_lifetime_s),
        )
        yield from _try_write(write)

    def forget_version(self) -> None:
        """Make the next result store the hashes of its code version again, as they may be gone."""
        self._version_throttle = _WriteThrottle()

    def add_imports(
        self, call_id: str, modules: Sequence[str], ttl_s: float | None
    ) -> Procedure[None]:
        """Record which modules a call has imported while it ran.

        Args:
            call_id: The call's `DefaultKeys.imports_id`.
            modules: The names of the user's modules.
            ttl_s: The TTL of the call's result.
        """
        return _try_set(
            self.keys.imports(call_id),
            serialize_entry(Imports(tuple(modules[:MAX_SYMBOLS]))),
            flags=bytes([RAW | PERSISTENT | cost_flags(COSTLY_S)]),
            ttl_s=_extend_ttl(ttl_s, by_s=SHORT_RETENTION_S),
        )

    def record_uncached_call(self, why: str) -> Procedure[None]:
        """Store why a call ran without the cache, so that listings can show the reason."""
        if not self._uncached_throttle.allows(why):
            return

        entry = Uncached(
            namespace=self._api.space.name,
            function=self._result_prefix.removesuffix(":"),
            why=why[:MAX_LABEL_CHARS],
            noted_at=time.time(),
        )
        yield from _try_set(self.keys.entry(UNCACHED_REASON), serialize_entry(entry))

    def set_bypass_threshold(self, threshold_s: float) -> Procedure[None]:
        """Store how many seconds later processes must lose on caching before they bypass the cache.

        This is for a function whose inputs take longer to check than the function takes to run.
        """
        return _try_set(self.keys.entry(BYPASS_THRESHOLD), b"%d" % (threshold_s * 1e6))

    def forbid_bypass(self) -> Procedure[None]:
        """Store a flag that keeps later processes caching this function, even if that is slow."""
        return _try_set(self.keys.entry(BYPASS_FORBIDDEN), b"1")

    # --- deleting ---------------------------------------------------------------------------------

    def invalidate(self, result_keys: Sequence[Key]) -> Procedure[None]:
        """Replace the records of these results with tombstones, which mean "invalidated".

        This also erases the previews of the calls' arguments, which the records contain.
        """
        return _write_tombstones([self.keys.record(key) for key in result_keys])

    def clear(self, on_keys: OnKeys = ignore_keys) -> Procedure[None]:
        """Delete the metadata about all the function's results, and about its earlier runs.

        Up to `MAX_TOMBSTONES` results get a tombstone in place of their record, so that a later
        miss can be explained as an invalidation. That is skipped if listing them takes too long.
        """
        records_prefix = self.keys.records_prefix
        record_keys: list[bytes] = []
        with suppress(TierclusterError):
            scan = scans.all_keys(self._catalog_api, records_prefix, MAX_TOMBSTONES)
            record_keys = yield from with_deadline(self._api.new_deadline(), scan)

        yield from scans.delete_prefix(self._catalog_api, records_prefix, on_keys)
        other_entries = (UNCACHED_REASON, BYPASS_THRESHOLD, BYPASS_FORBIDDEN, NAME_OWNER)
        yield DeleteOp([self.keys.entry(name) for name in other_entries])

        yield from _write_tombstones(record_keys)
        self.forget_version()

    def clear_results(self, on_keys: OnKeys = ignore_keys) -> Procedure[int]:
        """Delete the function's results and records, and return the number of results.

        Raises:
            Unavailable: The function may have custom keys, and an outage hides some entries.
        """
        count = yield from self._clear_custom_keys(on_keys)
        count += yield from scans.delete_prefix(self._api, self._result_prefix + "{", on_keys)
        yield from CallTags.of_function(self._result_prefix).invalidate(self._api, calls=None)

        # If a script's project was renamed, results remain under the old name. They can only be
        # found through tokens in the catalog, so deleting those makes them unreachable.
        is_in_script = "@" in self._result_prefix  # as in "function@location:"
        if is_in_script:
            yield from scans.delete_selected(self._catalog_api, self.copy_tokens_prefix)

        yield from self.clear(on_keys)
        return count

    def _clear_custom_keys(self, on_keys: OnKeys) -> Procedure[int]:
        """Delete the function's results that were stored with ``key=``, and return their number.

        The function's code is not available here. So this reads the records of its results, to find
        out which custom keys the function has used.
        """
        deleted_count = 0
        default_key_versions = set[str]()
        key_patterns = set[KeyPattern | None]()

        scan = scans.KeyScan(self._catalog_api, self.keys.records_prefix, match=None, limit=None)
        while not scan.is_done:
            page = yield from scan.encoded_keys()

            # A result has a code version only if it has a default key. So once a version has been
            # seen, its other records cannot show any custom keys, and need not be read.
            keys_to_read = [key for key in page if code_version_in(key) not in default_key_versions]
            records = yield from read_records(keys_to_read)
            default_key_versions.update(record.version for record in records if record.version)

            # Keys from a template such as "user:{id}" are deleted below, by their pattern. Keys
            # from a key function have no pattern, and are deleted one by one.
            custom_records = [record for record in records if record.has_custom_key]
            key_patterns.update(record.pattern for record in custom_records)
            deleted_count += yield from self._delete_results_without_pattern(
                custom_records, on_keys
            )

        # During an outage, the scan may have missed records. That is an error unless the records
        # that it did find show that the function uses only default keys.
        may_have_custom_keys = key_patterns or not default_key_versions
        if may_have_custom_keys:
            yield from self._api.store.check_listable()  # raises during an outage

        for pattern in key_patterns:
            deleted_count += yield from self._delete_results_matching(pattern, on_keys)
        return deleted_count

    def _delete_results_without_pattern(
        self, records: Sequence[Record], on_keys: OnKeys
    ) -> Procedure[int]:
        """Delete the results that no key pattern matches, and return their number.

        Invalidating their tag would neither count these results nor free their space.
        """
        result_keys = [record.key for record in records if record.pattern is None]
        if not result_keys:
            return 0
        delete = DeleteOp(self._api.space.encode_keys(result_keys))
        yield delete
        on_keys(len(result_keys))
        return sum(delete.found)

    def _delete_results_matching(
        self, pattern: KeyPattern | None, on_keys: OnKeys
    ) -> Procedure[int]:
        """Delete the results whose keys match a pattern, and return their number.

        None stands for the results of a key function. No pattern can find those, so they are
        invalidated through a tag that they all carry, and are not counted.
        """
        if pattern is None:
            function_name = re.split("[@:]", self._result_prefix)[0]
            yield from self._api.tags.invalidate(own_tag_of(function_name))
            return 0
        if not pattern.is_valid:
            return 0

        selector = pattern.selector(self._api.space)
        return (yield from scans.delete_selected(self._api, selector, on_keys))

    # --- reading ----------------------------------------------------------------------------------

    def read_record(self, result_key: Key) -> Procedure[Record | None]:
        record_key = self.keys.record(result_key)
        records = yield from read_entries([record_key], _parse_record)
        return records[record_key]

    def read_records(self, limit: int | None = None) -> Procedure[list[Record]]:
        record_keys = yield from scans.all_keys(self._catalog_api, self.keys.records_prefix, limit)
        return (yield from read_records(record_keys))

    def list_copy_tokens(self, limit: int) -> Procedure[list[bytes]]:
        """Return the keys of up to ``limit`` tokens, one for each copy of the function's script."""
        prefix = self._catalog_api.space.text(self.copy_tokens_prefix)
        return scans.all_keys(self._catalog_api, prefix, limit)

    def read_related_records(self, result_key: Key, limit: int) -> Procedure[RelatedRecords]:
        """Read the record of a result, and up to ``limit`` others for the same arguments.

        Those other results were computed with different code, globals or files.
        """
        record_key = self.keys.record(result_key)
        other_keys = yield from self._list_records_for_same_arguments(result_key, limit)
        other_keys.discard(record_key)

        entries = yield from read_entries([record_key, *other_keys], _parse_record_or_tombstone)
        records = [entry for entry in entries.values() if isinstance(entry, Record)]

        # Invalidating a call replaces its record with a tombstone. If the code has changed since
        # then, that tombstone is under one of the other keys.
        has_own_tombstone = entries[record_key] == _TOMBSTONE
        has_only_tombstones = not records and _TOMBSTONE in entries.values()
        return RelatedRecords(records, is_invalidated=has_own_tombstone or has_only_tombstones)

    def _list_records_for_same_arguments(
        self, result_key: Key, limit: int
    ) -> Procedure[set[bytes]]:
        """Return the keys of the records whose arguments are those of a default key."""
        default_key = parse_default_key(encode_key(result_key))
        if default_key is None:
            return set()
        record_key = default_key._replace(prefix=self.keys.records_prefix.encode())
        return set((yield from scans.all_keys(self._catalog_api, record_key.group, limit)))

    def read_records_with_same_inputs(
        self, encoded_keys: Sequence[bytes]
    ) -> Procedure[list[Record]]:
        """For each of these results, read a record of the same code and inputs, if there is one.

        That record may be for any arguments.
        """
        records_prefix = self.keys.records_prefix
        record_keys: list[bytes] = []
        for encoded_key in encoded_keys:
            key = ResultKey.parse(encoded_key)
            if key is None:
                continue

            pattern = b"*:%b:%b?" % (key.version, key.inputs)  # "*" matches any arguments
            scan = scans.KeyScan(self._catalog_api, records_prefix, match=pattern, limit=1)
            while not scan.is_done:
                record_keys += yield from scan.encoded_keys()
        return (yield from read_records(record_keys))

    def read_symbols(self, version: str) -> Procedure[Digests | None]:
        """Return the hashes that `add_version` has stored for a code version, if any."""
        code_version = yield from _read_entry(CodeVersion, self.keys.symbols(version))
        return code_version.digests if code_version else None

    def read_imports(self, call_id: str) -> Procedure[Sequence[str]]:
        """Return the modules that `add_imports` has recorded; none if the read fails."""
        try:
            imports = yield from _read_entry(Imports, self.keys.imports(call_id))
        except TierclusterError:
            return ()
        return imports.modules if imports else ()

    def read_bypass_limits(self) -> Procedure[BypassLimits]:
        threshold_us, forbidden = yield from self._read_counts(BYPASS_THRESHOLD, BYPASS_FORBIDDEN)
        return BypassLimits(threshold_s=threshold_us / 1e6, is_forbidden=forbidden > 0)

    def read_hit_counters(self) -> Procedure[HitCounters]:
        hits, saved_us = yield from self._read_counts(HIT_COUNT, TIME_SAVED)
        return HitCounters(hits, saved_s=saved_us / 1e6)

    def _read_counts(self, *names: str) -> Procedure[list[int]]:
        keys = [self.keys.entry(name) for name in names]
        counts = yield from read_entries(keys, parse_count)
        return [counts[key] for key in keys]

    def list_results(
        self, current_version: str | None = None, *, on_keys: OnKeys = ignore_keys
    ) -> Procedure[list[CachedResult]]:
        """Describe the function's stored results, newest first.

        Args:
            current_version: The version of the function's code, if the caller knows it.
            on_keys: Called with the number of keys in each step, to show progress.
        """
        catalog_keys = yield from scans.all_keys(self._catalog_api, self.keys.prefix)
        records_prefix = self._catalog_api.space.starting_with(self.keys.records_prefix)
        record_keys = [key for key in catalog_keys if key.startswith(records_prefix)]

        # A record outlives its result, so not all records describe a stored result.
        all_records = yield from read_synthetic_records(catalog_keys)
        stored_records: list[StoredRecord] = []
        for batch in in_batches(record_keys):
            records = yield from read_records(batch)
            all_records += records
            stored_records += yield from filter_stored(self._api, records)
            on_keys(len(batch))

        # Most results of a batched function have no record, and must be found by their keys.
        if any(record.is_row for record in all_records):
            stored_records += yield from self._describe_unlisted_rows(
                all_records, stored_records, on_keys
            )

        current = current_versions(all_records, current_version)
        stored_records.sort(key=lambda stored: stored.record.stored_at, reverse=True)
        return [
            CachedResult(
                key=decode_text(record.key),
                arguments=record.arguments,
                size_bytes=record.size_bytes,
                age_s=record.age_s,
                cost_s=record.cost_s,
                is_current=record.version in current,
                used_network_without_ttl=record.used_network_without_ttl,
                compressed_bytes=compressed_size(record.size_bytes, saved_bytes),
            )
            for record, saved_bytes in stored_records
        ]

    def _describe_unlisted_rows(
        self, all_records: Sequence[Record], stored_records: Sequence[StoredRecord], on_keys: OnKeys
    ) -> Procedure[list[StoredRecord]]:
        """Make up records for the results (rows) of a batched function that were stored without.

        Each is a copy of the newest record of its code version, with the row's own key and size.

        Args:
            all_records: All records of the function.
            stored_records: Those of them that describe a stored result.
            on_keys: Called with the number of keys in each step, to show progress.
        """
        oldest_first = sorted(all_records, key=lambda record: record.stored_at)
        newest_by_version = {record.version: record for record in oldest_first}

        recorded_keys = {self._api.space.encode_key(record.key) for record, _ in stored_records}
        all_keys = yield from scans.all_keys(self._api, self._result_prefix + "{")
        unrecorded_keys = [key for key in all_keys if key not in recorded_keys]

        descriptions = []
        for batch in in_batches(unrecorded_keys):
            for row in (yield from peek_stored_results(self._api, batch)):
                newest = newest_by_version.get(code_version_in(row.encoded_key) or NO_VERSION)
                if newest is None or row.is_invalidated:
                    continue

                description = replace(
                    newest,
                    key=row.encoded_key.removeprefix(self._api.space.prefix),
                    arguments="",
                    size_bytes=row.size_bytes or newest.size_bytes,
                    cost_s=_cost_in(row.header) or newest.cost_s,
                )
                descriptions.append(StoredRecord(description, row.saved_bytes))
            on_keys(len(batch))
        return descriptions


# --- all functions ------------------------------------------------------------------------------


def api_for(api: Api, namespace: bytes) -> Api:
    """Return an `Api` for another namespace that does not queue failed invalidations.

    Invalidations of catalog entries must not take the room of real ones in that queue.
    """
    return Api(api.options, Space(namespace), Swallowed(), api.locks)


def delete_namespace(api: Api, on_keys: OnKeys = ignore_keys) -> Procedure[int]:
    """Delete a namespace's keys and then its catalog entries. Return the number of keys."""
    count = yield from scans.delete_prefix(api, "", on_keys)
    yield from scans.delete_prefix(api_for(api, CATALOG), scope_prefix(api.space.name), on_keys)
    return count


def add_hits(
    keys: CatalogKeys, hits_by_key: Mapping[Key, int], other_hits: int, overhead_s: float
) -> Procedure[None]:
    """Add to a function's counters of hits and of time saved.

    Args:
        keys: The keys of the function's catalog entries.
        hits_by_key: The number of hits on each result.
        other_hits: The number of further hits, whose keys were not kept.
        overhead_s: The time spent in the cache, which is subtracted from the time saved.
    """
    costs_s = yield from _read_costs(keys, list(hits_by_key))

    # Each hit has saved the time that its result took to compute.
    hits_with_known_cost = sum(hits_by_key[key] for key in costs_s)
    known_cost_s = sum(hits_by_key[key] * cost_s for key, cost_s in costs_s.items())

    # A hit whose cost is unknown is taken to have saved the average of the others.
    total_hits = sum(hits_by_key.values()) + other_hits
    total_cost_s = known_cost_s * total_hits / max(hits_with_known_cost, 1)
    saved_us = round((total_cost_s - overhead_s) * 1e6)

    yield _increment(keys.entry(HIT_COUNT), total_hits)
    yield _increment(keys.entry(TIME_SAVED), saved_us)


def _read_costs(keys: CatalogKeys, result_keys: Sequence[Key]) -> Procedure[dict[Key, float]]:
    """Return the seconds that these results took to compute, as far as that is known."""
    record_keys = [keys.record(result_key) for result_key in result_keys]
    records = yield from read_entries(record_keys, _parse_record)

    costs_s = {}
    for result_key, record_key in zip(result_keys, record_keys, strict=True):
        record = records[record_key]
        if record is not None:
            costs_s[result_key] = record.cost_s
    if costs_s or not result_keys:
        return costs_s

    # A batched function stores most results without records. Those have their cost in the header.
    peek = PeekOp(Space(keys.namespace).encode_keys(result_keys), with_heads=True)
    yield peek
    for result_key, header in zip(result_keys, peek.heads, strict=True):
        cost_s = _cost_in(header)
        if cost_s is not None:
            costs_s[result_key] = cost_s
    return costs_s


def _cost_in(header: bytes) -> float | None:
    """Return the computing time in the header of a result; None if it has no plausible one."""
    try:
        cost_s = unseal(header).metadata.cost_s
    except SerializationError:
        return None
    return cost_s if 0 < cost_s <= MAX_COST_S else None


def _increment(encoded_key: bytes, delta: int) -> IncrOp:
    return IncrOp(Incr(encoded_key, min(delta, MAX_INCREMENT), initial=0, ttl=None))


def record_last_uses(last_use_keys: Sequence[bytes], *, persist: bool) -> Procedure[None]:
    """Record that code versions are in use now, so that `prune` keeps their results.

    Args:
        last_use_keys: The `CatalogKeys.last_use` of each version.
        persist: Whether to store the times as persistent entries.
    """
    count = len(last_use_keys)
    flags = RAW | COST | (PERSISTENT if persist else 0)
    now_us = b"%d" % (time.time() * 1e6)
    yield StoreOp(Mode.SET, last_use_keys, [now_us] * count, bytes([flags]) * count, LAST_USE_TTL_S)


# --- archives -----------------------------------------------------------------------------------


def read_serialized_records(
    api: Api, record_keys: Sequence[bytes]
) -> Procedure[dict[bytes, bytes]]:
    """Read records for an export, and return their stored bytes by their results' encoded keys.

    A record is left out if it is invalid, or if a tag of its result has been invalidated.
    """

    def parse_and_keep_data(key: bytes, data: bytes | None) -> tuple[Record, bytes] | None:
        record = _parse_record(key, data)
        return (record, data) if record and data else None

    entries = yield from read_entries(record_keys, parse_and_keep_data)
    valid_entries = [entry for entry in entries.values() if entry is not None]

    invalidated = yield from find_invalidated(api, (record.tokens for record, _ in valid_entries))
    return {
        api.space.prefix + record.key: data
        for record, data in valid_entries
        if record.tokens not in invalidated
    }


def attachment_of(record: Record, left_s: float | None) -> Attachment:
    """Serialize the record of a result from an archive, to be stored along with the result.

    The result expires in ``left_s`` seconds, and the record somewhat later.
    """
    key = _catalog_keys_of(record).record(record.key)
    return Attachment(key, serialize_entry(record), _extend_ttl(left_s, by_s=record.retention_s))


# --- writing entries ----------------------------------------------------------------------------


def serialize_entry(entry: Record | CodeVersion | Imports | Uncached) -> bytes:
    return codec.dumps(codec.to_plain(entry))


def shorten_digests(digests: Mapping[str, bytes] | Mapping[Symbol, bytes]) -> Digests:
    """Truncate labels and hashes for storage. Four bytes of a hash suffice to show a change."""
    return tuple(
        (escape_unprintable(readable_paths(label))[:MAX_LABEL_CHARS], digest[:4])
        for label, digest in islice(digests.items(), MAX_SYMBOLS)
    )


def _extend_ttl(ttl_s: float | None, *, by_s: float) -> float | None:
    return None if ttl_s is None else min(ttl_s + by_s, MAX_TTL_S)


def _raw_flags_with_priority_of(flags: int) -> bytes:
    """Return flags for an entry of raw bytes that is evicted no sooner than one with ``flags``."""
    priority_flags = flags & ~ENCODING
    return bytes([RAW | priority_flags])


def _try_set(
    key: bytes, data: bytes, flags: bytes = RAW_FLAGS, ttl_s: float | None = LONG_RETENTION_S
) -> Procedure[None]:
    return _try_write(StoreOp(Mode.SET, (key,), (data,), flags, ttl_s))


def _try_write(write: StoreOp) -> Procedure[None]:
    """Write a catalog entry, waiting at most MAX_WRITE_S and ignoring failures."""
    write.until = monotonic() + MAX_WRITE_S
    with suppress(TierclusterError):
        yield write


def _write_tombstones(record_keys: Sequence[bytes]) -> Procedure[None]:
    count = len(record_keys)
    if count == 0:
        return
    with suppress(TierclusterError):
        tombstones = [_TOMBSTONE] * count
        yield StoreOp(Mode.SET, record_keys, tombstones, RAW_FLAGS * count, LONG_RETENTION_S)


# --- parsing entries ----------------------------------------------------------------------------


def code_version_in(key: bytes) -> str | None:
    """Return the code version in a default key or in the key of its record; None in any other."""
    parsed = ResultKey.parse(key)
    return parsed.version.decode() if parsed else None


def _catalog_keys_of(entry: Record | Uncached) -> CatalogKeys:
    return catalog_keys_for(entry.namespace, f"{entry.function}:")


def _parse_record(encoded_key: bytes, data: bytes | None) -> Record | None:
    """Parse a record; None if it is invalid or does not belong under this key.

    Nodes check rights by the key. A record that names another namespace than its key does could
    make `prune` delete the results there.
    """
    record = parse_entry(Record, data)
    if record is None or _is_internal_namespace(record.namespace):
        return None
    expected_key = _catalog_keys_of(record).record(record.key)
    return record if encoded_key == expected_key else None


def parse_synthetic_record(encoded_key: bytes, data: bytes | None) -> Record | None:
    """Make up a record that stands for all results of a code version that have no records.

    Such results come from batched functions, and the version's entry describes them. Return None if
    the entry describes none, is invalid, or does not belong under this key.
    """
    code_version = parse_entry(CodeVersion, data)
    namespace = scope_of(encoded_key)
    version = version_of_entry(encoded_key)
    if code_version is None or code_version.rows is None or namespace is None or version is None:
        return None

    rows = code_version.rows
    record = Record(
        namespace=namespace,
        function=rows.function,
        key=b"",
        version=version,
        arguments="",
        size_bytes=rows.size_bytes,
        stored_at=rows.stored_at,
        cost_s=0.0,
        ttl_s=None,
        tokens=NO_TOKENS,
        inputs=(),
        batch_size=0,
        used_network_without_ttl=rows.used_network_without_ttl,
    )
    return record if encoded_key == _catalog_keys_of(record).symbols(version) else None


def _parse_record_or_tombstone(encoded_key: bytes, data: bytes | None) -> Record | bytes | None:
    return data if data == _TOMBSTONE else _parse_record(encoded_key, data)


def parse_uncached(encoded_key: bytes, data: bytes | None) -> Uncached | None:
    """Parse an `Uncached`; None if it is invalid or names another function than its key."""
    entry = parse_entry(Uncached, data)
    if entry is None or _is_internal_namespace(entry.namespace):
        return None
    expected_key = _catalog_keys_of(entry).entry(UNCACHED_REASON)
    return entry if encoded_key == expected_key else None


def _is_internal_namespace(namespace: bytes) -> bool:
    return namespace.startswith(b"\0")


def parse_count(encoded_key: bytes, data: bytes | None) -> int:
    """Parse a decimal number of at most 19 characters. Anything else is read as 0."""
    if data and len(data) < 20 and data.removeprefix(b"-").isdigit():
        return int(data)
    return 0


def _parse_tag_token(encoded_key: bytes, data: bytes | None) -> bytes | None:
    return data if data and len(data) == TOKEN_BYTES else None


# --- reading entries ----------------------------------------------------------------------------


class ShortGetOp(GetOp):
    """A read of several keys that skips the values that do not fit into a single reply."""

    is_short = True


def read_entries(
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


def _read_entry(entry_type: type[T], key: bytes) -> Procedure[T | None]:
    entries = yield from read_entries([key], lambda _, data: parse_entry(entry_type, data))
    return entries[key]


def read_records(encoded_keys: Sequence[bytes]) -> Procedure[list[Record]]:
    """Return the valid records under these keys."""
    records = yield from read_entries(encoded_keys, _parse_record)
    return [record for record in records.values() if record is not None]


def read_synthetic_records(catalog_keys: Iterable[bytes]) -> Procedure[list[Record]]:
    """Return a made-up record for each code version under these keys that has unrecorded rows."""
    version_keys = [key for key in catalog_keys if is_key_of_code_version(key)]
    records = yield from read_entries(version_keys, parse_synthetic_record)
    return [record for record in records.values() if record is not None]


def in_batches(items: Sequence[T]) -> Iterator[Sequence[T]]:
    return (items[start : start + BATCH_SIZE] for start in range(0, len(items), BATCH_SIZE))


# --- checking results ---------------------------------------------------------------------------


def filter_stored(api: Api, records: Sequence[Record]) -> Procedure[list[StoredRecord]]:
    """Return the records whose results still exist and have valid tags. No value is read."""
    if not records:
        return []
    result_keys = [api.space.encode_key(record.key) for record in records]
    peek, has_result = yield from peek_results(api, result_keys)
    existing = list(compress(zip(records, peek.heads, peek.sizes, strict=True), has_result))

    invalidated = yield from find_invalidated(api, (record.tokens for record, _, _ in existing))
    return [
        StoredRecord(record, value_sizes(header, entry_bytes).saved_bytes)
        for record, header, entry_bytes in existing
        if record.tokens not in invalidated
    ]


def peek_stored_results(api: Api, encoded_keys: Sequence[bytes]) -> Procedure[list[StoredResult]]:
    """Return the size and header of each complete result under these keys, without its value."""
    if not encoded_keys:
        return []
    peek, has_result = yield from peek_results(api, encoded_keys)
    invalidated = yield from find_invalidated(api, compress(peek.heads, has_result))

    results = []
    entries = zip(encoded_keys, peek.heads, peek.sizes, strict=True)
    for key, header, entry_bytes in compress(entries, has_result):
        is_invalidated = header in invalidated
        sizes = Sizes(0, 0) if is_invalidated else value_sizes(header, entry_bytes)
        results.append(
            StoredResult(key, sizes.value_bytes, sizes.saved_bytes, header, is_invalidated)
        )
    return results


def find_invalidated(api: Api, headers: Iterable[bytes]) -> Procedure[set[bytes]]:
    """Return those headers of stored values that are damaged, or have an invalidated tag.

    A header lists the value's tags, each with the random token that the tag had when the value was
    stored. Invalidating a tag changes its token.
    """
    invalid_headers = set()
    headers_by_tokens = defaultdict[Tokens, list[bytes]](list)
    nonempty_headers = set(headers) - {b""}  # A value without a header has no tags.
    for header in nonempty_headers:
        try:
            stored_tokens = unseal(header).metadata.tokens
        except SerializationError:
            invalid_headers.add(header)
        else:
            headers_by_tokens[stored_tokens].append(header)

    all_tags = {tag for stored_tokens in headers_by_tokens for tag, _ in stored_tokens}
    current_tokens = yield from _read_tag_tokens(api, list(all_tags))

    for stored_tokens, their_headers in headers_by_tokens.items():
        if any(token != current_tokens[tag] for tag, token in stored_tokens):
            invalid_headers.update(their_headers)
    return invalid_headers


def _read_tag_tokens(api: Api, tags: Sequence[bytes]) -> Procedure[dict[bytes, bytes | None]]:
    token_keys = api.tags.encode_keys(tags)
    tokens = yield from read_entries(token_keys, _parse_tag_token)
    return {tag: tokens[key] for tag, key in zip(tags, token_keys, strict=True)}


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
        is_being_computed = header and is_claim(header, flags)  # a placeholder, not yet a result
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
