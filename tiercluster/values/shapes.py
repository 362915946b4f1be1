"""Takes Python objects apart into plain CBOR data, and safely rebuilds them from untrusted data.

A value is read back equal and of the same type, or else it is not written. So types are matched
exactly, never by a base class. The functions that take one class apart and rebuild it are called
its `Shape`.

A type that CBOR lacks is stored as a *named object*: a list of a type name and components, under
tag 27. Anyone who may write a key controls the names that others read. So the reader finds only
classes that are already loaded, creates their instances without calling them, and checks the type
of each component before using it. The rules for strings, attributes and keys are in `allowed`.

A class of the application is named ``module:class``, and `register_type` adds a shape for it. The
shapes of arrays and tables are in `arrays`, and named ``library.class``. Their data is not in the
CBOR, but in `sections` that follow it.
"""

from __future__ import annotations

import re
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import KEEP, Enum, Flag
from fractions import Fraction
from functools import cache, lru_cache, partial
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
    MAX_NAME_CHARS,
    MAX_TEXT_CHARS,
    PRIMITIVE_TYPES,
    PYDANTIC_MODEL,
    PYDANTIC_URL,
    AttributeChecker,
    are_strings,
    check_int_size,
    checked_keys,
    checked_text,
    have_one_type,
    is_scalar,
    require_type,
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
    is_from_script,
    module_of,
    name_of,
    native_base,
    with_attributes,
)
from .columns import (
    COLUMNS,
    PACKED_DATETIMES,
    POINTER_BYTES,
    Columns,
    concatenated,
    join_groups,
    join_repeats,
    join_strings,
    join_strings_later,
    pack_numbers,
    split_groups,
    split_repeats,
    split_strings,
    unpack_numbers,
)
from .headroom import MIN_CHECKED_BYTES, require_memory
from .long_cbor import MAX_WHOLE_BYTES, Encoder, without_copy
from .pieces import Piece
from .sections import Section
from .sharing import ITEMS_PER_OBJECT, MIN_TRACKED_BYTES, SharedParts

T = TypeVar("T")

MAX_DEPTH: Final = 200  # Writing thousands of levels would overflow the stack of cbor2 (SIGSEGV).
MAX_CONTAINERS: Final = 2 * MAX_DEPTH + 1  # a tag and a list for each level, and a big integer
MAX_FLAG_VALUES: Final = 10_000  # the most combinations of a `Flag` that is not an `IntFlag`
MIN_ROWS: Final = 32  # A shorter list is faster to encode item by item than as columns.
MIN_NUMBERS: Final = 128  # The same for numbers or strings, which cbor2 handles by itself.
MIN_COMPONENTS: Final = 512  # The same for the keys and values of a dict, or the items of a tuple.
# A list with more cells is converted in blocks, whose temporary columns fit in the CPU's cache.
BLOCK_CELLS: Final = 2**17
MIN_BLOCK_ROWS: Final = 256
MAX_DICT_COLUMNS: Final = 2**13
MAX_KEPT_CHARS: Final = 2**24  # Any more joined text is made again when it is written.
MAX_UNCHECKED_ITEMS: Final = 2048  # how many objects are converted between checks of free memory
# Deeper lists are not split into columns, or one that contains itself would be split at each level.
MAX_COLUMNS_DEPTH: Final = 12
# Each row is padded, or else nested columns could turn a few stored bytes into very many objects.
ROW_BYTES: Final = 2
NAMED: Final = 27  # the CBOR tag of a named object: http://cbor.schmorp.de/generic-object

# For each library, its module in `arrays` and the extra that installs it.
LIBRARIES: Final = {
    **{name: (name, name) for name in ("numpy", "pandas", "polars", "pyarrow")},
    **{name: (name, name) for name in ("scipy", "torch", "xarray")},
    "numpy.ma": ("masked", "numpy"),
    "PIL": ("pillow", "pillow"),
}

# These stand in place of a type name.
_SECTION_MARKER = "section"  # a placeholder for the next of the value's sections
_COLUMNS_MARKER = "columns"  # a list that is stored as `columns`
_NUMBERS_MARKER = "numbers"  # a list that is stored by `pack_numbers`
_STRINGS_MARKER = "texts"  # a list that is stored by `join_strings`
_REPEATS_MARKER = "repeats"  # a list that is stored by `split_repeats`
_GROUPS_MARKER = "groups"  # a list that is stored by `split_groups`
_BLOCKS_MARKER = "blocks"  # a list that is stored as several shorter ones
_PACKED_MARKER = "packed"  # a list that is stored by `Shape.packed`
_PAIRS_MARKER = "pairs"  # an object whose components are dealt alternately into two lists

