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
        self._rate = self.at(now) + amount / self._window_s
        self._added_at = now

    def at(self, now: float) -> float:
        return self._rate * exp(min(self._added_at - now, 0.0) / self._window_s)
