"""The public API as Pyright sees it, and with it the editors that are built on Pyright."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).with_name("program.py")


@pytest.mark.slow
def test_pyright_marks_the_wrong_lines_and_no_others(tmp_path: Path) -> None:
    pytest.importorskip("pyright")
    shutil.copy(PROGRAM, tmp_path)
    # With --outputjson, the launcher does not ask PyPI for a newer version.
    command = [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout, done.stderr
    lines = PROGRAM.read_text().splitlines()
    marked = {
        lines[found["range"]["start"]["line"]]: found["message"]
        for found in json.loads(done.stdout)["generalDiagnostics"]
    }
    wrong = {line for line in lines if line.endswith("# wrong")}
    surprises = [f"{line}: {marked.get(line, 'accepted')}" for line in marked.keys() ^ wrong]
    assert not surprises, "\n".join(sorted(surprises))
