"""Bulk loads as they come: many writers, large batches, large values. What is kept of them?

    python benchmarks/bulk_load.py [--mb 300]

Each load goes to a new cluster whose disks have room for all of it. Meanwhile another client reads
one key again and again. `kept` is of what was acknowledged; `out` counts nodes and tiers that the
cluster took for dead.
"""

from __future__ import annotations

import argparse
import multiprocessing
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from servers import cluster_of, server
from tiers import noise

from tiercluster import Client
from tiercluster.client.admin import Admin


class Load(NamedTuple):
    nodes: int
    memory_mib: int  # of hot, and of warm
    writers: int
    batch: int
    value_bytes: int


LOADS = (
    Load(1, 4, 16, 100, 1000),
    Load(1, 4, 1, 5000, 1000),
    Load(1, 64, 16, 1000, 1000),
    Load(1, 64, 8, 10, 1_000_000),
    Load(3, 16, 8, 1000, 1000),
    Load(3, 16, 16, 5000, 1000),
)


@contextmanager
def cluster(nodes: int, memory_mib: int, cold_mib: int = 16 * 1024) -> Iterator[str]:
    """The address of a member."""
    size = f"{memory_mib}MiB"
    sizes = ("--hot", size, "--warm", size, "--cold", f"{cold_mib}MiB")
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        for node in cluster_of(nodes, Path(directory), *sizes):
            stack.enter_context(server(node.command, node.port))
        with Admin(node.address, timeout=30) as admin:
            while sum(member.serves for member in admin.hello().members) < nodes:
                time.sleep(0.1)
        yield node.address


def write(address: str, load: Load, count: int) -> tuple[list[int], float]:
    """The numbers of the values that were acknowledged, and the seconds that it took."""
    with Client(address, serializer="bytes", timeout=30) as cache:

        def batch(first: int) -> list[int]:
            numbers = range(first, min(first + load.batch, count))
            refused = set(cache.set_many({str(n): noise(n, load.value_bytes) for n in numbers}))
            return [n for n in numbers if str(n) not in refused]

        began = time.perf_counter()
        with ThreadPoolExecutor(load.writers) as writers:
            stored = [n for some in writers.map(batch, range(0, count, load.batch)) for n in some]
        return stored, time.perf_counter() - began


def kept(cache: Client, sample: list[int], size: int) -> float:
    good = 0
    for first in range(0, len(sample), 20):
        found = cache.get_many(list(map(str, sample[first : first + 20])))
        good += sum(value == noise(int(key), size) for key, value in found.items())
    return good / len(sample)


def measure(load: Load, total_bytes: int) -> tuple[str, ...]:
    count = total_bytes // load.value_bytes
    waits = []
    with (
        cluster(load.nodes, load.memory_mib) as address,
        Client(address, serializer="bytes", timeout=30) as cache,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process,
        Admin(address) as admin,
    ):
        writing = process.submit(write, address, load, count)
        while not writing.done():
            began = time.perf_counter()
            cache.get("another key")
            waits.append(time.perf_counter() - began)
            time.sleep(0.01)
        stored, took_s = writing.result()
        share = kept(cache, stored[:: 1 + count // 10_000], load.value_bytes)
        out = sum(e.from_state == "UP" and e.to_state == "DOWN" for e in admin.events(0))
    rate = f"{len(stored) * load.value_bytes / took_s / 1e6:.0f}"
    return rate, f"{len(stored) / count:.0%}", f"{share:.1%}", str(out), f"{max(waits):.2f} s"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--mb", type=int, default=300, help="of values in each load")
    total_bytes = parser.parse_args().mb * 10**6
    print(
        "| nodes | MiB a tier | writers | batch | bytes | MB/s | acknowledged | kept | out |"
        " longest get |\n" + "| --- " * 10 + "|"
    )
    for load in LOADS:
        cells = (*(f"{figure:,}" for figure in load), *measure(load, total_bytes))
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
