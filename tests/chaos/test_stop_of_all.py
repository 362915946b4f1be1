"""Three real nodes are stopped as a whole in each way, and started again with all their values.

TIERCLUSTER_STOP_MB sets the size of the values, 300 by default."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from tests.harness.cluster import PROGRAM, ClusterUnderTest, wait_until
from tests.harness.machines import Machines
from tests.harness.ports import free_block
from tests.harness.process import NodeProcess, environment
from tiercluster import Client
from tiercluster.cli.run.dev_nodes import Nodes, describe_saved_data
from tiercluster.cli.run.dev_plans import plans
from tiercluster.errors import Unavailable

pytestmark = pytest.mark.slow

MB = int(os.environ.get("TIERCLUSTER_STOP_MB", "300"))
SIZES = {"hot": "64MiB", "warm": "64MiB", "cold": f"{2 * MB + 200}MB"}
LARGE_BYTES, SMALL_BYTES = 9_000_000, 100_000
STOP_S = 600.0
TTL_S = 3.0
# A tenth of the bytes is in values with parts.
KEPT = {f"large{i}": LARGE_BYTES for i in range(max(1, MB // 90))}
KEPT |= {f"k{i}": SMALL_BYTES for i in range(9 * MB)} | {f"tiny{i}": 10 for i in range(200)}
GONE = [f"{kind}{i}" for kind in ("deleted", "expired", "cleared", "tagged") for i in range(20)]


def value_of(key: str, size_bytes: int) -> bytes:
    return Random(key).randbytes(size_bytes)


def fill(cache: Client) -> None:
    """What is to go comes first, so that it is on the disks when it does."""
    for key in [*GONE, "k0", "deleted large"]:
        size_bytes = LARGE_BYTES if key.endswith("large") else SMALL_BYTES
        old_value = value_of(f"old {key}", size_bytes)
        assert cache.set(key, old_value, tags=["t"] if key.startswith("tagged") else [])
    for key, size_bytes in reversed(KEPT.items()):
        assert cache.set(key, value_of(key, size_bytes))
    cache.delete_many([key for key in [*GONE, "deleted large"] if key.startswith("deleted")])
    cache.delete_prefix("cleared")
    cache.invalidate_tag("t")
    for key in GONE:
        assert not key.startswith("expired") or cache.touch(key, TTL_S)


def check(cache: Client, expired_at: float) -> None:
    time.sleep(max(0.0, expired_at - time.monotonic()))
    assert [key for key in [*GONE, "deleted large"] if cache.get(key) is not None] == []
    assert [key for key, size in KEPT.items() if cache.get(key) != value_of(key, size)] == []


@contextmanager
def filled(directory: Path, *flags: str, **env: str) -> Iterator[tuple[ClusterUnderTest, float]]:
    with ClusterUnderTest(directory, sizes=SIZES, flags=flags, env=env) as cluster:
        assert cluster.cli("status", "--wait").code == 0
        with cluster.client() as cache:
            fill(cache)
        yield cluster, time.monotonic() + TTL_S + 0.5


def copied(cluster: ClusterUnderTest) -> int:
    with cluster.admin() as admin:
        statuses = [admin.status_of(cluster.address(node)) for node in cluster.ids]
    return sum(status.count("backfilled_entries") for status in statuses if status)


@pytest.mark.parametrize("apart_s", [0.0, 1.5])
def test_signals_to_all_nodes_keep_every_value(tmp_path: Path, apart_s: float) -> None:
    with filled(tmp_path) as (cluster, expired_at):
        for process in cluster.processes.values():
            process.send(signal.SIGTERM)
            time.sleep(apart_s)
        assert [process.wait(STOP_S) for process in cluster.processes.values()] == [0, 0, 0]
        cluster.start_all()
        with cluster.client() as cache:
            check(cache, expired_at)
        assert apart_s or not copied(cluster)


def test_the_command_keeps_every_value_and_a_start_says_whom_it_awaits(tmp_path: Path) -> None:
    with filled(tmp_path, TIERCLUSTER_START_WAIT_S=str(STOP_S)) as (cluster, expired_at):
        stopped = cluster.cli("stop", "--json")
        assert stopped.code == 0, stopped
        assert sum(node["saved"] for node in stopped.json["nodes"]) >= 2 * len(KEPT)
        assert [process.wait() for process in cluster.processes.values()] == [0, 0, 0]
        cluster.launch("n3", "n1")
        cluster.wait_ready("n3", "n1")
        said = "the cluster is starting, waiting for n2"
        wait_until(lambda: said in str(cluster.cli("status")), said)
        with cluster.client(timeout=1.0) as cache, pytest.raises(Unavailable, match=said):
            cache.get("k0")
        cluster.restart("n2")
        with cluster.client() as cache:
            check(cache, expired_at)
        assert not copied(cluster)


def test_the_keys_of_a_node_that_stays_away_come_from_the_replicas(tmp_path: Path) -> None:
    with filled(tmp_path, TIERCLUSTER_START_WAIT_S="2") as (cluster, expired_at):
        assert cluster.cli("stop").code == 0
        assert [process.wait() for process in cluster.processes.values()] == [0, 0, 0]
        cluster.launch("n1", "n2")
        cluster.wait_ready("n1", "n2")
        with cluster.client() as cache:
            check(cache, expired_at)
            for key in KEPT:
                cache.delete(key)
            cluster.restart("n3")
            assert cluster.cli("status", "--wait", "--timeout", str(STOP_S)).code == 0
            assert not any(map(cache.exists, KEPT))


def test_one_machine_of_shards_keeps_every_value_after_the_command_and_after_a_signal(
    tmp_path: Path,
) -> None:
    with Machines(tmp_path, nodes=1, shards=3, sizes=SIZES | {"cold": f"{4 * MB + 600}MB"}) as one:
        assert one.cli("status", "--wait").code == 0
        with one.client() as cache:
            fill(cache)
        expired_at = time.monotonic() + TTL_S + 0.5
        assert one.cli("stop").code == 0
        assert one.processes["n1"].wait() == 0
        one.restart("n1")
        assert one.processes["n1"].stop(STOP_S) == 0
        one.restart("n1")
        with one.client() as cache:
            check(cache, expired_at)


@contextmanager
def dev(directory: Path, port: int) -> Iterator[Client]:
    sizes = [f"--{tier}={size}" for tier, size in SIZES.items()]
    command = [*PROGRAM, "dev", f"--port={port}", f"--data={directory / 'data'}", *sizes]
    process = NodeProcess(command, directory / "dev", environment())
    try:
        process.wait_ready()
        with Client([f"127.0.0.1:{port + i}" for i in range(3)], timeout=30.0) as cache:
            yield cache
        process.send(signal.SIGINT)
        assert process.wait(STOP_S) == 0
        assert "data is kept" in process.tail(1)
    finally:
        process.kill()


@pytest.mark.parametrize("flags", [(), ("--shards", "1")])
def test_dev_does_not_cut_short_a_node_that_has_had_a_signal_too(
    tmp_path: Path, flags: tuple[str, ...]
) -> None:
    nodes, cluster = Nodes(environ=environment()), plans(1, free_block(303), tmp_path, flags)
    try:
        nodes.start(*cluster)
        assert nodes.wait_until_ready(cluster, STOP_S)
        nodes.processes["n1"].send(signal.SIGTERM)
        wait_until(lambda: "asked_to_stop" in cluster[0].log.read_text(), "its stop has begun")
    finally:
        nodes.stop_all()
    assert "data is kept: 0 entries" in describe_saved_data(cluster, nodes)[0]


def test_ctrl_c_of_dev_keeps_every_value(tmp_path: Path) -> None:
    port = free_block(303)
    with dev(tmp_path, port) as cache:
        fill(cache)
        expired_at = time.monotonic() + TTL_S + 0.5
    with dev(tmp_path, port) as cache:
        check(cache, expired_at)
