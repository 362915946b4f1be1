"""Hashes a function's reach: all of the user's code and variables that the function refers to.

They are found by following names, without running any code:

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
from typing import TYPE_CHECKING, Any, Final

from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.instructions import parameters_of
from tiercluster.memoize.code.origins import checkout_of, module_name, portable_path
from tiercluster.memoize.hashing.fingerprints import Hasher
from tiercluster.memoize.hashing.labels import Labels, MergingLabels
from tiercluster.memoize.inputs.value_strings import VariableString, strings_in
from tiercluster.memoize.reach.findings import HashedVariable
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.values.classes import named_classes

from .docstrings import find_exposed_definitions, knows_docstring_reader
from .findings import (
    ArgumentLookup,
    Extension,
    Findings,
    IndexedVariable,
    LibraryUse,
    Origin,
    SelectedDefinition,
    VariableId,
)
from .identities import IdentityUse
from .imports import may_affect_later_imports
from .lazy_loads import LazyLoad, may_load_attribute
from .locations import LocationUse
from .own_changes import Changes, accept_harmless_changes, variables_changed_by
from .packages import PackageTooLarge
from .string_references import globals_named_in
from .tracking import Tracking, UnhashableVariable
from .variable_hasher import VariableHasher
from .walk.walk import Walk

if TYPE_CHECKING:
    from .random_draws import RandomUse

MAX_MERGING_WALKS: Final = 8  # after these, copies are hashed separately, which may cause a miss
MAX_MEMO_WORK: Final = 4000  # for the hashes in `Reach.memo_digests`


def reach_of(
    root: Any,
    tracking: Tracking,
    checkout: str,
    *,
    is_argument: bool = False,
    earlier_findings: Reach | None = None,
    earlier_work: int = 0,
) -> Reach:
    """Find and hash all of the user's code and variables that ``root`` refers to.

    One cache key may need several such searches: one from the cached function, and one from each
    function or class in its arguments.

    Args:
        root: The function, class or module at which to start.
        tracking: The cached function's options, such as ``untracked`` and ``hash_by``.
        checkout: The project's directory, if any. Paths within it are hashed as relative paths.
        is_argument: Whether ``root`` was found in an argument.
        earlier_findings: The result of an earlier search for the same key. The large packages that
            it has hashed are not hashed again.
        earlier_work: The effort that earlier searches have spent on that key, which has a limit.

    Raises:
        UnhashableVariable: A closure variable cannot be hashed.
    """
    # For ``rates[country]``, we hash only the selected item if we will know ``country`` when we
    # derive a call's key. We know only the arguments of the cached function itself.
    is_cached_function = not is_argument and earlier_findings is None
    if is_cached_function:
        known_parameters = _declared_parameters(root) - tracking.ignored
    else:
        known_parameters = frozenset()

    origin = Origin(
        root=root,
        tracking=tracking,
        checkout=checkout,
        is_argument=is_argument,
        earlier_findings=earlier_findings,
        large_packages=earlier_findings.origin.large_packages if earlier_findings else frozenset(),
        earlier_work=earlier_work,
        known_parameters=known_parameters,
    )
    return _build_ignoring_harmless_changes(origin)


def _declared_parameters(function: Any) -> frozenset[str]:
    """Return a plain function's parameters, or none if ``__signature__`` overrides them."""
    if type(function) is not FunctionType or "__signature__" in vars(function):
        return frozenset()
    return frozenset(parameters_of(function.__code__))


