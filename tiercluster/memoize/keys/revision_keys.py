"""Separates the code in a call's key from the rest, and derives the key for other code."""

from __future__ import annotations

import sys
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from inspect import Parameter
from itertools import islice
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.memoize.catalog.revisions import Code, Hashes, PassedCode, Revision, Value
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import read_or_empty
from tiercluster.memoize.code.origins import file_of, globals_in, module_name
from tiercluster.memoize.reach.findings import LibraryUse
from tiercluster.memoize.reach.imports import split_at_loaded_module
from tiercluster.memoize.reach.indexed_variables import symbols_of_items
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.reach.selections import format_chain
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.values.classes import module_of

from .argument_hashes import argument_symbol
from .call import Call, ItemKey, KeptKey
from .default_keys import DefaultKeys, format_key, hash_key_inputs
from .errors import NoKey
from .key_settings import TAGS_LABEL
from .library_inputs import DOCUMENTATION

if TYPE_CHECKING:
    from tiercluster.memoize.code.assignments import Assignments

MAX_REMEMBERED_CODES: Final = 64
MAX_VALUES: Final = 200  # in a revision; any other global that differs counts as edited
NO_DEFAULT: Final = b""

_CODE_TYPES = (FunctionType, ModuleType, type)


class Variable(NamedTuple):
    """A global or a class attribute that a call's code reads.

    Attributes:
        name: The global that holds the value, or the class.
        lookups: What the code reads of the value, such as ``.model``, which its hash depends on.
    """

    digest: bytes
    namespace: Mapping[str, Any]
    name: str
    lookups: list[str]

    def hash_origin(self, assignments: Assignments) -> bytes:
        return digest_of([assignments.hash_origin(self.namespace, self.name), self.lookups])[:8]


class Description(NamedTuple):
    """A call's revision without its versions, values and ``source``, which take file reads.

    Attributes:
        source_files: The files of the call's code; None if some code has no file.
        variables: By label.
    """

    revision: Revision
    source_files: list[str] | None
    variables: Mapping[str, Variable]

    def read_values(self) -> tuple[Value, ...]:
        """Return the revision's ``values``. This parses files."""
        from tiercluster.memoize.code.assignments import Assignments  # noqa: PLC0415

        assignments = Assignments()
        return tuple(
            Value(label, variable.digest, variable.hash_origin(assignments))
            for label, variable in self.variables.items()
        )

    def find_chosen_values(
        self, earlier: Revision, history: Sequence[Revision], assignments: Assignments
    ) -> dict[str, bytes]:
        """Return the values that differed in an earlier revision because its run has chosen them.

        That is so if nobody has edited the global since, or if the global has had several values
        without an edit. Such a value may come from a command line, for example.
        """
        chosen = {}
        for value in earlier.values:
            variable = self.variables.get(value.label)
            if variable is None or variable.digest == value.digest:
                continue

            # Look for a value that differs from either side, although it has the same origin.
            present = Value(value.label, variable.digest, variable.hash_origin(assignments))
            if any(
                (other.label, other.origin) == (side.label, side.origin) and other != side
                for revision in history
                for other in revision.values
                for side in (value, present)
            ):
                chosen[value.label] = value.digest
        return chosen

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
            values=(),
            passed_code=tuple(passed_code),
            argument_modules=tuple(sorted(call.modules)),
            user_modules=tuple(sorted(file_by_module)),
            source=None,
            first_used_at=now,
            used_at=now,
        )
        source_files = None if None in file_by_module.values() else files
        namespace_by_module = {module_name(namespace): namespace for namespace in namespaces}
        return Description(revision, source_files, _find_variables(call, namespace_by_module))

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
        if any(code.imports.source_files for code in call.reachable_code):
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


def _find_variables(call: Call, namespaces: Mapping[str, Mapping[str, Any]]) -> dict[str, Variable]:
    """Find the data that a call's code reads in those of these modules that have a file."""
    lookups_by_name = defaultdict[str, set[str]](set)
    for code in call.reachable_code:
        for function in code.definitions.functions:
            for use in analyze(function.__code__).uses:
                if use.is_global:
                    for name in (use.name, *use.attribute_path):
                        lookups_by_name[name].add(format_chain(use.lookup_chain))

    variables = {}
    for code in call.reachable_code:
        for symbol, digest in code.digests_by_symbol.items():
            # A label such as "global shop.RATE" or "attribute shop.Order.RATE" names the module.
            owner, _, name = symbol.name.rpartition(".")
            if symbol.kind is SymbolKind.ATTRIBUTE:
                owner, _, name = owner.rpartition(".")
            elif symbol.kind is not SymbolKind.GLOBAL:
                continue

            namespace = namespaces.get(owner, {})
            is_code = symbol.kind is SymbolKind.GLOBAL and type(namespace.get(name)) in _CODE_TYPES
            if name.isidentifier() and file_of(namespace) and not is_code:
                lookups = sorted(lookups_by_name[name])
                variables[str(symbol)] = Variable(digest, namespace, name, lookups)
    return dict(islice(variables.items(), MAX_VALUES))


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
