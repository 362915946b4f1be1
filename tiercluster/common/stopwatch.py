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
        if cpu_s < 0:  # The two readings of the processor time are not comparable.
            return None
        if waits == 0:  # The thread never blocked, so all else was waiting for a processor.
            return cpu_s

        if self._delays is None:  # Without the scheduler's figures, guess from the CPU's share.
            return elapsed_s if cpu_s > elapsed_s / 2 else None
        return _busy_s(elapsed_s, cpu_s, waits, old=self._delays, new=read_delays())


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
    active_rivals = sum(
        1 for rival, total_s in new.rivals_s.items() if total_s > old.rivals_s.get(rival, 0.0)
    )
    has_rival_ended = bool(old.rivals_s.keys() - new.rivals_s.keys())

    # Share the time of native thread pools among the active Python threads. That figure is
    # unusable if a Python thread has ended, because it then includes that thread's time.
    pool_s = 0.0
    if not has_rival_ended:
        pool_s = max(new.rest_s - old.rest_s, 0.0) / (1 + active_rivals)

    # A thread that wants the GIL wakes once in each switch interval, unlike one that awaits I/O.
    gil_wait_s = 0.0
    if active_rivals or has_rival_ended:
        gil_wait_s = waits * sys.getswitchinterval()

    external_wait_s = blocked_s - pool_s - gil_wait_s
    if external_wait_s > cpu_s + pool_s:
        return None

    # A wait for the GIL beyond a fair share for each rival may hide another wait, so it counts.
    excess_gil_wait_s = max(min(blocked_s, gil_wait_s) - active_rivals * cpu_s, 0.0)
    return cpu_s + min(blocked_s, pool_s + excess_gil_wait_s)
