"""Finds and hashes all of the user's code and variables that a function refers to.

That set is the function's *reach*. It is found by following names, without running any code:

    function --> its globals, closure variables, defaults and imports --> their values
        ^------- the functions, classes and modules in those values <-------'

Each thing on the way gets a `Symbol`, such as ``global shop.RATES``, and a hash. The search, which
is called a *walk*, stops at installed libraries. Its result can be reused until one of its guards
reports a change. See docs/design/keys.md#reach.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from types import FunctionType, ModuleType
from typing import Any, Final

from tiercluster.memoize.code.bytecode import analyze, digest_of, parameters_of
from tiercluster.memoize.code.origins import checkout_of, module_name, portable_path
from tiercluster.memoize.hashing.fingerprints import Description
from tiercluster.memoize.hashing.labels import Labels, MergingLabels
from tiercluster.memoize.inputs.value_strings import HeldString, strings_in
from tiercluster.memoize.reach.findings import HashedVariable
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.values.classes import named_classes

from .descriptions import VariableDescription
from .findings import (
    ArgumentLookup,
    Extension,
    Findings,
    IndexedVariable,
    Origin,
    SelectedDefinition,
    VariableId,
)
from .imports import may_affect_later_imports
from .lazy_loads import LazyLoad, may_load_attribute
from .own_changes import accept_own_changes, variables_changed_by
from .packages import PackageTooLarge
from .random_draws import RandomUse, random_use_in
from .string_references import globals_named_in
from .tracking import Tracking, UnhashableVariable
from .walk.walk import Walk

MAX_MERGING_WALKS: Final = 8  # after these, copies are hashed separately, which may cause a miss
MAX_MEMO_WORK: Final = 4000  # for hashes that only serve a warning; see `Reach.memo_digests`


def reach_of(
    root: Any,
    tracking: Tracking,
    checkout: str,
    *,
    is_argument: bool = False,
    sibling: Reach | None = None,
    earlier_work: int = 0,
) -> Reach:
    """Find and hash all of the user's code and variables that ``root`` refers to: its *reach*.

    Args:
        root: A cached function, or a function, class or module in one of its arguments.
        tracking: The cached function's options, such as ``untracked`` and ``hash_by``.
        checkout: The project's directory, or an empty string. Paths within it are hashed as
            relative paths.
        is_argument: Whether the root is in an argument.
        sibling: The result of an earlier search for the same cache key. The large packages that it
            has hashed are not hashed again.
        earlier_work: The work that has already been spent on that key; see `Budget`.

    Raises:
        UnhashableVariable: A closure variable cannot be hashed.
    """
    # In ``rates[country]``, only the selected item needs to be hashed. That requires the value of
    # ``country``, which is known only for the parameters of the cached function itself.
    index_parameters = frozenset[str]()
    is_cached_function = not is_argument and sibling is None
    if is_cached_function and type(root) is FunctionType and "__signature__" not in vars(root):
        index_parameters = frozenset(parameters_of(root.__code__)) - tracking.ignored

    origin = Origin(
        root=root,
        tracking=tracking,
        checkout=checkout,
        is_argument=is_argument,
        sibling=sibling,
        large_packages=sibling.origin.large_packages if sibling else frozenset(),
        earlier_work=earlier_work,
        index_parameters=index_parameters,
    )
    return _build_ignoring_own_changes(origin)


def fingerprint(value: Any) -> str:
    """Hash a value to 32 hexadecimal digits, with the code and variables of its functions.

    Classes and paths are hashed by name.

    Raises:
        TypeError: A part of the value cannot be hashed. The message says which.
    """
    description = Description(Labels(), hash_by={})
    description.includes_class_code = False
    description.trusts_constants = False
    value_digest = description.digest(value)

    function_digests = {}
    for symbol, definition in description.definitions.items():
        if not isinstance(definition, type | ModuleType):
            reach = reach_of(definition, Tracking(), checkout="", is_argument=True)
            function_digests[str(symbol)] = reach.digest

    return digest_of([value_digest, sorted(function_digests.items())]).hex()


class Reach(Findings):
    """The code and variables that a function refers to, directly or indirectly.

    `Findings` holds what the walk has found. This class adds the overall hash, and the questions
    that can be answered afterwards.

    Attributes:
        digests_by_label: The hashes of the symbols, in which equal copies of a function or variable
            appear only once.
        digest: The hash of ``digests_by_label``.
        work: The work that the walk has taken, including the origin's ``earlier_work``.
    """

    def __init__(self, origin: Origin, labels: Labels) -> None:
        super().__init__(origin, labels)
        self.digests_by_label: Mapping[str, bytes] = {}
        self.digest = b""
        self.work = 0
        self._loader_digests: dict[str, set[bytes]] = {}

    def is_current(self) -> bool:
        """Return whether the code and the variables are unchanged since the walk."""
        return self.guards.all_pass()

    @cached_property
    def classes_by_name(self) -> dict[str, type]:
        """The classes, by the names under which stored results refer to them."""
        return named_classes(self.definitions.classes)

    @cached_property
    def random_use(self) -> RandomUse:
        """What the code does with the global random generators."""
        return random_use_in(self.definitions.functions)

    @cached_property
    def may_affect_imports(self) -> bool:
        """Whether an import before the call might give a different module than one during it."""
        return any(may_affect_later_imports(function) for function in self.definitions.functions)

    # --- what the arguments of a call add -------------------------------------------------------

    def hash_selected_part(self, variable: IndexedVariable, keys: Mapping[str, Any]) -> Reach:
        """Hash the part of a variable that arguments select, without following the code in it."""
        lookup = ArgumentLookup(function_reach=self, variable=variable, keys=keys)
        return _build_ignoring_own_changes(self.origin._replace(lookup=lookup))

    def extend(
        self, definitions: Sequence[SelectedDefinition], whole_variables: frozenset[Symbol]
    ) -> Reach:
        """Return a new reach that also covers these definitions, and all of these variables."""
        extension = Extension(self.symbols, definitions, whole_variables)
        return _build_ignoring_own_changes(self.origin._replace(extension=extension))

    def hash_globals_in_query(self, query: str) -> Iterator[tuple[Symbol, bytes]]:
        """Yield the symbol and the hash of each global that a string argument may refer to.

        For example, DuckDB answers "select * from sales" from the caller's variable ``sales``.
        """
        tracking = self.origin.tracking
        for namespace, identifiers in self.names.query_runners:
            for use in globals_named_in([query], identifiers):
                qualified_name = f"{module_name(namespace)}.{use.name}"
                if use.name not in namespace or tracking.is_untracked(qualified_name, use.name):
                    continue

                description = VariableDescription(
                    Labels(), tracking.hash_by, self.origin.checkout, is_strict=False
                )
                digest = description.digest(namespace[use.name])
                yield Symbol(SymbolKind.GLOBAL, qualified_name), digest

    # --- after a run ----------------------------------------------------------------------------

    def accept_own_changes(self) -> list[Symbol]:
        """Remember the changes that a run has made to its own variables, so that keys ignore them.

        Call this if the reach is no longer current after a run. See `own_changes`.

        Returns:
            The symbols that something else must have changed during the run. If there are any, the
            result matches neither the old state nor the new one.
        """
        after_run = _build(self.origin, reverted=frozenset())
        if after_run.digest == self.digest:
            return []  # at most, equal copies have appeared or disappeared
        return accept_own_changes(before=self, after=after_run)

    def adds_only_constants(self, earlier: Sequence[Reach], old_modules: Collection[int]) -> bool:
        """Return whether the modules that a run has imported add only unchanging inputs.

        If so, hashing those inputs after the run gives the values that the run has read.

        Args:
            earlier: The call's code and variables from before the run imported those modules.
            old_modules: The ids of the globals of all modules that were loaded at that time.
        """
        known_ids = {variable.id for reach in earlier for variable in reach.variables.values()}
        for variable in self.variables.values():
            is_new = variable.id not in known_ids
            if is_new and self._may_have_changed(variable, old_modules):
                return False

        # Files and ``depends_on`` values can change at any time, so there must be no new ones.
        known_paths = {path for reach in earlier for path in reach.files.paths}
        new_paths = self.files.paths - known_paths - self.imports.source_files
        known_dependencies = {option for reach in earlier for option in reach.dependencies}
        return not new_paths and known_dependencies.issuperset(self.dependencies)

    def _may_have_changed(self, variable: HashedVariable, old_modules: Collection[int]) -> bool:
        """Return whether a variable may have changed during the run that first led to it."""
        owner, name = variable.id
        if not name:
            return False  # it is not a real variable, but a value such as the bases of a class

        # Another thread may have assigned a setting in a module that was already loaded.
        is_old_setting = owner in old_modules and not variable.definitions
        is_assigned_by_code = bool(self.writes.assigners.get(name))
        return variable.is_mutable or is_old_setting or is_assigned_by_code

    # --- values that the program keeps in memory, and that may be outdated ----------------------

    @cached_property
    def memo_digests(self) -> dict[Any, bytes | None]:
        """For each value that the program keeps in memory, a hash of the code that computes it.

        These values are the results of `functools.cache` helpers, and lazily loaded variables. If a
        hash changes, the value in memory may be outdated. A helper's hash is None if it cannot be
        computed, or if the helpers before it have used up `MAX_MEMO_WORK`.
        """
        helpers = self.definitions.memoized_helpers
        digests: dict[Any, bytes | None] = dict.fromkeys(helpers)
        work = 0
        for helper, tracking in helpers.items():
            if work >= MAX_MEMO_WORK:
                break
            with suppress(UnhashableVariable):  # this reach already has a warning about it
                reach = reach_of(helper.__wrapped__, tracking, checkout_of(helper), sibling=self)
                digests[helper] = reach.digest
                work += reach.work

        for load in self.writes.loads:
            with suppress(UnhashableVariable):
                digests[load] = digest_of(sorted(self._hash_loaders(load)))
        return digests

    def hash_loaders_of(self, attribute: str) -> Collection[bytes]:
        """Return a hash for each method that may load an attribute on first use."""
        if attribute not in self._loader_digests:
            methods = self.definitions.functions
            loaders = [method for method in methods if may_load_attribute(method, attribute)]
            with suppress(UnhashableVariable):
                self._loader_digests[attribute] = set(
                    self._hash_loaders(LazyLoad(attribute, loaders))
                )
        return self._loader_digests.get(attribute, ())

    def _hash_loaders(self, load: LazyLoad) -> Iterator[bytes]:
        """Yield a hash of the code and inputs of each function that lazily loads a value.

        The variables that such a function assigns are its output, so they are left out.
        """
        options = self.origin.tracking
        # Compare names, because the functions may have been redefined since the value was loaded.
        loader_names = {loader.__qualname__ for loader in load.loaders}

        for function in self.definitions.functions:
            if function.__qualname__ not in loader_names:
                continue
            outputs = analyze(function.__code__).assigned | {load.name}
            tracking = Tracking(
                untracked=options.untracked | outputs,
                hash_by=options.hash_by,
                function_name=options.function_name,
            )
            yield reach_of(function, tracking, checkout_of(function), sibling=self).digest


# --- building a reach ---------------------------------------------------------------------------


def _build_ignoring_own_changes(origin: Origin) -> Reach:
    """Build a reach, hashing the variables that its own code has changed as they were before."""
    reach = _build(origin, reverted=frozenset())

    # Only a complete walk shows whether the code that made a change belongs to this reach.
    changed_variables = variables_changed_by(reach)
    if changed_variables:
        return _build(reach.origin, reverted=changed_variables)
    return reach


def _build(origin: Origin, reverted: frozenset[VariableId]) -> Reach:
    """Find and hash all of the code and variables that a function refers to.

    Args:
        origin: The function at which to start, and the options.
        reverted: The variables to hash as they were before a cached function changed them.
    """
    if origin.lookup is None:
        labels = Labels()
    else:
        # Only one item, such as ``RATES[country]``, is to be hashed. It is often just a number.
        primitive_result = _hash_primitive_lookup(origin, origin.lookup)
        if primitive_result is not None:
            return primitive_result
        labels = origin.lookup.function_reach.labels.copy()

    reach = Reach(origin, labels)
    walk = Walk(reach, reverted)
    try:
        walk.run()
    except PackageTooLarge as error:
        # Start again, and hash that package by its source files this time.
        retry = origin._replace(large_packages=error.large_packages, earlier_work=walk.work)
        return _build(retry, reverted)

    digests = {str(symbol): digest for symbol, digest in reach.symbols.items()}
    if walk.has_found_script_copies:
        # cloudpickle has duplicated some functions, which must not change the key.
        digests = _merge_copies(origin, reverted) or digests

    reach.digests_by_label = digests
    reach.digest = digest_of(sorted(digests.items()))
    reach.work = walk.work
    return reach


def _hash_primitive_lookup(origin: Origin, lookup: ArgumentLookup) -> Reach | None:
    """Hash a lookup such as ``RATES[country]`` quickly if it gives only numbers or short strings.

    Such values contain no code to follow. Return None if this shortcut does not apply.
    """
    variable = lookup.variable.ref
    may_be_written = lookup.function_reach.writes.writers.get(variable.name)
    if may_be_written or variable.context.tracking.hash_by:
        return None

    # A path inside the project has to be made relative, which only the full hashing does.
    selection = variable.select(lookup.variable.routes, lookup.keys)
    texts = [value for value in selection.values if type(value) is str]
    has_project_path = any(portable_path(text, origin.checkout) != text for text in texts)
    if has_project_path or not selection.has_only_small_primitives:
        return None

    reach = Reach(origin, Labels())
    reach.digest = digest_of(selection.value_to_hash())
    reach.symbols[variable.symbol] = reach.digest
    reach.guards = selection.guards
    if texts:
        # The strings may name files that the function reads.
        reach.files.strings = set(strings_in(texts))
        reach.files.variable_strings = {HeldString(None, text) for text in reach.files.strings}
    return reach


def _merge_copies(origin: Origin, reverted: frozenset[VariableId]) -> dict[str, bytes] | None:
    """Return the hashes by label, with equal copies of a function or variable listed only once.

    Whenever cloudpickle loads an instance of a script's class, it replaces the methods by copies
    that have their own globals and helpers. That must not change the key. So we assume that all
    things of one name are equal, and walk again without the names for which that proves false.

    Returns:
        The hashes, or None if this takes more than `MAX_MERGING_WALKS` walks.
    """
    distinct_labels = set[str]()
    for _ in range(MAX_MERGING_WALKS):
        labels = MergingLabels(distinct_labels)
        findings = Findings(origin, labels)
        Walk(findings, reverted).run()

        digests = [
            (labels.text_to_hash(symbol), digest) for symbol, digest in findings.symbols.items()
        ]
        conflicting_labels = _labels_with_unequal_copies(digests)
        if not conflicting_labels:
            return dict(digests)
        distinct_labels |= conflicting_labels
    return None


def _labels_with_unequal_copies(digests: Sequence[tuple[str, bytes]]) -> set[str]:
    """Return the labels that several functions or variables share, although they are not equal.

    ``digests`` holds a label, such as "function f", and a hash for each function and variable.
    """
    last_digests = dict(digests)
    unequal = {label for label, digest in digests if digest != last_digests[label]}

    # A function's defaults and attributes are listed separately, as in "default n of function f".
    # So copies of a function also differ if such a part is unequal, or missing from some copies.
    copy_counts = Counter(label for label, _ in digests)
    with_unequal_parts = set()
    for owner, owner_count in copy_counts.items():
        if owner_count == 1:
            continue
        for label, count in copy_counts.items():
            is_part_of_owner = f" {owner} " in f"{label} "  # the spaces match whole words only
            if is_part_of_owner and (label in unequal or count != owner_count):
                with_unequal_parts.add(owner)

    return unequal | with_unequal_parts
