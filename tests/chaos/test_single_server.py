"""The only disk of a single server fails under cached functions, and returns intact."""

from __future__ import annotations

import errno
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.lab.preload import Call, SickDisk
from tests.harness.mounts import Ext4Disk
from tiercluster import Client
from tiercluster.tiermap import LOST, has_working_disk

from .runbook_steps import order

# Calls run uncached while the disk with their results is out.
pytestmark = [pytest.mark.root, pytest.mark.usefixtures("lenient")]

SIZES = {"hot": "1MiB", "warm": "1MiB", "cold": "160MiB"}
RESULT_BYTES = (9_000_000, *[100] * 5, *[100_000] * 14)  # of each function, by its argument
OPTIONS = {
    "plain": {},
    "locked": {"lock": True, "tags": ["kept"]},
    "tagged": {"tags": ["changed"]},
    "named": {"key": "result:{number}:named"},
}
CALLS = [(name, number) for name in OPTIONS for number in range(len(RESULT_BYTES))]
SHORT_WAIT = {"TIERCLUSTER_START_WAIT_S": "2"}  # for a disk that does not open
DURABLE_S = 2.0
HANG_S = 3600.0  # for each system call, unless the disk is healed


class Program:
    """Cached functions whose results depend on a revision that the cache cannot see."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._computed: set[tuple[str, int]] = set()
        self.changed: set[tuple[str, int]] = set()

    def run(self) -> set[tuple[str, int]]:
        """Make every call, check its result, and return the calls that were computed."""
        self._computed = set()
        with self._server.client() as cache:
            functions = {name: cached(cache, name) for name in OPTIONS}
            for name, number in CALLS:
                is_current = functions[name](number, self._compute) == self._expected(name, number)
                assert is_current, f"{name}({number}) is stale"
        return self._computed

    def change(self) -> None:
        """Outdate some results in each way."""
        with self._server.client() as cache:
            self.changed |= {call for call in CALLS if call[0] in ("tagged", "named")}
            cache.invalidate_tag("changed")
            cached(cache, "named").clear()
            for number in (0, 1, 10):
                self.changed |= {("plain", number), ("locked", number + 1)}
                cached(cache, "plain").invalidate(number, self._compute)
                cached(cache, "locked").refresh(number + 1, self._compute)

    def _expected(self, name: str, number: int) -> bytes:
        is_changed = (name, number) in self.changed
        return Random(f"{name} {number} {is_changed}").randbytes(RESULT_BYTES[number])

    def _compute(self, name: str, number: int) -> bytes:
        self._computed.add((name, number))
        return self._expected(name, number)


def cached(cache: Client, name: str) -> Any:
    def result(number: int, compute: Callable[[str, int], bytes]) -> bytes:
        return compute(name, number)

    result.__qualname__ = result.__name__ = name
    ignored = {} if "key" in OPTIONS[name] else {"ignore": ["compute"]}
    return cache.cached(persist=True, **ignored, **OPTIONS[name])(result)


class Server(ClusterUnderTest):
    """One node, whose cold tier has a file system of its own."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, nodes=1, sizes=SIZES, faults=False, env=SHORT_WAIT)
        self.disk = Ext4Disk(directory / "disk", self.data("n1") / "cold", "512M")
        self.shim = SickDisk(directory / "shim", self.disk.where)

    def environment(self, node: str) -> dict[str, str]:
        return super().environment(node) | self.shim.env()

    def has_disk(self) -> bool:
        with self.admin() as admin:
            return has_working_disk(admin.hello().member("n1"))

    def has_written_all(self) -> bool:
        with self.admin() as admin:
            status = admin.status_of(self.address("n1"))
        return status is not None and not status.count("persistent_entries_waiting")

    def has_reported_loss(self) -> bool:
        with self.admin() as admin:
            return any(event.to_state == LOST for event in admin.events(0))

    def recover(self) -> None:
        if not self.is_alive("n1"):
            self.restart("n1")
        wait_until(self.has_disk, "the disk is back")
        order(self, "status --wait")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with Server(tmp_path) as started:
        yield started
    subprocess.run(["umount", "--lazy", started.disk.where], check=False, capture_output=True)


@pytest.fixture
def program(server: Server) -> Program:
    """All its results are on the disk."""
    made = Program(server)
    assert made.run() == set(CALLS)
    time.sleep(DURABLE_S)
    wait_until(server.has_written_all, "all results are on the disk")
    return made


# --- The faults -----------------------------------------------------------------------------------

Fault = Callable[[Server], AbstractContextManager[None]]


@contextmanager
def unplugged(server: Server) -> Iterator[None]:
    server.disk.cut_power()
    yield
    server.disk.reattach()


@contextmanager
def errors(server: Server) -> Iterator[None]:
    for call in Call:
        server.shim.set(call, errno.EIO)
    yield
    server.shim.heal()


@contextmanager
def hung(server: Server) -> Iterator[None]:
    for call in Call:
        server.shim.set(call, delay_s=HANG_S)
    yield
    server.shim.heal()


each_fault = pytest.mark.parametrize("fault", [unplugged, errors, hung])


@contextmanager
def outage(server: Server, program: Program, fault: Fault) -> Iterator[None]:
    """The program runs both before and after the server has noticed the fault."""
    with fault(server):
        assert program.run()
        wait_until(lambda: not server.has_disk(), "the disk is out")
        program.run()
        yield
    server.recover()


@each_fault
def test_calls_and_a_kill_cost_nothing(server: Server, program: Program, fault: Fault) -> None:
    with outage(server, program, fault):
        server.kill("n1")
    assert program.run() == set()


@each_fault
@pytest.mark.parametrize("restarts", [0, 2])
def test_changes_cost_only_their_results(
    server: Server, program: Program, fault: Fault, restarts: int
) -> None:
    with outage(server, program, fault):
        program.change()
        for _ in range(restarts):
            server.stop("n1")
            server.restart("n1")
        program.run()
    assert program.run() - program.changed == set()


@pytest.mark.parametrize("restarts", [False, True])
def test_a_disk_may_be_mounted_long_after_a_reboot(
    server: Server, program: Program, restarts: bool
) -> None:
    server.stop("n1")
    with unplugged(server):
        server.restart("n1")
        wait_until(lambda: not server.has_disk(), "the disk is out")
        program.change()
        if restarts:
            server.stop("n1")
    server.recover()
    assert program.run() - program.changed == set()


@each_fault
def test_changes_and_a_kill_bring_nothing_back_and_the_loss_is_reported(
    server: Server, program: Program, fault: Fault
) -> None:
    with outage(server, program, fault):
        program.change()
        server.kill("n1")
    assert program.run() >= program.changed
    wait_until(server.has_reported_loss, "the loss is reported")
