"""The shapes in which the containers, times and other types of the standard library are stored."""

from __future__ import annotations

import re
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
)
from pathlib import Path, PurePath, PurePosixPath
from pickle import PicklingError
from types import FunctionType, MethodType
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import cbor2

from tiercluster.common.patterns import lazy_pattern

from .allowed import (
    FROZEN_DICT_TYPES,
    MAX_NAME_CHARS,
    MAX_TEXT_CHARS,
    checked_keys,
    checked_text,
    require_type,
)
from .classes import (
    attributes,
)
from .columns import (
    COLUMNS,
    PACKED_DATETIMES,
    POINTER_BYTES,
)
from .headroom import require_memory
from .shapes import Shape

STRING_TYPES: frozenset[type] = frozenset((str, bytes))
STANDARD_CBOR_TYPES: frozenset[type] = frozenset((date, Fraction, complex, UUID))


def are_str_or_bytes(items: Collection[Any]) -> bool:
    return STRING_TYPES.issuperset(map(type, items))


def interleaved(firsts: Collection[Any], seconds: Collection[Any]) -> list[Any]:
    """Take items from two collections in turn, raising ValueError unless their lengths fit."""
    item_count = len(firsts) + len(seconds)
    require_memory(3 * POINTER_BYTES * item_count)  # Callers go on to copy and slice the list.
    items: list[Any] = [None] * item_count
    items[::2] = firsts
    items[1::2] = seconds
    return items


_DEFAULTDICT_FACTORIES: dict[str | None, type | None] = {
    None: None,
    **{cls.__name__: cls for cls in (list, set, dict, tuple, int, float, bool, str, bytes)},
}


def _set_components(members: Collection[Any]) -> list[Any]:
    components = list(members)
    set(checked_keys(components))  # Refuse now what a reader would refuse later.
    return components


def _make_set(cls: type, *members: Any) -> Any:
    return cls(checked_keys(members))


def flatten_items(mapping: Mapping[Any, Any]) -> list[Any]:
    """Return keys and values alternately: ``{"a": 1, "b": 2}`` gives ``["a", 1, "b", 2]``."""
    return interleaved(mapping.keys(), mapping.values())


def _unflatten_items(keys_and_values: Sequence[Any]) -> dict[Any, Any]:
    """Reverse `flatten_items`, after checking that the keys are safe to hash."""
    keys = keys_and_values[::2]
    values = keys_and_values[1::2]
    return dict(zip(checked_keys(keys), values, strict=True))


def _dict_components(mapping: Mapping[Any, Any]) -> list[Any]:
    check_no_attributes(mapping)
    components = flatten_items(mapping)
    if not are_str_or_bytes(mapping):
        _unflatten_items(components)  # Refuse now what a reader would refuse later.
    return components


def _ordered_dict_components(mapping: OrderedDict[Any, Any]) -> list[Any]:
    """Return an OrderedDict's keys and values, then the ``_metadata`` of a PyTorch state dict."""
    is_state_dict = vars(mapping).keys() == {"_metadata"}
    if not is_state_dict:
        return _dict_components(mapping)

    components = _dict_components(dict(mapping))
    metadata = require_type(OrderedDict, vars(mapping)["_metadata"])
    return [*components, metadata]


def _make_ordered_dict(cls: type, *components: Any) -> Any:
    # Keys and values come in pairs, so an odd component is the metadata of a PyTorch state dict.
    has_metadata = len(components) % 2 == 1
    if not has_metadata:
        return cls(_unflatten_items(components))

    state_dict = cls(_unflatten_items(components[:-1]))
    state_dict._metadata = require_type(OrderedDict, components[-1])
    return state_dict


def _defaultdict_components(mapping: defaultdict[Any, Any]) -> list[Any]:
    for name, factory in _DEFAULTDICT_FACTORIES.items():
        if mapping.default_factory is factory:
            return [name, *_dict_components(mapping)]
    raise TypeError("the factory of this defaultdict cannot be stored; convert it with dict()")


