"""`export_archive`: copies values out of a cache that is in use.

    the namespaces --> their functions and keys --> the values, in bulk --> each large one, in turn

It reads as any client does, so it is no snapshot: each value is one that its key had meanwhile.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from math import inf
from typing import NamedTuple

from tiercluster.calls import scans
from tiercluster.calls.api import READ_TRIES, Api
from tiercluster.client.client import Client, RunProcedure
from tiercluster.client.setup import api_of, runner_of
from tiercluster.errors import SerializationError, UnknownRef
from tiercluster.memoize.catalog import catalog, entry_keys
from tiercluster.memoize.catalog.listings import ListedFunction, Listing, matches_name
from tiercluster.memoize.catalog.records import MAX_ENTRY_BYTES
from tiercluster.memoize.inputs.traces import MAX_TRACE_BYTES
from tiercluster.operations.interface import Download, PartGone
from tiercluster.operations.operations import Use
from tiercluster.operations.parts import PART_PIECES, Manifest, bytes_of, read_manifest
from tiercluster.operations.steps import Procedure
from tiercluster.values.keys import Key, decode_text, encode_key, encode_namespace
from tiercluster.values.limits import MAX_COST_S, MAX_TTL_S, MAX_VALUE_BYTES
from tiercluster.values.serialization import (
    COST_SHIFT,
    COSTS_S,
    MANIFEST,
    SIGNED,
    Envelope,
)

from . import container
from .container import Entry, Note, Progress, Retention, Writer, ignore_progress


@dataclass(frozen=True, slots=True)
class Exported:
    """What `export_archive` has written.

    Attributes:
        values: The number of values, results of cached functions included.
        size_bytes: Their size.
        signed_pickles: How many of them are signed pickles, which only an importer with their
            secret accepts by default.
        gaps: What the archive may lack, and why. Usually there are none.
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
    """Write values to one file, with their TTLs, costs, tags and records, for `import_archive`.

    The cache may be in use. The file is replaced only once the archive is complete.

    Args:
        cache: The client to read with.
        path: The file to write, such as ``"results.zip"``, or an fsspec URL, such as
            ``"s3://bucket/results.zip"``.
        functions: Only the results of the cached functions with these names, which may be given
            with or without their module.
        namespaces: Only these namespaces. The default is the client's namespace if it has one, and
            otherwise all that it may read.
        keys: Only these keys, besides the results of ``functions``.
        progress: Called with the name of a stage, and the fraction of it that is done.

    Raises:
        ArchiveError: The file cannot be written, or exists and is no archive, or has values while
            there are none to export.
        UnknownRef: One of the functions or keys is not in the cache.
    """
    api, run = api_and_runner(cache)
    chosen = [encode_namespace(name) for name in _listed("namespaces", namespaces)]
    choice = _Choice(_listed("functions", functions), [*map(encode_key, _listed("keys", keys))])
    progress = progress or ignore_progress
    with container.created(path, progress) as writer:
        export = _Export(api, run, writer, progress)
        return export.all(chosen or ([api.space.name] if api.space.name else []), choice)


def api_and_runner(cache: object) -> tuple[Api, RunProcedure]:
    if not isinstance(cache, Client):
        raise TypeError(f"archives need a blocking Client, not {type(cache).__name__}")
    return api_of(cache), runner_of(cache)


def _listed(argument: str, given: Iterable[Key]) -> list[str]:
    if isinstance(given, str | bytes):
        raise TypeError(f"{argument} must be a list, not {given!r}")
    found = list(given)
    if not all(isinstance(item, str | bytes) for item in found):
        raise TypeError(f"{argument} must be a list of strings, not {found!r}")
    return [decode_text(item) if isinstance(item, bytes) else item for item in found]


# --- what to export -------------------------------------------------------------------------------


class _Choice(NamedTuple):
    """The functions and keys to export. If both are empty, everything is exported."""

    functions: Sequence[str]
    keys: Sequence[bytes]


class _Contents(NamedTuple):
    """What to export from one namespace.

    Attributes:
        keys: Maps each encoded key to its packed catalog record, which may be empty.
    """

    api: Api
    functions: list[str]
    keys: dict[bytes, bytes]
    notes: list[str]


