"""The catalog: a record of each result of a cached function, for listings and explanations.

No hit depends on it, so any of its entries may be missing. They are in an internal namespace, under
the function's namespace in hexadecimal, by which nodes check rights, and a hash of its name:

    NAMESPACE:FUNCTION:r{ARGUMENTS}:VERSION:INPUTS   a `Record`; empty once it was invalidated
    NAMESPACE:FUNCTION:vVERSION                      the `Parts` of one version of the code
    NAMESPACE:FUNCTION:hits, ...:saved               counters; the second is in microseconds

See docs/decisions/0065-the-catalog.md.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Annotated, Final, NamedTuple, TypeVar

from tiercluster.calls import scans
from tiercluster.calls.api import Api, Swallowed
from tiercluster.cluster.protocol.messages import Incr, Mode
from tiercluster.cluster.session.operations import GetOp, IncrOp, OnceStoreOp, PeekOp, StoreOp
from tiercluster.cluster.session.steps import Procedure, with_deadline
from tiercluster.common import codec
from tiercluster.common.clock import monotonic
from tiercluster.common.codec import Range, Size
from tiercluster.errors import TierclusterError
from tiercluster.values.keys import (
    CATALOG,
    MAX_USER_NAMESPACE_BYTES,
    Key,
    Space,
    decode_text,
    encode_key,
    scope_of,
    scope_prefix,
)
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_TTL_S
from tiercluster.values.serialization import COSTLY_S, PERSISTENT, RAW, RAW_FLAGS

from .bytecode import digest_of
from .reports import CachedResult, FunctionStats, visible

T = TypeVar("T")

MAX_PARTS: Final = 1000  # of a version, and inputs of a result; a change of others is not named
MAX_LABEL_CHARS: Final = 200
MAX_ENTRY_BYTES: Final = 2**20
MAX_MARKED: Final = 10_000  # results that `Catalog.clear` marks as invalidated
MAX_CHECKED: Final = 50  # functions in a limited listing; each takes a few round trips
KEPT_S: Final = 7 * 24 * 3600.0  # how long the record of a costly result outlives it
BRIEFLY_KEPT_S: Final = 600.0  # the same for a cheap one, of which there may be millions
MAX_WRITE_S: Final = 2.0  # that a caller waits for its record, however long its timeout is
REWRITE_S: Final = 60.0  # between two tries to add the same version for cheap results
BATCH: Final = 1000  # keys that are read within one timeout

_SPACE = Space(CATALOG)
_DEFAULT_KEY = re.compile(r"\{[0-9a-f]{32}\}:([0-9a-f]{16}):[0-9a-f]{32}$")
_Seconds = Annotated[float, Range(0, 2**40)]
Digests = tuple[tuple[str, bytes], ...]


@dataclass(frozen=True, slots=True)
class Record:
    """What is known of one result. ``stored_at``: a Unix time. ``tokens``: those of its tags, in an
    envelope without a value. ``inputs``: see `Call`."""

    namespace: Annotated[bytes, Size(MAX_USER_NAMESPACE_BYTES)]
    function: Annotated[str, Size(MAX_KEY_BYTES)]
    key: Annotated[bytes, Size(MAX_KEY_BYTES, least=1)]
    version: str
    arguments: str
    size_bytes: int
    stored_at: _Seconds
    cost_s: _Seconds
    ttl_s: float | None
    tokens: bytes
    inputs: Digests

    @property
    def age_s(self) -> float:
        return max(time.time() - self.stored_at, 0.0)


@dataclass(frozen=True, slots=True)
class Parts:
    digests: Digests


def shortened(digests: Mapping[str, bytes]) -> Digests:
    """Enough of each fingerprint to tell that it has changed."""
    return tuple(
        (visible(label.replace("\0", "."))[:MAX_LABEL_CHARS], digest[:4])
        for label, digest in islice(digests.items(), MAX_PARTS)
    )


class Catalog:
    """The entries of one function. ``prefix``: that of its default keys. A failed write is not
    reported: it only leaves a gap in the listings.

    Attributes:
        start: What the keys of these entries begin with.
    """

    def __init__(self, api: Api, prefix: str) -> None:
        self._api, self._own, self._prefix = api, _api_for(api, CATALOG), prefix
        self.start = f"{scope_prefix(api.space.name)}{_hashed(prefix)}:"
        self._added = "", 0.0  # the last version, and until when not to add it again

    def add(self, record: Record, parts: Mapping[str, bytes], flags: int) -> Procedure[None]:
        """``flags``: those of the result's entry, with which the record survives a crash."""
        is_costly, kind = record.cost_s >= COSTLY_S, bytes((RAW | flags & PERSISTENT,))
        ttl_s = _extended(record.ttl_s, KEPT_S if is_costly else BRIEFLY_KEPT_S)
        key, now = _record_key(self.start, record.key), monotonic()
        writes = [StoreOp(Mode.SET, (key,), (_packed(record),), kind, ttl_s)]
        if parts and (is_costly or self._added[0] != record.version or now > self._added[1]):
            self._added = record.version, now + REWRITE_S
            key, data = self._version_key(record.version), _packed(Parts(shortened(parts)))
            writes.append(OnceStoreOp(Mode.ADD, (key,), (data,), kind, _extended(ttl_s, REWRITE_S)))
        with suppress(TierclusterError):
            for write in writes:
                write.is_costly, write.until = is_costly, now + MAX_WRITE_S
                yield write

    def invalidate(self, keys: Sequence[Key]) -> Procedure[None]:
        """Replace the records of these results, and so their previews, by a mark."""
        return self._mark([_record_key(self.start, key) for key in keys])

    def _mark(self, encoded_keys: Sequence[bytes]) -> Procedure[None]:
        with suppress(TierclusterError):
            if count := len(encoded_keys):
                yield StoreOp(Mode.SET, encoded_keys, [b""] * count, RAW_FLAGS * count, KEPT_S)

    def clear(self) -> Procedure[None]:
        """Delete all records, and mark as many as can be found within one timeout."""
        found: list[bytes] = []
        with suppress(TierclusterError):
            scan = _scan(self._own, f"{self.start}r", MAX_MARKED)
            found = yield from with_deadline(self._api.end_of_call(), scan)
        with suppress(TierclusterError):
            yield from scans.delete_prefix(self._own, f"{self.start}r")
        yield from self._mark(found)

    def prune(self, version: str) -> Procedure[int]:
        """Delete the results of all other versions, with their entries here. Returns how many."""
        other = f"(?!{re.escape(version)})"
        result = rf"\{{\w{{32}}\}}:{other}\w{{16}}:\w{{32}}"
        results = re.compile(re.escape(self._prefix) + result)
        count = yield from scans.delete_matching(self._api, self._prefix + "{", results)
        entries = re.compile(rf"{self.start}(r{result}|v{other}\w+)")
        yield from scans.delete_matching(self._own, self.start, entries)
        self._added = "", 0.0
        return count

    def record(self, key: Key) -> Procedure[Record | None]:
        (data,) = yield from _read([_record_key(self.start, key)])
        return _unpacked(Record, data)

    def group(self, key: Key, most: int) -> Procedure[tuple[list[Record], bool]]:
        """The records for the same arguments as this key, and whether it was invalidated: by its
        own mark, or by that of another version if no record is left."""
        own = _record_key(self.start, key)
        others = yield from _scan(self._own, _SPACE.text(own).partition("}")[0] + "}", most)
        datas = yield from _read([own, *({*others} - {own})])
        found = _records_in(datas)
        return found, datas[0] == b"" or (b"" in datas and not found)

    def records(self, most: int | None = None) -> Procedure[list[Record]]:
        keys = yield from _scan(self._own, f"{self.start}r", most)
        return _records_in((yield from _read(keys)))

    def parts(self, version: str) -> Procedure[Digests | None]:
        (data,) = yield from _read([self._version_key(version)])
        return parts.digests if (parts := _unpacked(Parts, data)) else None

    def results(self, version: str) -> Procedure[list[CachedResult]]:
        """The stored results, newest first. ``version``: the current one."""
        return results_of((yield from _stored(self._api, (yield from self.records()))), version)

    def _version_key(self, version: str) -> bytes:
        return _SPACE.encode_key(f"{self.start}v{version:.16}")


