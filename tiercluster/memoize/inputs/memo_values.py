"""Hashes what a helper under `functools.cache` holds, where nobody saw how it came about.

If a program calls ``load_model()`` before its first cached call, the files that the loader has read
are unknown. The model itself then stands for them, as it would in a global variable.
"""

from __future__ import annotations

import gc
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from tiercluster.memoize.hashing.fingerprints import Description, HashBy
from tiercluster.memoize.hashing.labels import Labels

MAX_VALUES: Final = 16  # a helper that holds more is a table of results, and not a loader

_helpers = WeakValueDictionary[str, Any]()  # those that cached functions refer to, by name
_rules = WeakKeyDictionary[Any, HashBy]()
# Hashing a model is slow, so each value's hash is kept, by its id and along with the value itself.
_digests = WeakKeyDictionary[Any, dict[int, tuple[Any, bytes]]]()


def name_of(helper: Any) -> str:
    return f"{helper.__module__}.{getattr(helper, '__qualname__', '')}"


def register(helper: Any, hash_by: HashBy) -> None:
    """Let `hash_values` find a helper that the code of a cached function refers to."""
    _helpers[name_of(helper)] = helper
    _rules[helper] = hash_by


def hash_values(name: str) -> list[bytes]:
    """Return a hash of each value that a helper holds; nothing if it is unknown or holds many.

    Raises:
        TypeError: A value cannot be hashed.
    """
    helper = _helpers.get(name)
    if helper is None or helper.cache_info().currsize > MAX_VALUES:
        return []

    known = _digests.get(helper, {})
    current = {}
    for value in _values_in(helper):
        if id(value) in known:
            current[id(value)] = known[id(value)]
        else:
            current[id(value)] = value, Description(Labels(), _rules[helper]).digest(value)
    _digests[helper] = current
    return sorted({digest for _, digest in current.values()})


def _values_in(helper: Any) -> list[Any]:
    """Return a helper's cached results, perhaps with their arguments. It has no method for that."""
    held = [
        part
        for part in gc.get_referents(helper)
        if part is not helper.__wrapped__
        and part is not vars(helper)
        and type(part) is not object
        and not issubclass(type(part), type)
    ]
    # Its table comes last. With a size limit, the results come before that, and otherwise in it.
    table = held.pop()
    return held or list(table.values())
