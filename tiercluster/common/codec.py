"""The codec for all messages: it converts typed objects to CBOR, and validates what it decodes.

A class's annotations say how it is encoded. From each annotation the codec derives a `Form`: a pair
of functions that pack a value into a "plain" one, which CBOR can encode, and unpack it again.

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
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

import cbor2

PROTOCOL: Final = 11  # begins every message: docs/design/structure.md#messages
MAX_DEPTH: Final = 8  # the deepest is a state: map, members, member, tiers, record, evidence, fact
MAX_ITEMS: Final = 2**20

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
    if get_origin(annotation) is not Annotated:
        return _derive_form(annotation, limit=None)

    # The layout is Annotated[type, an optional Range, Size or Form, *validation functions].
    value_type, *extras = get_args(annotation)
    if callable(extras[0]):
        form = _derive_form(value_type, limit=None)
        checks = extras
    else:
        modifier, *checks = extras
        form = modifier if isinstance(modifier, Form) else _derive_form(value_type, limit=modifier)

    for check in checks:
        form = _with_check(form, check)
    return form


def to_plain(value: object) -> Any:
    """Convert an object to plain values that CBOR can encode, following its class's annotations."""
    cls: type = type(value)
    return form_of(cls).plain(value)


def from_plain[T](cls: type[T], plain: Any) -> T:
    """Build an instance of ``cls`` from decoded CBOR. Raise ValueError if a field is invalid."""
    key: type = cls
    value: T = form_of(key).unpack(plain)
    return value


def _derive_form(value_type: Any, limit: Range | Size | None) -> Form:
    """Build the converters for a type, which enforce ``limit``; TypeError if it is unsupported."""
    origin = get_origin(value_type)
    type_arguments = get_args(value_type)
    is_variable_tuple = origin is tuple and type_arguments[-1] is ...

    match limit:
        case Range(least, most) if value_type is int:
            return _integer_form(least, most)
        case Range(least, most) if value_type is float:
            return _float_form(least, most)
        case Size() if value_type in (str, bytes):
            return _string_form(value_type, limit)
        case Size() | None if is_variable_tuple:
            return _variable_tuple_form(type_arguments[0], limit or Size(MAX_ITEMS))
        case None:
            return _derive_unlimited_form(value_type)
    raise TypeError(f"there is no form for {value_type} with {limit}")


def _derive_unlimited_form(value_type: Any) -> Form:
    """Build the converters for a type that has no range or size; TypeError if it is unsupported."""
    origin = get_origin(value_type)
    type_arguments = get_args(value_type)

    if origin is tuple:
        return _fixed_tuple_form([form_of(item_type) for item_type in type_arguments])
    if origin in (Union, UnionType):
        return _union_form(type_arguments)
    if origin is Mapping:
        key_type, item_type = type_arguments
        return _mapping_form(form_of(key_type), form_of(item_type))

    if value_type in _PRIMITIVE_FORMS:
        return _PRIMITIVE_FORMS[value_type]
    if is_dataclass(value_type) or is_typeddict(value_type):
        return record(value_type)
    if isinstance(value_type, type) and issubclass(value_type, StrEnum):
        return Form(unpack=value_type, pack=str.__str__)
    raise TypeError(f"there is no form for {value_type} with no limit")


def _with_check(form: Form, check: Callable[[Any], object]) -> Form:
    """Extend a form so that it passes each decoded value to ``check``, which may raise."""

    def unpack(plain: Any) -> Any:
        value = form.unpack(plain)
        check(value)
        return value

    return Form(unpack, form.pack)


# --- Single values --------------------------------------------------------------------------------


def _check_boolean(plain: Any) -> bool:
    if type(plain) is not bool:
        raise ValueError(f"true or false was expected, not {type(plain).__name__}")
    return plain


def _integer_form(least: float, most: float) -> Form:
    """Return a form that accepts only integers within these inclusive limits."""

    def unpack(plain: Any) -> int:
        if type(plain) is not int or not least <= plain <= most:
            raise ValueError(f"a whole number from {least} to {most} was expected")
        return plain

    return Form(unpack)


def _check_finite(plain: Any) -> Any:
    if type(plain) not in (float, int) or not -inf < plain < inf:
        raise ValueError("a finite number was expected")
    return plain


