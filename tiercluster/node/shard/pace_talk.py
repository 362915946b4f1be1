"""Converts tier latencies to and from the messages that members exchange."""

from __future__ import annotations

from tiercluster.cluster.wire import Paced
from tiercluster.node.latency import Pace
from tiercluster.node.messages import PeerPaced, ShardStats
from tiercluster.tiermap import TIERS, Tier


def told(node: str, incarnation: str, stats: ShardStats, samples: int) -> list[Paced]:
    """One message for each tier with at least ``samples`` operations: an idle cluster is quiet."""
    return [
        Paced(
            node,
            incarnation,
            str(tier),
            int(read.p95_s * 1e6),
            read.operations,
            int(write.p95_s * 1e6),
            write.operations,
        )
        for tier, (read, write) in zip(TIERS, stats.paces, strict=True)
        if max(read.operations, write.operations) >= samples
    ]


def heard(said: Paced) -> PeerPaced:
    """Decode a peer's message; ValueError if its tier is invalid."""
    read, write = Pace(said.read_us / 1e6, said.reads), Pace(said.write_us / 1e6, said.writes)
    return PeerPaced(said.node, said.incarnation, Tier(said.tier), (read, write))
