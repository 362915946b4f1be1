"""The age of near copies: the time from a write's acknowledgement to a read that missed it.

ages.acknowledge(key, number, at);  age = ages.age(key, started, value)
"""

from __future__ import annotations

from bisect import bisect_right


class Ages:
    """Each key has one writer, whose numbers grow. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._numbers: dict[str, list[int]] = {}
        self._times: dict[str, list[float]] = {}

    def acknowledge(self, key: str, number: int, at: float) -> None:
        """``number`` was acknowledged ``at`` this time; one writer a key, in order."""
        # The time first: a reader in another thread may look in between.
        self._times.setdefault(key, []).append(at)
        self._numbers.setdefault(key, []).append(number)

    def age(self, key: str, started: float, number: int | None) -> float:
        """For how many seconds the value had been overwritten when its read ``started``; 0.0 if it
        was the newest or the read missed."""
        numbers = self._numbers.get(key, [])
        if number is None:
            return 0.0
        following = bisect_right(numbers, number)
        if following >= len(numbers):
            return 0.0
        return max(0.0, started - self._times[key][following])
