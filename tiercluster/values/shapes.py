"""Python's types in CBOR and JSON: a value is read back equal and of its type, or is not written.

So types are matched exactly, never by a base class. Those that CBOR lacks are stored under tag 27,
as a name and its components; a class of the application is named ``module:class``. Anyone who may
write a key controls the names that others read. So the reader finds only classes that are already
loaded, makes their objects without calling them, and checks the type of each component before using
it. The rules for texts, attributes and keys are in `allowed`.

The shapes of arrays and tables are in `arrays`, and named ``library.class``. Their data is not in
the CBOR, but in `sections` that follow it. The application adds shapes with `register_type`.
"""

from __future__ import annotations

import re
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import KEEP, Enum, Flag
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
from itertools import chain, islice
from pathlib import Path, PurePath, PurePosixPath
from pickle import PicklingError
from types import FunctionType, MethodType, UnionType
from typing import Any, Final, NamedTuple, TypeVar, cast, get_args
from uuid import UUID
from zoneinfo import ZoneInfo

import cbor2

from tiercluster.common.codec import ENCODERS

from .allowed import (
    LEAVES,
    MAX_NAME_CHARS,
    MAX_TEXT_CHARS,
    MODEL,
    URL,
    are_leaves,
    are_texts,
    attribute_check,
    checked_keys,
    checked_text,
    exactly,
)
from .classes import (
    MAX_CLASSES,
    SCRIPT,
    WouldBeLost,
    attributes,
    attributes_of_each,
    class_named,
    current_scope,
    definitions,
    derives_from,
    each_with_attributes,
    module_of,
    name_of,
    native_base,
    with_attributes,
)
from .columns import COLUMNS, Columns, joined_texts, packed_numbers, split_texts, unpacked_numbers
from .headroom import MIN_CHECKED_BYTES, require_memory
from .long_cbor import Encoder
from .pieces import Piece
from .sections import Section

T = TypeVar("T")

MAX_DEPTH: Final = 200  # writing some thousands of levels overflows the stack of cbor2 (SIGSEGV)
MAX_CONTAINERS: Final = 2 * MAX_DEPTH + 1  # a tag and a list for each level, and a big integer
MAX_FLAG_VALUES: Final = 10_000  # the most combinations of a `Flag` class that is no `IntFlag`
MIN_ROWS: Final = 32  # a shorter list is quicker item by item
MIN_NUMBERS: Final = 1000  # the same for numbers or texts, which cbor2 handles by itself
MAX_UNCHECKED_ITEMS: Final = 2048  # objects that are taken apart between two checks of the memory
# Deeper lists are not split, or a long list that contains itself would be split at each level.
MAX_COLUMNS_DEPTH: Final = 12
# Padding per row, without which nested columns could make many objects of each stored byte.
ROW_BYTES: Final = 2
NAMED: Final = 27  # http://cbor.schmorp.de/generic-object
# For each library, its module in `arrays` and the extra that installs it.
LIBRARIES: Final = {
    **{name: (name, name) for name in ("numpy", "pandas", "polars", "pyarrow")},
    **{name: (name, name) for name in ("scipy", "torch", "xarray")},
    "numpy.ma": ("masked", "numpy"),
    "PIL": ("pillow", "pillow"),
}
_SECTION = "section"  # the name of the CBOR placeholder for the next section
_COLUMNS = "columns"  # the name of a list that is stored as `columns`
_NUMBERS = "numbers"  # the name of a list that is stored by `packed_numbers`
_TEXTS = "texts"  # the name of a list that is stored by `joined_texts`
_JSON_LEAVES = LEAVES - {bytes}
_IN_CBOR: frozenset[type] = frozenset((date, Fraction, complex, UUID))
_WITHOUT_COLUMNS = _IN_CBOR - COLUMNS.keys()
_ENCODERS: Final[dict[type, Callable[[cbor2.CBOREncoder, Any], None]]] = {
    **ENCODERS,
    cbor2.CBORTag: lambda encoder, tagged: encoder.encode_semantic(tagged.tag, tagged.value),
    set: cbor2.CBOREncoder.encode_set,
    date: cbor2.CBOREncoder.encode_date,
    datetime: cbor2.CBOREncoder.encode_datetime,
    Fraction: cbor2.CBOREncoder.encode_rational,
    complex: cbor2.CBOREncoder.encode_complex,
    UUID: cbor2.CBOREncoder.encode_uuid,
}
_ENCODER = Encoder(_ENCODERS)
_STRINGS: frozenset[type] = frozenset((str, bytes))
_ZONE_NAME = re.compile(r"[\w+-]+(/[\w+-]+){0,3}", re.ASCII)
_TOO_DEEP = f"it is nested more than {MAX_DEPTH} levels deep, or contains itself"


