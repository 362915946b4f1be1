"""The index of the packed entries: an index entry of 25 bytes for each, without its key.

    word:     hashes of the namespace and of the key; see `key_hashes.py`
    location: the key's check (24 bits) | address (40)
    expiry:   monotonic seconds. It is stored nowhere else, so a touch needs no disk.
              UNCHECKED hides an index entry, as if it had expired, until its owner gives it a time
              again.
    size:     of key and value, to within 3.2 %, as a position in SIZES. For usage and quotas.

A slot's index entries are sorted by word, so those of a namespace are neighbours. As in a B-tree,
they are divided into *leaves*, which split when they are full. The key in the block is compared on
every read: an index entry can be wrong about what is there, never about a value.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import Any, NamedTuple

from tiercluster.node.common.blocks import MAX_ENTRIES
from tiercluster.node.store.tiers.entry import UNCHECKED
from tiercluster.node.store.tiers.warm import Numbers

from .key_hashes import ALL_KEY_HASHES, KeyHashes

ADDRESS_BITS = 40
INDEX_ENTRY_BYTES = 27  # includes the arrays' spare capacity
LEAF_BYTES = 400
MAX_LEAF_ENTRIES = 2048  # in a leaf: an insertion moves half of them
SIZES_AN_OCTAVE = 11  # so that the largest entry has the last
SIZES = tuple(2 ** (at / SIZES_AN_OCTAVE) for at in range(256))

_ADDRESS_MASK = (1 << ADDRESS_BITS) - 1
_first = attrgetter("first")


def size_of(size_bytes: int) -> int:
    """Return the size class of an entry: the index of the nearest size in SIZES."""
    return round(SIZES_AN_OCTAVE * math.log2(size_bytes))


@dataclass(slots=True, eq=False)
class Leaf:
    """A run of index entries, sorted by key hash and stored as columns.

    Attributes:
        first: The lowest key hash (word) that belongs in this leaf.
        earliest: A lower bound on the index entries' expiries.
    """

    first: int = 0
    earliest: float = math.inf
    key_hashes: array[int] = field(default_factory=lambda: array("Q"))
    locations: array[int] = field(default_factory=lambda: array("Q"))
    expiries: array[float] = field(default_factory=lambda: array("d"))
    sizes: array[int] = field(default_factory=lambda: array("B"))

    @property
    def columns(self) -> tuple[array[Any], ...]:
        return self.key_hashes, self.locations, self.expiries, self.sizes

    def cut(self, start: int, stop: int) -> Leaf:
        """Remove these index entries, and return them."""
        span = slice(start, stop)
        columns = self.key_hashes[span], self.locations[span], self.expiries[span], self.sizes[span]
        del self.key_hashes[span], self.locations[span], self.expiries[span], self.sizes[span]
        return Leaf(columns[0][0], self.earliest, *columns)

    def shrink(self) -> None:
        """Reallocate the columns, to free the memory of removed index entries."""
        for column in fields(self):
            if isinstance(items := getattr(self, column.name), array):
                setattr(self, column.name, items[:])


class Picked(NamedTuple):
    """The index entries that a search has picked from one leaf.

    Attributes:
        first_hash: The key hash of the first index entry that was searched.
        searched: How many index entries were searched.
        entries: The key hash, address and expiry of each that was picked.
    """

    first_hash: int
    searched: int
    entries: Iterator[tuple[int, int, float]]


class PackedIndex:
    """Maps the hashes of keys to the addresses and expiries of their entries.

    Attributes:
        leaves: By slot, in order. Each slot's first leaf begins at word 0.
        count: The number of index entries, including expired and hidden ones.
        shift_s: Converts the stored expiries, which may be from an earlier process, to this
            process's clock.
    """

    def __init__(self, numbers: Numbers, hashes: KeyHashes) -> None:
        self._numbers = numbers
        self._hashes = hashes
        self.leaves: dict[int, list[Leaf]] = {}
        self.count = 0
        self.shift_s = 0.0

    @property
    def size_bytes(self) -> int:
        return self.count * INDEX_ENTRY_BYTES + len(self.leaves) * LEAF_BYTES

    def address(self, location: int) -> int:
        """Expand the truncated address in an index record to the entry's full address.

        The missing high bits are inferred from the number of the newest block.
        """
        highest = self._numbers.last * MAX_ENTRIES + MAX_ENTRIES - 1
        return highest - (highest - location & _ADDRESS_MASK)

    def _search(self, leaves: list[Leaf], key: bytes) -> tuple[Leaf, int, int, int, bool]:
        """Find where the key's index entry is, or would be inserted.

        Returns:
            The leaf, the position in it, the key's two hashes, and whether the index entry exists.
        """
        key_hash, check = self._hashes.hash_and_check(key)
        leaf = (
            leaves[bisect_right(leaves, key_hash, key=_first) - 1] if len(leaves) > 1 else leaves[0]
        )
        key_hashes = leaf.key_hashes
        at = bisect_left(key_hashes, key_hash)
        while at < len(key_hashes) and key_hashes[at] == key_hash:
            if leaf.locations[at] >> ADDRESS_BITS == check:
                return leaf, at, key_hash, check, True
            at += 1
        return leaf, at, key_hash, check, False

    def find(self, key: bytes, slot: int) -> tuple[int, float] | None:
        """Return the address and the expiry of the key's entry, or None if it is not indexed."""
        if leaves := self.leaves.get(slot):
            leaf, at, _, _, is_there = self._search(leaves, key)
            if is_there:
                return self.address(leaf.locations[at]), leaf.expiries[at] + self.shift_s
        return None

    def put(self, key: bytes, slot: int, address: int, expires: float, size_bytes: int = 1) -> None:
        """Add the key's index entry, or change its address and its expiry."""
        leaves = self.leaves.get(slot) or self.leaves.setdefault(slot, [Leaf()])
        leaf, at, key_hash, check, is_there = self._search(leaves, key)
        location = check << ADDRESS_BITS | address & _ADDRESS_MASK
        expires = expires - self.shift_s
        leaf.earliest = min(leaf.earliest, expires)
        if is_there:
            leaf.locations[at] = location
            leaf.expiries[at] = expires
            return
        leaf.key_hashes.insert(at, key_hash)
        leaf.locations.insert(at, location)
        leaf.expiries.insert(at, expires)
        leaf.sizes.insert(at, size_of(size_bytes))
        self.count += 1
        size = len(leaf.key_hashes)
        if size > MAX_LEAF_ENTRIES and (
            middle := bisect_left(leaf.key_hashes, leaf.key_hashes[size // 2])
        ):
            leaves.insert(bisect_right(leaves, key_hash, key=_first), leaf.cut(middle, size))

    def remove(self, key: bytes, slot: int) -> int:
        """Remove the key's index entry and return its address; 0 if there is none."""
        if leaves := self.leaves.get(slot):
            leaf, at, _, _, is_there = self._search(leaves, key)
            if is_there:
                del leaf.key_hashes[at], leaf.expiries[at], leaf.sizes[at]
                self.count -= 1
                return self.address(leaf.locations.pop(at))
        return 0

    def pop(self, slot: int, key_hash: int, address: int) -> float:
        """Remove the entry at this address and return its expiry; UNCHECKED if there is none."""
        for leaf, start, stop in self._spans(slot, range(key_hash, key_hash + 1)):
            for at in range(start, stop):
                if self.address(leaf.locations[at]) == address:
                    self.count -= 1
                    return leaf.cut(at, at + 1).expiries[0] + self.shift_s
        return UNCHECKED

    def entry_at(self, slot: int, address: int, key_hashes: range) -> tuple[Leaf, int] | None:
        """Return the leaf and position of the entry at this address; None if hidden or absent."""
        for leaf, start, stop in self._spans(slot, key_hashes):
            for at, location in enumerate(leaf.locations[start:stop], start):
                if not (location - address) & _ADDRESS_MASK and leaf.expiries[at] != UNCHECKED:
                    return leaf, at
        return None

    def hide(self, slot: int, address: int, key_hashes: range = ALL_KEY_HASHES) -> bool:
        """Hide the entry with this address. Return False if it was hidden already, or absent."""
        if found := self.entry_at(slot, address, key_hashes):
            leaf, at = found
            leaf.earliest = leaf.expiries[at] = UNCHECKED
        return found is not None

    def adopt(self, leaves: Mapping[int, list[Leaf]], shift_s: float) -> None:
        """Take over the index of an earlier process. Other slots may follow by `load`."""
        self.shift_s = shift_s
        self.leaves.update(leaves)
        self.count += sum(len(leaf.key_hashes) for of_slot in leaves.values() for leaf in of_slot)

    def load(self, slot: int, columns: Sequence[bytes]) -> None:
        """Load the index of a slot that is still empty, from serialized, sorted arrays."""
        if not columns:
            return
        first = Leaf(earliest=UNCHECKED)
        later = list[Leaf]()
        for column, data in zip(first.columns, columns, strict=True):
            column.frombytes(data)
        key_hashes = first.key_hashes
        self.count += len(key_hashes)
        while len(key_hashes) > MAX_LEAF_ENTRIES and (
            start := bisect_left(key_hashes, key_hashes[-MAX_LEAF_ENTRIES // 2])
        ):
            later.append(first.cut(start, len(key_hashes)))
        self.leaves[slot] = [first, *reversed(later)]

    def _spans(self, slot: int, key_hashes: range) -> Iterator[tuple[Leaf, int, int]]:
        leaves = self.leaves.get(slot, [])
        first = max(0, bisect_right(leaves, key_hashes.start, key=_first) - 1)
        for leaf in leaves[first : bisect_left(leaves, key_hashes.stop, key=_first)]:
            start = bisect_left(leaf.key_hashes, key_hashes.start)
            stop = bisect_left(leaf.key_hashes, key_hashes.stop)
            if start < stop:
                yield leaf, start, stop

    def entries(self, slot: int, key_hashes: range) -> Iterator[tuple[int, int, float]]:
        """Yield key hash, address and expiry for a range of hashes. The index must not change."""
        for leaf, start, stop in self._spans(slot, key_hashes):
            for at in range(start, stop):
                address = self.address(leaf.locations[at])
                yield leaf.key_hashes[at], address, leaf.expiries[at] + self.shift_s

    def pick(
        self, slot: int, key_hashes: range, address_bit: int, namespace: range
    ) -> Iterator[Picked]:
        """Search a range of key hashes, a leaf at a time. The index must not change meanwhile.

        An index entry is picked if its address has ``address_bit`` set, or its key hash is in
        ``namespace``. Passing over the others costs far less than with `entries`.
        """
        for leaf, start, stop in self._spans(slot, key_hashes):
            locations = enumerate(leaf.locations[start:stop], start)
            positions = {at for at, location in locations if location & address_bit}
            first = bisect_left(leaf.key_hashes, namespace.start, start, stop)
            positions.update(
                range(first, bisect_left(leaf.key_hashes, namespace.stop, first, stop))
            )
            yield Picked(
                leaf.key_hashes[start], stop - start, self._entries_at(leaf, sorted(positions))
            )

    def _entries_at(self, leaf: Leaf, positions: list[int]) -> Iterator[tuple[int, int, float]]:
        for at in positions:
            yield (
                leaf.key_hashes[at],
                self.address(leaf.locations[at]),
                leaf.expiries[at] + self.shift_s,
            )

    def unexpired(
        self, leaf: Leaf, ranges: Sequence[range], now: float
    ) -> list[tuple[int, int, int]]:
        """Return address, key hash and size class of the leaf's live entries in these ranges."""
        return self._expiring(leaf, ranges, now - self.shift_s, math.inf)

    def expired(
        self, leaf: Leaf, ranges: Sequence[range], now: float
    ) -> list[tuple[int, int, int]]:
        """Like `unexpired`, but return the expired entries. Hidden ones are left out."""
        now -= self.shift_s
        return self._expiring(leaf, ranges, UNCHECKED, now) if leaf.earliest <= now else []

    def _expiring(
        self, leaf: Leaf, ranges: Sequence[range], after: float, until: float
    ) -> list[tuple[int, int, int]]:
        key_hashes = leaf.key_hashes
        return [
            (self.address(leaf.locations[at]), key_hashes[at], leaf.sizes[at])
            for span in ranges
            if (start := bisect_left(key_hashes, span.start)) < len(key_hashes)
            and key_hashes[start] < span.stop
            for at in range(start, bisect_left(key_hashes, span.stop))
            if after < leaf.expiries[at] <= until
        ]

    def doubt(self, slot: int) -> None:
        """Hide the slot's entries as possibly outdated, by setting their expiry to UNCHECKED."""
        for leaf in self.leaves.get(slot, ()):
            leaf.earliest = UNCHECKED
            leaf.expiries = array("d", (UNCHECKED,)) * len(leaf.key_hashes)

    def unchecked(self, slot: int) -> list[tuple[int, int]]:
        """Return the key hash and the address of each hidden index entry of the slot."""
        return [
            (key_hash, self.address(location))
            for leaf in self.leaves.get(slot, ())
            if UNCHECKED in leaf.expiries
            for key_hash, location, expires, _ in zip(*leaf.columns, strict=True)
            if expires == UNCHECKED
        ]

    def confirm(self, slot: int, key_hashes: range, expiries: Mapping[int, float]) -> None:
        """Unhide entries in this range of key hashes, by setting the expiries given by address."""
        for leaf, start, stop in self._spans(slot, key_hashes):
            for at in range(start, stop):
                if (expires := expiries.get(self.address(leaf.locations[at]))) is not None:
                    leaf.expiries[at] = expires - self.shift_s
                    leaf.earliest = min(leaf.earliest, leaf.expiries[at])

    def cut(self, slot: int, key_hashes: range) -> list[Leaf]:
        """Remove the index entries in this range at once, and return them."""
        if key_hashes == ALL_KEY_HASHES:
            gone = self.leaves.pop(slot, [])
        else:
            gone = [leaf.cut(start, stop) for leaf, start, stop in self._spans(slot, key_hashes)]
        self.count -= sum([len(leaf.key_hashes) for leaf in gone])
        return gone

    def prune(
        self,
        slot: int,
        leaf: Leaf,
        before: float,
        sure: range,
        is_dead: Callable[[int], bool],
        spares_unchecked: bool = False,
    ) -> list[int]:
        """Remove a leaf's expired and dead index entries, and return their addresses.

        Args:
            slot: The leaf's slot.
            leaf: The leaf to prune.
            before: Index entries that have expired by this time are removed.
            sure: The numbers of blocks whose index entries are known not to be dead.
            is_dead: Tells whether the entry at any other address is dead.
            spares_unchecked: Do not treat hidden index entries as expired.
        """
        before -= self.shift_s
        first = sure.start * MAX_ENTRIES
        size = len(sure) * MAX_ENTRIES
        index_entries = enumerate(zip(leaf.locations, leaf.expiries, strict=True))
        gone = [
            at
            for at, (location, expires) in index_entries
            if (expires <= before and not (spares_unchecked and expires == UNCHECKED))
            or (location - first & _ADDRESS_MASK >= size and is_dead(self.address(location)))
        ]
        addresses = [self.address(leaf.locations[at]) for at in gone]
        for at in reversed(gone):
            del leaf.key_hashes[at], leaf.locations[at], leaf.expiries[at], leaf.sizes[at]
        self.count -= len(gone)
        leaf.earliest = min(leaf.expiries, default=math.inf)
        if leaf.first and not leaf.key_hashes:
            self.leaves[slot].remove(leaf)
        return addresses
