"""Separates the code in a call's key from the rest, and derives the key for other code."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from copy import copy
from inspect import Parameter
from typing import Any, Final

from tiercluster.common.recent import Recent
from tiercluster.memoize.catalog.revisions import Code, Hashes
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.reach.findings import LibraryUse
from tiercluster.memoize.reach.indexed_variables import symbols_of_items
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.symbols import Symbol, SymbolKind

from .argument_hashes import argument_symbol
from .call import Call, ItemKey, KeptKey
from .default_keys import DefaultKeys, format_key, hash_key_inputs
from .errors import NoKey
from .key_settings import TAGS_LABEL
from .library_inputs import DOCUMENTATION

MAX_REMEMBERED_CODES: Final = 64
NO_DEFAULT: Final = b""


class RevisionKeys:
    """Finds the code in one function's keys, and gives its calls the keys of earlier code."""

    def __init__(self, scheme: DefaultKeys) -> None:
        self._scheme = scheme
        self._codes = Recent[object, Code](MAX_REMEMBERED_CODES)

    def code_of(self, call: Call) -> Code:
        """Return the code in a call's finished key. For an item, that includes the shared code."""
        if call.kept_key is not None:
            return call.kept_key.present

        whole = call.shared_call or call
        function_code = whole.reachable_code[0]
        inputs = self._select_code(whole, whole.inputs)
        item_digest = b""
        item_inputs: Hashes = ()
        if call.item_key is not None:
            item_digest = call.item_key.code_digest or b""
            item_inputs = self._select_code(call, call.item_key.inputs)

        # The other fields follow from these, and take longer to work out.
        cache_key = (call.version, function_code.digest, inputs, item_digest, item_inputs)
        code = self._codes.get(cache_key)
        if code is None:
            code = Code(
                version=call.version,
                digest=function_code.digest,
                inputs=inputs,
                parameters=self._hash_defaults(),
                selections=tuple(sorted(map(str, symbols_of_items(function_code)))),
                invalidation=self._hash_invalidation(call),
                item_digest=item_digest,
                item_inputs=item_inputs,
            )
            self._codes.put(cache_key, code)
        return code

    def _select_code(self, call: Call, inputs: Mapping[Symbol, bytes]) -> Hashes:
        """Return the hashes of code among a key's inputs."""
        # A module that only some calls import is in the key as a file, until it is loaded.
        module_files = [
            self._scheme.external.file_symbol(path)
            for code in call.reachable_code
            for path in code.imports.source_files
        ]
        hashes = []
        for symbol, digest in inputs.items():
            if symbol.kind is SymbolKind.CODE or symbol in DOCUMENTATION or symbol in module_files:
                hashes.append((str(symbol), digest))
        return tuple(sorted(hashes))

    def _hash_defaults(self) -> Hashes:
        arguments = self._scheme.arguments
        hashes = []
        for argument in self._scheme.settings.parameters.with_defaults():
            digest = NO_DEFAULT
            if argument.default is not Parameter.empty:
                with suppress(NoKey):
                    digest = arguments.fingerprint(argument, arguments.new_hasher()).digest
            hashes.append((str(argument_symbol(argument.name)), digest))
        return tuple(hashes)

    def _hash_invalidation(self, call: Call) -> bytes:
        inherited = {
            repr(options)
            for code in call.reachable_code
            for callee in code.definitions.cached_functions
            if (options := callee._options_for_callers())
        }
        return digest_of([self._scheme.settings.option_digests[TAGS_LABEL], sorted(inherited)])

    def with_earlier_code(self, call: Call, kept_key: KeptKey) -> Call:
        """Return a copy of a call with the key that it would have had with the earlier code."""
        present, earlier = kept_key
        other = copy(call)
        other.kept_key = kept_key
        other.version = earlier.version
        other.variant = 0

        whole = call.shared_call or call
        inputs = _translate(whole.inputs, kept_key, present.inputs, earlier.inputs)

        # A default is a part of the code, so an argument that was left out gets the earlier one.
        if present.parameters != earlier.parameters:
            for name in self._scheme.settings.parameters.left_out(whole.args, whole.kwargs):
                inputs.pop(argument_symbol(name), None)
            inputs = {label: default for label, default in earlier.parameters if default} | inputs
        other.key = format_key(other, hash_key_inputs(earlier.digest, inputs))

        # An item that holds code or paths adds a key of its own; see `complete_items`.
        if call.item_key is not None:
            shared_key_suffix = other.key.removeprefix(other.group_prefix)
            item_inputs = _translate(
                call.item_key.inputs, kept_key, present.item_inputs, earlier.item_inputs
            )
            item_key = format_key(other, hash_key_inputs(earlier.item_digest or None, item_inputs))
            other.key = format_key(other, digest_of([shared_key_suffix, item_key]))

        self._scheme.list_as_in_progress(other)
        return other

    def call_without_arguments(
        self,
        passed_code: Mapping[Symbol, Any],
        item_code: Mapping[Symbol, Any],
        argument_modules: frozenset[str],
        values: Mapping[str, bytes],
    ) -> Call:
        """Return a call that has the code of a real one, for `code_of`. This may read files.

        Args:
            passed_code: The user's classes and functions that the real call's arguments hold.
            item_code: Those that an item of its batch holds.
            argument_modules: The libraries' modules that define the objects in its arguments.
            values: The hashes to assume for some globals instead of their present ones, by label.

        Raises:
            SerializationError: The code cannot be hashed.
        """
        scheme = self._scheme
        call = Call(args=(), kwargs={})
        function_code = scheme.code.current_version().reach
        scheme.code.check_fully_hashed(function_code)

        # Analyze the code in the arguments first, so that its globals can be replaced as well.
        analyses: dict[int, Reach] = {}
        all_code, _ = scheme.code.hash_definitions(passed_code, [function_code], analyses)
        scheme.code.hash_definitions(item_code, all_code, analyses)
        analyses = {key: _with_values(code, values) for key, code in analyses.items()}
        function_code = _with_values(function_code, values)

        call.version = scheme.code.version_for(function_code)
        call.reachable_code, inputs = scheme.code.hash_definitions(
            passed_code, [function_code], analyses
        )
        call.passed_code = passed_code
        call.modules = argument_modules
        call.libraries = (LibraryUse(argument_modules, classes=frozenset()),)
        call.inputs = inputs | scheme.libraries.hash_inputs(call)
        if call.has_external_inputs:
            call.inputs |= scheme.external.evaluate_dependencies(call, has_arguments=False)
            scheme.external.hash_files_and_urls(call)
        if not item_code:
            return call

        item = copy(call)
        item.shared_call = call
        item.libraries = ()
        inputs = scheme.hash_item_code(item, call, item_code, analyses)
        first_in_item = item.reachable_code[len(call.reachable_code)]
        item.item_key = ItemKey(first_in_item.digest, inputs, item_code)
        return item


