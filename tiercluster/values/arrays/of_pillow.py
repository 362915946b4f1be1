"""Pillow's images, as raw pixels: the reader runs no decoder of an image format."""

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

_INDEXED = ("P", "PA")
_LEFT_BY_SAVE = ("encoderinfo", "encoderconfig", "_default_encoderinfo")
_OWN = frozenset((*vars(Image.new("L", (1, 1))), "format", *_LEFT_BY_SAVE))


def _encode(image: Any) -> list[Any]:
    check_no_added_attributes(image, _OWN.__contains__, "put it in the image's info")
    _check_exif(image)
    image.load()
    # ``tobytes`` would reduce each pixel of mode 1 to a bit, though it can hold any byte.
    raw = bytes(image.im) if image.mode == "1" else image.tobytes()
    pixels = numpy.frombuffer(raw or bytes(_size_bytes(image.mode, *image.size)), numpy.uint8)
    size = map(int, image.size)
    return [image.mode, *size, pixels, *_palettes(image), image.info, image.format]


def _pickled(image: Any) -> Any:
    """Raise `WouldBeLost` if pickling would lose frames, attributes or EXIF edits of the image.

    Otherwise return NotImplemented, so that Pillow's own pickle is used.
    """
    if getattr(image, "is_animated", False):
        raise WouldBeLost("all but the current frame of the image would be lost; store its copy()")
    if type(image) is Image.Image:
        check_no_added_attributes(image, _OWN.__contains__, "put it in the image's info")
    _check_exif(image)
    return NotImplemented


def _check_exif(image: Any) -> None:
    """Raise `WouldBeLost` if the result of ``getexif`` was edited, and differs from ``info``."""
    if image._exif is not None:
        fresh = Image.Image()
        fresh.info = image.info
        if fresh.getexif().tobytes() != image._exif.tobytes():
            raise WouldBeLost(
                "the changes to its EXIF data would be lost; set "
                "image.info['exif'] = image.getexif().tobytes(), and use image.copy()"
            )


def _palettes(image: Any) -> list[Any]:
    """Return the palette that ``convert`` uses and the ``palette`` attribute, which may differ."""
    used = None
    if image.mode in _INDEXED:
        mode = image.im.getpalettemode()
        used = mode, image.im.getpalette(mode, mode)
    shown = image.palette and (image.palette.mode, image.palette.tobytes())
    if shown:
        _palette(*shown)  # run the reader's checks
    return [used, shown]


def _decode(mode: str, width: int, height: int, pixels: Any, *rest: Any) -> Any:
    used, shown, info, file_format = rest
    if pixels.dtype != numpy.uint8 or pixels.shape != (_size_bytes(mode, width, height),):
        raise ValueError("an image does not have as many pixels as its size says")
    if (used is not None) != (mode in _INDEXED):
        raise ValueError("the palette does not fit the mode of its image")
    image = Image.new(mode, (width, height), None)
    if width and height and mode == "1":
        image.putdata(pixels.tobytes())
    elif width and height:
        image.frombytes(pixels.data)
    if used is not None:
        palette = _palette(*used)
        image.im.putpalette(palette.mode, palette.mode, bytes(palette.palette))
    image.palette = None if shown is None else _palette(*shown)
    image.info = info
    image.format = file_format
    return image


def _size_bytes(mode: str, width: int, height: int) -> int:
    """Return the stored size of an image's pixels.

    An empty image is padded to one row or column, because Pillow allocates memory for each side.
    """
    if mode not in Image.MODES or min(width, height) < 0:
        raise ValueError("an image has an invalid mode or size")
    known = ImageMode.getmode(mode)
    return max(1, width) * max(1, height) * len(known.bands) * int(known.typestr[-1])


def _palette(mode: Any, colors: Any) -> Any:
    """Build a palette, raising ValueError for a mode that the installed Pillow lacks.

    Before version 13, Pillow's native code follows a null pointer for such a mode. The ``palette``
    attribute reaches that code too, once something is drawn.
    """
    if require_type(str, mode) not in _palette_modes():
        modes = " or ".join(_palette_modes())
        raise ValueError(f"the mode of a palette must be {modes}, not {mode!r:.20}")
    return ImagePalette(mode, require_type(bytes, colors))


@cache
def _palette_modes() -> tuple[str, ...]:
    """Return the palette modes that the installed Pillow supports natively.

    Only later versions have CMYK. In earlier ones, the public ``putpalette`` converts it.
    """
    probe = Image.new("P", (1, 1))
    probe.putpalette(bytes(4), "CMYK")
    probe.load()
    return ("RGB", "RGBA", "CMYK") if probe.im.getpalettemode() == "CMYK" else ("RGB", "RGBA")


_COMPONENTS = (str, int, int, numpy.ndarray, tuple | None, tuple | None, dict, str | None)
SHAPES: Final[dict[type, Shape]] = {
    Image.Image: checked_shape(_COMPONENTS, _encode, _decode)._replace(pickled=_pickled),
    iTXt: checked_shape(  # a text in the ``info`` of a PNG, such as the XMP of a screenshot
        (str, str | None, str | None), lambda text: (str(text), text.lang, text.tkey), iTXt
    ),
    IFDRational: checked_shape(  # the resolution in the ``info`` of a photo
        (int | float | Fraction, int),
        lambda ratio: (ratio.numerator, ratio.denominator),
        IFDRational,
    ),
}
