"""Hashes a variable for a cache key, and queues the functions and classes in it for analysis."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from tiercluster.memoize.code.variable_uses import LookupChain
from tiercluster.memoize.hashing.changes import Fingerprint
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.fingerprints import Scope
from tiercluster.memoize.inputs.value_strings import variable_strings_in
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

        earlier_chains = self._hashed_chains.get(symbol)
        is_already_covered = earlier_chains in (lookup_chains, WHOLE)
        if not is_already_covered:
            self._hashed_chains[symbol] = lookup_chains
            hash_variable = partial(self._hash_parts, symbol, variable, lookup_chains)
            self.record(symbol, hash_variable, variable.context)

        self.follow(symbol, variable.context, is_append_only=variable.is_append_only)
        return self._state.labels.text_to_hash(symbol)

    def add_value(self, label: str, value: Any, context: Context, *, owner: object) -> str:
        """Like `add`, for a value that is not stored in any variable, such as a class's bases."""
        symbol = Symbol(SymbolKind.OTHER, label)
        return self.add(VariableRef(symbol, lambda: value, context, owner=owner))

    def record(
        self, symbol: Symbol, hash_variable: Callable[[], HashedVariable], context: Context
    ) -> HashedVariable:
        """Hash a variable by calling ``hash_variable``, and store the result under ``symbol``."""
        findings = self._findings

        # Hashing adds guards against later changes. Remember which of them belong to this variable.
        guards_start = findings.guards.position()
        variable = hash_variable()
        findings.guard_ranges[symbol] = GuardRange(guards_start, findings.guards.position())

        if context.if_unhashable is IfUnhashable.IGNORE:
            variable = variable._replace(is_library_state=True)
        variable = self._revert_harmless_change(variable)

        findings.variables[symbol] = variable
        findings.digests_by_symbol[symbol] = variable.fingerprint.digest
        findings.has_tensors |= variable.has_tensors
        return variable

    def follow(self, symbol: Symbol, context: Context, *, is_append_only: bool = False) -> None:
        """Queue the functions and classes in a hashed variable, and add its files to the key.

        With ``is_append_only``, the code only appends to those files, so they are not inputs.
        """
        state = self._state
        variable = self._findings.variables[symbol]
        if not is_append_only:
            self._findings.files.paths.update(variable.paths)

        for definition_symbol, definition in sorted(variable.definitions.items()):
            state.queue.append(QueuedDefinition(definition_symbol, definition, context))

            is_recursive = definition is state.origin.root and symbol != ROOT_LABEL
            if is_recursive:
                # The cached function may call itself with other arguments. So ``rates[country]``
                # may read any item, and not only the one that the outer call selects.
                state.known_parameters = frozenset()

    def release_objects(self) -> None:
        """Drop the references to the user's objects, which a reference cycle would keep alive."""
        self._hashed_objects.clear()

    # --- hashing --------------------------------------------------------------------------------

    def _hash_parts(
        self, symbol: Symbol, variable: VariableRef, lookup_chains: frozenset[LookupChain]
    ) -> HashedVariable:
        """Hash the parts of a variable that lookup chains such as ``.model.name`` lead to.

        The parts are hashed together, so that the hash shows which objects they share.
        """
        if lookup_chains == WHOLE:
            return self.hash_value(variable.id, symbol, variable.getter, variable.context)

        # A lookup such as ``rates[country]`` needs the arguments of the call, if there is one.
        lookup = self._state.origin.single_item
        arguments = lookup.keys if lookup else None
        parts = variable.select(lookup_chains, keys=arguments)

        select_again = parts.repeat  # unlike ``parts``, this does not keep the values alive
        hashed_parts = self.hash_value(
            variable.id.for_part(parts.identity),
            symbol,
            getter=lambda: select_again().value_to_hash(),
            context=variable.context,
            selection=parts,
        )

        # Record the identity of the whole value, which later shows whether it was reassigned.
        return hashed_parts._replace(value_id=id(variable.getter()), is_mutable=True)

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
        options = self._options_for(context)
        hasher = _ObjectCollectingHasher(options)
        value = selection.value_to_hash() if selection else getter()
        try:
            fingerprint = _UNASSIGNED if value is MISSING else hasher.fingerprint(value)
        except TypeError as error:
            raise UnhashableVariable(variable_id.name, symbol, error, hasher.omissions) from error
        self._charge_work(hasher)

        hashed = HashedValue(value, fingerprint.digest, getter, selection, hasher)
        add_guards(self._findings.guards, hashed, options)
        self._collect_file_hints(variable_id.name, hashed)
        self._keep_access_to_objects(symbol, hashed)
        self._findings.secrets |= hasher.secrets
        self._findings.has_client |= hasher.has_client

        omissions = self._omissions_that_matter(variable_id, hasher, context)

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

    def _options_for(self, context: Context) -> HashOptions:
        origin = self._state.origin
        return HashOptions(
            labels=self._state.labels,
            hash_by=context.tracking.hash_by,
            checkout=origin.checkout,
            is_strict=context.if_unhashable is IfUnhashable.RAISE,
            large_packages=origin.large_packages,
            scope=Scope(origin.tracking.function_name, context.tracking.untracked),
        )

    def _charge_work(self, hasher: _ObjectCollectingHasher) -> None:
        """Count the effort of hashing one variable towards the limit for the current package.

        The user's data has to be hashed once in any case, so only repeated work counts: the objects
        that were already hashed as part of an earlier variable.
        """
        repeated_objects = self._hashed_objects.keys() & hasher.visited.keys()
        self._state.budget.spend(
            self._state.current_package,
            work=WORK_OF_VARIABLE + len(repeated_objects),
            definitions=len(hasher.definitions),
        )
        self._hashed_objects |= hasher.visited

    def _collect_file_hints(self, name: str, hashed: HashedValue) -> None:
        """Keep a variable's strings, and a way to read it again, since it may name input files."""
        hints = self._findings.files
        selection = hashed.selection  # the part that the code reads, or None for the whole variable
        if selection is None:
            strings = variable_strings_in(name, hashed.value)
        else:
            strings = set()
            for attribute, value in zip(selection.attribute_names, selection.values, strict=True):
                strings.update(variable_strings_in(attribute, value))
        hints.variable_strings.update(strings)
        hints.strings.update(string.text for string in strings)

        may_be_large = hashed.hasher.needs_rehashing or hashed.hasher.has_constant
        if selection is None:
            hints.getters.append(hashed.getter)
        elif may_be_large:
            # Look the values up again when needed, to avoid keeping a large array alive.
            select_again = selection.repeat
            hints.getters.append(lambda: select_again().values)
        else:
            hints.getters.append(selection.values.copy)  # small values can simply be kept

    def _keep_access_to_objects(self, symbol: Symbol, hashed: HashedValue) -> None:
        """Keep a way to read a variable again, since an argument may be one of its objects."""
        if type(hashed.value) in PRIMITIVES or symbol.kind not in _KINDS_OF_VARIABLES:
            return

        getter = hashed.getter
        select_again = hashed.selection.repeat if hashed.selection else None

        def read() -> list[Any]:
            return select_again().values if select_again else [getter()]

        are_guarded = not (hashed.hasher.needs_rehashing or hashed.hasher.has_constant)
        self._findings.variable_values[symbol] = VariableValues(read, are_guarded)

    def _omissions_that_matter(
        self, variable_id: VariableId, hasher: VariableHasher, context: Context
    ) -> dict[type, str]:
        """Return the unhashable parts of a variable, if they keep all calls from being cached."""
        if not hasher.omissions or context.if_unhashable is IfUnhashable.IGNORE:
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

        Otherwise a function that loads a model on first use would change its own key.
        """
        change = latest_harmless_change(variable.id)
        if change is None:
            return variable
        if change.digest_after != variable.fingerprint.digest:
            return variable  # something else has changed the variable since

        # We revert only changes by this function's own code, which is not fully known until the
        # search ends. So a first search lists all changes, and a second is told which to revert.
        self._findings.writes.changes.append(change)
        if variable.id not in self._variables_to_revert:
            return variable  # the change may be another cached function's, and so a real input

        self._findings.writes.loads += change.loads
        return change.before._replace(value_id=variable.value_id, snapshots=variable.snapshots)
