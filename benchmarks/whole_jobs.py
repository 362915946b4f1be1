"""Whole jobs without a cache, and with each of three: `python benchmarks/whole_jobs.py [JOB ...]`.

The jobs are the scripts in `jobs/`. Each is timed from its launch to its exit: first with an empty
cache, and then again. The caches take turns, and each run must print what the plain one has
printed. The table has the median seconds, and the median ratios within a round.
"""

from __future__ import annotations

import argparse
import ast
import compileall
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import geometric_mean, median
from typing import NamedTuple

import tiercluster
from tiercluster.common.interpreter import python_environment

JOBS = {path.stem: path for path in sorted(Path(__file__).with_name("jobs").glob("*.py"))}
# Each becomes the module `caching`, from which a job imports its decorator.
PLAIN = "cached = lambda function: function"
CACHES = {
    "joblib": "import joblib; cached = joblib.Memory('cache', verbose=0).cache",
    "diskcache": "import diskcache; cached = diskcache.Cache('cache', size_limit=2**34).memoize()",
    "tiercluster": "import tiercluster; cached = tiercluster.local('cache').cached",
}
DAYS = 300  # each has a file in days/, and all are in year.csv
ROWS_A_DAY = 10_000


class Round(NamedTuple):
    """The times of one job. Those of the first and the second run are by cache."""

    plain_s: float
    first_s: dict[str, float]
    second_s: dict[str, float]


class Project:
    """A directory with the jobs' data. ``scale`` multiplies their sizes and numbers of calls."""

    def __init__(self, folder: Path, scale: float) -> None:
        self._folder = folder
        self._scale = scale
        self._outputs: dict[str, str] = {}
        header = "sensor,reading\n"
        rows = "".join(f"s{row % 97},{row * 7919 % 10_007}\n" for row in range(ROWS_A_DAY))
        days = [f"{rows}s0,{day}\n" for day in range(max(round(DAYS * scale), 2))]
        (folder / "days").mkdir()
        for day, text in enumerate(days, start=1):
            (folder / "days" / f"{day}.csv").write_text(header + text)
        (folder / "year.csv").write_text(header + "".join(days))

    def round_of(self, job: str) -> Round:
        times = Round(self.run_s(job, PLAIN), {}, {})
        for name, decorator in CACHES.items():
            times.first_s[name] = self.run_s(job, decorator)
            times.second_s[name] = self.run_s(job, decorator)
            shutil.rmtree(self._folder / "cache")
        return times

    def run_s(self, job: str, decorator: str) -> float:
        """Run the job once. Exit if it prints anything else than at its first run."""
        scaled = f"def scaled(count): return max(round(count * {self._scale}), 2)"
        (self._folder / "caching.py").write_text(f"{decorator}\n{scaled}\n")
        shutil.copy(JOBS[job], self._folder / "job.py")
        home = str(self._folder / "cache" / "home")  # so that a first run knows no file's hash
        env = python_environment(os.environ) | {"XDG_CACHE_HOME": home, "OMP_NUM_THREADS": "1"}
        env.pop("PYTHONDONTWRITEBYTECODE", None)
        began = time.perf_counter()
        output = subprocess.check_output(
            [sys.executable, "job.py"], cwd=self._folder, env=env, text=True
        )
        took_s = time.perf_counter() - began
        if output != self._outputs.setdefault(job, output):
            sys.exit(f"{job} printed {output!r}, not {self._outputs[job]!r}, with: {decorator}")
        return took_s


def seconds_in(rounds: Sequence[Round]) -> list[str]:
    cells = [f"{median(times.plain_s for times in rounds):.2f}"]
    for name in CACHES:
        first_s = median(times.first_s[name] for times in rounds)
        second_s = median(times.second_s[name] for times in rounds)
        cells.append(f"{first_s:.2f}, {second_s:.2f}")
    return cells


def ratios_in(rounds: Sequence[Round]) -> tuple[float, float]:
    return (
        median(times.first_s["tiercluster"] / times.plain_s for times in rounds),
        median(times.second_s["tiercluster"] / times.second_s["joblib"] for times in rounds),
    )


def print_row(*cells: str | float) -> None:
    texts = (cell if isinstance(cell, str) else f"{cell:.2f}" for cell in cells)
    print(f"| {' | '.join(texts)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jobs", nargs="*", default=list(JOBS), help=", ".join(JOBS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="of sizes and numbers of calls")
    parser.add_argument("--directory", default="/var/tmp")
    chosen = parser.parse_args()
    if unknown := set(chosen.jobs) - JOBS.keys():
        parser.error(f"there is no job {min(unknown)}")
    compileall.compile_dir(Path(tiercluster.__file__).parent, quiet=2)
    heads = "seconds: 1st, 2nd run", "no cache", *CACHES, "1st / no cache", "2nd / joblib's"
    print_row(*heads)
    print_row(*["---"] * len(heads))
    ratios = []
    with tempfile.TemporaryDirectory(dir=chosen.directory) as folder:
        project = Project(Path(folder), chosen.scale)
        for job in chosen.jobs:
            project.run_s(job, PLAIN)  # compiles its libraries, and brings them into memory
            rounds = [project.round_of(job) for _ in range(chosen.rounds)]
            ratios.append(ratios_in(rounds))
            title = ast.get_docstring(ast.parse(JOBS[job].read_text())) or job
            print_row(title.rstrip("."), *seconds_in(rounds), *ratios[-1])
    means = map(geometric_mean, zip(*ratios, strict=True))
    print_row("**Geometric mean**", "", *[""] * len(CACHES), *means)


if __name__ == "__main__":
    main()
