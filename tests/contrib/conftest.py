"""One real node for all tests of this folder."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.harness.cluster import ClusterUnderTest


@pytest.fixture(scope="session")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with ClusterUnderTest(tmp_path_factory.mktemp("node"), nodes=1) as cluster:
        yield cluster.addresses
