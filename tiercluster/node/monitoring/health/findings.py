"""Derives a list of health problems (findings) from the tier map and the nodes' statuses.

Nothing else judges health. `status`, `doctor`, `check`, `--wait`, `/readyz`, the page and the
alerts choose among these findings by their kind or level (docs/design/failover.md#health).

The map says what was decided, and a node's status what is so. They differ while a decision is under
way, when the guard refuses it, and for as long as there is no quorum. So both are read.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum, StrEnum, auto
from errno import EACCES
from typing import NamedTuple

from tiercluster.cluster.protocol.last_copies import costly_values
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
from .view import BackfillStatus, View

ELECTION_S = 5.0  # for which a node may lack a leader after a healthy change of the voters
SIMILAR_SIZE = 1.2  # disks within this factor fill up together; shares of the ring vary by less
MIN_ERRORS = 3  # of a tier that is UP; fewer may all come from one damaged value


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


class Rule(NamedTuple):
    """The severity and presentation of one kind of health problem (finding).

    Attributes:
        level: The severity.
        topic: A label for what was examined, with ``{}`` in place of the subject.
        is_awaited: No other node may be stopped while the finding lasts, so `status --wait` waits
            for it to end.
    """

    level: Level
    topic: str
    is_awaited: bool = True


RULES: Mapping[FindingKind, Rule] = {
    FindingKind.NO_QUORUM: Rule(Level.CRITICAL, "quorum"),
    # This finding lasts until the node restarts, so waiting would forbid that very restart.
    FindingKind.DISAGREE: Rule(Level.CRITICAL, "agreement", is_awaited=False),
    FindingKind.OTHER_VOTERS: Rule(Level.CRITICAL, "voters of {}"),
    FindingKind.STRANGER: Rule(Level.CRITICAL, "address of {}"),
    # Each node has a finding that says why it does not serve, and those are awaited.
    FindingKind.OUTAGE: Rule(Level.CRITICAL, "service", is_awaited=False),
    FindingKind.STOPPED: Rule(Level.FAILURE, "start"),
    FindingKind.NODE_DOWN: Rule(Level.FAILURE, "node {}"),
    FindingKind.SILENT: Rule(Level.FAILURE, "node {}"),
    FindingKind.DISK_STUCK: Rule(Level.FAILURE, "disk of {}"),
    FindingKind.HANDOFF_STUCK: Rule(Level.FAILURE, "node {}"),
    FindingKind.NO_VOTE: Rule(Level.FAILURE, "vote of {}"),
    FindingKind.TIER_DOWN: Rule(Level.FAILURE, "tier {}"),
    FindingKind.TIER_FAILING: Rule(Level.FAILURE, "tier {}"),
    FindingKind.CUT_OFF: Rule(Level.WARNING, "quorum at {}"),
    FindingKind.TOO_FAR: Rule(Level.WARNING, "distance of {}", is_awaited=False),
    FindingKind.NOT_JOINED: Rule(Level.WARNING, "node {}"),
    FindingKind.NOT_SERVING: Rule(Level.WARNING, "node {}"),
    FindingKind.HANDOFF: Rule(Level.WARNING, "node {}"),
    FindingKind.NO_TIER: Rule(Level.WARNING, "node {}"),
    FindingKind.SYNCING: Rule(Level.WARNING, "node {}"),
    FindingKind.OTHER_VERSION: Rule(Level.WARNING, "map version"),
    FindingKind.TIER_RECOVERING: Rule(Level.WARNING, "tier {}"),
    FindingKind.TIER_ERRORS: Rule(Level.WARNING, "tier {}", is_awaited=False),
    FindingKind.TIER_SLOW: Rule(Level.WARNING, "tier {}", is_awaited=False),
    FindingKind.TIER_LIMITED: Rule(Level.WARNING, "tier {}", is_awaited=False),
    FindingKind.UNSAFE_STOP: Rule(Level.WARNING, "stop of {}", is_awaited=False),
    FindingKind.UNSAFE_RESTART: Rule(Level.WARNING, "stop of {}", is_awaited=False),
    FindingKind.LACKS_COPIES: Rule(Level.WARNING, "replicas on {}"),
    FindingKind.AT_RISK: Rule(Level.WARNING, "values on {}"),
    FindingKind.UNREACHABLE: Rule(Level.WARNING, "values on {}", is_awaited=False),
    FindingKind.NO_ROOM: Rule(Level.WARNING, "replicas on {}"),
    FindingKind.OUT_OF_SYNC: Rule(Level.WARNING, "replicas on {}"),
    FindingKind.MOVING: Rule(Level.WARNING, "owners"),
    FindingKind.VOTERS_CHANGING: Rule(Level.WARNING, "vote of {}"),
    FindingKind.VOTERS_GROWING: Rule(Level.WARNING, "voters"),
    FindingKind.INDEX_TOO_LARGE: Rule(Level.WARNING, "memory of {}", is_awaited=False),
    FindingKind.MEMORY_LIMIT: Rule(Level.WARNING, "memory of {}", is_awaited=False),
    # A rolling restart is one way to reload them.
    FindingKind.OLD_CREDENTIALS: Rule(Level.WARNING, "credentials of {}", is_awaited=False),
    FindingKind.STOPPING: Rule(Level.NOTE, "node {}"),
    FindingKind.DRAINING: Rule(Level.NOTE, "drain of {}"),
    FindingKind.NODE_DRAINED: Rule(Level.NOTE, "node {}"),
    FindingKind.TIER_DRAINED: Rule(Level.NOTE, "tier {}", is_awaited=False),
    FindingKind.UNPLACED: Rule(Level.NOTE, "copies of {}", is_awaited=False),
    FindingKind.SATURATED: Rule(Level.NOTE, "disk of {}", is_awaited=False),
    FindingKind.DROPPED: Rule(Level.NOTE, "disk of {}", is_awaited=False),
    FindingKind.TOO_LARGE: Rule(Level.NOTE, "sizes of {}", is_awaited=False),
    FindingKind.LOST: Rule(Level.NOTE, "losses at {}", is_awaited=False),
    FindingKind.COPIES_TOGETHER: Rule(Level.NOTE, "domains", is_awaited=False),
    FindingKind.VOTERS_TOGETHER: Rule(Level.NOTE, "domains", is_awaited=False),
    FindingKind.FEW_VOTERS: Rule(Level.NOTE, "voters", is_awaited=False),
    FindingKind.UNEVEN_DOMAINS: Rule(Level.NOTE, "domains", is_awaited=False),
}
# The loss of one host or zone would end the quorum, or lose values.
SINGLE_POINTS = (FindingKind.COPIES_TOGETHER, FindingKind.VOTERS_TOGETHER, FindingKind.FEW_VOTERS)
# They follow from where the nodes were started, and hold for every cluster on one machine.
OF_LAYOUT = (*SINGLE_POINTS, FindingKind.UNEVEN_DOMAINS)
# The node answers for no keys.
IDLE = frozenset(
    {FindingKind.NOT_SERVING, FindingKind.NO_TIER, FindingKind.SYNCING, FindingKind.NODE_DRAINED}
)
# The tier holds nothing that can be read, and no operator wants it so.
TIER_OUT = frozenset({FindingKind.TIER_DOWN, FindingKind.TIER_FAILING, FindingKind.TIER_RECOVERING})
_TIER_FAILED = TIER_OUT - {FindingKind.TIER_RECOVERING}


@dataclass(frozen=True, slots=True)
class Finding:
    """One health problem of the cluster, a node or a tier.

    Equal findings of several members of one machine are merged into one finding.

    Attributes:
        kind: The kind of problem.
        subject: A node's id, a tier's ref, or empty for the whole cluster. A merged finding has the
            machine's name in place of a node's id.
        text: A sentence that describes the problem and names the subject.
        advice: What the operator should do.
        of: The subjects of the findings that were merged.
        share: How many of the machine's members are affected, such as ``2 of 4 shards``; empty if
            all are.
    """

    kind: FindingKind
    subject: str
    text: str
    advice: str
    of: tuple[str, ...] = ()
    share: str = ""

    @property
    def subjects(self) -> tuple[str, ...]:
        """The members or tiers that the finding is about."""
        return self.of or (self.subject,)

    @property
    def nodes(self) -> set[str]:
        return {subject.partition("/")[0] for subject in self.subjects if subject}

    @property
    def who(self) -> str:
        """The subject for display, such as ``n1 (2 of 4 shards)`` if only some are affected."""
        return f"{self.subject} ({self.share})" if self.share else self.subject

    @property
    def level(self) -> Level:
        return RULES[self.kind].level


def findings(view: View) -> list[Finding]:
    """Return all health problems of the cluster, the most severe first."""
    found = [*_of_cluster(view), *_of_votes(view), *_of_raft_members(view), *_of_digests(view)]
    found += _of_strangers(view)
    found += _of_domains(view.map)
    found += _of_few_voters(view)
    for member in view.map.present:
        found += _of_member(view, member)
    members = {member.id: member for member in view.map.members}
    for node, status in view.statuses.items():
        found += _of_status(view, members.get(node), node, status)
    return sorted(_by_machine(view, found), key=lambda finding: -finding.level)


def awaited(view: View) -> list[Finding]:
    """Return the health problems that must clear before another node can safely be stopped.

    A failed disk is not among them once other members store its data instead. Any copying that
    those members still have to do is among them.
    """
    unplaced = {str(TierRef(node, Tier.COLD)) for node in view.map.unplaced}
    return [
        finding
        for finding in findings(view)
        if RULES[finding.kind].is_awaited
        if not (finding.kind in _TIER_FAILED and unplaced.issuperset(finding.subjects))
    ]


def causes(found: list[Finding]) -> list[Finding]:
    """Return the health problems without those that merely follow from a stopped cluster."""
    implied = (FindingKind.NO_QUORUM, FindingKind.NODE_DOWN, FindingKind.NOT_SERVING)
    is_stopped = any(finding.kind is FindingKind.STOPPED for finding in found)
    return [finding for finding in found if not (is_stopped and finding.kind in implied)]


def new_voter_for(tier_map: TierMap, node: str) -> str:
    """Return the advice on how to replace a voter that will not come back."""
    best = domains.best_new_voter(tier_map, node)
    first, new = ("", best.id) if best else ("add a node and ", "NODE")
    return (
        f"{first}run `tiercluster node replace {node} {new}`, "
        f"or give up the vote with `voter remove {node}`"
    )


# --- one finding for a machine --------------------------------------------------------------------


def _by_machine(view: View, found: list[Finding]) -> Iterator[Finding]:
    places = {
        m.id: (machine, at)
        for machine in machines(view.map)
        for at, m in enumerate(machine.members)
    }
    groups: dict[object, list[tuple[int, Finding]]] = {}
    for number, finding in enumerate(found):
        node, _, tier = finding.subject.partition("/")
        machine, at = places.get(node, (None, 0))
        # One disk of a machine may be full, and another broken.
        remedy = finding.advice.replace(finding.subject, "") if tier else ""
        key = (finding.kind, machine.members[0].id, tier, remedy) if machine else number
        groups.setdefault(key, []).append((at, finding))
    for group in groups.values():
        alike = [finding for _, finding in sorted(group, key=lambda placed: placed[0])]
        node = alike[0].subject.partition("/")[0]
        machine, _ = places.get(node, (None, 0))
        if machine and len({finding.subject for finding in alike}) > 1:
            yield _merged(machine, alike)
        elif machine and machine.name == node and machine.members[1:]:
            # "n1 is drained", said of its first member alone, would be taken for the machine.
            yield from (_merged(machine, [finding]) for finding in alike)
        else:
            yield from alike


def _merged(machine: Machine, alike: list[Finding]) -> Finding:
    """Merge findings of one kind about a machine's members into one finding about the machine.

    The first finding supplies the text. If the texts differ, it is presented as an example.
    """
    first = alike[0]
    subjects = tuple(dict.fromkeys(finding.subject for finding in alike))
    _, slash, tier = first.subject.partition("/")
    subject = machine.name + slash + tier
    count = f"{len(machine.members)} {machine.member_noun}"
    share = "" if len(subjects) == len(machine.members) else f"{len(subjects)} of {count}"
    which = listed(name.partition("/")[0] for name in subjects)
    who = f"{subject} ({share}: {which})" if share else f"{subject} (all {count})"
    claims = {finding.text.replace(finding.subject, "").partition(":")[0] for finding in alike}
    is_same = len(claims) == 1
    text = (
        first.text.replace(first.subject, who, 1)
        if is_same
        else f"{who}, for example: {first.text}"
    )
    advice = first.advice
    if first.kind is FindingKind.NODE_DRAINED and not share:
        advice = advice.replace(f"restore {first.subject}", f"restore {subject}")
    elif alike[1:] and all(finding.subject in finding.advice for finding in alike):
        advice += "; likewise for the others"
    return replace(first, subject=subject, text=text, advice=advice, of=subjects, share=share)


# --- the cluster --------------------------------------------------------------------------------

_NEVER = "this should never happen: keep the data directories and report a bug"
_HOLD_ON = "wait before you stop or drain anything else"


def _of_stop(view: View) -> Finding:
    """Build the health report for a stopped cluster, which says what its restart is waiting for."""
    disks = [
        f"{node} is {status.serving_reason}"
        for node, status in view.statuses.items()
        if status.awaits_disk
    ]
    needs = [] if view.has_quorum else ["it needs a quorum to start"]
    advice = (
        "start all nodes. Once half of those with data are back, the cluster starts without "
        "the rest after start_wait_s"
    )
    if disks:
        advice = (
            "mount or repair the disk, and start any node that is not running. After start_wait_s "
            "the cluster starts without the disk"
        )
    text = "; ".join([view.map.why_stopped, *disks, *needs])
    return Finding(FindingKind.STOPPED, "", text, advice)


def _of_cluster(view: View) -> Iterator[Finding]:
    if not view.has_quorum:
        yield Finding(FindingKind.NO_QUORUM, "", "there is no quorum", _way_to_a_quorum(view))
    if view.map.is_stopped:
        yield _of_stop(view)
    elif view.has_quorum and _is_none_serving(view):
        advice = "if this persists, check the reason that each node gives, and the voters' logs"
        yield Finding(FindingKind.OUTAGE, "", "no node is serving keys", advice)
    for node in view.absent:
        yield Finding(FindingKind.NOT_JOINED, node, f"{node} has not joined yet", "start it")
    if view.map.old_ring:
        yield Finding(FindingKind.MOVING, "", "keys are moving to other owners", _HOLD_ON)


def _is_none_serving(view: View) -> bool:
    """Whether every member that is UP says that it does not serve. A silent one may be serving."""
    statuses = [view.statuses.get(member.id) for member in view.map.up]
    return bool(statuses) and all(status is not None and not status.serving for status in statuses)


def _way_to_a_quorum(view: View) -> str:
    if view.map.is_on_etcd:
        return "bring etcd back, or fix the network to it"

    silent = [m.id for m in view.map.present if m.votes and m.id not in view.statuses]
    if view.stuck_voters:
        advice = f"get the disk of {listed(view.stuck_voters)} working again"
        return f"{advice}, and check on {listed(silent)}" if silent else advice

    if silent:
        advice = f"start {', '.join(silent)}, or fix the network to them"
    else:
        advice = "all voters are running: fix the network between them"
    return (
        f"{advice}; if most voters or their --data are permanently lost, run `tiercluster voter "
        "recover NODE`"
    )


def _of_votes(view: View) -> Iterator[Finding]:
    if (change := view.map.voter_change).since and not change.is_automatic:
        verb, undo = ("get", "remove") if change.raft else ("lose", "add")
        text = f"{change.node} will {verb} its vote once the resulting voters are ready"
        advice = f"if this persists, cancel it with `tiercluster voter {undo} {change.node}`"
        yield Finding(FindingKind.VOTERS_CHANGING, change.node, text, advice)
    for member in view.map.members:
        node = member.id
        status = view.statuses.get(member.id)
        if member.votes and member.state is NodeState.LEFT:
            text = f"{node} was removed but is still a voter: the cluster is one vote short"
            yield Finding(FindingKind.NO_VOTE, node, text, new_voter_for(view.map, node))
        elif status is None or status.voting or status.is_log_stuck:
            continue  # `_of_stuck_disks` reports a stuck log
        elif member.raft == ON_ETCD:
            advice = "fix the cause; until then it learns of changes only from other members"
            yield Finding(FindingKind.NO_VOTE, node, f"{node}: {status.note}", advice)
        elif member.votes:
            advice = "fix the cause; until then the cluster is one vote short"
            yield Finding(FindingKind.NO_VOTE, node, f"{node} is not voting: {status.note}", advice)


def _of_domains(tier_map: TierMap) -> Iterator[Finding]:
    if crowded := domains.slots_in_one_domain(tier_map):
        domain, slots = crowded[0]
        more = sum(slots for _, slots in crowded[1:])
        text = f"all replicas of {slots:,} slots are {domains.where(domain)}"
        text += (
            f", and {more:,} more slots are each confined to another failure domain" if more else ""
        )
        advice = "losing it loses their values: also run nodes elsewhere (--host, --zone)"
        yield Finding(FindingKind.COPIES_TOGETHER, "", text, advice)
    yield from of_voters_together(tier_map)
    if burden := domains.overloaded(tier_map):
        text = (
            f"{burden[0]} holds {burden[1]:.1f} times its share of the replicas, so it will fill "
            "up first"
        )
        advice = "give the zones, or the hosts, about the same weight"
        yield Finding(FindingKind.UNEVEN_DOMAINS, "", text, advice)


def of_voters_together(tier_map: TierMap) -> Iterator[Finding]:
    """Yield a finding if the quorum depends on one host or zone that has several votes."""
    shared = domains.shared_votes(tier_map)
    if shared and tier_map.is_on_etcd:
        share = f"{len(shared.voters)} of {len(tier_map.grantors)} lease grantors"
        text = f"{share} are {domains.where(shared.domain)}: without it there is no quorum"
        advice = "run nodes in at least three zones, or on three hosts"
        yield Finding(FindingKind.VOTERS_TOGETHER, "", text, advice)
    elif shared:
        share = f"{len(shared.voters)} of {len(tier_map.raft_voters or tier_map.voters)} voters"
        text = f"{share} are {domains.where(shared.domain)}: without it there is no quorum"
        advice = "spread three or five voters over at least three zones, or hosts"
        if shared.instead is not None:
            advice = f"`tiercluster voter replace {shared.voters[-1].id} {shared.instead.id}`"
        yield Finding(FindingKind.VOTERS_TOGETHER, "", text, advice)


def _of_few_voters(view: View) -> Iterator[Finding]:
    """Yield a health problem if there are under three Raft voters, so that none may fail."""
    tier_map = view.map
    voters = [node for node, _ in view.map.raft_voters]
    if not 0 < len(voters) < growth.ENOUGH_VOTERS:
        return
    text = f"{voters[0]} is the only voter, so its machine is a single point of failure"
    if len(voters) > 1:
        text = f"{' and '.join(voters)} are the only voters, so each is a single point of failure"
    candidates = growth.candidates(tier_map)
    if candidates or growth.unfinished_since(tier_map):
        # The candidate that is being tested reports obstacles briefly even if all is well.
        tried = (m.id for m in candidates if m.id != tier_map.voter_change.learner)
        statuses = ((node, view.statuses.get(node, NodeStatus())) for node in tried)
        stuck = [f"{node} {status.note}" for node, status in statuses if status.cannot_vote_yet]
        text += f"; {stuck[0]}" if stuck else "; more voters are being added"
        advice = (
            "if this persists, open the nodes' Raft ports to each other, or keep a node from "
            "voting with `tiercluster voter remove NODE`"
        )
        yield Finding(FindingKind.VOTERS_GROWING, "", text, advice)
        return
    advice = "to survive a failure, run nodes on three machines"
    if tier_map.autopilot.is_off or any(member.declines_vote for member in tier_map.present):
        advice += ", and make three voters with `tiercluster voter add NODE`"
    if host := domains.shared_host(tier_map):
        advice += (
            f"; several nodes report the host name {host}: if they are on different machines, "
        )
        advice += "give each its own --host"
    yield Finding(FindingKind.FEW_VOTERS, "", text, advice)


def _of_raft_members(view: View) -> Iterator[Finding]:
    """Yield a finding for each node whose Raft voters or Raft address differ from the map's."""
    for node, status in view.statuses.items():
        if status.other_voters:
            text = (
                f"the voters in the Raft log of {node} differ from those in its map: "
                f"{status.other_voters}"
            )
            advice = f"stop {node}, remove its DATA/raft*, and start it again"
            yield Finding(FindingKind.OTHER_VOTERS, node, text, advice)
    for member in view.map.voters:
        status = view.statuses.get(member.id, NodeStatus())
        if status.raft and status.incarnation == member.process and status.raft != member.raft:
            text = f"{member.id} has the Raft address {status.raft}, but the map says {member.raft}"
            advice = f"restart {member.id}: it announces its address when it joins"
            yield Finding(FindingKind.OTHER_VOTERS, member.id, text, advice)


