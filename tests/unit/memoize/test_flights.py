"""Simultaneous misses in one process compute once, without a lock."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tiercluster import Client
from tiercluster.memoize.calls import stalls

CALLERS = 12
UPSTREAM_S = 0.2  # long enough for all callers to miss; a late one only hits instead


def cached(cache: Client, function: Any, **options: Any) -> Any:
    return cache.cached(untracked=["runs", "turns", "started", "barrier", "lock"], **options)(
        function
    )


@pytest.mark.parametrize("interface", ["cached", "get_or_set"])
def test_threads_compute_once_and_each_gets_a_copy(cache: Client, interface: str) -> None:
    runs = []

    def fetch() -> list[int]:
        runs.append(1)
        time.sleep(UPSTREAM_S)
        return [1, 2]

    call = cached(cache, fetch) if interface == "cached" else lambda: cache.get_or_set("k", fetch)
    with ThreadPoolExecutor(CALLERS) as pool:
        results = list(pool.map(lambda _: call(), range(CALLERS)))

    assert (len(runs), results) == (1, [[1, 2]] * CALLERS)
    assert len(set(map(id, results))) == CALLERS


@pytest.mark.parametrize("mishap", ["raises", "is cancelled"])
def test_another_task_computes_if_the_first_fails(cache: Client, mishap: str) -> None:
    runs = []

    async def main() -> list[Any]:
        started = asyncio.Event()

        async def fetch() -> int:
            runs.append(1)
            is_first = len(runs) == 1
            started.set()
            if is_first and mishap == "is cancelled":
                await asyncio.Future()  # it cannot finish before it is cancelled
            await asyncio.sleep(UPSTREAM_S)
            if is_first and mishap == "raises":
                raise ConnectionError
            return 7

        call = cached(cache, fetch)
        first = asyncio.create_task(call())
        await started.wait()
        others = [asyncio.create_task(call()) for _ in range(CALLERS)]
        if mishap == "is cancelled":
            await asyncio.sleep(UPSTREAM_S / 2)
            first.cancel()
        return await asyncio.gather(first, *others, return_exceptions=True)

    first, *others = asyncio.run(main())
    assert isinstance(first, ConnectionError | asyncio.CancelledError)
    assert (others, len(runs)) == ([7] * CALLERS, 2)


@pytest.mark.parametrize("is_in_thread", [False, True])
def test_a_call_that_makes_the_same_call_again_does_not_wait_for_itself(
    cache: Client, is_in_thread: bool
) -> None:
    def retry(name: str, attempts: int) -> str:
        if attempts == 0:
            return name
        if not is_in_thread:
            return cached_retry(name, attempts - 1)
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(cached_retry, name, attempts - 1).result()

    cached_retry = cached(cache, retry, ignore=["attempts"])
    assert cached_retry("tea", 2) == "tea"


def test_two_threads_that_need_each_others_results_do_not_deadlock(cache: Client) -> None:
    barrier = threading.Barrier(2, timeout=30)

    def visit(node: int, is_start: bool) -> int:
        if is_start:
            barrier.wait()
            cached_visit(1 - node, is_start=False)
        return node

    cached_visit = cached(cache, visit, ignore=["is_start"])
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(cached_visit, [0, 1], [True, True])) == [0, 1]


def test_a_call_after_an_invalidation_does_not_get_the_earlier_run(cache: Client) -> None:
    runs = []
    started, turns = threading.Event(), threading.Event()

    def price() -> int:
        runs.append(1)
        number = len(runs)
        if number == 1:
            started.set()
            turns.wait(30)
        return number

    call = cached(cache, price)
    with ThreadPoolExecutor(1) as pool:
        earlier = pool.submit(call)
        started.wait(30)
        call.invalidate()
        assert call() == 2
        turns.set()
    assert (earlier.result(), call()) == (1, 2)


def test_a_caller_that_holds_a_lock_of_the_function_stops_waiting(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stalls, "MAX_BLOCKED_S", 0.1)
    lock, started = threading.RLock(), threading.Event()

    def price() -> int:
        started.set()
        with lock:
            return 7

    call = cached(cache, price)
    with ThreadPoolExecutor(1) as pool, lock:
        earlier = pool.submit(call)
        started.wait(30)
        assert call() == 7
    assert earlier.result() == 7


def test_a_call_on_a_stopped_event_loop_is_not_awaited(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stalls, "MAX_BLOCKED_S", 0.1)
    started = asyncio.Event()

    async def price() -> int:
        started.set()
        await asyncio.sleep(UPSTREAM_S)
        return 7

    call = cached(cache, price)
    with asyncio.Runner() as stopped:
        earlier = stopped.get_loop().create_task(call())
        stopped.run(started.wait())
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(asyncio.run, call()).result() == 7
        assert stopped.get_loop().run_until_complete(earlier) == 7


def test_a_function_that_waits_for_its_own_thread_is_still_computed_once(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stalls, "MAX_BLOCKED_S", 0.1)
    runs = []

    def fetch() -> None:
        runs.append(1)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(time.sleep, 4 * UPSTREAM_S).result()

    call = cached(cache, fetch)
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda _: call(), range(3)))
    assert len(runs) == 1
