"""What a hit of a cached function costs, and what large globals add to it.

    python benchmarks/cached_keys.py [--before CHECKOUT]
    python benchmarks/cached_keys.py --constants [--model sentence-transformers/all-MiniLM-L6-v2]

With ``--before``, the two checkouts take turns. Times are the fastest of many short rounds, so that
other work on the machine does not count.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
import timeit
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import tiercluster

HELPERS = "\n".join(f"def step{n}(x): return step{n + 1}(x) + {n}" for n in range(9))
SOURCE = f"""
RATE, NAME, YEARS = 0.2, "sales", (2024, 2025, 2026)
FEATURES, PARAMS = ["age", "fare", "sex", "class"], {{"depth": 3, "trees": 100, "seed": 0}}
{HELPERS}
def step9(x): return x * RATE + len(NAME) + len(YEARS) + len(FEATURES) + PARAMS["depth"]
def report(x): return step0(x)
def size(): return len(BIG)
"""
# Each defines ``call``, which calls a cached function that gets to ``BIG`` in another way.
PLACES = {
    "global": "call = partial(cache.cached(lambda x: len(BIG)), 1)",
    "argument": "call = partial(cache.cached(lambda big, x: len(big)), BIG, 1)",
    "self": "class A:\n @cache.cached\n def f(self, x): return len(self.big)\n"
    "a = A(); a.big = BIG; call = partial(a.f, 1)",
    "closure": "call = partial((lambda big: cache.cached(lambda x: len(big)))(BIG), 1)",
    "dict": "ALL = {1: BIG}; call = partial(cache.cached(lambda x: len(ALL[x])), 1)",
    "object": "class A:\n def size(self): return len(self.big)\n"
    "a = A(); a.big = BIG; call = partial(cache.cached(lambda x: a.size()), 1)",
    "partial": "size = partial(len, BIG); call = partial(cache.cached(lambda x: size()), 1)",
    "batched": "call = partial(cache.batched(lambda xs: [len(BIG) for _ in xs]), [1])",
}


def fastest_us(call: Callable[[], Any], number: int, repeat: int) -> float:
    return min(timeit.repeat(call, number=number, repeat=repeat)) / number * 1e6


def defined(name: str, **more: Any) -> Any:
    known = {"__name__": "pipeline", "__file__": "/project/pipeline.py", **more}
    exec(SOURCE, known)  # noqa: S102
    return known[name]


def calls() -> None:
    """Print the microseconds of a hit, its key, a miss, and the invalidation of a result."""
    with (
        tempfile.TemporaryDirectory() as directory,
        tiercluster.local(directory, size="64MiB") as cache,
    ):
        report = cache.cached(defined("report"))
        new = iter(range(300))
        old = iter(range(300))
        print(
            fastest_us(lambda: report(-1), 10, 1000),
            fastest_us(lambda: report.key_for(-1), 10, 1000),
            fastest_us(lambda: report(next(new)), 1, 300),
            fastest_us(lambda: report.invalidate(next(old)), 1, 300),
        )


def large_globals() -> None:
    import numpy
    import pandas
    import pyarrow

    array = numpy.arange(100_000_000 // 8)
    (frozen := array.copy()).flags.writeable = False
    values = {
        "tuple of 1,000,000 numbers": tuple(range(10**6)),
        "list of 1,000,000 numbers": list(range(10**6)),
        "dict of 100,000 words": {f"word{n}": n for n in range(10**5)},
        "read-only array of 100 MB": frozen,
        "Arrow table of 100 MB": pyarrow.table({"a": frozen}),
        "writable array of 100 MB": array + 1,  # equal content would be recognized
        "DataFrame of 100 MB": pandas.DataFrame({"a": array}),
    }
    print(f"\n{'global':28} first key, ms   each further key, ms (CPU)")
    for name, value in values.items():
        key = tiercluster.Client().cached(defined("size", BIG=value)).key_for
        first, *later = timeit.repeat(key, timer=time.process_time, number=1, repeat=6)
        print(f"{name:28} {first * 1e3:13.0f} {min(later) * 1e3:22.2f}")


def constants(model: str | None) -> None:
    """Compare hits with a large constant and with a short string in its place."""
    import numpy
    import pandas

    frame = pandas.DataFrame(numpy.arange(20_000_000).reshape(-1, 4))
    values = {"short string": "tea", "160 MB frame": tiercluster.constant(frame)}
    if model:
        from sentence_transformers import SentenceTransformer

        values["model"] = tiercluster.constant(SentenceTransformer(model))
    print("µs of a hit ", *(f"{name:>14}" for name in values))
    with (
        tempfile.TemporaryDirectory() as directory,
        tiercluster.local(directory, size="64MiB") as cache,
    ):
        for place, source in PLACES.items():
            hits = [call_in(source, cache, value) for value in values.values()]
            rounds = [[fastest_us(hit, 3, 5) for hit in hits] for _ in range(10)]
            print(f"{place:12}", *(f"{min(times):14.0f}" for times in zip(*rounds, strict=True)))


def call_in(source: str, cache: tiercluster.Client, value: object) -> Any:
    known = {"__name__": "__main__", "cache": cache, "partial": partial, "BIG": value}
    exec(source, known)  # noqa: S102
    return known["call"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--before", type=Path, help="another checkout to compare with")
    parser.add_argument("--calls", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--constants", action="store_true", help="measure hits with constants")
    parser.add_argument("--model", help="a sentence transformer to add to those constants")
    options = parser.parse_args()
    if options.constants:
        return constants(options.model)
    if options.calls:
        return calls()
    checkouts = {"before": options.before} if options.before else {}
    checkouts["now"] = Path(__file__).resolve().parents[1]
    rounds: dict[str, list[list[float]]] = {name: [] for name in checkouts}
    for name, checkout in [*checkouts.items()] * 3:
        env = os.environ | {"PYTHONPATH": str(checkout.resolve())}
        told = subprocess.check_output([sys.executable, __file__, "--calls"], env=env, cwd=checkout)
        rounds[name].append(list(map(float, told.split())))
    print("µs              hit    its key       miss invalidate")
    for name, figures in rounds.items():
        print(f"{name:8}", *(f"{min(column):10.1f}" for column in zip(*figures, strict=True)))
    return large_globals()


if __name__ == "__main__":
    main()
