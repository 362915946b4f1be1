"""Handles the tier map commands for storage tiers that fail, recover, are drained, or are restored.

A command that concerns several members names the further ones in ``along``.

`tiermap/types.py` has the two state diagrams.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from tiercluster.tiermap.commands import (
    Drain,
    Drained,
    DrainStalled,
    Restore,
    TierFailed,
    TierRecovered,
    TierRecovering,
)
from tiercluster.tiermap.types import (
    TIERS,
    AdminState,
    DrainMode,
    Health,
    Member,
    NodeState,
    ReasonCode,
    Tier,
    TierMap,
    TierRecord,
    TierRef,
    brief,
    has_working_disk,
)

from . import guard
from .guard import Guard
from .nodes import readmit
from .verdicts import (
    Verdict,
    already_left,
    done,
    noop,
    present_member,
    refused,
    stale,
    unknown,
    up_member,
    with_member,
    with_record,
    with_records,
)


def tier_failed(tier_map: TierMap, command: TierFailed) -> Verdict:
    """Handle a node's report of a failed tier by marking the tier DOWN in the tier map.

    The command is refused if too many tiers would then be out of service. The tier then stays UP
    and is flagged as suspect, unless it was reported only for being slow.
    """
    record = _record_at_generation(tier_map, command.ref, command.generation)
    if isinstance(record, Verdict):
        return record
    if record.health is Health.DOWN:
        return noop(f"{command.ref} is already DOWN")

    # Run the safety checks on the map as it would be without the tier.
    failed_record = replace(
        record,
        health=Health.DOWN,
        suspect=False,
        reason=command.reason,
        reason_code=ReasonCode.SLOW if command.is_slow else ReasonCode.FAILED,
        evidence=command.evidence,
    )
    after = with_record(tier_map, command.ref, failed_record)
    refusal = guard.refusal_of_slow(tier_map, command.ref) if command.is_slow else None
    if refusal is None:
        refusal = Guard.of(tier_map).refusal(tier_map, after)
    if refusal is None:
        return done(after)

    # The tier stays in service. Flag it as suspect, but only once, so that repeated failures do not
    # create new versions of the map.
    reason = brief(f"refused by a safety check: {refusal}")
    if command.is_slow or record.suspect:
        return refused(reason)

    suspect_record = replace(
        record,
        suspect=True,
        reason=reason,
        reason_code=ReasonCode.SUSPECTED,
        evidence=command.evidence,
    )
    return refused(reason, after=with_record(tier_map, command.ref, suspect_record))


def tier_recovering(tier_map: TierMap, command: TierRecovering) -> Verdict:
    """Move a DOWN tier to RECOVERING after its first successful health probe."""
    record = _record_at_generation(tier_map, command.ref, command.generation)
    if isinstance(record, Verdict):
        return record
    if record.health is Health.RECOVERING:
        return noop(f"{command.ref} is already RECOVERING")
    if record.health is Health.UP:
        return stale(f"{command.ref} is UP")

    recovering = replace(
        record,
        health=Health.RECOVERING,
        reason="a probe succeeded",
        reason_code=ReasonCode.PROBED,
        evidence=command.evidence,
    )
    return done(with_record(tier_map, command.ref, recovering))


def tier_recovered(tier_map: TierMap, command: TierRecovered) -> Verdict:
    """Mark a node's tiers healthy again in the tier map, after they have passed their probes."""
    after = tier_map
    for tier, generation, keeps_entries in command.about:
        # Reject the command if the tier has been emptied since (has a new generation).
        ref = TierRef(command.ref.node, tier)
        record = _record_at_generation(after, ref, generation)
        if isinstance(record, Verdict):
            return record

        if record.health is not Health.UP or record.suspect:
            recovered = replace(
                record,
                health=Health.UP,
                suspect=False,
                # A new generation invalidates all entries in the tier.
                generation=record.generation if keeps_entries else record.generation + 1,
                reason="probes succeeded",
                reason_code=ReasonCode.RECOVERED,
                evidence=command.evidence,
            )
            after = with_record(after, ref, recovered)

    if after is tier_map:
        return noop(f"{command.ref} is already UP")
    return done(after)


def _record_at_generation(tier_map: TierMap, ref: TierRef, generation: int) -> TierRecord | Verdict:
    """Return the tier's record, or a rejection if the tier is no longer at this generation.

    A tier's generation rises whenever its contents are invalidated. A delayed command about earlier
    contents must neither fail nor recover the tier.
    """
    member = present_member(tier_map, ref.node)
    if isinstance(member, Verdict):
        return member

    record = member.tier(ref.tier)
    if record.generation != generation:
        return stale(f"{ref} is at generation {record.generation}")
    return record


