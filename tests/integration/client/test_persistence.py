"""``persist`` reaches the owner from every call of both clients, and no reader notices it."""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from typing import Any

import pytest

from tests.harness.persistence import persistence
from tests.harness.served_cluster import ServedCluster
from tests.harness.small_parts import small_parts
from tests.harness.stores import StoreUnderTest
from tests.integration.both_clients import Make
from tiercluster import Client
from tiercluster.cluster.protocol.messages import Kind
from tiercluster.procedures.witnesses import namespace_witness
from tiercluster.values.encodings import PERSISTENT
from tiercluster.values.envelopes import is_claim
from tiercluster.values.keys import CATALOG, Space, is_token

LARGE = bytes(90_000)


@pytest.fixture(autouse=True)
def _small() -> Iterator[None]:
    with small_parts(10_000):
        yield


def store_in_every_way(client: Any, value: Any, **how: Any) -> str:
    client.clear()
    client.set_many({"c": 0, "d": 0})
    client.set("a", value, **how)
    client.add("b", value, **how)
    client.replace("c", value, **how)
    client.cas("d", value, client.gets("d").version, **how)
    client.set_many({"e": value}, **how)
    client.get_or_set("f", value, **how)
    client.set("g", value, tags=["t"], **how)
    client.add("h", value, tags=["t"], **how)
    client.set_many({"i": value}, tags=["t"], **how)
    client.get_or_set("j", value, tags=["t"], **how)
    keys = "abcdefghij"
    assert client.get_many(keys) == dict.fromkeys(keys, value)
    return keys


@pytest.mark.slow
@pytest.mark.parametrize("default", [None, True])
def test_each_call_follows_its_argument_or_else_its_client(
    make: Make, store: StoreUnderTest, default: bool | None
) -> None:
    client = make(persist=default)
    for persist in (None, not default):
        keys = store_in_every_way(client, "v", persist=persist)
        how = {"initial": 0, "persist": persist}
        client.incr("1", **how)
        client.decr("2", **how)
        wanted = bool(default) if persist is None else persist
        with store.client() as observer:
            assert set(persistence(observer, *keys, *"12")) == {wanted}
        assert client.get("a") == client.gets("a").value == "v"


@pytest.mark.slow
@pytest.mark.parametrize("persist", [None, False])
def test_large_values_are_persistent_unless_that_is_turned_off(
    caller: Client, persist: bool | None
) -> None:
    keys = store_in_every_way(caller, LARGE, persist=persist)
    caller.set_many({"large": LARGE, "small": 1}, persist=persist)
    assert set(persistence(caller, *keys, "large")) == {persist is None}
    assert persistence(caller, "small") == [False]


@pytest.mark.slow
def test_a_file_and_its_token_follow_the_same_rule(triple: ServedCluster, caller: Client) -> None:
    cases = (b"v", None), (b"v", True), (LARGE, None), (LARGE, False)
    for key, (value, persist) in zip("abcd", cases, strict=True):
        with caller.open(key, "wb", tags=[key], persist=persist) as file:
            file.write(value)
    assert persistence(caller, *"abcd") == [False, True, True, False]
    assert sum(key.startswith(Space(b"").tags().prefix) for key, _ in written(triple)) == 2


def written(cluster: ServedCluster) -> set[tuple[bytes, bool]]:
    """The key of each persistent write, and whether that was a claim."""
    return {
        (key, is_claim(request.body, request.fields.flags[0]))
        for node in cluster.nodes.values()
        for request in node.asked(Kind.STORE)
        if request.fields.flags[0] & PERSISTENT
        for key in (request.fields.keys[0], *request.fields.attached_keys)
    }


def test_a_result_is_persistent_but_not_its_claim_lock_or_lease(
    triple: ServedCluster, caller: Client
) -> None:
    with Client(triple.address, persist=True, timeout=10) as client:
        client.cached(key="a", lock=True)(lambda: LARGE)()
        client.cached(key="b", persist=False)(lambda: LARGE)()
    caller.cached(key="c", persist=True)(lambda: 1)()
    records = {write for write in written(triple) if write[0].startswith(CATALOG, 1)}
    witnesses = {write for write in written(triple) if is_token(write[0])}
    assert written(triple) - records - witnesses == {(b"\0a", False), (b"\0c", False)}
    assert witnesses, "they must survive the crash that destroys a claim"
    records -= {(namespace_witness(Space(b"")), False)}
    assert len(records) == 2, "a record survives with its result"


@pytest.mark.slow
def test_the_option_comes_from_text_and_goes_with_copies(
    triple: ServedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIERCLUSTER_PERSIST", "1")
    url = f"tier://{triple.address}?timeout=10&persist=True"
    for client in (Client.from_url(url), Client.from_env(nodes=triple.address, timeout=10)):
        with client, pickle.loads(pickle.dumps(client)) as copy:
            (other := copy.namespaced("other")).mapping()["k"] = 1
            assert persistence(other, "k") == [True]


def test_a_wrong_option_is_refused_before_any_work(caller: Client) -> None:
    for call in (
        lambda: Client(persist="no"),
        lambda: caller.set("k", 1, persist="no"),
        lambda: caller.open("k", "wb", persist="no"),
        lambda: caller.get_or_set("k", pytest.fail, persist="no"),
        lambda: caller.cached(persist="no")(lambda: 1),
    ):
        with pytest.raises(TypeError, match="persist must be"):
            call()
    with pytest.raises(ValueError, match="persist cannot be"):
        Client.from_url("tier://h:1?persist=maybe")
