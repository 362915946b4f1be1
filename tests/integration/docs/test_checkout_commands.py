"""The commands that the pages give for a checkout: the demo, test suites and benchmarks.

    ./dev pytest -m "" tests/integration/docs/test_checkout_commands.py

They run in a fresh copy of the tracked files, and install from PyPI. Those that take hours are cut
short by `SHORTER`, or by selecting a few of their tests.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.lab import sandbox
from tests.harness.pages import left_to
from tests.harness.process import environment, output_of

pytestmark = pytest.mark.slow

COMMANDS_S = 3600.0
SHORTER = {
    "test_kill_one.py": "test_quorum_lost.py",
    "--seconds 3600": "--seconds 20",
    "--seconds 600": "--seconds 2",
    "bench team": "bench team --quick",
    "sudo apt-get install": "apt-get --simulate install",  # the machine is not ours to change
}


class Checkout:
    def __init__(self, directory: Path) -> None:
        self.path = directory / "tiercluster"
        for name in output_of(["git", "ls-files"], os.environ, 60.0, ROOT).splitlines():
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, self.path / name)

    def sh(self, commands: str, tests: str = "") -> str:
        """``tests``: an expression for pytest's ``-k``."""
        for long, short in SHORTER.items():
            commands = commands.replace(long, short)
        env = environment(PYTHON=sys.executable, PYTEST_ADDOPTS=f"-k '{tests}'")
        env.pop("PYTHONPATH", None)
        return output_of(["bash", "-ec", commands], env, COMMANDS_S, self.path)

    def sh_in_venv(self, commands: str) -> str:
        return self.sh(f"./dev python -V && . .venv/bin/activate\n{commands}")


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Checkout:
    return Checkout(tmp_path_factory.mktemp("checkout"))


@pytest.fixture
def block(request: pytest.FixtureRequest) -> str:
    (code,) = left_to(request.node.name)
    return code


def test_two_commands_run_the_demo_and_the_tests(checkout: Checkout, block: str) -> None:
    assert " passed" in checkout.sh(block, tests="test_examples")


@pytest.mark.alone
def test_a_scenario_writes_its_figures(checkout: Checkout, block: str) -> None:
    checkout.sh(block, tests="test_quorum_lost")
    assert (checkout.path / "figures.jsonl").read_text()


@pytest.mark.root
def test_the_network_faults_make_a_table(checkout: Checkout, block: str) -> None:
    if reason := sandbox.missing():
        pytest.skip(reason)
    assert "| partition one pair | 1 |" in checkout.sh(block, tests="partition_one_pair")


def test_the_fuzzers_run(checkout: Checkout, block: str) -> None:
    checkout.sh_in_venv(f"uv pip install --group fuzz\n{block}")
    assert json.loads((checkout.path / "fuzz.json").read_text())


def test_the_suite_of_django_runs(checkout: Checkout, block: str) -> None:
    checkout.sh(block)


def test_the_benchmark_runs_beside_its_peers(
    checkout: Checkout, block: str, tmp_path: Path
) -> None:
    if not all(map(shutil.which, ("apt-get", "micromamba", "redis-server"))):
        pytest.skip("needs apt-get, micromamba and redis-server")
    block = block.replace("~/", f"{tmp_path}/").replace("$HOME", str(tmp_path))
    assert "Ratio to Kvrocks" in checkout.sh(block)
