"""What must hold before a command about tiers, nodes or voters exits 0. Pure.

A decision only says that the map took the command, or had no need to. So the command then looks at
the cluster, and TABLE says what follows from how it finds each of its tiers (decision 0028).
VOTE_TABLE does the same for votes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import NamedTuple

from tiercluster.node.monitoring.health.findings import Finding, FindingKind, findings
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import Member, NodeState, Tier, TierRef, TierState


class Intent(IntEnum):
    """The columns of TABLE."""

    DRAIN = 0
    DRAIN_AND_WAIT = 1
    RESTORE = 2
    RESTORE_AND_WAIT = 3
    REMOVE = 4


class TierCondition(Enum):
    """How a tier is found, in the map and in its node's status."""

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
TABLE: Mapping[TierCondition, tuple[Step, Step, Step, Step, Step]] = {
    # drain, with --wait, restore, with --wait, remove
    TierCondition.UP: (FAIL, FAIL, PROBE, PROBE, FAIL),
    TierCondition.FAILING: (FAIL, FAIL, FAIL, WAIT, FAIL),
    TierCondition.UNCONFIRMED: (FAIL, FAIL, WAIT, WAIT, FAIL),
    TierCondition.DOWN: (FAIL, FAIL, FAIL, WAIT, FAIL),
    TierCondition.RECOVERING: (FAIL, FAIL, DONE, WAIT, FAIL),
    TierCondition.DRAINING: (DONE, WAIT, FAIL, FAIL, FAIL),
    TierCondition.DRAINED: (DONE, DONE, FAIL, FAIL, FAIL),
    TierCondition.NODE_DOWN: (FAIL, FAIL, DONE, WAIT, FAIL),
    TierCondition.REMOVED: (FAIL, FAIL, FAIL, FAIL, DONE),
}
# With --wait, these must be over as well. A node whose disk is out is not waited for (NO_ROOM):
# that disk may be the very one that was drained.
UNSTABLE = frozenset(
    {
        FindingKind.SILENT,
        FindingKind.OTHER_VERSION,
        FindingKind.NOT_SERVING,
        FindingKind.SYNCING,
        FindingKind.LACKS_COPIES,
        FindingKind.OUT_OF_SYNC,
        FindingKind.MOVING,
    }
)


@dataclass(frozen=True, slots=True)
class Goal:
    """``version``: of the map in which the command was decided. ``is_new``: it changed that map."""

    intent: Intent
    nodes: tuple[str, ...]
    tiers: tuple[Tier, ...]
    version: int
    is_new: bool

    @property
    def waits(self) -> bool:
        return self.intent in (Intent.DRAIN_AND_WAIT, Intent.RESTORE_AND_WAIT)

    @property
    def restores(self) -> bool:
        return self.intent in (Intent.RESTORE, Intent.RESTORE_AND_WAIT)


class Progress(NamedTuple):
    """``reasons``: why it is not done. ``probes``: the tiers to probe, if that is the step."""

    step: Step
    reasons: tuple[str, ...] = ()
    probes: tuple[TierRef, ...] = ()


def judge(goal: Goal, view: View) -> Progress:
    members = [member for member in view.map.members if member.id in goal.nodes]
    # The member that answers may lag, and show the wanted state for the wrong reason:
    #   1. A tier is UP in version 7, and DOWN in version 8.
    #   2. The operator's restore is decided in version 9. The probes have yet to succeed.
    #   3. We ask a member that still has version 7, find the tier UP, and would call it restored.
    if view.map.version < goal.version or len(members) < len(goal.nodes):
        return Progress(
            WAIT, (f"the responding member does not have map version {goal.version} yet",)
        )
    down = [member.id for member in members if member.state is NodeState.DOWN]
    if goal.restores and down and not goal.is_new:
        return Progress(FAIL, (f"{down[0]} is DOWN: start it to bring its tiers back",))
    found = findings(view)
    owners = {TierRef(member.id, tier): member for member in members for tier in goal.tiers}
    conditions = {ref: _condition(view, member, ref, found) for ref, member in owners.items()}
    refs = list(conditions)
    steps = {ref: TABLE[condition][goal.intent] for ref, condition in conditions.items()}
    step = max(steps.values())
    if step >= WAIT:
        unmet = _describe_all({ref: conditions[ref] for ref in refs if steps[ref] is step}, found)
        causes = _holding_up(goal, view, members[0]) if step is WAIT else []
        return Progress(step, tuple(dict.fromkeys([*unmet, *causes])))
    if goal.waits and (unstable := [one.text for one in found if _is_unstable(goal, one)]):
        return Progress(WAIT, tuple(unstable))
    return Progress(step, probes=tuple(ref for ref in refs if steps[ref] is PROBE))


