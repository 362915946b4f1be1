"""Drops the index words of blocks that are gone, a few thousand at a time.

Such a word finds nothing, so this only frees memory. A new pass starts only if blocks have been
removed since the last one began: an idle node does no work, however much its disk holds.
"""

from __future__ import annotations

from collections.abc import Iterator

from .packed import PackedEntries

STEP_WORDS = 2500  # about 0.3 ms
ARRAY_WORDS = 40  # the fixed cost of an array, in words


class IndexPruning:
    def __init__(self, packed: PackedEntries) -> None:
        self._packed = packed
        self._round: Iterator[int] = iter(())
        self._begun_with: tuple[int, ...] = ()
        self._kept = range(0), range(0)
        self._allowance = 0

    def step(self) -> None:
        self._allowance = min(self._allowance, 0) + STEP_WORDS
        self._kept = on_disk, newest = self._packed.blocks_left()
        while self._allowance > 0 and (words := next(self._round, None)) is not None:
            self._allowance -= words + ARRAY_WORDS
        gone = on_disk.start, newest.start - on_disk.stop, self._packed.index_size.slots
        if self._allowance > 0 and gone != self._begun_with:
            self._round, self._begun_with = self._arrays(), gone

    def _arrays(self) -> Iterator[int]:
        """Prune one array after the other. The index may change between any two."""
        indexes = self._packed.indexes
        for namespace, index in list(indexes.items()):
            for slot in list(index.slots):
                at = 0
                while at < index.arrays(slot):
                    yield index.prune(slot, at, *self._kept)
                    at += 1
            if not index.slots:
                del indexes[namespace]
