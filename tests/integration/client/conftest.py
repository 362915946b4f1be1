"""A client of the three nodes in memory, and one of each store."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tests.harness.stores import StoreUnderTest
from tiercluster import Client


@pytest.fixture
def caller(triple: ServedCluster) -> Iterator[Client]:
    with Client(triple.address, timeout=WAIT_TIMEOUT_S) as client:
        yield client


@pytest.fixture
def cache(store: StoreUnderTest) -> Iterator[Client]:
    with store.client() as client:
        yield client
