"""Hashes long collections quickly, by splitting their items into *columns* (lists of components).

50,000 dicts become three columns: their lengths, all their keys, and all their values. Each column
is described like any other list. See docs/design/keys.md#large-inputs.

This whole module is a hot path. It uses `map` and `itertools`, so that its loops run in C.
"""

from __future__ import annotations

import gc
import marshal
import re
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from itertools import chain, compress, filterfalse, islice, repeat
from operator import attrgetter, itemgetter, length_hint, methodcaller
from types import EllipsisType, NoneType
from typing import Any, Final, NamedTuple
from weakref import finalize

from tiercluster.memoize.code.digests import digest_of
from tiercluster.values.digests import checksum, digest, remembered
from tiercluster.values.library_shapes import library_name

PRIMITIVES: Final = frozenset((NoneType, bool, int, float, complex, str, bytes, EllipsisType))
BUILT_IN_TYPES: Final = PRIMITIVES | {tuple, list, dict, set, frozenset}
# These get a shortcut, as tables hold millions. Their constructor's arguments are all their state.
SCALARS: Final = frozenset((date, datetime, time, timedelta, Decimal))

MIN_ROWS: Final = 32  # fewer values are quicker to describe one by one
MAX_KINDS: Final = 16  # the most types in one column, since each type takes a pass over it

# If many rows share one large part, a column would repeat that part for each row. So above these
# average sizes, the values are hashed one by one instead, which hashes a shared part only once.
MAX_COLUMN_LENGTH_PER_ROW: Final = 256  # column length for each item of the outermost collection
MAX_INNER_LENGTH_PER_ROW: Final = 24  # column length for each container within those items
MAX_AVERAGE_CHARS: Final = 2048
MAX_ARRAY_BYTES: Final = 16 * 1024

BATCH_ROWS: Final = 1024  # rows described at a time, so that they stay in the processor's cache
BATCH_LARGE: Final = 64  # arrays or long strings copied at a time
SLICE_CHARS: Final = 64 * 1024  # characters of a long text copied at a time
MAX_PLAIN_DEPTH: Final = 12  # the deepest nesting that `containers_in_plain_rows` accepts
MAX_COPIES: Final = 2  # the remembered views of an object array may total this multiple of its size

Column = list[Any]

_NUMERIC_DTYPE_KINDS = "biufc"  # bool, signed, unsigned, float, complex
_NUMPY_NUMBER = re.compile(r"numpy\.(bool_?|(u?int|float|complex)\d+)")
_IMMUTABLE_LIBRARY_TYPE = re.compile(
    rf"{_NUMPY_NUMBER.pattern}|numpy\.str_|pandas\.(NAType|NaTType)"
)


class Nesting(NamedTuple):
    """The position of a column within a nested collection.

    Attributes:
        max_length: The limit on the length of the columns nested in this column.
        enclosing_groups: The groups of values from which this column was split, outermost first.
    """

    max_length: int
    enclosing_groups: tuple[Column, ...] = ()

    def enter(self, group: Column) -> Nesting:
        """Return the position of the columns that a group is split into."""
        return Nesting(self.max_length, (*self.enclosing_groups, group))

    def max_length_for(self, group: Column) -> int:
        """Return the limit on the length of a group's columns.

        Inner groups get a lower limit, since rows often share a larger container of settings.
        """
        if not self.enclosing_groups:
            return self.max_length
        return min(self.max_length, MAX_INNER_LENGTH_PER_ROW * len(group))

    def may_be_cyclic(self, group: Column) -> bool:
        """Return whether these values of one type may contain themselves, as linked nodes may.

        Splitting such values into their components would never end. ``enclosing_groups`` holds the
        values that were split on the way here, so a cycle shows up as a value that is in both.
        """
        sample = group[0]
        enclosing_of_same_type = [
            enclosing for enclosing in self.enclosing_groups if type(enclosing[0]) is type(sample)
        ]
        if not enclosing_of_same_type:
            return False
        if isinstance(sample, tuple):
            return False  # a cycle of tuples must pass through a mutable object, where we catch it

        # The answer affects the hash, so it must be the same in every process. But two equal
        # hashable values may be one object here, and two elsewhere. So always say yes for those.
        if isinstance(sample, Hashable):
            return True

        group_ids = set(map(id, group))
        other_ids = map(id, chain.from_iterable(enclosing_of_same_type))
        return not group_ids.isdisjoint(other_ids)