def _of_strangers(view: View) -> Iterator[Finding]:
    reported = {node for status in view.statuses.values() for node in status.strangers}
    for member in view.map.present:
        if (node := member.id) in reported:
            text = f"a node of another cluster has answered at {member.address}, in place of {node}"
            advice = (
                f"if that is {node}, empty its --data and start it with --join; otherwise run "
                f"`tiercluster node remove {node}`, or start {node} at another address"
            )
            yield Finding(FindingKind.STRANGER, node, text, advice)


def _of_digests(view: View) -> Iterator[Finding]:
    seen: dict[int, dict[str, list[str]]] = {}
    for node, status in sorted(view.statuses.items()):
        seen.setdefault(status.version, {}).setdefault(status.digest, []).append(node)
    for version, digests in seen.items():
        if len(digests) > 1:
            parties = " against ".join(listed(nodes, 7) for nodes in digests.values())
            text = f"the map digest differs at version {version}: {parties}"
            yield Finding(FindingKind.DISAGREE, "", text, _NEVER)


# --- a member, by the map -----------------------------------------------------------------------


def _of_member(view: View, member: Member) -> Iterator[Finding]:
    node = member.id
    if member.state is NodeState.DOWN:
        if node in view.statuses and node in view.map.awaited:
            return  # it runs again, and `_of_stop` says what it waits for
        advice = "check its log, and start it again with the same --id"
        if member.votes:
            advice += f"; if it will not come back: {new_voter_for(view.map, node)}"
        yield Finding(
            FindingKind.NODE_DOWN, node, f"{node} is DOWN{_because(member.reason)}", advice
        )
        return
    if node not in view.statuses and node not in view.unasked:
        text = f"{node} is not responding at {member.address}, although it is UP in the map"
        yield Finding(FindingKind.SILENT, node, text, _advice_on_silence(view, member))
    yield from _of_role(view, member)
    if member.stopping and member.has_tier and not view.map.is_stopped:
        text = f"{node} is stopping, and is still handing its keys over"
        yield Finding(FindingKind.STOPPING, node, text, _HOLD_ON)
    yield from _of_drains(member)
    for record in member.tiers:
        yield from _of_tier(str(TierRef(node, record.tier)), record, view.tier(node, record.tier))
    if member.has_tier:
        yield from _of_copies(view, member)
        yield from _of_small_disk(view, member)
        yield from _of_stopping(view, member)


