"""The catalog: a record of each result of a cached function, for listings and explanations.

Any of its entries may be missing; only for `Imports` and `former_homes` does that cost a hit. They
are in an internal namespace, under the function's namespace in hexadecimal, by which nodes check
rights, and a hash of its name:

    NAMESPACE:FUNCTION:r{ARGUMENTS}:VERSION:INPUTS   a `Record`; empty once it was invalidated
    NAMESPACE:FUNCTION:vVERSION                      the `Symbols` of one version of the code
    NAMESPACE:FUNCTION:tVERSION                      the Unix time of its last hit, in microseconds
    NAMESPACE:FUNCTION:iINPUTS                       the `Imports` of a call
    NAMESPACE:FUNCTION:u                             why a call has run `Uncached`
    NAMESPACE:FUNCTION:stake                         see `payoff`; in microseconds
    NAMESPACE:FUNCTION:pinned                        1 if a run has waited; see `payoff`
    NAMESPACE:FUNCTION:hits, ...:saved               counters; the second is in microseconds
    NAMESPACE:FUNCTION:owner, NAMESPACE:{NAME}COPY   an owner and a permit; see `former_homes`

Any writer can store any bytes here. So all entries are read by `read_entries`, and one counts as
missing unless it is what this module could have written under its key.

See docs/design/calls.md#the-catalog.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import compress, islice
from typing import Annotated, Final, TypeVar

from tiercluster.calls import scans
from tiercluster.calls.api import Api, Swallowed
from tiercluster.calls.scans import OnKeys, ignore_keys
from tiercluster.common import codec
from tiercluster.common.clock import monotonic
from tiercluster.common.codec import Size
from tiercluster.errors import SerializationError, TierclusterError
from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.operations.key_slots import slot_of, tag_in_slot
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
from tiercluster.operations.parts import manifest_in
from tiercluster.operations.selectors import KeyPattern
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.values.keys import (
    CATALOG,
    MAX_USER_NAMESPACE_BYTES,
    Key,
    Space,
    decode_text,
    encode_key,
    namespaced_key,
    own_tag_of,
    scope_prefix,
)
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_TTL_S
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
from .reports import CachedResult, visible
from .versions import current_versions

T = TypeVar("T")

MAX_MARKED: Final = 10_000  # results that `Catalog.clear` marks as invalidated
MAX_WRITE_S: Final = 2.0  # the longest wait for a write to the catalog, whatever the timeout
REWRITE_S: Final = 60.0  # the interval between two tries to add the same version
USE_KEPT_S: Final = 400 * 24 * 3600.0  # how long the time of a hit is remembered
BATCH: Final = 1000  # keys that are asked for at once

NOTE_NAME: Final = re.compile(r"[0-9a-f]{16}:[itv][0-9a-f]{0,64}")  # see `note_names`
# A default key and the key of its record both end with {ARGUMENTS}:VERSION:INPUTS.
ENDING_BYTES: Final = 84
VERSION_IN_KEY: Final = slice(-49, -33)

_SPACE = Space(CATALOG)
_MARK = b""  # the tombstone that replaces the record of an invalidated result
DEFAULT_KEY = re.compile(rb"[^{]*(\{[0-9a-f]{32}\}:[0-9a-f]{16}:[0-9a-f]{32})")


@dataclass(frozen=True, slots=True)
class Symbols:
    """The short hashes of the code and globals in one version of a function, by label."""

    digests: Digests


@dataclass(frozen=True, slots=True)
class Imports:
    """The user's modules that one call has imported while it ran; see `imports`."""

    modules: tuple[Label, ...]


@dataclass(frozen=True, slots=True)
class Uncached:
    """The latest reason for which a call ran uncached, with the Unix time of that call."""

    namespace: Annotated[bytes, Size(MAX_USER_NAMESPACE_BYTES)]
    function: Annotated[str, Size(MAX_KEY_BYTES - len(":{"))]
    why: Label
    noted_at: float


def shortened(digests: Mapping[str, bytes]) -> Digests:
    """Truncate labels and fingerprints for storage. Four bytes suffice to show a change."""
    return tuple(
        (visible(label.replace("\0", "."))[:MAX_LABEL_CHARS], digest[:4])
        for label, digest in islice(digests.items(), MAX_SYMBOLS)
    )


