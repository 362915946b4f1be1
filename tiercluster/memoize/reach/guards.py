"""Guards: quick checks that variables and containers still hold the very same objects as before.

Each call of a cached function runs these checks instead of hashing its code and globals again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from itertools import chain
from operator import call, is_
from typing import Any, NamedTuple
from weakref import ref

from .variables import MISSING


class GuardPosition(NamedTuple):
    """How many checks of each kind a `Guards` had at some moment."""

    getters: int = 0
    collections: int = 0
    items: int = 0


class GuardRange(NamedTuple):
    """The checks that were added to a `Guards` between two moments."""

    start: GuardPosition
    end: GuardPosition


class Guards:
    """A set of checks that compare objects by identity. It keeps the expected objects alive."""

    def __init__(self) -> None:
        # Flat, parallel lists let `all_pass` run its loops in C.
        self._getters: list[Callable[[], Any]] = []
        self._expected_values: list[Any] = []
        self._collections: list[Collection[Any]] = []
        self._expected_sizes: list[int] = []
        self._expected_items: list[Any] = []

    @property
    def is_empty(self) -> bool:
        return not (self._getters or self._collections)

    def expect(self, getter: Callable[[], Any], value: Any) -> None:
        """Add a check that ``getter()`` returns this very object."""
        self._getters.append(getter)
        self._expected_values.append(value)

    def watch_attribute(self, owner: object, name: str) -> Any:
        """Return an attribute, and add a check that fails when the attribute is replaced."""
        getter = partial(getattr, owner, name, MISSING)
        value = getter()
        self.expect(getter, value)
        return value

    def watch_contents(self, *collections: Collection[Any]) -> None:
        """Add checks that fail when an item is added to, removed from or replaced in these."""
        self._collections += collections
        self._expected_sizes += map(len, collections)
        self._expected_items += chain.from_iterable(collections)

    def extend(self, other: Guards) -> None:
        """Add all of another object's checks."""
        self._getters += other._getters
        self._expected_values += other._expected_values
        self._collections += other._collections
        self._expected_sizes += other._expected_sizes
        self._expected_items += other._expected_items

    def position(self) -> GuardPosition:
        return GuardPosition(len(self._getters), len(self._collections), len(self._expected_items))

    def subset(self, added: GuardRange) -> Guards:
        """Return only the checks that were added between two calls of `position`."""
        start, end = added
        subset = Guards()
        subset._getters = self._getters[start.getters : end.getters]
        subset._expected_values = self._expected_values[start.getters : end.getters]
        subset._collections = self._collections[start.collections : end.collections]
        subset._expected_sizes = self._expected_sizes[start.collections : end.collections]
        subset._expected_items = self._expected_items[start.items : end.items]
        return subset

    def all_pass(self) -> bool:
        """Return whether all watched variables and containers still hold the same objects."""
        # Hot path: every hit runs this, over thousands of objects. `map` keeps the loops in C.
        try:
            current_values = map(call, self._getters)
            if not all(map(is_, current_values, self._expected_values)):
                return False

            if list(map(len, self._collections)) != self._expected_sizes:
                return False

            # All sizes are the same, so the items of all containers can be compared as one
            # sequence.
            current_items = chain.from_iterable(self._collections)
            return all(map(is_, current_items, self._expected_items))
        except RuntimeError:  # another thread is changing a container
            return False


class WeakGuards:
    """Guards that the garbage collector may discard, and that are then created again.

    Ordinary guards would keep a large constant alive after the program has stopped using it.

    Args:
        renew: Hashes the variable again. Returns new guards, or None if the variable has changed.
    """

    def __init__(self, renew: Callable[[], Guards | None]) -> None:
        self._renew = renew
        self._weak_guards: Callable[[], Guards | None] = lambda: None

    def all_pass(self) -> bool:
        """Return whether a variable that holds a large value is unchanged.

        Ordinary guards would keep that value in memory, so we hold them by a weak reference. If a
        garbage collection has discarded them, we hash the variable again and create new ones.
        """
        guards = self._weak_guards()
        if guards is not None:
            return guards.all_pass()

        return self._renew_guards()

    def _renew_guards(self) -> bool:
        """Hash the variable again. If it is unchanged, keep its new guards and return True."""
        guards = self._renew()
        if guards is None:
            return False

        # With only a weak reference, the new guards would be freed at once. So make them refer to
        # themselves, which keeps them alive until the next garbage collection.
        guards.expect(lambda: guards, guards)
        self._weak_guards = ref(guards)
        return True
