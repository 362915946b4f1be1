"""Which packed entries were read since they were packed: a bit for each address."""

from __future__ import annotations

from array import array
from collections.abc import Iterator

from tiercluster.node.tiers.blocks import MOST_ENTRIES

PAGE_BLOCKS = 256
PAGE_BYTES = 8 * PAGE_BLOCKS + 150


class ReadMarks:
    """A word for each block, in pages that exist only where something was read."""

    __slots__ = ("_pages", "_pruned_to")

    def __init__(self) -> None:
        self._pages: dict[int, array[int]] = {}
        self._pruned_to = 0

    @property
    def size_bytes(self) -> int:
        return len(self._pages) * PAGE_BYTES

    def mark(self, address: int) -> bool:
        """Mark the entry as read; True if it was already."""
        number, bit = address // MOST_ENTRIES, 1 << address % MOST_ENTRIES
        page = self._pages.get(number // PAGE_BLOCKS)
        if page is None:
            page = self._pages[number // PAGE_BLOCKS] = array("Q", (0,)) * PAGE_BLOCKS
        word = page[number % PAGE_BLOCKS]
        page[number % PAGE_BLOCKS] = word | bit
        return word & bit != 0

    def clear(self, address: int) -> None:
        number = address // MOST_ENTRIES
        page = self._pages.get(number // PAGE_BLOCKS)
        if page is not None:
            page[number % PAGE_BLOCKS] &= ~(1 << address % MOST_ENTRIES)

    def in_block(self, number: int) -> Iterator[int]:
        """The marked addresses of a block."""
        page = self._pages.get(number // PAGE_BLOCKS)
        word = page[number % PAGE_BLOCKS] if page is not None else 0
        while word:
            yield number * MOST_ENTRIES + (word & -word).bit_length() - 1
            word &= word - 1

    @property
    def has_grown(self) -> bool:
        """Whether enough pages were added to justify a `prune`."""
        return len(self._pages) > self._pruned_to + self._pruned_to // 4

    def prune(self, on_disk: range, newest: range) -> None:
        """Keep only the pages of these blocks; ``newest`` must end with the latest block."""
        first, last = on_disk.start // PAGE_BLOCKS, (on_disk.stop - 1) // PAGE_BLOCKS
        young = newest.start // PAGE_BLOCKS
        for at in [at for at in self._pages if at < young and not first <= at <= last]:
            del self._pages[at]
        self._pruned_to = len(self._pages)
