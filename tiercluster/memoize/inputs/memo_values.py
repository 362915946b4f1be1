"""Hashes what a helper under `functools.cache` holds, where its code and files do not explain it.

An entry is *explained* if a cached call has loaded it, and the program has not changed it since.
Any other is like a global variable, and is an input by its contents:

    get_settings().rate = 5      # the program has changed the value
    model = load_model()         # no cached call saw which files this has read

The state of an explained entry is that of a missing one, because a run would load the same value.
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

MAX_ENTRIES: Final = 256  # of one helper; with more that could change, no result is stored
UNHASHABLE: Final = b"unhashable"

_PLAIN_CONTAINERS = (dict, list, set, bytearray, SimpleNamespace)
_ARRAYS_AND_TABLES = ("numpy:ndarray", "pandas:DataFrame", "pandas:Series")


@dataclass
class _Entry:
    """What is known about one value in a helper.

    Attributes:
        arguments: A hash of the arguments that it is stored under.
        digest: Its latest hash; None if that has not been needed yet.
        is_checked: Whether it is hashed each time, because programs often change such a value.
    """

    value: Any
    arguments: str
    is_explained: bool
    is_checked: bool
    digest: bytes | None = None


class MemoValues:
    """The entries of one helper. Each method takes the helper, which this must not keep alive.

    Attributes:
        has_too_many: Whether the helper holds data that may change, and too many entries to check.
    """

    def __init__(self, hash_by: HashBy) -> None:
        self.has_too_many = False
        self._size_at_last_scan = 0
        self._hash_by = hash_by
        self._entries: dict[tuple[int, int], _Entry] = {}  # by the ids of the key and the value

    def update(self, helper: Any, *, is_by_cached_call: bool) -> None:
        """Take note of the entries that were added or changed since the last update."""
        if helper.cache_info().currsize > MAX_ENTRIES:
            self._stop_following(helper)
            return

        self.has_too_many = False
        self._size_at_last_scan = 0
        entries = {}
        for key, value in _items_of(helper):
            entry = self._entries.get((id(key), id(value)))
            if entry is None:
                is_checked = _is_mutable_data(type(value))
                entry = _Entry(value, self._hash_key(key), is_by_cached_call, is_checked)

            earlier_digest = entry.digest
            if entry.is_checked or (earlier_digest is None and not entry.is_explained):
                entry.digest = self._hash(value)
            if earlier_digest not in (None, entry.digest) and not is_by_cached_call:
                entry.is_explained = False
            entries[id(key), id(value)] = entry
        self._entries = entries

    def _stop_following(self, helper: Any) -> None:
        """Forget the entries of a large helper, and find out whether any of them could change."""
        self._entries = {}

        # A scan at each call would take quadratic time, so repeat it when the size has doubled.
        size = helper.cache_info().currsize
        if size >= 2 * self._size_at_last_scan:
            self._size_at_last_scan = size
            classes = {type(value) for _key, value in _items_of(helper)}
            self.has_too_many = any(map(_is_mutable_data, classes))

    def current_states(self) -> dict[str, bytes]:
        """Return the hash of each entry that is not explained, by that of its arguments."""
        entries = self._entries.values()
        return {each.arguments: each.digest or ABSENT for each in entries if not each.is_explained}

    def valid_states(self) -> Iterator[tuple[str, Sequence[bytes]]]:
        """Yield the states in which each entry must be for a result that has used it."""
        for entry in self._entries.values():
            if entry.digest is not None:
                others = [ABSENT] if entry.is_explained else []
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


_helpers = WeakValueDictionary[str, Any]()  # those that cached functions refer to, by name
_values = WeakKeyDictionary[Any, MemoValues]()


def name_of(helper: Any) -> str:
    return f"{module_of(helper)}.{getattr(helper, '__qualname__', '')}"


def values_of(helper: Any, hash_by: HashBy) -> MemoValues:
    """Return the record of a helper's entries, and let `read_states` find the helper by name."""
    _helpers[name_of(helper)] = helper
    return _values.setdefault(helper, MemoValues(hash_by))


def read_states(name: str) -> dict[str, bytes] | None:
    """Return `MemoValues.current_states` for the helper of this name; None if unknown."""
    helper = _helpers.get(name)
    if helper is None or _is_replaced(helper):
        return {}

    values = _values[helper]
    values.update(helper, is_by_cached_call=bool(RUNNING))
    return None if values.has_too_many else values.current_states()


def _is_mutable_data(cls: type) -> bool:
    """Return whether programs change instances of a class in place, as they do with a dict."""
    if cls in _PLAIN_CONTAINERS or is_user_code(cls):
        return True
    return any(derives_from(cls, name) for name in _ARRAYS_AND_TABLES)


def _is_replaced(helper: Any) -> bool:
    """Return whether a helper's module now has another of that name, as after a reload."""
    namespace = globals_in(sys.modules.get(helper.__module__))
    current = namespace.get(getattr(helper, "__qualname__", ""))
    return type(current) is type(helper) and current is not helper


def _items_of(helper: Any) -> list[tuple[Any, Any]]:
    """Return a helper's keys and values, for which it has no method."""
    info = helper.cache_info()
    if info.currsize == 0:
        return []

    parts = gc.get_referents(helper)
    table = [part for part in parts if type(part) is dict and part is not vars(helper)][-1]
    if info.maxsize is None:
        return list(table.items())

    # With a size limit, the table holds links, and each key comes right before its value here.
    unseen_keys = {id(key) for key in list(table)}
    items = []
    is_key = False
    for part, following in pairwise(parts):
        is_key = not is_key and id(part) in unseen_keys
        if is_key:
            unseen_keys.remove(id(part))
            items.append((part, following))
    return items
