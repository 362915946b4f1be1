"""Tensors, sparse and masked arrays, images and xarray's objects, as values and as arguments."""

import io

import numpy
import pytest

from tests.harness.library_values import GRID, SAMPLES, image_file
from tests.harness.process import python_output
from tiercluster.errors import SerializationError
from tiercluster.memoize.reach.reach import fingerprint
from tiercluster.values.library_shapes import library_shape
from tiercluster.values.serialization import ValueCodec

CBOR = ValueCodec("cbor")
slow = pytest.mark.slow


@pytest.fixture(
    params=[
        pytest.param(library, marks=[slow] * (library in ("torch", "xarray")))
        for library in SAMPLES
    ]
)
def library(request):
    pytest.importorskip(request.param)
    return SAMPLES[request.param]


def back(value):
    return CBOR.decode(*CBOR.encode(value))


def assert_refused(value, advice):
    with pytest.raises(SerializationError, match=advice):
        CBOR.encode(value)


def assert_unread(value, changes, why):
    """``changes``: the components that a hostile writer replaces, by position."""
    shape = library_shape(type(value))
    components = dict(enumerate(shape.components(value))) | changes
    with pytest.raises(ValueError, match=why):
        shape.make(type(value), *components.values())


def test_a_value_comes_back_as_it_was(library):
    samples, seen = library
    for value in samples():
        for _ in ("new", "used"):
            found = back(value)
            assert type(found) is type(value)
            assert seen(found) == seen(value)


def test_arguments_that_differ_have_different_keys(library):
    keys = [*map(fingerprint, library[0]())]
    assert [at for at, key in enumerate(keys) if keys.count(key) > 1] == []


def test_a_key_survives_use_and_a_round_trip(library):
    samples, seen = library
    for value in samples():
        key = fingerprint(value)
        seen(value)
        assert fingerprint(value) == fingerprint(back(value)) == key, value


@pytest.mark.parametrize(
    ("module", "wrap", "unwrap"),
    [
        ("numpy.ma", lambda m, a: m.array(a, mask=a > 1), lambda one: one.data),
        ("scipy.sparse", lambda m, a: m.csr_array(a), lambda one: one.indices),
        pytest.param("torch", lambda m, a: m.from_numpy(a).T, lambda one: one.numpy(), marks=slow),
        pytest.param("xarray", lambda m, a: m.DataArray(a), lambda one: one.data, marks=slow),
    ],
)
def test_a_large_value_is_copied_neither_to_be_sent_nor_to_be_read(module, wrap, unwrap):
    value = wrap(pytest.importorskip(module), numpy.ones((100, 100)))
    buffers, flags = CBOR.with_limit(1000).encode_buffers(value)
    assert any(
        numpy.shares_memory(unwrap(value), numpy.frombuffer(buffer, "u1")) for buffer in buffers
    )
    found = unwrap(CBOR.decode(data := bytearray(b"".join(buffers)), flags))
    assert numpy.shares_memory(found, numpy.frombuffer(data, "u1"))
    assert found.flags.writeable


@pytest.mark.parametrize("name", ["numpy.ma", "scipy", "PIL", pytest.param("torch", marks=slow)])
def test_an_added_attribute_or_a_subclass_is_not_lost_in_silence(name):
    pytest.importorskip(name)
    value = next(SAMPLES[name][0]())
    value.unit = "m"
    assert_refused(value, "'unit' would be lost")
    del value.unit
    value.__class__ = type("Mine", (type(value),), {})
    assert_refused(value, "without changing its type")


@slow
def test_an_array_imports_none_of_the_other_libraries():
    code = (
        "import sys, numpy, tiercluster; tiercluster.register_type;"
        "from tiercluster.memoize.reach.reach import fingerprint; fingerprint(numpy.ones(1));"
        "print(*sys.modules)"
    )
    assert not {"torch", "scipy", "xarray", "PIL"} & set(python_output("-c", code).split())


@pytest.mark.parametrize(
    ("layout", "indexes"),
    [
        ("csr", [[0, 2, 2, 4], [0, 2, 4]]),
        ("csr", [[0, 2, 2, -1], [0, 2, 4]]),
        ("csr", [[0, 2, 2, 3], [0, 10**9, 4]]),
        ("csr", [[0, 2, 2, 3], [0, 10**9, 0]]),
        ("csc", [[0, 0, 1, 2], [0, 1, 1, 3, 4]]),
        ("coo", [[0, 0, 1, 2], [0, 2, 2, 3]]),
        ("dia", [[0, 1, 2**63 - 1]]),
        ("dia", [[0, 1, 2**32 + 2]]),  # cut to 32 bits, it lies inside
        ("dia", [[0, 1, -(2**30)]]),  # a product adds it to itself
    ],
)
def test_sparse_indices_that_point_outside_are_not_read(layout, indexes):
    value = pytest.importorskip("scipy.sparse").csr_array(GRID).asformat(layout)
    assert_unread(value, {2: [*map(numpy.array, indexes)]}, "invalid (index|indptr);")


def test_only_a_sparse_array_without_duplicates_may_be_flagged_as_canonical():
    sparse = pytest.importorskip("scipy.sparse")
    folded = sparse.coo_array(numpy.ones((4, 2)))
    folded.row = folded.row // 2  # which leaves the flag
    assert folded.has_canonical_format
    assert not back(folded).has_canonical_format
    assert back(folded).toarray().tolist() == folded.toarray().tolist()
    unsorted = sparse.dok_array((2, 2))
    unsorted[1, 0] = unsorted[0, 1] = 1
    assert back(unsorted.tocoo()).has_canonical_format == unsorted.tocoo().has_canonical_format


