"""Hashes the part of a variable that a call's arguments select, as in ``documents[number]``.

The function's reach leaves such a part out, so it is an input of the call and not of the function's
version. A part that is plain data is hashed into a small reach of its own. For any other part, the
function's reach is *extended* by all the items. It is also extended by the classes of the
selected records, because their methods may read or write what the function's other code uses.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.variable_uses import LookupChain
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.states import is_record
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.values.classes import attributes, native_base

from .findings import IndexedVariable, SelectedDefinition
from .own_changes import latest_harmless_change, variables_changed_by
from .reach import Reach
from .selections import Selection, format_chain, has_identity, is_safe_key, up_to_last_argument
from .string_references import globals_named_in, imports_named_in
from .variables import CONTAINERS, MISSING

MAX_REMEMBERED_PARTS: Final = 256  # for each lookup; also the extended reaches of one function
MAX_SHARED_CELLS: Final = 256  # items and attributes that may be hashed again for each part

_COLLECTIONS = CONTAINERS | {tuple, frozenset}


class SelectedInputs(NamedTuple):
    """What one call's arguments select in the function's variables.

    Attributes:
        reachable_code: The function's reach, extended if necessary, followed by the reach of each
            part.
        digests: The hashes that the parts add to the call's key.
    """

    reachable_code: list[Reach]
    digests: Mapping[Symbol, bytes]


class _DefinitionSite(NamedTuple):
    """Where a definition was found: in which variable and part, and under which symbol."""

    variable: Symbol
    part: Symbol
    definition: Symbol


# The symbol of a variable, with the reach of a part of it, or with None to hash all of it.
_VariableAndPart = tuple[Symbol, Reach | None]


class IndexedVariables:
    """Hashes the parts of variables that arguments select, while a function's reach is current."""

    def __init__(self, reach: Reach) -> None:
        """Set up a cache for each expression in the function that uses an argument as a key."""
        self.reach = reach
        self._extended_reaches: Recent[Hashable, Reach] = Recent(MAX_REMEMBERED_PARTS)

        # Group the expressions by their start: ``documents[n].title`` and ``documents[n].text``
        # both begin with ``documents[n]``, and so share one cache.
        self._lookups: list[_CachedLookup] = []
        for symbol, variable in reach.indexed_variables.items():
            chains_by_prefix = defaultdict[LookupChain, set[LookupChain]](set)
            for lookup_chain in sorted(variable.argument_chains, key=format_chain):
                chains_by_prefix[up_to_last_argument(lookup_chain)].add(lookup_chain)
            for prefix, lookup_chains in chains_by_prefix.items():
                self._lookups.append(_CachedLookup(reach, symbol, prefix, frozenset(lookup_chains)))

    def select(self, arguments: Mapping[str, Any]) -> SelectedInputs:
        """Hash the parts of variables that a call's arguments select, as in ``rates[country]``.

        Args:
            arguments: The call's arguments, by parameter name.

        Returns:
            The hashes to add to the call's key, and the code and variables that they cover.

        Raises:
            UnhashableVariable: A closure variable cannot be hashed.
        """
        parts = [(lookup.variable_symbol, lookup.hash_part(arguments)) for lookup in self._lookups]

        # The selected values may hold code, such as their classes, which has to be hashed as well.
        function_reach, digests = self._extend_for(parts)

        # Add the hashes of the selected values themselves.
        all_reaches = [function_reach]
        for variable_symbol, part in parts:
            is_hashed_whole = variable_symbol not in function_reach.indexed_variables
            if part is None or is_hashed_whole:
                continue  # the hash of the whole variable covers this part

            all_reaches.append(part)
            for symbol, digest in part.digests_by_symbol.items():
                if symbol in digests:  # two variables may have the same name
                    digests[symbol] = digest_of([digests[symbol], digest])
                else:
                    digests[symbol] = digest
        return SelectedInputs(all_reaches, digests)

    def _extend_for(self, parts: Sequence[_VariableAndPart]) -> tuple[Reach, dict[Symbol, bytes]]:
        """Add the classes and functions in the selected values to what the function refers to.

        For example, if ``documents[3]`` is a ``Report``, the methods of ``Report`` are added.

        Args:
            parts: Each variable's symbol, with its hashed part such as ``documents[3]``. A part is
                None if the whole variable has to be added.

        Returns:
            The function's code and variables with the additions, and the hash of the additions.
        """
        # Collect the additions: whole variables, and the functions and classes inside the parts.
        whole_variables = set[Symbol]()
        definitions: dict[_DefinitionSite, SelectedDefinition] = {}
        for variable_symbol, part in parts:
            variable = self.reach.indexed_variables[variable_symbol].ref
            if part is None:
                whole_variables.add(variable.symbol)
                continue

            for part_symbol, hashed_part in part.variables.items():
                for symbol, definition in sorted(hashed_part.definitions.items()):
                    site = _DefinitionSite(variable_symbol, part_symbol, symbol)
                    definitions[site] = SelectedDefinition(definition, variable.context)

        if not whole_variables and not definitions:
            return self.reach, {}

        # All additions together go into the key as one hash, under one name.
        extended = self._get_extended_reach(definitions, frozenset(whole_variables))
        symbol = _symbol_for_extension(definitions, whole_variables)
        return extended, {symbol: self._hash_extension(extended, definitions)}

    def _get_extended_reach(
        self,
        definitions: Mapping[_DefinitionSite, SelectedDefinition],
        whole_variables: frozenset[Symbol],
    ) -> Reach:
        """Hash the function's code and variables together with some further ones.

        An earlier result for the same additions is reused if they have not changed since.
        """
        # The ids are safe to use as a key, because the cached result keeps the definitions alive.
        definition_ids = tuple(id(selected.definition) for selected in definitions.values())
        cache_key = (whole_variables, tuple(definitions), definition_ids)

        cached = self._extended_reaches.get(cache_key)
        if cached and cached.extension_guards and cached.extension_guards.all_pass():
            return cached

        extended = self.reach.extend(list(definitions.values()), whole_variables)
        self._extended_reaches.put(cache_key, extended)
        return extended

    def _hash_extension(
        self, extended: Reach, definitions: Mapping[_DefinitionSite, SelectedDefinition]
    ) -> bytes:
        added = extended.digests_by_label.items() - self.reach.digests_by_label.items()
        # Code can tell whether two objects have the same class, or two equal ones.
        ids = [id(selected.definition) for selected in definitions.values()]
        first_occurrences = [ids.index(definition_id) for definition_id in ids]
        return digest_of([sorted(added), first_occurrences])


