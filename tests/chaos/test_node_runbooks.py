"""The troubleshooting runbooks about nodes and their clients, each from its broken state."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.growth import resident_bytes
from tests.harness.lab.preload import WrongClock
from tests.harness.traffic import owned_by
from tiercluster import errors

from .runbook_steps import KEYS, order, read, survives_the_loss_of, write

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path) as started:
        order(started, "status --wait")
        write(started, "before")
        yield started


def shows(cluster: ClusterUnderTest, command: str, text: str) -> None:
    wait_until(lambda: text in cluster.cli(command).out, f"{command} says {text}")


def is_well(cluster: ClusterUnderTest) -> None:
    order(cluster, "status --wait")
    wait_until(lambda: cluster.cli("check").code == 0, "nothing is found")


def has_lost_nothing(cluster: ClusterUnderTest) -> None:
    """Not even a copy: the others can be temporary replicas for n1."""
    is_well(cluster)
    cluster.kill("n1")
    cluster.wait_state("n1", "DOWN")
    assert read(cluster) == dict.fromkeys(KEYS, "before")


def readyz(cluster: ClusterUnderTest, node: str) -> tuple[int, str]:
    connection = HTTPConnection("127.0.0.1", cluster.ports[node].http)
    try:
        connection.request("GET", "/readyz")
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def serves_no_keys(cluster: ClusterUnderTest, node: str, reason: str) -> None:
    shows(cluster, "status", reason)
    wait_until(lambda: reason in readyz(cluster, node)[1], "/readyz says the same")
    assert readyz(cluster, node)[0] == 503


def serves_again(cluster: ClusterUnderTest, node: str) -> None:
    is_well(cluster)
    wait_until(lambda: readyz(cluster, node)[0] == 200, f"{node} is ready")


# --- A node does not answer -----------------------------------------------------------------------


@pytest.mark.parametrize(("how", "says"), [("kill", "unreachable from"), ("stop", "stopped")])
def test_a_node_that_has_ended_is_started_again(
    cluster: ClusterUnderTest, how: str, says: str
) -> None:
    getattr(cluster, how)("n2")
    shows(cluster, "doctor", f"n2 is DOWN: {says}")
    assert read(cluster) == dict.fromkeys(KEYS, "before")
    cluster.restart("n2")
    has_lost_nothing(cluster)


def test_a_node_that_was_paused_says_so_and_returns(cluster: ClusterUnderTest) -> None:
    before = cluster.log("n2").count('"stalled"')
    cluster.freeze("n2")
    shows(cluster, "doctor", "n2 is DOWN")
    cluster.thaw("n2")
    wait_until(lambda: cluster.log("n2").count('"stalled"') > before, "its log says why")
    has_lost_nothing(cluster)


def test_a_non_voter_that_will_not_come_back_is_removed(cluster: ClusterUnderTest) -> None:
    cluster.join("n4")
    order(cluster, "status --wait")
    cluster.kill("n4")
    shows(cluster, "doctor", "n4 is DOWN")
    order(cluster, "node remove n4")
    has_lost_nothing(cluster)


# --- A flapping node ------------------------------------------------------------------------------


def test_a_flapping_node_waits_to_join_and_is_stopped_until_it_is_fixed(
    cluster: ClusterUnderTest,
) -> None:
    def waits_after_a_crash() -> bool:
        """The first waits are over before a slow machine has started the process."""
        cluster.kill("n2")
        cluster.wait_state("n2", "DOWN")
        cluster.restart("n2")
        return "waits_to_join" in cluster.log("n2")

    wait_until(waits_after_a_crash, "its log says waits_to_join")
    assert order(cluster, "events").out.count("silent_s") >= 3
    assert cluster.stop("n2") == 0
    assert read(cluster) == dict.fromkeys(KEYS, "before")
    cluster.restart("n2")
    has_lost_nothing(cluster)


# --- A node serves no keys ------------------------------------------------------------------------


def test_a_drained_node_is_restored(cluster: ClusterUnderTest) -> None:
    order(cluster, "node drain n2 --wait")
    serves_no_keys(cluster, "n2", "drained")
    order(cluster, "node restore n2")
    serves_again(cluster, "n2")
    has_lost_nothing(cluster)


def test_a_node_whose_tiers_all_failed_serves_again_once_they_work(
    cluster: ClusterUnderTest,
) -> None:
    order(cluster, "fault inject n2/* --kind eio")
    cluster.cli("tier", "probe", "n2/*")
    serves_no_keys(cluster, "n2", "none of its tiers is in service")
    order(cluster, "fault clear n2/*")
    serves_again(cluster, "n2")
    has_lost_nothing(cluster)


def test_a_fenced_node_serves_once_a_majority_runs(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path) as cluster:
        order(cluster, "status --wait")
        cluster.kill("n2", "n3")
        serves_no_keys(cluster, "n1", "it can reach only a minority of the nodes")
        cluster.restart("n2")
        wait_until(lambda: readyz(cluster, "n1")[0] == 200, "n1 is ready")
        cluster.wait_state("n3", "DOWN")
        write(cluster, "by two")


def test_a_node_that_starts_alone_waits_for_the_others(cluster: ClusterUnderTest) -> None:
    # Killed in its first second, a node comes back without a map to show.
    cluster.wait_until_stable()
    cluster.kill("n1", "n2", "n3")
    cluster.launch("n1")
    serves_no_keys(cluster, "n1", "waiting for the other voters")
    cluster.launch("n2", "n3")
    serves_again(cluster, "n1")


# --- Missing replicas -----------------------------------------------------------------------------


def test_copies_wait_for_a_stopped_node_until_it_is_started(cluster: ClusterUnderTest) -> None:
    cluster.join("n4")
    is_well(cluster)
    assert cluster.stop("n4") == 0
    shows(cluster, "doctor", "for a stopped node to return")
    order(cluster, "status --wait --timeout 1", code=5)
    cluster.restart("n4")
    has_lost_nothing(cluster)


# --- All nodes were killed ------------------------------------------------------------------------


def test_all_nodes_are_started_again_with_their_decisions_and_no_entries(
    cluster: ClusterUnderTest,
) -> None:
    order(cluster, "tier drain n2/warm --wait")
    cluster.kill("n1", "n2", "n3")
    cluster.launch("n3", "n1", "n2")
    cluster.wait_ready("n1", "n2", "n3")
    order(cluster, "status --wait")
    assert (cluster.states()["n2/warm"], read(cluster)) == ("DRAINED", {})
    survives_the_loss_of(cluster, "n1")


# --- Memory is higher than configured -------------------------------------------------------------


@pytest.mark.linux
def test_a_full_node_stays_below_the_advised_memory_limit_and_smaller_tiers_free_memory(
    tmp_path: Path,
) -> None:
    used = {}
    for mib in (48, 8):
        sizes = {"hot": f"{mib}MiB", "warm": f"{mib}MiB"}
        program = (sys.executable, "-u", "-m", "tiercluster")  # not forked: it shares no pages
        node = ClusterUnderTest(tmp_path / str(mib), nodes=1, sizes=sizes, program=program)
        with node, node.client() as client:
            for batch in range(300):
                assert client.set_many({f"{batch}.{i}": os.urandom(4000) for i in range(100)}) == []
            used[mib] = resident_bytes(node.processes["n1"].pid)
        assert used[mib] < 75e6 + 1.15 * 2 * mib * 2**20 + 100e6
    assert used[48] - used[8] > 48 * 2**20


# --- Clients see Unavailable ----------------------------------------------------------------------


def test_no_member_is_reachable_until_one_is_started(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as cluster:
        cluster.kill("n1")
        with cluster.client(timeout=1) as client, cluster.client(timeout=1, on_error="miss") as lax:
            with pytest.raises(errors.Unavailable, match="no member reachable at"):
                client.get("k")
            assert lax.get("k") is None
            assert cluster.cli("ping").code == 3
            cluster.restart("n1")
            order(cluster, "ping")
            wait_until(lambda: client.set("k", 1), "the same client works again")


def test_an_owner_that_is_frozen_without_a_quorum_is_named_by_doctor(
    cluster: ClusterUnderTest,
) -> None:
    with cluster.client(timeout=2) as client:
        (key,) = owned_by(client, "n2", 1)
        cluster.freeze("n2")
        cluster.freeze("n3")
        serves_no_keys(cluster, "n1", "it can reach only a minority of the nodes")
        with pytest.raises(errors.NoQuorum, match="quorum is lost"):
            client.get(key)
        shows(cluster, "doctor", "start n2, n3")
        cluster.thaw("n2")
        cluster.thaw("n3")
        wait_until(lambda: client.set(key, 1), "the same client works again")


# --- Slow reads -----------------------------------------------------------------------------------


def test_keys_that_are_read_from_disk_are_located_and_given_more_memory(tmp_path: Path) -> None:
    for hot, tier in (("1MiB", "cold"), ("16MiB", "hot")):
        node = ClusterUnderTest(tmp_path / hot, nodes=1, sizes={"hot": hot, "warm": "1MiB"})
        with node, node.client() as client:
            for batch in range(10):
                assert client.set_many({f"{batch}.{i}": os.urandom(4000) for i in range(100)}) == []
            assert f"is in n1/{tier}" in order(node, "locate 4.0").out
            order(node, "ping")
            order(node, "bench --requests 100 --timeout 60")


# --- A clock is wrong -----------------------------------------------------------------------------


class OneWrongClock(ClusterUnderTest):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.clock = WrongClock(directory / "clock")

    def environment(self, node: str) -> dict[str, str]:
        return super().environment(node) | (self.clock.env() if node == "n2" else {})


@pytest.mark.linux
@pytest.mark.skipif(not shutil.which("gcc"), reason="the shim is compiled")
def test_a_wrong_clock_is_named_and_set_right_without_a_restart(tmp_path: Path) -> None:
    with OneWrongClock(tmp_path) as cluster, cluster.client() as client:
        order(cluster, "status --wait")
        assert client.set_many(dict.fromkeys(KEYS, "before"), ttl=1000) == []
        cluster.clock.jump(3600)
        order(cluster, "tier drain n2/warm --wait")  # n2 reports the end, with its time
        shows(cluster, "doctor", "s ahead of this machine")
        assert read(cluster) == dict.fromkeys(KEYS, "before")
        cluster.clock.jump(0)
        order(cluster, "tier restore n2/warm --wait")
        has_lost_nothing(cluster)


# --- Members disagree -----------------------------------------------------------------------------

MISCOUNTING = """
from tiercluster.cli.main import main
from tiercluster.tiermap import Drain, decode_command
from tiercluster.tiermap.machine import dispatch

