"""A delete of many keys during an outage takes exactly those keys, or fails and takes none."""

from __future__ import annotations

import pytest

from tiercluster.errors import TierclusterError, Unavailable
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.catalog.clearing import clear_results
from tiercluster.memoize.catalog.pruning import Pruning
from tiercluster.node.store.ledger.suspended import MAX_PREFIXES
from tiercluster.operations.selectors import EVERYTHING
from tiercluster.procedures import scans

from .staged_absences import MEMORY_BYTES, come_back, judge, leave
from .staged_cluster import SMALL, Cluster, Make

pytestmark = pytest.mark.slow

OUTAGES = {  # the plan, the nodes whose disks fail, and those that crash
    "the only disk": ({"nodes": 1}, "1", ""),
    "a node without replicas": ({"replicas": 1}, "", "2"),
    "a node and a disk": ({}, "3", "2"),
}


def begin(make: Make, outage: str) -> Cluster:
    plan, disks, nodes = OUTAGES[outage]
    cluster = make(voters=1, memory_bytes=MEMORY_BYTES, **plan)
    for prefix, count in (("f{a}", 3), ("g{a}", 3), ("k", 60)):
        cluster.store(prefix, count, SMALL)
    cluster.wait(1.0)
    for node in cluster.named(nodes):
        node.pause()  # so that it cannot make up for the disk
    cluster.fail_disks(disks)
    cluster.wrong()  # reads, by which a node notices the failure of an idle disk
    leave(cluster, nodes, "crash")
    return cluster


def end(cluster: Cluster, outage: str) -> None:
    _, disks, nodes = OUTAGES[outage]
    cluster.heal_disks(disks)
    come_back(cluster, nodes)
    cluster.get_well()
    judge(cluster)


@pytest.mark.parametrize("outage", OUTAGES)
def test_a_pattern_and_a_group_take_only_their_keys(make: Make, outage: str) -> None:
    cluster = begin(make, outage)
    api = cluster.api
    for delete in (scans.delete_pattern(api, "k*7"), scans.delete_group(api, "f{a}", "f{a}2")):
        assert not isinstance(cluster.call(delete), TierclusterError)
    deleted = ["f{a}0", "f{a}1", *(key for key in cluster.values if key.endswith("7"))]
    cluster.values.update(dict.fromkeys(deleted))
    end(cluster, outage)


@pytest.mark.parametrize("outage", OUTAGES)
def test_nothing_returns_after_a_delete_of_everything(make: Make, outage: str) -> None:
    cluster = begin(make, outage)
    assert isinstance(cluster.call(scans.delete_selected(cluster.api, EVERYTHING)), int)
    cluster.values = dict.fromkeys(cluster.values)
    cluster.store("later", 4, SMALL)
    end(cluster, outage)


@pytest.mark.parametrize("outage", OUTAGES)
def test_what_must_list_the_catalog_fails(make: Make, outage: str) -> None:
    cluster = begin(make, outage)
    assert isinstance(cluster.call(Pruning(cluster.api, "f").run(0, is_dry=False)), Unavailable)
    assert isinstance(cluster.call(clear_results(Catalog(cluster.api, "f"))), Unavailable)


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_full_log_refuses_deletes_unless_there_are_replicas(make: Make, replicas: int) -> None:
    cluster = make(voters=1, replicas=replicas)
    groups = (f"{{{number}}}" for number in range(100))
    group = next(name for name in groups if cluster.holders_of(name)[0] == "n2")
    cluster.store(group, 20, SMALL)
    cluster.wait(1.0)
    leave(cluster, "2", "crash")
    for number in range(MAX_PREFIXES):
        assert cluster.call(scans.delete_prefix(cluster.api, f"{group}{number}:")) == 0
    outcome = cluster.call(scans.delete_prefix(cluster.api, f"{group}:"))
    assert isinstance(outcome, TierclusterError) == (replicas == 1)
    come_back(cluster, "2")
    judge(cluster)
