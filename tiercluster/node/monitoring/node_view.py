"""The state that a node shows over HTTP, as one frozen value published by the control worker."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from tiercluster.cluster.protocol.node_status import NodeStatus
from tiercluster.node.common.messages import ConsensusReport, ServingChanged, ShardStats
from tiercluster.node.monitoring.health.findings import Finding, findings
from tiercluster.node.monitoring.health.view import View, node_status
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import Event, TierMap


@dataclass(frozen=True, slots=True)
class NodeView:
    """A snapshot of this node's state, which other threads can read without a lock."""

    node: str
    ready: bool  # a barrier succeeded and this incarnation is in the map
    serving: bool
    serving_reason: str
    map: TierMap
    leader_status: ConsensusReport
    stats: ShardStats | None
    counters: tuple[tuple[str, int], ...] = ()  # of the control worker
    events: tuple[Event, ...] = ()  # the last committed changes, oldest first
    is_in_minority: bool = False
    handoff_s: float | None = None
    awaits_disk: bool = False
    settings: NodeSettings = field(default_factory=NodeSettings)

    def combined_with(
        self, others: Mapping[str, NodeStatus], unasked: frozenset[str] = frozenset()
    ) -> View:
        """Combine this node's status with those of other members, for the health checks.

        Args:
            others: The statuses of the other members that answered, by id.
            unasked: The members whose status is missing only because it was not requested.
        """
        # A node that is not ready yet is shown as "starting", even if it could already serve.
        is_starting = self.serving and not self.ready
        serving = ServingChanged(
            serving=self.serving and self.ready,
            reason="starting" if is_starting else self.serving_reason,
            map_version=self.map.version,
            is_in_minority=self.is_in_minority,
            handoff_s=self.handoff_s,
            awaits_disk=self.awaits_disk,
        )

        own_status = node_status(self.settings, self.map, self.leader_status, serving, self.stats)
        return View(self.map, statuses={**others, self.node: own_status}, unasked=unasked)

    def findings(self) -> list[Finding]:
        """Return the health problems that this node can detect without asking other members."""
        other_nodes = frozenset(member.id for member in self.map.members) - {self.node}
        return findings(self.combined_with(others={}, unasked=other_nodes))
