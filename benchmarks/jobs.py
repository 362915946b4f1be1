"""Whole jobs without a cache, and with each of three.

The jobs are the files in `scripts/`. Each is timed from its launch to its exit: first with an empty
cache, and then again. Every run must print the same.
"""

from __future__ import annotations

import ast
import compileall
import os
import shutil
import subprocess
import sys
import time
from functools import partial
from importlib.metadata import version
from pathlib import Path

import tiercluster
from tiercluster.common.interpreter import python_environment

from .harness.publishing import table
from .harness.rounds import OURS, Comparison, Run, Sample, cells, ratio, typical

JOBS = {path.stem: path for path in sorted(Path(__file__).with_name("scripts").glob("*.py"))}
NO_CACHE = "No cache"
# Each becomes the module `caching`, from which a job imports its decorator.
PLAIN = "cached = lambda function: function"
CACHES = {
    OURS: "import tiercluster; cached = tiercluster.local('cache').cached",
    "joblib": "import joblib; cached = joblib.Memory('cache', mmap_mode='r', verbose=0).cache",
    "diskcache": "import diskcache; cached = diskcache.Cache('cache', size_limit=2**34).memoize()",
}
DAYS = 300  # each has a file in days/, and all are in year.csv
ROWS_A_DAY = 10_000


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

    def turn(self, job: str, decorator: str, _round_number: int) -> Sample:
        times = {"first": self.run_s(job, decorator)}
        if decorator != PLAIN:
            times["second"] = self.run_s(job, decorator)
            shutil.rmtree(self._folder / "cache")
        return times

    def run_s(self, job: str, decorator: str) -> float:
        """Run the job once. Exit if it prints anything else than at its first run."""
        scaled = f"def scaled(count): return max(round(count * {self._scale}), 2)"
        (self._folder / "caching.py").write_text(f"{decorator}\n{scaled}\n")
        shutil.copy(JOBS[job], self._folder / "job.py")
        env = self._environment(job)
        began = time.perf_counter()
        output = subprocess.check_output(
            [sys.executable, "job.py"], cwd=self._folder, env=env, text=True
        )
        took_s = time.perf_counter() - began
        if output != self._outputs.setdefault(job, output):
            sys.exit(f"{job} printed {output!r}, not {self._outputs[job]!r}, with: {decorator}")
        return took_s

    def _environment(self, job: str) -> dict[str, str]:
        env = python_environment(os.environ)
        env.pop("PYTHONDONTWRITEBYTECODE", None)
        env.setdefault("HF_HOME", str(Path.home() / ".cache" / "huggingface"))
        if job in self._outputs:  # it has downloaded its model
            env["HF_HUB_OFFLINE"] = "1"
        return env | {
            "XDG_CACHE_HOME": str(self._folder / "cache" / "home"),  # for the hashes of files
            "HF_HUB_DISABLE_PROGRESS_BARS": "1",
            "OMP_NUM_THREADS": "1",
        }


def measure(run: Run) -> dict[str, Comparison]:
    run.peers.update(joblib=version("joblib"), diskcache=version("diskcache"))
    compileall.compile_dir(Path(tiercluster.__file__).parent, quiet=2)
    project = Project(run.directory, 0.01 if run.is_quick else 1.0)
    return {job: compare(run, project, job) for job in run.cases(JOBS)}


def compare(run: Run, project: Project, job: str) -> Comparison:
    project.run_s(job, PLAIN)  # compiles its libraries, and brings them into memory
    sides = {NO_CACHE: PLAIN} | CACHES
    return run.alternate({side: partial(project.turn, job, sides[side]) for side in sides})


def show(results: dict[str, Comparison]) -> dict[str, str]:
    first = table(first_row(job, results[job]) for job in results)
    second = table(second_row(job, results[job]) for job in results)
    return {"jobs": f"{first}\n\n{second}"}


def first_row(job: str, comparison: Comparison) -> dict[str, str]:
    times = {side: values["first"] for side, values in comparison.items()}
    return {
        "First run, seconds": title_of(job),
        **{side: typical(seconds) for side, seconds in times.items()},
        "Ratio to no cache": ratio(times[OURS], times[NO_CACHE]),
    }


def second_row(job: str, comparison: Comparison) -> dict[str, str]:
    caches = {side: comparison[side] for side in CACHES}
    return {"Second run, seconds": title_of(job)} | cells(caches, "second")


def title_of(job: str) -> str:
    return ast.get_docstring(ast.parse(JOBS[job].read_text())).rstrip(".")