def lacks_of_others(view: View, nodes: Collection[str]) -> list[str]:
    """The reasons why the other members cannot do without the entries of these."""
    kinds = UNSTABLE | {FindingKind.NO_ROOM}
    return [one.text for one in findings(view) if one.kind in kinds and one.nodes.difference(nodes)]


def _condition(view: View, member: Member, ref: TierRef, found: list[Finding]) -> TierCondition:
    record = member.tier(ref.tier)
    status = view.statuses.get(member.id)
    if member.state is NodeState.LEFT:
        return TierCondition.REMOVED
    if member.state is NodeState.DOWN and record.state is not TierState.DRAINED:
        return TierCondition.NODE_DOWN
    if record.state is not TierState.UP:
        return TierCondition[record.state.name]
    if status is None or status.version < record.since_version:
        return TierCondition.UNCONFIRMED
    is_failing = any(
        one.kind is FindingKind.TIER_FAILING and str(ref) in one.subjects for one in found
    )
    return TierCondition.FAILING if is_failing else TierCondition.UP


def _describe_all(
    conditions: Mapping[TierRef, TierCondition], found: list[Finding]
) -> Iterator[str]:
    """One reason for each condition, if there are more tiers than a node has."""
    for condition in dict.fromkeys(conditions.values()):
        refs = [ref for ref, its in conditions.items() if its is condition]
        if len(refs) <= len(Tier):
            yield from (_describe(ref, condition, found) for ref in refs)
        else:
            yield f"{len(refs)} tiers, for example: {_describe(refs[0], condition, found)}"


def _describe(ref: TierRef, condition: TierCondition, found: list[Finding]) -> str:
    match condition:
        case TierCondition.FAILING | TierCondition.DOWN:
            kinds = (FindingKind.TIER_FAILING, FindingKind.TIER_DOWN)
            return next(one.text for one in found if str(ref) in one.subjects and one.kind in kinds)
        case TierCondition.UNCONFIRMED:
            return f"{ref} is UP in the map, but {ref.node} has not confirmed it"
        case TierCondition.NODE_DOWN:
            return f"{ref.node} is DOWN"
        case TierCondition.REMOVED:
            return f"{ref.node} was removed"
        case _:
            return f"{ref} is {condition.name}"


def _is_unstable(goal: Goal, finding: Finding) -> bool:
    is_ours = not finding.nodes.isdisjoint(goal.nodes)
    is_left_out = goal.restores and finding.kind is FindingKind.NO_TIER and is_ours
    return is_left_out or finding.kind in UNSTABLE


def _holding_up(goal: Goal, view: View, member: Member) -> list[str]:
    """Why the tiers have not got there yet."""
    causes = [one.text for one in findings(view) if one.kind is FindingKind.NO_QUORUM]
    if goal.restores:
        return causes
    if Tier.COLD in goal.tiers:
        causes += _parts_to_pass_on(view, member.id)
    return [*causes, *lacks_of_others(view, goal.nodes), *_earlier_drains(goal, view, member)]


def _parts_to_pass_on(view: View, node: str) -> list[str]:
    status = view.statuses.get(node)
    if status and (parts := status.count("parts_to_copy")):
        return [f"{node} is passing on {parts:,} parts of large values"]
    if status and (parts := status.count("parts_without_room")):
        return [f"no other disk takes {parts:,} parts of large values from {node}"]
    return []


