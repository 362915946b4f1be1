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

    The first two do not apply while all of those tiers are in one host or zone: `is_one_fault`.

    For planned work they leave out the failed disks that other members stand in for:
    `_written_off`.

    A slow tier has a stricter rule: `refusal_of_slow`. Whether other members may stand in for a
    disk is decided by `refusal_of_unplacing`.
    """

    max_unavailable: float = DEFAULT_MAX_UNAVAILABLE

    def __post_init__(self) -> None:
        if not 0 <= self.max_unavailable <= 1:
            raise ValueError(f"max_unavailable is {self.max_unavailable}; 0 to 1")

    @classmethod
    def of(cls, tier_map: TierMap) -> Guard:
        """Return the guard with the limit that the map's cluster has agreed on."""
        return cls(tier_map.max_unavailable)

    def allowed_out(self, members: int) -> int:
        """Return how many of this many members may have the same tier (say cold) out of service."""
        return max(1, math.floor(members * self.max_unavailable + _ROUNDING))

    def refusal(self, before: TierMap, after: TierMap, *, is_planned: bool = False) -> str:
        """Check whether a change of the tier map would take too many tiers out of service.

        Args:
            before: The current map.
            after: The map that the command would produce.
            is_planned: The step is maintenance, such as a drain, and not a failure.

        Returns:
            The reason to refuse the step; empty if the step is allowed.
        """
        reasons = (self._refusal_in(tier, before, after, is_planned) for tier in TIERS)
        found = next((reason for reason in reasons if reason), "")
        return found or (_refusal_of_last_tier(before, after) if is_planned else "")

    def _refusal_in(self, tier: Tier, before: TierMap, after: TierMap, is_planned: bool) -> str:
        """Explain why a map change takes too many tiers of one kind (say cold) out of service.

        Both their number and their share of the members' weight are limited by ``max_unavailable``.
        The result is empty if the change is allowed.
        """
        were_out = unavailable(before, tier)
        are_out = unavailable(after, tier)
        if not set(are_out) - set(were_out):
            return ""
        members = after.present
        if is_planned and tier is Tier.COLD:
            are_out = tuple(node for node in are_out if node not in _written_off(after))
        if is_one_fault(after, [m for m in members if m.id in are_out]):
            return ""
        allowed = self.allowed_out(len(members))
        if len(are_out) > allowed:
            return _too_many_out_text(tier, were_out, len(members), allowed)
        share = _weight_share(members, are_out)
        if len(are_out) > 1 and share > self.max_unavailable + _ROUNDING:
            return (
                f"{share:.0%} of the weight of all {tier} tiers would be out; "
                f"max_unavailable allows {self.max_unavailable:.0%}"
            )
        return ""


def _written_off(tier_map: TierMap) -> set[str]:
    """Return the members whose failed disks are ignored when deciding if a drain is safe.

    Other members already store the data in place of these disks. The result is empty unless enough
    working disks remain for all replicas.
    """
    working = [m for m in tier_map.present if m.is_placed and has_working_disk(m)]
    if len(working) < tier_map.copies:
        return set()
    return {m.id for m in tier_map.up if not (m.is_placed or _is_healthy(m.tier(Tier.COLD)))}


def refusal_of_unplacing(tier_map: TierMap, node: str) -> str:
    """Check whether other members may store the replicas of a member's failed or drained disk.

    At least half of all disks must still work, unless all missing disks are in one host or zone
    that the cluster can do without. Otherwise the replicas would overload the few disks that work,
    or have nowhere to go.

    Returns:
        The reason to refuse; empty if other members may take over.
    """
    present = tier_map.present
    missing = [m for m in present if m.id == node or not (m.is_placed and has_working_disk(m))]
    if 2 * len(missing) <= len(present) or is_one_fault(tier_map, missing):
        return ""
    return f"only {len(present) - len(missing)} of {len(present)} disks could take its copies"


def _is_healthy(record: TierRecord) -> bool:
    return record.health is Health.UP and not (record.suspect or record.is_read_only)


def is_one_fault(tier_map: TierMap, members: Sequence[Member]) -> bool:
    """Return whether losing all these members counts as a single fault, however many they are.

    That is so if they share a host or zone that has fewer than half of the lease grantors, so that
    the cluster can do without that host or zone.

    Grantors are the few nodes that monitor all members and grant them leases to serve.
    """
    ids = tier_map.grantors
    grantors = [m for m in tier_map.members if m.id in ids]
    for level in attrgetter("machine"), attrgetter("domain"):
        shared = set(map(level, members))
        if len(shared) == 1 and 2 * sum(level(m) in shared for m in grantors) < len(ids):
            return True
    return False


def refusal_of_slow(tier_map: TierMap, ref: TierRef) -> str:
    """Check whether a slow tier may be taken out of service.

    A slow tier is better than none. It is taken out only if all other tiers of its class are in
    service, and at least two remain. A backfilling member counts as out, because the slow tier may
    have the only copies of entries that the member lacks. Members on the slow tier's host may share
    its disk, and are ignored if the cluster can do without that host.

    Returns:
        The reason to keep the tier in service; empty if the tier may be taken out.
    """
    slow = tier_map.member(ref.node)
    same_host = [m for m in tier_map.present if slow is not None and m.machine == slow.machine]
    ignored = {m.id for m in same_host} if is_one_fault(tier_map, same_host) else {ref.node}
    others = [member for member in tier_map.present if member.id not in ignored]
    for member in others:
        if lack := _why_no_substitute(member, ref.tier):
            return (
                f"{member.id}/{ref.tier} is {lack}; a slow tier stays in service unless all "
                "others are"
            )
    if len(others) < MIN_OTHER_TIERS:
        return f"fewer than {MIN_OTHER_TIERS} other {ref.tier} tiers would be left"
    return ""


def _why_no_substitute(member: Member, tier: Tier) -> str:
    """Why this member's tier cannot take over from a slow tier; empty if it can."""
    if not is_available(member, tier):
        return "already out"
    if member.tier(tier).suspect:
        return "failing"
    return "still backfilling" if member.backfilling else ""


def is_available(member: Member, tier: Tier) -> bool:
    """Whether new work may be placed on this tier of this member."""
    record = member.tier(tier)
    return member.state is NodeState.UP and record.is_usable and not record.is_read_only


def unavailable(tier_map: TierMap, tier: Tier) -> tuple[str, ...]:
    """Return the ids of the members, except removed ones, on which this tier is unavailable."""
    return tuple(m.id for m in tier_map.present if not is_available(m, tier))


def _weight_share(members: Sequence[Member], out: tuple[str, ...]) -> float:
    """Return the fraction of all members' total weight that the members in ``out`` have."""
    return sum(m.weight for m in members if m.id in out) / sum(m.weight for m in members)


def _too_many_out_text(tier: Tier, were_out: tuple[str, ...], members: int, allowed: int) -> str:
    verb = "is" if len(were_out) == 1 else "are"
    named = listed(f"{node}/{tier}" for node in were_out)
    already = f"{len(were_out)} of {members} {tier} tiers {verb} already out"
    return f"{already} ({named}); max_unavailable allows {allowed}"


def _refusal_of_last_tier(before: TierMap, after: TierMap) -> str:
    """Return a refusal if the change takes the cluster's last usable tier out of service, or ""."""
    if _count_usable(after) or not _count_usable(before):
        return ""
    return "no usable tier would be left in the whole cluster"


def _count_usable(tier_map: TierMap) -> int:
    return sum(is_available(m, tier) for m in tier_map.members for tier in TIERS)
