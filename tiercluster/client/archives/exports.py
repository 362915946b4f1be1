"""`export_archive`, which copies values from a running cache into an archive file.

An export lists the keys of each namespace, reads their values in batches, and downloads each large
value separately. It reads like any other client, so the archive is not a snapshot: each value is
one that its key had at some point during the export.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from math import inf
from typing import NamedTuple

from tiercluster.client.client import Client, RunProcedure
from tiercluster.client.setup import api_of, runner_of
from tiercluster.errors import SerializationError, UnknownRef
from tiercluster.memoize.catalog import entry_keys
from tiercluster.memoize.catalog.entries import ShortGetOp, api_for, in_batches
from tiercluster.memoize.catalog.exported import read_serialized_records
from tiercluster.memoize.catalog.listings import ListedFunction, Listing, matches_name
from tiercluster.memoize.catalog.records import MAX_ENTRY_BYTES
from tiercluster.memoize.inputs.traces import MAX_TRACE_BYTES
from tiercluster.operations.compression import read_header
from tiercluster.operations.interface import Download, PartGone
from tiercluster.operations.operations import Use
from tiercluster.operations.parts import PART_PIECES, Manifest, bytes_of, read_manifest
from tiercluster.operations.steps import Procedure
from tiercluster.procedures import scans
from tiercluster.procedures.api import READ_TRIES, Api
from tiercluster.values.encodings import COMPRESSED, COST_SHIFT, COSTS_S, MANIFEST, SIGNED
from tiercluster.values.envelopes import Envelope
from tiercluster.values.keys import Key, decode_text, encode_key, encode_namespace
from tiercluster.values.limits import MAX_COST_S, MAX_TTL_S, MAX_VALUE_BYTES

from . import container
from .container import Entry, Note, Progress, Retention, Writer, ignore_progress


@dataclass(frozen=True, slots=True)
class Exported:
    """What `export_archive` has written.

    Attributes:
        values: The number of values, including the results of cached functions.
        size_bytes: Their total size before compression.
        signed_pickles: How many of them are signed pickles. By default, an import accepts these
            only if it has the secret that signed them.
        gaps: Messages that say what may be missing from the archive, and why. Usually empty.
    """

    values: int
    size_bytes: int
    signed_pickles: int
    gaps: tuple[str, ...]


def export_archive(
    cache: Client,
    path: str | os.PathLike[str],
    *,
    functions: Iterable[str] = (),
    namespaces: Iterable[str] = (),
    keys: Iterable[Key] = (),
    progress: Progress | None = None,
) -> Exported:
    """Write cached values to an archive file, which `import_archive` can load into any cache.

    The archive includes each value's TTL, cost and tags, and the records that describe the results
    of cached functions. The cache may be in use during the export. An existing archive is replaced
    only once the new one is complete.

    Examples:
        >>> @cache.cached
        ... def square(number):
        ...     return number**2
        >>> square(3), square(4)
        (9, 16)
        >>> tiercluster.export_archive(cache, "results.zip", functions=["square"]).values
        2

    Args:
        cache: The client to read with.
        path: The file to write, such as ``"results.zip"``, or an fsspec URL, such as
            ``"s3://bucket/results.zip"``.
        functions: Export only the results of the cached functions with these names, which may be
            given with or without their module.
        namespaces: Export only these namespaces. The default is the client's namespace if it has
            one, and otherwise all namespaces that the client may read.
        keys: Export only these keys, in addition to the results of ``functions``.
        progress: Called with the name of a stage, and the fraction of it that is done.

    Raises:
        ArchiveError: The file cannot be written, or it exists and is not an archive, or it is an
            archive with values and there are no values to export.
        UnknownRef: One of the functions or keys is not in the cache.
    """
    require_blocking_client(cache)
    encoded_namespaces = [
        encode_namespace(name) for name in _as_string_list(namespaces, argument="namespaces")
    ]
    selection = _Selection(
        functions=_as_string_list(functions, argument="functions"),
        keys=[encode_key(key) for key in _as_string_list(keys, argument="keys")],
    )

    progress = progress or ignore_progress
    with container.create_archive(path, progress) as writer:
        return _Exporter(cache, writer, progress).run(encoded_namespaces, selection)


def require_blocking_client(cache: object) -> None:
    if not isinstance(cache, Client):
        raise TypeError(
            "exporting or importing an archive needs a blocking Client (tiercluster.Client), not "
            f"{type(cache).__name__}"
        )


def _as_string_list(items: Iterable[Key], *, argument: str) -> list[str]:
    """Convert an argument to a list of strings, or raise a TypeError that names the argument."""
    if isinstance(items, str | bytes):  # iterating over it would yield single characters
        raise TypeError(f"{argument} must be a list, not {items!r}")

    items = list(items)
    if not all(isinstance(item, str | bytes) for item in items):
        raise TypeError(f"{argument} must be a list of strings, not {items!r}")
    return [decode_text(item) if isinstance(item, bytes) else item for item in items]


# --- deciding what to export ----------------------------------------------------------------------


class _Selection(NamedTuple):
    """The functions and keys that the user has asked to export."""

    functions: Sequence[str]
    keys: Sequence[bytes]

    @property
    def is_everything(self) -> bool:
        return not self.functions and not self.keys

    def names_function(self, function: ListedFunction) -> bool:
        return any(matches_name(function.name, name) for name in self.functions)


class _NamespacePlan(NamedTuple):
    """What to export from one namespace.

    Attributes:
        api: The cache calls for that namespace.
        function_names: All the cached functions in the namespace, whether selected or not.
        records_by_key: The encoded keys to export. Each maps to the serialized record that
            describes it as a function's result, or to empty bytes if it has no record.
        note_names: The bookkeeping entries of the functions whose results are exported.
    """

    api: Api
    function_names: list[str]
    records_by_key: dict[bytes, bytes]
    note_names: list[str]


class _NamespacePlanner:
    """Finds the keys and the bookkeeping entries in one namespace that match a selection."""

    def __init__(self, api: Api, selection: _Selection) -> None:
        self._api = api
        self._selection = selection
        self._records_by_key = dict.fromkeys(api.space.encode_keys(selection.keys), b"")
        self._note_names_by_function = defaultdict[ListedFunction, list[str]](list)
        self._functions_with_results = set[ListedFunction]()

    def make_plan(self) -> Procedure[_NamespacePlan]:
        """List what to export from the namespace, without reading any values yet."""
        functions = yield from Listing(self._api).functions(self._collect_from_function)

        # The catalog misses results whose records were evicted, so scan the keys too. Such
        # results are exported with an empty record.
        selection = self._selection
        if selection.is_everything:
            prefixes = [""]
        else:
            selected = [function for function in functions if selection.names_function(function)]
            prefixes = [f"{function.name}:{{" for function in selected]
        for prefix in prefixes:
            keys = yield from scans.all_keys(self._api, prefix)
            for key in keys:
                self._records_by_key.setdefault(key, b"")

        # Take the bookkeeping entries of the functions whose results are being exported.
        needed_note_names = []
        for function, note_names in self._note_names_by_function.items():
            is_selected = selection.is_everything or selection.names_function(function)
            if is_selected or function in self._functions_with_results:
                needed_note_names += note_names

        return _NamespacePlan(
            api=self._api,
            function_names=[function.name for function in functions],
            records_by_key=self._records_by_key,
            note_names=sorted(needed_note_names),
        )

    def _collect_from_function(
        self, function: ListedFunction, catalog_keys: Sequence[bytes]
    ) -> Procedure[None]:
        """Go through a cached function's catalog entries, and keep those that the export needs.

        The catalog has records of the results, and notes about the function as a whole.
        """
        record_keys_by_version = yield from function.identify(catalog_keys)
        self._note_names_by_function[function] += entry_keys.note_names(catalog_keys)

        # If the user has selected individual keys, any function's records may describe them.
        selection = self._selection
        wants_all_results = selection.is_everything or selection.names_function(function)
        if not wants_all_results and not selection.keys:
            return

        record_keys = [key for keys in record_keys_by_version.values() for key in keys]
        for batch in in_batches(record_keys):
            records = yield from read_serialized_records(self._api, batch)
            for result_key, record in records.items():
                if wants_all_results or result_key in self._records_by_key:
                    self._records_by_key[result_key] = record
                    self._functions_with_results.add(function)


# --- copying values -------------------------------------------------------------------------------


class _ExportRead(ShortGetOp):
    """A read of several keys that also fetches each entry's TTL, cost and persistence."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        super().__init__(keys, meta=True)
        self._read_at = time.time()

    def retention(self, index: int, exact_cost_s: float = 0.0) -> Retention:
        """Return the TTL, computing time and persistence of an entry that this read has found.

        Args:
            index: The position of the entry's key in the read.
            exact_cost_s: The computing time from the entry's metadata, or 0 if it has none.
        """
        entry = self.found(index)
        assert entry is not None

        # Clamp the numbers to the ranges that an archive allows.
        ttl_s = entry.ttl
        if ttl_s is not None:
            ttl_s = min(max(ttl_s, 0.0), MAX_TTL_S)

        if exact_cost_s:
            cost_s = min(exact_cost_s, MAX_COST_S)
        else:  # every entry has a rounded computing time in its flags
            cost_s = COSTS_S[entry.cost_bits >> COST_SHIFT]

        return Retention(
            read_at=self._read_at, ttl_s=ttl_s, cost_s=cost_s, is_persistent=entry.is_persistent
        )


