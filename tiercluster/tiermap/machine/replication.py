"""Handles the tier map commands about replicas, and about planned moves of keys between members.

A new member backfills: it copies its entries before it serves. During a rebalance, ``old_ring``
keeps the keys with their old owners.

A planned move copies the entries first, even with ``replicas = 1``.

Independently of its lifecycle, a replica is in one of three states towards each owner:

    in sync --ReplicaOutOfSync--> out of sync --ReplicaInSync, or the owner dies--> catching up
       ^---------------------- NodeBackfilled, or the replica restarts ------------------'

Until the replica has caught up, the next node on the preference list is a temporary replica.

When members join or leave for good, keys move between the other members too
(`cluster/protocol/routing.py`). ``old_ring`` keeps them with their old owners until the new
owners have copies:

    stable --a member is new, LEFT, or changes weight or domain--> old_ring --Rebalanced--> stable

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
    SetGuestSlots,
)
from tiercluster.tiermap.types import (
    Member,
    MemberState,
    NodeState,
    RingEntries,
    TierMap,
)

from .disks import with_drained_disks_excluded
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
    """Record that a joining or lagging member has copied all the entries that it was missing.

    The member then counts as a full owner and replica. The command is rejected as stale if the
    member may have missed further writes since its map version ``command.known_version``.
    """
    member = current_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if not member.backfilling and not member.catching_up:
        return noop(f"{member.id} is already serving")

    # The member had all entries when it proposed this, but may not now. Without this check:
    #   1. C has received all its entries, and proposes NodeBackfilled.
    #   2. Before that is committed, an owner loses touch with C, and ReplicaOutOfSync is committed.
    #   3. That owner acknowledges writes that C does not get.
    #   4. NodeBackfilled is committed. C would now own those keys with their older values.
    if member.out_of_sync_version > command.known_version:
        return stale(
            f"{member.id} may have missed writes: it lost contact with the owner of some keys "
            f"in map version {member.out_of_sync_version}"
        )
    # If keys have changed owner, their replicas may have had to start over.
    if tier_map.ring_version > command.known_version:
        return stale(OWNERS_CHANGED.format(tier_map.ring_version))

    after = with_member(tier_map, replace(member, backfilling=False, catching_up=()))
    result = "serves" if member.backfilling else "has caught up"
    return done(after, f"{member.id} {result}")


def rebalanced(tier_map: TierMap, command: Rebalanced) -> Verdict:
    """End a rebalance: switch to the new hash ring, and let the new members serve.

    The proposer has seen, in map version ``command.known_version``, that the new owners have copied
    all their entries.
    """
    if not tier_map.is_rebalancing:
        return noop("all keys are already assigned to the current members")

    # After any later change, some copies may be missing again.
    for member in tier_map.members:
        if member.changed_version > command.known_version:
            return stale(f"{member.id} has changed since version {command.known_version}")
    if tier_map.ring_version > command.known_version:
        return stale(OWNERS_CHANGED.format(tier_map.ring_version))

    ids_in_old_ring = tier_map.ids_in_ring  # The old ring is still the one in force.
    members = []
    for member in tier_map.members:
        if member.id in ids_in_old_ring:
            members.append(member)
        else:  # This member is new. It has its entries now, and may serve.
            members.append(replace(member, backfilling=False))

    after = replace(tier_map, old_ring=(), members=tuple(members))
    return done(after, "keys are now assigned to the current members")


def handed_over(tier_map: TierMap, command: HandedOver) -> Verdict:
    """Let members that are stopping or being drained give up their slots.

    Several members of one machine can leave in one command. It is rejected if the remaining members
    may be missing some of their entries.
    """
    after = tier_map
    leaving_owners = set[str]()
    leaving_members = ((command.node, command.incarnation), *command.along)
    for node, incarnation in leaving_members:
        member = _member_to_hand_over(tier_map, node, incarnation, is_stopping=command.stops)
        if isinstance(member, Verdict):
            return member

        has_values_nobody_took = member.id in command.keeping
        leaving_member = replace(
            member,
            handed_over=True,
            stopping=member.stopping or command.stops,  # Its earlier announcement may be lost.
            keeps_last_copies=member.keeps_last_copies or has_values_nobody_took,
        )
        after = with_member(after, leaving_member)
        if member.serves:
            leaving_owners.add(member.id)

    names = _describe_leaving_members(command)
    if not leaving_owners:  # Members that own no keys have nothing to hand over.
        return done(after, f"{names} is leaving")

    obstacle = _find_handover_obstacle(tier_map, after, command, leaving_owners)
    if obstacle is not None:
        return stale(obstacle)
    return done(after, f"other nodes have taken over the keys of {names}")


def _describe_leaving_members(command: HandedOver) -> str:
    """Name the command's members for a message, such as ``n1 and 3 more``."""
    if command.along:
        return f"{command.node} and {len(command.along)} more"
    return command.node


