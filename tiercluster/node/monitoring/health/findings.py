"""Checks the cluster's health, and lists each problem as a finding with advice for the operator.

Nothing else judges health. `status`, `doctor`, `check`, `--wait`, `/readyz`, the page and the
alerts choose among these findings by their kind or level (docs/design/failover.md#health).

The tier map says what the cluster has decided, and a node's status says what is actually the case.
The two differ while a decision is under way, when the guard refuses it, and for as long as there is
no quorum. So the checks read both.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum, StrEnum, auto
from errno import EACCES
from typing import NamedTuple

from tiercluster.cluster.protocol.last_copies import costly_values, large_value_parts
from tiercluster.cluster.protocol.node_status import (
    HANDOFF_STUCK_S,
    NodeStatus,
    TierNote,
    TierReport,
)
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.common.units import short_size, short_time
from tiercluster.node.memory_budget import MemoryShortage
from tiercluster.tiermap import (
    ON_ETCD,
    AdminState,
    Member,
    NodeState,
    ReasonCode,
    Tier,
    TierMap,
    TierRecord,
    TierRef,
    TierState,
    growth,
    has_working_disk,
    listed,
)

from . import domains
from .machines import Machine, machines
from .view import BackfillStatus, View, WaitReason

ELECTION_S = 5.0  # how long a node may be without a leader after a normal change of the voters
SIMILAR_SIZE = 1.2  # disks within this factor fill up together; shares of the ring vary by less
MIN_ERRORS = 3  # before a tier that is UP is reported; fewer may all come from one damaged value
ROUND_TRIPS_PER_LEASE = 5  # for the lease duration that is recommended on a slow network
MAX_NODES_PER_DIGEST = 7  # how many nodes are named for each side of a disagreement


class Level(IntEnum):
    """The severity of a health problem."""

    NOTE = 0  # intended by an operator, or already over
    WARNING = 1  # it passes by itself, or it can wait
    FAILURE = 2  # something does not work
    CRITICAL = 3  # the cluster cannot look after itself


class FindingKind(StrEnum):
    """The kinds of health problems. Alert rules and the dashboard depend on these names."""

    NO_QUORUM = auto()
    STOPPED = auto()
    OUTAGE = auto()
    DISAGREE = auto()
    OTHER_VOTERS = auto()
    STRANGER = auto()
    NODE_DOWN = auto()
    SILENT = auto()
    DISK_STUCK = auto()
    HANDOFF_STUCK = auto()
    NO_VOTE = auto()
    TIER_DOWN = auto()
    TIER_FAILING = auto()
    CUT_OFF = auto()
    TOO_FAR = auto()
    NOT_JOINED = auto()
    NOT_SERVING = auto()
    HANDOFF = auto()
    NO_TIER = auto()
    SYNCING = auto()
    OTHER_VERSION = auto()
    TIER_RECOVERING = auto()
    TIER_ERRORS = auto()
    TIER_SLOW = auto()
    TIER_LIMITED = auto()
    UNSAFE_STOP = auto()
    UNSAFE_RESTART = auto()
    LACKS_COPIES = auto()
    AT_RISK = auto()
    UNREACHABLE = auto()
    NO_ROOM = auto()
    OUT_OF_SYNC = auto()
    MOVING = auto()
    VOTERS_CHANGING = auto()
    VOTERS_GROWING = auto()
    INDEX_TOO_LARGE = auto()
    MEMORY_LIMIT = auto()
    OLD_CREDENTIALS = auto()
    OLD_RELEASE = auto()
    STOPPING = auto()
    DRAINING = auto()
    NODE_DRAINED = auto()
    TIER_DRAINED = auto()
    UNPLACED = auto()
    SATURATED = auto()
    DROPPED = auto()
    TOO_LARGE = auto()
    LOST = auto()
    COPIES_TOGETHER = auto()
    VOTERS_TOGETHER = auto()
    FEW_VOTERS = auto()
    UNEVEN_DOMAINS = auto()


class Topic(StrEnum):
    """What `doctor` has examined. Each value is a label, with ``{}`` in place of the subject."""

    QUORUM = "quorum"
    AGREEMENT = "agreement"
    KNOWN_VOTERS = "voters of {}"
    ADDRESS = "address of {}"
    SERVICE = "service"
    START = "start"
    NODE = "node {}"
    DISK = "disk of {}"
    VOTE = "vote of {}"
    TIER = "tier {}"
    QUORUM_AT_NODE = "quorum at {}"
    DISTANCE = "distance of {}"
    MAP_VERSION = "map version"
    STOP = "stop of {}"
    REPLICAS = "replicas on {}"
    VALUES = "values on {}"
    OWNERS = "owners"
    VOTERS = "voters"
    MEMORY = "memory of {}"
    CREDENTIALS = "credentials of {}"
    RELEASE = "release of {}"
    DRAIN = "drain of {}"
    COPIES = "copies of {}"
    SIZES = "sizes of {}"
    LOSSES = "losses at {}"
    DOMAINS = "domains"


class Rule(NamedTuple):
    """The severity and presentation of one kind of health problem (finding).

    Attributes:
        level: The severity.
        topic: The check under which `doctor` lists the finding.
        is_awaited: No other node may be stopped while the finding lasts, so `status --wait` waits
            for it to end.
    """

    level: Level
    topic: Topic
    is_awaited: bool = True


RULES: Mapping[FindingKind, Rule] = {
    FindingKind.NO_QUORUM: Rule(Level.CRITICAL, Topic.QUORUM),
    # This finding lasts until the node restarts, so waiting would forbid that very restart.
    FindingKind.DISAGREE: Rule(Level.CRITICAL, Topic.AGREEMENT, is_awaited=False),
    FindingKind.OTHER_VOTERS: Rule(Level.CRITICAL, Topic.KNOWN_VOTERS),
    FindingKind.STRANGER: Rule(Level.CRITICAL, Topic.ADDRESS),
    # Each node has a finding that says why it does not serve, and those are awaited.
    FindingKind.OUTAGE: Rule(Level.CRITICAL, Topic.SERVICE, is_awaited=False),
    FindingKind.STOPPED: Rule(Level.FAILURE, Topic.START),
    FindingKind.NODE_DOWN: Rule(Level.FAILURE, Topic.NODE),
    FindingKind.SILENT: Rule(Level.FAILURE, Topic.NODE),
    FindingKind.DISK_STUCK: Rule(Level.FAILURE, Topic.DISK),
    FindingKind.HANDOFF_STUCK: Rule(Level.FAILURE, Topic.NODE),
    FindingKind.NO_VOTE: Rule(Level.FAILURE, Topic.VOTE),
    FindingKind.TIER_DOWN: Rule(Level.FAILURE, Topic.TIER),
    FindingKind.TIER_FAILING: Rule(Level.FAILURE, Topic.TIER),
    FindingKind.CUT_OFF: Rule(Level.WARNING, Topic.QUORUM_AT_NODE),
    FindingKind.TOO_FAR: Rule(Level.WARNING, Topic.DISTANCE, is_awaited=False),
    FindingKind.NOT_JOINED: Rule(Level.WARNING, Topic.NODE),
    FindingKind.NOT_SERVING: Rule(Level.WARNING, Topic.NODE),
    FindingKind.HANDOFF: Rule(Level.WARNING, Topic.NODE),
    FindingKind.NO_TIER: Rule(Level.WARNING, Topic.NODE),
    FindingKind.SYNCING: Rule(Level.WARNING, Topic.NODE),
    FindingKind.OTHER_VERSION: Rule(Level.WARNING, Topic.MAP_VERSION),
    FindingKind.TIER_RECOVERING: Rule(Level.WARNING, Topic.TIER),
    FindingKind.TIER_ERRORS: Rule(Level.WARNING, Topic.TIER, is_awaited=False),
    FindingKind.TIER_SLOW: Rule(Level.WARNING, Topic.TIER, is_awaited=False),
    FindingKind.TIER_LIMITED: Rule(Level.WARNING, Topic.TIER, is_awaited=False),
    FindingKind.UNSAFE_STOP: Rule(Level.WARNING, Topic.STOP, is_awaited=False),
    FindingKind.UNSAFE_RESTART: Rule(Level.WARNING, Topic.STOP, is_awaited=False),
    FindingKind.LACKS_COPIES: Rule(Level.WARNING, Topic.REPLICAS),
    FindingKind.AT_RISK: Rule(Level.WARNING, Topic.VALUES),
    FindingKind.UNREACHABLE: Rule(Level.WARNING, Topic.VALUES, is_awaited=False),
    FindingKind.NO_ROOM: Rule(Level.WARNING, Topic.REPLICAS),
    FindingKind.OUT_OF_SYNC: Rule(Level.WARNING, Topic.REPLICAS),
    FindingKind.MOVING: Rule(Level.WARNING, Topic.OWNERS),
    FindingKind.VOTERS_CHANGING: Rule(Level.WARNING, Topic.VOTE),
    FindingKind.VOTERS_GROWING: Rule(Level.WARNING, Topic.VOTERS),
    FindingKind.INDEX_TOO_LARGE: Rule(Level.WARNING, Topic.MEMORY, is_awaited=False),
    FindingKind.MEMORY_LIMIT: Rule(Level.WARNING, Topic.MEMORY, is_awaited=False),
    # A rolling restart is one way to reload them.
    FindingKind.OLD_CREDENTIALS: Rule(Level.WARNING, Topic.CREDENTIALS, is_awaited=False),
    # Only further restarts can complete an upgrade.
    FindingKind.OLD_RELEASE: Rule(Level.WARNING, Topic.RELEASE, is_awaited=False),
    FindingKind.STOPPING: Rule(Level.NOTE, Topic.NODE),
    FindingKind.DRAINING: Rule(Level.NOTE, Topic.DRAIN),
    FindingKind.NODE_DRAINED: Rule(Level.NOTE, Topic.NODE),
    FindingKind.TIER_DRAINED: Rule(Level.NOTE, Topic.TIER, is_awaited=False),
    FindingKind.UNPLACED: Rule(Level.NOTE, Topic.COPIES, is_awaited=False),
    FindingKind.SATURATED: Rule(Level.NOTE, Topic.DISK, is_awaited=False),
    FindingKind.DROPPED: Rule(Level.NOTE, Topic.DISK, is_awaited=False),
    FindingKind.TOO_LARGE: Rule(Level.NOTE, Topic.SIZES, is_awaited=False),
    FindingKind.LOST: Rule(Level.NOTE, Topic.LOSSES, is_awaited=False),
    FindingKind.COPIES_TOGETHER: Rule(Level.NOTE, Topic.DOMAINS, is_awaited=False),
    FindingKind.VOTERS_TOGETHER: Rule(Level.NOTE, Topic.DOMAINS, is_awaited=False),
    FindingKind.FEW_VOTERS: Rule(Level.NOTE, Topic.VOTERS, is_awaited=False),
    FindingKind.UNEVEN_DOMAINS: Rule(Level.NOTE, Topic.DOMAINS, is_awaited=False),
}
# The loss of one host or zone would end the quorum, or lose values.
SINGLE_POINTS = (FindingKind.COPIES_TOGETHER, FindingKind.VOTERS_TOGETHER, FindingKind.FEW_VOTERS)
# These follow from where the nodes were started, and apply to every cluster on a single machine.
OF_LAYOUT = (*SINGLE_POINTS, FindingKind.UNEVEN_DOMAINS)
# The node serves no keys.
IDLE = frozenset(
    {FindingKind.NOT_SERVING, FindingKind.NO_TIER, FindingKind.SYNCING, FindingKind.NODE_DRAINED}
)
# The tier is out of service, although no operator has drained it.
TIER_OUT = frozenset({FindingKind.TIER_DOWN, FindingKind.TIER_FAILING, FindingKind.TIER_RECOVERING})
_TIER_FAILED = TIER_OUT - {FindingKind.TIER_RECOVERING}

# What a finding is about: a node (by its id), or one tier of a node.
type Target = str | TierRef


@dataclass(frozen=True, slots=True)
class Finding:
    """One health problem of the cluster, a node or a tier.

    Equal findings of several members of one machine are merged into one finding.

    Attributes:
        kind: The kind of problem.
        target: The node or tier that has the problem, or None for the whole cluster. A merged
            finding has the machine's name in place of a node's id.
        text: A sentence that describes the problem and names the target.
        advice: What the operator should do.
        summary: The problem without the details that may differ between the members of a machine,
            such as an address or a reason. None if ``text`` has no such details.
        merged_targets: The targets of the findings that were merged into this one.
        share: How many of the machine's members are affected, such as ``2 of 4 shards``. None if
            all are, or if the finding is not a merged one.
    """

    kind: FindingKind
    target: Target | None
    text: str
    advice: str
    summary: str | None = None
    merged_targets: tuple[Target, ...] = ()
    share: str | None = None

    @property
    def subject(self) -> str:
        """The target as shown in messages, metrics and JSON; empty for the whole cluster."""
        return "" if self.target is None else str(self.target)

    @property
    def subjects(self) -> tuple[str, ...]:
        """The names of the individual members or tiers that the finding is about."""
        if not self.merged_targets:
            return (self.subject,)
        return tuple(str(target) for target in self.merged_targets)

    @property
    def nodes(self) -> set[str]:
        """The ids of the members that have the problem, themselves or in one of their tiers."""
        if self.merged_targets:
            return {_node_of(target) for target in self.merged_targets}
        if self.target is None:
            return set()
        return {_node_of(self.target)}

    @property
    def tier(self) -> Tier | None:
        """The tier that has the problem; None if the finding is about a node or the cluster."""
        return self.target.tier if isinstance(self.target, TierRef) else None

    @property
    def who(self) -> str:
        """The subject for display, such as ``n1 (2 of 4 shards)`` if only some are affected."""
        return f"{self.subject} ({self.share})" if self.share else self.subject

    @property
    def level(self) -> Level:
        return RULES[self.kind].level

    @property
    def topic(self) -> Topic:
        return RULES[self.kind].topic


def _node_of(target: Target) -> str:
    return target.node if isinstance(target, TierRef) else target


def findings(view: View) -> list[Finding]:
    """Return all health problems of the cluster, the most severe first."""
    problems = [
        *_check_cluster(view),
        *_check_votes(view),
        *_check_raft_configuration(view),
        *_check_map_digests(view),
        *_check_foreign_nodes(view),
        *_check_failure_domains(view.map),
        *_check_voter_count(view),
        *_check_releases(view.map),
    ]
    for member in view.map.present:
        problems += _check_member(view, member)

    members_by_id = {member.id: member for member in view.map.members}
    for node, status in view.statuses.items():
        problems += _check_node_status(view, members_by_id.get(node), node, status)

    merged_problems = _merge_by_machine(view, problems)
    return sorted(merged_problems, key=lambda finding: finding.level, reverse=True)


def awaited(view: View) -> list[Finding]:
    """Return the health problems that must clear before another node can safely be stopped.

    A failed disk is not among them once other nodes store its data instead. Any copying that those
    nodes still have to do is among them.
    """
    excluded_disks = {str(TierRef(node, Tier.COLD)) for node in view.map.excluded_disks}

    blocking_problems = []
    for finding in findings(view):
        is_failed_tier = finding.kind in _TIER_FAILED
        has_stand_in = is_failed_tier and excluded_disks.issuperset(finding.subjects)
        if RULES[finding.kind].is_awaited and not has_stand_in:
            blocking_problems.append(finding)
    return blocking_problems


def causes(problems: list[Finding]) -> list[Finding]:
    """Return the health problems without those that merely follow from a stopped cluster."""
    is_stopped = any(finding.kind is FindingKind.STOPPED for finding in problems)
    if not is_stopped:
        return list(problems)

    consequences = (FindingKind.NO_QUORUM, FindingKind.NODE_DOWN, FindingKind.NOT_SERVING)
    return [finding for finding in problems if finding.kind not in consequences]


def new_voter_for(tier_map: TierMap, node: str) -> str:
    """Return the advice on how to replace a voter that will not come back."""
    successor = domains.best_new_voter(tier_map, node)
    if successor is None:
        replacement = f"add a node and run `tiercluster node replace {node} NODE`"
    else:
        replacement = f"run `tiercluster node replace {node} {successor.id}`"
    return f"{replacement}, or remove it as a voter with `tiercluster voter remove {node}`"


# --- one finding for a machine --------------------------------------------------------------------


class _MergeKey(NamedTuple):
    """What findings must have in common to be merged.

    Attributes:
        advice: For a tier, the advice without the tier's name. This keeps problems with different
            remedies apart: one disk of a machine may be full, and another broken.
    """

    kind: FindingKind
    first_member: str
    tier: Tier | None
    advice: str | None


@dataclass(slots=True)
class _Group:
    """Findings that are shown as one. ``machine`` is None if they are not about a known member."""

    machine: Machine | None
    findings: list[Finding]


def _merge_by_machine(view: View, problems: list[Finding]) -> Iterator[Finding]:
    """Yield the findings, merging those that report the same problem for one machine's members.

    For example, "n1 is DOWN" and "n1.2 is DOWN" become "n1 (all 2 shards) is DOWN".
    """
    for group in _group_by_machine(view, problems):
        machine = group.machine
        if machine is None:
            yield from group.findings
            continue

        affected_nodes = {node for finding in group.findings for node in finding.nodes}
        if len(affected_nodes) > 1:
            yield _merge(machine, group.findings)
        elif machine.name in affected_nodes and len(machine.members) > 1:
            # Only n1 is affected, but the whole machine is also called n1. Use the merged form, "n1
            # (1 of 4 shards: n1)", to make clear which of the two is meant.
            for finding in group.findings:
                yield _merge(machine, [finding])
        else:
            yield from group.findings


def _group_by_machine(view: View, problems: list[Finding]) -> list[_Group]:
    """Group the findings that report the same problem on the same machine, in their order."""
    machine_by_node = {
        member.id: machine for machine in machines(view.map) for member in machine.members
    }

    groups: list[_Group] = []
    groups_by_key: dict[_MergeKey, _Group] = {}
    for finding in problems:
        # A finding that is not about a particular member gets a group of its own.
        if finding.target is None or _node_of(finding.target) not in machine_by_node:
            groups.append(_Group(machine=None, findings=[finding]))
            continue

        machine = machine_by_node[_node_of(finding.target)]
        advice = None if finding.tier is None else finding.advice.replace(finding.subject, "")
        key = _MergeKey(finding.kind, machine.members[0].id, finding.tier, advice)
        if key not in groups_by_key:
            groups_by_key[key] = _Group(machine, findings=[])
            groups.append(groups_by_key[key])
        groups_by_key[key].findings.append(finding)
    return groups


def _merge(machine: Machine, similar: list[Finding]) -> Finding:
    """Merge findings of one kind about a machine's members into one finding about the machine.

    For example, four findings "... is DOWN" become one about "n1 (all 4 shards)". The finding of
    the first affected member supplies the text and the advice.
    """
    ordered = [
        finding for member in machine.members for finding in similar if member.id in finding.nodes
    ]
    first = ordered[0]

    # A finding's target is a member, or one tier of a member.
    targets = tuple(dict.fromkeys(finding.target for finding in ordered if finding.target))
    machine_target = machine.name if first.tier is None else TierRef(machine.name, first.tier)

    all_members = f"{len(machine.members)} {machine.member_noun}"  # such as "4 shards"
    affects_all = len(targets) == len(machine.members)
    if affects_all:
        share = None
        label = f"{machine_target} (all {all_members})"
    else:
        share = f"{len(targets)} of {all_members}"
        affected_nodes = listed(_node_of(target) for target in targets)
        label = f"{machine_target} ({share}: {affected_nodes})"  # "n1 (1 of 4 shards: n1.2)"

    return replace(
        first,
        target=machine_target,
        text=_merged_text(ordered, label),
        advice=_merged_advice(machine, ordered, affects_all=affects_all),
        merged_targets=targets,
        share=share,
    )


def _merged_text(similar: Sequence[Finding], label: str) -> str:
    """Describe the problem of several members, which ``label`` names together, in one sentence.

    If the findings differ in more than their subjects and details, the first serves as an example.
    """
    summaries = set()
    for finding in similar:
        summary = finding.summary or finding.text
        summaries.add(summary.replace(finding.subject, ""))

    first = similar[0]
    if len(summaries) == 1:
        return first.text.replace(first.subject, label, 1)
    return f"{label}, for example: {first.text}"


def _merged_advice(machine: Machine, similar: Sequence[Finding], *, affects_all: bool) -> str:
    """Return the advice for several members of a machine that have the same problem."""
    first = similar[0]
    if first.kind is FindingKind.NODE_DRAINED and affects_all:
        return _advice_to_restore(machine.name)  # One command restores the whole machine.

    names_each_member = all(finding.subject in finding.advice for finding in similar)
    if len(similar) > 1 and names_each_member:
        return f"{first.advice}; do the same for the others"
    return first.advice


# --- the cluster ----------------------------------------------------------------------------------

_ADVICE_TO_REPORT_BUG = "this should never happen: keep the data directories and report a bug"
_ADVICE_TO_WAIT = "wait until this has finished before you stop or drain anything else"


def _check_cluster(view: View) -> Iterator[Finding]:
    """Check that the cluster has a quorum, serves keys, has all its voters, and moves no keys."""
    if not view.has_quorum:
        advice = _advice_to_regain_quorum(view)
        yield Finding(FindingKind.NO_QUORUM, None, "there is no quorum", advice)

    if view.map.is_stopped:
        yield _describe_stopped_cluster(view)
    elif view.has_quorum and _is_no_member_serving(view):
        advice = "if this persists, check the reason that each node gives, and the voters' logs"
        yield Finding(FindingKind.OUTAGE, None, "no node is serving keys", advice)

    for node in view.absent:
        yield Finding(FindingKind.NOT_JOINED, node, f"{node} has not joined yet", "start it")

    if view.map.is_rebalancing:
        yield Finding(FindingKind.MOVING, None, "keys are moving to other owners", _ADVICE_TO_WAIT)


def _describe_stopped_cluster(view: View) -> Finding:
    """Build the finding for a stopped cluster, which says what its restart is waiting for."""
    disk_problems = [
        f"{node} is {status.serving_reason}"
        for node, status in view.statuses.items()
        if status.awaits_disk
    ]
    clauses = [view.map.why_stopped, *disk_problems]
    if not view.has_quorum:
        clauses.append("it needs a quorum to start")

    if disk_problems:
        advice = (
            "mount or repair the disk, and start any node that is not running. After the time in "
            "the setting start_wait_s, the cluster starts without the disk"
        )
    else:
        advice = (
            "start all nodes. Once half of the nodes with data are back, the cluster waits for "
            "the time in the setting start_wait_s, and then starts without the rest"
        )
    return Finding(FindingKind.STOPPED, None, "; ".join(clauses), advice)


def _is_no_member_serving(view: View) -> bool:
    """Return whether every member that is UP reports that it is not serving keys.

    A member that has not answered may well be serving, so it makes the result False.
    """
    statuses = [view.statuses.get(member.id) for member in view.map.up]
    if not statuses:
        return False
    return all(status is not None and not status.serving for status in statuses)


def _advice_to_regain_quorum(view: View) -> str:
    """Tell the operator what to repair so that the cluster has a quorum again."""
    if view.map.is_on_etcd:
        return "bring etcd back, or fix the network to it"

    silent_voters = [
        member.id for member in view.map.present if member.votes and member.id not in view.statuses
    ]
    if view.stuck_voters:
        advice = f"get the disk of {listed(view.stuck_voters)} working again"
        if silent_voters:
            advice += f", and check on {listed(silent_voters)}"
        return advice

    if silent_voters:
        advice = f"start {', '.join(silent_voters)}, or fix the network to them"
    else:
        advice = "all voters are running: fix the network between them"
    return (
        f"{advice}; if most voters or their --data are permanently lost, run `tiercluster voter "
        "recover NODE`"
    )


def _check_votes(view: View) -> Iterator[Finding]:
    """Report an operator's unfinished change of the voters, and each voter that is not voting."""
    change = view.map.voter_change
    if change.is_pending and not change.is_automatic:
        is_adding_voter = bool(change.raft)  # only an addition has a Raft address
        verb = "get" if is_adding_voter else "lose"
        undo_command = "remove" if is_adding_voter else "add"
        text = f"{change.node} will {verb} its vote once the new set of voters is ready"
        advice = (
            f"if this persists, cancel it with `tiercluster voter {undo_command} {change.node}`"
        )
        yield Finding(FindingKind.VOTERS_CHANGING, change.node, text, advice)

    for member in view.map.members:
        yield from _check_vote_of_member(view, member)


