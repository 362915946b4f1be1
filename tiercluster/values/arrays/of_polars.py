"""Serialization and hashing of polars's frames and series, using Arrow's IPC stream format.

The data goes through pyarrow, which validates a stream before polars sees it.
"""

from __future__ import annotations

import re
from typing import Any, Final

import polars
from pyarrow import compute, types

from tiercluster.values.allowed import require_type
from tiercluster.values.classes import check_no_added_attributes
from tiercluster.values.digests import MIN_REMEMBERED_BYTES, remembered
from tiercluster.values.headroom import require_memory
from tiercluster.values.shapes import Shape

from .of_pyarrow import StreamSection, hash_column, raw_column_bytes, read_stream

# Earlier versions of polars export a slice with nulls with its offset applied twice. Arrow refuses
# that for a struct, but for an ``Array`` it reads wrong cells or crashes.
MIN_VERSION_FOR_ARRAYS: Final = (1, 44, 2)
_VERSION = tuple(int(number) for number in re.findall(r"\d+", polars.__version__))

# polars 1 hashes a category again for each cell that has it. This limits the bytes that it hashes,
# for each cell and each byte of the categories.
MAX_CATEGORY_READS: Final = 1024
# If a column's buffers are this many times larger than its cells, copying the cells is quicker.
MAX_UNUSED_RATIO: Final = 8
_OVERHEAD_BYTES_PER_STRING = 16  # ``estimated_size()`` leaves it out

_POLARS_ATTRIBUTES = ("_df", "_s")

# The sorted flag of a column, which is stored as one byte.
_UNSORTED = 0
_ASCENDING = 1
_DESCENDING = 2


# --- Writing --------------------------------------------------------------------------------------


def _encode_frame(frame: Any) -> list[Any]:
    """Return a frame as an Arrow stream, followed by its columns' sorted flags if any is set."""
    _check_no_user_attributes(frame)
    _check_dtypes_survive_arrow(frame)
    require_memory(_estimate_conversion_bytes(frame))

    table = _to_arrow(frame)
    _check_category_lengths(table)  # Refuse now what a reader would refuse.

    sorted_flags = [_verify_sorted_flag(column) for column in frame.get_columns()]
    if all(flag == _UNSORTED for flag in sorted_flags):
        return [StreamSection(table)]
    return [StreamSection(table), bytes(sorted_flags)]


def _encode_series(series: Any) -> list[Any]:
    _check_no_user_attributes(series)
    return _encode_frame(series.to_frame())


def _check_no_user_attributes(frame_or_series: Any) -> None:
    check_no_added_attributes(
        frame_or_series, lambda name: name in _POLARS_ATTRIBUTES, "store it separately"
    )


def _estimate_conversion_bytes(frame: Any) -> int:
    """Estimate how much memory converting the frame to Arrow allocates.

    The conversion copies every column, except numbers and times that are in a single chunk.
    """
    size_bytes = 0
    for column in frame.get_columns():
        is_fixed_width = column.dtype.is_numeric() or column.dtype.is_temporal()
        if not is_fixed_width:
            size_bytes += column.estimated_size() + _OVERHEAD_BYTES_PER_STRING * len(column)
        elif column.n_chunks() > 1:
            size_bytes += column.estimated_size()
    return size_bytes


def _check_dtypes_survive_arrow(frame: Any) -> None:
    """Raise TypeError unless the frame would come back from Arrow with the same dtypes."""
    # Searching the ``repr`` also finds an Array that is nested in another dtype.
    if _VERSION < MIN_VERSION_FOR_ARRAYS and "Array(" in repr(frame.dtypes):
        raise TypeError(
            "the Array dtype requires a newer polars: pip install 'tiercluster[polars]'"
        )

    # Try the round trip on a copy without rows.
    try:
        empty_table = _to_arrow(frame.clear())
        is_schema_kept = _from_arrow(empty_table).schema == frame.schema
    except ValueError:
        is_schema_kept = False

    if not is_schema_kept:
        raise _unsupported_dtype_error(frame)


def _to_arrow(frame: Any) -> Any:
    try:
        return frame.rechunk().to_arrow()
    except ValueError, polars.exceptions.PanicException:
        raise _unsupported_dtype_error(frame) from None


def _unsupported_dtype_error(frame: Any) -> TypeError:
    return TypeError(
        "Arrow does not support one of its dtypes, such as Object or Int128; convert it with "
        f"cast(): {frame.schema!s:.200}"
    )


# --- Hashing --------------------------------------------------------------------------------------


