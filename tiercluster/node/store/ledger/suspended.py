"""Tracks the persistent entries (rows) that are hidden because this node may have missed writes.

A hidden row has the expiry UNCHECKED. Its real expiry is saved, and is restored if the row's key
turns out to be unchanged.

Such rows are suspended: they are restored if their keys turn out to be unchanged, and deleted
otherwise.

    visible --a gap--> suspended --the owner's log covers the gap--> visible, or deleted if changed
                           '--the slot is backfilled, or is not to be held--> deleted

A suspended row is hidden in memory only. The disk keeps it as it is, and each header names the
suspended slots, so that a further crash loses nothing. See `replication/peering.py`.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise
from statistics import median_high
from typing import NamedTuple

from tiercluster.node.store.tables.key_hashes import fingerprint, namespace_of
from tiercluster.node.store.tables.packed_index import ADDRESS_BITS, Leaf
from tiercluster.node.store.tiers.entry import UNCHECKED
from tiercluster.operations.selectors import any_selects, prefix_of, selects

from .batches import ROW_MASK

ANY_VERSION = 2**63 - 1  # in `ChangedKeys.prefixes`: any key with that prefix may have changed
MAX_PREFIXES = 64  # that are remembered for one slot
NEWEST_COMMIT = 2**63 - 1  # in the `Baseline` of a running process

_Prefixes = tuple[tuple[bytes, int], ...]
PlainChanges = tuple[tuple[int, ...], _Prefixes]


@dataclass(slots=True)
class ChangedKeys:
    """A set of changed keys in one slot.

    Attributes:
        keys: The sorted hashes of the keys. A collision can discard a valid entry, but can never
            restore an outdated one.
        prefixes: By the selector of each prefix delete, the highest version that it covers.
    """

    keys: array[int] = field(default_factory=lambda: array("q"))
    prefixes: dict[bytes, int] = field(default_factory=dict)

    @classmethod
    def of(cls, plain: PlainChanges) -> ChangedKeys:
        """Build the set from the form that `plain` returns."""
        keys, prefixes = plain
        return cls(array("q", sorted(keys)), dict(prefixes))

    @property
    def plain(self) -> PlainChanges:
        """The changes as plain tuples, for a message or a ledger header."""
        return tuple(self.keys), tuple(self.prefixes.items())

    def __bool__(self) -> bool:
        return bool(self.keys or self.prefixes)

    def add_key(self, key_fingerprint: int) -> bool:
        """Add a key's fingerprint, and return whether it is new."""
        position = bisect_left(self.keys, key_fingerprint)
        is_new = key_fingerprint not in self.keys[position : position + 1]
        if is_new:
            self.keys.insert(position, key_fingerprint)
        return is_new

    def add_prefix(self, selector: bytes, version: int) -> None:
        """Record a prefix delete that covers all versions up to ``version``."""
        self.prefixes[selector] = max(version, self.prefixes.get(selector, 0))

    def update(self, other: ChangedKeys) -> None:
        """Add all changed keys and deleted prefixes of ``other``."""
        if not self.keys:
            self.keys = other.keys[:]
        elif other.keys and other.keys != self.keys:
            self.keys = array("q", sorted({*self.keys, *other.keys}))
        for selector, version in other.prefixes.items():
            self.add_prefix(selector, version)

    def merge_prefixes(self) -> None:
        """Shorten the list of deleted prefixes by merging similar ones into a common prefix."""
        self.prefixes = dict(_merge_similar_prefixes(tuple(sorted(self.prefixes.items()))))

    def is_certainly_deleted(self, key: bytes, version: int) -> bool:
        """Return whether a prefix delete has certainly removed this entry.

        Unlike `may_be_deleted`, this ignores merged prefixes, under which some keys may survive.
        """
        return any(
            version <= highest and selects(selector, key)
            for selector, highest in self.prefixes.items()
            if highest != ANY_VERSION
        )

    def may_be_deleted(self, key: bytes, version: int) -> bool:
        """Return whether a recorded prefix delete covers this version of the key."""
        deleted = self.prefixes.items()
        return any(version <= highest and selects(selector, key) for selector, highest in deleted)

    def has(self, key: bytes, key_fingerprint: int) -> bool:
        """Return whether the key with this fingerprint may have changed."""
        position = bisect_left(self.keys, key_fingerprint)
        return key_fingerprint in self.keys[position : position + 1] or any_selects(
            self.prefixes, key
        )


