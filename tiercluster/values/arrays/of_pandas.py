"""Serialization and hashing of pandas's frames, series, indexes, arrays and scalars.

Each object is taken apart into the arrays that it is made of. We avoid `pyarrow.Table.from_pandas`:
it changes objects, labels and frequencies, and the conversion back follows instructions in the
table's untrusted metadata. See docs/design/values.md#arrays-and-tables.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import MAXYEAR, MINYEAR, timedelta, timezone, tzinfo
from functools import cache, lru_cache, partial
from importlib import import_module
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple

import numpy
import pandas
from blake3 import blake3
from pandas import arrays
from pandas._libs.lib import is_string_array
from pandas.api.extensions import ExtensionArray
from pandas.tseries.frequencies import to_offset

from tiercluster.common.patterns import lazy_pattern
from tiercluster.values.allowed import checked_keys, checked_text, code_objects_of, require_type
from tiercluster.values.classes import (
    MAX_CLASSES,
    WouldBeLost,
    calendar_of,
    check_no_added_attributes,
    class_named,
    derives_from,
)
from tiercluster.values.columns import Columns
from tiercluster.values.digests import digest, remembered
from tiercluster.values.headroom import require_memory
from tiercluster.values.pieces import Piece
from tiercluster.values.sections import Buffer, Section
from tiercluster.values.shapes import Shape

from .of_numpy import build_npy_header, element_pieces, raw_array_bytes, read_npy

try:
    from pandas.api.internals import create_dataframe_from_blocks
except ImportError:  # pandas 2, whose constructors would take ten times as long
    from pandas.core.internals import BlockManager
    from pandas.core.internals.api import make_block

    def create_dataframe_from_blocks(
        blocks: list[tuple[Any, Any]], index: Any, columns: Any
    ) -> Any:
        placed_blocks = [make_block(values, positions, ndim=2) for values, positions in blocks]
        manager = BlockManager(placed_blocks, [columns, index])
        frame = pandas.DataFrame._from_mgr(manager, manager.axes)
        return frame.copy() if len(blocks) > MAX_BLOCKS else frame  # Copying merges the blocks.


MAX_LEVELS: Final = 64  # of a MultiIndex, whose lookup table grows with their square
MAX_FREQ_CHARS: Final = 100  # pandas takes seconds to parse a long frequency
MAX_PERIOD_DTYPES: Final = 1024  # the limit that we put on pandas's unbounded cache
MIN_ROWS_TO_AVOID_COPY: Final = 1024  # shorter columns are quicker to copy than to take one by one
MAX_COLUMNS_ONE_BY_ONE: Final = 16  # unless there are only so many
MAX_BLOCKS: Final = 100  # pandas warns that a frame with more is fragmented
# A block whose columns are not contiguous is copied for hashing in tiles of this size.
TILE_COLUMNS: Final = 32
TILE_ROWS: Final = 8192

# In this module, "primitive" means one of numpy's dtypes for booleans, numbers and times.
_PRIMITIVE_KINDS = "biufcmM"
_PYTZ_CLASSES = ("pytz.tzinfo:BaseTzInfo", "pytz:_FixedOffset")
_FIXED_LENGTH_OFFSETS = (pandas.offsets.Tick, pandas.offsets.Day)
_LONG_FREQ_SUFFIX = lazy_pattern(r"[A-Za-z]-\d{3}")
_LOCAL_TIME = attrgetter("day", "hour", "minute", "second", "fold")

# The attributes that pandas itself sets on its objects.
_FRAME_AND_SERIES_ATTRIBUTES = frozenset(
    (*vars(pandas.Series()), *pandas.DataFrame._internal_names_set)
)
_SAMPLE_INDEXES = (
    pandas.Index([0]),
    pandas.RangeIndex(0),
    pandas.DatetimeIndex([]),
    pandas.MultiIndex.from_arrays([[0]]),
)
_INDEX_ATTRIBUTES = frozenset(name for index in _SAMPLE_INDEXES for name in vars(index))


# --- Columns --------------------------------------------------------------------------------------


def _is_primitive_dtype(dtype: Any) -> bool:
    """Return whether this is a numpy dtype for booleans, numbers or times, without metadata."""
    return isinstance(dtype, numpy.dtype) and dtype.kind in _PRIMITIVE_KINDS and not dtype.metadata


def _require_1d_array(values: Any, *, kinds: str) -> Any:
    """Return ``values`` if it is a 1-D numpy array whose ``dtype.kind`` is one of ``kinds``."""
    require_type(numpy.ndarray, values)
    if values.ndim != 1 or values.dtype.kind not in kinds:
        raise ValueError(
            f"a column has the dtype {values.dtype!s:.100}, which is not supported; convert it "
            "with astype()"
        )
    return values


def _require_column(values: Any) -> Any:
    """Return ``values`` if it is an array that can serve as a column; else raise ValueError."""
    if isinstance(values, ExtensionArray):
        return values
    return _require_1d_array(values, kinds=_PRIMITIVE_KINDS + "O")


def _get_column_array(frame: Any, position: int) -> Any:
    """Return a column's underlying array without making a Series, which is ten times slower."""
    array = frame._get_column_array(position)
    if isinstance(array.dtype, numpy.dtype):
        # pandas wraps arrays of times in classes of its own, even if their dtype is from numpy.
        array = numpy.asarray(array).view()
    return _require_column(array)


def _get_values_array(series_or_index: Any) -> Any:
    """Return the numpy array or the extension array that holds the values of a series or index."""
    if isinstance(series_or_index.dtype, numpy.dtype):
        return _require_column(series_or_index.to_numpy())
    return _require_column(series_or_index.array)


# --- Writing frames -------------------------------------------------------------------------------


def _encode_frame(frame: Any) -> list[Any]:
    return [
        _encode_metadata(frame),
        _encode_axis(frame.index),
        _encode_axis(frame.columns),
        *_encode_columns(frame),
    ]


