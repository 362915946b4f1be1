"""Bugs that only steps of the wall clock expose (decision 0054)."""

from __future__ import annotations

from typing import Any

from tiercluster.node import locks, wall_clock
from tiercluster.node.control.lifecycle import Lifecycle
from tiercluster.node.wall_clock import WallClock

from .lockers import ONE
from .misses import LOST
from .planting import EXPIRED, WELL, Bug, only, set_to, wrapped


def _anew_at_each_tick(original: Any) -> Any:
    def hold_down(self: Any, events: Any, now: float, wall: float) -> Any:
        self._last_loss = None
        return original(self, events, now, wall)

    return hold_down


CLOCK_BUGS = {
    "a node waits until its clock reaches its last loss": Bug(
        wrapped(Lifecycle, "_hold_down", _anew_at_each_tick), 8, only(WELL), has_clock_steps=True
    ),
    "the wall clock tells how long a node was stopped": Bug(
        set_to(WallClock, "is_same_boot", lambda self, stamp, now: False),
        1,
        only(LOST),
        has_clock_steps=True,
    ),
    "no time has passed if the clock was set back in a reboot": Bug(
        set_to(wall_clock, "MAX_DOWNTIME_S", 0.0), 45, only(EXPIRED), has_clock_steps=True
    ),
    "locks are not doubted after a reboot": Bug(
        set_to(locks, "_with_doubt", lambda report: report), 87, only(ONE), has_clock_steps=True
    ),
}
