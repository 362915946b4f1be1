"""Taking tiers and nodes out of service and back, and the progress that is printed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.harness.memory_cluster import failed, joined
from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import StagedCluster, drained, stopped
from tiercluster.tiermap import DiskExcluded, TierRecovered, TierRef, apply


def recovered(ref: str, generation: int) -> TierRecovered:
    return TierRecovered(
        id=f"up-{ref}", by="n2", ref=TierRef.parse(ref), generation=generation, keep=False
    )


def test_a_drain_prints_the_state_and_a_repeated_one_says_already(run: Run) -> None:
    ran = run("tier", "drain", "n2/cold")
    assert (ran.code, ran.err) == (0, "")
    assert ran.out.startswith("n2/cold is DRAINING ")
    again = run("tier", "drain", "n2/cold")
    assert again.code == 0
    assert "already DRAINING" in again.out


@pytest.mark.parametrize("user", ["ж" * 70, "j\udcfcrgen"], ids=["long", "latin-1"])
def test_a_user_of_any_name_can_drain(run: Run, monkeypatch: pytest.MonkeyPatch, user: str) -> None:
    monkeypatch.setenv("LOGNAME", user)
    ran = run("tier", "drain", "n2/cold")
    assert (ran.code, ran.err) == (0, "")


def test_drain_wait_returns_once_the_tier_is_drained(run: Run, cluster: StagedCluster) -> None:
    cluster.later = [drained("n2/cold")]
    ran = run("tier", "drain", "n2/cold", "--wait", "--json")
    assert ran.code == 0
    assert ran.json["tiers"] == [{"ref": "n2/cold", "state": "DRAINED"}]


@pytest.mark.parametrize("left", [0, 65])
def test_drain_wait_warns_of_entries_left_behind(
    run: Run, cluster: StagedCluster, left: int
) -> None:
    cluster.later = [replace(drained("n2/cold"), evidence=(("left_behind", left),))]
    ran = run("tier", "drain", "n2/cold", "--wait")
    assert (ran.code, f"n2/cold left {left} entries behind" in ran.err) == (0, left > 0)


def test_a_wait_that_times_out_exits_5_and_prints_the_state(run: Run) -> None:
    ran = run("tier", "drain", "n2/cold", "--wait", "--timeout", "0")
    assert ran.code == 5
    assert ran.err == "error: not done after 0 s: n2/cold is DRAINING\n"


def test_draining_a_drained_tier_exits_0_also_with_wait(run: Run, cluster: StagedCluster) -> None:
    run("tier", "drain", "n2/cold")
    cluster.commit(drained("n2/cold"))
    ran = run("tier", "drain", "n2/cold", "--wait", "--timeout", "0")
    assert ran.code == 0
    assert "already DRAINED" in ran.out


def test_restore_waits_for_up_through_probes(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(failed("n2/cold"))
    cluster.later = [recovered("n2/cold", 1)]
    ran = run("tier", "restore", "n2/cold", "--wait", "--json")
    assert ran.code == 0
    assert ran.json["tiers"] == [{"ref": "n2/cold", "state": "UP"}]
    assert run("tier", "restore", "n2/cold").out.startswith("n2/cold is already UP")


def test_a_wait_ignores_the_map_of_a_member_that_lags(run: Run, cluster: StagedCluster) -> None:
    before = cluster.map
    cluster.commit(failed("n2/cold"))
    cluster.lagging = [before, before]
    cluster.later = [recovered("n2/cold", 1)]
    ran = run("tier", "restore", "n2/cold", "--wait", "--json")
    assert ran.code == 0
    assert ran.json["version"] == cluster.map.version > before.version + 1


def test_a_star_means_all_tiers_of_the_node(run: Run) -> None:
    tiers = run("tier", "drain", "n2/*", "--json").json["tiers"]
    assert [tier["ref"] for tier in tiers] == ["n2/hot", "n2/warm", "n2/cold"]


def test_node_drain_drains_all_tiers_of_the_node(run: Run, cluster: StagedCluster) -> None:
    run("node", "drain", "n2")
    document = run("node", "list", "--json").json
    assert document[1]["tiers"] == {"hot": "DRAINING", "warm": "DRAINING", "cold": "DRAINING"}


def test_a_node_that_is_down_can_be_removed_and_only_once(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(stopped("n2"))
    assert run("voter", "remove", "n2").code == 0
    assert run("node", "remove", "n2").out.startswith("n2 was removed (state LEFT, ")
    assert run("node", "remove", "n2").out.startswith("n2 was already removed (state LEFT, ")
    assert "n2/hot" not in run("tier", "list").out


def test_why_prints_the_history_with_evidence_newest_last(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(failed("n2/cold"))
    cluster.commit(recovered("n2/cold", 1))
    document = run("tier", "why", "n2/cold", "--json").json
    assert (document["ref"], document["state"], document["generation"]) == ("n2/cold", "UP", 2)
    history = [(e["ref"], e["to"]) for e in document["history"]]
    assert history[-2:] == [("n2/cold", "DOWN"), ("n2/cold", "UP")]
    assert document["history"][-2]["evidence"]["kind"] == "io_error"
    assert all(event["ref"] in ("n2", "n2/cold") for event in document["history"])
    assert "kind=io_error" in run("tier", "why", "n2/cold").out


@pytest.mark.parametrize(("ok", "code"), [(True, 0), (False, 1)])
def test_the_exit_code_of_probe_follows_its_result(
    run: Run, cluster: StagedCluster, ok: bool, code: int
) -> None:
    failure = {"failure": "" if ok else "io_error", "detail": "" if ok else "EIO"}
    cluster.probe_answer = {"ok": ok, "took_ms": 4.0, **failure}
    ran = run("tier", "probe", "n2/cold", "--json")
    assert ran.code == code
    assert ran.json["ok"] is ok
    assert ran.json["ref"] == "n2/cold"
    assert ("io_error: EIO" in run("tier", "probe", "n2/cold").out) is not ok


def test_faults_reach_the_tier_they_are_meant_for(run: Run, cluster: StagedCluster) -> None:
    slow = ("--kind", "slow", "--ms", "400", "--rate", "0.5")
    run("fault", "inject", "n2/cold", *slow)
    run("fault", "inject", "n2/cold", *slow, "--for", "1.5")
    run("fault", "clear", "n2/cold")
    assert cluster.faults == [
        ("n2", "cold", "slow", 400.0, 0.5, 0.0),
        ("n2", "cold", "slow", 400.0, 0.5, 1500.0),
        ("n2", "cold", "", 0.0, 0.0, 0.0),
    ]


@pytest.mark.parametrize("command", [("tier", "restore", "n3/hot"), ("node", "restore", "n3")])
@pytest.mark.parametrize("more", [(), ("--wait",)])
def test_tiers_of_a_node_that_is_down_cannot_be_restored(
    run: Run, cluster: StagedCluster, command: tuple[str, ...], more: tuple[str, ...]
) -> None:
    cluster.commit(stopped("n3"))
    ran = run(*command, *more)
    assert (ran.code, ran.out) == (1, "")
    assert ran.err == "error: n3 is DOWN: start it to bring its tiers back\n"


def test_why_with_a_star_explains_every_tier(run: Run) -> None:
    documents = run("tier", "why", "n2/*", "--json").json
    assert [document["ref"] for document in documents] == ["n2/hot", "n2/warm", "n2/cold"]


def test_a_cleared_fault_is_printed_as_json(run: Run) -> None:
    assert run("fault", "clear", "n2/cold", "--json").json == [{"ref": "n2/cold", "kind": None}]


def test_a_dry_run_changes_nothing_and_exits_as_the_drain_would(
    run: Run, cluster: StagedCluster
) -> None:
    run("tier", "drain", "n1/cold")
    before, dry_run = cluster.map, ("tier", "drain", "n2/cold", "--dry-run", "--json")
    refused, forced = run(*dry_run), run(*dry_run, "--force")
    assert (refused.code, forced.code, cluster.map) == (6, 0, before)
    assert refused.json != forced.json


def test_a_dry_run_shows_what_would_move_and_the_share_of_hits(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.said["n2"] = {"counters": {"remote_hits": 30, "misses": 500}}  # and 30 hits a tier
    assert run("tier", "drain", "n2/warm", "--dry-run").out.splitlines() == [
        "dry run: n2/warm has 10 entries (2.0 KiB); they would go to n2/cold",
        "n2/warm has answered 25.0% of the hits of n2 since that node started",
    ]
    assert run("tier", "drain", "n2/cold", "--dry-run").out.splitlines()[1] == (
        "the drain would also copy values that n2 has in memory, which are not counted above"
    )
    assert run("tier", "drain", "n2/cold", "--dry-run", "--json").json == {
        "ref": "n2/cold",
        "refused": None,
        "entries": 10,
        "bytes": 2048,
        "goes_to": "other nodes, which would store them instead",
        "share_of_hits": 0.25,
    }


def test_why_and_status_tell_that_a_disk_has_left_the_placement(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.commit(failed("n2/cold"))
    cluster.commit(DiskExcluded(id="out", by="n2", node="n2", incarnation="n2-a"))
    said = run("tier", "why", "n2/cold").out
    assert f"since version {cluster.map.version}: other nodes store its values" in said
    assert "for too long, or too often: other nodes now store its values instead" in said
    assert run("tier", "why", "n2/cold", "--json").json["unplaced_in"] == cluster.map.version
    assert "n2/cold is out of service, so other" in run("status", "--wait", "--timeout", "1").out


def test_a_dry_run_invents_no_figures(run: Run, cluster: StagedCluster) -> None:
    cluster.said["n1"], cluster.silent = {"tiers": []}, {"n2"}
    for ref, said in (("n1/hot", "n1 has had no hits"), ("n2/hot", "n2 is not responding")):
        assert said in run("tier", "drain", ref, "--dry-run").out
        assert run("tier", "drain", ref, "--dry-run", "--json").json["share_of_hits"] is None


def test_a_dry_run_says_that_it_would_be_refused(run: Run) -> None:
    run("tier", "drain", "n1/cold")
    ran = run("tier", "drain", "n2/cold", "--dry-run")
    assert ran.code == 6
    assert "would refuse the drain: refused by a safety check" in ran.out
    assert run("tier", "drain", "n2/*", "--dry-run").code == 2


def test_a_node_that_only_an_old_map_knows_is_not_found(run: Run, cluster: StagedCluster) -> None:
    assert run("node", "restore", "n9").err.startswith("error: no node n9")
    cluster.lagging = [apply(cluster.state, joined("n9")).map]
    ran = run("node", "restore", "n9")
    assert (ran.code, ran.err.startswith("error: no node n9")) == (4, True)
