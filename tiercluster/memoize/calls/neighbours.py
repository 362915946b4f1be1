"""Keeps an item result that its batch may have shaped from being used without that batch.

A library gives all rows of its result one dtype and one length. So an item's *neighbours*,
the other items in its batch, can change its item result although the function treats each item by
itself:

    another value      widens the type: 3 becomes 3.0 or "3", and a struct gains a field
    other labels       become categories of the column, and shift its codes, or become columns
    a longer item      adds padding

Such an item result is *dependent*. A wider type shows in the values (`_find_widened`), whereas
codes and padding are recognized by names in the code. A dependent item result is stored, but is a
hit only in a call that has all items of its batch. For that, every item result of the batch is
stored with a `_Membership`, after its type and its part.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from enum import Enum, auto
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.digests import digest_of
from tiercluster.values.keys import Key

from . import item_results
from .item_results import ItemResult

_MAX_EXACT_INTEGER = 2.0**53  # in a float
_MAX_INTEGER = 2.0**64  # in an array
_MAX_SIGNED_INTEGER = 2**63 - 1
_MAX_DEPTH = 6  # of the lists and records in a cell that are examined
_SPELLED_VALUE = lazy_pattern(r"(?i)-?\d+(\.\d+)?(e[-+]?\d+)?|true|false|nan|-?inf")
# With one of these names, code may take the members of its list from an array or a table.
_ARROW_NAMES = frozenset(("to_pylist", "to_dicts"))
_TABLE_NAMES = _ARROW_NAMES | {
    *("tolist", "to_list", "to_dict", "to_numpy", "itertuples", "iterrows", "iter_rows"),
    *("array", "asarray", "Series", "DataFrame"),
}
_NUMBERING_NAMES = frozenset(("factorize", "get_dummies", "to_dummies"))
_PADDING_WORD = lazy_pattern(r"(\w*_)?(pad|padded|padding|longest)(_\w*)?")


class _Membership(NamedTuple):
    """The batch that an item result is from, and how many of its items a call needs for a hit."""

    batch_id: bytes
    required_count: int


class _Need(Enum):
    """What a cell may have been before it got the type of its column."""

    WHOLE_TYPE = auto()  # It would have that type by itself, as 1.5 is a float in any batch.
    NONE = auto()
    NUMBER = auto()
    TEXT = auto()


class _Column(NamedTuple):
    """Cells that a library has given one type, with a cell for each row.

    Attributes:
        need_of: Returns the need of a cell: a `_Need`, or any value that equal needs share.
        has_typed_gaps: Whether None and an empty list get their type from the other cells too.
    """

    cells: Sequence[Any]
    need_of: Callable[[Any], Hashable]
    has_typed_gaps: bool = False


_Place = tuple[Hashable, ...]  # the fields that lead to a part of a cell; () is the cell itself


# --- storing and reading --------------------------------------------------------------------------


def with_memberships(
    batch_item_results: Sequence[ItemResult], keys: Collection[Key], dependent: Collection[int]
) -> list[ItemResult]:
    """Return item results as they are stored, given the indexes of the ``dependent`` ones."""
    distinct_keys = sorted(set(map(repr, keys)))
    batch_id = digest_of(distinct_keys)

    stored_item_results: list[ItemResult] = []
    for index, item_result in enumerate(batch_item_results):
        required_count = len(distinct_keys) if index in dependent else 1
        stored_item_results.append(
            [*item_results.as_pair(item_result), *_Membership(batch_id, required_count)]
        )
    return stored_item_results


def select_usable(values: Mapping[Key, Any]) -> dict[Key, Any]:
    """Drop the dependent item results whose neighbours are not among a call's cached values.

    The other item results are returned without their memberships.
    """
    memberships = {
        key: _Membership(*value[2:])
        for key, value in values.items()
        if type(value) is list and tuple(map(type, value[2:])) == (bytes, int)
    }
    found_counts = Counter(membership.batch_id for membership in memberships.values())

    usable = dict(values)
    for key, (batch_id, required_count) in memberships.items():
        if found_counts[batch_id] >= required_count:
            usable[key] = values[key][:2]
        else:
            del usable[key]
    return usable


# --- recognizing dependent rows -------------------------------------------------------------------


def find_dependent_rows(result: Any, names: set[str]) -> set[int]:
    """Return the indexes of the rows that might be different in a batch of their own.

    Args:
        result: What the function has returned for a batch, which `item_results.split` has accepted.
        names: The names and strings in the function's code.
    """
    row_count = item_results.count_rows(result)
    if row_count == 1:
        return set()

    is_padded = _may_pad(names) and _looks_padded(result)
    if is_padded or _may_number_categories(names) or _has_inferred_categories(result):
        return set(range(row_count))

    return {index for column in _columns_of(result, names) for index in _find_widened(column)}


def _find_widened(column: _Column) -> Iterator[int]:
    """Yield the rows that need less of their column's type than the batch as a whole does.

    Beside 1.5, the 3.0 may have been an integer. If all rows need the same, as 3.0 and 4.0 do, no
    row accounts for a wider type, so we take it that the function has chosen the type.
    """
    needs_by_place = defaultdict[_Place, dict[int, set[Hashable]]](dict)
    for index, cell in enumerate(column.cells):
        for place, need in _needs_in(cell, column.need_of, place=()):
            needs_by_place[place].setdefault(index, set()).add(need)

    for needs_by_row in needs_by_place.values():
        needs_of_batch = {need for needs in needs_by_row.values() for need in needs}
        for index, needs in needs_by_row.items():
            if _Need.WHOLE_TYPE not in needs and needs != needs_of_batch:
                yield index
        if column.has_typed_gaps:
            yield from (index for index in range(len(column.cells)) if index not in needs_by_row)


def _needs_in(
    cell: Any, need_of: Callable[[Any], Hashable], place: _Place
) -> Iterator[tuple[_Place, Hashable]]:
    """Yield the needs of a cell and of its parts. Each field has a type, as do a list's members."""
    if need_of is _need_of_object:  # The library has left the object as it was.
        yield place, need_of(cell)
        return
    if cell is None or len(place) > _MAX_DEPTH:
        return

    yield place, need_of(cell)
    if type(cell) is dict or isinstance(cell, tuple):
        fields = cell.items() if type(cell) is dict else enumerate(cell)
        for name, member in fields:
            yield from _needs_in(member, need_of, (*place, name))
    elif type(cell) is list:
        for member in cell:
            yield from _needs_in(member, need_of, (*place, ...))
            if type(member) in (int, float) and need_of(member) is _Need.WHOLE_TYPE:
                break  # for speed: the rest of a long list of numbers cannot need more


