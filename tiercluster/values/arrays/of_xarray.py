"""xarray's variables, arrays and datasets, with their attributes, encodings and indexes.

They are assembled without xarray's alignment, which would hash and compare the writer's labels. The
labels of an indexed coordinate are stored once, in its index.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import numpy
import pandas
from xarray import DataArray, Dataset, IndexVariable, Variable
from xarray.core.indexing import PandasIndexingAdapter
from xarray.indexes import PandasIndex, PandasMultiIndex

from tiercluster.values.allowed import are_strings, check_dtype_names, checked_keys, require_type
from tiercluster.values.shapes import Shape, checked_shape


def _names(names: Any) -> Any:
    if not are_strings(names):
        raise ValueError("names of dimensions and variables must be strings; rename() them")
    return names


def _dtype_component(dtype: Any) -> Any:
    """Return an empty array of this dtype, which is the form in which a dtype is stored.

    Return None for pandas's own dtypes and numpy's ``StringDType``, which the reader derives from
    the pandas index.
    """
    return numpy.empty(0, dtype) if isinstance(dtype, numpy.dtype) and dtype.kind != "T" else None


def _dtype(component: Any, index: Any) -> Any:
    return index.dtype if component is None else require_type(numpy.ndarray, component).dtype


def _notes(item: Any) -> tuple[Any, ...]:
    """Return an object's attrs, its encoding, and separately the dtype in that encoding."""
    dtype = _dtype_component(item.encoding.get("dtype"))
    encoding = item.encoding if dtype is None else item.encoding | {"dtype": None}
    _check_dtypes(item.attrs, encoding)  # run the reader's checks
    return item.attrs, encoding, dtype


def _check_dtypes(attrs: Any, encoding: Any) -> None:
    """Refuse unsafe dtype entries, which xarray gives to numpy when it writes or reads a file."""
    if not isinstance(encoding.get("dtype"), str | None):
        raise ValueError("the dtype in an encoding must be a dtype of numpy, or its name")
    for name in (attrs.get("dtype"), encoding.get("dtype")):
        if isinstance(name, str):
            check_dtype_names(name)


def _with_notes(item: Any, notes: Any) -> Any:
    attrs, encoding, dtype = require_type(tuple, notes)
    item.attrs = require_type(dict, attrs)
    item.encoding = require_type(dict, encoding)
    _check_dtypes(attrs, encoding)
    if dtype is not None:
        item.encoding["dtype"] = require_type(numpy.ndarray, dtype).dtype
    return item


# --- variables ------------------------------------------------------------------------------------


def _encode_variable(variable: Any) -> list[Any]:
    dims = _names(variable.dims)
    held = variable._data
    if isinstance(held, PandasIndexingAdapter):
        level = getattr(held, "level", None)
        labels = held.array if level is None else held.array.get_level_values(level)
        return [dims, labels, _dtype_component(held.dtype), _notes(variable)]
    if not variable._in_memory and isinstance(variable.dtype, numpy.dtype):
        raise TypeError("its data is lazy, or not a numpy array; use compute() or as_numpy()")
    data = numpy.asarray(held) if isinstance(held, numpy.generic) else variable.data
    return [dims, data, None, _notes(variable)]


def _decode_variable(kind: Any, dims: Any, data: Any, dtype: Any, notes: Any) -> Any:
    is_extension = isinstance(data, pandas.api.extensions.ExtensionArray)
    if isinstance(data, pandas.Index):
        data = PandasIndexingAdapter(data, _dtype(dtype, data))
    elif kind is IndexVariable or not (is_extension or type(data) is numpy.ndarray):
        raise ValueError(f"a variable cannot hold a {type(data).__name__}")
    if len(dims) != data.ndim:
        raise ValueError("a variable does not have one name for each dimension")
    return _with_notes(kind(_names(dims), data, fastpath=not is_extension), notes)


# --- indexes --------------------------------------------------------------------------------------


def _index_component(index: Any) -> tuple[Any, ...]:
    if type(index) is PandasIndex:
        dtypes = [index.coord_dtype]
    elif type(index) is PandasMultiIndex:
        dtypes = [index.level_coords_dtype[name] for name in index.index.names]
    else:
        raise TypeError(f"its {type(index).__name__} is not supported; use drop_indexes()")
    return index.dim, index.index, [*map(_dtype_component, dtypes)]