def batches(items: Collection[Any], size: int = BATCH_ROWS) -> Iterator[Column]:
    """Yield the items in lists of that size."""
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch


def group_by_type(items: Column) -> tuple[bytes, list[Column]]:
    """Group items by their type. Return the number of each item's group, and the groups.

    For example, ``[1, "a", 2]`` gives ``bytes([0, 1, 0])`` and ``[[1, 2], ["a"]]``.
    """
    types = list(map(type, items))
    number_by_type = {cls: number for number, cls in enumerate(dict.fromkeys(types))}
    group_numbers = bytes(map(number_by_type.__getitem__, types))

    groups = [_select_group(items, group_numbers, number) for number in number_by_type.values()]
    return group_numbers, groups


def _select_group(items: Column, group_numbers: bytes, wanted_number: int) -> Column:
    """Return the items whose entry in ``group_numbers`` is ``wanted_number``."""
    # Translate the wanted number to 1, and each other number to 0.
    translation_table = bytearray(256)
    translation_table[wanted_number] = 1
    is_in_group = group_numbers.translate(translation_table)
    return list(compress(items, is_in_group))


def split_into_columns(group: Column, max_length: int) -> list[Column] | None:
    """Split containers, dates or numpy values of one type into lists of their components.

    For example, ``[{"a": 1}, {"b": 2}]`` gives three columns: a hash of the dicts' lengths, their
    keys ``["a", "b"]``, and their values ``[1, 2]``.

    Return None for any other type, or if a column would be longer than ``max_length``.
    """
    cls: type = type(group[0])
    if cls in (list, tuple, dict, set, frozenset):
        return _split_containers(cls, group, max_length)
    if cls in SCALARS:
        # Pickling a date, time or Decimal gives (constructor, arguments).
        reductions = map(methodcaller("__reduce_ex__", 4), group)
        constructor_arguments = list(map(itemgetter(1), reductions))
        return _split_containers(tuple, constructor_arguments, max_length)
    return _split_numpy_values(group)


def _split_numpy_values(group: Column) -> list[Column] | None:
    """Turn numpy arrays, strings or numbers into one column. Return None for any other type."""
    cls: type = type(group[0])
    type_name = library_name(cls)
    if type_name == "numpy.ndarray":
        return _split_arrays(group)
    if type_name == "numpy.str_":
        return [list(map(str.__str__, group))]
    if type_name and _NUMPY_NUMBER.fullmatch(type_name):
        raw_bytes = b"".join(group)  # numpy's numbers support the buffer protocol
        return [[digest([raw_bytes])]]
    return None


def _split_containers(cls: type, containers: Column, max_length: int) -> list[Column] | None:
    """Split built-in containers of the type ``cls`` into flat lists (columns).

    For example, ``[[1, 2], [3]]`` gives a column with a hash of the lengths, and ``[1, 2, 3]``.
    Dicts get one column for their keys and one for their values.

    Return None if there are too many items, or if they are in sets and cannot be sorted.
    """
    lengths = list(map(len, containers))
    if sum(lengths) > max_length:
        return None

    lengths_column = [digest_of(lengths)]
    items = _flatten(containers)
    if cls is dict:
        return [lengths_column, items, _flatten(map(dict.values, containers))]
    if cls in (list, tuple):
        return [lengths_column, items]

    # What remains are sets. Their order differs among processes, so each must be sorted.
    if are_sortable(items):
        return [lengths_column, _flatten(map(sorted, containers))]
    return None


def _split_arrays(arrays: Column) -> list[Column] | None:
    """Hash many small numpy arrays together, and return the hashes as a single column.

    Return None unless all arrays have the same plain numeric dtype.
    """
    if not _have_same_numeric_dtype(arrays):
        return None

    total_bytes = sum(map(attrgetter("nbytes"), arrays))
    if total_bytes > MAX_ARRAY_BYTES * len(arrays):
        return None  # they are quicker to hash one by one, without copying them

    # A layout is an array's shape, and whether it is in Fortran order.
    dtype_name = arrays[0].dtype.str
    layouts_digest = digest_of(list(map(attrgetter("shape", "flags.fnc"), arrays)))

    # Copy only a few arrays at a time.
    to_bytes = type(arrays[0]).tobytes
    data_digest = digest(b"".join(map(to_bytes, batch)) for batch in batches(arrays, BATCH_LARGE))
    return [[dtype_name, layouts_digest, data_digest]]