def _check_vote_of_member(view: View, member: Member) -> Iterator[Finding]:
    """Report a member that should take part in consensus, through Raft or etcd, but does not."""
    node = member.id
    if member.votes and member.state is NodeState.LEFT:
        text = f"{node} was removed but is still a voter: the cluster is one vote short"
        yield Finding(FindingKind.NO_VOTE, node, text, new_voter_for(view.map, node))
        return

    status = view.statuses.get(node)
    if status is None or status.voting:
        return
    if status.is_log_stuck:
        return  # `_check_stuck_disks` reports this.

    if member.raft == ON_ETCD:  # It should talk to etcd. `status.note` says why it cannot.
        advice = (
            "fix the cause; until then, the node gets changes to the tier map only through other "
            "members"
        )
        yield Finding(FindingKind.NO_VOTE, node, f"{node}: {status.note}", advice, summary=node)
    elif member.votes:
        advice = "fix the cause; until then the cluster is one vote short"
        summary = f"{node} is not voting"
        yield Finding(FindingKind.NO_VOTE, node, f"{summary}: {status.note}", advice, summary)


def _check_failure_domains(tier_map: TierMap) -> Iterator[Finding]:
    """Check that replicas and voters are spread well over the cluster's hosts and zones."""
    concentrations = domains.slots_in_one_domain(tier_map)
    if concentrations:
        worst, *others = concentrations
        text = f"all replicas of {worst.slots:,} slots (groups of keys) are {worst.domain.location}"
        if others:
            other_slots = sum(other.slots for other in others)
            text += (
                f", and {other_slots:,} more slots each have all their replicas in one other host "
                "or zone"
            )
        advice = (
            "losing that host or zone loses their values: also run nodes elsewhere (--host, --zone)"
        )
        yield Finding(FindingKind.COPIES_TOGETHER, None, text, advice)

    yield from check_voter_spread(tier_map)

    overload = domains.most_overloaded_machine(tier_map)
    if overload is not None:
        text = (
            f"{overload.machine} holds {overload.factor:.1f} times its share of the replicas, so "
            "it will fill up first"
        )
        advice = "give the zones, or the hosts, about the same weight"
        yield Finding(FindingKind.UNEVEN_DOMAINS, None, text, advice)


