"""Whole jobs without a cache, and with each of three: `python benchmarks/whole_jobs.py [JOB ...]`.

The jobs are the scripts in `jobs/`. Each is timed from its launch to its exit: first with an empty
cache, and then again. The caches take turns, and each run must print what the plain one has
printed. The table has the median seconds, and the median ratios within a round.

`--save` replaces the times of the measured jobs in `whole_jobs.json`. From that file, it then
writes the table in docs/benchmarks.md and the README's chart. `--redraw` does only the writing.
"""

from __future__ import annotations

import argparse
import ast
import compileall
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from datetime import date
from pathlib import Path
from statistics import geometric_mean, median
from typing import NamedTuple

from large_results_report import OURS, PAGE, ROOT, Bar, Panel, svg, table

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

SAVED = Path(__file__).with_suffix(".json")
CHART = ROOT / "docs" / "images" / "whole-jobs.svg"
BEGIN = "<!-- whole_jobs.py: begin -->"
END = "<!-- whole_jobs.py: end -->"
# Two jobs that suit tiercluster, and two that do not: the panel's title, and the field of `Round`.
CHARTED = {
    "large_result": ("An 800 MB array, second run", "second_s"),
    "pipeline": ("A pandas pipeline, second run", "second_s"),
    "global_table": ("Queries of a global table, first run", "first_s"),
    "single_call": ("One small result, second run", "second_s"),
}


class Round(NamedTuple):
    """The times of one job. Those of the first and the second run are by cache."""

    day: str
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
        times = Round(str(date.today()), self.run_s(job, PLAIN), {}, {})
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
        return round(took_s, 3)


Results = dict[str, list[Round]]  # by job


def measure(jobs: Sequence[str], rounds: int, scale: float, directory: str) -> Results:
    compileall.compile_dir(Path(tiercluster.__file__).parent, quiet=2)
    results = {}
    with tempfile.TemporaryDirectory(dir=directory) as folder:
        project = Project(Path(folder), scale)
        for job in jobs:
            print(f"measuring {job}", file=sys.stderr)
            project.run_s(job, PLAIN)  # compiles its libraries, and brings them into memory
            results[job] = [project.round_of(job) for _ in range(rounds)]
    return results


# --- the table and the chart ----------------------------------------------------------------------


def seconds_in(rounds: Sequence[Round]) -> dict[str, str]:
    cells = {"no cache": f"{median(times.plain_s for times in rounds):.2f}"}
    for name in CACHES:
        first_s = median(times.first_s[name] for times in rounds)
        second_s = median(times.second_s[name] for times in rounds)
        cells[name] = f"{first_s:.2f}, {second_s:.2f}"
    return cells


def ratios_in(rounds: Sequence[Round]) -> tuple[float, float]:
    return (
        median(times.first_s["tiercluster"] / times.plain_s for times in rounds),
        median(times.second_s["tiercluster"] / times.second_s["joblib"] for times in rounds),
    )


def table_row(title: str, seconds: dict[str, str], first: float, second: float) -> dict[str, str]:
    ratios = {"1st / no cache": f"{first:.2f}", "2nd / joblib's": f"{second:.2f}"}
    return {"seconds: 1st, 2nd run": title} | seconds | ratios


def markdown(results: Results) -> str:
    rows = []
    for job, rounds in results.items():
        title = ast.get_docstring(ast.parse(JOBS[job].read_text())) or job
        row = table_row(title.rstrip("."), seconds_in(rounds), *ratios_in(rounds))
        rows.append(row | {"rounds": str(len(rounds))})
    means = map(geometric_mean, zip(*map(ratios_in, results.values()), strict=True))
    rows.append(table_row("**Geometric mean**", {}, *means))
    days = sorted({rounds[0].day for rounds in results.values()})
    return f"Measured on {' and '.join(days)}.\n\n{table(rows)}"


def panel(rounds: Sequence[Round], title: str, field: str) -> Panel:
    bars = []
    for name in (OURS, "joblib", "diskcache"):
        seconds = median(getattr(times, field)[name] for times in rounds)
        bars.append(Bar(name, seconds, f"{seconds:.2f} s"))
    return Panel(title, f"no cache: {seconds_in(rounds)['no cache']} s", bars)


def saved() -> Results:
    jobs = json.loads(SAVED.read_text())
    return {job: [Round(**times) for times in rounds] for job, rounds in jobs.items()}


def save(results: Results) -> None:
    jobs = {job: [times._asdict() for times in results[job]] for job in sorted(results)}
    SAVED.write_text(json.dumps(jobs, indent=1) + "\n")


def derived() -> dict[Path, str]:
    """Return what each file that shows the saved times should contain."""
    results = saved()
    before, _, after = re.split(f"{BEGIN}|{END}", PAGE.read_text(encoding="utf-8"))
    panels = [panel(results[job], *CHARTED[job]) for job in CHARTED if job in results]
    footer = "Whole scripts on one machine, launch to exit. Shorter is better."
    return {
        PAGE: f"{before}{BEGIN}\n\n{markdown(results)}\n\n{END}{after}",
        CHART: svg(f"{OURS} compared with joblib and diskcache", panels, footer),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jobs", nargs="*", default=list(JOBS), help=", ".join(JOBS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="of sizes and numbers of calls")
    parser.add_argument("--directory", default="/var/tmp")
    parser.add_argument("--save", action="store_true", help="update the docs with this run")
    parser.add_argument("--redraw", action="store_true", help="update the docs without measuring")
    chosen = parser.parse_args()
    if unknown := set(chosen.jobs) - JOBS.keys():
        parser.error(f"there is no job {min(unknown)}")
    if chosen.save and chosen.scale != 1:
        parser.error("--save needs --scale 1, because the titles of the jobs state their sizes")
    if not chosen.redraw:
        results = measure(chosen.jobs, chosen.rounds, chosen.scale, chosen.directory)
        print(markdown(results))
        if chosen.save:
            save(saved() | results)
    if chosen.save or chosen.redraw:
        for path, text in derived().items():
            path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
