"""What must hold before a command about tiers or nodes exits 0. Pure.

A decision only says that the map took the command, or had no need to. So the command then looks at
the cluster, and TABLE says what follows from how it finds each of its tiers (decision 0028).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import NamedTuple

from tiercluster.node.health.findings import Finding, Kind, findings
from tiercluster.node.health.view import View
from tiercluster.tiermap import Member, NodeState, Tier, TierRef, TierState


class Wish(IntEnum):
    """The columns of TABLE."""

    DRAIN = 0
    DRAIN_AND_WAIT = 1
    RESTORE = 2
    RESTORE_AND_WAIT = 3
    REMOVE = 4


class Standing(Enum):
    """How a tier is found, by the map and by its node's own word."""

    UP = auto()
    FAILING = auto()  # UP in the map
    UNCONFIRMED = auto()  # UP in the map; its node does not answer, or has an older map
    DOWN = auto()
    RECOVERING = auto()
    DRAINING = auto()
    DRAINED = auto()
    NODE_DOWN = auto()
    REMOVED = auto()


class Step(IntEnum):
    """Of several tiers, the highest counts."""

    DONE = 0
    PROBE = 1  # done once a probe succeeds: a disk that nobody uses may be dead
    WAIT = 2  # without --wait, for a few seconds
    FAIL = 3  # waiting would not help


DONE, PROBE, WAIT, FAIL = Step
TABLE: Mapping[Standing, tuple[Step, Step, Step, Step, Step]] = {
    # drain, with --wait, restore, with --wait, remove
    Standing.UP: (FAIL, FAIL, PROBE, PROBE, FAIL),
    Standing.FAILING: (FAIL, FAIL, FAIL, WAIT, FAIL),
    Standing.UNCONFIRMED: (FAIL, FAIL, WAIT, WAIT, FAIL),
    Standing.DOWN: (FAIL, FAIL, FAIL, WAIT, FAIL),
    Standing.RECOVERING: (FAIL, FAIL, DONE, WAIT, FAIL),
    Standing.DRAINING: (DONE, WAIT, FAIL, FAIL, FAIL),
    Standing.DRAINED: (DONE, DONE, FAIL, FAIL, FAIL),
    Standing.NODE_DOWN: (FAIL, FAIL, DONE, WAIT, FAIL),
    Standing.REMOVED: (FAIL, FAIL, FAIL, FAIL, DONE),
}
# With --wait, these must be over as well. A node whose disk is out is not waited for (NO_ROOM):
# that disk may be the very one that was drained.
UNSETTLED = frozenset(
    {
        Kind.SILENT,
        Kind.OTHER_VERSION,
        Kind.NOT_SERVING,
        Kind.SYNCING,
        Kind.LACKS_COPIES,
        Kind.APART,
        Kind.MOVING,
    }
)


@dataclass(frozen=True, slots=True)
class Goal:
    """``version``: of the map in which the command was decided. ``is_new``: it changed that map."""

    wish: Wish
    node: str
    tiers: tuple[Tier, ...]
    version: int
    is_new: bool

    @property
    def waits(self) -> bool:
        return self.wish in (Wish.DRAIN_AND_WAIT, Wish.RESTORE_AND_WAIT)

    @property
    def restores(self) -> bool:
        return self.wish in (Wish.RESTORE, Wish.RESTORE_AND_WAIT)


class Verdict(NamedTuple):
    """``reasons``: why it is not done. ``probes``: the tiers to probe, if that is the step."""

    step: Step
    reasons: tuple[str, ...] = ()
    probes: tuple[TierRef, ...] = ()


def judge(goal: Goal, view: View) -> Verdict:
    member = view.map.member(goal.node)
    # A member that lags shows the state from before the command, which may be the wanted one: a
    # tier that was UP, then failed, and is being restored.
    if view.map.version < goal.version or member is None:
        return Verdict(WAIT, (f"the member that answers has no map of version {goal.version} yet",))
    if goal.restores and member.state is NodeState.DOWN and not goal.is_new:
        return Verdict(FAIL, (f"{member.id} is DOWN: start it, and its tiers come back with it",))
    found = findings(view)
    refs = [TierRef(goal.node, tier) for tier in goal.tiers]
    standings = {ref: _standing(view, member, ref, found) for ref in refs}
    steps = {ref: TABLE[standing][goal.wish] for ref, standing in standings.items()}
    step = max(steps.values())
    if step >= WAIT:
        unmet = [_said(ref, standings[ref], found) for ref in refs if steps[ref] is step]
        causes = _holding_up(goal, view, member) if step is WAIT else []
        return Verdict(step, tuple(dict.fromkeys([*unmet, *causes])))
    if goal.waits and (unsettled := [one.text for one in found if _is_unsettled(goal, one)]):
        return Verdict(WAIT, tuple(unsettled))
    return Verdict(step, probes=tuple(ref for ref in refs if steps[ref] is PROBE))


def lacks_of_others(view: View, node: str) -> list[str]:
    """The reasons why the other members cannot do without the entries of this one."""
    kinds = UNSETTLED | {Kind.NO_ROOM}
    return [one.text for one in findings(view) if one.kind in kinds and one.node not in ("", node)]


def _standing(view: View, member: Member, ref: TierRef, found: list[Finding]) -> Standing:
    record, status = member.tier(ref.tier), view.statuses.get(member.id)
    if member.state is NodeState.LEFT:
        return Standing.REMOVED
    if member.state is NodeState.DOWN and record.state is not TierState.DRAINED:
        return Standing.NODE_DOWN
    if record.state is not TierState.UP:
        return Standing[record.state.name]
    if status is None or status.version < record.since_version:
        return Standing.UNCONFIRMED
    is_failing = any(one.kind is Kind.TIER_FAILING and one.subject == str(ref) for one in found)
    return Standing.FAILING if is_failing else Standing.UP


def _said(ref: TierRef, standing: Standing, found: list[Finding]) -> str:
    match standing:
        case Standing.FAILING | Standing.DOWN:
            kinds = (Kind.TIER_FAILING, Kind.TIER_DOWN)
            return next(one.text for one in found if one.subject == str(ref) and one.kind in kinds)
        case Standing.UNCONFIRMED:
            return f"{ref} is UP in the map, which {ref.node} has not confirmed"
        case Standing.NODE_DOWN:
            return f"{ref.node} is DOWN"
        case Standing.REMOVED:
            return f"{ref.node} was removed"
        case _:
            return f"{ref} is {standing.name}"


def _is_unsettled(goal: Goal, finding: Finding) -> bool:
    is_left_out = goal.restores and finding.kind is Kind.NO_TIER and finding.node == goal.node
    return is_left_out or finding.kind in UNSETTLED


def _holding_up(goal: Goal, view: View, member: Member) -> list[str]:
    """Why the tiers have not got there yet."""
    causes = [one.text for one in findings(view) if one.kind is Kind.NO_QUORUM]
    if goal.restores:
        return causes
    return [*causes, *lacks_of_others(view, goal.node), *_earlier_drains(goal, view, member)]


def _earlier_drains(goal: Goal, view: View, member: Member) -> list[str]:
    """Drains take turns, so that two members do not rely on each other's copies; those of whole
    nodes come first."""
    began = min(member.tier(tier).since_version for tier in goal.tiers)
    return [
        f"{other.id}/{record.tier} is drained first"
        for other in view.map.serving
        for record in other.tiers
        if other is not member and not member.is_going and record.state is TierState.DRAINING
        if other.is_going or record.since_version < began
    ]
