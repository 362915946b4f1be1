"""Hashes the values that a function under `functools.cache` holds, to notice changes to them.

Such a function is called *memoized* here. A *cached call* is a call of a function that tiercluster
itself caches, and which may use the memoized function as a helper.

A value is *reproducible* if a cached call has loaded it, and the program has not changed it since.
Its loader's code and files then describe it. Any other value is like a global variable, and is an
input by its contents:

    get_settings().rate = 5      # the program has changed the value
    model = load_model()         # no cached call saw which files this has read

The state of a reproducible value is that of a missing one, because a run would load it again.
"""

from __future__ import annotations

import gc
import math
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import globals_in, is_user_code
from tiercluster.memoize.hashing.changes import Fingerprint, is_random_generator
from tiercluster.memoize.hashing.fingerprints import HashBy, Hasher
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.hashing.states import is_compared_by_identity, is_stdlib_class
from tiercluster.values.classes import attributes, module_of

from .active_watches import RUNNING
from .files import ABSENT
from .value_strings import plain_strings_in

MAX_ENTRIES: Final = 256  # of one function; with more that could change, no result is stored
UNHASHABLE: Final = b"unhashable"

_READING_NAME = lazy_pattern(r"open|input|eval|exec|__import__|read\w*|load\w*|glob|iterdir|stat")


@dataclass(eq=False, repr=False)
class _Entry:
    """What is known about one value in a memoized function.

    Attributes:
        arguments: A hash of the arguments that it is stored under.
        digest: Its latest hash; None if that has not been needed yet.
        digest_without_caches: The same without its internal caches, which using it may fill.
        is_mutable: Whether the value can change in place, so that it is hashed each time.
    """

    value: Any
    arguments: str
    is_reproducible: bool
    is_mutable: bool
    digest: bytes | None = None
    digest_without_caches: bytes | None = None

    @property
    def is_unhashable(self) -> bool:
        """Whether the hashes cover only parts of the value: enough to notice a change, at best."""
        return self.digest is not None and self.digest.startswith(UNHASHABLE)

    def may_have_changed_unseen(self, *, is_modified_by_code: bool) -> bool:
        """Return whether a new value may have changed between its loading and its first hash.

        That happens in ``load_settings()["rate"] = 5``, and with any use of a random generator.
        """
        if not self.is_mutable:
            return False
        return is_random_generator(type(self.value)) or is_modified_by_code