def _with_values(code: Reach, values: Mapping[str, bytes]) -> Reach:
    """Return a reach as it would be if some of its variables had other hashes."""
    if values.keys().isdisjoint(code.digests_by_label):
        return code

    other = copy(code)
    other.digests_by_symbol = {
        symbol: values.get(symbol, digest) for symbol, digest in code.digests_by_symbol.items()
    }
    other.digests_by_label = {
        label: values.get(label, digest) for label, digest in code.digests_by_label.items()
    }
    other.digest = digest_of(sorted(other.digests_by_label.items()))
    return other


def _translate(
    inputs: Mapping[Symbol, bytes], kept_key: KeptKey, present_code: Hashes, earlier_code: Hashes
) -> dict[str, bytes]:
    """Replace the code among a key's inputs by earlier code, and undo any renaming of the rest."""
    present, earlier = kept_key

    # A required parameter is identified by its position, as in the start of the key. `keep` refuses
    # a change in which that is ambiguous. A label that both sides have always stands for itself.
    earlier_labels: dict[str, str] = {}
    for ours, theirs in (
        (_required_parameters(present), _required_parameters(earlier)),
        (present.selections, earlier.selections),
    ):
        for our_label, their_label in zip(ours, theirs, strict=False):
            if our_label not in theirs and their_label not in ours:
                earlier_labels[our_label] = their_label

    code_labels = dict(present_code)
    other_inputs = {
        earlier_labels.get(symbol, symbol): digest
        for symbol, digest in inputs.items()
        if symbol not in code_labels
    }
    # The other inputs come last, so that a forged change cannot replace the hash of a file.
    return dict(earlier_code) | other_inputs


def _required_parameters(code: Code) -> tuple[str, ...]:
    return tuple(label for label, default in code.parameters if default == NO_DEFAULT)
