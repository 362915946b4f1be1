"""`import_archive`: adds the values of an archive to a cache, and replaces none.

    check the whole file --> for each batch: which keys are absent? --> may their pickles come in?
                             --> this cache's tokens for their tags --> the values, with records
                         --> which of the values has a full cache evicted again?

Each step is one request for all small values of a batch. Why tags get new tokens, and when a pickle
gets a new signature: docs/design/local-store.md#archives.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from functools import cached_property
from math import inf
from typing import Any, Final, NamedTuple

from tiercluster.calls.api import NO_ROOM, Api
from tiercluster.calls.local_secret import existing_keys
from tiercluster.client.client import Client
from tiercluster.common.credentials import credentials_in, hmac_key_in
from tiercluster.errors import AccessDenied, SerializationError, Unavailable, ValueTooLarge
from tiercluster.memoize.calls import variants
from tiercluster.memoize.calls.claims import MAX_ATTACHED_BYTES
from tiercluster.memoize.catalog import catalog, entry_keys
from tiercluster.memoize.catalog.records import Record, parse_entry
from tiercluster.memoize.inputs import traces
from tiercluster.memoize.inputs.traces import SIGNATURE_BYTES
from tiercluster.memoize.keys.trust import signed_trace
from tiercluster.operations.interface import NotKept, PartGone
from tiercluster.operations.operations import UNSTORED, Attachment, Mode, OnceStoreOp
from tiercluster.operations.parts import PIECE_BYTES, read_manifest
from tiercluster.operations.steps import Procedure
from tiercluster.values import signed
from tiercluster.values.keys import Space, decode_text, encode_namespace
from tiercluster.values.limits import MAX_VARIANTS
from tiercluster.values.result_keys import parse_default_key, variant_keys
from tiercluster.values.serialization import (
    ENVELOPE,
    MANIFEST,
    RAW,
    SIGNED,
    Encoding,
    Large,
    Metadata,
    as_entry,
    in_envelope,
    is_manifest,
)

from . import container
from .container import Archive, Batch, Entry, LargeValue, Progress, Retention, ignore_progress
from .exports import api_and_runner

MAX_REASONS: Final = 10

# A serializer of the user's may be a pickler, too.
_UNSIGNED_PICKLES = frozenset((Encoding.PICKLE, Encoding.PICKLE_SECTIONS, Encoding.CUSTOM))
_OR_TRUST = "if you would run a program from its source, pass --trust-pickles (trust_pickles=True)"
UNSIGNED: Final = f"values of pickle or a custom serializer can run code when read: {_OR_TRUST}"
OTHER_SECRET: Final = (
    f"results are pickles that another secret has signed: set {signed.VARIABLE} to that, or, "
    f"{_OR_TRUST}"
)
NO_SECRET: Final = (
    f"results are signed pickles: set {signed.VARIABLE} to the secret of their readers"
)
NO_VARIANT: Final = (
    f"calls already have {MAX_VARIANTS} results for other inputs, and an import replaces "
    "none: invalidate those calls or clear their function, and import again"
)
EVICTED: Final = "values were evicted again: the cache is too small, or the quota of the namespace"


@dataclass(frozen=True, slots=True)
class Imported:
    """What `import_archive` has done. Each value of the archive is in exactly one count.

    Attributes:
        imported: The values that were added, and were still there at the end.
        present: Those whose keys already had a value, which was kept.
        expired: Those whose TTL has run out since the export.
        untrusted: Pickles that were left out.
        no_room: Those that a full cache or a quota has refused, or evicted again, and results
            whose calls have no free variant.
        denied: Those in namespaces that the client's credential may not write.
        reasons: Why values are in the last three counts, and what to do.
        namespaces: The namespaces that were imported into.
    """

    imported: int
    present: int
    expired: int
    untrusted: int
    no_room: int
    denied: int
    reasons: tuple[str, ...]
    namespaces: tuple[str, ...]

    @property
    def refused(self) -> int:
        """The sum of ``untrusted``, ``no_room`` and ``denied``."""
        return self.untrusted + self.no_room + self.denied


def import_archive(
    cache: Client,
    path: str | os.PathLike[str],
    *,
    into: str | None = None,
    trust_pickles: bool = False,
    progress: Progress | None = None,
) -> Imported:
    """Add the values in a file of `export_archive` to a cache, without replacing any.

    The whole file is checked before anything is written. An import can bring back what was deleted
    or invalidated since the export. One that was interrupted can be repeated.

    Args:
        cache: The client to write with. Its secret signs the imported pickles.
        path: The archive's path or fsspec URL.
        into: The namespace for the values of an archive that has only one. By default each value
            returns to the namespace that it came from, whatever the client's.
        trust_pickles: Also import the pickles that none of your secrets has signed. Whoever could
            write to the archive, or to the cache that it came from, can then run code in their
            readers.
        progress: Called with the name of a stage, and the fraction of it that is done; possibly
            from another thread.

    Raises:
        ArchiveError: The file cannot be read, is damaged, or is not an archive.
        ValueError: ``into`` is invalid, or the archive has several namespaces.
    """
    api_and_runner(cache)
    progress = progress or ignore_progress
    with container.opened(path, progress) as archive:
        return Import(cache, archive, into, trust_pickles, progress).all()


class Fate(StrEnum):
    """The outcome of importing one value. Each names a count in `Imported`."""

    IMPORTED = auto()
    PRESENT = auto()
    EXPIRED = auto()
    UNTRUSTED = auto()
    NO_ROOM = auto()
    DENIED = auto()


@dataclass(slots=True)
class _Arrival:
    """An entry that is being imported.

    Attributes:
        fate: The outcome, or None while it is undecided.
        dead_version: The version of an invalid entry that occupies the key; 0 if there is none.
        has_manifest: That invalid entry stands for a large value.
        head: A new signature, which replaces the first bytes of the value.
        flags: The flags to store, set just before the write.
        record: The catalog record of a function's result, which is stored by the same write.
    """

    entry: Entry
    encoded_key: bytes
    fate: Fate | None = None
    dead_version: int = 0
    has_manifest: bool = False
    head: bytes = b""
    metadata: Metadata = Metadata()  # noqa: RUF009 - it is immutable
    flags: int = 0
    record: Attachment | None = None


_Encoded = list[tuple[_Arrival, bytes]]


class _Added(NamedTuple):
    encoded_key: bytes
    retention: Retention


class Import:
    """One import of an open archive. `import_archive` describes the arguments."""

    def __init__(
        self, cache: Client, archive: Archive, into: str | None, trusts: bool, progress: Progress
    ) -> None:
        if into is not None and len(archive.namespaces) > 1:
            raise ValueError(
                f"the archive has {len(archive.namespaces)} namespaces, whose keys would be mixed "
                "in one: export one at a time"
            )
        self._api, self._run = api_and_runner(cache)
        self._archive = archive
        self._trusts = trusts
        self._progress = progress
        self._into = None if into is None else encode_namespace(into)
        self._counts = Counter[Fate]()
        self._reasons: dict[str, None] = {}
        self._added: dict[bytes, list[_Added]] = {}  # by namespace
        self._done_bytes = 0

    def all(self) -> Imported:
        for batch, size_bytes in self._archive.batches():
            self._import_batch(batch)
            self._done_bytes += size_bytes
            self._note_progress(0)
        for namespace, added in self._added.items():
            self._count_evicted(catalog.api_for(self._api, namespace), added)
        self._progress("importing", 1.0)
        return Imported(
            **{fate.value: self._counts[fate] for fate in Fate},
            reasons=tuple(self._reasons),
            namespaces=tuple(decode_text(name) for name, added in self._added.items() if added),
        )

    def _import_batch(self, batch: Batch) -> None:
        api = catalog.api_for(self._api, batch.namespace if self._into is None else self._into)
        arrivals = [_Arrival(entry, api.space.encode_key(entry.key)) for entry in batch.entries]
        for arrival in arrivals:
            arrival.fate = Fate.EXPIRED if arrival.entry.retention.is_expired else None
        try:
            self._choose_variants(api, _undecided(arrivals), Space(batch.namespace))
            self._run(_find_present(api, _undecided(arrivals)))
            for arrival in _undecided(arrivals):
                self._admit(arrival, Space(batch.namespace))
            self._run(self._add_notes(api, batch))
            self._run(self._add_tokens(api, _undecided(arrivals)))
            self._run(self._add_values(api, _undecided(arrivals)))
        except AccessDenied as error:
            for arrival in _undecided(arrivals):
                self._refuse(arrival, Fate.DENIED, str(error))
        self._counts.update(arrival.fate for arrival in arrivals if arrival.fate)
        self._added.setdefault(api.space.name, []).extend(
            _Added(arrival.encoded_key, arrival.entry.retention)
            for arrival in _with_fate(arrivals, Fate.IMPORTED)
        )

    def _choose_variants(self, api: Api, arrivals: Sequence[_Arrival], source: Space) -> None:
        """Choose the key under which to import each result of a cached function.

        One call has several alternative keys (variants), for results that were computed from
        different inputs, such as files. The result gets the first free key. It is skipped as
        already present if a stored variant has the same inputs, and refused if no key is free.
        """
        results = [new for new in arrivals if parse_default_key(new.entry.key)]
        stored = self._run(
            variants.read_stored_variants(api, [result.encoded_key for result in results])
        )
        taken = {
            key: None if self._run(_is_foreign(api, key, old)) else old.trace.inputs
            for key, old in stored.items()
        }
        for result in results:
            inputs = (traces.unpack_trace(result.entry.trace) or traces.Trace()).inputs
            keys = variant_keys(result.encoded_key)
            free = [key for key in keys if key not in taken]
            if inputs in map(taken.get, keys):
                result.fate = Fate.PRESENT
                continue
            if not free:
                self._refuse(result, Fate.NO_ROOM, NO_VARIANT)
                continue
            result.encoded_key = free[0]
            self._admit(result, source)  # now, so that a refused result leaves no gap
            if result.fate is None:
                taken[result.encoded_key] = inputs

    def _refuse(self, arrival: _Arrival, fate: Fate, reason: str) -> None:
        arrival.fate = fate
        if len(self._reasons) < MAX_REASONS:
            self._reasons[reason] = None

    def _note_progress(self, more_bytes: int) -> None:
        self._progress("importing", (self._done_bytes + more_bytes) / self._archive.size_bytes)

    # --- pickles ----------------------------------------------------------------------------------

    def _admit(self, arrival: _Arrival, source: Space) -> None:
        """Refuse an untrusted pickle, and sign a trusted pickle again for this cache."""
        entry = arrival.entry
        secret = self._api.options.secret
        if entry.encoding in _UNSIGNED_PICKLES and not self._trusts:
            self._refuse(arrival, Fate.UNTRUSTED, UNSIGNED)
        elif entry.encoding == SIGNED and secret is None:
            self._refuse(arrival, Fate.UNTRUSTED, NO_SECRET)
        elif entry.encoding == SIGNED and secret is not None and not arrival.head:
            self._sign(arrival, secret, source)

    @cached_property
    def _users_keys(self) -> tuple[bytes, ...]:
        """The user's other signing keys, whose signatures are trusted too.

        They are the secret of the user's local caches and, when importing into a local cache, the
        secret in the environment's cluster credentials.
        """
        local = self._api.store.directory
        from_credentials = b""
        with suppress(ValueError):  # a damaged line has no secret
            from_credentials = hmac_key_in(credentials_in(os.environ)) if local else b""
        return (*existing_keys(local), *filter(None, [from_credentials]))

    def _sign(self, arrival: _Arrival, secret: signed.Secret, source: Space) -> None:
        try:
            keys = secret.keys()
        except SerializationError as error:
            return self._refuse(arrival, Fate.UNTRUSTED, f"{error}; set {signed.VARIABLE}")
        entry = arrival.entry
        old = signed.Binding(source.encode_key(entry.key), entry.trace)
        origin = None if self._trusts else ({*keys, *self._users_keys}, old)
        # The pickle's signature vouches for its trace, so the new readers may follow that, too.
        trace = signed_trace(keys[0], entry.key, entry.trace[:-SIGNATURE_BYTES])
        new = signed.Binding(arrival.encoded_key, trace)
        try:
            arrival.head = signed.replace_signature(
                self._archive.value_of(entry), origin, keys[0], new
            )
            arrival.entry = replace(entry, trace=trace)
        except SerializationError:
            self._refuse(arrival, Fate.UNTRUSTED, OTHER_SECRET)
        return None

    # --- writes -----------------------------------------------------------------------------------

    def _metadata(self, retention: Retention) -> Metadata:
        """Return metadata that preserves an archived value's computing time and durability.

        If the importing client has ``persist=True``, every value is made to survive a crash.
        """
        persist = retention.is_persistent or bool(self._api.options.persist)
        return Metadata(cost_s=retention.cost_s, is_optional=True, persist=persist)

    def _add_notes(self, api: Api, batch: Batch) -> Procedure[None]:
        if notes := [note for note in batch.notes if not note.retention.is_expired]:
            keys = [entry_keys.note_key(api.space.name, note.name) for note in notes]
            flags = bytes(
                api.add_storage_flags(RAW, self._metadata(note.retention)) for note in notes
            )
            add = OnceStoreOp(Mode.ADD, keys, [note.value for note in notes], flags, None)
            add.ttls = [note.retention.left_s for note in notes]
            yield add

    def _add_tokens(self, api: Api, arrivals: Sequence[_Arrival]) -> Procedure[None]:
        """Set each imported entry's metadata, with this cache's validity tokens for its tags.

        The source's tokens are never restored: that would also revive the entries of this cache
        that were invalidated by a token's removal.
        """
        ids = tuple({tag for arrival in arrivals for tag in arrival.entry.tags})
        persist = any(self._metadata(arrival.entry.retention).persist for arrival in arrivals)
        shared = yield from api.tags.add_tokens_by_id(ids, Metadata(), persist)
        if shared is not None and persist and not shared.has_persistent_tokens:
            yield from api.tags.persist(shared.tokens)
        tokens = dict(zip(ids, shared.tokens, strict=True)) if shared else {}
        for arrival in arrivals:
            entry = arrival.entry
            if entry.tags and shared is None:
                self._refuse(arrival, Fate.NO_ROOM, NO_ROOM)
            arrival.metadata = self._metadata(entry.retention)._replace(
                tokens=tuple(tokens[tag] for tag in entry.tags if tag in tokens),
                keeps_cost=entry.keeps_cost,
                trace=entry.trace,
            )

    def _add_values(self, api: Api, arrivals: Sequence[_Arrival]) -> Procedure[None]:
        small: _Encoded = []
        for arrival in arrivals:
            encoded = self._encoded(api, arrival)
            data, arrival.flags = api.build_entry(*encoded, arrival.metadata, is_bulk=True)
            arrival.record = _record_of(api, arrival)
            if isinstance(data, Large) or arrival.has_manifest:
                yield from self._add_alone(api, arrival, data)
            else:
                small.append((arrival, data))
        for mode, together in _in_writes(small):
            yield from self._add_together(mode, together)
        for arrival, data in small:
            if arrival.fate is None:  # the invalid entry that it was to replace has changed or gone
                yield from self._add_alone(api, arrival, data)

    def _encoded(self, api: Api, arrival: _Arrival) -> tuple[bytes | Large, int]:
        value = self._archive.value_of(arrival.entry)
        head = arrival.head
        encoding = arrival.entry.encoding
        if isinstance(value, bytes):
            return as_entry((head + value[len(head) :],), encoding, api.values.max_entry_bytes)
        pieces = _Pieces(value, head, self._note_progress)
        return Large(pieces, encoding), ENVELOPE

    def _add_alone(self, api: Api, arrival: _Arrival, data: bytes | Large) -> Procedure[None]:
        retention = arrival.entry.retention
        if retention.is_expired:  # it expired while earlier values were uploaded
            arrival.fate = Fate.EXPIRED
            return
        key = arrival.encoded_key
        ttl_s = api.ttl_of(retention.left_s)
        if isinstance(data, Large):
            add = api.store_large_if(
                Mode.ADD, key, data, arrival.flags, ttl_s, attachment=arrival.record
            )
        else:
            add = api.add_entry(key, ttl_s, arrival.flags, data, arrival.record)
        try:
            version = yield from add
            arrival.fate = Fate.IMPORTED if version else Fate.PRESENT
        except (Unavailable, ValueTooLarge) as error:
            if not (isinstance(error, NotKept | ValueTooLarge) or str(error) == NO_ROOM):
                raise
            self._refuse(arrival, Fate.NO_ROOM, str(error))
        if isinstance(value := self._archive.value_of(arrival.entry), LargeValue):
            self._done_bytes += len(value)

    def _add_together(self, mode: Mode, small: _Encoded) -> Procedure[None]:
        """Import small values in one write, which overwrites nothing that was stored meanwhile."""
        arrivals = [arrival for arrival, _ in small]
        keys = [arrival.encoded_key for arrival in arrivals]
        flags = bytes(arrival.flags for arrival in arrivals)
        write = OnceStoreOp(mode, keys, [data for _, data in small], flags, None)
        write.ttls = [arrival.entry.retention.left_s for arrival in arrivals]
        write.each_expected = [arrival.dead_version for arrival in arrivals]
        write.attachments = [arrival.record for arrival in arrivals if arrival.record]
        yield write
        for arrival, version in zip(arrivals, write.versions, strict=True):
            if version == UNSTORED:
                self._refuse(arrival, Fate.NO_ROOM, NO_ROOM)
            elif version or mode is Mode.ADD:
                arrival.fate = Fate.IMPORTED if version else Fate.PRESENT

    def _count_evicted(self, api: Api, added: Sequence[_Added]) -> None:
        """Correct the counts for imported values that have already been evicted or have expired.

        A full cache makes room for a value by evicting another, possibly from the same import.
        """
        for start in range(0, len(added), container.MAX_ENTRIES):
            batch = added[start : start + container.MAX_ENTRIES]
            _, are_there = self._run(
                catalog.peek_results(api, [entry.encoded_key for entry in batch])
            )
            for entry, is_there in zip(batch, are_there, strict=True):
                if not is_there:
                    self._counts[Fate.IMPORTED] -= 1
                    self._counts[Fate.EXPIRED if entry.retention.is_expired else Fate.NO_ROOM] += 1
                if not (is_there or entry.retention.is_expired):
                    self._reasons[EVICTED] = None


def _is_foreign(api: Api, encoded_key: bytes, stored: variants.StoredVariant) -> Procedure[bool]:
    """Return whether a result is a pickle that this client's secret has not signed.

    A large pickle is downloaded for this, because its signature covers all of it.
    """
    metadata, data, flags = stored.entry
    if (secret := api.options.secret) is None:
        return False
    binding = signed.Binding(encoded_key, metadata.trace)
    try:
        if flags == SIGNED:
            signed.verify(data, secret, binding)
        elif flags == MANIFEST and (manifest := read_manifest(data)).flags == SIGNED:
            download = api.store.download(stored.read, encoded_key, manifest)
            signed.verify((yield from download.whole(is_writable=True)), secret, binding)
    except (SerializationError, PartGone, MemoryError):
        return True
    return False


def _with_fate(arrivals: Sequence[_Arrival], fate: Fate | None) -> list[_Arrival]:
    return [arrival for arrival in arrivals if arrival.fate is fate]


def _undecided(arrivals: Sequence[_Arrival]) -> list[_Arrival]:
    return _with_fate(arrivals, None)


def _find_present(api: Api, arrivals: Sequence[_Arrival]) -> Procedure[None]:
    """Mark the archived entries whose keys already have a valid value, so they are skipped.

    A value with an invalidated tag or a missing file does not count. Its version is recorded, so
    that the import can replace it by a compare-and-set.
    """
    if not arrivals:
        return
    peek, are_there = yield from catalog.peek_results(
        api, [arrival.encoded_key for arrival in arrivals]
    )
    heads = {at: head for at, head in enumerate(peek.heads) if head and are_there[at]}
    valid = yield from api.tags.filter_valid(heads, inf)
    for at, arrival in enumerate(arrivals):
        if are_there[at] and (at in valid or at not in heads):
            arrival.fate = Fate.PRESENT
        arrival.dead_version = peek.versions[at]
        arrival.has_manifest = is_manifest(peek.heads[at], peek.flags[at])


def _record_of(api: Api, arrival: _Arrival) -> Attachment | None:
    entry = arrival.entry
    if not (record := parse_entry(Record, entry.record)):
        return None
    tokens = in_envelope(b"", RAW, arrival.metadata._replace(trace=b""))
    key = arrival.encoded_key.removeprefix(api.space.prefix)
    moved = replace(record, namespace=api.space.name, key=key, tokens=tokens)
    return catalog.attachment_of(moved, entry.retention.left_s)


def _in_writes(small: _Encoded) -> list[tuple[Mode, _Encoded]]:
    """Group small imported values into batches that can each be sent as one write.

    A batch either adds absent keys or replaces invalidated entries. Either none of its values has a
    bookkeeping record attached, or all do, with about MAX_ATTACHED_BYTES in total at most.
    """
    writes: dict[tuple[Mode, int | None], _Encoded] = {}
    attached_bytes = 0
    for arrival, data in small:
        portion = None
        if arrival.record:
            attached_bytes += len(arrival.record.value)
            portion = attached_bytes // MAX_ATTACHED_BYTES
        mode = Mode.CAS if arrival.dead_version else Mode.ADD
        writes.setdefault((mode, portion), []).append((arrival, data))
    return [(mode, together) for (mode, _), together in writes.items()]


class _Pieces(Sequence[bytes]):
    """A large archived value as a sequence of buffers, each read from the file on demand.

    An upload iterates over the buffers to add up their sizes, and indexes those that it sends.
    """

    def __init__(self, value: LargeValue, head: bytes, progress: Callable[[int], None]) -> None:
        self._value = value
        self._head = head
        self._progress = progress
        self._starts = range(0, len(value), PIECE_BYTES)
        self._sent: set[int] = set()

    def __len__(self) -> int:
        return len(self._starts)

    def __iter__(self) -> Iterator[bytes]:
        return map(self._read, self._starts)

    def __getitem__(self, index: Any) -> Any:
        piece = self._read(self._starts[index])
        self._progress(len(self._sent) * PIECE_BYTES)
        self._sent.add(index)
        return piece

    def _read(self, start: int) -> bytes:
        piece = self._value[start : start + PIECE_BYTES]
        return piece if start else self._head + piece[len(self._head) :]
