"""Python's types in CBOR and JSON: a value is read back equal and of its type, or is not written.

So types are matched exactly, never by a base class. Those that CBOR lacks are stored under tag 27,
as a name and its parts; a class of the application is named ``module:class``. Anyone who may write
a key controls the names that others read. So the reader finds only classes that are already loaded,
and makes their objects without running their code, except to check a flag or a URL.

The shapes of arrays and tables are in `arrays`, and named ``library.class``. Their data is not in
the CBOR, but in `sections` that follow it.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from functools import cache, lru_cache
from importlib import import_module
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
)
from itertools import chain
from pathlib import PosixPath, PurePosixPath
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import cbor2

from .classes import (
    MAX_CLASSES,
    attributes,
    class_named,
    derives_from,
    module_of,
    name_of,
    native_base,
    with_attributes,
)
from .sections import Section

MAX_DEPTH: Final = 200  # writing some thousands of levels overflows the stack of cbor2 (SIGSEGV)
MAX_CONTAINERS: Final = 2 * MAX_DEPTH + 1  # a tag and a list for each level, and a big integer
NAMED: Final = 27  # http://cbor.schmorp.de/generic-object
LIBRARIES: Final = frozenset(("numpy", "pandas", "polars", "pyarrow"))
_SECTION = "section"  # the name of what stands in the CBOR for the next section
_JSON_LEAVES: frozenset[type] = frozenset((str, int, float, bool, type(None)))
_LEAVES = _JSON_LEAVES | {bytes}
_IN_CBOR: frozenset[type] = frozenset((date, Fraction, complex, UUID))
_TEXT: frozenset[type] = frozenset((str,))
_TOO_DEEP = f"it is nested more than {MAX_DEPTH} levels deep, or contains itself"


class Shape(NamedTuple):
    """``parts`` takes an object apart, and ``make`` makes it of its class and those parts."""

    parts: Callable[[Any], Collection[Any]]
    make: Callable[..., Any]


def dumps(value: Any, sections: list[Section]) -> bytes:
    """Encode a value, and add its arrays to ``sections``. TypeError if it would be read back as
    something else, ValueError if it is nested too deeply."""
    return cbor2.dumps(_for_cbor(value, MAX_DEPTH, sections))


def _for_cbor(value: Any, levels: int, sections: list[Section]) -> Any:
    kind: type = type(value)
    if kind in _LEAVES:
        return value
    if not levels:
        raise ValueError(_TOO_DEEP)
    if kind is list:
        return _each(value, levels - 1, sections)
    # Other keys and members go by name: within those of CBOR, cbor2 reads a list as a tuple.
    if kind is dict and _are_leaves(value):
        if _are_leaves(value.values()):
            return value
        return dict(zip(value, _each(value.values(), levels - 1, sections), strict=True))
    if kind in _IN_CBOR or (kind is set and _are_leaves(value)):
        return value
    if kind is datetime and value.tzinfo is UTC and not value.fold:
        return value
    if kind not in _SHAPES and issubclass(kind, Section):
        sections.append(value)
        return cbor2.CBORTag(NAMED, [_SECTION])
    parts = _each(_shape(kind).parts(value), levels - 1, sections)
    name = kind.__name__ if kind in _SHAPES else library_name(kind) or name_of(kind)
    return cbor2.CBORTag(NAMED, [name, *parts])


def _each(items: Collection[Any], levels: int, sections: list[Section]) -> Collection[Any]:
    return items if _are_leaves(items) else [_for_cbor(item, levels, sections) for item in items]


def _are_leaves(items: Collection[Any]) -> bool:
    return _LEAVES.issuperset(map(type, items))


def read_named(item: Any, immutable: bool) -> Any:
    """Decode the content of tag 27. Raises for anything that we do not write."""
    if not isinstance(item, list | tuple) or not item or type(item[0]) is not str:
        raise ValueError("a named value without a name")
    kind = _BY_NAME.get(item[0]) or class_named(item[0]) or _library_class(item[0])
    if kind is None:
        raise ValueError(f"{item[0]} is not loaded here; import its module first")
    return _shape(kind).make(kind, *item[1:])


def read_named_with(sections: Iterator[memoryview], item: Any, immutable: bool) -> Any:
    """`read_named` for a value that has sections."""
    is_section = isinstance(item, list | tuple) and len(item) == 1 and type(item[0]) is str
    return next(sections) if is_section and item[0] == _SECTION else read_named(item, immutable)


def exactly(kind: type, part: Any) -> Any:
    """The part that was read; ValueError if it is of another type. Whoever wrote it may have put a
    range of 2**60 numbers where a list is expected."""
    if type(part) is not kind:
        raise ValueError(f"expected {kind.__name__}, found {type(part).__name__}")
    return part


def check_json(value: Any, levels: int = MAX_DEPTH) -> None:
    """Raises like `dumps` unless JSON would bring the value back."""
    kind = type(value)
    if kind in _JSON_LEAVES:
        return
    if not levels:
        raise ValueError(_TOO_DEEP)
    if kind is not list and kind is not dict:
        raise TypeError(
            f"JSON cannot represent {kind.__qualname__}; convert it, or use serializer='cbor'"
        )
    if kind is dict and not _TEXT.issuperset(map(type, value)):
        raise TypeError("JSON keys must be strings; convert them, or use serializer='cbor'")
    for item in value.values() if kind is dict else value:
        check_json(item, levels - 1)


# --- Python's own types ---------------------------------------------------------------------------


def _flat(mapping: Mapping[Any, Any]) -> list[Any]:
    return list(chain.from_iterable(mapping.items()))


def _paired(parts: Sequence[Any]) -> dict[Any, Any]:
    return dict(zip(parts[::2], parts[1::2], strict=True))


def _bare(item: Any) -> Any:
    if attributes(item):
        raise TypeError(f"this {type(item).__qualname__} has attributes, which would be lost")
    return item


def _of_text(kind: type, text: Any) -> Any:
    if type(text) is not str:
        raise ValueError(f"a {kind.__name__} is written as text")
    return kind(text)


def _defaultdict_parts(item: defaultdict[Any, Any]) -> list[Any]:
    for name, factory in _FACTORIES.items():
        if item.default_factory is factory:
            return [name, *_flat(item)]
    raise TypeError("the factory of this defaultdict cannot be stored; store dict() of it")


def _clock_parts(item: datetime | time) -> list[Any]:
    text = item.replace(tzinfo=None).isoformat()
    return [text] if item.tzinfo is None and not item.fold else [text, item.tzinfo, item.fold]


def _of_clock(kind: Any, text: str, zone: Any = None, fold: int = 0) -> Any:
    return kind.fromisoformat(text).replace(tzinfo=zone, fold=fold)


def _zone_parts(zone: ZoneInfo) -> list[str]:
    if zone.key is None:
        raise TypeError("a time zone loaded from a file has no name; use ZoneInfo(name)")
    return [zone.key]


def _called(kind: type, *parts: Any) -> Any:
    return kind(*parts)


_FACTORIES: dict[str | None, type | None] = {
    None: None,
    **{kind.__name__: kind for kind in (list, set, dict, tuple, int, float, bool, str, bytes)},
}
_AS_TEXT = Shape(lambda item: [str(item)], _of_text)
_SHAPES: dict[type, Shape] = {
    **dict.fromkeys(
        (tuple, set, frozenset), Shape(lambda item: item, lambda kind, *parts: kind(parts))
    ),
    **dict.fromkeys(
        (dict, OrderedDict, Counter),
        Shape(lambda item: _flat(_bare(item)), lambda kind, *parts: kind(_paired(parts))),
    ),
    defaultdict: Shape(
        _defaultdict_parts, lambda kind, factory, *parts: kind(_FACTORIES[factory], _paired(parts))
    ),
    # Not ``kind(data)``: a number in its place would make that many bytes.
    bytearray: Shape(lambda item: [bytes(item)], lambda kind, data: kind(memoryview(data))),
    **dict.fromkeys((datetime, time), Shape(_clock_parts, _of_clock)),
    timedelta: Shape(lambda item: [item.days, item.seconds, item.microseconds], _called),
    range: Shape(lambda item: [item.start, item.stop, item.step], _called),
    timezone: Shape(lambda zone: zone.__getinitargs__(), _called),
    cbor2.CBORTag: Shape(lambda tag: [tag.tag, tag.value], _called),  # so no reader interprets it
    ZoneInfo: Shape(_zone_parts, _of_text),
    **dict.fromkeys((Decimal, PosixPath, PurePosixPath), _AS_TEXT),
    **dict.fromkeys((IPv4Address, IPv4Interface, IPv4Network), _AS_TEXT),
    **dict.fromkeys((IPv6Address, IPv6Interface, IPv6Network), _AS_TEXT),
}
_BY_NAME = {kind.__name__: kind for kind in _SHAPES}

# --- Arrays and tables ----------------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def library_name(kind: type) -> str | None:
    """``numpy.ndarray``, if this is one of the classes of `LIBRARIES` that have a shape."""
    library = _library_of(kind)
    is_known = library in LIBRARIES and kind in _shapes_in(library)
    return f"{library}.{kind.__name__}" if is_known else None


def library_shape(kind: type) -> Shape:
    """The shape of a class that has a `library_name`."""
    return _shapes_in(_library_of(kind))[kind]


def _library_of(kind: type) -> str:
    return module_of(kind).partition(".")[0]


def _library_class(name: str) -> type | None:
    library = name.partition(".")[0]
    return _classes_in(library).get(name) if library in LIBRARIES and ":" not in name else None


@cache
def _classes_in(library: str) -> Mapping[str | None, type]:
    return {library_name(kind): kind for kind in _shapes_in(library)}


def _shapes_in(library: str) -> Mapping[type, Shape]:
    try:
        shapes: Mapping[type, Shape] = import_module(f"{__package__}.arrays.of_{library}").SHAPES
    except ImportError as error:
        needs = f"{library} values require: pip install 'tiercluster[{library}]' ({error})"
        raise TypeError(needs) from None
    return shapes


# --- The application's classes --------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def _shape(kind: type) -> Shape:
    """TypeError if the objects of this class cannot be stored."""
    if kind in _SHAPES:
        return _SHAPES[kind]
    if library_name(kind):
        return library_shape(kind)
    if issubclass(kind, Flag):
        return Shape(lambda item: [item.value], _of_flags)
    if issubclass(kind, Enum):
        return Shape(_member_parts, _of_member)
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return Shape(lambda item: [" ".join(item._fields), *_bare(item)], _of_named_tuple)
    if is_dataclass(kind):
        return _with_fields(kind, [field.name for field in fields(kind)])
    if derives_from(kind, "pydantic.main:BaseModel"):
        return _with_fields(kind, list(getattr(kind, "model_fields", ())))
    if derives_from(kind, "pydantic.networks:AnyUrl"):
        return _AS_TEXT
    if derives_from(kind, "pydantic_core:TzInfo"):  # the zone of each time that pydantic parses
        return Shape(lambda zone: [zone.utcoffset(None).total_seconds()], _called)
    raise TypeError(
        f"{kind.__qualname__} cannot be serialized without changing its type; use plain values, a "
        "dataclass or a pydantic model, or create the client with serializer='pickle'"
    )


def _changed(kind: type) -> ValueError:
    return ValueError(f"{kind.__qualname__} has changed since this was written")


def _of_flags(kind: type, value: Any) -> Any:
    if type(value) is not int:
        raise _changed(kind)
    return kind(value)


def _member_parts(member: Enum) -> list[str]:
    if type(member).__members__.get(member.name) is not member:
        raise TypeError(f"{member!r} is not a member of its enum; store its value")
    return [member.name]


def _of_member(kind: type[Enum], *parts: Any) -> Enum:
    if len(parts) != 1 or parts[0] not in kind.__members__:
        raise _changed(kind)
    return kind.__members__[parts[0]]


def _of_named_tuple(kind: Any, names: Any, *parts: Any) -> Any:
    if exactly(str, names) != " ".join(kind._fields) or len(parts) != len(kind._fields):
        raise _changed(kind)
    return tuple.__new__(kind, parts)


def _with_fields(kind: type, names: list[str]) -> Shape:
    """The parts are all attributes of an object, each after its name. Unless these are just the
    fields, a list of the fields follows, by which a reader sees whether the class has changed."""
    if native_base(kind) is not object:
        raise TypeError(f"{kind.__qualname__} has state besides its fields")
    declared, listed = set(names), " ".join(names)
    words = set(listed.split())  # a field of a pydantic model may have a space in its name

    def parts(item: Any) -> list[Any]:
        values = attributes(item)
        return _flat(values) if values.keys() == declared else [*_flat(values), listed]

    def make(kind: type, *parts: Any) -> Any:
        has_list = len(parts) % 2
        values = _paired(parts[:-1] if has_list else parts)
        is_same = set(parts[-1].split()) == words if has_list else values.keys() == declared
        if not is_same:
            raise _changed(kind)
        return with_attributes(kind, values)

    return Shape(parts, make)
