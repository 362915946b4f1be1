"""Compares a node's hit ratio after a drain with the forecast. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from tiercluster.cluster.node_status import NodeStatus
from tiercluster.tiermap import Event, TierState

CLOCKS_S = 2.0  # allowed clock skew between two machines


def outcome(history: Iterable[Event], said: NodeStatus, now: float) -> dict[str, Any] | None:
    """``history``: the events of a drained tier; ``said``: its node's status at wall-clock time
    ``now``. None if there was no forecast. ``since`` is None if nothing has been read since the
    drain, or the node has restarted."""
    facts: dict[str, Any] = {}
    drained_at = now
    for event in history:
        if event.to_state in (TierState.DRAINING, TierState.DRAINED):
            facts = (facts if event.to_state == TierState.DRAINED else {}) | dict(event.evidence)
            drained_at = event.time
    if "foreseen_hit_ratio" not in facts:
        return None
    reads, hits = _counts(said)
    is_same = now - said.uptime_s < drained_at + CLOCKS_S
    reads, hits = reads - facts.get("reads", reads), hits - facts.get("hits", hits)
    is_known = is_same and reads > 0
    return {
        "before": facts.get("hit_ratio"),
        "foreseen": facts["foreseen_hit_ratio"],
        "since": round(hits / reads, 4) if is_known else None,
        "reads": reads if is_known else 0,
    }


def _counts(said: NodeStatus) -> tuple[int, int]:
    """A node's reads and hits since it started."""
    hits = sum(tier.hits for tier in said.tiers) + said.count("remote_hits")
    return hits + said.count("misses"), hits


def line(found: Mapping[str, Any]) -> str:
    """The outcome as one line of text."""
    since, reads = found["since"], found["reads"]
    became = f"{since:.1%} in {reads:,} reads since" if reads else "no reads since"
    foreseen = f"{found['before']:.1%} before, {found['foreseen']:.1%} foreseen"
    return f"hit ratio of its node: {foreseen}, {became}"
