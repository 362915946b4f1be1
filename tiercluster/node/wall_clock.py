"""The wall clock as the shard knows it: a steady offset from the monotonic clock.

Entries expire by the monotonic clock. The offset only translates: for expiry times that outlive the
process, and for those that a Redis client gives or asks for as Unix times.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

Times = tuple[float | None, ...]  # seconds; None: never


@dataclass(slots=True)
class WallClock:
    """``offset_s``: the wall clock minus the monotonic one."""

    offset_s: float = 0.0

    def adjust(self, wall: float, earliest: float, latest: float) -> None:
        """The wall clock showed ``wall`` between these two monotonic times."""
        # The offset moves only as far as the reading proves it wrong. Were it taken anew each time:
        # 1. A client sets an expiry time, which is translated with the true offset.
        # 2. A busy host holds up this thread for 5 ms between its readings of the two clocks.
        # 3. The client asks for the expiry time, and is told one that is 5 ms off.
        self.offset_s = min(max(self.offset_s, wall - latest), wall - earliest)

    def ttls(self, unix_times: Iterable[float | None], now: float) -> Times:
        return _shifted(unix_times, -self.offset_s - now)

    def unix_times(self, ttls: Iterable[float | None], now: float) -> Times:
        return _shifted(ttls, self.offset_s + now)


def _shifted(times: Iterable[float | None], by_s: float) -> Times:
    return tuple([None if time is None else time + by_s for time in times])
