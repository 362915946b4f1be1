"""Loads the shapes of a library's arrays and tables from `arrays`, when one is first needed."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache, lru_cache
from importlib import import_module
from typing import Any, Final

from .classes import (
    MAX_CLASSES,
    WouldBeLost,
    module_of,
)
from .shapes import Shape

# For each library, its module in `arrays` and the extra that installs it.
LIBRARIES: Final = {
    **{name: (name, name) for name in ("numpy", "pandas", "polars", "pyarrow")},
    **{name: (name, name) for name in ("scipy", "torch", "xarray")},
    "numpy.ma": ("masked", "numpy"),
    "PIL": ("pillow", "pillow"),
}


@lru_cache(MAX_CLASSES)
def library_name(cls: type) -> str | None:
    """Return a name such as ``numpy.ndarray`` for a supported class of `LIBRARIES`, else None."""
    library = _library_of(cls)
    if library in LIBRARIES and cls in _load_library_shapes(library):
        return f"{library}.{cls.__name__}"
    return None


@lru_cache(MAX_CLASSES)
def library_shape(cls: type) -> Shape:
    """Return the functions that store and rebuild a supported class of a library such as NumPy."""
    return _load_library_shapes(_library_of(cls))[cls]


def reduce_for_pickle(item: Any) -> Any:
    """Return our own pickle reduction for a library's object, or NotImplemented to use its own.

    Raises:
        WouldBeLost: Pickling is known to lose some of the object's state.
    """
    cls: type = type(item)
    hook = _find_pickle_hook(cls)
    if hook is None:
        return NotImplemented
    return hook(item)


@lru_cache(MAX_CLASSES)
def _find_pickle_hook(cls: type) -> Callable[[Any], Any] | None:
    """Return the `Shape.pickled` hook of the nearest base that is a supported library class."""
    for base in cls.__mro__:
        if _has_library_shape(base):
            return library_shape(base).pickled
    return None


def check_no_known_loss(item: Any) -> None:
    """Raise `WouldBeLost` if a library's object has state that its own pickle is known to lose."""
    cls: type = type(item)
    if not _has_library_shape(cls):
        return

    shape = library_shape(cls)
    if shape.pickled is not None:
        return  # This hook is called during pickling, and does its own checks.

    # Taking the object apart, as if to store it as CBOR, detects such state.
    try:
        shape.components(item)
    except WouldBeLost:
        raise
    except TypeError, ValueError:
        pass  # CBOR cannot store the object for some other reason, but pickle may be able to.


@lru_cache(MAX_CLASSES)
def _has_library_shape(cls: type) -> bool:
    try:
        return library_name(cls) is not None
    except TypeError:  # A package that the shape needs is not installed.
        return False


def _library_of(cls: type) -> str:
    """Return the top-level package of a class, or a subpackage that is listed, like numpy.ma."""
    module_path = module_of(cls).split(".")
    subpackage = ".".join(module_path[:2])
    return subpackage if subpackage in LIBRARIES else module_path[0]


def find_library_class(name: str) -> type | None:
    """Return the supported class with a name such as ``numpy.ndarray``, or None."""
    library, _, _ = name.rpartition(".")
    if library not in LIBRARIES:
        return None
    return _library_classes_by_name(library).get(name)


@cache
def _library_classes_by_name(library: str) -> Mapping[str | None, type]:
    return {library_name(cls): cls for cls in _load_library_shapes(library)}


def _load_library_shapes(library: str) -> Mapping[type, Shape]:
    """Import our support for a library such as NumPy, and return the shapes of its classes.

    Raises:
        TypeError: A required package is not installed.
    """
    module_name, extra = LIBRARIES[library]
    try:
        module = import_module(f"{__package__}.arrays.of_{module_name}")
    except ImportError as error:
        message = f"{library} values require: pip install 'tiercluster[{extra}]' ({error})"
        raise TypeError(message) from None

    shapes: Mapping[type, Shape] = module.SHAPES
    return shapes
