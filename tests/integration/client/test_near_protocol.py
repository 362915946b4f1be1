"""The near cache against uncooperative nodes: old, forgetful or silent ones."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.harness.cluster import wait_until
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tests.integration.both_clients import Blocking
from tiercluster import Client
from tiercluster.client.setup import api_of, connection_of
from tiercluster.cluster.near_cache.feed import RENEW_S
from tiercluster.cluster.protocol.messages import Delete, Kind, NearLease, Refusal, Status
from tiercluster.node.shard.near_cache import NEAR_LEASE_S
from tiercluster.values.keys import namespaced_key

from .client_world import hide_changes, lose


@pytest.fixture
def near(single: ServedCluster) -> Iterator[Client]:
    with Client(single.address, near_cache=10) as client:
        yield client


def delete_unnoticed(single: ServedCluster, key: str = "k", namespace: bytes = b"") -> None:
    hide_changes(single["n1"])
    assert single["n1"].ask(Delete((namespaced_key(namespace, key.encode()),))).fields.found == (
        True,
    )


def is_near(client: Client) -> bool:
    before = client.stats().near_hits
    client.get("k")
    return client.stats().near_hits > before


def test_nodes_without_near_cache_support_get_plain_reads(
    single: ServedCluster, near: Client
) -> None:
    refusal = Status.BAD_REQUEST, Refusal("no request of kind 28"), b""
    single["n1"].script(Kind.NEAR_LEASE, lambda request: refusal)
    near.set("k", 1)
    for _ in range(20):
        assert near.get("k") == 1
    wait_until(lambda: single["n1"].asked(Kind.NEAR_LEASE) != [], "it was asked")
    assert near.get("k") == 1
    stats = near.stats()
    assert (stats.near_hits, stats.bad_answers) == (0, 0)
    assert single["n1"].asked(Kind.WATCH_GET) == []


@pytest.mark.slow
def test_no_read_is_watched_unless_all_nodes_support_near_caches(
    triple: ServedCluster,
) -> None:
    """A GET may go to any of them by the time it is sent, and one of kind WATCH_GET is an error to
    an old node."""
    refusal = Status.BAD_REQUEST, Refusal("no request of kind 28"), b""
    triple["n1"].script(Kind.NEAR_LEASE, lambda request: refusal)
    with Client(triple.address, near_cache=10) as near:
        near.set("k", 1)
        near.get("k")
        wait_until(lambda: all(triple[n].asked(Kind.NEAR_LEASE) for n in triple.nodes), "all asked")
        for _ in range(20):
            assert near.get("k") == 1
        assert near.stats().near_hits == 0


def test_a_lost_invalidation_is_detected_by_the_next_lease(
    single: ServedCluster, near: Client
) -> None:
    near.set("k", 1)
    wait_until(lambda: is_near(near), "it is kept")
    delete_unnoticed(single)
    assert is_near(near)
    lose(single["n1"], Kind.INVALIDATE)  # from now on its grants count the change
    wait_until(lambda: near.get("k") is None, "the copy is gone")
    assert near.stats().near_resets == 1


def test_a_node_that_restarted_ends_the_copies(single: ServedCluster, near: Client) -> None:
    near.set("k", 1)
    wait_until(lambda: is_near(near), "it is kept")
    delete_unnoticed(single)
    node = single["n1"]  # like a new process, it knows no earlier subscription
    node.script(Kind.NEAR_LEASE, lambda request: node.answer(replace(request, fields=NearLease(0))))
    wait_until(lambda: near.get("k") is None, "the copy is gone")


@pytest.mark.alone
def test_copies_end_when_their_node_stops_granting_leases(
    single: ServedCluster, near: Client
) -> None:
    near.set("k", 1)
    wait_until(lambda: is_near(near), "it is kept")
    with single.lock:
        single["n1"].script(Kind.NEAR_LEASE, lambda _: None)
        delete_unnoticed(single)
    silent = last = time.monotonic()

    def is_gone() -> bool:
        nonlocal last
        asked = time.monotonic()
        if near.get("k") is None:
            return True
        last = asked
        return False

    wait_until(is_gone, "the copy is gone")
    assert last - silent < NEAR_LEASE_S


def test_a_lost_connection_ends_the_copies(single: ServedCluster, near: Client) -> None:
    near.set("k", 1)
    wait_until(lambda: is_near(near), "it is kept")
    single.kill("n1")
    wait_until(lambda: near.stats().near_resets > 0, "the copies are dropped")


def test_a_client_that_does_not_read_asks_for_no_lease(
    single: ServedCluster, near: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.cluster.near_cache.feed.IDLE_S", 0.3)
    near.set("k", 1)
    wait_until(lambda: is_near(near), "it is kept")
    asked = single["n1"].asked

    def is_quiet() -> bool:
        before = len(asked(Kind.NEAR_LEASE))
        time.sleep(4 * RENEW_S)
        return len(asked(Kind.NEAR_LEASE)) == before

    wait_until(is_quiet, "it asks no more")
    wait_until(lambda: is_near(near), "it is kept again")


def test_the_audit_finds_a_copy_that_outlived_a_write(single: ServedCluster, near: Client) -> None:
    """The node reports no change, which is a bug; the near cache's audit finds the change."""
    hide_changes(single["n1"])
    near.set("k", 1)
    wait_until(lambda: is_near(near), "it is kept")
    wait_until(lambda: is_near(near) and near.stats().near_audited > 0, "it was looked at")
    assert near.stats().near_stale == 0
    with Client(single.address, timeout=WAIT_TIMEOUT_S) as other:

        def is_found() -> bool:
            other.set("k", 2)  # again: the copy may just have ended with its lease
            near.get("k")
            return near.stats().near_stale > 0

        wait_until(is_found, "it is found")


@pytest.mark.parametrize("how", ["client", "Django"])
def test_a_pattern_ends_the_copy_of_a_key_that_no_scan_finds(
    single: ServedCluster, how: str
) -> None:
    options = {"near_cache": 10, "timeout": WAIT_TIMEOUT_S, "namespace": "shop"}
    if how == "Django":
        django = pytest.importorskip("tiercluster.contrib.django")
        cache = django.TierclusterCache(single.address, {"OPTIONS": options})
        client, key, delete = cache.client, cache.make_key("key"), cache.delete_pattern
    else:
        client = Client(single.address, **options)
        key, delete = "key", client.delete_pattern
    with closing(asyncio.new_event_loop()) as loop:
        calls = Blocking(loop, SimpleNamespace(delete=delete))
        used = Blocking(loop, client)
        used.set(key, 1)
        wait_until(lambda: used.get(key) and used.stats().near_hits > 0, "it is near")
        delete_unnoticed(single, key, client.namespace.encode())  # as if it had been evicted
        calls.delete("k?y")
        assert used.get(key) is None
        api_of(client).near.close()
        connection_of(client).close()
