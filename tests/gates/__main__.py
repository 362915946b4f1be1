"""Runs a gate. Arguments that are not listed here go to pytest: `./dev test -k locks`."""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from tests import ROOT

from . import journal
from .stages import GATES, LISTED_SKIPS, MERGE, STAGES, Stage

FINE = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)
PROGRESS_EVERY_S = 30
STAGES_PER_CORE = 2  # many tests wait for other processes


def main() -> int:
    chosen, for_pytest = _parser().parse_known_args()
    stages = [STAGES[name] for name in chosen.stage] or GATES[chosen.gate]
    if chosen.since:
        changed = _git("diff", "--name-only", "--merge-base", chosen.since).splitlines()
        stages = [stage for stage in stages if any(map(stage.is_about, changed))]
    if chosen.list:
        sys.stdout.writelines(f"{stage.name}\n" for stage in stages)
        return 0

    is_filtered = bool(for_pytest or os.environ.get("PYTEST_ADDOPTS"))
    is_whole = stages == GATES[chosen.gate] and not is_filtered
    title = f"./dev {chosen.gate}" if is_whole else f"a part of ./dev {chosen.gate}"
    commit = None
    if chosen.gate == "release" and is_whole:
        commit = _clean_commit() or sys.exit("./dev release tests one commit: commit your changes")
        title += f" at {commit}"

    began = time.monotonic()
    run = Run(chosen.results / chosen.gate, for_pytest)
    problems = run.execute(stages)
    results = journal.read(run.journal)
    if stages and not results:
        problems.append("no test was selected")
    if not is_filtered:
        problems += [gap for stage in stages for gap in _gaps(stage, results)]
    if chosen.gate == "release":
        problems += _unlisted_skips(results)
    if commit and commit != _clean_commit():
        problems.append("the checkout has changed during the run")

    minutes = (time.monotonic() - began) / 60
    verdict = f"{title} {'FAILED' if problems else 'passed'} in {minutes:.1f} minutes"
    report = "\n".join([journal.summary(results), *problems, verdict])
    (run.folder / "summary.txt").write_text(report + "\n")
    print(f"\n{report}")
    return 1 if problems else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="./dev", description=__doc__, allow_abbrev=False)
    parser.add_argument("gate", choices=GATES)
    parser.add_argument("--stage", action="append", choices=STAGES, default=[], metavar="NAME")
    parser.add_argument("--since", metavar="COMMIT", help="only stages whose subject has changed")
    parser.add_argument("--list", action="store_true", help="name the stages, and run nothing")
    parser.add_argument("--results", type=Path, default=ROOT / "build" / "gates", metavar="DIR")
    return parser


class Run:
    """One run of a gate. It replaces the journal and the logs of the last, so no pass is reused."""

    def __init__(self, folder: Path, for_pytest: Sequence[str]) -> None:
        self.folder = folder.resolve()
        self.journal = self.folder / "journal.jsonl"
        self._for_pytest = for_pytest

    def execute(self, stages: Sequence[Stage]) -> list[str]:
        """Run the merge gate's stages side by side, and then the others in turn.

        Returns:
            A sentence for each pytest process that has failed.
        """
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir(parents=True)
        self.journal.touch()
        quick = {stage.name: _options(stage) for stage in stages if stage in MERGE}
        problems = self._side_by_side(quick)
        for stage in stages:
            if stage not in MERGE:
                shared = [*_options(stage, "not alone"), f"-n{stage.workers}", "--dist=loadfile"]
                problems += self._side_by_side({stage.name: shared})
                problems += self._side_by_side({f"{stage.name}-alone": _options(stage, "alone")})
        return problems

    def _side_by_side(self, options_by_name: dict[str, list[str]]) -> list[str]:
        for name in options_by_name:
            print(f"running {name}", flush=True)
        with ThreadPoolExecutor(STAGES_PER_CORE * (os.process_cpu_count() or 1)) as pool:
            futures = [pool.submit(self._pytest, *named) for named in options_by_name.items()]
            while wait(futures, PROGRESS_EVERY_S).not_done:
                print(f"  so far {journal.tally(journal.read(self.journal))}", flush=True)
        return [problem for future in futures if (problem := future.result())]

    def _pytest(self, name: str, options: list[str]) -> str | None:
        plugin = ["-p", "tests.gates.plugin", f"--journal={self.journal}"]
        command = [sys.executable, "-m", "pytest", *plugin, *options, *self._for_pytest]
        log = self.folder / f"{name}.log"
        with log.open("w") as output:
            code = subprocess.call(command, cwd=ROOT, stdout=output, stderr=subprocess.STDOUT)
        if code in FINE:
            return None
        print(log.read_text(errors="replace"), flush=True)
        return f"{name} has failed: see {log}"


def _options(stage: Stage, *marks: str) -> list[str]:
    expression = " and ".join([stage.marks, *marks])
    return [f"--stage={stage.name}", "-m", expression, f"--timeout={stage.timeout_s}"]


def _gaps(stage: Stage, results: Collection[journal.Result]) -> Iterator[str]:
    """Describe what a stage has not tested, because its tests were renamed or all skipped."""
    own = [result for result in results if result.stage == stage.name]
    if not any(result.outcome == "passed" for result in own):
        yield f"no test of the stage {stage.name} has passed"
    for prefix in stage.prefixes:
        if not any(result.test.startswith(f"tests/{prefix}") for result in own):
            yield f"no test of the stage {stage.name} begins with {prefix!r}"


def _unlisted_skips(results: Collection[journal.Result]) -> list[str]:
    return [
        f"{result.test} may not be skipped: {result.skip_reason}"
        for result in results
        if result.outcome == "skipped" and result.skip_reason not in LISTED_SKIPS
    ]


def _clean_commit() -> str | None:
    """Return the commit that is checked out, or None if any file differs from it."""
    return None if _git("status", "--porcelain") else _git("rev-parse", "--short", "HEAD")


def _git(*arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"git {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout.strip()


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:  # the terminal has interrupted pytest, too
        sys.exit(pytest.ExitCode.INTERRUPTED)