class Shape(NamedTuple):
    """How the objects of one class are taken apart for storage, and rebuilt.

    Attributes:
        components: Takes an object apart into storable values.
        make: Rebuilds the object from its class and those components.
        key: Replaces ``components`` when the object is hashed for a cache key. It returns hashes in
            place of any `Section`, whatever the memory layout, and need not check that the object
            can be stored.
        pickled: Called with an object that is about to be pickled, also of a subclass. It raises
            `WouldBeLost`, or returns a reduction, or NotImplemented to use the object's own.
        columns: A quicker encoding for a long list of such objects.
    """

    components: Callable[[Any], Collection[Any]]
    make: Callable[..., Any]
    key: Callable[[Any], Collection[Any]] | None = None
    pickled: Callable[[Any], Any] | None = None
    columns: Columns | None = None


def dumps(
    value: Any, sections: list[Section], check: Callable[[bytes], None]
) -> bytes | list[Piece]:
    """Encode a value as CBOR, in pieces if that is long, and append its arrays to ``sections``.

    ``check`` is called with the CBOR, as in `Encoder.encode`.

    Raises:
        TypeError: The value would be read back as something else.
        ValueError: The value is nested too deeply.
    """
    return _ENCODER.encode(_for_cbor(value, MAX_DEPTH, sections), check)


def _for_cbor(value: Any, levels: int, sections: list[Section]) -> Any:
    kind: type = type(value)
    if kind in LEAVES:
        return value
    if not levels:
        raise ValueError(_TOO_DEEP)
    if kind is list:
        is_long = len(value) >= MIN_ROWS and levels > MAX_DEPTH - MAX_COLUMNS_DEPTH
        return (_long_list if is_long else _each)(value, levels - 1, sections)
    # Dicts and sets with other keys than strings are stored under tag 27. Otherwise cbor2 would
    # hash the keys before the reader has checked them.
    if kind is dict and _are_strings(value):
        if are_leaves(value.values()):
            return value
        return dict(zip(value, _each(value.values(), levels - 1, sections), strict=True))
    if kind in _IN_CBOR or (kind is set and _are_strings(value)):
        return value
    if kind is datetime and value.tzinfo is UTC and not value.fold:
        return value
    if kind not in _SHAPES and issubclass(kind, Section):
        sections.append(value)
        return cbor2.CBORTag(NAMED, [_SECTION])
    components = _each(_shape(kind).components(value), levels - 1, sections)
    return cbor2.CBORTag(NAMED, [checked_text(_stored_name(kind)), *components])


def _long_list(items: list[Any], levels: int, sections: list[Section]) -> Any:
    kinds: set[type] = set(map(type, items))
    are_numbers = len(items) >= MIN_NUMBERS and kinds in ({int}, {float})
    if are_numbers and (packed := packed_numbers(items)):
        return cbor2.CBORTag(NAMED, [_NUMBERS, *packed])
    if len(items) >= MIN_NUMBERS and kinds == {str} and (joined := joined_texts(items)):
        return cbor2.CBORTag(NAMED, [_TEXTS, joined])
    if kinds <= LEAVES:
        return items
    kind = kinds.pop()
    has_columns = not (kinds or kind in _WITHOUT_COLUMNS or issubclass(kind, Section))
    if not has_columns or (columns := _columns(kind).split(items)) is None:
        return _each(items, levels, sections)
    head = [_COLUMNS, checked_text(_stored_name(kind)), bytes(ROW_BYTES * len(items))]
    return cbor2.CBORTag(NAMED, [*head, *_each(columns, levels, sections)])


