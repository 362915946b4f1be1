"""The effects of the replication commands on the map, if ``copies`` is more than one.

    (out) --its first readable tier--> filling --NodeFilled--> serves

A new member first receives copies of its keys, and owns them once it has them all. If no member
serves, there is nothing to copy, and all filling members serve at once.

    reached --CopiesApart by an owner--> apart from it --CopiesTogether, or a restart--> reached

When members join or leave for good, keys move between the other members too
(`cluster.routing.ring`). ``old_ring`` keeps them with their old owners until the new owners have
copies:

    placed --a member is new, LEFT, or has another weight--> old_ring holds --Rebalanced--> placed

New members serve from then on, too.

In a planned exit (a clean stop, or a drain of all tiers), a member owns its keys until other
members have them:

    serves --HandedOver--> keeps nothing --a new incarnation, or a tier of it is put back--> filling
"""

from __future__ import annotations

from dataclasses import replace

from tiercluster.tiermap.commands import (
    CopiesApart,
    CopiesTogether,
    HandedOver,
    NodeFilled,
    Rebalanced,
)
from tiercluster.tiermap.types import Member, NodeState, TierMap

from .verdict import Verdict, current_member, done, noop, stale, unknown, with_member

# The replicas of these keys may have started over for the new owners (`ReplicaState`).
_MOVED_ON = "keys changed owner in version {}"


def node_filled(tier_map: TierMap, command: NodeFilled) -> Verdict:
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if not member.filling:
        return noop(f"{member.id} serves already")
    if member.apart_version > command.known:
        return stale(f"{member.id} was cut off from an owner in version {member.apart_version}")
    if tier_map.ring_version > command.known:
        return stale(_MOVED_ON.format(tier_map.ring_version))
    return done(with_member(tier_map, replace(member, filling=False)), f"{member.id} serves")


def rebalanced(tier_map: TierMap, command: Rebalanced) -> Verdict:
    if not tier_map.old_ring:
        return noop("all keys are already placed by the current ring")
    late = next((m.id for m in tier_map.members if m.changed_in > command.known), None)
    if late is not None:
        return stale(f"{late} has changed since version {command.known}")
    if tier_map.ring_version > command.known:
        return stale(_MOVED_ON.format(tier_map.ring_version))
    placed = {node for node, _ in tier_map.old_ring}
    members = tuple(m if m.id in placed else replace(m, filling=False) for m in tier_map.members)
    after = replace(tier_map, old_ring=(), members=members)
    return done(after, "keys are placed among the present members")


def handed_over(tier_map: TierMap, command: HandedOver) -> Verdict:
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    if member.incarnation != command.incarnation or member.state is not NodeState.UP:
        return stale(f"{member.id} has joined as {member.incarnation}, and is {member.state}")
    if member.handed_over:
        return noop(f"{member.id} has handed over already")
    if not command.stops and not member.is_going:
        return stale(f"{member.id} is in service again")
    if tier_map.copies == 1:
        return stale("the cluster has no replicas")
    others = [m for m in tier_map.serving if m is not member]
    if not member.serves:  # it has nothing that others lack
        return done(with_member(tier_map, replace(member, handed_over=True)), f"{member.id} leaves")
    if not others:
        return stale("nobody else serves")
    if any(member.id in m.apart for m in others):
        return stale(f"writes of {member.id} do not reach all others")
    newest = max(tier_map.ring_version, *(m.apart_version for m in others))
    if newest > command.known:
        return stale(_MOVED_ON.format(newest))
    after = with_member(tier_map, replace(member, handed_over=True))
    return done(after, f"others have the keys of {member.id}")


def copies_apart(tier_map: TierMap, command: CopiesApart) -> Verdict:
    reason = _not_these(tier_map, command)
    if reason:
        return stale(reason)
    member = tier_map.member(command.node)
    assert member is not None
    if command.by in member.apart:
        return noop(f"{member.id} is apart from {command.by} already")
    apart = replace(member, apart=tuple(sorted((*member.apart, command.by))))
    return done(
        with_member(tier_map, apart), f"{member.id} is not replicating the keys of {command.by}"
    )


