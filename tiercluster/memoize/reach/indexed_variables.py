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


# The symbol of a variable, with the reach of one item of it, or with None to hash all of it.
_VariableAndItem = tuple[Symbol, Reach | None]


class IndexedVariables:
    """Hashes the parts of variables that arguments select, while a function's reach is current."""

    def __init__(self, reach: Reach) -> None:
        """Prepare to hash the items that a function's arguments select in its variables.

        If ``f(n)`` reads ``documents[n]``, then the key of ``f(3)`` needs only the hash of
        ``documents[3]``. Each such expression gets a cache for those hashes. ``reach`` has the
        function's code and variables.
        """
        self.reach = reach
        self._extended_reaches: Recent[Hashable, Reach] = Recent(MAX_REMEMBERED_PARTS)

        self._item_caches = [
            _ItemCache(reach, symbol, prefix, frozenset(lookup_chains))
            for symbol, variable in reach.indexed_variables.items()
            for prefix, lookup_chains in _group_by_item(variable.argument_chains).items()
        ]

    def select(self, arguments: Mapping[str, Any]) -> SelectedInputs:
        """Hash the items of variables that a call's arguments select.

        If the function reads ``rates[country]``, then the call ``f("EU")`` depends only on
        ``rates["EU"]``. A change of any other rate then causes no recomputation.

        Returns:
            The hashes to add to the call's key, and the code and variables that they cover.

        Raises:
            UnhashableVariable: A closure variable cannot be hashed.
        """
        # An item is None if it cannot be hashed apart from the rest of its variable.
        items = [(cache.variable_symbol, cache.hash_item(arguments)) for cache in self._item_caches]

        # First hash the code in the items, such as their classes.
        function_reach, digests = self._add_code_of_items(items)

        # Then add the hashes of the items themselves. A variable that the first step has hashed
        # whole is no longer among the ``indexed_variables``.
        reachable_code = [function_reach]
        for variable_symbol, item in items:
            is_variable_hashed_whole = variable_symbol not in function_reach.indexed_variables
            if item is None or is_variable_hashed_whole:
                continue  # the hash of the whole variable covers this item

            reachable_code.append(item)
            for symbol, digest in item.digests_by_symbol.items():
                if symbol in digests:  # two variables may have the same name, so combine them
                    digests[symbol] = digest_of([digests[symbol], digest])
                else:
                    digests[symbol] = digest
        return SelectedInputs(reachable_code, digests)

    def _add_code_of_items(
        self, items: Sequence[_VariableAndItem]
    ) -> tuple[Reach, dict[Symbol, bytes]]:
        """Hash the classes and functions in the items that a call's arguments have selected.

        For example, if the call reads ``documents[3]``, and that is a ``Report``, then the call may
        run the methods of ``Report``. So those methods belong in its key.

        Args:
            items: Pairs of a variable's name and its selected item. If the item is None, it could
                not be hashed alone, so the whole variable is hashed here.

        Returns:
            The function's code and variables with these additions, and the hash of the additions.
        """
        # Collect the additions: whole variables, and the functions and classes inside the items.
        whole_variables = set[Symbol]()
        definitions: dict[_DefinitionSite, SelectedDefinition] = {}
        for variable_symbol, item in items:
            variable = self.reach.indexed_variables[variable_symbol].ref
            if item is None:
                whole_variables.add(variable.symbol)
                continue

            for item_symbol, hashed_item in item.variables.items():
                for symbol, definition in sorted(hashed_item.definitions.items()):
                    site = _DefinitionSite(variable_symbol, item_symbol, symbol)
                    definitions[site] = SelectedDefinition(definition, variable.context)

        if not whole_variables and not definitions:
            return self.reach, {}  # the usual case: the items are only data

        # All additions together go into the key as one hash, under one name.
        with_additions = self._get_extended_reach(definitions, frozenset(whole_variables))
        name_in_key = _symbol_for_extension(definitions, whole_variables)
        return with_additions, {name_in_key: self._hash_extension(with_additions, definitions)}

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


