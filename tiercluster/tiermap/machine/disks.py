"""Handles the tier map commands about disks: which count as copies, and which are outdated.

An *excluded* disk has failed or is drained, so other members store its data.

See docs/design/failover.md#dead-disks and docs/design/persistence.md#the-ledger.
"""

from __future__ import annotations

from dataclasses import replace

from tiercluster.tiermap.commands import (
    DiskExcluded,
    DiskIncluded,
    DiskReadOnly,
    InvalidateLedger,
    LastCopies,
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

EXCLUDED = "out of service for too long, or too often: other nodes now store its values instead"
EXCLUDED_FOR_DRAIN = "other nodes are making new copies of its values, before it is erased"
INCLUDED = "refilled: it has its values back, and counts as a replica again"


def disk_read_only(tier_map: TierMap, command: DiskReadOnly) -> Verdict:
    """Record whether a member's disk is read-only."""
    member = up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member

    disk = member.tier(Tier.COLD)
    if disk.is_read_only == command.is_read_only:
        return noop(f"the map already records whether {member.id}/cold is read-only")

    updated_disk = replace(disk, is_read_only=command.is_read_only)
    return done(with_member(tier_map, with_records(member, updated_disk)))


def disk_excluded(tier_map: TierMap, command: DiskExcluded) -> Verdict:
    """Stop counting a member's failed disk as a replica, so that other members store its data.

    The command is refused if too few working disks remain.
    """
    member = up_member(tier_map, command.node, command.incarnation)
    if isinstance(member, Verdict):
        return member
    if not member.disk_counts_as_copy:
        return noop(f"other nodes already store the values of {member.id}/cold")

    refusal = guard.refusal_of_exclusion(tier_map, member.id)
    if refusal is not None:
        return refused(f"refused by a safety check: {refusal}")

    next_version = tier_map.version + 1
    after = with_member(tier_map, replace(member, disk_excluded_version=next_version))
    return done(after, f"{member.id}/cold is {EXCLUDED}")


def disk_included(tier_map: TierMap, command: DiskIncluded) -> Verdict:
    """Count a member's repaired and refilled disk as a replica again.

    The members that stored its data in the meantime may then drop those copies.
    """
    member = present_member(tier_map, command.node)
    if isinstance(member, Verdict):
        return member
    if member.disk_counts_as_copy:
        return noop(f"{member.id}/cold already counts as a replica")

    # The member had all its entries when it proposed this, but may not now. Without this check:
    #   1. X has all its entries, and proposes DiskIncluded.
    #   2. Its disk fails again, or it restarts, falls out of sync, or gains slots.
    #   3. DiskIncluded is committed. The other members would now drop entries that X is missing.
    if command.known_version != tier_map.version:
        return stale(f"the map has version {tier_map.version}, not {command.known_version}")
    if not (member.serves and has_working_disk(member)):
        return stale(f"{member.id}/cold is not in service")

    after = with_member(tier_map, replace(member, disk_excluded_version=0))
    return done(after, f"{member.id}/cold is {INCLUDED}")


def with_drained_disks_excluded(tier_map: TierMap, version: int) -> TierMap:
    """Stop counting drained and draining disks as replicas, as long as enough other disks work.

    Other members then store their data. ``version`` is the version that the map is about to get.
    """
    for member in tier_map.present:
        is_disk_drained = member.tier(Tier.COLD).admin is not AdminState.IN
        if not is_disk_drained or not member.disk_counts_as_copy:
            continue
        if not member.has_usable_tier:
            continue  # Such a member proposes its exclusion itself (`tiermap/drains.py`).

        if guard.refusal_of_exclusion(tier_map, member.id) is None:
            tier_map = with_member(tier_map, replace(member, disk_excluded_version=version))
    return tier_map


def use_ledgers(tier_map: TierMap) -> Verdict:
    """Record that the cluster has persistent entries, so that every member must keep a ledger."""
    if tier_map.has_ledgers:
        return noop("the members already keep a database of persistent entries")
    return done(
        replace(tier_map, has_ledgers=True), "the members now keep a database of persistent entries"
    )


def last_copies(tier_map: TierMap, command: LastCopies) -> Verdict:
    """Record whether an absent member may have the only copies of some values on its disk.

    Other members set this flag when they miss those values (AWAY). The member itself clears it
    after its return, when the values are available again (BACK) or are lost (GONE).
    """
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)

    should_set_flag = command.whereabouts is Whereabouts.AWAY
    if should_set_flag == member.keeps_last_copies:
        return noop(f"the map already records where the last copies of {member.id} are")

    # The member may have failed again since it said that the values are back.
    has_changed_since = member.changed_version > command.known_version
    if command.whereabouts is Whereabouts.BACK and has_changed_since:
        return stale(f"{member.id} has changed since version {command.known_version}")

    after = with_member(tier_map, replace(member, keeps_last_copies=should_set_flag))
    return done(after, f"the last copies of {member.id} are {command.whereabouts}")


def invalidate_ledger(tier_map: TierMap, command: InvalidateLedger) -> Verdict:
    """Record that a member's database of persistent entries (its ledger) has missed writes.

    The ledger must then not be trusted after a crash. Each ledger notes the map version under which
    it was last written. Only a ledger up to ``command.known_version`` is invalidated, so that a
    late duplicate of the command does not affect a newer one.
    """
    member = tier_map.member(command.node)
    if member is None:
        return unknown(command.node)
    if command.known_version > tier_map.version:
        return stale(f"the map has version {tier_map.version}, not {command.known_version}")

    # When the cluster stops, the node saves the writes that its ledger has missed. Accepting the
    # command now would invalidate those too.
    if tier_map.is_stopped:
        return stale(tier_map.why_stopped)
    if command.known_version <= member.ledger_invalid_until:
        return noop(
            f"the persistent entries on the disk of {member.id} are already marked as outdated"
        )

    after = with_member(tier_map, replace(member, ledger_invalid_until=command.known_version))
    return done(after, f"the persistent entries on the disk of {member.id} are marked as outdated")
