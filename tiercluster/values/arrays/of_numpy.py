"""Serialization and hashing of numpy's arrays and scalars, mostly in the .npy format.

The format is described at https://numpy.org/doc/stable/reference/generated/numpy.lib.format.html.
We parse its header ourselves, because numpy would accept any dtype that is named there, and some
dtypes crash it.

Two kinds of array are stored directly in the value's CBOR instead:

- An array of Python objects is stored as a list, and never pickled. If it holds the same objects
  many times, as most columns of text do, the list has each one once, and an array of codes follows.
- A small array of numbers, such as an embedding, is stored *inline*, as its dtype, bytes and shape.
  Building a header and a separate section would take several times as long as copying it.
"""

from __future__ import annotations

import ast
import math
import re
import struct
import sys
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from itertools import accumulate, pairwise
from typing import Any, Final, NamedTuple

import numpy
from numpy.lib.format import descr_to_dtype, dtype_to_descr

from tiercluster.values.allowed import REPEATABLE_TYPES, repeats_long_texts, require_type
from tiercluster.values.classes import WouldBeLost, class_named
from tiercluster.values.columns import Columns, check_lengths
from tiercluster.values.digests import MIN_REMEMBERED_BYTES, digest, remembered
from tiercluster.values.headroom import require_memory
from tiercluster.values.pieces import PIECE_BYTES, Deferred, Piece
from tiercluster.values.sections import ALIGNMENT, Buffer, Section
from tiercluster.values.shapes import Shape

MAX_DTYPE_CHARS: Final = 32 * 1024  # about 1,500 fields
MAX_HEADER_BYTES: Final = 8 * MAX_DTYPE_CHARS
MAX_CACHED_DTYPES: Final = 64  # and as many parsed headers
MAX_ITEM_BYTES: Final = 2**31 - 1  # numpy adds up the sizes of fields in 32 bits, unchecked
MAX_STACKED_BYTES: Final = 16 * 1024  # smaller arrays are cheaper to copy than to store one by one
MAX_JOINED_BYTES: Final = 64 * 1024  # the same for the longest of arrays whose lengths vary
MAX_INLINE_BYTES: Final = 8 * 1024
MAX_PACKED_BYTES: Final = 32 * 1024  # see `pack_small_array`
HASH_BATCH_BYTES: Final = 2**20  # how much of a non-contiguous array is copied at a time to hash it
MIN_CODED_CELLS: Final = 2048  # A shorter array of objects is quicker to store as a list.
CODED_BLOCK_CELLS: Final = 2**19  # The search needs several times the memory of the cells.
MAX_EXPECTED_OBJECTS: Final = 2**15  # The table of distinct objects grows beyond this if it must.
# By the birthday paradox, a few times the square root of the cells is enough to find a repeat.
SAMPLE_FACTOR: Final = 4
MAX_REPEATED_CHARS: Final = 1024  # for each cell, on average

_CODED = "coded"  # the first component of an array of objects that is stored with codes
_REPEATABLE_PANDAS_CLASSES = (
    "pandas:Timestamp",
    "pandas.api.typing:NAType",
    "pandas.api.typing:NaTType",
)
_NUMERIC_KINDS = "biufc"  # values of ``dtype.kind``
_SUPPORTED_SCALARS = frozenset(numpy.dtype(code).type for code in "?bhilqBHILQefdFDmMSUV")
# Keyed by identity, because dtype equality ignores metadata. These dtypes are singletons.
_NUMERIC_DTYPE_NAMES_BY_ID = {
    id(dtype): dtype.str for dtype in map(numpy.dtype, "?bhilqBHILQefdFD")
}
_USER_DEFINED = 2  # the value of ``dtype.isbuiltin`` for the dtypes of other libraries

# A .npy file starts with a magic string that includes the version, and then the header's length.
_MAGIC_FOR_ASCII = b"\x93NUMPY\x01\x00"
_MAGIC_FOR_UTF8 = b"\x93NUMPY\x03\x00"
_MAGIC_BYTES = len(_MAGIC_FOR_ASCII)
_LENGTH_FIELD_BY_MAGIC = {
    _MAGIC_FOR_ASCII: struct.Struct("<H"),
    _MAGIC_FOR_UTF8: struct.Struct("<I"),
}
_HEADER_PATTERN = re.compile(
    r"\{'descr': (?P<descr>.+), 'fortran_order': (?P<fortran_order>True|False), "
    r"'shape': \((?P<shape>[0-9, ]{0,1400})\), \} *\n"
)
# Long doubles are left out: "<f16" is one kind of number on x86, and another on ARM.
_ALLOWED_TYPE_STRING = re.compile(
    r"[<>|](b1|[iu][1248]|f[248]|c8|c16|[SUV][1-9][0-9]{0,8}"
    r"|[mM]8(\[([1-9][0-9]{0,8})?([YMWDhms]|[munpfa]s)\])?)"
)


