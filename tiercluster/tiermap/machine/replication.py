"""The rules for replication, and for planned moves of keys.

A planned move copies the entries first, even with ``replicas = 1``.

A new member backfills: it receives copies of its keys, and owns them once it has them all.

Independently of its lifecycle, a replica is in one of three states towards each owner:

    in sync --ReplicaOutOfSync--> out of sync --ReplicaInSync, or the owner dies--> catching up
       ^---------------------- NodeBackfilled, or the replica restarts ------------------'

Until the replica has caught up, the next node on the preference list is a temporary replica.

When members join or leave for good, keys move between the other members too
(`cluster/protocol/routing.py`). ``old_ring`` keeps them with their old owners until the new
owners have copies:

    placed --a member is new, LEFT, or changes weight or domain--> old_ring --Rebalanced--> placed

Rebalanced also ends the backfill of the new members.

In a planned exit (a clean stop, or a drain of all tiers), a member is LEAVING: it owns its keys
until other members have copies, and HandedOver is committed.
"""

from __future__ import annotations

from dataclasses import replace

from tiercluster.tiermap.commands import (
    HandedOver,
    NodeBackfilled,
    Rebalanced,
    ReplicaInSync,
    ReplicaOutOfSync,
    Visit,
)
from tiercluster.tiermap.types import (
    Member,
    MemberState,
    NodeState,
    RingEntries,
    TierMap,
)

from .disks import with_drained_disks_unplaced
from .verdicts import (
    OWNERS_CHANGED,
    Verdict,
    current_member,
    done,
    noop,
    stale,
    unknown,
    up_member,
    with_member,
)


def node_backfilled(tier_map: TierMap, command: NodeBackfilled) -> Verdict:
    """Record that a joining or lagging member has copied all the entries that it lacked.

    The member then counts as a full owner and replica. The command is rejected as stale if the
    member may have missed further writes since it sent the command.
    """
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if not member.backfilling and not member.catching_up:
        return noop(f"{member.id} serves already")
    # The member was complete when it proposed this, but may not be now:
    #   1. C has received all its entries, and proposes NodeBackfilled.
    #   2. Before that is committed, an owner loses touch with C, and ReplicaOutOfSync is committed.
    #   3. That owner acknowledges writes that C does not get.
    #   4. NodeBackfilled is committed. Unchecked, C would own those keys with their older values.
    # If keys have changed owner instead, their replicas may have started over (`ReplicaState`).
    if member.out_of_sync_version > command.known:
        return stale(
            f"{member.id} was cut off from an owner in version {member.out_of_sync_version}"
        )
    if tier_map.ring_version > command.known:
        return stale(OWNERS_CHANGED.format(tier_map.ring_version))
    after = with_member(tier_map, replace(member, backfilling=False, catching_up=()))
    return done(after, f"{member.id} {'serves' if member.backfilling else 'has caught up'}")


def rebalanced(tier_map: TierMap, command: Rebalanced) -> Verdict:
    """End a rebalance: switch to the new ring, and let the new members serve.

    The command is stale if a member or the ring has changed since the proposer saw that all copies
    were complete.

    The ring is the consistent-hashing assignment of keys to members.
    """
    if not tier_map.old_ring:
        return noop("all keys are already placed by the current ring")
    late = next((m.id for m in tier_map.members if m.changed_in > command.known), None)
    if late is not None:
        return stale(f"{late} has changed since version {command.known}")
    if tier_map.ring_version > command.known:
        return stale(OWNERS_CHANGED.format(tier_map.ring_version))
    placed = {node for node, *_ in tier_map.old_ring}
    members = tuple(
        m if m.id in placed else replace(m, backfilling=False) for m in tier_map.members
    )
    after = replace(tier_map, old_ring=(), members=members)
    return done(after, "keys are placed among the present members")