def _make_defaultdict(cls: type, factory_name: Any, *components: Any) -> Any:
    factory = None if factory_name is None else _DEFAULTDICT_FACTORIES[checked_text(factory_name)]
    return cls(factory, _unflatten_items(components))


def _bytearray_components(data: bytearray) -> list[bytes]:
    require_memory(len(data))
    return [bytes(data)]


def check_no_attributes(item: Any) -> None:
    if attributes(item):
        raise _lost_attributes_error(item)


def _lost_attributes_error(item: Any) -> TypeError:
    return TypeError(f"this {type(item).__qualname__} has attributes, which would be lost")


def _to_exact_text(item: Any) -> str:
    """Return an object as text, after checking that its class restores it from that text.

    That can fail. For example, a URL of pydantic may exceed its length limit once it is escaped, or
    depend on the options of its field.

    Raises:
        ValueError: The text gives a different object.
        TypeError: Attributes would be lost.
    """
    cls = type(item)
    text = item.as_posix() if isinstance(item, PurePath) else str(item)

    try:
        restored = cls(text)
        if restored == item:
            if not _is_faithful_copy(item, restored):
                raise _lost_attributes_error(item)
            return text
    except ValueError:
        pass  # The class rejects its own text, which is reported below.

    raise ValueError(
        f"this {cls.__qualname__} cannot be restored from its text; store it as a string"
    )


def _is_faithful_copy(original: Any, copy: Any) -> bool:
    """Return whether a copy equals the original, and also has all its attributes, at any depth.

    Attributes that a class has merely cached are fine, because the copy computes them on demand.
    """
    if type(original) in (MethodType, FunctionType) and type(copy) is type(original):
        return _are_equivalent_callables(original, copy)

    # The attributes of a path are only private caches.
    state = {} if isinstance(original, PurePath) else attributes(original)
    is_equal = original == copy
    if not is_equal:
        return False

    for name, value in state.items():
        if not hasattr(copy, name) or not _is_faithful_copy(value, getattr(copy, name)):
            return False
    return True


def _are_equivalent_callables(first: Any, second: Any) -> bool:
    """Return whether two bound methods, or two functions without arguments, do the same thing.

    A small IP network keeps such a callable in its attribute ``hosts``. With ``==``, the callables
    of two equal networks would always differ.
    """
    if type(first) is MethodType:
        return (first.__func__, first.__self__) == (second.__func__, second.__self__)
    return first.__code__ is second.__code__ and list(first()) == list(second())


def text_shape(max_chars: int, to_text: Callable[[Any], str] = _to_exact_text) -> Shape:
    """Return the functions that store an object as a string, and rebuild it by parsing that."""

    def components(item: Any) -> list[str]:
        return [checked_text(to_text(item), max_chars)]

    def make(cls: type, text: Any) -> Any:
        return cls(checked_text(text, max_chars))

    return Shape(components, make)


def constructor_shape(
    get_arguments: Callable[[Any], Sequence[Any]], signatures: Sequence[tuple[type, ...]]
) -> Shape:
    """Return the functions that store an object as its constructor's arguments, and rebuild it.

    Args:
        get_arguments: Returns the arguments that recreate an object.
        signatures: The allowed combinations of argument types, such as ``[(int,), (int, str)]``.
            They are checked both when writing and when reading.
    """

    def components(item: Any) -> Sequence[Any]:
        arguments = get_arguments(item)
        _check_argument_types(arguments, signatures)
        return arguments

    def make(cls: type, *arguments: Any) -> Any:
        _check_argument_types(arguments, signatures)
        return cls(*arguments)

    return Shape(components, make)


def _check_argument_types(arguments: Sequence[Any], signatures: Sequence[tuple[type, ...]]) -> None:
    argument_types = tuple(map(type, arguments))
    if argument_types not in signatures:
        expected = [cls.__name__ for cls in signatures[-1]]
        actual = [cls.__name__ for cls in argument_types]
        raise ValueError(f"expected parts of the types {expected}, found {actual!s:.100}")


