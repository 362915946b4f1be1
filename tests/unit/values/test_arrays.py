"""numpy's arrays and scalars come back as they were, without copies, or are refused."""

import io
import tracemalloc
from dataclasses import dataclass

import cbor2
import numpy
import pytest

from tiercluster.contrib.signing import SignedCodec
from tiercluster.errors import SerializationError
from tiercluster.values import sections
from tiercluster.values.arrays.of_numpy import MAX_DTYPE_CHARS, MAX_INLINE_BYTES
from tiercluster.values.encodings import Encoding
from tiercluster.values.serialization import ValueCodec

CBOR = ValueCodec("cbor")
CODECS = {
    "cbor": CBOR,
    "pickle": ValueCodec("pickle"),
    "signed cbor": SignedCodec("s" * 16, "cbor"),
    "signed pickle": SignedCodec("s" * 16, "pickle"),
}
GRID = numpy.arange(24).reshape(2, 3, 4)
PADDED = numpy.dtype([("a", "u1"), ("größe", "f8", (2,)), ("c", [("d", "S3")])], align=True)
ARRAYS = {
    **{code: GRID.astype(code) for code in ("?", "i1", ">u4", "q", "e", "f", "D", "S3", "U2")},
    **{code: GRID.astype(code) for code in ("M8[ns]", "M8[D]", "m8[25us]", "V8", "O")},
    "fortran": numpy.asfortranarray(GRID),
    "fortran objects": numpy.asfortranarray(GRID.astype(object)),
    "strided": GRID[:, ::-2, 1:],
    "one strided row": GRID[0, :, 1],
    "broadcast": numpy.broadcast_to(7, (3, 2)),
    "no dimensions": numpy.array(1.5),
    "one object": numpy.array(None),
    "empty": numpy.zeros((0, 3)),
    "fields": numpy.ones(3, PADDED),
    "lists as objects": numpy.fromiter([[1, 2], [3, 4]], object),
}
SCALARS = [
    *(numpy.dtype(code).type(1) for code in "?bhilqBHILQefdFD"),
    *(numpy.datetime64("2026-01-02"), numpy.timedelta64(3, "h"), numpy.ones(1, PADDED)[0]),
    *(numpy.str_("a\0"), numpy.str_(""), numpy.bytes_(b"a\0"), numpy.bytes_(b"")),
]


@dataclass
class Model:
    weights: object


def back(value):
    return CBOR.decode(*CBOR.encode(value))


@pytest.mark.parametrize("name", ARRAYS)
def test_an_array_comes_back_writable_with_its_dtype_shape_and_order(name):
    array = ARRAYS[name]
    found = back(array)
    assert type(found) is numpy.ndarray
    assert (found.dtype, found.shape) == (array.dtype, array.shape)
    assert found.flags.fnc == array.flags.fnc
    assert numpy.array_equal(found, array)
    assert found.flags.writeable
    assert found.flags.aligned


@pytest.mark.parametrize("scalar", SCALARS, ids=lambda scalar: type(scalar).__name__)
def test_a_scalar_comes_back_with_its_type(scalar):
    found = back(scalar)
    assert (type(found), found.dtype, found) == (type(scalar), scalar.dtype, scalar)


@pytest.mark.parametrize("outer", [False, True])
@pytest.mark.parametrize("inner", [False, True])
def test_fields_come_back_aligned_as_they_were(outer, inner):
    pair = numpy.dtype([("a", "u1"), ("b", "f8")], align=inner)
    array = numpy.ones(2, numpy.dtype([("c", "u1"), (("title", "d"), pair, (2,))], align=outer))
    for value in (array, array[0]):
        found = back(value)
        assert repr(found) == repr(value)
        kinds = (found.dtype, found.dtype["d"].base)
        assert [kind.isalignedstruct for kind in kinds] == [outer, inner]


def test_a_reader_that_renames_fields_renames_only_its_own():
    array = numpy.ones(1, [("mine", [("inner", "i4")])])
    stored = CBOR.encode(array)
    found = CBOR.decode(*stored)
    found.dtype["mine"].names, found.dtype.names = ("x",), ("y",)
    assert CBOR.decode(*stored).dtype == back(array).dtype == array.dtype