def handed_over(tier_map: TierMap, command: HandedOver) -> Verdict:
    """Let members that are stopping or being drained give up their slots.

    The command is rejected as stale if the remaining members may lack some of their entries.
    """
    after = tier_map
    serving = set[str]()  # the named members that still serve
    for node, incarnation in ((command.node, command.incarnation), *command.along):
        member = _member_to_hand_over(tier_map, node, incarnation, command.stops)
        if isinstance(member, Verdict):
            return member
        stopping = member.stopping or command.stops  # its NodeStopping may have been lost
        keeps = member.keeps_last_copies or node in command.keeping
        released = replace(member, handed_over=True, stopping=stopping, keeps_last_copies=keeps)
        after = with_member(after, released)
        if member.serves:
            serving.add(member.id)
    who = command.node + (f" and {len(command.along)} more" if command.along else "")
    if not serving:  # members that own no keys have nothing to hand over
        return done(after, f"{who} is leaving")
    others = after.serving
    if not others:
        return stale("no other member is serving")
    if any(serving.intersection(m.out_of_sync) for m in others):
        return stale(f"writes of {who} do not reach all others")
    marked_in = (max(m.out_of_sync_version, m.unplaced_in) for m in others)
    newest = max(tier_map.ring_version, *marked_in)
    if newest > command.known:
        return stale(OWNERS_CHANGED.format(newest))
    # Without replicas, the next owners have copies only for as long as the member is leaving:
    #   1. A is drained. B has copied its entries, and A proposes this.
    #   2. A is restored, so B gives them up. A is drained again, and B begins anew.
    #   3. The proposal is committed. Unchecked, B would own the keys without their entries.
    if tier_map.copies == 1:
        for member in tier_map.serving:
            is_interrupted = member.changed_in > command.known or not member.is_leaving
            if member.id in serving and is_interrupted:
                return stale(f"the next owners may lack entries of {member.id}")
    return done(after, f"others have the keys of {who}")


def _member_to_hand_over(
    tier_map: TierMap, node: str, incarnation: str, stops: bool
) -> Member | Verdict:
    """Return the member if it still has to pass its keys on to others before a stop or drain.

    Otherwise return the verdict for the command: the node is unknown, is not UP, has rejoined, has
    passed its keys on already, or is back in service.
    """
    member = tier_map.member(node)
    if member is None:
        return unknown(node)
    if member.incarnation != incarnation or member.state is not NodeState.UP:
        return stale(f"{member.id} has joined as {member.incarnation}, and is {member.state}")
    if member.lifecycle is MemberState.HANDED_OVER:
        return noop(f"{member.id} has handed over already")
    if not stops and not member.is_going:
        return stale(f"{member.id} is in service again")
    return member


def replica_out_of_sync(tier_map: TierMap, command: ReplicaOutOfSync) -> Verdict:
    """Record that an owner cannot reach a replica, so that writes stop waiting for that replica."""
    member = _replica_of_proposer(tier_map, command)
    if isinstance(member, Verdict):
        return member
    if command.by in member.out_of_sync:
        return noop(f"{member.id} is already out of sync with {command.by}")
    out_of_sync = replace(member, out_of_sync=tuple(sorted((*member.out_of_sync, command.by))))
    return done(
        with_member(tier_map, out_of_sync),
        f"{member.id} is not replicating the keys of {command.by}",
    )


def replica_in_sync(tier_map: TierMap, command: ReplicaInSync) -> Verdict:
    """Record that an owner reaches a replica again. The replica starts catching up."""
    member = _replica_of_proposer(tier_map, command)
    if isinstance(member, Verdict):
        return member
    if command.by not in member.out_of_sync:
        return noop(f"{member.id} is not out of sync with {command.by}")
    # The temporary replica must stay until this replica has caught up:
    #   1. The owner acknowledges writes that only it and the temporary replica have.
    #   2. The replica returns, without entries. The temporary replica would drop its copies.
    #   3. The owner dies before the backfill, and keys that had two copies are lost.
    out_of_sync = tuple(a for a in member.out_of_sync if a != command.by)
    catching_up = tuple(sorted((*member.catching_up, command.by)))
    in_sync = replace(member, out_of_sync=out_of_sync, catching_up=catching_up)
    return done(
        with_member(tier_map, in_sync), f"{member.id} is replicating the keys of {command.by}"
    )


def visit(tier_map: TierMap, command: Visit) -> Verdict:
    """Record the slots of which a returning member is temporarily an extra replica.

    If an outdated command arrives late, the member corrects the map with another command.
    """
    member = up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if member.visits == command.slots:
        return noop(f"{member.id} visits those slots already")
    if not member.may_visit:
        return stale(f"{member.id} does not serve, or is out of sync")
    after = with_member(tier_map, replace(member, visits=command.slots))
    return done(after, f"{member.id} visits {len(command.slots)} slots")


def _replica_of_proposer(
    tier_map: TierMap, command: ReplicaOutOfSync | ReplicaInSync
) -> Member | Verdict:
    """Return the replica that an owner's command reports on, or a rejection of the command.

    Owner and replica must be two different UP members, and neither may have restarted or rejoined
    since the command was proposed.
    """
    replica = up_member(tier_map, command.node, command.incarnation)
    if isinstance(replica, Verdict):
        return replica
    owner = up_member(tier_map, command.by, command.by_incarnation)
    if isinstance(owner, Verdict):
        return owner
    return stale(f"{replica.id} cannot be out of sync with itself") if replica is owner else replica