def _of_stopping(view: View, member: Member) -> Iterator[Finding]:
    """Yield a finding if a stop may give up the last copies on a member's failed disk."""
    node = member.id
    status = view.statuses.get(node, NodeStatus())
    cold = member.tier(Tier.COLD)
    has_failed = cold.admin is AdminState.IN and not _has_disk(view, member)
    if not (has_failed and status.count("persistent_entries") and view.map.relies_on_disk(node)):
        return
    text = f"stopping {node} may give up the values on its failed disk, even if that is intact"
    advice = "keep it running, and bring the disk back first: that needs no restart"
    if not view.map.keeps_missed_changes:
        why = "the disks with their replicas may be out, too"
        yield Finding(FindingKind.UNSAFE_STOP, node, f"{text}: {why}", advice)
    elif (member.votes and not status.voting) or _failure_kind(cold) == "no_space":
        why = "its --data may not take the changes that the disk has missed"
        yield Finding(FindingKind.UNSAFE_STOP, node, f"{text}: {why}", advice)
    elif len(machines(view.map)) > 1:
        advice += "; or stop all nodes together, with `tiercluster stop`"
        yield Finding(FindingKind.UNSAFE_RESTART, node, text, advice)


def _advice_on_silence(view: View, member: Member) -> str:
    advice = "check its process, its log and the network path to it"
    if not member.unreachable_by:
        return advice
    grantors = view.map.grantors
    if 2 * sum(node in view.statuses for node in grantors) < len(grantors) and view.has_quorum:
        way_out = f"`tiercluster node remove {member.id} --force`"
        return f"{advice}; too few nodes are left to mark it DOWN, so if it is dead, run {way_out}"
    return advice


