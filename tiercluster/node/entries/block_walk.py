"""Reads all blocks in steps, oldest first. Scans need this, as packed keys are not in the index."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from tiercluster.node.failures import Failure
from tiercluster.node.tiers.blocks import MOST_ENTRIES, WHOLE, Record, records_of
from tiercluster.node.tiers.entry import COLD, WARM
from tiercluster.node.tiers.warm import Blocks

from .cold_queue import PATIENCE_S, ColdQueue, Parts
from .packed import PackedEntries

BLOCKS = 32  # read in one step
LOOKS = 10_000  # block numbers tried in one step


class WalkStep(NamedTuple):
    """Entries with their addresses, including outdated ones. ``after``: the next block to read; 0
    at the end."""

    records: list[tuple[int, Record]]
    after: int


class BlockWalk:
    def __init__(self, packed: PackedEntries, queue: ColdQueue) -> None:
        self._packed = packed
        self._queue = queue

    def step(
        self, first: int, then: Callable[[WalkStep, float], None], now: float
    ) -> WalkStep | None:
        """Read some blocks from this number on. None if some are on disk: ``then`` is called when
        they have been read. Blocks that cannot be read are left out."""
        in_memory, on_disk, after = self._next(first)
        records: list[tuple[int, Record]] = []
        for number, blocks in in_memory:
            records += [
                (number * MOST_ENTRIES + ordinal, record)
                for ordinal, record in enumerate(blocks.records(number))
            ]
        if not on_disk:
            return WalkStep(records, after)

        def take(read: Parts | Failure, now: float) -> None:
            blocks = () if isinstance(read, Failure) else read
            for number, block in zip(on_disk, blocks, strict=False):
                plain = self._packed.packer.unpack(block) if block else None
                if isinstance(plain, bytes):
                    records.extend(enumerate(records_of(plain), number * MOST_ENTRIES))
            then(WalkStep(records, after), now)

        is_asked = self._queue.read(on_disk, [WHOLE] * len(on_disk), take, now, now + PATIENCE_S)
        return None if is_asked else WalkStep(records, after)

    def _next(self, first: int) -> tuple[list[tuple[int, Blocks]], list[int], int]:
        packed = self._packed
        in_memory: list[tuple[int, Blocks]] = []
        on_disk: list[int] = []
        number, last = max(first, packed.oldest), packed.numbers.last
        looks = LOOKS
        while number <= last and looks and len(in_memory) + len(on_disk) < BLOCKS:
            place = packed.place_of(number)
            if number in packed.leaving and place == COLD:
                in_memory.append((number, packed.leaving))
            elif place == WARM:
                in_memory.append((number, packed.warm.blocks))
            elif place == COLD:
                on_disk.append(number)
            number, looks = number + 1, looks - 1
        return in_memory, on_disk, number if number <= last else 0
