"""How a node is started, against the state of its directory, against who else is up.

In each cell the node serves current values as a member, or it says what to do.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.ports import free_ports
from tiercluster import errors

KEYS = [f"k{i}" for i in range(40)]
# Generous, because the other members may be slow to call on a busy machine.
DISCOVERY = {"TIERCLUSTER_DISCOVERY_WAIT_S": "3"}
UNFINISHED = shutil.ignore_patterns("*.new")
SERVES = "serves"
NOT_FOUNDED = "does not start a new cluster there"
STRANGER = "belongs to another cluster. To rejoin"
OLDER_COPY = "is an older copy"
NEEDS_JOIN = "start it with --join"
NEEDS_NO_PEER = "start it without --peer"
FILES = ("cluster", "raft/member", "raft/journal", "raft/vote", "raft/snapshot", "cold/clean")
OF_A_VOTER = ("intact", "wiped", "raft lost", *FILES, "older copy", "copy of the founder")
OF_A_NON_VOTER = ("intact", "wiped", "cluster", "cold/clean", "older copy")


class Growing(ClusterUnderTest):
    """n1 founds the cluster without a flag, and the others join it. ``flags`` says how a node is
    started next: "none", "peer" or "join"."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, nodes=1, env=DISCOVERY)
        self.flags = {"n1": "none"}
        self.copies: dict[tuple[str, str], Path] = {}
        self._rounds = count()
        self._value = -1

    def _joining(self, node: str, voters: Sequence[str]) -> list[str]:
        peers = [n for n in voters[:3] if n != node]
        return {
            "none": [],
            "peer": [f"--peer={n}={self.host(n)}:{self.ports[n].raft}" for n in peers],
            "join": [f"--join={self.address(peers[0])}" for _ in peers[:1]],
        }[self.flags.get(node, "join")]

    def grow(self, voters: Sequence[str], non_voters: Sequence[str]) -> None:
        for node in (*voters, *non_voters):
            self.join(node)
        self.write()
        if voters:
            assert self.order("stop").code == 0
            self.back_up("n1", "copy of the founder")
            for node in self.ids:
                self.processes[node].wait()
            self.start_all()
        for node in voters:
            self.wait_until_well()
            assert self.order("voter", "add", node).code == 0
        self.wait_until_well()

    def back_up(self, node: str, name: str) -> None:
        """Once its process has ended."""
        self.processes[node].wait()
        copy = self.copies[node, name] = self.directory / f"{name} {node}"
        shutil.copytree(self.data(node), copy)

    def damage(self, node: str, how: str) -> None:
        data = self.data(node)
        if (node, how) in self.copies:
            self.wipe(node)
            shutil.copytree(self.copies[node, how], data)
        elif how == "wiped":
            self.wipe(node)
        elif how == "raft lost":
            for path in data.glob("raft*"):
                shutil.rmtree(path)
        elif how != "intact":
            (path,) = data.glob(how.replace("raft/", "raft*/"))
            path.write_bytes(bytes(byte ^ 0x55 for byte in path.read_bytes()))

    def others(self, node: str) -> list[str]:
        return [other for other in self.ids if other != node]

    def write(self, *through: str) -> None:
        self._value = next(self._rounds)
        with self.client(*through) as client:
            assert client.set_many(dict.fromkeys(KEYS, self._value)) == []

    def read(self, *through: str, timeout: float = 30.0) -> int:
        """The number of values that a new client finds; all must be current."""
        with self.client(*through, timeout=timeout) as client:
            found = client.get_many(KEYS)
        assert set(found.values()) <= {self._value}, "a stale read"
        return len(found)

    def wait_until_well(self) -> None:
        done = self.order("status", "--wait", "--timeout", "120")
        assert done.code == 0, done.err


def outcome_of(cluster: Growing, node: str, since: int, is_watched: bool) -> str:
    """SERVES, or the advice in the log after its first ``since`` characters. With ``is_watched``,
    a client that knows only this node reads all the time."""
    found: list[str] = []

    def is_decided() -> bool:
        if is_watched:
            with suppress(errors.TierclusterError):
                assert cluster.read(node, timeout=0.3) == len(KEYS), "another cluster has answered"
        has_ended = not cluster.is_alive(node)
        log = cluster.log(node)[since:]
        advice = (NOT_FOUNDED, STRANGER, OLDER_COPY, NEEDS_NO_PEER, NEEDS_JOIN)
        found[:] = [text for text in advice if text in log]
        assert found or not has_ended, log
        assert "Traceback" not in log
        if found:
            return has_ended or found == [NEEDS_JOIN]
        with cluster.admin(*cluster.others(node)) as admin:
            member = admin.hello().member(node)
        return member is not None and member.serves and member.process in log

    wait_until(is_decided, f"{node} serves, or says what to do")
    return found[0] if found else SERVES


