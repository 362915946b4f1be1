"""numpy's arrays as .npy, and its scalars. Arrays of objects are lists in CBOR, never pickles.

The format: https://numpy.org/doc/stable/reference/generated/numpy.lib.format.html. Its header is
read here, as numpy would parse any dtype that is named there, and some of them crash it.

A small array of numbers, such as an embedding, is *inline*: its dtype, bytes and sizes stand in the
CBOR, because a section and a header would take several times as long as copying it.
"""

from __future__ import annotations

import ast
import math
import re
import struct
import sys
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from typing import Any, Final

import numpy
from numpy.lib.format import descr_to_dtype, dtype_to_descr

from tiercluster.values.allowed import exactly
from tiercluster.values.classes import WouldBeLost
from tiercluster.values.columns import Columns
from tiercluster.values.digests import MIN_REMEMBERED_BYTES, digest, remembered
from tiercluster.values.headroom import require_memory
from tiercluster.values.pieces import PIECE_BYTES, Deferred, Piece
from tiercluster.values.sections import ALIGNMENT, Buffer, Section
from tiercluster.values.shapes import Shape

MAX_DTYPE_CHARS: Final = 32 * 1024  # about 1,500 fields
MAX_DTYPES: Final = 64  # the number of parsed dtypes and headers that are cached
MAX_ITEM_BYTES: Final = 2**31 - 1  # numpy adds up the sizes of fields in 32 bits, unchecked
MAX_STACKED_BYTES: Final = 16 * 1024  # smaller arrays are cheaper to copy than to take one by one
MAX_INLINE_BYTES: Final = 8 * 1024
SLAB_BYTES: Final = 2**20  # a non-contiguous array is copied for hashing in chunks of this size
# Keyed by identity, because dtype equality ignores metadata. These dtypes are singletons.
_INLINE_DTYPES = {id(dtype): dtype.str for dtype in map(numpy.dtype, "?bhilqBHILQefdFD")}
_ASCII = b"\x93NUMPY\x01\x00"
_UTF8 = b"\x93NUMPY\x03\x00"
_HEADER_LENGTH = {_ASCII: struct.Struct("<H"), _UTF8: struct.Struct("<I")}
_HEADER = re.compile(
    r"\{'descr': (.+), 'fortran_order': (True|False), 'shape': \(([0-9, ]{0,1400})\), \} *\n"
)
# Not long doubles: "<f16" is one kind of number on x86, and another on ARM.
_TYPE = re.compile(
    r"[<>|](b1|[iu][1248]|f[248]|c8|c16|[SUV][1-9][0-9]{0,8}"
    r"|[mM]8(\[([1-9][0-9]{0,8})?([YMWDhms]|[munpfa]s)\])?)"
)


class Npy(Section):
    """Stores an array without Python objects in .npy format, outside the value's CBOR.

    Fortran order is kept, and any other layout becomes C order.
    """

    def __init__(self, array: Any) -> None:
        self._array = array

    def buffers(self) -> Sequence[Piece]:
        array = _checked(self._array)  # run the reader's checks
        return [header(array.dtype, array.shape, array.flags.fnc), *element_pieces(array)]


class _Stack(Section):
    """Stores arrays of one dtype and shape as the rows of a single array, in .npy format."""

    def __init__(self, arrays: list[Any]) -> None:
        self._arrays = arrays

    def buffers(self) -> Sequence[Piece]:
        first = self._arrays[0]
        shape = (len(self._arrays), *first.shape)
        pieces: list[Piece] = [header(first.dtype, shape, is_fortran=False)]

        def stack(rows: list[Any]) -> memoryview:
            return elements(numpy.array(rows, first.dtype, order="C"))

        count = PIECE_BYTES // first.nbytes
        for start in range(0, len(self._arrays), count):
            rows = self._arrays[start : start + count]
            pieces.append(Deferred(len(rows) * first.nbytes, partial(stack, rows)))
        return pieces


def header(dtype: Any, shape: tuple[int, ...], is_fortran: bool) -> bytes:
    """Build the .npy header of an array; TypeError if the dtype would not be read back equal."""
    text = f"{{'descr': {_described(dtype)}, 'fortran_order': {is_fortran}, 'shape': {shape}, }}"
    magic = _ASCII if text.isascii() else _UTF8
    data = text.encode()
    length = _HEADER_LENGTH[magic]
    data += b" " * (-(len(magic) + length.size + len(data) + 1) % ALIGNMENT) + b"\n"
    return magic + length.pack(len(data)) + data


def elements(array: Any) -> memoryview:
    """Return the bytes of the array's elements, copying them only if they are not contiguous."""
    return memoryview(array.ravel("F" if array.flags.fnc else "C").view(numpy.uint8))


