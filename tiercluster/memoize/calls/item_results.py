"""Splits the result of a batched function into item results, and joins those again.

An item result is a pair: the name of the result's type, and the item's part of the result. For a
small numeric array, such as an embedding, it is instead *packed*: the bytes of a .npy file.

The type's name is needed because a call whose items all hit must return the type that the function
would. The part of an array or a table keeps its first axis, with a length of one. Packed item
results are split, stored and joined without an array for each item.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from importlib import import_module
from itertools import repeat
from types import ModuleType
from typing import Any, Final, NamedTuple

from tiercluster.values.classes import package_of

Pair = list[Any]  # [type name, part]; it is a plain list because it is stored like this
ItemResult = Pair | bytes

_SEQUENCE_TYPES: Final = frozenset(("builtins.list", "builtins.tuple"))
_ARRAY: Final = "numpy.ndarray"
_ITEM_RESULTS_PER_COPY: Final = 64  # so that a join needs little memory besides its result
_WITH_LABELS = " with labels"  # ends the type name of a pandas result whose index names its items
# The dtypes that pandas gives to a column of Python's values, depending on which are among them.
_INFERRED_DTYPES = frozenset(("bool", "int64", "float64", "str", "object"))
_DIFFERENT_DTYPES = "returns different dtypes for different batches"


class Unsplittable(Exception):
    """The call cannot be cached item by item: its result has no rows, or they depend on the batch.

    The message is worded to follow the function's name.

    Attributes:
        result: The result of the batch, if a single batch has shown the problem.
        item_count: The number of items in that batch, or else None.
    """

    result: Any = None
    item_count: int | None = None

    def note_batch(self, result: Any, item_count: int) -> None:
        self.result = result
        self.item_count = item_count


class _ResultType(NamedTuple):
    """How to take one item's part out of a type of result, and how to join such parts.

    A part is a copy, because the function may fill the same array again for the next batch.
    """

    take_part: Callable[[Any, int], Any]
    join_parts: Callable[[list[Any]], Any]


def library_of(value: Any) -> str:
    return package_of(type(value))


def is_table(value: Any) -> bool:
    """Return whether a value is a table with named columns, such as a DataFrame."""
    return hasattr(type(value), "columns")


def is_pandas(value: Any) -> bool:
    """Return whether a value is indexed like a DataFrame or a Series of pandas."""
    return hasattr(type(value), "iloc")


# --- splitting ------------------------------------------------------------------------------------


def split(
    result: Any, items: Sequence[Any], split_arguments: Sequence[Any], function_name: str
) -> list[ItemResult]:
    """Split the result of a batch into its item results.

    Args:
        result: What the function has returned.
        items: The items of the batch.
        split_arguments: The other arguments that have one element for each item.
        function_name: The function's name, for messages.

    Raises:
        ValueError: The numbers of rows and items differ.
        Unsplittable: The result has no rows, or it is unclear which row belongs to which item.
    """
    library = library_of(result)
    type_name = f"{library}.{type(result).__name__}"
    item_count = len(items)

    if type_name not in _RESULT_TYPES or not _has_rows(result):
        raise Unsplittable(f"returns a {type(result).__name__} that cannot be split into rows")
    if _may_be_tuple_of_columns(result, item_count):
        raise Unsplittable("returns a tuple that may hold columns instead of rows")

    row_count = count_rows(result)
    if item_count == 1 and row_count > 1:
        # A function that calls `squeeze` drops the axis of the items if a batch has only one. It
        # may still be right for the caller's whole list, so this is not a ValueError.
        raise Unsplittable("returns several rows for a single item")
    if row_count != item_count:
        raise ValueError(f"{function_name} returned {row_count} results for {item_count} items")

    if library == "pandas" and _index_identifies_items(result, items, split_arguments):
        type_name += _WITH_LABELS  # so that `join` keeps the index instead of renumbering the rows
    if library == "scipy":
        result = result.tocsr()  # not all sparse formats can be sliced

    # Small rows of a numeric array are packed, which is quicker.
    if type_name == _ARRAY:
        packed_item_results = _pack_item_results(result)
        if packed_item_results is not None:
            return packed_item_results

    take_part = _RESULT_TYPES[type_name].take_part
    return [[type_name, take_part(result, index)] for index in range(item_count)]


def _pack_item_results(array: Any) -> list[ItemResult] | None:
    """Return the packed item results of an array; None unless they are small arrays of numbers."""
    first_part = array[:1]
    first_item_result = _numpy_formats().pack_small_array(first_part)
    if first_item_result is None:
        return None

    part_bytes = first_part.nbytes
    header = first_item_result[:-part_bytes]
    numbers = memoryview(array.tobytes())
    starts = range(0, len(numbers), part_bytes)
    return [header + numbers[start : start + part_bytes] for start in starts]


def count_rows(result: Any) -> int:
    """Return the number of rows in a result, even in a sparse matrix, which has no `len`."""
    return len(result) if isinstance(result, list | tuple) else int(result.shape[0])


def _has_rows(result: Any) -> bool:
    """Return whether a result of a supported type can be sliced along its first axis."""
    match library_of(result):
        case "numpy":
            return bool(result.ndim > 0)
        case "torch":
            is_dense = str(result.layout) == "torch.strided" and not result.is_nested
            return is_dense and result.ndim > 0
        case "scipy":
            return bool(result.ndim == 2)
        case _:
            return True


def _may_be_tuple_of_columns(result: Any, item_count: int) -> bool:
    """Return whether each member of a tuple has a row for each item, like ``(labels, scores)``."""
    if type(result) is not tuple or len(result) < 2:
        return False
    return all(_has_length(member, item_count) for member in result)


def _has_length(value: Any, length: int) -> bool:
    """Return whether a value is a list or an array with this many rows."""
    if type(value) is list:
        return len(value) == length
    shape = getattr(value, "shape", ())
    return tuple(shape[:1]) == (length,)


def is_default_index(index: Any) -> bool:
    """Return whether this index of pandas only numbers the rows."""
    is_unnamed_range = type(index).__name__ == "RangeIndex" and index.name is None
    return is_unnamed_range and index.start == 0 and index.stop == len(index)


def _index_identifies_items(
    result: Any, items: Sequence[Any], split_arguments: Sequence[Any]
) -> bool:
    """Return True if a pandas result's index identifies the items; False if it only numbers rows.

    Raises:
        Unsplittable: The rows are in the wrong order, or the index could be either kind.
    """
    if is_default_index(result.index):
        return False

    # The labels may be the items themselves, or the index of an argument.
    labels = result.index.tolist()
    for input_labels in _labels_of_inputs(items, split_arguments):
        if labels == input_labels:
            return True
        is_reordered = len(labels) == len(input_labels) and set(labels) == set(input_labels)
        if is_reordered:
            raise Unsplittable("returns its rows in a different order than its items")

    holds_integers = result.index.dtype.kind in "iu"  # signed or unsigned
    if not holds_integers:
        return True  # Only integers can be mistaken for row numbers.

    is_named = result.index.name is not None
    counts_from_zero = result.index.tolist() == list(range(len(items)))
    if counts_from_zero and not is_named:
        return False
    # A named index may count from zero by coincidence, if the items' own ids do so too.
    if is_named and (not counts_from_zero or _are_numbered(items)):
        return True

    # An unnamed ``[3, 7]`` or a named ``[0, 1]`` could hold either ids or row numbers.
    raise Unsplittable("returns a pandas index of numbers that may depend on the batch")


def _labels_of_inputs(items: Sequence[Any], split_arguments: Sequence[Any]) -> Iterator[list[Any]]:
    """Yield what a result's index may come from: the items, and each argument's index."""
    yield [item for item in items if type(item) in (str, int)]
    for argument in split_arguments:
        if is_pandas(argument) and not is_default_index(argument.index):
            yield argument.index.tolist()


def contain_batch_positions(item_results: Sequence[ItemResult], items: Sequence[Any]) -> bool:
    """Return whether a field of the results seems to be each item's position in the batch.

    Such a field counts up from 0 or 1. The answer is False if the items themselves do so too.
    """
    return _has_counting_field(
        [element_of(item_result) for item_result in item_results]
    ) and not _are_numbered(items)


def _are_numbered(items: Sequence[Any]) -> bool:
    """Return whether the items, or a field of them, count up from 0 or 1."""
    return _has_counting_field([[item] for item in items])


def _has_counting_field(records: Sequence[Any]) -> bool:
    """Return whether some field numbers the records consecutively, from 0 or 1."""
    from_zero = tuple(range(len(records)))
    from_one = tuple(range(1, len(records) + 1))

    fields_by_record = [list(_fields_of(record)) for record in records]
    values_by_field = zip(*fields_by_record, strict=False)
    for values in values_by_field:
        are_integers = all(type(value) is int for value in values)
        if are_integers and values in (from_zero, from_one):
            return True
    return False


def _fields_of(record: Any, depth: int = 0) -> Iterator[Any]:
    """Yield the values in a dict, list, tuple or one-row DataFrame, flattening two levels."""
    if type(record).__name__ == "DataFrame":
        for name in record.columns:
            yield record[name].to_numpy().tolist()[0]
    elif isinstance(record, dict | list | tuple) and depth < 2:
        members = record.values() if isinstance(record, dict) else record
        for member in members:
            yield from _fields_of(member, depth + 1)
    elif depth > 0:  # a record that is a single value has no fields
        yield record


# --- single item results -------------------------------------------------------------------------


def select_item_results[K](values: Mapping[K, Any]) -> dict[K, ItemResult]:
    """Keep the valid item results. With ``key=``, a key may hold something else.

    An item result is either a ``[type name, data]`` pair, or a small array that is "packed" as .npy
    bytes.
    """
    item_results = {}

    # Parsing each packed item result would be slow. So remember the header and size of the last
    # valid one, and accept an item result without parsing if it has the same.
    valid_header = b""
    valid_size = None
    for key, value in values.items():
        if type(value) is not bytes:
            if _is_pair(value):
                item_results[key] = value
        elif len(value) == valid_size and value.startswith(valid_header):
            item_results[key] = value
        elif _is_packed_item_result(value):
            item_results[key] = value
            valid_header = _header_of(value)
            valid_size = len(value)
    return item_results


def _is_packed_item_result(data: bytes) -> bool:
    try:
        _numpy_formats().unpack_small_array(data)
    except Exception:  # noqa: BLE001 - these are another writer's bytes, or numpy is not installed
        return False
    return True


def _header_of(packed_item_result: bytes) -> bytes:
    part = _numpy_formats().unpack_small_array(packed_item_result)
    return packed_item_result[: -part.nbytes]


def as_pair(item_result: ItemResult) -> Pair:
    """Return the type's name and the data of an item result, unpacking it if necessary."""
    if isinstance(item_result, bytes):
        return [_ARRAY, _numpy_formats().unpack_small_array(item_result).copy()]
    return item_result


