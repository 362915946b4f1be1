"""The cluster at one moment: the tier map, and the status of each node that answered."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from tiercluster.cluster.node_status import NodeStatus, TierReport
from tiercluster.node.refill_status import RefillStatus
from tiercluster.tiermap import Tier, TierMap

_SILENCE = NodeStatus()


@dataclass(frozen=True, slots=True)
class View:
    """``statuses``: by node. The map includes the members that have LEFT."""

    map: TierMap
    statuses: Mapping[str, NodeStatus] = field(default_factory=dict)

    @property
    def version(self) -> int:
        """The newest version of the map that anybody has."""
        return max([self.map.version, *(status.version for status in self.statuses.values())])

    @property
    def has_quorum(self) -> bool:
        return bool(self._witnesses())

    @property
    def leader(self) -> str | None:
        """None without a quorum, although a member that is cut off remembers the last leader."""
        knowing = [status for status in self._witnesses() if status.leader]
        return max(knowing, key=lambda status: status.version).leader if knowing else None

    def _witnesses(self) -> list[NodeStatus]:
        """The nodes whose word counts that there is a quorum. A follower only knows what it was
        told a moment ago, so it counts only in place of a member that did not answer."""
        is_any_unheard = any(m.raft and m.id not in self.statuses for m in self.map.present)
        statuses = self.statuses.values()
        return [one for one in statuses if one.quorum or (one.hears_quorum and is_any_unheard)]

    @property
    def absent(self) -> list[str]:
        """The first voters that have never joined."""
        return [node for node, _ in self.map.raft_voters if self.map.member(node) is None]

    def tier(self, node: str, tier: Tier) -> TierReport:
        """What the node says about this tier; all zeros if it did not answer."""
        return self.statuses.get(node, _SILENCE).tier(tier)

    def refill(self, node: str) -> RefillStatus:
        return RefillStatus.of(self.statuses.get(node, _SILENCE).counters)
