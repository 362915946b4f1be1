"""The guard: refuses a change that would take too many tiers of one class out of service.

It is part of the state machine, so its limit comes from the map and not from local settings:
members with different limits would disagree about the map.

The rules apply to each class (hot, warm, cold) in which the change makes another tier unavailable.
A tier is unavailable when it or its node is not usable; LEFT members do not count.

1. At most ``max(1, floor(members * max_unavailable))`` tiers of the class are unavailable.
2. If more than one is unavailable, their weights are at most ``max_unavailable`` of all weights.
   So the survivors get at most ``1 / (1 - max_unavailable)`` times their share of the load (1.5
   times by default), however unequal the nodes are.
3. A drain, which can wait, leaves at least one usable tier of any class in the cluster.
4. A slow tier is taken out only if no other tier of its class is out, suspect or still being filled
   (`refusal_of_slow`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from tiercluster.tiermap.types import (
    DEFAULT_MAX_UNAVAILABLE,
    TIERS,
    Member,
    NodeState,
    Tier,
    TierMap,
    TierRef,
)

SLOW_LEAVES = 2  # tiers of the class that stay in service when a slow one is taken out
_ROUNDING = 1e-9  # a third of three is one, however the setting was rounded


@dataclass(frozen=True, slots=True)
class Guard:
    """``max_unavailable``: the share of the tiers of a class that may be out, 0 to 1; one always
    may."""

    max_unavailable: float = DEFAULT_MAX_UNAVAILABLE

    def __post_init__(self) -> None:
        if not 0 <= self.max_unavailable <= 1:
            raise ValueError(f"max_unavailable is {self.max_unavailable}; 0 to 1")

    @classmethod
    def of(cls, tier_map: TierMap) -> Guard:
        """The guard that the cluster of this map has agreed on."""
        return cls(tier_map.max_unavailable)

    def allowed_out(self, members: int) -> int:
        """How many tiers of a class may be out in a cluster with this number of members."""
        return max(1, math.floor(members * self.max_unavailable + _ROUNDING))

    def refusal(self, before: TierMap, after: TierMap, *, is_wish: bool = False) -> str:
        """The reason to refuse the step from ``before`` to ``after``; empty if it is allowed."""
        reasons = (self._refusal_in(tier, before, after) for tier in TIERS)
        found = next((reason for reason in reasons if reason), "")
        return found or (_nothing_left(before, after) if is_wish else "")

    def _refusal_in(self, tier: Tier, before: TierMap, after: TierMap) -> str:
        were_out, are_out = unavailable(before, tier), unavailable(after, tier)
        if not set(are_out) - set(were_out):
            return ""
        members = after.present
        allowed = self.allowed_out(len(members))
        if len(are_out) > allowed:
            return _too_many(tier, were_out, len(members), allowed)
        share = _share(members, are_out)
        if len(are_out) > 1 and share > self.max_unavailable + _ROUNDING:
            return f"{share:.0%} of the weight of all {tier} tiers would be out; " + (
                f"max_unavailable allows {self.max_unavailable:.0%}"
            )
        return ""


def refusal_of_slow(tier_map: TierMap, ref: TierRef) -> str:
    """The reason to keep a slow tier in service; empty if it may be taken out. A slow tier is
    better than none. So only one of a class is taken out at a time, only while no other of the
    class is out for any reason, and only if at least two others are left. A member that is still
    filling counts as out: the slow tier may have the only copies of what it lacks."""
    others = [member for member in tier_map.present if member.id != ref.node]
    for member in others:
        if lack := _lack_of(member, ref.tier):
            return f"{member.id}/{ref.tier} is {lack}; a slow tier stays unless all others are in"
    if len(others) < SLOW_LEAVES:
        return f"fewer than {SLOW_LEAVES} other {ref.tier} tiers would be left"
    return ""


def _lack_of(member: Member, tier: Tier) -> str:
    """Why this tier cannot stand in for a slow one; empty if it can."""
    if not is_available(member, tier):
        return "out already"
    if member.tier(tier).suspect:
        return "failing"
    return "still being filled" if member.filling else ""


def is_available(member: Member, tier: Tier) -> bool:
    """Whether new work may be placed on this tier of this member."""
    return member.state is NodeState.UP and member.tier(tier).is_usable


def unavailable(tier_map: TierMap, tier: Tier) -> tuple[str, ...]:
    """The members, except LEFT ones, whose tier of this class is out of service."""
    return tuple(m.id for m in tier_map.present if not is_available(m, tier))


def _share(members: Sequence[Member], out: tuple[str, ...]) -> float:
    return sum(m.weight for m in members if m.id in out) / sum(m.weight for m in members)


def _too_many(tier: Tier, were_out: tuple[str, ...], members: int, allowed: int) -> str:
    verb = "is" if len(were_out) == 1 else "are"
    named = ", ".join(f"{node}/{tier}" for node in were_out[:3])
    more = ", …" if len(were_out) > 3 else ""
    already = f"{len(were_out)} of {members} {tier} tiers {verb} already out"
    return f"{already} ({named}{more}); max_unavailable allows {allowed}"


def _nothing_left(before: TierMap, after: TierMap) -> str:
    if _count_usable(after) or not _count_usable(before):
        return ""
    return "no usable tier would be left in the whole cluster"


def _count_usable(tier_map: TierMap) -> int:
    return sum(is_available(m, tier) for m in tier_map.members for tier in TIERS)