def expected(node: str, damage: str, flags: str, are_others_up: bool) -> str:
    knows_nobody = damage == "wiped" or (node == "n4" and damage == "cluster")
    if flags == "peer" and knows_nobody:
        return NEEDS_JOIN  # the voters have changed since the first start
    if flags == "none" and knows_nobody:
        return NEEDS_JOIN if damage == "cluster" else NOT_FOUNDED if are_others_up else STRANGER
    if damage == "copy of the founder":
        joining = SERVES if are_others_up else OLDER_COPY
        return {"peer": NEEDS_NO_PEER, "none": OLDER_COPY, "join": joining}[flags]
    return SERVES


def try_cell(cluster: Growing, node: str, damage: str, flags: str, are_others_up: bool) -> None:
    others = cluster.others(node)
    assert cluster.stop(node) == 0
    cluster.write(*others)
    if not are_others_up:
        assert cluster.order("stop", at=others[0]).code == 0
        for other in others:
            cluster.processes[other].wait()
    cluster.damage(node, damage)
    cluster.flags[node], since = flags, len(cluster.log(node))
    cluster.launch(node)
    if not are_others_up:
        if expected(node, damage, flags, are_others_up) == STRANGER:
            cluster.wait_ready(node)
        elif (damage, flags) == ("copy of the founder", "join"):  # else the outcome is a race
            wait_until(lambda: "membership_joined" in cluster.log(node)[since:], "it goes on alone")
        cluster.launch(*others)
        cluster.wait_ready(*others)
    outcome = outcome_of(cluster, node, since, is_watched=are_others_up)
    assert outcome == expected(node, damage, flags, are_others_up), damage
    assert cluster.read(node if outcome == SERVES else others[0]) == len(KEYS)
    if outcome != SERVES or damage.startswith("raft/"):  # do as it says
        cluster.kill(node)
        cluster.damage(node, "raft lost" if outcome == SERVES else "wiped")
        cluster.flags[node] = "join"
        cluster.restart(node)
    cluster.wait_until_well()


@pytest.fixture
def grown(tmp_path: Path) -> Iterator[Growing]:
    with Growing(tmp_path) as cluster:
        cluster.grow(voters=["n2", "n3"], non_voters=["n4"])
        yield cluster


@pytest.mark.slow
@pytest.mark.parametrize("are_others_up", [True, False], ids=["others up", "others later"])
@pytest.mark.parametrize("flags", ["none", "peer", "join"])
@pytest.mark.parametrize(("node", "damages"), [("n1", OF_A_VOTER), ("n4", OF_A_NON_VOTER)])
def test_a_node_serves_or_says_what_to_do(
    grown: Growing, node: str, damages: tuple[str, ...], flags: str, are_others_up: bool
) -> None:
    assert grown.stop(node) == 0
    grown.back_up(node, "older copy")
    grown.restart(node)
    grown.wait_until_well()
    for damage in damages:
        try_cell(grown, node, damage, flags, are_others_up)


@pytest.mark.slow
def test_a_stranger_is_critical_for_the_cluster_and_refused_by_new_clients(grown: Growing) -> None:
    others = grown.others("n1")
    grown.kill("n1")
    grown.wait_state("n1", "DOWN", at="n2")
    for node in others:
        grown.freeze(node)
    grown.wipe("n1")
    grown.restart("n1")
    grown.thaw("n4")  # without a quorum, and not a grantor: it serves in a minority
    wait_until(lambda: not grown.is_alive("n1") or "different clusters" in doctor(grown), "doctor")
    for node in others:
        grown.thaw(node)
    assert grown.processes["n1"].wait() == 1
    wait_until(lambda: "a node of another cluster has answered" in doctor(grown), "doctor")
    assert grown.cli("check").code == 2
    grown.wipe("n1")
    grown.flags["n1"] = "join"
    grown.restart("n1")
    grown.wait_until_well()


def doctor(cluster: Growing) -> str:
    return " ".join(
        finding["text"]
        for finding in cluster.cli("doctor", "--json").json
        if finding["level"] == "fail"
    )


@pytest.mark.slow
def test_a_non_voter_starts_while_its_seed_is_away(grown: Growing) -> None:
    assert grown.order("stop").code == 0
    for node in grown.ids:
        grown.processes[node].wait()
    grown._env["TIERCLUSTER_START_WAIT_S"] = "15"  # noqa: SLF001 - for the next start only
    grown.launch("n2", "n3", "n4")
    grown.wait_ready("n2", "n3", "n4")
    assert grown.read("n4") == len(KEYS)


