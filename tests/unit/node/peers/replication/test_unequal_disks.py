"""A disk that has no room for its second copies costs no value that another disk has."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.engines_world import Cluster
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.settings import MiB
from tiercluster.node.store.ledger.ledger_table import address_of_row
from tiercluster.tiermap import NodeState

from .persistent_values import HOUR, SIZE, named, total, write


def missing(cluster: Cluster, names: list[bytes]) -> list[bytes]:
    cluster.run_until_stable()
    return [name for name in names if not cluster.get(name)]


def one_large_disk() -> Cluster:
    cluster = Cluster(cold=MiB, n1=4 * MiB)
    cluster.change("n1", weight=4.0)
    cluster.run_until_stable()
    return cluster


def test_a_large_disk_keeps_what_small_ones_evict() -> None:
    cluster = one_large_disk()
    names = write(cluster, named("costly", 58), HOUR)
    assert total(cluster, "evicted")
    for name in names:  # as in a commit that has not been reported yet
        cluster["n2"].shard.store.forget(name, slot_of(name))
    assert missing(cluster, names) == []


def test_a_read_that_meets_the_first_eviction_of_a_small_disk_asks_the_large_one() -> None:
    cluster = one_large_disk()
    (name,) = write(cluster, cluster.keys_of("n2", "n1"), HOUR)
    store = cluster["n2"].shard.store
    slot = slot_of(name)
    store.hot_index.remove(name, slot)
    found = store.ledger_index.find(name, slot)
    assert found
    store.ledger_index.is_evicting = True
    store.discard(slot, address_of_row(found[0]))
    assert cluster.get(name)


def test_an_owner_asks_for_a_value_that_was_too_large_for_its_ledger() -> None:
    cluster = Cluster()
    (name,) = write(cluster, cluster.keys_of("n2", "n1"), HOUR)
    store = cluster["n2"].shard.store
    store.budget.largest = SIZE // 2
    store.forget(name, slot_of(name))
    store.completeness.mark_incomplete((slot_of(name),))
    cluster.run_until_stable()
    store.forget(name, slot_of(name))  # as the log does
    assert cluster.get(name)


@pytest.mark.slow
def test_a_small_disk_that_returns_evicts_nothing_costly() -> None:
    cluster = one_large_disk()
    cluster.change("n3", state=NodeState.DOWN)
    names = write(cluster, named("costly", 50), HOUR)
    cluster.change("n3", state=NodeState.UP, incarnation="n3#2", backfilling=True)
    assert missing(cluster, names) == []
    assert cluster["n3"].counter("copies_declined")


@pytest.mark.slow
def test_a_third_node_evicts_nothing_costly_from_two_full_ones() -> None:
    cluster = Cluster(cold=MiB)
    cluster.change("n3", state=NodeState.LEFT)
    cluster.run_until_stable()
    names = write(cluster, named("costly", 40), HOUR)
    evicted = missing(cluster, names)
    cluster.map = replace(cluster.map, old_ring=cluster.map.ring)
    cluster.change("n3", state=NodeState.UP, incarnation="n3#2", backfilling=True)
    cluster.run_until_stable()
    cluster.map = replace(cluster.map, old_ring=())
    cluster.change("n3", backfilling=False)
    assert missing(cluster, names) == evicted
