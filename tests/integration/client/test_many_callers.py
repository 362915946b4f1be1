"""However many threads and loops share a client, its connections are bounded and no call waits."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from tests.harness.cluster import wait_until
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client, errors
from tiercluster.client.setup import connection_of
from tiercluster.cluster.protocol.messages import Kind, Refusal, Status
from tiercluster.cluster.session import event_loop, members, pool
from tiercluster.cluster.session.pool import MAX_SESSIONS

from .interrupting import descriptors


@contextmanager
def stuck(triple: ServedCluster, threads: int, read: Callable[[str], object]) -> Iterator[None]:
    """So many threads wait for n2 throughout the block. Afterwards each gets its answer."""
    node, keys = triple["n2"], [triple.key_of("n2", 40 * i) for i in range(threads)]
    node.script(Kind.GET, lambda _: None)
    with ThreadPoolExecutor(threads) as executor:
        reads = executor.map(read, keys)
        try:
            wait_until(lambda: len({r.fields.keys for r in node.asked(Kind.GET)}) == threads, "all")
            yield
        finally:
            triple.kill("n2")
            triple.down("n2")
        assert list(reads) == [None] * threads


@pytest.mark.slow
def test_200_threads_need_few_connections_and_do_not_wait_for_each_other(
    triple: ServedCluster,
) -> None:
    before, keys = descriptors(), [triple.key_of(node) for node in ("n1", "n3")]
    with Client(triple.address, timeout=60) as client, stuck(triple, 200, client.get):
        assert client.set_many(dict.fromkeys(keys, 1)) == []
        assert client.get_many(keys) == dict.fromkeys(keys, 1)
        assert client.get_many([]) == {}
        assert client.ping() > 0
        assert client.stats().connections <= 3 * (MAX_SESSIONS + 1)
        assert descriptors() - before < 300  # with those of the nodes
    wait_until(lambda: descriptors() <= before, "all are given back")


@pytest.mark.slow
def test_many_loops_need_few_connections(triple: ServedCluster) -> None:
    client = AsyncClient(triple.address, timeout=60)
    with stuck(triple, 2 * MAX_SESSIONS, lambda key: asyncio.run(client.get(key))):
        assert asyncio.run(client.set(triple.key_of("n1"), 1))
        assert len(connection_of(client).sessions()) <= MAX_SESSIONS + 1
    assert asyncio.run(client.stats()).calls == 2 * MAX_SESSIONS + 1
    asyncio.run(client.aclose())


def test_a_loop_that_pauses_keeps_its_connections(single: ServedCluster) -> None:
    """Its thread may run it again at any moment."""
    client = AsyncClient(single.address, timeout=60)
    with closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(client.get("k"))
        (session,) = connection_of(client).sessions()
        asyncio.run(client.get("k"))
        assert not session.is_closed
    asyncio.run(client.get("k"))
    assert session.is_closed
    asyncio.run(client.aclose())


def test_a_new_loop_finds_the_cluster_when_its_seed_is_gone(triple: ServedCluster) -> None:
    client = AsyncClient(triple["n1"].address, timeout=60)
    asyncio.run(client.get("k"))
    triple.kill("n1")
    triple.down("n1")
    assert asyncio.run(client.set("k", 1))
    asyncio.run(client.aclose())


def test_a_node_that_refused_a_call_is_still_asked_for_the_map(
    single: ServedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    single["n1"].script(Kind.DELETE, lambda _: (Status.NO_QUORUM, Refusal("no quorum"), b""))
    monkeypatch.setattr(members, "RENEW_S", 3600.0)
    with Client(single.address, timeout=60) as client:
        client.ping()
        for _ in range(10):  # so that some take the fast path
            with pytest.raises(errors.NoQuorum):
                client.delete("k")
            (session,) = connection_of(client).sessions()
            assert not any(link.silent_since for link in session.members)


def test_the_shared_session_keeps_deadlines_and_ends_when_idle(
    single: ServedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "MAX_SESSIONS", 0)
    monkeypatch.setattr(pool, "IDLE_S", 0.0)
    single["n1"].script(Kind.GET, lambda _: None)
    with Client(single.address, timeout=0.2) as client:
        for _ in range(2):
            with pytest.raises((errors.DeadlineExceeded, errors.Unavailable)) as raised:
                client.get("k")
            assert "background thread" not in str(raised.value)
            wait_until(lambda: not connection_of(client).sessions(), "it is closed")


def test_a_cancelled_call_leaves_the_shared_session(
    single: ServedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_loop, "MAX_SESSIONS", 0)
    asked = threading.Event()
    single["n1"].script(Kind.GET, lambda _: asked.set())

    async def main() -> None:
        async with AsyncClient(single.address, timeout=3600) as client:
            task = asyncio.create_task(client.get("k"))
            await asyncio.to_thread(asked.wait, 60)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            (session,) = connection_of(client).sessions()
            wait_until(lambda: session.is_idle, "it is given up")

    asyncio.run(main())