def _encode_columns(frame: Any) -> Iterator[Any]:
    """Yield the frame's columns for storing, in order.

    Adjacent columns of the same primitive dtype are stored together, as one 2-D array. Any other
    column is yielded as its own array.
    """
    start = 0
    for dtype_name, run in groupby(_mergeable_dtype_names(frame)):
        stop = start + len(list(run))
        if dtype_name is not None and stop - start > 1:
            yield _AdjacentColumnsSection(frame, start, stop)
        else:
            for position in range(start, stop):
                yield _get_column_array(frame, position)
        start = stop


def _mergeable_dtype_names(frame: Any) -> list[str | None]:
    """Return the name of each column's dtype, or None if the column must be stored on its own."""
    dtypes = frame._mgr.get_dtypes().tolist()  # ``frame.dtypes`` would build a Series.
    if len(frame) == 0:  # Readers refuse an empty 2-D array, which could claim any width.
        return [None] * len(dtypes)

    # `dtype.str` is slow, so compute it once for each distinct dtype.
    distinct_dtypes = {id(dtype): dtype for dtype in dtypes}.values()
    names_by_id = {id(dtype): dtype.str for dtype in distinct_dtypes if _is_primitive_dtype(dtype)}
    return [names_by_id.get(id(dtype)) for dtype in dtypes]


class _AdjacentColumnsSection(Section):
    """Stores a frame's columns from ``start`` up to ``stop``, which have the same numpy dtype."""

    def __init__(self, frame: Any, start: int, stop: int) -> None:
        self._frame = frame
        self._start = start
        self._stop = stop

    def buffers(self) -> Sequence[Piece]:
        """Return the columns as one .npy array in Fortran order, that is, column after column."""
        frame = self._frame
        row_count = len(frame)
        column_count = self._stop - self._start

        if row_count < MIN_ROWS_TO_AVOID_COPY and column_count > MAX_COLUMNS_ONE_BY_ONE:
            # Many short columns are quickest to copy all at once.
            item_bytes = _get_column_array(frame, self._start).itemsize
            require_memory(row_count * column_count * item_bytes)
            columns = frame.iloc[:, self._start : self._stop]
            sources = [numpy.asfortranarray(columns.to_numpy())]
        else:
            # Take the columns one by one, because pandas 2 may copy a slice of columns.
            positions = range(self._start, self._stop)
            sources = [_get_column_array(frame, position) for position in positions]

        shape = (row_count, column_count)
        pieces: list[Piece] = [build_npy_header(sources[0].dtype, shape, is_fortran=True)]
        for array in sources:
            pieces.extend(element_pieces(array))
        return pieces


# --- Reading frames -------------------------------------------------------------------------------


def _decode_frame(
    cls: Any, metadata: Any, stored_index: Any, stored_columns: Any, *stored_blocks: Any
) -> Any:
    """Rebuild a frame from its untrusted metadata, row labels, column labels and data.

    Each block of data is a single column, or a 2-D array of adjacent columns.
    """
    index = _decode_axis(stored_index)
    columns = _decode_axis(stored_columns)
    blocks = [_decode_block(stored_block) for stored_block in stored_blocks]

    column_count = sum(_count_columns(block) for block in blocks)
    if column_count != len(columns) or any(len(block) != len(index) for block in blocks):
        raise ValueError("the shape of a DataFrame's data does not match its index and columns")

    # Give each block its positions among the columns, and build the frame without copying them.
    placed_blocks = []
    start = 0
    for block in blocks:
        stop = start + _count_columns(block)
        if type(block) is numpy.ndarray:
            # Internally, pandas keeps numpy data in 2-D arrays that have a row for each column.
            block = block.T if block.ndim == 2 else block[numpy.newaxis]
        placed_blocks.append((block, numpy.arange(start, stop)))
        start = stop

    frame = create_dataframe_from_blocks(placed_blocks, index, columns)
    _restore_metadata(frame, metadata)
    return frame


def _decode_block(stored_block: Any) -> Any:
    """Decode one stored piece of a frame: a single column, or a 2-D array of adjacent columns."""
    if type(stored_block) is not memoryview:  # A single column has been decoded already.
        return _require_column(stored_block)

    block = read_npy(stored_block)
    if block.ndim != 2 or block.size == 0 or not _is_primitive_dtype(block.dtype):
        raise ValueError("the stored columns of a DataFrame have an invalid format")
    return block


def _count_columns(block: Any) -> int:
    return int(math.prod(block.shape[1:]))  # 1 for a block of one dimension


# --- Hashing frames -------------------------------------------------------------------------------


class _PrimitiveBlock(NamedTuple):
    """Columns of one primitive dtype, which pandas keeps together in memory."""

    positions: Any  # an array of the columns' positions in their frame
    values: Any  # a 2-D array with a row for each column


def _frame_key(frame: Any) -> list[Any]:
    """Return the values that identify a frame in a cache key.

    Columns of numbers and times are reduced to one hash, and the other columns are listed. The
    result does not depend on how pandas has grouped the columns into blocks of memory.
    """
    primitive_blocks = []
    other_positions = []
    for block in frame._mgr.blocks:  # pandas's internal groups of columns with the same dtype
        positions = block.mgr_locs.as_array  # where the block's columns are in the frame
        if _is_primitive_dtype(block.dtype):
            primitive_blocks.append(_PrimitiveBlock(positions, numpy.asarray(block.values)))
        else:
            other_positions.extend(positions.tolist())
    other_positions.sort()

    primitive_hash = _hash_blocks_cached(primitive_blocks)
    return [
        _encode_metadata(frame),
        _encode_axis(frame.index),
        _encode_axis(frame.columns),
        primitive_hash,
        other_positions,
        *(_get_column_array(frame, position) for position in other_positions),
    ]


