"""Hostile input: noise to every port, a pickle to each, a bind without keys."""

from __future__ import annotations

import pickle
import random
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.bomb import Bomb
from tests.harness.cluster import ClusterUnderTest
from tests.harness.figures import report
from tests.harness.ports import free_ports
from tests.harness.process import WAIT_TIMEOUT_S, environment
from tests.harness.promise import Oracle
from tests.harness.traffic import Plan, Traffic, write

BYTES_PER_S = 2**20
PIECE = 2**14
ZMTP_GREETING = b"\xff" + b"\0" * 8 + b"\x7f\x03\x00NULL" + b"\0" * 48


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path_factory.mktemp("hostile")) as cluster:
        yield cluster


def noise(ports: list[int], seconds: float) -> int:
    """Send random bytes at BYTES_PER_S to each port in turn, reconnecting when the other side hangs
    up. Every second connection begins with a valid greeting. Returns the number of bytes sent."""
    rng, sent, began = random.Random(7), 0, time.monotonic()
    open_: dict[int, socket.socket] = {}
    number = 0
    while time.monotonic() < began + seconds:
        port = ports[number % len(ports)]
        number += 1
        try:
            if port not in open_:
                open_[port] = socket.create_connection(("127.0.0.1", port), 0.5)
                open_[port].settimeout(0.05)
                if rng.random() < 0.5:
                    open_[port].sendall(ZMTP_GREETING)
            open_[port].sendall(rng.randbytes(PIECE))
            sent += PIECE
        except OSError:
            if port in open_:
                open_.pop(port).close()
        time.sleep(max(0.0, began + sent / BYTES_PER_S - time.monotonic()))
    for connection in open_.values():
        connection.close()
    return sent


def noisy(cluster: ClusterUnderTest, seconds: float, timeout_s: float, scenario: str) -> int:
    """How many decisions were made meanwhile."""
    oracle, keys = Oracle(), [f"k{i}" for i in range(100)]
    with cluster.client() as client:
        assert all(write(client, oracle, key) for key in keys)
    before = cluster.wait_until_stable()
    ports = [port for p in cluster.ports.values() for port in (p.client, p.raft, p.http)]
    plan = Plan(threads=1, deletes=0, client={"on_error": "raise", "timeout": timeout_s})
    with Traffic(cluster.addresses, keys, plan, oracle) as traffic:
        sent = noise(ports, seconds)
    decisions: int = cluster.status()["version"] - before["version"]
    report(
        scenario,
        seconds=seconds,
        sent_mib=sent / 2**20,
        raised=len(traffic.errors),
        reads=len(traffic.samples),
        stale=len(oracle.breaches),
        decisions=decisions,
    )
    assert all(cluster.is_alive(n) for n in cluster.ids)
    assert traffic.errors == []
    assert oracle.is_kept
    return decisions


@pytest.mark.slow
def test_noise_on_every_port_harms_no_node_or_client(cluster: ClusterUnderTest) -> None:
    noisy(cluster, 2.0, WAIT_TIMEOUT_S, "noise_fast")


@pytest.mark.slow
def test_thirty_seconds_of_noise_on_every_port_change_nothing(cluster: ClusterUnderTest) -> None:
    assert noisy(cluster, 30.0, 2.0, "noise") == 0


def framed(payload: bytes) -> list[bytes]:
    """Framed as the plain library would send it, as plain ZeroMQ would, and unframed."""
    short = bytes((0, len(payload))) if len(payload) < 256 else b"\x02" + len(payload).to_bytes(8)
    return [
        len(payload).to_bytes(4, sys.byteorder) + payload,
        ZMTP_GREETING + short + payload,
        payload,
    ]


@pytest.mark.slow
def test_a_pickle_on_any_port_is_never_loaded(cluster: ClusterUnderTest, tmp_path: Path) -> None:
    evidence = tmp_path / "exploded"
    payload = pickle.dumps(Bomb(evidence))
    for ports in cluster.ports.values():
        for port in (ports.raft, ports.client, ports.http):
            for frame in framed(payload):
                with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S) as s:
                    s.sendall(frame)
    time.sleep(0.5)
    assert not evidence.exists()
    assert all(cluster.is_alive(n) for n in cluster.ids)
    assert cluster.status()["quorum"] is True


@pytest.mark.slow
def test_the_malicious_pickle_runs_its_code_when_it_is_loaded(tmp_path: Path) -> None:
    evidence = tmp_path / "exploded"
    pickle.loads(pickle.dumps(Bomb(evidence)))
    assert evidence.exists()


@pytest.mark.slow
def test_a_node_off_loopback_without_keys_does_not_start_and_says_how_to_make_them(
    tmp_path: Path,
) -> None:
    client, raft = free_ports(2)
    command = [sys.executable, "-m", "tiercluster", "start", "--listen", f"0.0.0.0:{client}"]
    command += ["--advertise", f"localhost:{client}"]
    command += ["--raft", f"127.0.0.1:{raft}", "--data", str(tmp_path / "data")]
    done = subprocess.run(
        command,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    assert done.returncode in (2, 6), done
    assert "keygen" in done.stderr
    assert len(done.stderr.strip().splitlines()) == 1
