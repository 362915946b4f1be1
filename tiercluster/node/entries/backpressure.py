"""Backpressure for writers that outrun the disk: delay their answers, and lend them memory.

    a write overfills warm --> lent --the disk catches up--> answered, nothing is lost
                                 \\--half of its time is up--> answered, excess blocks are dropped

A waiting writer sends nothing more, so the loans never exceed the requests in flight, which were in
this process's buffers anyway. Times are monotonic seconds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

MOST_LENT_BYTES = 256 * 2**20
LONGEST_WAIT_S = 1.0  # for a writer without a deadline

Then = Callable[[float], None]


class _Waiting(NamedTuple):
    until: float
    lent_bytes: int
    then: Then | None


class Backpressure:
    """``lent_bytes``: how far the blocks waiting for the disk may exceed their limit."""

    def __init__(self) -> None:
        self._waiting: list[_Waiting] = []
        self._unclaimed = 0  # lent since the last writer began to wait
        self.lent_bytes = 0

    @property
    def is_idle(self) -> bool:
        return not (self._waiting or self._unclaimed)

    def lend(self, size_bytes: int) -> None:
        """Lend this much more to the current write, up to MOST_LENT_BYTES in total."""
        granted = max(0, min(size_bytes, MOST_LENT_BYTES - self.lent_bytes))
        self._unclaimed += granted
        self.lent_bytes += granted

    def wait(self, then: Then, deadline: float, now: float) -> None:
        """Call ``then`` when there is room again, or halfway to the deadline (0: none)."""
        self._claim((now + deadline) / 2 if deadline else now + LONGEST_WAIT_S, then)

    def _claim(self, until: float, then: Then | None) -> None:
        self._waiting.append(_Waiting(until, self._unclaimed, then))
        self._unclaimed = 0

    def release(self, is_full: bool, now: float) -> None:
        """Answer the writers that need not, or cannot, wait any more, and end their loans."""
        if self._unclaimed:  # for replicated writes and promotions, which nobody waits for here
            until = max([now + LONGEST_WAIT_S, *(one.until for one in self._waiting)])
            self._claim(until, None)
        waiting, self._waiting = self._waiting, []
        for one in waiting:
            if is_full and now < one.until:
                self._waiting.append(one)
                continue
            self.lent_bytes -= one.lent_bytes
            if one.then is not None:
                one.then(now)
