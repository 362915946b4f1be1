"""Real nodes on separate hosts, and clients whose whole history is checked, under partitions, bad
links, dying processes, failing disks and wrong clocks.

TIERCLUSTER_SEEDS=1:N plays each scenario with N seeds. `python -m tests.harness.lab.table FILE`
makes a table from the figures.
"""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.harness.figures import report
from tests.harness.lab.__main__ import OUTCOME
from tests.harness.lab.sandbox import missing, run_inside
from tests.harness.lab.scenarios import SCENARIOS
from tests.harness.seeds import seeds

TIMEOUT_S = 180.0


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.parametrize("seed", seeds(0, 1, first=1))
@pytest.mark.parametrize("name", SCENARIOS)
def test_no_fault_makes_anything_old_visible(name: str, seed: int, tmp_path: Path) -> None:
    if reason := missing():
        pytest.skip(reason)
    command = [sys.executable, "-m", "tests.harness.lab", name, str(seed), str(tmp_path)]
    log = tmp_path / "lab"
    code = run_inside(command, log, TIMEOUT_S)
    assert code == 0, log.with_suffix(".err").read_text()[-4000:]
    outcome: dict[str, Any] = json.loads((tmp_path / OUTCOME).read_text())
    verdict = outcome["verdict"]
    report(
        f"lab/{name}",
        seed=seed,
        ops=verdict["ops"],
        errors=verdict["errors"],
        longest_s=verdict["longest_s"],
        back_s=outcome["back_s"],
        violations=outcome["violations"],
        seconds=outcome["seconds"],
    )
    assert outcome["violations"] == 0, (verdict["clash"], verdict["examples"])
    assert outcome["broken"] == []
    shutil.rmtree(tmp_path / "data", ignore_errors=True)