def check_voter_spread(tier_map: TierMap) -> Iterator[Finding]:
    """Yield a finding if the quorum depends on one host or zone that has several votes."""
    shared = domains.shared_votes(tier_map)
    if shared is None:
        return

    if tier_map.is_on_etcd:  # There are no voters, but some members grant leases.
        share = f"{len(shared.voters)} of {len(tier_map.lease_grantors)} nodes that detect failures"
        advice = "run nodes in at least three zones, or on three hosts"
    else:
        all_voters = tier_map.raft_voters or tier_map.voters
        share = f"{len(shared.voters)} of {len(all_voters)} voters"
        if shared.replacement is None:
            advice = "spread three or five voters over at least three zones, or hosts"
        else:
            advice = f"`tiercluster voter replace {shared.voters[-1].id} {shared.replacement.id}`"

    kind = "zone" if shared.domain.is_zone else "host"
    text = (
        f"{share} are {shared.domain.location}: if that {kind} fails, the cluster loses its quorum"
    )
    yield Finding(FindingKind.VOTERS_TOGETHER, None, text, advice)


def _check_voter_count(view: View) -> Iterator[Finding]:
    """Yield a finding if there are fewer than three Raft voters, so that none of them may fail."""
    voters = [node for node, _ in view.map.raft_voters]
    if not voters or len(voters) >= growth.ENOUGH_VOTERS:
        return

    if len(voters) == 1:
        text = f"{voters[0]} is the only voter, so its machine is a single point of failure"
    else:
        text = f"{' and '.join(voters)} are the only voters, so each is a single point of failure"

    # The cluster makes further members voters by itself, if there are suitable ones.
    candidates = growth.candidates(view.map)
    is_adding_voters = bool(candidates or growth.unfinished_since(view.map))
    if not is_adding_voters:
        yield Finding(FindingKind.FEW_VOTERS, None, text, _advice_on_few_voters(view.map))
        return

    text += f"; {_describe_voter_growth(view, candidates)}"
    advice = (
        "if this persists, open the nodes' Raft ports to each other, or keep a node from "
        "voting with `tiercluster voter remove NODE`"
    )
    yield Finding(FindingKind.VOTERS_GROWING, None, text, advice)


