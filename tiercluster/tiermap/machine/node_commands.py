"""The effects of the node commands on the map.

(none) --NodeJoined--> UP --NodeStopped, a majority of reports--> DOWN --RemoveNode--> LEFT
                       ^--------------------NodeJoined--------------+ ^-Restore of the node--+
"""

from __future__ import annotations

from dataclasses import replace

from tiercluster.tiermap.commands import (
    NodeJoined,
    NodeStopped,
    RemoveNode,
    ReportReachable,
    ReportUnreachable,
    Restore,
)
from tiercluster.tiermap.limits import MAX_MEMBERS, brief
from tiercluster.tiermap.types import (
    NO_CHANGE,
    STOPPED,
    AdminState,
    Health,
    Member,
    NodeState,
    Tier,
    TierMap,
    TierRecord,
)

from .guard import Guard
from .verdict import (
    Verdict,
    current_member,
    done,
    noop,
    refused,
    stale,
    unknown,
    with_member,
    with_records,
)


def node_joined(tier_map: TierMap, command: NodeJoined) -> Verdict:
    if tier_map.cluster and command.cluster != tier_map.cluster:
        return refused(f"this is cluster {tier_map.cluster}, not {command.cluster or 'a new one'}")
    if not tier_map.raft_voters:
        tier_map = replace(tier_map, first_voters=command.voters)
    member = tier_map.member(command.node)
    if member is None:
        return _join_first(tier_map, command)
    if member.state is NodeState.LEFT:
        return refused(f"{member.id} was {member.reason or 'removed'} for good")
    if member.incarnation == command.incarnation:
        return _joined_already(member)
    if member.incarnation != command.expected:
        return stale(f"{member.id} has joined as {member.incarnation} meanwhile")
    return _join(tier_map, _rejoined(tier_map, member, command), command)


def _joined_already(member: Member) -> Verdict:
    if member.state is NodeState.UP:
        return noop(f"{member.id} has joined as {member.incarnation} already")
    return stale(f"{member.incarnation} of {member.id} is over; it needs a new incarnation")


def _join_first(tier_map: TierMap, command: NodeJoined) -> Verdict:
    if command.expected:
        return stale(f"{command.node} is not a member, so it has no earlier incarnation")
    roomy = _make_room(tier_map)
    if len(roomy.members) >= MAX_MEMBERS:
        return refused(f"the cluster has {MAX_MEMBERS} members, which is the limit")
    return _join(roomy, _newcomer(replace(command, raft=_raft_of(tier_map, command))), command)


def _raft_of(tier_map: TierMap, command: NodeJoined) -> str:
    """A voter may move when it joins. But whatever its flags are, no node gets or loses a vote."""
    voters = dict(tier_map.raft_voters)
    if not voters:
        return command.raft
    return (command.raft or voters[command.node]) if command.node in voters else ""


def _join(tier_map: TierMap, member: Member, command: NodeJoined) -> Verdict:
    if not tier_map.cluster and not tier_map.members:
        founded = replace(
            tier_map,
            max_unavailable=command.max_unavailable,
            replicas=command.replicas,
            founded=command.incarnation,
        )
        return done(_with_joined(founded, member, command))
    unused = [*_unused_limit(tier_map, command), *_unused_replicas(tier_map, command)]
    if not unused:
        return done(_with_joined(tier_map, member, command))
    told = replace(member, reason="; ".join((member.reason, *unused)))
    return done(_with_joined(tier_map, told, command), told.reason)


def _with_joined(tier_map: TierMap, member: Member, command: NodeJoined) -> TierMap:
    # Reports by an earlier incarnation of this node do not count for the new one.
    after = _without_reports_of({member.id}, with_member(tier_map, member))
    return replace(after, cluster=tier_map.cluster or command.cluster)


def _unused_replicas(tier_map: TierMap, command: NodeJoined) -> list[str]:
    """The notice for a node whose ``replicas`` differs from the cluster's."""
    agreed = tier_map.replicas
    if agreed == command.replicas:
        return []
    return [f"the cluster's replicas is {agreed}; this node's {command.replicas} is not used"]