class Catalog:
    """Reads and writes the catalog entries of the function whose keys begin with ``prefix``.

    The catalog holds metadata about cached functions and their results, for listings and
    explanations.

    A failed write is not reported: it only leaves a gap in the listings.

    Attributes:
        start: The common prefix of the keys of these catalog entries.
    """

    def __init__(self, api: Api, prefix: str) -> None:
        self._api = api
        self._own = api_for(api, CATALOG)
        self._prefix = prefix
        self.start = _start(api.space.name, prefix)
        self._added = "", 0.0  # the last version, and until when not to add it again
        self._uncached = "", 0.0  # the same for `note_uncached`

    @property
    def owner_key(self) -> bytes:
        """The key of the entry that says which copy of a script has used this prefix."""
        return _key(self.start, "owner")

    @property
    def permits(self) -> bytes:
        """The start of the keys of the function's permits, whatever its project is called."""
        name, _, place = self._prefix.partition("@")
        script = place.rpartition(".py-")[0]  # a notebook's place may be the name of its project
        tag = _hashed(f"{name}@{script}")
        return _SPACE.encode_key(f"{scope_prefix(self._api.space.name)}{{{tag}}}")

    def attachment(self, record: Record) -> Attachment:
        """Serialize a result's metadata record, to be stored by the same request as the result."""
        ttl_s = _extended(record.ttl_s, record.kept_s)
        return Attachment(_record_key(self.start, record.key), packed(record), ttl_s)

    def add_version(
        self, record: Record, symbols: Mapping[str, bytes], flags: int
    ) -> Procedure[None]:
        """Store the hash of each function and global in a code version, to explain later misses.

        This does nothing if it was tried for the same version within `REWRITE_S`.

        Args:
            record: The record of the result.
            symbols: The fingerprints of the code and globals, by label.
            flags: The flags of the result's entry, which make the symbols last equally long.
        """
        now = monotonic()
        if not symbols or (self._added[0] == record.version and now <= self._added[1]):
            return
        self._added = record.version, now + REWRITE_S
        key = _key(self.start, f"v{record.version:.16}")
        data = packed(Symbols(shortened(symbols)))
        kind = bytes((RAW | flags & ~ENCODING,))
        ttl_s = _extended(record.ttl_s, record.kept_s + REWRITE_S)
        yield from _tried(OnceStoreOp(Mode.ADD, (key,), (data,), kind, ttl_s))

    def forget_version(self) -> None:
        """Make the next `add_version` store the code's hashes again, as they may be deleted."""
        self._added = "", 0.0

    def add_imports(
        self, call: str, modules: Sequence[str], ttl_s: float | None
    ) -> Procedure[None]:
        """Record which modules a call has imported while it ran.

        Args:
            call: The call's `DefaultKeys.imports_id`.
            modules: The names of the user's modules.
            ttl_s: The TTL of the call's result.
        """
        data = packed(Imports(tuple(modules[:MAX_SYMBOLS])))
        kind = bytes((RAW | PERSISTENT | cost_flags(COSTLY_S),))
        return _note(_key(self.start, f"i{call}"), data, kind, _extended(ttl_s, BRIEFLY_KEPT_S))

    def note_uncached(self, why: str) -> Procedure[None]:
        """Have the listings show that a call ran uncached."""
        now = monotonic()
        if self._uncached[0] == why and now < self._uncached[1]:
            return
        self._uncached = why, now + REWRITE_S
        function = self._prefix.removesuffix(":")
        entry = Uncached(self._api.space.name, function, why[:MAX_LABEL_CHARS], time.time())
        yield from _note(_key(self.start, "u"), packed(entry))

    def note_stake(self, stake_s: float) -> Procedure[None]:
        """Store how many seconds later processes may lose on caching before they bypass the cache.

        This is for a function whose inputs take longer to check than the function takes to run.
        """
        return _note(_key(self.start, "stake"), b"%d" % (stake_s * 1e6))

    def pin(self) -> Procedure[None]:
        """Store a flag that keeps later processes caching this function, even if that is slow."""
        return _note(_key(self.start, "pinned"), b"1")

    def stake_and_pin(self) -> Procedure[tuple[float, bool]]:
        """Read what earlier processes have stored about whether caching this function pays off.

        Return the seconds that a process may lose on caching before it bypasses the cache, and
        whether bypassing is forbidden.
        """
        stake_us, pins = yield from self._counts("stake", "pinned")
        return stake_us / 1e6, pins > 0

    def read_imports(self, call: str) -> Procedure[Sequence[str]]:
        """Return the modules that `add_imports` has recorded; none if the read fails."""
        with suppress(TierclusterError):
            found = yield from _read_note(Imports, _key(self.start, f"i{call}"))
            return found.modules if found else ()
        return ()

    def invalidate(self, keys: Sequence[Key]) -> Procedure[None]:
        """Replace the metadata records of these results by markers that say "invalidated".

        This also erases the previews of the calls' arguments, which the records contain.
        """
        return self._mark([_record_key(self.start, key) for key in keys])

    def _mark(self, encoded_keys: Sequence[bytes]) -> Procedure[None]:
        with suppress(TierclusterError):
            if count := len(encoded_keys):
                yield StoreOp(Mode.SET, encoded_keys, [_MARK] * count, RAW_FLAGS * count, KEPT_S)

    def clear(self, on_keys: OnKeys = ignore_keys) -> Procedure[None]:
        """Delete the metadata records of all the function's results.

        Up to `MAX_MARKED` records are replaced by markers, if they can be listed within the
        client's timeout, so that a later miss can be explained as an invalidation.
        """
        found: list[bytes] = []
        with suppress(TierclusterError):
            scan = scans.all_keys(self._own, f"{self.start}r", MAX_MARKED)
            found = yield from with_deadline(self._api.end_of_call(), scan)
        yield from scans.delete_prefix(self._own, f"{self.start}r", on_keys)
        yield DeleteOp([_key(self.start, name) for name in ("u", "stake", "pinned", "owner")])
        yield from self._mark(found)

    def clear_results(self, on_keys: OnKeys = ignore_keys) -> Procedure[int]:
        """Delete the function's results and records, and return the number of results.

        Raises:
            Unavailable: The function may have custom keys, and an outage hides some entries.
        """
        count = yield from self._clear_custom_keys(on_keys)
        count += yield from scans.delete_prefix(self._api, self._prefix + "{", on_keys)
        if "@" in self._prefix:  # a script may also have results under former names
            yield from scans.delete_selected(self._own, self.permits)
        yield from self.clear(on_keys)
        return count

    def _clear_custom_keys(self, on_keys: OnKeys) -> Procedure[int]:
        """Delete the results with custom keys, and return their number.

        Without the function itself, only the records tell what kinds of keys it has had. One record
        of each kind is enough to reach all results, by their pattern or their tag.
        """
        api = self._api
        count = 0
        patterns = set[KeyPattern | None]()
        default_versions = set[bytes]()  # whose other records need not be read
        scan = scans.KeyScan(self._own, f"{self.start}r", None, None)
        while not scan.is_done:
            page = yield from scan.encoded_keys()
            unknown = [key for key in page if key[VERSION_IN_KEY] not in default_versions]
            records = yield from read_records(unknown)
            default_versions.update(record.version.encode() for record in records if record.version)
            patterns.update(record.pattern for record in records if not record.version)
            # Invalidating their tag would neither count these results nor free their space.
            tagged = [record.key for record in records if not (record.version or record.pattern)]
            if tagged:
                yield (delete := DeleteOp(api.space.encode_keys(tagged)))
                count += sum(delete.found)
                on_keys(len(tagged))
        if patterns or not default_versions:
            yield from api.store.check_listable()
        for pattern in patterns:
            if pattern is None:
                yield from api.tags.invalidate(own_tag_of(re.split("[@:]", self._prefix)[0]))
            elif pattern.is_valid:
                count += yield from scans.delete_selected(api, pattern.selector(api.space), on_keys)
        return count

    def record(self, key: Key) -> Procedure[Record | None]:
        own = _record_key(self.start, key)
        return (yield from read_entries([own], _record))[own]

    def group(self, key: Key, most: int) -> Procedure[tuple[list[Record], bool]]:
        """Read the metadata of a key's result, and of up to ``most`` with the same arguments.

        Those other results were computed with different code, globals or files.

        Returns:
            The records, and whether the key was invalidated. It was if it has a tombstone, or if
            another version has one and no record is left.
        """
        own = _record_key(self.start, key)
        others: list[bytes] = []
        if DEFAULT_KEY.fullmatch(encode_key(key)):
            start = _SPACE.text(own).partition("}")[0] + "}"
            others = yield from scans.all_keys(self._own, start, most)
        entries = yield from read_entries([own, *({*others} - {own})], _record_or_mark)
        found = [entry for entry in entries.values() if isinstance(entry, Record)]
        return found, entries[own] == _MARK or (_MARK in entries.values() and not found)

    def records(self, most: int | None = None) -> Procedure[list[Record]]:
        keys = yield from scans.all_keys(self._own, f"{self.start}r", most)
        return (yield from read_records(keys))

    def symbols(self, version: str) -> Procedure[Digests | None]:
        symbols = yield from _read_note(Symbols, _key(self.start, f"v{version:.16}"))
        return symbols.digests if symbols else None

    def results(self, *known: str, on_keys: OnKeys = ignore_keys) -> Procedure[list[CachedResult]]:
        """Return the stored results, newest first.

        Args:
            *known: Code versions that the caller knows to be current.
            on_keys: Called with the number of keys in each step, to show progress.
        """
        records: list[Record] = []
        found: list[Record] = []
        for keys in in_batches((yield from scans.all_keys(self._own, f"{self.start}r"))):
            batch = yield from read_records(keys)
            records += batch
            found += yield from stored(self._api, batch)
            on_keys(len(keys))
        current = current_versions(records, *known)
        return [
            CachedResult(
                decode_text(record.key),
                record.arguments,
                record.size_bytes,
                record.age_s,
                record.cost_s,
                record.version in current,
            )
            for record in sorted(found, key=lambda record: -record.stored_at)
        ]

    def hits(self) -> Procedure[tuple[int, float]]:
        """Return the number of hits, and the seconds that they have saved."""
        hits, saved_us = yield from self._counts("hits", "saved")
        return hits, saved_us / 1e6

    def _counts(self, *names: str) -> Procedure[list[int]]:
        keys = [_key(self.start, name) for name in names]
        return list(map((yield from read_entries(keys, parse_count)).__getitem__, keys))


