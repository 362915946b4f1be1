"""Applies one committed command to the tier map, the replicated record of the cluster's nodes.

Keys are hashed into *slots*. The hash *ring* gives each slot an owner and replicas, which together
are its *holders*.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import NamedTuple, assert_never

from tiercluster.tiermap import commands, format3
from tiercluster.tiermap.command_encoding import decode_with_format, encode_command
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
from .verdicts import Verdict, apply_to_all_nodes, done, stale

DIGEST_CHARS = 32
_COMMANDS_THAT_MOVE_KEYS = (
    commands.Drain,
    commands.Drained,
    commands.DrainStalled,
    commands.DiskExcluded,
    commands.DiskIncluded,
    commands.NodeBackfilled,
    commands.Rebalanced,
    commands.HandedOver,
    commands.ReplicaOutOfSync,
    commands.ReplicaInSync,
    commands.SetGuestSlots,
)


def apply_frame(state: MapState, frame: bytes) -> MapState:
    """Apply an encoded command from the log. An invalid one changes nothing, on any member.

    The log may still hold commands in the previous release's encoding (format 3). Each map has a
    digest of all commands so far, which the nodes compare to check that they agree.
    """
    try:
        format_version, command = decode_with_format(frame)
    except ValueError:
        return state
    if format_version != format3.VERSION:
        return apply(state, command)

    # The digest must cover the command as it was written. Otherwise an upgrade would fork the map:
    # 1. Voter A has a snapshot of version 10, and voter B one of version 20.
    # 2. Both are upgraded, and A replays the commands up to version 20 with new digests.
    # 3. B's snapshot has the old digest of that version, so the two never agree again.
    state = apply(state, command, frame)
    return replace(state, map=format3.reset_drain_modes(state.map))


def apply(state: MapState, command: Command, frame: bytes | None = None) -> MapState:
    """Apply one committed command to the tier map's state, and return the next state.

    The state records the results (outcomes) of recent commands. A command whose id is already among
    them is a duplicate, and changes nothing. Any other command adds its outcome. If the command
    takes effect, it also creates the next version of the map, and events that describe the change.

    ``frame`` is the command's encoding, if that differs from what `encode_command` gives today.
    """
    is_duplicate = any(outcome.command_id == command.id for outcome in state.outcomes)
    if is_duplicate:
        return state

    verdict = _run_handler(state.map, command)
    new_map = _build_next_version(state.map, verdict, command)
    if new_map is not state.map:
        digest = _digest(state.map.digest, frame or encode_command(command), new_map.version)
        new_map = replace(new_map, digest=digest)
    new_events = (
        *events_of(state.map, new_map, command),
        *placement_events(state, new_map, command),
    )

    summary_of_events = brief(", ".join(f"{event.ref} {event.to_state}" for event in new_events))
    outcome = Outcome(
        command_id=command.id,
        code=verdict.code,
        reason=verdict.reason or summary_of_events or "recorded",
        version=new_map.version,
    )

    return MapState(
        map=new_map,
        events=(*state.events, *new_events)[-MAX_EVENTS:],
        outcomes=(*state.outcomes, outcome)[-MAX_OUTCOMES:],
    )


def outcome_of(state: MapState, command_id: str) -> Outcome | None:
    """Look up the result of a command.

    Returns:
        None if the command has not been applied, or was applied over MAX_OUTCOMES commands ago.
    """
    for outcome in reversed(state.outcomes):
        if outcome.command_id == command_id:
            return outcome
    return None


def _run_handler(tier_map: TierMap, command: Command) -> Verdict:
    """Call the function that handles this type of command, and return its decision.

    While the cluster is stopped, commands that would move keys between members are rejected as
    stale.
    """
    if tier_map.is_stopped and isinstance(command, _COMMANDS_THAT_MOVE_KEYS):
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
            return apply_to_all_nodes(tier_map, command, nodes.remove_node)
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
        case commands.DiskExcluded():
            return disks.disk_excluded(tier_map, command)
        case commands.DiskIncluded():
            return disks.disk_included(tier_map, command)
        case commands.Drain():
            return tiers.drain(tier_map, command)
        case commands.DrainStalled():
            return tiers.drain_stalled(tier_map, command)
        case commands.Drained():
            return tiers.drained(tier_map, command)
        case commands.Restore():
            return apply_to_all_nodes(tier_map, command, tiers.restore)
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
        case commands.SetGuestSlots():
            return replication.set_guest_slots(tier_map, command)
        case commands.UseLedgers():
            return disks.use_ledgers(tier_map)
        case commands.InvalidateLedger():
            return disks.invalidate_ledger(tier_map, command)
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


def _build_next_version(before: TierMap, verdict: Verdict, command: Command) -> TierMap:
    """Build the next version of the tier map from the change that a command's handler has made.

    Returns:
        The new map without its digest, or ``before`` if the verdict changes nothing.
    """
    if verdict.after is None:
        return before
    # A reported loss changes nothing in the map. It still needs a new version, because readers ask
    # for the events that are newer than some version.
    if verdict.after == before and not isinstance(command, commands.ValuesLost):
        return before

    # A forced replacement of the voters makes the version jump ahead.
    version = max(before.version + 1, verdict.after.recovery_version)

    # Derive the consequences of the change, such as members that go DOWN or must backfill.
    after = replication.with_backfills(before, verdict.after)
    after = reports.normalize_grantors(before, after)
    after = reports.normalize_reports(after)
    after = stops.normalize_stop(before, after, version)

    members = tuple(
        _stamp_changes(before.member(member.id), member, version, command.by)
        for member in after.members
    )
    return replace(_record_slot_movements(before, after, version), version=version, members=members)


def _record_slot_movements(before: TierMap, after: TierMap, version: int) -> TierMap:
    """Return the new map, with ``version`` noted for each way in which slots may have moved.

    A node that has missed some versions of the map compares these fields with the last version that
    it knew, to decide whether its entries are still current:

    - ``ring_version``: a slot may have another owner.
    - ``holders_version``: a slot may have another owner or other replicas.
    - ``displaced_version``: a serving member may have stopped storing a slot.
    - ``slot_taken_version``: a serving member may have stopped owning a slot.
    - ``slot_returned_after``: a slot that was taken up to this version may have been given back.
    """
    may_lose_slot, may_gain_slot = _moves_of_slots(before, after)
    may_displace = _may_take_slot_from_holder(before, after)

    holders_version = before.holders_version
    previous_holders_version = before.previous_holders_version
    if _may_change_holders(before, after):
        previous_holders_version = holders_version
        holders_version = version

    returned_after = before.slot_taken_version if may_gain_slot else before.slot_returned_after

    return replace(
        after,
        ring_version=version if _may_change_owners(before, after) else before.ring_version,
        displaced_version=version if may_displace else before.displaced_version,
        slot_taken_version=version if may_lose_slot else before.slot_taken_version,
        slot_returned_after=returned_after,
        holders_version=holders_version,
        previous_holders_version=previous_holders_version,
    )


def _may_change_owners(before: TierMap, after: TierMap) -> bool:
    """Return whether this change of the tier map affects who may own keys."""
    serving_before = [(member.id, member.incarnation) for member in before.serving]
    serving_after = [(member.id, member.incarnation) for member in after.serving]
    return (
        before.ring != after.ring
        or serving_before != serving_after
        or before.is_stopped != after.is_stopped
    )


def _may_change_holders(before: TierMap, after: TierMap) -> bool:
    """Return whether this change of the tier map may give any slot another owner or other replicas.

    While the whole cluster is stopped, only the change that resumes the cluster does.
    """
    if after.is_stopped:
        return False
    if before.is_stopped:
        return True

    were_voters_replaced = before.recovery != after.recovery
    return before.holders_signature != after.holders_signature or were_voters_replaced


class _SlotMoves(NamedTuple):
    """Whether a member that keeps serving may lose a slot that it owns, or gain one."""

    may_lose_slot: bool
    may_gain_slot: bool


def _moves_of_slots(before: TierMap, after: TierMap) -> _SlotMoves:
    """Determine whether a change of the tier map may move slots to or from a serving member.

    A member that starts to serve takes slots from the others, and one that stops leaves its slots
    to them. While the whole cluster is stopped, a member keeps its slots for as long as its disk is
    valid, which a non-empty ``saved_incarnation`` shows.
    """
    if before.is_stopped:
        # In a stopped cluster, owners change only if a member's saved disk has become invalid.
        valid_disks_before = {member.id for member in before.members if member.saved_incarnation}
        valid_disks_after = {member.id for member in after.members if member.saved_incarnation}
        has_lost_disk = bool(valid_disks_before - valid_disks_after)
        return _SlotMoves(may_lose_slot=False, may_gain_slot=has_lost_disk)

    serving_before = {member.id for member in before.serving}
    serving_after = {member.id for member in after.serving}
    if after.is_stopped:
        # Only a member with a valid saved disk keeps its slots through the stop.
        remaining_owners = {member.id for member in after.serving if member.saved_incarnation}
    else:
        remaining_owners = serving_after

    has_ring_changed = before.ring != after.ring
    has_new_owner = bool(serving_after - serving_before)
    has_lost_owner = bool(serving_before - remaining_owners)
    return _SlotMoves(
        may_lose_slot=has_ring_changed or has_new_owner,
        may_gain_slot=has_ring_changed or has_lost_owner,
    )


def _may_take_slot_from_holder(before: TierMap, after: TierMap) -> bool:
    """Return whether this map change may take a slot from a member that keeps serving.

    A node that has missed such a change cannot trust its entries (`TierMap.displaced_version`).

    If other members only go DOWN or begin to copy entries, a serving member loses nothing: it can
    only move up in each slot's list of preferred members. A replica that is marked out of sync does
    lose slots, but `Member.out_of_sync_version` records that separately.
    """
    if before.recovery_version != after.recovery_version:
        return True  # The voters were replaced by force.
    if after.is_stopped:
        return False
    if before.is_stopped:
        return True  # The cluster resumes.
    if before.roles == after.roles:
        return False

    # During a rebalance, or with replicas spread over hosts, even moving up can cost a slot.
    is_rebalancing = bool(before.old_ring)
    spreads_over_hosts = any(host_number != 0 for *_, host_number in before.ring)

    has_placement_changed = before.ring != after.new_ring or before.copies != after.copies
    has_disk_returned = bool(before.excluded_disks - after.excluded_disks)
    return (
        is_rebalancing
        or spreads_over_hosts
        or has_placement_changed
        or has_disk_returned
        or _has_member_entered_service(before, after)
        or _may_release_temporary_replicas(before, after)
        or _has_guest_given_up_slot(before, after)
    )


def _has_member_entered_service(before: TierMap, after: TierMap) -> bool:
    """Return whether a member has begun to serve, or was leaving and now stays after all."""
    for member in after.serving:
        previous = before.member(member.id)
        if previous is None or not previous.serves:
            return True
        if previous.is_leaving and not member.is_leaving:
            return True
    return False


def _has_guest_given_up_slot(before: TierMap, after: TierMap) -> bool:
    """Return whether a guest replica has voluntarily given up one of its slots."""
    for node, earlier_slots in before.guests:
        guest = after.member(node)
        if guest is None or not guest.may_be_guest:
            continue  # It has lost its guest slots by failing, and not by choice.
        if set(earlier_slots) - set(guest.guest_slots):
            return True
    return False


def _may_release_temporary_replicas(before: TierMap, after: TierMap) -> bool:
    """Return whether this map change may take a slot away from a temporary replica.

    A temporary replica stands in for a regular replica that its owner cannot reach (out of sync),
    or that is still copying the writes it has missed (catching up). It loses the slot when that
    replica is back, or when another member becomes the better substitute.
    """
    old_members = {member.id: member for member in before.members if member.can_hold_entries}
    new_members = {member.id: member for member in after.members if member.can_hold_entries}
    old_and_new = [(old_members.get(node, new), new) for node, new in new_members.items()]

    if any(old.catching_up or new.catching_up for old, new in old_and_new):
        return True
    if not any(old.out_of_sync or new.out_of_sync for old, new in old_and_new):
        return False  # There are no temporary replicas.

    # Marking more replicas as out of sync is a usual step of a failover, and must not count:
    # 1. A freezes. B and C mark it out of sync, and it goes DOWN. B skips one of these maps.
    # 2. B would distrust its replicas of A's slots, which are the only copies left.
    is_any_back_in_sync = any(
        set(old.out_of_sync) - set(new.out_of_sync) for old, new in old_and_new
    )
    have_members_changed = old_members.keys() != new_members.keys()
    has_serving_changed = any(old.serves != new.serves for old, new in old_and_new)
    return (
        is_any_back_in_sync
        or have_members_changed
        or has_serving_changed
        or bool(after.excluded_disks)
    )


def _stamp_changes(before: Member | None, after: Member, version: int, proposer: str) -> Member:
    """Return the member's new record, with the map version noted on each part that has changed.

    These versions later serve to reject outdated commands, and to order concurrent drains.
    ``before`` is None for a new member.
    """
    if before == after:
        return after

    tiers = []
    for record in after.tiers:
        if before is not None and _is_same_tier(before.tier(record.tier), record):
            tiers.append(record)
        else:
            tiers.append(replace(record, since_version=version, by=proposer))

    since_version = version if has_new_state_or_incarnation(before, after) else after.since_version
    return replace(after, since_version=since_version, tiers=tuple(tiers))


def _is_same_tier(old: TierRecord, new: TierRecord) -> bool:
    """Return whether two records are equal, ignoring ``is_read_only`` and the reason's wording."""
    # Becoming read-only must not count as a change. Otherwise:
    #   1. A disk becomes read-only, and its node proposes DiskReadOnly.
    #   2. Its reads fail too, and its circuit breaker opens.
    #   3. DiskReadOnly is committed. The node sees that the tier is healthy as of a newer version,
    #      mistakes that for a recovery, and uses the tier again.
    return replace(old, is_read_only=new.is_read_only, reason=new.reason) == new


def _digest(previous: str, frame: bytes, version: int) -> str:
    """Extend the hash chain by one command. Nodes compare digests to detect diverging maps."""
    chained = previous.encode() + frame + str(version).encode()
    return hashlib.sha256(chained).hexdigest()[:DIGEST_CHARS]