def _describe_voter_growth(view: View, candidates: Sequence[Member]) -> str:
    """Say why a candidate cannot become a voter, or else that voters are being added."""
    for candidate in candidates:
        # The candidate that is being tested reports obstacles briefly even if all is well.
        if candidate.id == view.map.voter_change.learner:
            continue

        status = view.status_of(candidate.id)
        if status.cannot_vote_yet:
            return f"{candidate.id} {status.note}"
    return "more voters are being added"


def _advice_on_few_voters(tier_map: TierMap) -> str:
    """Tell the operator how to get three voters, when the cluster will not add any by itself."""
    advice = "to survive a failure, run nodes on three machines"
    if tier_map.autopilot.is_off or any(member.declines_vote for member in tier_map.present):
        advice += ", and make three voters with `tiercluster voter add NODE`"

    host = domains.shared_host(tier_map)
    if host is not None:
        advice += (
            f"; several nodes report the host name {host}: if they are on different machines, "
            "give each its own --host"
        )
    return advice


def _check_releases(tier_map: TierMap) -> Iterator[Finding]:
    """Yield a finding for each member that runs an older release than some other member."""
    newest = tier_map.newest_release
    if newest is None:
        return

    advice = f"finish the upgrade: install {newest} and restart the nodes one at a time"
    for member in tier_map.present:
        if member.release is not None and member.release < newest:
            text = f"{member.id} runs tiercluster {member.release}, not yet {newest}"
            yield Finding(FindingKind.OLD_RELEASE, member.id, text, advice)


def _check_raft_configuration(view: View) -> Iterator[Finding]:
    """Yield a finding for each node whose Raft voters or Raft address differ from the map's."""
    for node, status in view.statuses.items():
        if status.other_voters:  # a description of the difference, or empty
            summary = f"the voters in the Raft log of {node} differ from those in its map"
            text = f"{summary}: {status.other_voters}"
            advice = f"stop {node}, remove raft* from its --data directory, and start it again"
            yield Finding(FindingKind.OTHER_VOTERS, node, text, advice, summary)

    for member in view.map.voters:
        status = view.status_of(member.id)
        # After a restart, the map has the old process's address until the new one has joined.
        is_same_process = status.incarnation == member.process
        if is_same_process and status.raft and status.raft != member.raft:
            text = f"{member.id} has the Raft address {status.raft}, but the map says {member.raft}"
            advice = f"restart {member.id}: it announces its address when it joins"
            yield Finding(FindingKind.OTHER_VOTERS, member.id, text, advice)


def _check_foreign_nodes(view: View) -> Iterator[Finding]:
    """Yield a finding for each member at whose address a node of another cluster has answered."""
    replaced_nodes = {node for status in view.statuses.values() for node in status.strangers}

    for member in view.map.present:
        node = member.id
        if node in replaced_nodes:
            text = f"a node of another cluster has answered at {member.address}, in place of {node}"
            advice = (
                f"if that is {node}, empty its --data and start it with --join; otherwise run "
                f"`tiercluster node remove {node}`, or start {node} at another address"
            )
            summary = "a node of another cluster has answered"
            yield Finding(FindingKind.STRANGER, node, text, advice, summary)


def _check_map_digests(view: View) -> Iterator[Finding]:
    """Check that all nodes with the same version of the tier map have the same contents in it."""
    # Group the nodes by their map's version, and then by the digest (hash) of its contents.
    digests_by_version: dict[int, dict[str, list[str]]] = {}
    for node, status in sorted(view.statuses.items()):
        nodes_by_digest = digests_by_version.setdefault(status.version, {})
        nodes_by_digest.setdefault(status.digest, []).append(node)

    for version, nodes_by_digest in digests_by_version.items():
        if len(nodes_by_digest) > 1:
            sides = [listed(nodes, MAX_NODES_PER_DIGEST) for nodes in nodes_by_digest.values()]
            text = (
                f"the nodes disagree on the contents of the tier map at version {version}: "
                f"{' against '.join(sides)}"
            )
            yield Finding(FindingKind.DISAGREE, None, text, _ADVICE_TO_REPORT_BUG)


# --- a member, according to the tier map ----------------------------------------------------------


