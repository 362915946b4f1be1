"""Decides whether an operator's command on tiers, nodes or voters has had its intended effect.

A commit only means that the tier map has accepted the command, or needed no change. So the command
then polls the cluster before it exits with 0. TABLE gives the next step for each condition of a
tier (docs/design/failover.md#health), and VOTE_TABLE does the same for voters. This module does no
I/O.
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
    """The operator's request: a drain or a restore, with or without --wait, or a removal.

    Each value indexes a column of TABLE, which gives the command's next step for a tier's
    condition.
    """

    DRAIN = 0
    DRAIN_AND_WAIT = 1
    RESTORE = 2
    RESTORE_AND_WAIT = 3
    REMOVE = 4


class TierCondition(Enum):
    """The observed condition of a tier, from both the tier map and its node's status."""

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
    """What an admin command does after it has checked whether its change has taken effect.

    If the command acts on several tiers that call for different steps, the step with the highest
    value applies.
    """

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
        FindingKind.HANDOFF,
        FindingKind.HANDOFF_STUCK,
        FindingKind.SYNCING,
        FindingKind.LACKS_COPIES,
        FindingKind.OUT_OF_SYNC,
        FindingKind.MOVING,
    }
)


@dataclass(frozen=True, slots=True)
class Goal:
    """The effect that a committed command must have before the command line reports success.

    Attributes:
        intent: What the operator has asked for.
        nodes: The IDs of the affected members.
        tiers: The affected tiers of each of those members.
        version: The version of the tier map at which the command was committed.
        is_new: Whether the command changed the tier map, rather than finding nothing to do.
    """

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
    """How far the cluster is from a command's goal.

    Attributes:
        step: What the command does next.
        reasons: Why the goal is not reached, if the step is WAIT or FAIL.
        probes: The tiers to probe, if the step is PROBE.
    """

    step: Step
    reasons: tuple[str, ...] = ()
    probes: tuple[TierRef, ...] = ()


def judge(goal: Goal, view: View) -> Progress:
    """Check whether a drain, restore or removal has taken effect, and decide what to do next.

    The command then finishes, probes the tiers, keeps waiting or fails.
    """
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
    if goal.waits and (
        unstable := [finding.text for finding in found if _is_unstable(goal, finding)]
    ):
        return Progress(WAIT, tuple(unstable))
    return Progress(step, probes=tuple(ref for ref in refs if steps[ref] is PROBE))


def lacks_of_others(view: View, nodes: Collection[str]) -> list[str]:
    """Return the reasons why the rest of the cluster still needs the entries on these nodes."""
    kinds = UNSTABLE | {FindingKind.NO_ROOM}
    return [
        finding.text
        for finding in findings(view)
        if finding.kind in kinds and finding.nodes.difference(nodes)
    ]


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
        finding.kind is FindingKind.TIER_FAILING and str(ref) in finding.subjects
        for finding in found
    )
    return TierCondition.FAILING if is_failing else TierCondition.UP


def _describe_all(
    conditions: Mapping[TierRef, TierCondition], found: list[Finding]
) -> Iterator[str]:
    """Describe each tier's condition. More than three tiers in one condition share a message."""
    for condition in dict.fromkeys(conditions.values()):
        refs = [ref for ref, actual in conditions.items() if actual is condition]
        if len(refs) <= len(Tier):
            yield from (_describe(ref, condition, found) for ref in refs)
        else:
            yield f"{len(refs)} tiers, for example: {_describe(refs[0], condition, found)}"


def _describe(ref: TierRef, condition: TierCondition, found: list[Finding]) -> str:
    match condition:
        case TierCondition.FAILING | TierCondition.DOWN:
            kinds = (FindingKind.TIER_FAILING, FindingKind.TIER_DOWN)
            return next(
                finding.text
                for finding in found
                if str(ref) in finding.subjects and finding.kind in kinds
            )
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
    """Return the reasons why a drain or a restore has not finished yet."""
    causes = [finding.text for finding in findings(view) if finding.kind is FindingKind.NO_QUORUM]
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
    """Describe the drains of other members that must finish before this member's drain.

    Drains take turns, so that two members do not rely on each other's copies. Drains of whole nodes
    come first.
    """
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
    """The wanted change of a node's Raft vote. Each value is a column of VOTE_TABLE.

    `voter replace` has two intents: GIVE for the new voter, and TAKE for the old voter.
    """

    GIVE = 0
    TAKE = 1
    RECOVER = 2


class VoteCondition(Enum):
    """Whether a node is a Raft voter, according to both the tier map and the node's status."""

    VOTES = auto()
    UNCONFIRMED = auto()  # a voter in the map; it does not say that it votes with a majority
    TO_GET = auto()
    TO_LOSE = auto()
    NONE = auto()


# Here PROBE means checking that the new set of voters can commit a command.
VOTE_TABLE: Mapping[VoteCondition, tuple[Step, Step, Step]] = {
    # give, take, recover
    VoteCondition.VOTES: (PROBE, FAIL, PROBE),
    VoteCondition.UNCONFIRMED: (WAIT, FAIL, WAIT),
    VoteCondition.TO_GET: (WAIT, FAIL, FAIL),
    VoteCondition.TO_LOSE: (FAIL, WAIT, FAIL),
    VoteCondition.NONE: (FAIL, PROBE, FAIL),
}


def judge_votes(intents: Mapping[str, VoteIntent], version: int, view: View) -> Progress:
    """Compare the current voters with the wanted changes, and decide on the next step.

    Args:
        intents: The wanted change for each node ID.
        version: The version of the tier map at which the last change was committed.
        view: The cluster's current state.
    """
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
    """Return the condition of a node's vote, and a description of it for the operator."""
    tier_map = view.map
    member = view.map.member(node)
    if tier_map.voter_change.node == node:
        late = [m.id for m in tier_map.next_voters if not tier_map.is_ready_to_vote(m)]
        late = [node] if node in late else late  # the others wait for a learner
        why = "; ".join(_not_voting(view, voter, 0) or f"{voter} is not ready" for voter in late)
        condition = VoteCondition.TO_GET if tier_map.voter_change.raft else VoteCondition.TO_LOSE
        return condition, why or "undecided"
    if member is None or not member.votes:
        return VoteCondition.NONE, f"{node} is not a voter"
    why = _not_voting(view, node, tier_map.voters_since)
    return (VoteCondition.UNCONFIRMED, why) if why else (VoteCondition.VOTES, f"{node} is a voter")


def _not_voting(view: View, node: str, version: int) -> str:
    """Return why a node is not an active voter with at least this map version; else ""."""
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
    """Return why the cluster is not yet serving with at least this map version; else ""."""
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
