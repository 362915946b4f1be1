"""With ``on_error="miss"`` an invalidation that fails is not lost."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest

from tests.harness.cluster import wait_until
from tests.harness.memory_cluster import MemoryNode
from tests.harness.process import python_output
from tests.harness.served_cluster import ServedCluster
from tests.integration.both_clients import Blocking
from tiercluster import AsyncClient, Client, errors
from tiercluster.client import background
from tiercluster.client.setup import clone_client
from tiercluster.cluster.protocol.messages import Kind, Refusal, Status

from .client_world import once

REFUSAL = Status.NO_QUORUM, Refusal("no quorum"), b""
WRITES = (Kind.STORE, Kind.DELETE, Kind.TOUCH, Kind.DELETE_PREFIX)
INVALIDATIONS: dict[str, Callable[[Any], object]] = {
    "delete": lambda client: client.delete("key"),
    "delete_many": lambda client: client.delete_many(["key", "other"]),
    "set": lambda client: client.set("key", "new"),
    "set with tags": lambda client: client.set("key", "new", tags=["unknown"]),
    "set_many": lambda client: client.set_many({"key": "new"}),
    "touch": lambda client: client.touch("key", 0),
    "tag": lambda client: client.invalidate_tag("tag"),
    "prefix": lambda client: client.delete_prefix("k"),
    "pattern": lambda client: client.delete_pattern("k?y"),
}


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "DELETE_RETRY_INTERVAL_S", 0.01)


@pytest.fixture(params=["Client", "AsyncClient"])
def lax(request: pytest.FixtureRequest, single: ServedCluster) -> Iterator[Any]:
    with closing(asyncio.new_event_loop()) as loop:
        kind = Client if request.param == "Client" else AsyncClient
        with closing(Blocking(loop, kind(single.address, timeout=60, on_error="miss"))) as client:
            yield client


@pytest.fixture
def other(single: ServedCluster) -> Iterator[Client]:
    with Client(single.address, timeout=60) as client:
        yield client


@contextmanager
def refusing(node: MemoryNode) -> Iterator[None]:
    """It answers reads, and no writes."""
    for kind in WRITES:
        node.script(kind, lambda _: REFUSAL)
    yield
    for kind in WRITES:
        node.script(kind, None)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("how", INVALIDATIONS)
def test_an_unconfirmed_delete_reads_as_a_miss_and_is_retried_in_the_background(
    single: ServedCluster, lax: Any, other: Client, how: str
) -> None:
    other.set("key", "old", tags=["tag"] * (how == "tag"))
    other.set("spared", 1)
    with refusing(single["n1"]):
        INVALIDATIONS[how](lax)
        assert lax.stats().unconfirmed > 0
        assert (lax.get("key"), lax.gets("key"), lax.ttl("key")) == (None, None, None)
        assert lax.get_many(["key", "spared"]) == {"spared": 1}
        assert how == "tag" or list(lax.scan()) == ["spared"]
        assert other.get("key") == "old"
    wait_until(lambda: other.get("key") is None, "it is deleted")
    wait_until(lambda: lax.stats().unconfirmed == 0, "it is forgotten")
    assert other.get("spared") == 1


@pytest.mark.slow_after_first
@pytest.mark.parametrize("how", ["delete", "prefix", "pattern"])
def test_a_later_write_does_not_see_the_old_value_and_is_not_undone(
    single: ServedCluster, lax: Any, other: Client, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background.DeleteRetrier, "retry_soon", lambda _: None)
    other.set("key", 100)
    with refusing(single["n1"]):
        INVALIDATIONS[how](lax)
    assert lax.incr("key", initial=0) == 1
    assert (lax.stats().unconfirmed, lax.get("key")) == (0, 1)


def test_a_failure_that_is_raised_is_not_remembered(single: ServedCluster, other: Client) -> None:
    with refusing(single["n1"]), pytest.raises(errors.NoQuorum):
        other.delete("key")
    assert other.stats().unconfirmed == 0


def test_an_owner_that_fails_does_not_hold_up_the_others(triple: ServedCluster) -> None:
    keys = [triple.key_of(node) for node in triple.nodes]
    with Client(triple.address, timeout=60, on_error="miss") as client, refusing(triple["n1"]):
        with refusing(triple["n2"]), refusing(triple["n3"]):
            client.delete_many(keys)
        wait_until(lambda: client.stats().unconfirmed == 1, "only that of n1 is left")


@pytest.mark.parametrize("is_twin", [False, True])
def test_a_delete_reaches_the_next_owner_when_the_only_seed_is_gone(
    triple: ServedCluster, is_twin: bool
) -> None:
    first = Client(triple["n1"].address, timeout=0.3, on_error="miss")
    with (
        first,
        closing(asyncio.new_event_loop()) as loop,
        closing(Blocking(loop, clone_client(first, AsyncClient) if is_twin else first)) as client,
    ):
        wait_until(lambda: client.set_many(dict.fromkeys("abcdef", 1)) == [], "it knows the map")
        triple.kill("n1")
        client.delete(triple.key_of("n1"))
        assert first.stats().unconfirmed == 1
        triple.down("n1")
        wait_until(lambda: client.stats().unconfirmed == 0, "it is confirmed")


def test_close_gives_up_in_the_end_and_logs_a_warning(
    single: ServedCluster,
    lax: Any,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(background, "FINAL_RETRY_PERIOD_S", 0.05)
    with refusing(single["n1"]):
        lax.delete("key")
        lax.close()
    wait_until(lambda: "was closed with 1 invalidations" in caplog.text, "it is logged")
    with pytest.raises(errors.Unavailable, match="closed"):
        lax.delete("other")


@pytest.mark.slow
@pytest.mark.parametrize("end", ["", "client.close(); os._exit(0)", "del client"])
def test_a_program_that_ends_tries_once_more(
    single: ServedCluster, other: Client, end: str
) -> None:
    node = single["n1"]
    other.set("key", "old")
    node.script(Kind.DELETE, once(REFUSAL, REFUSAL, then=node.answer))
    program = (
        "import os, sys; from tiercluster import Client; "
        "from tiercluster.client import background; background.FINAL_RETRY_PERIOD_S = 60; "
        f"client = Client(sys.argv[1], timeout=60, on_error='miss'); client.delete('key'); {end}"
    )
    python_output("-c", program, single.address)
    assert other.get("key") is None


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_the_child_of_a_fork_reads_a_miss_too(single: ServedCluster, other: Client) -> None:
    other.set("key", "old")
    with Client(single.address, timeout=60, on_error="miss") as client, refusing(single["n1"]):
        client.delete("key")
        if not (child := os.fork()):
            try:
                os._exit(client.get("key") is not None)
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
