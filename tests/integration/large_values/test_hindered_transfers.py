"""Large values on a slow link, and beside a busy application."""

# ruff: noqa: SLF001
from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

import pytest

from tests.harness.cluster import ClusterUnderTest
from tests.harness.process import python_output
from tests.harness.samples import noise
from tests.harness.stores import StoreUnderTest, cluster_only
from tiercluster import Client
from tiercluster.cluster.large import context, transfer, upload
from tiercluster.cluster.large.channels import Channel
from tiercluster.cluster.session import event_loop

VALUE = noise(0, 9 * 2**20)
WAIT_S = 30.0

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster_address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A real node, because those in memory have no channels."""
    directory = tmp_path_factory.mktemp("node")
    with ClusterUnderTest(directory, nodes=1, sizes={"cold": "256MiB"}) as node:
        yield node.addresses


@pytest.fixture
def cache(store: StoreUnderTest) -> Iterator[Client]:
    with store.client() as client:
        yield client


@cluster_only
def test_a_writer_renews_its_lease_in_the_middle_of_a_part(cache: Client) -> None:
    renewed, renew, send = threading.Event(), upload.Upload._renew_lease, upload._OutgoingPart.send

    def noted_renew(*arguments: Any) -> Any:
        yield from renew(*arguments)
        renewed.set()

    def slow_send(outgoing: Any, channel: Channel) -> None:
        renewed.clear()
        assert renewed.wait(WAIT_S)
        send(outgoing, channel)

    with (
        patch.object(upload, "RENEW_S", 0.0),
        patch.object(upload.Upload, "_renew_lease", noted_renew),
        patch.object(upload._OutgoingPart, "send", slow_send),
    ):
        assert cache.set("far", VALUE)
    assert cache.get("far") == VALUE


def test_an_async_call_needs_no_thread_of_the_default_executor(
    cache: Client, store: StoreUnderTest
) -> None:
    async def main() -> None:
        async with store.async_client() as client:
            loop, done = asyncio.get_running_loop(), threading.Event()
            loop.set_default_executor(ThreadPoolExecutor(1))
            busy = loop.run_in_executor(None, done.wait, WAIT_S)
            assert await client.set("async", VALUE)
            done.set()
            assert await busy

    asyncio.run(main())
    assert cache.get("async") == VALUE


@pytest.mark.parametrize("is_queued", [False, True], ids=["at exit", "too many threads"])
def test_an_async_call_works_if_no_thread_can_be_had(
    cache: Client, store: StoreUnderTest, is_queued: bool
) -> None:
    def refuse(*arguments: Any) -> None:
        if is_queued:
            submit(*arguments)
        raise RuntimeError

    async def main() -> None:
        async with store.async_client() as client:
            await client.delete("threadless")
            with patch.object(ThreadPoolExecutor, "submit", refuse):
                assert await client.set("threadless", VALUE)
                assert await client.get("threadless") == VALUE

    submit = ThreadPoolExecutor.submit
    asyncio.run(main())


@cluster_only
def test_a_ticket_does_not_wait_for_the_channels_of_other_async_calls(
    cache: Client, store: StoreUnderTest
) -> None:
    all_open, send = threading.Barrier(3, timeout=WAIT_S), upload._OutgoingPart.send

    def slow_send(outgoing: Any, channel: Channel) -> None:
        all_open.wait()
        send(outgoing, channel)

    async def main() -> None:
        async with store.async_client() as client:
            assert all(await asyncio.gather(*(client.set(key, VALUE) for key in "abc")))

    with (
        patch.object(event_loop, "MAX_FILE_THREADS", 1),
        patch.object(transfer, "SLICE_S", 2 * WAIT_S),
        patch.object(context, "SLICE_S", 2 * WAIT_S),
        patch.object(upload._OutgoingPart, "send", slow_send),
    ):
        asyncio.run(main())


UNDER_A_MOCK = """
import os, signal, sys, tiercluster
from unittest import mock

signal.alarm(60)
value = os.urandom(40_000_000)
with mock.patch("threading.Thread") as thread, tiercluster.Client(sys.argv[1]) as cache:
    cache.set("under a mock", value)
    print(cache.get("under a mock") == value, thread.call_count)
"""


@pytest.mark.linux
def test_a_mock_of_threads_gets_none_of_ours(cluster_address):
    assert python_output("-c", UNDER_A_MOCK, cluster_address) == "True 0\n"
