"""The arguments of a batched function, which takes a list of items and returns a result for each.

Besides the items, such a function may have *split* arguments, which have one row for each item,
and *shared* arguments, which are the same for all items.
"""

from __future__ import annotations

import dataclasses
import io
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, MappingView, Sequence
from functools import partial
from inspect import Parameter
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.origins import signature_of
from tiercluster.values.classes import attributes

from .item_results import is_default_index, is_pandas, is_table, library_of

MAX_COLUMNS: Final = 64  # a larger dict or tuple is not searched for columns

Location = int | str  # the position or the keyword of an argument
ArgsAndKwargs = tuple[tuple[Any, ...], dict[str, Any]]


class NamedArgument(NamedTuple):
    """An argument of a call, with the name of its parameter."""

    name: str
    location: Location
    value: Any


class Batch(NamedTuple):
    """The arguments of one call of a batched function, for all its items or for some of them.

    Attributes:
        args: The positional arguments of the original call.
        kwargs: The keyword arguments of the original call.
        items_location: The position or keyword of the argument that holds the items.
        items: The items, which replace that argument.
        split_arguments: The arguments in ``split=``, which likewise replace the originals.
    """

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    items_location: Location
    items: list[Any]
    split_arguments: Sequence[NamedArgument]

    def select(self, indexes: Sequence[int]) -> Batch:
        """Return the batch that has only the items at these indexes."""
        items = [self.items[index] for index in indexes]
        split_arguments = [
            argument._replace(value=_take_rows(argument.value, indexes))
            for argument in self.split_arguments
        ]
        return self._replace(items=items, split_arguments=split_arguments)

    def arguments(self) -> ArgsAndKwargs:
        """Return the arguments with which to call the function for all these items."""
        items = list(self.items)  # the function may change its list
        return self._substitute(items, [argument.value for argument in self.split_arguments])

    def bind(self, function: Callable[..., Any]) -> Callable[[], Any]:
        """Return a callable that runs the function on this batch."""
        args, kwargs = self.arguments()
        return partial(function, *args, **kwargs)

    def shared_arguments(self) -> ArgsAndKwargs:
        """Return the arguments that all items share, with placeholders for the others."""
        return self._substitute(items=[], split_values=[...] * len(self.split_arguments))

    def arguments_per_item(self) -> Iterator[ArgsAndKwargs]:
        return map(self.arguments_of_item, range(len(self.items)))

    def arguments_of_item(self, index: int) -> ArgsAndKwargs:
        """Return one item's arguments for the options ``key`` and ``tags``.

        The item takes the place of the list, and its row takes the place of each split argument.
        """
        item = self.items[index]
        args, kwargs = _replace_argument(self.args, self.kwargs, self.items_location, item)
        for argument in self.split_arguments:
            row = _row_at(argument.value, index)
            args, kwargs = _replace_argument(args, kwargs, argument.location, row)
        return args, kwargs

    def values_to_hash(self, ignored: Collection[str]) -> list[Any]:
        """Return what identifies each item: the item, with its rows of any split arguments."""
        hashed = [argument for argument in self.split_arguments if argument.name not in ignored]
        if not hashed:
            return self.items
        return [
            (item, {argument.name: _take_rows(argument.value, [index]) for argument in hashed})
            for index, item in enumerate(self.items)
        ]

    def _substitute(self, items: list[Any], split_values: Sequence[Any]) -> ArgsAndKwargs:
        args, kwargs = _replace_argument(self.args, self.kwargs, self.items_location, items)
        for argument, value in zip(self.split_arguments, split_values, strict=True):
            args, kwargs = _replace_argument(args, kwargs, argument.location, value)
        return args, kwargs


def _replace_argument(
    args: tuple[Any, ...], kwargs: dict[str, Any], location: Location, value: Any
) -> ArgsAndKwargs:
    if isinstance(location, str):
        return args, {**kwargs, location: value}
    return (*args[:location], value, *args[location + 1 :]), kwargs


