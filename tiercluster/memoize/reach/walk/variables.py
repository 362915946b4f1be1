"""Hashes a variable for a cache key, and queues the functions and classes in it for analysis."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final

from tiercluster.memoize.code.variable_uses import LookupChain
from tiercluster.memoize.hashing.changes import Fingerprint
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.fingerprints import Scope
from tiercluster.memoize.inputs.value_strings import VariableString, variable_strings_in
from tiercluster.memoize.reach.findings import (
    HashedVariable,
    VariableId,
    VariableRef,
    VariableValues,
)
from tiercluster.memoize.reach.guards import GuardRange
from tiercluster.memoize.reach.lazy_loads import take_snapshots
from tiercluster.memoize.reach.own_changes import latest_harmless_change
from tiercluster.memoize.reach.packages import WORK_OF_VARIABLE
from tiercluster.memoize.reach.selections import WHOLE, Selection
from tiercluster.memoize.reach.tracking import Context, IfUnhashable, UnhashableVariable
from tiercluster.memoize.reach.variable_hasher import VariableHasher
from tiercluster.memoize.reach.variables import MISSING
from tiercluster.memoize.symbols import Symbol, SymbolKind

from .change_checks import HashedValue, HashOptions, add_guards
from .state import QueuedDefinition, WalkState

ROOT_LABEL: Final = "the callable"

_KINDS_OF_VARIABLES = (SymbolKind.GLOBAL, SymbolKind.VARIABLE, SymbolKind.ATTRIBUTE)
_UNASSIGNED: Final = Fingerprint(b"", b"")  # the hash of a variable that has no value


class _ObjectCollectingHasher(VariableHasher):
    """A description that also collects the objects that it visits, by their ids."""

    def __init__(self, options: HashOptions) -> None:
        super().__init__(**options._asdict())
        self.visited: dict[int, object] = {}

    def describe(self, value: Any, max_depth: int) -> Any:
        if type(value) not in PRIMITIVES:
            self.visited[id(value)] = value
        return super().describe(value, max_depth)


def _reader_of(hashed: HashedValue) -> Callable[[], list[Any]]:
    """Return a function that lists a variable's current value, or the parts that code reads."""
    # The function must not refer to ``hashed``, which would keep the old value in memory.
    if hashed.selection:
        select_again = hashed.selection.repeat
        return lambda: select_again().values
    getter = hashed.getter
    return lambda: [getter()]


def _getter_of_hashed_parts(hashed: HashedValue) -> Callable[[], Any]:
    """Return a function that gives a variable's value, or the parts of it that the code reads."""
    if hashed.selection is None:
        return hashed.getter

    may_be_large = hashed.hasher.needs_rehashing or hashed.hasher.has_constant
    if not may_be_large:
        return hashed.selection.values.copy  # small values can simply be kept

    # Look the parts up again when they are needed, to avoid keeping a large array in memory.
    select_again = hashed.selection.repeat
    return lambda: select_again().values


def _getter_of_value_to_hash(parts: Selection) -> Callable[[], Any]:
    """Return a function that looks up some parts of a variable again, to hash them later."""
    # The function must not refer to ``parts``, which would keep the old values in memory.
    select_again = parts.repeat
    return lambda: select_again().value_to_hash()


def _fingerprint_of(
    value: Any, hasher: VariableHasher, *, name: str, symbol: Symbol
) -> Fingerprint:
    """Hash a variable's value, or raise an `UnhashableVariable` that names the variable."""
    if value is MISSING:
        return _UNASSIGNED
    try:
        return hasher.fingerprint(value)
    except TypeError as error:
        raise UnhashableVariable(name, symbol, error, hasher.omissions) from error


def _strings_in_hashed_parts(name: str, hashed: HashedValue) -> Collection[VariableString]:
    """Return the strings in a variable, or only in the parts that code reads, like ``.path``."""
    parts = hashed.selection
    if parts is None:
        return variable_strings_in(name, hashed.value)

    strings = set[VariableString]()
    for attribute_name, value in zip(parts.attribute_names, parts.values, strict=True):
        strings.update(variable_strings_in(attribute_name, value))
    return strings


