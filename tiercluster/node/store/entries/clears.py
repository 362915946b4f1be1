"""The marks that prefix deletes leave: range tombstones, as in RocksDB.

A mark hides the entries of its selector up to a version, in every tier and for every kind of read,
from the moment it is added. It goes when `Purge` has removed them all.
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

MAX_MARKS = 1024  # by weight; further prefix deletes wait until some have gone


@dataclass(slots=True, eq=False)
class Mark:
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
        """The mark's share of MAX_MARKS, which grows with the time to match a key."""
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
        by_prefix: The marks, the oldest first. Empty if there are none.
    """

    def __init__(self) -> None:
        self.by_prefix: dict[bytes, list[Mark]] = {}
        self._lengths: set[int] = set()
        self.count = self.weight = 0

    def __iter__(self) -> Iterator[Mark]:
        return (mark for marks in self.by_prefix.values() for mark in marks)

    def has_room(self, application: int, selector: bytes) -> bool:
        """Return whether a delete may add its mark.

        The marks of other namespaces that only wait for a tier count towards twice the limit.
        """
        namespace = namespace_of(prefix_of(selector))
        rivals = (m for m in self if not m.is_counted or namespace_of(m.prefix) == namespace)
        return _fits(rivals, application, MAX_MARKS) and _fits(self, application, 2 * MAX_MARKS)

    def add(self, mark: Mark) -> None:
        self.by_prefix.setdefault(mark.prefix, []).append(mark)
        self._lengths.add(len(mark.prefix))
        self.count += 1
        self.weight += mark.weight

    def remove(self, done: Collection[Mark]) -> None:
        kept = [mark for mark in self if mark not in done]
        self.by_prefix = {}
        self._lengths = set()
        self.count = self.weight = 0
        for mark in kept:
            self.add(mark)

    def repeated_by(self, mark: Mark) -> Iterator[Mark]:
        """Yield the finished marks that hide nothing beyond what this later one hides."""
        for other in self.by_prefix[mark.prefix]:
            is_same = other.selector == mark.selector and other.slots == mark.slots
            if is_same and other.is_counted and other.version < mark.version:
                yield other

    def hiding(self, key: bytes, slot: int, version: int) -> Mark | None:
        """Return the tombstone of a prefix delete that covers this version of the key, or None."""
        for length in self._lengths:
            for mark in self.by_prefix.get(key[:length], ()):
                if version <= mark.version and mark.slots[slot] and selects(mark.selector, key):
                    return mark
        return None

    def may_hide(self, keys: Iterable[bytes]) -> bool:
        return any(key[:n] in self.by_prefix for n in self._lengths for key in keys)

    def scan_again(self) -> None:
        """Make all scans due at once, because a tier that they could not read is back."""
        for mark in self:
            mark.due = 0.0

    def forget_slots(self, slots: Collection[int]) -> None:
        """Stop applying tombstones to these slots, which their owners are about to refill."""
        for mark in self:
            for slot in slots:
                mark.slots[slot] = 0


def _fits(marks: Iterable[Mark], application: int, limit: int) -> bool:
    held = Counter[int]()
    for mark in marks:
        held[mark.application] += mark.weight
    return may_take(held, application, limit)
