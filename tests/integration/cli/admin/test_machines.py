"""Commands in a cluster of machines with shards: one line, one finding and one name for each."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import StagedCluster, of_machines
from tiercluster.cli.admin.proposals import MAX_REASONS
from tiercluster.cli.admin.status import MAX_EXCEPTIONS, MAX_NOTES
from tiercluster.node.monitoring.health.findings import OF_LAYOUT, findings
from tiercluster.node.monitoring.health.machines import machines, members_named
from tiercluster.tiermap import AdminState, Health, Member, NodeState, Tier, TierMap, TierRecord

DOWN = {"state": NodeState.DOWN, "reason": "unreachable"}
NO_DISK = {
    "tiers": (
        TierRecord(Tier.HOT),
        TierRecord(Tier.WARM),
        TierRecord(Tier.COLD, Health.DOWN, reason="io_error", evidence=(("kind", "io_error"),)),
    )
}


@pytest.fixture
def cluster() -> StagedCluster:
    return of_machines(3, 32)


def change(cluster: StagedCluster, nodes: list[str], fields: dict[str, object]) -> None:
    members = (replace(m, **fields) if m.id in nodes else m for m in cluster.map.members)
    cluster.state = replace(cluster.state, map=replace(cluster.map, members=tuple(members)))


def shards(node: str, count: int = 32) -> list[str]:
    return [node, *(f"{node}.{k}" for k in range(1, count))]


def drained(cluster: StagedCluster) -> set[str]:
    return {ref.node for ref, record in cluster.map.refs() if record.admin is not AdminState.IN}


def texts(cluster: StagedCluster) -> list[str]:
    return [finding.text for finding in findings(cluster.view()) if finding.kind not in OF_LAYOUT]


@pytest.mark.slow
def test_status_has_a_line_for_each_machine_with_its_zone_and_sums(run: Run) -> None:
    lines = run("status").out.splitlines()
    assert len(lines) == 7
    assert lines[4].split()[:6] == ["n2", "z2", "UP", "32/32", "96/96", "960"]
    assert max(map(len, lines)) <= 80
    assert run("status", "n2").out.count("/cold") == 32
    node = run("status", "--json").json["nodes"][0]
    assert (node["id"], node["host"], node["zone"]) == ("n1", "h1", "z1")


@pytest.mark.slow
def test_a_dead_machine_is_one_finding_and_one_line(run: Run, cluster: StagedCluster) -> None:
    change(cluster, shards("n2"), DOWN)
    assert texts(cluster) == ["n2 (all 32 shards) is DOWN: unreachable"]
    assert "n2.1" not in run("status").out + run("doctor").out
    assert "tiers_out=96" in run("check").out


@pytest.mark.slow
def test_a_dead_disk_is_one_finding_that_names_its_shards(run: Run, cluster: StagedCluster) -> None:
    change(cluster, shards("n3")[1::4], NO_DISK)
    (text,) = texts(cluster)
    assert text.startswith("n3/cold (8 of 32 shards: n3.1, n3.5, n3.9, and 5 more) is DOWN: I/O")
    out = run("status").out
    assert "88/96" in out
    assert sum(line.startswith("n3.") for line in out.splitlines()) == 8


def test_the_first_member_is_not_taken_for_its_machine(cluster: StagedCluster) -> None:
    change(cluster, ["n2"], DOWN)
    assert texts(cluster) == ["n2 (1 of 32 shards: n2) is DOWN: unreachable"]


def test_the_figures_of_one_shard_are_not_given_as_those_of_all(cluster: StagedCluster) -> None:
    cluster.said = {f"n1.{k}": {"counters": {"slots_to_backfill": k}} for k in (2, 3)}
    assert texts(cluster)[0].startswith(
        "n1 (2 of 32 shards: n1.2, n1.3), for example: n1.2 is missing"
    )


@pytest.mark.slow
def test_status_limits_its_notes_and_the_tiers_that_it_lists(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.state = of_machines(20, 3).state
    change(cluster, [m.id for m in cluster.map.members if "." in m.id], NO_DISK)
    out = run("status").out
    assert f"\nand {20 - MAX_NOTES} more\n" in out
    assert f"\nand {40 - MAX_EXCEPTIONS} more;" in out


@pytest.mark.slow
@pytest.mark.parametrize("name", ["n1", "h1"])
def test_a_machine_is_drained_and_restored_in_one_decision_by_its_id_or_its_host(
    run: Run, cluster: StagedCluster, name: str
) -> None:
    version = cluster.map.version
    ran = run("node", "drain", name)
    assert (ran.code, ran.err, len(ran.out.splitlines())) == (0, "", 1)
    assert (drained(cluster), cluster.map.version) == (set(shards("n1")), version + 1)
    assert len(run("node", "drain", name, "--json").json["tiers"]) == 96
    assert len(run("node", "drain", name, "--wait", "--timeout", "0").err) < 200
    assert run("node", "restore", name).code == 0
    assert not drained(cluster)


def test_a_drain_that_the_guard_refuses_drains_no_shard(run: Run, cluster: StagedCluster) -> None:
    change(cluster, ["n2.5"], NO_DISK)
    assert run("node", "drain", "n1").code == 6
    assert not drained(cluster)


@pytest.mark.parametrize("line", ["node drain n1.7", "tier drain n1/*"])
def test_who_drains_one_shard_is_told_not_to_turn_the_machine_off(
    run: Run, cluster: StagedCluster, line: str
) -> None:
    ran = run(*line.split())
    assert (ran.code, len(drained(cluster))) == (0, 1)
    assert "run `tiercluster node drain n1` before you turn the machine off" in ran.err


def test_a_machine_is_removed_only_as_a_whole(run: Run, cluster: StagedCluster) -> None:
    cluster.state = of_machines(4, 3).state
    change(cluster, ["n4", "n4.1"], DOWN)
    assert run("node", "remove", "n4").code == 6
    assert len(cluster.map.present) == 12
    change(cluster, ["n4.2"], DOWN)
    assert run("node", "remove", "n4", "--json").json["members"] == shards("n4", 3)
    assert len(cluster.map.present) == 9


def map_of(*places: str) -> TierMap:
    """Each is ID@HOST."""
    members = (Member(node, "a:1", host=host) for node, host in (p.split("@") for p in places))
    return TierMap(members=tuple(members))


@pytest.mark.parametrize(
    ("places", "names"),
    [
        ("n1@h n2@h n3@h", "n1 n2 n3"),
        ("n1@h n1.1@h n2@h", "n1 n2"),
        ("a@h1 b@h1 c@h2", "h1 c"),
        ("10.0.0.1@h 10.0.0.2@h", "10.0.0.1 10.0.0.2"),
        ("n1@h1 n1.1@h2", "n1 n1.1"),
        ("n1@ n1.1@", "n1 n1.1"),
    ],
)
def test_members_are_grouped_by_host_unless_all_share_one(places: str, names: str) -> None:
    assert [machine.name for machine in machines(map_of(*places.split()))] == names.split()


def test_shards_that_a_machine_once_had_do_not_come_back_with_it() -> None:
    left = zip(map_of("n1@h", "n1.1@h", "n1.2@h").members, (9, 9, 4), strict=True)
    members = (replace(m, state=NodeState.LEFT, since_version=at) for m, at in left)
    assert [m.id for m in members_named(TierMap(members=tuple(members)), "n1")] == ["n1", "n1.1"]


def test_a_command_that_waits_names_only_the_first_reasons(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.state = of_machines(20, 1).state
    cluster.said = {m.id: {"counters": {"slots_to_backfill": 7}} for m in cluster.map.members}
    ran = run("status", "--wait", "--timeout", "0")
    assert (ran.code, ran.err.count("is missing replicas")) == (5, MAX_REASONS)
    assert f"; and {20 - MAX_REASONS} more" in ran.err
