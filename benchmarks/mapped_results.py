"""Arrays and frames beside diskcache, joblib and Ray: `python benchmarks/mapped_results.py`.

Prints a Markdown table of milliseconds, each with its ratio to diskcache's time. The stores take
turns, in another order in each round, and a ratio is the median of the rounds' ratios.

    store       a new value, as after a miss. Nobody waits for an fsync
    first read  of that value. For `disk_cache` it includes the download
    hit         a later read. Every page of the array, or of the frame's first column, is touched

    local()     `tiercluster.local`, with its defaults
    disk_cache  a client with that option, of three nodes with two copies and without TLS
    joblib      `dump` and `load`, also with `mmap_mode="r"`, whose arrays are read-only
    Ray         its object store, which is in memory and read-only; left out if it is not installed

Files are in the page cache. Only tiercluster verifies a checksum. Needs `tiercluster[bench]`.
"""

from __future__ import annotations

import argparse
import importlib.util
import random
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import diskcache
import joblib
import numpy
import pandas

import tiercluster
from tiercluster.testing import Cluster

HITS = 5  # in each round
ROOM = 8 * 2**30
ROW_BYTES = 47  # of a frame, roughly
Times = dict[str, dict[str, list[float]]]  # seconds in each round, by operation and store


class Store(NamedTuple):
    put: Callable[[Any], object]
    get: Callable[[], Any]


def by_key(cache: Any) -> Store:
    return Store(partial(cache.set, "result"), partial(cache.get, "result"))


def in_joblib(path: Path, mmap_mode: str | None) -> Store:
    def put(value: Any) -> None:
        path.unlink(missing_ok=True)  # ext4 would flush a file that is overwritten
        joblib.dump(value, path)

    return Store(put, partial(joblib.load, path, mmap_mode))


def in_ray(stack: ExitStack) -> Store:
    import ray

    ray.init(num_cpus=1, object_store_memory=2**31, include_dashboard=False, logging_level="ERROR")
    stack.callback(ray.shutdown)
    held: dict[str, Any] = {}
    return Store(lambda value: held.update(result=ray.put(value)), lambda: ray.get(held["result"]))


def open_stores(stack: ExitStack, root: Path) -> dict[str, Store]:
    enter = stack.enter_context
    cluster = enter(Cluster(flags=[f"--cold={ROOM}"], directory=root / "nodes"))
    stores = {
        "diskcache": by_key(enter(diskcache.Cache(root / "diskcache", size_limit=ROOM))),
        "`local()`": by_key(enter(tiercluster.local(root / "local", cold=ROOM, linger=0))),
        "`disk_cache`": by_key(enter(cluster.client(disk_cache=root / "copies"))),
        "joblib": in_joblib(root / "joblib", None),
        "joblib, mapped": in_joblib(root / "joblib-mapped", "r"),
    }
    return stores | ({"Ray": in_ray(stack)} if importlib.util.find_spec("ray") else {})


def array(size_bytes: int) -> Any:
    return numpy.random.default_rng(0).random(size_bytes // 8)


def frame(size_bytes: int) -> Any:
    rows = numpy.arange(size_bytes // ROW_BYTES)
    cities = pandas.Series(rows * 7919 % 500).map("city number {}".format)
    times = pandas.date_range("2026-01-01", periods=len(rows), freq="s")
    return pandas.DataFrame({"x": array(8 * len(rows)), "id": rows, "time": times, "city": cities})


def touch(value: Any) -> float:
    return numpy.asarray(value["x"] if isinstance(value, pandas.DataFrame) else value)[::512].sum()


def timed_read(store: Store, expected: float) -> float:
    began = time.perf_counter()
    found = touch(store.get())  # which includes freeing the value
    took_s = time.perf_counter() - began
    if found != expected:
        raise SystemExit("a store has returned another value")
    return took_s


def measure(stores: dict[str, Store], value: Any, rounds: int) -> Times:
    times: Times = defaultdict(lambda: defaultdict(list))
    expected = touch(value)
    for number in range(rounds):
        order = random.Random(number).sample(list(stores.items()), len(stores))
        for name, store in order:
            began = time.perf_counter()
            store.put(value)
            times["store"][name].append(time.perf_counter() - began)
            times["first read"][name].append(timed_read(store, expected))
        for name, store in order * HITS:
            times["hit"][name].append(timed_read(store, expected))
    return times


def cell(seconds: list[float], of_diskcache: list[float]) -> str:
    ratio = median(one / other for one, other in zip(seconds, of_diskcache, strict=True))
    return f"{median(seconds) * 1000:,.1f} ({ratio:.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mb", type=int, nargs="+", default=[4, 20, 200], help="sizes of values")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--directory", default="/var/tmp")
    chosen = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=chosen.directory) as root, ExitStack() as stack:
        stores = open_stores(stack, Path(root))
        print("| ms (ratio) |", " | ".join(stores), "|\n|" + " --- |" * (len(stores) + 1))
        for make, mb in [(make, mb) for make in (array, frame) for mb in chosen.mb]:
            for operation, times in measure(stores, make(mb * 10**6), chosen.rounds).items():
                cells = " | ".join(cell(times[name], times["diskcache"]) for name in stores)
                print(f"| {make.__name__} of {mb} MB, {operation} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
