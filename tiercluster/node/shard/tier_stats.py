"""The shard's tier statistics: entries, bytes, hits, breaker, latency, and sampled reads."""

from __future__ import annotations

import cbor2

from tiercluster.cluster.wire import Report, Status
from tiercluster.node.effects import Answered
from tiercluster.node.entries.cold_disk import ColdDisk
from tiercluster.node.entries.cold_queue import ColdQueue
from tiercluster.node.entries.read_sample import ReadSample
from tiercluster.node.entries.reads import ReadVerbs
from tiercluster.node.entries.store import EntryStore
from tiercluster.node.entries.tiering import Tiering
from tiercluster.node.failover.recovery import Recovery
from tiercluster.node.latency import IDLE
from tiercluster.node.messages import ShardStats, TierStats
from tiercluster.node.tiers.entry import COLD, HOT, OVERHEAD_BYTES, WARM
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


def sampled(
    sample: ReadSample, store: EntryStore, tiering: Tiering, has_replicas: bool
) -> Answered:
    """The newest complete sample, if there is one, and how many entries fit into each tier."""
    last = sample.last
    found = {"room": _room(store, *tiering.room_bytes), "replicas": has_replicas}
    if last is not None:
        found |= {
            "reads": last.reads.tobytes(), "share": last.share, "half": last.half,
            "counts": last.counts, "seconds": last.seconds, "earlier": last.earlier.tobytes(),
        }  # fmt: skip
    return Status.OK, Report(cbor2.dumps(found)), b""


def _room(store: EntryStore, hot_bytes: int, warm_bytes: int) -> tuple[float, float, float]:
    """Each tier's capacity in entries of the current average size. Cold packs like warm."""
    hot, warm, disk = store.hot, store.packed.warm, store.packed.disk
    in_hot = hot.size_bytes / hot.policy.count if hot.policy.count else 0.0
    count = warm.blocks.count
    packed = warm.size_bytes / count if count else max(1.0, in_hot - OVERHEAD_BYTES)
    return (
        hot_bytes / (in_hot or packed + OVERHEAD_BYTES),
        warm_bytes / packed,
        disk.capacity / packed,
    )
