"""How much of an ordinary disk's rate a job gets, and what small reads feel of it.

One server runs on a disk of 125 MB/s, with the default options. Eight workers store values of one
size, and then fetch them with an empty page cache. The values are random bytes, or a real table.
Plain files on the same disk, written and read by eight `dd`, give the disk's rate. Meanwhile an
application reads small values from the server.
"""

from __future__ import annotations

import math
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from threading import Barrier, Event
from typing import Any

from tiercluster import Client

from .harness.publishing import table
from .harness.rounds import OURS, Comparison, Run, Sample, typical
from .harness.servers import MB, Cluster, Site
from .harness.tables import flights, pickled_bytes
from .harness.throttling import CLOUD, ThrottledDisk, can_throttle

FILES = "Plain files"
WORKERS = 8
TABLE = "pandas table of flights"
RANDOM_BYTES = {
    "250 KB of random bytes": 250_000,
    "4 MB of random bytes": 4 * MB,
    "32 MB of random bytes": 32 * MB,
}
WORKER_BYTES = 32 * MB  # about how much each worker stores
MAX_VALUES = 50  # for each worker
SMALL_BYTES = 30_000
SMALL_VALUES = 4000
SMALL_PAUSE_S = 0.02
COST_S = 60.0


@cache
def client_of(address: str, credentials: Path) -> Client:
    return Client(address, credentials=credentials)


@cache
def value_named(name: str) -> Any:
    return flights() if name == TABLE else os.urandom(RANDOM_BYTES[name])


def work(cluster: Cluster, name: str, count: int, is_write: bool, prefix: str) -> None:
    client = client_of(cluster.addresses[0], cluster.credentials)
    value = value_named(name)
    for number in range(count):
        key = f"{prefix}:{number}"
        if is_write and not client.set(key, value, cost=COST_S):
            raise SystemExit(f"{key} was not stored")
        if not is_write and len(client.get(key, b"")) != len(value):
            raise SystemExit(f"{key} was not kept")


def prepare(cluster: Cluster, name: str, barrier: Barrier) -> None:
    work(cluster, name, count=0, is_write=True, prefix="")
    barrier.wait()  # so that no worker takes two of these tasks


def longest_small_read_s(client: Client, count: int, is_over: Event) -> float:
    longest_s = 0.0
    while not is_over.wait(SMALL_PAUSE_S):
        began = time.monotonic()
        if client.get(f"small:{random.randrange(count)}") is None:
            raise SystemExit("a small value was not kept")
        longest_s = max(longest_s, time.monotonic() - began)
    return longest_s


class Bench:
    """The disk, the server, its workers and the application."""

    def __init__(self, site: Site, small_values: int) -> None:
        self._disk = disk = site.enter_context(ThrottledDisk(site.new_directory() / "disk"))
        flags = "--cold=6GiB", f"--data={disk.path / 'data'}"
        self._cluster = site.start_cluster(1, *flags, launcher=disk.launcher)
        self._client = client_of(self._cluster.addresses[0], self._cluster.credentials)
        site.enter_context(self._client)
        self._workers = site.enter_context(ProcessPoolExecutor(WORKERS, get_context("spawn")))
        self._small_values = small_values
        for number in range(small_values):
            self._client.set(f"small:{number}", os.urandom(SMALL_BYTES), cost=COST_S)

    def ours(self, name: str, size_bytes: int, count: int, number: int) -> Sample:
        def job(is_write: bool) -> None:
            each = partial(work, self._cluster, name, count, is_write)
            list(self._workers.map(each, [f"job:{worker}" for worker in range(WORKERS)]))

        self._prepare_workers(name)
        sample = self._timed(job, size_bytes * count)
        self._client.delete_prefix("job:")
        return sample

    def _prepare_workers(self, name: str) -> None:
        """Have every worker start, connect and make the value, so that none of that is timed."""
        with get_context("spawn").Manager() as manager:
            each = partial(prepare, self._cluster, name)
            list(self._workers.map(each, [manager.Barrier(WORKERS)] * WORKERS))

    def files(self, size_bytes: int, count: int, number: int) -> Sample:
        def job(is_write: bool) -> None:
            def copy(path: Path) -> None:
                ends = (
                    ("if=/dev/zero", f"of={path}") if is_write else (f"if={path}", "of=/dev/null")
                )
                command = *self._disk.launcher, "dd", *ends, f"bs={size_bytes}", f"count={count}"
                subprocess.run(command, check=True, capture_output=True)

            with ThreadPoolExecutor(WORKERS) as threads:
                list(threads.map(copy, paths))

        paths = [self._disk.path / f"file-{worker}" for worker in range(WORKERS)]
        sample = self._timed(job, size_bytes * count)
        for path in paths:
            path.unlink()
        return sample

    def _timed(self, job: Callable[..., None], worker_bytes: int) -> Sample:
        """Run the job's writes and then its reads, each until the disk has done all of the work."""
        sample = {}
        is_over = Event()
        with ThreadPoolExecutor(1) as application:
            longest = application.submit(
                longest_small_read_s, self._client, self._small_values, is_over
            )
            try:
                for name in "store", "fetch":
                    self._disk.drop_cached()
                    began = time.monotonic()
                    job(is_write=name == "store")
                    self._disk.sync()
                    sample[name] = WORKERS * worker_bytes / MB / (time.monotonic() - began)
            finally:
                is_over.set()
        return sample | {"longest_ms": 1000 * longest.result()}


def measure(run: Run) -> dict[str, Comparison]:
    if not can_throttle():
        sys.exit("this benchmark needs root, and the I/O controller of cgroup v1 or v2")
    results = {}
    with Site(run) as site:
        bench = Bench(site, 40 if run.is_quick else SMALL_VALUES)
        for name in run.cases([TABLE, *RANDOM_BYTES]):
            size_bytes = RANDOM_BYTES.get(name) or pickled_bytes(flights())
            count = 1 if run.is_quick else min(math.ceil(WORKER_BYTES / size_bytes), MAX_VALUES)
            load = size_bytes, count
            sides = {OURS: partial(bench.ours, name, *load), FILES: partial(bench.files, *load)}
            results[name] = run.alternate(sides)
    return results


def with_share(speeds: list[float]) -> str:
    """Format the median speed, and that as a multiple of the disk's limit."""
    return f"{typical(speeds)} ({median(speeds) * MB / CLOUD.bytes_per_s:.1f})"


def show(results: dict[str, Comparison]) -> dict[str, str]:
    rows = (
        {
            "Value": size,
            "Storing, MB/s (share)": with_share(sides[OURS]["store"]),
            "`dd` writes, MB/s": typical(sides[FILES]["store"]),
            "Fetching, MB/s (share)": with_share(sides[OURS]["fetch"]),
            "`dd` reads, MB/s": typical(sides[FILES]["fetch"]),
            "Longest small read, ms": typical(sides[OURS]["longest_ms"]),
        }
        for size, sides in results.items()
    )
    return {"disks": table(rows)}
