"""One codec for all messages: a class's annotations say how it is encoded, and what is refused.

    @dataclass
    class Vote:
        term: Annotated[int, Range(0, 2**62)]
        voters: Annotated[tuple[str, ...], Size(7), _are_sorted]

                          to_plain                     dumps
    Vote(3, ("a", "b"))  ---------->  [3, ("a", "b")]  ------>  CBOR
                         <----------                   <------
                         from_plain                  loads, parse

| annotation              | plain value          | refused, besides every other type             |
| ----------------------- | -------------------- | --------------------------------------------- |
| bool, str, bytes        | itself               |                                               |
| int                     | itself               | True and False; more than 64 bits with a sign |
| float                   | itself, or an int    | True and False; NaN and the infinities        |
| a StrEnum               | its string           | unknown strings                               |
| A | B                   | the first that fits  |                                               |
| tuple[A, B]             | an array             | another length                                |
| tuple[A, ...]           | an array             |                                               |
| Mapping[A, B]           | a map                |                                               |
| a dataclass, TypedDict  | an array, in order   | another length                                |

`Annotated` adds a `Range` or a `Size`, or a `Form` that takes the place of the derived one. Any
function after these is a further check: it gets the decoded value, and raises ValueError.

All bytes are treated as hostile. The wire, the tier map, Raft and the cold process each put a frame
of their own around these forms: docs/design/structure.md#messages.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, dataclass, fields, is_dataclass
from enum import StrEnum
from functools import cache
from math import inf
from operator import attrgetter, call
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

import cbor2

PROTOCOL: Final = 10  # begins every message: docs/design/structure.md#messages
MAX_DEPTH: Final = 8  # the deepest is a state: map, members, member, tiers, record, evidence, fact
MAX_ITEMS: Final = 2**20

T = TypeVar("T")
Convert = Callable[[Any], Any]


def other_protocol(them: str, theirs: int, us: str) -> str:
    """Return the error message for a protocol mismatch, which says whom to upgrade.

    Args:
        them: The name of the sender.
        theirs: The sender's protocol version.
        us: The name of the receiver.
    """
    older = us if theirs > PROTOCOL else them
    return f"{them} speaks protocol {theirs}, {us} {PROTOCOL}: upgrade {older}"


# --- What annotations may say ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Range:
    """The inclusive limits of a number.

    A float with a range is always written as a float, so that equal values give equal bytes.
    """

    least: float
    most: float


@dataclass(frozen=True, slots=True)
class Size:
    """The inclusive limits on a length: items of a tuple, or bytes of a (UTF-8) string."""

    most: int
    least: int = 0


@dataclass(frozen=True, slots=True)
class Form:
    """The converters between one type and plain values, which CBOR can encode.

    Attributes:
        unpack: Validates a plain value and builds the object. It raises ValueError, or TypeError,
            which the form of the enclosing class turns into ValueError.
        pack: Converts an object to a plain value; None if the object is plain already.
    """

    unpack: Convert
    pack: Convert | None = None

    def plain(self, value: Any) -> Any:
        return self.pack(value) if self.pack else value


Unsigned = Annotated[int, Range(0, 2**63 - 1)]


# --- From annotations to forms --------------------------------------------------------------------


@cache
def form_of(annotation: Any) -> Form:
    """Return the functions that convert a class or annotated type to and from plain CBOR values.

    Raises:
        TypeError: The type is unsupported. The module's docstring lists the supported types.
    """
    kind, *notes = get_args(annotation) if get_origin(annotation) is Annotated else (annotation,)
    limit = notes.pop(0) if notes and not callable(notes[0]) else None
    form = limit if isinstance(limit, Form) else _derived(kind, limit)
    for check in notes:
        form = _with_check(form, check)
    return form


def to_plain(value: object) -> Any:
    """Convert an object to plain values that CBOR can encode, following its class's annotations."""
    cls: type = type(value)
    return form_of(cls).plain(value)