def fingerprint(value: Any) -> str:
    """Hash a value to 32 hexadecimal digits, with the code and variables of its functions.

    Classes and paths are hashed by name.

    Raises:
        TypeError: A part of the value cannot be hashed. The message says which.
    """
    hasher = Hasher(Labels(), hash_by={})
    hasher.includes_class_code = False  # a class's name is enough
    hasher.trusts_constants = False  # read even the values that were declared with `constant`
    data_digest = hasher.digest(value)

    # That hash covers only the names of any functions in the value, so add their code.
    function_digests = {
        str(name): reach_of(definition, Tracking(), checkout="", is_argument=True).digest
        for name, definition in hasher.definitions.items()
        if not isinstance(definition, type | ModuleType)
    }
    return digest_of([data_digest, sorted(function_digests.items())]).hex()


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
        self._reach_with_annotations: Reach | None = None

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
        from .random_draws import random_use_in  # noqa: PLC0415

        return random_use_in(self.definitions.functions)

    @cached_property
    def library_use(self) -> LibraryUse:
        """The libraries that the code and its variables refer to."""
        labels = self.labels
        names = frozenset(self.names.read | self.names.identifiers)
        return LibraryUse(frozenset(labels.modules), frozenset(labels.library_classes), names)

    @cached_property
    def exposed_definitions(self) -> list[Any]:
        """The functions and classes that the code may hand to a library."""
        return find_exposed_definitions(self)

    @cached_property
    def location_use(self) -> LocationUse:
        """Whether the code reads the name of the checkout or the working directory."""
        return LocationUse(self)

    @cached_property
    def identity_use(self) -> IdentityUse:
        """Whether the code can tell an object from an equal copy."""
        return IdentityUse(self)

    @cached_property
    def seeded_generators(self) -> set[str]:
        """The global generators that the root seeds itself, before it can draw from them."""
        from .random_draws import generators_seeded_first  # noqa: PLC0415

        return generators_seeded_first(self.origin.root)

    @cached_property
    def may_affect_imports(self) -> bool:
        """Whether an import before the call might give a different module than one during it."""
        return any(may_affect_later_imports(function) for function in self.definitions.functions)

    # --- what the arguments of a call add -------------------------------------------------------

    def hash_selected_part(self, variable: IndexedVariable, arguments: Mapping[str, Any]) -> Reach:
        """Hash the part of a variable that arguments select, without following the code in it."""
        lookup = ArgumentLookup(function_reach=self, variable=variable, arguments=arguments)
        return _build_ignoring_harmless_changes(self.origin._replace(single_item=lookup))

    def extend(
        self, definitions: Sequence[SelectedDefinition], whole_variables: frozenset[Symbol]
    ) -> Reach:
        """Return a new reach that also covers these definitions, and all of these variables."""
        extension = Extension(self.digests_by_symbol, definitions, whole_variables)
        return _build_ignoring_harmless_changes(self.origin._replace(extension=extension))

    def with_docstring_reader(self) -> Reach | None:
        """Return a wider reach, for a call in which a library may read docstrings and annotations.

        In ``client.chat(tools=[search])``, a library builds a schema from the annotations of
        ``search``, so the classes that they name affect the result. The walk normally adds those
        classes itself. But if ``client`` is an argument, the walk has not seen the library, so we
        repeat the walk, and tell it that there is one.

        Returns:
            The wider reach, or None if this reach already covers everything in it.
        """
        if self._covers_annotations:
            return None

        wider = self._reach_with_annotations  # from an earlier call
        if wider is None or not wider.is_current():
            origin = self.origin._replace(has_docstring_reader=True)
            wider = _build_ignoring_harmless_changes(origin)

        if wider.digest == self.digest:
            # The annotations name nothing more of the user's, so later calls can skip the walk.
            self._covers_annotations = True
            return None

        self._reach_with_annotations = wider
        return wider

    @cached_property
    def _covers_annotations(self) -> bool:
        """Whether the walk has followed the annotations that a library may read, if any exist."""
        functions = [each for each in self.exposed_definitions if type(each) is FunctionType]
        return knows_docstring_reader(self) or not any(each.__annotate__ for each in functions)

    def hash_globals_in_query(self, query: str) -> Iterator[tuple[Symbol, bytes]]:
        """Yield the name and the hash of each global that a string argument may refer to.

        For example, DuckDB answers "select * from sales" from the caller's variable ``sales``. So
        the names in the query are looked up in the module of each function that may run queries.
        """
        for query_runner in self.names.query_runners:
            module_globals = query_runner.namespace

            for variable in globals_named_in([query], query_runner.identifiers):
                if variable.name not in module_globals:
                    continue
                qualified_name = f"{module_name(module_globals)}.{variable.name}"
                if self.origin.tracking.is_untracked(qualified_name, variable.name):
                    continue

                value = module_globals[variable.name]
                hasher = VariableHasher(
                    labels=Labels(),
                    hash_by=self.origin.tracking.hash_by,
                    checkout=self.origin.checkout,
                    is_strict=False,  # leave out the parts that cannot be hashed
                )
                digest = hasher.digest(value)
                yield Symbol(SymbolKind.GLOBAL, qualified_name), digest

    @cached_property
    def partly_hashed(self) -> dict[Symbol, HashedVariable]:
        """The variables that hold something unhashable, so that no result may be shared."""
        variables = self.variables.items()
        return {symbol: variable for symbol, variable in variables if variable.omissions}

    # --- after a run ----------------------------------------------------------------------------

    def accept_harmless_changes(self) -> Changes:
        """Remember what a run has loaded on first use, so that keys ignore it.

        Call this if a variable has changed during a run.

        Returns:
            The other changes, because of which the run's result must not be stored.
        """
        after_run = _build_reach(self.origin, variables_to_revert=frozenset())
        if after_run.digest == self.digest:
            return Changes([], [])  # objects were at most replaced by equal ones
        return accept_harmless_changes(before=self, after=after_run)

    def adds_only_constants(self, earlier: Sequence[Reach], old_modules: Collection[int]) -> bool:
        """Return whether all inputs that were found only after a run are constants.

        Say that a cached function runs ``import config``, and reads ``config.RATE``. We can hash
        ``RATE`` only after the run, and ``self`` is the reach that was made then. Its hash may be
        used for the result only if ``RATE`` cannot have changed since the function read it.

        Args:
            earlier: The call's code and variables, as they were found before the run.
            old_modules: The ids of the globals of all modules that were loaded before the run.
        """
        lazy_globals = {old for reach in earlier for old in reach.imports.lazy_globals}
        old_ids = {old.id for reach in earlier for old in reach.variables.values()}
        new_variables = [each for each in self.variables.values() if each.id not in old_ids]
        for variable in new_variables:
            # The global of a ``lazy import`` is in an old module, but got its value in this run.
            predates_run = variable.id.owner in old_modules and variable.id not in lazy_globals
            if self._may_have_changed(variable, predates_run=predates_run):
                return False

        # Data files and ``depends_on`` values can change at any time, so they are never constants.
        old_paths = {path for reach in earlier for path in reach.files.paths}
        old_dependencies = {dependency for reach in earlier for dependency in reach.dependencies}
        data_files = self.files.paths - self.imports.source_files
        return old_paths.issuperset(data_files) and old_dependencies.issuperset(self.dependencies)

    def _may_have_changed(self, variable: HashedVariable, *, predates_run: bool) -> bool:
        """Return whether a variable that was found only after a run may have changed during it.

        ``predates_run`` says that the variable is a global from before the run began.
        """
        name = variable.id.name
        if not name:
            return False  # it is not a real variable, but a value such as the bases of a class

        # Another thread may have assigned a setting in a module that was already loaded.
        is_old_setting = predates_run and not variable.definitions
        is_assigned_by_code = bool(self.writes.functions_assigning.get(name))
        return variable.is_mutable or is_old_setting or is_assigned_by_code

    # --- values that the program keeps in memory, and that may be outdated ----------------------

    @cached_property
    def memo_digests(self) -> dict[Any, bytes | None]:
        """For each value that the program keeps in memory, a hash of the code that computes it.

        These values are the results of `functools.cache` helpers, and lazily loaded variables. If a
        hash changes, the value in memory may be outdated. None stands for an unknown hash.
        """
        digests = self._hash_memoized_helpers()
        for load in self.writes.loads:
            with suppress(UnhashableVariable):
                digests[load] = digest_of(sorted(self._hash_loaders(load)))
        return digests

    def _hash_memoized_helpers(self) -> dict[Any, bytes | None]:
        """Hash the code and inputs of each helper function that uses `functools.cache`.

        Such a helper keeps returning its old result, even after its inputs have changed. A change
        of its hash shows that this may have happened. These hashes are not part of any key, so we
        limit the effort. A helper gets None if it is over that limit, or cannot be hashed.
        """
        helpers = self.definitions.memoized_helpers
        digests: dict[Any, bytes | None] = dict.fromkeys(helpers, None)
        work_spent = 0

        for helper, options in helpers.items():
            if work_spent >= MAX_MEMO_WORK:
                break
            try:
                inputs = reach_of(
                    helper.__wrapped__, options, checkout_of(helper), earlier_findings=self
                )
            except UnhashableVariable:
                continue  # there is already a warning about that variable
            digests[helper] = inputs.digest
            work_spent += inputs.work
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
        """Yield a hash of the code and inputs of each function that loads a value on first use.

        For ``if _model is None: _model = load(NAME)``, the hash covers the code and ``NAME``. It
        leaves out ``_model``, which is the loader's output. So the hash changes only if the loaded
        value may be outdated.
        """
        # Compare names, because the functions may have been redefined since the value was loaded.
        loader_names = {loader.__qualname__ for loader in load.loaders}
        for function in self.definitions.functions:
            if function.__qualname__ not in loader_names:
                continue

            outputs = analyze(function.__code__).assigned | {load.name}
            options = self.origin.tracking
            without_outputs = Tracking(
                untracked=options.untracked | outputs,
                hash_by=options.hash_by,
                function_name=options.function_name,
            )
            checkout = checkout_of(function)
            yield reach_of(function, without_outputs, checkout, earlier_findings=self).digest