_IANA_ZONE_NAME = lazy_pattern(r"[\w+-]+(/[\w+-]+){0,3}", re.ASCII)


def _time_components(moment: datetime | time) -> list[Any]:
    text = moment.replace(tzinfo=None).isoformat()
    if moment.tzinfo is None and not moment.fold:
        return [text]
    return [text, moment.tzinfo, moment.fold]


def _make_time(cls: Any, text: Any, zone: Any = None, fold: Any = 0) -> Any:
    naive = cls.fromisoformat(checked_text(text))
    return naive.replace(tzinfo=zone, fold=require_type(int, fold))


def _is_identified_by_key(zone: ZoneInfo) -> bool:
    """Return whether the zone's key identifies it. A zone loaded from a file may have any key."""
    try:
        ZoneInfo.__reduce__(zone)  # This fails for a zone that was loaded from a file.
    except PicklingError:
        return False
    return True


def _zone_components(zone: ZoneInfo) -> list[str]:
    if not _is_identified_by_key(zone):
        raise TypeError("a time zone loaded from a file has no name; use ZoneInfo(name)")
    return [_checked_zone_name(zone.key)]


def _checked_zone_name(name: Any) -> str:
    """Validate a time zone's name, which `ZoneInfo` uses to open a file and import packages."""
    text = checked_text(name)
    if not _IANA_ZONE_NAME().fullmatch(text):
        raise ValueError(f"{text!r:.100} is not the name of an IANA time zone")
    return text


_NATIVE_PATH = type(Path())
STANDARD_SHAPES: dict[type, Shape] = {
    tuple: Shape(components=lambda items: items, make=lambda cls, *items: items),
    set: Shape(_set_components, _make_set),
    frozenset: Shape(_set_components, _make_set),
    dict: Shape(_dict_components, make=lambda cls, *items: _unflatten_items(items)),
    OrderedDict: Shape(_ordered_dict_components, _make_ordered_dict),
    **dict.fromkeys(
        (Counter, *FROZEN_DICT_TYPES),
        Shape(_dict_components, make=lambda cls, *items: cls(_unflatten_items(items))),
    ),
    defaultdict: Shape(_defaultdict_components, _make_defaultdict),
    bytearray: constructor_shape(_bytearray_components, signatures=[(bytes,)]),
    datetime: Shape(_time_components, _make_time, packed=PACKED_DATETIMES),
    time: Shape(_time_components, _make_time),
    timedelta: constructor_shape(
        lambda delta: [delta.days, delta.seconds, delta.microseconds], signatures=[(int, int, int)]
    ),
    range: constructor_shape(
        lambda numbers: [numbers.start, numbers.stop, numbers.step], signatures=[(int, int, int)]
    ),
    timezone: constructor_shape(
        lambda zone: zone.__getinitargs__(), signatures=[(timedelta,), (timedelta, str)]
    ),
    # A user's own tag is stored like any other object, so that no reader interprets it.
    cbor2.CBORTag: Shape(
        components=lambda tagged: [tagged.tag, tagged.value],
        make=lambda cls, tag, value: cls(require_type(int, tag), value),
    ),
    ZoneInfo: Shape(_zone_components, make=lambda cls, name: cls(_checked_zone_name(name))),
    # `_to_exact_text` would refuse NaN, which is not equal to itself.
    Decimal: text_shape(MAX_TEXT_CHARS, to_text=str),
    **dict.fromkeys((_NATIVE_PATH, PurePosixPath), text_shape(MAX_TEXT_CHARS)),
    **dict.fromkeys((IPv4Address, IPv4Interface, IPv4Network), text_shape(MAX_NAME_CHARS)),
    **dict.fromkeys((IPv6Address, IPv6Interface, IPv6Network), text_shape(MAX_NAME_CHARS)),
}

STANDARD_NAMES = {cls: cls.__name__ for cls in (*STANDARD_SHAPES, *COLUMNS)}
# A `Path` has the same name on all systems, and each reader gets the class for its own system.
STANDARD_NAMES[_NATIVE_PATH] = "PosixPath"
