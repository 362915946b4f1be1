"""The hot tier, which keeps each entry uncompressed in memory, in a few parallel arrays.

An entry is one *position* in those arrays, not an object. For scans, the keys of a very large slot
are divided into *buckets* by hash.

Arrays save 60 to 90 bytes for each entry, and leave the garbage collector nothing to track.
`HotIndex` finds the position of a key.

A slot with very many keys is *large*: scans divide its keys into *buckets* by hash.
"""

from __future__ import annotations

import gc
from array import array
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Any, NamedTuple

from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.settings import TierSettings

from .entry import OVERHEAD_BYTES, Entry
from .eviction import S3Fifo
from .injected_faults import MemoryFaults
from .warm import LARGEST_SHARE

POSITION_BYTES = 78  # stay allocated after an entry is removed
FREE_POSITIONS = 1024  # this many unused positions are not charged

Stamp = tuple[int, int]
_TOO_LARGE = Failure(FailureKind.TOO_LARGE)

LARGE_SLOT_KEYS = 8192  # in a slot; a walk hashes up to so many for a page
BUCKET_KEYS = 1024  # a larger bucket is split
# Hashed in one step, also for splits: buckets fill up at about the same time.
KEYS_SORTED_PER_STEP = 1000
KEPT_S = 30.0  # how long the buckets are kept after their last use


class Snapshot(NamedTuple):
    """Some entries of the hot tier at one moment, as one column for each field of `Entry`."""

    keys: Sequence[bytes] = ()
    versions: Sequence[int] = ()
    flags: Sequence[int] = ()
    expires: Sequence[float] = ()
    values: Sequence[bytes] = ()

    def entries(self) -> Iterator[Entry]:
        return map(Entry, *self)


class HotTier:
    """The entries of the hot tier, as one column for each field of `Entry`.

    The arrays are indexed by position. Position 0 stands for no entry.

    Attributes:
        capacity: The tier's limit, in bytes.
        largest: The size of the largest value that the tier accepts.
        policy: The eviction policy, which also holds the keys and allocates the positions.
        stamps: For each position, the epoch (`replica_state`) and the tier's generation in which
            the entry was stored. Many positions share one such tuple.
    """

    def __init__(self, settings: TierSettings) -> None:
        """Create the tier's parallel arrays, with only position 0, which means no entry."""
        self.capacity = settings.capacity_bytes
        self.largest = settings.capacity_bytes // LARGEST_SHARE
        self.policy = S3Fifo()  # decides what to evict, and gives out the positions
        self.faults = MemoryFaults(settings.deadline_s)

        # These have one item for each position.
        self.values: list[bytes] = []
        self.versions = array("Q")
        self.flags = bytearray()
        self.expires = array("d")
        self.stamps: list[Stamp] = []  # two counters at the write, which reveal outdated entries

        self._stamp = 0, 0  # the latest stamp
        self._grow(1)

    @property
    def size_bytes(self) -> int:
        return self.policy.size_bytes

    @property
    def spare_bytes(self) -> int:
        """The memory held by unused positions, left over from a time with more entries."""
        return max(0, len(self.values) - self.policy.count - FREE_POSITIONS) * POSITION_BYTES

    def entry(self, position: int) -> Entry:
        """Return a snapshot of the entry at this position."""
        key = self.policy.keys[position]
        version = self.versions[position]
        fields = key, version, self.flags[position], self.expires[position], self.values[position]
        return tuple.__new__(Entry, fields)  # half the time of a named tuple's own constructor

    def snapshot(self, positions: Sequence[int]) -> Snapshot:
        """Return a snapshot of the entries at these positions, without an object for each."""
        if not positions:
            return Snapshot()

        # Hot path: `itemgetter` is several times as fast as a loop. The extra position makes it
        # return a tuple even for one entry.
        pick = itemgetter(*positions, 0)
        return Snapshot(
            keys=pick(self.policy.keys)[:-1],
            versions=pick(self.versions)[:-1],
            flags=pick(self.flags)[:-1],
            expires=pick(self.expires)[:-1],
            values=pick(self.values)[:-1],
        )

    def check_write(self, values: Iterable[bytes]) -> Failure | None:
        """Return the failure that would prevent storing these values, or None if there is none."""
        for value in values:
            if len(value) > self.largest:
                return _TOO_LARGE
        return self.faults.on_write() if self.faults.is_on else None

    def stamp(self, epoch: int, generation: int) -> Stamp:
        """Return the (epoch, generation) tuple for new entries, reusing the last one if equal."""
        if (epoch, generation) != self._stamp:
            self._stamp = epoch, generation
        return self._stamp

    def put(
        self,
        position: int,
        key: bytes,
        version: int,
        flags: int,
        expires: float,
        value: bytes,
        stamp: Stamp,
        skips_probation: bool = False,
    ) -> int:
        """Store an entry at this position, or at a new one if it is 0. Return the position.

        ``stamp`` has two counters by which the entry is later recognized as outdated.
        ``skips_probation`` makes eviction treat a new entry as a popular one, because it was often
        read in a lower tier.
        """
        values = self.values
        if not position:
            # The eviction policy allocates positions. If it has added some, the arrays must follow.
            position = self.policy.add(key, len(key) + len(value) + OVERHEAD_BYTES, skips_probation)
            if position >= len(values):
                self._grow(len(self.policy.keys) - len(values))
        else:
            size_change = len(value) - len(values[position])
            if size_change:
                self.policy.resize(position, size_change)
        values[position] = value
        self.versions[position] = version
        self.flags[position] = flags
        self.expires[position] = expires
        self.stamps[position] = stamp
        return position

    def _grow(self, count: int) -> None:
        """Add ``count`` empty positions to each array."""
        self.values += [b""] * count
        self.stamps += [self._stamp] * count
        for column in (self.versions, self.flags, self.expires):
            column.extend([0] * count)

    def drop(self, position: int) -> None:
        self.values[position] = b""
        self.policy.remove(position)

    def read(self, entry: Entry) -> bytes | Failure:
        """Return the entry's value, or the failure that an injected fault causes."""
        return self.faults.on_read() or entry.value


