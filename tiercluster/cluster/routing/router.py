"""Routing: where a key lives now and where a failed tier's work goes, from ring and map alone.

The owner of a slot is the first serving node on its preference list. If a tier is not usable, its
work goes to the next lower usable tier of the owner; if there is no such tier, only the replicas
have its entries. While all remaining tiers of an owner are draining, they keep their work: it stays
the owner until they are drained.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

from tiercluster.tiermap import TIERS, Member, NodeState, Tier, TierMap, TierRecord, TierRef

from .ring import Ring, ring_of, slot_of, slots_of

_FIRST_KEYS = 4  # usually enough to detect that a batch has several owners


@dataclass(frozen=True, slots=True)
class SlotRoute:
    """The routing of one slot. ``tiers``: where the work of each of the owner's tiers goes; None:
    nowhere. ``skipped``: the nodes (``n1``) and tiers (``n2/cold``) that were passed over, with the
    reason in words."""

    owner: str | None
    preference: tuple[str, ...]
    tiers: Mapping[Tier, TierRef | None]
    skipped: Mapping[str, str]
    version: int


def owner(ring: Ring, tier_map: TierMap, slot: int) -> str | None:
    """The node that owns the slot; None if no member serves. For many slots, see Router."""
    serving = serving_nodes(tier_map)
    return next((node for node in ring.preference(slot) if node in serving), None)


def serving_nodes(tier_map: TierMap) -> frozenset[str]:
    """The members that may own keys."""
    return frozenset(m.id for m in tier_map.serving)


def route(ring: Ring, tier_map: TierMap, slot: int) -> SlotRoute:
    """The complete routing of one slot, with the reasons."""
    preference = ring.preference(slot)
    node = owner(ring, tier_map, slot)
    member = tier_map.member(node) if node else None
    if member is None:
        skipped = {other: _why_not_owner(tier_map, other) for other in preference}
        tiers: dict[Tier, TierRef | None] = dict.fromkeys(TIERS)
    else:
        skipped = _skipped(tier_map, preference, member)
        tiers = _placement(member)
    return SlotRoute(
        node, preference, MappingProxyType(tiers), MappingProxyType(skipped), tier_map.version
    )


def placeable(member: Member) -> tuple[Tier, ...]:
    """The tiers of a serving member that take new work: the usable ones or, if there are none,
    those that are draining."""
    usable = tuple(r.tier for r in member.tiers if r.is_usable)
    return usable or tuple(r.tier for r in member.tiers if r.is_readable)


def _placement(member: Member) -> dict[Tier, TierRef | None]:
    open_tiers = placeable(member)

    def place(tier: Tier) -> TierRef | None:
        below = TIERS[TIERS.index(tier) :]
        found = next((t for t in below if t in open_tiers), None)
        return TierRef(member.id, found) if found else None

    return {tier: place(tier) for tier in TIERS}


def _skipped(tier_map: TierMap, preference: tuple[str, ...], member: Member) -> dict[str, str]:
    nodes = preference[: preference.index(member.id)]
    skipped = {node: _why_not_owner(tier_map, node) for node in nodes}
    open_tiers = placeable(member)
    for record in member.tiers:
        if record.tier not in open_tiers:
            skipped[str(TierRef(member.id, record.tier))] = _why_not_tier(record)
    return skipped


def _why_not_owner(tier_map: TierMap, node: str) -> str:
    member = tier_map.member(node)
    if member is None:
        return "not in the map"
    if member.fills:
        return "still copying the entries it will own"
    if member.state is NodeState.UP:
        return "none of its tiers is readable"
    return _worded(member.state, member.reason)


def _why_not_tier(record: TierRecord) -> str:
    return _worded(record.state, record.reason)


def _worded(state: str, reason: str) -> str:
    return f"{state}: {reason}" if reason else str(state)


class Router:
    """The routing of one map, prepared for many keys. Immutable, so safe to share between
    threads."""

    __slots__ = ("_owners", "_serving", "ring", "tier_map", "version")

    def __init__(self, tier_map: TierMap) -> None:
        self.tier_map = tier_map
        self.version = tier_map.version
        self.ring: Ring = ring_of(tier_map)
        self._serving = serving_nodes(tier_map)
        self._owners = self.ring.owners(self._serving)

    def __repr__(self) -> str:
        return f"Router(version={self.version}, serving={sorted(self._serving)})"

    @property
    def members(self) -> tuple[Member, ...]:
        """The members that have not left. If all have, all of them: the last one to leave must be
        reachable in order to be restored."""
        return self.tier_map.present or self.tier_map.members

    def owner_of(self, key: bytes) -> str | None:
        """The node that owns the key; None if no member serves."""
        return self._owners[slot_of(key)]

    def sole_owner(self, keys: Sequence[bytes]) -> str | None:
        """The node that owns all these keys; None if there are several, or none."""
        if len(keys) == 1:
            return self._owners[slot_of(keys[0])]
        if len(self._serving) == 1:
            return next(iter(self._serving))
        found = set(map(self.owner_of, keys[:_FIRST_KEYS]))
        if len(found) == 1:
            found.update(map(self._owners.__getitem__, slots_of(keys[_FIRST_KEYS:])))
        return found.pop() if len(found) == 1 else None

    def by_owner(self, keys: Sequence[bytes], part: Sequence[int]) -> dict[str | None, list[int]]:
        """Group the ascending indices in ``part`` by the owner of their key."""
        owners, found = self._owners, defaultdict[str | None, list[int]](list)
        some = keys if len(part) == len(keys) else [keys[index] for index in part]
        for index, slot in zip(part, slots_of(some), strict=True):
            found[owners[slot]].append(index)
        return dict(found)

    def owner(self, slot: int) -> str | None:
        """The node that owns the slot; None if no member serves."""
        return self._owners[slot]

    def route(self, slot: int) -> SlotRoute:
        """The complete routing of one slot, with the reasons."""
        return route(self.ring, self.tier_map, slot)
