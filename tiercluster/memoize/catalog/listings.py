"""Lists the cached functions from the keys of the catalog, and reads few of its records.

    scan the catalog --> read one record of each version --> peek at the results
                         (it names the function)             (are they there, and how large?)

The key of a record gives the key of its result, once the function's name is known. Further records
are read only for what neither tells: a custom key, a size that the store does not know, and which
of several versions is the newest. See docs/design/calls.md#the-catalog.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import compress
from typing import Final

from tiercluster.calls import scans
from tiercluster.calls.api import Api
from tiercluster.calls.scans import OnKeys, ignore_keys
from tiercluster.common.clock import monotonic
from tiercluster.errors import DeadlineExceeded
from tiercluster.operations.parts import value_size
from tiercluster.operations.steps import Procedure
from tiercluster.values.keys import CATALOG, Space, decode_text, encode_text, scope_prefix

from . import catalog
from .catalog import (
    ENDING_BYTES,
    VERSION_IN_KEY,
    Catalog,
    Uncached,
    api_for,
    in_batches,
    read_entries,
    read_records,
)
from .records import Record, claimed_time
from .reports import FunctionStats, without_hash
from .versions import current_versions

MAX_CHECKED: Final = 50  # functions in a limited listing; each takes a few round trips
# Keys that are collected and then sorted by function, since a cluster's scan mixes functions.
MAX_HELD_KEYS: Final = 20_000

_START = re.compile(re.escape(Space(CATALOG).prefix) + rb"[0-9a-f]*:[0-9a-f]{16}:")


class Function:
    """What a listing has found out about one function so far.

    Attributes:
        name: The function's full name; empty until a valid entry has been read.
        api: The `Api` for the function's namespace, once the name is known.
    """

    def __init__(self, api: Api, start: bytes) -> None:
        self.name = ""
        self.api = api
        self._start = start
        self._uncached: Uncached | None = None
        self._newest: dict[str, Record] = {}  # of the records that were read, by version
        self._seen_versions: set[bytes] = set()  # versions in catalog keys, valid or not
        self._default_versions: set[bytes] = set()  # versions known to have default keys
        self._results = 0
        self._bytes_by_version = Counter[str]()

    @property
    def namespace(self) -> str:
        return decode_text(self.api.space.name)

    @property
    def catalog(self) -> Catalog:
        return Catalog(self.api, f"{self.name}:")

    @property
    def current(self) -> frozenset[str]:
        """The function's current code versions. Valid after `Listing.find_current`."""
        return current_versions(self._newest.values())

    @property
    def typical_bytes(self) -> int:
        """The size of one of its results."""
        return max((record.size_bytes for record in self._newest.values()), default=0)

    @property
    def leader(self) -> bytes | None:
        """The code version of the newest result whose metadata has been read so far.

        None if there is no such result, or if a call has run without the cache since it was stored.
        """
        newest = max(self._newest.values(), key=lambda record: record.stored_at, default=None)
        if newest is None or (self._uncached and self._uncached.noted_at >= newest.stored_at):
            return None
        return newest.version.encode()

    @property
    def rivals(self) -> set[bytes]:
        """The function's code versions, except the version that so far seems to be the newest.

        Not all metadata has been read, so any of these may still turn out to have a newer result.
        """
        return self._seen_versions - {self.leader}

    def identify(self, keys: Sequence[bytes]) -> Procedure[dict[bytes, list[bytes]]]:
        """Read just enough entries to learn the function's name, and a record of each new version.

        A record is the metadata of one cached result, and a version identifies the function's code.

        Returns:
            The keys of the records, by version.
        """
        if (note_key := self._start + b"u") in keys:
            notes = yield from read_entries([note_key], catalog.parse_uncached)
            if note := notes[note_key]:
                self._uncached = note
                self._take_name(note)
        by_version = self._by_version(keys)
        self._seen_versions.update(by_version)
        new_versions = by_version.keys() - self._default_versions
        yield from self._read([by_version[version][0] for version in new_versions])
        for batch in in_batches(keys):
            if not self.name:  # so far there were only marks, or damaged records
                yield from self._read(batch)
        return by_version

    def count(self, keys: Sequence[bytes]) -> Procedure[None]:
        """Add the number and size of the stored results that these catalog keys describe.

        The catalog holds metadata about cached functions and their results, for listings and
        explanations.
        """
        for version, record_keys in (yield from self.identify(keys)).items():
            for batch in in_batches(record_keys):
                if version in self._default_versions:
                    unsized = yield from self._count_by_keys(version.decode(), batch)
                    stored = yield from self._read(unsized)
                else:
                    stored = yield from catalog.stored(self.api, (yield from self._read(batch)))
                for record in stored:
                    self._results += 1
                    self._bytes_by_version[record.version] += record.size_bytes

    def find_newest(self, keys: Sequence[bytes], versions: Collection[bytes]) -> Procedure[None]:
        """Find and remember the metadata of the newest result of each of these code versions."""
        for version, record_keys in self._by_version(keys).items():
            if version not in versions:
                continue
            times = yield from read_entries(record_keys, lambda _, data: claimed_time(data))
            newest = yield from self._read([max(times, key=times.__getitem__)])
            # The others matter if that one is invalid, or if their keys do not tell their versions.
            if not newest or newest[0].version.encode() != version:
                yield from self._read([key for key in record_keys if times[key]])

    def stats(self) -> Procedure[FunctionStats]:
        hits, saved_s = yield from self.catalog.hits()
        sizes = self._bytes_by_version
        return FunctionStats(
            namespace=self.namespace,
            name=self.name,
            results=self._results,
            size_bytes=sizes.total(),
            earlier_bytes=sum(sizes[version] for version in sizes.keys() - self.current),
            hits=hits,
            saved_s=saved_s,
            uncached=self._uncached.why if self._uncached and self.leader is None else "",
        )

    def _by_version(self, keys: Sequence[bytes]) -> dict[bytes, list[bytes]]:
        """Group the keys of results' metadata records by the code version that they contain.

        ``keys`` must be sorted. The records of results with custom keys get the empty version.
        """
        default_bytes = len(self._start) + len(b"r") + ENDING_BYTES
        groups = defaultdict[bytes, list[bytes]](list)
        for key in _starting_with(self._start + b"r{", keys):
            groups[key[VERSION_IN_KEY] if len(key) == default_bytes else b""].append(key)
        return groups

    def _take_name(self, entry: Record | Uncached) -> None:
        if not self.name:
            self.name = entry.function
            self.api = api_for(self.api, entry.namespace)

    def _read(self, keys: Sequence[bytes]) -> Procedure[list[Record]]:
        """Read and return the valid metadata records of results under these keys.

        This also notes the function's name, and the newest record of each code version.
        """
        records = yield from read_records(keys)
        for record in records:
            self._take_name(record)
            if record.stored_at >= self._newest.get(record.version, record).stored_at:
                self._newest[record.version] = record
            if record.version and record.key[:-ENDING_BYTES] == encode_text(f"{self.name}:"):
                self._default_versions.add(record.version.encode())
        return records

    def _count_by_keys(self, version: str, keys: Sequence[bytes]) -> Procedure[list[bytes]]:
        """Add stored results to the totals, given only the keys of their metadata records.

        Return the record keys of the results whose size the store does not know. The caller must
        read those records, and count those results itself.
        """
        prefix = self.api.space.starting_with(f"{self.name}:")
        result_keys = [prefix + key[-ENDING_BYTES:] for key in keys]
        peek, are_there = yield from catalog.peek_results(self.api, result_keys)
        invalid = yield from catalog.invalidated(self.api, compress(peek.heads, are_there))
        unsized = []
        sizes = []
        entries = zip(keys, peek.heads, peek.sizes, strict=True)
        for key, head, entry_bytes in compress(entries, are_there):
            if head in invalid:
                continue
            if size_bytes := value_size(head, entry_bytes):
                sizes.append(size_bytes)
            else:
                unsized.append(key)
        self._results += len(sizes)
        self._bytes_by_version[version] += sum(sizes)
        return unsized


