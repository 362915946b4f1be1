"""Game days that take a fraction of a second."""

from __future__ import annotations

import pytest

from tiercluster.cli.lab.gameday import run


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "BEFORE_S", 0.1)
    monkeypatch.setattr(run, "AFTER_S", 0.1)
    monkeypatch.setattr("tiercluster.cli.lab.gameday.traffic.PACE_S", 0.001)
    monkeypatch.setattr("tiercluster.cli.lab.gameday.plan.FILL_MARGIN", 32 * 2**10)
