"""Converts a long list of similar items to a few columns, which are much faster to serialize.

    [(1, "a"), (2, "b"), ...]  <-->  [1, 2, ...], ["a", "b", ...]

This avoids a Python call for each item, which is also why the loops here use `map` and `itertools`.
A column is an ordinary value: the rules of `converter` hold for it, and it may be split in turn.
"""

from __future__ import annotations

import gc
import struct
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from datetime import UTC, date, datetime
from functools import partial, reduce
from itertools import accumulate, chain, compress, count, pairwise, repeat
from operator import attrgetter, countOf, iadd, is_, itemgetter, setitem
from typing import Any, Final, NamedTuple

from .allowed import (
    REPEATABLE_TYPES,
    are_primitives,
    are_strings,
    checked_text,
    have_one_type,
    repeats_long_texts,
    require_type,
)
from .classes import exhaust
from .headroom import require_memory
from .long_cbor import LongString, Major
from .pieces import Deferred

# Lists or sets that are longer on average gain nothing from being concatenated.
MAX_FLATTENED_LENGTH: Final = 1024
# The longest dict key or repeated text that is stored only once. Printing the value repeats it.
MAX_SHARED_CHARS: Final = 100
MAX_JOINED_CHARS: Final = 64  # Strings that are longer on average gain nothing from being joined.
MAX_GROUPS: Final = 32  # Collecting each group takes a pass over the whole list.
ITEMS_PER_IDENTITY: Final = 10  # Checking so many types takes as long as adding an id to a set.
SAMPLED_ITEMS: Final = 256  # how many items are examined to guess whether a list has repeats
FILLED_ROWS: Final = 1024  # So many dicts stay in the CPU's cache while their keys are set.
POINTER_BYTES: Final = 8  # the memory that a list needs for each item
NUMBER_BYTES: Final = 32  # of an int or a float object
EMPTY_STRING_BYTES: Final = 56

# The format codes of `struct`, narrowest first.
_FORMAT_CODES: dict[type, str] = {int: "BbHhiq", float: "d"}
_ALL_FORMAT_CODES = frozenset("".join(_FORMAT_CODES.values()))
_DATETIME_FIELDS = ("year", "month", "day", "hour", "minute", "second", "microsecond")


class Columns(NamedTuple):
    """The functions that convert a list of items of one type to columns and back.

    Attributes:
        split: Returns the columns of a list, or None if its items are not similar enough.
        join: Takes the class and the columns, which an attacker may have chosen, and returns the
            items.
    """

    split: Callable[[list[Any]], Sequence[Any] | None]
    join: Callable[..., Iterable[Any]]


def _check_columns(columns: Sequence[Any]) -> None:
    """Raise ValueError unless the columns are one or more lists of the same length."""
    lengths = {len(require_type(list, column)) for column in columns}
    if len(lengths) != 1:
        raise ValueError("columns have different lengths")


def concatenated(collections: Iterable[Iterable[Any]]) -> list[Any]:
    """Return the items of built-in collections in one list, faster than `itertools.chain` does."""
    return reduce(iadd, collections, [])


def _look_up(table: Any, keys: Sequence[Any]) -> Sequence[Any]:
    """Return ``table[key]`` for each key, faster than `map` does."""
    if len(keys) < 2:  # `itemgetter` would not return a tuple.
        return [table[key] for key in keys]
    found: tuple[Any, ...] = itemgetter(*keys)(table)
    return found


def _number_distinct(items: Sequence[Hashable]) -> tuple[list[Any], Sequence[int]]:
    """Return the distinct items, and each item's position among them, which is called its code."""
    codes_by_item: dict[Any, int] = defaultdict(count().__next__)
    codes = _look_up(codes_by_item, items)
    return list(codes_by_item), codes


# --- Groups ---------------------------------------------------------------------------------------


def split_groups(items: list[Any], label: Callable[[Any], Hashable]) -> list[Any] | None:
    """Sort unlike items into groups that have the same label, such as their type.

    For example, ``["a", None, "b"]`` gives ``[bytes([0, 1, 0]), ["a", "b"], [None]]``. Return None
    if there would be only one group, or too many.
    """
    labels, codes = _number_distinct(list(map(label, items)))
    if not 1 < len(labels) <= MAX_GROUPS:
        return None

    group_numbers = bytes(codes)
    groups = []
    for number in range(len(labels)):
        is_member = bytearray(256)
        is_member[number] = True
        groups.append(list(compress(items, group_numbers.translate(is_member))))
    return [group_numbers, *groups]


