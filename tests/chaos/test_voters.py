"""Voters change while clients work, and every answer is checked."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest
from tests.harness.lab.clients import Clients, Load
from tests.harness.lab.verdict import judge

FIRST, LATER = ("c1", "c2"), ("c3", "c4")
LOAD = Load(pause_s=0.03)  # five nodes on one host have enough to do


def working(cluster: ClusterUnderTest, directory: Path, names: tuple[str, ...] = FIRST) -> Clients:
    return Clients(names, LOAD, seed=1, nodes=cluster.addresses, directory=directory)


def order(cluster: ClusterUnderTest, *words: str) -> None:
    done = cluster.order(*words)
    assert done.code == 0, done.err


def change(cluster: ClusterUnderTest, verb: str, node: str) -> None:
    """Each change waits until the cluster has recovered from the last."""
    order(cluster, "voter", verb, node)
    order(cluster, "status", "--wait")


def grow(cluster: ClusterUnderTest, node: str) -> None:
    cluster.join(node)
    change(cluster, "add", node)


@pytest.mark.slow
def test_a_dead_voter_is_replaced_and_then_another_one_may_die(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path) as cluster, working(cluster, tmp_path) as clients:
        cluster.kill("n3")
        cluster.wait_state("n3", "DOWN")
        cluster.join("n4")
        order(cluster, "node", "replace", "n3", "n4")
        order(cluster, "status", "--wait")
        cluster.kill("n1")
        cluster.wait_state("n1", "DOWN")  # which the new voters have decided
    verdict = judge(clients.histories)
    verdict.report("voter_replaced")
    assert verdict.violations == 0, (verdict.examples, verdict.clash)
    assert verdict.lost == 0, verdict.missing


@pytest.mark.slow
def test_voters_grow_from_one_to_five_and_back(tmp_path: Path) -> None:
    """Nothing is lost once there are three nodes, because they keep replicas."""
    with ClusterUnderTest(tmp_path, nodes=1) as cluster:
        with working(cluster, tmp_path) as early:
            grow(cluster, "n2")
            grow(cluster, "n3")
        with working(cluster, tmp_path, LATER) as late:
            grow(cluster, "n4")
            grow(cluster, "n5")
            for node in ("n1", "n2", "n3", "n4"):
                change(cluster, "remove", node)
    verdict = judge([*early.histories, *late.histories])
    verdict.report("voters_grow")
    assert verdict.violations == 0, (verdict.examples, verdict.clash)
    lost = judge(late.histories)
    assert lost.lost == 0, lost.missing
