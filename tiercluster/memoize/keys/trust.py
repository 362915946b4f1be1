"""Signs and checks traces, the stored lists of the files and variables that results depend on.

A trace tells the reader what to look at, and its writer can see whether the call then hits. So a
trace is followed freely only if one of the reader's secrets has signed it. Any other may ask only
about what the reader's own call names (`unsigned_traces`). If it asks for more, it is a miss
whatever the answers.

See docs/design/inputs.md#trust.
"""

from __future__ import annotations

import hmac
import os
import secrets
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from tiercluster.common.clock import cpu_time
from tiercluster.common.recent import Recent
from tiercluster.errors import SerializationError
from tiercluster.memoize.catalog.entries import code_version_in
from tiercluster.memoize.catalog.kept import KeptChanges
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.code.libraries import PYTHON
from tiercluster.memoize.hidden_inputs import untracked_option
from tiercluster.memoize.inputs import generators
from tiercluster.memoize.inputs.traces import (
    MAX_CACHED_TRACE_BYTES,
    ON_DISK,
    SIGNATURE_BYTES,
    STATE_BYTES,
    Input,
    Kind,
    Trace,
    unpack_trace,
)
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.operations.operations import PeekOp
from tiercluster.operations.steps import FileWork, Procedure
from tiercluster.procedures.api import Api
from tiercluster.values.classes import current_scope
from tiercluster.values.envelopes import Envelope
from tiercluster.values.keys import encode_key
from tiercluster.values.result_keys import parse_default_key, without_variant
from tiercluster.values.signed import VARIABLE

from .call import Call
from .default_keys import DefaultKeys
from .dependencies import SeenDependencies, drop_kept_upgrades
from .errors import listed
from .function_keys import FunctionKeys
from .library_versions import LibraryVersions, note_hit, select_libraries
from .revision_keys import RevisionKeys

MAX_REMEMBERED_CALLS: Final = 256  # that have missed only because of a library or a secret

_RECOMPUTES = "does not use its stored result, because of a change to the {}"
_UNSIGNED = "does not use its stored result, because it cannot verify who has stored it"
# Changes of these are announced before the function runs, since users may not expect a miss.
_ANNOUNCED = (Kind.LIBRARY, Kind.PICKLED, Kind.SECRET, Kind.SECRET_IN_FILE)
_FALLBACK_KEY = secrets.token_bytes()  # the signing key if none can be kept on the disk


class Changes(NamedTuple):
    """The inputs because of which a stored result cannot be used.

    Attributes:
        are_forbidden: Whether they were not even checked, because the writer is not trusted.
    """

    inputs: Sequence[Input]
    are_forbidden: bool = False


class Refusal(NamedTuple):
    """A warning that a stored result is not used, and whether only libraries have changed."""

    caveat: Caveat
    is_upgrade: bool


