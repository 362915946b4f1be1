"""Frames and series of polars as Arrow IPC streams.

They go by way of pyarrow, which validates a stream before polars sees it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

import polars
from pyarrow import compute, types

from tiercluster.values.allowed import exactly
from tiercluster.values.classes import check_no_added_attributes
from tiercluster.values.digests import MIN_REMEMBERED_BYTES, remembered
from tiercluster.values.headroom import require_memory
from tiercluster.values.shapes import Shape

from .of_pyarrow import Stream, column_digest, memory, read_stream

# Earlier versions of polars export a slice with nulls with its offset applied twice. Arrow refuses
# that for a struct, but for an ``Array`` it reads wrong cells or crashes.
SOUND_VERSION: Final = (1, 44, 2)
_VERSION = tuple(map(int, re.findall(r"\d+", polars.__version__)))

# polars 1 hashes a category again for each cell that has it. This limits the bytes that it hashes,
# for each cell and each byte of the categories.
MAX_CATEGORY_READS: Final = 1024
# If a column's buffers are this many times larger than its cells, copying the cells is quicker.
MAX_UNUSED_RATIO: Final = 8
_VIEW_BYTES = 16  # the overhead per string, which ``estimated_size`` leaves out

# The Arrow types that polars writes. It would convert others, which may multiply their size.
_FLAT = (types.is_primitive, types.is_decimal128, types.is_large_string, types.is_large_binary)
_NESTED = (types.is_struct, types.is_large_list, types.is_fixed_size_list)
_UNSORTED, _ASCENDING, _DESCENDING = range(3)


def _frame_components(frame: Any) -> list[Any]:
    _check_attributes(frame)
    _check_dtypes(frame)
    require_memory(_conversion_bytes(frame))
    table = _as_arrow(frame)
    _check_categories(table)
    orders = bytes(map(_order_of, frame.get_columns()))
    return [Stream(table), orders] if any(orders) else [Stream(table)]


def _conversion_bytes(frame: Any) -> int:
    """Estimate what `_as_arrow` allocates: it copies all columns but numbers in a single chunk."""
    size_bytes = 0
    for column in frame.get_columns():
        is_fixed_width = column.dtype.is_numeric() or column.dtype.is_temporal()
        if not is_fixed_width:
            size_bytes += column.estimated_size() + _VIEW_BYTES * len(column)
        elif column.n_chunks() > 1:
            size_bytes += column.estimated_size()
    return size_bytes


def _check_dtypes(frame: Any) -> None:
    if _VERSION < SOUND_VERSION and "Array(" in repr(frame.dtypes):
        raise TypeError(
            "the Array dtype requires a newer polars: pip install 'tiercluster[polars]'"
        )
    with suppress(ValueError):
        if _frame(_as_arrow(frame.clear())).schema == frame.schema:
            return
    raise _unsupported(frame)


def _as_arrow(frame: Any) -> Any:
    try:
        return frame.rechunk().to_arrow()
    except (ValueError, polars.exceptions.PanicException):
        raise _unsupported(frame) from None


def _unsupported(frame: Any) -> TypeError:
    return TypeError(
        "Arrow does not support one of its dtypes, such as Object or Int128; convert it with "
        f"cast(): {frame.schema!s:.200}"
    )


def _frame_key(frame: Any) -> list[Any]:
    _check_attributes(frame)
    _check_dtypes(frame)
    columns = frame.get_columns()
    schema = _as_arrow(frame.clear()).schema.serialize().to_pybytes()
    return [schema, frame.height, bytes(map(_flag_of, columns)), *map(_column_key, columns)]


def _series_key(series: Any) -> list[Any]:
    _check_attributes(series)
    return _frame_key(series.to_frame())


def _column_key(column: Any) -> bytes:
    def compute() -> bytes:
        return column_digest(_as_arrow(column.to_frame()).column(0))

    size_bytes = column.estimated_size() + _VIEW_BYTES * len(column)
    if size_bytes < MIN_REMEMBERED_BYTES:
        return compute()
    # At the newest level, text is not copied. But a slice brings the whole column's text along.
    (raw,) = column.to_frame().to_arrow(compat_level=polars.CompatLevel.newest()).columns
    if raw.get_total_buffer_size() > MAX_UNUSED_RATIO * size_bytes:
        return compute()
    return remembered(lambda: [b"polars", *memory(raw)], compute)


def _series_components(series: Any) -> list[Any]:
    _check_attributes(series)
    return _frame_components(series.to_frame())


def _check_attributes(item: Any) -> None:
    check_no_added_attributes(item, ("_df", "_s").__contains__, "store it separately")


def _flag_of(column: Any) -> int:
    """Return the column's sorted flag; _UNSORTED for a nested column, which is costly to check."""
    flags = column.flags
    if column.dtype.is_nested() or not (flags["SORTED_ASC"] or flags["SORTED_DESC"]):
        return _UNSORTED
    return _DESCENDING if flags["SORTED_DESC"] else _ASCENDING


