"""The effects of the tier commands on the map: the two state diagrams in `types`, as code."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from tiercluster.tiermap.commands import (
    Drain,
    Drained,
    Restore,
    TierFailed,
    TierRecovered,
    TierRecovering,
)
from tiercluster.tiermap.limits import brief
from tiercluster.tiermap.types import (
    FORCED,
    TIERS,
    AdminState,
    Health,
    Member,
    NodeState,
    Tier,
    TierMap,
    TierRecord,
)

from .guard import Guard, refusal_of_slow
from .node_commands import take_back
from .verdict import (
    Verdict,
    done,
    noop,
    refused,
    stale,
    unknown,
    with_member,
    with_record,
    with_records,
)

_Reported = TierFailed | TierRecovering | TierRecovered


def tier_failed(tier_map: TierMap, command: TierFailed) -> Verdict:
    record = _current(tier_map, command)
    if isinstance(record, Verdict):
        return record
    if record.health is Health.DOWN:
        return noop(f"{command.ref} is DOWN already")
    after = with_record(tier_map, command.ref, _failed(record, command))
    refusal = refusal_of_slow(tier_map, command.ref) if command.is_slow else ""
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
        evidence=command.evidence,
    )


def _suspected(
    tier_map: TierMap, record: TierRecord, command: TierFailed, reason: str
) -> TierMap | None:
    if record.suspect:
        return None
    marked = replace(record, suspect=True, reason=reason, evidence=command.evidence)
    return with_record(tier_map, command.ref, marked)


def tier_recovering(tier_map: TierMap, command: TierRecovering) -> Verdict:
    record = _current(tier_map, command)
    if isinstance(record, Verdict):
        return record
    if record.health is Health.RECOVERING:
        return noop(f"{command.ref} is RECOVERING already")
    if record.health is Health.UP:
        return stale(f"{command.ref} is UP")
    probed = replace(
        record,
        health=Health.RECOVERING,
        reason="a probe succeeded",
        evidence=command.evidence,
    )
    return done(with_record(tier_map, command.ref, probed))


def tier_recovered(tier_map: TierMap, command: TierRecovered) -> Verdict:
    record = _current(tier_map, command)
    if isinstance(record, Verdict):
        return record
    if record.health is Health.UP and not record.suspect:
        return noop(f"{command.ref} is UP already")
    recovered = replace(
        record,
        health=Health.UP,
        suspect=False,
        generation=record.generation + (0 if command.keep else 1),
        reason="probes succeeded" + (", its data is kept" if command.keep else ""),
        evidence=command.evidence,
    )
    return done(with_record(tier_map, command.ref, recovered))


def _current(tier_map: TierMap, command: _Reported) -> TierRecord | Verdict:
    """The tier's record, or a verdict if the command is not about its current generation."""
    member = tier_map.member(command.ref.node)
    if member is None:
        return unknown(command.ref.node)
    if member.state is NodeState.LEFT:
        return stale(f"{member.id} has left the cluster")
    record = member.tier(command.ref.tier)
    if record.generation != command.generation:
        return stale(f"{command.ref} is at generation {record.generation}")
    return record


def drain(tier_map: TierMap, command: Drain) -> Verdict:
    member = _present(tier_map, command.node)
    if isinstance(member, Verdict):
        return member
    changed = _changed(member, command.tiers, lambda record: _drain(record, member, command))
    if changed.is_going and command.force:
        changed = replace(changed, handed_over=True)  # entries that only this node has are lost
    if changed == member:
        return noop(f"{_named(command.node, command.tiers)} drained or draining already")
    after = with_member(tier_map, changed)
    refusal = "" if command.force else _refusal_of_drain(tier_map, after, changed)
    if refusal:
        return refused(brief(f"refused by the guard: {refusal}; --force overrules it"))
    return done(after)


def _refusal_of_drain(before: TierMap, after: TierMap, member: Member) -> str:
    reasons = [Guard.of(before).refusal(before, after, is_wish=True)]
    if member.is_going and before.copies == 1:
        reasons.append(f"all entries of {member.id} would be lost, as no other node has copies")
    return "; ".join(filter(None, reasons))


def _drain(record: TierRecord, member: Member, command: Drain) -> TierRecord:
    if record.admin is AdminState.DRAINING and command.force:
        return replace(record, reason=FORCED)
    if record.admin is not AdminState.IN:
        return record
    if member.state is NodeState.UP:  # even a failed tier is DRAINED only once it is closed
        admin, reason = AdminState.DRAINING, FORCED if command.force else "drain requested"
    else:
        admin, reason = AdminState.OUT, "drain requested; nothing there could be read"
    return replace(record, admin=admin, reason=reason, evidence=command.evidence)


def drained(tier_map: TierMap, command: Drained) -> Verdict:
    member = _present(tier_map, command.node)
    if isinstance(member, Verdict):
        return member
    if member.incarnation != command.incarnation:
        return stale(f"{member.id} has joined as {member.incarnation} meanwhile")
    changed = _changed(member, command.tiers, lambda record: _drained(record, command))
    if changed != member:
        return done(with_member(tier_map, changed))
    if all(member.tier(tier).admin is AdminState.OUT for tier in command.tiers):
        return noop(f"{_named(command.node, command.tiers)} drained already")
    return stale(f"{_named(command.node, command.tiers)} not draining any more")


def _drained(record: TierRecord, command: Drained) -> TierRecord:
    if record.admin is not AdminState.DRAINING:
        return record
    return replace(record, admin=AdminState.OUT, reason="drained", evidence=command.evidence)


def restore(tier_map: TierMap, command: Restore) -> Verdict:
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    if member.state is NodeState.LEFT:
        is_whole = set(command.tiers) == set(TIERS)
        return take_back(tier_map, member, command) if is_whole else _has_left(member.id)
    changed = _changed(member, command.tiers, lambda record: _restore(record, member))
    if changed == member:
        return noop(f"{_named(command.node, command.tiers)} in service or recovering already")
    return done(with_member(tier_map, changed))


def _restore(record: TierRecord, member: Member) -> TierRecord:
    match record.admin, record.health:
        case AdminState.OUT, _:
            return _put_back(record, Health.RECOVERING, record.generation + 1)
        case AdminState.DRAINING, _ if member.handed_over:
            # It may be closed by now.
            return _put_back(record, Health.RECOVERING, record.generation + 1)
        case AdminState.DRAINING, Health.UP:
            return _put_back(record, Health.UP, record.generation)
        case (AdminState.DRAINING, _) | (_, Health.DOWN):
            return _put_back(record, Health.RECOVERING, record.generation)
        case _:
            return record


def _put_back(record: TierRecord, health: Health, generation: int) -> TierRecord:
    return replace(
        record,
        health=health,
        admin=AdminState.IN,
        generation=generation,
        suspect=record.suspect and health is Health.UP,
        reason="restore requested",
        evidence=(),
    )


def _present(tier_map: TierMap, node: str) -> Member | Verdict:
    member = tier_map.member(node)
    if member is None:
        return unknown(node)
    if member.state is NodeState.LEFT:
        return _has_left(node)
    return member


def _has_left(node: str) -> Verdict:
    return stale(f"{node} has left the cluster")


def _changed(
    member: Member, tiers: tuple[Tier, ...], step: Callable[[TierRecord], TierRecord]
) -> Member:
    return with_records(member, *(step(member.tier(tier)) for tier in set(tiers)))


def _named(node: str, tiers: tuple[Tier, ...]) -> str:
    names = ", ".join(f"{node}/{tier}" for tier in tiers) or f"no tier of {node}"
    return f"{names} {'are' if len(tiers) > 1 else 'is'}"
