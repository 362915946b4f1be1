"""How the cold process times its disk."""

from __future__ import annotations

import errno
import hashlib
import threading
from pathlib import Path
from queue import SimpleQueue

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster.node.cold import timing
from tiercluster.node.cold.disk import Operations
from tiercluster.node.cold.timing import DelayReporter, run_speed_test
from tiercluster.node.common.cold_messages import ColdDelayed
from tiercluster.node.failover.disk_speed import MAX_SLOWNESS, slowness_of
from tiercluster.node.store.tiers.injected_faults import FaultPlan, Faults
from tiercluster.platforms.disks import DiskTraffic

PERIOD_S = 0.1


@pytest.fixture
def operations() -> Operations:
    return Operations()


@pytest.fixture
def reports(
    tmp_path: Path, operations: Operations, monkeypatch: pytest.MonkeyPatch
) -> SimpleQueue[ColdDelayed]:
    monkeypatch.setattr(timing, "PERIOD_S", PERIOD_S)
    sent = SimpleQueue[ColdDelayed]()
    DelayReporter(str(tmp_path), operations, sent.put)
    return sent


def test_an_operation_that_stays_blocked_is_reported(
    operations: Operations, reports: SimpleQueue[ColdDelayed]
) -> None:
    with operations.running():
        report = reports.get(timeout=WAIT_TIMEOUT_S)
    assert 0 < report.timing.waited_s <= PERIOD_S + timing.SAMPLE_S


@pytest.mark.linux
def test_an_operation_that_computes_is_not_blamed_on_the_disk(
    operations: Operations, reports: SimpleQueue[ColdDelayed]
) -> None:
    with operations.running():
        hashlib.pbkdf2_hmac("sha256", b"password", b"salt", 500_000)  # without the GIL
        is_reported = not reports.empty()
    assert not is_reported


def test_a_wait_for_operations_ends_when_one_begins(operations: Operations) -> None:
    assert not operations.wait_for_any(timeout_s=0.0)

    is_over = threading.Event()

    def operate() -> None:
        with operations.running():
            is_over.wait()

    thread = threading.Thread(target=operate)
    thread.start()
    assert operations.wait_for_any(WAIT_TIMEOUT_S)
    is_over.set()
    thread.join()
    assert not operations.under_way()


class VirtualDisk:
    """Gives each step of a speed test its duration, on a clock that otherwise stands still."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, steps_s: list[float]) -> None:
        self.now = 0.0
        self.steps_s = steps_s
        self.faults = Faults(self._take_step)
        self.faults.use(FaultPlan("slow", ms=1))
        monkeypatch.setattr(timing, "monotonic", lambda: self.now)
        monkeypatch.setattr(timing, "disk_traffic", lambda directory: DiskTraffic())

    def _take_step(self, seconds: float) -> None:
        self.now += self.steps_s.pop(0)


def test_a_speed_test_times_writing_and_reading_separately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = VirtualDisk(monkeypatch, [0.125, 0.125, 0.25] + [0.0625] * 4)
    writing, reading = run_speed_test(str(tmp_path), disk.faults)
    assert (writing.waited_s, writing.moved_bytes) == (0.5, 2**20)
    assert (reading.waited_s, reading.moved_bytes) == (0.25, 2**20)
    assert list(tmp_path.iterdir()) == []


def test_a_speed_test_of_a_crawling_disk_ends_early(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = VirtualDisk(monkeypatch, [4.0] * 6)
    writing, reading = run_speed_test(str(tmp_path), disk.faults)
    assert (writing.waited_s, writing.moved_bytes) == (4.0, timing.TEST_WRITES[0])
    assert (reading.waited_s, reading.moved_bytes) == (4.0, timing.TEST_WRITES[0])


def test_a_sustained_test_outlasts_the_burst_of_a_throttled_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first 5 MiB take no time, and each further MiB takes a fifth of a second."""
    steps_s = [0.0] * 15 + [0.2 / 3] * 200

    writing, _ = run_speed_test(str(tmp_path), VirtualDisk(monkeypatch, steps_s.copy()).faults)
    assert slowness_of(writing) < MAX_SLOWNESS

    disk = VirtualDisk(monkeypatch, steps_s.copy())
    writing, _ = run_speed_test(str(tmp_path), disk.faults, timing.SUSTAINED)
    assert slowness_of(writing) > MAX_SLOWNESS


def test_a_speed_test_of_a_full_disk_fails_and_leaves_no_file(tmp_path: Path) -> None:
    faults = Faults(lambda seconds: None)
    faults.use(FaultPlan("enospc"))
    with pytest.raises(OSError, match="injected") as raised:
        run_speed_test(str(tmp_path), faults)
    assert raised.value.errno == errno.ENOSPC
    assert list(tmp_path.iterdir()) == []
