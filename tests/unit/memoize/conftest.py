"""A client of a cluster in memory, and projects that tests edit and import again."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.projects import Project
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client, local
from tiercluster.memoize.keeping import last_runs

# These files test what is stored. The others test keys, which are the same for both stores.
# A test that names the fixture `served` runs only on the cluster.
ON_BOTH_STORES = (
    "test_catalog.py",
    "test_definitions.py",
    "test_only.py",
    "test_pickled_results.py",
    "test_plain_runs.py",
    "test_variants.py",
    "test_warnings.py",
)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    uses_only_cache = "cache" in metafunc.fixturenames and "served" not in metafunc.fixturenames
    if uses_only_cache and metafunc.definition.path.name in ON_BOTH_STORES:
        stores = ["cluster", pytest.param("local", marks=pytest.mark.slow)]
        metafunc.parametrize("cache", stores, indirect=True)


@pytest.fixture(scope="module")
def served() -> Iterator[ServedCluster]:
    with ServedCluster(2) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shared_client(served: ServedCluster) -> Iterator[Client]:
    with Client(served.address, timeout=WAIT_TIMEOUT_S) as client:
        yield client


@pytest.fixture(scope="module")
def local_client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with local(tmp_path_factory.mktemp("cache"), size="256MiB") as client:
        yield client


@pytest.fixture
def cache(request: pytest.FixtureRequest) -> Client:
    is_local = getattr(request, "param", "") == "local"
    client: Client = request.getfixturevalue("local_client" if is_local else "shared_client")
    return client.namespaced(uuid.uuid4().hex)


@pytest.fixture
def project(cache: Client, tmp_path: Path) -> Iterator[Project]:
    with Project(tmp_path, cache) as made:
        yield made


@pytest.fixture
def one_checkout(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Take all folders that a project is loaded from for one checkout, with its own last runs."""
    monkeypatch.setattr(last_runs, "identify_checkout", lambda checkout: bytes(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