def _hash_blocks_cached(blocks: list[_PrimitiveBlock]) -> bytes:
    """Hash the columns in these blocks, reusing the result if the same bytes were hashed before."""

    def raw_bytes() -> Iterator[Buffer]:
        yield b"blocks"
        for block in blocks:
            yield from raw_array_bytes(block.positions)
            yield from raw_array_bytes(block.values)

    size_bytes = sum(block.values.nbytes for block in blocks)
    return remembered(raw_bytes, partial(_hash_blocks, blocks), size_bytes)


def _hash_blocks(blocks: list[_PrimitiveBlock]) -> bytes:
    """Hash the columns in these blocks, in the order in which they appear in their frame."""
    hashes_by_position: dict[int, bytes] = {}
    for block in blocks:
        column_hashes = _hash_each_column(block.values)
        hashes_by_position.update(zip(block.positions.tolist(), column_hashes, strict=True))
    return digest(hashes_by_position[position] for position in sorted(hashes_by_position))


def _hash_each_column(values: Any) -> Iterator[bytes]:
    """Yield the dtype and hash of each column, given a 2-D array with a row for each column.

    The cells of a column may be scattered in memory, and must then be copied to be hashed. Working
    on one rectangular tile at a time keeps that copy small enough for the CPU's cache.
    """
    dtype_prefix = f"{values.dtype.str} ".encode()
    column_count, row_count = values.shape

    for first_column in range(0, column_count, TILE_COLUMNS):
        columns = values[first_column : first_column + TILE_COLUMNS]
        hashers = [blake3() for _ in range(len(columns))]

        for first_row in range(0, row_count, TILE_ROWS):
            tile = columns[:, first_row : first_row + TILE_ROWS]
            are_cells_adjacent = tile.strides[1] == tile.itemsize
            if not are_cells_adjacent:
                tile = tile.copy(order="C")
            for hasher, cells in zip(hashers, tile.view(numpy.uint8), strict=True):
                hasher.update(cells)

        for hasher in hashers:
            yield dtype_prefix + hasher.digest()


# --- Series, and the metadata of frames and series ------------------------------------------------


def _encode_series(series: Any) -> list[Any]:
    return [
        _encode_metadata(series),
        _encode_axis(series.index),
        _require_safe_name(series.name),
        _get_values_array(series),
    ]


def _decode_series(cls: Any, metadata: Any, stored_index: Any, name: Any, values: Any) -> Any:
    _require_column(values)
    series = cls(values, dtype=values.dtype, name=_require_safe_name(name), copy=False)
    series.index = _decode_axis(stored_index)
    _restore_metadata(series, metadata)
    return series


def _encode_metadata(frame_or_series: Any) -> tuple[Any, bool]:
    """Return the object's ``attrs``, and whether it allows duplicate labels.

    Raises:
        WouldBeLost: The application has set other attributes on the object.
    """
    is_set_by_pandas = partial(_is_pandas_attribute, frame_or_series)
    check_no_added_attributes(frame_or_series, is_set_by_pandas, "put it in .attrs")

    allows_duplicates = frame_or_series.flags.allows_duplicate_labels
    if not allows_duplicates:
        _check_labels_are_unique(frame_or_series.axes)  # Refuse now what a reader would refuse.
    return frame_or_series.attrs, allows_duplicates


def _restore_metadata(frame_or_series: Any, metadata: Any) -> None:
    """Set the object's ``attrs`` and its flag for duplicate labels from their stored form."""
    attrs, allows_duplicates = require_type(tuple, metadata)
    frame_or_series.attrs = require_type(dict, attrs)

    if not require_type(bool, allows_duplicates):
        # Setting the flag would otherwise run pandas's own check, which is unsafe.
        _check_labels_are_unique(frame_or_series.axes)
        frame_or_series.flags.allows_duplicate_labels = False


def _is_pandas_attribute(frame_or_series: Any, name: str) -> bool:
    """Return whether pandas itself, and not the application, has set this attribute.

    Applications also use some of the names that pandas reserves. For those, the attribute must hold
    a value that pandas could have put there.
    """
    cls = type(frame_or_series)
    value = vars(frame_or_series)[name]
    match name:
        case "_metadata":  # Unpickling copies it from the class.
            return _is_default_metadata_list(cls, value)
        case "_cache":  # pandas caches the values of properties there, by name.
            return type(value) is dict and all(hasattr(cls, str(key)) for key in value)
        case "_name":  # A frame has no name.
            return isinstance(frame_or_series, pandas.Series)
        case "_typ":  # Unpickling copies it from the class.
            return type(value) is str and value == cls._typ
    return name in _FRAME_AND_SERIES_ATTRIBUTES


def _is_default_metadata_list(cls: Any, value: Any) -> bool:
    """Return whether ``value`` is a list that names only what the class's ``_metadata`` names."""
    default_names = list(cls._metadata)
    if issubclass(cls, pandas.Series):
        default_names.append("name")  # A series that was pickled before pandas 2.1 has it.

    if type(value) is not list:
        return False
    return all(type(name) is str and name in default_names for name in value)


# --- Indexes --------------------------------------------------------------------------------------


def _require_index(value: Any) -> Any:
    if not isinstance(value, pandas.Index):
        raise ValueError(f"expected an index, found {type(value).__name__}")
    return value


def _require_flat_index(value: Any) -> Any:
    """Return ``value`` if it is an index other than a MultiIndex; else raise ValueError."""
    _require_index(value)
    if isinstance(value, pandas.MultiIndex):
        raise ValueError(
            "a MultiIndex is not supported as categories or as a level of another index; convert "
            "it with to_flat_index()"
        )
    return value


def _require_safe_name(name: Any) -> Any:
    """Return the name of an index or a series, after checking that pandas can safely hash it."""
    checked_keys([name])
    return name