# --- Writing the .npy format ----------------------------------------------------------------------


class NpySection(Section):
    """Stores an array without Python objects in .npy format, outside the value's CBOR.

    Fortran order is kept, and any other layout becomes C order.
    """

    def __init__(self, array: Any) -> None:
        self._array = array

    def buffers(self) -> Sequence[Piece]:
        array = self._array
        _check_code_points(array)  # Refuse now what a reader would refuse.
        header = build_npy_header(array.dtype, array.shape, is_fortran=_is_in_fortran_order(array))
        return [header, *element_pieces(array)]


class _StackedArraysSection(Section):
    """Stores arrays of one dtype and shape as the rows of a single array, in .npy format."""

    def __init__(self, arrays: list[Any]) -> None:
        self._arrays = arrays

    def buffers(self) -> Sequence[Piece]:
        """Return the .npy header, and pieces that each copy a few arrays once they are written."""
        first = self._arrays[0]
        stacked_shape = (len(self._arrays), *first.shape)
        pieces: list[Piece] = [build_npy_header(first.dtype, stacked_shape, is_fortran=False)]

        def stack(arrays: list[Any]) -> memoryview:
            return _element_bytes(numpy.array(arrays, first.dtype, order="C"))

        # Stacking them all at once would double the memory that the arrays take.
        arrays_per_piece = PIECE_BYTES // first.nbytes
        for start in range(0, len(self._arrays), arrays_per_piece):
            arrays = self._arrays[start : start + arrays_per_piece]
            size_bytes = len(arrays) * first.nbytes
            pieces.append(Deferred(size_bytes, partial(stack, arrays)))
        return pieces


def build_npy_header(dtype: Any, shape: tuple[int, ...], *, is_fortran: bool) -> bytes:
    """Return all that precedes an array's elements in a .npy file.

    Raises:
        TypeError: The dtype would not be read back unchanged.
    """
    descr = _serialize_dtype(dtype)
    text = f"{{'descr': {descr}, 'fortran_order': {is_fortran}, 'shape': {shape}, }}"
    encoded_text = text.encode()
    magic = _MAGIC_FOR_ASCII if text.isascii() else _MAGIC_FOR_UTF8
    length_field = _LENGTH_FIELD_BY_MAGIC[magic]

    # Pad with spaces before the final newline, so that the elements start at an aligned offset.
    unpadded_bytes = len(magic) + length_field.size + len(encoded_text) + 1
    padding = b" " * (-unpadded_bytes % ALIGNMENT)
    header = encoded_text + padding + b"\n"
    return magic + length_field.pack(len(header)) + header


def _element_bytes(array: Any) -> memoryview:
    """Return the bytes of the array's elements, copying them only if they are not contiguous."""
    order = "F" if _is_in_fortran_order(array) else "C"
    return memoryview(array.ravel(order).view(numpy.uint8))


def element_pieces(array: Any) -> Iterator[Piece]:
    """Yield the bytes of the array's elements, putting off any copying until they are written."""
    if array.flags.forc:  # It is contiguous, in Fortran or C order.
        yield _element_bytes(array)
    else:
        yield from _deferred_copies(array)


