"""`tiercluster stop` says what each node has saved."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import StagedCluster
from tiercluster.cli.admin import stop
from tiercluster.tiermap import NodeSaved, NodeStopped, Tier, TierFailed, TierRef, apply


@pytest.fixture(autouse=True)
def _nodes_never_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stop, "EXIT_S", 0.0)


def will_save(cluster: StagedCluster, **lost: int) -> None:
    for node, count in lost.items():
        mine = cluster.member(node).incarnation
        cluster.later.append(
            NodeSaved(id=node, by=node, node=node, incarnation=mine, entries=9, lost=count)
        )


def test_stop_lists_what_each_node_has_saved(run: Run, cluster: StagedCluster) -> None:
    cluster.down("n3")
    will_save(cluster, n1=0, n2=0)
    ran = run("stop", "--json")
    assert ran.code == 0
    assert [tuple(node.values()) for node in ran.json["nodes"]] == [
        ("n1", 9, 0, ""),
        ("n2", 9, 0, ""),
        ("n3", None, None, "it was DOWN"),
    ]


def test_stop_fails_if_a_node_has_lost_entries(run: Run, cluster: StagedCluster) -> None:
    will_save(cluster, n1=0, n2=4, n3=0)
    ran = run("stop")
    assert ran.code == 1
    assert "not all entries were saved by n2" in ran.err


def test_stop_does_not_claim_a_loss_of_a_node_that_has_not_reported(
    run: Run, cluster: StagedCluster
) -> None:
    will_save(cluster, n1=0, n2=0)
    mine = cluster.member("n3").incarnation
    cluster.later.append(NodeStopped(id="gone", by="n3", node="n3", incarnation=mine))
    ran = run("stop")
    assert ran.code == 1
    assert "no report from n3" in ran.err
    assert "not all entries were saved" not in ran.err


def test_a_stop_that_takes_too_long_names_the_nodes_that_still_save(run: Run) -> None:
    ran = run("stop", "--timeout", "0")
    assert ran.code == 5
    assert "still saving: n1, n2, n3" in ran.err


def test_a_stop_that_may_give_up_a_disk_needs_consent(run: Run, cluster: StagedCluster) -> None:
    for node in "n1", "n2":
        ref = TierRef(node, Tier.COLD)
        failed = TierFailed(id=str(ref), by=node, ref=ref, generation=1, reason="io_error")
        cluster.state = apply(cluster.state, failed)
        cluster.said[node] = {"counters": {"persistent_entries": 5}}
    cluster.state = replace(cluster.state, map=replace(cluster.map, replicas=2))
    ran = run("stop")
    assert (ran.code, cluster.map.is_stopped) == (6, False)
    assert "bring the disk back first" in ran.err
    will_save(cluster, n1=0, n2=0, n3=0)
    assert run("stop", "--yes").code == 0
