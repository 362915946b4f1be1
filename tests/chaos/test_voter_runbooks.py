"""What the runbooks say about voters and quorum, each from the state that it describes."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.cluster import CliResult, ClusterUnderTest, wait_until, with_keys
from tests.harness.etcd import ClusterOnEtcd, needs_etcd
from tests.harness.lab.preload import Call, SickDisk
from tests.harness.process import NodeProcess
from tiercluster.common.ports import is_free

from .runbook_steps import KEYS, order, read, survives_the_loss_of, write

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path) as started:
        order(started, "status --wait")
        yield started


def voters(cluster: ClusterUnderTest) -> list[str]:
    with cluster.admin() as admin:
        return [member.id for member in admin.hello().voters]


def recover(cluster: ClusterUnderTest, line: str, at: str | None = None) -> None:
    """It is refused until the quorum has been gone for some seconds."""
    tries: list[CliResult] = []

    def is_taken() -> bool:
        tries.append(cluster.cli("voter", "recover", *line.split(), "--force", at=at))
        return tries[-1].code not in (3, 6)

    wait_until(is_taken, "the recovery is taken")
    assert tries[-1].code == 0, tries[-1].err


# --- A dead voter (`node replace` is in test_voters.py) -------------------------------------------


def test_a_new_machine_takes_the_id_of_a_dead_voter(cluster: ClusterUnderTest) -> None:
    cluster.kill("n3")
    cluster.wipe("n3")
    cluster.move("n3")
    cluster.restart("n3")
    survives_the_loss_of(cluster, "n1")


def test_a_voter_comes_back_with_its_disk_at_another_address(cluster: ClusterUnderTest) -> None:
    """The two that are left have no quorum until they find each other."""
    cluster.kill("n2", "n3")
    cluster.move("n3")
    cluster.restart("n3")
    cluster.wait_state("n2", "DOWN")
    write(cluster, "found")


# --- Change the voters ----------------------------------------------------------------------------


def test_a_vote_is_given_only_once_the_port_can_be_used(tmp_path: Path) -> None:
    with with_keys(tmp_path) as cluster:
        order(cluster, "voter remove n3")
        taken = ("127.0.0.1", cluster.ports["n3"].raft)
        wait_until(lambda: is_free(taken[1]), "n3 has closed its Raft port")
        with socket.create_server(taken):
            assert "cannot listen" in order(cluster, "voter add n3 --timeout 5", code=5).err
        assert voters(cluster) == ["n1", "n2"]
        order(cluster, "voter add n3")
        cluster.kill("n1")
        cluster.wait_state("n1", "DOWN")


class OneSickDisk(ClusterUnderTest):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.data("n3").mkdir(parents=True)
        self.disk = SickDisk(directory / "disk", self.data("n3"))

    def environment(self, node: str) -> dict[str, str]:
        return super().environment(node) | (self.disk.env() if node == "n3" else {})


@pytest.mark.linux
@pytest.mark.skipif(not shutil.which("gcc"), reason="the shim is compiled")
def test_voters_change_beside_a_disk_that_hangs_but_never_rely_on_it(tmp_path: Path) -> None:
    with OneSickDisk(tmp_path) as cluster:
        cluster.join("n4")
        order(cluster, "status --wait")
        order(cluster, "voter remove n4")  # or it would take the vote of n2
        cluster.disk.set(Call.SYNC, delay_s=600.0)
        assert "n3" in order(cluster, "voter remove n2 --timeout 5", code=5).err
        order(cluster, "voter add n4")
        order(cluster, "tier drain n1/warm")
        decided = cluster.status(at="n1")["version"]
        with cluster.admin("n3") as admin:
            wait_until(lambda: admin.hello().version >= decided, "n3 follows the map")
        write(cluster, "beside it")


# --- No quorum ------------------------------------------------------------------------------------


def test_the_missing_voters_are_started_one_of_them_without_its_data(
    cluster: ClusterUnderTest,
) -> None:
    cluster.kill("n2", "n3")
    wait_until(lambda: "start n2, n3" in cluster.cli("doctor").out, "doctor names them")
    assert cluster.cli("tier", "drain", "n1/warm").code == 3
    cluster.wipe("n3")
    cluster.launch("n2", "n3")
    cluster.wait_ready("n2", "n3")
    survives_the_loss_of(cluster, "n1")


def test_writes_go_on_when_most_nodes_die_and_the_voters_have_a_quorum(
    cluster: ClusterUnderTest,
) -> None:
    cluster.join("n4")
    cluster.join("n5")
    cluster.kill("n3", "n4", "n5")
    for node in ("n3", "n4", "n5"):
        cluster.wait_state(node, "DOWN")
    write(cluster, "by two of five")


@needs_etcd
def test_most_nodes_die_while_etcd_has_a_quorum(tmp_path: Path) -> None:
    with ClusterOnEtcd(tmp_path) as cluster:
        cluster.kill("n2", "n3")
        for node in ("n2", "n3"):
            order(cluster, f"node remove {node} --force")
        write(cluster, "by one of three")
        order(cluster, "node restore n2")
        cluster.restart("n2")


# --- Most voters are lost -------------------------------------------------------------------------


def test_the_survivor_keeps_its_cache_and_the_lost_voters_return_with_their_logs(
    cluster: ClusterUnderTest,
) -> None:
    write(cluster, "old")
    with cluster.client() as client:
        places = {key: client.explain(key) for key in KEYS}
        kept = [key for key, at in places.items() if "n1" in (at.owner, *at.copies)]
        cluster.kill("n2", "n3")
        assert cluster.cli("voter", "recover", "n1").code == 6
        recover(cluster, "n1")
        assert client.get_many(KEYS) == dict.fromkeys(kept, "old")
    write(cluster, "new")
    cluster.launch("n2", "n3")
    cluster.wait_ready("n2", "n3")
    for node in ("n2", "n3"):
        cluster.wait_state(node, "UP", at="n1")
    order(cluster, "status --wait")
    assert (voters(cluster), read(cluster)) == (["n1"], dict.fromkeys(KEYS, "new"))
    assert not (cluster.data("n2") / "raft").exists()
    cluster.kill("n2")
    cluster.restart("n2")  # with its --peer, which no longer counts
    for node in ("n2", "n3"):
        order(cluster, f"voter add {node}")
    survives_the_loss_of(cluster, "n1")


def test_a_survivor_that_was_voted_out_recovers_with_forget_and_serves_nothing_old(
    cluster: ClusterUnderTest,
) -> None:
    write(cluster, "old")
    # On connections that were open before the freeze, n1 would later read that it was voted out.
    cluster.kill("n2", "n3")
    cluster.freeze("n1")
    cluster.launch("n2", "n3")
    cluster.wait_ready("n2", "n3")
    cluster.wait_state("n1", "DOWN", at="n2")
    with cluster.client("n2", "n3", "n1") as client:
        assert client.set_many(dict.fromkeys(KEYS, "newer")) == []
        cluster.kill("n2", "n3")
        cluster.thaw("n1")
        cluster.wait_state("n1", "UP", at="n1")
        recover(cluster, "n1 --forget")
        assert client.get_many(KEYS) == {}, "also for a client that knows their last map"


def test_two_nodes_that_were_each_recovered_become_one_cluster(cluster: ClusterUnderTest) -> None:
    cluster.wait_until_stable()
    cluster.kill("n2", "n3")
    recover(cluster, "n1")
    with cluster.client("n1") as first, cluster.admin("n1") as admin:
        first.set("k", "old")
        items = [first.gets("k")]
        cluster.freeze("n1")
        cluster.launch("n2")
        wait_until(lambda: "n2" in cluster.states(at="n2"), "n2 has read its log")
        recover(cluster, "n2", at="n2")
        with cluster.client("n2") as second:
            second.set("k", "new")
            items.append(second.gets("k"))
            cluster.thaw("n1")
            cluster.launch("n3")
            wait_until(lambda: len(admin.hello().serving) == 3, "all serve in one map")
            assert (first.get("k"), second.get("k")) == (None, None)
            first.set("k", "newest")
            newest = second.gets("k")
    assert newest is not None
    assert all(item is not None and item.version < newest.version for item in items)
    order(cluster, "status --wait")


def test_voters_that_lost_their_data_rejoin_after_a_recovery(cluster: ClusterUnderTest) -> None:
    cluster.kill("n2", "n3")
    for node in ("n2", "n3"):
        cluster.wipe(node)
    # If they returned while n1 still leads, it would backfill them, and nothing needed recovery.
    wait_until(lambda: not cluster.status(at="n1")["quorum"], "n1 has lost its quorum")
    cluster.launch("n2", "n3")
    recover(cluster, "n1")
    cluster.wait_ready("n2", "n3")
    for node in ("n2", "n3"):
        order(cluster, f"voter add {node}")
    survives_the_loss_of(cluster, "n1")


def test_a_non_voter_that_is_the_only_survivor_recovers_with_its_cache(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as cluster:
        cluster.join("n2")
        cluster.join("n3")
        order(cluster, "status --wait")
        write(cluster, "old")
        cluster.kill("n1")
        recover(cluster, "n3")
        assert read(cluster) == dict.fromkeys(KEYS, "old")


def test_a_voter_returns_to_a_cluster_that_was_founded_again(cluster: ClusterUnderTest) -> None:
    cluster.wait_until_stable()
    cluster.kill("n1", "n2", "n3")
    for node in ("n1", "n2"):
        cluster.wipe(node)
    cluster.launch("n1", "n2")
    cluster.wait_ready("n1", "n2")
    cluster.launch("n3")
    assert cluster.processes["n3"].wait() == 1
    assert "n1, n2 have started another cluster with this name" in cluster.log("n3")
    cluster.wipe("n3")
    cluster.restart("n3")
    survives_the_loss_of(cluster, "n1")


def test_lost_voters_return_after_others_have_taken_their_ids(cluster: ClusterUnderTest) -> None:
    lost = {node: cluster.command(node) for node in ("n2", "n3")}
    cluster.kill(*lost)
    recover(cluster, "n1")
    for node, command in lost.items():
        old = cluster.data(node).rename(cluster.directory / f"old-{node}")
        command[command.index("--data") + 1] = str(old)
        cluster.move(node)
        cluster.restart(node)
    order(cluster, "status --wait")
    write(cluster, "new")
    for node, command in lost.items():
        log = cluster.directory / f"log-of-old-{node}"
        cluster.processes[f"old-{node}"] = NodeProcess(command, log, cluster.environment(node))
    for node in lost:
        process = cluster.processes[f"old-{node}"]
        assert process.wait() == 1
        assert f"another {node} is now running at" in process.err.read_text()
    assert read(cluster) == dict.fromkeys(KEYS, "new")
