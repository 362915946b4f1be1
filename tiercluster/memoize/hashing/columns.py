"""Takes many values of one class apart at once, so that the loops over them run in C.

50,000 dicts become three *columns*: their lengths, all their keys, and all their values. Each
column is described like any other list. See docs/design/keys.md#large-inputs.
"""

from __future__ import annotations

import gc
import marshal
import re
from collections.abc import Callable, Collection, Iterator
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from itertools import chain, compress, filterfalse, islice, repeat
from operator import attrgetter, itemgetter, length_hint, methodcaller
from types import EllipsisType, NoneType
from typing import Any, Final, NamedTuple
from weakref import finalize

from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.values.digests import checksum, digest, remembered
from tiercluster.values.shapes import library_name

PRIMITIVES: Final = frozenset((NoneType, bool, int, float, complex, str, bytes, EllipsisType))
# These get a shortcut, as tables hold millions. Their constructor's arguments are all their state.
SCALARS: Final = frozenset((date, datetime, time, timedelta, Decimal))

MIN_ROWS: Final = 32  # fewer values are quicker to describe one by one
MAX_KINDS: Final = 16  # classes in one column; each takes a pass over it
# A column repeats what its values share. Above these means, each is hashed once on its own instead.
MAX_CELLS: Final = 256  # for each item of the outermost collection
MAX_INNER_CELLS: Final = 24  # for each container within those items
MAX_CELL_CHARS: Final = 2048
MAX_ARRAY_BYTES: Final = 16 * 1024
BATCH_ROWS: Final = 1024  # that are described at a time, so that they stay in the processor's cache
BATCH_LARGE: Final = 64  # arrays or long strings that are copied at a time
SLICE_CHARS: Final = 64 * 1024  # of a long text that are copied at a time
MAX_PLAIN_DEPTH: Final = 12
MAX_COPIES: Final = 2  # of an array's pointers, after which the hashes of its views are forgotten

Column = list[Any]

_NUMPY_NUMBER = re.compile(r"numpy\.(bool_?|(u?int|float|complex)\d+)")
_IMMUTABLE = re.compile(rf"{_NUMPY_NUMBER.pattern}|numpy\.str_|pandas\.(NAType|NaTType)")


def by_kind(items: Column) -> tuple[bytes, list[Column]]:
    """Group items by their class. Return the number of each item's group, and the groups."""
    kinds = list(map(type, items))
    numbers = {kind: number for number, kind in enumerate(dict.fromkeys(kinds))}
    codes = bytes(map(numbers.__getitem__, kinds))
    masks = (codes.translate(bytes(at) + b"\1" + bytes(255 - at)) for at in numbers.values())
    return codes, [list(compress(items, mask)) for mask in masks]


def columns_of(group: Column, most_cells: int) -> list[Column] | None:
    """Split containers, dates or numpy values of one class into lists of their components.

    Returns None for another class, or if a column would be longer than ``most_cells``.
    """
    kind: type = type(group[0])
    if kind in (list, tuple, dict, set, frozenset):
        return _of_containers(kind, group, most_cells)
    if kind in SCALARS:
        reduced = map(methodcaller("__reduce_ex__", 4), group)
        return _of_containers(tuple, list(map(itemgetter(1), reduced)), most_cells)
    name = library_name(kind) or ""
    if _NUMPY_NUMBER.fullmatch(name):
        return [[digest([b"".join(group)])]]
    if name == "numpy.str_":
        return [list(map(str.__str__, group))]
    return _of_arrays(group) if name == "numpy.ndarray" else None


def _of_containers(kind: type, group: Column, most_cells: int) -> list[Column] | None:
    lengths = list(map(len, group))
    if sum(lengths) > most_cells:
        return None
    shape = [digest_of(lengths)]
    items = _joined(group)
    if kind is dict:
        return [shape, items, _joined(map(dict.values, group))]
    if kind in (list, tuple):
        return [shape, items]
    return [shape, _joined(map(sorted, group))] if are_sortable(items) else None


def _of_arrays(arrays: Column) -> list[Column] | None:
    dtypes = list(map(attrgetter("dtype"), arrays))
    if dtypes[0].kind not in "biufc" or dtypes.count(dtypes[0]) < len(dtypes):
        return None
    # Dtypes are equal in spite of these.
    if any(map(attrgetter("metadata"), dtypes)) or any(map(attrgetter("names"), dtypes)):
        return None
    if sum(map(attrgetter("nbytes"), arrays)) > MAX_ARRAY_BYTES * len(arrays):
        return None
    layouts = digest_of(list(map(attrgetter("shape", "flags.fnc"), arrays)))
    data = (b"".join(map(type(arrays[0]).tobytes, batch)) for batch in batches(arrays, BATCH_LARGE))
    return [[dtypes[0].str, layouts, digest(data)]]


def are_sortable(members: Collection[Any]) -> bool:
    """Return whether `sorted` gives the members of a set the same order in every process."""
    return set(map(type, members)) in ({str}, {int}, set())