def _frame_key(frame: Any) -> list[Any]:
    """Return the values that identify a frame in a cache key."""
    _check_no_user_attributes(frame)
    _check_dtypes_survive_arrow(frame)

    columns = frame.get_columns()
    schema = _to_arrow(frame.clear()).schema.serialize().to_pybytes()
    sorted_flags = bytes(_read_sorted_flag(column) for column in columns)
    column_hashes = [_hash_series_cached(column) for column in columns]
    return [schema, frame.height, sorted_flags, *column_hashes]


def _series_key(series: Any) -> list[Any]:
    _check_no_user_attributes(series)
    return _frame_key(series.to_frame())


def _hash_series(series: Any) -> bytes:
    return hash_column(_to_arrow(series.to_frame()).column(0))


def _hash_series_cached(series: Any) -> bytes:
    """Hash a series's cells, reusing the result if it is large and was hashed before."""
    size_bytes = series.estimated_size() + _OVERHEAD_BYTES_PER_STRING * len(series)
    if size_bytes < MIN_REMEMBERED_BYTES:
        return _hash_series(series)

    # At the newest compatibility level, polars exports its buffers without copying any text.
    table = series.to_frame().to_arrow(compat_level=polars.CompatLevel.newest())
    (arrow_column,) = table.columns

    # A slice shares the text of the whole column. If it uses only a little of that, hashing its
    # cells is quicker than recognizing its buffers.
    if arrow_column.get_total_buffer_size() > MAX_UNUSED_RATIO * size_bytes:
        return _hash_series(series)

    return remembered(
        lambda: [b"polars", *raw_column_bytes(arrow_column)], lambda: _hash_series(series)
    )


# --- Sorted flags ---------------------------------------------------------------------------------


def _read_sorted_flag(column: Any) -> int:
    """Return the order in which polars believes the column to be sorted."""
    if column.dtype.is_nested():  # The flag is dropped, because it would be costly to verify.
        return _UNSORTED

    flags = column.flags
    if flags["SORTED_DESC"]:
        return _DESCENDING
    if flags["SORTED_ASC"]:
        return _ASCENDING
    return _UNSORTED


def _verify_sorted_flag(column: Any) -> int:
    """Return the column's sorted flag, raising ValueError if its cells contradict the flag."""
    flag = _read_sorted_flag(column)
    if flag != _UNSORTED:
        _check_is_sorted(column, descending=flag == _DESCENDING)
    return flag


def _apply_sorted_flag(column: Any, flag: int) -> Any:
    """Return the column with a stored sorted flag set, after checking that the flag is true."""
    if flag == _UNSORTED:
        return column
    if flag not in (_ASCENDING, _DESCENDING) or column.dtype.is_nested():
        raise ValueError("the stored flag that marks a polars column as sorted is invalid")

    descending = flag == _DESCENDING
    _check_is_sorted(column, descending=descending)
    return column.set_sorted(descending=descending)


def _check_is_sorted(column: Any, *, descending: bool) -> None:
    """Raise ValueError unless a column that is flagged as sorted really is.

    polars trusts the flag, so `max`, joins and groups would give wrong results.
    """
    # Rename the column, because polars would interpret a name such as ``^a$`` as a pattern.
    if not _is_sorted(column.alias("cells"), descending=descending):
        raise ValueError(
            f"the column {column.name!r:.100} is flagged as sorted, but is not; sort() it"
        )


def _is_sorted(column: Any, *, descending: bool) -> bool:
    """Return whether a column's cells are in order, with all its nulls at one end.

    ``Series.is_sorted()`` cannot answer this, because it trusts the column's sorted flag.
    """
    is_categorical = column.dtype == polars.Categorical
    if is_categorical:
        # Many cells may have the same long category, so compare each category only once.
        column = _drop_consecutive_repeats(column)

    # Drop as many cells from one end as there are nulls. If a null remains, it was elsewhere.
    null_count = column.null_count()
    starts_with_null = column.head(1).null_count() > 0
    if starts_with_null:
        cells = column.slice(null_count)
    else:
        cells = column.head(len(column) - null_count)

    if cells.null_count() > 0:
        return False
    if is_categorical and cells.n_unique() < len(cells):  # A category occurs in two places.
        return False
    if len(cells) < 2:
        return True

    # Categories are ordered by their text, not by their codes.
    values = cells.cast(polars.String) if is_categorical else cells.to_physical()
    earlier = values.head(-1)
    later = values.slice(1)
    is_pair_in_order = earlier >= later if descending else earlier <= later
    return bool(is_pair_in_order.all())


def _drop_consecutive_repeats(categorical: Any) -> Any:
    codes = categorical.to_physical()
    differs_from_previous = codes.ne_missing(codes.shift(1))
    return categorical.filter(differs_from_previous)


# --- Reading --------------------------------------------------------------------------------------


def _decode_frame(cls: type, section: Any, sorted_flags: Any = b"") -> Any:
    return _from_arrow(read_stream(section), sorted_flags)


