"""The directory: every key in the hot tier, in 256 buckets by slot."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tiercluster.cluster.routing.ring import SLOTS
from tiercluster.node.tiers.entry import Entry
from tiercluster.node.tiers.hot import HotTier

NOBODYS = 1 << 40  # floor of a slot that is not kept: above every era, so it hides all entries
BUCKETS = 256
BUCKET_SHIFT = 2  # slot >> BUCKET_SHIFT is the bucket
# A version is (ring version << VERSION_SHIFT) + counter: a trillion writes per ring, in 63 bits.
VERSION_SHIFT = 40


class Directory:
    """Maps keys to rows. Buckets bound the pauses caused by scans, sweeps and dict resizes. ``era``
    is the current era, which new entries carry. ``floors``: per slot, the era below which its
    entries are invisible (`replica_state`). ``owned``: 1 for each slot that this node owns,
    otherwise 0."""

    __slots__ = ("_hot", "buckets", "era", "floors", "owned", "version")

    def __init__(self, hot: HotTier) -> None:
        self._hot = hot
        self.buckets: tuple[dict[bytes, int], ...] = tuple({} for _ in range(BUCKETS))
        self.floors: list[int] = [0] * SLOTS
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
        if before == self.floors:
            return []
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
        row = self.buckets[slot >> BUCKET_SHIFT].get(key)
        return self._hot.entry(row) if row else None

    def entries(self, bucket: int, prefix: bytes = b"") -> Iterator[Entry]:
        """A bucket's entries with this prefix. The bucket must not change during the iteration."""
        entry = self._hot.entry
        return (entry(row) for key, row in self.buckets[bucket].items() if key.startswith(prefix))

    def is_above_floor(self, entry: Entry, slot: int) -> bool:
        return entry.born >= self.floors[slot]

    def hit(self, key: bytes, slot: int) -> None:
        """Count a read of the key's entry, if it is here."""
        if row := self.buckets[slot >> BUCKET_SHIFT].get(key):
            self._hot.policy.hit(row)

    def retime(self, key: bytes, slot: int, expires: float) -> None:
        """Change the expiry of an existing entry."""
        self._hot.expires[self.buckets[slot >> BUCKET_SHIFT][key]] = expires

    def remove(self, key: bytes, slot: int) -> bool:
        """Remove the key's entry; False if there is none."""
        row = self.buckets[slot >> BUCKET_SHIFT].pop(key, 0)
        if row:
            self._hot.drop(row)
        return bool(row)

    def __iter__(self) -> Iterator[Entry]:
        for bucket in range(BUCKETS):
            yield from self.entries(bucket)


def slots_in(bucket: int) -> range:
    """The slots of a bucket."""
    return range(bucket << BUCKET_SHIFT, min((bucket + 1) << BUCKET_SHIFT, SLOTS))