def from_plain(cls: type[T], plain: Any) -> T:
    """Build an instance of ``cls`` from decoded CBOR. Raise ValueError if a field is invalid."""
    key: type = cls
    value: T = form_of(key).unpack(plain)
    return value


def _derived(kind: Any, limit: Range | Size | None) -> Form:
    origin = get_origin(kind)
    inner = get_args(kind)
    match limit:
        case Range(least, most) if kind is int:
            return _integer(least, most)
        case Range(least, most) if kind is float:
            return _float(least, most)
        case Size() if kind in (str, bytes):
            return _string(kind, limit)
        case Size() | None if origin is tuple and inner[-1] is ...:
            return _any_number_of(inner[0], limit or Size(MAX_ITEMS))
        case None if origin is tuple:
            return _one_of_each(list(map(form_of, inner)))
        case None if origin in (Union, UnionType):
            return _one_of(inner)
        case None if origin is Mapping:
            return _mapping(*map(form_of, inner))
        case None if kind in _PLAIN:
            return _PLAIN[kind]
        case None if is_dataclass(kind) or is_typeddict(kind):
            return record(kind)
        case None if isinstance(kind, type) and issubclass(kind, StrEnum):
            return Form(kind, str.__str__)
    raise TypeError(f"there is no form for {kind} with {limit or 'no limit'}")


def _with_check(form: Form, check: Callable[[Any], object]) -> Form:
    def unpack(plain: Any) -> Any:
        value = form.unpack(plain)
        check(value)
        return value

    return Form(unpack, form.pack)


# --- Single values --------------------------------------------------------------------------------


def _boolean(plain: Any) -> bool:
    if type(plain) is not bool:
        raise ValueError(f"true or false was expected, not {type(plain).__name__}")
    return plain


def _integer(least: float, most: float) -> Form:
    def unpack(plain: Any) -> int:
        if type(plain) is not int or not least <= plain <= most:
            raise ValueError(f"a whole number from {least} to {most} was expected")
        return plain

    return Form(unpack)


def _finite(plain: Any) -> Any:
    if type(plain) not in (float, int) or not -inf < plain < inf:
        raise ValueError("a finite number was expected")
    return plain


def _float(least: float, most: float) -> Form:
    def convert(number: Any) -> float:
        if not least <= _finite(number) <= most:
            raise ValueError(f"a number from {least} to {most} was expected, not {number}")
        return float(number)

    return Form(convert, convert)


def _string(kind: type, limit: Size) -> Form:
    of_kind = _PLAIN[kind].unpack
    least = limit.least
    most = limit.most

    def unpack(plain: Any) -> Any:
        string = of_kind(plain)
        size = len(string.encode() if kind is str else string)
        if not least <= size <= most:
            raise ValueError(f"{least} to {most} bytes were expected, not {size}")
        return string

    return Form(unpack)


_PLAIN: dict[Any, Form] = {
    bool: Form(_boolean),
    int: _integer(-(2**63), 2**63 - 1),
    float: Form(_finite),
    # These return their argument, and raise TypeError for any other type.
    str: Form(str.__str__),
    bytes: Form(bytes.__bytes__),
}


def _one_of(choices: Sequence[Any]) -> Form:
    others = [form_of(choice) for choice in choices if choice is not NoneType]
    form = others[0] if len(others) == 1 else _first_that_fits(others)
    if NoneType not in choices:
        return form
    return Form(_unless_none(form.unpack), _unless_none(form.pack) if form.pack else None)


def _unless_none(convert: Convert) -> Convert:
    return lambda value: None if value is None else convert(value)


def _first_that_fits(forms: Sequence[Form]) -> Form:
    if any(form.pack for form in forms):
        raise TypeError("a union may consist only of plain values, or of one type and None")

    def unpack(plain: Any) -> Any:
        for form in forms:
            try:
                return form.unpack(plain)
            except (TypeError, ValueError):
                continue
        raise ValueError(f"a value of type {type(plain).__name__} is not valid here")

    return Form(unpack)


# --- Collections ----------------------------------------------------------------------------------