def drain(tier_map: TierMap, command: Drain) -> Verdict:
    """Begin to move the data off the named tiers of all named members, for maintenance.

    Unless the drain is forced, it is refused as a whole if too many tiers would be out of service.
    """
    after = tier_map
    changed_members = []
    named_nodes = (command.node, *command.along)
    for node in named_nodes:
        member = present_member(after, node)
        if isinstance(member, Verdict):
            return member
        draining_member = _start_member_drain(tier_map, member, command)
        if draining_member != member:
            after = with_member(after, draining_member)
            changed_members.append(draining_member)

    if not changed_members:
        subject = _start_sentence_about(command.node, command.tiers)
        return noop(f"{subject} already drained or draining")

    if not command.force:
        refusal = _refusal_of_drain(tier_map, after, changed_members)
        if refusal is not None:
            return refused(brief(f"refused by a safety check: {refusal}; --force overrides it"))
    return done(after)


def _start_member_drain(tier_map: TierMap, member: Member, command: Drain) -> Member:
    """Return the member's record with the command's tiers marked as being drained.

    A drain normally waits until other members have copied the data. A forced drain skips that wait
    if no other member can take the data.
    """
    draining_member = _update_tiers(
        member, command.tiers, lambda record: _start_tier_drain(record, member, command)
    )
    if command.force and not _can_others_take_data(tier_map, command):
        return _stop_waiting_for_copies(draining_member, command.tiers)
    return draining_member


def _can_others_take_data(tier_map: TierMap, command: Drain) -> bool:
    """Return whether any running member that this command does not drain can store the data."""
    drained_nodes = (command.node, *command.along)
    other_members = [member for member in tier_map.up if member.id not in drained_nodes]

    is_only_disk_drained = command.tiers == (Tier.COLD,)
    if is_only_disk_drained:
        return any(has_working_disk(member) for member in other_members)
    return any(member.has_usable_tier for member in other_members)


def drain_stalled(tier_map: TierMap, command: DrainStalled) -> Verdict:
    """Let a member's stalled forced drains finish without waiting for their data to be copied.

    Data that no other member has copied by then is lost.
    """
    member = up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member

    # Leave out any drain that was forced after the sender proposed this command. The sender has not
    # waited for that drain, so it cannot know that the drain has stalled.
    stalled_tiers = tuple(
        record.tier
        for record in member.tiers
        if record.is_forced and record.since_version <= command.known_version
    )
    if not stalled_tiers:
        return stale(
            f"no forced drain of {member.id} has waited since version {command.known_version}"
        )
    return done(with_member(tier_map, _stop_waiting_for_copies(member, stalled_tiers)))


def _stop_waiting_for_copies(member: Member, tiers: tuple[Tier, ...]) -> Member:
    """Return the member with the forced drains of these tiers no longer waiting for any copies.

    If the member has no usable tier left, it also gives up its keys at once.
    """
    reason = "drain forced; no other node could take the remaining entries"
    given_up_records = [
        replace(
            record,
            drain_mode=DrainMode.GIVEN_UP,
            reason=reason,
            reason_code=ReasonCode.DRAIN_GIVEN_UP,
        )
        for record in member.tiers
        if record.tier in tiers and record.is_forced
    ]
    member = with_records(member, *given_up_records)

    if given_up_records and member.is_draining_all_tiers:
        return replace(member, handed_over=True)  # Entries that only this node has are lost.
    return member


def _refusal_of_drain(before: TierMap, after: TierMap, draining: list[Member]) -> str | None:
    """Explain why a drain is unsafe, or return None if it is allowed.

    A drain is unsafe if too many tiers would be out of service, or if the cluster's only member
    would lose all its entries.
    """
    reasons = []
    too_many_out = Guard.of(before).refusal(before, after, is_planned=True)
    if too_many_out is not None:
        reasons.append(too_many_out)

    fully_drained = [member.id for member in draining if member.is_draining_all_tiers]
    if fully_drained and len(before.present) == 1:
        node = fully_drained[0]
        reasons.append(f"all entries of {node} would be lost, because no other node has replicas")

    return "; ".join(reasons) if reasons else None


