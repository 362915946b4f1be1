"""Sorts the members of a set by rough hashes, to get the same order in every process.

A set's own order depends on memory addresses and on the hash seed. Members need not be comparable,
so they are sorted by a hash of their first few levels. As in the Weisfeiler-Leman test, the depth
grows until all members differ. A tie that remains can only cause a cache miss.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import chain, islice
from types import FunctionType
from typing import Any, Final

from tiercluster.common.interrupts import raise_wrapped_interrupt
from tiercluster.memoize.code.digests import digest_of
from tiercluster.values.classes import module_of

from .cache_attributes import cache_roles
from .columns import BUILT_IN_TYPES, PRIMITIVES
from .states import State, spoofs_class, state_of

DEPTHS: Final = (1, 4, 16)  # members are compared to each of these depths, until all differ
MAX_PARTS: Final = 256  # only this many parts of each object are compared


class SetSorter:
    """Sorts the members of the sets in one value, and remembers the hashes that it computes."""

    def __init__(self) -> None:
        self._digests: dict[tuple[int, int], bytes] = {}  # by the object's id and the depth
        self._kept_alive: list[Any] = []  # so that no other object can reuse one of those ids

    def sort(self, members: Collection[Any]) -> Collection[Any]:
        """Return the members of a set in the order in which to visit them."""
        if PRIMITIVES.issuperset(map(type, members)):
            return members  # visiting a primitive has no side effects, so any order will do

        # Look deeper and deeper into the members, until their hashes tell all of them apart.
        for depth in DEPTHS:
            digests = {self._rough_hash(member, depth) for member in members}
            all_differ = len(digests) == len(members)
            if all_differ:
                break
        return sorted(members, key=lambda member: self._rough_hash(member, depth))

    def _rough_hash(self, value: Any, depth: int) -> bytes:
        """Hash the top ``depth`` levels of a value. Deeper objects contribute only their type.

        The hash serves only to sort the members of a set, so it need not be exact.
        """
        cls: type = type(value)
        if cls in PRIMITIVES:
            return digest_of(value)
        if depth == 0:
            return digest_of([cls.__name__])

        memo_key = (id(value), depth)
        if memo_key not in self._digests:
            lazy_digests = (self._rough_hash(part, depth - 1) for part in _parts_of(value))
            if cls in (set, frozenset):
                part_digests = sorted(lazy_digests)  # all of them, as a set has no stable "first"
            else:
                part_digests = list(islice(lazy_digests, MAX_PARTS))

            self._digests[memo_key] = digest_of([cls.__name__, part_digests])
            self._kept_alive.append(value)
        return self._digests[memo_key]


def _parts_of(value: Any) -> Iterable[Any]:
    """Return the items or attribute values that tell a value from others of its class."""
    cls: Any = type(value)
    if cls is dict:
        return chain.from_iterable(value.items())
    if cls in BUILT_IN_TYPES:
        items: Iterable[Any] = value
        return items
    if issubclass(cls, FunctionType | type):
        return [str(module_of(value)), value.__qualname__]

    try:
        state = State({}) if spoofs_class(cls) else state_of(value)  # a proxy is not looked into
        cache_names = cache_roles(cls, tuple(state.attrs))  # such as cached properties
    except Exception as error:  # noqa: BLE001 - it is reported when the value itself is hashed
        raise_wrapped_interrupt(error)
        return ()

    attribute_values = [part for name, part in state.attrs.items() if name not in cache_names]
    return [*attribute_values, *state.extras]
