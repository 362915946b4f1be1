"""A gate runs each of its tests once, and passes only if all have really passed."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.process import WAIT_TIMEOUT_S, environment, output_of

from .stages import STAGES, WEEKLY, Marks

SMALL_GATES = """
MERGE = [Stage("quick", ("", "test_suite.py::test_it"), Marks.QUICK)]
GATES = {"test": MERGE, "release": [*MERGE, Stage("slow", ("",), workers=0)]}
STAGES = {stage.name: stage for stage in GATES["release"]}
"""
SLOW_TESTS = """
import pytest
pytestmark = pytest.mark.slow
def test_beside_others(): pass
@pytest.mark.alone
def test_alone(): pass
"""
NEEDS_SEED_ZERO = """
import pytest
from tests.harness.seeds import seeds
@pytest.mark.parametrize("seed", seeds(0, 1))
def test_it(seed): assert seed == 0
"""


def test_each_prefix_names_a_file_or_folder_and_belongs_to_one_stage() -> None:
    prefixes = [(stage.marks, prefix) for stage in STAGES.values() for prefix in stage.prefixes]
    assert len(prefixes) == len(set(prefixes))
    assert {(marks, "") for marks in Marks} <= set(prefixes)
    for _, prefix in prefixes:
        path = ROOT / "tests" / prefix.partition("::")[0]
        is_initial = path.name[:-1] == "test_"  # stands for all files that begin with this letter
        assert any(path.parent.glob(f"{path.name}*.py")) if is_initial else path.exists()


@pytest.mark.parametrize(
    ("test", "owner"),
    [
        ("tests/new/test_new.py::test_it", "processes"),
        ("tests/chaos/test_voters.py::test_new", "all-faults"),
        ("tests/chaos/test_voters.py::test_a_dead_voter_is_replaced_soon", "faults"),
    ],
)
def test_the_stage_with_the_longest_prefix_owns_a_test(test: str, owner: str) -> None:
    stages = [stage for stage in STAGES.values() if stage.marks is Marks.SLOW]
    assert [stage.name for stage in stages if stage.owns(test)] == [owner]
    assert STAGES[owner].may_have_tests_in(test.partition("::")[0])


def test_a_change_calls_for_the_weekly_stages_of_its_subject() -> None:
    assert [stage.name for stage in WEEKLY if stage.is_about("benchmarks/team.py")] == ["commands"]
    assert STAGES["network"].is_about("tests/chaos/test_network.py")


def commit_project(folder: Path, test: str) -> None:
    """Make a repository with our gates, two slow tests and the given quick one."""
    tests = folder / "tests"
    ignored = shutil.ignore_patterns("test_*", "__pycache__")
    shutil.copytree(ROOT / "tests" / "gates", tests / "gates", ignore=ignored)
    shutil.copy(ROOT / "tests" / "__init__.py", tests)
    shutil.copy(ROOT / ".gitignore", folder)
    with (tests / "gates" / "stages.py").open("a") as stages:
        stages.write(SMALL_GATES)
    (tests / "test_slow.py").write_text(SLOW_TESTS)
    (tests / "test_suite.py").write_text(f"import os, pytest\n{test}\n")
    commit = "git init && git add . && git -c user.name=a -c user.email=a@b commit -m all"
    output_of(["sh", "-c", commit], environment(), WAIT_TIMEOUT_S, folder)


def run(folder: Path, module: str, *arguments: str) -> tuple[int, str]:
    command = [sys.executable, "-m", module, *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("test", "code", "words"),
    [
        ("def test_it(): pass", 0, "3 passed, 0 failed, 0 skipped\n./dev release at"),
        ("def test_it(): assert False", 1, "FAILED tests/test_suite.py::test_it"),
        ("def test_it(): os._exit(3)", 1, "quick has failed"),
        ("def test_it(): pytest.skip('needs a tool')", 1, "may not be skipped: needs a tool"),
        ("def test_it(): pytest.skip('the same script')", 1, "of the stage quick has passed"),
        ("pytest.importorskip('absent')", 1, "test_suite.py may not be skipped"),
        ("def test_it(): open('new', 'w').close()", 1, "has changed during the run"),
        ("def test_renamed(): pass", 1, "begins with 'test_suite.py::test_it'"),
    ],
)
def test_a_release_passes_only_if_every_test_has_passed_on_one_commit(
    test: str, code: int, words: str, tmp_path: Path
) -> None:
    commit_project(tmp_path, test)
    exit_code, output = run(tmp_path, "tests.gates", "release")
    assert words in output
    assert exit_code == code


@pytest.mark.slow
def test_uncommitted_changes_can_pass_only_a_part_of_the_release_gate(tmp_path: Path) -> None:
    commit_project(tmp_path, "def test_it(): pass")
    (tmp_path / "new").touch()
    assert "commit your changes" in run(tmp_path, "tests.gates", "release")[1]
    _, output = run(tmp_path, "tests.gates", "release", "--stage=quick")
    assert "a part of ./dev release passed" in output


@pytest.mark.slow
def test_a_soak_tries_fresh_seeds_and_says_how_to_repeat_a_failure(tmp_path: Path) -> None:
    suite = tmp_path / "test_suite.py"
    suite.write_text(NEEDS_SEED_ZERO)
    code, output = run(ROOT, "tests.gates.soak", "60", str(suite), "-n0")
    assert code == 1
    assert "to repeat a test: TIERCLUSTER_SEEDS=" in output
