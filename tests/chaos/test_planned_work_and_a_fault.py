"""On real processes, a planned command and the death of one other node lose no persistent value."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.seeds import seeds

pytestmark = pytest.mark.slow

SIZES = {"hot": "8MiB", "warm": "8MiB", "cold": "512MiB"}
LATEST_FAULT_S = 1.0  # after the command


def order(cluster: ClusterUnderTest, line: str) -> None:
    ran = cluster.order(*line.split())
    assert ran.code == 0, ran


def drain_node(cluster: ClusterUnderTest) -> None:
    order(cluster, "node drain n1")


def drain_node_until_handover(cluster: ClusterUnderTest) -> None:
    with cluster.admin() as admin:
        drain_node(cluster)
        wait_until(lambda: admin.hello().members[0].handed_over, "n1 has handed over its keys")


def drain_disk(cluster: ClusterUnderTest) -> None:
    order(cluster, "tier drain n1/cold")


def restore_node(cluster: ClusterUnderTest) -> None:
    order(cluster, "node drain n1 --wait")
    order(cluster, "node restore n1")


def stop_node(cluster: ClusterUnderTest) -> None:
    assert cluster.stop("n1") == 0


def add_node(cluster: ClusterUnderTest) -> None:
    cluster.join("n4")


def remove_node(cluster: ClusterUnderTest) -> None:
    cluster.join("n4")
    order(cluster, "status --wait")
    assert cluster.stop("n4") == 0
    order(cluster, "node remove n4")


def replace_node(cluster: ClusterUnderTest) -> None:
    cluster.join("n4")
    order(cluster, "status --wait")
    assert cluster.stop("n1") == 0
    order(cluster, "node replace n1 n4")


@pytest.mark.parametrize("seed", seeds(1, 1))
@pytest.mark.parametrize(
    "work",
    [
        drain_node,
        drain_node_until_handover,
        drain_disk,
        restore_node,
        stop_node,
        add_node,
        remove_node,
        replace_node,
    ],
)
def test_no_value_is_lost(
    tmp_path: Path, work: Callable[[ClusterUnderTest], None], seed: int
) -> None:
    random = Random(f"{work.__name__} {seed}")
    values = {f"result{number}": random.randbytes(2000) for number in range(6000)}
    values |= {f"model{number}": random.randbytes(1_500_000) for number in range(12)}

    with ClusterUnderTest(tmp_path, sizes=SIZES, env={"TIERCLUSTER_START_WAIT_S": "5"}) as cluster:
        cluster.wait_until_stable()
        with cluster.client(timeout=WAIT_TIMEOUT_S) as client:
            assert client.set_many(values, persist=True) == []
        order(cluster, "status --wait")

        work(cluster)
        if work is not drain_node_until_handover:
            time.sleep(random.uniform(0.0, LATEST_FAULT_S))  # This only picks a moment.
        cluster.kill("n2")

        # The operator ends the maintenance. n2 never returns.
        if work is stop_node:
            cluster.restart("n1")
        cluster.wait_state("n2", "DOWN", at="n3")
        if work in (drain_node, drain_node_until_handover, drain_disk):
            order(cluster, "node restore n1")

        with cluster.client(timeout=WAIT_TIMEOUT_S, on_error="miss") as client:
            wait_until(lambda: client.get_many(list(values)) == values, "all values are read")