def _deferred_copies(array: Any) -> Iterator[Piece]:
    """Split a non-contiguous array into pieces, each of which is copied only when it is written.

    That way, storing the array never needs memory for a whole copy. The pieces are in C order.
    """
    row_bytes = array.nbytes // len(array)
    if row_bytes > PIECE_BYTES and array.ndim > 1:
        # Even a single row is too large for a piece, so split each row.
        for row in array:
            yield from _deferred_copies(row)
        return

    rows_per_piece = max(PIECE_BYTES // row_bytes, 1)
    for start in range(0, len(array), rows_per_piece):
        rows = array[start : start + rows_per_piece]
        yield Deferred(rows.nbytes, partial(_copy_in_c_order, rows))


def _copy_in_c_order(array: Any) -> memoryview:
    return _element_bytes(numpy.ascontiguousarray(array))


# --- Reading the .npy format ----------------------------------------------------------------------


class _NpyHeader(NamedTuple):
    """The contents of a .npy header. ``descr`` is the text that describes the dtype."""

    descr: str
    shape: tuple[int, ...]
    is_fortran: bool


def read_npy(section: Any, align_flags: Any = ()) -> Any:
    """Decode untrusted .npy bytes into an array that shares their memory.

    ``align_flags`` has the ``align`` option of each struct in the dtype, which .npy does not store.
    """
    require_type(memoryview, section)
    header, data_start = _read_npy_header(section)
    dtype = _deserialize_dtype(header.descr, align_flags)
    if math.prod(header.shape) * dtype.itemsize != len(section) - data_start:
        raise ValueError("an array does not have the size that its header says")

    elements = numpy.frombuffer(section[data_start:], dtype)
    _check_code_points(elements)
    return elements.reshape(header.shape, order="F" if header.is_fortran else "C")


def _read_npy_header(data: bytes | memoryview) -> tuple[_NpyHeader, int]:
    """Return the header at the start of untrusted .npy bytes, and the offset of the elements."""
    magic = bytes(data[:_MAGIC_BYTES])
    length_field = _LENGTH_FIELD_BY_MAGIC.get(magic)
    if length_field is None:
        raise ValueError("an array is not in the .npy format")

    (header_bytes,) = length_field.unpack_from(data, _MAGIC_BYTES)
    header_start = _MAGIC_BYTES + length_field.size
    data_start = header_start + min(header_bytes, MAX_HEADER_BYTES)
    if data_start % ALIGNMENT != 0:
        raise ValueError("an array has an invalid header")

    return _parse_npy_header(bytes(data[header_start:data_start])), data_start


@lru_cache(MAX_CACHED_DTYPES)
def _parse_npy_header(data: bytes) -> _NpyHeader:
    """Parse the text of a .npy header, raising ValueError unless we could have written it."""
    match = _HEADER_PATTERN.fullmatch(data.decode())
    if match is None:
        raise ValueError("an array has an invalid header")

    # This call only validates the dtype. This function's results are memoized, and raising now
    # keeps invalid headers out of that memo.
    _parse_dtype(match["descr"])

    sizes = match["shape"].replace(",", " ").split()
    return _NpyHeader(
        descr=match["descr"],
        shape=tuple(int(size) for size in sizes),
        is_fortran=match["fortran_order"] == "True",
    )


def pack_small_array(array: Any) -> bytes | None:
    """Return a small array of plain numbers in the .npy format, and None for any other array."""
    dtype_name = _plain_numeric_dtype_name(array.dtype)
    if dtype_name is None or not 0 < array.nbytes <= MAX_PACKED_BYTES:
        return None
    elements: bytes = array.tobytes()
    return _build_small_header(dtype_name, array.shape) + elements


@lru_cache(MAX_CACHED_DTYPES)
def _build_small_header(dtype_name: str, shape: tuple[int, ...]) -> bytes:
    return build_npy_header(numpy.dtype(dtype_name), shape, is_fortran=False)


def unpack_small_array(data: bytes) -> Any:
    """Decode untrusted bytes from `pack_small_array` to a read-only array; raise for any others.

    This is a hot path. It is quicker than `read_npy`, because the rows of a batch have the same
    header, which is checked only once.
    """
    data_start = data.find(b"\n") + 1  # A header ends with its only newline.
    dtype, shape = _check_small_header(data[:data_start], len(data) - data_start)
    return numpy.ndarray(shape, dtype, data, data_start)


@lru_cache(MAX_CACHED_DTYPES)
def _check_small_header(data: bytes, size_bytes: int) -> tuple[Any, tuple[int, ...]]:
    """Return the dtype and shape in a header, if it describes ``size_bytes`` of plain numbers."""
    header, data_start = _read_npy_header(data)
    dtype = _parse_dtype(header.descr)
    if dtype.kind not in _NUMERIC_KINDS or header.is_fortran or not header.shape:
        raise ValueError("the bytes are not a small array of numbers")

    expected_bytes = math.prod(header.shape) * dtype.itemsize
    if data_start != len(data) or size_bytes != expected_bytes or size_bytes == 0:
        raise ValueError("an array does not have the size that its header says")
    return dtype, header.shape


def _check_code_points(array: Any) -> None:
    """Raise ValueError if any text in the array holds a number that is not a Unicode code point.

    numpy makes strings of any numbers, and Python's encoders overrun their buffers on those.
    """
    dtype = array.dtype
    if dtype.kind == "U" and array.size > 0:
        # View the characters of each string as 32-bit numbers, along a new last axis.
        code_points = array[..., numpy.newaxis].view(f"{dtype.byteorder}u4")
        if code_points.max() > sys.maxunicode:
            raise ValueError("a string array contains an invalid Unicode code point")

    for field_name in dtype.names or ():
        _check_code_points(array[field_name])


# --- Hashing --------------------------------------------------------------------------------------


def array_key(array: Any) -> list[Any]:
    """Return what identifies an array in a cache key: its dtype, order, shape and contents.

    The contents are given as a hash, unless the array holds Python objects.
    """
    dtype = array.dtype
    contents: bytes | list[Any]
    if not dtype.hasobject:
        # `remembered` caches the hashes of arrays that have at least MIN_REMEMBERED_BYTES. A
        # structured array is slow to hash at any size, so we always report it as large enough.
        size_bytes = MIN_REMEMBERED_BYTES if dtype.names else array.nbytes
        contents = remembered(
            partial(raw_array_bytes, array), partial(_hash_elements, array), size_bytes
        )
    elif dtype.names:  # a structured array with objects in some of its fields
        contents = [array[field_name] for field_name in dtype.names]
    else:
        contents = array.tolist()

    metadata = dtype.metadata or None  # numpy 1 gives a copied datetime64 empty metadata.
    is_fortran = array.flags.fnc  # "fnc" is short for "Fortran order, not C order".
    key = [_dtype_name(dtype), metadata, is_fortran, contents, *array.shape]
    if dtype.names:
        key.extend(_field_metadata(dtype))
    return key


def raw_array_bytes(array: Any) -> Iterator[Buffer]:
    """Yield a description of an array's memory layout, and then its raw bytes.

    A quick checksum of these tells whether the same contents were hashed before. The array must
    hold no Python objects.
    """
    yield f"array {_dtype_name(array.dtype)} {array.shape} {array.strides}".encode()

    if not array.flags.c_contiguous:
        # Read the elements in the order in which they lie in memory, which often avoids a copy.
        axes_by_stride = numpy.argsort(numpy.abs(array.strides), kind="stable")
        array = array.transpose(axes_by_stride[::-1])
    yield from _bytes_in_c_order(array)


def _hash_elements(array: Any) -> bytes:
    """Hash the elements of an array that holds no Python objects."""
    # Hash structs field by field, because the padding between the fields holds arbitrary bytes.
    if array.dtype.names and array.dtype.kind == "V":  # "V" excludes numbers with named parts.
        return digest(_hash_elements(array[field_name]) for field_name in array.dtype.names)

    is_in_fortran_order = array.flags.fnc
    if is_in_fortran_order:
        array = array.T  # The transpose is in C order, so it can be read without a copy.
    return digest(_bytes_in_c_order(array))


def _bytes_in_c_order(array: Any) -> Iterator[Buffer]:
    """Yield an array's bytes in C order, copying only some rows at a time if a copy is needed."""
    if array.flags.c_contiguous:
        yield _element_bytes(array)
        return

    rows_per_batch = max(1, HASH_BATCH_BYTES * len(array) // max(array.nbytes, 1))
    for start in range(0, len(array), rows_per_batch):
        yield _copy_in_c_order(array[start : start + rows_per_batch])


def _dtype_name(dtype: Any) -> str:
    """Return a name that distinguishes dtypes as `repr` does, but is faster to compute."""
    # Fast path: numpy's numeric dtypes are singletons, whose names we have computed in advance.
    numeric_name = _NUMERIC_DTYPE_NAMES_BY_ID.get(id(dtype))
    if numeric_name is not None:
        return str(numeric_name)

    if dtype.names is None:
        # A type string such as "<M8[s]" fully describes numpy's own numbers, times and strings.
        is_simple = dtype.kind in "biufcmMSU" and dtype.isbuiltin != _USER_DEFINED
        return str(dtype.str) if is_simple else repr(dtype)

    # A structured dtype is described by its layout and, recursively, by its fields.
    fields = [
        (name, _dtype_name(field_dtype), *offset_and_title)
        for name, (field_dtype, *offset_and_title) in dtype.fields.items()
    ]
    return f"{dtype.type} {dtype.str} {dtype.isalignedstruct} {dtype.names} {fields}"


def _field_metadata(dtype: Any) -> Iterator[Any]:
    """Yield the ``metadata`` of each field of a structured dtype, including nested fields."""
    for field_name in dtype.names:
        field_dtype = dtype[field_name].base
        yield field_dtype.metadata or None
        if field_dtype.names:
            yield from _field_metadata(field_dtype)


# --- Dtypes ---------------------------------------------------------------------------------------
#
# The .npy format describes a dtype by a "descr". That is either a type string, such as '<f8', or a
# list of fields, such as [('id', '<i4'), ('position', '<f8', (3,))].


def _serialize_dtype(dtype: Any) -> str:
    """Return the text that describes a dtype in a .npy header.

    Raises:
        TypeError: A reader would refuse the text, or would get a different dtype from it.
    """
    try:
        if _is_supported_dtype(dtype):
            # Use `dtype_to_descr` only where needed: in numpy 1, it warns about the empty metadata
            # of an unpickled datetime64.
            descr = dtype.str if dtype.names is None else dtype_to_descr(dtype)
            text = repr(descr)
            if _parse_dtype(text) == dtype:
                return text
    except ValueError:
        pass  # It gets the same explanation as any other unsupported dtype.

    raise TypeError(
        f"the dtype {dtype!s:.100} cannot be serialized without changing it; convert it with "
        "astype(), or pass serializer='pickle' to the client"
    )


def _is_supported_dtype(dtype: Any) -> bool:
    """Return whether the dtype and all its fields are standard, without objects or metadata."""
    base = dtype.base  # For a field that is itself an array, this is the dtype of its elements.
    if base.metadata or base.hasobject or base.type not in _SUPPORTED_SCALARS:
        return False
    return all(_is_supported_dtype(base[field_name]) for field_name in base.names or ())


@lru_cache(MAX_CACHED_DTYPES)
def _parse_dtype(text: str) -> Any:
    """Parse the untrusted description of a dtype, raising ValueError unless it is safe to use."""
    if len(text) > MAX_DTYPE_CHARS:
        raise ValueError(f"the description of a dtype is longer than {MAX_DTYPE_CHARS} characters")

    if text.startswith("["):  # a list of fields
        descr = ast.literal_eval(text)
    else:  # a type string, such as '<f8'
        descr = text.strip("'")

    # Check the description before numpy sees it, because some descriptions crash numpy.
    if not _is_allowed_descr(descr) or _max_item_bytes(descr) > MAX_ITEM_BYTES:
        raise ValueError(f"the dtype {text:.100} is not allowed")

    dtype = descr_to_dtype(descr)
    if dtype.itemsize == 0:  # Any number of such elements would fit in no bytes.
        raise ValueError(f"the dtype {text:.100} is not allowed")
    return dtype


def _is_allowed_descr(descr: Any) -> bool:
    """Return whether this is an allowed type string, or a non-empty list of allowed fields."""
    if type(descr) is list:
        return len(descr) > 0 and all(_is_allowed_field(field) for field in descr)
    return type(descr) is str and _ALLOWED_TYPE_STRING.fullmatch(descr) is not None


def _is_allowed_field(field: Any) -> bool:
    match field:
        case (_name, descr):
            return _is_allowed_descr(descr)
        case (_name, descr, tuple(shape)):  # numpy would take anything but a shape for a dtype.
            return _is_allowed_descr(descr) and all(type(size) is int for size in shape)
    return False


def _max_item_bytes(descr: Any, shape: tuple[int, ...] = ()) -> int:
    """Return an upper bound on the size of one element of the dtype that ``descr`` describes.

    ``descr`` is a type string such as "<f8", or a list of fields such as ``("xyz", "<f8", (3,))``.
    ``shape`` is given for a field that is itself an array.
    """
    if type(descr) is list:
        size_bytes = 0
        for _name, field_descr, *optional_shape in descr:
            size_bytes += _max_item_bytes(field_descr, *optional_shape)
    else:  # a type string such as "<i4", "<U10" or "<M8[s]"
        without_unit = descr.partition("[")[0]
        kind = without_unit[1]
        width = int(without_unit[2:])
        size_bytes = 4 * width if kind == "U" else width  # The size of text is given in characters.

    # Count a dimension of 0 as 1, so that it cannot hide an overflow in the other dimensions.
    element_count = math.prod(max(size, 1) for size in shape)
    return size_bytes * element_count


def _deserialize_dtype(text: str, align_flags: Any) -> Any:
    """Return the dtype for an untrusted description and the ``align`` flags of its structs."""
    # Never return a cached dtype that has fields, because a user could rename them in place.
    cached_dtype = _parse_dtype(text)
    return _copy_dtype(cached_dtype, iter(require_type(tuple, align_flags)))


def _copy_dtype(dtype: Any, align_flags: Iterator[Any]) -> Any:
    """Return a deep copy of a structured dtype; return any other dtype as it is.

    Each struct, outermost first, takes its ``align`` option from the next of ``align_flags``.
    """
    if dtype.subdtype:  # This is a field that is itself an array.
        element_dtype = _copy_dtype(dtype.base, align_flags)
        return numpy.dtype((element_dtype, dtype.shape))
    if dtype.names is None:
        return dtype

    is_aligned = require_type(bool, next(align_flags, False))
    formats = []
    offsets = []
    titles = []
    for field_name in dtype.names:
        field_dtype, offset, *optional_title = dtype.fields[field_name]
        formats.append(_copy_dtype(field_dtype, align_flags))
        offsets.append(offset)
        titles.append(optional_title[0] if optional_title else None)

    layout = {
        "names": dtype.names,
        "formats": formats,
        "offsets": offsets,
        "titles": titles,
        "itemsize": dtype.itemsize,
    }
    return numpy.dtype(layout, align=is_aligned)


def _optional_align_flags(dtype: Any) -> list[Any]:
    """Return the extra component that a dtype with aligned structs needs, in a list; else [].

    That component is a tuple with the ``align`` option of each struct. It must be stored
    separately, because .npy keeps only the offsets of fields.
    """
    align_flags = tuple(_read_align_flags(dtype))
    return [align_flags] if any(align_flags) else []


def _read_align_flags(dtype: Any) -> Iterator[bool]:
    """Yield the ``align`` option of each struct in the dtype, outermost first."""
    base = dtype.base
    if base.names is not None:
        yield base.isalignedstruct
        for field_name in base.names:
            yield from _read_align_flags(base[field_name])


# --- Arrays ---------------------------------------------------------------------------------------


def _encode_array(array: Any) -> list[Any]:
    """Return the components of an array, in whichever of four forms suits it."""
    dtype = array.dtype
    is_fortran = _is_in_fortran_order(array)

    # A small array of plain numbers is quickest to store inline, as its dtype, bytes and shape.
    numeric_name = _plain_numeric_dtype_name(dtype)
    is_small = array.ndim > 0 and 0 < array.nbytes <= MAX_INLINE_BYTES
    if numeric_name is not None and is_small and not is_fortran:
        return [numeric_name, array.tobytes(), *array.shape]

    # Python objects are stored as a flat list.
    if dtype.kind == "O" and not dtype.metadata:
        cells = array.ravel("F" if is_fortran else "C")
        blocks = _encode_repeated_objects(cells)
        if blocks is not None:
            return [_CODED, array.shape, is_fortran, *blocks]
        return [array.shape, is_fortran, cells.tolist()]

    # Any other array is stored in the .npy format.
    return [NpySection(array), *_optional_align_flags(dtype)]


def _is_in_fortran_order(array: Any) -> bool:
    """Return whether an array is contiguous in Fortran order, and not also in C order."""
    return bool(array.flags.fnc)


def _plain_numeric_dtype_name(dtype: Any) -> str | None:
    """Return a name such as "<f8" for a built-in numeric dtype without metadata, or else None."""
    return _NUMERIC_DTYPE_NAMES_BY_ID.get(id(dtype))


def _decode_array(cls: type, *components: Any) -> Any:
    """Rebuild an array from any of the four forms that `_encode_array` returns."""
    if type(components[0]) is str:
        if components[0] == _CODED:
            return _decode_repeated_objects(*components[1:])
        return _decode_inline_array(*components)
    if len(components) < 3:  # a section, and optionally its align flags
        return read_npy(*components)
    return _decode_object_array(*components)


def _decode_inline_array(dtype_name: str, data: Any, *shape: Any) -> Any:
    """Rebuild a small array of numbers from its untrusted dtype, bytes and shape."""
    dtype = _parse_dtype(dtype_name)
    require_type(bytes, data)
    if dtype.kind not in _NUMERIC_KINDS or not 0 < len(data) <= MAX_INLINE_BYTES:
        raise ValueError("an inline array is not a small array of numbers")
    for size in shape:
        require_type(int, size)

    array = numpy.ndarray(shape, dtype, bytearray(data))  # The copy makes the array writable.
    # numpy accepts a buffer that is too long, and replaces a size of -1.
    if array.shape != shape or array.nbytes != len(data):
        raise ValueError("an inline array does not have the size that its shape says")
    return array


def _decode_object_array(shape: Any, is_fortran: Any, items: Any) -> Any:
    """Rebuild an array of Python objects from its shape, its order and a flat list of its items."""
    return _reshape_cells(_to_object_array(items), shape, is_fortran)


def _to_object_array(items: Any) -> Any:
    # Unlike `numpy.array`, `fromiter` does not turn items that are lists into another dimension.
    return numpy.fromiter(require_type(list, items), dtype=object, count=len(items))


def _reshape_cells(cells: Any, shape: Any, is_fortran: Any) -> Any:
    sizes = [require_type(int, size) for size in require_type(tuple, shape)]
    order = "F" if require_type(bool, is_fortran) else "C"
    return cells.reshape(sizes, order=order)


def _encode_repeated_objects(cells: Any) -> list[Any] | None:
    """Return the distinct objects and the cells' codes, alternately for each block of cells.

    Objects are told apart by their addresses, so no cell is visited in Python. Return None if too
    few are repeated, or if pandas is not loaded: numpy has no hash table of its own.
    """
    factorize = getattr(sys.modules.get("pandas"), "factorize", None)
    if factorize is None or len(cells) < MIN_CODED_CELLS:
        return None

    # Looking in vain takes as long as encoding the cells, so try some neighbours and distant cells.
    sampled_count = SAMPLE_FACTOR * math.isqrt(len(cells))
    step = len(cells) // sampled_count
    addresses = numpy.frombuffer(cells, numpy.intp)
    sample = numpy.concatenate([addresses[:sampled_count], addresses[sampled_count::step]])
    if len(set(sample.tolist())) == len(sample):
        return None

    components = []
    block_count = math.ceil(len(cells) / CODED_BLOCK_CELLS)
    for block in numpy.array_split(cells, block_count):
        require_memory(8 * block.nbytes)
        # Without a hint, pandas would allocate a table with room for every cell.
        size_hint = min(len(block) // 8, MAX_EXPECTED_OBJECTS)
        codes, addresses = factorize(_addresses_of(block), size_hint=size_hint)
        if len(addresses) > len(block) * 0.8:
            return None

        positions = numpy.empty(len(addresses), numpy.int32)  # of a cell with each distinct object
        positions[codes] = numpy.arange(len(block), dtype=numpy.int32)
        distinct = block.take(positions).tolist()
        if not _are_repeatable(distinct) or repeats_long_texts(distinct, block, MAX_REPEATED_CHARS):
            return None
        components += [distinct, codes.astype(numpy.min_scalar_type(len(distinct) - 1))]
    return components


def _addresses_of(cells: Any) -> Any:
    """Return an integer for each cell that identifies its object."""
    # An object takes at least 16 bytes, so the lowest four bits of its address tell nothing. They
    # are mostly zero, which would make pandas's hash table half as fast.
    return numpy.frombuffer(cells, numpy.intp) >> 4


def _are_repeatable(objects: list[Any]) -> bool:
    other_types = set(map(type, objects)) - REPEATABLE_TYPES
    return not other_types or other_types <= set(map(class_named, _REPEATABLE_PANDAS_CLASSES))


def _decode_repeated_objects(shape: Any, is_fortran: Any, *components: Any) -> Any:
    """Rebuild an array of objects from the untrusted result of `_encode_repeated_objects`."""
    blocks = []
    for distinct, codes in zip(components[::2], components[1::2], strict=True):
        if require_type(numpy.ndarray, codes).dtype.kind != "u" or codes.ndim != 1:
            raise ValueError("the codes of an array of objects are not positions")
        if not _are_repeatable(require_type(list, distinct)):
            raise ValueError("an array repeats objects of a type that cannot be shared")

        require_memory(codes.size * 2 * numpy.dtype(object).itemsize)
        block = _to_object_array(distinct).take(codes)
        if repeats_long_texts(distinct, block, MAX_REPEATED_CHARS):
            raise ValueError("an array repeats texts that are too long to be shared")
        blocks.append(block)

    cells = blocks[0] if len(blocks) == 1 else numpy.concatenate(blocks)
    return _reshape_cells(cells, shape, is_fortran)


def _stack_arrays(arrays: list[Any]) -> list[Any] | None:
    """Encode a long list of small, similar arrays of numbers as the rows of a single array.

    Return None if the arrays are not all suitable. They are then stored one by one.
    """
    first = arrays[0]
    dtype = first.dtype
    shape = first.shape
    is_small = 0 < first.nbytes <= MAX_STACKED_BYTES and 1 <= first.ndim <= 3
    if not is_small or dtype.kind not in _NUMERIC_KINDS:
        return None

    for array in arrays:
        # Compare dtypes by identity, because their equality ignores metadata.
        if array.dtype is not dtype or array.shape != shape:
            return None
        if array.flags.fnc:  # The array is in Fortran order, but would come back in C order.
            return None
    return [_StackedArraysSection(arrays)]


def _unstack_arrays(cls: type, section: Any) -> Iterator[Any]:
    return (require_type(cls, row) for row in read_npy(section))


class _JoinedVectorsSection(Section):
    """Stores 1-D arrays of one dtype end to end, as a single array in .npy format."""

    def __init__(self, vectors: list[Any], lengths: list[int]) -> None:
        self._vectors = vectors
        self._lengths = lengths

    def buffers(self) -> Sequence[Piece]:
        """Return the .npy header, and pieces that each copy a few arrays once they are written."""
        dtype = self._vectors[0].dtype
        pieces: list[Piece] = [build_npy_header(dtype, (sum(self._lengths),), is_fortran=False)]

        def join(vectors: list[Any]) -> memoryview:
            return _element_bytes(numpy.concatenate(vectors, dtype=dtype))

        vectors_per_piece = PIECE_BYTES // (max(self._lengths) * dtype.itemsize)
        for start in range(0, len(self._vectors), vectors_per_piece):
            span = slice(start, start + vectors_per_piece)
            size_bytes = sum(self._lengths[span]) * dtype.itemsize
            pieces.append(Deferred(size_bytes, partial(join, self._vectors[span])))
        return pieces


def _join_vectors(arrays: list[Any]) -> list[Any] | None:
    """Encode a long list of small 1-D arrays of numbers as their lengths and their elements.

    Return None if they are not all suitable, or if their lengths are equal, so that they stack.
    """
    dtype = arrays[0].dtype
    if dtype.kind not in _NUMERIC_KINDS or dtype.metadata:
        return None
    for array in arrays:
        if array.ndim != 1 or array.dtype != dtype or array.dtype.metadata:
            return None

    lengths = list(map(len, arrays))
    is_small = max(lengths) * dtype.itemsize <= MAX_JOINED_BYTES
    if not is_small or min(lengths) == max(lengths):
        return None
    return [lengths, _JoinedVectorsSection(arrays, lengths)]


def _split_vectors(cls: type, lengths: Any, section: Any) -> Iterator[Any]:
    check_lengths(lengths)
    elements = read_npy(section)
    if elements.dtype.kind not in _NUMERIC_KINDS or elements.shape != (sum(lengths),):
        raise ValueError("the stored elements of some arrays do not fit their recorded lengths")
    return (elements[start:end] for start, end in pairwise(accumulate(lengths, initial=0)))


def _reduce_for_pickle(array: Any) -> Any:
    """Check that an array can be pickled, and return NotImplemented to use numpy's own pickle."""
    if isinstance(array, numpy.memmap) and array.mode in ("r+", "w+"):
        raise WouldBeLost(
            "changes to a cached memmap would no longer reach its file; return the file's path "
            "instead"
        )

    is_contiguous = array.flags.forc
    if not is_contiguous:
        require_memory(2 * array.nbytes)  # numpy copies the array, and pickle copies that copy.
    return NotImplemented


# --- Scalars --------------------------------------------------------------------------------------


def _encode_scalar(scalar: Any) -> list[Any]:
    dtype = scalar.dtype
    if dtype.names:  # A record may have fields of text. Refuse now what a reader would refuse.
        _check_code_points(numpy.asarray(scalar))
    return [_serialize_dtype(dtype), scalar.tobytes(), *_optional_align_flags(dtype)]


def _decode_scalar(cls: type, descr: Any, data: Any, align_flags: Any = ()) -> Any:
    """Rebuild a numpy scalar of the class ``cls`` from its untrusted dtype and bytes."""
    dtype = _deserialize_dtype(require_type(str, descr), align_flags)
    if len(require_type(bytes, data)) != dtype.itemsize:
        raise ValueError("a stored numpy scalar has the wrong number of bytes for its dtype")

    # ``longlong`` and ``int64`` are both stored as "<i8", so let ``cls`` decide between them.
    if dtype.kind in "iu" and dtype == cls:
        dtype = numpy.dtype(cls)

    array = numpy.frombuffer(bytearray(data), dtype)
    _check_code_points(array)
    return require_type(cls, array[0])


def _pack_scalars(scalars: list[Any]) -> list[Any]:
    """Encode a long list of numbers of one numpy type as an array."""
    return [numpy.fromiter(scalars, type(scalars[0]), count=len(scalars))]


def _unpack_scalars(cls: type, array: Any) -> Any:
    if require_type(numpy.ndarray, array).ndim != 1 or array.dtype != cls:
        raise ValueError("a stored array does not have the type of its numpy scalars")
    return array.view(cls)  # The view tells ``longlong`` from ``int64``.


_NUMBER_SHAPE = Shape(
    _encode_scalar, _decode_scalar, packed=Columns(_pack_scalars, _unpack_scalars)
)
SHAPES: Final[dict[type, Shape]] = {
    numpy.ndarray: Shape(
        _encode_array,
        _decode_array,
        key=array_key,
        pickled=_reduce_for_pickle,
        columns=Columns(_stack_arrays, _unstack_arrays),
        packed=Columns(_join_vectors, _split_vectors),
    ),
    **dict.fromkeys(_SUPPORTED_SCALARS, Shape(_encode_scalar, _decode_scalar)),
    **{cls: _NUMBER_SHAPE for cls in _SUPPORTED_SCALARS if numpy.dtype(cls).kind in _NUMERIC_KINDS},
    # Strings are stored as Python's, because an array would drop their trailing NUL characters.
    numpy.str_: Shape(
        lambda text: ["".join(text)],
        lambda cls, text: cls(require_type(str, text)),
    ),
    numpy.bytes_: Shape(
        lambda data: [bytes(memoryview(data))],
        lambda cls, data: cls(require_type(bytes, data)),
    ),
}