# --- building a reach ---------------------------------------------------------------------------


def _build_ignoring_harmless_changes(origin: Origin) -> Reach:
    """Build a reach, hashing the variables that its own code has changed as they were before."""
    reach = _build_reach(origin, variables_to_revert=frozenset())

    # Only a complete walk shows whether the code that made a change belongs to this reach.
    changed_variables = variables_changed_by(reach)
    if changed_variables:
        return _build_reach(reach.origin, variables_to_revert=changed_variables)
    return reach


def _build_reach(origin: Origin, variables_to_revert: frozenset[VariableId]) -> Reach:
    """Hash either everything that a function refers to, or a single item like ``RATES["EU"]``.

    Args:
        origin: The function or the item, and the options for hashing.
        variables_to_revert: The variables that the function has changed harmlessly, as by loading a
            model on first use. They get their hashes from before that change.
    """
    item = origin.single_item
    if item is None:
        return _run_walk(origin, variables_to_revert, Labels())

    # An item is often just a number, in which there is no code to search for.
    hashed_primitive = _hash_primitive_item(origin, item)
    if hashed_primitive is not None:
        return hashed_primitive

    # If the item holds a function or class, it must have the same name as in the rest of the key.
    labels_in_key = item.function_reach.labels.copy()
    return _run_walk(origin, variables_to_revert, labels_in_key)


