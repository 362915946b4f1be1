"""Counts the hits and misses that `Client.stats` reports."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class LookupCounts:
    """How many of the values that the user has asked for were found, and how many were not.

    The counting is done where the outcome of a user's call is known, and not in a connection. One
    call may make several reads, such as those of tag tokens, and may reject a value that was found.
    """

    hits: int = 0
    misses: int = 0

    def count(self, *, is_hit: bool) -> None:
        if is_hit:
            self.hits += 1
        else:
            self.misses += 1

    def count_many(self, *, hits: int, total: int) -> None:
        self.hits += hits
        self.misses += total - hits