def _check_member(view: View, member: Member) -> Iterator[Finding]:
    """Run all checks of one member of the tier map, including those of its tiers and replicas."""
    node = member.id
    if member.state is NodeState.DOWN:
        # After the whole cluster was stopped, a restarted member stays DOWN until the others are
        # back.
        is_running_again = node in view.statuses
        if is_running_again and node in view.map.awaited:
            return  # `_describe_stopped_cluster` says what the member is waiting for.

        summary = f"{node} is DOWN"
        text = _with_reason(summary, member.reason)
        advice = "check its log, and start it again with the same --id"
        if member.votes:
            advice += f"; if it will not come back: {new_voter_for(view.map, node)}"
        yield Finding(FindingKind.NODE_DOWN, node, text, advice, summary)
        return

    was_asked = node not in view.unasked  # In a large cluster, only some are asked each time.
    is_silent = was_asked and node not in view.statuses
    if is_silent:
        text = f"{node} is not responding at {member.address}, although it is UP in the map"
        summary = f"{node} is not responding"
        yield Finding(FindingKind.SILENT, node, text, _advice_on_silence(view, member), summary)

    yield from _check_member_has_keys(view, member)
    is_handing_keys_over = member.stopping and member.can_hold_entries
    if is_handing_keys_over and not view.map.is_stopped:
        text = f"{node} is stopping, and is still handing its keys over"
        yield Finding(FindingKind.STOPPING, node, text, _ADVICE_TO_WAIT)

    yield from _check_drains(member)
    for record in member.tiers:
        yield from _check_tier(TierRef(node, record.tier), record, view.tier(node, record.tier))

    if member.can_hold_entries:
        yield from _check_replicas(view, member)
        yield from _check_disk_size(view, member)
        yield from _check_safe_to_stop(view, member)


def _check_safe_to_stop(view: View, member: Member) -> Iterator[Finding]:
    """Warn against stopping a member whose failed disk has the only copies of some values.

    While the node runs, it remembers which keys have changed since the disk failed, so the rest is
    still usable if the disk comes back. If a stop loses that list, nothing on the disk is trusted.
    """
    is_drained = member.tier(Tier.COLD).admin is not AdminState.IN
    has_disk_failed = not is_drained and not _has_usable_disk(view, member)
    has_persistent_entries = bool(view.status_of(member.id).count("persistent_entries"))
    may_have_last_copies = (
        has_disk_failed and has_persistent_entries and view.map.relies_on_disk(member.id)
    )
    if not may_have_last_copies:
        return

    node = member.id
    text = (
        f"stopping {node} may lose the values on its failed disk, even if the data on that disk is "
        "intact"
    )
    advice = "keep the node running, and bring the disk back first: that needs no restart"

    reason = _why_changed_keys_may_not_be_saved(view, member)
    if reason is not None:
        yield Finding(FindingKind.UNSAFE_STOP, node, f"{text}: {reason}", advice, summary=text)
    elif len(machines(view.map)) > 1:  # The other machines would go on changing keys.
        advice += "; or stop all nodes together, with `tiercluster stop`"
        yield Finding(FindingKind.UNSAFE_RESTART, node, text, advice)


def _why_changed_keys_may_not_be_saved(view: View, member: Member) -> str | None:
    """Say why a stop may not save the keys that changed since the disk failed; None if it will."""
    if not view.map.keeps_missed_changes:
        return "the disks with their replicas may be out of service, too"

    has_lost_vote = member.votes and not view.status_of(member.id).voting
    is_disk_full = _failure_kind(member.tier(Tier.COLD)) == "no_space"
    if has_lost_vote or is_disk_full:  # Either suggests that the data directory takes no writes.
        return (
            "the node may be unable to record, in its --data directory, which keys have changed "
            "since the disk failed"
        )
    return None


def _advice_on_silence(view: View, member: Member) -> str:
    """Tell the operator what to do about a member that is UP but does not respond."""
    advice = "check its process, its log and the network path to it"

    # A few members, the grantors, watch the others. It takes half of them to mark one DOWN.
    grantors = view.map.lease_grantors
    responding_grantors = [node for node in grantors if node in view.statuses]
    are_too_few_left = len(responding_grantors) < len(grantors) / 2
    is_reported_unreachable = bool(member.unreachable_by)

    if is_reported_unreachable and are_too_few_left and view.has_quorum:
        command = f"`tiercluster node remove {member.id} --force`"
        advice += f"; too few nodes are left to mark it DOWN, so if it is dead, run {command}"
    return advice


def _check_member_has_keys(view: View, member: Member) -> Iterator[Finding]:
    """If the tier map assigns no keys to a member, yield a finding that explains why."""
    node = member.id
    if member.is_backfilling:
        text = f"{node} is syncing{_backfill_progress(view, node)} and is not serving keys yet"
        yield Finding(FindingKind.SYNCING, node, text, _ADVICE_TO_WAIT)
        return
    if member.can_hold_entries:
        return

    if _are_all_tiers_drained(member):
        text = f"{node} is drained and is not serving keys"
        yield Finding(FindingKind.NODE_DRAINED, node, text, _advice_to_restore(node))
        return

    reason = "it has handed them over" if member.handed_over else "none of its tiers is in service"
    advice = "wait a moment; if this persists, check the state of its tiers"
    summary = f"{node} is not serving keys"
    yield Finding(FindingKind.NO_TIER, node, f"{summary}: {reason}", advice, summary)


def _advice_to_restore(node: str) -> str:
    return f"run `tiercluster node restore {node}` to return it to service"


def _are_all_tiers_drained(member: Member) -> bool:
    """Return whether each of a member's tiers is drained, or is being drained."""
    return all(record.admin is not AdminState.IN for record in member.tiers)


def _check_drains(member: Member) -> Iterator[Finding]:
    """Report the tiers that an operator has drained (taken out of service), or is draining."""
    advice_while_draining = "wait until the other nodes have all their replicas"

    # If all tiers are affected, report the member as a whole, and only until its drain has
    # finished. After that, `_check_member_has_keys` reports it as drained.
    if _are_all_tiers_drained(member):
        if any(record.admin is AdminState.DRAINING for record in member.tiers):
            text = f"{member.id} is DRAINING"
            yield Finding(FindingKind.DRAINING, member.id, text, advice_while_draining)
        return

    for record in member.tiers:
        ref = TierRef(member.id, record.tier)
        if record.admin is AdminState.DRAINING:
            yield Finding(FindingKind.DRAINING, ref, f"{ref} is DRAINING", advice_while_draining)
        elif record.admin is AdminState.OUT:
            advice = (
                f"run `tiercluster tier restore {ref}` to return it to service; `tier why` shows "
                "who drained it"
            )
            yield Finding(FindingKind.TIER_DRAINED, ref, f"{ref} is DRAINED", advice)


def _check_replicas(view: View, member: Member) -> Iterator[Finding]:
    """Check that a member has all the replicas it should, and that its values are replicated."""
    node = member.id
    # A disk that has failed or was drained stops counting, and other nodes store its values.
    if member.disk_counts_as_copy:
        yield from _check_unfinished_copying(view, member)
    else:
        yield from _check_excluded_disk(view, member)

    values_at_risk = view.values_at_risk(node)
    if values_at_risk:
        yield _describe_values_at_risk(view, node, values_at_risk)

    if member.out_of_sync:  # the owners that currently write without this replica
        text = f"{node} is not replicating the keys of {listed(member.out_of_sync)} yet"
        advice = "it retries automatically within a minute"
        yield Finding(FindingKind.OUT_OF_SYNC, node, text, advice)


def _check_unfinished_copying(view: View, member: Member) -> Iterator[Finding]:
    """Report what a member still has to copy or check before it has all its replicas.

    Only the first unfinished job is reported. A backfill copies the existing entries of whole
    slots to the member, and comes with its own description.
    """
    node = member.id
    backfill = view.backfill(node)
    if backfill.waits_for is WaitReason.ROOM and not _has_usable_disk(view, member):
        advice = "wait until other nodes store its values instead, or bring the disk back"
        yield Finding(FindingKind.NO_ROOM, node, f"{node} {backfill.text}", advice)
        return

    if backfill.slots:
        text = f"{node} {backfill.text}"
        # While the member is still syncing, another finding already shows its progress.
        if backfill.waits_for is None and not member.backfilling:
            text += _backfill_progress(view, node)
        yield Finding(FindingKind.LACKS_COPIES, node, text, _ADVICE_TO_WAIT)
        return

    repair = _describe_repair_work(view.status_of(node))
    if repair is not None:
        yield Finding(FindingKind.LACKS_COPIES, node, f"{node} {repair}", _ADVICE_TO_WAIT)