_ARRAYS = frozenset((tuple, list))


def _any_number_of(item: Any, limit: Size) -> Form:
    form = form_of(item)
    least = limit.least
    most = limit.most
    unpack_item = form.unpack
    is_optional = NoneType in get_args(item)

    def unpack(plain: Any) -> tuple[Any, ...]:
        if type(plain) not in _ARRAYS or not least <= len(plain) <= most:
            raise ValueError(f"a list of {least} to {most} items was expected")
        if is_optional and plain.count(None) == len(plain):  # a fast path for lists of TTLs
            return tuple(plain)
        return tuple(map(unpack_item, plain))

    return Form(unpack, (lambda items: list(map(form.plain, items))) if form.pack else None)


def _one_of_each(forms: Sequence[Form]) -> Form:
    row = _row("a tuple", forms, lambda *items: items, tuple)
    return row if any(form.pack for form in forms) else Form(row.unpack)


def packed(code: str, most: int) -> Form:
    """Return a form that encodes integers as one byte string, at a fifth of an array's cost.

    A `Form` is a pair of functions that convert a type to and from values that CBOR can encode.

    Args:
        code: The `struct` format of one integer, which is written little-endian.
        most: The maximum number of integers.
    """
    single = struct.Struct(f"<{code}")
    width = single.size

    def pack(numbers: Sequence[int]) -> bytes:
        if len(numbers) == 1:
            return single.pack(numbers[0])
        return struct.pack(f"<{len(numbers)}{code}", *numbers) if numbers else b""

    def unpack(plain: Any) -> tuple[int, ...]:
        if type(plain) is bytes and len(plain) == width:
            return single.unpack(plain)
        if type(plain) is not bytes or len(plain) % width or len(plain) > most * width:
            raise ValueError(f"up to {most} packed numbers were expected")
        return struct.unpack(f"<{len(plain) // width}{code}", plain) if plain else ()

    return Form(unpack, pack)


def nested(item: Any, max_bytes: int, max_items: int) -> Form:
    """Return a `Form` that encodes a list separately, and embeds the CBOR as a byte string.

    A `Form` is a pair of functions that convert a type to and from values that CBOR can encode. The
    embedded list does not count towards the nesting limit of the enclosing message.

    ``item`` is the annotation of the elements. The limits are those of `loads`.
    """
    inner = _any_number_of(item, Size(max_items))

    def pack(items: Sequence[Any]) -> bytes:
        return cbor2.dumps(inner.plain(items), encoders=ENCODERS) if items else b""

    def unpack(plain: Any) -> Any:
        if type(plain) is not bytes:
            raise ValueError(f"bytes were expected, not {type(plain).__name__}")
        return inner.unpack(loads(plain, max_bytes, max_items)) if plain else ()

    return Form(unpack, pack)


def _mapping(keys: Form, values: Form) -> Form:
    def unpack(plain: Any) -> dict[Any, Any]:
        if type(plain) is not dict:
            raise ValueError(f"a map was expected, not {type(plain).__name__}")
        return {keys.unpack(key): values.unpack(value) for key, value in plain.items()}

    return Form(unpack, lambda items: {keys.plain(k): values.plain(v) for k, v in items.items()})


# --- Classes --------------------------------------------------------------------------------------


def annotations_of(cls: type[Any]) -> dict[str, Any]:
    """Return the fields of a dataclass or TypedDict in order, with their types and limits."""
    hints = get_type_hints(cls, include_extras=True)
    return hints if is_typeddict(cls) else {field.name: hints[field.name] for field in fields(cls)}


