"""Estimates the bytes of entries in slots, from which `View.repair` tells what is left to copy.

No node knows what it lacks. But keys are spread evenly, so an incomplete slot will grow to about
the size of a complete one.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.tables.packed_index import SIZES, Leaf
from tiercluster.node.store.tiers.entry import OVERHEAD_BYTES

SAMPLED_SLOTS = 128
SAMPLED_ENTRIES = 32  # of each of those, in each index


def bytes_in_slots(store: EntryStore, slots: Sequence[int]) -> int:
    """Return about how many bytes of keys and values the node has in these slots."""
    if not slots:
        return 0
    sample = slots[:: len(slots) // SAMPLED_SLOTS + 1]
    size_bytes = _bytes_only_in_hot(store, sample)
    for index in store.packed.index, store.ledger_index.index:
        size_bytes += sum(
            [_bytes_in(index.leaves[slot]) for slot in sample if slot in index.leaves]
        )
    return round(size_bytes * len(slots) / len(sample))


def _bytes_only_in_hot(store: EntryStore, slots: Sequence[int]) -> float:
    """Estimate the bytes of keys and values in these slots that are only in the hot tier.

    Memory overhead is not counted, nor are entries that are also in the ledger. The first key of
    each slot is taken as representative of the slot.
    """
    hot = store.hot.policy
    count = 0
    for slot in slots:
        keys = store.directory.positions[slot]
        if keys and not store.ledger_index.find(next(iter(keys)), slot):
            count += len(keys)
    return count * (hot.size_bytes / max(hot.count, 1) - OVERHEAD_BYTES)


def _bytes_in(leaves: Sequence[Leaf]) -> float:
    count = sum([len(leaf.sizes) for leaf in leaves])
    sizes = [SIZES[size] for leaf in leaves for size in leaf.sizes[:: count // SAMPLED_ENTRIES + 1]]
    return count * fmean(sizes) if sizes else 0.0
