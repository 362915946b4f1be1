"""Checks a function's stored results as a hit would, although their arguments are not known.

A result's record has a short hash of each input in its key, and its trace lists the other inputs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tiercluster.memoize.catalog.catalog import Catalog, shorten_digests
from tiercluster.memoize.catalog.entries import (
    ShortGetOp,
    in_batches,
    parse_record,
    read_entries,
)
from tiercluster.memoize.catalog.kept import KeptChanges
from tiercluster.memoize.catalog.losses import NO_LOSS, Loss
from tiercluster.memoize.catalog.records import Record
from tiercluster.memoize.catalog.revisions import Code, Revision
from tiercluster.memoize.catalog.stored import cost_in, peek_stored_results
from tiercluster.memoize.inputs.traces import SIGNATURE_BYTES, Kind, Trace, unpack_trace
from tiercluster.memoize.keys.call import Call, KeptKey
from tiercluster.memoize.keys.default_keys import DefaultKeys
from tiercluster.memoize.keys.trust import Changes, Trust
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.operations.steps import Procedure
from tiercluster.platforms.paths import os_path
from tiercluster.procedures import scans
from tiercluster.values.result_keys import ResultKey
from tiercluster.values.signed import VARIABLE

MAX_CALLS: Final = 10_000  # that are examined for one function; the rest are estimated from these
MAX_READ_BYTES: Final = 2**28  # likewise. A trace can only be read together with a small value.
MAX_BATCHES: Final = 100  # of quick items, for each of which a record is searched

_ONLY_IN_A_CALL = (Kind.GENERATOR, Kind.DOUBLE)  # a program sets these up just before it calls
_OF_ALL_CALLS = (Kind.LIBRARY, Kind.PICKLED)
_UNSIGNED = f"its results were stored by someone who does not share your {VARIABLE}"


class Result(NamedTuple):
    """A stored result, without its value.

    Attributes:
        inputs: The short hashes in its record, or in that of another item of its batch.
    """

    encoded_key: bytes
    call: bytes
    version: str
    stored_at: float
    cost_s: float
    inputs: Mapping[str, bytes] | None
    signed_trace: bytes
    trace: Trace


class StoredResults:
    """The results of one function, under all of its names.

    Attributes:
        versions: The code versions that have results.
        scale: For how many calls each examined one stands.
    """

    def __init__(self, catalogs: Sequence[Catalog], max_calls: int = MAX_CALLS) -> None:
        self._catalogs = catalogs
        self._max_calls = max_calls
        self._keys_by_call = defaultdict[bytes, list[tuple[Catalog, ResultKey, bytes]]](list)
        self._loaded: dict[bytes, Result | None] = {}
        self.versions = set[str]()
        self.scale = 1.0

    def list_keys(self, max_keys: int | None) -> Procedure[None]:
        for catalog in self._catalogs:
            encoded_keys = yield from scans.all_keys(
                catalog.api, catalog.result_prefix + "{", max_keys
            )
            for encoded_key in encoded_keys:
                key = ResultKey.parse(encoded_key)
                if key is not None:
                    self._keys_by_call[key.arguments].append((catalog, key, encoded_key))
                    self.versions.add(key.version.decode())

    def load(self, versions: Collection[str]) -> Procedure[list[Result]]:
        """Return the valid results of these versions for a sample of the calls, newest first."""
        keys_by_call = {}
        for call, keys in self._keys_by_call.items():
            if wanted := [each for each in keys if each[1].version.decode() in versions]:
                keys_by_call[call] = wanted

        # The calls are hashes, so the first ones are a fair sample.
        results: list[Result] = []
        call_count = 0
        read_bytes = 0
        for calls in in_batches(sorted(keys_by_call)[: self._max_calls], size=100):
            keys = [each for call in calls for each in keys_by_call[call]]
            for catalog in self._catalogs:
                unread = [key for own, _, key in keys if own is catalog and key not in self._loaded]
                read_bytes += yield from self._read(catalog, unread)

            results += filter(None, (self._loaded[encoded_key] for _, _, encoded_key in keys))
            call_count += len(calls)
            if read_bytes > MAX_READ_BYTES:
                break

        self.scale = len(keys_by_call) / call_count if call_count else 1.0
        results = yield from self._with_inputs_of_batches(results)
        return sorted(results, key=lambda result: -result.stored_at)

    def _read(self, catalog: Catalog, encoded_keys: Sequence[bytes]) -> Procedure[int]:
        """Add these results to ``_loaded``, and return the number of bytes that were read."""
        api = catalog.api
        self._loaded |= dict.fromkeys(encoded_keys)
        peeked = yield from peek_stored_results(api, encoded_keys)
        costs_s = {each.encoded_key: cost_in(each.header) for each in peeked}

        record_keys = {
            key: catalog.keys.record(key.removeprefix(api.space.prefix)) for key in costs_s
        }
        records = yield from read_entries(list(record_keys.values()), parse_record)

        read_bytes = 0
        unread = list(costs_s)
        while unread:
            read = ShortGetOp(unread, meta=True)
            read.inline_bytes = api.store.inline_bytes
            yield read
            entries = yield from api.valid_entries(read, read.until)
            for index, entry in entries.items():
                key = unread[index]
                result = _parse_result(key, bytes(entry.metadata.trace), costs_s[key] or 0.0)
                if result is not None:
                    self._loaded[key] = _with_record(result, records[record_keys[key]])
                read_bytes += len(entry.data)
            unread = list(read.left_out)
        return read_bytes

    def _with_inputs_of_batches(self, results: Sequence[Result]) -> Procedure[list[Result]]:
        """Give the items without a record the inputs of another item whose key ends alike."""
        records: dict[tuple[bytes, bytes], Record | None] = {}
        completed = []
        for result in results:
            key = ResultKey.parse(result.encoded_key)
            if key is not None and result.inputs is None:
                batch = key.version, key.inputs
                if batch not in records and len(records) < MAX_BATCHES:
                    catalog, _, _ = next(
                        each for each in self._keys_by_call[key.arguments] if each[1] == key
                    )
                    found = yield from catalog.read_records_with_same_inputs([result.encoded_key])
                    records[batch] = next(iter(found), None)
                result = _with_record(result, records.get(batch))
            completed.append(result)
        return completed


def _parse_result(encoded_key: bytes, signed_trace: bytes, cost_s: float) -> Result | None:
    """Describe a result without its record. Return None if no hit could read its trace."""
    key = ResultKey.parse(encoded_key)
    trace = unpack_trace(signed_trace[:-SIGNATURE_BYTES]) if signed_trace else Trace()
    if key is None or trace is None:
        return None
    return Result(
        encoded_key=encoded_key,
        call=key.arguments,
        version=key.version.decode(),
        stored_at=0.0,
        cost_s=cost_s,
        inputs=None,
        signed_trace=signed_trace,
        trace=trace,
    )


def _with_record(result: Result, record: Record | None) -> Result:
    if record is None:
        return result
    cost_s = result.cost_s or record.cost_s
    return result._replace(stored_at=record.stored_at, cost_s=cost_s, inputs=dict(record.inputs))


class _Objection(NamedTuple):
    """An input because of which a result would miss.

    Attributes:
        is_shared: Whether all calls of the function have this input.
        path: Its file, if it is one.
    """

    label: str
    description: str
    is_shared: bool
    path: str | None = None


@dataclass
class Tally:
    """What would become of the calls that the old code has stored.

    Attributes:
        examined: The keys of the results that were looked at.
        loss: The calls that would be computed again.
        saved: How many of those would hit if the change were kept.
        changed_inputs: Names the data because of which the others would not.
        doubts: What could not be checked.
    """

    examined: set[bytes] = field(default_factory=set)
    loss: Loss = NO_LOSS
    saved: int = 0
    changed_inputs: dict[str, None] = field(default_factory=dict)
    doubts: dict[str, None] = field(default_factory=dict)


@dataclass(kw_only=True)
class Examination:
    """Compares the results of one old revision with the present code.

    Attributes:
        call: A call with the present code. Its arguments are not used.
        code: The code in that call's key.
        kept: The changes that are kept now.
        kept_after: The same, together with the change in question.
        is_edited: Tells whether a file has been edited since the base.
        may_read_arguments: Whether to read the files that records name. Anyone can forge those.
    """

    scheme: DefaultKeys
    trust: Trust
    call: Call
    code: Code
    old: Revision
    kept: KeptChanges
    kept_after: KeptChanges
    is_edited: Callable[[str], bool]
    may_read_arguments: bool

    def __post_init__(self) -> None:
        self._tally = Tally()
        whole = self.call.shared_call or self.call
        self._fixed_inputs = dict(shorten_digests(self.scheme.external.fixed_inputs(whole)))
        self._changes_by_trace: dict[object, Changes] = {}
        self._file_digests: dict[str, bytes | None] = {}

    def run(self, stored: StoredResults) -> Procedure[Tally]:
        tally = self._tally
        present_codes = self.kept.ancestors_of(self.code)
        old_codes = self.kept.ancestors_of(self.old.code)
        results = yield from stored.load({code.version for code in (*present_codes, *old_codes)})
        expired = set[bytes]()
        for batch in in_batches(results):
            traces = {each.encoded_key: each.signed_trace for each in batch}
            expired |= yield from self.trust.find_expired(traces)

        # Data changes all the time. A result is not set aside by a change of data that the function
        # has since been run with, so go from the newest result to the oldest.
        hits = set[bytes]()
        saved: dict[bytes, Result] = {}
        lost: dict[bytes, tuple[Result, list[_Objection]]] = {}
        newest_states: dict[str, object] = {}
        newest_objections: set[str] | None = None

        def is_superseded(objection: _Objection, states: Mapping[str, object]) -> bool:
            if objection.path is not None and self.is_edited(objection.path):
                return False  # A trial run does not make up for an edit since the base.
            if objection.is_shared:
                return objection.label not in (newest_objections or ())
            return newest_states.get(objection.label) != states.get(objection.label)

        for result in results:
            present_code = _find_code(result, present_codes)
            code = present_code or _find_code(result, old_codes)
            if code is None or result.encoded_key in expired:
                continue
            tally.examined.add(result.encoded_key)

            objections = self._find_objections(result, code, self.kept_after)
            states = _states_of(result)
            newest_states = states | newest_states
            if newest_objections is None:
                newest_objections = {each.label for each in objections}

            if present_code and not self._find_objections(result, code, self.kept):
                hits.add(result.call)
            elif not objections:
                saved.setdefault(result.call, result)
            elif not any(is_superseded(each, states) for each in objections):
                lost.setdefault(result.call, (result, objections))

        # A call is computed only once, however many results it has.
        set_aside = {call: result for call, result in saved.items() if call not in hits}
        tally.saved = round(len(set_aside) * stored.scale)
        for call, (result, objections) in lost.items():
            if call not in hits and call not in saved:
                set_aside[call] = result
                tally.changed_inputs |= {each.description: None for each in objections}
        cost_s = sum(result.cost_s for result in set_aside.values())
        tally.loss = Loss(round(len(set_aside) * stored.scale), cost_s * stored.scale)
        return tally

    def _find_objections(self, result: Result, code: Code, kept: KeptChanges) -> list[_Objection]:
        """Return why a result of this code would miss, if these changes were kept."""
        objections = self._check_key(result, code)
        if not result.signed_trace:
            return objections

        # Each result has its own signature, which matters only if it is refused.
        cache_key = result.signed_trace[:-SIGNATURE_BYTES], code, kept
        changes = self._changes_by_trace.get(cache_key)
        if changes is None or changes.are_forbidden:
            call = copy(self.call)
            call.key = result.encoded_key.removeprefix(self.trust.key_prefix)
            call.kept_key = KeptKey(self.code, code)
            changes = self.trust.find_changes(call, result.signed_trace, result.trace, kept)
            self._changes_by_trace[cache_key] = changes

        if changes.are_forbidden:
            self._tally.doubts[_UNSIGNED] = None
            return objections
        return objections + [
            _Objection(
                label=each.label,
                description=each.change,
                is_shared=each.kind in _OF_ALL_CALLS,
                path=self.scheme.input_checker.path_of(each) if each.kind is Kind.FILE else None,
            )
            for each in changes.inputs
            if each.kind not in _ONLY_IN_A_CALL
        ]

    def _check_key(self, result: Result, code: Code) -> list[_Objection]:
        """Compare the inputs in a result's key, other than its code, with the present ones."""
        inputs = result.inputs
        if inputs is None:
            if self._fixed_inputs or self.old.uses.inputs:
                self._tally.doubts["the records of some of its results are gone"] = None
            return []

        objections = [
            self._object_to(label, is_shared=True)
            for label, digest in self._fixed_inputs.items()
            if inputs.get(label) != digest
        ]
        code_labels = _code_inputs(code)
        for label in inputs.keys() - self._fixed_inputs.keys() - code_labels.keys():
            symbol = Symbol.parse(label)
            if symbol.kind is SymbolKind.SETTING:
                doubt = f"its results depend on the {label}, which an import does not make"
                self._tally.doubts[doubt] = None
            elif label in self.old.uses.inputs:
                objections.append(self._object_to(label, is_shared=True))
            elif symbol.kind is SymbolKind.FILE and self.may_read_arguments:
                digest = self._hash_file(symbol.name)
                if digest is not None and digest != inputs[label]:
                    objections.append(self._object_to(label, is_shared=False))

        # An optional argument is a part of the call only if it differs from its default.
        if code not in self.kept.ancestors_of(self.code):
            defaults = dict(shorten_digests(dict(self.code.parameters)))
            for label, old_default in shorten_digests(dict(code.parameters)):
                given = inputs.get(label, old_default)
                if old_default and given != old_default and defaults.get(label, given) == given:
                    objections.append(_Objection(label, f"{label} or its default", is_shared=False))
        return objections

    def _object_to(self, label: str, *, is_shared: bool) -> _Objection:
        symbol = Symbol.parse(label)
        path = self._path_of(symbol.name) if symbol.kind is SymbolKind.FILE else None
        return _Objection(label, label, is_shared, path)

    def _path_of(self, name: str) -> str:
        if name.startswith("./"):
            return os_path.normpath(os_path.join(self.scheme.settings.checkout, name))
        return os_path.expanduser(name)

    def _hash_file(self, name: str) -> bytes | None:
        """Hash a file that was an argument. Nobody will pass one again that has gone."""
        if name not in self._file_digests:
            path = self._path_of(name)
            call = Call(args=(), kwargs={})
            call.paths = [path] if os_path.isfile(path) else []
            self.scheme.external.hash_files_and_urls(call)
            self._file_digests[name] = next((each[:4] for each in call.inputs.values()), None)
        return self._file_digests[name]


def _code_inputs(code: Code) -> dict[str, bytes]:
    return dict(shorten_digests(dict(code.inputs + code.item_inputs)))


def _find_code(result: Result, codes: Iterable[Code]) -> Code | None:
    """Return the code that has computed a result, if it is among these."""
    for code in codes:
        if code.version != result.version:
            continue
        if result.inputs is None:
            return code

        # A version leaves out the code in the arguments, but the record has its hashes.
        expected = _code_inputs(code)
        recorded = {
            label: digest
            for label, digest in result.inputs.items()
            if label in expected or Symbol.parse(label).kind is SymbolKind.CODE
        }
        if recorded == expected:
            return code
    return None


def _states_of(result: Result) -> dict[str, object]:
    states: dict[str, object] = {each.label: each.states for each in result.trace.inputs}
    for label, digest in (result.inputs or {}).items():
        if Symbol.parse(label).kind is SymbolKind.FILE:
            states[label] = digest
    return states
