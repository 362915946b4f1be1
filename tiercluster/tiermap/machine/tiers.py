"""The rules for tiers that fail, recover, are drained, or are restored.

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
    record = _current_record(tier_map, command.ref, command.generation)
    if isinstance(record, Verdict):
        return record
    if record.health is Health.DOWN:
        return noop(f"{command.ref} is already DOWN")
    after = with_record(tier_map, command.ref, _failed(record, command))
    refusal = guard.refusal_of_slow(tier_map, command.ref) if command.is_slow else ""
    refusal = refusal or Guard.of(tier_map).refusal(tier_map, after)
    if not refusal:
        return done(after)
    reason = brief(f"refused by the guard: {refusal}")
    if command.is_slow:
        return refused(reason)
    return refused(reason, _suspected(tier_map, record, command, reason))


def _failed(record: TierRecord, command: TierFailed) -> TierRecord:
    return replace(
        record,
        health=Health.DOWN,
        suspect=False,
        reason=command.reason,
        reason_code=ReasonCode.SLOW if command.is_slow else ReasonCode.FAILED,
        evidence=command.evidence,
    )


def _suspected(
    tier_map: TierMap, record: TierRecord, command: TierFailed, reason: str
) -> TierMap | None:
    """Flag a failing tier as suspect: it stays UP because too many tiers are out of service.

    Returns:
        The new map; None if the tier is already marked, so that repeated failures make no new
        versions.
    """
    if record.suspect:
        return None
    marked = replace(
        record,
        suspect=True,
        reason=reason,
        reason_code=ReasonCode.SUSPECTED,
        evidence=command.evidence,
    )
    return with_record(tier_map, command.ref, marked)


def tier_recovering(tier_map: TierMap, command: TierRecovering) -> Verdict:
    """Move a DOWN tier to RECOVERING after its first successful probe."""
    record = _current_record(tier_map, command.ref, command.generation)
    if isinstance(record, Verdict):
        return record
    if record.health is Health.RECOVERING:
        return noop(f"{command.ref} is already RECOVERING")
    if record.health is Health.UP:
        return stale(f"{command.ref} is UP")
    probed = replace(
        record,
        health=Health.RECOVERING,
        reason="a probe succeeded",
        reason_code=ReasonCode.PROBED,
        evidence=command.evidence,
    )
    return done(with_record(tier_map, command.ref, probed))


def tier_recovered(tier_map: TierMap, command: TierRecovered) -> Verdict:
    """Mark a node's tiers healthy again in the tier map, after they have passed their probes."""
    after = tier_map
    for tier, generation, keep in command.about:
        ref = TierRef(command.ref.node, tier)
        record = _current_record(after, ref, generation)
        if isinstance(record, Verdict):
            return record
        if record.health is not Health.UP or record.suspect:
            after = with_record(after, ref, _recovered(record, command, keep=keep))
    return noop(f"{command.ref} is already UP") if after is tier_map else done(after)


def _recovered(record: TierRecord, command: TierRecovered, *, keep: bool) -> TierRecord:
    """Mark one tier UP. Without ``keep``, a new generation number invalidates its entries."""
    return replace(
        record,
        health=Health.UP,
        suspect=False,
        generation=record.generation + (0 if keep else 1),
        reason="probes succeeded" + (", its data is kept" if keep else ""),
        reason_code=ReasonCode.RECOVERED,
        evidence=command.evidence,
    )


