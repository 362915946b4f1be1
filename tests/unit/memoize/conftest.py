"""A client of a cluster in memory, and projects that tests edit and import again."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.projects import Project
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client


@pytest.fixture(scope="module")
def served() -> Iterator[ServedCluster]:
    with ServedCluster(2) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shared_client(served: ServedCluster) -> Iterator[Client]:
    with Client(served.address, timeout=WAIT_TIMEOUT_S) as client:
        yield client


@pytest.fixture
def cache(shared_client: Client) -> Client:
    return shared_client.namespaced(uuid.uuid4().hex)


@pytest.fixture
def project(cache: Client, tmp_path: Path) -> Iterator[Project]:
    with Project(tmp_path, cache) as made:
        yield made
