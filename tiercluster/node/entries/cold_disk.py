"""The store on the disk, as the shard knows it."""

from __future__ import annotations

from tiercluster.node.tiers.warm import LARGEST_SHARE

DUE_SHARE = 32  # the oldest 1 / DUE_SHARE of a full disk is due for eviction
MOST_DUE_BYTES = 256 * 2**20


class ColdDisk:
    """``first`` is the first block of the current generation, ``oldest`` the oldest that the store
    still has. Blocks before ``hand`` have had their `second_chance`."""

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity = capacity_bytes  # in force now
        self.largest = capacity_bytes // LARGEST_SHARE
        self.size_bytes = 0
        self.generation = 0
        self.first = self.oldest = 1
        self.newest = self.hand = 0
        self._entries = self._bytes = 0.0  # written; decays over about one disk's worth

    def note_written(self, entries: int, size_bytes: int) -> None:
        kept = self.capacity / (self.capacity + size_bytes)
        self._entries, self._bytes = self._entries * kept + entries, self._bytes * kept + size_bytes

    @property
    def entry_bytes(self) -> float:
        """The average size of an entry on disk; 0 until this process has written one."""
        return self._bytes / self._entries if self._entries else 0.0

    @property
    def due_bytes(self) -> int:
        """The bytes about to be evicted; above 0 the disk counts as full."""
        return self.size_bytes - self.capacity + min(self.capacity // DUE_SHARE, MOST_DUE_BYTES)

    def __contains__(self, number: int) -> bool:
        return self.first <= number <= self.newest and number >= self.oldest
