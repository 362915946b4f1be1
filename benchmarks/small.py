"""The median time of one client's gets and sets of 1 KB in memory, beside Redis."""

from __future__ import annotations

import os
import sys
import timeit
from collections.abc import Callable
from functools import partial
from itertools import chain
from statistics import median

from .harness.publishing import tables
from .harness.rounds import OURS, Comparison, Run, Sample
from .harness.servers import LAYOUTS, REDIS, Site

VALUES = {f"key{number}": os.urandom(1000) for number in range(100)}
KEYS = list(VALUES)
KEY = KEYS[0]
OPERATIONS = ("`set`", "`get`", "`set_many` of 100", "`get_many` of 100")
CALLS = 300


def measure(run: Run) -> dict[str, Comparison]:
    return {case: compare(run, *LAYOUTS[case]) for case in run.cases(LAYOUTS)}


def compare(run: Run, nodes: int, copies: int) -> Comparison:
    count = 3 if run.is_quick else CALLS
    with Site(run) as site:
        ours = site.enter_context(site.start_cluster(nodes).connect())
        peer = site.start_redis(copies)
        theirs = site.enter_context(peer.connect())
        sides = {
            OURS: [
                partial(ours.set, KEY, VALUES[KEY]),
                partial(ours.get, KEY),
                partial(ours.set_many, VALUES),
                partial(ours.get_many, KEYS),
            ],
            REDIS: [
                partial(peer.write, theirs, "SET", KEY, VALUES[KEY]),
                partial(theirs.get, KEY),
                partial(peer.write, theirs, "MSET", *chain(*VALUES.items())),
                partial(theirs.mget, KEYS),
            ],
        }
        comparison = run.alternate({side: partial(turn, sides[side], count) for side in sides})
        if ours.get_many(KEYS) != VALUES or theirs.mget(KEYS) != list(VALUES.values()):
            sys.exit("the values were not kept")
    return comparison


def turn(calls: list[Callable[[], object]], count: int, _round_number: int) -> Sample:
    return {
        operation: 1e6 * median(timeit.repeat(call, number=1, repeat=count))
        for operation, call in zip(OPERATIONS, calls, strict=True)
    }


def show(results: dict[str, Comparison]) -> dict[str, str]:
    return {"small": tables(results, "µs")}