def _need_of_value(cell: Any) -> Hashable:
    """Return the need of a cell that may have been converted to the type of its column."""
    if isinstance(cell, float):
        if cell != cell:
            return _Need.NONE
        if not cell.is_integer() or abs(cell) > _MAX_INTEGER:
            return _Need.WHOLE_TYPE
        # Any neighbour may be the reason why a large integer has been rounded.
        return _Need.NUMBER if abs(cell) < _MAX_EXACT_INTEGER else cell
    if isinstance(cell, str) and _SPELLED_VALUE().fullmatch(cell):
        return _Need.NUMBER
    return _Need.WHOLE_TYPE


def _need_of_unsigned(cell: Any) -> Hashable:
    return _Need.WHOLE_TYPE if cell > _MAX_SIGNED_INTEGER else _Need.NUMBER


def _need_of_object(cell: Any) -> Hashable:
    """Return the need of a cell of the dtype ``object``: its class, if that has its own dtype."""
    if type(cell) is int:
        return _need_of_unsigned(cell), int
    has_dtype = isinstance(cell, int | float | complex | str | datetime | timedelta)
    is_numpy_scalar = item_results.library_of(cell) == "numpy" and not hasattr(cell, "__len__")
    cls: type = type(cell)
    return cls if has_dtype or is_numpy_scalar else _Need.WHOLE_TYPE