_JSON_PRIMITIVE_TYPES = PRIMITIVE_TYPES - {bytes}
_STRING_TYPES: frozenset[type] = frozenset((str, bytes))
_FIXED_SIZE_TYPES = PRIMITIVE_TYPES - _STRING_TYPES - {int}
_SIZED_TYPES: frozenset[type] = frozenset((dict, list, tuple, set))
# Dicts with the same keys can share columns, and so can tuples of the same length.
_GROUP_LABELS: dict[type, Callable[[Any], Any]] = {dict: tuple, tuple: len}
_STANDARD_CBOR_TYPES: frozenset[type] = frozenset((date, Fraction, complex, UUID))
_TYPES_WITHOUT_COLUMNS = _STANDARD_CBOR_TYPES - COLUMNS.keys()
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
_DEPTH_LEFT_WHERE_COLUMNS_END = MAX_DEPTH - MAX_COLUMNS_DEPTH
_TOO_DEEP_MESSAGE = f"it is nested more than {MAX_DEPTH} levels deep, or contains itself"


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


# --- Encoding -------------------------------------------------------------------------------------


def dumps(value: Any) -> tuple[bytes | list[Piece], Sequence[Sequence[Piece]]]:
    """Encode a value, and return its CBOR and the pieces of each of its `sections`.

    The CBOR is bytes, or a list of pieces if it is long.

    Raises:
        TypeError: The value would be read back as something else.
        ValueError: The value is nested too deeply, or shares its parts too often.
    """
    if _is_plain(value):
        return _ENCODER.encode(value), ()

    converter = _Converter()
    plain = converter.convert(value, MAX_DEPTH)
    return _ENCODER.encode(plain), converter.sections


def _is_plain(value: Any) -> bool:
    """Return whether a value is a small primitive, or a short list or dict of those."""
    cls = type(value)
    if cls is dict:
        return len(value) < MIN_NUMBERS and _are_str_or_bytes(value) and _are_plain(value.values())
    if cls is list:
        return len(value) < MIN_NUMBERS and _are_plain(value)
    return _are_plain((value,))


def _are_plain(items: Iterable[Any]) -> bool:
    """Return whether all items are primitives that are too small to need any check."""
    for item in items:
        cls = type(item)
        if cls is str or cls is bytes:
            if len(item) >= MIN_TRACKED_BYTES:
                return False
        elif cls is int:
            if item.bit_length() > 64:
                return False
        elif cls not in _FIXED_SIZE_TYPES:
            return False
    return True


def _named(*content: Any) -> cbor2.CBORTag:
    return cbor2.CBORTag(NAMED, content)


