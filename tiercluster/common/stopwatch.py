"""Tells whether a thread has computed, or has waited for something outside its process."""

from __future__ import annotations

import sys

from tiercluster.platforms.waits import Delays, read_delays, wait_count

from .clock import cpu_time


class Stopwatch:
    """Measures how long the thread that created it has computed rather than waited.

    Time that cannot be explained counts as waiting.

    Args:
        is_thorough: Also account for other threads, which takes tens of microseconds.
    """

    def __init__(self, *, is_thorough: bool) -> None:
        self._delays = read_delays() if is_thorough else None
        self._waits = wait_count()
        self._cpu_s = cpu_time()

    def busy_s(self, elapsed_s: float) -> float | None:
        """Estimate how many of the ``elapsed_s`` seconds the work would take on an idle machine.

        Return None if the thread mostly waited, for example for the network, instead of computing.
        """
        cpu_s = cpu_time() - self._cpu_s
        waits = wait_count() - self._waits
        if not waits and cpu_s >= 0:
            return cpu_s
        if self._delays is None or cpu_s < 0:
            return elapsed_s if cpu_s > elapsed_s / 2 else None
        return _busy_s(elapsed_s, cpu_s, waits, self._delays, read_delays())


def _busy_s(elapsed_s: float, cpu_s: float, waits: int, old: Delays, new: Delays) -> float | None:
    """Estimate a thread's computing time, or return None if it mostly waited, as for a network.

    Time spent blocked on a library's thread pool counts as computing. Time spent waiting for the
    GIL while other Python threads (rivals) ran does not count.

    Args:
        elapsed_s: The length of the measured period.
        cpu_s: The thread's processor time in that period.
        waits: How often the thread blocked.
        old: The scheduler's statistics at the start.
        new: The scheduler's statistics at the end.
    """
    blocked_s = max(elapsed_s - cpu_s - (new.queued_s - old.queued_s), 0.0)
    spent_s = (now_s - old.rivals_s.get(rival, 0.0) for rival, now_s in new.rivals_s.items())
    rivals = sum(1 for seconds in spent_s if seconds > 0)
    ended = len(old.rivals_s.keys() - new.rivals_s.keys())
    pool_s = 0.0 if ended else max(new.rest_s - old.rest_s, 0.0) / (1 + rivals)
    # A thread that wants the GIL wakes once in each interval. One that awaits an answer sleeps on.
    gil_s = waits * sys.getswitchinterval() if rivals or ended else 0.0
    if blocked_s - pool_s - gil_s > cpu_s + pool_s:
        return None
    # More than a fair turn for each rival may hide a wait, so it counts as part of the run.
    doubtful_s = max(min(blocked_s, gil_s) - rivals * cpu_s, 0.0)
    return cpu_s + min(blocked_s, pool_s + doubtful_s)
