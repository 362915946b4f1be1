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

from tiercluster.cluster.protocol.last_copies import large_value_parts
from tiercluster.node.monitoring.health.findings import Finding, FindingKind, findings
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import (
    Member,
    NodeState,
    Tier,
    TierRef,
    TierState,
    disks_awaited_by_drain,
    listed,
)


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


DONE = Step.DONE
PROBE = Step.PROBE
WAIT = Step.WAIT
FAIL = Step.FAIL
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

    # Look up the next step for each affected tier. The most severe step applies.
    all_findings = findings(view)
    conditions = {}
    for member in members:
        for tier in goal.tiers:
            ref = TierRef(member.id, tier)
            conditions[ref] = _observe_condition(view, member, ref, all_findings)

    steps = {ref: TABLE[condition][goal.intent] for ref, condition in conditions.items()}
    worst_step = max(steps.values())
    if worst_step in (WAIT, FAIL):
        blocking_tiers = {ref: conditions[ref] for ref, step in steps.items() if step is worst_step}
        reasons = list(_describe_all(blocking_tiers, all_findings))
        if worst_step is WAIT:
            reasons += _reasons_for_delay(goal, view, members[0])
        return Progress(worst_step, reasons=tuple(dict.fromkeys(reasons)))

    # The tiers are as intended. With --wait, the rest of the cluster must have caught up too.
    if goal.waits:
        reasons = [finding.text for finding in all_findings if _delays_completion(goal, finding)]
        if reasons:
            return Progress(WAIT, reasons=tuple(reasons))

    tiers_to_probe = tuple(ref for ref, step in steps.items() if step is PROBE)
    return Progress(worst_step, probes=tiers_to_probe)


def reasons_nodes_are_needed(view: View, nodes: Collection[str]) -> list[str]:
    """Return the reasons why the rest of the cluster still needs the entries on these nodes."""
    kinds = UNSTABLE | {FindingKind.NO_ROOM}
    return [
        finding.text
        for finding in findings(view)
        if finding.kind in kinds and finding.nodes.difference(nodes)
    ]


def _observe_condition(
    view: View, member: Member, ref: TierRef, all_findings: list[Finding]
) -> TierCondition:
    """Determine a tier's condition from the tier map and from what its node reports."""
    record = member.tier(ref.tier)
    status = view.statuses.get(member.id)
    if member.state is NodeState.LEFT:
        return TierCondition.REMOVED
    if member.state is NodeState.DOWN and record.state is not TierState.DRAINED:
        return TierCondition.NODE_DOWN
    if record.state is not TierState.UP:
        return TierCondition[record.state.name]

    # The tier is UP in the map, but its node may know better.
    if status is None or status.version < record.since_version:
        return TierCondition.UNCONFIRMED
    is_failing = any(
        finding.kind is FindingKind.TIER_FAILING and str(ref) in finding.subjects
        for finding in all_findings
    )
    return TierCondition.FAILING if is_failing else TierCondition.UP


def _describe_all(
    conditions: Mapping[TierRef, TierCondition], all_findings: list[Finding]
) -> Iterator[str]:
    """Describe each tier's condition. More than three tiers in one condition share a message."""
    for condition in dict.fromkeys(conditions.values()):
        refs = [ref for ref, actual in conditions.items() if actual is condition]
        if len(refs) <= len(Tier):
            yield from (_describe(ref, condition, all_findings) for ref in refs)
        else:
            yield f"{len(refs)} tiers, for example: {_describe(refs[0], condition, all_findings)}"


