"""Tensors, sparse and masked arrays, images and xarray's objects, for round trips and the fuzzer.

For each library: samples that all differ, and a function that uses one through the public interface
and returns what it has seen. Each library is imported only when its samples are asked for.
"""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import Any

import numpy

GRID = numpy.array([[1, 0, 2, 0], [0, 0, 3, 4]])


def _masked() -> Iterator[Any]:
    array = numpy.ma.array
    yield from (array(GRID), array(GRID, mask=False), array(GRID, mask=GRID > 2), numpy.ma.masked)
    yield from (array(GRID, fill_value=7), array(GRID, hard_mask=True), array(GRID.T, mask=GRID.T))
    yield from (array(1, mask=True), array(2, mask=True), array([], mask=[]))
    for dtype in ("i1", "u8", "f4", "U2", "O", "M8[s]", "i2,f4"):
        yield array(GRID.astype(dtype), mask=GRID > 2)


def _seen_masked(array: Any) -> Any:
    if array is numpy.ma.masked:
        return "masked"
    return repr((array.data, array.mask, array.fill_value, array.hardmask, array.flags.fnc))


def _sparse() -> Iterator[Any]:
    from scipy import sparse

    for layout in ("csr", "csc", "coo", "bsr", "dia"):
        array, matrix = (getattr(sparse, f"{layout}_{form}") for form in ("array", "matrix"))
        yield from (array(GRID), matrix(GRID), array(GRID * 1j), array((2, 3)), array((0, 3)))
    yield from (sparse.bsr_array(GRID, blocksize=(2, 1)), sparse.coo_array(GRID[0]))
    yield sparse.csr_array(([1, 0, 3], [2, 0, 2], [0, 3]))  # unsorted, a zero and a duplicate
    yield sparse.coo_array(([1, 2], ([0, 0], [1, 1])))
    wide = sparse.csr_matrix(GRID)
    wide.indices = wide.indices.astype("i8")
    wide.indptr = wide.indptr.astype("i8")
    yield wide
    yield sparse.dia_array((numpy.ones((1, 60)), [7]), shape=(60, 60))


def _seen_sparse(matrix: Any) -> Any:
    names = ("data", "indices", "indptr", "coords", "offsets", "has_canonical_format")
    product = matrix @ numpy.ones(matrix.shape[-1])
    return repr((matrix.toarray(), product, [getattr(matrix, name, None) for name in names]))


def image_file(kind: str, color: str = "red", **options: Any) -> Any:
    from PIL import Image

    Image.new("RGB", (32, 16), color).save(file := io.BytesIO(), kind, **options)
    return Image.open(file)


def _images() -> Iterator[Any]:
    from PIL import Image, ImageOps, PngImagePlugin

    for mode in Image.MODES:
        if not mode.startswith("BGR"):  # deprecated
            yield Image.frombytes(mode, (3, 2), bytes(range(100, 124)))
    yield from (Image.new("L", size) for size in ((0, 0), (0, 3), (3, 0), (2, 3), (3, 2)))
    yield from (Image.new("1", (9, 2), color) for color in (1, 255))
    yield from (Image.new("P", (2, 2), color) for color in ("red", "blue"))
    yield Image.new("RGBA", (2, 2), (1, 2, 3, 4)).quantize()
    yield from (image_file(kind).copy() for kind in ("PNG", "GIF", "JPEG"))
    yield image_file("TIFF", dpi=(72, 72)).copy()
    (texts := PngImagePlugin.PngInfo()).add_itxt("Title", "Größe", "de", "Titel")
    yield image_file("PNG", pnginfo=texts).copy()
    exif = Image.Exif()
    exif[0x0112] = 6
    exif[0x8769] = {0x9003: "2026"}
    yield image_file("JPEG", exif=exif).copy()
    yield ImageOps.exif_transpose(image_file("JPEG", exif=exif))


def _seen_image(image: Any) -> Any:
    pixels = [image.getpixel((x, y)) for x in range(image.width) for y in range(image.height)]
    palette = image.palette and (image.palette.colors, image.getpalette(None))
    colors = image.mode == "P" and image.convert("RGBA").tobytes()
    return image.mode, image.size, pixels, palette, colors, image.info, image.getexif().get(0x0112)


