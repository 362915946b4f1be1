"""All keys of a cluster are replaced under traffic, and no call fails."""

from __future__ import annotations

import json
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until, with_keys
from tests.harness.figures import report
from tests.harness.forked import PROGRAM
from tests.harness.ports import free_ports
from tests.harness.process import WAIT_TIMEOUT_S, NodeProcess, environment
from tests.harness.traffic import Plan, Traffic
from tiercluster import Client
from tiercluster.cluster.session import members
from tiercluster.cluster.session.members import Members
from tiercluster.errors import TierclusterError, Unauthorized
from tiercluster.testing.nodes import NodePorts

KEYS = [f"k{i}" for i in range(100)]
RENEWED = "keys_renewed"
RECONNECT_S = (
    2.0  # as docs/concepts/security.md says: `status` does not show a cut connection at once
)
LOOK_S = 0.3  # instead of 5, between a client's checks of its directory


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    directory = tmp_path_factory.mktemp("rotation")
    with with_keys(directory, applications=("web", "gone", "going")) as cluster:
        cluster.wait_until_stable()  # so that owners do not change
        yield cluster


@pytest.fixture(scope="module")
def keys(cluster: ClusterUnderTest) -> Path:
    return cluster.directory / "keys"


def rotate(cluster: ClusterUnderTest, keys: Path, step: str, *more: str) -> None:
    """Run one step of the rotation and tell each node in turn."""
    done = cluster.cli("keygen", "--out", str(keys), "--rotate", step, *more)
    assert done.code == 0, done.err
    for node in cluster.ids:
        tell(cluster, node)
        if step == "switch":
            time.sleep(RECONNECT_S)
            done = cluster.cli("status", "--wait")
            assert done.code == 0, done.err


def tell(cluster: ClusterUnderTest, node: str) -> None:
    before = cluster.log(node).count(RENEWED)
    cluster.processes[node].send(signal.SIGHUP)
    wait_until(lambda: cluster.log(node).count(RENEWED) > before, f"{node} reloads its keys")


def wait_for_doctor(cluster: ClusterUnderTest, text: str, nodes: str) -> None:
    """Until `doctor` says this about exactly these nodes."""

    def named() -> list[str]:
        lines = json.loads(cluster.cli("doctor", "--json").out)
        return [line["check"].split()[-1] for line in lines if text in line["text"]]

    wait_until(lambda: sorted(named()) == nodes.split(), f"`{text}` is said of [{nodes}]")


def old_web(keys: Path, to: Path) -> Path:
    """A copy of the application's current keys and of the cluster's next ones. It is never
    rotated."""
    shutil.copytree(keys / "clients" / "web", to)
    for secret in to.rglob("next/client.*"):
        secret.unlink()
    return to


def taken_back(keys: Path, application: str, tmp_path: Path) -> Path:
    """Its keys, which every node rejects after the next reload."""
    return Path(shutil.move(keys / "clients" / application, tmp_path))


@pytest.fixture
def opened() -> Iterator[Callable[[Client], Client]]:
    """Closes at the end."""
    with ExitStack() as stack:
        yield stack.enter_context


