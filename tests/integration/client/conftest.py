"""A client of the three nodes in memory."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.harness.served_cluster import ServedCluster
from tiercluster import Client


@pytest.fixture
def caller(triple: ServedCluster) -> Iterator[Client]:
    with Client(triple.address, timeout=2.0) as client:
        yield client
