"""Limits how many bytes of small writes may be in flight over a slow link.

A node refuses a write that arrives after its deadline, and keeps only large bodies. So small writes
must wait in the client, where they have no deadline yet, and not in the queues of the network. The
window follows the delay that those queues add, as in LEDBAT (RFC 6817).
"""

from __future__ import annotations

from typing import Final

from tiercluster.cluster.protocol.framing import LARGE_BYTES

TINY_BYTES: Final = 1024  # a smaller write never waits
MIN_BYTES: Final = LARGE_BYTES
MAX_BYTES: Final = 16 * 2**20
TARGET_S: Final = 0.25  # the acceptable queueing delay


class Window:
    """The congestion window for small writes on one link."""

    def __init__(self) -> None:
        self.size_bytes = 2 * MIN_BYTES

    def note_answer(self, size_bytes: int, queued_s: float) -> None:
        """Resize the window after a write that took ``queued_s`` longer than a round trip.

        Within one round trip, the window at most doubles or halves.
        """
        if queued_s < TARGET_S:
            change_bytes = size_bytes
        else:
            change_bytes = -size_bytes // 2
        self.size_bytes = min(max(self.size_bytes + change_bytes, MIN_BYTES), MAX_BYTES)