def _encode_names(index: Any) -> list[Any]:
    """Return an index's names for storing, refusing an index with attributes that would be lost."""
    is_set_by_pandas = partial(_is_pandas_index_attribute, index)
    check_no_added_attributes(index, is_set_by_pandas, "store it separately")
    return [_require_safe_name(name) for name in index.names]


def _is_pandas_index_attribute(index: Any, name: str) -> bool:
    """Return whether pandas itself, and not the application, has set this attribute of an index.

    pandas either sets an attribute on each new index, or later overrides a default of the class.
    """
    if not name.startswith("_"):  # pandas sets only one public attribute.
        return name == "sortorder" and isinstance(index, pandas.MultiIndex)
    return name in _INDEX_ATTRIBUTES or hasattr(type(index), name)


def _encode_index(index: Any) -> list[Any]:
    labels = _get_values_array(index)
    _check_label_dtype(labels.dtype)  # Refuse now what a reader would refuse.
    return [labels, *_encode_names(index)]


def _decode_index(cls: type, labels: Any, name: Any) -> Any:
    """Rebuild a flat index of the class ``cls`` from an untrusted array of labels and a name."""
    _require_column(labels)
    _check_label_dtype(labels.dtype)

    # A label such as ``(1, nan)`` only matches a tuple that holds the very same NaN object.
    # Decoding has created new NaN objects, so replace them with the usual `numpy.nan`.
    has_tuple_labels = labels.dtype == object and tuple in set(map(type, labels))
    if has_tuple_labels:
        labels = numpy.fromiter(map(_unify_nans, labels), dtype=object, count=len(labels))

    index = pandas.Index(
        labels,
        dtype=labels.dtype,
        name=_require_safe_name(name),
        copy=False,
        tupleize_cols=False,  # Otherwise tuples would become a MultiIndex.
    )
    return require_type(cls, index)


def _check_label_dtype(dtype: Any) -> None:
    """Raise ValueError if an index would have a nested or dictionary-encoded Arrow type.

    pandas turns labels into objects to compare them, which can multiply the size of such data.
    """
    arrow_type = getattr(dtype, "pyarrow_dtype", None)
    if arrow_type is None:
        return

    is_nested = arrow_type.num_fields > 0
    is_dictionary = hasattr(arrow_type, "index_type")
    if is_nested or is_dictionary:
        raise ValueError(
            f"an index has the dtype {dtype!s:.100}, which is not supported; convert it with "
            "astype()"
        )


def _unify_nans(label: Any) -> Any:
    """Replace each NaN in a tuple by the object `numpy.nan`; return any other label as it is.

    Tuples are equal only if their NaNs are the same object, and pandas mostly uses numpy's.
    """
    if type(label) is not tuple:
        return label
    # This runs for each label of an index, so it tests for NaN without calling a function.
    return tuple([numpy.nan if type(item) is float and item != item else item for item in label])


# --- Range indexes --------------------------------------------------------------------------------


class _PaddingSection(Section):
    """Padding of one byte per label of a RangeIndex, which pandas may materialize on reading.

    The padding keeps the reader's memory use proportional to the stored size.
    """

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes

    def buffers(self) -> Sequence[Buffer]:
        return [bytes(self._size_bytes)]


def _encode_axis(index: Any) -> Any:
    """Return the stored form of an axis: a RangeIndex as (range, name), any other index as it is.

    Unlike a RangeIndex that is stored alone, the range needs no padding to limit a reader's memory
    use: the data that it labels bounds its length.
    """
    if type(index) is not pandas.RangeIndex:
        return index
    labels = range(index.start, index.stop, index.step)
    (name,) = _encode_names(index)
    return labels, name


def _decode_axis(stored_axis: Any) -> Any:
    if type(stored_axis) is not tuple:
        return _require_index(stored_axis)
    labels, name = stored_axis
    return pandas.RangeIndex(require_type(range, labels), name=_require_safe_name(name))


def _encode_range_index(index: Any) -> list[Any]:
    return [_encode_axis(index), _PaddingSection(size_bytes=len(index))]


def _decode_range_index(cls: type, stored_axis: Any, padding: Any) -> Any:
    index = _decode_axis(require_type(tuple, stored_axis))
    if len(index) != len(require_type(memoryview, padding)):
        raise ValueError("the length of a RangeIndex does not match the size of its stored data")
    return index


# --- Unique labels --------------------------------------------------------------------------------


def _check_labels_are_unique(indexes: Iterable[Any]) -> None:
    """Raise ValueError if an index has duplicate labels, and cache the result for pandas.

    pandas's own check is unsafe for untrusted labels. Its hash table compares any two labels, even
    if their hashes differ, and labels can be chosen to collide. Its error also lists every label.
    """
    for index in indexes:
        if not _has_unique_labels(index):
            raise ValueError("an index that must be unique has duplicate labels")
        index._cache["is_unique"] = True  # Now pandas will not run its own check.


def _has_unique_labels(index: Any) -> bool:
    """Return ``index.is_unique``, without putting untrusted labels into pandas's hash table."""
    if type(index) is pandas.RangeIndex:
        return True

    numeric_columns = _labels_as_numbers(index)
    if numeric_columns is None:
        return _are_objects_unique(index.tolist())

    # pandas treats all NaNs as the same label, although they compare as unequal.
    if index.dtype.kind == "f" and index.isna().sum() > 1:
        return False
    return not _has_duplicate_rows(numeric_columns)


def _labels_as_numbers(index: Any) -> list[Any] | None:
    """Return numeric arrays that identify the labels, one for each level; None if there are none.

    Two labels are equal if they have the same number in each of the arrays.
    """
    if isinstance(index, pandas.MultiIndex):
        return list(index.codes)
    if isinstance(index, pandas.CategoricalIndex):
        return [index.codes]
    if isinstance(index, pandas.DatetimeIndex | pandas.TimedeltaIndex | pandas.PeriodIndex):
        return [index.asi8]
    if _is_primitive_dtype(index.dtype):
        return [index.to_numpy()]
    return None