def element_pieces(array: Any) -> Iterator[Piece]:
    """Yield the same bytes as `elements`, but put off any copying until they are written."""
    if array.flags.forc:
        yield elements(array)
    else:
        yield from _pieces_in_c_order(array)


def _pieces_in_c_order(array: Any) -> Iterator[Piece]:
    row_bytes = array.nbytes // len(array)
    if row_bytes > PIECE_BYTES and array.ndim > 1:
        for row in array:
            yield from _pieces_in_c_order(row)
        return

    count = max(PIECE_BYTES // row_bytes, 1)
    for start in range(0, len(array), count):
        rows = array[start : start + count]
        yield Deferred(rows.nbytes, partial(_copy_in_c_order, rows))


def _copy_in_c_order(array: Any) -> memoryview:
    return elements(numpy.ascontiguousarray(array))


def read_npy(section: Any, aligned: Any = ()) -> Any:
    """Decode .npy bytes into an array that shares their memory.

    ``aligned`` has the ``align`` flag of each struct in the dtype, which .npy does not store.
    """
    length = _HEADER_LENGTH.get(bytes(exactly(memoryview, section)[: len(_ASCII)]))
    if length is None:
        raise ValueError("an array is not in the .npy format")
    start = len(_ASCII) + length.size
    end = start + min(length.unpack_from(section, len(_ASCII))[0], 8 * MAX_DTYPE_CHARS)
    if end % ALIGNMENT:
        raise ValueError("an array has an invalid header")
    descr, shape, order = _parsed_header(bytes(section[start:end]))
    dtype = _own_dtype(descr, aligned)
    if math.prod(shape) * dtype.itemsize != len(section) - end:
        raise ValueError("an array does not have the size that its header says")
    return _checked(numpy.frombuffer(section[end:], dtype)).reshape(shape, order=order)


@lru_cache(MAX_DTYPES)
def _parsed_header(data: bytes) -> tuple[str, tuple[int, ...], str]:
    """Parse a .npy header into the dtype's text, the shape and the memory order (C or Fortran)."""
    found = _HEADER.fullmatch(data.decode())
    if found is None:
        raise ValueError("an array has an invalid header")
    _dtype(found[1])  # raises for a refused dtype, so that its header is not cached
    shape = tuple(map(int, found[3].replace(",", " ").split()))
    return found[1], shape, _order(found[2] == "True")


def _checked(array: Any) -> Any:
    """Return the array, raising ValueError if its text holds an invalid Unicode code point.

    numpy makes strings of any numbers, and Python's encoders overrun their buffers on those.
    """
    dtype = array.dtype
    if dtype.kind == "U" and array.size:
        codes = array[..., None].view(f"{dtype.byteorder}u4")
        if codes.max() > sys.maxunicode:
            raise ValueError("an array of text holds a number that is not a character")
    for name in dtype.names or ():
        _checked(array[name])
    return array


def _order(is_fortran: bool) -> str:
    return "F" if is_fortran else "C"


# --- keys -----------------------------------------------------------------------------------------


def array_key(array: Any) -> list[Any]:
    """Return what identifies an array in a cache key: its dtype, order, shape and contents.

    The contents are given as a hash, unless the array holds Python objects.
    """
    dtype = array.dtype
    if dtype.hasobject:
        content = [array[name] for name in dtype.names] if dtype.names else array.tolist()
    else:
        # Fields are copied and hashed one by one, which is slow however small they are.
        size_bytes = MIN_REMEMBERED_BYTES if dtype.names else array.nbytes
        content = remembered(partial(memory, array), partial(_digest, array), size_bytes)
    metadata = dtype.metadata or None  # numpy 1 gives a copied datetime64 an empty one
    return [_dtype_name(dtype), metadata, array.flags.fnc, content, *array.shape, *_notes(dtype)]


def memory(array: Any) -> Iterator[Buffer]:
    """Yield a description of an array's memory layout, and then its raw bytes.

    A quick checksum of these tells whether the same contents were hashed before. The array must
    hold no Python objects.
    """
    yield f"array {_dtype_name(array.dtype)} {array.shape} {array.strides}".encode()
    if not array.flags.c_contiguous:
        array = array.transpose(numpy.argsort(numpy.abs(array.strides), kind="stable")[::-1])
    yield from _slabs(array)


def _digest(array: Any) -> bytes:
    # Hash field by field, as padding holds arbitrary bytes, unless the fields overlay a number.
    if array.dtype.names and array.dtype.kind == "V":
        return digest(_digest(array[name]) for name in array.dtype.names)
    return digest(_slabs(array.T if array.flags.fnc else array))


def _slabs(array: Any) -> Iterator[Buffer]:
    """Yield an array's bytes in C order, copying only some rows at a time if a copy is needed."""
    if array.flags.c_contiguous:
        yield elements(array)
        return
    rows = max(1, SLAB_BYTES * len(array) // max(array.nbytes, 1))
    for start in range(0, len(array), rows):
        yield elements(numpy.ascontiguousarray(array[start : start + rows]))


def _dtype_name(dtype: Any) -> str:
    """Return a name that distinguishes dtypes as `repr` does, but is faster to compute."""
    if common := _INLINE_DTYPES.get(id(dtype)):
        return str(common)
    if dtype.names is None:
        return str(dtype.str) if dtype.kind in "biufcmMSU" and dtype.isbuiltin < 2 else repr(dtype)
    fields = [(name, _dtype_name(kind), *rest) for name, (kind, *rest) in dtype.fields.items()]
    return f"{dtype.type} {dtype.str} {dtype.isalignedstruct} {dtype.names} {fields}"


def _notes(dtype: Any) -> Iterator[Any]:
    """Yield the ``metadata`` of each field of a structured dtype, including nested fields."""
    for name in dtype.names or ():
        field = dtype[name].base
        yield field.metadata or None
        if field.names:
            yield from _notes(field)


# --- dtypes ---------------------------------------------------------------------------------------


def _described(dtype: Any) -> str:
    try:
        if _is_plain(dtype) and _dtype(text := repr(_descr(dtype))) == dtype:
            return text
    except ValueError:
        pass
    raise TypeError(
        f"the dtype {dtype!s:.100} cannot be serialized without changing it; convert it with "
        "astype(), or pass serializer='pickle' to the client"
    )


def _descr(dtype: Any) -> Any:
    """Return the dtype's description for a .npy header.

    Simple dtypes bypass `dtype_to_descr`, which in numpy 1 warns about the empty metadata of an
    unpickled datetime64.
    """
    return dtype.str if dtype.names is None else dtype_to_descr(dtype)


def _is_plain(dtype: Any) -> bool:
    base = dtype.base
    if base.metadata or base.hasobject or base.type not in _SCALARS:
        return False
    return all(_is_plain(base[name]) for name in base.names or ())


@lru_cache(MAX_DTYPES)
def _dtype(text: str) -> Any:
    if len(text) > MAX_DTYPE_CHARS:
        raise ValueError(f"a dtype of more than {MAX_DTYPE_CHARS} characters")
    descr = ast.literal_eval(text) if text.startswith("[") else text.strip("'")
    is_safe = _is_known(descr) and _most_bytes(descr) <= MAX_ITEM_BYTES
    if not is_safe or not (dtype := descr_to_dtype(descr)).itemsize:
        raise ValueError(f"the dtype {text:.100} is not allowed")
    return dtype


def _own_dtype(text: str, aligned: Any) -> Any:
    """Parse a dtype, and copy it if it has fields: a user could rename those of the cached one."""
    return _rebuilt(_dtype(text), iter(exactly(tuple, aligned)))


def _rebuilt(dtype: Any, aligned: Iterator[Any]) -> Any:
    if dtype.subdtype:
        return numpy.dtype((_rebuilt(dtype.base, aligned), dtype.shape))
    if dtype.names is None:
        return dtype
    is_aligned = exactly(bool, next(aligned, False))
    fields = [(*dtype.fields[name], None) for name in dtype.names]
    layout = {
        "names": dtype.names,
        "formats": [_rebuilt(field[0], aligned) for field in fields],
        "offsets": [field[1] for field in fields],
        "titles": [field[2] for field in fields],
        "itemsize": dtype.itemsize,
    }
    return numpy.dtype(layout, align=is_aligned)


def _alignment_components(dtype: Any) -> list[Any]:
    """Return a list with one tuple of the ``align`` flags of the dtype's structs; [] if all off.

    The flags must be stored separately, because .npy keeps only the offsets of fields.
    """
    aligned = tuple(_alignments(dtype))
    return [aligned] if any(aligned) else []


def _alignments(dtype: Any) -> Iterator[bool]:
    if (base := dtype.base).names is not None:
        yield base.isalignedstruct
        for name in base.names:
            yield from _alignments(base[name])


def _is_known(descr: Any) -> bool:
    if type(descr) is list:
        return bool(descr) and all(map(_is_field, descr))
    return type(descr) is str and bool(_TYPE.fullmatch(descr))


def _is_field(field: Any) -> bool:
    match field:
        case (_, descr):
            return _is_known(descr)
        case (_, descr, tuple(shape)):  # anything else in its place would be taken for a dtype
            return _is_known(descr) and all(type(size) is int for size in shape)
    return False


def _most_bytes(descr: Any, shape: tuple[int, ...] = ()) -> int:
    """Return an upper bound on the size of one element of the .npy dtype description ``descr``.

    ``shape`` is that of a field which is itself an array. A dimension of 0 counts as 1, so that it
    cannot hide an overflow in the other dimensions.
    """
    if type(descr) is list:
        size_bytes = sum(_most_bytes(*field[1:]) for field in descr)
    else:
        size_bytes = int(descr[2:].partition("[")[0]) * (4 if descr[1] == "U" else 1)
    return size_bytes * math.prod(max(size, 1) for size in shape)


# --- shapes ---------------------------------------------------------------------------------------


def _array_components(array: Any) -> list[Any]:
    if array.dtype.kind != "O" or array.dtype.metadata:
        return [Npy(array), *_alignment_components(array.dtype)]
    return [array.shape, array.flags.fnc, array.ravel(_order(array.flags.fnc)).tolist()]


def _stored_components(array: Any) -> list[Any]:
    descr = _INLINE_DTYPES.get(id(array.dtype))
    is_small = array.ndim > 0 and 0 < array.nbytes <= MAX_INLINE_BYTES
    if descr is None or not is_small or array.flags.fnc:
        return _array_components(array)
    return [descr, array.tobytes(), *array.shape]


def _of_inline(descr: str, data: Any, *sizes: Any) -> Any:
    dtype = _dtype(descr)
    if dtype.kind not in "biufc" or not 0 < len(exactly(bytes, data)) <= MAX_INLINE_BYTES:
        raise ValueError("an inline array is not a small array of numbers")
    for size in sizes:
        exactly(int, size)
    array = numpy.ndarray(sizes, dtype, bytearray(data))
    if array.shape != sizes or array.nbytes != len(data):
        raise ValueError("an inline array does not have the size that its shape says")
    return array


def _of_array(kind: type, *components: Any) -> Any:
    if type(components[0]) is str:
        return _of_inline(*components)
    if len(components) < 3:
        return read_npy(*components)
    shape, is_fortran, items = components
    array = numpy.fromiter(exactly(list, items), object, len(items))
    sizes = [exactly(int, size) for size in exactly(tuple, shape)]
    return array.reshape(sizes, order=_order(exactly(bool, is_fortran)))


def _stacked(arrays: list[Any]) -> list[Any] | None:
    first = arrays[0]
    is_small = 0 < first.nbytes <= MAX_STACKED_BYTES and first.ndim in (1, 2, 3)
    if not is_small or first.dtype.kind not in "biufc":
        return None
    # Compare by identity, because dtype equality ignores metadata.
    dtype = first.dtype
    shape = first.shape
    is_alike = all(
        array.dtype is dtype and array.shape == shape and not array.flags.fnc for array in arrays
    )
    return [_Stack(arrays)] if is_alike else None


def _unstacked(kind: type, section: Any) -> Iterator[Any]:
    return (exactly(kind, row) for row in read_npy(section))


def _pickled(array: Any) -> Any:
    if isinstance(array, numpy.memmap) and array.mode in ("r+", "w+"):
        raise WouldBeLost("changes of a memmap would no longer reach its file; return the path")
    if not array.flags.forc:
        require_memory(2 * array.nbytes)  # numpy copies the array, and pickle copies that copy
    return NotImplemented


def _scalar_components(scalar: Any) -> list[Any]:
    if scalar.dtype.names:
        _checked(numpy.asarray(scalar))  # run the reader's checks
    return [_described(scalar.dtype), scalar.tobytes(), *_alignment_components(scalar.dtype)]


def _of_scalar(kind: type, descr: Any, data: Any, aligned: Any = ()) -> Any:
    dtype = _own_dtype(exactly(str, descr), aligned)
    if len(exactly(bytes, data)) != dtype.itemsize:
        raise ValueError("a scalar does not have the size of its dtype")
    if dtype.kind in "iu" and dtype == kind:  # ``longlong`` is described as ``int64`` is
        dtype = numpy.dtype(kind)
    return exactly(kind, _checked(numpy.frombuffer(bytearray(data), dtype))[0])


_SCALARS = frozenset(numpy.dtype(code).type for code in "?bhilqBHILQefdFDmMSUV")
SHAPES: Final[dict[type, Shape]] = {
    numpy.ndarray: Shape(
        _stored_components,
        _of_array,
        key=array_key,
        pickled=_pickled,
        columns=Columns(_stacked, _unstacked),
    ),
    **dict.fromkeys(_SCALARS, Shape(_scalar_components, _of_scalar)),
    # These bypass arrays, which would drop trailing NUL characters.
    numpy.str_: Shape(lambda text: ["".join(text)], lambda kind, text: kind(exactly(str, text))),
    numpy.bytes_: Shape(
        lambda data: [bytes(memoryview(data))], lambda kind, data: kind(exactly(bytes, data))
    ),
}
