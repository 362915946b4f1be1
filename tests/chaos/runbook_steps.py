"""The steps that the tests of several runbooks take on a real cluster."""

from __future__ import annotations

from tests.harness.cluster import CliResult, ClusterUnderTest

KEYS = [f"k{i}" for i in range(60)]


def order(cluster: ClusterUnderTest, line: str, code: int = 0) -> CliResult:
    done = cluster.order(*line.split())
    assert done.code == code, done.err
    return done


def write(cluster: ClusterUnderTest, value: str) -> None:
    with cluster.client() as client:
        assert client.set_many(dict.fromkeys(KEYS, value)) == []


def read(cluster: ClusterUnderTest) -> dict[str, str]:
    with cluster.client() as client:
        return client.get_many(KEYS)


def survives_the_loss_of(cluster: ClusterUnderTest, node: str) -> None:
    order(cluster, "status --wait")
    cluster.kill(node)
    cluster.wait_state(node, "DOWN")
    write(cluster, "after the loss")