def _of_role(view: View, member: Member) -> Iterator[Finding]:
    """Yield a finding that explains why the tier map gives this member no keys, if that is so."""
    node = member.id
    if member.is_backfilling:
        text = f"{node} is syncing{_progress(view, node)} and is not serving keys yet"
        yield Finding(FindingKind.SYNCING, node, text, _HOLD_ON)
    elif not member.has_tier and _is_drained_whole(member):
        text = f"{node} is drained and is not serving keys"
        advice = f"run `tiercluster node restore {node}` to return it to service"
        yield Finding(FindingKind.NODE_DRAINED, node, text, advice)
    elif not member.has_tier:
        why = "it has handed them over" if member.handed_over else "none of its tiers is in service"
        advice = "wait a moment; if this persists, check the state of its tiers"
        yield Finding(FindingKind.NO_TIER, node, f"{node} is not serving keys: {why}", advice)


def _is_drained_whole(member: Member) -> bool:
    return all(record.admin is not AdminState.IN for record in member.tiers)


def _of_drains(member: Member) -> Iterator[Finding]:
    """Yield findings for draining and drained tiers; at most one if the whole node is drained."""
    wait = "wait until the other nodes have all their replicas"
    if _is_drained_whole(member):
        if any(record.admin is AdminState.DRAINING for record in member.tiers):
            yield Finding(FindingKind.DRAINING, member.id, f"{member.id} is DRAINING", wait)
        return
    for record in member.tiers:
        ref = str(TierRef(member.id, record.tier))
        if record.admin is AdminState.DRAINING:
            yield Finding(FindingKind.DRAINING, ref, f"{ref} is DRAINING", wait)
        elif record.admin is AdminState.OUT:
            advice = (
                f"run `tiercluster tier restore {ref}` to return it to service; `tier why` shows "
                "who drained it"
            )
            yield Finding(FindingKind.TIER_DRAINED, ref, f"{ref} is DRAINED", advice)


