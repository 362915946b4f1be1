"""Runs frameworks' own tests on the adapters.

Usage: ``python -m tests.integration.contrib.upstream [NAME]``.
Without a name it runs all suites. They are fetched from PyPI and unpacked in a temporary folder,
which later runs use again.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import nullcontext
from pathlib import Path

from tests.harness.cluster import ClusterUnderTest

from .disturb import Disturbance
from .sources import Workshop
from .suites import GLUE, SUITES, Suite

COUNTS = re.compile(r"(\d+) (passed|failed|errors?|skipped|xfailed)")  # pytest's last line
DJANGO_RAN = re.compile(r"^Ran (\d+) tests", re.MULTILINE)
DJANGO_COUNTS = re.compile(r"(failures|errors|skipped|expected failures)=(\d+)")
REASONS = (
    re.compile(r"^SKIPPED \[(?P<count>\d+)\] \S+?(?::\d+)?: (?P<reason>.*)$", re.MULTILINE),
    re.compile(r"(?P<count>) \.\.\. skipped ['\"](?P<reason>.*)['\"]$", re.MULTILINE),
)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.integration.contrib.upstream", description=__doc__
    )
    parser.add_argument("names", nargs="*", metavar="SUITE", help=", ".join(SUITES))
    parser.add_argument(
        "--disturb", action="store_true", help="drain, break and restore tiers meanwhile"
    )
    default = Path(tempfile.gettempdir()) / "tiercluster-upstream"
    parser.add_argument("--directory", type=Path, default=default, help="kept between runs")
    chosen = parser.parse_args()
    names = chosen.names or list(SUITES)
    if unknown := set(names) - set(SUITES):
        parser.error(f"no such suite: {', '.join(sorted(unknown))}; there are {', '.join(SUITES)}")
    workshop = Workshop(chosen.directory)
    results = [_run(name, SUITES[name], workshop, chosen.disturb) for name in names]
    return 0 if all(results) else 1


def _run(name: str, suite: Suite, workshop: Workshop, is_disturbed: bool) -> bool:
    """Run one suite on its own cluster and print the result; True if nothing failed."""
    source = workshop.prepare(suite)
    with (
        tempfile.TemporaryDirectory() as data,
        ClusterUnderTest(Path(data), nodes=3 if is_disturbed else 1) as cluster,
        Disturbance(cluster) if is_disturbed else nullcontext() as disturbance,
    ):
        began = time.monotonic()
        done = subprocess.run(
            [str(workshop.python), *suite.command],
            cwd=source / suite.folder,
            env=_environment(suite, cluster),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        seconds = time.monotonic() - began
    log = workshop.directory / f"{name}.log"
    log.write_text(done.stdout)
    print(f"{suite.requirement}: {_figures(done.stdout)}, in {seconds:.0f} s; all it said: {log}")
    for reason, count in _reasons(done.stdout).most_common():
        print(f"  {count:4} skipped: {reason}")
    if disturbance is not None:
        print("  meanwhile:", ", ".join(f"{n} {what}" for what, n in disturbance.done.items()))
    sys.stdout.flush()
    return done.returncode == 0


def _environment(suite: Suite, cluster: ClusterUnderTest) -> dict[str, str]:
    ours = {
        "TIERCLUSTER_CLUSTER": cluster.addresses,
        "LEFT_OUT": json.dumps(dict(suite.left_out)),
        "PYTHONPATH": f"{GLUE}:.",
    }
    return {**os.environ, **suite.environment, **ours}


def _figures(said: str) -> str:
    """How many tests were run, and how they ended."""
    if ran := DJANGO_RAN.search(said):
        counts = {name: int(count) for name, count in DJANGO_COUNTS.findall(said)}
        passed = int(ran[1]) - sum(counts.values())
        return ", ".join([f"{passed} passed", *(f"{n} {name}" for name, n in counts.items())])
    last = next((line for line in reversed(said.splitlines()) if COUNTS.search(line)), "")
    return ", ".join(f"{count} {name}" for count, name in COUNTS.findall(last)) or "no test ran"


def _reasons(said: str) -> Counter[str]:
    found: Counter[str] = Counter()
    for pattern in REASONS:
        for match in pattern.finditer(said):
            found[match["reason"]] += int(match["count"] or 1)
    return found


if __name__ == "__main__":
    sys.exit(main())
