"""The result of a tier map command (a `Verdict`), and helpers to look up and replace members."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from tiercluster.tiermap.commands import (
    RemoveNode,
    Restore,
)
from tiercluster.tiermap.types import (
    TIERS,
    AdminState,
    Member,
    NodeState,
    OutcomeCode,
    ReasonCode,
    TierMap,
    TierRecord,
    TierRef,
)

OWNERS_CHANGED = "keys changed owner in version {}"


@dataclass(frozen=True, slots=True)
class Verdict:
    """A handler's decision about one tier map command: accepted or rejected, and the new map.

    Attributes:
        code: The result that the proposer will see.
        reason: The explanation that goes with the result.
        after: The new map, still with the old version and digest. None, or an equal map, means that
            nothing changes.
    """

    code: OutcomeCode
    reason: str = ""
    after: TierMap | None = None


def done(after: TierMap, reason: str = "") -> Verdict:
    """Return the verdict that accepts a command, with ``after`` as the new tier map.

    Without a ``reason``, the proposer is given a list of the state changes that the command caused.
    """
    return Verdict(OutcomeCode.DONE, reason, after)


def noop(reason: str) -> Verdict:
    """Answer a command whose effect the map already shows."""
    return Verdict(OutcomeCode.NOOP, reason)


def stale(reason: str) -> Verdict:
    """Reject a command that was proposed for a state of the map that no longer holds."""
    return Verdict(OutcomeCode.STALE, reason)


def refused(reason: str, after: TierMap | None = None) -> Verdict:
    """Reject a command that a rule forbids.

    Args:
        reason: The explanation for the proposer.
        after: A map to commit nevertheless, such as one that marks the failed tier as suspect.
    """
    return Verdict(OutcomeCode.REFUSED, reason, after)


def unknown(node: str) -> Verdict:
    """Reject a command that names a node that is not in the map."""
    return Verdict(OutcomeCode.UNKNOWN, f"no node {node} in this cluster")


def apply_to_all_nodes[MultiNodeCommandT: (Restore, RemoveNode)](
    tier_map: TierMap,
    command: MultiNodeCommandT,
    handler: Callable[[TierMap, MultiNodeCommandT], Verdict],
) -> Verdict:
    """Apply a command to several nodes atomically: ``command.node`` and all of ``command.along``.

    The handler is called once for each node. If it rejects the command for any node, no node
    changes.
    """
    new_map = tier_map
    for node in (*command.along, command.node):
        single_node_command = replace(command, node=node, along=())
        verdict = handler(new_map, single_node_command)
        if verdict.code not in (OutcomeCode.DONE, OutcomeCode.NOOP):
            return verdict
        if verdict.after is not None:
            new_map = verdict.after

    if new_map is tier_map:
        return verdict  # Nothing has changed, and the last verdict says why.
    return done(new_map)


def current_member(tier_map: TierMap, node: str, incarnation: str) -> Member | Verdict:
    """Return the member, or a rejection if it is unknown or has rejoined since ``incarnation``."""
    member = tier_map.member(node)
    if member is None:
        return unknown(node)
    if member.incarnation != incarnation:
        return stale(f"{member.id} has joined as {member.incarnation} meanwhile")
    return member


def up_member(tier_map: TierMap, node: str, incarnation: str) -> Member | Verdict:
    """Return the member if it is UP and has not rejoined since ``incarnation``, or a rejection."""
    member = tier_map.member(node)
    if member is None or member.state is not NodeState.UP:
        return stale(f"{node or 'nobody'} is not a member that is UP")
    return current_member(tier_map, node, incarnation)


def present_member(tier_map: TierMap, node: str) -> Member | Verdict:
    """Return the member, or a rejection if the node is unknown or was removed (LEFT)."""
    member = tier_map.member(node)
    if member is None:
        return unknown(node)
    if member.state is NodeState.LEFT:
        return already_left(node)
    return member


def already_left(node: str) -> Verdict:
    """Reject a command about a member that has been removed."""
    return stale(f"{node} has left the cluster")


def with_member(tier_map: TierMap, member: Member) -> TierMap:
    """Return the map with this member added or replaced, keeping the members sorted by id."""
    members_by_id = {existing.id: existing for existing in tier_map.members}
    members_by_id[member.id] = member
    return replace(tier_map, members=tuple(members_by_id[node] for node in sorted(members_by_id)))


def with_records(member: Member, *records: TierRecord) -> Member:
    """Return the member with these tiers replaced."""
    changed = {record.tier: record for record in records}
    return replace(member, tiers=tuple(changed.get(t, member.tier(t)) for t in TIERS))


def with_record(tier_map: TierMap, ref: TierRef, record: TierRecord) -> TierMap:
    """Return the map with one tier's record replaced; unchanged if the node is unknown."""
    member = tier_map.member(ref.node)
    if member is None:
        return tier_map
    return with_member(tier_map, with_records(member, record))


def take_out_of_service(
    member: Member, state: NodeState, code: ReasonCode | None, reason: str
) -> Member:
    """Return the member marked as DOWN or LEFT, for the given reason.

    Its draining tiers count as drained, because nothing can be moved off them any more.
    """
    drained_records = [
        replace(
            record,
            admin=AdminState.OUT,
            drain_mode=None,
            reason=f"drained when its node went {state}",
            reason_code=ReasonCode.DRAINED,
            evidence=(),
        )
        for record in member.tiers
        if record.admin is AdminState.DRAINING
    ]

    member = replace(
        member,
        state=state,
        reason=reason,
        reason_code=code,
        unreachable_by=(),
        long_unreachable_by=(),
        stopping=False,
    )
    return with_records(member, *drained_records)