right = dispatch._digest
is_drain = lambda frame: isinstance(decode_command(frame), Drain)
dispatch._digest = lambda old, frame, at: right(old, frame, at + is_drain(frame))
main()
"""


class OneWrongMachine(ClusterUnderTest):
    """Until its memory is repaired, n3 computes another map from a drain."""

    is_repaired = False

    def command(self, node: str) -> list[str]:
        python, _, _, *arguments = usual = super().command(node)
        is_wrong = node == "n3" and not self.is_repaired
        return [python, "-c", MISCOUNTING, *arguments] if is_wrong else usual


def test_a_member_whose_state_differs_is_wiped_and_takes_that_of_the_others(
    tmp_path: Path,
) -> None:
    with OneWrongMachine(tmp_path) as cluster:
        order(cluster, "status --wait")
        write(cluster, "before")
        order(cluster, "tier drain n1/warm")
        shows(cluster, "doctor", "differs")
        assert cluster.cli("check").code == 2
        cluster.stop("n3")
        cluster.wipe("n3")
        cluster.is_repaired = True
        cluster.restart("n3")
        order(cluster, "tier restore n1/warm --wait")
        for node in ("n1", "n2"):
            shows(cluster, "doctor", f"{node} found")
            order(cluster, "status --wait")
            assert cluster.stop(node) == 0
            cluster.restart(node)
        has_lost_nothing(cluster)
