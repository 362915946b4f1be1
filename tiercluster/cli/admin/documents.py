"""The tier map and the status of each node, as the documents that commands print.

Pure. The numbers of a node that did not answer are 0 in JSON, as the contract requires.
"""

from __future__ import annotations

from typing import Any

from tiercluster.node.health.view import View
from tiercluster.tiermap import AdminState, Member, NodeState, TierRecord, TierRef, TierState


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
    return {
        "cluster": view.map.cluster,
        "version": view.version,
        "leader": view.leader,
        "quorum": view.has_quorum,
        "nodes": [node_document(view, member) for member in view.map.present],
    }


def node_document(view: View, member: Member) -> dict[str, Any]:
    return {
        "id": member.id,
        "state": str(member.state),
        "address": member.address,
        "tiers": [tier_document(view, member, record) for record in member.tiers],
    }


def tier_document(view: View, member: Member, record: TierRecord) -> dict[str, Any]:
    report = view.tier(member.id, record.tier)
    return {
        "ref": str(TierRef(member.id, record.tier)),
        "tier": str(record.tier),
        "state": str(state_of(member, record)),
        "generation": record.generation,
        "entries": report.entries,
        "bytes": report.bytes,
        "capacity_bytes": report.capacity_bytes,
        "hits": report.hits,
        "misses": report.misses,
    }


def tier_list_document(view: View) -> list[dict[str, Any]]:
    """The output of `tier list --json`."""
    return [
        {
            **tier_document(view, member, record),
            "reason": reason_of(member, record),
            "since_version": _since(member, record),
        }
        for member in view.map.present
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
        for member in view.map.present
    ]


def hit_ratio(hits: int, misses: int) -> str:
    """The hit ratio for a table; a dash if there were no lookups."""
    asked = hits + misses
    return f"{hits / asked:.1%}" if asked else "-"