def _index(dim: Any, labels: Any, dtypes: Any) -> Any:
    if not isinstance(labels, pandas.Index):
        raise ValueError(f"expected an index, found {type(labels).__name__}")
    _names([dim, *labels.names])
    levels = zip(getattr(labels, "levels", [labels]), require_type(list, dtypes), strict=True)
    by_name = {level.name: _dtype(component, level) for level, component in levels}
    if type(labels) is pandas.MultiIndex:
        return PandasMultiIndex(labels, dim, by_name)
    return PandasIndex(labels, dim, by_name[labels.name], fastpath=True)


def _contents(variables: Any, indexes: Any) -> list[Any]:
    """Return the variables and the distinct indexes of an xarray object, for storing.

    A coordinate with an index keeps only its attrs and encoding, as its labels are in the index.
    """
    held = {
        name: _notes(variable) if name in indexes else variable
        for name, variable in variables.items()
    }
    distinct = {id(index): index for index in indexes.values()}
    components = [_index_component(index) for index in distinct.values()]
    rebuilt, _ = _of_contents(held, components)  # run the reader's checks
    for name in indexes:
        if rebuilt[name].dtype != variables[name].dtype:
            raise TypeError(f"the dtype of its coordinate {name!r} would change; use astype()")
    return [held, components]


def _of_contents(
    held: dict[str, Any], components: list[Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    variables = dict(_names(held))
    indexes = {}
    for component in components:
        index = _index(*require_type(tuple, component))
        for name, variable in index.create_variables().items():
            variables[name] = _with_notes(variable, variables.get(name))
            indexes[name] = index
    if not {Variable, IndexVariable}.issuperset(map(type, variables.values())):
        raise ValueError("a coordinate lacks its index")
    return variables, indexes


# --- arrays and datasets --------------------------------------------------------------------------


def _encode_array(array: Any) -> list[Any]:
    return [array.variable, *checked_keys([array.name]), *_contents(array._coords, array._indexes)]


def _decode_array(variable: Any, name: Any, held: Any, components: Any) -> Any:
    coords, indexes = _of_contents(held, components)
    checked_keys([name])
    if not _sizes(coords) <= variable.sizes.items():
        raise ValueError("the coordinates do not fit their array")
    return DataArray(variable, coords, name=name, indexes=indexes, fastpath=True)


def _encode_dataset(dataset: Any) -> list[Any]:
    contents = _contents(dataset.variables, dataset._indexes)
    used = dict(_sizes(dataset.variables))
    if used != dict(dataset.sizes):
        raise TypeError("it has a dimension that no variable uses; use drop_dims()")
    return [*contents, list(dataset.coords), list(dataset.sizes), _notes(dataset)]


def _decode_dataset(held: Any, components: Any, coords: Any, dims: Any, notes: Any) -> Any:
    variables, indexes = _of_contents(held, components)
    sizes = dict(found := _sizes(variables))
    if len(sizes) != len(found) or set(_names(dims)) != sizes.keys():
        raise ValueError("the variables do not fit the dimensions of their dataset")
    if not indexes.keys() <= set(_names(coords)) <= variables.keys():
        raise ValueError("the coordinates do not fit their dataset")
    ordered = {dim: sizes[dim] for dim in dims}
    dataset = Dataset._construct_direct(variables, set(coords), ordered, indexes=indexes)
    return _with_notes(dataset, notes)


def _sizes(variables: Any) -> set[tuple[str, int]]:
    return {
        pair
        for variable in variables.values()
        for pair in zip(variable.dims, variable.shape, strict=True)
    }


_COMPONENTS = (tuple, object, numpy.ndarray | None, tuple)
SHAPES: Final[dict[type, Shape]] = {
    **{
        kind: checked_shape(_COMPONENTS, _encode_variable, partial(_decode_variable, kind))
        for kind in (Variable, IndexVariable)
    },
    DataArray: checked_shape(
        (Variable | IndexVariable, object, dict, list), _encode_array, _decode_array
    ),
    Dataset: checked_shape((dict, list, list, list, tuple), _encode_dataset, _decode_dataset),
}
