"""Handles the tier map commands for nodes that join the cluster, stop, or are removed.

Each join gives the node a new incarnation id. A member's ``saved_incarnation`` names the one that
wrote its disk, and is empty unless that disk is still valid.

A node may run several members, its shards. The first has the node's id, such as n1. Additional
shards have a number after it, such as n1.3.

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
from .stops import must_stop_first, record_complete_disk, with_stop
from .verdicts import (
    Verdict,
    current_member,
    done,
    noop,
    refused,
    stale,
    take_out_of_service,
    unknown,
    with_member,
)


def node_joined(tier_map: TierMap, command: NodeJoined) -> Verdict:
    """Add a new member to the tier map, or record that a known member has restarted or rejoined."""
    if tier_map.cluster and command.cluster != tier_map.cluster:
        return refused(
            f"this is cluster {tier_map.cluster}, but the node asked to join "
            f"{command.cluster or 'a new cluster'}"
        )

    # The first voter to join tells the map which voters are configured.
    if not tier_map.raft_voters:
        tier_map = replace(tier_map, first_voters=command.voters)

    member = tier_map.member(command.node)
    if member is None:
        return _add_new_member(tier_map, command)
    if member.state is NodeState.LEFT:
        return refused(f"{member.id} was permanently {member.reason or 'removed'}")
    if member.incarnation == command.incarnation:
        # The map has already applied this join. If the member has gone DOWN since, the node must
        # join under a new incarnation.
        if member.state is NodeState.UP:
            return noop(f"{member.id} has joined as {member.incarnation} already")
        return stale(
            f"the run {member.incarnation} of {member.id} has ended; the node must join again"
        )

    # Each join has an id (its incarnation), and names the one that it replaces. Without this check:
    #   1. A node proposes its join, and dies. The proposal is still on its way.
    #   2. The node starts again, joins as a new incarnation, and serves.
    #   3. The old join is committed, and replaces the live process with the dead one.
    if member.incarnation != command.expected:
        return stale(f"{member.id} has joined as {member.incarnation} meanwhile")

    rejoined_member = _update_rejoining_member(tier_map, member, command)
    tier_map = record_complete_disk(tier_map, member.id, command.complete_version)
    return _accept_join(tier_map, rejoined_member, command)


def _add_new_member(tier_map: TierMap, command: NodeJoined) -> Verdict:
    """Add a node that joins for the first time, unless the cluster has reached MAX_MEMBERS."""
    if command.expected:
        return stale(f"{command.node} is not a member, so it has no earlier run to resume")

    map_with_room = _make_room(tier_map)
    if len(map_with_room.members) >= MAX_MEMBERS:
        return refused(f"the cluster has {MAX_MEMBERS} members, which is the limit")

    member = Member(
        id=command.node,
        address=command.address,
        raft=_choose_raft_address(tier_map, command),
        weight=command.weight,
        incarnation=command.incarnation,
        reason="joined",
        reason_code=ReasonCode.JOINED,
        host=command.host,
        zone=command.zone,
        declines_vote=command.declines_vote,
    )
    return _accept_join(map_with_room, member, command)


def _choose_raft_address(tier_map: TierMap, command: NodeJoined) -> str:
    """Choose the Raft address to record for a joining node; empty for a non-voter.

    A voter may change its address. But once the map has voters, a node's own settings can neither
    give it a vote nor take its vote away.
    """
    voter_addresses = dict(tier_map.raft_voters)
    if not voter_addresses:
        return command.raft
    if command.node not in voter_addresses:
        return ""
    return command.raft or voter_addresses[command.node]


def _accept_join(tier_map: TierMap, member: Member, command: NodeJoined) -> Verdict:
    """Put the joining member into the map.

    The first member founds the cluster, and fixes the shared settings. A later member with
    different settings is told that they are ignored.
    """
    is_first_join = not command.expected  # It replaces no earlier join.
    if is_first_join and _is_added_to_drained_node(tier_map, member):
        reason = f"{member.first_member} is drained"
        tiers = tuple(
            replace(record, admin=AdminState.OUT, reason=reason, reason_code=ReasonCode.DRAINED)
            for record in member.tiers
        )
        member = replace(member, tiers=tiers)

    is_founder = not tier_map.cluster and not tier_map.members
    if is_founder:
        founded_map = replace(
            tier_map,
            max_unavailable=command.max_unavailable,
            replicas=command.replicas,
            cluster_id=command.incarnation,
            hash_secret=command.hash_secret,
        )
        return done(_with_joined_member(founded_map, member, command))

    notices = _describe_ignored_settings(tier_map, command)
    if not notices:
        return done(_with_joined_member(tier_map, member, command))

    reason = "; ".join([member.reason, *notices])
    member = replace(member, reason=reason)
    return done(_with_joined_member(tier_map, member, command), reason)


def _is_added_to_drained_node(tier_map: TierMap, new_member: Member) -> bool:
    """Return whether a new member is an extra shard of a node that an operator has drained.

    For example, an operator drains the node n1, and then restarts it with more shards. The operator
    still expects n1 to hold nothing, so its new shard n1.3 must start out drained too.
    """
    map_after_join = with_member(tier_map, new_member)
    if not map_after_join.is_additional_shard(new_member):
        return False

    # For the new member n1.2, the existing shards would be n1 and n1.1.
    node_id = map_after_join.node_id_of(new_member)
    shards = [member for member in tier_map.present if map_after_join.node_id_of(member) == node_id]

    # Readmitting a removed shard clears its drain. Until that shard joins again, its record says
    # nothing about whether the node is drained.
    existing_shards = [shard for shard in shards if not shard.is_newly_readmitted]
    if not existing_shards:
        return False
    return all(_is_drained_or_draining(shard) for shard in existing_shards)


def _is_drained_or_draining(member: Member) -> bool:
    """Return whether an operator has asked to take all of the member's tiers out of service."""
    return all(record.admin is not AdminState.IN for record in member.tiers)


