"""The rules for nodes that join, stop, are removed, or are readmitted.

`MemberState` describes each state. The usual path runs along the top:

    (not in the map)
       | NodeJoined                           NodeStopping,
       v            NodeBackfilled            Drain               HandedOver
    BACKFILLING -------------------> SERVING ----------> LEAVING -----------> HANDED_OVER
     ^   ^                            |   ^---Restore-------'                     |
     |   |                            | TierFailed, of the last tier              |
     |   +--TierRecovered-- NO_TIER <-'                                           |
     |   '--TierRecovered, after a Restore----------------------------------------'
     |
     '--NodeJoined-- DOWN <--NodeStopped, or enough reports-- (any state above)
                     |  ^
          RemoveNode v  | Restore
                     LEFT

tests/harness/lifecycle.py has all legal transitions, and the flags that each state allows.
"""

from __future__ import annotations

from dataclasses import replace

from tiercluster.tiermap.commands import (
    NodeJoined,
    NodeStopped,
    RemoveNode,
    Restore,
)
from tiercluster.tiermap.types import (
    MAX_MEMBERS,
    NO_CHANGE,
    AdminState,
    Health,
    Member,
    NodeState,
    ReasonCode,
    Tier,
    TierMap,
    TierRecord,
    brief,
    process_of,
)

from .reports import without_reports_of
from .stops import must_stop_first, with_complete, with_stop
from .verdicts import (
    Verdict,
    current_member,
    done,
    noop,
    refused,
    stale,
    taken_out,
    unknown,
    with_member,
)


def node_joined(tier_map: TierMap, command: NodeJoined) -> Verdict:
    """Add a new member to the tier map, or record that a known member has restarted or rejoined."""
    if tier_map.cluster and command.cluster != tier_map.cluster:
        return refused(f"this is cluster {tier_map.cluster}, not {command.cluster or 'a new one'}")
    if not tier_map.raft_voters:
        tier_map = replace(tier_map, first_voters=command.voters)
    member = tier_map.member(command.node)
    if member is None:
        return _join_first(tier_map, command)
    if member.state is NodeState.LEFT:
        return refused(f"{member.id} was permanently {member.reason or 'removed'}")
    if member.incarnation == command.incarnation:
        return _joined_already(member)
    # A join replaces only the incarnation that its proposer has seen:
    #   1. A node proposes its join, and dies. The proposal is still on its way.
    #   2. The node starts again, joins as a new incarnation, and serves.
    #   3. The old join is committed. Unchecked, it would put the dead process in its place.
    if member.incarnation != command.expected:
        return stale(f"{member.id} has joined as {member.incarnation} meanwhile")
    noted = with_complete(tier_map, member.id, command.complete_in)
    return _join(noted, _rejoined(tier_map, member, command), command)


def _joined_already(member: Member) -> Verdict:
    """Answer a duplicate of a join command that the tier map has already applied.

    The duplicate is a no-op while the member is UP. If the member has gone DOWN since, the command
    is stale: the node must join under a new incarnation (the id of one period of membership).
    """
    if member.state is NodeState.UP:
        return noop(f"{member.id} has joined as {member.incarnation} already")
    return stale(f"{member.incarnation} of {member.id} is over; it needs a new incarnation")


def _join_first(tier_map: TierMap, command: NodeJoined) -> Verdict:
    """Add a node that joins for the first time, unless the cluster has reached MAX_MEMBERS."""
    if command.expected:
        return stale(f"{command.node} is not a member, so it has no earlier incarnation")
    roomy = _make_room(tier_map)
    if len(roomy.members) >= MAX_MEMBERS:
        return refused(f"the cluster has {MAX_MEMBERS} members, which is the limit")
    return _join(
        roomy, _newcomer(replace(command, raft=_raft_address_of(tier_map, command))), command
    )


def _raft_address_of(tier_map: TierMap, command: NodeJoined) -> str:
    """Choose the Raft address to record for a joining node; empty for a non-voter.

    A voter may change its address. But once the map has voters, a node's own settings can neither
    give it a vote nor take its vote away.
    """
    voters = dict(tier_map.raft_voters)
    if not voters:
        return command.raft
    return (command.raft or voters[command.node]) if command.node in voters else ""


