"""Real nodes and clients on the systems that users have, beside the one that runs the tests."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT

FIRST_EXAMPLE = """
import tiercluster

cache = tiercluster.local("cache", linger=0)

@cache.cached
def report(year):
    print("computed")
    return f"an expensive report for {year}"

report(2026)
report(2026)
"""


def output_of(script: str, folder: Path, env: dict[str, str], python: str = sys.executable) -> str:
    (folder / "job.py").write_text(script)
    done = subprocess.run(
        [python, "job.py"], cwd=folder, env=env, capture_output=True, text=True, timeout=180
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
def test_a_result_is_cached_with_the_python_of_the_distribution(tmp_path: Path) -> None:
    """Debian 12 has 3.11.2. Only the same minor version can load our installed libraries."""
    python = shutil.which(f"python3.{sys.version_info.minor}", path=os.defpath) or sys.executable
    libraries = [path for path in sys.path if path.endswith("-packages")]
    env = os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), *libraries])}
    assert output_of(FIRST_EXAMPLE, tmp_path, env, python) == "computed\n"