@cache
def _numpy_formats() -> ModuleType:
    return import_module("tiercluster.values.arrays.of_numpy")  # this imports numpy


def _is_pair(value: Any) -> bool:
    if type(value) is not list or len(value) != 2:
        return False
    type_name = value[0]
    return type(type_name) is str and type_name in _RESULT_TYPES


def is_from_sequence(item_result: ItemResult) -> bool:
    """Return whether an item result was taken from a list or a tuple."""
    return not isinstance(item_result, bytes) and item_result[0] in _SEQUENCE_TYPES


def part_of(item_result: ItemResult) -> Any:
    """Return the data of an item result, without the name of its type."""
    return as_pair(item_result)[1]


def element_of(item_result: ItemResult) -> Any:
    """Return an item result as ``result[i]``. Tables and sparse matrices keep both axes."""
    type_name, part = as_pair(item_result)
    if type_name in _SEQUENCE_TYPES or type_name.startswith("scipy.") or is_table(part):
        return part
    return part.iloc[0] if type_name.startswith("pandas.") else part[0]


# --- joining --------------------------------------------------------------------------------------


def join(item_results: Sequence[ItemResult]) -> Any:
    """Join item results, which may come from different batches, into one result.

    Raises:
        Unsplittable: The item results differ in type, shape, columns or dtypes.
    """
    array = _join_packed(item_results)  # a shortcut for the item results of a numeric array
    if array is not None:
        return array

    # Each item result has the name of the result's type, and one item's part of that result.
    pairs = [as_pair(item_result) for item_result in item_results]
    type_names = {type_name for type_name, _ in pairs}
    if len(type_names) > 1:
        raise Unsplittable("returns different types for different batches")
    type_name = type_names.pop()

    parts = [part for _, part in pairs]
    if type_name not in _SEQUENCE_TYPES:
        distinct_shapes = {part.shape for part in parts}
        if len(distinct_shapes) > 1:
            raise Unsplittable("returns rows of different shapes for different batches")

    if is_table(parts[0]):
        distinct_columns = {_column_names(part) for part in parts}
        if len(distinct_columns) > 1:
            raise Unsplittable("returns different columns for different batches")

    return _RESULT_TYPES[type_name].join_parts(parts)


