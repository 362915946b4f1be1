"""The arguments of a batched function: its items, those that are split with them, and the rest."""

from __future__ import annotations

import dataclasses
import io
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from collections.abc import MappingView as View
from functools import partial
from inspect import Parameter
from typing import Any, Final, NamedTuple

from tiercluster.memoize.keys.arguments import signature_of
from tiercluster.values.classes import attributes

from .rows import is_default_index, library_of

MAX_COLUMNS: Final = 64  # members of one argument that are searched for a row for each item

Slot = int | str  # the position or the keyword of an argument
Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class Column(NamedTuple):
    """An argument that is split with the items."""

    name: str
    slot: Slot
    value: Any


class Given(NamedTuple):
    """The arguments of one call, or of one batch. ``slot``: that of the ``items``. These and the
    ``columns`` take the place of what ``args`` and ``kwargs`` have in their slots."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    slot: Slot
    items: list[Any]
    columns: Sequence[Column]

    def at(self, positions: Sequence[int]) -> Given:
        """The batch of the items at these positions."""
        items = [self.items[at] for at in positions]
        columns = [one._replace(value=_take(one.value, positions)) for one in self.columns]
        return self._replace(items=items, columns=columns)

    def whole(self) -> Arguments:
        items = list(self.items)  # the function may change its list
        return self._with(items, [one.value for one in self.columns])

    def applied_to(self, function: Callable[..., Any]) -> Callable[[], Any]:
        args, kwargs = self.whole()
        return partial(function, *args, **kwargs)

    def shared(self) -> Arguments:
        """What all items have in common."""
        return self._with([], [... for _ in self.columns])

    def each(self) -> Iterator[Arguments]:
        """The arguments for ``key`` and ``tags``, in which a name stands for one item's share."""
        args, kwargs, slot, items, columns = self
        for at, item in enumerate(items):
            arguments = _replaced(args, kwargs, slot, item)
            for column in columns:
                arguments = _replaced(*arguments, column.slot, _element(column.value, at))
            yield arguments

    def identities(self, ignored: Collection[str]) -> list[Any]:
        """Each item, with its rows of the columns."""
        columns = [one for one in self.columns if one.name not in ignored]
        if not columns:
            return self.items
        return [
            (item, {one.name: _take(one.value, [at]) for one in columns})
            for at, item in enumerate(self.items)
        ]

    def _with(self, items: Any, columns: Sequence[Any]) -> Arguments:
        arguments = _replaced(self.args, self.kwargs, self.slot, items)
        for at, column in enumerate(self.columns):
            arguments = _replaced(*arguments, column.slot, columns[at])
        return arguments


def _replaced(args: tuple[Any, ...], kwargs: dict[str, Any], slot: Slot, value: Any) -> Arguments:
    if isinstance(slot, str):
        return args, {**kwargs, slot: value}
    return (*args[:slot], value, *args[slot + 1 :]), kwargs


