"""No command gives up a stopped node's disk before the other nodes have replaced its copies."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.harness.memory_cluster import joined
from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import StagedCluster, stopped
from tiercluster.tiermap import AdminState, NodeState, Rebalanced

LACKING = {"n1": {"counters": {"slots_to_backfill": 100}}}


@pytest.fixture(autouse=True)
def _stop_n4(cluster: StagedCluster) -> None:
    """The non-voter n4 has stopped, and n1 has not copied its slots."""
    cluster.commit(replace(joined("n4"), raft=""))
    cluster.commit(Rebalanced(id="moved", by="n1", known_version=cluster.map.version))
    cluster.state = replace(cluster.state, map=replace(cluster.map, replicas=2))
    cluster.commit(stopped("n4"))
    cluster.said = dict(LACKING)


def has_its_disk(cluster: StagedCluster) -> bool:
    member = cluster.member("n4")
    return member.state is NodeState.DOWN and member.disk.admin is AdminState.IN


@pytest.mark.parametrize(
    "line", ["node drain n4", "tier drain n4/cold", "tier drain n4/cold --dry-run"]
)
def test_a_drain_is_refused_until_the_copies_are_made(
    run: Run, cluster: StagedCluster, line: str
) -> None:
    ran = run(*line.split())
    assert ran.code == 6
    assert "start it and then drain it" in ran.out + ran.err
    assert has_its_disk(cluster)

    cluster.said = {}
    assert run(*line.split()).code == 0


def test_a_removal_waits_for_the_copies(run: Run, cluster: StagedCluster) -> None:
    def copy() -> None:
        assert has_its_disk(cluster)
        cluster.said = {}

    cluster.on_watch = copy
    assert run("node", "remove", "n4").code == 0
    assert (cluster.said, cluster.member("n4").state) == ({}, NodeState.LEFT)


def test_a_removal_that_runs_out_of_time_leaves_the_disk(run: Run, cluster: StagedCluster) -> None:
    ran = run("node", "remove", "n4", "--timeout", "0")
    assert ran.code == 5
    assert "Repeat this command, or start n4" in ran.err
    assert has_its_disk(cluster)


def test_a_removal_waits_for_a_node_that_has_failed_since_the_stop(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.said = {}
    failed = replace(cluster.member("n2"), state=NodeState.DOWN, since_version=1000)
    members = tuple(failed if member.id == "n2" else member for member in cluster.map.members)
    cluster.state = replace(cluster.state, map=replace(cluster.map, members=members))

    ran = run("node", "remove", "n4", "--timeout", "0")
    assert ran.code == 5
    assert "n2 is DOWN" in ran.err


@pytest.mark.parametrize("verb", ["drain", "remove"])
def test_force_does_not_wait(run: Run, cluster: StagedCluster, verb: str) -> None:
    assert run("node", verb, "n4", "--force").code == 0
    assert not has_its_disk(cluster)