def _symbol_for_extension(
    sites: Collection[_DefinitionSite], whole_variables: Collection[Symbol]
) -> Symbol:
    """Return one symbol for several additions, such as "code of global a[n] and global b"."""
    code_symbols = {Symbol(SymbolKind.CODE, site.part) for site in sites}
    first, *others = sorted({*code_symbols, *whole_variables})
    return Symbol(first.kind, " and ".join([first.name, *others]))


class _Part(NamedTuple):
    """The remembered result of one lookup, such as ``documents[3]``.

    Attributes:
        reach: The reach of the selected values; None if the whole variable is hashed instead.
        keys: The arguments that were looked up, by name.
        value_ids: The ids of the selected values; None if keeping those alive costs nothing.
    """

    reach: Reach | None
    keys: Mapping[str, Any]
    value_ids: list[int] | None


class _CachedLookup:
    """One expression such as ``documents[number]``, and the parts that it has recently selected.

    Args:
        reach: The function's reach.
        variable_symbol: The symbol of the variable.
        prefix: The expression's lookups, up to the last key that is an argument.
        lookup_chains: All chains of lookups in the code that begin with the prefix.
    """

    def __init__(
        self,
        reach: Reach,
        variable_symbol: Symbol,
        prefix: LookupChain,
        lookup_chains: frozenset[LookupChain],
    ) -> None:
        """Create an empty cache for the items that an expression like ``documents[n]`` selects.

        ``prefix`` is the ``[n]``. ``lookup_chains`` are the longer expressions in the code that
        begin with it, such as ``[n].title`` and ``[n].text``.
        """
        self.variable_symbol = variable_symbol
        self._reach = reach
        self._parameters = [selector.key for selector in prefix if selector.key_is_variable]
        self._parts: dict[Hashable, _Part] = {}
        self._items_share_data: bool | None = None  # not determined until a part is large

        # The selected item is hashed like a variable of its own, with a name like "documents[n]".
        whole = reach.indexed_variables[variable_symbol].ref
        part_symbol = Symbol(whole.symbol.kind, whole.symbol.name + format_chain(prefix))
        self._variable = IndexedVariable(
            ref=whole._replace(symbol=part_symbol),
            lookup_chains=lookup_chains,
            argument_chains=lookup_chains,
        )
        self._hash_by_classes = tuple(whole.context.tracking.hash_by)

    def hash_part(self, arguments: Mapping[str, Any]) -> Reach | None:
        """Hash the value that the arguments select, as in ``documents[number]``.

        An earlier result is reused if it is still valid. None means that the whole variable must be
        hashed instead.
        """
        # Look in the cache after each key, because the later keys may not matter. For example, if
        # ``arrays[name]`` is an array, ``arrays[name][row]`` hashes all of it, whatever the row.
        keys = {}
        cache_key: tuple[Any, ...] = ()
        for name in self._parameters:
            # Looking up an arbitrary object could run the user's code, so stop the lookup there.
            key = arguments[name] if is_safe_key(arguments[name]) else MISSING
            keys[name] = key
            cache_key += ((key, type(key)),)  # 1.0 equals 1, but is not a valid index

            part = self._parts.get(cache_key)
            if part and self._is_valid(part):
                return part.reach

        return self._hash_and_remember(keys, cache_key)

    def _hash_and_remember(
        self, keys: Mapping[str, Any], cache_key: tuple[Any, ...]
    ) -> Reach | None:
        """Hash an item such as ``documents[3]``, and cache the hash for later calls.

        ``keys`` holds the arguments that select the item, by name, and ``cache_key`` holds the same
        arguments in order. Return None if the whole variable must be hashed instead.
        """
        selection = self._select(keys)
        hashed_value = self._hash_if_separable(selection, keys)

        # The cache must not keep a large value alive after the program has deleted it. To notice
        # that later, remember which objects were selected.
        is_cheap_to_keep = hashed_value is not None and selection.has_only_small_primitives
        value_ids = None if is_cheap_to_keep else [id(value) for value in selection.values]

        # If only ``arrays[name]`` of ``arrays[name][row]`` was looked up, the row does not matter.
        relevant_keys = cache_key[: selection.arguments_used]
        self._remember(relevant_keys, _Part(hashed_value, keys, value_ids))
        return hashed_value

    def _select(self, keys: Mapping[str, Any]) -> Selection:
        return self._variable.ref.select(self._variable.lookup_chains, keys)

    def _is_valid(self, part: _Part) -> bool:
        return part.reach.is_current() if part.reach else self._is_still_in_variable(part)

    def _is_still_in_variable(self, part: _Part) -> bool:
        if part.value_ids is None:
            return True
        return [id(value) for value in self._select(part.keys).values] == part.value_ids

    def _remember(self, cache_key: Hashable, part: _Part) -> None:
        """Cache a hashed item, and drop those that the program has deleted from its variable.

        A program may load one large table after another, and delete each after its call. This cache
        must not keep them all alive.
        """
        parts = self._parts.copy()  # other threads may be reading the original

        # Checking all parts is slow, so do that only if the oldest or the newest one is gone.
        in_order = list(parts.values())
        oldest_and_newest = in_order[:1] + in_order[-1:]
        if not all(self._is_still_in_variable(old) for old in oldest_and_newest):
            parts = {key: old for key, old in parts.items() if self._is_still_in_variable(old)}

        parts[cache_key] = part
        if len(parts) > MAX_REMEMBERED_PARTS:
            oldest_key = next(iter(parts))
            del parts[oldest_key]
        self._parts = parts

    def _hash_if_separable(self, selection: Selection, keys: Mapping[str, Any]) -> Reach | None:
        """Hash a selected value such as ``documents[3]`` apart from the rest of its variable.

        Return None if that is not safe, so that the whole variable has to be hashed.
        """
        if selection.has_only_small_primitives or self._is_separable_from_container(selection):
            hashed_value: Reach | None = self._reach.hash_selected_part(self._variable, keys)
        else:
            hashed_value = self._hash_if_changed_by_function(selection, keys)
        if hashed_value is None:
            return None

        # A string such as "select * from sales" leads to further inputs, which this would miss.
        if _may_name_globals_or_code(hashed_value.files.strings, self._reach):
            return None
        return hashed_value

    def _hash_if_changed_by_function(
        self, selection: Selection, keys: Mapping[str, Any]
    ) -> Reach | None:
        """Hash a selected value if the cached function itself has changed it, or return None.

        The value may have been plain data until the function loaded a model into it, for example.
        It then has to be hashed in the same way as before.
        """
        value_id = self._variable.ref.id.for_part(selection.identity)
        if latest_harmless_change(value_id) is None:
            return None  # no cached function has changed it

        hashed_value = self._reach.hash_selected_part(self._variable, keys)
        if not variables_changed_by(hashed_value):
            return None  # it was some other code that made the change
        return hashed_value

    def _is_separable_from_container(self, selection: Selection) -> bool:
        """Return whether selected values can be hashed apart from the rest of their container.

        They must hold nothing that is callable or compared by identity. They must also be small,
        unless the container's items share little data.
        """
        total_size = 0
        for value, size in self._nested_objects(selection.values):
            if callable(value) or has_identity(value):
                return False
            total_size += size
            if total_size > MAX_SHARED_CELLS and self._shares_data(selection.indexed_container):
                return False
        return True

    def _shares_data(self, container: Any) -> bool:
        """Return whether a container's items share more than `MAX_SHARED_CELLS` values.

        Links to a parent can cause that, and hashing each item would then cover nearly everything.
        All items are examined, so that a key does not depend on which calls came before it.
        """
        if self._items_share_data is None:
            shared_objects = self._find_repeated_objects(container)
            shared_size = sum(size for _, size in self._nested_objects(shared_objects))
            self._items_share_data = shared_size > MAX_SHARED_CELLS
        return self._items_share_data

    def _find_repeated_objects(self, container: Any) -> list[Any]:
        """Return the objects that occur more than once inside a container, at any depth."""
        repeated: list[Any] = []
        for _ in self._nested_objects([container], duplicates=repeated):
            pass  # the traversal fills the list
        return repeated

    def _nested_objects(
        self, values: list[Any], duplicates: list[Any] | None = None
    ) -> Iterator[tuple[Any, int]]:
        """Yield each container and object in the values once, with the number of its members.

        Objects that occur more than once are also appended to ``duplicates``, if that is given.
        """
        queue = deque(value for value in values if type(value) not in PRIMITIVES)
        seen_ids = set[int]()
        while queue:
            value = queue.popleft()
            if id(value) in seen_ids:
                if duplicates is not None:
                    duplicates.append(value)
                continue

            cls = type(value)
            if issubclass(cls, self._hash_by_classes) or hasattr(cls, "__cache_key__"):
                continue  # the contents of this object are not hashed

            seen_ids.add(id(value))
            members = _members_of(value)
            yield value, len(members)
            queue += [member for member in members if type(member) not in PRIMITIVES]


def _members_of(value: Any) -> list[Any]:
    """Return the keys, items and attribute values of a container or a plain data object."""
    cls: type = type(value)
    if cls in _COLLECTIONS:
        return [*value, *value.values()] if isinstance(value, dict) else list(value)

    members = list(attributes(value).values()) if is_record(cls) else []
    # Use the methods of the built-in base class, since a subclass may override them.
    base: Any = native_base(cls)
    if base in _COLLECTIONS:
        members += base.__iter__(value)
    if issubclass(cls, dict):
        members += dict.values(value)
    return members


def _may_name_globals_or_code(texts: Collection[str], reach: Reach) -> bool:
    """Return whether a library may look up a global or a definition by one of these strings."""
    if not texts:
        return False
    namespace = reach.origin.root.__globals__
    if any(use.name in namespace for use in globals_named_in(texts, reach.names.identifiers)):
        return True
    return any(imports_named_in(texts))
