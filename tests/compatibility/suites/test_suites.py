"""A library's own tests cannot tell that its functions are cached.

Each suite runs three times, in new processes: plain, with an empty cache, and with the filled one.
What passes in the first run must pass in the others, and the third must get the same results.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest

from tests import ROOT
from tests.harness.process import environment

pytestmark = pytest.mark.slow

NO_WARNING = "Failed: DID NOT WARN"  # a hit does not repeat the function's warnings


@dataclass(frozen=True)
class Suite:
    """Some tests of one library.

    Attributes:
        modules: Those whose public functions are cached.
        tests: The files or folders to run, relative to the library's own.
        min_hits: Of the tests' own calls in the third run; about nine tenths of the usual number.
        is_checkout: Whether it is copied into the project, and so counts as the user's code.
        excused: The names of tests that no cache can pass, each with how its failure begins.
    """

    modules: tuple[str, ...]
    tests: tuple[str, ...]
    min_hits: int
    is_checkout: bool = False
    excused: Mapping[str, str] = field(default_factory=dict)

    def excuses(self, test: str, failure: str) -> bool:
        name = test.partition("[")[0].rpartition("::")[2]
        return failure.startswith((NO_WARNING, self.excused.get(name, NO_WARNING)))


SUITES = {
    "networkx": Suite(
        ("networkx.algorithms.shortest_paths", "networkx.algorithms.operators"),
        ("algorithms/shortest_paths/tests", "algorithms/operators/tests"),
        min_hits=400,  # of about 490: on a slow machine, the cache steps aside more often
        is_checkout=True,
    ),
    "pandas": Suite(
        tuple(f"pandas.core.reshape.{name}" for name in ("encoding", "melt", "pivot", "tile")),
        tuple(
            f"tests/reshape/test_{name}.py" for name in ("crosstab", "cut", "get_dummies", "melt")
        ),
        min_hits=640,
    ),
    "sklearn": Suite(
        ("sklearn.metrics",),
        tuple(
            f"metrics/tests/test_{name}.py" for name in ("classification", "ranking", "regression")
        ),
        min_hits=2850,
        excused={  # these count warnings themselves
            "test_classification_report_zero_division_warning": "AssertionError: assert 0 > 1",
            "test_fscore_warnings": "IndexError: pop from empty list",
            "test_precision_warnings": "IndexError: pop from empty list",
            "test_recall_warnings": "IndexError: pop from empty list",
        },
    ),
    "toolz": Suite(
        ("toolz.dicttoolz", "toolz.itertoolz", "toolz.recipes"),
        ("tests/test_dicttoolz.py", "tests/test_itertoolz.py", "tests/test_recipes.py"),
        min_hits=250,
    ),
}


class Report(NamedTuple):
    """One run of a suite.

    Attributes:
        failures: The exception of each test; empty if it has passed.
        results: For each test, a description of what each of its calls has returned.
    """

    failures: dict[str, str]
    results: dict[str, list[str]]
    hits: int
    warnings: list[str]


class Project:
    """A directory in which one library's suite runs."""

    def __init__(self, library: str, folder: Path) -> None:
        spec = find_spec(library)
        if spec is None or spec.origin is None:
            pytest.skip(f"{library} is not installed: uv pip install --group corpus")
        self._suite = SUITES[library]
        self._folder = folder
        self._package = Path(spec.origin).parent
        if self._suite.is_checkout:
            self._package = shutil.copytree(self._package, folder / library)
        self.plugins = folder / "site-packages"  # so that they are not the user's code
        self.plugins.mkdir()
        shutil.copy(Path(__file__).with_name("caching_plugin.py"), self.plugins)
        (folder / "pytest.ini").touch()

    def run(self, *options: str, hash_seed: int) -> Report:
        command = [
            *(sys.executable, "-m", "pytest", "-c", "pytest.ini", "--tb=no", "--basetemp=tmp"),
            *(f"--rootdir={self._package}", f"--confcutdir={self._package}"),
            *("-p", "no:cacheprovider", "-p", "caching_plugin", f"--report={hash_seed}.json"),
            *(f"--functions-of={module}" for module in self._suite.modules),
            *options,
            *(str(self._package / path) for path in self._suite.tests),
        ]
        env = environment(
            PYTHONPATH=f"{self.plugins}{os.pathsep}{ROOT}",
            PYTHONHASHSEED=str(hash_seed),
            PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
            TIERCLUSTER_CACHED="",
        )
        done = subprocess.run(
            command, cwd=self._folder, env=env, capture_output=True, text=True, check=False
        )
        report = self._folder / f"{hash_seed}.json"
        has_ended = done.returncode <= pytest.ExitCode.TESTS_FAILED and report.exists()
        assert has_ended, done.stdout[-3000:] + done.stderr[-3000:]
        return Report(**json.loads(report.read_text()))

    def faults(self, *options: str) -> list[str]:
        """Run the suite three times, and describe what the cache has done wrong."""
        plain = self.run(hash_seed=1)
        cold = self.run("--store=cache", *options, hash_seed=2)
        warm = self.run("--store=cache", *options, hash_seed=3)
        found = [text for text in cold.warnings + warm.warnings if "a bug in tiercluster" in text]
        for test in (test for test, failure in plain.failures.items() if not failure):
            for failure in {cold.failures[test], warm.failures[test]}:
                if failure and not self._suite.excuses(test, failure):
                    found.append(f"{test} fails: {failure[:300]}")
            results = (report.results.get(test, ()) for report in (plain, cold, warm))
            for right, first, second in zip(*results, strict=False):
                is_repeatable = first == right
                if is_repeatable and second != right:
                    found.append(f"{test} gets another result: {second[:300]}, not {right[:300]}")
        if warm.hits < self._suite.min_hits:
            found.append(f"too few hits: {warm.hits} of {sum(map(len, warm.results.values()))}")
        return found


@pytest.mark.parametrize("library", SUITES)
def test_a_library_passes_its_tests_with_its_functions_cached(library: str, tmp_path: Path) -> None:
    faults = Project(library, tmp_path).faults()
    assert not faults, "\n".join(faults)


PLANTED = """
from tiercluster.errors import SerializationError
from tiercluster.memoize.pickles.result_codec import ResultCodec

def decode(*args, original=ResultCodec.decode):
    value = original(*args)
    {}

ResultCodec.decode = decode
"""
BUGS = {  # by the fault that each must cause
    "fails": "return list(value) if type(value) is tuple else value",
    "gets another result": "return dict(reversed(value.items())) if type(value) is dict else value",
    "too few hits": "raise SerializationError('unreadable')",
    "a bug in tiercluster": "raise ZeroDivisionError",
}


@pytest.mark.parametrize("fault", BUGS)
def test_a_planted_bug_is_found(fault: str, tmp_path: Path) -> None:
    project = Project("toolz", tmp_path)
    (project.plugins / "planted.py").write_text(PLANTED.format(BUGS[fault]))
    assert any(fault in found for found in project.faults("-p", "planted"))