def test_arrays_keep_their_places_within_other_values():
    one, two, three = (numpy.full(n, n) for n in (1, 2, 3))
    value = {"a": [one, (two, Model(three))], numpy.int8(4): one, "long": b"\xc2\x59" * 999}
    found = back(value)
    assert repr(found) == repr(value)
    assert not numpy.shares_memory(found["a"][0], found[4])


@pytest.mark.parametrize("name", ["fortran", "fields", "M8[ns]", "empty", "no dimensions"])
def test_numpy_itself_reads_the_stored_array(name):
    stored = sections.split(CBOR.encode(ARRAYS[name])[0])
    next(stored)
    assert numpy.array_equal(numpy.load(io.BytesIO(next(stored))), ARRAYS[name])


@pytest.mark.parametrize(
    "value",
    [
        numpy.ma.array([1, 2], mask=[True, False], dtype=numpy.longdouble),
        numpy.rec.array([(1, 2.0)]),
        numpy.zeros(1, [("a", "O")]),
        numpy.zeros(1, "V0"),
        numpy.zeros(1, numpy.dtype("i4", metadata={"unit": "m"})),
        numpy.zeros(1, [("a", numpy.dtype("i4", metadata={"unit": "m"}))]),
        numpy.zeros(1, {"names": ["a", "b"], "formats": ["i4", "i4"], "offsets": [4, 0]}),
        numpy.zeros(1, [("a" * MAX_DTYPE_CHARS, "i4")]),
        numpy.zeros(1, numpy.longdouble),
        numpy.array([object()]),
    ],
    ids=lambda value: str(value.dtype)[:20],
)
def test_an_array_that_would_change_is_refused_with_advice(value):
    with pytest.raises(SerializationError, match="serializer='pickle'"):
        CBOR.encode(value)


@pytest.mark.parametrize("name", CODECS)
@pytest.mark.parametrize("order", "CF")
def test_a_large_array_is_copied_neither_to_be_sent_nor_to_be_read(name, order):
    codec, array = CODECS[name], numpy.ones((1100, 1000), order=order)
    codec.encode(GRID, b"key")  # imports
    tracemalloc.start()
    try:
        buffers, flags = codec.encode_buffers({"odd": GRID.astype("i1")[0, 0, :3], 1: array}, b"k")
        assert tracemalloc.get_traced_memory()[1] < 0.05 * array.nbytes
        found = codec.decode(bytearray().join(buffers), flags, b"k")[1]
        assert tracemalloc.get_traced_memory()[1] < 1.05 * array.nbytes
    finally:
        tracemalloc.stop()
    assert numpy.array_equal(found, array)
    assert (found.flags.writeable, found.flags.aligned) == (True, True)


@pytest.mark.parametrize("name", CODECS)
def test_arrays_are_copies_of_data_that_is_read_only_or_not_aligned(name):
    codec = CODECS[name]
    data, flags = codec.encode(numpy.ones(10_000), b"k")
    for stored in (data, memoryview(bytearray(b"x" + data))[1:]):
        found = codec.decode(stored, flags, b"k")
        assert found.flags.aligned
        found[:] = 2
        assert stored == data


@pytest.mark.parametrize("serializer", ["cbor", "json", "pickle", "bytes"])
def test_any_value_is_read_from_a_writable_buffer(serializer):
    codec = ValueCodec(serializer)
    for value in (7, b"raw" if serializer == "bytes" else ["text"]):
        buffers, flags = codec.encode_buffers(value)
        found = codec.decode(memoryview(bytearray().join(buffers)), flags)
        assert (type(found), found) == (type(value), value)


def test_pickled_arrays_are_read_only_by_clients_that_asked_for_pickle():
    with pytest.raises(SerializationError, match="written with pickle"):
        CBOR.decode(*CODECS["pickle"].encode(numpy.ones(10_000)))


def npy(descr, shape, data=b""):
    text = f"{{'descr': {descr}, 'fortran_order': False, 'shape': {shape}, }}".ljust(117) + "\n"
    return b"\x93NUMPY\x01\x00\x76\x00" + text.encode() + data


def stored_arrays(count, *files):
    array = cbor2.CBORTag(27, ["numpy.ndarray", cbor2.CBORTag(27, ["section"])])
    parts = [cbor2.dumps([array] * count), *files]
    return b"".join(sections.join([part] for part in parts)), Encoding.CBOR_SECTIONS


