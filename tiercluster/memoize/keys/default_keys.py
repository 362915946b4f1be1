"""Derives the default cache key of a call from its arguments, code, variables and files.

    shop.price:{arguments}:version:inputs
    '-prefix--'
    '------group---------'

``arguments`` is a hash of the arguments, in which code and files appear only by name. ``version``
stands for the function's code and variables, and ``inputs`` is a hash of everything. So the results
that differ only in code, globals and files form a *group*. The braces put a group into one slot of
the cluster, so that one request can delete it.

This module assembles keys. The hashes come from `argument_hashes`, `code_hashes` and
`external_inputs`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from importlib import import_module
from typing import Any, Final
from weakref import ref

from tiercluster.common.clock import cpu_time, monotonic
from tiercluster.errors import SerializationError
from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.memoize.code.origins import globals_in
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.fingerprints import Description
from tiercluster.memoize.hashing.models import torch_mode
from tiercluster.memoize.inputs import environment
from tiercluster.memoize.inputs.traces import InputChecker
from tiercluster.memoize.inputs.watching import is_watched
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.values.classes import current_scope
from tiercluster.values.result_keys import with_variant

from .argument_hashes import ArgumentHasher, argument_symbol
from .arguments import Argument
from .call import Call
from .code_hashes import CodeHasher
from .errors import ImportedLate, NoKey
from .external_inputs import ExternalInputs
from .key_settings import KeySettings

# The answers of `DefaultKeys.slowest_input` that do not name a value.
CODE: Final = "its code"
FILES: Final = "its files"

_TORCH_MODE = Symbol(SymbolKind.OTHER, "no_grad or autocast of PyTorch")
_WATCH_OPTION = Symbol(SymbolKind.OPTION, "watch")


class DefaultKeys:
    """Derives the cache keys for the calls of one function.

    A key takes up to two steps. `call` does everything that needs no I/O, which is enough for most
    functions. If the key also depends on files or URLs, `complete` adds those.

    Args:
        settings: The function and its options.
        watch: The option of `Client.cached`.

    Attributes:
        arguments: Hashes the arguments.
        code: Hashes the code and the variables that it reads.
        external: Hashes the files, and whatever ``depends_on`` lists.
        input_checker: Checks whether the inputs recorded with a result are unchanged here.
        has_variants: Always True: a call may have several results (`calls/variants.py`).
        searches_all_variants: Whether misses also try the other results that are stored for the
            same call. This is set once a read has found a result whose inputs had changed.
        calls: The calls in progress, among which `Trust` finds the one that a read is for.
    """

    def __init__(self, settings: KeySettings, *, watch: bool = True) -> None:
        self.settings = settings
        self._watch_option = watch

        self.arguments = ArgumentHasher(settings)
        self.code = CodeHasher(settings)
        self.external = ExternalInputs(settings)
        # Without a call, no environment variables are known by name; see `input_checker_for`.
        self.input_checker = InputChecker(settings.checkout, settings.tracking.untracked, dict)

        self.has_variants = True
        self.searches_all_variants = False
        self.calls: set[ref[Call]] = set()  # a `WeakSet` would slow each hit down

    # --- the key of a call ----------------------------------------------------------------------

    def call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
        """Derive as much of a call's cache key as is possible without I/O.

        Returns:
            The call. If its key is still empty, pass it to `complete`.

        Raises:
            TypeError: The arguments do not fit the signature.
            SerializationError: No exact key can be derived.
        """
        started_at = cpu_time()
        call = Call(args, kwargs)
        reach, call.version = self.code.current_version()
        call.reaches = [reach]
        inputs, definitions = self.arguments.hash_arguments(call, reach)

        # Add the hashes that only some calls need. ``inputs`` is the dict that the call holds.
        if definitions or reach.indexed_variables or reach.names.query_runners:
            inputs |= self._hash_what_arguments_refer_to(call, definitions)
        if call.uses_tensors:
            inputs[_TORCH_MODE] = digest_of(torch_mode())  # `no_grad` and `autocast` affect results

        # With ``watch=False``, a run's file reads are not recorded, so its result gets another key.
        # The option is overridden if another cached function, which called this one, is recording.
        if not self._watch_option and not is_watched():
            call.is_watched = False
            inputs[_WATCH_OPTION] = digest_of("off")

        # Let the unpickler find the classes that a stored result names. The function's own classes
        # are added last, so that they win over those of the same name in arguments.
        for reach in reversed(call.reaches):
            if reach.definitions.classes and (scope := current_scope.get()) is not None:
                scope.call_classes.update(reach.classes_by_name)

        call.check_s = cpu_time() - started_at
        call.checked_at = monotonic()
        if call.has_external_inputs:
            inputs |= self.external.evaluate_dependencies(call)  # `complete` will set the key
        else:
            self._set_key(call)
        return call

    def _hash_what_arguments_refer_to(
        self, call: Call, definitions: Mapping[Symbol, Any]
    ) -> dict[Symbol, bytes]:
        """Hash the code and variables that a call's arguments lead to, and add them to the call.

        ``definitions`` holds the classes and functions in the arguments.
        """
        reaches = call.reaches  # the code and variables in the key; the function's come first
        digests: dict[Symbol, bytes] = {}

        # An argument may select an item of a variable, as in ``rates[country]``.
        if reaches[0].indexed_variables:
            reaches, selected_digests = self.code.hash_selected_parts(call, reaches[0])
            digests.update(selected_digests)

        if definitions:
            # An argument may be a function, or an instance of one of the user's classes.
            reaches, code_digests = self.code.hash_definitions(definitions, reaches, batch_cache={})
            digests.update(code_digests)

        # An argument may be a query that names a global, as in "select * from sales".
        function_reach = reaches[0]
        if function_reach.names.query_runners:
            for argument in call.arguments:
                if type(argument.value) is str:
                    digests.update(function_reach.hash_globals_in_query(argument.value))

        call.reaches = reaches
        return digests

    def complete(self, call: Call) -> Call:
        """Add the files and URLs to the call's key, and return the call. This blocks.

        Raises:
            UncheckableInput: A URL cannot be checked for changes.
        """
        started_at = cpu_time()
        self.external.hash_files_and_urls(call)
        call.add_file_time(cpu_time() - started_at)
        self._set_key(call)
        return call

    def _set_key(self, call: Call) -> None:
        """Assemble the key of a call whose inputs have all been hashed."""
        # Hot path: `map` and `zip` turn the symbols into plain strings without a Python loop.
        inputs = sorted(zip(map(str, call.inputs), call.inputs.values(), strict=True))
        if call.reaches:
            digest = digest_of([call.reaches[0].digest, inputs])
        else:  # an item of a batch, whose code is hashed separately
            digest = digest_of([inputs])

        call.key = _format_key(call, digest)
        self.calls.add(ref(call, self.calls.discard))

    def in_variant(self, call: Call, variant: int) -> Call:
        """Return the call with the last digit of its finished key set to ``variant``.

        A call can have several stored results, computed from different files or environment
        variables. That digit selects among them. The given call is not modified.
        """
        if variant == call.variant:
            return call

        other = copy(call)
        other.variant = variant
        other.key = with_variant(str(call.key), variant)
        self.calls.add(ref(other, self.calls.discard))
        return other

    # --- parts of a key -------------------------------------------------------------------------

    def version(self) -> str:
        """Return the hash of the function's current code, variables and options."""
        return self.code.current_version().version

    def symbols(self, call: Call) -> dict[str, bytes]:
        """Return the hash of each function, global and option in a call's version, by label."""
        digests = dict(self.settings.option_digests)
        digests.update(call.reaches[0].symbols.items())
        return digests

    def group(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Return the key prefix that the results for these arguments share in all versions."""
        call = Call(args, kwargs)
        self.arguments.hash_arguments(call, reach=None)
        return call.group

    def is_unchanged(self, call: Call) -> bool:
        """Return whether the arguments are still as they were when the key was derived."""
        try:
            return self.group(call.args, call.kwargs) == call.group
        except SerializationError:
            return False

    def slowest_input(self, call: Call) -> str:
        """Time the check of each input of a call, and return a description of the slowest."""
        seconds_by_input = {CODE: 0.0, FILES: call.files_s}

        # A variable costs the time of the checks that detect its changes.
        for reach in call.reaches:
            for symbol, guard_range in reach.guard_ranges.items():
                variable_checks = reach.guards.subset(guard_range)
                seconds_by_input[f"the {symbol}"] = _cpu_time_of(variable_checks.all_pass)

        # An argument costs the time of hashing it.
        for argument in call.arguments:
            description = self.arguments.new_description()
            hash_argument = partial(self.arguments.fingerprint, argument, description)
            with suppress(NoKey):
                seconds_by_input[f"the argument {argument.name}"] = _cpu_time_of(hash_argument)

        return max(seconds_by_input, key=lambda name: seconds_by_input[name])

    # --- the items of a batched function --------------------------------------------------------

    def without_items(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
        """Derive the part of the cache key that all items of a batched call share."""
        return self.call(args, kwargs)

    def item_group(self, shared_group: str, parameter: str, item: Any) -> str:
        """Return the key prefix that all results for one item of a batch share, in any version.

        Args:
            shared_group: The corresponding key prefix of the call without any items.
            parameter: The parameter that takes the items.
            item: The item.
        """
        argument = Argument(parameter, parameter, item)
        fingerprint = self.arguments.fingerprint(argument, self.arguments.new_description())
        return self.arguments.key_prefix([shared_group, fingerprint.digest_without_caches])

    def complete_items(
        self, shared: Call, name: str, items: Iterable[tuple[Call, Any]], mode: object
    ) -> None:
        """Derive a separate cache key for each item of a batch. This blocks, like `complete`.

        Args:
            shared: The call without any items. It covers all other inputs, so that a model is
                hashed once and not for each item.
            name: The parameter that takes the items.
            items: Each call to complete, with its item.
            mode: The caller's `torch_mode`.
        """
        if not shared.key:
            self.complete(shared)

        # Hot path: a batch may have thousands of items, so prepare what they have in common.
        hasher = self.arguments
        key_suffix = str(shared.key).removeprefix(shared.group)
        other_arguments = [argument for argument in shared.arguments if argument.name != name]
        item_symbol = argument_symbol(name)
        checked_code: dict[int, Reach] = {}
        # Hashing a string or a number leaves no state behind, so those can share a description.
        primitive_types = PRIMITIVES - self.settings.tracking.hash_by.keys()
        shared_description = hasher.new_description()

        for call, item in items:
            is_primitive = type(item) in primitive_types
            description = shared_description if is_primitive else hasher.new_description()
            argument = Argument(name, name, item)
            fingerprint = hasher.fingerprint(argument, description)
            if fingerprint.hashing_error:
                raise hasher.no_key_error(argument, fingerprint.hashing_error)

            # The item's key is the shared key, with a prefix that also depends on the item.
            call.group = hasher.key_prefix([shared.group, fingerprint.digest_without_caches])
            call.version = shared.version
            call.key = call.group + key_suffix
            call.arguments = (argument, *other_arguments)
            call.reaches = shared.reaches
            call.inputs = {item_symbol: fingerprint.digest}
            if type(item) not in PRIMITIVES:
                call.hashed = [[(argument, fingerprint)]]  # to check later that it is unchanged

            if description.definitions or description.paths or description.has_tensors:
                call.is_watched = shared.is_watched
                self._add_item_contents(call, description, checked_code, mode)
            call.inputs = {**shared.inputs, **call.inputs}
            self.calls.add(ref(call, self.calls.discard))

    def _add_item_contents(
        self, call: Call, description: Description, checked_code: dict[int, Reach], mode: object
    ) -> None:
        """Add the code, files and tensors in one item of a batch to the item's cache key.

        Args:
            call: The item's call, whose key so far covers the inputs that all items share. Its
                ``reaches`` are the code and variables in that key.
            description: The object that has hashed the item, and has collected those things.
            checked_code: The code that earlier items have already hashed.
            mode: The caller's gradient and autocast settings, from `torch_mode`.
        """
        shared_key_suffix = str(call.key).removeprefix(call.group)
        shared_reach_count = len(call.reaches)
        all_reaches, code_digests = self.code.hash_definitions(
            description.definitions, call.reaches, checked_code
        )
        inputs = {**call.inputs, **code_digests}

        # Derive a key from the item's own code and files only, to avoid reading shared files again.
        call.reaches = all_reaches[shared_reach_count:]
        call.paths = description.paths
        call.has_tensors = description.has_tensors
        if call.uses_tensors:
            inputs[_TORCH_MODE] = digest_of(mode)
        call.inputs = inputs | self.external.evaluate_dependencies(call)
        own_key = self.complete(call).key

        # Combine that key with the part that all items share.
        call.key = _format_key(call, digest_of([shared_key_suffix, own_key]))
        call.reaches = all_reaches

    # --- imports that only some calls carry out (see `reach.imports`) ---------------------------

    def imports_id(self, calls: Sequence[Call]) -> str:
        """Return the id under which to record the modules that a run with these inputs imports.

        The id is a hash of the function's version and inputs. It leaves out the source files of
        those modules, so that it stays the same when they are edited.

        Args:
            calls: A single call, or the items of a batch.
        """
        module_files = {
            self.external.file_symbol(path)
            for call in calls
            for reach in call.reaches
            for path in reach.imports.source_files
        }

        inputs_by_call = []
        for call in calls:
            symbols = sorted(call.inputs.keys() - module_files)
            inputs_by_call.append([(str(symbol), call.inputs[symbol]) for symbol in symbols])
        return digest_of([calls[0].version, inputs_by_call]).hex()

    def with_imports(self, call: Call, recorded_modules: Sequence[str]) -> Call:
        """Import the modules that an earlier run of this call imported, and derive its key again.

        Only modules that the call's code names are imported, because anyone who can write to the
        cache can forge ``recorded_modules``.
        """
        remaining = list(dict.fromkeys(recorded_modules))
        while True:
            # Each import may reveal code that names further modules.
            named_modules = call.awaited_modules
            allowed = [module for module in remaining if module in named_modules]
            if not allowed:
                return call

            next_module = allowed[0]
            remaining.remove(next_module)
            with suppress(Exception):  # the function will get the same error when it runs
                import_module(next_module)
            call = self.call(call.args, call.kwargs)

    def rederive_after_imports(
        self, call: Call, error: ImportedLate, earlier_modules: Mapping[str, object]
    ) -> Call:
        """Derive a call's key again, to cover the modules that its run has just imported.

        Args:
            call: The call from before the run.
            error: The error with which the check after the run has reported those imports.
            earlier_modules: The modules that were loaded before the run, by name.

        Raises:
            ImportedLate: The new key is not certain to describe what the function has read.
        """
        new_call = self.call(call.args, call.kwargs)
        new_call.modules = call.modules

        # Only the functions that contain the imports may have new hashes.
        importers = {label for reach in call.reaches for label in reach.imports.importers}
        if not error.changed.issubset(importers):
            raise error

        # Of the arguments and other inputs, only the code that they hold may differ.
        for symbol, digest in new_call.inputs.items():
            if symbol.kind is not SymbolKind.CODE and digest != call.inputs.get(symbol):
                raise error

        # The new modules are hashed only now, so they must not have changed since their import.
        old_namespaces = {id(globals_in(module)) for module in earlier_modules.values()}
        for reach in new_call.reaches:
            if not reach.adds_only_constants(call.reaches, old_namespaces):
                raise error
        return new_call

    # --- the inputs that are recorded with a result ---------------------------------------------

    def input_checker_for(self, call: Call) -> InputChecker:
        """Return the object that checks whether the recorded inputs of this call have changed.

        Unlike `input_checker`, it knows which environment variables the call's code names.
        """
        named_variables = partial(self._environment_variables_named_by, call)
        untracked = self.settings.tracking.untracked
        return InputChecker(
            self.settings.checkout, untracked, named_variables, self.code.hash_global
        )

    def _environment_variables_named_by(self, call: Call) -> dict[str, str]:
        """Return the tracked environment variables whose names occur in a call's code."""
        strings = {text for reach in call.own_reaches for text in reach.files.strings}
        variables = environment.named_settings(call.reaches[0].names.read, strings)
        return {
            name: value
            for name, value in variables.items()
            if not self.settings.tracking.is_untracked(name, f"env:{name}")
        }


def _format_key(call: Call, inputs_digest: bytes) -> str:
    # The variant takes the place of the last of the 32 digits.
    return f"{call.group}:{call.version}:{inputs_digest.hex():.31}{call.variant}"


def _cpu_time_of(action: Callable[[], object]) -> float:
    started_at = cpu_time()
    action()
    return cpu_time() - started_at
