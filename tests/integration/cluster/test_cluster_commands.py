"""A real cluster of three processes, driven by the commands that people type."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.decisions import wait_agreed
from tests.harness.traffic import owned_by

STATUS = {"cluster", "version", "leader", "quorum", "repair", "nodes"}
NODE = {"id", "state", "address", "tiers"}
TIER = {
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
EVENT = {"version", "time", "ref", "from", "to", "by", "reason", "evidence"}
LOCATE = {"key", "owner", "preference", "tiers", "version"}


@pytest.mark.parametrize("at", ["n1", "n2", "n3"])
def test_status_has_the_shape_of_the_contract_from_every_member(
    cluster: ClusterUnderTest, at: str
) -> None:
    status = cluster.status(at)
    assert set(status) >= STATUS
    assert status["quorum"] is True
    assert status["leader"] in cluster.ids
    assert [n["id"] for n in status["nodes"]] == cluster.ids
    for node in status["nodes"]:
        assert set(node) >= NODE
        assert node["state"] == "UP"
        assert node["address"] == cluster.address(node["id"])
        assert [set(t) >= TIER for t in node["tiers"]] == [True] * 3
        assert [t["tier"] for t in node["tiers"]] == ["hot", "warm", "cold"]


def test_a_value_set_through_one_member_is_read_through_any(cluster: ClusterUnderTest) -> None:
    def is_everywhere() -> bool:
        """A cache may miss, as it does when a node was silent for a moment."""
        assert cluster.order("set", "greeting", "hello", at="n1").code == 0
        found = [cluster.order("get", "greeting", at=other) for other in cluster.ids]
        assert {result.out for result in found} <= {"hello\n", ""}
        return all(result.code == 0 for result in found)

    wait_until(is_everywhere, "all members find it")


def test_a_deleted_key_is_a_miss_with_exit_code_one(cluster: ClusterUnderTest) -> None:
    assert cluster.order("set", "gone", "1").code == 0
    assert cluster.order("delete", "gone").code == 0
    missed = cluster.order("get", "gone")
    assert missed.code == 1
    assert cluster.order("delete", "gone").code == 4


def test_locate_names_the_owner_that_the_client_computes(cluster: ClusterUnderTest) -> None:
    with cluster.client() as client:
        key = owned_by(client, "n2", 1)[0]
    document = cluster.order("locate", key, "--json").json
    assert set(document) >= LOCATE
    assert document["owner"] == "n2"
    assert document["preference"][0] == "n2"
    assert sorted(document["preference"]) == cluster.ids
    assert document["tiers"] == {"hot": "n2/hot", "warm": "n2/warm", "cold": "n2/cold"}


def test_a_tier_is_drained_explained_and_restored_through_any_member(
    cluster: ClusterUnderTest,
) -> None:
    before = cluster.status()["version"]
    drained = cluster.order("tier", "drain", "n2/cold", "--wait", at="n1")
    assert drained.code == 0, drained.err
    assert cluster.states()["n2/cold"] == "DRAINED"
    again = cluster.order("tier", "drain", "n2/cold", "--wait", at="n2")
    assert again.code == 0, again.err
    restored = cluster.order("tier", "restore", "n2/cold", "--wait", at="n3")
    assert restored.code == 0, restored.err
    assert cluster.states()["n2/cold"] == "UP"

    events = cluster.order("events", "--json", "--since", str(before)).lines
    assert all(set(e) >= EVENT for e in events)
    steps = [e["to"] for e in events if e["ref"] == "n2/cold" and e["version"] > before]
    assert steps == ["DRAINING", "DRAINED", "RECOVERING", "UP"]
    versions = [e["version"] for e in events]
    assert versions == sorted(versions)
    why = cluster.order("tier", "why", "n2/cold")
    assert why.code == 0
    assert "DRAINED" in why.out


def test_every_member_knows_at_once_that_a_test_has_failed_or_healed_a_tier(
    cluster: ClusterUnderTest,
) -> None:
    cluster.fail_tier("n3/hot")
    assert {cluster.states(at)["n3/hot"] for at in cluster.ids} == {"DOWN"}
    cluster.heal_tier("n3/hot")
    assert {cluster.states(at)["n3/hot"] for at in cluster.ids} == {"UP"}


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (("tier", "drain", "n9/cold"), 4),
        (("tier", "drain", "n1/tepid"), 2),
        (("tier", "why", "n9/cold"), 4),
        (("node", "drain", "n9"), 4),
        (("get", "never-set"), 1),
        (("get",), 2),
        (("--cluster", "127.0.0.1:1", "status"), 3),
    ],
)
def test_a_failing_command_exits_with_its_code_and_one_line(
    cluster: ClusterUnderTest, command: tuple[str, ...], code: int
) -> None:
    ended = cluster.cli(*command)
    assert ended.code == code, (ended.out, ended.err)
    if code != 1:
        assert len(ended.err.strip().splitlines()) == 1


def test_all_members_hold_the_same_map(cluster: ClusterUnderTest) -> None:
    assert wait_agreed(cluster).version > 0


def test_a_stopped_cluster_leaves_with_exit_code_zero(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as single:
        assert single.stop("n1") == 0


@pytest.mark.slow
def test_a_tier_returns_when_the_time_of_its_fault_is_over(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path) as cluster, cluster.client(on_error="miss") as client:
        cluster.wait_until_stable()
        assert cluster.order("fault", "inject", "n2/hot", "--kind", "eio", "--for", "3").code == 0

        def has_failed() -> bool:
            client.set_many({f"k{number}": number for number in range(60)})
            return cluster.states()["n2/hot"] != "UP"

        wait_until(has_failed, "n2/hot has failed")
        cluster.wait_state("n2/hot", "UP")
