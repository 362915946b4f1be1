"""Describes each change of the map as events, which `tiercluster events` prints."""

from __future__ import annotations

from collections.abc import Iterator

from tiercluster.tiermap.commands import (
    Command,
    DiskPlaced,
    DiskReadOnly,
    DiskUnplaced,
    LastCopies,
    LimitNamespace,
    ValuesLost,
)
from tiercluster.tiermap.types import (
    CLUSTER,
    LOST,
    AdminState,
    Event,
    Evidence,
    Loss,
    MapState,
    Member,
    NodeState,
    ReasonCode,
    Tier,
    TierMap,
    TierRecord,
    TierRef,
    Whereabouts,
    brief,
)

from .disks import PLACED, UNPLACED
from .voters import voters_text

_LOSSES = {
    Loss.DAMAGED: "their last copies were corrupt, or their files were gone",
    Loss.GIVEN_UP: "their last copies were on a disk or in a ledger that was given up",
    Loss.EVICTED: "their last copies were evicted by a full file system, a repair or a move",
    Loss.HOLDERS_GONE: "no member has one of their parts any more",
    Loss.UNVERIFIED: "a member returned with them, but nobody knew whether their keys had changed",
    Loss.UNACCOUNTED: "slots lost their last complete copy, and no member brought one back",
}


def has_new_state_or_incarnation(before: Member | None, after: Member) -> bool:
    return before is None or (before.state, before.incarnation) != (after.state, after.incarnation)


def events_of(before: TierMap, after: TierMap, command: Command) -> Iterator[Event]:
    """Yield the events that describe one change of the tier map, for `tiercluster events`.

    They cover a stop or restart of the cluster, lost values, changed quotas, members that join or
    change their state or vote, and tiers that change their state or are flagged as failing.
    """
    if before.version == after.version:
        return
    earlier = {member.id: member for member in before.members}
    evidence: Evidence = getattr(command, "evidence", ())
    if before.is_stopped != after.is_stopped:
        yield _stop_event(after, command)
    if isinstance(command, ValuesLost):
        unit = "slots" if command.cause is Loss.UNACCOUNTED else "values"
        yield _loss_event(after, command, command.by, command.cause, ((unit, command.count),))
    if isinstance(command, LimitNamespace):
        yield _quota_event(before, after, command)
    for member in after.members:
        old = earlier.get(member.id)
        if has_new_state_or_incarnation(old, member):
            was = old.state if old else NodeState.LEFT
            saved = after.stop.report_of(member)
            facts = (("saved", saved.entries), ("lost", saved.lost)) if saved else evidence
            yield _event(
                after,
                command,
                member.id,
                was,
                member.state,
                member.reason,
                code=member.reason_code,
                evidence=facts,
            )
        if after.voters_since == after.version and old and bool(old.raft) != bool(member.raft):
            yield _vote_event(after, command, old, member)
        for record, new in zip(old.tiers if old else (), member.tiers, strict=False):
            if (record.state, record.suspect) != (new.state, new.suspect):
                yield _tier_event(after, command, member.id, record, new)
        if old and _loses_last_copies(old, member, command):
            yield _loss_event(after, command, member.id, Loss.UNACCOUNTED, ())


def _loses_last_copies(old: Member, new: Member, command: Command) -> bool:
    """Return whether this change ends the hope that a member brings its last copies back."""
    is_gone = isinstance(command, LastCopies) and command.whereabouts is Whereabouts.GONE
    is_settled = old.keeps_last_copies and not new.keeps_last_copies
    return not _is_written_off(old) and (_is_written_off(new) or (is_gone and is_settled))


def _is_written_off(member: Member) -> bool:
    """Return whether an operator has removed a member with last copies, or drained its disk."""
    if not member.keeps_last_copies:
        return False
    return member.state is NodeState.LEFT or member.tier(Tier.COLD).admin is AdminState.OUT


def _stop_event(after: TierMap, command: Command) -> Event:
    """Build the event for a cluster that has just stopped or resumed."""
    if after.is_stopped:
        why = "asked to stop" if after.stop.ordered else "all members have stopped, or are stopping"
        return _event(after, command, CLUSTER, "RUNNING", "STOPPED", why)
    lacking = ", ".join(m.id for m in after.present if not m.disk_of)
    why = brief(f"without the disks of {lacking}") if lacking else "with all disks"
    return _event(after, command, CLUSTER, "STOPPED", "RUNNING", why)


def _quota_event(before: TierMap, after: TierMap, command: LimitNamespace) -> Event:
    """Build the event for a changed quota, without the namespace: any client may read events."""
    old = dict(before.quotas).get(command.namespace, 0)
    new = command.limit_bytes
    was, is_now = ("LIMITED" if limit else "UNLIMITED" for limit in (old, new))
    facts = ("old_bytes", old), ("new_bytes", new)
    return _event(
        after, command, CLUSTER, was, is_now, "the quota of a namespace changed", evidence=facts
    )


def _loss_event(after: TierMap, command: Command, node: str, cause: Loss, count: Evidence) -> Event:
    verb = "may have been" if cause is Loss.UNACCOUNTED else "were"
    reason = f"costly or much-read values {verb} lost: {_LOSSES[cause]}"
    facts = ("cause", str(cause)), *count
    return _event(after, command, node, "", LOST, reason, evidence=facts)


def _vote_event(after: TierMap, command: Command, old: Member, new: Member) -> Event:
    """Build the event for a member that has gained or lost its vote."""
    was, is_now = ("VOTER" if member.raft else "NON_VOTER" for member in (old, new))
    return _event(after, command, new.id, was, is_now, voters_text(after))


def placement_events(state: MapState, after: TierMap, command: Command) -> Iterator[Event]:
    """Yield an event if a failed disk has stopped counting as a replica, or counts again.

    The tier's state stays the same. A drained disk gets no such events, because the drain and the
    restore imply them.
    """
    if not isinstance(command, DiskUnplaced | DiskPlaced) or after is state.map:
        return
    was = state.map.member(command.node)
    assert was is not None
    ref = str(TierRef(was.id, Tier.COLD))
    shown = was.tier(Tier.COLD).state
    if isinstance(command, DiskUnplaced):
        yield _event(
            after,
            command,
            ref,
            shown,
            shown,
            UNPLACED,
            code=ReasonCode.DISK_UNPLACED,
            evidence=command.evidence,
        )
    elif any(
        (e.version, e.reason_code) == (was.unplaced_in, ReasonCode.DISK_UNPLACED)
        for e in state.events
    ):
        yield _event(after, command, ref, shown, shown, PLACED, code=ReasonCode.DISK_PLACED)


def _tier_event(
    after: TierMap, command: Command, node: str, old: TierRecord, new: TierRecord
) -> Event:
    ref = str(TierRef(node, new.tier))
    if isinstance(command, DiskReadOnly):
        why = new.why if new.is_read_only else "its disk takes writes again"
        return _event(after, command, ref, old.state, new.state, why)
    return _event(
        after,
        command,
        ref,
        old.state,
        new.state,
        new.reason,
        code=new.reason_code,
        evidence=new.evidence,
    )


def _event(
    after: TierMap,
    command: Command,
    ref: str,
    old: str,
    new: str,
    reason: str,
    *,
    code: ReasonCode | None = None,
    evidence: Evidence = (),
) -> Event:
    return Event(
        version=after.version,
        time=command.time,
        ref=ref,
        from_state=str(old),
        to_state=str(new),
        by=command.by,
        reason=reason,
        evidence=evidence,
        reason_code=code,
    )
