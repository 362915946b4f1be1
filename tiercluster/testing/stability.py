"""Decides when a cluster has finished reacting to the faults that a test has caused or ended."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from tiercluster.client.admin import Admin
from tiercluster.errors import DeadlineExceeded, Unavailable, UnknownRef
from tiercluster.node.monitoring.health.findings import (
    TIER_OUT,
    Finding,
    FindingKind,
    awaited,
    findings,
)
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import NodeState, TierRef, TierState

# While anything is broken, replicas may be incomplete for as long as it stays broken.
OF_REPLICAS = frozenset(
    {
        FindingKind.LACKS_COPIES,
        FindingKind.AT_RISK,
        FindingKind.NO_ROOM,
        FindingKind.OUT_OF_SYNC,
        FindingKind.MOVING,
    }
)


@dataclass(frozen=True, slots=True)
class Faults:
    """``dead``: the nodes that do not run. ``failed``: the failed tiers of those that do."""

    dead: frozenset[str] = frozenset()
    failed: frozenset[TierRef] = frozenset()

    @classmethod
    def of(cls, dead: Iterable[str], failed: Iterable[str]) -> Faults:
        return cls(frozenset(dead), frozenset(map(TierRef.parse, failed)))

    def explain(self, finding: Finding) -> bool:
        if finding.kind in TIER_OUT:
            return finding.subject in map(str, self.failed)
        if finding.kind in OF_REPLICAS:
            return bool(self.dead or self.failed)
        if finding.kind in (FindingKind.NO_TIER, FindingKind.SYNCING):
            return any(ref.node == finding.subject for ref in self.failed)
        return finding.kind is FindingKind.NODE_DOWN and finding.subject in self.dead


def pending_at(admin: Admin, running: Mapping[str, str], faults: Faults) -> list[str]:
    """Ask the ``running`` nodes, given with their addresses, what is `pending`. Failed tiers are
    probed meanwhile: without traffic, a node would notice only at its next routine probe."""
    try:
        tier_map = admin.hello()
        statuses = {node: admin.status_of(address) for node, address in running.items()}
        view = View(tier_map, {node: one for node, one in statuses.items() if one is not None})
        for ref in _untripped(view, faults):
            admin.probe(ref.node, str(ref.tier))
    except (Unavailable, DeadlineExceeded, UnknownRef) as error:
        return [str(error)]
    return pending(view, len(running) + len(faults.dead), faults)


def pending(view: View, nodes: int, faults: Faults) -> list[str]:
    """What has yet to happen, in sentences. Without faults it is what `status --wait` waits for."""
    if 2 * len(faults.dead) >= nodes:  # nothing can be decided, so only the nodes themselves react
        noticed = ["the loss of the quorum has not been noticed"] if view.has_quorum else []
        return noticed + [f"{ref} is still in use" for ref in _untripped(view, faults)]
    up = {member.id for member in view.map.members if member.state is NodeState.UP}
    # `status --wait` does without a disk that has left the placement, but a healed one must return.
    found = dict.fromkeys([*awaited(view), *(f for f in findings(view) if f.kind in TIER_OUT)])
    return [
        *(f"{node} is still UP" for node in sorted(faults.dead & up)),
        *(f"{ref} is still in service" for ref in faults.failed if not _is_out(view, ref)),
        *(finding.text for finding in found if not faults.explain(finding)),
    ]


def _untripped(view: View, faults: Faults) -> list[TierRef]:
    """The failed tiers that their nodes still trust."""
    return [ref for ref in faults.failed if not view.tier(ref.node, ref.tier).is_tripped]


def _is_out(view: View, ref: TierRef) -> bool:
    """A tier stays merely suspect if the guard refuses to mark one more as DOWN."""
    member = view.map.member(ref.node)
    record = member.tier(ref.tier) if member else None
    return record is not None and (record.state is TierState.DOWN or bool(record.suspect))
