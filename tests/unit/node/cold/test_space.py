"""The measurement of the room that a file system leaves the store."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tiercluster.node.cold.directory import IDENTITY_FILE, LEDGER_FILE
from tiercluster.node.cold.space import FULL_EVERY_S, SpaceGauge


def measure(gauge: SpaceGauge) -> None:
    gauge.poll()
    for thread in threading.enumerate():
        if thread.name == "gauge":
            thread.join()


def file_system(free_bytes: int, blocks: int = 10**6) -> Callable[[str], object]:
    """In place of `os.statvfs`."""
    return lambda path: SimpleNamespace(f_blocks=blocks, f_bavail=free_bytes, f_frsize=1)


def test_the_room_is_measured_whenever_the_free_space_has_changed_much(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def poll(free_bytes: int) -> None:
        monkeypatch.setattr(os, "statvfs", file_system(free_bytes))
        measure(gauge)

    reports = list[int]()
    gauge = SpaceGauge(str(tmp_path), reports.append)
    poll(5000)  # a bare mount point
    for name in (IDENTITY_FILE, LEDGER_FILE, f"{LEDGER_FILE}-wal"):
        (tmp_path / name).write_bytes(bytes(100))
    for free_bytes in (1600, 1510, 1400, 0, 0, 1):
        poll(free_bytes)
    assert reports == [1800, 1600, 200, 201]


def test_a_disk_that_stays_full_is_measured_again_after_each_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "statvfs", file_system(0))
    reports = list[int]()
    gauge = SpaceGauge(str(tmp_path), reports.append)
    for pauses, size_bytes in ((0, 400), (0.9, 300), (1, 200), (1.9, 100)):
        (tmp_path / IDENTITY_FILE).write_bytes(bytes(size_bytes))
        gauge.note_full(pauses * FULL_EVERY_S)
        measure(gauge)
    assert reports == [400, 200]


@pytest.mark.parametrize(
    ("owner", "name", "replacement"),
    [
        (os, "statvfs", Mock(side_effect=OSError(errno.EIO, "sick"))),
        (os, "statvfs", file_system(0, blocks=0)),
        (os, "scandir", Mock(side_effect=OSError(errno.EIO, "sick"))),
        (threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread"))),
    ],
    ids=["no free space", "no size", "no listing", "no thread"],
)
def test_a_measurement_that_fails_reports_nothing_and_is_made_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: object, name: str, replacement: object
) -> None:
    (tmp_path / IDENTITY_FILE).write_bytes(bytes(100))
    reports = list[int]()
    gauge = SpaceGauge(str(tmp_path), reports.append)
    monkeypatch.setattr(os, "statvfs", file_system(1000))
    with monkeypatch.context() as fault:
        fault.setattr(owner, name, replacement)
        measure(gauge)
    assert reports == []
    measure(gauge)
    assert reports == [1100]


def test_a_file_that_goes_during_a_measurement_does_not_end_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / IDENTITY_FILE).write_bytes(bytes(100))
    (tmp_path / "listed").symlink_to(tmp_path / "gone")
    reports = list[int]()
    monkeypatch.setattr(os, "statvfs", file_system(1000))
    measure(SpaceGauge(str(tmp_path), reports.append))
    assert reports == [1100]