def _need_of_fixed_text(width: int, cell: Any) -> Hashable:
    """Return the need of a cell in a NumPy array whose strings all have room for ``width``."""
    if _need_of_value(cell) is _Need.NUMBER:
        return _Need.NUMBER
    return _Need.WHOLE_TYPE if type(cell) is list or len(cell) == width else _Need.TEXT


def _columns_of(result: Any, names: set[str]) -> Iterator[_Column]:
    """Yield the parts of a result whose type a library may have inferred from the whole batch."""
    match item_results.library_of(result):
        case "pandas":
            frame = result if result.ndim == 2 else result.to_frame()

            # For speed, pass over the columns that hold only fractions, as an embedding's do.
            is_skipped = (frame.dtypes == "float64").to_numpy(copy=True)
            floats = frame.loc[:, is_skipped].to_numpy("float64")
            is_skipped[is_skipped.nonzero()] = _mark_fractions(floats).all(0)

            for _name, series in frame.loc[:, ~is_skipped].items():
                dtype = str(series.dtype)
                if dtype == "object":
                    yield _Column(series.tolist(), _need_of_object)
                elif dtype == "uint64":
                    yield _Column(series.tolist(), _need_of_unsigned)
                elif dtype in ("float64", "str"):
                    yield _Column(series.tolist(), _need_of_value)
                elif dtype.startswith(("datetime64", "timedelta64")):
                    yield _column_of_gaps(series.isna().tolist())
        case "pyarrow":
            for array in result.columns:
                if array.type.num_fields or str(array.type) in ("double", "string"):
                    yield _Column(array.to_pylist(), _need_of_value, has_typed_gaps=True)
                elif array.null_count:
                    yield _column_of_gaps(array.is_null().to_pylist())
        case "polars":
            frame = result if item_results.is_table(result) else result.to_frame()
            for series in frame.get_columns():
                if series.dtype.is_nested() or str(series.dtype) in ("Float64", "String"):
                    yield _Column(series.to_list(), _need_of_value, has_typed_gaps=True)
                elif series.has_nulls():
                    yield _column_of_gaps(series.is_null().to_list())
        case "numpy" | "torch" if 0 not in result.shape:
            yield from _columns_of_array(result)
        case "builtins" if not names.isdisjoint(_TABLE_NAMES) or any(map(_has_nan, result)):
            has_typed_gaps = not names.isdisjoint(_ARROW_NAMES)
            yield _Column(result, _need_of_value, has_typed_gaps=has_typed_gaps)


def _column_of_gaps(are_missing: list[bool]) -> _Column:
    cells = [None if is_missing else True for is_missing in are_missing]
    return _Column(cells, _need_of_value, has_typed_gaps=True)


def _columns_of_array(array: Any) -> Iterator[_Column]:
    """Yield an array or a tensor as one column, unless its dtype is never inferred or widened."""
    library = import_module(item_results.library_of(array))
    if library.__name__ == "numpy":
        array = library.asarray(array)  # without its mask
    table = array.reshape(len(array), -1)
    kind = getattr(array.dtype, "kind", None)

    if kind == "O":
        yield from (_Column(cells, _need_of_object) for cells in table.T.tolist())
    elif kind in ("U", "S"):
        width = array.itemsize // library.dtype(f"{kind}1").itemsize
        yield _Column(table.tolist(), partial(_need_of_fixed_text, width))
    elif str(array.dtype) == "uint64":
        yield _Column(table.max(1).tolist(), _need_of_unsigned)
    elif str(array.dtype) in ("float64", "torch.float32"):
        # For speed, a long row is reduced to one fraction if it has any, or else to its extremes.
        have_fractions = _mark_fractions(table).any(1).tolist()
        if not all(have_fractions):
            lows = library.amin(table, 1).tolist()
            highs = library.amax(table, 1).tolist()
            summaries = zip(have_fractions, lows, highs, strict=True)
            cells = [[0.5] if has_fraction else extremes for has_fraction, *extremes in summaries]
            yield _Column(cells, _need_of_value)