def _find_handover_obstacle(
    before: TierMap, after: TierMap, command: HandedOver, leaving_owners: set[str]
) -> str | None:
    """Return why the leaving members must not give up their keys yet, or None if they may.

    The proposer saw, in map version ``command.known_version``, that the remaining members had
    copied all entries. This checks that nothing has happened since to change that.
    """
    remaining = after.serving
    if not remaining:
        return "no other member is serving"

    # `out_of_sync` lists the owners whose writes a member does not get.
    is_any_missing_writes = any(leaving_owners.intersection(m.out_of_sync) for m in remaining)
    if is_any_missing_writes:
        return f"writes of {_describe_leaving_members(command)} do not reach all others"

    # A later change of owners or replicas may have given the remaining members more to copy.
    changed_version = before.ring_version
    for member in remaining:
        changed_version = max(
            changed_version, member.out_of_sync_version, member.disk_excluded_version
        )
    if changed_version > command.known_version:
        return OWNERS_CHANGED.format(changed_version)

    # Without replicas, the copies are dropped whenever their owner is no longer leaving.
    if before.copies == 1:
        return _find_interrupted_drain(before, command, leaving_owners)
    return None


def _find_interrupted_drain(
    tier_map: TierMap, command: HandedOver, leaving_owners: set[str]
) -> str | None:
    """Return an objection if one of the owners has not been leaving without interruption.

    In a cluster without replicas, the next owners keep their copies only while the present owner is
    leaving. If its drain was canceled, they have dropped the copies, even if a new drain has begun.
    """
    for member in tier_map.serving:
        if member.id not in leaving_owners:
            continue

        has_changed_since_proposal = member.changed_version > command.known_version
        if has_changed_since_proposal or not member.is_leaving:
            return f"the next owners may lack entries of {member.id}"
    return None


def _member_to_hand_over(
    tier_map: TierMap, node: str, incarnation: str, *, is_stopping: bool
) -> Member | Verdict:
    """Look up a member that is to give up its keys, and check that it is really still leaving.

    Return the member or, if the check fails, the verdict with which to reject the command.
    """
    member = tier_map.member(node)
    if member is None:
        return unknown(node)
    if member.incarnation != incarnation or member.state is not NodeState.UP:
        return stale(f"{member.id} has joined as {member.incarnation}, and is {member.state}")
    if member.lifecycle is MemberState.HANDED_OVER:
        return noop(f"{member.id} has handed over already")

    is_being_drained = member.is_draining_all_tiers
    if not is_stopping and not is_being_drained:
        return stale(f"{member.id} is in service again")
    return member


def replica_out_of_sync(tier_map: TierMap, command: ReplicaOutOfSync) -> Verdict:
    """Record that an owner cannot reach a replica, so that writes stop waiting for that replica."""
    replica = _find_reported_replica(tier_map, command)
    if isinstance(replica, Verdict):
        return replica

    owner = command.by
    if owner in replica.out_of_sync:
        return noop(f"{replica.id} is already out of sync with {owner}")

    out_of_sync = tuple(sorted((*replica.out_of_sync, owner)))
    after = with_member(tier_map, replace(replica, out_of_sync=out_of_sync))
    return done(after, f"{replica.id} is not replicating the keys of {owner}")