def _describe_repair_work(status: NodeStatus) -> str | None:
    """Say which single values a node is copying or checking, as in "is ..."; None if none."""
    parts_to_copy = status.count("parts_to_copy")
    if parts_to_copy:
        return f"is checking or making the replicas of {large_value_parts(parts_to_copy)}"
    if status.count("rows_to_copy"):
        return "is checking or making the replicas of its expensive and frequently read values"
    if status.count("scrub_hurries"):  # 1 during an urgent check of the whole disk
        return "is searching its disk for missing or damaged copies"
    return None


def _check_disk_size(view: View, member: Member) -> Iterator[Finding]:
    """Report a member whose disk is too small for the replicas that it should hold.

    A full disk silently declines cheap values, and nothing counts them. So the space that the
    member needs is estimated from what the members with larger disks hold.
    """
    status = view.statuses.get(member.id)
    if status is None or not _has_usable_disk(view, member):
        return
    if view.map.copies == 1:
        return  # The cluster keeps no replicas.
    if view.tier(member.id, Tier.COLD).note is TierNote.SHRUNK:
        return  # `_check_working_tier` already reports the lack of space.

    needed_bytes = max(_estimate_needed_bytes(status, other) for other in view.statuses.values())
    valuable_bytes = status.count("valuable_bytes")  # taken by expensive values
    spare_bytes = status.count("spare_bytes")  # free, or taken only by cheap values
    room_bytes = valuable_bytes + spare_bytes
    if needed_bytes > room_bytes:
        ref = TierRef(member.id, Tier.COLD)
        summary = f"{ref} is UP, but too small for its copies"
        text = (
            f"{summary}: it has room for {short_size(room_bytes)} "
            f"of about {short_size(needed_bytes)}, so some persistent values are missing a replica"
        )
        advice = "give the node a larger disk or --cold, or a lower --weight"
        yield Finding(FindingKind.TIER_LIMITED, ref, text, advice, summary)


def _estimate_needed_bytes(node: NodeStatus, reference: NodeStatus) -> int:
    """Estimate the disk space that a node needs, from what a node with a larger disk stores.

    For example, if ``reference`` stores 100 GB for 200 slots, a node with 100 slots needs 50 GB.
    The result is 0 if the reference's disk is not clearly larger.
    """
    reference_slots = reference.count("slots_kept")
    if not reference_slots:
        return 0

    slot_ratio = node.count("slots_kept") / reference_slots

    # Disks of similar size evict the same values, so that a value has either all its copies or
    # none. A node with fewer slots needs a proportionally smaller disk to be as well equipped.
    comparable_bytes = reference.count("disk_limit_bytes") * min(slot_ratio, 1)
    is_clearly_smaller = 0 < node.count("disk_limit_bytes") < comparable_bytes / SIMILAR_SIZE
    if not is_clearly_smaller:
        return 0
    return int(reference.count("persistent_bytes") * slot_ratio)


def _describe_values_at_risk(view: View, node: str, count: int) -> Finding:
    """Build the warning that ``count`` expensive values on a node have too few copies.

    The commands `status --wait` and `check` print only a finding's text, and not its advice. So the
    text itself says what to do.
    """
    members = view.map.present
    diskless_members = [
        member
        for member in members
        if not (member.can_hold_entries and _has_usable_disk(view, member))
    ]
    usable_disks = len(members) - len(diskless_members)
    # The tier map still counts on these disks, so no other node has taken their place yet.
    not_yet_replaced = [member.id for member in diskless_members if member.disk_counts_as_copy]

    if usable_disks < view.map.copies:
        reason = (
            f"only {usable_disks} of the disks can store copies (repair or restore a disk, or add "
            "a node)"
        )
    elif not_yet_replaced:
        reason = (
            f"the disk of {listed(not_yet_replaced)} is out of service (bring it back, or wait "
            "until other nodes store its values instead)"
        )
    elif _do_other_nodes_have_room(view, node):
        reason = "the other nodes have room, so wait for the copies to be made"
    else:
        reason = "if this persists, the other nodes have no room (add a node, or increase --cold)"

    summary = f"{node} has {costly_values(count)} with too few copies"
    advice = f"keep {node} running: if it fails or is drained by force, these values may be lost"
    return Finding(FindingKind.AT_RISK, node, f"{summary}: {reason}", advice, summary)


def _do_other_nodes_have_room(view: View, node: str) -> bool:
    """Return whether each other node has room for this node's valuable values."""
    status = view.statuses[node]
    has_been_refused = status.count("rows_too_large") or status.count("parts_without_room")
    if has_been_refused:
        return False

    needed_bytes = status.count("valuable_bytes")
    other_nodes = [member.id for member in view.map.present if member.id != node]
    return all(view.status_of(other).count("spare_bytes") > needed_bytes for other in other_nodes)


def _check_excluded_disk(view: View, member: Member) -> Iterator[Finding]:
    """Report a member whose disk does not count as a replica, because it failed or was drained.

    While the disk is broken, the finding says that other nodes store its values. Once the disk
    works again, the finding says that the member is copying the entries that it has missed.
    """
    node = member.id
    if _has_usable_disk(view, member):
        text = f"{node} has its disk back, and is getting the replicas that it lacks"
        text += _backfill_progress(view, node)
        yield Finding(FindingKind.LACKS_COPIES, node, text, _ADVICE_TO_WAIT)
        return

    is_drained = member.tier(Tier.COLD).admin is not AdminState.IN
    if not is_drained:  # An operator who drained the disk expects its values to move.
        ref = TierRef(node, Tier.COLD)
        text = f"{ref} is out of service, so other nodes store its values instead"
        advice = "repair or replace the disk; the values then move back automatically"
        yield Finding(FindingKind.UNPLACED, ref, text, advice)


def _has_usable_disk(view: View, member: Member) -> bool:
    """Return whether both the tier map and the member itself say that its disk takes writes."""
    report = view.tier(member.id, Tier.COLD)
    reports_failure = report.is_tripped or report.note is TierNote.READ_ONLY
    return has_working_disk(member) and not reports_failure


def _backfill_progress(view: View, node: str) -> str:
    """Return a suffix for a message, such as `` (40% done)``; empty if the node did not answer."""
    status = view.statuses.get(node)
    if status is None:
        return ""

    remaining_slots = BackfillStatus.of(status.counters).slots
    total_slots = max(status.counters.get("slots_kept", SLOTS), remaining_slots, 1)
    percent = 100 * (total_slots - remaining_slots) // total_slots
    # Never show 100%: the backfill is finished only when the tier map says so.
    return f" ({min(percent, 99)}% done)"


def _with_reason(text: str, reason: str) -> str:
    return f"{text}: {reason}" if reason else text


# --- a tier ---------------------------------------------------------------------------------------


class _Cause(NamedTuple):
    """Why a tier has failed, and what the operator should do about it."""

    text: str
    advice: str


_ADVICE_ON_BUSY_DISK = "check what else is using the disk (`iostat -x 1`)"
_ADVICE_ON_SLOW_DISK = (
    "check `iostat -x 1` and `dmesg`; the disk may be failing, or a cloud volume may be throttled"
)
_ADVICE_ON_MEMORY_TIER = "this tier is in memory, so check the node's log and the machine's RAM"
_COLD_DIRECTORY = "the node's cold directory (under --cold-dir if it is set, else under --data)"
_PERMISSION_DENIED = _Cause(
    "the node has no permission to write to its disk",
    f"`chown` {_COLD_DIRECTORY} to the user who runs the node",
)
# The meaning of each kind of failure that a node reports.
_CAUSES = {
    "io_error": _Cause("I/O errors", "check `dmesg`, and replace the disk if it has failed"),
    "no_space": _Cause("its disk is full", "free up space on that disk, or reduce --cold"),
    "read_only": _Cause(
        "its disk is read-only", f"check `dmesg`, and the owner of {_COLD_DIRECTORY}"
    ),
    "gone": _Cause(
        "its directory is missing",
        "remount its disk. To give up the values on that disk instead, create the missing "
        "directory, and delete the node's cold.mounted file if it has one",
    ),
    "corrupt": _Cause("it returns corrupt data", "replace the faulty disk or memory"),
    "timeout": _Cause("its operations time out", _ADVICE_ON_BUSY_DISK),
    "dead": _Cause("its process died", "search the node's log for cold_process_died"),
    "slow": _Cause("it is much slower than its peers", _ADVICE_ON_SLOW_DISK),
}


def explain_reason(reason: str) -> str:
    """Add the meaning to a reason that is just a kind of failure, such as ``gone``."""
    cause = _CAUSES.get(reason)
    return reason if cause is None else f"{reason} ({cause.text})"