class MemoValues:
    """The entries of one memoized function, which this object must not keep alive.

    Attributes:
        has_too_many: Whether the function holds mutable data, and too many entries to check.
        change_count: How often a cached call was seen to change one of the values.
    """

    def __init__(self, hash_by: HashBy) -> None:
        self.has_too_many = False
        self.change_count = 0
        self._size_at_last_scan = 0
        self._hash_by = hash_by
        self._entries: dict[tuple[int, int], _Entry] = {}  # by the ids of the key and the value

    def update(
        self, memoized: Any, *, is_by_cached_call: bool, may_change_new_values: bool = False
    ) -> None:
        """Look at the values in a `functools.cache` function again, and record which have changed.

        Args:
            memoized: The function.
            is_by_cached_call: Whether everything since the last update happened inside a function
                that tiercluster caches. If so, we have seen which files any new value came from.
            may_change_new_values: Whether that function's code modifies the values that it gets. A
                new value has no earlier hash to compare with, so it is assumed to be modified.
        """
        if memoized.cache_info().currsize > MAX_ENTRIES:
            self._stop_tracking_entries(memoized)
            return

        # The cache is small enough, so undo what `_stop_tracking_entries` may have set earlier.
        self.has_too_many = False
        self._size_at_last_scan = 0

        entries = {}  # a new dict, to forget the values that `functools.cache` has evicted
        for key, value in _items_of(memoized):
            entry_id = (id(key), id(value))
            entry = self._entries.get(entry_id)
            if entry is None:
                entry = self._new_entry(
                    key,
                    value,
                    is_by_cached_call=is_by_cached_call,
                    may_be_changed=may_change_new_values,
                )
            else:
                self._rehash(entry, is_by_cached_call=is_by_cached_call)
            entries[entry_id] = entry
        self._entries = entries

    def _new_entry(
        self, key: Any, value: Any, *, is_by_cached_call: bool, may_be_changed: bool
    ) -> _Entry:
        """Start to track a value that `functools.cache` has stored since the last update.

        Args:
            key: The arguments under which the value is stored.
            value: The stored value.
            is_by_cached_call: Whether it was loaded inside a function that tiercluster caches.
            may_be_changed: Whether that function's code modifies the values that it gets.
        """
        entry = _Entry(
            value,
            arguments=self._hash_key(key),
            is_reproducible=is_by_cached_call,
            is_mutable=_may_change(value),
        )
        self._rehash(entry, is_by_cached_call=is_by_cached_call)

        if is_by_cached_call and entry.may_have_changed_unseen(is_modified_by_code=may_be_changed):
            self._record_change_by_cached_call(entry)
        return entry

    def _rehash(self, entry: _Entry, *, is_by_cached_call: bool) -> None:
        """Hash a value that `functools.cache` holds, and record if it has been modified.

        Args:
            entry: The value, with its previous hashes.
            is_by_cached_call: Who has run since the previous hash: a function that tiercluster
                caches (True), or the rest of the program (False).
        """
        was_hashed_before = entry.digest is not None
        if not entry.is_mutable:
            if was_hashed_before:
                return  # The earlier hash is still right.
            if entry.is_reproducible:
                return  # We saw it being loaded, so its inputs identify it without a hash.

        current = self._fingerprint(entry.value)
        if was_hashed_before:
            has_any_change = current.digest != entry.digest
            has_change_outside_caches = current.digest_without_caches != entry.digest_without_caches
            if has_any_change and not is_by_cached_call:
                # Loading the value again would not repeat the program's change.
                entry.is_reproducible = False
            elif has_change_outside_caches:
                # Merely using a value may fill its internal caches, so only other changes count.
                self._record_change_by_cached_call(entry)

        entry.digest = current.digest
        entry.digest_without_caches = current.digest_without_caches

    def _record_change_by_cached_call(self, entry: _Entry) -> None:
        entry.is_reproducible = False
        self.change_count += 1

    def _stop_tracking_entries(self, memoized: Any) -> None:
        """Forget the entries of a large cache, and find out whether any of them could change."""
        self._entries = {}

        # A scan at each call would take quadratic time, so repeat it when the size has doubled.
        size = memoized.cache_info().currsize
        if size >= 2 * self._size_at_last_scan:
            self._size_at_last_scan = size
            self.has_too_many = any(_may_change(value) for _key, value in _items_of(memoized))

    def current_states(self) -> dict[str, bytes]:
        """Return the hash of each value that is not reproducible, by that of its arguments."""
        entries = self._entries.values()
        return {
            entry.arguments: UNHASHABLE if entry.is_unhashable else entry.digest or ABSENT
            for entry in entries
            if not entry.is_reproducible
        }

    def valid_states(self) -> Iterator[tuple[str, Sequence[bytes]]]:
        """Yield the states in which each entry must be for a result that has used it."""
        for entry in self._entries.values():
            if entry.is_unhashable and entry.is_reproducible:
                yield entry.arguments, (ABSENT,)
            elif entry.digest is not None:
                others = [ABSENT] if entry.is_reproducible else []
                yield entry.arguments, (entry.digest, *others)

    def plain_strings(self) -> list[str]:
        """Return the strings in the values, without `pathlib`'s paths."""
        return [text for entry in self._entries.values() for text in plain_strings_in(entry.value)]

    def _hash_key(self, key: Any) -> str:
        # A plain object separates the keyword arguments from the others.
        parts = [part for part in key if type(part) is not object] if type(key) is tuple else key
        return self._fingerprint(parts).digest.hex()[:16]

    def _fingerprint(self, value: Any) -> Fingerprint:
        try:
            fingerprint = Hasher(Labels(), self._hash_by).fingerprint(value)
        except TypeError:
            all_parts = self._describe_parts(value, visited=set(), with_private=True)
            public_parts = self._describe_parts(value, visited=set(), with_private=False)
            return Fingerprint(UNHASHABLE + digest_of(all_parts), digest_of(public_parts))
        return fingerprint._replace(digest=UNHASHABLE) if fingerprint.hashing_error else fingerprint

    def _describe_parts(self, value: Any, visited: set[int], *, with_private: bool) -> list[Any]:
        """Hash the hashable parts of a container or a user's object that cannot be hashed whole.

        For example, a dict may hold both settings and a connection. Without ``with_private``, this
        skips the attributes in which an object may keep its caches.
        """
        if id(value) in visited:
            return []
        visited.add(id(value))

        descriptions: list[Any] = []
        for part in _parts_of(value, with_private=with_private):
            try:
                fingerprint = Hasher(Labels(), self._hash_by).fingerprint(part)
            except TypeError:
                descriptions.append(self._describe_parts(part, visited, with_private=with_private))
            else:
                descriptions.append(fingerprint.digest_without_caches)
        return descriptions


