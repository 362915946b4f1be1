"""What a route such as ``["model"].name`` selects in a value, found without running any code.

A route is followed only through *plain* containers and objects, where reading one item or attribute
can tell nothing about the others. Whatever it has reached by then counts as a whole.
See docs/design/keys.md#partial-reads.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from functools import partial
from operator import length_hint
from types import FunctionType, MemberDescriptorType, NoneType, SimpleNamespace
from typing import Any, Final

from tiercluster.memoize.code.bytecode import Lookup, Route, Selector, digest_of
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.hashing.columns import PRIMITIVES, SCALARS, SLICE_CHARS
from tiercluster.memoize.hashing.constants import CONSTANTS
from tiercluster.memoize.hashing.fingerprints import HashBy
from tiercluster.memoize.hashing.states import is_compared_by_identity
from tiercluster.values.classes import derives_from, package_of
from tiercluster.values.shapes import registered_shape

from .variables import MISSING, Guards

WHOLE: Final[frozenset[Route]] = frozenset([()])  # the routes of a variable of which all counts

_KEYS = SCALARS | {str, int, bool, float, bytes, NoneType}
_BUILT_IN = _KEYS | {dict, list, tuple, object}
_KEY_BASES = ("numpy:number", "numpy:str_", "uuid:UUID", "pathlib:PurePath")
_KEY_METHODS = ("__hash__", "__eq__", "__index__")
_PLAIN_BASES = (object, tuple, SimpleNamespace)
_PLAIN_PACKAGES = ("abc", "argparse", "typing", "pydantic", "pydantic_settings")
_HOOKS = ("__getattr__", "__getattribute__", "__class__", "__cache_key__")

_Taker = Callable[[Any, Any, Any], Any]  # gets a value, a key and a default, as `getattr` does
_Step = tuple[type, _Taker, Any]  # the class that it starts from, and its key last


class Selection:
    """The values that some routes (chains of lookups) select in one variable.

    Args:
        getter: Returns the variable's value.
        routes: The routes to follow.
        hash_by: The function's option. A route stops at an instance of a listed class.
        keys: The arguments of a call, with `MISSING` for those that cannot be keys. The routes must
            then share one `entry_of`. None before there is a call.

    Attributes:
        values: The values at which the routes have ended.
        pending: The routes that need a call's arguments to continue.
        is_whole: The whole variable must be hashed, because a route could take no step, or ends at
            an object whose identity code can test, as in ``models["a"] is default``.
        container: The value in which the first argument was looked up.
        keys_used: How many arguments a route has looked up.
        place: Identifies the selected part. It is equal for all keys that lead to one record.
        again: Follows the routes once more, and returns a new selection.
        guards: While these hold, the routes reach the same objects. They keep only those alive.
    """

    def __init__(
        self,
        getter: Callable[[], Any],
        routes: frozenset[Route],
        hash_by: HashBy,
        keys: Mapping[str, Any] | None,
    ) -> None:
        self._identified = tuple(hash_by)
        self._keys = keys
        self.again = partial(Selection, getter, routes, hash_by, keys)
        self.values: list[Any] = []
        self._stops: list[int | list[str] | None] = []  # how far each route has got
        self.pending: list[Route] = []
        self.is_whole = False
        self.container: Any = None
        self.keys_used = 0
        self._trail: tuple[Any, ...] = ()
        self.guards = Guards()
        ordered = sorted(routes, key=spelled) if len(routes) > 1 else routes
        for route in ordered:
            self._follow(getter, route)
        self.place = routes, self._trail

    @property
    def is_light(self) -> bool:
        """Whether the values are only numbers, short strings and the like."""
        are_leaves = PRIMITIVES.issuperset(map(type, self.values))
        return are_leaves and sum(map(length_hint, self.values)) <= SLICE_CHARS

    def content(self) -> tuple[Any, ...]:
        """Return the value to hash in place of the whole variable."""
        return digest_of(self._stops), *self.values

    def _follow(self, getter: Callable[[], Any], route: Route) -> None:
        value = getter()
        steps: list[_Step] = []
        self.keys_used = 0
        self._trail = ()
        for selector in route:
            kind: type = type(value)
            if not is_plain(value, selector) or self._is_identified(value):
                break
            key = selector.key
            if selector.is_variable:
                if self._keys is None:
                    self.pending.append(route)
                    self._stops.append(None)
                    self.guards.expect(lambda: type(_reached(getter, steps)), kind)
                    return
                key = self._keys[key]
                if not self.keys_used:
                    self.container = value
                self.keys_used += 1
            if key is MISSING or (kind in (list, tuple) and not hasattr(key, "__index__")):
                break
            take = self._taker(kind, selector.lookup, key)
            steps.append((kind, take, key))
            value = take(value, key, MISSING)
            if selector.is_variable:
                is_object = type(value) not in _BUILT_IN and is_user_code(type(value))
                self._trail = (id(value),) if is_object else (*self._trail, key)
        self.guards.expect(partial(_reached, getter, steps), value)
        if value is MISSING:  # each class has its own exception for that
            self._stops.append([kind.__name__ for kind, _, _ in steps])
        else:
            self._stops.append(len(steps))
            self.values.append(value)
            is_named = issubclass(type(value), FunctionType | type)
            is_compared = len(steps) == len(route) and has_identity(value) and not is_named
            self.is_whole |= is_compared or not steps

    def _is_identified(self, value: Any) -> bool:
        """Return whether ``hash_by`` has a rule for the value."""
        return type(value) not in (dict, list, tuple) and isinstance(value, self._identified)

    def _taker(self, kind: type, lookup: Lookup, key: Any) -> _Taker:
        if lookup is not Lookup.ATTRIBUTE:
            return _element if kind in (list, tuple) else dict.get
        for base in filter(is_user_code, kind.__mro__):  # it may get a property of that name
            self.guards.expect(partial(vars(base).get, key), vars(base).get(key))
        return getattr


def _reached(getter: Callable[[], Any], steps: Iterable[_Step]) -> Any:
    """Repeat recorded item and attribute lookups on ``getter()``, and return the final value.

    If a value on the way has changed its class, return a new ``object()``, which matches nothing.
    """
    value = getter()
    for kind, take, key in steps:
        if type(value) is not kind:
            return object()
        value = take(value, key, MISSING)
    return value


def is_plain(value: Any, selector: Selector) -> bool:
    """Return whether a lookup just fetches a stored item or attribute, without running code."""
    if id(value) in CONSTANTS:  # only its whole is known; a part would be checked at each call
        return False
    if selector.lookup is Lookup.ATTRIBUTE:
        return _is_plain_class(type(value)) and _is_stored(value, selector.key)
    if type(value) in (list, tuple):
        return selector.lookup is Lookup.SUBSCRIPT
    return type(value) in (dict, OrderedDict)


def is_key(value: Any) -> bool:
    """Return whether an argument cannot change, and is looked up without the user's code."""
    kind: type = type(value)
    if kind in _KEYS:
        return True
    if kind is tuple:
        return bool(value) and all(map(is_key, value))  # an empty one stands for a batch's items
    is_known = issubclass(kind, Enum) or any(derives_from(kind, base) for base in _KEY_BASES)
    return is_known and not _user_defines(kind, _KEY_METHODS)