# --- all functions ------------------------------------------------------------------------------


class Listed(NamedTuple):
    """A function in the catalog. ``version``: that of its newest result."""

    stats: FunctionStats
    version: str
    stored: list[Record]
    catalog: Catalog


def functions(
    api: Api, *, everywhere: bool = False, most: int | None = None
) -> Procedure[tuple[list[Listed], bool]]:
    """The functions of this namespace or of all, largest first, and whether the figures are partial
    because the catalog has ``most`` entries or more. ``most`` also limits the listing to the
    `MAX_CHECKED` functions with the largest recorded results."""
    start = "" if everywhere else scope_prefix(api.space.name)
    keys = yield from _scan(_api_for(api, CATALOG), start, most)
    by_function = defaultdict[tuple[bytes, str], list[Record]](list)
    record_keys = [key for key in keys if b":r{" in key]
    for key, data in zip(record_keys, (yield from _read(record_keys)), strict=True):
        # A record that names another namespace could make `prune` delete the results there.
        if (record := _unpacked(Record, data)) and record.namespace == scope_of(key):
            by_function[record.namespace, record.function].append(record)
    found = []
    ranked = sorted(by_function.items(), key=lambda one: -sum(r.size_bytes for r in one[1]))
    for (namespace, name), records in ranked if most is None else ranked[:MAX_CHECKED]:
        found.append((yield from _listed(_api_for(api, namespace), name, records)))
    is_partial = len(keys) == most or len(found) < len(ranked)
    return sorted(found, key=lambda one: (-one.stats.size_bytes, one.stats.name)), is_partial


