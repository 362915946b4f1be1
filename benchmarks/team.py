"""Many workers share results of mixed sizes, which take four times the servers' memory.

Results are numbered, and come in *batches* that each have the same mix of sizes. The servers are
first filled with batches. In a turn, the workers store a new batch and ask for earlier results, in
random order and as fast as they can. The oldest batch then goes out of use. Every side gets the
same calls.
"""

from __future__ import annotations

import math
import multiprocessing
import random
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from statistics import quantiles
from typing import NamedTuple

from .harness.arrays import Call, Function, cached_on, noise, timed
from .harness.publishing import table
from .harness.rounds import OURS, Comparison, Run, Sample, cells, typical
from .harness.servers import KVROCKS, LAYOUTS, MB, MIB, REDIS, Cluster, Peer, Servers, Site

MIX = {1000: 80, 30_000: 60, 250_000: 30, MB: 20, 4 * MB: 9, 16 * MB: 1}  # results in a batch
NODE_MIB = 128  # hot and warm together, as by default
TIMES_MEMORY = 4
REPEATS = 4  # calls for earlier results, for each new result
SETTLE_S = 2.0  # the work that a server does so long after a turn still counts
MAX_LOST_SHARE = 0.01  # a server with a disk that misses more has failed, and its figures mislead

CALLS = "Calls per CPU second"
MEGABYTES = "MB per CPU second"
RECOMPUTED = "Results computed again, %"

_functions: dict[str, Function] = {}  # in a worker: the cached function of each side


class Load(NamedTuple):
    """The number of workers, the sizes in a batch, and the number of batches in use."""

    workers: int
    sizes: Sequence[int]
    batches: int

    def numbers_in(self, round_number: int) -> list[int]:
        """Return the results that a round asks for. Each round has exactly the same sizes."""
        chance = random.Random(round_number)
        new = round_number + self.batches
        numbers = [
            batch * len(self.sizes) + place
            for place in range(len(self.sizes))
            for batch in (new, *chance.choices(range(round_number, new), k=REPEATS))
        ]
        chance.shuffle(numbers)
        return numbers

    def play(self, pool: Executor, side: str, numbers: Sequence[int]) -> list[Call]:
        sizes = [self.sizes[number % len(self.sizes)] for number in numbers]
        calls = list(pool.map(partial(_call, side), sizes, numbers, chunksize=5))
        time.sleep(SETTLE_S)
        return calls


def load_for(run: Run, memory_mib: int) -> Load:
    if run.is_quick:
        return Load(2, list(MIX)[:-1] * 2, REPEATS)
    sizes = random.Random(0).sample(list(MIX), counts=MIX.values(), k=sum(MIX.values()))
    return Load(16, sizes, math.ceil(TIMES_MEMORY * memory_mib * MIB / sum(sizes)))


def measure(run: Run) -> dict[str, Comparison]:
    return {case: compare(run, *LAYOUTS[case]) for case in run.cases(LAYOUTS)}


def compare(run: Run, nodes: int, copies: int) -> Comparison:
    memory_mib = nodes * NODE_MIB // copies  # for one copy of the results
    load = load_for(run, memory_mib)
    tiers = f"--hot={NODE_MIB // 2}MiB", f"--warm={NODE_MIB // 2}MiB", "--cold=8GiB"
    with Site(run) as site:
        sides = {
            OURS: site.start_cluster(nodes, *tiers),
            REDIS: site.start_redis(copies, memory_mib),
            KVROCKS: site.start_kvrocks(copies, memory_mib),
        }
        noise()  # before the fork, so that the workers share its memory
        fork = multiprocessing.get_context("fork")
        pool = site.enter_context(ProcessPoolExecutor(load.workers, fork, _connect, (sides,)))
        for side in sides:
            load.play(pool, side, range(load.batches * len(load.sizes)))
        return run.alternate({side: partial(turn, load, pool, side, sides[side]) for side in sides})


def turn(load: Load, pool: Executor, side: str, servers: Servers, round_number: int) -> Sample:
    servers.reset_peaks()
    before_s = servers.cpu_s()
    calls = load.play(pool, side, load.numbers_in(round_number))
    cpu_s = servers.cpu_s() - before_s
    hits = [call for call in calls if call.is_hit]
    recomputed = 1 - len(hits) / (REPEATS * len(load.sizes))
    if side != REDIS and recomputed > MAX_LOST_SHARE:
        raise SystemExit(f"{side} missed {recomputed:.0%} of its results: is the machine busy?")
    return {
        CALLS: len(calls) / cpu_s,
        MEGABYTES: sum(call.size_bytes for call in calls) / MB / cpu_s,
        "p99 of all calls, ms": p99_ms(calls),
        "p99 of calls for 1 KB, ms": p99_ms(call for call in calls if call.size_bytes == 1000),
        "Peak memory, MB": sum(servers.peaks_mb()),
        RECOMPUTED: 100 * recomputed,
    }


def p99_ms(calls: Iterable[Call]) -> float:
    return quantiles((call.ms for call in calls), n=100, method="inclusive")[-1]


def _connect(sides: Mapping[str, Cluster | Peer]) -> None:
    for side, servers in sides.items():
        _functions[side] = cached_on(servers, ExitStack())  # open until the worker exits


def _call(side: str, size_bytes: int, number: int) -> Call:
    return timed(_functions[side], size_bytes, number)


def show(results: dict[str, Comparison]) -> dict[str, str]:
    return {"team": "\n\n".join(comparison_table(case, results[case]) for case in results)}


def comparison_table(case: str, comparison: Comparison) -> str:
    names = [name for name in comparison[OURS] if name != RECOMPUTED]
    rows = [{case: name} | cells(comparison, name) for name in names]
    recomputed = {side: typical(values[RECOMPUTED]) for side, values in comparison.items()}
    return table([*rows, {case: RECOMPUTED} | recomputed])
