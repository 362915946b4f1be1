"""Tier maps, written in one line."""

from __future__ import annotations

from dataclasses import replace

from tiercluster.tiermap import Member, NodeState, TierMap


def map_of(version: int, *members: Member, replicas: int = 2) -> TierMap:
    return TierMap("c", version, version, members, replicas=replicas)


def down(member: Member, version: int) -> Member:
    return replace(member, state=NodeState.DOWN, since_version=version)
