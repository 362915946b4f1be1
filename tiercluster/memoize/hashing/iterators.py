"""Applies a ``hash_by`` rule without letting it use up an iterator that the function needs."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NoReturn

from tiercluster.common.patterns import lazy_pattern

# The methods by which files, cursors and generators hand out their items, or give them up.
_CONSUMING_METHOD = lazy_pattern(r"(read|fetch|next|iter|send|throw|close|seek|truncate|detach)\w*")
_QUERIES = ("readable", "seekable")


class ConsumesIterator(TypeError):
    """A ``hash_by`` rule has tried to take items from an iterator."""

    def __init__(self, iterator: object) -> None:
        super().__init__(f"its hash_by= rule would consume a {type(iterator).__qualname__}")


def apply_rule(rule: Callable[[Any], Any], value: Any) -> Any:
    """Return ``rule(value)``, and leave an iterator at its position.

    A rule may read a stream that can be rewound. Of any other iterator, it may only look at
    attributes, such as the name of a file.

    Raises:
        ConsumesIterator: The rule has tried to advance an iterator that cannot be rewound.
    """
    if not _is_iterator(value):
        return rule(value)

    position = _position_of(value)
    if position is None:
        return rule(_GuardedIterator(value))
    try:
        return rule(value)
    finally:
        value.seek(position)


def _is_iterator(value: Any) -> bool:
    return issubclass(type(value), Iterator)


def _position_of(iterator: Any) -> int | None:
    """Return the position to which a stream can be rewound, or None if there is none."""
    with suppress(OSError, ValueError):  # it is closed, or a loop over its lines has begun
        if isinstance(iterator, io.IOBase) and iterator.seekable():
            return iterator.tell()
    return None


class _GuardedIterator:
    """Stands in for an iterator: shows its attributes, but refuses to hand out its items."""

    __slots__ = ("_iterator",)

    def __init__(self, iterator: Any) -> None:
        self._iterator = iterator

    def __getattribute__(self, name: str) -> Any:
        iterator = _unwrap(self)
        attribute = getattr(iterator, name)

        # A copy or a pickle of an iterator such as `map` shares the source of its items.
        may_consume = _CONSUMING_METHOD().fullmatch(name.strip("_")) or name.startswith("__reduce")
        if may_consume and callable(attribute) and name not in _QUERIES:
            raise ConsumesIterator(iterator)
        return _GuardedIterator(attribute) if _is_iterator(attribute) else attribute

    def __iter__(self) -> NoReturn:
        raise ConsumesIterator(_unwrap(self))

    __next__ = __iter__

    def __repr__(self) -> str:
        return repr(_unwrap(self))

    def __str__(self) -> str:
        return str(_unwrap(self))


def _unwrap(guarded: _GuardedIterator) -> Any:
    return object.__getattribute__(guarded, "_iterator")