def replica_in_sync(tier_map: TierMap, command: ReplicaInSync) -> Verdict:
    """Record that an owner reaches a replica again. The replica starts catching up."""
    replica = _find_reported_replica(tier_map, command)
    if isinstance(replica, Verdict):
        return replica

    owner = command.by
    if owner not in replica.out_of_sync:
        return noop(f"{replica.id} is not out of sync with {owner}")

    # Another node T has stood in for this replica R. T must stay until R has caught up. Otherwise:
    #   1. The owner acknowledges writes that only the owner and T have.
    #   2. R returns without those entries, and T drops its copies.
    #   3. The owner dies before R has copied them, and keys that had two copies are lost.
    updated_replica = replace(
        replica,
        out_of_sync=tuple(node for node in replica.out_of_sync if node != owner),
        catching_up=tuple(sorted((*replica.catching_up, owner))),
    )
    after = with_member(tier_map, updated_replica)
    return done(after, f"{replica.id} is replicating the keys of {owner}")


def set_guest_slots(tier_map: TierMap, command: SetGuestSlots) -> Verdict:
    """Record the slots of which a returning member is a guest replica.

    If an outdated command arrives late, the member corrects the map with another command.
    """
    member = up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if member.guest_slots == command.slots:
        return noop(f"{member.id} is already passing on its values in those slots")
    if not member.may_be_guest:
        return stale(f"{member.id} does not serve, or is out of sync")

    after = with_member(tier_map, replace(member, guest_slots=command.slots))
    return done(after, f"{member.id} is passing on its values in {len(command.slots)} slots")


