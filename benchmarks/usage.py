"""What the figures by namespace cost, and how far off they are: `python benchmarks/usage.py`.

Works on the parts of one shard, without sockets or a disk, and measures CPU time. The index is
filled with `--entries` rows of namespaces that differ in size by factors of ten, beside `--others`
small ones. A tenth of the rows have expired, and sizes vary widely. A row takes some 40 bytes.
"""

from __future__ import annotations

import argparse
import gc
import random
import time
import timeit
from collections import Counter

from tiercluster.cluster.protocol.messages import Get, Kind, Request, UsageQuery
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.common.blocks import MAX_ENTRIES, Record
from tiercluster.node.common.effects import Origin
from tiercluster.node.settings import NodeSettings
from tiercluster.node.shard.engine import ShardEngine
from tiercluster.node.store.changes import Batch
from tiercluster.node.store.entries.reads import ReadCounts
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.node.store.tiers.warm import Block
from tiercluster.node.workers.process import GC_THRESHOLDS
from tiercluster.tiermap import MapState, Member, TierMap
from tiercluster.values.keys import namespaced_key

SHARES = {b"large": 0.5, b"medium": 0.05, b"small": 0.005}  # of the entries
TICK_S = 0.01


def cost_of_reads() -> None:
    keys = [namespaced_key(b"sessions", b"user:%d" % n) for n in range(100_000)]
    for size in (1, 100):
        reads = ReadCounts()
        sizes = [1] * size
        gets = [Get(tuple(keys[at : at + size])) for at in range(0, len(keys), size)]

        def note(
            reads: ReadCounts = reads, gets: list[Get] = gets, sizes: list[int] = sizes
        ) -> None:
            for get in gets:
                reads.note(get.keys, sizes)

        seconds = min(timeit.repeat(note, timer=time.process_time, number=1, repeat=5))
        print(f"counting a GET of {size:3} keys: {seconds / len(gets) * 1e6:.2f} us")


def filled(entries: int, others: int) -> tuple[ShardEngine, Counter[bytes], Counter[bytes]]:
    """A shard, and the true entries and bytes of each namespace."""
    shard = ShardEngine(NodeSettings(id="n1"), "t")
    rng = random.Random(1)
    shard.use_map(MapState(TierMap("c", 1, 1, (Member("n1", "h:1"),), "")), 0.0)
    shard.store.set_slots(1, [0] * SLOTS, 0, bytes((1,)) * SLOTS)
    shard.sweep.tick = lambda now: None  # the expired rows stay
    packed = shard.store.packed
    block = Block()
    counts = Counter()
    sizes = Counter()
    block.count = MAX_ENTRIES
    block.live = 2**MAX_ENTRIES - 1
    for name in (*SHARES, *(b"%d" % n for n in range(min(others, 200)))):  # names need no disk
        key = namespaced_key(name, b"hot")
        shard.store.put_hot(Batch.of(Record(key, 1, 1, b""), slot_of(key), NEVER))
    names = [*SHARES, b""]
    weights = [*SHARES.values(), 1 - sum(SHARES.values())]
    for first in range(0, entries, MAX_ENTRIES):
        shard.store.log.add(number := packed.numbers.next(), shard.store.log.reserve(1), block)
        for at, name in enumerate(rng.choices(names, weights, k=MAX_ENTRIES)):
            key = namespaced_key(name or b"%d" % rng.randrange(others), b"%d" % (first + at))
            size = min(20 + int(rng.lognormvariate(6, 1.5)), 2**23)
            is_alive = at % 10 > 0
            address = number * MAX_ENTRIES + at
            packed.index.put(key, slot_of(key), address, NEVER if is_alive else 0.0, size)
            counts[name] += is_alive
            sizes[name] += is_alive * size
    return shard, counts, sizes


def cost_of_a_count(entries: int, others: int) -> None:
    shard, counts, sizes = filled(entries, others)
    query = Request(Kind.USAGE, 1, 1, 0, bytes(8), False, UsageQuery(recount=True))
    now = 1.0
    turns = []
    shard.handle(query, Origin(b"", 1, Kind.USAGE), now)
    while shard.usage(now).is_counting:
        now = now + TICK_S
        began = time.process_time()
        shard.tick(now)
        turns.append(time.process_time() - began)
    print(
        f"counting {entries:,} entries: {sum(turns):.2f} s in {len(turns)} turns, "
        f"the longest {max(turns) * 1000:.1f} ms"
    )
    held = {usage.namespace: usage for usage in shard.usage(now).held}
    for name, share in SHARES.items():
        count = held[name].entries / counts[name]
        size = held[name].size_bytes / sizes[name]
        print(f"  namespace with {share:5.1%}: entries {count - 1:+.1%}, bytes {size - 1:+.1%}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--others", type=int, default=1, help="namespaces beside the three")
    asked = parser.parse_args()
    gc.freeze()  # as a node does
    gc.set_threshold(*GC_THRESHOLDS)
    cost_of_reads()
    cost_of_a_count(asked.entries, asked.others)


if __name__ == "__main__":
    main()