def _earlier_drains(goal: Goal, view: View, member: Member) -> list[str]:
    """Drains take turns, so that two members do not rely on each other's copies; those of whole
    nodes come first."""
    began = min(member.tier(tier).since_version for tier in goal.tiers)
    return [
        f"{other.id}/{record.tier} is drained first"
        for other in view.map.serving
        for record in other.tiers
        if other.id not in goal.nodes and not member.is_going
        if record.state is TierState.DRAINING
        if other.is_going or record.since_version < began
    ]


# --- Votes ----------------------------------------------------------------------------------------


class VoteIntent(IntEnum):
    """The columns of VOTE_TABLE. `voter replace` has two intents."""

    GIVE = 0
    TAKE = 1
    RECOVER = 2


class VoteCondition(Enum):
    """How a node's vote is found, in the map and in its status."""

    VOTES = auto()
    UNCONFIRMED = auto()  # a voter in the map; it does not say that it votes with a majority
    TO_GET = auto()
    TO_LOSE = auto()
    NONE = auto()


# The probe is a decision of the resulting voters.
VOTE_TABLE: Mapping[VoteCondition, tuple[Step, Step, Step]] = {
    # give, take, recover
    VoteCondition.VOTES: (PROBE, FAIL, PROBE),
    VoteCondition.UNCONFIRMED: (WAIT, FAIL, WAIT),
    VoteCondition.TO_GET: (WAIT, FAIL, FAIL),
    VoteCondition.TO_LOSE: (FAIL, WAIT, FAIL),
    VoteCondition.NONE: (FAIL, PROBE, FAIL),
}


def judge_votes(intents: Mapping[str, VoteIntent], version: int, view: View) -> Progress:
    """``intents``: by node. ``version``: of the map in which the last of them was decided."""
    if view.map.version < version:
        return Progress(WAIT, (f"the responding member does not have map version {version} yet",))
    votes = {node: _vote(view, node) for node in intents}
    steps = {node: VOTE_TABLE[votes[node][0]][intent] for node, intent in intents.items()}
    step = max(steps.values())
    if step >= WAIT:
        return Progress(step, tuple(votes[node][1] for node in intents if steps[node] is step))
    if VoteIntent.RECOVER in intents.values() and (idle := _not_serving(view, version)):
        return Progress(WAIT, (idle,))
    return Progress(step)


def _vote(view: View, node: str) -> tuple[VoteCondition, str]:
    """The condition, and a sentence that says it."""
    tier_map = view.map
    member = view.map.member(node)
    if tier_map.voter_change.node == node:
        late = [m.id for m in tier_map.next_voters if not tier_map.is_ready_to_vote(m)]
        late = [node] if node in late else late  # the others wait for a learner
        why = "; ".join(_not_voting(view, one, 0) or f"{one} is not ready" for one in late)
        condition = VoteCondition.TO_GET if tier_map.voter_change.raft else VoteCondition.TO_LOSE
        return condition, why or "undecided"
    if member is None or not member.votes:
        return VoteCondition.NONE, f"{node} is not a voter"
    why = _not_voting(view, node, tier_map.voters_since)
    return (VoteCondition.UNCONFIRMED, why) if why else (VoteCondition.VOTES, f"{node} is a voter")


def _not_voting(view: View, node: str, version: int) -> str:
    """Why the member does not vote, with a map of at least this version; empty if it does."""
    status = view.statuses.get(node)
    member = view.map.member(node)
    if member is not None and member.state is not NodeState.UP:
        return f"{node} is {member.state}"
    if status is None:
        return f"{node} is not responding"
    if not status.voting:
        return f"{node} is not voting: {status.note}"
    if not status.quorum or status.version < version:
        return f"{node} has no contact with the leader"
    return ""


def _not_serving(view: View, version: int) -> str:
    """What is lacking until the members that are UP serve under the map of this version."""
    for member in view.map.members:
        status = view.statuses.get(member.id)
        if member.state is not NodeState.UP:
            continue
        if status is None or status.version < version:
            return f"{member.id} does not have the new map"
        if member.serves and not (status.serving and status.hears_quorum):
            return f"{member.id} is not serving with a quorum: {status.serving_reason}"
    return (
        ""
        if view.map.serving
        else "no member is serving: if one is drained, run `node restore` on it"
    )