# --- all functions ------------------------------------------------------------------------------


def delete_namespace(api: Api, on_keys: OnKeys = ignore_keys) -> Procedure[int]:
    """Delete a namespace's keys and then its catalog entries. Return the number of keys."""
    count = yield from scans.delete_prefix(api, "", on_keys)
    yield from scans.delete_prefix(api_for(api, CATALOG), scope_prefix(api.space.name), on_keys)
    return count


def add_hits(start: str, hits: Mapping[Key, int], more: int, spent_s: float) -> Procedure[None]:
    """Add to a function's counters of hits and of time saved.

    A hit whose cost is unknown is taken to have saved the average of the others.

    Args:
        start: The function's `Catalog.start`.
        hits: The number of hits by key.
        more: The number of further hits, whose keys were not kept.
        spent_s: The time that the cache has taken, which is subtracted from the time saved.
    """
    keys = [_record_key(start, key) for key in hits]
    entries = yield from read_entries(keys, _record)
    records = zip(hits.values(), map(entries.get, keys), strict=True)
    known = [(count, record.cost_s) for count, record in records if record]
    total = sum(hits.values()) + more
    priced = sum(count for count, _ in known)
    saved_s = sum(count * cost_s for count, cost_s in known) * total / max(priced, 1) - spent_s
    for name, delta in ("hits", total), ("saved", round(saved_s * 1e6)):
        yield IncrOp(Incr(_key(start, name), min(delta, 2**62), 0, None))