def _listed(api: Api, name: str, records: list[Record]) -> Procedure[Listed]:
    catalog, stored = Catalog(api, f"{name}:"), (yield from _stored(api, records))
    counts = yield from _read(_counter_keys(catalog.start))
    hits, saved_us = (int(one[:20]) if one and one.isdigit() else 0 for one in counts)
    version = max(records, key=lambda one: one.stored_at).version
    stats = FunctionStats(
        namespace=decode_text(api.space.name),
        name=name,
        results=len(stored),
        size_bytes=sum(one.size_bytes for one in stored),
        earlier_bytes=sum(one.size_bytes for one in stored if one.version != version),
        hits=hits,
        saved_s=saved_us / 1e6,
    )
    return Listed(stats, version, stored, catalog)


def results_of(records: Sequence[Record], version: str) -> list[CachedResult]:
    return [
        CachedResult(
            decode_text(r.key), r.arguments, r.size_bytes, r.age_s, r.cost_s, r.version == version
        )
        for r in sorted(records, key=lambda one: -one.stored_at)
    ]


def clear_namespace(api: Api) -> Procedure[int]:
    """Delete all keys of a namespace, then its entries here in the time that is left."""
    until = api.end_of_call()
    count = yield from scans.delete_prefix(api, "")
    with suppress(TierclusterError):
        start = _SPACE.starting_with(scope_prefix(api.space.name))
        yield from with_deadline(until, scans.clear_at_owners(start))
    return count


def add_hits(start: str, hits: Mapping[Key, int], more: int) -> Procedure[None]:
    """Count the hits on these keys, and ``more`` on others, for the function with this
    `Catalog.start`. A hit whose cost is unknown has saved the average of the others."""
    datas = yield from _read([_record_key(start, key) for key in hits])
    records = zip(hits.values(), (_unpacked(Record, data) for data in datas), strict=True)
    known = [(count, record.cost_s) for count, record in records if record]
    total, priced = sum(hits.values()) + more, sum(count for count, _ in known)
    saved_s = sum(count * cost_s for count, cost_s in known) * total / max(priced, 1)
    for key, delta in zip(_counter_keys(start), (total, round(saved_s * 1e6)), strict=True):
        yield IncrOp(Incr(key, min(delta, 2**62), 0, None))


# --- entries ------------------------------------------------------------------------------------


def _api_for(api: Api, namespace: bytes) -> Api:
    """With no pending invalidations: those of the catalog must not take the room of real ones."""
    return Api(api.options, Space(namespace), Swallowed(), None, api.holds, api.access)


def _hashed(name: str | bytes) -> str:
    return digest_of(name).hex()[:16]


def _record_key(start: str, key: Key) -> bytes:
    """The record of a default key has the same ``{tag}``, and so the same owner."""
    found = _DEFAULT_KEY.search(text := decode_text(encode_key(key)))
    return _SPACE.encode_key(f"{start}r{found[0]}" if found else f"{start}r{{{_hashed(text)}}}")


def _counter_keys(start: str) -> list[bytes]:
    return _SPACE.encode_keys((f"{start}hits", f"{start}saved"))


def _extended(ttl_s: float | None, by_s: float) -> float | None:
    return None if ttl_s is None else min(ttl_s + by_s, MAX_TTL_S)


def _packed(entry: Record | Parts) -> bytes:
    return codec.dumps(codec.to_plain(entry))


def _unpacked(kind: type[T], data: bytes | None) -> T | None:
    try:
        return codec.from_plain(kind, codec.loads(data or b"", MAX_ENTRY_BYTES))
    except ValueError:  # a mark, or from another release
        return None


def _records_in(datas: Sequence[bytes | None]) -> list[Record]:
    return [record for data in datas if data and (record := _unpacked(Record, data))]


def _scan(own: Api, start: str, most: int | None) -> Procedure[list[bytes]]:
    scan, found = scans.KeyScan(own, start, None, most), []
    while not scan.is_done:
        found += yield from scan.encoded_keys()
    return found


def _read(encoded_keys: Sequence[bytes]) -> Procedure[list[bytes | None]]:
    found = []
    for at in range(0, len(encoded_keys), BATCH):
        yield (read := GetOp(encoded_keys[at : at + BATCH]))
        found += read.datas
    return found


def _stored(api: Api, records: Sequence[Record]) -> Procedure[list[Record]]:
    """Those whose results are there, and whose tags are valid. No value is read."""
    found = []
    for start in range(0, len(records), BATCH):
        some = records[start : start + BATCH]
        yield (peek := PeekOp([api.space.encode_key(one.key) for one in some]))
        there = {at: one.tokens for at, one in enumerate(some) if peek.versions[at]}
        found += [some[at] for at in (yield from api.tags.valid(there, api.end_of_call()))]
    return found
