"""Hashes the values that a function under `functools.cache` holds, to notice changes to them.

A value is *reproducible* if a cached call has loaded it, and the program has not changed it since.
Its loader's code and files then describe it. Any other value is like a global variable, and is an
input by its contents:

    get_settings().rate = 5      # the program has changed the value
    model = load_model()         # no cached call saw which files this has read

The state of a reproducible value is that of a missing one, because a run would load it again.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from types import SimpleNamespace
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from tiercluster.memoize.code.origins import globals_in, is_user_code
from tiercluster.memoize.hashing.fingerprints import HashBy, Hasher
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.values.classes import derives_from, module_of

from .files import ABSENT
from .value_strings import plain_strings_in
from .watching import RUNNING

MAX_ENTRIES: Final = 256  # of one function; with more that could change, no result is stored
UNHASHABLE: Final = b"unhashable"

_PLAIN_CONTAINERS = (dict, list, set, bytearray, SimpleNamespace)
_ARRAYS_AND_TABLES = ("numpy:ndarray", "pandas:DataFrame", "pandas:Series")


@dataclass
class _Entry:
    """What is known about one value in a memoized function.

    Attributes:
        arguments: A hash of the arguments that it is stored under.
        digest: Its latest hash; None if that has not been needed yet.
        is_mutable: Whether programs change such a value in place, so that it is hashed each time.
    """

    value: Any
    arguments: str
    is_reproducible: bool
    is_mutable: bool
    digest: bytes | None = None


class MemoValues:
    """The entries of one memoized function, which this object must not keep alive.

    Attributes:
        has_too_many: Whether the function holds mutable data, and too many entries to check.
    """

    def __init__(self, hash_by: HashBy) -> None:
        self.has_too_many = False
        self._size_at_last_scan = 0
        self._hash_by = hash_by
        self._entries: dict[tuple[int, int], _Entry] = {}  # by the ids of the key and the value

    def update(self, memoized: Any, *, is_by_cached_call: bool) -> None:
        """Compare the function's entries with those at the last update.

        Args:
            memoized: The memoized function.
            is_by_cached_call: Whether a cached call has made all additions and changes since then.
        """
        if memoized.cache_info().currsize > MAX_ENTRIES:
            self._stop_following(memoized)
            return
        self.has_too_many = False
        self._size_at_last_scan = 0

        entries = {}
        for key, value in _items_of(memoized):
            entry_id = (id(key), id(value))
            entry = self._entries.get(entry_id) or _Entry(
                value,
                arguments=self._hash_key(key),
                is_reproducible=is_by_cached_call,
                is_mutable=_is_mutable_data(type(value)),
            )
            if self._rehash(entry) and not is_by_cached_call:
                entry.is_reproducible = False
            entries[entry_id] = entry
        self._entries = entries

    def _rehash(self, entry: _Entry) -> bool:
        """Update an entry's hash if that is needed, and return whether its value has changed."""
        earlier_digest = entry.digest
        needs_first_hash = earlier_digest is None and not entry.is_reproducible
        if entry.is_mutable or needs_first_hash:
            entry.digest = self._hash(entry.value)
        return earlier_digest is not None and earlier_digest != entry.digest

    def _stop_following(self, memoized: Any) -> None:
        """Forget the entries of a large cache, and find out whether any of them could change."""
        self._entries = {}

        # A scan at each call would take quadratic time, so repeat it when the size has doubled.
        size = memoized.cache_info().currsize
        if size >= 2 * self._size_at_last_scan:
            self._size_at_last_scan = size
            classes = {type(value) for _key, value in _items_of(memoized)}
            self.has_too_many = any(map(_is_mutable_data, classes))

    def current_states(self) -> dict[str, bytes]:
        """Return the hash of each value that is not reproducible, by that of its arguments."""
        entries = self._entries.values()
        return {
            entry.arguments: entry.digest or ABSENT
            for entry in entries
            if not entry.is_reproducible
        }

    def valid_states(self) -> Iterator[tuple[str, Sequence[bytes]]]:
        """Yield the states in which each entry must be for a result that has used it."""
        for entry in self._entries.values():
            if entry.digest is not None:
                others = [ABSENT] if entry.is_reproducible else []
                yield entry.arguments, (entry.digest, *others)

    def plain_strings(self) -> list[str]:
        """Return the strings in the values, without `pathlib`'s paths."""
        return [text for entry in self._entries.values() for text in plain_strings_in(entry.value)]

    def _hash_key(self, key: Any) -> str:
        # A plain object separates the keyword arguments from the others.
        parts = [part for part in key if type(part) is not object] if type(key) is tuple else key
        return self._hash(parts).hex()[:16]

    def _hash(self, value: Any) -> bytes:
        try:
            return Hasher(Labels(), self._hash_by).digest(value)
        except TypeError:
            return UNHASHABLE


_functions_by_name = WeakValueDictionary[
    str, Any
]()  # those that cached functions refer to, by name
_values = WeakKeyDictionary[Any, MemoValues]()


def name_of(memoized: Any) -> str:
    return f"{module_of(memoized)}.{getattr(memoized, '__qualname__', '')}"


def values_of(memoized: Any, hash_by: HashBy) -> MemoValues:
    """Return the record of a function's entries, and let `read_states` find it by name."""
    _functions_by_name[name_of(memoized)] = memoized
    return _values.setdefault(memoized, MemoValues(hash_by))


def read_states(name: str) -> dict[str, bytes] | None:
    """Return `MemoValues.current_states` for the function of this name; None if unknown."""
    memoized = _functions_by_name.get(name)
    if memoized is None or _is_replaced(memoized):
        return {}

    values = _values[memoized]
    values.update(memoized, is_by_cached_call=bool(RUNNING))
    return None if values.has_too_many else values.current_states()


def _is_mutable_data(cls: type) -> bool:
    """Return whether programs change instances of a class in place, as they do with a dict."""
    if cls in _PLAIN_CONTAINERS or is_user_code(cls):
        return True
    return any(derives_from(cls, name) for name in _ARRAYS_AND_TABLES)


def _is_replaced(memoized: Any) -> bool:
    """Return whether a function's module now has another of that name, as after a reload."""
    namespace = globals_in(sys.modules.get(memoized.__module__))
    current = namespace.get(getattr(memoized, "__qualname__", ""))
    return type(current) is type(memoized) and current is not memoized


def _items_of(memoized: Any) -> list[tuple[Any, Any]]:
    """Return a memoized function's keys and values, which only the garbage collector can see."""
    info = memoized.cache_info()
    if info.currsize == 0:
        return []

    # The function refers to two dicts: its attributes, and the table of its entries.
    referents = gc.get_referents(memoized)
    dicts = [each for each in referents if type(each) is dict and each is not vars(memoized)]
    table = dicts[-1]
    if info.maxsize is None:
        return list(table.items())

    # With a size limit, the table maps each key to a node of a linked list. But the referents
    # include the contents of those nodes, in the order key, value, key, value.
    remaining_key_ids = {id(key) for key in list(table)}
    items = []
    follows_key = False
    for referent, next_referent in pairwise(referents):
        if follows_key:  # This is a value, even if the same object is also a key.
            follows_key = False
        elif id(referent) in remaining_key_ids:
            remaining_key_ids.remove(id(referent))
            items.append((referent, next_referent))
            follows_key = True
    return items