def copies_together(tier_map: TierMap, command: CopiesTogether) -> Verdict:
    reason = _not_these(tier_map, command)
    if reason:
        return stale(reason)
    member = tier_map.member(command.node)
    assert member is not None
    if command.by not in member.apart:
        return noop(f"{member.id} is not apart from {command.by}")
    together = replace(member, apart=tuple(a for a in member.apart if a != command.by))
    return done(with_member(tier_map, together), f"{member.id} replicates the keys of {command.by}")


def _not_these(tier_map: TierMap, command: CopiesApart | CopiesTogether) -> str:
    """Why the command does not fit the members of this map; empty if it does."""
    if tier_map.copies == 1:
        return "the cluster has no replicas"
    for node, incarnation in (
        (command.node, command.incarnation),
        (command.by, command.by_incarnation),
    ):
        member = tier_map.member(node)
        if member is None or member.state is not NodeState.UP:
            return f"{node or 'nobody'} is not a member that is UP"
        if member.incarnation != incarnation:
            return f"{node} has joined as {member.incarnation} meanwhile"
    return "" if command.node != command.by else f"{command.node} cannot be apart from itself"


def settle(before: TierMap, after: TierMap, version: int) -> TierMap:
    """Update ``filling`` and ``apart`` of all members, and the ring by which keys are placed. If
    nobody serves, the filling members serve. ``version`` is that of ``after``."""
    earlier = {m.id: m for m in before.members}
    joined = {m.id for m in after.members if _has_joined(earlier.get(m.id), m)}
    back = tuple(_back(earlier.get(m.id), m, joined) for m in after.members)
    if after.copies == 1:
        return replace(after, members=tuple(map(_plain, back)), old_ring=())
    members = tuple(_one(earlier.get(m.id), m, joined, version) for m in back)
    if not any(m.serves for m in members):
        members = tuple(replace(m, filling=False) for m in members)
    return replace(after, members=members, old_ring=_old_ring(before, after, members))


def _old_ring(
    before: TierMap, after: TierMap, members: tuple[Member, ...]
) -> tuple[tuple[str, float], ...]:
    """The ring in force until all members have the entries that the new ring assigns to them. Empty
    if the rings are equal, or if no member of the old ring serves."""
    ring = after.old_ring or before.new_ring
    placed = {node for node, _ in ring}
    is_served = any(m.serves and m.id in placed for m in members)
    return ring if is_served and ring != after.new_ring else ()


def _back(was: Member | None, member: Member, joined: set[str]) -> Member:
    """Clear ``handed_over`` after a restart, or once one of the member's tiers is usable again."""
    is_back = member.has_usable and not (was is not None and was.has_usable)
    if member.handed_over and (member.id in joined or is_back):
        return replace(member, handed_over=False)
    return member


def _plain(member: Member) -> Member:
    """The member in a cluster without replication. A drain of all its tiers takes it out at once,
    as no other node can take over its entries."""
    if not member.filling and not member.apart and not member.is_going:
        return member
    gone = member.handed_over or member.is_going
    return replace(member, filling=False, apart=(), handed_over=gone)


def _has_joined(was: Member | None, member: Member) -> bool:
    is_same = was is not None and was.incarnation == member.incarnation
    return not is_same or member.state is NodeState.LEFT


def _one(was: Member | None, member: Member, joined: set[str], version: int) -> Member:
    begins = member.has_tier and (member.id in joined or was is None or not was.has_tier)
    apart = () if member.id in joined else tuple(a for a in member.apart if a not in joined)
    is_further = bool(set(apart) - set(was.apart if was is not None else ()))
    return replace(
        member,
        filling=member.has_tier and (begins or member.filling),
        apart=apart,
        apart_version=version if is_further else member.apart_version,
    )