def _float_form(least: float, most: float) -> Form:
    """Return a form that accepts only numbers within these limits, and converts them to floats."""

    def convert(number: Any) -> float:
        if not least <= _check_finite(number) <= most:
            raise ValueError(f"a number from {least} to {most} was expected, not {number}")
        return float(number)

    return Form(convert, convert)


def _string_form(string_type: type, limit: Size) -> Form:
    """Return a form that accepts only a ``str`` or ``bytes`` whose size in bytes is in range."""
    check_type = _PRIMITIVE_FORMS[string_type].unpack
    min_bytes = limit.least
    max_bytes = limit.most

    def unpack(plain: Any) -> Any:
        string = check_type(plain)
        size = len(string.encode() if string_type is str else string)
        if not min_bytes <= size <= max_bytes:
            raise ValueError(f"{min_bytes} to {max_bytes} bytes were expected, not {size}")
        return string

    return Form(unpack)


_PRIMITIVE_FORMS: dict[Any, Form] = {
    bool: Form(_check_boolean),
    int: _integer_form(-(2**63), 2**63 - 1),
    float: Form(_check_finite),
    # These return their argument, and raise TypeError for any other type.
    str: Form(str.__str__),
    bytes: Form(bytes.__bytes__),
}


def _union_form(member_types: Sequence[Any]) -> Form:
    """Return the converters for a union of types, which may include None."""
    forms = [form_of(member_type) for member_type in member_types if member_type is not NoneType]
    form = forms[0] if len(forms) == 1 else _first_that_fits(forms)
    if NoneType not in member_types:
        return form

    pack = None if form.pack is None else _unless_none(form.pack)
    return Form(unpack=_unless_none(form.unpack), pack=pack)


def _unless_none(convert: Convert) -> Convert:
    return lambda value: None if value is None else convert(value)


def _first_that_fits(forms: Sequence[Form]) -> Form:
    """Return a form that decodes a value with the first of ``forms`` that accepts it."""
    if any(form.pack for form in forms):
        raise TypeError("a union may consist only of plain values, or of one type and None")

    def unpack(plain: Any) -> Any:
        for form in forms:
            try:
                return form.unpack(plain)
            except TypeError, ValueError:
                continue
        raise ValueError(f"a value of type {type(plain).__name__} is not valid here")

    return Form(unpack)


# --- Collections ----------------------------------------------------------------------------------

_ARRAY_TYPES = frozenset((tuple, list))


def _variable_tuple_form(item_type: Any, limit: Size) -> Form:
    """Return the converters for ``tuple[item_type, ...]``, with a length within ``limit``."""
    item_form = form_of(item_type)
    unpack_item = item_form.unpack
    min_items = limit.least
    max_items = limit.most
    allows_none = NoneType in get_args(item_type)

    def unpack(plain: Any) -> tuple[Any, ...]:
        if type(plain) not in _ARRAY_TYPES or not min_items <= len(plain) <= max_items:
            raise ValueError(f"a list of {min_items} to {max_items} items was expected")
        if allows_none and plain.count(None) == len(plain):  # a fast path for lists of TTLs
            return tuple(plain)
        return tuple(map(unpack_item, plain))

    def pack(items: Sequence[Any]) -> list[Any]:
        return list(map(item_form.plain, items))

    if item_form.pack is None:  # CBOR can encode the tuple as it is.
        return Form(unpack)
    return Form(unpack, pack)


def _fixed_tuple_form(item_forms: Sequence[Form]) -> Form:
    """Return the converters for a tuple of fixed length, given the form of each item."""
    form = _array_form("a tuple", item_forms, construct=lambda *items: items, get_values=tuple)
    needs_packing = any(item_form.pack for item_form in item_forms)
    return form if needs_packing else Form(form.unpack)


def packed(code: str, most: int) -> Form:
    """Return a form that encodes integers as one byte string, at a fifth of an array's cost.

    Args:
        code: The `struct` format of one integer, which is written little-endian.
        most: The maximum number of integers.
    """
    # Most messages have a single number, so both functions have a fast path for that.
    one_number = struct.Struct(f"<{code}")
    number_bytes = one_number.size

    def pack(numbers: Sequence[int]) -> bytes:
        if len(numbers) == 1:
            return one_number.pack(numbers[0])
        if not numbers:
            return b""
        return struct.pack(f"<{len(numbers)}{code}", *numbers)

    def unpack(plain: Any) -> tuple[int, ...]:
        """Decode a byte string of fixed-size integers; ValueError if its length is invalid."""
        if type(plain) is bytes and len(plain) == number_bytes:
            return one_number.unpack(plain)
        if (
            type(plain) is not bytes
            or len(plain) % number_bytes
            or len(plain) > most * number_bytes
        ):
            raise ValueError(f"up to {most} packed numbers were expected")
        if not plain:
            return ()
        return struct.unpack(f"<{len(plain) // number_bytes}{code}", plain)

    return Form(unpack, pack)