@pytest.mark.slow
@pytest.mark.parametrize("are_non_voters_up", [True, False])
def test_the_only_voter_is_put_back_from_a_copy(tmp_path: Path, are_non_voters_up: bool) -> None:
    """Its non-voters know of versions that its log lacks, so the cluster begins anew, empty."""
    with Growing(tmp_path) as cluster:
        cluster.grow(voters=[], non_voters=["n2", "n3"])
        assert cluster.order("stop").code == 0
        for node in cluster.ids:
            cluster.back_up(node, "older copy")
        cluster.start_all()
        cluster.wait_until_well()
        with cluster.client() as running:
            cluster.write()
            running.get("k0")
            cluster.kill(*(["n1"] if are_non_voters_up else cluster.ids))
            cluster.damage("n1", "older copy")
            cluster.launch(*[node for node in cluster.ids if not cluster.is_alive(node)])
            cluster.wait_ready("n1")
            cluster.read("n1")
            cluster.wait_until_well()
            assert "rollback_found" in "".join(map(cluster.log, cluster.ids))
            cluster.write()
            assert running.get_many(KEYS).keys() == set(KEYS)


@pytest.mark.slow
def test_the_only_voter_is_wiped_and_the_advice_brings_all_values_back(tmp_path: Path) -> None:
    with Growing(tmp_path) as cluster:
        cluster.grow(voters=[], non_voters=["n2", "n3"])
        cluster.kill("n1")
        cluster.wipe("n1")
        cluster.launch("n1")
        assert cluster.processes["n1"].wait() == 1
        assert "`tiercluster voter recover n1`" in cluster.log("n1")
        cluster.flags["n1"], since = "join", len(cluster.log("n1"))
        cluster.launch("n1")
        wait_until(lambda: "voter recover" in cluster.log("n1")[since:], "n1 says what to do")
        wait_until(lambda: "there is no quorum" in doctor(cluster), "doctor")
        done = cluster.order("voter", "recover", "n1", "--force")
        assert done.code == 0, done.err
        cluster.wait_until_well()
        assert cluster.read("n1") == len(KEYS)


@pytest.mark.slow
def test_a_refused_start_does_not_cost_one_of_the_first_voters_its_vote(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, env=DISCOVERY) as cluster:
        cluster.kill("n1")
        cluster.wipe("n1")
        words = [word for word in cluster.command("n1") if not word.startswith("--peer")]
        cluster.command = lambda node: words  # type: ignore[method-assign]
        cluster.launch("n1")
        assert cluster.processes["n1"].wait() == 1
        words.append(f"--join={cluster.address('n2')}")
        cluster.restart("n1")
        done = cluster.order("status", "--wait")
        assert done.code == 0, done.err


@pytest.mark.slow
def test_a_stopped_cluster_is_recovered_after_all_have_lost_their_raft_files(
    grown: Growing,
) -> None:
    assert grown.order("stop").code == 0
    for node in grown.ids:
        grown.processes[node].wait()
        grown.damage(node, "raft lost")
    grown.launch(*grown.ids)
    wait_until(lambda: "tiercluster voter recover" in grown.log("n1"), "n1 says what to do")

    def is_recovered() -> bool:  # only a node with the newest map is accepted
        return any(grown.cli("voter", "recover", n, "--force").code in (0, 5) for n in grown.ids)

    wait_until(is_recovered, "voter recover")
    grown.wait_ready(*grown.ids)
    grown.wait_until_well()
    grown.write()


@pytest.mark.slow
def test_a_copy_of_a_running_node_does_not_start(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as cluster:
        wait_until((cluster.data("n1") / "cluster").exists, "the map is saved")
        copy = shutil.copytree(cluster.data("n1"), tmp_path / "copy", ignore=UNFINISHED)
        listen, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
        done = cluster.program("start", f"--data={copy}", f"--listen={listen}", f"--raft={raft}")
        assert (done.code, "is a copy of its directory" in done.err) == (1, True)


@pytest.mark.slow
def test_a_non_voter_keeps_its_cluster_in_its_directory_and_founds_no_other(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as cluster:
        cluster.join("n2")
        assert cluster.stop("n2") == 0
        bare = [word for word in cluster.command("n2") if not word.startswith("--join")]
        cluster.command = lambda node: bare  # type: ignore[method-assign]
        cluster.restart("n2")
        assert cluster.states("n2")["n1"] == "UP"
        cluster.kill("n2")
        cluster.wipe("n2")
        cluster.launch("n2")
        assert cluster.processes["n2"].wait() == 1
        assert f"with --join {cluster.address('n1')}" in cluster.log("n2")