def _contents(api: Api, choice: _Choice) -> Procedure[_Contents]:
    def is_chosen(function: ListedFunction) -> bool:
        return any(matches_name(function.name, name) for name in choice.functions)

    def collect(function: ListedFunction, keys: Sequence[bytes]) -> Procedure[None]:
        by_version = yield from function.identify(keys)
        notes[function] += entry_keys.note_names(keys)
        takes_all = is_chosen(function) or not any(choice)
        if not (takes_all or choice.keys):
            return
        for batch in catalog.in_batches([*chain(*by_version.values())]):
            for key, packed in (yield from catalog.read_serialized_records(api, batch)).items():
                if takes_all or key in found:
                    found[key] = packed
                    with_results.add(function)

    found = dict.fromkeys(api.space.encode_keys(choice.keys), b"")
    notes = defaultdict[ListedFunction, list[str]](list)
    with_results = set[ListedFunction]()
    functions = yield from Listing(api).functions(collect)
    prefixes = [f"{function.name}:{{" for function in functions if is_chosen(function)]
    if not any(choice):
        prefixes = [""]
        with_results.update(notes)
    # A result whose record was evicted still hits, and so is worth a scan.
    for prefix in prefixes:
        for key in (yield from scans.all_keys(api, prefix)):
            found.setdefault(key, b"")
    needed_notes = sorted(name for function in with_results for name in notes[function])
    return _Contents(api, [function.name for function in functions], found, needed_notes)


# --- reading it -----------------------------------------------------------------------------------