def _of_copies(view: View, member: Member) -> Iterator[Finding]:
    node = member.id
    backfill = view.backfill(member.id)
    if not member.is_placed:
        yield from _of_unplaced(view, member)
    elif backfill.waits_for == "room" and not _has_disk(view, member):
        advice = "wait until other nodes take over for its disk, or bring the disk back"
        yield Finding(FindingKind.NO_ROOM, node, f"{node} {backfill.text}", advice)
    elif backfill.slots:
        progress = "" if backfill.waits_for or member.backfilling else _progress(view, node)
        yield Finding(FindingKind.LACKS_COPIES, node, f"{node} {backfill.text}{progress}", _HOLD_ON)
    elif (status := view.statuses.get(node)) and (parts := status.count("parts_to_copy")):
        text = f"{node} is checking or making the replicas of {parts:,} parts of large values"
        yield Finding(FindingKind.LACKS_COPIES, node, text, _HOLD_ON)
    elif status and status.count("rows_to_copy"):
        text = f"{node} is checking or making the replicas of its costly and much-read values"
        yield Finding(FindingKind.LACKS_COPIES, node, text, _HOLD_ON)
    elif status and status.count("scrub_hurries"):
        text = f"{node} is searching its disk for missing or damaged copies"
        yield Finding(FindingKind.LACKS_COPIES, node, text, _HOLD_ON)
    if at_risk := view.values_at_risk(node):
        yield _at_risk(view, node, at_risk)
    if member.out_of_sync:
        text = f"{node} is not replicating the keys of {listed(member.out_of_sync)} yet"
        yield Finding(
            FindingKind.OUT_OF_SYNC, node, text, "it retries automatically within a minute"
        )


def _of_small_disk(view: View, member: Member) -> Iterator[Finding]:
    """Yield a finding if a member's disk has no room for values that larger disks keep.

    Such a member counts as complete, and nobody counts the cheap values that it has declined. So
    its need is estimated from what the larger disks hold for each slot. Similar disks evict
    together, so that a value has all its copies or none.
    """
    own = view.statuses.get(member.id)
    is_said = view.tier(member.id, Tier.COLD).note is TierNote.SHRUNK
    if own is None or view.map.copies == 1 or is_said or not _has_disk(view, member):
        return
    need_bytes = max(_need_bytes(own, other) for other in view.statuses.values())
    room_bytes = own.count("valuable_bytes") + own.count("spare_bytes")
    if need_bytes > room_bytes:
        ref = str(TierRef(member.id, Tier.COLD))
        text = (
            f"{ref} is UP, but too small for its copies: it has room for {short_size(room_bytes)} "
            f"of about {short_size(need_bytes)}, so some persistent values lack one"
        )
        advice = "give it a larger disk or --cold, or a lower --weight"
        yield Finding(FindingKind.TIER_LIMITED, ref, text, advice)