def symbols_of_items(reach: Reach) -> list[Symbol]:
    """Name the lookups whose items a function's arguments select, such as "documents[n]"."""
    return [
        _symbol_of_item(variable.ref.symbol, prefix)
        for variable in reach.indexed_variables.values()
        for prefix in _group_by_item(variable.argument_chains)
    ]


def _symbol_of_item(variable: Symbol, lookups: LookupChain) -> Symbol:
    """Return a name such as "documents[n]" for the item that some lookups select in a variable."""
    return Symbol(variable.kind, variable.name + format_chain(lookups))


def _group_by_item(lookup_chains: Collection[LookupChain]) -> dict[LookupChain, set[LookupChain]]:
    """Group lookups such as ``[n].title`` and ``[n].text`` by the item that they read, ``[n]``."""
    chains_by_item = defaultdict[LookupChain, set[LookupChain]](set)
    for lookup_chain in sorted(lookup_chains, key=format_chain):
        chains_by_item[up_to_last_argument(lookup_chain)].add(lookup_chain)
    return chains_by_item


class _CachedItem(NamedTuple):
    """The remembered result of one lookup, such as ``documents[3]``.

    Attributes:
        reach: The reach of the selected values; None if the whole variable is hashed instead.
        arguments: The arguments that were looked up, by name.
        value_ids: The ids of the selected values; None if keeping those alive costs nothing.
    """

    reach: Reach | None
    arguments: Mapping[str, Any]
    value_ids: list[int] | None


