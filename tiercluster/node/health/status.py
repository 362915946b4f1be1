"""A node's status, from what its shard and its control worker know."""

from __future__ import annotations

from tiercluster.cluster.node_status import NodeStatus, TierReport
from tiercluster.node.latency import Pace
from tiercluster.node.messages import LeaderKnown, ServingChanged, ShardStats
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import TIERS, Tier, TierMap


def node_status(
    settings: NodeSettings,
    tier_map: TierMap,
    consensus: LeaderKnown,
    serving: ServingChanged,
    stats: ShardStats | None,
) -> NodeStatus:
    """All but the facts of the process. ``stats`` is None until the shard has reported any."""
    return NodeStatus(
        id=settings.id,
        cluster=tier_map.cluster,
        version=tier_map.version,
        ring_version=tier_map.ring_version,
        digest=tier_map.digest,
        replicas=tier_map.replicas,
        raft=settings.raft_address,
        leader=consensus.leader,
        quorum=consensus.quorum and consensus.is_first_hand,
        hears_quorum=consensus.quorum,
        voting=consensus.voting,
        note=consensus.note,
        other_voters=consensus.other_voters,
        digest_mismatches=consensus.digest_mismatches,
        failed_frames=consensus.failed_frames,
        serving=serving.serving,
        serving_reason=serving.reason,
        is_alone=serving.is_alone,
        tiers=_tiers(stats, consensus.latched) if stats else (),
        counters=dict(stats.counters) if stats else {},
        allows_faults=settings.allow_faults,
        on_quorum_loss=settings.on_quorum_loss,
        write_ack=settings.write_ack,
    )


def _tiers(stats: ShardStats, latched: tuple[Tier, ...]) -> tuple[TierReport, ...]:
    return tuple(
        TierReport(
            tier=str(tier),
            entries=figures.entries,
            bytes=figures.bytes,
            capacity_bytes=figures.capacity_bytes,
            hits=figures.hits,
            misses=figures.misses,
            breaker=breaker,
            note=figures.note,
            latched=tier in latched,
            reads_p95_s=_p95(reads),
            writes_p95_s=_p95(writes),
        )
        for tier, figures, breaker, (reads, writes) in zip(
            TIERS, stats.tiers, stats.breakers, stats.paces, strict=True
        )
    )


def _p95(pace: Pace) -> float | None:
    return pace.p95_s if pace.operations else None
