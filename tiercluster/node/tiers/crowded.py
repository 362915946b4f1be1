"""The hot keys of a slot that has very many, as under one hash tag, in parts for a walk.

A walk goes by a hash of the keys, their *word*, and a dict has no such order. Hashing all keys of
a slot for each page would stall the node. So they are dealt into parts by word once, over many
turns, and the parts are kept true for as long as walks use them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection
from typing import Any

CROWDED_KEYS = 8192  # in a slot; a walk hashes up to so many for a page
PART_KEYS = 1024  # a larger part is split
DEALT_KEYS = 2000  # in one step
KEPT_S = 30.0  # the parts, after their last use


def look_after(
    by_slot: list[dict[bytes, int]], word_of: Callable[[bytes], int], now: float
) -> None:
    """Make slots ready as they become crowded, while that is a small copy; free unused parts."""
    if max(map(len, by_slot)) <= CROWDED_KEYS and CrowdedRows not in map(type, by_slot):
        return  # as on most nodes; the loop takes much longer to find that out
    for slot, rows in enumerate(by_slot):
        if type(rows) is CrowdedRows:
            rows.tidy(now)
        elif len(rows) > CROWDED_KEYS:
            by_slot[slot] = CrowdedRows(rows, word_of)


def part_of(
    by_slot: list[dict[bytes, int]], slot: int, words: range, word_of: Callable[[bytes], int]
) -> tuple[Collection[bytes], range]:
    """All keys of a slot and all these words; if it is crowded, `CrowdedRows.part`."""
    if len(rows := by_slot[slot]) <= CROWDED_KEYS:
        return rows, words
    if not isinstance(rows, CrowdedRows):
        rows = by_slot[slot] = CrowdedRows(rows, word_of)
    return rows.part(words)


class CrowdedRows(dict[bytes, int]):
    """Rows by key. Change them only by assignment and `pop`."""

    def __init__(self, rows: dict[bytes, int], word_of: Callable[[bytes], int]) -> None:
        super().__init__(rows)
        self._word_of = word_of
        self._parts: list[set[bytes]] = []  # none while no walk is here
        self._firsts: list[int] = []  # the word at which each part begins
        self._undealt: list[bytes] = []
        self._is_used, self._kept_until = False, 0.0

    def __setitem__(self, key: bytes, row: int) -> None:
        super().__setitem__(key, row)
        if self._parts:
            self._deal(key)

    def pop(self, key: bytes, *default: Any) -> Any:
        if self._parts:
            self._parts[self._index(self._word_of(key))].discard(key)
        return super().pop(key, *default)

    def part(self, words: range) -> tuple[Collection[bytes], range]:
        """The part in which these words begin, and those of them that it covers. Both are empty
        while the parts are being made: ask again."""
        self._is_used = True
        if not self._parts:
            self._parts, self._firsts, self._undealt = [set()], [0], list(self)
        if self._undealt:
            for key in filter(self.__contains__, self._undealt[-DEALT_KEYS:]):
                self._deal(key)
            del self._undealt[-DEALT_KEYS:]
            return (), words[:0]
        at = self._index(words.start)
        stop = min([words.stop, *self._firsts[at + 1 : at + 2]])
        return self._parts[at], range(words.start, stop)

    def tidy(self, now: float) -> None:
        if self._is_used:
            self._is_used, self._kept_until = False, now + KEPT_S
        elif self._parts and now >= self._kept_until:
            self._parts, self._firsts, self._undealt = [], [], []

    def _index(self, word: int) -> int:
        return bisect_right(self._firsts, word) - 1

    def _deal(self, key: bytes) -> None:
        at = self._index(self._word_of(key))
        part = self._parts[at]
        part.add(key)
        if len(part) > PART_KEYS:
            words = dict(zip(part, map(self._word_of, part), strict=True))
            middle = sorted(words.values())[len(words) // 2]
            if lower := {key for key, word in words.items() if word < middle}:
                self._parts[at : at + 1] = lower, part - lower
                self._firsts.insert(at + 1, middle)