@pytest.mark.alone
def test_all_keys_are_rotated_and_no_call_fails(
    cluster: ClusterUnderTest,
    keys: Path,
    tmp_path: Path,
    opened: Callable[[Client], Client],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # KEYS_S is bound as a default, so a patch of that name would come too late.
    monkeypatch.setattr(Members._reload_keys, "__defaults__", (LOOK_S,))  # noqa: SLF001
    web = {"credentials": str(keys / "clients" / "web"), "timeout": WAIT_TIMEOUT_S}
    pids = [p.pid for p in cluster.processes.values()]
    idle = opened(cluster.client(**web))
    idle.set("idle", 1)
    unused = [opened(cluster.client(**web)) for _ in range(10)]  # as new threads and forks begin
    asleep = [opened(cluster.client(**web)) for _ in range(5)]
    assert all(client.exists("idle") for client in asleep)
    plan = Plan(threads=2, client={"on_error": "raise", **web})
    with Traffic(cluster.addresses, KEYS, plan) as traffic:
        rotate(cluster, keys, "start")
        old = old_web(keys, tmp_path / "old-web")
        kept = opened(cluster.client(credentials=old, timeout=5.0))
        kept.set("kept", 1)
        rotate(cluster, keys, "switch")
        assert kept.get("kept") == 1
        assert cluster.log("n1").count("old_keys_still_accepted") == 1
        wait_for_doctor(cluster, "accepts the old credentials", "n1 n2 n3")
        time.sleep(LOOK_S + 1)  # every client has looked at its directory
        rotate(cluster, keys, "finish")
        assert cluster.log("n1").count("old_keys_still_accepted") == 1
        wait_for_doctor(cluster, "accepts the old credentials", "")
        time.sleep(1)
    report(
        "rotation",
        calls=len(traffic.samples),
        raised=len(traffic.errors),
        stale=len(traffic.oracle.breaches),
        longest_ms=1000 * max(sample.seconds for sample in traffic.samples),
    )
    assert traffic.errors == []
    assert traffic.oracle.is_kept
    assert idle.get("idle") == 1
    assert all(client.exists("idle") for client in (*unused, *asleep))
    assert pids == [p.pid for p in cluster.processes.values()]
    with pytest.raises(TierclusterError):  # over its existing connection
        kept.get("kept")
    shutil.copyfile(keys / "cluster.key", old / "cluster.key")
    with cluster.client(credentials=old) as late, pytest.raises(Unauthorized):
        late.get("kept")


@pytest.mark.slow
def test_a_revoked_key_loses_its_open_connections(
    cluster: ClusterUnderTest, keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone = taken_back(keys, "gone", tmp_path)
    # No call waits for the subscription to be renewed, which would show it, too.
    monkeypatch.setattr(members, "RENEW_S", 3600.0)
    with cluster.client(credentials=gone) as client:
        client.set_many(dict.fromkeys(KEYS, 1))
        for node in cluster.ids:
            tell(cluster, node)
        for key in KEYS:
            with pytest.raises(Unauthorized):
                client.get(key)


@pytest.mark.slow
def test_a_call_says_when_only_its_node_rejects_the_key(
    cluster: ClusterUnderTest, keys: Path, tmp_path: Path
) -> None:
    going = taken_back(keys, "going", tmp_path)
    with (
        cluster.client(credentials=going) as client,
        cluster.client(credentials=going, timeout=2.0) as hasty,  # it is reported at the deadline
    ):
        client.set_many(dict.fromkeys(KEYS, 1))
        owners = {key: client.explain(key).owner for key in KEYS}
        tell(cluster, "n2")
        refused = next(key for key, node in owners.items() if node == "n2")
        served = next(key for key, node in owners.items() if node == "n1")

        def is_told(call: Callable[[], object]) -> bool:
            """A busy node may not have answered by the deadline, not even with a refusal."""
            try:
                call()
            except Unauthorized as error:
                return cluster.address("n2") in str(error)
            return False

        wait_until(lambda: is_told(lambda: hasty.get(refused)), "a read says who refuses")
        # Never sent, so certainly not stored.
        wait_until(lambda: is_told(lambda: hasty.set(refused, 2)), "a write says who refuses")
        assert client.get(served) == 1


@pytest.mark.slow
def test_the_key_of_a_stolen_voter_is_revoked_without_a_restart(tmp_path: Path) -> None:
    with with_keys(tmp_path) as cluster:
        cluster.wait_until_stable()
        keys, stolen = tmp_path / "keys", tmp_path / "stolen"
        stolen.mkdir()
        shutil.copy(keys / "cluster.key", stolen)
        shutil.copy(keys / "nodes" / "n3.key_secret", stolen / "client.key_secret")
        with cluster.client(credentials=stolen) as thief:
            thief.set("k", 1)
        cluster.kill("n3")
        (keys / "nodes" / "n3.key").unlink()
        tell(cluster, "n1")
        tell(cluster, "n2")
        assert "voters_shut_out" in cluster.log("n1")
        with cluster.client(credentials=stolen) as thief, pytest.raises(TierclusterError):
            thief.get("k")
        (keys / "nodes" / "n2.key").unlink()  # one too many
        cluster.processes["n1"].send(signal.SIGHUP)
        wait_until(lambda: "cannot reach a quorum" in cluster.log("n1"), "n1 keeps its keys")
        with cluster.client(credentials=keys) as client:
            assert client.get("k") == 1


@pytest.mark.slow
def test_keys_that_cannot_be_read_change_nothing(cluster: ClusterUnderTest, keys: Path) -> None:
    file = keys / "nodes" / "n2.key"
    good = file.read_bytes()
    file.write_text("nonsense")
    cluster.processes["n1"].send(signal.SIGHUP)
    wait_until(lambda: "keys_not_renewed" in cluster.log("n1"), "n1 says so")
    (line,) = [line for line in cluster.log("n1").splitlines() if "keys_not_renewed" in line]
    assert "n2.key is not a key file" in line
    file.write_bytes(good)
    with cluster.client(credentials=keys) as client:
        client.set("k", 1)
    assert cluster.status()["quorum"] is True
    wait_for_doctor(cluster, "could not reload", "n1")
    tell(cluster, "n1")
    wait_for_doctor(cluster, "could not reload", "")


@pytest.mark.slow
def test_a_rotation_leaves_a_non_voter_subscribed_and_the_map_unchanged(
    cluster: ClusterUnderTest, keys: Path, tmp_path: Path
) -> None:
    client, http = free_ports(2)
    assert cluster.cli("keygen", "--out", str(keys), "--node", "n4").code == 0
    for node in cluster.ids:
        tell(cluster, node)
    env = environment(TIERCLUSTER_CREDENTIALS=str(keys))
    command = [*PROGRAM, "start", "--id", "n4", "--listen", f"127.0.0.1:{client}"]
    command += ["--http", f"127.0.0.1:{http}", "--data", str(cluster.data("n4"))]
    command += ["--join", cluster.address("n1")]
    non_voter = NodeProcess(command, tmp_path / "n4", env)
    cluster.processes["n4"] = non_voter
    cluster.ids.append("n4")
    cluster.ports["n4"] = NodePorts(client, 0, http)
    non_voter.wait_ready()
    cluster.wait_state("n4", "UP")
    before = cluster.wait_until_stable()["version"]
    for step in ("start", "switch", "finish"):
        rotate(cluster, keys, step)
    assert cluster.status()["version"] == before
    assert cluster.order("tier", "drain", "n4/cold", "--wait").code == 0
    status = cluster.status(at="n4")
    assert status["version"] > before