class _Converter:
    """Converts one value to data that cbor2 can encode and decode without loss.

    In each method, ``depth_left`` says how many more levels of nesting are allowed.

    Attributes:
        sections: The pieces of each array so far. Arrays are stored outside the CBOR.
    """

    def __init__(self) -> None:
        self.sections: list[Sequence[Piece]] = []
        self._shared = SharedParts()
        self._joined_chars = 0

    def convert(self, value: Any, depth_left: int) -> Any:
        """Convert any value, recursively."""
        cls: type = type(value)
        if cls in PRIMITIVE_TYPES:
            if cls is int:
                check_int_size(value)
            elif cls in _STRING_TYPES and len(value) >= MIN_TRACKED_BYTES:
                self._shared.count_string(value)
                return without_copy(value)
            return value

        if depth_left <= 0:
            raise ValueError(_TOO_DEEP_MESSAGE)

        self._shared.count_items(ITEMS_PER_OBJECT)
        was_repeating = self._shared.is_repeating
        self._shared.enter(value)
        if cls is list:
            plain = self._convert_list(value, depth_left)
        else:
            plain = self._convert_object(value, depth_left)
        self._shared.is_repeating = was_repeating
        return plain

    def _convert_object(self, value: Any, depth_left: int) -> Any:
        """Convert anything but a primitive or a list."""
        cls: type = type(value)
        is_near_top = depth_left > _DEPTH_LEFT_WHERE_COLUMNS_END

        # Only string keys are safe in a CBOR map: cbor2 hashes them before a reader can check them.
        if cls is dict and 2 * len(value) < MIN_COMPONENTS and _are_str_or_bytes(value):
            values = value.values()
            converted = self._convert_items(values, depth_left - 1)
            return value if converted is values else dict(zip(value, converted, strict=True))

        if _has_standard_cbor_tag(value):  # cbor2 encodes it natively.
            if cls is Fraction:
                self._convert_items(value.as_integer_ratio(), depth_left)  # to check their sizes
            elif cls is set:
                self._shared.count_items(len(value))
            return value

        # An array is set aside, and leaves only a placeholder in the CBOR.
        if cls not in _STANDARD_SHAPES and issubclass(cls, Section):
            pieces = value.buffers()
            self._shared.count_bytes(sum(map(len, pieces)))
            self.sections.append(pieces)
            return _named(_SECTION_MARKER)

        # Any other object becomes a tagged list of its type name and its components.
        components = _find_shape(cls).components(value)
        if len(components) < MIN_COMPONENTS or not is_near_top:
            converted = self._convert_items(components, depth_left - 1)
            return _named(_name_to_store(cls), *converted)

        # Separating the keys of a mapping from its values gives two lists of similar items.
        require_memory(2 * POINTER_BYTES * len(components))
        components = list(components)
        halves = self._convert_columns([components[::2], components[1::2]], depth_left - 1)
        return _named(_PAIRS_MARKER, _name_to_store(cls), *halves)

    def _convert_items(self, items: Collection[Any], depth_left: int) -> Collection[Any]:
        """Convert each item of a collection, or return the collection if all are plain.

        Raises:
            ShortOfMemory: The converted items would exceed the memory limit of the process.
        """
        self._shared.count_items(len(items))
        if _are_plain(items):
            return items
        if len(items) <= MAX_UNCHECKED_ITEMS:
            return [self.convert(item, depth_left) for item in items]

        # The components of many objects may take as much memory as the objects themselves. So work
        # in batches, and check the free memory between them.
        converted: list[Any] = []
        remaining = iter(items)
        while batch := list(islice(remaining, MAX_UNCHECKED_ITEMS)):
            is_first_batch = not converted
            if not is_first_batch:
                require_memory(MIN_CHECKED_BYTES)
            converted += [self.convert(item, depth_left) for item in batch]
        return converted

    def _convert_columns(self, columns: Iterable[Any], depth_left: int) -> list[Any]:
        """Convert the parts that a list was split into. They cannot be shared, being our own."""
        converted = []
        for column in columns:
            if type(column) is list:
                converted.append(self._convert_list(column, depth_left))
            else:
                converted.append(self.convert(column, depth_left))
        return converted

    def _convert_list(self, items: list[Any], depth_left: int) -> Any:
        """Convert a list. A long one has compact forms, which are used near the top of a value."""
        if len(items) < MIN_ROWS or depth_left <= _DEPTH_LEFT_WHERE_COLUMNS_END:
            return self._convert_items(items, depth_left - 1)

        width = _typical_width(items)
        block_rows = max(BLOCK_CELLS // width, MIN_BLOCK_ROWS)
        if len(items) < 2 * block_rows:
            return self._convert_block(items, width, depth_left - 1)

        blocks = []
        for start in range(0, len(items), block_rows):
            require_memory(MIN_CHECKED_BYTES)
            block = items[start : start + block_rows]
            blocks.append(self._convert_block(block, width, depth_left - 2))
        return _named(_BLOCKS_MARKER, *blocks)

    def _convert_block(self, items: list[Any], width: int, depth_left: int) -> Any:
        """Convert a long list in the first form that suits it, or else item by item."""
        self._shared.count_items(len(items))
        cls = type(items[0])
        if not have_one_type(items):
            compact = self._as_groups(items, type, depth_left)
        elif cls in PRIMITIVE_TYPES:
            compact = self._as_packed_primitives(items, depth_left)
        elif _may_multiply_in_columns(items):
            compact = None
        else:
            compact = self._as_columns(items, width, depth_left)
            if compact is None and cls in _GROUP_LABELS:
                compact = self._as_groups(items, _GROUP_LABELS[cls], depth_left)
        return self._convert_items(items, depth_left) if compact is None else compact

    def _as_groups(self, items: list[Any], label: Callable[[Any], Any], depth_left: int) -> Any:
        """Convert a list as groups of similar items; None if that does not pay."""
        groups = split_groups(items, label) if len(items) >= MIN_NUMBERS else None
        if groups is None:
            return None
        return _named(_GROUPS_MARKER, *self._convert_columns(groups, depth_left))

    def _as_packed_primitives(self, items: list[Any], depth_left: int) -> Any:
        """Pack primitives of one type into a few CBOR strings; None if that does not pay."""
        cls = type(items[0])
        if len(items) < MIN_NUMBERS or cls is bytes:
            return None

        if cls is int or cls is float:
            packed = pack_numbers(items)
            return None if packed is None else _named(_NUMBERS_MARKER, *packed)

        repeats = split_repeats(items)
        if repeats is not None:
            return _named(_REPEATS_MARKER, *self._convert_columns(repeats, depth_left))

        joined = join_strings(items)
        if joined is None:
            return self._as_unchanged_strings(items)
        self._shared.count_bytes(len(joined))
        self._joined_chars += len(joined)
        if self._joined_chars > MAX_KEPT_CHARS:
            return _named(_STRINGS_MARKER, join_strings_later(items, joined))
        return _named(_STRINGS_MARKER, joined)

    def _as_unchanged_strings(self, strings: list[str]) -> list[str] | None:
        """Count the strings as `convert` would; None if it would have to replace one."""
        long_strings = [string for string in strings if len(string) >= MIN_TRACKED_BYTES]
        if max(map(len, long_strings), default=0) > MAX_WHOLE_BYTES:
            return None

        for string in long_strings:
            self._shared.count_string(string)
        return strings

    def _as_columns(self, items: list[Any], width: int, depth_left: int) -> Any:
        """Convert objects of one class to columns; None if they are not similar enough."""
        cls = type(items[0])
        if cls in _TYPES_WITHOUT_COLUMNS or issubclass(cls, Section):
            return None

        marker = _PACKED_MARKER
        packing = _packing_for(cls)
        columns = None if packing is None else packing.split(items)
        if columns is None:
            marker = _COLUMNS_MARKER
            columns = _columns_for(cls).split(items)
        if columns is None:
            return None

        was_repeating = self._shared.is_repeating
        self._shared.enter_rows(items, width)
        converted = self._convert_columns(columns, depth_left)
        self._shared.is_repeating = was_repeating

        # A reader derives the number of items from the length of the padding. That way, a forged
        # value of a few bytes cannot make it build a huge list.
        padding = bytes(ROW_BYTES * len(items))
        return _named(marker, _name_to_store(cls), padding, *converted)


def _has_standard_cbor_tag(value: Any) -> bool:
    """Return whether one of CBOR's standard tags can represent the value, safely and exactly."""
    cls = type(value)
    if cls is set:
        return _are_str_or_bytes(value)  # the same rule as for the keys of a dict
    if cls is datetime:
        return value.tzinfo is UTC and not value.fold
    return cls in _STANDARD_CBOR_TYPES


def _are_str_or_bytes(items: Collection[Any]) -> bool:
    return _STRING_TYPES.issuperset(map(type, items))


def _typical_width(rows: list[Any]) -> int:
    """Estimate how many cells each item of a list has, which is at least one."""
    if type(rows[0]) not in _SIZED_TYPES:
        return 1
    sample = rows[:: len(rows) // MIN_ROWS]
    cell_count = sum([len(row) for row in sample if type(row) in _SIZED_TYPES])
    return max(cell_count // len(sample), 1)


def _may_multiply_in_columns(rows: list[Any]) -> bool:
    """Return whether splitting objects of one class could copy a large one again and again.

    `SharedParts` would learn of that only afterwards, whereas it follows single items as they go.
    """
    cls: type = type(rows[0])
    if cls is dict:
        return max(map(len, rows)) > MAX_DICT_COLUMNS
    if cls in COLUMNS or is_scalar(cls) or isinstance(rows[0], Section):
        return False
    return _find_shape(cls).columns is None and len(set(map(id, rows))) < len(rows)


def _packing_for(cls: type) -> Columns | None:
    return None if cls in (list, date) else _find_shape(cls).packed


def _columns_for(cls: type) -> Columns:
    """Return the functions that store a long list of a class's instances column by column."""
    if cls in COLUMNS:
        return COLUMNS[cls]

    shape = _find_shape(cls)
    if shape.columns is not None:
        return shape.columns
    return _default_columns(shape)


def _default_columns(shape: Shape) -> Columns:
    """Return the functions that store a list of objects as one column of tuples, and rebuild it.

    Each tuple holds an object's components, so ``[Point(1, 2), Point(3, 4)]`` is stored as the
    column ``[(1, 2), (3, 4)]``. Like any long list of tuples, that is later transposed.
    """

    def to_column(items: list[Any]) -> list[Any]:
        column = [tuple(shape.components(item)) for item in items]
        return [column]

    def from_column(cls: type, column: Any) -> Iterator[Any]:
        for components in require_type(list, column):
            yield shape.make(cls, *require_type(tuple, components))

    return Columns(split=to_column, join=from_column)


def _name_to_store(cls: type) -> str:
    """Return the name by which a reader will find a class, such as ``"shop.models:Order"``.

    Raises:
        TypeError: The class cannot be found by name.
        ValueError: The name is longer than a reader would accept.
    """
    if cls in _STANDARD_NAMES:
        return _STANDARD_NAMES[cls]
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


def check_json(value: Any, depth_left: int = MAX_DEPTH) -> None:
    """Check that JSON would restore the value exactly. A tuple, for example, would become a list.

    Raises:
        TypeError: The value would be read back as something else.
        ValueError: The value is nested too deeply.
    """
    cls = type(value)
    if cls in _JSON_PRIMITIVE_TYPES:
        return
    if depth_left == 0:
        raise ValueError(_TOO_DEEP_MESSAGE)

    if cls is list:
        children = value
    elif cls is dict:
        if not are_strings(value.keys()):
            raise TypeError("JSON keys must be strings; convert them, or use serializer='cbor'")
        children = value.values()
    else:
        raise TypeError(
            f"JSON cannot represent {cls.__qualname__}; convert it, or use serializer='cbor'"
        )

    for child in children:
        check_json(child, depth_left - 1)


# --- Decoding -------------------------------------------------------------------------------------


def decode_named_object(content: Any) -> Any:
    """Rebuild an object from a list of its type name and its components.

    The list is untrusted. Anything that our own encoder would not write raises an exception.
    """
    if type(content) is not list or not content or type(content[0]) is not str:
        raise ValueError("a stored object lacks the name of its type")
    name = content[0]
    components = content[1:]

    if name in _COMPACT_DECODERS:
        return _COMPACT_DECODERS[name](*components)

    cls = _find_stored_class(name)
    return _find_shape(cls).make(cls, *components)


def decode_named_object_or_section(sections: Iterator[memoryview], content: Any) -> Any:
    """Like `decode_named_object`, but replace a placeholder with the next of the ``sections``."""
    has_only_name = type(content) is list and len(content) == 1 and type(content[0]) is str
    if has_only_name and content[0] == _SECTION_MARKER:
        return next(sections)
    return decode_named_object(content)


def _decode_columns(
    find_columns: Callable[[type], Columns | None], class_name: Any, padding: Any, *columns: Any
) -> list[Any]:
    """Rebuild a list from its columns. The length of ``padding`` says how many items it has."""
    cls = _find_stored_class(require_type(str, class_name))
    expected_count = len(require_type(bytes, padding)) // ROW_BYTES
    form = find_columns(cls)
    if form is None:
        raise ValueError(f"a list of {cls.__qualname__} cannot be stored in this form")

    # Stop after one item too many, so that forged columns cannot fill the memory.
    all_items = form.join(cls, *columns)
    items = list(islice(all_items, expected_count + 1))
    if len(items) != expected_count:
        raise ValueError(
            "the stored columns of a list do not have the length recorded for that list"
        )
    return items


def _decode_blocks(*blocks: Any) -> list[Any]:
    return concatenated(require_type(list, block) for block in blocks)


def _decode_pairs(class_name: Any, firsts: Any, seconds: Any) -> Any:
    """Rebuild an object whose components were dealt alternately into two lists."""
    cls = _find_stored_class(require_type(str, class_name))
    components = _interleaved(require_type(list, firsts), require_type(list, seconds))
    return _find_shape(cls).make(cls, *components)


def _interleaved(firsts: Collection[Any], seconds: Collection[Any]) -> list[Any]:
    """Take items from two collections in turn, raising ValueError unless their lengths fit."""
    item_count = len(firsts) + len(seconds)
    require_memory(3 * POINTER_BYTES * item_count)  # Callers go on to copy and slice the list.
    items: list[Any] = [None] * item_count
    items[::2] = firsts
    items[1::2] = seconds
    return items


_COMPACT_DECODERS: Final[dict[str, Callable[..., Any]]] = {
    _COLUMNS_MARKER: partial(_decode_columns, _columns_for),
    _PACKED_MARKER: partial(_decode_columns, _packing_for),
    _NUMBERS_MARKER: unpack_numbers,
    _STRINGS_MARKER: split_strings,
    _REPEATS_MARKER: join_repeats,
    _GROUPS_MARKER: join_groups,
    _BLOCKS_MARKER: _decode_blocks,
    _PAIRS_MARKER: _decode_pairs,
}


def _find_stored_class(name: str) -> type:
    """Return the class for a type name in a stored value. The user's modules are never imported.

    Raises:
        ValueError: No such class is loaded.
    """
    # A class in ``__main__`` is looked up afresh, because each run of a script defines it again.
    registered_class = _CLASS_BY_NAME.get(name)
    if registered_class is not None and not name.startswith(SCRIPT):
        return registered_class

    checked_text(name)
    if ":" in name:  # such as "shop.models:Order"
        cls = class_named(name) or registered_class
    else:  # such as "numpy.ndarray"
        cls = _find_library_class(name)

    if cls is None:
        raise ValueError(f"{name} is not loaded in this process; import its module first")
    return cls


# --- Containers of the standard library -----------------------------------------------------------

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


def _flatten_items(mapping: Mapping[Any, Any]) -> list[Any]:
    """Return keys and values alternately: ``{"a": 1, "b": 2}`` gives ``["a", 1, "b", 2]``."""
    return _interleaved(mapping.keys(), mapping.values())


def _unflatten_items(keys_and_values: Sequence[Any]) -> dict[Any, Any]:
    """Reverse `_flatten_items`, after checking that the keys are safe to hash."""
    keys = keys_and_values[::2]
    values = keys_and_values[1::2]
    return dict(zip(checked_keys(keys), values, strict=True))


def _dict_components(mapping: Mapping[Any, Any]) -> list[Any]:
    _check_no_attributes(mapping)
    components = _flatten_items(mapping)
    if not _are_str_or_bytes(mapping):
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


def _check_no_attributes(item: Any) -> None:
    if attributes(item):
        raise _lost_attributes_error(item)


def _lost_attributes_error(item: Any) -> TypeError:
    return TypeError(f"this {type(item).__qualname__} has attributes, which would be lost")


# --- Objects that are stored as text, or as the arguments of their constructor --------------------


def _to_exact_text(item: Any) -> str:
    """Return an object as text, after checking that its class restores it from that text.

    That can fail. For example, pathlib normalizes some paths only when it parses them, and a URL of
    pydantic may exceed its length limit once it is escaped, or depend on the options of its field.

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


def _text_shape(max_chars: int, to_text: Callable[[Any], str] = _to_exact_text) -> Shape:
    """Return the functions that store an object as a string, and rebuild it by parsing that."""

    def components(item: Any) -> list[str]:
        return [checked_text(to_text(item), max_chars)]

    def make(cls: type, text: Any) -> Any:
        return cls(checked_text(text, max_chars))

    return Shape(components, make)


def _constructor_shape(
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


# --- Times and time zones -------------------------------------------------------------------------

_IANA_ZONE_NAME = re.compile(r"[\w+-]+(/[\w+-]+){0,3}", re.ASCII)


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
    if not _IANA_ZONE_NAME.fullmatch(text):
        raise ValueError(f"{text!r:.100} is not the name of an IANA time zone")
    return text


# --- The shapes of the standard library -----------------------------------------------------------

_NATIVE_PATH = type(Path())
_STANDARD_SHAPES: dict[type, Shape] = {
    tuple: Shape(components=lambda items: items, make=lambda cls, *items: items),
    set: Shape(_set_components, _make_set),
    frozenset: Shape(_set_components, _make_set),
    dict: Shape(_dict_components, make=lambda cls, *items: _unflatten_items(items)),
    OrderedDict: Shape(_ordered_dict_components, _make_ordered_dict),
    Counter: Shape(_dict_components, make=lambda cls, *items: cls(_unflatten_items(items))),
    defaultdict: Shape(_defaultdict_components, _make_defaultdict),
    bytearray: _constructor_shape(_bytearray_components, signatures=[(bytes,)]),
    datetime: Shape(_time_components, _make_time, packed=PACKED_DATETIMES),
    time: Shape(_time_components, _make_time),
    timedelta: _constructor_shape(
        lambda delta: [delta.days, delta.seconds, delta.microseconds], signatures=[(int, int, int)]
    ),
    range: _constructor_shape(
        lambda numbers: [numbers.start, numbers.stop, numbers.step], signatures=[(int, int, int)]
    ),
    timezone: _constructor_shape(
        lambda zone: zone.__getinitargs__(), signatures=[(timedelta,), (timedelta, str)]
    ),
    # A user's own tag is stored like any other object, so that no reader interprets it.
    cbor2.CBORTag: Shape(
        components=lambda tagged: [tagged.tag, tagged.value],
        make=lambda cls, tag, value: cls(require_type(int, tag), value),
    ),
    ZoneInfo: Shape(_zone_components, make=lambda cls, name: cls(_checked_zone_name(name))),
    # `_to_exact_text` would refuse NaN, which is not equal to itself.
    Decimal: _text_shape(MAX_TEXT_CHARS, to_text=str),
    **dict.fromkeys((_NATIVE_PATH, PurePosixPath), _text_shape(MAX_TEXT_CHARS)),
    **dict.fromkeys((IPv4Address, IPv4Interface, IPv4Network), _text_shape(MAX_NAME_CHARS)),
    **dict.fromkeys((IPv6Address, IPv6Interface, IPv6Network), _text_shape(MAX_NAME_CHARS)),
}

_STANDARD_NAMES = {cls: cls.__name__ for cls in (*_STANDARD_SHAPES, *COLUMNS)}
# A `Path` has the same name on all systems, and each reader gets the class for its own system.
_STANDARD_NAMES[_NATIVE_PATH] = "PosixPath"
_CLASS_BY_NAME = {name: cls for cls, name in _STANDARD_NAMES.items()}  # also the registered ones


# --- Registered types -----------------------------------------------------------------------------


class _Registration(NamedTuple):
    name: str
    shape: Shape


_REGISTRATIONS: dict[type, _Registration] = {}
# A script's class also holds its shape itself, so that its pickled copies in workers have it too.
_SHAPE_ATTRIBUTE = "__tiercluster_shape__"


def register_type(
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

    shape = checked_shape(parts, encode, decode)
    _register_shape(cls, _with_version(shape, version))


def _has_built_in_format(cls: type) -> bool:
    if cls is list or cls in PRIMITIVE_TYPES or cls in _STANDARD_CBOR_TYPES:
        return True
    return cls in _STANDARD_SHAPES or library_name(cls) is not None


def _with_version(shape: Shape, version: int) -> Shape:
    """Wrap a shape so that it stores a version number, and refuses to read any other version."""

    def components(item: Any) -> list[Any]:
        return [version, *shape.components(item)]

    def make(cls: type, stored_version: Any, *parts: Any) -> Any:
        if type(stored_version) is not int or stored_version != version:
            raise _class_changed_error(cls)
        return shape.make(cls, *parts)

    return Shape(components, make)


def _register_shape(cls: type, shape: Shape) -> None:
    """Record how a class is stored, replacing any registration of a class with the same name."""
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

    _find_shape.cache_clear()


def registered_shape(cls: type) -> Shape | None:
    """Return the shape that `register_type` has given to a class, here or in a parent process."""
    if cls in _REGISTRATIONS:
        return _REGISTRATIONS[cls].shape
    return vars(cls).get(_SHAPE_ATTRIBUTE)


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


# --- Arrays and tables ----------------------------------------------------------------------------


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
    except (TypeError, ValueError):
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


def _find_library_class(name: str) -> type | None:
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


# --- The application's classes --------------------------------------------------------------------

# What to do about an unsupported class, by its base class. The first match applies.
_ADVICE_BY_BASE = {
    "PIL.Image:Image": "store its copy(), which has only the current frame",
    "torch.nn:Module": "store its state_dict()",
    "scipy.sparse._base:_spbase": "convert it with tocsr()",
    "builtins:str": "convert it with str()",
    "collections:UserDict": "convert it with dict()",
    "builtins:object": "use plain values, a dataclass or a pydantic model",
}


@lru_cache(MAX_CLASSES)
def _find_shape(cls: type) -> Shape:
    """Return the functions that store and rebuild the instances of a class.

    Raises:
        TypeError: The class is not supported.
    """
    if cls in _STANDARD_SHAPES:
        return _STANDARD_SHAPES[cls]

    registered = registered_shape(cls)
    if registered is not None:
        return registered

    if library_name(cls) is not None:
        return library_shape(cls)
    return _derive_shape(cls)


def _derive_shape(cls: type) -> Shape:
    """Work out how to store an enum, a named tuple, a dataclass or a pydantic type.

    Raises:
        TypeError: The class is none of those, or is not safe to rebuild.
    """
    if issubclass(cls, Flag):
        return Shape(_flag_components, _make_flag)
    if issubclass(cls, Enum):
        return Shape(_enum_components, _make_enum)

    members = definitions(cls)
    if "__del__" in members:  # It would run with whatever attributes an attacker has chosen.
        raise TypeError(f"{cls.__qualname__} has a __del__ method; store its data instead")

    if issubclass(cls, tuple) and "_fields" in members:
        return Shape(_named_tuple_components, _make_named_tuple)
    if "__dataclass_fields__" in members:
        field_names = [field.name for field in fields(cast(Any, cls))]
        return _RecordCodec(cls, field_names).as_shape()
    if derives_from(cls, PYDANTIC_MODEL):
        field_names = list(getattr(cls, "model_fields", ()))
        return _RecordCodec(cls, field_names).as_shape()
    if derives_from(cls, PYDANTIC_URL):
        return _text_shape(MAX_TEXT_CHARS)
    if cls is class_named("pydantic_core:TzInfo"):  # the zone of each time that pydantic parses
        return _constructor_shape(_pydantic_zone_arguments, signatures=[(float,)])

    raise _unsupported_class_error(cls)


def _unsupported_class_error(cls: type) -> TypeError:
    advice = next(advice for base, advice in _ADVICE_BY_BASE.items() if derives_from(cls, base))
    return TypeError(
        f"{cls.__qualname__} cannot be serialized without changing its type; {advice}, call "
        "tiercluster.register_type() for it, or pass serializer='pickle' to the client"
    )


def _class_changed_error(cls: type) -> ValueError:
    return ValueError(f"{cls.__qualname__} has changed since the value was stored")


def _pydantic_zone_arguments(zone: Any) -> list[float]:
    return [zone.utcoffset(None).total_seconds()]


def _flag_components(flag: Flag) -> list[int]:
    bits = flag.value
    _check_flag_bits(type(flag), bits)
    return [bits]


def _check_flag_bits(cls: Any, bits: Any) -> None:
    """Raise ValueError unless a `Flag` can be created from this value without running user code."""
    if type(bits) is not int:
        raise _class_changed_error(cls)

    # Python calls ``_missing_`` for any value that is not a declared member.
    overrides_missing = getattr(cls._missing_, "__module__", None) != Flag.__module__
    if overrides_missing and all(member.value != bits for member in cls.__members__.values()):
        raise ValueError(
            f"{cls.__qualname__} overrides _missing_, so only its declared members are supported; "
            "store the flag's .value instead"
        )


def _make_flag(cls: Any, bits: Any) -> Any:
    """Create a `Flag` from an untrusted integer.

    Python caches every combination of flags forever, so an attacker could use them to fill the
    memory. We remove a new `IntFlag` from that cache again. Other flags are compared by identity,
    so they have to stay, and we limit their number instead.
    """
    _check_flag_bits(cls, bits)
    cached_flags = cls._value2member_map_
    if bits in cached_flags:
        return cached_flags[bits]

    has_unknown_bits = bits & ~cls._flag_mask_
    if bits < 0 or (has_unknown_bits and cls._boundary_ is not KEEP):
        raise _class_changed_error(cls)

    is_int_flag = issubclass(cls, int)
    if not is_int_flag and len(cached_flags) >= MAX_FLAG_VALUES:
        raise ValueError(
            f"this process has reached the limit of {MAX_FLAG_VALUES} combinations of "
            f"{cls.__qualname__} flags; make the class an IntFlag, or store the flag's .value"
        )

    # Calling the class itself would run its metaclass, which the application may have replaced.
    flag = require_type(cls, Enum.__new__(cls, bits))
    if is_int_flag:
        cached_flags.pop(bits, None)
    return flag


def _enum_components(member: Enum) -> list[str]:
    if type(member).__members__.get(member.name) is not member:
        raise TypeError(f"{member!r} is not a member of its enum; store its value")
    return [member.name]


def _make_enum(cls: type[Enum], *components: Any) -> Enum:
    """Return the member of an enum whose name is the only component."""
    if len(components) != 1:
        raise _class_changed_error(cls)

    (name,) = components
    if type(name) is not str or name not in cls.__members__:
        raise _class_changed_error(cls)
    return cls.__members__[name]


def _named_tuple_components(item: Any) -> list[Any]:
    _check_no_attributes(item)
    return [" ".join(item._fields), *item]


def _make_named_tuple(cls: Any, stored_fields: Any, *values: Any) -> Any:
    require_type(str, stored_fields)
    if stored_fields != " ".join(cls._fields) or len(values) != len(cls._fields):
        raise _class_changed_error(cls)
    return tuple.__new__(cls, values)


class _RecordCodec:
    """Stores the instances of a dataclass or a pydantic model as their attributes.

    Raises:
        TypeError: The class has native state, which its attributes do not show.
    """

    def __init__(self, cls: type, field_names: list[str]) -> None:
        """Prepare to store the instances of a dataclass or pydantic model that has these fields.

        Raises:
            TypeError: The class derives from a native type with hidden state, such as `list`.
        """
        if native_base(cls) is not object:
            raise TypeError(f"{cls.__qualname__} has state besides its fields, which would be lost")

        self._class = cls
        self._field_names = set(field_names)
        self._checker = AttributeChecker(cls, field_names)

        # The names are stored as one string, so that a reader can tell if the class has changed.
        self._field_list = " ".join(field_names)
        # This may differ from the field names, because pydantic allows spaces in those.
        self._field_list_words = set(self._field_list.split())

    def as_shape(self) -> Shape:
        columns = Columns(split=self._split_list, join=self._join_list)
        return Shape(self._components, self._make, columns=columns)

    def _components(self, instance: Any) -> list[Any]:
        """Return the name and the value of each attribute, as in ``["x", 1, "y", 2]``."""
        state = attributes(instance)
        self._checker.check([state])
        components = _flatten_items(state)

        # A reader needs the field names to tell whether the class has changed. Usually they are
        # the same as the attribute names, and need not be stored again.
        if state.keys() != self._field_names:
            components.append(self._field_list)
        return components

    def _make(self, cls: type, *components: Any) -> Any:
        """Rebuild an instance from untrusted attribute names and values, which alternate.

        Raises:
            ValueError: An attribute is not allowed, or the fields of the class have changed.
        """
        names = components[::2]
        values = components[1::2]
        if not are_strings(names):
            raise ValueError("the name of an attribute is not a string")
        state = dict(zip(names, values, strict=False))

        # Check that the class still has the fields that it had when the value was written. Those
        # are the attribute names, unless an extra component at the end lists them.
        has_field_list = len(components) % 2 == 1
        if has_field_list:
            self._check_field_list(components[-1])
        elif state.keys() != self._field_names:
            raise _class_changed_error(cls)

        self._checker.check([state])
        return with_attributes(cls, state)

    def _split_list(self, instances: list[Any]) -> list[Any]:
        """Convert a long list of instances to the field names and a list of attribute dicts."""
        states = attributes_of_each(self._class, instances)
        self._check_states(states)
        return [self._field_list, states]

    def _join_list(self, cls: type, field_list: Any, states: Any) -> list[Any]:
        """Reverse `_split_list`, for untrusted data."""
        self._check_field_list(require_type(str, field_list))
        self._check_states(require_type(list, states))
        return each_with_attributes(cls, states)

    def _check_field_list(self, stored_field_list: str) -> None:
        if set(stored_field_list.split()) != self._field_list_words:
            raise _class_changed_error(self._class)

    def _check_states(self, states: list[Any]) -> None:
        are_dicts = set(map(type, states)) == {dict}
        if not are_dicts or not are_strings(chain.from_iterable(states)):
            raise ValueError("the name of an attribute is not a string")
        self._checker.check(states)
