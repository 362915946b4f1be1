"""Keeps tombstones: records of deleted key prefixes, which hide entries until they are removed.

A tombstone hides the entries of its selector up to a version, in every tier and for every kind of
read, from the moment it is added. It goes when `Purge` has removed them all.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field

from tiercluster.cluster.protocol.messages import TRUSTED
from tiercluster.node.access.shares import may_take
from tiercluster.node.store.ledger.ledger_table import ClearedRows
from tiercluster.node.store.tables.key_hashes import namespace_of
from tiercluster.node.store.tables.packed_index import Leaf
from tiercluster.operations.selectors import prefix_of, selection_of, selects

MAX_TOMBSTONES = 1024  # by weight; further prefix deletes wait until some have gone


@dataclass(slots=True, eq=False)
class Tombstone:
    """The tombstone of a prefix delete, which hides the matching entries up to ``version``.

    Attributes:
        detached_leaves: If the prefix is a whole namespace, the leaves that were cut out of the
            packed index at once, and whose entries are yet to be released.
        detached_rows: The same for the ledger's index.
        count: The number of removed entries that have not been reported to a caller yet.
        due: When the next scan for the hidden entries may begin.
        is_counted: A scan for the hidden entries has finished, so counting them is done.
        application: The application that has asked this node for the delete.
    """

    selector: bytes
    slots: bytearray  # by slot, 1 if the delete applies there
    version: int
    detached_leaves: list[Leaf] = field(default_factory=list)
    detached_rows: list[ClearedRows] = field(default_factory=list)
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
        """Count a removed key, if it is one that the delete reports to its caller."""
        if selection_of(self.selector).counts(key):
            self.count += 1

    def note_released(self, count: int) -> None:
        """Count the detached live entries whose space has been freed."""
        self.count += count

    def end_scan(self, next_at: float) -> None:
        """Record the end of a scan, and when to repeat it if it could not read all entries."""
        self.is_counted = True
        self.due = next_at

    def take_count(self) -> int:
        """Return ``count`` and reset it, because it is being reported."""
        count, self.count = self.count, 0
        return count


class Tombstones:
    """The tombstones of this node's prefix deletes.

    Attributes:
        by_prefix: The tombstones, the oldest first. Empty if there are none.
    """

    def __init__(self) -> None:
        self.by_prefix: dict[bytes, list[Tombstone]] = {}
        self._prefix_lengths: set[int] = set()
        self.count = 0
        self.weight = 0

    def __iter__(self) -> Iterator[Tombstone]:
        return (tombstone for tombstones in self.by_prefix.values() for tombstone in tombstones)

    def has_room(self, application: int, selector: bytes) -> bool:
        """Return whether this application may add the tombstone for another prefix delete.

        The limit is MAX_TOMBSTONES. Tombstones of other namespaces do not count if they have been
        scanned already, and only wait for a failed tier. Including those, the limit is twice as
        high.
        """
        namespace = namespace_of(prefix_of(selector))
        competing = (
            tombstone
            for tombstone in self
            if not tombstone.is_counted or namespace_of(tombstone.prefix) == namespace
        )
        if not _has_room_among(competing, application, MAX_TOMBSTONES):
            return False
        return _has_room_among(self, application, 2 * MAX_TOMBSTONES)

    def add(self, tombstone: Tombstone) -> None:
        """Add a tombstone, which hides its entries from now on."""
        self.by_prefix.setdefault(tombstone.prefix, []).append(tombstone)
        self._prefix_lengths.add(len(tombstone.prefix))
        self.count += 1
        self.weight += tombstone.weight

    def remove(self, done: Collection[Tombstone]) -> None:
        """Remove these tombstones, by rebuilding the collection from the others."""
        remaining = [tombstone for tombstone in self if tombstone not in done]
        self.by_prefix = {}
        self._prefix_lengths = set()
        self.count = 0
        self.weight = 0
        for tombstone in remaining:
            self.add(tombstone)

    def superseded_by(self, tombstone: Tombstone) -> Iterator[Tombstone]:
        """Yield the earlier, already scanned tombstones that hide nothing beyond this one."""
        for other in self.by_prefix[tombstone.prefix]:
            has_same_scope = other.selector == tombstone.selector and other.slots == tombstone.slots
            if has_same_scope and other.is_counted and other.version < tombstone.version:
                yield other

    def tombstone_covering(self, key: bytes, slot: int, version: int) -> Tombstone | None:
        """Return the tombstone of a prefix delete that covers this version of the key, or None."""
        for length in self._prefix_lengths:
            for tombstone in self.by_prefix.get(key[:length], ()):
                is_covered = version <= tombstone.version and tombstone.slots[slot]
                if is_covered and selects(tombstone.selector, key):
                    return tombstone
        return None

    def may_hide(self, keys: Iterable[bytes]) -> bool:
        """Return whether any of the keys begins with the prefix of a tombstone."""
        return any(
            key[:length] in self.by_prefix for length in self._prefix_lengths for key in keys
        )

    def scan_again(self) -> None:
        """Make all scans due at once, because a tier that they could not read is back."""
        for tombstone in self:
            tombstone.due = 0.0

    def forget_slots(self, slots: Collection[int]) -> None:
        """Stop applying tombstones to these slots, which their owners are about to backfill."""
        for tombstone in self:
            for slot in slots:
                tombstone.slots[slot] = 0


def _has_room_among(tombstones: Iterable[Tombstone], application: int, limit: int) -> bool:
    """Return whether an application may add a tombstone to these, within its share of the limit."""
    weights = Counter[int]()
    for tombstone in tombstones:
        weights[tombstone.application] += tombstone.weight
    return may_take(weights, application, limit)
