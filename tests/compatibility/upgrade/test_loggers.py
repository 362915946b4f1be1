"""A program that configures a logger as a release has documented it still gets its lines."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable

import pytest

from tests import ROOT

from .previous import PREVIOUS_COMMIT

_NAME = r"(tiercluster(?:\.\w+)*)"
_IN_PROSE_OR_EXAMPLES = re.compile(rf'logger\s+`{_NAME}`|`{_NAME}`\s+logger|getLogger\("{_NAME}"\)')
_IN_CODE = re.compile(rf'get_?[lL]ogger\("{_NAME}"\)')

# Release 0.3.0 gave this name to ``tiercluster.calls`` by accident. The changelog has the step.
GIVEN_UP = {"tiercluster.procedures"}


def documented_in(manual: str) -> set[str]:
    return {"".join(groups) for groups in _IN_PROSE_OR_EXAMPLES.findall(manual)}


def previous_manual() -> str:
    command = [
        "git",
        "-c",
        "safe.directory=*",
        "grep",
        "-h",
        "",
        PREVIOUS_COMMIT,
        "--",
        "docs/*.md",
    ]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False, encoding="utf-8")
    assert done.returncode == 0, f"this needs a clone with its history: {done.stderr}"
    return done.stdout


def current_manual() -> str:
    return "\n".join(page.read_text(encoding="utf-8") for page in (ROOT / "docs").rglob("*.md"))


@pytest.mark.parametrize("read_manual", [previous_manual, current_manual])
def test_each_documented_logger_is_used(read_manual: Callable[[], str]) -> None:
    sources = (path.read_text(encoding="utf-8") for path in (ROOT / "tiercluster").rglob("*.py"))
    used = {name for source in sources for name in _IN_CODE.findall(source)}

    documented = documented_in(read_manual())
    assert {"tiercluster"} < documented, "the search has missed a logger"
    assert documented <= used | GIVEN_UP
    assert "tiercluster.calls" in used
