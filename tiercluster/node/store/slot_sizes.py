"""Estimates how many bytes a node has in some slots, to report how much a repair has yet to copy.

No node knows what it lacks. But keys are spread evenly, so an incomplete slot will grow to about
the size of a complete one.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.tables.packed_index import BYTES_BY_SIZE_CLASS, Leaf
from tiercluster.node.store.tiers.entry import OVERHEAD_BYTES

SAMPLED_SLOTS = 128
SAMPLED_ENTRIES = 32  # of each of those, in each index


def bytes_in_slots(store: EntryStore, slots: Sequence[int]) -> int:
    """Return about how many bytes of keys and values the node has in these slots.

    To be quick, this measures a sample of the slots, and scales the result up.
    """
    if not slots:
        return 0

    stride = len(slots) // SAMPLED_SLOTS + 1
    sampled_slots = slots[::stride]
    sampled_bytes = _bytes_only_in_hot(store, sampled_slots)
    for index in (store.packed.index, store.ledger_index.index):
        sampled_bytes += sum(
            [_bytes_in_leaves(index.leaves[slot]) for slot in sampled_slots if slot in index.leaves]
        )
    return round(sampled_bytes * len(slots) / len(sampled_slots))


def _bytes_only_in_hot(store: EntryStore, slots: Sequence[int]) -> float:
    """Estimate the bytes of keys and values in these slots that are only in the hot tier.

    Persistent entries are also in the ledger on the disk, and are not counted. To be quick, each
    slot's first key decides whether all of its entries count as persistent.
    """
    entry_count = 0
    for slot in slots:
        keys = store.hot_index.positions[slot]
        if not keys:
            continue
        first_key = next(iter(keys))
        if store.ledger_index.find(first_key, slot) is None:
            entry_count += len(keys)

    hot = store.hot.policy
    average_bytes = hot.size_bytes / max(hot.count, 1) - OVERHEAD_BYTES
    return entry_count * average_bytes


def _bytes_in_leaves(leaves: Sequence[Leaf]) -> float:
    """Estimate the bytes of the entries in these leaves of an index, from a sample of them."""
    entry_count = sum([len(leaf.sizes) for leaf in leaves])
    stride = entry_count // SAMPLED_ENTRIES + 1
    sampled_sizes = [
        BYTES_BY_SIZE_CLASS[size_class] for leaf in leaves for size_class in leaf.sizes[::stride]
    ]
    if not sampled_sizes:
        return 0.0
    return entry_count * fmean(sampled_sizes)
