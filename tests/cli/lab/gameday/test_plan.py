"""Game days: refusals, plans, actions and verdicts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from tests import ROOT
from tests.cli.conftest import Run
from tests.cli.staged import NODES, UNREACHABLE, StagedCluster, stopped
from tests.harness.memory_cluster import failed
from tiercluster.cli.lab.gameday.plan import SCENARIOS, make_plan
from tiercluster.cli.lab.gameday.traffic import keys_on, mixed_keys
from tiercluster.cluster.protocol.routing import Router
from tiercluster.node.health.view import View
from tiercluster.values.keys import namespaced_key

from .rehearsal import wish

WITHOUT_QUORUM = {node: {"quorum": False} for node in NODES}


def refused(run: Run, *flags: str) -> str:
    """Return the reason, and check that neither the real run nor the dry run did anything."""
    ran = run("gameday", "--yes", *flags)
    assert (ran.code, ran.out) == (6, "")
    dry = run("gameday", "--dry-run", *flags)
    assert (dry.code, dry.err) == (ran.code, ran.err)
    return ran.err


def test_a_node_without_allow_faults_is_refused(run: Run, cluster: StagedCluster) -> None:
    cluster.said = {"n2": {"allows_faults": False}}
    assert "n2 was started without --allow-faults" in refused(run, "--target", "n2/cold")
    cluster.allows_faults = False
    cluster.said = {}
    assert "no node was started with --allow-faults" in refused(run)
    assert cluster.faults == []


@pytest.mark.parametrize(
    ("trouble", "told"),
    [
        (lambda cluster: cluster.commit(failed("n3/warm")), "n3/warm is DOWN"),
        (lambda cluster: cluster.commit(stopped("n3")), "n3 is DOWN"),
        (lambda cluster: cluster.silent.add("n3"), "n3 is not responding"),
        (lambda cluster: cluster.said.update(WITHOUT_QUORUM), "there is no quorum"),
    ],
)
def test_an_unhealthy_cluster_is_refused(
    run: Run, cluster: StagedCluster, trouble: Callable[[StagedCluster], None], told: str
) -> None:
    trouble(cluster)
    assert told in refused(run, "--target", "n2")
    assert cluster.faults == []


def test_more_than_the_blast_radius_is_refused(run: Run) -> None:
    told = refused(run, "--target", "n1", "--target", "n2")
    assert "n1, n2 are 2 nodes, but the blast radius is 1" in told


def test_a_loss_beyond_the_guards_limit_is_refused(run: Run) -> None:
    two = ("--target", "n1", "--target", "n2", "--blast-radius", "2")
    assert "max_unavailable allows 1" in refused(run, *two)


def test_a_loss_of_the_quorum_is_refused(cluster: StagedCluster) -> None:
    alone = replace(cluster.map, members=cluster.map.members[:2], max_unavailable=1.0)
    view = View(alone, {node: cluster.status(node) for node in ("n1", "n2")})
    with pytest.raises(Exception, match="1 of 2 voters would be left, which is not a quorum"):
        make_plan(view, wish("freeze", "n2"))


def test_a_plan_that_writes_more_than_fill_allows_is_refused(
    run: Run, cluster: StagedCluster
) -> None:
    assert "must be written to n2" in refused(run, "--target", "n2/cold", "--fill", "1MiB")
    assert run("gameday", "--dry-run", "--target", "n2/hot", "--fill", "1MiB").code == 0


@pytest.mark.parametrize("given", [None, b"n\n", b"\n"])
def test_without_a_yes_nothing_is_touched(
    run: Run, cluster: StagedCluster, given: bytes | None
) -> None:
    ran = run("gameday", stdin=given)
    assert ran.code == 6
    assert "nothing was changed" in ran.err
    assert cluster.faults == []


def test_no_reachable_member_exits_3(run: Run, cluster: StagedCluster) -> None:
    cluster.trouble = UNREACHABLE
    assert run("gameday", "--yes").code == 3


@pytest.mark.parametrize(
    ("flags", "code"),
    [
        (("--target", "n9"), 4),
        (("--target", "n2/cool"), 2),
        (("--target", "n2/cold", "--scenario", "kill"), 2),
        (("--scenario", "fire"), 2),
        (("--duration", "0"), 2),
        (("--duration", "61"), 2),
        (("--duration", "nan"), 2),
        (("--blast-radius", "0"), 2),
        (("--fill", "much"), 2),
    ],
)
def test_wrong_usage_is_reported_in_one_line(run: Run, flags: tuple[str, ...], code: int) -> None:
    ran = run("gameday", "--yes", *flags)
    assert (ran.code, ran.out) == (code, "")
    assert ran.err.count("\n") == 1


def test_a_dry_run_prints_the_plan_and_does_nothing(run: Run, cluster: StagedCluster) -> None:
    ran = run("gameday", "--dry-run", "--scenario", "all", "--target", "n2")
    assert (ran.code, ran.err) == (0, "")
    assert "blast radius 1 node of 3" in ran.out
    assert "affected     n2" in ran.out
    assert "unaffected   n1, n3" in ran.out
    assert all(f"  {name} " in ran.out for name in SCENARIOS)
    assert cluster.faults == []


def test_a_dry_run_prints_the_plan_as_json(run: Run) -> None:
    flags = ("--scenario", "eio", "--scenario", "freeze", "--target", "n2", "--duration", "3")
    document = run("gameday", "--dry-run", "--json", *flags).json
    assert document["scenarios"] == [
        {"scenario": "eio", "targets": ["n2/cold"]},
        {"scenario": "freeze", "targets": ["n2"]},
    ]
    assert (document["touched"], document["not_touched"]) == (["n2"], ["n1", "n3"])
    assert (document["duration_s"], document["blast_radius"]) == (3.0, 1)
    assert document["fill_bytes"] == {"n2": 2 * (2**20 - 2048) + 32 * 2**10}


def test_scenario_all_on_a_tier_means_all_tier_faults(run: Run) -> None:
    document = run("gameday", "--dry-run", "--json", "--scenario", "all", "--target", "n2/hot").json
    names = {scenario["scenario"] for scenario in document["scenarios"]}
    assert names == {name for name, scenario in SCENARIOS.items() if not scenario.of_node}
    assert document["fill_bytes"] == {}


def test_the_default_target_allows_faults_and_is_not_the_leader(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.said = {"n2": {"allows_faults": False}}
    assert run("gameday", "--dry-run", "--json").json["touched"] == ["n3"]
    cluster.said = {"n2": {"allows_faults": False}, "n3": {"allows_faults": False}}
    assert run("gameday", "--dry-run", "--json").json["touched"] == ["n1"]


def test_generated_keys_belong_to_the_named_nodes(cluster: StagedCluster) -> None:
    router = Router(cluster.map)

    def owner(key: str) -> str | None:
        return router.owner_of(namespaced_key(b"space", key.encode()))

    keys = keys_on(cluster.map, "space", "k", ("n2",))
    assert {owner(next(keys)) for _ in range(50)} == {"n2"}
    mixed = mixed_keys(cluster.map, "space", "k", ("n2",), 40)
    assert len(set(mixed)) == 40
    assert {owner(key) for key in mixed[:20]} == {"n2"}


def test_the_docs_name_every_scenario() -> None:
    page = (ROOT / "docs" / "gameday.md").read_text()
    assert [name for name in SCENARIOS if f"`{name}`" not in page] == []


def test_a_node_with_two_targets_is_filled_for_the_lower_one(cluster: StagedCluster) -> None:
    view = View(cluster.map, {node: cluster.status(node) for node in NODES})
    both = make_plan(view, wish("corrupt", "n2/cold", "n2/warm"))
    assert both.fill == make_plan(view, wish("corrupt", "n2/cold")).fill