def _run_walk(origin: Origin, variables_to_revert: frozenset[VariableId], labels: Labels) -> Reach:
    """Visit all the code and variables that a function refers to, and combine their hashes.

    Args:
        origin: The function at which to start, and the options for hashing.
        variables_to_revert: The variables that the function has changed harmlessly, as by loading a
            model on first use. They get their hashes from before that change.
        labels: Gives a unique name to each function, class and variable that is found.
    """
    result = Reach(origin, labels)
    walk = Walk(result, variables_to_revert)
    try:
        walk.run()
    except PackageTooLarge as error:
        # A package takes too long to analyze. Start again, and hash its source files instead.
        retry = origin._replace(large_packages=error.large_packages, earlier_work=walk.work)
        return _build_reach(retry, variables_to_revert)

    result.digests_by_label = _digests_by_label(result, walk, variables_to_revert)
    result.digest = digest_of(sorted(result.digests_by_label.items()))
    result.work = walk.work
    return result


def _digests_by_label(
    result: Reach, walk: Walk, variables_to_revert: frozenset[VariableId]
) -> dict[str, bytes]:
    """Return the hashes that a finished walk has found, by their names in the key."""
    if walk.has_found_script_copies:
        # cloudpickle has made copies of some of the script's functions. The key must be the same as
        # without them, so count equal copies only once, if that is possible.
        merged_digests = _merge_copies(result.origin, variables_to_revert)
        if merged_digests:
            return merged_digests
    return {str(symbol): digest for symbol, digest in result.digests_by_symbol.items()}


