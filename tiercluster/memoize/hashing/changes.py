"""Tells whether a cached function has mutated a value, or has only filled its internal caches.

An object's internal cache is part of its key like any other attribute, since the program may have
assigned it. But once a cached function was seen to add an entry (a *fill*), that entry is left out.
So the object keeps its key, and a process whose hits leave the cache empty finds the same results.
"""

from __future__ import annotations

import io
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.memoize.code.digests import digest_of

from .bookkeeping import class_and_base_names
from .cache_attributes import AttributeRole

MAX_FILLS: Final = 100_000  # the most that a process remembers; older ones are part of keys again
MAX_COUNTERS: Final = 3  # the most attributes that a warning names
USE_CONSTANT: Final = (
    "If the change never affects a result, and no other code changes the object, wrap the object "
    "in tiercluster.constant()"
)

_PASS_SEED = (
    "If the function draws random numbers, pass it a seed, and create the generator from that seed"
)
_RANDOM_GENERATORS = {"random.Random", "numpy.Generator", "numpy.RandomState", "torch.Generator"}


class CacheEntry(NamedTuple):
    """An entry of an object's internal cache: a cached attribute, or one item of a memo dict.

    Attributes:
        name: The name of the attribute.
        digest: The hash of the cached value; empty if the value cannot be hashed.
    """

    name: str
    role: AttributeRole
    digest: bytes


@dataclass(frozen=True, eq=False)
class Fill:
    """A `CacheEntry` that a cached function was seen to add.

    Attributes:
        replaced_digest: The hash of the value that the entry has replaced, if any, such as the
            False of ``_is_loaded``. Keys contain this hash in place of the entry's.
    """

    name: str
    digest: bytes
    replaced_digest: bytes | None


_fills: Recent[bytes, Fill] = Recent(MAX_FILLS)  # by the id of the entry


class StreamPosition(NamedTuple):
    """The position of an in-memory stream, such as a `BytesIO`."""

    stream: io.BytesIO | io.StringIO
    offset: int


class ObjectSnapshot(NamedTuple):
    """The attributes of an instance of one of the user's classes, as they were hashed."""

    class_name: str
    names: list[Any]
    descriptions: list[Any]


class Fingerprint(NamedTuple):
    """The hashes of one value, and the details that tell whether a function has mutated the value.

    Attributes:
        digest: The hash that goes into a key.
        digest_without_caches: The hash without internal caches, shared parts, positions of streams,
            the order within sparse matrices, and the environment. It changes only if the value is
            mutated.
        cache_entries: The entries of its internal caches. Each is identified by a hash of
            ``digest_without_caches`` and of where the entry is.
        stream_positions: The positions of its in-memory streams.
        hashing_error: The reason why ``digest`` must not be used, if there is one.
        secrets: The credentials that ``digest`` leaves out, by name.
        objects: Its instances of the user's classes, to name a changed attribute in a warning.
        classes: The classes of its parts that are compared by identity, also only for warnings.
    """

    digest: bytes
    digest_without_caches: bytes
    cache_entries: Mapping[bytes, CacheEntry] = MappingProxyType({})
    stream_positions: Sequence[StreamPosition] = ()
    hashing_error: str | None = None
    secrets: Mapping[str, str] = MappingProxyType({})
    objects: Sequence[ObjectSnapshot] = ()
    classes: Collection[type] = ()


def is_mutated(before: Fingerprint, after: Fingerprint, assigned: Collection[str]) -> bool:
    """Return whether a function has changed a value, apart from filling the value's caches.

    Args:
        before: The value's hashes from before the function ran.
        after: The value's hashes from afterwards.
        assigned: The names of the attributes that the function's own code assigns.
    """
    if before.digest_without_caches != after.digest_without_caches:
        return True

    for entry_id, entry in _new_or_changed_entries(before, after).items():
        # A real cache only gains entries. Only metadata, such as a timestamp, may be overwritten.
        old_entry = before.cache_entries.get(entry_id)
        if old_entry is not None and old_entry.role is not AttributeRole.METADATA:
            return True

        # ``order.total = 5`` is a real change, even if ``total`` is a cached property.
        if entry.role is AttributeRole.CACHED_PROPERTY and entry.name in assigned:
            return True
    return False


