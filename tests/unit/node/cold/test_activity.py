"""The cold process's signs of life."""

from __future__ import annotations

from pathlib import Path
from queue import SimpleQueue

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster.node.cold import activity
from tiercluster.node.cold.activity import Activity, ActivityReporter
from tiercluster.node.common.cold_messages import ColdActivity


def test_commands_that_end_between_two_looks_get_a_sign_of_life(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def work() -> Activity:
        if not reporter.reports:
            reporter.wake()  # a command has come and gone
        return Activity(0, 0, frozenset())

    monkeypatch.setattr(activity, "REPORT_S", 0.01)
    reports: SimpleQueue[ColdActivity] = SimpleQueue()
    reporter = ActivityReporter(str(tmp_path), work, lambda: 0.0, reports.put)
    reporter.wake()
    assert not reports.get(timeout=WAIT_TIMEOUT_S).is_awaited
