"""The tier map and the status of each node, as the documents that commands print.

Pure. The numbers of a node that did not answer are 0 in JSON, as the contract requires.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from tiercluster.node.refill_status import RefillStatus
from tiercluster.tiermap import (
    AdminState,
    Member,
    NodeState,
    TierMap,
    TierRecord,
    TierRef,
    TierState,
)

Said = Mapping[str, Any]  # a node's answer to STATUS


@dataclass(frozen=True, slots=True)
class View:
    """The cluster at one moment. ``said`` has the status of each node that answered."""

    map: TierMap
    said: Mapping[str, Said] = field(default_factory=dict)

    @property
    def newest(self) -> Said:
        """The status with the highest map version; empty if no member answered. Among equals,
        prefer a member that sees a quorum, then one that knows the leader."""
        return max(self.said.values(), key=_authority, default={})

    @property
    def absent(self) -> list[str]:
        """The initial voters that never joined, according to the nodes with the newest map."""
        newest = [s for s in self.said.values() if s.get("version") == self.newest.get("version")]
        return sorted({node for said in newest for node in said.get("absent", ())})

    def refill(self, node: str) -> RefillStatus:
        return RefillStatus.of(self.said.get(node, {}).get("counters", {}))


def _authority(said: Said) -> tuple[int, bool, bool]:
    return int(said.get("version", 0)), bool(said.get("quorum")), bool(said.get("leader"))


def state_of(member: Member, record: TierRecord) -> TierState:
    """A tier's effective state: DOWN if its node is not UP, unless an operator took it out."""
    if member.state is NodeState.UP or record.admin is AdminState.OUT:
        return record.state
    return TierState.DOWN


def reason_of(member: Member, record: TierRecord) -> str:
    if member.state is NodeState.UP or record.admin is AdminState.OUT:
        return record.reason
    return f"{member.id} is {member.state}" + (f": {member.reason}" if member.reason else "")


def cluster_document(view: View) -> dict[str, Any]:
    """The output of `status --json`."""
    newest = view.newest
    has_quorum = bool(newest.get("quorum", False))
    return {
        "cluster": view.map.cluster,
        "version": max(view.map.version, int(newest.get("version", 0))),
        # A member that is cut off still remembers the last leader.
        "leader": newest.get("leader") or None if has_quorum else None,
        "quorum": has_quorum,
        "nodes": [node_document(view, member) for member in view.map.members],
    }


def node_document(view: View, member: Member) -> dict[str, Any]:
    return {
        "id": member.id,
        "state": str(member.state),
        "address": member.address,
        "tiers": [tier_document(view, member, record) for record in member.tiers],
    }


def tier_document(view: View, member: Member, record: TierRecord) -> dict[str, Any]:
    told = told_of(view.said.get(member.id, {}), record)
    return {
        "ref": str(TierRef(member.id, record.tier)),
        "tier": str(record.tier),
        "state": str(state_of(member, record)),
        "generation": record.generation,
        "entries": int(told.get("entries", 0)),
        "bytes": int(told.get("bytes", 0)),
        "capacity_bytes": int(told.get("capacity_bytes", 0)),
        "hits": int(told.get("hits", 0)),
        "misses": int(told.get("misses", 0)),
    }


def told_of(said: Said, record: TierRecord) -> Said:
    """The part of a node's status that describes this tier."""
    tiers: Iterable[Said] = said.get("tiers", ())
    return next((tier for tier in tiers if tier.get("tier") == str(record.tier)), {})


def tier_list_document(view: View) -> list[dict[str, Any]]:
    """The output of `tier list --json`."""
    return [
        {
            **tier_document(view, member, record),
            "reason": reason_of(member, record),
            "since_version": _since(member, record),
        }
        for member in view.map.members
        for record in member.tiers
    ]


def _since(member: Member, record: TierRecord) -> int:
    if member.state is NodeState.UP or record.admin is AdminState.OUT:
        return record.since_version
    return member.since_version


def node_list_document(view: View) -> list[dict[str, Any]]:
    """The output of `node list --json`."""
    return [
        {
            "id": member.id,
            "state": str(member.state),
            "address": member.address,
            "raft": member.raft,
            "weight": member.weight,
            "reason": member.reason,
            "since_version": member.since_version,
            "unreachable_by": list(member.unreachable_by),
            "tiers": {str(r.tier): str(state_of(member, r)) for r in member.tiers},
        }
        for member in view.map.members
    ]


def hit_ratio(hits: int, misses: int) -> str:
    """The hit ratio for a table; a dash if there were no lookups."""
    asked = hits + misses
    return f"{hits / asked:.1%}" if asked else "-"
