"""Serialization of xarray's variables, arrays and datasets, with their metadata and indexes.

They are rebuilt without xarray's alignment, which would hash and compare untrusted labels. The
labels of an indexed coordinate are stored only once, in its index.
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

_STRING_DTYPE_KIND = "T"  # the ``kind`` of numpy's ``StringDType``


def _check_names_are_strings(names: Any) -> None:
    if not are_strings(names):
        raise ValueError("names of dimensions and variables must be strings; rename() them")


def _encode_dtype(dtype: Any) -> Any:
    """Return an empty array of this dtype, which is the form in which a dtype is stored.

    Return None for pandas's own dtypes and numpy's ``StringDType``, which the reader derives from
    the pandas index.
    """
    if isinstance(dtype, numpy.dtype) and dtype.kind != _STRING_DTYPE_KIND:
        return numpy.empty(0, dtype)
    return None


def _decode_dtype(stored_dtype: Any, pandas_index: Any) -> Any:
    if stored_dtype is None:
        return pandas_index.dtype
    return require_type(numpy.ndarray, stored_dtype).dtype


# --- Metadata: ``attrs`` and ``encoding`` ---------------------------------------------------------


def _encode_metadata(owner: Any) -> tuple[Any, ...]:
    """Return the ``attrs`` and ``encoding`` of a variable or dataset, and the encoding's dtype.

    A dtype object cannot be stored in a dict, so it is taken out of the encoding.
    """
    encoding = owner.encoding
    stored_dtype = _encode_dtype(encoding.get("dtype"))
    if stored_dtype is not None:
        encoding = encoding | {"dtype": None}

    _check_dtype_entries(owner.attrs, encoding)  # Refuse now what a reader would refuse.
    return owner.attrs, encoding, stored_dtype


def _restore_metadata(owner: Any, metadata: Any) -> None:
    """Set the ``attrs`` and ``encoding`` of a variable or dataset from their stored form."""
    attrs, encoding, stored_dtype = require_type(tuple, metadata)
    owner.attrs = require_type(dict, attrs)
    owner.encoding = require_type(dict, encoding)
    _check_dtype_entries(attrs, encoding)

    if stored_dtype is not None:
        owner.encoding["dtype"] = require_type(numpy.ndarray, stored_dtype).dtype


def _check_dtype_entries(attrs: Any, encoding: Any) -> None:
    """Raise ValueError if a "dtype" entry in the metadata could crash numpy's dtype parser.

    xarray passes those entries to numpy when it writes or reads a file.
    """
    if not isinstance(encoding.get("dtype"), str | None):
        raise ValueError("encoding['dtype'] of an xarray object must be a numpy dtype, or its name")

    for dtype_name in (attrs.get("dtype"), encoding.get("dtype")):
        if isinstance(dtype_name, str):
            check_dtype_names(dtype_name)


# --- Variables ------------------------------------------------------------------------------------


def _encode_variable(variable: Any) -> list[Any]:
    """Return a variable's dimensions, data, dtype (only if its data is an index) and metadata."""
    _check_names_are_strings(variable.dims)

    backing_data = variable._data
    stored_dtype = None
    if isinstance(backing_data, PandasIndexingAdapter):
        # The data is a pandas index, or one level of a MultiIndex.
        data = backing_data.array
        level = getattr(backing_data, "level", None)
        if level is not None:
            data = data.get_level_values(level)
        stored_dtype = _encode_dtype(backing_data.dtype)
    elif not variable._in_memory and isinstance(variable.dtype, numpy.dtype):
        raise TypeError("its data is lazy, or not a numpy array; use compute() or as_numpy()")
    elif isinstance(backing_data, numpy.generic):  # a numpy scalar
        data = numpy.asarray(backing_data)
    else:
        data = variable.data

    return [variable.dims, data, stored_dtype, _encode_metadata(variable)]