def _of_columns(name: Any, padding: Any, *columns: Any) -> list[Any]:
    kind = _stored_class(exactly(str, name))
    count = len(exactly(bytes, padding)) // ROW_BYTES
    items = list(islice(_columns(kind).join(kind, *columns), count + 1))
    if len(items) != count:
        raise ValueError("columns do not have the length that their list has")
    return items


def _columns(kind: type) -> Columns:
    """Return the functions that store a long list of this class's objects column by column.

    By default, each object is taken apart into a tuple, and the list of those tuples is stored.
    """
    if kind in COLUMNS:
        return COLUMNS[kind]
    shape = _shape(kind)
    return shape.columns or Columns(
        lambda items: [list(map(tuple, map(shape.components, items)))],
        lambda kind, rows: (shape.make(kind, *exactly(tuple, row)) for row in exactly(list, rows)),
    )


def _stored_name(kind: type) -> str:
    if kind in _NAMES:
        return _NAMES[kind]
    if name := _REGISTERED[kind][0] if kind in _REGISTERED else library_name(kind):
        return name
    if (scope := current_scope.get()) is not None:
        scope.stored_classes.add(kind)
    return name_of(kind)


def _stored_class(name: str) -> type:
    known = _BY_NAME.get(name)
    if known is not None and not name.startswith(SCRIPT):  # each run of a script has its own
        return known
    is_of_library = ":" not in checked_text(name)
    kind = _library_class(name) if is_of_library else class_named(name) or known
    if kind is None:
        raise ValueError(f"{name} is not loaded here; import its module first")
    return kind


def _each(items: Collection[Any], levels: int, sections: list[Section]) -> Collection[Any]:
    if are_leaves(items):
        return items
    if len(items) <= MAX_UNCHECKED_ITEMS:
        return [_for_cbor(item, levels, sections) for item in items]

    # The components of many objects may take as much memory as the objects themselves.
    converted: list[Any] = []
    remaining = iter(items)
    while batch := list(islice(remaining, MAX_UNCHECKED_ITEMS)):
        if converted:
            require_memory(MIN_CHECKED_BYTES)
        converted += [_for_cbor(item, levels, sections) for item in batch]
    return converted


def _are_strings(items: Collection[Any]) -> bool:
    return _STRINGS.issuperset(map(type, items))


def read_named(item: Any) -> Any:
    """Rebuild an object from a type name and its components, as stored under CBOR tag 27.

    Anything that our own encoder would not write raises an exception.
    """
    if type(item) is not list or not item or type(item[0]) is not str:
        raise ValueError("a named value without a name")
    if item[0] == _COLUMNS:
        return _of_columns(*item[1:])
    if item[0] == _NUMBERS:
        return unpacked_numbers(*item[1:])
    if item[0] == _TEXTS:
        return split_texts(*item[1:])
    kind = _stored_class(item[0])
    return _shape(kind).make(kind, *item[1:])


def read_named_with(sections: Iterator[memoryview], item: Any) -> Any:
    """Rebuild an object stored under CBOR tag 27, in a value with arrays outside its CBOR.

    A placeholder for such an array is replaced by the next buffer from ``sections``.
    """
    is_section = type(item) is list and len(item) == 1 and type(item[0]) is str
    return next(sections) if is_section and item[0] == _SECTION else read_named(item)


def check_json(value: Any, levels: int = MAX_DEPTH) -> None:
    """Raise TypeError or ValueError, like `dumps`, unless JSON would restore the value exactly."""
    kind = type(value)
    if kind in _JSON_LEAVES:
        return
    if not levels:
        raise ValueError(_TOO_DEEP)
    if kind is not list and kind is not dict:
        raise TypeError(
            f"JSON cannot represent {kind.__qualname__}; convert it, or use serializer='cbor'"
        )
    if kind is dict and not are_texts(value):
        raise TypeError("JSON keys must be strings; convert them, or use serializer='cbor'")
    children = value.values() if kind is dict else value
    for item in children:
        check_json(item, levels - 1)


# --- Python's own types ---------------------------------------------------------------------------


def _flat(mapping: Mapping[Any, Any]) -> list[Any]:
    return list(chain.from_iterable(mapping.items()))


