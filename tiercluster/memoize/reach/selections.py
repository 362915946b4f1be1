"""Finds the part of a variable that code such as ``config["model"].name`` reads, to hash only that.

A lookup chain is followed for as long as its lookups run no code (see `lookups`). Whatever it has
reached by then is hashed as a whole. See docs/design/keys.md#partial-reads.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from enum import Enum
from functools import partial
from operator import length_hint
from types import FunctionType, NoneType
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.code.variable_uses import Lookup, LookupChain, Selector
from tiercluster.memoize.hashing.columns import PRIMITIVES, SCALARS, SLICE_CHARS
from tiercluster.memoize.hashing.fingerprints import HashBy
from tiercluster.memoize.hashing.states import is_compared_by_identity
from tiercluster.values.classes import derives_from

from .guards import Guards
from .lookups import Accessor, PlainLookup, find_plain_lookup, is_library_object, user_defines_any
from .variables import MISSING

WHOLE: Final[frozenset[LookupChain]] = frozenset([()])  # the empty chain selects all of it

_KEY_TYPES = SCALARS | {str, int, bool, float, bytes, NoneType}
_KEY_BASES = ("numpy:number", "numpy:str_", "uuid:UUID", "pathlib:PurePath")
_KEY_METHODS = ("__hash__", "__eq__", "__index__")
_BUILT_IN_TYPES = _KEY_TYPES | {dict, list, tuple, object}


class _Step(NamedTuple):
    """One lookup that has been made, recorded so that it can be repeated."""

    container_type: type
    accessor: Accessor
    key: Any


class Selection:
    """The values that some lookup chains lead to in one variable.

    Args:
        getter: Returns the variable's value.
        lookup_chains: The chains to follow.
        hash_by: The function's option. A chain stops at an instance of a listed class.
        arguments: Those of a call, with `MISSING` for any that cannot be keys. The chains must
            then have the same `up_to_last_argument`. None if there is no call yet.

    Attributes:
        values: The values at which the chains have ended.
        attribute_names: The attribute that holds each of those values; None for an item.
        argument_chains: The chains that need a call's arguments to continue.
        needs_whole_variable: Whether a chain could take no step, or ends at an object whose
            identity the code can test, as in ``models["a"] is default``.
        indexed_container: The value in which the first argument was looked up.
        arguments_used: How many arguments a chain has looked up.
        identity: Identifies the selected part. It is equal for all keys that lead to one object.
        repeat: Follows the chains once more, and returns a new selection.
        guards: Check that the chains lead to the same objects. They keep only those objects alive.
    """

    def __init__(
        self,
        getter: Callable[[], Any],
        lookup_chains: frozenset[LookupChain],
        hash_by: HashBy,
        arguments: Mapping[str, Any] | None,
    ) -> None:
        """Look up the parts of a variable that the code reads.

        Args:
            getter: Returns the variable's value.
            lookup_chains: What the code reads of that value, such as ``.model.name`` and
                ``[country]``.
            hash_by: The user's rules for hashing some classes. We do not look inside their objects.
            arguments: The call's arguments, which supply keys such as ``country``. None if there is
                no call yet.
        """
        self.repeat = partial(Selection, getter, lookup_chains, hash_by, arguments)
        self._getter = getter
        self._hash_by_classes = tuple(hash_by)
        self._arguments = arguments

        # The results, which are filled in below.
        self.values: list[Any] = []  # the value at the end of each chain
        self.attribute_names: list[str | None] = []  # the attribute of each value; None for an item
        self.argument_chains: list[LookupChain] = []  # the chains that need a call's arguments
        self.needs_whole_variable = False  # whether hashing only these values would be unsafe
        self.indexed_container: Any = None  # the ``rates`` of ``rates[country]``
        self.arguments_used = 0  # how many arguments have served as keys
        self.guards = Guards()

        # How each chain has ended, which is hashed too. An entry is the number of lookups made, or
        # the class names of the containers if a key was missing, or None if an argument is needed.
        self._chain_endings: list[int | list[str] | None] = []
        self._item_identity: tuple[Any, ...] = ()  # the keys used, or the id of the item found

        # The order of the chains affects the hash, so it must be the same in every process.
        ordered_chains = (
            sorted(lookup_chains, key=format_chain) if len(lookup_chains) > 1 else lookup_chains
        )
        for lookup_chain in ordered_chains:
            self._follow(lookup_chain)

        # This is equal for any two selections of the same parts of the variable.
        self.identity: Hashable = (lookup_chains, self._item_identity)

    @property
    def has_only_small_primitives(self) -> bool:
        """Whether the values are only numbers, short strings and the like."""
        if not PRIMITIVES.issuperset(map(type, self.values)):
            return False
        return sum(map(length_hint, self.values)) <= SLICE_CHARS

    def value_to_hash(self) -> tuple[Any, ...]:
        """Return the value to hash in place of the whole variable."""
        return digest_of(self._chain_endings), *self.values

    def _follow(self, lookup_chain: LookupChain) -> None:
        """Make the lookups in a chain such as ``config.rates[country]``, and record the result.

        We must not run the user's code. So if ``rates`` is a property, the chain stops early, at
        ``config``, and all of ``config`` is hashed. Each ``break`` below is such an early stop.
        """
        value = self._getter()
        steps: list[_Step] = []  # the lookups made so far, which later calls will repeat

        # All chains of a selection use the same arguments as keys. Do not count them twice.
        self.arguments_used = 0
        self._item_identity = ()

        for selector in lookup_chain:
            lookup = self._find_lookup(value, selector)
            if lookup is None:
                break  # the lookup may run code, or the value has a ``hash_by`` rule

            if not selector.key_is_variable:  # ``.rates`` or ``["EU"]``
                key = selector.key
            elif self._arguments is not None:  # ``[country]``, during a call
                key = self._arguments[selector.key]
                if self.arguments_used == 0:
                    self.indexed_container = value
                self.arguments_used += 1
            else:  # ``[country]``, before there is a call that supplies ``country``
                self._stop_at_argument(lookup_chain, steps, container=value)
                return

            is_unsafe_argument = key is MISSING  # the caller has replaced it; see `is_safe_key`
            is_invalid_index = type(value) in (list, tuple) and not hasattr(key, "__index__")
            if is_unsafe_argument or is_invalid_index:
                break

            item = lookup.accessor(value, key, MISSING)
            if item is MISSING and not lookup.is_plain_if_missing:
                break  # the real lookup would run a method such as ``__missing__``

            if selector.lookup is Lookup.ATTRIBUTE:
                self._watch_for_property(type(value), key)
            steps.append(_Step(type(value), lookup.accessor, key))
            value = item
            if selector.key_is_variable:
                self._update_item_identity(key, item)

        self._stop_at_value(lookup_chain, steps, value)

    def _find_lookup(self, container: Any, selector: Selector) -> PlainLookup | None:
        """Return a way to make a lookup without running any code, or None if there is none."""
        lookup = find_plain_lookup(container, selector)
        if lookup is None:
            return None

        # An object with a ``hash_by`` rule has to be hashed whole, by that rule.
        is_builtin = type(container) in (dict, list, tuple)
        has_hash_by_rule = not is_builtin and isinstance(container, self._hash_by_classes)
        return None if has_hash_by_rule else lookup

    def _watch_for_property(self, cls: type, name: str) -> None:
        """Notice if the user later gives a class a property, which would hide this attribute."""
        for base in cls.__mro__:
            if is_user_code(base):
                self.guards.expect(partial(vars(base).get, name), vars(base).get(name))

    def _update_item_identity(self, key: Any, item: Any) -> None:
        """Record which item an argument has selected, for the selection's ``identity``."""
        # Normally the keys identify the item. But ``models["a"]`` and ``models["b"]`` may be the
        # same object, so an instance of a user's class is identified by its id.
        is_user_object = type(item) not in _BUILT_IN_TYPES and is_user_code(type(item))
        self._item_identity = (id(item),) if is_user_object else (*self._item_identity, key)

    def _stop_at_argument(
        self, lookup_chain: LookupChain, steps: Sequence[_Step], container: Any
    ) -> None:
        """End a lookup chain before a key that only the arguments of a call can supply."""
        self.argument_chains.append(lookup_chain)
        self._chain_endings.append(None)  # the chain cannot be finished yet

        getter = self._getter  # the check must not keep this selection alive
        self.guards.expect(lambda: type(_repeat_steps(getter, steps)), type(container))

    def _stop_at_value(self, lookup_chain: LookupChain, steps: Sequence[_Step], value: Any) -> None:
        """Record the value at which a chain of lookups has ended, so that it will be hashed.

        Args:
            lookup_chain: The lookups in the code, such as ``.model.name``.
            steps: Those that we have made. We stop early if a lookup would run the user's code.
            value: The result of the last step. `MISSING` if that step has found nothing.
        """
        # Check at later calls that the same lookups still lead to the same object.
        self.guards.expect(partial(_repeat_steps, self._getter, steps), value)

        if value is MISSING:
            # The function will get an exception, whose class depends on the type of the container.
            self._chain_endings.append([step.container_type.__name__ for step in steps])
            return

        self._chain_endings.append(len(steps))
        self.values.append(value)
        if not steps:  # we could not even make the first lookup
            self.attribute_names.append(None)
            self.needs_whole_variable = True
            return

        # The name of an attribute such as ``.path`` is a hint that its value may be a file name.
        last_step_index = len(steps) - 1
        ends_at_attribute = lookup_chain[last_step_index].lookup is Lookup.ATTRIBUTE
        self.attribute_names.append(steps[-1].key if ends_at_attribute else None)

        # The item alone is not enough if code may test its identity: ``models["a"] is default``.
        made_all_lookups = len(steps) == len(lookup_chain)
        if made_all_lookups and _identity_matters(value, steps):
            self.needs_whole_variable = True