def _find_reported_replica(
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

    if replica is owner:
        return stale(f"{replica.id} cannot be out of sync with itself")
    return replica


def normalize_replicas(before: TierMap, after: TierMap, version: int) -> TierMap:
    """Work out what a change of the tier map means for the copying of entries.

    Return the map ``after`` with those consequences applied. ``version`` is the version it will
    get.
    """
    # Decide for each member which entries it has to copy.
    is_still_up = {m.id: _is_still_up(before.member(m.id), m) for m in after.members}
    members = []
    for member in after.members:
        previous = before.member(member.id)
        updated_member = _clear_handover_if_back(previous, member)
        members.append(_with_replication_state(previous, updated_member, is_still_up, version))

    # If no member serves, there is nobody to copy entries from.
    if not any(member.serves for member in members):
        members = [_skip_backfill(member, before, after) for member in members]

    # If the hash ring has changed, the old one stays in force until the new owners have copies.
    old_ring = _old_ring(before, after, tuple(members))
    after = replace(after, members=tuple(members), old_ring=old_ring)

    # Disks that are being drained stop counting as replicas.
    return with_drained_disks_excluded(after, version)


def _skip_backfill(member: Member, before: TierMap, after: TierMap) -> Member:
    """Let a member serve without a backfill, because there is no serving member to copy from."""
    member = replace(member, backfilling=False)
    if not _has_rejoined_or_left(before.member(member.id), member):
        return member

    # A member that serves as soon as it joins may keep its disk. Starting its backfill has marked
    # its entries as invalid, so undo that.
    original = after.member(member.id)
    assert original is not None
    return replace(member, emptied_version=original.emptied_version)


def _old_ring(before: TierMap, after: TierMap, members: tuple[Member, ...]) -> RingEntries:
    """Return the previous hash ring, if it must keep assigning keys during a rebalance.

    It stays in force until all members have copied the entries that the new ring assigns to them.
    The result is empty if no rebalance is needed.
    """
    ring_in_use = after.old_ring or before.new_ring
    if ring_in_use == after.new_ring:
        return ()

    nodes_in_ring = {node for node, *_ in ring_in_use}
    has_owner_to_copy_from = any(member.serves and member.id in nodes_in_ring for member in members)
    return ring_in_use if has_owner_to_copy_from else ()


def _clear_handover_if_back(previous: Member | None, member: Member) -> Member:
    """Let a member that gave up its keys for a stop or drain hold keys again, if it is back.

    It is back if it has rejoined, or if one of its tiers has become usable again. ``previous`` is
    the member's record in the previous map.
    """
    if not member.handed_over:
        return member

    had_usable_tier = previous is not None and previous.has_usable_tier
    is_restored = member.has_usable_tier and not had_usable_tier and not member.stopping
    if is_restored or _has_rejoined_or_left(previous, member):
        return replace(member, handed_over=False)
    return member


def _has_rejoined_or_left(previous: Member | None, member: Member) -> bool:
    """Return whether a member is new, has rejoined, or is removed. That resets its replication."""
    if previous is None:
        return True
    return previous.incarnation != member.incarnation or member.state is NodeState.LEFT


def _is_still_up(previous: Member | None, member: Member) -> bool:
    """Return whether a member is UP, and has not just joined or restarted."""
    return member.state is NodeState.UP and not _has_rejoined_or_left(previous, member)


def _begins_backfill(previous: Member | None, member: Member) -> bool:
    """Return whether a member must copy its entries, as it has just joined or regained a tier."""
    if not member.can_hold_entries:
        return False
    return (
        previous is None or not previous.can_hold_entries or _has_rejoined_or_left(previous, member)
    )


def with_backfills(before: TierMap, after: TierMap) -> TierMap:
    """Mark members that have just joined or regained a tier as still copying their entries.

    This must happen before failure reports are evaluated. Otherwise those members would count as
    serving for a moment:

    1. A is DOWN. B is reported too, but stays UP because too many members would be out.
    2. A joins, empty. Now B may go DOWN, although it has the only copies of their entries.
    """
    if before.is_stopped or after.is_stopped:
        return after

    members = []
    for member in after.members:
        if _begins_backfill(before.member(member.id), member):
            members.append(replace(member, backfilling=True))
        else:
            members.append(member)
    return replace(after, members=tuple(members))


def _with_replication_state(
    previous: Member | None, member: Member, is_still_up: dict[str, bool], version: int
) -> Member:
    """Return a member's record, updated with which entries it must copy after a map change.

    Args:
        previous: The member in the previous map; None if it is new.
        member: The member in the new map.
        is_still_up: For each member's id, whether it is UP and has not just rejoined.
        version: The version of the new map.
    """
    # A replica that misses an owner's writes is first "out of sync", and later "catching up" with
    # that owner. A rejoin ends both.
    out_of_sync: tuple[str, ...] = ()
    catching_up: tuple[str, ...] = ()
    if not _has_rejoined_or_left(previous, member):
        out_of_sync, catching_up = _divide_missed_owners(member, is_still_up)

    out_of_sync_before = () if previous is None else previous.out_of_sync
    is_newly_out_of_sync = any(owner not in out_of_sync_before for owner in out_of_sync)

    # A member that has just joined, or regained a tier, starts empty and copies everything.
    starts_empty = _begins_backfill(previous, member)
    is_copying_everything = member.can_hold_entries and (starts_empty or member.backfilling)

    # Guest slots let a member pass its old values on to others. An empty member has none.
    keeps_guest_slots = member.may_be_guest and not starts_empty

    return replace(
        member,
        out_of_sync=out_of_sync,
        catching_up=catching_up,
        out_of_sync_version=version if is_newly_out_of_sync else member.out_of_sync_version,
        backfilling=is_copying_everything,
        emptied_version=version if starts_empty else member.emptied_version,
        guest_slots=member.guest_slots if keeps_guest_slots else (),
    )


def _divide_missed_owners(
    member: Member, is_still_up: dict[str, bool]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Divide the owners whose writes a replica has missed into (out of sync, catching up).

    The replica is out of sync with an owner that keeps writing without it. Once that owner has died
    or restarted, the replica misses no further writes, and only has to catch up.
    """
    missed_owners = {*member.out_of_sync, *member.catching_up} & is_still_up.keys()

    out_of_sync = []
    catching_up = []
    for owner in sorted(missed_owners):
        if owner in member.out_of_sync and is_still_up[owner]:
            out_of_sync.append(owner)
        else:
            catching_up.append(owner)
    return tuple(out_of_sync), tuple(catching_up)
