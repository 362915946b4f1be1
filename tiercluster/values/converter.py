"""Converts Python objects to plain CBOR data, and safely rebuilds them from untrusted data.

A value is read back equal and of the same type, or else it is not written. So types are matched
exactly, never by a base class.

A type that CBOR lacks is stored as a *named object*: a list of a type name and the components that
its `Shape` gives, under tag 27. Anyone who may write a key controls the names that others read. So
the reader finds only classes that are already loaded, creates their instances without calling them,
and checks the type of each component before using it. The rules for strings, attributes and keys
are in `allowed`.

A long list is stored in a compact form, such as `columns`. The data of arrays and tables is not in
the CBOR, but in `sections` that follow it.

An object that occurs twice is written twice. If it has to come back as one object, each copy is
marked with the same number, and the reader replaces the later copies by the first.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextvars import ContextVar
from datetime import UTC, date, datetime
from fractions import Fraction
from functools import partial
from itertools import batched, islice
from typing import Any, Final, NamedTuple
from uuid import UUID

import cbor2

from tiercluster.common.codec import ENCODERS

from .allowed import (
    PRIMITIVE_TYPES,
    are_strings,
    check_int_size,
    have_one_type,
    is_scalar,
    require_type,
)
from .columns import (
    COLUMNS,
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
from .shape_registry import find_shape, find_stored_class, name_to_store
from .shapes import Shape
from .sharing import ITEMS_PER_OBJECT, MIN_TRACKED_BYTES, SharedParts
from .standard_shapes import (
    STANDARD_CBOR_TYPES,
    STANDARD_SHAPES,
    STRING_TYPES,
    are_str_or_bytes,
    interleaved,
)

MAX_DEPTH: Final = 200  # Writing thousands of levels would overflow the stack of cbor2 (SIGSEGV).
MAX_CONTAINERS: Final = 2 * MAX_DEPTH + 1  # a tag and a list for each level, and a big integer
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
_SAME_MARKER = "same"  # a copy of an object that occurs several times, with that object's number

_JSON_PRIMITIVE_TYPES = PRIMITIVE_TYPES - {bytes}
_FIXED_SIZE_TYPES = PRIMITIVE_TYPES - STRING_TYPES - {int}
_SIZED_TYPES: frozenset[type] = frozenset((dict, list, tuple, set))
# Dicts with the same keys can share columns, and so can tuples of the same length.
_GROUP_LABELS: dict[type, Callable[[Any], Any]] = {dict: tuple, tuple: len}
_TYPES_WITHOUT_COLUMNS = STANDARD_CBOR_TYPES - COLUMNS.keys()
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


class WithRepeats(NamedTuple):
    """A value to encode, and the ids of the objects in it that must each be read back as one."""

    value: Any
    repeated_ids: Collection[int]


class _FirstCopy(NamedTuple):
    """The first decoded copy of an object that occurs several times, and its encoded size."""

    item: Any
    size_bytes: int


# A reader sets this to an empty dict for each value whose marked copies are to become one object.
first_copies = ContextVar[dict[int, _FirstCopy] | None]("tiercluster_first_copies", default=None)


def dumps(value: Any) -> tuple[bytes | list[Piece], Sequence[Sequence[Piece]]]:
    """Encode a value, and return its CBOR and the pieces of each of its `sections`.

    The CBOR is bytes, or a list of pieces if it is long.

    Raises:
        TypeError: The value would be read back as something else.
        ValueError: The value is nested too deeply, or shares its parts too often.
    """
    if _is_plain(value):
        return _ENCODER.encode(value), ()

    repeated_ids: Collection[int] = ()
    if type(value) is WithRepeats:
        value, repeated_ids = value

    converter = _Converter(repeated_ids)
    plain = converter.convert(value, MAX_DEPTH)
    return _ENCODER.encode(plain), converter.sections


def _is_plain(value: Any) -> bool:
    """Return whether a value is a small primitive, or a short list or dict of those."""
    cls = type(value)
    if cls is dict:
        return len(value) < MIN_NUMBERS and are_str_or_bytes(value) and _are_plain(value.values())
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

    def __init__(self, repeated_ids: Collection[int]) -> None:
        self.sections: list[Sequence[Piece]] = []
        self._repeated_ids = repeated_ids
        self._numbers_by_id: dict[int, int] = {}
        self._shared = SharedParts()
        self._joined_chars = 0

    def convert(self, value: Any, depth_left: int) -> Any:
        """Convert any value, recursively."""
        cls: type = type(value)
        if cls in PRIMITIVE_TYPES:
            if cls is int:
                check_int_size(value)
            elif cls in STRING_TYPES and len(value) >= MIN_TRACKED_BYTES:
                self._shared.count_string(value)
                return without_copy(value)
            return value

        if depth_left <= 0:
            raise ValueError(_TOO_DEEP_MESSAGE)

        self._shared.count_items(ITEMS_PER_OBJECT)
        was_repeating = self._shared.is_repeating
        self._shared.enter(value)
        is_marked = id(value) in self._repeated_ids
        if is_marked:
            depth_left -= 1  # The mark is a level of its own.
        if cls is list:
            plain = self._convert_list(value, depth_left)
        else:
            plain = self._convert_object(value, depth_left)
        self._shared.is_repeating = was_repeating

        if is_marked:
            number = self._numbers_by_id.setdefault(id(value), len(self._numbers_by_id))
            return _named(_SAME_MARKER, number, plain)
        return plain

    def _convert_object(self, value: Any, depth_left: int) -> Any:
        """Convert anything but a primitive or a list."""
        cls: type = type(value)
        is_near_top = depth_left > _DEPTH_LEFT_WHERE_COLUMNS_END

        # Only string keys are safe in a CBOR map: cbor2 hashes them before a reader can check them.
        if cls is dict and 2 * len(value) < MIN_COMPONENTS and are_str_or_bytes(value):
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
        if cls not in STANDARD_SHAPES and issubclass(cls, Section):
            pieces = value.buffers()
            self._shared.count_bytes(sum(map(len, pieces)))
            self.sections.append(pieces)
            return _named(_SECTION_MARKER)

        # Any other object becomes a tagged list of its type name and its components.
        components = find_shape(cls).components(value)
        if len(components) < MIN_COMPONENTS or not is_near_top:
            converted = self._convert_items(components, depth_left - 1)
            return _named(name_to_store(cls), *converted)

        # Separating the keys of a mapping from its values gives two lists of similar items.
        require_memory(2 * POINTER_BYTES * len(components))
        components = list(components)
        halves = self._convert_columns([components[::2], components[1::2]], depth_left - 1)
        return _named(_PAIRS_MARKER, name_to_store(cls), *halves)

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
        for batch in batched(items, MAX_UNCHECKED_ITEMS, strict=False):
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
        if self._repeated_ids and any(id(item) in self._repeated_ids for item in items):
            compact = None  # Columns have no place for an item's mark.
        elif not have_one_type(items):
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
        return _named(marker, name_to_store(cls), padding, *converted)


def _has_standard_cbor_tag(value: Any) -> bool:
    """Return whether one of CBOR's standard tags can represent the value, safely and exactly."""
    cls = type(value)
    if cls is set:
        return are_str_or_bytes(value)  # the same rule as for the keys of a dict
    if cls is datetime:
        return value.tzinfo is UTC and not value.fold
    return cls in STANDARD_CBOR_TYPES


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
    return find_shape(cls).columns is None and len(set(map(id, rows))) < len(rows)


