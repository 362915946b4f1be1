"""One real node for all tests of this folder."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.harness.cluster import ClusterUnderTest
from tiercluster import AsyncClient, Client


@pytest.fixture(scope="session")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with ClusterUnderTest(tmp_path_factory.mktemp("node"), nodes=1) as cluster:
        yield cluster.addresses


@pytest.fixture(autouse=True)
def _closes_connections(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Most frameworks never close a cache. Its sockets would be collected in some later test, with
    a warning, and its threads would go on."""
    made, clients = [], []
    for kind in (Client, AsyncClient):

        def connect(*arguments: Any, real: Any = kind._connect) -> Any:
            clients.append(arguments[0])
            made.append(real(*arguments))
            return made[-1]

        monkeypatch.setattr(kind, "_connect", connect)
    yield
    for connection in made:
        connection.close()
    for client in clients:
        client._debts.clear()
        if client._near is not None:
            client._near.close()