class BatchParameters:
    """The parameters of one batched function.

    Attributes:
        items_name: The name of the parameter that takes the items.
    """

    def __init__(
        self, function: Any, function_name: str, split: Collection[str], shared: Collection[str]
    ) -> None:
        """Find the parameter for the items, and check the options ``split`` and ``shared``.

        Raises:
            TypeError: The function has no parameter for the items.
            ValueError: An option names an unknown parameter, or the one for the items.
        """
        self._function_name = function_name
        self._split = split
        self._shared = shared

        parameters = signature_of(function, follow_wrapped=True).parameters
        names = list(parameters)
        self._positional_names = _positional_names(parameters)

        # The items are the first parameter besides ``self`` or ``cls``.
        is_method = bool(names) and names[0] in ("self", "cls")
        self._items_position = 1 if is_method else 0
        if len(names) <= self._items_position:
            raise TypeError(f"{function_name} must take a list of items as its first argument")
        self.items_name = names[self._items_position]

        kinds = {parameter.kind for parameter in parameters.values()}
        accepts_any_keyword = Parameter.VAR_KEYWORD in kinds
        for name in (*self._split, *self._shared):
            is_accepted = name in parameters or accepts_any_keyword
            if name == self.items_name or not is_accepted:
                raise ValueError(
                    f"split= or shared= lists {name!r}, which is not one of the other arguments of "
                    f"{self._function_name} (besides the list of items)"
                )

    def parse(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Batch:
        """Find the list of items in a call's arguments, and the arguments that run parallel to it.

        In ``score(texts, labels)`` with ``split=["labels"]``, the texts are the items, and the
        labels are divided into batches along with them.

        Raises:
            TypeError: The items are not a list or a similar iterable.
            ValueError: A split argument does not have one row for each item.
        """
        location: Location
        if self._items_position < len(args):
            location = self._items_position
            items = args[self._items_position]
        else:
            location = self.items_name
            items = kwargs.get(self.items_name)

        # Iterating over these would give characters, keys or column names.
        is_misleading = isinstance(items, str | bytes | Mapping) or is_table(items)
        if is_misleading or not isinstance(items, Iterable):
            raise TypeError(
                f"{self._function_name} takes a list of items as {self.items_name!r}, "
                f"not a {type(items).__name__}"
            )
        batch = Batch(args, kwargs, location, list(items), split_arguments=())

        split_arguments = [
            self._validate_split_argument(argument, item_count=len(batch.items))
            for argument in self._other_arguments(batch)
            if argument.name in self._split and argument.value is not None
        ]
        sorted_by_name = sorted(split_arguments, key=lambda argument: argument.name)
        return batch._replace(split_arguments=sorted_by_name)

    def _validate_split_argument(self, argument: NamedArgument, item_count: int) -> NamedArgument:
        """Check that an argument has a row for each item, and return it in an indexable form."""
        value = argument.value
        if issubclass(type(value), Iterator | MappingView):
            value = list(value)

        columns = value.values() if isinstance(value, Mapping) else [value]
        if any(_count_rows(column) != item_count for column in columns):
            raise ValueError(
                f"{self._function_name} lists {argument.name!r} in split=, so that argument must "
                f"have {item_count} rows, one for each item"
            )
        return argument._replace(value=value)

    def find_ambiguous(self, batch: Batch) -> list[str]:
        """Name the arguments that may have a row per item, but are not declared split or shared.

        In ``score(texts, labels)`` with three texts and three labels, each label may belong to one
        text (``split=``), or all labels may apply to every text (``shared=``).
        """
        item_count = len(batch.items)
        if item_count <= 1:
            # A single item gets the whole argument, whether that is meant to be split or shared.
            return []

        declared = {*self._split, *self._shared}
        return [
            argument.name
            for argument in self._other_arguments(batch)
            if argument.name not in declared and _may_have_row_count(argument.value, item_count)
        ]

    def _other_arguments(self, batch: Batch) -> Iterator[NamedArgument]:
        """Yield all arguments but ``self`` and the items. All in ``*rest`` are named ``rest``."""
        last_position = len(self._positional_names) - 1
        for position in range(self._items_position + 1, len(batch.args)):
            name = self._positional_names[min(position, last_position)]
            yield NamedArgument(name, position, batch.args[position])

        for keyword, value in batch.kwargs.items():
            if keyword != batch.items_location:
                yield NamedArgument(keyword, keyword, value)


def _positional_names(parameters: Mapping[str, Parameter]) -> list[str]:
    """Return the names of the parameters that can take a positional argument."""
    keyword_kinds = (Parameter.KEYWORD_ONLY, Parameter.VAR_KEYWORD)
    return [name for name, parameter in parameters.items() if parameter.kind not in keyword_kinds]


def _count_rows(value: Any) -> int | None:
    """Return the number of rows of a sequence, array or table; None for anything else."""
    # Attributes are looked up on the class, so that no ``__getattr__`` of the user's runs.
    cls = type(value)
    if issubclass(cls, str | bytes | bytearray):
        return None
    if issubclass(cls, Sequence | MappingView):
        return len(value)
    if not hasattr(cls, "__getitem__"):
        return None

    # An array or a table has a shape, or can become a numpy array.
    if hasattr(cls, "shape") or "shape" in getattr(value, "__dict__", ()):
        shape = value.shape
        if isinstance(shape, tuple) and shape and type(shape[0]) is int:
            return shape[0]
        return None
    if hasattr(cls, "__array__") and hasattr(cls, "__len__"):
        return len(value)
    return None


def _may_have_row_count(value: Any, row_count: int) -> bool:
    """Return whether a value, or a column in it, may have this many rows.

    An iterator may, because only consuming it would tell its length.
    """
    if issubclass(type(value), Iterator):
        return not isinstance(value, io.IOBase)
    candidates = (value, *_possible_columns(value))
    return any(_count_rows(candidate) == row_count for candidate in candidates)


def _possible_columns(value: Any) -> Collection[Any]:
    """Return the members of a small dict, tuple or dataclass."""
    cls = type(value)
    if dataclasses.is_dataclass(cls):
        return attributes(value).values()
    if not issubclass(cls, Mapping | tuple) or len(value) > MAX_COLUMNS:
        return ()
    members: Collection[Any] = value.values() if issubclass(cls, Mapping) else value
    return members


def _take_rows(value: Any, indexes: Sequence[int]) -> Any:
    """Return the rows of a sequence, array or table at these indexes, as a value of its kind."""
    if isinstance(value, Mapping):
        return {name: _take_rows(column, indexes) for name, column in value.items()}

    if isinstance(value, Sequence):
        rows = [value[index] for index in indexes]
        return tuple(rows) if isinstance(value, tuple) else rows

    if is_pandas(value):
        selected = value.iloc[list(indexes)]
        # The function may rely on a default index that starts at 0, as in ``labels[i]``.
        return selected.reset_index(drop=True) if is_default_index(value.index) else selected

    if library_of(value) == "pyarrow":
        return value.take(list(indexes))
    if library_of(value) == "scipy":
        return value.tocsr()[list(indexes)].asformat(value.format)
    return value[list(indexes)]


def _row_at(value: Any, index: int) -> Any:
    """Return one row of a split argument. Tables and sparse matrices keep both axes."""
    if isinstance(value, Mapping):
        return {name: _row_at(column, index) for name, column in value.items()}
    if library_of(value) == "scipy" or is_table(value):
        return _take_rows(value, [index])
    return value.iloc[index] if is_pandas(value) else value[index]
