"""`get_or_set` and cached functions: the same tests for Client and AsyncClient."""

from __future__ import annotations

import threading
import time
from pathlib import Path
from typing import Any

import pytest

from tests.harness.locks import take_lock
from tests.harness.process import python_output
from tests.harness.samples import too_large
from tests.harness.stores import StoreUnderTest
from tests.integration.both_clients import Blocking, Make
from tiercluster import errors, local
from tiercluster.memoize.calls.single_flight import SINGLE_FLIGHT_LOCK_S


def test_get_or_set_makes_the_value_once(client: Any) -> None:
    made: list[int] = []

    def make_it() -> str:
        made.append(1)
        return "made"

    assert client.get_or_set("k", make_it, 60) == "made"
    assert client.get_or_set("k", make_it, 60) == "made"
    assert made == [1]
    assert client.get_or_set("other", "constant") == "constant"
    assert client.get("other") == "constant"


def test_get_or_set_passes_on_the_error_of_its_function(client: Any) -> None:
    def broken() -> None:
        raise ZeroDivisionError

    for lock in (None, True):
        with pytest.raises(ZeroDivisionError):
            client.get_or_set("k", broken, 60, lock=lock)
    assert client.get_or_set("k", 1, 60, lock=True) == 1  # nobody holds the lock


def test_a_function_that_calls_itself_with_its_key_does_not_wait_for_itself(client: Any) -> None:
    inner = getattr(client, "_target", client)

    @inner.cached(key="page:{url}", lock=True)
    def fetch(url: str, tries: int) -> Any:
        return fetch(url, tries - 1) if tries else "page"

    async def later() -> Any:
        return await inner.get_or_set("k", lambda: fetch("a", 2), lock=True)

    def at_once() -> Any:
        return inner.get_or_set("k", lambda: fetch("a", 2), lock=True)

    assert client.get_or_set("k", at_once if inner is client else later, lock=True) == "page"


def test_a_lock_is_neither_listed_nor_cleared(client: Any, store: StoreUnderTest) -> None:
    def look_around() -> int:
        assert list(other.scan()) == ["k"]  # the claim
        assert other.functions() == []
        other.clear()
        assert list(other.scan()) == []
        assert not take_lock(other, "k")
        return 1

    with store.client() as other:
        assert client.get_or_set("k", look_around, lock=True) == 1
        assert take_lock(other, "k")


@pytest.mark.slow
def test_a_background_thread_renews_the_lock(client: Any, store: StoreUnderTest) -> None:
    def is_still_locked() -> bool:
        time.sleep(SINGLE_FLIGHT_LOCK_S + 1.0)
        return not take_lock(other, "k")

    with store.client() as other:
        assert client.get_or_set("k", is_still_locked, lock=True)


def test_results_of_functions_are_cached(make: Make, request: pytest.FixtureRequest) -> None:
    client = make()
    if isinstance(client, Blocking):
        pytest.skip("test_async_client.py has its own")
    calls: list[int] = []

    @client.cached(60)
    def double(x: int, *, plus: int = 0) -> int:
        """Doubles."""
        calls.append(x)
        return 2 * x + plus

    assert [double(2), double(x=2), double(2, plus=0)] == [4, 4, 4]
    assert calls == [2]
    assert double(2, plus=1) == 5
    assert double.invalidate(2) is True
    assert double.invalidate(2) is False
    assert double(2) == 4
    assert double.refresh(2) == 4
    assert calls == [2, 2, 2, 2]
    assert client.get(double.key_for(2)) == 4
    assert double.__doc__ == "Doubles."


@pytest.mark.slow_after_first
@pytest.mark.parametrize("on_error", ["raise", "miss"])
@pytest.mark.parametrize("build", [too_large, object, lambda: [(1, object())]])
@pytest.mark.parametrize("lock", [None, True])
def test_a_computed_value_is_returned_even_if_it_cannot_be_cached(
    make: Make, on_error: str, build: Any, lock: Any, caplog: pytest.LogCaptureFixture
) -> None:
    value = build()
    client = make(on_error=on_error)
    for _ in range(2):
        assert client.get_or_set("k", lambda: value, 60, lock=lock) is value
    assert client.exists("k") is False
    assert client.stats().errors == 2
    assert [record.message.count("not cached") for record in caplog.records] == [1]
    with pytest.raises((errors.ValueTooLarge, errors.SerializationError)):
        client.set("k", value)


def test_a_refreshed_result_that_cannot_be_cached_leaves_no_older_one(make: Make) -> None:
    client = make()
    if isinstance(client, Blocking):
        pytest.skip("the same script")
    results: list[Any] = ["old", object(), "newer", None]

    @client.cached(60, key="report", cache_none=False)
    def report() -> Any:
        return results.pop(0)

    assert [report(), report()] == ["old", "old"]
    report.refresh()
    assert [report(), report()] == ["newer", "newer"]
    assert report.refresh() is None
    assert client.exists(report.key_for()) is False


def test_a_result_that_cannot_be_read_is_made_again(make: Make) -> None:
    pickled = make(serializer="pickle")
    pickled.set("k", {1, 2})
    client = make()
    assert client.get_or_set("k", lambda: "made") == "made"
    assert client.get("k") == "made"


def test_only_one_of_many_callers_computes_the_value(make: Make) -> None:
    clients = [make() for _ in range(3)]
    if isinstance(clients[0], Blocking):
        pytest.skip("test_async_client.py has its own")
    made: list[int] = []

    def make_it() -> int:
        made.append(1)
        time.sleep(0.1)
        return len(made)

    results: list[Any] = []
    threads = [
        threading.Thread(
            target=lambda c=client: results.append(c.get_or_set("k", make_it, 60, lock=True))
        )
        for client in clients * 3
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert results == [1] * 9
    assert made == [1]


@pytest.mark.parametrize("lock", [1e-5, -1, float("nan"), float("inf"), "1ms"])
def test_a_lock_shorter_than_a_round_trip_is_refused(client: Any, lock: Any) -> None:
    with pytest.raises(ValueError, match=r"lock must be True or a duration of 0\.05 to 86400 s"):
        client.get_or_set("k", 1, 60, lock=lock)


INTERRUPTED_AS_THE_LOCK_IS_GRANTED = """
import contextlib, sys, tiercluster
from tiercluster.procedures.locks import CacheLock

def interrupted(hold, ttl_s, add=CacheLock._store_if_free):
    yield from add(hold, ttl_s)
    raise KeyboardInterrupt

CacheLock._store_if_free = interrupted
cache = tiercluster.local(sys.argv[1])
with contextlib.suppress(KeyboardInterrupt):
    cache.get_or_set("key", list, lock=3600)
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["", "cache.close()"])
def test_an_interrupted_script_leaves_no_lock_behind(place: Path, ending: str) -> None:
    python_output("-c", INTERRUPTED_AS_THE_LOCK_IS_GRANTED + ending, place)
    with local(place) as cache:
        assert take_lock(cache, "key")
