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
REPLICA_FINDINGS = frozenset(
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
    """The faults that a test has caused on purpose.

    Attributes:
        dead: The IDs of the nodes that are not running.
        failed: The tiers of running nodes that were made to fail.
    """

    dead: frozenset[str] = frozenset()
    failed: frozenset[TierRef] = frozenset()

    @classmethod
    def of(cls, dead: Iterable[str], failed: Iterable[str]) -> Faults:
        return cls(frozenset(dead), frozenset(map(TierRef.parse, failed)))

    def explain(self, finding: Finding) -> bool:
        """Return whether a reported problem is an expected consequence of these faults."""
        if finding.kind in TIER_OUT:
            return finding.target in self.failed
        if finding.kind in REPLICA_FINDINGS:
            return bool(self.dead or self.failed)
        if finding.kind in (FindingKind.NO_TIER, FindingKind.SYNCING):
            return any(ref.node == finding.subject for ref in self.failed)
        return finding.kind is FindingKind.NODE_DOWN and finding.subject in self.dead


def pending_at(admin: Admin, running: Mapping[str, str], faults: Faults) -> list[str]:
    """Query the cluster, and describe the reactions to the faults that are still outstanding.

    Failed tiers are probed too. Without traffic, a node would notice a failure only at its next
    routine probe.

    Args:
        admin: The connection to the cluster.
        running: The address of each running node, by ID.
        faults: The faults that the test has caused.
    """
    try:
        tier_map = admin.hello()
        statuses = {node: admin.status_of(address) for node, address in running.items()}
        answers = {node: status for node, status in statuses.items() if status is not None}
        view = View(tier_map, answers)

        for ref in _unnoticed_failures(view, faults):
            admin.probe(ref.node, str(ref.tier))
    except (Unavailable, DeadlineExceeded, UnknownRef) as error:
        return [str(error)]

    return pending(view, nodes=len(running) + len(faults.dead), faults=faults)


def pending(view: View, nodes: int, faults: Faults) -> list[str]:
    """List what a test must still wait for until the cluster has reacted to the injected faults.

    ``nodes`` is the size of the cluster. Without faults, this is what `status --wait` waits for.
    """
    has_majority = len(faults.dead) < nodes / 2
    if not has_majority:
        return _pending_without_quorum(view, faults)

    up_nodes = {member.id for member in view.map.members if member.state is NodeState.UP}
    outstanding = [f"{node} is still UP" for node in sorted(faults.dead & up_nodes)]
    for ref in faults.failed:
        if not _is_out_of_service(view, ref):
            outstanding.append(f"{ref} is still in service")

    # `status --wait` ignores a failed disk once other nodes store its data. A test must also wait
    # for a disk that it has healed.
    failed_tiers = [finding for finding in findings(view) if finding.kind in TIER_OUT]
    for finding in dict.fromkeys(awaited(view) + failed_tiers):
        if not faults.explain(finding):
            outstanding.append(finding.text)
    return outstanding


def _pending_without_quorum(view: View, faults: Faults) -> list[str]:
    """List the faults that nodes have yet to notice. The tier map cannot change without quorum."""
    outstanding = []
    if view.has_quorum:
        outstanding.append("the loss of the quorum has not been noticed")
    for ref in _unnoticed_failures(view, faults):
        outstanding.append(f"{ref} is still in use")
    return outstanding


def _unnoticed_failures(view: View, faults: Faults) -> list[TierRef]:
    """Return the failed tiers whose circuit breakers have not opened yet."""
    return [ref for ref in faults.failed if not view.tier(ref.node, ref.tier).is_tripped]


def _is_out_of_service(view: View, ref: TierRef) -> bool:
    """Return whether the tier map shows a tier as DOWN or as suspect.

    A failed tier is only marked as suspect if too many other tiers are already out of service.
    """
    member = view.map.member(ref.node)
    record = member.tier(ref.tier) if member else None
    return record is not None and (record.state is TierState.DOWN or bool(record.suspect))