def _hash_primitive_item(origin: Origin, item: ArgumentLookup) -> Reach | None:
    """Hash an item such as ``RATES["EU"]`` quickly, if it is only numbers or short strings.

    Such values contain no code, so the usual search through them can be skipped. Return None if the
    item needs that search after all.
    """
    variable = item.variable.ref
    is_changed_by_function = bool(item.function_reach.writes.functions_changing.get(variable.name))
    has_custom_hash_rules = bool(variable.context.tracking.decorator_hash_rules)
    if is_changed_by_function or has_custom_hash_rules:
        return None

    selection = variable.select(item.variable.lookup_chains, item.arguments)
    if not selection.has_only_small_primitives:
        return None

    # Only the usual search converts a path such as "/home/ann/data" to a form that is the same for
    # every user.
    texts = [value for value in selection.values if type(value) is str]
    if any(portable_path(text, origin.checkout) != text for text in texts):
        return None

    result = Reach(origin, Labels())
    result.digest = digest_of(selection.value_to_hash())
    result.digests_by_symbol[variable.symbol] = result.digest
    result.guards = selection.guards  # these notice if the item changes later
    if texts:
        # The strings may name files that the function reads.
        result.files.strings = set(strings_in(texts))
        # Unlike a variable or an attribute, an item has no name to go with its strings.
        result.files.variable_strings = {
            VariableString(None, text) for text in result.files.strings
        }
    return result


def _merge_copies(
    origin: Origin, variables_to_revert: frozenset[VariableId]
) -> dict[str, bytes] | None:
    """Return the hashes by name, with equal copies of a function or variable listed only once.

    When cloudpickle loads an object of a script's class, it makes copies of the class's methods.
    The walk would label a copy of ``f`` as "f #2", which would change the cache key.

    So we repeat the walk, and hash both ``f`` and its copy under the label "f". If their hashes
    differ, they are not copies after all. We then try again, and let that name keep its numbers.
    Return None if too many attempts fail.
    """
    names_to_keep_apart = set[str]()
    for _ in range(MAX_MERGING_WALKS):
        digests = _hash_with_shared_labels(origin, variables_to_revert, names_to_keep_apart)
        conflicting_names = _labels_with_unequal_copies(digests)
        if not conflicting_names:
            return dict(digests)
        names_to_keep_apart |= conflicting_names
    return None


def _hash_with_shared_labels(
    origin: Origin, variables_to_revert: frozenset[VariableId], names_to_keep_apart: set[str]
) -> list[tuple[str, bytes]]:
    """Return a label and a hash for each function and variable. Namesakes get the same label."""
    labels = MergingLabels(names_to_keep_apart)
    findings = Findings(origin, labels)
    Walk(findings, variables_to_revert).run()
    return [
        (labels.text_to_hash(symbol), digest)
        for symbol, digest in findings.digests_by_symbol.items()
    ]


def _labels_with_unequal_copies(digests: Sequence[tuple[str, bytes]]) -> set[str]:
    """Return the labels that several functions or variables share, although they are not equal.

    ``digests`` holds a label, such as "function f", and a hash for each function and variable.
    """
    last_digests = dict(digests)
    unequal = {label for label, digest in digests if digest != last_digests[label]}

    copy_counts = Counter(label for label, _ in digests)
    with_unequal_parts = {
        label
        for label, count in copy_counts.items()
        if count > 1 and _has_unequal_part(label, copy_counts, unequal)
    }
    return unequal | with_unequal_parts


def _has_unequal_part(owner: str, copy_counts: Mapping[str, int], unequal: set[str]) -> bool:
    """Return whether the copies of a function differ in a part, such as a default value.

    A part's label contains that of its owner: "default n of function f" belongs to "function f".

    Args:
        owner: The function's label.
        copy_counts: How many things have each label.
        unequal: The labels whose copies have different hashes.
    """
    for label, count in copy_counts.items():
        is_part_of_owner = f" {owner} " in f"{label} "  # the spaces match whole words only
        is_missing_from_some_copies = count != copy_counts[owner]
        if is_part_of_owner and (label in unequal or is_missing_from_some_copies):
            return True
    return False
