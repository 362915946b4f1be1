"""Amounts per second, averaged over the recent past. Pure; times are monotonic seconds."""

from __future__ import annotations

from math import exp, inf


class RecentRate:
    """An amount per second, as an exponential average over about ``window_s``."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._rate = 0.0
        self._added_at = -inf

    def add(self, amount: float, now: float) -> None:
        """Add an amount that has occurred at ``now``."""
        self._rate = self.at(now) + amount / self._window_s
        self._added_at = now

    def at(self, now: float) -> float:
        """Return the rate per second, which decays while nothing is added."""
        elapsed_s = max(now - self._added_at, 0.0)
        return self._rate * exp(-elapsed_s / self._window_s)
