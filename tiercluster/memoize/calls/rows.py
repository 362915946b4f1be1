"""Splits the result of a batched function into one row for each item, and joins rows again.

A row is the kind of the result and the item's share of it, because a call whose items all hit must
return the type that the function would. The share of an array or a table keeps its first axis.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from typing import Any, Final, NamedTuple

from tiercluster.values.classes import package_of

Row = list[Any]

SEQUENCES: Final = {"builtins.list": list, "builtins.tuple": tuple}
_LABELLED = " with labels"  # ends the kind of a pandas result whose index belongs to its items
# The dtypes that pandas gives to a column of Python's values, depending on which are among them.
_INFERRED = frozenset(("bool", "int64", "float64", "str", "object"))


class Unsplittable(Exception):
    """An item's result may depend on its batch, so the call cannot be cached item by item.

    The message is worded to follow the function's name.

    Attributes:
        result: The result of the batch, if a single batch has shown the problem.
    """

    def __init__(self, why: str, result: Any = None) -> None:
        super().__init__(why)
        self.result = result


class _Form(NamedTuple):
    """How to take one item's share out of a type of result, and how to join shares.

    A share is a copy, because the function may fill the same array again for the next batch.
    """

    share: Callable[[Any, int], Any]
    join: Callable[[list[Any]], Any]


def library_of(value: Any) -> str:
    return package_of(type(value))


def split(result: Any, items: Sequence[Any], columns: Sequence[Any], function: str) -> list[Row]:
    """Split the result of a batch into one row for each item.

    Args:
        result: What the function has returned.
        items: The items of the batch.
        columns: The arguments that were split with the items.
        function: The function's name, for messages.

    Raises:
        TypeError: The result's type has no rows.
        ValueError: The numbers of rows and items differ.
        Unsplittable: It is unclear which row belongs to which item.
    """
    kind = f"{library_of(result)}.{type(result).__name__}"
    if kind not in _FORMS or not getattr(result, "ndim", 1):
        raise TypeError(
            f"{function} returned a {type(result).__name__}; a batched function must return a "
            "list, a tuple, an array, a tensor, a table or a sparse matrix, with one element or "
            "row for each item"
        )
    count = count_of(result)
    if count != len(items):
        raise ValueError(f"{function} returned {count} results for {len(items)} items")
    if type(result) is tuple and count > 1 and all(_is_column(member, count) for member in result):
        raise Unsplittable("returns a tuple that may hold columns instead of rows", result)
    if library_of(result) == "pandas" and _has_labels(result, items, columns):
        kind += _LABELLED
    if library_of(result) == "scipy":
        result = result.tocsr()  # not all formats can be sliced
    return [[kind, _FORMS[kind].share(result, at)] for at in range(count)]


def count_of(result: Any) -> int:
    """Return the number of rows in a result, even in a sparse matrix, which has no `len`."""
    return len(result) if isinstance(result, list | tuple) else int(result.shape[0])


def _is_column(value: Any, count: int) -> bool:
    shape = (len(value),) if type(value) is list else getattr(value, "shape", ())
    return tuple(shape[:1]) == (count,)


def is_default_index(index: Any) -> bool:
    """Whether this index of pandas only numbers the rows."""
    is_range = type(index).__name__ == "RangeIndex" and index.name is None
    return is_range and (index.start, index.stop) == (0, len(index))


def _has_labels(result: Any, items: Sequence[Any], columns: Sequence[Any]) -> bool:
    """Return True if a pandas result's index identifies the items; False if it numbers rows."""
    index = result.index
    if is_default_index(index):
        return False
    labels = index.tolist()
    inherited = [column.index for column in columns if hasattr(type(column), "iloc")]
    keys = [item for item in items if type(item) in (str, int)]
    for known in (keys, *(other.tolist() for other in inherited if not is_default_index(other))):
        if labels == known:
            return True
        if len(known) == len(labels) and set(known) == set(labels):
            raise Unsplittable("returns its rows in another order than its items", result)
    if index.dtype.kind not in "iu":
        return True
    is_counting = labels == list(range(len(items)))
    if index.name is None and is_counting:
        return False
    if index.name is not None and (not is_counting or _counts([[item] for item in items])):
        return True
    raise Unsplittable("returns an index of numbers that may depend on the batch", result)


def has_positions(rows: Sequence[Row], items: Sequence[Any]) -> bool:
    """Return whether a field of the results seems to be each item's index in the batch.

    Such a field counts up from 0 or 1. The answer is False if the items themselves do so too.
    """
    return _counts([element(row) for row in rows]) and not _counts([[item] for item in items])


def _counts(records: Sequence[Any]) -> bool:
    """Return whether some field numbers the records consecutively, from 0 or 1."""
    fields = zip(*(list(_fields(record)) for record in records), strict=False)
    numbers = [list(field) for field in fields if {*map(type, field)} == {int}]
    positions = [[*range(start, start + len(records))] for start in (0, 1)]
    return any(field in positions for field in numbers)


def _fields(record: Any, levels: int = 2) -> Iterator[Any]:
    if type(record).__name__ == "DataFrame":
        yield from (record[name].to_numpy().tolist()[0] for name in record.columns)
    elif isinstance(record, dict | list | tuple) and levels:
        members = record.values() if isinstance(record, dict) else record
        for member in members:
            yield from _fields(member, levels - 1)
    elif levels < 2:
        yield record


