"""Tracks which compressed blocks have persistent entries that still wait for their rows.

Such an entry shares its block with ordinary ones, and the log evicts blocks whatever their entries
are worth. This table lets the log wait for the ledger instead, and names the entries that go down
with a block all the same.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import NamedTuple

from tiercluster.node.common.blocks import MAX_ENTRIES

ENTRY_BYTES = 250  # of memory for an entry of the table


class WaitingEntry(NamedTuple):
    """A persistent entry in a compressed block, with the worth that its row will have."""

    address: int
    key: bytes
    version: int
    worth: int


class WaitingEntries:
    """The live persistent entries in compressed blocks, by block.

    A block's *offset* is the number of bytes that had been written to the log before the block.
    """

    def __init__(self) -> None:
        self.count = 0
        self._by_block: dict[int, dict[int, WaitingEntry]] = {}  # by block number and address
        self._offsets = OrderedDict[int, int]()  # of the blocks in the log, the oldest first

    @property
    def size_bytes(self) -> int:
        return self.count * ENTRY_BYTES

    def add(self, entry: WaitingEntry) -> None:
        entries = self._by_block.setdefault(entry.address // MAX_ENTRIES, {})
        entries[entry.address] = entry
        self.count += 1

    def remove(self, address: int) -> None:
        """Forget the entry at this address, if it is in the table."""
        block_number = address // MAX_ENTRIES
        entries = self._by_block.get(block_number)
        if entries is None or address not in entries:
            return

        del entries[address]
        self.count -= 1
        if not entries:
            self.take_block(block_number)

    def take_block(self, block_number: int) -> list[WaitingEntry]:
        """Forget a block, and return the waiting entries that it had."""
        entries = self._by_block.pop(block_number, {})
        self._offsets.pop(block_number, None)
        self.count -= len(entries)
        return list(entries.values())

    def note_written(self, block_number: int, offset: int) -> None:
        """Record that a block has moved from memory to the log."""
        if block_number in self._by_block:
            self._offsets[block_number] = offset

    @property
    def oldest_block_in_log(self) -> int | None:
        """The number of the block that was written to the log first; None if there is none."""
        return next(iter(self._offsets), None)

    def written_before(self, offset: int) -> Iterator[WaitingEntry]:
        """Yield the entries of the log's blocks that begin before this offset."""
        for block_number, block_offset in self._offsets.items():
            if block_offset >= offset:
                return
            yield from self._by_block[block_number].values()