class _Read(catalog.ShortGetOp):
    """A read that also fetches each entry's TTL, cost and persistence."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        super().__init__(keys, meta=True)
        self._read_at = time.time()

    def retention(self, index: int, cost_s: float = 0.0) -> Retention:
        """Return the TTL, cost and persistence of an entry that was found.

        Args:
            index: The position of the entry's key in the read.
            cost_s: The exact cost from the entry's metadata. With 0, the flags give a rounded cost.
        """
        found = self.found(index)
        assert found is not None
        ttl_s = None if found.ttl is None else min(max(found.ttl, 0.0), MAX_TTL_S)
        cost_s = min(cost_s, MAX_COST_S) or COSTS_S[found.cost_bits >> COST_SHIFT]
        return Retention(self._read_at, ttl_s, cost_s, found.is_persistent)


def _read_some(left: deque[bytes]) -> Procedure[_Read]:
    """Take a batch of keys from the queue ``left``, and read their entries for an export.

    Keys whose values did not fit into the replies go back to the front of the queue.
    """
    yield (read := _Read([left.popleft() for _ in range(min(container.MAX_ENTRIES, len(left)))]))
    left.extendleft(read.left_out)
    return read


class _Export:
    def __init__(self, api: Api, run: RunProcedure, writer: Writer, progress: Progress) -> None:
        self._api = api
        self._run = run
        self._writer = writer
        self._progress = progress
        self._gaps: list[str] = []
        self._values = self._size_bytes = self._signed_pickles = self._outrun = 0
        self._keys_done = self._key_count = 0
        self._unfound: set[bytes] = set()

    def all(self, namespaces: Collection[bytes], choice: _Choice) -> Exported:
        self._progress("listing", 0.0)
        self._gaps += [
            f"{name} is down: the archive lacks the values that have no other copy"
            for name in self._run(self._api.store.failed_components())
        ]
        apis = [catalog.api_for(self._api, name) for name in sorted({*namespaces} or self._names())]
        contents = [self._run(_contents(api, choice)) for api in apis]
        _require_functions(
            choice.functions, [name for content in contents for name in content.functions]
        )
        self._unfound = set(choice.keys)
        self._key_count = sum(len(content.keys) for content in contents)
        for content in contents:
            self._copy_notes(content)
            self._copy_values(content)
        if self._unfound:
            raise UnknownRef(f"no key {decode_text(min(self._unfound))}: see `tiercluster scan`")
        if self._outrun:
            self._gaps.append(f"large values that changed whenever they were read: {self._outrun}")
        self._progress("exporting", 1.0)
        return Exported(self._values, self._size_bytes, self._signed_pickles, tuple(self._gaps))

    def _names(self) -> set[bytes]:
        found = self._run(self._api.store.namespaces())
        if unnamed := found.unnamed_entries:
            self._gaps.append(
                f"about {unnamed:,} values may be missing, because a node lists only its "
                "largest namespaces: name the others"
            )
        return found.names

    def _copy_notes(self, contents: _Contents) -> None:
        namespace = contents.api.space.name
        names = {entry_keys.note_key(namespace, name): name for name in contents.notes}
        left = deque(names)
        while left:
            read = self._run(_read_some(left))
            for at, data in enumerate(read.datas):
                if data is not None and len(data) <= MAX_ENTRY_BYTES:
                    note = Note(names[read.keys[at]], data, read.retention(at))
                    self._writer.add_note(namespace, note)

    def _copy_values(self, contents: _Contents) -> None:
        left = deque(contents.keys)
        while left:
            read = self._run(_read_some(left))
            valid = self._run(contents.api.valid_entries(read, inf))
            self._keys_done += len(read.keys) - len(read.left_out) - len(valid)
            for at, envelope in valid.items():
                self._copy_latest(contents, read, at, envelope)
                self._keys_done += 1
            self._note_progress(0.0)

    def _copy_latest(self, contents: _Contents, read: _Read, at: int, envelope: Envelope) -> None:
        """Copy one value, starting again if it is overwritten during its download."""
        for _ in range(READ_TRIES):
            with suppress(PartGone):
                return self._copy(contents, read, at, envelope)
            read = self._run(_read_some(deque([read.keys[at]])))
            latest = self._run(contents.api.valid_entries(read, inf)).get(0)
            if latest is None or latest == envelope:
                return None
            at = 0
            envelope = latest
        self._outrun += 1
        return None

    def _copy(self, contents: _Contents, read: _Read, at: int, envelope: Envelope) -> None:
        """Add the value at index ``at`` of a batch read to the archive.

        ``envelope`` is the parsed entry. A malformed value is skipped, because it would make the
        whole archive invalid.
        """
        space = contents.api.space
        encoded_key = read.keys[at]
        (metadata, data, encoding) = envelope
        value: bytes | int = bytes(data)
        size_bytes = len(data)
        if encoding == MANIFEST:
            with suppress(SerializationError):
                manifest = read_manifest(data)
                value = self._download(read, encoded_key, manifest)
                encoding = manifest.flags
                size_bytes = manifest.size_bytes
        if encoding not in container.VALUE_ENCODINGS or len(metadata.trace) > MAX_TRACE_BYTES:
            return
        key = encoded_key[len(space.prefix) :]
        retention = read.retention(at, metadata.cost_s)
        tags = tuple(tag for tag, _ in metadata.tokens)
        entry = Entry(
            key,
            encoding,
            value,
            retention,
            keeps_cost=bool(metadata.cost_s),
            tags=tags,
            trace=metadata.trace,
            record=contents.keys[encoded_key],
        )
        self._writer.add_entry(space.name, entry)
        self._unfound.discard(key)
        self._values += 1
        self._size_bytes += size_bytes
        if encoding == SIGNED:
            self._signed_pickles += 1

    def _download(self, read: _Read, encoded_key: bytes, manifest: Manifest) -> bytes | int:
        """Download a value that the cache stores as files, for the archive.

        Return its bytes if it is small enough to be inline. Otherwise write it as a member of the
        ZIP file, and return that member's number.
        """
        store = self._api.store
        download = store.download(read, encoded_key, manifest)
        if manifest.size_bytes <= MAX_VALUE_BYTES:
            return bytes(self._run(download.whole(is_writable=False)))
        if self._run(store.incomplete(read, {encoded_key: manifest}, Use.KEEP)):
            raise PartGone
        self._run(download.keep())
        return self._writer.add_large(self._pieces(download))

    def _pieces(self, download: Download) -> Iterator[memoryview]:
        """Yield the value in chunks. All share one buffer, so each overwrites the previous one."""
        size_bytes = download.manifest.size_bytes
        buffer = memoryview(bytearray(min(size_bytes, bytes_of(PART_PIECES))))
        for start in range(0, size_bytes, len(buffer)):
            self._run(download.keep())
            self._run(download.read(start, piece := buffer[: size_bytes - start]))
            yield piece
            self._note_progress((start + len(piece)) / size_bytes)

    def _note_progress(self, of_this_value: float) -> None:
        self._progress("exporting", (self._keys_done + of_this_value) / self._key_count)


def _require_functions(wanted: Iterable[str], known: Collection[str]) -> None:
    for name in wanted:
        if not any(matches_name(full, name) for full in known):
            raise UnknownRef(f"no function {name}: `tiercluster functions` lists the known ones")
