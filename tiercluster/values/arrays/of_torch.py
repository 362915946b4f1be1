"""Serialization of PyTorch's dense tensors.

The elements are stored as an array of bytes, because numpy lacks dtypes such as bfloat16.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any, Final, NamedTuple

import numpy
import torch

from tiercluster.values.allowed import checked_text, require_type
from tiercluster.values.classes import WouldBeLost, check_no_added_attributes
from tiercluster.values.shapes import Shape, checked_shape

from .of_numpy import array_key

MAX_DIMENSIONS: Final = 64
_DTYPES_BY_NAME = {
    str(dtype): dtype for dtype in vars(torch).values() if type(dtype) is torch.dtype
}
_SUPPORTED_DTYPES = frozenset(
    _DTYPES_BY_NAME.get(f"torch.{name}")
    for name in (
        *("bool", "int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64"),
        *("bfloat16", "float16", "float32", "float64", "complex64", "complex128"),
        *("float8_e4m3fn", "float8_e4m3fnuz", "float8_e5m2", "float8_e5m2fnuz"),
    )
)


class _TensorState(NamedTuple):
    """The components of a tensor, in the order in which they are stored.

    Attributes:
        dtype: The type of the elements.
        shape: The sizes of the dimensions, listed in ``dimension_order``.
        dimension_order: The dimensions from outermost to innermost in memory.
        data: The elements, as a flat numpy array of bytes.
        is_conj: Whether the tensor is a lazily conjugated view of ``data``.
        is_neg: Whether the tensor is a lazily negated view of ``data``.
        requires_grad: The tensor's attribute of that name.
        grad: The tensor's gradient, or None.
    """

    dtype: Any
    shape: Any
    dimension_order: list[int]
    data: Any
    is_conj: bool
    is_neg: bool
    requires_grad: bool
    grad: Any


def _read_state(tensor: Any) -> _TensorState:
    """Take a tensor apart, copying its elements only if they are on a GPU or have gaps."""
    _check_no_autograd_graph(tensor)

    # Only an ordinary dense tensor is fully described by its bytes.
    if tensor.is_nested or tensor.layout is not torch.strided:
        raise TypeError("the tensor is sparse or nested; use to_dense() or unbind()")
    if tensor.is_meta:
        raise TypeError("a tensor on the meta device has no data; use its shape")
    if tensor.dtype not in _SUPPORTED_DTYPES:
        raise TypeError(f"{tensor.dtype} is not supported; use to() or dequantize()")
    if any(getattr(tensor, "names", ())):
        raise TypeError("the names of the tensor's dimensions would be lost; use rename(None)")

    # PyTorch can conjugate or negate a tensor lazily, by only setting a flag. We store those flags
    # separately, so clear them to get at the elements as they are in memory.
    is_conj = tensor.is_conj()
    is_neg = tensor.is_neg()
    elements = _toggle_lazy_flags(tensor.detach(), conjugate=is_conj, negate=is_neg)

    # Putting the dimensions in memory order avoids copying a tensor that is merely transposed.
    dimension_order = _dimensions_in_memory_order(elements)
    if elements.is_contiguous():
        elements = elements.cpu()
    else:
        elements = elements.permute(dimension_order).cpu().contiguous()

    # View the elements as bytes. ``Tensor.numpy()`` would stop the caller from resizing the tensor.
    flat_elements = elements.as_strided(size=[elements.numel()], stride=[1])
    data = numpy.from_dlpack(flat_elements.view(torch.uint8))

    return _TensorState(
        dtype=tensor.dtype,
        shape=elements.shape,
        dimension_order=dimension_order,
        data=data,
        is_conj=is_conj,
        is_neg=is_neg,
        requires_grad=tensor.requires_grad,
        grad=tensor.grad,
    )


def _check_no_autograd_graph(tensor: Any) -> None:
    if tensor.grad_fn is not None or tensor._backward_hooks or tensor._post_accumulate_grad_hooks:
        raise WouldBeLost(
            "the tensor has an autograd graph or hooks, and gradients cannot flow through a "
            "cache; if none are needed, detach() it or compute it under torch.no_grad()"
        )


def _check_is_on_cpu(tensor: Any) -> None:
    if tensor.device.type != "cpu":
        raise WouldBeLost(
            f"the tensor is on {tensor.device}, which another machine may not have; use cpu()"
        )


def _toggle_lazy_flags(tensor: Any, *, conjugate: bool, negate: bool) -> Any:
    """Return a view of the tensor with its lazy conjugate and negative flags flipped as asked."""
    if conjugate:
        tensor = tensor.conj()
    if negate:
        tensor = torch._neg_view(tensor)
    return tensor


def _dimensions_in_memory_order(tensor: Any) -> list[int]:
    """Return the tensor's dimensions from outermost to innermost in memory.

    For example, that is ``[0, 2, 3, 1]`` for images in the ``channels_last`` format.
    """
    default_order = list(range(tensor.ndim))
    if tensor.is_contiguous():
        return default_order

    order_by_stride = sorted(default_order, key=tensor.stride, reverse=True)
    if tensor.permute(order_by_stride).is_contiguous():
        return order_by_stride

    # The elements have gaps or overlap, so they will be copied in the default order.
    return default_order


def _tensor_key(tensor: Any) -> list[Any]:
    """Return the values that identify a tensor in a cache key.

    The list is flat and mostly holds strings and numbers, which are the quickest to hash. That
    matters because a model has hundreds of tensors.
    """
    state = _read_state(tensor)
    sizes = _validate_dimensions(state.shape)
    layout = f"{state.dtype} {tensor.device} {sizes} {state.dimension_order}"

    key = [layout, *array_key(state.data)]
    key += [state.is_conj, state.is_neg, state.requires_grad, state.grad]
    for name, value in vars(tensor).copy().items():
        # `torch.compile` sets this on weights when it first uses them, which is not a real change.
        if name != "_dynamo_static_input_type":
            key += [name, value]
    return key


def _reduce_for_pickle(tensor: Any) -> Any:
    """Return a pickle reduction for a tensor, or NotImplemented to use PyTorch's own.

    PyTorch's pickle drops the graph and the gradient, and its data cannot be memory-mapped.
    """
    _check_no_autograd_graph(tensor)
    _check_is_on_cpu(tensor)
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter):  # We cannot rebuild a subclass.
        return NotImplemented

    try:
        state = _read_state(tensor)
    except TypeError:  # The tensor is sparse, quantized or otherwise unsupported.
        return NotImplemented
    return _unpickled, (type(tensor), list(state), vars(tensor))


# Stored pickles refer to this function, so its name and its parameters must not change.
def _unpickled(cls: type, components: list[Any], user_attributes: dict[str, Any]) -> Any:
    tensor = _decode_tensor(cls, *components)
    vars(tensor).update(user_attributes)
    return tensor


def _encode_tensor(tensor: Any) -> list[Any]:
    """Return the components of a tensor, after checking that they can be read back."""
    _check_is_on_cpu(tensor)
    # PyTorch itself keeps nothing in a tensor's ``__dict__``.
    check_no_added_attributes(tensor, lambda name: False, "store its detach()")

    state = _read_state(tensor)
    _validate_state(state)
    return list(state)


def _decode_tensor(cls: type, *components: Any) -> Any:
    """Rebuild a `Tensor` or a `Parameter` from untrusted components, sharing their memory."""
    state = _TensorState(*components)
    _validate_state(state)

    # A tensor that is created in inference mode could never be used for training.
    with torch.inference_mode(mode=False):
        if len(state.data) > 0:
            tensor: Any = torch.frombuffer(state.data, dtype=state.dtype).view(state.shape)
        else:  # `frombuffer` refuses an empty buffer.
            tensor = torch.empty(state.shape, dtype=state.dtype, device="cpu")

        # Put the dimensions back in their original order.
        order = state.dimension_order
        inverse_order = [order.index(dimension) for dimension in range(len(order))]
        tensor = tensor.permute(inverse_order)

        tensor = _toggle_lazy_flags(tensor, conjugate=state.is_conj, negate=state.is_neg)
        tensor = tensor.detach().requires_grad_(state.requires_grad)
        if cls is not torch.Tensor:
            tensor = cls(tensor, state.requires_grad)
        tensor.grad = state.grad
    return tensor


def _validate_state(state: _TensorState) -> None:
    """Raise ValueError unless a tensor's dtype, shape, order of dimensions and data agree."""
    if state.dtype not in _SUPPORTED_DTYPES:
        raise ValueError("a tensor has an invalid dtype or order of dimensions")

    order = _validate_dimensions(state.dimension_order)
    if sorted(order) != list(range(len(state.shape))):
        raise ValueError("a tensor has an invalid dtype or order of dimensions")

    data = state.data
    expected_bytes = math.prod(state.shape) * state.dtype.itemsize
    has_negative_size = any(size < 0 for size in state.shape)
    if has_negative_size or data.dtype != numpy.uint8 or data.shape != (expected_bytes,):
        raise ValueError("a tensor does not have the size that its shape says")

    # PyTorch counts true elements by adding up their bytes, so any other value would be miscounted.
    if state.dtype is torch.bool and data.max(initial=0) > 1:
        raise ValueError("a boolean tensor has bytes other than 0 and 1")


