"""Computes and applies the difference between two tier maps, so that updates stay small."""

from __future__ import annotations

from dataclasses import dataclass, replace

from .types import Count, Name, NodeIds, TierMap


@dataclass(frozen=True, slots=True)
class MapDelta:
    """The changes that turn one map into a later map.

    Attributes:
        base_version: With ``base_digest``, identifies the earlier map, so that a delayed delta is
            never applied to another map.
        partial_map: The later map, with only those members that are new or different.
        gone: The members that the later map no longer lists.
    """

    base_version: Count
    base_digest: Name
    partial_map: TierMap
    gone: NodeIds = ()


def diff(old: TierMap, new: TierMap) -> MapDelta:
    """Compute the delta between any two maps, such that ``patch(old, diff(old, new)) == new``."""
    changed_members = tuple(member for member in new.members if old.member(member.id) != member)
    dropped_ids = tuple(member.id for member in old.members if new.member(member.id) is None)
    return MapDelta(
        base_version=old.version,
        base_digest=old.digest,
        partial_map=replace(new, members=changed_members),
        gone=dropped_ids,
    )


def patch(old: TierMap, delta: MapDelta) -> TierMap:
    """Apply a delta to its base map, and return the later map.

    Raises:
        ValueError: The delta was computed from a map other than ``old``.
    """
    if old.version != delta.base_version or old.digest != delta.base_digest:
        raise ValueError(
            f"delta from version {delta.base_version} ({delta.base_digest[:8]}) "
            f"does not fit version {old.version} ({old.digest[:8]})"
        )

    members_by_id = {member.id: member for member in old.members}
    for member in delta.partial_map.members:
        members_by_id[member.id] = member
    for node in delta.gone:
        members_by_id.pop(node, None)

    members = tuple(members_by_id[node] for node in sorted(members_by_id))
    return replace(delta.partial_map, members=members)