def _current_record(tier_map: TierMap, ref: TierRef, generation: int) -> TierRecord | Verdict:
    """Return the tier's record, or a rejection if a command names another generation of it.

    A generation numbers one lifetime of a tier's contents; raising it invalidates the old entries.
    A delayed command about earlier contents must neither fail nor recover the tier.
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
    changed = []
    for node in (command.node, *command.along):
        member = present_member(after, node)
        if isinstance(member, Verdict):
            return member
        if (draining := _draining(tier_map, member, command)) != member:
            after = with_member(after, draining)
            changed.append(draining)
    if not changed:
        return noop(f"{_subject(command.node, command.tiers)} already drained or draining")
    refusal = "" if command.force else _refusal_of_drain(tier_map, after, changed)
    if refusal:
        return refused(brief(f"refused by the guard: {refusal}; --force overrides it"))
    return done(after)


def _draining(tier_map: TierMap, member: Member, command: Drain) -> Member:
    """Return the member's record with the command's tiers marked as being drained.

    A drain normally waits until other members have copied the data. A forced drain skips that wait
    if no other member can take the data.
    """
    changed = _with_each_tier(member, command.tiers, lambda record: _drain(record, member, command))
    others = [m for m in tier_map.up if m.id not in (command.node, *command.along)]
    if command.tiers == (Tier.COLD,):
        has_taker = any(map(has_working_disk, others))
    else:
        has_taker = any(other.has_usable for other in others)
    return _given_up(changed, command.tiers) if command.force and not has_taker else changed


def drain_stalled(tier_map: TierMap, command: DrainStalled) -> Verdict:
    """Let a member's stalled forced drains finish without waiting for their data to be copied.

    Data that no other member has copied by then is lost.
    """
    member = up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    tiers = tuple(r.tier for r in member.tiers if r.is_forced and r.since_version <= command.known)
    if not tiers:
        return stale(f"no forced drain of {member.id} has waited since version {command.known}")
    return done(with_member(tier_map, _given_up(member, tiers)))


def _given_up(member: Member, tiers: tuple[Tier, ...]) -> Member:
    """Return the member with these tiers' forced drains no longer waiting for data to be copied.

    If the member has no usable tier left, it also gives up its keys at once.
    """
    forced = [record for record in member.tiers if record.tier in tiers and record.is_forced]
    reason = "drain forced; no other node takes what is left"
    given_up = [
        replace(record, reason=reason, reason_code=ReasonCode.DRAIN_GIVEN_UP) for record in forced
    ]
    changed = with_records(member, *given_up)
    if forced and changed.is_going:
        return replace(changed, handed_over=True)  # entries that only this node has are lost
    return changed


def _refusal_of_drain(before: TierMap, after: TierMap, changed: list[Member]) -> str:
    """Explain why a drain is unsafe; return an empty string if it is allowed.

    A drain is unsafe if too many tiers would be out of service, or if the cluster's only member
    would lose all its entries.
    """
    reasons = [Guard.of(before).refusal(before, after, is_planned=True)]
    member = next((member for member in changed if member.is_going), None)
    if member is not None and len(before.present) == 1:
        reasons.append(
            f"all entries of {member.id} would be lost, because no other node has replicas"
        )
    return "; ".join(filter(None, reasons))


def _drain(record: TierRecord, member: Member, command: Drain) -> TierRecord:
    """Mark one tier DRAINING, or as already drained (OUT) if its node is not running."""
    was_forced = record.reason_code in (ReasonCode.DRAIN_FORCED, ReasonCode.DRAIN_GIVEN_UP)
    if record.admin is AdminState.DRAINING and command.force and not was_forced:
        return replace(record, reason="drain forced", reason_code=ReasonCode.DRAIN_FORCED)
    if record.admin is not AdminState.IN:
        return record
    # DRAINED tells an operator that the disk may be pulled. A tier that has failed is still open
    # and probed by its node, so it too waits until that node has closed it and proposed Drained.
    if member.state is NodeState.UP:
        admin = AdminState.DRAINING
        reason = "drain forced" if command.force else "drain requested"
        code = ReasonCode.DRAIN_FORCED if command.force else ReasonCode.DRAIN_REQUESTED
    else:
        admin = AdminState.OUT
        reason = "drain requested; nothing there could be read"
        code = ReasonCode.DRAINED
    return replace(record, admin=admin, reason=reason, reason_code=code, evidence=())


def drained(tier_map: TierMap, command: Drained) -> Verdict:
    """Complete a drain: mark the tiers as out of service, unless they were restored meanwhile."""
    member = present_member(tier_map, command.node)
    if isinstance(member, Verdict):
        return member
    if member.incarnation != command.incarnation:
        return stale(f"{member.id} has joined as {member.incarnation} meanwhile")
    changed = _with_each_tier(member, command.tiers, lambda record: _drained(record, command))
    if changed != member:
        return done(with_member(tier_map, changed))
    if all(member.tier(tier).admin is AdminState.OUT for tier in command.tiers):
        return noop(f"{_subject(command.node, command.tiers)} already drained")
    return stale(f"{_subject(command.node, command.tiers)} not draining any more")


def _drained(record: TierRecord, command: Drained) -> TierRecord:
    """Mark one tier OUT if it is still DRAINING."""
    if record.admin is not AdminState.DRAINING:
        return record
    return replace(
        record,
        admin=AdminState.OUT,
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
        names_all_tiers = set(command.tiers) == set(TIERS)
        return readmit(tier_map, member, command) if names_all_tiers else already_left(member.id)
    changed = _with_each_tier(member, command.tiers, lambda record: _restore(record, member))
    if changed == member:
        return noop(f"{_subject(command.node, command.tiers)} already in service or recovering")
    return done(with_member(tier_map, changed))


def _restore(record: TierRecord, member: Member) -> TierRecord:
    """Return a tier's record as it is after an operator has put the tier back into service.

    A tier that may have been closed gets a new generation number, which invalidates its old
    entries. Any tier that is not known to work must first pass its health probes.
    """
    match record.admin, record.health:
        case AdminState.OUT, _:
            return _put_back(record, Health.RECOVERING, record.generation + 1)
        case AdminState.DRAINING, _ if member.handed_over:
            # After the handover, the node may already have closed the tier.
            return _put_back(record, Health.RECOVERING, record.generation + 1)
        case AdminState.DRAINING, Health.UP:
            return _put_back(record, Health.UP, record.generation)
        case (AdminState.DRAINING, _) | (_, Health.DOWN):
            return _put_back(record, Health.RECOVERING, record.generation)
        case _:
            return record


def _put_back(record: TierRecord, health: Health, generation: int) -> TierRecord:
    """Build the record of a tier that an operator has restored."""
    return replace(
        record,
        health=health,
        admin=AdminState.IN,
        generation=generation,
        suspect=record.suspect and health is Health.UP,
        reason="restore requested",
        reason_code=ReasonCode.RESTORED,
        evidence=(),
    )


def _with_each_tier(
    member: Member, tiers: tuple[Tier, ...], step: Callable[[TierRecord], TierRecord]
) -> Member:
    """Return the member with ``step`` applied to the record of each of these tiers."""
    return with_records(member, *(step(member.tier(tier)) for tier in set(tiers)))


def _subject(node: str, tiers: tuple[Tier, ...]) -> str:
    """Begin a sentence about these tiers, such as ``n1/hot, n1/warm are``."""
    names = ", ".join(f"{node}/{tier}" for tier in tiers) or f"no tier of {node}"
    return f"{names} {'are' if len(tiers) > 1 else 'is'}"
