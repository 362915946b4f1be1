"""Computes and applies the difference between two tier maps, so that updates stay small."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Any

from .types import (
    AUTOPILOT_IDLE,
    NO_CHANGE,
    NO_STOP,
    AutopilotState,
    ClusterStop,
    Count,
    Members,
    Name,
    NodeIds,
    Quotas,
    Replicas,
    RingEntries,
    Secret,
    Share,
    TierMap,
    VoterChange,
    Voters,
)


@dataclass(frozen=True, slots=True)
class MapDelta:
    """The changes that turn one map into a later map.

    ``base_version`` and ``base_digest`` identify the earlier map, so that a delayed delta is never
    applied to another map. ``changed`` and ``gone`` list the members that differ. All other fields
    are copied from the later map.
    """

    base_version: Count
    base_digest: Name
    cluster: Name
    version: Count
    ring_version: Count
    digest: Name
    max_unavailable: Share
    founded: Name
    changed: Members = ()  # new or different
    gone: NodeIds = ()
    replicas: Replicas = 0
    old_ring: RingEntries = ()
    voters_since: Count = 0
    first_voters: Voters = ()
    voter_change: VoterChange = NO_CHANGE
    recovered_in: Count = 0
    recovery: Name = ""
    stop: ClusterStop = NO_STOP
    displaced_in: Count = 0
    has_ledgers: bool = False
    taken_in: Count = 0
    returned_after: Count = 0
    holders_version: Count = 0
    previous_holders_version: Count = 0
    quotas: Quotas = ()
    hash_secret: Secret = field(default=b"", repr=False)
    autopilot: AutopilotState = AUTOPILOT_IDLE


def diff(old: TierMap, new: TierMap) -> MapDelta:
    """Compute the delta between any two maps, such that ``patch(old, diff(old, new)) == new``."""
    changed_members = tuple(member for member in new.members if old.member(member.id) != member)
    dropped_ids = tuple(member.id for member in old.members if new.member(member.id) is None)
    return MapDelta(
        base_version=old.version,
        base_digest=old.digest,
        changed=changed_members,
        gone=dropped_ids,
        **_fields_except_members(new),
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
    for member in delta.changed:
        members_by_id[member.id] = member
    for node in delta.gone:
        members_by_id.pop(node, None)

    members = tuple(members_by_id[node] for node in sorted(members_by_id))
    return TierMap(members=members, **_fields_except_members(delta))


def _fields_except_members(source: TierMap | MapDelta) -> dict[str, Any]:
    """Return the fields that a map and a delta have in common, by name."""
    return {f.name: getattr(source, f.name) for f in fields(TierMap) if f.name != "members"}
