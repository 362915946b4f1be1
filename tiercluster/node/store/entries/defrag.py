"""Defragments memory by replacing entries with copies, so that empty pages can be given back.

When most entries of one size leave, those that stay pin the pages of all. An object cannot be
moved, but it can be replaced by a copy. Both allocators put that into a hole: CPython's fills one
pool of 16 KiB after the other, and the C library's takes the smallest hole that fits. So one copy
of each object packs them, whatever share of them has stayed.

Nothing changes but addresses, and the order of a slot's keys. Anything may happen at a `yield`: no
position and no value is carried across one.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator

from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.store.tiers.hot import LARGE_SLOT_KEYS

from .entry_store import EntryStore

MAX_POOLED_BYTES = 512 - sys.getsizeof(b"")  # the longest bytes in a pool
MIN_UNCOPIED_BYTES = 2**16  # from here on, the holes beside a value are nearly all whole pages
MAX_RETAINED_BYTES = 2**19  # of originals: the C library hands out the last freed places first
KEYS_PER_STEP = 16  # between two yields


def defragment(store: EntryStore) -> Iterator[None]:
    """Defragment memory, by replacing the entries and indexes with fresh copies.

    The copies lie close together, so Python can give the old pages back to the system. The
    generator yields after each step, which takes well under a millisecond.
    """
    copier = _Copier()
    positions_by_slot = store.hot_index.positions
    packed = store.packed

    for slot in range(SLOTS):
        # Copy the slot's entries in the hot tier.
        keys = list(positions_by_slot[slot])
        while keys:
            for key in keys[-KEYS_PER_STEP:]:
                _reallocate_entry(store, key, slot, copier)
            del keys[-KEYS_PER_STEP:]
            yield

        # Rebuild the slot's indexes too, because dicts and arrays keep their memory when their
        # items are removed one by one. A very large dict would take too long to copy.
        if len(positions_by_slot[slot]) <= LARGE_SLOT_KEYS:
            positions_by_slot[slot] = dict(positions_by_slot[slot])
        for leaf in packed.index.leaves.get(slot, [])[:]:  # each leaf is a set of small arrays
            leaf.shrink()
            yield

    # Finally, reallocate the compressed blocks of the warm tier.
    for number in range(packed.warm.blocks.first, packed.block_numbers.last + 1):
        block = packed.warm.blocks.by_number.get(number)
        if block:
            block.reallocate(copier.copy)
        yield


def _reallocate_entry(store: EntryStore, key: bytes, slot: int, copier: _Copier) -> None:
    """Replace the key, position and value objects of a hot-tier entry with equal copies."""
    hot = store.hot
    positions = store.hot_index.positions[slot]
    position = positions.pop(key, 0)
    if position:
        key = copier.copy(key)
        position = position + 0  # a sum is a new object
        positions[key] = position
        hot.values[position] = copier.copy(hot.values[position])
        hot.policy.replace(key, position)


class _Copier:
    """Copies bytes objects into free holes in memory."""

    def __init__(self) -> None:
        self._originals: list[bytes] = []
        self._original_bytes = 0

    def copy(self, original: bytes) -> bytes:
        """Return an equal object at a new address, or the same object if it is large."""
        size_bytes = len(original)
        if size_bytes >= MIN_UNCOPIED_BYTES:
            return original

        # Keep the original alive for a while. The C library reuses the most recently freed memory
        # first, so the next copy would otherwise land where this original was.
        if size_bytes > MAX_POOLED_BYTES:  # Python allocates smaller objects itself
            if self._original_bytes > MAX_RETAINED_BYTES:
                self._originals = []
                self._original_bytes = 0
            self._originals.append(original)
            self._original_bytes += size_bytes

        return b"".join((original, b""))  # a slice or a sum would be the same object