def _have_same_numeric_dtype(arrays: Column) -> bool:
    """Return whether all arrays have one numeric dtype, without metadata or field names."""
    dtypes = list(map(attrgetter("dtype"), arrays))
    are_all_equal = dtypes.count(dtypes[0]) == len(dtypes)
    if dtypes[0].kind not in _NUMERIC_DTYPE_KINDS or not are_all_equal:
        return False

    # Dtypes compare equal even if their metadata or field names differ.
    has_extras = any(map(attrgetter("metadata"), dtypes)) or any(map(attrgetter("names"), dtypes))
    return not has_extras


def _flatten(containers: Iterable[Iterable[Any]]) -> Column:
    return list(chain.from_iterable(containers))


def are_sortable(members: Collection[Any]) -> bool:
    """Return whether `sorted` gives the members of a set the same order in every process."""
    return set(map(type, members)) in ({str}, {int}, set())


# --- primitive values -----------------------------------------------------------------------------


def containers_in_plain_rows(rows: Column) -> Column | None:
    """Return all lists and dicts in JSON-like rows, at any depth, once for each occurrence.

    Return None if the rows hold anything but lists, dicts, tuples and primitive values, or if they
    are too large or too deep. The rows are searched breadth first, a whole level at a time.
    """
    lists_and_dicts: Column = []
    level = rows
    for _ in range(MAX_PLAIN_DEPTH):
        types = list(map(type, level))
        container_types = set(types) - PRIMITIVES
        if not container_types:
            return lists_and_dicts  # this is the deepest level
        if not container_types <= {dict, list, tuple}:
            return None  # the rows are not JSON-like

        containers = list(compress(level, map(container_types.__contains__, types)))
        item_count = sum(map(len, containers))
        if item_count > MAX_COLUMN_LENGTH_PER_ROW * len(rows):
            return None

        if tuple in container_types:
            lists_and_dicts += filterfalse(tuple.__instancecheck__, containers)
        else:
            lists_and_dicts += containers

        # This quickly lists all that the containers hold. String keys may be left out.
        level = gc.get_referents(*containers)
    return None


def serialize_quickly(rows: Column) -> bytes:
    """Serialize JSON-like rows quickly. Equal bytes imply equal rows, but not the reverse."""
    return marshal.dumps(rows, 4)


def digest_of_primitives(values: Column, types: set[type]) -> bytes:
    """Hash many numbers, strings and other primitives. ``types`` is the set of their types."""
    has_text = str in types or bytes in types
    if not has_text:
        return digest_of(values)

    # Unlike `len`, `length_hint` accepts numbers, and returns 0 for them. But it is slower.
    are_all_strings = types == {str}
    length_of = len if are_all_strings else length_hint
    lengths = list(map(length_of, values))

    are_long_on_average = sum(lengths) > MAX_AVERAGE_CHARS * len(values)
    if are_long_on_average:
        # Serializing all of them at once would make a copy that takes too much memory.
        return _digest_of_long_texts(values)

    if are_all_strings:
        # One long string is quicker to serialize. The lengths show where each part ends.
        return digest_of((lengths, "".join(values)))
    return digest_of(values)


def _digest_of_long_texts(values: Column) -> bytes:
    """Hash primitive values that include long strings, without copying many of those at once."""
    # Replace each very long string by its hash, which is computed once even if the string repeats.
    huge_texts = {id(value): value for value in values if length_hint(value) > SLICE_CHARS}
    replacements = {text_id: [digest_of_text(text)] for text_id, text in huge_texts.items()}
    shortened = [replacements.get(id(value), value) for value in values]

    return digest(_digest_of_batch(batch) for batch in batches(shortened, BATCH_LARGE))


def _digest_of_batch(values: Column) -> bytes:
    """Hash a few long values. An object that repeats is hashed once, and the result is memoized."""

    def compute() -> bytes:
        distinct = {id(value): value for value in values}
        digests = {value_id: digest_of(value) for value_id, value in distinct.items()}
        return digest(digests[id(value)] for value in values)

    serialized = serialize_quickly(values)
    return remembered(lambda: [b"leaves", serialized], compute)


def digest_of_text(text: str | bytes) -> bytes:
    """Hash a long string slice by slice, to avoid a copy of the whole. The result is memoized."""

    def serialized_slices() -> Iterator[bytes]:
        yield b"text"
        for start in range(0, len(text), SLICE_CHARS):
            yield marshal.dumps(text[start : start + SLICE_CHARS], 2)

    text_digest = remembered(serialized_slices, lambda: digest(serialized_slices()))
    return digest_of(("text", text_digest))