def _join_packed(item_results: Sequence[ItemResult]) -> Any:
    """Join packed item results into one array, without parsing each of them.

    Return None unless all item results are packed, and have the same dtype and shape.
    """
    packed_item_results = [
        item_result for item_result in item_results if isinstance(item_result, bytes)
    ]
    if len(packed_item_results) < len(item_results):
        return None

    header = _header_of(packed_item_results[0])
    first_array = _numpy_formats().unpack_small_array(packed_item_results[0])
    have_same_header = all(map(bytes.startswith, packed_item_results, repeat(header)))
    if len(first_array) != 1 or not have_same_header:
        return None

    numpy = import_module("numpy")
    row_shape = first_array.shape[1:]
    joined = numpy.empty((len(packed_item_results), *row_shape), first_array.dtype)

    # Concatenated, the packed item results look like this:
    #
    #     | header | numbers of item 0 | header | numbers of item 1 | ...
    #              ^ offset
    #              |<--------- stride --------->|
    #
    # An array with that offset and stride sees only the numbers, which can then be copied at once.
    stride = len(packed_item_results[0])
    strides_within_row = first_array.strides[1:]
    for start in range(0, len(packed_item_results), _ITEM_RESULTS_PER_COPY):
        block = packed_item_results[start : start + _ITEM_RESULTS_PER_COPY]
        joined[start : start + len(block)] = numpy.ndarray(
            shape=(len(block), *row_shape),
            dtype=first_array.dtype,
            buffer=b"".join(block),
            offset=len(header),
            strides=(stride, *strides_within_row),
        )
    return joined


