"""Hashes the code and variables that a call depends on, reusing the hashes while they are valid.

A `Reach` holds all code and variables that can be reached from one function or class, with their
hashes.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from types import FunctionType
from typing import Any, Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.errors import SerializationError
from tiercluster.memoize.catalog.versions import version_of
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import is_user_code, module_name
from tiercluster.memoize.hashing.changes import USE_CONSTANT
from tiercluster.memoize.hashing.constants import release_unused
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.inputs import files
from tiercluster.memoize.reach.imports import import_ahead, is_loaded, split_at_loaded_module
from tiercluster.memoize.reach.indexed_variables import IndexedVariables, SelectedInputs
from tiercluster.memoize.reach.own_changes import Changes
from tiercluster.memoize.reach.packages import MAX_TOTAL_WORK
from tiercluster.memoize.reach.reach import Reach, reach_of
from tiercluster.memoize.reach.tracking import INTROSPECTED, UnhashableVariable
from tiercluster.memoize.reach.uses import static_attribute
from tiercluster.memoize.reach.variable_hasher import VariableHasher
from tiercluster.memoize.reach.variables import MISSING, closure_of
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import IS_WINDOWS

from .call import Call
from .errors import (
    HasHiddenInputs,
    ImportedLate,
    NoKey,
    advise_hash_by,
    error_for_obstacles,
    listed,
)
from .key_settings import KeySettings

MAX_REACHES: Final = 64  # reaches of the code in arguments and plugins that one function caches


# The code and variables that a key covers, and the hashes of the definitions that were added last.
HashedDefinitions = tuple[list[Reach], dict[Symbol, bytes]]


class CodeVersion(NamedTuple):
    """A function's code and variables, and a hash of those and of the decorator's options."""

    reach: Reach
    version: str


class CodeHasher:
    """Hashes the code of one cached function, and the code in the arguments of its calls."""

    def __init__(self, settings: KeySettings) -> None:
        self._settings = settings
        self._current: CodeVersion | None = None
        self._indexed_variables: IndexedVariables | None = None
        self._earlier_analyses: Recent[object, Reach] = Recent(MAX_REACHES)

    def current_version(self) -> CodeVersion:
        """Return the hashes of the function's code and variables, as those are at this moment."""
        current = self._current
        if current is not None and current.reach.is_current():
            return current

        settings = self._settings
        # Only loaded modules can be hashed, so first run the imports that every call would run.
        import_ahead(settings.function, settings.tracking.is_untracked)

        try:
            code = reach_of(settings.function, settings.tracking, settings.checkout)
        except UnhashableVariable as error:
            raise self._no_key_error(error) from error

        # The function may have been edited, so drop what was derived from its old code.
        settings.reload_parameters()
        self._indexed_variables = None

        current = CodeVersion(code, self.version_for(code))
        self._current = current
        return current

    def version_for(self, code: Reach) -> str:
        """Combine the hashes of the function's code and the decorator's options into a version."""
        parts: list[object] = [code.digest, self._settings.option_digests]
        if IS_WINDOWS:  # the same code gives other results there, as with `open` and `os.path`
            parts.append("Windows")
        return version_of(digest_of(parts))

    def _no_key_error(self, error: UnhashableVariable) -> NoKey:
        reason = (
            f"its variable {error.name!r} cannot be hashed"
            if error.name
            else "the function cannot be hashed"
        )
        remedy = advise_hash_by(error.classes)
        return NoKey(self._settings.name, reason, f" ({error}). {remedy}")

    def check_fully_hashed(self, code: Reach) -> None:
        """Raise `NoKey` if the code reads something that its hash does not cover.

        Two calls would otherwise get the same key although they differ, for example in the database
        that a connection leads to.
        """
        if code.partly_hashed:
            raise error_for_obstacles(
                self._settings.name,
                code.partly_hashed,
                code.unhashed.hidden_inputs,
                argument_classes={},
            )
        if code.unhashed.hidden_inputs:
            raise HasHiddenInputs(self._settings.name, code.unhashed.hidden_inputs)

    # --- what the arguments add -----------------------------------------------------------------

    def hash_selected_parts(self, call: Call, function_code: Reach) -> SelectedInputs:
        """Hash only those items of global variables that this call's arguments select.

        If the function reads ``RATES[country]``, then a change to another country's rate need not
        cause a miss. ``function_code`` is the analysis of the function's code and variables.
        """
        # The hashes of earlier calls can be reused until the function's code or variables change.
        variables = self._indexed_variables
        if variables is None or variables.reach is not function_code:
            variables = self._indexed_variables = IndexedVariables(function_code)

        # In ``def f(a, /, **kwargs)``, two arguments may be called "a". Reversing keeps the first.
        arguments = {argument.name: argument.value for argument in reversed(call.arguments)}
        try:
            selected = variables.select(arguments)
        except UnhashableVariable as error:
            raise self._no_key_error(error) from error

        for part in selected.reachable_code:
            self.check_fully_hashed(part)  # raises if the item holds something unhashable
        return selected

    def hash_definitions(
        self,
        definitions: Mapping[Symbol, Any],
        code_so_far: Sequence[Reach],
        batch_cache: dict[int, Reach],
    ) -> HashedDefinitions:
        """Hash the code of the user's classes and functions that a call's arguments hold.

        Args:
            definitions: The classes and functions.
            code_so_far: The analyses of the code that is already in the key.
            batch_cache: The analysis of each definition, by its id. New ones are added, so that the
                items of a batch can share the work.

        Returns:
            ``code_so_far`` followed by the analyses of the definitions, and a hash of each
            definition.
        """
        sorted_definitions = sorted(definitions.items())

        all_code = list(code_so_far)
        for _, definition in sorted_definitions:
            analysis = batch_cache.get(id(definition))
            if analysis is None:
                analysis = self._analyze_passed_code(definition, all_code)
                batch_cache[id(definition)] = analysis
            self.check_fully_hashed(analysis)
            all_code.append(analysis)

        digests = {}
        for symbol, definition in sorted_definitions:
            code_digest = batch_cache[id(definition)].digest

            # Equal code is not enough. A notebook may define ``Order`` twice, and an instance of
            # the old class then fails ``isinstance(order, Order)``. So also hash the names that
            # refer to this very class object: "Order" for the new class, and None for the old one.
            names_in_code = [code.definitions.class_labels.get(id(definition)) for code in all_code]
            digests[Symbol(SymbolKind.CODE, symbol)] = digest_of([code_digest, names_in_code])
        return all_code, digests

    def analyze_annotations(self, code_so_far: Sequence[Reach]) -> list[Reach]:
        """Return the further analyses that a key needs if a library may read annotations."""
        try:
            added = [wider for code in code_so_far if (wider := code.with_docstring_reader())]
        except UnhashableVariable as error:
            raise self._no_key_error(error) from error

        for code in added:
            self.check_fully_hashed(code)
        return added

    def _analyze_passed_code(self, definition: Any, code_so_far: Sequence[Reach]) -> Reach:
        """Analyze and hash a class or function in an argument, or reuse an earlier analysis.

        ``code_so_far`` holds the analyses of the code that is already in the key, beginning with
        the cached function's. They affect the new analysis in three ways.
        """
        # 1. An attribute such as ``__doc__`` is hashed only if the cached function may read it.
        function_code = code_so_far[0]
        introspected = frozenset(function_code.names.possible_attributes.intersection(INTROSPECTED))

        # 2. Large packages that are already in the key need not be hashed again.
        #    Use the analysis that has the most hashes to share.
        candidates = [code for code in code_so_far if code.origin.large_packages]
        code_with_package_hashes = max(
            candidates, key=lambda code: len(code.summarized_globals), default=None
        )

        # 3. All analyses for one key share a budget of work. Round the amount spent to "none" or
        #    "all", since the exact amount varies among calls, and would prevent reuse below.
        is_budget_spent = sum(code.work for code in code_so_far) > MAX_TOTAL_WORK
        work_spent = MAX_TOTAL_WORK if is_budget_spent else 0

        # Reuse an analysis that was made under the same three conditions, if its code is unchanged.
        # A stored analysis keeps its definition alive, so no other object can have the same id.
        cache_key = (id(definition), introspected, work_spent)
        earlier = self._earlier_analyses.get(cache_key)
        if earlier is not None:
            has_same_package_hashes = earlier.origin.earlier_findings is code_with_package_hashes
            if has_same_package_hashes and earlier.is_current():
                return earlier

        settings = self._settings
        # Use the cached function's options, except for ``depends_on``, which its key has already.
        options = settings.tracking._replace(depends_on=None, introspected=introspected)
        try:
            analysis = reach_of(
                definition,
                options,
                settings.checkout,
                is_argument=True,
                earlier_findings=code_with_package_hashes,
                earlier_work=work_spent,
            )
        except UnhashableVariable as error:
            raise self._no_key_error(error) from error

        # The closure of a nested function or a lambda could keep much data alive.
        is_nested_or_lambda = "<" in getattr(definition, "__qualname__", "")  # as in "<locals>"
        if not is_nested_or_lambda:
            self._earlier_analyses.put(cache_key, analysis)
        return analysis

    # --- code outside the key, such as plugins --------------------------------------------------

    def reach_of_extra_code(self, cache_key: Hashable, build_root: Callable[[], Any]) -> Reach:
        """Find the code and variables behind something that is not in the key, such as a plugin.

        Args:
            cache_key: Identifies the code, so that the result can be reused while it is current.
            build_root: Returns the functions at which the search starts.
        """
        reach = self._earlier_analyses.get(cache_key)
        if reach is None or not reach.is_current():
            reach = reach_of(build_root(), self._settings.tracking, self._settings.checkout)
            self._earlier_analyses.put(cache_key, reach)
        return reach

    def hash_global(self, dotted_name: str) -> bytes:
        """Return the hash of a global or a class attribute, such as "shop.Order.TAX_RATE"."""
        module, attribute_path = split_at_loaded_module(dotted_name)
        value = static_attribute(module, attribute_path)
        if value is MISSING:
            return files.ABSENT

        if type(value) is FunctionType:
            # The source file covers a function's code, but not the values that the function holds.
            value = (value, value.__defaults__, value.__kwdefaults__, closure_of(value))

        hasher = VariableHasher(
            Labels(), self._settings.tracking.hash_by, self._settings.checkout, is_strict=False
        )
        return hasher.fingerprint(value).digest

    # --- after the function has run -------------------------------------------------------------

    def check_unchanged(self, call: Call) -> None:
        """Verify after a run that the code and variables in the cache key have not changed.

        Lazy loading, as in ``if model is None: model = load()``, is allowed. The function is then
        analyzed again, and the result is saved in ``call.reachable_code_after``.

        Raises:
            HasHiddenInputs: The function has changed a variable that it also reads.
            ImportedLate: The run has imported code that the key does not cover.
            SerializationError: Something other than the function has changed code or variables.
        """
        release_unused()  # free the declared constants that the program has dropped
        outdated_code = [code for code in call.reachable_code if not code.is_current()]
        if not outdated_code:
            return

        changes = _accept_harmless_changes(outdated_code)
        if changes.by_function:
            raise HasHiddenInputs(self._settings.name, changes.by_function)
        if changes.by_others:
            pending_modules = {
                module for reach in call.reachable_code for module in reach.imports.modules
            }
            imported_modules = [module for module in pending_modules if is_loaded(module)]
            if imported_modules:
                raise ImportedLate(imported_modules, changes.by_others)
            raise SerializationError(
                f"the {listed(changes.by_others)} changed while the function was running. "
                f"{USE_CONSTANT}"
            )

        # All changes were harmless, such as lazy loading. Find out what was loaded.
        function_code = self.current_version().reach
        if function_code.indexed_variables:  # it reads items like ``RATES[country]``
            call.reachable_code_after = self.hash_selected_parts(call, function_code).reachable_code
        else:
            call.reachable_code_after = [function_code]

    def find_code_outside_key(
        self, call: Call, definitions: Iterable[tuple[str, ...]]
    ) -> Iterator[HiddenInput]:
        """Yield a hidden input for each class or function that a run has used, but its key lacks.

        For example, a pickled model names the user's transformer class. Loading the model runs that
        class's code, although the cached function never mentions it. An edit would go unnoticed.

        Args:
            call: The call.
            definitions: The module and the qualified name of each class or function that was used.
        """
        for name_in_sys_modules, qualname in sorted(definitions):
            module = sys.modules.get(name_in_sys_modules)
            if module is None or not is_user_code(module):
                continue

            defining_module = module_name(vars(module))
            if _is_definition_in_key(call, defining_module, qualname):
                continue

            short_name = qualname.rpartition(".")[2]
            full_name = f"{defining_module}.{qualname}"
            if not self._settings.tracking.is_untracked(short_name, full_name):
                yield HiddenInput(
                    f"it finds {full_name} through a pickle or by name, so tiercluster cannot "
                    "check that code for edits",
                    f"Pass depends_on=[{qualname}]",
                )


def _is_definition_in_key(call: Call, module: str, qualname: str) -> bool:
    """Return whether a call's key covers the class or function of this name."""
    # The name does not tell whether it is a class or a function, so look for both.
    name = qualname.rpartition(".")[2]
    as_class = Symbol(SymbolKind.CLASS, f"{module}.{name}")
    as_function = Symbol(SymbolKind.FUNCTION, f"{module}.{qualname}")
    return any(
        as_class in code.digests_by_symbol or as_function in code.digests_by_symbol
        for code in call.reachable_code
    )


def _accept_harmless_changes(outdated_code: Sequence[Reach]) -> Changes:
    """Accept what a function has loaded on first use, and return all other changes."""
    all_changes = Changes(by_function=[], by_others=[])
    for code in outdated_code:
        try:
            changes = code.accept_harmless_changes()
        except UnhashableVariable as error:
            return Changes(by_function=[], by_others=[Symbol(SymbolKind.VARIABLE, error.name)])
        all_changes.by_function.extend(changes.by_function)
        all_changes.by_others.extend(changes.by_others)
    return all_changes
