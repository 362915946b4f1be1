"""The time of a cached call without a server, by the size of its result.

In a turn, one client stores new results from the smallest to the largest, and then reads each once.
"""

from __future__ import annotations

import sys
import time
from functools import partial
from statistics import mean

import diskcache
import joblib

import tiercluster

from .harness.arrays import Function, cached_by, result, timed
from .harness.publishing import tables
from .harness.rounds import OURS, Comparison, Run, Sample
from .harness.servers import MB, Site

LOCAL = "No server"
CALLS = {1000: 100, 30_000: 100, 250_000: 40, MB: 20, 4 * MB: 8, 16 * MB: 3, 100 * MB: 1}
FEW_CALLS = {1000: 5, MB: 2, 16 * MB: 1}
DISK_BYTES = 2**33
REST_S = 1.0  # in which the writes reach the disk


def measure(run: Run) -> dict[str, Comparison]:
    calls = FEW_CALLS if run.is_quick else CALLS
    with Site(run) as site:
        sides = on_this_machine(run, site)
        for function in sides.values():
            turn(function, FEW_CALLS, -1)  # to warm up
        return {LOCAL: run.alternate({side: partial(turn, sides[side], calls) for side in sides})}


def on_this_machine(run: Run, site: Site) -> dict[str, Function]:
    run.peers.update(joblib=joblib.__version__, diskcache=diskcache.__version__)
    ours = site.enter_context(tiercluster.local(site.new_directory(), size=DISK_BYTES))
    theirs = site.enter_context(diskcache.Cache(site.new_directory(), size_limit=DISK_BYTES))
    return {
        OURS: cached_by(ours),
        "joblib": joblib.Memory(site.new_directory(), mmap_mode="r", verbose=0).cache(result),
        "diskcache": theirs.memoize()(result),
    }


def turn(function: Function, calls: dict[int, int], round_number: int) -> Sample:
    def mean_ms(size_bytes: int, *, are_hits: bool) -> float:
        count = calls[size_bytes]
        made = [timed(function, size_bytes, round_number * count + at) for at in range(count)]
        if are_hits and not all(call.is_hit for call in made):
            sys.exit(f"a result of {label(size_bytes)} was not kept")
        return mean(call.ms for call in made)

    misses = {f"Miss, {label(size)}": mean_ms(size, are_hits=False) for size in calls}
    time.sleep(REST_S)
    return misses | {f"Hit, {label(size)}": mean_ms(size, are_hits=True) for size in calls}


def label(size_bytes: int) -> str:
    return f"{size_bytes // MB} MB" if size_bytes >= MB else f"{size_bytes // 1000} KB"


def show(results: dict[str, Comparison]) -> dict[str, str]:
    return {"sizes": tables(results, "ms")}
