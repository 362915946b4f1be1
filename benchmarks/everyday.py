"""Everyday results of a cached function, for `mapped_results.py`: their times, and their chart."""

from __future__ import annotations

import gc
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import date
from functools import lru_cache, partial
from itertools import product
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any, NamedTuple

import diskcache
import joblib
import numpy
import pandas
import pydantic
from large_results_report import MARGIN, ROW, WIDTH, table, text

import tiercluster

CALLS = "miss", "first hit"
ROOM = 8 * 2**30
MEAN = "geometric mean"
# In pixels:
AXES_X = (236, 366)  # where a ratio of 1 is
DOUBLING = 14  # the length of a bar for a factor of two
LONGEST = 60  # the longest bar

Medians = dict[tuple[str, str], dict[str, float]]  # seconds, by kind and call, and then by cache


@dataclass
class Row:
    id: int
    name: str
    score: float


class Message(pydantic.BaseModel):
    role: str
    content: str
    tokens: int


class Kind(NamedTuple):
    """A kind of cached call to measure, with the number of ``calls`` in each round."""

    make: Callable[[], Any]
    calls: int = 1


def array(size_bytes: int) -> Any:
    return numpy.random.default_rng(0).random(size_bytes // 8)


def frame(count: int) -> Any:
    rows = numpy.arange(count)
    cities = pandas.Series(rows * 7919 % 500).map("city number {}".format)
    times = pandas.date_range("2026-01-01", periods=count, freq="s")
    return pandas.DataFrame({"x": array(8 * count), "id": rows, "time": times, "city": cities})


def many(count: int, make: Callable[[int], Any]) -> Kind:
    return Kind(lambda: list(map(make, range(count))))


KINDS = {
    "dict of 1 KB": Kind(lambda: {f"k{n}": n * 1.5 for n in range(60)}, 60),
    "text of 20 KB": Kind(lambda: "word " * 4000, 60),
    "array of 3 KB": Kind(partial(array, 3000), 60),
    "array of 100 KB": Kind(partial(array, 100_000), 60),
    "array of 600 KB": Kind(partial(array, 600_000), 60),
    "array of 4 MB": Kind(partial(array, 4 * 10**6), 6),
    "array of 100 MB": Kind(partial(array, 10**8)),
    "frame of 1,000 rows": Kind(partial(frame, 1000), 20),
    "frame of 1M rows": Kind(partial(frame, 10**6)),
    "frame of 2,000 columns": Kind(lambda: pandas.DataFrame(array(16 * 10**6).reshape(-1, 2000))),
    "frame with lists": Kind(lambda: pandas.DataFrame({"x": [[n, 2, 3] for n in range(50_000)]})),
    "10,000 small arrays": many(10_000, lambda n: numpy.arange(384.0) + n),
    "50,000 dicts": many(50_000, lambda n: {"id": n, "name": f"n{n}", "score": n / 3}),
    "50,000 tuples": many(50_000, lambda n: (n, f"n{n}", date(2026, 1, 1 + n % 28))),
    "20,000 dataclasses": many(20_000, lambda n: Row(n, f"n{n}", n / 3)),
    "5,000 pydantic models": many(5000, lambda n: Message(role="user", content=f"{n}", tokens=n)),
}


@lru_cache(1)
def made(kind: str) -> Any:
    return KINDS[kind].make()


def result(kind: str, number: int) -> Any:
    return made(kind)


def timed(function: Callable[[str, int], Any], kind: str, number: int, call: str) -> float:
    computed = made(kind)
    if KINDS[kind].calls == 1:  # or one cache pays for a collection that the others have made due
        gc.collect()
    began = time.perf_counter()
    found = function(kind, number)
    if isinstance(found, numpy.ndarray):
        found[::512].sum()
    took_s = time.perf_counter() - began
    if len(found) != len(computed) or (found is computed) != (call == "miss"):
        raise SystemExit(f"a call for the {kind} was no {call}")
    return took_s


def measure(root: Path, rounds: int) -> Medians:
    """Each result is computed once, and then read once, as by the second run of a pipeline."""
    medians: Medians = {}
    with (
        tiercluster.local(root / "ours", size=ROOM) as ours,
        diskcache.Cache(root / "diskcache", size_limit=ROOM) as theirs,
    ):
        functions = {
            "ours": ours.cached(untracked=["made"])(result),
            "diskcache": theirs.memoize()(result),
            "joblib": joblib.Memory(root / "joblib", verbose=0).cache(result),
        }
        for kind, call in product(KINDS, CALLS):
            times = defaultdict(list)
            for number, name in product(range(rounds * KINDS[kind].calls), functions):
                times[name].append(timed(functions[name], kind, number, call))
            medians[kind, call] = {name: median(samples) for name, samples in times.items()}
    return medians


def ratio(medians: Medians, kind: str, call: str, peer: str) -> float:
    if kind == MEAN:
        return geometric_mean(ratio(medians, each_kind, call, peer) for each_kind in KINDS)
    return medians[kind, call]["ours"] / medians[kind, call][peer]


def markdown(medians: Medians) -> str:
    def cell(kind: str, call: str) -> str:
        ms = "" if kind == MEAN else f"{1000 * medians[kind, call]['ours']:.1f} "
        ratios = (f"{ratio(medians, kind, call, peer):.2f}" for peer in ("diskcache", "joblib"))
        return f"{ms}({', '.join(ratios)})"

    title = "A cached function on `local()`: ms (ratio to diskcache, to joblib)"
    rows = [{title: kind} | {call: cell(kind, call) for call in CALLS} for kind in (*KINDS, MEAN)]
    return table(rows)


def chart_rows(medians: Medians) -> Iterator[list[str]]:
    """The shapes of each line at the top of a chart. Bars have a logarithmic scale."""
    y = MARGIN + ROW
    yield [
        text("A cached function: time ÷ diskcache's", MARGIN, y, "title"),
        text("lower is better", WIDTH - MARGIN, y, "muted", "end"),
    ]
    y += ROW
    columns = list(zip(CALLS, AXES_X, strict=True))
    yield [text(call, x, y, "muted", "middle") for call, x in columns]
    for kind in (*KINDS, MEAN):
        y += ROW
        bars = [bar(ratio(medians, kind, call, "diskcache"), x, y) for call, x in columns]
        yield [text(kind, MARGIN, y, "title" if kind == MEAN else "label"), *bars]


def bar(factor: float, x: int, y: int) -> str:
    width = min(max(round(DOUBLING * abs(math.log2(factor))), 1), LONGEST)
    shape = f'y="{y - 10}" width="{width}" height="11"/>'
    if factor < 1:
        return f'<rect class="ours" x="{x - width}" {shape}' + text(
            f"{factor:.2f}", x + 4, y, "label"
        )
    return f'<rect fill="#d9822b" x="{x}" {shape}' + text(f"{factor:.1f}", x - 4, y, "label", "end")