def _member_components(members: Collection[Any]) -> list[Any]:
    components = list(members)
    set(checked_keys(components))  # run the reader's checks
    return components


def _of_members(kind: type, *components: Any) -> Any:
    return kind(checked_keys(components))


def _item_components(mapping: Mapping[Any, Any]) -> list[Any]:
    components = _flat(_bare(mapping))
    _paired(components)  # run the reader's checks
    return components


def _ordered_components(mapping: OrderedDict[Any, Any]) -> list[Any]:
    """Return an OrderedDict's keys and values, then the ``_metadata`` of a PyTorch state dict."""
    if vars(mapping).keys() != {"_metadata"}:
        return _item_components(mapping)
    return [*_item_components(dict(mapping)), exactly(OrderedDict, vars(mapping)["_metadata"])]


def _of_ordered(kind: type, *components: Any) -> Any:
    if not len(components) % 2:
        return kind(_paired(components))
    made = kind(_paired(components[:-1]))
    made._metadata = exactly(OrderedDict, components[-1])
    return made


def _paired(components: Sequence[Any]) -> dict[Any, Any]:
    return dict(zip(checked_keys(components[::2]), components[1::2], strict=True))


def _attributes_error(item: Any) -> TypeError:
    return TypeError(f"this {type(item).__qualname__} has attributes, which would be lost")


def _bare(item: Any) -> Any:
    if attributes(item):
        raise _attributes_error(item)
    return item


def exact_text(item: Any) -> str:
    """Return the text of an object, after checking that its class restores it from that text.

    That can fail: pathlib normalizes some paths only when it parses them. pydantic checks its
    limits before it escapes a URL, and the reader lacks the field's options, such as
    ``preserve_empty_path``.

    Raises:
        ValueError: The text gives a different object.
        TypeError: Attributes would be lost.
    """
    kind = type(item)
    text = item.as_posix() if isinstance(item, PurePath) else str(item)
    with suppress(ValueError):
        if (again := kind(text)) == item:
            if not _is_restored(item, again):
                raise _attributes_error(item)
            return text
    raise ValueError(
        f"this {kind.__qualname__} cannot be restored from its text; store it as a string"
    )


def _is_restored(item: Any, again: Any) -> bool:
    """Return whether the rebuilt copy ``again`` equals ``item``, and has all its attributes.

    Attributes are compared at any depth. They may be cached properties, or the callable ``hosts``
    of a small IP network. A path's attributes are only caches, and are ignored.
    """
    if type(item) is type(again) is MethodType:
        return (item.__func__, item.__self__) == (again.__func__, again.__self__)
    if type(item) is type(again) is FunctionType:
        return item.__code__ is again.__code__ and list(item()) == list(again())
    found = {} if isinstance(item, PurePath) else attributes(item)
    return item == again and all(
        hasattr(again, name) and _is_restored(held, getattr(again, name))
        for name, held in found.items()
    )


def _as_text(max_chars: int, text_of: Callable[[Any], str] = exact_text) -> Shape:
    return Shape(
        lambda item: [checked_text(text_of(item), max_chars)],
        lambda kind, text: kind(checked_text(text, max_chars)),
    )


def _as_arguments(
    components: Callable[[Any], Sequence[Any]], *signatures: tuple[type, ...]
) -> Shape:
    """Return a codec that stores an object as the arguments of its constructor.

    When writing and when reading, their exact types must match one of ``signatures``.
    """

    def checked(arguments: Sequence[Any]) -> Sequence[Any]:
        if (found := tuple(map(type, arguments))) not in signatures:
            expected = [kind.__name__ for kind in signatures[-1]]
            given = [kind.__name__ for kind in found]
            raise ValueError(f"expected parts of the types {expected}, found {given!s:.100}")
        return arguments

    return Shape(lambda item: checked(components(item)), lambda kind, *found: kind(*checked(found)))


def _bytearray_components(item: bytearray) -> list[bytes]:
    require_memory(len(item))
    return [bytes(item)]


