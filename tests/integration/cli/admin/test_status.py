"""`status` and `tier list`: the table, its notes and its JSON, also when nodes do not answer."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.harness.memory_cluster import failed, joined
from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import StagedCluster, stopped

TIER_FIELDS = {
    "ref",
    "tier",
    "state",
    "generation",
    "entries",
    "bytes",
    "capacity_bytes",
    "hits",
    "misses",
}


def test_status_prints_the_findings_that_the_table_does_not_show(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.said = {
        "n1": {"digest_mismatches": 2},
        "n2": {"serving": False, "serving_reason": "no lease"},
        "n3": {"quorum": False, "map_age_s": 5},
    }
    lines = run("status").out.splitlines()
    assert "n1 found 2 mismatches with another member's state" in lines
    assert "n2 is not serving keys: no lease" in lines
    assert "n3 sees no quorum; its map is 5.0 s old; it keeps serving, because " in "\n".join(lines)


@pytest.mark.parametrize("flags", [(), ("--json",)])
def test_without_a_quorum_status_exits_3_and_counts_only_members_that_answer(
    run: Run, cluster: StagedCluster, flags: tuple[str, ...]
) -> None:
    """Nobody can take the others out of the map, where they are UP."""
    cluster.said, cluster.silent = {"n1": {"quorum": False}}, {"n2", "n3"}
    ran = run("status", *flags)
    assert ran.code == 3
    assert "nodes 1/3 UP" in ran.out if not flags else ran.json["quorum"] is False


def test_status_says_what_a_node_without_a_quorum_does(run: Run, cluster: StagedCluster) -> None:
    cluster.said = {"n3": {"quorum": False, "is_in_minority": True}}
    assert "it refuses all requests" in run("status").out


def test_status_shows_how_much_a_node_has_yet_to_copy(run: Run, cluster: StagedCluster) -> None:
    cluster.said = {
        "n1": {"counters": {"slots_kept": 1000, "slots_to_backfill": 100}},
        "n2": {"counters": {"slots_kept": 600, "slots_to_backfill": 402}, "serving": False},
        "n3": {"counters": {"copies_stale": 2}},
    }
    members = [
        replace(m, backfilling=m.id == "n2", out_of_sync=("n1",) * (m.id == "n3"))
        for m in cluster.map.members
    ]
    cluster.state = replace(cluster.state, map=replace(cluster.map, members=tuple(members)))
    out = run("status").out
    assert "n1 is missing replicas of 100 slots, and is copying them (90% done)" in out
    assert "is missing replicas of 100 slots" in run("doctor").out
    assert "n2 is syncing (33% done) and is not serving keys yet" in out
    assert "n2 is not serving keys: " not in out
    assert "n3 is not replicating the keys of n1 yet" in out
    assert "n3 found 2 replicas older than the owner's entry; this is a bug" in out


def test_status_json_has_the_shape_of_the_contract(run: Run, cluster: StagedCluster) -> None:
    document = run("status", "--json").json
    assert set(document) == {"cluster", "version", "leader", "quorum", "repair", "nodes"}
    assert (document["cluster"], document["leader"], document["quorum"]) == ("c1", "n1", True)
    assert document["version"] == cluster.map.version
    assert [node["id"] for node in document["nodes"]] == ["n1", "n2", "n3"]
    node = document["nodes"][1]
    assert set(node) == {"id", "state", "address", "host", "zone", "release", "tiers"}
    assert [tier["ref"] for tier in node["tiers"]] == ["n2/hot", "n2/warm", "n2/cold"]
    assert set(node["tiers"][0]) == TIER_FIELDS
    assert node["tiers"][0]["hits"] == 30


def test_tier_list_json_adds_reason_and_version(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(failed("n2/cold"))
    tiers = {tier["ref"]: tier for tier in run("tier", "list", "--json").json}
    assert len(tiers) == 9
    cold = tiers["n2/cold"]
    assert set(cold) == TIER_FIELDS | {"reason", "since_version"}
    assert (cold["state"], cold["since_version"]) == ("DOWN", cluster.map.version)
    assert "io_error" in cold["reason"]


def test_nodes_that_do_not_answer_show_zeros_and_prove_no_quorum(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.silent = {"n1", "n2", "n3"}
    ran = run("status", "--json")
    assert ran.code == 3
    assert (ran.json["leader"], ran.json["quorum"]) == (None, False)
    assert all(t["entries"] == 0 for node in ran.json["nodes"] for t in node["tiers"])


def test_the_member_with_the_newest_map_says_who_leads(run: Run, cluster: StagedCluster) -> None:
    cluster.said = {
        "n1": {"version": 2, "leader": "n1", "quorum": True},
        "n2": {"version": 9, "leader": "n3", "quorum": True},
    }
    document = run("status", "--json").json
    assert (document["leader"], document["version"]) == ("n3", 9)


def test_without_a_quorum_there_is_no_leader(run: Run, cluster: StagedCluster) -> None:
    cluster.said = {node: {"quorum": False} for node in ("n1", "n2", "n3")}
    document = run("status", "--json").json
    assert (document["leader"], document["quorum"]) == (None, False)
    assert "quorum NO" in run("status").out


def test_of_members_with_the_same_map_one_that_sees_a_quorum_is_believed(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.said = {"n1": {"leader": None, "quorum": False}, "n3": {"leader": None}}
    document = run("status", "--json").json
    assert (document["leader"], document["quorum"]) == ("n1", True)


def test_the_table_says_who_does_not_answer(run: Run, cluster: StagedCluster) -> None:
    cluster.silent = {"n2"}
    ran = run("status")
    assert ran.code == 0
    assert "n2 is not responding at 127.0.0.1:7702, although it is UP in the map" in ran.out
    assert "75.0%" in ran.out


def test_tiers_of_a_node_that_is_down_are_shown_down(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(stopped("n2"))
    tiers = {tier["ref"]: tier for tier in run("tier", "list", "--json").json}
    assert tiers["n2/hot"]["state"] == "DOWN"
    assert tiers["n2/hot"]["reason"] == "n2 is DOWN: stopped"
    assert tiers["n1/hot"]["state"] == "UP"


def test_the_headline_says_whether_there_is_a_quorum(run: Run, cluster: StagedCluster) -> None:
    assert "quorum yes" in run("status").out
    cluster.said = {node: {"quorum": False} for node in ("n1", "n2", "n3")}
    assert "quorum NO" in run("status").out


def test_a_healthy_cluster_with_a_non_voter_gets_a_plain_table_and_no_advice(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.commit(replace(joined("n4"), raft=""))
    _, blank, headings, *_ = run("status").out.splitlines()
    assert (blank, " ".join(headings.split())) == ("", "REF STATE ENTRIES SIZE CAPACITY HIT RATIO")
