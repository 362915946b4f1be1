"""Results beside diskcache, joblib, Ray and Redis: `python benchmarks/mapped_results.py`.

Prints Markdown tables; `--save` also puts them into docs/benchmarks.md, and redraws the README's
chart. The first has misses and first hits of a cached function, for the results of `everyday.py`.

The second has plain calls with large values: milliseconds, each with its ratio to diskcache's time.
The stores take turns, in another order in each round, and a ratio is the median of the rounds'.

    store       under a new key, as after a miss. Nobody waits for an fsync
    first read  of that value. For `disk_cache` it includes the download
    hit         a later read. Every page of the array, or of the frame's first column, is touched

    local()     `tiercluster.local`, with its defaults
    disk_cache  a client with that option, of three nodes with two copies and without TLS
    joblib      `dump` and `load`, also with `mmap_mode="r"`, whose arrays are read-only
    Ray         its object store, which is in memory and read-only; left out if it is not installed
    Redis       with pickle, without TLS, replica or persistence; left out if it is not installed

The third has the time spent on computing results again, when a store has room for a tenth of
them. The keys are a real trace. Sizes (1 to 10 MB) and costs (0.05 s to 10 min) are invented, and
are added up instead of waited for. Only tiercluster can be told a cost. Ray evicts nothing.

Files are in the page cache. Only tiercluster verifies a checksum, which it need not repeat for most
hits. Needs `tiercluster[bench]`.
"""

from __future__ import annotations

import argparse
import gzip
import importlib.util
import os
import pickle
import random
import re
import shutil
import tempfile
import time
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from datetime import date
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import diskcache
import everyday
import joblib
import numpy
import pandas
import redis
from everyday import Medians, array
from large_results_report import PAGE, ROOT, Bar, Panel, svg, table
from servers import free_port, server

import tiercluster
from tiercluster.testing import Cluster

LOCAL = "`local()`"
LRU = "exact LRU, simulated"
TRACE = ROOT / "tiercluster" / "cli" / "lab" / "demo" / "traces" / "web07.keys.gz"
CHART = ROOT / "docs" / "images" / "mapped-results.svg"
BEGIN = "<!-- mapped_results.py: begin -->"
END = "<!-- mapped_results.py: end -->"
FUNCTIONS = 12  # each with a typical size and cost
HITS = 5  # in each round
REST_S = 6.0  # in which the nodes unlink the files of deleted values
ROOM = 8 * 2**30
ROW_BYTES = 47  # of a frame, roughly
Times = dict[str, dict[str, list[float]]]  # seconds in each round, by operation and store


# --- hits and misses ------------------------------------------------------------------------------


class Store(NamedTuple):
    put: Callable[[str, Any], object]
    get: Callable[[str], Any]
    delete: Callable[[str], object]


def by_key(cache: Any) -> Store:
    return Store(cache.set, cache.get, cache.delete)


def in_joblib(directory: Path, mmap_mode: str | None) -> Store:
    directory.mkdir()
    return Store(
        lambda key, value: joblib.dump(value, directory / key),
        lambda key: joblib.load(directory / key, mmap_mode),
        lambda key: (directory / key).unlink(),
    )


def in_ray(stack: ExitStack) -> Store:
    import ray

    ray.init(num_cpus=1, object_store_memory=2**31, include_dashboard=False, logging_level="ERROR")
    stack.callback(ray.shutdown)
    held: dict[str, Any] = {}
    return Store(
        lambda key, value: held.update({key: ray.put(value)}),
        lambda key: ray.get(held[key]),
        held.pop,
    )


def redis_client(stack: ExitStack, *flags: str) -> redis.Redis:
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", *flags]
    stack.enter_context(server(command, port))
    return stack.enter_context(redis.Redis("127.0.0.1", port, socket_timeout=60))


def pickled(store: Store) -> Store:
    return Store(
        lambda key, value: store.put(key, pickle.dumps(value, 5)),
        lambda key: pickle.loads(store.get(key)),  # noqa: S301 - our own values
        store.delete,
    )