@pytest.mark.parametrize(
    ("file", "why"),
    [
        (npy("'|O'", (1,), bytes(8)), "not allowed"),
        (npy("[('a', '|O')]", (1,), bytes(8)), "not allowed"),
        (npy("[('a', '<i8', 'O')]", (1,), bytes(8)), "not allowed"),
        (npy("'<M8[s/0]'", (1,), bytes(8)), "not allowed"),
        (npy("'|V0'", (2**60,)), "not allowed"),
        (npy("[('a', '<i8', (0,))]", (2**60,)), "not allowed"),
        (npy("[('a', '<U999999999', (0,)), ('b', '|b1')]", (1,), b"\0"), "not allowed"),
        (npy("'<U1'", (1,), b"\0\0\x11\0"), "invalid Unicode code point"),
        (npy("[('a', '>U1', (1,))]", (1,), b"\0\x11\0\0"), "invalid Unicode code point"),
        (npy("[print('ran')]", (1,)), "malformed"),
        (npy("'<f8'", (2**40,), bytes(8)), "size"),
        (npy("'<f8'", (-1,), bytes(8)), "header"),
        (b"\x80\x05N.", "format"),
    ],
    ids=lambda one: one[20:45] if isinstance(one, bytes) else "",
)
def test_a_hostile_array_is_refused(file, why):
    with pytest.raises(SerializationError, match=why):
        CBOR.decode(*stored_arrays(1, file))


@pytest.mark.parametrize(("more", "flags"), [(0, Encoding.CBOR), (1, Encoding.CBOR_SECTIONS)])
def test_only_a_small_array_is_inline(more, flags):
    array = numpy.arange(MAX_INLINE_BYTES // 4 + more, dtype="f4")[None]
    data, chosen = CBOR.encode(array)
    found = CBOR.decode(data, chosen)
    assert (chosen, found.flags.writeable, found.flags.aligned) == (flags, True, True)
    numpy.testing.assert_array_equal(found, array, strict=True)


@pytest.mark.parametrize(
    ("components", "why"),
    [
        (["|O", bytes(8), 1], "not allowed"),
        (["<M8[s/0]", bytes(8), 1], "not allowed"),
        (["<U1", b"\0\0\x11\0", 1], "of numbers"),
        (["<f8", b"", 0, 2**50], "of numbers"),
        (["<f8", 2**40, 1], "expected bytes"),
        (["<f8", bytes(8), True], "expected int"),
        (["<f8", bytes(8), 2**40], "too small"),
        (["<f8", bytes(8), -1], "size"),
        (["<f8", bytes(16), 1], "size"),
    ],
)
def test_a_hostile_inline_array_is_refused(components, why):
    with pytest.raises(SerializationError, match=why):
        CBOR.decode(cbor2.dumps(cbor2.CBORTag(27, ["numpy.ndarray", *components])), Encoding.CBOR)


def test_fields_whose_sizes_add_up_to_more_than_32_bits_are_refused():
    fields = [*((f"f{at}", f"|V{2**29}") for at in range(8)), ("last", "|V1")]
    scalar = cbor2.CBORTag(27, ["numpy.void", repr(fields), b"\0"])
    with pytest.raises(SerializationError, match="not allowed"):
        CBOR.decode(cbor2.dumps(scalar), Encoding.CBOR)


def test_a_number_that_is_no_character_is_not_written_as_text():
    record = numpy.array([0x110000], "u4").view([("a", "U1")])
    for value in (record["a"], record, record[0]):
        with pytest.raises(SerializationError, match="invalid Unicode code point"):
            CBOR.encode(value)


def test_a_section_makes_only_one_array():
    file = npy("'<f8'", (1,), bytes(8))
    assert len(CBOR.decode(*stored_arrays(2, file, file))) == 2
    with pytest.raises(SerializationError, match="cut off"):
        CBOR.decode(*stored_arrays(2, file))


def test_a_value_that_is_cut_off_anywhere_is_refused():
    data, flags = CBOR.encode([numpy.arange(3)])
    for end in range(len(data)):
        with pytest.raises(SerializationError):
            CBOR.decode(data[:end], flags)
