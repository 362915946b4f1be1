"""Applies one committed command to the tier map, and produces the map's next version."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import assert_never

from tiercluster.tiermap import commands
from tiercluster.tiermap.command_encoding import encode_command
from tiercluster.tiermap.commands import Command
from tiercluster.tiermap.types import (
    MAX_EVENTS,
    MAX_OUTCOMES,
    MapState,
    Member,
    Outcome,
    OutcomeCode,
    TierMap,
    TierRecord,
    brief,
)

from . import disks, nodes, quotas, replication, reports, stops, tiers, voters
from .events import events_of, has_new_state_or_incarnation, placement_events
from .verdicts import Verdict, done, for_all, stale

DIGEST_CHARS = 32
_MOVE_KEYS = (
    commands.Drain,
    commands.Drained,
    commands.DrainStalled,
    commands.DiskUnplaced,
    commands.DiskPlaced,
    commands.NodeBackfilled,
    commands.Rebalanced,
    commands.HandedOver,
    commands.ReplicaOutOfSync,
    commands.ReplicaInSync,
    commands.Visit,
)


def apply(state: MapState, command: Command) -> MapState:
    """Apply one committed command to the tier map's state, and return the next state.

    The state records the results (outcomes) of recent commands. A command whose id is already among
    them is a duplicate, and changes nothing. Any other command adds its outcome. If the command
    takes effect, it also makes the next version of the map, and adds events that describe the
    change.
    """
    if any(outcome.command_id == command.id for outcome in state.outcomes):
        return state
    verdict = _judge(state.map, command)
    after = _committed(state.map, verdict, command)
    events = (*events_of(state.map, after, command), *placement_events(state, after, command))
    changes = brief(", ".join(f"{e.ref} {e.to_state}" for e in events))
    reason = verdict.reason or changes or "recorded"
    outcome = Outcome(command.id, verdict.code, reason, after.version)
    return MapState(
        map=after,
        events=(*state.events, *events)[-MAX_EVENTS:],
        outcomes=(*state.outcomes, outcome)[-MAX_OUTCOMES:],
    )


def outcome_of(state: MapState, command_id: str) -> Outcome | None:
    """Look up the result of a command.

    Returns:
        None if the command has not been applied, or more than MAX_OUTCOMES commands ago.
    """
    return next((o for o in reversed(state.outcomes) if o.command_id == command_id), None)


def _judge(tier_map: TierMap, command: Command) -> Verdict:
    """Call the function that handles this type of command, and return its decision.

    While the cluster is stopped, commands that would move keys between members are rejected as
    stale.
    """
    if tier_map.is_stopped and isinstance(command, _MOVE_KEYS):
        return stale(tier_map.why_stopped)
    match command:
        case commands.NodeJoined():
            return nodes.node_joined(tier_map, command)
        case commands.NodeStopping():
            return stops.node_stopping(tier_map, command)
        case commands.StopCluster():
            return stops.stop_cluster(tier_map)
        case commands.AwaitDisks():
            return stops.await_disks(tier_map, command)
        case commands.NodeSaved():
            return stops.node_saved(tier_map, command)
        case commands.ResumeCluster():
            return stops.resume_cluster(tier_map, command)
        case commands.NodeStopped():
            return nodes.node_stopped(tier_map, command)
        case commands.ReportUnreachable():
            return reports.report_unreachable(tier_map, command)
        case commands.ReportReachable():
            return reports.report_reachable(tier_map, command)
        case commands.RemoveNode():
            return for_all(tier_map, command, nodes.remove_node)
        case commands.ChangeVoters():
            return voters.change_voters(tier_map, command)
        case commands.VoterReady():
            return voters.voter_ready(tier_map, command)
        case commands.OfferVote():
            return voters.offer_vote(tier_map, command)
        case commands.AbandonStep():
            return voters.abandon_step(tier_map, command)
        case commands.RecoverVoters():
            return voters.recover_voters(tier_map, command)
        case commands.ResolveSplitBrain():
            return voters.resolve_split_brain(tier_map, command)
        case commands.TierFailed():
            return tiers.tier_failed(tier_map, command)
        case commands.TierRecovering():
            return tiers.tier_recovering(tier_map, command)
        case commands.TierRecovered():
            return tiers.tier_recovered(tier_map, command)
        case commands.DiskReadOnly():
            return disks.disk_read_only(tier_map, command)
        case commands.DiskUnplaced():
            return disks.disk_unplaced(tier_map, command)
        case commands.DiskPlaced():
            return disks.disk_placed(tier_map, command)
        case commands.Drain():
            return tiers.drain(tier_map, command)
        case commands.DrainStalled():
            return tiers.drain_stalled(tier_map, command)
        case commands.Drained():
            return tiers.drained(tier_map, command)
        case commands.Restore():
            return for_all(tier_map, command, tiers.restore)
        case commands.NodeBackfilled():
            return replication.node_backfilled(tier_map, command)
        case commands.Rebalanced():
            return replication.rebalanced(tier_map, command)
        case commands.HandedOver():
            return replication.handed_over(tier_map, command)
        case commands.ReplicaOutOfSync():
            return replication.replica_out_of_sync(tier_map, command)
        case commands.ReplicaInSync():
            return replication.replica_in_sync(tier_map, command)
        case commands.Visit():
            return replication.visit(tier_map, command)
        case commands.UseLedgers():
            return disks.use_ledgers(tier_map)
        case commands.VoidLedger():
            return disks.void_ledger(tier_map, command)
        case commands.ValuesLost():
            return done(tier_map)
        case commands.LastCopies():
            return disks.last_copies(tier_map, command)
        case commands.LimitNamespace():
            return quotas.limit_namespace(tier_map, command)
        case commands.Barrier():
            return Verdict(OutcomeCode.DONE, "applied")
        case _:
            assert_never(command)


def _committed(before: TierMap, verdict: Verdict, command: Command) -> TierMap:
    """Build the next version of the tier map from the change that a command's handler has made.

    This adds the side effects of the change, such as members that go DOWN or must copy missing
    entries, and then updates the map's version numbers and digest.

    Returns:
        The new map, or ``before`` if the verdict changes nothing.
    """
    is_news = isinstance(command, commands.ValuesLost)  # events are found by their versions
    if verdict.after is None or (verdict.after == before and not is_news):
        return before
    version = max(before.version + 1, verdict.after.recovered_in)
    voted = reports.normalize_reports(
        reports.normalize_grantors(before, replication.with_backfills(before, verdict.after))
    )
    normalized = stops.normalize_stop(before, voted, version)
    earlier = {member.id: member for member in before.members}
    members = tuple(_stamped(earlier.get(m.id), m, version, command.by) for m in normalized.members)
    is_new_ring = (before.ring, _serving(before.members)) != (normalized.ring, _serving(members))
    is_new_ring |= before.is_stopped != normalized.is_stopped
    may_take, may_return = _moves_of_slots(before, normalized)
    may_move = _may_move(before, normalized)
    return replace(
        normalized,
        version=version,
        ring_version=version if is_new_ring else before.ring_version,
        members=members,
        digest=_digest(before.digest, command, version),
        displaced_in=version if _may_displace(before, normalized) else before.displaced_in,
        taken_in=version if may_take else before.taken_in,
        returned_after=before.taken_in if may_return else before.returned_after,
        holders_version=version if may_move else before.holders_version,
        previous_holders_version=(
            before.holders_version if may_move else before.previous_holders_version
        ),
    )


def _may_move(before: TierMap, after: TierMap) -> bool:
    """Return whether this change of the tier map may give any slot other owners or replicas.

    While the whole cluster is stopped, only the change that resumes the cluster does.
    """
    if before.is_stopped or after.is_stopped:
        return not after.is_stopped
    return before.holders_signature != after.holders_signature or before.recovery != after.recovery


def _moves_of_slots(before: TierMap, after: TierMap) -> tuple[bool, bool]:
    """Determine whether a change of the tier map may move slots of members that keep serving.

    While the cluster is stopped, owners change only if a member's saved disk has become invalid.

    Returns:
        Whether such a member may lose a slot that it owns, and whether it may gain a slot.
    """
    if before.is_stopped:
        had, have = ({m.id for m in tier_map.members if m.disk_of} for tier_map in (before, after))
        return False, bool(had - have)
    were, are = ({m.id for m in tier_map.serving} for tier_map in (before, after))
    stay = {m.id for m in after.serving if m.disk_of} if after.is_stopped else are
    is_new_ring = before.ring != after.ring
    return is_new_ring or bool(are - were), is_new_ring or bool(were - stay)


def _may_displace(before: TierMap, after: TierMap) -> bool:
    """Return whether this map change may take a slot from a member that keeps serving.

    The answer sets `TierMap.displaced_in`, from which a node that missed some map versions learns
    whether its entries are still current. If other members only go DOWN or begin to copy entries, a
    serving member can only move up in each slot's list of preferred members, and loses nothing.
    That argument fails for slots held because of a failure domain or a rebalance, so those cases
    always count. A replica that is marked out of sync loses slots too, but
    `Member.out_of_sync_version` records that for that member alone.
    """
    if before.recovered_in != after.recovered_in:
        return True
    if before.is_stopped or after.is_stopped:
        return not after.is_stopped
    if before.roles == after.roles:
        return False
    was, now = ({m.id: m.is_leaving for m in tier_map.serving} for tier_map in (before, after))
    return (
        any(node not in was or (was[node] and not is_leaving) for node, is_leaving in now.items())
        or bool(before.old_ring)
        or bool(before.unplaced - after.unplaced)
        or (before.ring, before.copies) != (after.new_ring, after.copies)
        or any(host for *_, host in before.ring)
        or _may_release_temporary_replicas(before, after)
        or _ends_visit(before, after)
    )


def _ends_visit(before: TierMap, after: TierMap) -> bool:
    """Return whether this map change ends a member's role as an extra replica of some slot.

    Only a member that gives up the role voluntarily counts; see `Visit`.
    """
    guests = ((after.member(node), slots) for node, slots in before.guests)
    return any(m and m.may_visit and set(slots).difference(m.visits) for m, slots in guests)


def _may_release_temporary_replicas(before: TierMap, after: TierMap) -> bool:
    """Return whether this map change may take a slot away from a temporary replica.

    A temporary replica substitutes for a regular replica that the slot's owner cannot reach, or
    that is still catching up on missed writes.
    """
    # The usual steps of a failover must not count:
    # 1. A freezes. B and C mark it out of sync, and it is voted out. B skips one of these maps.
    # 2. B would distrust its replicas of A's slots, which are the only copies left.
    was, now = ({m.id: m for m in tier_map.members if m.has_tier} for tier_map in (before, after))
    staying = [(was.get(node, member), member) for node, member in now.items()]
    if any(m.catching_up for pair in staying for m in pair):
        return True
    if not any(m.out_of_sync for pair in staying for m in pair):
        return False
    only_adds_marks = all(set(old.out_of_sync) <= set(new.out_of_sync) for old, new in staying)
    has_same_members = was.keys() == now.keys() and all(a.serves == b.serves for a, b in staying)
    return not (only_adds_marks and has_same_members) or bool(after.unplaced)


def _stamped(before: Member | None, after: Member, version: int, by: str) -> Member:
    """Return the member's new record, with the map version noted on each part that has changed.

    The member gets ``version`` if it has joined anew or changed its `NodeState`. Each changed tier
    gets ``version`` and the proposer ``by``. These versions later serve to reject outdated
    commands, and to order concurrent drains.
    """
    if before == after:
        return after
    olds = before.tiers if before else (None,) * len(after.tiers)
    return replace(
        after,
        since_version=version
        if has_new_state_or_incarnation(before, after)
        else after.since_version,
        tiers=tuple(
            new if _is_same_tier(old, new) else replace(new, since_version=version, by=by)
            for old, new in zip(olds, after.tiers, strict=True)
        ),
    )


def _is_same_tier(old: TierRecord | None, new: TierRecord) -> bool:
    # Whether a disk is read-only does not count as a change. Otherwise:
    #   1. A disk becomes read-only, and its node proposes DiskReadOnly.
    #   2. Its reads fail too, and its breaker opens.
    #   3. DiskReadOnly is committed. The node finds the tier healthy since a newer version, takes
    #      that for a recovery, and uses it again.
    # Nor does the wording of the reason count: `reason_code` says the same.
    return old is not None and replace(old, is_read_only=new.is_read_only, reason=new.reason) == new


def _serving(members: tuple[Member, ...]) -> list[tuple[str, str]]:
    """List the id and incarnation of each serving member, to detect that owners may have changed.

    An incarnation is one period of a node's membership; each restart or rejoin starts a new one.
    """
    return [(m.id, m.incarnation) for m in members if m.serves]


def _digest(previous: str, command: Command, version: int) -> str:
    """Extend the hash chain by one command. Nodes compare digests to detect diverging maps."""
    chained = previous.encode() + encode_command(command) + str(version).encode()
    return hashlib.sha256(chained).hexdigest()[:DIGEST_CHARS]
