"""A tier's latency: a cheap estimate of the 95th percentile over the last few seconds.

Durations go into a histogram with four buckets per power of two (at most 25 % wide), kept in two
half windows so that old samples expire. Pure; times are monotonic seconds.
"""

from __future__ import annotations

from typing import NamedTuple

PERCENTILE = 0.95
_STEPS = 4  # per octave
_MAX_US = 2**26 - 1  # a minute; longer durations count as this
_SLOTS = 26 * _STEPS + _STEPS


class Pace(NamedTuple):
    """The 95th percentile of some operations' latency (up to 25 % too high), and their number."""

    p95_s: float = 0.0
    operations: int = 0


IDLE = (Pace(), Pace())


class LatencyMeter:
    """Measures the latency of one kind of operation on one tier.

    A figure covers at least half of ``window_s``, and at most all of it.
    """

    def __init__(self, window_s: float) -> None:
        self._step_s = window_s / 2
        self.forget()

    def forget(self) -> None:
        """Discard all samples."""
        self._last = [0] * _SLOTS
        self._here = [0] * _SLOTS
        self._edge = float("-inf")

    def record(self, took_s: float, now: float) -> None:
        """Count an operation that ended at ``now``."""
        if now >= self._edge:
            self._turn(now)
        self._here[_slot(min(int(took_s * 1e6), _MAX_US))] += 1

    def pace(self, now: float) -> Pace:
        """Return the latency over the window, with zero operations if there were none."""
        self._turn(now)
        counts = [a + b for a, b in zip(self._last, self._here, strict=True)]
        total = sum(counts)
        wanted = total * PERCENTILE
        seen = 0
        for slot, count in enumerate(counts):
            seen += count
            if count and seen >= wanted:
                return Pace(_upper_us(slot) / 1e6, total)
        return Pace()

    def _turn(self, now: float) -> None:
        if now < self._edge:
            return
        is_next = now < self._edge + self._step_s
        self._last = self._here if is_next else [0] * _SLOTS
        self._here = [0] * _SLOTS
        self._edge = now + self._step_s


def _slot(us: int) -> int:
    """Return the histogram bucket of a duration, from its bit length and its next two bits."""
    octave = us.bit_length()
    if octave < 3:
        return us
    return octave * _STEPS + (us >> (octave - 3) & 3)


def _upper_us(slot: int) -> int:
    """Return the exclusive upper bound of a histogram bucket."""
    octave, step = divmod(slot, _STEPS)
    return slot + 1 if octave == 0 else (5 + step) << (octave - 3)
