"""Keeps a row that the other items of its batch may have shaped from being used without them.

A library gives all rows of a result one dtype and one length. So an item's *neighbours*, the other
items in its batch, can change its row although the function treats each item by itself:

    a missing value    turns integers into floats, which rounds a large ID; so does a fraction
    other labels       become categories of the column, and shift its codes, or become columns
    a longer item      adds padding

Such a row is *dependent*. It is stored, but is a hit only in a call that has all items of its
batch. For that, every row of the batch is stored with a `_Membership`, after its type and its part.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from importlib import import_module
from typing import Any, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.digests import digest_of
from tiercluster.values.keys import Key

from . import rows
from .rows import Row

_MAX_EXACT_INTEGER = 2.0**53  # in a float
_MAX_INTEGER = 2.0**64  # in an array
_NUMBERING_NAMES = frozenset(("factorize", "get_dummies", "to_dummies"))
_PADDING_WORD = lazy_pattern(r"(\w*_)?(pad|padded|padding|longest)(_\w*)?")


class _Membership(NamedTuple):
    """The batch that a stored row is from, and how many of its rows a call needs for this one."""

    batch_id: bytes
    required_count: int


# --- storing and reading --------------------------------------------------------------------------


def with_memberships(
    batch_rows: Sequence[Row], keys: Collection[Key], dependent: Collection[int]
) -> list[Row]:
    """Return a batch's rows as they are stored, given the indexes of the ``dependent`` ones."""
    distinct_keys = sorted(set(map(repr, keys)))
    batch_id = digest_of(distinct_keys)

    stored_rows: list[Row] = []
    for index, row in enumerate(batch_rows):
        required_count = len(distinct_keys) if index in dependent else 1
        stored_rows.append([*rows.as_pair(row), *_Membership(batch_id, required_count)])
    return stored_rows


def select_usable(values: Mapping[Key, Any]) -> dict[Key, Any]:
    """Drop the dependent rows whose neighbours are not among a call's cached values.

    The other rows are returned without their memberships.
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
        result: What the function has returned for a batch, which `rows.split` has accepted.
        names: The names and strings in the function's code.
    """
    row_count = rows.count_rows(result)
    if row_count == 1:
        return set()

    is_padded = _may_pad(names) and _looks_padded(result)
    if is_padded or _may_number_categories(names) or _has_inferred_categories(result):
        return set(range(row_count))

    dependent = set[int]()
    for column in _suspect_columns(result):
        dependent |= {index for index, cell in enumerate(column) if _may_be_rounded(cell)}
        missing = {index for index, cell in enumerate(column) if _is_nan(cell)}
        if not 0 < len(missing) < row_count:
            continue

        present = (cell for index, cell in enumerate(column) if index not in missing)
        if all(type(cell) is float and cell.is_integer() for cell in present):
            return set(range(row_count))  # These may have been integers.
        if rows.is_pandas(result):
            dependent |= missing  # By itself, such a cell may have remained None.
    return dependent


def _is_nan(cell: Any) -> bool:
    return type(cell) is float and cell != cell


def _may_be_rounded(cell: Any) -> bool:
    """Return whether a cell may be an integer that has lost digits by becoming a float."""
    return type(cell) is float and _MAX_EXACT_INTEGER <= abs(cell) <= _MAX_INTEGER


def _find_suspects(table: Any) -> Any:
    """Return for each column of a float array whether it has a NaN or a huge number."""
    return ~(abs(table) < _MAX_EXACT_INTEGER).all(axis=0)


def _suspect_columns(result: Any) -> Iterator[list[Any]]:
    """Yield the columns that may have a NaN or a rounded integer, as lists of Python's values."""
    if rows.is_pandas(result):
        frame = result if result.ndim == 2 else result.to_frame()
        is_suspect = frame.isna().any().to_numpy(copy=True)
        is_float = [dtype == "float64" for dtype in frame.dtypes]
        is_suspect[is_float] |= _find_suspects(frame.loc[:, is_float].to_numpy("float64"))
        yield from (column.tolist() for _name, column in frame.loc[:, is_suspect].items())
    elif rows.library_of(result) == "numpy" and result.dtype == "float64":
        table = result.reshape(len(result), result[0].size)
        yield from table[:, _find_suspects(table.__array__())].T.tolist()
    elif isinstance(result, list | tuple):  # such as ``frame.to_dict("records")``
        if all(type(record) is dict for record in result):
            names = {
                name
                for record in result
                for name, cell in record.items()
                if _is_nan(cell) or _may_be_rounded(cell)
            }
            yield from ([record.get(name) for record in result] for name in names)
        else:
            yield list(result)


def _has_inferred_categories(result: Any) -> bool:
    """Return whether the categories of a column may be just the values that the batch has.

    They are not if one is unused, or if the function has put them into an order of its own.
    """
    if rows.is_pandas(result):
        frame = result if result.ndim == 2 else result.to_frame()
        for position, dtype in enumerate(frame.dtypes):
            if type(dtype).__name__ == "CategoricalDtype" and not dtype.ordered:
                used_codes = frame.iloc[:, position].dropna().cat.codes.unique().tolist()
                is_usual_order = dtype.categories.is_monotonic_increasing or used_codes == sorted(
                    used_codes
                )
                if is_usual_order and len(used_codes) == len(dtype.categories):
                    return True

    if rows.library_of(result) == "pyarrow":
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

    if rows.library_of(result) not in ("numpy", "torch") or result.ndim < 2 or 0 in result.shape:
        return False
    return result.ndim > 2 or not _are_fractions(result[:, 0].tolist() + result[:, -1].tolist())


def _are_padded_sequences(values: Sequence[Any]) -> bool:
    """Return `_looks_padded` for separate rows, which may be lists, arrays or tensors."""
    lengths = set[int]()
    for value in values:
        is_array = rows.library_of(value) in ("numpy", "torch") and getattr(value, "ndim", 0) > 0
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
