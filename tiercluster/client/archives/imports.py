"""`import_archive`, which adds the values in an archive to a cache without replacing any.

The whole file is verified first. Then, for each batch of values, the import:

1. skips the keys that already have a value,
2. refuses untrusted pickles, and signs the trusted ones for this cache,
3. looks up this cache's tokens for the values' tags, and
4. stores the values, together with the records that describe the results of cached functions.

Each step takes one request for all the small values of a batch. At the end, the import checks which
values a full cache has already evicted again. docs/design/local-store.md#archives explains why tags
get new tokens, and when a pickle gets a new signature.
"""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from functools import cached_property, partial
from math import inf
from typing import Final, NamedTuple

from tiercluster.client.client import Client, RunProcedure
from tiercluster.client.setup import api_of, runner_of
from tiercluster.common.credentials import credentials_in
from tiercluster.errors import (
    AccessDenied,
    CannotWrite,
    ErrorCause,
    SerializationError,
    Unavailable,
    ValueTooLarge,
    cause_of,
)
from tiercluster.memoize.calls import variants
from tiercluster.memoize.calls.claims import MAX_ATTACHED_BYTES
from tiercluster.memoize.catalog import entry_keys, kept, revisions
from tiercluster.memoize.catalog.entries import api_for
from tiercluster.memoize.catalog.exported import attachment_of
from tiercluster.memoize.catalog.records import Record, parse_entry
from tiercluster.memoize.catalog.revisions import KeptLinks, KeptList
from tiercluster.memoize.catalog.stored import peek_results
from tiercluster.memoize.inputs import traces
from tiercluster.memoize.inputs.traces import SIGNATURE_BYTES
from tiercluster.memoize.keys.trust import signed_trace
from tiercluster.operations.compression import Damaged, read_header
from tiercluster.operations.decompressor import DecompressedSlices, decompress
from tiercluster.operations.interface import NotKept, PartGone
from tiercluster.operations.operations import UNSTORED, Attachment, Mode, OnceStoreOp
from tiercluster.operations.parts import PIECE_BYTES, read_manifest
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import NO_ROOM
from tiercluster.procedures.local_secret import existing_keys
from tiercluster.values import signed, signed_values
from tiercluster.values.encodings import COMPRESSED, ENVELOPE, MANIFEST, RAW, SIGNED, Encoding
from tiercluster.values.envelopes import Large, Metadata, as_entry, in_envelope, is_manifest
from tiercluster.values.keys import Space, decode_text, encode_namespace
from tiercluster.values.limits import MAX_VALUE_BYTES, MAX_VARIANTS
from tiercluster.values.pieces import Deferred
from tiercluster.values.result_keys import parse_default_key, variant_keys
from tiercluster.values.sections import Buffer, Sliceable

from . import container
from .container import Archive, Batch, Entry, LargeValue, Progress, Retention, ignore_progress
from .exports import require_blocking_client

MAX_REASONS: Final = 10

# A custom serializer may use pickle too, so its values are treated as unsafe.
_UNSIGNED_PICKLES = frozenset((Encoding.PICKLE, Encoding.PICKLE_SECTIONS, Encoding.CUSTOM))
_HOW_TO_TRUST = (
    "if you trust the archive's author to run code on your machine, pass --trust-pickles "
    "(trust_pickles=True)"
)
UNSIGNED: Final = (
    "values that were stored with pickle or a custom serializer can run code when read: "
    f"{_HOW_TO_TRUST}"
)
OTHER_SECRET: Final = (
    f"results are pickles that were signed with another secret: set {signed.VARIABLE} to that "
    f"secret, or, {_HOW_TO_TRUST}"
)
NO_SECRET: Final = (
    f"results are signed pickles, and this client has no secret: {signed.HOW_TO_GET_SECRET}"
)
NO_VARIANT: Final = (
    f"some calls already have the maximum of {MAX_VARIANTS} results for other inputs, and an "
    "import never replaces a result: invalidate those calls or clear their function, and import "
    "again"
)
DAMAGED: Final = (
    "values cannot be decompressed, because they were already damaged in the cache that they came "
    "from: compute them again"
)
UNDONE: Final = (
    "the change {} was undone in this cache, so it was left out, and so were the results that may "
    "be built on it"
)
EVICTED: Final = (
    "values were evicted right after the import: the cache or the namespace's quota is too small"
)