def _are_objects_unique(labels: list[Any]) -> bool:
    """Return whether untrusted labels all differ, treating all NaNs as equal, as pandas does."""
    # Unify the NaNs inside each label, and then the labels that are themselves NaN.
    unified_labels = _unify_nans(tuple(map(_unify_nans, labels)))
    distinct_labels = set(checked_keys(unified_labels))
    return len(distinct_labels) == len(labels)


def _has_duplicate_rows(columns: list[Any]) -> bool:
    """Return whether a table, given as numeric columns, has two equal rows."""
    order = numpy.lexsort(columns)  # Sorting makes equal rows adjacent.
    equals_previous = [column[order[1:]] == column[order[:-1]] for column in columns]
    is_row_repeated = numpy.logical_and.reduce(equals_previous)
    return bool(is_row_repeated.any())


# --- MultiIndex -----------------------------------------------------------------------------------


def _encode_multi_index(index: Any) -> list[Any]:
    levels = list(index.levels)
    codes = list(index.codes)
    # Refuse now what a reader would refuse.
    _check_levels(levels)
    _check_codes(codes, levels)
    return [levels, codes, _encode_names(index), index.sortorder]


def _multi_index_key(index: Any) -> list[Any]:
    return [list(index.levels), list(index.codes), _encode_names(index), index.sortorder]


def _decode_multi_index(cls: Any, levels: Any, codes: Any, names: Any, sortorder: Any) -> Any:
    """Rebuild a MultiIndex from untrusted components, with our checks in place of pandas's."""
    require_type(list, codes)
    require_type(list, levels)
    _check_levels(levels)
    _check_codes(codes, levels)

    # ``sortorder`` claims that the rows are sorted by that many levels, and lookups rely on it. We
    # drop a false claim instead of raising, because pandas's own ``sortlevel()`` can produce one.
    if sortorder is not None and not _are_rows_sorted(codes, depth=require_type(int, sortorder)):
        sortorder = None

    safe_names = [_require_safe_name(name) for name in require_type(list, names)]
    return cls(levels, codes, sortorder=sortorder, names=safe_names, verify_integrity=False)


def _check_levels(levels: list[Any]) -> None:
    """Raise ValueError unless the levels of a MultiIndex are a few flat indexes without repeats."""
    if len(levels) > MAX_LEVELS:
        raise ValueError(f"a MultiIndex has more than {MAX_LEVELS} levels")
    _check_labels_are_unique(_require_flat_index(level) for level in levels)


def _check_codes(codes: list[Any], levels: list[Any]) -> None:
    """Raise ValueError unless the codes of a MultiIndex are valid positions in its levels.

    We avoid pandas's own check, which would turn the codes of a level's NaN into -1. The missing
    group of ``groupby(dropna=False)`` has such codes, and would no longer align.
    """
    if len(codes) != len(levels):
        raise ValueError("the codes of a MultiIndex do not fit its levels")

    lengths = {len(_require_1d_array(level_codes, kinds="i")) for level_codes in codes}
    if len(lengths) != 1:
        raise ValueError("the codes of a MultiIndex do not fit its levels")

    for level_codes, level in zip(codes, levels, strict=True):
        if len(level_codes) == 0:
            continue
        # The code -1 stands for a missing label.
        if level_codes.min() < -1 or level_codes.max() >= len(level):
            raise ValueError("a code of a MultiIndex has no label")


def _are_rows_sorted(codes: list[Any], depth: int) -> bool:
    """Return whether the rows of a MultiIndex are sorted by its first ``depth`` levels."""
    if not 0 <= depth <= len(codes):
        return False

    # Compare each row with the next one, as tuples are compared: a later level only breaks ties.
    # So start with the last level, and let each earlier level overrule the verdict so far.
    is_in_order: Any = True
    for level_codes in reversed(codes[:depth]):
        is_ascending = level_codes[:-1] < level_codes[1:]
        is_tied = level_codes[:-1] == level_codes[1:]
        is_in_order = is_ascending | (is_tied & is_in_order)
    return bool(numpy.all(is_in_order))


# --- Indexes of times -----------------------------------------------------------------------------


def _encode_time_index(index: Any) -> list[Any]:
    """Return a DatetimeIndex or TimedeltaIndex as its values in UTC, zone, frequency and name."""
    zone = getattr(index, "tz", None)
    naive_index = index if zone is None else index.tz_convert(None)
    utc_values = naive_index.to_numpy()

    _check_freq_is_restorable(index, utc_values, zone)
    return [utc_values, _encode_zone(zone), index.freqstr, *_encode_names(index)]


def _check_freq_is_restorable(index: Any, utc_values: Any, zone: tzinfo | None) -> None:
    """Raise TypeError unless a reader would get the index's frequency back from its name.

    The name omits any custom holidays. The labels may also have stopped fitting the frequency when
    the index was converted to another time zone.
    """
    if index.freq is None:
        return

    try:
        restored_freq = _build_time_index(utc_values, zone, index.freqstr).freq
    except ValueError:
        restored_freq = None

    # ``==`` ignores the holidays of a frequency, so compare its business-day calendar as well.
    calendar = calendar_of(index.freq)
    if restored_freq == index.freq and calendar_of(restored_freq) == calendar:
        return

    message = f"the frequency {index.freq} would be lost; set the index's freq to None"
    if calendar is not None:
        raise WouldBeLost(message)  # Even pickle would lose the calendar.
    raise TypeError(message)


