"""Saves the index of the packed entries at a clean stop, and restores it at the next start."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import cbor2

from tiercluster.node.entries.packed import PackedEntries
from tiercluster.node.entries.packed_index import PackedIndex


def saved(packed: PackedEntries, owned: bytes, version: int, wall_offset_s: float) -> bytes:
    """The serialized index of the owned slots. ``version``: that of the newest write.
    ``wall_offset_s``: the wall clock minus the monotonic clock, which expiry times use."""
    for key in list(packed.retimed):  # their expiry on disk is outdated
        packed.forget_key(key)
    indexes = {
        namespace: {slot: index.joined(slot) for slot in index.slots if owned[slot]}
        for namespace, index in packed.indexes.items()
    }
    return cbor2.dumps(
        {
            "version": version, "wall": wall_offset_s, "last": packed.numbers.last,
            "first": packed.disk.first, "newest": packed.disk.newest, "clocks": packed.clocks,
            "clears": packed.clears.saved(), "indexes": indexes,
        }
    )  # fmt: skip


def restore(
    packed: PackedEntries, index: bytes, is_mine: Callable[[int], bool], wall_offset_s: float
) -> int:
    """Restore the previous process's index for this node's slots. Return the version of its newest
    write."""
    found: dict[str, Any] = cbor2.loads(index)
    packed.numbers.last = max(packed.numbers.last, found["last"])
    packed.disk.first, packed.disk.newest = found["first"], found["newest"]
    packed.clears.restore(found["clears"])
    # Each process has its own monotonic clock.
    shift = found["wall"] - wall_offset_s
    packed.clocks = [(last, before + shift) for last, before in found["clocks"]]
    packed.clocks.append((found["last"], shift))
    for namespace, slots in found["indexes"].items():
        restored = packed.indexes.setdefault(namespace, PackedIndex(packed.index_size))
        for slot, words in slots.items():
            if is_mine(slot):
                restored.restore(slot, words)
    return int(found["version"])