def _parts_of(value: Any, *, with_private: bool) -> list[Any]:
    """Return the items of a container, or the attributes of one of the user's objects."""
    cls = type(value)
    if issubclass(cls, dict):
        return [*dict.keys(value), *dict.values(value)]
    if cls in (list, tuple):
        return list(value)
    if cls is not SimpleNamespace and not is_user_code(cls):
        return []
    return [
        attribute
        for name, attribute in attributes(value).items()
        if with_private or not _may_be_cache(cls, name)
    ]


def _may_be_cache(cls: type, attribute: str) -> bool:
    is_cached_property = isinstance(getattr(cls, attribute, None), cached_property)
    return is_cached_property or attribute.startswith("_") or "cache" in attribute


# The functions that cached functions refer to.
_functions_by_name = WeakValueDictionary[str, Any]()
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


def depends_only_on_arguments(memoized: Any) -> bool:
    """Return whether a memoized function only calculates, as ``fib`` does, and reads nothing."""
    function = memoized.__wrapped__
    if type(function) is not FunctionType or function.__closure__:
        return False

    # It must neither import a module, nor use a name like ``open`` or ``read_csv``.
    analysis = analyze(function.__code__)
    other_names = analysis.names_read - {function.__name__}
    if analysis.imports or any(_READING_NAME().fullmatch(name) for name in other_names):
        return False

    global_names = {use.name for use in analysis.uses if use.is_global}
    namespace = function.__globals__
    used_globals = [namespace[name] for name in global_names if name in namespace]
    return all(value is memoized or value is math for value in used_globals)


def _may_change(value: Any) -> bool:
    """Return whether a program can change a value in place, as it can a dict or a model."""
    cls: Any = type(value)
    if issubclass(cls, tuple | frozenset) and any(map(_may_change, value)):
        return True
    if cls is MethodType:
        return _may_change(value.__self__)
    if cls.__hash__ is None or is_user_code(cls) or is_random_generator(cls):
        return True
    return is_compared_by_identity(cls) and not is_stdlib_class(cls)


def _is_replaced(memoized: Any) -> bool:
    """Return whether a function's module now has another of that name, as after a reload."""
    namespace = globals_in(sys.modules.get(memoized.__module__))
    current = namespace.get(getattr(memoized, "__qualname__", ""))
    return type(current) is type(memoized) and current is not memoized


def _items_of(memoized: Any) -> list[tuple[Any, Any]]:
    """Return the keys and values that a function under `functools.cache` has stored.

    There is no API for that, so this asks the garbage collector what the function refers to.
    """
    info = memoized.cache_info()
    if info.currsize == 0:
        return []

    # Apart from the function's ``__dict__``, the table of entries is the last dict that it refers
    # to. Any earlier dicts are cached values.
    referents = gc.get_referents(memoized)
    dicts = [each for each in referents if type(each) is dict and each is not vars(memoized)]
    table = dicts[-1]
    if info.maxsize is None:
        return list(table.items())

    # With a size limit, the table's values are opaque nodes of a linked list.
    return _pair_keys_with_values(list(table), referents)


def _pair_keys_with_values(keys: Sequence[Any], referents: Sequence[Any]) -> list[tuple[Any, Any]]:
    """Find the value for each key of an `lru_cache`, among the objects that the cache refers to.

    In ``referents``, each key is directly followed by its value, and other objects may come in
    between the pairs: ``[..., key1, value1, ..., key2, value2, ...]``.
    """
    remaining_key_ids = {id(key) for key in keys}
    items = []
    previous_was_key = False
    for referent, next_referent in pairwise(referents):
        if previous_was_key:  # So this is a value. Skip it, even if the same object is also a key.
            previous_was_key = False
        elif id(referent) in remaining_key_ids:
            remaining_key_ids.remove(id(referent))
            items.append((referent, next_referent))
            previous_was_key = True
    return items
