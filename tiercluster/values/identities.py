"""Finds the mutable objects that occur more than once in a value.

A program can tell whether such an object has come back as two: a change through one reference would
not show through the other. Immutable values, such as strings, tuples and dates, are not reported.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable
from dataclasses import is_dataclass
from functools import lru_cache
from itertools import compress, repeat
from operator import is_
from typing import Any, Final, NamedTuple

from .allowed import FROZEN_DICT_TYPES, PRIMITIVE_TYPES, PYDANTIC_MODEL
from .classes import MAX_CLASSES, derives_from, package_of
from .shape_registry import find_shape, registered_shape

MAX_OPENED: Final = 4096  # objects whose contents are listed at once, which limits the memory


class _Traits(NamedTuple):
    """How the instances of a class are searched.

    Attributes:
        is_mutable: Whether it matters if an instance occurs twice.
        list_contents: Returns the objects in a list of instances. None if they hold none.
    """

    is_mutable: bool
    list_contents: Callable[[list[Any]], list[Any]] | None


def find_repeated_objects(value: Any) -> set[int]:
    """Return the ids of the mutable objects that a value holds more than once.

    The value must be one that `converter.dumps` accepts, which limits the time that this takes.
    """
    repeated_ids: set[int] = set()
    if type(value) in PRIMITIVE_TYPES:
        return repeated_ids

    seen_ids: set[int] = set()
    seen_objects = []  # While an object is alive, no other can get its id.

    # Hot path: the objects of one class are handled together, without Python code for each.
    pending = [[value]]
    while pending:
        objects = pending.pop()
        classes = set(map(type, objects))
        for cls in classes - PRIMITIVE_TYPES:
            is_mutable, list_contents = _traits_of(cls)
            if not is_mutable and list_contents is None:
                continue

            instances = objects
            if len(classes) > 1:
                instances = list(compress(objects, map(is_, map(type, objects), repeat(cls))))

            if is_mutable:
                seen_objects.append(instances)
                instances = _drop_repeats(instances, seen_ids, repeated_ids)

            if list_contents is not None:
                for start in range(0, len(instances), MAX_OPENED):
                    contents = list_contents(instances[start : start + MAX_OPENED])
                    if not PRIMITIVE_TYPES.issuperset(map(type, contents)):
                        pending.append(contents)
    return repeated_ids


def _drop_repeats(objects: list[Any], seen_ids: set[int], repeated_ids: set[int]) -> list[Any]:
    """Return the objects that occur for the first time, and update both sets of ids."""
    ids = set(map(id, objects))
    if len(ids) == len(objects) and seen_ids.isdisjoint(ids):
        seen_ids |= ids
        return objects

    new_objects = []
    for item in objects:
        if id(item) in seen_ids:
            repeated_ids.add(id(item))
        else:
            seen_ids.add(id(item))
            new_objects.append(item)
    return new_objects


@lru_cache(MAX_CLASSES)
def _traits_of(cls: Any) -> _Traits:
    if registered_shape(cls) is not None:
        is_hashed_by_value = cls.__hash__ not in (None, object.__hash__)
        return _Traits(is_mutable=not is_hashed_by_value, list_contents=_registered_parts)
    if issubclass(cls, (tuple, frozenset, *FROZEN_DICT_TYPES)):
        return _Traits(is_mutable=False, list_contents=_members)

    is_record = is_dataclass(cls) or derives_from(cls, PYDANTIC_MODEL)
    if is_record or issubclass(cls, list | dict | set):
        return _Traits(is_mutable=True, list_contents=_members)

    # What remains are arrays, tables and scalars. A tensor is mutable, although it has a hash.
    is_mutable = cls.__hash__ is None or hasattr(cls, "__setitem__")
    has_cells = is_mutable and package_of(cls) in ("numpy", "pandas")
    return _Traits(is_mutable, list_contents=_object_cells if has_cells else None)


def _members(containers: list[Any]) -> list[Any]:
    """Return the items, keys and attributes of containers and records, and their classes."""
    return gc.get_referents(*containers)


def _registered_parts(instances: list[Any]) -> list[Any]:
    cls: type = type(instances[0])
    components = find_shape(cls).components
    return [part for item in instances for part in components(item)]


def _object_cells(arrays_or_tables: list[Any]) -> list[Any]:
    """Return the cells that are Python objects, in arrays of NumPy or pandas, or in DataFrames."""
    cells: list[Any] = []
    for item in arrays_or_tables:
        for array in _object_arrays_in(item):
            cells += array.flat
    return cells


def _object_arrays_in(item: Any) -> Iterable[Any]:
    if hasattr(type(item), "columns"):
        positions = [position for position, dtype in enumerate(item.dtypes) if _is_object(dtype)]
        return [item.iloc[:, position].__array__() for position in positions]
    return [item.__array__()] if _is_object(getattr(item, "dtype", None)) else []


def _is_object(dtype: Any) -> bool:
    return getattr(dtype, "char", None) == "O"
