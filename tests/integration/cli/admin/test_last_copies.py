"""All commands go by one count of costly values with too few copies."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.harness.memory_cluster import failed, joined
from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import StagedCluster, stopped
from tiercluster.tiermap import HandedOver

LAST = {"values_at_risk": 12, "last_copies": 12, "last_copy_bytes": 1000}
FIGURE = "12 expensive or frequently read values"


def stage(cluster: StagedCluster, n2: int, n3: int, replicas: int = 2, **more: int) -> None:
    """n1 has last copies, and the others so many spare bytes."""
    cluster.state = replace(cluster.state, map=replace(cluster.map, replicas=replicas))
    counters = {"n1": LAST | more, "n2": {"spare_bytes": n2}, "n3": {"spare_bytes": n3}}
    cluster.said = {node: {"counters": its} for node, its in counters.items()}


def test_the_commands_that_judge_show_the_same_figure(run: Run, cluster: StagedCluster) -> None:
    stage(cluster, 0, 0)
    text = f"n1 has {FIGURE} with too few copies"
    waited, checked = run("status", "--wait", "--timeout", "0"), run("check")
    assert (waited.code, checked.code) == (5, 1)
    assert all(text in said for said in (waited.err, checked.out, run("doctor").out))
    assert "increase --cold" in waited.err
    assert " values_at_risk=12 " in checked.out


@pytest.mark.parametrize(
    ("line", "spare", "replicas", "refusal"),
    [
        ("tier drain n1/cold", (400, 400), 2, "evict equally valuable ones"),
        ("tier drain n1/cold --dry-run", (400, 400), 2, "evict equally valuable ones"),
        ("tier drain n1/cold", (0, 1000), 2, ""),
        ("tier drain n1/hot", (0, 0), 2, ""),
        ("tier drain n2/cold", (0, 0), 2, ""),
        ("node drain n1", (0, 0), 2, "evict equally valuable ones"),
        ("node drain n1", (0, 1000), 2, "tier drain n1/cold"),
        ("node drain n1", (1000, 1000), 2, ""),
        ("node drain n1", (500, 500), 1, ""),
        ("node drain n1", (400, 9000), 1, "evict equally valuable ones"),
    ],
)
def test_a_drain_is_refused_unless_other_disks_have_room_for_its_last_copies(
    run: Run, cluster: StagedCluster, line: str, spare: tuple[int, int], replicas: int, refusal: str
) -> None:
    stage(cluster, *spare, replicas)
    before, ran = cluster.map, run(*line.split())
    assert (ran.code, cluster.map is before) == ((6, True) if refusal else (0, False))
    assert (FIGURE in ran.out + ran.err) is bool(refusal)
    assert refusal in ran.out + ran.err


def test_a_node_drain_is_refused_if_a_value_is_too_large_for_its_other_holder(
    run: Run, cluster: StagedCluster
) -> None:
    stage(cluster, 1000, 1000, rows_too_large=1)
    assert run("node", "drain", "n1").code == 6


def test_the_drain_of_a_failed_disk_with_last_copies_is_refused(
    run: Run, cluster: StagedCluster
) -> None:
    stage(cluster, 1000, 1000, replicas=1)
    cluster.commit(failed("n1/cold"))
    assert "cannot be read now" in run("tier", "drain", "n1/cold").err


def test_the_drain_of_the_only_disk_is_refused(run: Run, cluster: StagedCluster) -> None:
    stage(cluster, 0, 0)
    alone = replace(cluster.map, members=cluster.map.members[:1])
    cluster.state = replace(cluster.state, map=alone)
    assert "no other disk can take over" in run("tier", "drain", "n1/cold").err


@pytest.mark.parametrize(
    ("counters", "code"), [({}, 0), ({"persistent_entries": 1}, 6), ({"parts_held": 1}, 6)]
)
def test_the_only_disk_is_not_drained_with_any_persistent_value(
    run: Run, cluster: StagedCluster, counters: dict[str, int], code: int
) -> None:
    cluster.said = {"n1": {"counters": counters}}
    alone = replace(cluster.map, members=cluster.map.members[:1])
    cluster.state = replace(cluster.state, map=alone)
    assert run("tier", "drain", "n1/cold").code == code


@pytest.mark.parametrize("line", ["tier drain n1/cold", "node drain n1", "node remove n1"])
def test_force_goes_ahead_and_says_what_it_may_lose(
    run: Run, cluster: StagedCluster, line: str
) -> None:
    stage(cluster, 0, 0)
    ran = run(*line.split(), "--force")
    assert ran.code == 0
    assert f"warning: n1 may have the last copy of {FIGURE}" in ran.err


def test_a_removal_that_ends_replication_needs_force_while_values_are_at_risk(
    run: Run, cluster: StagedCluster
) -> None:
    stage(cluster, 0, 0)
    members = tuple(replace(m, raft="") if m.id == "n3" else m for m in cluster.map.members)
    cluster.state = replace(cluster.state, map=replace(cluster.map, members=members))
    cluster.commit(stopped("n3"))
    ran = run("node", "remove", "n3")
    assert (ran.code, FIGURE in ran.err) == (6, True)
    assert run("node", "remove", "n3", "--force").code == 0


def stop_with_last_copies(cluster: StagedCluster) -> None:
    known = cluster.map.version
    handed = HandedOver(
        id="h", by="n2", node="n2", incarnation="n2-a", known_version=known, stops=True
    )
    cluster.commit(replace(handed, keeping=("n2",)))
    cluster.commit(stopped("n2"))


@pytest.mark.parametrize(
    ("line", "non_voter"), [("remove n2", "n2"), ("drain n2", "n2"), ("replace n2 n3", "n3")]
)
def test_a_node_that_stopped_with_last_copies_is_given_up_only_by_force(
    run: Run, cluster: StagedCluster, line: str, non_voter: str
) -> None:
    run("voter", "remove", non_voter)
    stop_with_last_copies(cluster)
    before = cluster.map
    ran = run("node", *line.split())
    assert (ran.code, cluster.map) == (6, before)
    assert "start n2 and drain it" in ran.err
    forced = run("node", "remove", "n2", "--force")
    assert forced.code == 0
    assert "warning: n2 stopped with the last copy" in forced.err


def test_the_map_forgets_the_lack_of_room_once_the_node_is_back(cluster: StagedCluster) -> None:
    stop_with_last_copies(cluster)
    assert cluster.map.members[1].has_found_no_room
    cluster.commit(replace(joined("n2"), id="again", incarnation="n2-b", expected="n2-a"))
    assert not cluster.map.members[1].has_found_no_room


@pytest.mark.parametrize(
    ("spare", "too_large", "is_advised"), [(5000, 0, False), (500, 0, True), (5000, 1, True)]
)
def test_more_disk_is_advised_only_if_room_may_be_lacking(
    run: Run, cluster: StagedCluster, spare: int, too_large: int, is_advised: bool
) -> None:
    stage(cluster, 5000, spare, valuable_bytes=1000, rows_too_large=too_large)
    waited = run("status", "--wait", "--timeout", "0")
    assert (waited.code, "increase --cold" in waited.err) == (5, is_advised)
