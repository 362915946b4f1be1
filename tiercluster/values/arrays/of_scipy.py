"""Serialization of SciPy's sparse arrays and matrices, with validation of their index arrays.

SciPy's native code follows indices without checking them. Its ``check_format`` is not enough: it
skips a matrix whose last pointer is not positive.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final, NamedTuple

import numpy
from scipy import sparse

from tiercluster.values.allowed import require_type
from tiercluster.values.classes import check_no_added_attributes
from tiercluster.values.shapes import Shape, checked_shape

# For each sparse format, the attributes that hold its index arrays.
_INDEX_ATTRIBUTES = {
    "csr": ("indices", "indptr"),
    "csc": ("indices", "indptr"),
    "bsr": ("indices", "indptr"),
    "coo": ("coords",),
    "dia": ("offsets",),
}
_COMMON_ATTRIBUTES = {
    "_shape",
    "data",
    "maxprint",
    "has_canonical_format",
    "_has_canonical_format",
    "_has_sorted_indices",
}
_DATA_DIMENSIONS = {"csr": 1, "csc": 1, "bsr": 3, "coo": 1, "dia": 2}
_NUMERIC_KINDS = "biufc"  # values of ``dtype.kind``
_MAX_INT32 = 2**31 - 1
_MAX_INT64 = 2**63 - 1


class _SparseState(NamedTuple):
    """The components of a sparse array, in the order in which they are stored."""

    shape: tuple[int, ...]
    data: Any
    index_arrays: list[Any]
    is_canonical: bool
    maxprint: int


def _read_state(array: Any) -> _SparseState:
    """Take a sparse array apart, without copying its data or its index arrays."""
    if array.format == "coo":
        index_arrays = list(array.coords)
        is_canonical = bool(array.has_canonical_format)
    else:
        index_arrays = [getattr(array, name) for name in _INDEX_ATTRIBUTES[array.format]]
        is_canonical = False  # These formats compute the flag on demand, so it is not stored.

    return _SparseState(
        shape=tuple(int(size) for size in array.shape),
        data=array.data,
        index_arrays=index_arrays,
        is_canonical=is_canonical,
        maxprint=array.maxprint,
    )


def _is_scipy_attribute(array: Any, name: str) -> bool:
    return name in _COMMON_ATTRIBUTES or name in _INDEX_ATTRIBUTES[array.format]


def _sparse_key(array: Any) -> list[Any]:
    """Return the values that identify a sparse array in a cache key."""
    user_attributes = {
        name: value for name, value in vars(array).items() if not _is_scipy_attribute(array, name)
    }
    return [*_read_state(array), user_attributes]


def _encode_sparse(array: Any) -> list[Any]:
    """Return the components of a sparse array, after checking that they can be read back."""
    check_no_added_attributes(array, partial(_is_scipy_attribute, array), "store it separately")
    state = _read_state(array)
    _decode_sparse(type(array), *state)
    return list(state)


def _decode_sparse(
    cls: Any, shape: Any, data: Any, index_arrays: list[Any], is_canonical: bool, maxprint: int
) -> Any:
    """Rebuild a sparse array of the class ``cls``, after validating its untrusted components."""
    sparse_format = cls._format
    _check_shape_and_dtypes(sparse_format, shape, data, index_arrays)
    _check_index_arrays(sparse_format, shape, data, index_arrays)

    # COO keeps all its index arrays in one tuple. Other formats have an attribute for each.
    index_values = [tuple(index_arrays)] if sparse_format == "coo" else index_arrays
    array = cls((data, *index_values), shape=shape, copy=False)

    # The constructor may have converted the indices to a smaller dtype, so restore the originals.
    for name, value in zip(_INDEX_ATTRIBUTES[sparse_format], index_values, strict=True):
        vars(array)[name] = value
    vars(array)["maxprint"] = maxprint

    if sparse_format == "coo":
        # Correct a wrong flag instead of refusing the array: SciPy itself leaves the flag set when
        # a program assigns to ``row`` or ``col``.
        array.has_canonical_format = is_canonical and not _has_duplicate_coords(index_arrays)
    return array


def _has_duplicate_coords(coords: list[Any]) -> bool:
    """Return whether a COO array has two entries at the same position.

    ``coords`` has an index array for each axis. The entries need not be sorted: SciPy also flags
    unsorted arrays as canonical, such as those that it converts from the DOK format.
    """
    if _are_strictly_ascending(coords):  # The usual case, which needs no sorting.
        return False

    order = numpy.lexsort(coords[::-1])  # `lexsort` sorts by its last key first.
    sorted_coords = [axis[order] for axis in coords]
    return not _are_strictly_ascending(sorted_coords)


def _are_strictly_ascending(coords: list[Any]) -> bool:
    """Return whether each position, such as (row, column), is greater than the one before it."""
    # Compare as tuples do, but for all neighbours at once: a later axis only breaks ties.
    is_ascending: Any = False
    for axis in reversed(coords):
        is_greater = axis[:-1] < axis[1:]
        is_tied = axis[:-1] == axis[1:]
        is_ascending = is_greater | (is_tied & is_ascending)
    return bool(is_ascending.all())


# --- Validation -----------------------------------------------------------------------------------


def _require_valid(what: str, condition: object) -> None:
    if not condition:
        raise ValueError(f"a sparse array has an invalid {what}; build it with its constructor")


def _check_shape_and_dtypes(
    sparse_format: str, shape: Any, data: Any, index_arrays: list[Any]
) -> None:
    """Raise ValueError unless the components of a sparse array have types that SciPy supports."""
    _require_valid("shape", len(shape) > 0 and all(require_type(int, size) >= 0 for size in shape))
    _require_valid("dtype", data.dtype.kind in _NUMERIC_KINDS and data.dtype.isnative)
    _require_valid("data", data.ndim == _DATA_DIMENSIONS[sparse_format])

    longest_side = max(shape)
    for indices in index_arrays:
        require_type(numpy.ndarray, indices)
        _require_valid("index type", indices.ndim == 1 and indices.dtype in ("int32", "int64"))
        _require_valid("index type", longest_side <= numpy.iinfo(indices.dtype).max)


def _check_index_arrays(sparse_format: str, shape: Any, data: Any, index_arrays: list[Any]) -> None:
    """Raise ValueError if an index would make SciPy read or write out of bounds."""
    entry_count = len(data)
    match sparse_format:
        case "coo":
            for indices, size in zip(index_arrays, shape, strict=True):
                _check_indices(indices, entry_count, start=0, stop=size)
        case "dia":
            (offsets,) = index_arrays
            diagonal_length = data.shape[1]
            max_offset = _max_diagonal_offset(longest_side=max(*shape, diagonal_length))
            _check_indices(offsets, entry_count, start=-max_offset, stop=max_offset + 1)
        case "bsr":
            shape_in_blocks = _shape_in_blocks(shape, block_shape=data.shape[1:])
            _check_compressed_rows(shape_in_blocks, entry_count, index_arrays)
        case "csc":
            # CSC has the same layout as the transposed matrix in CSR.
            _check_compressed_rows(shape[::-1], entry_count, index_arrays)
        case _:
            # In CSR, an array of one dimension is laid out as a single row.
            matrix_shape = (1, shape[0]) if len(shape) == 1 else shape[-2:]
            _check_compressed_rows(matrix_shape, entry_count, index_arrays)


def _shape_in_blocks(shape: Any, block_shape: Any) -> list[int]:
    """Return the number of blocks along each axis of a BSR array, which they must fill exactly."""
    block_counts = []
    for size, block_size in zip(shape, block_shape, strict=True):
        _require_valid("block size", block_size > 0 and size % block_size == 0)
        block_counts.append(size // block_size)
    return block_counts


def _max_diagonal_offset(longest_side: int) -> int:
    """Return the largest offset of a diagonal that cannot overflow SciPy's native integers.

    A diagonal may lie outside of the array, so the shape alone does not limit its offset.
    """
    max_index = _MAX_INT32 if longest_side <= _MAX_INT32 else _MAX_INT64

    # Limit offsets to 32 bits even in a huge array. If ``resize()`` later makes the array small,
    # SciPy truncates them to 32 bits in some places only, and could then overrun its buffers.
    headroom = min(max_index - longest_side, _MAX_INT32)

    # A matrix product adds up to four offsets, or two offsets and the length of a side.
    return headroom // 4


def _check_compressed_rows(shape: Any, entry_count: int, index_arrays: list[Any]) -> None:
    """Raise ValueError unless the index arrays describe a valid CSR matrix of this shape.

    In that format, the entries of row ``i`` are those from ``indptr[i]`` to ``indptr[i + 1]``.
    """
    column_indices, indptr = index_arrays
    row_count, column_count = shape

    _require_valid("indptr", len(indptr) == row_count + 1)
    _require_valid("indptr", indptr[0] == 0 and indptr[-1] == entry_count)
    _require_valid("indptr", (indptr[:-1] <= indptr[1:]).all())
    _check_indices(column_indices, entry_count, start=0, stop=column_count)


def _check_indices(indices: Any, entry_count: int, *, start: int, stop: int) -> None:
    """Raise ValueError unless there is one index for each entry, within ``range(start, stop)``."""
    _require_valid("number of indices", len(indices) == entry_count)
    if entry_count > 0:
        _require_valid("index", start <= int(indices.min()) and int(indices.max()) < stop)


_SPARSE_CLASSES = [
    getattr(sparse, f"{sparse_format}_{suffix}")
    for sparse_format in _INDEX_ATTRIBUTES
    for suffix in ("array", "matrix")
]
_COMPONENT_TYPES = (tuple, numpy.ndarray, list, bool, int)
SHAPES: Final[dict[type, Shape]] = {
    cls: checked_shape(
        _COMPONENT_TYPES, _encode_sparse, partial(_decode_sparse, cls), key=_sparse_key
    )
    for cls in _SPARSE_CLASSES
}