def _decode_series(cls: type, section: Any, sorted_flags: Any = b"") -> Any:
    (series,) = _decode_frame(cls, section, sorted_flags).get_columns()
    return series


def _from_arrow(table: Any, sorted_flags: bytes = b"") -> Any:
    """Convert an untrusted Arrow table to a frame; raise ValueError unless polars wrote it.

    ``sorted_flags`` has a byte for each column, or is empty if no column is flagged as sorted.
    """
    has_polars_fields = all(_is_polars_field(field) for field in table.schema)
    if not has_polars_fields or any(column.num_chunks > 1 for column in table.columns):
        raise ValueError("this table was not written by polars")
    _check_category_lengths(table)

    # Convert under temporary names, because polars would invent a name for an unnamed column.
    names = table.column_names
    if names:
        table = table.rename_columns([str(position) for position in range(len(names))])

    try:
        frame = polars.from_arrow(table, rechunk=False)
        if require_type(bytes, sorted_flags):
            pairs = zip(frame.get_columns(), sorted_flags, strict=True)
            frame = polars.DataFrame([_apply_sorted_flag(column, flag) for column, flag in pairs])
        frame.columns = names
    except polars.exceptions.PanicException as error:  # Callers' ``except Exception`` misses it.
        raise ValueError(f"polars cannot read this table: {error}") from None
    return frame


def _check_category_lengths(table: Any) -> None:
    """Raise ValueError if polars would take too long to read a table's categorical columns.

    The search includes categoricals that are nested in structs and lists.
    """
    pending = [chunk for column in table.columns for chunk in column.chunks]
    while pending:
        array = pending.pop()
        arrow_type = array.type
        if types.is_struct(arrow_type):
            pending.extend(array.field(position) for position in range(arrow_type.num_fields))
        elif arrow_type.num_fields > 0:  # a list
            pending.append(array.values)
        elif types.is_dictionary(arrow_type) and _repeats_long_categories(array):
            raise ValueError(
                f"many cells repeat categories of more than {MAX_CATEGORY_READS} bytes; shorten "
                "the categories, or cast() the column to String"
            )


def _repeats_long_categories(array: Any) -> bool:
    """Return whether reading an Arrow dictionary array would cost far more than its size.

    polars 1 hashes the text of a category again for each cell that has it.
    """
    category_lengths = compute.binary_length(array.dictionary)
    longest = compute.max(category_lengths).as_py()
    # With short categories, even one for each cell stays within the limit below.
    if longest is None or longest <= MAX_CATEGORY_READS:
        return False

    cell_lengths = category_lengths.take(array.indices)
    hashed_bytes = compute.sum(cell_lengths, min_count=0).as_py()
    # The stored array takes at least one byte for each cell, plus the text of each category once.
    stored_size = len(array) + compute.sum(category_lengths).as_py()
    return bool(hashed_bytes > MAX_CATEGORY_READS * stored_size)


def _is_polars_field(field: Any) -> bool:
    return _is_polars_type(field.type) and _has_only_utf8_text(field)


def _has_only_utf8_text(field: Any) -> bool:
    """Return whether the name, time zone and metadata of an Arrow field are valid UTF-8.

    Arrow does not check that, and polars panics if they are not.
    """
    try:
        # pyarrow decodes these two attributes when they are read.
        _ = field.name
        _ = getattr(field.type, "tz", None)

        for key, value in (field.metadata or {}).items():
            key.decode()
            value.decode()
    except UnicodeDecodeError:
        return False
    return True


def _is_polars_type(arrow_type: Any) -> bool:
    """Return whether this is one of the Arrow types that polars writes.

    polars would convert any other type when reading it, which may multiply the size of the data.
    """
    if types.is_dictionary(arrow_type):
        return bool(types.is_large_string(arrow_type.value_type))

    is_fixed_size_list = types.is_fixed_size_list(arrow_type)
    if is_fixed_size_list and arrow_type.list_size == 0:  # polars 1 cannot read it back.
        return False

    if is_fixed_size_list or types.is_large_list(arrow_type) or types.is_struct(arrow_type):
        fields = (arrow_type.field(position) for position in range(arrow_type.num_fields))
        return all(_is_polars_field(field) for field in fields)

    return bool(
        types.is_null(arrow_type)
        or types.is_primitive(arrow_type)
        or types.is_decimal128(arrow_type)
        or types.is_large_string(arrow_type)
        or types.is_large_binary(arrow_type)
    )


SHAPES: Final[dict[type, Shape]] = {
    polars.DataFrame: Shape(_encode_frame, _decode_frame, key=_frame_key),
    polars.Series: Shape(_encode_series, _decode_series, key=_series_key),
}
