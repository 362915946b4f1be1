"""Miss ratios of whole nodes on real key traces, beside LRU and Belady's rule in as many bytes.

    python benchmarks/hierarchy.py TRACE... [--share 0.1] [--nodes 1] [--ttl SECONDS] [--requests N]

A trace has one key a line, ``*.keys.gz``. Each miss is stored. Values do not compress, and their
sizes differ by a factor of 7. The tiers hold ``--share`` of them, in the proportions of the
defaults; several nodes keep each value twice. With ``--ttl`` every second key expires. With sizes,
Belady's rule (evict what is needed last) is near the optimum, not at it.

With `pip install libcachesim`, and without ``--ttl``, its policies are played too.
"""

from __future__ import annotations

import argparse
import gzip
import heapq
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from zlib import crc32

from bulk_load import cluster
from tiers import MiB, noise

from tiercluster import Client
from tiercluster.client.admin import Admin

MEMORY_MIB = 4  # each, for hot and for warm
COLD_MIB = 16
PUBLISHED = ("ARC", "S3FIFO", "LIRS", "WTinyLFU", "GDSF")


@dataclass
class Play:
    """A sequence of requests that is replayed against each cache.

    Attributes:
        times: When the nodes were asked for each key, so that keys expire alike in all caches.
    """

    keys: list[bytes]
    room_bytes: int
    mean_bytes: float
    ttl: float | None
    times: list[float] = field(default_factory=list)

    def size(self, key: bytes) -> int:
        return int(self.mean_bytes * (1 + crc32(key) % 7) / 4)

    def ttl_of(self, key: bytes) -> float | None:
        return self.ttl if crc32(key) % 2 else None


def read_trace(path: Path) -> list[bytes]:
    with gzip.open(path, "rb") as lines:
        return [line.strip() for line in lines]


def of_ranks(play: Play, ranks: Sequence[int]) -> float:
    """Of a cache that evicts the entry whose latest request has the lowest rank."""
    held: dict[bytes, int] = {}
    expires: dict[bytes, float] = {}
    order: list[tuple[int, bytes]] = []
    misses = size = 0
    for key, rank, now in zip(play.keys, ranks, play.times, strict=True):
        if key not in held or expires[key] <= now:
            misses = misses + 1
            size = size + play.size(key) * (key not in held)
            expires[key] = now + (play.ttl_of(key) or math.inf)
        held[key] = rank
        heapq.heappush(order, (rank, key))
        while size > play.room_bytes:
            lowest, victim = heapq.heappop(order)
            if held.get(victim) == lowest:
                del held[victim]
                size -= play.size(victim)
    return misses / len(play.keys)


def by_next_request(keys: list[bytes]) -> list[int]:
    """Belady's ranks."""
    following: dict[bytes, int] = {}
    ranks = []
    for at in reversed(range(len(keys))):
        ranks.append(-following.get(keys[at], len(keys)))
        following[keys[at]] = at
    return ranks[::-1]


def of_published(play: Play, policy: str) -> float:
    library = import_module("libcachesim")
    cache = getattr(library, policy)(play.room_bytes, hashpower=16)
    request = library.Request()
    numbers: dict[bytes, int] = {}
    misses = 0
    for key in play.keys:
        request.obj_id = numbers.setdefault(key, len(numbers) + 1)
        request.obj_size = play.size(key)
        misses += not cache.get(request)
    return misses / len(play.keys)


def of_nodes(play: Play, nodes: int) -> tuple[float, float]:
    """The miss ratio, and the bytes written to one node's disk for each that was read from it."""
    misses = 0
    with cluster(nodes, MEMORY_MIB, COLD_MIB) as address, Admin(address) as admin:
        with Client(address, serializer="bytes", timeout=20) as cache:
            for key in play.keys:
                play.times.append(time.monotonic())
                if cache.get(key) is None:
                    misses += 1
                    cache.set(key, noise(crc32(key), play.size(key)), ttl=play.ttl_of(key))
        said = admin.status_of(address)
    assert said is not None
    written = said.counters["cold_bytes_written"]
    read = said.counters["cold_bytes_read"]
    return misses / len(play.keys), written / max(read, 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("traces", type=Path, nargs="+")
    parser.add_argument("--share", type=float, default=0.1, help="of the distinct keys")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--ttl", type=float, help="seconds")
    parser.add_argument("--requests", type=int, help="play only the first ones")
    given = parser.parse_args()
    published = PUBLISHED if find_spec("libcachesim") and not given.ttl else ()
    heads = ("trace", "tiercluster", "LRU", *published, "Belady", "written to disk / read")
    print("| " + " | ".join(heads) + " |\n" + "| --- " * len(heads) + "|")
    room = (2 * MEMORY_MIB + COLD_MIB) * MiB * given.nodes // min(given.nodes, 2)
    for path in given.traces:
        trace = read_trace(path)
        keys = trace[: given.requests]
        play = Play(keys, room, room / (len(set(trace)) * given.share), given.ttl)
        ours, written = of_nodes(play, given.nodes)
        lru = of_ranks(play, range(len(keys)))
        best = of_ranks(play, by_next_request(keys))
        ratios = (ours, lru, *(of_published(play, policy) for policy in published), best)
        cells = (path.name.split(".")[0], *(f"{ratio:.3f}" for ratio in ratios), f"{written:.1f}")
        print("| " + " | ".join(cells) + " |", flush=True)


if __name__ == "__main__":
    main()
