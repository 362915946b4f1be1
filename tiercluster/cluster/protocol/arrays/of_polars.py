"""Frames and series of polars as Arrow IPC streams.

They go by way of pyarrow, which validates a stream before polars sees it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

import polars
from pyarrow import types

from tiercluster.cluster.protocol.shapes import Shape

from .of_pyarrow import Stream, read_stream

# Earlier ones export a slice with nulls with its offset applied twice. Arrow refuses that for a
# struct, but not for an ``Array``: it reads other cells, or ends the process.
SOUND_VERSION: Final = (1, 44, 2)
_VERSION = tuple(map(int, re.findall(r"\d+", polars.__version__)))

# What polars writes. Other types it would convert, which may multiply their size.
_FLAT = (types.is_primitive, types.is_decimal128, types.is_large_string, types.is_large_binary)
_NESTED = (types.is_struct, types.is_large_list, types.is_fixed_size_list)


def _frame_parts(frame: Any) -> list[Any]:
    if _VERSION < SOUND_VERSION and "Array(" in repr(frame.dtypes):
        raise TypeError(
            "the Array dtype requires a newer polars: pip install 'tiercluster[polars]'"
        )
    try:
        table = frame.rechunk().to_arrow()
        is_kept = _frame(frame.clear().to_arrow()).schema == frame.schema
    except (ValueError, polars.exceptions.PanicException):
        is_kept = False
    if not is_kept:
        raise TypeError(
            "Arrow does not support one of its dtypes, such as Object or Int128; convert it with "
            f"cast(): {frame.schema!s:.200}"
        )
    return [Stream(table)]


def _frame(table: Any) -> Any:
    if not _are_native(table.schema) or any(column.num_chunks > 1 for column in table.columns):
        raise ValueError("this table was not written by polars")
    if names := table.column_names:  # it would make up a name for a column whose name is empty
        table = table.rename_columns([str(at) for at in range(len(names))])
    try:
        frame = polars.from_arrow(table, rechunk=False)
        frame.columns = names
    except polars.exceptions.PanicException as error:  # not an `Exception`
        raise ValueError(f"polars cannot read this table: {error}") from None
    return frame


def _are_native(fields: Iterable[Any]) -> bool:
    return all(_is_native(field.type) for field in fields)


def _is_native(kind: Any) -> bool:
    if types.is_dictionary(kind):
        return bool(types.is_large_string(kind.value_type))
    if any(is_it(kind) for is_it in _NESTED):
        return _are_native(map(kind.field, range(kind.num_fields)))
    return types.is_null(kind) or any(is_it(kind) for is_it in _FLAT)


def _of_series(kind: type, section: Any) -> Any:
    (series,) = _frame(read_stream(section)).get_columns()
    return series


SHAPES: Final[dict[type, Shape]] = {
    polars.DataFrame: Shape(_frame_parts, lambda kind, section: _frame(read_stream(section))),
    polars.Series: Shape(lambda series: _frame_parts(series.to_frame()), _of_series),
}