def note_uses(versions: Iterable[tuple[str, str]], *, persist: bool) -> Procedure[None]:
    """Record that code versions are in use now, so that `prune` keeps their results.

    Args:
        versions: Pairs of a function's `Catalog.start` and a version.
        persist: Whether to store the times as persistent entries.
    """
    if keys := [_SPACE.encode_key(f"{start}t{version}") for start, version in versions if version]:
        flags = bytes((RAW | COST | (PERSISTENT if persist else 0),))
        now = b"%d" % (time.time() * 1e6)
        yield StoreOp(Mode.SET, keys, [now] * len(keys), flags * len(keys), USE_KEPT_S)


# --- archives -----------------------------------------------------------------------------------


def note_names(encoded_keys: Iterable[bytes]) -> list[str]:
    """Return the names of the metadata entries that an export includes besides result records.

    These hold the hashes of code versions, the imports of calls and the times of last use. A name
    is the entry's key without its namespace.
    """
    names = (_SPACE.text(key).partition(":")[2] for key in encoded_keys if b"{" not in key)
    return [*filter(NOTE_NAME.fullmatch, names)]


def packed_records(api: Api, encoded_keys: Sequence[bytes]) -> Procedure[dict[bytes, bytes]]:
    """Return the valid records under these keys as they are stored, by their results' keys."""

    def parse(encoded_key: bytes, data: bytes | None) -> tuple[Record, bytes] | None:
        record = _record(encoded_key, data)
        return (record, data) if record and data else None

    found = [*filter(None, (yield from read_entries(encoded_keys, parse)).values())]
    invalid = yield from invalidated(api, (record.tokens for record, _ in found))
    prefix = api.space.prefix
    return {prefix + record.key: data for record, data in found if record.tokens not in invalid}