@dataclass(frozen=True, slots=True)
class Imported:
    """What `import_archive` has done. Each value in the archive is counted exactly once.

    Attributes:
        imported: The number of values that were added, and were still in the cache at the end.
        present: The number that were skipped because their keys already had a value.
        expired: The number whose TTL has run out since the export, or that rest on a kept change
            which was undone.
        untrusted: The number of pickles that were left out because they are not trusted, and of
            compressed values that are damaged.
        no_room: The number that a full cache or a quota has refused, or has evicted again. This
            includes results whose calls already have the maximum number of results for other
            inputs.
        denied: The number in namespaces to which the client's credentials may not write.
        reasons: Messages that explain what was left out, and say what to do.
        namespaces: The namespaces into which values were imported.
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
    """Add the values in an archive from `export_archive` to a cache, without replacing any.

    The whole file is verified before anything is written. An import can bring back values that were
    deleted or invalidated since the export. If an import is interrupted, it is safe to repeat it.

    Examples:
        >>> cache.set("city", "Oslo")
        True
        >>> exported = tiercluster.export_archive(cache, "results.zip")
        >>> with tiercluster.local("other") as other_cache:
        ...     imported = tiercluster.import_archive(other_cache, "results.zip")
        ...     other_cache.get("city")
        'Oslo'

    Args:
        cache: The client to write with. Its secret signs the imported pickles.
        path: The archive's path or fsspec URL.
        into: The namespace to import into, for an archive that has only one namespace. By default,
            each value goes to the namespace that it came from, regardless of the client's.
        trust_pickles: Also import pickles that were not signed with one of your secrets. Anyone who
            could write to the archive, or to the cache that it came from, can then run code in the
            processes that read those values.
        progress: Called with the name of a stage, and the fraction of it that is done. It may be
            called from another thread.

    Raises:
        ArchiveError: The file cannot be read, is damaged, or is not an archive.
        ValueError: ``into`` is invalid, or is given for an archive that has several namespaces.
    """
    require_blocking_client(cache)
    progress = progress or ignore_progress

    with container.open_archive(path, progress) as archive:
        importer = Importer(
            cache, archive, into=into, trust_pickles=trust_pickles, progress=progress
        )
        return importer.run()


class Outcome(StrEnum):
    """The outcome of importing one value. Each corresponds to a count in `Imported`."""

    IMPORTED = auto()
    PRESENT = auto()
    EXPIRED = auto()
    UNTRUSTED = auto()
    NO_ROOM = auto()
    DENIED = auto()


@dataclass(slots=True)
class _ImportItem:
    """An archive entry on its way into the cache. The steps of the import fill in its fields.

    Attributes:
        encoded_key: The key under which the value will be stored.
        outcome: What has happened to the value, or None while that is undecided.
        invalid_version: The version of an invalidated entry that still occupies the key, and that
            the import must replace. As in the protocol, 0 means that there is none.
        replaces_large_value: Whether that invalidated entry refers to a large value.
        new_signature: For a signed pickle, the bytes that replace the start of the value.
        metadata: The tags, computing time and inputs to store with the value.
        flags: The flags to store, which are set just before the write.
        record: The catalog record of a function's result, which is stored by the same write.
    """

    entry: Entry
    encoded_key: bytes
    outcome: Outcome | None = None
    invalid_version: int = 0
    replaces_large_value: bool = False
    new_signature: bytes | None = None
    metadata: Metadata = Metadata()  # noqa: RUF009 - it is immutable
    flags: int = 0
    record: Attachment | None = None


class _OriginalValue(NamedTuple):
    """An archived value as it was before any compression. Its bytes may be read on demand."""

    data: Sliceable
    encoding: int


class _SmallValue(NamedTuple):
    """An item that can share a write with others, and the bytes to store for it."""

    item: _ImportItem
    data: bytes


class _BulkWrite(NamedTuple):
    """Small values that are stored by one request."""

    mode: Mode
    values: list[_SmallValue]


class _ImportedKey(NamedTuple):
    """What we remember about an imported value, to check at the end whether it is still there."""

    encoded_key: bytes
    retention: Retention


class Importer:
    """One import of an open archive. `import_archive` describes the arguments."""

    def __init__(
        self,
        cache: Client,
        archive: Archive,
        *,
        into: str | None,
        trust_pickles: bool,
        progress: Progress,
    ) -> None:
        if into is not None and len(archive.namespaces) > 1:
            raise ValueError(
                f"the archive has {len(archive.namespaces)} namespaces, which cannot be imported "
                "into a single namespace: export one at a time"
            )

        self._api = api_of(cache)
        self._run: RunProcedure = runner_of(cache)
        self._archive = archive
        self._target_namespace = None if into is None else encode_namespace(into)
        self._trust_pickles = trust_pickles
        self._progress = progress

        self._finished_bytes = 0
        self._counts = Counter[Outcome]()
        self._reasons: list[str] = []
        self._tags_of_undone = defaultdict[bytes, set[bytes]](set)  # by namespace
        self._imported_by_namespace = defaultdict[bytes, list[_ImportedKey]](list)

    def run(self) -> Imported:
        """Import every batch of the archive, and return a summary of what happened."""
        for batch, size_bytes in self._archive.batches():
            self._import_batch(batch)
            self._finished_bytes += size_bytes
            self._report_progress()

        # A full cache makes room for a value by evicting another, possibly from this same import.
        for namespace, imported_keys in self._imported_by_namespace.items():
            self._recount_vanished_values(api_for(self._api, namespace), imported_keys)

        self._progress("importing", 1.0)

        namespaces = [
            decode_text(namespace)
            for namespace, imported_keys in self._imported_by_namespace.items()
            if imported_keys
        ]
        return Imported(
            imported=self._counts[Outcome.IMPORTED],
            present=self._counts[Outcome.PRESENT],
            expired=self._counts[Outcome.EXPIRED],
            untrusted=self._counts[Outcome.UNTRUSTED],
            no_room=self._counts[Outcome.NO_ROOM],
            denied=self._counts[Outcome.DENIED],
            reasons=tuple(self._reasons),
            namespaces=tuple(namespaces),
        )

    def _import_batch(self, batch: Batch) -> None:
        """Import one batch of the archive, and count the outcome of each of its values."""
        namespace = batch.namespace if self._target_namespace is None else self._target_namespace
        api = api_for(self._api, namespace)

        items = [_ImportItem(entry, api.space.encode_key(entry.key)) for entry in batch.entries]
        for item in items:
            if item.entry.retention.is_expired:
                item.outcome = Outcome.EXPIRED

        # Each step sets the ``outcome`` of the items that it rules out, and the next step receives
        # only those that are still undecided.
        try:
            source_namespace = Space(batch.namespace)
            self._assign_result_keys(api, _undecided(items), source_namespace)
            self._run(_skip_existing_keys(api, _undecided(items)))
            for item in _undecided(items):
                self._refuse_or_sign_pickle(item, source_namespace)

            self._run(self._store_notes(api, batch))  # An archive has these before the values.
            for item in _undecided(items):
                if not self._tags_of_undone[namespace].isdisjoint(item.entry.tags):
                    item.outcome = Outcome.EXPIRED

            self._run(self._attach_metadata(api, _undecided(items)))
            self._run(self._store_values(api, _undecided(items)))
        except AccessDenied as error:
            for item in _undecided(items):
                self._refuse(item, Outcome.DENIED, str(error))

        imported_keys = self._imported_by_namespace[api.space.name]
        for item in items:
            if item.outcome is not None:
                self._counts[item.outcome] += 1
            if item.outcome is Outcome.IMPORTED:
                imported_keys.append(_ImportedKey(item.encoded_key, item.entry.retention))

    def _refuse(self, item: _ImportItem, outcome: Outcome, reason: str) -> None:
        item.outcome = outcome
        if len(self._reasons) < MAX_REASONS:
            self._add_reason(reason)

    def _add_reason(self, reason: str) -> None:
        if reason not in self._reasons:
            self._reasons.append(reason)

    def _report_progress(self, bytes_of_current_value: int = 0) -> None:
        finished_bytes = self._finished_bytes + bytes_of_current_value
        self._progress("importing", finished_bytes / self._archive.size_bytes)

    def _open_value(self, entry: Entry) -> _OriginalValue:
        """Return an entry's value. This, and reading from the value, may raise `Damaged`."""
        stored = self._archive.value_of(entry)
        if entry.encoding != COMPRESSED:
            return _OriginalValue(stored, entry.encoding)

        data = DecompressedSlices(stored)
        return _OriginalValue(data, data.header.flags)

    # --- results of cached functions --------------------------------------------------------------

    def _assign_result_keys(
        self, api: Api, items: Sequence[_ImportItem], source_namespace: Space
    ) -> None:
        """Choose the key under which to import each result of a cached function.

        A call such as ``load("a.csv")`` has a few alternative keys, so that the cache can keep one
        result for each version of the file. An imported result takes the first free one.
        """
        results = [item for item in items if parse_default_key(item.entry.key)]
        inputs_by_taken_key = self._run(_read_inputs_of_stored_results(api, results))

        for result in results:
            # The files and variables that the function read to compute the archived result.
            trace = traces.unpack_trace(result.entry.trace) or traces.Trace()
            inputs = _inputs_of(trace)
            candidate_keys = variant_keys(result.encoded_key)

            is_cached = any(inputs_by_taken_key.get(key) == inputs for key in candidate_keys)
            if is_cached:
                result.outcome = Outcome.PRESENT
                continue

            free_keys = [key for key in candidate_keys if key not in inputs_by_taken_key]
            if not free_keys:
                self._refuse(result, Outcome.NO_ROOM, NO_VARIANT)
                continue
            result.encoded_key = free_keys[0]

            # An untrusted pickle will not be stored, so it must not use up a key.
            self._refuse_or_sign_pickle(result, source_namespace)
            was_refused = result.outcome is not None
            if not was_refused:
                inputs_by_taken_key[result.encoded_key] = inputs

    # --- pickles ----------------------------------------------------------------------------------

    def _refuse_or_sign_pickle(self, item: _ImportItem, source_namespace: Space) -> None:
        """Decide whether a pickle may be imported, since loading it could run arbitrary code.

        An unsigned pickle is refused unless the user trusts all pickles. A signed result needs a
        new signature from this client. A value that a framework's adapter has signed with one of
        our secrets is left alone, like any value that is not a pickle.
        """
        try:
            data, encoding = self._open_value(item.entry)
            is_trusted = (
                self._trust_pickles
                or encoding not in _UNSIGNED_PICKLES
                or signed_values.is_signed(
                    data, encoding, self._trusted_keys, source_namespace.encode_key(item.entry.key)
                )
            )
        except Damaged:
            self._refuse(item, Outcome.UNTRUSTED, DAMAGED)
            return

        if not is_trusted:
            self._refuse(item, Outcome.UNTRUSTED, UNSIGNED)
            return

        needs_new_signature = encoding == SIGNED and item.new_signature is None
        if not needs_new_signature:
            return

        secret = self._api.options.secret
        if secret is None:
            self._refuse(item, Outcome.UNTRUSTED, NO_SECRET)
        else:
            self._sign_again(item, secret, source_namespace)

    def _sign_again(
        self, item: _ImportItem, secret: signed.Secret, source_namespace: Space
    ) -> None:
        """Sign a pickle for its new cache key, or refuse it if its old signature is not trusted.

        A signature covers the pickle, its cache key, and the list of inputs that the function has
        read (its trace). It is therefore not valid in another namespace, or with another secret.
        """
        try:
            client_keys = secret.keys()
        except SerializationError as error:
            self._refuse(item, Outcome.UNTRUSTED, f"{error}; set {signed.VARIABLE}")
            return

        entry = item.entry
        if self._trust_pickles:
            expected_origin = None  # the old signature is not checked
        else:
            old_binding = signed.Binding(source_namespace.encode_key(entry.key), entry.trace)
            expected_origin = signed.Origin(self._trusted_keys, old_binding)

        # The trace ends with a signature of its own, which must be replaced too.
        signing_key = client_keys[0]
        unsigned_trace = entry.trace[:-SIGNATURE_BYTES]
        new_trace = signed_trace(signing_key, entry.key, unsigned_trace)
        new_binding = signed.Binding(item.encoded_key, new_trace)

        try:
            value = self._open_value(entry).data
            item.new_signature = signed.replace_signature(
                value, expected_origin, signing_key, new_binding
            )
            item.entry = replace(entry, trace=new_trace)
        except Damaged:
            self._refuse(item, Outcome.UNTRUSTED, DAMAGED)
        except SerializationError:
            self._refuse(item, Outcome.UNTRUSTED, OTHER_SECRET)

    @cached_property
    def _trusted_keys(self) -> list[bytes]:
        """The user's signing keys, whose signatures we trust.

        They are the client's own, the secret of the user's local caches and, when importing into a
        local cache, the secret in the cluster credentials from the environment.
        """
        local_directory = self._api.store.directory
        secrets = [self._api.options.secret]
        if local_directory:
            with suppress(ValueError):  # a damaged token has no secret
                secrets.append(signed.find_secret(None, {}, credentials_in(os.environ)))

        keys = set(existing_keys(local_directory))
        for secret in filter(None, secrets):
            with suppress(SerializationError):  # its file is unusable
                keys.update(secret.keys())
        return list(keys)

    # --- writes -----------------------------------------------------------------------------------

    def _base_metadata(self, retention: Retention) -> Metadata:
        """Return metadata that preserves an archived value's computing time and persistence."""
        return Metadata(
            cost_s=retention.cost_s, is_optional=True, persist=self._should_persist(retention)
        )

    def _should_persist(self, retention: Retention) -> bool:
        """Return whether a value was persistent before, or the client makes all values so."""
        return retention.is_persistent or bool(self._api.options.persist)

    def _store_notes(self, api: Api, batch: Batch) -> Procedure[None]:
        """Store a batch's bookkeeping entries about cached functions, unless they already exist."""
        notes = [note for note in batch.notes if not note.retention.is_expired]
        if not notes:
            return

        # If both the archive and this cache have kept changes of a function, all of them apply,
        # except those that were undone here.
        plain_notes = {}
        for note in notes:
            key = entry_keys.note_key(api.space.name, note.name)
            links_key = entry_keys.sibling_entry(key, entry_keys.KEPT_LINKS)
            kept_key = entry_keys.sibling_entry(key, entry_keys.KEPT_CHANGES)
            if key == links_key:
                yield from kept.add_links(kept_key, key, revisions.parse(KeptLinks, note.value))
            elif key == kept_key:
                changes = revisions.parse(KeptList, note.value).changes
                undone = yield from kept.add_unless_undone(key, links_key, changes)
                for link in undone:
                    self._tags_of_undone[api.space.name].update(
                        kept.tags_of_dependents(link.function)
                    )
                    self._add_reason(UNDONE.format(link.function + link.change_id))
            else:
                plain_notes[key] = note
        if not plain_notes:
            return

        notes = list(plain_notes.values())
        values = [note.value for note in notes]
        flags = [api.add_storage_flags(RAW, self._base_metadata(note.retention)) for note in notes]
        write = OnceStoreOp(Mode.ADD, list(plain_notes), values, bytes(flags), None)
        write.ttls = [note.retention.remaining_ttl_s for note in notes]
        yield write

    def _attach_metadata(self, api: Api, items: Sequence[_ImportItem]) -> Procedure[None]:
        """Give each item the metadata to store with it, including a token for each of its tags.

        A token is a small cache entry that stands for a tag, and a value is valid as long as its
        tags' tokens exist. We use this cache's tokens, because restoring the exported ones could
        revive other values that were invalidated.
        """
        # Look up the tokens, and create those that are missing.
        tag_ids = tuple({tag for item in items for tag in item.entry.tags})
        must_survive_crash = any(self._should_persist(item.entry.retention) for item in items)
        lookup = yield from api.tags.add_tokens_by_id(
            tag_ids, given=Metadata(), persist=must_survive_crash
        )

        tokens_by_tag: dict[bytes, tuple[bytes, bytes]] = {}
        if lookup is not None:  # otherwise the cache is too full
            # ``persist`` only applies to new tokens. Those that already existed may still need it.
            if must_survive_crash and not lookup.has_persistent_tokens:
                yield from api.tags.persist(lookup.tokens)
            tokens_by_tag = dict(zip(tag_ids, lookup.tokens, strict=True))

        for item in items:
            entry = item.entry
            if any(tag not in tokens_by_tag for tag in entry.tags):
                self._refuse(item, Outcome.NO_ROOM, NO_ROOM)
                continue

            item.metadata = self._base_metadata(entry.retention)._replace(
                tokens=tuple(tokens_by_tag[tag] for tag in entry.tags),
                keeps_cost=entry.keeps_cost,
                trace=entry.trace,
            )

    def _store_values(self, api: Api, items: Sequence[_ImportItem]) -> Procedure[None]:
        """Store the items' values: large ones one at a time, and small ones in bulk."""
        small_values: list[_SmallValue] = []
        small_bytes = 0
        for item in items:
            try:
                data, flags = self._load_value(api, item)
            except Damaged:
                self._refuse(item, Outcome.UNTRUSTED, DAMAGED)
                continue
            data, flags = yield from api.compress(data, flags, item.metadata)
            data, item.flags = api.build_entry(data, flags, item.metadata, is_bulk=True)
            item.record = _make_catalog_record(api, item)

            if isinstance(data, Large) or item.replaces_large_value:
                yield from self._store_single(api, item, data)
                continue

            # A batch is small in the archive, but its values may be many times as large now.
            small_values.append(_SmallValue(item, data))
            small_bytes += len(data)
            if small_bytes >= container.MAX_READ_BYTES:
                yield from self._store_small_values(api, small_values)
                small_values = []
                small_bytes = 0

        yield from self._store_small_values(api, small_values)

    def _store_small_values(self, api: Api, small_values: list[_SmallValue]) -> Procedure[None]:
        for write in _group_into_writes(small_values):
            yield from self._store_in_bulk(write)

        # A bulk write replaces an invalidated entry by compare-and-set. If someone else changed
        # that entry first, the item has no outcome yet, so try it again on its own.
        for item, data in small_values:
            if item.outcome is None:
                yield from self._store_single(api, item, data)

    def _load_value(self, api: Api, item: _ImportItem) -> tuple[bytes | Large, int]:
        """Return an item's value from the archive, with its new signature if any, and its flags."""
        value, encoding = self._open_value(item.entry)
        if len(value) <= MAX_VALUE_BYTES:
            data = _apply_signature(bytes(value[:]), item.new_signature)
            return as_entry((data,), encoding, api.values.max_entry_bytes)

        # A large value is read from the file during the upload.
        stored = self._archive.value_of(item.entry)
        member_bytes = len(stored) if isinstance(stored, LargeValue) else 0

        def report_progress(fraction: float) -> None:
            self._report_progress(int(fraction * member_bytes))

        chunks = _LazyChunks(value, item.new_signature, report_progress)
        return Large(chunks.pieces(), encoding), ENVELOPE

    def _store_single(self, api: Api, item: _ImportItem, data: bytes | Large) -> Procedure[None]:
        """Store one value unless its key already has a valid one, and set the item's outcome."""
        if item.entry.retention.is_expired:  # it has expired while earlier values were uploaded
            item.outcome = Outcome.EXPIRED
            return

        try:
            ttl_s = api.ttl_of(item.entry.retention.remaining_ttl_s)
            if isinstance(data, Large):
                new_version = yield from api.store_large_if(
                    Mode.ADD, item.encoded_key, data, item.flags, ttl_s, attachment=item.record
                )
            else:
                new_version = yield from api.add_entry(
                    item.encoded_key, ttl_s, item.flags, data, item.record
                )
            item.outcome = Outcome.IMPORTED if new_version else Outcome.PRESENT
        except CannotWrite:  # a piece of the value has raised `Damaged` during the upload
            self._refuse(item, Outcome.UNTRUSTED, DAMAGED)
        except (Unavailable, ValueTooLarge) as error:
            is_lack_of_room = (
                isinstance(error, NotKept | ValueTooLarge) or cause_of(error) is ErrorCause.NO_ROOM
            )
            if not is_lack_of_room:  # the cache is unreachable
                raise
            self._refuse(item, Outcome.NO_ROOM, str(error))

        # Update the progress for a large value only. Small ones are counted with their batch.
        value = self._archive.value_of(item.entry)
        if isinstance(value, LargeValue):
            self._finished_bytes += len(value)

    def _store_in_bulk(self, bulk: _BulkWrite) -> Procedure[None]:
        """Store small values with one request, without overwriting anything stored meanwhile.

        If a compare-and-set fails, the item's outcome stays undecided, so that it is tried again.
        """
        items = [value.item for value in bulk.values]
        keys = [item.encoded_key for item in items]
        datas = [value.data for value in bulk.values]
        flags = bytes(item.flags for item in items)

        write = OnceStoreOp(bulk.mode, keys, datas, flags, None)
        write.ttls = [item.entry.retention.remaining_ttl_s for item in items]
        write.each_expected = [item.invalid_version for item in items]
        write.attachments = [item.record for item in items if item.record]
        yield write

        for item, new_version in zip(items, write.versions, strict=True):
            if new_version == UNSTORED:  # the cache is full
                self._refuse(item, Outcome.NO_ROOM, NO_ROOM)
            elif new_version:  # 0 means that the condition of the write was not met
                item.outcome = Outcome.IMPORTED
            elif bulk.mode is Mode.ADD:  # someone else has stored a value since we checked
                item.outcome = Outcome.PRESENT

    def _recount_vanished_values(self, api: Api, imported_keys: Sequence[_ImportedKey]) -> None:
        """Correct the counts for imported values that have already been evicted or have expired."""
        for start in range(0, len(imported_keys), container.MAX_ENTRIES):
            batch = imported_keys[start : start + container.MAX_ENTRIES]
            keys = [imported.encoded_key for imported in batch]
            _peek, existence_flags = self._run(peek_results(api, keys))

            for imported, still_exists in zip(batch, existence_flags, strict=True):
                if still_exists:
                    continue

                self._counts[Outcome.IMPORTED] -= 1
                if imported.retention.is_expired:
                    self._counts[Outcome.EXPIRED] += 1
                else:
                    self._counts[Outcome.NO_ROOM] += 1
                    self._add_reason(EVICTED)


