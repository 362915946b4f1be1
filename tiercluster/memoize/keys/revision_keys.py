"""Separates the code in a call's key from the rest, and derives the key for other code."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from copy import copy
from dataclasses import replace
from inspect import Parameter
from types import ModuleType
from typing import Any, Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.memoize.catalog.revisions import Code, Hashes, PassedCode, Revision
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import read_or_empty
from tiercluster.memoize.code.origins import file_of, globals_in, module_name
from tiercluster.memoize.reach.findings import LibraryUse
from tiercluster.memoize.reach.imports import split_at_loaded_module
from tiercluster.memoize.reach.indexed_variables import symbols_of_items
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.values.classes import module_of

from .argument_hashes import argument_symbol
from .call import Call, ItemKey, KeptKey
from .default_keys import DefaultKeys, format_key, hash_key_inputs
from .errors import NoKey
from .key_settings import TAGS_LABEL
from .library_inputs import DOCUMENTATION

MAX_REMEMBERED_CODES: Final = 64
NO_DEFAULT: Final = b""


class Description(NamedTuple):
    """A call's revision without its versions and its ``source``, which take file reads.

    Attributes:
        source_files: The files of the call's code; None if some code has no file.
    """

    revision: Revision
    source_files: list[str] | None

    def with_source(self) -> Revision:
        """Return the revision with the hash of its files."""
        if self.source_files is None:
            return self.revision
        digests = {digest_of(read_or_empty(path)) for path in self.source_files}
        return replace(self.revision, source=digest_of(sorted(digests)))


class RevisionKeys:
    """Describes the code of one function's calls, and gives them the keys of earlier code."""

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
        return tuple(
            sorted(
                (str(symbol), digest)
                for symbol, digest in inputs.items()
                if symbol.kind is SymbolKind.CODE
                or symbol in DOCUMENTATION
                or symbol in module_files
            )
        )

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

    def describe(self, call: Call) -> Description:
        """Return a call's revision, without the parts that take file reads."""
        whole = call.shared_call or call
        item_code = call.item_key.passed_code if call.item_key else {}
        passed_code = [
            *(_name_passed(*each, is_in_item=False) for each in sorted(whole.passed_code.items())),
            *(_name_passed(*each, is_in_item=True) for each in sorted(item_code.items())),
        ]

        # Find the modules of all code and globals. A function knows its globals even if its module
        # is a script that has since been replaced.
        namespaces: list[Mapping[str, Any]] = []
        for code in call.reachable_code:
            namespaces += [function.__globals__ for function in code.definitions.functions]
            modules = [sys.modules.get(module_of(cls)) for cls in code.definitions.classes]
            for symbol in (*code.variables, *code.indexed_variables):
                if symbol.kind is SymbolKind.GLOBAL:
                    modules.append(split_at_loaded_module(symbol.name)[0])
            namespaces += filter(None, map(globals_in, modules))

        file_by_module = {module_name(namespace): file_of(namespace) for namespace in namespaces}
        files = [file for file in file_by_module.values() if file is not None]
        files += [path for code in call.reachable_code for path in code.imports.source_files]

        now = time.time()
        revision = Revision(
            code=self.code_of(call),
            versions=(),
            passed_code=tuple(passed_code),
            argument_modules=tuple(sorted(call.modules)),
            user_modules=tuple(sorted(file_by_module)),
            source=None,
            first_used_at=now,
            used_at=now,
        )
        return Description(revision, None if None in file_by_module.values() else files)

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
    ) -> Call:
        """Return a call that has the code of a real one, for `code_of`. This may read files.

        Args:
            passed_code: The user's classes and functions that the real call's arguments hold.
            item_code: Those that an item of its batch holds.
            argument_modules: The libraries' modules that define the objects in its arguments.

        Raises:
            SerializationError: The code cannot be hashed.
        """
        scheme = self._scheme
        call = Call(args=(), kwargs={})
        function_code, call.version = scheme.code.current_version()
        scheme.code.check_fully_hashed(function_code)

        call.reachable_code, inputs = scheme.code.hash_definitions(passed_code, [function_code], {})
        call.passed_code = passed_code
        call.modules = argument_modules
        call.libraries = (LibraryUse(argument_modules, classes=frozenset()),)
        call.inputs = inputs | scheme.libraries.hash_inputs(call)
        if any(code.imports.source_files for code in call.reachable_code):
            scheme.external.hash_files_and_urls(call)
        if not item_code:
            return call

        item = copy(call)
        item.shared_call = call
        item.libraries = ()
        inputs = scheme.hash_item_code(item, call, item_code, cache={})
        first_in_item = item.reachable_code[len(call.reachable_code)]
        item.item_key = ItemKey(first_in_item.digest, inputs, item_code)
        return item


def _name_passed(symbol: Symbol, definition: Any, *, is_in_item: bool) -> PassedCode:
    if isinstance(definition, ModuleType):
        return PassedCode(str(symbol), module_name(globals_in(definition)), "", is_in_item)

    qualname = str(getattr(definition, "__qualname__", "<unknown>"))
    return PassedCode(str(symbol), str(module_of(definition)), qualname, is_in_item)


def _translate(
    inputs: Mapping[Symbol, bytes], kept_key: KeptKey, present_code: Hashes, earlier_code: Hashes
) -> dict[str, bytes]:
    """Replace the code among a key's inputs by earlier code, and undo any renaming of the rest."""
    present, earlier = kept_key
    earlier_labels = _pair_renamed(present.selections, earlier.selections)
    earlier_labels |= _pair_renamed(_required_parameters(present), _required_parameters(earlier))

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


def _pair_renamed(present: tuple[str, ...], earlier: tuple[str, ...]) -> dict[str, str]:
    """Map the labels that only the present code has to those that only the earlier code has."""
    added = [label for label in present if label not in earlier]
    removed = [label for label in earlier if label not in present]
    return dict(zip(added, removed, strict=True)) if len(added) == len(removed) else {}
