"""Runs the examples of the pages that need files, a node or an interpreter to themselves."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.cluster import ClusterUnderTest
from tests.harness.pages import BLOCK, ROW, python_of, section_of
from tests.harness.process import WAIT_TIMEOUT_S, environment

pytestmark = pytest.mark.slow


def output(directory: Path, *command: str) -> str:
    env = environment(PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    return subprocess.check_output(command, cwd=directory, env=env, text=True)


def run_script(directory: Path, code: str) -> None:
    (directory / "page.py").write_text(code)
    output(directory, "python", "page.py")


def test_the_tutorial_on_large_results_prints_what_it_says(tmp_path: Path) -> None:
    steps = (ROOT / "docs/start/quickstart.md").read_text().partition("\n## 2. ")[2]
    printed = None
    for language, block in BLOCK.findall(steps):
        if language == "python":  # its first line is a comment with the file's name
            (tmp_path / block.split()[1]).write_text(block)
        elif language == "sh":
            printed = output(tmp_path, "bash", "-ec", block)
        else:
            assert printed == block
    assert printed is not None


def test_the_calls_of_diskcache_and_ours_return_the_same(tmp_path: Path) -> None:
    page = ROOT / "docs/start/comparison.md"
    heading = "Coming from diskcache and joblib"
    rows = re.findall(r"^\| `.*", section_of(page, heading), re.MULTILINE)
    assert rows
    code = python_of(page, heading)
    code += "\ndc.clear()\ncache.clear()\n"
    for row in rows:
        [(ours, result)], theirs = ROW.findall(row), row.split("`")[1]
        code += f"assert ({theirs}) == ({ours}) == {result}\n"
    run_script(tmp_path, code)


def test_the_examples_of_the_frameworks_page_run(tmp_path: Path) -> None:
    code = python_of(ROOT / "docs/integrations/frameworks.md")
    with ClusterUnderTest(tmp_path, nodes=1) as cluster:
        code = code.replace("127.0.0.1:7701", cluster.addresses)
        run_script(tmp_path, code.replace('"timeout": 0.5', f'"timeout": {WAIT_TIMEOUT_S}'))