def _column_names(table: Any) -> tuple[Any, ...]:
    return tuple(table.column_names if library_of(table) == "pyarrow" else table.columns)


def _join_arrays(parts: list[Any]) -> Any:
    library_name = library_of(parts[0])
    concatenate = import_module(library_name).concatenate

    dtype = parts[0].dtype
    if library_name == "numpy" and all(part.dtype == dtype for part in parts):
        return concatenate(parts, dtype=dtype)  # NumPy would choose the machine's byte order.
    try:
        return concatenate(parts)
    except TypeError as error:  # The dtypes have no common type, like dates and floats.
        raise Unsplittable(_DIFFERENT_DTYPES) from error


def _join_masked_arrays(parts: list[Any]) -> Any:
    """Join masked arrays. NumPy's own function would reset the fill value and soften the mask."""
    ma = import_module("numpy.ma")
    if all(part.mask is ma.nomask for part in parts):
        mask = ma.nomask  # NumPy's shorthand for "no element is masked"
    else:
        mask = _join_arrays([ma.getmaskarray(part) for part in parts])

    first = parts[0]
    return ma.MaskedArray(
        _join_arrays([part.data for part in parts]),
        mask,
        fill_value=first._fill_value,  # The public default may not fit the dtype.
        hard_mask=first.hardmask,
    )


def _join_and_renumber_pandas(parts: list[Any]) -> Any:
    return _join_pandas(parts).reset_index(drop=True)


def _join_pandas(parts: list[Any]) -> Any:
    return _join_data_frames(parts) if parts[0].ndim == 2 else _join_series(parts)


