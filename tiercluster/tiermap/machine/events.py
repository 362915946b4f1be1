"""Describes each change of the tier map as events, which `tiercluster events` prints."""

from __future__ import annotations

from collections.abc import Iterator

from tiercluster.tiermap.commands import (
    Command,
    DiskExcluded,
    DiskIncluded,
    DiskReadOnly,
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

from .disks import EXCLUDED, EXCLUDED_FOR_DRAIN, INCLUDED
from .quotas import NAMESPACE_ID, namespace_id
from .voters import describe_voters

_LOSSES = {
    Loss.DAMAGED: "their last copies were corrupt, or their files were gone",
    Loss.GIVEN_UP: "their last copies were on a disk whose contents had to be discarded",
    Loss.EVICTED: (
        "their last copies were evicted because a file system was full, because a disk could not "
        "store them in time, or to make room while replicas were being repaired or moved"
    ),
    Loss.HOLDERS_GONE: (
        "they were stored in parts, and at least one part is no longer on any member"
    ),
    Loss.UNVERIFIED: (
        "a member came back with them, but they were discarded because they might have been "
        "overwritten or deleted in the meantime"
    ),
    Loss.UNACCOUNTED: (
        "some slots (groups of keys) lost their last complete copy, and no member came back with "
        "one"
    ),
}


def has_new_state_or_incarnation(before: Member | None, after: Member) -> bool:
    """Return whether a member is new, has rejoined, or has changed between UP, DOWN and LEFT."""
    return before is None or (before.state, before.incarnation) != (after.state, after.incarnation)


def events_of(before: TierMap, after: TierMap, command: Command) -> Iterator[Event]:
    """Yield the events that describe the change that a command has made to the tier map."""
    if before.version == after.version:
        return

    if before.is_stopped != after.is_stopped:
        yield _stop_event(after, command)
    if isinstance(command, ValuesLost):
        # If nobody knows which values were lost, the command counts the affected slots instead.
        unit = "slots" if command.cause is Loss.UNACCOUNTED else "values"
        amount = ((unit, command.count),)
        yield _loss_event(after, command, command.by, command.cause, amount)
    if isinstance(command, LimitNamespace):
        yield _quota_event(before, after, command)

    for member in after.members:
        yield from _member_events(after, command, before.member(member.id), member)


def _member_events(
    after: TierMap, command: Command, old: Member | None, new: Member
) -> Iterator[Event]:
    """Yield the events for the changes of one member. ``old`` is None for a new member."""
    if has_new_state_or_incarnation(old, new):
        yield _member_state_event(after, command, old, new)
    if old is None:
        return

    have_voters_changed = after.voters_since == after.version
    has_gained_or_lost_vote = bool(old.raft) != bool(new.raft)  # Only voters have a Raft address.
    if have_voters_changed and has_gained_or_lost_vote:
        yield _vote_event(after, command, old, new)

    for old_record, new_record in zip(old.tiers, new.tiers, strict=False):
        if old_record.state != new_record.state or old_record.suspect != new_record.suspect:
            yield _tier_event(after, command, new.id, old_record, new_record)

    if _loses_last_copies(old, new, command):
        yield _loss_event(after, command, new.id, Loss.UNACCOUNTED, amount=())


def _member_state_event(after: TierMap, command: Command, old: Member | None, new: Member) -> Event:
    """Build the event for a member that has joined, gone DOWN, or been removed."""
    # During a cluster stop, show how many entries the member has saved to its disk.
    saved = after.stop.report_of(new)
    evidence: Evidence
    if saved is not None:
        evidence = (("saved", saved.entries), ("lost", saved.lost))
    else:
        evidence = getattr(command, "evidence", ())

    old_state = NodeState.LEFT if old is None else old.state

    # A process that has kept running through an outage also joins again.
    has_kept_running = old is not None and old.process == new.process
    is_rejoin = has_kept_running and old_state is NodeState.UP and new.state is NodeState.UP
    reason = "joined again, without a restart" if is_rejoin else new.reason

    return _create_event(
        after,
        command,
        ref=new.id,
        from_state=old_state,
        to_state=new.state,
        reason=reason,
        code=new.reason_code,
        evidence=evidence,
    )


def _loses_last_copies(old: Member, new: Member, command: Command) -> bool:
    """Return whether this change makes it certain that values only this member had are lost."""
    if _is_written_off(old):
        return False  # The loss has been reported already.
    if _is_written_off(new):
        return True

    reports_copies_gone = (
        isinstance(command, LastCopies) and command.whereabouts is Whereabouts.GONE
    )
    return reports_copies_gone and old.keeps_last_copies and not new.keeps_last_copies


def _is_written_off(member: Member) -> bool:
    """Return whether an operator has removed a member with last copies, or drained its disk."""
    if not member.keeps_last_copies:
        return False
    return member.state is NodeState.LEFT or member.tier(Tier.COLD).admin is AdminState.OUT


def _stop_event(after: TierMap, command: Command) -> Event:
    """Build the event for a cluster that has just stopped or resumed."""
    if after.is_stopped:
        from_state = "RUNNING"
        to_state = "STOPPED"
        if after.stop.ordered:
            reason = "asked to stop"
        else:
            reason = "all members have stopped, or are stopping"
    else:
        from_state = "STOPPED"
        to_state = "RUNNING"
        without_disk = ", ".join(member.id for member in after.present if not member.has_saved_disk)
        reason = brief(f"without the disks of {without_disk}") if without_disk else "with all disks"

    return _create_event(
        after, command, ref=CLUSTER, from_state=from_state, to_state=to_state, reason=reason
    )


def _quota_event(before: TierMap, after: TierMap, command: LimitNamespace) -> Event:
    """Build the event for a changed quota."""
    old_bytes = dict(before.quotas).get(command.namespace, 0)
    new_bytes = command.limit_bytes
    evidence: Evidence = (("old_bytes", old_bytes), ("new_bytes", new_bytes))

    # Any client may read events, so they must not contain the name of a namespace.
    if after.hash_secret:
        evidence = ((NAMESPACE_ID, namespace_id(after, command.namespace)), *evidence)

    return _create_event(
        after,
        command,
        ref=CLUSTER,
        from_state="LIMITED" if old_bytes else "UNLIMITED",
        to_state="LIMITED" if new_bytes else "UNLIMITED",
        reason="the quota of a namespace changed",
        evidence=evidence,
    )


def _loss_event(
    after: TierMap, command: Command, node: str, cause: Loss, amount: Evidence
) -> Event:
    """Build the event for lost values. ``amount`` says how many, and is empty if nobody knows."""
    verb = "may have been" if cause is Loss.UNACCOUNTED else "were"
    return _create_event(
        after,
        command,
        ref=node,
        from_state="",
        to_state=LOST,
        reason=f"expensive or frequently read values {verb} lost: {_LOSSES[cause]}",
        evidence=(("cause", str(cause)), *amount),
    )


def _vote_event(after: TierMap, command: Command, old: Member, new: Member) -> Event:
    """Build the event for a member that has gained or lost its Raft vote."""
    return _create_event(
        after,
        command,
        ref=new.id,
        from_state="VOTER" if old.raft else "NON_VOTER",
        to_state="VOTER" if new.raft else "NON_VOTER",
        reason=describe_voters(after),
    )


def placement_events(before: MapState, after: TierMap, command: Command) -> Iterator[Event]:
    """Yield an event if a failed disk has stopped counting as a replica, or counts as one again."""
    if not isinstance(command, DiskExcluded | DiskIncluded) or after is before.map:
        return
    member = before.map.member(command.node)
    assert member is not None

    if isinstance(command, DiskExcluded):
        code = ReasonCode.DISK_UNPLACED
        reason = EXCLUDED if member.disk.admin is AdminState.IN else EXCLUDED_FOR_DRAIN
        evidence = command.evidence
    elif _has_exclusion_event(before, member):
        code = ReasonCode.DISK_PLACED
        reason = INCLUDED
        evidence = ()
    else:
        return  # The disk was drained, and the events of the drain and the restore say enough.

    tier_state = member.disk.state  # It does not change.
    yield _create_event(
        after,
        command,
        ref=str(TierRef(member.id, Tier.COLD)),
        from_state=tier_state,
        to_state=tier_state,
        reason=reason,
        code=code,
        evidence=evidence,
    )


def _has_exclusion_event(state: MapState, member: Member) -> bool:
    """Return whether an event has announced the current exclusion of the member's disk."""
    return any(
        event.version == member.disk_excluded_version
        and event.reason_code is ReasonCode.DISK_UNPLACED
        for event in state.events
    )


def _tier_event(
    after: TierMap, command: Command, node: str, old: TierRecord, new: TierRecord
) -> Event:
    """Build the event for a tier that has changed its state, or is newly or no longer suspect."""
    if isinstance(command, DiskReadOnly):
        # The record's reason and evidence still describe an earlier change.
        reason = new.why if new.is_read_only else "its disk accepts writes again"
        code = None
        evidence: Evidence = ()
    else:
        reason = new.reason
        code = new.reason_code
        evidence = new.evidence

    return _create_event(
        after,
        command,
        ref=str(TierRef(node, new.tier)),
        from_state=old.state,
        to_state=new.state,
        reason=reason,
        code=code,
        evidence=evidence,
    )


def _create_event(
    after: TierMap,
    command: Command,
    *,
    ref: str,
    from_state: str,
    to_state: str,
    reason: str,
    code: ReasonCode | None = None,
    evidence: Evidence = (),
) -> Event:
    """Build an event with the version of the new map, and the command's time and proposer."""
    return Event(
        version=after.version,
        time=command.time,
        ref=ref,
        from_state=str(from_state),
        to_state=str(to_state),
        by=command.by,
        reason=reason,
        evidence=evidence,
        reason_code=code,
    )