def note_key(namespace: bytes, name: str) -> bytes:
    return _SPACE.encode_key(scope_prefix(namespace) + name)


def attachment_of(record: Record, left_s: float | None) -> Attachment:
    """Serialize the metadata of a result from an archive, to be stored along with the result.

    The result expires in ``left_s`` seconds, and the metadata somewhat later.
    """
    key = _record_key(_start_of(record), record.key)
    return Attachment(key, packed(record), _extended(left_s, record.kept_s))


# --- entries ------------------------------------------------------------------------------------


def api_for(api: Api, namespace: bytes) -> Api:
    """Return an `Api` for another namespace that does not queue failed invalidations.

    Invalidations of catalog entries must not take the room of real ones in that queue.
    """
    return Api(api.options, Space(namespace), Swallowed(), api.holds)


def _hashed(name: str | bytes) -> str:
    return digest_of(name).hex()[:16]


@lru_cache
def _start(namespace: bytes, prefix: str) -> str:
    return f"{scope_prefix(namespace)}{_hashed(prefix)}:"


def _start_of(entry: Record | Uncached) -> str:
    return _start(entry.namespace, f"{entry.function}:")


def _record_key(start: str, key: Key) -> bytes:
    """Return the key of a result's metadata record, in the same slot as the result.

    So the same node stores both. For a default key, this reuses the hash tag in braces.
    """
    encoded = encode_key(key)
    if found := DEFAULT_KEY.fullmatch(encoded):
        return b"%b%br%b" % (_SPACE.prefix, start.encode(), found[1])
    slot = slot_of(namespaced_key(bytes.fromhex(start.partition(":")[0]), encoded))
    text = decode_text(encoded)
    return _SPACE.encode_key(f"{start}r{{{tag_in_slot(_hashed(text), slot)}}}")


def _key(start: str, name: str) -> bytes:
    """Return the key of one of a function's entries; the module's docstring lists their names."""
    return _SPACE.encode_key(start + name)


def _note(
    key: bytes, data: bytes, flags: bytes = RAW_FLAGS, ttl_s: float | None = KEPT_S
) -> Procedure[None]:
    return _tried(StoreOp(Mode.SET, (key,), (data,), flags, ttl_s))


def _tried(write: StoreOp) -> Procedure[None]:
    """Write a catalog entry, waiting at most MAX_WRITE_S and ignoring failures."""
    write.until = monotonic() + MAX_WRITE_S
    with suppress(TierclusterError):
        yield write


def _read_note(kind: type[T], key: bytes) -> Procedure[T | None]:
    return (yield from read_entries([key], lambda _, data: unpacked(kind, data)))[key]


def _extended(ttl_s: float | None, by_s: float) -> float | None:
    return None if ttl_s is None else min(ttl_s + by_s, MAX_TTL_S)


def packed(entry: Record | Symbols | Imports | Uncached) -> bytes:
    return codec.dumps(codec.to_plain(entry))


def _record(encoded_key: bytes, data: bytes | None) -> Record | None:
    """Parse a record; None if it is invalid or does not belong under this key.

    Nodes check rights by the key. A record that names another namespace than its key does could
    make `prune` delete the results there.
    """
    record = unpacked(Record, data)
    if record is None or record.namespace.startswith(b"\0"):  # an internal one has no functions
        return None
    return record if _record_key(_start_of(record), record.key) == encoded_key else None