def _identity_matters(item: Any, steps: Sequence[_Step]) -> bool:
    """Return whether code may test which object an item is, as in ``models["a"] is default``.

    The hash of the item alone cannot show that, so its whole variable has to be hashed.
    """
    if not has_identity(item):
        return False
    if issubclass(type(item), FunctionType | type):
        return False  # its name identifies it

    # A library's container is exempt, since all of it may be slow or impossible to hash.
    return not any(is_library_object(step.container_type) for step in steps)


def _repeat_steps(getter: Callable[[], Any], steps: Iterable[_Step]) -> Any:
    """Repeat recorded item and attribute lookups on ``getter()``, and return the final value.

    If a value on the way has changed its class, return a new ``object()``, which matches nothing.
    """
    value = getter()
    for container_type, accessor, key in steps:
        if type(value) is not container_type:
            return object()
        value = accessor(value, key, MISSING)
    return value


def is_safe_key(value: Any) -> bool:
    """Return whether a value is immutable, and can be looked up without running the user's code."""
    cls: type = type(value)
    if cls in _KEY_TYPES:
        return True
    if cls is tuple:
        # An empty tuple is the placeholder for the items of a batch.
        return bool(value) and all(is_safe_key(item) for item in value)

    is_immutable = issubclass(cls, Enum) or any(derives_from(cls, base) for base in _KEY_BASES)
    return is_immutable and not user_defines_any(cls, _KEY_METHODS)


def has_identity(value: Any) -> bool:
    """Return whether code can tell the value from a copy, although their hashes are equal."""
    cls: type = type(value)
    return is_compared_by_identity(cls) and cls not in PRIMITIVES and not issubclass(cls, Enum)


def up_to_last_argument(lookup_chain: LookupChain) -> LookupChain:
    """Cut a chain of lookups after the last one whose key is an argument of the function.

    For a parameter ``number``, ``[number].title`` becomes ``[number]``.
    """
    while not lookup_chain[-1].key_is_variable:
        lookup_chain = lookup_chain[:-1]
    return lookup_chain


def format_chain(lookup_chain: LookupChain) -> str:
    """Return a chain of lookups as it is written in Python, such as ``.rates["EU"][year]``."""
    text = ""
    for selector in lookup_chain:
        is_name = selector.key_is_variable or selector.lookup is Lookup.ATTRIBUTE
        key = selector.key if is_name else repr(selector.key)
        text += selector.lookup.value.format(key)
    return text
