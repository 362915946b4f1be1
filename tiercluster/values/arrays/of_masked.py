"""Serialization of numpy's masked arrays, including the data that the mask hides."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from numpy import asarray, ma, ndarray

from tiercluster.values.classes import check_no_added_attributes
from tiercluster.values.shapes import Shape, checked_shape

_NUMPY_ATTRIBUTES = frozenset(vars(ma.array([0])))


class _MaskedState(NamedTuple):
    """The components of a masked array, in the order in which they are stored."""

    data: Any
    mask: Any  # None if the array has no mask
    fill_value: Any  # None until it is set or first used
    is_hard_mask: bool


def _read_state(array: Any) -> _MaskedState:
    return _MaskedState(
        data=array.data,
        mask=None if array._mask is ma.nomask else asarray(array._mask),
        fill_value=None if array._fill_value is None else asarray(array._fill_value),
        is_hard_mask=bool(array.hardmask),
    )


def _masked_array_key(array: Any) -> list[Any]:
    """Return the values that identify a masked array in a cache key."""
    state = _read_state(array)

    fill_value = state.fill_value
    if fill_value is None:
        # numpy fills in the default lazily, on first use. Use it now, so the key stays the same.
        default_fill_value = ma.array(state.data).fill_value
        fill_value = asarray(default_fill_value)

    user_attributes = {
        name: value for name, value in vars(array).items() if name not in _NUMPY_ATTRIBUTES
    }
    return [state.data, state.mask, fill_value, state.is_hard_mask, user_attributes]


def _encode(array: Any) -> list[Any]:
    """Return the components of a masked array, after checking that they can be read back."""
    check_no_added_attributes(array, lambda name: name in _NUMPY_ATTRIBUTES, "store it separately")
    state = _read_state(array)
    _decode(state.data, state.mask, state.fill_value, state.is_hard_mask)
    return list(state)


def _reduce_for_pickle(array: Any) -> Any:
    """Return a pickle reduction for a masked array, or NotImplemented to use numpy's own.

    numpy's pickle makes a hard mask soft, and its data cannot be memory-mapped.
    """
    if type(array) is not ma.MaskedArray:  # `_decode` cannot rebuild a subclass.
        return NotImplemented

    try:
        components = _encode(array)
    except ValueError:
        return NotImplemented
    return _decode, tuple(components)


# Stored pickles refer to this function, so its name and its parameters must not change.
def _decode(data: Any, mask: Any, fill_value: Any, is_hard_mask: bool) -> Any:
    """Rebuild a masked array, raising ValueError if the mask or fill value does not fit it."""
    # A structured array must bring its own fill value. Otherwise numpy would build one, which can
    # be huge even though the array is empty.
    is_structured = bool(data.dtype.names)
    if is_structured and (fill_value is None or fill_value.dtype != data.dtype):
        raise ValueError(
            "the fill_value of a masked array does not fit the array; set it to a single value of "
            "the array's dtype"
        )
    if fill_value is not None and fill_value.ndim > 0:
        raise ValueError(
            "the fill_value of a masked array does not fit the array; set it to a single value of "
            "the array's dtype"
        )

    mask_dtype = ma.make_mask_descr(data.dtype)
    if mask is not None and (mask.shape != data.shape or mask.dtype != mask_dtype):
        raise ValueError("the mask does not fit its array")

    # Bypass the constructor, which would convert the mask and the fill value.
    array = data.view(ma.MaskedArray)
    array._mask = ma.nomask if mask is None else mask
    array._fill_value = fill_value
    array._hardmask = is_hard_mask
    return array


_COMPONENT_TYPES = (ndarray, ndarray | None, ndarray | None, bool)
_ARRAY_SHAPE = checked_shape(_COMPONENT_TYPES, _encode, _decode, key=_masked_array_key)
SHAPES: Final[dict[type, Shape]] = {
    ma.MaskedArray: _ARRAY_SHAPE._replace(pickled=_reduce_for_pickle),
    type(ma.masked): checked_shape((), encode=lambda masked: (), decode=lambda: ma.masked),
}
