"""The node's caps, scaled down so that small worlds reach them, and which of them were reached."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

KIB = 1024

# By module below `tiercluster.node`. A name that the module does not have is an error.
CAPS = {
    "entries.backpressure.MOST_LENT_BYTES": 64 * KIB,
    "entries.block_reads.MAX_HELD_BYTES": 16 * KIB,
    "entries.block_walk.BLOCKS": 4,
    "entries.block_writer.MESSAGE_BYTES": 8 * KIB,
    "entries.block_writer.MOST_LEAVING_BYTES": 32 * KIB,
    "entries.tiering.FULL_LEAVING_BYTES": 16 * KIB,
    "entries.clears.MOST_MARKS": 3,
    "entries.cold_queue.BATCH": 4,
    "entries.cold_queue.WINDOW": 4,
    "entries.packed.MAX_RETIMED": 8,
    "entries.packed_index.MOST_WORDS": 2,
    "entries.scans.ENTRIES_A_CALL": 150,
    "redis.lane.MAX_RUNNING": 2,
    "redis.lane.MAX_OUTPUT_BYTES": 4 * KIB,
    "replication.backfill.MOST_AHEAD_BYTES": 8 * KIB,
    "replication.backfill.MOST_READING": 4,
    "replication.stream.MAX_BYTES": 64 * KIB,
    "replication.stream.MESSAGE_BYTES": 4 * KIB,
    "replication.stream.MESSAGE_OPS": 8,
    "replication.stream.WINDOW": 8,
}


class Cap(int):
    """A number that notes its name in ``reached`` when something as large is compared with it, or
    when it is used up as a budget. So the node needs no counter for the simulation's sake."""

    name: str
    reached: set[str]

    def __new__(cls, value: int, name: str, reached: set[str]) -> Cap:
        cap = super().__new__(cls, value)
        cap.name, cap.reached = name, reached
        return cap

    def _meets(self, other: int) -> int:
        if other >= int(self):
            self.reached.add(self.name)
        return int(self)

    def __lt__(self, other: int) -> bool:
        return self._meets(other) < other

    def __le__(self, other: int) -> bool:
        return self._meets(other) <= other

    def __gt__(self, other: int) -> bool:
        return self._meets(other) > other

    def __ge__(self, other: int) -> bool:
        return self._meets(other) >= other

    def __eq__(self, other: object) -> bool:
        return isinstance(other, int | float) and self._meets(int(other)) == other

    def __hash__(self) -> int:
        return int(self)

    def __add__(self, other: int) -> int:
        return Cap(int(self) + other, self.name, self.reached)

    def __sub__(self, other: int) -> int:
        return Cap(self._meets(other) - other, self.name, self.reached)


@contextmanager
def small_caps(reached: set[str]) -> Iterator[None]:
    """Every cap has its small value, also in the modules that have imported it."""
    with ExitStack() as stack:
        for name, value in CAPS.items():
            path, _, constant = name.rpartition(".")
            original = getattr(importlib.import_module(f"tiercluster.node.{path}"), constant)
            for module in _users(f"tiercluster.node.{path}", constant, original):
                stack.enter_context(patch.object(module, constant, Cap(value, name, reached)))
        yield


def _users(home: str, constant: str, original: int) -> list[object]:
    """Python shares small numbers, so for them being the same object proves no import."""
    if original <= 256:
        return [sys.modules[home]]
    modules = [m for name, m in sys.modules.items() if name.startswith("tiercluster.node.")]
    return [module for module in modules if vars(module).get(constant) is original]
