"""Both commands of the README work under the imitation of macOS."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests import ROOT
from tests.gates import journal
from tests.gates.stages import LISTED_SKIPS
from tests.harness import like_macos
from tests.harness.process import environment, output_of

pytestmark = [pytest.mark.alone, pytest.mark.linux]

COMMAND_S = 1100.0


def imitated(module: str, *arguments: str) -> str:
    command = [sys.executable, "-m", module, *arguments]
    launcher = [sys.executable, "-m", like_macos.__name__]
    return output_of([*launcher, *command], environment(), COMMAND_S, ROOT)


def test_the_demo_passes() -> None:
    assert json.loads(imitated("tiercluster", "demo", "--json"))["ok"] is True


def test_the_merge_gate_passes(tmp_path: Path) -> None:
    imitated("tests.gates", "test", f"--results={tmp_path}", "--ignore=tests/gates/test_tools.py")
    results = journal.read(tmp_path / "test" / "journal.jsonl")
    reasons = {result.skip_reason for result in results if result.outcome == "skipped"}
    assert reasons - {*LISTED_SKIPS} == {"needs Linux"}
