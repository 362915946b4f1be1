"""Many processes call one long function with ``lock=True``: it runs once, or twice if its process
is killed. TIERCLUSTER_FUNCTION_S sets how long it takes; the callers run this file as a script."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.figures import report
from tests.harness.process import NodeProcess, environment
from tiercluster import AsyncClient, Client
from tiercluster.client.setup import api_of, connection_of
from tiercluster.memoize.calls.single_flight import SINGLE_FLIGHT_LOCK_S, lock_name

FUNCTION_S = float(os.environ.get("TIERCLUSTER_FUNCTION_S", 2.5 * SINGLE_FLIGHT_LOCK_S))
CALLERS = 16
KEY = "result"

pytestmark = pytest.mark.slow


def work(runs: Path) -> int:
    """It blocks its event loop, and has a child that outlives it, as the worker of a pool may."""
    if (child := os.fork()) == 0:
        time.sleep(FUNCTION_S)
        os._exit(0)
    with runs.open("a") as file:
        print(os.getpid(), child, file=file)
    os.waitpid(child, 0)
    return os.getpid()


def call(addresses: str, runs: Path, number: int) -> int:
    """Both clients, each with both kinds of ``on_error``."""
    on_error = ("raise", "miss")[number // 2 % 2]
    if number % 2:
        with Client(addresses, timeout=5.0, on_error=on_error) as client:
            return client.cached(key=KEY, lock=True)(lambda: work(runs))()

    async def blocking() -> int:
        return work(runs)

    async def main() -> int:
        async with AsyncClient(addresses, timeout=5.0, on_error=on_error) as client:
            return await client.cached(key=KEY, lock=True)(blocking)()

    return asyncio.run(main())


class Callers:
    def __init__(self, cluster: ClusterUnderTest) -> None:
        self._runs = cluster.directory / "runs"
        self._runs.touch()
        command = [sys.executable, "-m", __name__, cluster.addresses, str(self._runs)]
        env = environment(PYTHONPATH=str(ROOT), TIERCLUSTER_FUNCTION_S=str(FUNCTION_S))
        self.processes = [
            NodeProcess([*command, str(number)], cluster.directory / f"caller{number}", env)
            for number in range(CALLERS)
        ]

    def runs(self) -> list[list[int]]:
        """The process of each run of the function so far, and its child."""
        return [[*map(int, line.split())] for line in self._runs.read_text().splitlines()]

    def results(self) -> list[int]:
        for process in self.processes:
            assert process.wait(2 * FUNCTION_S + 60) == 0, process.tail()
        return [int(process.said().split()[-1]) for process in self.processes]


@contextmanager
def calling(cluster: ClusterUnderTest) -> Iterator[Callers]:
    cluster.wait_until_stable()
    callers = Callers(cluster)
    try:
        for process in callers.processes:
            process.wait_ready(120)
        wait_until(lambda: bool(callers.runs()), "the function runs")
        time.sleep(SINGLE_FLIGHT_LOCK_S / 2)  # the last caller has seen the lock
        yield callers
    finally:
        for process in callers.processes:
            process.kill()


def drain(cluster: ClusterUnderTest, node: str) -> None:
    assert cluster.order("node", "drain", node, "--wait").code == 0


FAULTS = {"killed": ClusterUnderTest.kill, "frozen": ClusterUnderTest.freeze, "drained": drain}


@pytest.mark.parametrize(
    ("owner_of", "fault"), [*(("the lock", fault) for fault in FAULTS), ("the claim", "killed")]
)
def test_it_runs_once_although_a_node_is_lost(tmp_path: Path, owner_of: str, fault: str) -> None:
    with ClusterUnderTest(tmp_path) as cluster, calling(cluster) as callers:
        with cluster.client() as client:
            node, api = client.explain(KEY).owner, api_of(client)
            if owner_of == "the lock":
                node = connection_of(client).router.owner_of(
                    lock_name(api, api.space.encode_key(KEY))
                )
        FAULTS[fault](cluster, node)
        results = callers.results()
        [(loader, _)] = callers.runs()
        assert results == [loader] * CALLERS


def test_it_runs_twice_if_its_process_is_killed(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path) as cluster, calling(cluster) as callers:
        [(first, orphan)] = callers.runs()
        [victim] = [process for process in callers.processes if process.pid == first]
        callers.processes.remove(victim)
        victim.kill()
        try:
            free_s = wait_until(lambda: len(callers.runs()) > 1, "another caller takes over")
        finally:
            with suppress(ProcessLookupError):
                os.kill(orphan, signal.SIGKILL)
        results = callers.results()
        report("computed_once", callers=CALLERS, function_s=FUNCTION_S, taken_over_s=free_s)
        [_, (second, _)] = callers.runs()
        assert results == [second] * (CALLERS - 1)
        assert free_s < 1.5 * SINGLE_FLIGHT_LOCK_S


if __name__ == "__main__":
    print("ready")
    print(call(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])))