def _decode_time_index(
    cls: type, utc_values: Any, stored_zone: Any, freq_name: Any, name: Any
) -> Any:
    _require_1d_array(utc_values, kinds="mM")
    index = _build_time_index(utc_values, _decode_zone(stored_zone), freq_name)
    index.name = _require_safe_name(name)
    return require_type(cls, index)


def _build_time_index(utc_values: Any, zone: tzinfo | None, freq_name: Any) -> Any:
    """Build an index of times or durations, raising ValueError unless they fit the frequency."""
    utc_index = pandas.Index(utc_values, copy=False)
    index = _convert_from_utc(utc_index, zone)
    if freq_name is None:
        return index

    # Across a change to summer time, hours are regular in UTC, but days only in local time.
    freq = to_offset(_require_safe_freq_name(freq_name))
    has_freq = _labels_have_freq(utc_index, freq)
    if not has_freq and zone is not None:
        has_freq = _labels_have_freq(index.tz_localize(None), freq)
    if not has_freq:
        raise ValueError(f"the times in a pandas index do not follow its freq, {freq_name}")

    # Bypass the setter of ``freq``, whose check puts the labels into a hash table, where untrusted
    # labels can be made to collide.
    if hasattr(index, "_freq"):  # pandas 3.1 moved the frequency from the array to the index.
        index._freq = freq
    else:
        index._data._freq = freq
    return index


def _labels_have_freq(labels: Any, freq: Any) -> bool:
    """Return whether an index of timezone-naive times or of durations advances by ``freq``.

    For steps of varying length, such as months or business hours, a full check would be slow. So
    only the order and the two ends are checked. That is enough to bound the length of any range
    that pandas generates between two of the labels.
    """
    has_fixed_steps = isinstance(freq, _FIXED_LENGTH_OFFSETS)
    are_durations = labels.dtype.kind == "m"
    if labels.hasnans or (are_durations and not has_fixed_steps):
        return False
    if len(labels) < 2:
        return True

    if has_fixed_steps:
        expected_successors = labels[:-1] + freq
        return bool(expected_successors.equals(labels[1:]))

    times_as_ints = labels.asi8
    if freq.n <= 0:  # The frequency runs backwards, as "-1ME" does.
        times_as_ints = times_as_ints[::-1]

    is_strictly_increasing = (times_as_ints[:-1] < times_as_ints[1:]).all()
    if not is_strictly_increasing:
        return False

    # The right number of steps must lead from the first label to the last.
    first = labels[0]
    last = labels[-1]
    step_count = len(labels) - 1
    if first.unit == "ns":  # In nanoseconds, a span of more than 292 years overflows.
        first = first.as_unit("us")
        last = last.as_unit("us")

    if first + step_count * freq == last:
        return True
    # Also compare one step past the end: in business hours, 17:00 equals the next day's 09:00.
    return bool(first + (step_count + 1) * freq == last + freq)


def _require_safe_freq_name(name: Any) -> Any:
    """Return the untrusted name of a frequency; raise ValueError if it is costly to parse."""
    if len(require_type(str, name)) > MAX_FREQ_CHARS:
        raise ValueError(
            f"the freq of a pandas index or period is longer than {MAX_FREQ_CHARS} characters"
        )
    if _LONG_FREQ_SUFFIX().search(name):  # pandas caches each suffix that it has parsed, forever.
        raise ValueError(f"{name} is not a valid freq for a pandas index or period")
    return name


# --- Time zones, timestamps and periods -----------------------------------------------------------


def _convert_from_utc(naive_utc: Any, zone: tzinfo | None) -> Any:
    """Convert a naive timestamp or index from UTC to ``zone``; leave it naive if that is None."""
    if zone is None:
        return naive_utc
    return naive_utc.tz_localize("UTC").tz_convert(zone)


def _encode_zone(zone: Any) -> Any:
    """Return the stored form of a time zone.

    A zone from pytz, which pandas 2 uses, is stored as its name, or as its fixed offset in minutes.
    Any other zone is stored as it is.
    """
    is_from_pytz = any(derives_from(type(zone), name) for name in _PYTZ_CLASSES)
    if not is_from_pytz:
        return zone

    zone_name = zone.zone  # such as "Europe/Paris", or None for a fixed offset
    if zone_name:
        stored_zone = zone_name
    else:
        stored_zone = zone.utcoffset(None) // timedelta(minutes=1)

    if not _is_same_pytz_zone(zone, _decode_zone(stored_zone)):
        raise TypeError(f"pytz cannot look up the zone {zone!r}; convert it with tz_convert()")
    return stored_zone


def _is_same_pytz_zone(original: Any, restored: Any) -> bool:
    """Return whether two pytz objects stand for the same time zone, which ``==`` cannot tell."""
    if type(restored) is not type(original):
        return False

    # Each named zone has a class of its own, whereas all fixed offsets share one class.
    has_name = bool(original.zone)
    return has_name or repr(restored) == repr(original)


def _decode_zone(stored_zone: Any) -> Any:
    """Return the time zone for a pytz name, a pytz offset in minutes, a `tzinfo`, or None."""
    if type(stored_zone) is str:
        return import_module("pytz").timezone(checked_text(stored_zone))
    if type(stored_zone) is int:
        return import_module("pytz").FixedOffset(stored_zone)
    if stored_zone is not None and not isinstance(stored_zone, tzinfo):
        raise ValueError(f"expected a time zone, found {type(stored_zone).__name__}")
    return stored_zone


def _encode_timestamp(timestamp: Any) -> list[Any]:
    """Return a timestamp as its value in UTC, its time zone and its ``fold``."""
    utc_datetime64 = timestamp.asm8
    stored_zone = _encode_zone(timestamp.tz)

    # When the clocks jump from 02:00 to 03:00, the local time 02:30 does not exist, and would be
    # read back as another time. Detect that with a trial decoding.
    has_fixed_offset = timestamp.tz is None or type(timestamp.tz) is timezone
    if not has_fixed_offset:
        restored = _decode_timestamp(type(timestamp), utc_datetime64, stored_zone, timestamp.fold)
        if restored.isoformat() != timestamp.isoformat():
            raise TypeError(
                f"{timestamp} does not exist in {timestamp.tz}; make it with tz_localize()"
            )
    return [utc_datetime64, stored_zone, timestamp.fold]