def nested(item: Any, max_bytes: int, max_items: int) -> Form:
    """Return a form that encodes a list separately, and embeds the CBOR as a byte string.

    The embedded list does not count towards the nesting limit of the enclosing message.

    Args:
        item: The annotation of the list's elements.
        max_bytes: The maximum size of the embedded CBOR.
        max_items: The maximum number of CBOR items in it, at any depth.
    """
    list_form = _variable_tuple_form(item, Size(max_items))

    def pack(items: Sequence[Any]) -> bytes:
        if not items:
            return b""
        return cbor2.dumps(list_form.plain(items), encoders=ENCODERS)

    def unpack(plain: Any) -> Any:
        if type(plain) is not bytes:
            raise ValueError(f"bytes were expected, not {type(plain).__name__}")
        if not plain:
            return ()
        return list_form.unpack(loads(plain, max_bytes, max_items))

    return Form(unpack, pack)


def _mapping_form(key_form: Form, value_form: Form) -> Form:
    """Return the converters for a mapping, given those for its keys and its values."""

    def unpack(plain: Any) -> dict[Any, Any]:
        if type(plain) is not dict:
            raise ValueError(f"a map was expected, not {type(plain).__name__}")
        return {key_form.unpack(key): value_form.unpack(value) for key, value in plain.items()}

    def pack(mapping: Mapping[Any, Any]) -> dict[Any, Any]:
        return {key_form.plain(key): value_form.plain(value) for key, value in mapping.items()}

    return Form(unpack, pack)


# --- Classes --------------------------------------------------------------------------------------


# The metadata of a last field that older releases do not know. They reject an array that has it, so
# it is sent only if it differs from its default.
ADDITION = {"is_addition": True}


def annotations_of(cls: type[Any]) -> dict[str, Any]:
    """Return the fields of a dataclass or TypedDict in order, with their types and limits."""
    hints = get_type_hints(cls, include_extras=True)
    return hints if is_typeddict(cls) else {field.name: hints[field.name] for field in fields(cls)}


def record(cls: type[Any], *, omits_defaults: bool = False) -> Form:
    """Return the form that encodes a dataclass or TypedDict as the array of its fields.

    Args:
        cls: The class.
        omits_defaults: Leave out the fields that have defaults, if all of them hold their default.
            When decoding, accept an array that is missing trailing fields with defaults.
    """
    annotations = annotations_of(cls)
    names = tuple(annotations)
    field_forms = [form_of(annotation) for annotation in annotations.values()]

    def construct_with_keywords(*values: Any) -> Any:
        return cls(**dict(zip(names, values, strict=False)))

    def get_dict_values(typed_dict: Mapping[str, Any]) -> list[Any]:
        return [typed_dict[name] for name in names]

    if is_typeddict(cls):
        return _array_form(cls.__name__, field_forms, construct_with_keywords, get_dict_values)

    defaults: tuple[Any, ...] = ()
    if omits_defaults:
        defaults = tuple(field.default for field in fields(cls) if field.default is not MISSING)

    needs_keywords = any(field.kw_only for field in fields(cls))
    construct = construct_with_keywords if needs_keywords else cls
    form = _array_form(cls.__name__, field_forms, construct, _tuple_getter(names), defaults)
    if defaults and fields(cls)[-1].metadata == ADDITION:
        return _without_unused_addition(form, len(names), defaults[-1])
    return form


def _without_unused_addition(form: Form, field_count: int, default: Any) -> Form:
    """Return a form that leaves out the last field whenever that has its default."""

    def pack(instance: Any) -> list[Any]:
        plain: list[Any] = form.plain(instance)
        if len(plain) == field_count and plain[-1] == default:
            plain.pop()
        return plain

    return Form(form.unpack, pack)


