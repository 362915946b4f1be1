"""Notices, on behalf of the shard, that the control thread has stopped running.

A node without its control thread applies no new tier map and cannot fail a disk over. Its pings
would still renew its lease, so no other node would take its keys either. It must therefore stop
serving and pinging until that thread runs again.
"""

from __future__ import annotations

HUNG_S = 5.0  # without a turn of the control thread, which has several in a second
MAX_GAP_S = 0.5  # between two looks; in a longer gap, the whole process may have been paused


class HangWatch:
    """Counts the time in which the watching thread has run, and the control thread has not."""

    def __init__(self, now: float) -> None:
        self._looked_at = now
        self._last_turn_at = now
        self._stuck_s = 0.0

    def is_hung(self, turned_at: float, now: float) -> bool:
        """Return whether the control thread, whose last turn ended at ``turned_at``, hangs."""
        if turned_at == self._last_turn_at:
            self._stuck_s += min(now - self._looked_at, MAX_GAP_S)
        else:
            self._stuck_s = 0.0

        self._last_turn_at = turned_at
        self._looked_at = now
        return self._stuck_s > HUNG_S
