"""How a bug is planted in the real cores, and the kind of world that exposes it quickly."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from inspect import isfunction, signature
from types import MappingProxyType
from typing import Any, NamedTuple
from unittest.mock import patch

from tests.simulation.checkers.copies import AGREE, KEPT, OLDER, ReplicationReceiver
from tests.simulation.checkers.invariants import GAPS_ARE_KNOWN, Checkers
from tests.simulation.checkers.ledger_checkers import CURRENT
from tests.simulation.checkers.misses import COMPLETE, LOST, Misses
from tests.simulation.worlds.plan import (
    MANY,
    SMALL_TIER_BYTES,
    Plan,
    absences_plan,
    busy_plan,
    crashes_plan,
    directories_plan,
    domains_plan,
    full_plan,
    idle_plan,
    large_plan,
    limping_plan,
    moves_plan,
    numbered_keys,
    plan_of,
    precious_plan,
    returns_plan,
    roomy_plan,
    rough_plan,
    single_plan,
    stops_plan,
    users_plan,
    voters_plan,
)

Plant = Callable[[ExitStack], None]

OWNER = "one owner at a time"
STALE = "stale read"
GROW = "versions grow"
COUNTED = "counted once"
CAS = "cas sees the newest"
EXPIRED = "expired read"
WELL = "gets well"
COPIES = (OLDER, KEPT, AGREE)
# With many keys and room for them, a wrong entry is not overwritten or evicted before it is read.
LASTING = {"keys": numbered_keys(MANY), "memory_bytes": 2**20}
# The checkers that find a bug of replication or ownership before any client sees a wrong result.
JUDGES: dict[str, tuple[tuple[type, str], ...]] = {
    OLDER: ((ReplicationReceiver, "_judge"), (ReplicationReceiver, "_judge_audit")),
    KEPT: ((ReplicationReceiver, "_judge_keepers"),),
    AGREE: ((ReplicationReceiver, "compare"),),
    CURRENT: ((ReplicationReceiver, "judge_ledgers"),),
    OWNER: ((Checkers, "_judge_owners"),),
    GAPS_ARE_KNOWN: ((Checkers, "_judge_skip"), (Checkers, "_judge_holders")),
    COMPLETE: ((Misses, "_compare"),),
    LOST: ((Misses, "_judge_doubt"),),
}


def set_to(owner: Any, name: str, value: Any) -> Plant:
    """Return a patch that replaces an attribute.

    Raises TypeError if a function's parameters differ from the original's, because that would plant
    a different bug.
    """
    if isfunction(value):
        signature(value).bind(*signature(getattr(owner, name)).parameters)
    return lambda stack: stack.enter_context(patch.object(owner, name, value))


def wrapped(owner: Any, name: str, made: Callable[[Any], Any]) -> Plant:
    """Return a patch that replaces an attribute by ``made(original)``."""
    return lambda stack: stack.enter_context(patch.object(owner, name, made(getattr(owner, name))))


def all_of(*plants: Plant) -> Plant:
    def plant(stack: ExitStack) -> None:
        for each in plants:
            each(stack)

    return plant


def only(*invariants: str) -> frozenset[str]:
    return frozenset(invariants)


def muted(*invariants: str) -> Plant:
    """Turn off the checks of these invariants (`JUDGES`)."""
    judges = [judge for invariant in invariants for judge in JUDGES[invariant]]
    return all_of(*[set_to(owner, name, lambda *told: None) for owner, name in judges])


class Bug(NamedTuple):
    """A bug to plant, and the kind of world that exposes it quickly.

    Attributes:
        seed: The seed of a world that has found the bug.
        found: The invariants that the bug breaks.
        mute: The invariants that are not checked, because they would fail first.
    """

    plant: Plant
    seed: int
    found: frozenset[str]
    faults: tuple[str, ...] = ()
    victims: tuple[str, ...] = ()
    every_s: float = 0.3
    lags: float = 0.03
    replicas: int = 2
    spikes: float | None = None
    is_roomy: bool = False
    late: int = 0
    ends_partitioned: bool = False
    counts: float = 0.25
    touches: bool = False
    slow_close_s: float = 0.0
    memory_bytes: int = SMALL_TIER_BYTES
    snapshots: float = 0.05
    mute: tuple[str, ...] = ()
    voters: int = 0  # at first, and operators change them
    trial: str = ""  # of the voters, in a calm world of five
    is_full: bool = False
    clients: int = 3
    has_users: bool = False  # and operators who work by the book, in place of all of the above
    is_idle: bool = False  # also in place of all of the above
    has_large_values: bool = False  # likewise
    has_domains: bool = False  # likewise
    has_returns: bool = False  # likewise
    has_stops: bool = False  # likewise
    has_crashes: bool = False  # likewise
    has_absences: bool = False  # likewise
    has_moves: bool = False  # likewise
    has_directories: bool = False  # likewise
    has_ordeals: bool = False  # likewise
    is_single: bool = False  # likewise
    has_busy_disks: bool = False  # likewise
    has_limping_disks: bool = False  # likewise
    changes: Mapping[str, Any] = MappingProxyType({})  # to the plan, of whichever kind

    def plan(self, seed: int) -> Plan:
        return replace(self._plan_of_its_kind(seed), **self.changes)

    def _plan_of_its_kind(self, seed: int) -> Plan:
        if self.has_busy_disks:
            return busy_plan(plan_of(seed))
        if self.has_limping_disks:
            return limping_plan(plan_of(seed))
        if self.has_ordeals:
            return replace(precious_plan(plan_of(2 * seed)), seed=seed)
        if self.is_single:
            return single_plan(plan_of(seed))
        if self.has_directories:
            return directories_plan(plan_of(seed))
        if self.has_crashes:
            return crashes_plan(plan_of(seed))
        if self.has_absences:
            return absences_plan(plan_of(seed))
        if self.has_moves:
            return moves_plan(plan_of(seed))
        if self.has_stops:
            return stops_plan(plan_of(seed))
        if self.has_domains:
            return domains_plan(plan_of(seed))
        if self.has_returns:
            return returns_plan(plan_of(seed))
        if self.has_large_values:
            return large_plan(plan_of(seed))
        if self.is_idle:
            return idle_plan(plan_of(seed))
        if self.has_users:
            plan = users_plan(plan_of(seed))
            return replace(plan, has_surges=False)
        plan = rough_plan(seed, *self.faults, victims=self.victims)
        plan = replace(
            plan,
            fault_every_s=self.every_s,
            lags=self.lags,
            replicas=self.replicas,
            ends_partitioned=self.ends_partitioned,
            counts=self.counts,
            touches=self.touches,
            slow_close_s=self.slow_close_s,
            memory_bytes=self.memory_bytes,
            snapshots=self.snapshots,
            clients=self.clients,
        )
        if self.is_full:
            plan = full_plan(plan)
        if self.spikes is not None:
            plan = replace(plan, spikes=self.spikes)
        if self.voters:
            plan = replace(voters_plan(plan), nodes=plan.nodes, voters=self.voters, trial="")
        if self.trial:
            plan = replace(plan, nodes=5, faults=(), rough_s=0.5, trial=self.trial)
        return roomy_plan(plan, self.late) if self.is_roomy else plan