def _tuple_getter(names: tuple[str, ...]) -> Convert:
    """Return a function like `attrgetter` whose result is always a tuple."""
    if len(names) > 1:
        return attrgetter(*names)
    if not names:
        return lambda value: ()
    get = attrgetter(names[0])
    return lambda value: (get(value),)


def _array_form(
    name: str,
    field_forms: Sequence[Form],
    construct: Callable[..., Any],
    get_values: Convert,
    defaults: tuple[Any, ...] = (),
) -> Form:
    """Return the converters between an object and an array with one item for each field.

    ``construct`` builds the object from its field values, and ``get_values`` does the reverse.
    ``defaults`` are those of the last fields, which may then be left out of the array.
    """
    required_count = len(field_forms) - len(defaults)
    valid_lengths = frozenset(range(required_count, len(field_forms) + 1))
    unpackers = tuple(form.unpack for form in field_forms)
    all_packers = [(index, form.pack) for index, form in enumerate(field_forms) if form.pack]
    required_packers = [(index, packer) for index, packer in all_packers if index < required_count]

    def pack(instance: Any) -> list[Any]:
        values = get_values(instance)
        packers = all_packers
        if defaults and values[required_count:] == defaults:  # Leave out the optional fields.
            values = values[:required_count]
            packers = required_packers

        plain = [*values]
        for index, packer in packers:
            plain[index] = packer(plain[index])
        return plain

    def unpack(plain: Any) -> Any:
        if type(plain) not in _ARRAY_TYPES or len(plain) not in valid_lengths:
            raise ValueError(f"{name} has {len(field_forms)} fields")
        try:
            # Hot path: `map` calls each field's unpacker on its item without a loop in Python.
            return construct(*map(call, unpackers, plain))
        except TypeError:
            raise ValueError(f"a field of {name} has the wrong type") from None

    return Form(unpack, pack)


def by_name(cls: type[Any]) -> Form:
    """Return the form that encodes a dataclass as a map from field names to values.

    When decoding, a missing field gets its default, and an unknown name is skipped.
    """
    forms = {name: form_of(annotation) for name, annotation in annotations_of(cls).items()}

    def pack(value: Any) -> dict[str, Any]:
        return {name: form.plain(getattr(value, name)) for name, form in forms.items()}

    def unpack(plain: Any) -> Any:
        if type(plain) is not dict:
            raise ValueError(f"{cls.__name__} is a map, not {type(plain).__name__}")
        try:
            return cls(
                **{name: form.unpack(plain[name]) for name, form in forms.items() if name in plain}
            )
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
_MAJOR_STRINGS = (2, 3)
_MAJOR_ARRAY = 4  # the higher types are maps, tags and simple values
_ALLOWED_SIMPLE_VALUES = frozenset(
    (0xF4, 0xF5, 0xF6, 0xF9, 0xFA, 0xFB)
)  # false, true, null, and the floats


def scan(data: bytes, max_items: int) -> None:
    """Validate the structure of untrusted CBOR, without building up to a million objects per MiB.

    Raises:
        ValueError: The bytes are not exactly one item, made of at most ``max_items`` integers,
            floats, booleans, nulls, and strings and arrays of known length.
    """
    offset = 0
    end = len(data)
    unread_items = 1
    for _ in range(max_items):
        if offset >= end:
            raise ValueError("frame cut short")

        # An item's first byte has 3 bits for its type, and 5 for its value or length (RFC 8949).
        first_byte = data[offset]
        major_type = first_byte >> 5
        argument = first_byte & 0b11111
        offset += 1
        if major_type > _MAJOR_ARRAY and first_byte not in _ALLOWED_SIMPLE_VALUES:
            raise ValueError(f"items of type {major_type} are not allowed")
        if argument > 27:
            raise ValueError("items of unknown length are not allowed")
        if argument >= 24:  # 24 to 27 mean that the real argument follows, in 1, 2, 4 or 8 bytes.
            argument_start = offset
            offset += 1 << (argument - 24)
            argument = int.from_bytes(data[argument_start:offset])

        if major_type in _MAJOR_STRINGS:
            offset += argument
        elif major_type == _MAJOR_ARRAY:
            unread_items += argument
        unread_items -= 1
        if not unread_items:
            break
    else:
        raise ValueError(f"more than {max_items} items")

    if offset != end:
        raise ValueError(
            "frame cut short" if offset > end else f"{end - offset} bytes after the end"
        )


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
