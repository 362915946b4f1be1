"""Bugs in telling a slow disk from a healthy one, and in bringing it back."""

from __future__ import annotations

from typing import Any

from tests.simulation.checkers.invariants import STAYS_UP
from tests.simulation.worlds.limping import AVOIDED, NEEDED, RETURNS, STAYS_OUT
from tiercluster.node.common.cold_messages import DiskTiming
from tiercluster.node.failover import disk_speed
from tiercluster.node.failover.tier_failover import TierFailover
from tiercluster.node.store import slow_disk
from tiercluster.node.store.slow_disk import SlowDisk
from tiercluster.tiermap import TierMap

from .planting import Bug, Plant, only, set_to, wrapped


def _without_traffic(original: Any) -> Any:
    """Allow a disk only the time for a speed test, however much else it has done."""
    return lambda timing: original(DiskTiming(timing.waited_s, operations=1, moved_bytes=2**21))


def _bug(plant: Plant, seed: int, invariant: str, limping: str, **changes: int) -> Bug:
    return Bug(
        plant,
        seed,
        only(invariant),
        has_limping_disks=True,
        changes={"limping": limping, **changes},
    )


SLOW_DISK_BUGS = {
    "real work is not timed": _bug(
        set_to(SlowDisk, "record", lambda self, timing, now: None), 1, AVOIDED, "one"
    ),
    "a probe ignores the speed test": _bug(
        set_to(SlowDisk, "must_stay_out", property(lambda self: False)), 2, STAYS_OUT, "one"
    ),
    "a slow disk returns emptied": _bug(
        set_to(TierFailover, "_note_slow_disk", lambda self, record, now: None), 1, RETURNS, "one"
    ),
    "load is taken for slowness": _bug(
        wrapped(disk_speed, "allowance_s", _without_traffic), 0, STAYS_UP, "busy"
    ),
    "a slow disk is not compared with its peers": _bug(
        set_to(slow_disk, "SLOWER_THAN_PEERS", 0.0), 2, NEEDED, "all"
    ),
    "a slow disk with the only copies is taken out": _bug(
        set_to(TierMap, "relies_on_disk", lambda self, node: False), 1, NEEDED, "needed", replicas=1
    ),
}
