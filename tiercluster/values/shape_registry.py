"""Finds the shape and the stored name of any class, and lets applications register their own.

A class of the standard library is stored under its bare name, a library's class as
``library.class``, and a class of the application as ``module:class``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from types import UnionType
from typing import Any, NamedTuple

from .allowed import (
    PRIMITIVE_TYPES,
    checked_text,
)
from .classes import (
    MAX_CLASSES,
    SCRIPT,
    class_named,
    current_scope,
    is_from_script,
    module_of,
    name_of,
)
from .derived_shapes import class_changed_error, derive_shape
from .library_shapes import find_library_class, library_name, library_shape
from .shapes import Shape, checked_shape
from .standard_shapes import STANDARD_CBOR_TYPES, STANDARD_NAMES, STANDARD_SHAPES


def name_to_store(cls: type) -> str:
    """Return the name by which a reader will find a class, such as ``"shop.models:Order"``.

    Raises:
        TypeError: The class cannot be found by name.
        ValueError: The name is longer than a reader would accept.
    """
    if cls in STANDARD_NAMES:
        return STANDARD_NAMES[cls]
    if cls in _REGISTRATIONS:
        return checked_text(_REGISTRATIONS[cls].name)

    name_in_library = library_name(cls)
    if name_in_library is not None:
        return name_in_library

    # If this is the result of a cached function, record that reading it will require this class.
    scope = current_scope.get()
    if scope is not None:
        scope.stored_classes.add(cls)
    return checked_text(name_of(cls))


def find_stored_class(name: str) -> type:
    """Return the class for a type name in a stored value. The user's modules are never imported.

    Raises:
        ValueError: No such class is loaded.
    """
    # A class in ``__main__`` is looked up afresh, because each run of a script defines it again.
    registered_class = _CLASS_BY_NAME.get(name)
    if registered_class is not None and not name.startswith(SCRIPT):
        return registered_class

    checked_text(name)
    if name == "frozendict":
        raise ValueError("it contains a frozendict, which needs Python 3.15 or later")
    if ":" in name:  # such as "shop.models:Order"
        cls = class_named(name) or registered_class
    else:  # such as "numpy.ndarray"
        cls = find_library_class(name)

    if cls is None:
        raise ValueError(f"{name} is not loaded in this process; import its module first")
    return cls


_CLASS_BY_NAME = {name: cls for cls, name in STANDARD_NAMES.items()}  # also the registered ones


class _Registration(NamedTuple):
    name: str
    shape: Shape


_REGISTRATIONS: dict[type, _Registration] = {}
# A script's class also holds its shape itself, so that its pickled copies in workers have it too.
_SHAPE_ATTRIBUTE = "__tiercluster_shape__"


def register_type[T](
    cls: type[T],
    *,
    parts: Sequence[type | UnionType],
    encode: Callable[[T], Sequence[Any]],
    decode: Callable[..., T],
    version: int = 1,
) -> None:
    """Register a class, so that its instances can be stored without pickle, and used as arguments.

    Call this in every process that writes or reads the instances. It replaces an earlier
    registration of a class with the same module and name. If the class is defined in a script,
    workers that receive your cached function get the registration automatically.

    Args:
        cls: The class. Each subclass needs a registration of its own.
        parts: The exact class of each part, or a union such as ``str | None``. ``object`` allows
            any supported value. The items of a container are not checked.
        encode: Returns a tuple of the parts, which must hold the instance's whole state: arguments
            with the same parts share a result. Large arrays among them are not copied.
        decode: Takes the parts as arguments, and returns the instance. Anyone who can write to the
            cache chooses their values, so treat them as untrusted input. If it raises an
            exception, the read raises `SerializationError`.
        version: Increase it when the meaning of the parts changes. Values that were stored with
            another version are not read.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: The class already has a built-in format.
    """
    are_functions = callable(encode) and callable(decode)
    if not isinstance(cls, type) or not are_functions or type(version) is not int:
        raise TypeError(
            "register_type() needs a class, functions for encode and decode, and an integer version"
        )
    if _has_built_in_format(cls):
        raise ValueError(
            f"{cls.__qualname__} has a built-in format, which cannot be replaced; wrap the value "
            "in a class of your own, and register that class"
        )

    unversioned_shape = checked_shape(parts, encode, decode)
    shape = _with_version(unversioned_shape, version)

    name = f"{module_of(cls)}:{cls.__qualname__}"
    previous_class = _CLASS_BY_NAME.get(name)
    _CLASS_BY_NAME[name] = cls
    _REGISTRATIONS[cls] = _Registration(name, shape)

    # A script's classes are pickled by value for worker processes, and take this attribute along.
    if is_from_script(cls):
        type.__setattr__(cls, _SHAPE_ATTRIBUTE, shape)

    # In a notebook, running a cell again defines a new class of the same name.
    if previous_class is not None and previous_class is not cls:
        _REGISTRATIONS.pop(previous_class, None)

    find_shape.cache_clear()


def _has_built_in_format(cls: type) -> bool:
    if cls is list or cls in PRIMITIVE_TYPES or cls in STANDARD_CBOR_TYPES:
        return True
    return cls in STANDARD_SHAPES or library_name(cls) is not None


def _with_version(shape: Shape, version: int) -> Shape:
    """Wrap a shape so that it stores a version number, and refuses to read any other version."""

    def components(item: Any) -> list[Any]:
        return [version, *shape.components(item)]

    def make(cls: type, stored_version: Any, *parts: Any) -> Any:
        if type(stored_version) is not int or stored_version != version:
            raise class_changed_error(cls)
        return shape.make(cls, *parts)

    return Shape(components, make)


def registered_shape(cls: type) -> Shape | None:
    """Return the shape that `register_type` has given to a class, here or in a parent process."""
    if cls in _REGISTRATIONS:
        return _REGISTRATIONS[cls].shape
    return vars(cls).get(_SHAPE_ATTRIBUTE)


@lru_cache(MAX_CLASSES)
def find_shape(cls: type) -> Shape:
    """Return the functions that store and rebuild the instances of a class.

    Raises:
        TypeError: The class is not supported.
    """
    if cls in STANDARD_SHAPES:
        return STANDARD_SHAPES[cls]

    registered = registered_shape(cls)
    if registered is not None:
        return registered

    if library_name(cls) is not None:
        return library_shape(cls)
    return derive_shape(cls)