class BatchParameters:
    """The parameters of one batched function. ``split``, ``shared``: as in `Client.batched`.

    Attributes:
        name: That of the parameter which takes the items.
    """

    def __init__(
        self, function: Any, title: str, split: Collection[str], shared: Collection[str]
    ) -> None:
        """TypeError or ValueError if the function does not have these parameters."""
        listed = signature_of(function, follow_wrapped=True).parameters
        names = list(listed)
        self._position = 1 if names[:1] in (["self"], ["cls"]) else 0
        if len(names) <= self._position:
            raise TypeError(f"{title} must take a list of items as its first argument")
        self.name = names[self._position]
        self._title = title
        self._split = split
        self._shared = shared
        by_keyword = (Parameter.KEYWORD_ONLY, Parameter.VAR_KEYWORD)
        self._positional = [name for name in names if listed[name].kind not in by_keyword]
        takes_any = any(one.kind is Parameter.VAR_KEYWORD for one in listed.values())
        for name in (*split, *shared):
            if name == self.name or not (name in listed or takes_any):
                raise ValueError(f"{name!r} is not one of the other arguments of {title}")

    def given(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Given:
        """TypeError or ValueError if the items or the columns cannot be split."""
        slot = self._position if len(args) > self._position else self.name
        items: Any = args[slot] if isinstance(slot, int) else kwargs.get(slot)
        # Iterating over these would give characters, keys or column names.
        is_misleading = isinstance(items, str | bytes | Mapping) or hasattr(type(items), "columns")
        if is_misleading or not isinstance(items, Iterable):
            raise TypeError(
                f"{self._title} takes a list of items as {self.name!r}, "
                f"not a {type(items).__name__}"
            )
        given = Given(args, kwargs, slot, list(items), ())
        columns = [
            self._checked(one, len(given.items))
            for one in self._others(given)
            if one.name in self._split and one.value is not None
        ]
        return given._replace(columns=sorted(columns, key=lambda one: one.name))

    def _checked(self, column: Column, count: int) -> Column:
        value = column.value
        if issubclass(type(value), Iterator | View):
            value = list(value)
        parts = value.values() if isinstance(value, Mapping) else [value]
        if any(_row_count(one) != count for one in parts):
            raise ValueError(
                f"{self._title} splits {column.name!r} with its items, so that must have "
                f"{count} rows"
            )
        return column._replace(value=value)

    def doubtful(self, given: Given) -> list[str]:
        """The arguments that may have a row for each item, and of which the user has not said so.

        A single item is paired correctly whatever the answer is: it gets the whole argument, which
        is also in its key."""
        count = len(given.items)
        told = {*self._split, *self._shared}
        others = [one for one in self._others(given) if one.name not in told]
        return [one.name for one in others if count > 1 and _may_have_rows(one.value, count)]

    def _others(self, given: Given) -> Iterator[Column]:
        """The arguments beside ``self`` and the items. Those in ``*rest`` share that name."""
        for at in range(self._position + 1, len(given.args)):
            name = self._positional[min(at, len(self._positional) - 1)]
            yield Column(name, at, given.args[at])
        for word, value in given.kwargs.items():
            if word != given.slot:
                yield Column(word, word, value)


def _row_count(value: Any) -> int | None:
    """That of a sequence, an array or a table; None for anything else."""
    kind = type(value)
    if issubclass(kind, str | bytes | bytearray):
        return None
    if issubclass(kind, Sequence | View):
        return len(value)
    if not hasattr(kind, "__getitem__"):
        return None
    if hasattr(kind, "shape") or "shape" in getattr(value, "__dict__", ()):
        shape = value.shape
        return shape[0] if isinstance(shape, tuple) and shape and type(shape[0]) is int else None
    return len(value) if hasattr(kind, "__array__") and hasattr(kind, "__len__") else None


def _may_have_rows(value: Any, count: int) -> bool:
    """Whether it has so many rows, or holds columns that do. Only reading an iterator would tell
    its length."""
    if issubclass(type(value), Iterator):
        return not isinstance(value, io.IOBase)
    return count in map(_row_count, (value, *_members(value)))


def _members(value: Any) -> Collection[Any]:
    """The possible columns in a small dict, tuple or dataclass."""
    kind = type(value)
    if dataclasses.is_dataclass(kind):
        return attributes(value).values()
    if not issubclass(kind, Mapping | tuple) or len(value) > MAX_COLUMNS:
        return ()
    members: Collection[Any] = value.values() if issubclass(kind, Mapping) else value
    return members


def _take(value: Any, positions: Sequence[int]) -> Any:
    """The rows at these positions, in a value of the same kind."""
    if isinstance(value, Mapping):
        return {name: _take(column, positions) for name, column in value.items()}
    if isinstance(value, Sequence):
        taken = [value[at] for at in positions]
        return tuple(taken) if isinstance(value, tuple) else taken
    if hasattr(type(value), "iloc"):
        rows = value.iloc[list(positions)]
        # The function may rely on the default index, as in ``gold[i]``.
        return rows.reset_index(drop=True) if is_default_index(value.index) else rows
    if library_of(value) == "pyarrow":
        return value.take(list(positions))
    if library_of(value) == "scipy":
        return value.tocsr()[list(positions)].asformat(value.format)
    return value[list(positions)]


def _element(value: Any, at: int) -> Any:
    if isinstance(value, Mapping):
        return {name: _element(column, at) for name, column in value.items()}
    if library_of(value) == "scipy" or hasattr(type(value), "columns"):
        return _take(value, [at])
    return value.iloc[at] if hasattr(type(value), "iloc") else value[at]