def open_stores(stack: ExitStack, root: Path) -> dict[str, Store]:
    enter = stack.enter_context
    cluster = enter(Cluster(flags=[f"--cold={ROOM}"], directory=root / "nodes"))
    stores = {
        "diskcache": by_key(enter(diskcache.Cache(root / "diskcache", size_limit=ROOM))),
        LOCAL: by_key(enter(tiercluster.local(root / "local", size=ROOM))),
        "`disk_cache`": by_key(enter(cluster.client(disk_cache=root / "copies"))),
        "joblib": in_joblib(root / "joblib", None),
        "joblib, mapped": in_joblib(root / "joblib-mapped", "r"),
    }
    if shutil.which("redis-server"):
        stores["Redis"] = pickled(by_key(redis_client(stack)))
    return stores | ({"Ray": in_ray(stack)} if importlib.util.find_spec("ray") else {})


def frame(size_bytes: int) -> Any:
    return everyday.frame(size_bytes // ROW_BYTES)


def touch(value: Any) -> float:
    return numpy.asarray(value["x"] if isinstance(value, pandas.DataFrame) else value)[::512].sum()


def timed_read(store: Store, key: str, expected: float) -> float:
    began = time.perf_counter()
    found = touch(store.get(key))  # which includes freeing the value
    took_s = time.perf_counter() - began
    if found != expected:
        raise SystemExit("a store has returned another value")
    return took_s


def measure(stores: dict[str, Store], value: Any, rounds: int) -> Times:
    times: Times = defaultdict(lambda: defaultdict(list))
    expected = touch(value)
    keys = [f"result{number}" for number in range(rounds)]
    for number, key in enumerate(keys):
        order = random.Random(number).sample(list(stores.items()), len(stores))
        for name, store in order:
            began = time.perf_counter()
            store.put(key, value)
            times["store"][name].append(time.perf_counter() - began)
            times["first read"][name].append(timed_read(store, key, expected))
        for name, store in order * HITS:
            times["hit"][name].append(timed_read(store, key, expected))
    for store in stores.values():
        list(map(store.delete, keys))
    time.sleep(REST_S)
    return times


# --- a full disk ----------------------------------------------------------------------------------


class Result(NamedTuple):
    key: str
    size_bytes: int
    cost_s: float


def invented(requests: int, seed: int) -> list[Result]:
    keys = gzip.decompress(TRACE.read_bytes()).decode().split()
    drawn = random.Random(seed)
    typical = [(drawn.uniform(6.15, 6.9), drawn.uniform(-1.3, 2.8)) for _ in range(FUNCTIONS)]
    results = {}
    for key in dict.fromkeys(keys[:requests]):
        size, cost = (10 ** (power + drawn.uniform(-0.1, 0.1)) for power in drawn.choice(typical))
        results[key] = Result(key, int(size), cost)
    return [results[key] for key in keys[:requests]]


class Lru:
    """What `joblib.Memory.reduce_size` would keep if it were called after each miss."""

    def __init__(self, room_bytes: int) -> None:
        self._sizes = OrderedDict[str, int]()
        self._free_bytes = room_bytes

    def get(self, key: str) -> int | None:
        if key in self._sizes:
            self._sizes.move_to_end(key)
        return self._sizes.get(key)

    def set(self, key: str, value: bytes) -> None:
        self._sizes[key] = len(value)
        self._free_bytes -= len(value)
        while self._free_bytes < 0:
            self._free_bytes += self._sizes.popitem(last=False)[1]


def recomputing(stack: ExitStack, root: Path, calls: list[Result]) -> dict[str, float]:
    """For each store, the seconds spent on results that had been computed before."""
    room = sum(call.size_bytes for call in set(calls)) // 10
    enter = stack.enter_context
    caches = {
        LOCAL: enter(tiercluster.local(root / "full", size=room)),
        "diskcache": enter(diskcache.Cache(root / "full-diskcache", size_limit=room)),
        LRU: Lru(room),
    }
    if shutil.which("redis-server"):
        limit = "--maxmemory", str(room), "--maxmemory-policy", "allkeys-lru"
        caches["Redis, LRU"] = redis_client(stack, *limit)
    spent = dict.fromkeys(caches, 0.0)
    seen = set()
    noise = os.urandom(10**7)
    for key, size_bytes, cost_s in calls:
        value = noise[:size_bytes]
        for name, cache in caches.items():
            if cache.get(key) is None:
                spent[name] += cost_s * (key in seen)
                cache.set(key, value, **({"cost": cost_s} if name == LOCAL else {}))
        seen.add(key)
    return spent


# --- the report -----------------------------------------------------------------------------------


def cell(seconds: list[float], of_diskcache: list[float]) -> str:
    ratio = median(own / other for own, other in zip(seconds, of_diskcache, strict=True))
    return f"{median(seconds) * 1000:,.1f} ({ratio:.2f})"


def markdown(
    usual: Medians, rows: dict[str, dict[str, list[float]]], spent: dict[str, float]
) -> str:
    timed = [
        {"ms (ratio)": title}
        | {name: cell(samples, times["diskcache"]) for name, samples in times.items()}
        for title, times in rows.items()
    ]
    again = {name: f"{s / 60:,.0f} ({s / (spent[LRU] or 1):.2f})" for name, s in spent.items()}
    full = table([{"Room for a tenth": "Minutes of recomputing (ratio)"} | again])
    setup = f"Measured on {date.today()}, on {os.cpu_count()} cores."
    return "\n\n".join((setup, everyday.markdown(usual), table(timed), full))


def panel(title: str, figures: dict[str, float], form: str) -> Panel:
    named = {"tiercluster.local()": figures[LOCAL]} | figures
    bars = [
        Bar(name, figure, form.format(figure)) for name, figure in named.items() if "`" not in name
    ]
    return Panel(title, "lower", bars)


def save(
    usual: Medians, rows: dict[str, dict[str, list[float]]], spent: dict[str, float], mb: list[int]
) -> None:
    before, _, after = re.split(f"{BEGIN}|{END}", PAGE.read_text(encoding="utf-8"))
    tables = markdown(usual, rows, spent)
    PAGE.write_text(f"{before}{BEGIN}\n\n{tables}\n\n{END}{after}", encoding="utf-8")
    panels = []
    for operation in ("first read", "store"):
        title = f"array of {max(mb)} MB, {operation}"
        ms = {name: 1000 * median(samples) for name, samples in rows[title].items()}
        panels.append(panel(f"An {title}", ms, "{:,.1f} ms"))
    minutes = {name: seconds / 60 for name, seconds in spent.items()}
    panels.append(panel("Recomputing, when full (invented costs)", minutes, "{:,.0f} min"))
    title = "tiercluster compared with diskcache, joblib, Redis and Ray"
    footer = f"One machine, {os.cpu_count()} cores. Ray and mapped joblib give read-only arrays."
    above = list(everyday.chart_rows(usual))
    CHART.write_text(svg(title, panels, footer, above), encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mb", type=int, nargs="+", default=[20, 200], help="sizes of values")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--requests", type=int, default=3000, help="to a full disk")
    parser.add_argument("--seed", type=int, default=0, help="of their sizes and costs")
    parser.add_argument("--directory", default="/var/tmp")
    parser.add_argument("--save", action="store_true")
    chosen = parser.parse_args()
    rows = {}
    with tempfile.TemporaryDirectory(dir=chosen.directory) as root:
        usual = everyday.measure(Path(root), chosen.rounds)
    with tempfile.TemporaryDirectory(dir=chosen.directory) as root, ExitStack() as stack:
        stores = open_stores(stack, Path(root))
        for make, mb in [(make, mb) for make in (array, frame) for mb in chosen.mb]:
            for operation, times in measure(stores, make(mb * 10**6), chosen.rounds).items():
                rows[f"{make.__name__} of {mb} MB, {operation}"] = {n: times[n] for n in stores}
        stack.close()
        spent = recomputing(stack, Path(root), invented(chosen.requests, chosen.seed))
    print(markdown(usual, rows, spent))
    if chosen.save:
        save(usual, rows, spent, chosen.mb)


if __name__ == "__main__":
    main()
