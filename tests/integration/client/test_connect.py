"""`connect` chooses a cache by the environment, and every client reads its credentials there."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Iterator
from pathlib import Path

import pytest

from tiercluster import AsyncClient, Client, async_connect, connect, errors, local
from tiercluster.client.admin import Admin
from tiercluster.client.setup import api_of
from tiercluster.common.credentials import KEY_BYTES, VARIABLE, Line, format_line
from tiercluster.contrib.settings import client_arguments
from tiercluster.contrib.signing import SignedCodec
from tiercluster.testing import Cluster

TOKEN = format_line(Line(b"c" * KEY_BYTES, (b"s" * KEY_BYTES,), b"the secret of another team"))


@pytest.fixture(scope="module")
def node() -> Iterator[Cluster]:
    """A node that uses no credentials, started by a user who has some for another cluster."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(VARIABLE, TOKEN)
        with Cluster(1) as cluster:
            patch.undo()
            yield cluster


@pytest.fixture(autouse=True)
def no_cluster_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIERCLUSTER_CLUSTER", "")


def test_the_same_arguments_serve_the_local_cache_and_a_cluster(
    node: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def store(value: str) -> None:
        with connect(directory=tmp_path, size="1GiB", disk_cache=tmp_path / "copies") as cache:
            cache.set("where", value)

    monkeypatch.setenv("TIERCLUSTER_NAMESPACE", "shop")
    store("laptop")
    monkeypatch.setenv("TIERCLUSTER_CLUSTER", node.addresses)
    store("server")

    with local(tmp_path, namespace="shop") as laptop, node.client(namespace="shop") as server:
        assert (laptop.get("where"), server.get("where")) == ("laptop", "server")


@pytest.mark.parametrize("has_cluster", [False, True])
def test_a_pickled_copy_keeps_its_cache_in_another_environment(
    has_cluster: bool, node: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def write_and_pickle() -> bytes:
        async with async_connect(directory=tmp_path) as cache:
            await cache.set("written", has_cluster)
        with connect(directory=tmp_path) as blocking:
            return pickle.dumps(blocking)

    monkeypatch.setenv("TIERCLUSTER_CLUSTER", node.addresses if has_cluster else "")
    pickled = asyncio.run(write_and_pickle())

    monkeypatch.setenv("TIERCLUSTER_CLUSTER", "127.0.0.1:9")
    monkeypatch.setenv(VARIABLE, TOKEN)
    with pickle.loads(pickled) as copy:
        assert copy.get("written") is has_cluster


def test_a_misspelled_option_is_refused_on_a_laptop_too(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match="no argument 'disk_cach'"):
        connect(directory=tmp_path, disk_cach="copies")  # type: ignore[call-arg]


def test_the_local_cache_ignores_even_a_damaged_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, TOKEN[:-9])
    with connect(directory=tmp_path) as cache:
        assert cache.set("key", 1)

    for client_class in (Client, AsyncClient, Admin):
        with pytest.raises(ValueError, match="damaged token"):
            client_class("127.0.0.1:9")


def test_a_client_with_a_token_never_falls_back_to_no_credentials(
    node: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, TOKEN)
    advice = pytest.raises(errors.Unavailable, match=f"unset {VARIABLE}")
    with Client(node.addresses, timeout=10) as client, advice:
        client.ping()

    with node.client() as client:
        assert client.ping()


def test_an_adapter_signs_with_the_token_unless_its_url_declines_credentials(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(VARIABLE, TOKEN)
    arguments = client_arguments({"url": "tier://a:1"}, namespace="web")
    assert isinstance(arguments["serializer"], SignedCodec)

    arguments = client_arguments({"url": "tier://a:1?credentials="}, namespace="web")
    with Client(**arguments) as client:
        assert api_of(client).options.secret is None
        assert client.namespace == "web"