def _check_tier(ref: TierRef, record: TierRecord, report: TierReport) -> Iterator[Finding]:
    """Check one tier, given its ``record`` in the tier map and the ``report`` from its node."""
    if record.state is TierState.DRAINED:
        return  # `_check_drains` reports this.

    is_failing = record.suspect or report.is_tripped
    is_read_only = record.is_read_only or report.note is TierNote.READ_ONLY
    if is_read_only and record.is_readable and not is_failing:
        text = (
            f"{ref} accepts no new values: its disk is read-only; the values on it can still be "
            "read"
        )
        yield Finding(FindingKind.TIER_FAILING, ref, text, _CAUSES["read_only"].advice)
    elif record.state is TierState.DOWN:
        yield _describe_down_tier(ref, record, report)
    elif record.state is TierState.RECOVERING:
        text = f"{ref} is RECOVERING: it is being probed"
        yield Finding(FindingKind.TIER_RECOVERING, ref, text, "wait a few seconds")
    elif is_failing:  # It is not marked DOWN, though.
        yield _describe_failing_tier(ref, record)
    else:
        yield from _check_working_tier(ref, report)


def _describe_down_tier(ref: TierRef, record: TierRecord, report: TierReport) -> Finding:
    """Build the finding for a tier that is DOWN, which says whether it will return by itself."""
    cause = _failure_cause(record)
    if report.latched:
        text = f"{ref} is DOWN: {cause.text}; it failed so often that it is no longer probed"
        advice = f"{cause.advice}, then run `tiercluster tier restore {ref}`"
    else:
        text = f"{ref} is DOWN: {cause.text}; it returns to service automatically once it works"
        advice = cause.advice
    return Finding(FindingKind.TIER_DOWN, ref, text, advice, summary=f"{ref} is DOWN")


def _describe_failing_tier(ref: TierRef, record: TierRecord) -> Finding:
    """Build the finding for a tier that is failing, but is not marked DOWN in the tier map."""
    if record.suspect:
        cause = _failure_cause(record)
        text = (
            f"{ref} is suspect: it is failing ({cause.text}), but too many tiers are out of "
            "service to mark it DOWN"
        )
        advice = f"{cause.advice}; bring the other tiers back"
        summary = f"{ref} is suspect"
    else:
        text = (
            f"{ref} is failing: its node has stopped using it, although the map says {record.state}"
        )
        advice = f"run `tiercluster tier probe {ref}` to see the error"
        summary = f"{ref} is failing"
    return Finding(FindingKind.TIER_FAILING, ref, text, advice, summary)


def _check_working_tier(ref: TierRef, report: TierReport) -> Iterator[Finding]:
    """Check a tier that is in service for errors, slowness and a lack of space."""
    if report.errors >= MIN_ERRORS:
        text = (
            f"{ref} is UP, but {report.errors:,} of its recent operations have failed with I/O "
            "errors or corrupt data"
        )
        advice = "check `dmesg`, and replace the faulty disk or memory"
        yield Finding(FindingKind.TIER_ERRORS, ref, text, advice)

    if report.is_slow:
        text = (
            f"{ref} is UP, but its disk is slow: calls keep waiting for it, although it is doing "
            "little work"
        )
        yield Finding(FindingKind.TIER_SLOW, ref, text, _ADVICE_ON_SLOW_DISK)

    if report.note is TierNote.SHRUNK:
        size = short_size(report.capacity_bytes)
        text = f"{ref} is UP, but has shrunk to {size}: its file system has no space for more"
        yield Finding(FindingKind.TIER_LIMITED, ref, text, _CAUSES["no_space"].advice)


def _failure_cause(record: TierRecord) -> _Cause:
    """Look up the explanation and the operator's advice for a tier's failure."""
    # The evidence has no field for the error code, but Python puts it into every OSError's text.
    error_code = f"[Errno {EACCES}]"
    if any(error_code in str(value) for _, value in record.evidence):
        return _PERMISSION_DENIED

    kind = _failure_kind(record)
    if kind in _CAUSES:
        cause = _CAUSES[kind]
    else:
        cause = _Cause(text=record.reason or "no reason given", advice="check its log")

    if record.tier is not Tier.COLD:  # The usual advice is about disks.
        cause = cause._replace(advice=_ADVICE_ON_MEMORY_TIER)

    detail = dict(record.evidence).get("detail")
    if detail:
        return _Cause(f"{cause.text}, {detail}", cause.advice)
    return cause


def _failure_kind(record: TierRecord) -> str | None:
    """Return the kind of a tier's failure, such as ``no_space``, or None if none is recorded.

    The kind is ``slow``, or the value of a `FailureKind` from the evidence in the tier map.
    """
    if record.reason_code is ReasonCode.SLOW:
        return "slow"

    evidence = dict(record.evidence)
    if evidence.get("kind"):  # The tier's circuit breaker has opened.
        return str(evidence["kind"])
    if evidence.get("probe"):  # A probe has failed. The format is "KIND: detail".
        kind, _, _detail = str(evidence["probe"]).partition(":")
        return kind
    return None


# --- a node, according to its own status ----------------------------------------------------------


def _check_node_status(
    view: View, member: Member | None, node: str, status: NodeStatus
) -> Iterator[Finding]:
    """Run all checks on what a node reports about itself.

    ``member`` is the node's entry in the tier map, or None if it has none.
    """
    yield from _check_stuck_disks(member, node, status)
    yield from _check_serving(member, node, status)
    yield from _check_connectivity(view, node, status)
    yield from _check_map_version(view, node, status)
    yield from _check_round_trip_times(node, status)
    yield from _check_credentials(node, status)
    yield from _check_consistency(node, status)
    yield from _check_resources(node, status)
    yield from _check_dropped_entries(node, status)
    yield from _check_losses(node, status)


def _check_stuck_disks(member: Member | None, node: str, status: NodeStatus) -> Iterator[Finding]:
    """Yield a finding for a stuck Raft log, and one for a stuck cold tier that is still in service.

    The log and the tier may be on different disks.
    """
    advice = (
        "check `dmesg` and `iostat -x 1` on that machine, and whether the file system is frozen "
        "for a snapshot; the node recovers by itself once the disk answers"
    )
    if status.is_log_stuck:
        text = f"{node} cannot write its Raft log, so it is not voting: the disk of --data is stuck"
        yield Finding(FindingKind.DISK_STUCK, node, text, advice)

    # A tier is in service if the map says so, and its node's circuit breaker has not tripped.
    is_readable_in_map = member is not None and member.tier(Tier.COLD).is_readable
    is_in_service = is_readable_in_map and not status.tier(Tier.COLD).is_tripped
    if is_in_service and status.count("disk_stuck"):
        ref = TierRef(node, Tier.COLD)
        text = f"{ref} is still in service, but its disk is stuck: calls that need it wait or fail"
        yield Finding(FindingKind.DISK_STUCK, ref, text, advice)


def _check_serving(member: Member | None, node: str, status: NodeStatus) -> Iterator[Finding]:
    """Yield a finding if a node reports that it refuses some or all of its keys."""
    has_no_keys = member is not None and member.state is NodeState.UP and not member.serves
    if has_no_keys:
        return  # `_check_member_has_keys` reports this.

    if not status.serving:
        summary = f"{node} is not serving keys"
        text = _with_reason(summary, status.serving_reason)
        advice = "wait a moment; if this persists, check its log"
        yield Finding(FindingKind.NOT_SERVING, node, text, advice, summary)
    elif status.handoff_s is not None:  # It has been taking over keys for this many seconds.
        yield _describe_handoff(node, status.handoff_s)


def _describe_handoff(node: str, handoff_s: float) -> Finding:
    """Build the finding for a node that has spent ``handoff_s`` taking over another node's keys."""
    if handoff_s < HANDOFF_STUCK_S:
        text = f"{node} is taking over keys, and is not serving them yet"
        return Finding(FindingKind.HANDOFF, node, text, _ADVICE_TO_WAIT)

    text = (
        f"{node} is stuck taking over keys, so calls for them fail: the voters have not confirmed "
        "that the previous owner has stopped"
    )
    advice = (
        "check that all members can reach the voters and have the same map version; if so, "
        "restart the voters one at a time, and report a bug"
    )
    return Finding(FindingKind.HANDOFF_STUCK, node, text, advice)


