"""The range tombstones that prefix deletes leave, as in RocksDB.

A tombstone hides the entries of its selector up to a version, in every tier and for every kind of
read, from the moment it is added. It goes when `Purge` has removed them all.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field

from tiercluster.cluster.protocol.messages import TRUSTED
from tiercluster.node.access.shares import may_take
from tiercluster.node.store.ledger.ledger_table import Cut
from tiercluster.node.store.tables.key_hashes import namespace_of
from tiercluster.node.store.tables.packed_index import Leaf
from tiercluster.operations.selectors import prefix_of, selection_of, selects

MAX_TOMBSTONES = 1024  # by weight; further prefix deletes wait until some have gone


@dataclass(slots=True, eq=False)
class Tombstone:
    """The tombstone of a prefix delete, which hides the matching entries up to ``version``.

    Attributes:
        cut: If the prefix is a whole namespace, the records that were removed from the index of
            compressed entries at once, and whose space is yet to be released.
        ledger_cut: The same for the index of persistent entries.
        count: The number of removed entries that have not been reported to a caller yet.
        due: When the next scan for the hidden entries may begin.
        is_counted: A scan for the hidden entries has finished, so counting them is done.
        application: The application that has asked this node for the delete.
    """

    selector: bytes
    slots: bytearray  # by slot, 1 if the delete applies there
    version: int
    cut: list[Leaf] = field(default_factory=list)
    ledger_cut: list[Cut] = field(default_factory=list)
    count: int = 0
    due: float = 0.0
    is_counted: bool = False
    application: int = TRUSTED

    @property
    def prefix(self) -> bytes:
        return prefix_of(self.selector)

    @property
    def weight(self) -> int:
        """The tombstone's share of MAX_TOMBSTONES, which grows with the time to match a key."""
        return len(selection_of(self.selector).glob) or 1

    def note_removed(self, key: bytes) -> None:
        if selection_of(self.selector).counts(key):
            self.count += 1

    def note_released(self, count: int) -> None:
        """Count live entries of ``cut`` or ``ledger_cut`` whose space has been freed."""
        self.count += count

    def end_scan(self, next_at: float) -> None:
        """Record the end of a scan, and when to repeat it if it could not read all entries."""
        self.is_counted = True
        self.due = next_at

    def take_count(self) -> int:
        """Return ``count`` and reset it, because it is being reported."""
        count, self.count = self.count, 0
        return count


class Clears:
    """The tombstones of this node's prefix deletes.

    Attributes:
        by_prefix: The tombstones, the oldest first. Empty if there are none.
    """

    def __init__(self) -> None:
        self.by_prefix: dict[bytes, list[Tombstone]] = {}
        self._lengths: set[int] = set()
        self.count = self.weight = 0

    def __iter__(self) -> Iterator[Tombstone]:
        return (tombstone for tombstones in self.by_prefix.values() for tombstone in tombstones)

    def has_room(self, application: int, selector: bytes) -> bool:
        """Return whether a delete may add its tombstone.

        The tombstones of other namespaces that only wait for a tier count towards twice the limit.
        """
        namespace = namespace_of(prefix_of(selector))
        rivals = (m for m in self if not m.is_counted or namespace_of(m.prefix) == namespace)
        return _fits(rivals, application, MAX_TOMBSTONES) and _fits(
            self, application, 2 * MAX_TOMBSTONES
        )

    def add(self, tombstone: Tombstone) -> None:
        self.by_prefix.setdefault(tombstone.prefix, []).append(tombstone)
        self._lengths.add(len(tombstone.prefix))
        self.count += 1
        self.weight += tombstone.weight

    def remove(self, done: Collection[Tombstone]) -> None:
        kept = [tombstone for tombstone in self if tombstone not in done]
        self.by_prefix = {}
        self._lengths = set()
        self.count = self.weight = 0
        for tombstone in kept:
            self.add(tombstone)

    def repeated_by(self, tombstone: Tombstone) -> Iterator[Tombstone]:
        """Yield the finished marks that hide nothing beyond what this later one hides."""
        for other in self.by_prefix[tombstone.prefix]:
            is_same = other.selector == tombstone.selector and other.slots == tombstone.slots
            if is_same and other.is_counted and other.version < tombstone.version:
                yield other

    def hiding(self, key: bytes, slot: int, version: int) -> Tombstone | None:
        """Return the tombstone of a prefix delete that covers this version of the key, or None."""
        for length in self._lengths:
            for tombstone in self.by_prefix.get(key[:length], ()):
                if (
                    version <= tombstone.version
                    and tombstone.slots[slot]
                    and selects(tombstone.selector, key)
                ):
                    return tombstone
        return None

    def may_hide(self, keys: Iterable[bytes]) -> bool:
        return any(key[:n] in self.by_prefix for n in self._lengths for key in keys)

    def scan_again(self) -> None:
        """Make all scans due at once, because a tier that they could not read is back."""
        for tombstone in self:
            tombstone.due = 0.0

    def forget_slots(self, slots: Collection[int]) -> None:
        """Stop applying tombstones to these slots, which their owners are about to refill."""
        for tombstone in self:
            for slot in slots:
                tombstone.slots[slot] = 0


def _fits(tombstones: Iterable[Tombstone], application: int, limit: int) -> bool:
    held = Counter[int]()
    for tombstone in tombstones:
        held[tombstone.application] += tombstone.weight
    return may_take(held, application, limit)
