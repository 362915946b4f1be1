"""The node's caps, scaled down so that small worlds reach them, and which of them were reached."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice
from types import ModuleType
from typing import Any
from unittest.mock import patch

from tiercluster.node.peers.replication import stream

KIB = 1024

# By module below `tiercluster.node`. A name that the module does not have is an error.
CAPS = {
    "cold.ledger.LOADED_ROWS": 3,
    "store.entries.tiering.LENT_WHILE_OUT_BYTES": 16 * KIB,
    "memory_budget.MAX_DISK_QUEUE_BYTES": 128 * KIB,
    "memory_budget.MAX_DISK_READ_BYTES": 32 * KIB,
    "store.entries.block_reads.ENTRIES_PER_TURN": 8,
    "store.entries.block_reads.BYTES_PER_TURN": 8 * KIB,
    "store.entries.block_reads.SMALL_PORTION_BYTES": 2 * KIB,
    "store.entries.block_writer.MESSAGE_BYTES": 8 * KIB,
    "store.entries.clears.MAX_TOMBSTONES": 2,
    "store.entries.cold_queue.MAX_BATCH_ENTRIES": 4,
    "store.entries.cold_queue.BATCH_BYTES": 8 * KIB,
    "store.entries.cold_queue.MAX_READS_IN_FLIGHT": 4,
    "store.entries.cold_queue.MAX_BYTES_IN_FLIGHT": 32 * KIB,
    "store.entries.lookup.MAX_UNPACKED_BYTES": 8 * KIB,
    "store.tables.packed_index.MAX_LEAF_ENTRIES": 4,
    "store.entries.tiering.MAX_QUEUED_FOR_DISK_BYTES": 12 * KIB,
    "store.entries.tiering.MAX_DEMOTED": 8,
    "store.entries.walk.PAGE_ENTRIES": 16,
    "store.entries.walk.PAGE_CHECKS": 24,
    "store.ledger.orphans.PAGE_ROWS": 4,
    "store.ledger.ledger_table.MAX_DEFERRED": 12,
    "store.ledger.ledger_table.MAX_UNPERSISTED": 32,
    "store.ledger.ledger_table.MAX_LAG_BYTES": 6 * KIB,
    "store.ledger.ledger_table.MAX_PENDING_BYTES": 16 * KIB,
    "store.ledger.ledger_table.MAX_READ_ROWS": 4,
    "store.ledger.pace.MIN_ROWS": 2,
    "store.ledger.pace.MAX_ROWS": 4,
    "store.ledger.writer.MAX_HELD": 8,
    "store.ledger.writer.MAX_HELD_BYTES": 16 * KIB,
    "access.backpressure.MAX_OUTPUT_BYTES": 4 * KIB,
    "peers.replication.backfill.MAX_AHEAD_BYTES": 8 * KIB,
    "peers.replication.sender.MAX_UNREPLICATED_BYTES": 48 * KIB,
    "peers.replication.stream.MAX_BYTES": 64 * KIB,
    "peers.replication.stream.MESSAGE_BYTES": 4 * KIB,
    "peers.replication.stream.MAX_MESSAGE_OPS": 8,
    "peers.replication.stream.WINDOW": 8,
}


class Cap(int):
    """A limit that adds its name to ``reached`` when it is reached.

    That happens when a number at least as large is compared with it, or when it is used up as a
    budget. So the node needs no counter for the simulation's sake.
    """

    name: str
    reached: set[str]

    def __new__(cls, value: int, name: str, reached: set[str]) -> Cap:
        cap = super().__new__(cls, value)
        cap.name = name
        cap.reached = reached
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

    __radd__ = __add__

    def __sub__(self, other: int) -> int:
        return Cap(self._meets(other) - other, self.name, self.reached)

    def __floordiv__(self, other: int) -> int:
        return Cap(int(self) // other, f"{self.name} / {other}", self.reached)


@contextmanager
def small_caps(reached: set[str]) -> Iterator[None]:
    """Patch every cap to its small value, also where it is imported or is a field's default."""
    with ExitStack() as stack:
        for name, value in CAPS.items():
            path, _, constant = name.rpartition(".")
            original = getattr(importlib.import_module(f"tiercluster.node.{path}"), constant)
            cap = Cap(value, name, reached)
            for module in _users(constant, original):
                stack.enter_context(patch.object(module, constant, cap))
                for init in _inits(module, original):
                    defaults = tuple(
                        cap if default is original else default for default in init.__defaults__
                    )
                    stack.callback(setattr, init, "__defaults__", init.__defaults__)
                    init.__defaults__ = defaults
        stack.enter_context(patch.object(stream, "islice", _islice))
        yield


def _islice(messages: Collection[Any], window: int) -> Iterator[Any]:
    """Slice like `islice`, but compare the length with the window, so that a `Cap` notices."""
    return islice(messages, min(window, len(messages)))


def _users(constant: str, original: int) -> list[ModuleType]:
    modules = [m for name, m in sys.modules.items() if name.startswith("tiercluster.node.")]
    return [module for module in modules if vars(module).get(constant) is original]


def _inits(module: ModuleType, original: int) -> list[Any]:
    """Return the constructors in this module that have this very object as a default."""
    inits = [
        vars(value).get("__init__") for value in vars(module).values() if isinstance(value, type)
    ]
    return [
        init
        for init in inits
        if any(default is original for default in getattr(init, "__defaults__", None) or ())
    ]
