"""On disks of ordinary speed, with the default options: busy is not broken, but hung is."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness.throttling import CLOUD, HUNG, Speed, ThrottledDisk, can_throttle
from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.mounts import own_mounts
from tiercluster import Client

MB = 10**6
WORKERS = 12
PAUSE_S = 3.8  # longer than callers wait for one disk, and shorter than its verdict takes
SLOW_CLOUD = Speed(40 * MB, 1000)  # so that a short test has long queues
SMALL = {f"small:{number}": os.urandom(30_000) for number in range(600)}

pytestmark = [
    pytest.mark.root,
    pytest.mark.alone,
    pytest.mark.skipif(not can_throttle(), reason="needs the I/O controller of cgroup v1 or v2"),
]


class OnRealDisks(ClusterUnderTest):
    """Each node has all its data on a throttled disk of its own."""

    def __init__(self, directory: Path, disks: dict[str, ThrottledDisk]) -> None:
        self.disks = disks
        sizes = {"hot": "2MiB", "warm": "2MiB", "cold": "1GiB"}
        super().__init__(directory, nodes=len(disks), sizes=sizes)

    def data(self, node: str) -> Path:
        return self.disks[node].path / "data"

    def launcher(self, node: str) -> list[str]:
        return [*self.disks[node].launcher]

    def usual_client(self) -> Client:
        return Client(map(self.address, self.ids), serializer="bytes")

    def failovers(self) -> list[Any]:
        return [event for event in self.cli("events", "--json").lines if event["to"] == "DOWN"]


Start = Callable[[int, Speed], OnRealDisks]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    def with_small_values(nodes: int, speed: Speed) -> OnRealDisks:
        names = [f"n{number + 1}" for number in range(nodes)]
        disks = {
            n: stack.enter_context(ThrottledDisk(tmp_path / f"{n}-disk", speed, 2)) for n in names
        }
        cluster = stack.enter_context(OnRealDisks(tmp_path, disks))
        stack.callback(disks["n1"].limit, speed)  # a node cannot exit while its disk hangs
        cluster.wait_until_stable()
        with cluster.usual_client() as client:
            assert all(client.set(key, value, cost=5) for key, value in SMALL.items())
        return cluster

    own_mounts()
    with ExitStack() as stack:
        yield with_small_values


def read_small(client: Client, is_over: Callable[[], object]) -> list[float]:
    """Read small values in turn until told to stop, and return how long each read took."""
    took = []
    while True:
        for key, value in SMALL.items():
            began = time.monotonic()
            assert client.get(key) == value
            took.append(time.monotonic() - began)
            if is_over():
                return took


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_job_that_saturates_the_disks_loses_nothing_and_lets_small_reads_through(
    start: Start, nodes: int
) -> None:
    def work(worker: int, is_write: bool) -> None:
        with cluster.usual_client() as client:
            for number, size_bytes in enumerate((3 * MB, 40 * MB)):
                key = f"result:{worker}:{number}"
                if is_write:
                    assert client.set(key, noise[:size_bytes], cost=60)
                else:
                    assert client.get(key) == noise[:size_bytes]

    def is_over() -> bool:
        if time.monotonic() > asked_at[-1] + 2:
            asked_at.append(time.monotonic())
            said.append(workers.submit(cluster.program, "doctor"))
        return all(job.done() for job in jobs)

    cluster = start(nodes, SLOW_CLOUD)
    noise = os.urandom(40 * MB)
    asked_at = [0.0]
    said: list[Any] = []
    with ThreadPoolExecutor(2 * WORKERS) as workers, cluster.usual_client() as application:
        for is_write in True, False:
            for disk in cluster.disks.values():
                disk.drop_cached()
            jobs = [workers.submit(work, worker, is_write) for worker in range(WORKERS)]
            took = read_small(application, is_over)
            assert [job.result() for job in jobs] == [None] * WORKERS
            assert sorted(took)[len(took) // 2] < 0.5  # it would be seconds in the kernel's queue
    assert cluster.failovers() == []
    assert any("is saturated at" in doctor.result().out for doctor in said)


def test_a_single_server_outwaits_another_program_that_holds_up_all_writes(start: Start) -> None:
    cluster = start(1, SLOW_CLOUD)
    disk = cluster.disks["n1"]
    disk.drop_cached()
    backup = "dd", "if=/dev/zero", f"of={disk.path / 'backup'}", "bs=1M", "count=400", "conv=fsync"
    with (
        subprocess.Popen([*disk.launcher, *backup], stderr=subprocess.DEVNULL) as other,
        cluster.usual_client() as client,
    ):
        rounds = 0
        while other.poll() is None:
            value = os.urandom(10 * MB if rounds % 2 else 100)
            assert client.set("changed", value, cost=60)
            assert client.get("changed") == value
            read_small(client, lambda: True)
            rounds += 1
    assert cluster.failovers() == []


def test_reads_go_around_a_hung_disk_until_it_is_taken_out_and_returns(start: Start) -> None:
    def wait_for_the_failover() -> None:
        cluster.wait_state("n1/cold", "DOWN", "n2")
        time.sleep(2)  # n1's Raft log hangs too, and n1 needs the new map to keep its lease

    cluster = start(3, CLOUD)
    disk = cluster.disks["n1"]
    disk.drop_cached()
    disk.limit(HUNG)
    with cluster.usual_client() as client, ThreadPoolExecutor(1) as operator:
        is_out = operator.submit(wait_for_the_failover)
        assert max(read_small(client, is_out.done)) < 0.5
        is_out.result()
    disk.limit(CLOUD)
    cluster.wait_state("n1/cold", "UP")


def test_a_single_server_with_a_hung_disk_serves_and_takes_what_fits_in_memory(
    start: Start,
) -> None:
    cluster = start(1, CLOUD)
    disk = cluster.disks["n1"]
    disk.drop_cached()
    disk.limit(HUNG)
    with cluster.usual_client() as client:
        wait_until(lambda: client.get("small:0") is None, "a read misses")
        for number in range(20):
            began = time.monotonic()
            assert client.set(f"new:{number}", b"value", cost=60)
            assert client.get(f"new:{number}") == b"value"
            assert client.get(f"small:{number}") is None
            assert time.monotonic() - began < 0.25
        disk.limit(CLOUD)
        wait_until(lambda: client.get("small:0") == SMALL["small:0"], "the disk is read again")
    assert cluster.failovers() == []


def test_a_pause_of_all_disks_costs_no_large_value(start: Start) -> None:
    def write_and_read(number: int) -> bool:
        time.sleep(number * PAUSE_S / WORKERS)
        with cluster.usual_client() as client:
            if number % 2:
                return client.set(f"new:{number}", noise)
            return client.get("old") == noise

    cluster = start(3, CLOUD)
    noise = os.urandom(12 * MB)
    with cluster.usual_client() as client:
        assert client.set("old", noise)
    time.sleep(2)  # for its files to be synced
    for disk in cluster.disks.values():
        disk.drop_cached()
        disk.limit(HUNG)
    with ThreadPoolExecutor(WORKERS) as workers:
        outcomes = workers.map(write_and_read, range(WORKERS))
        time.sleep(PAUSE_S)
        for disk in cluster.disks.values():
            disk.limit(CLOUD)
        assert all(outcomes)
    assert cluster.failovers() == []
