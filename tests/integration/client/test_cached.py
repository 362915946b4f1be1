"""Cached functions on a cluster: `clear`, stacking, and other processes."""

from __future__ import annotations

import asyncio
import functools
import json
import pickle
import subprocess
import sys
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest

from tests.harness.process import WAIT_TIMEOUT_S, environment
from tests.harness.stores import StoreUnderTest
from tiercluster import Client, errors
from tiercluster.client.setup import api_of

KEYS = [None, "price:{item}", "{item}", lambda item: f"price:{item}"]
OTHERS = {"price:tea:old": 1, "prices": 2}
PRICES: dict[str, int] = {}
NOWHERE = Client("127.0.0.1:1", timeout=0.01, on_error="miss")


@pytest.mark.parametrize("key", KEYS)
def test_clear_deletes_all_results_of_a_function_and_nothing_else(cache: Client, key: Any) -> None:
    @cache.cached(key=key, version=2, untracked=[] if key else ["PRICES"])
    def price(item: str) -> int:
        found = PRICES[item]
        if item == "late" and found == 1:
            PRICES.update(dict.fromkeys(PRICES, 2))
            price.clear()
        return found

    cache.set_many(OTHERS)
    PRICES.update({"tea": 1, "a:b": 1, "late": 1})
    assert [price("tea"), price("a:b")] == [1, 1]
    assert cache.get(price.key_for("a:b")) == 1
    assert [price("late"), price("late"), price("tea"), price("a:b")] == [1, 2, 2, 2]
    assert cache.get_many(OTHERS) == OTHERS


def test_clear_deletes_results_from_before_a_closure_changed(
    cache: Client,
) -> None:
    rate = PRICES["tea"] = 1
    gross = cache.cached(untracked=["PRICES"])(lambda: PRICES["tea"] * rate)
    net = cache.cached(untracked=["PRICES"])(lambda: PRICES["tea"])
    assert [gross(), net()] == [1, 1]
    rate = PRICES["tea"] = 2
    gross.clear()
    rate = 1
    assert [gross(), net()] == [2, 1]


def test_a_cancelled_call_leaves_nothing(store: StoreUnderTest) -> None:
    async def test() -> None:
        async with store.async_client() as client:
            began = asyncio.Event()

            @client.cached(key="slow")
            async def slow() -> None:
                began.set()
                await asyncio.Event().wait()

            task = asyncio.create_task(slow())
            await began.wait()
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled()
            assert [key async for key in client.scan()] == []
            await slow.clear()

    asyncio.run(test())


@pytest.mark.parametrize("key", [None, "gross:{item}"])
def test_a_decorator_between_two_cached_ones_runs(cache: Client, key: str | None) -> None:
    net = cache.cached(key="net:{item}")(lambda item: 100)
    gross = cache.cached(key=key)(functools.wraps(net)(lambda item: net(item) + 20))
    assert [gross("tea"), gross("tea"), net("tea")] == [120, 120, 100]


class Shop:
    name = "corner"

    @NOWHERE.cached(key=lambda self, item: f"{self.name}:{item}")
    def price(self, item: str) -> int:
        return 1


def test_a_cached_method_is_pickled_by_name_with_its_object() -> None:
    shop = Shop()
    shop.name = "market"
    again = pickle.loads(pickle.dumps(pickle.loads(pickle.dumps(shop.price))))
    assert again.key_for("tea") == "market:tea"


def test_a_failed_clear_raises_even_with_on_error_miss() -> None:
    with pytest.raises((errors.Unavailable, errors.DeadlineExceeded)):
        Shop.price.clear()
    api_of(NOWHERE).unconfirmed.pending.clear()  # else it is retried for as long as the tests run


SCRIPT = """
import functools, multiprocessing, os, subprocess, sys
from dataclasses import dataclass
from enum import Enum
import cloudpickle
from tiercluster import Client

ADDRESS, NAMESPACE = sys.argv[1:]
cache = Client(ADDRESS, namespace=NAMESPACE, timeout=30)

@dataclass
class Query:
    words: set

@cache.cached()
def maker(query, depth=1):
    return maker(query, 0) if depth and "x" not in {"a", "b", "c"} else os.getpid()

class Mode(Enum):
    FAST = 1

MODE = Mode.FAST

@cache.cached()
def searcher(query):
    return MODE.value and isinstance(query, Query) and os.getpid()

@functools.wraps(searcher)
def decorated(query):
    return searcher(query)

@dataclass
class Shop:
    @cache.cached()
    def price(self):
        return os.getpid()

if __name__ == "__main__":
    first = cloudpickle.dumps((lambda shop: shop.price(), Shop()))  # the class before its method
    words = set("abcdefgh")
    assert maker(words) == maker(Query(words)) == os.getpid()
    os.environ["PYTHONHASHSEED"] = "2"
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.map(maker, [words, Query(words)]) == [os.getpid()] * 2
    worker = "import pickle, sys; print(pickle.load(sys.stdin.buffer)(set('abcdefgh')))"
    said = subprocess.check_output([sys.executable, "-c", worker], input=cloudpickle.dumps(maker))
    assert int(said) == os.getpid()
    worker = "import pickle, sys; f, query = pickle.load(sys.stdin.buffer); print(f(query))"
    task = cloudpickle.dumps((searcher, Query(words)))
    assert searcher(Query(words)) == os.getpid()
    assert int(subprocess.check_output([sys.executable, "-c", worker], input=task)) == os.getpid()
    assert Shop().price() == os.getpid()
    assert int(subprocess.check_output([sys.executable, "-c", worker], input=first)) == os.getpid()
    task = cloudpickle.dumps((decorated, Query(words)))
    assert int(subprocess.check_output([sys.executable, "-c", worker], input=task)) == os.getpid()
"""


