"""Blocks lost with a failed or drained tier. Replicas may still have their entries."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

REMEMBERED_S = 600.0  # after that, a key that nobody has read since is a miss
MOST_RANGES = 256
_NEVER = 1 << 62


class LostBlocks:
    """Ranges of numbers, each with the time at which it is forgotten."""

    __slots__ = ("_ranges",)

    def __init__(self) -> None:
        self._ranges: deque[tuple[int, int, float]] = deque(maxlen=MOST_RANGES)

    def __len__(self) -> int:
        return len(self._ranges)

    def __contains__(self, number: int) -> bool:
        return any(first <= number <= last for first, last, _ in self._ranges)

    def add(self, numbers: Iterable[int], now: float) -> None:
        """Add block numbers, given in ascending order."""
        until = now + REMEMBERED_S
        for number in numbers:
            first, last, begun_until = self._ranges[-1] if self._ranges else (0, -1, 0.0)
            if number == last + 1 and begun_until > until - REMEMBERED_S / 10:
                self._ranges[-1] = first, number, begun_until
            else:
                self._ranges.append((number, number, until))

    def add_range(self, first: int, last: int, now: float) -> None:
        if first <= last:
            self._ranges.append((first, last, now + REMEMBERED_S))

    def expire(self, now: float) -> None:
        while self._ranges and self._ranges[0][2] <= now:
            self._ranges.popleft()

    @property
    def first(self) -> int:
        """The lowest number; above all numbers if there is none."""
        return min((first for first, _, _ in self._ranges), default=_NEVER)
