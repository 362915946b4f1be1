"""Says when the other members' disks can replace one that an operator drains.

The order is the same for a disk and for a whole node:

    DRAINING --> the disk is excluded --> its stand-ins have all copies --> the disk is erased

The nodes follow these rules when they propose. The state machine does not, so members of different
releases keep the same map.
"""

from __future__ import annotations

from .machine import refusal_of_exclusion
from .types import AdminState, Member, TierMap, has_working_disk


def needs_stand_ins(tier_map: TierMap, member: Member) -> bool:
    """Return whether a member's disk is being drained, and may and must still be excluded.

    Without replicas, no stand-in is needed, because the next owners get the only copies.
    """
    is_draining = member.can_hold_entries and member.disk.admin is AdminState.DRAINING
    if not is_draining or not member.disk_counts_as_copy or tier_map.copies == 1:
        return False
    return refusal_of_exclusion(tier_map, member.id) is None


def awaits_stand_ins(tier_map: TierMap) -> bool:
    """Return whether any disk that is being drained still counts as a copy, but soon will not."""
    return any(needs_stand_ins(tier_map, member) for member in tier_map.members)


def disks_awaited_by_drain(tier_map: TierMap, member: Member) -> list[str]:
    """Return the members whose disks must be back before this member's drained disk is erased.

    They have failed or stopped, and without them the values would be left with fewer copies.
    """
    if tier_map.copies == 1 or member.disk.admin is not AdminState.DRAINING:
        return []

    staying = [other for other in tier_map.present if other.disk.admin is AdminState.IN]
    absent = [
        other.id
        for other in staying
        if other.stopping or not (other.serves and has_working_disk(other))
    ]
    has_enough_disks = len(staying) - len(absent) >= tier_map.copies
    if has_enough_disks and not member.disk_counts_as_copy:
        return []
    return absent
