"""Handles the tier map commands about disks: which count as replicas, and which are outdated.

See docs/design/failover.md#dead-disks and docs/design/persistence.md#the-ledger.
"""

from __future__ import annotations

from dataclasses import replace

from tiercluster.tiermap.commands import (
    DiskPlaced,
    DiskReadOnly,
    DiskUnplaced,
    LastCopies,
    VoidLedger,
)
from tiercluster.tiermap.types import (
    AdminState,
    Tier,
    TierMap,
    Whereabouts,
    has_working_disk,
)

from . import guard
from .verdicts import (
    Verdict,
    done,
    noop,
    present_member,
    refused,
    stale,
    unknown,
    up_member,
    with_member,
    with_records,
)

UNPLACED = "still out of service: other nodes take its copies"
PLACED = "refilled: it counts as a replica again"


def disk_read_only(tier_map: TierMap, command: DiskReadOnly) -> Verdict:
    """Record whether a member's disk is read-only."""
    member = up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    record = replace(member.tier(Tier.COLD), is_read_only=command.is_read_only)
    if record == member.tier(Tier.COLD):
        return noop(f"the map has that of {member.id}/cold already")
    return done(with_member(tier_map, with_records(member, record)))


def disk_unplaced(tier_map: TierMap, command: DiskUnplaced) -> Verdict:
    """Stop counting a member's failed disk as a replica, so that other members store its data.

    The command is refused if too few working disks remain.
    """
    member = up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if not member.is_placed:
        return noop(f"{member.id}/cold has left the placement already")
    if refusal := guard.refusal_of_unplacing(tier_map, member.id):
        return refused(f"refused by the guard: {refusal}")
    after = with_member(tier_map, replace(member, unplaced_in=tier_map.version + 1))
    return done(after, f"{member.id}/cold is {UNPLACED}")


def disk_placed(tier_map: TierMap, command: DiskPlaced) -> Verdict:
    """Count a member's repaired and refilled disk as a replica again.

    The members that stored its data in the meantime may then drop those copies.
    """
    member = present_member(tier_map, command.node)
    if isinstance(member, Verdict):
        return member
    if member.is_placed:
        return noop(f"{member.id}/cold is in the placement already")
    # The member was complete when it proposed this, but may not be under any later map:
    #   1. X has all its entries, and proposes DiskPlaced.
    #   2. Its disk fails again, or it restarts, falls out of sync, or gains slots.
    #   3. DiskPlaced is committed. Unchecked, the stand-ins would drop entries that X lacks.
    if command.known != tier_map.version:
        return stale(f"the map has version {tier_map.version}, not {command.known}")
    if not (member.serves and has_working_disk(member)):
        return stale(f"{member.id}/cold is not in service")
    after = with_member(tier_map, replace(member, unplaced_in=0))
    return done(after, f"{member.id}/cold is {PLACED}")


def with_drained_disks_unplaced(tier_map: TierMap, version: int) -> TierMap:
    """Stop counting drained and draining disks as replicas, while enough other disks work.

    Other members then store their data. A member whose tiers are all drained is skipped, because it
    gives up its keys altogether.
    """
    for member in tier_map.present:
        is_drained = member.tier(Tier.COLD).admin is not AdminState.IN and member.has_usable
        if is_drained and member.is_placed and not guard.refusal_of_unplacing(tier_map, member.id):
            tier_map = with_member(tier_map, replace(member, unplaced_in=version))
    return tier_map


def use_ledgers(tier_map: TierMap) -> Verdict:
    if tier_map.has_ledgers:
        return noop("the members keep ledgers already")
    return done(replace(tier_map, has_ledgers=True), "the members keep ledgers")


def last_copies(tier_map: TierMap, command: LastCopies) -> Verdict:
    """Record that a member has left with last copies, or that it has accounted for them."""
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    keeps = command.whereabouts is Whereabouts.AWAY
    if keeps == member.keeps_last_copies:
        return noop(f"that is known of {member.id} already")
    if command.whereabouts is Whereabouts.BACK and member.changed_in > command.known:
        return stale(f"{member.id} has changed since version {command.known}")
    after = with_member(tier_map, replace(member, keeps_last_copies=keeps))
    return done(after, f"the last copies of {member.id} are {command.whereabouts}")


def void_ledger(tier_map: TierMap, command: VoidLedger) -> Verdict:
    """Mark a member's ledger as outdated.

    This applies only to a ledger that was last written under tier map version ``command.known`` or
    earlier. So a late duplicate of the command does not affect a newer ledger.
    """
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    if command.known > tier_map.version:
        return stale(f"the map has version {tier_map.version}, not {command.known}")
    if (
        tier_map.is_stopped
    ):  # or it would void the header that the stop saves with the missed changes
        return stale(tier_map.why_stopped)
    if command.known <= member.ledger_void_until:
        return noop(f"the ledger of {member.id} is void already")
    after = with_member(tier_map, replace(member, ledger_void_until=command.known))
    return done(after, f"{member.id} goes on without its ledger")
