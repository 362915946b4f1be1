"""A function keeps the name under which releases have stored its results, wherever its file is.

The archived results cover a project that has a name. This covers the other places.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.harness.process import WAIT_TIMEOUT_S, environment, output_of

SCRIPT = """\
import tiercluster

@tiercluster.local("store").cached
def total():
    return 1

print(total.key_for().partition(":")[0])
"""


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("other_file", "arguments", "expected"),
    [
        ("notes.txt", ["report.py"], "__main__.total@report.py-6d3f340ca3fc"),
        ("setup.py", ["report.py"], "__main__.total@report.py-b31c69ff37f5"),
        ("notes.txt", ["-c", "import report"], "report.total"),
    ],
    ids=["script in the home directory", "script in a project without a name", "module"],
)
def test_a_function_has_the_name_that_it_had_in_the_last_release(
    other_file: str, arguments: list[str], expected: str, tmp_path: Path
) -> None:
    folder = tmp_path / "work"
    folder.mkdir()
    (folder / other_file).touch()
    (folder / "report.py").write_text(SCRIPT)

    command = [sys.executable, *arguments]
    name = output_of(command, environment(HOME=str(tmp_path)), WAIT_TIMEOUT_S, folder).strip()
    assert name == expected, "all its results would be computed again: keep the name"
