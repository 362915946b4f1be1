"""Limits how long a transfer may go on if its caller prefers a miss to a long wait."""

from __future__ import annotations

from typing import Final

from tiercluster.operations.parts import bytes_of

# The most time beyond the timeout that a fast transfer can save up. Socket buffers and flushes make
# even a healthy transfer move in bursts.
MAX_SAVED_S: Final = 1.0


class Allowance:
    """The time that a transfer has left. It begins with one timeout, and each MiB earns another.

    A value of any size therefore gets through if it keeps moving at 1 MiB per timeout or faster.
    Neither a trickle of bytes nor a node's requests to wait can keep the transfer going.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._left_s = timeout_s

    @property
    def is_spent(self) -> bool:
        return self._left_s <= 0

    def spend(self, seconds: float, moved_bytes: int = 0) -> None:
        """Record a wait, and the bytes that were moved during it."""
        earned_s = self._timeout_s * moved_bytes / bytes_of(1)
        self._left_s = min(self._left_s + earned_s - seconds, self._timeout_s + MAX_SAVED_S)

    def renew(self) -> None:
        """Allow at least one more timeout."""
        self._left_s = max(self._left_s, self._timeout_s)
