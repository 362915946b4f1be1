"""A team's working day over links of ordinary speed, beside pickles with zstd in Redis.

The jobs are the scripts in `day/`. Each step of the day launches new processes, and is timed until
they have exited. Its *cache time* is that time less the jobs' own work, which is importing pandas
and running the cached functions. In its turn, a side starts the day with an empty cache.
"""

from __future__ import annotations

import compileall
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from functools import partial
from importlib.metadata import version
from pathlib import Path
from statistics import mean
from typing import NamedTuple

import pandas as pd

import tiercluster
from tiercluster.common.interpreter import python_environment

from .harness.links import Link, can_shape_links
from .harness.publishing import table
from .harness.rounds import OURS, Comparison, Run, Sample, ratio, typical
from .harness.servers import MB, TIMEOUT_S, Site
from .harness.tables import path_of

SCRIPTS = Path(__file__).with_name("day")
PEER = "Redis + zstd"
LINKS = {"200 Mbit/s": 200, "1 Gbit/s": 1000}
TABLES = {"flights.parquet": "flights.csv.zip", "weather.parquet": "weather.csv"}
QUICK_ROWS = 50_000
WHOLE_DAY = "**The whole day**"


class Job(NamedTuple):
    """A script of `day/`, and how many times it does own work before it calls a cached function."""

    command: tuple[str, ...]
    import_count: int


PIPELINE = Job(("pipeline.py",), import_count=1)
WORKER = Job(("pipeline.py", "worker"), import_count=1)
QUESTIONS = Job(("questions.py",), import_count=0)


class Step(NamedTuple):
    """One step of the day.

    Attributes:
        machine: Names the home directory and the checkout, which start without any cached files.
        misses: How many calls each process has to compute.
        is_edited: Whether the pipeline's fourth stage has been changed.
    """

    job: Job
    machine: str
    misses: int
    is_edited: bool = False
    processes: int = 1


STEPS = {
    "A pipeline's first run": Step(PIPELINE, "laptop", misses=5),
    "Its rerun": Step(PIPELINE, "laptop", misses=0),
    "After one stage is edited": Step(PIPELINE, "laptop", misses=2, is_edited=True),
    "A colleague's first run": Step(PIPELINE, "colleague", misses=0, is_edited=True),
    "Four workers on a new machine": Step(WORKER, "batch", misses=0, is_edited=True, processes=4),
    "300 results of 1 KB": Step(QUESTIONS, "laptop", misses=300, is_edited=True),
    "Their rerun": Step(QUESTIONS, "laptop", misses=0, is_edited=True),
}


class Side(NamedTuple):
    """A cache, as the jobs find it.

    Attributes:
        decorator: The file of `day/` that becomes the module ``caching``.
        variables: The environment variables that lead to its server.
        prefix_variable: The variable that keeps the results of different days apart.
    """

    decorator: str
    variables: Mapping[str, str]
    prefix_variable: str


