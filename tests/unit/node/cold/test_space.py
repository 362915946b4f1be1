"""The measurement of the room that a file system leaves the store."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from tiercluster.node.cold.directory import LEDGER, NAME
from tiercluster.node.cold.space import SpaceGauge


def test_the_room_is_measured_whenever_the_free_space_has_changed_much(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def poll(free_bytes: int) -> None:
        found = SimpleNamespace(f_blocks=10**6, f_bavail=free_bytes, f_frsize=1)
        monkeypatch.setattr(os, "statvfs", lambda path: found)
        gauge.poll()
        for thread in threading.enumerate():
            if thread.name == "gauge":
                thread.join()

    reports = list[int]()
    gauge = SpaceGauge(str(tmp_path), reports.append)
    poll(5000)  # a bare mount point
    for name in (NAME, LEDGER, f"{LEDGER}-wal"):
        (tmp_path / name).write_bytes(bytes(100))
    for free_bytes in (1600, 1510, 1400, 0, 0, 1):
        poll(free_bytes)
    assert reports == [1800, 1600, 200, 201]