def _defaultdict_components(item: defaultdict[Any, Any]) -> list[Any]:
    for name, factory in _FACTORIES.items():
        if item.default_factory is factory:
            return [name, *_item_components(item)]
    raise TypeError("the factory of this defaultdict cannot be stored; store dict() of it")


def _of_defaultdict(kind: type, factory: Any, *components: Any) -> Any:
    return kind(None if factory is None else _FACTORIES[checked_text(factory)], _paired(components))


def _clock_components(item: datetime | time) -> list[Any]:
    text = item.replace(tzinfo=None).isoformat()
    return [text] if item.tzinfo is None and not item.fold else [text, item.tzinfo, item.fold]


def _of_clock(kind: Any, text: Any, zone: Any = None, fold: Any = 0) -> Any:
    found = kind.fromisoformat(checked_text(text))
    return found.replace(tzinfo=zone, fold=exactly(int, fold))


def has_true_key(zone: ZoneInfo) -> bool:
    """Return whether the zone's key identifies it. A zone loaded from a file may have any key."""
    try:
        return bool(ZoneInfo.__reduce__(zone))
    except PicklingError:
        return False


def _zone_components(zone: ZoneInfo) -> list[str]:
    if not has_true_key(zone):
        raise TypeError("a time zone loaded from a file has no name; use ZoneInfo(name)")
    return [_zone_name(zone.key)]


def _zone_name(name: Any) -> str:
    """Validate a time zone's name, which `ZoneInfo` uses to open a file and import packages."""
    if not _ZONE_NAME.fullmatch(text := checked_text(name)):
        raise ValueError(f"{text!r:.100} is not the name of an IANA time zone")
    return text


_FACTORIES: dict[str | None, type | None] = {
    None: None,
    **{kind.__name__: kind for kind in (list, set, dict, tuple, int, float, bool, str, bytes)},
}
_PATH = type(Path())
_SHAPES: dict[type, Shape] = {
    tuple: Shape(lambda item: item, lambda kind, *components: components),
    **dict.fromkeys((set, frozenset), Shape(_member_components, _of_members)),
    dict: Shape(_item_components, lambda kind, *components: _paired(components)),
    OrderedDict: Shape(_ordered_components, _of_ordered),
    Counter: Shape(_item_components, lambda kind, *components: kind(_paired(components))),
    defaultdict: Shape(_defaultdict_components, _of_defaultdict),
    bytearray: _as_arguments(_bytearray_components, (bytes,)),
    **dict.fromkeys((datetime, time), Shape(_clock_components, _of_clock)),
    timedelta: _as_arguments(
        lambda span: [span.days, span.seconds, span.microseconds], (int, int, int)
    ),
    range: _as_arguments(lambda item: [item.start, item.stop, item.step], (int, int, int)),
    timezone: _as_arguments(lambda zone: zone.__getinitargs__(), (timedelta,), (timedelta, str)),
    cbor2.CBORTag: Shape(  # by name, so that no reader interprets it
        lambda tag: [tag.tag, tag.value], lambda kind, tag, value: kind(exactly(int, tag), value)
    ),
    ZoneInfo: Shape(_zone_components, lambda kind, name: kind(_zone_name(name))),
    Decimal: _as_text(MAX_TEXT_CHARS, str),  # exact_text would refuse NaN, which equals nothing
    **dict.fromkeys((_PATH, PurePosixPath), _as_text(MAX_TEXT_CHARS)),
    **dict.fromkeys((IPv4Address, IPv4Interface, IPv4Network), _as_text(MAX_NAME_CHARS)),
    **dict.fromkeys((IPv6Address, IPv6Interface, IPv6Network), _as_text(MAX_NAME_CHARS)),
}
# A `Path` has one name on all systems, and each reader gets its own kind.
_NAMES = {kind: kind.__name__ for kind in (*_SHAPES, *COLUMNS)} | {_PATH: "PosixPath"}
_BY_NAME = {name: kind for kind, name in _NAMES.items()}

# --- Registered types -----------------------------------------------------------------------------

_REGISTERED: dict[type, tuple[str, Shape]] = {}  # with its name, which is in `_BY_NAME`
_SHAPE = "__tiercluster_shape__"  # on a script's class, so that its copies in workers have it


