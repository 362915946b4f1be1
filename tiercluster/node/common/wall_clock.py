"""Converts between the monotonic clock and the wall clock, for times that must survive a reboot.

Entries expire by the monotonic clock. The offset only translates times that outlive a reboot
(docs/design/leases.md#clocks).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

MAX_DOWNTIME_S = 366 * 86_400.0  # assumed if no clock can tell how long a node was stopped


class Stamp(NamedTuple):
    """Simultaneous readings of the monotonic and wall clocks, saved to convert times on restart."""

    boot_id: str
    monotonic: float
    wall: float


@dataclass(slots=True)
class WallClock:
    """Translates between Unix time and monotonic time.

    Attributes:
        offset_s: The wall clock minus the monotonic clock.
        boot_id: Identifies the machine's boot, within which all processes share the monotonic
            clock; empty if unknown.
    """

    offset_s: float = 0.0
    boot_id: str = ""

    def adjust(self, wall: float, earliest: float, latest: float) -> None:
        """Correct the offset by a wall clock reading taken between two monotonic times."""
        # The offset moves only as far as the reading proves it wrong, because a busy host may hold
        # up this thread between its readings of the two clocks.
        min_offset_s = wall - latest
        max_offset_s = wall - earliest
        self.offset_s = min(max(self.offset_s, min_offset_s), max_offset_s)

    def stamp(self, now: float) -> Stamp:
        return Stamp(self.boot_id, now, now + self.offset_s)

    def is_same_boot(self, stamp: Stamp, now: float) -> bool:
        """Whether the stamp is from this boot of the machine, so its monotonic time is valid."""
        return self.boot_id != "" and stamp.boot_id == self.boot_id and stamp.monotonic <= now

    def shift_s(self, stamp: Stamp, now: float) -> float:
        """Return the seconds to add to an earlier process's monotonic times to get this one's.

        The monotonic clock restarts when the machine reboots. The earlier process has saved a
        ``stamp`` with readings of both clocks, so the wall clock can tell how long ago that was.
        """
        if self.is_same_boot(stamp, now):
            return 0.0

        wall_now = now + self.offset_s
        downtime_s = wall_now - stamp.wall
        if downtime_s < 0.0:
            # The wall clock was set back, so the downtime is unknown. Assume a very long one, so
            # that no expired entry is served.
            downtime_s = MAX_DOWNTIME_S

        stamp_on_our_clock = now - downtime_s
        return stamp_on_our_clock - stamp.monotonic
