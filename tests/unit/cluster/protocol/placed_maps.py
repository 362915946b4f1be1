"""Tier maps whose members have zones and hosts."""

from __future__ import annotations

from dataclasses import replace

from tiercluster.tiermap import Member, NodeState, TierMap


def map_of(places: str, replicas: int = 2) -> TierMap:
    """``places``: ZONE/HOST, or ZONE/HOST*WEIGHT, of n0, n1, ..."""
    members = []
    for number, place in enumerate(places.split()):
        place, _, weight = place.partition("*")
        zone, host = place.split("/")
        members.append(Member(f"n{number}", "a:1", weight=float(weight or 1), host=host, zone=zone))
    return TierMap("c", 1, 1, tuple(sorted(members, key=lambda m: m.id)), replicas=replicas)


def changed(tier_map: TierMap, *nodes: str, **change: object) -> TierMap:
    members = (replace(m, **change) if m.id in nodes else m for m in tier_map.members)  # type: ignore[arg-type]
    return replace(tier_map, members=tuple(members))


def without(tier_map: TierMap, *nodes: str) -> TierMap:
    return changed(tier_map, *nodes, state=NodeState.DOWN)
