"""Whether a function has changed a value, or has only filled its caches.

A cache counts in a key like any other attribute, as the program may have assigned it. But what a
cached function was seen to fill in is left out from then on: the object keeps its key, and a
process whose hits leave the cache empty finds the same results.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.memoize.code.bytecode import digest_of

from .bookkeeping import class_and_base_names
from .cache_attributes import Role

MAX_FILLS: Final = 100_000  # that a process remembers; an older one counts in keys again
MAX_COUNTERS: Final = 3  # that a warning names
USE_CONSTANT: Final = (
    "If nothing depends on that change, and nothing else ever changes the object, wrap it in "
    "tiercluster.constant()"
)

_PASS_SEED = "If it draws random numbers, pass it a seed, and make the generator from that"
_GENERATORS = {"random.Random", "numpy.Generator", "numpy.RandomState", "torch.Generator"}


@dataclass(frozen=True, eq=False)
class Fill:
    """A cache entry that a cached function was seen to make.

    Attributes:
        placeholder: The hash of the value that it has replaced, like the False of ``_is_loaded``.
            Keys have that in its place. Empty if there was no entry.
    """

    name: str
    digest: bytes
    placeholder: bytes


_fills: Recent[bytes, Fill] = Recent(MAX_FILLS)  # by their places


class Entry(NamedTuple):
    """A cached attribute or a memo's item. The digest is empty if the value cannot be hashed."""

    name: str
    role: Role
    digest: bytes


class Position(NamedTuple):
    """The position of an in-memory stream, such as a `BytesIO`."""

    offset: int
    is_at_end: bool


class Fingerprint(NamedTuple):
    """The hashes of one value, and the details that tell whether a run has changed the value.

    Attributes:
        digest: The hash that goes into a key.
        settled: The hash without caches, shared parts, positions of streams, the order within
            sparse matrices, and the environment.
        entries: The entries of its caches, by a hash of ``settled`` and of the entry's place.
        positions: The positions of its in-memory streams.
        refusal: Why ``digest`` must not be used; empty if it may.
        secrets: The credentials that ``digest`` leaves out, by name.
        objects: The class name, attribute names and attribute descriptions of each object of the
            user's classes. They only serve to name a changed attribute in a warning.
        kinds: The classes of its parts that are compared by identity, also only for warnings.
    """

    digest: bytes
    core_digest: bytes
    entries: Mapping[bytes, Entry] = MappingProxyType({})
    positions: Sequence[Position] = ()
    refusal: str = ""
    secrets: Mapping[str, str] = MappingProxyType({})
    objects: Sequence[tuple[str, list[Any], list[Any]]] = ()
    kinds: Collection[type] = ()


def advice_for_change(before: Fingerprint, after: Fingerprint) -> str:
    """Return what to do about an object that changes with use, and must stay part of the key."""
    classes = {name for kind in before.kinds for name in class_and_base_names(kind)}
    if classes & _GENERATORS:  # as a constant, it would repeat its draws
        return _PASS_SEED
    if 0 < len(counters := _changed_counters(before, after)) <= MAX_COUNTERS:
        return f"If it only counts or times calls, pass untracked={counters}"
    if "torch.Module" in classes:
        return f"Call a model's eval() and to() beforehand. {USE_CONSTANT}"
    return USE_CONSTANT


def _changed_counters(before: Fingerprint, after: Fingerprint) -> list[str]:
    """Return the attributes that differ in the first changed object, as ``Class.attribute``.

    The list is empty unless all are numbers: any other attribute may hold a model or its data.
    Later objects may differ only because they contain the first, so they are not reported.
    """
    for (kind, names, old), (*layout, new) in zip(before.objects, after.objects, strict=False):
        if layout != [kind, names]:
            break
        changed = {
            f"{kind}.{name}": {type(old_value), type(new_value)}
            for name, old_value, new_value in zip(names, old, new, strict=True)
            if type(name) is str and digest_of(old_value) != digest_of(new_value)
        }
        if changed:
            return list(changed) if all(types <= {int, float} for types in changed.values()) else []
    return []


def fill_of(place: bytes, entry: Entry) -> Fill | None:
    """Return the record that a cached function has put this entry into a cache, if it has."""
    fill = _fills.get(place)
    return fill if fill and fill.digest == entry.digest else None


def lazy_loads_in(found: Fingerprint) -> list[Fill]:
    """Return the attributes in a value that cached functions have loaded on first use."""
    return [
        fill
        for place, entry in found.entries.items()
        if entry.role in (Role.LAZY, Role.PROPERTY) and (fill := fill_of(place, entry))
    ]


def is_mutated(before: Fingerprint, after: Fingerprint, assigned: Collection[str]) -> bool:
    """Return whether a run has changed a value, apart from filling the value's caches.

    Reading a stream to its end is no change, since nothing is left for the program to read.

    Args:
        before: The value's fingerprint before the run.
        after: Its fingerprint after the run.
        assigned: The names of the attributes that the function's own code assigns.
    """
    if before.core_digest != after.core_digest:
        return True
    moves = zip(before.positions, after.positions, strict=False)
    if any(old != new and not new.is_at_end for old, new in moves):
        return True
    for place, entry in _differing(before, after).items():
        if place in before.entries and before.entries[place].role is not Role.NOTE:
            return True
        if entry.role is Role.PROPERTY and entry.name in assigned:
            return True
    return False


def remember_fills(before: Fingerprint, after: Fingerprint) -> None:
    """Remember the cache entries that a run has added to a value, so that keys leave them out.

    Call this only for a value that is otherwise unchanged. If an equal object was filled with a
    different entry, the entry does not follow from the object's state, and stays in keys.
    """
    for place, entry in _differing(before, after).items():
        if entry.role is Role.NOTE or _fills.get(place) is None or fill_of(place, entry):
            replaced = before.entries.get(place) if entry.role is Role.LAZY else None
            _fills.put(place, Fill(entry.name, entry.digest, replaced.digest if replaced else b""))


def accept_if_only_fills(before: Fingerprint, after: Fingerprint) -> bool:
    """Remember new cache entries, and return whether they are the value's only difference."""
    if is_mutated(before, after, ()) or not (filled := _differing(before, after)):
        return False
    remember_fills(before, after)
    return all(fill_of(place, entry) for place, entry in filled.items())


def _differing(before: Fingerprint, after: Fingerprint) -> dict[bytes, Entry]:
    return {at: entry for at, entry in after.entries.items() if before.entries.get(at) != entry}
