"""The limits on how many tiers and disks may be out of service at once."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter

from tiercluster.tiermap.types import (
    DEFAULT_MAX_UNAVAILABLE,
    TIERS,
    Health,
    Member,
    NodeState,
    Tier,
    TierMap,
    TierRecord,
    TierRef,
    has_working_disk,
    listed,
)

MIN_OTHER_TIERS = 2  # tiers of the class that stay in service when a slow one is taken out
_ROUNDING = 1e-9  # a third of three is one, however the setting was rounded


@dataclass(frozen=True, slots=True)
class Guard:
    """Refuses changes that take too many tiers of one class (hot, warm, cold) out of service.

    ``max_unavailable`` is the share that may be out, 0 to 1. It comes from the map and not from
    local settings: members with different limits would disagree about the map.

    The rules apply to each class in which the change makes another tier unavailable. A tier is
    unavailable when it is read-only, or it or its node is not usable; LEFT members do not count.

    1. At most ``max(1, floor(members * max_unavailable))`` tiers of the class are unavailable.
    2. If more than one is, their weights are at most ``max_unavailable`` of all weights. So the
       survivors get at most ``1 / (1 - max_unavailable)`` times their share of the load (1.5 times
       by default), however unequal the nodes are.
    3. Planned work, which can wait, leaves at least one usable tier in the cluster.

    The first two do not apply while all of those tiers are in one host or zone:
    `share_dispensable_domain`.

    For planned work, they ignore failed disks whose data other members already store:
    `_failed_disks_with_stand_ins`.

    A slow tier has a stricter rule: `refusal_of_slow`. Whether other members may stand in for a
    disk is decided by `refusal_of_exclusion`.
    """

    max_unavailable: float = DEFAULT_MAX_UNAVAILABLE

    def __post_init__(self) -> None:
        if not 0 <= self.max_unavailable <= 1:
            raise ValueError(f"max_unavailable must be from 0 to 1, not {self.max_unavailable}")

    @classmethod
    def of(cls, tier_map: TierMap) -> Guard:
        """Return the guard with the limit that the map's cluster has agreed on."""
        return cls(tier_map.max_unavailable)

    def allowed_out(self, members: int) -> int:
        """Return how many of this many members may have the same tier (say cold) out of service."""
        return max(1, math.floor(members * self.max_unavailable + _ROUNDING))

    def refusal(self, before: TierMap, after: TierMap, *, is_planned: bool = False) -> str | None:
        """Check whether a change of the tier map would take too many tiers out of service.

        Args:
            before: The current map.
            after: The map that the command would produce.
            is_planned: The change is maintenance, such as a drain, and not a failure.

        Returns:
            The reason to refuse the change, or None if it is allowed.
        """
        for tier in TIERS:
            reason = self._check_limits(tier, before, after, is_planned=is_planned)
            if reason is not None:
                return reason

        if is_planned and _has_available_tier(before) and not _has_available_tier(after):
            return "no usable tier would be left in the whole cluster"
        return None

    def _check_limits(
        self, tier: Tier, before: TierMap, after: TierMap, *, is_planned: bool
    ) -> str | None:
        """Check that a map change does not take too many tiers of one kind (say, disks) out.

        Return the reason to refuse the change, or None. ``is_planned`` is True for maintenance.
        """
        out_before = unavailable(before, tier)
        out_after = set(unavailable(after, tier))
        if out_after.issubset(out_before):
            return None  # The change takes no further tier out.

        # A failed disk does not block maintenance, once other members store its data.
        if is_planned and tier is Tier.COLD:
            out_after -= _failed_disks_with_stand_ins(after)

        # Any number may be out if they are all in one host or zone that the cluster can do without.
        members = after.present
        affected = [member for member in members if member.id in out_after]
        if share_dispensable_domain(after, affected):
            return None

        # Otherwise their number is limited.
        allowed = self.allowed_out(len(members))
        if len(affected) > allowed:
            verb = "is" if len(out_before) == 1 else "are"
            named = listed(f"{node}/{tier}" for node in out_before)
            already = (
                f"{len(out_before)} of {len(members)} {tier} tiers {verb} already out of service"
            )
            return f"{already} ({named}); max_unavailable allows {allowed}"

        # So is their share of the total weight, unless only a single tier would be out.
        weight_share = _total_weight(affected) / _total_weight(members)
        if len(affected) > 1 and weight_share > self.max_unavailable + _ROUNDING:
            return (
                f"{weight_share:.0%} of all {tier} tiers, by weight, would be out of service; "
                f"max_unavailable allows {self.max_unavailable:.0%}"
            )
        return None


