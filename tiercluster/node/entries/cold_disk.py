"""The store on the disk, as the shard knows it."""

from __future__ import annotations

from tiercluster.node.tiers.warm import LARGEST_SHARE


class ColdDisk:
    """``first`` is the first block of the
    present generation, ``oldest`` the oldest that the store still has."""

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity = capacity_bytes  # in force now
        self.largest = capacity_bytes // LARGEST_SHARE
        self.size_bytes = 0
        self.generation = 0
        self.first = self.oldest = 1
        self.newest = 0

    def __contains__(self, number: int) -> bool:
        return self.first <= number <= self.newest and number >= self.oldest