def _undecided(items: Sequence[_ImportItem]) -> list[_ImportItem]:
    return [item for item in items if item.outcome is None]


def _inputs_of(trace: traces.Trace) -> object:
    return trace.inputs, trace.libraries


def _read_inputs_of_stored_results(
    api: Api, results: Sequence[_ImportItem]
) -> Procedure[dict[bytes, object]]:
    """Find the results that the cache already has for the same calls as ``results``.

    Returns:
        For the key of each stored result, the files and variables that it was computed from. A
        pickle that this client would not load maps to None, so that it matches no imported result.
    """
    keys = [result.encoded_key for result in results]
    stored_results = yield from variants.read_stored_variants(api, keys)

    inputs_by_key: dict[bytes, object] = {}
    for key, stored in stored_results.items():
        is_untrusted = yield from _has_untrusted_signature(api, key, stored)
        inputs_by_key[key] = None if is_untrusted else _inputs_of(stored.trace)
    return inputs_by_key


def _has_untrusted_signature(
    api: Api, encoded_key: bytes, stored: variants.StoredVariant
) -> Procedure[bool]:
    """Return whether a stored result is a signed pickle that fails this client's verification."""
    secret = api.options.secret
    if secret is None:
        return False  # without a secret, there is nothing to verify a signature against

    # The signature also covers the result's key, and the inputs that it was computed from.
    binding = signed.Binding(encoded_key, stored.entry.metadata.trace)
    try:
        signed_pickle = yield from _fetch_signed_pickle(api, encoded_key, stored)
        if signed_pickle is not None:
            signed.verify(signed_pickle, secret, binding)
    except SerializationError:  # the signature is wrong, or the value is corrupt
        return True
    except PartGone, MemoryError:  # we cannot download the pickle, so we cannot vouch for it
        return True
    return False