def _start_tier_drain(record: TierRecord, member: Member, command: Drain) -> TierRecord:
    """Mark one tier DRAINING, or as already drained (OUT) if its node is not running."""
    if record.admin is AdminState.OUT:
        return record

    if record.admin is AdminState.DRAINING:
        # Repeating the command can only turn a normal drain into a forced one.
        if not command.force or record.drain_mode is not DrainMode.NORMAL:
            return record
        return replace(
            record,
            drain_mode=DrainMode.FORCED,
            reason="drain forced",
            reason_code=ReasonCode.DRAIN_FORCED,
        )

    # OUT tells an operator that the disk may be unplugged. So on a running node, even a failed tier
    # is DRAINING until the node reports that it has closed the tier.
    if member.state is not NodeState.UP:
        admin = AdminState.OUT
        mode = None
        code = ReasonCode.DRAINED
        reason = "drain requested; its node was not UP, so no entries could be moved"
    elif command.force:
        admin = AdminState.DRAINING
        mode = DrainMode.FORCED
        code = ReasonCode.DRAIN_FORCED
        reason = "drain forced"
    else:
        admin = AdminState.DRAINING
        mode = DrainMode.NORMAL
        code = ReasonCode.DRAIN_REQUESTED
        reason = "drain requested"
    return replace(
        record, admin=admin, drain_mode=mode, reason=reason, reason_code=code, evidence=()
    )


def drained(tier_map: TierMap, command: Drained) -> Verdict:
    """Complete a drain: mark the tiers as out of service, unless they were restored meanwhile."""
    member = present_member(tier_map, command.node)
    if isinstance(member, Verdict):
        return member
    if member.incarnation != command.incarnation:
        return stale(f"{member.id} has joined as {member.incarnation} meanwhile")

    updated = _update_tiers(member, command.tiers, lambda record: _finish_drain(record, command))
    if updated != member:
        return done(with_member(tier_map, updated))

    # Nothing has changed. Explain why.
    subject = _start_sentence_about(command.node, command.tiers)
    if all(member.tier(tier).admin is AdminState.OUT for tier in command.tiers):
        return noop(f"{subject} already drained")
    return stale(f"{subject} not draining any more")


def _finish_drain(record: TierRecord, command: Drained) -> TierRecord:
    """Mark one tier OUT if it is still DRAINING."""
    if record.admin is not AdminState.DRAINING:
        return record
    return replace(
        record,
        admin=AdminState.OUT,
        drain_mode=None,
        reason="drained",
        reason_code=ReasonCode.DRAINED,
        evidence=command.evidence,
    )


def restore(tier_map: TierMap, command: Restore) -> Verdict:
    """Put tiers back into service. Restoring all tiers of a removed member lets it join again."""
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)

    if member.state is NodeState.LEFT:
        if set(command.tiers) == set(TIERS):
            return readmit(tier_map, member, command)
        return already_left(member.id)

    updated = _update_tiers(member, command.tiers, lambda record: _restore_tier(record, member))
    if updated == member:
        subject = _start_sentence_about(command.node, command.tiers)
        return noop(f"{subject} already in service or recovering")
    return done(with_member(tier_map, updated))


def _restore_tier(record: TierRecord, member: Member) -> TierRecord:
    """Return a tier's record as it is after an operator has put the tier back into service.

    Unless the tier is known to work, it becomes RECOVERING, and must first pass health probes.
    """
    is_draining = record.admin is AdminState.DRAINING

    # A node closes a drained tier, and may do so as soon as it has handed over its keys. The tier's
    # old entries are then invalid, which a higher generation number records.
    may_have_been_closed = record.admin is AdminState.OUT or (is_draining and member.handed_over)
    if may_have_been_closed:
        return _mark_restored(record, Health.RECOVERING, record.generation + 1)

    # Otherwise the tier keeps its entries. If it is healthy, just cancel its drain.
    if is_draining and record.health is Health.UP:
        return _mark_restored(record, Health.UP, record.generation)
    if is_draining or record.health is Health.DOWN:
        return _mark_restored(record, Health.RECOVERING, record.generation)
    return record  # It is in service, or is recovering already.


def _mark_restored(record: TierRecord, health: Health, generation: int) -> TierRecord:
    """Build the record of a tier that an operator has restored."""
    return replace(
        record,
        health=health,
        admin=AdminState.IN,
        drain_mode=None,
        generation=generation,
        suspect=record.suspect and health is Health.UP,
        reason="restore requested",
        reason_code=ReasonCode.RESTORED,
        evidence=(),
    )


def _update_tiers(
    member: Member, tiers: tuple[Tier, ...], update: Callable[[TierRecord], TierRecord]
) -> Member:
    """Return the member with ``update`` applied to the record of each of these tiers."""
    new_records = [update(member.tier(tier)) for tier in set(tiers)]
    return with_records(member, *new_records)


def _start_sentence_about(node: str, tiers: tuple[Tier, ...]) -> str:
    """Begin a sentence about these tiers, such as ``n1/hot, n1/warm are``."""
    if not tiers:
        return f"no tier of {node} is"
    names = ", ".join(f"{node}/{tier}" for tier in tiers)
    verb = "are" if len(tiers) > 1 else "is"
    return f"{names} {verb}"
