"""Maps key hashes to the addresses of compressed entries, in small sorted arrays called leaves.

Each slot has a list of leaves. A leaf is a few parallel arrays, sorted by key hash. An item's
*location* combines the entry's address (low bits) with a second hash of its key, the *check* (high
bits).

Each index entry takes 29 bytes:

    key hash: hashes of the namespace and of the key; see `key_hashes.py`
    location: the key's check (24 more bits of its hash) | address (40 bits)
    expiry:   monotonic seconds. It is stored nowhere else, so a touch needs no disk.
              UNCHECKED hides an index entry, as if it had expired, until its owner gives it a time
              again.
    size:     of key and value, to within 3.2 %, as a size class. For usage and quotas.
    stem:     a hash of the key's stem (`operations/stems.py`), by which walks pass over entries. It
              is not saved, so after a restart it is unknown until a walk has read the entry.

A slot's index entries are sorted by key hash, so those of a namespace are neighbours. As in a
B-tree, they are divided into leaves, which split when they are full. The key in the block is
compared on every read, so a hash collision can never return another key's value.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import compress
from operator import attrgetter
from struct import Struct
from typing import Any, NamedTuple

from tiercluster.node.common.blocks import MAX_ENTRIES
from tiercluster.node.store.tiers.entry import UNCHECKED
from tiercluster.node.store.tiers.warm import Numbers
from tiercluster.operations.stems import stem_of

from .key_hashes import ALL_KEY_HASHES, KeyHashes

ADDRESS_BITS = 40
INDEX_ENTRY_BYTES = 31  # includes the arrays' spare capacity
LEAF_BYTES = 400
MAX_LEAF_ENTRIES = 2048  # in a leaf: an insertion moves half of them
SIZES_PER_DOUBLING = 11  # chosen so that the largest entry falls into the last size class
BYTES_BY_SIZE_CLASS = tuple(2 ** (size_class / SIZES_PER_DOUBLING) for size_class in range(256))

_ADDRESS_MASK = (1 << ADDRESS_BITS) - 1
_UNKNOWN_STEM = 0
_STEM_HASH = Struct("I")  # an item of `Leaf.stems`
_PACKED_UNKNOWN_STEM = _STEM_HASH.pack(_UNKNOWN_STEM)
_first_hash_of = attrgetter("first")

StemFilter = Callable[[int], bool]  # tells by the hash of its stem whether an entry may be wanted


def has_stem(stem: bytes) -> StemFilter:
    return {_hash_stem(stem), _UNKNOWN_STEM}.__contains__


def lacks_stems(stems: Iterable[bytes]) -> StemFilter:
    """Return a filter that rejects these stems, and one in two billion of the others."""
    hashes = set(map(_hash_stem, stems))
    return lambda stem_hash: stem_hash not in hashes


def _hash_stem(stem: bytes | None) -> int:
    # The built-in hash has a secret key, and this one never leaves the process.
    return hash(stem) & 0xFFFF_FFFF | 1


def _unknown_stems(count: int) -> array[int]:
    return array("I", [_UNKNOWN_STEM]) * count


@lru_cache(maxsize=1024)  # Hot path: a new row asks three times, and a batch's rows are alike.
def size_class_of(size_bytes: int) -> int:
    """Return the size class of an entry: the index of the nearest size in BYTES_BY_SIZE_CLASS."""
    return round(SIZES_PER_DOUBLING * math.log2(size_bytes))


@dataclass(slots=True, eq=False)
class Leaf:
    """A run of index entries, sorted by key hash and stored as columns.

    Attributes:
        first: The lowest key hash that belongs in this leaf.
        earliest: A lower bound on the index entries' expiries.
    """

    first: int = 0
    earliest: float = math.inf
    key_hashes: array[int] = field(default_factory=lambda: array("Q"))
    locations: array[int] = field(default_factory=lambda: array("Q"))
    expiries: array[float] = field(default_factory=lambda: array("d"))
    sizes: array[int] = field(default_factory=lambda: array("B"))
    stems: array[int] = field(default_factory=lambda: array("I"))

    @property
    def columns(self) -> tuple[array[Any], ...]:
        """The columns that are saved on disk."""
        return self.key_hashes, self.locations, self.expiries, self.sizes

    def cut(self, start: int, stop: int) -> Leaf:
        """Remove the index entries from ``start`` up to ``stop``, and return them as a new leaf."""
        if stop - start == len(self.key_hashes):
            # The whole leaf is removed. Hand its arrays over and start with empty ones, so that
            # clearing a large namespace copies little.
            removed = Leaf(self.key_hashes[0], self.earliest, *self.columns)
            removed.stems = self.stems
            self.key_hashes, self.locations, self.expiries, self.sizes = Leaf().columns
            self.stems = _unknown_stems(0)
            return removed

        span = slice(start, stop)
        removed = Leaf(
            first=self.key_hashes[start],
            earliest=self.earliest,
            key_hashes=self.key_hashes[span],
            locations=self.locations[span],
            expiries=self.expiries[span],
            sizes=self.sizes[span],
            stems=self.stems[span],
        )
        del self.key_hashes[span], self.locations[span], self.expiries[span], self.sizes[span]
        del self.stems[span]
        return removed

    def shrink(self) -> None:
        """Reallocate the columns, to free the memory of removed index entries."""
        self.key_hashes = self.key_hashes[:]
        self.locations = self.locations[:]
        self.expiries = self.expiries[:]
        self.sizes = self.sizes[:]
        self.stems = self.stems[:]


class LeafMatches(NamedTuple):
    """The index entries that a search has picked from one leaf.

    Attributes:
        first_hash: The key hash of the first index entry that was searched.
        searched: How many index entries were searched.
        entries: The key hash, address and expiry of each that was picked.
    """

    first_hash: int
    searched: int
    entries: Iterator[tuple[int, int, float]]


def _split_leaf(leaves: list[Leaf], leaf: Leaf, key_hash: int) -> None:
    """Split a full leaf, which has ``key_hash``, in the middle. Equal hashes stay together."""
    length = len(leaf.key_hashes)
    middle = bisect_left(leaf.key_hashes, leaf.key_hashes[length // 2])
    if middle > 0:
        next_leaf_index = bisect_right(leaves, key_hash, key=_first_hash_of)
        leaves.insert(next_leaf_index, leaf.cut(middle, length))


class PackedIndex:
    """Maps the hashes of keys to the addresses and expiries of their entries.

    Attributes:
        leaves: By slot, in order. Each slot's first leaf begins at key hash 0.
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
        """Expand the truncated address in an index entry to the entry's full address.

        The missing high bits are inferred from the number of the newest block.
        """
        highest_address = self._numbers.last * MAX_ENTRIES + MAX_ENTRIES - 1
        return highest_address - ((highest_address - location) & _ADDRESS_MASK)

    def _search(self, leaves: list[Leaf], key: bytes) -> tuple[Leaf, int, int, int, bool]:
        """Find where the key's index entry is, or would be inserted.

        Returns:
            The leaf, the position in it, the key's two hashes, and whether the index entry exists.
        """
        key_hash, check_hash = self._hashes.hash_and_check(key)
        if len(leaves) > 1:
            leaf = leaves[bisect_right(leaves, key_hash, key=_first_hash_of) - 1]
        else:
            leaf = leaves[0]

        # Several keys may share a hash. A second hash tells them apart, and is stored in
        # `locations`, above the bits of the address.
        key_hashes = leaf.key_hashes
        position = bisect_left(key_hashes, key_hash)
        while position < len(key_hashes) and key_hashes[position] == key_hash:
            if leaf.locations[position] >> ADDRESS_BITS == check_hash:
                return leaf, position, key_hash, check_hash, True
            position += 1
        return leaf, position, key_hash, check_hash, False

    def find(self, key: bytes, slot: int) -> tuple[int, float] | None:
        """Return the address and the expiry of the key's entry, or None if it is not indexed."""
        leaves = self.leaves.get(slot)
        if not leaves:
            return None

        leaf, position, _, _, exists = self._search(leaves, key)
        if not exists:
            return None
        return self.address(leaf.locations[position]), leaf.expiries[position] + self.shift_s

    def has_any(self, keys: Iterable[tuple[bytes, int]]) -> bool:
        """Return whether any of these keys, each with its slot, is indexed."""
        leaves_by_slot = self.leaves
        for key, slot in keys:
            leaves = leaves_by_slot.get(slot)
            if leaves and self._search(leaves, key)[-1]:
                return True
        return False

    def put(self, key: bytes, slot: int, address: int, expires: float, size_bytes: int = 1) -> None:
        """Add the key to the index, or change its address and its expiry.

        An index entry is one item in each of a leaf's parallel arrays.
        """
        leaves = self.leaves.get(slot) or self.leaves.setdefault(slot, [Leaf()])
        leaf, position, key_hash, check_hash, exists = self._search(leaves, key)
        # A location packs a second hash of the key together with the entry's address.
        location = (check_hash << ADDRESS_BITS) | (address & _ADDRESS_MASK)
        expires -= self.shift_s  # the stored expiries may be on an earlier process's clock
        leaf.earliest = min(leaf.earliest, expires)

        if exists:
            # A new address may belong to a different key whose two hashes happen to be the same.
            # So hash the key's stem ("user:" for "user:7") again, on which scans rely.
            if location != leaf.locations[position]:
                leaf.stems[position] = _hash_stem(stem_of(key))
            leaf.locations[position] = location
            leaf.expiries[position] = expires
            return

        leaf.key_hashes.insert(position, key_hash)
        leaf.locations.insert(position, location)
        leaf.expiries.insert(position, expires)
        leaf.sizes.insert(position, size_class_of(size_bytes))
        leaf.stems.insert(position, _hash_stem(stem_of(key)))
        self.count += 1

        if len(leaf.key_hashes) > MAX_LEAF_ENTRIES:
            _split_leaf(leaves, leaf, key_hash)

    def learn_stem(self, key: bytes, slot: int, address: int) -> None:
        """Note the stem of the entry at this address, whose key has just been read."""
        leaves = self.leaves.get(slot)
        if leaves:
            leaf, position, _, _, exists = self._search(leaves, key)
            if exists and (leaf.locations[position] - address) & _ADDRESS_MASK == 0:
                leaf.stems[position] = _hash_stem(stem_of(key))

    def count_in(self, slot: int) -> int:
        return sum([len(leaf.stems) for leaf in self.leaves.get(slot, ())])

    def may_have_stem(self, slot: int, stem: bytes) -> bool:
        """Return False if no entry in the slot has this stem, far faster than `entries` could."""
        wanted = _STEM_HASH.pack(_hash_stem(stem))
        for leaf in self.leaves.get(slot, ()):
            stem_hashes = leaf.stems.tobytes()
            if wanted in stem_hashes or _PACKED_UNKNOWN_STEM in stem_hashes:
                return True
        return False

    def remove(self, key: bytes, slot: int) -> int:
        """Remove the key's index entry and return its address; 0 if there is none."""
        leaves = self.leaves.get(slot)
        if not leaves:
            return 0

        leaf, position, _, _, exists = self._search(leaves, key)
        if not exists:
            return 0

        del leaf.key_hashes[position], leaf.expiries[position], leaf.sizes[position]
        del leaf.stems[position]
        self.count -= 1
        return self.address(leaf.locations.pop(position))

    def pop(self, slot: int, key_hash: int, address: int) -> float:
        """Remove the entry at this address and return its expiry; UNCHECKED if there is none."""
        for leaf, start, stop in self._spans(slot, range(key_hash, key_hash + 1)):
            for position in range(start, stop):
                if self.address(leaf.locations[position]) == address:
                    self.count -= 1
                    return leaf.cut(position, position + 1).expiries[0] + self.shift_s
        return UNCHECKED

    def entry_at(self, slot: int, address: int, key_hashes: range) -> tuple[Leaf, int] | None:
        """Return the leaf and position of the entry at this address; None if hidden or absent."""
        for leaf, start, stop in self._spans(slot, key_hashes):
            for position, location in enumerate(leaf.locations[start:stop], start):
                has_address = ((location - address) & _ADDRESS_MASK) == 0
                if has_address and leaf.expiries[position] != UNCHECKED:
                    return leaf, position
        return None

    def hide(self, slot: int, address: int, key_hashes: range = ALL_KEY_HASHES) -> bool:
        """Hide the entry with this address. Return False if it was hidden already, or absent."""
        leaf_and_position = self.entry_at(slot, address, key_hashes)
        if leaf_and_position is None:
            return False

        leaf, position = leaf_and_position
        leaf.expiries[position] = UNCHECKED
        leaf.earliest = UNCHECKED
        return True

    def adopt(self, leaves: Mapping[int, list[Leaf]], shift_s: float) -> None:
        """Take over the index of an earlier process. Other slots may follow by `load`."""
        self.shift_s = shift_s
        self.leaves.update(leaves)
        for slot_leaves in leaves.values():
            for leaf in slot_leaves:
                leaf.stems = _unknown_stems(len(leaf.key_hashes))
                self.count += len(leaf.key_hashes)

    def load(self, slot: int, columns: Sequence[bytes]) -> None:
        """Load the index of a slot that is still empty, from serialized, sorted arrays."""
        if not columns:
            return

        # Load everything into one leaf. Its earliest expiry is unknown, so use the lowest there is.
        first_leaf = Leaf(earliest=UNCHECKED)
        for column, data in zip(first_leaf.columns, columns, strict=True):
            column.frombytes(data)
        key_hashes = first_leaf.key_hashes
        first_leaf.stems = _unknown_stems(len(key_hashes))
        self.count += len(key_hashes)

        # Split that leaf, by cutting off half a leaf's worth of entries from its end each time.
        # Cut before the first entry with a hash, so that entries with that hash stay together.
        later_leaves = []
        while len(key_hashes) > MAX_LEAF_ENTRIES:
            hash_at_cut = key_hashes[-MAX_LEAF_ENTRIES // 2]
            start = bisect_left(key_hashes, hash_at_cut)
            if start == 0:
                break
            later_leaves.append(first_leaf.cut(start, len(key_hashes)))
        self.leaves[slot] = [first_leaf, *reversed(later_leaves)]

    def _spans(self, slot: int, key_hashes: range) -> Iterator[tuple[Leaf, int, int]]:
        """Yield each leaf with entries in this range of hashes, and their start and stop in it."""
        leaves = self.leaves.get(slot, [])
        first_leaf = max(0, bisect_right(leaves, key_hashes.start, key=_first_hash_of) - 1)
        end_leaf = bisect_left(leaves, key_hashes.stop, key=_first_hash_of)
        for leaf in leaves[first_leaf:end_leaf]:
            start = bisect_left(leaf.key_hashes, key_hashes.start)
            stop = bisect_left(leaf.key_hashes, key_hashes.stop)
            if start < stop:
                yield leaf, start, stop

    def entries(
        self, slot: int, key_hashes: range, stems: StemFilter | None = None
    ) -> Iterator[tuple[int, int, float]]:
        """Yield key hash, address and expiry for a range of hashes. The index must not change."""
        for leaf, start, stop in self._spans(slot, key_hashes):
            positions: Iterable[int] = range(start, stop)
            if stems is not None:
                positions = compress(positions, map(stems, leaf.stems[start:stop]))

            for position in positions:
                address = self.address(leaf.locations[position])
                yield leaf.key_hashes[position], address, leaf.expiries[position] + self.shift_s

    def pick(
        self, slot: int, key_hashes: range, address_bit: int, namespace: range
    ) -> Iterator[LeafMatches]:
        """Search a range of key hashes for two kinds of entries, and yield the matches by leaf.

        An entry matches if its address has ``address_bit`` set, or if its key hash is in the range
        ``namespace``. This is much faster than testing each entry in Python. The index must not
        change during the iteration.
        """
        for leaf, start, stop in self._spans(slot, key_hashes):
            # The low bits of a location are the entry's address.
            locations = enumerate(leaf.locations[start:stop], start)
            positions = {position for position, location in locations if location & address_bit}

            # The hashes are sorted, so those in `namespace` are adjacent.
            namespace_start = bisect_left(leaf.key_hashes, namespace.start, start, stop)
            namespace_stop = bisect_left(leaf.key_hashes, namespace.stop, namespace_start, stop)
            positions.update(range(namespace_start, namespace_stop))

            yield LeafMatches(
                first_hash=leaf.key_hashes[start],
                searched=stop - start,
                entries=self._entries_at(leaf, sorted(positions)),
            )

    def _entries_at(self, leaf: Leaf, positions: list[int]) -> Iterator[tuple[int, int, float]]:
        """Yield the key hash, address and expiry of the entries at these positions of a leaf."""
        for position in positions:
            yield (
                leaf.key_hashes[position],
                self.address(leaf.locations[position]),
                leaf.expiries[position] + self.shift_s,
            )

    def unexpired(
        self, leaf: Leaf, ranges: Sequence[range], now: float
    ) -> list[tuple[int, int, int]]:
        """Return address, key hash and size class of the leaf's live entries in these ranges."""
        return self._entries_expiring_between(leaf, ranges, now - self.shift_s, math.inf)

    def expired(
        self, leaf: Leaf, ranges: Sequence[range], now: float
    ) -> list[tuple[int, int, int]]:
        """Like `unexpired`, but return the expired entries. Hidden ones are left out."""
        stored_now = now - self.shift_s
        if leaf.earliest > stored_now:
            return []
        return self._entries_expiring_between(leaf, ranges, after=UNCHECKED, until=stored_now)

    def _entries_expiring_between(
        self, leaf: Leaf, ranges: Sequence[range], after: float, until: float
    ) -> list[tuple[int, int, int]]:
        """Return address, key hash and size class of the entries that expire in a period.

        Only the leaf's entries in these ranges of key hashes are considered. The period excludes
        ``after`` and includes ``until``, both on the clock of the stored expiries.
        """
        key_hashes = leaf.key_hashes
        entries = []
        for hash_range in ranges:
            start = bisect_left(key_hashes, hash_range.start)
            if start == len(key_hashes) or key_hashes[start] >= hash_range.stop:
                continue  # the leaf has no entry in this range

            for position in range(start, bisect_left(key_hashes, hash_range.stop)):
                if after < leaf.expiries[position] <= until:
                    address = self.address(leaf.locations[position])
                    entries.append((address, key_hashes[position], leaf.sizes[position]))
        return entries

    def hide_until_checked(self, slot: int) -> None:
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
            for position in range(start, stop):
                expires = expiries.get(self.address(leaf.locations[position]))
                if expires is not None:
                    leaf.expiries[position] = expires - self.shift_s
                    leaf.earliest = min(leaf.earliest, leaf.expiries[position])

    def cut(self, slot: int, key_hashes: range) -> list[Leaf]:
        """Remove the index entries in this range at once, and return them."""
        if key_hashes == ALL_KEY_HASHES:
            removed_leaves = self.leaves.pop(slot, [])
        else:
            removed_leaves = [
                leaf.cut(start, stop) for leaf, start, stop in self._spans(slot, key_hashes)
            ]
        self.count -= sum([len(leaf.key_hashes) for leaf in removed_leaves])
        return removed_leaves

    def prune(
        self,
        slot: int,
        leaf: Leaf,
        expired_before: float,
        existing_blocks: range,
        is_dead: Callable[[int], bool],
        keeps_unchecked: bool = False,
    ) -> list[int]:
        """Remove a leaf's expired and dead index entries, and return their addresses.

        Args:
            slot: The leaf's slot.
            leaf: The leaf to prune.
            expired_before: Index entries that have expired by this time are removed.
            existing_blocks: The numbers of blocks whose index entries are known not to be dead.
            is_dead: Tells whether the entry at any other address is dead.
            keeps_unchecked: Keep the index entries whose expiry is UNCHECKED. They only look
                expired because they are hidden until their owner confirms that they are current.
        """
        stored_cutoff = expired_before - self.shift_s  # on the clock of the stored expiries
        first_address = existing_blocks.start * MAX_ENTRIES
        address_count = len(existing_blocks) * MAX_ENTRIES

        dead_positions = []
        items = zip(leaf.locations, leaf.expiries, strict=True)
        for position, (location, expires) in enumerate(items):
            is_expired = expires <= stored_cutoff and not (keeps_unchecked and expires == UNCHECKED)

            # Hot path: call `is_dead` only for an address outside `existing_blocks`. One comparison
            # tests both ends of that range, because the mask wraps a negative offset around to a
            # very large one. The mask also removes the second hash from the location's high bits.
            offset_in_range = (location - first_address) & _ADDRESS_MASK
            may_be_dead = offset_in_range >= address_count
            if is_expired or (may_be_dead and is_dead(self.address(location))):
                dead_positions.append(position)

        addresses = [self.address(leaf.locations[position]) for position in dead_positions]
        for position in reversed(dead_positions):
            del (
                leaf.key_hashes[position],
                leaf.locations[position],
                leaf.expiries[position],
                leaf.sizes[position],
                leaf.stems[position],
            )
        self.count -= len(dead_positions)
        leaf.earliest = min(leaf.expiries, default=math.inf)

        # An empty leaf is removed, except for the slot's first one, which begins at hash 0.
        if leaf.first != 0 and not leaf.key_hashes:
            self.leaves[slot].remove(leaf)
        return addresses