def _need_bytes(own: NodeStatus, other: NodeStatus) -> int:
    """Estimate a node's persistent values from another's; 0 unless the other's disk fills later."""
    share = own.count("slots_kept") / max(other.count("slots_kept"), 1)
    least_bytes = other.count("disk_limit_bytes") * min(share, 1) / SIMILAR_SIZE
    is_smaller = 0 < own.count("disk_limit_bytes") < least_bytes and other.count("slots_kept")
    return int(other.count("persistent_bytes") * share) if is_smaller else 0


def _at_risk(view: View, node: str, count: int) -> Finding:
    """Build the warning that a node's expensive or often read values have too few replicas.

    `status --wait` and `check` show no advice, so the text itself says what to do.
    """
    out = [m for m in view.map.present if not (m.has_tier and _has_disk(view, m))]
    if (disks := len(view.map.present) - len(out)) < view.map.copies:
        why = f"only {disks} of the disks can take copies (repair or restore one, or add a node)"
    elif placed := [member.id for member in out if member.is_placed]:
        why = f"the disk of {listed(placed)} is out (bring it back, or wait for others to stand in)"
    elif _others_have_room(view, node):
        why = "the other nodes have room, so wait for the copies"
    else:
        why = "if that lasts, the other nodes have no room (add a node, or increase --cold)"
    text = f"{node} has {costly_values(count)} with too few copies: {why}"
    advice = f"keep {node} running: if it fails or is drained by force, these values may be lost"
    return Finding(FindingKind.AT_RISK, node, text, advice)


def _others_have_room(view: View, node: str) -> bool:
    """Return whether each other node has room for this node's expensive or often read values."""
    own = view.statuses[node]
    if own.count("rows_too_large") or own.count("parts_without_room"):
        return False
    others = (view.statuses.get(member.id) for member in view.map.present if member.id != node)
    needed_bytes = own.count("valuable_bytes")
    return all(status and status.count("spare_bytes") > needed_bytes for status in others)


def _of_unplaced(view: View, member: Member) -> Iterator[Finding]:
    """Yield the health problem of a member whose failed or drained disk counts as no replica.

    While the disk has failed, the text says that other nodes store its values. Once it works again,
    the text says that the member is copying the entries that it lacks.
    """
    node = member.id
    ref = str(TierRef(member.id, Tier.COLD))
    if _has_disk(view, member):
        text = f"{node} has its disk back, and is getting the replicas that it lacks"
        yield Finding(FindingKind.LACKS_COPIES, node, text + _progress(view, node), _HOLD_ON)
    elif member.tier(Tier.COLD).admin is AdminState.IN:  # of a drained one, it goes without saying
        text = f"{ref} is out of service, so other nodes store its values instead"
        advice = "repair or replace the disk; the values then move back automatically"
        yield Finding(FindingKind.UNPLACED, ref, text, advice)


def _has_disk(view: View, member: Member) -> bool:
    report = view.tier(member.id, Tier.COLD)
    return has_working_disk(member) and not (report.is_tripped or report.note is TierNote.READ_ONLY)


def _progress(view: View, node: str) -> str:
    status = view.statuses.get(node)
    if status is None:
        return ""
    to_come = BackfillStatus.of(status.counters).slots
    kept = max(status.counters.get("slots_kept", SLOTS), to_come, 1)
    return f" ({min(100 * (kept - to_come) // kept, 99)}% done)"  # the last step is the map's


def _because(reason: str) -> str:
    return f": {reason}" if reason else ""


# --- a tier -------------------------------------------------------------------------------------


class _Cause(NamedTuple):
    text: str
    advice: str


_BUSY_DISK = "check what else is using the disk (`iostat -x 1`)"
_SLOW_DISK = (
    "check `iostat -x 1` and `dmesg`; the disk may be failing, or a cloud volume may be throttled"
)
_DENIED = _Cause("the node may not write to DATA/cold", "`chown` it to the user who runs the node")
# The meaning of each kind of failure that a node reports.
_CAUSES = {
    "io_error": _Cause("I/O errors", "check `dmesg`, and replace the disk if it has failed"),
    "no_space": _Cause("its disk is full", "free up space in DATA/cold, or reduce --cold"),
    "read_only": _Cause("its disk is read-only", "check `dmesg` and the owner of DATA/cold"),
    "gone": _Cause(
        "DATA/cold is missing",
        "remount its disk, or create the directory and remove DATA/cold.mounted",
    ),
    "corrupt": _Cause("it returns corrupt data", "replace the faulty disk or memory"),
    "timeout": _Cause("its operations time out", _BUSY_DISK),
    "dead": _Cause("its process died", "search the node's log for cold_process_died"),
    "slow": _Cause("it is much slower than its peers", _SLOW_DISK),
}


