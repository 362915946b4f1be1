"""How well `tier drain --dry-run` foresees the hit ratio, on real key traces.

    PYTHONPATH=. python benchmarks/drains.py DIRECTORY [--only multi1,web07]

DIRECTORY holds traces: one key a line, ``*.keys.gz``. Each is read through the real tiers of one
node, without its sockets; hot, warm and cold have room for 5, 10 and 25 % of the keys. Then the
node's sample foresees its hit ratio without each tier. The outcome is what a node has for the same
reads that had that tier drained before them. The difference is in points.
"""

from __future__ import annotations

import argparse
import os
import random
from collections.abc import Iterator
from pathlib import Path

import cbor2
from policies import read_trace

from tests.unit.node.shard_world import World, settings
from tiercluster.cli.forecast.forecast import Forecast, forecast
from tiercluster.cluster.wire import Report
from tiercluster.node.settings import MiB
from tiercluster.node.shard.tier_stats import sampled
from tiercluster.tiermap import TIERS, AdminState, Tier

SHARES = 0.05, 0.10, 0.25  # of the distinct keys that fit into hot, warm and cold
PACKED_BYTES, HOT_BYTES = 40, 280  # that an entry takes beside its value
HOT_MIB = 8  # with far less, one message to the disk is a tenth of a tier
TICK_EACH = 50  # reads
NOISE = random.Random(1).randbytes(2 * MiB)


class Node:
    """One node that nobody has replicas of, and the application that fills it."""

    def __init__(self, distinct: int) -> None:
        hot, warm, cold = (max(1, int(distinct * share)) for share in SHARES)
        self.size = HOT_MIB * MiB // hot - HOT_BYTES
        packed = self.size + PACKED_BYTES
        self.world = World(settings(HOT_MIB * MiB, warm * packed, cold * packed), is_alone=True)

    def play(self, keys: list[bytes]) -> None:
        world = self.world
        for number, key in enumerate(keys):
            name = key.decode()
            if world.get(name) is None:
                start = random.Random(key).randrange(MiB)
                world.store(name, NOISE[start : start + self.size])
            world.answers.clear()
            if number % TICK_EACH == 0:
                world.tick()

    def drain(self, tier: Tier) -> None:
        self.world.set_tier(tier, admin=AdminState.DRAINING)
        self.world.tick(0.05, 100)
        self.world.set_tier(tier, admin=AdminState.OUT)

    @property
    def counts(self) -> tuple[int, int]:
        """Hits and misses."""
        read = self.world.shard._read
        return sum(read.hits), read.misses

    def foreseen(self, tier: Tier) -> Forecast | None:
        shard = self.world.shard
        _, said, _ = sampled(shard._read.sample, shard._store, shard._tiering, has_replicas=False)
        assert isinstance(said, Report)
        return forecast(cbor2.loads(said.data), TIERS, tier)


def foreseen_by_sample(keys: list[bytes], distinct: int) -> tuple[int, int, dict[Tier, Forecast]]:
    """The reads that the last sample of this trace has counted, and what it foresees."""
    node, end = Node(distinct), 0
    sample = node.world.shard._read.sample
    for first in range(0, len(keys), TICK_EACH):
        before = sample._last
        node.play(keys[first : first + TICK_EACH])
        if sample._last is not before and sample.last:
            end = min(first + TICK_EACH, len(keys))
            foreseen = {tier: node.foreseen(tier) for tier in TIERS}
    if sample.last is None:
        return 0, 0, {}
    start = end - sum(sample.last.counts)
    return start, end, {tier: one for tier, one in foreseen.items() if one}


def outcomes(
    keys: list[bytes], distinct: int, start: int, end: int
) -> Iterator[tuple[Tier, float]]:
    """The hit ratio of these reads without each tier; each is tried in a process of its own."""
    node = Node(distinct)
    node.play(keys[:start])
    for tier in TIERS:
        ours, theirs = os.pipe()
        if not os.fork():
            node.drain(tier)
            hits, misses = node.counts
            node.play(keys[start:end])
            hits, misses = node.counts[0] - hits, node.counts[1] - misses
            os.write(theirs, str(hits / (hits + misses)).encode())
            os._exit(0)
        os.close(theirs)
        with os.fdopen(ours) as told:
            yield tier, float(told.read())
        os.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path)
    parser.add_argument("--only", default="", help="names of traces, with commas")
    args = parser.parse_args()
    print(f"{'trace':14}{'drained':8}{'before':>8}{'foreseen':>10}{'outcome':>9}{'points':>8}")
    for path in sorted(args.directory.glob("*.keys.gz")):
        name = path.name.split(".")[0]
        if args.only and name not in args.only.split(","):
            continue
        keys = 2 * read_trace(path)  # once to fill the tiers
        distinct = len(set(keys))
        start, end, foreseen = foreseen_by_sample(keys, distinct)
        if not foreseen:
            print(f"{name:14}has too few reads for a sample")
            continue
        for tier, outcome in outcomes(keys, distinct, start, end):
            before, after = foreseen[tier].now.hit_ratio, foreseen[tier].after.hit_ratio
            print(f"{name:14}{tier:8}{before:8.1%}{after:10.1%}{outcome:9.1%}"
                  f"{100 * (after - outcome):+8.1f}", flush=True)  # fmt: skip


if __name__ == "__main__":
    main()