class Trust:
    """Signs and checks the traces of one function.

    The signature keeps other writers of the cache from making a reader probe arbitrary files.

    Args:
        api: The client's operations.
        keys: The function's keys.
        ttl_s: The TTL with which the function now stores its results.

    Attributes:
        libraries: Records and compares the versions of the function's libraries.
        dependencies: Those of the results that were accepted or stored.
        kept_changes: The changes that users have declared harmless, as far as they are known.
    """

    def __init__(self, api: Api, keys: FunctionKeys, ttl_s: float | None = None) -> None:
        self._api = api
        self._ttl_s = ttl_s
        self._keys = keys
        self.libraries = LibraryVersions(keys.scheme.input_checker)
        self.dependencies = SeenDependencies()
        self.kept_changes = KeptChanges()
        self._revision_keys = None
        if isinstance(keys.scheme, DefaultKeys):
            self._revision_keys = RevisionKeys(keys.scheme)
        self._calls_by_key = WeakValueDictionary[bytes, Call]()  # the calls in progress

        # The traces of pickled results often list the same library versions and nothing else. Once
        # that list has been accepted, later hits need not verify its signature.
        self._verified_versions: tuple[Input, ...] = ()

        # For each key that has recently missed because of a seed, the random generators involved.
        self._generators_by_call = Recent[bytes, list[str]](MAX_REMEMBERED_CALLS)
        # For each key that has recently missed because of a changed library or secret, that change.
        # The user is warned about it before the function runs.
        self._changes_to_announce = Recent[bytes, Changes | None](MAX_REMEMBERED_CALLS)

    @property
    def key_prefix(self) -> bytes:
        """The start of an encoded key, which a `Call.key` lacks."""
        return self._api.space.prefix

    def needs_signature(self, data: bytes) -> bool:
        """Return whether `sign` ties this serialized trace to the key of one call.

        A trace without inputs asks the reader to check nothing, so zeros will do. It then has the
        same bytes for all results, and readers need to check those only once.
        """
        if len(data) > MAX_CACHED_TRACE_BYTES:
            return True  # it is too large to parse quickly
        trace = unpack_trace(data)
        return not trace or bool(trace.inputs)

    def sign(self, call: Call, data: bytes) -> bytes:
        """Return a serialized trace with its signature appended."""
        if not self.needs_signature(data):
            return data + bytes(SIGNATURE_BYTES)
        return signed_trace(self._signing_keys[0], encode_key(call.key), data)

    def drop_outdated(self, entries: dict[int, Envelope], keys: Sequence[bytes]) -> Procedure[None]:
        """Remove from ``entries`` the results that are too old, or whose inputs have changed.

        ``entries`` holds the stored results that a read has found, each under the index of its key
        in ``keys``.
        """
        if self._ttl_s is not None:
            traces = {keys[index]: entry.metadata.trace for index, entry in entries.items()}
            expired_keys = yield from self.find_expired(traces)
            expired_indexes = [index for index in entries if keys[index] in expired_keys]
            for index in expired_indexes:
                del entries[index]

        # The results in a batch mostly have the same trace, so check each distinct trace only once.
        verdicts: dict[object, bool] = {}
        for index, entry in list(entries.items()):
            signed = entry.metadata.trace
            if not signed:
                continue  # the result has no inputs to check

            verdict_key: object = signed[:-SIGNATURE_BYTES]  # each result has its own signature
            if self.kept_changes.has_upgrades:  # which apply only to the results of some code
                verdict_key = verdict_key, code_version_in(keys[index])

            is_valid = verdicts.get(verdict_key)
            if is_valid is None:
                is_valid = yield from self.accepts(keys[index], signed)

                # A refusal may be due to this one result's signature. That does no harm with
                # default keys, because each call that misses then searches its own variants.
                if is_valid or self._keys.scheme.has_variants:
                    verdicts[verdict_key] = is_valid
            if not is_valid:
                del entries[index]

    def find_expired(self, traces: Mapping[bytes, bytes]) -> Procedure[set[bytes]]:
        """Return the keys of the results that are older than the function's present TTL.

        If the user shortens the TTL from a day to an hour, older results are still stored, but must
        not be used. ``traces`` has the signed trace of each result, which records its original TTL.
        """
        if self._ttl_s is None:
            return set()

        # Select the results that were stored with a longer or an unknown TTL.
        has_custom_key = not self._keys.scheme.has_variants
        original_ttls = {}
        for encoded_key, signed in traces.items():
            if has_custom_key and not signed:
                continue  # The user may have stored this value directly, with a TTL of its own.
            trace = unpack_trace(signed[:-SIGNATURE_BYTES]) if signed else Trace()
            if trace is None:
                continue  # It is malformed, and `accepts` refuses it.
            may_be_too_old = trace.ttl_s is None or trace.ttl_s > self._ttl_s
            if may_be_too_old:
                original_ttls[encoded_key] = trace.ttl_s
        if not original_ttls:
            return set()

        # A result's age is its original TTL minus the time that it has left. Asking for that time
        # takes another request, but needs no synchronized clocks.
        peek = PeekOp(list(original_ttls))
        yield peek  # the caller sends the request, and fills in ``peek.ttls``
        return {
            encoded_key
            for encoded_key, remaining_s in zip(peek.keys, peek.ttls, strict=True)
            if _is_older_than(self._ttl_s, original_ttls[encoded_key], remaining_s)
        }

    def accepts(self, encoded_key: bytes, signed_trace: bytes) -> Procedure[bool]:
        """Return whether a cached result is still valid, and if so, prepare for the hit.

        ``signed_trace`` lists the inputs that the result depends on, and ends with a signature.
        Preparing means repeating some side effects of the original run.
        """
        # The signature is verified later, by `find_changes`.
        trace = unpack_trace(signed_trace[:-SIGNATURE_BYTES])
        if trace is None:
            return False  # it is malformed

        # A trace that lists only libraries can be checked quickly. Any other needs a full check.
        if not self._passes_quick_check(trace):
            changes = yield from self._find_changes_without_blocking(
                encoded_key, signed_trace, trace
            )
            if changes.inputs:
                # The same call may have further results, computed from other states of its inputs.
                # Now that inputs are known to vary, have later lookups try those results too.
                if self._keys.scheme.has_variants:
                    self._keys.scheme.searches_all_variants = True

                if all(recorded.kind in _ANNOUNCED for recorded in changes.inputs):
                    self._changes_to_announce.put(without_variant(encoded_key), changes)
                return False

        self.dependencies.add(trace)
        if trace.libraries.used:
            note_hit(trace.libraries)

        # A call may have several stored results. Refusing an earlier one may have queued a warning
        # that the function must run again. This result is a hit, so cancel that warning.
        if self._changes_to_announce:
            self._changes_to_announce.put(without_variant(encoded_key), None)

        # The hit must advance random generators and streams as the original run did.
        # Only note the new states for now. The result may still fail to load, and the function
        # would then have to run from the present states.
        if trace.generator_changes and (scope := current_scope.get()) is not None:
            for change in trace.generator_changes:
                current_state = generators.current_digest(change.generator)[:STATE_BYTES]
                if change.start in (None, current_state):
                    scope.generator_states[change.generator] = change.end
        if trace.streams_read and (scope := current_scope.get()) is not None:
            scope.streams_read[:] = trace.streams_read

        # Any cached function that has made this call depends on the same inputs.
        self._keys.scheme.input_checker.report_to_callers(trace)
        return True

    def _passes_quick_check(self, trace: Trace) -> bool:
        """Return whether a trace lists only unchanged libraries, so that its call is not needed."""
        if self.kept_changes.has_upgrades:
            return False
        if trace.libraries.used and self.libraries.find_changed(trace.libraries):
            return False
        if not trace.inputs:
            return True

        is_safe_to_check = trace.inputs == self._verified_versions
        return is_safe_to_check and not self._keys.scheme.input_checker.find_changed(trace.inputs)

    def _find_changes_without_blocking(
        self, encoded_key: bytes, signed_trace: bytes, trace: Trace
    ) -> Procedure[Changes]:
        """Return the inputs of a stored result that have changed, or that are unsafe to check.

        ``trace`` lists those inputs. ``signed_trace`` is the same list as stored, with its
        signature.
        """
        call = self._find_call(encoded_key)
        if call is None:  # We cannot tell what is safe to check, so report everything as changed.
            return Changes((*trace.inputs, *trace.libraries.used))

        find_changes = partial(self.find_changes, call, signed_trace, trace, self.kept_changes)
        changes: Changes
        reads_files = any(recorded.kind in ON_DISK for recorded in trace.inputs)
        if reads_files:
            # Hand the file reads to the caller, so that they do not block an event loop.
            changes = yield FileWork(find_changes)
        else:
            changes = find_changes()

        # The traces of pickled results often list the same library versions and nothing else.
        # Remember that list, so that the next hit need not verify a signature.
        lists_only_versions = all(recorded.kind is Kind.PICKLED for recorded in trace.inputs)
        if lists_only_versions and not changes.inputs:
            self._verified_versions = trace.inputs
        return changes

    def explain_refusals(self, calls: Iterable[Call]) -> list[Refusal]:
        """Describe why calls have missed, if that was only because of libraries or secrets."""
        if not self._changes_to_announce:
            return []

        keys = [without_variant(self._api.space.encode_key(call.key)) for call in calls]
        all_changes = filter(None, map(self._changes_to_announce.get, keys))
        return list(dict.fromkeys(map(_describe_changes, all_changes)))

    def with_generator_states(self, call: Call, missed: Call | None = None) -> Call | None:
        """Give a call a new key if it has missed because its stored result used another seed.

        A program may loop over ``random.seed(n)``, and make the same call each time. One key has
        room for only a few results, so the new key also covers the states of the random generators.
        If it is a copy of the call with a kept key that has missed, pass that as ``missed``.

        Returns:
            A copy of the call with the new key. None if the call has missed for another reason, or
            if its key already covers those states.
        """
        scheme = self._keys.scheme
        if not self._generators_by_call or not isinstance(scheme, DefaultKeys):
            return None

        missed_key = without_variant(encode_key((missed or call).key))
        names = self._generators_by_call.get(missed_key) or ()
        states = {
            Symbol(SymbolKind.GENERATOR, name): generators.current_digest(name) for name in names
        }
        key_covers_all_states = states.keys() <= call.inputs.keys()  # also if there are none
        if key_covers_all_states:
            return None
        return scheme.with_inputs(call, states)

    def find_objections(self, call: Call, data: bytes, trace: Trace) -> list[str]:
        """Return why a cached result cannot be used: the inputs that are changed or uncheckable.

        The list is empty if the result is valid. This may read files.

        Args:
            call: The reader's call.
            data: The result's trace as it is stored, with its signature.
            trace: The same trace, parsed.
        """
        changes = self.find_changes(call, data, trace, self.kept_changes)
        if changes.are_forbidden:
            reason = (
                "not checked, because the result was stored by someone who does not share "
                f"your {VARIABLE}"
            )
            return [f"{recorded.label} ({reason})" for recorded in changes.inputs]

        descriptions = [recorded.change for recorded in changes.inputs]
        return list(dict.fromkeys(descriptions))  # without duplicates

    def find_changes(
        self, call: Call, signed_trace: bytes, trace: Trace, kept: KeptChanges
    ) -> Changes:
        """Compare the inputs of a stored result with their current states. This may read files.

        The upgrades in the ``kept`` changes are not reported.
        """
        # A stranger could list any of our files in a trace, and learn about it from whether we get
        # a hit. So without a trusted signature, check only what our own call refers to.
        if trace.inputs and not self._has_trusted_signature(call, signed_trace):
            forbidden = self._find_forbidden_input(call, trace.inputs)
            if forbidden is not None:
                return Changes([forbidden], are_forbidden=True)

        started_at = cpu_time()
        changed = self._keys.scheme.input_checker_for(call).find_changed(trace.inputs)
        call.add_file_time(cpu_time() - started_at)

        has_other_seed = any(recorded.kind is Kind.GENERATOR for recorded in changed)
        if has_other_seed:
            # The call is then retried with a key that includes the states of the result's random
            # generators (`with_generator_states`).
            names = [os.fsdecode(each.name) for each in trace.inputs if each.kind is Kind.GENERATOR]
            self._generators_by_call.put(without_variant(encode_key(call.key)), names)

        changed += self.libraries.find_changed_for(trace.libraries, call)
        if kept.has_upgrades and self._revision_keys is not None:
            present = self._revision_keys.code_of(call)
            earlier = call.kept_key.earlier if call.kept_key else present
            paths = kept.ancestors_of(present).get(earlier, ())

            own_trace = replace(
                trace, libraries=select_libraries(trace.libraries, call.library_packages)
            )
            checker = self._keys.scheme.input_checker
            return Changes(drop_kept_upgrades(changed, own_trace, paths, checker))
        return Changes(changed)

    def _find_forbidden_input(self, call: Call, inputs: Sequence[Input]) -> Input | None:
        """Return the first input that is unsafe to check for an untrusted writer, or None.

        Only what our own call refers to is safe. The writer could otherwise list any file, and
        learn about it from whether we have a hit.
        """
        from .unsigned_traces import InputAllowlist  # noqa: PLC0415

        # Directory listings come first, because allowing one also allows the files in it.
        sensitive = [recorded for recorded in inputs if not _is_harmless(recorded)]
        sensitive.sort(key=lambda recorded: recorded.kind is not Kind.LISTING)
        if not sensitive:
            return None

        scheme = self._keys.scheme
        if not isinstance(scheme, DefaultKeys):
            return sensitive[0]  # with a custom key, we do not know what the call refers to

        allowlist = InputAllowlist(scheme, call, sensitive)
        for recorded in sensitive:
            if not allowlist.allows(recorded):
                return recorded
        return None

    def _find_call(self, encoded_key: bytes) -> Call | None:
        """Return the call in progress that has this key, if any."""
        scheme = self._keys.scheme
        if not isinstance(scheme, DefaultKeys):
            # With a custom key, only the key itself matters, so a call without arguments will do.
            key = encoded_key.removeprefix(self._api.space.prefix)
            return Call(args=(), kwargs={}, key=key)

        # One call may have several results, whose keys differ in the last digit (the variant).
        wanted_key = without_variant(encoded_key)
        known_call = self._calls_by_key.get(wanted_key)
        if known_call is not None:
            return known_call

        # Index all calls in progress at once. In a batch, each of the other items is looked up
        # next, and can then be found without another search.
        space = self._api.space
        calls_by_key = {
            without_variant(space.encode_key(call.key)): call for call in scheme.calls_in_progress()
        }
        self._calls_by_key.update(calls_by_key)
        return calls_by_key.get(wanted_key)

    def _has_trusted_signature(self, call: Call, data: bytes) -> bool:
        """Return whether any of the reader's keys has signed the trace in ``data``."""
        cache_key = encode_key(call.key)
        unsigned = data[:-SIGNATURE_BYTES]
        return any(
            hmac.compare_digest(signed_trace(signing_key, cache_key, unsigned), data)
            for signing_key in self._signing_keys
        )

    @cached_property
    def _signing_keys(self) -> tuple[bytes, ...]:
        """The secret keys whose signatures this client trusts. The first is used for signing.

        They are the client's own keys, followed by those in the user's local cache directory.
        """
        # These imports are deferred, because a client that checks no trace never needs them.
        from tiercluster.operations import local_directory  # noqa: PLC0415
        from tiercluster.procedures.local_secret import LocalSecret, existing_keys  # noqa: PLC0415

        try:
            secret = self._api.options.secret
            if not secret:  # none is configured, so use the one in the user's cache directory
                directory = local_directory.LocalDirectory(local_directory.default_parent())
                secret = LocalSecret(directory)
            return (*secret.keys(), *existing_keys(self._api.store.directory))
        except SerializationError:  # the local secret can be neither read nor created
            return (_FALLBACK_KEY,)


