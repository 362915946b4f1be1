"""The catalog: a record of each result of a cached function, for listings and explanations.

Any of its entries may be missing; only for `Imports` does that cost a hit. They are in an internal
namespace, under the function's namespace in hexadecimal, by which nodes check rights, and a hash of
its name:

    NAMESPACE:FUNCTION:r{ARGUMENTS}:VERSION:INPUTS   a `Record`; empty once it was invalidated
    NAMESPACE:FUNCTION:vVERSION                      the `Symbols` of one version of the code
    NAMESPACE:FUNCTION:iINPUTS                       the `Imports` of a call
    NAMESPACE:FUNCTION:u                             why a call has run `Uncached`
    NAMESPACE:FUNCTION:hits, ...:saved               counters; the second is in microseconds

Any writer can store any bytes here. So all entries are read by `_read`, and one counts as missing
unless it is what this module could have written under its key.

See docs/decisions/0065-the-catalog.md.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import compress, islice
from math import inf
from typing import Annotated, Final, NamedTuple, TypeVar

from tiercluster.calls import scans
from tiercluster.calls.api import Api, Swallowed
from tiercluster.calls.scans import OnKeys, ignore_keys
from tiercluster.common import codec
from tiercluster.common.clock import monotonic
from tiercluster.common.codec import Size
from tiercluster.errors import DeadlineExceeded, TierclusterError
from tiercluster.store.key_slots import slot_of, tag_in_slot
from tiercluster.store.operations import (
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
from tiercluster.store.parts import manifest_in
from tiercluster.store.steps import Procedure, with_deadline
from tiercluster.values.keys import (
    CATALOG,
    MAX_USER_NAMESPACE_BYTES,
    Key,
    Space,
    decode_text,
    encode_key,
    namespaced_key,
    scope_of,
    scope_prefix,
)
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_TTL_S
from tiercluster.values.serialization import (
    COSTLY_S,
    ENCODING,
    PERSISTENT,
    RAW,
    RAW_FLAGS,
    TOKEN_BYTES,
    cost_flags,
    is_claim,
    unseal,
)

from .bytecode import digest_of
from .records import (
    BRIEFLY_KEPT_S,
    KEPT_S,
    MAX_LABEL_CHARS,
    MAX_SYMBOLS,
    Digests,
    Label,
    Record,
    unpacked,
)
from .reports import CachedResult, FunctionStats, visible
from .versions import current_versions, earlier_than

T = TypeVar("T")

MAX_MARKED: Final = 10_000  # results that `Catalog.clear` marks as invalidated
MAX_CHECKED: Final = 50  # functions in a limited listing; each takes a few round trips
MAX_WRITE_S: Final = 2.0  # that a caller waits for a write here, however long its timeout is
REWRITE_S: Final = 60.0  # between two tries to add the same version
BATCH: Final = 1000  # keys that are asked for at once

NOTE_NAME: Final = re.compile(r"[0-9a-f]{16}:[iv][0-9a-f]{0,64}")  # see `note_names`

_SPACE = Space(CATALOG)
_MARK = b""
_DEFAULT_KEY = re.compile(rb"[^{]*(\{[0-9a-f]{32}\}:[0-9a-f]{16}:[0-9a-f]{32})")


@dataclass(frozen=True, slots=True)
class Symbols:
    digests: Digests


@dataclass(frozen=True, slots=True)
class Imports:
    """The user's modules that one call has imported while it ran; see `imports`."""

    modules: tuple[Label, ...]


@dataclass(frozen=True, slots=True)
class Uncached:
    """The latest reason for which a call had no key. ``noted_at``: a Unix time."""

    namespace: Annotated[bytes, Size(MAX_USER_NAMESPACE_BYTES)]
    function: Annotated[str, Size(MAX_KEY_BYTES - len(":{"))]
    why: Label
    noted_at: float


def shortened(digests: Mapping[str, bytes]) -> Digests:
    """Enough of each fingerprint to tell that it has changed."""
    return tuple(
        (visible(label.replace("\0", "."))[:MAX_LABEL_CHARS], digest[:4])
        for label, digest in islice(digests.items(), MAX_SYMBOLS)
    )


