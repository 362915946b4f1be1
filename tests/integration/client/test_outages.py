"""Cached functions of real clients in an outage: in threads, tasks, forks and copies."""

from __future__ import annotations

import asyncio
import os
import pickle
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.harness.cluster import wait_until
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tests.integration.both_clients import Blocking
from tiercluster import AsyncClient, Client, errors
from tiercluster.cluster.protocol.messages import Kind, Refusal, Status
from tiercluster.procedures import breaker_state

NOBODY = "127.0.0.1:1"
LONG_S = 3600.0  # long enough to hang a test whose call waits for it
Log = pytest.LogCaptureFixture


@pytest.fixture(autouse=True)
def short_cooldown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(breaker_state, "COOLDOWN_S", 0.05)


@pytest.fixture(params=[Client, AsyncClient])
def connect(request: pytest.FixtureRequest) -> Iterator[Any]:
    loop = asyncio.new_event_loop()

    def make(*args: Any, **options: Any) -> Any:
        client = request.param(*args, **options)
        return client if request.param is Client else Blocking(loop, client)

    yield make
    loop.close()


def square(n: int) -> int:
    return n * n


def squares(numbers: list[int]) -> list[int]:
    return [n * n for n in numbers]


def silence(cluster: ServedCluster, *kinds: Kind) -> None:
    for kind in kinds:
        cluster["n1"].script(kind, lambda _: None)


def end_silence(cluster: ServedCluster) -> None:
    for kind in list(cluster["n1"].scripts):
        cluster["n1"].script(kind, None)


def wait_until_back(caplog: Log) -> None:
    wait_until(lambda: "is back" in caplog.text, "the outage is over")


def test_functions_compute_at_once_if_nobody_has_ever_answered_and_other_calls_raise(
    caplog: Log,
) -> None:
    with Client(NOBODY, timeout=LONG_S) as cache, ThreadPoolExecutor(4) as threads:
        function = cache.cached(ttl=9, lock=True, tags=["t"], stale=9)(square)
        assert list(threads.map(function, range(8))) == squares([*range(8)])
        assert cache.batched(batch_size=2)(squares)([1, 2, 3]) == [1, 4, 9]
        assert cache.get_or_set("k", lambda: 7) == 7
        for call in (lambda: cache.get("k"), lambda: cache.set("k", 1), function.clear):
            with pytest.raises(errors.Unavailable):
                call()
        with pytest.raises(errors.Unavailable):
            function.invalidate(1)
    [warning] = caplog.messages
    assert f"no member reachable at {NOBODY}" in warning


def test_tasks_compute_too(caplog: Log) -> None:
    async def main() -> list[int]:
        async with AsyncClient(NOBODY, timeout=LONG_S) as cache:
            function: Any = cache.cached(lambda n: asyncio.sleep(0, n))
            return await asyncio.gather(*map(function, range(4)))

    assert asyncio.run(main()) == [0, 1, 2, 3]
    assert len(caplog.messages) == 1


def test_the_copies_in_a_worker_share_one_outage(caplog: Log) -> None:
    with Client(NOBODY, timeout=LONG_S) as cache:
        copies = [pickle.loads(pickle.dumps(cache)) for _ in range(3)]
    for copy in copies:
        with copy:
            assert copy.get_or_set("k", 1) == 1
    assert len(caplog.messages) == 1


def test_a_closed_copy_is_no_outage_for_the_others(single: ServedCluster) -> None:
    with Client(single.address, timeout=WAIT_TIMEOUT_S) as cache:
        closed, other = (pickle.loads(pickle.dumps(cache)) for _ in range(2))
    closed.close()
    with other:
        assert [caller.get_or_set("k", n) for n, caller in enumerate([closed, other, other])] == [
            0,
            1,
            1,
        ]


def test_with_on_error_raise_functions_raise(connect: Any) -> None:
    with connect(NOBODY, on_error="raise") as cache, pytest.raises(errors.Unavailable):
        cache.get_or_set("k", 1)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("on_error", ["raise", "compute"])
def test_a_call_waits_for_a_node_that_restarts(
    single: ServedCluster, connect: Any, caplog: Log, on_error: str
) -> None:
    with connect(single.address, timeout=WAIT_TIMEOUT_S, on_error=on_error) as cache:
        cache.set("k", 1)
        single.kill("n1")
        (restart := threading.Timer(0.2, single.restart, ["n1"])).start()
        assert [cache.get_or_set("k", 2), cache.get("k")] == [2, 2]
        restart.join()
    assert not caplog.messages


@pytest.mark.slow
def test_by_default_a_plain_call_waits_for_a_node_that_restarts(
    single: ServedCluster, connect: Any
) -> None:
    with connect(single.address, timeout=WAIT_TIMEOUT_S) as cache:
        cache.set("k", 1)
        single.kill("n1")
        (restart := threading.Timer(0.5, single.restart, ["n1"])).start()
        assert cache.set("k", 2)
        restart.join()


@pytest.mark.slow
def test_with_on_error_raise_each_call_waits_out_its_timeout(
    single: ServedCluster, connect: Any
) -> None:
    with connect(single.address, timeout=0.5, on_error="raise") as cache:
        cache.set("k", 1)
        single.kill("n1")
        for _ in range(3):
            began = time.monotonic()
            with pytest.raises(errors.DeadlineExceeded):
                cache.get("k")
            assert time.monotonic() - began >= 0.5


def test_a_node_that_sheds_writes_goes_on_serving_hits(single: ServedCluster) -> None:
    with Client(single.address, timeout=WAIT_TIMEOUT_S) as cache:
        cache.set("old", 1)
        single["n1"].script(Kind.STORE, lambda _: (Status.SHED, Refusal("full"), b""))
        assert [cache.get_or_set("new", 2), cache.get_or_set("old", 3)] == [2, 1]


@pytest.mark.slow
def test_a_dead_member_keeps_the_gate_shut_until_others_have_its_keys(caplog: Log) -> None:
    with ServedCluster(3, replicas=2) as cluster, Client(cluster.address, timeout=0.5) as cache:
        key = cluster.key_of("n2")
        cache.set(key, "cached")
        cluster.kill("n2")
        assert cache.get_or_set(key, "computed") == "computed"
        time.sleep(1.5)
        assert len(caplog.messages) == 1
        cluster.down("n2")
        wait_until_back(caplog)
        assert cache.get_or_set(key, "computed") == "cached"


@pytest.mark.slow
def test_the_rows_of_a_batch_are_stored_after_the_outage(
    single: ServedCluster, caplog: Log
) -> None:
    runs = []

    def rows(numbers: list[int]) -> list[int]:
        runs.append(numbers)
        silence(single, Kind.STORE, Kind.PEEK)
        return numbers

    with Client(single.address, timeout=0.5) as cache:
        function = cache.batched(key="n:{numbers}", persist=True)(rows)
        assert function([1, 2, 3]) == [1, 2, 3]
        end_silence(single)
        wait_until_back(caplog)
        assert function([3, 2, 1]) == [3, 2, 1]
    assert len(runs) == 1


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_the_child_of_a_fork_finds_the_way_back_by_itself(single: ServedCluster) -> None:
    with Client(single.address, timeout=0.5) as cache:
        cache.set("k", "cached")
        silence(single, Kind.GET, Kind.PEEK)
        assert cache.get_or_set("k", "computed") == "computed"
        if not (child := os.fork()):
            try:
                wait_until(lambda: cache.get_or_set("k", "computed") == "cached", "it hits")
                os._exit(0)
            finally:
                os._exit(1)
        end_silence(single)
        assert os.waitpid(child, 0)[1] == 0