def _is_older_than(limit_s: float, stored_ttl_s: float | None, remaining_s: float | None) -> bool:
    """Return whether a result may be older than a limit, given its first and its remaining TTL."""
    if remaining_s is None:
        return True
    if stored_ttl_s is None:  # version 0.1 did not record it
        return remaining_s > limit_s
    return stored_ttl_s - remaining_s > limit_s


def _describe_changes(changes: Changes) -> Refusal:
    """Describe why a result is computed again, although its code and its data are unchanged."""
    if changes.are_forbidden:
        remedy = f"To share such results, set {VARIABLE} to a secret that you both have"
        return Refusal(Caveat(_UNSIGNED, remedy=remedy), is_upgrade=False)

    # A library is listed twice if the result's pickle needs it, too.
    changed = changes.inputs
    pickled = [recorded for recorded in changed if recorded.kind is Kind.PICKLED]
    subject = listed(list(dict.fromkeys(recorded.change for recorded in pickled or changed)))
    if pickled:
        remedy = "To keep results across upgrades, return plain data instead of a library's objects"
    else:
        option = untracked_option(recorded.option for recorded in changed)
        remedy = f"If that change cannot affect the result, pass {option} to use the result again"

    is_upgrade = all(recorded.kind in (Kind.LIBRARY, Kind.PICKLED) for recorded in changed)
    return Refusal(Caveat(_RECOMPUTES, subject, remedy), is_upgrade)


def signed_trace(secret: bytes, key: bytes, data: bytes) -> bytes:
    """Append an HMAC that binds a serialized trace to the cache key of its result.

    The HMAC omits the namespace and the last digit of a default key, because importing an archive
    may change both.
    """
    if parse_default_key(key):
        key = without_variant(key)

    # The key's length marks where the key ends and the data begins.
    message = b"trace %d %b%b" % (len(key), key, data)
    return data + hmac.digest(secret, message, "sha256")[:SIGNATURE_BYTES]


def _is_harmless(recorded: Input) -> bool:
    """Return whether any trace may check this input: a test double, or the version of Python."""
    # Default keys reveal the version of Python anyway.
    is_python_version = recorded.kind is Kind.PICKLED and recorded.name == PYTHON.encode()
    return is_python_version or recorded.kind is Kind.DOUBLE
