"""Derives the default cache key of a call from its arguments, code, variables and files.

    shop.price:{arguments}:version:inputs
    '-prefix--'
    '------group---------'

``arguments`` is a hash of the arguments, in which code and files appear only by name. ``version``
stands for the function's code and variables, and ``inputs`` is a hash of everything. So the results
that differ only in code, globals and files form a group. The braces put a group into one slot of
the cluster, so that one request can delete it.

This module assembles keys. The hashes come from `argument_hashes`, `code_hashes`,
`library_inputs` and `external_inputs`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import ref

from tiercluster.common.clock import cpu_time, monotonic
from tiercluster.errors import SerializationError
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import globals_in
from tiercluster.memoize.code.pythons import NEWEST_TESTED, RUNNING
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.fingerprints import Hasher
from tiercluster.memoize.hashing.models import torch_mode
from tiercluster.memoize.inputs import doubles, environment, files
from tiercluster.memoize.inputs.active_watches import is_watched
from tiercluster.memoize.inputs.input_checks import InputChecker
from tiercluster.memoize.reach.findings import LibraryUse
from tiercluster.memoize.reach.identities import find_shared_objects
from tiercluster.memoize.reach.imports import load
from tiercluster.memoize.reach.locations import LocationUse
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.values.classes import current_scope, package_of
from tiercluster.values.result_keys import with_variant

from .argument_hashes import ArgumentHasher, argument_symbol
from .arguments import Argument
from .call import Call, ItemKey
from .code_hashes import CodeHasher
from .errors import ImportedLate, NoKey, UntestedPython
from .external_inputs import ExternalInputs
from .key_settings import KeySettings
from .library_inputs import LibraryInputs

if TYPE_CHECKING:
    from .plain_items import PlainItemCalls

# The answers of `DefaultKeys.slowest_input` that do not name a value.
CODE: Final = "its code"
FILES: Final = "its files"

_TORCH_MODE = Symbol(SymbolKind.OTHER, "no_grad or autocast of PyTorch")
_CHECKOUT = Symbol(SymbolKind.OTHER, "location of the checkout or home directory")
_WORKING_DIRECTORY = Symbol(SymbolKind.OTHER, "working directory")
_MOCKS = Symbol(SymbolKind.OTHER, "mocks and patches of the running test")
_FAKES = Symbol(SymbolKind.OTHER, "the fakes of the running test")
_IDENTITIES = Symbol(SymbolKind.OTHER, "identity of the objects in the arguments")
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
        libraries: Hashes the settings of libraries, and the user's code that only they use.
        input_checker: Checks whether the inputs recorded with a result are unchanged here.
        has_variants: Always True: a call may have several results (`calls/variants.py`).
        searches_all_variants: Whether misses also try the other results that are stored for the
            same call. This is set once a read has found a result whose inputs had changed.
    """

    def __init__(self, settings: KeySettings, *, watch: bool = True) -> None:
        self.settings = settings
        self._watch_option = watch

        # Each of these hashes one kind of input for the key.
        self.arguments = ArgumentHasher(settings)
        self.code = CodeHasher(settings)
        self.external = ExternalInputs(settings)
        self.libraries = LibraryInputs(settings, self.code)

        # This tells whether the inputs of a stored result have changed. Unlike the checker from
        # `input_checker_for`, it does not know which environment variables a call's code names.
        untracked = settings.tracking.untracked
        self.input_checker = InputChecker(settings.checkout, untracked, _no_variables)

        # The same call may have several stored results (variants), computed from different files
        # or environments. Only the first is read, until the function is known to have others.
        self.has_variants = True
        self.searches_all_variants = False

        # Weak references to the calls in progress. A `WeakSet` would slow each hit down.
        self._calls: set[ref[Call]] = set()
        # A batch of strings or numbers gets one weak reference for all its calls, by the list's id.
        self._plain_batches: dict[int, ref[PlainItemCalls]] = {}

    # --- the key of a call ----------------------------------------------------------------------

    def call(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], item_classes: Collection[type] = ()
    ) -> Call:
        """Hash a call's code and arguments, and derive its cache key if that needs no I/O.

        If the key also depends on files or URLs, it is left empty for `complete` to set.

        Args:
            args: The positional arguments.
            kwargs: The keyword arguments.
            item_classes: For a batch, the classes of the items, which are not among the arguments.

        Raises:
            TypeError: The arguments do not fit the signature.
            SerializationError: No exact key can be derived.
        """
        if RUNNING > NEWEST_TESTED:
            raise UntestedPython(self.settings.name)

        started_at = cpu_time()
        call = Call(args, kwargs)

        # Hot path: each hit runs all of these steps, so they are written out in one function.
        # 1. The function's code, and the variables that it reads.
        function_code, call.version = self.code.current_version()
        self.code.check_fully_hashed(function_code)
        call.reachable_code = [function_code]  # later steps may append more code

        # 2. The arguments. They may lead to more code or data, as a callback or an SQL query does.
        digests, passed_code = self.arguments.hash_arguments(call, function_code)
        if passed_code or function_code.indexed_variables or function_code.names.query_runners:
            digests |= self._hash_what_arguments_refer_to(call, passed_code)

        # 3. The settings of the libraries that the code, the arguments or a batch's items use.
        if item_classes:
            call.item_classes = item_classes
            modules = frozenset(map(package_of, item_classes))
            call.libraries += (LibraryUse(modules, frozenset(item_classes)),)
        digests |= self.libraries.hash_inputs(call)

        # 4. The project's path and the working directory, if the code may use them.
        for code in call.reachable_code:
            if call.paths or code.location_use.names_any_folder:
                digests |= self._hash_locations(call, code.location_use)

        # 5. Whether an argument is the very object that a global holds, as in ``x is DEFAULT``.
        non_primitive_arguments = call.hashed_arguments[0]
        if non_primitive_arguments:
            digests |= self._hash_identities(call, [each.value for each in call.arguments])

        # 6. The caller's surroundings: PyTorch's `no_grad` and `autocast`, and a test's mocks.
        if call.uses_tensors:
            digests[_TORCH_MODE] = digest_of(torch_mode())
        try:
            replacements = doubles.identify_replacements()
        except TypeError as error:
            brief = "the answer of a mock cannot be hashed"
            advice = "Let the mock return plain data, or turn caching off in this test"
            raise NoKey(self.settings.name, brief, f" ({error}). {advice}") from error
        if replacements:
            digests |= self._hash_replacements(call, replacements)

        # 7. With ``watch=False``, a result does not list the files that it has read, so it needs a
        #    separate key. But inside another cached call, the reads may be recorded anyway.
        if not self._watch_option and not is_watched():
            call.is_watched = False
            digests[_WATCH_OPTION] = digest_of("off")
        call.inputs = digests

        # Tell the unpickler which classes a result may contain. The function's own code comes
        # last, so that its classes replace any others of the same name.
        for code in reversed(call.reachable_code):
            if code.definitions.classes and (scope := current_scope.get()) is not None:
                scope.call_classes.update(code.classes_by_name)

        call.check_s = cpu_time() - started_at
        call.checked_at = monotonic()

        if call.has_external_inputs:  # `complete` will hash the files and URLs, and set the key
            call.inputs = digests | self.external.evaluate_dependencies(call)
        else:
            self._set_key(call)
        return call

    def _hash_what_arguments_refer_to(
        self, call: Call, passed_code: Mapping[Symbol, Any]
    ) -> dict[Symbol, bytes]:
        """Return the hashes of the code and variables that matter only because of the arguments.

        Args:
            call: The call. The newly analyzed code is appended to its ``reachable_code``.
            passed_code: The user's classes and functions that the arguments hold.
        """
        all_code = call.reachable_code
        function_code = all_code[0]
        digests: dict[Symbol, bytes] = {}

        # An argument may select an item of a variable, as in ``rates[country]``.
        if function_code.indexed_variables:
            all_code, item_digests = self.code.hash_selected_parts(call, function_code)
            digests.update(item_digests)

        # An argument may be a function, or an instance of one of the user's classes.
        if passed_code:
            call.passed_code = passed_code
            all_code, code_digests = self.code.hash_definitions(
                passed_code, all_code, batch_cache={}
            )
            digests.update(code_digests)

        # An argument may be a query that names a global, as in "select * from sales".
        function_code = all_code[0]
        if function_code.names.query_runners:  # some of its code may run queries
            for argument in call.arguments:
                if type(argument.value) is str:
                    digests.update(function_code.hash_globals_in_query(argument.value))

        call.reachable_code = all_code
        return digests

    def _hash_identities(self, call: Call, values: Sequence[Any]) -> dict[Symbol, bytes]:
        """Hash which objects the arguments share with variables, if the code can tell."""
        uses = [code.identity_use for code in call.reachable_code]
        if not any(use.may_matter for use in uses):
            return {}

        shared = find_shared_objects(values, uses, self.settings.tracking.hash_by)
        return {_IDENTITIES: digest_of(shared)} if shared else {}

    def _hash_replacements(
        self, call: Call, replacements: Sequence[doubles.Replacement]
    ) -> dict[Symbol, bytes]:
        """Hash what a test has patched, and add its hand-written fakes to the call's code."""
        digests = {_MOCKS: digest_of([(each.attribute, each.token) for each in replacements])}

        fakes = [(each.attribute, each.fakes) for each in replacements if each.fakes]
        if fakes:
            call.reachable_code, digests_of_fakes = self.code.hash_definitions(
                {_FAKES: fakes}, call.reachable_code, batch_cache={}
            )
            digests |= digests_of_fakes
        return digests

    def _hash_locations(self, call: Call, use: LocationUse) -> dict[Symbol, bytes]:
        """Return the hashes of the checkout's path and the working directory, if they matter."""
        digests = {}
        if use.names_working_directory:
            digests[_WORKING_DIRECTORY] = digest_of(files.working_directory())

        arguments = [(argument.name, argument.value) for argument in call.arguments]
        if use.names_checkout or (call.paths and use.names_checkout_given(arguments)):
            digests[_CHECKOUT] = digest_of(self.settings.checkout)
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
        if call.reachable_code:  # the first of these is the function's own code
            code_digest = call.reachable_code[0].digest
        else:  # an item of a batch, whose code is hashed separately
            code_digest = None

        call.key = format_key(call, hash_key_inputs(code_digest, call.inputs))
        # List the call as being in progress until it is garbage collected.
        self._calls.add(ref(call, self._calls.discard))

    def list_as_in_progress(self, call: Call) -> None:
        """Let `calls_in_progress` return a copy of a call, until it is garbage collected."""
        self._calls.add(ref(call, self._calls.discard))

    def with_inputs(self, call: Call, digests: Mapping[Symbol, bytes]) -> Call:
        """Return a copy of a call whose finished key covers further inputs."""
        other = copy(call)
        other.variant = 0
        other.inputs = {**call.inputs, **digests}
        self._set_key(other)
        return other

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
        self.list_as_in_progress(other)
        return other

    # --- parts of a key -------------------------------------------------------------------------

    def version(self) -> str:
        """Return the hash of the function's current code, variables and options."""
        return self.code.current_version().version

    def symbols(self, call: Call) -> dict[str, bytes]:
        """Return the hash of each function, global and option in a call's version, by label."""
        digests = dict(self.settings.option_digests)
        digests.update(call.reachable_code[0].digests_by_symbol.items())
        return digests

    def group(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Return the key prefix that the results for these arguments share in all versions."""
        call = Call(args, kwargs)
        self.arguments.hash_arguments(call, function_code=None)
        return call.group_prefix

    def is_unchanged(self, call: Call) -> bool:
        """Return whether the arguments are still as they were when the key was derived."""
        try:
            return self.group(call.args, call.kwargs) == call.group_prefix
        except SerializationError:
            return False

    def slowest_input(self, call: Call) -> str:
        """Return the input of a call that takes longest to check, such as "the argument model"."""
        seconds_by_input = {CODE: 0.0, FILES: call.files_s}

        # Measure how long it takes to check that each variable is unchanged.
        for code in call.reachable_code:
            for variable, check_positions in code.guard_ranges.items():
                checks = code.guards.subset(check_positions)
                seconds_by_input[f"the {variable}"] = _cpu_time_of(checks.all_pass)

        for argument in call.arguments:
            hasher = self.arguments.new_hasher()
            hash_argument = partial(self.arguments.fingerprint, argument, hasher)
            with suppress(NoKey):
                seconds_by_input[f"the argument {argument.name}"] = _cpu_time_of(hash_argument)
        return max(seconds_by_input, key=lambda name: seconds_by_input[name])

    # --- the items of a batched function --------------------------------------------------------

    def without_items(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], items: Iterable[Any]
    ) -> Call:
        """Derive the part of the cache key that all items of a batched call share."""
        return self.call(args, kwargs, item_classes=set(map(type, items)) - PRIMITIVES)

    def item_group(self, shared_group: str, parameter: str, item: Any) -> str:
        """Return the key prefix that all results for one item of a batch share, in any version.

        Args:
            shared_group: The corresponding key prefix of the call without any items.
            parameter: The parameter that takes the items.
            item: The item.
        """
        argument = Argument(parameter, parameter, item)
        fingerprint = self.arguments.fingerprint(argument, self.arguments.new_hasher())
        return self.arguments.key_prefix([shared_group, fingerprint.digest_without_caches])

    def complete_items(
        self, shared: Call, parameter: str, items: Iterable[tuple[Call, Any]], torch_state: object
    ) -> None:
        """Give each item of a batch its own cache key, such as each text in ``embed(texts)``.

        This may read files.

        Args:
            shared: The call without its items, so that the other inputs are hashed only once.
            parameter: The parameter that takes the items.
            items: Pairs of an empty call, which is filled in, and the item that it stands for.
            torch_state: The caller's PyTorch settings, from `torch_mode`.
        """
        if not shared.key:
            self.complete(shared)

        # Hot path: a batch may have thousands of items, so prepare what they have in common.
        argument_hasher = self.arguments
        key_suffix = str(shared.key).removeprefix(shared.group_prefix)
        other_arguments = [argument for argument in shared.arguments if argument.name != parameter]
        item_symbol = argument_symbol(parameter)
        code_cache: dict[int, Reach] = {}
        primitive_types = self._primitive_types()
        primitive_hasher = argument_hasher.new_hasher()
        forget_call = self._calls.discard

        items = list(items)
        identity_digests = self._hash_item_identities(
            shared, [item for _, item in items], parameter
        )

        for call, item in items:
            # 1. Hash the item. A hasher also collects the code and paths that it finds, so each
            #    item needs its own. Strings and numbers hold neither, and can share one.
            is_primitive = type(item) in primitive_types
            hasher = primitive_hasher if is_primitive else argument_hasher.new_hasher()
            argument = Argument(parameter, parameter, item)
            fingerprint = argument_hasher.fingerprint(argument, hasher)
            if fingerprint.hashing_error:
                raise argument_hasher.no_key_error(argument, fingerprint.hashing_error)

            # 2. Build its key: a prefix that depends on the item, and the shared key's suffix.
            call.group_prefix = argument_hasher.key_prefix(
                [shared.group_prefix, fingerprint.digest_without_caches]
            )
            call.key = call.group_prefix + key_suffix

            # 3. Fill in the rest of the item's call, mostly from the shared call.
            call.shared_call = shared
            call.version = shared.version
            call.reachable_code = shared.reachable_code
            call.modules = shared.modules
            call.arguments = (argument, *other_arguments)
            if type(item) not in PRIMITIVES:
                # Keep the hash, to detect if the function mutates the item.
                call.hashed_arguments = [[(argument, fingerprint)]]
                call.modules = shared.modules | hasher.modules

            # 4. Extend the key if the item holds code, paths or tensors, or if a global holds it.
            has_further_inputs = hasher.definitions or hasher.paths or hasher.has_tensors
            if has_further_inputs or id(item) in identity_digests:
                call.is_watched = shared.is_watched
                item_identity = identity_digests.get(id(item), {})
                call.inputs = {item_symbol: fingerprint.digest, **item_identity}
                self._add_item_contents(call, shared, hasher, code_cache, torch_state)
                call.inputs = {**shared.inputs, **call.inputs}
            else:
                call.inputs = {**shared.inputs, item_symbol: fingerprint.digest}

            self._calls.add(ref(call, forget_call))  # list it as a call in progress

    def _hash_item_identities(
        self, shared: Call, items: Sequence[Any], parameter: str
    ) -> dict[int, dict[Symbol, bytes]]:
        """Find the items of a batch that are, or contain, the very object that a global holds.

        Code such as ``item is DEFAULT`` can tell that object from an equal copy, so the two need
        different keys.

        Args:
            shared: The call without its items.
            items: The items.
            parameter: The parameter that takes the items.

        Returns:
            The hashes to add to the key of each such item, by the item's `id`.
        """
        other_arguments = [
            argument.value for argument in shared.arguments if argument.name != parameter
        ]
        distinct_items = {id(item): item for item in items if type(item) not in PRIMITIVES}

        # Usually no item is held by a global. Check all items at once, to skip the loop below.
        if not self._hash_identities(shared, [*distinct_items.values(), *other_arguments]):
            return {}

        digests_by_id = {}
        for item_id, item in distinct_items.items():
            digests = self._hash_identities(shared, [item, *other_arguments])
            if digests:
                digests_by_id[item_id] = digests
        return digests_by_id

    def calls_of_plain_items(
        self, shared: Call, parameter: str, items: Sequence[Any], arguments_of: Callable[[int], Any]
    ) -> list[Call] | None:
        """Give each item of a batch its own cache key, quickly, if all are strings or numbers.

        A batched call such as ``embed(texts, model)`` caches a result for each text. The key for
        everything but the texts is derived only once, which may read files.

        Args:
            shared: The call without its items.
            parameter: The parameter that takes the items.
            items: The items.
            arguments_of: Returns the ``args`` and ``kwargs`` for the item at an index.

        Returns:
            A call for each item, or None if some item is not a string or number.
        """
        from .plain_items import PlainItemCall, PlainItemCalls, PlainItems  # noqa: PLC0415

        if not self._primitive_types().issuperset(map(type, items)):
            return None
        if not shared.key:
            self.complete(shared)

        # A key consists of a prefix for the arguments, and a suffix for the code and other inputs.
        # Each item gets a prefix of its own, and all items have the same suffix.
        digests = self.arguments.new_hasher().digest_primitive_arguments(items)
        plain_items = PlainItems(shared, parameter, items, digests, arguments_of)
        key_suffix = str(shared.key).removeprefix(shared.group_prefix)

        calls = PlainItemCalls()
        for index, digest in enumerate(digests):
            item_prefix = self.arguments.key_prefix([shared.group_prefix, digest])
            calls.append(PlainItemCall(plain_items, index, item_prefix, item_prefix + key_suffix))

        # List the calls as being in progress, until their list is garbage collected.
        forget_batch = partial(self._plain_batches.pop, id(calls))
        self._plain_batches[id(calls)] = ref(calls, forget_batch)
        return calls

    def calls_in_progress(self) -> list[Call]:
        """Return the calls that have got a key, and have not been garbage-collected yet."""
        calls = [weak_reference() for weak_reference in self._calls.copy()]
        for batch_reference in self._plain_batches.copy().values():
            calls += batch_reference() or ()
        return [call for call in calls if call is not None and call.key]

    def are_item_keys_current(self, old_shared: Call, shared: Call, items: Iterable[Any]) -> bool:
        """Return whether `complete_items` is sure to give the same calls as for ``old_shared``.

        That is so if the shared inputs are unchanged, and the items are strings or numbers, which
        can neither change nor refer to anything.
        """
        is_shared_unchanged = (
            shared.key == old_shared.key and shared.reachable_code == old_shared.reachable_code
        )
        return is_shared_unchanged and self._primitive_types().issuperset(map(type, items))

    def _primitive_types(self) -> frozenset[type]:
        return PRIMITIVES.difference(self.settings.tracking.hash_by)

    def _add_item_contents(
        self,
        call: Call,
        shared: Call,
        item_hasher: Hasher,
        code_cache: dict[int, Reach],
        torch_state: object,
    ) -> None:
        """Extend the cache key of one item of a batch to the code, files and tensors in the item.

        So far, the key covers the item's value and what all items share. But an item may also be a
        path, whose file must be hashed, or an instance of the user's class, whose code must be.

        Args:
            call: The item's call, which is updated.
            shared: The call without its items.
            item_hasher: Has hashed the item, and has collected its code, paths and tensors.
            code_cache: The code that earlier items have already hashed.
            torch_state: PyTorch's gradient and autocast settings.
        """
        shared_key_suffix = str(call.key).removeprefix(call.group_prefix)
        shared_code = call.reachable_code

        # 1. Hash the item's code, and PyTorch's settings if the item has tensors.
        code_digests = self.hash_item_code(call, shared, item_hasher.definitions, code_cache)
        all_code = call.reachable_code

        # Step 2 reads the files of all code in ``reachable_code``. The shared code's files have
        # been read already, so list only the code that `hash_definitions` has appended.
        item_code = all_code[len(shared_code) :]
        call.reachable_code = item_code
        call.paths = item_hasher.paths
        call.has_tensors = item_hasher.has_tensors

        digests = {**call.inputs, **code_digests}
        if call.uses_tensors:
            digests[_TORCH_MODE] = digest_of(torch_state)

        # 2. Add the item's files and ``depends_on``. That gives a key for the item alone.
        call.inputs = digests | self.external.evaluate_dependencies(call)
        item_key = self.complete(call).key
        code_digest = item_code[0].digest if item_code else None
        call.item_key = ItemKey(code_digest, call.inputs, item_hasher.definitions)

        # 3. Combine that key with the part that all items share, and list the shared code again.
        call.key = format_key(call, digest_of([shared_key_suffix, item_key]))
        call.reachable_code = all_code

    def hash_item_code(
        self, call: Call, shared: Call, definitions: Mapping[Symbol, Any], cache: dict[int, Reach]
    ) -> dict[Symbol, bytes]:
        """Hash the classes and functions in a batch's item, and add them to the item's code."""
        call.reachable_code, digests = self.code.hash_definitions(
            definitions, shared.reachable_code, cache
        )

        # Libraries may read more of that code, such as its docstrings, as in a single call.
        if definitions:
            for symbol, digest in self.libraries.hash_inputs(call).items():
                if digest != shared.inputs.get(symbol):
                    digests[symbol] = digest
        return digests

    # --- imports that only some calls carry out (see `reach.imports`) ---------------------------

    def imports_id(self, calls: Sequence[Call]) -> str:
        """Return the id under which to record the modules that a run with these inputs imports.

        The id is a hash of the function's version and inputs. It leaves out the source files of
        those modules, so that it stays the same when they are edited.

        Args:
            calls: A single call, or the items of a batch.
        """
        all_code = [code for call in calls for code in call.reachable_code]
        source_paths = [path for code in all_code for path in code.imports.source_files]
        module_files = {self.external.file_symbol(path) for path in source_paths}

        inputs_by_call = []
        for call in calls:
            symbols = sorted(call.inputs.keys() - module_files)
            inputs_by_call.append([(str(symbol), call.inputs[symbol]) for symbol in symbols])
        return digest_of([calls[0].version, inputs_by_call]).hex()

    def with_imports(self, call: Call, recorded_modules: Sequence[str]) -> Call:
        """Import the modules that an earlier run of this call imported, and derive its key again.

        A function may import a module in its body. The stored result's key covers that module's
        code, so a new process finds the result only after it has imported the module, too.
        """
        remaining = list(dict.fromkeys(recorded_modules))  # without duplicates
        while True:
            # Choose one module at a time, since each import may reveal code that names others.
            # The list comes from the cache, so anyone who can write to the cache can forge it.
            # Import only what the call's own code imports.
            named_in_code = call.modules_to_import
            safe_modules = [module for module in remaining if module in named_in_code]
            if not safe_modules:
                return call

            next_module = safe_modules[0]
            remaining.remove(next_module)
            with suppress(Exception):  # the function will get the same error when it runs
                load(next_module)
            call = self.call(call.args, call.kwargs, call.item_classes)

    def rederive_after_imports(
        self, call: Call, error: ImportedLate, earlier_modules: Mapping[str, object]
    ) -> Call:
        """Derive a call's key again, to cover the modules that the function has just imported.

        A module that the function imports in its body could not be hashed before the run. The new
        key is computed after the run, so it is valid only if nothing else has changed meanwhile.

        Args:
            call: The call from before the run.
            error: The error that has reported the imports. Its ``changed`` names the functions and
                variables whose hashes now differ.
            earlier_modules: The modules that were loaded before the run, by name.

        Raises:
            ImportedLate: ``error`` again, if anything else may have changed.
        """
        new_call = self.call(call.args, call.kwargs, call.item_classes)
        new_call.modules = call.modules

        importers = {name for code in call.reachable_code for name in code.imports.importers}
        is_explained_by_imports = (
            error.changed.issubset(importers)
            and _has_same_inputs_except_code(call, new_call)
            and _adds_only_constants(call, new_call, earlier_modules)
        )
        if not is_explained_by_imports:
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
            self.settings.checkout,
            untracked,
            named_variables,
            self.code.hash_global,
            lambda: call.secrets,
        )

    def _environment_variables_named_by(self, call: Call) -> dict[str, str]:
        """Return the tracked environment variables whose names occur in a call's code."""
        function_code = call.reachable_code[0]
        strings = {text for code in call.own_reachable_code for text in code.files.strings}
        variables = environment.named_settings(function_code.names.read, strings)
        return {
            name: value
            for name, value in variables.items()
            if not self.settings.tracking.is_untracked(name, f"env:{name}")
        }


def _has_same_inputs_except_code(old_call: Call, new_call: Call) -> bool:
    """Return whether the arguments and other inputs are unchanged, apart from the code in them."""
    return all(
        digest == old_call.inputs.get(symbol)
        for symbol, digest in new_call.inputs.items()
        if symbol.kind is not SymbolKind.CODE
    )


def _adds_only_constants(
    old_call: Call, new_call: Call, earlier_modules: Mapping[str, object]
) -> bool:
    """Return whether the variables that newly imported modules add to a key are all constants.

    A key must describe the variables as they were before the run. These are hashed only after it,
    which is safe only if the run cannot have changed them.
    """
    old_namespace_ids = {id(globals_in(module)) for module in earlier_modules.values()}
    return all(
        new_code.adds_only_constants(old_call.reachable_code, old_namespace_ids)
        for new_code in new_call.reachable_code
    )


def _no_variables() -> dict[str, str]:
    return {}


def hash_key_inputs[S: str](code_digest: bytes | None, inputs: Mapping[S, bytes]) -> bytes:
    """Combine the hashes of a call's code and inputs into the last part of its key."""
    # Hot path: `map` and `zip` turn the symbols into plain strings without a Python loop.
    pairs = sorted(zip(map(str, inputs), inputs.values(), strict=True))
    return digest_of([pairs] if code_digest is None else [code_digest, pairs])


def format_key(call: Call, inputs_digest: bytes) -> str:
    # The variant takes the place of the last of the 32 digits.
    return f"{call.group_prefix}:{call.version}:{inputs_digest.hex():.31}{call.variant}"


def _cpu_time_of(action: Callable[[], object]) -> float:
    started_at = cpu_time()
    action()
    return cpu_time() - started_at