def has_identity(value: Any) -> bool:
    """Return whether code tells the value from a copy, although their fingerprints are equal."""
    kind: type = type(value)
    return is_compared_by_identity(kind) and kind not in PRIMITIVES and not issubclass(kind, Enum)


def entry_of(route: Route) -> Route:
    """Cut a chain of lookups after the last one whose key is an argument of the function.

    For a parameter ``number``, ``[number].title`` becomes ``[number]``.
    """
    return route if route[-1].is_variable else entry_of(route[:-1])


def spelled(route: Route) -> str:
    """Return the route as it is written in Python."""
    return "".join(
        lookup.value.format(key if is_variable or lookup is Lookup.ATTRIBUTE else repr(key))
        for lookup, key, is_variable in route
    )


def _is_plain_class(kind: type) -> bool:
    has_plain_bases = all(
        base in _PLAIN_BASES or package_of(base) in _PLAIN_PACKAGES or is_user_code(base)
        for base in kind.__mro__
    )
    return has_plain_bases and not _user_defines(kind, _HOOKS) and not registered_shape(kind)


def _user_defines(kind: type, names: Iterable[str]) -> bool:
    return any(name in vars(base) and is_user_code(base) for base in kind.__mro__ for name in names)


def _is_stored(value: Any, name: str) -> bool:
    """Return whether the object itself holds the attribute, in its dict, a slot or a tuple."""
    kind: type = type(value)
    member = next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)
    if type(member) is MemberDescriptorType or type(member).__name__ == "_tuplegetter":
        return hasattr(value, name)
    is_computed = hasattr(type(member), "__get__")
    return not is_computed and kind.__dictoffset__ != 0 and name in vars(value)


def _element(sequence: Any, index: Any, default: Any) -> Any:
    try:
        return sequence[index]
    except IndexError:
        return default