def _tensors() -> Iterator[Any]:
    import torch

    grid = torch.tensor(GRID).float()
    for name in ("bool", "int8", "uint8", "int64", "half", "bfloat16", "double", "float8_e5m2"):
        yield from (tensor.to(getattr(torch, name)) for tensor in (grid, grid * 0))
    yield from (grid, grid.T, grid.T.contiguous(), grid[:, ::2], grid[1, 2], grid[:1, 0], grid[:0])
    yield grid[0].expand(3, 4)
    yield torch.arange(48).view(2, 3, 4, 2).to(memory_format=torch.channels_last)
    waves = grid * 1j
    yield from (waves, waves.conj(), waves.conj().resolve_conj(), waves.conj().imag, -grid)
    yield from (torch.nn.Parameter(grid), torch.nn.Parameter(grid, requires_grad=False))
    yield grid.clone().requires_grad_()
    (trained := grid.clone().requires_grad_()).sum().backward()
    yield from (trained, grid.shape, torch.bfloat16, torch.device("cuda:1"))
    yield torch.nn.BatchNorm1d(2).state_dict()
    yield torch.nn.BatchNorm1d(2).state_dict().copy()  # without the versions of its layers


def _seen_tensor(tensor: Any) -> Any:
    if not hasattr(tensor, "grad"):
        return repr((tensor, getattr(tensor, "_metadata", None)))
    flags = tensor.requires_grad, tensor.is_leaf, tensor.is_conj(), tensor.is_neg()
    steps = [
        step for step, size in zip(tensor.clone().stride(), tensor.shape, strict=True) if size > 1
    ]
    return tensor.dtype, tensor.shape, tensor.tolist(), steps, flags, repr(tensor.grad)


def _labelled() -> Iterator[Any]:
    import pandas
    import xarray

    coords = {"x": ("x", ["a", "b"], {"unit": "m"}), "t": pandas.date_range("2026", periods=4)}
    array = xarray.DataArray(GRID, coords, ("x", "t"))
    yield from (array, array.T, array.rename("n"), array.rename(1), array.assign_attrs(a=GRID))
    yield from (array[0], array[0, 0], array.sum(), array.x, array.variable, array.x.variable)
    yield from (array.drop_indexes("x"), array.drop_vars("x"), array.rename(x="y"))
    yield from (stacked := array.stack(z=("x", "t")), stacked.reset_index("z"), stacked[0])
    yield array.assign_coords(k=("x", numpy.array([5, 6], "f4"))).set_xindex("k")
    yield array.assign_coords(x=[1, 2]).groupby_bins("x", 2).sum()
    yield array.groupby("t.day").mean()
    (packed := array.copy()).encoding = {"dtype": numpy.dtype("i2"), "zlib": True}
    (dated := array.copy()).t.encoding["units"] = "days since 2026"
    dataset = xarray.Dataset({"a": array, "b": array * 0.5})
    (sourced := dataset.copy()).encoding = {"unlimited_dims": {"t"}}
    yield from (packed, dated, dataset, sourced, dataset.set_coords("b"), dataset[["b", "a"]])
    yield from (dataset.assign_attrs(a=1), xarray.Dataset(), dataset.stack(z=("x", "t")))
    frame = pandas.DataFrame({"c": pandas.Categorical(["u", "v"]), "s": ["p", "q"]})
    yield from (frame.to_xarray(), frame.set_index("s").to_xarray())
    yield frame.set_index(["c", "s"]).assign(n=1).to_xarray()


def _seen_labelled(labelled: Any) -> Any:
    parts = [
        labelled,
        *getattr(labelled, "coords", {}).values(),
        *getattr(labelled, "data_vars", {}).values(),
    ]
    seen = [
        (part.to_dict(data=False, encoding=True), getattr(part, "data", None)) for part in parts
    ]
    return repr((seen, getattr(labelled, "indexes", None)))


SAMPLES = {
    "numpy.ma": (_masked, _seen_masked),
    "scipy": (_sparse, _seen_sparse),
    "PIL": (_images, _seen_image),
    "torch": (_tensors, _seen_tensor),
    "xarray": (_labelled, _seen_labelled),
}