class Catalog:
    """The entries of one function. ``prefix``: that of its default keys. A failed write is not
    reported: it only leaves a gap in the listings.

    Attributes:
        start: What the keys of these entries begin with.
    """

    def __init__(self, api: Api, prefix: str) -> None:
        self._api, self._own, self._prefix = api, api_for(api, CATALOG), prefix
        self.start = _start(api.space.name, prefix)
        self._added = "", 0.0  # the last version, and until when not to add it again
        self._uncached = "", 0.0  # the same for `note_uncached`

    def attachment(self, record: Record) -> Attachment:
        """The entry of a record, which is stored by the same request as its result."""
        ttl_s = _extended(record.ttl_s, record.kept_s)
        return Attachment(_record_key(self.start, record.key), packed(record), ttl_s)

    def add_version(
        self, record: Record, symbols: Mapping[str, bytes], flags: int
    ) -> Procedure[None]:
        """Store the `Symbols` of a result's version, unless that was tried within REWRITE_S.
        ``flags``: those of the result's entry, with which they last as long."""
        now = monotonic()
        if not symbols or (self._added[0] == record.version and now <= self._added[1]):
            return
        self._added = record.version, now + REWRITE_S
        key, data = self._version_key(record.version), packed(Symbols(shortened(symbols)))
        kind = bytes((RAW | flags & ~ENCODING,))
        ttl_s = _extended(record.ttl_s, record.kept_s + REWRITE_S)
        write = OnceStoreOp(Mode.ADD, (key,), (data,), kind, ttl_s)
        write.until = now + MAX_WRITE_S
        with suppress(TierclusterError):
            yield write

    def add_imports(
        self, call: str, modules: Sequence[str], ttl_s: float | None
    ) -> Procedure[None]:
        """``call``: from `DefaultKeys.imports_id`. ``ttl_s``: that of its result."""
        data = packed(Imports(tuple(modules[:MAX_SYMBOLS])))
        kind = bytes((RAW | PERSISTENT | cost_flags(COSTLY_S),))
        key, ttl_s = self._imports_key(call), _extended(ttl_s, BRIEFLY_KEPT_S)
        write = StoreOp(Mode.SET, (key,), (data,), kind, ttl_s)
        write.until = monotonic() + MAX_WRITE_S
        with suppress(TierclusterError):
            yield write

    def note_uncached(self, why: str) -> Procedure[None]:
        """Have the listings show that a call had no key."""
        now = monotonic()
        if self._uncached[0] == why and now < self._uncached[1]:
            return
        self._uncached = why, now + REWRITE_S
        function = self._prefix.removesuffix(":")
        entry = Uncached(self._api.space.name, function, why[:MAX_LABEL_CHARS], time.time())
        write = StoreOp(Mode.SET, (_uncached_key(self.start),), (packed(entry),), RAW_FLAGS, KEPT_S)
        write.until = now + MAX_WRITE_S
        with suppress(TierclusterError):
            yield write

    def imports(self, call: str) -> Procedure[Sequence[str]]:
        with suppress(TierclusterError):
            (found,) = (yield from _read([self._imports_key(call)], _imports)).values()
            return found.modules if found else ()
        return ()

    def _imports_key(self, call: str) -> bytes:
        return _SPACE.encode_key(f"{self.start}i{call}")

    def invalidate(self, keys: Sequence[Key]) -> Procedure[None]:
        """Replace the records of these results, and so their previews, by a mark."""
        return self._mark([_record_key(self.start, key) for key in keys])

    def _mark(self, encoded_keys: Sequence[bytes]) -> Procedure[None]:
        with suppress(TierclusterError):
            if count := len(encoded_keys):
                yield StoreOp(Mode.SET, encoded_keys, [_MARK] * count, RAW_FLAGS * count, KEPT_S)

    def clear(self, on_keys: OnKeys = ignore_keys) -> Procedure[None]:
        """Delete all records, and mark as many as can be found within one timeout."""
        found: list[bytes] = []
        with suppress(TierclusterError):
            scan = scans.all_keys(self._own, f"{self.start}r", MAX_MARKED)
            found = yield from with_deadline(self._api.end_of_call(), scan)
        yield from scans.delete_all(self._own, f"{self.start}r", on_keys)
        yield DeleteOp((_uncached_key(self.start),))
        yield from self._mark(found)

    def clear_results(self, on_keys: OnKeys = ignore_keys) -> Procedure[int]:
        """`clear`, and delete the results too, without knowing the function: those with custom keys
        are found only by their records. Returns how many."""
        custom = [one.key for one in (yield from self.records()) if not one.version]
        count = yield from scans.delete_all(self._api, self._prefix + "{", on_keys)
        for start in range(0, len(custom), BATCH):
            yield (delete := DeleteOp(self._api.space.encode_keys(custom[start : start + BATCH])))
            count += sum(delete.found)
        yield from self.clear(on_keys)
        return count

    def prune(self, current: Collection[str]) -> Procedure[int]:
        """Delete the results of the versions `earlier_than` these, with their entries here. Returns
        how many."""
        earlier = earlier_than(current)
        result = rf"\{{\w{{32}}\}}:{earlier}:\w{{32}}"
        results = re.compile(re.escape(self._prefix) + result)
        count = yield from scans.delete_matching(self._api, self._prefix + "{", results)
        entries = re.compile(rf"{self.start}(r{result}|v{earlier})")
        yield from scans.delete_matching(self._own, self.start, entries)
        self._added = "", 0.0
        return count

    def record(self, key: Key) -> Procedure[Record | None]:
        own = _record_key(self.start, key)
        return (yield from _read([own], _record))[own]

    def group(self, key: Key, most: int) -> Procedure[tuple[list[Record], bool]]:
        """The records for the same arguments as this key, and whether it was invalidated: by its
        own mark, or by that of another version if no record is left."""
        own = _record_key(self.start, key)
        others = yield from scans.all_keys(
            self._own, _SPACE.text(own).partition("}")[0] + "}", most
        )
        entries = yield from _read([own, *({*others} - {own})], _record_or_mark)
        found = [one for one in entries.values() if isinstance(one, Record)]
        return found, entries[own] == _MARK or (_MARK in entries.values() and not found)

    def records(self, most: int | None = None) -> Procedure[list[Record]]:
        keys = yield from scans.all_keys(self._own, f"{self.start}r", most)
        return [*filter(None, (yield from _read(keys, _record)).values())]

    def symbols(self, version: str) -> Procedure[Digests | None]:
        (symbols,) = (yield from _read([self._version_key(version)], _symbols)).values()
        return symbols.digests if symbols else None

    def results(self, version: str) -> Procedure[list[CachedResult]]:
        """The stored results, newest first. ``version``: the current one."""
        records = yield from self.records()
        stored = yield from _stored(self._api, records)
        return results_of(stored, current_versions(records, version))

    def _version_key(self, version: str) -> bytes:
        return _SPACE.encode_key(f"{self.start}v{version:.16}")


