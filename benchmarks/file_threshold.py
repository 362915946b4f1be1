"""Results of 1 KB to 100 MB, as entries and as files: `python benchmarks/file_threshold.py`.

A cached function returns arrays, which are persistent as those of a costly function are. Two
clients take turns: one stores them as entries, and the other as files. Other values then push them
out of memory, and each is read once. This is done on a local cache, and on three nodes with two
copies and TLS. Prints medians in milliseconds; the form that a client chooses by itself is in bold.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

import numpy
from large_results_report import table
from servers import cluster_of, make_keys, server

import tiercluster
from tiercluster.client.setup import api_of
from tiercluster.cluster import store as cluster_store
from tiercluster.cluster.store import CLUSTER_FILE_BYTES
from tiercluster.embedded import store as embedded_store
from tiercluster.embedded.store import FILE_BYTES
from tiercluster.values.limits import MAX_VALUE_BYTES

SIZES_KB = (1, 30, 60, 125, 250, 500, 1000, 2000, 4000, 8000, 16_000, 100_000)
MOST_KB = 300_000  # of one size, so the largest have fewer rounds
TIERS = {"hot": "64MiB", "warm": "8MiB", "cold": "8GiB"}
FILLERS = 4000  # twice as many values as the memory of a node holds
FILLER_BYTES = 60_000
REST_S = 2.0  # in which the disks catch up


@cache
def array(kb: int) -> Any:
    return numpy.random.default_rng(0).random(kb * 125)


def result(kb: int, form: str, number: int) -> Any:
    return array(kb)


def cached_with_limit(
    client: tiercluster.Client, max_entry_bytes: int, is_cheap: bool
) -> Callable[..., Any]:
    api_of(client).values.max_entry_bytes = max_entry_bytes
    return client.cached(persist=None if is_cheap else True, untracked=["array"])(result)


def median_ms(
    functions: dict[str, Callable[..., Any]], kb: int, rounds: int, *, hits: bool
) -> dict[str, float]:
    forms = [form for form in functions if form == "file" or kb * 1000 < MAX_VALUE_BYTES]
    computed = array(kb)
    times = defaultdict(list)
    for number, form in product(range(min(rounds, MOST_KB // kb)), forms):
        began = time.perf_counter()
        found = functions[form](kb, form, number)
        found[::512].sum()
        times[form].append(1000 * (time.perf_counter() - began))
        if hits and found is computed:
            raise SystemExit(f"a result of {kb} KB was not kept")
        del found
    return {form: median(samples) for form, samples in times.items()}


def displace(client: tiercluster.Client) -> None:
    filler = os.urandom(FILLER_BYTES)
    for start in range(0, FILLERS, 50):
        client.set_many({f"filler {start + n}": filler for n in range(50)}, persist=False)
    time.sleep(REST_S)


def curve(
    where: str, threshold: int, connect: Callable[[], tiercluster.Client], chosen: Any
) -> str:
    rows = {kb: {where: f"{kb:,} KB"} for kb in chosen.kb}
    with connect() as entries, connect() as files:
        functions = {
            "entry": cached_with_limit(entries, MAX_VALUE_BYTES, chosen.cheap),
            "file": cached_with_limit(files, 0, chosen.cheap),
        }
        for call in ("miss", "hit"):
            displace(entries)
            for kb, row in rows.items():
                usual = "file" if kb * 1000 > threshold else "entry"
                for form, ms in median_ms(functions, kb, chosen.rounds, hits=call == "hit").items():
                    row[f"{call}, {form}"] = f"**{ms:.1f}**" if form == usual else f"{ms:.1f}"
    return table(list(rows.values()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--kb", type=int, nargs="+", default=SIZES_KB, help="sizes of results")
    parser.add_argument("--cheap", action="store_true", help="results as of a quick function")
    parser.add_argument("--directory", default="/var/tmp")
    chosen = parser.parse_args()
    # From here on, only each client's limit decides.
    embedded_store.FILE_BYTES = MAX_VALUE_BYTES
    cluster_store.CLUSTER_FILE_BYTES = MAX_VALUE_BYTES
    flags = [f"--{tier}={size}" for tier, size in TIERS.items()]
    with tempfile.TemporaryDirectory(dir=chosen.directory) as root:
        print(
            curve(
                "`local()`",
                FILE_BYTES,
                partial(tiercluster.local, root, size=TIERS["cold"]),
                chosen,
            )
        )
        keys = make_keys(Path(root, "keys"))
        nodes = cluster_of(3, Path(root), f"--credentials={keys}", *flags)
        with ExitStack() as stack:
            for node in nodes:
                stack.enter_context(server(node.command, node.port))
            at = [f"--cluster={nodes[0].address}", f"--credentials={keys}"]
            wait = [sys.executable, "-m", "tiercluster", "status", *at, "--wait"]
            subprocess.run(wait, check=True, capture_output=True)
            connect = partial(tiercluster.Client, nodes[0].address, credentials=keys, timeout=30)
            print("\n" + curve("Three nodes", CLUSTER_FILE_BYTES, connect, chosen))


if __name__ == "__main__":
    main()