def register_type(
    cls: type[T],
    *,
    parts: Sequence[type | UnionType],
    encode: Callable[[T], Sequence[Any]],
    decode: Callable[..., T],
    version: int = 1,
) -> None:
    """Let the default serializer store instances of a class, and cached functions take them.

    Call it in every process that writes or reads them. It replaces an earlier registration of a
    class with the same module and name. A script's class takes its registration along to workers.

    Args:
        cls: The class. Each subclass needs a registration of its own.
        parts: The exact class of each part, or a union such as ``str | None``. ``object`` allows
            any supported value. The items of a container are not checked.
        encode: Returns a tuple of the parts, which must hold the instance's whole state: arguments
            with the same parts share a result. Large arrays among them are not copied.
        decode: Takes the parts as arguments, and returns the instance. Anyone who can write to the
            cache chooses their values, so treat them as untrusted input. If it raises an
            exception, the read raises `SerializationError`.
        version: Raise it when the meaning of the parts changes. Other versions are not read.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: The class already has a built-in format.
    """
    if not (
        isinstance(cls, type) and type(version) is int and all(map(callable, (encode, decode)))
    ):
        raise TypeError("register_type takes a class, two functions and an integer version")
    if cls in {*LEAVES, *_IN_CBOR, *_SHAPES, list} or library_name(cast(type, cls)):
        raise ValueError(f"{cls.__qualname__} has a built-in format; wrap it in a class of yours")
    shape = checked_shape(parts, encode, decode)

    def make(kind: type, written: Any, *found: Any) -> Any:
        if type(written) is not int or written != version:
            raise _changed(kind)
        return shape.make(kind, *found)

    name = f"{module_of(cls)}:{cls.__qualname__}"
    earlier = _BY_NAME.get(name, cls)
    _BY_NAME[name] = cls
    _REGISTERED[cls] = name, Shape(lambda item: [version, *shape.components(item)], make)
    if module_of(cls) == SCRIPT:
        type.__setattr__(cls, _SHAPE, _REGISTERED[cls][1])
    if earlier is not cls:  # a notebook has defined it again
        _REGISTERED.pop(earlier, None)
    _shape.cache_clear()


def registered_shape(kind: type) -> Shape | None:
    return _REGISTERED[kind][1] if kind in _REGISTERED else vars(kind).get(_SHAPE)


def checked_shape(
    parts: Sequence[Any],
    encode: Callable[[Any], Sequence[Any]],
    decode: Callable[..., Any],
    key: Callable[[Any], Sequence[Any]] | None = None,
) -> Shape:
    """Build a codec for one class from functions that take an object apart and rebuild it.

    Both directions check the components against the types in ``parts``; see `register_type`.
    """
    allowed = [get_args(part) if isinstance(part, UnionType) else (part,) for part in parts]
    if not all(isinstance(part, type) for part in chain.from_iterable(allowed)):
        raise TypeError(f"parts must be plain classes such as list, or str | None, not {parts!r}")

    def checked(kind: type, found: Sequence[Any]) -> Sequence[Any]:
        if type(found) not in (tuple, list) or len(found) != len(allowed):
            raise ValueError(f"expected a tuple of {len(allowed)} parts for {kind.__qualname__}")
        for at, (part, kinds) in enumerate(zip(found, allowed, strict=True)):
            if type(part) not in kinds and object not in kinds:
                expected = " or ".join(option.__name__ for option in kinds)
                given = type(part).__name__
                raise ValueError(
                    f"part {at} of {kind.__qualname__} must be {expected}, not {given}"
                )
        return found

    return Shape(
        lambda item: checked(type(item), encode(item)),
        lambda kind, *found: exactly(kind, decode(*checked(kind, found))),
        key,
    )


# --- Arrays and tables ----------------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def library_name(kind: type) -> str | None:
    """Return a name such as ``numpy.ndarray`` for a supported class of `LIBRARIES`, else None."""
    library = _library_of(kind)
    is_known = library in LIBRARIES and kind in _shapes_in(library)
    return f"{library}.{kind.__name__}" if is_known else None


@lru_cache(MAX_CLASSES)
def library_shape(kind: type) -> Shape:
    """Return the functions that store and rebuild a supported class of a library such as numpy."""
    return _shapes_in(_library_of(kind))[kind]


