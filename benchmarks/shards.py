"""What more shards serve, by CPU time a request: `python benchmarks/shards.py`.

Starts one machine with each number of shards, and asks it from this process: one call at a time,
and 64 gets at once, which the client merges into one message for each shard.

The busiest process limits a machine that has a core for each, so its CPU time a request gives
the most requests a second. That needs no more cores than there are. `all` is the time of all its
shards together, and `client` that of this process. Values of 1 KiB; the lowest of the rounds.

With three shards or more, each write also goes to a replica.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from cpu_cost import cpu_clock
from servers import READY_S

from tiercluster import AsyncClient
from tiercluster.client.admin import Admin

KEYS = 2000
AT_ONCE = 64
VALUE_BYTES = 1024

Call = Callable[[str], Awaitable[object]]


@contextmanager
def machine(shards: int, port: int) -> Iterator[list[int]]:
    """The process ids of its shards, once each has its keys."""
    address = f"127.0.0.1:{port}"
    program = [sys.executable, "-m", "tiercluster"]
    with tempfile.TemporaryDirectory() as data:
        flags = [f"--shards={shards}", f"--listen={address}", f"--data={data}"]
        with subprocess.Popen(
            [*program, "start", *flags], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        ) as supervisor:
            try:
                if not supervisor.stdout or not supervisor.stdout.readline():
                    sys.exit(f"the machine did not start: is --port {port} free?")
                with Admin(address, READY_S) as admin:
                    while (tier_map := admin.hello()).old_ring:
                        time.sleep(0.1)
                    statuses = [admin.status_of(member.address) for member in tier_map.members]
                yield [status.pid for status in statuses if status]
            finally:
                supervisor.terminate()


async def cost(call: Call, at_once: int, count: int, pids: list[int]) -> list[float]:
    """CPU microseconds a request: of the busiest shard, of all, of this process."""

    async def caller(first: int) -> None:
        for i in range(first, count, at_once):
            await call(f"key{i % KEYS}")

    clocks = list(map(cpu_clock, pids))
    before = list(map(time.clock_gettime, clocks))
    ours = time.process_time()
    await asyncio.gather(*map(caller, range(at_once)))
    spent = [time.clock_gettime(clock) - was for clock, was in zip(clocks, before, strict=True)]
    return [s / count * 1e6 for s in (max(spent), sum(spent), time.process_time() - ours)]


async def measure(asked: argparse.Namespace, pids: list[int]) -> dict[str, list[float]]:
    value = os.urandom(VALUE_BYTES)
    found = {}
    async with AsyncClient(f"127.0.0.1:{asked.port}", serializer="bytes", timeout=READY_S) as cache:
        await cache.set_many({f"key{i}": value for i in range(KEYS)})
        verbs: dict[str, tuple[Call, int]] = {
            "get": (cache.get, 1),
            "set": (lambda key: cache.set(key, value), 1),
            f"{AT_ONCE} gets": (cache.get, AT_ONCE),
        }
        for verb, (call, at_once) in verbs.items():
            rounds = range(asked.rounds)
            found[verb] = min([await cost(call, at_once, asked.requests, pids) for _ in rounds])
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--shards", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--requests", type=int, default=10_000, help="in a round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--port", type=int, default=24700)
    asked = parser.parse_args()
    first: dict[str, float] = {}
    print("CPU us a request     busiest      all   client  serves, times the first")
    for shards in asked.shards:
        with machine(shards, asked.port) as pids:
            for verb, (busiest, total, ours) in asyncio.run(measure(asked, pids)).items():
                times = first.setdefault(verb, busiest) / busiest
                figures = f"{busiest:9.1f} {total:8.1f} {ours:8.1f} {times:6.2f}"
                print(f"{verb:7} {shards:3} shards {figures}")


if __name__ == "__main__":
    main()