class LargeSlot(dict[bytes, int]):
    """Maps keys to positions for a slot with very many keys, and groups them in buckets for scans.

    A slot can get so large if many keys share one hash tag. A scan goes in the order of the keys'
    hashes (see `key_hashes.py`), and a dict has no such order. Hashing all keys of the slot for
    each page would stall the node. So the keys are sorted into buckets once, over many turns, and
    the buckets are kept up to date for as long as scans use them.

    Change this dict only by assignment and `pop`.
    """

    def __init__(self, positions: dict[bytes, int], hash_of: Callable[[bytes], int]) -> None:
        """Copy a slot's keys and positions. ``hash_of`` gives the order in which scans see them."""
        super().__init__(positions)
        self._hash_of = hash_of

        # The keys, grouped into buckets by ranges of their hashes; empty while no scan needs them.
        # Each bucket is a dict, because the garbage collector skips dicts of bytes, but not sets.
        self._buckets: list[dict[bytes, None]] = []
        self._bucket_starts: list[int] = []  # the key hash at which each bucket begins
        self._unsorted_keys: list[bytes] = []
        self._is_used = False
        self._kept_until = 0.0

        # While this dict is young, each run of the garbage collector would visit all its keys.
        # So move it to the old generation now, while it is still small.
        gc.collect(1)

    def __setitem__(self, key: bytes, position: int) -> None:
        super().__setitem__(key, position)
        if self._buckets:
            self._add_to_bucket(key)

    def pop(self, key: bytes, *default: Any) -> Any:
        if self._buckets:
            self._buckets[self._bucket_index(self._hash_of(key))].pop(key, None)
        return super().pop(key, *default)

    def bucket(self, key_hashes: range) -> tuple[Collection[bytes], range]:
        """Return the next keys for a scan, which goes through them in the order of their hashes.

        The keys are sorted into buckets by ranges of hashes, a few at each call.

        Returns:
            The keys of the bucket in which ``key_hashes`` begins, and the part of that range which
            the bucket covers. Both are empty until all keys are sorted; then call again.
        """
        self._is_used = True
        if not self._buckets:
            self._buckets = [{}]
            self._bucket_starts = [0]
            self._unsorted_keys = list(self)

        if self._unsorted_keys:
            self._sort_some_keys()
            return (), key_hashes[:0]

        # A bucket ends where the next one begins.
        index = self._bucket_index(key_hashes.start)
        stop = key_hashes.stop
        has_next_bucket = index + 1 < len(self._bucket_starts)
        if has_next_bucket:
            stop = min(stop, self._bucket_starts[index + 1])
        return self._buckets[index], range(key_hashes.start, stop)

    def _sort_some_keys(self) -> None:
        """Put the next unsorted keys into buckets, hashing about KEYS_SORTED_PER_STEP keys."""
        hashed_count = 0
        while self._unsorted_keys and hashed_count < KEYS_SORTED_PER_STEP:
            key = self._unsorted_keys.pop()
            if key in self:
                hashed_count += self._add_to_bucket(key)
            else:  # it has been removed meanwhile
                hashed_count += 1

    def tidy(self, now: float) -> None:
        """Free the buckets once no scan has used them for KEPT_S."""
        if self._is_used:
            self._is_used = False
            self._kept_until = now + KEPT_S
        elif self._buckets and now >= self._kept_until:
            self._buckets = []
            self._bucket_starts = []
            self._unsorted_keys = []

    def _bucket_index(self, key_hash: int) -> int:
        """Return the index of the bucket that covers this key hash."""
        return bisect_right(self._bucket_starts, key_hash) - 1

    def _add_to_bucket(self, key: bytes) -> int:
        """Add a key to its bucket, and split that if full. Return how many keys were hashed."""
        index = self._bucket_index(self._hash_of(key))
        bucket = self._buckets[index]
        bucket[key] = None
        if len(bucket) <= BUCKET_KEYS:
            return 1

        # Split the bucket at its median hash, unless no key is below that.
        hashes_by_key = {key: self._hash_of(key) for key in bucket}
        median_hash = sorted(hashes_by_key.values())[len(hashes_by_key) // 2]
        lower_half = {
            key: None for key, key_hash in hashes_by_key.items() if key_hash < median_hash
        }
        if lower_half:
            upper_half = {key: None for key in bucket if key not in lower_half}
            self._buckets[index : index + 1] = lower_half, upper_half
            self._bucket_starts.insert(index + 1, median_hash)
        return len(hashes_by_key)


def tidy_large_slots(
    positions_by_slot: list[dict[bytes, int]], hash_of: Callable[[bytes], int], now: float
) -> None:
    """Prepare slots with very many keys for scans, and free scan buckets no longer in use.

    A slot's dict is converted to `LargeSlot` as soon as it exceeds LARGE_SLOT_KEYS, while copying
    it is still cheap.
    """
    # Most nodes have no large slot, and `map` finds that out much faster than the loop below.
    are_all_small = max(map(len, positions_by_slot)) <= LARGE_SLOT_KEYS
    if are_all_small and LargeSlot not in map(type, positions_by_slot):
        return
    for slot, positions in enumerate(positions_by_slot):
        if type(positions) is LargeSlot:
            positions.tidy(now)
        elif len(positions) > LARGE_SLOT_KEYS:
            positions_by_slot[slot] = LargeSlot(positions, hash_of)


def bucket_of(
    positions_by_slot: list[dict[bytes, int]],
    slot: int,
    key_hashes: range,
    hash_of: Callable[[bytes], int],
) -> tuple[Collection[bytes], range]:
    """Return the next hot keys to scan in a slot, and the range of key hashes that they cover.

    These are all keys and all of ``key_hashes``, unless the slot is large: see
    `LargeSlot.bucket`.
    """
    positions = positions_by_slot[slot]
    if len(positions) <= LARGE_SLOT_KEYS:
        return positions, key_hashes

    if not isinstance(positions, LargeSlot):
        positions = LargeSlot(positions, hash_of)
        positions_by_slot[slot] = positions
    return positions.bucket(key_hashes)
