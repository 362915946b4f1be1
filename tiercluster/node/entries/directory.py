"""The directory: every key in the hot tier, by slot."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tiercluster.cluster.routing.ring import SLOTS
from tiercluster.node.tiers.entry import Entry
from tiercluster.node.tiers.hot import HotTier

NOBODYS = 1 << 40  # floor of a slot that is not kept: above every era, so it hides all entries
# A version is (ring version << VERSION_SHIFT) + counter: a trillion writes per ring, in 63 bits.
VERSION_SHIFT = 40


class Directory:
    """``rows`` maps keys to rows of hot, for each slot. ``era`` is the current era, which new
    entries carry. ``floors``: per slot, the era below which its entries are invisible
    (`replica_state`). ``owned``: 1 for each slot that this node owns, otherwise 0."""

    __slots__ = ("_hot", "era", "floors", "kept", "owned", "rows", "version")

    def __init__(self, hot: HotTier) -> None:
        self._hot = hot
        self.rows: list[dict[bytes, int]] = [{} for _ in range(SLOTS)]
        self.floors: list[int] = [0] * SLOTS
        self.kept: list[int] = []
        self.era = 0
        self.owned = bytes((1,)) * SLOTS
        self.version = 0

    @property
    def count(self) -> int:
        return self._hot.policy.count

    def set_incarnation(self, ring_version: int, owned: bytes) -> None:
        """New versions are above those of earlier rings."""
        self.version = max(self.version, ring_version << VERSION_SHIFT)
        self.owned = owned

    def set_floors(self, floors: Sequence[int], era: int) -> list[int]:
        """``floors``: for each slot the era since which this node has kept it, or NOBODYS. Return
        the slots whose earlier entries have become invisible."""
        before, self.floors, self.era = self.floors, list(floors), era
        self.kept = [slot for slot, floor in enumerate(floors) if floor != NOBODYS]
        pairs = zip(before, self.floors, strict=True)
        return [slot for slot, (was, floor) in enumerate(pairs) if floor > was]

    def next_version(self) -> int:
        """A version higher than any before."""
        self.version += 1
        return self.version

    def next_versions(self, count: int) -> range:
        """`next_version` for each of so many entries."""
        self.version += count
        return range(self.version - count + 1, self.version + 1)

    def get(self, key: bytes, slot: int) -> Entry | None:
        row = self.rows[slot].get(key)
        return self._hot.entry(row) if row else None

    def entries(self, slot: int) -> Iterator[Entry]:
        """A slot's entries. They must not change during the iteration."""
        return map(self._hot.entry, self.rows[slot].values())

    def hit(self, key: bytes, slot: int) -> None:
        """Count a read of the key's entry, if it is here."""
        if row := self.rows[slot].get(key):
            self._hot.policy.hit(row)

    def remove(self, key: bytes, slot: int) -> None:
        if row := self.rows[slot].pop(key, 0):
            self._hot.drop(row)
