"""Miss ratios of the eviction policies on real key traces, beside those of reference policies.

    python benchmarks/policies.py DIRECTORY [--sizes 0.01,0.1]
    python benchmarks/policies.py --memory

DIRECTORY holds traces: one key a line, ``*.keys.gz``. All objects have the same size. ``--memory``
measures what an entry costs beside its key and value.
"""

from __future__ import annotations

import argparse
import gzip
import tracemalloc
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path

from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.settings import TierSettings
from tiercluster.node.store.entries.store import Directory
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.node.store.tiers.eviction import S3Fifo
from tiercluster.node.store.tiers.hot import HotTier

ENTRIES = 200_000  # for --memory


def read_trace(path: Path) -> list[bytes]:
    with gzip.open(path, "rb") as lines:
        return [line.strip() for line in lines]


def lru_miss_ratio(keys: list[bytes], capacity: int) -> float:
    cached = lru_cache(capacity)(len)
    for key in keys:
        cached(key)
    return cached.cache_info().misses / len(keys)


def miss_ratio(keys: list[bytes], capacity: int) -> float:
    """Each miss brings the key in."""
    policy, misses = S3Fifo(), 0
    rows: dict[bytes, int] = {}
    for key in keys:
        if key in rows:
            policy.hit(rows[key])
            continue
        misses += 1
        if policy.count and policy.count >= capacity:
            policy.remove(rows.pop(policy.keys[policy.victim()]))
        rows[key] = policy.add(key, 1)
    return misses / len(keys)


POLICIES = {"LRU": lru_miss_ratio, "S3-FIFO": miss_ratio}


def rows(directory: Path, shares: list[float]) -> Iterator[tuple[str, int, list[float]]]:
    for path in sorted(directory.glob("*.keys.gz")):
        keys = read_trace(path)
        distinct = len(set(keys))
        for share in shares:
            capacity = int(distinct * share)
            yield (
                path.name.split(".")[0],
                capacity,
                [ratio(keys, capacity) for ratio in POLICIES.values()],
            )


def bytes_an_entry() -> float:
    """Memory an entry takes beside its key and value, in a directory and a policy."""
    values = [b"x" * 100 for _ in range(ENTRIES)]
    keys = [b"\0key-%08d" % number for number in range(ENTRIES)]
    payload = sum(map(len, keys)) + sum(map(len, values))
    del keys, values
    tracemalloc.start()
    hot = HotTier(TierSettings(2**30, 5))
    buckets = Directory(hot).rows
    for number in range(ENTRIES):
        key, value = b"\0key-%08d" % number, b"%0100d" % number
        buckets[slot_of(key)][key] = hot.put(0, key, number, 0, NEVER, value, 0, 0)
    taken, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return (taken - payload) / ENTRIES


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path, nargs="?")
    parser.add_argument("--sizes", default="0.01,0.1", help="shares of the distinct keys")
    parser.add_argument("--memory", action="store_true")
    args = parser.parse_args()
    if args.memory:
        print(f"an entry takes {bytes_an_entry():.0f} bytes beside its key and value")
    if args.directory is None:
        return
    print(f"{'trace':14}{'size':>7}" + "".join(f"{name:>12}" for name in POLICIES))
    shares = [float(share) for share in args.sizes.split(",")]
    for name, capacity, ratios in rows(args.directory, shares):
        print(f"{name:14}{capacity:>7}" + "".join(f"{ratio:>12.4f}" for ratio in ratios))


if __name__ == "__main__":
    main()
