"""Explains why a call hits or misses, from the stored descriptions (records) of earlier results."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.common.units import short_time
from tiercluster.errors import SerializationError
from tiercluster.memoize.catalog.call_tags import CallTags
from tiercluster.memoize.catalog.catalog import Catalog, shorten_digests
from tiercluster.memoize.catalog.records import NO_TOKENS, NO_VERSION, Digests, Record
from tiercluster.memoize.catalog.reports import (
    KEPT_NOTE,
    NETWORK_NOTE,
    Explanation,
    Reason,
    escape_unprintable,
)
from tiercluster.memoize.catalog.stored import peek_stored_results
from tiercluster.memoize.catalog.versions import python_release_of
from tiercluster.memoize.code.origins import is_user_code, readable_paths
from tiercluster.memoize.inputs.traces import Trace, unpack_trace
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.dependencies import predates
from tiercluster.memoize.keys.errors import listed
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.memoize.keys.trust import Trust
from tiercluster.memoize.pickles.result_codec import ResultCodec
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.operations.operations import GetOp
from tiercluster.operations.parts import read_manifest
from tiercluster.operations.steps import FileWork, Procedure
from tiercluster.procedures import scans
from tiercluster.procedures.api import Api
from tiercluster.values.encodings import MANIFEST, RAW, SIGNED
from tiercluster.values.envelopes import Envelope, Metadata, in_envelope, unseal
from tiercluster.values.keys import Key, encode_key
from tiercluster.values.result_keys import with_variant, without_variant

from .former_names import FormerNames
from .variants import read_stored_variants

MAX_COMPARED: Final = 100  # records among which the most similar call is sought
MAX_COMPARED_VERSIONS: Final = 8

FUTILE_RUNS: Final = 2  # earlier runs without a hit, after which a changing global is reported
_BY_TAG: Final = "by one of its tags"


class Hit(NamedTuple):
    """The key that a call would hit.

    Attributes:
        is_from_network: Whether the result has used the network, and has no expiry.
        trace: The packed list of its inputs.
        kept_across: Names the changes across which the result is kept.
    """

    key: Key
    is_from_network: bool
    trace: bytes
    kept_across: list[str]


class Explainer:
    """Records the results of one function, and explains its calls by those records."""

    def __init__(
        self, api: Api, keys: FunctionKeys, trust: Trust, catalog: Catalog, *, is_batched: bool
    ) -> None:
        self._trust = trust
        self._api = api
        self._keys = keys
        self._is_batched = is_batched
        self.catalog = catalog
        self._recent_records: deque[Record] = deque(maxlen=MAX_COMPARED)  # saves a scan per miss
        # By the key of the call's first variant; None once a result was stored after all.
        self._not_stored_reasons = Recent[Key, str | None](MAX_COMPARED)

    # --- recording results ------------------------------------------------------------------------

    def remember_not_stored(self, call: Call, why: str) -> None:
        """Remember why the result of a call was not stored.

        The reason stays in this process: a record would cost a write at each call of such a
        function.
        """
        self._not_stored_reasons.put(self._first_variant_key(call), why)

    def _first_variant_key(self, call: Call) -> Key:
        return self._keys.scheme.in_variant(call, 0).key

    def build_record(
        self,
        call: Call,
        preview: str,
        size_bytes: int,
        metadata: Metadata,
        ttl_s: float | None,
        batch_size: int | None,
    ) -> Record:
        """Build the record that describes a result in listings and explanations.

        Call this before the result is written. If the record's time were later than the result's, a
        result that has expired normally would seem to have vanished early.
        """
        # Note the state of the result's tags, to tell later whether one was invalidated. The format
        # is that of a stored value which has these tags, but no content.
        tokens = in_envelope(b"", RAW, Metadata(metadata.tokens)) if metadata.tokens else NO_TOKENS

        return Record(
            namespace=self._api.space.name,
            function=self._keys.prefix.removesuffix(":"),
            key=encode_key(call.key),
            version=call.version,
            arguments=preview,
            size_bytes=size_bytes,
            stored_at=time.time(),
            cost_s=metadata.cost_s,
            ttl_s=ttl_s,
            tokens=tokens,
            inputs=shorten_digests(call.inputs),
            busy_s=metadata.busy_s,
            pattern=self._keys.pattern,
            batch_size=batch_size,
            used_network_without_ttl=ttl_s is None and _keeps_network_answer(metadata),
        )

    def remember_stored(
        self, records: Sequence[Record], symbols: Mapping[str, bytes], flags: int
    ) -> Procedure[None]:
        """Remember stored results for later explanations, and add their version to the catalog.

        Args:
            records: The records of the results, all of one code version.
            symbols: The hashes of that version's code and globals, by label.
            flags: The flags of the results' entries.
        """
        self._recent_records.extend(records)
        yield from self.catalog.add_version(records[0], symbols, flags)

    def forget_not_stored(self, keys: Iterable[Key]) -> None:
        """Forget why earlier results were not stored under these keys, now that new ones are."""
        if not self._not_stored_reasons:
            return

        has_variants = self._keys.scheme.has_variants
        for key in keys:
            first_variant_key = with_variant(str(key), 0) if has_variants else key
            if self._not_stored_reasons.get(first_variant_key):
                self._not_stored_reasons.put(first_variant_key, None)

    # --- hits -------------------------------------------------------------------------------------

    def explanation(
        self, reason: Reason, detail: str = "", changed: Sequence[str] = ()
    ) -> Explanation:
        """Build an `Explanation` for this function."""
        return Explanation(self._keys.name, reason, detail, tuple(changed))

    def explain(self, call: Call) -> Procedure[Explanation]:
        """Say whether a call would hit, and why not, and list its inputs."""
        hit = yield from self.find_hit(call)
        if hit is None:
            explanation = yield from self.explain_miss(call)
            entries = yield from self._read_stored_results(call)  # these are outdated
            newest_trace = next((entry.metadata.trace for entry in entries.values()), b"")
            return replace(explanation, inputs=list_inputs(call, newest_trace))

        record = yield from self.catalog.read_record(hit.key)
        age = f"computed {short_time(record.age_s)} ago" if record else ""
        return replace(self.explain_hits([hit], detail=age), inputs=list_inputs(call, hit.trace))

    def find_hit(self, call: Call) -> Procedure[Hit | None]:
        """Return the stored result that the call would get; None if it would miss."""
        entries = yield from self._read_stored_results(call)
        for encoded_key, entry in entries.items():
            is_usable = yield from self._is_usable(call, encoded_key, entry)
            if is_usable:
                # A real call normally reads only its first variant. Make sure that it finds this.
                is_first_variant = encoded_key == self._api.space.encode_key(call.key)
                if not is_first_variant:
                    self._keys.scheme.searches_all_variants = True

                is_from_network = _keeps_network_answer(entry.metadata)
                trace = entry.metadata.trace
                kept_across = self._name_kept_changes(call, trace)
                return Hit(self._api.space.text(encoded_key), is_from_network, trace, kept_across)
        return None

    def _name_kept_changes(self, call: Call, packed_trace: bytes) -> list[str]:
        """Name the changes that lie between a usable result and the present code and libraries."""
        kept = self._trust.kept_changes
        trace = (unpack_trace(packed_trace) if packed_trace else None) or Trace()
        changes = kept.find_after(call.version)

        # Leave out the changes that lead on from the present code, or to a colleague's branch.
        if call.kept_key is None:
            changes = [change for change in changes if change.new.version == call.version]
        else:
            ancestors = kept.ancestors_of(call.kept_key.present)
            changes = [change for change in changes if change.new in ancestors]

        is_before_upgrades = any(predates(trace, change.upgrades) for change in changes)
        return [
            kept.name_of(change, self.catalog)
            for change in changes
            if (change.upgrades and is_before_upgrades)
            or (call.kept_key and change.old != change.new)
        ]

    def explain_hits(self, hits: Sequence[Hit], detail: str) -> Explanation:
        """Explain a call that would hit, and say if its result is kept, or is a server's answer."""
        details = [detail] if detail else []
        kept_changes = dict.fromkeys(name for hit in hits for name in hit.kept_across)
        if kept_changes:
            details.append(f"{KEPT_NOTE} {', '.join(kept_changes)}")
        if any(hit.is_from_network for hit in hits):
            details.append(NETWORK_NOTE)
        return self.explanation("hit", "; ".join(details))

    def _read_stored_results(self, call: Call) -> Procedure[dict[bytes, Envelope]]:
        """Return the stored variants of a call by their encoded keys, newest first."""
        encoded_key = self._api.space.encode_key(call.key)
        if not self._keys.scheme.has_variants:
            entry = yield from self._api.read_entry(GetOp((encoded_key,), meta=True))
            return {encoded_key: entry} if entry else {}

        stored = yield from read_stored_variants(self._api, [encoded_key])
        newest_first = sorted(stored, key=lambda key: stored[key].version, reverse=True)
        return {key: stored[key].entry for key in newest_first}

    def _is_usable(self, call: Call, encoded_key: bytes, entry: Envelope) -> Procedure[bool]:
        """Return whether a stored result is up to date and can be loaded in this process."""
        changed_inputs = yield from self._find_changed_inputs(call, entry)
        if changed_inputs:
            return False
        if (yield from self._trust.find_expired({encoded_key: entry.metadata.trace})):
            return False

        # Only a pickle is likely to fail to load, for example because one of its classes is missing
        # here. The only way to find out is to download and decode the result.
        serializer_uses_pickle = isinstance(self._api.values, ResultCodec)
        if not serializer_uses_pickle:
            return True

        try:
            # A large result is worth its long download only if it is a pickle, which is signed.
            is_large = entry.flags == MANIFEST
            if is_large and read_manifest(entry.data).flags != SIGNED:
                return True
            loaded = yield from self._api.lookup(encoded_key)
        except SerializationError:
            return False
        return loaded is not None

    def _find_changed_inputs(self, call: Call, entry: Envelope) -> Procedure[list[str]]:
        """Name the files and variables that a stored result has used, and that have changed."""
        packed_trace = entry.metadata.trace
        if not packed_trace:
            return []
        trace = unpack_trace(packed_trace)
        if trace is None:
            return ["the format in which tiercluster lists the inputs of a result"]
        check = partial(self._trust.find_objections, call, packed_trace, trace)
        changed: list[str] = yield FileWork(check)
        return changed

    # --- misses -----------------------------------------------------------------------------------

    def explain_miss(self, call: Call) -> Procedure[Explanation]:
        """Explain why a call has no usable result, using the most direct evidence there is."""
        entries = yield from self._read_stored_results(call)

        # This process may itself have failed to load or to store the result.
        load_failure = self._take_load_failure(entries.keys())
        if load_failure:
            return self.explanation("unreadable", load_failure)
        not_stored_reason = self._not_stored_reasons.get(self._first_variant_key(call))
        if not_stored_reason:
            return self.explanation("not stored", not_stored_reason)

        # A file or variable may have changed. Report on the result that is closest to being usable.
        changes_per_result = []
        for entry in entries.values():
            changes_per_result.append((yield from self._find_changed_inputs(call, entry)))
        changed: list[str] = min(changes_per_result, key=len, default=[])
        if changed:
            return self._explain_change(changed)

        # The user may have shortened ``ttl=`` since the result was stored.
        traces = {encoded_key: entry.metadata.trace for encoded_key, entry in entries.items()}
        if (yield from self._trust.find_expired(traces)):
            return self.explanation("expired", "it is older than the function's present ttl")

        from_records = yield from self._explain_from_records(call)
        has_direct_evidence = bool(entries) or from_records.reason in ("invalidated", "expired")
        if has_direct_evidence:
            return from_records

        # We have merely found nothing. If a node is down, that is the more likely cause.
        failed_components = yield from self._api.store.components_hiding_entries()
        if not failed_components:
            return from_records
        verb = "is" if len(failed_components) == 1 else "are"
        detail = f"{listed(failed_components)} {verb} out of service, and may have the result"
        return self.explanation("unavailable", detail, from_records.changed)

    def _explain_change(self, changed: list[str]) -> Explanation:
        """Build the explanation that the inputs with these names have changed."""
        return self.explanation("changed", detail=listed(changed), changed=changed)

    def find_ever_changing_globals(self, call: Call) -> Procedure[list[Symbol]]:
        """Return the globals that had another value in each run, if the function has never hit.

        An example is ``STARTED = time.time()``, which gives each run a new version of the code.
        """
        current_hashes = dict(shorten_digests(self._keys.scheme.symbols(call)))
        global_symbols = list(filter(_is_global, map(Symbol.parse, current_hashes)))
        global_symbols += _closure_variables_of_libraries(call.reachable_code[0])
        if not global_symbols:
            return []

        # Each earlier version of the code stands for one run of the program. Require exactly
        # `FUTILE_RUNS` of them, so that only one run warns.
        related = yield from self.catalog.read_related_records(call.key, MAX_COMPARED)
        newest_first = _sort_for_comparison(related.records, python_release_of(call.version))
        earlier_versions = list(dict.fromkeys(record.version for record in newest_first))
        if len(earlier_versions) != FUTILE_RUNS or call.version in earlier_versions:
            return []

        counters = yield from self.catalog.read_hit_counters()
        if counters.hits:
            return []

        hashes_by_run = [current_hashes]
        for version in earlier_versions:
            hashes = yield from self.catalog.read_symbols(version)
            hashes_by_run.append(dict(hashes or ()))
        return [symbol for symbol in global_symbols if _differs_in_each_run(symbol, hashes_by_run)]

    def _take_load_failure(self, encoded_keys: Iterable[bytes]) -> str | None:
        """Return why this process has just failed to load one of these results, if it has."""
        codec = self._api.values
        if isinstance(codec, ResultCodec):
            for encoded_key in encoded_keys:
                failure = codec.take_failure(encoded_key)
                if failure:
                    return failure
        return None

    def _explain_from_records(self, call: Call) -> Procedure[Explanation]:
        """Explain a miss from the records of earlier results for the same arguments."""
        related = yield from self.catalog.read_related_records(call.key, MAX_COMPARED)

        # Most results of a batched function have no record, unless it has ``key=``.
        has_custom_key = call.version == NO_VERSION
        if not related.records and self._is_batched and not has_custom_key:
            explanation = yield from self._explain_from_stored_item_results(call)
            if explanation is not None:
                return explanation

        if related.is_invalidated:
            return self.explanation("invalidated")
        if not related.records:
            return (yield from self._explain_new_arguments(call))

        for record in related.records:
            if record.key == encode_key(call.key):
                return (yield from self._explain_vanished_result(record))

        # All the records have other keys, so the code or another input must have changed.
        changed = yield from self._compare_with_most_similar(call, related.records)
        return self._explain_change(changed or ["its inputs"])

    def _explain_from_stored_item_results(self, call: Call) -> Procedure[Explanation | None]:
        """Explain why one item of a batched function misses. Return None if it was never stored.

        Explanations normally come from records, but most results of a batch have none. So this
        looks at the keys of the item's stored results. If there is one under a different key, the
        code or another input must have changed.
        """
        # A key begins with the hash of the arguments, so this finds all results of the item.
        result_keys = yield from scans.all_keys(self._api, call.group_prefix, MAX_COMPARED)
        results = yield from peek_stored_results(self._api, result_keys)

        current_key = self._api.space.encode_key(call.key)
        outdated_keys = []
        for result in results:
            if without_variant(result.encoded_key) != without_variant(current_key):
                outdated_keys.append(result.encoded_key)
            elif result.is_invalidated:
                return self.explanation("invalidated", _BY_TAG)

        if not outdated_keys:
            return None

        # To name what has changed, use the records of other items that were computed with the same
        # old code and inputs.
        compared_keys = outdated_keys[:MAX_COMPARED_VERSIONS]
        records = yield from self.catalog.read_records_with_same_inputs(compared_keys)
        changed = yield from self._compare_with_most_similar(call, records)

        # The other items' arguments differ from ours, of course, so that is not reported.
        changed = _without_kind(SymbolKind.ARGUMENT, changed) or ["its code or inputs"]
        return self._explain_change(changed)

    def _explain_vanished_result(self, record: Record) -> Procedure[Explanation]:
        """Explain why a result that has a record is no longer stored."""
        # `filter_valid` checks the tags of many values at once, by position. Here there is one.
        tokens_by_position = {0: record.tokens}
        valid = yield from self._api.tags.filter_valid(tokens_by_position, self._api.new_deadline())
        if not valid:
            detail = _BY_TAG
            tokens = unseal(record.tokens).metadata.tokens
            if any(CallTags.containing(tag_id) for tag_id, _ in tokens):
                detail = "together with a cached result that it has used, or by a tag"
            return self.explanation("invalidated", detail)

        if record.ttl_s is not None and record.age_s >= record.ttl_s:
            expired_for_s = record.age_s - record.ttl_s
            return self.explanation("expired", f"{short_time(expired_for_s)} ago")

        detail = f"computed {short_time(record.age_s)} ago, then evicted, deleted or lost"
        return self.explanation("no longer stored", detail)

    def _explain_new_arguments(self, call: Call) -> Procedure[Explanation]:
        """Explain a call that was never computed, and say how the most similar call differs."""
        # Compare with the results that this process has stored, or else with some from the catalog.
        has_default_key = bool(call.group_prefix)  # empty for a key from ``key=``
        if has_default_key and not self._recent_records:
            self._recent_records += yield from self.catalog.read_records(MAX_COMPARED)
            if not self._recent_records:
                return (yield from self._explain_first_call())

        changed = yield from self._compare_with_most_similar(call, list(self._recent_records))

        details = []
        if any(record.is_sample for record in self._recent_records):
            details.append(
                "or the result was computed before and is no longer stored (tiercluster cannot "
                "tell, because it keeps no history for most items of a quickly computed batch)"
            )
        if changed:
            details.append(f"the most similar call differs in {listed(changed)}")
        return self.explanation("never computed", "; ".join(details), changed)

    def _explain_first_call(self) -> Procedure[Explanation]:
        """Explain a miss of a function that has no stored results at all.

        The user may expect to get a colleague's results. But the keys of a script's functions
        contain the script's location, so point it out if the function has run somewhere else.
        """
        script = self._keys.home
        names = FormerNames(self._api, self._keys, self.catalog, script)
        has_run_elsewhere = yield from names.has_copy_under_other_name()
        if not has_run_elsewhere:
            return self.explanation("never computed")

        detail = (
            f"a function with this name has run in another location than {script.name}. To share "
            "results, everyone must keep the script at the same path, relative either to the "
            "project or to their home directory"
        )
        return self.explanation("never computed", detail)

    def _compare_with_most_similar(
        self, call: Call, records: Sequence[Record]
    ) -> Procedure[list[str]]:
        """Name the inputs, code and globals in which a call differs from the most similar record.

        Each record describes an earlier result, with the hashes of its inputs. The most similar is
        the one with the fewest differences. In a tie, the order of `_sort_for_comparison` decides.
        """
        python = python_release_of(call.version)
        records_best_first = _sort_for_comparison(records, python)
        code_changes = yield from self._find_code_changes(call, records_best_first)
        input_hashes = shorten_digests(call.inputs)

        changes_per_record = [
            _changed_call_inputs(record, input_hashes, python) + code_changes[record.version]
            for record in records_best_first
            if record.version in code_changes  # only a limited number of versions is compared
        ]
        return min(changes_per_record, key=len, default=[])

    def _find_code_changes(
        self, call: Call, records: Sequence[Record]
    ) -> Procedure[dict[str, list[str]]]:
        """Name the functions and globals that have changed since each record was stored.

        The result has a list for each version of the code that occurs in the records. Comparing a
        version takes a request, so those beyond `MAX_COMPARED_VERSIONS` are left out.
        """
        python = python_release_of(call.version)
        current_hashes = shorten_digests(self._keys.scheme.symbols(call))

        changes_by_version: dict[str, list[str]] = {call.version: []}  # our own has no changes
        for record in records:
            if record.version in changes_by_version:
                continue

            python_change = _describe_python_change(record.version, python)
            if python_change is not None:  # All hashes of code then differ, so do not compare them.
                changes_by_version[record.version] = [python_change]
            elif len(changes_by_version) <= MAX_COMPARED_VERSIONS:
                old_hashes = yield from self.catalog.read_symbols(record.version)
                changed = _changed_labels(old_hashes, current_hashes) if old_hashes else []
                # The versions differ, so something has changed even if the details are gone.
                changes_by_version[record.version] = changed or ["its code or globals"]
        return changes_by_version


