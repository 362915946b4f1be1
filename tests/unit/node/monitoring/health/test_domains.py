"""What is said of copies and voters that share a host or a zone."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.cluster.protocol.placed_maps import changed, map_of, without
from tiercluster.cli.admin.check import Limits, PluginLevel, assess_cluster
from tiercluster.cli.admin.doctor import diagnose_cluster
from tiercluster.cli.admin.status import notes
from tiercluster.node.monitoring.health.findings import awaited, findings
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import ON_ETCD, NodeState, TierMap

from .statuses import WELL

SIX = "a/h1 b/h2 c/h3 a/h4 b/h5 c/h6"


def cluster(places: str, voters: str = "n0 n1 n2", replicas: int = 2) -> TierMap:
    return changed(map_of(places, replicas), *voters.split(), raft="a:2")


def view_of(tier_map: TierMap) -> View:
    status = replace(WELL, version=tier_map.version)
    return View(tier_map, {m.id: status for m in tier_map.members if m.state is NodeState.UP})


def said(tier_map: TierMap) -> str:
    return " | ".join(
        f"{finding.text}; {finding.advice}" for finding in findings(view_of(tier_map))
    )


@pytest.mark.parametrize("places", [SIX, "/h1 /h2 /h3 /h1 /h2 /h3", "/ / /", "a/ b/ c/ a/"])
def test_nothing_is_said_if_any_domain_may_be_lost(places: str) -> None:
    assert said(cluster(places)) == ""


def test_a_cluster_on_one_machine_is_told_so_and_fails_no_command() -> None:
    view = view_of(cluster("/h1 /h1 /h1"))
    lines = [line for line in diagnose_cluster(view, (), 0.0) if line.level != "ok"]
    assert [(line.level, line.text) for line in lines] == [
        ("warn", "all replicas of 1,024 slots (groups of keys) are on host h1"),
        ("warn", "3 of 3 voters are on host h1: if that host fails, the cluster loses its quorum"),
    ]
    assert assess_cluster(view, Limits(0, 2)).level is PluginLevel.OK
    assert awaited(view) == []
    assert notes(view) == []


def test_on_etcd_the_grantors_are_judged_like_voters() -> None:
    def of(places: str) -> str:
        return said(changed(map_of(places, 2), "n0", "n1", "n2", raft=ON_ETCD, grants_leases=True))

    assert (
        "2 of 3 nodes that detect failures are on host h1: "
        "if that host fails, the cluster loses its quorum"
    ) in of("/h1 /h1 /h2")
    assert of("/h1 /h2 /h3") == ""


def test_hosts_of_one_zone_share_that() -> None:
    assert "all replicas of 1,024 slots (groups of keys) are in zone a" in said(
        cluster("a/h1 a/h2 a/h3")
    )


def test_copies_share_a_host_while_the_other_one_is_down() -> None:
    tier_map = without(cluster("/h1 /h1 /h2 /h2", "n0"), "n2", "n3")
    assert "all replicas of 1,024 slots (groups of keys) are on host h1" in said(tier_map)


def test_without_replicas_no_copies_share_anything() -> None:
    assert said(cluster("/h1 /h1 /h1", "n0", replicas=1)) == ""


def test_a_vote_is_to_move_from_a_crowded_zone_to_one_without() -> None:
    assert said(cluster(SIX, "n0 n1 n3")) == (
        "2 of 3 voters are in zone a: if that zone fails, the cluster loses its quorum; "
        "`tiercluster voter replace n3 n2`"
    )


def test_with_two_zones_no_vote_is_to_move() -> None:
    assert "voter replace" not in said(cluster("a/h1 b/h2 a/h3 b/h4"))


def test_a_dead_voter_is_to_be_replaced_in_its_zone() -> None:
    assert ": run `tiercluster node replace n2 n5`" in said(without(cluster(SIX), "n2"))


def test_no_machine_is_to_get_a_second_vote() -> None:
    tier_map = without(cluster("/h1 /h2 /h3 /h1 /h2 /h3"), "n2", "n5")
    assert "add a node and run `tiercluster node replace n2 NODE`" in said(tier_map)


def test_a_small_zone_beside_a_large_one_is_overloaded() -> None:
    text = said(cluster("a/h1 a/h2 a/h3 b/h4", "n0"))
    assert text.startswith("host h4 holds 2.0 times its share of the replicas")