def remember_fills(before: Fingerprint, after: Fingerprint) -> None:
    """Remember which cache entries a function has filled in an object, so later keys omit them.

    Suppose that ``f(order)`` reads the cached property ``order.total``. That stores the total in
    ``order``, but the next ``f(order)`` must still get the same key.

    Args:
        before: The object's hashes before the call.
        after: Its hashes afterwards. The caller has checked that only its caches differ.
    """
    for entry_id, entry in _new_or_changed_entries(before, after).items():
        if _varies_between_calls(entry_id, entry):
            continue  # it is not a real cache, so it must stay in keys

        # Lazy loading may have overwritten an initial value, such as ``_is_loaded = False``. The
        # first call's key had the hash of that initial value, so later keys must have it too.
        initial_digest = None
        if entry.role is AttributeRole.LAZY_VALUE and entry_id in before.cache_entries:
            initial_digest = before.cache_entries[entry_id].digest

        _fills.put(entry_id, Fill(entry.name, entry.digest, replaced_digest=initial_digest))


def _varies_between_calls(entry_id: bytes, entry: CacheEntry) -> bool:
    """Return whether an earlier call has put another value into the same entry of a cache."""
    if entry.role is AttributeRole.METADATA:
        return False  # metadata, such as a timestamp, is allowed to vary
    remembered = _fills.get(entry_id)
    return remembered is not None and remembered.digest != entry.digest


def accept_if_only_fills(before: Fingerprint, after: Fingerprint) -> bool:
    """Return whether a value differs only by new cache entries, which keys will now leave out."""
    new_entries = _new_or_changed_entries(before, after)
    if not new_entries or is_mutated(before, after, assigned=()):
        return False

    remember_fills(before, after)
    return all(find_fill(entry_id, entry) for entry_id, entry in new_entries.items())


def find_fill(entry_id: bytes, entry: CacheEntry) -> Fill | None:
    """Return the record that a cached function has put this entry into a cache, if it has."""
    fill = _fills.get(entry_id)
    if fill is not None and fill.digest == entry.digest:
        return fill
    return None


def lazy_loads_in(fingerprint: Fingerprint) -> list[Fill]:
    """Return the attributes in a value that cached functions have loaded on first use."""
    loads = []
    for entry_id, entry in fingerprint.cache_entries.items():
        if entry.role in (AttributeRole.LAZY_VALUE, AttributeRole.CACHED_PROPERTY):
            fill = find_fill(entry_id, entry)
            if fill is not None:
                loads.append(fill)
    return loads


def _new_or_changed_entries(before: Fingerprint, after: Fingerprint) -> dict[bytes, CacheEntry]:
    return {
        entry_id: entry
        for entry_id, entry in after.cache_entries.items()
        if before.cache_entries.get(entry_id) != entry
    }


def is_random_generator(cls: type) -> bool:
    return not _RANDOM_GENERATORS.isdisjoint(class_and_base_names(cls))


def _is_torch_model(cls: type) -> bool:
    return "torch.Module" in class_and_base_names(cls)


def advice_for_change(before: Fingerprint, after: Fingerprint) -> str:
    """Return advice for the warning that a cached function has changed one of its inputs.

    ``before`` and ``after`` are the hashes of the changed object. The usual advice is to declare
    the object constant, so that its changes are ignored.
    """
    # Ignoring the changes of a random generator would make each call return the same numbers.
    if any(map(is_random_generator, before.classes)):
        return _PASS_SEED

    counters = _changed_counters(before, after)  # such as ["Client.calls"]
    if 0 < len(counters) <= MAX_COUNTERS:
        return f"If the change only counts or times calls, pass untracked={counters}"

    if any(map(_is_torch_model, before.classes)):
        return f"Call the model's eval() and to() before you call the function. {USE_CONSTANT}"
    return USE_CONSTANT


def _changed_counters(before: Fingerprint, after: Fingerprint) -> list[str]:
    """Return the changed attributes of the first changed object, such as ``["Client.calls"]``.

    The list is empty unless all of them are numbers, since anything else may be real data. Later
    objects are not examined, because they may differ only by containing the first.
    """
    for old, new in zip(before.objects, after.objects, strict=False):
        if old.class_name != new.class_name or old.names != new.names:
            return []  # the structure has changed, so the objects cannot be compared

        attributes = zip(old.names, old.descriptions, new.descriptions, strict=True)
        changes = {
            name: (old_value, new_value)
            for name, old_value, new_value in attributes
            if type(name) is str and digest_of(old_value) != digest_of(new_value)
        }
        if changes:
            value_types = {type(value) for old_and_new in changes.values() for value in old_and_new}
            are_all_numbers = value_types <= {int, float}
            return [f"{old.class_name}.{name}" for name in changes] if are_all_numbers else []
    return []