def _join_data_frames(frames: list[Any]) -> Any:
    """Concatenate one-row DataFrames, with the dtypes that a single batch would have had."""
    pandas = import_module("pandas")
    distinct_dtypes = {tuple(frame.dtypes) for frame in frames}
    if len(distinct_dtypes) == 1:
        return pandas.concat(frames)

    # Join column by column, so that the dtype of each is inferred separately.
    column_names = frames[0].columns
    frames_without_columns = [frame.iloc[:, :0] for frame in frames]
    joined = pandas.concat(frames_without_columns)
    for position, name in enumerate(column_names):
        column = _join_series([frame.iloc[:, position] for frame in frames])
        joined.insert(position, name, column.array, allow_duplicates=True)
    return joined.set_axis(column_names, axis="columns")


def _join_series(parts: list[Any]) -> Any:
    """Concatenate one-row Series, and infer the dtype again if their dtypes differ.

    The same function can give each batch another dtype: ``[1, 2]`` is int64, ``[1, None]`` is
    float64, and ``[None, None]`` is object.
    """
    pandas = import_module("pandas")
    dtypes = {part.dtype for part in parts}
    if len(dtypes) == 1:
        return pandas.concat(parts)
    if any(str(dtype) not in _INFERRED_DTYPES for dtype in dtypes):
        raise Unsplittable(_DIFFERENT_DTYPES)

    first, *others = parts
    index = first.index.append([part.index for part in others])
    python_values = [part.tolist()[0] for part in parts]
    return pandas.Series(python_values, index=index, name=first.name)


def _join_polars(parts: list[Any]) -> Any:
    polars = import_module("polars")
    are_frames = is_table(parts[0])
    frames = parts if are_frames else [series.to_frame() for series in parts]
    try:
        joined = polars.concat(frames, how="vertical_relaxed", rechunk=True)
    except polars.exceptions.PolarsError as error:
        raise Unsplittable(_DIFFERENT_DTYPES) from error
    return joined if are_frames else joined.to_series()


def _join_arrow_tables(parts: list[Any]) -> Any:
    pyarrow = import_module("pyarrow")
    try:
        return pyarrow.concat_tables(parts, promote_options="permissive").combine_chunks()
    except pyarrow.ArrowException as error:
        raise Unsplittable(_DIFFERENT_DTYPES) from error


# --- the supported types --------------------------------------------------------------------------


def _take_array_row(result: Any, index: int) -> Any:
    return result[index : index + 1].copy()


def _take_pandas_row(result: Any, index: int) -> Any:
    return result.iloc[[index]]


def _take_row(result: Any, index: int) -> Any:
    return result[[index]]


def _sparse_result_type(class_name: str) -> _ResultType:
    def join_parts(parts: list[Any]) -> Any:
        sparse = import_module("scipy.sparse")
        stacked = sparse.vstack(parts, format="csr")
        return getattr(sparse, class_name)(stacked)

    return _ResultType(_take_row, join_parts)


_SPARSE_CLASS_NAMES = [
    f"{layout}_{interface}"
    for layout in ("csr", "csc", "coo", "bsr", "dia", "dok", "lil")
    for interface in ("array", "matrix")
]
_RESULT_TYPES: Final = {
    "builtins.list": _ResultType(list.__getitem__, list),
    "builtins.tuple": _ResultType(tuple.__getitem__, tuple),
    _ARRAY: _ResultType(_take_array_row, _join_arrays),
    "numpy.MaskedArray": _ResultType(_take_array_row, _join_masked_arrays),
    "torch.Tensor": _ResultType(lambda tensor, i: tensor[i : i + 1].clone(), _join_arrays),
    "pandas.DataFrame": _ResultType(_take_pandas_row, _join_and_renumber_pandas),
    "pandas.Series": _ResultType(_take_pandas_row, _join_and_renumber_pandas),
    f"pandas.DataFrame{_WITH_LABELS}": _ResultType(_take_pandas_row, _join_pandas),
    f"pandas.Series{_WITH_LABELS}": _ResultType(_take_pandas_row, _join_pandas),
    "polars.DataFrame": _ResultType(_take_row, _join_polars),
    "polars.Series": _ResultType(_take_row, _join_polars),
    "pyarrow.Table": _ResultType(lambda table, i: table.take([i]), _join_arrow_tables),
    **{f"scipy.{name}": _sparse_result_type(name) for name in _SPARSE_CLASS_NAMES},
}
