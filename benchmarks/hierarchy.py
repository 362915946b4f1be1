"""Miss ratios of a whole node on real key traces, beside LRU and Belady's rule in as many bytes.

    python benchmarks/hierarchy.py TRACE... [--share 0.1] [--requests N]

A trace has one key a line, ``*.keys.gz``. Each miss is stored. Values do not compress, and their
sizes differ by a factor of 7. The tiers hold ``--share`` of them, in the proportions of the
defaults. With sizes, Belady's rule (evict what is needed last) is near the optimum, not at it.
"""

from __future__ import annotations

import argparse
import heapq
from collections.abc import Sequence
from pathlib import Path
from zlib import crc32

from policies import read_trace
from tiers import MiB, loaded, noise

from tiercluster.cluster.client.admin import Admin

HOT_MIB, WARM_MIB, COLD_MIB = 4, 4, 16
ROOM_BYTES = (HOT_MIB + WARM_MIB + COLD_MIB) * MiB


def miss_ratio(keys: list[bytes], sizes: dict[bytes, int], ranks: Sequence[int]) -> float:
    """Of a cache that evicts the entry whose latest request has the lowest rank."""
    held: dict[bytes, int] = {}
    order: list[tuple[int, bytes]] = []
    misses = size = 0
    for key, rank in zip(keys, ranks, strict=True):
        if key not in held:
            misses, size = misses + 1, size + sizes[key]
        held[key] = rank
        heapq.heappush(order, (rank, key))
        while size > ROOM_BYTES:
            lowest, victim = heapq.heappop(order)
            if held.get(victim) == lowest:
                del held[victim]
                size -= sizes[victim]
    return misses / len(keys)


def by_next_request(keys: list[bytes]) -> list[int]:
    """Belady's ranks."""
    following: dict[bytes, int] = {}
    ranks = []
    for at in reversed(range(len(keys))):
        ranks.append(-following.get(keys[at], len(keys)))
        following[keys[at]] = at
    return ranks[::-1]


def of_a_node(keys: list[bytes], sizes: dict[bytes, int]) -> tuple[float, float]:
    """The miss ratio, and the bytes written to the disk for each that was read from it."""
    tiers = f"--hot={HOT_MIB}MiB", f"--warm={WARM_MIB}MiB", f"--cold={COLD_MIB}MiB"
    misses = 0
    with loaded(*tiers) as (node, cache), Admin(node.address) as admin:
        for key in keys:
            if cache.get(key) is None:
                misses += 1
                cache.set(key, noise(crc32(key), sizes[key]))
        said = admin.status_of(node.address)
    assert said is not None
    counters = said["counters"]
    return misses / len(keys), counters["cold_bytes_written"] / max(counters["cold_bytes_read"], 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("traces", type=Path, nargs="+")
    parser.add_argument("--share", type=float, default=0.1, help="of the distinct keys")
    parser.add_argument("--requests", type=int, help="play only the first ones")
    given = parser.parse_args()
    print("| trace | LRU | a node | Belady | written to disk / read |\n" + "| --- " * 5 + "|")
    for path in given.traces:
        trace = read_trace(path)
        mean = ROOM_BYTES / (len(set(trace)) * given.share)
        keys = trace[: given.requests]
        sizes = {key: int(mean * (1 + crc32(key) % 7) / 4) for key in keys}
        lru = miss_ratio(keys, sizes, range(len(keys)))
        best = miss_ratio(keys, sizes, by_next_request(keys))
        ours, written = of_a_node(keys, sizes)
        name = path.name.split(".")[0]
        print(f"| {name} | {lru:.3f} | {ours:.3f} | {best:.3f} | {written:.1f} |", flush=True)


if __name__ == "__main__":
    main()
