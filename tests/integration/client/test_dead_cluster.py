"""An unreachable cluster: the first calls wait for it, later ones do not."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.harness.cluster import wait_until
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client, errors
from tiercluster.cluster.session import outages
from tiercluster.cluster.session.session import Session

from .client_world import patiently

CALLS = 50
LONG_S = 3600.0  # long enough to hang a test whose call waits for it


@pytest.fixture(autouse=True)
def no_second_look(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outages, "PROBE_EVERY_S", LONG_S)


@pytest.fixture(params=["refuses", "is silent"])
def nobody(request: pytest.FixtureRequest) -> Iterator[str]:
    """An address where connections are refused, or made and never answered."""
    with closing(socket.socket()) as listener:
        listener.bind(("127.0.0.1", 0))
        if request.param == "is silent":
            listener.listen(1000)
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Of blocking calls."""
    seen: list[object] = []
    wait = Session.wait
    monkeypatch.setattr(Session, "wait", lambda *args: (seen.append(args), wait(*args))[1])
    return seen


def test_only_the_first_call_waits(nobody: str, waits: list[object]) -> None:
    with Client(nobody, timeout=0.3) as client:
        with pytest.raises((errors.Unavailable, errors.DeadlineExceeded)):
            client.get("k")
        waits.clear()
        for _ in range(CALLS):
            with pytest.raises(errors.Unavailable, match="no member reachable"):
                client.get("k")
        assert not waits


def test_tasks_that_call_together_fail_together(nobody: str) -> None:
    async def page(client: AsyncClient) -> list[str]:
        return [await client.get(f"k{i}", "missed") for i in range(CALLS)]

    async def pages() -> None:
        async with AsyncClient(nobody, timeout=0.3, on_error="miss") as client:
            await client.get("k")
            found = await asyncio.wait_for(asyncio.gather(*[page(client) for _ in range(9)]), 10)
            assert found == [["missed"] * CALLS] * 9

    asyncio.run(pages())


def test_calls_fail_fast_for_a_dead_node_that_the_map_shows_as_up(
    triple: ServedCluster, waits: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """As when the quorum is lost: the map keeps showing the node as up."""
    monkeypatch.setattr(outages, "NODE_TIMEOUT_S", 0.0)
    good, bad = triple.key_of("n1"), triple.key_of("n2")
    with Client(triple.address, timeout=0.3) as client:
        wait_until(lambda: client.set_many({good: 1, bad: 2}) == [], "they are stored")
        triple.kill("n2")
        with pytest.raises((errors.Unavailable, errors.DeadlineExceeded)):
            client.get(bad)
        waits.clear()
        for _ in range(CALLS):
            with pytest.raises(errors.Unavailable, match="no connection to n2"):
                client.get(bad)
        assert not waits
        with patiently(client):
            assert client.get(good) == 1
