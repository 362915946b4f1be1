"""Progress messages and latency histograms, for `demo` and `bench`."""

from __future__ import annotations

import math
from collections import Counter

import click

from tiercluster.common.clock import monotonic

MIN_S = 1e-6  # the upper bound of the first bucket of latencies
GROWTH = 1.05  # from one bucket to the next
BUCKETS = 400  # up to about 300 s
_LOG_GROWTH = math.log(GROWTH)


class Narrator:
    """Prints progress messages, each with the seconds since the start.

    The messages go to stderr if stdout is reserved for a JSON document.
    """

    def __init__(self, *, to_stderr: bool) -> None:
        self._began = monotonic()
        self._to_stderr = to_stderr

    def say(self, text: str) -> None:
        click.echo(f"{monotonic() - self._began:6.1f} s  {text}", err=self._to_stderr)


class Latencies:
    """A histogram of latencies, with buckets that are 5 % apart.

    A percentile is the upper bound of its bucket, so it is at most 5 % too high, and never too low.
    """

    __slots__ = ("_counts", "count", "longest_s", "total_s")

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self.count = 0
        self.total_s = 0.0
        self.longest_s = 0.0

    def record(self, took_s: float) -> None:
        self._counts[_bucket(took_s)] += 1
        self.count += 1
        self.total_s += took_s
        self.longest_s = max(self.longest_s, took_s)

    def merge(self, other: Latencies) -> None:
        self._counts.update(dict(other._counts))  # a copy: another thread may be recording
        self.count += other.count
        self.total_s += other.total_s
        self.longest_s = max(self.longest_s, other.longest_s)

    def percentile(self, percent: float) -> float:
        """Return the latency in seconds at this percentile; 0 if nothing was recorded."""
        wanted = math.ceil(self.count * percent / 100)
        seen = 0
        for bucket, count in sorted(self._counts.items()):
            seen += count
            if seen >= wanted:
                return min(MIN_S * GROWTH**bucket, self.longest_s)
        return 0.0


def _bucket(took_s: float) -> int:
    if took_s <= MIN_S:
        return 0
    return min(BUCKETS - 1, math.ceil(math.log(took_s / MIN_S) / _LOG_GROWTH))