def _decode_variable(cls: Any, dims: Any, data: Any, stored_dtype: Any, metadata: Any) -> Any:
    """Rebuild a `Variable` or an `IndexVariable` from untrusted components."""
    is_extension_array = isinstance(data, pandas.api.extensions.ExtensionArray)
    is_array = is_extension_array or type(data) is numpy.ndarray
    if isinstance(data, pandas.Index):
        data = PandasIndexingAdapter(data, _decode_dtype(stored_dtype, data))
    elif cls is IndexVariable or not is_array:
        raise ValueError(f"a variable cannot hold a {type(data).__name__}")

    if len(dims) != data.ndim:
        raise ValueError("a variable does not have one name for each dimension")
    _check_names_are_strings(dims)

    # The fast path takes the data as it is, but xarray has to wrap an extension array.
    variable = cls(dims, data, fastpath=not is_extension_array)
    _restore_metadata(variable, metadata)
    return variable


# --- Indexes --------------------------------------------------------------------------------------


def _encode_index(index: Any) -> tuple[Any, ...]:
    """Return an xarray index's dimension, its pandas index, and the dtype of each level."""
    if type(index) is PandasIndex:
        dtypes = [index.coord_dtype]
    elif type(index) is PandasMultiIndex:
        dtypes = [index.level_coords_dtype[name] for name in index.index.names]
    else:
        raise TypeError(f"its {type(index).__name__} is not supported; use drop_indexes()")

    stored_dtypes = [_encode_dtype(dtype) for dtype in dtypes]
    return index.dim, index.index, stored_dtypes


def _decode_index(stored_index: Any) -> Any:
    """Rebuild an xarray index from the untrusted result of `_encode_index`."""
    dim, pandas_index, stored_dtypes = require_type(tuple, stored_index)
    if not isinstance(pandas_index, pandas.Index):
        raise ValueError(f"expected an index, found {type(pandas_index).__name__}")
    _check_names_are_strings([dim, *pandas_index.names])

    levels = getattr(pandas_index, "levels", [pandas_index])  # A flat index is its only level.
    dtypes_by_name = {}
    for level, stored_dtype in zip(levels, require_type(list, stored_dtypes), strict=True):
        dtypes_by_name[level.name] = _decode_dtype(stored_dtype, level)

    if type(pandas_index) is pandas.MultiIndex:
        return PandasMultiIndex(pandas_index, dim, dtypes_by_name)
    return PandasIndex(pandas_index, dim, dtypes_by_name[pandas_index.name], fastpath=True)


def _encode_variables_and_indexes(variables: Any, indexes: Any) -> tuple[dict[str, Any], list[Any]]:
    """Return the stored form of the variables and the indexes of an array or a dataset.

    Both arguments are mappings by name. For a coordinate with an index only the metadata is stored,
    because the index already holds its labels.
    """
    stored_variables = {
        name: _encode_metadata(variable) if name in indexes else variable
        for name, variable in variables.items()
    }

    # All the levels of a MultiIndex share one index object, which is stored once.
    distinct_indexes = {id(index): index for index in indexes.values()}
    stored_indexes = [_encode_index(index) for index in distinct_indexes.values()]

    # Refuse now what a reader would refuse, or would get back with another dtype.
    decoded_variables, _ = _decode_variables_and_indexes(stored_variables, stored_indexes)
    for name in indexes:
        dtype = variables[name].dtype
        decoded_dtype = decoded_variables[name].dtype
        if decoded_dtype != dtype:
            raise TypeError(
                f"its coordinate {name!r} has the dtype {dtype}, but would be read back as "
                f"{decoded_dtype}; convert it with astype()"
            )
    return stored_variables, stored_indexes