def _check_connectivity(view: View, node: str, status: NodeStatus) -> Iterator[Finding]:
    """Yield a finding if the network seems to cut a node off from most of the cluster."""
    # A stuck Raft log explains why its own node sees no quorum, and why the cluster has none.
    do_stuck_logs_prevent_quorum = bool(view.stuck_voters) and not view.has_quorum
    is_disk_to_blame = status.is_log_stuck or do_stuck_logs_prevent_quorum
    is_cut_off_from_quorum = not status.hears_quorum and not is_disk_to_blame

    if status.is_in_minority or is_cut_off_from_quorum:
        text = _describe_isolation(view.map, node, status)
        advice = "if this persists, fix the network between that node and the other members"
        yield Finding(FindingKind.CUT_OFF, node, text, advice)


def _describe_isolation(tier_map: TierMap, node: str, status: NodeStatus) -> str:
    """Say in what way a node is cut off from the cluster, and whether it still serves requests."""
    # If the voters have only just changed, a short silence is normal.
    is_changing_voters = bool(tier_map.voter_change.since)
    has_no_map_from_new_voters = 0 < status.version <= tier_map.voters_since
    are_voters_new = is_changing_voters or has_no_map_from_new_voters
    may_await_election = are_voters_new and status.map_age_s < ELECTION_S
    if may_await_election and not status.is_in_minority:
        return f"{node} is waiting to hear from the new voters"

    symptom = "can reach too few members" if status.hears_quorum else "sees no quorum"
    clauses = [f"{node} {symptom}"]
    if status.map_age_s:
        clauses.append(f"its map is {short_time(status.map_age_s)} old")

    if status.is_in_minority:
        clauses.append("it refuses all requests until quorum is restored")
    elif status.serving:
        clauses.append("it keeps serving, because enough other members still respond to it")
    return "; ".join(clauses)


def _check_map_version(view: View, node: str, status: NodeStatus) -> Iterator[Finding]:
    """Yield a finding if a node has an older or newer tier map than the one in ``view``."""
    is_status_outdated = node in view.unasked  # Its status is from an earlier poll.
    if is_status_outdated or status.version == view.map.version:
        return

    node_version = f"version {status.version} of the map"
    if status.version < view.map.version:
        text = f"{node} has {node_version} and has not caught up with version {view.map.version}"
    else:
        text = (
            f"{node} already has {node_version}, while this report uses version {view.map.version}"
        )
    advice = (
        "this is normal just after a change; if it persists, a member is partitioned from the "
        "others"
    )
    yield Finding(FindingKind.OTHER_VERSION, node, text, advice)


def _check_round_trip_times(node: str, status: NodeStatus) -> Iterator[Finding]:
    """Yield a finding if a node's round trips to other members take too long for its lease."""
    round_trip_ms_by_peer = status.too_far
    if not round_trip_ms_by_peer:
        return

    longest_ms = max(round_trip_ms_by_peer.values())
    text = (
        f"a round trip from {node} to {listed(sorted(round_trip_ms_by_peer))} takes up to "
        f"{longest_ms} ms, which is too long for its lease (its permission to serve, which other "
        "nodes must keep renewing)"
    )

    # Recommend a lease that is long enough for these round trips.
    lease_s = math.ceil(ROUND_TRIPS_PER_LEASE * longest_ms / 1000)
    advice = (
        "check whether these machines are overloaded; if the network is the cause, "
        "keep the nodes in one region (clients may be anywhere), or set detector.lease_s to "
        f"{lease_s} and detector.down_after_s to {lease_s + 0.5:g} on all nodes"
    )
    yield Finding(FindingKind.TOO_FAR, node, text, advice)


def _check_credentials(node: str, status: NodeStatus) -> Iterator[Finding]:
    """Yield a finding if a node still uses or accepts credentials that have been replaced."""
    if status.count("credentials_not_reloaded"):
        text = f"{node} could not reload its credentials, and still uses the previous ones"
        advice = "search its log for keys_not_renewed, fix the cause, and send it SIGHUP"
        yield Finding(FindingKind.OLD_CREDENTIALS, node, text, advice)
    elif status.count("old_credentials"):
        text = f"{node} still accepts the old credentials of a rotation"
        advice = (
            "finish the rotation with `tiercluster keygen --rotate finish`, replace the node's "
            "credentials directory so that no old/ folder is left, and send the node SIGHUP"
        )
        yield Finding(FindingKind.OLD_CREDENTIALS, node, text, advice)


def _check_consistency(node: str, status: NodeStatus) -> Iterator[Finding]:
    """Report any disagreement with other members that a node has noticed. Each is a bug."""
    if status.digest_mismatches:
        text = f"{node} found {status.digest_mismatches} mismatches with another member's state"
        yield Finding(FindingKind.DISAGREE, node, text, _ADVICE_TO_REPORT_BUG)

    if status.failed_frames:
        text = f"{node} could not apply {status.failed_frames} changes to the tier map"
        yield Finding(FindingKind.DISAGREE, node, text, _ADVICE_TO_REPORT_BUG)

    stale_copies = status.count("copies_stale")
    if stale_copies:
        text = f"{node} found {stale_copies} replicas older than the owner's entry; this is a bug"
        yield Finding(FindingKind.DISAGREE, node, text, _ADVICE_TO_REPORT_BUG)


def _check_resources(node: str, status: NodeStatus) -> Iterator[Finding]:
    """Check that a node has enough memory, and that its disk keeps up with the load."""
    shortage = MemoryShortage.from_counters(status.counters)
    if shortage:
        yield Finding(FindingKind.MEMORY_LIMIT, node, shortage.describe(node), shortage.advice)

    excess_bytes = status.count("index_excess_bytes")
    if excess_bytes:
        text = (
            f"the disk index of {node} needs {short_size(excess_bytes)} more memory than the hot "
            "and warm tiers provide"
        )
        yield Finding(FindingKind.INDEX_TOO_LARGE, node, text, "increase --warm, or reduce --cold")

    if status.count("disk_saturated"):
        rate = short_size(status.count("disk_bytes_per_second"))
        text = f"the disk of {node} is saturated at {rate}/s, so calls wait for it"
        advice = "nothing is broken; if this lasts, use a faster disk, or add disks or nodes"
        yield Finding(FindingKind.SATURATED, node, text, advice)


def _check_dropped_entries(node: str, status: NodeStatus) -> Iterator[Finding]:
    """Report the entries that a node could not store, because it was too slow or too small."""
    dropped_by_slow_disk = status.count("dropped_disk_too_slow")
    if dropped_by_slow_disk:
        text = (
            f"{node} has dropped {dropped_by_slow_disk:,} entries since it started, because its "
            "disk was too slow"
        )
        advice = "if the number grows, check `df` and `iostat -x 1` on that machine"
        yield Finding(FindingKind.DROPPED, node, text, advice)

    dropped_for_size = status.count("dropped_too_large")
    if dropped_for_size:
        text = (
            f"{node} has dropped {dropped_for_size:,} entries since it started, because they were "
            "too large for its tiers"
        )
        advice = (
            "these entries are lost unless another node has them; increase --cold, or reduce "
            "--shards"
        )
        yield Finding(FindingKind.TOO_LARGE, node, text, advice)

    if status.replicas == 1 and status.count("not_persisted"):
        text = (
            f"{node} has had no room to persist some values on its disk, and they have no replica"
        )
        advice = (
            "these values may be lost in a crash, or evicted for cheaper ones; increase --cold, "
            "or reduce --shards"
        )
        yield Finding(FindingKind.TOO_LARGE, node, text, advice)


def _check_losses(node: str, status: NodeStatus) -> Iterator[Finding]:
    """Report the values and slots that a node knows to be lost, or can no longer reach."""
    unreachable_values = status.count("values_unreachable")
    if unreachable_values:
        values = costly_values(unreachable_values)
        text = f"{node} has lost its copy of {values}, and cannot find another copy"
        advice = (
            "bring back the nodes and disks that are out of service: only they may still have a "
            "copy"
        )
        yield Finding(FindingKind.UNREACHABLE, node, text, advice)

    lost_slots = status.count("slots_lost")
    if lost_slots:
        text = (
            f"{lost_slots:,} slots (groups of keys) have lost their last complete replica since "
            f"{node} started"
        )
        advice = (
            "nothing needs repair, but their keys are cache misses until they are written again; "
            "`tiercluster events` shows the cause"
        )
        yield Finding(FindingKind.LOST, node, text, advice)

    lost_values = status.count("costly_values_lost")
    if lost_values:
        text = f"{node} has found at least {costly_values(lost_values)} lost since it started"
        advice = (
            "these values are cache misses until they are written again; `tiercluster events` "
            "shows the cause"
        )
        yield Finding(FindingKind.LOST, node, text, advice)