@pytest.mark.slow
def test_other_processes_find_the_results_of_a_script(
    cluster_address: str, namespace: str, tmp_path: Path
) -> None:
    """Those of `multiprocessing`, which import the script, and of joblib, which do not."""
    (tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, str(tmp_path / "script.py"), cluster_address, namespace]
    subprocess.run(
        command, env=environment(PYTHONHASHSEED="1"), check=True, timeout=4 * WAIT_TIMEOUT_S
    )


REPORT = """
import multiprocessing, sys
from tiercluster import Client

address, namespace, RATE = sys.argv[1:]

@Client(address, namespace=namespace, timeout=30).cached
def report(year):
    return RATE

report(2026), report(2026)
(child := multiprocessing.get_context("fork").Process(target=report, args=(2026,))).start()
child.join()
"""


@pytest.mark.slow
def test_the_command_lists_and_prunes_what_processes_have_left(
    cluster_address: str, namespace: str, tmp_path: Path
) -> None:
    def run(*args: str) -> str:
        command = [sys.executable, *args]
        return subprocess.check_output(
            command, env=environment(), text=True, timeout=4 * WAIT_TIMEOUT_S
        )

    def functions(*args: str) -> str:
        return run("-m", "tiercluster", "functions", "--cluster", cluster_address, *args)

    (tmp_path / "report.py").write_text(REPORT)
    for rate in ("old", "newer"):
        run(str(tmp_path / "report.py"), cluster_address, namespace, rate)
    listed = json.loads(functions("--json"))["functions"]
    (one,) = [function for function in listed if function["namespace"] == namespace]
    assert (one["results"], one["hits"], one["earlier_bytes"]) == (2, 4, 4)
    prune = ("--namespace", namespace, "--prune", "--json")
    assert json.loads(functions(*prune)) == {"deleted": 0}
    assert json.loads(functions(*prune, "--older-than=0", "--dry-run"))["would_delete"] == 1
    assert json.loads(functions(*prune, "--older-than=0")) == {"deleted": 1}
    _, row = functions("--namespace", namespace, "report").splitlines()
    assert row.split()[1:4] == ["year=2026", "6", "B"]


@pytest.mark.slow
def test_a_batched_method_stores_small_and_large_items_for_both_clients(
    cache: Client, store: StoreUnderTest
) -> None:
    asked: list[list[int]] = []

    def zeros(self: object, sizes: list[int]) -> list[bytes]:
        asked.append(sizes)
        return [bytes(size) for size in sizes]

    class Maker:
        make = cache.batched(batch_size=20, key="zeros:{sizes}")(zeros)

    async def later(sizes: list[int]) -> Any:
        async with store.async_client() as one:
            return await one.batched(key="zeros:{sizes}")(zeros)(None, sizes)

    sizes = [9 * 2**20, *range(30), 9 * 2**20 + 1]
    assert list(map(len, Maker().make(sizes))) == sizes
    assert Maker().make.invalidate([7])
    assert list(map(len, asyncio.run(later([*sizes, 50])))) == [*sizes, 50]
    assert asked == [sizes[:20], sizes[20:], [7, 50]]


def test_the_keys_of_an_async_batch_see_the_context_of_its_task(store: StoreUnderTest) -> None:
    tenant = ContextVar("tenant", default="public")

    async def both() -> list[str]:
        async with store.async_client() as one:

            @one.batched(hash_by={int: lambda row: (tenant.get(), row)}, untracked=["tenant"])
            async def owners(rows: list[int]) -> list[str]:
                return [tenant.get()] * len(rows)

            first = await owners([1])
            tenant.set("private")
            return first + await owners([1])

    assert asyncio.run(both()) == ["public", "private"]


def test_a_bound_method_keeps_its_instance_as_an_attribute_of_a_class(cache: Client) -> None:
    class Named:
        name = cache.cached(key=lambda self: type(self).__name__)(lambda self: type(self).__name__)

    class Other:
        name = Named().name

    assert Other().name() == "Named"


def test_both_kinds_of_clients_compute_only_the_items_that_a_batch_lacks(
    cache: Client, store: StoreUnderTest
) -> None:
    computed: list[int] = []

    def squares(n: list[int]) -> list[int]:
        computed.extend(n)
        return [item * item for item in n]

    async def async_squares(n: list[int]) -> list[int]:
        return squares(n)

    async def in_a_loop() -> Any:
        async with store.async_client() as client:
            return await client.batched(**options)(async_squares)([2, 3, 4])

    options: dict[str, Any] = {"key": "square:{n}", "tags": ["of:{n}"]}
    batched = cache.batched(**options)(squares)
    assert batched([1, 2, 3]) == [1, 4, 9]
    cache.invalidate_tag("of:2")
    assert asyncio.run(in_a_loop()) == [4, 9, 16]
    assert batched([4, 2, 1]) == [16, 4, 1]
    assert computed == [1, 2, 3, 2, 4]
