"""Defines a *shape*: the functions that take one class apart for storage, and rebuild it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from itertools import chain
from types import UnionType
from typing import Any, NamedTuple, get_args

from .allowed import (
    require_type,
)
from .columns import (
    Columns,
)


class Shape(NamedTuple):
    """The functions that take the instances of one class apart for storage, and rebuild them.

    Attributes:
        components: Takes an object apart into storable values.
        make: Rebuilds the object from its class and those components.
        key: Replaces ``components`` when the object is hashed for a cache key. It returns hashes in
            place of any `Section`, whatever the memory layout, and need not check that the object
            can be stored.
        pickled: Called with an object that is about to be pickled, even one of a subclass. It
            raises `WouldBeLost`, or returns a reduction, or NotImplemented to use the object's own.
        columns: A quicker encoding for a long list of such objects.
        packed: Another such encoding, which is tried first.
    """

    components: Callable[[Any], Collection[Any]]
    make: Callable[..., Any]
    key: Callable[[Any], Collection[Any]] | None = None
    pickled: Callable[[Any], Any] | None = None
    columns: Columns | None = None
    packed: Columns | None = None


def checked_shape(
    parts: Sequence[Any],
    encode: Callable[[Any], Sequence[Any]],
    decode: Callable[..., Any],
    key: Callable[[Any], Sequence[Any]] | None = None,
) -> Shape:
    """Build a `Shape` that checks the types of an object's parts, when writing and when reading.

    Args:
        parts: The type of each part: a class, a union such as ``str | None``, or ``object``.
        encode: Takes an object apart, and returns its parts.
        decode: Takes the parts as arguments, and rebuilds the object.
        key: Replaces ``encode`` when the object is hashed for a cache key.
    """
    allowed_types = [get_args(part) if isinstance(part, UnionType) else (part,) for part in parts]
    if not all(isinstance(option, type) for option in chain.from_iterable(allowed_types)):
        raise TypeError(f"parts must be plain classes such as list, or str | None, not {parts!r}")

    def components(item: Any) -> Sequence[Any]:
        values = encode(item)
        _check_parts(type(item), values, allowed_types)
        return values

    def make(cls: type, *values: Any) -> Any:
        _check_parts(cls, values, allowed_types)
        return require_type(cls, decode(*values))

    return Shape(components, make, key=key)


def _check_parts(
    cls: type, parts: Sequence[Any], allowed_types: Sequence[tuple[type, ...]]
) -> None:
    """Raise ValueError unless an object has the declared number of parts, of the declared types.

    ``allowed_types`` lists the exact types that each part may have, where `object` allows any.
    """
    if type(parts) not in (tuple, list) or len(parts) != len(allowed_types):
        raise ValueError(f"expected a tuple of {len(allowed_types)} parts for {cls.__qualname__}")

    for index, part in enumerate(parts):
        options = allowed_types[index]
        if type(part) not in options and object not in options:
            expected = " or ".join(option.__name__ for option in options)
            actual = type(part).__name__
            raise ValueError(f"part {index} of {cls.__qualname__} must be {expected}, not {actual}")
