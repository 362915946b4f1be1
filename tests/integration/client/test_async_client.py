"""Behaviour specific to AsyncClient: tasks, turns of the loop, cancellation."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from tests.harness.memory_cluster import Answer, failed
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, errors
from tiercluster.client.setup import connection_of
from tiercluster.cluster.protocol.messages import LEFT_OUT, Get, Kind, Request, Status, Values
from tiercluster.cluster.session import members
from tiercluster.tiermap import Event


def run(
    triple: ServedCluster, test: Callable[[AsyncClient], Awaitable[Any]], **options: Any
) -> None:
    async def main() -> None:
        async with AsyncClient(triple.address, **{"timeout": 30.0} | options) as client:
            await test(client)

    asyncio.run(main())


def test_many_tasks_share_a_client(triple: ServedCluster) -> None:
    async def test(client: AsyncClient) -> None:
        keys = [f"k{i}" for i in range(300)]
        assert all(await asyncio.gather(*(client.set(k, k) for k in keys)))
        assert await asyncio.gather(*(client.get(k) for k in keys)) == keys
        await asyncio.gather(*(client.incr("n", initial=0) for _ in range(100)))
        assert await client.get("n") == 100
        assert (await client.stats()).connections == 3

    run(triple, test)


def test_concurrent_reads_are_merged_and_one_left_out_is_sent_alone(
    triple: ServedCluster,
) -> None:
    async def test(client: AsyncClient) -> None:
        node = triple["n1"]
        keys = [f"k{i}" for i in range(60) if triple.owner(f"k{i}") == "n1"]
        await client.set_many(dict.fromkeys(keys, 1))
        assert await asyncio.gather(*map(client.get, keys)) == [1] * len(keys)
        assert [len(request.fields.keys) for request in node.asked(Kind.GET)] == [len(keys)]

        def leaves_out(request: Request) -> Answer | None:
            asked = request.fields
            assert isinstance(asked, Get)
            if not asked.at_once:
                return node.answer(request)
            sizes = (LEFT_OUT,) * len(asked.keys)
            return Status.OK, Values(sizes, bytes(len(sizes))), b""

        node.script(Kind.GET, leaves_out)
        assert await asyncio.gather(*map(client.get, keys)) == [1] * len(keys)
        assert (await client.stats()).hits == 2 * len(keys)

    run(triple, test)


def test_a_client_can_be_used_in_one_loop_after_the_other(triple: ServedCluster) -> None:
    client = AsyncClient(triple.address, timeout=WAIT_TIMEOUT_S)
    assert asyncio.run(client.set("k", 1)) is True
    assert asyncio.run(client.get("k")) == 1

    async def close() -> None:
        await client.aclose()

    asyncio.run(close())


def test_a_cancelled_call_leaves_the_client_usable(triple: ServedCluster) -> None:
    async def test(client: AsyncClient) -> None:
        await client.set("k", 1)
        for node in triple.nodes.values():
            node.script(Kind.GET, lambda _: None)
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(client.get("k"), 0.1)
        for node in triple.nodes.values():
            node.script(Kind.GET, None)
        assert await client.get("k") == 1

    run(triple, test)


def test_a_call_that_is_cancelled_in_any_turn_raises_that_and_leaves_nothing(
    single: ServedCluster,
) -> None:
    async def test(client: AsyncClient) -> None:
        await client.set("k", 1)
        connection = connection_of(client).own()
        for is_answered in (False, True):
            task = asyncio.create_task(client.get("k"))
            with single.lock:  # the node does not answer yet
                while connection.session.is_idle:
                    await asyncio.sleep(0)
            # This looks in every turn, so it sees the answer before the task is woken by it.
            while is_answered and not connection.session.is_idle:
                await asyncio.sleep(0)
            assert task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert not connection._waiting  # noqa: SLF001 - only memory shows it
            assert connection.session.is_idle

    run(single, test)


def test_a_value_that_cannot_be_read_does_not_swallow_a_cancellation(triple: ServedCluster) -> None:
    async def test(client: AsyncClient) -> None:
        triple["n1"].script(Kind.GET, lambda _: (Status.OK, Values((2,), b"\2"), b"\xff\xff"))
        triple["n2"].script(Kind.GET, lambda _: None)
        task = asyncio.create_task(client.get_many([triple.key_of("n1"), triple.key_of("n2")]))
        while not triple["n1"].asked(Kind.GET):
            await asyncio.sleep(0.001)
        assert await client.set(triple.key_of("n1"), 1)  # its answer is read after the bad value
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    run(triple, test, on_error="miss")


@pytest.mark.slow
def test_the_deadline_holds_beside_calls_that_are_answered(triple: ServedCluster) -> None:
    async def test(client: AsyncClient) -> None:
        good, bad = triple.key_of("n1"), triple.key_of("n2")

        async def are_answered() -> bool:
            """A busy machine may not answer in so short a time."""
            with suppress(errors.DeadlineExceeded, errors.Unavailable):
                return await client.set(good, 1) and await client.set(bad, 1)
            return False

        while not await are_answered():
            pass
        triple["n2"].script(Kind.GET, lambda _: None)
        slow = asyncio.create_task(client.get(bad))
        while not slow.done():
            with suppress(errors.DeadlineExceeded, errors.Unavailable):
                assert await client.get(good) == 1
        with pytest.raises(errors.DeadlineExceeded):
            await slow

    run(triple, test, timeout=0.3)


def test_calls_that_wait_at_the_close_are_unavailable(triple: ServedCluster) -> None:
    async def main() -> None:
        client = AsyncClient(triple.address, timeout=WAIT_TIMEOUT_S)
        await client.set("k", 1)
        for node in triple.nodes.values():
            node.script(Kind.GET, lambda _: None)
        waiting = asyncio.create_task(client.get("k"))
        while not any(node.asked(Kind.GET) for node in triple.nodes.values()):
            await asyncio.sleep(0.001)
        await client.aclose()
        with pytest.raises(errors.Unavailable, match="closed"):
            await waiting
        with pytest.raises(errors.Unavailable, match="closed"):
            await client.get("k")

    asyncio.run(main())


def test_a_call_is_rerouted_when_the_map_shows_its_node_down(triple: ServedCluster) -> None:
    async def test(client: AsyncClient) -> None:
        keys = [triple.key_of(node) for node in triple.nodes]
        await client.set_many(dict.fromkeys(keys, 1))
        triple.kill("n3")
        timer = threading.Timer(0.2, lambda: triple.down("n3"))
        timer.start()
        assert await client.set_many(dict.fromkeys(keys, 2)) == []
        timer.join()
        assert await client.get_many(keys) == dict.fromkeys(keys, 2)

    run(triple, test)


def test_results_of_coroutine_functions_are_cached(triple: ServedCluster) -> None:
    async def test(client: AsyncClient) -> None:
        calls: list[Any] = []

        @client.cached(60, key="user:{id}", unless=lambda value: value == "bad")
        async def load(id: Any) -> Any:
            calls.append(id)
            return id if id != 3 else "bad"

        assert [await load(1), await load(id=1), await load(3), await load(3)] == [
            1,
            1,
            "bad",
            "bad",
        ]
        assert calls == [1, 3, 3]
        assert load.key_for(1) == "user:1"
        assert await client.get("user:1") == 1
        assert await load.invalidate(1) is True
        assert await load(1) == 1
        assert await load.refresh(1) == 1
        assert calls == [1, 3, 3, 1, 1]

    run(triple, test)


def test_none_is_cached_unless_cache_none_is_false(triple: ServedCluster) -> None:
    async def test(client: AsyncClient) -> None:
        calls: list[int] = []

        async def load(number: int) -> None:
            calls.append(number)

        cached = client.cached(60, key="a{number}")(load)
        uncached = client.cached(60, key="b{number}", cache_none=False)(load)
        for _ in range(2):
            await cached(1)
            await uncached(2)
        assert calls == [1, 2, 2]

    run(triple, test)


@pytest.mark.usefixtures("lenient")
def test_a_call_without_a_key_runs_uncached(
    triple: ServedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    async def test(client: AsyncClient) -> None:
        @client.cached(60)
        async def load(thing: object) -> int:
            return 1

        assert await load(object()) == 1
        assert "hash_by=" in caplog.text

    run(triple, test)


def test_only_one_of_many_tasks_computes_the_value(triple: ServedCluster) -> None:
    async def test(client: AsyncClient) -> None:
        made: list[int] = []

        async def make() -> int:
            made.append(1)
            await asyncio.sleep(0.1)
            return len(made)

        calls = (client.get_or_set("k", make, 60, lock=True) for _ in range(10))
        assert await asyncio.gather(*calls) == [1] * 10
        assert made == [1]

    run(triple, test)


@pytest.mark.slow
def test_events_reach_coroutine_functions(triple: ServedCluster) -> None:
    async def test(client: AsyncClient) -> None:
        told: asyncio.Queue[Event] = asyncio.Queue()
        await client.on_event(told.put)
        triple.down("n3")
        assert (await asyncio.wait_for(told.get(), 5)).version == triple.map.version

    run(triple, test)


def test_a_client_that_waits_for_events_and_calls_nothing_stays_subscribed(
    triple: ServedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node drops a subscription that has not been renewed for a while."""
    monkeypatch.setattr(members, "RENEW_S", 0.1)

    def subscriptions() -> int:
        return sum(len(node.asked(Kind.SUBSCRIBE)) for node in triple.nodes.values())

    async def test(client: AsyncClient) -> None:
        await client.on_event(lambda event: None)
        await asyncio.sleep(0.5)  # its start-up requests are done
        before = subscriptions()
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while subscriptions() < before + 3:
                await asyncio.sleep(0.02)

    run(triple, test)


def test_a_callback_that_raises_still_gets_the_next_event(triple: ServedCluster) -> None:
    async def test(client: AsyncClient) -> None:
        told: asyncio.Queue[int] = asyncio.Queue()

        def callback(event: Event) -> None:
            told.put_nowait(event.version)
            raise RuntimeError("a callback that raises is not the end")

        await client.on_event(callback)
        versions = [triple.map.version + 1, triple.map.version + 2]
        with triple.lock:  # so that one answer has both
            triple.commit(failed("n3/cold"))
            triple.down("n3")
        assert [await asyncio.wait_for(told.get(), 5) for _ in versions] == versions

    run(triple, test)


@pytest.mark.slow
def test_calls_that_start_together_do_not_count_each_others_encoding(triple: ServedCluster) -> None:
    def dumps(value: str) -> bytes:
        time.sleep(2.1 if value == "slow" else 0)
        return value.encode()

    async def test(client: AsyncClient) -> None:
        calls = client.set("a", "quick"), client.set("b", "quick", tags=["t"])
        assert await asyncio.gather(*calls, client.set("c", "slow", tags=["t"])) == [True] * 3

    run(triple, test, timeout=2.0, serializer=SimpleNamespace(dumps=dumps, loads=bytes.decode))
