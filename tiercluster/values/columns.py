"""Converts a long list of similar items to a few columns, which are much faster to serialize.

    [(1, "a"), (2, "b"), ...]  <-->  [1, 2, ...], ["a", "b", ...]

This avoids a Python call for each item, which is also why the loops here use `map` and `itertools`.
A column is an ordinary value: the rules of `shapes` hold for it, and it may be split in turn.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, date, datetime
from functools import partial
from itertools import accumulate, chain, pairwise, repeat
from operator import itemgetter, setitem
from typing import Any, Final, NamedTuple

from .allowed import are_primitives, are_strings, checked_text, require_type
from .classes import exhaust
from .headroom import require_memory
from .long_cbor import LongString, Major
from .pieces import Deferred

MAX_FLATTENED_LENGTH: Final = 32  # Longer lists or sets gain nothing from being concatenated.
# The longest dict key that is stored only once. Printing the value repeats the key for each dict.
MAX_SHARED_KEY_CHARS: Final = 100
MAX_JOINED_CHARS: Final = 64  # Strings that are longer on average gain nothing from being joined.
MAX_WHOLE_ITEMS: Final = 2**18  # A longer list of numbers or strings is encoded in pieces.
PIECE_ITEMS: Final = 2**15
POINTER_BYTES: Final = 8  # the memory that a list needs for each item
NUMBER_BYTES: Final = 32  # of an int or a float object
EMPTY_STRING_BYTES: Final = 56

# The format codes of `struct`, narrowest first.
_FORMAT_CODES: dict[type, str] = {int: "BbHhiq", float: "d"}
_ALL_FORMAT_CODES = frozenset(chain.from_iterable(_FORMAT_CODES.values()))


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

    columns_bytes = POINTER_BYTES * width * len(rows)
    if len(rows) > MAX_WHOLE_ITEMS:
        # One pass for each column is slower, but needs only half the memory.
        require_memory(columns_bytes)
        return [list(map(itemgetter(index), rows)) for index in range(width)]

    require_memory(2 * columns_bytes)  # for the flat list of cells, and for the columns
    cells = list(chain.from_iterable(rows))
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

    cells = list(chain.from_iterable(map(dict.values, rows)))
    columns = [cells[index::width] for index in range(width)]
    return [keys, *columns]


def _all_have_keys(rows: list[Any], keys: list[Any]) -> bool:
    """Return whether every dict has exactly these keys, in order, and all are short strings."""
    all_keys = list(chain.from_iterable(rows))
    if len(all_keys) != len(keys) * len(rows) or not are_strings(all_keys):
        return False
    return _are_short_strings(keys) and all_keys == keys * len(rows)


def _join_dicts(cls: type, keys: Any, *columns: Any) -> list[Any]:
    """Rebuild a list of dicts from their shared keys, and one column of values for each key."""
    require_type(list, keys)
    if not _are_short_strings(keys) or len(keys) != len(columns):
        raise ValueError("the stored keys of a list of dicts do not fit the stored values")
    _check_columns(columns)

    # Copying a template and filling it column by column is faster than building each dict.
    template = dict.fromkeys(keys)
    row_count = len(columns[0])
    rows = list(map(dict.copy, repeat(template, row_count)))
    for key, column in zip(keys, columns, strict=True):
        exhaust(map(setitem, rows, repeat(key), column))  # row[key] = value, for each row
    return rows


def _are_short_strings(keys: list[Any]) -> bool:
    return are_strings(keys) and max(map(len, keys)) <= MAX_SHARED_KEY_CHARS


# --- Lists and sets -------------------------------------------------------------------------------


def _split_collections(collections: list[Any]) -> list[Any] | None:
    """Flatten short lists or sets into their lengths, one byte each, and all of their items.

    For example, ``[[7, 8], [9]]`` gives ``[bytes([2, 1]), [7, 8, 9]]``. Return None if the
    collections are too long, or their items are not simple enough.
    """
    lengths = list(map(len, collections))
    if max(lengths) > MAX_FLATTENED_LENGTH:
        return None

    require_memory(2 * POINTER_BYTES * sum(lengths))
    items = list(chain.from_iterable(collections))

    if type(collections[0]) is list:
        # Lists that contain themselves would grow each time that they are flattened.
        can_flatten = are_primitives(items)
    else:
        # Other members of a set would have to be checked for hash collisions.
        can_flatten = are_strings(items)
    return [bytes(lengths), items] if can_flatten else None


def _join_collections(cls: type, lengths: Any, items: Any) -> Iterable[Any]:
    """Cut a flat list of items back into lists or sets of the given lengths."""
    require_type(bytes, lengths)
    require_type(list, items)

    offsets = list(accumulate(lengths, initial=0))
    has_right_length = offsets[-1] == len(items)
    if not has_right_length or (cls is set and not are_strings(items)):
        raise ValueError(
            "the stored items of some lists or sets do not fit their recorded lengths or types"
        )

    lists = [items[start:end] for start, end in pairwise(offsets)]
    return lists if cls is list else map(set, lists)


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
    data: bytes | LongString


def pack_numbers(numbers: list[Any]) -> PackedNumbers | None:
    """Pack a list of ints, or of floats, in the narrowest `struct` format that fits all of them.

    Return None if an integer needs more than 64 bits.
    """
    if len(numbers) > MAX_WHOLE_ITEMS:
        return _pack_numbers_lazily(numbers)

    arguments = tuple(numbers)  # Unpacking a list would copy it for each attempt.
    for format_code in _FORMAT_CODES[type(numbers[0])]:
        layout = struct.Struct(f"<{len(numbers)}{format_code}")
        try:
            return PackedNumbers(format_code, layout.pack(*arguments))
        except struct.error:  # A number is out of range, so try a wider format.
            continue
    return None


def _pack_numbers_lazily(numbers: list[Any]) -> PackedNumbers | None:
    """Like `pack_numbers`, but save memory by packing each piece only when it is written."""
    # The caller may change its list before the last piece is written, for example after starting
    # an async call. Numbers are immutable, so a copy of the list alone preserves the value.
    require_memory(POINTER_BYTES * len(numbers))
    numbers = numbers.copy()

    # The format that fits the extremes fits every integer. Floats have only one format.
    samples = [min(numbers), max(numbers)] if type(numbers[0]) is int else numbers[:1]
    packed_samples = pack_numbers(samples)
    if packed_samples is None:
        return None
    format_code = packed_samples.format_code

    def pack_slice(start: int, count: int) -> bytes:
        return struct.pack(f"<{count}{format_code}", *numbers[start : start + count])

    pieces = []
    for start in range(0, len(numbers), PIECE_ITEMS):
        count = min(PIECE_ITEMS, len(numbers) - start)
        size_bytes = struct.calcsize(f"<{count}{format_code}")
        pieces.append(Deferred(size_bytes, make=partial(pack_slice, start, count)))
    return PackedNumbers(format_code, LongString(Major.BYTES, pieces))


def unpack_numbers(format_code: Any, data: Any) -> list[Any]:
    """Reverse `pack_numbers`, raising ValueError for an unknown format or truncated data."""
    require_type(str, format_code)
    if format_code not in _ALL_FORMAT_CODES:
        raise ValueError("a stored sequence of numbers has an unknown format")

    require_type(bytes, data)
    count, leftover_bytes = divmod(len(data), struct.calcsize(f"<{format_code}"))
    if leftover_bytes:
        raise ValueError("a stored sequence of numbers is cut off")

    require_memory(count * (2 * POINTER_BYTES + NUMBER_BYTES))  # they pass through a tuple
    return list(struct.unpack(f"<{count}{format_code}", data))


# --- Strings --------------------------------------------------------------------------------------


def join_strings(strings: list[str]) -> str | LongString | None:
    """Join many short strings into one, with NUL characters between them.

    Return None if the strings are too long to benefit, or if any of them contains a NUL itself.
    """
    total_chars = sum(map(len, strings))
    if total_chars > MAX_JOINED_CHARS * len(strings):
        return None
    if len(strings) > MAX_WHOLE_ITEMS:
        return _join_strings_lazily(strings)

    joined = "\0".join(strings)
    if joined.count("\0") != len(strings) - 1:
        return None
    return joined


def _join_strings_lazily(strings: list[str]) -> LongString | None:
    """Like `join_strings`, but save memory by keeping only a recipe for each piece of the text."""

    def encode_slice(start: int) -> bytes:
        separator = b"\0" if start > 0 else b""
        return separator + "\0".join(strings[start : start + PIECE_ITEMS]).encode()

    # Encode each piece once now, to learn its size and to count its NUL characters.
    pieces = []
    nul_count = 0
    for start in range(0, len(strings), PIECE_ITEMS):
        data = encode_slice(start)
        nul_count += data.count(0)
        pieces.append(Deferred.like(data, make=partial(encode_slice, start)))

    if nul_count != len(strings) - 1:
        return None  # One of the strings contains the separator.
    return LongString(Major.TEXT, pieces)


def split_strings(joined: Any) -> list[str]:
    """Reverse `join_strings`, raising ValueError for anything but a string."""
    text: str = require_type(str, joined)
    require_memory(len(text) + text.count("\0") * (POINTER_BYTES + EMPTY_STRING_BYTES))
    return text.split("\0")