def _validate_dimensions(numbers: Any) -> list[int]:
    """Return a number for each dimension as a list, checking their count and their type."""
    if len(numbers) > MAX_DIMENSIONS:
        raise ValueError(f"a tensor has more than {MAX_DIMENSIONS} dimensions; reshape() it")
    return [require_type(int, number) for number in numbers]


def _make_tensor_shape(cls: type) -> Shape:
    shape = checked_shape(
        (torch.dtype, torch.Size, list, numpy.ndarray, bool, bool, bool, torch.Tensor | None),
        encode=_encode_tensor,
        decode=partial(_decode_tensor, cls),
        key=_tensor_key,
    )
    return shape._replace(pickled=_reduce_for_pickle)


SHAPES: Final[dict[type, Shape]] = {
    torch.Tensor: _make_tensor_shape(torch.Tensor),
    torch.nn.Parameter: _make_tensor_shape(torch.nn.Parameter),
    torch.Size: checked_shape(
        (list,),
        encode=lambda size: [_validate_dimensions(size)],
        decode=lambda sizes: torch.Size(_validate_dimensions(sizes)),
    ),
    torch.dtype: checked_shape(
        (str,),
        encode=lambda dtype: [str(dtype)],
        decode=lambda name: _DTYPES_BY_NAME[checked_text(name)],
    ),
    torch.device: checked_shape(
        (str,),
        encode=lambda device: [str(device)],
        decode=lambda name: torch.device(checked_text(name)),
    ),
}