def _failed_disks_with_stand_ins(tier_map: TierMap) -> set[str]:
    """Return the ids of the members with a failed disk whose data other members already store.

    Such disks are ignored when deciding if a drain is safe, provided that enough working disks
    remain for all replicas.
    """
    working = [member for member in tier_map.present if _is_working_replica(member)]
    if len(working) < tier_map.copies:
        return set()

    return {
        member.id
        for member in tier_map.up
        if not member.disk_counts_as_copy and not _is_healthy(member.tier(Tier.COLD))
    }


def _is_working_replica(member: Member) -> bool:
    """Return whether the member's disk works, and counts as a copy of its entries."""
    return member.disk_counts_as_copy and has_working_disk(member)


def refusal_of_exclusion(tier_map: TierMap, node: str) -> str | None:
    """Check whether a member's failed or drained disk may be excluded, so that others stand in.

    At least half of all disks must still work, unless all missing disks are in one host or zone
    that the cluster can do without. Otherwise the replicas would overload the few disks that work,
    or have nowhere to go.

    Returns:
        The reason to refuse, or None if other members may take over.
    """
    members = tier_map.present
    without_disk = [m for m in members if m.id == node or not _is_working_replica(m)]
    if 2 * len(without_disk) <= len(members) or share_dispensable_domain(tier_map, without_disk):
        return None

    working_count = len(members) - len(without_disk)
    return f"only {working_count} of {len(members)} disks could store its values instead"


def _is_healthy(record: TierRecord) -> bool:
    return record.health is Health.UP and not (record.suspect or record.is_read_only)


def share_dispensable_domain(tier_map: TierMap, members: Sequence[Member]) -> bool:
    """Return whether these members are all in one host or zone that the cluster can do without.

    Losing them then counts as a single fault, however many they are. The cluster can do without a
    host or zone that has fewer than half of the lease grantors.
    """
    grantor_ids = tier_map.lease_grantors
    grantors = [member for member in tier_map.members if member.id in grantor_ids]

    host_of = attrgetter("machine")
    zone_of = attrgetter("domain")
    for location_of in (host_of, zone_of):
        locations = {location_of(member) for member in members}
        if len(locations) != 1:
            continue

        lost_grantors = [grantor for grantor in grantors if location_of(grantor) in locations]
        if len(lost_grantors) < len(grantor_ids) / 2:
            return True
    return False


def refusal_of_slow(tier_map: TierMap, ref: TierRef) -> str | None:
    """Return why a slow tier must stay in service, or None if it may be taken out.

    A slow tier is better than none. A slow disk, for example, is taken out only if all other disks
    are healthy, and there are at least MIN_OTHER_TIERS of them.
    """
    # The slow member is not among the others. Nor, usually, are the members on its host, because
    # they may be using the same slow disk.
    ids_on_slow_disk = _members_that_may_share_disk(tier_map, ref.node)
    others = [member for member in tier_map.present if member.id not in ids_on_slow_disk]
    for member in others:
        problem = _why_cannot_take_over(member, ref.tier)
        if problem is not None:
            return (
                f"{member.id}/{ref.tier} is {problem}; a slow tier stays in service unless all "
                "others are healthy"
            )

    if len(others) < MIN_OTHER_TIERS:
        return f"fewer than {MIN_OTHER_TIERS} other {ref.tier} tiers would be left"
    return None


def _members_that_may_share_disk(tier_map: TierMap, node: str) -> set[str]:
    """Return the ids of the members that need not be healthy if this node's slow tier goes out.

    The members on one host may share the slow disk. So they are all exempt, provided that the
    cluster can do without that whole host. Otherwise only the node itself is.
    """
    slow_member = tier_map.member(node)
    if slow_member is None:
        return {node}

    same_host = [member for member in tier_map.present if member.machine == slow_member.machine]
    if not share_dispensable_domain(tier_map, same_host):
        return {node}
    return {member.id for member in same_host}


def _why_cannot_take_over(member: Member, tier: Tier) -> str | None:
    """Explain why this member's tier cannot take over from a slow tier; None if it can."""
    if not is_available(member, tier):
        return "already out of service"
    if member.tier(tier).suspect:
        return "failing"
    if member.backfilling:
        # The slow tier may have the only copies of the entries that this member is still missing.
        return "still copying its replicas"
    return None


def is_available(member: Member, tier: Tier) -> bool:
    """Whether new work may be placed on this tier of this member."""
    record = member.tier(tier)
    return member.state is NodeState.UP and record.is_usable and not record.is_read_only


def unavailable(tier_map: TierMap, tier: Tier) -> tuple[str, ...]:
    """Return the ids of the members, except removed ones, on which this tier is unavailable."""
    return tuple(m.id for m in tier_map.present if not is_available(m, tier))


def _total_weight(members: Sequence[Member]) -> float:
    return sum(member.weight for member in members)


def _has_available_tier(tier_map: TierMap) -> bool:
    """Return whether any tier of any member is in service."""
    return any(is_available(member, tier) for member in tier_map.members for tier in TIERS)