# --- numpy arrays of Python objects ---------------------------------------------------------------


_Layout = tuple[Any, ...]  # see `_layout_of`


class _HashedView(NamedTuple):
    """The remembered hash of one view of an object array.

    Attributes:
        copy: A copy of the view. It keeps the elements alive, so that no other object can reuse
            their addresses.
        pointer_checksum: A checksum of those addresses.
        digest: The hash of the elements.
    """

    copy: Any
    pointer_checksum: bytes
    digest: bytes


class _HashedViews:
    """The hashed views of one array, by their memory layout, and their total number of elements."""

    def __init__(self) -> None:
        self.by_layout: dict[_Layout, _HashedView] = {}
        self.element_count = 0

    def find_digest(self, view: Any, layout: _Layout) -> bytes | None:
        """Return the remembered hash of a view, provided that it holds the same objects as then."""
        hashed = self.by_layout.get(layout)
        if hashed is not None and hashed.pointer_checksum == checksum([view.ravel()]):
            return hashed.digest
        return None

    def forget(self, view: Any, layout: _Layout) -> None:
        """Drop the remembered hash of a view, if there is one."""
        if self.by_layout.pop(layout, None) is not None:
            self.element_count -= view.size

    def remember(self, layout: _Layout, copy: Any, view_digest: bytes) -> None:
        """Store the hash of a view, with the copy of it that was hashed."""
        self.by_layout[layout] = _HashedView(copy, checksum([copy]), view_digest)
        self.element_count += copy.size


def _layout_of(view: Any) -> _Layout:
    """Return the address, shape and strides, which tell a view from others of the same memory."""
    address, _is_read_only = view.__array_interface__["data"]
    return address, view.shape, view.strides


# By the id of the array that owns the memory, for as long as that array lives.
_views: dict[int, _HashedViews] = {}


def digest_of_object_array(array: Any, hash_elements: Callable[[Column], bytes]) -> bytes:
    """Hash the elements of a numpy array whose dtype is ``object``.

    Such an array holds pointers to Python objects. If those objects are immutable, the same
    pointers mean the same values. So the hash is remembered, and reused until a pointer changes.

    ``hash_elements`` hashes a list of arbitrary objects.
    """
    if array.flags.fnc:  # Fortran order; transposing lets us read the memory sequentially
        array = array.T
    if array.size < MIN_ROWS:
        return hash_elements(array.ravel().tolist())

    views = _hashed_views_of(array)
    layout = _layout_of(array)
    remembered_digest = views.find_digest(array, layout)
    if remembered_digest:
        return remembered_digest

    views.forget(array, layout)
    copy = array.flatten()
    array_digest, are_immutable = _hash_objects(copy.tolist(), hash_elements)
    if are_immutable:
        views.remember(layout, copy, array_digest)
    return array_digest


def _hash_objects(elements: Column, hash_elements: Callable[[Column], bytes]) -> tuple[bytes, bool]:
    """Return the hash of an array's elements, and whether all of them are immutable."""
    types = set(map(type, elements))
    if types <= PRIMITIVES:
        result = digest(digest_of_primitives(batch, types) for batch in batches(elements))
    else:
        result = hash_elements(elements)
    return result, _are_immutable(elements, types)


def _hashed_views_of(array: Any) -> _HashedViews:
    """Return the remembered hashes for all views of the memory behind a numpy array."""
    # Find the original array from which a view was taken.
    owner = array
    while type(owner.base) is type(array):
        owner = owner.base

    views = _views.get(id(owner))
    if views is None:
        # Drop the hashes when the array is garbage collected.
        finalizer = finalize(owner, _views.pop, id(owner), None)
        finalizer.atexit = False
    elif views.element_count <= MAX_COPIES * owner.size:
        return views

    # Start afresh: there are no hashes yet, or the copies kept with them take too much memory.
    views = _HashedViews()
    _views[id(owner)] = views
    return views


def _are_immutable(elements: Column, types: set[type]) -> bool:
    """Return whether none of the elements, whose types are given, can ever change."""
    if datetime in types or time in types:
        # A time zone other than a fixed offset may be any mutable object.
        zones = map(getattr, elements, repeat("tzinfo"), repeat(None))
        if not {NoneType, timezone}.issuperset(map(type, zones)):
            return False

    other_types = types - PRIMITIVES - SCALARS
    return all(_IMMUTABLE_LIBRARY_TYPE.fullmatch(library_name(cls) or "") for cls in other_types)
