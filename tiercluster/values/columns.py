"""Stores a long list of items of one type as columns, which avoids a Python call per item.

    [(1, "a"), (2, "b"), ...]  <-->  [1, 2, ...], ["a", "b", ...]

A column is an ordinary value: the rules of `shapes` hold for it, and it may be split in turn.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime
from functools import partial
from itertools import accumulate, chain, pairwise, repeat
from operator import itemgetter, setitem
from typing import Any, Final, NamedTuple

from .allowed import are_leaves, are_texts, checked_text, exactly
from .headroom import require_memory
from .long_cbor import LongString, Major
from .pieces import Deferred

MAX_GROUP_CELLS: Final = 32  # longer lists or sets gain nothing from being concatenated
# The longest dict key that is stored only once. Printing the value repeats it for each dict.
MAX_LABEL_CHARS: Final = 100
MAX_JOINED_CHARS: Final = 64  # texts that are longer on average gain nothing from joining
MAX_WHOLE_ITEMS: Final = 2**18  # a longer list of numbers or texts is encoded in pieces
PIECE_ITEMS: Final = 2**15
POINTER_BYTES: Final = 8  # what a list takes for each item

_FORMATS: dict[type, str] = {int: "BbHhiq", float: "d"}  # of `struct`


class Columns(NamedTuple):
    """The functions that convert a list of items of one type to columns and back.

    Attributes:
        split: Returns the columns of a list, or None if its items are not alike.
        join: Takes the class and the columns, which a hostile writer may have chosen, and yields
            the items.
    """

    split: Callable[[list[Any]], Sequence[Any] | None]
    join: Callable[..., Iterable[Any]]


def _split_rows(rows: Sequence[Any]) -> list[list[Any]] | None:
    width = len(rows[0])
    if not 0 < width <= len(rows) or set(map(len, rows)) != {width}:
        return None
    if len(rows) > MAX_WHOLE_ITEMS:  # this way is slower, but takes half the memory
        require_memory(POINTER_BYTES * width * len(rows))
        return [list(map(itemgetter(at), rows)) for at in range(width)]
    require_memory(2 * POINTER_BYTES * width * len(rows))
    cells = list(chain.from_iterable(rows))
    return [cells[at::width] for at in range(width)]


def _checked(columns: Sequence[Any]) -> Sequence[list[Any]]:
    if len({len(exactly(list, column)) for column in columns}) != 1:
        raise ValueError("columns have different lengths")
    return columns


def _split_dicts(rows: list[Any]) -> list[Any] | None:
    labels = list(rows[0])
    require_memory(2 * POINTER_BYTES * len(labels) * len(rows))
    keys = list(chain.from_iterable(rows))
    is_alike = 0 < len(labels) * len(rows) == len(keys) and are_texts(keys)
    if not (is_alike and _are_labels(labels) and keys == labels * len(rows)):
        return None
    del keys  # as long as the cells
    cells = list(chain.from_iterable(map(dict.values, rows)))
    return [labels, *(cells[at :: len(labels)] for at in range(len(labels)))]


def _join_dicts(kind: type, labels: Any, *columns: Any) -> list[Any]:
    if not _are_labels(exactly(list, labels)) or len(labels) != len(columns):
        raise ValueError("the keys of some dicts do not fit their columns")
    rows = list(map(dict.copy, repeat(dict.fromkeys(labels), len(_checked(columns)[0]))))
    for label, column in zip(labels, columns, strict=True):
        deque(map(setitem, rows, repeat(label), column), maxlen=0)
    return rows


def _are_labels(keys: list[Any]) -> bool:
    return are_texts(keys) and max(map(len, keys)) <= MAX_LABEL_CHARS


def _split_groups(groups: list[Any]) -> list[Any] | None:
    """Flatten short lists or sets into their sizes and their items; None if they do not qualify.

    The items must be primitive: lists that contain themselves would grow at each level.
    """
    if max(sizes := list(map(len, groups))) > MAX_GROUP_CELLS:
        return None
    require_memory(2 * POINTER_BYTES * sum(sizes))
    cells = list(chain.from_iterable(groups))
    is_flat = are_leaves(cells) if type(groups[0]) is list else are_texts(cells)
    return [bytes(sizes), cells] if is_flat else None


def _join_groups(kind: type, sizes: Any, cells: Any) -> Iterable[Any]:
    ends = list(accumulate(exactly(bytes, sizes), initial=0))
    if ends[-1] != len(exactly(list, cells)) or (kind is set and not are_texts(cells)):
        raise ValueError("some lists or sets do not fit their cells")
    groups = [cells[start:end] for start, end in pairwise(ends)]
    return groups if kind is list else map(set, groups)


def _split_times(times: list[datetime]) -> list[Any] | None:
    is_plain = all(
        (moment.tzinfo is None or moment.tzinfo is UTC) and not moment.fold for moment in times
    )
    return [list(map(datetime.isoformat, times))] if is_plain else None


def packed_numbers(numbers: list[Any]) -> tuple[str, bytes | LongString] | None:
    """Pack ints or floats in the narrowest `struct` format; return (code, bytes) or None."""
    if len(numbers) > MAX_WHOLE_ITEMS:
        return _packed_in_pieces(numbers)
    arguments = tuple(numbers)
    for code in _FORMATS[type(numbers[0])]:
        with suppress(struct.error):
            return code, struct.Struct(f"<{len(numbers)}{code}").pack(*arguments)
    return None


def _packed_in_pieces(numbers: list[Any]) -> tuple[str, LongString] | None:
    extremes = [min(numbers), max(numbers)] if type(numbers[0]) is int else numbers[:1]
    packed_extremes = packed_numbers(extremes)
    if packed_extremes is None:
        return None
    code, _ = packed_extremes

    def pack(start: int, count: int) -> bytes:
        return struct.pack(f"<{count}{code}", *numbers[start : start + count])

    pieces = []
    for start in range(0, len(numbers), PIECE_ITEMS):
        count = min(PIECE_ITEMS, len(numbers) - start)
        pieces.append(Deferred(struct.calcsize(f"<{count}{code}"), partial(pack, start, count)))
    return code, LongString(Major.BYTES, pieces)


def unpacked_numbers(code: Any, data: Any) -> list[Any]:
    """Reverse `packed_numbers`, raising ValueError for an unknown format or truncated data."""
    if exactly(str, code) not in chain.from_iterable(_FORMATS.values()):
        raise ValueError("some numbers have an unknown format")
    count, rest = divmod(len(exactly(bytes, data)), struct.calcsize(f"<{code}"))
    if rest:
        raise ValueError("some numbers are cut off")
    return list(struct.unpack(f"<{count}{code}", data))


def joined_texts(texts: list[str]) -> str | LongString | None:
    """Join short texts with NUL characters; None if they are long, or hold one themselves."""
    if sum(map(len, texts)) > MAX_JOINED_CHARS * len(texts):
        return None
    if len(texts) > MAX_WHOLE_ITEMS:
        return _joined_in_pieces(texts)
    joined = "\0".join(texts)
    return joined if joined.count("\0") == len(texts) - 1 else None


def _joined_in_pieces(texts: list[str]) -> LongString | None:
    def join(start: int) -> bytes:
        separator = b"\0" if start else b""
        return separator + "\0".join(texts[start : start + PIECE_ITEMS]).encode()

    pieces = []
    separators = 0
    for start in range(0, len(texts), PIECE_ITEMS):
        data = join(start)
        separators += data.count(0)
        pieces.append(Deferred.like(data, partial(join, start)))
    return LongString(Major.TEXT, pieces) if separators == len(texts) - 1 else None


def split_texts(joined: Any) -> list[str]:
    """Reverse `joined_texts`; ValueError for anything but a string."""
    return str.split(exactly(str, joined), "\0")


COLUMNS: Final[dict[type, Columns]] = {
    tuple: Columns(_split_rows, lambda kind, *columns: zip(*_checked(columns), strict=True)),
    dict: Columns(_split_dicts, _join_dicts),
    **dict.fromkeys((list, set), Columns(_split_groups, _join_groups)),
    date: Columns(
        lambda days: [list(map(date.toordinal, days))],
        lambda kind, days: map(date.fromordinal, exactly(list, days)),
    ),
    datetime: Columns(
        _split_times,
        lambda kind, texts: map(datetime.fromisoformat, map(checked_text, exactly(list, texts))),
    ),
}
