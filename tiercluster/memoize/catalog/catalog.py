"""Reads and writes the catalog: metadata about a cached function, with a record per result.

A *tombstone* replaces the record of a result that was invalidated.

Any entry may be missing, which mostly just leaves a gap in a listing. Only the loss of `Imports`,
of a `KeptList` or of the entries of `calls/former_names.py` can turn a hit into a miss.

`entry_keys` lists the entries. See docs/design/calls.md#the-catalog.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from tiercluster.common import codec
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.memoize.code.origins import readable_paths
from tiercluster.memoize.symbols import Symbol
from tiercluster.operations.operations import (
    Attachment,
    DeleteOp,
    Incr,
    IncrOp,
    Mode,
    OnceStoreOp,
    PeekOp,
    StoreOp,
)
from tiercluster.operations.record_subjects import LONG_RETENTION_S, SHORT_RETENTION_S
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.procedures import scans
from tiercluster.procedures.api import Api
from tiercluster.procedures.scans import OnKeys, ignore_keys
from tiercluster.values.encodings import (
    COST,
    COSTLY_S,
    ENCODING,
    PERSISTENT,
    RAW,
    RAW_FLAGS,
    cost_flags,
)
from tiercluster.values.keys import (
    CATALOG,
    Key,
    Space,
    encode_key,
)
from tiercluster.values.limits import MAX_TTL_S
from tiercluster.values.result_keys import ResultKey, parse_default_key

from .entries import (
    Imports,
    Uncached,
    api_for,
    parse_count,
    parse_record,
    read_entries,
    read_entry,
    read_records,
)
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
)
from .records import (
    MAX_LABEL_CHARS,
    MAX_SYMBOLS,
    CodeVersion,
    Digests,
    Record,
    UnrecordedItemResults,
)
from .reports import escape_unprintable
from .stored import cost_in

MAX_TOMBSTONES: Final = 10_000  # records that `Catalog.clear` replaces with tombstones
MAX_WRITE_S: Final = 2.0  # the longest wait for a write to the catalog, whatever the timeout
REWRITE_INTERVAL_S: Final = 60.0  # a process repeats the same write at most this often
LAST_USE_TTL_S: Final = 400 * 24 * 3600.0  # how long the time of a hit is remembered
MAX_INCREMENT: Final = 2**62

_TOMBSTONE = b""  # replaces the record of an invalidated result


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
        api: The `Api` for the namespace of the function's results.
        catalog_api: The `Api` for the catalog's own namespace.
        result_prefix: The start of the keys of the function's results.
        keys: The keys of these catalog entries.
    """

    def __init__(self, api: Api, prefix: str) -> None:
        self.api = api
        self.catalog_api = api_for(api, CATALOG)
        self.result_prefix = prefix
        self.keys = catalog_keys_for(api.space.name, prefix)
        self._version_throttle = _WriteThrottle()
        self._uncached_throttle = _WriteThrottle()

    @property
    def copy_tokens_prefix(self) -> bytes:
        """The start of the keys of the tokens that identify the copies of the function's script."""
        return copy_tokens_prefix(self.api.space.name, self.result_prefix)

    # --- writing ----------------------------------------------------------------------------------

    def attachment_for(self, record: Record) -> Attachment:
        """Serialize a result's record, to be stored by the same request as the result."""
        ttl_s = extend_ttl(record.ttl_s, by_s=record.retention_s)
        return Attachment(self.keys.record(record.key), serialize_entry(record), ttl_s)

    def add_version(
        self, record: Record, symbols: Mapping[str, bytes], flags: int
    ) -> Procedure[None]:
        """Store an entry that describes the version of the code which has just computed a result.

        The entry holds a hash for each function and global. After an edit, `explain` compares
        those hashes with the new ones, to tell the user what has changed.

        Args:
            record: Describes the new result, and names the version.
            symbols: The hashes of the functions and globals, by name.
            flags: The flags of the result's entry. This entry gets the same eviction priority.
        """
        if record.is_sample:
            # Most results of this batch have no record, and listings learn of them only through
            # this entry. So update it, with the highest priority so that it lasts as long as they.
            digests = shorten_digests(symbols)
            unrecorded = UnrecordedItemResults(
                function=record.function,
                size_bytes=record.size_bytes,
                stored_at=record.stored_at,
                used_network_without_ttl=record.used_network_without_ttl,
            )
            entry = CodeVersion(digests, unrecorded)
            yield from self._write_version(record, entry, flags | COST, overwrite=True)
        elif symbols and self._version_throttle.allows(record.version):
            # This process has not stored the entry recently. The hashes of a version never change,
            # so an existing entry need not be overwritten.
            entry = CodeVersion(shorten_digests(symbols), None)
            yield from self._write_version(record, entry, flags, overwrite=False)

    def _write_version(
        self, record: Record, entry: CodeVersion, flags: int, *, overwrite: bool
    ) -> Procedure[None]:
        """Write the entry for a record's code version, with the eviction priority in ``flags``."""
        write_class = StoreOp if overwrite else OnceStoreOp
        mode = Mode.SET if overwrite else Mode.ADD
        write = write_class(
            mode,
            keys=[self.keys.symbols(record.version)],
            datas=[serialize_entry(entry)],
            flags=_raw_flags_with_priority_of(flags),
            # The entry must outlive every record of its version. A record outlives its result by
            # ``retention_s``, and more records are stored until this entry is next written.
            ttl=extend_ttl(record.ttl_s, by_s=record.retention_s + REWRITE_INTERVAL_S),
        )
        yield from _try_write(write)

    def add_symbols(self, version: str, symbols: Mapping[str, bytes]) -> Procedure[None]:
        """Like `add_version`, for a version that uses kept results and may store none itself."""
        entry = serialize_entry(CodeVersion(shorten_digests(symbols)))
        flags = bytes([RAW | COST])
        write = OnceStoreOp(Mode.ADD, [self.keys.symbols(version)], [entry], flags, LAST_USE_TTL_S)
        return _try_write(write)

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
            ttl_s=extend_ttl(ttl_s, by_s=SHORT_RETENTION_S),
        )

    def record_uncached_call(self, why: str) -> Procedure[None]:
        """Store why a call ran without the cache, so that listings can show the reason."""
        if not self._uncached_throttle.allows(why):
            return

        entry = Uncached(
            namespace=self.api.space.name,
            function=self.result_prefix.removesuffix(":"),
            why=why if len(why) <= MAX_LABEL_CHARS else f"{why[: MAX_LABEL_CHARS - 1]}…",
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

        Each record is replaced by a marker (tombstone), so that `explain` can later give
        "invalidated" as the reason for a miss.
        """
        # List the records that get tombstones. Those are optional, so the effort is limited.
        try:
            scan = scans.all_keys(self.catalog_api, self.keys.records_prefix, most=MAX_TOMBSTONES)
            record_keys = yield from with_deadline(self.api.new_deadline(), scan)
        except TierclusterError:
            record_keys = []

        yield from scans.delete_prefix(self.catalog_api, self.keys.records_prefix, on_keys)
        notes_on_earlier_runs = (UNCACHED_REASON, BYPASS_THRESHOLD, BYPASS_FORBIDDEN, NAME_OWNER)
        yield DeleteOp([self.keys.entry(name) for name in notes_on_earlier_runs])

        yield from _write_tombstones(record_keys)
        self.forget_version()

    # --- reading ----------------------------------------------------------------------------------

    def read_record(self, result_key: Key) -> Procedure[Record | None]:
        record_key = self.keys.record(result_key)
        records = yield from read_entries([record_key], parse_record)
        return records[record_key]

    def read_records(self, limit: int | None = None) -> Procedure[list[Record]]:
        record_keys = yield from scans.all_keys(self.catalog_api, self.keys.records_prefix, limit)
        return (yield from read_records(record_keys))

    def list_copy_tokens(self, limit: int) -> Procedure[list[bytes]]:
        """Return the keys of up to ``limit`` tokens, one for each copy of the function's script."""
        prefix = self.catalog_api.space.text(self.copy_tokens_prefix)
        return scans.all_keys(self.catalog_api, prefix, limit)

    def read_related_records(self, result_key: Key, limit: int) -> Procedure[RelatedRecords]:
        """Read the record of a result, and up to ``limit`` others for the same arguments.

        Those other results were computed with different code, globals or files.
        """
        record_key = self.keys.record(result_key)

        # Only a default key tells which other records have the same arguments.
        other_keys: set[bytes] = set()
        default_key = parse_default_key(encode_key(result_key))
        if default_key is not None:
            group = default_key._replace(prefix=self.keys.records_prefix.encode()).group
            other_keys = set((yield from scans.all_keys(self.catalog_api, group, limit)))
        other_keys.discard(record_key)

        entries = yield from read_entries([record_key, *other_keys], _parse_record_or_tombstone)
        records = [entry for entry in entries.values() if isinstance(entry, Record)]

        # Invalidating a call replaces its record with a marker, the tombstone. If the code has
        # changed since then, that tombstone is under one of the other keys.
        has_own_tombstone = entries[record_key] == _TOMBSTONE
        has_only_tombstones = not records and _TOMBSTONE in entries.values()
        return RelatedRecords(records, is_invalidated=has_own_tombstone or has_only_tombstones)

    def read_records_with_same_inputs(
        self, encoded_keys: Sequence[bytes]
    ) -> Procedure[list[Record]]:
        """For each result key, read the record of some result with the same code and inputs.

        A key is skipped if it is a custom key, or if there is no such record.
        """
        record_keys: list[bytes] = []
        for encoded_key in encoded_keys:
            key = ResultKey.parse(encoded_key)
            if key is None:
                continue

            # A key is ``arguments:code version:other inputs``, and then one digit (its variant).
            pattern = b"*:%b:%b?" % (key.version, key.inputs)
            scan = scans.KeyScan(self.catalog_api, self.keys.records_prefix, match=pattern, limit=1)
            while not scan.is_done:
                record_keys += yield from scan.encoded_keys()
        return (yield from read_records(record_keys))

    def read_symbols(self, version: str) -> Procedure[Digests | None]:
        """Return the hashes that `add_version` has stored for a code version, if any."""
        code_version = yield from read_entry(CodeVersion, self.keys.symbols(version))
        return code_version.digests if code_version else None

    def read_imports(self, call_id: str) -> Procedure[Sequence[str]]:
        """Return the modules that `add_imports` has recorded; none if the read fails."""
        try:
            imports = yield from read_entry(Imports, self.keys.imports(call_id))
        except TierclusterError:
            return ()
        return imports.modules if imports else ()

    def read_bypass_limits(self) -> Procedure[BypassLimits]:
        keys = map(self.keys.entry, (BYPASS_THRESHOLD, BYPASS_FORBIDDEN))
        threshold_us, forbidden = yield from self._read_counts(list(keys))
        return BypassLimits(threshold_s=threshold_us / 1e6, is_forbidden=forbidden > 0)

    def read_hit_counters(self) -> Procedure[HitCounters]:
        names = (HIT_COUNT, TIME_SAVED)
        keys = [*map(self.keys.counter, names), *map(self.keys.entry, names)]  # as 0.3 counted
        hits, saved_us, earlier_hits, earlier_saved_us = yield from self._read_counts(keys)
        return HitCounters(hits + earlier_hits, saved_s=(saved_us + earlier_saved_us) / 1e6)

    def _read_counts(self, keys: Sequence[bytes]) -> Procedure[list[int]]:
        counts = yield from read_entries(keys, parse_count)
        return [counts[key] for key in keys]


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
    total_hits = sum(hits_by_key.values()) + other_hits

    # A hit whose cost is unknown is assumed to have the average cost of the others.
    hits_with_known_cost = sum(hits_by_key[key] for key in costs_s)
    known_cost_s = sum(hits_by_key[key] * cost_s for key, cost_s in costs_s.items())
    avoided_s = known_cost_s * total_hits / max(hits_with_known_cost, 1)
    saved_us = round((avoided_s - overhead_s) * 1e6)

    yield _increment(keys.counter(HIT_COUNT), total_hits)
    yield _increment(keys.counter(TIME_SAVED), saved_us)


def _read_costs(keys: CatalogKeys, result_keys: Sequence[Key]) -> Procedure[dict[Key, float]]:
    """Return the seconds that these results took to compute, as far as that is known."""
    record_keys = [keys.record(result_key) for result_key in result_keys]
    records = yield from read_entries(record_keys, parse_record)

    costs_s = {}
    for result_key, record_key in zip(result_keys, record_keys, strict=True):
        record = records[record_key]
        if record is not None:
            costs_s[result_key] = record.cost_s

    # A batched function stores most results without records, and their costs in their headers.
    if result_keys and not costs_s:
        peek = PeekOp(Space(keys.namespace).encode_keys(result_keys), with_heads=True)
        yield peek
        for result_key, header in zip(result_keys, peek.heads, strict=True):
            cost_s = cost_in(header)
            if cost_s is not None:
                costs_s[result_key] = cost_s
    return costs_s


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


def serialize_entry(entry: Record | CodeVersion | Imports | Uncached) -> bytes:
    return codec.dumps(codec.to_plain(entry))


def shorten_digests(digests: Mapping[str, bytes] | Mapping[Symbol, bytes]) -> Digests:
    """Truncate labels and hashes for storage. Four bytes of a hash suffice to show a change."""
    shortened = []
    for label, digest in islice(digests.items(), MAX_SYMBOLS):
        readable_label = escape_unprintable(readable_paths(label))
        shortened.append((readable_label[:MAX_LABEL_CHARS], digest[:4]))
    return tuple(shortened)


def extend_ttl(ttl_s: float | None, *, by_s: float) -> float | None:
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


def _parse_record_or_tombstone(encoded_key: bytes, data: bytes | None) -> Record | bytes | None:
    return data if data == _TOMBSTONE else parse_record(encoded_key, data)
