"""What `status` and `doctor` say before, during and after a rolling upgrade."""

from __future__ import annotations

from dataclasses import replace

from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import StagedCluster
from tiercluster import __version__
from tiercluster.tiermap import Release, process_id_for


def upgrade(cluster: StagedCluster, *nodes: str) -> None:
    """Show these nodes with this release. The staged ones name none, like those of 0.2.0."""
    members = tuple(
        replace(member, incarnation=process_id_for(member.id, Release.parse(__version__)))
        if member.id in nodes
        else member
        for member in cluster.map.members
    )
    cluster.state = replace(cluster.state, map=replace(cluster.map, members=members))


def release_checks(run: Run) -> list[tuple[str, str, str]]:
    ran = run("doctor", "--json")
    lines = [line for line in ran.json if line["check"].startswith("release")]
    return [(line["level"], line["check"], line["text"]) for line in lines]


def test_a_mixed_cluster_is_shown_and_not_waited_for(run: Run, cluster: StagedCluster) -> None:
    upgrade(cluster, "n2")
    behind = [f"{node} runs tiercluster 0.2.0, not yet {__version__}" for node in ("n1", "n3")]

    ran = run("status", "--wait", "--timeout=1")
    assert ran.code == 0
    assert ran.out.splitlines()[1:3] == behind
    releases = [node["release"] for node in run("status", "--json").json["nodes"]]
    assert releases == ["0.2.0", __version__, "0.2.0"]
    assert release_checks(run) == [
        ("warn", "release of n1", behind[0]),
        ("warn", "release of n3", behind[1]),
    ]


def test_doctor_says_that_all_nodes_are_older_than_itself(run: Run, cluster: StagedCluster) -> None:
    text = f"this machine has tiercluster {__version__}, but 0.2.0 is the latest on n1, n2, n3"
    assert release_checks(run) == [("warn", "release", text)]
    assert "0.2.0" not in run("status").out


def test_doctor_confirms_a_finished_upgrade(run: Run, cluster: StagedCluster) -> None:
    upgrade(cluster, "n1", "n2", "n3")
    assert release_checks(run) == [("ok", "release", f"{__version__} on all nodes")]
