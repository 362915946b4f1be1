"""Serialization of Pillow's images as raw pixels, so that readers never run an image decoder."""

from __future__ import annotations

from fractions import Fraction
from functools import cache
from typing import Any, Final

import numpy
from PIL import Image, ImageMode
from PIL.ImagePalette import ImagePalette
from PIL.PngImagePlugin import iTXt
from PIL.TiffImagePlugin import IFDRational

from tiercluster.values.allowed import require_type
from tiercluster.values.classes import WouldBeLost, check_no_added_attributes
from tiercluster.values.shapes import Shape, checked_shape

_StoredPalette = tuple[str, bytes]  # the mode and the colors

_BILEVEL_MODE = "1"
_MODES_WITH_PALETTE = ("P", "PA")
_ATTRIBUTES_SET_BY_SAVE = ("encoderinfo", "encoderconfig", "_default_encoderinfo")
_PILLOW_ATTRIBUTES = frozenset((*vars(Image.new("L", (1, 1))), "format", *_ATTRIBUTES_SET_BY_SAVE))


def _encode_image(image: Any) -> list[Any]:
    """Return the components of an image, raising `WouldBeLost` if they would not restore it."""
    _check_no_user_attributes(image)
    _check_exif_is_unedited(image)

    image.load()
    width, height = image.size
    return [
        image.mode,
        int(width),
        int(height),
        _read_pixels(image),
        _encode_native_palette(image),
        _encode_palette_attribute(image),
        image.info,
        image.format,
    ]


def _read_pixels(image: Any) -> Any:
    """Return the pixels of a loaded image as a flat array of bytes."""
    if image.mode == _BILEVEL_MODE:
        # ``tobytes`` would reduce each pixel to one bit, although it can hold any byte.
        data = bytes(image.im)
    else:
        data = image.tobytes()

    if not data:  # An empty image is stored with padding in place of pixels.
        width, height = image.size
        data = bytes(_stored_size_bytes(image.mode, width, height))
    return numpy.frombuffer(data, numpy.uint8)


def _encode_native_palette(image: Any) -> _StoredPalette | None:
    """Return the palette that Pillow's C code holds, and which ``convert()`` uses."""
    if image.mode not in _MODES_WITH_PALETTE:
        return None
    mode = image.im.getpalettemode()
    return mode, bytes(image.getpalette(mode))


def _encode_palette_attribute(image: Any) -> _StoredPalette | None:
    """Return the image's ``palette`` attribute, which may differ from the native palette."""
    if not image.palette:
        return None
    stored = (image.palette.mode, image.palette.tobytes())
    _decode_palette(stored)  # Refuse now what a reader would refuse.
    return stored


def _reduce_for_pickle(image: Any) -> Any:
    """Raise `WouldBeLost` if pickling would lose frames, attributes or EXIF edits of the image.

    Otherwise return NotImplemented, so that Pillow's own pickle is used.
    """
    if getattr(image, "is_animated", False):
        raise WouldBeLost(
            "all but the current frame of the image would be lost; if that frame is enough, store "
            "image.copy()"
        )

    # Subclasses, such as those of opened files, have further attributes of their own.
    if type(image) is Image.Image:
        _check_no_user_attributes(image)

    _check_exif_is_unedited(image)
    return NotImplemented


def _check_no_user_attributes(image: Any) -> None:
    check_no_added_attributes(
        image, lambda name: name in _PILLOW_ATTRIBUTES, "put it in the image's info"
    )


def _check_exif_is_unedited(image: Any) -> None:
    """Raise `WouldBeLost` if the application has edited the object that ``getexif()`` returned.

    Only ``image.info`` is stored, and Pillow does not write such edits back to it.
    """
    current_exif = image._exif
    if current_exif is None:  # ``getexif()`` was never called.
        return

    restored = Image.Image()
    restored.info = image.info
    if restored.getexif().tobytes() != current_exif.tobytes():
        raise WouldBeLost(
            "the changes to the image's EXIF data would be lost; first set "
            "image.info['exif'] = image.getexif().tobytes(), and then store image.copy()"
        )