def record(cls: type[Any], *, omits_defaults: bool = False) -> Form:
    """Return the form that encodes a dataclass or TypedDict as the array of its fields.

    A `Form` is a pair of functions that convert a type to and from values that CBOR can encode.

    Args:
        cls: The class.
        omits_defaults: Leave out the fields that have defaults, if all of them hold their default.
            When decoding, accept an array that lacks trailing fields with defaults.
    """
    annotations = annotations_of(cls)
    names = tuple(annotations)
    forms = list(map(form_of, annotations.values()))

    def make_by_names(*values: Any) -> Any:
        return cls(**dict(zip(names, values, strict=False)))

    if is_typeddict(cls):
        return _row(cls.__name__, forms, make_by_names, lambda item: [item[n] for n in names])
    make = make_by_names if any(field.kw_only for field in fields(cls)) else cls
    optional = fields(cls) if omits_defaults else ()
    defaults = [f.default for f in optional if f.default is not MISSING]
    return _row(cls.__name__, forms, make, _getter(names), tuple(defaults))


def _getter(names: tuple[str, ...]) -> Convert:
    """Return a function like `attrgetter` whose result is always a tuple."""
    if len(names) > 1:
        return attrgetter(*names)
    if not names:
        return lambda value: ()
    get = attrgetter(names[0])
    return lambda value: (get(value),)


def _row(
    name: str,
    forms: Sequence[Form],
    make: Callable[..., Any],
    values_of: Convert,
    defaults: tuple[Any, ...] = (),
) -> Form:
    """Return the converters between an object and an array with one item for each field.

    The trailing fields that have ``defaults`` may be missing from the array.
    """
    required = len(forms) - len(defaults)
    lengths = frozenset(range(required, len(forms) + 1))
    unpackers = tuple(form.unpack for form in forms)
    packers = [(at, form.pack) for at, form in enumerate(forms) if form.pack]
    required_packers = [(at, packer) for at, packer in packers if at < required]

    def pack(value: Any) -> list[Any]:
        values = values_of(value)
        needed = packers
        if defaults and values[required:] == defaults:
            values = values[:required]
            needed = required_packers
        plain = [*values]
        for at, packer in needed:
            plain[at] = packer(plain[at])
        return plain

    def unpack(plain: Any) -> Any:
        if type(plain) not in _ARRAYS or len(plain) not in lengths:
            raise ValueError(f"{name} has {len(forms)} fields")
        try:
            return make(*map(call, unpackers, plain))
        except TypeError:
            raise ValueError(f"a field of {name} has the wrong type") from None

    return Form(unpack, pack)


def by_name(cls: type[Any]) -> Form:
    """Return the form that encodes a dataclass as a map from field names to values.

    A `Form` is a pair of functions that convert a type to and from values that CBOR can encode.

    When decoding, a missing field gets its default, and an unknown name is skipped.
    """
    forms = {name: form_of(annotation) for name, annotation in annotations_of(cls).items()}

    def pack(value: Any) -> dict[str, Any]:
        return {name: form.plain(getattr(value, name)) for name, form in forms.items()}

    def unpack(plain: Any) -> Any:
        if type(plain) is not dict:
            raise ValueError(f"{cls.__name__} is a map, not {type(plain).__name__}")
        try:
            return cls(**{n: form.unpack(plain[n]) for n, form in forms.items() if n in plain})
        except TypeError:
            raise ValueError(f"a field of {cls.__name__} has the wrong type") from None

    return Form(unpack, pack)


# --- Plain values and bytes -----------------------------------------------------------------------

# Whatever a user's thread encodes needs an encoder for each of its types. Otherwise:
# 1. cbor2 asks whether a list, for example, is a `Mapping`. That runs Python code.
# 2. Python runs the handler of a pending signal there, which raises KeyboardInterrupt.
# 3. cbor2 drops the exception, and goes on.
# The simple types are here for speed: a failed lookup costs more than their encoding.
ENCODERS: Final[Mapping[type, Callable[[cbor2.CBOREncoder, Any], None]]] = {
    list: cbor2.CBOREncoder.encode_array,
    tuple: cbor2.CBOREncoder.encode_array,
    dict: cbor2.CBOREncoder.encode_map,
    str: cbor2.CBOREncoder.encode_string,
    bytes: cbor2.CBOREncoder.encode_bytes,
    int: cbor2.CBOREncoder.encode_int,
    float: cbor2.CBOREncoder.encode_float,
    bool: cbor2.CBOREncoder.encode_bool,
}