def for_pickle(item: Any) -> Any:
    """Return our own pickle reduction for a library's object, or NotImplemented for the usual.

    Raise `WouldBeLost` if pickling is known to lose some of the object's state.
    """
    kind: type = type(item)
    hook = _pickling_of(kind)
    return NotImplemented if hook is None else hook(item)


@lru_cache(MAX_CLASSES)
def _pickling_of(kind: type) -> Callable[[Any], Any] | None:
    return next((library_shape(base).pickled for base in kind.__mro__ if _has_shape(base)), None)


def check_no_known_loss(item: Any) -> None:
    """Raise `WouldBeLost` if a library's object has state that its own pickle is known to lose.

    Classes with a `Shape.pickled` hook are skipped, because the hook does its own checks.
    """
    kind: type = type(item)
    if not _has_shape(kind) or library_shape(kind).pickled is not None:
        return
    try:
        library_shape(kind).components(item)
    except (TypeError, ValueError) as error:
        if isinstance(error, WouldBeLost):
            raise


@lru_cache(MAX_CLASSES)
def _has_shape(kind: type) -> bool:
    with suppress(TypeError):  # a package that the shape needs is not installed
        return library_name(kind) is not None
    return False


def _library_of(kind: type) -> str:
    path = module_of(kind).split(".")
    return inner if (inner := ".".join(path[:2])) in LIBRARIES else path[0]


def _library_class(name: str) -> type | None:
    library = name.rpartition(".")[0]
    return _classes_in(library).get(name) if library in LIBRARIES else None


@cache
def _classes_in(library: str) -> Mapping[str | None, type]:
    return {library_name(kind): kind for kind in _shapes_in(library)}


def _shapes_in(library: str) -> Mapping[type, Shape]:
    module, extra = LIBRARIES[library]
    try:
        shapes: Mapping[type, Shape] = import_module(f"{__package__}.arrays.of_{module}").SHAPES
    except ImportError as error:
        needs = f"{library} values require: pip install 'tiercluster[{extra}]' ({error})"
        raise TypeError(needs) from None
    return shapes


# --- The application's classes --------------------------------------------------------------------


@lru_cache(MAX_CLASSES)
def _shape(kind: type) -> Shape:
    """Return the functions that store and rebuild a class's objects; TypeError if unsupported."""
    if kind in _SHAPES:
        return _SHAPES[kind]
    if registered := registered_shape(kind):
        return registered
    if library_name(kind):
        return library_shape(kind)
    defined = definitions(kind)
    if issubclass(kind, Flag):
        return Shape(lambda item: [_flag_bits(kind, item.value)], _of_flags)
    if issubclass(kind, Enum):
        return Shape(_enum_components, _of_enum)
    if "__del__" in defined:  # it would run with the attributes that the writer has chosen
        raise TypeError(f"{kind.__qualname__} has a __del__ method; store its data instead")
    if issubclass(kind, tuple) and "_fields" in defined:
        return Shape(lambda item: [" ".join(item._fields), *_bare(item)], _of_named_tuple)
    if "__dataclass_fields__" in defined:
        return _with_fields(kind, [field.name for field in fields(cast(Any, kind))])
    if derives_from(kind, MODEL):
        return _with_fields(kind, list(getattr(kind, "model_fields", ())))
    if derives_from(kind, URL):
        return _as_text(MAX_TEXT_CHARS)
    if kind is class_named("pydantic_core:TzInfo"):  # the zone of each time that pydantic parses
        return _as_arguments(lambda zone: [zone.utcoffset(None).total_seconds()], (float,))
    advice = next(advice for base, advice in _ADVICE.items() if derives_from(kind, base))
    raise TypeError(
        f"{kind.__qualname__} cannot be serialized without changing its type; {advice}, call "
        "tiercluster.register_type() for it, or pass serializer='pickle' to the client"
    )


_ADVICE = {
    "PIL.Image:Image": "store its copy(), which has only the current frame",
    "torch.nn:Module": "store its state_dict()",
    "scipy.sparse._base:_spbase": "convert it with tocsr()",
    "builtins:str": "convert it with str()",
    "collections:UserDict": "convert it with dict()",
    "builtins:object": "use plain values, a dataclass or a pydantic model",
}