def _order_of(column: Any) -> int:
    if (order := _flag_of(column)) != _UNSORTED:
        _check_sorted(column, is_descending=order == _DESCENDING)
    return order


def _with_order(column: Any, order: int) -> Any:
    if order == _UNSORTED:
        return column
    if order > _DESCENDING or column.dtype.is_nested():
        raise ValueError("this sorted flag was not written by polars")
    _check_sorted(column, is_descending=order == _DESCENDING)
    return column.set_sorted(descending=order == _DESCENDING)


def _check_sorted(column: Any, *, is_descending: bool) -> None:
    """Raise ValueError unless a column that is flagged as sorted really is.

    polars trusts the flag, so `max`, joins and groups would give wrong results.
    """
    name = column.name
    is_text = column.dtype == polars.Categorical
    column = column.alias("cells")  # polars would take a name such as ``^a$`` for a pattern
    if is_text:  # compare each category once, as many cells may have the same long one
        codes = column.to_physical()
        column = column.filter(codes.ne_missing(codes.shift(1)))
    # `is_sorted` would trust the flag too, so the cells are compared with their neighbours.
    nulls = column.null_count()
    cells = column.slice(nulls) if column.head(1).null_count() else column.head(len(column) - nulls)
    is_sorted = not cells.null_count() and not (is_text and cells.n_unique() < len(cells))
    if is_sorted and len(cells) > 1:
        cells = cells.cast(polars.String) if is_text else cells.to_physical()
        earlier = cells.head(-1)
        later = cells.slice(1)
        is_sorted = (earlier >= later if is_descending else earlier <= later).all()
    if not is_sorted:
        raise ValueError(f"the column {name!r:.100} is flagged as sorted, but is not; sort() it")


def _frame(table: Any, orders: bytes = b"") -> Any:
    if not _are_native(table.schema) or any(column.num_chunks > 1 for column in table.columns):
        raise ValueError("this table was not written by polars")
    _check_categories(table)
    if names := table.column_names:  # polars would invent a name for an unnamed column
        table = table.rename_columns([str(at) for at in range(len(names))])
    try:
        frame = polars.from_arrow(table, rechunk=False)
        if exactly(bytes, orders):
            pairs = zip(frame.get_columns(), orders, strict=True)
            frame = polars.DataFrame([_with_order(column, order) for column, order in pairs])
        frame.columns = names
    except polars.exceptions.PanicException as error:  # not an `Exception`
        raise ValueError(f"polars cannot read this table: {error}") from None
    return frame


def _check_categories(table: Any) -> None:
    arrays = [chunk for column in table.columns for chunk in column.chunks]
    while arrays:
        kind = (array := arrays.pop()).type
        if types.is_struct(kind):
            arrays += map(array.field, range(kind.num_fields))
        elif kind.num_fields:
            arrays.append(array.values)
        elif types.is_dictionary(kind) and _repeats_long_categories(array):
            raise ValueError(
                f"many cells repeat categories of more than {MAX_CATEGORY_READS} bytes; shorten "
                "the categories, or cast() the column to String"
            )


def _repeats_long_categories(array: Any) -> bool:
    lengths = compute.binary_length(array.dictionary)
    if (compute.max(lengths).as_py() or 0) <= MAX_CATEGORY_READS:
        return False
    hashed_bytes = compute.sum(lengths.take(array.indices), min_count=0).as_py()
    return bool(hashed_bytes > MAX_CATEGORY_READS * (len(array) + compute.sum(lengths).as_py()))


def _are_native(fields: Iterable[Any]) -> bool:
    return all(_is_native(field.type) and _is_utf8(field) for field in fields)


def _is_utf8(field: Any) -> bool:
    """Return whether a field's texts are UTF-8. Arrow does not check that, and polars panics."""
    try:
        texts = [field.name, getattr(field.type, "tz", None)]  # pyarrow decodes these two
        texts += (text.decode() for pair in (field.metadata or {}).items() for text in pair)
    except UnicodeDecodeError:
        return False
    return True


def _is_native(kind: Any) -> bool:
    if types.is_dictionary(kind):
        return bool(types.is_large_string(kind.value_type))
    if types.is_fixed_size_list(kind) and not kind.list_size:  # polars 1 cannot read it back
        return False
    if any(matches(kind) for matches in _NESTED):
        return _are_native(map(kind.field, range(kind.num_fields)))
    return types.is_null(kind) or any(matches(kind) for matches in _FLAT)


def _of_frame(kind: type, section: Any, orders: Any = b"") -> Any:
    return _frame(read_stream(section), orders)


def _of_series(kind: type, section: Any, orders: Any = b"") -> Any:
    (series,) = _of_frame(kind, section, orders).get_columns()
    return series


SHAPES: Final[dict[type, Shape]] = {
    polars.DataFrame: Shape(_frame_components, _of_frame, _frame_key),
    polars.Series: Shape(_series_components, _of_series, _series_key),
}
