"""The map on a real etcd: the same failures as with Raft, judged by the same promise."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.etcd import ClusterOnEtcd, needs_etcd
from tests.harness.traffic import Outcome, Traffic

pytestmark = needs_etcd

KEYS = [f"k{i}" for i in range(50)]


def is_everywhere(cluster: ClusterUnderTest, ref: str, state: str) -> None:
    for node in cluster.ids:
        cluster.wait_state(ref, state, at=node)


def has_quorum(cluster: ClusterUnderTest, node: str) -> bool:
    with cluster.admin(node) as admin:
        said = admin.status_of(cluster.address(node))
    return bool(said and said.quorum)


def has_hit(traffic: Traffic, since: float) -> bool:
    return any(s.at > since and s.outcome is Outcome.HIT for s in traffic.samples)


def lose_etcd(cluster: ClusterOnEtcd, traffic: Traffic, out_s: float) -> None:
    """The nodes go on, with the promise kept; only decisions wait."""
    cluster.etcd.kill()
    wait_until(lambda: not has_quorum(cluster, "n1"), "n1 tells that etcd is away")
    wait_until(
        lambda: "no quorum" in cluster.cli("check").out.partition(";")[0],
        "all tell it, and none repeats another",
    )
    since = time.monotonic()
    time.sleep(out_s)
    wait_until(lambda: has_hit(traffic, since), "reads find something")
    assert f"etcd cannot be used: {cluster.etcd.address}: " in cluster.cli("status", at="n1").out
    assert traffic.errors == []
    cluster.etcd.start()
    wait_until(lambda: all(has_quorum(cluster, n) for n in cluster.ids), "all reach etcd again")


@pytest.mark.slow
def test_nodes_go_on_while_etcd_is_away_and_decide_once_it_is_back(tmp_path: Path) -> None:
    with ClusterOnEtcd(tmp_path) as cluster:
        cluster.wait_until_stable()
        with Traffic(cluster.addresses, KEYS) as traffic:
            lose_etcd(cluster, traffic, 0.5)
            assert cluster.order("tier", "drain", "n2/warm", "--wait").code == 0
            is_everywhere(cluster, "n2/warm", "DRAINED")
    assert traffic.oracle.is_kept, traffic.oracle.breaches


@pytest.mark.slow
def test_tiers_and_nodes_fail_and_come_back_under_traffic(tmp_path: Path) -> None:
    with ClusterOnEtcd(tmp_path) as cluster:
        cluster.wait_until_stable()
        with Traffic(cluster.addresses, KEYS) as traffic:
            assert cluster.order("fault", "inject", "n2/hot", "--kind", "eio").code == 0
            is_everywhere(cluster, "n2/hot", "DOWN")
            assert cluster.order("fault", "clear", "n2/hot").code == 0
            is_everywhere(cluster, "n2/hot", "UP")
            assert cluster.order("node", "drain", "n3", "--wait").code == 0
            assert cluster.order("node", "restore", "n3", "--wait").code == 0
            cluster.kill("n1")
            cluster.wait_state("n1", "DOWN", at="n2")
            cluster.restart("n1")
            is_everywhere(cluster, "n1", "UP")
            lose_etcd(cluster, traffic, 3.0)
    assert traffic.oracle.is_kept, traffic.oracle.breaches
    assert sum(traffic.oracle.counts.values()) > 1000
