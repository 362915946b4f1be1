"""Which members a client talks to when some are gone, restarted, or of another cluster."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from tests.harness.memory_cluster import failed
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client, errors
from tiercluster.cluster.protocol.messages import Kind, MapUpdate, Status
from tiercluster.tiermap import TIERS, Event, encode_map

from .client_world import connect_to_all, lose, once, patiently


def lose_pushes(cluster: ServedCluster) -> None:
    for node in cluster.nodes.values():
        lose(node, Kind.MAP_PUSH)


@pytest.mark.slow
def test_a_stale_map_is_replaced_and_the_request_planned_again(
    triple: ServedCluster, caller: Client
) -> None:
    connect_to_all(triple, caller)
    key = triple.key_of("n1")
    lose_pushes(triple)
    for tier in TIERS:  # it still answers, but owns nothing
        triple.commit(failed(f"n1/{tier}"))
    with Client(triple.address) as other:
        other.set(key, "moved")
    assert caller.get(key) == "moved"
    stats = caller.stats()
    assert stats.stale_maps >= 1
    assert stats.map_version == triple.map.version


@pytest.mark.slow
def test_a_write_that_waits_at_a_frozen_node_becomes_a_new_request_at_the_next_owner(
    triple: ServedCluster, caller: Client
) -> None:
    connect_to_all(triple, caller)
    caller.set(triple.key_of("n1"), 1)
    key = triple.key_of("n2")
    triple["n2"].script(Kind.INCR, lambda _: None)
    timer = threading.Timer(0.3, lambda: triple.down("n2"))
    timer.start()
    assert caller.incr(key, initial=5) == 6
    timer.join()
    first = triple["n2"].asked(Kind.INCR)[0]
    last = triple[triple.owner(key)].asked(Kind.INCR)[-1]
    assert last.rid != first.rid
    assert last.prior == first.rid  # without replicas, too: n2 may have been handing the key over
    assert caller.stats().rerouted == 1


def test_a_write_that_failed_while_the_node_was_away_is_not_delivered_later(
    single: ServedCluster,
) -> None:
    with Client(single.address, timeout=0.5) as client:
        with patiently(client):
            client.set("k", 1)
        single.kill("n1")
        for _ in range(3):
            with pytest.raises(errors.TierclusterError):
                client.set("k", 2)
        single.restart("n1")
        assert eventually(lambda: client.get("k")) is None
        assert single["n1"].asked(Kind.STORE) == []


@pytest.mark.alone
def test_a_call_fails_at_once_if_no_member_is_reachable() -> None:
    cluster = ServedCluster(2)
    addresses = cluster.address
    cluster.close()
    with Client(addresses, timeout=10) as client:
        start = time.monotonic()
        with pytest.raises(errors.Unavailable, match="no member reachable"):
            client.get("k")
        assert time.monotonic() - start < 2


def test_a_write_sent_before_all_nodes_died_has_an_unknown_outcome(single: ServedCluster) -> None:
    with Client(single.address, timeout=2) as client:
        with patiently(client):
            client.get("k")
        has_arrived = threading.Event()
        single["n1"].script(Kind.STORE, lambda request: has_arrived.set())
        gone = threading.Thread(target=lambda: has_arrived.wait(WAIT_TIMEOUT_S) and single.close())
        gone.start()
        with pytest.raises(errors.Unavailable, match="not known whether this was applied: no mem"):
            client.set("k", 1)
        gone.join()
        with pytest.raises(errors.Unavailable, match=r"^no member reachable"):
            client.set("k", 1)


def test_dead_seeds_do_not_matter_while_one_lives(triple: ServedCluster) -> None:
    seeds = f"127.0.0.1:9,{triple['n2'].address},127.0.0.1:10"
    with Client(seeds, timeout=WAIT_TIMEOUT_S) as client:
        connect_to_all(triple, client)


@pytest.mark.parametrize("changed", [{"name": "another"}, {"life": "z"}])
def test_a_cluster_recreated_at_the_same_address_is_accepted(
    single: ServedCluster, changed: dict[str, Any]
) -> None:
    single.restart("n1")  # so that its map has a higher version than a new one
    with Client(single.address, timeout=1) as client:
        with patiently(client):
            client.set("k", 1)
        single.close()
        with ServedCluster(addresses=[single.address], **changed):
            assert eventually(lambda: client.set("k", 2)) is True
            with patiently(client):
                assert client.explain("k").version == 1


def eventually(call: Callable[[], object]) -> object:
    until = time.monotonic() + WAIT_TIMEOUT_S
    while True:
        try:
            return call()
        except errors.TierclusterError:
            assert time.monotonic() < until


@pytest.mark.slow
def test_a_client_does_not_follow_one_member_into_a_new_cluster(triple: ServedCluster) -> None:
    """The client has spoken to nobody else so far; the other two of its cluster live, but are slow
    to greet it."""
    key, other = triple.key_of("n1"), triple.key_of("n2")
    with Client(triple["n1"].address, timeout=1) as client:
        client.set(key, "ours")
        for node in ("n2", "n3"):
            triple[node].script(Kind.HELLO, lambda _: None)
        triple.kill("n1")
        with ServedCluster(addresses=[triple["n1"].address], life="z") as alone:
            while alone.map.version <= triple.map.version:
                alone.restart("n1")
            with pytest.raises(errors.TierclusterError):
                client.set(key, "for another")
            for node in ("n2", "n3"):
                triple[node].script(Kind.HELLO, None)
            assert eventually(lambda: client.set(other, "ours")) is True
            assert client.explain(other).version == triple.map.version
            assert not alone["n1"].asked(Kind.STORE)


@pytest.mark.slow
def test_a_whole_cluster_recreated_is_accepted(triple: ServedCluster) -> None:
    triple.commit(failed("n1/cold"))  # so that its map has a higher version than a new one
    with Client(triple.address, timeout=1) as client:
        connect_to_all(triple, client)
        triple.close()
        with ServedCluster(addresses=triple.address.split(","), life="z") as new:
            for node in new.nodes:
                assert eventually(lambda node=node: client.set(new.key_of(node), "new")) is True
            assert client.explain("k").version == new.map.version < triple.map.version


@pytest.mark.slow
def test_seeds_of_different_clusters_are_refused_until_one_is_left(triple: ServedCluster) -> None:
    with (
        ServedCluster(life="z") as other,
        Client(f"{other.address},{triple.address}", timeout=10) as client,
    ):
        with pytest.raises(errors.Unavailable, match="belong to different clusters"):
            client.set("k", 1)
        assert not other["n1"].asked(Kind.STORE)
        other.close()
        assert eventually(lambda: client.set("k", 1)) is True


def test_a_client_does_not_follow_its_map_into_a_cluster_that_is_not_among_its_seeds(
    triple: ServedCluster,
) -> None:
    key, address = triple.key_of("n2"), triple["n2"].address
    with Client(triple["n1"].address, timeout=0.5) as client:
        eventually(lambda: client.set(key, "ours"))
        triple.close()
        with pytest.raises(errors.TierclusterError):
            client.get(key)
        with ServedCluster(addresses=[address], life="z") as other:
            until = time.monotonic() + 60
            while len(other["n1"].asked(Kind.HELLO)) < 2:  # it has read the first welcome
                assert time.monotonic() < until
                with pytest.raises(errors.TierclusterError):
                    client.set(key, "for another")
            assert not other["n1"].asked(Kind.STORE)


def test_a_seed_that_never_answers_does_not_fail_the_first_call(triple: ServedCluster) -> None:
    triple["n3"].script(Kind.HELLO, lambda _: None)
    triple["n3"].script(Kind.SUBSCRIBE, lambda _: None)
    with Client(triple.address, timeout=10) as client:
        assert client.set(triple.key_of("n1"), 1)


def test_a_map_of_another_cluster_is_ignored_while_ours_lives(
    triple: ServedCluster, caller: Client
) -> None:
    connect_to_all(triple, caller)
    foreign = replace(triple.map, cluster="foreign", version=99, ring_version=99)
    node = triple["n1"]
    node.script(
        Kind.GET,
        once((Status.STALE_MAP, MapUpdate(0, encode_map(foreign)), b""), then=node.answer),
    )
    assert caller.get(triple.key_of("n1")) == "n1"
    assert caller.stats().map_version == triple.map.version


@pytest.mark.alone
def test_the_newest_map_is_fetched_when_an_answer_is_ahead(
    triple: ServedCluster, caller: Client
) -> None:
    connect_to_all(triple, caller)
    lose_pushes(triple)
    triple.commit(failed("n1/cold"))  # moves no keys
    key = triple.key_of("n2")
    until = time.monotonic() + 2
    while caller.stats().map_version < triple.map.version:
        caller.get(key)
        assert time.monotonic() < until


def test_a_degraded_answer_says_so(triple: ServedCluster, caller: Client) -> None:
    key = triple.key_of("n1")
    triple.down("n1")
    caller.set(key, 1)
    item = caller.gets(key)
    assert item is not None
    assert item.degraded is True
    placement = caller.explain(key)
    assert placement.preference[0] == "n1"
    assert "n1" in placement.skipped


def test_events_are_delivered_in_order(triple: ServedCluster, caller: Client) -> None:
    told: list[Event] = []
    arrived = threading.Event()

    def callback(event: Event) -> None:
        told.append(event)
        if len(told) == 2:
            arrived.set()
        raise RuntimeError("a callback that raises is not the end")

    caller.on_event(callback)
    for ref in ("n3/cold", "n3/warm"):
        triple.commit(failed(ref))
    assert arrived.wait(WAIT_TIMEOUT_S)
    assert [event.version for event in told] == [triple.map.version - 1, triple.map.version]


@pytest.mark.slow
def test_tiers_of_a_node_that_is_down_have_no_figures(
    triple: ServedCluster, caller: Client
) -> None:
    triple.down("n1")
    tiers = {t.ref: t for t in caller.tiers()}
    assert tiers["n1/hot"].entries is None
    assert tiers["n2/hot"].entries == 0
    assert len(tiers) == 9


@pytest.mark.slow
def test_a_scan_goes_on_when_a_node_goes_down(triple: ServedCluster, caller: Client) -> None:
    caller.set_many({f"k{i}": i for i in range(60)})
    triple["n2"].script(Kind.SCAN, lambda _: None)
    timer = threading.Timer(0.2, lambda: triple.down("n2"))
    timer.start()
    left = [k for k in list(caller.scan()) if triple.owner(k) != "n2"]
    timer.join()
    assert 0 < len(left) < 60
