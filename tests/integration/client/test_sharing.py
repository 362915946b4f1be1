"""The copies of a client in one process share their connections and threads."""

from __future__ import annotations

import asyncio
import gc
import os
import pickle
import threading
import weakref
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import tiercluster
from tests.harness.process import python_output
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client
from tiercluster.client.setup import connection_of
from tiercluster.client.sharing import MAX_RECENT_GROUPS
from tiercluster.cluster.net.curve_keys import make_keys
from tiercluster.errors import Unavailable

from .client_world import copied


def check_that_copies_add_nothing(client: Client) -> None:
    """The first copies may still be connecting, so less than one for each copy is allowed."""
    counts = []
    with client, ExitStack() as copies:
        for _ in range(40):
            assert copies.enter_context(copied(client)).cached(key="one")(lambda: 1)() == 1
            counts.append(len(os.listdir("/dev/fd")) + threading.active_count())
    assert counts[-1] - counts[4] < 35


def test_copies_add_no_descriptors_or_threads(single: ServedCluster) -> None:
    check_that_copies_add_nothing(Client(single.address, timeout=60))


@pytest.mark.slow
def test_copies_of_a_local_client_add_none_either(tmp_path: Path) -> None:
    check_that_copies_add_nothing(tiercluster.local(tmp_path, timeout=60))


def test_only_the_last_copy_closes_the_connections(single: ServedCluster) -> None:
    client = Client(single.address, timeout=59)
    first, second = copied(client), copied(client)
    shared = connection_of(first)
    first.set("k", 1)
    first.close()
    first.close()
    with pytest.raises(Unavailable, match="closed"):
        first.get("k")
    assert (second.get("k"), shared.is_closed) == (1, False)
    second.close()
    assert shared.is_closed
    with copied(client) as third:
        second.close()
        assert third.get("k") == 1


async def _close_one_of_two(client: AsyncClient) -> None:
    async with copied(client) as first:
        async with copied(client) as second:
            assert connection_of(first) is connection_of(second)
            await second.set("k", 2)
        assert await first.get("k") == 2


def test_async_copies_share_as_well(single: ServedCluster) -> None:
    asyncio.run(_close_one_of_two(AsyncClient(single.address, timeout=60)))


def test_a_namespaced_client_outlives_the_copy_that_made_it() -> None:
    shop = copied(Client("namespaced:1")).namespaced("shop")
    copied(Client("namespaced:1")).close()
    assert not connection_of(shop).is_closed


def test_each_copy_keeps_its_namespace_ttl_and_serializer(single: ServedCluster) -> None:
    own: Any = {"namespace": "own", "default_ttl": 500, "serializer": "pickle"}
    with (
        copied(Client(single.address, timeout=60)) as plain,
        copied(Client(single.address, timeout=60, **own)) as other,
    ):
        assert connection_of(plain) is connection_of(other)
        other.set("mine", len)
        assert (plain.get("mine"), other.get("mine")) == (None, len)
        assert other.ttl("mine") <= 500


def test_copies_with_other_settings_or_credentials_share_nothing(tmp_path: Path) -> None:
    for name in ("cluster", "client"):
        make_keys(tmp_path, name)
    settings: list[Any] = [{}, {"nodes": "b:1"}, {"timeout": 2}, {"on_error": "miss"}]
    settings += [{"credentials": tmp_path}]
    copies = [copied(Client(**options)) for options in settings * 2]
    for file in tmp_path.glob("client.*"):
        file.unlink()
    make_keys(tmp_path, "client")
    copies += [copied(Client(credentials=tmp_path)), copied(AsyncClient())]
    assert len(set(map(connection_of, copies))) == len(settings) + 2


@pytest.mark.slow
def test_only_the_newest_connections_wait_for_another_task() -> None:
    clients = [Client(f"kept:{n + 1}") for n in range(MAX_RECENT_GROUPS + 1)]
    connections = [weakref.ref(connection_of(copied(client))) for client in clients]
    gc.collect()
    assert [reference() is not None for reference in connections] == [False] + [
        True
    ] * MAX_RECENT_GROUPS


FORK = """
import copy, os, sys, tiercluster
with copy.copy(tiercluster.Client(sys.argv[1], timeout=60)) as cache:
    cache.set("forked", 1), cache.get("forked")
    if not os.fork():
        with cache, copy.copy(cache) as other:
            other.set("child", other.get("forked") + 1)
        os._exit(0)
    os.wait()
    print(cache.get("child"))
"""


@pytest.mark.slow
def test_the_child_of_a_fork_closes_only_its_own_connections(single: ServedCluster) -> None:
    assert python_output("-c", FORK, single.address) == "2\n"


def test_a_local_client_says_once_that_it_is_on_another_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    sent = pickle.dumps(tiercluster.async_local(tmp_path))
    pickle.loads(sent)
    assert not caplog.messages
    monkeypatch.setattr("platform.node", lambda: "worker-7")
    pickle.loads(sent), pickle.loads(sent)
    [warning] = caplog.messages
    assert f"is being used on worker-7, where {tmp_path} is a separate cache" in warning