def _decode_variables_and_indexes(
    stored_variables: dict[str, Any], stored_indexes: list[Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Rebuild the variables and the indexes of an array or a dataset, as two dicts by name."""
    _check_names_are_strings(stored_variables)
    variables = dict(stored_variables)
    indexes = {}

    # For an indexed coordinate, only metadata was stored. Its index recreates the variable.
    for stored_index in stored_indexes:
        index = _decode_index(stored_index)
        for name, coordinate in index.create_variables().items():
            _restore_metadata(coordinate, metadata=variables.get(name))
            variables[name] = coordinate
            indexes[name] = index

    for variable in variables.values():
        if type(variable) not in (Variable, IndexVariable):
            raise ValueError("a coordinate lacks its index")
    return variables, indexes


# --- Arrays and datasets --------------------------------------------------------------------------


def _encode_data_array(array: Any) -> list[Any]:
    (name,) = checked_keys([array.name])
    stored_coords, stored_indexes = _encode_variables_and_indexes(array._coords, array._indexes)
    return [array.variable, name, stored_coords, stored_indexes]


def _decode_data_array(variable: Any, name: Any, stored_coords: Any, stored_indexes: Any) -> Any:
    """Rebuild a `DataArray`, raising ValueError unless its coordinates match its dimensions."""
    coords, indexes = _decode_variables_and_indexes(stored_coords, stored_indexes)
    checked_keys([name])  # xarray will hash the name.

    if not _dimension_sizes(coords).issubset(variable.sizes.items()):
        raise ValueError("the coordinates do not fit their array")
    return DataArray(variable, coords, name=name, indexes=indexes, fastpath=True)


def _encode_dataset(dataset: Any) -> list[Any]:
    """Return a dataset's variables, indexes, coordinate names, dimension names and metadata."""
    variables, indexes = _encode_variables_and_indexes(dataset.variables, dataset._indexes)

    # The sizes are not stored: a reader takes them from the variables.
    sizes_from_variables = dict(_dimension_sizes(dataset.variables))
    if sizes_from_variables != dict(dataset.sizes):
        raise TypeError("it has a dimension that no variable uses; use drop_dims()")

    coord_names = list(dataset.coords)
    dims = list(dataset.sizes)
    return [variables, indexes, coord_names, dims, _encode_metadata(dataset)]


def _decode_dataset(
    stored_variables: Any, stored_indexes: Any, coord_names: Any, dims: Any, metadata: Any
) -> Any:
    """Rebuild a `Dataset` from untrusted components, raising ValueError if they do not agree."""
    variables, indexes = _decode_variables_and_indexes(stored_variables, stored_indexes)

    # The variables must agree about each size, and have exactly the stored dimensions.
    size_pairs = _dimension_sizes(variables)
    sizes = dict(size_pairs)
    if len(sizes) != len(size_pairs):  # A dimension occurs with two sizes.
        raise ValueError("the variables do not fit the dimensions of their dataset")

    _check_names_are_strings(dims)
    if set(dims) != sizes.keys():
        raise ValueError("the variables do not fit the dimensions of their dataset")
    ordered_sizes = {dim: sizes[dim] for dim in dims}

    # Each index must belong to a coordinate, and each coordinate must be a variable.
    _check_names_are_strings(coord_names)
    coords = set(coord_names)
    if not (coords.issuperset(indexes) and coords.issubset(variables)):
        raise ValueError("the coordinates do not fit their dataset")

    dataset = Dataset._construct_direct(variables, coords, ordered_sizes, indexes=indexes)
    _restore_metadata(dataset, metadata)
    return dataset


def _dimension_sizes(variables: Any) -> set[tuple[str, int]]:
    """Return each pair of a dimension's name and size that occurs in any of the variables."""
    pairs: set[tuple[str, int]] = set()
    for variable in variables.values():
        pairs.update(zip(variable.dims, variable.shape, strict=True))
    return pairs


def _make_variable_shape(cls: type) -> Shape:
    return checked_shape(
        (tuple, object, numpy.ndarray | None, tuple),
        encode=_encode_variable,
        decode=partial(_decode_variable, cls),
    )


SHAPES: Final[dict[type, Shape]] = {
    Variable: _make_variable_shape(Variable),
    IndexVariable: _make_variable_shape(IndexVariable),
    DataArray: checked_shape(
        (Variable | IndexVariable, object, dict, list),
        encode=_encode_data_array,
        decode=_decode_data_array,
    ),
    Dataset: checked_shape(
        (dict, list, list, list, tuple), encode=_encode_dataset, decode=_decode_dataset
    ),
}
