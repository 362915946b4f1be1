"""Applies one committed command to the tier map, the replicated record of the cluster's nodes.

Each version notes how slots may have moved (`_record_slot_movements`). A replica that is marked out
of sync loses slots too, but `Member.out_of_sync_version` records that separately.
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
    """Decode a command from the log, and apply it. An invalid command changes nothing."""
    try:
        format_version, command = decode_with_format(frame)
    except ValueError:
        return state

    is_from_previous_release = format_version == format3.VERSION
    if not is_from_previous_release:
        return apply(state, command)

    # Nodes check that they agree by comparing a hash of all commands so far. So the original bytes
    # must be hashed, and not the command's new encoding. Otherwise:
    # 1. A has a snapshot of version 10, and B one of version 20. Both are upgraded.
    # 2. A replays the commands up to version 20, and gets a new hash.
    # 3. B's snapshot has the old hash, so the two never agree again.
    state = apply(state, command, frame)
    return replace(state, map=format3.reset_drain_modes(state.map))


def apply(state: MapState, command: Command, frame: bytes | None = None) -> MapState:
    """Apply one committed command, and return the next state.

    The state consists of the tier map, its recent events, and the outcomes of recent commands.
    ``frame`` is the command's original encoding, if an earlier release has written it.
    """
    is_duplicate = any(outcome.command_id == command.id for outcome in state.outcomes)
    if is_duplicate:
        return state

    # If the command takes effect, it creates a new version of the map.
    verdict = _run_handler(state.map, command)
    new_map = _build_next_version(state.map, verdict, command)
    if new_map is not state.map:
        digest = _digest(state.map.digest, frame or encode_command(command), new_map.version)
        new_map = replace(new_map, digest=digest)

    # Describe the change for operators.
    new_events = (
        *events_of(state.map, new_map, command),
        *placement_events(state, new_map, command),
    )

    # Record the outcome, even of a rejected command, so that its proposer can look it up.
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
    """Turn the map that a command's handler has edited (``verdict.after``) into the next version.

    Returns:
        The new map, still without its digest. If nothing has changed, ``before`` itself.
    """
    if verdict.after is None:
        return before
    # A report of lost values changes nothing in the map. But it creates an event, and each event
    # needs a new version, because readers ask for the events since some version.
    if verdict.after == before and not isinstance(command, commands.ValuesLost):
        return before

    # The version normally rises by one. Replacing the voters by force makes it jump ahead.
    version = max(before.version + 1, verdict.after.recovery_version)

    # Derive the consequences: who must copy entries, who grants leases, who is now DOWN, and
    # whether the cluster stops.
    after = replication.with_backfills(before, verdict.after)
    after = reports.normalize_grantors(before, after)
    after = reports.normalize_reports(after)
    after = stops.normalize_stop(before, after, version)

    # Note the new version on everything that has changed.
    members = tuple(
        _with_change_versions(before.member(member.id), member, version, command.by)
        for member in after.members
    )
    after = _record_slot_movements(before, after, version)
    return replace(after, version=version, members=members)


def _record_slot_movements(before: TierMap, after: TierMap, version: int) -> TierMap:
    """Return the map ``after``, with a note of how slots may have moved in this ``version``.

    For each kind of move, the map keeps the last version in which one may have happened. A node
    that has missed some versions uses these notes to tell whether its entries are still current.
    """
    # Find out what may have happened. The holders of a slot are its owner and its replicas.
    has_new_owners = _may_change_owners(before, after)
    has_new_holders = _may_change_holders(before, after)
    may_displace_holder = _may_take_slot_from_holder(before, after)
    may_lose_slot, may_gain_slot = _moves_of_slots(before, after)

    # For changes of the holders, the map keeps the last two versions.
    previous_holders_version = before.previous_holders_version
    if has_new_holders:
        previous_holders_version = before.holders_version

    # A member that gains a slot now may be getting back one that it lost earlier. So note when a
    # slot was last lost, say in version 7. A disk that was last written before version 7 may then
    # have missed the writes that the slot's other owner took in between.
    slot_returned_after = before.slot_returned_after
    if may_gain_slot:
        slot_returned_after = before.slot_taken_version

    return replace(
        after,
        ring_version=version if has_new_owners else before.ring_version,
        holders_version=version if has_new_holders else before.holders_version,
        previous_holders_version=previous_holders_version,
        displaced_version=version if may_displace_holder else before.displaced_version,
        slot_taken_version=version if may_lose_slot else before.slot_taken_version,
        slot_returned_after=slot_returned_after,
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
    """Determine whether a map change may make a member that keeps serving lose or gain a slot.

    Such a member loses slots when another begins to serve, and gains slots when another stops.
    """
    # In a stopped cluster, each member keeps its slots for as long as its saved disk is valid.
    if before.is_stopped:
        valid_disks_before = {member.id for member in before.members if member.has_saved_disk}
        valid_disks_after = {member.id for member in after.members if member.has_saved_disk}
        has_lost_disk = bool(valid_disks_before - valid_disks_after)
        return _SlotMoves(may_lose_slot=False, may_gain_slot=has_lost_disk)

    # In a running cluster, the serving members own the slots.
    serving_before = {member.id for member in before.serving}
    serving_after = {member.id for member in after.serving}
    if after.is_stopped:  # The cluster stops with this change.
        remaining_owners = {member.id for member in after.serving if member.has_saved_disk}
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
    """Return whether this map change may make a member that keeps serving stop storing a slot.

    That member then misses the slot's writes, so its entries become outdated. The answer errs on
    the side of True.
    """
    if before.recovery_version != after.recovery_version:
        return True  # The voters were replaced by force.
    if after.is_stopped:
        return False  # No slot moves while the cluster is stopped.
    if before.is_stopped:
        return True  # The cluster resumes.
    if before.roles == after.roles:
        return False  # Nothing that decides where slots are stored has changed.

    # During a rebalance, or if each slot's replicas must be on different hosts, any change can
    # reshuffle the replicas.
    if before.is_rebalancing or before.spreads_copies_over_hosts:
        return True

    # Otherwise a member stops storing a slot only if another takes its place, as when the hash ring
    # changes or the regular replica is back. A failure or a new backfill does not do that.
    has_placement_changed = before.ring != after.new_ring or before.copies != after.copies
    has_failed_disk_returned = bool(before.excluded_disks - after.excluded_disks)
    return (
        has_placement_changed
        or has_failed_disk_returned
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

    A temporary replica stands in for a regular one that is unreachable (out of sync), or is still
    copying the writes that it missed (catching up).
    """
    old_members = {member.id: member for member in before.members if member.can_hold_entries}
    new_members = {member.id: member for member in after.members if member.can_hold_entries}
    # Pair each member's old record with its new one. A newcomer is paired with itself.
    record_pairs = [(old_members.get(node, new), new) for node, new in new_members.items()]

    is_any_catching_up = any(old.catching_up or new.catching_up for old, new in record_pairs)
    if is_any_catching_up:
        return True  # A regular replica may be taking its slots back.

    is_any_out_of_sync = any(old.out_of_sync or new.out_of_sync for old, new in record_pairs)
    if not is_any_out_of_sync:
        return False  # There are no temporary replicas.

    # A regular replica that is back in sync takes its slots back. The opposite change, going out of
    # sync, must not count. It happens in every failover, and a node that had missed that version of
    # the map would distrust its own copies, which may be the only ones left.
    if any(_is_back_in_sync(old, new) for old, new in record_pairs):
        return True

    # Another member may be chosen as the temporary replica if the candidates may have changed.
    have_members_changed = old_members.keys() != new_members.keys()
    has_serving_changed = any(old.serves != new.serves for old, new in record_pairs)
    is_any_disk_excluded = bool(after.excluded_disks)
    return have_members_changed or has_serving_changed or is_any_disk_excluded


def _is_back_in_sync(old: Member, new: Member) -> bool:
    """Return whether a replica is no longer out of sync with some owner."""
    return bool(set(old.out_of_sync) - set(new.out_of_sync))


def _with_change_versions(
    before: Member | None, after: Member, version: int, proposer: str
) -> Member:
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