def _describe(ref: TierRef, condition: TierCondition, all_findings: list[Finding]) -> str:
    """Describe a tier's condition for the operator."""
    match condition:
        case TierCondition.FAILING | TierCondition.DOWN:
            kinds = (FindingKind.TIER_FAILING, FindingKind.TIER_DOWN)
            return next(
                finding.text
                for finding in all_findings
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


def _delays_completion(goal: Goal, finding: Finding) -> bool:
    """Return whether a command with --wait must keep waiting because of this finding."""
    if finding.kind in UNSTABLE:
        return True

    is_about_target = not finding.nodes.isdisjoint(goal.nodes)
    return goal.restores and is_about_target and finding.kind is FindingKind.NO_TIER


def _reasons_for_delay(goal: Goal, view: View, member: Member) -> list[str]:
    """Return the reasons why a drain or a restore has not finished yet."""
    causes = [finding.text for finding in findings(view) if finding.kind is FindingKind.NO_QUORUM]
    if goal.restores:
        return causes
    if Tier.COLD in goal.tiers:
        causes += _describe_awaited_disks(view, member)
        causes += _describe_pending_parts(view, member.id)
    return [
        *causes,
        *reasons_nodes_are_needed(view, goal.nodes),
        *_describe_earlier_drains(goal, view, member),
    ]


def _describe_awaited_disks(view: View, member: Member) -> list[str]:
    """Return a message if a drain cannot finish because other nodes or disks are out of service."""
    absent = disks_awaited_by_drain(view.map, member)
    if not absent:
        return []
    return [
        f"{member.id} keeps its disk, because its values would have fewer copies without it while "
        f"the disk of {listed(absent)} is out of service (bring that back, or add --force)"
    ]


def _describe_pending_parts(view: View, node: str) -> list[str]:
    """Return a message if a draining node still has to copy parts of large values elsewhere."""
    status = view.statuses.get(node)
    if status is None:
        return []

    parts_to_copy = status.count("parts_to_copy")
    if parts_to_copy:
        return [f"{node} is copying {large_value_parts(parts_to_copy)} to other nodes"]

    parts_without_room = status.count("parts_without_room")
    if parts_without_room:
        return [f"no other disk has room for {large_value_parts(parts_without_room)} from {node}"]
    return []


def _describe_earlier_drains(goal: Goal, view: View, member: Member) -> list[str]:
    """Describe the drains of other members that must finish before this member's drain.

    Drains take turns, so that two members do not rely on each other's copies. Drains of whole nodes
    come first.
    """
    if member.is_draining_all_tiers:  # The whole node is being drained.
        return []

    start_version = min(member.tier(tier).since_version for tier in goal.tiers)
    messages = []
    for other in view.map.serving:
        if other.id in goal.nodes:
            continue
        for record in other.tiers:
            has_priority = other.is_draining_all_tiers or record.since_version < start_version
            if record.state is TierState.DRAINING and has_priority:
                messages.append(f"{other.id}/{record.tier} has to finish draining first")
    return messages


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

    votes = {node: _observe_vote(view, node) for node in intents}
    steps = {node: VOTE_TABLE[votes[node].condition][intent] for node, intent in intents.items()}
    worst_step = max(steps.values())
    if worst_step in (WAIT, FAIL):
        reasons = [votes[node].description for node, step in steps.items() if step is worst_step]
        return Progress(worst_step, tuple(reasons))

    # A recovery is complete only once the cluster serves requests again.
    if VoteIntent.RECOVER in intents.values():
        problem = _why_not_serving(view, version)
        if problem is not None:
            return Progress(WAIT, (problem,))
    return Progress(worst_step)


class _VoteStatus(NamedTuple):
    """The condition of a node's vote, and a description of it for the operator."""

    condition: VoteCondition
    description: str


def _observe_vote(view: View, node: str) -> _VoteStatus:
    """Determine whether a node is a Raft voter, or is about to gain or lose its vote."""
    pending_change = view.map.voter_change
    if pending_change.node == node:
        condition = VoteCondition.TO_GET if pending_change.raft else VoteCondition.TO_LOSE
        return _VoteStatus(condition, _why_change_is_pending(view, node))

    member = view.map.member(node)
    if member is None or not member.votes:
        return _VoteStatus(VoteCondition.NONE, f"{node} is not a voter")

    problem = _why_not_voting(view, node, view.map.voters_since)
    if problem is not None:
        return _VoteStatus(VoteCondition.UNCONFIRMED, problem)
    return _VoteStatus(VoteCondition.VOTES, f"{node} is a voter")


def _why_change_is_pending(view: View, node: str) -> str:
    """Describe the future voters that are holding up the change of this node's vote."""
    tier_map = view.map
    unready = [voter.id for voter in tier_map.next_voters if not tier_map.is_ready_to_vote(voter)]
    if node in unready:  # The other voters are only waiting for the new one.
        unready = [node]
    if not unready:
        return "undecided"

    problems = [
        _why_not_voting(view, voter, version=0) or f"{voter} is not ready" for voter in unready
    ]
    return "; ".join(problems)


def _why_not_voting(view: View, node: str, version: int) -> str | None:
    """Return why a node is not an active voter with at least this map version; None if it is."""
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
    return None


def _why_not_serving(view: View, version: int) -> str | None:
    """Return why the cluster is not yet serving with at least this map version; None if it is."""
    for member in view.map.members:
        if member.state is not NodeState.UP:
            continue

        status = view.statuses.get(member.id)
        if status is None or status.version < version:
            return f"{member.id} does not have the new map"
        if member.serves and not (status.serving and status.hears_quorum):
            return f"{member.id} is not serving with a quorum: {status.serving_reason}"

    if not view.map.serving:
        return "no member is serving: if one is drained, run `node restore` on it"
    return None