class VariableCollector:
    """Adds variables to the findings of a walk.

    Args:
        variables_to_revert: These are hashed as they were before a cached function changed them.
    """

    def __init__(self, state: WalkState, variables_to_revert: frozenset[VariableId]) -> None:
        self._state = state
        self._findings = state.findings
        self._variables_to_revert = variables_to_revert
        self._hashed_chains: dict[Symbol, frozenset[LookupChain]] = {}
        self._hashed_objects: dict[int, object] = {}  # holding the objects keeps their ids valid

    def add(self, variable: VariableRef, lookup_chains: frozenset[LookupChain] = WHOLE) -> str:
        """Add a variable to the cache key, and return its label, which is its unique name there.

        Any functions and classes in its value are queued, to be analyzed later.

        Args:
            variable: The variable.
            lookup_chains: The lookup chains, such as ``.model.name``, that lead to the parts to
                hash. By default, the whole value is hashed.
        """
        symbol = self._state.unique_symbol(variable.owner, variable.symbol, variable.context)

        # Hash these parts, unless they or the whole variable are already in the key.
        if self._hashed_chains.get(symbol) not in (lookup_chains, WHOLE):
            self._hashed_chains[symbol] = lookup_chains
            self._findings.variable_refs[symbol] = variable
            hash_variable = partial(self._hash_parts, symbol, variable, lookup_chains)
            self.hash_and_record(symbol, hash_variable, variable.context)

        self.add_code_and_files_in(symbol, variable.context, is_append_only=variable.is_append_only)
        return self._state.labels.text_to_hash(symbol)

    def add_value(self, label: str, value: Any, context: Context, *, owner: object) -> str:
        """Like `add`, for a value that is not stored in any variable, such as a class's bases."""
        symbol = Symbol(SymbolKind.OTHER, label)
        return self.add(VariableRef(symbol, lambda: value, context, owner=owner))

    def hash_and_record(
        self, symbol: Symbol, hash_variable: Callable[[], HashedVariable], context: Context
    ) -> HashedVariable:
        """Hash a variable by calling ``hash_variable``, and put the hash into the cache key.

        ``symbol`` is the variable's name in that key.
        """
        # Record which guards the hashing adds, so that they can be run on their own.
        start = self._findings.guards.position()
        variable = hash_variable()
        end = self._findings.guards.position()
        self._findings.guard_ranges[symbol] = GuardRange(start, end)

        if context.is_inside_library_object:
            variable = variable._replace(is_library_state=True)

        # If the cached function itself has loaded the value on first use, take the earlier hash.
        variable = self._revert_harmless_change(variable)

        self._findings.variables[symbol] = variable
        self._findings.digests_by_symbol[symbol] = variable.fingerprint.digest
        self._findings.has_tensors |= variable.has_tensors
        return variable

    def add_code_and_files_in(
        self, symbol: Symbol, context: Context, *, is_append_only: bool = False
    ) -> None:
        """Have the code and the files that a variable's value refers to added to the cache key.

        Args:
            symbol: The name of the variable, which is already hashed.
            context: The options for hashing the code.
            is_append_only: Whether the code only appends to those files, so they are not inputs.
        """
        variable = self._findings.variables[symbol]
        if not is_append_only:
            self._findings.files.paths.update(variable.paths)

        for definition_symbol, definition in sorted(variable.definitions.items()):
            self._state.queue.append(QueuedDefinition(definition_symbol, definition, context))

            # For ``rates[country]``, we normally hash only the item that the argument ``country``
            # selects. But a function that calls itself may pass any other country, so all of
            # ``rates`` is needed.
            is_cached_function = definition is self._state.origin.root
            is_start_of_search = symbol == ROOT_LABEL  # it is always found there once
            if is_cached_function and not is_start_of_search:
                self._state.known_parameters = frozenset()

    def release_objects(self) -> None:
        """Drop the references to the user's objects, which a reference cycle would keep alive."""
        self._hashed_objects.clear()

    # --- hashing --------------------------------------------------------------------------------

    def _hash_parts(
        self, symbol: Symbol, variable: VariableRef, lookup_chains: frozenset[LookupChain]
    ) -> HashedVariable:
        """Hash the parts of a variable that the code reads, such as ``.model.name`` and ``[0]``.

        All the parts go into one hash, so that the hash also shows if they share an object.
        """
        if lookup_chains == WHOLE:
            return self.hash_value(variable.id, symbol, variable.getter, variable.context)

        # Look up parts such as ``rates[country]``, with the ``country`` of the current call.
        item_of_call = self._state.origin.single_item
        arguments = item_of_call.arguments if item_of_call else None
        parts = variable.select(lookup_chains, arguments)

        hashed_parts = self.hash_value(
            variable_id=variable.id.for_part(parts.identity),
            symbol=symbol,
            getter=_getter_of_value_to_hash(parts),
            context=variable.context,
            selection=parts,
        )

        # After a run, this id shows whether the function has assigned the variable.
        whole_value_id = id(variable.getter())
        return hashed_parts._replace(value_id=whole_value_id, is_mutable=True)

    def hash_value(
        self,
        variable_id: VariableId,
        symbol: Symbol,
        getter: Callable[[], Any],
        context: Context,
        selection: Selection | None = None,
    ) -> HashedVariable:
        """Hash a variable's value, and add guards that notice a later change.

        Args:
            variable_id: Identifies the variable within this process.
            symbol: Its name in the key and in error messages.
            getter: Returns its value, now and later.
            context: The options for hashing.
            selection: The parts to hash, such as ``config.rate``, if not the whole value.

        Raises:
            UnhashableVariable: The value cannot be hashed, and the context does not allow that.
        """
        origin = self._state.origin
        options = HashOptions(
            labels=self._state.labels,
            hash_by=context.tracking.hash_by,
            checkout=origin.checkout,
            is_strict=context.if_unhashable is IfUnhashable.RAISE,
            large_packages=origin.large_packages,
            scope=Scope(origin.tracking.function_name, context.tracking.untracked),
        )
        hasher = _ObjectCollectingHasher(options)
        value = selection.value_to_hash() if selection else getter()
        fingerprint = _fingerprint_of(value, hasher, name=variable_id.name, symbol=symbol)

        # Count the effort towards the limit for the current package. The user's data has to be
        # hashed once in any case, so only repeated work counts: the objects that were already
        # hashed as part of an earlier variable.
        repeated_objects = self._hashed_objects.keys() & hasher.visited.keys()
        self._state.budget.spend(
            self._state.current_package,
            work=WORK_OF_VARIABLE + len(repeated_objects),
            definitions=len(hasher.definitions),
        )
        self._hashed_objects |= hasher.visited

        hashed = HashedValue(value, fingerprint.digest, getter, selection, hasher)
        add_guards(self._findings.guards, hashed, options)

        # Record the strings, objects, secrets and API clients in the variable, for later calls. The
        # strings may name input files.
        strings = _strings_in_hashed_parts(variable_id.name, hashed)
        self._findings.files.variable_strings.update(strings)
        self._findings.files.strings.update(string.text for string in strings)
        self._findings.files.getters.append(_getter_of_hashed_parts(hashed))
        self._record_how_to_read(symbol, hashed)
        self._findings.secrets |= hasher.secrets
        self._findings.has_client |= hasher.has_client

        omissions = self._omissions_that_matter(variable_id, hasher, context)  # unhashable parts
        has_mutable_contents = hasher.needs_rehashing or not hasher.guards.is_empty
        return HashedVariable(
            id=variable_id,
            value_id=id(value),
            fingerprint=fingerprint,
            definitions=hasher.definitions,
            paths=hasher.paths,
            has_tensors=hasher.has_tensors,
            is_mutable=has_mutable_contents,
            snapshots={} if selection else take_snapshots(value),
            omissions=omissions,
        )

    def _record_how_to_read(self, symbol: Symbol, hashed: HashedValue) -> None:
        """Record how later calls can get the objects in a variable.

        Code can test ``options is DEFAULTS``. So a call may have to find out whether its argument
        is one of the very objects in the variable ``DEFAULTS``.
        """
        if type(hashed.value) in PRIMITIVES:
            return  # the identity of a number or string does not matter
        if symbol.kind not in _KINDS_OF_VARIABLES:
            return  # it is not a real variable, so code cannot compare anything with it

        # Usually our quick checks notice if an object is replaced by an equal copy. They do not if
        # the variable is checked by hashing it again, or holds a value that was declared constant.
        are_guarded = not (hashed.hasher.needs_rehashing or hashed.hasher.has_constant)
        self._findings.variable_values[symbol] = VariableValues(_reader_of(hashed), are_guarded)

    def _omissions_that_matter(
        self, variable_id: VariableId, hasher: VariableHasher, context: Context
    ) -> dict[type, str]:
        """Return the unhashable parts of a variable, if they keep all calls from being cached."""
        if not hasher.omissions or context.is_inside_library_object:
            return {}

        # An unhashable default matters only to the calls that do not pass that argument.
        is_default_argument = variable_id.owner == id(self._state.cached_function)
        if is_default_argument:
            self._findings.unhashed.defaults.add(variable_id.name)
            return {}
        return hasher.omissions

    # --- variables that the cached function has changed -----------------------------------------

    def _revert_harmless_change(self, variable: HashedVariable) -> HashedVariable:
        """Return a variable's hash from before the cached function changed it, if it has done so.

        A function with ``if _model is None: _model = load()`` changes ``_model`` on its first call.
        Its key must stay the same, so we go on using the hash that ``_model`` had before.

        That is right only if this function's own code made the change, which we can tell only once
        all of its code has been found. So the search runs twice:

        1. The first search only lists the changes that it comes across.
        2. The second is given this function's own changes in ``_variables_to_revert``.
        """
        change = latest_harmless_change(variable.id)
        if change is None:
            return variable
        if change.digest_after != variable.fingerprint.digest:
            return variable  # something else has changed the variable since

        self._findings.writes.changes.append(change)
        if variable.id not in self._variables_to_revert:
            return variable  # this is the first search, or another function has made the change

        self._findings.writes.loads += change.loads  # what was loaded, and by which functions
        # Take the old hash, but keep the current details, with which the next run is compared.
        return change.before._replace(value_id=variable.value_id, snapshots=variable.snapshots)