def join_groups(group_numbers: Any, *groups: Any) -> list[Any]:
    """Reverse `split_groups`, raising ValueError unless each stored item is used exactly once."""
    require_type(bytes, group_numbers)
    sizes = [len(require_type(list, group)) for group in groups]
    if len(groups) > MAX_GROUPS or sum(sizes) != len(group_numbers):
        raise ValueError("the stored groups of a list do not have the length of that list")
    if sizes != [group_numbers.count(number) for number in range(len(groups))]:
        raise ValueError("the stored groups of a list do not have their recorded lengths")

    iterators = [iter(group) for group in groups]
    return list(map(next, _look_up(iterators, group_numbers)))


# --- Repeats --------------------------------------------------------------------------------------


def split_repeats(items: list[Any]) -> list[Any] | None:
    """Convert strings, booleans or Nones to their distinct values, and the packed code of each.

    Return None if that would not pay, because too many of them differ.
    """
    sample = items[:: len(items) // SAMPLED_ITEMS + 1]
    if len(set(sample)) > len(sample) // 2:
        return None

    distinct, codes = _number_distinct(items)
    if len(distinct) > len(items) // 2 or repeats_long_texts(distinct, items, MAX_SHARED_CHARS):
        return None

    if len(distinct) <= 2**8:
        return [distinct, "B", bytes(codes)]
    format_code = "H" if len(distinct) <= 2**16 else "i"
    return [distinct, format_code, struct.pack(f"<{len(codes)}{format_code}", *codes)]


def join_repeats(distinct: Any, format_code: Any, packed_codes: Any) -> list[Any]:
    """Reverse `split_repeats`, for untrusted data."""
    if not REPEATABLE_TYPES.issuperset(map(type, require_type(list, distinct))):
        raise ValueError("a stored list repeats items of a type that cannot be shared")

    items = list(_look_up(distinct, unpack_numbers(format_code, packed_codes)))
    if repeats_long_texts(distinct, items, MAX_SHARED_CHARS):
        raise ValueError("a stored list repeats texts that are too long to be shared")
    return items


# --- Tuples ---------------------------------------------------------------------------------------


def _split_tuples(rows: Sequence[Any]) -> list[list[Any]] | None:
    """Transpose tuples into columns: ``[(1, "a"), (2, "b")]`` gives ``[[1, 2], ["a", "b"]]``.

    Return None if the tuples differ in length, or if there would be more columns than rows.
    """
    width = len(rows[0])
    if width == 0 or width > len(rows):
        return None
    if set(map(len, rows)) != {width}:
        return None

    require_memory(2 * POINTER_BYTES * width * len(rows))  # for the cells, and for the columns
    cells = concatenated(rows)
    return [cells[index::width] for index in range(width)]


def _join_tuples(cls: type, *columns: Any) -> Iterable[Any]:
    _check_columns(columns)
    return zip(*columns, strict=True)


# --- Dicts ----------------------------------------------------------------------------------------


def _split_dicts(rows: list[Any]) -> list[Any] | None:
    """Convert dicts into a list of their keys, followed by one column of values for each key.

    For example, ``[{"x": 1, "y": 2}, {"x": 3, "y": 4}]`` gives ``[["x", "y"], [1, 3], [2, 4]]``.
    Return None unless all dicts have the same short string keys, in the same order.
    """
    keys = list(rows[0])
    width = len(keys)
    require_memory(2 * POINTER_BYTES * width * len(rows))  # for the cells, and for the columns
    if not keys or not _all_have_keys(rows, keys):
        return None

    cells = concatenated(map(dict.values, rows))
    columns = [cells[index::width] for index in range(width)]
    return [keys, *columns]


def _all_have_keys(rows: list[Any], keys: list[Any]) -> bool:
    """Return whether every dict has exactly these keys, in order, and all are short strings."""
    if not _are_short_strings(keys) or set(map(len, rows)) != {len(keys)}:
        return False
    return _have_only_str_keys(rows) and countOf(map(list, rows), keys) == len(rows)


def _have_only_str_keys(rows: list[Any]) -> bool:
    """Return whether all keys of equally long dicts have exactly the type `str`."""
    # Hot path: CPython shows a dict's keys to the garbage collector only if one of them has ever
    # had another type. Counting what it shows takes a quarter of the time of looking at each key.
    has_shown_only_values = len(gc.get_referents(*rows)) == len(rows) * len(rows[0])
    return has_shown_only_values or are_strings(chain.from_iterable(rows))


def _join_dicts(cls: type, keys: Any, *columns: Any) -> list[Any]:
    """Rebuild a list of dicts from their shared keys, and one column of values for each key."""
    require_type(list, keys)
    if not _are_short_strings(keys) or len(keys) != len(columns):
        raise ValueError("the stored keys of a list of dicts do not fit the stored values")
    _check_columns(columns)

    # Copying a template and filling it column by column is faster than building each dict.
    template = dict.fromkeys(keys)
    rows: list[Any] = []
    for start in range(0, len(columns[0]), FILLED_ROWS):
        slices = [column[start : start + FILLED_ROWS] for column in columns]
        new_rows = list(map(dict.copy, repeat(template, len(slices[0]))))
        for key, values in zip(keys, slices, strict=True):
            exhaust(map(setitem, new_rows, repeat(key), values))  # row[key] = value, for each row
        rows += new_rows
    return rows


def _are_short_strings(keys: list[Any]) -> bool:
    return are_strings(keys) and max(map(len, keys)) <= MAX_SHARED_CHARS


# --- Lists and sets -------------------------------------------------------------------------------


def _split_collections(collections: list[Any]) -> list[Any] | None:
    """Flatten short lists or sets into their lengths, and all of their items.

    For example, ``[[7, 8], [9]]`` gives ``[bytes([2, 1]), [7, 8, 9]]``. The lengths are a list if
    one exceeds a byte. Return None if the collections are too long, or cannot be flattened safely.
    """
    lengths = list(map(len, collections))
    item_count = sum(lengths)
    if item_count > MAX_FLATTENED_LENGTH * len(collections):
        return None

    require_memory(2 * POINTER_BYTES * item_count)
    items = concatenated(collections)

    if type(collections[0]) is list:
        # A list that contains itself many times would grow each time that it is flattened.
        checks = [partial(_are_distinct, collections), partial(are_primitives, items)]
        if item_count < ITEMS_PER_IDENTITY * len(collections):
            checks.reverse()  # the quicker one first
        can_flatten = any(check() for check in checks)
    else:
        # Other members of a set would have to be checked for hash collisions.
        can_flatten = are_strings(items)

    if not can_flatten:
        return None
    return [bytes(lengths) if max(lengths) < 2**8 else lengths, items]


def _are_distinct(objects: list[Any]) -> bool:
    return len(set(map(id, objects))) == len(objects)


def _join_collections(cls: type, lengths: Any, items: Any) -> Iterable[Any]:
    """Cut a flat list of items back into lists or sets of the given lengths."""
    check_lengths(lengths)
    require_type(list, items)

    offsets = list(accumulate(lengths, initial=0))
    has_right_length = offsets[-1] == len(items)
    if not has_right_length or (cls is set and not are_strings(items)):
        raise ValueError(
            "the stored items of some lists or sets do not fit their recorded lengths or types"
        )

    lists = [items[start:end] for start, end in pairwise(offsets)]
    return lists if cls is list else map(set, lists)


def check_lengths(lengths: Any) -> None:
    """Raise ValueError unless untrusted lengths are bytes, or a list of integers from 0 up."""
    if type(lengths) is bytes:
        return
    if set(map(type, require_type(list, lengths))) != {int} or min(lengths) < 0:
        raise ValueError("the stored lengths of some lists or arrays are invalid")


# --- Dates and times ------------------------------------------------------------------------------


def _split_dates(dates: list[date]) -> list[Any]:
    ordinals = list(map(date.toordinal, dates))
    return [ordinals]


def _join_dates(cls: type, ordinals: Any) -> Iterable[date]:
    return map(date.fromordinal, require_type(list, ordinals))


def _split_datetimes(moments: list[datetime]) -> list[Any] | None:
    """Convert datetimes to one column of ISO 8601 strings, or return None if that loses anything.

    The format has no place for ``fold``, or for the name of a time zone other than UTC.
    """
    for moment in moments:
        is_naive_or_utc = moment.tzinfo is None or moment.tzinfo is UTC
        if not is_naive_or_utc or moment.fold:
            return None

    texts = list(map(datetime.isoformat, moments))
    return [texts]


def _join_datetimes(cls: type, texts: Any) -> Iterable[datetime]:
    checked_texts = map(checked_text, require_type(list, texts))
    return map(datetime.fromisoformat, checked_texts)


def _split_datetime_fields(moments: list[datetime]) -> list[Any] | None:
    """Convert datetimes to their time zone and a column for each field; None if the zones vary."""
    zone = moments[0].tzinfo
    have_same_zone = all(map(is_, map(attrgetter("tzinfo"), moments), repeat(zone)))
    if not have_same_zone or any(map(attrgetter("fold"), moments)):
        return None
    return [zone, *(list(map(attrgetter(field), moments)) for field in _DATETIME_FIELDS)]


def _join_datetime_fields(cls: type, zone: Any, *columns: Any) -> Iterable[datetime]:
    _check_columns(columns)
    are_integers = all(have_one_type(column) and type(column[0]) is int for column in columns)
    if len(columns) != len(_DATETIME_FIELDS) or not are_integers:
        raise ValueError("the stored fields of some datetimes are invalid")
    return map(datetime, *columns, repeat(zone))


PACKED_DATETIMES: Final = Columns(_split_datetime_fields, _join_datetime_fields)
COLUMNS: Final[dict[type, Columns]] = {
    tuple: Columns(_split_tuples, _join_tuples),
    dict: Columns(_split_dicts, _join_dicts),
    list: Columns(_split_collections, _join_collections),
    set: Columns(_split_collections, _join_collections),
    date: Columns(_split_dates, _join_dates),
    datetime: Columns(_split_datetimes, _join_datetimes),
}


# --- Numbers --------------------------------------------------------------------------------------


class PackedNumbers(NamedTuple):
    """A list of numbers in binary form, with the `struct` code of a single number."""

    format_code: str
    data: bytes


def pack_numbers(numbers: list[Any]) -> PackedNumbers | None:
    """Pack a list of ints, or of floats, in the narrowest `struct` format that fits all of them.

    Return None if an integer needs more than 64 bits.
    """
    arguments = tuple(numbers)  # Unpacking a list would copy it for each attempt.
    for format_code in _FORMAT_CODES[type(numbers[0])]:
        layout = struct.Struct(f"<{len(numbers)}{format_code}")
        try:
            return PackedNumbers(format_code, layout.pack(*arguments))
        except struct.error:  # A number is out of range, so try a wider format.
            continue
    return None


def unpack_numbers(format_code: Any, data: Any) -> list[Any]:
    """Reverse `pack_numbers`, raising ValueError for an unknown format or truncated data."""
    require_type(str, format_code)
    if format_code not in _ALL_FORMAT_CODES:
        raise ValueError("a stored sequence of numbers has an unknown format")

    require_type(bytes, data)
    number_count, leftover_bytes = divmod(len(data), struct.calcsize(f"<{format_code}"))
    if leftover_bytes:
        raise ValueError("a stored sequence of numbers is cut off")

    require_memory(number_count * (2 * POINTER_BYTES + NUMBER_BYTES))  # they pass through a tuple
    if format_code == "B":
        return list(data)
    return list(struct.unpack(f"<{number_count}{format_code}", data))


# --- Strings --------------------------------------------------------------------------------------


def join_strings(strings: list[str]) -> str | None:
    """Join many short strings into one, with NUL characters between them.

    Return None if the strings are too long to benefit, or if any of them contains a NUL itself.
    """
    total_chars = sum(map(len, strings))
    if total_chars > MAX_JOINED_CHARS * len(strings):
        return None

    joined = "\0".join(strings)
    if joined.count("\0") != len(strings) - 1:
        return None
    return joined


def join_strings_later(strings: list[str], joined: str) -> LongString:
    """Return a stand-in for the result of `join_strings`, which keeps only a recipe for it."""
    piece = Deferred.like(joined.encode(), make=partial(_join_as_utf8, strings))
    return LongString(Major.TEXT, [piece])


def _join_as_utf8(strings: list[str]) -> bytes:
    return "\0".join(strings).encode()


def split_strings(joined: Any) -> list[str]:
    """Reverse `join_strings`, raising ValueError for anything but a string."""
    text: str = require_type(str, joined)
    require_memory(len(text) + text.count("\0") * (POINTER_BYTES + EMPTY_STRING_BYTES))
    return text.split("\0")