def _join(tier_map: TierMap, member: Member, command: NodeJoined) -> Verdict:
    """Put the joining member into the map.

    The first member founds the cluster, and fixes the shared settings. A later member with
    different settings is told that they are ignored.
    """
    if not command.expected and _joins_drained_machine(tier_map, member):
        why = f"{member.first_member} is drained"
        out = tuple(
            replace(r, admin=AdminState.OUT, reason=why, reason_code=ReasonCode.DRAINED)
            for r in member.tiers
        )
        member = replace(member, tiers=out)
    if not tier_map.cluster and not tier_map.members:
        founded = replace(
            tier_map,
            max_unavailable=command.max_unavailable,
            replicas=command.replicas,
            founded=command.incarnation,
            hash_secret=command.hash_secret,
        )
        return done(_with_joined(founded, member, command))
    unused = [
        *_ignored_limit_notice(tier_map, command),
        *_ignored_replicas_notice(tier_map, command),
    ]
    if not unused:
        return done(_with_joined(tier_map, member, command))
    noted = replace(member, reason="; ".join((member.reason, *unused)))
    return done(_with_joined(tier_map, noted, command), noted.reason)


def _joins_drained_machine(tier_map: TierMap, member: Member) -> bool:
    """Whether a new member must start drained, because its machine's other members are.

    An operator who drained a machine expects it to hold nothing, even after shards are added.
    Readmitted members that have not joined yet are ignored.
    """
    node_of = with_member(tier_map, member).started_as()
    node = node_of[member.id]
    others = [m for m in tier_map.present if node_of[m.id] == node and m.incarnation]
    states = {record.admin for other in others for record in other.tiers}
    return node != member.id and bool(states) and AdminState.IN not in states


def _with_joined(tier_map: TierMap, member: Member, command: NodeJoined) -> TierMap:
    """Return the tier map with the record of a member that has just joined or rejoined.

    The member's earlier reports of unreachable nodes are removed. The very first join also sets the
    cluster's name.
    """
    # Reports by an earlier incarnation of this node do not count for the new one.
    after = without_reports_of({member.id}, with_member(tier_map, member))
    return replace(after, cluster=tier_map.cluster or command.cluster)


def _ignored_replicas_notice(tier_map: TierMap, command: NodeJoined) -> list[str]:
    """Return a notice if the node's ``replicas`` differs from the cluster's."""
    agreed = tier_map.replicas
    if agreed == command.replicas:
        return []
    return [f"the cluster uses replicas = {agreed}; this node's {command.replicas} is ignored"]


def _ignored_limit_notice(tier_map: TierMap, command: NodeJoined) -> list[str]:
    """Return a notice if the node's ``max_unavailable`` differs from the cluster's."""
    # Compare as printed: a third may be written with more or fewer digits.
    agreed = f"{tier_map.max_unavailable:g}"
    offered = f"{command.max_unavailable:g}"
    if agreed == offered:
        return []
    return [f"the cluster uses max_unavailable = {agreed}; this node's {offered} is ignored"]


def _make_room(tier_map: TierMap) -> TierMap:
    """Free a place for a new member in a full map, by forgetting the non-voter that left first.

    LEFT members otherwise stay listed, which keeps them from rejoining.
    """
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
        reason_code=ReasonCode.JOINED,
        host=command.host,
        zone=command.zone,
        declines_vote=command.declines_vote,
    )


def _rejoined(tier_map: TierMap, member: Member, command: NodeJoined) -> Member:
    """Build the record of a known member that joins again, after a restart or after being DOWN.

    Each tier whose contents can no longer be trusted gets a new generation number, which
    invalidates its old entries.
    """
    keeps_cold = bool(command.disk_of) and command.disk_of == _valid_disk(tier_map, member)
    if command.has_crashed and not tier_map.is_stopped:
        keeps_cold = False
    keeps_all = keeps_cold and process_of(command.disk_of) == process_of(command.incarnation)
    if keeps_cold and command.has_crashed and len(tier_map.present) == 1:
        # The node has just synced its ledger, and has no replica to serve while probes run.
        member = replace(member, tiers=tuple(map(_healthy, member.tiers)))
    return replace(
        member,
        address=command.address,
        raft=_raft_address_of(tier_map, command),
        weight=command.weight,
        host=command.host,
        zone=command.zone,
        declines_vote=command.declines_vote,
        state=NodeState.UP,
        incarnation=command.incarnation,
        unreachable_by=(),
        lost_by=(),
        stopping=False,
        disk_of=command.disk_of if keeps_cold else "",
        has_crashed=keeps_cold and command.has_crashed,
        reason="restarted" if member.state is NodeState.UP else f"came back after {member.state}",
        reason_code=ReasonCode.JOINED,
        tiers=tuple(r if keeps_all else _after_restart(r, keeps_cold) for r in member.tiers),
    )