def _unused_limit(tier_map: TierMap, command: NodeJoined) -> list[str]:
    """The notice for a node whose ``max_unavailable`` differs from the cluster's."""
    # Compare as printed: a third may be written with more or fewer digits.
    agreed, offered = f"{tier_map.max_unavailable:g}", f"{command.max_unavailable:g}"
    if agreed == offered:
        return []
    return [f"the cluster's max_unavailable is {agreed}; this node's {offered} is not used"]


def _make_room(tier_map: TierMap) -> TierMap:
    """If the map is full, forget the member that left first."""
    left = [m for m in tier_map.members if m.state is NodeState.LEFT and not m.votes]
    if len(tier_map.members) < MAX_MEMBERS or not left:
        return tier_map
    oldest = min(left, key=lambda m: (m.since_version, m.id))
    return replace(tier_map, members=tuple(m for m in tier_map.members if m is not oldest))


def _newcomer(command: NodeJoined) -> Member:
    return Member(
        id=command.node,
        address=command.address,
        raft=command.raft,
        weight=command.weight,
        incarnation=command.incarnation,
        reason="joined",
    )


def _rejoined(tier_map: TierMap, member: Member, command: NodeJoined) -> Member:
    keeps_cold = command.keep_cold and _cold_is_current(tier_map, member)
    return replace(
        member,
        address=command.address,
        raft=_raft_of(tier_map, command),
        weight=command.weight,
        state=NodeState.UP,
        incarnation=command.incarnation,
        unreachable_by=(),
        lost_by=(),
        apart_version=0,
        reason="restarted" if member.state is NodeState.UP else f"came back after {member.state}",
        tiers=tuple(_fresh(r, keeps_cold) for r in member.tiers),
    )


def _cold_is_current(tier_map: TierMap, member: Member) -> bool:
    """Whether no other node can have owned the member's keys, or changed them without it, since its
    last incarnation served."""
    if member.apart_version or member.handed_over:
        return False
    if member.state is NodeState.UP:
        return True
    nobody_serves = not any(m.serves for m in tier_map.members)
    # It was the last member that served, and none has served since.
    return (
        member.state is NodeState.DOWN
        and nobody_serves
        and tier_map.ring_version == member.since_version
    )


def _fresh(record: TierRecord, keeps_cold: bool) -> TierRecord:
    """A tier after its process restarted: memory is empty and works, a disk keeps its health, and
    an operator's drain stays in force."""
    if record.tier is not Tier.COLD:
        return _renewed(record)
    generation = record.generation + (0 if keeps_cold else 1)
    return replace(record, generation=generation, suspect=False)


def _renewed(record: TierRecord) -> TierRecord:
    return replace(
        record,
        health=Health.UP,
        generation=record.generation + 1,
        suspect=False,
        reason="its node restarted",
        evidence=(),
    )


def node_stopped(tier_map: TierMap, command: NodeStopped) -> Verdict:
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if member.state is not NodeState.UP:
        return noop(f"{member.id} is {member.state} already")
    return done(with_member(tier_map, gone(member, NodeState.DOWN, STOPPED)))


def remove_node(tier_map: TierMap, command: RemoveNode) -> Verdict:
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    if member.state is NodeState.LEFT:
        return noop(f"{member.id} has left already")
    if member.state is NodeState.UP and not command.force:
        return refused(f"{member.id} is UP: stop it first, or force the removal")
    reason = brief(f"removed by {command.by}" if command.by else "removed")
    after = with_member(tier_map, gone(member, NodeState.LEFT, reason))
    return done(replace(after, voter_change=NO_CHANGE) if _waits_in_vain(after) else after)


def _waits_in_vain(tier_map: TierMap) -> bool:
    """Whether the change of the voters needs the word of members that have LEFT."""
    left = [m.id for m in tier_map.next_voters if m.state is NodeState.LEFT]
    return tier_map.voter_change.learner in left or 2 * len(left) >= len(tier_map.next_voters)


def take_back(tier_map: TierMap, member: Member, command: Restore) -> Verdict:
    """Let a member that LEFT join again, as if it were new: its old entries are invalid, and there
    is no incarnation for a join to expect."""
    reason = brief(f"taken back by {command.by}" if command.by else "taken back")
    tiers = tuple(_renewed(replace(record, admin=AdminState.IN)) for record in member.tiers)
    back = replace(member, state=NodeState.DOWN, incarnation="", apart_version=0, reason=reason,
                   tiers=tiers)  # fmt: skip
    return done(with_member(tier_map, back))


