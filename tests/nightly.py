"""The nightly layer: runs every slow test once, then prints durations and a summary.

Other arguments go to pytest: `./dev nightly tests/chaos -k rotation`.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Collection
from dataclasses import asdict, dataclass
from pathlib import Path

import pytest

from tests import ROOT

# The tests of each stage, and pytest's options for them. Tests of real processes mostly wait, so
# the simulated ones run beside them at the lowest priority. Tests that measure come last.
SIMULATED = ("not processes and not alone", "-n", "auto", "--dist", "worksteal")
PROCESSES = ("processes and not alone", "-n", "3", "--dist", "loadfile")
ALONE = ("alone",)
FINE = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)
LONGEST_SHOWN = 15


@dataclass(slots=True)
class Result:
    """One line of the journal. ``detail``: the report of a failure, or the reason for a skip."""

    test: str
    outcome: str = "passed"
    seconds: float = 0.0
    detail: str = ""


def main() -> int:
    parser = argparse.ArgumentParser(prog="./dev nightly", description=__doc__)
    parser.add_argument("--resume", action="store_true", help="leave out the tests that passed")
    parser.add_argument("--journal", type=Path, default=ROOT / "build" / "nightly.jsonl")
    chosen, others = parser.parse_known_args()
    journal, began = chosen.journal.resolve(), time.monotonic()
    journal.parent.mkdir(parents=True, exist_ok=True)
    journal.open("a" if chosen.resume else "w").close()

    def command(marks: str, *options: str) -> list[str]:
        ours = ["-p", "tests.nightly", f"--journal={journal}", "-m", f"slow and ({marks})"]
        return [sys.executable, "-m", "pytest", *ours, *options, *others]

    try:
        with subprocess.Popen(["nice", "-n", "19", *command(*SIMULATED)], cwd=ROOT) as simulated:
            codes = [subprocess.call(command(*PROCESSES), cwd=ROOT), simulated.wait()]
        codes.append(subprocess.call(command(*ALONE), cwd=ROOT))
    except KeyboardInterrupt:
        codes = [pytest.ExitCode.INTERRUPTED]
    results = read(journal)
    print(f"{summary(results)}\nthis run took {(time.monotonic() - began) / 60:.1f} minutes")
    if results and all(code in FINE for code in codes):
        return 0
    print(f"not passed; see {journal}, and continue with ./dev nightly --resume")
    return 1


def read(journal: Path) -> Collection[Result]:
    """The last result of each test."""
    results = (Result(**json.loads(line)) for line in journal.read_text().splitlines())
    return {result.test: result for result in results}.values()


def summary(results: Collection[Result]) -> str:
    files: Counter[str] = Counter()
    for result in results:
        files[result.test.partition("::")[0]] += result.seconds
    tests = Counter({result.test: result.seconds for result in results})
    skips = Counter(result.detail for result in results if result.outcome == "skipped")
    outcomes = Counter(result.outcome for result in results)
    return "\n".join(
        [
            "\nlongest files",
            *(f"{seconds:6.0f} s  {name}" for name, seconds in files.most_common(LONGEST_SHOWN)),
            "longest tests",
            *(f"{seconds:6.0f} s  {name}" for name, seconds in tests.most_common(LONGEST_SHOWN)),
            *(f"{number:6} x  {reason}" for reason, number in skips.most_common()),
            *(f"FAILED {result.test}" for result in results if result.outcome == "failed"),
            ", ".join(f"{outcomes[name]} {name}" for name in ("passed", "failed", "skipped")),
        ]
    )


# --- The plugin that each stage loads -------------------------------------------------------------


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--journal", type=Path)


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # workers send their reports to the main process
        config.pluginmanager.register(JournalWriter(config.option.journal))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    passed = {result.test for result in read(config.option.journal) if result.outcome == "passed"}
    items[:] = [item for item in items if item.nodeid not in passed]


class JournalWriter:
    """Appends each result as soon as it is known, so that a killed run can be resumed."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._results: dict[str, Result] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        result = self._results.setdefault(report.nodeid, Result(report.nodeid))
        result.seconds += report.duration
        if not report.passed and result.outcome != "failed":
            is_skip = isinstance(report.longrepr, tuple)
            result.outcome = report.outcome
            result.detail = report.longrepr[2] if is_skip else report.longreprtext
        if report.when not in ("setup", "call"):  # the teardown, or the crash of a worker
            with self._path.open("ab", buffering=0) as journal:
                journal.write(json.dumps(asdict(result)).encode() + b"\n")


if __name__ == "__main__":
    sys.exit(main())
