"""The time to store and to fetch real results, over links of ordinary speed.

A cached function returns each result at once, so only the cache is timed. The peers are a decorator
that pickles into Redis, and the same with zstd. In a turn, one side stores all results, and then
fetches each once. tiercluster's server is on a disk of 125 MB/s, and Redis writes nothing to disk.
Local copies are turned off, so that each fetch crosses the link.
"""

from __future__ import annotations

import gc
import pickle
import secrets
import sys
import time
from collections.abc import Callable, Iterable
from functools import partial
from importlib.metadata import version
from statistics import geometric_mean, median
from typing import Any, TypedDict

import numpy as np
import redis
import zstandard

from .harness.charts import Bar, Panel, svg
from .harness.links import Link, can_shape_links
from .harness.publishing import table
from .harness.real_results import RESULTS, are_equal
from .harness.rounds import OURS, Comparison, Run, Sample, figure, ratio, typical
from .harness.servers import MB, REDIS, Site
from .harness.tables import pickled_bytes
from .harness.throttling import ThrottledDisk, can_throttle

WITH_ZSTD = "Redis + zstd"
SIDES = (OURS, REDIS, WITH_ZSTD)
LINKS = {"200 Mbit/s": 200, "1 Gbit/s": 1000, "Unlimited": None}
STEPS = ("Store", "Fetch")
# These two are shown beside the real results, and are left out of the means.
EXTRAS: dict[str, Callable[[], Any]] = {
    "Random numbers": lambda: np.random.default_rng(0).integers(2**64, size=MB, dtype=np.uint64),
    "Short text": lambda: RESULTS["List of texts"]()[0].ljust(1000)[:1000],
}
QUICK_RESULTS = ("Polars table of weather", "Photo")
REST_S = 0.5  # in which the writes reach the disk

Function = Callable[[str, str], Any]
values: dict[str, Any] = {}
computed: list[str] = []  # the names that `result` has run with during the current call


class Results(TypedDict):
    pickled_mb: dict[str, float]
    links: dict[str, Comparison]


def result(name: str, version: str) -> Any:
    computed.append(name)
    return values[name]


def cached_in_redis(client: redis.Redis, *, compresses: bool) -> Function:
    """Return `result` with the decorator that a team would write for itself."""

    def cached(name: str, version: str) -> Any:
        key = f"{compresses}:{name}:{version}"
        if data := client.get(key):
            return pickle.loads(zstandard.decompress(data) if compresses else data)  # noqa: S301

        value = result(name, version)
        data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        client.set(key, zstandard.compress(data, level=1) if compresses else data)
        return value

    return cached


def measure(run: Run) -> Results:
    if not can_throttle() or not can_shape_links():
        sys.exit("this benchmark needs root, iproute2, and the I/O controller of cgroup v1 or v2")

    makers = {name: RESULTS[name] for name in QUICK_RESULTS} if run.is_quick else RESULTS | EXTRAS
    values.update({name: make() for name, make in makers.items()})
    gc.collect()
    gc.freeze()  # Otherwise a collection would walk all results, in the turn of one side.
    run.peers.update({name: version(name) for name in ("pandas", "polars")})

    comparisons = {}
    with Link() as link, Site(run, link) as site:
        sides = start_sides(site)
        for function in sides.values():
            turn(function, link, "warm-up", 0)
        for name in run.cases(LINKS):
            link.limit(LINKS[name])
            turns = {side: partial(turn, function, link, name) for side, function in sides.items()}
            comparisons[name] = run.alternate(turns)

    pickled_mb = {name: pickled_bytes(value) / MB for name, value in values.items()}
    return Results(pickled_mb=pickled_mb, links=comparisons)