def report_unreachable(tier_map: TierMap, command: ReportUnreachable) -> Verdict:
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if member.state is not NodeState.UP:
        return noop(f"{member.id} is {member.state} already")
    reporter = tier_map.member(command.by)
    if reporter is None or reporter is member or reporter.state is not NodeState.UP:
        return stale(f"{command.by or 'nobody'} is not another member that is UP")
    if command.by_incarnation not in ("", reporter.incarnation):
        return stale(f"{reporter.id} has joined as {reporter.incarnation} meanwhile")
    if reporter.id in (member.lost_by if command.lost else member.unreachable_by):
        return noop(f"{reporter.id} has reported {member.id} already")
    reports = tuple(sorted({*member.unreachable_by, reporter.id}))
    lost_by = tuple(sorted({*member.lost_by, reporter.id})) if command.lost else member.lost_by
    return done(with_member(tier_map, replace(member, unreachable_by=reports, lost_by=lost_by)))


def report_reachable(tier_map: TierMap, command: ReportReachable) -> Verdict:
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if command.by not in member.unreachable_by:
        return noop(f"{command.by or 'nobody'} does not report {member.id} unreachable")
    return done(with_member(tier_map, _without_reports_by({command.by}, member)))


def settle(tier_map: TierMap) -> TierMap:
    """Forget reports by members that are not UP. Then vote out each member that a majority of the
    other UP members reports, one at a time in the order of ids. If as many members are out as the
    guard allows, only ``lost`` reports count: a busy host must not empty the cluster.

    A member is also out when a majority of the voters has lost it. It needs a grant from one of
    them (decision 0004), and most other members may be dead, too."""
    while True:
        up = {m.id for m in tier_map.members if m.state is NodeState.UP}
        tier_map = _without_reports_of({m.id for m in tier_map.members} - up, tier_map)
        accused = next(
            (m for m in tier_map.members if _is_voted_out(m, len(up) - 1, tier_map)), None
        )
        if accused is None:
            return tier_map
        tier_map = with_member(tier_map, _voted_out(accused, len(up) - 1))


def _is_voted_out(member: Member, others: int, tier_map: TierMap) -> bool:
    if member.state is not NodeState.UP or not member.unreachable_by:
        return False
    if 2 * len(member.unreachable_by) > others and _is_room_for(member, tier_map):
        return True
    return 2 * len(member.lost_by) > others or _is_lost_by_voters(member, tier_map)


def _is_lost_by_voters(member: Member, tier_map: TierMap) -> bool:
    voters = dict(tier_map.raft_voters)
    return 2 * sum(node in voters for node in member.lost_by) > len(voters)


def _is_room_for(member: Member, tier_map: TierMap) -> bool:
    """Whether the guard allows one more member to be out. Others that are drained or still filling
    count as out: this member may have the only copy of entries that they lack."""
    present = tier_map.present
    out = sum(not m.serves for m in present if m is not member)
    return out < Guard.of(tier_map).allowed_out(len(present))


def _voted_out(member: Member, others: int) -> Member:
    named = ", ".join(member.unreachable_by[:5]) + (", …" if member.unreachable_by[5:] else "")
    reason = f"unreachable for {len(member.unreachable_by)} of {others} other members ({named})"
    return gone(member, NodeState.DOWN, reason)


def _without_reports_of(nodes: set[str], tier_map: TierMap) -> TierMap:
    if not any(nodes.intersection(m.unreachable_by) for m in tier_map.members):
        return tier_map
    kept = tuple(_without_reports_by(nodes, m) for m in tier_map.members)
    return replace(tier_map, members=kept)


def _without_reports_by(nodes: set[str], member: Member) -> Member:
    return replace(
        member,
        unreachable_by=tuple(r for r in member.unreachable_by if r not in nodes),
        lost_by=tuple(r for r in member.lost_by if r not in nodes),
    )


def gone(member: Member, state: NodeState, reason: str) -> Member:
    """The member once it is DOWN or LEFT. Its draining tiers count as drained: nothing can be moved
    off them any more."""
    drained = (
        replace(r, admin=AdminState.OUT, reason=f"drained when its node went {state}", evidence=())
        for r in member.tiers
        if r.admin is AdminState.DRAINING
    )
    out = replace(member, state=state, reason=reason, unreachable_by=(), lost_by=())
    return with_records(out, *drained)