# --- all functions ------------------------------------------------------------------------------


class Listed(NamedTuple):
    """A function in the catalog. ``current``: see `current_versions`."""

    stats: FunctionStats
    current: frozenset[str]
    stored: list[Record]
    catalog: Catalog


def functions(
    api: Api, *, everywhere: bool = False, most: int | None = None
) -> Procedure[tuple[list[Listed], bool]]:
    """The functions of this namespace or of all, largest first, and whether the figures are partial
    because the catalog has ``most`` entries or more. ``most`` also limits the listing to the
    `MAX_CHECKED` functions with the largest recorded results, and to what is read in time."""
    start = "" if everywhere else scope_prefix(api.space.name)
    until = inf if most is None else monotonic() + api.options.timeout / 2
    keys = yield from scans.all_keys(api_for(api, CATALOG), start, most)
    record_keys = {key for key in keys if b":r{" in key}
    entries = yield from _read([*record_keys], _record, until)
    by_function = defaultdict[tuple[bytes, str], list[Record]](list)
    for record in filter(None, entries.values()):
        by_function[record.namespace, record.function].append(record)
    notes = yield from _read([key for key in keys if key.endswith(b":u")], _uncached, until)
    uncached = {(one.namespace, one.function): one for one in filter(None, notes.values())}
    for function in uncached:
        by_function.setdefault(function, [])
    found = []
    ranked = sorted(by_function.items(), key=lambda one: -sum(r.size_bytes for r in one[1]))
    try:
        for (namespace, name), records in ranked if most is None else ranked[:MAX_CHECKED]:
            note = uncached.get((namespace, name))
            found.append((yield from _listed(api_for(api, namespace), name, records, note)))
    except DeadlineExceeded:
        if most is None:
            raise
    is_partial = len(keys) == most or len(entries) < len(record_keys) or len(found) < len(ranked)
    return sorted(found, key=lambda one: (-one.stats.size_bytes, one.stats.name)), is_partial


def _listed(api: Api, name: str, records: list[Record], note: Uncached | None) -> Procedure[Listed]:
    """The ``note`` is shown until a result is stored after it."""
    catalog, stored = Catalog(api, f"{name}:"), (yield from _stored(api, records))
    counts = yield from _read(counters := _counter_keys(catalog.start), _count)
    hits, saved_us = (counts[key] for key in counters)
    newest = max(records, key=lambda one: one.stored_at, default=None)
    current = current_versions(records)
    is_outdated = note and newest and newest.stored_at > note.noted_at
    stats = FunctionStats(
        namespace=decode_text(api.space.name),
        name=name,
        results=len(stored),
        size_bytes=sum(one.size_bytes for one in stored),
        earlier_bytes=sum(one.size_bytes for one in stored if one.version not in current),
        hits=hits,
        saved_s=saved_us / 1e6,
        uncached=note.why if note and not is_outdated else "",
    )
    return Listed(stats, current, stored, catalog)