def _record_or_mark(encoded_key: bytes, data: bytes | None) -> Record | bytes | None:
    return data if data == _MARK else _record(encoded_key, data)


def parse_uncached(encoded_key: bytes, data: bytes | None) -> Uncached | None:
    """Parse an `Uncached`; None if it is invalid or names another function than its key."""
    note = unpacked(Uncached, data)
    if note is None or note.namespace.startswith(b"\0"):
        return None
    return note if _key(_start_of(note), "u") == encoded_key else None


def parse_count(encoded_key: bytes, data: bytes | None) -> int:
    return int(data) if data and len(data) < 20 and data.removeprefix(b"-").isdigit() else 0


def _token(encoded_key: bytes, data: bytes | None) -> bytes | None:
    return data if data and len(data) == TOKEN_BYTES else None


class ShortGetOp(GetOp):
    """A read of several keys that skips the values that do not fit into a single reply."""

    is_short = True


def read_entries(
    encoded_keys: Sequence[bytes], parse: Callable[[bytes, bytes | None], T]
) -> Procedure[dict[bytes, T]]:
    """Read entries in batches, and return ``parse(key, data)`` for each key.

    Each reply has a timeout of its own, and is dropped once it is parsed. Otherwise a batch of the
    largest values would take gigabytes, and fail.
    """
    found = dict[bytes, T]()
    left = deque(encoded_keys)
    while left:
        yield (read := ShortGetOp([left.popleft() for _ in range(min(BATCH, len(left)))]))
        for key, data in zip(read.keys, read.datas, strict=True):
            if key in read.left_out:
                left.append(key)
            else:
                found[key] = parse(key, data)
    return found


def read_records(encoded_keys: Sequence[bytes]) -> Procedure[list[Record]]:
    """Return the valid records under these keys."""
    return [*filter(None, (yield from read_entries(encoded_keys, _record)).values())]


def in_batches(items: Sequence[T]) -> Iterator[Sequence[T]]:
    return (items[start : start + BATCH] for start in range(0, len(items), BATCH))


def stored(api: Api, records: Sequence[Record]) -> Procedure[list[Record]]:
    """Return the records whose results still exist and have valid tags. No value is read."""
    if not records:
        return []
    keys = [api.space.encode_key(record.key) for record in records]
    _, are_there = yield from peek_results(api, keys)
    there = [*compress(records, are_there)]
    invalid = yield from invalidated(api, (record.tokens for record in there))
    return [record for record in there if record.tokens not in invalid]


def invalidated(api: Api, heads: Iterable[bytes]) -> Procedure[set[bytes]]:
    """Return those heads of entries that are damaged, or have a tag that was invalidated.

    A head is the metadata at the start of a stored value, which includes the value's tags.
    """
    by_tokens = defaultdict[Tokens, list[bytes]](list)
    invalid = set()
    for head in set(heads) - {b""}:
        try:
            by_tokens[unseal(head).metadata.tokens].append(head)
        except SerializationError:
            invalid.add(head)
    tags = [*{tag for tokens in by_tokens for tag, _ in tokens}]
    keys = dict(zip(tags, api.tags.encode_keys(tags), strict=True))
    current = yield from read_entries([*keys.values()], _token)
    for tokens, their_heads in by_tokens.items():
        if any(current[keys[tag]] != token for tag, token in tokens):
            invalid.update(their_heads)
    return invalid


def peek_results(api: Api, encoded_keys: Sequence[bytes]) -> Procedure[tuple[PeekOp, list[bool]]]:
    """Check which keys hold a complete result, without reading the values.

    A claim is the placeholder under a key whose result is still being computed. Parts are the files
    of a large value.

    Returns:
        The finished operation, and a flag for each key. The flag is False for a missing entry, a
        claim, and a large value that has lost parts.
    """
    yield (peek := PeekOp(encoded_keys, with_heads=True))
    entries = [*zip(peek.keys, peek.versions, peek.heads, peek.flags, strict=True)]
    manifests = {
        key: found
        for key, _, head, flags in entries
        if head and (found := manifest_in(head, flags))
    }
    broken = (yield from api.store.incomplete(peek, manifests, Use.NONE)) if manifests else ()
    return peek, [
        version > 0 and key not in broken and not (head and is_claim(head, flags))
        for key, version, head, flags in entries
    ]
