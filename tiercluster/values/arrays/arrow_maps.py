"""Keeps the names of the fields inside Arrow's maps, which Arrow's own reader replaces.

A map is a list of structs with two fields. After a trip through an IPC stream or a pickle, the
three are always called ``entries``, ``key`` and ``value``. But a map that was read from Parquet has
its entries named after its column, and a program may choose the other two names.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib import import_module
from typing import Any, Final

import pyarrow
from pyarrow import types

from tiercluster.values.allowed import checked_text, require_type
from tiercluster.values.classes import WouldBeLost

_DEFAULT_NAMES: Final = ("entries", "key", "value")


def maps_in(arrow_types: Iterable[Any]) -> list[Any]:
    """Return the maps among some types and inside them, each after the maps that it contains."""
    maps = []
    for arrow_type in arrow_types:
        if arrow_type.num_fields > 0:
            maps += maps_in(field.type for field in _fields_of(arrow_type))
        if types.is_map(arrow_type):
            maps.append(arrow_type)
    return maps


def map_names_in(schema: Any) -> list[tuple[str, str, str]] | None:
    """Return the three names in each map of a schema, or None if all have the default names.

    Raises:
        WouldBeLost: `with_map_names` could not restore the schema.
    """
    names = [
        (each.field(0).name, each.key_field.name, each.item_field.name)
        for each in maps_in(schema.types)
    ]
    if set(names) <= {_DEFAULT_NAMES}:
        return None

    with suppress(pyarrow.ArrowException, ImportError):
        restored = _renamed_schema(schema, names)
        if restored.equals(schema, check_metadata=True):
            return names
    raise WouldBeLost(
        "the names of the fields in an Arrow map would be lost; cast it to a type from "
        "pyarrow.map_()"
    )


def with_map_names(table: Any, names: Any) -> Any:
    """Give the maps in a table the untrusted names from `map_names_in`, without copying data."""
    if len(require_type(list, names)) != len(maps_in(table.schema.types)):
        raise ValueError("the stored names of Arrow maps do not fit the stored schema")

    schema = _renamed_schema(table.schema, names)
    columns = []
    for column, field in zip(table.columns, schema, strict=True):
        chunks = column.chunks
        if maps_in([field.type]):
            chunks = [_with_type(chunk, field.type) for chunk in chunks]
        columns.append(pyarrow.chunked_array(chunks, field.type))
    return pyarrow.Table.from_arrays(columns, schema=schema)


def _with_type(array: Any, arrow_type: Any) -> Any:
    """Return an array that is not a slice, with a type that differs only in its fields' names."""
    if arrow_type.num_fields == 0:
        return array

    # `Array.view` would refuse the nulls that may lie under the null of an enclosing struct.
    fields = _fields_of(arrow_type)
    is_struct = types.is_struct(arrow_type)
    children = map(array.field, range(len(fields))) if is_struct else [array.values]
    pairs = zip(children, fields, strict=True)
    return pyarrow.Array.from_buffers(
        arrow_type,
        len(array),
        array.buffers()[: arrow_type.num_buffers],
        children=[_with_type(child, field.type) for child, field in pairs],
    )


def _renamed_schema(schema: Any, names: Iterable[Any]) -> Any:
    remaining_names = iter(names)
    return pyarrow.schema([_renamed(field, remaining_names) for field in schema], schema.metadata)


def _renamed(field: Any, names: Iterator[Any]) -> Any:
    """Return a field in which each map has the next three names, in the order of `maps_in`."""
    old_type = field.type
    if not maps_in([old_type]):
        return field

    children = [_renamed(child, names) for child in _fields_of(old_type)]
    if types.is_map(old_type):
        entries_name, key_name, item_name = map(checked_text, require_type(tuple, next(names)))
        key, item = children[0].type
        new_type = pyarrow.map_(
            key.with_name(key_name), item.with_name(item_name), old_type.keys_sorted
        )
        if entries_name != new_type.field(0).name:
            new_type = _as_read_from_parquet(new_type, column_name=entries_name)
    elif types.is_struct(old_type):
        new_type = pyarrow.struct(children)
    elif types.is_large_list(old_type):
        new_type = pyarrow.large_list(children[0])
    elif types.is_fixed_size_list(old_type):
        new_type = pyarrow.list_(children[0], old_type.list_size)
    else:
        new_type = pyarrow.list_(children[0])
    return field.with_type(new_type)


def _as_read_from_parquet(map_type: Any, column_name: str) -> Any:
    """Name a map's entries after a column. Only the reader of Parquet can create such a type."""
    parquet = import_module("pyarrow.parquet")
    file = io.BytesIO()
    schema = pyarrow.schema([(column_name, map_type)])
    parquet.ParquetWriter(file, schema, use_compliant_nested_type=False).close()
    return parquet.read_schema(file).field(0).type


def _fields_of(arrow_type: Any) -> list[Any]:
    return [arrow_type.field(position) for position in range(arrow_type.num_fields)]
