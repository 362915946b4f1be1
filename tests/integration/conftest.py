"""Clusters and local caches for the tests of this folder.

With ``TIERCLUSTER_TEST_CLUSTER=HOST:PORT,...`` the contract tests run against that cluster instead
of the one in memory; each test then uses a namespace of its own.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.cluster import ClusterUnderTest
from tests.harness.mounts import new_place
from tests.harness.served_cluster import ServedCluster
from tests.harness.stores import StoreUnderTest

from .both_clients import Blocking, Make


@pytest.fixture
def triple() -> Iterator[ServedCluster]:
    """Three nodes in memory, without replicas."""
    with ServedCluster(3) as cluster:
        yield cluster


@pytest.fixture
def single() -> Iterator[ServedCluster]:
    """One node in memory."""
    with ServedCluster(1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def cluster_address() -> Iterator[str]:
    """The cluster that contract tests talk to."""
    given = os.environ.get("TIERCLUSTER_TEST_CLUSTER")
    if given:
        yield given
        return
    with ServedCluster(3, replicas=2) as cluster:
        yield cluster.address


@pytest.fixture(params=["cluster", "local"])
def store(request: pytest.FixtureRequest, namespace: str) -> StoreUnderTest:
    """Each of the stores that contract tests run on."""
    fixture = "home" if request.param == "local" else "cluster_address"
    return StoreUnderTest(request.getfixturevalue(fixture), namespace)


@pytest.fixture(params=["Client", "AsyncClient"])
def make(request: pytest.FixtureRequest, store: StoreUnderTest) -> Iterator[Make]:
    """Makes a client of the kind under test, in a namespace of this test."""
    made: list[Any] = []
    loop = asyncio.new_event_loop()

    def build(**options: Any) -> Any:
        if request.param == "Client":
            made.append(store.client(**options))
        else:
            made.append(Blocking(loop, store.async_client(**options)))
        return made[-1]

    yield build
    for client in made:
        client.close()
    loop.close()


@pytest.fixture
def client(make: Make) -> Any:
    return make()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    """Three real nodes that are stable, for the tests of one file."""
    with ClusterUnderTest(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.wait_until_stable()
        yield cluster


@pytest.fixture(scope="module")
def home() -> Iterator[Path]:
    """The directory of a local cache, for the tests of one file."""
    with new_place() as path:
        yield path


@pytest.fixture
def place() -> Iterator[Path]:
    """The directory of a local cache, for one test."""
    with new_place() as path:
        yield path
