"""Signs and checks *traces*, the stored lists of the files and variables that results depend on.

A trace tells the reader what to look at, and its writer can see whether the call then hits. So a
trace is followed freely only if one of the reader's secrets has signed it. Any other may ask only
about what the reader's own call names (`unsigned_traces`). If it asks for more, it is a miss
whatever the answers.

See docs/design/inputs.md#trust.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Sequence
from functools import cached_property, partial
from typing import NamedTuple
from weakref import WeakValueDictionary, ref

from tiercluster.calls.api import Api
from tiercluster.common.clock import cpu_time
from tiercluster.common.recent import Recent
from tiercluster.errors import SerializationError
from tiercluster.memoize.code.libraries import PYTHON
from tiercluster.memoize.inputs.traces import (
    MAX_CACHED_TRACE_BYTES,
    ON_DISK,
    SIGNATURE_BYTES,
    Input,
    Kind,
    Trace,
    unpack_trace,
)
from tiercluster.operations.steps import FileWork, Procedure
from tiercluster.values.keys import encode_key
from tiercluster.values.result_keys import parse_default_key, without_variant
from tiercluster.values.signed import VARIABLE

from .advisories import MAX_REMEMBERED
from .call import Call
from .default_keys import DefaultKeys
from .function_keys import FunctionKeys
from .unsigned_traces import InputAllowlist

_FALLBACK_KEY = secrets.token_bytes()  # the signing key if none can be kept on the disk


class _Comparison(NamedTuple):
    """Records that a result's library versions and secrets were compared with the current ones.

    Attributes:
        call: If secrets were compared, the call during which the outcome is valid. A program may
            switch to another secret between two calls.
    """

    call: ref[Call] | None

    @property
    def is_permanent(self) -> bool:
        return self.call is None

    @property
    def is_valid(self) -> bool:
        return self.call is None or self.call() is not None


class Trust:
    """Signs and checks the traces of one function.

    The signature keeps other writers of the cache from making a reader probe arbitrary files.
    """

    def __init__(self, api: Api, keys: FunctionKeys) -> None:
        self._api = api
        self._keys = keys
        self._calls_by_key = WeakValueDictionary[bytes, Call]()
        # Most pickles of a function need the same library versions. The signature is verified only
        # the first time that these are checked.
        self._verified_versions: tuple[Input, ...] = ()
        self._comparisons = Recent[tuple[Input, ...], _Comparison](MAX_REMEMBERED)

    def needs_signature(self, data: bytes) -> bool:
        """Return whether `sign` ties this serialized trace to the key of one call.

        A trace without inputs asks the reader to check nothing, so zeros will do. It then has the
        same bytes for all results, and readers need to check those only once.
        """
        return not _parse_if_without_inputs(data)

    def sign(self, call: Call, data: bytes) -> bytes:
        """Return a serialized trace with its signature appended."""
        if not self.needs_signature(data):
            return data + bytes(SIGNATURE_BYTES)
        return signed_trace(self._signing_keys[0], encode_key(call.key), data)

    def accepts(self, encoded_key: bytes, data: bytes) -> Procedure[bool]:
        """Return whether a cached result is still valid, given the list of its inputs in ``data``.

        If so, repeat the warnings from its computation, and report its inputs to the cached
        functions that are running around this call.
        """
        key_deriver = self._keys.scheme
        recorded = unpack_trace(data[:-SIGNATURE_BYTES])  # `_check_inputs` verifies the signature
        if recorded is None:
            return False  # the data is malformed

        if recorded.inputs:
            are_unchanged = yield from self._check_inputs(encoded_key, data, recorded)
            if not are_unchanged:
                # The same call may have further results, computed from other states of its inputs.
                # Now that inputs are known to vary, have later lookups try those results too.
                if key_deriver.has_variants:
                    key_deriver.searches_all_variants = True
                return False
            key_deriver.input_checker.report_to_callers(recorded.inputs)

        self._repeat_warnings(recorded)
        if recorded.advisories:  # library versions and secrets, whose change causes only a warning
            self._warn_about_changes(encoded_key, recorded.advisories)
        return True

    def _repeat_warnings(self, trace: Trace) -> None:
        """Show the warnings that were stored with a result, unless ``untracked=`` silences them."""
        untracked = self._keys.scheme.input_checker.untracked
        for caveat in trace.caveats:
            if caveat.name not in untracked:
                self._keys.caveats.add(caveat)

    def _warn_about_changes(self, encoded_key: bytes, recorded: tuple[Input, ...]) -> None:
        """Warn if library versions or secrets have changed since a cached result was computed."""
        advisories = self._keys.advisories
        advisories.report_to_callers(recorded)

        last_comparison = self._comparisons.get(recorded)
        if last_comparison is not None and last_comparison.is_valid:
            return  # any warnings have been given already

        # The current value of a secret may be in the call's arguments.
        has_secrets = any(advisory.kind is Kind.SECRET for advisory in recorded)
        call = self._find_call(encoded_key) if has_secrets else None

        changed = advisories.find_changed(recorded, call)
        warnings = [advisories.warning_for(advisory) for advisory in changed]
        self._keys.caveats.add(*warnings)

        # Library versions need no further comparison. Secrets do, once this call has ended.
        valid_during = ref(call) if call else None
        self._comparisons.put(recorded, _Comparison(valid_during))

    def is_lasting(self, data: bytes) -> bool:
        """Return whether a trace that was just accepted needs no check at further hits.

        That is so if it lists only library versions, and those have been compared.
        """
        trace = _parse_if_without_inputs(data[:-SIGNATURE_BYTES])
        if trace is None:
            return False
        comparison = self._comparisons.get(trace.advisories)
        return comparison is not None and comparison.is_permanent

    def find_objections(self, call: Call, data: bytes, trace: Trace) -> list[str]:
        """Return why a cached result cannot be used: the inputs that are changed or uncheckable.

        The list is empty if the result is valid. This may read files.

        Args:
            call: The reader's call.
            data: The list of the result's inputs as it is stored, with its signature.
            trace: The same list, parsed.
        """
        # An untrusted writer may have us check only what our own call refers to.
        if not self._has_trusted_signature(call, data):
            forbidden = self._find_forbidden_input(call, trace.inputs)
            if forbidden is not None:
                reason = (
                    "not checked, because the result was stored by someone who does not share "
                    f"your {VARIABLE}"
                )
                return [f"{forbidden.label} ({reason})"]

        started_at = cpu_time()
        changed = self._keys.scheme.input_checker_for(call).find_changed(trace.inputs)
        call.add_file_time(cpu_time() - started_at)

        descriptions = [recorded.change for recorded in changed]
        return list(dict.fromkeys(descriptions))  # without duplicates

    def _check_inputs(self, encoded_key: bytes, data: bytes, trace: Trace) -> Procedure[bool]:
        """Return whether the inputs that a cached result lists are verifiably unchanged.

        The answer is also False if an untrusted writer has listed inputs that are unsafe to check.
        ``data`` is the signed form of ``trace``.
        """
        # Most results list only the library versions that their pickle needs. If an earlier result
        # had the same list, it is already known to be safe to check.
        if trace.inputs == self._verified_versions:
            return not self._keys.scheme.input_checker.find_changed(trace.inputs)

        call = self._find_call(encoded_key)
        if call is None:
            return False  # without the call, we cannot tell what is safe to check

        find_problems = partial(self.find_objections, call, data, trace)
        if any(recorded.kind in ON_DISK for recorded in trace.inputs):
            # Hand the file reads to the caller, so that they do not block an event loop.
            changed_or_unsafe_inputs = yield FileWork(find_problems)
        else:
            changed_or_unsafe_inputs = find_problems()
        if changed_or_unsafe_inputs:
            return False

        # An input of the kind PICKLED is the version of a library that the pickle needs.
        lists_only_versions = all(recorded.kind is Kind.PICKLED for recorded in trace.inputs)
        if lists_only_versions:
            self._verified_versions = trace.inputs
        return True

    def _find_forbidden_input(self, call: Call, inputs: Sequence[Input]) -> Input | None:
        """Return the first input that is unsafe to check for an untrusted writer, or None.

        Only what our own call refers to is safe. The writer could otherwise list any file, and
        learn about it from whether we have a hit.
        """
        sensitive = [recorded for recorded in inputs if not _is_harmless(recorded)]
        if not sensitive:
            return None

        # Move directory listings to the front, because allowing one also allows the files in it.
        sensitive.sort(key=lambda recorded: recorded.kind is not Kind.LISTING)

        key_deriver = self._keys.scheme
        if not isinstance(key_deriver, DefaultKeys):
            return sensitive[0]  # with a custom key, we do not know what the call refers to

        allowlist = InputAllowlist(key_deriver, call, sensitive)
        for recorded in sensitive:
            if not allowlist.allows(recorded):
                return recorded
        return None

    def _find_call(self, encoded_key: bytes) -> Call | None:
        """Return the call in progress that has this key, if any."""
        key_deriver = self._keys.scheme
        if not isinstance(key_deriver, DefaultKeys):
            # With a custom key, only the key itself matters, so a call without arguments will do.
            key = encoded_key.removeprefix(self._api.space.prefix)
            return Call(args=(), kwargs={}, key=key)

        # Ignore the key's last digit, which only numbers the results of one call.
        wanted_key = without_variant(encoded_key)
        known_call = self._calls_by_key.get(wanted_key)
        if known_call is not None:
            return known_call

        # Index all calls in progress at once, since the other items of a batch will be next.
        calls_by_key = {}
        for weak_reference in key_deriver.calls.copy():
            call = weak_reference()
            if call is not None and call.key:
                calls_by_key[without_variant(self._api.space.encode_key(call.key))] = call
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
        """The client's signing keys, followed by the user's local ones. The first key signs."""
        # Imported late: a client that checks no trace needs nothing of a local cache.
        from tiercluster.calls.local_secret import LocalSecret, existing_keys  # noqa: PLC0415
        from tiercluster.operations import local_directory  # noqa: PLC0415

        try:
            secret = self._api.options.secret
            if not secret:  # none is configured, so use the one in the user's cache directory
                directory = local_directory.LocalDirectory(local_directory.default_parent())
                secret = LocalSecret(directory)
            return (*secret.keys(), *existing_keys(self._api.store.directory))
        except SerializationError:  # the local secret can be neither read nor created
            return (_FALLBACK_KEY,)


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


def _parse_if_without_inputs(packed: bytes) -> Trace | None:
    """Parse a serialized trace that holds only what is needed for warnings.

    Return None if it lists inputs to check, or is too large to parse quickly.
    """
    if len(packed) > MAX_CACHED_TRACE_BYTES:
        return None
    trace = unpack_trace(packed)
    return trace if trace and not trace.inputs else None


def _is_harmless(recorded: Input) -> bool:
    """Return whether any trace may check this input: a test double, or the version of Python."""
    # Default keys reveal the version of Python anyway.
    is_python_version = recorded.kind is Kind.PICKLED and recorded.name == PYTHON.encode()
    return is_python_version or recorded.kind is Kind.DOUBLE
