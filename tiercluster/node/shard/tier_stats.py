"""The shard's tier statistics: entries, bytes, hits, breaker and latency."""

from __future__ import annotations

from tiercluster.node.entries.cold_disk import ColdDisk
from tiercluster.node.entries.cold_queue import ColdQueue
from tiercluster.node.entries.reads import ReadVerbs
from tiercluster.node.entries.store import EntryStore
from tiercluster.node.failover.recovery import Recovery
from tiercluster.node.latency import IDLE
from tiercluster.node.messages import ShardStats, TierStats
from tiercluster.node.tiers.entry import COLD, HOT, WARM
from tiercluster.node.tiers.hot import HotTier
from tiercluster.node.tiers.warm import WarmTier


def shard_stats(
    store: EntryStore,
    queue: ColdQueue,
    read: ReadVerbs,
    recovery: Recovery,
    counters: tuple[tuple[str, int], ...],
    now: float,
) -> ShardStats:
    tiers: tuple[HotTier | WarmTier | ColdDisk, ...] = (
        store.hot, store.packed.warm, store.packed.disk,
    )  # fmt: skip
    return ShardStats(
        tiers=tuple(
            # A lookup that ends in a later tier is a miss in this one.
            TierStats(
                entries=store.count(place),
                bytes=tier.size_bytes,
                capacity_bytes=tier.capacity,
                hits=read.hits[place],
                misses=sum(read.hits[place + 1 :]) + read.misses,
                note=recovery.note(place),
            )
            for place, tier in zip((HOT, WARM, COLD), tiers, strict=True)
        ),
        counters=counters,
        breakers=tuple(str(s.breaker.state(now)) for s in store.tier_health.tiers),
        # Hot and warm answer within the request, as fast as the process runs.
        paces=(IDLE, IDLE, queue.paces(now)),
    )
