"""The pytest fixtures. Every pytest run imports this module, so it imports nothing heavy."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

import tiercluster
from tiercluster import testing

if TYPE_CHECKING:
    from tiercluster import AsyncClient, Client

    from .cluster import Cluster


@pytest.fixture(scope="session")
def tiercluster_node() -> Iterator[Cluster]:
    """Provide a `Cluster` of one node that all tests share, started when first needed.

    Do not break it: use `tiercluster_cluster` for that.
    """
    with testing.Cluster(1) as node:
        yield node


@pytest.fixture
def tiercluster_url(tiercluster_node: Cluster) -> Iterator[str]:
    """Provide the ``tier://`` URL of an empty namespace on the shared node, for this test only.

    `Client.from_url` and all framework integrations accept it.
    """
    from .cluster import TIMEOUT_S  # noqa: PLC0415 - see the top

    namespace = f"test-{os.urandom(6).hex()}"
    # Empty credentials keep a client from using TIERCLUSTER_CREDENTIALS.
    yield f"tier://{tiercluster_node.addresses}/{namespace}?credentials=&timeout={TIMEOUT_S:g}"
    with tiercluster_node.client(namespace=namespace) as client:
        client.clear()


@pytest.fixture
def tiercluster_client(tiercluster_url: str) -> Iterator[Client]:
    """Provide a `Client` for the empty namespace of `tiercluster_url`."""
    with tiercluster.Client.from_url(tiercluster_url) as client:
        yield client


@pytest.fixture
def tiercluster_async_client(tiercluster_url: str) -> Iterator[AsyncClient]:
    """Provide an `AsyncClient` for the empty namespace of `tiercluster_url`.

    It works in any event loop, so it needs no particular pytest plugin.
    """
    import asyncio  # noqa: PLC0415 - see the top

    client = tiercluster.AsyncClient.from_url(tiercluster_url)
    yield client
    # With a factory, the runner leaves the thread's current loop alone. Other plugins rely on it.
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(client.aclose())


@pytest.fixture
def tiercluster_cluster() -> Iterator[Cluster]:
    """Provide a healthy `Cluster` of three nodes for this test only, which may break it."""
    with testing.Cluster(3) as cluster:
        yield cluster
