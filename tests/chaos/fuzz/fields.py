"""The fields of the wire's messages, taken apart for the tests that make up values for them."""

from __future__ import annotations

from collections.abc import Sequence
from types import NoneType
from typing import Annotated, Any, NamedTuple, get_args, get_origin

from tiercluster.cluster.protocol.messages import EncodedKey, Int32, Prefix, Selector, Ttl
from tiercluster.common.codec import Range, Unsigned, annotations_of

# These have values of their own in the tests.
_NAMED = (Int32, Prefix, Selector, Ttl, Unsigned, EncodedKey)


class Field(NamedTuple):
    """``item``: the type of the field or, if it ``is_list``, of its items; without None.
    ``range``: its limits, unless ``item`` implies them."""

    item: Any
    is_optional: bool = False
    is_list: bool = False
    range: Range | None = None


def fields_of(cls: type[Any]) -> list[Field]:
    return list(map(field_of, annotations_of(cls).values()))


def field_of(annotation: Any) -> Field:
    origin, inner = get_origin(annotation), get_args(annotation)
    if origin is None or annotation in _NAMED:
        return Field(annotation)
    if origin is Annotated:
        field = field_of(inner[0])
        return field._replace(range=inner[1]) if isinstance(inner[1], Range) else field
    if origin in (tuple, Sequence):
        return field_of(inner[0])._replace(is_list=True)
    return field_of(inner[0])._replace(is_optional=NoneType in inner)
