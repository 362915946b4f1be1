"""How the client behaves when nodes are old, slow, silent or gone."""

from __future__ import annotations

import asyncio
import os
import threading
from functools import partial
from typing import Any

import pytest

from tests.harness.cluster import wait_until
from tests.harness.memory_cluster import Answer, MemoryNode
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client, errors
from tiercluster.cluster.protocol.messages import Count, Kind, Refusal, Request, Status, Values
from tiercluster.common.clock import monotonic

from .client_world import connect_to_all, once


def test_load_that_is_shed_three_times_is_given_up(single: ServedCluster) -> None:
    single["n1"].script(Kind.GET, lambda _: (Status.SHED, Refusal("full"), b""))
    with Client(single.address, timeout=WAIT_TIMEOUT_S) as client:
        with pytest.raises(errors.Unavailable, match="is shedding load"):
            client.get("k")
        assert len(single["n1"].asked(Kind.GET)) == 3


def test_an_unknown_outcome_is_repeated_only_if_that_does_no_harm(single: ServedCluster) -> None:
    node = single["n1"]
    unknown: Answer = Status.UNKNOWN_OUTCOME, Refusal("forgotten"), b""
    node.script(Kind.STORE, once(unknown, unknown, then=node.answer))
    node.script(Kind.INCR, lambda _: unknown)
    with Client(single.address, timeout=WAIT_TIMEOUT_S) as client:
        with pytest.raises(errors.DeadlineExceeded, match="not known"):
            client.add("k", 1)
        assert client.set("k", 1) is True
        with pytest.raises(errors.DeadlineExceeded, match="not known"):
            client.incr("n")
    assert len(node.asked(Kind.INCR)) == 1


def test_a_silent_node_is_asked_again_with_the_same_id(single: ServedCluster) -> None:
    node = single["n1"]
    node.script(Kind.INCR, once(None, then=node.answer))
    with Client(single.address, timeout=WAIT_TIMEOUT_S) as client:
        client.set("n", 1)
        assert client.incr("n") == 2
    first, second = node.asked(Kind.INCR)
    assert (first.rid, first.client) == (second.rid, second.client)
    assert (first.retry, second.retry) == (False, True)
    assert second.deadline_ms <= first.deadline_ms


@pytest.mark.alone
def test_the_deadline_is_the_callers_whatever_the_node_does(single: ServedCluster) -> None:
    single["n1"].script(Kind.GET, lambda _: None)
    for timeout in (0.05, 0.3):
        with Client(single.address, timeout=timeout) as client:
            client_start = monotonic()
            with pytest.raises(errors.DeadlineExceeded):
                client.get("k")
            assert timeout * 0.9 < monotonic() - client_start < timeout + 0.2


@pytest.mark.alone
def test_requests_carry_the_deadline_on_the_nodes_clock() -> None:
    with ServedCluster(1, skew_s=5000) as cluster, Client(cluster.address, timeout=0.5) as client:
        for i in range(10):
            client.set(f"k{i}", i)
        sent = monotonic() * 1000 + 5_000_000
        last = cluster["n1"].asked(Kind.STORE)[-1]
        assert sent < last.deadline_ms < sent + 501
        assert last.map_version == cluster.map.version


def test_a_late_answer_is_ignored(single: ServedCluster) -> None:
    node = single["n1"]
    with Client(single.address, timeout=0.1) as client:  # too short for a busy machine
        wait_until(lambda: client.set("k", "right"), "it is stored")

        has_given_up = threading.Event()

        def late(request: Request) -> Answer:
            has_given_up.wait(WAIT_TIMEOUT_S)
            return Status.OK, Values((5,), b"\1"), b"wrong"

        node.script(Kind.GET, late)
        with pytest.raises(errors.DeadlineExceeded):
            client.get("k")
        has_given_up.set()
        node.script(Kind.GET, None)
        wait_until(lambda: client.get("k") == "right", "it is read")
        wait_until(lambda: client.stats().late_answers >= 1, "the late answer has come")


def test_all_parts_are_sent_before_any_answer_is_awaited(
    triple: ServedCluster, caller: Client
) -> None:
    connect_to_all(triple, caller)
    nodes = triple.nodes.values()

    def once_all_are_asked(node: MemoryNode, request: Request) -> Answer | None:
        return node.answer(request) if all(node.asked(Kind.GET) for node in nodes) else None

    for node in nodes:
        node.script(Kind.GET, partial(once_all_are_asked, node))
    keys = [triple.key_of(node) for node in triple.nodes]
    assert len(caller.get_many(keys)) == 3


@pytest.mark.slow
def test_many_keys_are_one_message_an_owner(triple: ServedCluster, caller: Client) -> None:
    caller.set_many({f"k{i}": i for i in range(1000)})
    assert len(caller.get_many([f"k{i}" for i in range(1000)])) == 1000
    for node in triple.nodes.values():
        assert len(node.asked(Kind.GET)) == len(node.asked(Kind.STORE)) == 1


@pytest.mark.slow
def test_more_keys_than_a_message_takes_are_split(triple: ServedCluster) -> None:
    keys = [f"k{i}" for i in range(25_000)]
    with Client(triple.address, timeout=60) as client:
        assert client.get_many(keys) == {}
    asked = [
        len(r.fields.keys) for n in triple.nodes.values() for r in n.asked(Kind.GET) if not r.retry
    ]
    assert sum(asked) == 25_000
    assert max(asked) <= 10_000


@pytest.mark.slow
def test_threads_share_a_client(triple: ServedCluster, caller: Client) -> None:
    wrong: list[Any] = []

    def work(number: int) -> None:
        for i in range(40):
            key = f"k{number}-{i}"
            caller.set(key, i)
            if caller.get(key) != i:
                wrong.append(key)
            caller.incr("shared", initial=0)

    threads = [threading.Thread(target=work, args=(n,)) for n in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert wrong == []
    assert caller.get("shared") == 240
    assert caller.stats().calls >= 6 * 40 * 3


@pytest.mark.filterwarnings("ignore:.* is multi-threaded")  # The nodes are threads.
def test_a_client_works_on_both_sides_of_a_fork(triple: ServedCluster, caller: Client) -> None:
    caller.set("k", "parent")
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            found = caller.get("k")
            caller.set("child", found)
            os.write(write, b"ok" if found == "parent" else b"no")
        finally:
            os._exit(0)
    os.close(write)
    try:
        assert os.read(read, 10) == b"ok"
    finally:
        os.close(read)
        os.waitpid(child, 0)
    assert caller.get("child") == "parent"


@pytest.mark.slow
def test_a_closed_client_raises(triple: ServedCluster) -> None:
    client = Client(triple.address)
    client.set("k", 1)
    client.close()
    client.close()
    with pytest.raises(errors.Unavailable, match="closed"):
        client.get("k")


@pytest.mark.slow
def test_the_deadline_of_a_clear_ends_its_counting(single: ServedCluster) -> None:
    """Each request is answered in time, but the counting never ends."""
    single["n1"].script(Kind.DELETE_PREFIX, lambda _: (Status.OK, Count(1, 1), b""))

    async def clear() -> int:
        async with AsyncClient(single.address, timeout=1.0) as client:
            return await client.clear()

    with Client(single.address, timeout=1.0) as client:
        assert client.clear() >= 1
    assert asyncio.run(clear()) >= 1