def _mark_fractions(array: Any) -> Any:
    return array > import_module(item_results.library_of(array)).floor(array)


def _has_nan(member: Any) -> bool:
    """Return whether a list's member, or a field of it, may be a missing value from a table."""
    cells = member.values() if type(member) is dict else [member]
    return any(isinstance(cell, float) and cell != cell for cell in cells)


def _has_inferred_categories(result: Any) -> bool:
    """Return whether the categories of a column may be just the values that the batch has.

    They are not if one is unused, or if the function has put them into an order of its own.
    """
    if item_results.is_pandas(result):
        frame = result if result.ndim == 2 else result.to_frame()
        for position, dtype in enumerate(frame.dtypes):
            if type(dtype).__name__ == "CategoricalDtype" and not dtype.ordered:
                used_codes = frame.iloc[:, position].dropna().cat.codes.unique().tolist()
                is_usual_order = dtype.categories.is_monotonic_increasing or used_codes == sorted(
                    used_codes
                )
                if is_usual_order and len(used_codes) == len(dtype.categories):
                    return True

    if item_results.library_of(result) == "pyarrow":
        is_dictionary = import_module("pyarrow").types.is_dictionary
        return any(
            not chunk.type.ordered
            and len(chunk.indices.drop_null().unique()) == len(chunk.dictionary)
            for column in result.columns
            if is_dictionary(column.type)
            for chunk in column.chunks
        )
    return False


def _looks_padded(result: Any) -> bool:
    """Return whether all rows are sequences of one length, whose ends may be padding.

    Nothing is padded with a fraction. That rules out embeddings, whose texts often are padded.
    """
    if isinstance(result, list | tuple):
        if type(result[0]) is dict:  # such as ``{"input_ids": [...]}``
            records = [record for record in result if type(record) is dict]
            columns = ([record.get(name) for record in records] for name in result[0])
            return any(_are_padded_sequences(column) for column in columns)
        return _are_padded_sequences(result)

    if (
        item_results.library_of(result) not in ("numpy", "torch")
        or result.ndim < 2
        or 0 in result.shape
    ):
        return False
    return result.ndim > 2 or not _are_fractions(result[:, 0].tolist() + result[:, -1].tolist())


def _are_padded_sequences(values: Sequence[Any]) -> bool:
    """Return `_looks_padded` for separate rows, which may be lists, arrays or tensors."""
    lengths = set[int]()
    for value in values:
        is_array = (
            item_results.library_of(value) in ("numpy", "torch") and getattr(value, "ndim", 0) > 0
        )
        if not (type(value) is list or is_array):
            return False
        lengths.add(len(value))
    if len(lengths) > 1 or 0 in lengths:
        return False

    ends = [end for value in values for end in (value[0], value[-1])]
    return not _are_fractions([end.item() if getattr(end, "ndim", 1) == 0 else end for end in ends])


def _are_fractions(values: Sequence[Any]) -> bool:
    return all(type(value) is float and 0 < value % 1 < 1 for value in values)


def _may_number_categories(names: set[str]) -> bool:
    """Return whether code with these names turns a batch's labels into codes or columns."""
    takes_codes = "codes" in names and not names.isdisjoint(("cat", "Categorical"))
    return takes_codes or not names.isdisjoint(_NUMBERING_NAMES)


def _may_pad(names: set[str]) -> bool:
    """Return whether code with these names asks for padding, or for the longest of some items."""
    if {"max", "len"} <= names:
        return True
    likely_names = [name for name in names if "pad" in name or "longest" in name]  # for speed
    return any(map(_PADDING_WORD().fullmatch, likely_names))
