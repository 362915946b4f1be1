"""PyTorch's dense tensors, as an array of bytes: numpy lacks dtypes such as bfloat16."""

from __future__ import annotations

import math
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, Final

import numpy
import torch

from tiercluster.values.allowed import checked_text, require_type
from tiercluster.values.classes import WouldBeLost, check_no_added_attributes
from tiercluster.values.shapes import Shape, checked_shape

from .of_numpy import array_key

MAX_DIMENSIONS: Final = 64
_DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if type(dtype) is torch.dtype}
_PLAIN = frozenset(
    _DTYPES.get(f"torch.{name}")
    for name in (
        *("bool", "int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64"),
        *("bfloat16", "float16", "float32", "float64", "complex64", "complex128"),
        *("float8_e4m3fn", "float8_e4m3fnuz", "float8_e5m2", "float8_e5m2fnuz"),
    )
)


def _state(tensor: Any) -> list[Any]:
    _check_plain(tensor)
    bare = _toggled(tensor.detach(), tensor.is_conj(), tensor.is_neg())
    order = _order(bare)
    dense = bare.cpu() if bare.is_contiguous() else bare.permute(order).cpu().contiguous()
    # Not ``numpy()``, after which the caller's tensor could never be resized.
    data = numpy.from_dlpack(dense.as_strided([dense.numel()], [1]).view(torch.uint8))
    flags = tensor.is_conj(), tensor.is_neg(), tensor.requires_grad
    return [tensor.dtype, dense.shape, order, data, *flags, tensor.grad]


def _check_no_graph(tensor: Any) -> None:
    if tensor.grad_fn is not None or tensor._backward_hooks or tensor._post_accumulate_grad_hooks:
        raise WouldBeLost(
            "the tensor has an autograd graph or hooks, and gradients cannot flow through a "
            "cache; if none are needed, detach() it or compute it under torch.no_grad()"
        )


def _check_plain(tensor: Any) -> None:
    _check_no_graph(tensor)
    if tensor.is_nested or tensor.layout is not torch.strided:
        raise TypeError("the tensor is sparse or nested; use to_dense() or unbind()")
    if tensor.is_meta:
        raise TypeError("a tensor on the meta device has no data; use its shape")
    if tensor.dtype not in _PLAIN:
        raise TypeError(f"{tensor.dtype} is not supported; use to() or dequantize()")
    if any(getattr(tensor, "names", ())):
        raise TypeError("the names of the tensor's dimensions would be lost; use rename(None)")


def _toggled(tensor: Any, is_conj: bool, is_neg: bool) -> Any:
    """Return a view with the tensor's lazy conjugate and negative bits flipped as requested."""
    tensor = tensor.conj() if is_conj else tensor
    return torch._neg_view(tensor) if is_neg else tensor


def _order(tensor: Any) -> list[int]:
    """Return the dimensions in memory order, as for ``channels_last``; 0, 1, ... if not dense."""
    if tensor.is_contiguous():
        return list(range(tensor.ndim))
    order = sorted(range(tensor.ndim), key=tensor.stride, reverse=True)
    return order if tensor.permute(order).is_contiguous() else sorted(order)


def _key(tensor: Any) -> list[Any]:
    """Return the tensor's components for a cache key.

    Most are primitive values, which are quickest to hash: a model has hundreds of tensors.
    """
    dtype, shape, order, data, *rest = _state(tensor)
    layout = f"{dtype} {tensor.device} {_integers(shape)} {order}"
    added = vars(tensor).copy()
    added.pop("_dynamo_static_input_type", None)  # `torch.compile` marks weights at their first use
    return [layout, *array_key(data), *rest, *chain.from_iterable(added.items())]


def _check_device(tensor: Any) -> None:
    if tensor.device.type != "cpu":
        raise WouldBeLost(f"the tensor is on {tensor.device}, which a reader may lack; use cpu()")


def _pickled(tensor: Any) -> Any:
    """Return a pickle reduction for a tensor, or NotImplemented to use PyTorch's own.

    PyTorch's pickle drops the graph and the gradient, and its data cannot be memory-mapped.
    """
    _check_no_graph(tensor)
    _check_device(tensor)
    if type(tensor) in (torch.Tensor, torch.nn.Parameter):
        with suppress(TypeError):  # it is sparse, quantized or the like
            return _unpickled, (type(tensor), _state(tensor), vars(tensor))
    return NotImplemented


def _unpickled(kind: type, state: list[Any], added: dict[str, Any]) -> Any:
    tensor = _decode(kind, *state)
    vars(tensor).update(added)
    return tensor


def _encode(tensor: Any) -> list[Any]:
    _check_device(tensor)
    check_no_added_attributes(tensor, lambda name: False, "store its detach()")
    _check_layout(*(components := _state(tensor))[:4])  # run the reader's checks
    return components


def _check_layout(dtype: Any, shape: Any, order: list[Any], data: Any) -> None:
    if dtype not in _PLAIN or sorted(_integers(order)) != list(range(len(shape))):
        raise ValueError("a tensor has an invalid dtype or order of dimensions")
    size_bytes = math.prod(shape) * dtype.itemsize
    if min(shape, default=0) < 0 or data.dtype != numpy.uint8 or data.shape != (size_bytes,):
        raise ValueError("a tensor does not have the size that its shape says")
    if dtype is torch.bool and data.max(initial=0) > 1:  # kernels count them by adding them up
        raise ValueError("a boolean tensor has bytes other than 0 and 1")


def _decode(kind: type, dtype: Any, shape: Any, order: list[int], data: Any, *rest: Any) -> Any:
    is_conj, is_neg, requires_grad, grad = rest
    _check_layout(dtype, shape, order, data)
    with torch.inference_mode(mode=False):
        if len(data):
            dense = torch.frombuffer(data, dtype=dtype).view(shape)
        else:
            dense = torch.empty(shape, dtype=dtype, device="cpu")
        bare = dense.permute([order.index(at) for at in range(len(order))])
        tensor = _toggled(bare, is_conj, is_neg).detach().requires_grad_(requires_grad)
        tensor = tensor if kind is torch.Tensor else kind(tensor, requires_grad)
        tensor.grad = grad
    return tensor


def _integers(items: Any) -> list[int]:
    if len(items) > MAX_DIMENSIONS:
        raise ValueError(f"a tensor has more than {MAX_DIMENSIONS} dimensions; reshape() it")
    return [require_type(int, item) for item in items]


_COMPONENTS = (torch.dtype, torch.Size, list, numpy.ndarray, bool, bool, bool, torch.Tensor | None)
SHAPES: Final[dict[type, Shape]] = {
    **{
        kind: checked_shape(_COMPONENTS, _encode, partial(_decode, kind), _key)._replace(
            pickled=_pickled
        )
        for kind in (torch.Tensor, torch.nn.Parameter)
    },
    torch.Size: checked_shape(
        (list,), lambda size: [_integers(size)], lambda sizes: torch.Size(_integers(sizes))
    ),
    torch.dtype: checked_shape(
        (str,), lambda dtype: [str(dtype)], lambda name: _DTYPES[checked_text(name)]
    ),
    torch.device: checked_shape(
        (str,), lambda device: [str(device)], lambda name: torch.device(checked_text(name))
    ),
}