def _decode_timestamp(cls: Any, utc_value: Any, stored_zone: Any, fold: Any) -> Any:
    naive_utc = cls(require_type(numpy.datetime64, utc_value))
    timestamp = _convert_from_utc(naive_utc, _decode_zone(stored_zone))
    if timestamp.fold != require_type(int, fold):
        timestamp = timestamp.replace(fold=fold)
    return timestamp


def _pack_timestamps(timestamps: list[Any]) -> list[Any] | None:
    """Encode many timestamps as an array in UTC and a time zone; None unless they are alike."""
    zone = timestamps[0].tzinfo
    unit = timestamps[0].unit
    # A named zone of pytz is a class, with one instance for summer and another for winter.
    zone_class = type(zone) if type(_encode_zone(zone)) is str else None
    for timestamp in timestamps:
        is_in_zone = timestamp.tzinfo is zone or type(timestamp.tzinfo) is zone_class
        if not is_in_zone or timestamp.unit != unit or timestamp.fold or timestamp.__dict__:
            return None
        if not MINYEAR < timestamp.year < MAXYEAR:  # An index may be unable to produce it again.
            return None

    utc_values = numpy.array([timestamp._value for timestamp in timestamps], f"M8[{unit}]")
    columns = [utc_values, _encode_zone(zone)]

    # In a zone with summer time, a local time may not exist, and would be read back as another.
    if zone is not None and type(zone) is not timezone:
        restored = _unpack_timestamps(pandas.Timestamp, *columns)
        if list(map(_LOCAL_TIME, timestamps)) != list(map(_LOCAL_TIME, restored)):
            return None
    return columns


def _unpack_timestamps(cls: type, utc_values: Any, stored_zone: Any) -> Any:
    _require_1d_array(utc_values, kinds="M")
    index = _build_time_index(utc_values, _decode_zone(stored_zone), freq_name=None)
    if index.hasnans:
        raise ValueError("a stored list of timestamps has a missing value")
    return index


def _decode_period(cls: Any, ordinal: Any, freq_name: Any) -> Any:
    return cls(ordinal=require_type(int, ordinal), freq=_require_safe_freq_name(freq_name))


def _decode_period_array(cls: Any, ordinals: Any, dtype_name: Any) -> Any:
    # pandas caches the dtype of each frequency forever, and a writer can invent any number of them.
    if len(pandas.PeriodDtype._cache_dtypes) >= MAX_PERIOD_DTYPES:
        pandas.PeriodDtype.reset_cache()

    _require_1d_array(ordinals, kinds="i")
    dtype = pandas.PeriodDtype(_require_safe_freq_name(dtype_name))
    return cls(ordinals, dtype=dtype)


def _decode_time_array(cls: type, index: Any) -> Any:
    """Return the `DatetimeArray` or `TimedeltaArray` behind the index that it was stored as."""
    _require_flat_index(index)
    return require_type(cls, index._data)  # ``index.array`` may be read-only.


# --- Other arrays ---------------------------------------------------------------------------------


def _check_categories(categories: Any) -> None:
    _check_labels_are_unique([_require_flat_index(categories)])


def _encode_categorical(array: Any) -> list[Any]:
    _check_categories(array.categories)  # Refuse now what a reader would refuse.
    return _categorical_key(array)


def _categorical_key(array: Any) -> list[Any]:
    return [array.codes, array.categories, bool(array.ordered)]


def _decode_categorical(cls: Any, codes: Any, categories: Any, is_ordered: Any) -> Any:
    _check_categories(categories)
    dtype = pandas.CategoricalDtype(categories, ordered=require_type(bool, is_ordered))
    return cls.from_codes(_require_1d_array(codes, kinds="i"), dtype=dtype)


def _encode_nullable_array(array: Any) -> list[Any]:
    """Return an array of nullable numbers or booleans as its values, with 0 for NA, and a mask."""
    dtype = array.dtype.numpy_dtype
    return [array.to_numpy(dtype, na_value=dtype.type(0)), array.isna()]


def _decode_nullable_array(cls: Any, values: Any, mask: Any) -> Any:
    return cls(_require_1d_array(values, kinds="biuf"), _require_1d_array(mask, kinds="b"))


def _uses_pandas_na(strings: Any) -> bool:
    """Return whether a string array marks missing values with `pandas.NA` instead of NaN."""
    return strings.dtype.na_value is pandas.NA


@cache
def _string_dtype(storage: str, uses_pandas_na: bool) -> Any:
    if uses_pandas_na:
        return pandas.StringDtype(storage)  # pandas 2.2 does not have ``na_value`` yet.
    return pandas.StringDtype(storage, na_value=numpy.nan)


def _decode_python_strings(cls: type, strings: Any, uses_pandas_na: Any) -> Any:
    """Rebuild a `StringArray` from an untrusted array of strings and missing values."""
    _require_1d_array(strings, kinds="O")
    if len(strings) > 0 and not is_string_array(strings, skipna=True):
        raise ValueError("a pandas column has a string dtype, but holds values of another type")

    dtype = _string_dtype("python", require_type(bool, uses_pandas_na))
    return pandas.array(strings, dtype)


def _decode_arrow_strings(cls: type, column: Any, uses_pandas_na: Any) -> Any:
    """Rebuild an `ArrowStringArray` from an untrusted Arrow column."""
    _require_arrow_column(column)
    if str(column.type) not in ("string", "large_string"):
        raise ValueError("a pandas column has a string dtype, but holds values of another type")

    dtype = _string_dtype("pyarrow", require_type(bool, uses_pandas_na))
    return dtype.__from_arrow__(column)