def dumps(plain: object) -> bytes:
    """Encode canonical CBOR, so that equal values give equal bytes, or raise ValueError."""
    try:
        return cbor2.dumps(plain, canonical=True, encoders=ENCODERS)
    except cbor2.CBOREncodeError as error:
        raise ValueError(f"cannot be encoded: {error}") from error


def loads(data: bytes, max_bytes: int, max_items: int = MAX_ITEMS) -> Any:
    """Validate and decode untrusted CBOR. Arrays become lists.

    Raise ValueError if the data is malformed, exceeds a limit, or has a forbidden type such as a
    map or a tag.
    """
    if len(data) > max_bytes:
        raise ValueError(f"frame of {len(data)} bytes; the limit is {max_bytes}")
    scan(data, max_items)
    try:
        return cbor2.loads(data, max_depth=MAX_DEPTH)
    except cbor2.CBORDecodeError as error:  # too deep, or a string that is not UTF-8
        raise ValueError(f"invalid CBOR: {error}") from error


# CBOR's major types: RFC 8949, section 3.
_STRINGS = (2, 3)
_ARRAY = 4
_SIMPLE = frozenset((0xF4, 0xF5, 0xF6, 0xF9, 0xFA, 0xFB))  # false, true, null, and the floats


def scan(data: bytes, max_items: int) -> None:
    """Validate the structure of untrusted CBOR without building any objects.

    cbor2 could build a million objects for each MiB.

    Raises:
        ValueError: The bytes are not exactly one item, made of at most ``max_items`` integers,
            floats, booleans, nulls, and strings and arrays of known length.
    """
    at = 0
    end = len(data)
    missing = 1
    for _ in range(max_items):
        if at >= end:
            raise ValueError("frame cut short")
        head = data[at]
        major = head >> 5
        size = head & 31
        at += 1
        if major > _ARRAY and head not in _SIMPLE:
            raise ValueError(f"items of type {major} are not allowed")
        if size > 27:
            raise ValueError("items of unknown length are not allowed")
        if size >= 24:  # the number follows, in 1, 2, 4 or 8 bytes
            start, at = at, at + (1 << (size - 24))
            size = int.from_bytes(data[start:at])
        if major in _STRINGS:
            at += size
        missing += size - 1 if major == _ARRAY else -1
        if not missing:
            break
    else:
        raise ValueError(f"more than {max_items} items")
    if at != end:
        raise ValueError("frame cut short" if at > end else f"{end - at} bytes after the end")


def _refuse(*_: object) -> Any:
    raise ValueError("tags and maps are not allowed here")


# The tags that cbor2 decodes by itself. Some cost seconds per kilobyte (regular expressions),
# unbounded memory (shared values), or an integer of megabytes.
_KNOWN_TAGS = (*range(6), 25, 28, 29, 30, 35, 36, 37, 52, 54, 100, 256, 258, 260, 261, 1004)
_NO_TAGS: dict[int, Callable[..., Any]] = dict.fromkeys((*_KNOWN_TAGS, 43000, 55799), _refuse)


def parse(data: bytes, max_depth: int = MAX_DEPTH, has_maps: bool = False) -> Any:
    """Decode one CBOR item without first counting its elements. The caller must limit its size.

    Arrays become tuples. With ``has_maps``, maps are allowed and arrays become lists.

    Raises:
        ValueError: The data is invalid, or has tags or items of unknown length.
    """
    try:
        return cbor2.loads(
            data,
            tag_hook=_refuse,
            object_hook=None if has_maps else _refuse,
            semantic_decoders=_NO_TAGS,
            max_depth=max_depth,
            allow_indefinite=False,
            strict_hashable_types=has_maps,
            immutable=not has_maps,
        )
    except (cbor2.CBORError, ValueError, TypeError, OverflowError, MemoryError) as error:
        raise ValueError(f"invalid CBOR: {error}") from None
