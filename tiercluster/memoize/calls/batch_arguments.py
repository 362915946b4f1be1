"""The arguments of a batched function: its items, those that are split with them, and the rest."""

from __future__ import annotations

import dataclasses
import io
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from collections.abc import MappingView as View
from functools import partial
from inspect import Parameter
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.origins import signature_of
from tiercluster.values.classes import attributes

from .rows import is_default_index, library_of

MAX_COLUMNS: Final = 64  # a larger dict or tuple is not searched for columns

Slot = int | str  # the position or the keyword of an argument
Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class Column(NamedTuple):
    """An argument that is split with the items."""

    name: str
    slot: Slot
    value: Any


class Given(NamedTuple):
    """The arguments of one call of a batched function, or of one batch of that call.

    Attributes:
        args: The positional arguments of the original call.
        kwargs: The keyword arguments of the original call.
        slot: The position or keyword of the argument that holds the items.
        items: The items, which replace the original argument in that slot.
        columns: The arguments in ``split=``, which likewise replace the originals.
    """

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    slot: Slot
    items: list[Any]
    columns: Sequence[Column]

    def at(self, positions: Sequence[int]) -> Given:
        """Return the batch that has only the items at these positions."""
        items = [self.items[at] for at in positions]
        columns = [column._replace(value=_take(column.value, positions)) for column in self.columns]
        return self._replace(items=items, columns=columns)

    def whole(self) -> Arguments:
        """Return the arguments with which to call the function for all these items."""
        items = list(self.items)  # the function may change its list
        return self._with(items, [column.value for column in self.columns])

    def applied_to(self, function: Callable[..., Any]) -> Callable[[], Any]:
        args, kwargs = self.whole()
        return partial(function, *args, **kwargs)

    def shared(self) -> Arguments:
        """Return the arguments that all items share, with placeholders for the others."""
        return self._with([], [... for _ in self.columns])

    def each(self) -> Iterator[Arguments]:
        """Yield each item's arguments for the options ``key`` and ``tags``.

        The item takes the place of the list, and its row takes the place of each column.
        """
        args, kwargs, slot, items, columns = self
        for at, item in enumerate(items):
            arguments = _replaced(args, kwargs, slot, item)
            for column in columns:
                arguments = _replaced(*arguments, column.slot, _element(column.value, at))
            yield arguments

    def identities(self, ignored: Collection[str]) -> list[Any]:
        """Return what to hash for each item: the item, with its rows of any columns."""
        columns = [column for column in self.columns if column.name not in ignored]
        if not columns:
            return self.items
        return [
            (item, {column.name: _take(column.value, [at]) for column in columns})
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
    """The parameters of one batched function.

    Attributes:
        name: The name of the parameter that takes the items.
    """

    def __init__(
        self, function: Any, title: str, split: Collection[str], shared: Collection[str]
    ) -> None:
        """Check the options ``split`` and ``shared`` of `Client.batched`.

        Raises:
            TypeError: The function has no parameter for the items.
            ValueError: An option names an unknown parameter, or the one for the items.
        """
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
        takes_any = any(parameter.kind is Parameter.VAR_KEYWORD for parameter in listed.values())
        for name in (*split, *shared):
            if name == self.name or not (name in listed or takes_any):
                raise ValueError(f"{name!r} is not one of the other arguments of {title}")

    def given(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Given:
        """Find the items and the columns among the arguments of a call.

        Raises:
            TypeError: The items are not a list or a similar iterable.
            ValueError: A column does not have one row for each item.
        """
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
            self._checked(column, len(given.items))
            for column in self._others(given)
            if column.name in self._split and column.value is not None
        ]
        return given._replace(columns=sorted(columns, key=lambda column: column.name))

    def _checked(self, column: Column, count: int) -> Column:
        value = column.value
        if issubclass(type(value), Iterator | View):
            value = list(value)
        parts = value.values() if isinstance(value, Mapping) else [value]
        if any(_row_count(part) != count for part in parts):
            raise ValueError(
                f"{self._title} splits {column.name!r} with its items, so that must have "
                f"{count} rows"
            )
        return column._replace(value=value)

    def doubtful(self, given: Given) -> list[str]:
        """Name the arguments that may have a row per item, but are not declared split or shared.

        There are none in a call with a single item. That item gets the whole argument, which is
        also in its key, so the pairing is right either way.
        """
        count = len(given.items)
        declared = {*self._split, *self._shared}
        others = [argument for argument in self._others(given) if argument.name not in declared]
        return [
            argument.name
            for argument in others
            if count > 1 and _may_have_rows(argument.value, count)
        ]

    def _others(self, given: Given) -> Iterator[Column]:
        """Yield all arguments but ``self`` and the items. All in ``*rest`` are named ``rest``."""
        for at in range(self._position + 1, len(given.args)):
            name = self._positional[min(at, len(self._positional) - 1)]
            yield Column(name, at, given.args[at])
        for keyword, value in given.kwargs.items():
            if keyword != given.slot:
                yield Column(keyword, keyword, value)


def _row_count(value: Any) -> int | None:
    """Return the number of rows of a sequence, array or table; None for anything else."""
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
    """Return whether a value, or a column in it, may have ``count`` rows.

    An iterator may, because only consuming it would tell its length.
    """
    if issubclass(type(value), Iterator):
        return not isinstance(value, io.IOBase)
    return count in map(_row_count, (value, *_members(value)))


def _members(value: Any) -> Collection[Any]:
    """Return the members of a small dict, tuple or dataclass, which may be columns."""
    kind = type(value)
    if dataclasses.is_dataclass(kind):
        return attributes(value).values()
    if not issubclass(kind, Mapping | tuple) or len(value) > MAX_COLUMNS:
        return ()
    members: Collection[Any] = value.values() if issubclass(kind, Mapping) else value
    return members


def _take(value: Any, positions: Sequence[int]) -> Any:
    """Return the rows at these positions, in a value of the same kind."""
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
