"""SciPy's sparse arrays and matrices, as the arrays of their own format.

SciPy's native code follows indices without checking them. Its ``check_format`` is not enough: it
skips a matrix whose last pointer is not positive.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import numpy
from scipy import sparse

from tiercluster.values.allowed import require_type
from tiercluster.values.classes import check_no_added_attributes
from tiercluster.values.shapes import Shape, checked_shape

_INDEXES = {
    **dict.fromkeys(("csr", "csc", "bsr"), ("indices", "indptr")),
    "coo": ("coords",),
    "dia": ("offsets",),
}
_MAX_INT32 = 2**31 - 1
_MAX_INT64 = 2**63 - 1
_OWN = {
    *("_shape", "data", "maxprint"),
    *("has_canonical_format", "_has_canonical_format", "_has_sorted_indices"),
}


def _is_own(array: Any, name: str) -> bool:
    return name in _OWN or name in _INDEXES[array.format]


def _state(array: Any) -> list[Any]:
    """Return a sparse array's shape, data, index arrays, canonical flag and ``maxprint``.

    The flag is False except for the COO format, because the other formats compute it on demand.
    """
    is_coo = array.format == "coo"
    indexes = array.coords if is_coo else [getattr(array, name) for name in _INDEXES[array.format]]
    is_canonical = is_coo and bool(array.has_canonical_format)
    return [tuple(map(int, array.shape)), array.data, list(indexes), is_canonical, array.maxprint]


def _key(array: Any) -> list[Any]:
    added = {name: value for name, value in vars(array).items() if not _is_own(array, name)}
    return [*_state(array), added]


def _encode(array: Any) -> list[Any]:
    check_no_added_attributes(array, partial(_is_own, array), "store it separately")
    _decode(type(array), *(components := _state(array)))  # run the reader's checks
    return components


def _decode(
    kind: Any, shape: Any, data: Any, indexes: list[Any], is_canonical: bool, maxprint: int
) -> Any:
    _check(kind._format, shape, data, indexes)
    held = [tuple(indexes)] if kind._format == "coo" else indexes
    array = kind((data, *held), shape=shape, copy=False)
    # The constructor may have narrowed the dtype of the indexes. After `_check`, no value changes.
    vars(array).update(zip(_INDEXES[kind._format], held, strict=True), maxprint=maxprint)
    if kind._format == "coo":
        # A false flag is no reason to refuse an array: assigning to ``row`` or ``col`` leaves it.
        array.has_canonical_format = is_canonical and not _has_duplicates(indexes)
    return array


def _check(layout: str, shape: Any, data: Any, indexes: list[Any]) -> None:
    _require(shape and all(require_type(int, size) >= 0 for size in shape), "shape")
    _require(data.dtype.kind in "biufc" and data.dtype.isnative, "dtype")
    _require(data.ndim == {"bsr": 3, "dia": 2}.get(layout, 1), "data")
    longest = max(shape)
    for index in indexes:
        _require(
            require_type(numpy.ndarray, index).ndim == 1 and index.dtype in ("i4", "i8"),
            "index type",
        )
        _require(longest <= numpy.iinfo(index.dtype).max, "index type")
    match layout:
        case "coo":
            for index, size in zip(indexes, shape, strict=True):
                _check_index(index, len(data), 0, size)
        case "dia":
            (offsets,) = indexes
            room = _room_for_offsets(max(longest, data.shape[1]))
            _check_index(offsets, len(data), -room, room + 1)
        case "bsr":
            blocks = list(zip(shape, data.shape[1:], strict=True))
            _require(all(block and not size % block for size, block in blocks), "block size")
            _check_compressed([size // block for size, block in blocks], len(data), *indexes)
        case _:
            sizes = shape[::-1] if layout == "csc" else (1, *shape)[-2:]
            _check_compressed(sizes, len(data), *indexes)


def _room_for_offsets(longest: int) -> int:
    """Return the largest safe diagonal offset for a sparse array with this ``longest`` side.

    A diagonal may lie outside of the array. Whatever their dtype, SciPy truncates offsets to 32
    bits if the shape fits in 32 bits, also after a ``resize``. It then sizes buffers by the full
    offsets, but fills them by the truncated offsets. A matrix product sums up to four offsets, or
    two and the length of a side, and that sum must not overflow either.
    """
    most = _MAX_INT32 if longest <= _MAX_INT32 else _MAX_INT64
    return min(most - longest, _MAX_INT32) // 4


def _has_duplicates(coords: list[Any]) -> bool:
    """Return whether any COO coordinate occurs twice.

    Order does not matter: SciPy also flags unsorted arrays as canonical, such as those from DOK.
    """
    if _are_ascending(coords):  # saves the sorting
        return False
    order = numpy.lexsort(coords[::-1])
    return not _are_ascending([axis[order] for axis in coords])


def _are_ascending(coords: list[Any]) -> bool:
    rises: Any = False
    for axis in reversed(coords):
        rises = (axis[:-1] < axis[1:]) | ((axis[:-1] == axis[1:]) & rises)
    return bool(rises.all())


def _check_compressed(sizes: Any, count: int, indices: Any, pointers: Any) -> None:
    major, minor = sizes
    _require(len(pointers) == major + 1 and pointers[0] == 0 and pointers[-1] == count, "indptr")
    _require((pointers[:-1] <= pointers[1:]).all(), "indptr")
    _check_index(indices, count, 0, minor)


def _check_index(index: Any, count: int, start: int, stop: int) -> None:
    _require(len(index) == count, "number of indices")
    _require(not count or (start <= int(index.min()) and int(index.max()) < stop), "index")


def _require(condition: object, what: str) -> None:
    if not condition:
        raise ValueError(f"a sparse array has an invalid {what}; build it with its constructor")


_KINDS = [
    getattr(sparse, f"{layout}_{form}") for layout in _INDEXES for form in ("array", "matrix")
]
_COMPONENTS = (tuple, numpy.ndarray, list, bool, int)
SHAPES: Final[dict[type, Shape]] = {
    kind: checked_shape(_COMPONENTS, _encode, partial(_decode, kind), _key) for kind in _KINDS
}