def _with_joined_member(tier_map: TierMap, member: Member, command: NodeJoined) -> TierMap:
    """Return the tier map with the record of a member that has just joined or rejoined.

    The very first join also sets the cluster's name.
    """
    after = with_member(tier_map, member)
    # The failure reports of the node's earlier incarnation no longer count.
    after = without_reports_of({member.id}, after)
    return replace(after, cluster=tier_map.cluster or command.cluster)


def _describe_ignored_settings(tier_map: TierMap, command: NodeJoined) -> list[str]:
    """Return a notice for each setting in which the joining node differs from the cluster."""
    notices = []

    # Compare as printed: a third may be written with more or fewer digits.
    cluster_limit = f"{tier_map.max_unavailable:g}"
    node_limit = f"{command.max_unavailable:g}"
    if cluster_limit != node_limit:
        notices.append(
            f"the cluster uses max_unavailable = {cluster_limit}; "
            f"this node's setting of {node_limit} is ignored"
        )

    if tier_map.replicas != command.replicas:
        notices.append(
            f"the cluster uses replicas = {tier_map.replicas}; "
            f"this node's setting of {command.replicas} is ignored"
        )
    return notices


def _make_room(tier_map: TierMap) -> TierMap:
    """If the map is full, forget the non-voter that was removed first, to fit in a new member.

    Removed members otherwise stay listed, which keeps them from rejoining.
    """
    removed = [m for m in tier_map.members if m.state is NodeState.LEFT and not m.votes]
    if len(tier_map.members) < MAX_MEMBERS or not removed:
        return tier_map

    oldest = min(removed, key=lambda member: (member.since_version, member.id))
    return replace(tier_map, members=tuple(m for m in tier_map.members if m is not oldest))


def _update_rejoining_member(tier_map: TierMap, member: Member, command: NodeJoined) -> Member:
    """Build the record of a known member that joins again, after a restart or after being DOWN."""
    keeps_disk = _is_disk_current(tier_map, member, command)
    reason = "restarted" if member.state is NodeState.UP else f"came back after {member.state}"
    return replace(
        member,
        # Take the node's current settings.
        address=command.address,
        raft=_choose_raft_address(tier_map, command),
        weight=command.weight,
        host=command.host,
        zone=command.zone,
        declines_vote=command.declines_vote,
        # Start afresh as a live member.
        state=NodeState.UP,
        incarnation=command.incarnation,
        unreachable_by=(),
        long_unreachable_by=(),
        stopping=False,
        reason=reason,
        reason_code=ReasonCode.JOINED,
        # Keep the entries on its disk only if they are still up to date.
        saved_incarnation=command.saved_incarnation if keeps_disk else "",
        has_crashed=keeps_disk and command.has_crashed,
        tiers=_tiers_after_rejoin(tier_map, member, command, keeps_disk=keeps_disk),
    )


def _tiers_after_rejoin(
    tier_map: TierMap, member: Member, command: NodeJoined, *, keeps_disk: bool
) -> tuple[TierRecord, ...]:
    """Return the records of a rejoining member's tiers, with outdated contents invalidated.

    ``keeps_disk`` says that the entries on the member's disk are still up to date.
    """
    records = member.tiers
    if not keeps_disk:
        return tuple(_reset_after_restart(record, keeps_disk=False) for record in records)

    # A failed tier normally has to pass health probes first. A lone node skips them after a crash,
    # because it has just written to its disk, and nobody else could serve meanwhile.
    is_only_member = len(tier_map.present) == 1
    if command.has_crashed and is_only_member:
        records = tuple(_mark_healthy(record) for record in records)

    # A process that keeps running while the cluster is stopped also rejoins, without a restart.
    process_that_wrote_disk = process_of(command.saved_incarnation)
    has_restarted = process_of(command.incarnation) != process_that_wrote_disk
    if has_restarted:
        return tuple(_reset_after_restart(record, keeps_disk=True) for record in records)
    return records  # The process still has its entries in memory too.


