"""A client of the three nodes in memory."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.integration.fake_cluster import FakeCluster
from tiercluster import Client


@pytest.fixture
def caller(fake: FakeCluster) -> Iterator[Client]:
    with Client(fake.address, timeout=2.0) as client:
        yield client
