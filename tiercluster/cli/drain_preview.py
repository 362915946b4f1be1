"""`tier drain --dry-run`: what a drain would do, without doing it. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from tiercluster.cluster.node_status import NodeStatus
from tiercluster.node.health.view import View
from tiercluster.tiermap import (
    TIERS,
    Drain,
    MapState,
    Member,
    OutcomeCode,
    Tier,
    TierRef,
    apply,
    outcome_of,
)
from tiercluster.units import short_size


@dataclass(frozen=True, slots=True)
class Preview:
    """``refused``: why the cluster would not do it; empty if it would. ``goes_to``: the tier that
    takes the entries, or a description of their fate. ``status``: None if the node is silent."""

    ref: TierRef
    refused: str
    goes_to: str
    status: NodeStatus | None

    @property
    def share_of_hits(self) -> float | None:
        """The tier's part of its node's hits since the node started; None if there were none."""
        if self.status is None:
            return None
        hits = sum(tier.hits for tier in self.status.tiers) + self.status.count("remote_hits")
        return round(self.status.tier(self.ref.tier).hits / hits, 4) if hits else None

    def document(self) -> dict[str, Any]:
        """For ``--json``. As in `status`, the counts of a silent node are 0."""
        held = (self.status or NodeStatus()).tier(self.ref.tier)
        return {
            "ref": str(self.ref),
            "refused": self.refused or None,
            "entries": held.entries,
            "bytes": held.bytes,
            "goes_to": self.goes_to,
            "share_of_hits": self.share_of_hits,
        }

    def lines(self) -> list[str]:
        """For people."""
        refusal = [f"the cluster would refuse it: {self.refused}"] if self.refused else []
        ref, node, share = self.ref, self.ref.node, self.share_of_hits
        if self.status is None:
            return [f"nothing was done. {node} does not answer: {ref} cannot be counted", *refusal]
        held = self.status.tier(ref.tier)
        entries = f"{held.entries:,} entries ({short_size(held.bytes)})"
        return [
            f"nothing was done. {ref} has {entries}; they would go to {self.goes_to}",
            f"{node} has had no hits since it started"
            if share is None
            else f"it has answered {share:.1%} of the hits of {node} since that node started",
            *refusal,
        ]


def preview(view: View, member: Member, drain: Drain) -> Preview:
    """Preview the drain of one tier of this member."""
    ref = TierRef(drain.node, drain.tiers[0])
    outcome = outcome_of(apply(MapState(view.map), drain), drain.id)
    refused = outcome.reason if outcome and outcome.code is OutcomeCode.REFUSED else ""
    return Preview(ref, refused, _goes_to(view, member, ref.tier), view.statuses.get(ref.node))


def _goes_to(view: View, member: Member, drained: Tier) -> str:
    for tier in TIERS[TIERS.index(drained) + 1 :]:
        if member.tier(tier).is_usable:
            return f"{member.id}/{tier}"
    return "other nodes, which have copies" if view.map.copies > 1 else "nowhere: they are lost"