def is_row(value: Any) -> bool:
    """Return whether a cached value is a row. A custom key may hold another writer's value."""
    return type(value) is list and len(value) == 2 and type(value[0]) is str and value[0] in _FORMS


def element(row: Row) -> Any:
    """Return a row as ``result[i]`` would be. Tables and sparse matrices keep both axes."""
    kind, share = row
    if kind in SEQUENCES or kind.startswith("scipy.") or hasattr(type(share), "columns"):
        return share
    return share.iloc[0] if kind.startswith("pandas.") else share[0]


def join(rows: Sequence[Row]) -> Any:
    """Join rows, which may come from different batches, into one result.

    Raises:
        Unsplittable: The rows differ in type, shape, columns or dtypes.
    """
    kind = rows[0][0]
    shares = [row[1] for row in rows]
    if any(row[0] != kind for row in rows):
        raise Unsplittable("returns different types for different batches")
    if kind not in SEQUENCES and len({share.shape for share in shares}) > 1:
        raise Unsplittable("returns rows of different shapes for different batches")
    if hasattr(type(shares[0]), "columns") and len({_column_names(share) for share in shares}) > 1:
        raise Unsplittable("returns different columns for different batches")
    return _FORMS[kind].join(shares)


def _column_names(table: Any) -> tuple[Any, ...]:
    return tuple(table.column_names if library_of(table) == "pyarrow" else table.columns)


def _pandas_share(result: Any, at: int) -> Any:
    return result.iloc[[at]]


def _numbered_pandas(shares: list[Any]) -> Any:
    return _labelled_pandas(shares).reset_index(drop=True)


def _labelled_pandas(shares: list[Any]) -> Any:
    pandas = import_module("pandas")
    is_frame = shares[0].ndim == 2
    dtypes = {tuple(share.dtypes) if is_frame else (share.dtype,) for share in shares}
    if len(dtypes) == 1:
        return pandas.concat(shares)
    if not is_frame:
        return _pandas_column(shares)
    joined = pandas.concat([share.iloc[:, :0] for share in shares])
    for at, name in enumerate(shares[0].columns):
        column = _pandas_column([share.iloc[:, at] for share in shares])
        joined.insert(at, name, column.array, allow_duplicates=True)
    return joined.set_axis(shares[0].columns, axis="columns")


def _pandas_column(parts: list[Any]) -> Any:
    """Concatenate one-row Series, and infer the dtype again if their dtypes differ.

    A batch without a missing value has integers where another has floats, and a batch with nothing
    but None has objects.
    """
    pandas = import_module("pandas")
    dtypes = {part.dtype for part in parts}
    if len(dtypes) == 1:
        return pandas.concat(parts)
    if not _INFERRED.issuperset(map(str, dtypes)):
        raise Unsplittable("returns different dtypes for different batches")
    index = parts[0].index.append([part.index for part in parts[1:]])
    return pandas.Series([part.tolist()[0] for part in parts], index, name=parts[0].name)


def _polars(shares: list[Any]) -> Any:
    polars = import_module("polars")
    is_frame = hasattr(type(shares[0]), "columns")
    frames = shares if is_frame else [share.to_frame() for share in shares]
    try:
        joined = polars.concat(frames, how="vertical_relaxed", rechunk=True)
    except polars.exceptions.PolarsError as error:
        raise Unsplittable("returns different dtypes for different batches") from error
    return joined if is_frame else joined.to_series()


def _arrow(shares: list[Any]) -> Any:
    pyarrow = import_module("pyarrow")
    try:
        return pyarrow.concat_tables(shares, promote_options="permissive").combine_chunks()
    except pyarrow.ArrowException as error:
        raise Unsplittable("returns different dtypes for different batches") from error


def _sparse_form(name: str) -> _Form:
    def joined(shares: list[Any]) -> Any:
        sparse = import_module("scipy.sparse")
        stack = sparse.vstack(shares, format="csr")
        return getattr(sparse, name)(stack)

    return _Form(lambda result, at: result[[at]], joined)


def _concatenated(shares: list[Any]) -> Any:
    return import_module(library_of(shares[0])).concatenate(shares)


_SPARSE = [
    f"{layout}_{interface}"
    for layout in ("csr", "csc", "coo", "bsr", "dia", "dok", "lil")
    for interface in ("array", "matrix")
]
_FORMS: Final = {
    "builtins.list": _Form(list.__getitem__, list),
    "builtins.tuple": _Form(tuple.__getitem__, tuple),
    "numpy.ndarray": _Form(lambda result, at: result[at : at + 1].copy(), _concatenated),
    "torch.Tensor": _Form(lambda result, at: result[at : at + 1].clone(), _concatenated),
    "pandas.DataFrame": _Form(_pandas_share, _numbered_pandas),
    "pandas.Series": _Form(_pandas_share, _numbered_pandas),
    f"pandas.DataFrame{_LABELLED}": _Form(_pandas_share, _labelled_pandas),
    f"pandas.Series{_LABELLED}": _Form(_pandas_share, _labelled_pandas),
    "polars.DataFrame": _Form(lambda result, at: result[[at]], _polars),
    "polars.Series": _Form(lambda result, at: result[[at]], _polars),
    "pyarrow.Table": _Form(lambda result, at: result.take([at]), _arrow),
    **{f"scipy.{name}": _sparse_form(name) for name in _SPARSE},
}
