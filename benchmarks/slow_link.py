"""Reads over a slow link, beside Redis: `python benchmarks/slow_link.py [--ms 40 150] [--mbit 50]`.

Each server is behind a tunnel of its own, such as `ssh -L` makes, with the same delay and rate. The
clients are connected, and take turns. A row has the best time of each.

Needs redis-server on the PATH, and `pip install 'tiercluster[bench]'`.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from redis import Redis
from servers import free_port, server, start_command

from tiercluster import Client
from tiercluster.common.addresses import split
from tiercluster.common.units import parse_size

sys.path.append(str(Path(__file__).parents[1]))
from tests.harness.tunnel import DOWN, Tunnel

SIZES = ("10", "1MiB", "7MiB", "12MiB", "40MB")


def seconds_of(read: Callable[[], object], value: bytes) -> float:
    began = time.perf_counter()
    if read() != value:
        raise SystemExit("a wrong value was read")
    return time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ms", type=float, nargs="+", default=[40, 150])
    parser.add_argument("--mbit", type=float, default=50)
    parser.add_argument("--sizes", nargs="+", default=SIZES)
    parser.add_argument("--rounds", type=int, default=2)
    given = parser.parse_args()
    values = {size: os.urandom(parse_size(size)) for size in given.sizes}
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        ours = free_port()
        theirs = free_port()
        stack.enter_context(server(start_command(Path(folder), ours, "--hot", "256MiB"), ours))
        stack.enter_context(server(["redis-server", "--port", str(theirs), "--save", ""], theirs))
        with Client(f"127.0.0.1:{ours}", timeout=30) as cache, Redis(port=theirs) as redis:
            for key, value in values.items():
                cache.set(key, value)
                redis.set(key, value)
        print("round trip      size  tiercluster     Redis  ratio  copies on the wire")
        for ms in given.ms:
            link = partial(Tunnel, round_trip_s=ms / 1000, bytes_per_s=given.mbit * 1e6 / 8)
            with link(f"127.0.0.1:{ours}") as our_link, link(f"127.0.0.1:{theirs}") as their_link:
                compare(our_link, their_link, values, given.rounds)


def compare(ours: Tunnel, theirs: Tunnel, values: dict[str, bytes], rounds: int) -> None:
    with Client(ours.address) as cache, Redis(*split(theirs.address), socket_timeout=60) as redis:
        cache.ping()
        redis.ping()
        for key, value in values.items():
            before = ours.carried[DOWN]
            reads = partial(cache.get, key), partial(redis.get, key)
            times = [[seconds_of(read, value) for read in reads] for _ in range(rounds)]
            our_s, their_s = map(min, zip(*times, strict=True))
            copies = (ours.carried[DOWN] - before) / rounds / len(value)
            print(
                f"{ours.round_trip_s * 1000:7.0f} ms {key:>9} {our_s:10.2f} s {their_s:7.2f} s "
                f"{our_s / their_s:6.2f}" + (f" {copies:7.2f}" if len(value) > 2**16 else "")
            )


if __name__ == "__main__":
    main()