def _valid_disk(tier_map: TierMap, member: Member) -> str:
    """Return which earlier run of a rejoining member has left a disk that is still up to date.

    The run is identified by its incarnation id. The result is empty if the disk may be outdated,
    because other members may have taken over its keys.
    """
    # A disk that was closed cleanly may still be out of date:
    #   1. A stops, with a key on its disk. B owns the key from then on, and overwrites it.
    #   2. A comes back, and gets the key back. If it kept its disk, the old value would be there.
    # While A serves in the map, no other member has taken over A's keys, so the disk is current.
    if tier_map.is_stopped:
        return member.disk_of
    return member.incarnation if member.serves else ""


def _after_restart(record: TierRecord, keeps_cold: bool) -> TierRecord:
    """Return a tier's record as it is after the node has restarted.

    Hot and warm come back empty and healthy. Cold keeps its health, and starts a new generation,
    which hides the outdated entries, unless the disk is still current (``keeps_cold``). An
    operator's drain stays in force.
    """
    if record.tier is not Tier.COLD:
        return _emptied(record)
    generation = record.generation + (0 if keeps_cold else 1)
    return replace(record, generation=generation, suspect=False)


def _healthy(record: TierRecord) -> TierRecord:
    return replace(
        record,
        health=Health.UP,
        reason="its node restarted",
        reason_code=ReasonCode.RESTARTED,
        evidence=(),
    )


def _emptied(record: TierRecord) -> TierRecord:
    """Mark the tier healthy, and invalidate all its entries by raising its generation number."""
    return replace(_healthy(record), generation=record.generation + 1, suspect=False)


def node_stopped(tier_map: TierMap, command: NodeStopped) -> Verdict:
    """Mark a member DOWN after its clean stop.

    If no running member would remain, the cluster is stopped first, so that the next start waits
    for this member's disk.
    """
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if member.state is not NodeState.UP:
        return noop(f"{member.id} is already {member.state}")
    after = with_member(tier_map, taken_out(member, NodeState.DOWN, ReasonCode.STOPPED, "stopped"))
    return node_stopped(with_stop(tier_map), command) if must_stop_first(after) else done(after)


def remove_node(tier_map: TierMap, command: RemoveNode) -> Verdict:
    """Mark a member as permanently removed (LEFT) on an operator's request.

    A pending change of the Raft voters is canceled if it cannot complete without the member.
    """
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    if member.state is NodeState.LEFT:
        return noop(f"{member.id} has already left")
    if member.state is NodeState.UP and not command.force:
        return refused(f"{member.id} is UP: stop it first, or force the removal")
    code = ReasonCode.REMOVED_BY_FORCE if member.has_tier else ReasonCode.REMOVED
    removed = "removed while UP" if member.has_tier else "removed"
    reason = brief(f"{removed} by {command.by}" if command.by else removed)
    after = with_member(tier_map, taken_out(member, NodeState.LEFT, code, reason))
    return done(
        replace(after, voter_change=NO_CHANGE) if _is_voter_change_blocked(after) else after
    )


def _is_voter_change_blocked(tier_map: TierMap) -> bool:
    """Return whether a pending change of voters waits for confirmation from removed members."""
    left = [m.id for m in tier_map.next_voters if m.state is NodeState.LEFT]
    return tier_map.voter_change.learner in left or 2 * len(left) >= len(tier_map.next_voters)


def readmit(tier_map: TierMap, member: Member, command: Restore) -> Verdict:
    """Let a removed (LEFT) member join again, as if it were new.

    The member is marked DOWN, its old entries are invalidated, and its last join is forgotten.
    """
    reason = brief(f"readmitted by {command.by}" if command.by else "readmitted")
    tiers = tuple(_emptied(replace(record, admin=AdminState.IN)) for record in member.tiers)
    back = replace(
        member,
        state=NodeState.DOWN,
        incarnation="",
        unplaced_in=0,
        keeps_last_copies=False,
        reason=reason,
        reason_code=ReasonCode.READMITTED,
        tiers=tiers,
    )
    return done(with_member(tier_map, back))