def _packing_for(cls: type) -> Columns | None:
    return None if cls in (list, date) else find_shape(cls).packed


def _columns_for(cls: type) -> Columns:
    """Return the functions that store a long list of a class's instances column by column."""
    if cls in COLUMNS:
        return COLUMNS[cls]

    shape = find_shape(cls)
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

    cls = find_stored_class(name)
    return find_shape(cls).make(cls, *components)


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
    cls = find_stored_class(require_type(str, class_name))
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
    cls = find_stored_class(require_type(str, class_name))
    components = interleaved(require_type(list, firsts), require_type(list, seconds))
    return find_shape(cls).make(cls, *components)


def _decode_same(number: Any, copy: Any) -> Any:
    """Return the first copy of an object that occurs several times, in place of a later one."""
    copies = first_copies.get()
    if copies is None:
        return copy

    # If a small copy could stand for a large one, a few forged bytes could double a value again
    # and again.
    cbor, sections = dumps(copy)
    cbor_pieces: Sequence[Piece] = [cbor] if isinstance(cbor, bytes) else cbor
    size_bytes = sum(len(piece) for pieces in (cbor_pieces, *sections) for piece in pieces)

    first = copies.setdefault(require_type(int, number), _FirstCopy(copy, size_bytes))
    if type(first.item) is not type(copy) or first.size_bytes != size_bytes:
        raise ValueError("the stored copies of an object differ")
    return first.item


_COMPACT_DECODERS: Final[dict[str, Callable[..., Any]]] = {
    _COLUMNS_MARKER: partial(_decode_columns, _columns_for),
    _PACKED_MARKER: partial(_decode_columns, _packing_for),
    _NUMBERS_MARKER: unpack_numbers,
    _STRINGS_MARKER: split_strings,
    _REPEATS_MARKER: join_repeats,
    _GROUPS_MARKER: join_groups,
    _BLOCKS_MARKER: _decode_blocks,
    _PAIRS_MARKER: _decode_pairs,
    _SAME_MARKER: _decode_same,
}