def _changed(kind: type) -> ValueError:
    return ValueError(f"{kind.__qualname__} has changed since this was written")


def _flag_bits(kind: Any, bits: Any) -> int:
    """Validate a flag's value, refusing one whose decoding would run a custom ``_missing_``."""
    if type(bits) is not int:
        raise _changed(kind)
    is_standard = getattr(kind._missing_, "__module__", None) == Flag.__module__
    if not is_standard and all(member.value != bits for member in kind.__members__.values()):
        raise ValueError(f"{kind.__qualname__} overrides _missing_; store the value of this flag")
    return bits


def _of_flags(kind: Any, bits: Any) -> Any:
    """Decode a `Flag`, without letting Python's cache of flag combinations grow unbounded.

    A new combination of an `IntFlag` is removed from that cache again. Other flags are compared by
    identity, so they must stay, and are limited to MAX_FLAG_VALUES.
    """
    kept = kind._value2member_map_
    is_integer = issubclass(kind, int)
    if (known := kept.get(_flag_bits(kind, bits))) is not None:
        return known
    if bits < 0 or (bits & ~kind._flag_mask_ and kind._boundary_ is not KEEP):
        raise _changed(kind)
    if not is_integer and len(kept) >= MAX_FLAG_VALUES:
        raise ValueError(
            f"this process has made {MAX_FLAG_VALUES} combinations of {kind.__qualname__}; make it "
            "an IntFlag, or store its value"
        )
    made = exactly(kind, Enum.__new__(kind, bits))  # without its metaclass
    if is_integer:
        kept.pop(bits, None)
    return made


def _enum_components(member: Enum) -> list[str]:
    if type(member).__members__.get(member.name) is not member:
        raise TypeError(f"{member!r} is not a member of its enum; store its value")
    return [member.name]


def _of_enum(kind: type[Enum], *components: Any) -> Enum:
    if (
        len(components) != 1
        or type(components[0]) is not str
        or components[0] not in kind.__members__
    ):
        raise _changed(kind)
    return kind.__members__[components[0]]


def _of_named_tuple(kind: Any, names: Any, *components: Any) -> Any:
    if exactly(str, names) != " ".join(kind._fields) or len(components) != len(kind._fields):
        raise _changed(kind)
    return tuple.__new__(kind, components)


def _with_fields(kind: type, names: list[str]) -> Shape:
    """Return the functions that store and rebuild a dataclass or model with these fields.

    The components are the name and value of each attribute. Unless the attributes are exactly the
    fields, the field names follow, so that a reader can tell whether the class has changed.
    """
    if native_base(kind) is not object:
        raise TypeError(f"{kind.__qualname__} has state besides its fields")
    declared = set(names)
    listed = " ".join(names)
    words = set(listed.split())  # a field of a pydantic model may have a space in its name
    check = attribute_check(kind, names)

    def components(item: Any) -> list[Any]:
        check([values := attributes(item)])
        return _flat(values) if values.keys() == declared else [*_flat(values), listed]

    def make(kind: type, *components: Any) -> Any:
        if not are_texts(given := components[::2]):
            raise ValueError("the name of an attribute is not a string")
        values = dict(zip(given, components[1::2], strict=False))
        is_same = (
            set(components[-1].split()) == words
            if len(components) % 2
            else values.keys() == declared
        )
        if not is_same:
            raise _changed(kind)
        check([values])
        return with_attributes(kind, values)

    def checked(states: list[Any]) -> list[Any]:
        if set(map(type, states)) != {dict} or not are_texts(chain.from_iterable(states)):
            raise ValueError("the name of an attribute is not a string")
        check(states)
        return states

    def split(items: list[Any]) -> list[Any]:
        return [listed, checked(attributes_of_each(kind, items))]

    def join(kind: type, written: Any, states: Any) -> list[Any]:
        if set(exactly(str, written).split()) != words:
            raise _changed(kind)
        return each_with_attributes(kind, checked(exactly(list, states)))

    return Shape(components, make, columns=Columns(split, join))