def _get_arrow_column(array: Any) -> Any:
    # Slicing drops the name that the column may have had in an Arrow table.
    return array.__arrow_array__().slice(0)


def _require_arrow_column(value: Any) -> Any:
    # The class is looked up by name, because pandas works without pyarrow.
    if type(value) is not class_named("pyarrow:ChunkedArray"):
        raise ValueError(f"expected an Arrow column, found {type(value).__name__}")
    return value


def _encode_intervals(interval_or_array: Any) -> list[Any]:
    return [interval_or_array.left, interval_or_array.right, interval_or_array.closed]


def _decode_interval_array(cls: Any, left: Any, right: Any, closed: Any) -> Any:
    for endpoints in (left, right):
        if _require_index(endpoints).dtype.kind not in "iufmM":
            raise ValueError("the endpoints of intervals are neither numbers nor times")
    return cls.from_arrays(left, right, require_type(str, closed))


# --- The table of supported classes ---------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def _is_pandas_private_attribute(cls: type, name: str) -> bool:
    """Return whether pandas itself uses a private attribute in an array or scalar of this class.

    These vary with the version of pandas, so look for the name in the code of the class.
    """
    if not name.startswith("_"):
        return False
    if name == "_cache" or hasattr(cls, name):  # Compiled code sets ``_cache``.
        return True
    members = (member for base in cls.__mro__ for member in vars(base).values())
    return any(name in code.co_names for member in members for code in code_objects_of(member))


def _refuse_user_attributes(shape: Shape) -> Shape:
    """Wrap the codec of a pandas array or scalar so that it refuses objects with added attributes.

    Storing such an object would lose those attributes.
    """

    def check_and_split(split: Callable[[Any], Collection[Any]], value: Any) -> Collection[Any]:
        if getattr(value, "__dict__", None):
            cls: type = type(value)
            is_set_by_pandas = partial(_is_pandas_private_attribute, cls)
            check_no_added_attributes(value, is_set_by_pandas, "store it separately")
        return split(value)

    encode = partial(check_and_split, shape.components)
    key = None if shape.key is None else partial(check_and_split, shape.key)
    return shape._replace(components=encode, key=key)


_FLAT_INDEX_SHAPE = Shape(_encode_index, _decode_index)
_TIME_INDEX_SHAPE = Shape(_encode_time_index, _decode_time_index)
_NULLABLE_ARRAY_SHAPE = Shape(_encode_nullable_array, _decode_nullable_array)
_TIME_ARRAY_SHAPE = Shape(lambda array: [pandas.Index(array, copy=False)], _decode_time_array)

_TABLES_AND_INDEXES: dict[type, Shape] = {
    pandas.DataFrame: Shape(_encode_frame, _decode_frame, key=_frame_key),
    pandas.Series: Shape(_encode_series, _decode_series),
    pandas.Index: _FLAT_INDEX_SHAPE,
    pandas.CategoricalIndex: _FLAT_INDEX_SHAPE,
    pandas.PeriodIndex: _FLAT_INDEX_SHAPE,
    pandas.IntervalIndex: _FLAT_INDEX_SHAPE,
    pandas.DatetimeIndex: _TIME_INDEX_SHAPE,
    pandas.TimedeltaIndex: _TIME_INDEX_SHAPE,
    pandas.RangeIndex: Shape(_encode_range_index, _decode_range_index, key=_encode_axis),
    pandas.MultiIndex: Shape(_encode_multi_index, _decode_multi_index, key=_multi_index_key),
}
_ARRAYS_AND_SCALARS: dict[type, Shape] = {
    pandas.Categorical: Shape(_encode_categorical, _decode_categorical, key=_categorical_key),
    arrays.IntegerArray: _NULLABLE_ARRAY_SHAPE,
    arrays.FloatingArray: _NULLABLE_ARRAY_SHAPE,
    arrays.BooleanArray: _NULLABLE_ARRAY_SHAPE,
    arrays.DatetimeArray: _TIME_ARRAY_SHAPE,
    arrays.TimedeltaArray: _TIME_ARRAY_SHAPE,
    arrays.PeriodArray: Shape(lambda array: [array.asi8, str(array.dtype)], _decode_period_array),
    arrays.IntervalArray: Shape(_encode_intervals, _decode_interval_array),
    arrays.StringArray: Shape(
        lambda array: [array._ndarray, _uses_pandas_na(array)], _decode_python_strings
    ),
    arrays.ArrowStringArray: Shape(
        lambda array: [_get_arrow_column(array), _uses_pandas_na(array)],
        _decode_arrow_strings,
    ),
    arrays.ArrowExtensionArray: Shape(
        lambda array: [_get_arrow_column(array)],
        lambda cls, column: cls(_require_arrow_column(column)),
    ),
    pandas.Timestamp: Shape(
        _encode_timestamp, _decode_timestamp, packed=Columns(_pack_timestamps, _unpack_timestamps)
    ),
    pandas.Timedelta: Shape(
        lambda duration: [duration.asm8],
        lambda cls, duration: cls(require_type(numpy.timedelta64, duration)),
    ),
    pandas.Period: Shape(lambda period: [period.ordinal, period.freqstr], _decode_period),
    pandas.Interval: Shape(
        _encode_intervals,
        lambda cls, left, right, closed: cls(left, right, require_type(str, closed)),
    ),
    type(pandas.NA): Shape(lambda missing: [], lambda cls: pandas.NA),
    type(pandas.NaT): Shape(lambda missing: [], lambda cls: pandas.NaT),
}
SHAPES: Final = _TABLES_AND_INDEXES | {
    cls: _refuse_user_attributes(shape) for cls, shape in _ARRAYS_AND_SCALARS.items()
}