def is_named(full: str, name: str) -> bool:
    """Whether a function has this name, which may lack its module and its place."""
    return name == full or f".{full.partition('@')[0]}".endswith(f".{name}")


def results_of(records: Sequence[Record], current: Collection[str]) -> list[CachedResult]:
    return [
        CachedResult(
            decode_text(r.key), r.arguments, r.size_bytes, r.age_s, r.cost_s, r.version in current
        )
        for r in sorted(records, key=lambda one: -one.stored_at)
    ]


def namespaces(api: Api) -> Procedure[set[bytes]]:
    """Those that have any entry here."""
    keys = yield from scans.all_keys(api_for(api, CATALOG), "")
    return {name for key in keys if (name := scope_of(key)) is not None}


def delete_namespace(api: Api, on_keys: OnKeys = ignore_keys) -> Procedure[int]:
    """Delete all keys of a namespace, then its entries here. Return the number of the former."""
    count = yield from scans.delete_all(api, "", on_keys)
    yield from scans.delete_all(api_for(api, CATALOG), scope_prefix(api.space.name), on_keys)
    return count


def add_hits(start: str, hits: Mapping[Key, int], more: int) -> Procedure[None]:
    """Count the hits on these keys, and ``more`` on others, for the function with this
    `Catalog.start`. A hit whose cost is unknown has saved the average of the others."""
    keys = [_record_key(start, key) for key in hits]
    entries = yield from _read(keys, _record)
    records = zip(hits.values(), map(entries.get, keys), strict=True)
    known = [(count, record.cost_s) for count, record in records if record]
    total, priced = sum(hits.values()) + more, sum(count for count, _ in known)
    saved_s = sum(count * cost_s for count, cost_s in known) * total / max(priced, 1)
    for key, delta in zip(_counter_keys(start), (total, round(saved_s * 1e6)), strict=True):
        yield IncrOp(Incr(key, min(delta, 2**62), 0, None))


# --- archives -----------------------------------------------------------------------------------


def note_names(api: Api, names: Collection[str] | None) -> Procedure[list[str]]:
    """The keys of the `Symbols` and `Imports` of the functions with these names, or of all in the
    namespace, without their NAMESPACE."""
    scope = scope_prefix(api.space.name)
    starts = [scope] if names is None else [_start(api.space.name, f"{one}:") for one in names]
    found: list[str] = []
    for start in starts:
        keys = yield from scans.all_keys(api_for(api, CATALOG), start)
        found += filter(NOTE_NAME.fullmatch, (_SPACE.text(key)[len(scope) :] for key in keys))
    return found


def note_key(namespace: bytes, name: str) -> bytes:
    return _SPACE.encode_key(scope_prefix(namespace) + name)


def write_of_records(mode: Mode, records: Sequence[tuple[Record, int, float | None]]) -> StoreOp:
    """``records``: each with its flags, and the TTL that its result has left."""
    keys = [_record_key(_start(r.namespace, f"{r.function}:"), r.key) for r, _, _ in records]
    datas, flags = [packed(r) for r, _, _ in records], bytes(flags for _, flags, _ in records)
    write = (StoreOp if mode is Mode.SET else OnceStoreOp)(mode, keys, datas, flags, None)
    write.ttls = [_extended(ttl_s, record.kept_s) for record, _, ttl_s in records]
    return write


# --- entries ------------------------------------------------------------------------------------


def api_for(api: Api, namespace: bytes) -> Api:
    """With no pending invalidations: those of the catalog must not take the room of real ones."""
    return Api(api.options, Space(namespace), Swallowed(), None, api.holds)


def _hashed(name: str | bytes) -> str:
    return digest_of(name).hex()[:16]


def _start(namespace: bytes, prefix: str) -> str:
    return f"{scope_prefix(namespace)}{_hashed(prefix)}:"


def _record_key(start: str, key: Key) -> bytes:
    """It is in the slot of the result. The record of a default key has the same ``{tag}``."""
    encoded = encode_key(key)
    if found := _DEFAULT_KEY.fullmatch(encoded):
        return b"%b%br%b" % (_SPACE.prefix, start.encode(), found[1])
    slot = slot_of(namespaced_key(bytes.fromhex(start.partition(":")[0]), encoded))
    text = decode_text(encoded)
    return _SPACE.encode_key(f"{start}r{{{tag_in_slot(_hashed(text), slot)}}}")


