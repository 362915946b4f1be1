"""Members that stop, come back with their disk or without it, and join."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.decisions import wait_agreed
from tests.harness.ports import free_ports
from tests.harness.process import NodeProcess, environment
from tests.harness.traffic import owned_by


def in_cold(cluster: ClusterUnderTest) -> int:
    (node,) = cluster.status()["nodes"]
    return next(tier["entries"] for tier in node["tiers"] if tier["tier"] == "cold")


def outlives_a_stop(cluster: ClusterUnderTest, values: dict[str, object]) -> bool:
    """Whether everything on the disk survives a clean restart."""
    keys = list(values)
    with cluster.client() as client:
        for start in range(0, len(keys), 100):
            client.set_many({key: values[key] for key in keys[start : start + 100]})
    wait_until(lambda: in_cold(cluster) > 0, "memory is full")  # as the node last reported
    least = in_cold(cluster)
    assert cluster.stop("n1") == 0
    cluster.restart("n1")
    with cluster.client() as client:
        pieces = [client.get_many(keys[start : start + 100]) for start in range(0, len(keys), 100)]
    assert all(piece[key] == values[key] for piece in pieces for key in piece)
    return sum(map(len, pieces)) >= least


@pytest.mark.slow
def test_cold_data_survives_a_clean_restart_and_not_a_crash(tmp_path: Path) -> None:
    """On a busy host a node may not wait for its disk, or a read not for a block."""
    with ClusterUnderTest(tmp_path, nodes=1, sizes={"hot": "1MiB", "warm": "1MiB"}) as cluster:
        values = {f"k{i}": [i, os.urandom(1500)] for i in range(2000)}
        wait_until(lambda: outlives_a_stop(cluster, values), "cold data survives a clean restart")
        cluster.kill("n1")
        cluster.restart("n1")
        with cluster.client() as client:
            assert client.get_many(list(values)) == {}


@pytest.mark.slow
def test_tags_stay_invalidated_when_nodes_die_and_come_back(cluster: ClusterUnderTest) -> None:
    """Each entry has its own tag: some lose the owner of the entry, some that of the tag."""
    keys = [f"tagged{i}" for i in range(60)]
    with cluster.client() as client:
        for key in keys:
            assert client.set(key, key, tags=[f"of {key}"])
        assert client.get_many(keys) == {key: key for key in keys}
        for key in keys[::2]:
            assert client.invalidate_tag(f"of {key}") == 1
        cluster.kill_node("n2")
        assert cluster.states("n1")["n2"] == cluster.states("n3")["n2"] == "DOWN"
        assert set(client.get_many(keys)) <= set(keys[1::2])
        cluster.restart_node("n2")
        found = client.get_many(keys)
        assert set(found) <= set(keys[1::2])
        assert len(found) > 20, "the others have outlived it"


@pytest.mark.slow
def test_a_node_with_a_wiped_disk_rejoins_and_serves(cluster: ClusterUnderTest) -> None:
    assert cluster.order("tier", "drain", "n1/cold", "--wait").code == 0
    cluster.kill("n3")
    cluster.wipe("n3")
    cluster.restart("n3")
    cluster.wait_state("n3", "UP")
    assert cluster.states("n3")["n1/cold"] == "DRAINED"
    wait_agreed(cluster)
    with cluster.client() as client:
        key = owned_by(client, "n3", 1)[0]
        assert client.set(key, 1)
        assert client.get(key) == 1


@pytest.mark.slow
def test_a_non_voter_joins_owns_keys_and_leaves_for_good(cluster: ClusterUnderTest) -> None:
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "tiercluster", "start", "--id", "n4"]
    command += ["--listen", f"127.0.0.1:{port}", "--join", cluster.address("n1")]
    command += ["--data", str(cluster.data("n4"))]
    cluster.data("n4").mkdir()

    def start() -> NodeProcess:
        process = NodeProcess(command, cluster.directory / "n4", environment())
        cluster.processes["n4"] = process
        return process

    non_voter = start()
    non_voter.wait_ready()
    cluster.wait_state("n4", "UP")
    with cluster.client() as client:
        key = owned_by(client, "n4", 1)[0]
        assert client.set(key, "on the non-voter")
        assert client.get(key) == "on the non-voter"
    assert non_voter.stop() == 0
    cluster.wait_state("n4", "DOWN")
    stopped = [e["reason"] for e in cluster.cli("events", "--json").lines if e["ref"] == "n4"]
    assert stopped[-1] == "stopped"
    assert cluster.order("node", "remove", "n4").code == 0
    wait_until(lambda: "n4" not in cluster.cli("node", "list").out, "it is in no list")
    wait_until(lambda: "n4" not in cluster.cli("status").out, "nor in the status")
    refused = start()
    assert refused.wait() == 1
    assert "`tiercluster node restore n4` to let it rejoin" in refused.tail(1)
    assert cluster.order("node", "restore", "n4").code == 0
    start().wait_ready()
    cluster.wait_state("n4", "UP")


@pytest.mark.slow
def test_five_voters_serve_with_two_of_them_gone(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=5) as cluster:
        cluster.kill("n4", "n5")
        cluster.wait_state("n4", "DOWN")
        cluster.wait_state("n5", "DOWN")
        assert cluster.status("n1")["quorum"] is True
        with cluster.client("n1") as client:
            assert client.set_many({f"k{i}": i for i in range(100)}) == []
            assert len(client.get_many([f"k{i}" for i in range(100)])) == 100


@pytest.mark.slow
def test_the_last_node_that_was_removed_can_be_taken_back(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as cluster:
        assert cluster.order("node", "remove", "n1", "--force").code == 0
        assert cluster.order("node", "restore", "n1").code == 0
        with cluster.client() as client:
            wait_until(lambda: client.set("k", 1), "it serves")