class _ItemCache:
    """One expression such as ``documents[number]``, and the items that it has recently selected."""

    def __init__(
        self,
        function_reach: Reach,
        variable_symbol: Symbol,
        prefix: LookupChain,
        lookup_chains: frozenset[LookupChain],
    ) -> None:
        """Create an empty cache for the hashes of the items that ``documents[n]`` selects.

        Args:
            function_reach: The code and variables of the function that has this expression.
            variable_symbol: The name of the variable, ``documents``.
            prefix: The lookups that select an item, ``[n]``.
            lookup_chains: All that the code reads of an item, such as ``[n].title`` and
                ``[n].text``.
        """
        self.variable_symbol = variable_symbol
        self._function_reach = function_reach
        self._parameters = [selector.key for selector in prefix if selector.key_is_variable]
        self._cached_items: dict[Hashable, _CachedItem] = {}
        self._items_share_data: bool | None = None  # None until a large item makes us find out

        container = function_reach.indexed_variables[variable_symbol].ref
        self._variable = IndexedVariable(
            # The selected item is hashed like a variable of its own.
            ref=container._replace(symbol=_symbol_of_item(container.symbol, prefix)),
            lookup_chains=lookup_chains,
            argument_chains=lookup_chains,
        )
        self._hash_by_classes = tuple(container.context.tracking.hash_by)

    def hash_item(self, arguments: Mapping[str, Any]) -> Reach | None:
        """Hash the item that a call's arguments select, such as ``documents[3]``.

        The hash from an earlier call is reused if the item is unchanged. Return None if the item
        cannot be hashed apart from the rest of its variable.
        """
        # Say that the code reads ``tables[name][row]``. If ``tables[name]`` is an array, it is
        # hashed whole, and cached under ``name`` alone. Otherwise one row is cached under both
        # ``name`` and ``row``. So extend the key by one argument at a time, and try each length.
        selecting_arguments = {}
        cache_key: tuple[Any, ...] = ()
        for name in self._parameters:
            value = arguments[name]
            if not is_safe_key(value):
                value = MISSING  # using an arbitrary object as a key could run the user's code
            selecting_arguments[name] = value

            typed_value = (value, type(value))  # 1.0 equals 1, but is not a valid index
            cache_key += (typed_value,)
            cached = self._cached_items.get(cache_key)
            if cached and self._is_valid(cached):
                return cached.reach

        # No cached hash is valid, so hash the item, and cache that for later calls.
        selection = self._select(selecting_arguments)
        hashed_item = self._hash_item_alone(selection, selecting_arguments)
        value_ids = _ids_to_watch(selection, is_hashed_alone=hashed_item is not None)

        # For ``tables[name][row]``, we may have hashed all of ``tables[name]``. The same hash is
        # then right for every ``row``, so leave the unused arguments out of the cache key.
        shortened_cache_key = cache_key[: selection.arguments_used]
        new_item = _CachedItem(hashed_item, selecting_arguments, value_ids)
        self._remember(shortened_cache_key, new_item)
        return hashed_item

    def _select(self, arguments: Mapping[str, Any]) -> Selection:
        return self._variable.ref.select(self._variable.lookup_chains, arguments)

    def _is_valid(self, item: _CachedItem) -> bool:
        return item.reach.is_current() if item.reach else self._is_still_in_variable(item)

    def _is_still_in_variable(self, item: _CachedItem) -> bool:
        if item.value_ids is None:
            return True
        return [id(value) for value in self._select(item.arguments).values] == item.value_ids

    def _remember(self, cache_key: Hashable, item: _CachedItem) -> None:
        """Cache a hashed item, and drop those that the program has deleted from its variable.

        A program may load one large table after another, and delete each after its call. This cache
        must not keep them all alive.
        """
        items = self._cached_items.copy()  # other threads may be reading the original

        # Checking all items is slow, so do that only if the first or the last one is gone.
        old_items = list(items.values())
        oldest_and_newest = old_items[:1] + old_items[-1:]  # empty if nothing is cached yet
        if not all(self._is_still_in_variable(old) for old in oldest_and_newest):
            items = {key: old for key, old in items.items() if self._is_still_in_variable(old)}

        items[cache_key] = item
        if len(items) > MAX_REMEMBERED_PARTS:
            oldest_key = next(iter(items))
            del items[oldest_key]
        self._cached_items = items

    def _hash_item_alone(self, item: Selection, arguments: Mapping[str, Any]) -> Reach | None:
        """Hash an item such as ``documents[3]`` without the rest of its variable.

        Args:
            item: The values that the code reads of the item.
            arguments: The call's arguments that select the item.

        Returns:
            The item's hash, with the code and files that the item refers to. None if that is not
            enough, and the caller must hash the whole variable.
        """
        # The item must be plain data, or have been until the function changed it.
        hashed_item: Reach | None
        if item.has_only_small_primitives or self._is_independent_of_container(item):
            hashed_item = self._function_reach.hash_selected_part(self._variable, arguments)
        else:
            hashed_item = self._hash_if_changed_by_function(item, arguments)
        if hashed_item is None:
            return None

        # If the item has a string such as "select * from sales", the result also depends on the
        # global ``sales``. Only hashing the whole variable finds such inputs.
        if _may_name_globals_or_code(hashed_item.files.strings, self._function_reach):
            return None
        return hashed_item

    def _hash_if_changed_by_function(
        self, selection: Selection, arguments: Mapping[str, Any]
    ) -> Reach | None:
        """Hash a selected value if the cached function itself has changed it, or return None.

        The value may have been plain data until the function loaded a model into it, for example.
        It then has to be hashed in the same way as before.
        """
        value_id = self._variable.ref.id.for_part(selection.identity)
        if latest_harmless_change(value_id) is None:
            return None  # no cached function has changed it

        hashed_item = self._function_reach.hash_selected_part(self._variable, arguments)
        if not variables_changed_by(hashed_item):
            return None  # it was some other code that made the change
        return hashed_item

    def _is_independent_of_container(self, selection: Selection) -> bool:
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
        """Yield each container and object inside the values, with the number of its members.

        An object that occurs several times is yielded only once. To find such objects, pass a list
        as ``duplicates``, and they will be appended to it.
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
                continue  # the user has chosen how to hash it, so its contents do not matter

            seen_ids.add(id(value))
            members = _members_of(value)
            yield value, len(members)
            queue += [member for member in members if type(member) not in PRIMITIVES]


def _ids_to_watch(selection: Selection, *, is_hashed_alone: bool) -> list[int] | None:
    """Return the ids by which to notice that an item is deleted; None if it is cheap to keep.

    After ``del documents[3]``, our cache entry would otherwise keep a large document in memory.
    """
    if is_hashed_alone and selection.has_only_small_primitives:
        return None
    return [id(value) for value in selection.values]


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