def _is_disk_current(tier_map: TierMap, member: Member, command: NodeJoined) -> bool:
    """Return whether the entries on a rejoining member's disk are still up to date."""
    disk_written_by = command.saved_incarnation  # the id of an earlier run of that node
    if not disk_written_by:
        return False  # The node has found nothing on its disk.

    # A stopped cluster takes no writes, and has recorded whose disk it waits for.
    if tier_map.is_stopped:
        return disk_written_by == member.saved_incarnation
    if command.has_crashed:
        return False

    # In a running cluster, others take over the keys of a stopped node, and may overwrite them. So
    # even a cleanly saved disk is current only if the map still shows its writer as serving.
    return member.serves and disk_written_by == member.incarnation


def _reset_after_restart(record: TierRecord, *, keeps_disk: bool) -> TierRecord:
    """Return a tier's record as it is after the node has restarted.

    The memory tiers come back empty and healthy. The disk tier (cold) keeps its health. Unless the
    disk is still current, its generation is raised, which invalidates its entries. An operator's
    drain stays in force.
    """
    if record.tier is not Tier.COLD:
        return _mark_healthy_and_empty(record)

    generation = record.generation if keeps_disk else record.generation + 1
    return replace(record, generation=generation, suspect=False)


def _mark_healthy(record: TierRecord) -> TierRecord:
    """Return the tier's record marked as UP, because its node has restarted."""
    return replace(
        record,
        health=Health.UP,
        reason="its node restarted",
        reason_code=ReasonCode.RESTARTED,
        evidence=(),
    )


def _mark_healthy_and_empty(record: TierRecord) -> TierRecord:
    """Mark the tier healthy, and invalidate all its entries by raising its generation number."""
    return replace(_mark_healthy(record), generation=record.generation + 1, suspect=False)


def node_stopped(tier_map: TierMap, command: NodeStopped) -> Verdict:
    """Mark a member DOWN after its clean stop."""
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if member.state is not NodeState.UP:
        return noop(f"{member.id} is already {member.state}")

    stopped_member = take_out_of_service(member, NodeState.DOWN, ReasonCode.STOPPED, "stopped")
    after = with_member(tier_map, stopped_member)

    # If no running member would remain, mark the whole cluster as stopped first, and then try
    # again. The next start then waits for this member's disk.
    if must_stop_first(after):
        return node_stopped(with_stop(tier_map), command)
    return done(after)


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
        return refused(f"{member.id} is UP: stop it first, or pass --force")

    if member.can_hold_entries:
        code = ReasonCode.REMOVED_BY_FORCE
        reason = "removed while UP"
    else:
        code = ReasonCode.REMOVED
        reason = "removed"
    if command.by:
        reason = brief(f"{reason} by {command.by}")

    after = with_member(tier_map, take_out_of_service(member, NodeState.LEFT, code, reason))
    if _is_voter_change_blocked(after):
        after = replace(after, voter_change=NO_CHANGE)
    return done(after)


def _is_voter_change_blocked(tier_map: TierMap) -> bool:
    """Return whether a pending change of voters waits for confirmation from removed members."""
    next_voters = tier_map.next_voters
    removed = [voter.id for voter in next_voters if voter.state is NodeState.LEFT]

    is_new_voter_removed = tier_map.voter_change.learner in removed
    is_majority_impossible = 2 * len(removed) >= len(next_voters)
    return is_new_voter_removed or is_majority_impossible


def readmit(tier_map: TierMap, member: Member, command: Restore) -> Verdict:
    """Let a removed (LEFT) member join again, as if it were new.

    The member is marked DOWN, its old entries are invalidated, and its last join is forgotten.
    """
    reason = brief(f"readmitted by {command.by}" if command.by else "readmitted")
    tiers = tuple(
        _mark_healthy_and_empty(replace(record, admin=AdminState.IN)) for record in member.tiers
    )
    readmitted = replace(
        member,
        state=NodeState.DOWN,
        incarnation="",
        disk_excluded_version=0,
        keeps_last_copies=False,
        reason=reason,
        reason_code=ReasonCode.READMITTED,
        tiers=tiers,
    )
    return done(with_member(tier_map, readmitted))
