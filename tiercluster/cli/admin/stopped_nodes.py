"""Keeps an operator from giving up a stopped node's disk before the other nodes have replaced it.

The others expect a stopped node back, and make no new copies at first. Until they have, its disk
has the second copy of its values.
"""

from __future__ import annotations

from collections.abc import Collection

from tiercluster.node.monitoring.health.findings import FindingKind, findings
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import AdminState, Drain, Member, Tier, TierMap, listed

from .goals import reasons_nodes_are_needed


def stopped_with_copies(tier_map: TierMap, nodes: Collection[str]) -> list[str]:
    """Return those of ``nodes`` that have stopped as planned, and have replicas on their disks."""
    if tier_map.copies == 1:
        return []
    return [
        member.id
        for member in tier_map.present
        if member.id in nodes and _has_stopped(member) and member.disk.admin is AdminState.IN
    ]


def _has_stopped(member: Member) -> bool:
    return member.has_stopped_cleanly or (member.stopping and member.handed_over)


def reasons_disks_are_needed(view: View, nodes: Collection[str]) -> list[str]:
    """Return the reasons why the disks of these stopped nodes may still have to bring values back.

    That is so while the others are copying, and if one of those has failed since the stop.
    """
    members = view.map.present
    stopped_in = min((m.since_version for m in members if m.id in nodes), default=view.map.version)
    failed_since = {
        member.id
        for member in members
        if member.since_version > stopped_in and not member.has_stopped_cleanly
    }
    failures = [
        finding.text
        for finding in findings(view)
        if finding.kind is FindingKind.NODE_DOWN and finding.nodes & failed_since
    ]
    return failures + reasons_nodes_are_needed(view, nodes)


def refusal_for_stopped_nodes(view: View, drain: Drain) -> str:
    """Return why a drain must not give up a stopped node's disk yet; empty if it may."""
    stopped = stopped_with_copies(view.map, (drain.node, *drain.along))
    if drain.force or Tier.COLD not in drain.tiers or not stopped:
        return ""
    if not reasons_disks_are_needed(view, stopped):
        return ""
    return (
        f"{listed(stopped)} is stopped, and the other nodes have not replaced the copies on its "
        "disk yet: start it and then drain it, or try again later; --force overrides this"
    )