def _fetch_signed_pickle(
    api: Api, encoded_key: bytes, stored: variants.StoredVariant
) -> Procedure[Buffer | None]:
    """Return the bytes of a stored result if it is a signed pickle, and otherwise None."""
    entry = stored.entry
    if entry.flags == SIGNED:
        return entry.data
    if entry.flags == COMPRESSED and read_header(entry.data).flags == SIGNED:
        return (yield from decompress(entry.data)).data
    if entry.flags != MANIFEST:
        return None

    # For a large value, the entry holds only a manifest that lists its separately stored parts.
    manifest = read_manifest(entry.data)
    if manifest.flags != SIGNED:
        return None
    download = api.store.download(stored.read, encoded_key, manifest)
    return (yield from download.whole(is_writable=True))


def _skip_existing_keys(api: Api, items: Sequence[_ImportItem]) -> Procedure[None]:
    """Mark the items whose keys already have a valid value, so that they are not imported.

    A value with an invalidated tag or a missing part is not valid. Its version is recorded, so that
    the import can replace it with a compare-and-set.
    """
    if not items:
        return

    keys = [item.encoded_key for item in items]
    existing, has_all_parts = yield from peek_results(api, keys)

    # A value's tags are in its header. A value without a header cannot have been invalidated.
    headers_by_index = {
        index: header
        for index, header in enumerate(existing.heads)
        if header and has_all_parts[index]
    }
    indexes_with_valid_tags = yield from api.tags.filter_valid(headers_by_index, inf)

    for index, item in enumerate(items):
        is_invalidated = index in headers_by_index and index not in indexes_with_valid_tags
        if has_all_parts[index] and not is_invalidated:
            item.outcome = Outcome.PRESENT
        item.invalid_version = existing.versions[index]
        item.replaces_large_value = is_manifest(existing.heads[index], existing.flags[index])