def start_sides(site: Site) -> dict[str, Function]:
    disk = site.enter_context(ThrottledDisk(site.new_directory() / "disk"))
    flags = "--cold=6GiB", f"--data={disk.path / 'data'}"
    cluster = site.start_cluster(1, *flags, launcher=disk.launcher)
    ours = site.enter_context(cluster.connect(hmac_key=secrets.token_hex(), disk_cache=False))
    theirs = site.enter_context(site.start_redis(copies=1).connect())
    return {
        # A result is persistent by default if it took a second to compute.
        OURS: ours.cached(persist=True, untracked=["values", "computed"])(result),
        REDIS: cached_in_redis(theirs, compresses=False),
        WITH_ZSTD: cached_in_redis(theirs, compresses=True),
    }


def turn(function: Function, link: Link, case: str, round_number: int) -> Sample:
    version = f"{case}:{round_number}"
    sample = {}
    for name in values:
        sample[f"Store: {name}"] = timed_ms(function, name, version, is_hit=False)

    time.sleep(REST_S)
    for name in values:
        received_before = link.received_bytes()
        sample[f"Fetch: {name}"] = timed_ms(function, name, version, is_hit=True)
        sample[f"MB: {name}"] = (link.received_bytes() - received_before) / MB
    return sample


def timed_ms(function: Function, name: str, version: str, *, is_hit: bool) -> float:
    """Time a call, and then check its result."""
    computed.clear()
    began = time.perf_counter()
    found = function(name, version)
    ms = 1000 * (time.perf_counter() - began)

    if is_hit and computed:
        sys.exit(f"the result {name!r} was not kept")
    if is_hit and not are_equal(found, values[name]):
        sys.exit(f"the result {name!r} came back wrong")
    return ms


def show(results: Results) -> dict[str, str]:
    names = list(results["pickled_mb"])
    real_names = [name for name in names if name not in EXTRAS]

    rows = []
    panels = []
    for link, comparison in results["links"].items():
        for step in STEPS:
            means = {side: mean_of_each_round(comparison[side], step, real_names) for side in SIDES}
            rows.append(summary_row(f"{link}, {step.lower()}", means))
            panels.append(panel(f"{step}, {link.replace('Unlimited', 'unlimited link')}", means))

    last_comparison = list(results["links"].values())[-1]
    details = [detail_table(link, sides, names) for link, sides in results["links"].items()]
    footer = f"Geometric mean of {len(real_names)} real results; shorter is better."
    return {
        "links": table(rows),
        "link-sizes": size_table(results["pickled_mb"], last_comparison),
        "link-details": "\n\n".join(details),
        "real-results.svg": svg(f"{OURS} compared with Redis", panels, footer),
    }


def mean_of_each_round(
    side: dict[str, list[float]], step: str, names: Iterable[str]
) -> list[float]:
    rounds = zip(*(side[f"{step}: {name}"] for name in names), strict=True)
    return [geometric_mean(times) for times in rounds]


def summary_row(title: str, means: dict[str, list[float]]) -> dict[str, str]:
    ratios = {f"Ratio to {peer}": ratio(means[OURS], means[peer]) for peer in (REDIS, WITH_ZSTD)}
    return {"Mean, ms": title} | {side: typical(means[side]) for side in SIDES} | ratios


def panel(title: str, means: dict[str, list[float]]) -> Panel:
    bars = [Bar(side, median(means[side]), f"{typical(means[side])} ms") for side in SIDES]
    return Panel(title, "", bars)


def size_table(pickled_mb: dict[str, float], comparison: Comparison) -> str:
    rows = []
    for name, size_mb in pickled_mb.items():
        if size_mb >= 0.01:
            sent = {side: typical(comparison[side][f"MB: {name}"]) for side in (OURS, WITH_ZSTD)}
            sent_cells = {f"Sent by {side}": text for side, text in sent.items()}
            rows.append({"Result, MB": name, "As a pickle": figure(size_mb)} | sent_cells)
    return table(rows)


def detail_table(link: str, comparison: Comparison, names: Iterable[str]) -> str:
    rows = []
    for name in names:
        row = {f"{link}, ms": name}
        for step in STEPS:
            for side in SIDES:
                row[f"{step}: {side}"] = typical(comparison[side][f"{step}: {name}"])
        rows.append(row)
    return table(rows)