def _of_tier(ref: str, record: TierRecord, report: TierReport) -> Iterator[Finding]:
    cause, advice = _cause(record)
    match record.state:
        case TierState.DRAINED:
            pass
        case _ if _is_read_only(record, report):
            text = f"{ref} takes no copies: its disk is read-only; what it holds is still read"
            yield Finding(FindingKind.TIER_FAILING, ref, text, _CAUSES["read_only"].advice)
        case TierState.DOWN if report.latched:
            text = f"{ref} is DOWN: {cause}; it failed so often that it is no longer probed"
            advice = f"{advice}, then run `tiercluster tier restore {ref}`"
            yield Finding(FindingKind.TIER_DOWN, ref, text, advice)
        case TierState.DOWN:
            text = f"{ref} is DOWN: {cause}; it returns to service automatically once it works"
            yield Finding(FindingKind.TIER_DOWN, ref, text, advice)
        case TierState.RECOVERING:
            text = f"{ref} is RECOVERING: it is being probed"
            yield Finding(FindingKind.TIER_RECOVERING, ref, text, "wait a few seconds")
        case _ if record.suspect:
            text = (
                f"{ref} is suspect: it is failing ({cause}), but too many tiers are out of "
                "service to mark it DOWN"
            )
            yield Finding(
                FindingKind.TIER_FAILING, ref, text, f"{advice}; bring the other tiers back"
            )
        case _ if report.is_tripped:
            text = (
                f"{ref} is failing: its node has stopped using it, although the map says "
                f"{record.state}"
            )
            advice = f"run `tiercluster tier probe {ref}` to see the error"
            yield Finding(FindingKind.TIER_FAILING, ref, text, advice)
        case _:
            yield from _of_working_tier(ref, report)


def _of_working_tier(ref: str, report: TierReport) -> Iterator[Finding]:
    if report.errors >= MIN_ERRORS:
        text = (
            f"{ref} is UP, but {report.errors:,} of its recent operations have failed with I/O "
            "errors or corrupt data"
        )
        advice = "check `dmesg`, and replace the faulty disk or memory"
        yield Finding(FindingKind.TIER_ERRORS, ref, text, advice)
    if report.is_slow:
        text = f"{ref} is UP, but its disk is slow: calls keep waiting although it gets little done"
        yield Finding(FindingKind.TIER_SLOW, ref, text, _SLOW_DISK)
    if report.note is TierNote.SHRUNK:
        size = short_size(report.capacity_bytes)
        text = f"{ref} is UP, but has shrunk to {size}: there is no space for more"
        yield Finding(FindingKind.TIER_LIMITED, ref, text, _CAUSES["no_space"].advice)


def _is_read_only(record: TierRecord, report: TierReport) -> bool:
    """Return whether the map or the node calls the tier read-only, and it has no worse failure."""
    is_read = record.is_readable and not (record.suspect or report.is_tripped)
    return is_read and (record.is_read_only or report.note is TierNote.READ_ONLY)


def _failure_kind(record: TierRecord) -> str:
    """Return the kind of a tier's failure, such as ``no_space``.

    The evidence has the value of a `FailureKind`: under ``kind`` if the tier's circuit breaker has
    opened, or at the start of ``probe`` if a probe has failed. The result is empty without either.
    """
    if record.reason_code is ReasonCode.SLOW:
        return "slow"
    evidence = dict(record.evidence)
    return str(evidence.get("kind") or evidence.get("probe") or "").partition(":")[0]


def _cause(record: TierRecord) -> _Cause:
    """Look up the explanation and the operator's advice for a tier's failure."""
    evidence = dict(record.evidence)
    if any(f"[Errno {EACCES}]" in str(fact) for fact in evidence.values()):
        return _DENIED
    kind = _failure_kind(record)
    cause = _CAUSES.get(kind, _Cause(record.reason or "no reason given", "check its log"))
    detail = evidence.get("detail")
    return cause._replace(text=f"{cause.text}, {detail}") if detail else cause


# --- a node, by its own status ------------------------------------------------------------------


def _of_status(
    view: View, member: Member | None, node: str, status: NodeStatus
) -> Iterator[Finding]:
    yield from _of_stuck_disks(member, node, status)
    yield from _of_serving(member, node, status)
    # A stuck Raft log explains why its own node sees no quorum, and why the cluster has none.
    is_explained = status.is_log_stuck or (bool(view.stuck_voters) and not view.has_quorum)
    if status.is_in_minority or not (status.hears_quorum or is_explained):
        advice = "if this persists, fix the network between it and the other members"
        yield Finding(FindingKind.CUT_OFF, node, _cut_off(view.map, node, status), advice)
    if status.version != view.map.version and node not in view.unasked:
        has = f"has version {status.version} of the map"
        ours = f"version {view.map.version}"
        if status.version < view.map.version:
            text = f"{node} {has} and has not caught up with {ours}"
        else:
            text = f"{node} already {has}, while this report uses {ours}"
        advice = (
            "this is normal just after a change; if it persists, a member is partitioned from the "
            "others"
        )
        yield Finding(FindingKind.OTHER_VERSION, node, text, advice)
    yield from _of_distances(node, status)
    yield from _of_credentials(node, status)
    yield from _of_counts(node, status)


def _of_stuck_disks(member: Member | None, node: str, status: NodeStatus) -> Iterator[Finding]:
    """Yield a finding for a stuck Raft log, and one for a stuck cold tier that is still in service.

    The two may be on different disks.
    """
    advice = (
        "check `dmesg` and `iostat -x 1` on that machine, and whether the file system is frozen "
        "for a snapshot; the node recovers by itself once the disk answers"
    )
    if status.is_log_stuck:
        text = f"{node} cannot write its Raft log, so it is not voting: the disk of --data is stuck"
        yield Finding(FindingKind.DISK_STUCK, node, text, advice)

    is_readable = member is not None and member.tier(Tier.COLD).is_readable
    if status.count("disk_stuck") and is_readable and not status.tier(Tier.COLD).is_tripped:
        ref = str(TierRef(node, Tier.COLD))
        text = f"{ref} is still in service, but its disk is stuck: calls that need it wait or fail"
        yield Finding(FindingKind.DISK_STUCK, ref, text, advice)


def _of_serving(member: Member | None, node: str, status: NodeStatus) -> Iterator[Finding]:
    if member is not None and member.state is NodeState.UP and not member.serves:
        return  # `_of_role` says why
    if not status.serving:
        why = status.serving_reason
        advice = "wait a moment; if this persists, check its log"
        yield Finding(
            FindingKind.NOT_SERVING, node, f"{node} is not serving keys{_because(why)}", advice
        )
    elif status.handoff_s is not None:
        yield _of_handoff(node, status.handoff_s)