def _make_catalog_record(api: Api, item: _ImportItem) -> Attachment | None:
    """Return the record that lists an imported result under its cached function, if it has one.

    The archived record is updated with the result's new namespace, key and tag tokens.
    """
    archived_record = parse_entry(Record, item.entry.record)
    if not archived_record:
        return None

    # A record stores its tokens in the form of an empty value that has the result's tags.
    metadata_without_trace = item.metadata._replace(trace=b"")
    record = replace(
        archived_record,
        namespace=api.space.name,
        key=item.encoded_key.removeprefix(api.space.prefix),
        tokens=in_envelope(b"", RAW, metadata_without_trace),
    )
    return attachment_of(record, item.entry.retention.remaining_ttl_s)


def _group_into_writes(values: Sequence[_SmallValue]) -> list[_BulkWrite]:
    """Group small values so that each group can be stored with one request.

    A request either adds absent keys or replaces invalidated entries. Values that have a catalog
    record attached are sent apart from the others, about `MAX_ATTACHED_BYTES` of records at a time.
    """
    writes: dict[tuple[Mode, int | None], _BulkWrite] = {}
    total_record_bytes = 0
    for value in values:
        mode = Mode.CAS if value.item.invalid_version else Mode.ADD

        record_group = None
        if value.item.record:
            # The group number goes up by one each time that the records fill a request.
            total_record_bytes += len(value.item.record.value)
            record_group = total_record_bytes // MAX_ATTACHED_BYTES

        write = writes.setdefault((mode, record_group), _BulkWrite(mode, values=[]))
        write.values.append(value)
    return list(writes.values())


def _apply_signature(data: bytes, new_signature: bytes | None) -> bytes:
    """Replace the signature at the start of a pickle. Without a new one, return ``data`` as is."""
    if new_signature is None:
        return data
    return new_signature + data[len(new_signature) :]


class _LazyChunks:
    """Reads a large archived value in chunks, and reports the fraction that has been read."""

    def __init__(
        self, value: Sliceable, new_signature: bytes | None, progress: Callable[[float], None]
    ) -> None:
        self._value = value
        self._new_signature = new_signature
        self._progress = progress
        self._offsets = range(0, len(value), PIECE_BYTES)
        self._read_offsets: set[int] = set()

    def pieces(self) -> list[Deferred]:
        """Return the value as pieces, each of which is read when it is needed."""
        return [
            Deferred(min(PIECE_BYTES, len(self._value) - offset), partial(self._read_chunk, offset))
            for offset in self._offsets
        ]

    def _read_chunk(self, offset: int) -> bytes:
        chunk = bytes(self._value[offset : offset + PIECE_BYTES])
        self._progress(len(self._read_offsets) / len(self._offsets))
        self._read_offsets.add(offset)
        if offset == 0:
            return _apply_signature(chunk, self._new_signature)
        return chunk
