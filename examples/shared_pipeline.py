"""Four workers share a cached pipeline of DataFrames while a node dies.

pip install '.[pandas]'
python examples/shared_pipeline.py     # starts three nodes, and stops them at the end

Every worker asks for every month's revenue. Only one worker computes each step, and the others wait
for its result. The nodes use ports from 7701 upwards, unless you set the environment variable PORT.
"""

from __future__ import annotations

import multiprocessing
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import numpy
import pandas

from tiercluster import Client

PORT = int(os.environ.get("PORT", "7701"))
NODES = ",".join(f"127.0.0.1:{PORT + i}" for i in range(3))
MONTHS = (1, 2, 3)
WORKERS = 4
ROWS = 600_000  # 14 MB a month

cache = Client(NODES, timeout=30)


@cache.cached(ttl=3600, lock=True)
def trips(month: int) -> pandas.DataFrame:
    announce(f"trips({month})")
    time.sleep(2)  # a slow query
    random = numpy.random.default_rng(month)
    km = random.exponential(4, ROWS)
    return pandas.DataFrame({"zone": random.integers(1, 5, ROWS), "km": km, "fare": 3 + 2 * km})


@cache.cached(ttl=3600, lock=True)
def revenue(frame: pandas.DataFrame) -> pandas.Series:
    """Sum the fares by zone. The frame's content is part of the cache key."""
    announce(f"revenue({len(frame):,} trips)")
    return frame[frame.km > 0.5].groupby("zone").fare.sum()


def report(worker: int) -> float:
    months = MONTHS[worker % len(MONTHS) :] + MONTHS[: worker % len(MONTHS)]
    return round(sum(revenue(trips(month)).sum() for month in months), 2)


def announce(step: str) -> None:
    print(f"  process {os.getpid()} computes {step}", flush=True)
    cache.incr("steps", initial=0)


@contextmanager
def cluster() -> Iterator[list[int]]:
    """Run ``tiercluster dev``, and yield the process IDs of its nodes."""
    tiercluster = [sys.executable, "-m", "tiercluster"]
    command = [*tiercluster, "dev", "--port", str(PORT)]
    said = ""
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as dev:
        try:
            while not (line := dev.stdout.readline()).startswith("ready"):
                if not line:
                    sys.exit(f"the cluster did not start:\n{said}")
                said += line
            wait = [*tiercluster, "status", "--wait", "--cluster", NODES]
            subprocess.run(wait, check=True, stdout=subprocess.DEVNULL)
            yield [int(pid) for pid in re.findall(r"pid=(\d+)", said)]
        finally:
            dev.terminate()
            dev.communicate()


def main() -> None:
    with cluster() as nodes, cache, multiprocessing.Pool(WORKERS) as pool:
        print(f"{WORKERS} workers each ask for the revenue of {len(MONTHS)} months", flush=True)
        reports = pool.map_async(report, range(WORKERS))
        while cache.get("steps", 0) < len(MONTHS) and not reports.ready():
            time.sleep(0.05)
        os.kill(nodes[1], signal.SIGKILL)
        print("node n2 is killed", flush=True)
        print(f"all report {set(map(float, reports.get()))}: {cache.get('steps')} steps computed")
        again = pool.map(report, range(WORKERS))
        print(f"and again {set(map(float, again))}: still {cache.get('steps')} steps computed")


if __name__ == "__main__":
    main()