def _of_handoff(node: str, handoff_s: float) -> Finding:
    """Build the finding of a node that refuses the keys which it is taking over."""
    if handoff_s < HANDOFF_STUCK_S:
        text = f"{node} is taking over keys, and is not serving them yet"
        return Finding(FindingKind.HANDOFF, node, text, _HOLD_ON)

    text = (
        f"{node} is stuck taking over keys, so calls for them fail: the voters have not confirmed "
        "that the previous owner has stopped"
    )
    advice = (
        "check that all members can reach the voters and have the same map version; if so, "
        "restart the voters one at a time, and report a bug"
    )
    return Finding(FindingKind.HANDOFF_STUCK, node, text, advice)


def _cut_off(tier_map: TierMap, node: str, status: NodeStatus) -> str:
    are_voters_new = tier_map.voter_change.since or 0 < status.version <= tier_map.voters_since
    if are_voters_new and not status.is_in_minority and status.map_age_s < ELECTION_S:
        return f"{node} is waiting to hear from the new voters"
    clauses = [f"{node} {'can reach too few members' if status.hears_quorum else 'sees no quorum'}"]
    if status.map_age_s:
        clauses.append(f"its map is {short_time(status.map_age_s)} old")
    if status.is_in_minority:
        clauses.append("it refuses all requests until quorum is restored")
    elif status.serving:
        clauses.append("it keeps serving, because it still holds its serving lease")
    return "; ".join(clauses)


def _of_distances(node: str, status: NodeStatus) -> Iterator[Finding]:
    if not status.too_far:
        return
    longest_ms = max(status.too_far.values())
    text = (
        f"a round trip from {node} to {listed(sorted(status.too_far))} takes up to "
        f"{longest_ms} ms, which is too long for its lease"
    )
    lease_s = math.ceil(longest_ms / 200)  # five round trips
    advice = (
        "check whether these machines are overloaded; if the network is the cause, "
        "keep the nodes in one region (clients may be anywhere), or set detector.lease_s to "
        f"{lease_s} and detector.down_after_s to {lease_s + 0.5:g} on all nodes"
    )
    yield Finding(FindingKind.TOO_FAR, node, text, advice)


def _of_credentials(node: str, status: NodeStatus) -> Iterator[Finding]:
    if status.count("credentials_not_reloaded"):
        text = f"{node} could not reload its credentials, and still uses the previous ones"
        advice = "search its log for keys_not_renewed, fix the cause, and send it SIGHUP"
        yield Finding(FindingKind.OLD_CREDENTIALS, node, text, advice)
    elif status.count("old_credentials"):
        text = f"{node} still accepts the old credentials of a rotation"
        advice = (
            "finish the rotation, replace its directory so that no old/ folder is left, and send "
            "it SIGHUP"
        )
        yield Finding(FindingKind.OLD_CREDENTIALS, node, text, advice)


def _of_counts(node: str, status: NodeStatus) -> Iterator[Finding]:
    if times := status.digest_mismatches:
        text = f"{node} found {times} mismatches with another member's state"
        yield Finding(FindingKind.DISAGREE, node, text, _NEVER)
    if frames := status.failed_frames:
        yield Finding(
            FindingKind.DISAGREE, node, f"{node} could not apply {frames} decisions", _NEVER
        )
    if stale := status.count("copies_stale"):
        text = f"{node} found {stale} replicas older than the owner's entry; this is a bug"
        yield Finding(FindingKind.DISAGREE, node, text, _NEVER)
    if shortage := MemoryShortage.from_counters(status.counters):
        yield Finding(FindingKind.MEMORY_LIMIT, node, shortage.describe(node), shortage.advice)
    if excess := status.count("index_excess_bytes"):
        text = (
            f"the disk index of {node} needs {short_size(excess)} more memory than hot and warm "
            "provide"
        )
        yield Finding(FindingKind.INDEX_TOO_LARGE, node, text, "increase --warm, or reduce --cold")
    if status.count("disk_saturated"):
        rate = short_size(status.count("disk_bytes_per_second"))
        text = f"the disk of {node} is saturated at {rate}/s, so calls wait for it"
        advice = "nothing is broken; if this lasts, use a faster disk, or add disks or nodes"
        yield Finding(FindingKind.SATURATED, node, text, advice)
    if dropped := status.count("dropped_disk_too_slow"):
        text = (
            f"{node} has dropped {dropped:,} entries since it started, because its disk was too "
            "slow"
        )
        advice = "if the number grows, check `df` and `iostat -x 1` on that machine"
        yield Finding(FindingKind.DROPPED, node, text, advice)
    if dropped := status.count("dropped_too_large"):
        text = (
            f"{node} has dropped {dropped:,} entries since it started, because they were too large "
            "for its tiers"
        )
        advice = "they are lost unless another node has them; increase --cold, or reduce --shards"
        yield Finding(FindingKind.TOO_LARGE, node, text, advice)
    if status.replicas == 1 and status.count("not_persisted"):
        text = f"{node} has had no room to persist some values, which have no replica"
        advice = "a crash or cheaper values may evict them; increase --cold, or reduce --shards"
        yield Finding(FindingKind.TOO_LARGE, node, text, advice)
    if unreachable := status.count("values_unreachable"):
        text = f"{node} has lost its copy of {costly_values(unreachable)}, and finds no other"
        advice = "bring back the nodes and disks that are out: only they may still have one"
        yield Finding(FindingKind.UNREACHABLE, node, text, advice)
    if lost := status.count("slots_lost"):
        text = f"{lost:,} slots have lost their last complete replica since {node} started"
        advice = (
            "nothing needs repair, but their keys miss until they are written again; "
            "`tiercluster events` shows the cause"
        )
        yield Finding(FindingKind.LOST, node, text, advice)
    if lost := status.count("costly_values_lost"):
        text = f"{node} has found at least {costly_values(lost)} lost since it started"
        advice = "their keys miss until they are written again; see `tiercluster events` for why"
        yield Finding(FindingKind.LOST, node, text, advice)
