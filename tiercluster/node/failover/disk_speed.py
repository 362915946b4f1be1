"""Measures how slow a disk is, from the time that its real work has spent waiting. Pure.

The latency of an operation says little, because a healthy disk with a long queue is late too. So
the time that the node has waited is compared with the *allowance*: the time that the slowest
acceptable disk would have needed for all that this disk did meanwhile, for any program. The ratio
of the two is the disk's *slowness*. A longer queue does not raise it, so it can be compared between
nodes. A healthy disk stays well below 1, and anything above 1 is slow.
"""

from __future__ import annotations

from tiercluster.node.common.cold_messages import DiskTiming
from tiercluster.node.common.rates import RecentRate

SLOWEST_BYTES_PER_S = 16 * 2**20
SLOWEST_OPERATIONS_PER_S = 50
MAX_SLOWNESS = 1.0  # that of the slowest acceptable disk

WINDOW_S = 3.0  # over which the real work is averaged
MIN_WAITING_SHARE = 0.2  # of the time; a disk that keeps work waiting less than this is harmless


def allowance_s(timing: DiskTiming) -> float:
    """Return how long the slowest acceptable disk would have needed for the same work."""
    for_operations_s = max(timing.operations, 1) / SLOWEST_OPERATIONS_PER_S
    for_bytes_s = timing.moved_bytes / SLOWEST_BYTES_PER_S
    return max(for_operations_s, for_bytes_s)


def slowness_of(timing: DiskTiming) -> float:
    """Return how many times longer the disk took than the slowest acceptable disk would have."""
    return timing.waited_s / allowance_s(timing)


class DiskSpeed:
    """The recent timing of a disk's real work: reads, writes, commits and syncs of all sizes.

    Times are monotonic seconds.
    """

    def __init__(self) -> None:
        self._waited = RecentRate(WINDOW_S)
        self._allowed = RecentRate(WINDOW_S)

    def record(self, timing: DiskTiming, now: float) -> None:
        self._waited.add(timing.waited_s, now)
        self._allowed.add(allowance_s(timing), now)

    def waiting_share(self, now: float) -> float:
        """Return the share of the last few seconds, from 0 to 1, in which work was kept waiting."""
        return min(self._waited.at(now), 1.0)

    def is_lagging(self, now: float) -> bool:
        """Return whether work keeps waiting for the disk, although the disk gets little done."""
        waited = self._waited.at(now)
        return waited >= MIN_WAITING_SHARE and waited > MAX_SLOWNESS * self._allowed.at(now)
