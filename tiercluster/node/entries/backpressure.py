"""Backpressure for writers that outrun a disk, this node's or a replica's.

    blocks wait for the disk --> answers wait, until it catches up or half of the call's time is up
    half of MOST_LENT_BYTES wait --> writes are refused, and their clients try again

Only beyond MOST_LENT_BYTES are blocks dropped, which makes their slots incomplete.
"""

from __future__ import annotations

from collections.abc import Callable

MOST_LENT_BYTES = 256 * 2**20  # how far the blocks that wait for the disk may exceed warm
LENT_WHILE_OUT_BYTES = 32 * 2**20  # and while the disk is out: what may be on its way then
LONGEST_WAIT_S = 1.0  # for a writer without a deadline


class Backpressure:
    def __init__(self) -> None:
        self.waiting: list[tuple[float, Callable[[], bool], Callable[[], None]]] = []

    def wait(
        self, is_blocked: Callable[[], bool], then: Callable[[], None], deadline: float, now: float
    ) -> None:
        """Call ``then`` once it is not blocked, or halfway to the deadline (0: none)."""
        until = (now + deadline) / 2 if deadline else now + LONGEST_WAIT_S
        self.waiting.append((until, is_blocked, then))

    def release(self, now: float) -> None:
        waiting, self.waiting = self.waiting, []
        for until, is_blocked, then in waiting:
            if now < until and is_blocked():
                self.waiting.append((until, is_blocked, then))
            else:
                then()