def list_inputs(call: Call, packed_trace: bytes) -> tuple[str, ...]:
    """Name what is in a call's key, and then what the run of a stored result has used."""
    symbols_in_code = [symbol for code in call.reachable_code for symbol in code.digests_by_symbol]
    symbols = [*call.inputs, *symbols_in_code]
    labels = [readable_paths(symbol) for symbol in symbols if symbol.kind is not SymbolKind.OTHER]

    trace = unpack_trace(packed_trace) if packed_trace else None
    if trace is not None:
        labels += [recorded.label for recorded in trace.inputs]
        labels += [f"{library.label} {library.version}" for library in trace.libraries.used]
    return tuple(dict.fromkeys(escape_unprintable(str(label)) for label in labels))


def _sort_for_comparison(records: Iterable[Record], python: str | None) -> list[Record]:
    """Sort records from newest to oldest, but put those from this release of Python first.

    Code cannot be compared across releases, because they compile the same source differently.
    """

    def preference(record: Record) -> tuple[bool, float]:
        is_same_python = python_release_of(record.version) == python
        return is_same_python, record.stored_at

    return sorted(records, key=preference, reverse=True)


def _differs_in_each_run(symbol: Symbol, hashes_by_run: Sequence[Mapping[str, bytes]]) -> bool:
    distinct_hashes = {hashes[symbol] for hashes in hashes_by_run if symbol in hashes}
    return len(distinct_hashes) == len(hashes_by_run)