def _decode_image(
    mode: str,
    width: int,
    height: int,
    pixels: Any,
    native_palette: _StoredPalette | None,
    palette_attribute: _StoredPalette | None,
    info: dict[Any, Any],
    file_format: str | None,
) -> Any:
    """Rebuild an image from untrusted components, raising ValueError if they do not agree."""
    if pixels.dtype != numpy.uint8 or pixels.shape != (_stored_size_bytes(mode, width, height),):
        raise ValueError("an image does not have as many pixels as its size says")

    has_palette = native_palette is not None
    needs_palette = mode in _MODES_WITH_PALETTE
    if has_palette != needs_palette:
        raise ValueError("the palette does not fit the mode of its image")

    image: Any = Image.new(mode, (width, height), color=None)
    is_only_padding = width == 0 or height == 0
    if not is_only_padding:
        if mode == _BILEVEL_MODE:
            # We store a byte for each pixel, but ``frombytes`` would expect a bit.
            image.putdata(pixels.tobytes())
        else:
            image.frombytes(pixels.data)

    if native_palette is not None:
        palette = _decode_palette(native_palette)
        image.im.putpalette(palette.mode, palette.mode, bytes(palette.palette))

    image.palette = None if palette_attribute is None else _decode_palette(palette_attribute)
    image.info = info
    image.format = file_format
    return image


def _stored_size_bytes(mode: str, width: int, height: int) -> int:
    """Return how many bytes are stored for the pixels of an image with this mode and size.

    An empty image is padded to one row or column. Pillow allocates memory even for an image of
    0 x 1,000,000 pixels, and the padding keeps that in proportion to the stored size.
    """
    if mode not in Image.MODES or min(width, height) < 0:
        raise ValueError("an image has an invalid mode or size")

    descriptor = ImageMode.getmode(mode)
    bytes_per_band = int(descriptor.typestr[-1])  # for example, 2 for "<u2"
    bytes_per_pixel = len(descriptor.bands) * bytes_per_band
    return max(1, width) * max(1, height) * bytes_per_pixel


def _decode_palette(stored: _StoredPalette) -> Any:
    """Build a palette, raising ValueError for a mode that the installed Pillow lacks.

    Before version 13, Pillow's native code follows a null pointer for such a mode. The ``palette``
    attribute reaches that code too, once something is drawn.
    """
    mode, colors = stored
    if require_type(str, mode) not in _supported_palette_modes():
        modes = " or ".join(_supported_palette_modes())
        raise ValueError(f"the mode of a palette must be {modes}, not {mode!r:.20}")
    return ImagePalette(mode, require_type(bytes, colors))


@cache
def _supported_palette_modes() -> tuple[str, ...]:
    """Return the palette modes that the installed Pillow supports natively.

    Only later versions support CMYK. Earlier ones convert such a palette to another mode, which
    shows when one is set on a test image.
    """
    test_image = Image.new("P", (1, 1))
    test_image.putpalette(bytes(4), "CMYK")
    test_image.load()

    if test_image.im.getpalettemode() == "CMYK":
        return ("RGB", "RGBA", "CMYK")
    return ("RGB", "RGBA")


_COMPONENT_TYPES = (str, int, int, numpy.ndarray, tuple | None, tuple | None, dict, str | None)
_IMAGE_SHAPE = checked_shape(_COMPONENT_TYPES, _encode_image, _decode_image)
SHAPES: Final[dict[type, Shape]] = {
    Image.Image: _IMAGE_SHAPE._replace(pickled=_reduce_for_pickle),
    # A text in the ``info`` of a PNG, such as the XMP of a screenshot.
    iTXt: checked_shape(
        (str, str | None, str | None),
        encode=lambda text: (str(text), text.lang, text.tkey),
        decode=iTXt,
    ),
    # The resolution in the ``info`` of a photo.
    IFDRational: checked_shape(
        (int | float | Fraction, int),
        encode=lambda ratio: (ratio.numerator, ratio.denominator),
        decode=IFDRational,
    ),
}
