"""The calls for a batch of strings or numbers, which mostly need no more than their keys."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from tiercluster.memoize.symbols import Symbol

from .argument_hashes import argument_symbol
from .arguments import Argument
from .call import Call


class PlainItems(NamedTuple):
    """The items of one batched call, none of which can change or refer to anything.

    Attributes:
        shared: The call without its items.
        name: The parameter that takes the items.
        values: The items.
        digests: The hash of each item.
        arguments_of: Returns the ``args`` and ``kwargs`` for the item at an index.
    """

    shared: Call
    name: str
    values: Sequence[Any]
    digests: Sequence[bytes]
    arguments_of: Callable[[int], tuple[Sequence[Any], Mapping[str, Any]]]


class PlainItemCalls(list[Call]):
    """The calls for all items of a batch. Unlike a plain list, it can have a weak reference."""


class PlainItemCall(Call):
    """The call for one of the `PlainItems`. Its inputs are put together only if they are needed.

    For thousands of items, creating and collecting those objects takes longer than the hashing.
    """

    is_plain_item = True

    def __init__(self, items: PlainItems, index: int, group: str, key: str) -> None:
        self._items = items
        self._index = index
        self.group_prefix = group
        self.key = key

        shared = items.shared
        self.shared_call = shared
        self.version = shared.version
        self.reachable_code = shared.reachable_code
        self.modules = shared.modules

    @cached_property
    def args(self) -> Sequence[Any]:  # type: ignore[override]
        return self._items.arguments_of(self._index)[0]

    @cached_property
    def kwargs(self) -> Mapping[str, Any]:  # type: ignore[override]
        return self._items.arguments_of(self._index)[1]

    @property
    def arguments(self) -> Sequence[Argument]:  # type: ignore[override]
        shared, name, values, _, _ = self._items
        others = [argument for argument in shared.arguments if argument.name != name]
        return [Argument(name, name, values[self._index]), *others]

    @cached_property
    def inputs(self) -> Mapping[Symbol, bytes]:  # type: ignore[override]
        shared, name, _, digests, _ = self._items
        return {**shared.inputs, argument_symbol(name): digests[self._index]}
