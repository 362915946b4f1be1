"""The marks that prefix deletes leave: range tombstones, as in RocksDB.

A mark hides the entries with its prefix up to a version, in every tier and for every kind of read,
from the moment it is added. It goes when `Purge` has removed them all.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field

from tiercluster.cluster.protocol.messages import TRUSTED
from tiercluster.node.access.shares import may_take
from tiercluster.node.store.tables.key_hashes import namespace_of
from tiercluster.node.store.tables.ledger_table import Cut
from tiercluster.node.store.tables.packed_index import Leaf

MAX_MARKS = 1024  # further prefix deletes wait until some have gone


@dataclass(slots=True, eq=False)
class Mark:
    """``cut``, ``ledger_cut``: the rows of a whole namespace, which left the indexes at once.
    ``count``: the removed entries that no caller knows of yet.
    ``due``: when the next walk for it may begin.
    ``application``: the one that has asked this node for it."""

    prefix: bytes
    slots: bytearray  # 1 for each that it covers
    version: int
    cut: list[Leaf] = field(default_factory=list)
    ledger_cut: list[Cut] = field(default_factory=list)
    count: int = 0
    due: float = 0.0
    is_counted: bool = False
    application: int = TRUSTED

    @property
    def namespace(self) -> bytes:
        return namespace_of(self.prefix)


class Clears:
    """``by_prefix`` is empty if there are no marks; oldest first."""

    def __init__(self) -> None:
        self.by_prefix: dict[bytes, list[Mark]] = {}
        self._lengths: set[int] = set()
        self.count = 0

    def __iter__(self) -> Iterator[Mark]:
        return (mark for marks in self.by_prefix.values() for mark in marks)

    def has_room(self, application: int) -> bool:
        return may_take(Counter([mark.application for mark in self]), application, MAX_MARKS)

    def add(self, mark: Mark) -> None:
        self.by_prefix.setdefault(mark.prefix, []).append(mark)
        self._lengths.add(len(mark.prefix))
        self.count += 1

    def remove(self, done: Collection[Mark]) -> None:
        kept = [mark for mark in self if mark not in done]
        self.by_prefix, self._lengths, self.count = {}, set(), 0
        for mark in kept:
            self.add(mark)

    def hiding(self, key: bytes, slot: int, version: int) -> Mark | None:
        """A mark that hides this entry."""
        for length in self._lengths:
            for mark in self.by_prefix.get(key[:length], ()):
                if version <= mark.version and mark.slots[slot]:
                    return mark
        return None

    def may_hide(self, keys: Iterable[bytes]) -> bool:
        prefixes = self.by_prefix
        return (
            any(key[:n] in prefixes for n in self._lengths for key in keys) if prefixes else False
        )

    def forget_slots(self, slots: Iterable[int]) -> None:
        """These slots begin anew, with whatever their owners have."""
        for slot in slots if self.count else ():
            for mark in self:
                mark.slots[slot] = 0