def _uncached_key(start: str) -> bytes:
    return _SPACE.encode_key(f"{start}u")


def _counter_keys(start: str) -> list[bytes]:
    return _SPACE.encode_keys((f"{start}hits", f"{start}saved"))


def _extended(ttl_s: float | None, by_s: float) -> float | None:
    return None if ttl_s is None else min(ttl_s + by_s, MAX_TTL_S)


def packed(entry: Record | Symbols | Imports | Uncached) -> bytes:
    return codec.dumps(codec.to_plain(entry))


def _record(encoded_key: bytes, data: bytes | None) -> Record | None:
    """Nodes check rights by the key. A record that names another namespace than its key does could
    make `prune` delete the results there."""
    record = unpacked(Record, data)
    if record is None or record.namespace.startswith(b"\0"):  # an internal one has no functions
        return None
    start = _start(record.namespace, f"{record.function}:")
    return record if _record_key(start, record.key) == encoded_key else None


def _record_or_mark(encoded_key: bytes, data: bytes | None) -> Record | bytes | None:
    return data if data == _MARK else _record(encoded_key, data)


def _symbols(encoded_key: bytes, data: bytes | None) -> Symbols | None:
    return unpacked(Symbols, data)


def _imports(encoded_key: bytes, data: bytes | None) -> Imports | None:
    return unpacked(Imports, data)


def _uncached(encoded_key: bytes, data: bytes | None) -> Uncached | None:
    """As with a record, it must name the function that its key does."""
    note = unpacked(Uncached, data)
    if note is None or note.namespace.startswith(b"\0"):
        return None
    start = _start(note.namespace, f"{note.function}:")
    return note if _uncached_key(start) == encoded_key else None


def _count(encoded_key: bytes, data: bytes | None) -> int:
    return int(data) if data and len(data) < 20 and data.isdigit() else 0


def _token(encoded_key: bytes, data: bytes | None) -> bytes | None:
    return data if data and len(data) == TOKEN_BYTES else None


class ShortGetOp(GetOp):
    """A read that leaves out the values that do not fit one answer."""

    is_short = True


def _read(
    encoded_keys: Sequence[bytes], parse: Callable[[bytes, bytes | None], T], until: float = inf
) -> Procedure[dict[bytes, T]]:
    """What ``parse`` makes of each entry, by key; without those that are not reached ``until``.

    Each reply has a timeout of its own, and is dropped once it is parsed. Otherwise a batch of the
    largest values would take gigabytes, and fail."""
    found, left = dict[bytes, T](), deque(encoded_keys)
    while left:
        yield (read := ShortGetOp([left.popleft() for _ in range(min(BATCH, len(left)))]))
        for key, data in zip(read.keys, read.datas, strict=True):
            if monotonic() > until:
                return found
            if key in read.left_out:
                left.append(key)
            else:
                found[key] = parse(key, data)
    return found


def _stored(api: Api, records: Sequence[Record]) -> Procedure[list[Record]]:
    """Those whose results are there, and whose tags are valid. No value is read."""
    there: list[Record] = []
    for start in range(0, len(records), BATCH):
        some = records[start : start + BATCH]
        _, are_there = yield from peek_results(api, [api.space.encode_key(one.key) for one in some])
        there += compress(some, are_there)
    needed = [_tokens_of(api, one) for one in there]
    tokens = yield from _read([*{key for one in needed for key in one}], _token)
    return [*compress(there, (one.items() <= tokens.items() for one in needed))]


def peek_results(api: Api, encoded_keys: Sequence[bytes]) -> Procedure[tuple[PeekOp, list[bool]]]:
    """For each key: it has an entry, which is neither a claim nor a manifest without its parts."""
    yield (peek := PeekOp(encoded_keys, with_heads=True))
    entries = [*zip(peek.keys, peek.versions, peek.heads, peek.flags, strict=True)]
    manifests = {
        key: found for key, _, head, flags in entries if (found := manifest_in(head, flags))
    }
    broken = (yield from api.store.incomplete(peek, manifests, Use.NONE)) if manifests else ()
    return peek, [
        version > 0 and key not in broken and not is_claim(head, flags)
        for key, version, head, flags in entries
    ]


def _tokens_of(api: Api, record: Record) -> dict[bytes, bytes]:
    """The token that each of its tags must have, by the tag's key."""
    tokens = dict(unseal(record.tokens).metadata.tokens)
    return dict(zip(api.tags.encode_keys(tokens), tokens.values(), strict=True))
