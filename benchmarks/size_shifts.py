"""A node's memory while the sizes of its entries shift, beside the documented formula (Linux).

    python benchmarks/size_shifts.py [SHIFT ...] [--hot 128] [--warm 32] [--nodes 3] [--keys]

Memory is filled with entries of one size. Then entries of another size displace them, all but some
that stay popular. Prints the resident memory of a node with its cold process, in MB: before the
shift, at its highest, and once it has settled. Also the longest wait of another client's GET after
the last write, and how many entries were lost. docs/decisions/0048.
"""

from __future__ import annotations

import argparse
import os
import random
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from servers import cluster_of, make_keys, resident, server

from tiercluster import Client

# The memory formula of docs/deployment.md.
FIXED_MB = 110
HOT_FACTOR = 1.9
WARM_FACTOR = 1.15

ENTRY_BYTES = 270  # what hot counts beside key and value
BATCH_BYTES = 2**19
READS = 6  # of the popular entries, during the shift
MIB = 2**20


class Shift(NamedTuple):
    """The bytes of the values before and after, and the share of the first that stay popular."""

    before: range
    after: range
    popular: float
    key_bytes: int = 10  # of the first


def exactly(size: int) -> range:
    return range(size, size + 1)


SHIFTS = {
    "small-large": Shift(exactly(200), exactly(20_000), 0.02),
    "small-large-dense": Shift(exactly(200), exactly(20_000), 0.3),
    "pooled-large": Shift(exactly(470), exactly(20_000), 0.02),  # fills CPython's pools most
    "mixed-large": Shift(range(10, 1000), range(5000, 50_000), 0.1),
    "medium-large": Shift(exactly(1500), exactly(50_000), 0.25),
    "large-small": Shift(exactly(20_000), exactly(200), 0.02),
    "medium-small": Shift(exactly(2000), exactly(100), 0.3),
    "small-small": Shift(exactly(100), exactly(400), 0.1),
    "keys-large": Shift(exactly(8), exactly(20_000), 0.05, key_bytes=200),
}


def resident_mb(pids: Sequence[int]) -> float:
    """Of the largest of these nodes, with its cold process."""

    def with_children(pid: int) -> int:
        lists = Path(f"/proc/{pid}/task").glob("*/children")
        return resident(pid) + sum(resident(int(c)) for of in lists for c in of.read_text().split())

    return max(map(with_children, pids)) / 1e6


@contextmanager
def sampled(pids: Sequence[int]) -> Iterator[list[float]]:
    samples = [resident_mb(pids)]
    is_over = threading.Event()

    def sample() -> None:
        while not is_over.wait(0.1):
            samples.append(resident_mb(pids))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        is_over.set()
        thread.join()


def batches(
    name: str, key_bytes: int, sizes: range, total_bytes: float
) -> Iterator[dict[str, bytes]]:
    cost = key_bytes + sizes[len(sizes) // 2] + ENTRY_BYTES
    rng = random.Random(1)
    each = BATCH_BYTES // cost
    for first in range(0, int(total_bytes / cost), each):
        keys = (f"{name}{number}".ljust(key_bytes) for number in range(first, first + each))
        yield {key: os.urandom(rng.choice(sizes)) for key in keys}


def longest_get_ms(client: Client, key: str, seconds: float) -> float:
    longest_s = 0.0
    until = time.monotonic() + seconds
    while (began := time.monotonic()) < until:
        client.get(key)
        longest_s = max(longest_s, time.monotonic() - began)
        time.sleep(0.01)
    return longest_s * 1000


def play(shift: Shift, client: Client, pids: Sequence[int], args: argparse.Namespace) -> str:
    share = MIB * (args.nodes / 2 if args.nodes > 2 else args.nodes)  # two nodes hold each entry
    first: list[str] = []
    for batch in batches("a", shift.key_bytes, shift.before, args.hot * share):
        client.set_many(batch)
        first += batch
    popular = random.Random(2).sample(first, int(len(first) * shift.popular))
    written = len(first)
    total_bytes = 1.2 * (args.hot + args.warm) * share
    with sampled(pids) as samples:
        for number, batch in enumerate(batches("b", 10, shift.after, total_bytes)):
            if number % (total_bytes // BATCH_BYTES // READS) == 0:
                client.get_many(popular)
            client.set_many(batch)
            client.get_many(batch)
            written += len(batch)
        wait_ms = longest_get_ms(client, popular[0], args.settle)
    held = sum(tier.entries for tier in client.tiers())
    lost = written * (2 if args.nodes > 2 else 1) - held
    return f"{samples[0]:>7.0f} {max(samples):>8.0f} {samples[-1]:>8.0f} {wait_ms:>7.0f} {lost:>5}"


def measure(shift: Shift, args: argparse.Namespace) -> str:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        keys = make_keys(Path(directory, "keys")) if args.keys else None
        flags = [f"--hot={args.hot}MiB", f"--warm={args.warm}MiB", f"--cold={8 * args.hot}MiB"]
        flags += [f"--credentials={keys}"] if keys else []
        nodes = cluster_of(args.nodes, Path(directory), *flags)
        pids = [stack.enter_context(server(node.command, node.port)) for node in nodes]
        with Client(nodes[0].address, serializer="bytes", timeout=30, credentials=keys) as client:
            while len(client.tiers()) < 3 * args.nodes:
                time.sleep(0.1)
            return play(shift, client, pids, args)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("shifts", nargs="*", metavar="SHIFT", help=", ".join(SHIFTS))
    parser.add_argument("--hot", type=int, default=128, help="MiB")
    parser.add_argument("--warm", type=int, default=32, help="MiB")
    parser.add_argument("--nodes", type=int, default=1, choices=(1, 2, 3))
    parser.add_argument("--keys", action="store_true", help="with keys, and so with TLS")
    parser.add_argument("--settle", type=float, default=10.0, help="seconds")
    args = parser.parse_args()
    if unknown := set(args.shifts) - SHIFTS.keys():
        parser.error(f"no such shift: {min(unknown)}")
    tiers_mib = HOT_FACTOR * args.hot + WARM_FACTOR * args.warm
    print(f"the formula: {FIXED_MB + tiers_mib * MIB / 1e6:.0f} MB")
    print(f"{'shift':<18} {'before':>7} {'highest':>8} {'settled':>8} {'get ms':>7} {'lost':>5}")
    for name in args.shifts or SHIFTS:
        print(f"{name:<18} {measure(SHIFTS[name], args)}", flush=True)


if __name__ == "__main__":
    main()
