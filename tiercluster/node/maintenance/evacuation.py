"""Moves the entries of a tier in memory to the next one, in slices and under a limit."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.node.entries.block_writer import BlockWriter
from tiercluster.node.entries.store import EntryStore
from tiercluster.node.entries.tiering import Tiering
from tiercluster.node.tiers.entry import COLD


class Evacuation(Protocol):
    @property
    def moved(self) -> int: ...  # entries

    def step(self, allowance: int, now: float) -> None:
        """Begin to move about ``allowance`` bytes."""

    @property
    def is_done(self) -> bool:
        """Whether nothing is left that can be moved."""


class HotEvacuation:
    """Packs the entries of hot, most frequently read first."""

    def __init__(self, store: EntryStore, tiering: Tiering) -> None:
        self._store = store
        self._tiering = tiering
        # A snapshot: keys that arrive later stay behind.
        self._order: Iterator[bytes] | None = iter(list(store.hot.policy.hottest_first()))
        self._moved = 0

    @property
    def moved(self) -> int:
        return self._moved

    def step(self, allowance: int, now: float) -> None:
        while self._order is not None and allowance > 0 and not self._tiering.is_full:
            key = next(self._order, None)
            if key is None:
                self._order = None
            elif entry := self._store.directory.get(key, slot := slot_of(key)):  # else it has left
                allowance -= entry.cost
                if not self._store.clean(entry, slot, now):
                    self._moved += self._tiering.demote(entry, slot, now)
        self._tiering.make_room(now)

    @property
    def is_done(self) -> bool:
        return self._order is None


class WarmEvacuation:
    """Writes the blocks of warm to the disk."""

    def __init__(self, store: EntryStore, writer: BlockWriter) -> None:
        self._blocks = store.packed.warm.blocks
        self._tier_health = store.tier_health
        self._writer = writer
        self._written_before = writer.written

    @property
    def moved(self) -> int:
        return self._writer.written - self._written_before

    def step(self, allowance: int, now: float) -> None:
        self._blocks.seal()
        self._writer.write(self._blocks.size_bytes, now)

    @property
    def is_done(self) -> bool:
        return not self._blocks.size_bytes or COLD not in self._tier_health.writable
