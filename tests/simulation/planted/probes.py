"""Bugs in judging tiers, most of which only an idle cluster shows."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tests.simulation.checkers.invariants import STAYS_UP
from tests.simulation.worlds.idle import BACK, CLOSED, OUT
from tiercluster.node.failover import disk_activity
from tiercluster.node.failover.tier_health import TierHealth
from tiercluster.node.store import probes
from tiercluster.node.store.entries.block_writer import BlockWriter
from tiercluster.node.store.probes import RoutineProbes
from tiercluster.tiermap import AdminState, Health, machine

from .planting import Bug, all_of, only, set_to, wrapped


def _out_at_once(original: Any) -> Any:
    def drain(record: Any, member: Any, command: Any) -> Any:
        after = original(record, member, command)
        return after if record.health is Health.UP else replace(after, admin=AdminState.OUT)

    return drain


PROBE_BUGS = {
    "a tier in use is never probed": Bug(
        set_to(RoutineProbes, "tick", lambda self, now: None), 1, only(OUT), is_idle=True
    ),
    "a probe has no time to sync": Bug(
        # The second change keeps the disk's signs of life from extending the probe's time.
        all_of(
            set_to(probes, "SYNC_ALLOWANCE_S", 0.0),
            set_to(disk_activity.DiskActivity, "longest_s", 0.0),
        ),
        1,
        only(BACK),
        is_idle=True,
    ),
    "a late disk counts as hung": Bug(
        set_to(disk_activity, "MAX_SILENCE_S", 0.1), 0, only(STAYS_UP), has_busy_disks=True
    ),
    "a full disk keeps its blocks": Bug(
        set_to(BlockWriter, "shrink_log_to_fit", lambda self, now: None),
        8,
        only(BACK),
        is_idle=True,
    ),
    "a failed tier is drained without its node": Bug(
        all_of(
            wrapped(machine.tiers, "_start_tier_drain", _out_at_once),
            set_to(TierHealth, "is_drained", lambda self, place: False),
        ),
        0,
        only(CLOSED),
        is_idle=True,
    ),
}
