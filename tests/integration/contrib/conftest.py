"""One real node for all tests of this folder."""

from __future__ import annotations

from collections.abc import Iterator
from types import ModuleType
from typing import Any

import pytest

from tiercluster.client import setup
from tiercluster.cluster import cluster_store
from tiercluster.cluster.session import event_loop
from tiercluster.testing import Cluster


@pytest.fixture(scope="session")
def nodes(tiercluster_node: Cluster) -> str:
    return tiercluster_node.addresses


@pytest.fixture(autouse=True)
def _closes_connections(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Most frameworks never close a cache. Its sockets would be collected in some later test, with
    a warning, and its threads would go on."""

    def all_made(module: ModuleType, name: str) -> list[Any]:
        made, kind = list[Any](), getattr(module, name)

        def make(*arguments: Any, **options: Any) -> Any:
            made.append(one := kind(*arguments, **options))
            return one

        monkeypatch.setattr(module, name, make)
        return made

    monkeypatch.setattr("tiercluster.client.sharing._groups", {})  # earlier ones were closed here
    pools, loops = all_made(cluster_store, "Pool"), all_made(event_loop, "Loops")
    retriers = all_made(setup, "DeleteRetrier")
    yield
    for resource in (*pools, *loops):
        resource.close()
    for retrier in retriers:
        retrier.pending.clear()
