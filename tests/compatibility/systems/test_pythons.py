"""The wheel works on the oldest and the newest Python. uv finds each on PATH, or downloads it."""

from __future__ import annotations

import re
import shutil
import sys
from pathlib import Path

import pytest

from tests import ROOT
from tests.gates.stages import STAGES
from tests.harness.process import environment, output_of

pytestmark = pytest.mark.alone  # its tests take both cores

UV = (sys.executable, "-m", "uv")
LOCK = ROOT / "constraints.txt"
STEP_S = 900.0
# Keys are derived from bytecode and from the inside of objects, which each Python changes.
SENSITIVE_TESTS = (
    "tests/unit/memoize",
    "tests/unit/platforms",
    "tests/unit/values",
    "tests/compatibility/upgrade",
    *(f"--deselect=tests/{prefix}" for prefix in STAGES["stack"].prefixes),  # run weekly
)
LISTED_SKIP = re.compile(  # these libraries take gigabytes for each Python
    "could not import '(torch|xarray)"
)


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    return output_of(list(map(str, command)), environment(), STEP_S, cwd)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, built from the source distribution, which lies beside it."""
    folder = tmp_path_factory.mktemp("dist")
    run(*UV, "build", "--out-dir", folder)
    (built,) = folder.glob("*.whl")
    return built


@pytest.mark.parametrize("version", ["3.14", "3.15"])
def test_the_wheel_runs_a_cluster_and_caches_functions(
    version: str, wheel: Path, tmp_path: Path
) -> None:
    run(*UV, "venv", "--python", version, tmp_path / "venv")
    python = tmp_path / "venv" / "bin" / "python"
    install = (*UV, "pip", "install", "--python", python, "--constraint", LOCK)
    run(*install, wheel)
    run(python, "-I", ROOT / "tests" / "gates" / "smoke.py", "--installed", cwd=tmp_path)

    run(*install, "--group", "test")
    run("tar", "-xf", *wheel.parent.glob("*.tar.gz"), cwd=tmp_path)
    (source,) = tmp_path.glob("tiercluster-*")
    shutil.rmtree(source / "tiercluster")  # so that the tests import the wheel's files
    options = "-rfEs", "-n2", "--dist=loadfile", "-m", "not extra_seed and not alone"
    output = run(python, "-m", "pytest", *options, *SENSITIVE_TESTS, cwd=source)
    skips = [line for line in output.splitlines() if line.startswith("SKIPPED")]
    assert [line for line in skips if not LISTED_SKIP.search(line)] == []