def _describe_python_change(old_version: str, python: str | None) -> str | None:
    """Describe the change of Python since a code version was stored; None if none is known."""
    old_python = python_release_of(old_version)
    if not python or not old_python or old_python == python:
        return None
    return f"the version of Python (from {old_python} to {python})"


def _keeps_network_answer(metadata: Metadata) -> bool:
    """Return whether a result has used the network, and was stored without a TTL."""
    trace = unpack_trace(metadata.trace) if metadata.trace else None
    return trace is not None and trace.used_network and trace.ttl_s is None


def _changed_call_inputs(record: Record, inputs: Digests, python: str | None) -> list[str]:
    """Name the arguments and files of a call that differ from those in a record."""
    changed = _changed_labels(record.inputs, inputs)
    if python_release_of(record.version) == python:
        return changed
    # Another release of Python compiles the same source differently.
    return _without_kind(SymbolKind.CODE, changed)


def _without_kind(kind: SymbolKind, labels: Iterable[str]) -> list[str]:
    return [label for label in labels if Symbol.parse(label).kind is not kind]


def _changed_labels(old_digests: Digests, new_digests: Digests) -> list[str]:
    """Return the labels whose hashes differ, or else those that were added or removed.

    An added or removed label mostly follows from a change under a label that both sides have.
    """
    old = dict(old_digests)
    new = dict(new_digests)
    differing = [label for label in new if label in old and old[label] != new[label]]
    added_or_removed = old.keys() ^ new.keys()
    return differing or sorted(added_or_removed)


def _closure_variables_of_libraries(code: Reach) -> list[Symbol]:
    """Return what the functions of libraries hold, such as a random token in a client's wrapper."""
    user_functions = filter(is_user_code, code.definitions.functions)
    user_cells = {id(cell) for function in user_functions for cell in function.__closure__ or ()}
    return [
        symbol
        for symbol, variable in code.variables.items()
        if symbol.kind is SymbolKind.VARIABLE
        and not _is_global(symbol)
        and variable.id.owner not in user_cells
    ]


def _is_global(symbol: Symbol) -> bool:
    """Return whether a symbol is a global, be it one of a large package, but not of a closure."""
    is_in_package = symbol.kind is SymbolKind.VARIABLE and " " not in symbol.name
    return symbol.kind is SymbolKind.GLOBAL or is_in_package