class Team:
    """Runs the day's jobs, and checks that each prints the same with every cache."""

    def __init__(self, run: Run, link: Link) -> None:
        self._directory = run.directory
        self._link = link
        self._outputs: dict[str, str] = {}

        for name, source in TABLES.items():
            rows = pd.read_csv(path_of(source), nrows=QUICK_ROWS if run.is_quick else None)
            rows.to_parquet(self._directory / name, index=False)

    def work_a_day(self, side: Side, _round_number: int) -> Sample:
        sample = {}
        with tempfile.TemporaryDirectory(dir=self._directory) as day:
            for title, step in STEPS.items():
                home = Path(day, step.machine)
                self._update_checkout(home / "project", side, step)
                variables = {
                    "HOME": str(home),
                    "XDG_CACHE_HOME": str(home / ".cache"),
                    side.prefix_variable: Path(day).name,
                    **side.variables,
                }
                sample |= self._time_step(title, home / "project", variables)
        return sample

    def _update_checkout(self, project: Path, side: Side, step: Step) -> None:
        if not project.exists():
            shutil.copytree(SCRIPTS, project)
            shutil.copy(SCRIPTS / side.decorator, project / "caching.py")
            (project / "pyproject.toml").write_text('[project]\nname = "flights"\n')
            for name in TABLES:
                shutil.copy(self._directory / name, project)

        if step.is_edited:
            source = (SCRIPTS / "pipeline.py").read_text()
            edited = source.replace("LATE_MINUTES = 15", "LATE_MINUTES = 30")
            (project / "pipeline.py").write_text(edited)

    def _time_step(self, title: str, project: Path, variables: Mapping[str, str]) -> Sample:
        step = STEPS[title]
        env = python_environment(os.environ) | {"OMP_NUM_THREADS": "1", **variables}
        env.pop("PYTHONDONTWRITEBYTECODE", None)
        command = [sys.executable, *step.job.command]

        # Run all processes at once.
        bytes_before = self._link.received_bytes() + self._link.sent_bytes()
        began = time.perf_counter()
        processes = [
            subprocess.Popen(command, cwd=project, env=env, stdout=subprocess.PIPE, text=True)
            for _ in range(step.processes)
        ]
        outputs = [process.communicate()[0] for process in processes]
        whole_s = time.perf_counter() - began
        moved_bytes = self._link.received_bytes() + self._link.sent_bytes() - bytes_before
        if any(process.returncode for process in processes):
            sys.exit(f"{title}: the job has failed")

        # A time counts only if the job has the right result, and has computed only what it had to.
        own_s = []
        for output in outputs:
            printed, _, last_line = output.rstrip().rpartition("\n")
            if printed != self._outputs.setdefault(title, printed):
                sys.exit(f"{title}: the job printed {printed!r}, not {self._outputs[title]!r}")

            own_seconds = json.loads(last_line)
            miss_count = len(own_seconds) - step.job.import_count
            if miss_count != step.misses:
                sys.exit(f"{title}: the job computed {miss_count} results, not {step.misses}")
            own_s.append(sum(own_seconds))

        return {
            f"Cache: {title}": whole_s - mean(own_s),
            f"Job: {title}": whole_s,
            f"MB: {title}": moved_bytes / MB,
        }


def measure(run: Run) -> dict[str, Comparison]:
    if not can_shape_links():
        sys.exit("this benchmark needs root and iproute2")
    run.peers["pandas"] = version("pandas")
    compileall.compile_dir(Path(tiercluster.__file__).parent, quiet=2)

    comparisons = {}
    with Link() as link, Site(run, link) as site:
        team = Team(run, link)
        turns = {name: partial(team.work_a_day, side) for name, side in start_sides(site).items()}
        for name in run.cases(LINKS):
            link.limit(LINKS[name])
            comparisons[name] = run.alternate(turns)
    return comparisons


def start_sides(site: Site) -> dict[str, Side]:
    cluster = site.start_cluster(1, "--cold=4GiB")
    our_variables = {
        "TIERCLUSTER_CLUSTER": cluster.addresses[0],
        "TIERCLUSTER_CREDENTIALS": str(cluster.credentials),
    }

    peer = site.start_redis(copies=1)
    options = f"ssl_ca_certs={peer.credentials}&socket_timeout={TIMEOUT_S}"
    peer_variables = {"REDIS_URL": f"rediss://{peer.host}:{peer.ports[0]}?{options}"}

    return {
        OURS: Side("with_tiercluster.py", our_variables, prefix_variable="TIERCLUSTER_NAMESPACE"),
        PEER: Side("with_redis.py", peer_variables, prefix_variable="REDIS_PREFIX"),
    }


def show(results: dict[str, Comparison]) -> dict[str, str]:
    tables = []
    for link, comparison in results.items():
        rows = [row(link, title, comparison) for title in (*STEPS, WHOLE_DAY)]
        tables.append(table(rows))
    return {"workday": "\n\n".join(tables)}


def row(link: str, title: str, comparison: Comparison) -> dict[str, str]:
    def both_sides(quantity: str) -> list[list[float]]:
        """Return our value in each round, and the peer's. The whole day adds up the steps."""
        titles = STEPS if title == WHOLE_DAY else [title]
        sides = []
        for side in OURS, PEER:
            rounds = zip(*(comparison[side][f"{quantity}: {step}"] for step in titles), strict=True)
            sides.append([sum(values) for values in rounds])
        return sides

    ours, theirs = both_sides("Cache")
    return {
        f"{link}, cache time in seconds": title,
        OURS: typical(ours),
        PEER: typical(theirs),
        "Ratio": ratio(ours, theirs),
        "Whole job, seconds": " / ".join(map(typical, both_sides("Job"))),
        "Transferred, MB": " / ".join(map(typical, both_sides("MB"))),
    }
