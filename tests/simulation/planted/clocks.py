"""Bugs that only steps of the wall clock expose (docs/design/leases.md#clocks)."""

from __future__ import annotations

from typing import Any

from tests.simulation.checkers.misses import COMPLETE, LOST
from tests.simulation.worlds.plan import numbered_keys
from tiercluster.node.common import wall_clock
from tiercluster.node.common.wall_clock import WallClock
from tiercluster.node.control.joining import Joining

from .planting import EXPIRED, WELL, Bug, only, set_to, wrapped

# A single node is stopped again and again, so that all it knows comes from its own disk.
ALONE = {"nodes": 1, "late": 0, "voters": 0, "is_on_etcd": False, "has_clock_steps": True}
WITH_TTLS = ALONE | {
    "work": ("stop_all",),
    "keys": numbered_keys(40),
    "call_every_s": 0.01,
    "counts": 0.0,
    "rough_s": 15.0,
}
REBOOTS = {"has_reboots": True}


def _anew_at_each_tick(original: Any) -> Any:
    def hold_down(self: Any, events: Any, now: float, wall: float) -> Any:
        self._last_failure = None
        return original(self, events, now, wall)

    return hold_down


CLOCK_BUGS = {
    "a node waits until its clock reaches its last loss": Bug(
        wrapped(Joining, "_back_off_if_flapping", _anew_at_each_tick),
        2,
        only(WELL),
        ("crash",),
        ("n2",),
        every_s=0.5,
        changes={"has_clock_steps": True, "call_every_s": 0.3, "rough_s": 12.0},
    ),
    "the wall clock tells how long a node was stopped": Bug(
        set_to(WallClock, "is_same_boot", lambda self, stamp, now: False),
        0,
        only(LOST),
        mute=(COMPLETE,),
        has_stops=True,
        changes=WITH_TTLS,
    ),
    "no time has passed if the clock was set back in a reboot": Bug(
        set_to(wall_clock, "MAX_DOWNTIME_S", 0.0),
        1,
        only(EXPIRED),
        has_stops=True,
        changes=WITH_TTLS | REBOOTS,
    ),
}