@lru_cache(maxsize=8)  # most slots have the same prefixes
def _merge_similar_prefixes(prefixes: _Prefixes) -> _Prefixes:
    """Shorten a list of prefix deletes, by merging those with similar prefixes.

    For example, "user:1" and "user:2" become "user:". Each delete is a pair: a selector, which
    describes the keys, and the highest version deleted. A merged prefix covers more keys than were
    deleted, and is marked by ANY_VERSION. Prefixes of different namespaces are never merged.
    """
    deletes = sorted(prefixes, key=lambda delete: prefix_of(delete[0]))
    sorted_prefixes = [prefix_of(selector) for selector, _ in deletes]

    # Neighbours are merged if they have at least the median number of bytes in common.
    common_lengths = [
        _common_prefix_length(first, second) for first, second in pairwise(sorted_prefixes)
    ]
    nonzero_lengths = [length for length in common_lengths if length > 0]
    min_common_length = median_high(nonzero_lengths) if nonzero_lengths else 1

    # Each delete either joins the last result, which is cut down to their common prefix, or is
    # added as a new result.
    merged = deletes[:1]
    for delete, common_length in zip(deletes[1:], common_lengths, strict=True):
        if common_length >= min_common_length:
            previous_selector, _ = merged[-1]
            common_prefix = prefix_of(previous_selector)[:common_length]
            merged[-1] = common_prefix, ANY_VERSION
        else:
            merged.append(delete)
    return tuple(merged)


def _common_prefix_length(first: bytes, second: bytes) -> int:
    """Return how many leading bytes two prefixes share; 0 if their namespaces differ."""
    if not second.startswith(namespace_of(first)):
        return 0

    for position, (first_byte, second_byte) in enumerate(zip(first, second, strict=False)):
        if first_byte != second_byte:
            return position
    return min(len(first), len(second))


class Baseline(NamedTuple):
    """The point in a slot's history up to which this node's rows are current.

    Attributes:
        version: A map version in which this node held the slot. The rows reflect every change that
            was acknowledged from then until the node left the slot's holders.
        commit: The number of the ledger's last commit, which reveals an older copy of the
            directory, such as a backup.
    """

    version: int
    commit: int = NEWEST_COMMIT


@dataclass(slots=True)
class Suspension:
    """The suspended rows of one slot, and the keys that are known to have changed.

    Attributes:
        baseline: The point up to which the oldest of these rows are up to date.
        changed: The keys whose rows must not be restored.
        hidden: Copies of the index's locations and expiries from before the rows were hidden, the
            oldest first.
        is_unverifiable: The slot's owner lacks entries, but cannot tell which keys have changed, so
            these rows cannot be restored.
    """

    baseline: Baseline
    changed: ChangedKeys = field(default_factory=ChangedKeys)
    hidden: list[tuple[array[int], array[float]]] = field(default_factory=list)
    is_unverifiable: bool = False

    @property
    def hidden_row_count(self) -> int:
        """The number of rows in the saved copies of the index."""
        return sum(len(locations) for locations, _ in self.hidden)

    def note(self, changes: ChangedKeys) -> None:
        """Record more changed keys and deleted prefixes, whose entries must not be restored.

        Similar prefixes are merged if there are more than MAX_PREFIXES.
        """
        self.changed.update(changes)
        if len(self.changed.prefixes) > MAX_PREFIXES:
            self.changed.merge_prefixes()

    def decide_restoration(self, missed: ChangedKeys | None, *, are_needed: bool) -> bool:
        """Return whether to restore the rows. See `LedgerTable.decide_on_suspended_rows`."""
        self.is_unverifiable = missed is None
        if missed is None or not are_needed:
            return False
        self.note(missed)
        return True

    def save_expiries(self, leaves: Iterable[Leaf]) -> None:
        """Save the expiries of rows that are about to be hidden."""
        for leaf in leaves:
            if leaf.expiries.count(UNCHECKED) < len(leaf.expiries):
                self.hidden.append((leaf.locations[:], leaf.expiries[:]))

    def unchanged_rows(
        self, leaves: Iterable[Leaf], deleted_numbers: Container[int] = ()
    ) -> Iterator[tuple[Leaf, int, float]]:
        """Yield each hidden row whose key has not changed, with the expiry that it had before.

        Args:
            leaves: The sections of the slot's index. A row is yielded as a leaf and a position.
            deleted_numbers: The rows under a deleted prefix. They get the expiry UNCHECKED, which
                keeps them hidden.
        """
        # A location has the row's number in its low bits.
        saved_expiries = {
            location: expires
            for locations, expiries in self.hidden
            for location, expires in zip(locations, expiries, strict=True)
            if expires != UNCHECKED and location & ROW_MASK not in deleted_numbers
        }
        changed_fingerprints = set(self.changed.keys)

        for leaf in leaves:
            rows = zip(*leaf.columns, strict=True)
            for position, (key_hash, location, expires, _) in enumerate(rows):
                if expires != UNCHECKED:  # the row is not hidden
                    continue
                second_hash = location >> ADDRESS_BITS  # stored above the row's number
                if fingerprint(key_hash, second_hash) not in changed_fingerprints:
                    yield leaf, position, saved_expiries.get(location, UNCHECKED)
