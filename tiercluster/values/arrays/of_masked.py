"""numpy's masked arrays: the data, also beneath the mask, the mask and the fill value."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from numpy import asarray, ma, ndarray

from tiercluster.values.classes import check_no_added_attributes
from tiercluster.values.shapes import Shape, checked_shape

_OWN = frozenset(vars(ma.array([0])))


def _state(array: Any) -> list[Any]:
    mask = None if array._mask is ma.nomask else asarray(array._mask)
    fill = None if array._fill_value is None else asarray(array._fill_value)
    return [array.data, mask, fill, bool(array.hardmask)]


def _key(array: Any) -> list[Any]:
    data, mask, fill, is_hard = _state(array)
    if fill is None:  # numpy fills it in on first use
        fill = asarray(ma.array(data).fill_value)
    added = {name: value for name, value in vars(array).items() if name not in _OWN}
    return [data, mask, fill, is_hard, added]


def _encode(array: Any) -> list[Any]:
    check_no_added_attributes(array, _OWN.__contains__, "store it separately")
    _decode(*(components := _state(array)))  # run the reader's checks
    return components


def _pickled(array: Any) -> Any:
    """Return a pickle reduction for a masked array, or NotImplemented to use NumPy's own.

    NumPy's pickle makes a hard mask soft, and its data cannot be memory-mapped.
    """
    if type(array) is ma.MaskedArray:
        with suppress(ValueError):
            return _decode, tuple(_encode(array))
    return NotImplemented


def _decode(data: Any, mask: Any, fill: Any, is_hard: bool) -> Any:
    # numpy builds a fill value for a dtype with fields, which can be huge if the array is empty.
    is_unpaid = data.dtype.names and (fill is None or fill.dtype != data.dtype)
    if is_unpaid or (fill is not None and fill.ndim):
        raise ValueError("the fill value does not fit its array; set fill_value")
    layout = data.shape, ma.make_mask_descr(data.dtype)
    if mask is not None and (mask.shape, mask.dtype) != layout:
        raise ValueError("the mask does not fit its array")
    # Bypass the constructor, which would convert the mask and the fill value.
    array = data.view(ma.MaskedArray)
    array._mask = ma.nomask if mask is None else mask
    array._fill_value = fill
    array._hardmask = is_hard
    return array


SHAPES: Final[dict[type, Shape]] = {
    ma.MaskedArray: checked_shape(
        (ndarray, ndarray | None, ndarray | None, bool), _encode, _decode, _key
    )._replace(pickled=_pickled),
    type(ma.masked): checked_shape((), lambda masked: (), lambda: ma.masked),
}