@pytest.mark.parametrize("at", [4, 5], ids=["used", "attribute"])
def test_a_palette_of_a_mode_that_pillow_lacks_is_not_read(at):
    image = image_file("GIF").copy()
    assert_unread(image, {at: ("L", bytes(3))}, "the mode of a palette must be RGB or RGBA")


def test_a_cmyk_palette_is_read_only_where_pillow_has_them():
    image = image_file("GIF").copy()
    image.putpalette(bytes(4), "CMYK")
    if image.palette.mode == "CMYK":
        assert back(image).im.getpalettemode() == "CMYK"
    else:
        assert_unread(image, {4: ("CMYK", bytes(4))}, "must be RGB or RGBA, not")


def test_a_palette_must_fit_its_image():
    assert_unread(image_file("PNG").copy(), {4: ("RGB", bytes(3))}, "does not fit")
    (image := image_file("GIF").copy()).load()
    vars(image.palette).update(mode="L", _mode="L")
    assert_refused(image, "the mode of a palette")


def test_a_sparse_array_that_could_not_be_read_is_not_written():
    value = pytest.importorskip("scipy.sparse").csr_array(GRID)
    assert_refused(value.tolil(), "tocsr")
    value.indices[0] = 9
    assert_refused(value, "invalid index")


def test_sizes_that_no_bytes_pay_for_are_not_read():
    image = image_file("PNG").copy()
    assert_unread(image, {1: 10**5, 2: 10**5}, "as many pixels")
    assert_unread(image, {1: 0, 2: 10**9, 3: numpy.zeros(0, "u1")}, "as many pixels")
    assert_unread(numpy.ma.array([]), {0: numpy.zeros(0, [("a", "f8", 10**8)])}, "fill_value")
    assert_unread(numpy.ma.array(GRID), {1: numpy.zeros(3, bool)}, "mask")


def test_an_image_that_would_change_is_refused_with_advice():
    assert_refused(image_file("PNG"), "only the current frame")
    image = image_file("PNG").copy()
    image.save(io.BytesIO(), "PNG")
    back(image).load()[0, 0] = (1, 2, 3)
    image.getexif()[0x0112] = 3
    assert_refused(image, "EXIF")
    image.info["exif"] = image.getexif().tobytes()
    assert back(image.copy()).getexif()[0x0112] == 3


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", ["PNG", "JPEG", "GIF", "TIFF", "WEBP", "BMP"])
def test_an_opened_image_counts_by_its_file_and_then_by_its_pixels(kind):
    one, same, other = (image_file(kind, color) for color in ("red", "red", "blue"))
    assert fingerprint(one) == fingerprint(same) != fingerprint(other)
    assert one.tobytes() == same.tobytes() == image_file(kind).tobytes()
    assert fingerprint(one) == fingerprint(same)
    same.putpixel((0, 0), 1)
    assert fingerprint(one) != fingerprint(same)


def test_an_edited_tag_of_a_tiff_counts():
    original, edited = image_file("TIFF"), image_file("TIFF")
    edited.tag_v2[270] = "a description"
    assert fingerprint(image_file("TIFF")) == fingerprint(original) != fingerprint(edited)


def test_an_image_of_several_frames_has_no_key():
    film = image_file("GIF", save_all=True, append_images=[image_file("PNG", "blue")])
    with pytest.raises(TypeError, match="several frames"):
        fingerprint(film)


@slow
def test_a_tensor_that_would_change_is_refused_with_advice():
    torch = pytest.importorskip("torch")
    (hooked := torch.ones(1, requires_grad=True)).register_hook(abs)
    for value, advice in (
        (torch.ones(1, requires_grad=True) * 2, "detach"),
        (hooked, "hooks"),
        (torch.eye(2).to_sparse(), "to_dense"),
        (torch.ones(1, device="meta"), "meta"),
        (torch.empty([1] * 65), "64 dim"),
    ):
        assert_refused(value, advice)
        with pytest.raises(TypeError, match=advice):
            fingerprint(value)
    assert_refused(torch.nn.ReLU(), "state_dict")
    assert_unread(torch.ones(1), {1: torch.Size([10**12])}, "size")
    assert_unread(torch.tensor([True]), {3: numpy.array([2], "u1")}, "0 and 1")


@slow
def test_tensors_stay_usable():
    torch = pytest.importorskip("torch")
    with torch.inference_mode():
        made = back(torch.ones(2))
    (found := back(given := torch.ones(2))).requires_grad_().dot(made.add_(1)).backward()
    assert found.grad.tolist() == [2, 2]
    given.resize_(100)
    made.share_memory_()  # as a DataLoader's worker does


@slow
def test_lazy_data_and_coordinates_that_do_not_fit_are_refused():
    xarray = pytest.importorskip("xarray")
    array = xarray.DataArray([1, 2], {"x": [3, 4]})
    assert_unread(array, {0: array[:1].variable}, "do not fit")
    pytest.importorskip("dask")
    assert_refused(array.chunk(), "compute")


@slow
@pytest.mark.parametrize(
    ("dtype", "why"), [("M8[s/0]", "the dtype"), (("M8[s/0]", 1), "must be a numpy dtype")]
)
def test_an_encoding_names_no_dtype_that_numpy_crashes_on(dtype, why):
    variable = pytest.importorskip("xarray").Variable("x", [1])
    assert_unread(variable, {3: ({}, {"dtype": dtype}, None)}, why)
    variable.encoding["dtype"] = dtype
    assert_refused(variable, why)