Visit = Callable[[Function, Sequence[bytes]], Procedure[object]]  # gets sorted keys of its entries


class Listing:
    """One listing of the functions in the namespace of ``api``, or in all namespaces.

    Its memory does not grow with the number of results, and only each of its steps has a timeout.
    """

    def __init__(
        self, api: Api, *, everywhere: bool = False, on_keys: OnKeys = ignore_keys
    ) -> None:
        self._api = api
        self._own = api_for(api, CATALOG)
        self._scope = "" if everywhere else scope_prefix(api.space.name)
        self._on_keys = on_keys
        self._functions: dict[bytes, Function] = {}  # by the start of their entries' keys

    def functions(self, visit: Visit = Function.identify) -> Procedure[list[Function]]:
        """Pass each function's catalog keys to ``visit``, in portions, and return the functions.

        The catalog holds metadata about cached functions and their results, for listings and
        explanations.

        A function whose name no valid entry has revealed is left out.
        """
        scan = scans.KeyScan(self._own, self._scope, None, None)
        while not scan.is_done:
            keys: list[bytes] = []
            while not scan.is_done and len(keys) < MAX_HELD_KEYS:
                page = yield from scan.encoded_keys()
                keys += page
                self._on_keys(len(page))
            for function, own_keys in self._by_function(keys):
                yield from visit(function, own_keys)
        return [function for function in self._functions.values() if function.name]

    def find_current(self, functions: Collection[Function]) -> Procedure[None]:
        """Determine which code versions of these functions are current.

        The records of the version that seems to be the newest are read only if another version
        turns out to be newer.
        """
        first = {function: function.rivals for function in functions}
        yield from self._find_newest(first)
        overtaken = {function: function.rivals - first[function] for function in functions}
        yield from self._find_newest(overtaken)

    def stats(self) -> Procedure[list[FunctionStats]]:
        """Return the figures of all functions, largest first."""
        functions = yield from self.functions(Function.count)
        yield from self.find_current(functions)
        found = []
        for function in functions:
            found.append((yield from function.stats()))
        return _largest_first(found)

    def limited_stats(self, most: int) -> Procedure[tuple[list[FunctionStats], bool]]:
        """Compute `stats` with bounded effort, from the first ``most`` catalog entries.

        Returns:
            The figures of up to `MAX_CHECKED` functions that seem largest and are read in time, and
            whether anything was left out.
        """
        until = monotonic() + self._api.options.timeout / 2
        keys = yield from scans.all_keys(self._own, self._scope, most)
        groups = dict(self._by_function(keys))
        estimates: dict[Function, int] = {}
        found = []
        with suppress(DeadlineExceeded):
            for function in sorted(groups, key=lambda function: -len(groups[function])):
                if monotonic() <= until:
                    by_version = yield from function.identify(groups[function])
                    records = sum(map(len, by_version.values()))
                    estimates[function] = records * function.typical_bytes
            named = [function for function in estimates if function.name]
            for function in sorted(named, key=estimates.__getitem__, reverse=True)[:MAX_CHECKED]:
                yield from function.count(groups[function])
                if rivals := function.rivals:
                    yield from function.find_newest(groups[function], rivals)
                    yield from function.find_newest(groups[function], function.rivals - rivals)
                found.append((yield from function.stats()))
        nameless = [function for function in estimates if not function.name]
        is_partial = len(keys) == most or len(found) + len(nameless) < len(groups)
        return _largest_first(found), is_partial

    def _find_newest(self, versions: Mapping[Function, set[bytes]]) -> Procedure[None]:
        if any(versions.values()):
            yield from self.functions(
                lambda function, keys: function.find_newest(keys, versions.get(function, ()))
            )

    def _by_function(self, keys: Sequence[bytes]) -> Iterator[tuple[Function, Sequence[bytes]]]:
        keys = sorted(keys)
        at = 0
        while at < len(keys):
            if not (match := _START.match(keys[at])):  # such as a script's permit
                at += 1
                continue
            start = match[0]
            if start not in self._functions:
                self._functions[start] = Function(self._api, start)
            own_keys = _starting_with(start, keys)
            yield self._functions[start], own_keys
            at += len(own_keys)


def is_named(full: str, name: str) -> bool:
    """Return whether ``name`` matches a full name. It may omit the module and the ``@`` suffix."""
    return name in (full, without_hash(full)) or f".{full.partition('@')[0]}".endswith(f".{name}")


def _starting_with(prefix: bytes, sorted_keys: Sequence[bytes]) -> Sequence[bytes]:
    beyond = prefix[:-1] + bytes((prefix[-1] + 1,))
    return sorted_keys[bisect_left(sorted_keys, prefix) : bisect_left(sorted_keys, beyond)]


def _largest_first(found: list[FunctionStats]) -> list[FunctionStats]:
    return sorted(found, key=lambda stats: (-stats.size_bytes, stats.name))
