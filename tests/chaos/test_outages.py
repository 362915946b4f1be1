"""A job of cached calls with the default options, whose cluster fails in the middle.

The bound is one timeout and a tenth of the job. It is applied to the time spent outside the
function, so that a busy machine, on which the function itself is slow, does not count. As a call
without a cache is quicker than a miss, which could hide a loss, it is also applied to the long
waits alone."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event, Thread

import numpy
import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.figures import report
from tiercluster import Client
from tiercluster.client.setup import api_of
from tiercluster.common.addresses import split

CALLS = 1000
HEALTHY_CALLS = 400
WORK_S = 0.02
TIMEOUT_S = 1.0  # the default
STALL_S = TIMEOUT_S / 4  # outside the function, in one call

pytestmark = [pytest.mark.slow, pytest.mark.alone]


class BehindALink(ClusterUnderTest):
    """One node, which clients reach through a relay. While ``is_cut``, that drops all it gets."""

    is_cut = False
    link = ""

    def command(self, node: str) -> list[str]:
        return [*super().command(node), f"--advertise={self.link}"]

    @contextmanager
    def relaying(self) -> Iterator[None]:
        is_listening = Event()
        is_over = Event()

        async def serve() -> None:
            async with await asyncio.start_server(self._relay, "127.0.0.1", 0) as server:
                self.link = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
                is_listening.set()
                await asyncio.to_thread(is_over.wait)

        (thread := Thread(target=asyncio.run, args=[serve()])).start()
        is_listening.wait()
        try:
            yield
        finally:
            is_over.set()
            thread.join()

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            answers, node = await asyncio.open_connection(*split(self.address("n1"), 0))
        except OSError:
            writer.close()
            return
        await asyncio.gather(
            self._copy(reader, node), self._copy(answers, writer), return_exceptions=True
        )

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(65536):
                if not self.is_cut:
                    writer.write(data)
        finally:
            writer.close()


def freeze(cluster: ClusterUnderTest, *nodes: str) -> None:
    for node in nodes:
        cluster.freeze(node)


def restart(cluster: ClusterUnderTest) -> None:
    cluster.stop("n1")
    time.sleep(2 * TIMEOUT_S)
    cluster.restart("n1")


# The number of nodes, the fault, and whether the cluster then serves again.
FAULTS: dict[str, tuple[int, Callable[[ClusterUnderTest], object], bool]] = {
    "killed": (3, lambda cluster: cluster.kill(*cluster.ids), False),
    "frozen": (3, lambda cluster: freeze(cluster, *cluster.ids), False),
    "majority frozen": (3, lambda cluster: freeze(cluster, "n2", "n3"), False),
    "minority frozen": (3, lambda cluster: freeze(cluster, cluster.leader()), True),
    "restarted": (1, restart, True),
}


def run_job(name: str, address: str, fault: Callable[[], object], serves_again: bool) -> None:
    inside_s: list[float] = []
    outside_s: list[float] = []

    def square(n: int) -> int:
        began = time.monotonic()
        time.sleep(WORK_S)
        inside_s.append(time.monotonic() - began)
        return n * n

    def timed(n: int) -> int:
        began = time.monotonic()
        result = function(n)
        outside_s.append(time.monotonic() - began - inside_s[n])
        return result

    with ThreadPoolExecutor(1) as operator, Client(address) as cache:
        function = cache.cached(square)
        results = list(map(timed, range(HEALTHY_CALLS)))
        assert function(0) == 0  # so that there is a hit to report
        assert len(inside_s) == HEALTHY_CALLS
        faulty = operator.submit(fault)
        results += map(timed, range(HEALTHY_CALLS, CALLS))
        faulty.result()
        if serves_again:
            wait_until(lambda: not api_of(cache).circuit_breaker.is_open, "the outage is over")
            runs = len(inside_s)
            assert list(map(function, range(HEALTHY_CALLS))) == results[:HEALTHY_CALLS]
            assert len(inside_s) == runs
        closed_at = time.monotonic()
    outside_s.append(time.monotonic() - closed_at)
    healthy_s = sum(outside_s[:HEALTHY_CALLS]) * CALLS / HEALTHY_CALLS
    lost_s = sum(outside_s) - healthy_s
    stalls_s = [seconds for seconds in outside_s[HEALTHY_CALLS:] if seconds > STALL_S]
    report("outage", fault=name, healthy_outside_s=healthy_s, lost_s=lost_s, stalls_s=stalls_s)
    assert results == [n * n for n in range(CALLS)]
    assert max(lost_s, sum(stalls_s)) <= TIMEOUT_S + CALLS * WORK_S / 10


@pytest.mark.parametrize("name", FAULTS)
def test_an_outage_costs_a_job_one_timeout(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    nodes, fault, serves_again = FAULTS[name]
    with ClusterUnderTest(tmp_path, nodes=nodes) as cluster:
        cluster.wait_until_stable()
        run_job(name, cluster.addresses, lambda: fault(cluster), serves_again)
        cluster.kill(*filter(cluster.is_alive, cluster.ids))
    # A failover may be over within the timeout.
    assert len(caplog.messages) in ((0, 2) if serves_again else (1,)), caplog.text


def test_a_cut_link_costs_a_job_one_timeout(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = BehindALink(tmp_path, nodes=1)
    with cluster.relaying(), cluster:
        run_job("cut off", cluster.link, lambda: setattr(cluster, "is_cut", True), False)
    assert len(caplog.messages) == 1, caplog.text


def test_a_large_result_that_ends_during_a_restart_is_stored_as_it_was_returned(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as cluster, Client(cluster.addresses) as cache:
        cluster.wait_until_stable()

        @cache.cached(key="ones", lock=True, tags=["t"])
        def ones() -> numpy.typing.NDArray[numpy.float64]:
            cluster.stop("n1")
            return numpy.ones(1_200_000)

        ones()[:] = 0
        cluster.restart("n1")
        wait_until(lambda: "is back" in caplog.text, "the outage is over")
        assert cache.get("ones").all()
    assert len(caplog.messages) == 2, caplog.text
