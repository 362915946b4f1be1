"""Moves the entries in memory closer together, so that the holes between them can be given back.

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
from tiercluster.node.store.tiers.hot import CROWDED_KEYS

from .entry_store import EntryStore

SMALL = 512 - sys.getsizeof(b"")  # the longest bytes in a pool
LARGE = 2**16  # from here on, the holes beside a value are nearly all whole pages
HELD_BYTES = 2**19  # of originals: the C library hands out the last freed places first
STEP_KEYS = 16  # between two yields


def defragment(store: EntryStore) -> Iterator[None]:
    """Defragment memory by reallocating the objects of the memory tiers and of the index.

    The generator yields after each step, which takes well under a millisecond.
    """
    copier = _Copier()
    by_slot = store.directory.positions
    packed = store.packed
    for slot in range(SLOTS):
        keys = list(by_slot[slot])
        while keys:
            for key in keys[-STEP_KEYS:]:
                _move(store, key, slot, copier)
            del keys[-STEP_KEYS:]
            yield
        # Neither a dict nor an array becomes smaller when its items leave one by one.
        if len(by_slot[slot]) <= CROWDED_KEYS:
            by_slot[slot] = dict(by_slot[slot])
        for leaf in packed.index.leaves.get(slot, [])[:]:
            leaf.shrink()
            yield
    for number in range(packed.warm.blocks.first, packed.numbers.last + 1):
        if block := packed.warm.blocks.by_number.get(number):
            block.reallocate(copier.copy)
        yield


def _move(store: EntryStore, key: bytes, slot: int, copier: _Copier) -> None:
    hot = store.hot
    positions = store.directory.positions[slot]
    if position := positions.pop(key, 0):
        key = copier.copy(key)
        position = position + 0  # a sum is a new object
        positions[key] = position
        hot.values[position] = copier.copy(hot.values[position])
        hot.policy.replace(key, position)


class _Copier:
    def __init__(self) -> None:
        self._held: list[bytes] = []
        self._held_bytes = 0

    def copy(self, old: bytes) -> bytes:
        size = len(old)
        if size >= LARGE:
            return old
        if size > SMALL:
            if self._held_bytes > HELD_BYTES:
                self._held = []
                self._held_bytes = 0
            self._held.append(old)
            self._held_bytes += size
        return b"".join((old, b""))  # a slice or a sum would be the same object