def plain_containers(rows: Column) -> Column | None:
    """Return every occurrence of a list or dict in some rows, or None if they are not plain.

    *Plain* rows hold only lists, dicts, tuples and primitive values, within the size and depth
    limits.
    """
    found: Column = []
    level = rows
    for _ in range(MAX_PLAIN_DEPTH):
        kinds = list(map(type, level))
        inner = set(kinds) - PRIMITIVES
        if not inner:
            return found
        if not inner <= {dict, list, tuple}:
            return None
        level = list(compress(level, map(inner.__contains__, kinds)))
        if sum(map(len, level)) > MAX_CELLS * len(rows):
            return None
        found += filterfalse(tuple.__instancecheck__, level) if tuple in inner else level
        level = gc.get_referents(*level)  # it leaves out only keys that are strings
    return None


def plain_memory(rows: Column) -> bytes:
    """Serialize plain rows quickly. Equal bytes imply equal rows, but not the reverse."""
    return marshal.dumps(rows, 4)


def digest_of_leaves(leaves: Column, kinds: set[type]) -> bytes:
    """Hash many primitive values, whose classes are ``kinds``."""
    if kinds.isdisjoint((str, bytes)):
        return digest_of(leaves)
    lengths = list(map(len if kinds == {str} else length_hint, leaves))
    if sum(lengths) > MAX_CELL_CHARS * len(leaves):
        texts = {id(leaf): leaf for leaf in leaves if length_hint(leaf) > SLICE_CHARS}
        digests = {address: [digest_of_text(text)] for address, text in texts.items()}
        shortened = list(map(digests.get, map(id, leaves), leaves))
        return digest(map(_digest_of_long, batches(shortened, BATCH_LARGE)))
    return digest_of((lengths, "".join(leaves)) if kinds == {str} else leaves)


def _digest_of_long(leaves: Column) -> bytes:
    def compute() -> bytes:
        distinct = dict(zip(map(id, leaves), leaves, strict=True))
        digests = {address: digest_of(leaf) for address, leaf in distinct.items()}
        return digest(digests[id(leaf)] for leaf in leaves)

    memory = plain_memory(leaves)
    return remembered(lambda: [b"leaves", memory], compute)


def digest_of_text(text: str | bytes) -> bytes:
    """Hash a long string, without a copy of the whole."""

    def memory() -> Iterator[bytes]:
        yield b"text"
        for start in range(0, len(text), SLICE_CHARS):
            yield marshal.dumps(text[start : start + SLICE_CHARS], 2)

    return digest_of(("text", remembered(memory, lambda: digest(memory()))))


def _joined(containers: Any) -> Column:
    return list(chain.from_iterable(containers))


def batches(items: Collection[Any], size: int = BATCH_ROWS) -> Iterator[Column]:
    """Yield the items in lists of that size."""
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch


# --- arrays of objects ----------------------------------------------------------------------------


class _Cells(NamedTuple):
    """The remembered hash of one view of an object array.

    The ``copy`` keeps the elements alive, so that no other object can reuse their addresses.
    """

    copy: Any
    pointers: bytes  # their checksum
    digest: bytes


class _Views:
    """The views of one array that were hashed, by their layout, and the number of their cells."""

    def __init__(self) -> None:
        self.known: dict[tuple[Any, ...], _Cells] = {}
        self.cells = 0


_views: dict[int, _Views] = {}  # by the id of the array that owns the memory, while that lives


def digest_of_cells(array: Any, describe: Callable[[Column], bytes]) -> bytes:
    """Hash the elements of a numpy object array, with ``describe`` for non-primitive ones.

    If all elements are immutable, the hash is remembered: equal pointers then mean equal values.
    """
    array = array.T if array.flags.fnc else array
    if array.size < MIN_ROWS:
        return describe(array.ravel().tolist())
    views = _views_with(array)
    layout = array.__array_interface__["data"][0], array.shape, array.strides
    known = views.known.get(layout)
    if known and known.pointers == checksum([array.ravel()]):
        return known.digest
    if views.known.pop(layout, None):
        views.cells -= array.size
    copy = array.flatten()
    cells = copy.tolist()
    kinds = set(map(type, cells))
    if kinds <= PRIMITIVES:
        found = digest(digest_of_leaves(batch, kinds) for batch in batches(cells))
    else:
        found = describe(cells)
    if _are_immutable(cells, kinds):
        views.known[layout] = _Cells(copy, checksum([copy]), found)
        views.cells += array.size
    return found


def _views_with(array: Any) -> _Views:
    owner = array
    while type(owner.base) is type(array):
        owner = owner.base
    views = _views.get(id(owner))
    if views is None:
        finalize(owner, _views.pop, id(owner), None).atexit = False
    if views is None or views.cells > MAX_COPIES * owner.size:
        views = _Views()
        _views[id(owner)] = views
    return views


def _are_immutable(cells: Column, kinds: set[type]) -> bool:
    if not kinds.isdisjoint((datetime, time)):  # a zone may be any object
        zones = map(getattr, cells, repeat("tzinfo"), repeat(None))
        if not {NoneType, timezone}.issuperset(map(type, zones)):
            return False
    return all(
        _IMMUTABLE.fullmatch(library_name(kind) or "") for kind in kinds - PRIMITIVES - SCALARS
    )