class _FetchedEntry(NamedTuple):
    """A cache entry, with the read that has fetched it and its position in that read."""

    envelope: Envelope
    read: _ExportRead
    position: int

    @property
    def encoded_key(self) -> bytes:
        return self.read.keys[self.position]


class _Payload(NamedTuple):
    """A value for the archive: its bytes, or the number of the ZIP member that holds them.

    A compressed value stays compressed. ``encoding`` and ``size_bytes`` describe its original.
    """

    value: bytes | int
    encoding: int
    size_bytes: int
    is_compressed: bool


def _read_next_batch(remaining_keys: deque[bytes]) -> Procedure[_ExportRead]:
    """Take a batch of keys from the front of a queue, and read their entries.

    Keys whose values did not fit into the replies go back to the front of the queue.
    """
    batch_size = min(container.MAX_ENTRIES, len(remaining_keys))
    read = _ExportRead([remaining_keys.popleft() for _ in range(batch_size)])
    yield read

    remaining_keys.extendleft(read.left_out)
    return read


class _Exporter:
    """One export from a cache into an archive that is open for writing."""

    def __init__(self, cache: Client, writer: Writer, progress: Progress) -> None:
        self._api = api_of(cache)
        self._run: RunProcedure = runner_of(cache)
        self._writer = writer
        self._progress = progress

        # For progress reports.
        self._total_keys = 0
        self._finished_keys = 0

        # For the final summary.
        self._value_count = 0
        self._size_bytes = 0
        self._signed_pickle_count = 0
        self._unstable_value_count = 0  # values that were overwritten during every download
        self._missing_keys: set[bytes] = set()  # selected keys that have not been found yet
        self._gaps: list[str] = []

    def run(self, namespaces: Collection[bytes], selection: _Selection) -> Exported:
        """Copy the selected values of these namespaces into the archive, and return a summary."""
        self._progress("listing", 0.0)
        for component in self._run(self._api.store.failed_components()):
            self._gaps.append(
                f"{component} is down: the archive lacks the values that are stored only there"
            )

        # Decide what to export from each namespace.
        if not namespaces:
            namespaces = self._default_namespaces()
        plans: list[_NamespacePlan] = []
        for namespace in sorted(set(namespaces)):
            planner = _NamespacePlanner(api_for(self._api, namespace), selection)
            plans.append(self._run(planner.make_plan()))

        # Each selected function must exist in at least one of the namespaces.
        known_names = [name for plan in plans for name in plan.function_names]
        for name in selection.functions:
            if not any(matches_name(known_name, name) for known_name in known_names):
                raise UnknownRef(
                    f"no function {name}: `tiercluster functions` lists the known ones"
                )

        self._missing_keys = set(selection.keys)
        self._total_keys = sum(len(plan.records_by_key) for plan in plans)
        for plan in plans:
            self._export_notes(plan)
            self._export_values(plan)

        if self._missing_keys:
            missing_key = decode_text(min(self._missing_keys))
            raise UnknownRef(f"no key {missing_key}: see `tiercluster scan`")
        if self._unstable_value_count:
            self._gaps.append(
                "large values that were left out because they kept changing during the export: "
                f"{self._unstable_value_count}"
            )

        self._progress("exporting", 1.0)
        return Exported(
            values=self._value_count,
            size_bytes=self._size_bytes,
            signed_pickles=self._signed_pickle_count,
            gaps=tuple(self._gaps),
        )

    def _default_namespaces(self) -> set[bytes]:
        """Return the client's namespace if it has one, and otherwise all that the cache lists."""
        if self._api.space.name:
            return {self._api.space.name}

        listing = self._run(self._api.store.namespaces())
        if listing.unnamed_entries:
            self._gaps.append(
                f"about {listing.unnamed_entries:,} values may be missing, because a node lists "
                "only its largest namespaces: export the other namespaces by name"
            )
        return listing.names

    def _export_notes(self, plan: _NamespacePlan) -> None:
        """Copy the bookkeeping entries of a namespace's cached functions into the archive."""
        namespace = plan.api.space.name
        names_by_key = {entry_keys.note_key(namespace, name): name for name in plan.note_names}

        remaining_keys = deque(names_by_key)
        while remaining_keys:
            read = self._run(_read_next_batch(remaining_keys))
            for index, data in enumerate(read.datas):
                # An oversized entry would make the whole archive invalid.
                if data is None or len(data) > MAX_ENTRY_BYTES:
                    continue
                name = names_by_key[read.keys[index]]
                self._writer.add_note(namespace, Note(name, data, read.retention(index)))

    def _export_values(self, plan: _NamespacePlan) -> None:
        """Copy the values of a namespace into the archive, reading them in batches."""
        remaining_keys = deque(plan.records_by_key)
        while remaining_keys:
            read = self._run(_read_next_batch(remaining_keys))
            entries = self._valid_entries(plan, read)

            # Keys that were deleted or invalidated since the listing need no further work.
            answered_key_count = len(read.keys) - len(read.left_out)
            self._finished_keys += answered_key_count - len(entries)

            for entry in entries:
                self._export_with_retries(plan, entry)
                self._finished_keys += 1
            self._report_progress()

    def _valid_entries(self, plan: _NamespacePlan, read: _ExportRead) -> list[_FetchedEntry]:
        """Return the entries that a read has found, except those with an invalidated tag."""
        envelopes = self._run(plan.api.valid_entries(read, inf))
        return [_FetchedEntry(envelope, read, index) for index, envelope in envelopes.items()]

    def _export_with_retries(self, plan: _NamespacePlan, entry: _FetchedEntry) -> None:
        """Export one entry. If it is overwritten while we download it, export the new value."""
        for _attempt in range(READ_TRIES):
            try:
                self._export_entry(plan, entry)
                return
            except PartGone:  # a piece of this large value has disappeared
                read = self._run(_read_next_batch(deque([entry.encoded_key])))
                entries = self._valid_entries(plan, read)
                latest = entries[0] if entries else None

            # If there is no newer value, this one was deleted or lost, and retrying cannot help.
            if latest is None or latest.envelope == entry.envelope:
                return
            entry = latest

        self._unstable_value_count += 1

    def _export_entry(self, plan: _NamespacePlan, fetched: _FetchedEntry) -> None:
        """Add one value to the archive along with its metadata, and update the totals."""
        metadata = fetched.envelope.metadata
        payload = self._load_payload(fetched)

        # Skip a malformed entry, because it would make the whole archive invalid.
        if payload is None or payload.encoding not in container.VALUE_ENCODINGS:
            return
        if len(metadata.trace) > MAX_TRACE_BYTES:
            return

        namespace = plan.api.space
        entry = Entry(
            key=fetched.encoded_key[len(namespace.prefix) :],
            encoding=COMPRESSED if payload.is_compressed else payload.encoding,
            value=payload.value,
            retention=fetched.read.retention(fetched.position, metadata.cost_s),
            keeps_cost=bool(metadata.cost_s),
            tags=tuple(tag_id for tag_id, _token in metadata.tokens),
            trace=metadata.trace,
            record=plan.records_by_key[fetched.encoded_key],
        )
        self._writer.add_entry(namespace.name, entry)

        self._missing_keys.discard(entry.key)
        self._value_count += 1
        self._size_bytes += payload.size_bytes
        if payload.encoding == SIGNED:
            self._signed_pickle_count += 1

    def _load_payload(self, fetched: _FetchedEntry) -> _Payload | None:
        """Return an entry's value, downloading it if it is large. Return None if it is corrupt."""
        envelope = fetched.envelope
        try:
            if envelope.flags == MANIFEST:
                # The entry holds only a manifest, which lists the value's separately stored parts.
                manifest = read_manifest(envelope.data)
                value = self._download(fetched, manifest)
                is_compressed = manifest.header is not None
                return _Payload(value, manifest.flags, manifest.value_bytes, is_compressed)

            data = bytes(envelope.data)
            if envelope.flags == COMPRESSED:
                header = read_header(data)
                return _Payload(data, header.flags, header.size_bytes, is_compressed=True)
        except SerializationError:
            return None
        return _Payload(data, envelope.flags, len(data), is_compressed=False)

    def _download(self, fetched: _FetchedEntry, manifest: Manifest) -> bytes | int:
        """Download a value that the cache stores in separate parts, without decompressing it.

        Returns:
            The value's bytes, if it is small enough to go into a batch. A larger value is streamed
            into a ZIP member of its own, and the number of that member is returned.

        Raises:
            PartGone: A part of the value no longer exists.
        """
        store = self._api.store
        as_stored = manifest._replace(original_bytes=None)
        download = store.download(fetched.read, fetched.encoded_key, as_stored)
        if manifest.header is None and manifest.size_bytes <= MAX_VALUE_BYTES:
            return bytes(self._run(download.whole(is_writable=False)))

        # Check for missing parts first, because a half-written member cannot be removed again.
        manifests = {fetched.encoded_key: manifest}
        incomplete_keys = self._run(store.incomplete(fetched.read, manifests, Use.KEEP))
        if incomplete_keys:
            raise PartGone

        self._run(download.keep())  # keeps the value readable even if it is overwritten now
        header = b"" if manifest.header is None else manifest.header.pack()
        chunks = chain[bytes | memoryview]([header], self._download_chunks(download))
        if len(header) + manifest.size_bytes <= MAX_VALUE_BYTES:
            return b"".join([bytes(chunk) for chunk in chunks])
        return self._writer.add_large_value(chunks)

    def _download_chunks(self, download: Download) -> Iterator[memoryview]:
        """Yield a large value in chunks. They share a buffer, so each overwrites the last one."""
        size_bytes = download.manifest.size_bytes
        chunk_bytes = min(size_bytes, bytes_of(PART_PIECES))
        buffer = memoryview(bytearray(chunk_bytes))

        for offset in range(0, size_bytes, chunk_bytes):
            chunk = buffer[: size_bytes - offset]  # the last chunk may be shorter
            self._run(download.keep())  # a keep-alive, in case the value has been overwritten
            self._run(download.read(offset, chunk))
            yield chunk

            self._report_progress(fraction_of_current_value=(offset + len(chunk)) / size_bytes)

    def _report_progress(self, fraction_of_current_value: float = 0.0) -> None:
        finished_keys = self._finished_keys + fraction_of_current_value
        self._progress("exporting", finished_keys / self._total_keys)