def normalize_replicas(before: TierMap, after: TierMap, version: int) -> TierMap:
    """Update the members' replication state after a change of the tier map.

    This decides which members must copy missing entries, which drained disks stop counting as
    replicas, and whether a rebalance begins. ``version`` is the version that ``after`` will get.

    If no member serves, there is no source to copy from, so joining members serve at once.
    """
    earlier = {m.id: m for m in before.members}
    joined = {m.id for m in after.members if _starts_afresh(earlier.get(m.id), m)}
    back = tuple(_end_hand_over(earlier.get(m.id), m, joined) for m in after.members)
    is_still_up = {m.id: m.state is NodeState.UP and m.id not in joined for m in back}
    members = tuple(
        _with_replication_state(earlier.get(m.id), m, m.id in joined, is_still_up, version)
        for m in back
    )
    if not any(m.serves for m in members):
        # A member that serves as soon as it joins may keep its disk (`_valid_disk`).
        members = tuple(
            replace(m, backfilling=False, emptied_in=(was if m.id in joined else m).emptied_in)
            for was, m in zip(back, members, strict=True)
        )
    after = replace(after, members=members, old_ring=_old_ring(before, after, members))
    return with_drained_disks_unplaced(after, version)


def _old_ring(before: TierMap, after: TierMap, members: tuple[Member, ...]) -> RingEntries:
    """Return the previous hash ring, if it must keep assigning keys during a rebalance.

    It stays in force until all members have copied the entries that the new ring assigns to them.
    The result is empty if the rings are equal, or if no member of the old ring serves.
    """
    ring = after.old_ring or before.new_ring
    placed = {node for node, *_ in ring}
    is_served = any(m.serves and m.id in placed for m in members)
    return ring if is_served and ring != after.new_ring else ()


def _end_hand_over(was: Member | None, member: Member, joined: set[str]) -> Member:
    """Let a member that gave up its keys for a stop or drain hold keys again, if it is back.

    The flag ``handed_over`` is cleared if the member has restarted, or one of its tiers is usable
    again.

    Args:
        was: The member in the previous map.
        member: The member in the new map.
        joined: The ids of the members whose replication state is reset (`_starts_afresh`).
    """
    is_back = member.has_usable and not (was is not None and was.has_usable) and not member.stopping
    if member.handed_over and (member.id in joined or is_back):
        return replace(member, handed_over=False)
    return member


def _starts_afresh(was: Member | None, member: Member) -> bool:
    """Return whether to reset a member's replication state, after a new join or a removal."""
    is_same = was is not None and was.incarnation == member.incarnation
    return not is_same or member.state is NodeState.LEFT


def _begins_backfill(was: Member | None, member: Member) -> bool:
    return member.has_tier and (was is None or _starts_afresh(was, member) or not was.has_tier)


def with_backfills(before: TierMap, after: TierMap) -> TierMap:
    """Mark members that have just joined or regained a tier as still copying their entries.

    This must happen before failure reports are evaluated, so that those members do not count as
    serving when the map decides whether another member may be marked DOWN.
    """
    # Otherwise they would seem to serve for that moment:
    #   1. A is DOWN. B is reported too, but the guard keeps it UP.
    #   2. A joins, empty. That makes room for B to go DOWN, with the only copies of their entries.
    if before.is_stopped or after.is_stopped:
        return after
    members = (
        replace(m, backfilling=True) if _begins_backfill(before.member(m.id), m) else m
        for m in after.members
    )
    return replace(after, members=tuple(members))


def _with_replication_state(
    was: Member | None, member: Member, is_fresh: bool, is_still_up: dict[str, bool], version: int
) -> Member:
    """Update one member's replication fields after a change of the map.

    A member starts to backfill when it joins, or regains a readable tier. When an owner dies or
    restarts, its out-of-sync replicas move to ``catching_up``: they still lack its entries.
    ``is_still_up`` says for each member whether it is UP with an unchanged incarnation.
    """
    begins = _begins_backfill(was, member)
    owners = (
        () if is_fresh else sorted(is_still_up.keys() & {*member.out_of_sync, *member.catching_up})
    )
    out_of_sync = tuple(a for a in owners if a in member.out_of_sync and is_still_up[a])
    is_newly_out_of_sync = bool(set(out_of_sync) - set(was.out_of_sync if was is not None else ()))
    return replace(
        member,
        backfilling=member.has_tier and (begins or member.backfilling),
        out_of_sync=out_of_sync,
        catching_up=tuple(a for a in owners if a not in out_of_sync),
        out_of_sync_version=version if is_newly_out_of_sync else member.out_of_sync_version,
        emptied_in=version if begins else member.emptied_in,
        visits=member.visits if member.may_visit and not begins else (),
    )
