"""The nightly layer reports what failed and resumes there; a soak stops at its first failure."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT

pytestmark = pytest.mark.slow

SUITE = """
import pathlib, pytest
from tests.harness.seeds import seeds
pytestmark = pytest.mark.slow
HERE = pathlib.Path(__file__).parent

@pytest.mark.alone
def test_passes_only_once():
    (HERE / "once").touch(exist_ok=False)

@pytest.mark.processes
def test_is_skipped():
    pytest.skip("needs a tool")

@pytest.mark.parametrize("seed", seeds(0, 1))
def test_needs_a_mend(seed):
    assert (HERE / "mended").exists() and seed == 0
"""


def run(layer: str, directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    suite = directory / "test_suite.py"
    suite.write_text(SUITE)
    command = [sys.executable, "-m", f"tests.{layer}", *arguments, str(suite), "-n0"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600)


def test_a_resumed_nightly_leaves_out_what_has_passed(tmp_path: Path) -> None:
    journal = f"--journal={tmp_path / 'journal'}"
    first = run("nightly", tmp_path, journal)
    assert first.returncode == 1
    assert "1 passed, 1 failed, 1 skipped" in first.stdout
    assert "needs a tool" in first.stdout
    (tmp_path / "mended").touch()
    second = run("nightly", tmp_path, journal, "--resume")
    assert second.returncode == 0, second.stdout
    assert "2 passed, 0 failed, 1 skipped" in second.stdout


def test_a_soak_tries_fresh_seeds_and_says_how_to_repeat_a_failure(tmp_path: Path) -> None:
    (tmp_path / "mended").touch()
    done = run("soak", tmp_path, "60")
    assert done.returncode == 1
    assert "to repeat a test: TIERCLUSTER_SEEDS=" in done.stdout
