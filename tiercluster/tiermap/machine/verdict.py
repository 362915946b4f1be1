"""Verdicts: the effect of a command on a map, before it is stamped and recorded."""

from __future__ import annotations

from dataclasses import dataclass, replace

from tiercluster.tiermap.types import TIERS, Member, OutcomeCode, TierMap, TierRecord, TierRef


@dataclass(frozen=True, slots=True)
class Verdict:
    """``after`` is the new map, still with the old version and digest. None or an equal map means
    that nothing changes."""

    code: OutcomeCode
    reason: str = ""
    after: TierMap | None = None


def done(after: TierMap, reason: str = "") -> Verdict:
    """``reason`` is needed only if the changes do not explain themselves."""
    return Verdict(OutcomeCode.DONE, reason, after)


def noop(reason: str) -> Verdict:
    return Verdict(OutcomeCode.NOOP, reason)


def stale(reason: str) -> Verdict:
    return Verdict(OutcomeCode.STALE, reason)


def refused(reason: str, after: TierMap | None = None) -> Verdict:
    return Verdict(OutcomeCode.REFUSED, reason, after)


def unknown(node: str) -> Verdict:
    return Verdict(OutcomeCode.UNKNOWN, f"no node {node} in this cluster")


def current_member(tier_map: TierMap, node: str, incarnation: str) -> Member | Verdict:
    """The member, or the verdict on a command about an unknown node or another incarnation."""
    member = tier_map.member(node)
    if member is None:
        return unknown(node)
    if member.incarnation != incarnation:
        return stale(f"{member.id} has joined as {member.incarnation} meanwhile")
    return member


def with_member(tier_map: TierMap, member: Member) -> TierMap:
    """The map with this member added or replaced, in the order of ids."""
    members = {m.id: m for m in tier_map.members} | {member.id: member}
    return replace(tier_map, members=tuple(members[node] for node in sorted(members)))


def with_records(member: Member, *records: TierRecord) -> Member:
    """The member with these tiers replaced."""
    changed = {record.tier: record for record in records}
    return replace(member, tiers=tuple(changed.get(t, member.tier(t)) for t in TIERS))


def with_record(tier_map: TierMap, ref: TierRef, record: TierRecord) -> TierMap:
    member = tier_map.member(ref.node)
    return with_member(tier_map, with_records(member, record)) if member else tier_map
